//! The admin API, `komainu.admin.v1`, served on the local socket and optionally over mutual TLS.
//!
//! [`listen`] accepts a connection, and [`service`] identifies the caller and checks the caller's
//! role. A change goes through [`changes`] to the leader. A read is served from this node's view,
//! with counters and flows that [`query`] fetches from the group owners.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`listen`], [`tls_listener`] | Open the sockets, and authenticate remote clients. |
//! | [`service`], [`rest`] | Serve the calls as gRPC and as JSON. |
//! | [`context`], [`errors`] | Provide the calls' dependencies, and convert errors to gRPC statuses. |
//! | [`roles`], `custom_rules`, `exposure` | Decide what each role may do. |
//! | [`password_masking`], [`token_masking`] | Hide password hashes and tokens from viewers. |
//! | [`changes`], `history` | Validate and propose changes, and look up revisions. |
//! | `address_in_use`, `size_limits` | Check new addresses and the size of a configuration. |
//! | `separate_subnets` | Reject settings that need balancers in a common subnet. |
//! | `drains` | Decide whether every proxy has applied a drain. |
//! | `disruption`, `access_control_warnings`, [`no_backend`], `check_trial` | Warn about the effects of a change. |
//! | [`status`], `multi_vip_status`, [`ownership`], [`warnings`], `maintenance` | Build the response to `Status`. |
//! | [`node`], [`backend_machines`], `flows`, [`query`] | Report on nodes, backend machines and connections. |
//! | [`report`], [`recorder`], `outages` | Query and write the event history. |
//! | [`certificates`], `certificate_preview`, [`acme_orders`] | Manage TLS certificates and ACME orders. |
//! | [`users`], `revocations` | Manage console users and revoked admin certificates. |
//! | `alerts`, `secrets` | Manage alert receivers, and export data for backups. |

mod access_control_warnings;
pub mod acme_orders;
mod address_in_use;
mod alerts;
pub mod backend_machines;
mod certificate_preview;
pub mod certificates;
pub mod changes;
mod check_trial;
pub mod context;
mod custom_rules;
mod disruption;
mod drains;
pub mod errors;
mod exposure;
mod flows;
mod history;
pub mod listen;
pub(crate) mod maintenance;
mod multi_vip_status;
pub mod no_backend;
pub mod node;
mod outages;
pub mod ownership;
pub mod password_masking;
mod pause_outages;
pub mod query;
pub mod recorder;
pub mod report;
pub mod rest;
mod restart_outages;
mod revocations;
pub mod roles;
mod secrets;
mod separate_subnets;
pub mod service;
mod size_limits;
pub mod status;
pub mod tls_listener;
pub mod token_masking;
pub mod users;
pub mod warnings;

pub use context::{Context, FlowSyncProgressFn};
pub use listen::{Listeners, ServeError};
pub use query::NodeQueryHandler;

#[cfg(test)]
mod tests;
