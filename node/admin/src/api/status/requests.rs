//! The `Requests` call, which collects the latest HTTP requests of all balancers.

use komainu_diagnosis::traffic::has_http_responses;
use komainu_proto::admin::{RecentRequest, RequestsRequest, RequestsResponse};
use komainu_proto::cluster::{node_answer::Answer, node_query::Query};
use komainu_proto::domain::Service;
use komainu_proto::network::Network;
use komainu_runtime::balancer::Balancer;
use komainu_state::State;
use tonic::Status;

use super::failures::{balancers, is_in_network, parse_client_filter};
use crate::api::context::Context;
use crate::api::errors;
use crate::api::query::query_node;

const DEFAULT_LIMIT: u32 = 50;
pub(crate) const MAX_LIMIT: u32 = 2000;

/// A valid request.
struct Filter<'a> {
    /// The internal name of the service.
    service: Option<&'a str>,
    client: Option<Network>,
    limit: usize,
}

impl<'a> Filter<'a> {
    fn new(state: &'a State, request: &RequestsRequest) -> Result<Filter<'a>, Status> {
        let limit = request.limit.unwrap_or(DEFAULT_LIMIT);
        if !(1..=MAX_LIMIT).contains(&limit) {
            let action = format!("use a value from 1 to {MAX_LIMIT}");
            return Err(errors::invalid_argument("limit", limit, "the number is out of range", &action));
        }
        let site: Option<&Service> =
            request.service.as_ref().map(|name| site_named(state, name)).transpose()?;
        Ok(Filter {
            service: site.map(Service::internal_name),
            client: parse_client_filter(request.client.as_deref())?,
            limit: limit as usize,
        })
    }

    fn matches(&self, request: &RecentRequest) -> bool {
        self.service.is_none_or(|name| name == request.service)
            && request.client.parse().is_ok_and(|address| is_in_network(self.client, address))
    }

    fn keep_newest(&self, requests: &mut Vec<RecentRequest>) {
        requests.sort_by_key(|request| request.at_unix_ms);
        requests.drain(..requests.len().saturating_sub(self.limit));
    }
}

/// Returns the service with this name, if the proxy reads its requests.
pub(super) fn site_named<'a>(state: &'a State, name: &str) -> Result<&'a Service, Status> {
    let known = state.per_vip_states_by_service().map(|vips| vips[0].config.name.as_str());
    let config = &state.service_named(name).ok_or_else(|| errors::not_found("service", name, known))?.config;
    if !has_http_responses(config) {
        let action = "list its connections with `komainu flows`";
        return Err(errors::invalid_argument(
            "service",
            name,
            "the proxy does not read its requests",
            action,
        ));
    }
    Ok(config)
}

/// Returns this node's requests.
pub(crate) fn of_balancer(
    balancer: &Balancer,
    request: &RequestsRequest,
) -> Result<RequestsResponse, Status> {
    let state = balancer.cluster_state();
    let filter = Filter::new(&state, request)?;
    let recent = &balancer.proxy_statistics.failure_log().response_times.recent_requests;
    let mut requests = recent.list(|request| filter.matches(request));
    filter.keep_newest(&mut requests);
    for request in &mut requests {
        let Some(service) = state.service_with_internal_name(&request.service) else { continue };
        if let Some(backend) = service.backend_with_internal_name(&request.backend) {
            request.backend.clone_from(&backend.config.name);
        }
        request.service.clone_from(&service.config.name);
    }
    Ok(RequestsResponse { requests, missing_nodes: Vec::new() })
}

/// Returns the requests of all balancers.
pub(crate) async fn list(context: &Context, request: RequestsRequest) -> Result<RequestsResponse, Status> {
    let view = context.cluster.current_cluster_view();
    let filter = Filter::new(&view.state, &request)?;
    let mut response = RequestsResponse::default();
    for (node, name, is_alive) in balancers(&view) {
        let answer = match is_alive {
            true => query_node(context, node, Query::Requests(request.clone())).await.ok(),
            false => None,
        };
        match answer {
            Some(Answer::Requests(of_node)) => response.requests.extend(of_node.requests),
            _ => response.missing_nodes.push(name.to_owned()),
        }
    }
    filter.keep_newest(&mut response.requests);
    Ok(response)
}
