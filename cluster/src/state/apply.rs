//! Applies one command to the replicated state.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use komainu_proto::diagnostics::{EventData, HexId};
use komainu_proto::domain::{
    self, AdminState, BackendId, Document, GroupId, Health, NodeId, Role, ServiceId,
};

use crate::node_identity::NodeIdentity;

use super::change::{Change, Command, CommandOutcome, HealthUpdate, Rejection};
use super::events::{EventKind, truncate_reason};
use super::limits::{MAX_HEALTH_UPDATES_PER_COMMAND, MAX_MEMBERS, MAX_PROPOSAL_RESULTS};
use super::member::{Member, PendingJoin, PendingRemoval};
use super::model::{Drain, PendingConfirm, ProposalResult, ServiceState, State, SwitchoverTarget};
use super::relaxed_rules;

/// The allowed range of `confirm_within`, the time to confirm a configuration change. A person
/// needs at least a second, and an hour covers a maintenance window.
const CONFIRM_TIMEOUT_RANGE_MS: std::ops::RangeInclusive<u64> = 1_000..=3_600_000;
/// The allowed range of the deadline for draining a backend.
const DRAIN_DEADLINE_RANGE_MS: std::ops::RangeInclusive<u64> = 1_000..=7 * 86_400_000;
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
            next.update_listeners(command);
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
                self.apply_document(command, document, *if_revision, *confirm_within_ms)
            }
            Change::Confirm { revision } => {
                self.find_unconfirmed_change(*revision)?;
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
                self.pending = None;
                self.validate_and_activate_config(
                    command,
                    &pending.previous,
                    &format!("rollback of {revision}"),
                )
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
                self.validate_and_activate_config(command, &document, &format!("restore of {revision}"))
            }
            Change::ServiceAdd { service } => {
                if self.service_named(&service.name).is_some() {
                    return Err(Rejection::Exists {
                        what: "service".to_owned(),
                        value: service.name.clone(),
                    });
                }
                if service.http.as_ref().is_some_and(|http| http.tls) {
                    self.check_service_backward_compatible(service)?;
                }
                let how = format!("service add {}", service.name);
                self.edit_cluster_config(command, &how, |document| {
                    document.services.push((**service).clone())
                })
            }
            Change::ServiceRemove { service } => {
                self.find_service(service)?;
                let how = format!("service remove {service}");
                self.edit_cluster_config(command, &how, |document| {
                    document.services.retain(|s| s.name != *service)
                })
            }
            Change::BackendAdd { service, backend } => {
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
                self.check_backend_is_editable(service, backend)?;
                let how = format!("backend remove {service}/{backend}");
                self.edit_cluster_config(command, &how, |document| {
                    for s in document.services.iter_mut().filter(|s| s.name == *service) {
                        s.backends.retain(|b| b.name != *backend);
                    }
                })
            }
            Change::BackendWeight { service, backend, weight } => {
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
                let how = format!("{dns_name} leads to {to}");
                self.edit_cluster_config(command, &how, |document| {
                    for service in &mut document.services {
                        // Skip a backend if its service cannot use the new address or already has a
                        // backend at that address. The other backends still get the new address.
                        let family_matches = service.mode.is_proxied() || to.is_ipv4() == from.is_ipv4();
                        let taken = service.backends.iter().filter(|b| b.all_addresses().contains(to));
                        let taken: Vec<u16> = taken.map(|b| b.port).collect();
                        let should_move = |b: &&mut domain::Backend| {
                            family_matches
                                && b.dns_name.as_ref() == Some(dns_name)
                                && !taken.contains(&b.port)
                        };
                        for backend in service.backends.iter_mut().filter(should_move) {
                            let all = backend.addresses.iter_mut().chain([&mut backend.address]);
                            all.filter(|address| *address == from).for_each(|address| *address = *to);
                        }
                    }
                })
            }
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
            Change::MemberRemove { raft_id } => {
                let Some(at) = self.members.iter().position(|m| m.raft_id == *raft_id) else {
                    return Ok(self.build_command_outcome(false));
                };
                let member = self.members.remove(at);
                let data = EventData::NodeLeft { raft_id: HexId(*raft_id) };
                let node = member.node.id;
                // Remove the node from the list of running proxies now. After the node has left,
                // nothing can report its proxy as down.
                self.proxies.retain(|proxy| self.members.iter().any(|m| m.node.id == *proxy));
                self.drained.retain(|drained| self.members.iter().any(|m| m.node.id == *drained));
                let request = self.leaving.iter().position(|l| l.node == node);
                let request = request.filter(|_| self.members.iter().all(|m| m.node.id != node));
                let attributed = set_command_author(command, request.map(|at| self.leaving.remove(at).who));
                self.record_event(&attributed, EventKind::Member, &member.node.name, data);
                Ok(self.build_command_outcome(true))
            }
            Change::NodeJoin { node } => self.request_join(command, node),
            Change::NodeLeave { node } => self.request_member_removal(command, *node),
            Change::NodeDrain { node, drained } => self.set_node_drained(command, *node, *drained),
            Change::Proxy { node, serves, reason } => {
                self.set_node_proxy_availability(command, *node, *serves, reason)
            }
            Change::CertificatePut { certificate } => self.put_certificate(command, certificate),
            Change::CertificateRemove { certificate } => self.remove_certificate(command, certificate),
            Change::AcmeAccount { account } => self.put_acme_account(command, account),
            Change::CertificateOrder { hosts, dns, profile, stand_in } => {
                self.put_certificate_order(command, hosts, *dns, profile, stand_in)
            }
            Change::OrderProgress { order, issued } => {
                self.update_order_progress(command, order, issued.as_ref())
            }
            Change::UserAdd { .. } | Change::UserSet { .. } | Change::UserRemove { .. } => {
                self.change_user(command)
            }
            Change::AdminCertificateRevoke { serial, issuer, name } => {
                self.revoke_certificate(command, serial, issuer, name)
            }
            Change::AlertPut { receiver } => self.put_alert_receiver(command, receiver),
            Change::AlertRemove { receiver } => self.remove_alert_receiver(command, receiver),
            Change::AlertReported { reported } => Ok(self.record_reported_alerts(reported)),
            Change::AlertTrouble { receiver, trouble } => Ok(self.record_delivery_error(receiver, trouble)),
            Change::SetAside { node, file } => {
                let name = self.node_name(Some(*node));
                let data = EventData::ChangesSetAside { file: file.clone() };
                self.record_event(command, EventKind::Document, &name, data);
                Ok(self.build_command_outcome(true))
            }
        }
    }

    /// Rejects a new service if earlier releases would see a `client_ca` conflict with an existing
    /// service. This release has a [relaxed] validation rule that allows the combination. However,
    /// earlier releases would reject the command, and all nodes must reach the same result.
    fn check_service_backward_compatible(&self, service: &domain::Service) -> Result<(), Rejection> {
        let mut services = self.document().services;
        let before = relaxed_rules::has_conflicting_catchall_client_ca(&services);
        services.push(service.clone());
        if before || !relaxed_rules::has_conflicting_catchall_client_ca(&services) {
            return Ok(());
        }
        Err(Rejection::Value {
            field: "service".to_owned(),
            value: service.name.clone(),
            reason: "this service has no hosts, and its client_ca would differ from that of other services \
                 on its port; apply the whole configuration instead"
                .to_owned(),
        })
    }

    fn apply_document(
        &mut self,
        command: &Command,
        document: &Document,
        if_revision: Option<u64>,
        confirm_within_ms: Option<u64>,
    ) -> Result<CommandOutcome, Rejection> {
        if let Some(expected) = if_revision.filter(|&r| r != self.revision) {
            return Err(Rejection::Revision { expected, actual: self.revision });
        }
        self.ensure_no_unconfirmed_change()?;
        if let Some(ms) = confirm_within_ms {
            check_duration_range("confirm_within", ms, &CONFIRM_TIMEOUT_RANGE_MS)?;
        }
        let previous = self.config_for_rollback(document);
        let outcome = self.validate_and_activate_config(command, document, "apply")?;
        if let (Some(within_ms), true) = (confirm_within_ms, outcome.changed) {
            let revision = self.revision;
            let (started_index, started_ms) = (self.index, command.wall_ms);
            self.pending =
                Some(Arc::new(PendingConfirm { revision, previous, within_ms, started_index, started_ms }));
            let data = EventData::ConfirmationPending { revision, seconds: within_ms / 1000 };
            self.record_event(command, EventKind::Document, "", data);
        }
        Ok(outcome)
    }

    /// Returns the active configuration, which a rollback of `document` restores. `document` may
    /// remove a backend or change the backend's administrative state. For each such backend, the
    /// result includes the current administrative state.
    fn config_for_rollback(&self, document: &Document) -> Document {
        let mut previous = self.document();
        let new_services: BTreeMap<&str, &domain::Service> =
            document.services.iter().map(|s| (s.name.as_str(), s)).collect();
        for (service, state) in previous.services.iter_mut().zip(self.per_vip_states_by_service()) {
            let new = new_services.get(service.name.as_str());
            let new: BTreeMap<&str, Option<AdminState>> =
                new.iter().flat_map(|s| &s.backends).map(|b| (b.name.as_str(), b.admin)).collect();
            for (backend, now) in service.backends.iter_mut().zip(state[0].configured_backends()) {
                let new = new.get(backend.name.as_str());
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
        self.validate_and_activate_config(command, &document, how)
    }

    fn change_admin_state(
        &mut self,
        command: &Command,
        backends: &[BackendId],
        admin: AdminState,
        deadline_ms: Option<u64>,
    ) -> Result<CommandOutcome, Rejection> {
        if let Some(ms) = deadline_ms {
            check_duration_range("deadline", ms, &DRAIN_DEADLINE_RANGE_MS)?;
            if admin != AdminState::Draining {
                return Err(Rejection::Value {
                    field: "deadline".to_owned(),
                    value: format!("{ms} ms"),
                    reason: format!(
                        "only a drain has a deadline, but the requested state is \"{admin}\"; \
                         omit the deadline"
                    ),
                });
            }
        }
        let mut changed = false;
        for id in backends {
            changed |= self.set_admin_state(command, *id, admin, deadline_ms).changed;
        }
        Ok(self.build_command_outcome(changed))
    }

    /// Sets the administrative state of an existing backend.
    pub(super) fn set_admin_state(
        &mut self,
        command: &Command,
        id: BackendId,
        admin: AdminState,
        deadline_ms: Option<u64>,
    ) -> CommandOutcome {
        let (index, wall_ms) = (self.index, command.wall_ms);
        let found = self.services.iter().enumerate();
        let found =
            found.flat_map(|(at, s)| s.configured_backends().map(move |b| (at, b))).find(|(_, b)| b.id == id);
        let Some((first, name)) = found.map(|(at, b)| (at, b.config.name.clone())) else {
            return self.build_command_outcome(false);
        };
        let mut event = None;
        for at in self.index_range_of_service(first) {
            self.update_service(at, wall_ms, |service| {
                let of = service.config.name.clone();
                let mut configured = service.backends.iter_mut().filter(|b| !b.gone);
                let Some(backend) = configured.find(|b| b.config.name == name) else { return };
                let was = (backend.admin, backend.drain.and_then(|d| d.deadline_ms));
                if was == (admin, deadline_ms) && deadline_ms.is_none() {
                    return;
                }
                backend.admin = admin;
                backend.drain = (admin == AdminState::Draining).then_some(Drain {
                    deadline_ms,
                    started_index: index,
                    started_ms: wall_ms,
                });
                let deadline_s = deadline_ms.map_or(0, |ms| ms.div_ceil(1000));
                let data = EventData::BackendAdminChanged { previous: was.0, state: admin, deadline_s };
                event.get_or_insert((format!("{of}/{name}"), data));
            });
        }
        let changed = event.is_some();
        if let Some((subject, data)) = event {
            self.record_event(command, EventKind::Admin, &subject, data);
        }
        self.build_command_outcome(changed)
    }

    fn expire_drain(
        &mut self,
        command: &Command,
        id: BackendId,
        started_index: u64,
    ) -> Result<CommandOutcome, Rejection> {
        let drain = self.backend(id).filter(|(_, b)| !b.gone).and_then(|(_, b)| b.drain);
        if drain.is_none_or(|d| d.started_index != started_index || d.deadline_ms.is_none()) {
            let detail = format!(
                "the backend drain that was started by Raft log entry {started_index} is \
                 over"
            );
            return Err(Rejection::Superseded { what: format!("backend {}", id.0), detail });
        }
        Ok(self.set_admin_state(command, id, AdminState::Disabled, None))
    }

    fn request_switchover(
        &mut self,
        command: &Command,
        name: &str,
        to: Option<NodeId>,
    ) -> Result<CommandOutcome, Rejection> {
        let Some(at) = self.groups.iter().position(|g| g.config.name == name) else {
            return Err(unknown_name_error("group", name, self.groups.iter().map(|g| g.config.name.clone())));
        };
        let owner = self.groups[at].owner;
        let balancers: Vec<&Member> = self.members.iter().filter(|m| m.node.role == Role::Balancer).collect();
        let data = match to {
            Some(node) => match balancers.iter().find(|m| m.node.id == node) {
                Some(member) => EventData::SwitchoverRequested { node: member.node.name.clone() },
                None => {
                    let known = balancers.iter().map(|m| format!("{} ({})", m.node.id.0, m.node.name));
                    return Err(unknown_name_error("balancer", &node.0.to_string(), known));
                }
            },
            None if balancers.iter().any(|m| Some(m.node.id) != owner) => {
                EventData::SwitchoverRequested { node: String::new() }
            }
            None => {
                return Err(Rejection::Value {
                    field: "group".to_owned(),
                    value: name.to_owned(),
                    reason: "there is no other balancer to move the group to; add a balancer to the cluster \
                         first"
                        .to_owned(),
                });
            }
        };
        if to.is_some() && to == owner && self.is_group_ownership_stable(at) {
            return Ok(self.build_command_outcome(false));
        }
        let not = if to.is_none() { owner } else { None };
        Arc::make_mut(&mut self.groups[at]).wanted =
            Some(SwitchoverTarget { node: to, excluded_node: not, index: self.index });
        self.record_event(command, EventKind::Owner, name, data);
        Ok(self.build_command_outcome(true))
    }

    /// Returns whether a VIP group will stay with its current owner, because neither a pending
    /// switchover nor preemption would move it.
    fn is_group_ownership_stable(&self, at: usize) -> bool {
        let group = &self.groups[at];
        let name = group.owner.and_then(|owner| self.member(owner)).map(|m| &m.node.name);
        match group.wanted {
            Some(wanted) => wanted.node.is_some() && wanted.node == group.owner,
            None => !group.config.preempt || group.config.prefer.as_ref().is_none_or(|p| Some(p) == name),
        }
    }

    fn change_group_owner(
        &mut self,
        command: &Command,
        id: GroupId,
        node: Option<NodeId>,
        epoch: u64,
    ) -> Result<CommandOutcome, Rejection> {
        let superseded = |what: String, detail: String| Err(Rejection::Superseded { what, detail });
        let Some(at) = self.groups.iter().position(|g| g.id == id) else {
            return superseded(format!("group {}", id.0), "it was removed".to_owned());
        };
        let group = &self.groups[at];
        let name = group.config.name.clone();
        let expected = group.epoch + u64::from(node.is_some());
        if epoch != expected || (node.is_none() && group.owner.is_none()) {
            let detail =
                format!("epoch {epoch} given, {expected} expected, owner {:?}", group.owner.map(|n| n.0));
            return superseded(format!("group \"{name}\""), detail);
        }
        let data = match node {
            Some(node) => match self.member(node) {
                Some(m) if m.node.role == Role::Balancer => {
                    EventData::GroupAssigned { node: m.node.name.clone(), epoch }
                }
                _ => {
                    let known = self.members.iter().filter(|m| m.node.role == Role::Balancer);
                    return Err(unknown_name_error(
                        "balancer",
                        &node.0.to_string(),
                        known.map(|m| m.node.name.clone()),
                    ));
                }
            },
            None => EventData::GroupReleased { node: self.node_name(group.owner), epoch },
        };
        let index = self.index;
        let group = Arc::make_mut(&mut self.groups[at]);
        group.owner = node;
        group.epoch = epoch;
        if let Some(node) = node {
            group.assigned_index = index;
            group.wanted = match group.wanted {
                // The group went to a different node than the switchover requested. Drop the
                // request, so that it does not move the group again later.
                Some(SwitchoverTarget { node: Some(wanted), .. }) if wanted != node => None,
                // The switchover request named no target node, and the group has now moved. Record
                // the new owner as the target, so that the group stays there.
                Some(w) if w.excluded_node != Some(node) => {
                    Some(SwitchoverTarget { node: Some(node), excluded_node: None, ..w })
                }
                _ => None,
            };
        }
        self.record_event(command, EventKind::Owner, &name, data);
        Ok(self.build_command_outcome(true))
    }

    fn apply_health_updates(
        &mut self,
        command: &Command,
        verdicts: &[HealthUpdate],
    ) -> Result<CommandOutcome, Rejection> {
        if verdicts.len() > MAX_HEALTH_UPDATES_PER_COMMAND {
            return Err(Rejection::Value {
                field: "verdicts".to_owned(),
                value: verdicts.len().to_string(),
                reason: format!(
                    "the command has more than {MAX_HEALTH_UPDATES_PER_COMMAND} health updates; send several commands"
                ),
            });
        }
        let by_id: BTreeMap<BackendId, &HealthUpdate> = verdicts.iter().map(|v| (v.backend, v)).collect();
        let mut events = Vec::new();
        for at in 0..self.services.len() {
            let is_changed = |s: &ServiceState| {
                let differs =
                    |b: &super::BackendState| by_id.get(&b.id).is_some_and(|v| v.health != b.health);
                // Fast path: first compute the range of the service's backend IDs. Skip the service
                // if no updated backend is in that range.
                let ids = || s.configured_backends().map(|b| b.id);
                let between = ids().min().zip(ids().max());
                between.is_some_and(|(first, last)| by_id.range(first..=last).next().is_some())
                    && s.configured_backends().any(differs)
            };
            if !is_changed(&self.services[at]) {
                continue;
            }
            self.update_service(at, command.wall_ms, |service| {
                for backend in service.backends.iter_mut().filter(|b| !b.gone) {
                    let Some(verdict) = by_id.get(&backend.id).filter(|v| v.health != backend.health) else {
                        continue;
                    };
                    let (previous, reason) = (backend.health, truncate_reason(&verdict.reason).to_owned());
                    let data = match verdict.health {
                        Health::Up => EventData::BackendUp { previous, reason },
                        Health::Down => EventData::BackendDown { previous, reason },
                        Health::Unknown => EventData::BackendHealthUnknown { previous, reason },
                    };
                    let event = (backend.health_event_subject(&service.config.name), data);
                    // A service with several VIPs in one address family produces the same health
                    // event for each VIP. Record the event only once.
                    if !(service.is_further && events.contains(&event)) {
                        events.push(event);
                    }
                    backend.health = verdict.health;
                    backend.reason = truncate_reason(&verdict.reason).to_owned();
                    backend.health_since_ms = command.wall_ms;
                }
            });
        }
        let changed = !events.is_empty();
        for (subject, data) in events {
            self.record_event(command, EventKind::Health, &subject, data);
        }
        Ok(self.build_command_outcome(changed))
    }

    fn advance_slow_start(
        &mut self,
        command: &Command,
        id: ServiceId,
        started_index: u64,
        shares: u32,
    ) -> Result<CommandOutcome, Rejection> {
        let mut stepped = false;
        if let Some(at) = self.services.iter().position(|s| s.id == id) {
            self.update_service(at, command.wall_ms, |service| {
                stepped = service.step_slow_start(started_index, shares, command.wall_ms);
            });
        }
        if stepped {
            return Ok(self.build_command_outcome(true));
        }
        let detail = format!(
            "no backend that recovered at Raft log entry {started_index} is still below slow start \
                 level {shares}"
        );
        Err(Rejection::Superseded { what: format!("slow start in service {}", id.0), detail })
    }

    fn finish_weight_transition(
        &mut self,
        id: ServiceId,
        changed_index: u64,
    ) -> Result<CommandOutcome, Rejection> {
        let found = self.services.iter_mut().chain(&mut self.listeners).find(|s| s.id == id);
        let open = found.as_ref().and_then(|s| s.transition).map(|t| t.changed_index);
        match found {
            Some(service) if open == Some(changed_index) => {
                Arc::make_mut(service).finish_weight_transition();
                Ok(self.build_command_outcome(true))
            }
            _ => Err(Rejection::Superseded {
                what: format!("transition of service {}", id.0),
                detail: format!(
                    "the request refers to Raft log entry {changed_index}, but the service's \
                     latest change is entry {open:?}"
                ),
            }),
        }
    }

    fn put_member(&mut self, command: &Command, member: &Member) -> Result<CommandOutcome, Rejection> {
        let node = &member.node;
        let others = || self.members.iter().filter(|m| m.node.id != node.id);
        if let Some(other) = others().find(|m| m.node.name == node.name) {
            return Err(Rejection::Value {
                field: "name".to_owned(),
                value: node.name.clone(),
                reason: format!(
                    "node {} already has this name; choose another name for this \
                     node",
                    other.node.id.0
                ),
            });
        }
        if let Some(other) = others().find(|m| m.node.address == node.address) {
            return Err(Rejection::Value {
                field: "address".to_owned(),
                value: node.address.to_string(),
                reason: format!("node {} \"{}\" has this address", other.node.id.0, other.node.name),
            });
        }
        let at = self.members.binary_search_by_key(&member.raft_id, |m| m.raft_id);
        let (role, address, voter) = (node.role, node.address.to_string(), member.voter);
        let mut attributed = Cow::Borrowed(command);
        let data = match at {
            Ok(at) if self.members[at] == *member => return Ok(self.build_command_outcome(false)),
            Ok(at) => {
                self.members[at] = member.clone();
                EventData::NodeChanged { role, address, voter }
            }
            Err(_) if self.members.len() >= MAX_MEMBERS => {
                return Err(Rejection::Value {
                    field: "member".to_owned(),
                    value: node.name.clone(),
                    reason: format!(
                        "there are {MAX_MEMBERS} members already; remove one first with `komainu \
                         node leave`"
                    ),
                });
            }
            Err(at) => {
                self.members.insert(at, member.clone());
                let request = self.joining.iter().position(|j| j.node.id == node.id);
                attributed = set_command_author(command, request.map(|at| self.joining.remove(at).who));
                EventData::NodeJoined { role, address, voter, raft_id: HexId(member.raft_id) }
            }
        };
        self.record_event(&attributed, EventKind::Member, &node.name, data);
        Ok(self.build_command_outcome(true))
    }

    fn request_join(&mut self, command: &Command, node: &NodeIdentity) -> Result<CommandOutcome, Rejection> {
        self.leaving.retain(|l| l.node != node.id);
        let others = self.joining.iter().filter(|j| j.node.id != node.id).count();
        if self.members.len() + others >= MAX_MEMBERS {
            return Err(Rejection::Value {
                field: "member".to_owned(),
                value: node.name.clone(),
                reason: format!(
                    "there are {MAX_MEMBERS} members already, including nodes that are waiting to join"
                ),
            });
        }
        let request = PendingJoin { node: node.clone(), who: truncate_reason(&command.who).to_owned() };
        if self.joining.contains(&request) || self.members.iter().any(|m| m.node == *node) {
            return Ok(self.build_command_outcome(false));
        }
        self.joining.retain(|j| j.node.id != node.id);
        self.joining.push(request);
        let data = EventData::JoinRequested { role: node.role, address: node.address.to_string() };
        self.record_event(command, EventKind::Member, &node.name, data);
        Ok(self.build_command_outcome(true))
    }

    fn request_member_removal(
        &mut self,
        command: &Command,
        node: NodeId,
    ) -> Result<CommandOutcome, Rejection> {
        let requests = self.joining.len();
        let name = self.joining.iter().find(|j| j.node.id == node).map(|j| j.node.name.clone());
        self.joining.retain(|j| j.node.id != node);
        let Some(member) = self.member(node).map(|m| m.node.name.clone()) else {
            if let Some(name) = name {
                self.record_event(command, EventKind::Member, &name, EventData::JoinCancelled {});
            }
            return Ok(self.build_command_outcome(self.joining.len() != requests));
        };
        if self.leaving.iter().any(|l| l.node == node) {
            return Ok(self.build_command_outcome(false));
        }
        self.leaving.push(PendingRemoval { node, who: truncate_reason(&command.who).to_owned() });
        self.record_event(command, EventKind::Member, &member, EventData::LeaveRequested {});
        Ok(self.build_command_outcome(true))
    }

    fn set_node_drained(
        &mut self,
        command: &Command,
        node: NodeId,
        drained: bool,
    ) -> Result<CommandOutcome, Rejection> {
        let member = self.member(node).filter(|m| m.node.role == Role::Balancer);
        let is_drained = self.drained.contains(&node);
        let Some(name) = member.map(|m| m.node.name.clone()).filter(|_| is_drained != drained) else {
            return Ok(self.build_command_outcome(false));
        };
        if drained {
            self.drained.push(node);
            self.drained.sort_unstable();
        } else {
            self.drained.retain(|n| *n != node);
        }
        let data = if drained { EventData::NodeDrained {} } else { EventData::NodeEnabled {} };
        self.record_event(command, EventKind::Member, &name, data);
        Ok(self.build_command_outcome(true))
    }

    /// Applies `change` to one service. If the effective backend weights change as a result, this
    /// opens or extends the service's weight transition.
    pub(super) fn update_service(&mut self, at: usize, wall_ms: u64, change: impl FnOnce(&mut ServiceState)) {
        let index = self.index;
        let service = Arc::make_mut(&mut self.services[at]);
        let before = service.eligible_weights();
        change(service);
        service.update_weight_transition(&before, index, wall_ms);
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

    fn ensure_no_unconfirmed_change(&self) -> Result<(), Rejection> {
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

    fn find_service(&self, name: &str) -> Result<&ServiceState, Rejection> {
        self.service_named(name).map(Arc::as_ref).ok_or_else(|| {
            unknown_name_error(
                "service",
                name,
                self.per_vip_states_by_service().map(|s| s[0].config.name.clone()),
            )
        })
    }

    /// Returns the backends that have this address.
    fn find_backends_by_address(&self, address: IpAddr) -> Result<Vec<BackendId>, Rejection> {
        let configured = || self.per_vip_states_by_service().flat_map(|s| s[0].configured_backends());
        let has_address = |b: &&super::BackendState| b.config.all_addresses().contains(&address);
        let ids: Vec<BackendId> = configured().filter(has_address).map(|b| b.id).collect();
        if ids.is_empty() {
            let known: BTreeSet<IpAddr> =
                configured().flat_map(|b| b.config.all_addresses()).copied().collect();
            let known = known.iter().map(ToString::to_string);
            return Err(unknown_name_error("address of a backend", &address.to_string(), known));
        }
        Ok(ids)
    }

    /// Checks that a backend exists and comes from the configuration, not from DNS discovery.
    fn check_backend_is_editable(&self, service: &str, backend: &str) -> Result<(), Rejection> {
        let id = self.find_backend(service, backend)?;
        if self.backend(id).is_none_or(|(_, found)| !found.is_discovered()) {
            return Ok(());
        }
        Err(Rejection::Value {
            field: "backend".to_owned(),
            value: format!("{service}/{backend}"),
            reason: "the backend was discovered through backend_dns; change its DNS record, or drain or \
                 disable the backend"
                .to_owned(),
        })
    }

    fn find_backend(&self, service: &str, backend: &str) -> Result<BackendId, Rejection> {
        let found = self.find_service(service)?;
        found.backend_named(backend).map(|b| b.id).ok_or_else(|| {
            let known = found.configured_backends().map(|b| format!("{service}/{}", b.config.name));
            unknown_name_error("backend", &format!("{service}/{backend}"), known)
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

fn check_duration_range(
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

/// Attributes a command to the operator who requested it, if there is one.
fn set_command_author(command: &Command, who: Option<String>) -> Cow<'_, Command> {
    match who {
        Some(who) => Cow::Owned(Command { who, ..command.clone() }),
        None => Cow::Borrowed(command),
    }
}
