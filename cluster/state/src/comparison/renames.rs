//! Pairs the items of an old configuration with those of a new one, and recognises renamed items.

use std::collections::{BTreeMap, BTreeSet};

use komainu_proto::domain::{Backend, Document, Group, Service};

use crate::renamed_groups::{group_addresses, renamed_groups};

/// Whether an item with a new name can continue an old item.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Renames {
    Follow,
    Ignore,
}

/// The versions of one group, service or backend.
pub(super) enum Versions<'a, T> {
    Added(&'a T),
    Both(&'a T, &'a T),
    Removed(&'a T),
}

/// Returns whether an added item continues a removed one. The first argument is the removed item.
type RenameRule<'r, T> = &'r dyn Fn(&T, &T) -> bool;

impl Renames {
    /// A group counts as renamed if it keeps its owner.
    pub(super) fn pair_groups<'a>(self, old: &'a Document, new: &'a Document) -> Vec<Versions<'a, Group>> {
        let addresses: Vec<_> =
            old.groups.iter().map(|g| (g.name.clone(), group_addresses(g).collect())).collect();
        let old_names = renamed_groups(&addresses, new);
        let is_renamed =
            |old: &Group, new: &Group| old_names.get(new.name.as_str()) == Some(&old.name.as_str());
        self.pair(&old.groups, &new.groups, |group| &group.name, &[&is_renamed])
    }

    /// A renamed service has the same internal name, or else it takes the same clients.
    pub(super) fn pair_services<'a>(
        self,
        old: &'a Document,
        new: &'a Document,
    ) -> Vec<Versions<'a, Service>> {
        let keeps_internal_name = |old: &Service, new: &Service| old.internal_name() == new.internal_name();
        self.pair(
            &old.services,
            &new.services,
            |service| &service.name,
            &[&keeps_internal_name, &has_same_clients],
        )
    }

    /// A renamed backend has the same internal name.
    pub(super) fn pair_backends<'a>(self, old: &'a Service, new: &'a Service) -> Vec<Versions<'a, Backend>> {
        let keeps_internal_name = |old: &Backend, new: &Backend| old.internal_name() == new.internal_name();
        self.pair(&old.backends, &new.backends, |backend| &backend.name, &[&keeps_internal_name])
    }

    /// Pairs items by name, and then by each rule in turn. The result has the order of `new`, and ends with the
    /// removed items.
    fn pair<'a, T>(
        self,
        old: &'a [T],
        new: &'a [T],
        name: fn(&T) -> &String,
        rules: &[RenameRule<'_, T>],
    ) -> Vec<Versions<'a, T>> {
        let old_by_name: BTreeMap<&String, &T> = old.iter().map(|item| (name(item), item)).collect();
        let new_names: BTreeSet<&String> = new.iter().map(name).collect();
        let mut removed: Vec<&T> = old.iter().filter(|item| !new_names.contains(name(item))).collect();
        let mut pairs: Vec<Versions<'a, T>> = Vec::new();
        for item in new {
            let before = old_by_name.get(name(item)).copied();
            pairs.push(before.map_or(Versions::Added(item), |before| Versions::Both(before, item)));
        }
        for is_renamed in rules.iter().filter(|_| self == Renames::Follow) {
            for pair in &mut pairs {
                if let Versions::Added(item) = *pair
                    && let Some(at) = removed.iter().position(|before| is_renamed(before, item))
                {
                    *pair = Versions::Both(removed.remove(at), item);
                }
            }
        }
        pairs.extend(removed.into_iter().map(Versions::Removed));
        pairs
    }
}

fn has_same_clients(old: &Service, new: &Service) -> bool {
    (old.vip, old.ports(), old.protocol) == (new.vip, new.ports(), new.protocol) && routes(old) == routes(new)
}

fn routes(service: &Service) -> [&[String]; 3] {
    service.http.as_ref().map_or([&[]; 3], |http| [&http.hosts, &http.paths, &http.match_headers])
}
