//! One network of a site: a switch with a port for each balancer, a client, and perhaps a gateway.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crate::time::SimTime;

const CLIENT_HOST_NUMBER: u8 = 100;
const GATEWAY_HOST_NUMBER: u8 = 254;

/// How the balancers know a network's gateway.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum GatewayRole {
    /// It is the gateway of the node.
    Node,
    /// It is in the `gateways` of the network's group.
    Group,
    /// A source rule selects it.
    Router,
    /// The network has no gateway.
    None,
}

/// A fault of one balancer on one network.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    NoLink,
    /// The link is up, but the switch port forwards nothing.
    BlockedPort,
    /// Only the gateway is unreachable.
    NoPathToGateway,
}

/// A gateway's limit of one response in each interval, which all balancers share.
#[derive(Clone, Copy, Debug)]
pub(super) struct RateLimit {
    interval: SimTime,
    next_response_at: SimTime,
}

#[derive(Clone, Debug)]
pub(super) struct Network {
    position: usize,
    pub(super) gateway_role: GatewayRole,
    pub(super) gateway_ignores_pings: bool,
    pub(super) rate_limit: Option<RateLimit>,
    /// The fault of each faulty balancer.
    pub(super) faults: BTreeMap<u64, Fault>,
    /// The number of ARP requests that the balancers have sent.
    pub(super) request_count: u64,
}

impl RateLimit {
    pub(super) fn new(interval: SimTime) -> RateLimit {
        RateLimit { interval, next_response_at: 0 }
    }

    fn permits(&mut self, now: SimTime) -> bool {
        let is_permitted = now >= self.next_response_at;
        if is_permitted {
            self.next_response_at = now + self.interval;
        }
        is_permitted
    }
}

impl Network {
    pub(super) fn new(position: usize, gateway_role: GatewayRole) -> Network {
        Network {
            position,
            gateway_role,
            gateway_ignores_pings: false,
            rate_limit: None,
            faults: BTreeMap::new(),
            request_count: 0,
        }
    }

    pub(super) fn balancer_address(&self, node: u64) -> IpAddr {
        self.address(node as u8)
    }

    pub(super) fn client_address(&self) -> IpAddr {
        self.address(CLIENT_HOST_NUMBER)
    }

    pub(super) fn gateway_address(&self) -> IpAddr {
        self.address(GATEWAY_HOST_NUMBER)
    }

    pub(super) fn has_link(&self, node: u64) -> bool {
        self.faults.get(&node) != Some(&Fault::NoLink)
    }

    /// Returns whether `host` replies to a ping from a balancer. Only gateways get pings.
    pub(super) fn ping(&mut self, from: u64, host: IpAddr, now: SimTime) -> bool {
        !self.gateway_ignores_pings && host == self.gateway_address() && self.reach_gateway(from, now)
    }

    /// Returns whether `host` responds to an ARP request from a balancer.
    pub(super) fn request(&mut self, from: u64, host: IpAddr, running: &[u64], now: SimTime) -> bool {
        self.request_count += 1;
        if host == self.gateway_address() {
            return self.reach_gateway(from, now);
        }
        let is_peer = |node: &u64| host == self.balancer_address(*node) && self.is_connected(*node);
        self.is_connected(from) && (host == self.client_address() || running.iter().any(is_peer))
    }

    fn reach_gateway(&mut self, from: u64, now: SimTime) -> bool {
        self.gateway_role != GatewayRole::None
            && !self.faults.contains_key(&from)
            && self.rate_limit.as_mut().is_none_or(|limit| limit.permits(now))
    }

    fn is_connected(&self, node: u64) -> bool {
        self.faults.get(&node).is_none_or(|fault| *fault == Fault::NoPathToGateway)
    }

    fn address(&self, host_number: u8) -> IpAddr {
        IpAddr::from([10, 200, self.position as u8, host_number])
    }
}
