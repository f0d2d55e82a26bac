//! Scheduling priority of the packet-forwarding threads.

use std::io;
use std::mem::size_of;

/// Nice value of a forwarding thread. Frames queue up whenever the thread gets too small a share of
/// the CPU.
const FORWARDING_THREAD_NICE: i32 = -10;

/// Requested time slice in nanoseconds, which is the shortest that the scheduler grants. Under
/// EEVDF a short slice means an early deadline, so the thread runs soon after a frame wakes it,
/// even on a busy machine (sched(7)).
const TIME_SLICE_NS: u64 = 100_000;

/// Lowers the wake-up latency of the calling thread. The thread does not get real-time priority,
/// because a flood could then starve the heartbeat thread or the operator's shell.
///
/// # Errors
/// `EPERM` without `CAP_SYS_NICE`. The thread then keeps its normal priority.
pub fn raise_thread_priority() -> io::Result<()> {
    set_thread_priority(FORWARDING_THREAD_NICE, TIME_SLICE_NS)
}

/// Gives the calling thread the default priority. A thread inherits the priority of the thread that starts it.
///
/// # Errors
/// `EPERM` if the priority is already lower, and the thread lacks `CAP_SYS_NICE`.
pub(crate) fn reset_thread_priority() -> io::Result<()> {
    set_thread_priority(0, 0)
}

/// A time slice of 0 selects the kernel's default.
fn set_thread_priority(nice: i32, time_slice_ns: u64) -> io::Result<()> {
    let attributes = libc::sched_attr {
        size: size_of::<libc::sched_attr>() as u32,
        sched_policy: libc::SCHED_OTHER as u32,
        sched_flags: 0,
        sched_nice: nice,
        sched_priority: 0,
        sched_runtime: time_slice_ns,
        sched_deadline: 0,
        sched_period: 0,
    };
    // SAFETY: the pointer refers to `attributes`, which outlives the call and contains its own
    // size. Thread ID 0 means the calling thread.
    let r = unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const attributes, 0) };
    if r < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
