//! Shows the changed values of a revision in the syntax of the configuration file.

use komainu_config::tables::{backend_table, get_value, group_table, service_table, tracked_check_table};
use komainu_proto::domain::TrackedCheck;
use komainu_proto::keys::{HIDDEN, Secret};
use komainu_proto::login::Login;
use komainu_state::{ChangedKey, ConfigItem, Difference};
use toml::Value;

/// The number of characters after which a value is truncated.
const MAX_VALUE_CHARS: usize = 200;

/// Formats a difference as one line, such as `~ service "web".port: 80 -> 8080`.
pub fn format_difference(difference: &Difference<'_>) -> String {
    let path = difference.item().path();
    match difference {
        Difference::Added(_) => format!("+ {path}"),
        Difference::Removed(_) => format!("- {path}"),
        Difference::Changed(changed) => {
            let [from, to] = format_values(changed);
            format!("~ {}: {from} -> {to}", path.key(&changed.key))
        }
    }
}

/// Returns the old and the new value of a key, each on one line, or `not set`. The result never contains a password
/// or a password hash.
pub fn format_values(changed: &ChangedKey<'_>) -> [String; 2] {
    let key = &changed.key;
    let [from, mut to] =
        [changed.old, changed.new].map(|item| display_value(key, value_of(item, key).as_ref()));
    if from == to {
        // The difference is in a password, a password hash, or the truncated part of a long value.
        to.push_str(" (changed)");
    }
    [from, to]
}

fn value_of(item: ConfigItem<'_>, key: &str) -> Option<Value> {
    match (item, key) {
        (ConfigItem::Order(document), "groups") => list_of(document.groups.iter().map(|g| g.name.clone())),
        (ConfigItem::Order(document), _) => list_of(document.services.iter().map(|s| s.name.clone())),
        (ConfigItem::Group(group), "track") => list_of(group.track.iter().map(TrackedCheck::effective_name)),
        (ConfigItem::Group(group), _) => group_table(group).remove(key),
        (ConfigItem::TrackedCheck(_, check), _) => tracked_check_table(check).remove(key),
        (ConfigItem::Service(service), "backends") => {
            list_of(service.backends.iter().map(|b| b.name.clone()))
        }
        // A file omits the main address if it follows from the list of addresses.
        (ConfigItem::Service(service), "vip") => Some(service.vip.to_string().into()),
        (ConfigItem::Backend(_, backend), "address") => Some(backend.address.to_string().into()),
        (ConfigItem::Backend(service, backend), _) => backend_table(service, backend).remove(key),
        (ConfigItem::Service(service), _) => {
            // The name of the proxy's table follows the mode, which may have changed too.
            let path = match key.split_once('.') {
                Some(("http" | "tcp", inner)) => format!("{}.{inner}", service.mode.proxy_table()),
                _ => key.to_owned(),
            };
            get_value(&service_table(service), &path).cloned()
        }
    }
}

fn list_of(names: impl Iterator<Item = String>) -> Option<Value> {
    let names: Vec<String> = names.collect();
    (!names.is_empty()).then(|| names.into())
}

/// Formats the value of `key` on one line of bounded length.
fn display_value(key: &str, value: Option<&Value>) -> String {
    let Some(value) = value else { return "not set".to_owned() };
    let text = match Secret::at(key) {
        Some(Secret::Password) => HIDDEN.to_owned(),
        secret => format_on_one_line(value, secret == Some(Secret::PasswordHash)),
    };
    match text.char_indices().nth(MAX_VALUE_CHARS) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text,
    }
}

fn format_on_one_line(value: &Value, is_login: bool) -> String {
    match value {
        Value::String(text) if is_login => format!("{:?}", Login::new(text.clone()).name()),
        Value::String(text) => format!("{text:?}"),
        Value::Array(items) => {
            let items: Vec<String> = items.iter().map(|item| format_on_one_line(item, is_login)).collect();
            format!("[{}]", items.join(", "))
        }
        other => other.to_string(),
    }
}
