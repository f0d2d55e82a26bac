//! Computes the first log index and the base epoch of a timeline. A timeline is the branch of the
//! Raft log that a node starts in standalone mode (see [`crate::pair`]).

/// The number of low bits in a Raft log index. The low bits count the entries within one timeline
/// (a branch of the log history). The high bits identify the timeline.
const LOG_INDEX_BITS_PER_TIMELINE: u32 = 32;
/// The number of low bits in an ownership epoch that count owner changes. The high bits identify
/// the timeline, a branch of the Raft log history. Few bits suffice because owners rarely change
/// during a partition, and small numbers keep heartbeats short.
const OWNERSHIP_EPOCH_BITS_PER_TIMELINE: u32 = 12;

/// Returns the first Raft log index of a timeline, the branch of the log history that a node starts
/// in standalone mode.
pub(crate) fn timeline_start_log_index(timeline: u64) -> u64 {
    timeline << LOG_INDEX_BITS_PER_TIMELINE
}

/// Returns the base ownership epoch of a timeline. All epochs in the timeline are greater than this
/// value. A timeline is the branch of the Raft log history that a node starts when it enters
/// standalone mode.
pub(crate) fn timeline_start_ownership_epoch(timeline: u64) -> u64 {
    timeline << OWNERSHIP_EPOCH_BITS_PER_TIMELINE
}
