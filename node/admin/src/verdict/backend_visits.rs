//! Visits a new or returning backend and the other backends of its service, and compares their responses.
//!
//! The visits go directly to the backends, as health checks do, so no counter takes them for clients.

use std::net::SocketAddr;
use std::time::Duration;

use komainu_diagnosis::traffic::has_http_responses;
use komainu_health::probe::NetworkProber;
use komainu_health::probe::visit::{Page, Visit, VisitResult};
use komainu_proto::cluster::backend_visits::Comparison;
use komainu_proto::domain::{Backend, BackendId, CheckType, Http, Mode, Protocol, Service};
use komainu_proto::host_pattern::example_host;
use komainu_proto::http::{DEFAULT_RESPONSE_TIMEOUT_MS, split_header};
use komainu_runtime::backends::health_targets::check_target;
use komainu_state::State;
use tokio::task::JoinSet;

/// The most other backends that are visited for the comparison.
const MAX_OTHER_BACKENDS: usize = 2;
const HTTP_PORT: u16 = 80;
const HTTPS_PORT: u16 = 443;

/// The visits for one comparison.
pub(super) struct VisitPlan {
    /// It is `None` if the service's protocol allows no visit.
    own: Option<Visit>,
    others: Vec<Visit>,
}

impl VisitPlan {
    /// Returns `None` if the backend needs no visit. A backend that is meant to get no clients, such as a standby,
    /// may respond differently on purpose. The backends in `untried` are not used for the comparison.
    pub(super) fn for_backend(state: &State, id: BackendId, untried: &[String]) -> Option<VisitPlan> {
        let (service, backend) =
            state.backend(id).filter(|(service, backend)| service.weight(backend) > 0)?;
        let config = &service.config;
        let is_counted_at_first_vip = service.is_further && config.mode.is_proxied();
        if is_counted_at_first_vip || has_protocol_check(config, &backend.config) {
            return None;
        }
        let others =
            service.configured_backends().filter(|b| b.verification().is_none() && service.weight(b) > 0);
        let others = others.filter(|b| !untried.contains(&b.config.name));
        Some(VisitPlan {
            own: plan_visit(config, &backend.config),
            others: others.filter_map(|b| plan_visit(config, &b.config)).take(MAX_OTHER_BACKENDS).collect(),
        })
    }

    /// Returns the comparison, and a description that continues a sentence about the backend.
    pub(super) async fn visit_and_compare(self, prober: &NetworkProber) -> (Comparison, String) {
        let Some(own) = self.own else {
            return (Comparison::Inconclusive, "its service cannot be visited".to_owned());
        };
        let mut visits_of_others = JoinSet::new();
        for visit in self.others {
            let prober = prober.clone();
            visits_of_others.spawn(async move { prober.visit(&visit).await });
        }
        let result = prober.visit(&own).await;
        let others = visits_of_others.join_all().await;
        let subject =
            own.page.map_or("a test connection".to_owned(), |page| format!("a visit of {}", page.path));
        let mut description = format!("{subject} {}", describe(&result));
        if let Some(best) = others.iter().max_by_key(|other| Quality::of(other)) {
            description += &format!(", and on the other backends it {}", describe(best));
        }
        (compare(&result, &others), description)
    }
}

/// Returns whether the health check already makes a real request to a service that is no website.
fn has_protocol_check(service: &Service, backend: &Backend) -> bool {
    let check = &service.health;
    let makes_request = match check.kind {
        CheckType::None | CheckType::Icmp | CheckType::Http | CheckType::Https | CheckType::Site => false,
        CheckType::Tcp | CheckType::Udp => !check.steps.is_empty(),
        _ => true,
    };
    makes_request && backend.checked_port(check) == backend.port && !has_http_responses(service)
}

fn plan_visit(service: &Service, backend: &Backend) -> Option<Visit> {
    if service.protocol == Protocol::Udp {
        return None;
    }
    let no_settings = Http::default();
    let http = service.http.as_ref().unwrap_or(&no_settings);
    let port = if backend.port == 0 { service.port } else { backend.port };
    let own_check = (backend.checked_port(&service.health) == port).then_some(service.health.kind);
    let is_website = service.mode == Mode::Http
        || matches!(own_check, Some(CheckType::Http | CheckType::Https))
        || matches!(service.port, HTTP_PORT | HTTPS_PORT);
    let uses_tls = match own_check {
        _ if has_http_responses(service) || http.tls || http.backend_tls.is_some() => {
            http.backend_tls.is_some()
        }
        Some(CheckType::Http) => http.tls_passthrough,
        Some(CheckType::Https) => true,
        _ => http.tls_passthrough || service.port == HTTPS_PORT,
    };
    let page = is_website.then(|| start_page(service, http, uses_tls));
    let tls_name =
        page.as_ref().filter(|_| uses_tls).map(|page| http.backend_tls_name.as_ref().unwrap_or(&page.host));
    let check = check_target(service, backend);
    Some(Visit {
        address: SocketAddr::new(
            check.address.ip(),
            if check.tunnel.is_some() { service.port } else { port },
        ),
        tunnel: check.tunnel,
        proxy_protocol: http.backend_proxy_protocol,
        tls_name: tls_name.cloned(),
        page,
        timeout: Duration::from_millis(http.response_ms.unwrap_or(DEFAULT_RESPONSE_TIMEOUT_MS).into()),
    })
}

/// Returns the site's first page, as a backend gets it from a client or from the proxy.
fn start_page(service: &Service, http: &Http, uses_tls: bool) -> Page {
    let is_read_by_proxy = has_http_responses(service);
    let is_https = http.tls || uses_tls && !is_read_by_proxy;
    let site_name = http.hosts.first().map(|name| example_host(name));
    let vip = || SocketAddr::new(service.vip, service.port).to_string();
    let host = site_name.or_else(|| service.health.host.clone()).unwrap_or_else(vip);
    let default_port = format!(":{}", if is_https { HTTPS_PORT } else { HTTP_PORT });
    let first_path =
        http.paths.iter().map(|path| path.trim_start_matches('=')).find(|path| path.starts_with('/'));
    let mut page = Page {
        is_https,
        host: host.trim_end_matches(&default_port).to_owned(),
        path: http.backend_path.as_deref().or(first_path).unwrap_or("/").to_owned(),
        ..Page::default()
    };
    if is_read_by_proxy {
        page.headers.push(format!("X-Forwarded-Proto: {}", if is_https { "https" } else { "http" }));
    }
    for (name, value) in http.request_headers.iter().filter_map(|line| split_header(line)) {
        match value {
            "" => {}
            _ if name.eq_ignore_ascii_case("host") => value.clone_into(&mut page.host),
            _ => page.headers.push(format!("{name}: {value}")),
        }
    }
    page
}

/// How well a visit has gone, from worst to best.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Quality {
    Failed,
    Connected,
    Rejected,
    Served,
}

impl Quality {
    fn of(result: &VisitResult) -> Quality {
        match result {
            VisitResult::Status(500..) | VisitResult::RedirectLoop | VisitResult::Failed(_) => {
                Quality::Failed
            }
            VisitResult::Connected => Quality::Connected,
            VisitResult::Status(400..) => Quality::Rejected,
            VisitResult::Status(_) => Quality::Served,
        }
    }
}

/// A login page or a missing start page is no fault if another backend has it too.
fn compare(own: &VisitResult, others: &[VisitResult]) -> Comparison {
    let others = || others.iter().map(Quality::of);
    match Quality::of(own) {
        Quality::Rejected if others().min() == Some(Quality::Served) => Comparison::Rejects,
        Quality::Rejected | Quality::Served => Comparison::AsGood,
        own if others().any(|other| other > own) => Comparison::Fails,
        Quality::Connected => Comparison::AsGood,
        Quality::Failed => Comparison::Inconclusive,
    }
}

fn describe(result: &VisitResult) -> String {
    match result {
        VisitResult::Status(status) => format!("got status {status}"),
        VisitResult::Connected => "was accepted".to_owned(),
        VisitResult::RedirectLoop => "ended in a redirect loop".to_owned(),
        VisitResult::Failed(reason) => format!("failed ({reason})"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn visit_counts_against_a_backend_only_if_the_others_do_better() {
        use VisitResult::{Connected, RedirectLoop, Status};
        let refused = || VisitResult::Failed("connection refused".to_owned());
        for (own, others, expected) in [
            (Status(200), vec![Status(500)], Comparison::AsGood),
            (Status(401), vec![Status(401), Status(200)], Comparison::AsGood),
            (Status(404), vec![], Comparison::AsGood),
            (Connected, vec![Connected], Comparison::AsGood),
            (Status(404), vec![Status(200), Status(302)], Comparison::Rejects),
            (Status(500), vec![Status(500), Status(401)], Comparison::Fails),
            (RedirectLoop, vec![Status(200)], Comparison::Fails),
            (Connected, vec![Status(200)], Comparison::Fails),
            (refused(), vec![Connected], Comparison::Fails),
            (refused(), vec![Status(502)], Comparison::Inconclusive),
        ] {
            assert_eq!(compare(&own, &others), expected, "{own:?} {others:?}");
        }
    }

    /// Returns the URL, the server name and the headers of the visit to a service with these keys.
    fn planned(keys: &str) -> String {
        let text = format!(
            "[[group]]\nname = 'web'\nvips = ['192.0.2.100']\nsnat = ['192.0.2.101']\n\
             [[service]]\nname = 'shop'\ngroup = 'web'\nvip = '192.0.2.100'\n{keys}\n\
             backend = [{{ name = 'be1', address = '192.0.2.11', port = 8000 }}]"
        );
        let service = &komainu_config::document::parse("t", &text).unwrap().document.services[0];
        let Visit { page, tls_name, .. } = plan_visit(service, &service.backends[0]).unwrap();
        let describe =
            |Page { host, path, headers, .. }| format!("{host}{path} {tls_name:?} {}", headers.join(", "));
        page.map(describe).unwrap_or_default().trim_end().to_owned()
    }

    #[test]
    fn visit_has_the_name_path_and_tls_of_the_site() {
        let site = "mode = 'http'\nport = 443\nhttp.tls = true\nhttp.hosts = ['*.shop.example']\nhttp.paths = ['/app']";
        assert_eq!(planned(site), "www.shop.example/app None X-Forwarded-Proto: https");
        let rewritten = format!("{site}\nhttp.backend_tls = 'unverified'\nhttp.backend_path = '/'");
        assert_eq!(
            planned(&rewritten),
            "www.shop.example/ Some(\"www.shop.example\") X-Forwarded-Proto: https"
        );
        assert_eq!(planned("mode = 'nat'\nport = 80"), "192.0.2.100/ None");
        let checked = "mode = 'nat'\nport = 8443\nhealth = { type = 'https', host = 'shop.example' }";
        assert_eq!(planned(checked), "shop.example/ Some(\"shop.example\")");
        // The check of a database may be a web server on another port.
        assert_eq!(planned("mode = 'nat'\nport = 5432\nhealth = { type = 'http', port = 8008 }"), "");
    }
}
