//! Finds the combinations of `allow`, `deny` and trusted proxies that admit no visitor.

use std::cell::Cell;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use komainu_proto::diagnostics::ChangeWarning;
use komainu_proto::domain::Service;
use komainu_proto::network::Network;
use komainu_proto::network_entry::{NetworkEntry, networks_in};

use crate::address_list::AddressLists;

/// A private network with at most this prefix length holds visitors as well as proxies.
const MAX_INTRANET_PREFIX_LEN_IPV4: u8 = 16;
const MAX_INTRANET_PREFIX_LEN_IPV6: u8 = 56;
/// The most lookups for one service. Beyond them the service counts as open, so that large lists delay no status.
const MAX_LOOKUPS: usize = 10_000;

/// The reason why a service denies all clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Closure {
    /// `allow` names only lists, and they have no network from which a client could reach the service.
    NoListedNetwork,
    /// `deny` overrides every allowed network.
    AllDenied,
    /// `allow` has only the proxies of `forwarded_from`, but it is compared with their visitors.
    OnlyHttpProxiesAllowed,
    /// `allow` has only the proxies of `proxy_protocol_from`.
    OnlyTcpProxiesAllowed,
    /// `forwarded_only` is set, and the lists in `forwarded_from` are empty.
    NoTrustedProxy,
}

impl Closure {
    /// Returns why `service` denies all clients.
    pub fn find(service: &Service, lists: &AddressLists) -> Option<Closure> {
        let http = service.http.as_ref();
        let http_proxies: &[NetworkEntry] = http.map_or(&[], |http| &http.forwarded_from);
        let tcp_proxies: &[NetworkEntry] = http.map_or(&[], |http| &http.proxy_protocol_from);
        if http.is_some_and(|http| http.forwarded_only) && lists.resolve(http_proxies).next().is_none() {
            return Some(Closure::NoTrustedProxy);
        }
        if lists.leaves_allow_empty(service) {
            return Some(Closure::NoListedNetwork);
        }
        if service.allow.is_empty() && service.deny.is_empty() {
            return None;
        }
        // A trusted proxy can report clients of either family.
        let has_proxies: bool = !http_proxies.is_empty() || !tcp_proxies.is_empty();
        let families =
            [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()].map(Network::whole_family);
        let everybody = families.into_iter().filter(|_| service.allow.is_empty());
        let allowed = everybody.chain(lists.resolve(&service.allow));
        let search = Search { lists, lookups: Cell::new(0) };
        let mut closure: Option<Closure> = None;
        for network in
            allowed.filter(|network| has_proxies || service.has_vip_in_family_of(network.address()))
        {
            let is_of = |proxies: &[NetworkEntry]| has_only_proxies(network, proxies, &search);
            if is_covered(network, &service.deny, network.prefix_len(), &search) {
                closure.get_or_insert(Closure::AllDenied);
            } else if is_of(http_proxies) {
                closure = Some(Closure::OnlyHttpProxiesAllowed);
            } else if is_of(tcp_proxies) {
                closure = Some(Closure::OnlyTcpProxiesAllowed);
            } else {
                return None;
            }
        }
        closure
    }

    /// Returns the warning for a change that closes `service`.
    pub fn to_warning(self, service: &Service) -> ChangeWarning {
        ChangeWarning::NobodyAdmitted {
            service: service.name.clone(),
            reason: self.reason().to_owned(),
            remedy: self.remedy().to_owned(),
        }
    }

    /// Returns the key that the administrator should look at.
    pub fn key(self) -> &'static str {
        match self {
            Closure::AllDenied => "deny",
            Closure::NoListedNetwork | Closure::OnlyHttpProxiesAllowed | Closure::OnlyTcpProxiesAllowed => {
                "allow"
            }
            Closure::NoTrustedProxy => "http.forwarded_from",
        }
    }

    /// Returns the cause, as a clause.
    pub fn reason(self) -> &'static str {
        match self {
            Closure::NoListedNetwork => "the lists in allow have no network of the service's address family",
            Closure::AllDenied => "deny covers every address that could connect",
            Closure::OnlyHttpProxiesAllowed => {
                "allow has only the proxies of forwarded_from, but it applies to the visitors behind them"
            }
            Closure::OnlyTcpProxiesAllowed => {
                "allow has only the proxies of proxy_protocol_from, but it applies to the clients behind them"
            }
            Closure::NoTrustedProxy => "forwarded_only is set, and the lists in forwarded_from are empty",
        }
    }

    /// Returns what to do about it.
    pub fn remedy(self) -> &'static str {
        match self {
            Closure::NoListedNetwork => "add networks to the lists, or remove allow to admit everybody",
            Closure::AllDenied => "remove networks from deny, or add the clients' networks to allow",
            Closure::OnlyHttpProxiesAllowed => {
                "to admit only these proxies, remove them from allow and set http.forwarded_only = true"
            }
            Closure::OnlyTcpProxiesAllowed => "list the networks of the clients in allow, or remove allow",
            Closure::NoTrustedProxy => "load the proxies' networks into the lists",
        }
    }
}

/// Returns an entry of `allow` that names a proxy of `forwarded_from`, and so admits none of its visitors.
pub(crate) fn allowed_http_proxy(service: &Service) -> Option<&NetworkEntry> {
    let proxies: &[NetworkEntry] = &service.http.as_ref()?.forwarded_from;
    let mut shared = service.allow.iter().filter(|entry| proxies.contains(entry));
    shared.find(|entry| entry.network().is_none_or(|network| !may_hold_visitors(network)))
}

/// Returns an IPv6 network in `deny` for which the proxy also denies all IPv4 clients. The data path does not, but a
/// correction would open services that have been closed since an earlier release.
pub(crate) fn ipv6_network_that_denies_ipv4(service: &Service) -> Option<Network> {
    if !service.mode.is_proxied() || !service.allow.is_empty() {
        return None;
    }
    networks_in(&service.deny).find(Network::surrounds_mapped_ipv4)
}

/// Finds nothing after [`MAX_LOOKUPS`].
struct Search<'a> {
    lists: &'a AddressLists,
    lookups: Cell<usize>,
}

impl Search<'_> {
    fn longest_match(&self, entries: &[NetworkEntry], address: IpAddr) -> Option<Network> {
        self.lookups.set(self.lookups.get() + 1);
        self.lists.longest_match(entries, address).filter(|_| self.lookups.get() <= MAX_LOOKUPS)
    }
}

fn has_only_proxies(network: Network, proxies: &[NetworkEntry], search: &Search<'_>) -> bool {
    // A service that trusts every address has no separate network of proxies.
    !may_hold_visitors(network) && is_covered(network, proxies, 1, search)
}

fn may_hold_visitors(network: Network) -> bool {
    match network.address() {
        _ if network.prefix_len() == 0 => true,
        IpAddr::V4(address) => address.is_private() && network.prefix_len() <= MAX_INTRANET_PREFIX_LEN_IPV4,
        IpAddr::V6(address) => {
            address.is_unique_local() && network.prefix_len() <= MAX_INTRANET_PREFIX_LEN_IPV6
        }
    }
}

/// Returns whether every address of `network` is in a network of `entries` with at least `min_prefix_len`.
fn is_covered(network: Network, entries: &[NetworkEntry], min_prefix_len: u8, search: &Search<'_>) -> bool {
    let mut next: Option<IpAddr> = Some(network.address());
    while let Some(address) = next.filter(|address| network.contains(*address)) {
        match search.longest_match(entries, address) {
            Some(found) if found.prefix_len() >= min_prefix_len => next = first_address_after(found),
            _ => return false,
        }
    }
    true
}

fn first_address_after(network: Network) -> Option<IpAddr> {
    let prefix_len: u32 = network.prefix_len().into();
    Some(match network.address() {
        IpAddr::V4(first) => {
            Ipv4Addr::from_bits(first.to_bits().checked_add(1u32.checked_shl(32 - prefix_len)?)?).into()
        }
        IpAddr::V6(first) => {
            Ipv6Addr::from_bits(first.to_bits().checked_add(1u128.checked_shl(128 - prefix_len)?)?).into()
        }
    })
}

#[cfg(test)]
mod tests {
    use komainu_proto::domain::Http;

    use super::*;
    use crate::address_list::AddressList;
    use crate::samples::test_service;

    fn find(allow: &str, deny: &str, proxies: &str, forwarded_only: bool) -> Option<Closure> {
        let entries = |text: &str| text.split_whitespace().map(|entry| entry.parse().unwrap()).collect();
        let list = |name: &str, networks: &str| AddressList {
            name: name.to_owned(),
            networks: networks
                .split_whitespace()
                .map(|network| network.parse::<Network>().unwrap())
                .collect(),
            ..AddressList::default()
        };
        let lists = [list("halves", "198.51.100.0/25 198.51.100.128/25"), list("empty", "")];
        let service = Service {
            allow: entries(allow),
            deny: entries(deny),
            http: Some(Http { forwarded_from: entries(proxies), forwarded_only, ..Http::default() }),
            ..test_service("a", "web", 100, 80)
        };
        Closure::find(&service, &lists.into_iter().collect())
    }

    #[test]
    fn service_is_closed_only_if_no_allowed_address_can_be_a_visitor() {
        let (denied, proxies) = (Some(Closure::AllDenied), Some(Closure::OnlyHttpProxiesAllowed));
        for (allow, deny, forwarded_from, expected) in [
            ("198.51.100.0/24", "@halves", "", denied),
            ("@halves", "@halves", "", denied),
            ("255.255.255.254/31", "255.255.255.254 255.255.255.255", "", denied),
            ("", "0.0.0.0/0", "", denied),
            ("", "0.0.0.0/0", "192.0.2.1", None),
            ("", "0.0.0.0/0 ::/1 8000::/1", "192.0.2.1", denied),
            ("198.51.100.0/23", "@halves", "", None),
            ("198.51.100.0/24 198.51.100.7", "@halves", "", None),
            ("198.51.100.0/24", "198.51.0.0/16", "", None),
            ("198.51.100.0/24", "", "@halves", proxies),
            ("@halves 203.0.113.0/24", "203.0.113.0/25 203.0.113.128/25", "198.51.100.0/24", proxies),
            ("10.0.0.5", "", "10.0.0.5", proxies),
            ("@halves 203.0.113.7", "", "@halves", None),
            ("10.0.0.0/8", "", "10.0.0.0/8", None),
            ("203.0.113.7", "", "0.0.0.0/0", None),
            ("@empty", "", "", Some(Closure::NoListedNetwork)),
        ] {
            assert_eq!(
                find(allow, deny, forwarded_from, false),
                expected,
                "{allow} | {deny} | {forwarded_from}"
            );
        }
        assert_eq!(find("", "", "@empty", true), Some(Closure::NoTrustedProxy));
        assert_eq!(find("", "", "@halves", true), None);
    }
}
