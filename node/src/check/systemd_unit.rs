//! Applies the restrictions of the daemon's systemd unit (capabilities, paths and devices) to the
//! checks.
//!
//! An administrator who runs `komainu check` has more privileges than the service. If a systemd
//! unit runs the daemon with the given node file, this module reads the unit's settings, including
//! drop-ins, and runs the checks on a thread with the same restrictions. It starts no service and
//! changes nothing on the machine.

use std::collections::HashMap;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use komainu_config::NodeConfig;
use komainu_config::node::DEFAULT_NODE_FILE_PATH;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::unistd::{User, setfsgid, setfsuid};
use rustix::thread::{CapabilitySet, CapabilitySets, capabilities, set_capabilities};

use super::Finding;

const UNIT_NAME: &str = "komainu.service";
/// This directory exists only if systemd is PID 1 (sd_booted(3)).
const SYSTEMD_RUNTIME_DIR: &str = "/run/systemd/system";
/// The timeout for `systemctl show`, which normally takes milliseconds. After a timeout, the checks
/// use the caller's privileges.
const SYSTEMCTL_TIMEOUT: Duration = Duration::from_secs(3);
/// The paths that an eBPF data path needs in addition to its capabilities.
const BPFFS_PATH: &str = "/sys/fs/bpf";
const TUN_DEVICE_PATH: &str = "/dev/net/tun";
/// The unit properties to request from systemd.
const QUERIED_UNIT_PROPERTIES: &str = "LoadState,FragmentPath,NeedDaemonReload,StartLimitIntervalUSec,ExecStart,User,CapabilityBoundingSet,\
                          AmbientCapabilities,ProtectSystem,ProtectHome,ProtectKernelTunables,PrivateTmp,ReadWritePaths,ReadOnlyPaths,\
                          InaccessiblePaths,StateDirectory,RuntimeDirectory,CacheDirectory,LogsDirectory,ConfigurationDirectory,DevicePolicy,\
                          DeviceAllow,PrivateDevices";

/// The access that a systemd service has to a path. The variants are ordered from least to most
/// restrictive. If several settings name the same path, the most restrictive one applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PathAccess {
    Write,
    Read,
    /// The path is hidden, or replaced by a private empty directory.
    Hidden,
}

/// The effective settings of a systemd unit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SystemdUnit {
    /// The path of the unit file.
    unit_file: PathBuf,
    /// The node file that the daemon will read.
    node_file: PathBuf,
    /// The user that runs the daemon, or `None` for root.
    user: Option<String>,
    capabilities: CapabilitySet,
    may_open_tun: bool,
    /// The access rules by path prefix. The longest matching prefix applies.
    path_access_rules: Vec<(PathBuf, PathAccess)>,
    /// The directories that systemd creates and assigns to the service's user.
    systemd_created_dirs: Vec<PathBuf>,
    /// True if systemd stops restarting the service after repeated failures.
    has_start_limit: bool,
    /// True if the unit file has changed since systemd loaded it.
    needs_daemon_reload: bool,
}

impl SystemdUnit {
    /// Returns the unit that runs the daemon with this node file, or `None` if there is none or
    /// systemd does not respond.
    pub(super) fn for_node_file(node_file: &Path) -> Option<SystemdUnit> {
        if !Path::new(SYSTEMD_RUNTIME_DIR).is_dir() {
            return None;
        }
        let unit = SystemdUnit::parse(&systemctl_show()?)?;
        (resolve_symlinks(&unit.node_file) == resolve_symlinks(node_file)).then_some(unit)
    }

    /// Parses the output of `systemctl show`. Returns `None` if the unit does not exist or does not
    /// run the daemon.
    fn parse(shown: &str) -> Option<SystemdUnit> {
        let mut values: HashMap<&str, String> = HashMap::new();
        // Some list properties are printed as one line per item.
        for (key, value) in shown.lines().filter_map(|line| line.split_once('=')) {
            let known = values.entry(key).or_default();
            *known = format!("{known} {value}").trim().to_owned();
        }
        let get = |key: &str| values.get(key).map_or("", String::as_str);
        if get("LoadState") != "loaded" {
            return None;
        }
        let user = Some(get("User")).filter(|user| !matches!(*user, "" | "root" | "0")).map(str::to_owned);
        let bounding = capability_set(get("CapabilityBoundingSet"));
        // A user other than root has only the ambient capabilities.
        let capabilities =
            if user.is_some() { bounding & capability_set(get("AmbientCapabilities")) } else { bounding };
        let (paths, created_dirs) = parse_path_rules(get);
        Some(SystemdUnit {
            unit_file: get("FragmentPath").into(),
            node_file: node_file_from_exec_start(get("ExecStart"))?,
            user,
            capabilities,
            may_open_tun: may_open_tun(get),
            path_access_rules: paths,
            systemd_created_dirs: created_dirs,
            has_start_limit: !matches!(get("StartLimitIntervalUSec"), "" | "0"),
            needs_daemon_reload: get("NeedDaemonReload") == "yes",
        })
    }

    /// Returns whether the daemon runs as root.
    pub(super) fn is_root(&self) -> bool {
        self.user.is_none()
    }

    /// Returns the access to `path` that the unit allows. File permissions are not considered.
    pub(super) fn allowed_access_to_path(&self, path: &Path) -> PathAccess {
        let path = resolve_symlinks(path);
        let rules = self.path_access_rules.iter().filter(|(prefix, _)| path.starts_with(prefix));
        let rule = rules.max_by_key(|(prefix, access)| (prefix.components().count(), *access));
        rule.map_or(PathAccess::Write, |(_, access)| *access)
    }

    /// Returns whether `path` is in a directory that systemd creates and assigns to the service.
    pub(super) fn is_in_systemd_created_dir(&self, path: &Path) -> bool {
        self.systemd_created_dirs.iter().any(|dir| path.starts_with(dir))
    }

    /// Returns a failure if the unit denies the `wanted` access to `path`. `field` is the node file
    /// key that holds the path.
    pub(super) fn check_access(&self, field: &str, path: &Path, wanted: PathAccess) -> Option<Finding> {
        let access = self.allowed_access_to_path(path);
        if access <= wanted {
            return None;
        }
        let (shown, file) = (path.display(), self.unit_file.display());
        let text = match access {
            PathAccess::Hidden => format!(
                "the service cannot access {shown}, because its systemd \
             unit ({file}) hides it"
            ),
            _ => format!(
                "the service cannot write to {shown}, because its systemd unit ({file}) \
             makes it read-only"
            ),
        };
        let action = match wanted {
            PathAccess::Write => format!(
                "create the directory, then run `systemctl edit komainu` and add ReadWritePaths={shown} \
                 under [Service]. Alternatively, remove {field} from the node file"
            ),
            _ => "move the file to /etc/komainu".to_owned(),
        };
        Some(Finding::fail(field, text, action))
    }

    /// Checks the systemd unit's own settings. Also checks that the unit lets the daemon read all
    /// required files.
    pub(super) fn check_unit(&self, config: &NodeConfig, findings: &mut Vec<Finding>) {
        let file = self.unit_file.display();
        findings.push(Finding::ok(
            "service",
            format!("this machine was checked with the privileges of {UNIT_NAME} ({file})"),
        ));
        if self.needs_daemon_reload {
            let text = format!("{file} has changed since systemd read it");
            findings.push(Finding::warn("service", text, "run `systemctl daemon-reload`"));
        }
        if self.has_start_limit {
            let text = format!(
                "{file} has a start rate limit, so systemd gives up after a few failed starts. The daemon \
                 may then stay down if a network interface comes up late"
            );
            let action = "add StartLimitIntervalSec=0 under [Unit], or install the unit file of this release";
            findings.push(Finding::warn("service", text, action));
        }
        let secret = config.cluster.as_ref().and_then(|c| c.secret_file.as_ref());
        let admin = config.admin.iter().flat_map(|a| {
            [
                ("admin.cert_file", &a.cert_file),
                ("admin.key_file", &a.key_file),
                ("admin.client_ca_file", &a.client_ca_file),
            ]
        });
        let console =
            config.console.iter().flat_map(|c| &c.certificate_files).flat_map(|(certificate, key)| {
                [("console.cert_file", certificate), ("console.key_file", key)]
            });
        let read = secret.map(|file| ("cluster.secret_file", file)).into_iter().chain(admin).chain(console);
        let read = read.chain([("node file", &config.config_file_path)]);
        findings.extend(read.filter_map(|(field, path)| self.check_access(field, path, PathAccess::Read)));
    }

    /// Runs `checks` on a thread that has the service's restrictions. If the caller is not root,
    /// the thread keeps the caller's privileges.
    pub(super) fn run_with_unit_restrictions<R: Send>(&self, checks: impl FnOnce() -> R + Send) -> R {
        let result = std::thread::scope(|scope| {
            let thread = scope.spawn(|| {
                if let Err(error) = self.confine_current_thread() {
                    tracing::debug!("failed to apply the restrictions of {UNIT_NAME}: {error}");
                }
                checks()
            });
            thread.join()
        });
        result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    /// Permanently applies the service's restrictions to the calling thread.
    fn confine_current_thread(&self) -> io::Result<()> {
        let can_pin = self.allowed_access_to_path(Path::new(BPFFS_PATH)) == PathAccess::Write;
        if !can_pin || !self.may_open_tun {
            // Give this thread a private mount namespace.
            unshare(CloneFlags::CLONE_NEWNS)?;
            let none = None::<&str>;
            mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none)?;
        }
        if !can_pin {
            remount_with_flag(BPFFS_PATH, MsFlags::MS_RDONLY)?;
        }
        if !self.may_open_tun {
            remount_with_flag(TUN_DEVICE_PATH, MsFlags::MS_NODEV)?;
        }
        // Switch only the file system user and group, because all other operations depend on
        // capabilities and not on the user.
        if let Some(user) = self.user.as_deref().and_then(|name| User::from_name(name).ok().flatten()) {
            setfsgid(user.gid);
            setfsuid(user.uid);
        }
        let own = capabilities(None)?;
        let (effective, permitted) = (own.effective & self.capabilities, own.permitted & self.capabilities);
        set_capabilities(None, CapabilitySets { effective, permitted, inheritable: own.inheritable })?;
        Ok(())
    }
}

/// Bind-mounts `path` onto itself with the mount flag `flag`, in the calling thread's mount
/// namespace.
fn remount_with_flag(path: &str, flag: MsFlags) -> io::Result<()> {
    let none = None::<&str>;
    mount(Some(path), path, none, MsFlags::MS_BIND, none)?;
    mount(none, path, none, MsFlags::MS_BIND | MsFlags::MS_REMOUNT | flag, none)?;
    Ok(())
}

/// Returns the output of `systemctl show` for the unit.
fn systemctl_show() -> Option<String> {
    let mut command = Command::new("systemctl");
    command.args(["show", UNIT_NAME, "--property", QUERIED_UNIT_PROPERTIES]);
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().ok()?;
    let started = Instant::now();
    // The output fits into the pipe buffer, so it can be read after the process exits.
    while child.try_wait().ok()?.is_none() {
        if started.elapsed() > SYSTEMCTL_TIMEOUT {
            let _ = child.kill();
            let _ = child.wait();
            return None;
        }
        std::thread::sleep(Duration::from_millis(2));
    }
    let mut shown = String::new();
    child.stdout.take()?.read_to_string(&mut shown).ok()?;
    Some(shown)
}

/// Extracts the node file from an `ExecStart` value such as
/// `{ path=… ; argv[]=komainu run -c FILE ; … }`. Returns `None` if the command does not run the
/// daemon.
fn node_file_from_exec_start(exec_start: &str) -> Option<PathBuf> {
    let (_, command) = exec_start.split_once("argv[]=")?;
    let words: Vec<&str> = command.split(" ; ").next()?.split_whitespace().collect();
    if !words.contains(&"run") {
        return None;
    }
    let named = words.iter().enumerate().find_map(|(i, word)| match *word {
        "-c" | "--config" => words.get(i + 1).copied(),
        word => word.strip_prefix("--config=").or_else(|| word.strip_prefix("-c")),
    });
    Some(named.unwrap_or(DEFAULT_NODE_FILE_PATH).into())
}

/// Parses capability names in systemd's form, such as `cap_net_raw`.
fn capability_set(names: &str) -> CapabilitySet {
    let names = names.split_whitespace().filter_map(|name| name.strip_prefix("cap_"));
    names.filter_map(|name| CapabilitySet::from_name(&name.to_uppercase())).collect()
}

/// Returns whether the service may open the TUN device (`systemd.resource-control(5)`). The tc hook
/// passes frames to user space through this device. `ProtectClock=yes` needs no separate check,
/// because systemd shows any resulting device restriction as a `DeviceAllow` line.
fn may_open_tun<'a>(get: impl Fn(&str) -> &'a str) -> bool {
    let allowed: Vec<&str> = get("DeviceAllow").split_whitespace().collect();
    let is_closed = get("PrivateDevices") == "yes"
        || matches!(get("DevicePolicy"), "closed" | "strict")
        || !allowed.is_empty();
    !is_closed || allowed.iter().any(|word| [TUN_DEVICE_PATH, "char-misc", "char-*"].contains(word))
}

/// Returns the unit's path access rules (systemd.exec(5)) and the directories that systemd creates.
fn parse_path_rules<'a>(get: impl Fn(&str) -> &'a str) -> (Vec<(PathBuf, PathAccess)>, Vec<PathBuf>) {
    let mut rules: Vec<(PathBuf, PathAccess)> = Vec::new();
    let mut add =
        |access, paths: &[&str]| rules.extend(paths.iter().map(|path| (PathBuf::from(path), access)));
    match get("ProtectSystem") {
        "strict" => {
            add(PathAccess::Read, &["/"]);
            add(PathAccess::Write, &["/dev", "/proc", "/sys"]);
        }
        "full" => add(PathAccess::Read, &["/usr", "/boot", "/efi", "/etc"]),
        "yes" => add(PathAccess::Read, &["/usr", "/boot", "/efi"]),
        _ => {}
    }
    let homes = ["/home", "/root", "/run/user"];
    match get("ProtectHome") {
        "yes" | "tmpfs" => add(PathAccess::Hidden, &homes),
        "read-only" => add(PathAccess::Read, &homes),
        _ => {}
    }
    if get("PrivateTmp") == "yes" {
        add(PathAccess::Hidden, &["/tmp", "/var/tmp"]);
    }
    if get("ProtectKernelTunables") == "yes" {
        add(PathAccess::Read, &["/proc/sys", "/sys", BPFFS_PATH]);
    }
    for (key, access) in [
        ("ReadWritePaths", PathAccess::Write),
        ("ReadOnlyPaths", PathAccess::Read),
        ("InaccessiblePaths", PathAccess::Hidden),
    ] {
        let listed: Vec<&str> =
            get(key).split_whitespace().map(|path| path.trim_start_matches(['-', '+'])).collect();
        add(access, &listed);
    }
    let mut created_dirs = Vec::new();
    for (key, parent) in [
        ("StateDirectory", "/var/lib"),
        ("RuntimeDirectory", "/run"),
        ("CacheDirectory", "/var/cache"),
        ("LogsDirectory", "/var/log"),
        ("ConfigurationDirectory", "/etc"),
    ] {
        // systemd allows the form `directory:symlink`. Keep only the directory name.
        let names = get(key).split_whitespace().filter_map(|word| word.split(':').next());
        created_dirs.extend(names.map(|name| Path::new(parent).join(name)));
    }
    rules.extend(created_dirs.iter().map(|path| (path.clone(), PathAccess::Write)));
    (rules, created_dirs)
}

/// Resolves the symbolic links in the part of `path` that exists.
fn resolve_symlinks(path: &Path) -> PathBuf {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let found = path.ancestors().find_map(|there| Some((there, there.canonicalize().ok()?)));
    match found {
        Some((there, real)) => match path.strip_prefix(there) {
            Ok(rest) if rest.as_os_str().is_empty() => real,
            Ok(rest) => real.join(rest),
            Err(_) => real,
        },
        None => path,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns sample output of `systemctl show` (systemd 252). If `is_old` is true, the output
    /// describes an earlier release's unit file instead of the current one.
    fn sample_systemctl_output(is_old: bool) -> String {
        let rights = "cap_net_admin cap_net_raw cap_ipc_lock cap_sys_nice cap_perfmon cap_bpf";
        let differs = if is_old {
            "StartLimitIntervalUSec=10s\nProtectKernelTunables=yes\nReadOnlyPaths=\nInaccessiblePaths=\nDevicePolicy=auto\n\
             DeviceAllow=char-rtc r\n"
        } else {
            "StartLimitIntervalUSec=0\nProtectKernelTunables=no\nReadOnlyPaths=/sys /proc/sys -/proc/irq\n\
             InaccessiblePaths=-/proc/kallsyms -/proc/kcore\nDevicePolicy=closed\nDeviceAllow=/dev/net/tun rw\n"
        };
        format!(
            "LoadState=loaded\nFragmentPath=/etc/systemd/system/komainu.service\nNeedDaemonReload=no\n\
             ExecStart={{ path=/usr/local/bin/komainu ; argv[]=/usr/local/bin/komainu run -c \
             /etc/komainu/node.toml ; \
             ignore_errors=no ; start_time=[n/a] ; stop_time=[n/a] ; pid=0 ; code=(null) ; \
             status=0/0 }}\nUser=\n\
             CapabilityBoundingSet={rights}\nAmbientCapabilities={rights}\nProtectSystem=strict\nProtectHome=yes\nPrivateTmp=yes\n\
             ReadWritePaths=-/sys/fs/bpf\nStateDirectory=komainu\nRuntimeDirectory=komainu\nConfigurationDirectory=komainu\n\
             PrivateDevices=no\n{differs}"
        )
    }

    fn sample_unit(is_old: bool) -> SystemdUnit {
        SystemdUnit::parse(&sample_systemctl_output(is_old)).unwrap()
    }

    #[test]
    fn current_systemd_unit_grants_the_access_that_the_daemon_needs() {
        let unit = sample_unit(false);
        assert_eq!(unit.node_file, Path::new("/etc/komainu/node.toml"));
        assert!(unit.may_open_tun && !unit.has_start_limit && !unit.needs_daemon_reload);
        assert!(unit.capabilities.contains(CapabilitySet::NET_RAW | CapabilitySet::BPF));
        assert!(!unit.capabilities.contains(CapabilitySet::DAC_OVERRIDE));
        for (path, access) in [
            ("/sys/fs/bpf/komainu", PathAccess::Write),
            ("/sys/class/net", PathAccess::Read),
            ("/var/lib/komainu/store", PathAccess::Write),
            ("/run/komainu/admin.sock", PathAccess::Write),
            ("/srv/komainu", PathAccess::Read),
            ("/home/ops/cluster.key", PathAccess::Hidden),
            ("/tmp/komainu", PathAccess::Hidden),
        ] {
            assert_eq!(unit.allowed_access_to_path(Path::new(path)), access, "{path}");
        }
    }

    #[test]
    fn older_systemd_unit_blocks_the_ebpf_data_paths() {
        let unit = sample_unit(true);
        assert_eq!(unit.allowed_access_to_path(Path::new(BPFFS_PATH)), PathAccess::Read);
        assert!(!unit.may_open_tun && unit.has_start_limit);
    }

    #[test]
    fn custom_data_dir_requires_read_write_paths() {
        let finding = sample_unit(false)
            .check_access("data_dir", Path::new("/srv/komainu"), PathAccess::Write)
            .unwrap();
        assert!(finding.suggested_fix.contains("ReadWritePaths=/srv/komainu"), "{finding}");
        let allowed =
            sample_systemctl_output(false).replace("ReadWritePaths=", "ReadWritePaths=/srv/komainu ");
        let unit = SystemdUnit::parse(&allowed).unwrap();
        assert_eq!(unit.check_access("data_dir", Path::new("/srv/komainu"), PathAccess::Write), None);
        assert_eq!(unit.check_access("data_dir", Path::new("/var/lib/komainu"), PathAccess::Write), None);
    }

    #[test]
    fn missing_or_unrelated_unit_is_ignored() {
        assert_eq!(SystemdUnit::parse("LoadState=not-found\nExecStart=\n"), None);
        assert_eq!(
            SystemdUnit::parse(&sample_systemctl_output(false).replace("komainu run -c", "komainu check -c")),
            None
        );
        assert_eq!(
            node_file_from_exec_start("{ argv[]=komainu run ; }").unwrap(),
            Path::new(DEFAULT_NODE_FILE_PATH)
        );
        assert_eq!(
            node_file_from_exec_start("{ argv[]=komainu run --config=/a ; }").unwrap(),
            Path::new("/a")
        );
    }

    #[test]
    fn confining_one_thread_does_not_affect_others() {
        let before = capabilities(None).unwrap();
        let unit = SystemdUnit {
            path_access_rules: vec![(BPFFS_PATH.into(), PathAccess::Write)],
            may_open_tun: true,
            ..sample_unit(false)
        };
        let within = unit.run_with_unit_restrictions(|| capabilities(None).unwrap());
        assert_eq!(within.permitted, before.permitted & unit.capabilities);
        assert_eq!(capabilities(None).unwrap(), before);
    }
}
