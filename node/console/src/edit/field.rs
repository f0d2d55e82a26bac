//! The fields of the forms for groups, services and backends.
//!
//! The fields are generated from [`komainu_proto::keys::KEYS`], so a new key gets its field, label,
//! help text, range and default without a change here. This file adds the fields that are no keys.

use std::sync::LazyLock;

use komainu_config::tables::parse_value;
use komainu_proto::domain::{Http, Mode, Service};
use komainu_proto::keys::{Key, TCP_KEYS, ValueKind, keys_of};

use super::sections::{FormSection, form_section_and_visibility};
use super::value;
use super::visibility::VisibleWhen;

/// The field that uploads a certificate.
pub(super) const UPLOAD_FIELD: &str = "chain_file";
/// The fields that add an entry to `http.users`.
pub(super) const USER_NAME_FIELD: &str = "user.name";
pub(super) const USER_PASSWORD_FIELD: &str = "user.password";

/// The keys that Komainu sets by itself. They have no field, and saving a form keeps their values.
pub(super) const INTERNAL_KEYS: [&str; 2] = ["internal_name", "hash_by"];

/// The kind of configuration item that a form edits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ConfigItemKind {
    Group,
    Service,
    Backend,
}

impl ConfigItemKind {
    /// Returns the name of the kind in URLs, messages and the configuration.
    pub(super) fn as_str(self) -> &'static str {
        match self {
            ConfigItemKind::Group => "group",
            ConfigItemKind::Service => "service",
            ConfigItemKind::Backend => "backend",
        }
    }

    /// Returns the fields of the form, in the order in which each section shows them.
    pub(super) fn fields(self) -> &'static [FormField] {
        static GROUP_FIELDS: LazyLock<Vec<FormField>> = LazyLock::new(group_fields);
        static SERVICE_FIELDS: LazyLock<Vec<FormField>> = LazyLock::new(service_fields);
        static BACKEND_FIELDS: LazyLock<Vec<FormField>> = LazyLock::new(backend_fields);
        match self {
            ConfigItemKind::Group => &GROUP_FIELDS,
            ConfigItemKind::Service => &SERVICE_FIELDS,
            ConfigItemKind::Backend => &BACKEND_FIELDS,
        }
    }

    pub(super) fn field(self, name: &str) -> Option<&'static FormField> {
        self.fields().iter().find(|field| field.name == name)
    }
}

/// One field of a form.
#[derive(Clone, Debug)]
pub(super) struct FormField {
    /// The name of the input. For a configuration key, it is the key's path, such as `http.hosts`.
    pub(super) name: String,
    pub(super) label: String,
    pub(super) help: String,
    pub(super) input_kind: ValueKind,
    /// The text of the default value. It is empty if the key is absent by default.
    pub(super) default: String,
    pub(super) required: bool,
    /// Whether the form field maps to a configuration key of the edited group, service or backend.
    /// The other fields configure a service's VIP group or certificate.
    pub(super) is_key: bool,
    pub(super) section: FormSection,
    pub(super) visible_when: VisibleWhen,
}

impl FormField {
    /// Creates a field that is no configuration key.
    fn new(name: &str, label: &str, input: ValueKind, help: &str) -> FormField {
        FormField {
            name: name.to_owned(),
            label: label.to_owned(),
            help: help.to_owned(),
            input_kind: input,
            default: String::new(),
            required: false,
            is_key: false,
            section: FormSection::General,
            visible_when: VisibleWhen::Always,
        }
    }

    /// Creates the field of a configuration key. Its name begins with `prefix`.
    fn from_key(prefix: &str, key: &Key) -> FormField {
        let mut paragraphs = key.paragraphs().into_iter();
        let unit = if key.name.ends_with("_ms") { " (ms)" } else { "" };
        let (label, mut help) =
            (paragraphs.next().unwrap_or_default() + unit, paragraphs.next().unwrap_or_default());
        help.extend(key.implied.iter().map(|value| format!(" Default: {value}.")));
        help.extend(key.range.iter().map(|range| format!(" Range: {} to {}.", range.start(), range.end())));
        // A form has its own syntax for lists, and its own rules for some required keys.
        let (advice, required) = match (key.path().as_str(), key.kind) {
            ("service.vip", _) => (" If it is not in a VIP group yet, a new group is created.", true),
            ("service.group", _) => (" By default it is found from the VIP, or created.", false),
            ("service.backend.address" | "service.backend.port", _) => ("", false),
            ("service.health.type", _) => ("", true),
            _ if key.name.ends_with("_ms") => {
                (" You can also enter a time such as `30s` or `5m`.", key.required)
            }
            _ if key.name.ends_with("_bytes") => (" You can also enter a size such as `100M`.", key.required),
            (_, ValueKind::WordList) => (" Separate entries with spaces.", key.required),
            (_, ValueKind::LineList) => (" Enter one per line.", key.required),
            (_, ValueKind::TableList) => (TABLE_LIST_ADVICE, key.required),
            (_, ValueKind::BackendList) => (BACKEND_LIST_ADVICE, key.required),
            _ => ("", key.required),
        };
        let default =
            key.default.as_ref().filter(|_| !required).and_then(|text| parse_value(key.kind, text).ok());
        let default = default.map(|default| value::format_field_text(key.kind, &default)).unwrap_or_default();
        let field = FormField::new(&format!("{prefix}{}", key.name), &label, key.kind, &(help + advice));
        FormField { default, required, is_key: true, ..field }
    }

    /// Returns `tcp.KEY` for a form field named `http.KEY`, if the setting exists in both mode
    /// `tcp` and mode `http`.
    pub(super) fn tcp_key(&self) -> Option<String> {
        let key = self.name.strip_prefix("http.").filter(|key| TCP_KEYS.contains(key))?;
        Some(format!("tcp.{key}"))
    }
}

const TABLE_LIST_ADVICE: &str =
    " Enter one check per line, such as `{ type = \"http\", port = 80, path = \"/healthz\" }`.";
const ADDRESS_LIST_ADVICE: &str = " `@name` stands for an address list of the Clients page.";
const BACKEND_LIST_ADVICE: &str = " Enter one backend per line: an optional name, the address, DNS name or URL, and an \
    optional weight. Separate the two addresses of a dual-stack backend with a comma.";

fn editable_keys_of(table: &str) -> impl Iterator<Item = &'static Key> {
    keys_of(table).filter(|key| !INTERNAL_KEYS.contains(&key.name))
}

/// Returns the fields of a table's keys. Those that are not in `general` are advanced settings.
fn fields_of(table: &str, general: &[&str]) -> Vec<FormField> {
    let section =
        |key: &Key| if general.contains(&key.name) { FormSection::General } else { FormSection::Advanced };
    editable_keys_of(table)
        .map(|key| FormField { section: section(key), ..FormField::from_key("", key) })
        .collect()
}

fn group_fields() -> Vec<FormField> {
    let mut own = fields_of(
        "group",
        &[
            "name",
            "vips",
            "snat",
            "gateways",
            "prefer",
            "local",
            "local_ports",
            "console_host",
            "failover_delay_ms",
        ],
    );
    for field in own.iter_mut().filter(|field| field.name.starts_with("track")) {
        field.section = FormSection::AdvancedTrackedCheck;
        if field.name == "track" {
            "Further tracked checks".clone_into(&mut field.label);
        }
    }
    let check = keys_of("service.health").chain(keys_of("group.track")).map(tracked_check_field);
    let terms = FormField { visible_when: VisibleWhen::ConsoleHost, ..terms_field() };
    check.chain(own).chain([terms]).collect()
}

/// Returns the field of a group's first tracked check. It is the field of a service's health check,
/// reworded for a program on the balancer.
fn tracked_check_field(key: &Key) -> FormField {
    static TYPE_CHOICES: LazyLock<Vec<(&str, &str)>> = LazyLock::new(|| {
        let Some(ValueKind::Keyword(choices)) =
            ConfigItemKind::Service.field("health.type").map(|f| f.input_kind)
        else {
            return Vec::new();
        };
        let checks = choices.iter().filter(|(keyword, _)| !matches!(*keyword, "none" | "site"));
        let reworded =
            checks.map(|(keyword, label)| (*keyword, &*label.replace("backend", "program").leak()));
        [("none", "No tracked check")].into_iter().chain(reworded).collect()
    });
    let mut field = FormField::from_key("health.", key);
    field.help = field.help.replace("backend", "program");
    let (section, condition) = form_section_and_visibility(&field.name);
    field.visible_when = if condition == VisibleWhen::Always { VisibleWhen::AnyCheck } else { condition };
    field.section =
        match section == FormSection::HealthCheck || ["port", "user", "password"].contains(&key.name) {
            true => FormSection::TrackedCheck,
            false => FormSection::AdvancedTrackedCheck,
        };
    match key.name {
        "type" => {
            field.help = "Every balancer runs this check against itself. The group moves to a balancer that \
                          passes it. Only an admin can add a check."
                .to_owned();
            field.input_kind = ValueKind::Keyword(TYPE_CHOICES.as_slice());
            (field.default, field.required, field.visible_when) =
                ("none".to_owned(), false, VisibleWhen::Always);
        }
        "port" => {
            "The port on which the program listens.".clone_into(&mut field.help);
            field.visible_when = VisibleWhen::CheckWithPort;
        }
        "name" | "address" => field.label = format!("Check {}", key.name),
        _ => {}
    }
    field
}

fn terms_field() -> FormField {
    let help = "Let's Encrypt has them at letsencrypt.org/repository.";
    FormField::new("acme.terms", "I agree to the CA's terms of service", ValueKind::Boolean, help)
}

fn backend_fields() -> Vec<FormField> {
    fields_of("service.backend", &["name", "address", "port", "weight", "backup"])
}

fn service_fields() -> Vec<FormField> {
    use ValueKind::{Multiline, Text, WordList};
    let tables = [("service", ""), ("service.health", "health."), ("service.http", "http.")];
    let keys = tables
        .into_iter()
        .flat_map(|(table, prefix)| editable_keys_of(table).map(move |key| FormField::from_key(prefix, key)));
    let snat = "An unused address from which the balancer connects to the backends. It is added to the VIP's group. \
                Leave it empty if the group already has one.";
    let directory = "Leave the URL empty to use Let's Encrypt.";
    let emails = "Optional. The CA may send notices about the certificate to this address.";
    let roots = "Needed only if the nodes do not trust the ACME server. Paste the certificate as PEM.";
    let chain = "PEM with the intermediates, or PFX.";
    let user = "Visitors must then log in. If the user exists, the password is replaced.";
    let fields = keys.chain([
        terms_field(),
        FormField::new(USER_NAME_FIELD, "Add a user", Text, user),
        FormField::new(USER_PASSWORD_FIELD, "Password of that user", Text, "Only its hash is stored."),
        FormField::new(UPLOAD_FIELD, "Or upload a certificate", Text, chain),
        FormField::new("key_file", "Private key", Text, "Only if that file lacks the key."),
        FormField::new("pfx_password", "PFX password", Text, "Only for a PFX file."),
        FormField::new("snat", "SNAT address", WordList, snat),
        FormField::new("acme.directory", "ACME directory URL", Text, directory),
        FormField::new("acme.emails", "Contact e-mail address", WordList, emails),
        FormField::new("acme.roots", "CA certificate of the ACME server", Multiline, roots),
    ]);
    let site = Service { mode: Mode::Http, http: Some(Http::default()), ..Service::default() };
    let network_keys: Vec<&str> = site.network_keys().into_iter().map(|(name, _)| name).collect();
    let place = |mut field: FormField| {
        if network_keys.contains(&field.name.as_str()) && !field.help.contains("`@") {
            field.help += ADDRESS_LIST_ADVICE;
        }
        let (section, visible_when) = form_section_and_visibility(&field.name);
        FormField { section, visible_when, ..field }
    };
    let mut fields: Vec<FormField> = fields.map(place).collect();
    // A site should use the limits that suit browsers, so they come first in their section.
    fields.sort_by_key(|field| field.section == FormSection::RateLimits && !field.name.starts_with("http."));
    fields
}
