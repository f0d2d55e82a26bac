//! Detects backends on the network of an interface that the data path does not use.
//!
//! Health checks reach such a backend through the kernel, so it is up. The data path sends its clients to a router
//! instead, which usually does not forward them.

use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;

use komainu_cluster::ClusterView;
use komainu_packet::lane::BackendCounters;
use komainu_packet::netlink::NetworkSnapshot;
use komainu_proto::diagnostics::Warning;
use komainu_proto::domain::Mode;
use komainu_proto::network::same_prefix;

use crate::host_network::networks::LocalSubnets;

/// A subnet of an Ethernet interface that the data path does not use. `Display` writes `eth1 10.0.1.1/24`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnlistedSubnet {
    /// The name of the interface.
    pub interface: String,
    address: IpAddr,
    prefix_len: u8,
}

impl UnlistedSubnet {
    /// Parses what `Display` writes.
    pub fn parse(text: &str) -> Option<UnlistedSubnet> {
        let (interface, subnet) = text.split_once(' ')?;
        let (address, len) = subnet.split_once('/')?;
        Some(UnlistedSubnet {
            interface: interface.to_owned(),
            address: address.parse().ok()?,
            prefix_len: len.parse().ok()?,
        })
    }

    /// Returns whether `address` is another host in this subnet.
    pub fn has_neighbour(&self, address: IpAddr) -> bool {
        address != self.address && same_prefix(self.address, address, self.prefix_len)
    }
}

impl fmt::Display for UnlistedSubnet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}/{}", self.interface, self.address, self.prefix_len)
    }
}

/// Returns the subnets of this machine that no interface of the data path has.
pub fn find_unlisted_subnets(snapshot: &NetworkSnapshot, own: &LocalSubnets) -> Vec<UnlistedSubnet> {
    let unlisted = snapshot.addresses.iter().filter(|(_, address, _)| !own.contains(*address));
    let to_subnet = |&(index, address, prefix_len): &(u32, IpAddr, u8)| {
        let link = snapshot.links.iter().find(|link| link.index == index && link.is_ethernet)?;
        Some(UnlistedSubnet { interface: link.name.clone(), address, prefix_len })
    };
    unlisted.filter_map(to_subnet).collect()
}

/// Returns whether the backends of this mode are usually neighbours on an interface of the data path.
pub fn needs_listed_interface(mode: Mode) -> bool {
    matches!(mode, Mode::Nat | Mode::NatTransparent | Mode::Dsr)
}

/// Returns one warning for each unlisted interface with a backend of a group that this node owns. A backend does not
/// count once it has replied to a client, because a router evidently forwards its traffic.
pub fn backend_warnings(
    view: &ClusterView,
    own: &LocalSubnets,
    unlisted: &[UnlistedSubnet],
    counters: impl FnOnce() -> Vec<BackendCounters>,
) -> Vec<Warning> {
    let counters = LazyCell::new(counters);
    let mut backend_by_interface: BTreeMap<&str, String> = BTreeMap::new();
    let services = view.state.services.iter().filter(|service| {
        let is_owned =
            || view.state.group(service.group).is_some_and(|group| group.owner == Some(view.node.id));
        !unlisted.is_empty() && needs_listed_interface(service.config.mode) && is_owned()
    });
    for service in services {
        for backend in service.configured_backends() {
            let address = backend.config.address;
            let Some(subnet) = unlisted.iter().find(|subnet| subnet.has_neighbour(address)) else { continue };
            let has_replied = || counters.iter().any(|c| c.backend == backend.id.0 && c.return_packets > 0);
            if !backend_by_interface.contains_key(subnet.interface.as_str())
                && !own.contains(address)
                && !has_replied()
            {
                let name = format!("{}/{} ({address})", service.config.name, backend.config.name);
                backend_by_interface.insert(&subnet.interface, name);
            }
        }
    }
    let to_warning = |(interface, backend): (&str, String)| Warning::BackendInterfaceNotListed {
        node: view.node.name.clone(),
        interface: interface.to_owned(),
        backend,
    };
    backend_by_interface.into_iter().map(to_warning).collect()
}

#[cfg(test)]
mod tests {
    use komainu_proto::diagnostics::testing::assert_raised_and_cleared;

    use super::*;
    use crate::testing::{owner_view, site_toml};

    #[test]
    fn backend_behind_an_unlisted_interface_is_reported_until_it_is_listed_or_replies() {
        let unlisted = [UnlistedSubnet::parse("eth1 10.0.1.1/24").unwrap()];
        let warnings = |mode: &str, unlisted: &[UnlistedSubnet], return_packets: u64| {
            let view = owner_view(&site_toml(mode, "10.0.1.11"));
            let backend = view.state.services[0].configured_backends().next().unwrap().id.0;
            let counters = || vec![BackendCounters { backend, return_packets, ..Default::default() }];
            backend_warnings(&view, &LocalSubnets::default(), unlisted, counters)
        };
        assert_raised_and_cleared(
            "backend_interface_not_listed",
            warnings("nat", &unlisted, 0),
            warnings("nat", &unlisted, 1),
        );
        assert_raised_and_cleared(
            "backend_interface_not_listed",
            warnings("dsr", &unlisted, 0),
            warnings("dsr", &[], 0),
        );
        assert!(warnings("http", &unlisted, 0).is_empty());
        let text = warnings("nat", &unlisted, 0)[0].to_string();
        assert!(
            text.contains("web/be1 (10.0.1.11)") && text.contains("List eth1 under [networks]"),
            "{text}"
        );
    }
}
