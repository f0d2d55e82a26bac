//! Edits parts of the cluster configuration as TOML tables.
//!
//! The command line and the console change the table of a group or service, and the parser of the
//! configuration file then reads it. Values are therefore checked exactly as they are in a file.

use komainu_proto::domain::Document;
use komainu_proto::keys::ValueKind;
use toml::{Table, Value};

pub use crate::document::{backend_table, group_table, service_table, tracked_check_table};
use crate::{ConfigError, document};

/// Parses a configuration that consists of one `[[group]]` or `[[service]]`, as `key` says.
///
/// # Errors
/// Returns the invalid values of the table.
pub fn parse_table(key: &str, table: Table) -> Result<Document, ConfigError> {
    let root = Table::from_iter([(key.to_owned(), vec![table].into())]);
    document::parse(key, &root.to_string()).map(|parsed| parsed.document)
}

/// Returns the tables in a list of tables.
pub fn tables_in(list: Option<&Value>) -> Vec<Table> {
    list.and_then(Value::as_array).into_iter().flatten().filter_map(Value::as_table).cloned().collect()
}

/// Removes the table `[key]` from `parent` and returns it.
pub fn remove_table(parent: &mut Table, key: &str) -> Option<Table> {
    if let Value::Table(table) = parent.remove(key)? { Some(table) } else { None }
}

/// Moves the value of the key `from`, if there is one, to the key `to`.
pub fn rename_key(table: &mut Table, from: &str, to: &str) {
    if let Some(value) = table.remove(from) {
        table.insert(to.to_owned(), value);
    }
}

/// Returns the value at a path such as `http.hosts`.
pub fn get_value<'t>(table: &'t Table, path: &str) -> Option<&'t Value> {
    match path.split_once('.') {
        Some((inner, key)) => table.get(inner)?.get(key),
        None => table.get(path),
    }
}

/// Sets or removes the value at a path such as `http.hosts`.
pub fn set_value(table: &mut Table, path: &str, value: Option<Value>) {
    match (path.split_once('.'), value) {
        (None, Some(value)) => _ = table.insert(path.to_owned(), value),
        (None, None) => _ = table.remove(path),
        (Some((inner, _)), None) if !table.contains_key(inner) => {}
        (Some((inner, key)), value) => {
            if let Value::Table(inner) = table.entry(inner).or_insert_with(|| Table::new().into()) {
                set_value(inner, key, value);
            }
        }
    }
}

/// Formats a value as TOML, except that a string has no quotes.
pub fn plain_text(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

/// Converts one line that a user typed to a TOML value. Text that does not fit `kind` becomes a
/// string, which the parser then accepts or rejects.
///
/// A list is a TOML array, or comma-separated items without spaces. Any other text is one item.
///
/// # Errors
/// Returns a message for a malformed array or status.
pub fn parse_value(kind: ValueKind, text: &str) -> Result<Value, &'static str> {
    let integer = |text: &str| text.trim().parse().ok().map(Value::Integer);
    let is_list = matches!(kind, ValueKind::WordList | ValueKind::LineList);
    let typed = match kind {
        _ if (is_list || kind == ValueKind::StatusRange) && text.starts_with('[') => {
            let hint = "invalid list; expected comma-separated values such as a,b or a TOML array such as \
                '[\"a\", \"b\"]'";
            Some(text.parse().map_err(|_| hint)?)
        }
        _ if is_list && text.contains(char::is_whitespace) => Some(vec![text].into()),
        _ if is_list => Some(text.split(',').filter(|item| !item.is_empty()).collect::<Vec<_>>().into()),
        ValueKind::StatusRange => {
            let (low, high) = text.split_once(['-', ',']).unwrap_or((text, text));
            let hint = "invalid status; expected a status such as 200, or a range such as 200-299";
            Some(vec![integer(low).ok_or(hint)?, integer(high).ok_or(hint)?].into())
        }
        ValueKind::Number => integer(text),
        ValueKind::Boolean => text.parse().ok().map(Value::Boolean),
        _ => None,
    };
    Ok(typed.unwrap_or_else(|| text.into()))
}
