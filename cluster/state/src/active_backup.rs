//! Chooses the active backend of each service with `scheduler = "active_backup"`.
//!
//! Only the active backend gets new connections, and the other backends
//! [lose theirs](ServiceState::allowed_traffic).
//! The choice is part of the replicated state. It is therefore the same on all
//! balancers, and a balancer failover does not change it.
//!
//! The backend is chosen for the first VIP of a service, and the other VIPs use the same backend.
//! Otherwise IPv4 and IPv6 clients could write to different backends.

use std::sync::Arc;

use komainu_proto::diagnostics::EventData;
use komainu_proto::domain::{AdminState, Health, Scheduler};

use super::change::Command;
use super::events::EventKind;
use super::model::{BackendState, ServiceState, State};
use crate::backend_role::BackendRole;

impl ServiceState {
    /// Returns whether the service has the scheduler `active_backup`.
    pub fn is_active_backup(&self) -> bool {
        self.config.scheduler == Scheduler::ActiveBackup
    }

    /// Returns the active backend. It is `None` under other schedulers, and while no backend is
    /// eligible.
    pub fn active_backend(&self) -> Option<&BackendState> {
        self.configured_backends().find(|b| b.role == BackendRole::Active)
    }

    /// Returns the backend that should be active. `is_takeover` is true if the service had an
    /// active backend before the current command.
    fn choose_active_backend(&self, is_takeover: bool) -> Option<&BackendState> {
        let is_candidate = |b: &&BackendState| {
            b.admin == AdminState::Enabled && b.config.weight > 0 && self.health(b) != Health::Down
        };
        let is_up = |b: &&BackendState| self.health(b) == Health::Up;
        let regular = self.configured_backends().filter(|b| !b.config.backup);
        let backups = self.configured_backends().filter(|b| b.config.backup);
        let mut candidates = regular.chain(backups).filter(is_candidate);
        match self.active_backend().filter(is_candidate) {
            Some(active) => {
                let first = candidates.find(|b| b.id == active.id || is_up(b)).unwrap_or(active);
                let replaces_backup = active.config.backup && !first.config.backup;
                Some(if self.config.failback || replaces_backup { first } else { active })
            }
            None if is_takeover => {
                // Without a successor, closing the connections of the failed backend would gain nothing.
                let failed = self.active_backend().filter(|b| {
                    self.is_down_but_keeps_connections(b)
                        && b.admin == AdminState::Enabled
                        && b.config.weight > 0
                });
                candidates.filter(is_up).min_by_key(|b| (b.config.backup, self.is_up_but_full(b))).or(failed)
            }
            // Wait for the first health check of the preferred backend. Otherwise the backend that
            // responds fastest would become active and remain active.
            None => candidates.next().filter(is_up),
        }
    }

    /// Returns the name and role of each backend that should be active or draining.
    fn desired_backend_roles(&self, is_takeover: bool) -> Vec<(String, BackendRole)> {
        // Do not drain a backend that has disappeared from DNS; it loses its connections at once.
        // During a drain two backends would be in use, and only an operator may allow that.
        let keeps_connections = |b: &&BackendState| {
            b.admin == AdminState::Draining && !b.role.is_standby() && self.health(b) != Health::Down
        };
        let draining =
            self.configured_backends().filter(keeps_connections).map(|b| (b, BackendRole::Draining));
        let active = self.choose_active_backend(is_takeover).map(|b| (b, BackendRole::Active));
        draining.chain(active).map(|(b, role)| (b.config.name.clone(), role)).collect()
    }
}

impl State {
    /// Updates the roles of the backends, and records each change of an active backend. This must
    /// run after every change. `before` is the state before the change.
    pub(super) fn update_active_backends(&mut self, command: &Command, before: &State) {
        for first in 0..self.services.len() {
            let service = &self.services[first];
            if service.is_further || !service.is_active_backup() {
                continue;
            }
            let entries = self.index_range_of_service(first);
            let is_unchanged =
                |at: usize| before.services.get(at).is_some_and(|old| Arc::ptr_eq(old, &self.services[at]));
            if entries.clone().all(is_unchanged) {
                continue;
            }
            let previous = before.service(service.id).and_then(|old| old.active_backend());
            let roles = service.desired_backend_roles(previous.is_some());
            let role_of = |b: &BackendState| {
                let found = roles.iter().find(|(name, _)| !b.gone && *name == b.config.name);
                found.map(|(_, role)| *role).unwrap_or_default()
            };
            for at in entries {
                if self.services[at].backends.iter().any(|b| b.role != role_of(b)) {
                    self.update_service(at, command.wall_ms, |service| {
                        service.backends.iter_mut().for_each(|b| b.role = role_of(b));
                    });
                }
            }
            let service = self.services[first].clone();
            let active = service.active_backend();
            if active.map(|b| b.id) != previous.map(|b| b.id) {
                let name = |b: Option<&BackendState>| b.map(|b| b.config.name.clone()).unwrap_or_default();
                let data =
                    EventData::ActiveBackendChanged { previous: name(previous), backend: name(active) };
                self.record_event(command, EventKind::Health, &service.config.name, data);
            }
        }
    }
}
