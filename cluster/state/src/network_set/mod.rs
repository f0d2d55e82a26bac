//! The networks of an address list.
//!
//! The Raft thread encodes and decodes every command and snapshot, and must not be delayed by a large list. A set
//! therefore keeps its [packed text](packing), and unpacks it only when another thread first needs the networks.

mod packing;
#[cfg(test)]
mod tests;

use std::fmt;
use std::hash::{Hash, Hasher};
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};

use blake2::{Blake2b512, Digest};
use komainu_proto::network::Network;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// A sorted set of networks, which may nest. Cloning, comparing and hashing it take constant time.
#[derive(Clone)]
pub struct NetworkSet(Arc<Contents>);

struct Contents {
    packed: Box<str>,
    digest: u128,
    len: usize,
    ipv4_count: usize,
    unpacked: OnceLock<Unpacked>,
}

struct Unpacked {
    networks: Box<[Network]>,
    /// The prefix lengths that occur in the set, the longest first.
    prefix_lens: Vec<u8>,
}

impl NetworkSet {
    /// Reads the result of [`NetworkSet::packed`]. Returns `None` if the text is damaged.
    pub fn from_packed(packed: String) -> Option<NetworkSet> {
        let mut len: usize = 0;
        let mut ipv4_count: usize = 0;
        packing::unpack(&packed, |network| {
            len += 1;
            ipv4_count += usize::from(network.address().is_ipv4());
        })?;
        let hash = Blake2b512::digest(packed.as_bytes());
        let digest = u128::from_le_bytes(*hash.first_chunk()?);
        let contents = Contents { packed: packed.into(), digest, len, ipv4_count, unpacked: OnceLock::new() };
        Some(NetworkSet(Arc::new(contents)))
    }

    /// Returns the compact text in which the set is stored.
    pub fn packed(&self) -> &str {
        &self.0.packed
    }

    /// Returns the number of networks.
    pub fn len(&self) -> usize {
        self.0.len
    }

    /// Returns whether the set has no network.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the number of IPv4 networks.
    pub fn ipv4_count(&self) -> usize {
        self.0.ipv4_count
    }

    /// Returns a hash of the networks, which is the same on every node.
    pub fn digest(&self) -> u64 {
        (self.0.digest >> u64::BITS) as u64
    }

    /// Returns the networks, sorted by address and prefix length. IPv4 comes first.
    pub fn as_slice(&self) -> &[Network] {
        &self.unpacked().networks
    }

    /// Returns whether exactly this network is in the set.
    pub fn has(&self, network: Network) -> bool {
        self.as_slice().binary_search(&network).is_ok()
    }

    /// Returns the most specific network that contains `address`.
    pub fn longest_match(&self, address: IpAddr) -> Option<Network> {
        self.search(address, u8::MAX)
    }

    /// Returns the most specific network that includes all of `network`.
    pub fn most_specific_including(&self, network: Network) -> Option<Network> {
        self.search(network.address(), network.prefix_len())
    }

    fn search(&self, address: IpAddr, max_prefix_len: u8) -> Option<Network> {
        let prefix_lens = self.unpacked().prefix_lens.iter().filter(|len| **len <= max_prefix_len);
        let mut candidates = prefix_lens.filter_map(|len| Network::containing_address(address, *len));
        candidates.find(|network| self.has(*network))
    }

    /// Returns whether a network of the set contains `address`.
    pub fn contains(&self, address: IpAddr) -> bool {
        self.longest_match(address).is_some()
    }

    /// Returns the networks that are in this set and not in `other`, in order.
    pub fn difference(&self, other: &NetworkSet) -> impl Iterator<Item = Network> {
        let mut others = other.as_slice().iter().copied().peekable();
        self.as_slice().iter().copied().filter(move |network| {
            while others.next_if(|other| other < network).is_some() {}
            others.peek() != Some(network)
        })
    }

    fn unpacked(&self) -> &Unpacked {
        self.0.unpacked.get_or_init(|| {
            let mut networks: Vec<Network> = Vec::with_capacity(self.len());
            let mut occurs: [bool; 256] = [false; 256];
            let result: Option<()> = packing::unpack(&self.0.packed, |network| {
                occurs[usize::from(network.prefix_len())] = true;
                networks.push(network);
            });
            result.expect("the text was checked when the set was created");
            let prefix_lens: Vec<u8> = (0..=u8::MAX).rev().filter(|len| occurs[usize::from(*len)]).collect();
            Unpacked { networks: networks.into(), prefix_lens }
        })
    }
}

impl FromIterator<Network> for NetworkSet {
    fn from_iter<I: IntoIterator<Item = Network>>(networks: I) -> NetworkSet {
        let mut networks: Vec<Network> = networks.into_iter().collect();
        // The stable sort is fast for input that consists of sorted runs, as most lists do.
        networks.sort();
        networks.dedup();
        NetworkSet::from_packed(packing::pack(&networks)).expect("packed networks can be unpacked")
    }
}

impl Default for NetworkSet {
    fn default() -> NetworkSet {
        NetworkSet::from_iter([])
    }
}

impl PartialEq for NetworkSet {
    fn eq(&self, other: &NetworkSet) -> bool {
        self.0.digest == other.0.digest
    }
}

impl Eq for NetworkSet {}

impl Hash for NetworkSet {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.0.digest.hash(state);
    }
}

impl fmt::Debug for NetworkSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "NetworkSet({} networks, digest {:016x})", self.len(), self.digest())
    }
}

impl Serialize for NetworkSet {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.0.packed)
    }
}

impl<'de> Deserialize<'de> for NetworkSet {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<NetworkSet, D::Error> {
        let packed = String::deserialize(deserializer)?;
        NetworkSet::from_packed(packed).ok_or_else(|| serde::de::Error::custom("an address list is damaged"))
    }
}
