//! Connection tracking: a bounded flow table with two keys per flow, and the flow state machine.
//!
//! Most flows are never tracked. The table holds only the flows for which hashing alone would not
//! select the right backend (see `docs/internals/engine.md`).

mod entry;
mod index;
mod info;
mod key;
mod marks;
mod origin;
mod queues;
mod shared;
mod slab;
mod snat_pools;
mod state;
mod table;
mod wheel;

pub use self::entry::{Flow, FlowEntry, FlowId, NewFlow, StateChange, SyncStatus};
pub(crate) use self::index::{HashIndex, folded_multiply, hash_secrets};
pub use self::info::{FlowFilter, FlowInfo, FlowTrace};
pub use self::key::{BackendKey, FlowKey};
pub use self::marks::FlowMarks;
pub use self::origin::{FlowOrigin, Position, Segment, SynEffect, SynRelation};
pub use self::shared::{Publication, RecordPredicate, SharedFlowTable, SnatReservation};
pub(crate) use self::state::encoded_state_after_handshake;
pub use self::state::{
    CLOSED_TIMEOUT, Direction, HALF_CLOSED_TIMEOUT, IdleTimeouts, MAX_CONNECTION_RESET_DURATION,
    SYN_SENT_TIMEOUT, SegmentKind, State, TIME_WAIT_TIMEOUT, UDP_TIMEOUT_AFTER_RESPONSE, advance_flow_state,
    effect_of_syn,
};
pub use self::table::{ExpiryOutcome, FlowTable, InsertOutcome, MIN_IDLE_FOR_EVICTION, Reprieve, TableFull};
