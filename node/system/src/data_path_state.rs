//! Wraps the data path and tracks its state: the Raft log index of its forwarding tables, and each
//! group's forwarding deadline.

use std::sync::atomic::{AtomicU64, Ordering};

use komainu_packet::lane::SharedPacketDataPath;
use komainu_packet::lease::Lease;
use komainu_packet::plan::MAX_GROUPS;
use komainu_packet::time::BootTime;
use komainu_proto::domain::GroupId;

/// Wraps the data path, and records its leases and the version of its forwarding tables. It is
/// lock-free, because the heartbeat thread writes the leases and must never block.
pub struct DataPathState {
    data_path: SharedPacketDataPath,
    /// The Raft log index that the data path's tables correspond to.
    installed_raft_log_index: AtomicU64,
    /// The leases, indexed by `id % MAX_GROUPS` as in the data path.
    leases_by_group: Box<[AtomicGroupLease]>,
}

/// The lease of one VIP group, stored in atomics. `group` holds the group's ID plus 1, so that 0
/// can mark an unused slot.
#[derive(Debug, Default)]
struct AtomicGroupLease {
    group: AtomicU64,
    ownership_epoch: AtomicU64,
    forward_until: AtomicU64,
}

/// The time until which this node may forward for a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ForwardingLease {
    /// The group's ID.
    pub group: GroupId,
    /// The epoch of the lease.
    pub ownership_epoch: u64,
    /// The forwarding deadline, which may be in the past.
    pub forward_until: BootTime,
}

impl DataPathState {
    /// Wraps a data path that has no forwarding tables yet.
    pub fn new(lane: SharedPacketDataPath) -> Self {
        let cells = (0..MAX_GROUPS).map(|_| AtomicGroupLease::default()).collect();
        DataPathState { data_path: lane, installed_raft_log_index: AtomicU64::new(0), leases_by_group: cells }
    }

    /// Returns the data path.
    pub fn data_path(&self) -> &SharedPacketDataPath {
        &self.data_path
    }

    /// Returns the Raft log index of the installed forwarding tables. The value changes only after
    /// the new tables are active.
    pub fn installed_raft_log_index(&self) -> u64 {
        self.installed_raft_log_index.load(Ordering::Acquire)
    }

    /// Records that the forwarding tables for this Raft log index are active.
    pub fn set_installed_raft_log_index(&self, index: u64) {
        self.installed_raft_log_index.store(index, Ordering::Release);
    }

    /// Passes a lease to the data path and records its forwarding deadline.
    pub fn set_lease(&self, group: GroupId, lease: Lease) {
        self.data_path.set_lease(group.0, lease);
        let cell = &self.leases_by_group[group.0 as usize % MAX_GROUPS];
        let number = u64::from(group.0) + 1;
        if cell.group.load(Ordering::Relaxed) != number
            || cell.ownership_epoch.load(Ordering::Relaxed) != lease.ownership_epoch
        {
            // Clear the forwarding deadline first, so that a concurrent reader never sees the old
            // deadline together with the new group or epoch.
            cell.forward_until.store(0, Ordering::SeqCst);
            cell.group.store(number, Ordering::SeqCst);
            cell.ownership_epoch.store(lease.ownership_epoch, Ordering::SeqCst);
        }
        cell.forward_until.store(lease.forward_until.0, Ordering::SeqCst);
    }

    /// Returns the latest lease of every group that this node forwards for or has forwarded for.
    pub fn leases(&self) -> Vec<ForwardingLease> {
        let held = self.leases_by_group.iter().filter_map(|cell| {
            let group = cell.group.load(Ordering::SeqCst).checked_sub(1)?;
            let (epoch, until) =
                (cell.ownership_epoch.load(Ordering::SeqCst), cell.forward_until.load(Ordering::SeqCst));
            // Skip a lease that changed while it was being read. The next call returns it.
            let same = cell.group.load(Ordering::SeqCst) == group + 1
                && cell.ownership_epoch.load(Ordering::SeqCst) == epoch;
            let group = GroupId(u32::try_from(group).ok()?);
            same.then_some(ForwardingLease { group, ownership_epoch: epoch, forward_until: BootTime(until) })
        });
        held.collect()
    }

    /// Returns the latest forwarding deadline of all groups. After a handover, the node keeps
    /// running until this deadline to forward the packets that are still in flight.
    pub fn latest_forwarding_deadline(&self) -> BootTime {
        let until = self.leases_by_group.iter().map(|cell| cell.forward_until.load(Ordering::Relaxed));
        BootTime(until.max().unwrap_or(0))
    }
}
