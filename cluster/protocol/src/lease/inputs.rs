//! The values that the Raft state machine hands to the lease state machine.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use komainu_proto::domain::{BackendId, GroupId, NodeId};
use komainu_state::api::HealthState;

use super::held_groups::GroupOwnerAssignment;
use crate::gossip::HistoryDigest;
use crate::raft::RaftId;

/// The contents of the store when the process started.
pub(crate) struct StoreAtStartup {
    pub(crate) raft_id: RaftId,
    /// The cluster that the store belongs to, or 0 if the store is empty.
    pub(crate) cluster_id: u64,
    /// The id of the log history.
    pub(crate) timeline: u64,
    /// The highest term in the store.
    pub(crate) term: u64,
    pub(crate) last_log_index: u64,
    /// See [`crate::raft::RestoredStore::abandoned_term`].
    pub(crate) abandoned_term: u64,
    pub(crate) write_count: u64,
    /// See [`crate::gossip::Heartbeat::state_copy_index`].
    pub(crate) state_copy_index: Option<u64>,
}

/// The part of the replicated state that leases depend on.
pub(crate) struct AppliedState<'a> {
    /// The log index up to which the state is applied.
    pub(crate) index: u64,
    /// Identifies the history up to `index`.
    pub(crate) history: Option<HistoryDigest>,
    pub(crate) assignments: BTreeMap<GroupId, GroupOwnerAssignment>,
    /// The groups that wait for a silent owner, each with its delay.
    pub(crate) failover_delays: BTreeMap<GroupId, Duration>,
    pub(crate) all_active_groups: Vec<GroupId>,
    pub(crate) drained: &'a [NodeId],
    /// The health states that have changed. `None` means that the backend was removed.
    pub(crate) changed_health: Vec<(BackendId, Option<HealthState>)>,
    /// The membership, unless it is certainly unchanged.
    pub(crate) membership: Option<AppliedMembership>,
}

/// The members of the cluster.
pub(crate) struct AppliedMembership {
    pub(crate) addresses: BTreeMap<NodeId, SocketAddr>,
    /// The newest replication format that each member is known to read.
    pub(crate) formats: BTreeMap<NodeId, u8>,
    /// The peers in the node file, which receive heartbeats like the members.
    pub(crate) configured_peers: BTreeMap<NodeId, SocketAddr>,
    pub(crate) voters: Vec<RaftId>,
    /// Whether no other node can hold a lease or vote.
    pub(crate) is_only_node: bool,
    /// Whether this node's settings let it enter standalone mode by itself.
    pub(crate) may_continue_alone: bool,
}
