//! Activates a whole configuration. Groups, services and backends keep their state if they are also in
//! the previous one.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use komainu_proto::diagnostics::EventData;
use komainu_proto::domain::{
    AdminState, Backend, BackendId, Document, GroupId, Health, Ports, Protocol, Service, ServiceId,
};

use super::change::Command;
use super::events::{EventKind, truncate_reason};
use super::limits::{MAX_HISTORY_REVISIONS, MAX_HISTORY_SERVICES_AND_BACKENDS};
use super::model::{BackendState, GroupState, IdCounters, ReservedAddress, Revision, ServiceState, State};
use super::renamed_groups::renamed_groups;
use super::slow_start::rescale_backend_weights;
use super::validate::{ValidationContext, validate};
use crate::backend_role::BackendRole;
use crate::outcome::{CommandOutcome, ConfigDiff, ConfigProblem, Rejection};
use crate::pool_records::DnsWithdrawal;

/// The number of slots in the data path's lease table. A group's slot is its ID modulo this number.
/// No two existing groups may share a slot.
const LEASE_TABLE_SLOTS: u32 = 256;

impl State {
    /// Validates a full configuration and returns what it would change, without applying it.
    ///
    /// # Errors
    /// Returns the validation errors.
    pub fn check_document(&self, document: &Document) -> Result<ConfigDiff, Vec<ConfigProblem>> {
        let warnings = validate(document, &ValidationContext::from_state(self))?;
        Ok(ConfigDiff { lines: self.diff_to(document), warnings })
    }

    /// Returns the service of a full configuration that would continue each active service, by the active name.
    pub fn successors_in<'d>(&self, document: &'d Document) -> BTreeMap<&str, &'d Service> {
        let mut entries = Vec::new();
        let mut services = Vec::new();
        for service in &document.services {
            entries.extend(service.split_by_vip().enumerate().map(|(at, entry)| (at > 0, entry)));
            services.resize(entries.len(), service);
        }
        let matches = match_new_services_to_old(&self.services, &entries).into_iter().zip(services);
        matches.rev().filter_map(|(old, new)| Some((old?.config.name.as_str(), new))).collect()
    }

    /// Validates a full configuration and activates it.
    pub(super) fn validate_and_activate_config(
        &mut self,
        command: &Command,
        document: &Document,
        how: &str,
    ) -> Result<CommandOutcome, Rejection> {
        let warnings =
            validate(document, &ValidationContext::from_state(self)).map_err(Rejection::Invalid)?;
        let lines = self.diff_for_replication(document);
        if lines.is_empty() {
            return Ok(CommandOutcome { warnings, ..self.build_command_outcome(false) });
        }
        let before = self.document();
        self.put_config(command, document);
        let after = self.document();
        if after != before {
            self.revision = self.next_revision_after(self.revision);
            self.record_revision(command, after, how);
        }
        let data = EventData::ConfigurationChanged {
            revision: self.revision,
            action: how.to_owned(),
            changes: lines.len() as u64,
        };
        self.record_event(command, EventKind::Document, "", data);
        Ok(CommandOutcome {
            diff: ConfigDiff { lines, warnings: Vec::new() },
            warnings,
            ..self.build_command_outcome(true)
        })
    }

    /// Activates a valid full configuration, without recording a revision.
    pub(super) fn put_config(&mut self, command: &Command, document: &Document) {
        let managed = self.services_by_managed_group();
        let group_ids = self.put_groups(document);
        let maintenance = self.maintenance_by_service();
        self.put_services(command, document, &group_ids);
        self.record_moved_maintenance(command, &maintenance);
        self.revalidate_dns_backends(command);
        self.apply_admin_states(command, document);
        self.update_generations(&managed);
    }

    /// Records the active configuration as a new revision, whose number is higher than `highest`.
    pub(super) fn add_revision_after(&mut self, highest: u64, command: &Command, how: &str) {
        self.revision = self.next_revision_after(highest);
        self.record_revision(command, self.document(), how);
    }

    fn put_groups(&mut self, document: &Document) -> BTreeMap<String, GroupId> {
        let old = std::mem::take(&mut self.groups);
        let named: Vec<_> = old.iter().map(|g| (g.config.name.clone(), g.addresses().collect())).collect();
        let renamed = renamed_groups(&named, document);
        for config in &document.groups {
            let old_name = renamed.get(config.name.as_str()).copied().unwrap_or(&config.name);
            let group = match old.iter().find(|g| g.config.name == old_name) {
                Some(group) if group.config == *config => group.clone(),
                Some(group) => Arc::new(GroupState { config: config.clone(), ..GroupState::clone(group) }),
                None => {
                    let id = next_group_id(&mut self.ids, |id| {
                        let cell = |g: &Arc<GroupState>| g.id.0 % LEASE_TABLE_SLOTS == id % LEASE_TABLE_SLOTS;
                        old.iter().any(cell) || self.groups.iter().any(cell)
                    });
                    Arc::new(GroupState {
                        id,
                        config: config.clone(),
                        owner: None,
                        epoch: 0,
                        assigned_index: 0,
                        wanted: None,
                        generation: None,
                    })
                }
            };
            self.groups.push(group);
        }
        let index = self.index;
        for group in &old {
            let Some(node) = group.owner else { continue };
            let kept: BTreeSet<IpAddr> =
                self.group(group.id).map(|g| g.addresses().collect()).unwrap_or_default();
            let left = group.addresses().filter(|a| !kept.contains(a));
            self.held.extend(left.map(|address| ReservedAddress { address, node, index }));
        }
        // When an address is removed from a VIP group, it stays reserved for that group's owner.
        // End the reservation if the same node now owns the address through another group.
        let groups = &self.groups;
        self.held.retain(|h| {
            !groups.iter().any(|g| g.owner == Some(h.node) && g.addresses().any(|a| a == h.address))
        });
        self.groups.iter().map(|g| (g.config.name.clone(), g.id)).collect()
    }

    fn put_services(&mut self, command: &Command, document: &Document, groups: &BTreeMap<String, GroupId>) {
        let old = std::mem::take(&mut self.services);
        let new: Vec<(bool, Cow<'_, Service>)> = document
            .services
            .iter()
            .flat_map(|s| s.split_by_vip().enumerate().map(|(at, service)| (at > 0, service)))
            .collect();
        let mut pool = BTreeMap::new();
        for ((is_further, config), found) in new.iter().zip(match_new_services_to_old(&old, &new)) {
            let config: &Service = config;
            // All VIPs of a service use the backends that DNS discovered for the first VIP.
            if !is_further {
                let now = DnsWithdrawal { index: self.index, wall_ms: command.wall_ms };
                pool =
                    found.map(|old| old.dns_backends_after_reconfiguration(config, now)).unwrap_or_default();
            }
            let group = groups.get(&config.group).copied().expect("validated: the service's group exists");
            let is_same = |old: &ServiceState| {
                (old.group, old.is_further) == (group, *is_further)
                    && old.to_config(false) == without_admin_states(config)
                    && old.dns_backend_pool() == pool
            };
            let service = match found {
                Some(old) if is_same(old) => old.clone(),
                _ => {
                    let mut service = found.map_or_else(
                        || ServiceState {
                            id: next_service_id(&mut self.ids),
                            group,
                            config: Service { backends: Vec::new(), ..config.clone() },
                            backends: Vec::new(),
                            transition: None,
                            is_further: false,
                            is_verifying: false,
                            maintenance: None,
                        },
                        |old| ServiceState::clone(old),
                    );
                    let (before, unit) = (service.eligible_weights(), service.weight_scale_factor());
                    let (by_address, _) = service.which_tables_hash_by_address();
                    (service.group, service.is_further) = (group, *is_further);
                    service.set_static_and_dns_backends(config, &pool, &mut self.ids);
                    if let Some(first) = self.services.iter().rfind(|s| !s.is_further).filter(|_| *is_further)
                    {
                        service.copy_admin_states(first);
                    }
                    let before = rescale_backend_weights(before, unit, service.weight_scale_factor());
                    let renumbered = service.which_tables_hash_by_address().0 != by_address;
                    service.update_maglev_table_transition(&before, renumbered, self.index, command.wall_ms);
                    Arc::new(service)
                }
            };
            self.services.push(service);
        }
        self.spread_maintenance_to_all_vips();
    }

    /// Applies the administrative states that the configuration sets explicitly.
    fn apply_admin_states(&mut self, command: &Command, document: &Document) {
        let mut wanted: Vec<(BackendId, AdminState)> = Vec::new();
        for (service, state) in document.services.iter().zip(self.per_vip_states_by_service()) {
            for (backend, now) in service.backends.iter().zip(state[0].configured_backends()) {
                wanted.extend(backend.admin.filter(|&admin| admin != now.admin).map(|admin| (now.id, admin)));
            }
        }
        for (id, admin) in wanted {
            self.set_admin_state(command, id, admin, None);
        }
    }

    fn record_revision(&mut self, command: &Command, document: Document, how: &str) {
        self.history.push_back(Arc::new(Revision {
            revision: self.revision,
            document,
            who: truncate_reason(&command.who).to_owned(),
            wall_ms: command.wall_ms,
            how: how.to_owned(),
        }));
        let items = |r: &Arc<Revision>| {
            1 + r.document.groups.len()
                + r.document.services.iter().map(|s| 1 + s.backends.len()).sum::<usize>()
        };
        let mut total: usize = self.history.iter().map(items).sum();
        while self.history.len() > MAX_HISTORY_REVISIONS
            || (total > MAX_HISTORY_SERVICES_AND_BACKENDS && self.history.len() > 1)
        {
            if let Some(oldest) = self.history.pop_front() {
                total -= items(&oldest);
            }
        }
    }
}

/// The key for matching services between the old and new configurations. It has three optional
/// parts: the service's name, a VIP, and the ports with the protocol.
type ServiceMatchingKey<'s> = (Option<&'s str>, Option<IpAddr>, Option<(Ports, Protocol)>);

/// Finds the previous state of each service in the new configuration, so that the service's
/// connections survive the change.
///
/// Services are matched first by internal name, then by name, and then by endpoint, which covers
/// renamed and merged services. Proxied services are not matched by endpoint, because several of
/// them can share an endpoint.
fn match_new_services_to_old<'o>(
    old: &'o [Arc<ServiceState>],
    new: &[(bool, Cow<'_, Service>)],
) -> Vec<Option<&'o Arc<ServiceState>>> {
    fn service_key_by_internal_name_and_vip(s: &Service) -> Option<ServiceMatchingKey<'_>> {
        Some((Some(s.internal_name()), Some(s.vip), None))
    }
    fn service_key_by_internal_name(s: &Service) -> Option<ServiceMatchingKey<'_>> {
        Some((Some(s.internal_name()), None, None))
    }
    fn service_key_by_name_and_vip(s: &Service) -> Option<ServiceMatchingKey<'_>> {
        Some((Some(&s.name), Some(s.vip), None))
    }
    fn service_key_by_name(s: &Service) -> Option<ServiceMatchingKey<'_>> {
        Some((Some(&s.name), None, None))
    }
    fn service_key_by_endpoint(s: &Service) -> Option<ServiceMatchingKey<'_>> {
        (!s.mode.is_proxied()).then(|| (None, Some(s.vip), Some((s.ports(), s.protocol))))
    }
    let mut found: Vec<Option<&Arc<ServiceState>>> = vec![None; new.len()];
    let mut taken: BTreeSet<ServiceId> = BTreeSet::new();
    // Earlier releases know no internal names, and would not match a further VIP in a repeated pass.
    let has_internal_names =
        old.iter().map(|s| &s.config).chain(new.iter().map(|(_, s)| &**s)).any(|s| s.internal_name.is_some());
    let passes = [
        service_key_by_internal_name_and_vip,
        service_key_by_internal_name,
        service_key_by_name_and_vip,
        service_key_by_name,
        service_key_by_endpoint,
    ];
    for key_of in passes.into_iter().skip(if has_internal_names { 0 } else { 2 }) {
        // Reversing the order makes the first of several matching services win.
        let left = old.iter().rev().filter(|s| !taken.contains(&s.id));
        let mut left: BTreeMap<ServiceMatchingKey<'_>, &Arc<ServiceState>> =
            left.filter_map(|s| Some((key_of(&s.config)?, s))).collect();
        for ((_, service), found) in new.iter().zip(&mut found).filter(|(_, found)| found.is_none()) {
            *found = key_of(service).and_then(|known| left.remove(&known));
            taken.extend(found.map(|s| s.id));
        }
    }
    found
}

impl ServiceState {
    /// Copies each backend's administrative state from `first`. A service has one `ServiceState`
    /// per VIP, and `first` is the one for its first VIP.
    fn copy_admin_states(&mut self, first: &ServiceState) {
        for backend in self.backends.iter_mut().filter(|b| !b.gone) {
            if let Some(at_first_vip) = first.backend_named(&backend.config.name) {
                (backend.admin, backend.drain) = (at_first_vip.admin, at_first_vip.drain);
            }
        }
    }
}

/// Matches the configured backends with the existing ones.
///
/// A backend keeps its state if its address and port are unchanged, and its internal name is either
/// unchanged or replaces a name that is no longer used. This includes a removed backend that
/// returns before the weight transition ends. Any other backend is new, and inherits only the
/// administrative state of a previous backend with the same name.
pub(super) fn reconcile_backends(service: &mut ServiceState, config: &Service, ids: &mut IdCounters) {
    let was_checked = service.has_health_check();
    service.config = Service { backends: Vec::new(), ..config.clone() };
    let mut old = std::mem::take(&mut service.backends);
    if !was_checked {
        // Backends without a health check count as up. They stay up when a health check is added,
        // until it reports a result.
        for backend in &mut old {
            backend.health = Health::Up;
        }
    }
    let names: BTreeSet<&str> = config.backends.iter().map(Backend::internal_name).collect();
    let admin_of: BTreeMap<String, _> = old
        .iter()
        .filter(|b| !b.gone)
        .map(|b| (b.config.internal_name().to_owned(), (b.admin, b.drain)))
        .collect();
    let same_endpoint = |a: &Backend, b: &Backend| a.address == b.address && a.port == b.port;
    for wanted in &config.backends {
        let at = old
            .iter()
            .position(|b| {
                b.config.internal_name() == wanted.internal_name() && same_endpoint(&b.config, wanted)
            })
            .or_else(|| {
                old.iter().position(|b| {
                    same_endpoint(&b.config, wanted) && !names.contains(b.config.internal_name())
                })
            });
        let mut backend = match at {
            Some(at) => old.remove(at),
            None => BackendState::new(next_backend_id(ids), wanted.clone()),
        };
        if backend.gone || at.is_none() {
            (backend.admin, backend.drain) =
                admin_of.get(wanted.internal_name()).copied().unwrap_or((AdminState::Enabled, None));
        }
        backend.busy &= !backend.gone && service.has_health_check();
        if backend.gone {
            // The backend had no health checks while it was removed, so its health is unknown.
            backend.health = Health::Unknown;
            backend.gone = false;
        }
        if !service.is_active_backup() {
            backend.role = BackendRole::Standby;
        }
        backend.config = Backend { admin: None, ..wanted.clone() };
        service.backends.push(backend);
    }
    for backend in &mut old {
        backend.gone = true;
        backend.busy = false;
        backend.drain = None;
        backend.deployment = None;
        backend.role = BackendRole::Standby;
    }
    service.backends.append(&mut old);
}

fn without_admin_states(service: &Service) -> Service {
    let backends = service.backends.iter().map(|b| Backend { admin: None, ..b.clone() });
    Service { backends: backends.collect(), ..service.clone() }
}

fn next_group_id(ids: &mut IdCounters, shares_cell: impl Fn(u32) -> bool) -> GroupId {
    loop {
        ids.group = ids.group.checked_add(1).expect("a cluster should never allocate 2^32 group IDs");
        if !shares_cell(ids.group) {
            return GroupId(ids.group);
        }
    }
}

pub(super) fn next_service_id(ids: &mut IdCounters) -> ServiceId {
    ids.service = ids.service.checked_add(1).expect("a cluster should never allocate 2^32 service IDs");
    ServiceId(ids.service)
}

fn next_backend_id(ids: &mut IdCounters) -> BackendId {
    ids.backend = ids.backend.checked_add(1).expect("a cluster should never allocate 2^32 backend IDs");
    BackendId(ids.backend)
}
