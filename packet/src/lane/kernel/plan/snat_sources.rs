//! The SNAT addresses for flows that the eBPF program creates.

use std::net::IpAddr;

use crate::lane::kernel::abi::{self, MAGLEV_SLOTS_PER_LINE};

/// The SNAT addresses that the eBPF program uses when it creates a service's flows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SnatPool {
    /// One list of SNAT addresses for each backend network, all of the same length. There are no
    /// addresses if the engine, and not the eBPF program, creates the service's flows.
    pub(crate) address_lists: Vec<Box<[IpAddr]>>,
    /// For each backend, the index of its SNAT address list.
    pub(crate) list_index_by_backend: Box<[u32]>,
}

impl SnatPool {
    /// Returns the number of SNAT addresses in each list.
    pub(crate) fn addresses_per_list(&self) -> usize {
        self.address_lists[0].len()
    }

    /// Encodes all SNAT address lists for the BPF map `slots`. Each list starts on a new cache
    /// line.
    pub(super) fn encode_for_bpf_map(&self) -> Vec<u32> {
        let lists = self
            .address_lists
            .iter()
            .map(|list| list.iter().flat_map(|a| address_words(*a)).collect::<Vec<u32>>());
        let lines = lists.flat_map(|mut list| {
            list.resize(list.len().next_multiple_of(MAGLEV_SLOTS_PER_LINE), 0);
            list
        });
        lines.collect()
    }

    /// Returns the offset of a backend's SNAT address list, in cache lines.
    pub(super) fn address_list_cache_line_offset(&self, backend: usize) -> u32 {
        self.list_index_by_backend[backend]
            * (self.addresses_per_list() * WORDS_PER_SNAT_ADDRESS).div_ceil(MAGLEV_SLOTS_PER_LINE) as u32
    }
}

const WORDS_PER_SNAT_ADDRESS: usize = 4;

/// Splits an address into the four words that the eBPF program reads.
fn address_words(address: IpAddr) -> [u32; 4] {
    let bytes = abi::wide(address);
    std::array::from_fn(|i| {
        u32::from_ne_bytes([bytes[4 * i], bytes[4 * i + 1], bytes[4 * i + 2], bytes[4 * i + 3]])
    })
}
