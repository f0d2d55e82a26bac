//! Finds the requests that lose their protection because they take another route.
//!
//! The hosts, paths and headers in the rules divide all requests into classes. One request of each class is routed
//! before and after the change.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use komainu_proto::diagnostics::{ChangeWarning, FieldWarning};
use komainu_proto::domain::{Http, Protocol, Service};
use komainu_proto::host_pattern::covering_wildcard;
use komainu_proto::http::parse_header_match;
use komainu_state::fixed_response::FixedResponse;
use komainu_state::paths::{NormalPath, PathMatch, PathPattern, path_prefixes_to_match};
use komainu_state::redirect::PathRedirect;
use komainu_state::routing::{HostRank, path_rank};

use super::admission::{Admission, Comparison, NewClients};

/// Stands for the hosts that no service lists.
const ANY_HOST: &str = "*";

/// A lower-case name and a value.
type Header = (String, String);

/// A service that gets requests for a host.
#[derive(Clone, Copy)]
struct Candidate<'a> {
    rank: HostRank,
    service: &'a Service,
    http: &'a Http,
}

impl<'a> Candidate<'a> {
    /// Returns everything that decides whether a request reaches the service's backends.
    fn rules(&self) -> impl Ord + use<'a> {
        let http: &Http = self.http;
        let routing = (self.rank, &http.paths, http.paths_ignore_case, &http.match_headers);
        let treatment = (&http.backend_path, &http.responses, &http.redirects, &http.redirect_to);
        (&self.service.name, routing, treatment)
    }

    fn responses(&self) -> impl Iterator<Item = FixedResponse<'a>> + use<'a> {
        self.http.responses.iter().filter_map(|entry| FixedResponse::parse(entry).ok())
    }

    fn is_protected(&self) -> bool {
        !Admission::of(self.service).is_open() || self.responses().any(|response| response.denies_access())
    }

    fn accepts_header(&self, sent: Option<&Header>) -> bool {
        let mut wanted = self.http.match_headers.iter().filter_map(|entry| parse_header_match(entry));
        let is_sent = |(name, value): Header| {
            sent.is_some_and(|sent| sent.0 == name && (value.is_empty() || sent.1 == value))
        };
        self.http.match_headers.is_empty() || wanted.any(is_sent)
    }

    fn treatment(&self, path: &NormalPath) -> Treatment {
        let matches = |pattern: PathPattern<'_>| {
            !pattern.names_a_spelling() && pattern.ignoring_case(self.http.paths_ignore_case).matches(path)
        };
        let mut redirects = self.http.redirects.iter().filter_map(|entry| PathRedirect::parse(entry).ok());
        if redirects.any(|redirect| matches(redirect.pattern())) {
            return Treatment::Answered;
        }
        match self.responses().find(|response| matches(response.pattern())) {
            Some(response) if response.denies_access() => Treatment::Denied,
            None if self.http.redirect_to.is_none() => Treatment::Forwarded,
            _ => Treatment::Answered,
        }
    }
}

/// What a service does with a request of a client that it has admitted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Treatment {
    Forwarded,
    /// An entry of `responses` denies access.
    Denied,
    /// The proxy sends another response by itself.
    Answered,
}

/// The TCP services of a configuration, by listener and by entry of `hosts`.
pub(super) struct Routes<'a> {
    services: &'a [&'a Service],
    by_host: BTreeMap<(SocketAddr, &'a str), Vec<&'a Service>>,
    no_rules: Http,
}

impl<'a> Routes<'a> {
    pub(super) fn new(services: &'a [&'a Service]) -> Routes<'a> {
        let mut by_host: BTreeMap<(SocketAddr, &str), Vec<&Service>> = BTreeMap::new();
        for service in services.iter().copied().filter(|service| service.protocol == Protocol::Tcp) {
            for vip in service.addresses() {
                for host in hosts(service) {
                    by_host.entry((SocketAddr::new(*vip, service.port), host)).or_default().push(service);
                }
            }
        }
        Routes { services, by_host, no_rules: Http::default() }
    }

    fn candidates(&self, at: SocketAddr, host: &str) -> Vec<Candidate<'_>> {
        let wildcard: Option<String> = covering_wildcard(host);
        let entries = [
            (HostRank::Exact, Some(host).filter(|host| *host != ANY_HOST)),
            (HostRank::Wildcard, wildcard.as_deref()),
            (HostRank::Default, Some(ANY_HOST)),
        ];
        let mut found: Vec<Candidate<'_>> = Vec::new();
        for (rank, entry) in entries {
            let services: Vec<&Service> =
                entry.and_then(|entry| self.by_host.get(&(at, entry)).cloned()).unwrap_or_default();
            for service in services {
                found.push(Candidate {
                    rank,
                    service,
                    http: service.http.as_ref().unwrap_or(&self.no_rules),
                });
            }
        }
        found
    }

    /// Returns the listeners on which an open service leads to the backends and the first page of a service with a
    /// login. The key has the listener and the page, and the value is the open service.
    fn detours(&self, comparison: &mut Comparison<'_>) -> BTreeMap<(SocketAddr, String), &Service> {
        let mut open_listeners: BTreeMap<(IpAddr, u16), BTreeSet<SocketAddr>> = BTreeMap::new();
        for service in self.services.iter().filter(|service| Admission::of(service).is_open()) {
            for backend in backends(service) {
                open_listeners.entry(backend).or_default().insert(SocketAddr::new(service.vip, service.port));
            }
        }
        let mut found: BTreeMap<(SocketAddr, String), &Service> = BTreeMap::new();
        for site in self.services.iter().filter(|service| Admission::of(service).exempt.is_some()) {
            let host: &str = hosts(site).next().unwrap_or(ANY_HOST);
            let first_path: Option<&String> = site.http.iter().flat_map(|http| &http.paths).next();
            let path: String = PathPattern::parse(first_path.map_or("/", String::as_str)).example();
            let normal = NormalPath::new(&path);
            let listeners: BTreeSet<&SocketAddr> =
                backends(site).filter_map(|at| open_listeners.get(&at)).flatten().collect();
            for at in listeners
                .into_iter()
                .filter(|at| at.port() != site.port || !site.addresses().contains(&at.ip()))
            {
                let candidates: Vec<Candidate<'_>> = self.candidates(*at, host);
                if !comparison.may_spend(count_patterns(&candidates)) {
                    return found;
                }
                let Some(open) = route(&candidates, &normal, None) else { continue };
                if Admission::of(open.service).is_open()
                    && open.treatment(&normal) == Treatment::Forwarded
                    && share_a_backend(site, open.service)
                {
                    found.insert((*at, describe_page(*at, host, &path)), open.service);
                }
            }
        }
        found
    }
}

/// Returns one warning for each service that gets requests whose protection was stronger before. `successors` has the
/// new settings of the old services, by their old names.
pub(super) fn warnings<'a>(
    before: &'a Routes<'a>,
    after: &'a Routes<'a>,
    successors: &BTreeMap<&str, &Service>,
    comparison: &mut Comparison<'a>,
) -> Vec<FieldWarning> {
    let mut pages: BTreeMap<&str, String> = BTreeMap::new();
    let mut compared = BTreeSet::new();
    let sites: BTreeSet<&(SocketAddr, &str)> = before.by_host.keys().chain(after.by_host.keys()).collect();
    for (at, host) in sites {
        let old: Vec<Candidate<'a>> = before.candidates(*at, host);
        let new: Vec<Candidate<'a>> = after.candidates(*at, host);
        let is_same: bool = old.iter().map(Candidate::rules).eq(new.iter().map(Candidate::rules));
        if is_same || !old.iter().any(Candidate::is_protected) {
            continue;
        }
        let names =
            [&old, &new].map(|side| side.iter().map(|one| (one.rank, &one.service.name)).collect::<Vec<_>>());
        if compared.insert(names) {
            for (service, path) in opened_paths(&old, &new, successors, comparison) {
                pages.entry(service).or_insert_with(|| describe_page(*at, host, &path));
            }
        }
    }
    // A first configuration has no protection to lose.
    if before.services.iter().any(|service| Admission::of(service).exempt.is_some()) {
        let known = before.detours(comparison);
        for ((_, page), open) in
            after.detours(comparison).into_iter().filter(|(way, _)| !known.contains_key(way))
        {
            pages.entry(&open.name).or_insert(page);
        }
    }
    let warning = |(service, page): (&str, String)| {
        let data = ChangeWarning::ProtectedPageOpened { service: service.to_owned(), page };
        FieldWarning::new(format!("service \"{service}\""), "", data)
    };
    pages.into_iter().map(warning).collect()
}

/// Returns the services of `new` that forward formerly protected requests of one host, each with such a path.
fn opened_paths<'a>(
    old: &[Candidate<'a>],
    new: &[Candidate<'a>],
    successors: &BTreeMap<&str, &Service>,
    comparison: &mut Comparison<'a>,
) -> BTreeMap<&'a str, String> {
    let all: Vec<Candidate<'a>> = [old, new].concat();
    let entries = all.iter().flat_map(|one| &one.http.match_headers);
    let headers: BTreeSet<Option<Header>> =
        entries.map(|entry| parse_header_match(entry)).chain([None]).collect();
    let steps: usize = count_patterns(&all).saturating_mul(headers.len());
    let mut found: BTreeMap<&str, String> = BTreeMap::new();
    for path in example_paths(&all) {
        if !comparison.may_spend(steps) {
            break;
        }
        let normal = NormalPath::new(&path);
        for header in &headers {
            let routed = route(old, &normal, header.as_ref()).zip(route(new, &normal, header.as_ref()));
            let Some((from, to)) = routed.filter(|(_, to)| to.treatment(&normal) == Treatment::Forwarded)
            else {
                continue;
            };
            // The access rules of one service are compared elsewhere.
            let is_same_service: bool =
                successors.get(from.service.name.as_str()).is_some_and(|own| own.name == to.service.name);
            // A default service knows nothing of a new site on other backends.
            let is_new_site: bool = from.rank == HostRank::Default
                && to.rank != from.rank
                && !share_a_backend(from.service, to.service);
            let admission = Admission::of(to.service);
            let is_opened: bool = match from.treatment(&normal) {
                _ if is_new_site => false,
                Treatment::Denied => !admission.is_closed(),
                _ if is_same_service => false,
                _ => comparison.new_clients(Admission::of(from.service), admission) != NewClients::default(),
            };
            if is_opened {
                found.entry(&to.service.name).or_insert_with(|| path.clone());
            }
        }
    }
    found
}

/// Returns a path for each pattern, for the paths next to it, and for each pair of a prefix and a suffix.
fn example_paths(candidates: &[Candidate<'_>]) -> impl Iterator<Item = String> + use<> {
    let mut paths: Vec<String> = Vec::new();
    let mut directories: BTreeSet<String> = BTreeSet::new();
    let mut files: BTreeSet<String> = BTreeSet::new();
    for candidate in candidates {
        let entries = path_prefixes_to_match(candidate.http);
        let of_responses = candidate.responses().map(|response| response.pattern());
        for pattern in entries.iter().map(|entry| PathPattern::parse(entry)).chain(of_responses) {
            let path: String = pattern.example();
            let directory: String = path.trim_end_matches('/').to_owned();
            paths.push(path.clone());
            paths.extend(candidate.http.paths_ignore_case.then(|| path.to_ascii_uppercase()));
            match pattern.kind {
                PathMatch::Exact => {}
                PathMatch::Prefix => {
                    paths.extend([format!("{directory}/page"), format!("{path}-page")]);
                    directories.insert(directory);
                }
                PathMatch::Suffix => _ = files.insert(path),
            }
        }
    }
    let in_directory =
        move |directory: String| files.iter().map(|file| format!("{directory}{file}")).collect::<Vec<_>>();
    paths.into_iter().chain(directories.into_iter().flat_map(in_directory))
}

fn route<'a>(
    candidates: &[Candidate<'a>],
    path: &NormalPath,
    header: Option<&Header>,
) -> Option<Candidate<'a>> {
    let ranked = candidates.iter().filter(|one| one.accepts_header(header)).filter_map(|one| {
        let rank = (
            one.rank,
            path_rank(one.http, path)?,
            one.http.match_headers.is_empty(),
            one.http.paths_ignore_case,
        );
        Some((rank, *one))
    });
    ranked.min_by_key(|(rank, _)| *rank).map(|(_, candidate)| candidate)
}

fn count_patterns(candidates: &[Candidate<'_>]) -> usize {
    let count = |http: &Http| 1 + http.paths.len() + http.responses.len() + http.redirects.len();
    candidates.iter().map(|one| count(one.http)).sum()
}

fn hosts(service: &Service) -> impl Iterator<Item = &str> {
    let listed: &[String] = service.http.as_ref().map_or(&[], |http| &http.hosts);
    listed.iter().map(String::as_str).chain(listed.is_empty().then_some(ANY_HOST))
}

fn backends(service: &Service) -> impl Iterator<Item = (IpAddr, u16)> {
    service.backends.iter().map(|backend| (backend.address, backend.port))
}

fn share_a_backend(one: &Service, other: &Service) -> bool {
    let own: BTreeSet<(IpAddr, u16)> = backends(one).collect();
    backends(other).any(|backend| own.contains(&backend))
}

fn describe_page(at: SocketAddr, host: &str, path: &str) -> String {
    if host == ANY_HOST { format!("{at}{path}") } else { format!("{host}{path}") }
}
