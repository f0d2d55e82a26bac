//! The services of groups that belong to a manager (`managed_by`).
//!
//! They are ordinary services, but not part of the cluster configuration: a change of them creates no
//! revision, and `apply`, `restore` and rollbacks keep them. The configuration together with them is the
//! *full* configuration, which is what gets validated and activated.
//!
//! Two rules ensure that no managed service is lost, and that a rollback is always possible:
//!
//! - An administrator's change must leave every managed service valid, or take it over.
//! - A manager's change must also be valid in the configuration that a rollback would restore.

use std::collections::{BTreeMap, BTreeSet};

use komainu_proto::diagnostics::EventData;
use komainu_proto::domain::{Document, Group, GroupId, Service};
use komainu_proto::keys::FieldPath;
use serde::{Deserialize, Serialize};

use super::apply::unknown_name_error;
use super::change::Command;
use super::events::EventKind;
use super::model::{GroupState, ServiceState, State};
use super::renamed_groups::renamed_groups;
use super::validate::{ValidationContext, validate};
use crate::outcome::{CommandOutcome, ConfigDiff, ConfigProblem, Rejection};

/// The maximum number of names in each list of an event.
const MAX_NAMES_IN_EVENT: usize = 5;

/// A change of the services of one managed group.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ManagedChange {
    /// The name of the group.
    pub group: String,
    /// The services to add or replace.
    pub services: Vec<Service>,
    /// The names of the services to remove.
    pub remove: Vec<String>,
    /// Whether to remove every service that `services` lacks.
    pub remove_others: bool,
    /// If set, the change is rejected unless this is the group's [`Generation::number`].
    pub if_generation: Option<u64>,
}

/// The last change of a managed group's services.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Generation {
    /// The log index of the change.
    pub number: u64,
    /// When [`super::Change::ManagedServices`] last changed the services, in ms since the Unix epoch.
    pub changed_ms: Option<u64>,
}

impl GroupState {
    /// Returns the number of the group's generation, or 0 if it has no manager.
    pub fn generation_number(&self) -> u64 {
        self.generation.map_or(0, |generation| generation.number)
    }
}

impl State {
    /// Returns the name of the manager that owns a service.
    pub fn manager_of(&self, service: &ServiceState) -> Option<&str> {
        self.group(service.group)?.config.managed_by.as_deref()
    }

    /// Returns whether a service comes from Kubernetes. Its backends are then the concern of the application's
    /// owner, and not of the balancer's administrator.
    pub fn is_from_kubernetes(&self, service: &ServiceState) -> bool {
        self.manager_of(service) == Some(komainu_proto::KUBERNETES_MANAGER)
    }

    /// Copies `manager_settings` into the groups of `document` that lack the key and keep their manager.
    pub fn keep_manager_settings(&self, document: &mut Document) {
        for group in &mut document.groups {
            let active =
                self.group_named(&group.name).filter(|active| active.config.managed_by == group.managed_by);
            let stored = active.and_then(|active| active.config.manager_settings.clone());
            group.manager_settings = group.manager_settings.take().or(stored).filter(|text| !text.is_empty());
        }
    }

    /// Returns the group `name`, which must belong to a manager.
    ///
    /// # Errors
    /// Fails if the group does not exist or has no manager.
    pub fn managed_group(&self, name: &str) -> Result<&GroupState, Rejection> {
        let known = self.groups.iter().map(|group| group.config.name.clone());
        let group = self.group_named(name).ok_or_else(|| unknown_name_error("group", name, known))?;
        if group.config.managed_by.is_some() {
            return Ok(group);
        }
        let reason = "the group has no manager; set managed_by in the group, or use `komainu apply`";
        Err(Rejection::Value { field: "group".to_owned(), value: name.to_owned(), reason: reason.to_owned() })
    }

    /// Returns the services of all managed groups, without administrative states.
    pub fn managed_services(&self) -> Vec<Service> {
        self.service_configs(false, |service| self.manager_of(service).is_some())
    }

    /// Returns the services of one group, without administrative states.
    pub fn services_of_group(&self, group: GroupId) -> Vec<Service> {
        self.service_configs(false, |service| service.group == group)
    }

    /// Returns the active full configuration, without administrative states.
    pub fn full_document(&self) -> Document {
        self.to_document(self.service_configs(false, |_| true))
    }

    /// Returns a managed group without the VIPs and SNAT addresses that a rollback would remove.
    pub fn confirmed_part_of_group(&self, group: &GroupState) -> Group {
        let mut config = group.config.clone();
        if let Some(pending) = &self.pending {
            let name = self.group_names_in(&pending.previous).remove(&group.id);
            let previous = pending.previous.groups.iter().find(|g| Some(g.name.as_str()) == name);
            config.vips.retain(|vip| previous.is_some_and(|g| g.vips.contains(vip)));
            config.snat.retain(|address| previous.is_some_and(|g| g.snat.contains(address)));
        }
        config
    }

    /// Returns the full configuration that would result from applying `document`.
    ///
    /// # Errors
    /// Fails if `document` has a service in a managed group, or if a managed service would be lost.
    pub fn full_document_after_apply(&self, document: &Document) -> Result<Document, Vec<ConfigProblem>> {
        for (i, service) in document.services.iter().enumerate() {
            let group = document.groups.iter().find(|group| group.name == service.group);
            if group.is_some_and(|group| group.managed_by.is_some()) {
                return Err(vec![ConfigProblem {
                    path: FieldPath::of("service").index(i).named(&service.name).key("group"),
                    value: format!("{:?}", service.group),
                    reason:
                        "the services of a group with managed_by are not part of the cluster configuration"
                            .to_owned(),
                    action: "remove the service from this file, and use `komainu group apply`".to_owned(),
                }]);
            }
        }
        self.add_managed_services(document)
    }

    /// Adds the active services of every group that has a manager in `document`. A group that gets a
    /// manager therefore keeps its services. If `document` has services in such a group, as the
    /// rollback of a takeover does, they replace the active ones.
    ///
    /// # Errors
    /// Fails if a group loses its manager, and `document` does not take over all of its services.
    pub fn add_managed_services(&self, document: &Document) -> Result<Document, Vec<ConfigProblem>> {
        let mut full = document.clone();
        let is_managed = |group: &&Group| group.managed_by.is_some();
        if document.groups.iter().chain(self.groups.iter().map(|g| &g.config)).all(|g| !is_managed(&g)) {
            return Ok(full);
        }
        let new_names = self.group_names_in(document);
        let managed: BTreeSet<&str> = document.groups.iter().filter(is_managed).map(|g| &*g.name).collect();
        let listed: BTreeSet<&str> = document.services.iter().map(|s| &*s.name).collect();
        let filled: BTreeSet<&str> = document.services.iter().map(|s| &*s.group).collect();
        for service in self.per_vip_states_by_service().map(|vips| &vips[0]) {
            let (name, manager) = (service.config.name.as_str(), self.manager_of(service));
            match new_names.get(&service.group).filter(|group| managed.contains(*group)) {
                Some(group) if filled.contains(group) => {}
                // An administrator's service may move to another group instead of being handed over.
                Some(_) if manager.is_none() && listed.contains(name) => {}
                Some(group) => {
                    full.services.push(Service { group: (*group).to_owned(), ..service.to_config(false) });
                }
                None if listed.contains(name) => {}
                None => {
                    if let Some(manager) = manager {
                        return Err(vec![lost_service_problem(&service.config, manager)]);
                    }
                }
            }
        }
        Ok(full)
    }

    /// Returns the managed services whose group has no manager in `document`.
    pub(super) fn services_taken_over_by(&self, document: &Document) -> Vec<Service> {
        let names = self.group_names_in(document);
        let keeps_manager = |id: GroupId| {
            document.groups.iter().any(|g| Some(&g.name.as_str()) == names.get(&id) && g.managed_by.is_some())
        };
        self.service_configs(false, |s| self.manager_of(s).is_some() && !keeps_manager(s.group))
    }

    /// Returns the name that each active group has in `document`, which may rename it.
    fn group_names_in<'d>(&self, document: &'d Document) -> BTreeMap<GroupId, &'d str> {
        let active: Vec<_> =
            self.groups.iter().map(|g| (g.config.name.clone(), g.addresses().collect())).collect();
        let renamed = renamed_groups(&active, document);
        let id_and_name = |group: &'d Group| {
            let active_name = renamed.get(group.name.as_str()).copied().unwrap_or(&group.name);
            Some((self.group_named(active_name)?.id, group.name.as_str()))
        };
        document.groups.iter().filter_map(id_and_name).collect()
    }

    /// Returns the full configuration that would result from a manager's change. It is not validated.
    ///
    /// # Errors
    /// Fails if the group has no manager or another generation, or if a service names another group.
    pub fn full_document_after(&self, change: &ManagedChange) -> Result<Document, Rejection> {
        let group = self.managed_group(&change.group)?;
        let actual = group.generation_number();
        if let Some(expected) = change.if_generation.filter(|expected| *expected != actual) {
            let detail = format!("it has generation {actual}, not {expected}");
            return Err(Rejection::Superseded { what: format!("group \"{}\"", change.group), detail });
        }
        let mut new: BTreeMap<&str, &Service> = BTreeMap::new();
        for (i, service) in change.services.iter().enumerate() {
            let (key, value, reason, action) = if service.group != change.group {
                ("group", &service.group, "the request is for another group", "use the group of the request")
            } else if new.insert(&service.name, service).is_some() {
                ("name", &service.name, "two services have the same name", "use a unique name")
            } else {
                continue;
            };
            let path = FieldPath::of("service").index(i).named(&service.name).key(key);
            let (value, reason, action) = (format!("{value:?}"), reason.to_owned(), action.to_owned());
            return Err(Rejection::Invalid(vec![ConfigProblem { path, value, reason, action }]));
        }
        let removed: BTreeSet<&str> = change.remove.iter().map(String::as_str).collect();
        let mut full = self.full_document();
        full.services.retain_mut(|active| {
            if active.group != change.group {
                return true;
            }
            let Some(replacement) = new.remove(active.name.as_str()) else {
                return !change.remove_others && !removed.contains(active.name.as_str());
            };
            active.clone_from(replacement);
            true
        });
        full.services.extend(change.services.iter().filter(|s| new.contains_key(s.name.as_str())).cloned());
        Ok(full)
    }

    /// Applies [`super::Change::ManagedServices`].
    pub(super) fn change_managed_services(
        &mut self,
        command: &Command,
        change: &ManagedChange,
    ) -> Result<CommandOutcome, Rejection> {
        let full = self.full_document_after(change)?;
        validate(&full, &ValidationContext::from_state(self)).map_err(Rejection::Invalid)?;
        let lines = self.diff_for_replication(&full);
        if lines.is_empty() {
            return Ok(self.build_command_outcome(false));
        }
        let id = self.managed_group(&change.group)?.id;
        let before = self.services_of_group(id);
        self.put_config(command, &full);
        self.check_rollback_keeps_services_of(id)?;
        for group in self.groups.iter_mut().filter(|group| group.id == id) {
            let generation = Generation { number: self.index, changed_ms: Some(command.wall_ms) };
            std::sync::Arc::make_mut(group).generation = Some(generation);
        }
        let data = describe_change(&before, &self.services_of_group(id));
        self.record_event(command, EventKind::Admin, &change.group, data);
        let diff = ConfigDiff { lines, warnings: Vec::new() };
        Ok(CommandOutcome { diff, ..self.build_command_outcome(true) })
    }

    /// Fails if the services of a managed group depend on the change that awaits confirmation.
    fn check_rollback_keeps_services_of(&self, group: GroupId) -> Result<(), Rejection> {
        let Some(pending) = &self.pending else { return Ok(()) };
        let name = self.group_names_in(&pending.previous).remove(&group);
        let was_managed = |g: &Group| Some(g.name.as_str()) == name && g.managed_by.is_some();
        let is_valid = |full: Document| validate(&full, &ValidationContext::default()).is_ok();
        if pending.previous.groups.iter().any(was_managed)
            && self.add_managed_services(&pending.previous).is_ok_and(is_valid)
        {
            return Ok(());
        }
        Err(Rejection::AwaitingConfirm { revision: pending.revision })
    }

    /// Returns the services of each managed group, for [`State::update_generations`].
    pub(super) fn services_by_managed_group(&self) -> BTreeMap<GroupId, Vec<Service>> {
        let managed = self.groups.iter().filter(|group| group.config.managed_by.is_some());
        managed.map(|group| (group.id, self.services_of_group(group.id))).collect()
    }

    /// Starts a new generation in each managed group whose services differ from those in `before`.
    pub(super) fn update_generations(&mut self, before: &BTreeMap<GroupId, Vec<Service>>) {
        let after = self.services_by_managed_group();
        for group in self.groups.iter_mut().filter(|group| before.get(&group.id) != after.get(&group.id)) {
            let changed_ms = group.generation.and_then(|generation| generation.changed_ms);
            let generation = Generation { number: self.index, changed_ms };
            std::sync::Arc::make_mut(group).generation = after.contains_key(&group.id).then_some(generation);
        }
    }

    /// Fails if a manager owns the service `name`.
    pub(super) fn check_service_has_no_manager(&self, name: &str) -> Result<(), Rejection> {
        let Some(service) = self.service_named(name) else { return Ok(()) };
        let Some(manager) = self.manager_of(service) else { return Ok(()) };
        let reason = managed_service_advice(manager, &service.config.group);
        Err(Rejection::Value { field: "service".to_owned(), value: name.to_owned(), reason })
    }
}

/// Explains where a service of a managed group can be changed.
pub fn managed_service_advice(manager: &str, group: &str) -> String {
    format!(
        "the service belongs to the manager {manager}; change it there, or with `komainu group apply {group}`"
    )
}

fn lost_service_problem(service: &Service, manager: &str) -> ConfigProblem {
    let (name, group) = (&service.name, &service.group);
    ConfigProblem {
        path: FieldPath::of("group").named(group).key("managed_by"),
        value: String::new(),
        reason: format!(
            "the manager {manager} has services in this group, such as \"{name}\", which would be lost"
        ),
        action: format!(
            "keep the group and its managed_by; or let the manager remove its services first; or add the output \
             of `komainu group export {group}` to the configuration"
        ),
    }
}

fn describe_change(before: &[Service], after: &[Service]) -> EventData {
    let old: BTreeMap<&str, &Service> = before.iter().map(|s| (s.name.as_str(), s)).collect();
    let new: BTreeSet<&str> = after.iter().map(|s| s.name.as_str()).collect();
    let list = |services: &[Service], is_listed: &dyn Fn(&Service) -> bool| {
        let names: Vec<&str> = services.iter().filter(|s| is_listed(s)).map(|s| s.name.as_str()).collect();
        match names.len().saturating_sub(MAX_NAMES_IN_EVENT) {
            0 => names.join(", "),
            more => format!("{} and {more} more", names[..MAX_NAMES_IN_EVENT].join(", ")),
        }
    };
    EventData::ManagedServicesChanged {
        added: list(after, &|s| !old.contains_key(s.name.as_str())),
        changed: list(after, &|s| old.get(s.name.as_str()).is_some_and(|old| *old != s)),
        removed: list(before, &|s| !new.contains(s.name.as_str())),
    }
}
