//! Records what the cluster has acknowledged, and compares that with the state of a node.

use std::collections::{BTreeMap, BTreeSet};

use komainu_tests::chaos::administrator::Conflict;

use crate::schedule::Change;

/// The acknowledged changes of a cluster. A change without an acknowledgement may or may not have
/// been applied, so the ledger expects nothing of it.
#[derive(Clone, Debug, Default)]
pub struct Ledger {
    /// The services, certificates and users whose addition was acknowledged, with the port of each
    /// service.
    added: BTreeMap<String, Option<u16>>,
    /// The users that an administrator has tried to remove.
    removals_attempted: BTreeSet<String>,
    removals_acknowledged: BTreeSet<String>,
}

impl Ledger {
    pub fn record_attempt(&mut self, change: &Change) {
        if let Change::RemoveUser(name) = change {
            self.removals_attempted.insert(name.clone());
        }
    }

    pub fn record_acknowledgement(&mut self, change: &Change) {
        match change {
            Change::AddService(name, port) => _ = self.added.insert(name.clone(), Some(*port)),
            Change::AddCertificate(name) | Change::AddUser(name) => _ = self.added.insert(name.clone(), None),
            Change::RemoveUser(name) => _ = self.removals_acknowledged.insert(name.clone()),
        }
    }

    /// Describes the acknowledged changes that a node has lost. An addition must be among the
    /// `active` names or in one of the `conflicts`, and a removed user must not be active.
    pub fn losses(&self, active: &BTreeSet<String>, conflicts: &[Conflict]) -> Vec<String> {
        let is_kept = |name: &str| active.contains(name) || conflicts.iter().any(|c| c.mentions(name));
        let lost =
            self.added.keys().filter(|name| !self.removals_attempted.contains(*name) && !is_kept(name));
        let returned = self.removals_acknowledged.intersection(active);
        lost.map(|name| format!("{name} is lost"))
            .chain(returned.map(|name| format!("the removed user {name} is back")))
            .collect()
    }

    /// Forgets the additions that exist only in conflicts, before those are discarded.
    pub fn retain_active(&mut self, active: &BTreeSet<String>) {
        self.added.retain(|name, _| active.contains(name));
    }

    pub fn service_ports(&self) -> Vec<u16> {
        self.added.values().copied().flatten().collect()
    }
}
