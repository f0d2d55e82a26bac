//! The service network of a two-node cluster without a witness.

use std::collections::BTreeSet;

use super::time::SimTime;

/// The state of the service network, which is the second path between the nodes of a pair.
#[derive(Debug, Default)]
pub struct ServiceNetwork {
    /// Whether the two nodes use the service network as a second path to each other.
    pub carries_backup_heartbeats: bool,
    /// The cut links, as (source, destination) pairs.
    pub cut_links: BTreeSet<(u64, u64)>,
    /// The nodes that cannot reach the gateway.
    pub nodes_without_gateway: BTreeSet<u64>,
    /// The time since which the two nodes have been able to reach each other.
    pub(super) pair_connected_since: Option<SimTime>,
    /// The longest time for which both nodes answered for one address although they could reach
    /// each other.
    pub longest_split_brain: SimTime,
}
