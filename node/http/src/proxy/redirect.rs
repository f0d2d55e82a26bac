//! Renders the redirects that keep the whole path.

use std::fmt::Write as _;

/// Writes rules that redirect to `prefix` followed by the original path, if the conditions `when`
/// hold. GET and HEAD get status 301. Other methods get 308, which preserves the method and the
/// body (RFC 9110 §15.4.9).
pub fn render_redirect(out: &mut String, prefix: &str, when: &str) {
    let _ =
        writeln!(out, "  http-request redirect prefix {prefix} code 308 if !{{ method GET HEAD }} {when}");
    let when = if when.is_empty() { String::new() } else { format!(" if {when}") };
    let _ = writeln!(out, "  http-request redirect prefix {prefix} code 301{when}");
}
