//! The interfaces of a balancer, and their use by each group.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use komainu_proto::domain::GroupId;
use komainu_proto::network::{Network, same_prefix};

/// The position of the service interface among the interfaces of the data path.
pub const SERVICE_INTERFACE: usize = 0;

/// An Ethernet address.
pub type MacAddress = [u8; 6];

/// A host on the network of one interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Host {
    /// The position of the interface in the node file.
    pub interface: usize,
    /// The host's address.
    pub address: IpAddr,
}

/// The networks of a balancer, as its configuration and its routes describe them.
#[derive(Clone, Debug, Default)]
pub struct NetworkLayout {
    /// The interfaces of the data path, in the order of the node file.
    pub interfaces: Vec<Interface>,
    /// The interfaces that each group uses. This is empty on a balancer with one interface.
    pub uses: BTreeMap<GroupId, BTreeMap<usize, InterfaceUse>>,
    /// The `gateways` of each group, each with the number of services that reply through it.
    pub group_gateways: BTreeMap<GroupId, BTreeMap<Host, u32>>,
    /// The addresses of all groups. They move between the balancers, so they prove nothing.
    pub group_addresses: BTreeSet<IpAddr>,
    /// Whether the network itself replies for every address, as in a cloud.
    pub is_routed: bool,
}

/// One interface of the data path.
#[derive(Clone, Debug, Default)]
pub struct Interface {
    /// The interface's name.
    pub name: String,
    /// This node's addresses, with their prefix lengths.
    pub addresses: Vec<(IpAddr, u8)>,
    /// The subnets of the addresses and of the link routes, without the link-local subnet.
    pub subnets: Vec<(IpAddr, u8)>,
}

/// The use of one interface by one group.
#[derive(Clone, Debug, Default)]
pub struct InterfaceUse {
    /// The sum of the weights of the services that use the interface.
    pub weight: u32,
    /// Whether a VIP is announced here by ARP or neighbour discovery.
    pub has_vip: bool,
    /// The default gateways of replies that the operator has not named, each with its number of services.
    pub routers: BTreeMap<IpAddr, u32>,
    /// All routers through which the group reaches clients or backends.
    pub next_hops: BTreeSet<IpAddr>,
    /// The backends that the group reaches through the interface.
    pub backends: BTreeSet<IpAddr>,
}

impl NetworkLayout {
    /// Returns the interfaces that a group uses.
    pub fn uses_of_group(&self, group: GroupId) -> impl Iterator<Item = (usize, &InterfaceUse)> {
        self.uses.get(&group).into_iter().flatten().map(|(position, used)| (*position, used))
    }

    /// Returns the uses of an interface by all groups.
    pub fn uses_of_interface(&self, position: usize) -> impl Iterator<Item = &InterfaceUse> {
        self.uses.values().filter_map(move |uses| uses.get(&position))
    }

    /// Returns whether a group uses one of the interfaces. An unknown group uses all of them.
    pub(crate) fn is_affected(&self, group: GroupId, positions: &[usize]) -> bool {
        self.uses.get(&group).is_none_or(|uses| positions.iter().any(|position| uses.contains_key(position)))
    }

    pub(crate) fn gateways_of_group(&self, group: GroupId) -> impl Iterator<Item = (Host, u32)> {
        self.group_gateways.get(&group).into_iter().flatten().map(|(host, services)| (*host, *services))
    }

    pub(crate) fn routers(&self, position: usize) -> impl Iterator<Item = IpAddr> {
        let routers = self.uses_of_interface(position).flat_map(|used| used.routers.keys().copied());
        routers.filter(|router| !self.group_addresses.contains(router))
    }

    /// Returns whether a host can be probed from one of this node's addresses. Only gateways get requests
    /// without a source address, because a starting host takes those for an address conflict.
    pub(crate) fn is_neighbour(&self, position: usize, host: IpAddr) -> bool {
        let interface = &self.interfaces[position];
        let is_on_link = interface.address_in_subnet_of(host).is_some() || interface.contains(host);
        is_on_link
            && interface.source_for(host).is_some()
            && !interface.has_address(host)
            && !self.group_addresses.contains(&host)
    }
}

impl Interface {
    /// Returns whether an address is in one of the interface's subnets.
    pub fn contains(&self, address: IpAddr) -> bool {
        self.subnets.iter().any(|&(own, len)| same_prefix(own, address, len))
    }

    pub(crate) fn networks(&self) -> impl Iterator<Item = Network> {
        self.subnets.iter().filter_map(|&(address, len)| Network::containing_address(address, len))
    }

    pub(crate) fn has_address(&self, address: IpAddr) -> bool {
        self.addresses.iter().any(|(own, _)| *own == address)
    }

    pub(crate) fn address_in_subnet_of(&self, host: IpAddr) -> Option<IpAddr> {
        self.addresses.iter().find(|&&(own, len)| same_prefix(own, host, len)).map(|(own, _)| *own)
    }

    /// Returns the address from which this node can send a request to `host`.
    pub(crate) fn source_for(&self, host: IpAddr) -> Option<IpAddr> {
        let mut own = self.addresses.iter().map(|(address, _)| *address);
        self.address_in_subnet_of(host).or_else(|| own.find(|own| host.is_ipv6() && is_link_local(*own)))
    }

    /// Returns whether a ping to `host` leaves through this interface. A ping follows the host's routes.
    pub(crate) fn can_ping(&self, host: IpAddr) -> bool {
        self.address_in_subnet_of(host).is_some() && !is_link_local(host)
    }

    /// Returns a text such as `eth1 (10.79.0.0/24)`.
    pub(crate) fn describe(&self) -> String {
        match self.networks().next() {
            Some(network) => format!("{} ({})", self.name, with_prefix_length(network)),
            None => self.name.clone(),
        }
    }
}

/// Returns a network as text. Unlike its usual form, the text has a prefix length even for one address.
pub(crate) fn with_prefix_length(network: Network) -> String {
    format!("{}/{}", network.address(), network.prefix_len())
}

fn is_link_local(address: IpAddr) -> bool {
    matches!(address, IpAddr::V6(address) if address.is_unicast_link_local())
}
