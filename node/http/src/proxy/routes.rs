//! Selects the service for a request: first by host, then by path, then by header.
//!
//! Hosts and path prefixes form a map that HAProxy searches as a tree. If a route also depends on
//! headers, its entry names a [`HeaderRoute`], whose rules run after the lookup. The tree cannot
//! hold suffixes or ignore case, so a host with such a pattern has one entry, whose rules test all
//! of the host's paths in turn.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use komainu_state::paths::{PathMatch, PathPattern, canonical_path};

use super::config::if_all;
use super::model::{HeaderMatch, Listener, Route, RouteTarget};
use super::quote::quote;
use super::redirect::render_redirect;

/// The value of `txn.to` for a path that a backend may read as a path of a protected service.
const AMBIGUOUS_TARGET: &str = "ambiguous";
/// The rule that rejects a path that backends read in different ways. It lacks its condition.
pub const REJECT_AMBIGUOUS_PATH: &str =
    "http-request return status 400 content-type text/plain string \"the path is ambiguous\"";
/// The rule that stores the parent domain of the host, for wildcards.
const SET_DOMAIN: &str = "http-request set-var(txn.domain) var(txn.host),field(2,.,0)";

/// Writes the ACLs that the routing rules use.
pub fn render_acls(out: &mut String, listener: &Listener) {
    for (i, (name, value)) in
        HeaderRoutes::from_listener(listener).header_match_conditions().into_iter().enumerate()
    {
        let name = quote(&format!("req.fhdr({name})"));
        let _ = match value.is_empty() {
            true => writeln!(out, "  acl header-{i} {name} -m found"),
            false => writeln!(out, "  acl header-{i} {name} -m str -- {}", quote(value)),
        };
    }
    if listener.routes_by_path() {
        render_odd_path_acl(out, "txn.path");
    }
}

/// Writes the ACL `looks-odd`, which matches a path that may need normalisation. `variable` holds the path in the
/// encoding of [`canonical_path`].
pub fn render_odd_path_acl(out: &mut String, variable: &str) {
    let _ = writeln!(out, "  acl looks-odd var({variable}) -m sub %2F. %2F%2F %3B %5C");
    *out += "  acl looks-odd path -m sub %00\n";
}

/// Writes the rules that store a service in `txn.to` if `condition` holds and the path needs no normalisation.
/// They leave `txn.to` unset for a request that HAProxy must answer itself.
pub fn render_rules_for_plain_paths(out: &mut String, listener: &Listener, file: &str, condition: &str) {
    let has_path = "{ var(txn.path) -m found }";
    let _ = writeln!(out, "  http-request set-var(txn.path) {} if {condition}", path_sample(listener));
    if listener.routes_by_path() {
        let _ = writeln!(out, "  http-request unset-var(txn.path) if {has_path} looks-odd");
        render_end_of_path_rule(out, listener);
    }
    if listener.routes.keys().any(|(host, _)| HostMatch::of_host(host) == HostMatch::Wildcard) {
        let _ = writeln!(out, "  {SET_DOMAIN} if {has_path}");
    }
    render_lookups(out, listener, file, has_path);
    *out += "  http-request unset-var(txn.to) unless { var(txn.to),bytes(0,8) -m str service: }\n";
}

/// Writes the rules that route each request to its service. A request without a service gets a
/// response from HAProxy itself. `file` is the path of the routing map ([`render_routing_map`]),
/// and `txn.host` must hold the validated host name.
pub fn render_routing_rules(out: &mut String, listener: &Listener, file: &str) {
    let _ = writeln!(out, "  {SET_DOMAIN}\n  http-request set-var(txn.path) {}", path_sample(listener));
    if listener.routes_by_path() {
        render_path_rules(out, listener, file);
    }
    render_lookups(out, listener, file, "");
    if !listener.protected_services.is_empty() && matches_end_of_path(listener) {
        let _ = writeln!(out, "  {REJECT_AMBIGUOUS_PATH} if {{ var(txn.to) -m str {AMBIGUOUS_TARGET} }}");
    }
    *out += "  http-request deny deny_status 404 content-type text/plain string \"no service has this host and path\" if !{ var(txn.to) -m found }\n";
    if listener.has_passthrough() {
        // A browser may send a request for a passthrough host over another host's connection, if
        // one certificate covers both hosts. Status 421 makes the browser open a new connection
        // (RFC 9110 §15.5.20).
        *out += "  http-request return status 421 content-type text/plain string \"this host requires a separate connection\" if { var(txn.to) -m beg passed: }\n";
    }
    for port in listener.tls_redirect_ports() {
        let shown = if port == 443 { String::new() } else { format!(":{port}") };
        let to = target_name(&RouteTarget::TlsRedirect(port));
        render_redirect(
            out,
            &format!("https://%[var(txn.host)]{shown}"),
            &format!("{{ var(txn.to) -m str {to} }}"),
        );
    }
    let services: BTreeSet<_> =
        listener.route_targets().filter(|to| matches!(to, RouteTarget::Pool(_))).collect();
    let _ = match services.first() {
        Some(only) if services.len() == 1 => writeln!(out, "  default_backend {}", quote(&target_name(only))),
        _ => writeln!(out, "  use_backend %[var(txn.to)]"),
    };
}

/// Writes the rules that look up the exact host, then its wildcard, then the default service, if `condition`
/// holds. Within each, the longest path wins. Regular expressions are not an option: HAProxy compiles them to
/// machine code, which the systemd unit forbids.
fn render_lookups(out: &mut String, listener: &Listener, file: &str, condition: &str) {
    let choices = HeaderRoutes::from_listener(listener);
    let kinds: BTreeSet<HostMatch> =
        listener.routes.keys().map(|(host, _)| HostMatch::of_host(host)).collect();
    for (i, kind) in kinds.into_iter().enumerate() {
        let host = match kind {
            HostMatch::Exact => "var(txn.host)",
            HostMatch::Wildcard => "str(*.),concat(,txn.domain)",
            HostMatch::DefaultService => "str(*)",
        };
        let when = if_all(&[condition, if i == 0 { "" } else { "!{ var(txn.to) -m found }" }]);
        let _ =
            writeln!(out, "  http-request set-var(txn.to) {host},concat(/,txn.path),map_beg({file}){when}");
        choices.render_rules(out, kind);
    }
}

/// Returns the expression for the path in the encoding of [`canonical_path`]. It has no value if the path cannot
/// be decoded.
fn path_sample(listener: &Listener) -> &'static str {
    if listener.routes_by_path() { "path,url_dec,url_enc" } else { "str(%2F)" }
}

/// Writes the rules that normalise the path in `txn.path`. Like most backends, the rules
/// treat `/a%62`, `//ab` and `/./ab` as `/ab`, so that a client cannot bypass a path's access
/// rules. Backends receive the original path.
///
/// On hosts that route by path, ambiguous paths are rejected: `..` segments, which browsers never
/// send, and paths that cannot be decoded but contain encoded letters. If the listener restricts
/// access, `\` and path parameters (`/admin;a/`) are rejected too, because some backends read the
/// first as `/` and ignore the second.
fn render_path_rules(out: &mut String, listener: &Listener, file: &str) {
    // Some backends decode the valid percent escapes in a path and ignore the invalid ones. Reject
    // a malformed path if such decoding could turn it into a configured path.
    let has_special = |(_, path): &(String, String)| {
        canonical_path(PathPattern::parse(path).text).replace("%2F", "").contains('%')
    };
    let escapes = match listener.routes.keys().any(has_special) {
        true => "%0 %1 %2 %3 %4 %5 %6 %7 %8 %9 %a %b %c %d %e %f",
        false => "%2d %2e %2f %3 %4 %5 %6 %7",
    };
    let _ = write!(
        out,
        "  http-request set-var(txn.odd) str(refused) if !{{ var(txn.path) -m found }} {{ path -i -m sub {escapes} }}\n  \
         http-request set-var(txn.path) path,url_enc if !{{ var(txn.path) -m found }}\n  \
         acl is-odd var(txn.odd) -m found\n  \
         http-request set-var(txn.odd) str(odd) if !is-odd looks-odd\n  \
         acl hides path -m sub %00\n  \
         acl hides var(txn.path) -m sub %2F..%2F %2F..%3B\n  \
         acl hides var(txn.path) -m end %2F..\n"
    );
    if listener.restricts_access {
        *out +=
            "  acl hides var(txn.path) -m sub %5C\n  acl hides var(txn.path),url_dec,field(2,;,0) -m sub /\n";
    }
    if matches_end_of_path(listener) {
        // Normalisation would cut the path off at a decoded ? or #, and so change its end.
        *out += "  acl hides var(txn.path) -m sub %3F %23\n";
        if listener.restricts_access {
            // Some backends read `/login;a` as `/login`.
            *out += "  acl hides var(txn.path) -m sub %3B\n";
        }
    }
    // A decoded ? or # would cut off the path during normalisation.
    let has_no_delimiter =
        |(_, path): &(String, String)| ["%3F", "%23"].iter().all(|end| !canonical_path(path).contains(end));
    let normalises = listener.routes.keys().all(has_no_delimiter);
    if !normalises {
        *out += "  acl hides var(txn.path) -m sub %2F%2F %2F.%2F\n  acl hides var(txn.path) -m end %2F.\n";
    }
    *out += "  http-request set-var(txn.odd) str(refused) if is-odd hides\n";
    // Check whether this host has path-based routes. Look up the exact host, then its wildcard,
    // then the default host.
    for host in ["str(?),concat(,txn.host)", "str(?*.),concat(,txn.domain)", "str(?*)"] {
        let _ = writeln!(
            out,
            "  http-request set-var(txn.by) {host},map_str({file}) if is-odd !{{ var(txn.by) -m found }}"
        );
    }
    *out += "  acl by-path var(txn.by) -m str paths\n";
    let _ = writeln!(out, "  {REJECT_AMBIGUOUS_PATH} if by-path {{ var(txn.odd) -m str refused }}");
    if normalises {
        *out += "  http-request set-var(txn.pathq) pathq if by-path\n  \
                 http-request set-path %[var(txn.path),url_dec] if by-path\n  \
                 http-request normalize-uri path-strip-dot if by-path\n  \
                 http-request normalize-uri path-merge-slashes if by-path\n  \
                 http-request set-var(txn.path) path,url_enc if by-path\n  \
                 http-request set-pathq %[var(txn.pathq)] if by-path\n";
    }
    render_end_of_path_rule(out, listener);
}

/// Writes the rule that marks the end of `txn.path`, if a route needs that.
fn render_end_of_path_rule(out: &mut String, listener: &Listener) {
    if matches_end_of_path(listener) || listener.routes.keys().any(|(_, path)| path.ends_with('?')) {
        *out += "  http-request set-var(txn.path) var(txn.path),concat(?)\n";
    }
}

/// Returns whether any route has an exact path or a suffix.
fn matches_end_of_path(listener: &Listener) -> bool {
    listener.routes.keys().any(|(_, path)| PathPattern::parse(path).kind != PathMatch::Prefix)
}

/// The kind of routing map lookup that finds a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum HostMatch {
    /// The lookup of the exact host name.
    Exact,
    /// The lookup of a wildcard such as `*.example.com`.
    Wildcard,
    /// The lookup of the default service.
    DefaultService,
}

impl HostMatch {
    fn of_host(host: &str) -> HostMatch {
        match host {
            "*" => HostMatch::DefaultService,
            host if host.starts_with("*.") => HostMatch::Wildcard,
            _ => HostMatch::Exact,
        }
    }
}

/// One rule of a host whose paths are tested in turn.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct PathRule<'a> {
    /// The flags and the pattern of an ACL on `txn.path`.
    path_test: String,
    header: Option<&'a HeaderMatch>,
    /// With `None`, the request is rejected as ambiguous.
    target: Option<&'a RouteTarget>,
}

/// Returns the rules for the `routes` of one host, in order of precedence: exact paths, prefixes,
/// suffixes, and then `/`. Among the patterns of one kind, the longest comes first.
///
/// Many backends serve `/login/` as `/login`, and run `/a.php` for `/a.php/b`. If the exact path or
/// the suffix belongs to a protected service, such requests are rejected instead of being left to a
/// less specific route.
fn path_rules<'a>(listener: &Listener, routes: &[(&'a str, &'a Route)]) -> Vec<PathRule<'a>> {
    let mut ranked = Vec::new();
    for &(entry, route) in routes {
        let PathPattern { kind, text, ignores_case } = PathPattern::parse(entry);
        let path = canonical_path(text);
        let test = |method: &str, pattern: String| {
            format!("{}-m {method} -- {}", if ignores_case { "-i " } else { "" }, quote(&pattern))
        };
        let (rank, path_test) = match kind {
            PathMatch::Exact => (0, test("str", format!("{path}?"))),
            PathMatch::Prefix if entry == "/" => (4, test("beg", path.clone())),
            PathMatch::Prefix => (1, test("beg", path.clone())),
            PathMatch::Suffix => (3, test("end", format!("{path}?"))),
        };
        let by_header = route.header_based_route_targets.iter().map(|(header, to)| (Some(header), to));
        for (header, target) in by_header.chain(route.default_target.iter().map(|to| (None, to))) {
            let rule = PathRule { path_test: path_test.clone(), header, target: Some(target) };
            ranked.push(((rank, Reverse(path.len()), header.is_none(), u8::from(ignores_case)), rule));
            if !matches!(target, RouteTarget::Pool(name) if listener.protected_services.contains(name)) {
                continue;
            }
            let extended = format!("{path}%2F");
            let (rank, path_test) = match kind {
                PathMatch::Exact => (1, test("str", format!("{extended}?"))),
                PathMatch::Suffix => (2, test("sub", extended.clone())),
                PathMatch::Prefix => continue,
            };
            ranked.push((
                (rank, Reverse(extended.len()), true, 2),
                PathRule { path_test, header, target: None },
            ));
        }
    }
    ranked.sort_by_key(|(precedence, _)| *precedence);
    ranked.into_iter().map(|(_, rule)| rule).collect()
}

/// The targets of a route that depends on request headers, or on paths that are tested in turn.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct HeaderRoute<'a> {
    host_match: HostMatch,
    /// The first rule that the request matches selects the target.
    path_rules: Vec<PathRule<'a>>,
    /// The first header that the request matches selects the target.
    header_targets: Vec<(&'a HeaderMatch, &'a RouteTarget)>,
    /// The target of all other requests. With `None`, they fall through to the wildcard host or the
    /// default service.
    default_target: Option<&'a RouteTarget>,
}

/// The header-dependent routes of a listener. Hosts with the same services share one
/// [`HeaderRoute`].
#[derive(Default)]
struct HeaderRoutes<'a> {
    header_route_indexes: BTreeMap<HeaderRoute<'a>, usize>,
    /// The index of the [`HeaderRoute`] for each host and path.
    route_index_by_host_path: BTreeMap<&'a (String, String), usize>,
    /// The index of the only [`HeaderRoute`] of each host whose paths are tested in turn.
    route_index_by_host: BTreeMap<&'a str, usize>,
}

impl<'a> HeaderRoutes<'a> {
    fn from_listener(listener: &'a Listener) -> HeaderRoutes<'a> {
        let mut choices = HeaderRoutes::default();
        let patterns = listener.routes.keys().filter(|(_, path)| !PathPattern::parse(path).is_plain_prefix());
        for host in patterns.map(|(host, _)| host).collect::<BTreeSet<_>>() {
            let routes = listener.routes.range((host.clone(), String::new())..);
            let routes = routes.take_while(|((other, _), _)| other == host);
            let routes: Vec<_> = routes.map(|((_, path), route)| (path.as_str(), route)).collect();
            let choice = HeaderRoute {
                host_match: HostMatch::of_host(host),
                path_rules: path_rules(listener, &routes),
                header_targets: Vec::new(),
                default_target: None,
            };
            let next = choices.header_route_indexes.len();
            let index = *choices.header_route_indexes.entry(choice).or_insert(next);
            choices.route_index_by_host.insert(host, index);
        }
        for (at, _) in
            listener.routes.iter().filter(|(_, route)| !route.header_based_route_targets.is_empty())
        {
            let (host, path) = (&at.0, canonical_path(&at.1));
            if choices.route_index_by_host.contains_key(host.as_str()) {
                continue;
            }
            let of_host = listener.routes.range((host.clone(), String::new())..);
            // A request without the header continues to the routes of shorter prefixes.
            let mut paths: Vec<_> = of_host
                .take_while(|((other, _), _)| other == host)
                .map(|((_, shorter), route)| (canonical_path(shorter), route))
                .filter(|(shorter, _)| path.starts_with(shorter))
                .collect();
            paths.sort_by_key(|(path, _)| Reverse(path.len()));
            let mut choice = HeaderRoute {
                host_match: HostMatch::of_host(host),
                path_rules: Vec::new(),
                header_targets: Vec::new(),
                default_target: None,
            };
            for (_, route) in paths {
                choice
                    .header_targets
                    .extend(route.header_based_route_targets.iter().map(|(header, to)| (header, to)));
                choice.default_target = route.default_target.as_ref();
                if choice.default_target.is_some() {
                    break;
                }
            }
            let next = choices.header_route_indexes.len();
            choices
                .route_index_by_host_path
                .insert(at, *choices.header_route_indexes.entry(choice).or_insert(next));
        }
        choices
    }

    /// Returns all header conditions that the listener's routes use. A condition's index in this
    /// set is the number of its HAProxy ACL.
    fn header_match_conditions(&self) -> BTreeSet<&'a HeaderMatch> {
        self.header_route_indexes
            .keys()
            .flat_map(|choice| {
                let of_paths = choice.path_rules.iter().filter_map(|rule| rule.header);
                choice.header_targets.iter().map(|(header, _)| *header).chain(of_paths)
            })
            .collect()
    }

    /// Writes the header-based routing rules for one kind of host match: exact, wildcard or
    /// default.
    fn render_rules(&self, out: &mut String, host_match: HostMatch) {
        let headers: BTreeMap<&HeaderMatch, usize> =
            self.header_match_conditions().into_iter().zip(0..).collect();
        for (choice, number) in
            self.header_route_indexes.iter().filter(|(choice, _)| choice.host_match == host_match)
        {
            let chosen = format!("{{ var(txn.to) -m str choice:{number} }}");
            let to = |to: &RouteTarget| quote(&format!("str({})", target_name(to)));
            for PathRule { path_test, header, target } in &choice.path_rules {
                let target = target.map_or_else(|| format!("str({AMBIGUOUS_TARGET})"), to);
                let header = header.and_then(|header| headers.get(header));
                let header = header.map_or_else(String::new, |number| format!(" header-{number}"));
                let _ = writeln!(
                    out,
                    "  http-request set-var(txn.to) {target} if {chosen} {{ var(txn.path) {path_test} }}{header}"
                );
            }
            for (header, service) in &choice.header_targets {
                let header = headers.get(header).copied().unwrap_or_default();
                let _ = writeln!(
                    out,
                    "  http-request set-var(txn.to) {} if {chosen} header-{header}",
                    to(service)
                );
            }
            let _ = match choice.default_target {
                Some(service) => writeln!(out, "  http-request set-var(txn.to) {} if {chosen}", to(service)),
                None => writeln!(out, "  http-request unset-var(txn.to) if {chosen}"),
            };
        }
    }
}

/// Returns the routing map of a listener, from host and path prefix to target.
pub fn render_routing_map(listener: &Listener) -> String {
    let mut out = String::new();
    let choices = HeaderRoutes::from_listener(listener);
    for (host, number) in &choices.route_index_by_host {
        append_map_entry(&mut out, &format!("{host}/%2F"), &format!("choice:{number}"));
    }
    for (at, route) in &listener.routes {
        let (host, path) = at;
        if choices.route_index_by_host.contains_key(host.as_str()) {
            continue;
        }
        // A slash separates the host from the path in the map key. This is safe because a validated
        // host name contains no slash.
        let key = format!("{host}/{}", canonical_path(path));
        let to = match (choices.route_index_by_host_path.get(at), &route.default_target) {
            (Some(number), _) => format!("choice:{number}"),
            (None, Some(to)) => target_name(to),
            (None, None) => continue,
        };
        append_map_entry(&mut out, &key, &to);
    }
    if listener.routes_by_path() {
        // These map entries tell [`render_path_rules`] which hosts route by path. No request can
        // match the entries, because a validated host name contains no question mark.
        let mut by: BTreeMap<&str, &str> = BTreeMap::new();
        for ((host, path), route) in &listener.routes {
            match path.as_str() {
                "/" if route.default_target.is_some() => _ = by.entry(host).or_insert("host"),
                "/" => {}
                _ => _ = by.insert(host, "paths"),
            }
        }
        for (host, by) in by {
            append_map_entry(&mut out, &format!("?{host}"), by);
        }
    }
    out
}

/// Appends an entry to a HAProxy map file. Skips an entry that would break the file format; no
/// request could match it.
pub fn append_map_entry(out: &mut String, key: &str, to: &str) {
    let plain = |text: &str| text.bytes().all(|b| b.is_ascii_graphic());
    if !key.starts_with('#') && plain(key) && plain(to) {
        let _ = writeln!(out, "{key} {to}");
    }
}

/// Returns the name of a target, as used in maps and for HAProxy backends.
pub fn target_name(target: &RouteTarget) -> String {
    match target {
        RouteTarget::Pool(name) => format!("service:{name}"),
        RouteTarget::Passthrough(name) => format!("passed:{name}"),
        RouteTarget::TlsRedirect(port) => format!("tls:{port}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_with_the_same_services_share_header_rules() {
        let to = |name: &str| RouteTarget::Pool(name.to_owned());
        let beta = (("x-beta".to_owned(), String::new()), to("beta"));
        let mut listener = Listener::default();
        for host in ["a.example", "b.example", "*"] {
            for (path, route) in [
                ("/", Route { header_based_route_targets: vec![], default_target: Some(to("shop")) }),
                ("/api", Route { header_based_route_targets: vec![beta.clone()], default_target: None }),
            ] {
                listener.routes.insert((host.to_owned(), path.to_owned()), route);
            }
        }
        let table = render_routing_map(&listener);
        for line in ["a.example/%2F service:shop", "a.example/%2Fapi choice:1", "b.example/%2Fapi choice:1"] {
            assert!(table.lines().any(|l| l == line), "{line}: {table}");
        }
        let choices = HeaderRoutes::from_listener(&listener);
        assert_eq!(
            choices.header_route_indexes.len(),
            2,
            "expected one choice for both hosts and one for the default"
        );
        assert!(
            choices
                .header_route_indexes
                .keys()
                .all(|c| c.header_targets.len() == 1 && c.default_target == Some(&to("shop")))
        );
    }
}
