//! The named address lists, and the lookups in keys that may name them.

use std::net::IpAddr;
use std::sync::Arc;

use komainu_proto::domain::Service;
use komainu_proto::network::Network;
use komainu_proto::network_entry::{self, NetworkEntry, lists_in, networks_in};
use serde::{Deserialize, Serialize};

use crate::closed_service::ipv6_network_that_denies_ipv4;
use crate::network_set::NetworkSet;

/// The maximum number of networks in all address lists together.
pub const MAX_LISTED_NETWORKS: usize = 500_000;
/// The maximum number of address lists, which allows one for every country.
pub const MAX_ADDRESS_LISTS: usize = 256;

/// A set of networks that the configuration can name as `@name`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddressList {
    /// The name, without the `@`.
    pub name: String,
    pub networks: NetworkSet,
    /// The administrator who made the last change.
    pub who: String,
    /// The time of the last change, in ms since the Unix epoch.
    pub wall_ms: u64,
}

/// All address lists, sorted by name. Clones share them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddressLists(Arc<Vec<AddressList>>);

impl AddressLists {
    /// Returns whether there is no list.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the list with this name.
    pub fn get(&self, name: &str) -> Option<&AddressList> {
        let position: usize = self.0.binary_search_by(|list| list.name.as_str().cmp(name)).ok()?;
        self.0.get(position)
    }

    /// Returns the lists, sorted by name.
    pub fn iter(&self) -> impl Iterator<Item = &AddressList> {
        self.0.iter()
    }

    /// Returns the networks of `entries` and of the lists that they name. A network may occur more than once.
    pub fn resolve<'a>(&'a self, entries: &'a [NetworkEntry]) -> impl Iterator<Item = Network> + 'a {
        let lists = lists_in(entries).filter_map(|name| self.get(name));
        networks_in(entries).chain(lists.flat_map(|list| list.networks.as_slice().iter().copied()))
    }

    /// Returns the most specific network of `entries` that contains `address`.
    pub fn longest_match(&self, entries: &[NetworkEntry], address: IpAddr) -> Option<Network> {
        network_entry::longest_match(entries, address, |name| self.search(name, address))
    }

    /// Returns whether a network of `entries` contains `address`.
    pub fn contains(&self, entries: &[NetworkEntry], address: IpAddr) -> bool {
        self.longest_match(entries, address).is_some()
    }

    /// Returns whether the `allow` and `deny` keys of `service` let a client connect.
    pub fn allows_client(&self, service: &Service, client: IpAddr) -> bool {
        let is_family_denied: bool = client.is_ipv4() && ipv6_network_that_denies_ipv4(service).is_some();
        !is_family_denied && service.allows_client(client, |name| self.search(name, client))
    }

    /// Returns whether the `allow` key of `service` names only lists, and they have no network from which a client
    /// could reach the service. Such a service denies all clients.
    pub(crate) fn leaves_allow_empty(&self, service: &Service) -> bool {
        // A trusted proxy can report clients of either family.
        let trusts_proxies: bool = service
            .http
            .iter()
            .any(|http| !http.forwarded_from.is_empty() || !http.proxy_protocol_from.is_empty());
        let has_ipv4: bool = trusts_proxies || service.addresses().iter().any(IpAddr::is_ipv4);
        let has_ipv6: bool = trusts_proxies || service.addresses().iter().any(IpAddr::is_ipv6);
        let is_useless = |list: &AddressList| {
            let ipv4_count: usize = list.networks.ipv4_count();
            (!has_ipv4 || ipv4_count == 0) && (!has_ipv6 || ipv4_count == list.networks.len())
        };
        let names_useless_list =
            |entry: &NetworkEntry| entry.list_name().and_then(|name| self.get(name)).is_some_and(is_useless);
        !service.allow.is_empty() && service.allow.iter().all(names_useless_list)
    }

    fn search(&self, name: &str, address: IpAddr) -> Option<Network> {
        self.get(name)?.networks.longest_match(address)
    }
}

impl FromIterator<AddressList> for AddressLists {
    fn from_iter<I: IntoIterator<Item = AddressList>>(lists: I) -> AddressLists {
        let mut lists: Vec<AddressList> = lists.into_iter().collect();
        lists.sort_by(|a, b| a.name.cmp(&b.name));
        AddressLists(Arc::new(lists))
    }
}
