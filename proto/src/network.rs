//! IP networks in CIDR notation, as used in access control lists.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// A network (`10.0.0.0/8`) or a single address (`10.0.0.7`). The host bits are always zero.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Network {
    address: IpAddr,
    prefix_len: u8,
}

/// The reason why a text is not a valid network.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{reason}: {action}")]
pub struct NetworkError {
    /// A description of the error.
    pub reason: String,
    /// The suggested fix.
    pub action: String,
}

impl Network {
    /// The IPv6 addresses that stand for IPv4 addresses (RFC 4291 §2.5.5.2).
    pub const MAPPED_IPV4: Network =
        Network { address: IpAddr::V6(Ipv4Addr::UNSPECIFIED.to_ipv6_mapped()), prefix_len: 96 };

    /// Returns the network with length `prefix_len` that contains `address`, or `None` if the
    /// prefix is too long for the address family.
    pub fn containing_address(address: IpAddr, prefix_len: u8) -> Option<Network> {
        let address = match address {
            IpAddr::V4(a) if prefix_len <= 32 => {
                let mask = u32::MAX.checked_shl(32 - u32::from(prefix_len)).unwrap_or(0);
                Ipv4Addr::from_bits(a.to_bits() & mask).into()
            }
            IpAddr::V6(a) if prefix_len <= 128 => {
                let mask = u128::MAX.checked_shl(128 - u32::from(prefix_len)).unwrap_or(0);
                Ipv6Addr::from_bits(a.to_bits() & mask).into()
            }
            _ => return None,
        };
        Some(Network { address, prefix_len })
    }

    /// Returns the first address of the network.
    pub fn address(&self) -> IpAddr {
        self.address
    }

    /// Returns the prefix length in bits.
    pub fn prefix_len(&self) -> u8 {
        self.prefix_len
    }

    /// Returns whether the network contains `address`.
    pub fn contains(&self, address: IpAddr) -> bool {
        same_prefix(self.address, address, self.prefix_len)
    }

    /// Returns whether every address of `other` is in this network.
    pub fn includes(&self, other: &Network) -> bool {
        self.prefix_len <= other.prefix_len && self.contains(other.address)
    }

    /// Returns the IPv4 network for which an IPv4-mapped network stands, and any other network unchanged.
    pub fn to_canonical(self) -> Network {
        match Network::MAPPED_IPV4.includes(&self) {
            true => Network {
                address: self.address.to_canonical(),
                prefix_len: self.prefix_len - Network::MAPPED_IPV4.prefix_len,
            },
            false => self,
        }
    }

    /// Returns whether this is an IPv6 network such as `::/0`, which has the IPv4-mapped addresses among others.
    pub fn surrounds_mapped_ipv4(&self) -> bool {
        self.includes(&Network::MAPPED_IPV4) && *self != Network::MAPPED_IPV4
    }

    /// Returns the network of all addresses in the family of `address`.
    pub fn whole_family(address: IpAddr) -> Network {
        let address: IpAddr =
            if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        Network { address, prefix_len: 0 }
    }

    fn max_prefix_len(address: IpAddr) -> u8 {
        if address.is_ipv4() { 32 } else { 128 }
    }
}

/// Returns whether two addresses have the same family and the same first `len` bits.
pub fn same_prefix(a: IpAddr, b: IpAddr, len: u8) -> bool {
    let (a, b, width) = match (a, b) {
        (IpAddr::V4(a), IpAddr::V4(b)) => (u128::from(a.to_bits()), u128::from(b.to_bits()), 32),
        (IpAddr::V6(a), IpAddr::V6(b)) => (a.to_bits(), b.to_bits(), 128),
        _ => return false,
    };
    // With `len` 0 the shift can overflow, and all addresses match.
    (a ^ b).checked_shr(width - u32::from(len).min(width)).unwrap_or(0) == 0
}

impl FromStr for Network {
    type Err = NetworkError;

    fn from_str(text: &str) -> Result<Network, NetworkError> {
        let wrong = |reason: &str, action: String| NetworkError { reason: reason.to_owned(), action };
        let (address, prefix_len) = text.split_once('/').map_or((text, None), |(a, len)| (a, Some(len)));
        let example = || "write a network such as \"10.0.0.0/8\", or a single address".to_owned();
        let address: IpAddr = address.parse().map_err(|_| wrong("is not a valid network", example()))?;
        let most = Network::max_prefix_len(address);
        let prefix_len = match prefix_len {
            None => most,
            Some(len) => {
                let len = len.parse::<u8>().ok().filter(|len| *len <= most);
                len.ok_or_else(|| {
                    wrong(
                        "the network has an invalid prefix length",
                        format!("the prefix length must be 0 to {most}"),
                    )
                })?
            }
        };
        match Network::containing_address(address, prefix_len) {
            Some(network) if network.address == address => Ok(network),
            Some(network) => Err(wrong("has host bits set", format!("write \"{network}\""))),
            None => Err(wrong("is not a valid network", example())),
        }
    }
}

impl fmt::Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.prefix_len == Network::max_prefix_len(self.address) {
            return self.address.fmt(f);
        }
        write!(f, "{}/{}", self.address, self.prefix_len)
    }
}

impl TryFrom<String> for Network {
    type Error = NetworkError;

    fn try_from(text: String) -> Result<Network, NetworkError> {
        text.parse()
    }
}

impl From<Network> for String {
    fn from(network: Network) -> String {
        network.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn networks_round_trip_through_text() {
        for text in ["10.0.0.0/8", "0.0.0.0/0", "192.0.2.7", "2001:db8::/32", "::/0", "2001:db8::1"] {
            let network: Network = text.parse().unwrap();
            assert_eq!(network.to_string(), text);
        }
        assert_eq!("192.0.2.7/32".parse::<Network>().unwrap().to_string(), "192.0.2.7");
    }

    #[test]
    fn error_for_an_invalid_network_suggests_a_fix() {
        for (text, word) in [
            ("10.0.0.1/8", "10.0.0.0/8"),
            ("10.0.0.0/33", "0 to 32"),
            ("10.0.0.0/x", "0 to 32"),
            ("10.0.0", "10.0.0.0/8"),
            ("2001:db8::1/32", "2001:db8::/32"),
            ("", "10.0.0.0/8"),
        ] {
            let error = text.parse::<Network>().unwrap_err();
            assert!(error.action.contains(word), "{text}: {error}");
        }
    }
}
