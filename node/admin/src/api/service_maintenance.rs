//! The maintenance of a service in the API: its request, its status, and the warnings that it explains.

use std::collections::BTreeSet;

use komainu_proto::admin::{MaintenanceStatus, ServiceSetMaintenanceRequest};
use komainu_proto::diagnostics::Warning;
use komainu_proto::error_details::truncate_text;
use komainu_proto::network_entry::NetworkEntry;
use komainu_state::time::unix_time_ms;
use komainu_state::{Change, Maintenance, MaintenanceSettings, State};
use tonic::Status;

use super::errors;

/// Converts a request to its change.
///
/// # Errors
/// Fails if an entry of `allow` is invalid, or if a request to end the maintenance has settings.
pub fn change_from_request(request: ServiceSetMaintenanceRequest) -> Result<Change, Status> {
    let ServiceSetMaintenanceRequest { service, maintenance, duration_ms, reason, allow } = request;
    let allow = allow.iter().map(|text| parse_network(text)).collect::<Result<_, _>>()?;
    let settings = MaintenanceSettings { reason, allow, duration_ms };
    if !maintenance && settings != MaintenanceSettings::default() {
        let action = "set it to true, or leave out duration_ms, reason and allow";
        return Err(errors::invalid_argument("maintenance", false, "ends the maintenance", action));
    }
    Ok(Change::ServiceMaintenance { service, settings: maintenance.then_some(settings) })
}

fn parse_network(text: &str) -> Result<NetworkEntry, Status> {
    text.parse().map_err(|_| {
        let action = "write e.g. 198.51.100.7, 198.51.100.0/24, or @office for an address list";
        errors::invalid_argument("allow", truncate_text(text), "is not an address or a network", action)
    })
}

pub(super) fn to_status(maintenance: &Maintenance) -> MaintenanceStatus {
    MaintenanceStatus {
        reason: maintenance.settings.reason.clone(),
        allow: maintenance.settings.allow.iter().map(ToString::to_string).collect(),
        since_unix_ms: maintenance.started_ms,
        left_ms: maintenance.remaining_ms(unix_time_ms()),
    }
}

/// Removes the warnings about the backends and clients of services in maintenance.
pub(super) fn remove_explained_warnings(warnings: &mut Vec<Warning>, state: &State) {
    let in_maintenance = state.services.iter().filter(|service| service.is_in_maintenance());
    let names: BTreeSet<&str> = in_maintenance.map(|service| service.config.name.as_str()).collect();
    warnings.retain(|warning| troubled_service(warning).is_none_or(|name| !names.contains(name)));
}

/// Returns the service of a warning that work on its backends can cause.
fn troubled_service(warning: &Warning) -> Option<&str> {
    match warning {
        Warning::SeveralPrimaries { service, .. } | Warning::BackendPoolUnresolved { service, .. } => {
            Some(service)
        }
        Warning::BackendBusy { backend, .. }
        | Warning::BackendExcluded { backend, .. }
        | Warning::BackendFailsOnNode { backend, .. }
        | Warning::BackendNameUnresolved { backend, .. } => backend.split('/').next(),
        _ => None,
    }
}
