//! The stalls of a node. Each node records its own, because a new kind of replicated event would keep the
//! previous release from reading the log.

use komainu_proto::diagnostics::EventData;
use komainu_state::{AUTOMATIC_CHANGE_AUTHOR, Event, EventKind};
use serde::{Deserialize, Serialize};

/// The number of stalls that a node keeps in memory and reports to the other nodes. Its files have all of them.
pub(crate) const MAX_RETAINED_STALLS: usize = 500;

/// A period in which a node's machine or daemon did not run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stall {
    /// The start in Unix milliseconds.
    pub at_ms: u64,
    pub duration_ms: u64,
    /// The node's name.
    pub node: String,
    /// The log index that the node had applied before the stall.
    pub log_index: u64,
}

impl Stall {
    pub(crate) fn to_event(&self) -> Event {
        let data = EventData::NodeStalled { duration_ms: self.duration_ms };
        Event::new(self.log_index, self.at_ms, AUTOMATIC_CHANGE_AUTHOR, EventKind::Member, &self.node, data)
    }
}
