//! Network namespaces that are destroyed when their owning process exits.
//!
//! A namespace is held only by a file descriptor. It has no name under `/run/netns` and no holder
//! process. When the lab is dropped, panics or is killed with SIGKILL, the kernel closes the
//! descriptor and destroys the namespace with its interfaces, addresses and routes (namespaces(7)),
//! so a crash needs no cleanup. Processes inside would keep the namespace alive, so
//! [`crate::process`] makes them die with their parent.
//!
//! To inspect a namespace while a lab runs, use `nsenter --net=/proc/PID/fd/N` with the path from
//! [`Namespace::path`].

use std::fs::File;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::PathBuf;
use std::sync::Arc;
use std::thread;

use nix::sched::{CloneFlags, setns, unshare};

use crate::error::{LabError, Result};

/// A network namespace. Clones share it, and it is destroyed when the last clone is dropped.
#[derive(Clone, Debug)]
pub struct Namespace {
    name: Arc<str>,
    fd: Arc<OwnedFd>,
}

impl Namespace {
    /// Creates an empty namespace that contains only `lo`, which is down. `name` is used in
    /// messages and thread names.
    ///
    /// # Errors
    /// Fails if the process lacks CAP_SYS_ADMIN or has run out of file descriptors.
    pub fn create(name: &str) -> Result<Namespace> {
        let doing = format!("create a network namespace for {name}");
        // Use a temporary thread, because unshare(2) moves the calling thread into the new
        // namespace.
        let fd = run_on_new_thread(name, || -> Result<OwnedFd> {
            unshare(CloneFlags::CLONE_NEWNET).map_err(LabError::from_nix(doing.clone()))?;
            let file =
                File::open("/proc/thread-self/ns/net").map_err(|e| LabError::from_io_error(doing, e))?;
            Ok(OwnedFd::from(file))
        })?;
        Ok(Namespace { name: name.into(), fd: Arc::new(fd) })
    }

    /// Returns the name passed to [`Namespace::create`].
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns a path through which other tools on this machine can enter the namespace while this
    /// process runs.
    pub fn path(&self) -> PathBuf {
        format!("/proc/{}/fd/{}", std::process::id(), self.fd.as_raw_fd()).into()
    }

    /// Moves the calling thread into the namespace permanently.
    ///
    /// # Errors
    /// Fails if the process lacks CAP_SYS_ADMIN.
    pub fn enter(&self) -> Result<()> {
        setns(self.fd.as_fd(), CloneFlags::CLONE_NEWNET)
            .map_err(LabError::from_nix(format!("enter the network namespace of {}", self.name)))
    }

    /// Runs `f` on a new thread inside the namespace and waits for it. Sockets opened by `f` stay
    /// in the namespace, whichever thread uses them later.
    ///
    /// # Panics
    /// Propagates a panic in `f`. Also panics if the namespace cannot be entered.
    pub fn run<R: Send>(&self, f: impl FnOnce() -> R + Send) -> R {
        run_on_new_thread(&self.name, || {
            self.enter().expect("failed to enter a namespace that this process created");
            f()
        })
    }

    /// Starts a thread inside the namespace. `what` becomes part of the thread's name.
    pub fn spawn<R: Send + 'static>(
        &self,
        what: &str,
        f: impl FnOnce() -> R + Send + 'static,
    ) -> thread::JoinHandle<R> {
        let ns = self.clone();
        thread::Builder::new()
            .name(format!("{what}@{}", self.name))
            .spawn(move || {
                ns.enter().expect("failed to enter a namespace that this process created");
                f()
            })
            .expect("failed to spawn a thread")
    }

    pub(crate) fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }

    pub(crate) fn shared_fd(&self) -> Arc<OwnedFd> {
        self.fd.clone()
    }
}

fn run_on_new_thread<R: Send>(name: &str, f: impl FnOnce() -> R + Send) -> R {
    thread::scope(|scope| {
        let handle = thread::Builder::new()
            .name(format!("lab@{name}"))
            .spawn_scoped(scope, f)
            .expect("failed to spawn a thread");
        match handle.join() {
            Ok(r) => r,
            Err(payload) => std::panic::resume_unwind(payload),
        }
    })
}
