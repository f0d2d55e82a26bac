//! The one path that every change takes, from every entry point.
//!
//! ```text
//!  authorise ──▶ validate ──▶ preview ──▶ try ──▶ commit
//! ```
//!
//! A dry run takes the last step on a copy of the state. Before a change is authorised, nothing but DNS queries
//! leaves the cluster. `komainu check -f` runs the second step alone ([`validate_offline`]).
//!
//! | Step | Modules |
//! |---|---|
//! | All steps in order | [`changes`], and [`managed`] for the services of managers |
//! | Authorise | `authorization`, `exposure`, `dns_names`, `mixed_releases` |
//! | Validate | `older_clients`, `validation`, `size_limits`, `address_in_use`, `separate_subnets` |
//! | Preview | `disruption`, `proxy_reload`, `access_control_warnings`, `compression` |
//! | Try | `check_trial`, `stale_health` |
//! | Commit, in a dry run | `prediction` |

mod access_control_warnings;
mod address_in_use;
mod authorization;
pub mod backend_certificates;
pub mod changes;
pub(super) mod check_trial;
mod compression;
mod disruption;
mod dns_names;
mod drains;
pub(super) mod exposure;
pub mod managed;
mod mixed_releases;
mod moved_clients;
mod older_clients;
mod placement;
pub(super) mod prediction;
mod proxy_reload;
pub(super) mod separate_subnets;
pub(crate) mod sites;
mod size_limits;
mod stale_health;
pub(crate) mod tracked_ports;
mod validation;

pub use access_control_warnings::list_update_warnings;
pub use validation::{CHECKS_THAT_NEED_A_CLUSTER, validate_offline};
