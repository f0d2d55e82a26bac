//! Tests each service end to end by connecting to its VIP as a client would. Health checks go
//! directly to the backends, so they cannot detect a broken forwarding or return path.
//!
//! ```text
//!  standby ──SYN──► network ──► owner ──► backend
//!     ▲                                      │
//!     └────────── owner (except in dsr) ◄────┘
//!
//!  without a standby: owner ──SYN──► host port ──► backend
//! ```
//!
//! The results are not replicated. `komainu status` on another node fetches them together with the
//! counters (`api::query` in `komainu-node-admin`).
//!
//! | module | purpose |
//! |---|---|
//! | [`targets`] | selects the services that this node can probe |
//! | [`schedule`] | decides when to probe each service |
//! | [`connect`] | opens half-open connections |
//! | [`history`] | combines recent results into a verdict |
//! | [`warnings`] | turns verdicts into warnings |
//! | `local_delivery` | probes the VIPs that are delivered to programs on the owner |
//! | `further_networks` | finds the source addresses on the other interfaces |
//! | `routed` | checks the path to a VIP behind a router |
//! | `results` | shares the results with status and metrics |

pub mod connect;
mod further_networks;
pub mod history;
mod local_delivery;
mod results;
mod routed;
pub mod schedule;
pub mod targets;
pub mod warnings;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use komainu_cluster::ClusterHandle;
use komainu_health::probe::{NetworkProber, Outcome};
use komainu_packet::lane::SharedPacketDataPath;
use komainu_proto::cluster::{MovesQuery, TraceQuery, node_answer::Answer, node_query::Query};
use komainu_proto::domain::{BackendId, CheckType, HealthCheck, ServiceId};
use komainu_system::host;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior};

use crate::announcement::owner_hook::OwnerHookProgressTracker;
use crate::announcement::owner_hook::former_owner;
use crate::connectivity::Connectivity;
use crate::host_network::neighbours;
use crate::peers::query_peer;
use connect::ProbeFailure;
pub use history::ServiceProbeResult;
pub use results::SharedVipProbeResults;
use schedule::DueProbe;
use targets::{LocalNetwork, ProbeSpec, select_probe_targets};

pub use self::schedule::PENDING_REASON;

/// The maximum number of concurrent VIP probes.
const MAX_CONCURRENT_PROBES: usize = 64;
/// The interval at which the probe targets are refreshed from the cluster state and the local
/// network.
const TARGET_REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// The timeout for querying the owner about a connection's backend. The handshake stays half open
/// for only 200 ms.
const BACKEND_LOOKUP_TIMEOUT: Duration = Duration::from_millis(120);
/// The minimum interval between ARP or neighbour discovery requests for an unresponsive VIP.
const VIP_ARP_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The grace period after a VIP has moved to its owner. It gives a new probe time to succeed before
/// the VIP is reported as unresponsive.
const GRACE_PERIOD_AFTER_VIP_MOVE: Duration = Duration::from_secs(3);

/// The outcome of one probe.
struct ProbeOutcome {
    probe_spec: ProbeSpec,
    result: Result<(), ProbeFailure>,
    backend: Option<BackendId>,
}

/// The components that the probes need.
pub struct VipProber {
    /// The handle to the cluster layer.
    pub cluster: ClusterHandle,
    /// The data path, which knows the interfaces and routes.
    pub data_path: SharedPacketDataPath,
    /// The name of the interface that faces the clients.
    pub service_interface: String,
    /// Tracks whether the traffic for each group's addresses reaches the group's owner.
    pub owner_hook_progress: Arc<OwnerHookProgressTracker>,
    /// Knows the networks on which the balancers reach each other.
    pub networks: Arc<Connectivity>,
    /// Receives the results.
    pub results: Arc<SharedVipProbeResults>,
}

/// Probes the VIPs for as long as the node runs.
pub async fn run_vip_prober(prober: Arc<VipProber>) {
    tokio::join!(local_delivery::probe_local_delivery(&prober), send_probes(&prober));
}

async fn send_probes(prober: &Arc<VipProber>) {
    let (probes, lane) = (&prober.results, &prober.data_path);
    let mut local = LocalNetwork::default();
    let mut refreshes = tokio::time::interval(TARGET_REFRESH_INTERVAL);
    refreshes.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut in_flight = JoinSet::new();
    let mut presence_check: Option<tokio::task::JoinHandle<Vec<(IpAddr, bool)>>> = None;
    let mut presence_checked_at: Option<Instant> = None;
    loop {
        let next = probes.lock_schedule().next_probe_at().filter(|_| in_flight.len() < MAX_CONCURRENT_PROBES);
        tokio::select! {
            _ = refreshes.tick() => {
                let view = prober.cluster.current_cluster_view();
                local = read_local_network(prober);
                probes.lock_schedule().update_targets(&view, &local, Instant::now(), || select_probe_targets(&view, &local));
                let unresponsive = probes.lock_schedule().unresponsive_vips();
                let due = presence_check.is_none() && presence_checked_at.is_none_or(|at| at.elapsed() >= VIP_ARP_CHECK_INTERVAL);
                if !unresponsive.is_empty() && due {
                    presence_checked_at = Some(Instant::now());
                    presence_check = Some(if prober.owner_hook_progress.is_routed() {
                        tokio::spawn(vips_moved_to_owner(prober.clone(), unresponsive))
                    } else {
                        let lane = lane.clone();
                        tokio::task::spawn_blocking(move || {
                            let found = neighbours::probe_addresses(&lane, &unresponsive, &[]);
                            unresponsive.into_iter().map(|vip| (vip, !found.iter().any(|n| n.address == vip))).collect()
                        })
                    });
                }
            }
            found = async { presence_check.as_mut().expect("checked by the guard").await }, if presence_check.is_some() => {
                presence_check = None;
                if let Ok(found) = found {
                    probes.lock_schedule().set_vip_arp_results(found);
                }
            }
            Some(Ok(done)) = in_flight.join_next(), if !in_flight.is_empty() => {
                let ProbeOutcome { probe_spec: spec, result, backend } = done;
                probes.lock_schedule().record_result(&spec, result, backend, Instant::now());
            }
            () = tokio::time::sleep_until(next.unwrap_or_else(Instant::now)), if next.is_some() => {
                let Some(due) = probes.lock_schedule().take_due_probe(Instant::now()) else { continue };
                let view = prober.cluster.cluster_view_watch().borrow().clone();
                match routed::reason_to_skip_probe(&view, &local, &due.spec) {
                    Some(reason) => probes.lock_schedule().skip_probe(&due.spec, reason, Instant::now()),
                    None => _ = in_flight.spawn(run_probe(prober.clone(), due)),
                }
            }
        }
    }
}

/// Returns the unresponsive VIPs that the network has already moved to their owners. Each VIP is
/// paired with `false`, which normally means that a host answered ARP. A VIP that is still moving
/// is omitted, because its owner reports the move.
///
/// This replaces the ARP check on networks that reply for every address.
async fn vips_moved_to_owner(prober: Arc<VipProber>, unresponsive: Vec<IpAddr>) -> Vec<(IpAddr, bool)> {
    let state = prober.cluster.current_cluster_view().state.clone();
    let mut answers = BTreeMap::new();
    let mut here = Vec::new();
    for vip in unresponsive {
        let Some(group) = state.groups.iter().find(|g| g.config.vips.contains(&vip)) else { continue };
        let Some(owner) = group.owner else { continue };
        if let Entry::Vacant(place) = answers.entry(owner) {
            place.insert(
                former_owner::query_vip_move_progress(&prober.cluster, owner, MovesQuery::default()).await,
            );
        }
        if former_owner::has_vip_move_completed(answers[&owner].as_ref(), group.id, group.epoch) {
            here.push((vip, false));
        }
    }
    tokio::time::sleep(GRACE_PERIOD_AFTER_VIP_MOVE).await;
    here
}

fn read_local_network(prober: &VipProber) -> LocalNetwork {
    let lane = &prober.data_path;
    let (links, snapshot) = (lane.links(), lane.network_snapshot());
    let indexes = links.iter().filter_map(|link| Some(snapshot.link(&link.name)?.index));
    LocalNetwork {
        further_subnets: further_networks::read_further_subnets(&links, &snapshot, &prober.networks),
        link_route_subnets: indexes.flat_map(|index| snapshot.link_route_subnets(index)).collect(),
        addresses: links.into_iter().next().map(|link| link.addresses).unwrap_or_default(),
        has_strict_rp_filter: host::has_strict_rp_filter(&prober.service_interface),
        cannot_reach_own_vips: lane.local_traffic_error().is_some(),
        has_routed_fabric: prober.owner_hook_progress.is_routed(),
    }
}

async fn run_probe(prober: Arc<VipProber>, due: DueProbe) -> ProbeOutcome {
    let DueProbe { spec, service, has_unconfirmed_failures: in_doubt } = due;
    let (from, to) = (spec.source, spec.destination);
    if let Some(name) = spec.dns_query_name.clone() {
        let result = probe_dns(to, name).await;
        return ProbeOutcome { probe_spec: spec, result, backend: None };
    }
    let socket = match connect::create_probe_socket(from, to) {
        Ok(socket) => socket,
        Err(error) => {
            let result = Err(ProbeFailure::NotProbed(error.to_string()));
            return ProbeOutcome { probe_spec: spec, result, backend: None };
        }
    };
    let client = socket.local_addr();
    let connected = connect::connect(socket, to).await;
    let backend = match (client, service) {
        (Ok(client), Some(service)) if in_doubt || connected.is_err() => {
            query_connection_backend(&prober, service, client, to.port()).await
        }
        _ => None,
    };
    ProbeOutcome { probe_spec: spec, result: connected.map(drop), backend }
}

/// Returns the backend to which the owner sent a connection, if the owner responds in time.
async fn query_connection_backend(
    prober: &VipProber,
    service: ServiceId,
    client: SocketAddr,
    port: u16,
) -> Option<BackendId> {
    let group = prober.cluster.current_cluster_view().state.service(service)?.group;
    let owner = prober.cluster.current_cluster_view().state.group(group)?.owner?;
    let query = TraceQuery { service: service.0, client: client.to_string(), port: port.into() };
    match query_peer(&prober.cluster, owner, Query::Trace(query), BACKEND_LOOKUP_TIMEOUT).await {
        Some(Answer::Trace(trace)) => trace.existing.or(trace.new).map(BackendId),
        _ => None,
    }
}

async fn probe_dns(at: SocketAddr, host: Option<String>) -> Result<(), ProbeFailure> {
    // Give the DNS check a longer timeout than the enclosing `tokio::time::timeout`, so that a
    // timeout can be distinguished from an error response.
    let check = HealthCheck { kind: CheckType::Dns, host, timeout_ms: 10_000, ..HealthCheck::default() };
    let probe = NetworkProber::without_root_certificates().for_vip_probes();
    match tokio::time::timeout(connect::CONNECT_TIMEOUT, probe.check(at, &check, false)).await {
        Ok(result) if result.outcome == Outcome::Failed => Err(ProbeFailure::Unreachable(result.reason)),
        Ok(_) => Ok(()),
        Err(_) => Err(ProbeFailure::TimedOut),
    }
}
