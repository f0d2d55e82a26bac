//! Ensures that only one running daemon attaches an eBPF program to an interface.
//!
//! The eBPF program outlives its daemon, and the next daemon replaces it
//! (`packet/src/lane/kernel/program/attach.rs`). That is correct after a crash or an upgrade. If
//! the first daemon were still running, it would lose its data path without noticing.

use std::io;

use komainu_packet::lane::kernel::claim::{self, claimed_interfaces};

use super::Finding;

/// An exclusive claim on interfaces, which is released when it is dropped.
#[derive(Debug)]
pub struct ClaimedInterfaces(
    #[expect(dead_code, reason = "held, never read")] Vec<claim::ExclusiveInterfaceLock>,
);

impl ClaimedInterfaces {
    /// Claims the interfaces for this process.
    ///
    /// # Errors
    /// Fails if another running process has claimed one of them.
    pub fn acquire(interfaces: &[&str]) -> Result<ClaimedInterfaces, Finding> {
        let claims = interfaces.iter().map(|interface| {
            claim::ExclusiveInterfaceLock::new(interface).map_err(|error| match error.kind() {
                io::ErrorKind::AddrInUse => interface_in_use_failure(interface),
                _ => Finding::fail(
                    interface_finding_label(interface),
                    format!("failed to lock the interface against use by a second komainu daemon: {error}"),
                    "allow the service to create AF_UNIX sockets",
                ),
            })
        });
        claims.collect::<Result<_, _>>().map(ClaimedInterfaces)
    }
}

/// Returns a failure if a running daemon has claimed one of `interfaces`.
pub fn check_interfaces_not_in_use(interfaces: &[&str]) -> Option<Finding> {
    // Ignore errors in listing the locked interfaces, because the daemon detects any conflict when
    // it starts.
    let claimed = claimed_interfaces().unwrap_or_default();
    interfaces
        .iter()
        .find(|interface| claimed.contains(**interface))
        .map(|interface| interface_in_use_failure(interface))
}

fn interface_finding_label(interface: &str) -> String {
    format!("interface {interface}")
}

fn interface_in_use_failure(interface: &str) -> Finding {
    Finding::fail(
        interface_finding_label(interface),
        "another running komainu daemon has its eBPF program on this interface; starting a second daemon \
         here would stop its forwarding",
        format!(
            "stop that daemon (find it with `ss -xap | grep komainu/{interface}`), or use \
         another interface"
        ),
    )
}
