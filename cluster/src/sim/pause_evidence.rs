//! The information from which a simulated machine can detect that it was paused together with its
//! clock.

use std::collections::BTreeMap;

use super::time::SimTime;
use crate::time::Instant;

/// The pause detection state of one machine. See [`super::undetected_pause`].
#[derive(Debug, Default)]
pub struct PauseDetectionState {
    /// A pause that the machine cannot have detected yet, because no heartbeat has revealed it.
    pub(super) undetected_pause: Option<MachinePause>,
    /// The latest heartbeat timestamp that each peer process has echoed back to this machine. Each
    /// is stored with the peer's own clock value at that time.
    pub(super) echoed_timestamps_by_peer: BTreeMap<u64, (Instant, Instant)>,
    /// Pause detection ignores an echoed heartbeat timestamp that is older than this time.
    pub(super) ignore_timestamps_before: Instant,
    /// Whether the heartbeat that was just read proves the pause.
    pub(super) pause_detected: bool,
}

/// A pause of a machine and its clock. Consecutive pauses count as one if the machine detected none
/// of them in between.
#[derive(Clone, Copy, Debug)]
pub(super) struct MachinePause {
    /// The newest term that the process knew when it was halted.
    pub(super) raft_term_at_pause: u64,
    /// The simulated time at which the machine last resumed.
    pub(super) resumed_at: SimTime,
}
