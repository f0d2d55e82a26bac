//! Turns the entries of network keys into the data path's search trees.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use komainu_packet::plan::{ClientList, MAX_CLIENT_LISTS, NetworkTree};
use komainu_proto::domain::Service;
use komainu_proto::network_entry::{NetworkEntry, lists_in, networks_in};
use komainu_state::{AddressLists, MAX_ADDRESS_LISTS, NetworkSet};

const _: () = assert!(MAX_CLIENT_LISTS >= 2 * (MAX_ADDRESS_LISTS + 1));

/// The trees of the latest plan. Services share them, and the next plan builds only those whose networks differ.
#[derive(Debug, Default)]
pub struct NetworkTreeCache {
    lists: AddressLists,
    trees: HashMap<NetworkSet, Arc<NetworkTree>>,
    /// The trees of the previous plan that the current one has not needed yet.
    unused_trees: HashMap<NetworkSet, Arc<NetworkTree>>,
}

impl NetworkTreeCache {
    pub(super) fn begin_plan(&mut self, lists: &AddressLists) {
        self.lists = lists.clone();
        self.unused_trees = std::mem::take(&mut self.trees);
    }

    pub(super) fn end_plan(&mut self) {
        self.unused_trees.clear();
    }

    /// Returns a tree for each list in `entries`, and one for the networks that are written in place.
    pub(super) fn trees(&mut self, entries: &[NetworkEntry]) -> Vec<Arc<NetworkTree>> {
        let names: BTreeSet<&str> = lists_in(entries).collect();
        let lists = names.into_iter().map(|name| self.lists.get(name).map(|list| list.networks.clone()));
        let mut sets: Vec<NetworkSet> = lists.map(Option::unwrap_or_default).collect();
        if networks_in(entries).next().is_some() {
            sets.push(networks_in(entries).collect());
        }
        sets.into_iter().map(|networks| self.tree(networks)).collect()
    }

    /// Returns all of `allow` and `deny` if they name a list, and otherwise nothing.
    pub(super) fn client_lists(&mut self, service: &Service) -> Vec<ClientList> {
        let mut lists: Vec<ClientList> = Vec::new();
        if lists_in(&service.allow).chain(lists_in(&service.deny)).next().is_some() {
            for (entries, allow) in [(&service.allow, true), (&service.deny, false)] {
                lists.extend(self.trees(entries).into_iter().map(|networks| ClientList { networks, allow }));
            }
        }
        lists
    }

    fn tree(&mut self, networks: NetworkSet) -> Arc<NetworkTree> {
        let reuse_or_build = |networks: &NetworkSet| {
            let prefixes =
                || networks.as_slice().iter().map(|network| (network.address(), network.prefix_len()));
            self.unused_trees.remove(networks).unwrap_or_else(|| Arc::new(NetworkTree::new(prefixes())))
        };
        self.trees.entry(networks).or_insert_with_key(reuse_or_build).clone()
    }
}
