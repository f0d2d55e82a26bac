//! Errors of the lab.

use std::path::PathBuf;
use std::time::Duration;

/// The reason why a lab operation failed.
#[derive(Debug, thiserror::Error)]
pub enum LabError {
    /// The process lacks the privileges to create network namespaces.
    #[error(
        "failed to {doing}: permission denied. The lab creates network namespaces, which \
         requires CAP_SYS_ADMIN, CAP_NET_ADMIN and CAP_NET_RAW: run it as root"
    )]
    MissingPrivileges {
        /// The operation that failed.
        doing: String,
    },
    /// A system call failed.
    #[error("failed to {doing}: {source}")]
    SystemCall {
        /// The operation that failed.
        doing: String,
        /// The error from the operating system.
        source: std::io::Error,
    },
    /// A netlink request failed.
    #[error("failed to {doing}: netlink: {source}")]
    Netlink {
        /// The operation that failed.
        doing: String,
        /// The error from the kernel.
        source: rtnetlink::Error,
    },
    /// The topology has no such host, segment or interface.
    #[error("the lab has no {what} \"{name}\" (available: {known})")]
    NotFound {
        /// The kind of object, such as `host` or `segment`.
        what: &'static str,
        /// The name that was not found.
        name: String,
        /// The names that exist.
        known: String,
    },
    /// The topology is inconsistent.
    #[error("invalid topology: {0}")]
    InvalidTopology(String),
    /// A condition did not become true in time.
    #[error("timed out after {waited:?} waiting for {what}; last seen: {last}")]
    Timeout {
        /// The condition that was awaited.
        what: String,
        /// The timeout.
        waited: Duration,
        /// The state that was observed at the last poll before the timeout.
        last: String,
    },
    /// A node exited unexpectedly.
    #[error(
        "node {name} exited ({status}) while the lab was waiting for {what}; last log lines: \
         {log}"
    )]
    NodeExited {
        /// The node's name.
        name: String,
        /// The node's exit status.
        status: String,
        /// The condition that was awaited.
        what: String,
        /// The last lines of the node's log.
        log: String,
    },
    /// A `komainu` command failed.
    #[error("`{command}` failed with {status}: {stderr}")]
    CommandFailed {
        /// The command line.
        command: String,
        /// The command's exit status.
        status: String,
        /// The command's standard error.
        stderr: String,
    },
    /// The output of a `komainu` command could not be parsed.
    #[error("`{command}` printed unexpected output ({reason}): {output}")]
    InvalidOutput {
        /// The command line.
        command: String,
        /// The parse error.
        reason: String,
        /// The command's output.
        output: String,
    },
    /// The binary under test does not exist.
    #[error("no komainu binary at {}: run `cargo build -p komainu-node` first, or set KOMAINU_BIN", path.display())]
    NoBinary {
        /// The path that was checked.
        path: PathBuf,
    },
}

impl LabError {
    /// Wraps an operating system error. A permission error becomes [`LabError::MissingPrivileges`], whose
    /// message lists the required capabilities.
    pub fn from_io_error(doing: impl Into<String>, source: std::io::Error) -> LabError {
        let doing = doing.into();
        if source.kind() == std::io::ErrorKind::PermissionDenied {
            LabError::MissingPrivileges { doing }
        } else {
            LabError::SystemCall { doing, source }
        }
    }

    pub(crate) fn last_os_error(doing: impl Into<String>) -> LabError {
        LabError::from_io_error(doing, std::io::Error::last_os_error())
    }

    pub(crate) fn from_nix(doing: impl Into<String>) -> impl FnOnce(nix::Error) -> LabError {
        let doing = doing.into();
        move |e| LabError::from_io_error(doing, e.into())
    }

    pub(crate) fn from_netlink(doing: impl Into<String>) -> impl FnOnce(rtnetlink::Error) -> LabError {
        let doing = doing.into();
        move |source| match &source {
            rtnetlink::Error::NetlinkError(m) if m.to_io().kind() == std::io::ErrorKind::PermissionDenied => {
                LabError::MissingPrivileges { doing }
            }
            _ => LabError::Netlink { doing, source },
        }
    }
}

/// Result of a lab operation.
pub type Result<T> = std::result::Result<T, LabError>;
