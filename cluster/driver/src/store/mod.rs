//! Durable storage of a node's votes, Raft log and snapshots.
//!
//! [`SledStore`] stores them on disk. [`MemoryStore`] is for tests and simulations, and can lose
//! unsynced writes. If a store cannot be opened or fails its integrity check, [`open`] moves it
//! aside and never deletes it. The node then starts empty and rejoins as a new Raft member. Whole
//! copies of the state are kept beside the store, for the case that no node has a usable store.

mod copies;
mod record;
mod release;
mod reserve;
mod sled;
#[cfg(test)]
mod tests;

pub use komainu_protocol::store::{MemoryStore, Store, StoreError};
pub use komainu_state::store_creator::creator_node_id;

pub use self::copies::{
    has_last_good_state, last_good_state_format, save_last_good_state, unmerged_states_format,
};
pub use self::release::reject_newer_format;
pub use self::sled::{OpenedStore, QuarantinedStore, SledStore, open};
