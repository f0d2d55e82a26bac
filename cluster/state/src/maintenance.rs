//! Starts and ends the maintenance of a service. Like a drain, it is not part of the configuration.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;

use komainu_proto::diagnostics::EventData;
use komainu_proto::domain::ServiceId;
use komainu_proto::network_entry::lists_in;

use crate::address_list::AddressLists;
use crate::apply::check_duration_range;
use crate::change::Command;
use crate::events::EventKind;
use crate::model::{Maintenance, MaintenanceSettings, ServiceState, State};
use crate::outcome::{CommandOutcome, Rejection};

const DURATION_RANGE_MS: RangeInclusive<u64> = 1_000..=30 * 86_400_000;
const MAX_REASON_CHARS: usize = 200;
/// The list must fit into one line of HAProxy's configuration, which has at most 64 words.
const MAX_ALLOWED_NETWORKS: usize = 32;

/// Checks an operator's note.
pub(crate) fn check_reason(reason: &str) -> Result<(), Rejection> {
    let length = reason.chars().count();
    if length > MAX_REASON_CHARS || reason.contains(char::is_control) {
        return Err(Rejection::Value {
            field: "reason".to_owned(),
            value: format!("{length} characters"),
            reason: format!("expected one line of at most {MAX_REASON_CHARS} printable characters"),
        });
    }
    Ok(())
}

impl MaintenanceSettings {
    /// Checks the limits of the settings.
    pub(crate) fn check(&self) -> Result<(), Rejection> {
        if let Some(ms) = self.duration_ms {
            check_duration_range("duration", ms, &DURATION_RANGE_MS)?;
        }
        check_reason(&self.reason)?;
        if self.allow.len() > MAX_ALLOWED_NETWORKS {
            return Err(Rejection::Value {
                field: "allow".to_owned(),
                value: format!("{} entries", self.allow.len()),
                reason: format!(
                    "expected at most {MAX_ALLOWED_NETWORKS} entries; combine addresses into networks"
                ),
            });
        }
        Ok(())
    }

    fn to_event(&self) -> EventData {
        let allow: Vec<String> = self.allow.iter().map(ToString::to_string).collect();
        EventData::MaintenanceStarted {
            reason: self.reason.clone(),
            allow: allow.join(", "),
            duration_s: self.duration_ms.map_or(0, |ms| ms.div_ceil(1000)),
        }
    }
}

impl Maintenance {
    /// Returns the time until the maintenance ends, as of `wall_ms`.
    pub fn remaining_ms(&self, wall_ms: u64) -> Option<u64> {
        let passed_ms = wall_ms.saturating_sub(self.started_ms);
        Some(self.settings.duration_ms?.saturating_sub(passed_ms))
    }
}

impl ServiceState {
    /// Returns whether the service is in maintenance.
    pub fn is_in_maintenance(&self) -> bool {
        self.maintenance.is_some()
    }

    /// Returns whether a maintenance turns `client` away.
    pub fn is_closed_to(&self, client: IpAddr, lists: &AddressLists) -> bool {
        let Some(maintenance) = &self.maintenance else { return false };
        !lists.contains(&maintenance.settings.allow, client)
    }
}

impl State {
    /// Applies [`crate::Change::ServiceMaintenance`].
    pub(crate) fn change_maintenance(
        &mut self,
        command: &Command,
        service: &str,
        settings: Option<&MaintenanceSettings>,
    ) -> Result<CommandOutcome, Rejection> {
        let active = self.find_service(service)?.maintenance.as_ref().map(|active| &active.settings);
        settings.map(MaintenanceSettings::check).transpose()?;
        for name in settings.iter().flat_map(|settings| lists_in(&settings.allow)) {
            self.find_address_list(name)?;
        }
        // Repeating a duration moves the end.
        let is_changed = active != settings || settings.is_some_and(|new| new.duration_ms.is_some());
        if is_changed {
            self.set_maintenance(command, service, settings.cloned());
        }
        Ok(self.build_command_outcome(is_changed))
    }

    /// Applies [`crate::Change::MaintenanceExpired`].
    pub(crate) fn expire_maintenance(
        &mut self,
        command: &Command,
        id: ServiceId,
        started_index: u64,
    ) -> Result<CommandOutcome, Rejection> {
        let found = self.service(id).filter(|service| {
            service.maintenance.as_ref().is_some_and(|active| active.started_index == started_index)
        });
        let Some(name) = found.map(|service| service.config.name.clone()) else {
            let detail =
                format!("the maintenance that was started by Raft log entry {started_index} is over");
            return Err(Rejection::Superseded { what: format!("service {}", id.0), detail });
        };
        self.set_maintenance(command, &name, None);
        Ok(self.build_command_outcome(true))
    }

    /// Returns the maintenance of each service that has one, by the service's name.
    pub(crate) fn maintenance_by_service(&self) -> BTreeMap<String, Arc<Maintenance>> {
        let in_maintenance = self.services.iter().filter_map(|s| Some((s.maintenance.clone()?, s)));
        in_maintenance.map(|(maintenance, service)| (service.config.name.clone(), maintenance)).collect()
    }

    /// Takes over the result of [`State::maintenance_by_service`] from another state.
    pub(crate) fn restore_maintenance(
        &mut self,
        command: &Command,
        saved: &BTreeMap<String, Arc<Maintenance>>,
    ) {
        let active = self.maintenance_by_service();
        for service in active.keys().filter(|service| !saved.contains_key(*service)) {
            self.set_maintenance(command, service, None);
        }
        for (service, wanted) in saved.iter().filter(|(service, wanted)| active.get(*service) != Some(wanted))
        {
            let duration_ms = wanted.remaining_ms(command.wall_ms);
            if duration_ms != Some(0) {
                let settings = MaintenanceSettings { duration_ms, ..wanted.settings.clone() };
                self.set_maintenance(command, service, Some(settings));
            } else if active.contains_key(service) {
                self.set_maintenance(command, service, None);
            }
        }
    }

    /// Lets the unconfirmed change remember the maintenance of the services that it has removed.
    pub(crate) fn keep_maintenance_for_rollback(&mut self, services_before: &[Arc<ServiceState>]) {
        let mut removed = BTreeMap::new();
        for service in services_before.iter().filter(|service| !service.is_further) {
            if let Some(maintenance) = &service.maintenance
                && self.services.iter().all(|kept| kept.maintenance.as_ref() != Some(maintenance))
            {
                removed.insert(service.config.name.clone(), maintenance.clone());
            }
        }
        if let Some(pending) = &mut self.pending {
            Arc::make_mut(pending).service_maintenance = removed;
        }
    }

    /// Records the end of a maintenance under the name of a removed or renamed service, and its start under
    /// the new name. The report relies on these events.
    pub(crate) fn record_moved_maintenance(
        &mut self,
        command: &Command,
        before: &BTreeMap<String, Arc<Maintenance>>,
    ) {
        let after = self.maintenance_by_service();
        for name in before.keys().filter(|name| !after.contains_key(*name)) {
            self.record_event(command, EventKind::Admin, name, EventData::MaintenanceEnded {});
        }
        for (name, maintenance) in after.iter().filter(|(name, _)| !before.contains_key(*name)) {
            let duration_ms = maintenance.remaining_ms(command.wall_ms);
            let settings = MaintenanceSettings { duration_ms, ..maintenance.settings.clone() };
            self.record_event(command, EventKind::Admin, name, settings.to_event());
        }
    }

    /// Extends the maintenance of each service to the VIPs that a new configuration has added.
    pub(crate) fn spread_maintenance_to_all_vips(&mut self) {
        let by_service = self.maintenance_by_service();
        for service in &mut self.services {
            let wanted = by_service.get(&service.config.name);
            if service.maintenance.as_ref() != wanted {
                Arc::make_mut(service).maintenance = wanted.cloned();
            }
        }
    }

    fn set_maintenance(&mut self, command: &Command, name: &str, settings: Option<MaintenanceSettings>) {
        let event = settings.as_ref().map_or(EventData::MaintenanceEnded {}, MaintenanceSettings::to_event);
        let maintenance = settings.map(|settings| {
            Arc::new(Maintenance { settings, started_index: self.index, started_ms: command.wall_ms })
        });
        for service in self.services.iter_mut().filter(|service| service.config.name == name) {
            Arc::make_mut(service).maintenance.clone_from(&maintenance);
        }
        self.record_event(command, EventKind::Admin, name, event);
    }
}
