//! The admin API, `komainu.admin.v1`, served on the local socket and optionally over mutual TLS.
//!
//! [`transport`] accepts a call and identifies the caller. A change goes through [`review`] to the
//! leader. [`status`] serves a read from this node's view, with counters and flows that [`query`]
//! fetches from the group owners.
//!
//! Each module may use only those below it in this table.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`transport`] | Serves the calls as gRPC and as JSON, and the queries of other nodes. |
//! | `dns_provider` | Tests and stores the provider for the DNS challenge. |
//! | `signing_requests` | Creates and lists certificate signing requests. |
//! | [`certificates`], `certificate_preview`, [`acme_orders`] | Manage TLS certificates and ACME orders. |
//! | [`users`], [`logins`], `revocations` | Manage console users, login methods and revoked admin certificates. |
//! | `alerts`, `secrets` | Manage alert receivers, and export data for backups. |
//! | [`clients`], [`client_blocks`] | Follow, reset and block a client. |
//! | `address_lists` | Reads and changes address lists, and finds the clients that a change shuts out. |
//! | `deployments` | Guards drains, and verifies returning backends. |
//! | [`conflicts`] | Lists the states that conflict with the active one. |
//! | `downgrade` | Checks whether an earlier release can read the files of every node. |
//! | `support` | Collects the support file from all nodes. |
//! | [`visit`] | Visits sites, and names the cause and the remedy of a fault. |
//! | [`review`] | Authorises, validates, previews, tries and commits a change. |
//! | [`status`] | Reports warnings, nodes, backends, connections and the history. |
//! | [`manager_contacts`] | Records when the managers of groups last called. |
//! | `manager_status` | Asks the nodes when they last heard from the managers. |
//! | [`client_release`] | Adapts the configuration to the commands of earlier releases. |
//! | [`query`] | Queries other nodes for data that is not replicated. |
//! | [`roles`], [`password_masking`], [`token_masking`] | Decide which calls a role may make, and hide secrets from viewers. |
//! | [`context`], [`errors`] | Provide the calls' dependencies, and convert errors to gRPC statuses. |

pub mod acme_orders;
mod address_lists;
mod alerts;
mod certificate_preview;
pub mod certificates;
pub mod client_blocks;
pub mod client_release;
pub mod clients;
pub mod conflicts;
pub mod context;
mod deployments;
mod dns_provider;
mod downgrade;
pub mod errors;
mod hand_back;
pub(crate) mod holders;
mod login_test;
pub mod logins;
pub mod manager_contacts;
mod manager_status;
pub mod password_masking;
pub mod query;
pub mod review;
mod revocations;
pub mod roles;
mod rotation;
pub mod secrets;
pub mod service_maintenance;
mod signing_requests;
pub mod status;
mod support;
pub mod token_masking;
pub mod transport;
pub mod users;
pub mod visit;
mod visitor_paths;

pub use context::Context;
pub use status::{backend_machines, no_backend, ownership};
pub use transport::listen::{Listeners, ServeError};
pub use transport::peer_queries::{NodeQueryHandler, answer_query};
pub use transport::{rest, service};
