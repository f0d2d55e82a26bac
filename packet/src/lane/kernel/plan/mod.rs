//! Writes a forwarding plan into the BPF maps.

pub(crate) mod arena;
mod flow_creation;
mod network_trees;
mod plain_services;
mod service_tags;
mod snat_sources;
mod vip_table;
pub(crate) mod writer;

pub use self::network_trees::NetworkTreeWriter;
pub use self::writer::{BackendDestination, ForwardingPlanInstallResult, PlanSnapshot, PlanWriter};
