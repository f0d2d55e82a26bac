//! The engine thread and its packet sockets. They are the whole data path `af_packet`, and the slow
//! path of `xdp` and `tc`.
//!
//! | Module | Purpose |
//! |---|---|
//! | `sys`, `ring` | System calls and shared memory, with most of the `unsafe` code |
//! | `socket` | One packet socket on one interface |
//! | `offload` | NIC offload settings (ethtool) |
//! | `filter` | The socket filter that selects our frames |
//! | `stack_guard` | The tc filter that hides those frames from the host's network stack |
//! | `batch` | Outgoing frames and the final lease check |
//! | `neighbour_queue` | Frames that wait for neighbour resolution |
//! | `next_hops` | The engine's view of routes and neighbours |
//! | `announce` | Scheduled address announcements for each port |
//! | `membership` | Solicited-node multicast groups |
//! | `kernel_datapath` | The interface to an eBPF fast path |
//! | `lane` | [`AfPacketDataPath`] |
//! | `command`, `run` | The engine thread and the commands that it accepts |
//! | `event_backlog` | The limit on flow events, and the frames that wait for them |
//! | `flow_sync` | Requests for flow synchronisation |
//! | `early_fragments` | Fragments that wait for the first one of their packet |
//! | `held_replies` | Replies that wait for their flow in a handover |
//! | `ring_growth` | The size of each receive ring |
//! | `check` | Preflight checks |
//!
//! **Limit of the lease check.** Each frame's lease is checked directly before the system call that
//! sends it. If the machine is paused *during* that call, it sends the rest of the batch, at most
//! 64 frames, when it resumes. Announcements and ARP/ND replies are affected only if they are part
//! of that batch.

mod announce;
mod batch;
pub(crate) mod check;
mod command;
mod early_fragments;
mod event_backlog;
mod filter;
mod flow_sync;
mod generated_frames;
mod held_replies;
pub(crate) mod kernel_datapath;
pub(crate) mod lane;
mod membership;
mod neighbour_queue;
pub(crate) mod next_hops;
mod offload;
mod punt_rounds;
mod queue_delay;
pub(crate) mod ring;
mod ring_growth;
mod run;
mod socket;
mod stack_guard;
pub(crate) mod sys;

pub use self::check::has_capability;
pub use self::lane::AfPacketDataPath;
pub use self::offload::{OffloadSettings, disable_lro, is_lro_enabled};
pub use super::config::{AfPacketConfig, DEFAULT_RING_SLOTS, OptionalInterfaces};
pub use super::finding::{PreflightFinding, Severity};
