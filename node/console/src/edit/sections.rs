//! The tabs and sections of the forms, and the place of each field of a service.

use komainu_proto::keys::TCP_KEYS;

use super::visibility::VisibleWhen;

/// A titled group of fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FormSection {
    General,
    Certificate,
    Paths,
    Responses,
    Headers,
    Algorithm,
    Persistence,
    Backends,
    HealthCheck,
    AdvancedHealthCheck,
    TrackedCheck,
    AdvancedTrackedCheck,
    ClientTls,
    BackendTls,
    AcmeAccount,
    Networks,
    RateLimits,
    Login,
    ClientCertificates,
    TrustedProxies,
    Limits,
    Advanced,
}

/// Whether a section shows its fields at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Display {
    Expanded,
    Collapsed,
}

/// A tab of a form. A form has only the tabs in which it has fields.
pub(super) struct FormTab {
    /// The name of the tab in the page and in the field `tab`.
    pub(super) id: &'static str,
    pub(super) title: &'static str,
    pub(super) visible_when: VisibleWhen,
    /// The sections, each with its title and its visibility condition.
    pub(super) sections: &'static [(FormSection, &'static str, VisibleWhen, Display)],
}

/// All tabs in page order.
pub(super) const TABS: [FormTab; 8] = {
    use Display::{Collapsed, Expanded};
    use FormSection::*;
    use VisibleWhen::{Acme, Always, Http, Https, Proxy, Tls};
    [
        FormTab {
            id: "basics",
            title: "Basics",
            visible_when: Always,
            sections: &[(Certificate, "Certificate", Https, Expanded), (General, "", Always, Expanded)],
        },
        FormTab {
            id: "routing",
            title: "Routing",
            visible_when: Http,
            sections: &[
                (Paths, "Paths", Always, Expanded),
                (Responses, "Redirects and fixed responses", Always, Collapsed),
                (Headers, "Headers and compression", Always, Collapsed),
            ],
        },
        FormTab {
            id: "balancing",
            title: "Load balancing",
            visible_when: Always,
            sections: &[
                (Algorithm, "Algorithm and sticky sessions", Always, Expanded),
                (Persistence, "More persistence settings", Always, Collapsed),
                (Backends, "Backends from DNS, slow start and failures", Always, Collapsed),
            ],
        },
        FormTab {
            id: "health",
            title: "Health check",
            visible_when: Always,
            sections: &[
                (HealthCheck, "", Always, Expanded),
                (AdvancedHealthCheck, "More health check settings", Always, Collapsed),
            ],
        },
        FormTab {
            id: "tracking",
            title: "Tracked check",
            visible_when: Always,
            sections: &[
                (TrackedCheck, "", Always, Expanded),
                (AdvancedTrackedCheck, "More tracked check settings", Always, Collapsed),
            ],
        },
        FormTab {
            id: "tls",
            title: "TLS",
            visible_when: Proxy,
            sections: &[
                (ClientTls, "Connections from clients", Always, Expanded),
                (BackendTls, "Connections to the backends", Always, Expanded),
                (AcmeAccount, "Another CA for automatic certificates", Acme, Collapsed),
            ],
        },
        FormTab {
            id: "access",
            title: "Access control",
            visible_when: Always,
            sections: &[
                (Networks, "Networks", Always, Expanded),
                (RateLimits, "Rate limits", Always, Collapsed),
                (Login, "Passwords and single sign-on", Http, Collapsed),
                (ClientCertificates, "Client certificates (mTLS)", Tls, Collapsed),
                (TrustedProxies, "CDNs and trusted proxies", Proxy, Collapsed),
            ],
        },
        FormTab {
            id: "advanced",
            title: "Advanced",
            visible_when: Always,
            sections: &[(Limits, "Timeouts and limits", Always, Expanded), (Advanced, "", Always, Expanded)],
        },
    ]
};

/// Returns the section and the visibility condition of a field in the service form. A key that is
/// not named here is an advanced setting.
pub(super) fn form_section_and_visibility(name: &str) -> (FormSection, VisibleWhen) {
    match name.split_once('.').unwrap_or(("", name)) {
        ("", name) => place_service_field(name),
        ("health", key) => place_health_field(key),
        ("http", key) => place_proxy_field(key),
        ("acme", "terms") => (FormSection::Certificate, VisibleWhen::Acme),
        ("acme", _) => (FormSection::AcmeAccount, VisibleWhen::Acme),
        ("user", _) => (FormSection::Login, VisibleWhen::Http),
        _ => (FormSection::Advanced, VisibleWhen::Always),
    }
}

fn place_service_field(name: &str) -> (FormSection, VisibleWhen) {
    use FormSection::*;
    use VisibleWhen::*;
    match name {
        "name" | "description" | "vip" | "vips" | "group" | "port" | "mode" | "backend" => (General, Always),
        "protocol" => (General, Layer4),
        "snat" => (General, Nat),
        "encapsulation" => (General, Tunnel),
        "chain_file" | "key_file" | "pfx_password" => (Certificate, Https),
        "scheduler" | "persistence_ms" => (Algorithm, Always),
        "failback" => (Algorithm, ActiveBackup),
        "persistence_with" | "persistence_prefix" | "persistence_prefix6" => (Persistence, Always),
        "backend_dns" | "backend_dns_max" | "expected_backends" | "slow_start_ms" | "dead_backend" => {
            (Backends, Always)
        }
        "passive_checks" | "fail_open" => (AdvancedHealthCheck, Always),
        "allow" | "deny" => (Networks, Always),
        "client_rate" | "no_limit_from" => (RateLimits, Always),
        "tcp_idle_ms" => (Limits, Tcp),
        "udp_idle_ms" => (Limits, Udp),
        "track_connections" => (Advanced, Layer4),
        "udp_flows" => (Advanced, Udp),
        _ => (Advanced, Always),
    }
}

fn place_health_field(key: &str) -> (FormSection, VisibleWhen) {
    use FormSection::{AdvancedHealthCheck, HealthCheck};
    use VisibleWhen::*;
    match key {
        "type" => (HealthCheck, Always),
        "path" => (HealthCheck, HttpCheck),
        "host" => (HealthCheck, CheckWithHost),
        "role" => (HealthCheck, DatabaseCheck),
        "script" | "args" => (HealthCheck, ScriptCheck),
        "tls_verify" => (AdvancedHealthCheck, TlsCheck),
        "tls" => (AdvancedHealthCheck, CheckWithTlsOption),
        "steps" => (AdvancedHealthCheck, CheckWithSteps),
        "user" | "password" => (AdvancedHealthCheck, CheckWithLogin),
        "database" => (AdvancedHealthCheck, SqlCheck),
        "method" | "headers" | "body" | "expect_status" | "expect_body" | "expect_body_regex" => {
            (AdvancedHealthCheck, HttpCheck)
        }
        _ => (AdvancedHealthCheck, Always),
    }
}

fn place_proxy_field(key: &str) -> (FormSection, VisibleWhen) {
    use FormSection::*;
    let section = match key {
        "acme" => return (Certificate, VisibleWhen::Https),
        "tls_profile" => return (ClientTls, VisibleWhen::Tls),
        "client_ca" | "client_crl" => return (ClientCertificates, VisibleWhen::Tls),
        _ if key.starts_with("client_certificate_") => return (ClientCertificates, VisibleWhen::Https),
        "hosts" => General,
        "paths" | "paths_ignore_case" | "backend_path" | "match_headers" => Paths,
        "redirect_to" | "redirects" | "responses" | "sorry_page" | "rewrite_redirects" => Responses,
        "request_headers" | "response_headers" | "compression" => Headers,
        "cookie" | "sticky_by" => Algorithm,
        "tls" | "redirect_from" | "tls_passthrough" => ClientTls,
        _ if key.starts_with("backend_") => BackendTls,
        "users" | "auth_url" | "no_login_from" => Login,
        "request_limits" | "client_requests" => RateLimits,
        "forwarded_from" | "forwarded_only" | "proxy_protocol_from" => TrustedProxies,
        "max_connections" | "drop_abandoned" | "max_body_bytes" | "retries" => Limits,
        _ if key.ends_with("_ms") => Limits,
        _ => Advanced,
    };
    // A key that exists in both proxy modes, `tcp` and `http`, has one form field for both.
    (section, if TCP_KEYS.contains(&key) { VisibleWhen::Proxy } else { VisibleWhen::Http })
}
