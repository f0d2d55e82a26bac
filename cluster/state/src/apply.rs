//! Applies one command to the replicated state. This file dispatches every command and applies
//! those that change the configuration.

mod backends;
mod members;
mod ownership;

use std::collections::BTreeMap;
use std::sync::Arc;

use komainu_proto::diagnostics::EventData;
use komainu_proto::domain::{self, AdminState, Document, NodeId};

use super::certificate::{Certificate, ReplacedCertificate, SigningRequest};
use super::change::{Change, Command};
use super::deployment::DrainGuard;
use super::events::{EventKind, ROLLBACK_ACTION_PREFIX};
use super::limits::MAX_PROPOSAL_RESULTS;
use super::model::{PendingConfirm, ProposalResult, ServiceState, State};
use super::relaxed_rules;
use crate::outcome::{CommandOutcome, Rejection};

/// The allowed range of `confirm_within`, the time to confirm a configuration change. A person
/// needs at least a second, and an hour covers a maintenance window.
const CONFIRM_TIMEOUT_RANGE_MS: std::ops::RangeInclusive<u64> = 1_000..=3_600_000;
/// The maximum number of diff lines or validation errors in the stored result of a command. The
/// limit keeps snapshots small, but a retried command gets a truncated response.
const MAX_COMMAND_RESULT_LINES: usize = 64;

impl State {
    /// Applies the command at log index `index`.
    ///
    /// A command whose ID has already been applied changes nothing and returns the earlier result.
    ///
    /// # Errors
    /// Returns the reason if the command is rejected. Only [`State::index`] and the stored result
    /// change in that case, because a rejected command still occupies its log entry.
    ///
    /// # Panics
    /// Panics if `index` does not increase. The log would be out of order, and continuing would
    /// make this node's state diverge.
    pub fn apply(&mut self, index: u64, command: &Command) -> Result<CommandOutcome, Rejection> {
        self.advance_past_empty_log_entry(index);
        if let Some(known) = command.id.and_then(|id| self.proposal_result(id)) {
            return known.clone();
        }
        let mut next = self.clone();
        let result = next.apply_change(command);
        if let Ok(outcome) = &result {
            next.update_active_backends(command, self);
            next.forget_holders_of_removed_addresses();
            // Listeners do not depend on the health of backends. However, entering standalone mode
            // changes owners without a command, and leaves the listeners to the next command.
            if !matches!(command.change, Change::Health { .. }) || next.solo.is_some() {
                next.update_listeners(command);
            }
            if outcome.changed {
                next.record_in_lineage(command);
            }
            next.update_standalone_state(command, outcome.changed);
            *self = next;
        }
        if let Some(id) = command.id {
            self.results.push_back(Arc::new(ProposalResult { id, result: truncate_command_result(&result) }));
            while self.results.len() > MAX_PROPOSAL_RESULTS {
                self.results.pop_front();
            }
        }
        result
    }

    /// Advances past a log entry that has no command, such as a new leader's first entry.
    ///
    /// # Panics
    /// Panics if `index` does not increase.
    pub fn advance_past_empty_log_entry(&mut self, index: u64) {
        assert!(
            index > self.index,
            "Raft log entries are out of order: log entry {index} applied after {}",
            self.index
        );
        self.index = index;
    }

    fn apply_change(&mut self, command: &Command) -> Result<CommandOutcome, Rejection> {
        match &command.change {
            Change::Apply { document, if_revision, confirm_within_ms } => {
                self.apply_document(command, document, *if_revision, *confirm_within_ms, false)
            }
            Change::ApplyAndVerify { document, if_revision, within_ms } => {
                self.apply_document(command, document, *if_revision, Some(*within_ms), true)
            }
            Change::ApplyAndTakeOver { document, if_revision, within_ms, verify, holders } => {
                let outcome =
                    self.apply_document(command, document, *if_revision, Some(*within_ms), *verify)?;
                self.prepare_cutover(holders);
                Ok(outcome)
            }
            Change::CutoverProgress { step } => self.advance_cutover(command, step),
            Change::Confirm { revision } => {
                self.find_unconfirmed_change(*revision)?;
                self.check_cutover_may_be_confirmed(*revision)?;
                self.pending = None;
                self.record_event(
                    command,
                    EventKind::Document,
                    "",
                    EventData::RevisionConfirmed { revision: *revision },
                );
                Ok(self.build_command_outcome(true))
            }
            Change::Rollback { revision } => {
                let pending = self.find_unconfirmed_change(*revision)?;
                match self.request_hand_back(command) {
                    Some(outcome) => Ok(outcome),
                    None => self.roll_back(command, &pending),
                }
            }
            Change::Restore { revision } => {
                self.ensure_no_unconfirmed_change()?;
                let document = match self.revision(*revision) {
                    Some(found) => found.document.clone(),
                    None => {
                        let known = self.history.iter().map(|r| r.revision.to_string());
                        return Err(unknown_name_error("revision", &revision.to_string(), known));
                    }
                };
                self.activate_with_managed_services(command, &document, &format!("restore of {revision}"))
            }
            Change::ServiceAdd { service } => {
                if self.service_named(&service.name).is_some() {
                    return Err(Rejection::Exists {
                        what: "service".to_owned(),
                        value: service.name.clone(),
                    });
                }
                if service.http.as_ref().is_some_and(|http| http.tls || http.auth_url.is_some()) {
                    self.check_service_backward_compatible(service)?;
                }
                let how = format!("service add {}", service.name);
                self.edit_cluster_config(command, &how, |document| {
                    document.services.push((**service).clone())
                })
            }
            Change::ServiceRemove { service } => {
                self.find_service(service)?;
                self.check_service_has_no_manager(service)?;
                let how = format!("service remove {service}");
                self.edit_cluster_config(command, &how, |document| {
                    document.services.retain(|s| s.name != *service)
                })
            }
            Change::BackendAdd { service, backend } => {
                self.check_service_has_no_manager(service)?;
                if self.find_service(service)?.backend_named(&backend.name).is_some() {
                    let value = format!("{service}/{}", backend.name);
                    return Err(Rejection::Exists { what: "backend".to_owned(), value });
                }
                let how = format!("backend add {service}/{}", backend.name);
                self.edit_cluster_config(command, &how, |document| {
                    for s in document.services.iter_mut().filter(|s| s.name == *service) {
                        s.backends.push(backend.clone());
                    }
                })
            }
            Change::BackendRemove { service, backend } => {
                self.check_service_has_no_manager(service)?;
                self.check_backend_is_editable(service, backend)?;
                let how = format!("backend remove {service}/{backend}");
                self.edit_cluster_config(command, &how, |document| {
                    for s in document.services.iter_mut().filter(|s| s.name == *service) {
                        s.backends.retain(|b| b.name != *backend);
                    }
                })
            }
            Change::BackendWeight { service, backend, weight } => {
                self.check_service_has_no_manager(service)?;
                self.check_backend_is_editable(service, backend)?;
                let how = format!("backend weight {service}/{backend} {weight}");
                self.edit_cluster_config(command, &how, |document| {
                    let services = document.services.iter_mut().filter(|s| s.name == *service);
                    for b in services.flat_map(|s| &mut s.backends).filter(|b| b.name == *backend) {
                        b.weight = *weight;
                    }
                })
            }
            Change::ServerMoved { dns_name, from, to } => {
                self.ensure_no_unconfirmed_change()?;
                let mut document = self.full_document();
                for service in &mut document.services {
                    // Skip a backend if its service cannot use the new address or already has a
                    // backend at that address. The other backends still get the new address.
                    let family_matches = service.mode.is_proxied() || to.is_ipv4() == from.is_ipv4();
                    let taken = service.backends.iter().filter(|b| b.all_addresses().contains(to));
                    let taken: Vec<u16> = taken.map(|b| b.port).collect();
                    let should_move = |b: &&mut domain::Backend| {
                        family_matches && b.dns_name.as_ref() == Some(dns_name) && !taken.contains(&b.port)
                    };
                    for backend in service.backends.iter_mut().filter(should_move) {
                        let all = backend.addresses.iter_mut().chain([&mut backend.address]);
                        all.filter(|address| *address == from).for_each(|address| *address = *to);
                    }
                }
                self.validate_and_activate_config(command, &document, &format!("{dns_name} leads to {to}"))
            }
            Change::HistoryDiscard { revisions } => self.discard_revisions(command, revisions),
            Change::ManagedServices(change) => self.change_managed_services(command, change),
            Change::PoolResolved { service, name, records } => {
                self.update_pool(command, *service, name, records)
            }
            Change::PoolDrainExpired { service, backends } => {
                self.remove_withdrawn_backends(command, *service, backends)
            }
            Change::BackendAdmin { service, backend, admin, deadline_ms } => {
                let id = self.find_backend(service, backend)?;
                self.change_admin_state(command, &[id], *admin, *deadline_ms)
            }
            Change::MachineAdmin { address, admin, deadline_ms } => {
                let ids = self.find_backends_by_address(*address)?;
                self.change_admin_state(command, &ids, *admin, *deadline_ms)
            }
            Change::GuardedDrain { target, min_available, excluded, deadline_ms, skips_unused } => {
                let guard = DrainGuard { minimum: *min_available, excluded, skips_unused: *skips_unused };
                self.drain_if_enough_remain(command, target, guard, *deadline_ms)
            }
            Change::EnableAndVerify { target, within_ms, checks_first } => {
                self.enable_and_verify(command, target, *within_ms, *checks_first)
            }
            Change::BackendVerdict { result } => Ok(self.end_verification(command, result)),
            Change::ServiceMaintenance { service, settings } => {
                self.change_maintenance(command, service, settings.as_ref())
            }
            Change::MaintenanceExpired { service, started_index } => {
                self.expire_maintenance(command, *service, *started_index)
            }
            Change::Switchover { group, to } => self.request_switchover(command, group, *to),
            Change::DrainExpired { backend, started_index } => {
                self.expire_drain(command, *backend, *started_index)
            }
            Change::Health { verdicts } => self.apply_health_updates(command, verdicts),
            Change::Assign { group, node, epoch } => {
                self.change_group_owner(command, *group, Some(*node), *epoch)
            }
            Change::Release { group, epoch } => self.change_group_owner(command, *group, None, *epoch),
            Change::SlowStart { service, started_index, shares } => {
                self.advance_slow_start(command, *service, *started_index, *shares)
            }
            Change::Settle { service, changed_index } => {
                self.finish_weight_transition(*service, *changed_index)
            }
            Change::Free { node, up_to_index } => {
                let before = self.held.len();
                self.held.retain(|h| h.node != *node || h.index > *up_to_index);
                Ok(self.build_command_outcome(self.held.len() != before))
            }
            Change::MemberPut { member } => self.put_member(command, member),
            Change::MemberRemove { raft_id } => self.remove_member(command, *raft_id),
            Change::NodeJoin { node } => self.request_join(command, node),
            Change::NodeLeave { node } => self.request_member_removal(command, *node),
            Change::NodeDrain { node, drained } => self.set_node_drained(command, *node, *drained),
            Change::Proxy { node, serves, reason } => {
                self.set_node_proxy_availability(command, *node, *serves, reason)
            }
            Change::BackendExclusion { node, backend, is_excluded, reason } => {
                Ok(self.record_backend_exclusion(command, (*node, *backend), *is_excluded, reason))
            }
            Change::CertificatePut { certificate } => self.put_certificate(command, certificate),
            Change::CertificatePutAndVerify { certificate, within_ms } => {
                self.put_certificate_and_verify(command, certificate, *within_ms, None)
            }
            Change::CertificateRemove { certificate } => self.remove_certificate(command, certificate),
            Change::AddressList(change) => self.change_address_list(command, change),
            Change::ClientBlock { network, reason, duration_ms } => {
                self.block_client(command, *network, reason, *duration_ms)
            }
            Change::ClientUnblock { network } => Ok(self.unblock_client(command, *network, None)),
            Change::ClientBlockExpired { network, started_index } => {
                Ok(self.unblock_client(command, *network, Some(*started_index)))
            }
            Change::SigningRequestAdd { request } => self.add_signing_request(command, request),
            Change::SigningRequestComplete { certificate, request_pem, verify_within_ms } => {
                self.complete_signing_request(command, certificate, request_pem, *verify_within_ms)
            }
            Change::SigningRequestCancel { name } => self.cancel_signing_request(command, name),
            Change::DnsProvider(change) => self.change_dns_provider(command, change),
            Change::AcmeAccount { account } => self.put_acme_account(command, account),
            Change::CertificateOrder { hosts, dns, profile, stand_in } => {
                self.put_certificate_order(command, hosts, *dns, profile, stand_in)
            }
            Change::OrderProgress { order, issued } => {
                self.update_order_progress(command, order, issued.as_ref())
            }
            Change::AutomaticOrders { edits } => Ok(self.edit_automatic_orders(command, edits)),
            Change::UserAdd { .. }
            | Change::UserSet { .. }
            | Change::UserRemove { .. }
            | Change::UserTotp { .. }
            | Change::UserEnrol { .. } => self.change_user(command),
            Change::LoginPut { method } => Ok(self.put_login_method(command, method)),
            Change::LoginRemove { name } => self.remove_login_method(command, name),
            Change::AdminCertificateRevoke { serial, issuer, name } => {
                self.revoke_certificate(command, serial, issuer, name)
            }
            Change::AlertPut { receiver } => self.put_alert_receiver(command, receiver),
            Change::AlertRemove { receiver } => self.remove_alert_receiver(command, receiver),
            Change::AlertReported { reported } => Ok(self.record_reported_alerts(reported)),
            Change::AlertTrouble { receiver, trouble } => Ok(self.record_delivery_error(receiver, trouble)),
            Change::Merge { node, offered, lineage } => Ok(self.merge(command, *node, offered, lineage)),
            Change::ConflictRestore { id } => self.restore_conflict(command, *id),
            Change::ConflictDiscard { id } => self.discard_conflict(command, *id),
            Change::SetAside { node, file } => {
                let name = self.node_name(Some(*node));
                let data = EventData::ChangesSetAside { file: file.clone() };
                self.record_event(command, EventKind::Document, &name, data);
                Ok(self.build_command_outcome(true))
            }
        }
    }

    /// Rejects a new service that is valid beside the existing configuration only under a
    /// [relaxed](relaxed_rules) validation rule. Earlier releases would reject the command, and all
    /// nodes must reach the same result.
    fn check_service_backward_compatible(&self, service: &domain::Service) -> Result<(), Rejection> {
        let mut document = self.full_document();
        let had_conflict = relaxed_rules::has_conflicting_catchall_client_ca(&document.services);
        document.services.push(service.clone());
        let reason = if !had_conflict && relaxed_rules::has_conflicting_catchall_client_ca(&document.services)
        {
            "this service has no hosts, and its client_ca would differ from that of other services on its port"
        } else if relaxed_rules::authenticates_at_another_vip(service, &document) {
            "the auth_url of this service names the VIP of another service"
        } else {
            return Ok(());
        };
        Err(Rejection::Value {
            field: "service".to_owned(),
            value: service.name.clone(),
            reason: format!("{reason}; apply the whole configuration instead"),
        })
    }

    fn apply_document(
        &mut self,
        command: &Command,
        document: &Document,
        if_revision: Option<u64>,
        confirm_within_ms: Option<u64>,
        verify: bool,
    ) -> Result<CommandOutcome, Rejection> {
        if let Some(expected) = if_revision.filter(|&r| r != self.revision) {
            return Err(Rejection::Revision { expected, actual: self.revision });
        }
        self.ensure_no_unconfirmed_change()?;
        if let Some(ms) = confirm_within_ms {
            check_duration_range("confirm_within", ms, &CONFIRM_TIMEOUT_RANGE_MS)?;
        }
        let previous = self.config_for_rollback(document);
        let services_before = self.services.clone();
        let outcome = self.activate_with_managed_services(command, document, "apply")?;
        if let (Some(within_ms), true) = (confirm_within_ms, outcome.changed) {
            self.await_confirmation(command, previous, (within_ms, verify), None);
            self.keep_maintenance_for_rollback(&services_before);
        }
        Ok(outcome)
    }

    /// Undoes the change that awaits confirmation.
    pub(super) fn roll_back(
        &mut self,
        command: &Command,
        pending: &PendingConfirm,
    ) -> Result<CommandOutcome, Rejection> {
        self.pending = None;
        let how = format!("{ROLLBACK_ACTION_PREFIX}{}", pending.revision);
        if let Some(replaced) = &pending.certificate {
            return Ok(self.roll_back_certificate(command, replaced, &how));
        }
        let full = self.add_managed_services(&pending.previous).map_err(Rejection::Invalid)?;
        let outcome = self.validate_and_activate_config(command, &full, &how)?;
        let mut maintenance = pending.service_maintenance.clone();
        maintenance.extend(self.maintenance_by_service());
        self.restore_maintenance(command, &maintenance);
        Ok(outcome)
    }

    pub(super) fn put_certificate_and_verify(
        &mut self,
        command: &Command,
        certificate: &Certificate,
        within_ms: u64,
        signing_request: Option<Arc<SigningRequest>>,
    ) -> Result<CommandOutcome, Rejection> {
        self.ensure_no_unconfirmed_change()?;
        check_duration_range("verify_within", within_ms, &CONFIRM_TIMEOUT_RANGE_MS)?;
        let replaced = ReplacedCertificate { signing_request, ..self.certificate_replaced_by(certificate) };
        self.put_certificate(command, certificate)?;
        self.add_revision_after(self.revision, command, &format!("certificate add {}", certificate.name));
        self.await_confirmation(command, self.document(), (within_ms, true), Some(replaced));
        Ok(self.build_command_outcome(true))
    }

    /// Makes the active revision wait for its confirmation.
    fn await_confirmation(
        &mut self,
        command: &Command,
        previous: Document,
        (within_ms, verify): (u64, bool),
        certificate: Option<ReplacedCertificate>,
    ) {
        let (revision, started_index, started_ms) = (self.revision, self.index, command.wall_ms);
        let pending = PendingConfirm {
            revision,
            previous,
            within_ms,
            started_index,
            started_ms,
            verify,
            certificate,
            service_maintenance: BTreeMap::new(),
            cutover: None,
        };
        self.pending = Some(Arc::new(pending));
        let data = EventData::ConfirmationPending { revision, seconds: within_ms / 1000 };
        self.record_event(command, EventKind::Document, "", data);
    }

    /// Returns the active configuration, which a rollback of `document` restores. `document` may
    /// remove a backend or change the backend's administrative state. For each such backend, the
    /// result includes the current administrative state.
    fn config_for_rollback(&self, document: &Document) -> Document {
        let mut previous = self.document();
        previous.services.extend(self.services_taken_over_by(document));
        let new_services: BTreeMap<&str, &domain::Service> =
            document.services.iter().map(|s| (s.internal_name(), s)).collect();
        let states: BTreeMap<&str, &[Arc<ServiceState>]> =
            self.per_vip_states_by_service().map(|vips| (vips[0].config.name.as_str(), vips)).collect();
        for service in &mut previous.services {
            let state = states[service.name.as_str()];
            let new = new_services.get(service.internal_name());
            let new: BTreeMap<&str, Option<AdminState>> =
                new.iter().flat_map(|s| &s.backends).map(|b| (b.internal_name(), b.admin)).collect();
            for (backend, now) in service.backends.iter_mut().zip(state[0].configured_backends()) {
                let new = new.get(backend.internal_name());
                let keeps_admin_state = new.is_some_and(|admin| admin.is_none_or(|admin| admin == now.admin));
                backend.admin = (!keeps_admin_state).then_some(now.admin);
            }
        }
        previous
    }

    fn edit_cluster_config(
        &mut self,
        command: &Command,
        how: &str,
        edit: impl FnOnce(&mut Document),
    ) -> Result<CommandOutcome, Rejection> {
        self.ensure_no_unconfirmed_change()?;
        let mut document = self.document();
        edit(&mut document);
        self.activate_with_managed_services(command, &document, how)
    }

    /// Validates and activates a configuration, and keeps the services of managers.
    fn activate_with_managed_services(
        &mut self,
        command: &Command,
        document: &Document,
        how: &str,
    ) -> Result<CommandOutcome, Rejection> {
        let full = self.full_document_after_apply(document).map_err(Rejection::Invalid)?;
        self.validate_and_activate_config(command, &full, how)
    }

    pub(super) fn build_command_outcome(&self, changed: bool) -> CommandOutcome {
        CommandOutcome { index: self.index, revision: self.revision, changed, ..CommandOutcome::default() }
    }

    pub(super) fn node_name(&self, node: Option<NodeId>) -> String {
        match node.map(|id| (id, self.member(id))) {
            Some((_, Some(member))) => member.node.name.clone(),
            Some((id, None)) => format!("node {}", id.0),
            None => "nobody".to_owned(),
        }
    }

    pub(super) fn ensure_no_unconfirmed_change(&self) -> Result<(), Rejection> {
        match &self.pending {
            Some(pending) => Err(Rejection::AwaitingConfirm { revision: pending.revision }),
            None => Ok(()),
        }
    }

    fn find_unconfirmed_change(&self, revision: u64) -> Result<Arc<PendingConfirm>, Rejection> {
        match &self.pending {
            Some(pending) if pending.revision == revision => Ok(pending.clone()),
            other => {
                let waiting = other.as_ref().map_or("none".to_owned(), |p| p.revision.to_string());
                Err(Rejection::NotAwaiting { revision, waiting })
            }
        }
    }

    pub(super) fn find_service(&self, name: &str) -> Result<&ServiceState, Rejection> {
        self.service_named(name).map(Arc::as_ref).ok_or_else(|| {
            unknown_name_error(
                "service",
                name,
                self.per_vip_states_by_service().map(|s| s[0].config.name.clone()),
            )
        })
    }
}

/// The maximum number of existing names that a "not found" error lists.
const MAX_LISTED_NAMES: usize = 10;

pub(super) fn unknown_name_error(what: &str, value: &str, known: impl Iterator<Item = String>) -> Rejection {
    let mut known: Vec<String> = known.take(MAX_LISTED_NAMES + 1).collect();
    if known.is_empty() {
        known.push("(none exist)".to_owned());
    } else if known.len() > MAX_LISTED_NAMES {
        known[MAX_LISTED_NAMES] = "…".to_owned();
    }
    Rejection::Unknown { what: what.to_owned(), value: value.to_owned(), known: known.join(", ") }
}

pub(super) fn check_duration_range(
    field: &str,
    ms: u64,
    range: &std::ops::RangeInclusive<u64>,
) -> Result<(), Rejection> {
    if range.contains(&ms) {
        return Ok(());
    }
    Err(Rejection::Value {
        field: field.to_owned(),
        value: format!("{ms} ms"),
        reason: format!(
            "the duration must be between {} s and {} \
             s",
            range.start() / 1000,
            range.end() / 1000
        ),
    })
}

fn truncate_command_result(result: &Result<CommandOutcome, Rejection>) -> Result<CommandOutcome, Rejection> {
    let mut result = result.clone();
    match &mut result {
        Ok(outcome) => {
            outcome.diff.lines.truncate(MAX_COMMAND_RESULT_LINES);
            outcome.warnings.truncate(MAX_COMMAND_RESULT_LINES);
        }
        Err(Rejection::Invalid(problems)) => problems.truncate(MAX_COMMAND_RESULT_LINES),
        Err(_) => {}
    }
    result
}
