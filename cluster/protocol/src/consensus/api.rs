//! The input and output types of [`super::RaftStateMachine`].

use std::net::SocketAddr;

use komainu_proto::domain::NodeId;
use komainu_state::api::NodeIdentity;
use komainu_state::time::Instant;
use komainu_state::{Command, CommandOutcome, Rejection};
use raft::eraftpb::{Message, Snapshot};

use crate::raft::{StateCopy, StoreWrite};

/// The current time on both the monotonic clock and the wall clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClockReading {
    /// `CLOCK_BOOTTIME`, on which all decisions are based.
    pub monotonic: Instant,
    /// Wall clock time in milliseconds since the Unix epoch. It is recorded for display only.
    pub unix_time_ms: u64,
}

/// The transport for a Raft message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RaftTransport {
    /// An encrypted UDP datagram, which may be lost. Used for votes and Raft heartbeats.
    Datagram,
    /// A gRPC stream, used for Raft log entries and snapshots. If delivery fails, call
    /// [`super::RaftStateMachine::handle_peer_unreachable`].
    Stream,
    /// The message is sent twice: as a UDP datagram and on the gRPC stream. The datagram usually
    /// arrives first, and the stream delivers the message if the datagram is lost. Short log
    /// entries and their acknowledgements are sent this way.
    DatagramAndStream,
}

/// Identifies a request, so that its result can be matched to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct PendingRequestId(pub u64);

/// A request to the leader.
#[derive(Clone, Debug, PartialEq)]
pub enum Request {
    /// Replicates and applies a command.
    Command(Box<Command>),
    /// Admits a node that is not in the leader's node file. The request is replicated, so it
    /// survives a client disconnect and a change of leader. It completes when the node is a member;
    /// the node votes only after catching up.
    Join {
        /// The node to admit.
        node: NodeIdentity,
        /// The requesting user, as recorded in the event log.
        requested_by: String,
    },
    /// Removes a node after moving its groups away. The request is replicated, and completes when
    /// the node has left the Raft configuration.
    Leave {
        /// The node to remove.
        node: NodeId,
        /// The requesting user, as recorded in the event log.
        requested_by: String,
    },
}

/// The reason why a request failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// The command was replicated but rejected. The state is unchanged.
    #[error(transparent)]
    Rejected(#[from] Rejection),
    /// This node is not the leader. Nothing was changed; send the request to the leader.
    #[error("this node is not the cluster leader{}", match leader { Some(n) => format!(" (the leader is node {})", n.0), None => ": the cluster currently has no leader".to_owned() })]
    NotLeader {
        /// The leader that this node follows.
        leader: Option<NodeId>,
    },
    /// The cluster is still being bootstrapped.
    #[error(
        "the cluster is not formed yet: {present} of {configured} configured nodes have joined, but a majority is needed"
    )]
    NotFormed {
        /// Number of voting members.
        present: usize,
        /// Number of nodes in the node file.
        configured: usize,
    },
    /// Too many requests are pending, or leadership is being transferred. Nothing was changed; try
    /// again.
    #[error("the leader is busy: try again")]
    Busy,
    /// The leader changed while the request was pending, so its outcome is unknown. Commands with a
    /// [`komainu_state::ProposalId`] are safe to send again.
    #[error(
        "the leader changed while the request was in progress; the change may or may not have been applied"
    )]
    OutcomeUnknown,
    /// The leader can no longer write to its Raft store. The leader makes no more decisions, and
    /// steps down if another node can lead.
    #[error("{0}")]
    StoreFailed(String),
    /// The request is not possible in the current state of the cluster.
    #[error("{0}")]
    InvalidState(String),
}

/// An action for the Raft thread. Call [`super::RaftStateMachine::poll_output`] until it returns `None`,
/// and execute the actions in order.
#[derive(Clone, Debug, PartialEq)]
pub enum Output {
    /// Sends a Raft message. All writes that the message depends on are already on disk.
    Send {
        /// The receiving node.
        to: NodeId,
        /// The destination of the stream.
        address: SocketAddr,
        /// The destination of the datagram, which can differ behind NAT.
        datagram_address: SocketAddr,
        /// Whether to send the message as a datagram, on the gRPC stream, or both.
        transport: RaftTransport,
        /// The message, whose `to` and `from` fields are Raft ids.
        message: Message,
    },
    /// Writes to the store. Call [`super::RaftStateMachine::handle_writes_persisted`] afterwards.
    Persist(StoreWrite),
    /// Passes a snapshot to [`crate::store::Store::prepare_snapshot`] after the queued writes. Nothing
    /// waits for this.
    PrepareSnapshot(Snapshot),
    /// Reports the result of a request.
    RequestDone {
        /// The request that has completed.
        ticket: PendingRequestId,
        /// The result of the request.
        result: Result<CommandOutcome, RequestError>,
    },
    /// The replicated state has changed. [`super::RaftStateMachine::applied_state`] returns the new state.
    StateChanged,
    /// Starts or stops probing the service network repeatedly. Pass each result to
    /// [`super::RaftStateMachine::handle_network_probe_result`].
    ProbeServiceNetwork {
        /// `true` starts probing and `false` stops it.
        enabled: bool,
    },
    /// Makes a synced test write after the queued writes. Pass the result to
    /// [`super::RaftStateMachine::handle_disk_test_result`].
    TestDisk,
    /// Replaces the last good state on disk. Nothing waits for this, and a newer state may overtake it.
    SaveLastGoodState(StateCopy),
}
