//! Derives the data path's forwarding plan from the replicated state.
//!
//! [`build_forwarding_plan`] is a pure function that knows nothing about this machine, so every node derives
//! the same tables at the same log index. That is why a standby sends a connection that it has
//! never seen to the backend that the owner chose. Checks that depend on the machine, such as
//! [`non_adjacent_dsr_backends`], only produce warnings.

mod network_trees;

use std::collections::{BTreeSet, HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU8;
use std::sync::Arc;
use std::time::Duration;

use komainu_diagnosis::exclusion::has_passive_checks;
use komainu_packet::plan::{
    BackendPlan, ClientRule, DeadBackendPolicy, Encapsulation, ForwardingPlan, GroupPlan, LocalDelivery,
    Mode, NetworkTree, Persistence, PersistencePeer, PortRange, Protocol, Scheduler, ServicePlan,
};
use komainu_proto::diagnostics::Warning;
use komainu_proto::domain;
use komainu_proto::network::same_prefix;
use komainu_proto::network_entry::{NetworkEntry, networks_in};
use komainu_state::{AllowedTraffic, BackendState, GroupState, ServiceState, State};

pub use self::network_trees::NetworkTreeCache;

/// A forwarding plan, and the services that had to be left out of it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ForwardingPlanWithOmittedServices {
    /// The forwarding plan for the data path. Its revision is the Raft log index of the cluster
    /// state.
    pub forwarding_plan: ForwardingPlan,
    /// A warning for each service that this release cannot forward. A newer cluster member may
    /// support a mode that this node lacks. Such a service is omitted, so that the other services
    /// keep working.
    pub omitted_services: Vec<Warning>,
}

/// Derives the forwarding plan from a cluster state.
pub fn build_forwarding_plan(state: &State) -> ForwardingPlanWithOmittedServices {
    build_next_forwarding_plan(state, &mut NetworkTreeCache::default())
}

/// Like [`build_forwarding_plan`], but takes unchanged address lists from the previous plan's `trees`.
pub fn build_next_forwarding_plan(
    state: &State,
    trees: &mut NetworkTreeCache,
) -> ForwardingPlanWithOmittedServices {
    trees.begin_plan(&state.address_lists);
    let mut omitted = Vec::new();
    let mut services = Vec::with_capacity(state.services.len());
    let listeners: HashSet<domain::ServiceId> = state.listeners.iter().map(|listener| listener.id).collect();
    let sharing = state.persistence_sets();
    let closed_listeners = listeners_in_maintenance(state, trees);
    let [blocked_ipv4, blocked_ipv6] = [true, false].map(|is_ipv4| blocked_clients(state, is_ipv4));
    let mut first_vip = None;
    let withheld = state.withheld_addresses();
    let is_served = |service: &ServiceState| !withheld.contains(&service.config.vip);
    for service in state.services_for_data_path() {
        if !is_served(service) {
            first_vip = first_vip.filter(|_| service.is_further);
            continue;
        }
        match forwarding_mode(&service.config) {
            Some(mode) => {
                let mut plan = service_forwarding_plan(service, mode, listeners.contains(&service.id), trees);
                if let Some(persistence) = &mut plan.persistence
                    && let Some(all) = sharing.get(service.config.persistence_name())
                {
                    let served: Vec<&ServiceState> =
                        all.iter().copied().filter(|other| is_served(other)).collect();
                    persistence.peers = persistence_peers(service, &served);
                }
                if service.is_further {
                    plan.shared_rate_limit = first_vip;
                } else {
                    first_vip = Some(plan.id);
                }
                if listeners.contains(&service.id) {
                    plan.maintenance_clients =
                        closed_listeners.get(&SocketAddr::new(plan.vip, plan.port)).cloned();
                }
                plan.blocked_clients =
                    Arc::clone(if plan.vip.is_ipv4() { &blocked_ipv4 } else { &blocked_ipv6 });
                services.push(plan);
            }
            None => omitted.push(Warning::ModeUnsupported {
                service: service.config.name.clone(),
                mode: service.config.mode.to_string(),
            }),
        }
    }
    trees.end_plan();
    let groups = state.groups.iter().map(|g| group_forwarding_plan(state, g)).collect();
    ForwardingPlanWithOmittedServices {
        forwarding_plan: ForwardingPlan { revision: state.index, groups, services },
        omitted_services: omitted,
    }
}

/// Returns the listeners of the `tcp` services in maintenance, each with the clients that still get through.
/// The proxy itself could close a connection only after it has accepted it.
fn listeners_in_maintenance(
    state: &State,
    trees: &mut NetworkTreeCache,
) -> HashMap<SocketAddr, Vec<Arc<NetworkTree>>> {
    let mut listeners = HashMap::new();
    for service in state.services.iter().filter(|service| service.config.mode == domain::Mode::Tcp) {
        let Some(mut clients) = maintenance_clients(service, trees) else { continue };
        // Only the proxy learns who is behind these addresses.
        if let Some(tcp) = service.config.http.as_ref().filter(|_| !clients.is_empty()) {
            clients.extend(trees.trees(&tcp.proxy_protocol_from));
        }
        listeners.extend(State::listen_addresses(&service.config).map(|at| (at, clients.clone())));
    }
    listeners
}

fn blocked_clients(state: &State, is_ipv4: bool) -> Arc<[ClientRule]> {
    let networks = state.client_blocks.iter().map(|block| block.network);
    let of_family: Vec<NetworkEntry> =
        networks.filter(|network| network.address().is_ipv4() == is_ipv4).map(Into::into).collect();
    client_rules(&of_family, false).into()
}

fn maintenance_clients(
    service: &ServiceState,
    trees: &mut NetworkTreeCache,
) -> Option<Vec<Arc<NetworkTree>>> {
    Some(trees.trees(&service.maintenance.as_ref()?.settings.allow))
}

/// Returns a warning for each `dsr` backend outside this node's subnets. `own` lists those subnets
/// as address and prefix length.
///
/// Mode `dsr` rewrites only the destination MAC address, so it cannot reach a backend behind a
/// router: the router would send the packet back to the VIP.
pub fn non_adjacent_dsr_backends(state: &State, own: &[(IpAddr, u8)]) -> Vec<Warning> {
    let dsr = state.services.iter().filter(|s| s.config.mode == domain::Mode::Dsr);
    dsr.flat_map(|s| s.configured_backends().map(move |b| (s, b)))
        .filter(|(_, b)| !own.iter().any(|(address, len)| same_prefix(*address, b.config.address, *len)))
        .map(|(s, b)| Warning::DsrBackendNotAdjacent {
            backend: format!("{}/{}", s.config.name, b.config.name),
            address: b.config.address.to_string(),
        })
        .collect()
}

/// Returns a warning for each entry of `inside_vips` that matches no subnet of an interface.
/// Only a node with several inside interfaces warns. It cannot tell which interface such a VIP
/// belongs to, so it replies on all of them.
///
/// `interfaces` holds the addresses and prefix lengths of each interface, including the service interface.
pub fn inside_vips_outside_subnets(state: &State, interfaces: &[Vec<(IpAddr, u8)>]) -> Vec<Warning> {
    if interfaces.len() < 3 {
        return Vec::new();
    }
    let vips = state.groups.iter().flat_map(|g| g.config.inside_vips.iter().map(move |vip| (g, *vip)));
    vips.filter(|(_, vip)| !komainu_packet::netlink::is_ipv6_link_local(*vip))
        .filter(|(_, vip)| !interfaces.iter().flatten().any(|(own, len)| same_prefix(*own, *vip, *len)))
        .map(|(group, vip)| Warning::InsideVipOutsideNetwork {
            vip: vip.to_string(),
            group: group.config.name.clone(),
        })
        .collect()
}

pub(crate) fn group_forwarding_plan(state: &State, group: &GroupState) -> GroupPlan {
    let config = &group.config;
    let served = |vips: &[IpAddr]| -> Vec<IpAddr> {
        vips.iter().copied().filter(|vip| !state.withheld_addresses().contains(vip)).collect()
    };
    GroupPlan {
        id: group.id.0,
        name: config.name.clone(),
        vips: served(&config.vips),
        inside_vips: served(&config.inside_vips),
        snat_addresses: config.snat.clone(),
        gateways: config.gateways.clone(),
        backend_addresses: match config.inside_vips.is_empty() {
            true => Vec::new(),
            false => backend_addresses(state, group).into_iter().collect(),
        },
        all_active: config.all_active,
        local_delivery: config.delivers_to_host_stack().then(|| LocalDelivery {
            all_ports_and_protocols: config.local,
            ports: config.local_ports.iter().map(port_range).collect(),
            prefix_lens: (served(&config.vips).iter().chain(&served(&config.inside_vips)))
                .filter_map(|vip| Some((*vip, config.subnet_of(*vip)?.prefix_len())))
                .collect(),
        }),
    }
}

fn port_range(port: &domain::LocalPort) -> PortRange {
    PortRange { protocol: to_data_path_protocol(port.protocol), first: port.first, last: port.last }
}

fn to_data_path_protocol(protocol: domain::Protocol) -> Protocol {
    match protocol {
        domain::Protocol::Tcp => Protocol::Tcp,
        domain::Protocol::Udp => Protocol::Udp,
    }
}

fn service_forwarding_plan(
    service: &ServiceState,
    mode: Mode,
    is_listener: bool,
    trees: &mut NetworkTreeCache,
) -> ServicePlan {
    let config = &service.config;
    // When a proxy is lost with its machine, another balancer can reset only the clients that it knows.
    let has_other_proxy = is_listener && service.configured_backends().nth(1).is_some();
    ServicePlan {
        id: service.id.0,
        name: config.name.clone(),
        group_id: service.group.0,
        vip: config.vip,
        port: config.port,
        last_port: config.last_port,
        protocol: to_data_path_protocol(config.protocol),
        mode,
        scheduler: match config.scheduler {
            _ if balances_per_datagram(config) => Scheduler::PerDatagram,
            // With `active_backup`, only the active backend has a weight and is alive.
            domain::Scheduler::Maglev | domain::Scheduler::ActiveBackup => Scheduler::Maglev,
            domain::Scheduler::SourceIp | domain::Scheduler::SourceIpShared => Scheduler::SourceIp,
            domain::Scheduler::RoundRobin => Scheduler::RoundRobin,
            domain::Scheduler::LeastConn => Scheduler::LeastConn,
        },
        dead_backend_policy: match config.dead_backend {
            domain::DeadBackend::Auto | domain::DeadBackend::KeepIfReachable | domain::DeadBackend::Reset => {
                DeadBackendPolicy::Reset
            }
            domain::DeadBackend::Rehash => DeadBackendPolicy::Rehash,
            domain::DeadBackend::Keep => DeadBackendPolicy::Keep,
        },
        track_udp: config.udp_flows == domain::UdpFlows::Table,
        track_tcp: config.track_connections
            || has_other_proxy
            || config.scheduler == domain::Scheduler::ActiveBackup,
        passive_checks: has_passive_checks(config) && !is_listener,
        persistence: client_persistence_settings(service),
        tcp_idle_timeout: Duration::from_millis(config.tcp_idle_ms.into()),
        udp_idle_timeout: Duration::from_millis(config.udp_idle_ms.into()),
        backends: service.backends.iter().map(|b| backend_forwarding_plan(service, b)).collect(),
        client_rules: [client_rules(&config.allow, true), client_rules(&config.deny, false)].concat(),
        client_lists: trees.client_lists(config),
        shared_rate_limit: None,
        maintenance_clients: maintenance_clients(service, trees),
        blocked_clients: Arc::default(),
        has_udp_sessions: config.has_udp_sessions(),
        client_rate_limit: config.client_rate.unwrap_or(0),
        unlimited_clients: config.client_rate.map(|_| trees.trees(&config.no_limit_from)).unwrap_or_default(),
        always_look_up_flows: service.has_overlapping_weight_changes(),
        maglev_keyed_by_address: service.which_tables_hash_by_address(),
    }
}

fn client_persistence_settings(service: &ServiceState) -> Option<Persistence> {
    let config = &service.config;
    let timeout = Duration::from_millis(config.persistence_ms?.into());
    let prefix_len = match config.vip {
        IpAddr::V4(_) => config.persistence_prefix.unwrap_or(32),
        IpAddr::V6(_) => config.persistence_prefix6.unwrap_or(128),
    };
    Some(Persistence {
        timeout,
        prefix_len: NonZeroU8::new(u8::try_from(prefix_len).ok()?)?,
        peers: Arc::default(),
    })
}

/// Returns the others of `all` that the data path balances for the address family of `service`.
fn persistence_peers(service: &ServiceState, all: &[&ServiceState]) -> Arc<[PersistencePeer]> {
    let is_peer = |other: &&&ServiceState| {
        other.id != service.id
            && !other.config.mode.is_proxied()
            && other.config.vip.is_ipv4() == service.config.vip.is_ipv4()
    };
    all.iter().filter(is_peer).map(|other| persistence_peer(service, other)).collect()
}

/// Pairs the backends of one machine. At two VIPs of one service, their ports must be equal too.
fn persistence_peer(service: &ServiceState, other: &ServiceState) -> PersistencePeer {
    let is_same_service = service.config.name == other.config.name;
    let key = |b: &BackendState| (b.config.address, is_same_service.then_some(b.config.port));
    let mut ids: HashMap<_, Vec<u32>> = HashMap::new();
    for backend in other.configured_backends() {
        ids.entry(key(backend)).or_default().push(backend.id.0);
    }
    let pairs = service
        .configured_backends()
        .flat_map(|own| ids.get(&key(own)).into_iter().flatten().map(|id| (own.id.0, *id)));
    PersistencePeer { service: other.id.0, backend_ids: pairs.collect() }
}

/// Returns whether the service balances each UDP datagram separately.
pub fn balances_per_datagram(service: &domain::Service) -> bool {
    service.protocol == domain::Protocol::Udp && service.udp_flows == domain::UdpFlows::Datagram
}

fn client_rules(entries: &[NetworkEntry], allow: bool) -> Vec<ClientRule> {
    networks_in(entries)
        .map(|n| ClientRule { network: n.address(), prefix_len: n.prefix_len(), allow })
        .collect()
}

/// Returns how the data path treats the flows of a backend that gets no returning clients.
fn dead_policy(
    service: &ServiceState,
    backend: &BackendState,
    allowed: AllowedTraffic,
) -> Option<DeadBackendPolicy> {
    let is_planned = backend.gone || backend.admin == domain::AdminState::Disabled;
    // `rehash` would leave an idle TCP connection open, which is useful only if the backend may recover.
    let rehashes = service.config.dead_backend == domain::DeadBackend::Rehash
        && (service.config.protocol == domain::Protocol::Udp || !is_planned);
    match allowed {
        AllowedTraffic::NewClients | AllowedTraffic::ReturningClients => None,
        AllowedTraffic::OpenConnections => Some(DeadBackendPolicy::Keep),
        AllowedTraffic::Nothing if rehashes => Some(DeadBackendPolicy::Rehash),
        AllowedTraffic::Nothing => Some(DeadBackendPolicy::Reset),
    }
}

fn backend_forwarding_plan(service: &ServiceState, backend: &BackendState) -> BackendPlan {
    let allowed = service.allowed_traffic(backend);
    let hashed_address = backend.config.hashed_address(service.config.hash_by, service.config.vip.is_ipv4());
    BackendPlan {
        id: backend.id.0,
        name: backend.config.name.clone(),
        address: backend.config.address,
        port: backend.config.port,
        weight: service.weight(backend),
        previous_maglev_weight: service.weight_in_previous_maglev_table(backend),
        alive: allowed.includes_returning_clients(),
        dead_policy: dead_policy(service, backend, allowed),
        hashed_address: Some(hashed_address).filter(|address| *address != backend.config.address),
        is_removed_from_config: backend.gone,
    }
}

/// Returns the data path's forwarding mode for a service, or `None` if the service is in mode
/// `http` or `tcp`, or if this release does not support its mode.
pub fn forwarding_mode(service: &domain::Service) -> Option<Mode> {
    match service.mode {
        domain::Mode::Nat => Some(Mode::Nat),
        domain::Mode::NatTransparent => Some(Mode::NatTransparent),
        domain::Mode::Dsr => Some(Mode::Dsr),
        domain::Mode::Tunnel => service.encapsulation.map(|encapsulation| match encapsulation {
            domain::Encapsulation::Ipip => Mode::Tunnel(Encapsulation::Ipip),
            domain::Encapsulation::Gue => Mode::Tunnel(Encapsulation::Gue),
        }),
        // The data path forwards proxied services through their listeners, which are separate
        // services in the forwarding plan.
        domain::Mode::Http | domain::Mode::Tcp => None,
    }
}

/// Returns the addresses of the backends of all services of a group.
pub(crate) fn backend_addresses(state: &State, group: &GroupState) -> BTreeSet<IpAddr> {
    let services = state.services.iter().filter(|service| service.group == group.id);
    services.flat_map(|service| service.configured_backends()).map(|backend| backend.config.address).collect()
}

#[cfg(test)]
mod tests;
