//! Lowers the scheduling priority of background threads.

/// The nice value of background threads. It lets packet forwarding, heartbeats and health checks
/// get the CPU first.
const BACKGROUND_NICENESS: i32 = 10;

/// Lowers the priority of the calling thread and of the threads that it starts later.
pub fn lower_thread_priority() {
    // SAFETY: `gettid` and `setpriority` take and return plain numbers.
    unsafe {
        let thread = libc::gettid();
        libc::setpriority(libc::PRIO_PROCESS, thread as libc::id_t, BACKGROUND_NICENESS);
    }
}
