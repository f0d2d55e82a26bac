//! The forwarding plan: the complete forwarding configuration of a data path, derived from the
//! cluster's replicated state.
//!
//! Every node derives the same plan from the same revision, so a standby's tables select the same
//! backend for a flow as the owner's.

use std::net::IpAddr;
use std::num::NonZeroU8;
use std::sync::Arc;
use std::time::Duration;

pub use crate::clients::{ClientList, ClientRule};
pub use crate::network_tree::NetworkTree;
pub use crate::wire::tunnel::Encapsulation;

/// Maximum length of [`ServicePlan::client_lists`]. A service can allow and deny 256 address lists and its own
/// networks.
pub const MAX_CLIENT_LISTS: usize = 514;

/// Maximum number of VIP groups. Each group's lease has a fixed place in an array, which is read
/// for every packet.
pub const MAX_GROUPS: usize = 256;
/// Maximum number of backends per service. It is limited by the width of a Maglev entry and by the
/// time to build the table.
pub const MAX_BACKENDS: usize = 1000;
/// Maximum number of services in a forwarding plan.
pub const MAX_SERVICES: usize = 4096;

/// The complete forwarding configuration at one revision of the cluster configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ForwardingPlan {
    /// Revision of the replicated state that the forwarding plan was derived from. It only
    /// increases.
    pub revision: u64,
    /// VIP groups.
    pub groups: Vec<GroupPlan>,
    /// Virtual services.
    pub services: Vec<ServicePlan>,
}

/// A VIP group: a set of addresses that share one lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupPlan {
    /// Cluster-wide ID that is never reused. All groups of a forwarding plan must differ in
    /// `id % MAX_GROUPS`.
    pub id: u32,
    /// The group's name, used in messages.
    pub name: String,
    /// Addresses on the service network that clients connect to.
    pub vips: Vec<IpAddr>,
    /// Gateway addresses for the responses of `nat-transparent` backends. Each address is served on
    /// the interface whose subnet contains it.
    pub inside_vips: Vec<IpAddr>,
    /// Source addresses for `nat` services. They are served on the network that leads to the
    /// backends.
    pub snat_addresses: Vec<IpAddr>,
    /// The routers that receive the replies from the VIPs in their subnets.
    pub gateways: Vec<IpAddr>,
    /// The backends in the subnets of `inside_vips` use the owner as their router. This list has all
    /// backends of a group with inside VIPs, including those behind the proxy.
    pub backend_addresses: Vec<IpAddr>,
    /// Whether the group is active-active. If so, several nodes forward for it at once and each
    /// needs the others' tracked flows.
    pub all_active: bool,
    /// Local delivery passes some traffic for the group's VIPs to the owner's own network stack.
    /// This field selects that traffic. `None` disables local delivery.
    pub local_delivery: Option<LocalDelivery>,
}

impl GroupPlan {
    /// Returns the group's VIPs whose traffic may be delivered to the owner's own network stack.
    /// SNAT addresses are always excluded.
    pub fn local_addresses(&self) -> impl Iterator<Item = IpAddr> {
        let all = self.local_delivery.iter().flat_map(|_| self.vips.iter().chain(&self.inside_vips));
        all.filter(|address| !self.snat_addresses.contains(address)).copied()
    }
}

/// Selects which of a VIP group's ports the owner's own network stack receives. Traffic that
/// matches a load-balanced service is never included.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalDelivery {
    /// Whether all ports and protocols are delivered.
    pub all_ports_and_protocols: bool,
    /// The ports that are delivered.
    pub ports: Vec<PortRange>,
    /// The prefix lengths of the addresses whose subnet the host may not have.
    pub prefix_lens: Vec<(IpAddr, u8)>,
}

/// Consecutive TCP or UDP ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PortRange {
    /// The protocol of the ports.
    pub protocol: Protocol,
    /// The first port.
    pub first: u16,
    /// The last port.
    pub last: u16,
}

/// Layer-4 protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Protocol {
    /// TCP.
    Tcp,
    /// UDP.
    Udp,
}

/// Forwarding mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Mode {
    /// Direct server return: only the destination MAC address is rewritten. The backend has the VIP
    /// configured and responds directly to the client.
    Dsr,
    /// Full NAT: the source becomes one of the group's SNAT addresses, and the destination becomes
    /// the backend.
    Nat,
    /// Transparent NAT: only the destination is rewritten. The backend routes its responses through
    /// the group's inside VIP.
    NatTransparent,
    /// Like [`Mode::Dsr`], but the packet is encapsulated so that the backend can be on another
    /// network.
    Tunnel(Encapsulation),
}

impl Mode {
    /// Returns whether the mode rewrites IP addresses and routes the packet. In other modes the
    /// backend receives the client's packet unchanged.
    pub fn rewrites_addresses(self) -> bool {
        matches!(self, Mode::Nat | Mode::NatTransparent)
    }

    /// Returns the tunnel encapsulation, if this is `tunnel` mode.
    pub fn encapsulation(self) -> Option<Encapsulation> {
        match self {
            Mode::Tunnel(encapsulation) => Some(encapsulation),
            _ => None,
        }
    }
}

/// The load-balancing algorithm that selects the backend of a new flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Scheduler {
    /// Maglev table indexed by a hash of the 5-tuple.
    Maglev,
    /// Maglev table indexed by a hash of the client address.
    SourceIp,
    /// Weighted round robin. Every flow is tracked.
    RoundRobin,
    /// Weighted least connections. Every flow is tracked.
    LeastConn,
    /// Weighted round robin for each individual UDP datagram. No flow is tracked.
    PerDatagram,
}

impl Scheduler {
    /// Returns whether the backend is determined by the flow's hash alone.
    pub fn is_hash_based(self) -> bool {
        matches!(self, Scheduler::Maglev | Scheduler::SourceIp)
    }
}

/// Policy for the packets of a flow whose backend is dead.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum DeadBackendPolicy {
    /// Resets both ends of a TCP connection. For UDP, drops the datagram and removes the flow, so
    /// that the next datagram reaches a live backend.
    Reset,
    /// Moves the flow to the current backend of its Maglev slot.
    Rehash,
    /// Keeps forwarding to the dead backend, in case it recovers.
    Keep,
}

/// Source IP persistence: the new flows of a client go to the backend of its earlier flows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Persistence {
    /// How long a client keeps its backend after its last flow has ended.
    pub timeout: Duration,
    /// Clients whose addresses share a prefix of this length count as one client.
    pub prefix_len: NonZeroU8,
    /// The other services in which a client must reach the same machine.
    pub peers: Arc<[PersistencePeer]>,
}

/// Another service that shares a service's persistence. Both have the same address family.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PersistencePeer {
    /// The ID of the other service.
    pub service: u32,
    /// For each machine of both services: the ID of its backend here, and the ID in the other service.
    pub backend_ids: Vec<(u32, u32)>,
}

/// A virtual service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServicePlan {
    /// Cluster-wide ID that is never reused.
    pub id: u32,
    /// The service's name, used in messages.
    pub name: String,
    /// ID of the VIP's group, whose lease covers this service.
    pub group_id: u32,
    /// Virtual IP address.
    pub vip: IpAddr,
    /// Destination port, or the first port of a port range.
    pub port: u16,
    /// Last port of a port range, or `None` for a single-port service. If services on one VIP
    /// overlap, a single-port service takes precedence, and then the smallest range.
    pub last_port: Option<u16>,
    /// Layer-4 protocol.
    pub protocol: Protocol,
    /// Forwarding mode.
    pub mode: Mode,
    /// Load-balancing algorithm.
    pub scheduler: Scheduler,
    /// Dead-backend policy.
    pub dead_backend_policy: DeadBackendPolicy,
    /// Whether UDP flows are tracked. If not, each datagram is forwarded by its hash.
    pub track_udp: bool,
    /// Whether every TCP connection is tracked, even if the mode and the scheduler do not need it.
    pub track_tcp: bool,
    /// Source IP persistence, if it is enabled.
    pub persistence: Option<Persistence>,
    /// Idle timeout of an established TCP flow.
    pub tcp_idle_timeout: Duration,
    /// Idle timeout of a UDP flow.
    pub udp_idle_timeout: Duration,
    /// Client access rules. The longest matching prefix decides. A client that matches no rule may
    /// connect only if there are no allow rules.
    pub client_rules: Vec<ClientRule>,
    /// Client access rules in shared sets. If there are any, they replace `client_rules`. The longest matching
    /// prefix of all lists decides, and a denial wins a tie. A client that matches no network may connect only
    /// if all lists deny.
    pub client_lists: Vec<ClientList>,
    /// Maximum number of new connections per client per second, or 0 for no limit.
    pub client_rate_limit: u32,
    /// The clients to which `client_rate_limit` does not apply.
    pub unlimited_clients: Vec<Arc<NetworkTree>>,
    /// The ID of the service whose rate limit this one shares. The VIPs of a configured service share one.
    pub shared_rate_limit: Option<u32>,
    /// During a maintenance: the only clients whose new flows are not refused.
    pub maintenance_clients: Option<Vec<Arc<NetworkTree>>>,
    /// Rules that deny every packet of some clients, so they need no tracking.
    pub blocked_clients: std::sync::Arc<[ClientRule]>,
    /// Whether active UDP flows stay on a live backend that gets no new flows.
    pub has_udp_sessions: bool,
    /// The backends of both the current Maglev table and the base (previous) table.
    pub backends: Vec<BackendPlan>,
    /// Whether failed connections may move to another backend, and backends may be excluded.
    pub passive_checks: bool,
    /// Whether every packet needs a flow table lookup. Normally a packet needs one only if its
    /// Maglev slot was reassigned. A second backend change during a Maglev table transition sets
    /// this flag, because tracked flows may then exist in any slot.
    pub always_look_up_flows: bool,
    /// Whether the Maglev table is built from backend addresses instead of backend IDs. If so,
    /// services with the same backend addresses get identical tables. The first value applies to
    /// the current table, and the second to the previous table.
    pub maglev_keyed_by_address: (bool, bool),
}

/// A backend of a service.
///
/// The *current* Maglev table is built from `weight`. The *base* table, which was active before the
/// transition began, is built from `previous_maglev_weight`. Flows in a slot on which both tables
/// agree need no tracking.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackendPlan {
    /// Cluster-wide ID that is never reused. It also seeds the backend's Maglev permutation, unless
    /// [`ServicePlan::maglev_keyed_by_address`] is set.
    pub id: u32,
    /// The backend's name, used in messages.
    pub name: String,
    /// The backend's address, in the same family as the VIP.
    pub address: IpAddr,
    /// The backend's port. In a port-range service, 0 keeps the client's destination port.
    pub port: u16,
    /// The backend's weight in the current Maglev table. It is 0 if the backend accepts no new
    /// flows, for example because it is draining, disabled or down.
    pub weight: u32,
    /// The backend's weight in the base (previous) Maglev table, or 0 if the backend was not in it.
    pub previous_maglev_weight: u32,
    /// Whether the backend keeps its flows and its persistent clients. If not, the dead-backend
    /// policy applies to its flows.
    pub alive: bool,
    /// The dead-backend policy, if it differs from that of the service.
    pub dead_policy: Option<DeadBackendPolicy>,
    /// The address that seeds a table which is keyed by address, if it differs from `address`.
    pub hashed_address: Option<IpAddr>,
    /// Whether the backend has been removed and is listed only for the base (previous) Maglev
    /// table. Such a backend may be incompatible with the service's current settings.
    pub is_removed_from_config: bool,
}
