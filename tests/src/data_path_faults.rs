//! Breaks the data path of a running node while the rest of its daemon keeps working.

use std::ffi::CString;
use std::fs;
use std::io::Error;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;
use std::ptr::null_mut;

use komainu_lab::Host;

const BPF_OBJ_GET: libc::c_long = 7;
const BPF_LINK_DETACH: libc::c_long = 34;
/// The name of the thread that runs the user-space engine.
const ENGINE_THREAD_NAME: &str = "komainu-lane";

/// Detaches the eBPF program from `eth0`, as `bpftool link detach` does. If the program is a
/// `clsact` filter, deletes the qdisc instead.
pub fn detach_ebpf_program(host: &Host) {
    match OpenLink::of_ebpf_program(host) {
        Some(link) => link.detach(),
        None => {
            let delete = || Command::new("tc").args(["qdisc", "del", "dev", "eth0", "clsact"]).status();
            assert!(host.run_in_namespace(delete).unwrap().success());
        }
    }
}

/// A second descriptor for a BPF link, such as `bpftool` or a child between `fork` and `exec` holds. The link stays
/// attached while it is open, unless the link's owner detaches it explicitly.
#[derive(Debug)]
pub struct OpenLink(OwnedFd);

impl OpenLink {
    /// Opens the pinned link of the eBPF program on `eth0`. Returns `None` if the data path has no link.
    pub fn of_ebpf_program(host: &Host) -> Option<OpenLink> {
        let namespace = host.run_in_namespace(|| fs::metadata("/proc/thread-self/ns/net")).unwrap().ino();
        let directory = Path::new("/sys/fs/bpf/komainu").join(format!("net-{namespace}"));
        let pin = ["eth0-xdp", "eth0-tc"].iter().map(|name| directory.join(name)).find(|pin| pin.exists())?;
        let path = CString::new(pin.as_os_str().as_bytes()).unwrap();
        let attributes = [path.as_ptr() as u64, 0];
        // SAFETY: the attributes start with the address of the path, which outlives the call.
        let fd = unsafe {
            libc::syscall(libc::SYS_bpf, BPF_OBJ_GET, &raw const attributes, size_of_val(&attributes))
        };
        assert!(fd >= 0, "failed to open {}: {}", pin.display(), Error::last_os_error());
        // SAFETY: the kernel has just returned this descriptor, so nothing else owns it.
        Some(OpenLink(unsafe { OwnedFd::from_raw_fd(fd as i32) }))
    }

    /// Returns whether the link still attaches its program to an interface.
    pub fn is_attached(&self) -> bool {
        let info = fs::read_to_string(format!("/proc/self/fdinfo/{}", self.0.as_raw_fd())).unwrap();
        let ifindex = info.lines().find_map(|line| line.strip_prefix("ifindex:")).unwrap();
        ifindex.trim() != "0"
    }

    fn detach(&self) {
        let fd = self.0.as_raw_fd();
        // SAFETY: the only attribute of this command is the descriptor of the link.
        let result =
            unsafe { libc::syscall(libc::SYS_bpf, BPF_LINK_DETACH, &raw const fd, size_of_val(&fd)) };
        assert_eq!(result, 0, "failed to detach the link: {}", Error::last_os_error());
    }
}

/// A daemon's engine thread that is stopped with ptrace(2). A signal would stop the whole process.
/// The thread resumes when this value is dropped, which must happen on the thread that created it.
#[derive(Debug)]
pub struct StoppedEngineThread(libc::pid_t);

impl StoppedEngineThread {
    /// Stops the engine thread of the daemon `pid`.
    pub fn stop(pid: i32) -> StoppedEngineThread {
        let mut threads = fs::read_dir(format!("/proc/{pid}/task")).unwrap().map(Result::unwrap);
        let is_engine = |thread: &fs::DirEntry| {
            fs::read_to_string(thread.path().join("comm")).is_ok_and(|name| name.trim() == ENGINE_THREAD_NAME)
        };
        let thread = threads.find(is_engine).expect("the daemon has no engine thread");
        let id: libc::pid_t = thread.file_name().to_str().unwrap().parse().unwrap();
        // SAFETY: none of these calls is given an address.
        let is_stopped = unsafe {
            libc::ptrace(libc::PTRACE_SEIZE, id, 0usize, 0usize) == 0
                && libc::ptrace(libc::PTRACE_INTERRUPT, id, 0usize, 0usize) == 0
                && libc::waitpid(id, null_mut(), libc::__WALL) == id
        };
        assert!(is_stopped, "failed to stop the engine thread: {}", Error::last_os_error());
        StoppedEngineThread(id)
    }
}

impl Drop for StoppedEngineThread {
    fn drop(&mut self) {
        // SAFETY: neither call is given an address.
        unsafe {
            // If the daemon has exited, the tracer must reap the thread before the daemon's parent
            // can reap the process.
            if libc::ptrace(libc::PTRACE_DETACH, self.0, 0usize, 0usize) != 0 {
                libc::waitpid(self.0, null_mut(), libc::__WALL);
            }
        }
    }
}
