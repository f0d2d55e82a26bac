//! An immutable set of networks for longest-prefix matches, which any number of services can share.
//!
//! The networks divide the first 32 bits of an address into ranges, and a static B-tree finds the range of an
//! address. If longer IPv6 prefixes begin within a range, that range leads to a tree for the next 32 bits. A node
//! fills one cache line, so a lookup among 50,000 IPv4 networks reads six lines. The eBPF program searches a copy
//! of the same nodes (`bpf/network_tree.h`).

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use crate::clients::mask_to_prefix;

/// The number of ranges in a node.
pub(crate) const RANGES_PER_NODE: usize = 8;
/// A value with this flag is the index of another node. Any other value is the length of the longest matching prefix
/// plus 1, or 0 if no network matches.
pub(crate) const IS_NODE: u32 = 1 << 31;
/// The node that a value refers to searches the next word of the address.
pub(crate) const SEARCHES_NEXT_WORD: u32 = 1 << 30;
const NO_MATCH: u32 = 0;
const WORD_BITS: u32 = 32;

/// Consecutive ranges of one word of an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(align(64))]
pub(crate) struct TreeNode {
    /// The last number of each range. Unused positions hold the highest number.
    pub(crate) ends: [u32; RANGES_PER_NODE],
    pub(crate) values: [u32; RANGES_PER_NODE],
}

/// A set of IPv4 and IPv6 networks, which may nest.
#[derive(PartialEq, Eq)]
pub struct NetworkTree {
    /// The nodes for IPv4 and for IPv6. The last node is the root.
    nodes: [Arc<[TreeNode]>; 2],
}

/// The address of a network, aligned to the most significant bit, and its prefix length.
type Prefix = (u128, u8);

impl NetworkTree {
    /// Builds the tree of networks, which are given as address and prefix length. Sorted input takes linear time.
    pub fn new(networks: impl IntoIterator<Item = (IpAddr, u8)>) -> NetworkTree {
        let mut families: [Vec<Prefix>; 2] = Default::default();
        for (address, len) in networks {
            let len = len.min(if address.is_ipv4() { 32 } else { 128 });
            families[usize::from(address.is_ipv6())].push((aligned_bits(mask_to_prefix(address, len)), len));
        }
        let nodes = families.map(|mut prefixes| {
            prefixes.sort_unstable();
            let mut nodes = Vec::new();
            add_tree(&mut nodes, &prefixes, 0, NO_MATCH);
            nodes.into()
        });
        NetworkTree { nodes }
    }

    /// Returns the prefix length of the most specific network that contains `address`.
    pub fn longest_match(&self, address: IpAddr) -> Option<u8> {
        let nodes = self.nodes(address.is_ipv6());
        let mut bits = aligned_bits(address);
        let mut node = nodes.last()?;
        loop {
            let word = word_at(bits, 0);
            let value = node.values[node.ends.iter().filter(|end| **end < word).count()];
            if value & IS_NODE == 0 {
                return (value as u8).checked_sub(1);
            }
            if value & SEARCHES_NEXT_WORD != 0 {
                bits <<= WORD_BITS;
            }
            node = &nodes[(value & (SEARCHES_NEXT_WORD - 1)) as usize];
        }
    }

    /// Returns the nodes of one address family. The last one is the root.
    pub(crate) fn nodes(&self, v6: bool) -> &Arc<[TreeNode]> {
        &self.nodes[usize::from(v6)]
    }
}

impl fmt::Debug for NetworkTree {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "NetworkTree({} IPv4 nodes, {} IPv6 nodes)", self.nodes[0].len(), self.nodes[1].len())
    }
}

/// Returns whether any of `trees` has a network that contains `address`.
pub(crate) fn any_contains(trees: &[Arc<NetworkTree>], address: IpAddr) -> bool {
    trees.iter().any(|tree| tree.longest_match(address).is_some())
}

fn aligned_bits(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => u128::from(address.to_bits()) << 96,
        IpAddr::V6(address) => address.to_bits(),
    }
}

/// Returns the word that follows the first `offset` bits.
fn word_at(bits: u128, offset: u32) -> u32 {
    (bits >> (96 - offset)) as u32
}

/// A range of one word. It begins after the end of the range before it.
#[derive(Clone, Copy)]
struct WordRange {
    end: u32,
    value: u32,
}

/// Appends the tree for the word after the first `offset` bits, and returns the index of its root. The sorted
/// `prefixes` share those bits. Addresses that match none of them get the value `outer`.
fn add_tree(nodes: &mut Vec<TreeNode>, prefixes: &[Prefix], offset: u32, outer: u32) -> u32 {
    let mut ranges = Vec::new();
    // The networks that contain the current position, with the most specific one last.
    let mut open: Vec<WordRange> = Vec::new();
    let innermost = |open: &[WordRange]| open.last().map_or(outer, |network| network.value);
    for same_word in prefixes.chunk_by(|a, b| word_at(a.0, offset) == word_at(b.0, offset)) {
        let word = word_at(same_word[0].0, offset);
        while let Some(ended) = open.pop_if(|network| network.end < word) {
            extend_ranges(&mut ranges, ended);
        }
        if let Some(end) = word.checked_sub(1) {
            extend_ranges(&mut ranges, WordRange { end, value: innermost(&open) });
        }
        let ends_in_word = |(_, len): &Prefix| u32::from(*len) <= offset + WORD_BITS;
        let (short, long) = same_word.split_at(same_word.partition_point(ends_in_word));
        for &(_, len) in short {
            let host_bits = u32::MAX.checked_shr(u32::from(len) - offset).unwrap_or(0);
            open.push(WordRange { end: word | host_bits, value: u32::from(len) + 1 });
        }
        if !long.is_empty() {
            let root = add_tree(nodes, long, offset + WORD_BITS, innermost(&open));
            extend_ranges(&mut ranges, WordRange { end: word, value: IS_NODE | SEARCHES_NEXT_WORD | root });
        }
    }
    for network in open.into_iter().rev().chain([WordRange { end: u32::MAX, value: outer }]) {
        extend_ranges(&mut ranges, network);
    }
    loop {
        ranges = ranges.chunks(RANGES_PER_NODE).map(|chunk| add_node(nodes, chunk)).collect();
        if let [root] = ranges[..] {
            return root.value & !IS_NODE;
        }
    }
}

/// Gives the numbers up to the end of `next` its value, unless an earlier range has them.
fn extend_ranges(ranges: &mut Vec<WordRange>, next: WordRange) {
    match ranges.last_mut() {
        Some(last) if last.end >= next.end => {}
        Some(last) if last.value == next.value => last.end = next.end,
        _ => ranges.push(next),
    }
}

/// Appends a node, and returns the range that leads to it. A search that reaches the node cannot exceed its last end.
fn add_node(nodes: &mut Vec<TreeNode>, ranges: &[WordRange]) -> WordRange {
    let mut node = TreeNode { ends: [u32::MAX; RANGES_PER_NODE], values: [NO_MATCH; RANGES_PER_NODE] };
    for (at, range) in ranges.iter().enumerate() {
        node.ends[at] = range.end;
        node.values[at] = range.value;
    }
    let parent = WordRange { end: node.ends[ranges.len() - 1], value: IS_NODE | nodes.len() as u32 };
    nodes.push(node);
    parent
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, Ipv6Addr};

    use proptest::prelude::*;

    use super::*;

    /// Returns addresses that often share words, and often lie at the ends of a word.
    fn address() -> impl Strategy<Value = IpAddr> {
        let word = || prop_oneof![0..4u32, u32::MAX - 3..=u32::MAX, any::<u32>()];
        let ipv6 = |words: [u32; 4]| words.into_iter().fold(0, |bits, word| bits << 32 | u128::from(word));
        prop_oneof![
            word().prop_map(|bits| IpAddr::from(Ipv4Addr::from_bits(bits))),
            [word(), word(), word(), word()].prop_map(move |words| Ipv6Addr::from_bits(ipv6(words)).into()),
        ]
    }

    fn network() -> impl Strategy<Value = (IpAddr, u8)> {
        (address(), 0..=128u8)
            .prop_map(|(address, len)| (address, if address.is_ipv4() { len / 4 } else { len }))
    }

    proptest! {
        #[test]
        fn tree_agrees_with_a_linear_search(
            networks in prop::collection::vec(network(), 0..200),
            others in prop::collection::vec(address(), 50),
        ) {
            let tree = NetworkTree::new(networks.iter().copied());
            for client in networks.iter().map(|(address, _)| *address).chain(others) {
                let matches = networks.iter().filter(|(address, len)| {
                    mask_to_prefix(*address, *len) == mask_to_prefix(client, *len)
                });
                prop_assert_eq!(tree.longest_match(client), matches.map(|(_, len)| *len).max(), "{}", client);
            }
        }
    }

    #[test]
    fn large_ipv4_list_takes_at_most_19_bytes_per_network() {
        let address = |n: u32| IpAddr::from(Ipv4Addr::from_bits(n << 8));
        let tree = NetworkTree::new((0..500_000).map(|n| (address(2 * n), 24)));
        assert!(size_of_val::<[TreeNode]>(tree.nodes(false)) <= 500_000 * 19);
        assert!((0..1_000_000).all(|n| tree.longest_match(address(n)) == (n % 2 == 0).then_some(24)));
    }
}
