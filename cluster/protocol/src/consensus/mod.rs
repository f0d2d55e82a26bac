//! The consensus logic of a node as a synchronous state machine, without sockets, clock, tasks,
//! disk or randomness of its own.
//!
//! The logic is split in two, because heartbeats must never be delayed. The heartbeat thread drives
//! [`LeaseStateMachine`] (heartbeats, leases, promises). The Raft thread drives [`RaftStateMachine`] (Raft,
//! ownership decisions, membership). Shared data lives in `LeaseStateMachine` behind a mutex
//! ([`RaftStateMachine::lease_core`]). `RaftStateMachine` holds that mutex only briefly, and never while it
//! encodes, applies or waits.
//!
//! ```text
//! heartbeat thread:  lock { lease_core.handle_*; execute each lease_core.poll_output() }
//!                      -> data path, UDP, wake-up for the Raft thread
//! Raft thread:       core.handle_*; execute each core.poll_output()
//!                      -> UDP, gRPC, store thread (fsync, then core.handle_persisted(n))
//!                    sleep until a message, a request, core.next_deadline() or a wake-up
//! ```
//!
//! In each round, the Raft thread calls the `handle_*` methods and `request`, then
//! [`RaftStateMachine::poll_output`] until it returns `None`, then [`RaftStateMachine::next_deadline`]. After a
//! wake-up or a deadline it calls [`RaftStateMachine::handle_timeout`]. It should wake the heartbeat thread
//! after each round that changed anything, because new grants and releases wait in `LeaseStateMachine`
//! until that thread runs.
//!
//! # Role in the safety argument
//!
//! [`crate::lease`] explains why a group never has two owners. This module upholds these parts of
//! that argument:
//!
//! - **Promise rule.** Vote requests and campaigns reach Raft only after this node's promise has
//!   expired, and every new term is reported to `LeaseStateMachine` (`campaign`).
//! - **Membership rule.** The quorums before and after a change of the voters overlap, and the voters
//!   change at most once per minimum election timeout (`membership`).
//! - **Epoch rule.** A leader may grant only after the first entry of its term is applied
//!   (`raft_core`).
//! - **Transfer rule.** `MsgTimeoutNow` is sent only after the leader has retired (`transfer`).
//! - **One leader per term.** A vote is on disk before it is sent or counted (`disk`, `votes`).
//!
//! # Submodules
//!
//! | module | responsibility |
//! |---|---|
//! | `replica`, `disk` | the local log, the state that results from it, and pending writes |
//! | `campaign`, `election`, `votes` | when to campaign, and which votes to grant |
//! | `leadership` | the leader's own proposals and its followers' progress |
//! | `idle` | longer sleeps and fewer Raft heartbeats while the cluster is quiet |
//! | `transfer`, `disk_latency` | leadership transfer |
//! | `membership` | admitting, promoting and removing nodes |
//! | `voters` | which members vote |
//! | `disk_watch` | testing the disk, and continuing without it |
//! | `local_health` | an owner's health check results that cannot be committed |
//! | `quorum_loss` | running peers that cannot form a quorum |
//! | `lost_entries` | a follower whose log lacks entries that it once acknowledged |
//! | `requests` | client requests that wait for their result |
//! | `health_states`, `initial_health` | the replicated health states of backends |
//! | `bootstrap` | bootstrapping a new cluster |
//! | `standalone`, `pair_status` | entering and leaving standalone mode |
//! | `network_check` | the check that a balancer passes before it serves alone |
//! | `new_timeline` | the first state of standalone mode, and the preparation of its snapshot |
//! | `backend_loss` | the groups that a balancer without members and backends must not serve |
//! | `silent_proxies` | when the proxy of an unreachable balancer is marked down |
//! | `state_copies` | copies of the state outside the log, and offering them to the leader |
//! | `divergence` | logs that have diverged on one timeline, after a restore from backup |
//! | `recovery` | continuing when too few stores are left for a quorum |

mod api;
mod backend_loss;
mod bootstrap;
mod busy_records;
mod campaign;
mod disk;
mod disk_latency;
mod disk_watch;
mod divergence;
mod election;
mod health_states;
mod idle;
mod initial_health;
mod leadership;
mod local_health;
mod lost_entries;
mod membership;
mod network_check;
mod new_timeline;
mod pair_status;
mod quorum_loss;
mod raft_core;
mod recovery;
mod replica;
mod requests;
mod silent_proxies;
mod standalone;
mod state_copies;
mod transfer;
mod voters;
mod votes;

pub use api::{ClockReading, Output, PendingRequestId, RaftTransport, Request, RequestError};
pub use pair_status::{OnlyVoterObstacle, TwoNodeClusterStatus};
pub use raft_core::RaftStateMachine;
pub use replica::StartError;
pub(crate) use voters::votes_can_move;

pub use crate::config::{Config, Peer};
