//! Decides whether a probe of a routed VIP would take the same path as a client.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use komainu_cluster::ClusterView;
use komainu_proto::diagnostics::EventData;
use komainu_state::time::unix_time_ms;

use super::targets::{LocalNetwork, ProbeSpec};

/// How long this machine may keep following an ICMP redirect that points to a VIP's former owner.
/// Linux caches a redirect for 300 s.
const ICMP_REDIRECT_LIFETIME_MS: u64 = 330_000;

/// Returns why a probe through the router must be skipped now.
pub(super) fn reason_to_skip_probe(
    view: &ClusterView,
    place: &LocalNetwork,
    spec: &ProbeSpec,
) -> Option<&'static str> {
    if !(spec.is_routed && spec.is_sent_over_network) {
        return None;
    }
    let source = source_address_for_destination(spec.destination);
    if !place.addresses.iter().any(|(own, _)| Some(*own) == source) {
        return Some("the probing node has no route to the VIP through its service interface");
    }
    may_have_stale_icmp_redirect(view, spec.destination.ip())
        .then_some("a cached ICMP redirect may still send this node's probes to the previous VIP owner")
}

/// Returns the source address that the kernel selects for `to`. No packet is sent.
fn source_address_for_destination(to: SocketAddr) -> Option<IpAddr> {
    let any: IpAddr = if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(to).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// Returns whether a third node recently owned the VIP, meaning neither this node nor the current
/// owner. A router in the same subnet may have redirected earlier probes to that node.
fn may_have_stale_icmp_redirect(view: &ClusterView, vip: IpAddr) -> bool {
    let state = &view.state;
    let Some(group) = state.groups.iter().find(|group| group.config.vips.contains(&vip)) else {
        return false;
    };
    let of_group = state.events.iter().filter(|event| event.subject == group.config.name);
    let owners: Vec<(&String, u64)> = of_group
        .filter_map(|event| match &event.data {
            EventData::GroupAssigned { node, .. } => Some((node, event.wall_ms)),
            _ => None,
        })
        .collect();
    let Some(&(current, _)) = owners.last() else { return false };
    let since_ms = unix_time_ms().saturating_sub(ICMP_REDIRECT_LIFETIME_MS);
    owners.windows(2).any(|pair| {
        let (former, left_ms) = (pair[0].0, pair[1].1);
        left_ms > since_ms && former != current && *former != view.node.name
    })
}
