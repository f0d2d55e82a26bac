//! Responds to the [queries](crate::api::query) that nodes send to this node.

use std::net::SocketAddr;
use std::sync::OnceLock;
use std::time::Instant;

use bytes::Bytes;
use komainu_cluster::{ClusterView, PeerQueryHandler};
use komainu_http::proxy::statistics::{BackendStatisticsEntry, to_backend_counters};
use komainu_packet::lane::{Counters, FlowFilter, FlowKey};
use komainu_packet::plan::Protocol;
use komainu_proto::admin;
use komainu_proto::cluster::{
    AnnounceAnswer, AnnounceQuery, BackendCounters, CountersAnswer, FlowEntry, FlowFollower, FlowsAnswer,
    FlowsQuery, GroupLease, HolderPortsAnswer, Neighbour, NeighboursAnswer, NeighboursQuery, NodeAnswer,
    NodeQuery, NoticesAnswer, ReturningBackendsAnswer, ServedChallengesAnswer, ServiceAnswer, TraceAnswer,
    TraceQuery, TrackedCheckAnswer, VipVisitQuery, node_answer::Answer, node_query::Query,
};
use komainu_proto::diagnostics::Warning;
use komainu_proto::domain::NodeId;
use komainu_proto::network::Network;
use komainu_protocol::flowsync::PeerStatus;
use komainu_runtime::balancer::Balancer;
use komainu_runtime::clients::vip_probe::ServiceProbeResult as ProbeResult;
use komainu_runtime::host_network::{holder_ports, neighbours};
use komainu_system::saturating_millis;
use prost::Message;

use super::abandoned_connections;
use crate::api::context::Context;
use crate::api::downgrade;
use crate::api::query::MAX_FLOWS;
use crate::api::review::{backend_certificates, check_trial, separate_subnets};
use crate::api::status::{client_usage, failures, proxy_sessions, requests};
use crate::api::status::{node, report, warnings};
use crate::api::{support, visit};

/// Handles the queries that other nodes send to this node.
#[derive(Default)]
pub struct NodeQueryHandler(OnceLock<Context>);

impl NodeQueryHandler {
    /// Starts responding. This is a separate step because the cluster layer needs the handler in
    /// order to start. Only the first call has an effect.
    pub fn attach(&self, context: Context) {
        let _ = self.0.set(context);
    }
}

impl PeerQueryHandler for NodeQueryHandler {
    fn query(&self, _from: NodeId, request: Bytes) -> Bytes {
        let answer = match (NodeQuery::decode(request).map(|request| request.query), self.0.get()) {
            (Ok(Some(query)), Some(context)) => answer_query(context, query),
            // A former owner would conclude from a rejection that the addresses have moved.
            (Ok(Some(Query::Moves(_))), None) => Answer::Moves(Default::default()),
            (Ok(Some(_)), None) => refuse("the node is still starting; try again in a moment"),
            (Ok(None), _) => refuse("the node's release does not support this query; upgrade the node"),
            (Err(error), _) => Answer::Refused(format!("failed to decode the query: {error}")),
        };
        NodeAnswer { answer: Some(answer) }.encode_to_vec().into()
    }
}

fn refuse(reason: &str) -> Answer {
    Answer::Refused(reason.to_owned())
}

/// Waits on this blocking thread for a task. `block_on` would panic if the runtime shut down meanwhile.
fn wait_for(task: impl Future<Output = Answer> + Send + 'static) -> Answer {
    let (reply, answer) = std::sync::mpsc::sync_channel(1);
    tokio::spawn(async move { _ = reply.try_send(task.await) });
    answer.recv().unwrap_or_else(|_| refuse("the node is shutting down"))
}

async fn report_for_witness(context: Context, request: admin::ReportRequest) -> Answer {
    match report::build_report(&context, request).await {
        Ok(report) => Answer::Report(report.encode_to_vec()),
        Err(error) => refuse(error.message()),
    }
}

async fn visit_vip(context: Context, query: VipVisitQuery) -> Answer {
    match &context.balancer {
        Some(balancer) => Answer::VipVisit(visit::vip::answer(balancer, query).await),
        None => refuse("the node is a witness and has no data path"),
    }
}

/// Responds to a query from any node, including this one. It may block.
pub fn answer_query(context: &Context, query: Query) -> Answer {
    match (query, context.balancer.as_deref()) {
        (Query::Notices(_), _) => {
            let view = context.cluster.current_cluster_view();
            let peer_warnings = warnings::membership_warnings(&view).iter().map(Warning::to_wire).collect();
            let (warnings, notices) = encode_warnings_for_peers(&view, &context.node_conditions(&view));
            Answer::Notices(NoticesAnswer { notices, warnings, peer_warnings })
        }
        (Query::Details(_), _) => Answer::Details(node::local_node_details(context).encode_to_vec()),
        (Query::Record(query), _) => context.history().read_lines(query),
        (Query::Outages(_), _) => context.history().list_own_observations(),
        (Query::Networks(_), balancer) => {
            Answer::Networks(balancer.map(|b| b.connectivity.report()).unwrap_or_default())
        }
        (Query::Subnets(_), balancer) => {
            let data_path = balancer.map(|balancer| balancer.lane().as_ref());
            let is_routed = balancer.is_some_and(|balancer| balancer.owner_hook_progress.is_routed());
            Answer::Subnets(separate_subnets::subnets_response(data_path, is_routed))
        }
        (Query::Console(received), _) => Answer::Console(context.shared_console.respond(received)),
        (Query::Support(_), _) => {
            support::describe_local_node(context).map_or_else(Answer::Refused, Answer::Support)
        }
        (Query::Rotation(query), _) => {
            context.join_invitations.invalidate_codes();
            context.secret_rotation.respond(&query).map_or_else(Answer::Refused, Answer::Rotation)
        }
        (Query::Downgrade(query), _) => Answer::Downgrade(downgrade::check_local_node(context, query)),
        (Query::ManagerContacts(query), _) => {
            if let Some(group) = query.calling_group {
                context.manager_contacts.end_silence(komainu_proto::domain::GroupId(group));
            }
            Answer::ManagerContacts(context.manager_contacts.to_answer())
        }
        (Query::LoginTest(method), _) => crate::api::login_test::contact_provider(context, &method)
            .map_or_else(Answer::Refused, Answer::LoginTest),
        (Query::BackendCertificates(request), _) => wait_for(backend_certificates::answer(request)),
        (_, None) => refuse("the node is a witness and has no data path"),
        (Query::CheckTrial(query), Some(balancer)) => {
            check_trial::run_requested_health_checks(balancer.health_checker.clone(), &query)
                .map_or_else(Answer::Refused, Answer::CheckTrial)
        }
        (Query::ChangeObservation(query), Some(balancer)) => {
            let outages = context.history_store.client_outages();
            let observation = context.change_observer.observation(query.revision, &balancer.into(), outages);
            observation
                .map_or_else(|| refuse("the revision is not active on this node"), Answer::ChangeObservation)
        }
        (Query::ReturningBackends(_), Some(balancer)) => Answer::ReturningBackends(ReturningBackendsAnswer {
            backends: balancer.outcomes.returning_backends(),
        }),
        (Query::ClientPersistence(query), Some(balancer)) => {
            crate::api::clients::persistence_of_balancer(balancer, &query)
                .map_or_else(|| refuse("the data path does not respond"), Answer::ClientPersistence)
        }
        (Query::SeriesInventory(query), Some(_)) => wait_for(context.history().list_blocks(query)),
        (Query::SeriesBlocks(query), Some(_)) => wait_for(context.history().read_blocks(query)),
        (Query::Report(request), Some(_)) => wait_for(report_for_witness(context.clone(), request)),
        (Query::Counters(_), Some(balancer)) => Answer::Counters(read_counters(context, balancer)),
        (Query::Failures(request), Some(balancer)) => failures::of_balancer(balancer, &request)
            .map_or_else(|error| refuse(error.message()), Answer::Failures),
        (Query::Requests(request), Some(balancer)) => requests::of_balancer(balancer, &request)
            .map_or_else(|error| refuse(error.message()), Answer::Requests),
        (Query::ClientUsage(request), Some(balancer)) => client_usage::of_balancer(balancer, &request)
            .map_or_else(|error| refuse(error.message()), Answer::ClientUsage),
        (Query::LimitWindows(known), Some(balancer)) => {
            Answer::LimitWindows(balancer.proxy_statistics.limit_windows().share(known, Instant::now()))
        }
        (Query::AddressListsIndex(_), Some(balancer)) => {
            Answer::AddressListsIndex(crate::api::address_lists::enforced_index(balancer))
        }
        (Query::ProxySessions(query), Some(balancer)) => proxy_sessions::of_balancer(balancer, &query)
            .map_or_else(|error| refuse(&format!("the proxy does not respond: {error}")), Answer::Flows),
        (Query::Flows(FlowsQuery { service, backend, limit, client }), Some(balancer)) => {
            let client = client.and_then(|text| text.parse::<Network>().ok());
            let client = client.map(|network| (network.address(), network.prefix_len()));
            let flows = balancer
                .lane()
                .flows(&FlowFilter { service, backend, client }, limit.min(MAX_FLOWS) as usize);
            Answer::Flows(FlowsAnswer { flows: flows.into_iter().map(flow_to_wire).collect() })
        }
        (Query::Announce(AnnounceQuery { groups }), Some(balancer)) => {
            groups.iter().for_each(|group| balancer.lane().repeat_announcement(*group));
            Answer::Announce(AnnounceAnswer {})
        }
        (Query::Persistence(query), Some(balancer)) => {
            Answer::Persistence(balancer.proxy_statistics.stick_table_store().changes_since(&query))
        }
        (Query::Moves(query), Some(balancer)) => {
            match balancer.owner_hook_progress.answer_moves_query(&query) {
                Some(moves) => Answer::Moves(moves),
                None => refuse("this node has no owner hook (a script that moves the VIPs to it)"),
            }
        }
        // On a routed network, the network itself responds to ARP for any address, so a reply
        // proves nothing.
        (Query::Neighbours(_), Some(balancer)) if balancer.owner_hook_progress.is_routed() => {
            Answer::Neighbours(NeighboursAnswer::default())
        }
        (Query::Neighbours(NeighboursQuery { addresses }), Some(balancer)) => {
            let addresses: Vec<_> = addresses.iter().filter_map(|a| a.parse().ok()).collect();
            let (lane, contested) = (balancer.lane(), context.replicated_state().contested_addresses());
            let encode = |found: Vec<neighbours::Neighbour>| {
                let encode = |n: neighbours::Neighbour| Neighbour {
                    address: n.address.to_string(),
                    mac: n.mac,
                    interface: n.interface,
                    is_router: n.is_router,
                };
                found.into_iter().map(encode).collect()
            };
            // The leader repeats the query for the contested addresses every second, and a routing table can be large.
            let is_new = addresses.iter().any(|address| !contested.contains(address));
            let gateways =
                if is_new { neighbours::addresses_of_gateways(lane, &addresses) } else { [].into() };
            Answer::Neighbours(NeighboursAnswer {
                gateways: gateways.iter().map(ToString::to_string).collect(),
                neighbours: encode(neighbours::probe_addresses(lane, &addresses, &contested)),
                own_addresses: encode(neighbours::addresses_on_own_interfaces(lane, &addresses)),
                own_macs: lane
                    .links()
                    .iter()
                    .filter_map(|link| link.mac)
                    .map(neighbours::format_mac)
                    .collect(),
            })
        }
        (Query::HolderPorts(query), Some(balancer)) => {
            let states = holder_ports::probe_holder_ports(balancer.lane(), &query.ports);
            Answer::HolderPorts(HolderPortsAnswer { states: states.into_iter().map(Into::into).collect() })
        }
        (Query::Visits(query), Some(_)) => Answer::Visits(visit::calls::answer(context, &query)),
        (Query::VipVisit(query), Some(_)) => wait_for(visit_vip(context.clone(), query)),
        (Query::ServedChallenges(_), Some(balancer)) => Answer::ServedChallenges(ServedChallengesAnswer {
            paths: balancer.proxy_supervisor.served_challenges(),
        }),
        (Query::Trace(query), Some(balancer)) => trace_connection(balancer, query),
    }
}

/// Encodes warnings for other nodes in two forms: as structured data, and as the plain text that
/// releases up to 0.4.0 expect.
fn encode_warnings_for_peers(view: &ClusterView, warnings: &[Warning]) -> (Vec<admin::Warning>, Vec<String>) {
    let warnings: Vec<admin::Warning> = warnings.iter().map(Warning::to_wire).collect();
    let sentences = view.state.alerts.clone().unwrap_or_default().reported.legacy_alert_texts(&warnings);
    (warnings, sentences)
}

fn read_counters(context: &Context, balancer: &Balancer) -> CountersAnswer {
    let Balancer { proxy_statistics: proxy, vip_probes, .. } = balancer;
    // Read the proxy's applied Raft log index before its counters. The counters then include every
    // request that the proxy sent before applying that index.
    let proxy_applied_index = Some(proxy.applied_raft_index());
    let counters = balancer.lane().counters();
    let backends = read_backend_counters(balancer, &counters);
    let follower = |p: PeerStatus| FlowFollower {
        node: p.node.0,
        caught_up: p.caught_up,
        lag: p.unapplied_change_count.unwrap_or(0),
    };
    let view = balancer.cluster.current_cluster_view();
    let found = [balancer.client_warnings(&view), balancer.owner_hook_progress.warnings(&view)].concat();
    let (answer_warnings, answer_notices) = encode_warnings_for_peers(&view, &found);
    let leases = view.leases.iter().filter(|lease| lease.node == view.node.id);
    let tracked_checks =
        balancer.tracked_checks.results(&view.state).into_iter().map(|result| TrackedCheckAnswer {
            group: result.group.0,
            name: result.name,
            health: result.health.to_wire(),
            reason: result.reason,
        });
    let exclusions = balancer.exclusions.current().into_iter().filter_map(|(id, excluded)| {
        let exclusion = admin::BackendExclusion {
            on_trial: excluded.admission == komainu_packet::engine::Admission::Trial,
            evidence: excluded.cause.describe(&view.state.backend(id)?.0.config),
            since_unix_ms: excluded.since_unix_ms,
        };
        Some((id.0, exclusion))
    });
    let nodes = || context.node_addresses.known(&view);
    let lane = balancer.lane();
    let sticky_clients =
        balancer.sticky_clients.count(&view.state, lane.flow_sync(), proxy.stick_table_store(), nodes);
    CountersAnswer {
        sticky_clients,
        counts_sticky_clients: true,
        records_own_traffic: true,
        backends,
        leases: leases
            .map(|l| GroupLease { group: l.group.0, left_ms: saturating_millis(l.time_left) })
            .collect(),
        followers: balancer.flow_sync_peers().into_iter().map(follower).collect(),
        answers: vip_probes.service_results().into_iter().map(probe_result_to_wire).collect(),
        probes: vip_probes.probe_counts().into_iter().map(|(service, made)| (service.0, made)).collect(),
        answer_notices,
        answer_warnings,
        proxy_applied_index,
        turned_away: no_backend_packet_count(&counters),
        tracked_checks: tracked_checks.collect(),
        exclusions: exclusions.collect(),
    }
}

/// Returns the counters of the data path's backends, followed by those of the proxy's backends.
fn read_backend_counters(balancer: &Balancer, counters: &Counters) -> Vec<BackendCounters> {
    let state = balancer.cluster_state();
    let proxy = &balancer.proxy_statistics;
    let mut forwarded: Vec<BackendCounters> =
        counters.backends.iter().map(backend_counters_to_wire).collect();
    abandoned_connections::subtract_from(&mut forwarded, &state, || {
        counters.backends.iter().map(|of| (of.backend, of.unestablished_flows)).collect()
    });
    let mut proxied: Vec<BackendCounters> =
        proxy.poll_backends(&state).into_iter().map(http_counters_to_wire).collect();
    abandoned_connections::subtract_from(&mut proxied, &state, || proxy.count_departed_clients(&state));
    [forwarded, proxied].concat()
}

fn trace_connection(balancer: &Balancer, TraceQuery { service, client, port }: TraceQuery) -> Answer {
    let Ok(client) = client.parse::<SocketAddr>() else {
        return Answer::Refused(format!("invalid client \"{client}\": expected an IP address and a port"));
    };
    let state = balancer.cluster_state();
    if let Some(proxied) = state.services.iter().find(|s| s.id.0 == service && s.config.mode.is_proxied()) {
        let store = balancer.proxy_statistics.stick_table_store();
        let name = balancer.proxy_supervisor.predict_backend(&state, store, (proxied, client.ip()));
        let new = name.and_then(|name| Some(proxied.backend_named(&name)?.id.0));
        return Answer::Trace(TraceAnswer { new, ..TraceAnswer::default() });
    }
    match balancer.lane().trace_backend_selection(&FlowKey { service, port: port as u16, client }) {
        None => refuse("the service is not installed in the data path yet"),
        Some(trace) => Answer::Trace(TraceAnswer {
            existing: trace.existing_flow_backend,
            new: trace.new_flow_backend,
            slot: trace.maglev_slot,
            remembered: trace.is_tracked,
            reason: trace.reason,
        }),
    }
}

/// Returns the number of client packets that were dropped or reset because no backend was
/// available.
fn no_backend_packet_count(counters: &Counters) -> u64 {
    let dropped = counters.drops.iter().filter(|(reason, _)| ["no_backend", "dead_backend"].contains(reason));
    let reset = counters.events.iter().filter(|(event, _)| *event == "reset_sent");
    dropped.chain(reset).map(|(_, count)| count).sum()
}

fn probe_result_to_wire(of: ProbeResult) -> ServiceAnswer {
    let ProbeResult { service, is_responding: answered, is_partial, reason } = of;
    ServiceAnswer { service: service.0, answered, reason, is_partial }
}

fn backend_counters_to_wire(of: &komainu_packet::lane::BackendCounters) -> BackendCounters {
    BackendCounters {
        service: of.service,
        backend: of.backend,
        packets: of.packets,
        bytes: of.bytes,
        return_packets: of.return_packets,
        return_bytes: of.return_bytes,
        new_flows: of.new_flows,
        flows: of.flows,
        active: of.active_flows,
        ..BackendCounters::default()
    }
}

fn http_counters_to_wire(of: BackendStatisticsEntry) -> BackendCounters {
    let [answers_1xx, answers_2xx, answers_3xx, answers_4xx, answers_5xx] = of.statistics.responses_by_class;
    BackendCounters {
        queued: of.statistics.queued_requests,
        answers_1xx,
        answers_2xx,
        answers_3xx,
        answers_4xx,
        answers_5xx,
        failed_responses: of.statistics.failed_responses,
        response_ms: of.statistics.mean_response_ms,
        since_last_request_ms: of.statistics.last_request_at.map(|at| saturating_millis(at.elapsed())),
        ..backend_counters_to_wire(&to_backend_counters(&of))
    }
}

fn flow_to_wire(of: komainu_packet::lane::FlowInfo) -> FlowEntry {
    FlowEntry {
        service: of.service,
        backend: of.backend,
        udp: of.protocol == Protocol::Udp,
        client: of.client.to_string(),
        snat: of.snat.map(|snat| snat.to_string()),
        state: of.state.to_owned(),
        idle_ms: saturating_millis(of.idle_time),
        port: of.port.into(),
    }
}
