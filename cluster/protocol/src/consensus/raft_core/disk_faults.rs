//! Tests the disk, and bypasses it where [`crate::consensus::disk_watch`] allows that.

use std::time::Duration;

use komainu_proto::domain::NodeId;
use komainu_state::rules::SafetyRule;

use super::RaftStateMachine;
use crate::consensus::api::{ClockReading, Output};
use crate::consensus::standalone;
use crate::gossip::VoteObstacle;

/// The interval between two tests of the disk.
const DISK_TEST_INTERVAL: Duration = Duration::from_secs(10);
/// The disk is tested at least this often within the absence timeout.
const DISK_TESTS_PER_ABSENCE_TIMEOUT: u32 = 3;

impl RaftStateMachine {
    /// Records that the store has failed permanently. Unless this node bypasses its disk, it never
    /// again sends a message that depends on a write, and makes no more decisions as the leader.
    pub fn handle_store_failed(&mut self, now: ClockReading) {
        self.replica.now = now;
        self.replica.pending_writes.mark_store_failed();
        self.replica.update_store_status(|store| store.has_failed = true);
        self.run_until_idle();
    }

    /// Records the result of the test that [`Output::TestDisk`] started.
    pub fn handle_disk_test_result(&mut self, has_passed: bool, now: ClockReading) {
        self.replica.now = now;
        self.replica.disk.record_test_result(has_passed, now.monotonic);
        self.run_until_idle();
    }

    /// Returns whether this node does not wait for its disk, which cannot be written.
    pub fn bypasses_disk(&self) -> bool {
        self.replica.pending_writes.is_bypassed
    }

    /// Returns whether the write `seq` is on disk, or has bypassed the disk.
    pub fn is_write_complete(&self, seq: u64) -> bool {
        self.replica.pending_writes.last_persisted_seq >= seq
    }

    pub(super) fn test_disk_if_due(&mut self) {
        let replica = &mut self.replica;
        let is_suspect = || {
            let lease_core = replica.lease_core.lock();
            let cannot_write = |node: NodeId| {
                lease_core.gossip().attendance(node).obstacle == Some(VoteObstacle::CannotWrite)
            };
            replica.applied_state.members.iter().any(|m| cannot_write(m.node.id))
        };
        let interval =
            DISK_TEST_INTERVAL.min(replica.config.absence_timeout / DISK_TESTS_PER_ABSENCE_TIMEOUT);
        if !SafetyRule::DiskTest.is_disabled()
            && replica.disk.start_test_if_due(interval, is_suspect, replica.now.monotonic)
        {
            replica.outputs.push_back(Output::TestDisk);
        }
    }

    /// Judges the disk. While the node bypasses it, completes the pending writes, and returns whether
    /// there were any.
    pub(super) fn bypass_broken_disk(&mut self) -> bool {
        let replica = &mut self.replica;
        if replica.disk.update(&replica.pending_writes, replica.now.monotonic) {
            replica.update_store_status(|store| store.cannot_write = replica.disk.cannot_write());
        }
        let is_bypassed = replica.disk.cannot_write()
            && (replica.conf_state.voters == [replica.raft_id.0]
                || standalone::is_pair_preferring_availability(replica))
            && !SafetyRule::BypassDisk.is_disabled();
        if is_bypassed && !replica.pending_writes.is_bypassed {
            tracing::warn!("this node cannot write to data_dir, and continues in memory");
            // These changes may never reach a disk, so they must not be acknowledged.
            let lost = self.requests.abandon_commands();
            replica.fail_with_unknown_outcome(lost);
        }
        let writes = &mut replica.pending_writes;
        writes.is_bypassed = is_bypassed;
        let pending =
            Some(writes.last_submitted_seq).filter(|seq| is_bypassed && *seq > writes.last_persisted_seq);
        pending.inspect(|seq| self.complete_writes(*seq)).is_some()
    }
}
