//! Brings the traffic for a group to its owner, where gratuitous ARP is not enough.
//!
//! | module | purpose |
//! |---|---|
//! | [`routing`] | monitors the routing daemon that announces VIPs |
//! | [`owner_hook`] | has a cloud provider move a group's addresses to its owner |
//! | [`address_changes`] | informs the network when the cluster takes over an address or gives one up |
//! | [`misdirected_traffic`] | reacts to traffic that still arrives after a failover |

pub mod address_changes;
pub mod misdirected_traffic;
pub mod owner_hook;
pub mod routing;
