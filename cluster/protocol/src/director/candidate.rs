//! A balancer that may own a group.

use komainu_proto::domain::NodeId;
use komainu_state::api::NodeFaults;

/// A node that is eligible to own a particular group.
#[derive(Clone, Copy, Debug)]
pub(super) struct OwnerCandidate {
    pub(super) node: NodeId,
    pub(super) faults: NodeFaults,
    /// Whether the node has been eligible for long enough to preempt a working owner.
    pub(super) is_stable_enough_to_preempt: bool,
    /// Whether the node's forwarding tables are recent enough for it to take a new group.
    pub(super) has_recent_forwarding_tables: bool,
}
