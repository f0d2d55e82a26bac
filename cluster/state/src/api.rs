//! The interface between the `node` crate and the cluster layer.

use std::sync::Arc;

use komainu_proto::domain::{BackendId, GroupId, Health, NodeId};

pub use crate::node_identity::NodeIdentity;
use crate::ownership::GroupOwnership;
use crate::readiness::{Readiness, ReadinessSignal};
use crate::time::Instant;

/// This node's lease for one VIP group. It holds three deadlines on the local clock: one each for
/// answering ARP/ND, forwarding traffic and advertising routes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LeaseUpdate {
    /// The ownership epoch of the group.
    pub ownership_epoch: u64,
    /// The node may answer ARP/ND and announce the VIPs until this time.
    pub answer_arp_until: Instant,
    /// The node may forward traffic until this time.
    pub forward_until: Instant,
    /// The node may advertise routes to the group's VIPs until this time. The routes remain while
    /// the node answers ARP/ND, but they expire before forwarding stops. After a handover, they
    /// remain until the routers know the new owner.
    pub route_until: Instant,
}

/// The interface through which the cluster layer controls the data path. A witness has no data
/// path.
///
/// The heartbeat thread calls these methods, so each must return within microseconds and never
/// block.
pub trait DataPath: Send + Sync {
    /// Sets the lease of a group. It applies to every packet sent after the call.
    fn set_lease(&self, group: GroupId, lease: LeaseUpdate);
    /// Sets the number of this node's current tenure of a group, or `None` when the tenure has ended.
    /// The host has the group's local VIPs for as long as a tenure lasts.
    fn set_tenure(&self, _group: GroupId, _tenure: Option<u64>) {}
    /// Announces the group's addresses. Called after `set_lease` each time this node becomes the
    /// owner, and again when a network partition heals.
    fn announce_vips(&self, group: GroupId);
    /// Returns the Raft log index of the installed forwarding tables. A log entry assigns each VIP
    /// group to its owner. A new owner serves the group only after the tables include that entry.
    fn installed_tables_log_index(&self) -> u64;
    /// Returns the nodes that have all tracked connections of this node's groups, except for
    /// changes in flight. A graceful handover goes to one of them. `None` means that this data path
    /// does not synchronise flows, so any node qualifies.
    fn synced_standbys(&self) -> Option<Vec<NodeId>> {
        None
    }
    /// Returns the VIP groups whose tracked connections this node has received in full. Each group
    /// comes with the sender's ownership epoch. A restart loses all tracked connections, even those
    /// of the node's own groups.
    fn groups_with_synced_flows(&self) -> Vec<GroupOwnership> {
        Vec::new()
    }
    /// Returns the balancers that have sent this node all of their tracked connections for
    /// `all_active` groups. `None` means that flows are not synchronised.
    fn flow_sync_source_nodes(&self) -> Option<Vec<NodeId>> {
        None
    }
    /// Returns the VIP groups that have been handed over but are still routed to the previous
    /// owner. That node keeps forwarding their traffic. The list is empty if VIPs move by ARP/ND
    /// announcement.
    fn groups_awaiting_vip_move(&self) -> Vec<GroupId> {
        Vec::new()
    }
}

/// A node's report of its own eligibility to own a VIP group. It is sent in heartbeats.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SelfHealth {
    /// Whether all interfaces of the data path are up, except those that `readiness` counts per group.
    pub links_up: bool,
    /// Whether the gateway of the service network responds. `None` if no gateway is configured.
    pub gateway_reachable: Option<bool>,
    /// Whether the data path is forwarding.
    pub is_forwarding: bool,
    /// The reason why the node cannot own a VIP group, as shown in the status. Empty if the node is
    /// eligible.
    pub ineligible_reason: String,
    /// Whether the interface of the client-facing (service) network is up. Older releases always
    /// report `false`; they support at most one backend-facing (inside) network.
    pub service_link_up: bool,
    /// The node's readiness for each group. It is reported separately from the other fields, and is
    /// `None` if the node is a witness or runs release 0.4.0 or earlier.
    pub readiness: Option<Arc<Readiness>>,
}

/// The faults that count for all groups of a node. A greater value is worse.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct NodeFaults {
    /// Whether a link other than that of the service network is down.
    pub lacks_link: bool,
    /// Whether the gateway of the service network does not respond.
    pub lacks_gateway: bool,
}

impl SelfHealth {
    /// Returns the faults by which the leader compares the nodes, or `None` if clients cannot reach this
    /// node. Such a fault excludes a node only while another node is better.
    pub fn node_faults(&self) -> Option<NodeFaults> {
        let faults =
            NodeFaults { lacks_link: !self.links_up, lacks_gateway: self.gateway_reachable == Some(false) };
        self.is_reachable_by_clients().then_some(faults)
    }

    /// Returns whether the node is eligible to own a VIP group.
    pub fn is_eligible(&self) -> bool {
        self.can_serve() && self.gateway_reachable != Some(false)
    }

    /// Returns why the node is ineligible. A daemon reports no reason until it has checked its links.
    pub fn describe_ineligibility(&self) -> &str {
        if self.ineligible_reason.is_empty() {
            "its daemon is still starting"
        } else {
            &self.ineligible_reason
        }
    }

    /// Returns whether the node is eligible and fails no readiness check.
    pub fn is_ready_for_every_group(&self) -> bool {
        let fails_a_check = |r: &Readiness| r.unready_groups.values().any(|group| group.failing_services > 0);
        self.is_eligible() && !self.readiness.as_deref().is_some_and(fails_a_check)
    }

    /// Returns the number of groups for which a readiness check fails.
    pub fn count_groups_failing(&self, signal: ReadinessSignal) -> usize {
        let groups = self.readiness.iter().flat_map(|readiness| readiness.unready_groups.values());
        groups.filter(|group| group.failing_signals.contains(signal)).count()
    }

    /// Returns whether the node is eligible, and how many groups lack a link. The leader must learn of a
    /// change at once.
    pub fn urgent_status(&self) -> (bool, usize) {
        (self.is_eligible(), self.count_groups_failing(ReadinessSignal::Links))
    }

    /// Returns whether the node can serve its groups: its links are up and it forwards. Its gateway
    /// may be unreachable.
    pub fn can_serve(&self) -> bool {
        self.links_up && self.is_forwarding
    }

    /// Returns whether clients can reach the node's groups, even if links to some backends are
    /// down.
    pub fn is_reachable_by_clients(&self) -> bool {
        (self.links_up || self.service_link_up) && self.is_forwarding
    }
}

/// This node's health check result for one backend.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HealthObservation {
    /// The backend that was checked.
    pub backend: BackendId,
    /// The health state after applying the rise and fall thresholds.
    pub health: Health,
    /// Whether the backend is [busy](crate::BackendState::busy).
    pub busy: bool,
    /// A description of the last check, for example `200 OK in 3 ms`.
    pub reason: String,
}

impl HealthObservation {
    pub fn state(&self) -> HealthState {
        HealthState { health: self.health, busy: self.busy }
    }
}

/// The part of a health check result whose changes are replicated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HealthState {
    pub health: Health,
    pub busy: bool,
}

impl From<Health> for HealthState {
    fn from(health: Health) -> HealthState {
        HealthState { health, busy: false }
    }
}

/// A data path shared with the heartbeat thread.
pub type SharedDataPath = Arc<dyn DataPath>;
