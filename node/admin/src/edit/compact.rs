//! Exports the cluster configuration as TOML without the keys that have default values.
//!
//! A key is omitted only if the parser restores the same value. A setting that does not apply to a
//! service, such as `udp_idle_ms` on a TCP service, is therefore omitted unless it was changed.

use komainu_config::document;
use komainu_proto::domain::{Backend, Document, Group, HealthCheck, Scheduler, Service};
use toml::{Table, Value};

use super::tables::{
    group_table, parse_exported_toml, remove_toml_table, remove_toml_table_array, service_table,
};

/// A list that would be wider than this is written with one item per line.
const MAX_LIST_WIDTH: usize = 80;

/// Returns the configuration as TOML without the keys that have their default values.
///
/// The administrative states of backends appear only as comments, so applying the text later does
/// not change them.
pub fn to_compact_toml(document: &Document) -> String {
    omit_defaults(document, document::to_editable_toml(document))
}

/// Works like [`to_compact_toml`], but also writes each backend's administrative state as a TOML
/// key.
pub fn to_compact_toml_with_admin_states(document: &Document) -> String {
    omit_defaults(document, document::to_toml(document))
}

/// Shortens `full`, the complete TOML export of `document`. Keys with default values are removed,
/// and the comments at the top are kept.
fn omit_defaults(document: &Document, full: String) -> String {
    if document.groups.is_empty() && document.services.is_empty() {
        return full;
    }
    let mut text: String = full.split_inclusive('\n').take_while(|line| line.starts_with('#')).collect();
    let mut root = parse_exported_toml(&full);

    let group_defaults = group_table(&Group::default());
    for mut group in remove_toml_table_array(&mut root, "group") {
        remove_defaults(&mut group, &group_defaults, &["name", "vips"]);
        write_table(&mut text, "[[group]]", &group);
    }

    let mut defaults = service_table(&Service { backends: vec![Backend::default()], ..Service::default() });
    let health_defaults = remove_toml_table(&mut defaults, "health").unwrap_or_default();
    let backend_defaults = remove_toml_table_array(&mut defaults, "backend").pop().unwrap_or_default();
    for (service, mut table) in document.services.iter().zip(remove_toml_table_array(&mut root, "service")) {
        let health = remove_toml_table(&mut table, "health");
        let http = remove_toml_table(&mut table, service.mode.proxy_table());
        let mut backends = remove_toml_table_array(&mut table, "backend");

        defaults.insert("scheduler".to_owned(), Scheduler::usual(service.mode).as_str().into());
        remove_defaults(&mut table, &defaults, &["name", "group", "vip", "port", "mode"]);
        write_table(&mut text, "[[service]]", &table);
        if !backends.is_empty() {
            for backend in &mut backends {
                remove_defaults(backend, &backend_defaults, &["name", "address", "port"]);
            }
            write_long_list(&mut text, "backend", backends.into_iter().map(Value::Table));
        }
        if let Some(mut health) =
            health.filter(|_| service.health != HealthCheck::default_for_protocol(service.protocol))
        {
            remove_defaults(&mut health, &health_defaults, &[]);
            // Always write the health check's type, because a `health` table without a type means a
            // TCP check, even in a UDP service.
            let mut with_type = Table::from_iter([("type".to_owned(), service.health.kind.as_str().into())]);
            with_type.extend(health);
            write_table(&mut text, "[service.health]", &with_type);
        }
        // The full export already omits the default values of the proxy settings.
        if let Some(http) = http {
            write_table(&mut text, &format!("[service.{}]", service.mode.proxy_table()), &http);
        }
    }
    text
}

fn remove_defaults(table: &mut Table, defaults: &Table, required: &[&str]) {
    table.retain(|key, value| required.contains(&key) || defaults.get(key) != Some(&*value));
}

fn write_table(text: &mut String, header: &str, table: &Table) {
    if !text.is_empty() {
        text.push('\n');
    }
    text.push_str(header);
    text.push('\n');
    for (key, value) in table {
        let written = value.to_string();
        match value {
            Value::Array(items) if written.len() > MAX_LIST_WIDTH => {
                write_long_list(text, key, items.iter().cloned());
            }
            _ => text.push_str(&format!("{key} = {written}\n")),
        }
    }
}

fn write_long_list(text: &mut String, key: &str, items: impl Iterator<Item = Value>) {
    text.push_str(&format!("{key} = [\n"));
    for item in items {
        text.push_str(&format!("    {item},\n"));
    }
    text.push_str("]\n");
}
