//! The common parts of all kinds of login: the login page, the lockout, and the start of a session.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use askama::Template;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Redirect, Response};
use komainu_admin::audit::AUDIT_LOG_TARGET;
use komainu_admin::login_settings::{self, LDAP, OIDC};
use komainu_config::redaction::redact;
use komainu_login::provider::{Identity, LoginError};
use komainu_proto::keys::HIDDEN;
use komainu_state::LoginMethod;
use komainu_system::lock;
use komainu_view::render::time;
use tracing::{info, warn};

use crate::console_state::ConsoleState;
use crate::lockout::client_network_prefix;
use crate::page::{self, SESSION_COOKIE_NAME};

/// The audit log's text for a wrong password.
pub(super) const WRONG_PASSWORD: &str = "wrong name or password";
/// The maximum number of concurrent provider requests per client address. It keeps one client from blocking others.
const MAX_WAITING_LOGINS_PER_ADDRESS: usize = 4;

#[derive(Template)]
#[template(path = "login.html")]
struct LoginPage<'a> {
    node: String,
    redirect_path: &'a str,
    name: &'a str,
    error: Option<&'a str>,
    no_users: bool,
    has_oidc: bool,
    has_ldap: bool,
    is_local: bool,
}

/// One attempt to log in.
pub(super) struct Gate<'a> {
    pub(super) site: &'a Arc<ConsoleState>,
    pub(super) address: IpAddr,
    /// The page to show after the login.
    pub(super) next: &'a str,
    /// The name that the user has typed, which the form shows again.
    pub(super) name: &'a str,
    /// Whether the user has chosen a local account.
    pub(super) is_local: bool,
}

impl Gate<'_> {
    /// Returns the login page.
    pub(super) fn page(&self, error: Option<&str>) -> Response {
        let state = self.site.api.replicated_state();
        page::render_html_response(&LoginPage {
            node: self.site.api.node_name(),
            redirect_path: safe_redirect_path(self.next),
            name: self.name,
            error,
            no_users: state.users.is_empty() && state.login_methods.is_empty(),
            has_oidc: state.login_method(OIDC).is_some(),
            has_ldap: state.login_method(LDAP).is_some(),
            is_local: self.is_local,
        })
    }

    pub(super) fn refuse(&self, status: StatusCode, error: &str) -> Response {
        (status, self.page(Some(error))).into_response()
    }

    /// Runs a request to a provider. It finishes even if the client leaves, so that a wrong password always
    /// counts towards the lockout of `account`.
    pub(super) async fn ask_provider<T: Send + 'static>(
        &self,
        account: &str,
        request: impl Future<Output = Result<T, LoginError>> + Send + 'static,
    ) -> Result<T, LoginError> {
        let (site, address, account) = (self.site.clone(), self.address, account.to_owned());
        let client = client_network_prefix(address);
        {
            let mut waiting = lock(&site.waiting_logins);
            if waiting.iter().filter(|other| **other == client).count() >= MAX_WAITING_LOGINS_PER_ADDRESS {
                return Err("too many logins from your address are waiting for the provider"
                    .to_owned()
                    .into());
            }
            waiting.push(client);
        }
        let task = tokio::spawn(async move {
            let result = request.await;
            if matches!(result, Err(LoginError::WrongCredentials | LoginError::Rejected(_))) {
                Gate { site: &site, address, next: "", name: "", is_local: false }
                    .record_failure(&account, WRONG_PASSWORD);
            }
            let mut waiting = lock(&site.waiting_logins);
            if let Some(at) = waiting.iter().position(|other| *other == client) {
                waiting.swap_remove(at);
            }
            result
        });
        task.await.unwrap_or_else(|error| Err(error.to_string().into()))
    }

    /// Refuses a login because of its provider.
    pub(super) fn refuse_for_provider(&self, method: &str, problem: &str) -> Response {
        let problem = redact(problem);
        warn!(target: AUDIT_LOG_TARGET, address = %self.address, method, "console: the login has failed: {problem}");
        self.refuse(
            StatusCode::BAD_GATEWAY,
            &format!("The login has failed: {problem}. Local accounts still work."),
        )
    }

    /// Returns the refusal if `account` is locked out for this address.
    pub(super) fn lockout(&self, account: &str) -> Option<Response> {
        let left = self.site.login_lockout.remaining_time(account, self.address, Instant::now())?;
        let left = time::format_duration(komainu_system::saturating_millis(left));
        let text = format!("Too many wrong passwords or codes from your address. Try again in {left}.");
        Some(self.refuse(StatusCode::TOO_MANY_REQUESTS, &text))
    }

    /// Counts a failure towards the lockout of `account`, and logs `what` was wrong.
    pub(super) fn record_failure(&self, account: &str, what: &str) {
        let address = self.address;
        // A name that no account is known to have may be a password that was typed into the wrong field.
        let is_known = what != WRONG_PASSWORD || self.site.api.find_user(account).is_some();
        let shown: String = if is_known { account } else { HIDDEN }.chars().take(64).collect();
        if self.site.login_lockout.record_failure(account, address, Instant::now()) {
            warn!(target: AUDIT_LOG_TARGET, %address, name = ?shown, "console: too many failed logins; \
                further attempts are blocked temporarily");
        } else {
            warn!(target: AUDIT_LOG_TARGET, %address, name = ?shown, "console: {what}");
        }
    }

    pub(super) fn refuse_password(&self) -> Response {
        self.refuse(StatusCode::FORBIDDEN, "The user name or password is wrong.")
    }

    /// Starts a session, whose first page shows `notice`.
    pub(super) async fn admit(
        &self,
        account: &str,
        credentials_version: u64,
        notice: Option<&str>,
    ) -> Response {
        let (site, address) = (self.site, self.address);
        site.login_lockout.record_success(account, address);
        info!(target: AUDIT_LOG_TARGET, %address, who = page::author_name(account), "console: logged in");
        let token = site.sessions.create(account, credentials_version, Instant::now());
        if let Some(notice) = notice {
            site.sessions.set_flash_message(&token, notice.to_owned());
        }
        site.api.exchange_shared_state().await;
        let cookie = format!("{SESSION_COOKIE_NAME}={token}; Path=/; Secure; HttpOnly; SameSite=Lax");
        ([(header::SET_COOKIE, cookie)], Redirect::to(safe_redirect_path(self.next))).into_response()
    }

    /// Starts the session of an outside user, if one of the user's groups has a role.
    pub(super) async fn admit_outside_user(&self, method: &LoginMethod, identity: &Identity) -> Response {
        let (account, address) = (outside_account(&method.name, &identity.name), self.address);
        let (who, subject) = (page::author_name(&account), &identity.subject);
        let Some(grant) = login_settings::best_grant(method, &identity.groups) else {
            warn!(target: AUDIT_LOG_TARGET, %address, who, subject, "console: none of the user's groups has a role");
            let text =
                format!("None of the groups of {} has a role in this console. Ask an admin.", identity.name);
            return self.refuse(StatusCode::FORBIDDEN, &text);
        };
        info!(target: AUDIT_LOG_TARGET, %address, who, subject, group = grant.group, "console: the user is {}", grant.role);
        self.admit(&account, grant.id, None).await
    }
}

/// Returns the name of an outside user in sessions and in the lockout. No local name has a colon.
pub(super) fn outside_account(method: &str, name: &str) -> String {
    format!("{method}:{name}")
}

/// Returns `next` if it is a path on this console, and otherwise `/`. This prevents open redirects.
pub(super) fn safe_redirect_path(next: &str) -> &str {
    // Browsers remove tabs from URLs, so `/<tab>/example.com` would lead to another site.
    // The console's own links are ASCII, as the header `Location` must be.
    let odd = |c: char| c == '\\' || c.is_control() || !c.is_ascii();
    let ours = next.starts_with('/') && !next.starts_with("//") && !next.contains(odd);
    if ours && !next.starts_with("/login") { next } else { "/" }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn login_never_redirects_to_another_site() {
        for next in [
            "",
            "https://example.com/",
            "//example.com",
            "/\\example.com",
            "/\t/example.com",
            "/login?next=/",
            "javascript:x",
            "/zürich",
        ] {
            assert_eq!(safe_redirect_path(next), "/", "{next}");
        }
        assert_eq!(safe_redirect_path("/server?service=web&backend=be1"), "/server?service=web&backend=be1");
    }
}
