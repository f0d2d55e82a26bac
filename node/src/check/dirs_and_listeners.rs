//! Checks that the node's directories are writable and its listen addresses are available.

use std::fs::{self, File};
use std::io::{self, Write};
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use komainu_cluster::store;
use komainu_config::NodeConfig;
use komainu_proto::domain::Role;
use komainu_runtime::forwarding::flow_sync::flow_sync_address;
use nix::sys::statfs::statfs;

use super::report::{Finding, FindingLevel, MachineCheckCaller};
use super::systemd_unit::{PathAccess, SystemdUnit};

/// File systems whose contents do not survive a reboot (magic numbers from statfs(2)).
const MEMORY_FILE_SYSTEMS: &[(u32, &str)] = &[(0x0102_1994, "tmpfs"), (0x8584_58f6, "ramfs")];
/// Network file systems, on which durability depends on a remote server (magic numbers from
/// statfs(2)).
const NETWORK_FILE_SYSTEMS: &[(u32, &str)] = &[(0x6969, "NFS"), (0xff53_4d42, "CIFS"), (0xfe53_4d42, "SMB2")];
/// An fsync that takes longer than this noticeably delays every replicated change.
const SLOW_FSYNC_THRESHOLD: Duration = Duration::from_millis(50);
/// The name prefix of the temporary file that tests a directory.
const TEST_FILE_PREFIX: &str = ".komainu-check";

/// Returns whether a daemon is listening on this node file's admin socket.
pub(super) fn daemon_is_running(config: &NodeConfig) -> bool {
    UnixStream::connect(config.admin_socket_path()).is_ok()
}

/// Checks that the Raft store and the admin socket can be created in the configured directories.
pub(super) fn check_directories(
    config: &NodeConfig,
    unit: Option<&SystemdUnit>,
    findings: &mut Vec<Finding>,
) {
    let check_dir = |field: &str, dir: &Path| {
        if let Some(finding) = unit.and_then(|unit| unit.check_access(field, dir, PathAccess::Write)) {
            return Err(finding);
        }
        match test_directory_write(dir) {
            // Ignore a permission error if systemd creates the directory. systemd makes the
            // service's user the directory's owner when the service starts.
            Err((_, error))
                if error.kind() == io::ErrorKind::PermissionDenied
                    && unit.is_some_and(|unit| unit.is_in_systemd_created_dir(dir)) =>
            {
                Err(Finding::ok(field, format!("systemd creates {} for the service", dir.display())))
            }
            tried => tried.map_err(|(at, error)| unwritable_dir_failure(field, &at, &error)),
        }
    };
    findings.push(match check_dir("data_dir", &config.data_dir) {
        Ok(DirectoryWriteTest { is_dir_missing: true, tested_dir: at, .. }) => Finding::ok(
            "data_dir",
            format!(
                "{} will be created in \
             {}",
                config.data_dir.display(),
                at.display()
            ),
        ),
        Ok(tried) => check_durability(&config.data_dir, tried.fsync_duration),
        Err(finding) => finding,
    });
    if let Some(store_owner) =
        store::creator_node_id(&config.data_dir).filter(|store_owner| *store_owner != config.id)
    {
        let (at, store_owner, own) = (config.data_dir.display(), store_owner.0, config.id.0);
        let text = format!("the store in {at} belongs to node {store_owner}, but this is node {own}");
        findings.push(Finding::fail(
            "data_dir",
            text,
            "use another data_dir, or correct the id in the node file",
        ));
    }
    findings.push(match check_dir("run_dir", &config.run_dir) {
        Ok(_) => Finding::ok("run_dir", format!("{} is writable", config.run_dir.display())),
        Err(finding) => finding,
    });
}

fn unwritable_dir_failure(field: &str, at: &Path, error: &io::Error) -> Finding {
    let action = match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
            "free some space, or use a directory on another disk"
        }
        _ => "give the daemon's user write access, or use another directory",
    };
    Finding::fail(field, format!("failed to write to {}: {error}", at.display()), action)
}

fn check_durability(dir: &Path, synced_in: Duration) -> Finding {
    let kind = statfs(dir).map_or(0, |s| s.filesystem_type().0 as u32);
    let known = |list: &[(u32, &'static str)]| list.iter().find(|(k, _)| *k == kind).map(|(_, name)| *name);
    let shown = dir.display();
    if let Some(name) = known(MEMORY_FILE_SYSTEMS) {
        let text = format!(
            "{shown} is on {name}, so after a reboot this node loses its state and must rejoin as a new member"
        );
        return Finding::warn("data_dir", text, "use a directory on a disk");
    }
    if let Some(name) = known(NETWORK_FILE_SYSTEMS) {
        let text = format!(
            "{shown} is on {name}, so a problem with the file server can delay or lose saved configuration \
             changes"
        );
        return Finding::warn("data_dir", text, "use a directory on a local disk");
    }
    if synced_in > SLOW_FSYNC_THRESHOLD {
        let text = format!("{shown}: a write took {} ms to reach the disk", synced_in.as_millis());
        return Finding::warn(
            "data_dir",
            text,
            "use a faster disk, because every change to the cluster waits for a disk write",
        );
    }
    Finding::ok("data_dir", format!("{shown} is writable"))
}

struct DirectoryWriteTest {
    /// The directory that was tested: the requested one, or its nearest existing ancestor.
    tested_dir: PathBuf,
    is_dir_missing: bool,
    fsync_duration: Duration,
}

/// Writes, syncs and removes a file in `dir` or its nearest existing ancestor. Creates no
/// directory, because a check must leave the machine unchanged.
fn test_directory_write(dir: &Path) -> Result<DirectoryWriteTest, (PathBuf, io::Error)> {
    let at = dir.ancestors().find(|a| a.exists()).unwrap_or(Path::new(".")).to_owned();
    let started = Instant::now();
    let trial = at.join(format!("{TEST_FILE_PREFIX}.{}", std::process::id()));
    let written = File::create(&trial).and_then(|mut file| {
        file.write_all(b"trial\n")?;
        file.sync_all()
    });
    let synced_in = started.elapsed();
    let removed = fs::remove_file(&trial);
    match written.and(removed) {
        Ok(()) => {
            Ok(DirectoryWriteTest { is_dir_missing: at != dir, tested_dir: at, fsync_duration: synced_in })
        }
        Err(error) => Err((at, error)),
    }
}

/// Checks that every listen address can be bound.
pub(super) fn check_listeners(
    config: &NodeConfig,
    running: bool,
    asker: MachineCheckCaller,
    findings: &mut Vec<Finding>,
) {
    if running {
        let socket = config.admin_socket_path();
        let socket = socket.display();
        findings.push(match asker {
            MachineCheckCaller::Operator => Finding::ok(
                "listeners",
                format!(
                    "the listen addresses were not checked, because a daemon is already running (on {socket})"
                ),
            ),
            MachineCheckCaller::Daemon => Finding::fail(
                "run_dir",
                format!("another komainu is running here and listens on {socket}"),
                "stop the other daemon first, or give this daemon its own run_dir",
            ),
        });
        return;
    }
    let tcp = |address| TcpListener::bind(address).map(drop);
    let udp = |address| UdpSocket::bind(address).map(drop);
    if let Some(cluster) = &config.cluster {
        check_listener("cluster.listen", cluster.listen, "TCP", tcp, findings);
        check_listener("cluster.listen", cluster.listen, "UDP", udp, findings);
        if let Some(flows) = flow_sync_address(cluster.listen).filter(|_| config.role == Role::Balancer) {
            check_listener("cluster.listen", flows, "UDP", udp, findings);
        }
    }
    let needed = findings.len();
    if let Some(admin) = &config.admin {
        check_listener("admin.listen", admin.listen, "TCP", tcp, findings);
    }
    if let Some(console) = &config.console {
        check_listener("console.listen", console.listen, "TCP", tcp, findings);
    }
    if let Some(metrics) = config.metrics {
        check_listener("metrics.listen", metrics, "TCP", tcp, findings);
    }
    if store::creator_node_id(&config.data_dir).is_some() {
        // If the node has run before, the daemon starts even when an optional listener cannot be
        // bound. Report such failures only as warnings.
        for finding in findings[needed..].iter_mut().filter(|finding| finding.level == FindingLevel::Fail) {
            finding.level = FindingLevel::Warn;
        }
    }
}

fn check_listener(
    field: &str,
    address: SocketAddr,
    protocol: &str,
    bind: impl Fn(SocketAddr) -> io::Result<()>,
    findings: &mut Vec<Finding>,
) {
    findings.push(match bind(address) {
        Ok(()) => Finding::ok(field, format!("{address} ({protocol}) is free")),
        Err(error) => {
            let action = match error.kind() {
                io::ErrorKind::AddrInUse => {
                    "stop the process that uses the port (find it with `ss -lpn`), or choose another port"
                }
                io::ErrorKind::AddrNotAvailable if field == "cluster.listen" => {
                    "add the listen address to this machine (see `ip address`); if the machine's address has \
                     changed, run `komainu node renumber ADDRESS`"
                }
                io::ErrorKind::AddrNotAvailable => {
                    "add the listen address to this machine, or use one of its addresses (see `ip address`)"
                }
                io::ErrorKind::PermissionDenied => {
                    "choose a port of 1024 or higher, or give the service CAP_NET_BIND_SERVICE"
                }
                _ => "choose another address",
            };
            Finding::fail(field, format!("failed to listen on {address} ({protocol}): {error}"), action)
        }
    });
}
