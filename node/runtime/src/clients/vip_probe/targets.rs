//! Selects the services that this node probes, and explains why other services cannot be probed.
//!
//! One balancer probes each group. Normally it is a standby, whose packets cross the network like
//! those of any client, through the router if the VIP is routed. If there is no eligible standby,
//! the owner probes through its own [host port](komainu_packet::lane::host). A service is skipped
//! if it could not serve the probing node even when working correctly, because a failure would say
//! nothing about other clients.
//!
//! | mode | a standby gets the reply | the owner gets the reply |
//! |---|---|---|
//! | `nat` | always | always |
//! | `http`, `tcp` | from the proxy on the owner | never, because the proxy would reply to a local address |
//! | `dsr` | from backends in a subnet of the service interface | from the same backends, unless its reverse path filter is strict |
//! | `nat-transparent` | from backends outside these subnets; the others bypass the balancer | never |
//!
//! In the last two modes, backends see the probing node's own address. Its health checks of the
//! same port show that the backends do not block that address.

use std::net::{IpAddr, SocketAddr};

use komainu_cluster::ClusterView;
use komainu_packet::netlink::RouteTarget;
use komainu_proto::domain::{Announce, BackendId, CheckType, Mode, NodeId, Protocol, Role, ServiceId};
use komainu_proto::network::same_prefix;
use komainu_state::{GroupState, ServiceState, State};

use super::further_networks::FurtherSubnet;

/// The properties of this node's network that determine which services it can probe.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LocalNetwork {
    /// The addresses of the service interface, each with its prefix length.
    pub addresses: Vec<(IpAddr, u8)>,
    /// The subnets of the other interfaces.
    pub further_subnets: Vec<FurtherSubnet>,
    /// The subnets in which the data path's interfaces have a link route, and no address.
    pub link_route_subnets: Vec<(IpAddr, u8)>,
    /// True if the service interface uses strict reverse path filtering.
    pub has_strict_rp_filter: bool,
    /// True if this machine's own packets cannot enter the data path.
    pub cannot_reach_own_vips: bool,
    /// True if the network delivers any address to its owner (`fabric = "routed"`).
    pub has_routed_fabric: bool,
}

/// The parameters of a probe. Services in mode `http` share one probe if they use the same
/// listener.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ProbeSpec {
    /// The VIP and port to connect to.
    pub destination: SocketAddr,
    /// The source address, which is on the VIP's interface or else on the service interface.
    pub source: IpAddr,
    /// The group's epoch, so that the results start afresh when the owner changes.
    pub ownership_epoch: u64,
    /// If set, the probe is a DNS query for this name (or the default name) instead of a TCP
    /// connection.
    pub dns_query_name: Option<Option<String>>,
    /// True if the probe crosses the network to another node. False if this node owns the VIP and
    /// sends the probe into its own data path.
    pub is_sent_over_network: bool,
    /// True if the VIP is outside this node's subnets, so that clients reach it through a router.
    pub is_routed: bool,
    /// True if failures count only after the first success. A cloud network may not route one
    /// machine's packets to another machine's VIP.
    pub may_be_blocked: bool,
}

impl ProbeSpec {
    /// Returns whether the probe goes to a VIP on the local link, which is resolved by ARP or
    /// neighbour discovery.
    pub fn is_on_link(&self) -> bool {
        self.is_sent_over_network && !self.is_routed
    }
}

/// A service that this node is responsible for probing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProbeTarget {
    /// The ID of the service.
    pub service: ServiceId,
    /// True if the service's backends are reached through the HTTP proxy.
    pub is_proxied: bool,
    /// The backends that accept new connections.
    pub backends: Vec<BackendId>,
    /// The probe to send, or the reason why this node cannot probe the service.
    pub spec: Result<ProbeSpec, &'static str>,
}

/// Returns the services that this node is responsible for probing.
pub fn select_probe_targets(view: &ClusterView, place: &LocalNetwork) -> Vec<ProbeTarget> {
    let state = &view.state;
    let mut targets = Vec::new();
    for group in &state.groups {
        let Some(side) = probe_path(view, group) else { continue };
        for service in state.services.iter().filter(|s| s.group == group.id) {
            let backends =
                service.configured_backends().filter(|b| service.weight(b) > 0).map(|b| b.id).collect();
            let spec = build_probe_spec(state, group, service, side, place);
            let proxied = service.config.mode.is_proxied();
            targets.push(ProbeTarget { service: service.id, is_proxied: proxied, backends, spec });
        }
    }
    targets
}

/// The path that this node's VIP probes take: across the network, or from this machine into its own
/// data path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ProbePath {
    OverNetwork,
    ThroughLocalHostPort,
}

/// Returns how this node probes a group, or `None` if another node probes it or it has no owner.
pub(super) fn probe_path(view: &ClusterView, group: &GroupState) -> Option<ProbePath> {
    let owner = group.owner.filter(|_| view.leader.is_some())?;
    let other_balancers = view
        .members
        .iter()
        .filter(|m| m.alive && m.raft_id.is_some() && m.node.role == Role::Balancer && m.node.id != owner);
    let standby = other_balancers
        .filter(|m| m.health.as_ref().is_some_and(|h| h.is_eligible()))
        .map(|m| m.node.id)
        // A standby that is cut off would blame the owner.
        .filter(|node| !view.readiness(*node, group.id).unwrap_or_default().may_lack_network())
        .min();
    // In an active/active group the owner probes locally, because the router could send a standby's
    // probe back to that standby.
    match standby.filter(|_| !group.config.all_active) {
        Some(standby) => (standby == view.node.id).then_some(ProbePath::OverNetwork),
        None => (owner == view.node.id).then_some(ProbePath::ThroughLocalHostPort),
    }
}

fn build_probe_spec(
    state: &State,
    group: &GroupState,
    service: &ServiceState,
    side: ProbePath,
    place: &LocalNetwork,
) -> Result<ProbeSpec, &'static str> {
    let config = &service.config;
    if service.is_in_maintenance() {
        return Err("the service is in maintenance");
    }
    if config.persistence_ms.is_some()
        && service.configured_backends().any(|b| service.drain_awaits_sticky_clients(b))
    {
        return Err("a backend is draining, and a persistent probe would keep it in use");
    }
    if service.is_verifying && !config.mode.is_proxied() {
        return Err("a backend is being verified, and a probe would count as its client");
    }
    let contains_vip = |(own, len): &(IpAddr, u8)| same_prefix(*own, config.vip, *len);
    let further = place.further_subnets.iter().find(|subnet| contains_vip(&subnet.address));
    let further = further.filter(|_| !place.addresses.iter().any(contains_vip));
    match (further.and_then(|subnet| subnet.rule_route), side) {
        (None, _) | (Some(RouteTarget::OnLink { .. }), ProbePath::OverNetwork) => {}
        _ => return Err("a source rule of the probing node would divert the probe"),
    }
    let addresses = further.map_or(&place.addresses[..], |subnet| std::slice::from_ref(&subnet.address));
    let shares = |address: IpAddr| addresses.iter().any(|(own, len)| same_prefix(*own, address, *len));
    let own = addresses.iter().find(|address| contains_vip(address));
    // A private VLAN or a reverse path filter may block the probes and no client.
    let is_unproven =
        further.is_some_and(|subnet| !subnet.has_reached_peer || side == ProbePath::ThroughLocalHostPort);
    // An ARP-announced VIP outside this node's subnets needs a static route. A probe tests that
    // route only if the probe crosses the network.
    let is_announced_as_route = group.config.announce == Announce::Route;
    let is_routed = own.is_none() && (is_announced_as_route || side == ProbePath::OverNetwork);
    if place.link_route_subnets.iter().any(|(subnet, len)| same_prefix(*subnet, config.vip, *len)) {
        return Err("the probing node has no address in the VIP's network");
    }
    let routable =
        place.addresses.iter().find(|(own, _)| is_routed && is_routable_source_for_vip(*own, config.vip));
    let &(from, _) = own.or(routable).ok_or("the VIP is outside the probing node's networks")?;
    let serving = || service.configured_backends().filter(|b| service.weight(b) > 0);
    let has_backends = service.configured_backends().next().is_some();
    let is_served_by_proxy = komainu_state::fixed_response::needs_no_backends(config, has_backends);
    if !is_served_by_proxy && (!service.has_health_check() || serving().next().is_none()) {
        return Err("no backend is known to be up");
    }
    if side == ProbePath::ThroughLocalHostPort && place.cannot_reach_own_vips {
        return Err("the active node cannot connect to its own VIPs, and there is no standby to probe them");
    }
    if state.is_blocked(from)
        || (!state.address_lists.allows_client(config, from) && !config.mode.is_proxied())
    {
        return Err("the service's access rules deny the probing node's address");
    }
    let checks_own_port = || serving().all(|b| b.config.checked_port(&config.health) == b.config.port);
    if state.is_from_kubernetes(service) && (!checks_own_port() || service.is_failing_open()) {
        return Err("a Kubernetes Service may list a port on which no pod listens");
    }
    let backends_see_source = matches!(config.mode, Mode::Dsr | Mode::NatTransparent | Mode::Tunnel);
    if backends_see_source && !(checks_own_port() && config.health.kind.is_answered()) {
        return Err(
            "the health check does not test the port that clients use, so it is unknown whether the \
                    backends accept probes from this node on that port",
        );
    }
    match (config.mode, side) {
        (Mode::Nat, _) => {}
        (Mode::Http | Mode::Tcp, ProbePath::OverNetwork) if is_owner_proxy_ready(state, group.owner) => {}
        (Mode::Http | Mode::Tcp, ProbePath::OverNetwork) => {
            return Err("the VIP owner's HTTP proxy is not serving");
        }
        (Mode::Dsr | Mode::Tunnel, ProbePath::ThroughLocalHostPort) if place.has_strict_rp_filter => {
            return Err(
                "strict rp_filter keeps the active node from probing its own VIP, and there is no standby \
                 node to send the probe",
            );
        }
        (Mode::Tunnel, _) => {}
        (Mode::Dsr, _) if serving().all(|b| shares(b.config.address)) => {}
        (Mode::NatTransparent, ProbePath::OverNetwork) if !serving().any(|b| shares(b.config.address)) => {}
        (Mode::Http | Mode::Tcp | Mode::NatTransparent, ProbePath::ThroughLocalHostPort) => {
            return Err(
                "a service in this forwarding mode can be probed only from a standby node, and no standby \
                 node is available",
            );
        }
        _ => return Err("replies to the probing node would take a different path than replies to clients"),
    }
    let port = port_to_probe(state, service)
        .ok_or("the service has a port range and no health check port that can be probed")?;
    let dns = match config.protocol {
        Protocol::Tcp => None,
        Protocol::Udp if config.health.kind == CheckType::Dns && checks_own_port() => {
            Some(config.health.host.clone())
        }
        Protocol::Udp => {
            return Err("UDP backends are not required to reply, so a probe would be inconclusive");
        }
    };
    Ok(ProbeSpec {
        destination: SocketAddr::new(config.vip, port),
        source: from,
        ownership_epoch: group.epoch,
        dns_query_name: dns,
        is_sent_over_network: side == ProbePath::OverNetwork,
        is_routed,
        may_be_blocked: is_unproven || is_routed && place.has_routed_fabric && !is_announced_as_route,
    })
}

/// Returns whether `source` can be the source address of a packet that a router forwards to `vip`.
pub(super) fn is_routable_source_for_vip(source: IpAddr, vip: IpAddr) -> bool {
    match source {
        IpAddr::V4(source) => vip.is_ipv4() && !source.is_link_local(),
        IpAddr::V6(source) => vip.is_ipv6() && !source.is_unicast_link_local(),
    }
}

fn is_owner_proxy_ready(state: &State, owner: Option<NodeId>) -> bool {
    owner.is_some_and(|owner| state.proxies.contains(&owner))
}

/// Returns the port to probe. A service with a port range is probed on its health check port. That
/// port must be in the range, and no other service may cover it.
fn port_to_probe(state: &State, service: &ServiceState) -> Option<u16> {
    let config = &service.config;
    let Some(last) = config.last_port else { return Some(config.port) };
    let port = config.health.port.filter(|port| (config.port..=last).contains(port))?;
    let covers = |other: &ServiceState| {
        let (first, last) = (other.config.port, other.config.last_port.unwrap_or(other.config.port));
        other.id != service.id
            && (other.config.vip, other.config.protocol) == (config.vip, config.protocol)
            && (first..=last).contains(&port)
    };
    (!state.services.iter().any(|other| covers(other))).then_some(port)
}
