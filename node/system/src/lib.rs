//! Access to the local machine: addresses, load, disks, logging, trusted CAs and external programs.

pub mod accept;
pub mod child;
pub mod data_path_state;
pub mod disk;
pub mod distribution;
pub mod host;
pub mod http_client;
mod journal_budget;
pub mod listener_retry;
pub mod load;
pub mod logging;
pub mod outbound_proxy;
pub mod output_queue;
pub mod priority;
pub mod program;
pub mod tcp_sockets;
pub mod ticks;
pub mod tls;
pub mod trust_store;

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// Locks a mutex. A panic aborts the daemon, so no lock is ever poisoned.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Converts a duration to whole milliseconds, saturating at `u64::MAX`.
pub fn saturating_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
