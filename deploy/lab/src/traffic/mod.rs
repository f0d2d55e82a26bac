//! Servers and clients that use the kernel's TCP/IP stack and record their results.

pub mod churn;
pub mod connection_pool;
pub mod http;
pub mod pattern;
pub mod ping;
pub mod pinger;
pub mod server;
pub mod stream;

/// Raises the calling thread's priority, so that test servers respond as quickly on a busy machine
/// as on an idle one. CPU load then does not affect how many packets are in flight during a
/// failover. The priority is not real-time, because a download must not starve other threads.
pub(crate) fn raise_priority() {
    const NICE_VALUE: i32 = -10;
    // SAFETY: the call takes no pointer, and 0 means the calling thread. Without permission, the
    // priority stays unchanged.
    unsafe {
        libc::setpriority(libc::PRIO_PROCESS, 0, NICE_VALUE);
    }
}

/// Gives the calling thread real-time priority, so that it measures the network and not its own
/// scheduling delay. Without permission, the priority stays unchanged.
pub fn set_realtime_priority() {
    let param = libc::sched_param { sched_priority: 5 };
    // SAFETY: the call reads the struct and changes the calling thread's scheduling, nothing else.
    unsafe {
        libc::sched_setscheduler(0, libc::SCHED_FIFO, &raw const param);
    }
}
