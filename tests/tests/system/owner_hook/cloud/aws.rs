//! Simulates the AWS instance metadata service (IMDSv2) and the EC2 Query API.

use std::net::IpAddr;

use super::{CloudState, Request, Response};

/// The name of the instance's IAM role.
const IAM_ROLE: &str = "balancer";
const IAM_CREDENTIALS_JSON: &str = r#"{
  "Code" : "Success",
  "AccessKeyId" : "ASIATEST",
  "SecretAccessKey" : "a/b+c",
  "Token" : "x=="
}"#;

fn error_response(status: u16, code: &str, message: &str) -> Response {
    let error = format!("<Error><Code>{code}</Code><Message>{message}</Message></Error>");
    Response::new(status, format!("<?xml version=\"1.0\"?>\n<Response><Errors>{error}</Errors></Response>"))
}

impl CloudState {
    pub(super) fn handle_aws_metadata(&self, request: &Request<'_>) -> Response {
        if (request.method, request.path) == ("PUT", "latest/api/token") {
            return Response::new(200, "session");
        }
        if !request.has_header("x-aws-ec2-metadata-token: session") {
            return Response::new(401, "");
        }
        let balancer = &self.balancers[request.balancer];
        let list = |own: IpAddr| {
            let held = self
                .address_holders
                .iter()
                .filter(|(a, to)| a.is_ipv6() == own.is_ipv6() && *to == request.balancer);
            held.fold(own.to_string(), |list, (address, _)| format!("{list}\n{address}"))
        };
        let value = match request.path.rsplit('/').next().unwrap_or_default() {
            "" => IAM_ROLE.to_owned(),
            IAM_ROLE => IAM_CREDENTIALS_JSON.to_owned(),
            "region" => "eu-test-1".to_owned(),
            "domain" => "partition.test".to_owned(),
            "interface-id" => format!("eni-{}", request.balancer),
            "local-ipv4s" => list(balancer.ipv4_address),
            "ipv6s" => list(balancer.ipv6_address),
            _ => return Response::new(404, ""),
        };
        Response::new(200, value)
    }

    pub(super) fn handle_ec2_request(&mut self, request: &Request<'_>) -> Option<Response> {
        let Request { balancer, head, body, .. } = *request;
        let signed =
            ["AWS4-HMAC-SHA256 Credential=ASIATEST/", "/eu-test-1/ec2/aws4_request", "x-amz-security-token"];
        if !signed.iter().all(|part| head.contains(part)) {
            return Some(error_response(401, "AuthFailure", "The credentials are not valid."));
        }
        let values = |name: &str| -> Vec<String> {
            let pairs = body.split('&').filter_map(|pair| pair.split_once('='));
            pairs.filter(|(key, _)| key.starts_with(name)).map(|(_, v)| v.replace("%3A", ":")).collect()
        };
        let addresses = |name: &str| values(name).iter().map(|v| v.parse().unwrap()).collect::<Vec<IpAddr>>();
        let is_own = values("NetworkInterfaceId") == [format!("eni-{balancer}")];
        let accepted = Response::new(200, "<return>true</return>");
        let reject = |status| match status {
            403 => {
                error_response(status, "UnauthorizedOperation", "The role may not perform this operation.")
            }
            _ => error_response(status, "RequestLimitExceeded", "Request limit exceeded."),
        };
        match values("Action")[0].as_str() {
            "AssignPrivateIpAddresses" if is_own && values("AllowReassignment") == ["true"] => {
                let new = addresses("PrivateIpAddress.");
                let held =
                    self.address_holders.iter().filter(|(a, to)| a.is_ipv4() && *to == balancer).count();
                if self.api_behaviour.aws_secondary_ip_limit.is_some_and(|limit| held + new.len() > limit) {
                    return Some(error_response(
                        400,
                        "PrivateIpAddressLimitExceeded",
                        "Too many private addresses.",
                    ));
                }
                self.move_addresses(balancer, new, accepted, reject)
            }
            "DescribeNetworkInterfaces" if values("Filter.1.Name") == ["ipv6-addresses.ipv6-address"] => {
                let holder = self.assignee_after_pending_api_calls(addresses("Filter.1.Value.")[0]);
                let id = |holder| format!("  <networkInterfaceId>eni-{holder}</networkInterfaceId>\n");
                Some(Response::new(200, holder.map(id).unwrap_or_default()))
            }
            "UnassignIpv6Addresses" => {
                for address in addresses("Ipv6Addresses.") {
                    self.address_holders.remove(&address);
                    self.accepted_api_calls
                        .iter_mut()
                        .for_each(|call| call.addresses.retain(|a| *a != address));
                }
                Some(accepted)
            }
            // An IPv6 address that belongs to another interface cannot be assigned.
            "AssignIpv6Addresses"
                if is_own
                    && self.assignee_after_pending_api_calls(addresses("Ipv6Addresses.")[0]).is_none() =>
            {
                self.move_addresses(balancer, addresses("Ipv6Addresses."), accepted, reject)
            }
            _ => Some(error_response(400, "InvalidParameterValue", body)),
        }
    }
}
