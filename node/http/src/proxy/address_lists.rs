//! Renders address lists as HAProxy maps, and the rules that look clients up in them.
//!
//! A list is one map, which all services share. Its values are *ranks*, which grow with the prefix length, so that
//! rules can find the most specific network of several lists. The rules name a map through an environment variable.
//! [`super::address_list_updates`] changes the maps of a running process.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use komainu_proto::domain::Service;
use komainu_proto::network::Network;
use komainu_proto::network_entry::{NetworkEntry, lists_in, networks_in};
use komainu_state::{NetworkSet, State};

use super::network_patterns::{acl_patterns, all_of_ipv4, pattern};

/// A line of the configuration has at most 64 words.
const MAX_NETWORKS_PER_LINE: usize = 32;
/// Up to this many services, the rules for the maintenance map add only a few milliseconds to a start of HAProxy.
/// That time grows with the square of the number.
const MAX_SERVICES_WITH_SPARE_MAINTENANCE_MAP: usize = 256;

/// Identifies a map of networks.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MapName {
    /// The address list with this name. A value is the rank of its network.
    List(String),
    /// The lists that any maintenance admits. A value names the lists that include its network. A maintenance
    /// begins without a reload, so it cannot add a rule for a list's own map.
    Maintenance,
}

impl MapName {
    /// Returns the environment variable that holds the path of the map.
    fn variable(&self) -> String {
        let MapName::List(name) = self else { return "MAINTENANCE_LISTS".to_owned() };
        let escape = |byte: u8| match byte.is_ascii_alphanumeric() {
            true => char::from(byte).to_string(),
            false => format!("_{byte:02x}"),
        };
        format!("LIST_{}", name.bytes().map(escape).collect::<String>())
    }

    /// Returns the path of the map for use between double quotes.
    fn path(&self) -> String {
        format!("${{{}}}", self.variable())
    }
}

/// The lists in one map, by name.
pub(super) type MapContent = BTreeMap<String, NetworkSet>;

/// The content of each map.
pub type AddressMaps = BTreeMap<MapName, MapContent>;

/// Returns an empty map for each list that a service names.
pub(super) fn maps_named_by(service: &Service) -> impl Iterator<Item = (MapName, MapContent)> {
    let lists = service.network_keys().into_iter().flat_map(|(_, entries)| lists_in(entries));
    lists.map(|name| (MapName::List(name.to_owned()), MapContent::new()))
}

/// Returns whether a process gets the maintenance map. A large configuration gets it with the cluster's first list.
pub(super) fn needs_maintenance_map(state: &State) -> bool {
    let proxied = state.services.iter().filter(|service| service.config.mode.is_proxied());
    !state.address_lists.is_empty() || proxied.count() <= MAX_SERVICES_WITH_SPARE_MAINTENANCE_MAP
}

/// Returns all maps that a process may have.
pub(super) fn maps_from_state(state: &State) -> AddressMaps {
    let mut maps = AddressMaps::new();
    for list in state.address_lists.iter() {
        let content = MapContent::from([(list.name.clone(), list.networks.clone())]);
        maps.insert(MapName::List(list.name.clone()), content);
    }
    let proxied = state.services.iter().filter(|service| service.config.mode.is_proxied());
    let maintenances = proxied.filter_map(|service| service.maintenance.as_ref());
    let entries = maintenances.flat_map(|maintenance| &maintenance.settings.allow);
    let admitted = entries.filter_map(|entry| {
        let name: String = name_in_maintenance_map(entry)?;
        let listed = state.address_lists.get(&name).map(|list| list.networks.clone());
        Some((name, listed.unwrap_or_else(|| entry.network().into_iter().collect())))
    });
    maps.insert(MapName::Maintenance, admitted.collect());
    maps
}

/// Returns the lines of a map. They are formatted on demand, so a large update needs no memory for its text.
pub(super) fn map_lines(name: &MapName, content: &MapContent) -> impl Iterator<Item = String> + Send + use<> {
    let has_all_of_ipv4: bool = content.values().any(|networks| networks.has(all_of_ipv4()));
    let lists: Option<MapContent> = (*name == MapName::Maintenance).then(|| content.clone());
    let networks = content.clone().into_values();
    let networks = networks.flat_map(|set| (0..set.len()).map(move |position| set.as_slice()[position]));
    let lines = networks.map(move |network| match &lists {
        Some(lists) => map_line(network, &names_of_including_lists(lists, network)),
        None => map_line(network, &rank(network).to_string()),
    });
    ipv4_guard_line(has_all_of_ipv4).into_iter().chain(lines)
}

/// Returns the rank of a network that allows its clients. Denying them adds 1, and 0 means no match.
fn rank(network: Network) -> u32 {
    2 * (u32::from(network.prefix_len()) + 1)
}

fn map_line(network: Network, value: &str) -> String {
    format!("{} {value}\n", pattern(network))
}

/// Returns the line that keeps an IPv6 network such as `::/8` from matching IPv4 clients.
fn ipv4_guard_line(has_all_of_ipv4: bool) -> Option<String> {
    (!has_all_of_ipv4).then(|| map_line(all_of_ipv4(), "0"))
}

/// Returns a value of the maintenance map, such as `,office,vpn,`.
fn names_of_including_lists(lists: &MapContent, network: Network) -> String {
    let supernets = || {
        (0..=network.prefix_len()).rev().filter_map(|len| Network::containing_address(network.address(), len))
    };
    let including = lists.iter().filter(|(_, networks)| {
        networks.contains(network.address()) && supernets().any(|supernet| networks.has(supernet))
    });
    including.fold(",".to_owned(), |names, (name, _)| names + name + ",")
}

/// Returns the name under which the maintenance map has an entry of `allow`. Besides the lists, it has networks such as
/// `::/0`, which would match IPv4 clients in an ACL.
pub(super) fn name_in_maintenance_map(entry: &NetworkEntry) -> Option<String> {
    let network: Option<Network> = entry.network().filter(Network::surrounds_mapped_ipv4);
    network.map(String::from).or_else(|| entry.list_name().map(str::to_owned))
}

/// Returns the pattern that selects a list in the values of [`maintenance_sample`].
pub(super) fn maintenance_pattern(list: &str) -> String {
    format!(",{list},")
}

/// Returns the sample that looks the client up in the maintenance map.
pub(super) fn maintenance_sample() -> String {
    format!("\"src,map_ip({})\"", MapName::Maintenance.path())
}

/// Writes the lines of the section `global` that give each map its path.
pub(super) fn render_paths(out: &mut String, paths: &BTreeMap<MapName, String>) {
    for (name, path) in paths {
        let _ = writeln!(out, "  setenv {} {path}", name.variable());
    }
}

/// Returns the sample for the rank of the address `sample` in a list. Every rule must use this converter, because
/// HAProxy indexes a map once for each type of value.
fn rank_sample(sample: &str, list: &str) -> String {
    format!("{sample},map_ip_int({},0)", MapName::List(list.to_owned()).path())
}

/// Writes the ACL `name`, which matches if the address `sample` is in one of `entries`. Without entries, it writes
/// nothing and returns `false`.
pub(super) fn render_acl<'a>(
    out: &mut String,
    name: &str,
    sample: &str,
    entries: impl IntoIterator<Item = &'a NetworkEntry>,
) -> bool {
    let entries: BTreeSet<&NetworkEntry> = entries.into_iter().collect();
    let networks: Vec<String> = acl_patterns(entries.iter().filter_map(|entry| entry.network()));
    for line in networks.chunks(MAX_NETWORKS_PER_LINE) {
        let _ = writeln!(out, "  acl {name} {sample} {}", line.join(" "));
    }
    for list in entries.iter().filter_map(|entry| entry.list_name()) {
        let _ = writeln!(out, "  acl {name} \"{}\" -m int gt 0", rank_sample(sample, list));
    }
    !entries.is_empty()
}

/// Returns the map from each network to `allow` or `deny` for a service that names no list, or `None` if there is no
/// network.
pub(super) fn unranked_map(allow: &[NetworkEntry], deny: &[NetworkEntry]) -> Option<String> {
    if allow.is_empty() {
        // Here a match across the families can only deny a client, and correcting that would open a closed service.
        let lines: String = networks_in(deny).map(|network| format!("{network} deny\n")).collect();
        return (!lines.is_empty()).then_some(lines);
    }
    let mut verdicts: BTreeMap<Network, &str> = BTreeMap::from([(all_of_ipv4(), "deny")]);
    verdicts.extend(networks_in(allow).map(|network| (network.to_canonical(), "allow")));
    verdicts.extend(networks_in(deny).map(|network| (network.to_canonical(), "deny")));
    Some(verdicts.into_iter().map(|(network, verdict)| map_line(network, verdict)).collect())
}

/// The keys `allow` and `deny` of a service, of which at least one names a list.
#[derive(Clone, Copy)]
pub(super) struct RankedAccess<'a> {
    allow: &'a [NetworkEntry],
    deny: &'a [NetworkEntry],
}

impl<'a> RankedAccess<'a> {
    /// Returns `None` if neither key names a list.
    pub(super) fn new(allow: &'a [NetworkEntry], deny: &'a [NetworkEntry]) -> Option<RankedAccess<'a>> {
        lists_in(allow).chain(lists_in(deny)).next().map(|_| RankedAccess { allow, deny })
    }

    /// Returns the map of the networks that are written in place, if there are any.
    pub(super) fn own_map(self) -> Option<String> {
        let allowed =
            networks_in(self.allow).map(Network::to_canonical).map(|network| (network, rank(network)));
        let denied =
            networks_in(self.deny).map(Network::to_canonical).map(|network| (network, rank(network) + 1));
        let ranks: BTreeMap<Network, u32> = allowed.chain(denied).collect();
        let lines = ranks.iter().map(|(network, rank)| map_line(*network, &rank.to_string()));
        // Adding a list must not admit the clients that `unranked_map` denies.
        let guard: Option<String> =
            ipv4_guard_line(ranks.contains_key(&all_of_ipv4())).filter(|_| !self.allow.is_empty());
        (!ranks.is_empty()).then(|| guard.into_iter().chain(lines).collect())
    }

    /// Writes the rules that find the client's highest rank, and returns the condition that matches a denied
    /// client. `rule` begins each rule, and `own_map` is the path of [`RankedAccess::own_map`].
    pub(super) fn render_rules(self, out: &mut String, rule: &str, own_map: Option<&str>) -> String {
        // The requests of one connection may come from different clients, so each needs its own variable.
        let has_transaction: bool = matches!(rule, "http-request" | "tcp-request content");
        let variable: &str = if has_transaction { "txn.client_rank" } else { "sess.client_rank" };
        let own = own_map.map(|path| format!("src,map_ip_int({path},0)"));
        let allowed = lists_in(self.allow).map(|list| rank_sample("src", list));
        let denied = lists_in(self.deny).map(|list| rank_sample("src", list) + ",add(1)");
        // A client that matches no network keeps the rank 1.
        let _ = writeln!(out, "  {rule} set-var({variable}) int(1)");
        for sample in own.into_iter().chain(allowed).chain(denied) {
            let _ = writeln!(out, "  {rule} set-var({variable},iflt) \"{sample}\"");
        }
        match self.allow.is_empty() {
            true => format!("{{ var({variable}) -m int gt 1 }}"),
            false => format!("{{ var({variable}),odd -m bool }}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn content(lists: &[(&str, &[&str])]) -> MapContent {
        let parse =
            |networks: &[&str]| networks.iter().map(|text| text.parse::<Network>().unwrap()).collect();
        lists.iter().map(|(name, networks)| ((*name).to_owned(), parse(networks))).collect()
    }

    #[test]
    fn ipv6_network_never_covers_ipv4_clients() {
        let lines = |networks: &[&str]| -> String {
            map_lines(&MapName::List("a".to_owned()), &content(&[("a", networks)])).collect()
        };
        assert_eq!(lines(&["::/8", "192.0.2.7"]), "::ffff:0.0.0.0/96 0\n::ffff:192.0.2.7/128 66\n::/8 18\n");
        assert_eq!(lines(&["0.0.0.0/0"]), "::ffff:0.0.0.0/96 2\n");
    }

    #[test]
    fn maintenance_map_names_every_list_that_includes_a_network() {
        let lists = content(&[("a", &["10.0.0.0/8"]), ("b", &["10.0.0.0/16", "192.0.2.0/24"])]);
        let lines: Vec<String> = map_lines(&MapName::Maintenance, &lists).skip(1).collect();
        assert_eq!(
            lines,
            ["::ffff:10.0.0.0/104 ,a,\n", "::ffff:10.0.0.0/112 ,a,b,\n", "::ffff:192.0.2.0/120 ,b,\n"]
        );
    }

    #[test]
    fn similar_names_get_different_variables() {
        let variables = ["a-b", "a.b", "a_b", "a_2db"].map(|name| MapName::List(name.to_owned()).variable());
        assert_eq!(variables, ["LIST_a_2db", "LIST_a_2eb", "LIST_a_5fb", "LIST_a_5f2db"]);
    }
}
