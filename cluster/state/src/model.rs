//! The types of the replicated state, and read-only queries on them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::sync::Arc;

use komainu_proto::domain::{
    self, AdminState, BackendId, CheckType, Document, GroupId, Health, NodeId, Role, ServiceId,
};
use komainu_proto::network_entry::NetworkEntry;
use serde::{Deserialize, Serialize};

use super::address_list::AddressLists;
use super::backend_positions::BackendPositions;
use super::certificate::{Certificate, ReplacedCertificate, SigningRequest};
use super::client_block::ClientBlock;
use super::cutover::{Cutover, FormerHolder};
use super::events::Event;
use super::lineage::Lineage;
use super::login_method::LoginMethod;
use super::managed::Generation;
use super::member::{Member, PendingJoin, PendingRemoval};
use super::order::{AcmeAccount, CertificateOrder};
use super::receiver::Alerts;
use super::saved::Conflict;
use super::user::User;
use crate::backend_role::BackendRole;
use crate::deployment_step::DeploymentStep;
use crate::outcome::{CommandOutcome, ProposalId, Rejection};
use crate::pool_records::DiscoveredBackend;

/// The state that all nodes agree on. Cloning it is cheap, because its large parts are shared.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct State {
    /// The log index of the last applied command.
    pub index: u64,
    /// The configuration revision. It starts at 0 and increases with every configuration change.
    /// Standalone mode and merges skip numbers.
    pub revision: u64,
    /// The VIP groups, in configuration order.
    pub groups: Vec<Arc<GroupState>>,
    /// The services, in configuration order. A service with several VIPs has one entry for each VIP
    /// (see [`State::per_vip_states_by_service`]).
    pub services: Vec<Arc<ServiceState>>,
    /// The members, sorted by Raft ID.
    pub members: Vec<Member>,
    /// The nodes that are allowed to join but have not joined yet. An operator adds them. There are
    /// at most [`super::MAX_MEMBERS`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub joining: Vec<PendingJoin>,
    /// The members whose removal has been requested. There are at most [`super::MAX_MEMBERS`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub leaving: Vec<PendingRemoval>,
    /// The most recently removed nodes, oldest first. Node files may still list them. There are at
    /// most [`super::MAX_REMOVED_NODES`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub removed: Vec<NodeId>,
    /// The drained balancers, sorted by ID. A drained balancer owns no VIP group and forwards
    /// nothing, unless no other balancer can take its traffic.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub drained: Vec<NodeId>,
    /// Addresses that were recently removed from a VIP group. They stay reserved while the group's
    /// owner may still answer ARP/ND for them.
    #[serde(default)]
    pub held: Vec<ReservedAddress>,
    /// The configuration revisions, oldest first. The last one is active. The history's size is
    /// limited by [`super::MAX_HISTORY_REVISIONS`] and [`super::MAX_HISTORY_SERVICES_AND_BACKENDS`].
    pub history: VecDeque<Arc<Revision>>,
    /// The most recent [`MAX_EVENTS`] events, oldest first.
    pub events: VecDeque<Arc<Event>>,
    /// The change that awaits confirmation, if any.
    #[serde(default)]
    pub pending: Option<Arc<PendingConfirm>>,
    /// The machines that still answer for VIPs that the cluster has taken over from them, sorted by address.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former_holders: Vec<FormerHolder>,
    /// The most recent Raft term in which a node entered standalone mode, or 0 if that never
    /// happened. Each entry into standalone mode starts a timeline, which is a new branch of the
    /// Raft log.
    #[serde(rename = "line", default, skip_serializing_if = "is_zero")]
    pub timeline: u64,
    /// The node that is in standalone mode, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub solo: Option<StandalonePeriod>,
    /// The proxy listeners for services in mode `http` or `tcp`, sorted by VIP and port (see
    /// `listeners.rs`).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub listeners: Vec<Arc<ServiceState>>,
    /// The balancers whose proxy is up, sorted by ID.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub proxies: Vec<NodeId>,
    /// The certificates for services in mode `http`, sorted by name. There are at most
    /// [`super::MAX_CERTIFICATES`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub certificates: Vec<Arc<Certificate>>,
    /// The certificate signing requests, sorted by name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub signing_requests: Vec<Arc<SigningRequest>>,
    /// The ACME account.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub account: Option<Arc<AcmeAccount>>,
    /// The provider for the `dns-01` challenge.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dns_provider: Option<Arc<super::DnsProvider>>,
    /// The ACME orders, sorted by name. Each has a certificate of the same name in `certificates`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub orders: Vec<Arc<CertificateOrder>>,
    /// The console users, sorted by name. There are at most [`super::MAX_USERS`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub users: Vec<Arc<User>>,
    /// The methods with which outside users log in to the console, sorted by name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub login_methods: Vec<Arc<LoginMethod>>,
    /// The revoked admin certificates, sorted by serial number and issuer. There are at most
    /// [`super::MAX_REVOKED_CERTIFICATES`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub revoked_certificates: Vec<Arc<RevokedCertificate>>,
    /// The blocked clients, sorted by network. There are at most [`super::MAX_CLIENT_BLOCKS`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub client_blocks: Vec<Arc<ClientBlock>>,
    /// The address lists, including every list that the configuration, a maintenance or a pending rollback names.
    #[serde(default, skip_serializing_if = "AddressLists::is_empty")]
    pub address_lists: AddressLists,
    /// The alert receivers, or `None` if there are none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub alerts: Option<Arc<Alerts>>,
    /// The states that lost a conflict, oldest first. There are at most [`super::MAX_CONFLICTS`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub conflicts: Vec<Arc<Conflict>>,
    /// The administrators' changes that this state includes.
    #[serde(default, skip_serializing_if = "Lineage::is_empty")]
    pub lineage: Arc<Lineage>,
    /// The most recently allocated IDs of groups, services and backends.
    pub(super) ids: IdCounters,
    /// The results of the most recent [`super::MAX_PROPOSAL_RESULTS`] proposals, oldest first.
    pub(super) results: VecDeque<Arc<ProposalResult>>,
    #[serde(skip)]
    pub(super) backend_positions: BackendPositions,
}

/// A client certificate that the admin API no longer accepts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevokedCertificate {
    /// The serial number in upper-case hexadecimal, without leading zeros.
    pub serial: String,
    /// The issuer's distinguished name. If it is empty, the serial number is revoked for every CA.
    pub issuer: String,
    /// The holder's name for display, if known.
    pub name: String,
    /// The time of the revocation, in ms since the Unix epoch.
    pub wall_ms: u64,
    /// The admin who revoked the certificate.
    pub who: String,
}

/// A period in which one node runs in standalone mode.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StandalonePeriod {
    /// The Raft term in which standalone mode began. The term identifies the timeline (the branch
    /// of the Raft log) that the standalone node writes.
    pub term: u64,
    /// The standalone node.
    pub node: NodeId,
    /// The start time, in ms since the Unix epoch.
    pub since_ms: u64,
    /// The operator who forced standalone mode, or `cluster` if the node entered it automatically.
    pub who: String,
    /// The configuration revision that was active when standalone mode began. The node's peer may
    /// also have this revision.
    pub revision: u64,
    /// Whether an operator has made any change while the node was in standalone mode.
    #[serde(default, rename = "touched")]
    pub has_operator_changes: bool,
    /// Whether new revisions have the parity of `term`. The two nodes of a partitioned pair then
    /// never use the same number. This ends when a node of an earlier release joins, because that
    /// release always adds one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub skips_revisions: bool,
}

/// A VIP group with its ownership.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupState {
    /// The group's ID. No two existing groups have the same ID modulo 256.
    pub id: GroupId,
    /// The group's configuration.
    pub config: domain::Group,
    /// The owner. It is `None` before the first assignment, and between a release and the next
    /// assignment.
    pub owner: Option<NodeId>,
    /// The ownership epoch, which increases with every change of the group's owner.
    pub epoch: u64,
    /// The Raft log index of the group's latest owner assignment. The owner must install the
    /// forwarding tables for this index before it gets a lease.
    pub assigned_index: u64,
    /// The latest switchover request, which overrides the group's `prefer` setting.
    #[serde(default)]
    pub wanted: Option<SwitchoverTarget>,
    /// The last change of the group's services, if they belong to a manager.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub generation: Option<Generation>,
}

/// An operator's request to move a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SwitchoverTarget {
    /// The requested owner. `None` means any eligible balancer except
    /// [`SwitchoverTarget::excluded_node`].
    pub node: Option<NodeId>,
    /// The node that must give up the VIP group. For a switchover without a target node, this is
    /// the group's owner at the time of the request.
    #[serde(rename = "not")]
    pub excluded_node: Option<NodeId>,
    /// The log index of the request.
    pub index: u64,
}

/// A service at one VIP, with its runtime state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceState {
    /// The service's ID.
    pub id: ServiceId,
    /// The ID of the service's group.
    pub group: GroupId,
    /// The service's configuration. Its `backends` list is empty, because the backends are in the
    /// next field.
    pub config: domain::Service,
    /// The service's backends. Configured backends come first, then backends discovered through
    /// DNS. Removed (`gone`) backends come last, and are kept while existing flows may still use
    /// them.
    pub backends: Vec<BackendState>,
    /// The weight transition in progress. It lasts while flows that were assigned under older
    /// backend weights may still exist.
    #[serde(default)]
    pub transition: Option<WeightTransition>,
    /// Whether this entry is for the service's second or later VIP. [`State::services`] has one
    /// entry for each VIP of a service.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_further: bool,
    /// The service's maintenance, which is the same at all of its VIPs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub maintenance: Option<Arc<Maintenance>>,
    /// Whether a backend awaits a [verdict](BackendState::verification). It saves a search for every weight.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_verifying: bool,
}

/// A period in which a service turns new clients away on purpose.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Maintenance {
    /// The administrator's settings.
    pub settings: MaintenanceSettings,
    /// The log index at which the settings were made.
    pub started_index: u64,
    /// The time at which the settings were made, in ms since the Unix epoch.
    pub started_ms: u64,
}

/// The settings of a [`Maintenance`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MaintenanceSettings {
    /// A note for other administrators.
    pub reason: String,
    /// The clients that still get through.
    pub allow: Vec<NetworkEntry>,
    /// The time after which the maintenance ends by itself.
    pub duration_ms: Option<u64>,
}

/// A backend with its administrative state and health.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackendState {
    /// The backend's ID. A backend gets a new ID when its address or port changes.
    pub id: BackendId,
    /// The backend's configuration. Its `admin` is `None`, because that state is in the next field.
    pub config: domain::Backend,
    /// The administrative state.
    pub admin: AdminState,
    /// The start and deadline of the drain, while the backend is draining.
    #[serde(default)]
    pub drain: Option<Drain>,
    /// The health state. It is ignored if the service has no health check.
    pub health: Health,
    /// The stored flag for a backend that keeps its open connections although it should get no new ones. Its
    /// meaning depends on the health, so read it through the methods in `busy.rs`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub busy: bool,
    /// A description of the last check result. It is empty before the first result.
    #[serde(default)]
    pub reason: String,
    /// The time of the last health change, in ms since the Unix epoch.
    #[serde(default)]
    pub health_since_ms: u64,
    /// The backend's weight in the previous (base) Maglev table. That table serves the flows that
    /// started before the weights changed.
    pub base_weight: u32,
    /// Whether the backend has been removed. A removed backend stays in the previous (base) Maglev
    /// table while its old flows may still exist.
    #[serde(default)]
    pub gone: bool,
    /// The slow start in progress, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub slow_start: Option<SlowStart>,
    /// The backend's role if the service uses the `active_backup` scheduler.
    #[serde(default, skip_serializing_if = "BackendRole::is_standby")]
    pub role: BackendRole,
    /// The DNS record, if the backend comes from `backend_dns` instead of the configuration.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub discovery: Option<DiscoveredBackend>,
    /// The backend's part in a deployment.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deployment: Option<DeploymentStep>,
}

/// The number of equal steps in which slow start raises a backend to its full weight.
pub const SLOW_START_WEIGHT_STEPS: u32 = 4;

/// A slow start in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlowStart {
    /// The backend's current weight, counted in slow start steps. The value is at least 1 and below
    /// [`SLOW_START_WEIGHT_STEPS`]. That constant corresponds to the full weight.
    pub shares: u32,
    /// The log index at which the backend recovered. Backends that recovered together raise their
    /// weights in the same steps.
    pub started_index: u64,
    /// The time of the latest slow start step, in ms since the Unix epoch. It is only used to
    /// estimate the remaining time after a restart.
    pub step_ms: u64,
}

/// A drain in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Drain {
    /// The time from the start of the drain until the backend is disabled, if there is a deadline.
    pub deadline_ms: Option<u64>,
    /// The log index at which the drain started.
    pub started_index: u64,
    /// The start time, in ms since the Unix epoch. It is only used to estimate the remaining time
    /// after a restart.
    pub started_ms: u64,
}

/// The transition period that follows a change of a service's backend weights. The period lasts
/// until all older flows have ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WeightTransition {
    /// The log index of the weight change that started the transition.
    pub opened_index: u64,
    /// The log index of the latest weight change.
    pub changed_index: u64,
    /// The time of the latest weight change, in ms since the Unix epoch. It is only used to
    /// estimate the remaining time after a restart.
    pub changed_ms: u64,
    /// The number of weight changes during the transition.
    pub changes: u32,
    /// Whether the previous and current Maglev tables hash backends differently. If so, one table
    /// hashes backend addresses and the other hashes backend IDs (see
    /// [`ServiceState::which_tables_hash_by_address`]).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub renumbered: bool,
}

/// An address that was removed from a VIP group. The group's owner may still answer ARP/ND requests
/// for the address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReservedAddress {
    pub address: IpAddr,
    /// The node that may still answer for the address.
    pub node: NodeId,
    /// The log index at which the address left its group.
    pub index: u64,
}

/// A revision of the configuration in the history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revision {
    /// The revision number.
    pub revision: u64,
    /// The configuration of this revision. It omits the backends' administrative states, so a
    /// restore does not take a backend out of maintenance.
    pub document: Document,
    /// The user who made the change.
    pub who: String,
    /// The time of the change, in ms since the Unix epoch.
    pub wall_ms: u64,
    /// The command that made the change, such as `apply`, `restore of 3` or
    /// `backend weight web/be1`.
    pub how: String,
}

/// A change that is rolled back unless it is confirmed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingConfirm {
    pub revision: u64,
    /// The configuration to restore on rollback. It includes any administrative states that the
    /// unconfirmed change overwrote.
    pub previous: Document,
    /// The time within which the change must be confirmed, in ms.
    pub within_ms: u64,
    /// The log index of the change that awaits confirmation.
    pub started_index: u64,
    /// The time of the change, in ms since the Unix epoch. It is only used to estimate the
    /// remaining time after a restart.
    pub started_ms: u64,
    /// Whether the leader confirms the change or rolls it back according to its verdict.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub verify: bool,
    /// The certificate to restore on rollback, if the change is the upload of a certificate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate: Option<ReplacedCertificate>,
    /// The maintenance of each service that the change has removed, by the service's name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub service_maintenance: BTreeMap<String, Arc<Maintenance>>,
    /// Set if the change takes over VIPs from another machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cutover: Option<Cutover>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct IdCounters {
    pub(super) group: u32,
    pub(super) service: u32,
    pub(super) backend: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ProposalResult {
    pub(super) id: ProposalId,
    pub(super) result: Result<CommandOutcome, Rejection>,
}

fn is_zero(n: &u64) -> bool {
    *n == 0
}

impl State {
    /// Returns the group with this ID.
    pub fn group(&self, id: GroupId) -> Option<&Arc<GroupState>> {
        self.groups.iter().find(|g| g.id == id)
    }

    /// Returns the group with this name.
    pub fn group_named(&self, name: &str) -> Option<&Arc<GroupState>> {
        self.groups.iter().find(|g| g.config.name == name)
    }

    /// Returns the service or listener with this ID.
    pub fn service(&self, id: ServiceId) -> Option<&Arc<ServiceState>> {
        self.services.iter().chain(&self.listeners).find(|s| s.id == id)
    }

    /// Returns each configured service as a slice with one element per VIP. The first element has
    /// all of the service's backends.
    pub fn per_vip_states_by_service(&self) -> impl Iterator<Item = &[Arc<ServiceState>]> {
        self.services.chunk_by(|_, next| next.is_further)
    }

    /// Returns the index range of one service's entries in [`State::services`]. The service has one
    /// entry per VIP, and `first` is the index of its first entry.
    pub(super) fn index_range_of_service(&self, first: usize) -> Range<usize> {
        first..first + 1 + self.services[first + 1..].iter().take_while(|s| s.is_further).count()
    }

    /// Returns the service with this name. For a service with several VIPs, returns the state of
    /// the first VIP.
    pub fn service_named(&self, name: &str) -> Option<&Arc<ServiceState>> {
        self.services.iter().find(|s| s.config.name == name)
    }

    /// Returns the proxied service that HAProxy knows by this name.
    pub fn service_with_internal_name(&self, name: &str) -> Option<&Arc<ServiceState>> {
        self.services.iter().find(|s| s.config.internal_name() == name && s.config.mode.is_proxied())
    }

    /// Returns the backend with this ID, and its service or listener.
    pub fn backend(&self, id: BackendId) -> Option<(&Arc<ServiceState>, &BackendState)> {
        let mut all = self.services.iter().chain(&self.listeners);
        all.find_map(|s| s.backends.iter().find(|b| b.id == id).map(|b| (s, b)))
    }

    /// Returns the member with this node ID. A node can be listed twice after it has lost its disk.
    /// In that case, the voting member is returned.
    pub fn member(&self, node: NodeId) -> Option<&Member> {
        self.members.iter().filter(|m| m.node.id == node).max_by_key(|m| m.voter)
    }

    pub fn member_by_raft_id(&self, raft_id: u64) -> Option<&Member> {
        self.members.iter().find(|m| m.raft_id == raft_id)
    }

    /// Returns the member with this name.
    pub fn member_named(&self, name: &str) -> Option<&Member> {
        self.members.iter().filter(|m| m.node.name == name).max_by_key(|m| m.voter)
    }

    /// Returns whether `node` has been replaced, which means that another member or a joining node
    /// now uses its cluster address `address`. A node's configuration file may still list the
    /// replaced node.
    pub fn is_node_replaced(&self, node: NodeId, address: SocketAddr) -> bool {
        let known = || self.members.iter().map(|m| &m.node).chain(self.joining.iter().map(|j| &j.node));
        known().all(|n| n.id != node) && known().any(|n| n.address == address)
    }

    /// Returns whether a peer in a node file has been removed or replaced.
    pub fn is_former_member(&self, node: NodeId, address: SocketAddr) -> bool {
        self.removed.contains(&node) || self.is_node_replaced(node, address)
    }

    /// Returns the number of nodes among the members. A node that has lost its store is listed twice
    /// for a while.
    pub fn member_node_count(&self) -> usize {
        self.members.iter().map(|m| m.node.id).collect::<BTreeSet<_>>().len()
    }

    /// Returns whether the cluster consists of exactly two balancers.
    pub fn is_pair(&self) -> bool {
        self.member_node_count() == 2 && self.members.iter().all(|m| m.node.role == Role::Balancer)
    }

    /// Returns the active configuration without administrative states, as the history stores it. It
    /// does not include the services of managers (see [`State::full_document`]).
    pub fn document(&self) -> Document {
        self.to_document(self.service_configs(false, |service| self.manager_of(service).is_none()))
    }

    /// Returns the active configuration as `export` shows it. A backend's administrative state is
    /// included unless the state is `enabled`.
    pub fn export_active_config(&self) -> Document {
        self.to_document(self.service_configs(true, |service| self.manager_of(service).is_none()))
    }

    pub(super) fn to_document(&self, services: Vec<domain::Service>) -> Document {
        Document { groups: self.groups.iter().map(|g| g.config.clone()).collect(), services }
    }

    pub(super) fn service_configs(
        &self,
        with_admin: bool,
        is_wanted: impl Fn(&ServiceState) -> bool,
    ) -> Vec<domain::Service> {
        let services = self.per_vip_states_by_service().map(|vips| &vips[0]);
        services.filter(|service| is_wanted(service)).map(|service| service.to_config(with_admin)).collect()
    }

    /// Returns a revision if it is still in the history.
    pub fn revision(&self, revision: u64) -> Option<&Arc<Revision>> {
        self.history.iter().find(|r| r.revision == revision)
    }

    /// Returns the revision that was active before `revision`, if it is still in the history.
    pub fn revision_before(&self, revision: u64) -> Option<&Arc<Revision>> {
        self.history.iter().rfind(|r| r.revision < revision)
    }

    /// Returns the result of an earlier proposal, if that result is still stored.
    pub fn proposal_result(&self, id: ProposalId) -> Option<&Result<CommandOutcome, Rejection>> {
        self.results.iter().rev().find(|r| r.id == id).map(|r| &r.result)
    }
}

impl GroupState {
    /// Returns the group's VIPs, inside VIPs and SNAT addresses.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> + '_ {
        let c = &self.config;
        c.vips.iter().chain(&c.inside_vips).chain(&c.snat).copied()
    }
}

impl BackendState {
    /// Creates an enabled backend that has no check result yet.
    pub fn new(id: BackendId, config: domain::Backend) -> BackendState {
        BackendState {
            id,
            config,
            admin: AdminState::Enabled,
            drain: None,
            health: Health::Unknown,
            busy: false,
            reason: String::new(),
            health_since_ms: 0,
            base_weight: 0,
            gone: false,
            slow_start: None,
            role: BackendRole::Standby,
            discovery: None,
            deployment: None,
        }
    }

    /// Returns the subject (`service/backend`) for the backend's health events. If the backend has
    /// several addresses, the subject also names the address.
    pub fn health_event_subject(&self, service: &str) -> String {
        let at = self.config.addresses.len() > 1;
        let at = if at { format!(" at {}", self.config.address) } else { String::new() };
        format!("{service}/{}{at}", self.config.name)
    }
}

impl ServiceState {
    /// Returns whether the backend weights have changed more than once during the current weight
    /// transition. If so, any slot of the Maglev table may have flows that were assigned under
    /// older weights.
    pub fn has_overlapping_weight_changes(&self) -> bool {
        self.transition.is_some_and(|t| t.changes > 1)
    }

    /// Returns `(current, previous)`, one flag for each Maglev table. A flag is true if that table
    /// hashes backend addresses instead of backend IDs. Hashing by address gives a backend the same
    /// slots in every service.
    pub fn which_tables_hash_by_address(&self) -> (bool, bool) {
        let current = match self.config.hash_by {
            Some(hash_by) => self.config.has_source_ip_scheduler() && hash_by != domain::HashBy::Id,
            None => self.config.scheduler == domain::Scheduler::SourceIpShared,
        };
        (current, current != self.transition.is_some_and(|t| t.renumbered))
    }

    /// Returns whether the service has a health check.
    pub fn has_health_check(&self) -> bool {
        self.config.health.kind != CheckType::None
    }

    /// Returns a backend's weight in the current Maglev table, multiplied by
    /// [`ServiceState::weight_scale_factor`]. It is 0 if the backend gets no new flows.
    pub fn weight(&self, backend: &BackendState) -> u32 {
        let takes_flows = self.is_backend_eligible(backend)
            && match self.is_active_backup() {
                true => backend.role == BackendRole::Active,
                false => {
                    (!backend.config.backup || !self.has_eligible_primary())
                        && !self.is_avoided_while_busy(backend)
                }
            };
        if takes_flows { self.slow_start_weight(backend) } else { 0 }
    }

    /// Returns whether a busy backend leaves new flows to a backend that has capacity. A backup
    /// backend is no such alternative, because it may be a sorry server or a second writer. The
    /// source IP schedulers have no alternative either, because they tie each client to a backend.
    fn is_avoided_while_busy(&self, backend: &BackendState) -> bool {
        let is_alternative = |b: &BackendState| {
            !self.is_weighted_as_overloaded(b)
                && b.config.backup == backend.config.backup
                && self.is_backend_eligible(b)
        };
        self.is_weighted_as_overloaded(backend)
            && !self.config.has_source_ip_scheduler()
            && self.backends.iter().any(is_alternative)
    }

    /// Returns whether new flows go to the backup backends because no other backend is eligible.
    pub fn is_using_backup_backends(&self) -> bool {
        let eligible_backup = |b: &BackendState| b.config.backup && self.is_backend_eligible(b);
        self.backends.iter().any(eligible_backup)
            && self.configured_backends().any(|b| !b.config.backup)
            && !self.has_eligible_primary()
    }

    /// Returns whether a backend can take new flows, ignoring whether it is a backup.
    fn is_backend_eligible(&self, backend: &BackendState) -> bool {
        !backend.gone
            && backend.admin == AdminState::Enabled
            && backend.config.weight > 0
            && self.is_treated_as_up(backend)
    }

    pub(super) fn has_eligible_primary(&self) -> bool {
        self.backends.iter().any(|b| !b.config.backup && self.is_backend_eligible(b))
    }

    /// Returns a backend's weight in the previous (base) Maglev table, or 0 if it is not in that
    /// table.
    pub fn weight_in_previous_maglev_table(&self, backend: &BackendState) -> u32 {
        backend.base_weight
    }

    /// Returns a backend's health, which is always up in a service without a health check. The last result of a
    /// returning backend may be that of its former release, so it does not count.
    pub fn health(&self, backend: &BackendState) -> Health {
        match backend.health {
            _ if !self.has_health_check() => Health::Up,
            Health::Up if backend.awaits_fresh_check() => Health::Unknown,
            health => health,
        }
    }

    /// Returns the backends that are configured or were discovered through DNS. Removed backends
    /// are left out.
    pub fn configured_backends(&self) -> impl Iterator<Item = &BackendState> {
        self.backends.iter().filter(|b| !b.gone)
    }

    /// Returns the configured backend with this name.
    pub fn backend_named(&self, name: &str) -> Option<&BackendState> {
        self.configured_backends().find(|b| b.config.name == name)
    }

    /// Returns the configured backend that HAProxy knows by this name.
    pub fn backend_with_internal_name(&self, name: &str) -> Option<&BackendState> {
        self.configured_backends().find(|b| b.config.internal_name() == name)
    }

    /// Returns how long the previous Maglev table is kept after a weight change, in ms. This is the
    /// service's idle timeout, so every older flow either sends another packet or expires in that
    /// time.
    pub fn weight_transition_duration_ms(&self) -> u64 {
        u64::from(match self.config.protocol {
            domain::Protocol::Tcp => self.config.tcp_idle_ms,
            domain::Protocol::Udp => self.config.udp_idle_ms,
        })
    }

    /// Returns the service's configuration with its backends, except those from DNS.
    pub fn to_config(&self, with_admin: bool) -> domain::Service {
        let backends = self.configured_backends().filter(|b| !b.is_discovered()).map(|b| domain::Backend {
            admin: (with_admin && b.admin != AdminState::Enabled).then_some(b.admin),
            ..b.config.clone()
        });
        domain::Service { backends: backends.collect(), ..self.config.clone() }
    }
}
