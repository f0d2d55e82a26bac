//! Renders the rules for `redirects`.

use std::fmt::Write as _;

use komainu_proto::domain::Http;
use komainu_state::paths::PathPattern;
use komainu_state::redirect::PathRedirect;

use super::service_paths::{condition, literal_condition, needs_normal_path};
use crate::proxy::quote::quote;

/// Writes the rules for the validated entries.
pub(super) fn render_rules(out: &mut String, http: &Http) {
    let redirects: Vec<PathRedirect<'_>> =
        http.redirects.iter().filter_map(|entry| PathRedirect::parse(entry).ok()).collect();
    if redirects.iter().any(|redirect| redirect.keeps_rest) {
        *out += "  http-request set-var(txn.tidy_path,ifnotset) path\n";
    }
    for redirect in &redirects {
        let pattern: PathPattern<'_> = redirect.pattern().ignoring_case(http.paths_ignore_case);
        if redirects.iter().any(|other| other.leads_to_other_spelling_of(pattern)) {
            render_for_written_spelling(out, redirect, redirect.pattern());
        } else if redirect.keeps_rest {
            render_for_written_spelling(out, redirect, pattern);
            render_with_tidy_rest(out, redirect, pattern);
        } else {
            render_locations(out, redirect, "", &condition(pattern));
        }
    }
}

/// Writes the rules for a path that is spelled as in the entry. The rest of that path stays unchanged.
fn render_for_written_spelling(out: &mut String, redirect: &PathRedirect<'_>, pattern: PathPattern<'_>) {
    let when: String = literal_condition(pattern);
    if !redirect.keeps_rest {
        return render_locations(out, redirect, "", &when);
    }
    let rest = format!("path,bytes({})", redirect.path.len());
    // A browser would read `//x` and `/\x` as another host.
    render_locations(out, redirect, &format!("%[{rest}]"), &format!("{when} !{{ {rest} -m beg / '\\' }}"));
}

/// Writes the rules for the other spellings of a prefix. The rest loses its leading slashes and backslashes.
fn render_with_tidy_rest(out: &mut String, redirect: &PathRedirect<'_>, pattern: PathPattern<'_>) {
    if pattern.is_catch_all() || needs_normal_path(pattern) {
        let position: usize = redirect.path.matches('/').count() + 1;
        let rest = format!("%[var(txn.tidy_path),field({position},/,0),ltrim(\\/)]");
        render_locations(out, redirect, &rest, &condition(pattern));
    }
}

/// `rest` is the expression that follows the target.
fn render_locations(out: &mut String, redirect: &PathRedirect<'_>, rest: &str, when: &str) {
    let location: String = redirect.target.replace('%', "%%") + rest;
    let mut render = |location: &str, when: &str| {
        let _ = writeln!(
            out,
            "  http-request redirect location {} code {} if {when}",
            quote(location),
            redirect.status
        );
    };
    if redirect.keeps_query() {
        render(&format!("{location}?%[query]"), &format!("{when} {{ query -m found }}"));
    }
    render(&location, when);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rules(entries: &[&str]) -> String {
        let redirects: Vec<String> = entries.iter().map(|entry| (*entry).to_owned()).collect();
        let mut out = String::new();
        render_rules(&mut out, &Http { redirects, paths_ignore_case: true, ..Http::default() });
        out
    }

    #[test]
    fn redirect_keeps_the_rest_and_the_query_and_its_target_stays_text() {
        let found: String = rules(&["/old/* /* 301", "/it's /a?%[src]"]);
        let below = r"{ path -i -m beg -- '/old/' } !{ path,bytes(5) -m beg / '\' }";
        for expected in [
            format!("'/%[path,bytes(5)]?%[query]' code 301 if {below} {{ query -m found }}"),
            format!("'/%[path,bytes(5)]' code 301 if {below}"),
            "'/a?%%[src]' code 302 if { var(txn.service_path) -i -m beg -- '%2Fit%27s?' }".to_owned(),
        ] {
            assert!(found.contains(&format!("  http-request redirect location {expected}\n")), "{found}");
        }
    }

    #[test]
    fn redirect_that_corrects_a_spelling_does_not_match_its_own_target() {
        for entry in ["/Shop /shop", "/%7Eanna/* /~anna/*", "/a /a;b", "/A https://shop.example/a"] {
            let found: String = rules(&[entry]);
            assert!(!found.contains("service_path") && !found.contains(" -i "), "{found}");
        }
        assert!(rules(&["/admin/* https://staff.example/admin/*"]).contains("service_path"));
    }
}
