//! The entries of the keys that take client networks, such as `allow`.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::network::{Network, NetworkError};

/// The maximum length of an address list's name.
const MAX_LIST_NAME_LEN: usize = 63;

/// A network (`10.0.0.0/8`), or the name of an address list (`@office`).
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum NetworkEntry {
    /// A network that is written in place.
    Network(Network),
    /// The name of an address list, without the `@`.
    List(String),
}

impl NetworkEntry {
    /// Returns the network, unless the entry names a list.
    pub fn network(&self) -> Option<Network> {
        match self {
            NetworkEntry::Network(network) => Some(*network),
            NetworkEntry::List(_) => None,
        }
    }

    /// Returns the name of the list, if the entry names one.
    pub fn list_name(&self) -> Option<&str> {
        match self {
            NetworkEntry::Network(_) => None,
            NetworkEntry::List(name) => Some(name),
        }
    }
}

/// Returns the networks that are written in place.
pub fn networks_in(entries: &[NetworkEntry]) -> impl Iterator<Item = Network> {
    entries.iter().filter_map(NetworkEntry::network)
}

/// Returns the names of the address lists.
pub fn lists_in(entries: &[NetworkEntry]) -> impl Iterator<Item = &str> {
    entries.iter().filter_map(NetworkEntry::list_name)
}

/// Returns the most specific network of `entries` that contains `address`. `search_list` does the same for the
/// address list with the given name.
pub fn longest_match(
    entries: &[NetworkEntry],
    address: IpAddr,
    search_list: impl Fn(&str) -> Option<Network>,
) -> Option<Network> {
    let in_place = networks_in(entries).filter(|network| network.contains(address));
    let listed = lists_in(entries).filter_map(search_list);
    in_place.chain(listed).max_by_key(Network::prefix_len)
}

/// Checks the name of an address list, which is given without the `@`.
///
/// # Errors
/// Says what a valid name looks like.
pub fn check_list_name(name: &str) -> Result<(), NetworkError> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    let starts_well: bool = name.starts_with(|c: char| c.is_ascii_alphanumeric());
    if starts_well && name.len() <= MAX_LIST_NAME_LEN && name.chars().all(is_allowed) {
        return Ok(());
    }
    Err(NetworkError {
        reason: "is not a valid name for an address list".to_owned(),
        action: format!("use 1 to {MAX_LIST_NAME_LEN} of A-Z a-z 0-9 - _ . and begin with a letter or digit"),
    })
}

impl From<Network> for NetworkEntry {
    fn from(network: Network) -> NetworkEntry {
        NetworkEntry::Network(network)
    }
}

impl FromStr for NetworkEntry {
    type Err = NetworkError;

    fn from_str(text: &str) -> Result<NetworkEntry, NetworkError> {
        let Some(name) = text.strip_prefix('@') else { return text.parse().map(NetworkEntry::Network) };
        check_list_name(name)?;
        Ok(NetworkEntry::List(name.to_owned()))
    }
}

impl fmt::Display for NetworkEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            NetworkEntry::Network(network) => network.fmt(f),
            NetworkEntry::List(name) => write!(f, "@{name}"),
        }
    }
}

impl TryFrom<String> for NetworkEntry {
    type Error = NetworkError;

    fn try_from(text: String) -> Result<NetworkEntry, NetworkError> {
        text.parse()
    }
}

impl From<NetworkEntry> for String {
    fn from(entry: NetworkEntry) -> String {
        entry.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_round_trip_through_text() {
        for text in ["10.0.0.0/8", "2001:db8::1", "@office", "@cdn.v6-2_b"] {
            let entry: NetworkEntry = text.parse().unwrap();
            assert_eq!(entry.to_string(), text);
        }
    }

    #[test]
    fn name_of_a_list_is_safe_in_a_file_name_and_in_the_configuration_of_the_proxy() {
        let long_name: String = format!("@{}", "a".repeat(64));
        for text in ["@", "@@a", "@.a", "@-f", "@a b", "@a/b", "@a\n", "@é", "office", &long_name] {
            assert!(text.parse::<NetworkEntry>().is_err(), "{text}");
        }
    }
}
