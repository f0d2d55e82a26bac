//! Client access control: a service's `allow` and `deny` lists.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use crate::hash_map::FastMap;
use crate::network_tree::NetworkTree;

/// Allows or denies connections from one client network.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientRule {
    /// Any address in the network.
    pub network: IpAddr,
    /// Prefix length in bits.
    pub prefix_len: u8,
    /// Whether clients in this network may connect.
    pub allow: bool,
}

/// Allows or denies connections from a set of networks that other services may share.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientList {
    /// The networks.
    pub networks: Arc<NetworkTree>,
    /// Whether clients in these networks may connect.
    pub allow: bool,
}

impl ClientList {
    /// Returns the weight of this list's verdict on `client`. An odd rank denies. A longer prefix has a higher
    /// rank, and a denial outranks a permission for the same network. A list that allows other clients denies
    /// this one with the lowest rank.
    fn rank(&self, client: IpAddr) -> u32 {
        match self.networks.longest_match(client) {
            Some(prefix_len) => 2 * (u32::from(prefix_len) + 1) + u32::from(!self.allow),
            None => u32::from(self.allow),
        }
    }
}

/// Returns whether `lists` let `client` connect.
pub(crate) fn lists_allow(lists: &[ClientList], client: IpAddr) -> bool {
    lists.iter().map(|list| list.rank(client)).max().is_none_or(|rank| rank.is_multiple_of(2))
}

/// Longest-prefix matcher for a service's client rules.
#[derive(Debug)]
pub struct ClientFilter {
    rules_by_prefix_len: Vec<(u8, FastMap<IpAddr, bool>)>,
    /// Whether clients that match no rule may connect.
    allows_unmatched: bool,
    /// The results of [`ClientFilter::boundaries`] for IPv4 and IPv6.
    boundaries: [Arc<[u128]>; 2],
}

impl ClientFilter {
    /// Builds the filter, or returns `None` if there are no rules.
    pub(crate) fn new(rules: &[ClientRule]) -> Option<ClientFilter> {
        let mut by_len: BTreeMap<u8, FastMap<IpAddr, bool>> = BTreeMap::new();
        for rule in rules {
            by_len
                .entry(rule.prefix_len)
                .or_default()
                .insert(mask_to_prefix(rule.network, rule.prefix_len), rule.allow);
        }
        let others = rules.iter().all(|rule| !rule.allow);
        (!rules.is_empty()).then(|| {
            let filter = ClientFilter {
                rules_by_prefix_len: by_len.into_iter().rev().collect(),
                allows_unmatched: others,
                boundaries: Default::default(),
            };
            ClientFilter { boundaries: [false, true].map(|v6| filter.find_boundaries(rules, v6)), ..filter }
        })
    }

    /// Returns the ascending addresses of one family at which the verdict changes, starting from
    /// "denied". IPv4 addresses are IPv4-mapped. The eBPF program searches this list.
    pub(crate) fn boundaries(&self, v6: bool) -> &Arc<[u128]> {
        &self.boundaries[usize::from(v6)]
    }

    fn find_boundaries(&self, rules: &[ClientRule], v6: bool) -> Arc<[u128]> {
        let (bits, prefix) =
            if v6 { (128u32, 0) } else { (32, Ipv4Addr::UNSPECIFIED.to_ipv6_mapped().to_bits()) };
        let last_address = u128::MAX >> (128 - bits);
        let mut edges = vec![0];
        for rule in rules.iter().filter(|rule| rule.network.is_ipv6() == v6) {
            let first = match mask_to_prefix(rule.network, rule.prefix_len) {
                IpAddr::V4(a) => a.to_bits().into(),
                IpAddr::V6(a) => a.to_bits(),
            };
            let last = first | last_address.checked_shr(rule.prefix_len.into()).unwrap_or(0);
            edges.push(first);
            edges.extend((last < last_address).then(|| last + 1));
        }
        edges.sort_unstable();
        let mut is_allowed = false;
        edges.retain(|edge| {
            let client: IpAddr =
                if v6 { Ipv6Addr::from_bits(*edge).into() } else { Ipv4Addr::from_bits(*edge as u32).into() };
            std::mem::replace(&mut is_allowed, self.allows(client)) != is_allowed
        });
        edges.into_iter().map(|edge| prefix | edge).collect()
    }

    /// Returns whether `client` may connect.
    pub fn allows(&self, client: IpAddr) -> bool {
        let matching = |(len, networks): &(u8, FastMap<IpAddr, bool>)| {
            networks.get(&mask_to_prefix(client, *len)).copied()
        };
        self.rules_by_prefix_len.iter().find_map(matching).unwrap_or(self.allows_unmatched)
    }
}

/// Returns `address` with all bits after the first `len` cleared.
pub(crate) fn mask_to_prefix(address: IpAddr, len: u8) -> IpAddr {
    match address {
        IpAddr::V4(a) => {
            let mask = u32::MAX.checked_shl(32u32.saturating_sub(len.into())).unwrap_or(0);
            Ipv4Addr::from_bits(a.to_bits() & mask).into()
        }
        IpAddr::V6(a) => {
            let mask = u128::MAX.checked_shl(128u32.saturating_sub(len.into())).unwrap_or(0);
            Ipv6Addr::from_bits(a.to_bits() & mask).into()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn build_filter(rules: &[(&str, u8, bool)]) -> Option<ClientFilter> {
        let rule = |&(network, prefix_len, allow): &(&str, u8, bool)| ClientRule {
            network: network.parse().unwrap(),
            prefix_len,
            allow,
        };
        ClientFilter::new(&rules.iter().map(rule).collect::<Vec<_>>())
    }

    #[test]
    fn longest_prefix_decides() {
        let clients =
            build_filter(&[("10.0.0.0", 8, true), ("10.1.0.0", 16, false), ("10.1.2.3", 32, true)]).unwrap();
        for (client, admitted) in
            [("10.2.0.1", true), ("10.1.0.1", false), ("10.1.2.3", true), ("192.0.2.1", false)]
        {
            assert_eq!(clients.allows(client.parse().unwrap()), admitted, "{client}");
        }
    }

    #[test]
    fn longest_prefix_of_all_lists_decides_and_deny_wins_a_tie() {
        let list = |allow: bool, networks: &[(&str, u8)]| {
            let networks = networks.iter().map(|(address, len)| (address.parse().unwrap(), *len));
            ClientList { networks: Arc::new(NetworkTree::new(networks)), allow }
        };
        let allowed = list(true, &[("10.0.0.0", 8), ("10.1.2.3", 32), ("10.3.0.0", 16)]);
        let denied = list(false, &[("10.1.0.0", 16), ("10.3.0.0", 16), ("::", 0)]);
        let clients = ["10.2.0.1", "10.1.0.1", "10.1.2.3", "10.3.0.1", "192.0.2.1"];
        for (lists, expected) in [
            (vec![allowed, denied.clone()], [true, false, true, false, false]),
            (vec![denied], [true, false, false, false, true]),
            (vec![list(true, &[])], [false; 5]),
            (vec![list(false, &[])], [true; 5]),
        ] {
            assert_eq!(clients.map(|client| lists_allow(&lists, client.parse().unwrap())), expected);
        }
    }

    #[test]
    fn deny_list_without_allow_rules_admits_other_clients() {
        let clients = build_filter(&[("2001:db8::", 32, false)]).unwrap();
        assert!(
            !clients.allows("2001:db8:7::1".parse().unwrap())
                && clients.allows("2001:db9::1".parse().unwrap())
        );
        let nobody = build_filter(&[("0.0.0.0", 0, false)]).unwrap();
        assert!(!nobody.allows("203.0.113.1".parse().unwrap()));
        assert!(build_filter(&[]).is_none());
    }
}
