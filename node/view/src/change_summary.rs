//! Summarises the differences between two configurations in one line, which names keys but no values.

use komainu_state::{ConfigItem, Difference};

/// The maximum number of groups, services and backends that a summary names.
const MAX_ITEMS: usize = 3;
/// The maximum number of keys that a summary names for each group, service or backend.
const MAX_KEYS: usize = 4;

/// Returns a summary of bounded length, such as `changed service shop (health.path); added backend web/be3`.
pub fn summarize(differences: &[Difference<'_>]) -> String {
    let by_item: Vec<&[Difference<'_>]> = differences.chunk_by(|a, b| item_name(a) == item_name(b)).collect();
    let mut parts: Vec<String> =
        by_item.iter().take(MAX_ITEMS).map(|of_item| summarize_item(of_item)).collect();
    if by_item.len() > parts.len() {
        parts.push(format!("and {} more", by_item.len() - parts.len()));
    }
    // The list can be empty. For example, only a password may have changed, and the user's role may
    // not be allowed to see passwords.
    if parts.is_empty() { "no visible change".to_owned() } else { parts.join("; ") }
}

/// Summarises a non-empty list of the differences of one item.
fn summarize_item(differences: &[Difference<'_>]) -> String {
    let name = item_name(&differences[0]);
    let mut keys = Vec::new();
    for difference in differences {
        match difference {
            Difference::Added(_) => return format!("added {name}"),
            Difference::Removed(_) => return format!("removed {name}"),
            Difference::Changed(changed) => keys.push(changed.full_key()),
        }
    }
    let omitted = keys.len().saturating_sub(MAX_KEYS);
    keys.truncate(MAX_KEYS);
    let more = if omitted > 0 { format!(" and {omitted} more") } else { String::new() };
    format!("changed {name} ({}{more})", keys.join(", "))
}

fn item_name(difference: &Difference<'_>) -> String {
    match difference.item() {
        ConfigItem::Group(group) | ConfigItem::TrackedCheck(group, _) => format!("group {}", group.name),
        ConfigItem::Service(service) => format!("service {}", service.name),
        ConfigItem::Backend(service, backend) => format!("backend {}/{}", service.name, backend.name),
        ConfigItem::Order(_) => "order".to_owned(),
    }
}
