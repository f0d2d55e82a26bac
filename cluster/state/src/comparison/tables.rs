//! Walks over two configurations, and lists the items and keys that differ.

use std::collections::BTreeSet;
use std::fmt::Display;

use komainu_proto::diff_display::DiffDisplay;
use komainu_proto::domain::{AdminState, Backend, Document, Group, HealthCheck, Http, Service};
use komainu_proto::{backend_keys, group_keys, health_keys, http_keys, service_keys};

use super::difference::{
    ChangedKey, ConfigItem, Difference, escape_control_chars, join_with_commas, tracked_check_names,
};
use super::renames::{Renames, Versions};

pub(super) fn compare<'a>(old: &'a Document, new: &'a Document, renames: Renames) -> Vec<Difference<'a>> {
    let mut found = Vec::new();
    for versions in renames.pair_groups(old, new) {
        match versions {
            Versions::Added(group) => found.push(Difference::Added(ConfigItem::Group(group))),
            Versions::Removed(group) => found.push(Difference::Removed(ConfigItem::Group(group))),
            Versions::Both(old, new) => compare_groups(&mut found, old, new),
        }
    }
    let services = renames.pair_services(old, new);
    for versions in &services {
        match *versions {
            Versions::Added(service) => found.push(Difference::Added(ConfigItem::Service(service))),
            Versions::Removed(service) => found.push(Difference::Removed(ConfigItem::Service(service))),
            // Most services are unchanged, and comparing them is much cheaper than formatting their keys.
            Versions::Both(old, new) if old == new => {}
            Versions::Both(old, new) => {
                compare_services(&mut found, old, new);
                compare_backend_lists(&mut found, old, new, renames);
            }
        }
    }
    let renamed = renamed_services(&services);
    found.retain(|difference| !is_part_of_rename(difference, &renamed));
    if found.is_empty() {
        compare_order(&mut found, old, new);
    }
    found
}

/// The old and the new version of one table, and the list that collects their differences.
struct Tables<'a, 'f> {
    found: &'f mut Vec<Difference<'a>>,
    old: ConfigItem<'a>,
    new: ConfigItem<'a>,
    /// The name of the table within the item, such as `health`.
    inner: Option<&'static str>,
}

impl<'a, 'f> Tables<'a, 'f> {
    fn new(found: &'f mut Vec<Difference<'a>>, old: ConfigItem<'a>, new: ConfigItem<'a>) -> Self {
        Tables { found, old, new, inner: None }
    }

    fn compare_texts(&mut self, key: &str, old: impl Display, new: impl Display) {
        let old_text = old.to_string();
        let new_text = new.to_string();
        if old_text != new_text {
            self.add(key, escape_control_chars(&old_text), escape_control_chars(&new_text));
        }
    }

    /// Compares the values and not their texts, which omit passwords and long strings.
    fn compare_values<T: DiffDisplay + PartialEq>(&mut self, key: &str, old: &T, new: &T) {
        if old == new {
            return;
        }
        let old_text = escape_control_chars(&old.to_diff_text());
        let mut new_text = escape_control_chars(&new.to_diff_text());
        if old_text == new_text {
            new_text += " (changed)";
        }
        self.add(key, old_text, new_text);
    }

    fn add(&mut self, key: &str, old_text: String, new_text: String) {
        let key = self.inner.map_or_else(|| key.to_owned(), |inner| format!("{inner}.{key}"));
        self.found.push(Difference::Changed(ChangedKey {
            old: self.old,
            new: self.new,
            key,
            old_text,
            new_text,
        }));
    }
}

/// Compares each key of a table of declarations.
macro_rules! compare_keys {
    (
        { $tables:ident, $old:ident, $new:ident }
        $($(#[$meta:meta])* $key:ident $(in $least:literal..=$most:literal)?: $type:ty $(= $default:expr)?;)*
    ) => {{
        $($tables.compare_values(stringify!($key), &$old.$key, &$new.$key);)*
    }};
}

fn compare_groups<'a>(found: &mut Vec<Difference<'a>>, old: &'a Group, new: &'a Group) {
    let mut tables = Tables::new(found, ConfigItem::Group(old), ConfigItem::Group(new));
    tables.compare_texts("name", &old.name, &new.name);
    tables.compare_values("vips", &old.vips, &new.vips);
    group_keys!(compare_keys { tables, old, new });
    tables.compare_texts("track", tracked_check_names(old), tracked_check_names(new));
    for after in &new.track {
        let Some(before) = old.tracked_check_named(&after.effective_name()) else { continue };
        let mut tables =
            Tables::new(found, ConfigItem::TrackedCheck(old, before), ConfigItem::TrackedCheck(new, after));
        tables.compare_values("name", &before.name, &after.name);
        tables.compare_values("address", &before.address, &after.address);
        compare_health_checks(&mut tables, &before.check, &after.check);
    }
}

fn compare_services<'a>(found: &mut Vec<Difference<'a>>, old: &'a Service, new: &'a Service) {
    let mut tables = Tables::new(found, ConfigItem::Service(old), ConfigItem::Service(new));
    tables.compare_texts("name", &old.name, &new.name);
    tables.compare_texts("group", &old.group, &new.group);
    tables.compare_texts("vip", old.vip, new.vip);
    tables.compare_texts("port", old.ports(), new.ports());
    tables.compare_texts("protocol", old.protocol, new.protocol);
    tables.compare_texts("mode", old.mode, new.mode);
    tables.compare_texts("scheduler", old.scheduler, new.scheduler);
    service_keys!(compare_keys { tables, old, new });

    tables.inner = Some("health");
    compare_health_checks(&mut tables, &old.health, &new.health);

    tables.inner = Some(new.mode.proxy_table());
    let defaults = Http::default();
    let old_http = old.http.as_ref().unwrap_or(&defaults);
    let new_http = new.http.as_ref().unwrap_or(&defaults);
    http_keys!(compare_keys { tables, old_http, new_http });
}

fn compare_health_checks(tables: &mut Tables<'_, '_>, old: &HealthCheck, new: &HealthCheck) {
    let statuses = |check: &HealthCheck| format!("{}-{}", check.expect_status.0, check.expect_status.1);
    tables.compare_texts("type", old.kind, new.kind);
    tables.compare_values("port", &old.port, &new.port);
    tables.compare_texts("expect_status", statuses(old), statuses(new));
    health_keys!(compare_keys { tables, old, new });
}

fn compare_backend_lists<'a>(
    found: &mut Vec<Difference<'a>>,
    old: &'a Service,
    new: &'a Service,
    renames: Renames,
) {
    let count_before = found.len();
    for versions in renames.pair_backends(old, new) {
        match versions {
            Versions::Added(backend) => found.push(Difference::Added(ConfigItem::Backend(new, backend))),
            Versions::Removed(backend) => found.push(Difference::Removed(ConfigItem::Backend(new, backend))),
            Versions::Both(before, after) if before == after => {}
            Versions::Both(before, after) => {
                let tables =
                    Tables::new(found, ConfigItem::Backend(old, before), ConfigItem::Backend(new, after));
                compare_backends(tables, before, after);
            }
        }
    }
    if found.len() == count_before {
        let names =
            |service: &Service| join_with_commas(service.backends.iter().map(|backend| &backend.name));
        let mut tables = Tables::new(found, ConfigItem::Service(old), ConfigItem::Service(new));
        tables.compare_texts("backends", names(old), names(new));
    }
}

fn compare_backends(mut tables: Tables<'_, '_>, old: &Backend, new: &Backend) {
    let port = |backend: &Backend| Some(backend.port).filter(|port| *port != 0);
    tables.compare_texts("name", &old.name, &new.name);
    tables.compare_texts("address", old.address, new.address);
    tables.compare_values("port", &port(old), &port(new));
    backend_keys!(compare_keys { tables, old, new });
    if let Some(admin) = new.admin {
        tables.compare_texts("admin", old.admin.unwrap_or(AdminState::Enabled), admin);
    }
}

fn compare_order<'a>(found: &mut Vec<Difference<'a>>, old: &'a Document, new: &'a Document) {
    let groups = |document: &Document| join_with_commas(document.groups.iter().map(|group| &group.name));
    let services =
        |document: &Document| join_with_commas(document.services.iter().map(|service| &service.name));
    let mut tables = Tables::new(found, ConfigItem::Order(old), ConfigItem::Order(new));
    tables.compare_texts("groups", groups(old), groups(new));
    tables.compare_texts("services", services(old), services(new));
}

/// Returns the old and the new name of each renamed service.
fn renamed_services<'a>(services: &[Versions<'a, Service>]) -> BTreeSet<(&'a str, &'a str)> {
    let names = services.iter().filter_map(|versions| match *versions {
        Versions::Both(old, new) if old.name != new.name => Some((old.name.as_str(), new.name.as_str())),
        _ => None,
    });
    names.collect()
}

/// Returns whether a key has changed only in order to keep its meaning after a rename.
fn is_part_of_rename<'a>(
    difference: &Difference<'a>,
    renamed_services: &BTreeSet<(&'a str, &'a str)>,
) -> bool {
    let Difference::Changed(changed) = difference else { return false };
    match (changed.key.as_str(), changed.old, changed.new) {
        ("internal_name", ConfigItem::Service(old), ConfigItem::Service(new)) => {
            old.name != new.name && old.internal_name() == new.internal_name()
        }
        ("internal_name", ConfigItem::Backend(_, old), ConfigItem::Backend(_, new)) => {
            old.name != new.name && old.internal_name() == new.internal_name()
        }
        ("persistence_with", ConfigItem::Service(old), ConfigItem::Service(new)) => {
            let names = old.persistence_with.as_deref().zip(new.persistence_with.as_deref());
            names.is_some_and(|names| renamed_services.contains(&names))
        }
        _ => false,
    }
}
