//! Merges the state of a node that continued without the cluster, and resolves conflicts.
//!
//! Which node leads does not decide whose changes survive. A node that has rejoined offers its
//! former state, and the lineages ([`super::lineage`]) decide:
//!
//! | Changes that the other side lacks | Result |
//! |---|---|
//! | none in the offered state | Nothing changes. |
//! | only in the offered state | The cluster adopts the offered state. |
//! | on both sides | The offered state is kept as a [`Conflict`]. Access that it removed is removed. |
//!
//! Owners, health states and the IDs of services stay as they are, so open connections continue.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use komainu_proto::diagnostics::EventData;
use komainu_proto::domain::{AdminState, Document, NodeId};

use super::apply::unknown_name_error;
use super::change::Command;
use super::events::{Event, EventKind};
use super::limits::MAX_CONFLICTS;
use super::lineage::{Access, ChangeId, Lineage};
use super::model::{PendingConfirm, State};
use super::receiver::{Alerts, ReportedAlerts};
use super::renamed_groups::{group_addresses, renamed_groups};
use super::saved::{Conflict, SavedState};
use crate::outcome::{CommandOutcome, ConfigDiff, Rejection};
use crate::rules::SafetyRule;

/// A drain whose deadline passed while its state was not active gets this much more time.
const MIN_REMAINING_DRAIN_MS: u64 = 1_000;

impl State {
    /// Applies [`super::Change::Merge`].
    pub(super) fn merge(
        &mut self,
        command: &Command,
        node: NodeId,
        offered: &SavedState,
        lineage: &Arc<Lineage>,
    ) -> CommandOutcome {
        self.lineage = lineage.clone();
        let changed = if lineage.includes(&offered.lineage) {
            false
        } else if offered.lineage.includes(lineage) && !SafetyRule::AdoptNewer.is_disabled() {
            self.adopt(command, node, offered)
        } else {
            self.keep_as_conflict(command, node, offered)
        };
        self.build_command_outcome(changed)
    }

    /// Replaces everything that administrators have set with the newer state `offered`. Returns
    /// whether anything has changed. The node repeats its offer until the lineage includes it.
    fn adopt(&mut self, command: &Command, node: NodeId, offered: &SavedState) -> bool {
        let how = format!("merge with {}", self.node_name(Some(node)));
        if let Some(groups) = self.groups_to_release_for(&offered.document) {
            return self.remove_groups(command, &groups, &how);
        }
        // DNS and timeouts create revisions too. The offered state may have used their numbers.
        let has_own_revisions = self.history.back().is_some_and(|own| !offered.history.contains(own));
        let highest_revision = self.revision.max(offered.revision);
        for event in offered
            .events
            .iter()
            .filter(|e| !self.lineage.contains(ChangeId::of_event(e)))
            .collect::<Vec<_>>()
        {
            self.push_event(Event::new(
                self.index,
                event.wall_ms,
                &event.who,
                event.kind,
                &event.subject,
                event.data.clone(),
            ));
        }
        self.take_over_membership_requests(command, node, offered);
        self.activate_saved_state(command, offered);
        (self.revision, self.history) = (offered.revision, offered.history.clone());
        if has_own_revisions {
            self.add_revision_after(highest_revision, command, &how);
        }
        self.pending = offered.pending.as_deref().map(|pending| {
            let (revision, started_index, started_ms) = (self.revision, self.index, command.wall_ms);
            Arc::new(PendingConfirm { revision, started_index, started_ms, ..pending.clone() })
        });
        self.conflicts.clone_from(&offered.conflicts);
        self.lineage = offered.lineage.clone();
        let data = EventData::StateAdopted { revision: self.revision };
        self.record_event(command, EventKind::Document, &self.node_name(Some(node)), data);
        true
    }

    /// Keeps `offered` beside the active state, and returns whether anything has changed.
    fn keep_as_conflict(&mut self, command: &Command, node: NodeId, offered: &SavedState) -> bool {
        let mut active = self.to_saved_state();
        if !SafetyRule::RemovedAccess.is_disabled() {
            active.restrict_access(offered);
        }
        let has_less_access = (&active.users, &active.revoked_certificates)
            != (&self.users, &self.revoked_certificates)
            || active.login_methods != self.login_methods;
        self.login_methods = active.login_methods;
        (self.users, self.revoked_certificates) = (active.users, active.revoked_certificates);
        // The offered state may bring conflicts of its own.
        let inherited = offered.conflicts.iter().filter(|c| !self.lineage.includes(&c.state.lineage));
        let mut kept: Vec<(NodeId, SavedState)> = inherited.map(|c| (c.node, c.state.clone())).collect();
        kept.push((node, SavedState { conflicts: Vec::new(), ..offered.clone() }));
        kept.retain(|(_, state)| {
            !self.differences_to(state).is_empty() && !SafetyRule::KeepConflict.is_disabled()
        });
        if self.conflicts.iter().filter(|c| !c.is_reviewed).count() + kept.len() > MAX_CONFLICTS {
            // The node keeps its state on disk, and repeats the offer.
            return has_less_access;
        }
        self.take_over_membership_requests(command, node, offered);
        let name = self.node_name(Some(node));
        if !SafetyRule::UniqueRevisions.is_disabled() {
            self.add_revision_after(
                self.revision.max(offered.revision),
                command,
                &format!("merge with {name}"),
            );
        }
        for (node, mut state) in kept {
            while self.conflicts.len() >= MAX_CONFLICTS
                && let Some(oldest) = self.conflicts.iter().position(|c| c.is_reviewed)
            {
                self.conflicts.remove(oldest);
            }
            state.history.retain(|revision| !self.history.contains(revision));
            state.events.retain(|event| !self.lineage.contains(ChangeId::of_event(event)));
            // The revision makes the ID differ from those of discarded conflicts.
            let id = self.conflicts.last().map_or(0, |newest| newest.id + 1).max(self.revision);
            self.conflicts.push(Arc::new(Conflict {
                id,
                node,
                wall_ms: command.wall_ms,
                is_reviewed: false,
                state,
            }));
            self.record_event(command, EventKind::Document, &name, EventData::ConflictKept { id });
        }
        let lineage = Arc::make_mut(&mut self.lineage);
        lineage.add_changes_of(&offered.lineage);
        lineage.record(ChangeId::new(self.index, command.wall_ms), Vec::new());
        true
    }

    /// Applies [`super::Change::ConflictRestore`].
    pub(super) fn restore_conflict(
        &mut self,
        command: &Command,
        id: u64,
    ) -> Result<CommandOutcome, Rejection> {
        self.ensure_no_unconfirmed_change()?;
        let at = self.find_conflict(id)?;
        let conflict = self.conflicts[at].clone();
        if self.groups_to_release_for(&conflict.state.document).is_some() {
            let reason = "the kept state has an address in another group than the active configuration; \
                          remove that address from the active configuration, and try again";
            let (field, value) = ("conflict".to_owned(), id.to_string());
            return Err(Rejection::Value { field, value, reason: reason.to_owned() });
        }
        let lines = self.differences_to(&conflict.state);
        let (active, mut restored) = (self.to_saved_state(), conflict.state.clone());
        if !SafetyRule::RemovedAccess.is_disabled() {
            restored.restrict_access(&active);
        }
        self.activate_saved_state(command, &restored);
        self.add_revision_after(self.revision, command, &format!("restore of conflict {id}"));
        let state =
            SavedState { conflicts: Vec::new(), history: Default::default(), events: Vec::new(), ..active };
        self.conflicts[at] = Arc::new(Conflict {
            id,
            node: conflict.node,
            wall_ms: command.wall_ms,
            is_reviewed: true,
            state,
        });
        self.record_event(command, EventKind::Document, "", EventData::ConflictRestored { id });
        let diff = ConfigDiff { lines, warnings: Vec::new() };
        Ok(CommandOutcome { diff, ..self.build_command_outcome(true) })
    }

    /// Applies [`super::Change::ConflictDiscard`].
    pub(super) fn discard_conflict(
        &mut self,
        command: &Command,
        id: u64,
    ) -> Result<CommandOutcome, Rejection> {
        let at = self.find_conflict(id)?;
        self.conflicts.remove(at);
        self.record_event(command, EventKind::Document, "", EventData::ConflictDiscarded { id });
        Ok(self.build_command_outcome(true))
    }

    fn find_conflict(&self, id: u64) -> Result<usize, Rejection> {
        let known = self.conflicts.iter().map(|c| c.id.to_string());
        let at = self.conflicts.iter().position(|c| c.id == id);
        at.ok_or_else(|| unknown_name_error("conflict", &id.to_string(), known))
    }

    /// Activates a saved state, except for its revisions, its conflicts and its members. The
    /// configuration is not validated again, because it has been active before.
    fn activate_saved_state(&mut self, command: &Command, saved: &SavedState) {
        self.restore_certificates(&saved.certificates);
        self.account.clone_from(&saved.account);
        self.dns_provider.clone_from(&saved.dns_provider);
        self.orders.clone_from(&saved.orders);
        self.signing_requests.clone_from(&saved.signing_requests);
        self.users.clone_from(&saved.users);
        self.login_methods.clone_from(&saved.login_methods);
        self.revoked_certificates.clone_from(&saved.revoked_certificates);
        self.drained = saved.drained.iter().copied().filter(|node| self.member(*node).is_some()).collect();
        let from_now_on = ReportedAlerts { index: self.index, ..ReportedAlerts::default() };
        let reported = self.alerts.as_ref().map_or(from_now_on, |alerts| alerts.reported.clone());
        self.alerts = (!saved.receivers.is_empty())
            .then(|| Arc::new(Alerts { receivers: saved.receivers.clone(), reported }));
        self.address_lists.clone_from(&saved.address_lists);
        self.put_config(command, &saved.document);
        self.restore_maintenance(command, &saved.service_maintenance);
        self.restore_client_blocks(command, &saved.client_blocks);
        let maintenance: BTreeMap<(&str, &str), _> =
            saved.maintenance.iter().map(|m| ((m.service.as_str(), m.backend.as_str()), m)).collect();
        let mut changes = Vec::new();
        for vips in self.per_vip_states_by_service() {
            for backend in vips[0].configured_backends() {
                let wanted = maintenance.get(&(vips[0].config.name.as_str(), backend.config.name.as_str()));
                let (admin, drain) = wanted.map_or((AdminState::Enabled, None), |m| (m.admin, m.drain));
                if (admin, drain) != (backend.admin, backend.drain) {
                    let remaining_ms = drain.and_then(|drain| {
                        let passed_ms = command.wall_ms.saturating_sub(drain.started_ms);
                        Some(drain.deadline_ms?.saturating_sub(passed_ms).max(MIN_REMAINING_DRAIN_MS))
                    });
                    changes.push((backend.id, admin, remaining_ms));
                }
            }
        }
        for (backend, admin, deadline_ms) in changes {
            self.set_admin_state(command, backend, admin, deadline_ms);
        }
    }

    /// Invites and removes the nodes that administrators invited and removed in `offered`.
    fn take_over_membership_requests(&mut self, command: &Command, sender: NodeId, offered: &SavedState) {
        let lineage = self.lineage.clone();
        let is_changed =
            |node: NodeId| offered.lineage.has_own_change_of(&Access::Membership(node), &lineage);
        let is_changed_here =
            |node: NodeId| lineage.has_own_change_of(&Access::Membership(node), &offered.lineage);
        let wanted =
            || offered.members.iter().map(|m| &m.node).chain(offered.joining.iter().map(|j| &j.node));
        let present = self.members.iter().map(|m| m.node.id).chain(self.joining.iter().map(|j| j.node.id));
        let present: BTreeSet<NodeId> = present.collect();
        // A request fails only if the cluster is full, which must not prevent the merge.
        for node in
            wanted().filter(|n| !present.contains(&n.id) && is_changed(n.id) && !is_changed_here(n.id))
        {
            let _ = self.request_join(command, node);
        }
        for &node in
            present.iter().filter(|n| **n != sender && is_changed(**n) && wanted().all(|w| w.id != **n))
        {
            let _ = self.request_member_removal(command, node);
        }
    }

    /// Returns `None` if `document` can be activated now. Otherwise it moves an address to another
    /// group, and two nodes might answer for that address. The result then names the groups that
    /// must first give up such an address. It is empty if only their former owner is still awaited.
    fn groups_to_release_for(&self, document: &Document) -> Option<BTreeSet<String>> {
        let active: Vec<_> =
            self.groups.iter().map(|g| (g.config.name.clone(), g.addresses().collect::<Vec<_>>())).collect();
        let renamed = renamed_groups(&active, document);
        let (mut groups, mut is_reserved) = (BTreeSet::new(), false);
        for group in &document.groups {
            let name = renamed.get(group.name.as_str()).copied().unwrap_or(&group.name);
            let owner = self.group_named(name).and_then(|g| g.owner);
            let addresses: BTreeSet<_> = group_addresses(group).collect();
            let others = self.groups.iter().filter(|g| g.config.name != name && g.owner.is_some());
            let sharing = others.filter(|g| g.addresses().any(|address| addresses.contains(&address)));
            groups.extend(sharing.map(|g| g.config.name.clone()));
            is_reserved |= self.held.iter().any(|h| addresses.contains(&h.address) && owner != Some(h.node));
        }
        (is_reserved || !groups.is_empty()).then_some(groups)
    }

    /// Removes these groups and their services, and returns whether there were any.
    fn remove_groups(&mut self, command: &Command, groups: &BTreeSet<String>, how: &str) -> bool {
        if groups.is_empty() {
            return false;
        }
        let mut document = self.full_document();
        document.groups.retain(|group| !groups.contains(&group.name));
        document.services.retain(|service| !groups.contains(&service.group));
        self.put_config(command, &document);
        self.add_revision_after(self.revision, command, how);
        true
    }
}
