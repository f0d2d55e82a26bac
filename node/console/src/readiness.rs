//! Says whether a service works, or what it still lacks. Only a visit shows that a site works.

use askama::Template;
use komainu_http::acme::host_status::host_certificates;
use komainu_proto::admin::{
    HostCertificate, HostCertificateState, ServiceStatus, SiteVisit, StatusResponse, VisitRemedy,
};
use komainu_proto::domain::{Health, Mode, Service};
use komainu_proto::visit::VisitOutcome;
use komainu_runtime::clients::vip_probe::PENDING_REASON;
use komainu_state::State;
use komainu_state::paths::PathPattern;
use komainu_state::time::unix_time_ms;
use komainu_view::render::format_count;
use komainu_view::render::status::{format_endpoint, format_service_endpoints};

use crate::backend_names::repeats_endpoint;
use crate::certificates::CertificateRow;
use crate::page::{LoggedInUser, format_time_to_second};
use crate::remedy_offer::PendingChange;
use crate::settings::site_label;
use crate::site_summary::{certificate_of_host, unissued_host};
use crate::visits::LatestVisits;

/// After this time, a visit no longer says that the site works now.
const RECENT_VISIT_MS: u64 = 300_000;

/// The state of one requirement, worst first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Progress {
    Missing,
    WaitingForDns,
    Waiting,
    BeingVisited,
    Unknown,
    Done,
}

impl Progress {
    /// Returns the CSS class and the label of the badge.
    fn badge(self) -> (&'static str, &'static str) {
        match self {
            Progress::Missing => ("bad", "failed"),
            Progress::WaitingForDns => ("warn", "waiting for DNS"),
            Progress::Waiting => ("wait", "waiting"),
            Progress::BeingVisited => ("wait", "running"),
            Progress::Unknown => ("off", "unknown"),
            Progress::Done => ("good", "ok"),
        }
    }
}

struct Requirement {
    title: &'static str,
    progress: Progress,
    text: String,
}

/// The status, the certificate orders and the visits from which services are judged.
pub(super) struct ReadinessFacts<'a> {
    status: &'a StatusResponse,
    state: &'a State,
    visits: &'a LatestVisits,
    hosts: Vec<HostCertificate>,
}

#[derive(Template)]
#[template(path = "readiness.html")]
pub(super) struct Readiness {
    name: String,
    label: String,
    requirements: Vec<Requirement>,
    /// The address at which a browser opens the website. Only a website can be visited.
    url: Option<String>,
    /// Reminds the user of the DNS record, which the cluster cannot see as clients do.
    dns_advice: Option<String>,
    /// The records for which a certificate waits.
    dns_records: Vec<String>,
    visit: Option<SiteVisit>,
    controls: Controls,
}

/// The hidden fields and the permissions of the buttons.
struct Controls {
    csrf: String,
    revision: u64,
    may_apply_remedies: bool,
    pending: PendingChange,
}

impl<'a> ReadinessFacts<'a> {
    pub(super) fn new(status: &'a StatusResponse, state: &'a State, visits: &'a LatestVisits) -> Self {
        ReadinessFacts { status, state, visits, hosts: host_certificates(state, unix_time_ms()) }
    }

    /// Returns `None` if the service has just been removed.
    pub(super) fn judge(&self, service: &ServiceStatus, user: &LoggedInUser) -> Option<Readiness> {
        let config: &Service = &self.state.service_named(&service.name)?.config;
        let controls = Controls {
            csrf: user.csrf.clone(),
            revision: self.state.revision,
            may_apply_remedies: user.is_operator() && service.manager.is_none(),
            pending: PendingChange::of(self.state, &service.name),
        };
        Some(self.judge_config(service, config, controls))
    }

    fn judge_config(&self, service: &ServiceStatus, config: &Service, controls: Controls) -> Readiness {
        let has_tls: bool = config.http.as_ref().is_some_and(|http| http.tls);
        let is_website: bool = config.mode == Mode::Http;
        let mut visit: Option<SiteVisit> = self.visits.get(&service.name).cloned();
        let unissued: Option<&HostCertificate> =
            unissued_host(&self.hosts, &service.hosts).filter(|_| has_tls);
        // The row of the certificate already names the cause and the remedy.
        if let Some(visit) =
            visit.as_mut().filter(|v| unissued.is_some() && v.outcome() == VisitOutcome::Waiting)
        {
            "The site responds, but browsers warn until it has its certificate."
                .clone_into(&mut visit.summary);
            visit.remedies.retain(|remedy| !remedy.edits.is_empty());
        }
        let mut requirements: Vec<Requirement> = vec![address(self.status, service)];
        requirements.extend(backends(service, config));
        requirements
            .extend(has_tls.then(|| unissued.map_or_else(|| certificate(self.status, service), order)));
        let probe = response(service, config.mode.is_proxied() && self.state.proxies.is_empty());
        requirements.extend(probe.filter(|probe| !is_website || probe.progress == Progress::Missing));
        requirements.extend(is_website.then(|| visit_result(visit.as_ref())));
        let host: Option<&String> = service.hosts.iter().find(|host| !host.starts_with('*'));
        let waits_for_dns = |host: &&HostCertificate| {
            host.state() == HostCertificateState::WaitingForDns && host.services.contains(&service.name)
        };
        Readiness {
            name: service.name.clone(),
            label: site_label(service),
            requirements,
            url: is_website.then(|| website_url(config, host)),
            dns_advice: host.map(|host| format!("For visitors, {host} must lead to {} in DNS.", service.vip)),
            dns_records: self
                .hosts
                .iter()
                .filter(waits_for_dns)
                .flat_map(|h| h.dns_records.clone())
                .collect(),
            visit,
            controls,
        }
    }
}

impl Readiness {
    pub(super) fn progress(&self) -> Progress {
        self.requirements.iter().map(|step| step.progress).min().unwrap_or(Progress::Done)
    }

    pub(super) fn is_website(&self) -> bool {
        self.url.is_some()
    }

    /// Leaves out what only a new service needs to be told.
    pub(super) fn shortened(mut self) -> Readiness {
        self.requirements.retain(|step| step.progress != Progress::Done || step.title == VISIT_TITLE);
        Readiness { dns_advice: None, ..self }
    }

    /// Returns the words that follow the name of the service.
    fn headline(&self) -> &'static str {
        let visit_age_ms = self.visit.as_ref().map(|visit| unix_time_ms().saturating_sub(visit.at_unix_ms));
        match (self.progress(), visit_age_ms) {
            (Progress::Missing, _) => "needs attention",
            (Progress::WaitingForDns, _) => "is waiting for DNS",
            (Progress::Waiting, _) => "is starting",
            (Progress::BeingVisited, _) => "is being visited",
            (Progress::Unknown, None) => "has not been visited",
            (Progress::Unknown, Some(_)) => "could not be judged",
            (Progress::Done, None) => "is ready for clients",
            (Progress::Done, Some(0..RECENT_VISIT_MS)) => "is working",
            (Progress::Done, Some(_)) => "worked at its latest visit",
        }
    }

    fn remedies(&self) -> &[VisitRemedy] {
        self.visit.as_ref().map_or(&[], |visit| &visit.remedies)
    }

    fn offers_edits(&self) -> bool {
        self.controls.may_apply_remedies && self.remedies().iter().any(|remedy| !remedy.edits.is_empty())
    }

    /// Returns the time of a visit that has ended, and the balancer that made it.
    fn visit_origin(&self) -> Option<String> {
        let visit = self.visit.as_ref().filter(|visit| visit.at_unix_ms > 0 && !visit.node.is_empty())?;
        Some(format!("Visited from {} at {} UTC.", visit.node, format_time_to_second(visit.at_unix_ms)))
    }
}

const VISIT_TITLE: &str = "Visit";

fn visit_result(visit: Option<&SiteVisit>) -> Requirement {
    let (progress, text) = match visit.map(|visit| (visit.outcome(), visit.summary.as_str())) {
        None => (Progress::Unknown, "A visit sends a real request to the site, and names what is wrong."),
        Some((VisitOutcome::Running, _)) => {
            (Progress::BeingVisited, "A balancer sends real requests to the site.")
        }
        Some((VisitOutcome::Working, summary)) => (Progress::Done, summary),
        Some((VisitOutcome::Broken, summary)) => (Progress::Missing, summary),
        Some((VisitOutcome::Waiting, summary)) => (Progress::Waiting, summary),
        Some((VisitOutcome::Unknown, summary)) => (Progress::Unknown, summary),
    };
    Requirement { title: VISIT_TITLE, progress, text: text.to_owned() }
}

/// Describes the order for a host name that has no certificate yet.
fn order(host: &HostCertificate) -> Requirement {
    let progress = match host.state() {
        HostCertificateState::WaitingForDns => Progress::WaitingForDns,
        HostCertificateState::Blocked | HostCertificateState::Failed => Progress::Missing,
        _ => Progress::Waiting,
    };
    let text: String = match host.reason.as_str() {
        "" => format!("The certificate for {} is being ordered.", host.host),
        reason => reason.to_owned(),
    };
    Requirement { title: "Certificate", progress, text }
}

fn address(status: &StatusResponse, service: &ServiceStatus) -> Requirement {
    let group = status.groups.iter().find(|group| group.name == service.group);
    let endpoints: String = format_service_endpoints(service);
    let (progress, text) = match group.and_then(|group| group.owner.as_ref()) {
        Some(owner) => (Progress::Done, format!("{endpoints} is on {owner}.")),
        None => {
            (Progress::Waiting, format!("No balancer holds {endpoints} yet. The overview lists the reasons."))
        }
    };
    Requirement { title: "Address", progress, text }
}

/// Returns `None` for a service that responds by itself.
fn backends(service: &ServiceStatus, config: &Service) -> Option<Requirement> {
    if service.backends.is_empty() && config.backend_dns.is_none() {
        return None;
    }
    let count = |health: Health| service.backends.iter().filter(|b| b.health == health.to_wire()).count();
    let failed = service.backends.iter().find(|b| b.health == Health::Down.to_wire() && !b.down_is_expected);
    let all: String = format_count(service.backends.len() as u64, "backend");
    let (progress, text) = match (failed, count(Health::Up)) {
        (Some(backend), up) => {
            let endpoint: String = format_endpoint(&backend.address, backend.port);
            let label = if repeats_endpoint(&backend.name, &endpoint) { &endpoint } else { &backend.name };
            (Progress::Missing, format!("{up} of {all} passed the check. {label}: {}", backend.reason))
        }
        (None, 0) => (Progress::Waiting, "No backend has passed its check yet.".to_owned()),
        (None, up) => (Progress::Done, format!("{up} of {all} passed the check.")),
    };
    Some(Requirement { title: "Backends", progress, text })
}

fn certificate(status: &StatusResponse, service: &ServiceStatus) -> Requirement {
    let of_host = |host: Option<&String>| {
        let Some(best) = certificate_of_host(&status.certificates, host) else {
            return (Progress::Missing, format!("No certificate covers {}.", host.unwrap_or(&service.name)));
        };
        let CertificateRow { name, class, state, error, expires_at, .. } = CertificateRow::new(best);
        match class {
            "wait" => (Progress::Waiting, format!("{name} is being ordered.")),
            "bad" => (Progress::Missing, format!("{name} is {state}. {error}")),
            _ => (Progress::Done, format!("{name} is valid until {expires_at} UTC.")),
        }
    };
    let worst = service.hosts.iter().map(|host| of_host(Some(host))).min();
    let (progress, text) = worst.unwrap_or_else(|| of_host(None));
    Requirement { title: "Certificate", progress, text }
}

/// Returns the result of the VIP's probe, or `None` for a service that no balancer can probe.
fn response(service: &ServiceStatus, awaits_proxy: bool) -> Option<Requirement> {
    let (progress, text) = match service.answered {
        _ if awaits_proxy => (Progress::Waiting, "The proxy is not running yet.".to_owned()),
        Some(true) => (Progress::Done, "The VIP responds to a balancer's probe.".to_owned()),
        Some(false) => {
            (Progress::Missing, format!("A balancer's probe of the VIP fails: {}", service.answer))
        }
        None if service.answer.is_empty() || service.answer == PENDING_REASON => {
            (Progress::Waiting, "The VIP has not been probed yet.".to_owned())
        }
        None => return None,
    };
    Some(Requirement { title: "Response", progress, text })
}

fn website_url(config: &Service, host: Option<&String>) -> String {
    let http = config.http.clone().unwrap_or_default();
    let (scheme, usual_port) = if http.clients_use_tls() { ("https", 443) } else { ("http", 80) };
    let vip: String = if config.vip.is_ipv6() { format!("[{}]", config.vip) } else { config.vip.to_string() };
    let port: String = if config.port == usual_port { String::new() } else { format!(":{}", config.port) };
    let path: String = PathPattern::parse(http.paths.first().map_or("/", String::as_str)).example();
    format!("{scheme}://{}{port}{path}", host.unwrap_or(&vip))
}

#[cfg(test)]
mod tests {
    use komainu_proto::admin::{Certificate, ServiceKeyEdit};
    use komainu_proto::domain::{AdminState, Http};

    use super::*;
    use crate::service_view::tests::{status_with_backends, test_backend_status};

    /// A site with two host names, which works unless a test changes it.
    struct Site {
        status: StatusResponse,
        visit: Option<SiteVisit>,
        hosts: Vec<HostCertificate>,
        is_operator: bool,
    }

    fn visit(outcome: VisitOutcome) -> SiteVisit {
        SiteVisit { result: outcome.to_string(), at_unix_ms: unix_time_ms(), ..SiteVisit::default() }
    }

    fn judge(change: impl FnOnce(&mut Site)) -> Readiness {
        let mut status =
            status_with_backends(vec![test_backend_status("be1", AdminState::Enabled, Health::Up)]);
        status.services[0].group = "web".to_owned();
        status.services[0].hosts = vec!["a.example".to_owned(), "b.example".to_owned()];
        status.services[0].answered = Some(true);
        let hosts = vec!["*.example".to_owned()];
        status.certificates =
            vec![Certificate { hosts, not_after_unix_ms: u64::MAX >> 20, ..Default::default() }];
        let mut site =
            Site { status, visit: Some(visit(VisitOutcome::Working)), hosts: Vec::new(), is_operator: true };
        change(&mut site);

        let visits: LatestVisits = site.visit.map(|visit| ("web".to_owned(), visit)).into_iter().collect();
        let facts = ReadinessFacts {
            status: &site.status,
            state: &State::default(),
            visits: &visits,
            hosts: site.hosts,
        };
        let http = Some(Http { tls: true, ..Http::default() });
        let config = Service { mode: Mode::Http, port: 443, http, ..Service::default() };
        let controls = Controls {
            csrf: String::new(),
            revision: 1,
            may_apply_remedies: site.is_operator,
            pending: PendingChange::Absent,
        };
        facts.judge_config(&site.status.services[0], &config, controls)
    }

    #[test]
    fn site_works_only_with_backends_and_a_certificate_for_every_host() {
        let with_backend =
            |health: Health| judge(|site| site.status.services[0].backends[0].health = health.to_wire());
        assert_eq!(with_backend(Health::Up).url.as_deref(), Some("https://a.example/"));
        assert_eq!(with_backend(Health::Up).headline(), "is working");
        assert_eq!(with_backend(Health::Unknown).headline(), "is starting");
        assert_eq!(with_backend(Health::Down).headline(), "needs attention");
        assert_eq!(judge(|site| site.status.certificates[0].stands_in = true).headline(), "is starting");
        let of_one_host = judge(|site| site.status.certificates[0].hosts = vec!["a.example".to_owned()]);
        assert_eq!(of_one_host.headline(), "needs attention");
    }

    #[test]
    fn site_is_called_working_only_after_a_recent_visit() {
        let old = SiteVisit { at_unix_ms: 1, ..visit(VisitOutcome::Working) };
        for (visit, headline) in [
            (None, "has not been visited"),
            (Some(visit(VisitOutcome::Running)), "is being visited"),
            (Some(visit(VisitOutcome::Broken)), "needs attention"),
            (Some(visit(VisitOutcome::Unknown)), "could not be judged"),
            (Some(old), "worked at its latest visit"),
        ] {
            assert_eq!(judge(|site| site.visit = visit).shortened().headline(), headline);
        }
    }

    #[test]
    fn site_that_waits_for_dns_names_the_record() {
        let host = HostCertificate {
            host: "b.example".to_owned(),
            services: vec!["web".to_owned()],
            state: HostCertificateState::WaitingForDns.into(),
            dns_records: vec!["b.example A 192.0.2.100".to_owned()],
            ..HostCertificate::default()
        };
        let html = judge(|site| site.hosts = vec![host]).render().unwrap();
        assert!(html.contains("is waiting for DNS") && html.contains("b.example A 192.0.2.100"), "{html}");
    }

    #[test]
    fn only_an_operator_gets_the_button_of_a_remedy_and_its_text_stays_text() {
        let edits = vec![ServiceKeyEdit { key: "health.path".to_owned(), value: Some("\"><b>".to_owned()) }];
        let remedies = vec![VisitRemedy { description: "<b>".to_owned(), edits, ..VisitRemedy::default() }];
        let broken = SiteVisit { summary: "<b>".to_owned(), remedies, ..visit(VisitOutcome::Broken) };
        for is_operator in [true, false] {
            let readiness =
                judge(|site| (site.visit, site.is_operator) = (Some(broken.clone()), is_operator));
            let html = readiness.render().unwrap();
            assert!(!html.contains("<b>") && html.contains("/edit/remedy") == is_operator, "{html}");
        }
    }
}
