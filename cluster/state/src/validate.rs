//! Validates a cluster configuration. Each error has a field path, a value, a reason and a
//! suggested fix.
//!
//! Every node validates log entries itself, so all releases must accept and reject the same
//! configurations. Stricter checks belong in the admin API.

mod acme;
mod client_limits;
mod connections;
mod health;
mod pools;
mod ports;
mod request;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use komainu_proto::diagnostics::{ChangeWarning, FieldWarning};
use komainu_proto::domain::{Backend, Document, Group, NodeId};
use komainu_proto::keys::FieldPath;

pub use self::acme::is_orderable_host;

/// Expands a table of configuration keys into range checks, one for each key that declares a range.
macro_rules! ranges {
    (
        { $validator:ident, $path:expr, $of:expr }
        $($(#[$meta:meta])* $key:ident $(in $least:literal..=$most:literal)?: $type:ty $(= $default:expr)?;)*
    ) => {
        $($($validator.check_range($path, stringify!($key), &$of.$key, $least..=$most);)?)*
    };
}

mod address_lists;
mod affinity;
mod backends;
mod groups;
mod http;
mod local;
mod logins;
mod services;
mod tcp;

use super::address_list::AddressLists;
use super::limits::{
    MAX_BACKENDS_PER_SERVICE, MAX_BACKENDS_TOTAL, MAX_GROUP_ADDRESSES, MAX_GROUPS, MAX_LOCAL_PORTS_PER_GROUP,
    MAX_SERVICES, MAX_TRACKED_CHECKS,
};
use super::model::State;
use super::renamed_groups::group_addresses;
use crate::outcome::ConfigProblem;

/// The maximum number of networks in a service's `allow` and `deny` lists together. The forwarding
/// engine does one lookup per distinct prefix length.
pub const MAX_CLIENT_NETWORKS: usize = 1000;

/// The maximum length of the name of a group, service or backend. Such a name fits into a DNS label
/// and a terminal column.
const MAX_NAME_LEN: usize = 63;
/// The maximum length of a health check's request path and Host header.
const MAX_PATH_OR_HOST_LEN: usize = 1024;
/// The maximum backend weight. Higher weights would leave fewer than 100 Maglev table slots per
/// unit of the mean backend weight.
const MAX_WEIGHT: u32 = 1000;
/// The number of errors after which validation stops.
const MAX_PROBLEMS: usize = 100;
/// The configuration keys whose values may contain a secret token. Error messages do not include
/// these values.
const SENSITIVE_KEYS: [&str; 7] =
    ["request_headers", "match_headers", "headers", "auth_url", "steps", "args", "password"];

/// The cluster state that a configuration is validated against.
#[derive(Clone, Debug, Default)]
pub struct ValidationContext {
    group_addresses: Vec<(String, Vec<IpAddr>)>,
    group_owners: BTreeMap<String, NodeId>,
    reserved_addresses_with_former_owner: Vec<(IpAddr, NodeId)>,
    node_names: BTreeMap<NodeId, String>,
    local_subnets: Option<Vec<(IpAddr, u8)>>,
    machine_addresses: Vec<(IpAddr, String)>,
    /// The host names of each certificate, or `None` if the certificates are unknown.
    certificate_hosts: Option<Vec<Vec<String>>>,
    has_dns_provider: bool,
    /// The address lists, or `None` if they are unknown.
    address_lists: Option<AddressLists>,
    may_search_lists: bool,
}

impl ValidationContext {
    /// Creates the validation context for `state`. With `ValidationContext::default()`, only the
    /// configuration itself is validated.
    pub fn from_state(state: &State) -> Self {
        ValidationContext {
            group_addresses: state
                .groups
                .iter()
                .map(|g| (g.config.name.clone(), g.addresses().collect()))
                .collect(),
            group_owners: state
                .groups
                .iter()
                .filter_map(|g| Some((g.config.name.clone(), g.owner?)))
                .collect(),
            reserved_addresses_with_former_owner: state.held.iter().map(|h| (h.address, h.node)).collect(),
            node_names: state.members.iter().map(|m| (m.node.id, m.node.name.clone())).collect(),
            local_subnets: None,
            machine_addresses: Vec::new(),
            certificate_hosts: Some(state.certificates.iter().map(|c| c.hosts.clone()).collect()),
            has_dns_provider: state.dns_provider.is_some(),
            address_lists: Some(state.address_lists.clone()),
            may_search_lists: false,
        }
    }

    /// Adds the warnings that depend on the networks in address lists. The state machine leaves them out, because
    /// a search of large lists would delay the Raft thread.
    pub fn with_list_search(self) -> Self {
        ValidationContext { may_search_lists: true, ..self }
    }

    /// Adds the rule that each `dsr` backend must be in the VIP's subnet. `prefixes` lists a node's
    /// local subnets as address and prefix length. The caller supplies them because the replicated
    /// state does not contain them.
    pub fn with_local_subnets(self, prefixes: Vec<(IpAddr, u8)>) -> Self {
        ValidationContext { local_subnets: Some(prefixes), ..self }
    }

    /// Adds the rule that a new VIP group address must not belong to a machine. `machines` lists
    /// the machines' addresses, each with a reason for the error message. Only the node that
    /// receives the API request knows these addresses.
    pub fn with_machine_addresses(self, machines: Vec<(IpAddr, String)>) -> Self {
        ValidationContext { machine_addresses: machines, ..self }
    }

    fn node_name(&self, node: NodeId) -> String {
        self.node_names.get(&node).cloned().unwrap_or_else(|| format!("node {}", node.0))
    }
}

/// Validates a configuration and returns its warnings.
///
/// # Errors
/// Returns the first [`MAX_PROBLEMS`] errors. If a count limit is exceeded, returns only the errors
/// about counts.
pub fn validate(
    document: &Document,
    context: &ValidationContext,
) -> Result<Vec<FieldWarning>, Vec<ConfigProblem>> {
    let exceeded = check_count_limits(document);
    if !exceeded.is_empty() {
        return Err(exceeded);
    }
    let (document, places) = expand_services_per_vip(document);
    let mut applied: BTreeMap<IpAddr, Vec<&str>> = BTreeMap::new();
    for (name, addresses) in &context.group_addresses {
        for address in addresses {
            applied.entry(*address).or_default().push(name);
        }
    }
    let (problems, warnings) = (Vec::new(), Vec::new());
    let mut v = Validator {
        document: &document,
        original_service_indexes: places,
        context,
        current_vip_groups_by_address: applied,
        problems,
        warnings,
    };
    let checks = [
        Validator::check_groups,
        Validator::check_addresses,
        Validator::check_services,
        Validator::check_address_lists,
        Validator::check_http_services,
        Validator::check_client_limits,
        Validator::check_tcp_services,
        Validator::check_automatic_certificates,
        Validator::check_affinities,
        Validator::reject_shared_transparent_backends,
        Validator::check_port_ranges,
        Validator::check_local_delivery,
        Validator::check_tracked_checks,
    ];
    for check in checks {
        check(&mut v);
        if v.has_reached_error_limit() {
            let reason = format!("validation stopped after {MAX_PROBLEMS} errors");
            v.problems.push(new_problem(
                FieldPath::of("configuration"),
                "",
                reason,
                "fix the errors above and try again",
            ));
            break;
        }
    }
    let (problems, mut warnings) = (v.problems, v.warnings);
    // Remove duplicate messages, which arise because a service with several VIPs is checked once
    // per VIP.
    let mut seen = BTreeSet::new();
    warnings.retain(|warning| seen.insert(warning.clone()));
    if problems.is_empty() { Ok(warnings) } else { Err(problems) }
}

/// Checks the limits on the numbers of groups, services, backends and addresses. This runs first,
/// because the time and memory of the other checks depend on these limits.
fn check_count_limits(document: &Document) -> Vec<ConfigProblem> {
    let (mut services, mut backends) = (0, 0);
    for service in &document.services {
        let copies = service.vips.iter().filter(|vip| !service.mode.is_proxied() && **vip != service.vip);
        let (v4, v6): (Vec<IpAddr>, Vec<IpAddr>) = copies.copied().partition(IpAddr::is_ipv4);
        services += 1 + v4.len() + v6.len();
        backends += service.backends.len();
        for vips in [v4, v6] {
            let Some(&vip) = vips.first() else { continue };
            backends += vips.len()
                * service.backends.iter().filter(|b| b.address_in_family_of(vip).is_some()).count();
        }
    }
    let totals = [
        ("group", document.groups.len(), MAX_GROUPS, "groups"),
        ("service", services, MAX_SERVICES, "services"),
        ("service.backend", backends, MAX_BACKENDS_TOTAL, "backends in all services together"),
    ];
    let totals =
        totals.into_iter().filter(|(_, count, most, _)| count > most).map(|(path, count, most, what)| {
            new_problem(
                FieldPath::of(path),
                count,
                format!("there can be at most {most} {what}"),
                "use several clusters",
            )
        });
    let groups = document.groups.iter().enumerate().filter_map(|(i, group)| {
        let count = group_addresses(group).count();
        (count > MAX_GROUP_ADDRESSES).then(|| {
            let reason = format!(
                "a group can have at most {MAX_GROUP_ADDRESSES} addresses in vips, \
                 inside_vips and snat together"
            );
            new_problem(group_path(i, group), count, reason, "spread the addresses over several groups")
        })
    });
    let group_lists = document.groups.iter().enumerate().flat_map(|(i, group)| {
        let lists = [
            (
                "local_ports",
                group.local_ports.len(),
                MAX_LOCAL_PORTS_PER_GROUP,
                "use port ranges, or local = true",
            ),
            ("subnets", group.subnets.len(), MAX_GROUP_ADDRESSES, "list each subnet once"),
            ("gateways", group.gateways.len(), MAX_GROUP_ADDRESSES, "list one gateway for each subnet"),
            ("track", group.track.len(), MAX_TRACKED_CHECKS, "combine several checks in one script"),
        ];
        lists.into_iter().filter(|(_, count, most, _)| count > most).map(move |(key, count, most, action)| {
            let reason = format!("the list can have at most {most} entries");
            new_problem(group_path(i, group).key(key), count, reason, action)
        })
    });
    let services = document.services.iter().enumerate().flat_map(|(i, service)| {
        let lists = [
            ("backend", service.backends.len(), MAX_BACKENDS_PER_SERVICE, "backends"),
            // All VIPs of a service are in one group, so the group's address limit also applies to
            // them.
            ("vips", service.vips.len(), MAX_GROUP_ADDRESSES, "VIPs"),
        ];
        lists.into_iter().filter(|(_, count, most, _)| count > most).map(move |(key, count, most, what)| {
            let path = FieldPath::of("service").index(i).named(&service.name).key(key);
            new_problem(
                path,
                count,
                format!("a service can have at most {most} {what}"),
                "use several services",
            )
        })
    });
    totals.chain(groups).chain(group_lists).chain(services).take(MAX_PROBLEMS).collect()
}

/// Expands each service with several VIPs into one service per VIP. Also returns the original index
/// of each resulting service.
fn expand_services_per_vip(document: &Document) -> (Cow<'_, Document>, Vec<usize>) {
    if document.services.iter().all(|s| s.vips.is_empty()) {
        return (Cow::Borrowed(document), (0..document.services.len()).collect());
    }
    let services = document.services.iter().enumerate();
    let services = services.flat_map(|(place, s)| s.split_by_vip().map(move |s| (place, s.into_owned())));
    let (places, services) = services.unzip();
    (Cow::Owned(Document { groups: document.groups.clone(), services }), places)
}

struct Validator<'a> {
    /// The configuration, expanded to one service per VIP.
    document: &'a Document,
    /// For each expanded service, its index in the original configuration.
    original_service_indexes: Vec<usize>,
    context: &'a ValidationContext,
    /// Maps each address to its VIP groups in the active configuration.
    current_vip_groups_by_address: BTreeMap<IpAddr, Vec<&'a str>>,
    problems: Vec<ConfigProblem>,
    warnings: Vec<FieldWarning>,
}

fn new_problem(
    path: FieldPath,
    value: impl Display,
    reason: impl Into<String>,
    action: impl Into<String>,
) -> ConfigProblem {
    ConfigProblem { path, value: value.to_string(), reason: reason.into(), action: action.into() }
}

impl Validator<'_> {
    /// Returns the field path of service `i` for error messages.
    fn service_path(&self, i: usize) -> FieldPath {
        FieldPath::of("service")
            .index(self.original_service_indexes[i])
            .named(&self.document.services[i].name)
    }

    fn reject(
        &mut self,
        path: &FieldPath,
        value: impl Display,
        reason: impl Into<String>,
        action: impl Into<String>,
    ) {
        if self.has_reached_error_limit() {
            return;
        }
        let mut found = new_problem(path.clone(), value, reason, action);
        let key = path.rsplit('.').next().and_then(|key| key.split('[').next()).unwrap_or_default();
        // A quoted value is text from the configuration and may be secret. An unquoted value is
        // only a count.
        if SENSITIVE_KEYS.contains(&key) && found.value.starts_with('"') {
            found.value.clear();
        }
        // Skip duplicate errors, which arise because a service with several VIPs is checked once
        // per VIP.
        if !self.problems.contains(&found) {
            self.problems.push(found);
        }
    }

    fn warn(&mut self, path: FieldPath, value: impl Display, data: ChangeWarning) {
        self.warnings.push(FieldWarning::new(path, value, data));
    }

    /// Returns whether the error list has reached its limit, so that validation can stop.
    fn has_reached_error_limit(&self) -> bool {
        self.problems.len() >= MAX_PROBLEMS
    }

    /// Returns whether entry `i` represents an additional VIP of the same service as the preceding
    /// entry.
    fn is_additional_vip_entry(&self, i: usize) -> bool {
        i > 0 && self.original_service_indexes[i] == self.original_service_indexes[i - 1]
    }

    fn check_name(&mut self, path: &FieldPath, name: &str) {
        let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
        let starts_well = name.chars().next().is_some_and(|c| c.is_ascii_alphanumeric());
        if name.len() > MAX_NAME_LEN || !starts_well || !name.chars().all(allowed) {
            let action =
                format!("use 1 to {MAX_NAME_LEN} of A-Z a-z 0-9 - _ . and begin with a letter or digit");
            self.reject(path, quote_for_error_message(name), "it is not a valid name", action);
        }
    }

    fn reject_duplicate_name(&mut self, path: &FieldPath, name: &str, first: &str) {
        self.reject(
            path,
            quote_for_error_message(name),
            format!("{first} has the same name"),
            "use a unique name",
        );
    }

    fn check_port(&mut self, path: &FieldPath, port: u16) {
        if port == 0 {
            self.reject(path, port, "0 is not a port", "use 1 to 65535");
        }
    }

    /// Checks that the value of a numeric key, if set, is within `range`.
    fn check_range<T: NumericValue>(
        &mut self,
        path: &FieldPath,
        key: &str,
        value: &T,
        range: RangeInclusive<u64>,
    ) {
        if let Some(number) = value.number().filter(|number| !range.contains(number)) {
            let action = format!("use {} to {}", range.start(), range.end());
            self.reject(&path.key(key), number, "the value is out of range", action);
        }
    }

    /// Checks that `address` is a unicast address that a host can use.
    fn check_unicast_address(&mut self, path: &FieldPath, address: IpAddr) {
        let reason = match address {
            _ if address.is_unspecified() => "it is the unspecified address",
            _ if address.is_loopback() => "it is a loopback address",
            _ if address.is_multicast() => "it is a multicast address",
            IpAddr::V4(a) if a.octets()[0] == 0 => {
                "it is in the reserved network 0.0.0.0/8 (RFC 1122, section 3.2.1.3)"
            }
            IpAddr::V4(a) if a.octets()[0] >= 240 => "it is reserved (RFC 1112, section 4)",
            IpAddr::V6(a) if a.to_ipv4_mapped().is_some() => "it is an IPv4-mapped address",
            IpAddr::V6(a) if a.is_unicast_link_local() => {
                "it is a link-local address, which is only valid on one link"
            }
            _ => return,
        };
        self.reject(path, address, reason, "use a unicast address");
    }
}

/// The value of a numeric configuration key that has an allowed range.
trait NumericValue {
    /// Returns the number, or `None` if the key is not set.
    fn number(&self) -> Option<u64>;
}

impl NumericValue for u32 {
    fn number(&self) -> Option<u64> {
        Some((*self).into())
    }
}

impl<T: Copy + Into<u64>> NumericValue for Option<T> {
    fn number(&self) -> Option<u64> {
        self.map(Into::into)
    }
}

fn group_path(i: usize, group: &Group) -> FieldPath {
    FieldPath::of("group").index(i).named(&group.name)
}

fn backend_path(service_path: &FieldPath, j: usize, backend: &Backend) -> FieldPath {
    service_path.key("backend").index(j).named(&backend.name)
}

/// Quotes `text` for an error message. Truncates long text and escapes unprintable characters.
fn quote_for_error_message(text: &str) -> String {
    let short: String = text.chars().take(MAX_NAME_LEN + 1).collect();
    if short.len() < text.len() { format!("{:?}", short + "…") } else { format!("{text:?}") }
}

fn address_family_name(address: IpAddr) -> &'static str {
    if address.is_ipv4() { "IPv4" } else { "IPv6" }
}
