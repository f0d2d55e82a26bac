//! The fields of the forms for groups, services and backends.
//!
//! Most fields are generated from the key tables in [`komainu_proto::keys`], so a new key gets its
//! field, label, help text, range and default without a change here. This file adds the keys that
//! are not in those tables, and decides in which section and for which modes a field is shown.

use std::net::IpAddr;
use std::sync::LazyLock;

use komainu_proto::domain::{
    AdminState, Announce, Backend, BackendProtocol, BackendTls, CheckType, DeadBackend, Encapsulation, Group,
    LocalPort, Mode, Protocol, ReplicationRole, Scheduler, Service, TlsProfile, UdpFlows,
};
use komainu_proto::keys::TCP_KEYS;
use komainu_proto::login::Login;
use komainu_proto::network::Network;
use komainu_proto::password::Password;
use komainu_proto::{backend_keys, group_keys, health_keys, http_keys, service_keys};
use toml::Table;

use super::value::{self, InputKind};
use crate::form::FormFields;

/// The kind of configuration item that a form edits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ConfigItemKind {
    Group,
    Service,
    Backend,
}

impl ConfigItemKind {
    /// Returns the name of the kind in URLs, messages and the configuration.
    pub(super) fn as_str(self) -> &'static str {
        match self {
            ConfigItemKind::Group => "group",
            ConfigItemKind::Service => "service",
            ConfigItemKind::Backend => "backend",
        }
    }

    /// Returns the fields of the form, in the order in which each section shows them.
    pub(super) fn fields(self) -> &'static [FormField] {
        static GROUP_FIELDS: LazyLock<Vec<FormField>> = LazyLock::new(group_fields);
        static SERVICE_FIELDS: LazyLock<Vec<FormField>> = LazyLock::new(service_fields);
        static BACKEND_FIELDS: LazyLock<Vec<FormField>> = LazyLock::new(backend_fields);
        match self {
            ConfigItemKind::Group => &GROUP_FIELDS,
            ConfigItemKind::Service => &SERVICE_FIELDS,
            ConfigItemKind::Backend => &BACKEND_FIELDS,
        }
    }

    pub(super) fn field(self, name: &str) -> Option<&'static FormField> {
        self.fields().iter().find(|field| field.name == name)
    }
}

/// A titled section of a configuration form.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FormSection {
    General,
    Proxy,
    Certificate,
    Backends,
    HealthCheck,
    Advanced,
    AdvancedHealthCheck,
    HttpRouting,
    HttpTls,
    HttpAccess,
    HttpLimits,
}

impl FormSection {
    /// All sections in page order, each with its title, its visibility condition and whether it is
    /// collapsed.
    pub(super) const ALL: [(FormSection, &'static str, VisibleWhen, bool); 11] = [
        (FormSection::General, "General", VisibleWhen::Always, false),
        (FormSection::Proxy, "Proxy", VisibleWhen::Proxy, false),
        (FormSection::Certificate, "Certificate", VisibleWhen::Https, false),
        (FormSection::Backends, "Backend pool", VisibleWhen::Always, false),
        (FormSection::HealthCheck, "Health check", VisibleWhen::Always, false),
        (FormSection::Advanced, "Advanced settings", VisibleWhen::Always, true),
        (FormSection::AdvancedHealthCheck, "More health check settings", VisibleWhen::Always, true),
        (FormSection::HttpRouting, "Sticky sessions, headers and routing", VisibleWhen::Http, true),
        (FormSection::HttpTls, "TLS and backend connections", VisibleWhen::Proxy, true),
        (FormSection::HttpAccess, "Authentication and trusted proxies", VisibleWhen::Proxy, true),
        (FormSection::HttpLimits, "Timeouts and limits", VisibleWhen::Proxy, true),
    ];
}

/// The condition under which a form field is visible. `console.css` hides the field if the
/// condition is not met.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum VisibleWhen {
    Always,
    Http,
    Proxy,
    Tls,
    Https,
    Acme,
    Layer4,
    Nat,
    Tunnel,
    Tcp,
    Udp,
    HttpCheck,
    TlsCheck,
    CheckWithHost,
    CheckWithSteps,
    CheckWithTlsOption,
    CheckWithLogin,
    SqlCheck,
    DatabaseCheck,
    ScriptCheck,
    ActiveBackup,
}

impl VisibleWhen {
    pub(super) fn is_met(self, values: &FormFields) -> bool {
        let (mode, check) = (values.get("mode"), values.get("health.type"));
        let is_proxied = matches!(mode, "http" | "tcp");
        let is_database_check = matches!(check, "mysql" | "postgresql" | "redis");
        match self {
            VisibleWhen::Always => true,
            VisibleWhen::Http => mode == "http",
            VisibleWhen::Proxy => is_proxied,
            VisibleWhen::Tls => is_proxied && values.has("http.tls"),
            VisibleWhen::Https => mode == "http" && values.has("http.tls"),
            VisibleWhen::Acme => VisibleWhen::Https.is_met(values) && values.has("acme.order"),
            VisibleWhen::Layer4 => !is_proxied,
            VisibleWhen::Nat => mode == "nat",
            VisibleWhen::Tunnel => mode == "tunnel",
            VisibleWhen::Tcp => mode == "tcp" || (!is_proxied && values.get("protocol") != "udp"),
            VisibleWhen::Udp => !is_proxied && values.get("protocol") == "udp",
            VisibleWhen::HttpCheck => matches!(check, "http" | "https"),
            VisibleWhen::TlsCheck => check == "https" || values.has("health.tls"),
            VisibleWhen::CheckWithHost => {
                matches!(check, "http" | "https" | "dns" | "grpc") || values.has("health.tls")
            }
            VisibleWhen::CheckWithSteps => matches!(check, "tcp" | "udp"),
            VisibleWhen::CheckWithTlsOption => {
                is_database_check || matches!(check, "tcp" | "ldap" | "greeting")
            }
            VisibleWhen::CheckWithLogin => {
                is_database_check || matches!(check, "tcp" | "udp" | "ldap" | "script")
            }
            VisibleWhen::SqlCheck => matches!(check, "mysql" | "postgresql"),
            VisibleWhen::DatabaseCheck => is_database_check,
            VisibleWhen::ScriptCheck => check == "script",
            VisibleWhen::ActiveBackup => values.get("scheduler") == "active_backup",
        }
    }

    /// Returns the CSS classes that hide an element unless the condition holds.
    pub(super) fn classes(self) -> &'static str {
        match self {
            VisibleWhen::Always => "",
            VisibleWhen::Http => "if-http",
            VisibleWhen::Proxy => "if-proxy",
            VisibleWhen::Tls => "if-proxy if-tls",
            VisibleWhen::Https => "if-http if-tls",
            VisibleWhen::Acme => "if-http if-tls if-acme",
            VisibleWhen::Layer4 => "if-layer4",
            VisibleWhen::Nat => "if-nat",
            VisibleWhen::Tunnel => "if-tunnel",
            VisibleWhen::Tcp => "if-tcp",
            VisibleWhen::Udp => "if-layer4 if-udp",
            VisibleWhen::HttpCheck => "if-http-check",
            VisibleWhen::TlsCheck => "if-tls-check",
            VisibleWhen::CheckWithHost => "if-check-with-host",
            VisibleWhen::CheckWithSteps => "if-check-with-steps",
            VisibleWhen::CheckWithTlsOption => "if-check-with-tls-option",
            VisibleWhen::CheckWithLogin => "if-check-with-login",
            VisibleWhen::SqlCheck => "if-sql-check",
            VisibleWhen::DatabaseCheck => "if-database-check",
            VisibleWhen::ScriptCheck => "if-script-check",
            VisibleWhen::ActiveBackup => "if-active-backup",
        }
    }
}

/// One field of a form.
#[derive(Clone, Debug)]
pub(super) struct FormField {
    /// The name of the input. For a configuration key, it is the key's path, such as `http.hosts`.
    pub(super) name: String,
    pub(super) label: String,
    pub(super) help: String,
    pub(super) input_kind: InputKind,
    /// The text of the default value. It is empty if the key is absent by default.
    pub(super) default: String,
    pub(super) required: bool,
    /// Whether the form field maps to a configuration key of the edited group, service or backend.
    /// The other fields configure a service's VIP group or certificate.
    pub(super) is_key: bool,
    pub(super) section: FormSection,
    pub(super) visible_when: VisibleWhen,
}

impl FormField {
    fn new(name: &str, label: &str, input: InputKind, help: &str) -> FormField {
        FormField {
            name: name.to_owned(),
            label: label.to_owned(),
            help: help.to_owned(),
            input_kind: input,
            default: String::new(),
            required: false,
            is_key: true,
            section: FormSection::General,
            visible_when: VisibleWhen::Always,
        }
    }

    /// Creates the form field for a configuration key from the key's doc comment, type and range.
    fn from_config_key(name: &str, doc: &[&str], input: InputKind, range: Option<&(u64, u64)>) -> FormField {
        let mut lines = doc.iter().map(|line| line.trim()).filter(|line| !line.is_empty());
        let mut label = lines.next().unwrap_or(name).to_owned();
        let mut help = lines.collect::<Vec<_>>().join(" ");
        if let Some((least, most)) = range {
            help += &format!(" Range: {least} to {most}.");
        }
        if name.ends_with("_ms") {
            label += " (ms)";
        }
        let input = match name {
            "http.hosts" => InputKind::WordList,
            "health.body"
            | "http.sorry_page"
            | "http.backend_tls_ca"
            | "http.client_ca"
            | "http.client_crl" => InputKind::Multiline,
            _ => input,
        };
        match input {
            InputKind::WordList => help += " Separate entries with spaces.",
            InputKind::LineList => help += " Enter one per line.",
            _ => {}
        }
        FormField::new(name, &label, input, &help)
    }

    /// Returns `tcp.KEY` for a form field named `http.KEY`, if the setting exists in both mode
    /// `tcp` and mode `http`.
    pub(super) fn tcp_key(&self) -> Option<String> {
        let key = self.name.strip_prefix("http.").filter(|key| TCP_KEYS.contains(key))?;
        Some(format!("tcp.{key}"))
    }

    fn required(self) -> FormField {
        FormField { required: true, ..self }
    }

    fn without_config_key(self) -> FormField {
        FormField { is_key: false, ..self }
    }
}

/// Maps the Rust type of a configuration key to its form control.
trait FormInputType {
    const INPUT_KIND: InputKind;
}

macro_rules! inputs {
    ($($input:expr => $($type:ty),+;)+) => {
        $($(impl FormInputType for $type {
            const INPUT_KIND: InputKind = $input;
        })+)+
    };
}

inputs! {
    InputKind::Checkbox => bool;
    InputKind::Number => u16, u32, u64;
    InputKind::Text => String, Password;
    InputKind::WordList => Vec<IpAddr>, Vec<LocalPort>, Vec<Network>;
    InputKind::LineList => Vec<String>, Vec<Login>;
    InputKind::Select(Self::CHOICES) =>
        Announce, BackendProtocol, BackendTls, DeadBackend, Encapsulation, ReplicationRole, TlsProfile, UdpFlows;
}

impl<T: FormInputType> FormInputType for Option<T> {
    const INPUT_KIND: InputKind = T::INPUT_KIND;
}

/// Expands key declarations from `komainu_proto::keys` to a vector of form fields. Each field name
/// begins with `$prefix`.
macro_rules! declared_fields {
    (
        { $prefix:literal }
        $(
            $(#[doc = $doc:literal])* $(#[serde $serde:tt])*
            $key:ident $(in $least:literal..=$most:literal)?: $type:ty $(= $default:expr)?;
        )*
    ) => {
        vec![$({
            let range: &[(u64, u64)] = &[$(($least, $most))?];
            let name = concat!($prefix, stringify!($key));
            FormField::from_config_key(name, &[$($doc),*], <$type as FormInputType>::INPUT_KIND, range.first())
        }),*]
    };
}

fn name_field() -> FormField {
    FormField::new(
        "name",
        "Name",
        InputKind::Text,
        "Up to 63 letters, digits, hyphens, underscores and dots.",
    )
    .required()
}

fn group_fields() -> Vec<FormField> {
    let vips = "The IPv4 and IPv6 addresses that clients connect to. Do not configure these addresses on any \
         machine's interface.";
    let mut fields = vec![name_field(), FormField::new("vips", "VIPs", InputKind::WordList, vips).required()];
    fields.extend(group_keys!(declared_fields { "" }));
    let track = "Every balancer runs these health checks against itself. The VIP group fails over to a \
                 balancer that passes them. Enter one check per line, such as `{ type = \"http\", port = 80, \
                 path = \"/healthz\" }`.";
    fields.push(FormField::new("track", "Tracked checks", InputKind::TableList, track));
    for field in &mut fields {
        if !matches!(
            field.name.as_str(),
            "name" | "vips" | "snat" | "prefer" | "local" | "local_ports" | "track"
        ) {
            field.section = FormSection::Advanced;
        }
    }
    fill_in_field_defaults(fields, &value::group_table(&Group::default()))
}

fn backend_fields() -> Vec<FormField> {
    let port = "If the service has a port range, leave this field empty to keep the destination port that \
                the client used.";
    let admin = "By default the backend keeps its current state.";
    let mut fields = vec![
        name_field(),
        FormField::new("address", "Address", InputKind::Text, "An IP address or a DNS name."),
        FormField::new("port", "Port", InputKind::Number, port),
        FormField::new("admin", "Administrative state", InputKind::Select(AdminState::CHOICES), admin),
    ];
    fields.extend(backend_keys!(declared_fields { "" }));
    for field in &mut fields {
        if !matches!(field.name.as_str(), "name" | "address" | "port" | "weight" | "backup") {
            field.section = FormSection::Advanced;
        }
    }
    let service = Service { backends: vec![Backend::default()], ..Service::default() };
    let mut defaults = value::backend_tables(&value::service_table(&service)).pop().unwrap_or_default();
    defaults.remove("address");
    fill_in_field_defaults(fields, &defaults)
}

fn service_fields() -> Vec<FormField> {
    use InputKind::{BackendList, Checkbox, Multiline, Number, Select, StatusRange, Text, WordList};
    let vip = "The address that clients connect to. If the address is not in a VIP group yet, a new group is \
               created.";
    let port = "A port, a range such as `10000-20000`, or `all`.";
    let snat = "An unused address from which the balancer connects to the backends. It is added to the VIP's group. \
                Leave it empty if the group already has one.";
    let group = "By default, the service uses the group that contains its VIP. If there is none, a group is \
                 created and named after the service.";
    let scheduler = "The default is `maglev`, or `round_robin` in modes `http` and `tcp`.";
    let backends = "Enter one backend per line: an optional name, the address and port, and an optional weight. The \
                    address can be a DNS name. Separate the two addresses of a dual-stack backend with a comma. \
                    The list can be empty if the backends come from DNS.";
    let status = "One HTTP status, or a range of statuses, that counts as success.";
    let mut fields = vec![
        name_field(),
        FormField::new("vip", "VIP", Text, vip).required(),
        FormField::new("port", "Port", Number, port).required(),
        FormField::new("mode", "Forwarding mode", Select(Mode::CHOICES), "").required(),
        FormField::new("protocol", "Protocol", Select(Protocol::CHOICES), ""),
        FormField::new("snat", "SNAT address", WordList, snat).without_config_key(),
        FormField::new("backend", "Backends", BackendList, backends),
        FormField::new("scheduler", "Load-balancing algorithm", Select(Scheduler::CHOICES), scheduler),
        FormField::new("group", "VIP group", Text, group),
        FormField::new("health.type", "Check type", Select(CheckType::CHOICES), "").required(),
        FormField::new("health.port", "Check port", Number, "By default the check uses the backend's port."),
        FormField::new("health.expect_status", "Expected status", StatusRange, status),
    ];
    fields.extend(service_keys!(declared_fields { "" }));
    fields.extend(health_keys!(declared_fields { "health." }));
    fields.extend(http_keys!(declared_fields { "http." }));
    let order = "The cluster orders a certificate for the host names and renews it. The names must resolve to \
                 the VIP, and the CA must be able to reach its port 80.";
    let emails = "Optional. The CA may send notices about the certificate to this address.";
    let roots = "Needed only if the nodes do not trust the ACME server. Paste the certificate as PEM.";
    let terms = "The terms of Let's Encrypt are at letsencrypt.org/repository.";
    fields.extend(
        [
            FormField::new("acme.order", "Order a certificate with ACME", Checkbox, order),
            FormField::new(
                "acme.directory",
                "ACME directory URL",
                Text,
                "Leave the URL empty to use Let's Encrypt.",
            ),
            FormField::new("acme.emails", "Contact e-mail address", WordList, emails),
            FormField::new("acme.roots", "CA certificate of the ACME server", Multiline, roots),
            FormField::new("acme.terms", "I agree to the CA's terms of service", Checkbox, terms),
        ]
        .map(FormField::without_config_key),
    );
    for field in &mut fields {
        (field.section, field.visible_when) = form_section_and_visibility(&field.name);
    }
    let mut defaults = value::service_table(&Service::default());
    for key in ["vip", "port", "scheduler"] {
        defaults.remove(key);
    }
    fill_in_field_defaults(fields, &defaults)
}

/// Returns the section and the visibility condition of a field in the service form. By default, a
/// field goes into the collapsed section for its TOML table.
fn form_section_and_visibility(name: &str) -> (FormSection, VisibleWhen) {
    use VisibleWhen::*;
    // A key that exists in both proxy modes, `tcp` and `http`, has one form field for both.
    let proxy = |key: &str| if TCP_KEYS.contains(&key) { Proxy } else { Http };
    match name.split_once('.').unwrap_or(("", name)) {
        ("", "name" | "vip" | "port" | "mode") => (FormSection::General, Always),
        ("", "protocol") => (FormSection::General, Layer4),
        ("", "snat") => (FormSection::General, Nat),
        ("", "encapsulation") => (FormSection::General, Tunnel),
        ("", "backend" | "backend_dns" | "scheduler") => (FormSection::Backends, Always),
        ("", "failback") => (FormSection::Backends, ActiveBackup),
        ("", "track_connections") => (FormSection::Advanced, Layer4),
        ("", "tcp_idle_ms") => (FormSection::Advanced, Tcp),
        ("", "udp_flows" | "udp_idle_ms") => (FormSection::Advanced, Udp),
        ("acme", "order") => (FormSection::Certificate, Https),
        ("acme", _) => (FormSection::Certificate, Acme),
        ("health", "type") => (FormSection::HealthCheck, Always),
        ("health", "path") => (FormSection::HealthCheck, HttpCheck),
        ("health", "host") => (FormSection::HealthCheck, CheckWithHost),
        ("health", "tls_verify") => (FormSection::AdvancedHealthCheck, TlsCheck),
        ("health", "tls") => (FormSection::AdvancedHealthCheck, CheckWithTlsOption),
        ("health", "steps") => (FormSection::AdvancedHealthCheck, CheckWithSteps),
        ("health", "user" | "password") => (FormSection::AdvancedHealthCheck, CheckWithLogin),
        ("health", "database") => (FormSection::AdvancedHealthCheck, SqlCheck),
        ("health", "role") => (FormSection::HealthCheck, DatabaseCheck),
        ("health", "script" | "args") => (FormSection::HealthCheck, ScriptCheck),
        ("health", "method" | "headers" | "body" | "expect_status" | "expect_body" | "expect_body_regex") => {
            (FormSection::AdvancedHealthCheck, HttpCheck)
        }
        ("health", _) => (FormSection::AdvancedHealthCheck, Always),
        ("http", key @ ("hosts" | "paths" | "tls" | "redirect_from" | "access_log")) => {
            (FormSection::Proxy, proxy(key))
        }
        ("http", "tls_profile") => (FormSection::HttpTls, Tls),
        ("http", "client_ca" | "client_crl") => (FormSection::HttpAccess, Tls),
        ("http", key @ ("users" | "auth_url" | "forwarded_from" | "proxy_protocol_from")) => {
            (FormSection::HttpAccess, proxy(key))
        }
        ("http", key @ ("max_connections" | "max_body_bytes" | "retries")) => {
            (FormSection::HttpLimits, proxy(key))
        }
        ("http", key) if key.ends_with("_ms") => (FormSection::HttpLimits, proxy(key)),
        ("http", key) if key.contains("tls") || key.ends_with("_protocol") => {
            (FormSection::HttpTls, proxy(key))
        }
        ("http", _) => (FormSection::HttpRouting, Http),
        _ => (FormSection::Advanced, Always),
    }
}

/// Copies the default value of each optional form field from the TOML table `defaults`.
fn fill_in_field_defaults(mut fields: Vec<FormField>, defaults: &Table) -> Vec<FormField> {
    for field in fields.iter_mut().filter(|field| !field.required) {
        field.default = value::get_at_dotted_path(defaults, &field.name)
            .map(|v| value::format_field_text(field.input_kind, v))
            .unwrap_or_default();
    }
    fields
}
