//! Preflight checks for the eBPF data paths, the choice of a data path for `lane = "auto"`, and
//! cleanup after dead processes.

use std::fs::{self, File};
use std::io;
use std::path::PathBuf;

use super::claim::claimed_interfaces;
use super::hook::Hook;
use super::link::{AttachPoint, BpfLink};
use super::loader::{LoadedEbpfProgram, read_cpu_list};
use super::pins;
use super::sizes::MapCapacities;
use crate::lane::api::DataPathKind;
use crate::lane::config::AfPacketConfig;
use crate::lane::fence::{check_fence_loads, remove_abandoned_vips};
use crate::lane::finding::{PreflightFinding, Severity};
use crate::lane::user_space::check::has_capability;
use crate::lane::user_space::lane::AfPacketDataPath;
use crate::lane::user_space::sys::driver_name;
use crate::netlink::{self, AttachedXdpMode, Link as NetLink, XdpFeatures};

/// Capability numbers from capabilities(7).
const CAP_SYS_ADMIN: u32 = 21;
const CAP_PERFMON: u32 = 38;
const CAP_BPF: u32 = 39;

/// The device node of the TUN/TAP driver.
const TUN_DEVICE_PATH: &str = "/dev/net/tun";

/// NIC drivers that support native XDP with `XDP_TX`, as of Linux 6.12. Other drivers would run
/// the program in generic mode, which is slower than the `tc` data path.
const NATIVE_XDP_DRIVERS: [&str; 17] = [
    "bnxt_en",
    "ena",
    "fsl_dpaa2_eth",
    "fsl_enetc",
    "gve",
    "i40e",
    "ice",
    "igb",
    "igc",
    "ixgbe",
    "ixgbevf",
    "mana",
    "mlx5_core",
    "mvneta",
    "mvpp2",
    "nfp",
    "sfc",
];
/// Drivers in [`NATIVE_XDP_DRIVERS`] that do not support `XDP_REDIRECT`. Linux 6.3 and later report
/// this themselves.
const DRIVERS_WITHOUT_REDIRECT: [&str; 2] = ["ixgbevf", "nfp"];
/// This driver needs one transmit queue per CPU for `XDP_REDIRECT`. It drops the frames that are
/// redirected on a CPU without a queue (`i40e_xdp_xmit`).
const DRIVER_WITH_PER_CPU_QUEUES: &str = "i40e";
/// Drivers that support XDP only by disabling their offloads, which makes bulk TCP several times
/// slower.
const DRIVERS_WHERE_XDP_DISABLES_OFFLOADS: [&str; 3] = ["veth", "virtio_net", "tun"];

/// Minimal BPF map sizes, used when the eBPF program is loaded only to check that the kernel
/// accepts it.
const PREFLIGHT_LOAD_MAP_CAPACITIES: MapCapacities = MapCapacities {
    max_flows: 16,
    initial_flows: 16,
    preallocated_flows: 0,
    max_routes: 16,
    max_neighbours: 16,
};

/// The largest MTU at which all drivers in [`NATIVE_XDP_DRIVERS`] support single-buffer XDP. i40e
/// and ixgbe allow frames of 3072 bytes including the header, VLAN tags and checksum; the others
/// allow about 3500.
const MAX_XDP_MTU: u32 = 3000;

/// The selected data path and the reason for selecting it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DataPathChoice {
    /// The data path.
    pub kind: DataPathKind,
    /// The reason, as a sentence for the operator.
    pub reason: String,
    /// The preferred data path, if this machine cannot run it. `reason` then says why.
    pub unavailable_preferred_data_path: Option<DataPathKind>,
}

impl DataPathChoice {
    /// Returns the choice for a data path that the operator configured explicitly.
    pub fn explicit(kind: DataPathKind) -> DataPathChoice {
        DataPathChoice {
            kind,
            reason: "configured in the node file".to_owned(),
            unavailable_preferred_data_path: None,
        }
    }

    /// Returns the next best data path, after this one has failed for `reason`.
    #[must_use]
    pub fn fall_back(self, reason: String) -> DataPathChoice {
        let kind = if self.kind == DataPathKind::Xdp { DataPathKind::Tc } else { DataPathKind::AfPacket };
        DataPathChoice {
            kind,
            reason,
            unavailable_preferred_data_path: self.unavailable_preferred_data_path.or(Some(self.kind)),
        }
    }
}

/// The XDP-related properties of an interface.
#[derive(Clone, Debug, PartialEq, Eq)]
struct InterfaceXdpSupport {
    name: String,
    /// The driver's name, or an empty string if it is unknown.
    driver: String,
    mtu: u32,
    /// `None` if the kernel does not report XDP features.
    features: Option<XdpFeatures>,
    /// The number of CPUs that have no transmit queue on this interface.
    cpus_without_queue: u32,
}

impl InterfaceXdpSupport {
    fn for_interface(name: &str, link: Option<&NetLink>) -> InterfaceXdpSupport {
        let queues = fs::read_dir(format!("/sys/class/net/{name}/queues")).into_iter().flatten().flatten();
        let queues = queues.filter(|queue| queue.file_name().as_encoded_bytes().starts_with(b"tx-")).count();
        let processors = read_cpu_list("online").unwrap_or_default().last().map_or(0, |n| n + 1);
        InterfaceXdpSupport {
            name: name.to_owned(),
            driver: driver_name(name).unwrap_or_default(),
            mtu: link.map_or(0, |link| link.mtu),
            features: link.and_then(|link| netlink::xdp_features(link.index).ok()),
            cpus_without_queue: processors.saturating_sub(queues as u32),
        }
    }

    /// Returns the reason why XDP cannot redirect frames between this interface and others, if
    /// there is one.
    fn redirect_unsupported_reason(&self) -> Option<String> {
        let InterfaceXdpSupport { name, driver, .. } = self;
        if !self
            .features
            .map_or_else(|| !DRIVERS_WITHOUT_REDIRECT.contains(&driver.as_str()), |f| f.supports_redirect)
        {
            return Some(format!(
                "{name} ({driver}) does not support XDP_REDIRECT, which is needed with more than \
                 one interface"
            ));
        }
        (driver == DRIVER_WITH_PER_CPU_QUEUES && self.cpus_without_queue > 0).then(|| {
            format!(
                "{name} ({driver}) has no transmit queue for {} of the CPUs; frames that XDP redirects on \
                 those CPUs are dropped. Run \"ethtool -L {name} combined N\", where N is the number of CPUs",
                self.cpus_without_queue
            )
        })
    }
}

/// Selects the data path for `lane = "auto"`, based on the capabilities of the machine and its
/// interfaces.
pub fn choose_data_path(config: &AfPacketConfig, trial: EbpfPreflightLoadPolicy) -> DataPathChoice {
    let snapshot = netlink::read_snapshot_once().unwrap_or_default();
    let offers: Vec<InterfaceXdpSupport> = config
        .interfaces()
        .map(|name| InterfaceXdpSupport::for_interface(name, snapshot.link(name)))
        .collect();
    choose_data_path_for_interfaces(&offers, |hook| hook_unusable_reason(hook, config, trial))
}

/// Returns the data path that the operator configured, or the next best one if this machine cannot
/// run it.
pub fn choose_configured_data_path(kind: DataPathKind, config: &AfPacketConfig) -> DataPathChoice {
    first_usable_data_path(DataPathChoice::explicit(kind), |hook| {
        hook_unusable_reason(hook, config, EbpfPreflightLoadPolicy::Skip)
    })
}

/// Returns the first problem that prevents the use of this hook, if there is one.
fn hook_unusable_reason(
    hook: Hook,
    config: &AfPacketConfig,
    trial: EbpfPreflightLoadPolicy,
) -> Option<String> {
    let findings = run_ebpf_preflight_checks(hook, config, trial);
    findings.into_iter().find(|f| f.severity == Severity::Fatal).map(|f| f.message)
}

/// Selects `tc` if it can run. `obstacle_for` returns the problem that prevents the use of a hook on
/// this machine.
///
/// `xdp` is never selected, because attaching it resets the queues of a NIC and hides the forwarded
/// packets from `tcpdump`.
fn choose_data_path_for_interfaces(
    offers: &[InterfaceXdpSupport],
    obstacle_for: impl Fn(Hook) -> Option<String>,
) -> DataPathChoice {
    let reason = xdp_drawback(offers).unwrap_or_else(|| {
        let drivers: Vec<String> = offers.iter().map(|o| format!("{} ({})", o.name, o.driver)).collect();
        format!(
            "tc is fast in every mode. Native XDP is available on {}, so lane = \"xdp\" forwards more \
             packets in the layer 4 modes",
            drivers.join(" and ")
        )
    });
    let choice = DataPathChoice { kind: DataPathKind::Tc, reason, unavailable_preferred_data_path: None };
    first_usable_data_path(choice, obstacle_for)
}

/// Returns `choice` if it is usable, and otherwise the next best usable data path.
fn first_usable_data_path(
    mut choice: DataPathChoice,
    obstacle_for: impl Fn(Hook) -> Option<String>,
) -> DataPathChoice {
    for (kind, hook, place) in
        [(DataPathKind::Xdp, Hook::Xdp, "driver"), (DataPathKind::Tc, Hook::Tc, "kernel")]
    {
        if choice.kind == kind
            && let Some(obstacle) = obstacle_for(hook)
        {
            choice = choice.fall_back(format!("the eBPF program cannot run in the {place}: {obstacle}"));
        }
    }
    choice
}

/// Returns the reason why XDP does not suit one of the interfaces, if there is one.
fn xdp_drawback(offers: &[InterfaceXdpSupport]) -> Option<String> {
    offers.iter().find_map(|offer| {
        let InterfaceXdpSupport { name, driver, mtu, features, .. } = offer;
        if DRIVERS_WHERE_XDP_DISABLES_OFFLOADS.contains(&driver.as_str()) {
            return Some(format!(
                "{name} ({driver}) would lose its offloads with XDP, which slows down bulk TCP; tc keeps the \
                 offloads. For traffic that consists only of small datagrams, such as DNS, lane = \"xdp\" is \
                 faster"
            ));
        }
        if !NATIVE_XDP_DRIVERS.contains(&driver.as_str()) || features.is_some_and(|f| !f.supports_xdp) {
            let driver = if driver.is_empty() { "driver unknown" } else { driver };
            return Some(format!("{name} ({driver}) is not known to support native XDP"));
        }
        if *mtu > MAX_XDP_MTU {
            return Some(format!("{name} ({driver}) does not support XDP with an MTU of {mtu}"));
        }
        offer.redirect_unsupported_reason().filter(|_| offers.len() > 1)
    })
}

/// Whether a check loads the eBPF program to see if the kernel accepts it. Loading keeps one CPU
/// busy for about a second.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EbpfPreflightLoadPolicy {
    /// Load the eBPF program and discard it.
    Load,
    /// Do not load the eBPF program, because [`crate::lane::start_with_fallback`] is about to load
    /// it. If loading fails there, that function falls back to the next best data path.
    Skip,
}

/// Runs all preflight checks. Returns the findings, most severe first.
pub(crate) fn run_preflight_checks(
    hook: Hook,
    config: &AfPacketConfig,
    trial: EbpfPreflightLoadPolicy,
) -> Vec<PreflightFinding> {
    let mut findings = AfPacketDataPath::run_preflight_checks(config);
    findings.extend(run_ebpf_preflight_checks(hook, config, trial));
    if (hook, trial) == (Hook::Xdp, EbpfPreflightLoadPolicy::Load) {
        // The daemon falls back to `tc` if the driver rejects the XDP program.
        let problems = load_all_programs(Hook::Tc).into_iter().filter(|f| f.severity != Severity::Note);
        findings.extend(problems.map(|problem| {
            PreflightFinding::new(
                Severity::Warn,
                None,
                format!("after a fallback to tc: {}", problem.message),
            )
        }));
    }
    findings.sort_by_key(|f| f.severity);
    findings
}

/// Runs only the preflight checks that concern the eBPF program.
pub(crate) fn run_ebpf_preflight_checks(
    hook: Hook,
    config: &AfPacketConfig,
    trial: EbpfPreflightLoadPolicy,
) -> Vec<PreflightFinding> {
    let mut findings = Vec::new();
    let missing: Vec<&str> = [(CAP_BPF, "CAP_BPF"), (CAP_PERFMON, "CAP_PERFMON")]
        .into_iter()
        .filter(|(bit, _)| !has_capability(*bit) && !has_capability(CAP_SYS_ADMIN))
        .map(|(_, name)| name)
        .collect();
    if !missing.is_empty() {
        let message = format!(
            "the eBPF program cannot be loaded without {}: run as root, give the systemd unit \
             these capabilities, or set lane = \"af_packet\"",
            missing.join(" and ")
        );
        findings.push(PreflightFinding::new(Severity::Fatal, None, message));
        return findings;
    }
    if !pins::is_bpffs_mounted() && !has_capability(CAP_SYS_ADMIN) {
        let message = "no BPF file system (bpffs) is mounted at /sys/fs/bpf: run \"mount -t bpf bpf \
             /sys/fs/bpf\" (systemd does this at boot)";
        findings.push(PreflightFinding::new(Severity::Fatal, None, message));
    }
    // Only an existing bpffs mount can be read-only. If there is none, the daemon mounts a writable
    // one.
    if pins::is_bpffs_mounted() && pins::is_bpffs_read_only() {
        let message = "/sys/fs/bpf is read-only for the daemon, so the eBPF program cannot be pinned there. \
             Use the systemd unit of this release (deploy/komainu.service), or copy its replacement for \
             ProtectKernelTunables=yes into your own unit";
        findings.push(PreflightFinding::new(Severity::Fatal, None, message));
    }
    if hook == Hook::Tc
        && let Err(error) = File::options().read(true).write(true).open(TUN_DEVICE_PATH)
    {
        findings.push(PreflightFinding::new(Severity::Fatal, None, tun_error_message(&error)));
    }
    if let EbpfPreflightLoadPolicy::Load = trial {
        findings.extend(load_all_programs(hook));
    }
    if hook == Hook::Xdp {
        let snapshot = netlink::read_snapshot_once().ok();
        for name in config.interfaces() {
            let link = snapshot.as_ref().and_then(|s| s.link(name));
            // An XDP program that an earlier Komainu process attached does not prevent the start,
            // because it is replaced atomically.
            if link.is_some_and(|l| l.xdp_state != AttachedXdpMode::None) && !pins::has_pinned_link(&[name]) {
                let message = format!(
                    "another XDP program is attached: stop the process that attached it, or run \
                     \"ip link set {name} xdp off\""
                );
                findings.push(PreflightFinding::new(Severity::Fatal, Some(name), message));
            }
            let offer = InterfaceXdpSupport::for_interface(name, link);
            let driver = &offer.driver;
            if !supports_native_xdp(driver) {
                let message = format!(
                    "the driver ({}) is not known to support native XDP: the program would run in \
                     mode \"generic\", which is slower than lane = \"tc\". Packets that an interface in mode \
                     \"native\" forwards to this one take the slow path through user space",
                    if driver.is_empty() { "unknown" } else { driver }
                );
                findings.push(PreflightFinding::new(Severity::Warn, Some(name), message));
            } else if let Some(reason) =
                offer.redirect_unsupported_reason().filter(|_| !config.inside_interfaces.is_empty())
            {
                findings.push(PreflightFinding::new(Severity::Fatal, Some(name), reason));
            } else if driver == "veth" {
                let message = "XDP on a veth needs an XDP program on the peer too, or transmitted frames are \
                     lost. A program that passes all frames is enough. Senders must also compute their own \
                     checksums (\"ethtool -K … tx off\"). With lane = \"tc\", neither step is needed";
                findings.push(PreflightFinding::new(Severity::Warn, Some(name), message));
            } else if DRIVERS_WHERE_XDP_DISABLES_OFFLOADS.contains(&driver.as_str()) {
                let message = format!(
                    "the driver {driver} disables its offloads for XDP, which slows down bulk TCP; set lane \
                     = \"tc\" to keep the offloads"
                );
                findings.push(PreflightFinding::new(Severity::Warn, Some(name), message));
            }
        }
    }
    findings
}

/// Loads and discards every eBPF program that the data path for `hook` uses.
fn load_all_programs(hook: Hook) -> Vec<PreflightFinding> {
    let mut program = match LoadedEbpfProgram::load(hook, PREFLIGHT_LOAD_MAP_CAPACITIES) {
        Ok(program) => program,
        Err(e) => return vec![PreflightFinding::new(Severity::Fatal, None, e.to_string())],
    };
    let mut findings = vec![
        PreflightFinding::new(Severity::Note, None, describe_attachment(hook, &program)),
        check_fence_loads(Ok(program.maps().leases_fd())),
    ];
    if let Err(error) = program.load_proxy_programs() {
        let message = format!(
            "failed to load the eBPF programs for the proxy: {error}. Services in the modes \
             \"http\" and \"tcp\" will take the slow path through user space"
        );
        findings.push(PreflightFinding::new(Severity::Warn, None, message));
    }
    findings
}

/// Explains why the TAP device for slow-path frames cannot be created, and what to do.
fn tun_error_message(error: &io::Error) -> String {
    let action = match error.kind() {
        io::ErrorKind::PermissionDenied => {
            "add DeviceAllow=/dev/net/tun rw to the systemd unit, as in deploy/komainu.service \
             (systemd 247 to 252.6 blocks the device if the unit has ProtectClock=yes)"
        }
        // The device node or the driver is missing.
        _ => "run \"modprobe tun\", and add \"tun\" to a file in /etc/modules-load.d to load it at boot",
    };
    format!(
        "failed to open {TUN_DEVICE_PATH}, which the tc data path needs to pass frames to user space: {error}; {action}"
    )
}

/// Describes how the eBPF program will be attached, as far as that is known in advance.
fn describe_attachment(hook: Hook, program: &LoadedEbpfProgram) -> String {
    match hook {
        Hook::Xdp => "the kernel accepts the eBPF program for xdp".to_owned(),
        Hook::Tc => {
            let links = program.program_fd().is_ok_and(|fd| BpfLink::is_supported(fd, AttachPoint::Tcx));
            match links {
                true => "the kernel accepts the eBPF program for tc and supports tcx links".to_owned(),
                false => "the kernel accepts the eBPF program for tc; a clsact filter is used, because tcx \
                     links need Linux 6.6"
                    .to_owned(),
            }
        }
    }
}

fn supports_native_xdp(driver: &str) -> bool {
    NATIVE_XDP_DRIVERS.contains(&driver) || DRIVERS_WHERE_XDP_DISABLES_OFFLOADS.contains(&driver)
}

/// Removes the pinned links and tc filters that an earlier process left on these interfaces.
/// Returns the number of links removed.
///
/// # Errors
/// A pin could not be removed. The error is a message for the operator.
pub fn remove_stale_attachments(interfaces: &[&str]) -> Result<usize, String> {
    let removed = pins::remove_pins(interfaces)
        .map_err(|e| format!("failed to remove the pinned BPF links in {}: {e}", pins::PIN_ROOT))?;
    if let Ok(snapshot) = netlink::read_snapshot_once() {
        for link in interfaces.iter().filter_map(|name| snapshot.link(name)) {
            // There is usually no filter to remove.
            let _ = netlink::traffic_control::detach_ingress_filter(link.index);
            let _ = netlink::traffic_control::detach_proxy_filter(link.index);
        }
    }
    Ok(removed)
}

/// Removes the VIPs and eBPF programs that dead processes left behind, and returns the number of
/// programs. Those of a running daemon are kept. The search covers every interface in this network namespace, because
/// the node file may name different interfaces by now.
///
/// # Errors
/// A pin could not be removed, or the programs of running daemons could not be identified. The
/// error is a message for the operator.
pub fn remove_abandoned_programs() -> Result<usize, String> {
    remove_abandoned_vips().map_err(|e| format!("failed to remove the VIPs of a dead daemon: {e}"))?;
    let mut removed = 0;
    for pin in find_abandoned_pins()? {
        removed += usize::from(
            pins::remove_link(&pin).map_err(|e| format!("failed to remove {}: {e}", pin.display()))?,
        );
    }
    if let Ok(directory) = pins::namespace_pin_directory() {
        pins::remove_empty_directories(&directory);
    }
    let claimed = claimed_interfaces().map_err(format_abandoned_pin_check_error)?;
    let snapshot = netlink::read_snapshot_once().unwrap_or_default();
    for link in snapshot.links.iter().filter(|link| !claimed.contains(&link.name)) {
        // There is usually no filter to remove.
        removed += usize::from(netlink::traffic_control::detach_ingress_filter(link.index).is_ok());
        removed += usize::from(netlink::traffic_control::detach_proxy_filter(link.index).is_ok());
    }
    Ok(removed)
}

/// Returns whether a dead process left a pinned link in this network namespace.
///
/// # Errors
/// The same as for [`remove_abandoned_programs`].
pub fn has_abandoned_programs() -> Result<bool, String> {
    find_abandoned_pins().map(|pins| !pins.is_empty())
}

fn find_abandoned_pins() -> Result<Vec<PathBuf>, String> {
    pins::abandoned_pins().map_err(format_abandoned_pin_check_error)
}

fn format_abandoned_pin_check_error(error: io::Error) -> String {
    format!(
        "failed to determine which eBPF programs in {} belong to a running daemon: {error}; nothing was \
         removed; try again as root",
        pins::PIN_ROOT
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn test_interface_xdp_support(name: &str, driver: &str, mtu: u32) -> InterfaceXdpSupport {
        InterfaceXdpSupport {
            name: name.to_owned(),
            driver: driver.to_owned(),
            mtu,
            features: None,
            cpus_without_queue: 0,
        }
    }

    fn every_hook_usable(_: Hook) -> Option<String> {
        None
    }

    #[test]
    fn native_xdp_driver_selects_tc_and_mentions_xdp() {
        for driver in ["ixgbe", "mlx5_core", "ena"] {
            let choice = choose_data_path_for_interfaces(
                &[
                    test_interface_xdp_support("eth0", driver, 1500),
                    test_interface_xdp_support("eth1", driver, 1500),
                ],
                every_hook_usable,
            );
            assert_eq!(choice.kind, DataPathKind::Tc, "{choice:?}");
            assert!(choice.reason.contains(driver) && choice.reason.contains("eth1"), "{choice:?}");
            assert!(choice.reason.contains("lane = \"xdp\""), "{choice:?}");
        }
    }

    #[test]
    fn driver_without_xdp_or_with_offload_loss_selects_tc() {
        for (driver, word) in [
            ("veth", "offloads"),
            ("virtio_net", "offloads"),
            ("bonding", "not known"),
            ("", "driver unknown"),
        ] {
            // One unsuitable interface is enough to rule out XDP.
            let choice = choose_data_path_for_interfaces(
                &[
                    test_interface_xdp_support("eth0", "ice", 1500),
                    test_interface_xdp_support("eth1", driver, 1500),
                ],
                every_hook_usable,
            );
            assert_eq!(choice.kind, DataPathKind::Tc, "{choice:?}");
            assert!(choice.reason.contains("eth1") && choice.reason.contains(word), "{choice:?}");
        }
    }

    #[test]
    fn driver_without_redirect_suits_xdp_only_as_sole_interface() {
        let says = |runs, redirects| Some(XdpFeatures { supports_xdp: runs, supports_redirect: redirects });
        for (driver, features, cpus_without_queue, suits_xdp) in [
            ("ixgbevf", None, 0, false),
            ("nfp", None, 0, false),
            // The features that the kernel reports override the built-in list.
            ("ixgbevf", says(true, true), 0, true),
            ("ice", says(true, false), 0, false),
            ("i40e", says(true, true), 0, true),
            ("i40e", says(true, true), 8, false),
            ("ice", None, 8, true),
        ] {
            let one = InterfaceXdpSupport {
                features,
                cpus_without_queue,
                ..test_interface_xdp_support("eth1", driver, 1500)
            };
            assert_eq!(xdp_drawback(std::slice::from_ref(&one)), None, "{one:?}");
            let drawback = xdp_drawback(&[test_interface_xdp_support("eth0", "ice", 1500), one]);
            assert_eq!(drawback.is_none(), suits_xdp, "{driver}: {drawback:?}");
        }
        let never = InterfaceXdpSupport {
            features: says(false, false),
            ..test_interface_xdp_support("eth0", "ice", 1500)
        };
        assert!(xdp_drawback(&[never]).is_some());
    }

    #[test]
    fn large_mtu_does_not_suit_xdp() {
        assert_eq!(xdp_drawback(&[test_interface_xdp_support("eth0", "ice", MAX_XDP_MTU)]), None);
        assert!(xdp_drawback(&[test_interface_xdp_support("eth0", "ice", 9000)]).unwrap().contains("9000"));
    }

    #[test]
    fn unusable_data_path_falls_back_and_reports_the_reason() {
        let obstacle_for = |hook: Hook| (hook == Hook::Xdp).then(|| "another XDP program".to_owned());
        let choice = first_usable_data_path(DataPathChoice::explicit(DataPathKind::Xdp), obstacle_for);
        assert!(
            choice.kind == DataPathKind::Tc && choice.reason.contains("another XDP program"),
            "{choice:?}"
        );
        let card = [test_interface_xdp_support("eth0", "ice", 1500)];
        assert_eq!(
            choose_data_path_for_interfaces(&card, every_hook_usable).unavailable_preferred_data_path,
            None
        );
        let choice = choose_data_path_for_interfaces(&card, |_| Some("/sys/fs/bpf is read-only".to_owned()));
        assert_eq!(
            (choice.kind, choice.unavailable_preferred_data_path),
            (DataPathKind::AfPacket, Some(DataPathKind::Tc))
        );
        assert!(choice.reason.contains("read-only"), "{choice:?}");
    }
}
