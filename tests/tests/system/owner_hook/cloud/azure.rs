//! Simulates Azure's managed identity endpoint and one route table.

use std::net::IpAddr;
use std::time::Instant;

use serde_json::{Value, json};

use super::{Balancer, CLOUD_API_TOKEN, CloudState, Request, Response};

fn error_response(status: u16, code: &str, message: &str) -> Response {
    Response::new(status, json!({ "error": { "code": code, "message": message, "details": [] } }))
}

impl CloudState {
    pub(super) fn handle_azure_token(&self, request: &Request<'_>) -> Response {
        let reject =
            |text: &str| Response::new(400, json!({ "error": "invalid_request", "error_description": text }));
        if !request.has_header("metadata: true") {
            reject("Required metadata header not specified")
        } else if request.query_parameter("client_id") != self.api_behaviour.azure_identity_client_id {
            reject("Multiple user assigned identities exist")
        } else {
            Response::new(200, json!({ "access_token": CLOUD_API_TOKEN, "token_type": "Bearer" }))
        }
    }

    pub(super) fn handle_azure_route(&mut self, request: &Request<'_>) -> Option<Response> {
        if !request.is_authorised() {
            return Some(error_response(401, "InvalidAuthenticationToken", "The access token is invalid."));
        }
        let name = request.path.rsplit('/').next()?.strip_prefix("komainu-")?;
        let address: IpAddr = name.parse().or_else(|_| name.replace('-', ":").parse()).unwrap();
        let hop_of = |balancer: &Balancer| {
            if address.is_ipv4() { balancer.ipv4_address } else { balancer.ipv6_address }
        };
        if request.method == "GET" {
            let Some(to) = self.assignee_after_pending_api_calls(address) else {
                return Some(error_response(404, "NotFound", "The route does not exist."));
            };
            let state = if self.address_holders.get(&address) == Some(to) { "Succeeded" } else { "Updating" };
            let properties =
                json!({ "nextHopIpAddress": hop_of(&self.balancers[to]), "provisioningState": state });
            return Some(Response::new(200, json!({ "properties": properties })));
        }

        let route: Value = serde_json::from_str(request.body).unwrap();
        let hop: IpAddr = route["properties"]["nextHopIpAddress"].as_str()?.parse().unwrap();
        assert_eq!(
            hop,
            hop_of(&self.balancers[request.balancer]),
            "a balancer may move addresses only to itself"
        );
        let headers = format!("Retry-After: {}\r\n", self.api_behaviour.retry_after_s.max(1));
        let reject = |status| match status {
            403 => error_response(status, "AuthorizationFailed", "The client may not write routes."),
            _ => Response {
                headers,
                ..error_response(status, "RetryableError", "Another operation is updating the table.")
            },
        };
        if self.route_table_busy_until.is_some_and(|until| Instant::now() < until) {
            return Some(reject(429));
        }
        let calls_before = self.accepted_api_calls.len();
        let response =
            self.move_addresses(request.balancer, vec![address], Response::new(200, route), reject);
        self.route_table_busy_until = self.accepted_api_calls.get(calls_before).map(|call| call.effective_at);
        response
    }
}
