//! Computes the first log index, the base epoch and the group IDs of a timeline. A timeline is the branch of
//! the Raft log that a node starts in standalone mode (see `komainu_protocol::pair`).

/// The number of low bits in a Raft log index. The low bits count the entries within one timeline
/// (a branch of the log history). The high bits identify the timeline.
const INDEX_BITS_PER_LOG_BRANCH: u32 = 32;
/// The number of low bits in an ownership epoch that count owner changes. The high bits identify
/// the timeline, a branch of the Raft log history. Few bits suffice because owners rarely change
/// during a partition, and small numbers keep heartbeats short.
const EPOCH_BITS_PER_LOG_BRANCH: u32 = 12;
/// The number of group IDs that each timeline has to itself. It is odd, so that the first groups of nearby
/// timelines also differ in the low byte of their IDs, which selects the lease and the proxy's address.
const GROUP_IDS_PER_LOG_BRANCH: u64 = 9;
/// The highest base of group IDs. The largest heartbeat has room only for IDs of two bytes, which end at 16,383.
const MAX_BASE_GROUP_ID: u64 = 15_000;

/// Returns the first Raft log index of a timeline, the branch of the log history that a node starts
/// in standalone mode.
pub(crate) fn log_branch_start_index(timeline: u64) -> u64 {
    timeline << INDEX_BITS_PER_LOG_BRANCH
}

/// Returns the base ownership epoch of a timeline. All epochs in the timeline are greater than this
/// value. A timeline is the branch of the Raft log history that a node starts when it enters
/// standalone mode.
pub fn log_branch_base_ownership_epoch(timeline: u64) -> u64 {
    timeline << EPOCH_BITS_PER_LOG_BRANCH
}

/// Returns the number after which the IDs of a timeline's new groups begin.
pub fn log_branch_base_group_id(timeline: u64) -> u32 {
    timeline.saturating_mul(GROUP_IDS_PER_LOG_BRANCH).min(MAX_BASE_GROUP_ID) as u32
}

/// Returns the timeline that a Raft log index belongs to.
pub fn timeline_of_index(index: u64) -> u64 {
    index >> INDEX_BITS_PER_LOG_BRANCH
}

/// Returns the timeline that an ownership epoch belongs to.
pub fn timeline_of_epoch(epoch: u64) -> u64 {
    epoch >> EPOCH_BITS_PER_LOG_BRANCH
}

/// Returns whether the group has had no change of owner since the timeline of `epoch` began.
pub fn is_base_epoch(epoch: u64) -> bool {
    epoch == log_branch_base_ownership_epoch(timeline_of_epoch(epoch))
}
