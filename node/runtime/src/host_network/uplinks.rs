//! Detects uplinks that are not interfaces of the data path.
//!
//! A router with a BGP session on such an uplink sends traffic for routed VIPs to it. The data path
//! never sees that traffic, so the traffic is lost without any counter.

use std::fmt;
use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use komainu_cluster::ClusterHandle;
use komainu_packet::netlink::{self, NetworkSnapshot, Route, RouteTarget};
use komainu_proto::diagnostics::Warning;
use komainu_proto::domain::Announce;
use komainu_proto::network::same_prefix;
use komainu_system::lock;
use komainu_system::tcp_sockets::{self, TcpSocket, TcpState};

const BGP_PORT: u16 = 179;
/// The shortest and the longest interval between two scans.
const MIN_SCAN_INTERVAL: Duration = Duration::from_secs(2);
const MAX_SCAN_INTERVAL: Duration = Duration::from_secs(120);
/// The interval between scans for uplinks, as a multiple of the last scan's duration. Scans can be
/// expensive, because they read all of the machine's TCP sockets and routes.
const INTERVAL_TO_SCAN_TIME_RATIO: u32 = 100;

/// A sign that an interface leads to a router. The strongest sign sorts first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum UplinkEvidence {
    /// A BGP session with this directly connected neighbour.
    BgpSession(IpAddr),
    /// The interface has a default route, and a data path interface has a default route with the
    /// same metric.
    EqualCostDefaultRoute,
    /// The interface has some other default route. Management interfaces often have one.
    DefaultRoute,
}

impl fmt::Display for UplinkEvidence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            UplinkEvidence::BgpSession(peer) => write!(f, "a BGP session with {peer}"),
            UplinkEvidence::EqualCostDefaultRoute => f.write_str("an equal-cost default route"),
            UplinkEvidence::DefaultRoute => f.write_str("a default route"),
        }
    }
}

/// An Ethernet interface that leads to a router, but that the data path does not use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnlistedUplink {
    /// The interface name.
    pub interface: String,
    /// The strongest sign that the interface is an uplink.
    pub evidence: UplinkEvidence,
}

impl UnlistedUplink {
    /// Returns whether a router probably sends traffic for routed VIPs to this interface.
    pub fn probably_receives_traffic(&self) -> bool {
        self.evidence != UplinkEvidence::DefaultRoute
    }

    fn warning(&self, node: &str) -> Option<Warning> {
        self.probably_receives_traffic().then(|| Warning::UplinkNotListed {
            node: node.to_owned(),
            interface: self.interface.clone(),
            reason: self.evidence.to_string(),
        })
    }
}

/// Returns the uplinks that the data path does not use. `listed` holds the data path's interfaces.
/// This function blocks.
///
/// # Errors
/// Fails if the kernel's interfaces or routes cannot be read.
pub fn find_unlisted_uplinks(listed: &[String]) -> io::Result<Vec<UnlistedUplink>> {
    let snapshot = netlink::read_snapshot_once()?;
    let listed: Vec<u32> = listed.iter().filter_map(|name| Some(snapshot.link(name)?.index)).collect();
    // Query listed and unlisted interfaces separately, because each query returns only one next hop
    // of a multipath route.
    let mut defaults = netlink::read_default_routes(|index| listed.contains(&index))?;
    defaults.extend(netlink::read_default_routes(|index| !listed.contains(&index))?);
    Ok(unlisted_uplinks(&snapshot, &listed, &defaults, &read_bgp_sessions()))
}

/// `sessions` holds the local and the remote address of each BGP session.
fn unlisted_uplinks(
    snapshot: &NetworkSnapshot,
    listed: &[u32],
    defaults: &[Route],
    sessions: &[(IpAddr, IpAddr)],
) -> Vec<UnlistedUplink> {
    let is_session_on = |index: u32, (local, peer): (IpAddr, IpAddr)| {
        snapshot.addresses_of(index).into_iter().any(|(own, len)| own == local && same_prefix(own, peer, len))
    };
    let defaults_on = |index: u32| {
        defaults
            .iter()
            .filter(move |r| matches!(r.via, RouteTarget::Gateway { ifindex, .. } if ifindex == index))
    };
    let has_equal_cost = |route: &Route| {
        let mut of_data_path = listed.iter().flat_map(|index| defaults_on(*index));
        of_data_path.any(|other| (other.network, other.metric) == (route.network, route.metric))
    };
    let mut uplinks = Vec::new();
    for link in snapshot.links.iter().filter(|link| link.is_ethernet && !listed.contains(&link.index)) {
        // Ignore BGP sessions that also match an interface of the data path, because several VLAN
        // interfaces can have the same link-local address.
        let by_session = sessions
            .iter()
            .filter(|s| is_session_on(link.index, **s) && !listed.iter().any(|i| is_session_on(*i, **s)))
            .map(|(_, peer)| UplinkEvidence::BgpSession(*peer));
        let by_route = defaults_on(link.index).map(|route| match has_equal_cost(route) {
            true => UplinkEvidence::EqualCostDefaultRoute,
            false => UplinkEvidence::DefaultRoute,
        });
        if let Some(evidence) = by_session.chain(by_route).min() {
            uplinks.push(UnlistedUplink { interface: link.name.clone(), evidence });
        }
    }
    uplinks
}

/// Returns the established BGP sessions of any routing daemon, from the kernel's list of sockets.
fn read_bgp_sessions() -> Vec<(IpAddr, IpAddr)> {
    tcp_sockets::list().into_iter().flatten().filter_map(as_bgp_session).collect()
}

/// Returns the local and the peer's address, if the socket belongs to a BGP session.
fn as_bgp_session(TcpSocket { local, peer, state }: TcpSocket) -> Option<(IpAddr, IpAddr)> {
    let is_bgp = state == TcpState::Established && [local.port(), peer.port()].contains(&BGP_PORT);
    is_bgp.then_some((local.ip(), peer.ip()))
}

/// Holds the warnings about unlisted uplinks.
#[derive(Debug, Default)]
pub struct UplinkMonitor(Mutex<Vec<Warning>>);

impl UplinkMonitor {
    /// Returns the warnings from the latest scan.
    pub fn warnings(&self) -> Vec<Warning> {
        lock(&self.0).clone()
    }

    /// Scans the machine periodically while a group is announced as routes. `listed` holds the data
    /// path's interfaces.
    pub async fn run(self: Arc<Self>, listed: Vec<String>, cluster: ClusterHandle) {
        loop {
            let view = cluster.cluster_view_watch().borrow().clone();
            let began = Instant::now();
            let mut uplinks = Vec::new();
            if view.state.groups.iter().any(|group| group.config.announce == Announce::Route) {
                let listed = listed.clone();
                match tokio::task::spawn_blocking(move || find_unlisted_uplinks(&listed)).await {
                    Ok(Ok(found)) => uplinks = found,
                    Ok(Err(error)) => {
                        tracing::debug!(%error, "failed to scan for uplink interfaces that the node file does not list")
                    }
                    // The runtime is shutting down.
                    Err(_) => {}
                }
            }
            *lock(&self.0) = uplinks.iter().filter_map(|uplink| uplink.warning(&view.node.name)).collect();
            let interval = began.elapsed() * INTERVAL_TO_SCAN_TIME_RATIO;
            tokio::time::sleep(interval.clamp(MIN_SCAN_INTERVAL, MAX_SCAN_INTERVAL)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use komainu_packet::netlink::{AttachedXdpMode, Link};
    use komainu_proto::diagnostics::testing::assert_raised_and_cleared;

    use super::*;

    fn parse_test_ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    /// Returns the evidence that `eth2` is an uplink, on a machine whose data path uses only
    /// `eth1`.
    fn uplink_evidence_for_eth2(
        defaults: &[(u32, u32)],
        sessions: &[(&str, &str)],
    ) -> Option<UplinkEvidence> {
        let link = |index| Link {
            index,
            name: format!("eth{index}"),
            mac: None,
            is_ethernet: true,
            admin_up: true,
            carrier: true,
            mtu: 1500,
            gro_max_len: 0,
            xdp_state: AttachedXdpMode::None,
            is_in_vrf: false,
        };
        let snapshot = NetworkSnapshot {
            links: Arc::new(vec![link(1), link(2)]),
            addresses: Arc::new(vec![
                (1, parse_test_ip("192.0.2.2"), 24),
                (2, parse_test_ip("198.51.100.2"), 24),
            ]),
            ..NetworkSnapshot::default()
        };
        let route = |&(ifindex, metric): &(u32, u32)| {
            let via = RouteTarget::Gateway { ifindex, address: parse_test_ip("fe80::1") };
            Route { network: parse_test_ip("0.0.0.0"), prefix_len: 0, metric, via }
        };
        let defaults: Vec<Route> = defaults.iter().map(route).collect();
        let sessions: Vec<_> =
            sessions.iter().map(|(local, peer)| (parse_test_ip(local), parse_test_ip(peer))).collect();
        let uplinks = unlisted_uplinks(&snapshot, &[1], &defaults, &sessions);
        assert!(uplinks.iter().all(|uplink| uplink.interface == "eth2"), "{uplinks:?}");
        uplinks.first().map(|uplink| uplink.evidence)
    }

    #[test]
    fn direct_bgp_session_or_default_route_reveals_an_uplink() {
        assert_eq!(uplink_evidence_for_eth2(&[(1, 10)], &[("192.0.2.2", "192.0.2.1")]), None);
        assert_eq!(
            uplink_evidence_for_eth2(&[(1, 10)], &[("198.51.100.2", "203.0.113.1")]),
            None,
            "a multihop session"
        );
        assert_eq!(uplink_evidence_for_eth2(&[(1, 10), (2, 20)], &[]), Some(UplinkEvidence::DefaultRoute));
        assert_eq!(
            uplink_evidence_for_eth2(&[(1, 10), (2, 10)], &[]),
            Some(UplinkEvidence::EqualCostDefaultRoute)
        );
        assert_eq!(
            uplink_evidence_for_eth2(&[(2, 20)], &[("198.51.100.2", "198.51.100.1")]),
            Some(UplinkEvidence::BgpSession(parse_test_ip("198.51.100.1")))
        );
    }

    #[test]
    fn only_established_sockets_on_the_bgp_port_are_sessions() {
        let parse_bgp_session = |line: &str| TcpSocket::parse(line).and_then(as_bgp_session);
        let v4 = |port, state| parse_bgp_session(&format!("  3: 020200C0:9C40 010200C0:{port} {state} 0:0"));
        assert_eq!(v4("00B3", "01"), Some((parse_test_ip("192.0.2.2"), parse_test_ip("192.0.2.1"))));
        assert_eq!((v4("00B3", "02"), v4("0050", "01")), (None, None));
        let v6 = "0: B80D0120000000000000000002000000:00B3 B80D0120000000000000000001000000:9C40 01 0:0";
        assert_eq!(parse_bgp_session(v6), Some((parse_test_ip("2001:db8::2"), parse_test_ip("2001:db8::1"))));
        assert_eq!(parse_bgp_session("  sl  local_address rem_address   st tx_queue"), None);
    }

    #[test]
    fn unlisted_uplink_is_reported_until_its_default_route_is_only_a_fallback() {
        let with_metric = |metric| {
            let evidence = uplink_evidence_for_eth2(&[(1, 10), (2, metric)], &[]).unwrap();
            UnlistedUplink { interface: "eth2".to_owned(), evidence }.warning("lb1")
        };
        assert_raised_and_cleared("uplink_not_listed", with_metric(10), with_metric(20));
    }
}
