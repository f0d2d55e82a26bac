//! One difference between two configurations, and its lines in a diff.

use std::fmt::Display;

use komainu_proto::diff_display::DiffDisplay;
use komainu_proto::domain::{Backend, Document, Group, Service, TrackedCheck};
use komainu_proto::keys::FieldPath;

use crate::outcome::DiffLine;
use crate::renamed_groups::group_addresses;

/// One difference between two configurations.
#[derive(Clone, Debug)]
pub enum Difference<'a> {
    /// The item is only in the new configuration.
    Added(ConfigItem<'a>),
    /// The item is only in the old configuration.
    Removed(ConfigItem<'a>),
    /// A key of an item has another value.
    Changed(ChangedKey<'a>),
}

/// A part of a configuration.
#[derive(Clone, Copy, Debug)]
pub enum ConfigItem<'a> {
    /// A VIP group.
    Group(&'a Group),
    /// A tracked check of a VIP group.
    TrackedCheck(&'a Group, &'a TrackedCheck),
    /// A service.
    Service(&'a Service),
    /// A backend of a service.
    Backend(&'a Service, &'a Backend),
    /// The order of the lists, whose keys are `groups` and `services`.
    Order(&'a Document),
}

/// A key whose value has changed.
#[derive(Clone, Debug)]
pub struct ChangedKey<'a> {
    /// The item before the change.
    pub old: ConfigItem<'a>,
    /// The item after the change.
    pub new: ConfigItem<'a>,
    /// The key within the item, such as `health.path`. The key `backends` stands for the order of the backends.
    pub key: String,
    pub(super) old_text: String,
    pub(super) new_text: String,
}

impl<'a> Difference<'a> {
    /// Returns the item that differs, in its newer version.
    pub fn item(&self) -> ConfigItem<'a> {
        match self {
            Difference::Added(item) | Difference::Removed(item) => *item,
            Difference::Changed(changed) => changed.new,
        }
    }
}

impl ChangedKey<'_> {
    /// Returns the key within its group, service or backend, such as `track.dns/53.fall`.
    pub fn full_key(&self) -> String {
        match self.new {
            ConfigItem::TrackedCheck(_, check) => format!("track.{}.{}", check.effective_name(), self.key),
            _ => self.key.clone(),
        }
    }
}

impl ConfigItem<'_> {
    /// Returns the path of the item, such as `service "web".backend "be1"`.
    pub fn path(self) -> FieldPath {
        match self {
            ConfigItem::Group(group) => FieldPath::of("group").named(&group.name),
            ConfigItem::TrackedCheck(group, check) => {
                ConfigItem::Group(group).path().key("track").named(&check.effective_name())
            }
            ConfigItem::Service(service) => FieldPath::of("service").named(&service.name),
            ConfigItem::Backend(service, backend) => {
                ConfigItem::Service(service).path().key("backend").named(&backend.name)
            }
            ConfigItem::Order(_) => FieldPath::of("order"),
        }
    }

    fn summary(self) -> String {
        match self {
            ConfigItem::Group(group) => group_summary(group),
            ConfigItem::TrackedCheck(_, check) => check.effective_name(),
            ConfigItem::Service(service) => service_summary(service),
            ConfigItem::Backend(_, backend) => backend_summary(backend),
            ConfigItem::Order(document) => {
                let groups = document.groups.iter().map(|group| &group.name);
                join_with_commas(groups.chain(document.services.iter().map(|service| &service.name)))
            }
        }
    }
}

/// Formats differences as a diff, in which a new service also lists its backends.
pub(super) fn to_diff_lines(differences: Vec<Difference<'_>>) -> Vec<DiffLine> {
    let added = |item: ConfigItem<'_>| DiffLine { path: item.path(), from: None, to: Some(item.summary()) };
    let mut lines = Vec::new();
    for difference in differences {
        let path = difference.item().path();
        match difference {
            Difference::Added(item @ ConfigItem::Service(service)) => {
                lines.push(added(item));
                lines.extend(
                    service.backends.iter().map(|backend| added(ConfigItem::Backend(service, backend))),
                );
            }
            Difference::Added(item) => lines.push(added(item)),
            Difference::Removed(item) => lines.push(DiffLine { path, from: Some(item.summary()), to: None }),
            // The order is compared only if nothing else differs, and one line shows both lists.
            Difference::Changed(ChangedKey { old, new: new @ ConfigItem::Order(_), .. }) => {
                return vec![DiffLine { path, from: Some(old.summary()), to: Some(new.summary()) }];
            }
            Difference::Changed(ChangedKey { key, old_text, new_text, .. }) => {
                lines.push(DiffLine { path: path.key(key), from: Some(old_text), to: Some(new_text) });
            }
        }
    }
    lines
}

fn group_summary(group: &Group) -> String {
    let mut summary = join_with_commas(group_addresses(group));
    if let Some(manager) = &group.managed_by {
        summary += &format!("; managed by {manager}");
    }
    if group.local {
        summary += "; local";
    }
    if !group.local_ports.is_empty() {
        summary += &format!("; local ports {}", group.local_ports.to_diff_text());
    }
    if !group.track.is_empty() {
        summary += &format!("; tracks {}", tracked_check_names(group));
    }
    summary
}

pub(super) fn tracked_check_names(group: &Group) -> String {
    match group.track.is_empty() {
        true => "none".to_owned(),
        // The brackets distinguish a check that is named "none" from an empty list.
        false => {
            format!("[{}]", join_with_commas(group.track.iter().map(TrackedCheck::effective_name)))
        }
    }
}

fn service_summary(s: &Service) -> String {
    let endpoints = join_with_commas(
        s.addresses().iter().map(|vip| format!("{}/{}", s.endpoint_for_vip(*vip), s.protocol)),
    );
    let plural = if s.backends.len() == 1 { "" } else { "s" };
    let pool = s.backend_dns.as_ref().map(|name| format!(" and those of {name}")).unwrap_or_default();
    format!("{endpoints}, {}, {}, {} backend{plural}{pool}", s.mode, s.scheduler, s.backends.len())
}

fn backend_summary(b: &Backend) -> String {
    let backup = if b.backup { ", backup" } else { "" };
    let endpoints =
        join_with_commas(b.all_addresses().iter().map(|address| b.endpoint_for_address(*address)));
    format!("{endpoints}, weight {}{backup}", b.weight)
}

pub(super) fn join_with_commas<T: Display>(items: impl Iterator<Item = T>) -> String {
    items.map(|i| i.to_string()).collect::<Vec<_>>().join(", ")
}

/// Escapes control characters, so that a value cannot span or forge lines of a diff.
pub(crate) fn escape_control_chars(text: &str) -> String {
    let shown =
        text.chars().map(|c| if c.is_control() { c.escape_default().to_string() } else { c.to_string() });
    shown.collect()
}
