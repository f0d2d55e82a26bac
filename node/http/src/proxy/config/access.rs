//! Renders the rules for basic authentication (`users`) and forward authentication (`auth_url`).

use std::fmt::Write as _;

use komainu_proto::domain::Http;

use crate::proxy::address_lists::render_acl;
use crate::proxy::limits;
use crate::proxy::model::Pool;
use crate::proxy::quote::quote;
use crate::proxy::servers::BackendSectionFilePaths;

/// Maximum number of cached logins. A cached login needs no password hashing.
const MAX_CACHED_LOGINS: u32 = 65_536;
/// How long a login stays in the cache.
const LOGIN_CACHE_TIME: &str = "10m";
/// Maximum number of failed logins per second from all clients together. Verifying a password
/// blocks a HAProxy thread for up to 65 ms (`cluster/state/src/validate/logins.rs`). This delays
/// other sites too.
const MAX_TOTAL_AUTH_FAILS_PER_SECOND: u32 = 5;

/// Writes the user list and the stick tables of a service. They are separate sections, so they must
/// precede its `backend` section.
pub fn render_auth_sections(out: &mut String, pool: &Pool) {
    let name = &pool.name;
    if pool.proxy_settings.users.is_empty() {
        return;
    }
    let _ = writeln!(out, "userlist {}", quote(&format!("users:{name}")));
    for login in &pool.proxy_settings.users {
        let _ = writeln!(out, "  user {} password {}", quote(login.name()), quote(login.hash()));
    }
    for (table, definition) in [
        ("logins", format!("binary len 32 size {MAX_CACHED_LOGINS} expire {LOGIN_CACHE_TIME} store gpt0")),
        ("all-failures", "integer size 1 expire 10s store gpc0,gpc0_rate(1s)".to_owned()),
    ] {
        let _ =
            writeln!(out, "backend {}\n  stick-table type {definition}", quote(&format!("{table}:{name}")));
    }
}

/// Writes the rules that reject unauthenticated requests.
pub fn render_auth_rules(out: &mut String, pool: &Pool, files: &BackendSectionFilePaths) {
    let has_exceptions: bool = render_acl(out, "needs-no-login", "src", &pool.proxy_settings.no_login_from);
    let needs_login: &str = if has_exceptions { " !needs-no-login" } else { "" };
    let if_login = if needs_login.is_empty() { String::new() } else { format!(" if{needs_login}") };
    if !pool.proxy_settings.users.is_empty() {
        render_basic_auth(out, pool, files, (needs_login, &if_login));
    }
    if let Some(url) = &pool.proxy_settings.auth_url {
        // HAProxy resolves the name only through DNS, which does not know `localhost`.
        let url = match url.strip_prefix("http://localhost") {
            Some(rest) if rest.is_empty() || rest.starts_with([':', '/']) => {
                format!("http://127.0.0.1{rest}")
            }
            _ => url.clone(),
        };
        // The second rule also rejects the request if the Lua script fails.
        let _ = write!(
            out,
            "  http-request lua.ask {}{if_login}\n  \
             http-request return status 503 content-type text/plain string \"the authentication service is unavailable\" hdr Retry-After 5 if !{{ var(txn.passed) -m found }}{needs_login}\n",
            quote(&url)
        );
    }
}

/// Writes the HAProxy rule that copies the authentication service's cookies into the response to
/// the client. It must come after all rules that rewrite cookies.
pub fn render_auth_cookie_rule(out: &mut String, http: &Http) {
    if http.auth_url.is_some() {
        *out += "  http-response lua.renewed\n";
    }
}

/// `needs_login` continues a condition, and `if_login` is a whole one. Both are empty if all clients must log in.
fn render_basic_auth(
    out: &mut String,
    pool: &Pool,
    files: &BackendSectionFilePaths,
    (needs_login, if_login): (&str, &str),
) {
    let name: &str = &pool.name;
    let table = |kind: &str| format!("{kind}:{name}");
    let cached = quote(&format!("var(txn.login),table_gpt0({})", table("logins")));
    let all_failed = quote(&format!("int(1),table_gpc0_rate({})", table("all-failures")));
    let password_matches = quote(&format!("http_auth({})", table("users")));
    let logins: String = quote(&table("logins"));
    let all: String = quote(&table("all-failures"));
    let _ = write!(
        out,
        "  http-request set-var(txn.login) req.hdr(authorization,1),sha2(256) if {{ req.hdr(authorization) -m found }}{needs_login}\n  \
         acl is-in var(txn.user) -m found\n  \
         acl tries var(txn.login) -m found\n  \
         http-request set-var(txn.user) http_auth_user if tries {{ {cached} eq 1 }}\n"
    );
    let inherited: &str = files.inherited_windows.as_deref().unwrap_or_default();
    let count_failure: String = limits::rules::render_lock_out(out, pool, inherited, " if tries !is-in");
    let _ = write!(
        out,
        "  http-request deny deny_status 429 content-type text/plain string \"too many wrong passwords\" hdr Retry-After 1 \
         if tries !is-in {{ {all_failed} ge {MAX_TOTAL_AUTH_FAILS_PER_SECOND} }}\n  \
         http-request set-var(txn.new) bool(1) if tries !is-in {{ {password_matches} }}\n  \
         acl is-new var(txn.new) -m found\n  \
         http-request set-var(txn.user) http_auth_user if is-new\n  \
         http-request track-sc1 var(txn.login) table {logins} if is-new\n  \
         http-request sc-set-gpt0(1) 1 if is-new\n  \
         http-request track-sc2 int(1) table {all} if tries !is-in\n  \
         http-request {count_failure} if tries !is-in\n  \
         http-request sc-inc-gpc0(2) if tries !is-in\n  \
         http-request auth realm {} if !is-in{needs_login}\n  \
         http-request del-header Authorization{if_login}\n  \
         http-request set-header X-Forwarded-User %[var(txn.user)]{if_login}\n",
        quote(name)
    );
}
