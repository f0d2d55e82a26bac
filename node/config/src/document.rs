//! Converts the cluster configuration from and to TOML.
//!
//! The parser checks only individual values. The cluster's state machine validates the
//! configuration as a whole, in the same way for files, CLI commands and API clients. Its errors
//! identify fields by index, and [`FieldLineNumbers`] maps those fields back to line numbers.

use std::collections::BTreeMap;
use std::net::IpAddr;

use komainu_proto::convert::size;
use komainu_proto::domain::{
    AdminState, Announce, Backend, BackendProtocol, BackendTls, CheckType, DEFAULT_TCP_IDLE_MS,
    DEFAULT_UDP_IDLE_MS, DEFAULT_WEIGHT, DeadBackend, Document, Encapsulation, Group, HashBy, HealthCheck,
    Http, LocalPort, Mode, Ports, Protocol, ReplicationRole, Scheduler, Service, TlsProfile, TrackedCheck,
    UdpFlows,
};
use komainu_proto::keys::{ParsedPath, TCP_KEYS};
use komainu_proto::login::Login;
use komainu_proto::network::{Network, NetworkError};
use komainu_proto::network_entry::NetworkEntry;
use komainu_proto::password::Password;
use komainu_proto::ports::PortParseError;
use komainu_proto::{admin, backend_keys, group_keys, health_keys, http_keys, service_keys};
use serde::Serialize;
use toml::de::DeValue;
use toml::{Table, Value};

use crate::address;
use crate::error::ConfigError;
use crate::reader::{self, ErrorCallback, FromToml, TomlSection, TomlSource, format_value};
use crate::tables::rename_key;

/// The maximum length in bytes of a valid host name in UTF-8: 253 characters of four bytes each.
const MAX_UNICODE_HOST_LEN: usize = 4 * 253;

/// A cluster configuration that was parsed from a file.
#[derive(Debug)]
pub struct ParsedDocument {
    /// The configuration, with all defaults filled in.
    pub document: Document,
    /// The line number of each field.
    pub field_line_numbers: FieldLineNumbers,
}

/// Maps the fields of a file to their line numbers.
#[derive(Clone, Debug, Default)]
pub struct FieldLineNumbers(BTreeMap<String, usize>);

impl FieldLineNumbers {
    /// Returns the line number of a field path such as `service[0].backend[1].port`. The path may
    /// contain names (`service[0] "web".port`). If the file omits the field, returns the line of
    /// the closest enclosing table.
    pub fn line_of_field(&self, field: &str) -> Option<usize> {
        let mut path = ParsedPath::parse(field).without_names().to_string();
        loop {
            if let Some(line) = self.0.get(&path) {
                return Some(*line);
            }
            path.truncate(path.rfind(['.', '['])?);
        }
    }
}

/// Parses a cluster configuration. `file` is the name to use in error messages.
///
/// # Errors
/// Returns the errors in the file, up to
/// [`MAX_REPORTED_ERRORS_PER_FILE`](crate::limits::MAX_REPORTED_ERRORS_PER_FILE).
pub fn parse(file: &str, text: &str) -> Result<ParsedDocument, ConfigError> {
    let read = TomlSource::new(file, text).read(|root| {
        if ["role", "cluster", "data_dir"].iter().any(|key| root.contains_key(key)) {
            let both = root.contains_key("group") || root.is_list("service");
            let reason = if both {
                "mixes keys of a node file with the cluster configuration"
            } else {
                "is a node file, not a cluster configuration"
            };
            let action = "use a node file with `komainu check -c` or `komainu run -c`; this command expects a file with only [[group]] and [[service]] tables";
            root.reject_wrong_file_type(reason, action);
            return None;
        }
        // Applying a truncated or unrelated file must not remove all services.
        if !root.contains_key("group") && !root.contains_key("service") {
            root.record_file_error(
                "is empty: it has no [[group]] and no [[service]]",
                "check the file name; to remove all groups and services, write group = []",
            );
        }
        let groups = read_toml_table_array(root, "group", read_group);
        let services = read_toml_table_array(root, "service", read_service)?;
        let messages: Vec<admin::Service> = services.iter().map(Into::into).collect();
        if let Err(error) = size::check_size_limits(&messages) {
            root.record_file_error(&error.to_string(), "");
        }
        Some(Document { groups: groups?, services })
    })?;
    Ok(ParsedDocument { document: read.value, field_line_numbers: FieldLineNumbers(read.field_line_numbers) })
}

/// Builds a configuration struct. Some fields are passed to the macro. The other fields are
/// declared in `komainu_proto::keys` and are read from the TOML table `$section`.
macro_rules! read {
    (
        { $section:ident => $name:ident { $($own:ident: $own_value:expr),* } }
        $($(#[$meta:meta])* $key:ident $(in $least:literal..=$most:literal)?: $type:ty $(= $default:expr)?;)*
    ) => {{
        // Read every key before returning, so that all errors are reported.
        $(let $key: Option<$type> =
            $section.read_or_default(stringify!($key), komainu_proto::key_default!($type $(, $default)?));)*
        $section.reject_unknown_keys();
        Some($name { $($own: $own_value,)* $($key: $key?,)* })
    }};
}

/// Reads each table of the array `[[key]]`. Returns `None` if any table is invalid.
fn read_toml_table_array<T>(
    parent: &mut TomlSection<'_>,
    key: &'static str,
    read: impl FnMut(TomlSection<'_>) -> Option<T>,
) -> Option<Vec<T>> {
    let sections = parent.sections(key).into_iter().take_while(|section| !section.is_error_list_full());
    let values: Vec<Option<T>> = sections.map(read).collect();
    values.into_iter().collect()
}

fn read_group(mut section: TomlSection<'_>) -> Option<Group> {
    let name: Option<String> = section.read_required("name", "add name = \"…\"");
    let vips: Option<Vec<IpAddr>> = section.read_required("vips", "add vips = [\"…\"]");
    let track = read_toml_table_array(&mut section, "track", read_tracked_check);
    let group: Group = group_keys!(read { section => Group { name: name?, vips: vips?, track: track? } })?;
    Some(Group { console_host: group.console_host.as_deref().map(normalise_host), ..group })
}

/// Reads a `[[group.track]]`, which has the keys of `[service.health]`, a name and an address.
fn read_tracked_check(mut section: TomlSection<'_>) -> Option<TrackedCheck> {
    let name: Option<Option<String>> = section.read_if_present("name");
    let address: Option<Option<IpAddr>> = section.read_if_present("address");
    let check = read_health_check(section, "use 1 to 65535");
    Some(TrackedCheck { name: name?, address: address?, check: check? })
}

macro_rules! words {
    ($($word:ty),+ $(,)?) => { $(impl FromToml for $word {
        fn from_toml(value: &DeValue<'_>, field: &str, note: &mut ErrorCallback<'_>) -> Option<Self> {
            reader::parse_keyword(value, field, note)
        }
    })+ };
}
words!(
    AdminState,
    Announce,
    BackendProtocol,
    BackendTls,
    CheckType,
    DeadBackend,
    Encapsulation,
    HashBy,
    Mode,
    Protocol,
    ReplicationRole,
    Scheduler,
    TlsProfile,
    UdpFlows
);

impl FromToml for Network {
    fn from_toml(value: &DeValue<'_>, field: &str, note: &mut ErrorCallback<'_>) -> Option<Self> {
        let text = String::from_toml(value, field, note)?;
        text.parse().map_err(|e: NetworkError| note(field, format_value(value), e.reason, e.action)).ok()
    }
}

impl FromToml for NetworkEntry {
    fn from_toml(value: &DeValue<'_>, field: &str, note: &mut ErrorCallback<'_>) -> Option<Self> {
        let text = String::from_toml(value, field, note)?;
        text.parse().map_err(|e: NetworkError| note(field, format_value(value), e.reason, e.action)).ok()
    }
}

impl FromToml for Login {
    fn from_toml(value: &DeValue<'_>, field: &str, note: &mut ErrorCallback<'_>) -> Option<Self> {
        String::from_toml(value, field, note).map(Login::new)
    }
}

impl FromToml for Password {
    fn from_toml(value: &DeValue<'_>, field: &str, note: &mut ErrorCallback<'_>) -> Option<Self> {
        String::from_toml(value, field, note).map(Password::new)
    }
}

impl FromToml for Ports {
    fn from_toml(value: &DeValue<'_>, field: &str, note: &mut ErrorCallback<'_>) -> Option<Self> {
        if value.is_array() {
            let action = "write one service per port, or a range that covers all the ports: \"80-443\"";
            note(field, format_value(value), "is a list".to_owned(), action.to_owned());
            return None;
        }
        let text = String::from_toml(value, field, note)?;
        text.parse().map_err(|e: PortParseError| note(field, format_value(value), e.reason, e.action)).ok()
    }
}

impl FromToml for LocalPort {
    fn from_toml(value: &DeValue<'_>, field: &str, note: &mut ErrorCallback<'_>) -> Option<Self> {
        // Parse an integer as text too, so that the error shows the expected port syntax. The usual
        // advice to add quotes would not fix the value.
        let text =
            if value.is_integer() { format_value(value) } else { String::from_toml(value, field, note)? };
        text.parse().map_err(|e: PortParseError| note(field, format_value(value), e.reason, e.action)).ok()
    }
}

fn read_service(mut section: TomlSection<'_>) -> Option<Service> {
    let name: Option<String> = section.read_required("name", "add name = \"…\"");
    let group: Option<String> = section.read_required(
        "group",
        "add group = \"…\" with the name of a \
        [[group]]",
    );
    let vip: Option<IpAddr> = if section.contains_key("vips") && !section.contains_key("vip") {
        // Errors in `vips` are reported later, when that key is read.
        section.first_array_element("vips")
    } else if section.is_list("vip") {
        let vips: Option<Vec<IpAddr>> = section.read_optional("vip");
        section.reject_value("vip", "is a list", "for several addresses, write vips = […]");
        vips.and_then(|vips| vips.first().copied())
    } else {
        section.read_required("vip", "add vip = \"…\" with one of the group's VIPs")
    };
    let ports = if section.contains_key("port") && !section.is_integer("port") {
        section.read_optional("port")
    } else {
        read_port(&mut section, "port").map(|port| Ports::new(port, None))
    };
    let last_port = ports.and_then(Ports::range_end);
    let protocol = section.read_or_default("protocol", Protocol::Tcp);
    let mode: Option<Mode> = section.read_required(
        "mode",
        "add mode = \"nat\", \"nat-transparent\", \"dsr\", \"tunnel\", \"http\" or \"tcp\"",
    );
    let scheduler = section.read_or_default("scheduler", Scheduler::usual(mode.unwrap_or(Mode::Nat)));
    let health = match section.section("health") {
        Some(section) => {
            read_health_check(section, "use 1 to 65535, or omit the key to check the backend's port")
        }
        None => Some(HealthCheck::default_for_protocol(protocol.unwrap_or(Protocol::Tcp))),
    };
    let backends = read_toml_table_array(&mut section, "backend", |section| {
        read_backend(section, vip, last_port.is_some())
    });
    let http = read_proxy_settings(&mut section, mode);
    service_keys!(read { section => Service {
        name: name?,
        group: group?,
        vip: vip?,
        port: ports?.first,
        last_port: last_port,
        protocol: protocol?,
        mode: mode?,
        scheduler: scheduler?,
        health: health?,
        backends: backends?,
        http: http?
    } })
}

/// Reads `[service.tcp]` in mode `tcp`, and `[service.http]` in any other mode. Returns
/// `Some(None)` if the table is absent, and `None` if it is invalid.
fn read_proxy_settings(service: &mut TomlSection<'_>, mode: Option<Mode>) -> Option<Option<Http>> {
    let is_tcp = mode.map_or(service.contains_key("tcp"), |mode| mode == Mode::Tcp);
    let (table, other) = if is_tcp { ("tcp", "http") } else { ("http", "tcp") };
    if service.section(other).is_some() {
        let action = match mode.filter(|mode| mode.is_proxied()) {
            Some(_) => format!("rename the table to [service.{table}], or set mode = \"{other}\""),
            None => format!("set mode = \"{other}\", or remove this table"),
        };
        service.reject_value(other, format!("this table is valid only in mode \"{other}\""), action);
    }
    let written = service.contains_key(table);
    let Some(mut section) = service.section(table) else { return (!written).then_some(None) };
    if is_tcp {
        // In mode `tcp`, the suggestions for a misspelled key include only keys of that mode. The
        // keys of mode `http` are still parsed, so that validation can name an alternative to them.
        section.restrict_typo_suggestions(&TCP_KEYS);
    }
    let http: Option<Http> = http_keys!(read { section => Http {} });
    http.map(|http| {
        Some(Http { hosts: http.hosts.iter().map(|host| normalise_host(host)).collect(), ..http })
    })
}

/// Reads `[service.health]`. For backward compatibility, `type` defaults to a TCP check even in a
/// UDP service. `port_advice` is the suggested fix for port 0.
fn read_health_check(mut section: TomlSection<'_>, port_advice: &str) -> Option<HealthCheck> {
    let usual = HealthCheck::default();
    let kind = section.read_or_default("type", usual.kind);
    let own_port: Option<Option<u16>> = section.read_or_default("port", None);
    if own_port == Some(Some(0)) {
        section.reject_value("port", "is not a port", port_advice);
    }
    let expect_status = read_expect_status(&mut section, usual.expect_status);
    health_keys!(read { section => HealthCheck {
        kind: kind?,
        port: own_port?,
        expect_status: expect_status?
    } })
}

/// Reads `expect_status`, which is one status (`200`) or a range (`[200, 399]`).
fn read_expect_status(section: &mut TomlSection<'_>, default: (u16, u16)) -> Option<(u16, u16)> {
    if section.is_integer("expect_status") {
        return section.read_optional("expect_status").map(|status| (status, status));
    }
    let range = section.read_or_default("expect_status", vec![default.0, default.1])?;
    match range[..] {
        [min, max] => Some((min, max)),
        _ => {
            section.reject_value("expect_status", "is not a range", "write one status, or [lowest, highest]");
            None
        }
    }
}

/// Reads a `[[service.backend]]` of the service at `vip`. The backend's port is optional if the
/// service has a port range.
fn read_backend(mut section: TomlSection<'_>, vip: Option<IpAddr>, has_port_range: bool) -> Option<Backend> {
    let name: Option<String> = section.read_required("name", "add name = \"…\"");
    let (address, followed) = read_backend_address(&mut section).unzip();
    let port = if has_port_range && !section.contains_key("port") {
        section.read_or_default("port", 0)
    } else {
        read_port(&mut section, "port")
    };
    let admin: Option<Option<AdminState>> = section.read_or_default("admin", None);
    let backend = backend_keys!(read { section => Backend {
        name: name?,
        address: address?,
        port: port?,
        admin: admin?
    } })?;
    // A backend may have several addresses. The primary one has the same address family as the
    // service's first VIP.
    let first = vip.and_then(|vip| backend.address_in_family_of(vip)).or(backend.addresses.first().copied());
    let address = first.filter(|_| backend.address.is_unspecified()).unwrap_or(backend.address);
    let dns_name = backend.dns_name.or(followed?);
    Some(Backend { address, dns_name, ..backend })
}

/// Reads a backend's `address`. For a DNS name, returns a placeholder address and the name. The
/// node that receives the configuration resolves the name.
fn read_backend_address(section: &mut TomlSection<'_>) -> Option<(IpAddr, Option<String>)> {
    let unknown = Backend::default().address;
    if !section.contains_key("address")
        && (section.contains_key("dns_name") || section.contains_key("addresses"))
    {
        return Some((unknown, None));
    }
    if section.is_list("address") {
        let _: Option<Vec<IpAddr>> = section.read_optional("address");
        section.reject_value("address", "is a list", "for several addresses, write addresses = […]");
        return None;
    }
    let written: String = section.read_required("address", "add address = \"…\"")?;
    match address::parse_ip(&written) {
        Ok(address) => Some((address, None)),
        Err(_) if address::is_dns_name(&written) => Some((unknown, Some(written.to_ascii_lowercase()))),
        Err((reason, action)) => {
            section.reject_value("address", reason, action);
            None
        }
    }
}

fn read_port(section: &mut TomlSection<'_>, key: &'static str) -> Option<u16> {
    let port: u16 = section.read_required(key, "add port = N")?;
    if port == 0 {
        section.reject_value(key, "is not a port", "use 1 to 65535");
        return None;
    }
    Some(port)
}

/// Serialises a configuration as TOML for users to save and edit. The backends' administrative
/// states appear only as comments. Applying the text later therefore leaves those states unchanged.
pub fn to_editable_toml(document: &Document) -> String {
    let mut document = document.clone();
    take_admin_states(&mut document) + &to_toml(&document)
}

/// Removes the backends' administrative states, and returns a TOML comment for each backend that is
/// not enabled.
pub fn take_admin_states(document: &mut Document) -> String {
    let mut now = String::new();
    for service in &mut document.services {
        for backend in &mut service.backends {
            if let Some(admin) = backend.admin.take().filter(|admin| *admin != AdminState::Enabled) {
                now += &format!(
                    "# {}/{} is {admin}; applying this file does not change that\n",
                    service.name, backend.name
                );
            }
        }
    }
    now
}

/// Serialises a configuration so that [`parse`] returns the same configuration.
pub fn to_toml(document: &Document) -> String {
    if document.groups.is_empty() && document.services.is_empty() {
        return "group = []\nservice = []\n".to_owned();
    }
    let mut root = Table::new();
    let groups: Vec<Value> = document.groups.iter().map(|group| group_table(group).into()).collect();
    let services: Vec<Value> =
        document.services.iter().map(|service| service_table(service).into()).collect();
    for (key, tables) in [("group", groups), ("service", services)] {
        if !tables.is_empty() {
            root.insert(key.to_owned(), tables.into());
        }
    }
    toml::to_string_pretty(&root).expect("a table with string keys")
}

/// Returns the `[[group]]` table of a group.
pub fn group_table(group: &Group) -> Table {
    let mut table = to_toml_table(&Group { track: Vec::new(), ..group.clone() });
    if !group.track.is_empty() {
        let checks: Vec<Table> = group.track.iter().map(tracked_check_table).collect();
        table.insert("track".to_owned(), checks.into());
    }
    table
}

/// Returns the table of a tracked check. It omits the keys that have their default values, so that
/// a check fits on one line.
pub fn tracked_check_table(tracked: &TrackedCheck) -> Table {
    let mut table = Table::new();
    table.extend(tracked.name.as_deref().map(|name| ("name".to_owned(), Value::from(name))));
    table.insert("type".to_owned(), tracked.check.kind.as_str().into());
    table.extend(tracked.address.map(|address| ("address".to_owned(), Value::from(address.to_string()))));
    let defaults = to_toml_table(&HealthCheck { kind: tracked.check.kind, ..HealthCheck::default() });
    table.extend(
        to_toml_table(&tracked.check).into_iter().filter(|(key, value)| defaults.get(key) != Some(value)),
    );
    table
}

/// Returns the `[[service]]` table of a service, including its nested tables.
pub fn service_table(service: &Service) -> Table {
    let mut table =
        to_toml_table(&Service { health: HealthCheck::default(), backends: Vec::new(), ..service.clone() });
    table.remove("last_port");
    if service.mode == Mode::Tcp {
        rename_key(&mut table, "http", "tcp");
    }
    table.insert("port".to_owned(), to_toml_value(&service.ports()));
    if service.vips.first() == Some(&service.vip) {
        table.remove("vip");
    }
    let mut health = self::to_toml_table(&service.health);
    rename_key(&mut health, "kind", "type");
    table.insert("health".to_owned(), health.into());
    let backends: Vec<Table> =
        service.backends.iter().map(|backend| backend_table(service, backend)).collect();
    if !backends.is_empty() {
        table.insert("backend".to_owned(), backends.into());
    }
    table
}

/// Returns the `[[service.backend]]` table of a backend of `service`.
pub fn backend_table(service: &Service, backend: &Backend) -> Table {
    let mut table = to_toml_table(backend);
    if backend.port == 0 {
        table.remove("port");
    }
    if !backend.addresses.is_empty() && backend.address_in_family_of(service.vip) == Some(backend.address) {
        table.remove("address");
    }
    table
}

/// Converts a struct to a TOML table with its serde field names, and omits empty lists.
fn to_toml_table(of: &impl Serialize) -> Table {
    match to_toml_value(of) {
        Value::Table(table) => {
            let is_not_empty_list =
                |(_, value): &(String, Value)| value.as_array().is_none_or(|list| !list.is_empty());
            table.into_iter().filter(is_not_empty_list).collect()
        }
        _ => unreachable!("the document's types are structs"),
    }
}

fn to_toml_value(of: &impl Serialize) -> Value {
    Value::try_from(of).expect("the configuration has only values that TOML can represent")
}

/// Normalises a host name to the form that clients send: lower case (RFC 9110 §4.2.3) and Punycode,
/// so `bücher.example` becomes `xn--bcher-kva.example` (RFC 5891). An invalid name is only
/// converted to lower case, and validation rejects it later.
pub fn normalise_host(host: &str) -> String {
    // Punycode takes quadratic time, and only non-ASCII names need it.
    if host.is_ascii() || host.len() > MAX_UNICODE_HOST_LEN {
        return host.to_ascii_lowercase();
    }
    let (any, name) = host.strip_prefix("*.").map_or(("", host), |name| ("*.", name));
    match idna::domain_to_ascii_strict(name) {
        Ok(ascii) => format!("{any}{ascii}"),
        _ => host.to_ascii_lowercase(),
    }
}

#[cfg(test)]
mod tests;
