//! Matches the path patterns in a service's own rules, such as `responses` and `redirects`.
//!
//! The patterns are compared with a path that is encoded and normalised as for [routing](crate::proxy::routes). Only
//! a service with patterns computes that path, and backends receive the original one.
//!
//! Backends disagree about `..`, backslashes, encoded slashes and parameters within a path. Routing rejects such
//! paths on the whole host. A site may depend on them, so these rules reject only those that may lead to a pattern.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use komainu_proto::domain::Http;
use komainu_state::fixed_response::FixedResponse;
use komainu_state::paths::{PathMatch, PathPattern, canonical_path};
use komainu_state::redirect::PathRedirect;
use komainu_state::request_limit::RequestLimit;

use crate::proxy::quote::quote;
use crate::proxy::routes::{REJECT_AMBIGUOUS_PATH, render_odd_path_acl};

/// The rules that set `txn.service_path`, and `txn.tidy_path` for a path that looks odd. `txn.service_path` ends with
/// `?`, and another `?` replaces the `;` before final parameters. `txn.tidy_path` keeps the escapes of reserved
/// characters, so it can be part of a URL.
const NORMALISATION_RULES: [&str; 13] = [
    "set-var(txn.service_path) path,url_dec,url_enc,concat(?)",
    "set-var(txn.sent_path) pathq if looks-odd || !{ var(txn.service_path) -m found }",
    // HAProxy 2.6 ignores this normaliser if it has a condition but not `strict`.
    "normalize-uri percent-decode-unreserved strict if is-odd { path,url_dec -m found }",
    "normalize-uri path-strip-dot if is-odd",
    "normalize-uri path-merge-slashes if is-odd",
    "set-var(txn.tidy_path) path if is-odd",
    "set-pathq %[var(txn.sent_path)] if is-odd",
    // The second rule has no effect if the path cannot be decoded.
    "set-var(txn.service_path) var(txn.tidy_path),url_enc,concat(?) if is-odd",
    "set-var(txn.service_path) var(txn.tidy_path),url_dec,url_enc,concat(?) if is-odd",
    "set-var(txn.parameters) var(txn.tidy_path),url_dec,field(2,;,0),url_enc if is-odd",
    "set-var(txn.is_unclear) bool(1) if is-odd { var(txn.parameters) -m sub %2F %5C }",
    "set-var(txn.service_path) var(txn.tidy_path),url_dec,field(1,;),url_enc,concat(?,txn.parameters,?) \
     if is-odd !{ var(txn.is_unclear) -m found } { var(txn.service_path) -m sub %3B }",
    "set-var(txn.is_unclear) bool(1) if is-odd { var(txn.service_path) -m sub %2F%2F %2F.%2F %2F.? %5C %25 %00 }",
];

/// Returns the patterns that the rules of a service test.
fn patterns(http: &Http) -> Vec<PathPattern<'_>> {
    let responses =
        http.responses.iter().filter_map(|entry| Some(FixedResponse::parse(entry).ok()?.pattern()));
    let redirects =
        http.redirects.iter().filter_map(|entry| Some(PathRedirect::parse(entry).ok()?.pattern()));
    let limits = http.request_limits.iter().filter_map(|entry| RequestLimit::parse(entry).ok()?.path);
    responses.chain(redirects).chain(limits).filter(|pattern| needs_normal_path(*pattern)).collect()
}

/// Returns whether a pattern is compared with the normalised path instead of the original one.
pub fn needs_normal_path(pattern: PathPattern<'_>) -> bool {
    !pattern.is_catch_all() && !pattern.names_a_spelling()
}

/// Returns whether a service has the rules that normalise paths.
pub(super) fn normalises_paths(http: &Http) -> bool {
    !patterns(http).is_empty()
}

/// Writes the rules that must precede every condition of this module.
pub(super) fn render_normalisation(out: &mut String, http: &Http) {
    if !normalises_paths(http) {
        return;
    }
    render_odd_path_acl(out, "txn.service_path");
    *out += "  acl is-odd var(txn.sent_path) -m found\n";
    for rule in NORMALISATION_RULES {
        let _ = writeln!(out, "  http-request {rule}");
    }
}

/// Returns the condition that the original path matches a pattern.
pub fn literal_condition(pattern: PathPattern<'_>) -> String {
    let method: &str = match pattern.kind {
        PathMatch::Exact => "str",
        PathMatch::Prefix => "beg",
        PathMatch::Suffix => "end",
    };
    format!("{{ path {}-m {method} -- {} }}", case_flag(pattern), quote(pattern.text))
}

/// Returns the condition that any spelling of the path matches a pattern.
pub fn condition(pattern: PathPattern<'_>) -> String {
    condition_with_ends(pattern, &["?"])
}

/// Like [`condition`], for a rule that clients have a reason to evade. Many backends serve `/login/` as `/login`, and
/// run `/a.php` for `/a.php/b`, so these paths match too.
pub fn guard_condition(pattern: PathPattern<'_>) -> String {
    match pattern.kind {
        PathMatch::Suffix => condition_with_ends(pattern, &["?", "%2F", "%3B", "%5C"]),
        _ if pattern.text.ends_with(".php") => condition_with_ends(pattern, &["?", "%2F"]),
        _ => condition_with_ends(pattern, &["?", "%2F?"]),
    }
}

/// `ends` are the texts that may follow an exact path or a suffix.
fn condition_with_ends(pattern: PathPattern<'_>, ends: &[&str]) -> String {
    if !needs_normal_path(pattern) {
        return literal_condition(pattern);
    }
    let method: &str = if pattern.kind == PathMatch::Suffix { "sub" } else { "beg" };
    let ends: &[&str] = if pattern.kind == PathMatch::Prefix { &[""] } else { ends };
    let path: String = canonical_path(pattern.text);
    let texts: Vec<String> = ends.iter().map(|end| quote(&format!("{path}{end}"))).collect();
    format!("{{ var(txn.service_path) {}-m {method} -- {} }}", case_flag(pattern), texts.join(" "))
}

fn case_flag(pattern: PathPattern<'_>) -> &'static str {
    if pattern.ignores_case { "-i " } else { "" }
}

/// Writes the rules that reject a path that a backend may read as one of the service's patterns. They follow the
/// rules that respond to a clear match.
///
/// Such a path has the last segment of a pattern. It also has a `..` segment, or it follows a pattern up to the
/// first character whose meaning is unclear. A path that cannot be decoded must not hide its letters in escapes.
pub(super) fn render_ambiguous_path_rules(out: &mut String, http: &Http) {
    let mut last_segments: BTreeSet<String> = BTreeSet::new();
    let mut starts: BTreeSet<String> = BTreeSet::new();
    for pattern in patterns(http).into_iter().filter(|pattern| pattern.kind != PathMatch::Suffix) {
        let path: String = canonical_path(pattern.text);
        let Some(last) = path.rsplit("%2F").find(|segment| !segment.is_empty()) else { continue };
        let is_whole: bool = pattern.kind == PathMatch::Exact || pattern.text.ends_with('/');
        last_segments.insert(segment_test(last, is_whole));
        starts.extend(unfinished_starts(&path, pattern.kind));
    }
    if last_segments.is_empty() {
        return;
    }
    for test in last_segments {
        let _ = writeln!(out, "  acl has-last-segment {test}");
    }
    let starts: Vec<String> = starts.iter().map(|start| quote(start)).collect();
    render_acl(out, r"follows-pattern 'var(txn.tidy_path),field(1,\;%),url_enc' -i -m str", &starts);
    let escapes = (0..0x80).map(|byte: u8| format!("%{byte:02X}"));
    let needless_escapes: Vec<String> = escapes.filter(|escape| canonical_path(escape) != *escape).collect();
    render_acl(out, "has-needless-escape path -i -m sub", &needless_escapes);
    let climbs: String = segment_test("..", true);
    let _ = writeln!(
        out,
        "  {REJECT_AMBIGUOUS_PATH} if is-odd has-last-segment {{ {climbs} }} \
         || {{ var(txn.is_unclear) -m found }} has-last-segment follows-pattern \
         || is-odd !{{ path,url_dec -m found }} has-needless-escape"
    );
}

fn render_acl(out: &mut String, name_and_test: &str, patterns: &[String]) {
    // A line has at most 64 words.
    for some in patterns.chunks(32) {
        let _ = writeln!(out, "  acl {name_and_test} {}", some.join(" "));
    }
}

/// Returns the test that the path has a segment, which is given in canonical encoding. In a path that cannot be
/// decoded, `%2F` has become `%252F`, so the test leaves out percent signs and the characters that need one.
fn segment_test(segment: &str, is_whole: bool) -> String {
    let name: &str = segment.split('%').next().unwrap_or_default();
    let ends: &[&str] = if is_whole { &["%", "?"] } else { &[""] };
    let with_ends = |start: &str| -> Vec<String> {
        ends.iter().map(|end| quote(&format!("{start}{name}{end}"))).collect()
    };
    format!("var(txn.service_path) -i -m sub {}", ["2F", "5C"].map(with_ends).concat().join(" "))
}

/// Returns the starts of a canonical path after which an escape, `;` or `\` can hide the rest of it.
fn unfinished_starts(path: &str, kind: PathMatch) -> Vec<String> {
    let mut starts: Vec<String> = Vec::new();
    for (at, _) in path.match_indices('%') {
        starts.push(path[..at].to_owned());
        if path[at..].starts_with("%2F") {
            starts.extend(["%2F", "%2F."].map(|end| format!("{}{end}", &path[..at])));
        }
    }
    starts.push(path.to_owned());
    // Whatever follows a whole prefix has matched already.
    starts.retain(|start| !(start.is_empty() || kind == PathMatch::Prefix && start.starts_with(path)));
    starts
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rules(responses: &[&str]) -> String {
        let http = Http {
            responses: responses.iter().map(|entry| (*entry).to_owned()).collect(),
            ..Http::default()
        };
        let mut out = String::new();
        render_normalisation(&mut out, &http);
        render_ambiguous_path_rules(&mut out, &http);
        out
    }

    #[test]
    fn service_without_a_normal_pattern_has_no_rules() {
        assert_eq!(rules(&[]) + &rules(&["/* 404", "//xmlrpc.php 403"]), "");
        assert!(rules(&["/admin/* 403"]).contains("the path is ambiguous"));
    }

    #[test]
    fn condition_uses_the_original_path_only_for_a_pattern_that_names_a_spelling() {
        let of = |entry| guard_condition(PathPattern::parse(entry));
        assert_eq!(of("~/%61/"), "{ var(txn.service_path) -i -m beg -- '%2Fa%2F' }");
        assert_eq!(of("=/a"), "{ var(txn.service_path) -m beg -- '%2Fa?' '%2Fa%2F?' }");
        assert_eq!(of("=//a"), "{ path -m str -- '//a' }");
    }
}
