//! Simulates the floating IPs of the Hetzner Cloud API, with pagination and a rate limit.

use serde_json::{Value, json};

use super::{CloudState, Request, Response};

const DEFAULT_PAGE_SIZE: usize = 25;
const MAX_PAGE_SIZE: usize = 50;

fn error_response(status: u16) -> Response {
    let (code, message) = match status {
        401 => ("unauthorized", "unable to authenticate"),
        403 => ("forbidden", "the token is read-only"),
        423 => ("locked", "another action is running"),
        429 => ("rate_limit_exceeded", "limit of 3600 requests per hour reached"),
        _ => ("invalid_input", "invalid input"),
    };
    Response::new(status, json!({ "error": { "code": code, "message": message } }))
}

impl CloudState {
    pub(super) fn handle_hetzner_request(&mut self, request: &Request<'_>) -> Option<Response> {
        if !request.is_authorised() {
            return Some(error_response(401));
        }
        match &mut self.api_behaviour.rate_limit_remaining {
            Some(0) => return Some(error_response(429)),
            Some(remaining) => *remaining -= 1,
            None => {}
        }
        let action = |status: u16, id: usize, done: bool| {
            let state = if done { "success" } else { "running" };
            Response::new(status, json!({ "action": { "id": id, "status": state, "error": null } }))
        };
        match request.path.split('/').collect::<Vec<_>>()[..] {
            ["floating_ips"] => Some(self.list_floating_ips(request)),
            ["actions", id] => {
                let id: usize = id.parse().ok()?;
                Some(action(200, id, self.accepted_api_calls[id].is_applied))
            }
            ["floating_ips", id, "actions", "assign"] => {
                let body: Value = serde_json::from_str(request.body).unwrap();
                assert_eq!(
                    body["server"],
                    self.balancer_id(request.balancer),
                    "a balancer may move addresses only to itself"
                );
                let address = self.movable_addresses[id.parse::<usize>().ok()?].0;
                let accepted = action(201, self.accepted_api_calls.len(), false);
                self.move_addresses(request.balancer, vec![address], accepted, error_response)
            }
            _ => None,
        }
    }

    fn list_floating_ips(&self, request: &Request<'_>) -> Response {
        let number = |name| request.query_parameter(name).and_then(|value| value.parse::<usize>().ok());
        let (page, size) = (number("page").unwrap_or(1), number("per_page").unwrap_or(DEFAULT_PAGE_SIZE));
        let size = size.min(MAX_PAGE_SIZE);
        let wanted = request.query_parameter("label_selector").and_then(|s| s.strip_prefix("komainu%3D%3D"));
        let selected =
            self.movable_addresses.iter().enumerate().filter(|(_, (_, g))| wanted.is_none_or(|w| w == g));
        let all: Vec<Value> = selected
            .map(|(id, (address, group))| {
                let server = self.address_holders.get(address).map(|holder| self.balancer_id(holder));
                json!({ "id": id, "ip": address, "server": server, "labels": { "komainu": group } })
            })
            .collect();
        let next_page = (page * size < all.len()).then_some(page + 1);
        let pagination = json!({ "page": page, "per_page": size, "next_page": next_page });
        let floating_ips = all.chunks(size).nth(page - 1).unwrap_or_default();
        Response::new(200, json!({ "floating_ips": floating_ips, "meta": { "pagination": pagination } }))
    }
}
