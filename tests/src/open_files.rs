//! Shares the limit on open files between the tests of one test executable.
//!
//! Clients and backends run as threads of the test process, so each connection costs the process two
//! file descriptors. A few tests with thousands of connections can exhaust even the hard limit.

use std::sync::{Condvar, Mutex, PoisonError};

use nix::sys::resource::{Resource, getrlimit, setrlimit};

/// File descriptors that are kept free for the tests that make no reservation.
const UNRESERVED_OPEN_FILES: usize = 6000;

static RESERVED_OPEN_FILES: Mutex<usize> = Mutex::new(0);
static RESERVATION_ENDED: Condvar = Condvar::new();

/// Raises the soft limit on open files to the hard limit, and returns the limit.
pub(crate) fn raise_open_file_limit() -> usize {
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    setrlimit(Resource::RLIMIT_NOFILE, hard, hard).unwrap();
    usize::try_from(hard).unwrap_or(usize::MAX)
}

/// A share of the process's file descriptors. Dropping it returns the share.
#[derive(Debug)]
pub struct OpenFileReservation(usize);

impl OpenFileReservation {
    /// Waits until `count` file descriptors are available. Call it before creating the test bed, so
    /// that a waiting test occupies no concurrency slot.
    ///
    /// # Panics
    /// The hard limit is too low for this test alone.
    #[must_use]
    pub fn acquire(count: usize) -> OpenFileReservation {
        let limit = raise_open_file_limit();
        assert!(
            count < limit,
            "this test needs {count} open files, but the hard limit is {limit}: raise it with `ulimit -Hn`"
        );
        let available = limit.saturating_sub(UNRESERVED_OPEN_FILES);
        let reserved = RESERVED_OPEN_FILES.lock().unwrap_or_else(PoisonError::into_inner);
        let mut reserved = RESERVATION_ENDED
            .wait_while(reserved, |reserved| *reserved > 0 && *reserved + count > available)
            .unwrap_or_else(PoisonError::into_inner);
        *reserved += count;
        OpenFileReservation(count)
    }
}

impl Drop for OpenFileReservation {
    fn drop(&mut self) {
        *RESERVED_OPEN_FILES.lock().unwrap_or_else(PoisonError::into_inner) -= self.0;
        RESERVATION_ENDED.notify_all();
    }
}
