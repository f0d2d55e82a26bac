//! Finds the services that share a host name with a service that authenticates users.
//!
//! One application often serves both the protected and the open paths of a host, and trusts headers
//! such as `Remote-User` on all of them.

use std::collections::{BTreeMap, BTreeSet};

use komainu_proto::host_pattern::covering_wildcard;

use super::{HaproxyConfigModel, Listener, RouteTarget};

/// Returns the names of the services that can receive requests for a protected host. A host is
/// protected if it has `users` or `auth_url` on any path or port.
pub fn services_on_login_protected_hosts(model: &HaproxyConfigModel) -> BTreeSet<String> {
    let pools = model
        .pools
        .iter()
        .filter(|pool| !pool.proxy_settings.users.is_empty() || pool.proxy_settings.auth_url.is_some());
    let with_login: BTreeSet<&str> = pools.map(|pool| pool.name.as_str()).collect();
    if with_login.is_empty() {
        return BTreeSet::new();
    }
    let hosts: Vec<_> = model.listeners.values().flat_map(reachable_services_by_host).collect();
    let has_login = |services: &BTreeSet<&str>| !services.is_disjoint(&with_login);
    // Skip the default host `*`, because the default services of two listeners may serve entirely
    // different hosts.
    let login_hosts = hosts.iter().filter(|(host, services)| *host != "*" && has_login(services));
    let login_hosts: BTreeSet<&str> = login_hosts.map(|(host, _)| *host).collect();
    let affected = hosts.iter().filter(|(host, services)| has_login(services) || login_hosts.contains(host));
    let names: BTreeSet<&str> = affected.flat_map(|(_, services)| services).copied().collect();
    names.into_iter().map(str::to_owned).collect()
}

/// Returns each host of a listener, with the services that its requests can reach. A host without a
/// catch-all route also reaches the services of the wildcard host and the default service.
fn reachable_services_by_host(listener: &Listener) -> Vec<(&str, BTreeSet<&str>)> {
    let mut own: BTreeMap<&str, (BTreeSet<&str>, bool)> = BTreeMap::new();
    for ((host, path), route) in &listener.routes {
        let (services, takes_all) = own.entry(host).or_default();
        *takes_all |= path == "/" && route.default_target.is_some();
        for target in
            route.header_based_route_targets.iter().map(|(_, target)| target).chain(&route.default_target)
        {
            if let RouteTarget::Pool(name) = target {
                services.insert(name);
            }
        }
    }
    let mut hosts = Vec::new();
    for host in own.keys().copied() {
        let (parent, mut reachable) = (covering_wildcard(host), BTreeSet::new());
        let patterns = [Some(host), parent.as_deref(), Some("*")];
        for (services, takes_all) in patterns.into_iter().filter_map(|pattern| own.get(pattern?)) {
            reachable.extend(services.iter().copied());
            if *takes_all {
                break;
            }
        }
        hosts.push((host, reachable));
    }
    hosts
}

#[cfg(test)]
mod tests {
    use komainu_proto::domain::{Document, Http, Mode, Service};

    use super::*;

    #[test]
    fn only_services_that_share_a_host_with_authentication_are_selected() {
        for (protected, open, port, affected) in [
            ("a.example/admin", "a.example/", 80, true),
            ("a.example/admin", "*.example/", 80, true),
            ("a.example/admin", "/", 80, true),
            ("*.example/", "a.example/open", 80, true),
            ("a.example/", "a.example/", 81, true),
            ("a.example/", "/", 80, false),
            ("*.example/", "auth.example/", 80, false),
            ("a.example/admin", "b.example/", 80, false),
            ("/", "/", 81, false),
        ] {
            let service = |name: &str, route: &str, port, auth_url| {
                let (host, path) = route.split_at(route.find('/').unwrap());
                let hosts = [host.to_owned()].into_iter().filter(|host| !host.is_empty()).collect();
                let http = Http { hosts, paths: vec![path.to_owned()], auth_url, ..Http::default() };
                Service {
                    name: name.to_owned(),
                    port,
                    mode: Mode::Http,
                    http: Some(http),
                    ..Service::default()
                }
            };
            let url = Some("http://192.0.2.1/".to_owned());
            let services = vec![service("protected", protected, 80, url), service("open", open, port, None)];
            let model = HaproxyConfigModel::from_document(&Document { groups: Vec::new(), services });
            let flags: Vec<bool> =
                model.pools.iter().map(|pool| pool.shares_hostname_with_protected_service).collect();
            assert_eq!(flags, [true, affected], "{protected} and {open}");
        }
    }
}
