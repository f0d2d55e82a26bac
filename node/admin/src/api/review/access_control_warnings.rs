//! Warns when a change removes access control from a service, or lets more clients in without a login.

mod address_set;
mod admission;
mod routes;
#[cfg(test)]
mod tests;
mod trusted_proxies;

use std::collections::{BTreeMap, BTreeSet};

use komainu_proto::diagnostics::{ChangeWarning, FieldWarning};
use komainu_proto::domain::{Document, Http, Service};
use komainu_proto::network::Network;
use komainu_state::{AddressLists, State};

use self::admission::{Admission, Comparison, NewClients};
use self::routes::Routes;

/// The maximum number of individual warnings. The remaining warnings are summarised as a count.
const MAX_WARNINGS: usize = 20;
/// The actions with which a custom line rejects a request.
const REJECTING_ACTIONS: [&str; 5] = ["auth", "deny", "reject", "silent-drop", "tarpit"];

/// Returns the warnings for replacing the active configuration with `document`.
pub fn removed_access_control_warnings(state: &State, document: &Document) -> Vec<FieldWarning> {
    let active: Document = state.full_document();
    compare(&Vec::from_iter(&active.services), &Vec::from_iter(&document.services), [&state.address_lists; 2])
}

/// Returns the warnings for replacing the cluster's address lists with `lists`.
pub fn list_update_warnings(state: &State, lists: &AddressLists) -> Vec<FieldWarning> {
    let active: Document = state.full_document();
    let services: Vec<&Service> = active.services.iter().collect();
    compare(&services, &services, [&state.address_lists, lists])
}

fn compare(
    before: &[&Service],
    after: &[&Service],
    [old_lists, new_lists]: [&AddressLists; 2],
) -> Vec<FieldWarning> {
    let by_name: BTreeMap<&str, &Service> = after.iter().map(|s| (s.name.as_str(), *s)).collect();
    let by_route: BTreeMap<_, &Service> = after.iter().map(|s| (service_match_criteria(s), *s)).collect();
    let old_routes = Routes::new(before);
    let new_routes = Routes::new(after);
    let mut comparison = Comparison::new(old_lists, new_lists);
    let mut successors: BTreeMap<&str, &Service> = BTreeMap::new();
    let mut edits: Vec<(Option<&Service>, &Service)> = Vec::new();
    for old in before.iter().copied() {
        // Recognise a renamed service by its VIP, port, protocol, hosts and paths.
        if let Some(new) =
            by_name.get(old.name.as_str()).or_else(|| by_route.get(&service_match_criteria(old)))
        {
            successors.insert(&old.name, new);
            edits.push((Some(old), new));
        }
    }
    let edited: BTreeSet<&str> = successors.values().map(|new| new.name.as_str()).collect();
    edits.extend(after.iter().filter(|new| !edited.contains(new.name.as_str())).map(|new| (None, *new)));

    let mut found: Vec<FieldWarning> = Vec::new();
    for (old, new) in edits.iter().copied() {
        found.extend(service_warnings(old, new, &mut comparison));
    }
    found.extend(trusted_proxies::warnings(before, &edits, &mut comparison));
    found.extend(routes::warnings(&old_routes, &new_routes, &successors, &mut comparison));
    if found.len() > MAX_WARNINGS {
        let count = found.split_off(MAX_WARNINGS).len() as u64;
        found.push(FieldWarning::new("service", "", ChangeWarning::MoreProtectionRemoved { count }));
    }
    if comparison.is_incomplete() {
        found.push(FieldWarning::new("service", "", ChangeWarning::AccessNotCompared {}));
    }
    found
}

/// Returns the warnings about the keys of one service. A new service has no `old` settings.
fn service_warnings<'a>(
    old: Option<&'a Service>,
    new: &'a Service,
    comparison: &mut Comparison<'a>,
) -> Vec<FieldWarning> {
    let warning = |key: &str, data: ChangeWarning| {
        FieldWarning::new(format!("service \"{}\".{key}", new.name), "", data)
    };
    let removed: Vec<&str> = old.map(|old| removed_settings(old, new).collect()).unwrap_or_default();
    let mut found: Vec<FieldWarning> = Vec::new();
    for key in removed.iter().copied() {
        found.push(warning(
            key,
            ChangeWarning::ProtectionRemoved { service: new.name.clone(), key: key.to_owned() },
        ));
    }
    for (key, example) in widened_settings(old.map(Admission::of), Admission::of(new), comparison) {
        if !removed.contains(&key) {
            let data = ChangeWarning::AccessWidened {
                service: new.name.clone(),
                key: key.to_owned(),
                example: example.to_string(),
            };
            found.push(warning(key, data));
        }
    }
    found
}

/// Returns the keys that let more clients in without a login, each with some of those clients. The first exemptions
/// from a new login count only if they are vast.
fn widened_settings<'a>(
    old: Option<Admission<'a>>,
    new: Admission<'a>,
    comparison: &mut Comparison<'a>,
) -> Vec<(&'static str, Network)> {
    // The `deny` of a public site often follows a feed, whose entries come and go every day.
    let restricted: Option<Admission<'a>> = old.filter(|old| !old.is_public());
    let clients: NewClients = restricted.map(|old| comparison.new_clients(old, new)).unwrap_or_default();
    let mut found: Vec<(&str, Network)> = Vec::new();
    if let Some((old, example)) = old.zip(clients.were_denied) {
        let key: &str =
            if comparison.is_no_longer_in_deny(old, new, example.address()) { "deny" } else { "allow" };
        found.push((key, example));
    }
    let had_login: bool = old.is_some_and(|old| old.exempt.is_some());
    let exempted: Option<Network> = match new.exempt {
        Some(_) if had_login => clients.had_to_log_in,
        Some(entries) => comparison.vast_network(entries),
        None => None,
    };
    found.extend(exempted.map(|example| ("http.no_login_from", example)));
    found
}

/// Returns the settings that decide which connections and requests a service receives.
fn service_match_criteria(service: &Service) -> impl Ord + '_ {
    let http = service.http.as_ref().filter(|http| !http.hosts.is_empty() || !http.paths.is_empty());
    (service.vip, service.port, service.protocol, http.map(|http| (&http.hosts, &http.paths)))
}

/// Returns the access control keys that are set in `old` but not in `new`.
fn removed_settings(old: &Service, new: &Service) -> impl Iterator<Item = &'static str> {
    let default = Http::default();
    let (before, after) = (old.http.as_ref().unwrap_or(&default), new.http.as_ref().unwrap_or(&default));
    let needs_certificate = |http: &Http| http.client_ca.is_some() && !http.client_certificate_optional;
    // Replacing `users` with `auth_url`, or the reverse, still requires clients to authenticate.
    let needs_no_login = after.users.is_empty() && after.auth_url.is_none();
    [
        (!old.allow.is_empty() && new.allow.is_empty(), "allow"),
        (!old.deny.is_empty() && new.deny.is_empty(), "deny"),
        (!before.users.is_empty() && needs_no_login, "http.users"),
        (before.auth_url.is_some() && needs_no_login, "http.auth_url"),
        (needs_certificate(before) && !needs_certificate(after), "http.client_ca"),
        (
            before.client_crl.is_some() && after.client_crl.is_none() && after.client_ca.is_some(),
            "http.client_crl",
        ),
        (before.forwarded_only && !after.forwarded_only, "http.forwarded_only"),
        (changes_rejecting_lines(&before.haproxy, &after.haproxy), "http.haproxy"),
    ]
    .into_iter()
    .filter_map(|(is_removed, key)| is_removed.then_some(key))
}

/// Returns whether a custom line that rejects requests has gone, or may now use another ACL.
fn changes_rejecting_lines(before: &[String], after: &[String]) -> bool {
    let rejects =
        |line: &&String| line.split_whitespace().nth(1).is_some_and(|word| REJECTING_ACTIONS.contains(&word));
    let is_acl = |line: &&String| line.split_whitespace().next() == Some("acl");
    let has_same_acls: bool = before.iter().filter(is_acl).eq(after.iter().filter(is_acl));
    before.iter().filter(rejects).any(|line| !has_same_acls || !after.contains(line))
}
