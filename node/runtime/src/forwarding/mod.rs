//! Keeps the data path in step with the replicated state and with the other balancers.
//!
//! | module | purpose |
//! |---|---|
//! | [`planner`] | derives the forwarding plan from the replicated state |
//! | `announced_routes` | derives the routes for the routing daemon |
//! | [`installer`] | installs each new forwarding plan, and passes leases to the data path |
//! | [`flow_sync`] | synchronises tracked connections with the other balancers |
//! | [`moved_connections`] | keeps the connections that have moved to another backend across a restart |
//! | [`capacity`] | warns before flows, SNAT ports or other limited resources run out |

pub(crate) mod announced_routes;
pub mod capacity;
pub mod flow_sync;
pub mod installer;
pub mod moved_connections;
pub mod planner;
