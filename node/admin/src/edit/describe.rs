//! One-line descriptions of a service's health check, TLS settings and access control.

use komainu_health::probe::site::has_no_expectation;
use komainu_proto::dead_backend::BROKEN_BACKEND_GRACE_TIME;
use komainu_proto::domain::{CheckType, DeadBackend, HealthCheck, Http, Service};
use komainu_view::render::time::format_duration;

/// The maximum number of networks that a description lists from `allow` or `deny`. A longer list is
/// shown as a count.
const MAX_LISTED_ACL_NETWORKS: usize = 4;

/// Describes a health check, such as
/// `http GET /healthz, expects status 200-399, every 1 s, timeout 2 s, rise 2, fall 3`.
pub fn describe_check(check: &HealthCheck) -> String {
    if check.kind == CheckType::None {
        return "none".to_owned();
    }
    let is_http = check.kind.is_http();
    let mut request = check.kind.to_string();
    if is_http {
        request += &format!(" {} {}", check.method.as_deref().unwrap_or("GET"), check.path);
    }
    if let Some(script) = &check.script {
        request += &format!(" {script}");
    }
    if check.tls {
        request += " over TLS";
    }
    if let Some(port) = check.port {
        request += &format!(" on port {port}");
    }
    let mut parts = vec![request];
    parts.extend(check.host.as_ref().map(|host| format!("host {host}")));
    if is_http {
        parts.push(match check.expect_status {
            _ if check.kind == CheckType::Site && has_no_expectation(check) => {
                "expects a page, a login or 404".to_owned()
            }
            (lowest, highest) if lowest == highest => format!("expects status {lowest}"),
            (lowest, highest) => format!("expects status {lowest}-{highest}"),
        });
        if check.expect_body.is_some() || check.expect_body_regex.is_some() {
            parts.push("checks the body".to_owned());
        }
    }
    if !check.steps.is_empty() {
        parts.push(format_count(check.steps.len(), "send/expect step"));
    }
    parts.extend(check.user.as_ref().map(|user| format!("user {user}")));
    parts.extend(check.role.map(|role| format!("expects a {role}")));
    if check.tls_verify {
        parts.push("verifies the certificate".to_owned());
    }
    parts.push(format!("every {}", format_exact_duration(check.interval_ms)));
    parts.push(format!("timeout {}", format_exact_duration(check.timeout_ms)));
    parts.push(format!("rise {}, fall {}", check.rise, check.fall));
    parts.join(", ")
}

/// Describes what happens to the open connections of a backend that fails its check.
pub fn describe_dead_backend(service: &Service) -> String {
    let names: Vec<&str> = service.dead_backend_rules().into_iter().map(|rule| rule.as_str()).collect();
    let origin = if service.dead_backend == DeadBackend::Auto { "auto: " } else { "" };
    format!("{} (dead_backend = {origin}{})", describe_dead_backend_effect(service), names.join(" or "))
}

/// Like [`describe_dead_backend`], but without the key and its value.
pub fn describe_dead_backend_effect(service: &Service) -> String {
    let rules: Vec<DeadBackend> = service.dead_backend_rules().into_iter().collect();
    let effect = match rules[..] {
        [DeadBackend::KeepIfReachable] => "keeps its open connections while its host responds",
        [DeadBackend::Keep] => "keeps its open connections",
        [DeadBackend::Rehash] => "its open connections move to another backend",
        [DeadBackend::Reset] => "its open connections are reset",
        _ => "keeps its open connections while its host responds, unless it is checked on another port",
    };
    let mut text = effect.to_owned();
    let keeps = rules.contains(&DeadBackend::KeepIfReachable);
    if keeps && service.disconnects_replaced_backends() {
        text += " and no other backend takes its role";
    }
    if keeps && service.disconnects_broken_backends() {
        text += &format!(
            ", but only its transfers once it is broken for {} s",
            BROKEN_BACKEND_GRACE_TIME.as_secs()
        );
    }
    text
}

/// Describes how a service in mode `http` or `tcp` uses TLS with clients and with backends.
pub fn describe_tls(http: &Http) -> String {
    let clients = match (http.tls, http.tls_passthrough) {
        (_, true) => "passthrough",
        (true, false) => "terminated",
        (false, false) => "off",
    };
    let mut parts = vec![clients.to_owned()];
    parts.extend(http.tls_profile.map(|profile| format!("profile {profile}")));
    if http.client_ca.is_some() {
        parts.push("client certificates required".to_owned());
    }
    parts.extend(http.redirect_from.map(|port| format!("redirect from port {port}")));
    parts.extend(http.backend_tls.map(|mode| format!("{mode} TLS to backends")));
    parts.join(", ")
}

/// Describes what keeps a client on its backend, such as `cookie SERVER`, or returns `none`.
pub fn describe_stickiness(service: &Service) -> String {
    let mut parts = Vec::new();
    let http = service.http.as_ref();
    parts.extend(http.and_then(|http| http.cookie.as_ref()).map(|name| format!("cookie {name}")));
    let content = http.and_then(|http| http.sticky_by.as_deref());
    match service.persistence_ms {
        Some(ms) => {
            parts.push(format!("{} for {}", content.unwrap_or("source IP"), format_duration(ms.into())))
        }
        None => parts.extend(content.map(str::to_owned)),
    }
    parts.extend(service.persistence_with.as_ref().map(|other| format!("shared with {other}")));
    if service.has_source_ip_scheduler() {
        parts.push("source IP hash".to_owned());
    }
    if parts.is_empty() { "none".to_owned() } else { parts.join(", ") }
}

/// Describes who may use a service, or returns `None` if everyone may. It names no user and no URL,
/// so every role can see it.
pub fn describe_access(service: &Service) -> Option<String> {
    let mut parts = Vec::new();
    for (verb, networks) in [("allows", &service.allow), ("denies", &service.deny)] {
        match networks.len() {
            0 => {}
            1..=MAX_LISTED_ACL_NETWORKS => {
                let names: Vec<String> = networks.iter().map(ToString::to_string).collect();
                parts.push(format!("{verb} {}", names.join(", ")));
            }
            count => parts.push(format!("{verb} {count} networks")),
        }
    }
    parts.extend(service.client_rate.map(|rate| format!("rate limit of {rate} a second per client")));
    if let Some(http) = &service.http {
        if http.forwarded_only {
            parts.push("only through trusted proxies".to_owned());
        }
        parts.extend(http.request_limits.iter().map(|entry| format!("request limit {entry}")));
        let at_once = |most: u32| format!("{} at once per client", format_count(most as usize, "request"));
        parts.extend(http.client_requests.map(at_once));
        if !http.users.is_empty() {
            parts.push(format!("basic authentication with {}", format_count(http.users.len(), "user")));
        }
        parts.extend(http.auth_url.as_ref().map(|_| "forward authentication".to_owned()));
        parts.extend(http.client_ca.as_ref().map(|_| "client certificates".to_owned()));
    }
    (!parts.is_empty()).then(|| parts.join("; "))
}

fn format_count(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

fn format_exact_duration(ms: u32) -> String {
    if ms.is_multiple_of(1000) { format!("{} s", ms / 1000) } else { format!("{ms} ms") }
}
