//! Stops the ARP and neighbour discovery replies of an eBPF program whose daemon has died.
//!
//! When the daemon is killed, its eBPF program keeps replying and forwarding until the leases
//! expire. The replies must stop before the monitor process notifies the other nodes of the
//! daemon's death, because another node then takes over the VIPs. Forwarding continues for the rest
//! of the lease, as in an orderly handover.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::Ordering;

use super::abi::{self, LeaseCell};
use super::sys::MappedArray;
use crate::lease::ARP_REPLY_UNTIL_WORD_INDEX;

/// A handle that can clear the leases in the BPF map of one loaded eBPF program. It cannot affect a
/// program that is loaded later, because that program has its own maps.
#[derive(Debug)]
pub struct ArpNdpSuppressor {
    leases: MappedArray<LeaseCell>,
}

impl ArpNdpSuppressor {
    /// Maps the leases into memory in advance, so that [`ArpNdpSuppressor::stop_replies`] cannot
    /// fail. `lease_map_fd` is the descriptor from [`crate::lane::PacketDataPath::lease_map_fd`].
    ///
    /// # Errors
    /// The descriptor cannot be mapped.
    pub fn new(leases: &OwnedFd) -> io::Result<ArpNdpSuppressor> {
        Ok(ArpNdpSuppressor {
            leases: MappedArray::at_offset(leases.as_fd(), abi::LEASES_OFFSET, abi::LEASE_ARRAY_LEN)?,
        })
    }

    /// Stops the replies for all groups, starting with the next frame. A lease renewal would enable
    /// the replies again. Call this only after the process that renews the leases has died.
    pub fn stop_replies(&self) {
        for index in 0..self.leases.len() {
            if let Some(limit) =
                self.leases.entry_words(index).and_then(|cell| cell.get(ARP_REPLY_UNTIL_WORD_INDEX))
            {
                limit.store(0, Ordering::SeqCst);
            }
        }
    }
}
