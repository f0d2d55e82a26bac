//! Writes networks so that HAProxy matches only clients of their own address family, as the data path does.
//!
//! HAProxy tries an IPv4 client as `::ffff:192.0.2.7` against IPv6 networks, so `::/0` would match it. It also tries
//! the IPv4 address within an IPv6 client's address, as in 6to4, against IPv4 networks.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use komainu_proto::network::Network;

/// Returns the pattern for one network. An IPv4 network becomes IPv4-mapped, so that it matches no IPv6 client.
pub(super) fn pattern(network: Network) -> String {
    match network.address() {
        IpAddr::V4(address) => format!("{}/{}", address.to_ipv6_mapped(), network.prefix_len() + 96),
        IpAddr::V6(address) => format!("{address}/{}", network.prefix_len()),
    }
}

/// Returns the patterns of an ACL that matches the clients in `networks`.
pub(super) fn acl_patterns(networks: impl Iterator<Item = Network>) -> Vec<String> {
    let networks: Vec<Network> = networks.collect();
    match networks.contains(&all_of_ipv4()) {
        true => networks.into_iter().map(pattern).collect(),
        false => networks.into_iter().flat_map(parts_within_own_family).map(pattern).collect(),
    }
}

/// Returns the network `0.0.0.0/0`.
pub(super) fn all_of_ipv4() -> Network {
    Network::whole_family(Ipv4Addr::UNSPECIFIED.into())
}

/// Returns `network`, or the up to 96 parts of it that lie around the IPv4-mapped addresses.
fn parts_within_own_family(network: Network) -> Vec<Network> {
    if !network.surrounds_mapped_ipv4() {
        return vec![network];
    }
    let mapped: u128 = Ipv4Addr::UNSPECIFIED.to_ipv6_mapped().to_bits();
    let other_half = |len: u8| {
        let address = Ipv6Addr::from_bits(mapped ^ (1 << (128 - len)));
        Network::containing_address(address.into(), len)
    };
    (network.prefix_len() + 1..=Network::MAPPED_IPV4.prefix_len()).filter_map(other_half).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn patterns(networks: &str) -> String {
        acl_patterns(networks.split(' ').map(|text| text.parse().unwrap())).join(" ")
    }

    #[test]
    fn patterns_keep_the_address_families_apart() {
        assert_eq!(patterns("192.0.2.7 2001:db8::/32"), "::ffff:192.0.2.7/128 2001:db8::/32");
        assert_eq!(patterns("::fffc:0:0/94"), "::fffc:0:0/95 ::fffe:0:0/96");
        assert_eq!(patterns("::/0").split(' ').count(), 96);
        assert_eq!(patterns("0.0.0.0/0 ::/0"), "::ffff:0.0.0.0/96 ::/0");
    }
}
