//! The flow table that the eBPF program and the engine share, and the events that keep the two in
//! sync.
//!
//! A *record* is the part of a flow that both share. The engine adds an *entry* of its own
//! ([`crate::flow::FlowEntry`]), and the flow cache has entries too.

pub(super) mod background;
mod blocks;
mod by_tuple;
mod cache_entries;
pub(crate) mod cache_size;
mod closed_ports;
mod deferred_free;
pub(crate) mod event_rings;
pub(crate) mod flow_cache;
pub(crate) mod flow_events;
mod grants;
mod growth;
pub(crate) mod growth_stage;
pub(crate) mod index;
pub(crate) mod pool;
pub(crate) mod returning_clients;
mod shared_records;
pub(crate) mod table;

pub use self::flow_cache::EbpfFlowTableWriter;
pub use self::flow_events::FlowEventConsumer;
pub use self::growth_stage::FlowTableGrowthStatus;
