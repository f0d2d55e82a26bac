//! The names of the conditions that a node needs to serve a group.

use std::fmt;

/// A condition that a node needs to serve a group. The numbers are bit positions in heartbeats and
/// must not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReadinessSignal {
    /// The node is a member of the cluster.
    Membership = 0,
    /// The data path forwards, and its tables are up to date.
    DataPath = 1,
    /// The interfaces that the group uses have a link.
    Links = 2,
    /// The gateway of the service network responds.
    Gateway = 3,
    /// Each VIP that is announced by ARP lies in the subnet of a data path interface.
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
    /// The node can deliver traffic for the group's VIPs to local processes.
    LocalDelivery = 11,
    /// The node has the default routes that the replies to clients need.
    DefaultRoute = 12,
    /// A host responds on each network that the group uses.
    Neighbours = 13,
}

impl ReadinessSignal {
    /// All readiness signals.
    pub const ALL: [ReadinessSignal; 14] = [
        ReadinessSignal::Membership,
        ReadinessSignal::DataPath,
        ReadinessSignal::Links,
        ReadinessSignal::Gateway,
        ReadinessSignal::Network,
        ReadinessSignal::Backends,
        ReadinessSignal::Proxy,
        ReadinessSignal::RouteIpv4,
        ReadinessSignal::RouteIpv6,
        ReadinessSignal::OwnerHook,
        ReadinessSignal::Track,
        ReadinessSignal::LocalDelivery,
        ReadinessSignal::DefaultRoute,
        ReadinessSignal::Neighbours,
    ];

    /// The signals that fail when a balancer loses a network.
    pub const OF_NETWORKS: [ReadinessSignal; 3] =
        [ReadinessSignal::Links, ReadinessSignal::Neighbours, ReadinessSignal::Gateway];

    /// Returns the name used in JSON and metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            ReadinessSignal::Membership => "membership",
            ReadinessSignal::DataPath => "data_path",
            ReadinessSignal::Links => "links",
            ReadinessSignal::Gateway => "gateway",
            ReadinessSignal::Network => "network",
            ReadinessSignal::Backends => "backends",
            ReadinessSignal::Proxy => "proxy",
            ReadinessSignal::RouteIpv4 => "route_ipv4",
            ReadinessSignal::RouteIpv6 => "route_ipv6",
            ReadinessSignal::OwnerHook => "owner_hook",
            ReadinessSignal::Track => "track",
            ReadinessSignal::LocalDelivery => "local_delivery",
            ReadinessSignal::DefaultRoute => "default_route",
            ReadinessSignal::Neighbours => "neighbours",
        }
    }

    /// Describes the failure of this signal.
    pub fn describe(self) -> &'static str {
        match self {
            ReadinessSignal::Membership => "the node is not a member of the cluster",
            ReadinessSignal::DataPath => "the data path is not forwarding",
            ReadinessSignal::Links => "an interface has no link",
            ReadinessSignal::Gateway => "the gateway does not respond",
            ReadinessSignal::Network => "a VIP is outside the networks of the node's interfaces",
            ReadinessSignal::Backends => "no backend of a service is reachable",
            ReadinessSignal::Proxy => "the proxy is not running",
            ReadinessSignal::RouteIpv4 => "IPv4 routes cannot be announced",
            ReadinessSignal::RouteIpv6 => "IPv6 routes cannot be announced",
            ReadinessSignal::OwnerHook => "the owner hook fails",
            ReadinessSignal::Track => "a tracked check fails",
            ReadinessSignal::LocalDelivery => "the VIPs cannot be delivered to local programs",
            ReadinessSignal::DefaultRoute => "the default route is missing",
            ReadinessSignal::Neighbours => "no host responds on one of the group's networks",
        }
    }
}

/// A set of readiness signals, stored as a bit mask.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReadinessSignals(pub(super) u32);

impl ReadinessSignals {
    /// Returns whether the set is empty.
    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// Returns whether the set contains `signal`.
    pub fn contains(self, signal: ReadinessSignal) -> bool {
        self.0 & (1 << signal as u32) != 0
    }

    /// Adds `signal` to the set.
    pub fn insert(&mut self, signal: ReadinessSignal) {
        self.0 |= 1 << signal as u32;
    }

    /// Returns the signals that are not in `other`.
    pub fn without(self, other: ReadinessSignals) -> ReadinessSignals {
        ReadinessSignals(self.0 & !other.0)
    }

    /// Returns the signals that this release knows.
    pub fn iter(self) -> impl Iterator<Item = ReadinessSignal> {
        ReadinessSignal::ALL.into_iter().filter(move |signal| self.contains(*signal))
    }
}

impl FromIterator<ReadinessSignal> for ReadinessSignals {
    fn from_iter<I: IntoIterator<Item = ReadinessSignal>>(signals: I) -> ReadinessSignals {
        let mut set = ReadinessSignals::default();
        signals.into_iter().for_each(|signal| set.insert(signal));
        set
    }
}

/// Describes the failure of each signal.
impl fmt::Display for ReadinessSignals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut texts: Vec<&str> = self.iter().map(ReadinessSignal::describe).collect();
        if !self.without(self.iter().collect()).is_empty() {
            texts.push("an unknown readiness check, added in a newer release, is failing");
        }
        f.write_str(&texts.join("; "))
    }
}
