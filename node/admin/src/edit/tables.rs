//! Converts parts of the configuration to TOML tables with the keys of the configuration file.
//!
//! The tables come from the text of the full export, so that they always use the same keys and
//! notation as `komainu export`.

use komainu_config::document;
use komainu_proto::domain::{Document, Group, Service};
use toml::{Table, Value};

/// Parses the text of a full export.
pub fn parse_exported_toml(text: &str) -> Table {
    text.parse().expect("an exported configuration is valid TOML")
}

/// Removes the list of tables `[[key]]` from `parent` and returns it.
pub fn remove_toml_table_array(parent: &mut Table, key: &str) -> Vec<Table> {
    let Some(Value::Array(items)) = parent.remove(key) else { return Vec::new() };
    let as_table = |item| if let Value::Table(table) = item { Some(table) } else { None };
    items.into_iter().filter_map(as_table).collect()
}

/// Removes the table `[key]` from `parent` and returns it.
pub fn remove_toml_table(parent: &mut Table, key: &str) -> Option<Table> {
    if let Value::Table(table) = parent.remove(key)? { Some(table) } else { None }
}

/// Returns the `[[group]]` table of a group.
pub fn group_table(group: &Group) -> Table {
    export_as_toml_table(&Document { groups: vec![group.clone()], services: Vec::new() }, "group")
}

/// Returns the `[[service]]` table of a service, including its nested tables.
pub fn service_table(service: &Service) -> Table {
    export_as_toml_table(&Document { groups: Vec::new(), services: vec![service.clone()] }, "service")
}

fn export_as_toml_table(document: &Document, key: &str) -> Table {
    remove_toml_table_array(&mut parse_exported_toml(&document::to_toml(document)), key)
        .pop()
        .unwrap_or_default()
}

/// Removes the administrative states of a service's backends.
pub fn clear_admin_states(service: &mut Service) {
    for backend in &mut service.backends {
        backend.admin = None;
    }
}
