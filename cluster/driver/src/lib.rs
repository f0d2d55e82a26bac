//! The I/O layer around the lease and Raft state machines: threads, sockets, disk and clock.
//!
//! | thread | owns | may block on |
//! |---|---|---|
//! | heartbeat thread | UDP socket, lease clock | only its socket and its next deadline |
//! | Raft thread | Raft core | only its next event |
//! | store thread | store | the disk |
//! | tokio tasks | gRPC server and streams to peers | the network |
//!
//! A panic in one of the three threads aborts the process, because a crash causes a failover while
//! a partly working node causes an outage.

mod client;
mod clock;
pub mod connections;
mod critical_threads;
pub mod death_notice;
mod downgrade;
mod event;
mod event_queue;
mod handle;
mod heartbeat_thread;
mod last_good_writer;
mod listener;
mod lock;
mod lock_out;
pub mod node_names;
mod observation_queue;
pub mod own_ports;
mod priority_mutex;
mod promise_file;
mod raft_thread;
mod server;
mod settings;
mod stalls;
mod start;
pub mod store;
mod streams;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod transport_tests;
mod view;
mod view_builder;
mod view_readiness;
mod waker;
mod wire;
mod writer;

pub use critical_threads::enable_realtime_scheduling;
pub use downgrade::DowngradeObstacle;
pub use handle::{ClusterHandle, ProposeError, QueryError};
pub use settings::{BackupHeartbeatPath, ClusterNodeSettings, PairSettings, PeerQueryHandler, StartError};
pub use stalls::{RecentStall, StallStats};
pub use start::start;
pub use view::{ClusterView, LeaseView, MemberView, QuorumKind};
