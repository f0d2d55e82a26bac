//! Holds uploaded certificates and address lists until the user has reviewed and installed them. Private
//! keys are encrypted and are never sent to a browser.

use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use komainu_admin::shared_console::sessions::random_token;

/// The maximum number of uploaded certificates in memory, each of at most 128 KiB.
pub(super) const MAX_CERTIFICATE_UPLOADS: usize = 32;
/// How long an upload is kept for review.
pub(super) const UPLOAD_LIFETIME: Duration = Duration::from_secs(600);

/// The uploads of one kind that wait for review.
#[derive(Debug)]
pub(super) struct Uploads<T> {
    /// The uploads, oldest first.
    waiting: Mutex<VecDeque<Upload<T>>>,
    /// At this number, a new upload evicts the oldest one.
    capacity: usize,
}

#[derive(Debug)]
struct Upload<T> {
    id: String,
    /// The token of the session that made the upload.
    session_token: String,
    uploaded_at: Instant,
    content: T,
}

impl<T: Clone> Uploads<T> {
    pub(super) fn new(capacity: usize) -> Uploads<T> {
        Uploads { waiting: Mutex::default(), capacity }
    }

    /// Stores a session's upload and returns its ID.
    pub(super) fn store_upload(&self, session: &str, content: T, now: Instant) -> String {
        let id = random_token();
        let mut all = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
        all.push_back(Upload {
            id: id.clone(),
            session_token: session.to_owned(),
            uploaded_at: now,
            content,
        });
        if all.len() > self.capacity {
            all.pop_front();
        }
        id
    }

    /// Returns an upload if it belongs to this session and has not expired.
    pub(super) fn find(&self, session: &str, id: &str, now: Instant) -> Option<T> {
        let mut all = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|upload| now.saturating_duration_since(upload.uploaded_at) < UPLOAD_LIFETIME);
        let found = all.iter().find(|upload| upload.id == id && upload.session_token == session);
        found.map(|upload| upload.content.clone())
    }

    pub(super) fn remove(&self, id: &str) {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner).retain(|upload| upload.id != id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upload_is_visible_only_to_its_session_until_it_expires() {
        let uploads: Uploads<&str> = Uploads::new(MAX_CERTIFICATE_UPLOADS);
        let start = Instant::now();
        let first = uploads.store_upload("alice", "shop", start);
        assert_eq!(uploads.find("alice", &first, start + UPLOAD_LIFETIME / 2), Some("shop"));
        assert!(uploads.find("bob", &first, start).is_none());
        let all: Vec<String> =
            (0..MAX_CERTIFICATE_UPLOADS).map(|_| uploads.store_upload("alice", "wiki", start)).collect();
        assert!(uploads.find("alice", &first, start).is_none(), "the oldest upload should be evicted");
        assert!(uploads.find("alice", &all[0], start).is_some());
        assert!(uploads.find("alice", &all[0], start + UPLOAD_LIFETIME).is_none());
    }
}
