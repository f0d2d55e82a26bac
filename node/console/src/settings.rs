//! Summaries of a service's settings for the overview and the service page.

use komainu_admin::edit::{
    describe_access, describe_check, describe_dead_backend_effect, describe_stickiness, describe_tls,
};
use komainu_proto::admin::ServiceStatus;
use komainu_proto::domain::{HealthCheck, Http, Mode, Service};
use komainu_proto::host_pattern::host_matches;

/// The maximum number of host names or paths that a summary lists.
const MAX_LISTED_HOSTS_OR_PATHS: usize = 8;

/// Returns the name by which visitors know a service: its first host name and path, or else its own name.
pub(super) fn site_label(service: &ServiceStatus) -> String {
    let path: &str = service.paths.first().map_or("", String::as_str);
    service.hosts.first().map_or_else(|| service.name.clone(), |host| format!("{host}{path}"))
}

/// Describes the routing of a service in mode `http`: its scheme, host names and paths. In other
/// modes, the text describes only the TLS settings. It is empty if such a service does not use TLS.
pub(super) fn describe_routing(service: &Service) -> String {
    if service.mode != Mode::Http {
        let with_tls = service.http.as_ref().filter(|tcp| tcp.tls || tcp.backend_tls.is_some());
        return with_tls.map(|tcp| format!("TLS: {}", describe_tls(tcp))).unwrap_or_default();
    }
    let default = Http::default();
    let http = service.http.as_ref().unwrap_or(&default);
    let scheme = match (http.tls, http.tls_passthrough) {
        (true, _) => "HTTPS",
        (_, true) => "TLS passthrough",
        _ => "HTTP",
    };
    let hosts = if http.hosts.is_empty() {
        "any host".to_owned()
    } else {
        format_truncated_list(&http.hosts, MAX_LISTED_HOSTS_OR_PATHS)
    };
    let paths = if http.paths.is_empty() {
        String::new()
    } else {
        format!(", paths {}", format_truncated_list(&http.paths, MAX_LISTED_HOSTS_OR_PATHS))
    };
    format!("{scheme} for {hosts}{paths}")
}

/// Returns the main settings of a service as labels and values.
pub(super) fn summarize_settings(service: &Service) -> Vec<(&'static str, String)> {
    let mut facts = Vec::new();
    facts.extend(service.description.clone().map(|text| ("Description", text)));
    if service.mode == Mode::Http {
        let http = service.http.clone().unwrap_or_default();
        let or = |entries: &[String], all: &str| {
            if entries.is_empty() { all.to_owned() } else { entries.join(", ") }
        };
        let tls = describe_tls(&http);
        facts.extend([
            ("Host names", or(&http.hosts, "any")),
            ("Paths", or(&http.paths, "all")),
            ("TLS", tls),
        ]);
        facts.extend(http.acme.then(|| ("Certificate", "automatic (ACME)".to_owned())));
        if !http.redirects.is_empty() {
            facts.push(("Redirects", format_truncated_list(&http.redirects, MAX_LISTED_HOSTS_OR_PATHS)));
        }
    } else if service.mode == Mode::Tcp {
        facts.push(("TLS", describe_tls(&service.http.clone().unwrap_or_default())));
    }
    facts.extend(service.backend_dns.clone().map(|name| ("Backends from DNS", name)));
    facts.extend(describe_access(service).map(|access| ("Access control", access)));
    facts.extend([
        ("Sticky sessions", describe_stickiness(service)),
        ("Health check", describe_health_check(service)),
        ("Load-balancing algorithm", service.scheduler.to_string()),
        ("Failed backend", describe_dead_backend_effect(service)),
    ]);
    facts
}

/// Returns whether a service matches the lower-case text `search`. The search covers the service's
/// description, URLs, host names, paths, TLS setting, health check and `backend_dns`.
pub(super) fn matches_search(service: &Service, search: &str) -> bool {
    let contains = |text: &String| text.to_lowercase().contains(search);
    let mut hosts_and_paths = service.http.iter().flat_map(|http| http.hosts.iter().chain(&http.paths));
    let is_tls = service.http.as_ref().is_some_and(Http::clients_use_tls);
    hosts_and_paths.any(contains)
        || service.description.as_ref().is_some_and(contains)
        || matches_url(service, search)
        || (is_tls && matches!(search, "tls" | "https"))
        || (service.health.kind.is_http() && contains(&health_check_path(service)))
        || service.health.host.as_ref().is_some_and(contains)
        || service.backend_dns.as_ref().is_some_and(contains)
}

/// Returns whether a URL's host is one of the service's host names or VIPs. The port and the path
/// are ignored. A URL with a VIP must include a scheme.
fn matches_url(service: &Service, url: &str) -> bool {
    let after_scheme = url.split_once("://").map(|(_, rest)| rest);
    let rest = after_scheme.unwrap_or(url);
    let host = match rest.strip_prefix('[') {
        Some(ipv6) => ipv6.split(']').next(),
        None => rest.split([':', '/', '?', '#']).next(),
    };
    let host = host.unwrap_or_default();
    let mut names = service.http.iter().flat_map(|http| &http.hosts);
    names.any(|name| host_matches(name, host))
        || (after_scheme.is_some() && service.addresses().iter().any(|vip| vip.to_string() == host))
}

/// Describes a service's health check. The text is safe to show to users of any role.
pub(super) fn describe_health_check(service: &Service) -> String {
    describe_check(&HealthCheck { path: health_check_path(service), ..service.health.clone() })
}

/// Returns the path of the health check without its query, which may contain a token.
fn health_check_path(service: &Service) -> String {
    service.health.path.split('?').next().unwrap_or_default().to_owned()
}

/// Joins the first `limit` entries, and counts the rest.
pub(super) fn format_truncated_list(entries: &[String], limit: usize) -> String {
    match entries.split_at_checked(limit) {
        Some((first, rest)) if !rest.is_empty() => format!("{} and {} more", first.join(", "), rest.len()),
        _ => entries.join(", "),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_of_a_tcp_service_mentions_tls_only_if_it_is_used() {
        let service = |tls| Service {
            mode: Mode::Tcp,
            http: Some(Http { tls, ..Http::default() }),
            ..Service::default()
        };
        assert_eq!(describe_routing(&service(true)), "TLS: terminated");
        assert_eq!(describe_routing(&service(false)), "");
    }

    #[test]
    fn search_finds_a_service_by_its_url() {
        let hosts = vec!["blog.example".to_owned(), "*.shop.example".to_owned()];
        let service = Service {
            vip: "192.0.2.100".parse().unwrap(),
            mode: Mode::Http,
            http: Some(Http { hosts, ..Http::default() }),
            ..Service::default()
        };
        for (search, expected) in [
            ("https://blog.example/", true),
            ("https://blog.example:8443/posts?page=2", true),
            ("blog.example/posts", true),
            ("https://www.shop.example", true),
            ("http://192.0.2.100/", true),
            ("https://other.example/", false),
            ("192.0.2.100:25", false),
            ("/posts", false),
        ] {
            assert_eq!(matches_search(&service, search), expected, "{search}");
        }
    }
}
