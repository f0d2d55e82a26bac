//! Says whether the backends of a new service pass their check, and what the service still lacks.

use std::time::{Duration, Instant};

use komainu_proto::admin::{Certificate, ServiceStatus};
use komainu_proto::domain::{CheckType, Health, Mode, Service};
use komainu_proto::host_pattern::host_matches;
use komainu_view::render::status::{format_endpoint, format_service_endpoints};

use crate::cli::connect::Client;
use crate::cli::status::{POLL_INTERVAL, fetch_cluster_status};

/// How long the command waits for the first results of the health checks.
const FIRST_CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// Waits for the first health checks, and returns the lines of the report. The service exists by now, so a failed
/// query is no error.
pub(super) async fn wait_and_describe(client: &mut Client, service: &Service) -> Vec<String> {
    let deadline = Instant::now() + FIRST_CHECK_TIMEOUT;
    while let Ok(status) = fetch_cluster_status(client).await {
        let is_late = Instant::now() >= deadline;
        let is_checked =
            |found: &&ServiceStatus| found.backends.iter().all(|b| b.health != Health::Unknown.to_wire());
        match status
            .services
            .iter()
            .find(|found| found.name == service.name)
            .filter(|s| is_late || is_checked(s))
        {
            Some(found) => return describe(service, found, &status.certificates),
            None if is_late => break,
            None => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
    vec![format!("the state of the service is not known yet; see `komainu service show {}`", service.name)]
}

/// Returns the hosts of a service with TLS that no stored or ordered certificate covers.
pub(super) fn hosts_without_certificate(service: &Service, certificates: &[Certificate]) -> Vec<String> {
    let hosts = service.http.iter().filter(|http| http.tls).flat_map(|http| &http.hosts);
    hosts.filter(|host| !certificates.iter().any(|certificate| covers(certificate, host))).cloned().collect()
}

fn covers(certificate: &Certificate, host: &str) -> bool {
    certificate.hosts.iter().any(|name| host_matches(name, host))
}

fn describe(service: &Service, status: &ServiceStatus, certificates: &[Certificate]) -> Vec<String> {
    let name = &service.name;
    let mut lines = vec![format!("address      {}", format_service_endpoints(status))];
    for backend in &status.backends {
        let result = match Health::from_wire(backend.health) {
            _ if service.health.kind == CheckType::None => "has no health check".to_owned(),
            Ok(Health::Up) => "passes its health check".to_owned(),
            Ok(Health::Down) => format!("fails its health check: {}", backend.reason),
            _ => format!("has no check result yet; see `komainu backend list {name}`"),
        };
        let endpoint = format_endpoint(&backend.address, backend.port);
        lines.push(format!("backend      {} at {endpoint} {result}", backend.name));
    }
    if status.backends.is_empty() {
        lines.push(format!("missing      a backend: run `komainu backend add {name}/be1 IP:PORT`"));
    }
    if service.mode == Mode::Http && service.health.kind == CheckType::Tcp {
        lines.push(format!(
            "note         the check only connects; to request a page, run `komainu service set {name} health.type=site`"
        ));
    }
    let Some(http) = &service.http else { return lines };
    let matching = certificates.iter().filter(|c| http.tls && http.hosts.iter().any(|host| covers(c, host)));
    lines.extend(matching.map(|certificate| match certificate.stands_in {
        true => format!("certificate  {} is being ordered; see `komainu certificate list`", certificate.name),
        false => format!("certificate  {} is used", certificate.name),
    }));
    let uncovered = hosts_without_certificate(service, certificates);
    if http.acme && !uncovered.is_empty() {
        lines.push(format!(
            "certificate  is being ordered for {}; see `komainu certificate list`",
            uncovered.join(", ")
        ));
    } else if !uncovered.is_empty() {
        lines.push(format!(
            "missing      a certificate: run `komainu certificate add {name} CHAIN.pem KEY.pem`, or `komainu \
             service set {name} http.acme=true`"
        ));
    }
    if http.tls && service.port == 443 && http.redirect_from.is_none() {
        lines.push("note         this service does not redirect plain HTTP from port 80".to_owned());
    }
    if !http.hosts.is_empty() {
        lines.push(format!("DNS          point {} to {}", http.hosts.join(", "), service.vip));
    }
    lines
}
