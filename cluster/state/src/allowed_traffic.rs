//! Decides which traffic a backend may get. The planner, the proxy, the drain and the status all read
//! this decision. `docs/operations.md` shows it as a table.

use komainu_proto::domain::{AdminState, DeadBackend, Health, Protocol, Scheduler};

use crate::model::{BackendState, ServiceState};

/// The traffic that a backend may get. Each level includes the ones before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AllowedTraffic {
    /// The backend's open connections are closed.
    Nothing,
    /// Its open connections continue, and its sticky clients move to other backends.
    OpenConnections,
    /// Clients with a cookie, a token or a persistence entry return to it.
    ReturningClients,
    /// The scheduler selects it.
    NewClients,
}

impl AllowedTraffic {
    /// Returns the name in the API.
    pub fn as_str(self) -> &'static str {
        match self {
            AllowedTraffic::Nothing => "nothing",
            AllowedTraffic::OpenConnections => "open_connections",
            AllowedTraffic::ReturningClients => "returning_clients",
            AllowedTraffic::NewClients => "new_clients",
        }
    }

    /// Returns whether open connections continue.
    pub fn includes_open_connections(self) -> bool {
        self >= AllowedTraffic::OpenConnections
    }

    /// Returns whether sticky clients may open new connections.
    pub fn includes_returning_clients(self) -> bool {
        self >= AllowedTraffic::ReturningClients
    }
}

impl ServiceState {
    /// Returns the traffic that a backend may get.
    pub fn allowed_traffic(&self, backend: &BackendState) -> AllowedTraffic {
        if backend.admin == AdminState::Disabled {
            return AllowedTraffic::Nothing;
        }
        let is_standby = self.is_active_backup() && backend.role.is_standby();
        let has_failed = self.health(backend) == Health::Down && !self.is_failing_open();
        if backend.gone || is_standby || (has_failed && !self.is_down_but_keeps_connections(backend)) {
            return self.allowed_traffic_of_lost_backend();
        }
        if self.weight(backend) > 0 {
            return AllowedTraffic::NewClients;
        }
        let is_unneeded_backup = backend.config.backup && self.has_eligible_primary();
        // With `active_backup`, every client must follow the active backend.
        if !self.is_treated_as_up(backend) || is_unneeded_backup || self.is_active_backup() {
            return AllowedTraffic::OpenConnections;
        }
        AllowedTraffic::ReturningClients
    }

    /// Returns the name of each backend and its weight for new clients, after `change` is made to every backend.
    pub fn new_client_weights_after(&self, change: impl Fn(&mut BackendState)) -> Vec<(String, u32)> {
        let mut changed = self.clone();
        changed.backends.iter_mut().filter(|backend| !backend.gone).for_each(change);
        let mut weights = changed.new_client_weights();
        if changed.is_active_backup() && weights.iter().all(|weight| *weight == 0) {
            // The first backend that could get clients becomes the active one.
            changed.config.scheduler = Scheduler::RoundRobin;
            weights = changed.new_client_weights();
            weights.iter_mut().filter(|weight| **weight > 0).skip(1).for_each(|weight| *weight = 0);
        }
        changed.configured_backends().map(|backend| backend.config.name.clone()).zip(weights).collect()
    }

    /// Returns whether a backend gets new clients now, and none does after `change` is made to every backend.
    pub fn loses_last_backend(&self, change: impl Fn(&mut BackendState)) -> bool {
        self.new_client_weights().iter().any(|weight| *weight > 0)
            && self.new_client_weights_after(change).iter().all(|(_, weight)| *weight == 0)
    }

    fn new_client_weights(&self) -> Vec<u32> {
        let gets_clients = |backend| self.allowed_traffic(backend) == AllowedTraffic::NewClients;
        self.configured_backends().map(|b| if gets_clients(b) { b.config.weight } else { 0 }).collect()
    }

    /// Returns whether the drain of a backend must wait for its sticky clients.
    pub fn drain_awaits_sticky_clients(&self, backend: &BackendState) -> bool {
        backend.admin == AdminState::Draining
            && self.config.remembers_clients()
            && self.allowed_traffic(backend).includes_returning_clients()
    }

    /// Returns whether a draining backend may have idle clients of which no balancer has a record.
    pub fn may_have_idle_clients(&self, backend: &BackendState) -> bool {
        let config = &self.config;
        // An untracked connection reaches its backend for as long as the backend is in the base table.
        let has_untracked_connections = config.protocol == Protocol::Tcp
            && config.has_untracked_flows()
            && self.transition.is_some()
            && backend.base_weight > 0
            && self.is_treated_as_up(backend);
        let has_cookies = config.has_client_side_stickiness() && self.drain_awaits_sticky_clients(backend);
        backend.admin == AdminState::Draining && (has_untracked_connections || has_cookies)
    }

    /// Returns the traffic that a backend may get after it has failed or was removed.
    pub fn allowed_traffic_of_lost_backend(&self) -> AllowedTraffic {
        match self.config.dead_backend {
            DeadBackend::Keep => AllowedTraffic::OpenConnections,
            _ => AllowedTraffic::Nothing,
        }
    }
}
