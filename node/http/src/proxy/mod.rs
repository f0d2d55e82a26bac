//! Configures and supervises the HAProxy process that serves the services in the modes `http`
//! and `tcp`.
//!
//! `client → VIP → owner's data path → proxy on a balancer → backend`
//!
//! HAProxy calls a service a *backend* and a backend a *server*. Code that deals with HAProxy's
//! objects uses the names *pool* and *server* for them. HAProxy knows both by their internal names, which
//! survive a rename.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`model`] | Derives listeners, routes and pools from the replicated services. |
//! | [`config`] | Renders the model as a HAProxy configuration, including request validation and access rules. |
//! | [`routes`] | Renders the rules that select the service for a request. |
//! | [`passthrough`] | Renders the rules for TLS passthrough. |
//! | `persistence` | Renders the rules for sticky sessions. |
//! | [`stick_table`] | Implements source IP persistence, and keeps it over reloads and failovers. |
//! | [`limits`] | Limits the requests of each client, and keeps the counts over reloads and failovers. |
//! | `abandoned_requests` | Takes the requests of clients that have left out of the queue. |
//! | `script.lua` | Rewrites paths in responses, performs forward authentication, and lets requests wait. |
//! | [`files`] | Creates the files that the configuration refers to. |
//! | [`check`] | Checks a configuration before the cluster accepts it, with the help of [`ca_validation`] and `hash_cost`. |
//! | [`site_copy`] | Runs a short-lived process for the visit of one site. |
//! | [`supervisor`] | Starts, reloads and restarts the proxy. |
//! | `launch` | Opens the listening sockets and starts a process with them. |
//! | [`process`], [`confinement`] | Run HAProxy without privileges and with restricted file access. |
//! | `upgrade_detection`, [`version`] | Inspect the installed HAProxy and detect upgrades. |
//! | [`runtime_api`] | Talks to HAProxy's runtime API. |
//! | [`servers`], [`runtime_certificates`] | Update backends, certificates and ACME challenges without a reload. |
//! | `removed_routes` | Routes the requests for a removed service in an old process. |
//! | `maintenance` | Starts and ends the maintenance of a service without a reload. |
//! | `blocked_clients` | Blocks and unblocks clients without a reload. |
//! | `address_lists`, `address_list_updates` | Look clients up in address lists, and replace those without a reload. |
//! | `renames` | Translates between current and internal names. |
//! | `hash_ring` | Predicts the server that a hash scheduler selects for a client. |
//! | [`statistics`] | Collects statistics for each backend. |
//! | [`response_times`], [`recent_requests`] | Time a sample of the requests, and keep the latest ones. |
//! | [`network`] | Installs the addresses and routes between the data path and the proxy. |
//! | [`certificate`], [`chain`] | Parse, validate and encrypt certificates. |
//! | [`certificate_expiry`] | Decides when to warn that a certificate expires. |
//! | [`sni`] | Selects the certificate for each host name. |
//!
//! The daemon owns the listening sockets and passes them to the proxy. No connection is therefore
//! refused during a reload, and the proxy needs no privileges. The configuration, keys and maps are
//! in-memory files that only the process inherits, so no private key is written to disk
//! unencrypted.

mod abandoned_requests;
mod address_list_updates;
mod address_lists;
mod blocked_clients;
pub mod ca_validation;
pub mod certificate;
pub mod certificate_expiry;
pub mod chain;
pub mod check;
pub mod config;
pub mod confinement;
pub mod connection_usage;
pub mod failure_log;
pub mod files;
mod hash_cost;
mod hash_ring;
mod launch;
pub mod limits;
mod maintenance;
pub mod model;
pub mod network;
mod network_patterns;
pub mod passthrough;
mod persistence;
pub mod process;
mod quote;
pub mod recent_requests;
mod redirect;
mod removed_routes;
mod renames;
pub mod response_times;
pub mod routes;
pub mod runtime_api;
pub mod runtime_certificates;
mod sample_rate;
pub mod servers;
mod shared_hash;
pub mod site_copy;
pub mod sni;
pub(crate) mod source_persistence;
mod start_deadline;
pub mod statistics;
pub mod stick_table;
pub mod supervisor;
mod upgrade_detection;
pub mod version;

pub use network::LocalProxyRouteManager;
pub use statistics::{PROXY_PSEUDO_BACKEND_ID, ProxyStatistics};
pub use supervisor::ProxySupervisor;
