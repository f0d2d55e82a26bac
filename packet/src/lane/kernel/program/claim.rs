//! Records which interfaces belong to a running daemon. A pinned link alone does not show whether
//! the daemon that created it is still alive.
//!
//! The daemon binds one abstract Unix socket (unix(7)) for each interface. Abstract names belong to
//! the network namespace, like interfaces, and are visible from every PID and mount namespace. They
//! disappear when the process exits for any reason. The monitor process does not inherit these
//! sockets.

use std::collections::BTreeSet;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

/// The prefix of the socket names. The interface name follows it.
const SOCKET_NAME_PREFIX: &str = "komainu/";

/// This process's exclusive claim on an interface. Dropping it releases the claim.
#[derive(Debug)]
pub struct ExclusiveInterfaceLock(
    #[expect(dead_code, reason = "the socket is kept open only to reserve its abstract address")]
    UnixDatagram,
);

impl ExclusiveInterfaceLock {
    /// Claims an interface in the calling thread's network namespace.
    ///
    /// # Errors
    /// [`io::ErrorKind::AddrInUse`] if another running process has claimed the interface, or any
    /// other error of bind(2).
    pub fn new(interface: &str) -> io::Result<ExclusiveInterfaceLock> {
        UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(format!("{SOCKET_NAME_PREFIX}{interface}"))?)
            .map(ExclusiveInterfaceLock)
    }
}

/// Returns the interfaces that running processes have claimed. Only the calling thread's network
/// namespace is searched.
///
/// # Errors
/// `/proc` cannot be read.
pub fn claimed_interfaces() -> io::Result<BTreeSet<String>> {
    let sockets = std::fs::read_to_string("/proc/thread-self/net/unix")?;
    Ok(parse_claimed_interfaces(&sockets).map(str::to_owned).collect())
}

/// Parses `/proc/net/unix`. An abstract name is the last field of a line and starts with `@`
/// (proc(5)).
fn parse_claimed_interfaces(sockets: &str) -> impl Iterator<Item = &str> {
    let names = sockets.lines().filter_map(|line| line.rsplit(' ').next()?.strip_prefix('@'));
    names.filter_map(|name| name.strip_prefix(SOCKET_NAME_PREFIX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interface_claim_is_exclusive_until_dropped() {
        // The slash ensures that the name does not collide with a real interface.
        let name = format!("test/{}", std::process::id());
        let is_claimed = || claimed_interfaces().unwrap().contains(&name);
        assert!(!is_claimed());
        let claim = ExclusiveInterfaceLock::new(&name).unwrap();
        assert_eq!(ExclusiveInterfaceLock::new(&name).unwrap_err().kind(), io::ErrorKind::AddrInUse);
        assert!(is_claimed());
        drop(claim);
        assert!(!is_claimed());
    }
}
