//! The commands that change the replicated state, and their results.
//!
//! A [`Command`] is the payload of a Raft log entry, and its result is sent back to the node that
//! forwarded it. Both are encoded as a format number followed by JSON, because the next release
//! reads them during a rolling upgrade, and people read them after an incident.

use std::net::IpAddr;
use std::sync::Arc;

use komainu_proto::domain::{
    AdminState, Backend, BackendId, Document, GroupId, Health, NodeId, Service, ServiceId, UserRole,
};
use komainu_proto::network::Network;
use komainu_proto::network_entry::lists_in;
use serde::{Deserialize, Serialize};

use super::automatic_certificates::AutomaticOrderEdit;
use super::certificate::{Certificate, SigningRequest};
use super::formats::{self, DecodeError};
use super::lineage::Lineage;
use super::login_method::LoginMethod;
use super::managed::ManagedChange;
use super::member::Member;
use super::model::MaintenanceSettings;
use super::order::{AcmeAccount, CertificateOrder};
use super::receiver::{Receiver, ReportedAlerts};
use super::relaxed_rules;
use super::saved::SavedState;
use super::user::{PasswordHash, SecondFactor};
use crate::author::AUTOMATIC_CHANGE_AUTHOR;
use crate::deployment_step::{DeploymentTarget, MinAvailable, VerificationResult};
use crate::network_set::NetworkSet;
use crate::node_identity::NodeIdentity;
use crate::outcome::ProposalId;
use crate::pool_records::PoolRecord;

/// The maximum length of an encoded command in bytes. It allows for [`super::MAX_SERVICES`]
/// services with 40 backends each. A larger command would delay the whole log.
pub const MAX_COMMAND_LEN: usize = 64 << 20;

/// The payload of a Raft log entry. It contains all the inputs of a change, so that every node gets
/// the same result.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Command {
    /// The ID that lets the state machine detect a retried command. The leader's automatic commands
    /// need no ID. They carry an epoch or log index, which prevents them from being applied twice.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<ProposalId>,
    /// The operator who requested the change, or `cluster` for the leader's own decisions.
    pub who: String,
    /// The proposer's wall clock, in ms since the Unix epoch. It is only used for display and to
    /// estimate elapsed time after a restart.
    pub wall_ms: u64,
    /// The change to apply.
    pub change: Change,
}

impl Command {
    /// Creates a command that the Raft leader issues on its own, without an operator's request.
    pub fn from_leader(wall_ms: u64, change: Change) -> Self {
        Command { id: None, who: AUTOMATIC_CHANGE_AUTHOR.to_owned(), wall_ms, change }
    }

    /// Creates a command that the Raft leader issues on its own, with a short reason. The reason is
    /// stored in the existing field `who`, so that earlier releases can still decode the command.
    pub fn from_leader_with_reason(wall_ms: u64, change: Change, reason: &str) -> Self {
        let who = if reason.is_empty() {
            AUTOMATIC_CHANGE_AUTHOR.to_owned()
        } else {
            format!("{AUTOMATIC_CHANGE_AUTHOR}: {reason}")
        };
        Command { id: None, who, wall_ms, change }
    }

    /// Encodes the command. The first byte is the lowest replication format version that supports
    /// the command (see [`super::formats`]).
    pub fn encode(&self) -> Vec<u8> {
        let mut out = vec![formats::FIRST_REPLICATION_FORMAT];
        serde_json::to_writer(&mut out, self).expect(
            "serialising a command to JSON in memory cannot fail, because all its map keys are strings",
        );
        let least = self
            .change
            .find_backward_incompatible_setting()
            .map_or(formats::FIRST_REPLICATION_FORMAT, |setting| setting.min_replication_format);
        out[0] = formats::COMMAND_KEYS_BY_FORMAT.required_format(&out[1..], least);
        out
    }

    /// Checks an encoded command against the replication format version `format`. Returns the path
    /// of the first unsupported setting, such as `document.services[].new`.
    pub fn first_unsupported_setting(encoded: &[u8], format: u8) -> Option<String> {
        let (&needed, json) = encoded.split_first()?;
        let Some(place) = formats::COMMAND_KEYS_BY_FORMAT.first_unknown_key(json, format) else {
            if needed <= format.max(formats::FIRST_REPLICATION_FORMAT) {
                return None;
            }
            let setting = Command::decode(encoded).ok()?.change.find_backward_incompatible_setting()?;
            return (setting.min_replication_format > format).then(|| setting.path.to_owned());
        };
        let place = place.strip_prefix(".change.").unwrap_or(&place);
        Some(place.split_once('.').map_or(place, |(_, inner)| inner).to_owned())
    }

    /// Decodes the payload of a log entry.
    ///
    /// # Errors
    /// Fails if the data has a newer format or is damaged. A node that cannot read a committed
    /// command must stop, because skipping the command would make its state diverge.
    pub fn decode(data: &[u8]) -> Result<Command, DecodeError> {
        let json = formats::strip_format_version_byte(data)?;
        serde_json::from_slice(json).map_err(|e| DecodeError::Damaged(e.to_string()))
    }
}

/// A change of the replicated state.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[expect(clippy::large_enum_variant, reason = "a change is short-lived, and is stored only in encoded form")]
pub enum Change {
    // --- Operator requests that change the configuration ---
    /// Replaces the whole configuration. A dry run uses [`super::State::check_document`] and needs no
    /// command.
    Apply {
        /// The new configuration.
        document: Document,
        /// If set, the change is rejected unless this is the active configuration revision.
        if_revision: Option<u64>,
        /// If set, the change is rolled back unless [`Change::Confirm`] follows within this time,
        /// which must be from 1 s to 1 h.
        confirm_within_ms: Option<u64>,
    },
    /// Like [`Change::Apply`], but the leader confirms the change or rolls it back according to its
    /// verdict.
    ApplyAndVerify {
        /// The new configuration.
        document: Document,
        /// If set, the change is rejected unless this is the active configuration revision.
        if_revision: Option<u64>,
        /// The change is rolled back if it has no verdict within this time.
        within_ms: u64,
    },
    /// Like [`Change::Apply`], but takes over VIPs that other machines still hold.
    ApplyAndTakeOver {
        /// The new configuration.
        document: Document,
        /// If set, the change is rejected unless this is the active configuration revision.
        if_revision: Option<u64>,
        /// The change is rolled back unless it is confirmed within this time.
        within_ms: u64,
        /// Whether the leader confirms the change if its verdict is good.
        verify: bool,
        /// The machines that answer for the VIPs, sorted by address.
        holders: Vec<crate::FormerHolder>,
    },
    /// Records what the leader has observed about a cut-over.
    CutoverProgress {
        /// The observation.
        step: crate::CutoverStep,
    },
    /// Makes a change that was applied with `confirm_within_ms` permanent.
    Confirm {
        /// The revision to confirm. It must be the one that awaits confirmation.
        revision: u64,
    },
    /// Undoes the change that awaits confirmation. This happens at an operator's request or when
    /// the confirmation timeout expires.
    Rollback {
        /// The configuration revision that awaits confirmation.
        revision: u64,
    },
    /// Applies the configuration of an earlier revision as a new revision.
    Restore {
        /// The revision to restore, which must be in [`super::State::history`].
        revision: u64,
    },
    /// Adds a service.
    ServiceAdd {
        /// The service to add, including its backends.
        service: Box<Service>,
    },
    /// Removes a service.
    ServiceRemove {
        /// The service's name.
        service: String,
    },
    /// Adds a backend.
    BackendAdd {
        /// Name of the service.
        service: String,
        /// The backend to add.
        backend: Backend,
    },
    /// Removes a backend immediately. The service's `dead_backend` policy applies to its flows.
    BackendRemove {
        /// Name of the service.
        service: String,
        /// Name of the backend.
        backend: String,
    },
    /// Sets a backend's weight.
    BackendWeight {
        /// Name of the service.
        service: String,
        /// Name of the backend.
        backend: String,
        /// The new weight, from 0 to 1000.
        weight: u32,
    },

    // --- Operator requests outside the configuration ---
    /// Deletes earlier revisions from the history, so that they do not prevent a downgrade.
    HistoryDiscard {
        /// The revisions to delete. Unknown numbers are ignored.
        revisions: Vec<u64>,
    },
    /// Changes the services of a group that belongs to a manager.
    ManagedServices(ManagedChange),
    /// Sets a backend's administrative state.
    BackendAdmin {
        /// Name of the service.
        service: String,
        /// Name of the backend.
        backend: String,
        /// The backend's new administrative state.
        admin: AdminState,
        /// The drain deadline, from 1 s to 7 days. After this time, the backend is disabled even if
        /// it still has flows. Without a deadline, the backend keeps draining until an operator
        /// changes its state.
        deadline_ms: Option<u64>,
    },
    /// Sets the administrative state of all backends that share the given IP address, across all
    /// services.
    MachineAdmin {
        /// The IP address that the backends on the machine share.
        address: IpAddr,
        /// The new administrative state of those backends.
        admin: AdminState,
        /// The drain deadline, as in [`Change::BackendAdmin`].
        deadline_ms: Option<u64>,
    },
    /// Drains the enabled backends of a target, if each of their services keeps enough available backends.
    GuardedDrain {
        /// The backend or the machine.
        target: DeploymentTarget,
        /// How many backends must remain.
        min_available: MinAvailable,
        /// The backends that the passive health checks exclude, which the replicated state does not know.
        excluded: Vec<BackendId>,
        /// The drain deadline, as in [`Change::BackendAdmin`].
        deadline_ms: Option<u64>,
        /// Whether the backends that serve nobody are skipped: a backend that is down needs no minimum, and a
        /// disabled machine stays disabled at its return. Release 0.11.0 cannot read this.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        skips_unused: bool,
    },
    /// Enables the backends of a target, until the leader has a verdict on them.
    EnableAndVerify {
        /// The backend or the machine.
        target: DeploymentTarget,
        /// The backends are taken out again unless their verdict is good within this time.
        within_ms: u64,
        /// Whether the backends get no clients before a fresh health check has passed. A machine then also returns
        /// if the same administrator has disabled it as a whole. Release 0.11.0 cannot read this.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        checks_first: bool,
    },
    /// Starts, changes or ends the maintenance of a service.
    ServiceMaintenance {
        /// Name of the service.
        service: String,
        /// The settings of the maintenance, or `None` to end it.
        settings: Option<MaintenanceSettings>,
    },
    /// Moves a group to another node. This overrides the group's `prefer` setting.
    Switchover {
        /// Name of the group.
        group: String,
        /// The new owner. If it is `None`, the leader chooses another eligible balancer.
        to: Option<NodeId>,
    },

    /// Adds a certificate for HTTP services, or replaces the certificate of the same name.
    CertificatePut {
        /// The certificate to store.
        certificate: Certificate,
    },
    /// Like [`Change::CertificatePut`], but as a revision that the leader confirms or rolls back
    /// according to its verdict.
    CertificatePutAndVerify {
        /// The certificate.
        certificate: Certificate,
        /// The time after which the change is rolled back without a verdict, in ms.
        within_ms: u64,
    },
    /// Removes a certificate.
    CertificateRemove {
        /// The certificate's name.
        certificate: String,
    },

    /// Changes an address list.
    AddressList(AddressListChange),

    /// Blocks a client on all services, or replaces its block.
    ClientBlock {
        /// The client's address or network.
        network: Network,
        /// A note for other administrators.
        reason: String,
        /// The block ends after this time, if it is set.
        duration_ms: Option<u64>,
    },
    /// Ends a block.
    ClientUnblock {
        /// The network of the block.
        network: Network,
    },
    /// Ends a block whose time is over.
    ClientBlockExpired {
        /// The network of the block.
        network: Network,
        /// The log index at which the block began.
        started_index: u64,
    },

    /// Stores a certificate signing request with its private key.
    SigningRequestAdd {
        /// The request to store.
        request: SigningRequest,
    },
    /// Like [`Change::CertificatePut`], but also removes the signing request of the same name.
    SigningRequestComplete {
        /// The signed certificate, with the key of the request.
        certificate: Certificate,
        /// The change is rejected unless this is [`SigningRequest::pem`].
        request_pem: String,
        /// If set, the change is verified like [`Change::CertificatePutAndVerify`].
        verify_within_ms: Option<u64>,
    },
    /// Deletes a signing request and its private key.
    SigningRequestCancel {
        /// The name of the certificate.
        name: String,
    },

    /// Sets the ACME account for all future orders.
    AcmeAccount {
        /// The new ACME account.
        account: AcmeAccount,
    },
    /// Changes the provider for the `dns-01` challenge, or its list of records.
    DnsProvider(super::DnsProviderChange),
    /// Orders a certificate through ACME now, and has the cluster renew it before it expires.
    CertificateOrder {
        /// The host names that the certificate must cover.
        hosts: Vec<String>,
        /// Whether to use the `dns-01` challenge.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        dns: bool,
        /// The ACME profile. It is empty for the CA's default.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        profile: String,
        /// The self-signed placeholder certificate that is presented until the CA issues the real
        /// one. The order takes its name from this certificate.
        stand_in: Certificate,
    },

    /// Updates backend addresses after their DNS name has resolved to a new address.
    ServerMoved {
        /// The DNS name of the backends.
        dns_name: String,
        /// The address that the DNS name resolved to before.
        from: std::net::IpAddr,
        /// The address that the DNS name resolves to now.
        to: std::net::IpAddr,
    },

    // --- Reports from nodes ---
    /// Sets the backends that DNS lists for a service. Backends that DNS no longer lists get no new
    /// connections.
    PoolResolved {
        /// The service's ID. A service has one ID per VIP, and this field holds the first VIP's ID.
        service: ServiceId,
        /// The `backend_dns` value that was resolved. The change is rejected if the service now has
        /// a different value.
        name: String,
        /// The DNS records. A record is skipped if the service cannot use it.
        records: Vec<PoolRecord>,
    },
    /// Records the progress or outcome of an attempt to obtain a certificate through ACME.
    OrderProgress {
        /// The updated certificate order. It carries the Raft log index of the order's previous
        /// change. The update is rejected if the stored order has changed since that index.
        order: CertificateOrder,
        /// The new certificate, if the CA has issued it.
        issued: Option<Certificate>,
    },
    /// Adapts the automatic certificate orders to the host names in the configuration.
    AutomaticOrders {
        /// The orders to create, change or delete.
        edits: Vec<AutomaticOrderEdit>,
    },
    /// Records whether a balancer's proxy is up. Each balancer reports its own proxy, and the
    /// leader reports for failed balancers.
    Proxy {
        /// The balancer that runs the proxy.
        node: NodeId,
        /// Whether the proxy accepts connections.
        serves: bool,
        /// Why the proxy is down. It is truncated to [`super::MAX_REASON_LEN`] bytes.
        reason: String,
    },
    /// Records an event about the passive health checks of a balancer. An exclusion is local to that
    /// balancer, so nothing else changes.
    BackendExclusion {
        /// The balancer that observed the backend.
        node: NodeId,
        /// The backend.
        backend: BackendId,
        /// Whether the backend was excluded, or else readmitted.
        is_excluded: bool,
        /// The balancer's evidence. It is truncated to [`super::MAX_REASON_LEN`] bytes.
        reason: String,
    },

    // --- Decisions of the leader ---
    /// Disables a backend whose drain deadline has passed.
    DrainExpired {
        /// The draining backend.
        backend: BackendId,
        /// The Raft log index at which the drain started ([`super::Drain::started_index`]). The
        /// command is rejected if that drain has already ended.
        started_index: u64,
    },
    /// Ends the verification of backends. It changes nothing if that verification is over.
    BackendVerdict {
        /// The verdict with its evidence.
        result: VerificationResult,
    },
    /// Ends a maintenance whose time is over.
    MaintenanceExpired {
        /// The service in maintenance.
        service: ServiceId,
        /// The command is rejected unless this is [`super::Maintenance::started_index`].
        started_index: u64,
    },
    /// Removes backends that left DNS and have finished draining.
    PoolDrainExpired {
        /// The service's ID. A service has one ID per VIP, and this field holds the first VIP's ID.
        service: ServiceId,
        /// The backends to remove. A backend is kept if it has returned to DNS.
        backends: Vec<BackendId>,
    },
    /// Sets the health states of backends. Removed backends and unchanged states are skipped.
    Health {
        /// The new health states, at most [`super::MAX_HEALTH_UPDATES_PER_COMMAND`].
        verdicts: Vec<HealthUpdate>,
    },
    /// Assigns a group to a node and increments the group's epoch.
    Assign {
        /// The group to assign.
        group: GroupId,
        /// The new owner, which must be a balancer.
        node: NodeId,
        /// The new epoch, which must be the group's epoch plus 1.
        epoch: u64,
    },
    /// Leaves a VIP group without an owner, after the owner has confirmed the release or its last
    /// lease has expired.
    Release {
        /// The group to release.
        group: GroupId,
        /// The ownership epoch of the owner that gives up the VIP group. It must be the group's
        /// current epoch.
        epoch: u64,
    },
    /// Advances the slow start of the backends that recovered together.
    SlowStart {
        /// The service that contains the backends in slow start.
        service: ServiceId,
        /// The log index at which the backends recovered ([`super::SlowStart::started_index`]).
        started_index: u64,
        /// The slow start step that the backends advance to, from 2 to
        /// [`super::SLOW_START_WEIGHT_STEPS`] (full weight). The command is rejected if all of the
        /// backends have already reached this step.
        shares: u32,
    },
    /// Discards a service's previous Maglev table, which ends the service's weight transition. This
    /// happens once all flows from before the last weight change must have ended.
    Settle {
        /// The ID of the service or proxy listener whose weight transition ends.
        service: ServiceId,
        /// The Raft log index of the service's latest weight change, as the leader saw it
        /// ([`super::WeightTransition::changed_index`]). The command is rejected if the weights
        /// have changed again since then.
        changed_index: u64,
    },
    /// Releases reserved addresses ([`super::ReservedAddress`]) for use by other VIP groups. The
    /// leader proposes this once the former owner can no longer answer for the removed addresses.
    /// Either that owner has installed forwarding tables without them, or its last lease has
    /// expired.
    Free {
        /// The node that held the addresses.
        node: NodeId,
        /// A Raft log index. The command frees an address only if the address left its VIP group at
        /// or before this index.
        up_to_index: u64,
    },

    /// Records an event about configuration changes that a node made in standalone mode. The
    /// cluster has not adopted these changes, so the node has saved them to a file.
    SetAside {
        /// The node that made the changes in standalone mode.
        node: NodeId,
        /// The file on that node that contains the saved configuration changes.
        file: String,
    },

    // --- States that diverged from the cluster's ---
    /// Adopts the state that a node had before it rejoined, or keeps that state as a conflict.
    Merge {
        /// The node that offers its former state.
        node: NodeId,
        /// The offered state.
        offered: Box<SavedState>,
        /// The lineage of the leader's state, with which every node compares the offered state.
        lineage: Arc<Lineage>,
    },
    /// Exchanges the active state and the state that lost a conflict.
    ConflictRestore {
        /// The [ID](super::Conflict::id) of the conflict.
        id: u64,
    },
    /// Deletes the state that lost a conflict.
    ConflictDiscard {
        /// The [ID](super::Conflict::id) of the conflict.
        id: u64,
    },

    // --- Operator requests for users and admin certificates ---
    /// Adds a console user.
    UserAdd {
        /// The unique user name (see [`super::is_user_name`]).
        name: String,
        /// The user's role.
        role: UserRole,
        /// The password hash.
        password: PasswordHash,
        /// The second factor, if the user needs one.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        totp: Option<SecondFactor>,
    },
    /// Changes a user's role, password or both.
    UserSet {
        /// The user name.
        name: String,
        /// The user's new role, or `None` to keep the current role.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        role: Option<UserRole>,
        /// The new password hash. Setting it ends the user's sessions.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        password: Option<PasswordHash>,
    },
    /// Turns a user's second factor on or off, and ends the user's sessions.
    UserTotp {
        /// The user name.
        name: String,
        /// Whether the user needs a second factor.
        required: bool,
        /// Whether to discard an enrolment.
        reset: bool,
    },
    /// Stores the TOTP secret of a user who must enrol.
    UserEnrol {
        /// The user name.
        name: String,
        /// See [`SecondFactor::sealed`].
        sealed: String,
        /// The version of the credentials with which the user has logged in.
        credentials_version: u64,
    },
    /// Sets a login method, or replaces the one of the same name.
    LoginPut {
        /// The login method to store.
        method: LoginMethod,
    },
    /// Removes a login method.
    LoginRemove {
        /// The name of the login method.
        name: String,
    },
    /// Removes a user and ends the user's sessions.
    UserRemove {
        /// The user name.
        name: String,
    },

    /// Revokes a client certificate of the admin API. See [`super::RevokedCertificate`].
    AdminCertificateRevoke {
        /// The serial number of the certificate to revoke.
        serial: String,
        /// The issuer's distinguished name. If it is empty, the serial number is revoked for every
        /// CA.
        issuer: String,
        /// The name of the certificate's holder, if known.
        name: String,
    },

    // --- Alert receivers ---
    /// Adds an alert receiver, or replaces the receiver of the same name.
    AlertPut {
        /// The alert receiver to store.
        receiver: Receiver,
    },
    /// Removes an alert receiver.
    AlertRemove {
        /// The name of the alert receiver.
        receiver: String,
    },
    /// Records which events and warnings have been sent to the alert receivers.
    AlertReported {
        /// The new record of the alerts that have been sent.
        reported: ReportedAlerts,
    },
    /// Records whether the delivery of alerts to a receiver is failing.
    AlertTrouble {
        /// The name of the alert receiver.
        receiver: String,
        /// The delivery error, or empty after a success. It is truncated to
        /// [`super::MAX_REASON_LEN`] bytes.
        trouble: String,
    },

    // --- Operator requests for membership ---
    /// Allows a node to join the cluster. The node joins as soon as it sends heartbeats with the
    /// given identity.
    NodeJoin {
        /// The identity (ID, name, role and address) that the joining node must have.
        #[serde(with = "super::member::identity")]
        node: NodeIdentity,
    },
    /// Removes a cluster member, or cancels a node's pending request to join.
    NodeLeave {
        /// The node to remove.
        node: NodeId,
    },

    /// Drains a balancer or enables it again. A drained balancer owns no group and gets no new
    /// connections while another balancer can serve them.
    NodeDrain {
        /// The balancer to drain or enable.
        node: NodeId,
        /// True drains the balancer, and false enables it.
        drained: bool,
    },

    // --- Membership changes, which accompany Raft configuration changes ---
    /// Adds a cluster member, or changes a member's identity or Raft voting right.
    MemberPut {
        /// The member to store. It replaces any member with the same Raft ID.
        member: Member,
    },
    /// Removes a member.
    MemberRemove {
        /// The member's Raft ID.
        raft_id: u64,
    },
}

impl Change {
    /// Returns whether this change merges a state or resolves a conflict.
    pub fn concerns_merge(&self) -> bool {
        matches!(self, Change::Merge { .. } | Change::ConflictRestore { .. } | Change::ConflictDiscard { .. })
    }

    /// Checks this change against the replication format version `format`. Returns the path of the
    /// first unsupported setting, or `None` if all settings are supported. Version 0 is treated as
    /// the first version.
    pub fn first_unsupported_setting(&self, format: u8) -> Option<String> {
        Command::first_unsupported_setting(&Command::from_leader(0, self.clone()).encode(), format)
    }

    /// Returns a setting that earlier releases would reject in this change. Such a setting is valid
    /// only under a [relaxed](super::relaxed_rules) validation rule. If there are several, returns
    /// the one that needs the newest replication format.
    fn find_backward_incompatible_setting(&self) -> Option<relaxed_rules::BackwardIncompatibleSetting> {
        match self {
            Change::Apply { document, .. }
            | Change::ApplyAndVerify { document, .. }
            | Change::ApplyAndTakeOver { document, .. } => {
                relaxed_rules::document_setting_needing_newest_format(document)
            }
            Change::ServiceAdd { service } => {
                relaxed_rules::added_service_setting_needing_newest_format(service)
            }
            Change::ManagedServices(change) => {
                let services = change.services.clone();
                relaxed_rules::document_setting_needing_newest_format(&Document {
                    groups: Vec::new(),
                    services,
                })
            }
            Change::AddressList(_) => Some(relaxed_rules::ADDRESS_LISTS),
            Change::ServiceMaintenance { settings: Some(settings), .. } => {
                lists_in(&settings.allow).next().map(|_| relaxed_rules::ADDRESS_LISTS)
            }
            Change::Merge { offered, .. } => offered.backward_incompatible_setting(),
            // An empty list counts as absent, but an earlier release could not decode the command.
            Change::HistoryDiscard { .. } => Some(relaxed_rules::BackwardIncompatibleSetting {
                min_replication_format: 11,
                path: "history_discard",
            }),
            Change::GuardedDrain { .. } | Change::EnableAndVerify { .. } | Change::BackendVerdict { .. } => {
                Some(relaxed_rules::BackwardIncompatibleSetting {
                    min_replication_format: 12,
                    path: "deployment",
                })
            }
            // The same holds for an empty name.
            Change::SigningRequestCancel { .. } => Some(relaxed_rules::BackwardIncompatibleSetting {
                min_replication_format: 11,
                path: "signing_request_cancel",
            }),
            // A second factor without an enrolment has only empty values, which count as absent.
            Change::UserAdd { totp: Some(_), .. } => {
                Some(relaxed_rules::BackwardIncompatibleSetting { min_replication_format: 10, path: "totp" })
            }
            Change::BackendAdd { backend, .. } => {
                relaxed_rules::find_backward_incompatible_backend_setting(backend)
            }
            _ => None,
        }
    }
}

/// A change of an address list.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AddressListChange {
    /// Creates or replaces a list.
    Put {
        name: String,
        networks: NetworkSet,
        /// The change is rejected unless the list has this digest. `None` requires that it does not exist.
        replaced_digest: Option<u64>,
        /// The added and removed networks, for the event.
        summary: String,
    },
    /// Changes nothing, and is rejected unless the list has this digest. Without it, a node that lags behind could
    /// mistake an update for a repetition.
    Keep { name: String, digest: u64 },
    /// Deletes a list that nothing names.
    Delete { name: String },
}

impl AddressListChange {
    /// Returns the name of the list.
    pub fn name(&self) -> &str {
        let (Self::Put { name, .. } | Self::Keep { name, .. } | Self::Delete { name }) = self;
        name
    }
}

/// The health state that the cluster has agreed on for one backend.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthUpdate {
    /// The backend whose health state has changed.
    pub backend: BackendId,
    /// The new health state.
    pub health: Health,
    /// Whether the backend is [busy](super::BackendState::busy).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub busy: bool,
    /// A description of the last check result. It is truncated to [`super::MAX_REASON_LEN`] bytes.
    pub reason: String,
}
