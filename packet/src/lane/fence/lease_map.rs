//! Stores the leases of the `af_packet` data path in a BPF map. The VIP fencing programs (tc eBPF)
//! read this map. They block a VIP's traffic unless this node holds the lease.

use std::io;
use std::os::fd::{AsFd, OwnedFd};

use crate::lane::kernel::abi::{self, LeaseCell, Plain};
use crate::lane::kernel::sys::{self, MappedArray};
use crate::lease::{AtomicLeaseWords, EbpfSharedLeaseMemory};

/// A placeholder with the size of the C type `struct shared`. It only sets the value size of the
/// BPF map, and is never instantiated.
#[derive(Clone, Copy)]
#[repr(transparent)]
struct LeaseMapValueLayout([u8; abi::SHARED_SIZE]);

// SAFETY: an array of bytes has no padding and no invalid bit patterns.
unsafe impl Plain for LeaseMapValueLayout {}

/// A BPF map that holds only the leases, in the same layout as the map `shared` of the `xdp` and
/// `tc` data paths. The VIP fencing programs and the monitor process can therefore read the leases
/// in the same way for every data path.
#[derive(Debug)]
pub(crate) struct LeaseMap {
    fd: OwnedFd,
    leases: MappedArray<LeaseCell>,
}

impl LeaseMap {
    /// Creates the map, in which no group has a lease.
    ///
    /// # Errors
    /// The kernel does not let this process create BPF maps.
    pub(crate) fn new() -> io::Result<LeaseMap> {
        let fd =
            sys::create_map::<u32, LeaseMapValueLayout>("leases", sys::TYPE_ARRAY, 1, sys::FLAG_MMAPABLE)?;
        let leases = MappedArray::at_offset(fd.as_fd(), abi::LEASES_OFFSET, abi::LEASE_ARRAY_LEN)?;
        Ok(LeaseMap { fd, leases })
    }

    /// Returns the descriptor of the map.
    pub(crate) fn fd(&self) -> &OwnedFd {
        &self.fd
    }
}

impl EbpfSharedLeaseMemory for LeaseMap {
    fn cell(&self, index: usize) -> &AtomicLeaseWords {
        let words = self.leases.entry_words(index as u32).and_then(|words| words.as_array());
        words.expect("the lease map must have one `LeaseCell` of the right size for each group")
    }
}
