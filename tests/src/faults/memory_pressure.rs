//! Creates memory pressure with a memory hog inside a dedicated cgroup (v1 or v2, see cgroups(7)),
//! so that the rest of the machine is unaffected.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};

/// The cgroup's memory limit in bytes. Memory that a process allocated before it joined the cgroup
/// does not count.
const MEMORY_LIMIT: u64 = 64 << 20;
/// Prefix of the cgroup's name. The PID of the creating process follows it.
const CGROUP_PREFIX: &str = "komainu-chaos-";

/// A memory cgroup with processes in it. Dropping it moves the processes back and removes the
/// cgroup.
#[derive(Debug)]
pub struct MemoryCgroup {
    dir: PathBuf,
    /// Each member's PID and the `cgroup.procs` file of its original cgroup.
    member_processes: Vec<(i32, PathBuf)>,
}

/// The cgroup hierarchy that has the memory controller.
#[derive(Debug)]
struct CgroupHierarchy {
    mount_point: PathBuf,
    /// Whether this is the unified hierarchy of cgroup v2.
    is_cgroup_v2: bool,
}

impl MemoryCgroup {
    /// Moves `pids` into a new cgroup. The limit applies only to memory that they allocate from now
    /// on.
    ///
    /// # Errors
    /// Fails if the machine has no memory controller or the kernel rejects a change.
    pub fn with_processes(pids: &[i32]) -> Result<MemoryCgroup> {
        let hierarchy = CgroupHierarchy::find()?;
        hierarchy.remove_stale_cgroups();
        let dir = hierarchy.mount_point.join(format!("{CGROUP_PREFIX}{}", std::process::id()));
        fs::create_dir(&dir).with_context(|| format!("failed to create {}", dir.display()))?;
        let mut cgroup = MemoryCgroup { dir, member_processes: Vec::new() };
        let limits = if hierarchy.is_cgroup_v2 {
            // Not every machine has swap.
            let _ = fs::write(cgroup.dir.join("memory.swap.max"), "0");
            "memory.max"
        } else {
            let _ = fs::write(cgroup.dir.join("memory.swappiness"), "0");
            "memory.limit_in_bytes"
        };
        fs::write(cgroup.dir.join(limits), MEMORY_LIMIT.to_string())
            .context("failed to set the cgroup's memory limit")?;
        for pid in pids {
            let original_cgroup = hierarchy.procs_file_of(*pid)?;
            fs::write(cgroup.procs_file(), pid.to_string())
                .context("failed to move a process into the cgroup")?;
            cgroup.member_processes.push((*pid, original_cgroup));
        }
        Ok(cgroup)
    }

    /// Returns a command that joins the cgroup, makes itself the OOM killer's first choice, and
    /// allocates memory until it is killed.
    pub fn memory_hog_command(&self) -> Command {
        let mut command = Command::new("sh");
        // tail(1) buffers /dev/zero as one endless line.
        let script = "echo $$ >\"$0\" && echo 1000 >/proc/self/oom_score_adj && exec tail /dev/zero";
        command.args(["-c", script]).arg(self.procs_file());
        command
    }

    fn procs_file(&self) -> PathBuf {
        self.dir.join("cgroup.procs")
    }
}

impl Drop for MemoryCgroup {
    fn drop(&mut self) {
        for (pid, original_cgroup) in &self.member_processes {
            // Moving the process back to its original cgroup fails only if the process has died.
            let _ = fs::write(original_cgroup, pid.to_string());
        }
        if let Err(e) = fs::remove_dir(&self.dir) {
            eprintln!("failed to remove {}: {e}", self.dir.display());
        }
    }
}

impl CgroupHierarchy {
    fn find() -> Result<CgroupHierarchy> {
        let mounts = fs::read_to_string("/proc/self/mounts")?;
        for line in mounts.lines() {
            let words: Vec<&str> = line.split(' ').collect();
            let [_, mount, kind, options, ..] = words[..] else { continue };
            let mount = PathBuf::from(mount);
            if kind == "cgroup" && options.split(',').any(|o| o == "memory") {
                return Ok(CgroupHierarchy { mount_point: mount, is_cgroup_v2: false });
            }
            let controllers = fs::read_to_string(mount.join("cgroup.controllers")).unwrap_or_default();
            if kind == "cgroup2" && controllers.split_whitespace().any(|c| c == "memory") {
                fs::write(mount.join("cgroup.subtree_control"), "+memory")
                    .context("failed to enable the cgroup memory controller")?;
                return Ok(CgroupHierarchy { mount_point: mount, is_cgroup_v2: true });
            }
        }
        bail!("this machine has no cgroup memory controller");
    }

    /// Removes cgroups left by runs that were killed.
    fn remove_stale_cgroups(&self) {
        for entry in fs::read_dir(&self.mount_point).into_iter().flatten().flatten() {
            let name = entry.file_name();
            let owner = name.to_str().and_then(|n| n.strip_prefix(CGROUP_PREFIX));
            if owner.is_some_and(|pid| !Path::new("/proc").join(pid).exists()) {
                // Removing the cgroup fails with EBUSY if one of its processes is still exiting.
                let _ = fs::remove_dir(entry.path());
            }
        }
    }

    /// Returns the path of the `cgroup.procs` file of the cgroup that contains `pid`.
    fn procs_file_of(&self, pid: i32) -> Result<PathBuf> {
        let groups = fs::read_to_string(format!("/proc/{pid}/cgroup"))?;
        let own = groups.lines().find_map(|line| {
            let mut parts = line.splitn(3, ':');
            let (_, controllers, path) = (parts.next()?, parts.next()?, parts.next()?);
            let ours = if self.is_cgroup_v2 {
                controllers.is_empty()
            } else {
                controllers.split(',').any(|c| c == "memory")
            };
            ours.then(|| path.to_owned())
        });
        let own = own.with_context(|| format!("process {pid} is not in a memory cgroup"))?;
        Ok(self.mount_point.join(own.trim_start_matches('/')).join("cgroup.procs"))
    }
}
