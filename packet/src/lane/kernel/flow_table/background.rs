//! Threads for system calls that wait for an RCU grace period.

use std::io;
use std::thread::JoinHandle;

pub(crate) fn spawn_background_thread<T: Send + 'static>(
    f: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<JoinHandle<io::Result<T>>> {
    std::thread::Builder::new().name("komainu-grow".to_owned()).spawn(f)
}

pub(crate) fn join_background_thread<T>(thread: JoinHandle<io::Result<T>>) -> io::Result<T> {
    thread.join().unwrap_or_else(|_| Err(io::Error::other("a background thread of the flow table panicked")))
}
