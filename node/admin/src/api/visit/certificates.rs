//! Judges the certificates of a site by the replicated state.

use komainu_http::acme::host_status::host_certificates;
use komainu_proto::admin::{HostCertificate, HostCertificateState};
use komainu_proto::domain::Service;
use komainu_proto::host_pattern::host_matches;
use komainu_proto::visit::VisitOutcome;
use komainu_state::State;

use super::finding::{Finding, VisitCause};

/// The certificates of a cluster, and the progress of its orders.
pub(super) struct CertificateFacts<'s> {
    state: &'s State,
    ordered_hosts: Vec<HostCertificate>,
    now_ms: u64,
}

impl CertificateFacts<'_> {
    pub(super) fn of(state: &State, now_ms: u64) -> CertificateFacts<'_> {
        CertificateFacts { state, ordered_hosts: host_certificates(state, now_ms), now_ms }
    }

    /// Returns the finding for the first host name of a site that has no valid certificate.
    pub(super) fn fault(&self, site: &Service) -> Option<Finding> {
        let http = site.http.as_ref().filter(|http| http.tls)?;
        http.hosts.iter().find_map(|host| self.fault_of_host(&site.name, host))
    }

    fn fault_of_host(&self, service: &str, host: &str) -> Option<Finding> {
        let issued = self.state.certificates.iter().filter(|certificate| !certificate.stands_in);
        let matching =
            issued.filter(|certificate| certificate.hosts.iter().any(|name| host_matches(name, host)));
        let newest = matching.max_by_key(|certificate| certificate.not_after_ms);
        let order = self.ordered_hosts.iter().find(|order| order.host.eq_ignore_ascii_case(host));
        let waiting = |cause, summary| Finding::new(VisitOutcome::Waiting, cause, summary);
        let finding = match (newest, order.map(HostCertificate::state)) {
            (Some(certificate), _) if certificate.not_after_ms > self.now_ms => return None,
            (Some(certificate), _) => {
                let summary = format!("The certificate {} of {host} has expired.", certificate.name);
                Finding::broken(VisitCause::CertificateExpired, summary)
            }
            (None, Some(HostCertificateState::WaitingForDns)) => {
                waiting(VisitCause::WaitingForDns, format!("The certificate for {host} is waiting for DNS."))
            }
            (None, Some(HostCertificateState::Ordering)) => waiting(
                VisitCause::CertificatePending,
                format!("The certificate for {host} is being ordered."),
            ),
            (None, _) => waiting(VisitCause::CertificateMissing, format!("{host} has no certificate yet.")),
        };
        Some(match order {
            Some(order) => add_progress(finding, order),
            None => finding.advise(format!(
                "Upload a certificate for {host}, or order one with `komainu service set {service} http.acme=true`."
            )),
        })
    }
}

fn add_progress(mut finding: Finding, order: &HostCertificate) -> Finding {
    if !order.reason.is_empty() {
        finding.summary += &format!(" {}", order.reason);
    }
    match finding.cause == Some(VisitCause::WaitingForDns) && !order.dns_records.is_empty() {
        true => finding.advise(format!("In DNS, create {}.", order.dns_records.join(" and "))),
        false => finding,
    }
}
