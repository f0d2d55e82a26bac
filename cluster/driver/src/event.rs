//! Events that other threads and tasks send to the Raft thread.

use std::sync::Arc;
use std::time::Duration;

use komainu_proto::domain::NodeId;
use komainu_protocol::consensus::{Request, RequestError};
use komainu_protocol::pair::ProbeResult;
use komainu_state::CommandOutcome;
use komainu_state::api::SelfHealth;
use komainu_state::readiness::Readiness;
use raft::eraftpb::Message;
use tokio::sync::oneshot;

use crate::store::StoreError;

/// Capacity of the Raft thread's event queue. When the queue is full, Raft messages are dropped and
/// the leader retransmits them.
pub(super) const MAX_QUEUED_EVENTS: usize = 4096;

/// An input for the Raft thread.
pub(super) enum Event {
    /// A Raft message arrived from a peer.
    RaftMessage(Box<Message>),
    /// A request for the local Raft core, with its reply channel.
    Request(Request, oneshot::Sender<Result<CommandOutcome, RequestError>>),
    /// New health check results are queued; see [`super::observation_queue`].
    HealthResultsQueued,
    /// This node's eligibility to own a group was updated.
    SelfHealth(SelfHealth),
    /// This node's readiness for each group was updated.
    Readiness(Arc<Readiness>),
    /// All writes up to this sequence number are on disk, or a write failed.
    WriteCompleted(Result<u64, StoreError>),
    /// A test write has completed or failed.
    DiskTested(Result<(), StoreError>),
    /// The message stream to a node failed.
    PeerUnreachable(NodeId),
    /// An operator forces this node into standalone mode.
    ForceStandalone(String, oneshot::Sender<Result<CommandOutcome, RequestError>>),
    /// An operator prepares a downgrade, which the store's obsolete contents would prevent.
    CompactStore,
    /// A probe of the service network completed.
    ProbeCompleted(ProbeResult),
    /// Another node's process has exited.
    PeerDied(NodeId),
    /// The heartbeat thread stalled for this long. It leaves the logging to the Raft thread,
    /// because logging may block.
    HeartbeatStalled(Duration),
    /// This machine and its clock were paused for this long.
    MachinePaused(Duration),
    /// The heartbeat thread has seen a change that the Raft thread must act on.
    Wakeup,
    /// Hand over all groups and the leadership, then reply.
    StepDown(oneshot::Sender<()>),
    /// Hand over this node's VIP groups and Raft leadership to other nodes, then stop the Raft
    /// thread.
    Stop,
}
