//! Converts between the text in a form field and the TOML value of a configuration key.
//!
//! Forms produce TOML tables, so that the parser of configuration files also validates forms.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};

use komainu_config::duration::expand_time;
use komainu_config::size::parse_size;
use komainu_config::tables::{self, parse_value, plain_text, remove_table, rename_key, set_value, tables_in};
use komainu_proto::domain::{DEFAULT_WEIGHT, Group, Service};
use komainu_proto::keys::ValueKind;
use toml::{Table, Value};

use crate::backend_names::generate_name;
use crate::form::split_words;

/// The maximum length in bytes of a form field that holds a list of TOML tables. Parsing TOML needs
/// many times as much memory as the text.
const MAX_TOML_FORM_FIELD_BYTES: usize = 256 << 10;

/// Returns a service as the TOML table that `komainu export` writes. However, the proxy settings
/// are always under `http`, because modes `tcp` and `http` share the same form fields.
pub(super) fn service_table(service: &Service) -> Table {
    let mut table = tables::service_table(service);
    rename_key(&mut table, "tcp", "http");
    table
}

/// Renames a service's `http` table back to `tcp` if the service is in mode `tcp`. A configuration
/// file uses that name for the proxy settings of such a service.
pub(super) fn move_proxy_keys_to_tcp_table(service: &mut Table) {
    if service.get("mode").and_then(Value::as_str) == Some("tcp") {
        rename_key(service, "http", "tcp");
    }
}

/// Returns a group as the TOML table that `komainu export` writes. However, its first tracked check
/// is under `health`, because that check has the same form fields as the check of a service.
pub(super) fn group_table(group: &Group) -> Table {
    let mut table = tables::group_table(group);
    let mut checks = tables_in(table.get("track")).into_iter();
    set_value(&mut table, "health", checks.next().map(Value::from));
    set_value(&mut table, "track", (checks.len() > 0).then(|| Vec::from_iter(checks).into()));
    table
}

/// Moves a group's `health` table back to the start of `track`, unless its type is `none`. Returns
/// whether there was such a check.
pub(super) fn move_check_to_track_list(group: &mut Table) -> bool {
    let has_type =
        |check: &Table| check.get("type").and_then(Value::as_str).is_some_and(|kind| kind != "none");
    let Some(first) = remove_table(group, "health").filter(has_type) else { return false };
    let checks: Vec<Table> = [first].into_iter().chain(tables_in(group.get("track"))).collect();
    group.insert("track".to_owned(), checks.into());
    true
}

pub(super) fn backend_tables(service: &Table) -> Vec<Table> {
    tables_in(service.get("backend"))
}

/// Returns the text that a field shows for a value.
pub(super) fn format_field_text(input: ValueKind, value: &Value) -> String {
    let Value::Array(list) = value else { return scalar_text(value) };
    let mut entries: Vec<String> = match input {
        ValueKind::BackendList => tables_in(Some(value)).iter().map(format_backend_line).collect(),
        ValueKind::TableList => list.iter().map(format_inline_toml).collect(),
        _ => list.iter().map(scalar_text).collect(),
    };
    match input {
        // Escape CR and LF to keep each entry on one line. Health check steps interpret these
        // escapes as the original characters.
        ValueKind::LineList | ValueKind::BackendList | ValueKind::TableList => {
            entries.iter_mut().for_each(|entry| *entry = escape_line_breaks(entry));
            entries.join("\n")
        }
        ValueKind::StatusRange => {
            entries.dedup();
            entries.join("-")
        }
        _ => entries.join(" "),
    }
}

fn escape_line_breaks(entry: &str) -> String {
    entry.replace('\r', "\\r").replace('\n', "\\n")
}

/// Returns the entry of the list `before` that a line shows, or else the line itself. An entry that the user has not
/// edited thus keeps its line breaks and outer spaces.
fn entry_of_line<'a>(line: &'a str, before: Option<&'a Value>) -> &'a str {
    let entries = before.and_then(Value::as_array).into_iter().flatten().filter_map(Value::as_str);
    let mut altered = entries.filter(|entry| entry.contains(['\r', '\n']) || entry.trim() != *entry);
    altered.find(|entry| escape_line_breaks(entry).trim() == line).unwrap_or(line)
}

fn scalar_text(value: &Value) -> String {
    match value {
        Value::Boolean(true) => "yes".to_owned(),
        Value::Boolean(false) => String::new(),
        other => plain_text(other),
    }
}

/// Returns whether two texts of a form field are equal. Differences in line breaks and NUL
/// characters are ignored, because browsers alter those characters.
pub(super) fn is_same_field_text(input: ValueKind, a: &str, b: &str) -> bool {
    let normalise = |text: &str| {
        let text = text.replace("\r\n", "\n").replace('\r', "\n").replace('\0', "\u{fffd}");
        match input {
            ValueKind::Multiline | ValueKind::LineList | ValueKind::BackendList | ValueKind::TableList => {
                text
            }
            _ => text.replace('\n', ""),
        }
    };
    normalise(a) == normalise(b)
}

/// Parses the text of a form field as a TOML value. Returns `None` if the field is empty. `before`
/// is the value that the configuration had before the edit.
///
/// # Errors
/// Returns a message for the user if the text has the wrong syntax for the field.
pub(super) fn parse_field_text(
    key: &str,
    input: ValueKind,
    text: &str,
    before: Option<&Value>,
) -> Result<Option<Value>, String> {
    let trimmed = text.trim();
    if trimmed.is_empty() {
        return Ok(None);
    }
    let lines = || trimmed.lines().map(str::trim).filter(|line| !line.is_empty());
    Ok(Some(match input {
        ValueKind::Boolean => true.into(),
        ValueKind::Number if key.ends_with("_bytes") && trimmed.parse::<i64>().is_err() => {
            parse_value(input, &parse_size(trimmed)?.to_string())?
        }
        ValueKind::Number | ValueKind::Text | ValueKind::Keyword(_) | ValueKind::StatusRange => {
            parse_value(input, &expand_time(key, trimmed)?)?
        }
        ValueKind::Multiline => text.replace("\r\n", "\n").into(),
        ValueKind::WordList => split_words(text).into(),
        ValueKind::LineList if key.ends_with("responses") => {
            lines().map(|line| entry_of_line(line, before)).collect::<Vec<_>>().into()
        }
        ValueKind::LineList => lines().collect::<Vec<_>>().into(),
        ValueKind::BackendList => {
            let before = tables_in(before);
            lines().map(|line| parse_backend(line, &before)).collect::<Result<Vec<_>, _>>()?.into()
        }
        ValueKind::TableList if trimmed.len() > MAX_TOML_FORM_FIELD_BYTES => {
            return Err(format!("The text is longer than {} KiB.", MAX_TOML_FORM_FIELD_BYTES >> 10));
        }
        ValueKind::TableList => {
            lines().zip(1..).map(parse_inline_toml_table).collect::<Result<Vec<_>, _>>()?.into()
        }
    }))
}

/// Formats a value as TOML on one line. The TOML library would write a string that has line breaks
/// on several lines.
fn format_inline_toml(value: &Value) -> String {
    match value {
        Value::String(text) => {
            let escaped = text.chars().map(|c| match c {
                '"' | '\\' | '\n' | '\r' | '\t' => c.escape_default().to_string(),
                c if c.is_control() => format!("\\u{:04X}", u32::from(c)),
                c => c.to_string(),
            });
            format!("\"{}\"", escaped.collect::<String>())
        }
        Value::Array(items) => {
            format!("[{}]", items.iter().map(format_inline_toml).collect::<Vec<_>>().join(", "))
        }
        Value::Table(table) => {
            let keys: Vec<String> =
                table.iter().map(|(key, value)| format!("{key} = {}", format_inline_toml(value))).collect();
            format!("{{ {} }}", keys.join(", "))
        }
        other => other.to_string(),
    }
}

/// Parses one entry of a list of tables. The error does not quote the line, which may have a
/// password.
fn parse_inline_toml_table((line, number): (&str, usize)) -> Result<Value, String> {
    let parsed = format!("entry = {}", line.trim_end_matches(',')).parse::<Table>();
    parsed.ok().and_then(|mut root| root.remove("entry")).filter(Value::is_table).ok_or_else(|| {
        format!("Invalid entry {number}: expected a table such as {{ type = \"tcp\", port = 80 }}.")
    })
}

/// Returns an integer if the text is one. Other text stays a string for the configuration parser to
/// validate.
fn integer_or_string(text: &str) -> Value {
    text.parse::<i64>().map_or_else(|_| text.into(), Value::from)
}

/// Formats a backend as `[NAME] ADDRESS:PORT [WEIGHT]`.
fn format_backend_line(backend: &Table) -> String {
    let key = |key: &str| backend.get(key).map(|value| format_field_text(ValueKind::WordList, value));
    let hosts = key("dns_name").or_else(|| key("addresses")).or_else(|| key("address")).unwrap_or_default();
    let endpoints = hosts.split(' ').map(|host| match key("port") {
        Some(port) if host.contains(':') => format!("[{host}]:{port}"),
        Some(port) => format!("{host}:{port}"),
        None => host.to_owned(),
    });
    let endpoints: String = endpoints.collect::<Vec<_>>().join(",");
    let name: String = key("name").unwrap_or_default();
    // Settings that a line cannot express follow the name when the user changes the address.
    let needs_name =
        ["backup", "health_port"].iter().any(|setting| key(setting).is_some_and(|v| !v.is_empty()));
    let is_implied = !needs_name && key("port").is_some() && name == generate_name(&endpoints);
    let mut line = if is_implied { endpoints } else { format!("{name} {endpoints}") };
    if let Some(weight) = key("weight").filter(|weight| *weight != DEFAULT_WEIGHT.to_string()) {
        line += &format!(" {weight}");
    }
    line
}

/// Performs a three-way merge of backend lists: the differences between `base` and `current` are
/// applied to `submitted`. If both sides changed the same backend, the submitted line wins. Returns
/// the merged list and whether there was such a conflict.
pub(super) fn merge_backends(base: &str, current: &str, submitted: &str) -> (String, bool) {
    let base_lines: HashMap<&str, &str> = lines_by_backend_name(base).collect();
    let current_lines: HashMap<&str, &str> = lines_by_backend_name(current).collect();
    let submitted_lines: HashMap<&str, &str> = lines_by_backend_name(submitted).collect();
    let only_in_current =
        lines_by_backend_name(current).filter(|(name, _)| !submitted_lines.contains_key(name));
    let own_lines = lines_by_backend_name(submitted).map(|(name, line)| (name, Some(line)));
    let mut merged: Vec<&str> = Vec::new();
    let mut has_conflict = false;
    for (name, own) in own_lines.chain(only_in_current.map(|(name, _)| (name, None))) {
        let (original, other) = (base_lines.get(name).copied(), current_lines.get(name).copied());
        has_conflict |= own != original && other != original && own != other;
        merged.extend(if own == original { other } else { own });
    }
    (merged.join("\n"), has_conflict)
}

/// Returns each line of a backend list with its first word, which is the backend's name or address.
fn lines_by_backend_name(text: &str) -> impl Iterator<Item = (&str, &str)> {
    text.lines().filter_map(|line| Some((line.split_whitespace().next()?, line.trim())))
}

/// Parses a backend from a line in the format of [`format_backend_line`]. The name is optional. An
/// existing backend in `before` keeps any settings that the line cannot express.
fn parse_backend(line: &str, before: &[Table]) -> Result<Table, String> {
    let invalid = |expected: &str| {
        format!(
            "Invalid line \"{}\": expected {expected}.",
            komainu_proto::error_details::truncate_text(line)
        )
    };
    let parts: Vec<&str> = line.split_whitespace().take(4).collect();
    let (name, endpoints, weight) = match parts[..] {
        [endpoints] if endpoints.contains(['.', ':']) => (generate_name(endpoints), endpoints, None),
        // A name cannot contain a colon.
        [endpoints, weight] if endpoints.contains(':') && weight.parse::<i64>().is_ok() => {
            (generate_name(endpoints), endpoints, Some(weight))
        }
        [name, endpoints] => (name.to_owned(), endpoints, None),
        [name, endpoints, weight] => (name.to_owned(), endpoints, Some(weight)),
        _ => return Err(invalid("an address with an optional name, such as app1 10.0.0.11:8080")),
    };
    let name = name.as_str();
    let known = before.iter().find(|backend| backend.get("name").and_then(Value::as_str) == Some(name));
    let mut backend = known.cloned().unwrap_or_default();
    if known.is_some() && format_backend_line(&backend) == line {
        return Ok(backend);
    }
    let (hosts, mut ports): (Vec<String>, Vec<Option<Value>>) = endpoints.split(',').map(split_port).unzip();
    ports.dedup();
    let [port] = &ports[..] else { return Err(invalid("the same port for both addresses")) };
    set_value(&mut backend, "name", Some(name.into()));
    set_value(&mut backend, "dns_name", None);
    set_value(&mut backend, "address", (hosts.len() == 1).then(|| hosts[0].as_str().into()));
    set_value(&mut backend, "addresses", (hosts.len() > 1).then(|| hosts.clone().into()));
    set_value(&mut backend, "port", port.clone());
    set_value(&mut backend, "weight", weight.map(integer_or_string));
    Ok(backend)
}

/// Splits `HOST:PORT`, `[IPV6]:PORT` or a host alone.
fn split_port(endpoint: &str) -> (String, Option<Value>) {
    if let Ok(socket) = endpoint.parse::<SocketAddr>() {
        return (socket.ip().to_string(), Some(i64::from(socket.port()).into()));
    }
    match endpoint.rsplit_once(':').filter(|_| endpoint.parse::<IpAddr>().is_err()) {
        Some((host, port)) => (host.to_owned(), Some(integer_or_string(port))),
        None => (endpoint.to_owned(), None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_keeps_its_line_breaks_when_another_one_is_added() {
        let entry: &str = "/a 200:\r\n b\n";
        let before = Value::from(vec![entry]);
        let text: String = format_field_text(ValueKind::LineList, &before) + "\r\n/b 404";
        let parsed = parse_field_text("http.responses", ValueKind::LineList, &text, Some(&before));
        assert_eq!(parsed, Ok(Some(Value::from(vec![entry, "/b 404"]))));
    }
}
