//! The admin API, `komainu.admin.v1`, served on the local socket and optionally over mutual TLS.
//!
//! [`listen`] accepts a connection, and [`service`] identifies the caller and checks the caller's
//! role. A change goes through [`changes`] to the leader. A read is served from this node's view,
//! with counters and flows that [`query`] fetches from the group owners.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`listen`], [`tls_listener`] | Open the sockets, and authenticate remote clients. |
//! | [`service`], [`retry_after`] | Serve the calls as gRPC and as JSON. |
//! | [`context`], [`errors`] | Provide the calls' dependencies, and convert errors to gRPC statuses. |
//! | [`roles`], `custom_rules`, `exposure` | Decide what each role may do. |
//! | [`logins`], [`tokens`] | Hide password hashes and tokens from viewers. |
//! | [`changes`], `history` | Validate and propose changes, and look up revisions. |
//! | `address_in_use`, `site_size` | Check new addresses and the size of a configuration. |
//! | `separate_subnets` | Reject settings that need balancers in a common subnet. |
//! | `drains` | Decide whether every proxy has applied a drain. |
//! | `losses`, `protection`, [`no_backend`], `check_trial` | Warn about the effects of a change. |
//! | [`status`], `at_vips`, [`ownership`], [`warnings`], `maintenance` | Build the response to `Status`. |
//! | [`node`], [`machine`], `flows`, [`query`] | Report on nodes, backend machines and connections. |
//! | [`report`], [`recorder`], `outages` | Query and write the event history. |
//! | [`certificates`], `certificate_preview`, [`orders`] | Manage TLS certificates and ACME orders. |
//! | [`users`], `revocations` | Manage console users and revoked admin certificates. |
//! | `alerts`, `secrets` | Manage alert receivers, and export data for backups. |

mod address_in_use;
mod alerts;
mod at_vips;
mod certificate_preview;
pub mod certificates;
pub mod changes;
mod check_trial;
pub mod context;
mod custom_rules;
mod drains;
pub mod errors;
mod exposure;
mod flows;
mod history;
pub mod listen;
pub mod logins;
mod losses;
pub mod machine;
pub(crate) mod maintenance;
pub mod no_backend;
pub mod node;
pub mod orders;
mod outages;
pub mod ownership;
mod protection;
pub mod query;
pub mod recorder;
pub mod report;
pub mod rest;
mod revocations;
pub mod roles;
mod secrets;
mod separate_subnets;
pub mod service;
mod site_size;
pub mod status;
pub mod tls_listener;
pub mod tokens;
pub mod users;
pub mod warnings;

pub use context::{Context, FlowSyncProgressFn};
pub use listen::{Listeners, ServeError};
pub use query::NodeQueries;

#[cfg(test)]
mod tests;
