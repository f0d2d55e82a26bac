//! Explains why an earlier release cannot read a state, and removes the revisions that are the reason.

use std::collections::VecDeque;
use std::sync::Arc;

use komainu_proto::diagnostics::EventData;
use komainu_proto::domain::Document;

use super::change::{Change, Command};
use super::deployment_step::FIRST_FORMAT_WITH_FRESH_CHECKS;
use super::events::EventKind;
use super::formats::STATE_KEYS_BY_FORMAT;
use super::model::{BackendState, PendingConfirm, Revision, State};
use super::outcome::{CommandOutcome, Rejection};
use super::relaxed_rules::{
    ADDRESS_LISTS, BackwardIncompatibleSetting, document_setting_needing_newest_format,
};
use super::saved::{Conflict, SavedState};

const FIRST_FORMAT_WITH_AUTOMATIC_CERTIFICATES: u8 = 13;
const FIRST_FORMAT_WITH_DNS_PROVIDERS: u8 = 13;
const FIRST_FORMAT_WITH_CUTOVERS: u8 = 12;
const FIRST_FORMAT_WITH_DEPLOYMENTS: u8 = 12;
const FIRST_FORMAT_WITH_MAINTENANCE: u8 = 11;
const FIRST_FORMAT_WITH_CLIENT_BLOCKS: u8 = 11;
const FIRST_FORMAT_WITH_PLAIN_RELAYS: u8 = 11;
const FIRST_FORMAT_WITH_SIGNING_REQUESTS: u8 = 11;

impl State {
    /// Returns a sentence that says why a release with the replication format `format` cannot read
    /// this state, or `None` if it can. This encodes the whole state, which may take long.
    pub fn describe_downgrade_obstacle(&self, format: u8) -> Option<String> {
        if self.encode()[0] <= format {
            return None;
        }
        let what = self.obstacle_outside_history(format).unwrap_or_else(|| {
            format!(
                "some earlier revisions ({}); move them from the history to files with `komainu upgrade \
                 --archive-revisions DIRECTORY` of release {}",
                join_numbers(&self.revisions_newer_than(format)),
                env!("CARGO_PKG_VERSION")
            )
        });
        Some(format!("the previous release cannot read {what}"))
    }

    /// Returns the revisions that need a later format than `format`, if nothing else in this state does.
    pub fn revisions_blocking_downgrade(&self, format: u8) -> Vec<u64> {
        match self.obstacle_outside_history(format) {
            Some(_) => Vec::new(),
            None => self.revisions_newer_than(format),
        }
    }

    fn revisions_newer_than(&self, format: u8) -> Vec<u64> {
        let newer = self.history.iter().filter(|r| unsupported_setting(r.document.clone(), format).is_some());
        newer.map(|r| r.revision).collect()
    }

    fn obstacle_outside_history(&self, format: u8) -> Option<String> {
        if let Some(list) = self.address_lists.iter().next()
            && format < ADDRESS_LISTS.min_replication_format
        {
            let name = &list.name;
            return Some(format!(
                "address lists: remove \"@{name}\" from all services, and run `komainu address-list delete {name}`"
            ));
        }
        if let Some(place) = unsupported_setting(self.document(), format) {
            return Some(format!("{place}: the setting is in the active configuration"));
        }
        if let Some(place) = unsupported_setting(self.full_document(), format) {
            return Some(format!("{place}: the setting is in a service of a managed group"));
        }
        if let Some(place) =
            self.pending.as_ref().and_then(|p| unsupported_setting(p.previous.clone(), format))
        {
            return Some(format!("{place}: a rollback would restore the setting, so run `komainu confirm`"));
        }
        if self.pending.as_ref().is_some_and(|pending| !pending.service_maintenance.is_empty())
            && format < FIRST_FORMAT_WITH_MAINTENANCE
        {
            return Some("the maintenance of a removed service: run `komainu confirm`".to_owned());
        }
        if let Some(address) = self.contested_addresses().first()
            && format < FIRST_FORMAT_WITH_CUTOVERS
        {
            return Some(format!("the move of {address}: stop its former holder, and run `komainu confirm`"));
        }
        let is_unreadable = |backend: &BackendState| match backend.awaits_fresh_check() {
            true => format < FIRST_FORMAT_WITH_FRESH_CHECKS,
            false => backend.deployment.is_some() && format < FIRST_FORMAT_WITH_DEPLOYMENTS,
        };
        let mut backends = self.services.iter().flat_map(|s| s.backends.iter().map(move |b| (s, b)));
        if let Some((service, backend)) = backends.find(|(_, backend)| is_unreadable(backend)) {
            let name = format!("{}/{}", service.config.name, backend.config.name);
            return Some(format!(
                "the deployment to {name}: finish it, or run `komainu backend disable {name}`"
            ));
        }
        if let Some(order) = self.orders.iter().find(|order| order.is_automatic && order.hosts.is_empty())
            && format < FIRST_FORMAT_WITH_AUTOMATIC_CERTIFICATES
        {
            let name = &order.name;
            return Some(format!(
                "the automatic certificate {name}: run `komainu certificate remove {name}`"
            ));
        }
        if self.dns_provider.is_some() && format < FIRST_FORMAT_WITH_DNS_PROVIDERS {
            return Some("the DNS provider: run `komainu certificate dns remove`".to_owned());
        }
        if let Some(block) = self.client_blocks.first()
            && format < FIRST_FORMAT_WITH_CLIENT_BLOCKS
        {
            return Some(format!("a blocked client: run `komainu client unblock {}`", block.network));
        }
        if let Some(request) = self.signing_requests.first()
            && format < FIRST_FORMAT_WITH_SIGNING_REQUESTS
        {
            let name = &request.name;
            return Some(format!(
                "a signing request: complete it, or run `komainu certificate csr cancel {name}`"
            ));
        }
        if let Some(receiver) = self.receivers().iter().find(|receiver| receiver.plain_relay)
            && format < FIRST_FORMAT_WITH_PLAIN_RELAYS
        {
            return Some(format!("a plain mail relay: run `komainu alert remove {}`", receiver.name));
        }
        if let Some(service) = self.maintenance_by_service().keys().next()
            && format < FIRST_FORMAT_WITH_MAINTENANCE
        {
            return Some(format!("the maintenance of a service: run `komainu service enable {service}`"));
        }
        for conflict in &self.conflicts {
            let alone = State { conflicts: vec![conflict.clone()], ..State::default() };
            if alone.encode()[0] > format {
                return Some(format!(
                    "conflict {0}: resolve it, and run `komainu conflict {0} --discard`",
                    conflict.id
                ));
            }
        }
        let encoded = State { history: VecDeque::new(), ..self.clone() }.encode();
        if let Some(place) = STATE_KEYS_BY_FORMAT.first_unknown_key(&encoded[1..], format) {
            return Some(format!("{} in the cluster state", place.trim_start_matches('.')));
        }
        (encoded[0] > format).then(|| "the cluster's record of earlier changes".to_owned())
    }

    /// Applies [`Change::HistoryDiscard`].
    pub(super) fn discard_revisions(
        &mut self,
        command: &Command,
        revisions: &[u64],
    ) -> Result<CommandOutcome, Rejection> {
        // The verdict on an unconfirmed change compares it with the revision before it.
        self.ensure_no_unconfirmed_change()?;
        if revisions.contains(&self.revision) {
            return Err(Rejection::Value {
                field: "revisions".to_owned(),
                value: self.revision.to_string(),
                reason: "the active revision cannot be deleted".to_owned(),
            });
        }
        let found: Vec<u64> =
            self.history.iter().map(|r| r.revision).filter(|r| revisions.contains(r)).collect();
        if found.is_empty() {
            return Ok(self.build_command_outcome(false));
        }
        self.history.retain(|r| !found.contains(&r.revision));
        let data = EventData::RevisionsDiscarded { revisions: join_numbers(&found) };
        self.record_event(command, EventKind::Document, "", data);
        Ok(self.build_command_outcome(true))
    }

    /// Searches every stored configuration for settings that need a [relaxed](super::relaxed_rules) rule.
    pub(super) fn backward_incompatible_setting(&self) -> Option<BackwardIncompatibleSetting> {
        if !self.address_lists.is_empty() {
            return Some(ADDRESS_LISTS);
        }
        newest_relaxed_setting(&self.full_document(), &self.history, self.pending.as_deref(), &self.conflicts)
    }
}

impl SavedState {
    /// See [`State::backward_incompatible_setting`].
    pub(super) fn backward_incompatible_setting(&self) -> Option<BackwardIncompatibleSetting> {
        if !self.address_lists.is_empty() {
            return Some(ADDRESS_LISTS);
        }
        newest_relaxed_setting(&self.document, &self.history, self.pending.as_deref(), &self.conflicts)
    }
}

fn newest_relaxed_setting(
    active: &Document,
    history: &VecDeque<Arc<Revision>>,
    pending: Option<&PendingConfirm>,
    conflicts: &[Arc<Conflict>],
) -> Option<BackwardIncompatibleSetting> {
    let documents = history.iter().map(|r| &r.document).chain(pending.map(|p| &p.previous)).chain([active]);
    let own = documents.filter_map(document_setting_needing_newest_format);
    let in_conflicts = conflicts.iter().filter_map(|conflict| conflict.state.backward_incompatible_setting());
    own.chain(in_conflicts).max_by_key(|setting| setting.min_replication_format)
}

fn unsupported_setting(document: Document, format: u8) -> Option<String> {
    Change::Apply { document, if_revision: None, confirm_within_ms: None }.first_unsupported_setting(format)
}

fn join_numbers(numbers: &[u64]) -> String {
    numbers.iter().map(u64::to_string).collect::<Vec<_>>().join(", ")
}
