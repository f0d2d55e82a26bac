//! Sticky sessions with a cookie.
//!
//! In HAProxy 2.6, a server that is added at run time has no cookie value. So explicit rules send a
//! client to the server that its cookie names, and set a new cookie when another server responds.
//! The cookie has the same name and value as HAProxy's own would have.

use std::fmt::Write as _;

use super::quote::quote;

/// Writes the rules for a service whose session cookie is named `cookie`.
pub fn render_sticky_cookie_rules(out: &mut String, cookie: &str, is_tls: bool) {
    let secure = if is_tls { "; Secure" } else { "" };
    let set = format!("{}=%[var(txn.new_server)]; path=/; HttpOnly{secure}", cookie.replace('%', "%%"));
    let (name, sent, received) =
        (quote(cookie), quote(&format!("req.cook({cookie})")), quote(&format!("res.cook({cookie})")));
    // The first two HAProxy directives only strip the sticky cookie from requests. If a backend
    // sets a cookie of the same name, the proxy's cookie overrides it. A response that sets the
    // cookie is marked private, so that shared caches do not store it.
    let _ = write!(
        out,
        "  cookie {name} insert indirect\n  ignore-persist if TRUE\n  \
         http-request set-var(txn.server) {sent}\n  \
         http-response set-var(txn.new_server) srv_name if !{{ srv_name,strcmp(txn.server) eq 0 }} or {{ {received} -m found }}\n  \
         acl is-new-server var(txn.new_server) -m found\n  \
         http-after-response add-header Set-Cookie {} if is-new-server\n  \
         http-after-response add-header Cache-Control private if is-new-server !{{ res.hdr(Cache-Control) -i -m sub private no-store no-cache }}\n  \
         use-server %[var(txn.server)] if {{ var(txn.server) -m found }}\n",
        quote(&set)
    );
}
