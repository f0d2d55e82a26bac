//! Leases, promises and grants. This module decides when a node may answer for the
//! addresses of a VIP group.
//!
//! # Terms
//!
//! - A *heartbeat* ([`crate::gossip::Heartbeat`]) is the datagram that every node sends to every other node at a
//!   fixed interval, or less often in a quiet cluster ([`crate::gossip::pacing`]). It carries its send time on the
//!   sender's clock, the *timestamp*.
//! - The *leader lease* is the period in which no other Raft leader can be elected.
//! - A *grant* is the leader's permission for a node to answer for a group until a deadline. The
//!   node writes that deadline into its data path as the group's *lease*.
//! - A *promise* is a voter's commitment not to help elect another leader for some time.
//! - An *epoch* is a replicated counter that increases whenever a group is assigned.
//! - An *instance* is the random number that identifies one process of a node.
//!
//! # Safety argument: a group never has two owners
//!
//! `L` is the lease duration, `E_min` the minimum election timeout, and `ρ` the bound on clock
//! drift. Clocks are never assumed to be synchronised, and datagrams may be lost, delayed,
//! duplicated or reordered. Comments that begin with "Safety" name the rule that the code next to
//! them upholds. The simulation checks the argument by disabling one
//! [`SafetyRule`](komainu_state::rules::SafetyRule) at a time.
//!
//! - **Timing rule.** `L·(1+ρ) < E_min·(1−ρ)`. So `L` on the slowest clock ends before `E_min` on
//!   the fastest clock ([`komainu_state::timing`]). A leader and a voter with different settings both use
//!   the shorter `L` and the shorter `E_min` ([`crate::gossip::peer_timing`]).
//! - **Promise rule.** A voter that accepts a leader's heartbeat does not vote, pre-vote or
//!   campaign for `E_min` from the *arrival* of that heartbeat. A restart erases its promises, so it
//!   also waits after it starts, for its own `E_min` and for that of its previous process. It also
//!   waits until its own leader lease has expired. Once it has reached a term, it acknowledges no
//!   heartbeat of a lower term ([`follower`]).
//! - **Quorum rule.** The leader lease lasts for `L` from the *sending* of the newest heartbeat
//!   that a quorum of voters has acknowledged in the current term ([`leader`]).
//! - **Membership rule.** The voters change by one node at a time or through a joint configuration,
//!   and at most once per `E_min`. So the quorum behind a valid leader lease overlaps every quorum
//!   that can elect a leader ([`crate::consensus::membership`]).
//! - **Grant rule.** A leader grants only the remainder of its leader lease. The grant is shortened
//!   for drift and counts from an earlier timestamp of the grantee's own process, so network delay
//!   can only shorten it ([`leader`], [`crate::gossip::peers`]).
//! - **Epoch rule.** A leader grants nothing until the first log entry of its term is applied, and
//!   then grants a group only to its replicated owner. A node uses a grant only for the epoch that
//!   is assigned to it ([`leader`], [`held_groups`]).
//! - **Release rule.** A leader reassigns a group only after it has stopped granting the group, and
//!   the last grant has expired or the owner has released it. A release is final for its epoch, and
//!   reaches the owner's data path before the owner reports it ([`crate::director`],
//!   [`held_groups`], [`output`]).
//! - **Transfer rule.** A leadership transfer lets its target win an election despite promises. So
//!   the leader first waits until only the target can hold a grant, and grants nothing to other
//!   nodes for the rest of the term ([`crate::consensus::transfer`]).
//! - **Data path rule.** The data path compares the lease with the clock for every packet. A lease
//!   therefore expires on time even if this code stalls.
//!
//! **Across terms.** A new leader needs the vote of at least one node that acknowledged the
//! heartbeat behind the old leader lease (quorum and membership rules). That heartbeat arrived
//! after it was sent, so the voter's promise outlasts the old leader lease (promise and timing
//! rules) and the grants made under it (grant rule). So every older grant has expired when a new
//! leader is elected, and the new leader may assign groups immediately. After a leadership
//! transfer, older grants may remain, but the new leader holds them itself (transfer rule).
//!
//! **Within a term.** There is one leader. It knows the current owner of each group (epoch rule)
//! and every grant that it has made, and it waits for the old owner to stop before it assigns a new
//! one (release rule).
//!
//! A death notice ends these waits early; [`death_notice`] explains why that is safe. The argument
//! covers *answering* for a group's addresses. A former owner may still *forward* packets that reach
//! it ([`held_groups`]), and so may every balancer of an `all_active` group ([`all_active`]).
//!
//! ## Assumptions
//!
//! - Clocks keep running. A paused virtual machine violates this; [`pause`] detects it and describes
//!   the remaining risk.
//! - A node's store keeps what was written, and only one process uses a node id. Restored backups
//!   and cloned machines violate this; [`crate::gossip::identity_conflicts`] detects them.
//! - Leaders are elected by a quorum. Standalone mode deliberately gives this up; [`crate::pair`]
//!   describes the evidence that replaces the quorum.
//!
//! # Driving the state machine
//!
//! [`LeaseStateMachine`] is a synchronous state machine without sockets, clock or randomness, and it must
//! never block. The heartbeat thread takes the lock and calls any of the `handle_*` methods
//! and [`LeaseStateMachine::update_local_status`]. Under the same lock it calls [`LeaseStateMachine::poll_output`] until that returns `None`,
//! **executing each output before it polls the next one**, and does the same with
//! [`LeaseStateMachine::poll_tenure_change`]. It then sleeps until
//! [`LeaseStateMachine::next_deadline`], a datagram or a wake-up. The Raft thread takes the same lock
//! through [`crate::consensus::RaftStateMachine`] and never holds it during I/O.
//!
//! ```text
//!   ┌────────────────────────────────┐      start_leading      ┌───────────────────────────────┐
//!   │ following                      │────────────────────────▶│ leading                       │
//!   │ accepts heartbeats of a leader │                         │ the leader lease lasts L from │
//!   │ whose term is not outdated;    │◀────────────────────────│ the newest heartbeat that a   │
//!   │ each one renews the promise    │  stop_leading, or a     │ quorum acknowledged           │
//!   └────────────────────────────────┘  higher term            └───────────────┬───────────────┘
//!                                                                              │ suspend_grants_except
//!                                                              ┌───────────────▼───────────────┐
//!                                                              │ retired for the rest of the   │
//!                                                              │ term: only the successor      │
//!                                                              │ receives grants               │
//!                                                              └───────────────────────────────┘
//! ```
//!
//! # Submodules
//!
//! | module | responsibility |
//! |---|---|
//! | [`follower`] | the leader that this node follows, and this node's promises |
//! | [`leader`] | the leader lease and the grants made under it |
//! | [`held_groups`] | the groups that the data path may answer for, and their leases |
//! | [`tenure`] | whether this node has a group, for its hooks and the host's addresses |
//! | [`all_active`] | forwarding for `all_active` groups |
//! | [`pause`] | detection of a machine that was paused together with its clock |
//! | [`death_notice`] | the death notice that is sent when this process exits |
//! | [`inputs`] | the values that the Raft thread passes in |
//! | [`output`] | the actions that the heartbeat thread executes |

#![allow(rustdoc::private_intra_doc_links, reason = "the safety argument names the code of each rule")]

pub mod all_active;
mod death_notice;
mod follower;
mod held_groups;
mod inputs;
mod leader;
mod machine;
mod output;
mod pause;
mod shared;
mod tenure;

pub use death_notice::{DEATH_NOTICE_MAX_BYTES, DeathNotice, PreparedDeathNotice};
pub use held_groups::GroupOwnerAssignment;
pub(crate) use inputs::{AppliedMembership, AppliedState, StoreAtStartup};
pub use komainu_state::ownership::GroupOwnership;
pub use machine::views::{HeldLeases, LeaderStatus};
pub use machine::{HeartbeatIgnoreReason, LeaseStateMachine};
pub use output::Output;
pub use shared::{LeaseAccess, LeaseGuard, SharedLease};
pub use tenure::{GroupTenure, TenureChange, TenureEnd};
