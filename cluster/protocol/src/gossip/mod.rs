//! Heartbeats, and what they tell about the nodes. Nothing here grants or ends a lease. The
//! [lease state machine](crate::lease) feeds this layer, and decides from it.
//!
//! | module | responsibility |
//! |---|---|
//! | [`local_node`] | the data about this node that every heartbeat carries |
//! | [`peers`] | the other nodes and their latest heartbeats |
//! | [`contact`], [`voting_report`] | which nodes could form a quorum |
//! | [`pacing`] | fewer heartbeats and wake-ups while nothing happens |
//! | [`peer_timing`] | working with nodes that have other timing settings |
//! | [`health_results`] | local health check results that differ from the replicated health states |
//! | [`liveness`] | detection of stalled threads and of a broken disk |
//! | [`identity_conflicts`] | detection of cloned nodes and of nodes restored to an earlier state |
//! | [`rejected_peers`] | nodes whose heartbeats are rejected, and the reasons |
//! | [`timeline`] | heartbeats from nodes that diverged in standalone mode |
//! | [`standing`] | which side leads when two timelines meet |
//! | [`rivals`] | a node that serves another timeline and cannot hear this node |

#![allow(rustdoc::private_intra_doc_links, reason = "the table names the submodules")]

pub(crate) mod attendance;
pub(crate) mod contact;
pub(crate) mod health_results;
pub(crate) mod heartbeat;
pub(crate) mod identity_conflicts;
pub(crate) mod limits;
pub(crate) mod liveness;
pub(crate) mod local_node;
pub(crate) mod pacing;
pub(crate) mod peer_address;
pub(crate) mod peer_timing;
pub(crate) mod peers;
pub(crate) mod rejected_peers;
mod reported_changes;
pub(crate) mod rivals;
pub(crate) mod standing;
pub(crate) mod timeline;
mod tracker;
pub(crate) mod voting_report;

pub use contact::{Attendance, VoteObstacle};
pub use heartbeat::{
    HEARTBEAT_MAX_BYTES, Heartbeat, HeartbeatAck, HeartbeatError, HistoryDigest, LeaderContactDeadline,
    MAX_GROUPS_PER_LIST, MAX_HEALTH_CHECK_RESULTS, ReceiverProcessAndStoreIds,
};
pub use limits::MAX_PEERS;
pub use local_node::LocalStatus;
pub(crate) use local_node::StoreStatus;
pub use peers::PeerView;
pub use rejected_peers::DecryptFailure;
pub(crate) use rejected_peers::ForeignActivity;
pub use standing::{Standing, StandingReport};
pub use tracker::Gossip;
pub use voting_report::VotingReport;
