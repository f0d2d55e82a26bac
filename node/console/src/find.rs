//! Looks up services and backends in a status response by name.

use komainu_admin::api::errors;
use komainu_proto::admin::{BackendStatus, ServiceStatus, StatusResponse};

use crate::page::ErrorPage;

/// Returns the service with this name.
///
/// # Errors
/// The service does not exist.
pub(super) fn service_by_name<'s>(
    status: &'s StatusResponse,
    name: &str,
) -> Result<&'s ServiceStatus, ErrorPage> {
    let found = status.services.iter().find(|s| s.name == name);
    found.ok_or_else(|| {
        errors::not_found("service", name, status.services.iter().map(|s| s.name.as_str())).into()
    })
}

/// Returns the backend with this name, and its service.
///
/// # Errors
/// The service or the backend does not exist.
pub(super) fn backend_by_name<'s>(
    status: &'s StatusResponse,
    service_name: &str,
    name: &str,
) -> Result<(&'s ServiceStatus, &'s BackendStatus), ErrorPage> {
    let service = service_by_name(status, service_name)?;
    let found = service.backends.iter().find(|b| b.name == name);
    let known = || service.backends.iter().map(|b| b.name.as_str());
    found.map(|b| (service, b)).ok_or_else(|| errors::not_found("backend", name, known()).into())
}

/// Like [`backend_by_name`], but only for a backend that is part of the configuration.
///
/// # Errors
/// The service or the backend does not exist, or the backend was discovered from DNS.
pub(super) fn editable_backend<'s>(
    status: &'s StatusResponse,
    service_name: &str,
    name: &str,
) -> Result<(&'s ServiceStatus, &'s BackendStatus), ErrorPage> {
    let (service, found) = backend_by_name(status, service_name, name)?;
    if found.discovered {
        let action = "change the DNS record, or drain or disable the backend";
        return Err(errors::invalid_argument("backend", name, "comes from DNS", action).into());
    }
    Ok((service, found))
}
