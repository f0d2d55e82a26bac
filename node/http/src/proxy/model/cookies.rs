//! Chooses the names of sticky session cookies.

use std::collections::{BTreeMap, BTreeSet};

use komainu_proto::domain::{Backend, Service};
use komainu_proto::host_pattern::covering_wildcard;

/// The sticky session cookie names that have been assigned to services so far.
///
/// If two services of one host use the same cookie but have no backend in common, each would
/// overwrite the other's cookie. The second service therefore gets its service name appended to the
/// cookie name.
#[derive(Default)]
pub struct CookieNames<'a> {
    /// The indexes of the services, keyed by cookie name and configured host.
    services_by_host: BTreeMap<(&'a str, String), BTreeSet<usize>>,
    /// The service indexes, keyed by cookie name and wildcard host. A service is listed if it uses
    /// the cookie on a host under that wildcard.
    services_by_wildcard: BTreeMap<(&'a str, String), BTreeSet<usize>>,
    /// The backend names of each service.
    backend_names: Vec<BTreeSet<&'a str>>,
}

impl<'a> CookieNames<'a> {
    /// Registers `service` and returns the name of its cookie.
    pub fn assign_name(&mut self, service: &'a Service, backends: &[&'a Backend]) -> Option<String> {
        let http = service.http.as_ref()?;
        let cookie = http.cookie.as_deref()?;
        let servers: BTreeSet<&str> = backends.iter().map(|backend| backend.internal_name()).collect();
        let any = ["*".to_owned()];
        let hosts = if http.hosts.is_empty() { &any[..] } else { &http.hosts };
        let mut others = BTreeSet::new();
        for host in hosts {
            let wildcards = wildcards_matching_host(host);
            for name in wildcards.iter().chain([host]) {
                others.extend(
                    self.services_by_host.get(&(cookie, name.clone())).into_iter().flatten().copied(),
                );
            }
            others.extend(
                self.services_by_wildcard.get(&(cookie, host.clone())).into_iter().flatten().copied(),
            );
        }
        for host in hosts {
            self.services_by_host.entry((cookie, host.clone())).or_default().insert(self.backend_names.len());
            for wildcard in wildcards_matching_host(host) {
                self.services_by_wildcard
                    .entry((cookie, wildcard))
                    .or_default()
                    .insert(self.backend_names.len());
            }
        }
        let is_taken = others
            .iter()
            .filter_map(|other| self.backend_names.get(*other))
            .any(|of_other| !of_other.is_empty() && !servers.is_empty() && of_other.is_disjoint(&servers));
        self.backend_names.push(servers);
        Some(if is_taken { format!("{cookie}-{}", service.internal_name()) } else { cookie.to_owned() })
    }
}

/// Returns the broader patterns that match `host`: the wildcard of its parent domain, and `*`.
fn wildcards_matching_host(host: &str) -> Vec<String> {
    covering_wildcard(host).into_iter().chain((host != "*").then(|| "*".to_owned())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use komainu_config::document;

    /// Builds a test configuration and returns each service's sticky cookie name. A service is
    /// given as its hosts and its backend names.
    fn cookie_names(services: &[(&str, &[&str])]) -> Vec<String> {
        let mut text = "[[group]]\nname = \"web\"\nvips = [\"192.0.2.100\"]\n".to_owned();
        for (i, (hosts, servers)) in services.iter().enumerate() {
            text += &format!(
                "[[service]]\nname = \"s{i}\"\ngroup = \"web\"\nvip = \"192.0.2.100\"\nport = 80\nmode = \"http\"\n\
                 http = {{ hosts = {hosts}, cookie = \"SRV\" }}\n"
            );
            for server in *servers {
                text +=
                    &format!("[[service.backend]]\nname = \"{server}\"\naddress = \"10.0.0.1\"\nport = 80\n");
            }
        }
        let document = document::parse("services.toml", &text).unwrap().document;
        let mut cookies = CookieNames::default();
        let names = document
            .services
            .iter()
            .map(|s| cookies.assign_name(s, &s.backends.iter().collect::<Vec<_>>()).unwrap());
        names.collect()
    }

    #[test]
    fn services_with_a_shared_host_and_disjoint_backends_get_distinct_cookies() {
        for (first, second, overlap) in [
            ("['a.example']", "['b.example', 'a.example']", true),
            ("['a.example']", "['*.example']", true),
            ("['*.example']", "['a.example']", true),
            ("[]", "['a.example']", true),
            ("['*.example']", "[]", true),
            ("['a.example']", "['b.example']", false),
            ("['*.a.example']", "['a.example']", false),
            ("['*.a.example']", "['*.b.example']", false),
        ] {
            let own = if overlap { "SRV-s1" } else { "SRV" };
            assert_eq!(cookie_names(&[(first, &["x"]), (second, &["y"])]), ["SRV", own], "{first} {second}");
            assert_eq!(cookie_names(&[(first, &["x", "z"]), (second, &["y", "z"])]), ["SRV", "SRV"]);
            assert_eq!(cookie_names(&[(first, &[]), (second, &["y"])]), ["SRV", "SRV"]);
        }
    }
}
