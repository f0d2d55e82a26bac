//! Warns before a command takes the last backend of a service out of service.

use std::collections::BTreeSet;

use komainu_proto::admin::{BackendStatus, ExportResponse, ServiceStatus, StatusResponse};
use komainu_proto::domain::{AdminState, Backend, BackendId, GroupId, Health, Scheduler, Service, ServiceId};
use komainu_state::{BackendRole, BackendState, ServiceState};

use super::args::BackendSelector;

/// Returns a warning for each service that would accept no new connections without the selected backends. The status
/// does not say whether a service would fail open, so `export` must be the active configuration.
pub(super) fn last_backend_warnings(
    status: &StatusResponse,
    export: &ExportResponse,
    selector: &BackendSelector,
) -> Vec<String> {
    let configured =
        export.document.iter().flat_map(|document| &document.services).chain(&export.managed_services);
    let fail_open: BTreeSet<&String> = configured.filter(|s| s.fail_open).map(|s| &s.name).collect();
    let mut warnings = Vec::new();
    for service in status.services.iter().filter(|service| service.maintenance.is_none()) {
        let selected = service.backends.iter().filter(|backend| selector.matches(&service.name, backend));
        let selected: BTreeSet<&String> = selected.map(|backend| &backend.name).collect();
        let disable = |backend: &mut BackendState| {
            if selected.contains(&backend.config.name) {
                backend.admin = AdminState::Disabled;
            }
        };
        if to_service_state(service, fail_open.contains(&service.name)).loses_last_backend(disable) {
            warnings.push(format!(
                "service {} will accept no new connections, because it has no other available backend",
                service.name
            ));
        }
    }
    warnings
}

/// Restores the parts of the replicated state that decide whether a service has a backend for new clients.
fn to_service_state(status: &ServiceStatus, fail_open: bool) -> ServiceState {
    let scheduler = Scheduler::from_wire(status.scheduler).unwrap_or(Scheduler::RoundRobin);
    ServiceState {
        id: ServiceId(0),
        group: GroupId(0),
        config: Service { scheduler, fail_open, ..Service::default() },
        backends: status.backends.iter().map(to_backend_state).collect(),
        transition: None,
        is_further: false,
        maintenance: None,
        is_verifying: false,
    }
}

fn to_backend_state(status: &BackendStatus) -> BackendState {
    let config = Backend {
        name: status.name.clone(),
        weight: status.weight,
        backup: status.backup,
        ..Backend::default()
    };
    BackendState {
        admin: AdminState::from_wire(status.admin).unwrap_or(AdminState::Disabled),
        health: Health::from_wire(status.health).unwrap_or(Health::Unknown),
        role: if status.active { BackendRole::Active } else { BackendRole::Standby },
        ..BackendState::new(BackendId(0), config)
    }
}

#[cfg(test)]
mod tests {
    use komainu_proto::admin;
    use komainu_proto::domain::Health::{Down, Unknown, Up};

    use super::*;

    /// Returns whether disabling `be1` causes a warning. `be1` is the active backend of `active_backup`.
    fn warns(config: Service, health: [Health; 2], has_backup: bool) -> bool {
        let backend = |at: usize| BackendStatus {
            name: format!("be{}", at + 1),
            weight: 1,
            admin: AdminState::Enabled.to_wire(),
            health: health[at].to_wire(),
            backup: has_backup && at == 1,
            active: config.scheduler == Scheduler::ActiveBackup && at == 0,
            ..BackendStatus::default()
        };
        let service = ServiceStatus {
            name: "web".to_owned(),
            scheduler: config.scheduler.to_wire(),
            backends: vec![backend(0), backend(1)],
            ..ServiceStatus::default()
        };
        let status = StatusResponse { services: vec![service], ..StatusResponse::default() };
        let services = vec![admin::Service::from(&Service { name: "web".to_owned(), ..config })];
        let document = Some(admin::Document { services, ..admin::Document::default() });
        let export = ExportResponse { document, ..ExportResponse::default() };
        !last_backend_warnings(&status, &export, &"web/be1".parse().unwrap()).is_empty()
    }

    #[test]
    fn warning_needs_a_service_whose_other_backends_would_get_no_clients() {
        for scheduler in [Scheduler::Maglev, Scheduler::ActiveBackup] {
            for has_backup in [false, true] {
                let warns = |health| warns(Service { scheduler, ..Service::default() }, health, has_backup);
                assert!(!warns([Up, Up]), "the other backend takes over");
                assert!(warns([Up, Down]));
                assert!(warns([Up, Unknown]), "a backend gets no clients before its first check");
                assert!(!warns([Down, Down]), "the service has no backend already");
            }
        }
    }

    #[test]
    fn service_that_fails_open_keeps_a_backend_that_is_down() {
        for has_backup in [false, true] {
            let warns = |health| warns(Service { fail_open: true, ..Service::default() }, health, has_backup);
            assert!(!warns([Up, Down]), "the service begins to fail open");
            assert!(!warns([Down, Down]), "the service continues to fail open");
            assert!(warns([Down, Unknown]));
        }
    }
}
