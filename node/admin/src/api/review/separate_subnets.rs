//! Rejects settings that cannot work because the balancers are in separate subnets, and warns about backends
//! behind an interface that a balancer does not use.
//!
//! The replicated state machine does not know the balancers' subnets, so this check runs before a
//! change is proposed. A problem that the active configuration already has does not block a change.

use std::collections::HashSet;
use std::net::IpAddr;
use std::time::Duration;

use komainu_cluster::node_names::node_name;
use komainu_packet::lane::{LinkInfo, PacketDataPath};
use komainu_proto::cluster::node_answer::Answer;
use komainu_proto::cluster::node_query::Query;
use komainu_proto::cluster::{SubnetsAnswer, SubnetsQuery};
use komainu_proto::diagnostics::{ChangeWarning, FieldWarning};
use komainu_proto::domain::{Announce, Document, Mode, Role};
use komainu_proto::keys::FieldPath;
use komainu_proto::network::same_prefix;
use komainu_runtime::host_network::networks::LocalSubnets;
use komainu_runtime::host_network::unlisted_networks::{
    UnlistedSubnet, find_unlisted_subnets, needs_listed_interface,
};
use komainu_runtime::peers::query_peers;
use komainu_state::{ConfigProblem, State};
use komainu_system::host;

use crate::api::context::Context;

/// How long to wait for a balancer's subnets. After a timeout, the configuration is validated
/// without them.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum number of problems that are reported.
const MAX_PROBLEMS: usize = 100;

/// The address of an interface with its prefix length.
type Subnet = (IpAddr, u8);

/// The subnets of one balancer.
struct Balancer {
    name: String,
    service_subnets: Vec<Subnet>,
    /// The subnets in which the balancer provides the backends' gateway addresses (`inside_vips`).
    gateway_subnets: Vec<Subnet>,
    /// Whether the balancer is on a routed network (`fabric = "routed"`). Such a network can route
    /// any address to the balancer.
    is_on_routed_network: bool,
    unlisted_subnets: Vec<UnlistedSubnet>,
}

impl Balancer {
    fn from_subnets_response(name: String, answer: &SubnetsAnswer) -> Balancer {
        let parse = |text: &String| -> Option<Subnet> {
            let (address, len) = text.split_once('/')?;
            Some((address.parse().ok()?, len.parse().ok()?))
        };
        Balancer {
            name,
            service_subnets: answer.service.iter().filter_map(parse).collect(),
            gateway_subnets: answer.gateway.iter().filter_map(parse).collect(),
            is_on_routed_network: answer.routed_fabric,
            unlisted_subnets: answer.unused.iter().filter_map(|text| UnlistedSubnet::parse(text)).collect(),
        }
    }
}

/// Returns this node's subnets in response to another node's query.
pub(crate) fn subnets_response(data_path: Option<&dyn PacketDataPath>, routed_fabric: bool) -> SubnetsAnswer {
    let Some(data_path) = data_path else { return describe_links(&[], routed_fabric) };
    let unlisted =
        find_unlisted_subnets(&data_path.network_snapshot(), &LocalSubnets::of_data_path(data_path));
    let unused = unlisted.iter().map(ToString::to_string).collect();
    SubnetsAnswer { unused, ..describe_links(&data_path.links(), routed_fabric) }
}

/// Describes the interfaces of the data path. The first entry of `links` is
/// the service interface. Link-local addresses and host addresses (/32 or /128) are omitted,
/// because they identify no subnet.
fn describe_links(links: &[LinkInfo], routed_fabric: bool) -> SubnetsAnswer {
    let identifies_subnet = |(address, len): &&Subnet| match address {
        IpAddr::V4(v4) => !v4.is_link_local() && *len < 32,
        IpAddr::V6(v6) => !v6.is_unicast_link_local() && *len < 128,
    };
    let subnets_of = |links: &[LinkInfo]| -> Vec<String> {
        let subnets = links.iter().flat_map(|link| &link.addresses).filter(identifies_subnet);
        subnets.map(|(address, len)| format!("{address}/{len}")).collect()
    };
    let (service, inside) = links.split_at(links.len().min(1));
    let gateway = subnets_of(if inside.is_empty() { service } else { inside });
    let addresses = host::local_addresses().iter().map(|(_, address)| address.to_string()).collect();
    SubnetsAnswer { service: subnets_of(service), gateway, routed_fabric, addresses, unused: Vec::new() }
}

/// Returns the subnet problems and warnings that `document` has but the active configuration does not.
pub(super) async fn review_subnets(
    context: &Context,
    state: &State,
    document: &Document,
) -> (Vec<ConfigProblem>, Vec<FieldWarning>) {
    let view = context.cluster.current_cluster_view();
    let members = || state.members.iter().map(|m| &m.node).filter(|node| node.role == Role::Balancer);
    let balancer_count = members().count();
    let alive =
        members().map(|node| node.id).filter(|id| view.members.iter().any(|m| m.node.id == *id && m.alive));
    let alive: Vec<_> = alive.collect();
    let mut balancers = Vec::new();
    for (node, response) in
        query_peers(&context.cluster, alive, Query::Subnets(SubnetsQuery {}), QUERY_TIMEOUT).await
    {
        // Releases up to 0.5.0 do not support this query.
        if let Answer::Subnets(answer) = response {
            balancers.push(Balancer::from_subnets_response(node_name(&view, node), &answer));
        }
    }
    balancers.sort_by(|a, b| a.name.cmp(&b.name));
    let warnings = unlisted_interface_warnings(state, document, &balancers);
    if balancer_count < 2 {
        return (Vec::new(), warnings);
    }
    let mut problems = find_problems(document, &balancers, balancer_count);
    if !problems.is_empty() {
        let active = find_problems(&state.full_document(), &balancers, balancer_count);
        let known: HashSet<(&String, &String)> = active.iter().map(|p| (&p.value, &p.reason)).collect();
        problems.retain(|p| !known.contains(&(&p.value, &p.reason)));
        problems.truncate(MAX_PROBLEMS);
    }
    (problems, warnings)
}

/// Returns one warning for each unlisted interface of a balancer behind which `document` adds a backend.
fn unlisted_interface_warnings(
    state: &State,
    document: &Document,
    balancers: &[Balancer],
) -> Vec<FieldWarning> {
    let active = state.services.iter().filter(|service| needs_listed_interface(service.config.mode));
    let known: HashSet<IpAddr> =
        active.flat_map(|s| s.configured_backends()).map(|b| b.config.address).collect();
    let mut added = Vec::new();
    for (i, service) in document.services.iter().enumerate().filter(|(_, s)| needs_listed_interface(s.mode)) {
        let backends = service.backends.iter().enumerate().filter(|(_, b)| !known.contains(&b.address));
        added.extend(backends.map(|(j, backend)| (i, service, j, backend)));
    }
    let mut warnings = Vec::new();
    for balancer in balancers.iter().filter(|balancer| !balancer.is_on_routed_network) {
        for subnet in &balancer.unlisted_subnets {
            let listed = || balancer.service_subnets.iter().chain(&balancer.gateway_subnets);
            let is_behind =
                |address| subnet.has_neighbour(address) && subnets_contain(listed(), address) != Some(true);
            let Some((i, service, j, backend)) = added.iter().find(|(.., b)| is_behind(b.address)) else {
                continue;
            };
            let path = FieldPath::of("service").index(*i).named(&service.name).key("backend").index(*j);
            let data = ChangeWarning::BackendBehindUnlistedInterface {
                node: balancer.name.clone(),
                interface: subnet.interface.clone(),
                backend: format!("{}/{}", service.name, backend.name),
            };
            warnings.push(FieldWarning::new(path.named(&backend.name).key("address"), backend.address, data));
        }
    }
    warnings
}

/// Returns whether `address` is in one of the subnets, or `None` if there is no subnet of its
/// address family.
fn subnets_contain<'a>(subnets: impl IntoIterator<Item = &'a Subnet>, address: IpAddr) -> Option<bool> {
    let of_family = subnets.into_iter().filter(|(own, _)| own.is_ipv4() == address.is_ipv4());
    of_family.map(|(own, len)| same_prefix(*own, address, *len)).max()
}

/// Splits the balancers' names into two lists according to `has_address`. `Some(true)` selects the
/// first list, and `Some(false)` selects the second. `None` omits the balancer.
fn partition_balancers_by_address_presence(
    balancers: &[Balancer],
    has_address: impl Fn(&Balancer) -> Option<bool>,
) -> (Vec<&str>, Vec<&str>) {
    let (mut inside, mut outside) = (Vec::new(), Vec::new());
    for balancer in balancers {
        match has_address(balancer) {
            Some(true) => inside.push(balancer.name.as_str()),
            Some(false) => outside.push(balancer.name.as_str()),
            None => {}
        }
    }
    (inside, outside)
}

/// Returns whether the service interfaces of two balancers share a subnet. Only the address family
/// of `vip` is considered.
fn any_balancers_share_service_subnet(balancers: &[Balancer], vip: IpAddr) -> bool {
    balancers.iter().enumerate().any(|(i, balancer)| {
        let mut of_family = balancer.service_subnets.iter().filter(|(own, _)| own.is_ipv4() == vip.is_ipv4());
        of_family.any(|(own, _)| {
            balancers[..i].iter().any(|other| subnets_contain(&other.service_subnets, *own) == Some(true))
        })
    })
}

/// Returns all subnet problems of a configuration. `balancers` holds the known subnets and may omit
/// some balancers. `balancer_count` is the total number of balancers in the cluster.
fn find_problems(document: &Document, balancers: &[Balancer], balancer_count: usize) -> Vec<ConfigProblem> {
    let mut problems = Vec::new();
    let mut reject = |path: FieldPath, value: IpAddr, reason: String, action: &str| {
        problems.push(ConfigProblem { path, value: value.to_string(), reason, action: action.to_owned() });
    };
    let has_routed_fabric = balancers.iter().any(|b| b.is_on_routed_network);
    for (i, group) in document.groups.iter().enumerate().filter(|_| !has_routed_fabric) {
        let path = FieldPath::of("group").index(i).named(&group.name);
        if group.announce == Announce::Arp {
            for (j, &vip) in group.vips.iter().enumerate() {
                let (inside, outside) = partition_balancers_by_address_presence(balancers, |b| {
                    subnets_contain(&b.service_subnets, vip)
                });
                let action = "set announce = \"route\", or put the balancers into one subnet";
                if inside.len() == 1 && outside.len() + 1 == balancer_count {
                    let reason = format!(
                        "only {} is in this VIP's subnet, so no other balancer can announce the VIP by ARP or neighbour discovery",
                        inside[0]
                    );
                    reject(path.key("vips").index(j), vip, reason, action);
                } else if outside.len() == balancer_count
                    && !balancers.iter().any(|b| subnets_contain(&b.gateway_subnets, vip) == Some(true))
                    && !any_balancers_share_service_subnet(balancers, vip)
                {
                    let reason = "ARP or neighbour discovery cannot move this VIP between the balancers: no \
                        balancer is in the VIP's subnet, and the balancers share no subnet";
                    reject(path.key("vips").index(j), vip, reason.to_owned(), action);
                }
            }
            continue;
        }
        let has_mode = |mode: Mode| document.services.iter().any(|s| s.group == group.name && s.mode == mode);
        if has_mode(Mode::Nat) || has_mode(Mode::Tunnel) {
            for (j, &address) in group.snat.iter().enumerate() {
                let (inside, outside) = partition_balancers_by_address_presence(balancers, |b| {
                    subnets_contain(b.service_subnets.iter().chain(&b.gateway_subnets), address)
                });
                if !inside.is_empty() && !outside.is_empty() {
                    let reason = format!(
                        "this SNAT address is in a subnet of {}, so the backends' replies would not reach {}",
                        inside.join(", "),
                        outside.join(", ")
                    );
                    let action =
                        "take the SNAT address from the routed prefix, outside the balancers' subnets";
                    reject(path.key("snat").index(j), address, reason, action);
                }
            }
        }
        if has_mode(Mode::NatTransparent) {
            for (j, &vip) in group.inside_vips.iter().enumerate() {
                let (inside, outside) = partition_balancers_by_address_presence(balancers, |b| {
                    subnets_contain(b.service_subnets.iter().chain(&b.gateway_subnets), vip)
                });
                if !inside.is_empty() && !outside.is_empty() {
                    let reason = format!(
                        "mode nat-transparent requires every balancer to be in the subnet of the backends' \
                         gateway; these balancers are outside it: {}",
                        outside.join(", ")
                    );
                    let action = "connect all balancers to that subnet, or use mode nat, tunnel, http or tcp";
                    reject(path.key("inside_vips").index(j), vip, reason, action);
                }
            }
        }
    }
    for (i, service) in document.services.iter().enumerate().filter(|(_, s)| s.mode == Mode::Dsr) {
        if !document.groups.iter().any(|g| g.name == service.group && g.announce == Announce::Route) {
            continue;
        }
        for (j, backend) in service.backends.iter().enumerate() {
            for &address in backend.all_addresses() {
                let (_, outside) = partition_balancers_by_address_presence(balancers, |b| {
                    subnets_contain(b.service_subnets.iter().chain(&b.gateway_subnets), address)
                });
                if !outside.is_empty() {
                    let path = FieldPath::of("service")
                        .index(i)
                        .named(&service.name)
                        .key("backend")
                        .index(j)
                        .named(&backend.name)
                        .key("address");
                    let reason = format!(
                        "in mode dsr a backend must share a subnet with every balancer, which is not the case for {}",
                        outside.join(", ")
                    );
                    reject(path, address, reason, "use mode tunnel, which works across routers");
                }
            }
        }
    }
    problems
}

#[cfg(test)]
mod tests {
    use komainu_proto::diagnostics::testing::assert_raised_and_cleared;

    use super::*;

    fn test_balancer(name: &str, service: &str, inside: &str) -> Balancer {
        let link = |subnet: &str| LinkInfo {
            name: "eth0".to_owned(),
            up: true,
            mac: None,
            addresses: vec![(subnet.parse().unwrap(), 24), ("fe80::1".parse().unwrap(), 64)],
        };
        Balancer::from_subnets_response(
            name.to_owned(),
            &describe_links(&[link(service), link(inside)], false),
        )
    }

    /// Returns the addresses that are rejected in a cluster of two balancers.
    fn rejected_addresses(announce: &str, mode: &str, balancers: &[Balancer]) -> Vec<String> {
        let text = format!(
            "[[group]]\nname = \"web\"\nvips = [\"192.0.2.100\"]\ninside_vips = [\"10.1.0.100\"]\n\
             announce = \"{announce}\"\n[[service]]\nname = \"web\"\ngroup = \"web\"\nvip = \"192.0.2.100\"\n\
             port = 80\nmode = \"{mode}\"\n[[service.backend]]\nname = \"be1\"\naddress = \"10.1.0.11\"\nport = 80\n"
        );
        let document = komainu_config::document::parse("services.toml", &text).unwrap().document;
        find_problems(&document, balancers, 2).into_iter().map(|problem| problem.value).collect()
    }

    #[test]
    fn new_backend_behind_an_unlisted_interface_gets_a_warning() {
        let warnings = |mode: &str, inside: &str| {
            let text = format!(
                "[[service]]\nname = 'web'\ngroup = 'web'\nvip = '192.0.2.100'\nport = 80\nmode = '{mode}'\n\
                 backend = [{{ name = 'be1', address = '10.1.0.11', port = 80 }}]\n"
            );
            let document = komainu_config::document::parse("services.toml", &text).unwrap().document;
            let unlisted_subnets = vec![UnlistedSubnet::parse("eth1 10.1.0.2/24").unwrap()];
            let balancer = Balancer { unlisted_subnets, ..test_balancer("lb1", "192.0.2.2", inside) };
            let found = unlisted_interface_warnings(&State::default(), &document, &[balancer]);
            found.iter().map(FieldWarning::to_wire).collect::<Vec<_>>()
        };
        let code = "backend_behind_unlisted_interface";
        assert_raised_and_cleared(code, warnings("nat", "10.9.0.2"), warnings("nat", "10.1.0.3"));
        assert_raised_and_cleared(code, warnings("dsr", "10.9.0.2"), warnings("tcp", "10.9.0.2"));
    }

    #[test]
    fn settings_that_need_a_common_subnet_are_rejected_only_without_one() {
        let with_second = |service: &str, inside: &str| {
            [test_balancer("lb1", "192.0.2.2", "10.1.0.2"), test_balancer("lb2", service, inside)]
        };
        let together = with_second("192.0.2.3", "10.1.0.3");
        let shared_inside = with_second("198.51.100.3", "10.1.0.3");
        let mut apart = with_second("198.51.100.3", "10.2.0.3");
        for (announce, mode, address) in [
            ("arp", "nat", "192.0.2.100"),
            ("route", "nat-transparent", "10.1.0.100"),
            ("route", "dsr", "10.1.0.11"),
        ] {
            assert_eq!(rejected_addresses(announce, mode, &apart), [address]);
            assert!(rejected_addresses(announce, mode, &together).is_empty(), "{mode}");
            assert!(rejected_addresses(announce, mode, &apart[..1]).is_empty(), "{mode}");
            assert_eq!(rejected_addresses(announce, mode, &shared_inside).is_empty(), announce == "route");
        }
        assert!(rejected_addresses("route", "nat", &apart).is_empty());
        // The VIP is in no balancer's subnet.
        for (second, is_accepted) in [("203.0.113.3", true), ("198.51.100.3", false)] {
            let balancers =
                [test_balancer("lb1", "203.0.113.2", "10.1.0.2"), test_balancer("lb2", second, "10.1.0.3")];
            assert_eq!(rejected_addresses("arp", "nat", &balancers).is_empty(), is_accepted, "{second}");
        }
        apart[0].is_on_routed_network = true;
        assert!(rejected_addresses("arp", "nat", &apart).is_empty());
    }
}
