//! Measures how large a configuration becomes when its services are expanded.
//!
//! Nodes keep a copy of a service for each of its VIPs, and a route for each pair of host and path.
//! A small request can therefore need much more memory than its own size.

use prost::Message as _;

use super::ConvertError;
use crate::admin as wire;

/// The size limit for the expanded configuration, in bytes. It applies to the sum of
/// [`expanded_service_size_bytes`] over all services.
pub const MAX_EXPANDED_CONFIG_BYTES: usize = 8 << 20;
/// The approximate memory use of one HTTP route (a pair of host and path), in bytes.
const ESTIMATED_ROUTE_BYTES: usize = 64;
/// The maximum length of a service name, which is checked before validation. Every error and
/// warning about a service repeats the name, so a very long name would be copied thousands of
/// times.
const MAX_SERVICE_NAME_LEN: usize = 256;

/// Returns the size in bytes of `service` and its routes, counted once for each VIP.
pub fn expanded_service_size_bytes(service: &wire::Service) -> usize {
    let vips = service.vips.len().max(1);
    let routes = service.http.as_ref().map_or(0, |http| http.hosts.len().saturating_mul(http.paths.len()));
    // Each additional VIP gets its own copy of the service's HTTP routes, so add the size of these
    // copies. Validation limits the number of routes, but not the number of copies.
    let copied_routes = routes.saturating_mul(ESTIMATED_ROUTE_BYTES).saturating_mul(vips - 1);
    service.encoded_len().saturating_mul(vips).saturating_add(copied_routes)
}

/// Checks that `services` are small enough to be expanded and validated.
///
/// # Errors
/// Fails if they exceed [`MAX_EXPANDED_CONFIG_BYTES`], or if a name is far too long.
pub fn check_size_limits(services: &[wire::Service]) -> Result<(), ConvertError> {
    if let Some(i) = services.iter().position(|service| service.name.len() > MAX_SERVICE_NAME_LEN) {
        let reason = format!(
            "the service name is too long ({} bytes); use at most 63 characters",
            services[i].name.len()
        );
        return Err(ConvertError::new(format!("service[{i}].name"), "", reason));
    }
    let len = services.iter().map(expanded_service_size_bytes).fold(0, usize::saturating_add);
    if len > MAX_EXPANDED_CONFIG_BYTES {
        let reason = format!(
            "the service definitions take {len} bytes, and the limit is {} MiB; a service counts once for \
             each VIP; use fewer VIPs per service, shorter values, or several clusters",
            MAX_EXPANDED_CONFIG_BYTES >> 20
        );
        return Err(ConvertError::new("service", "", reason));
    }
    Ok(())
}
