//! Validates a request's target, host and client address. These rules run before all routing and
//! access rules.

use std::fmt::Write as _;

use super::if_all;
use crate::proxy::address_lists::render_acl;
use crate::proxy::model::Listener;

/// The HAProxy rules that validate the request target and the host.
const REQUEST_VALIDATION_RULES: &str = include_str!("request.cfg");
/// Maximum number of trusted proxies that are followed in `X-Forwarded-For` to find the client's
/// address.
const MAX_TRUSTED_PROXIES: u32 = 4;

/// Writes the ACLs `is-trusted-proxy`, which tests the current `src`, and `via-trusted-proxy`, which matches
/// connections from a `forwarded_from` network.
pub fn render_acls(out: &mut String, listener: &Listener) {
    *out += "  acl via-trusted-proxy var(txn.trusted) -m found\n";
    render_acl(out, "is-trusted-proxy", "src", &listener.trusted_proxies);
}

/// Writes the first of a frontend's complete rules. They store the validated host name in `txn.host` and set
/// `src` to the client's address.
pub fn render_initial_request_rules(out: &mut String, listener: &Listener) {
    for rule in REQUEST_VALIDATION_RULES.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let _ = writeln!(out, "  {rule}");
    }
    render_client_address_rules(out, listener, "");
}

/// Writes the rules that find the client's address in `X-Forwarded-For`. They read the entries from
/// right to left while the current address is a trusted proxy. They stop at an entry that is not an
/// address, because the client may have supplied all earlier entries.
/// `condition` limits the rules to some requests. It may be empty.
pub fn render_client_address_rules(out: &mut String, listener: &Listener, condition: &str) {
    if listener.trusted_proxies.is_empty() {
        return;
    }
    let _ = writeln!(
        out,
        "  http-request set-var(txn.trusted) bool(1){}",
        if_all(&[condition, "is-trusted-proxy"])
    );
    if listener.records_proxy_address {
        *out += "  http-request set-var(txn.proxy_address) src if via-trusted-proxy\n";
    }
    // HAProxy does not split at commas within quotes. With an unclosed quote a client could merge
    // its own entry with the one that the trusted proxy appends.
    *out += "  http-request return status 400 content-type text/plain string \"invalid X-Forwarded-For header\" \
             if via-trusted-proxy { req.fhdr(X-Forwarded-For) -m sub '\"' }\n";
    let mut previous = "txn.trusted".to_owned();
    for position in 1..=MAX_TRUSTED_PROXIES {
        let (hop, entry) = (format!("txn.hop{position}"), format!("X-Forwarded-For,-{position}"));
        let when = format!("if {{ var({previous}) -m found }} is-trusted-proxy");
        // The second rule reads `[2001:db8::1]:443`, which `req.hdr_ip` does not understand.
        let _ = write!(
            out,
            "  http-request set-var({hop}) req.hdr_ip({entry}) {when}\n  \
             http-request set-var({hop}) req.hdr({entry}),field(1,]),ltrim([),ipmask(32,128) {when} {{ req.hdr({entry}) -m beg [ }}\n  \
             http-request set-src var({hop})\n"
        );
        previous = hop;
    }
}
