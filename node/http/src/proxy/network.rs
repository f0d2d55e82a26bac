//! Maintains the addresses and routes between the data path and this node's proxy
//! ([`ProxyRoutes`]). The table installer updates them for each new cluster state. The data path
//! gets the leases for that state only afterwards.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use komainu_packet::lane::LinkInfo;
use komainu_packet::netlink::{ProxyReplyRoute, ProxyRoutes};
use komainu_packet::time::BootTime;
use komainu_proto::diagnostics::Warning;
use komainu_proto::domain::{GroupId, NodeId};
use komainu_proto::http::internal_proxy_address;
use komainu_state::State;
use komainu_system::data_path_state::DataPathState;
use komainu_system::lock;

/// Interval between checks that all addresses, rules and routes still exist. systemd-networkd
/// removes foreign rules and routes when it restarts, and the kernel removes the routes of an
/// interface that goes down.
const ROUTE_REPAIR_INTERVAL: Duration = Duration::from_secs(1);

/// The network configuration that connects the data path with this node's proxy.
pub struct LocalProxyRouteManager {
    node: NodeId,
    data_path: Arc<DataPathState>,
    /// Name of the service interface.
    service_interface: String,
    installed_routes: Mutex<InstalledRoutes>,
}

type ProxyReplyRoutes = BTreeMap<(GroupId, IpAddr), ProxyReplyRoute>;

#[derive(Default)]
struct InstalledRoutes {
    netlink: Option<ProxyRoutes>,
    /// The route for the proxy's responses, keyed by VIP group and proxy address. Each group has
    /// one proxy address per address family.
    routes: ProxyReplyRoutes,
    last_repair_at: Option<Instant>,
    warning: Option<Warning>,
    is_shut_down: bool,
}

impl LocalProxyRouteManager {
    /// Creates the proxy network state of `node`. `service` names the interface that faces the
    /// clients. Nothing is installed yet.
    pub fn new(node: NodeId, lane: Arc<DataPathState>, service: &str) -> LocalProxyRouteManager {
        LocalProxyRouteManager {
            node,
            data_path: lane,
            service_interface: service.to_owned(),
            installed_routes: Mutex::default(),
        }
    }

    /// Installs the addresses and routes for `state`. Call this often, because it also restores
    /// addresses and routes that other programs have removed.
    pub fn sync_with_state(&self, state: &State) {
        let mut installed = lock(&self.installed_routes);
        let installed = &mut *installed;
        if installed.is_shut_down || state.listeners.is_empty() && installed.routes.is_empty() {
            installed.warning = None;
            return;
        }
        let wanted = self.desired_routes(state, &installed.routes);
        let is_changed = wanted != installed.routes;
        if !is_changed && installed.last_repair_at.is_some_and(|at| at.elapsed() < ROUTE_REPAIR_INTERVAL) {
            return;
        }
        let result = self.take_or_open_netlink(installed).and_then(|mut kernel| {
            if is_changed {
                apply_route_changes(&mut kernel, &mut installed.routes, &wanted)?;
            } else {
                installed.last_repair_at = Some(Instant::now());
                let links: Vec<LinkInfo> = self.data_path.data_path().links();
                repair_routes(&mut kernel, &installed.routes, &links)?;
            }
            installed.netlink = Some(kernel);
            Ok(())
        });
        let new_warning = result.err().map(|error| Warning::ProxyNetworkFailed { reason: error.to_string() });
        if let Some(new_warning) = new_warning.as_ref().filter(|new| installed.warning.as_ref() != Some(new))
        {
            tracing::warn!("{new_warning}");
        }
        installed.warning = new_warning;
    }

    /// Returns a warning while the addresses and routes cannot be installed.
    pub fn warning(&self) -> Option<Warning> {
        lock(&self.installed_routes).warning.clone()
    }

    /// Removes all addresses and routes. Later calls of [`LocalProxyRouteManager::sync_with_state`] have no
    /// effect.
    pub fn close(&self) {
        let mut installed = lock(&self.installed_routes);
        if !installed.routes.is_empty()
            && let Ok(mut kernel) = self.take_or_open_netlink(&mut installed)
        {
            let _ = kernel.remove_all();
        }
        installed.routes.clear();
        installed.is_shut_down = true;
    }

    fn desired_routes(&self, state: &State, now: &ProxyReplyRoutes) -> ProxyReplyRoutes {
        let mut wanted = ProxyReplyRoutes::new();
        let Some(device) = self.data_path.data_path().tun_ifindex() else { return wanted };
        let leases = self.data_path.leases();
        let links = self.data_path.data_path().links();
        for listener in &state.listeners {
            let vip = listener.config.vip;
            let key = (listener.group, internal_proxy_address(self.node, listener.group, vip.is_ipv4()));
            if wanted.contains_key(&key) {
                continue;
            }
            let group = state.group(listener.group);
            let forwards =
                || leases.iter().any(|l| l.group == listener.group && l.forward_until > BootTime::now());
            let has_older_tables =
                group.is_some_and(|g| self.data_path.installed_raft_log_index() < g.assigned_index);
            let current = now.get(&key).copied().unwrap_or(ProxyReplyRoute::LocalEngine(device));
            let answers = match group.and_then(|g| g.owner) {
                // In an active/active group, each forwarding node sends its proxy's responses
                // directly to the clients.
                Some(_) if group.is_some_and(|g| g.config.all_active) && forwards() => {
                    ProxyReplyRoute::LocalEngineOrVipOwner(device, vip)
                }
                // The older tables still give this proxy new clients. The new owner would drop their SYN-ACKs
                // until it has its lease, and a repeated SYN would then reach a second proxy.
                Some(owner) if owner != self.node && has_older_tables && forwards() => current,
                Some(owner) if owner != self.node && is_own_address(&links, vip) => current,
                Some(owner) if owner != self.node => route_to_vip_owner(&links, vip),
                Some(_) => ProxyReplyRoute::LocalEngine(device),
                // During a change of owner the previous owner keeps forwarding briefly, so keep the
                // route.
                None => current,
            };
            wanted.insert(key, answers);
        }
        wanted
    }

    /// Takes the netlink handle, or opens a new one. The handle is dropped after an error, because
    /// a recreated interface has a new index.
    fn take_or_open_netlink(&self, installed: &mut InstalledRoutes) -> io::Result<ProxyRoutes> {
        installed.netlink.take().map_or_else(|| ProxyRoutes::new(&self.service_interface), Ok)
    }
}

/// Returns whether this host has `vip`, as it does if keepalived still runs during a take-over. The kernel then
/// rejects every request for a route through `vip`, although an existing route keeps working.
fn is_own_address(links: &[LinkInfo], vip: IpAddr) -> bool {
    links.iter().flat_map(|link| &link.addresses).any(|(own, _)| *own == vip)
}

/// Returns the route to the node that owns `vip`. That node answers ARP and neighbour discovery only
/// on the VIP's own network.
fn route_to_vip_owner(links: &[LinkInfo], vip: IpAddr) -> ProxyReplyRoute {
    let index = inside_interface_for_vip(links, vip)
        .and_then(|link| nix::net::if_::if_nametoindex(link.name.as_str()).ok());
    index.map_or(ProxyReplyRoute::VipOwner(vip), |index| ProxyReplyRoute::InsideVipOwner(index, vip))
}

/// Returns the inside interface with the longest prefix match for `vip`.
/// Returns `None` if `vip` is in a subnet of the service interface. That interface is the
/// first of `links`.
fn inside_interface_for_vip(links: &[LinkInfo], vip: IpAddr) -> Option<&LinkInfo> {
    let common_bits = |own: IpAddr| match (own, vip) {
        (IpAddr::V4(a), IpAddr::V4(b)) => Some((a.to_bits() ^ b.to_bits()).leading_zeros()),
        (IpAddr::V6(a), IpAddr::V6(b)) => Some((a.to_bits() ^ b.to_bits()).leading_zeros()),
        _ => None,
    };
    let prefix_len = |link: &LinkInfo| {
        let containing =
            link.addresses.iter().filter(|(own, len)| common_bits(*own) >= Some(u32::from(*len)));
        containing.map(|(_, len)| *len).max()
    };
    let (service, inside) = links.split_first()?;
    if prefix_len(service).is_some() {
        return None;
    }
    // An interface that is set down keeps only its IPv4 addresses, and takes no route. One without a carrier
    // keeps its IPv6 subnet, and the kernel then rejects a route to the VIP through any other interface.
    let usable = inside.iter().filter(|link| link.up || vip.is_ipv6());
    usable.filter(|link| prefix_len(link).is_some()).max_by_key(|link| prefix_len(link))
}

fn apply_route_changes(
    kernel: &mut ProxyRoutes,
    routes: &mut ProxyReplyRoutes,
    wanted: &ProxyReplyRoutes,
) -> io::Result<()> {
    // A group whose network is lost must not keep the other groups from getting their routes.
    let mut result = Ok(());
    for (&key, &route) in wanted {
        result = result.and(install_route(kernel, routes, key, route));
    }
    let gone: Vec<_> = routes.keys().filter(|key| !wanted.contains_key(key)).copied().collect();
    for (group, address) in gone {
        kernel.remove_address_and_routes(address, group.0);
        routes.remove(&(group, address));
    }
    if wanted.is_empty() {
        kernel.remove_all()?;
    }
    result
}

fn install_route(
    kernel: &mut ProxyRoutes,
    routes: &mut ProxyReplyRoutes,
    (group, address): (GroupId, IpAddr),
    route: ProxyReplyRoute,
) -> io::Result<()> {
    let before = routes.get(&(group, address));
    if before.is_none() {
        kernel.add_address_and_rule(address, group.0)?;
        kernel.add_peer_proxy_route(address)?;
    }
    if before != Some(&route) {
        kernel.set_reply_route(address, group.0, route)?;
        routes.insert((group, address), route);
    }
    Ok(())
}

/// Restores missing addresses, rules and routes.
fn repair_routes(kernel: &mut ProxyRoutes, routes: &ProxyReplyRoutes, links: &[LinkInfo]) -> io::Result<()> {
    let mut missing = false;
    for (&(group, address), &answers) in routes {
        if let ProxyReplyRoute::VipOwner(vip) | ProxyReplyRoute::InsideVipOwner(_, vip) = answers
            && is_own_address(links, vip)
        {
            continue;
        }
        missing |= kernel.restore_missing_kernel_entries(address, group.0, answers)?;
    }
    if missing {
        tracing::warn!(
            "another program removed IP addresses, routing rules or routes that the proxy needs; they have been restored"
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use komainu_packet::lane::{
        Counters, DataPathError, DataPathKind, FlowFilter, FlowInfo, FlowKey, FlowTrace, PacketDataPath,
    };
    use komainu_packet::lease::Lease;
    use komainu_packet::plan::ForwardingPlan;
    use komainu_proto::diagnostics::testing::assert_raised_and_cleared;
    use komainu_state::{Change, Command};

    use super::*;

    #[test]
    fn replies_leave_through_the_interface_of_the_vip() {
        let link = |name: &str, address: [u8; 4], len: u8| LinkInfo {
            name: name.to_owned(),
            up: true,
            mac: None,
            addresses: vec![(IpAddr::from(address), len)],
        };
        let links = [
            link("eth0", [10, 0, 0, 1], 24),
            link("eth1", [10, 1, 0, 1], 8),
            link("eth2", [10, 2, 0, 1], 24),
        ];
        let inside = |vip: &str| {
            inside_interface_for_vip(&links, vip.parse().unwrap()).map(|found| found.name.clone())
        };
        assert_eq!(inside("10.1.0.100").as_deref(), Some("eth1"));
        assert_eq!(inside("10.2.0.100").as_deref(), Some("eth2"));
        for vip in ["10.0.0.100", "192.0.2.100", "2001:db8::100"] {
            assert_eq!(inside(vip), None, "{vip}");
        }
    }

    #[test]
    fn data_path_recognises_every_proxy_address() {
        for (node, group) in [(1, 1), (65_535, 255), (7, 300)] {
            for ipv4 in [true, false] {
                let address = internal_proxy_address(NodeId(node), GroupId(group), ipv4);
                assert!(komainu_packet::netlink::is_proxy_address(address), "{address}");
            }
        }
    }

    struct IdleDataPath;

    impl PacketDataPath for IdleDataPath {
        fn kind(&self) -> DataPathKind {
            DataPathKind::AfPacket
        }
        fn attach_mode(&self) -> String {
            String::new()
        }
        fn install_plan(&self, _: ForwardingPlan) -> Result<(), DataPathError> {
            Ok(())
        }
        fn installed_plan_revision(&self) -> u64 {
            0
        }
        fn set_lease(&self, _: u32, _: Lease) {}
        fn announce_vips(&self, _: u32) {}
        fn counters(&self) -> Counters {
            Counters::default()
        }
        fn flows(&self, _: &FlowFilter, _: usize) -> Vec<FlowInfo> {
            Vec::new()
        }
        fn trace_backend_selection(&self, _: &FlowKey) -> Option<FlowTrace> {
            None
        }
        fn links(&self) -> Vec<LinkInfo> {
            Vec::new()
        }
        fn stop(&self) {}
    }

    #[test]
    fn failure_to_add_the_routes_is_reported_until_no_service_needs_them() {
        let text = "[[group]]\nname = \"web\"\nvips = [\"192.0.2.100\"]\n\
                [[service]]\nname = \"web\"\ngroup = \"web\"\nvip = \"192.0.2.100\"\nport = 80\nmode = \"http\"\n";
        let document = komainu_config::document::parse("services.toml", text).unwrap().document;
        let mut state = State::default();
        let change = Change::Apply { document, if_revision: None, confirm_within_ms: None };
        state.apply(1, &Command::from_leader(0, change)).unwrap();
        // No interface can have this name, so the test changes nothing in the kernel.
        let data_path = Arc::new(DataPathState::new(Arc::new(IdleDataPath)));
        let manager = LocalProxyRouteManager::new(NodeId(1), data_path, "no such interface");
        manager.sync_with_state(&state);
        let failed = manager.warning();
        manager.sync_with_state(&State::default());
        assert_raised_and_cleared("proxy_network_failed", failed, manager.warning());
    }
}
