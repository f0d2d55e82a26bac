//! The names of the conditions that a node needs to serve a group.

use std::fmt;

/// A condition that a node needs to serve a group. The numbers are bit positions in heartbeats and
/// must not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Signal {
    /// The node is a member of the cluster.
    Membership = 0,
    /// The data path forwards, and its tables are up to date.
    DataPath = 1,
    /// All interfaces of the data path have a link.
    Links = 2,
    /// The gateway of the service network responds.
    Gateway = 3,
    /// The VIPs that are announced by ARP are in a subnet of an interface of the data path.
    Network = 4,
    /// Each service has a backend that passes this node's health checks.
    Backends = 5,
    /// The node's proxy is running.
    Proxy = 6,
    /// The routing daemon announces the IPv4 VIPs.
    RouteIpv4 = 7,
    /// The routing daemon announces the IPv6 VIPs.
    RouteIpv6 = 8,
    /// The owner hook moves the addresses to this node.
    OwnerHook = 9,
    /// The group's tracked checks pass on this node.
    Track = 10,
    /// The node can deliver the group's VIPs to its own programs.
    LocalDelivery = 11,
}

impl Signal {
    /// All readiness signals.
    pub const ALL: [Signal; 12] = [
        Signal::Membership,
        Signal::DataPath,
        Signal::Links,
        Signal::Gateway,
        Signal::Network,
        Signal::Backends,
        Signal::Proxy,
        Signal::RouteIpv4,
        Signal::RouteIpv6,
        Signal::OwnerHook,
        Signal::Track,
        Signal::LocalDelivery,
    ];

    /// Returns the name used in JSON and metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            Signal::Membership => "membership",
            Signal::DataPath => "data_path",
            Signal::Links => "links",
            Signal::Gateway => "gateway",
            Signal::Network => "network",
            Signal::Backends => "backends",
            Signal::Proxy => "proxy",
            Signal::RouteIpv4 => "route_ipv4",
            Signal::RouteIpv6 => "route_ipv6",
            Signal::OwnerHook => "owner_hook",
            Signal::Track => "track",
            Signal::LocalDelivery => "local_delivery",
        }
    }

    /// Describes the failure of this signal.
    pub fn describe(self) -> &'static str {
        match self {
            Signal::Membership => "the node is not a member of the cluster",
            Signal::DataPath => "the data path is not forwarding",
            Signal::Links => "an interface has no link",
            Signal::Gateway => "the gateway does not respond",
            Signal::Network => "a VIP is outside the networks of the node's interfaces",
            Signal::Backends => "no backend of a service is reachable",
            Signal::Proxy => "the proxy is not running",
            Signal::RouteIpv4 => "IPv4 routes cannot be announced",
            Signal::RouteIpv6 => "IPv6 routes cannot be announced",
            Signal::OwnerHook => "the owner hook fails",
            Signal::Track => "a tracked check fails",
            Signal::LocalDelivery => "the VIPs cannot be delivered to local programs",
        }
    }
}

/// A set of readiness signals, stored as a bit mask.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Signals(pub(super) u32);

impl Signals {
    /// Returns whether the set is empty.
    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// Returns whether the set contains `signal`.
    pub fn contains(self, signal: Signal) -> bool {
        self.0 & (1 << signal as u32) != 0
    }

    /// Adds `signal` to the set.
    pub fn insert(&mut self, signal: Signal) {
        self.0 |= 1 << signal as u32;
    }

    /// Returns the signals that are not in `other`.
    pub fn without(self, other: Signals) -> Signals {
        Signals(self.0 & !other.0)
    }

    /// Returns the signals that this release knows.
    pub fn iter(self) -> impl Iterator<Item = Signal> {
        Signal::ALL.into_iter().filter(move |signal| self.contains(*signal))
    }
}

impl FromIterator<Signal> for Signals {
    fn from_iter<I: IntoIterator<Item = Signal>>(signals: I) -> Signals {
        let mut set = Signals::default();
        signals.into_iter().for_each(|signal| set.insert(signal));
        set
    }
}

/// Describes the failure of each signal.
impl fmt::Display for Signals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut texts: Vec<&str> = self.iter().map(Signal::describe).collect();
        if !self.without(self.iter().collect()).is_empty() {
            texts.push("an unknown readiness check, added in a newer release, is failing");
        }
        f.write_str(&texts.join("; "))
    }
}
