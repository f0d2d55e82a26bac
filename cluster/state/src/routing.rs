//! Ranks the services that match a request, as the proxy does: by host, and then by path.

use komainu_proto::domain::{Http, Mode, Service};
use komainu_proto::host_pattern::host_matches;

use crate::paths::{NormalPath, PathPattern, PathRank, path_prefixes_to_match};

/// How a service matches a host, from the best match to the worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum HostRank {
    /// The service lists the host.
    Exact,
    /// The service lists the host's wildcard.
    Wildcard,
    /// The service lists no hosts.
    Default,
}

/// Returns the rank of a service that matches the host and the path. The lowest rank wins. Headers are not compared.
pub fn precedence(service: &Service, host: &str, path: &str) -> Option<(HostRank, PathRank)> {
    let no_rules = Http::default();
    let http: &Http = service.http.as_ref().filter(|_| service.mode == Mode::Http).unwrap_or(&no_rules);
    Some((host_rank(&http.hosts, host)?, path_rank(http, &NormalPath::new(path))?))
}

/// Returns the rank of the best entry of `paths` that matches.
pub fn path_rank(http: &Http, path: &NormalPath) -> Option<PathRank> {
    let entries = path_prefixes_to_match(http);
    let patterns = entries.iter().map(|entry| PathPattern::parse(entry));
    patterns.filter(|pattern| pattern.matches(path)).map(|pattern| pattern.rank()).min()
}

fn host_rank(patterns: &[String], host: &str) -> Option<HostRank> {
    if patterns.is_empty() {
        return Some(HostRank::Default);
    }
    let matching = patterns.iter().filter(|pattern| host_matches(pattern, host));
    matching.map(|pattern| if pattern.starts_with('*') { HostRank::Wildcard } else { HostRank::Exact }).min()
}
