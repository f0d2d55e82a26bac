//! The stored form of a sorted set of networks. It takes about four bytes for each IPv4 network.
//!
//! The text has the IPv4 networks, a colon, and the IPv6 networks. Each network is two numbers: its count of host
//! bits, and its distance from the previous network in units of its own size. A number is written in base64 digits,
//! the lowest first. Each digit holds five bits, and its sixth bit says that another digit follows.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use komainu_proto::network::Network;

const DIGITS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
const BITS_PER_DIGIT: u32 = 5;
const CONTINUATION_BIT: u8 = 1 << BITS_PER_DIGIT;
const NO_DIGIT: u8 = u8::MAX;
const FAMILY_SEPARATOR: char = ':';
const IPV4_BITS: u8 = 32;
const IPV6_BITS: u8 = 128;

/// The value of each byte as a digit.
const DIGIT_VALUES: [u8; 256] = {
    let mut values: [u8; 256] = [NO_DIGIT; 256];
    let mut value: u8 = 0;
    while (value as usize) < DIGITS.len() {
        values[DIGITS[value as usize] as usize] = value;
        value += 1;
    }
    values
};

/// Packs networks that are sorted and have no duplicates.
pub(super) fn pack(networks: &[Network]) -> String {
    let ipv4_count: usize = networks.partition_point(|network| network.address().is_ipv4());
    let (ipv4, ipv6) = networks.split_at(ipv4_count);
    let mut text = String::new();
    pack_family(&mut text, ipv4, IPV4_BITS);
    text.push(FAMILY_SEPARATOR);
    pack_family(&mut text, ipv6, IPV6_BITS);
    text
}

fn pack_family(text: &mut String, networks: &[Network], width: u8) {
    let mut previous: u128 = 0;
    for network in networks {
        let address: u128 = match network.address() {
            IpAddr::V4(address) => address.to_bits().into(),
            IpAddr::V6(address) => address.to_bits(),
        };
        let host_bits: u8 = width - network.prefix_len();
        write_number(text, host_bits.into());
        write_number(text, network_number(address, host_bits) - network_number(previous, host_bits));
        previous = address;
    }
}

/// Calls `visit` for each network in order. Returns `None` if the text is damaged.
pub(super) fn unpack(text: &str, mut visit: impl FnMut(Network)) -> Option<()> {
    let (ipv4, ipv6) = text.split_once(FAMILY_SEPARATOR)?;
    unpack_family(ipv4.as_bytes(), IPV4_BITS, &mut visit)?;
    unpack_family(ipv6.as_bytes(), IPV6_BITS, &mut visit)
}

fn unpack_family(mut digits: &[u8], width: u8, visit: &mut impl FnMut(Network)) -> Option<()> {
    let mut previous: Option<(u128, u8)> = None;
    while !digits.is_empty() {
        let host_bits: u8 = read_number(&mut digits)?.try_into().ok()?;
        let prefix_len: u8 = width.checked_sub(host_bits)?;
        let base: u128 = previous.map_or(0, |(address, _)| network_number(address, host_bits));
        let number: u128 = base.checked_add(read_number(&mut digits)?)?;
        let bits: u128 = number.checked_shl(host_bits.into()).unwrap_or(0);
        if network_number(bits, host_bits) != number || previous >= Some((bits, prefix_len)) {
            return None;
        }
        let address: IpAddr = match width {
            IPV4_BITS => Ipv4Addr::from_bits(bits.try_into().ok()?).into(),
            _ => Ipv6Addr::from_bits(bits).into(),
        };
        visit(Network::containing_address(address, prefix_len)?);
        previous = Some((bits, prefix_len));
    }
    Some(())
}

/// Returns an address without its host bits.
fn network_number(address: u128, host_bits: u8) -> u128 {
    address.checked_shr(host_bits.into()).unwrap_or(0)
}

fn write_number(text: &mut String, mut number: u128) {
    loop {
        let low_bits: u8 = number.to_le_bytes()[0] % CONTINUATION_BIT;
        number >>= BITS_PER_DIGIT;
        let value: u8 = if number == 0 { low_bits } else { low_bits | CONTINUATION_BIT };
        text.push(DIGITS[usize::from(value)].into());
        if number == 0 {
            return;
        }
    }
}

fn read_number(digits: &mut &[u8]) -> Option<u128> {
    let mut number: u128 = 0;
    let mut shift: u32 = 0;
    loop {
        let digit: u8 = *digits.split_off_first()?;
        let value: u8 = DIGIT_VALUES[usize::from(digit)];
        if value == NO_DIGIT {
            return None;
        }
        number |= u128::from(value % CONTINUATION_BIT).checked_shl(shift)?;
        if value < CONTINUATION_BIT {
            return Some(number);
        }
        shift += BITS_PER_DIGIT;
    }
}
