//! Checks of the kernel environment: clock, priority, resource limits and routing.

use std::fs;
use std::net::IpAddr;
use std::time::Duration;

use komainu_packet::lane::user_space::{AfPacketConfig, has_capability};
use komainu_packet::netlink;
use komainu_packet::time::BootTime;
use nix::sys::resource::{Resource, getrlimit};

use super::Finding;

/// Capability numbers from capabilities(7).
const CAP_IPC_LOCK: u32 = 14;
const CAP_SYS_NICE: u32 = 23;
/// The file descriptors that a large configuration needs: two for each of 256 concurrent health
/// checks, plus peers, admin clients and a margin.
const MIN_OPEN_FILES: u64 = 4096;
/// The minimum amount of memory that the daemon locks, for the receive rings and the heartbeat
/// thread's stacks.
const MIN_LOCKED_BYTES: u64 = 256 << 20;
/// The memory of one flow in the tables of the engine and the eBPF program together.
const BYTES_PER_FLOW: u64 = 300;
/// Linux clock sources that take microseconds to read or have only millisecond resolution.
const SLOW_CLOCK_SOURCES: &[&str] = &["jiffies", "refined-jiffies", "acpi_pm", "pit", "hpet"];

/// Checks that the clock used for leases advances and has a fast clock source.
pub(super) fn check_clock(findings: &mut Vec<Finding>) {
    let before = BootTime::now();
    std::thread::sleep(Duration::from_millis(2));
    if BootTime::now() <= before {
        let action = "use another machine, because VIP leases and failover need a working clock";
        findings.push(Finding::fail("clock", "CLOCK_BOOTTIME does not advance", action));
        return;
    }
    let source = fs::read_to_string("/sys/devices/system/clocksource/clocksource0/current_clocksource");
    let source = source.as_deref().map_or("unknown", str::trim);
    findings.push(match SLOW_CLOCK_SOURCES.contains(&source) {
        false => Finding::ok("clock", format!("CLOCK_BOOTTIME works (clock source {source})")),
        true => Finding::warn(
            "clock",
            format!("clock source {source} is slow, and the clock is read for every packet"),
            "choose a faster clock source from /sys/devices/system/clocksource/clocksource0/available_clocksource",
        ),
    });
}

/// Checks that the heartbeat thread may use real-time priority.
pub(super) fn check_realtime_priority(findings: &mut Vec<Finding>) {
    let limit = getrlimit(Resource::RLIMIT_RTPRIO).map_or(0, |(soft, _)| soft);
    findings.push(if has_capability(CAP_SYS_NICE) || limit > 0 {
        Finding::ok("priority", "the heartbeat thread can use real-time priority")
    } else {
        Finding::warn(
            "priority",
            "the heartbeat thread cannot use real-time priority, so high CPU load may delay heartbeats and cause a VIP failover",
            "run as root, or give the service AmbientCapabilities=CAP_SYS_NICE or LimitRTPRIO=50",
        )
    });
}

/// Checks that memory may be locked, so that a page fault never delays a heartbeat.
pub(super) fn check_memory_lock(findings: &mut Vec<Finding>) {
    let limit = getrlimit(Resource::RLIMIT_MEMLOCK).map_or(0, |(soft, _)| soft);
    findings.push(if has_capability(CAP_IPC_LOCK) || limit >= MIN_LOCKED_BYTES {
        Finding::ok("memory", "the daemon can lock its memory")
    } else {
        Finding::warn(
            "memory",
            format!("only {} KiB of memory can be locked, so swapping may delay heartbeats and cause a VIP failover", limit >> 10),
            "run as root, or give the service LimitMEMLOCK=infinity",
        )
    });
}

/// Warns if a full flow table would leave too little of the machine's memory for everything else.
pub(super) fn check_flow_table_memory(lane: &AfPacketConfig, findings: &mut Vec<Finding>) {
    let meminfo = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let total = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:")?.split_whitespace().next());
    let Some(total_mib) = total.and_then(|kib| kib.parse::<u64>().ok()).map(|kib| kib >> 10) else { return };
    let table_mib = (lane.max_flows as u64 * BYTES_PER_FLOW) >> 20;
    if table_mib > total_mib / 4 * 3 {
        findings.push(Finding::warn(
            "flow table",
            format!("a full flow table takes about {table_mib} MiB, and this machine has {total_mib} MiB"),
            "lower max_flows under [service], or add memory",
        ));
    }
}

/// Checks the hard limit on open files. The daemon raises the soft limit itself.
pub(super) fn check_open_files(findings: &mut Vec<Finding>) {
    let hard = getrlimit(Resource::RLIMIT_NOFILE).map_or(0, |(_, hard)| hard);
    findings.push(if hard >= MIN_OPEN_FILES {
        Finding::ok("descriptors", "the limit on open files is high enough")
    } else {
        Finding::warn(
            "descriptors",
            format!(
                "the limit on open files is only {hard}, so health checks will fail if there \
             are many backends"
            ),
            format!("give the service LimitNOFILE={MIN_OPEN_FILES}"),
        )
    });
}

/// Warns about bonds whose mode sends some clients to a MAC address that the data path ignores.
pub(super) fn check_bonds(lane: &AfPacketConfig, findings: &mut Vec<Finding>) {
    for name in lane.interfaces() {
        let warning = komainu_runtime::host_network::interface_settings::bond_warning(name);
        findings.extend(
            warning.map(|warning| Finding::warn(format!("interface {name}"), warning.to_string(), "")),
        );
    }
}

/// Reports interfaces with strict reverse path filtering (RFC 3704).
///
/// The filter does not affect the data path, which sees frames before the IP stack does. It does
/// affect health checks and cluster traffic.
pub(super) fn check_rp_filter(lane: &AfPacketConfig, findings: &mut Vec<Finding>) {
    let read = |name: &str| -> u8 {
        let path = format!("/proc/sys/net/ipv4/conf/{name}/rp_filter");
        fs::read_to_string(path).ok().and_then(|v| v.trim().parse().ok()).unwrap_or(0)
    };
    for name in lane.interfaces() {
        // The kernel uses the higher of the two values (see `rp_filter` in its ip-sysctl
        // documentation).
        if read("all").max(read(name)) == 1 {
            findings.push(Finding::ok(
                format!("interface {name}"),
                "rp_filter is strict, so health check responses must arrive on the interface that \
                 sent the request",
            ));
        }
    }
}

/// Returns whether an interface has an IPv4 gateway and only /32 IPv4 addresses.
pub(super) fn has_gateway_without_ipv4_subnet(interface: &str) -> bool {
    let Ok(snapshot) = netlink::read_snapshot_once() else { return false };
    let Some(link) = snapshot.link(interface) else { return false };
    let mut own = snapshot.addresses_of(link.index).into_iter().filter(|(a, _)| a.is_ipv4()).peekable();
    own.peek().is_some()
        && own.all(|(_, len)| len == 32)
        && snapshot.default_gateways(interface).iter().any(IpAddr::is_ipv4)
}

/// Warns if the only default route uses an interface outside the data path, such as a management
/// interface. The machine itself works with such a route, but clients behind a router get no
/// replies.
pub(super) fn check_default_route(lane: &AfPacketConfig, findings: &mut Vec<Finding>) {
    let Ok(snapshot) = netlink::read_snapshot_once() else { return };
    for (family, is_of) in [("IPv4", IpAddr::is_ipv4 as fn(&IpAddr) -> bool), ("IPv6", IpAddr::is_ipv6)] {
        let has_default_route = |name: &str| snapshot.default_gateways(name).iter().any(is_of);
        let elsewhere =
            snapshot.links.iter().map(|link| link.name.as_str()).find(|name| has_default_route(name));
        if let Some(other) = elsewhere.filter(|_| !lane.interfaces().any(has_default_route)) {
            findings.push(Finding::warn(
                "default route",
                format!(
                    "the only {family} default route uses {other}, which is not a data path interface. \
                     Clients behind a router will get no replies, except from services in mode \"dsr\""
                ),
                format!(
                    "add a default route through the router on {}, with any metric, or set gateways in each group",
                    lane.service_interface
                ),
            ));
        }
    }
}
