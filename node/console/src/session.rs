//! The login sessions on this node. They are kept in memory, so a restart of the daemon ends them.

use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// The maximum number of login sessions. At the limit, a new login ends the least recently used
/// session.
const MAX_SESSIONS: usize = 2000;
/// A session expires after this time without a request. An open page keeps it active.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3600);
/// A session expires at this age even if it is active.
const MAX_SESSION_AGE: Duration = Duration::from_secs(12 * 3600);

/// The session of a logged-in user.
#[derive(Clone, Debug)]
pub(super) struct Session {
    /// The user's name.
    pub(super) user: String,
    /// Identifies the password that the user logged in with
    /// ([`komainu_cluster::state::User::password_index`]). The session ends when the password
    /// changes.
    pub(super) password_version_at_login: u64,
    /// The CSRF token, which every form that changes something must include.
    pub(super) csrf: String,
    created_at: Instant,
    last_used_at: Instant,
    /// A flash message that is shown once at the top of the next page.
    flash_message: Option<String>,
}

/// All sessions by token.
#[derive(Debug, Default)]
pub(super) struct Sessions(Mutex<HashMap<String, Session>>);

impl Sessions {
    /// Starts a session and returns its token.
    pub(super) fn create(&self, user: &str, password_index: u64, now: Instant) -> String {
        let (token, csrf) = (random_token(), random_token());
        let session = Session {
            user: user.to_owned(),
            password_version_at_login: password_index,
            csrf,
            created_at: now,
            last_used_at: now,
            flash_message: None,
        };
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if all.len() >= MAX_SESSIONS {
            all.retain(|_, session| session.is_valid(now));
        }
        if all.len() >= MAX_SESSIONS
            && let Some(oldest) =
                all.iter().min_by_key(|(_, s)| s.last_used_at).map(|(token, _)| token.clone())
        {
            all.remove(&oldest);
        }
        all.insert(token.clone(), session);
        token
    }

    /// Returns the session with this token unless it has expired, and marks it as used.
    pub(super) fn find(&self, token: &str, now: Instant) -> Option<Session> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        match all.get_mut(token) {
            Some(session) if session.is_valid(now) => {
                session.last_used_at = now;
                Some(session.clone())
            }
            Some(_) => {
                all.remove(token);
                None
            }
            None => None,
        }
    }

    /// Ends a session.
    pub(super) fn remove(&self, token: &str) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).remove(token);
    }

    /// Sets the flash message that the next page shows.
    pub(super) fn set_flash_message(&self, token: &str, notice: String) {
        if let Some(session) = self.0.lock().unwrap_or_else(PoisonError::into_inner).get_mut(token) {
            session.flash_message = Some(notice);
        }
    }

    /// Returns and clears the session's flash message.
    pub(super) fn take_flash_message(&self, token: &str) -> Option<String> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).get_mut(token)?.flash_message.take()
    }
}

impl Session {
    fn is_valid(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.last_used_at) < IDLE_TIMEOUT
            && now.saturating_duration_since(self.created_at) < MAX_SESSION_AGE
    }
}

/// Returns 256 random bits in hexadecimal.
pub(super) fn random_token() -> String {
    let mut bytes = [0; 32];
    getrandom::fill(&mut bytes).expect("getrandom does not fail after boot");
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn session_expires_when_idle_and_at_its_maximum_age() {
        let (sessions, start) = (Sessions::default(), Instant::now());
        let token = sessions.create("alice", 7, start);
        assert_eq!(sessions.find(&token, start + IDLE_TIMEOUT / 2).unwrap().user, "alice");
        assert!(sessions.find(&token, start + IDLE_TIMEOUT * 3 / 2 - Duration::from_secs(1)).is_some());
        assert!(sessions.find(&token, start + IDLE_TIMEOUT * 3).is_none());
        let token = sessions.create("alice", 7, start);
        let mut now = start;
        while sessions.find(&token, now).is_some() {
            now += IDLE_TIMEOUT / 2;
        }
        assert_eq!(now, start + MAX_SESSION_AGE);
    }

    #[test]
    fn least_recently_used_session_is_evicted() {
        let (sessions, start) = (Sessions::default(), Instant::now());
        let first = sessions.create("alice", 7, start);
        let second = sessions.create("alice", 7, start);
        for i in 0..MAX_SESSIONS as u64 - 1 {
            sessions.create("bob", 8, start + Duration::from_millis(i + 1));
            sessions.find(&first, start + Duration::from_secs(10));
        }
        let now = start + Duration::from_secs(11);
        assert!(sessions.find(&first, now).is_some() && sessions.find(&second, now).is_none());
    }
}
