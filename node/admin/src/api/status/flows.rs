//! The `Flows` and `Trace` calls, which query the owner of the service's group.

use std::collections::HashSet;
use std::net::{IpAddr, SocketAddr};

use komainu_cluster::node_names::node_name;
use komainu_proto::admin::{Flow, FlowsRequest, TraceRequest, TraceResponse};
use komainu_proto::cluster::{FlowEntry, FlowsQuery, TraceQuery, node_answer::Answer, node_query::Query};
use komainu_proto::domain::{self, BackendId, NodeId, Ports, Scheduler, ServiceId};
use komainu_runtime::forwarding::planner;
use komainu_state::{AddressLists, ServiceState, State};
use tonic::Status;

use super::failures::{is_in_network, parse_client_filter};
use super::{no_backend, proxy_sessions, url_routing};
use crate::api::context::Context;
use crate::api::errors;
use crate::api::query::{MAX_FLOWS, query_node};

/// The number of flows that are listed if the request sets no limit.
const DEFAULT_FLOW_LIMIT: u32 = 1000;

/// The most backends that a trace names as candidates.
const MAX_NAMED_BACKENDS: usize = 8;

/// Queries the owners of the services' VIP groups, and returns the tracked flows that match the
/// request.
pub(crate) async fn list(context: &Context, request: FlowsRequest) -> Result<Vec<Flow>, Status> {
    let FlowsRequest { service, backend, limit, client } = request;
    let network = parse_client_filter(client.as_deref())?;
    let limit = limit.unwrap_or(DEFAULT_FLOW_LIMIT);
    if !(1..=MAX_FLOWS).contains(&limit) {
        return Err(errors::invalid_argument(
            "limit",
            limit,
            "the number of flows to list is out of range",
            &format!("use a value from 1 to {MAX_FLOWS}"),
        ));
    }
    let view = context.cluster.current_cluster_view();
    let state = &view.state;
    let services: Vec<&ServiceState> = match &service {
        Some(name) => data_path_services(state, name)?,
        None => state.services_for_data_path().map(AsRef::as_ref).collect(),
    };
    let is_selected = |s: &&ServiceState| {
        s.config.mode.is_proxied() && service.as_ref().is_none_or(|name| *name == s.config.name)
    };
    let proxied: Vec<&ServiceState> = state.services.iter().map(AsRef::as_ref).filter(is_selected).collect();
    let backends: Option<Vec<BackendId>> = match &backend {
        None => None,
        Some(name) => {
            let named: Vec<BackendId> = services
                .iter()
                .chain(&proxied)
                .flat_map(|s| &s.backends)
                .filter(|b| b.config.name == *name)
                .map(|b| b.id)
                .collect();
            if named.is_empty() {
                let known =
                    services.iter().chain(&proxied).flat_map(|s| &s.backends).map(|b| b.config.name.as_str());
                return Err(errors::not_found("backend", name, known));
            }
            Some(named)
        }
    };
    let groups = services.iter().filter_map(|s| state.group(s.group));
    // Querying the owner is enough even in an active/active group, because every balancer has all
    // tracked flows.
    let mut owners: Vec<NodeId> = groups.filter_map(|group| group.owner).collect();
    owners.sort_unstable();
    owners.dedup();
    let one = |ids: Option<&[BackendId]>| match ids {
        Some([id]) => Some(id.0),
        _ => None,
    };
    // The data path stores a service with several VIPs as several services, one for each VIP.
    let at_vips = service.is_some() && services.len() > 1;
    let is_own_proxy = !proxied.is_empty() && backend.as_ref() == Some(&view.node.name);
    let is_filtered = at_vips || is_own_proxy || backends.as_ref().is_some_and(|b| b.len() > 1);
    let query = FlowsQuery {
        service: service.as_ref().filter(|_| !at_vips).map(|_| services[0].id.0),
        backend: one(backends.as_deref()),
        // If this node has to filter the flows itself, request as many flows as possible from the
        // owner. The client's limit is applied after filtering.
        limit: if is_filtered { MAX_FLOWS } else { limit },
        client,
    };
    let is_requested = |f: &FlowEntry| !at_vips || services.iter().any(|s| s.id.0 == f.service);
    let mut flows = Vec::new();
    if !proxied.is_empty() {
        // In the flow table, a proxy is a backend with the name of its node.
        let node = backend.as_deref().filter(|name| state.member_named(name).is_some());
        let service = service.as_ref().map(|_| proxied[0].id.0);
        let of_proxies =
            FlowsQuery { service, backend: query.backend.filter(|_| node.is_none()), ..query.clone() };
        let sessions = proxy_sessions::of_cluster((context, &view), &of_proxies, node).await?.into_iter();
        let is_wanted = |f: &FlowEntry| {
            node.is_some() || backends.as_ref().is_none_or(|all| all.contains(&BackendId(f.backend)))
        };
        flows.extend(
            sessions.filter(|(_, f)| is_wanted(f)).filter_map(|(node, f)| flow_to_wire(state, &node, f)),
        );
    }
    // A listener's flows do not show their service, so they would add the clients of other sites.
    if service.is_some() && !proxied.is_empty() && backend.is_none() && network.is_none() {
        flows.truncate(limit as usize);
        return Ok(flows);
    }
    let in_proxies: HashSet<String> = flows.iter().map(|flow| flow.client.clone()).collect();
    let is_new = |f: &FlowEntry| {
        f.client.parse::<SocketAddr>().is_ok_and(|client| is_in_network(network, client.ip()))
            && !(in_proxies.contains(&f.client) && state.listeners.iter().any(|l| l.id.0 == f.service))
    };
    for owner in owners {
        let Answer::Flows(mut answer) = query_node(context, owner, Query::Flows(query.clone())).await? else {
            continue;
        };
        // A truncated answer must not become empty, because that would say that the node can be stopped.
        if is_own_proxy && answer.flows.len() < MAX_FLOWS as usize {
            proxy_sessions::remove_flows_without_socket(state, &mut answer.flows).await;
        }
        let node = node_name(&view, owner);
        let wanted = answer
            .flows
            .into_iter()
            .filter(|f| backends.as_ref().is_none_or(|all| all.contains(&BackendId(f.backend))))
            .filter(|f| is_requested(f) && is_new(f));
        for entry in wanted {
            let is_to_proxy = state.listeners.iter().any(|listener| listener.id.0 == entry.service);
            let Some(mut flow) = flow_to_wire(state, &node, entry) else { continue };
            // Between two requests, a client's connection ends in a proxy, and has no backend.
            if is_to_proxy && network.is_some() && backend.is_none() {
                flow.node = std::mem::replace(&mut flow.backend, "-".to_owned());
            }
            flows.push(flow);
        }
    }
    flows.truncate(limit as usize);
    Ok(flows)
}

/// Asks the owner of the service's VIP group which backend it would choose for a client.
pub(crate) async fn trace(context: &Context, request: TraceRequest) -> Result<TraceResponse, Status> {
    let TraceRequest { service, from, port, url } = request;
    let view = context.cluster.current_cluster_view();
    let routed = url.map(|url| url_routing::find_service(&view.state, &url)).transpose()?;
    let (service, remark) =
        routed.map_or((service, String::new()), |(name, remark)| (name, format!("{remark}; ")));
    let client: SocketAddr = from.parse().map_err(|_| {
        errors::invalid_argument(
            "from",
            &from,
            "expected the client's IP address and port",
            "use a value such as 198.51.100.7:40000",
        )
    })?;
    let vips = data_path_services(&view.state, &service)?;
    let Some(&found) = vips.iter().find(|s| s.config.vip.is_ipv4() == client.is_ipv4()) else {
        let reason =
            format!("the client address is not in the same address family as the VIP {}", vips[0].config.vip);
        return Err(errors::invalid_argument(
            "from",
            &from,
            &reason,
            "use a client address in the VIP's address family",
        ));
    };
    let ports = found.config.ports();
    let port = match port.map(|port| (port, u16::try_from(port))) {
        None => 0,
        Some((_, Ok(port))) if Ports::new(port, None).is_within(ports) => port,
        Some((port, _)) => {
            let action = format!("use one of the service's ports: {ports}");
            return Err(errors::invalid_argument(
                "port",
                port,
                "the service does not listen on this port",
                &action,
            ));
        }
    };
    let owner = view.state.group(found.group).and_then(|group| group.owner).unwrap_or(view.node.id);
    let query =
        Query::Trace(TraceQuery { service: found.id.0, client: client.to_string(), port: port.into() });
    let Answer::Trace(trace) = query_node(context, owner, query).await? else {
        return Err(Status::internal(
            "unexpected response from the group's owner; upgrade the node that runs the older release",
        ));
    };
    let name = |id: Option<u32>| {
        id.map(|id| backend_name(found, id).unwrap_or_else(|| format!("backend {id} (removed)")))
    };
    let requested = service_named(&view.state, &service)?;
    let is_blocked = view.state.is_blocked(client.ip());
    let lists: &AddressLists = &view.state.address_lists;
    let is_allowed = !is_blocked
        && lists.allows_client(&found.config, client.ip())
        && !found.is_closed_to(client.ip(), lists);
    let new_by = describe_stateful_scheduler(&found.config).filter(|_| trace.new.is_none() && is_allowed);
    let mut response = TraceResponse {
        node: node_name(&view, owner),
        existing: name(trace.existing),
        new: name(trace.new),
        slot: trace.slot,
        remembered: trace.remembered,
        reason: trace.reason,
        new_by: new_by.unwrap_or_default().to_owned(),
        service,
        proxy: None,
    };
    if requested.config.mode.is_proxied() && !is_blocked {
        let query = FlowsQuery {
            service: Some(requested.id.0),
            backend: None,
            limit: MAX_FLOWS,
            client: Some(client.ip().to_string()),
        };
        let sessions = proxy_sessions::of_cluster((context, &view), &query, None).await?;
        let sessions: Vec<FlowEntry> = sessions.into_iter().map(|(_, session)| session).collect();
        // The proxy's own node knows its stick table and exclusions. Earlier releases reject the query.
        let proxy = response.new.as_deref().and_then(|name| view.state.member_named(name));
        let query = Query::Trace(TraceQuery { service: requested.id.0, client: client.to_string(), port: 0 });
        let predicted = match query_node(context, proxy.map_or(owner, |member| member.node.id), query).await {
            Ok(Answer::Trace(trace)) => trace.new,
            _ => None,
        };
        trace_in_proxy(&mut response, requested, lists, client, &sessions, predicted);
    }
    response.reason.insert_str(0, &remark);
    if view.leader.is_none() && view.leases.iter().all(|lease| lease.group != found.group) {
        response.reason +=
            "; but nothing is forwarded, because the cluster has no leader and no node holds a lease";
    }
    Ok(response)
}

/// Replaces the proxies in `response` by the backends behind them. `sessions` are the open sessions of the
/// client's address, and `predicted` is the backend that the proxy would select for that address.
fn trace_in_proxy(
    response: &mut TraceResponse,
    service: &ServiceState,
    lists: &AddressLists,
    client: SocketAddr,
    sessions: &[FlowEntry],
    predicted: Option<u32>,
) {
    let (config, proxy) = (&service.config, response.new.take());
    response.proxy.clone_from(&proxy);
    let open = sessions.iter().find(|session| session.client == client.to_string());
    response.existing = open.and_then(|session| backend_name(service, session.backend));
    (response.slot, response.remembered) = (None, open.is_some());
    let via = proxy.as_ref().map_or("no proxy is available".to_owned(), |node| {
        format!("new connections use the proxy on {node}")
    });
    response.reason =
        format!("{}; {via}", describe_whether_proxy_accepts_client(service, lists, client.ip()));
    let candidates: Vec<&str> = service
        .configured_backends()
        .filter(|b| service.weight(b) > 0)
        .map(|b| b.config.name.as_str())
        .collect();
    let is_allowed = lists.allows_client(config, client.ip()) && !service.is_closed_to(client.ip(), lists);
    if proxy.is_none() || !is_allowed || candidates.is_empty() {
        return;
    }
    let stateful = describe_stateful_scheduler(config);
    let tied = sessions
        .iter()
        .find_map(|session| backend_name(service, session.backend))
        .filter(|_| stateful.is_none() || config.persistence_ms.is_some())
        .filter(|_| config.sticky_by().is_none());
    let evident = if let [only] = candidates[..] { Some(only.to_owned()) } else { tied };
    response.new = predicted.and_then(|id| backend_name(service, id)).or(evident);
    if response.new.is_none() {
        let how =
            stateful.unwrap_or("exactly one backend, which this command names while the client is connected");
        let more = if candidates.len() > MAX_NAMED_BACKENDS { ", …" } else { "" };
        response.new_by =
            format!("{how} ({}{more})", candidates[..candidates.len().min(MAX_NAMED_BACKENDS)].join(", "));
    }
    if config.http.as_ref().is_some_and(|http| http.cookie.is_some()) {
        response.reason += "; a request with the session cookie returns to its backend";
    }
    if let Some(value) = config.http.as_ref().and_then(|http| http.sticky_by.as_ref()) {
        response.reason += &format!("; a client that sends {value} reaches the backend of that value");
    }
}

/// Describes how a stateful scheduler chooses a backend. Returns `None` for hash-based schedulers.
fn describe_stateful_scheduler(service: &domain::Service) -> Option<&'static str> {
    match service.scheduler {
        _ if planner::balances_per_datagram(service) => Some("the backend whose turn it is"),
        Scheduler::RoundRobin => Some("the backend whose turn it is"),
        Scheduler::ActiveBackup => Some("the active backend"),
        Scheduler::LeastConn => Some("the backend with the fewest flows"),
        Scheduler::Maglev | Scheduler::SourceIp | Scheduler::SourceIpShared => None,
    }
}

/// Describes whether the proxy would accept a request or connection from `client`.
fn describe_whether_proxy_accepts_client(
    service: &ServiceState,
    lists: &AddressLists,
    client: IpAddr,
) -> String {
    let config = &service.config;
    let unit = if config.mode == domain::Mode::Http { "request" } else { "connection" };
    if !lists.allows_client(config, client) {
        return format!(
            "the proxy rejects {unit}s from {client} because of the allow and deny lists of {}",
            config.name
        );
    }
    if service.is_closed_to(client, lists) {
        return format!("{} is in maintenance, and turns {unit}s from {client} away", config.name);
    }
    match no_backend::unavailable_reason(service) {
        Some(why) => format!("the proxy has no backend available for this service: {why}"),
        None => format!("the balancer's proxy chooses a backend for each {unit}"),
    }
}

/// Converts a tracked flow to its API message, with names instead of IDs. Returns `None` if the
/// service has been removed.
fn flow_to_wire(state: &State, node: &str, flow: FlowEntry) -> Option<Flow> {
    let service = state.service(ServiceId(flow.service))?;
    let protocol = if flow.udp { domain::Protocol::Udp } else { domain::Protocol::Tcp };
    Some(Flow {
        service: service.config.name.clone(),
        backend: backend_name(service, flow.backend).unwrap_or_else(|| match flow.backend {
            proxy_sessions::NO_BACKEND => "-".to_owned(),
            id => format!("backend {id} (removed)"),
        }),
        protocol: protocol.to_wire(),
        client: flow.client,
        snat: flow.snat,
        state: flow.state,
        idle_ms: flow.idle_ms,
        node: node.to_owned(),
        port: (flow.port != 0).then_some(flow.port),
    })
}

fn backend_name(service: &ServiceState, id: u32) -> Option<String> {
    service.backends.iter().find(|b| b.id == BackendId(id)).map(|b| b.config.name.clone())
}

fn service_named<'a>(state: &'a State, name: &str) -> Result<&'a ServiceState, Status> {
    let known = state.per_vip_states_by_service().map(|s| s[0].config.name.as_str());
    state.service_named(name).map(AsRef::as_ref).ok_or_else(|| errors::not_found("service", name, known))
}

/// Returns the data path's entries for the named service, one for each VIP. For a proxied service,
/// these entries are the listeners that forward connections to the proxies.
fn data_path_services<'a>(state: &'a State, name: &str) -> Result<Vec<&'a ServiceState>, Status> {
    let found = service_named(state, name)?;
    let config = &found.config;
    let is_match = |s: &&ServiceState| match config.mode {
        mode if mode.is_proxied() => {
            s.config.port == config.port && config.addresses().contains(&s.config.vip)
        }
        _ => s.config.name == *name,
    };
    let all = if config.mode.is_proxied() { &state.listeners } else { &state.services };
    let all: Vec<&ServiceState> = all.iter().map(AsRef::as_ref).filter(is_match).collect();
    Ok(if all.is_empty() { vec![found] } else { all })
}

#[cfg(test)]
mod tests {
    use komainu_proto::domain::Health;
    use komainu_state::{Change, Command};

    use super::*;

    /// Traces a client without sessions. `predicted` is the position of the proxy's choice.
    fn trace_new_client(settings: &str, predicted: Option<usize>) -> (Option<String>, String) {
        let text = format!(
            r#"
            group = [{{ name = "g", vips = ["192.0.2.100"] }}]
            [[service]]
            name = "web"
            group = "g"
            vip = "192.0.2.100"
            port = 80
            mode = "http"
            {settings}
            backend = [
                {{ name = "be1", address = "192.0.2.11", port = 80 }},
                {{ name = "be2", address = "192.0.2.12", port = 80 }},
            ]
            "#
        );
        let document = komainu_config::document::parse("services.toml", &text).unwrap().document;
        let mut state = State::default();
        let change = Change::Apply { document, if_revision: None, confirm_within_ms: None };
        state.apply(1, &Command::from_leader(0, change)).unwrap();
        let mut service = ServiceState::clone(&state.services[0]);
        service.backends.iter_mut().for_each(|backend| backend.health = Health::Up);
        let mut response = TraceResponse { new: Some("lb1".to_owned()), ..TraceResponse::default() };
        let predicted = predicted.map(|at| service.backends[at].id.0);
        trace_in_proxy(
            &mut response,
            &service,
            &AddressLists::default(),
            "198.51.100.7:40000".parse().unwrap(),
            &[],
            predicted,
        );
        (response.new, response.new_by)
    }

    #[test]
    fn trace_names_the_predicted_backend_or_says_how_the_proxy_chooses() {
        let source_ip = "scheduler = 'source_ip'";
        assert_eq!(trace_new_client(source_ip, Some(1)), (Some("be2".to_owned()), String::new()));
        let (new, how) = trace_new_client(source_ip, None);
        assert!(new.is_none() && how.starts_with("exactly one backend"), "{how}");
        let (_, how) = trace_new_client("scheduler = 'round_robin'\npersistence_ms = 60000", None);
        assert_eq!(how, "the backend whose turn it is (be1, be2)");
    }
}
