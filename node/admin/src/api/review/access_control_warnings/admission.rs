//! Finds the clients that get into a service without a login, and compares them across a change.

use std::collections::BTreeMap;
use std::net::IpAddr;

use komainu_proto::domain::Service;
use komainu_proto::network::Network;
use komainu_proto::network_entry::{NetworkEntry, lists_in};
use komainu_state::AddressLists;

use super::address_set::AddressSet;

/// The most networks and path patterns that are compared for one change. They take a few seconds.
const MAX_COMPARISON_STEPS: usize = 5_000_000;

/// The settings that decide who gets into a service without a login. A client certificate counts as a login.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Admission<'a> {
    allow: &'a [NetworkEntry],
    deny: &'a [NetworkEntry],
    /// The clients that need no login, or `None` if the service has no login.
    pub(super) exempt: Option<&'a [NetworkEntry]>,
}

impl<'a> Admission<'a> {
    pub(super) fn of(service: &'a Service) -> Admission<'a> {
        let exempt: Option<&[NetworkEntry]> = service.http.as_ref().and_then(|http| {
            if http.client_ca.is_some() && !http.client_certificate_optional {
                return Some(&[][..]);
            }
            (!http.users.is_empty() || http.auth_url.is_some()).then_some(&http.no_login_from[..])
        });
        Admission { allow: &service.allow, deny: &service.deny, exempt }
    }

    /// Returns whether every client gets in without a login, unless `deny` lists it.
    pub(super) fn is_public(&self) -> bool {
        self.exempt.is_none() && self.allow.is_empty()
    }

    /// Returns whether every client gets in without a login.
    pub(super) fn is_open(&self) -> bool {
        self.is_public() && self.deny.is_empty()
    }

    /// Returns whether every client must log in.
    pub(super) fn is_closed(&self) -> bool {
        self.exempt.is_some_and(<[NetworkEntry]>::is_empty)
    }

    /// Returns whether a client's address decides whether it gets in without a login.
    pub(super) fn depends_on_address(&self) -> bool {
        !self.is_open() && !self.is_closed()
    }

    fn entries(&self) -> [&'a [NetworkEntry]; 3] {
        [self.allow, self.deny, self.exempt.unwrap_or_default()]
    }

    fn allowed_clients(&self, lists: &AddressLists) -> AddressSet {
        let by_default = AddressSet::all_networks().filter(|_| self.allow.is_empty());
        AddressSet::from_rules(by_default.chain(lists.resolve(self.allow)), lists.resolve(self.deny))
    }

    fn exempt_clients(&self, lists: &AddressLists) -> AddressSet {
        match self.exempt {
            Some(entries) => AddressSet::of(lists.resolve(entries)),
            None => AddressSet::of(AddressSet::all_networks()),
        }
    }
}

/// Examples of the clients that get in without a login only after a change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct NewClients {
    /// These clients were denied by `allow` or `deny`.
    pub(super) were_denied: Option<Network>,
    /// These clients had to log in.
    pub(super) had_to_log_in: Option<Network>,
}

/// Compares settings before and after a change, with a limit on the work.
pub(super) struct Comparison<'a> {
    old_lists: &'a AddressLists,
    new_lists: &'a AddressLists,
    /// Many services share their rules, which may name large lists.
    results: BTreeMap<[Admission<'a>; 2], NewClients>,
    steps: usize,
}

impl<'a> Comparison<'a> {
    pub(super) fn new(old_lists: &'a AddressLists, new_lists: &'a AddressLists) -> Comparison<'a> {
        Comparison { old_lists, new_lists, results: BTreeMap::new(), steps: 0 }
    }

    /// Counts work, and returns whether it is within the limit.
    pub(super) fn may_spend(&mut self, steps: usize) -> bool {
        self.steps = self.steps.saturating_add(steps);
        !self.is_incomplete()
    }

    /// Returns whether some settings were not compared.
    pub(super) fn is_incomplete(&self) -> bool {
        self.steps > MAX_COMPARISON_STEPS
    }

    pub(super) fn new_clients(&mut self, old: Admission<'a>, new: Admission<'a>) -> NewClients {
        let is_same: bool = old == new && old.entries().iter().all(|entries| self.has_same_lists(entries));
        if is_same || old.is_open() || new.is_closed() {
            return NewClients::default();
        }
        if let Some(known) = self.results.get(&[old, new]) {
            return *known;
        }
        let sizes = old.entries().into_iter().zip(new.entries()).map(|(old, new)| self.size(old, new));
        let steps: usize = sizes.sum();
        if !self.may_spend(steps) {
            return NewClients::default();
        }
        let admitted: AddressSet =
            new.allowed_clients(self.new_lists).intersection(&new.exempt_clients(self.new_lists));
        let found = NewClients {
            were_denied: admitted.without(&old.allowed_clients(self.old_lists)).first_network(),
            had_to_log_in: admitted.without(&old.exempt_clients(self.old_lists)).first_network(),
        };
        self.results.insert([old, new], found);
        found
    }

    /// Returns a network that `new` covers and `old` did not.
    pub(super) fn added_network(&mut self, old: &[NetworkEntry], new: &[NetworkEntry]) -> Option<Network> {
        if new.is_empty() || old == new && self.has_same_lists(old) || !self.may_spend(self.size(old, new)) {
            return None;
        }
        let before = AddressSet::of(self.old_lists.resolve(old));
        AddressSet::of(self.new_lists.resolve(new)).without(&before).first_network()
    }

    /// Returns a network of the new configuration that is a large part of the internet.
    pub(super) fn vast_network(&mut self, entries: &[NetworkEntry]) -> Option<Network> {
        if !self.may_spend(self.size(&[], entries)) {
            return None;
        }
        self.new_lists.resolve(entries).find(is_vast)
    }

    /// Returns whether a client was denied by an entry of `deny`, as opposed to its absence from `allow`.
    pub(super) fn is_no_longer_in_deny(
        &self,
        old: Admission<'_>,
        new: Admission<'_>,
        client: IpAddr,
    ) -> bool {
        let before: Option<Network> = self.old_lists.longest_match(old.deny, client);
        before.is_some() && before != self.new_lists.longest_match(new.deny, client)
    }

    fn has_same_lists(&self, entries: &[NetworkEntry]) -> bool {
        lists_in(entries).all(|name| {
            let [old, new] =
                [self.old_lists, self.new_lists].map(|lists| lists.get(name).map(|list| &list.networks));
            old == new
        })
    }

    fn size(&self, old: &[NetworkEntry], new: &[NetworkEntry]) -> usize {
        let old_lists = lists_in(old).filter_map(|name| self.old_lists.get(name));
        let new_lists = lists_in(new).filter_map(|name| self.new_lists.get(name));
        old.len() + new.len() + old_lists.chain(new_lists).map(|list| list.networks.len()).sum::<usize>()
    }
}

/// Returns whether a network is larger than that of almost any organisation, and not a private one.
fn is_vast(network: &Network) -> bool {
    match (network.address(), network.prefix_len()) {
        (IpAddr::V4(address), len) => len < 8 || len == 8 && !address.is_private() && !address.is_loopback(),
        (IpAddr::V6(address), len) => {
            len <= 16 && !address.is_unique_local() && !address.is_unicast_link_local()
        }
    }
}
