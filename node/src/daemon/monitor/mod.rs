//! The monitor: a small child process that notifies the other nodes when the daemon dies.
//!
//! | module | purpose |
//! |---|---|
//! | `supervisor` | starts and restarts the monitor, and stops it during a graceful shutdown |
//! | `process` | the monitor process itself |
//! | `liveness_lock` | a lock that the kernel releases as soon as a daemon thread exits |
//! | `threads` | checks whether any thread of a process can still run |
//!
//! **Purpose.** Other nodes can distinguish a dead daemon from a slow one only by waiting for its
//! lease to expire. The local kernel knows at once that the daemon has died, so a second process
//! can report it sooner.
//!
//! The original process remains the daemon, so signals, the watchdog and `kill -9` work as usual.
//! The monitor is the same binary, run with the hidden command `executor`. It has its own process
//! group, ignores termination signals, locks its memory, and uses real-time priority if it may.
//!
//! **Detection.** The monitor waits until no daemon thread can run again, which guarantees that the
//! daemon sends nothing more and renews no lease:
//! 1. A daemon thread holds the liveness lock, and its release wakes the monitor.
//! 2. The monitor then polls the state of all threads in `/proc/PID/task/*/stat`.
//! 3. As a fallback, pidfd_open(2) reports the exit of the whole process, but only after all its
//!    file descriptors are closed. Closing a packet socket takes about 10 ms and a TUN device at
//!    least 20 ms, which together is longer than a lease.
//!
//! **Reaction.** The monitor first stops the eBPF program from replying to ARP and neighbour
//! discovery ([`komainu_packet::lane::kernel::ArpNdpSuppressor`]). The program keeps forwarding
//! until the lease expires, as in a graceful handover. The monitor then sends each node the death
//! notice that the daemon encrypted in advance, repeats it in case of packet loss, and exits.
//!
//! **Routes.** The monitor also withdraws the routes of routed VIPs
//! ([`komainu_packet::vip_routes`]). For a dead daemon it does so after the last death notice, so
//! that the next owner's routes appear first. It does so at once if no eBPF program forwards or
//! other nodes announce the routes too. For a stalled daemon it does so when the leases expire.
//!
//! **Limits.** The monitor does not have the cluster secret, so it can send only the messages that
//! the daemon encrypted in advance. If it is killed together with the daemon or never started, the
//! leases expire and an election follows, as after a power failure.
//!
//! **File descriptors.** Standard input is the shared memory that holds the death notice. Standard
//! output is the eBPF lease map, or /dev/null. Standard error is a pipe on which the monitor
//! reports that it is ready, or an error. Two more descriptors refer to the shared memory of the
//! liveness lock and of the route deadline.

mod liveness_lock;
mod process;
mod supervisor;
mod threads;

pub use process::run_monitor_process;
pub use supervisor::Monitor;
