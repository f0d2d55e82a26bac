//! Compares sets of client addresses, however they are divided into networks.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use komainu_proto::network::Network;

/// An address family and an address. IPv4 is family 0 and IPv6 is family 1, so that `(2, 0)` follows all addresses.
type Position = (u8, u128);

/// The ascending positions at which the set alternately begins and ends.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct AddressSet(Vec<Position>);

impl AddressSet {
    pub(super) fn of(networks: impl Iterator<Item = Network>) -> AddressSet {
        AddressSet::from_rules(networks, std::iter::empty())
    }

    pub(super) fn all_networks() -> impl Iterator<Item = Network> {
        [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()].into_iter().map(Network::whole_family)
    }

    /// Returns the addresses whose most specific network is `allowed`. A network on both sides is denied.
    pub(super) fn from_rules(
        allowed: impl Iterator<Item = Network>,
        denied: impl Iterator<Item = Network>,
    ) -> AddressSet {
        let mut rules: Vec<(Network, bool)> = allowed.map(|network| (network, false)).collect();
        rules.extend(denied.map(|network| (network, true)));
        rules.sort_by_key(|(network, is_denied)| (network.address(), network.prefix_len(), *is_denied));
        let mut set = AddressSet::default();
        let mut enclosing: Vec<(Position, bool)> = Vec::new();
        for (network, is_denied) in rules {
            let (start, end) = bounds(network);
            set.leave_networks(&mut enclosing, start);
            set.continue_from(start, !is_denied);
            enclosing.push((end, !is_denied));
        }
        set.leave_networks(&mut enclosing, (2, 0));
        set
    }

    pub(super) fn intersection(&self, other: &AddressSet) -> AddressSet {
        self.combine(other, |own, other| own && other)
    }

    pub(super) fn without(&self, other: &AddressSet) -> AddressSet {
        self.combine(other, |own, other| own && !other)
    }

    /// Returns the largest network at the start of the set, or `None` if the set is empty.
    pub(super) fn first_network(&self) -> Option<Network> {
        let [start, end, ..] = self.0[..] else { return None };
        let address: IpAddr = match start {
            (0, bits) => Ipv4Addr::from(u32::try_from(bits).ok()?).into(),
            (_, bits) => Ipv6Addr::from(bits).into(),
        };
        let mut networks = (0..=128).filter_map(|len| Network::containing_address(address, len));
        networks.find(|network| bounds(*network).0 == start && bounds(*network).1 <= end)
    }

    /// Closes the networks of `enclosing` that end at or before a position. Each has its end, and whether it is allowed.
    fn leave_networks(&mut self, enclosing: &mut Vec<(Position, bool)>, until: Position) {
        while let Some((end, _)) = enclosing.pop_if(|(end, _)| *end <= until) {
            self.continue_from(end, enclosing.last().is_some_and(|(_, is_allowed)| *is_allowed));
        }
    }

    /// Decides whether the addresses from a position on belong to the set. No earlier position may follow.
    fn continue_from(&mut self, position: Position, is_inside: bool) {
        if is_inside != (self.0.len() % 2 == 1) && self.0.pop_if(|last| *last == position).is_none() {
            self.0.push(position);
        }
    }

    fn combine(&self, other: &AddressSet, keeps: fn(bool, bool) -> bool) -> AddressSet {
        let mut result = AddressSet::default();
        let mut own_index: usize = 0;
        let mut other_index: usize = 0;
        while let Some(position) = self.0.get(own_index).into_iter().chain(other.0.get(other_index)).min() {
            own_index += usize::from(self.0.get(own_index) == Some(position));
            other_index += usize::from(other.0.get(other_index) == Some(position));
            result.continue_from(*position, keeps(own_index % 2 == 1, other_index % 2 == 1));
        }
        result
    }
}

/// Returns the first position of a network, and the first one after it.
fn bounds(network: Network) -> (Position, Position) {
    let (family, start, width): (u8, u128, u32) = match network.address() {
        IpAddr::V4(address) => (0, address.to_bits().into(), Ipv4Addr::BITS),
        IpAddr::V6(address) => (1, address.to_bits(), Ipv6Addr::BITS),
    };
    let size: Option<u128> = 1_u128.checked_shl(width - u32::from(network.prefix_len()));
    let end: Option<u128> = size.and_then(|size| start.checked_add(size));
    ((family, start), end.map_or((family + 1, 0), |end| (family, end)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(allowed: &str, denied: &str) -> AddressSet {
        let networks = |text: &str| -> Vec<Network> {
            text.split_whitespace().map(|one| one.parse().unwrap()).collect()
        };
        AddressSet::from_rules(networks(allowed).into_iter(), networks(denied).into_iter())
    }

    #[test]
    fn sets_are_compared_by_their_addresses() {
        for (before, after, gained) in [
            (set("10.0.0.0/9 10.128.0.0/9", ""), set("10.0.0.0/8", ""), None),
            (set("10.0.0.0/9", ""), set("10.0.0.0/8 10.1.0.0/16", ""), Some("10.128.0.0/9")),
            (
                set("10.0.0.0/8", "10.1.0.0/16"),
                set("10.0.0.0/8 10.1.2.0/24", "10.1.0.0/16"),
                Some("10.1.2.0/24"),
            ),
            (set("", ""), set("10.0.0.0/8", "10.0.0.0/8"), None),
            (set("0.0.0.0/0", ""), set("0.0.0.0/0 ::/0", ""), Some("::/0")),
            (set("::/0", "ffff::/16"), set("::/0", ""), Some("ffff::/16")),
            (set("::/0", ""), set("255.0.0.0/8", ""), Some("255.0.0.0/8")),
        ] {
            let found: Option<String> =
                after.without(&before).first_network().map(|network| network.to_string());
            assert_eq!(found.as_deref(), gained, "{before:?} {after:?}");
        }
    }
}
