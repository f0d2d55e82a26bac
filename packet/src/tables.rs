//! The lookup tables compiled from a [`ForwardingPlan`]. They are immutable, and the engine replaces them
//! atomically.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use crate::clients::{ClientFilter, ClientList, lists_allow};
use crate::hash;
use crate::hash_map::FastMap;
use crate::maglev::{Maglev, WeightedBackend};
use crate::netlink::is_ipv6_link_local;
use crate::network_tree::{NetworkTree, any_contains};
use crate::plan::{
    BackendPlan, DeadBackendPolicy, ForwardingPlan, GroupPlan, MAX_BACKENDS, MAX_CLIENT_LISTS, MAX_GROUPS,
    MAX_SERVICES, Mode, Persistence, Protocol, Scheduler, ServicePlan,
};
use crate::port::Port;
use crate::port_ranges::{PortRange, PortRanges};
use crate::round_robin::RoundRobinSequence;
use crate::wire::proto;

/// Seed of every hash that selects a backend or a SNAT port. It is the same on all nodes and in all
/// releases, because a standby must select the same backend as the owner.
pub const HASH_SEED: u32 = 0x6b6d_696e;

/// Maximum number of addresses per VIP group. This bounds the table of addresses that the node
/// answers for.
pub const MAX_GROUP_ADDRESSES: usize = 256;

/// The reason why a forwarding plan was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid {what} ({value}): {reason}")]
pub struct PlanError {
    /// The invalid field, with the names of its group, service or backend.
    pub what: String,
    /// The field's value.
    pub value: String,
    /// Why the value is invalid.
    pub reason: String,
}

/// The lookup tables that are compiled from a forwarding plan.
#[derive(Debug, Default)]
pub struct ForwardingTables {
    revision: u64,
    services: Vec<Service>,
    service_by_id: FastMap<u32, u16>,
    service_by_vip: FastMap<(IpAddr, u16, Protocol), u16>,
    service_by_backend: FastMap<(IpAddr, u16, Protocol), (u16, u16)>,
    /// Port-range services by VIP. This is checked after `service_by_vip`.
    vip_port_ranges: FastMap<(IpAddr, Protocol), PortRanges<u16>>,
    /// Backends of `nat-transparent` port-range services. This is checked after
    /// `service_by_backend`.
    backend_port_ranges: FastMap<(IpAddr, Protocol), PortRanges<(u16, u16)>>,
    transparent_nat_backend_addresses: FastMap<IpAddr, ()>,
    owned_addresses: FastMap<IpAddr, AddressRoles>,
    groups: Arc<[GroupPlan]>,
}

/// The VIP group and roles of an address. This node answers ARP and neighbour discovery for such
/// addresses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AddressRoles {
    /// ID of the address's VIP group.
    pub group_id: u32,
    /// Whether the address is a VIP that clients connect to.
    pub is_vip: bool,
    /// Whether the address is an inside VIP, which backends use as their gateway.
    pub is_inside_vip: bool,
    /// Whether the address is a SNAT address.
    pub is_snat: bool,
    /// Whether packets that match no load-balanced service are delivered to the host's network
    /// stack.
    pub is_local: bool,
    /// For a local address: the prefix length of its subnet, if the configuration names one.
    pub prefix_len: Option<u8>,
    /// For a link-local inside VIP: the group's first other inside VIP, whose interface it shares.
    pub link_local_companion: Option<IpAddr>,
}

/// A virtual service.
#[derive(Debug)]
pub struct Service {
    /// Cluster-wide service ID.
    pub id: u32,
    /// The service's name, used in messages.
    pub name: String,
    /// ID of the service's VIP group.
    pub group_id: u32,
    /// Whether other nodes forward for the group at the same time.
    pub all_active: bool,
    /// Virtual IP address.
    pub vip: IpAddr,
    /// Destination port, or the first port of a port range.
    pub port: u16,
    /// Last port of a port range, or `None` for a single-port service.
    pub last_port: Option<u16>,
    /// Layer-4 protocol.
    pub protocol: Protocol,
    /// Forwarding mode.
    pub mode: Mode,
    /// Load-balancing algorithm.
    pub scheduler: Scheduler,
    /// The turns of the scheduler `round_robin`, if they are precomputed.
    pub(crate) round_robin_sequence: Option<Arc<RoundRobinSequence>>,
    /// Dead-backend policy.
    pub dead_backend_policy: DeadBackendPolicy,
    /// Idle timeout for the service's protocol.
    pub idle_timeout: Duration,
    /// Whether every flow of the service is tracked.
    pub tracks_all_flows: bool,
    /// Whether the service tracks UDP flows only because NAT needs them to translate the backends'
    /// responses.
    pub(crate) tracks_udp_only_for_nat: bool,
    /// Source IP persistence, if it is enabled.
    pub persistence: Option<Persistence>,
    /// Whether failed connections may move to another backend, and backends may be excluded.
    pub passive_checks: bool,
    /// Whether packets in every Maglev slot must be looked up in the flow table.
    pub always_look_up_flows: bool,
    /// Client access rules, or `None` if all clients may connect or `client_lists` decide.
    pub client_filter: Option<ClientFilter>,
    /// Client access rules in shared sets.
    pub(crate) client_lists: Vec<ClientList>,
    /// Maximum number of new connections per client per second, or 0 for no limit.
    pub client_rate_limit: u32,
    /// The clients to which the rate limit does not apply.
    unlimited_clients: Vec<Arc<NetworkTree>>,
    /// The ID under which the rate limit counts connections.
    pub(crate) rate_limit_id: u32,
    /// During a maintenance: the only clients whose new flows are not refused.
    pub(crate) maintenance_clients: Option<Vec<Arc<NetworkTree>>>,
    /// Allows all clients but the blocked ones.
    pub(crate) block_filter: Option<ClientFilter>,
    /// Whether active UDP flows stay on a live backend that gets no new flows.
    pub(crate) has_udp_sessions: bool,
    /// Backends, in the forwarding plan's order.
    pub backends: Vec<Backend>,
    /// The group's SNAT addresses in the VIP's address family (`nat` mode only).
    pub snat_addresses: Vec<IpAddr>,
    /// The position of each backend in `backends`, by its ID.
    backend_indexes: FastMap<u32, u16>,
    /// Source address of ICMP errors sent to backends: the inside VIP if there is one, otherwise
    /// the VIP.
    pub icmp_source_towards_backends: IpAddr,
    current_maglev_table: Arc<MaglevTableWithBackends>,
    /// The Maglev table from before the backends changed, or `None` if the service is not in
    /// transition between two tables.
    previous_maglev_table: Option<Arc<MaglevTableWithBackends>>,
}

/// A backend of a service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Backend {
    /// Cluster-wide backend ID.
    pub id: u32,
    /// The backend's name, used in messages.
    pub name: String,
    pub address: IpAddr,
    /// The backend's port, or 0 to keep the client's destination port.
    pub port: u16,
    /// The backend's weight in the current Maglev table.
    pub weight: u32,
    /// Whether the backend keeps its flows and its persistent clients.
    pub alive: bool,
    /// What happens to the backend's flows unless it is alive.
    pub dead_policy: DeadBackendPolicy,
    /// Whether the backend has been removed and is listed only for the base (previous) Maglev
    /// table.
    is_removed_from_config: bool,
}

/// A Maglev table together with the backend IDs and weights that it was built from.
#[derive(Debug)]
pub(crate) struct MaglevTableWithBackends {
    members: Vec<WeightedBackend>,
    maglev: Maglev,
}

impl MaglevTableWithBackends {
    pub(crate) fn maglev(&self) -> &Maglev {
        &self.maglev
    }
}

/// The backends that a hash maps to in the current and the base (previous) Maglev table, as indices
/// into [`Service::backends`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MaglevSlotBackends {
    /// The backend for new flows.
    pub current_backend: Option<u16>,
    /// The backend for flows that started before the Maglev table changed. It equals
    /// `current_backend` if both tables agree on the slot. It is `None` if the previous table was
    /// empty or its backend no longer fits the service's settings.
    pub previous_table_backend: Option<u16>,
}

impl MaglevSlotBackends {
    /// Returns whether the current and the base (previous) Maglev table select different backends
    /// for this slot.
    pub fn has_backend_changed(&self) -> bool {
        self.current_backend != self.previous_table_backend
    }
}

impl Protocol {
    /// Returns the IANA protocol number.
    pub fn number(self) -> u8 {
        match self {
            Protocol::Tcp => proto::TCP,
            Protocol::Udp => proto::UDP,
        }
    }

    /// Returns the protocol with this IANA number, if it is TCP or UDP.
    pub fn from_number(number: u8) -> Option<Protocol> {
        match number {
            proto::TCP => Some(Protocol::Tcp),
            proto::UDP => Some(Protocol::Udp),
            _ => None,
        }
    }
}

impl Service {
    /// Returns the policy for the flows of a dead backend. `None` stands for a backend that has left the
    /// plan, and that can therefore keep no flows.
    pub(crate) fn dead_policy(&self, backend: Option<u16>) -> DeadBackendPolicy {
        match (backend, self.dead_backend_policy, self.protocol) {
            (Some(backend), ..) => self.backends[usize::from(backend)].dead_policy,
            (None, DeadBackendPolicy::Rehash, Protocol::Udp) => DeadBackendPolicy::Rehash,
            (None, ..) => DeadBackendPolicy::Reset,
        }
    }

    /// Returns whether the engine resets connections as soon as `backend` dies. If so, it
    /// closes both ends without waiting for another packet.
    pub(crate) fn resets_dead_backend_connections_eagerly(&self, backend: Option<u16>) -> bool {
        self.protocol == Protocol::Tcp
            && self.dead_policy(backend) == DeadBackendPolicy::Reset
            && self.tracks_all_flows
    }

    /// Returns whether the service's backends are the proxies of the balancers.
    pub(crate) fn is_listener(&self) -> bool {
        self.backends.first().is_some_and(|backend| crate::netlink::is_proxy_address(backend.address))
    }

    /// Returns whether a maintenance turns the new flows of `client` away.
    pub(crate) fn is_closed_to(&self, client: IpAddr) -> bool {
        self.maintenance_clients.as_ref().is_some_and(|clients| !any_contains(clients, client))
    }

    /// Returns whether the new flows of `client` count towards a rate limit.
    pub(crate) fn limits_rate_of(&self, client: IpAddr) -> bool {
        self.client_rate_limit > 0 && !any_contains(&self.unlimited_clients, client)
    }

    /// Returns whether each datagram is scheduled separately, without flow tracking.
    pub(crate) fn schedules_each_datagram_separately(&self) -> bool {
        self.scheduler == Scheduler::PerDatagram
    }

    /// Returns whether the scheduler's choice for a new flow may have to be stored.
    pub(crate) fn tracks_new_flows(&self) -> bool {
        self.tracks_all_flows || self.protocol == Protocol::Tcp && self.previous_maglev_table.is_some()
    }

    /// Returns whether `client` may connect.
    pub fn allows_client(&self, client: IpAddr) -> bool {
        match &self.client_filter {
            Some(filter) => filter.allows(client),
            None => lists_allow(&self.client_lists, client),
        }
    }

    /// Returns whether all packets of `client` are dropped.
    pub fn blocks_client(&self, client: IpAddr) -> bool {
        self.block_filter.as_ref().is_some_and(|clients| !clients.allows(client))
    }

    /// Returns the destination port to store in a flow key. It is `port` for a port-range service,
    /// and 0 for a single-port service.
    #[inline]
    pub fn flow_key_port(&self, port: u16) -> u16 {
        if self.last_port.is_some() { port } else { 0 }
    }

    /// Returns the port that the client connected to. `port_in_key` comes from the flow key, where
    /// 0 stands for the service's only port.
    #[inline]
    pub fn destination_port(&self, port_in_key: u16) -> u16 {
        if port_in_key == 0 { self.port } else { port_in_key }
    }

    /// Returns the port that the client connected to. `port` is the source port of a response from
    /// a `nat-transparent` backend.
    #[inline]
    pub fn destination_port_of_response(&self, port: u16) -> u16 {
        self.destination_port(self.flow_key_port(port))
    }

    /// Returns the hash that selects the Maglev slot for a packet from `client` to `port`.
    #[inline]
    pub fn maglev_hash(&self, client: SocketAddr, port: u16) -> u32 {
        match self.scheduler {
            Scheduler::SourceIp => hash::hash_client(HASH_SEED, client.ip()),
            _ => {
                let protocol = self.protocol.number();
                hash::hash_flow(HASH_SEED, client.ip(), client.port(), self.vip, port, protocol)
            }
        }
    }

    /// Looks up `hash` in the current and the base (previous) Maglev table.
    #[inline]
    pub fn backends_for_hash(&self, hash: u32) -> MaglevSlotBackends {
        let current = self.current_maglev_table.maglev.lookup(hash);
        let base = match &self.previous_maglev_table {
            None => current,
            // The previous Maglev table can refer to a removed backend that no longer suits the
            // service's settings. Such a backend is not in `backends`, so ignore it.
            Some(base) => base.maglev.lookup(hash).filter(|&b| usize::from(b) < self.backends.len()),
        };
        MaglevSlotBackends { current_backend: current, previous_table_backend: base }
    }

    /// Returns the slot number of `hash` in the current Maglev table, for display.
    pub fn maglev_slot_index(&self, hash: u32) -> u32 {
        self.current_maglev_table.maglev.slot_for_hash(hash)
    }

    /// Returns whether a flow's backend may differ from the result of a Maglev lookup. There are
    /// three possible causes: a recent backend change, a scheduler that is not hash-based, and
    /// source IP persistence.
    pub(crate) fn may_deviate_from_maglev(&self) -> bool {
        self.previous_maglev_table.is_some() || !self.scheduler.is_hash_based() || self.persistence.is_some()
    }

    /// Returns whether this node may keep new flows away from a backend that is alive. A balancer of an
    /// active/active group does so if only its own health checks fail, unless the scheduler ties clients to
    /// backends.
    pub(crate) fn allows_exclusions(&self) -> bool {
        self.passive_checks || self.all_active && self.scheduler != Scheduler::SourceIp
    }

    /// Returns the position of the backend with this ID in [`Service::backends`].
    pub(crate) fn backend_index(&self, id: u32) -> Option<u16> {
        self.backend_indexes.get(&id).copied()
    }

    /// Returns the current Maglev table.
    pub(crate) fn current_maglev_table(&self) -> &Arc<MaglevTableWithBackends> {
        &self.current_maglev_table
    }

    /// Returns the Maglev table from before the transition, or `None` if the service is not in
    /// transition.
    pub(crate) fn previous_maglev_table(&self) -> Option<&Arc<MaglevTableWithBackends>> {
        self.previous_maglev_table.as_ref()
    }

    /// Returns whether the service has a base (previous) Maglev table that differs from the current
    /// one.
    pub fn is_in_maglev_transition(&self) -> bool {
        self.previous_maglev_table.is_some()
    }
}

impl Backend {
    /// Returns whether the backend's open flows continue.
    pub(crate) fn keeps_flows(&self) -> bool {
        self.alive || self.dead_policy == DeadBackendPolicy::Keep
    }

    /// Returns the backend port for a packet whose original destination port is `port`.
    #[inline]
    pub fn translate_destination_port(&self, port: u16) -> u16 {
        if self.port == 0 { port } else { self.port }
    }
}

impl ForwardingTables {
    /// Compiles `plan`, reusing unchanged Maglev tables from `previous`.
    ///
    /// # Errors
    /// The forwarding plan is inconsistent or exceeds a limit.
    pub fn compile(
        plan: ForwardingPlan,
        previous: Option<&ForwardingTables>,
    ) -> Result<ForwardingTables, PlanError> {
        let mut tables = ForwardingTables { revision: plan.revision, ..ForwardingTables::default() };
        if plan.groups.len() > MAX_GROUPS {
            return Err(plan_error(
                "number of VIP groups",
                plan.groups.len(),
                format!("expected at most {MAX_GROUPS}"),
            ));
        }
        if plan.services.len() > MAX_SERVICES {
            return Err(plan_error(
                "number of services",
                plan.services.len(),
                format!("expected at most {MAX_SERVICES}"),
            ));
        }
        let mut cells = HashMap::new();
        for group in &plan.groups {
            if let Some(other) = cells.insert(group.id as usize % MAX_GROUPS, group) {
                let reason = format!(
                    "this group and group \"{}\" have IDs that map to the same lease cell (a slot in the \
                     lease table)",
                    other.name
                );
                return Err(plan_error(&format!("group \"{}\" id", group.name), group.id, reason));
            }
            tables.add_group(group)?;
        }
        let groups: HashMap<u32, &GroupPlan> = plan.groups.iter().map(|g| (g.id, g)).collect();
        let old: HashMap<u32, &Service> =
            previous.iter().flat_map(|t| &t.services).map(|s| (s.id, s)).collect();
        let mut ids = HashMap::new();
        for service in plan.services {
            if let Some(other) = ids.insert(service.id, service.name.clone()) {
                let reason = format!("the ID is already used by service \"{other}\"");
                return Err(plan_error(&format!("service \"{}\" id", service.name), service.id, reason));
            }
            tables.add_service(service, &groups, &old)?;
        }
        tables.add_port_ranges()?;
        tables.register_removed_backends();
        tables.groups = plan.groups.into();
        Ok(tables)
    }

    /// Returns the revision of the forwarding plan.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the services in the forwarding plan's order.
    pub fn services(&self) -> &[Service] {
        &self.services
    }

    /// Returns the index of the service with this ID.
    pub fn service_index(&self, service: u32) -> Option<u16> {
        self.service_by_id.get(&service).copied()
    }

    /// Returns the index of the service that listens on this VIP, port and protocol.
    #[inline]
    pub fn find_service(&self, vip: IpAddr, port: u16, protocol: Protocol) -> Option<u16> {
        let alone = self.service_by_vip.get(&(vip, port, protocol)).copied();
        if alone.is_some() || self.vip_port_ranges.is_empty() {
            return alone;
        }
        self.vip_port_ranges.get(&(vip, protocol))?.find(port)
    }

    /// Looks up the source address and port of a response from a `nat-transparent` backend. Returns
    /// the indices of the service and the backend.
    #[inline]
    pub fn find_transparent_nat_backend(
        &self,
        address: IpAddr,
        port: u16,
        protocol: Protocol,
    ) -> Option<(u16, u16)> {
        let alone = self.service_by_backend.get(&(address, port, protocol)).copied();
        if alone.is_some() || self.backend_port_ranges.is_empty() {
            return alone;
        }
        self.backend_port_ranges.get(&(address, protocol))?.find(port)
    }

    /// Returns the port ranges of a VIP, each with the index of its service.
    pub(crate) fn vip_port_ranges(&self, vip: IpAddr, protocol: Protocol) -> &[(PortRange, u16)] {
        self.vip_port_ranges.get(&(vip, protocol)).map_or(&[], PortRanges::flattened_ranges)
    }

    /// Returns the source port ranges of a backend's responses. Each range comes with the indices
    /// of its service and backend. Only `nat-transparent` port-range services have such ranges.
    pub(crate) fn backend_port_ranges(
        &self,
        address: IpAddr,
        protocol: Protocol,
    ) -> &[(PortRange, (u16, u16))] {
        self.backend_port_ranges.get(&(address, protocol)).map_or(&[], PortRanges::flattened_ranges)
    }

    /// Returns whether any `nat-transparent` service has a backend at `address`.
    pub fn is_transparent_backend(&self, address: IpAddr) -> bool {
        self.transparent_nat_backend_addresses.contains_key(&address)
    }

    /// Returns the group and roles of `address`, if it belongs to a VIP group.
    #[inline]
    pub fn address_roles(&self, address: IpAddr) -> Option<&AddressRoles> {
        self.owned_addresses.get(&address)
    }

    /// Returns whether `address` is a VIP whose traffic may be delivered to the host's own network
    /// stack.
    pub fn is_local_address(&self, address: IpAddr) -> bool {
        self.address_roles(address).is_some_and(|roles| roles.is_local)
    }

    /// Returns the VIP groups of the forwarding plan.
    pub fn groups(&self) -> &Arc<[GroupPlan]> {
        &self.groups
    }

    /// Iterates over the addresses of all VIP groups.
    pub fn vip_group_addresses(&self) -> impl Iterator<Item = (IpAddr, &AddressRoles)> {
        self.owned_addresses.iter().map(|(&address, owned)| (address, owned))
    }

    fn add_group(&mut self, group: &GroupPlan) -> Result<(), PlanError> {
        let all = group.vips.len() + group.inside_vips.len() + group.snat_addresses.len();
        if all > MAX_GROUP_ADDRESSES {
            let what = format!("group \"{}\" number of addresses", group.name);
            return Err(plan_error(&what, all, format!("expected at most {MAX_GROUP_ADDRESSES}")));
        }
        self.add_addresses(group, "vips", &group.vips)?;
        self.add_addresses(group, "inside_vips", &group.inside_vips)?;
        self.add_addresses(group, "snat", &group.snat_addresses)
    }

    fn add_addresses(
        &mut self,
        group: &GroupPlan,
        field: &str,
        addresses: &[IpAddr],
    ) -> Result<(), PlanError> {
        for &address in addresses {
            let what = format!("group \"{}\" {field}", group.name);
            if address.is_unspecified() || address.is_multicast() || address.is_loopback() {
                return Err(plan_error(
                    &what,
                    address,
                    "expected a unicast address that is not a loopback address".to_owned(),
                ));
            }
            let owned =
                self.owned_addresses.entry(address).or_insert_with(|| AddressRoles::in_group(group, address));
            if owned.group_id != group.id {
                return Err(plan_error(
                    &what,
                    address,
                    "the address already belongs to another VIP group".to_owned(),
                ));
            }
        }
        Ok(())
    }

    fn add_service(
        &mut self,
        mut plan: ServicePlan,
        groups: &HashMap<u32, &GroupPlan>,
        old: &HashMap<u32, &Service>,
    ) -> Result<(), PlanError> {
        let name = format!("service \"{}\"", plan.name);
        let Some(group) = groups.get(&plan.group_id) else {
            return Err(plan_error(
                &format!("{name} group"),
                plan.group_id,
                "no VIP group has this ID".to_owned(),
            ));
        };
        if !group.vips.contains(&plan.vip) {
            return Err(plan_error(
                &format!("{name} vip"),
                plan.vip,
                "the address is not a VIP of the service's group".to_owned(),
            ));
        }
        if plan.port == 0 {
            return Err(plan_error(&format!("{name} port"), 0, "expected a port from 1 to 65535".to_owned()));
        }
        if let Some(last) = plan.last_port.filter(|last| *last <= plan.port) {
            return Err(plan_error(
                &format!("{name} last port"),
                last,
                format!("expected the last port of the range to be above the first port {}", plan.port),
            ));
        }
        if plan.backends.len() > MAX_BACKENDS {
            let reason = format!("expected at most {MAX_BACKENDS}");
            return Err(plan_error(&format!("{name} number of backends"), plan.backends.len(), reason));
        }
        if plan.client_lists.len() > MAX_CLIENT_LISTS {
            let reason = format!("expected at most {MAX_CLIENT_LISTS}");
            return Err(plan_error(
                &format!("{name} number of address lists"),
                plan.client_lists.len(),
                reason,
            ));
        }
        let vip = plan.vip;
        let same_family = |a: &&IpAddr| a.is_ipv4() == vip.is_ipv4();
        let snat: Vec<IpAddr> = match plan.mode {
            Mode::Nat => group.snat_addresses.iter().filter(same_family).copied().collect(),
            Mode::Dsr | Mode::NatTransparent | Mode::Tunnel(_) => Vec::new(),
        };
        if plan.mode == Mode::Nat && snat.is_empty() {
            let family = if plan.vip.is_ipv4() { "IPv4" } else { "IPv6" };
            let reason = format!(
                "mode nat needs a source NAT address, but group \"{}\" has no {family} address in \
                     snat",
                group.name
            );
            return Err(plan_error(&format!("{name} mode"), "nat", reason));
        }
        let index = self.services.len() as u16;
        match self.service_by_vip.entry((plan.vip, plan.port, plan.protocol)) {
            _ if plan.last_port.is_some() => {}
            Entry::Occupied(other) => {
                let other = &self.services[usize::from(*other.get())].name;
                let reason = format!("service \"{other}\" has the same address, port and protocol");
                return Err(plan_error(
                    &format!("{name} vip and port"),
                    format_args!("{} {}", plan.vip, plan.port),
                    reason,
                ));
            }
            Entry::Vacant(free) => {
                free.insert(index);
            }
        }
        let usable = self.check_backends(&mut plan, &name)?;
        self.register_backend_reply_addresses(&plan, &name, index)?;

        let current =
            weighted_backends_for_maglev(&plan.backends, plan.maglev_keyed_by_address.0, |b| b.weight);
        let base = weighted_backends_for_maglev(&plan.backends, plan.maglev_keyed_by_address.1, |b| {
            b.previous_maglev_weight
        });
        let before = old.get(&plan.id);
        let known: Vec<&Arc<MaglevTableWithBackends>> = before
            .iter()
            .flat_map(|s| [Some(&s.current_maglev_table), s.previous_maglev_table.as_ref()])
            .flatten()
            .collect();
        let in_transition = current != base;
        let current = build_or_reuse_maglev_table(current, &known);
        let base = in_transition.then(|| build_or_reuse_maglev_table(base, &known));

        let round_robin_sequence = if plan.scheduler == Scheduler::RoundRobin {
            let weights = plan.backends.iter().take(usable).map(|b| if b.alive { b.weight } else { 0 });
            RoundRobinSequence::build_or_reuse(
                weights.collect(),
                before.and_then(|s| s.round_robin_sequence.as_ref()),
            )
        } else {
            None
        };
        let stateful = matches!(plan.scheduler, Scheduler::RoundRobin | Scheduler::LeastConn);
        let tracking_requested = match plan.protocol {
            Protocol::Tcp => plan.track_tcp,
            Protocol::Udp => plan.track_udp,
        };
        self.service_by_id.insert(plan.id, self.services.len() as u16);
        self.services.push(Service {
            id: plan.id,
            group_id: plan.group_id,
            all_active: group.all_active,
            vip: plan.vip,
            port: plan.port,
            last_port: plan.last_port,
            protocol: plan.protocol,
            mode: plan.mode,
            scheduler: plan.scheduler,
            round_robin_sequence,
            dead_backend_policy: plan.dead_backend_policy,
            idle_timeout: match plan.protocol {
                Protocol::Tcp => plan.tcp_idle_timeout,
                Protocol::Udp => plan.udp_idle_timeout,
            },
            // Client rules, maintenance, rate limits and persistence also require tracking. They apply to a
            // flow's first packet, which only a flow table can identify.
            tracks_all_flows: stateful
                || tracking_requested
                || plan.persistence.is_some()
                || plan.mode == Mode::Nat
                || !plan.client_rules.is_empty()
                || !plan.client_lists.is_empty()
                || plan.maintenance_clients.is_some()
                || plan.client_rate_limit > 0,
            tracks_udp_only_for_nat: plan.protocol == Protocol::Udp
                && plan.mode == Mode::Nat
                && !plan.track_udp,
            persistence: plan.persistence,
            client_rate_limit: plan.client_rate_limit,
            rate_limit_id: plan.shared_rate_limit.unwrap_or(plan.id),
            unlimited_clients: plan.unlimited_clients,
            maintenance_clients: plan.maintenance_clients,
            has_udp_sessions: plan.has_udp_sessions,
            client_filter: ClientFilter::new(&plan.client_rules).filter(|_| plan.client_lists.is_empty()),
            client_lists: plan.client_lists,
            block_filter: ClientFilter::new(&plan.blocked_clients),
            // The scheduler `source_ip` ties each client to one backend.
            passive_checks: plan.passive_checks && plan.scheduler != Scheduler::SourceIp,
            always_look_up_flows: plan.always_look_up_flows,
            backends: plan
                .backends
                .iter()
                .take(usable)
                .map(|b| Backend {
                    id: b.id,
                    name: b.name.clone(),
                    address: b.address,
                    port: b.port,
                    weight: b.weight,
                    alive: b.alive,
                    dead_policy: b.dead_policy.unwrap_or(plan.dead_backend_policy),
                    is_removed_from_config: b.is_removed_from_config,
                })
                .collect(),
            snat_addresses: snat,
            backend_indexes: plan.backends.iter().take(usable).map(|b| b.id).zip(0..).collect(),
            icmp_source_towards_backends: group
                .inside_vips
                .iter()
                .filter(same_family)
                .min_by_key(|vip| is_ipv6_link_local(**vip))
                .copied()
                .unwrap_or(plan.vip),
            current_maglev_table: current,
            previous_maglev_table: base,
            name: plan.name,
        });
        Ok(())
    }

    /// Validates the backends and returns how many of them are usable.
    ///
    /// A removed backend may be incompatible with the service, because the mode or ports have
    /// changed or its address now belongs to a VIP group. Such backends are moved to the end of the
    /// list. The base table still needs them, but they receive no packets.
    fn check_backends(&self, plan: &mut ServicePlan, name: &str) -> Result<usize, PlanError> {
        let mut ids = HashMap::new();
        for backend in &plan.backends {
            if let Some(other) = ids.insert(backend.id, &backend.name) {
                let what = format!("{name} backend \"{}\" id", backend.name);
                return Err(plan_error(
                    &what,
                    backend.id,
                    format!("the ID is already used by backend \"{other}\""),
                ));
            }
        }
        let (mut usable, mut unusable) = (Vec::with_capacity(plan.backends.len()), Vec::new());
        for backend in std::mem::take(&mut plan.backends) {
            match self.check_backend(plan, &backend, name) {
                Ok(()) => usable.push(backend),
                Err(_) if backend.is_removed_from_config => unusable.push(backend),
                Err(e) => return Err(e),
            }
        }
        let count = usable.len();
        usable.append(&mut unusable);
        plan.backends = usable;
        Ok(count)
    }

    fn check_backend(&self, plan: &ServicePlan, backend: &BackendPlan, name: &str) -> Result<(), PlanError> {
        let name = format!("{name} backend \"{}\"", backend.name);
        let keeps_client_port = backend.port == 0;
        if keeps_client_port && plan.last_port.is_none() {
            return Err(plan_error(&format!("{name} port"), 0, "expected a port from 1 to 65535".to_owned()));
        }
        if !keeps_client_port && plan.last_port.is_some() && plan.mode != Mode::Nat {
            let reason = "expected backend port 0, which keeps the client's destination port; only mode nat \
                 can map a port range to a single backend port";
            return Err(plan_error(&format!("{name} port"), backend.port, reason.to_owned()));
        }
        if backend.address.is_ipv4() != plan.vip.is_ipv4() {
            let reason = format!("expected an address of the same family as the VIP {}", plan.vip);
            return Err(plan_error(&format!("{name} address"), backend.address, reason));
        }
        if self.owned_addresses.contains_key(&backend.address) {
            let reason = "a VIP or SNAT address cannot be used as a backend".to_owned();
            return Err(plan_error(&format!("{name} address"), backend.address, reason));
        }
        if !plan.mode.rewrites_addresses() && !keeps_client_port && backend.port != plan.port {
            let reason = format!(
                "expected the service port {}, because the service's mode does not rewrite ports",
                plan.port
            );
            return Err(plan_error(&format!("{name} port"), backend.port, reason));
        }
        Ok(())
    }

    /// Registers the backend addresses and ports that a `nat-transparent` service's responses come
    /// from.
    fn register_backend_reply_addresses(
        &mut self,
        plan: &ServicePlan,
        name: &str,
        index: u16,
    ) -> Result<(), PlanError> {
        if plan.mode != Mode::NatTransparent {
            return Ok(());
        }
        for (number, backend) in (0..).zip(&plan.backends).filter(|(_, b)| !b.is_removed_from_config) {
            self.transparent_nat_backend_addresses.insert(backend.address, ());
            if backend.port == 0 {
                continue;
            }
            let key = (backend.address, backend.port, plan.protocol);
            if let Some((other, _)) = self.service_by_backend.insert(key, (index, number)) {
                let other =
                    self.services.get(usize::from(other)).map_or(plan.name.as_str(), |s| s.name.as_str());
                let reason = format!(
                    "the nat-transparent service \"{other}\" uses the same backend address and port, so responses for the two services cannot be distinguished"
                );
                let what = format!("{name} backend \"{}\" address and port", backend.name);
                return Err(plan_error(&what, backend.address, reason));
            }
        }
        Ok(())
    }
}

impl ForwardingTables {
    /// Builds the lookup tables for port-range services.
    fn add_port_ranges(&mut self) -> Result<(), PlanError> {
        let mut vips: HashMap<_, Vec<(PortRange, u16)>> = HashMap::new();
        let mut backends: HashMap<_, Vec<(PortRange, (u16, u16))>> = HashMap::new();
        for (index, service) in (0..).zip(&self.services) {
            let Some(last) = service.last_port else { continue };
            let range = PortRange { first: service.port, last };
            vips.entry((service.vip, service.protocol)).or_default().push((range, index));
            let answering = service.backends.iter().filter(|_| service.mode == Mode::NatTransparent);
            for (number, backend) in (0..).zip(answering) {
                backends
                    .entry((backend.address, service.protocol))
                    .or_default()
                    .push((range, (index, number)));
            }
        }
        let service = |index: u16| &self.services[usize::from(index)];
        let conflict = |of: u16, with: u16, reason: &str| {
            let (of, with) = (service(of), service(with));
            let ports = format!("{}-{}", of.port, of.last_port.unwrap_or(of.port));
            plan_error(
                &format!("service \"{}\" ports", of.name),
                ports,
                format!("{reason} (\"{}\")", with.name),
            )
        };
        for (at, ranges) in vips {
            let ranges = PortRanges::new(ranges, |_, _| true);
            let crossing = "the port range equals or partly overlaps the port range of another service";
            self.vip_port_ranges.insert(at, ranges.map_err(|(a, b)| conflict(a, b, crossing))?);
        }
        // Two services may use nested port ranges on one backend if they share a VIP. Requests to
        // the inner range always go to the service with that range, so responses from these ports
        // belong to that service too.
        let ambiguous =
            "two services use the same ports on one backend, so their responses cannot be distinguished";
        let is_gone =
            |(of, backend): (u16, u16)| service(of).backends[usize::from(backend)].is_removed_from_config;
        for (at, ranges) in backends {
            let same_vip = |a: (u16, u16), b: (u16, u16)| service(a.0).vip == service(b.0).vip;
            let living = ranges.iter().copied().filter(|(_, backend)| !is_gone(*backend)).collect();
            let ranges = PortRanges::new(ranges, same_vip).or_else(|_| PortRanges::new(living, same_vip));
            self.backend_port_ranges.insert(at, ranges.map_err(|(a, b)| conflict(a.0, b.0, ambiguous))?);
        }
        for (&(address, port, protocol), &(alone, _)) in &self.service_by_backend {
            let ranges = self.backend_port_ranges.get(&(address, protocol));
            if let Some((ranged, backend)) = ranges.and_then(|ranges| ranges.find(port))
                && !is_gone((ranged, backend))
                && (service(alone).vip, service(alone).port) != (service(ranged).vip, port)
            {
                return Err(conflict(ranged, alone, ambiguous));
            }
        }
        Ok(())
    }

    /// Registers the addresses and ports of removed backends, because their remaining flows may
    /// still receive responses. An entry is skipped if another backend uses the same address and
    /// port.
    fn register_removed_backends(&mut self) {
        let mut gone = Vec::new();
        for (index, service) in (0..).zip(&self.services) {
            let backends = (0..).zip(&service.backends).filter(|(_, b)| b.is_removed_from_config);
            for (number, b) in backends.filter(|_| service.mode == Mode::NatTransparent) {
                gone.push(((b.address, b.port, service.protocol), (index, number)));
            }
        }
        for (key @ (address, port, protocol), backend) in gone {
            self.transparent_nat_backend_addresses.insert(address, ());
            if port != 0 && self.find_transparent_nat_backend(address, port, protocol).is_none() {
                self.service_by_backend.insert(key, backend);
            }
        }
    }
}

impl AddressRoles {
    /// Returns the roles of `address`, which is one of the addresses of `group`.
    pub fn in_group(group: &GroupPlan, address: IpAddr) -> AddressRoles {
        let is_snat = group.snat_addresses.contains(&address);
        let companion = group.inside_vips.iter().find(|vip| !is_ipv6_link_local(**vip));
        AddressRoles {
            group_id: group.id,
            is_vip: group.vips.contains(&address),
            is_inside_vip: group.inside_vips.contains(&address),
            is_snat,
            is_local: group.local_delivery.is_some() && !is_snat,
            prefix_len: (group.local_delivery.iter().flat_map(|local| &local.prefix_lens))
                .find_map(|(own, len)| (*own == address).then_some(*len)),
            link_local_companion: companion.copied().filter(|_| is_ipv6_link_local(address)),
        }
    }

    /// Returns the interface on which this node answers ARP and neighbour discovery for `address`.
    /// `None` means every interface, because no single interface is on the address's network.
    ///
    /// `addresses` returns a port's interface addresses with their prefix lengths, or `None` if the
    /// port does not exist.
    pub fn arp_reply_interface<'a>(
        &self,
        address: IpAddr,
        addresses: impl Fn(Port) -> Option<&'a [(IpAddr, u8)]>,
    ) -> Option<Port> {
        let is_link_local = is_ipv6_link_local(address);
        let address = self.link_local_companion.unwrap_or(address);
        let inside = || Port::ALL.iter().copied().skip(1).take_while(|port| addresses(*port).is_some());
        // Returns the longest prefix length among the interface's networks that contain the
        // address.
        let prefix = |port: &Port| {
            let containing = addresses(*port)?.iter().filter(|&&(own, len)| is_in_network(own, len, address));
            containing.map(|(_, len)| *len).max()
        };
        // A further interface wins a tie with the service interface, because it comes later.
        let longest_match = || {
            let ports = [Port::SERVICE].into_iter().chain(inside());
            ports.filter(|port| prefix(port).is_some()).max_by_key(prefix)
        };
        let mut all = inside();
        match (all.next(), all.next()) {
            (None, _) => Some(Port::SERVICE),
            // Every interface has the link-local subnet, so only the companion identifies the link.
            (first, _) if is_link_local => self.link_local_companion.and_then(|_| longest_match()).or(first),
            _ if self.is_vip && prefix(&Port::SERVICE).is_some() => Some(Port::SERVICE),
            _ if self.is_vip => longest_match().or(Some(Port::SERVICE)),
            // The only further interface may have no address yet, so it gets an inside VIP in no subnet.
            (Some(only), None) if self.is_inside_vip => longest_match().or(Some(only)),
            _ if self.is_inside_vip => longest_match(),
            _ => {
                let mut near = [Port::SERVICE].into_iter().chain(inside()).filter(|p| prefix(p).is_some());
                near.next().filter(|_| near.next().is_none())
            }
        }
    }
}

/// Returns whether `address` is in the network `own/len`.
pub(crate) fn is_in_network(own: IpAddr, len: u8, address: IpAddr) -> bool {
    match (own, address) {
        (IpAddr::V4(own), IpAddr::V4(address)) => {
            let differing = own.to_bits() ^ address.to_bits();
            differing.leading_zeros() >= u32::from(len).min(32)
        }
        (IpAddr::V6(own), IpAddr::V6(address)) => {
            let differing = own.to_bits() ^ address.to_bits();
            differing.leading_zeros() >= u32::from(len).min(128)
        }
        _ => false,
    }
}

/// Converts `backends` to the IDs and weights from which a Maglev table is built.
///
/// With `by_address`, member IDs are derived from backend addresses, so they are the same in every
/// service. Backends that share an address are numbered by port. Only backends with a non-zero
/// weight are numbered, so removing the others does not change the table.
fn weighted_backends_for_maglev(
    backends: &[BackendPlan],
    by_address: bool,
    weight: fn(&BackendPlan) -> u32,
) -> Vec<WeightedBackend> {
    let mut members: Vec<WeightedBackend> =
        backends.iter().map(|b| WeightedBackend { id: b.id, weight: weight(b) }).collect();
    if !by_address {
        return members;
    }
    let mut order: Vec<usize> = (0..backends.len()).collect();
    let addresses: Vec<IpAddr> = backends.iter().map(|b| b.hashed_address.unwrap_or(b.address)).collect();
    order.sort_by_key(|&i| (addresses[i], backends[i].port));
    let mut taken = HashSet::new();
    let (mut before, mut of_address) = (None, 0);
    for i in order {
        if members[i].weight == 0 {
            members[i].id = 0;
            continue;
        }
        let address = addresses[i];
        of_address = if before == Some(address) { of_address + 1 } else { 0 };
        before = Some(address);
        // Resolve hash collisions so that the IDs are unique.
        let mut id = hash::hash_client(HASH_SEED ^ of_address, address);
        while !taken.insert(id) {
            id = id.wrapping_add(1);
        }
        members[i].id = id;
    }
    members
}

/// Returns the index into `backends` for each slot of the table that the scheduler `source_ip_shared` uses.
pub fn slots_keyed_by_address(backends: &[BackendPlan]) -> Vec<u16> {
    let maglev = Maglev::new(HASH_SEED, &weighted_backends_for_maglev(backends, true, |b| b.weight));
    (0..maglev.size()).filter_map(|slot| maglev.backend_in_slot(slot)).collect()
}

/// Returns the Maglev table for `members`. A table from `known` is reused if that table has the
/// same members.
fn build_or_reuse_maglev_table(
    members: Vec<WeightedBackend>,
    known: &[&Arc<MaglevTableWithBackends>],
) -> Arc<MaglevTableWithBackends> {
    if let Some(table) = known.iter().find(|t| t.members == members) {
        return Arc::clone(table);
    }
    let maglev = Maglev::new(HASH_SEED, &members);
    Arc::new(MaglevTableWithBackends { members, maglev })
}

fn plan_error(what: &str, value: impl std::fmt::Display, reason: String) -> PlanError {
    PlanError { what: what.to_owned(), value: value.to_string(), reason }
}

#[cfg(test)]
pub(crate) mod tests;
