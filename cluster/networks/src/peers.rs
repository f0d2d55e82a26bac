//! The reports of the other members, from their heartbeats and from their responses to queries.

use std::net::IpAddr;

use komainu_proto::cluster::NetworkNeighbours;
use komainu_proto::domain::NodeId;
use komainu_proto::network::Network;
use komainu_state::api::SelfHealth;

use crate::layout::{Interface, with_prefix_length};

/// Another member whose heartbeats arrive.
#[derive(Clone, Copy, Debug)]
pub struct Peer<'a> {
    /// The member's ID.
    pub node: NodeId,
    /// Whether the member is a balancer.
    pub is_balancer: bool,
    /// The newest format that the member reads, if it is known.
    pub format: Option<u8>,
    /// The health in the member's latest heartbeat.
    pub health: Option<&'a SelfHealth>,
}

/// Returns the health of each peer that reports one.
pub(crate) fn healths<'a>(peers: &[Peer<'a>]) -> impl Iterator<Item = &'a SelfHealth> + Clone {
    peers.iter().filter_map(|peer| peer.health)
}

/// A balancer's report about one of its networks. See [`NetworkNeighbours`].
#[derive(Clone, Debug, Default)]
pub(crate) struct PeerNetwork {
    pub(crate) subnets: Vec<Network>,
    pub(crate) addresses: Vec<IpAddr>,
    pub(crate) responding: Vec<IpAddr>,
    pub(crate) known: Vec<IpAddr>,
}

impl PeerNetwork {
    pub(crate) fn from_wire(wire: &NetworkNeighbours) -> PeerNetwork {
        let parse = |texts: &[String]| texts.iter().filter_map(|text| text.parse().ok()).collect();
        PeerNetwork {
            subnets: wire.subnets.iter().filter_map(|text| parse_subnet(text)).collect(),
            addresses: parse(&wire.addresses),
            responding: parse(&wire.responding),
            known: parse(&wire.known),
        }
    }

    pub(crate) fn to_wire(&self) -> NetworkNeighbours {
        let format = |addresses: &[IpAddr]| addresses.iter().map(ToString::to_string).collect();
        NetworkNeighbours {
            subnets: self.subnets.iter().copied().map(with_prefix_length).collect(),
            addresses: format(&self.addresses),
            responding: format(&self.responding),
            known: format(&self.known),
        }
    }

    pub(crate) fn is_network_of(&self, interface: &Interface) -> bool {
        interface.networks().any(|own| self.subnets.contains(&own))
    }
}

/// The responses to the latest query.
#[derive(Debug, Default)]
pub(crate) struct PeerReports {
    pub(crate) networks: Vec<PeerNetwork>,
    /// The balancers that have reported all their networks.
    pub(crate) complete: Vec<NodeId>,
    pub(crate) seconds_until_idle_query: u32,
}

impl PeerReports {
    pub(crate) fn about(&self, interface: &Interface) -> impl Iterator<Item = &PeerNetwork> {
        self.networks.iter().filter(move |report| report.is_network_of(interface))
    }

    /// Returns the third hosts that respond to other balancers on the network of an interface.
    pub(crate) fn responders(&self, interface: &Interface) -> Vec<IpAddr> {
        let all = self.about(interface).flat_map(|report| report.responding.iter().copied());
        all.filter(|host| !interface.has_address(*host)).collect()
    }
}

fn parse_subnet(text: &str) -> Option<Network> {
    let (address, len) = text.split_once('/')?;
    Network::containing_address(address.parse().ok()?, len.parse().ok()?)
}
