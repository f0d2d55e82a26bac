//! Finds the interfaces and gateways that each group uses, from the configuration and the host's routes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use komainu_networks::{Host, Interface, InterfaceUse, NetworkLayout, SERVICE_INTERFACE};
use komainu_packet::lane::{LinkInfo, PacketDataPath};
use komainu_packet::netlink::{NetworkSnapshot, RouteTarget, is_ipv6_link_local};
use komainu_packet::plan::GroupPlan;
use komainu_packet::reply_routes::ReplyRoutes;
use komainu_packet::tables::AddressRoles;
use komainu_proto::domain::{Announce, Mode};
use komainu_state::{GroupState, ServiceState, State};

use crate::forwarding::planner::group_forwarding_plan;
use crate::host_network::networks::has_same_topology;
use crate::host_network::reply_routes::count_replying_services;

/// The weight of a service that serves nobody without an interface.
const ESSENTIAL: u32 = 2;
/// The weight of a service that loses some of its clients or backends with an interface.
const PARTIAL: u32 = 1;
/// The number of routes of the main table that are searched for routers.
const MAX_SEARCHED_ROUTES: usize = 4096;

type UseByInterface = BTreeMap<usize, InterfaceUse>;

/// The inputs from which a layout is derived.
#[derive(Clone, Default)]
pub(super) struct LayoutSources {
    state: Arc<State>,
    snapshot: Arc<NetworkSnapshot>,
    routes: Arc<ReplyRoutes>,
}

struct LayoutBuilder {
    layout: NetworkLayout,
    links: Vec<LinkInfo>,
    /// One network behind each router that has a specific route in the main table.
    routed_networks: BTreeMap<(u32, IpAddr), IpAddr>,
    state: Arc<State>,
    snapshot: Arc<NetworkSnapshot>,
    routes: Arc<ReplyRoutes>,
}

impl LayoutSources {
    pub(super) fn read(state: &Arc<State>, data_path: &dyn PacketDataPath) -> LayoutSources {
        LayoutSources {
            state: state.clone(),
            snapshot: data_path.network_snapshot(),
            routes: data_path.reply_routes(),
        }
    }

    pub(super) fn is_same_as(&self, other: &LayoutSources) -> bool {
        Arc::ptr_eq(&self.state, &other.state)
            && Arc::ptr_eq(&self.routes, &other.routes)
            && has_same_topology(&self.snapshot, &other.snapshot)
    }

    /// Returns the layout that follows `previous`.
    pub(super) fn build_layout(&self, links: Vec<LinkInfo>, previous: &NetworkLayout) -> NetworkLayout {
        let LayoutSources { state, snapshot, routes } = self.clone();
        let layout = NetworkLayout {
            interfaces: links.iter().map(|link| describe_interface(link, &snapshot)).collect(),
            is_routed: previous.is_routed,
            ..NetworkLayout::default()
        };
        let mut builder =
            LayoutBuilder { layout, links, routed_networks: BTreeMap::new(), state, snapshot, routes };
        let groups = &self.state.groups;
        builder.layout.group_gateways =
            groups.iter().map(|group| (group.id, builder.find_gateways(group))).collect();
        if builder.links.len() > 1 {
            builder.layout.group_addresses = groups.iter().flat_map(|group| group.addresses()).collect();
            builder.routed_networks = find_routed_networks(&self.snapshot);
            builder.layout.uses = groups.iter().map(|group| (group.id, builder.find_uses(group))).collect();
            builder.keep_uses_of_down_interfaces(previous);
            builder.assign_unused_interfaces();
        }
        builder.layout
    }
}

impl LayoutBuilder {
    /// Returns a group's `gateways`, each with its number of services. The local programs behind a VIP count as one.
    fn find_gateways(&self, group: &GroupState) -> BTreeMap<Host, u32> {
        let mut gateways = BTreeMap::new();
        for (vip, gateway) in self.routes.group(group.id.0).iter().flat_map(|group| &group.gateways) {
            let Some(interface) = self.position_of(gateway.subnet.ifindex) else { continue };
            let services =
                count_replying_services(&self.state, *vip) + u32::from(group.config.delivers_to_host_stack());
            *gateways.entry(Host { interface, address: gateway.address }).or_default() += services;
        }
        gateways
    }

    fn find_uses(&self, group: &GroupState) -> UseByInterface {
        let plan = group_forwarding_plan(&self.state, group);
        let mut uses = UseByInterface::new();
        for &vip in &plan.vips {
            let position = self.interface_of(&plan, vip).unwrap_or(SERVICE_INTERFACE);
            uses.entry(position).or_default().has_vip = group.config.announce == Announce::Arp;
            for service in self.state.services.iter().filter(|service| service.config.vip == vip) {
                self.add_service(&mut uses, vip, position, Some(service));
            }
            if group.config.delivers_to_host_stack() {
                self.add_service(&mut uses, vip, position, None);
            }
        }
        for &address in plan.inside_vips.iter().chain(&plan.snat_addresses) {
            if let Some(position) = self.interface_of(&plan, address) {
                uses.entry(position).or_default();
            }
        }
        uses.values_mut().for_each(|used| used.weight = used.weight.max(PARTIAL));
        uses
    }

    /// Adds the needs of a service, or those of the local programs behind a VIP.
    fn add_service(
        &self,
        uses: &mut UseByInterface,
        vip: IpAddr,
        vip_position: usize,
        service: Option<&ServiceState>,
    ) {
        let mut weights = BTreeMap::new();
        if service.is_none_or(|service| !matches!(service.config.mode, Mode::Dsr | Mode::Tunnel)) {
            weights.extend(self.add_reply_routes(uses, vip).into_iter().map(|position| (position, PARTIAL)));
        }
        let mut backend_positions = BTreeSet::new();
        for backend in service.iter().flat_map(|service| service.configured_backends()) {
            let address = backend.config.address;
            let is_local = address.is_loopback();
            let position = self.add_route(uses, self.snapshot.routes.lookup(address).filter(|_| !is_local));
            backend_positions.insert(position);
            if let Some(position) = position {
                uses.entry(position).or_default().backends.insert(address);
            }
        }
        let weight = if backend_positions.len() == 1 { ESSENTIAL } else { PARTIAL };
        weights.extend(backend_positions.into_iter().flatten().map(|position| (position, weight)));
        weights.insert(vip_position, ESSENTIAL);
        // The path to this host's own programs needs no carrier on the service interface, but it fails
        // while that interface is set down.
        let service_link = self.snapshot.link(&self.links[SERVICE_INTERFACE].name);
        let ends_on_host = service.is_none_or(|service| service.config.mode.is_proxied());
        if ends_on_host && service_link.is_none_or(|link| !link.admin_up) {
            weights.insert(SERVICE_INTERFACE, ESSENTIAL);
        }
        for (position, weight) in weights {
            uses.entry(position).or_default().weight += weight;
        }
    }

    /// Adds the routers of the replies from `vip`, and returns their interfaces.
    fn add_reply_routes(&self, uses: &mut UseByInterface, vip: IpAddr) -> Vec<usize> {
        let default = self.routes.default_route(vip);
        let position = self.add_route(uses, default);
        if let Some((position, RouteTarget::Gateway { ifindex, address })) = position.zip(default) {
            let is_node_gateway = position == SERVICE_INTERFACE
                && self.snapshot.routes.default_gateways(ifindex).contains(&address);
            if !is_node_gateway && !self.routes.has_own_gateway(vip) {
                *uses.entry(position).or_default().routers.entry(address).or_default() += 1;
            }
        }
        let clients = self.routed_networks.values().filter(|client| client.is_ipv4() == vip.is_ipv4());
        clients
            .filter_map(|client| self.add_route(uses, self.routes.route(vip, *client)))
            .chain(position)
            .collect()
    }

    /// Adds the router of a route, and returns its interface.
    fn add_route(&self, uses: &mut UseByInterface, route: Option<RouteTarget>) -> Option<usize> {
        let position = self.position_of(route?.ifindex()?)?;
        if let RouteTarget::Gateway { address, .. } = route? {
            uses.entry(position).or_default().next_hops.insert(address);
        }
        Some(position)
    }

    fn position_of(&self, ifindex: u32) -> Option<usize> {
        self.links
            .iter()
            .position(|link| self.snapshot.link(&link.name).is_some_and(|link| link.index == ifindex))
    }

    fn interface_of(&self, plan: &GroupPlan, address: IpAddr) -> Option<usize> {
        let interfaces = &self.layout.interfaces;
        // An interface that is down may have lost the subnet together with its addresses.
        if !is_ipv6_link_local(address) && !interfaces.iter().any(|interface| interface.contains(address)) {
            let lacks_family =
                |i: &Interface| i.subnets.iter().all(|(own, _)| own.is_ipv4() != address.is_ipv4());
            let mut all = interfaces.iter().zip(&self.links);
            if let Some(position) = all.position(|(interface, link)| !link.up && lacks_family(interface)) {
                return Some(position);
            }
        }
        let roles = AddressRoles::in_group(plan, address);
        let port = roles.arp_reply_interface(address, |port| Some(&interfaces.get(port.index())?.subnets))?;
        Some(port.index())
    }

    /// An interface loses its routes when it is set down, but its groups still need it.
    fn keep_uses_of_down_interfaces(&mut self, previous: &NetworkLayout) {
        for (position, link) in self.links.iter().enumerate().filter(|(_, link)| !link.up) {
            let has_lost_routes = self.layout.interfaces[position].subnets.is_empty()
                || self.snapshot.link(&link.name).is_none_or(|link| !link.admin_up);
            for (group, uses) in self.layout.uses.iter_mut().filter(|_| has_lost_routes) {
                let earlier = previous.uses.get(group).and_then(|uses| uses.get(&position));
                uses.extend(earlier.map(|used| (position, used.clone())));
            }
        }
    }

    /// The configuration shows neither the networks of local programs nor the uplinks of a routed group.
    /// An interface without any other use can be listed only for them.
    fn assign_unused_interfaces(&mut self) {
        let unused: Vec<usize> = (0..self.links.len())
            .filter(|position| self.layout.uses_of_interface(*position).next().is_none())
            .collect();
        for group in &self.state.groups {
            if group.config.delivers_to_host_stack() || group.config.announce == Announce::Route {
                let used = InterfaceUse { weight: PARTIAL, ..InterfaceUse::default() };
                self.layout
                    .uses
                    .entry(group.id)
                    .or_default()
                    .extend(unused.iter().map(|position| (*position, used.clone())));
            }
        }
    }
}

fn describe_interface(link: &LinkInfo, snapshot: &NetworkSnapshot) -> Interface {
    let mut subnets = link.addresses.clone();
    subnets.retain(|(address, _)| !is_ipv6_link_local(*address));
    subnets.extend(
        snapshot.link(&link.name).into_iter().flat_map(|link| snapshot.link_route_subnets(link.index)),
    );
    Interface { name: link.name.clone(), addresses: link.addresses.clone(), subnets }
}

fn find_routed_networks(snapshot: &NetworkSnapshot) -> BTreeMap<(u32, IpAddr), IpAddr> {
    let mut networks = BTreeMap::new();
    for (network, _, target) in
        snapshot.routes.iter().take(MAX_SEARCHED_ROUTES).filter(|(_, len, _)| *len > 0)
    {
        if let RouteTarget::Gateway { ifindex, address } = target {
            // All balancers must choose the same network.
            let lowest = networks.entry((ifindex, address)).or_insert(network);
            *lowest = network.min(*lowest);
        }
    }
    networks
}
