//! Prevents a store fault from destroying the only copy of an acknowledged change.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use komainu_lab::cluster::Cluster;
use komainu_tests::chaos::administrator::{Administrator, Conflict};
use komainu_tests::faults::{Fault, Injector};

use crate::ledger::Ledger;

/// A node that does not respond within this time does not count as current.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// The active names and the conflicts of a node.
type NodeState = (BTreeSet<String>, Vec<Conflict>);

/// Knows what the intact stores contain, even while their nodes are down or frozen.
pub struct StoreGuard {
    /// The node whose store will fail.
    faulty_node: String,
    /// The report of each other node from just before it was last halted.
    states_before_halt: BTreeMap<String, Option<NodeState>>,
}

impl StoreGuard {
    pub fn new(faulty_node: &str) -> StoreGuard {
        StoreGuard { faulty_node: faulty_node.to_owned(), states_before_halt: BTreeMap::new() }
    }

    /// Reads the state of the node that `fault` is about to halt.
    pub fn prepare_for(&mut self, cluster: &Cluster, fault: &Fault) {
        for node in fault.halted_hosts().iter().filter(|node| **node != self.faulty_node) {
            self.states_before_halt.insert(node.clone(), query_state(cluster, node));
        }
    }

    /// Returns whether one of the intact stores has every change of `required`.
    pub fn has_current_store(&self, cluster: &Cluster, faults: &Injector, required: &Ledger) -> bool {
        cluster.node_names().iter().filter(|node| **node != self.faulty_node).any(|node| {
            let state = match faults.is_halted(node) {
                true => self.states_before_halt[node.as_str()].clone(),
                false => query_state(cluster, node),
            };
            state.is_some_and(|(active, conflicts)| required.losses(&active, &conflicts).is_empty())
        })
    }
}

fn query_state(cluster: &Cluster, node: &str) -> Option<NodeState> {
    let admin = Administrator::new(cluster, node).with_timeout(QUERY_TIMEOUT);
    Some((admin.active_names().ok()?, admin.conflicts().ok()?))
}
