//! The `ClientUsage` call, which collects the busiest and the limited clients of all balancers.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::net::IpAddr;
use std::time::Instant;

use komainu_diagnosis::traffic::has_http_responses;
use komainu_http::proxy::limits::describe_limit;
use komainu_http::proxy::limits::usage::{UsageOfClient, UsageOfSite};
use komainu_proto::admin::{ClientUsage, ClientUsageRequest, ClientUsageResponse, SiteUsage};
use komainu_proto::cluster::{node_answer::Answer, node_query::Query};
use komainu_proto::domain::Service;
use komainu_runtime::balancer::Balancer;
use komainu_state::State;
use komainu_state::time::unix_time_ms;
use komainu_system::saturating_millis;
use tonic::Status;

use super::failures::balancers;
use super::requests::site_named;
use crate::api::context::Context;
use crate::api::errors;
use crate::api::query::query_node;

const DEFAULT_LIMIT: u32 = 10;
const MAX_LIMIT: u32 = 100;

/// Returns the sites that a request names, and the number of clients for each.
fn parse_request<'a>(
    state: &'a State,
    request: &ClientUsageRequest,
) -> Result<(Vec<&'a Service>, usize), Status> {
    let limit: u32 = request.limit.unwrap_or(DEFAULT_LIMIT);
    if !(1..=MAX_LIMIT).contains(&limit) {
        let action = format!("use a value from 1 to {MAX_LIMIT}");
        return Err(errors::invalid_argument("limit", limit, "the number is out of range", &action));
    }
    let all = state.per_vip_states_by_service().map(|vips| &vips[0].config);
    let sites: Vec<&Service> = match &request.service {
        Some(name) => vec![site_named(state, name)?],
        None => all.filter(|service| has_http_responses(service)).collect(),
    };
    Ok((sites, limit as usize))
}

/// Returns this node's clients. This function blocks.
pub(crate) fn of_balancer(
    balancer: &Balancer,
    request: &ClientUsageRequest,
) -> Result<ClientUsageResponse, Status> {
    let state = balancer.cluster_state();
    let (services, limit) = parse_request(&state, request)?;
    let mut held: HashMap<String, HashMap<IpAddr, u32>> =
        balancer.proxy_statistics.count_held_requests(&state);
    let log = &balancer.proxy_statistics.response_times().client_usage;
    let mut sites: Vec<SiteUsage> = Vec::new();
    for service in services {
        let mut usage: UsageOfSite = log.of_site(service.internal_name(), Instant::now());
        for (client, count) in held.remove(service.internal_name()).unwrap_or_default() {
            let own: &mut UsageOfClient = usage.clients.entry(client).or_default();
            own.peak_at_once = own.peak_at_once.max(count);
        }
        let clients = usage.clients.into_iter().map(|(client, own)| to_message(&state, service, client, own));
        sites.push(SiteUsage {
            service: service.name.clone(),
            clients: select_clients(clients.collect(), limit),
            period_ms: saturating_millis(usage.period),
            is_estimate: usage.is_estimate,
        });
    }
    Ok(ClientUsageResponse { sites, missing_nodes: Vec::new() })
}

fn to_message(state: &State, service: &Service, client: IpAddr, usage: UsageOfClient) -> ClientUsage {
    let mut message = ClientUsage {
        client: if client.is_ipv4() { client.to_string() } else { format!("{client}/64") },
        peak_per_10s: usage.peak_per_10s,
        peak_per_minute: usage.peak_per_minute,
        peak_at_once: usage.peak_at_once,
        is_exempt: state.address_lists.contains(&service.no_limit_from, client),
        ..ClientUsage::default()
    };
    if let Some(rejections) = usage.rejections {
        message.limited_requests = rejections.count;
        message.last_limited_unix_ms =
            unix_time_ms().saturating_sub(saturating_millis(rejections.last_at.elapsed()));
        message.limited_by = describe_limit(service, &rejections.limit_code);
    }
    message
}

/// Returns the first clients by rejections, by rate and by held requests, in turn. A slow client has a low rate, and a
/// crowd of limited clients must not hide what the others use.
fn select_clients(mut rest: Vec<ClientUsage>, limit: usize) -> Vec<ClientUsage> {
    let ranks: [fn(&ClientUsage) -> u64; 3] =
        [|own| own.limited_requests, |own| own.peak_per_10s.into(), |own| own.peak_at_once.into()];
    let mut selected: Vec<ClientUsage> = Vec::new();
    for rank in ranks.iter().cycle().take(limit) {
        let best = rest
            .iter()
            .enumerate()
            .max_by_key(|(_, own)| (rank(own), own.peak_per_minute, Reverse(&own.client)));
        let Some((position, _)) = best else { break };
        selected.push(rest.swap_remove(position));
    }
    selected.sort_by_key(|own| Reverse((own.limited_requests, own.peak_per_10s, own.peak_at_once)));
    selected
}

/// Adds what another balancer has seen. Each balancer applies the limits by itself, so peaks are not added up.
fn merge(site: &mut SiteUsage, other: SiteUsage) {
    site.period_ms = if site.period_ms == 0 { other.period_ms } else { site.period_ms.min(other.period_ms) };
    site.is_estimate |= other.is_estimate;
    for client in other.clients {
        let Some(known) = site.clients.iter_mut().find(|known| known.client == client.client) else {
            site.clients.push(client);
            continue;
        };
        known.peak_per_10s = known.peak_per_10s.max(client.peak_per_10s);
        known.peak_per_minute = known.peak_per_minute.max(client.peak_per_minute);
        known.peak_at_once = known.peak_at_once.max(client.peak_at_once);
        known.limited_requests += client.limited_requests;
        if client.last_limited_unix_ms > known.last_limited_unix_ms {
            known.last_limited_unix_ms = client.last_limited_unix_ms;
            known.limited_by = client.limited_by;
        }
    }
}

/// Returns the clients of all balancers.
pub(crate) async fn list(
    context: &Context,
    request: ClientUsageRequest,
) -> Result<ClientUsageResponse, Status> {
    let view = context.cluster.current_cluster_view();
    let (services, limit) = parse_request(&view.state, &request)?;
    let sites =
        services.iter().map(|service| SiteUsage { service: service.name.clone(), ..SiteUsage::default() });
    let mut response = ClientUsageResponse { sites: sites.collect(), missing_nodes: Vec::new() };
    for (node, name, is_alive) in balancers(&view) {
        let answer = match is_alive {
            true => query_node(context, node, Query::ClientUsage(request.clone())).await.ok(),
            false => None,
        };
        let Some(Answer::ClientUsage(of_node)) = answer else {
            response.missing_nodes.push(name.to_owned());
            continue;
        };
        for other in of_node.sites {
            if let Some(site) = response.sites.iter_mut().find(|site| site.service == other.service) {
                merge(site, other);
            }
        }
    }
    for site in &mut response.sites {
        site.clients = select_clients(std::mem::take(&mut site.clients), limit);
    }
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crowd_of_limited_clients_hides_neither_a_fast_nor_a_slow_client() {
        let client = |name: &str, limited_requests, peak_per_10s, peak_at_once| ClientUsage {
            client: name.to_owned(),
            limited_requests,
            peak_per_10s,
            peak_at_once,
            ..ClientUsage::default()
        };
        let mut clients: Vec<ClientUsage> = vec![client("limited", 5, 10, 1); 20];
        clients.extend([client("slow", 0, 0, 40), client("fast", 0, 90, 2), client("idle", 0, 1, 1)]);
        let names: Vec<String> = select_clients(clients, 4).into_iter().map(|own| own.client).collect();
        assert_eq!(names, ["limited", "limited", "fast", "slow"]);
    }
}
