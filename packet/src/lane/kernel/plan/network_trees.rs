//! Keeps one copy of each address list in the BPF maps, however many services and plans use it.
//!
//! Large lists take megabytes, and adding or removing memory waits for RCU grace periods. The thread that installs
//! a plan therefore writes the lists beforehand and frees the former ones afterwards. The engine thread only looks
//! up their positions.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex};

use super::arena::{Arena, ArenaRange};
use crate::lane::kernel::abi::{self, NetworkTreeNode};
use crate::lane::kernel::error::EbpfError;
use crate::lock::lock;
use crate::network_tree::{self, TreeNode};
use crate::plan::MAX_CLIENT_LISTS;
use crate::tables::{ForwardingTables, Service};

const _: () = assert!(abi::TREE_RANGES_PER_NODE == network_tree::RANGES_PER_NODE);
const _: () = assert!(abi::TREE_IS_NODE == network_tree::IS_NODE);
const _: () = assert!(abi::TREE_SEARCHES_NEXT_WORD == network_tree::SEARCHES_NEXT_WORD);
const _: () = assert!(abi::MAX_LIST_REFERENCES == MAX_CLIENT_LISTS);

/// Writes the BPF map `trees`. Clones share the same trees.
#[derive(Clone, Debug)]
pub struct NetworkTreeWriter(Arc<Mutex<InstalledTrees>>);

#[derive(Debug)]
struct InstalledTrees {
    arena: Arena<NetworkTreeNode>,
    /// The key is the address of the nodes. The value holds the nodes, so that no other tree gets that address.
    by_address: HashMap<usize, (Arc<[TreeNode]>, ArenaRange)>,
}

impl NetworkTreeWriter {
    pub(super) fn new(arena: Arena<NetworkTreeNode>) -> NetworkTreeWriter {
        NetworkTreeWriter(Arc::new(Mutex::new(InstalledTrees { arena, by_address: HashMap::new() })))
    }

    /// Writes the trees that `tables` will need. The installation of the tables reports any failure.
    pub fn write_in_advance(&self, tables: &ForwardingTables) {
        for service in tables.services() {
            let _ = self.references(service);
        }
    }

    /// Returns an [`abi::ClientListReference`] for each list of a service, or `None` if a tree does not fit. Missing
    /// trees are written into unused memory.
    pub(super) fn references(&self, service: &Service) -> Result<Option<Vec<u128>>, EbpfError> {
        let mut references = Vec::with_capacity(service.client_lists.len());
        for list in &service.client_lists {
            let nodes = list.networks.nodes(service.vip.is_ipv6());
            let Some(range) = lock(&self.0).write_tree(nodes)? else { return Ok(None) };
            let root = nodes.len() as u32 - 1;
            let fields = [range.start, root, u32::from(!list.allow), u32::from(service.vip.is_ipv4())];
            references.push(fields.into_iter().rfold(0, |bits, field| bits << 32 | u128::from(field)));
        }
        Ok(Some(references))
    }

    /// Frees the trees that the eBPF program no longer uses, now that it has the `active` tables.
    pub fn free_unused(&self, active: &ForwardingTables) {
        let mut used: HashSet<usize> = HashSet::new();
        for service in active.services() {
            let lists = service.client_lists.iter();
            used.extend(lists.map(|list| address_of(list.networks.nodes(service.vip.is_ipv6()))));
        }
        let InstalledTrees { arena, by_address } = &mut *lock(&self.0);
        let has_unused = by_address.keys().any(|address| !used.contains(address));
        if has_unused && arena.wait_for_grace_period().is_ok() {
            let unused = by_address.extract_if(|address, _| !used.contains(address));
            arena.free_ranges(unused.map(|(_, (_, range))| range));
        }
    }

    /// Returns the number of trees in the BPF maps.
    pub fn tree_count(&self) -> usize {
        lock(&self.0).by_address.len()
    }
}

impl InstalledTrees {
    fn write_tree(&mut self, nodes: &Arc<[TreeNode]>) -> Result<Option<ArenaRange>, EbpfError> {
        if let Some((_, range)) = self.by_address.get(&address_of(nodes)) {
            return Ok(Some(*range));
        }
        let range = self.arena.allocate(nodes.len() as u32);
        let Some(range) = range.map_err(EbpfError::map_access("allocate memory for an address list"))? else {
            return Ok(None);
        };
        for (at, node) in (0..).zip(nodes.iter()) {
            self.arena.write_record(range, at, &NetworkTreeNode { ends: node.ends, values: node.values });
        }
        self.by_address.insert(address_of(nodes), (Arc::clone(nodes), range));
        Ok(Some(range))
    }
}

fn address_of(nodes: &Arc<[TreeNode]>) -> usize {
    Arc::as_ptr(nodes).addr()
}
