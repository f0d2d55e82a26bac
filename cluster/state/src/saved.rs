//! The part of a state that administrators have set, in a form that another state can take over.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use komainu_proto::domain::{AdminState, Document, NodeId};
use serde::{Deserialize, Serialize};

use super::address_list::AddressLists;
use super::certificate::{Certificate, SigningRequest};
use super::client_block::ClientBlock;
use super::events::Event;
use super::lineage::{Access, ChangeId, Lineage};
use super::login_method::LoginMethod;
use super::member::{Member, PendingJoin};
use super::model::{Drain, Maintenance, PendingConfirm, Revision, RevokedCertificate, State};
use super::order::{AcmeAccount, CertificateOrder};
use super::receiver::Receiver;
use super::user::{SecondFactor, User};

/// The maximum number of administrators' events that a saved state keeps for the audit log.
pub(super) const MAX_SAVED_EVENTS: usize = 128;

/// Everything that administrators have set. Private keys and the settings of alert receivers stay
/// encrypted. Each field is that of [`State`], unless its comment says otherwise.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SavedState {
    pub revision: u64,
    /// The configuration and the services of managers, without administrative states.
    pub document: Document,
    /// The backends that are draining or disabled.
    pub(super) maintenance: Vec<BackendMaintenance>,
    /// The services in maintenance, by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) service_maintenance: BTreeMap<String, Arc<Maintenance>>,
    pub(super) pending: Option<Arc<PendingConfirm>>,
    pub(super) history: VecDeque<Arc<Revision>>,
    /// The newest events that administrators caused, oldest first.
    pub events: Vec<Arc<Event>>,
    /// The members, except for those that are leaving.
    pub(super) members: Vec<Member>,
    pub(super) joining: Vec<PendingJoin>,
    pub(super) drained: Vec<NodeId>,
    pub certificates: Vec<Arc<Certificate>>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) signing_requests: Vec<Arc<SigningRequest>>,
    pub(super) account: Option<Arc<AcmeAccount>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) dns_provider: Option<Arc<super::DnsProvider>>,
    pub(super) orders: Vec<Arc<CertificateOrder>>,
    pub users: Vec<Arc<User>>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) login_methods: Vec<Arc<LoginMethod>>,
    pub(super) revoked_certificates: Vec<Arc<RevokedCertificate>>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) client_blocks: Vec<Arc<ClientBlock>>,
    #[serde(default, skip_serializing_if = "AddressLists::is_empty")]
    pub address_lists: AddressLists,
    /// The alert receivers.
    pub receivers: Vec<Receiver>,
    pub(super) conflicts: Vec<Arc<Conflict>>,
    pub lineage: Arc<Lineage>,
}

/// The administrative state of a backend that is not enabled.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct BackendMaintenance {
    pub(super) service: String,
    pub(super) backend: String,
    pub(super) admin: AdminState,
    pub(super) drain: Option<Drain>,
}

/// A state that is not active, because both it and the active state had changes of their own.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Conflict {
    /// The number by which administrators refer to the conflict.
    pub id: u64,
    /// The node that brought the state to the cluster.
    pub node: NodeId,
    /// When the state was put aside, in ms since the Unix epoch.
    pub wall_ms: u64,
    /// Whether an administrator has chosen the active state over this one.
    pub is_reviewed: bool,
    pub state: SavedState,
}

impl State {
    /// Returns everything that administrators have set.
    pub fn to_saved_state(&self) -> SavedState {
        // The pattern names every field, so that a new one cannot be forgotten.
        let State {
            revision,
            members,
            joining,
            leaving,
            drained,
            history,
            events,
            pending,
            certificates,
            signing_requests,
            account,
            dns_provider,
            orders,
            users,
            login_methods,
            revoked_certificates,
            client_blocks,
            address_lists,
            conflicts,
            lineage,
            // These fields are read through methods.
            groups: _,
            services: _,
            alerts: _,
            // These fields describe the running cluster.
            index: _,
            removed: _,
            held: _,
            former_holders: _,
            timeline: _,
            solo: _,
            listeners: _,
            proxies: _,
            ids: _,
            results: _,
            backend_positions: _,
        } = self;
        let maintenance = self.per_vip_states_by_service().flat_map(|vips| {
            let backends = vips[0].configured_backends().filter(|b| b.admin != AdminState::Enabled);
            backends.map(|b| BackendMaintenance {
                service: vips[0].config.name.clone(),
                backend: b.config.name.clone(),
                admin: b.admin,
                drain: b.drain,
            })
        });
        let newest_first = events.iter().rev().filter(|event| lineage.contains(ChangeId::of_event(event)));
        let mut events: Vec<_> = newest_first.take(MAX_SAVED_EVENTS).cloned().collect();
        events.reverse();
        let stays = |member: &&Member| leaving.iter().all(|l| l.node != member.node.id);
        SavedState {
            revision: *revision,
            document: self.full_document(),
            maintenance: maintenance.collect(),
            service_maintenance: self.maintenance_by_service(),
            pending: pending.clone(),
            history: history.clone(),
            events,
            members: members.iter().filter(stays).cloned().collect(),
            joining: joining.clone(),
            drained: drained.clone(),
            certificates: certificates.clone(),
            signing_requests: signing_requests.clone(),
            account: account.clone(),
            dns_provider: dns_provider.clone(),
            orders: orders.clone(),
            users: users.clone(),
            login_methods: login_methods.clone(),
            revoked_certificates: revoked_certificates.clone(),
            client_blocks: client_blocks.clone(),
            address_lists: address_lists.clone(),
            receivers: self.receivers().to_vec(),
            conflicts: conflicts.clone(),
            lineage: lineage.clone(),
        }
    }
}

impl SavedState {
    /// Returns the revision with this number, if the saved history has it.
    pub fn find_revision(&self, revision: u64) -> Option<&Arc<Revision>> {
        self.history.iter().find(|saved| saved.revision == revision)
    }

    /// Returns the configuration, in which every backend has an explicit administrative state.
    pub fn document_with_admin_states(&self) -> Document {
        let states: BTreeMap<(&str, &str), AdminState> =
            self.maintenance.iter().map(|m| ((m.service.as_str(), m.backend.as_str()), m.admin)).collect();
        let mut document = self.document.clone();
        for service in &mut document.services {
            for backend in &mut service.backends {
                let state = states.get(&(service.name.as_str(), backend.name.as_str()));
                backend.admin = Some(state.copied().unwrap_or(AdminState::Enabled));
            }
        }
        document
    }

    /// Removes the access that `other` has removed since the two states diverged. This covers
    /// removed users and groups, lowered roles, replaced passwords and second factors, and revoked
    /// certificates.
    pub(super) fn restrict_access(&mut self, other: &SavedState) {
        let (own, theirs) = (&self.lineage, &other.lineage);
        self.users.retain_mut(|user| {
            let (role, password) = (Access::Role(user.name.clone()), Access::Password(user.name.clone()));
            let has_new_role = theirs.has_own_change_of(&role, own);
            let Some(other) = other.users.iter().find(|u| u.name == user.name) else { return !has_new_role };
            if has_new_role && other.role < user.role {
                Arc::make_mut(user).role = other.role;
            }
            if theirs.has_own_change_of(&password, own) && !own.has_own_change_of(&password, theirs) {
                let user = Arc::make_mut(user);
                (user.password, user.password_index) = (other.password.clone(), other.password_index);
            }
            let totp = Access::SecondFactor(user.name.clone());
            if theirs.has_own_change_of(&totp, own) {
                let changed = user.totp.as_ref().filter(|_| own.has_own_change_of(&totp, theirs));
                Arc::make_mut(user).totp = SecondFactor::merge(changed, other.totp.as_ref());
            }
            true
        });
        self.login_methods.retain_mut(|method| {
            let access = Access::LoginMethod(method.name.clone());
            if !theirs.has_own_change_of(&access, own) {
                return true;
            }
            let Some(other) = other.login_methods.iter().find(|m| m.name == method.name) else {
                return false;
            };
            let method = Arc::make_mut(method);
            if method.realm == other.realm && !own.has_own_change_of(&access, theirs) {
                method.sealed.clone_from(&other.sealed);
            }
            method.restrict_grants_to(other);
            true
        });
        self.revoked_certificates.extend(other.revoked_certificates.iter().cloned());
        self.revoked_certificates.sort_by(|a, b| (&a.serial, &a.issuer).cmp(&(&b.serial, &b.issuer)));
        self.revoked_certificates.dedup_by(|a, b| (&a.serial, &a.issuer) == (&b.serial, &b.issuer));
    }
}
