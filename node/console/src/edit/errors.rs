//! Assigns validation errors to the fields of a form, with links to the pages that fix them.

use komainu_proto::admin::Problem;
use komainu_proto::domain::Document;

use super::field::ConfigItemKind;
use crate::page::encode_query;

/// The code of the warning for a service's host name that no certificate covers.
const UNCOVERED_HOST_WARNING_CODE: &str = "host_without_certificate";

/// An error that a form shows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct FieldError {
    /// The name of the field. It is empty if the error concerns no field of this form.
    pub(super) field: String,
    pub(super) text: String,
    /// The URL and the label of the page on which the user can fix the error.
    pub(super) link: Option<(String, String)>,
}

impl FieldError {
    pub(super) fn new(field: &str, text: impl Into<String>) -> FieldError {
        FieldError { field: field.to_owned(), text: text.into(), link: None }
    }

    /// Adds a link to the form of a group or service.
    pub(super) fn with_link_to_edit_form(self, kind: ConfigItemKind, name: &str) -> FieldError {
        let kind = kind.as_str();
        let url = format!("/edit/{kind}?{}", encode_query(&[(kind, name)]));
        FieldError { link: Some((url, format!("Edit the {kind} {name}"))), ..self }
    }

    fn with_link_to_certificates(self) -> FieldError {
        FieldError {
            link: Some(("/certificates".to_owned(), "Add or order a certificate".to_owned())),
            ..self
        }
    }
}

/// Locates the edited group, service or backend within the configuration.
#[derive(Clone, Debug)]
pub(super) struct ConfigItemLocation {
    pub(super) kind: ConfigItemKind,
    /// The item's path in errors, such as `service[3]`. It is empty for an item that is removed.
    pub(super) path: String,
    /// The configuration path of a VIP group, such as `group[2]`. It is set if a service form
    /// creates that group or adds a SNAT address to it.
    pub(super) group_path: Option<String>,
    /// Whether the form creates a VIP group. The new group is the last one in the configuration,
    /// and has no page to link to yet.
    pub(super) creates_group: bool,
}

impl ConfigItemLocation {
    /// Converts a validation error in `document` to a form error.
    pub(super) fn to_field_error(&self, problem: &Problem, document: &Document) -> FieldError {
        let (path, names) = split_field_path_and_names(&problem.field);
        // Both proxy modes use the form fields `http.KEY`.
        let mut path = path.replace(".tcp.", ".http.");
        let service_config =
            parse_index_after_prefix(&path, "service[").and_then(|index| document.services.get(index));
        // The error of a DNS lookup identifies its backend by name only.
        if let Some(service) = service_config
            && let Some(index) = service.backends.iter().position(|b| Some(&b.name) == names.get(1))
        {
            path = path.replace(".backend.", &format!(".backend[{index}]."));
        }
        let field = self.field_name_for_path(&path);
        let own_key = relative_config_key(&self.path, &path);
        let mut text = match problem.value.as_str() {
            "" | "true" => problem.reason.clone(),
            value => format!("{value}: {}", problem.reason),
        };
        if field == "backend" {
            let key = path.rsplit('.').next().filter(|key| !key.starts_with("backend")).unwrap_or_default();
            let backend = names
                .get(1)
                .cloned()
                .or_else(|| Some((parse_index_after_prefix(&path, ".backend[")? + 1).to_string()));
            text = format!("Backend {}: {key} {text}", backend.unwrap_or_default());
        } else if field.is_empty() && !problem.field.is_empty() {
            let subject = own_key.filter(|key| !key.is_empty()).unwrap_or(problem.field.as_str());
            text = format!("{subject}: {text}");
        }
        // For a missing certificate, omit the suggested fix, which consists of shell commands. Link
        // to the console's certificates page instead.
        let is_passthrough =
            service_config.and_then(|service| service.http.as_ref()).is_some_and(|http| http.tls_passthrough);
        let needs_certificate = path.ends_with(".http.tls") && !is_passthrough;
        if !needs_certificate && !problem.action.is_empty() {
            text += &format!("; {}", problem.action);
        }
        let error = FieldError::new(&field, text);
        let group = |index: usize| document.groups.get(index).map(|group| group.name.as_str());
        let service = |index: usize| document.services.get(index).map(|service| service.name.as_str());
        let other_item = if field.is_empty() && own_key.is_none() { path.as_str() } else { "" };
        // For an error in a service's `mode` or `vip`, link to the service's VIP group, because
        // both settings depend on the group's addresses.
        let own_group = service_config
            .filter(|_| path.ends_with(".mode") || path.ends_with(".vip"))
            .map(|service| service.group.as_str());
        let group = parse_index_after_prefix(other_item, "group[").and_then(group).or(own_group);
        let new_group = document.groups.last().filter(|_| self.creates_group).map(|new| new.name.as_str());
        let group = group.filter(|name| Some(*name) != new_group);
        if needs_certificate {
            error.with_link_to_certificates()
        } else if let Some(name) = parse_index_after_prefix(other_item, "service[").and_then(service) {
            error.with_link_to_edit_form(ConfigItemKind::Service, name)
        } else if let Some(name) = group.filter(|_| self.kind != ConfigItemKind::Group) {
            error.with_link_to_edit_form(ConfigItemKind::Group, name)
        } else {
            error
        }
    }

    /// Works like [`ConfigItemLocation::to_field_error`] for a warning with the given code.
    pub(super) fn warning_to_field_error(
        &self,
        problem: &Problem,
        code: &str,
        document: &Document,
    ) -> FieldError {
        if code != UNCOVERED_HOST_WARNING_CODE {
            return self.to_field_error(problem, document);
        }
        let without_commands = Problem { action: String::new(), ..problem.clone() };
        self.to_field_error(&without_commands, document).with_link_to_certificates()
    }

    /// Returns the name of the form's field for a path such as `service[0].port`, or an empty
    /// string if the form has no such field.
    fn field_name_for_path(&self, path: &str) -> String {
        let group_key = self.group_path.as_deref().and_then(|group| relative_config_key(group, path));
        let name = match (relative_config_key(&self.path, path), group_key) {
            // If the error names no key, another item uses the same address and port.
            (Some(""), _) => "port",
            // An error on the whole `http` table means that another service uses the same host and
            // path.
            (Some("http"), _) => "http.hosts",
            (Some(key), _) => key,
            (None, Some("vips")) => "vip",
            (None, Some("snat")) => "snat",
            (None, Some("name")) => "group",
            (None, _) => "",
        };
        self.kind.field(name).map(|field| field.name.clone()).unwrap_or_default()
    }
}

/// Returns the key that `path` names within `item`, such as `snat` for `group[2].snat[0]` within
/// `group[2]`. Returns `None` if the path belongs to another item.
fn relative_config_key<'p>(item: &str, path: &'p str) -> Option<&'p str> {
    let rest = path.strip_prefix(item).filter(|_| !item.is_empty())?;
    Some(rest.trim_start_matches('.').split('[').next().unwrap_or_default())
}

/// Returns the index that follows `opening` in a text, such as 2 for `group[` in `group[2].snat`.
fn parse_index_after_prefix(text: &str, opening: &str) -> Option<usize> {
    text.split_once(opening)?.1.split_once(']')?.0.parse().ok()
}

/// Splits `service[0] "web".port` into `service[0].port` and the quoted names.
fn split_field_path_and_names(field: &str) -> (String, Vec<String>) {
    let (mut path, mut names) = (String::new(), Vec::new());
    let mut chars = field.chars();
    while let Some(c) = chars.next() {
        match c {
            ' ' => {}
            '"' => {
                let mut name = String::new();
                while let Some(c) = chars.next().filter(|c| *c != '"') {
                    name.extend(if c == '\\' { chars.next() } else { Some(c) });
                }
                names.push(name);
            }
            c => path.push(c),
        }
    }
    (path, names)
}
