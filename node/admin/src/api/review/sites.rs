//! Finds the addresses, hosts and paths of a service that a new configuration no longer serves.

use std::collections::BTreeMap;
use std::net::IpAddr;

use komainu_proto::domain::{Http, Mode, Service};
use komainu_proto::host_pattern::host_matches;
use komainu_state::paths::PathPattern;

/// Describes the sites of `old` that none of `services` lists.
pub(crate) fn lost_sites(old: &Service, services: &[Service]) -> Vec<String> {
    find_lost_sites(old, services).into_keys().collect()
}

/// Returns a lost site whose visitors get the content of another service instead of an error.
pub(crate) fn diverted_site(old: &Service, services: &[Service]) -> Option<String> {
    find_lost_sites(old, services).into_iter().find_map(|(site, is_diverted)| is_diverted.then_some(site))
}

/// Returns the lost sites, and for each whether a broader rule of another service matches it.
fn find_lost_sites(old: &Service, services: &[Service]) -> BTreeMap<String, bool> {
    let no_rules = Http::default();
    let rules = old.http.as_ref().unwrap_or(&no_rules);
    let mut lost = BTreeMap::new();
    for vip in old.addresses() {
        let at_endpoint: Vec<&Service> =
            services.iter().filter(|new| shares_endpoint(old, new, *vip)).collect();
        for host in entries_or_any(&rules.hosts) {
            for path in entries_or_any(&rules.paths) {
                if !at_endpoint.iter().any(|new| serves(new, old, host, path)) {
                    let is_diverted = at_endpoint.iter().any(|new| includes_site(new, host, path));
                    let host = host.map_or_else(|| old.endpoint_for_vip(*vip), str::to_owned);
                    lost.insert(host + path.unwrap_or_default().trim_start_matches('='), is_diverted);
                }
            }
        }
    }
    lost
}

fn shares_endpoint(old: &Service, new: &Service, vip: IpAddr) -> bool {
    new.protocol == old.protocol && old.ports() == new.ports() && new.addresses().contains(&vip)
}

/// An empty list matches everything, for which the result has `None`.
fn entries_or_any(list: &[String]) -> impl Iterator<Item = Option<&str>> {
    list.iter().map(|entry| Some(entry.as_str())).chain(list.is_empty().then_some(None))
}

/// A broader rule counts only in the same service. Another site would show the visitors its own content.
fn serves(new: &Service, old: &Service, host: Option<&str>, path: Option<&str>) -> bool {
    if new.mode != Mode::Http || old.mode != Mode::Http {
        return true;
    }
    let no_rules = Http::default();
    let rules = new.http.as_ref().unwrap_or(&no_rules);
    let old_headers = &old.http.as_ref().unwrap_or(&no_rules).match_headers;
    if new.internal_name() == old.internal_name() {
        return includes_site(new, host, path);
    }
    let has_host = entries_or_any(&rules.hosts).any(|own| own == host);
    let has_path = entries_or_any(&rules.paths).any(|own| own == path);
    has_host && has_path && rules.match_headers == *old_headers
}

fn includes_site(service: &Service, host: Option<&str>, path: Option<&str>) -> bool {
    let Some(rules) = &service.http else { return true };
    let has_host: bool = rules.hosts.is_empty()
        || host.is_some_and(|host| rules.hosts.iter().any(|own| host_matches(own, host)));
    let wanted = PathPattern::parse(path.unwrap_or("/"));
    let includes =
        |own: &String| PathPattern::parse(own).ignoring_case(rules.paths_ignore_case).includes(&wanted);
    has_host && (rules.paths.is_empty() || rules.paths.iter().any(includes))
}
