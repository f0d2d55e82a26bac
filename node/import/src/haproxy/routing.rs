//! Translates `use_backend` rules into `hosts`, `paths` and `match_headers`.
//!
//! HAProxy takes the first matching rule, and Komainu the most specific route. The hosts, paths and
//! headers that the rules name divide all requests into classes. A route is added wherever a class
//! would otherwise reach another backend. The result is accepted only if both orders then agree on
//! a request from every class.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use komainu_proto::host_pattern::covering_wildcard;

use super::alteration::{READS_REPLACED_HEADER, is_replaced_header};
use super::condition::{Condition, Sample, Term, Test};
use super::translator::Translator;
use crate::interface::Error;
use crate::keys::Keys;
use crate::notes::Notes;
use crate::source::StatementId;

/// Stands for any text that no rule names.
const OTHER: &str = "\u{1}";
const ANY_HOST: &str = "*";
/// Maximum number of entries in `match_headers`.
const MAX_MATCHED_HEADERS: usize = 20;

/// The index of a backend, or `None` if a request has none.
pub type Target = Option<usize>;
/// A header name, and a value or the empty string for any value.
type Header = (String, String);

/// A `use_backend` statement.
pub struct Rule {
    pub id: StatementId,
    pub condition: Condition,
    pub backend: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum PathKind {
    Exact,
    Prefix,
    Suffix,
    /// The prefix `/`.
    Any,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct PathPattern {
    kind: PathKind,
    text: String,
    ignores_case: bool,
}

impl PathPattern {
    fn any() -> PathPattern {
        PathPattern { kind: PathKind::Any, text: "/".to_owned(), ignores_case: false }
    }

    /// Returns Komainu's order of paths. The least value wins.
    fn precedence(&self) -> (PathKind, Reverse<usize>) {
        (self.kind, Reverse(self.text.len()))
    }

    fn matches(&self, path: &str) -> bool {
        let method = match self.kind {
            PathKind::Exact => "str",
            PathKind::Prefix | PathKind::Any => "beg",
            PathKind::Suffix => "end",
        };
        text_matches(method, path, &self.text, self.ignores_case)
    }

    /// Returns the pattern's text as it is written, and with the case of every letter swapped.
    fn spellings(&self) -> [String; 2] {
        let swap =
            |c: char| if c.is_ascii_lowercase() { c.to_ascii_uppercase() } else { c.to_ascii_lowercase() };
        [self.text.clone(), self.text.chars().map(swap).collect()]
    }

    /// Returns paths that match this pattern and no more specific one. A prefix wins over all of
    /// `suffixes`, so its examples include them.
    fn examples(&self, suffixes: &[String]) -> Vec<String> {
        let mut examples: Vec<String> = self.own_examples().collect();
        if self.kind == PathKind::Prefix {
            examples.extend(suffixes.iter().map(|suffix| format!("{}{OTHER}{suffix}", self.text)));
        }
        examples
    }

    fn own_examples(&self) -> impl Iterator<Item = String> + '_ {
        self.spellings().into_iter().take(1 + usize::from(self.ignores_case)).map(|text| match self.kind {
            PathKind::Exact => text,
            PathKind::Prefix | PathKind::Any => text + OTHER,
            PathKind::Suffix => format!("/{OTHER}{text}"),
        })
    }

    fn entry(&self) -> String {
        match self.kind {
            PathKind::Exact => format!("={}", self.text),
            PathKind::Prefix | PathKind::Any => self.text.clone(),
            PathKind::Suffix => format!("*{}", self.text),
        }
    }
}

/// The requests that one service receives.
#[derive(Clone, Debug)]
pub struct Route {
    pub target: Target,
    hosts: Vec<String>,
    paths: Vec<PathPattern>,
    /// The spellings of one header, of which a request must have one.
    headers: Vec<Header>,
}

impl Route {
    pub fn for_all_requests(target: Target) -> Route {
        Route {
            target,
            hosts: vec![ANY_HOST.to_owned()],
            paths: vec![PathPattern::any()],
            headers: Vec::new(),
        }
    }

    pub fn has_hosts(&self) -> bool {
        self.hosts != [ANY_HOST]
    }

    pub fn host_count(&self) -> usize {
        self.hosts.len()
    }

    /// Returns false if no request of this route can match `condition` in HAProxy, however it spells
    /// its host.
    pub fn may_match(&self, condition: &Condition) -> bool {
        let may_match = |test: &Test, host: &String| {
            // A request may add a dot and a port to the name.
            let may_span_end = |pattern: &String| {
                pattern.ends_with('.') || pattern.contains(".:") || pattern.parse::<u16>().is_ok()
            };
            test.sample != Sample::Host
                || test
                    .patterns
                    .iter()
                    .any(|pattern| may_span_end(pattern) || host_matches(&test.method, host, pattern))
        };
        let may_hold = |term: &Term, host: &String| {
            term.is_negated || term.tests.iter().any(|test| may_match(test, host))
        };
        condition.is_unless
            || self.hosts.iter().any(|host| {
                host.contains('*')
                    || condition
                        .alternatives
                        .iter()
                        .any(|terms| terms.iter().all(|term| may_hold(term, host)))
            })
    }

    pub fn to_keys(&self) -> Keys {
        let mut keys = Keys::default();
        if self.has_hosts() {
            keys.set("hosts", self.hosts.clone());
        }
        if self.paths != [PathPattern::any()] {
            keys.set("paths", self.paths.iter().map(PathPattern::entry).collect::<Vec<_>>());
        }
        let headers =
            self.headers.iter().map(|(name, value)| format!("{name}: {value}").trim_end().to_owned());
        keys.with("paths_ignore_case", self.paths.iter().any(|path| path.ignores_case))
            .with("match_headers", headers.collect::<Vec<_>>())
    }
}

struct Request<'a> {
    host: &'a str,
    path: &'a str,
    headers: &'a [&'a Header],
}

/// The hosts and headers that the rules name.
#[derive(Default)]
struct Classes {
    hosts: BTreeSet<String>,
    headers: Vec<Header>,
}

/// An entry of `hosts`, with the part of the rules that concerns it.
struct Site<'a> {
    host: &'a str,
    /// The rules that can match a request for the host.
    rules: Vec<&'a Rule>,
    /// The paths that these rules name, and those of the less specific entries of `hosts`.
    paths: BTreeSet<PathPattern>,
}

/// The rules of a frontend.
pub struct Routing {
    pub rules: Vec<Rule>,
    pub default: Target,
}

impl Routing {
    /// Returns routes that select the same backends, or blocks the port. `changed` holds the parts
    /// of the request that earlier rules rewrite. With `needs_catch_all`, every request gets a
    /// route. With `by_server_name`, only named hosts get one.
    pub fn to_routes(
        &self,
        translator: &Translator<'_>,
        changed: &[Sample],
        needs_catch_all: bool,
        by_server_name: bool,
        notes: &mut Notes,
    ) -> Result<Vec<Route>, Error> {
        let mut classes = Classes::default();
        classes.hosts.extend(translator.options.hosts.iter().map(|host| host.to_ascii_lowercase()));
        let tests =
            || self.rules.iter().flat_map(|rule| rule.condition.tests().map(move |test| (rule.id, test)));
        for (id, test) in tests() {
            let result = match changed.contains(&test.sample) {
                true => Err(
                    "the frontend rewrites this part of the request before routing, whereas Komainu routes first",
                ),
                false => classes.add(id, test, by_server_name, notes),
            };
            if let Err(reason) = result {
                notes.block(id, reason);
            }
        }
        let steps: usize = self.rules.iter().map(|rule| rule.condition.steps()).sum();
        translator.sources.spend(steps.saturating_mul(classes.hosts.len()))?;
        for (id, test) in tests().filter(|(_, test)| is_host_test(test)) {
            let is_known = |pattern: &String| {
                classes.hosts.iter().any(|host| host_matches(&test.method, &example_host(host), pattern))
            };
            if !test.patterns.iter().all(is_known) {
                notes.block(id, "the rule matches a part of a host name; give the full names with --host");
            }
        }

        if notes.is_blocked() {
            return Ok(Vec::new());
        }

        let mut hosts: Vec<&str> = classes.hosts.iter().map(String::as_str).collect();
        hosts.sort_by_key(|host| !host.starts_with('*'));
        if !by_server_name {
            hosts.insert(0, ANY_HOST);
        }
        let mut sites: Vec<Site<'_>> = Vec::new();
        for host in hosts {
            sites.push(self.site(host, &sites));
        }

        let mut routes =
            Vec::from_iter(needs_catch_all.then(|| Route::for_all_requests(self.select_other())));
        for site in &sites {
            let mut patterns: Vec<&PathPattern> = site.paths.iter().collect();
            patterns.sort_by_key(|pattern| Reverse((pattern.precedence(), pattern.ignores_case)));
            let suffixes = patterns.iter().filter(|pattern| pattern.kind == PathKind::Suffix);
            let suffixes: Vec<String> = suffixes.map(|pattern| pattern.text.clone()).collect();
            let (example, cost) = (example_host(site.host), site.cost(&routes));
            translator.sources.spend(site.request_count(&classes).saturating_mul(cost))?;
            for &pattern in &patterns {
                for header in std::iter::once(None).chain(classes.headers.iter().map(Some)) {
                    let headers = Vec::from_iter(header);
                    translator.sources.spend(routes.len() * (1 + suffixes.len()))?;
                    let wrong = pattern.examples(&suffixes).into_iter().find_map(|path| {
                        self.disagreement(
                            site,
                            &routes,
                            &Request { host: &example, path: &path, headers: &headers },
                        )
                    });
                    if let Some(target) = wrong {
                        routes.push(Route {
                            target,
                            hosts: vec![site.host.to_owned()],
                            paths: vec![pattern.clone()],
                            headers: Vec::from_iter(header.cloned()),
                        });
                    }
                }
            }
        }
        let routes = merge(routes);
        for site in &sites {
            translator.sources.spend(site.request_count(&classes).saturating_mul(site.cost(&routes)))?;
        }
        if let Some(request) = sites.iter().find_map(|site| self.find_disagreement(site, &routes, &classes)) {
            let reason = format!(
                "HAProxy takes the first matching rule and Komainu the most specific, and they disagree on {request}"
            );
            self.rules.iter().for_each(|rule| notes.block(rule.id, reason.clone()));
        }
        Ok(routes)
    }

    fn site<'a>(&'a self, host: &'a str, less_specific: &[Site<'_>]) -> Site<'a> {
        let example = example_host(host);
        let may_hold = |term: &Term| {
            let matches = |test: &Test| {
                test.patterns.iter().any(|pattern| host_matches(&test.method, &example, pattern))
            };
            !term.tests.iter().all(is_host_test) || term.tests.iter().any(matches) != term.is_negated
        };
        let may_match = |rule: &&Rule| {
            rule.condition.is_unless
                || rule.condition.alternatives.iter().any(|terms| terms.iter().all(may_hold))
        };
        let rules: Vec<&Rule> = self.rules.iter().filter(may_match).collect();
        let mut paths: BTreeSet<PathPattern> =
            rules.iter().flat_map(|rule| rule.condition.tests()).flat_map(path_patterns).collect();
        paths.insert(PathPattern::any());
        for other in
            less_specific.iter().filter(|other| other.host == ANY_HOST || other.host == wildcard_of(host))
        {
            paths.extend(other.paths.iter().cloned());
        }
        Site { host, rules, paths }
    }

    /// Returns the number of names that [`Routing::find_misrouted_name`] tries.
    pub fn misrouted_name_count(&self, routes: &[Route]) -> usize {
        4 * self.partial_names().count() * wildcard_domains(routes).count()
    }

    /// Returns a rule and a server name that the rule matches in part, if a wildcard route would give
    /// that name another backend than HAProxy does.
    pub fn find_misrouted_name(&self, routes: &[Route]) -> Option<(StatementId, String)> {
        self.partial_names().find_map(|(id, pattern)| {
            let label = bare_host(pattern).split('.').next().unwrap_or_default().to_owned();
            let labels = [
                format!("{OTHER}{label}"),
                format!("{label}{OTHER}"),
                format!("{OTHER}{label}{OTHER}"),
                label,
            ];
            let mut names = wildcard_domains(routes)
                .flat_map(|domain| labels.iter().map(move |label| format!("{label}{domain}")));
            let is_misrouted = |host: &String| {
                let request = Request { host, path: "/", headers: &[] };
                !host.starts_with('.')
                    && select_route(routes, &request)
                        .is_some_and(|target| Some(target) != self.select(self.rules.iter(), &request))
            };
            names.find(is_misrouted).map(|name| (id, name.replace(OTHER, "x")))
        })
    }

    fn partial_names(&self) -> impl Iterator<Item = (StatementId, &String)> {
        self.rules.iter().flat_map(|rule| {
            let tests = rule.condition.tests().filter(|test| is_host_test(test) && test.method != "str");
            tests.flat_map(|test| &test.patterns).map(|pattern| (rule.id, pattern))
        })
    }

    /// Blocks rules that tell backends apart by the port in the Host header, which Komainu ignores.
    pub fn block_rules_that_differ_in_host_port(&self, listener_port: u16, notes: &mut Notes) {
        let listener_port = listener_port.to_string();
        let mut first_rules: BTreeMap<String, (usize, BTreeSet<&str>)> = BTreeMap::new();
        for rule in &self.rules {
            let mut ports: BTreeMap<String, BTreeSet<&str>> = BTreeMap::new();
            for pattern in
                rule.condition.tests().filter(|test| is_host_test(test)).flat_map(|test| &test.patterns)
            {
                let port = pattern.split_once(':').map_or("", |(_, port)| port);
                ports.entry(bare_host(pattern)).or_default().insert(port);
            }
            for (host, ports) in ports {
                let is_for_other_port = !ports.contains("") && !ports.contains(listener_port.as_str());
                let takes_from_default =
                    is_for_other_port && self.default.is_some_and(|default| default != rule.backend);
                let needs_port = host.is_empty() || takes_from_default;
                let (backend, first_ports) = first_rules.entry(host).or_insert((rule.backend, ports.clone()));
                if needs_port || (*backend != rule.backend && *first_ports != ports) {
                    notes.block(
                        rule.id,
                        "the choice depends on the port in the Host header, which Komainu ignores",
                    );
                }
            }
        }
    }

    /// Returns the backend for a request that has nothing that the rules name.
    pub fn select_other(&self) -> Target {
        self.select(self.rules.iter(), &Request { host: OTHER, path: &format!("/{OTHER}"), headers: &[] })
    }

    /// Returns the backend that HAProxy selects, if only `rules` can match the request.
    fn select<'a>(&self, mut rules: impl Iterator<Item = &'a Rule>, request: &Request<'_>) -> Target {
        let matches = |test: &Test| match &test.sample {
            Sample::Path => test
                .patterns
                .iter()
                .any(|pattern| text_matches(&test.method, request.path, pattern, test.ignores_case)),
            Sample::Header(name) => request.headers.iter().any(|(sent, value)| {
                let matches = |pattern: &String| {
                    let mut items = value.split(',').map(str::trim).chain([value.as_str()]);
                    items.any(|item| text_matches("str", item, pattern, test.ignores_case))
                };
                sent == name && (test.method == "found" || test.patterns.iter().any(matches))
            }),
            _ => test.patterns.iter().any(|pattern| host_matches(&test.method, request.host, pattern)),
        };
        rules.find(|rule| rule.condition.holds(&matches)).map(|rule| rule.backend).or(self.default)
    }

    /// Returns HAProxy's choice if `routes` select something else.
    fn disagreement(&self, site: &Site<'_>, routes: &[Route], request: &Request<'_>) -> Option<Target> {
        Some(self.select(site.rules.iter().copied(), request))
            .filter(|expected| *expected != select_route(routes, request))
    }

    /// Compares both orders on every combination of a prefix, a suffix and two headers.
    fn find_disagreement(&self, site: &Site<'_>, routes: &[Route], classes: &Classes) -> Option<String> {
        let spellings = |kind: PathKind| {
            site.paths.iter().filter(move |path| path.kind == kind).flat_map(PathPattern::spellings)
        };
        let mut paths: BTreeSet<String> = spellings(PathKind::Exact).collect();
        for prefix in spellings(PathKind::Prefix).chain(["/".to_owned()]) {
            paths.extend(
                spellings(PathKind::Suffix)
                    .flat_map(|suffix| [format!("{prefix}{suffix}"), format!("{prefix}{OTHER}{suffix}")]),
            );
            paths.extend([format!("{prefix}{OTHER}"), prefix]);
        }
        let optional = || std::iter::once(None).chain(classes.headers.iter().map(Some));
        let pairs = optional().flat_map(|first| {
            optional().map(move |second| first.into_iter().chain(second).collect::<Vec<_>>())
        });
        let host = example_host(site.host);
        for headers in pairs {
            let differs = |path: &&String| {
                self.disagreement(site, routes, &Request { host: &host, path, headers: &headers }).is_some()
            };
            if let Some(path) = paths.iter().find(differs) {
                let names: String = headers.iter().map(|(name, _)| format!(" with {name}")).collect();
                return Some(format!("{host}{path}{names}").replace(OTHER, "*"));
            }
        }
        None
    }
}

impl Site<'_> {
    /// Returns the largest number of requests that a comparison tries.
    fn request_count(&self, classes: &Classes) -> usize {
        let count = |kinds: &[PathKind]| {
            2 * self.paths.iter().filter(|pattern| kinds.contains(&pattern.kind)).count()
        };
        let paths = 2 * self.paths.len()
            + count(&[PathKind::Prefix, PathKind::Any]) * (1 + 2 * count(&[PathKind::Suffix]));
        paths.saturating_mul((1 + classes.headers.len()).pow(2))
    }

    /// Returns the cost of comparing one request.
    fn cost(&self, routes: &[Route]) -> usize {
        let rules: usize = self.rules.iter().map(|rule| rule.condition.steps()).sum();
        rules + self.paths.len() + routes.iter().map(Route::host_count).sum::<usize>()
    }
}

impl Classes {
    fn add(
        &mut self,
        id: StatementId,
        test: &Test,
        by_server_name: bool,
        notes: &mut Notes,
    ) -> Result<(), &'static str> {
        let method = test.method.as_str();
        match &test.sample {
            Sample::Constant(_) => {}
            sample if by_server_name != (*sample == Sample::ServerName) => {
                return Err(
                    "mode tcp can route only by the TLS server name, and mode http only by host, path and header",
                );
            }
            _ if is_host_test(test) && matches!(method, "str" | "beg" | "end" | "dom" | "sub") => {
                for pattern in &test.patterns {
                    let name = bare_host(pattern);
                    let is_whole = name.contains('.') && !name.starts_with('.') && !name.ends_with('.');
                    if method == "str" || is_whole {
                        self.hosts.insert(name.clone());
                    }
                    if matches!(method, "end" | "dom" | "sub")
                        && (is_whole || (name.starts_with('.') && !name.ends_with('.')))
                    {
                        self.hosts.insert(format!("*.{}", name.trim_start_matches('.')));
                    }
                }
                if self.hosts.iter().any(|host| host.trim_start_matches("*.").contains('*'))
                    || test.patterns.iter().any(|p| p.contains('*'))
                {
                    return Err(
                        "HAProxy matches * literally in a host name, whereas Komainu reads it as a wildcard",
                    );
                }
                notes.differs(
                    id,
                    "host_matching",
                    "a host name matches in any case, with any port, and with a trailing dot",
                );
                if method != "str" {
                    let difference = "only the names in hosts match, and * stands for one label; add further names with --host";
                    notes.differs(id, "partial_host", difference);
                }
                if test.sample == Sample::TerminatedServerName {
                    notes.differs(
                        id,
                        "host_matching",
                        "requests are routed by the Host header instead of the TLS server name",
                    );
                }
            }
            Sample::Path if matches!(method, "str" | "beg" | "end") => {
                let difference = "routing decodes the path and merges slashes, and an ambiguous path such as /a/../b gets status 400";
                notes.differs(id, "path_matching", difference);
            }
            Sample::Header(name) if is_replaced_header(name) => return Err(READS_REPLACED_HEADER),
            Sample::Header(name)
                if method == "found" || (method == "str" && test.patterns.iter().all(|p| !p.is_empty())) =>
            {
                let values =
                    if method == "found" { vec![String::new()] } else { header_spellings(name, test) };
                for header in values.into_iter().map(|value| (name.clone(), value)) {
                    if !self.headers.contains(&header) {
                        self.headers.push(header);
                    }
                }
                if method == "str" {
                    notes.differs(
                        id,
                        "header_matching",
                        "the header's whole value must have one of the spellings in match_headers",
                    );
                }
            }
            _ => {
                return Err(
                    "Komainu routes only by host name, by exact path, prefix or suffix, and by header value",
                );
            }
        }
        Ok(())
    }
}

/// Returns the entries of `paths` for a test, which has none unless it reads the path.
fn path_patterns(test: &Test) -> impl Iterator<Item = PathPattern> + '_ {
    let kind = match test.method.as_str() {
        "str" => PathKind::Exact,
        "beg" => PathKind::Prefix,
        _ => PathKind::Suffix,
    };
    let is_needed = move |text: &&String| {
        test.sample == Sample::Path
            && (kind == PathKind::Suffix || text.starts_with('/'))
            && !text.contains(['?', '#'])
            && (kind != PathKind::Prefix || *text != "/")
    };
    test.patterns.iter().filter(is_needed).map(move |text| PathPattern {
        kind,
        text: if test.ignores_case { text.to_ascii_lowercase() } else { text.clone() },
        ignores_case: test.ignores_case,
    })
}

/// Returns the values that clients commonly send for the patterns of a test. Komainu compares whole
/// values with regard to case.
fn header_spellings(name: &str, test: &Test) -> Vec<String> {
    let mut values = Vec::new();
    for pattern in &test.patterns {
        values.push(pattern.clone());
        if test.ignores_case {
            let lower = pattern.to_ascii_lowercase();
            let mut capitalised = lower.clone();
            capitalised.get_mut(..1).into_iter().for_each(str::make_ascii_uppercase);
            values.extend([lower, capitalised]);
        }
    }
    // Firefox sends this value for a WebSocket.
    if name == "connection" && values.iter().any(|value| value == "Upgrade") {
        values.push("keep-alive, Upgrade".to_owned());
    }
    values
}

/// Returns the wildcard entry of `hosts` that matches `host`.
fn wildcard_of(host: &str) -> String {
    if host.starts_with("*.") { host.to_owned() } else { covering_wildcard(host).unwrap_or_default() }
}

/// Returns the domains of the wildcard entries, each with its leading dot.
fn wildcard_domains(routes: &[Route]) -> impl Iterator<Item = &str> {
    routes
        .iter()
        .flat_map(|route| &route.hosts)
        .filter(|host| *host != ANY_HOST)
        .filter_map(|host| host.strip_prefix('*'))
}

/// Returns the target that Komainu selects.
fn select_route(routes: &[Route], request: &Request<'_>) -> Target {
    let wildcard = wildcard_of(request.host);
    let is_sent = |(name, value): &Header| {
        request.headers.iter().any(|sent| sent.0 == *name && (value.is_empty() || sent.1 == *value))
    };
    let best = [request.host, wildcard.as_str(), ANY_HOST].into_iter().find_map(|host| {
        let routes = routes.iter().filter(|route| {
            route.hosts.iter().any(|own| own == host)
                && (route.headers.is_empty() || route.headers.iter().any(is_sent))
        });
        let matches = routes.flat_map(|route| {
            route.paths.iter().filter(|path| path.matches(request.path)).map(move |path| (route, path))
        });
        matches.min_by_key(|(route, path)| (path.precedence(), route.headers.is_empty(), path.ignores_case))
    });
    best.and_then(|(route, _)| route.target)
}

/// Joins routes with one host and one path each into as few services as possible.
fn merge(routes: Vec<Route>) -> Vec<Route> {
    let (mut by_host, mut indexes) = (Vec::<Route>::new(), BTreeMap::new());
    for route in routes {
        let key = (route.target, route.headers.clone(), route.hosts.clone(), route.paths[0].ignores_case);
        match *indexes.entry(key).or_insert(by_host.len()) {
            index if index < by_host.len() => by_host[index].paths.extend(route.paths),
            _ => by_host.push(route),
        }
    }
    let (mut merged, mut indexes) = (Vec::<Route>::new(), BTreeMap::new());
    for mut route in by_host {
        route.paths.sort();
        let key = (route.target, route.headers.clone(), route.paths.clone(), route.has_hosts());
        match *indexes.entry(key).or_insert(merged.len()) {
            index if index < merged.len() => merged[index].hosts.extend(route.hosts),
            _ => merged.push(route),
        }
    }
    merged.dedup_by(|route, previous| {
        let is_same_header =
            route.headers.first().zip(previous.headers.first()).is_some_and(|(a, b)| a.0 == b.0);
        let joins = is_same_header
            && previous.headers.len() < MAX_MATCHED_HEADERS
            && (route.target, &route.hosts, &route.paths)
                == (previous.target, &previous.hosts, &previous.paths);
        if joins {
            previous.headers.append(&mut route.headers);
        }
        joins
    });
    merged
}

fn is_host_test(test: &Test) -> bool {
    matches!(test.sample, Sample::Host | Sample::ServerName | Sample::TerminatedServerName)
}

/// Returns a host name that `host` matches, and that no more specific entry does.
fn example_host(host: &str) -> String {
    host.replace('*', OTHER)
}

/// Returns a pattern in lower case and without a port.
fn bare_host(pattern: &str) -> String {
    pattern.split(':').next().unwrap_or_default().to_ascii_lowercase()
}

fn host_matches(method: &str, host: &str, pattern: &str) -> bool {
    let pattern = bare_host(pattern);
    match method {
        "dom" => format!(".{host}.").contains(&format!(".{}.", pattern.trim_matches('.'))),
        "sub" => host.contains(&pattern),
        _ => text_matches(method, host, &pattern, false),
    }
}

fn text_matches(method: &str, text: &str, pattern: &str, ignores_case: bool) -> bool {
    let (text, pattern) = (text.as_bytes(), pattern.as_bytes());
    let part = match method {
        "beg" => text.get(..pattern.len()),
        "end" => text.len().checked_sub(pattern.len()).map(|start| &text[start..]),
        _ => Some(text),
    };
    part.is_some_and(|part| if ignores_case { part.eq_ignore_ascii_case(pattern) } else { part == pattern })
}
