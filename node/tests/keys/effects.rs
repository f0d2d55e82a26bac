//! Every key, in every mode, has an effect, causes a warning or is rejected.
//!
//! The effect is observed in the forwarding plan and in HAProxy's configuration and files. A key that
//! only acts over time or against a backend must be listed in [`is_read_at_run_time`].

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use komainu_config::ignored_keys::ignored_key_warnings;
use komainu_http::proxy::files::HaproxyAuxiliaryFiles;
use komainu_http::proxy::model::HaproxyConfigModel;
use komainu_http::proxy::{config, servers};
use komainu_packet::plan;
use komainu_proto::domain::{CheckType, Document, Health, Mode, Protocol, Service};
use komainu_proto::keys::{KEYS, Key, ValueKind};
use komainu_runtime::forwarding::planner;
use komainu_state::{Certificate, Change, Command, State};

use super::{Case, Setting};

const CERTIFICATE: &str = "'-----BEGIN CERTIFICATE-----'";
const DUAL_STACK: Setting<'_> = ("service.vips", "['192.0.2.100', '2001:db8::100']");
const PERSISTENCE: Setting<'_> = ("service.persistence_ms", "5000");
const PREFER: Setting<'_> = ("group.prefer", "'lb1'");
const ROUTED: Setting<'_> = ("group.announce", "'route'");
const TRACK: Setting<'_> = ("group.track", "[{ port = 80 }]");
const TLS: Setting<'_> = ("service.http.tls", "true");
const BACKEND_TLS: Setting<'_> = ("service.http.backend_tls", "'verified'");
const BACKEND_NAME: Setting<'_> = ("service.http.backend_tls_name", "'app.example'");
const HOSTS: Setting<'_> = ("service.http.hosts", "['app.example']");

/// Returns the settings without which a key is always rejected.
fn prerequisites(path: &str) -> &'static [Setting<'static>] {
    match path {
        "group.preempt" => &[PREFER],
        "group.preempt_delay_ms" => &[PREFER, ("group.preempt", "true")],
        "group.all_active" | "group.withdraw_when_down" => &[ROUTED],
        "group.track.name" | "group.track.address" | "group.track_required" | "group.track_primary" => {
            &[TRACK]
        }
        "group.subnets" => &[("group.local", "true")],
        "service.hash_by" => &[("service.scheduler", "'source_ip'")],
        "service.no_limit_from" => &[("service.client_rate", "5")],
        "service.failback" => &[("service.scheduler", "'active_backup'")],
        "service.persistence_prefix" => &[PERSISTENCE],
        "service.persistence_prefix6" => &[PERSISTENCE, DUAL_STACK],
        "service.backend_dns_max" => &[("service.backend_dns", "'app.example:80'")],
        "service.backend.addresses" => &[DUAL_STACK],
        "service.http.redirect_from" | "service.http.client_ca" | "service.http.tls_profile" => &[TLS],
        "service.http.client_crl"
        | "service.http.client_certificate_optional"
        | "service.http.client_certificate_header" => &[TLS, ("service.http.client_ca", CERTIFICATE)],
        "service.http.backend_tls_name" => &[("service.http.backend_tls", "'unverified'")],
        "service.http.backend_tls_ca" => &[BACKEND_TLS, BACKEND_NAME],
        "service.http.paths_ignore_case" => &[("service.http.paths", "['/app']")],
        "service.http.no_login_from" => &[("service.http.auth_url", "'http://192.0.2.9/app'")],
        "service.http.forwarded_only" => &[("service.http.forwarded_from", "['198.51.100.0/24']")],
        "service.http.drop_abandoned" => &[("service.http.max_connections", "10")],
        "service.http.tls_passthrough" => &[HOSTS],
        "service.http.acme" => &[TLS, HOSTS],
        "group.console_host" => &[("group.local_ports", "['tcp/7803']")],
        _ => &[],
    }
}

/// Returns values to try for a key, as TOML.
fn example_values(key: &Key) -> Vec<String> {
    let example = match (key.name, key.kind) {
        (_, ValueKind::Keyword(choices)) => {
            return choices.iter().map(|(word, _)| format!("'{word}'")).collect();
        }
        (_, ValueKind::Number) => {
            let range = key.range.clone().unwrap_or(81..=82);
            // Either end of a range can be invalid beside the defaults of other keys.
            return vec![range.start().to_string(), range.end().to_string()];
        }
        (_, ValueKind::Boolean) => return vec!["true".to_owned(), "false".to_owned()],
        (_, ValueKind::StatusRange) => "204",
        ("vips", _) => DUAL_STACK.1,
        ("snat" | "inside_vips", _) => "['192.0.2.102']",
        ("gateways", _) => "['192.0.2.1']",
        ("local_ports", _) => "['tcp/22']",
        ("subnets", _) => "['192.0.2.0/24']",
        ("track", _) => TRACK.1,
        ("address", _) => "'192.0.2.13'",
        ("addresses", _) => "['192.0.2.11', '2001:db8::11']",
        ("backend", _) => "[{ name = 'be3', address = '192.0.2.13', port = 80 }]",
        ("backend_dns", _) => "'app.example:80'",
        ("hosts", _) => HOSTS.1,
        ("path" | "backend_path", _) => "'/app'",
        ("paths", _) => "['/app']",
        ("redirects", _) => "['/old /new']",
        ("responses", _) => "['/robots.txt 200 text']",
        ("request_limits", _) => "['200 per 10s']",
        ("steps", _) => "['send ping', 'expect pong']",
        ("auth_url" | "redirect_to", _) => "'http://192.0.2.9/app'",
        ("backend_tls_ca" | "client_ca", _) => CERTIFICATE,
        ("client_crl", _) => "'-----BEGIN X509 CRL-----'",
        ("users", _) => "['anna:$1$salt$aaaaaaaaaaaaaaaaaaaaaa']",
        ("sticky_by", _) => return vec!["'cookie:A'".to_owned(), "'rdp_token'".to_owned()],
        ("client_certificate_header", _) => "'X-Client-Cert'",
        ("haproxy", _) => "['http-request deny']",
        (_, ValueKind::WordList) => "['198.51.100.0/24']",
        (_, ValueKind::LineList) => "['X-Example: 1']",
        _ => "'example'",
    };
    vec![example.to_owned()]
}

/// Returns whether the health checks or a controller read a key of this service. The system tests of
/// those components show the effects.
fn is_read_at_run_time(key: &Key, service: &Service) -> bool {
    use CheckType::{
        Dns, Greeting, Grpc, Http, Https, Icmp, Ldap, Mysql, Postgresql, Redis, Script, Site, Tcp, Udp,
    };
    let (check, tls) = (service.health.kind, service.health.tls);
    match (key.table, key.name) {
        ("service.health", name) => match name {
            "type" => true,
            "interval_ms" | "timeout_ms" | "rise" | "fall" => check != CheckType::None,
            "port" => !matches!(check, Icmp | CheckType::None),
            "path" | "method" | "headers" | "body" => matches!(check, Http | Https | Site),
            "expect_status" | "expect_body" | "expect_body_regex" => matches!(check, Http | Https | Site),
            "host" => tls || matches!(check, Http | Https | Dns | Grpc | Script | Site),
            "tls_verify" => tls || check == Https,
            "tls" => matches!(check, Tcp | Greeting | Mysql | Postgresql | Redis | Ldap),
            "steps" => matches!(check, Tcp | Udp),
            "user" | "password" => matches!(check, Mysql | Postgresql | Redis | Ldap | Script),
            "database" => matches!(check, Mysql | Postgresql | Script),
            "role" => matches!(check, Mysql | Postgresql | Redis | Script),
            "script" | "args" => check == Script,
            _ => false,
        },
        // The console and `service show` display it.
        ("service", "description") => true,
        // The state machine matches the next configuration by these names.
        (_, "internal_name") => true,
        // The director, the routing daemon and the readiness checks.
        (
            "group",
            "prefer" | "preempt" | "preempt_delay_ms" | "announce" | "withdraw_when_down" | "track",
        ) => true,
        ("group", "failover_delay_ms") => true,
        ("group", "track_required" | "track_primary") | ("group.track", "name" | "address") => true,
        ("service.backend", "health_port") => !matches!(check, Icmp | CheckType::None),
        // The replicated state machine, as time passes and backends change.
        ("service", "slow_start_ms" | "failback" | "expected_backends") => true,
        ("service", "backend_dns" | "backend_dns_max") | ("service.backend", "dns_name") => true,
        ("service", "passive_checks") => true,
        // The ACME task.
        ("service.http", "acme") | ("group", "console_host") => true,
        ("service", "fail_open") => check != CheckType::None,
        // The supervisor of the proxy closes the sessions.
        ("service", "dead_backend") => service.mode.is_proxied(),
        _ => false,
    }
}

/// Applies a configuration to a new cluster with a certificate, and marks all backends as up.
fn activate(document: &Document) -> Option<State> {
    let mut state = State::default();
    let (name, issuer, sealed) = Default::default();
    let hosts = Vec::new();
    state.certificates.push(Arc::new(Certificate {
        name,
        hosts,
        not_after_ms: 0,
        issuer,
        stands_in: false,
        sealed,
    }));
    let change = Change::Apply { document: document.clone(), if_revision: None, confirm_within_ms: None };
    state.apply(1, &Command::from_leader(0, change)).ok()?;
    let backends = state.services.iter_mut().flat_map(|service| &mut Arc::make_mut(service).backends);
    backends.for_each(|backend| backend.health = Health::Up);
    Some(state)
}

/// Returns what the data path and the proxy are given.
fn behaviour(state: &State) -> (plan::ForwardingPlan, String) {
    let mut plan = planner::build_forwarding_plan(state).forwarding_plan;
    // The data path reads only the settings of a service's own protocol, and always tracks NAT.
    for service in &mut plan.services {
        service.track_tcp |= service.mode == plan::Mode::Nat;
        match service.protocol {
            plan::Protocol::Tcp => (service.track_udp, service.udp_idle_timeout) = (false, Duration::ZERO),
            plan::Protocol::Udp => (service.track_tcp, service.tcp_idle_timeout) = (false, Duration::ZERO),
        }
    }
    let model = HaproxyConfigModel::from_state(state);
    let files = HaproxyAuxiliaryFiles::new(&model, &[], None, &Default::default(), &Vec::new()).unwrap();
    let paths = files.config_paths(None, model.listeners.keys().map(|at| (at.to_string(), None)));
    (plan, with_file_contents(&config::render(&model, &paths, &servers::servers_from_state(state))))
}

/// Replaces the path of each in-memory file with its content, except for the random private key.
fn with_file_contents(text: &str) -> String {
    let mut parts = text.split("/proc/self/fd/");
    let start = parts.next().unwrap().to_owned();
    parts.fold(start, |text, part| {
        let rest = part.trim_start_matches(|c: char| c.is_ascii_digit());
        let content =
            std::fs::read_to_string(format!("/proc/self/fd/{}", &part[..part.len() - rest.len()])).unwrap();
        text + &with_file_contents(if content.contains("PRIVATE KEY") { "" } else { &content }) + rest
    })
}

/// Returns whether the key has an effect in this case. A key that has no effect, and causes a
/// warning, is added to `ignored`.
///
/// # Errors
/// The key has neither an effect nor a warning, or is reported as ignored although it has an effect.
fn try_key(case: Case, key: &Key, ignored: &mut BTreeSet<String>) -> Result<bool, &'static str> {
    let path = key.path();
    let Some(without) = case.with(prerequisites(&path)) else { return Ok(false) };
    let Some(active) = activate(&without) else { return Ok(false) };
    let before = behaviour(&active);
    let mut outcome = Ok(false);
    for value in example_values(key) {
        let settings = [prerequisites(&path), &[(path.as_str(), value.as_str())][..]].concat();
        let Some(with) = case.with(&settings).filter(|with| *with != without) else { continue };
        let Some(state) = activate(&with) else { continue };
        let has_effect = behaviour(&state) != before || is_read_at_run_time(key, &with.services[0]);
        match (ignored_key_warnings(&with) == ignored_key_warnings(&without), has_effect) {
            (true, true) => {
                assert_eq!(behaviour(&active), before, "{case:?}: the comparison must be repeatable");
                return Ok(true);
            }
            (true, false) => outcome = Err("is ignored without a warning"),
            (false, true) => return Err("has an effect, but is reported as ignored"),
            (false, false) => _ = ignored.insert(path.clone()),
        }
    }
    outcome
}

#[test]
fn every_key_has_an_effect_or_is_reported_in_every_mode() {
    let (mut faults, mut ignored) = (Vec::new(), BTreeSet::new());
    // A required key identifies its group, service or backend, and cannot be left out. The cases have only one
    // service, so `affinity::shared` in the system tests covers `persistence_with`. A group with
    // `managed_by` has no service in the file, so the in-process tests cover that key.
    for key in KEYS.iter().filter(|key| {
        !key.required && !matches!(key.name, "persistence_with" | "managed_by" | "manager_settings")
    }) {
        let mut has_effect = false;
        let checks = if matches!(key.table, "service.health" | "service.backend") {
            CheckType::ALL
        } else {
            &[CheckType::Tcp]
        };
        for (&mode, &protocol) in
            Mode::ALL.iter().flat_map(|mode| Protocol::ALL.iter().map(move |p| (mode, p)))
        {
            // The protocol of a service does not change its health check.
            for &check in if protocol == Protocol::Tcp { checks } else { &checks[..1] } {
                match try_key(Case { mode, protocol, check }, key, &mut ignored) {
                    Ok(effect) => has_effect |= effect,
                    Err(fault) => {
                        faults.push(format!("{} {fault}: {mode}, {protocol}, check {check}", key.path()))
                    }
                }
            }
        }
        if !has_effect {
            faults.push(format!(
                "{} never has an effect; does it need an example or a prerequisite?",
                key.path()
            ));
        }
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
    // The comparison must be able to find a key without an effect, in the data path and in the proxy.
    assert!(
        ignored.contains("service.udp_idle_ms") && ignored.contains("service.tcp_idle_ms"),
        "{ignored:?}"
    );
}

#[test]
fn ignored_keys_cause_warnings_and_former_defaults_do_not() {
    let case = Case { mode: Mode::Http, protocol: Protocol::Tcp, check: CheckType::Tcp };
    let track = ("group.track", "[{ port = 80, path = '/up' }]");
    let old =
        case.with(&[track, ("service.udp_flows", "'hash'"), ("service.tcp_idle_ms", "900000")]).unwrap();
    let expected = [r#"group[0] "front".track[0] "tcp/80".path"#, r#"service[0] "app".udp_flows"#];
    let warnings = ignored_key_warnings(&old);
    assert_eq!(Vec::from_iter(warnings.iter().map(|warning| warning.path.as_str())), expected);
}
