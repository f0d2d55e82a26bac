//! Translates `virtual_routes` and `virtual_rules` into the gateways of a group.
//!
//! A gateway fits a routing table that has a default route, at most a route to the gateway's own
//! subnet beside it, and rules that select it for exactly the VIPs that the gateway would serve.

use std::net::IpAddr;

use komainu_proto::network::Network;
use komainu_proto::network_notation::parse_network;

use super::context::note_all;
use super::parser::Block;
use super::vrrp::{Instance, Vip};
use crate::word_list::is_listed;

/// The maximum number of routes and rules that are examined. Longer lists are left to the hooks.
const MAX_ENTRIES: usize = 256;
const ROUTE_OPTIONS: &str = "via gw dev table src metric scope proto protocol";
const RULE_OPTIONS: &str = "from to table lookup priority preference pref order";
/// The keywords that have no value and no effect on the translation.
const FLAGS: &str = "inet inet6 onlink no_track";

/// A route or a rule.
struct Entry<'a> {
    block: &'a Block,
    is_rule: bool,
    /// The words without the flags. A route begins with its destination.
    words: Vec<&'a str>,
}

impl<'a> Entry<'a> {
    fn new(block: &'a Block, is_rule: bool) -> Entry<'a> {
        let words = block.statement.words.iter().map(String::as_str);
        let words =
            words.filter(|word| !is_listed(FLAGS, word) && (is_rule || *word != "to")).collect::<Vec<_>>();
        // The source address of a route may come before its destination.
        let skipped = if !is_rule && words.first() == Some(&"src") { 2 } else { 0 };
        Entry { block, is_rule, words: words.into_iter().skip(skipped).collect() }
    }

    fn option(&self, names: &str) -> Option<&'a str> {
        self.words.windows(2).find(|pair| is_listed(names, pair[0])).map(|pair| pair[1])
    }

    fn table(&self) -> Option<&'a str> {
        self.option("table lookup").filter(|table| !is_listed("main 254 default 253 local 255 0", table))
    }

    fn has_only_known_options(&self) -> bool {
        let (known, skipped) = if self.is_rule { (RULE_OPTIONS, 0) } else { (ROUTE_OPTIONS, 1) };
        let mut options = self.words.get(skipped..).unwrap_or_default().chunks(2);
        self.block.children.is_empty() && options.all(|pair| pair.len() == 2 && is_listed(known, pair[0]))
    }

    fn network(&self, option: &str) -> Option<Network> {
        parse_network(self.option(option)?)
    }

    fn destination(&self) -> Option<Network> {
        parse_network(self.words.first()?)
    }

    /// Returns the gateway, if this entry is a default route.
    fn default_gateway(&self) -> Option<IpAddr> {
        let is_default = !self.is_rule && is_listed("default default6 0.0.0.0/0 ::/0", self.words.first()?);
        self.option("via gw")?.parse().ok().filter(|address| is_default && is_unicast(*address))
    }

    /// Returns whether this entry may concern the address family of `address`.
    fn may_match_family(&self, address: IpAddr) -> bool {
        let mut networks = self.words.iter().filter_map(|word| parse_network(word));
        networks.next().is_none_or(|network| network.address().is_ipv4() == address.is_ipv4())
    }
}

/// Reads the routes and rules of the `vrrp_instance` in `block`, whose VIPs are already in `instance`.
pub(super) fn read_routes_and_rules(block: &Block, instance: &mut Instance) {
    let lists =
        || block.children.iter().filter(|child| is_listed("virtual_routes virtual_rules", child.word(0)));
    let entries =
        lists().flat_map(|list| list.children.iter().map(|e| Entry::new(e, list.word(0) == "virtual_rules")));
    let entries: Vec<Entry<'_>> = entries.collect();
    let mut translated = Vec::new();
    for route in entries.iter().filter(|_| entries.len() <= MAX_ENTRIES) {
        let Some((gateway, table)) = route.default_gateway().zip(route.table()) else { continue };
        let of_table = entries.iter().filter(|e| e.table() == Some(table) && e.may_match_family(gateway));
        if fits_gateway(route, gateway, of_table.clone(), &instance.vips) {
            instance.gateways.push(gateway);
            translated.extend(of_table.map(|entry| entry.block.id()));
        }
    }
    let notes = &mut instance.notes;
    for entry in &entries {
        let id = entry.block.id();
        let names_subnet = entry.network("from").is_some_and(|from| !is_single_address(from));
        if !translated.contains(&id) {
            note_all(entry.block, |id| {
                notes.differs(id, "routes", "this route or rule does not move with the VIP")
            });
        } else if names_subnet {
            notes.differs(
                id,
                "routes",
                "the group's gateway serves its VIPs, and no other address of this network",
            );
        } else {
            notes.translated(id);
        }
    }
    for list in lists().filter(|list| list.children.iter().any(|entry| !translated.contains(&entry.id()))) {
        notes.task(
            list.id(),
            "Configure the routes and rules that differ on every balancer, or add them in an on_gain hook and remove \
             them in an on_loss hook. Replies follow the rules that have `from`.",
        );
    }
}

/// Returns whether `gateway`, which `default_route` names, has the same effect as the `entries` of a table.
fn fits_gateway<'e>(
    default_route: &Entry<'_>,
    gateway: IpAddr,
    entries: impl Iterator<Item = &'e Entry<'e>> + Clone,
    vips: &[Vip],
) -> bool {
    let is_vip = |network: Network| {
        is_single_address(network) && vips.iter().any(|vip| vip.address == network.address())
    };
    let fits = |entry: &Entry<'_>| match (entry.is_rule, entry.option("from"), entry.option("to")) {
        _ if !entry.has_only_known_options() => false,
        (true, Some(_), None) => entry.network("from").is_some_and(|from| from.prefix_len() > 0),
        // The owner has the VIP itself, so no packet to it reaches this rule.
        (true, None, Some(_)) => entry.network("to").is_some_and(is_vip),
        (true, ..) => false,
        (false, ..) if entry.block.id() == default_route.block.id() => true,
        (false, ..) => {
            entry.option("via gw").is_none() && entry.destination().is_some_and(|to| to.contains(gateway))
        }
    };
    let is_selected = |vip: &Vip| {
        entries.clone().filter_map(|entry| entry.network("from")).any(|from| from.contains(vip.address))
    };
    // Without a prefix length, only the interface says whether a VIP is in the gateway's subnet.
    let would_use_gateway = |vip: &Vip| match vip.network.filter(|network| !is_single_address(*network)) {
        _ if vip.address.is_ipv4() != gateway.is_ipv4() => false,
        _ if matches!(gateway, IpAddr::V6(a) if a.is_unicast_link_local()) => true,
        Some(subnet) => subnet.contains(gateway),
        None => default_route.option("dev").is_none_or(|interface| interface == vip.interface),
    };
    entries.clone().all(fits)
        && vips.iter().any(is_selected)
        && vips.iter().all(|vip| vip.address != gateway && is_selected(vip) == would_use_gateway(vip))
}

fn is_single_address(network: Network) -> bool {
    network.prefix_len() == if network.address().is_ipv4() { 32 } else { 128 }
}

fn is_unicast(address: IpAddr) -> bool {
    let is_reserved = match address {
        IpAddr::V4(a) => !(1..224).contains(&a.octets()[0]),
        IpAddr::V6(a) => a.is_multicast() || a.is_unspecified() || a.to_ipv4_mapped().is_some(),
    };
    !is_reserved && !address.is_loopback()
}
