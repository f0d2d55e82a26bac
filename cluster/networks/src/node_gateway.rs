//! Selects and follows the host that shows whether the service network works. A link can be up although its
//! switch port leads nowhere.

use std::collections::BTreeSet;
use std::net::IpAddr;

use komainu_proto::domain::{Health, NodeId};
use komainu_state::State;

use crate::gateway::{GatewayContact, GatewayKind};
use crate::layout::Interface;

/// The number of backends that stand in for a missing gateway. Several are probed because one may be down.
const MAX_PROBED_BACKENDS: usize = 4;

/// The hosts that a node probes on the service network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NodeGateway {
    /// The gateway in the node file.
    Configured(IpAddr),
    /// The gateway of the interface's default route.
    Default(IpAddr),
    /// Backends on the service network, at least one of which must respond.
    Backends(Vec<IpAddr>),
}

impl NodeGateway {
    /// Selects some backends in the subnets of the service interface. Backends that are up come first.
    pub fn from_backends(state: &State, interface: &Interface) -> Option<NodeGateway> {
        let mut addresses: Vec<IpAddr> = Vec::new();
        for wants_up in [true, false] {
            for service in &state.services {
                for backend in service.configured_backends() {
                    let address = backend.config.address;
                    if addresses.len() < MAX_PROBED_BACKENDS
                        && (service.health(backend) == Health::Up) == wants_up
                        && interface.address_in_subnet_of(address).is_some()
                        && !interface.has_address(address)
                        && !addresses.contains(&address)
                    {
                        addresses.push(address);
                    }
                }
            }
        }
        (!addresses.is_empty()).then_some(NodeGateway::Backends(addresses))
    }

    fn addresses(&self) -> &[IpAddr] {
        match self {
            NodeGateway::Configured(one) | NodeGateway::Default(one) => std::slice::from_ref(one),
            NodeGateway::Backends(all) => all,
        }
    }

    fn describe_failure(&self) -> String {
        match self {
            NodeGateway::Configured(address) | NodeGateway::Default(address) => {
                format!("gateway {address} does not respond")
            }
            NodeGateway::Backends(all) => {
                let all: Vec<String> = all.iter().map(ToString::to_string).collect();
                format!("no backend responds on the service network (probed {})", all.join(", "))
            }
        }
    }
}

/// The probes of the node's gateway.
#[derive(Debug)]
pub(crate) struct NodeGatewayContact {
    pub(crate) contact: GatewayContact,
    /// The hosts of the current round.
    probed: Option<NodeGateway>,
    /// The hosts of the latest result.
    judged: Option<NodeGateway>,
    /// The hosts of the latest response, and the address that sent it.
    last_responder: Option<(NodeGateway, IpAddr)>,
    /// The other balancers that lacked their gateway although this node got a response.
    peers_with_own_fault: BTreeSet<NodeId>,
}

impl Default for NodeGatewayContact {
    fn default() -> NodeGatewayContact {
        let contact = GatewayContact::new(GatewayKind::Node);
        NodeGatewayContact {
            contact,
            probed: None,
            judged: None,
            last_responder: None,
            peers_with_own_fault: BTreeSet::new(),
        }
    }
}

impl NodeGatewayContact {
    pub(crate) fn begin_round(&mut self, gateway: Option<NodeGateway>, has_link: bool) {
        match gateway {
            None => self.judged = None,
            Some(NodeGateway::Configured(_)) => self.contact.begin_round(),
            Some(_) if has_link => self.contact.begin_round(),
            // The cable may be plugged into another port, so the earlier results no longer count.
            Some(_) => {
                self.contact = GatewayContact::new(GatewayKind::Node);
                self.judged.clone_from(&gateway);
            }
        }
        self.probed = gateway;
    }

    /// Returns the addresses of which the current round needs one to respond.
    pub(crate) fn awaited_addresses(&self) -> &[IpAddr] {
        self.probed.as_ref().filter(|_| self.contact.is_awaited).map_or(&[], NodeGateway::addresses)
    }

    /// Returns the awaited address that is most likely to respond.
    pub(crate) fn address_to_ping(&self) -> Option<IpAddr> {
        let awaited = self.awaited_addresses();
        let known = self.last_responder.as_ref().map(|(_, address)| *address);
        known.filter(|address| awaited.contains(address)).or(awaited.first().copied())
    }

    /// Records the result of the current round, unless it has one.
    pub(crate) fn record(&mut self, responder: Option<IpAddr>) {
        let Some(gateway) = self.probed.clone().filter(|_| self.contact.is_awaited) else { return };
        let before = self.contact.health;
        self.contact.record(responder.is_some(), false);
        if self.contact.health != before {
            tracing::info!(asked = ?gateway.addresses(), health = %self.contact.health, "gateway health changed");
        }
        if let Some(address) = responder {
            self.last_responder = Some((gateway.clone(), address));
        }
        self.judged = Some(gateway);
    }

    /// Declares a silent gateway down if another balancer has lost its own since the latest response. After a
    /// pause, this node would otherwise seem to reach a failed gateway for long enough to get the groups.
    pub(crate) fn compare_with_peers(&mut self, peers_without_gateway: BTreeSet<NodeId>) {
        if self.contact.has_just_responded() {
            self.peers_with_own_fault = peers_without_gateway;
            return;
        }
        self.peers_with_own_fault.retain(|peer| peers_without_gateway.contains(peer));
        let has_new_loss: bool = peers_without_gateway != self.peers_with_own_fault;
        if has_new_loss && self.contact.is_silent() && self.contact.health == Health::Up {
            self.contact.health = Health::Down;
            tracing::info!("the gateway responds neither to this node nor to another balancer");
        }
    }

    /// Returns the gateway's health, or `None` if the node has no gateway.
    pub(crate) fn health(&self) -> Option<Health> {
        self.judged.as_ref().map(|_| self.contact.health)
    }

    /// Returns whether the gateway responds, or `None` if that says nothing about this node. A host that the
    /// operator has not named may never respond, so it counts only while another balancer reaches its own.
    pub(crate) fn is_reachable(&self, peer_reaches_gateway: bool) -> Option<bool> {
        match (self.judged.as_ref()?, self.contact.health) {
            (NodeGateway::Configured(_), health) => Some(health != Health::Down),
            (_, Health::Up) => Some(true),
            // `Unknown` counts as down, because a switch may block a port for 30 s after its link comes up.
            (_, Health::Down | Health::Unknown) => peer_reaches_gateway.then_some(false),
        }
    }

    /// Returns whether the latest probe got no response, but the gateway is not yet down.
    pub(crate) fn has_unconfirmed_failure(&self) -> bool {
        self.contact.history.misses > 0 && self.health().is_some_and(|health| health != Health::Down)
    }

    pub(crate) fn describe_failure(&self) -> Option<String> {
        self.judged.as_ref().map(NodeGateway::describe_failure)
    }

    /// Describes a gateway that is down although it has responded earlier. The health checks report
    /// unreachable backends.
    pub(crate) fn describe_loss(&self) -> Option<String> {
        let (gateway, _) = self.last_responder.as_ref()?;
        let is_lost = self.health() == Some(Health::Down) && self.judged.as_ref() == Some(gateway);
        (is_lost && !matches!(gateway, NodeGateway::Backends(_))).then(|| gateway.describe_failure())
    }
}
