//! Reports the state of the cluster: its warnings, nodes, backends, connections and history.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`response`], `multi_vip_status`, `drains`, `elections` | Build the response to `Status`. |
//! | [`warnings`], `maintenance` | List the conditions of this node and of the cluster. |
//! | [`ownership`], [`no_backend`] | Find the groups without an owner and the services without a backend. |
//! | [`node`], [`backend_machines`], `flows` | Report on nodes, backend machines and connections. |
//! | [`report`], `history` | Check the requests for the history, and connect it with the daemon. |

pub mod backend_machines;
pub(crate) mod client_usage;
mod closed_services;
mod colocated_balancers;
pub(crate) mod cutover;
mod drains;
pub(super) mod elections;
pub(super) mod failures;
pub(super) mod flows;
mod history;
pub(crate) mod maintenance;
mod multi_vip_status;
pub mod no_backend;
pub mod node;
pub mod ownership;
pub(super) mod proxy_sessions;
mod redundancy;
mod repeated_failovers;
pub mod report;
pub(crate) mod requests;
pub mod response;
pub(super) mod url_routing;
pub mod verdict;
pub mod warnings;
