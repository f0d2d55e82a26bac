//! Detects group addresses that may be unreachable: addresses outside this balancer's subnets, and
//! network or broadcast addresses.
//!
//! A VIP outside the local subnets is valid if a router has a route to it. It therefore only causes
//! a warning when the configuration is applied, and the status warning ends with the first client
//! connection (for an SNAT address, the first backend reply). Groups that are announced as routes
//! may use addresses outside the local subnets without a warning.

use std::cell::LazyCell;
use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use komainu_cluster::ClusterView;
use komainu_packet::engine::Port;
use komainu_packet::lane::{BackendCounters, LinkInfo, PacketDataPath};
use komainu_packet::netlink::{NetworkSnapshot, is_ipv6_link_local};
use komainu_proto::diagnostics::{ChangeWarning, FieldWarning, Warning};
use komainu_proto::domain::{Announce, Document, NodeId};
use komainu_proto::network::{Network, same_prefix};
use komainu_state::readiness::ReadinessSignal;
use komainu_state::{GroupState, State};
use komainu_system::lock;

/// The addresses of an interface, each with its prefix length.
type InterfaceAddresses = Vec<(IpAddr, u8)>;

/// Two lists of this node's subnets. One covers the service interface, and the other covers all
/// interfaces of the data path.
#[derive(Clone, Debug, Default)]
pub struct LocalSubnets {
    service_subnets: InterfaceAddresses,
    all_subnets: InterfaceAddresses,
}

impl LocalSubnets {
    /// Collects the subnets of the data path's interfaces. Link-local subnets (RFC 3927, RFC 4291
    /// §2.5.6) are skipped, because every link has them.
    pub fn of_data_path(data_path: &dyn PacketDataPath) -> LocalSubnets {
        let (mut links, snapshot) = (data_path.links(), data_path.network_snapshot());
        for link in &mut links {
            let index = snapshot.link(&link.name).map(|link| link.index);
            link.addresses.extend(index.into_iter().flat_map(|index| snapshot.link_route_subnets(index)));
        }
        LocalSubnets::from_links(links)
    }

    fn from_links(links: Vec<LinkInfo>) -> LocalSubnets {
        let is_link_local = |address: &IpAddr| match address {
            IpAddr::V4(v4) => v4.is_link_local(),
            IpAddr::V6(v6) => v6.is_unicast_link_local(),
        };
        let mut own = LocalSubnets::default();
        for (port, link) in Port::ALL.into_iter().zip(links) {
            let networks: InterfaceAddresses =
                link.addresses.into_iter().filter(|(a, _)| !is_link_local(a)).collect();
            if port == Port::SERVICE {
                own.service_subnets.clone_from(&networks);
            }
            own.all_subnets.extend(networks);
        }
        own
    }

    /// Returns whether an interface of the data path has a subnet that contains `address`. Every
    /// interface has the link-local subnet.
    pub fn contains(&self, address: IpAddr) -> bool {
        is_ipv6_link_local(address)
            || self.all_subnets.iter().any(|(own, len)| same_prefix(*own, address, *len))
    }

    /// Returns whether `vip` is known to be outside the subnets of all interfaces of the data path.
    pub fn is_vip_outside_subnets(&self, vip: IpAddr) -> bool {
        self.format_subnets_if_vip_outside(vip).is_some()
    }

    /// If `vip` is outside all local subnets, formats the subnets of its address family. Returns
    /// `None` if the service interface has no known subnet of that family, because the VIP may
    /// belong there.
    fn format_subnets_if_vip_outside(&self, vip: IpAddr) -> Option<String> {
        LocalSubnets::list_subnets_if_none_contains(&self.service_subnets, vip)
            .and_then(|_| LocalSubnets::list_subnets_if_none_contains(&self.all_subnets, vip))
    }

    /// Formats the subnets in `among` that have the same family as `address`. Returns `None` if one
    /// of them contains `address`.
    fn list_subnets_if_none_contains(among: &InterfaceAddresses, address: IpAddr) -> Option<String> {
        let mut family = among.iter().filter(|(own, _)| own.is_ipv4() == address.is_ipv4()).peekable();
        // Return `None` if the interface has no address of this family, because its subnet is then
        // unknown.
        family.peek()?;
        let known: Vec<String> = family.clone().map(|(own, len)| format_subnet(*own, *len)).collect();
        (!family.any(|(own, len)| same_prefix(*own, address, *len))).then(|| known.join(", "))
    }

    /// Returns a description if `address` is the network or broadcast address of a local subnet
    /// (RFC 919 §7). Hosts ignore replies from such an address, and routers do not forward to it.
    fn describe_network_or_broadcast_address(&self, address: IpAddr) -> Option<&'static str> {
        let IpAddr::V4(address) = address else { return None };
        self.all_subnets.iter().find_map(|(own, len)| {
            let IpAddr::V4(own) = own else { return None };
            // A /31 or /32 has no network or broadcast address (RFC 3021).
            let host = u32::MAX.checked_shr(u32::from(*len)).filter(|_| *len < 31)?;
            if own.to_bits() & !host != address.to_bits() & !host {
                return None;
            }
            match address.to_bits() & host {
                0 => Some("is the network address of its subnet"),
                all if all == host => Some("is the broadcast address of its subnet"),
                _ => None,
            }
        })
    }
}

/// Returns whether two snapshots differ at most in their neighbours.
pub(crate) fn has_same_topology(a: &NetworkSnapshot, b: &NetworkSnapshot) -> bool {
    Arc::ptr_eq(&a.links, &b.links)
        && Arc::ptr_eq(&a.addresses, &b.addresses)
        && Arc::ptr_eq(&a.routes, &b.routes)
}

fn format_subnet(address: IpAddr, len: u8) -> String {
    let address = Network::containing_address(address, len).map_or(address, |network| network.address());
    format!("{address}/{len}")
}

/// Returns the VIPs and SNAT addresses of the groups whose `announce` setting is in `how`. Each
/// item holds the path of the configuration field, a flag that is true for a VIP, and the address.
fn group_addresses<'a>(
    document: &'a Document,
    how: &'static [Announce],
) -> impl Iterator<Item = (String, bool, IpAddr)> + 'a {
    let groups = document.groups.iter().enumerate().filter(move |(_, group)| how.contains(&group.announce));
    groups.flat_map(|(i, group)| {
        let lists = [("vips", &group.vips), ("snat", &group.snat)];
        lists.into_iter().flat_map(move |(field, list)| {
            let path = format!("group[{i}] \"{}\".{field}", group.name);
            list.iter()
                .enumerate()
                .map(move |(j, address)| (format!("{path}[{j}]"), field == "vips", *address))
        })
    })
}

/// Returns the configured addresses that are network or broadcast addresses, each with a
/// description. Such an address stays valid if it is already active, because an earlier release
/// accepted it.
pub fn non_unicast_addresses(document: &Document, own: &LocalSubnets) -> Vec<(IpAddr, String)> {
    let found =
        |(_, _, address)| Some((address, own.describe_network_or_broadcast_address(address)?.to_owned()));
    group_addresses(document, Announce::ALL).filter_map(found).collect()
}

/// Returns a warning for each address in a configuration that is outside this node's subnets.
pub fn outside_subnet_warnings(document: &Document, own: &LocalSubnets) -> Vec<FieldWarning> {
    let warning = |(path, is_vip, address): (String, bool, IpAddr)| {
        let data = if is_vip {
            let networks = own.format_subnets_if_vip_outside(address)?;
            ChangeWarning::VipNotLocal { address: address.to_string(), networks }
        } else {
            let networks = LocalSubnets::list_subnets_if_none_contains(&own.all_subnets, address)?;
            ChangeWarning::SnatNotLocal { address: address.to_string(), networks }
        };
        Some(FieldWarning::new(path, address, data))
    };
    let has_subnet = |address: IpAddr| document.groups.iter().any(|group| group.subnet_of(address).is_some());
    let addresses = group_addresses(document, &[Announce::Arp]);
    addresses.filter(|(_, is_vip, address)| !(*is_vip && has_subnet(*address))).filter_map(warning).collect()
}

/// Returns a warning for each floating IP of the node `me` whose programs have no route to the hosts
/// beside it. `has_default_route` takes true for IPv4.
pub fn floating_ip_warnings(
    state: &State,
    me: NodeId,
    own: &LocalSubnets,
    has_default_route: impl Fn(bool) -> bool,
) -> Vec<Warning> {
    let owned = state.groups.iter().filter(|group| group.owner == Some(me)).map(|group| &group.config);
    let local = owned.filter(|group| group.delivers_to_host_stack() && group.announce == Announce::Arp);
    local
        .flat_map(|group| group.vips.iter().map(move |vip| (group, *vip)))
        .filter(|(group, vip)| own.is_vip_outside_subnets(*vip) && group.subnet_of(*vip).is_none())
        .filter(|(_, vip)| !has_default_route(vip.is_ipv4()))
        .map(|(group, vip)| Warning::FloatingIpWithoutRoute {
            vip: vip.to_string(),
            group: group.name.clone(),
        })
        .collect()
}

/// Baseline traffic counters for addresses that were announced as routes. After a switch to
/// `announce = "arp"`, only traffic above the baseline shows that an address is reachable.
#[derive(Debug, Default)]
pub struct TrafficCountersAtRouteWithdrawal {
    /// The value of each address's traffic counter at the time its route was withdrawn, or `None`
    /// while the address is still announced as a route.
    counters_at_route_withdrawal: Mutex<HashMap<IpAddr, Option<u64>>>,
}

impl TrafficCountersAtRouteWithdrawal {
    /// Records which addresses are routed, and forgets the addresses that no group has.
    fn update_routed_addresses(&self, state: &State) {
        let mut counts = lock(&self.counters_at_route_withdrawal);
        let previous = std::mem::take(&mut *counts);
        for group in &state.groups {
            for address in vips_and_snat_addresses(group) {
                if group.config.announce == Announce::Route {
                    counts.insert(address, None);
                } else if let Some(count) = previous.get(&address) {
                    counts.insert(address, *count);
                }
            }
        }
    }

    /// Returns whether `address` has received no traffic since its route was withdrawn. `count` is
    /// the current value of its traffic counter.
    fn is_idle_since_route_withdrawal(&self, address: IpAddr, count: u64) -> bool {
        let mut counts = lock(&self.counters_at_route_withdrawal);
        let Some(routed) = counts.get_mut(&address) else { return count == 0 };
        // Lower the baseline if the traffic counter has decreased, which happens when a backend is
        // removed.
        let baseline = routed.map_or(count, |routed| routed.min(count));
        *routed = Some(baseline);
        count == baseline
    }
}

/// Checks the VIP groups that node `me` owns, and returns a warning for each address outside the
/// local subnets. The warning clears once `counters` reports traffic for the address. `counters` is
/// called only if such an address exists.
pub fn status_warnings(
    state: &State,
    me: NodeId,
    own: &LocalSubnets,
    routed: &TrafficCountersAtRouteWithdrawal,
    counters: impl FnOnce() -> Vec<BackendCounters>,
) -> Vec<Warning> {
    routed.update_routed_addresses(state);
    let counters = LazyCell::new(counters);
    let mut warnings = Vec::new();
    for group in state.groups.iter().filter(|g| g.owner == Some(me)) {
        let sum = |vip: Option<IpAddr>, of: fn(&BackendCounters) -> u64| -> u64 {
            let of_group = |id: u32| {
                let mut services = state.services_for_data_path().filter(|s| s.group == group.id);
                services.any(|s| s.id.0 == id && vip.is_none_or(|vip| s.config.vip == vip))
            };
            counters.iter().filter(|c| of_group(c.service)).map(of).sum()
        };
        let name = &group.config.name;
        for address in vips_and_snat_addresses(group) {
            if let Some(what) = own.describe_network_or_broadcast_address(address) {
                warnings.push(Warning::AddressNotUnicast {
                    address: address.to_string(),
                    group: name.clone(),
                    reason: what.to_owned(),
                });
            }
        }
        if group.config.announce == Announce::Route {
            continue;
        }
        // Skip groups with local delivery. Connections to local programs are not counted, so the
        // warning about an unreachable VIP would never clear.
        for vip in group.config.vips.iter().filter(|_| !group.config.delivers_to_host_stack()) {
            if let Some(known) = own
                .format_subnets_if_vip_outside(*vip)
                .filter(|_| routed.is_idle_since_route_withdrawal(*vip, sum(Some(*vip), |c| c.new_flows)))
            {
                warnings.push(Warning::VipOutsideNetwork {
                    vip: vip.to_string(),
                    group: name.clone(),
                    networks: known,
                });
            }
        }
        for snat in &group.config.snat {
            if let Some(known) = LocalSubnets::list_subnets_if_none_contains(&own.all_subnets, *snat)
                .filter(|_| routed.is_idle_since_route_withdrawal(*snat, sum(None, |c| c.return_packets)))
            {
                warnings.push(Warning::SnatOutsideNetwork {
                    address: snat.to_string(),
                    group: name.clone(),
                    networks: known,
                });
            }
        }
    }
    warnings
}

/// Warns about each VIP in the subnet of an interface that the node file does not list. The warning
/// replaces the less specific one in `warnings`.
///
/// A router may forward the traffic for such a VIP to a listed interface. There is therefore no
/// warning once a client has connected, and none on a standby whose owner has the same subnets.
pub fn add_unlisted_interface_warnings(
    warnings: &mut Vec<Warning>,
    view: &ClusterView,
    own: &LocalSubnets,
    snapshot: &NetworkSnapshot,
) {
    for group in view.state.groups.iter().filter(|group| group.config.announce == Announce::Arp) {
        let config = &group.config;
        for &vip in config.vips.iter().filter(|vip| !own.contains(**vip) && config.subnet_of(**vip).is_none())
        {
            let Some(interface) = find_ethernet_interface_of(snapshot, vip) else { continue };
            let (text, count) = (vip.to_string(), warnings.len());
            warnings
                .retain(|warning| !matches!(warning, Warning::VipOutsideNetwork { vip, .. } if *vip == text));
            let is_unreachable = match group.owner.filter(|owner| *owner != view.node.id) {
                Some(owner) => {
                    let lacks_subnet = |node| {
                        view.readiness(node, group.id)
                            .map(|r| r.failing_signals.contains(ReadinessSignal::Network))
                    };
                    (lacks_subnet(view.node.id), lacks_subnet(owner)) == (Some(true), Some(false))
                }
                None => warnings.len() < count || config.delivers_to_host_stack(),
            };
            if is_unreachable {
                warnings.push(Warning::VipOnUnlistedInterface {
                    vip: text,
                    group: config.name.clone(),
                    interface,
                });
            }
        }
    }
}

/// Returns the name of an Ethernet interface with a subnet that contains `address`.
fn find_ethernet_interface_of(snapshot: &NetworkSnapshot, address: IpAddr) -> Option<String> {
    let mut subnets =
        snapshot.addresses.iter().filter(|(_, own, len)| *own != address && same_prefix(*own, address, *len));
    subnets.find_map(|(index, ..)| {
        snapshot
            .links
            .iter()
            .find(|link| link.index == *index && link.is_ethernet)
            .map(|link| link.name.clone())
    })
}

fn vips_and_snat_addresses(group: &GroupState) -> impl Iterator<Item = IpAddr> + '_ {
    group.config.vips.iter().chain(&group.config.snat).copied()
}

#[cfg(test)]
mod tests {
    use komainu_config::document;

    use super::*;

    fn test_subnets() -> LocalSubnets {
        let link = |name: &str, address: &str, len| LinkInfo {
            name: name.to_owned(),
            up: true,
            mac: None,
            addresses: vec![(address.parse().unwrap(), len), ("fe80::1".parse().unwrap(), 64)],
        };
        LocalSubnets::from_links(vec![link("eth0", "192.0.2.1", 24), link("eth1", "10.20.0.1", 30)])
    }

    fn document_with_addresses(vip: &str, snat: &str) -> Document {
        let text = format!("[[group]]\nname = \"web\"\nvips = [\"{vip}\"]\nsnat = [\"{snat}\"]\n");
        document::parse("services.toml", &text).unwrap().document
    }

    #[test]
    fn addresses_outside_local_subnets_cause_warnings() {
        for (vip, snat, warned) in [
            ("192.0.2.100", "192.0.2.101", vec![]),
            ("192.0.2.100", "10.20.0.2", vec![]),
            ("198.51.100.1", "192.0.3.101", vec!["vips[0]", "snat[0]"]),
            // The service interface has no address of that family.
            ("2001:db8::1", "2001:db8::2", vec![]),
            // A VIP may be on an inside network.
            ("10.20.0.2", "192.0.2.101", vec![]),
        ] {
            let found = outside_subnet_warnings(&document_with_addresses(vip, snat), &test_subnets());
            let found: Vec<&str> = found.iter().filter_map(|p| p.path.rsplit('.').next()).collect();
            assert_eq!(found, warned, "{vip}, {snat}");
        }
    }

    #[test]
    fn routed_group_may_use_addresses_outside_local_subnets() {
        let mut document = document_with_addresses("198.51.100.1", "192.0.3.101");
        assert_eq!(outside_subnet_warnings(&document, &test_subnets()).len(), 2);
        document.groups[0].announce = Announce::Route;
        assert_eq!(outside_subnet_warnings(&document, &test_subnets()), []);
    }

    #[test]
    fn network_and_broadcast_addresses_are_detected() {
        for (address, found) in [
            ("192.0.2.255", true),
            ("192.0.2.0", true),
            ("10.20.0.3", true),
            ("192.0.2.100", false),
            ("192.0.3.255", false),
        ] {
            assert_eq!(
                !non_unicast_addresses(&document_with_addresses("192.0.2.99", address), &test_subnets())
                    .is_empty(),
                found,
                "{address}"
            );
        }
    }
}
