//! IP networks as other programs and published lists write them.

use std::net::{IpAddr, Ipv4Addr};

use crate::network::Network;

/// Parses an address with an optional prefix length or netmask. Host bits may be set.
pub fn parse_network(text: &str) -> Option<Network> {
    let (address, length) = text.split_once('/').map_or((text, None), |(a, length)| (a, Some(length)));
    let address: IpAddr = address.parse().ok()?;
    let longest = if address.is_ipv4() { 32 } else { 128 };
    let prefix_len = u8::try_from(length.map_or(Some(longest), prefix_length)?).ok()?;
    Network::containing_address(address, prefix_len).map(Network::to_canonical)
}

/// Parses a prefix length or a contiguous IPv4 netmask.
pub fn prefix_length(text: &str) -> Option<u32> {
    match text.parse::<Ipv4Addr>().map(Ipv4Addr::to_bits) {
        Ok(mask) => (mask.leading_ones() == mask.count_ones()).then(|| mask.count_ones()),
        Err(_) => text.parse().ok(),
    }
}
