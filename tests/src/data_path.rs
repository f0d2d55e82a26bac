//! Runs a data path in a lab host without the daemon or a cluster. The test supplies the forwarding
//! plan, leases and announcements.

use std::fs;
use std::io;
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use komainu_lab::topology::addr;
use komainu_lab::{Host, Lab};
use komainu_packet::lane::user_space::AfPacketConfig;
use komainu_packet::lane::{self, DataPathError, DataPathKind, SharedPacketDataPath};
use komainu_packet::lease::Lease;
use komainu_packet::plan::{
    BackendPlan, DeadBackendPolicy, ForwardingPlan, GroupPlan, Mode, Protocol, Scheduler, ServicePlan,
};
use komainu_packet::time::BootTime;

/// Duration of each lease.
pub const LEASE_DURATION: Duration = Duration::from_millis(200);
/// Time between renewals.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(20);
/// ID of the only group in a [`plan_without_services`].
pub const GROUP_ID: u32 = 1;

/// Starts a data path in a lab host. For `xdp`, it first prepares the lab's network.
///
/// # Errors
/// Fails like [`data_path::start`].
pub fn start_data_path(
    lab: &Lab,
    host: &str,
    kind: DataPathKind,
    config: AfPacketConfig,
) -> Result<SharedPacketDataPath, DataPathError> {
    if kind == DataPathKind::Xdp {
        lab.prepare_for_xdp(&[host]).expect("failed to prepare the lab for XDP");
    }
    lab.host(host).run_in_namespace(|| lane::start_data_path_of_kind(kind, config))
}

/// Returns the CPU time used by a host's data path threads since they started, from
/// `/proc/PID/task/TID/schedstat`.
///
/// # Errors
/// Fails if this process's thread list cannot be read.
pub fn data_path_cpu_time(host: &Host) -> io::Result<Duration> {
    let namespace = host.run_in_namespace(|| fs::metadata("/proc/thread-self/ns/net"))?.ino();
    let mut total = Duration::ZERO;
    for task in fs::read_dir("/proc/self/task")? {
        let task = task?.path();
        // A thread may end while the list is read.
        let (Ok(name), Ok(at)) = (fs::read_to_string(task.join("comm")), fs::metadata(task.join("ns/net")))
        else {
            continue;
        };
        if at.ino() == namespace && matches!(name.trim(), "komainu-lane" | "komainu-netlink") {
            let stat = fs::read_to_string(task.join("schedstat"))?;
            let ns = stat.split(' ').next().and_then(|n| n.parse().ok()).unwrap_or(0);
            total += Duration::from_nanos(ns);
        }
    }
    Ok(total)
}

/// Generates one test per data path from each function that takes a [`DataPathKind`].
#[macro_export]
macro_rules! on_every_lane {
    ($($name:ident),+ $(,)?) => {
        $crate::on_every_lane!(@lane af_packet, AfPacket, $($name),+);
        $crate::on_every_lane!(@lane tc, Tc, $($name),+);
        $crate::on_every_lane!(@lane xdp, Xdp, $($name),+);
    };
    (@lane $lane:ident, $kind:ident, $($name:ident),+) => {
        mod $lane {
            $(#[test]
            fn $name() {
                super::$name(komainu_packet::lane::DataPathKind::$kind);
            })+
        }
    };
}

/// Renews the lease of [`GROUP_ID`] until this value is dropped. It imitates the heartbeat thread
/// of a node that has quorum. An expired lease is never renewed.
#[derive(Debug)]
pub struct LeaseRenewer {
    stop_requested: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl LeaseRenewer {
    /// Grants the lease and starts renewing it.
    pub fn start(lane: SharedPacketDataPath) -> LeaseRenewer {
        let stop = Arc::new(AtomicBool::new(false));
        let mut until = renew_lease(&lane);
        let seen = Arc::clone(&stop);
        let thread = std::thread::spawn(move || {
            while !seen.load(Ordering::SeqCst) {
                std::thread::sleep(RENEWAL_INTERVAL);
                if BootTime::now() >= until {
                    return;
                }
                until = renew_lease(&lane);
            }
        });
        LeaseRenewer { stop_requested: stop, thread: Some(thread) }
    }
}

impl Drop for LeaseRenewer {
    fn drop(&mut self) {
        self.stop_requested.store(true, Ordering::SeqCst);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// Grants a lease of [`LEASE_DURATION`] from now, and returns its expiry time.
pub fn renew_lease(lane: &SharedPacketDataPath) -> BootTime {
    grant_lease(lane, LEASE_DURATION)
}

/// Grants a lease with the given duration, for tests that do not renew it. Returns its expiry time.
pub fn grant_lease(lane: &SharedPacketDataPath, lasts: Duration) -> BootTime {
    let until = BootTime::now().plus(lasts);
    lane.set_lease(GROUP_ID, Lease { ownership_epoch: 1, arp_reply_until: until, forward_until: until });
    until
}

/// Returns a forwarding plan with one group and no services.
pub fn plan_without_services(
    revision: u64,
    vips: &[IpAddr],
    inside_vips: &[IpAddr],
    snat: &[IpAddr],
) -> ForwardingPlan {
    ForwardingPlan {
        revision,
        groups: vec![GroupPlan {
            id: GROUP_ID,
            name: "group".to_owned(),
            vips: vips.to_vec(),
            inside_vips: inside_vips.to_vec(),
            snat_addresses: snat.to_vec(),
            gateways: Vec::new(),
            backend_addresses: Vec::new(),
            all_active: false,
            local_delivery: None,
        }],
        services: Vec::new(),
    }
}

/// Returns a forwarding plan for the standard topology. Each VIP has a `dsr` UDP service on `port`.
/// These services forward to the first backend.
pub fn dsr_plan(port: u16) -> ForwardingPlan {
    let vips = addr::service_segment_addresses(addr::FIRST_VIP_HOST_NUMBER);
    let mut made = plan_without_services(1, &vips, &[], &[]);
    for (vip, backend) in
        vips.into_iter().zip(addr::service_segment_addresses(addr::FIRST_BACKEND_HOST_NUMBER))
    {
        add_service(&mut made, vip, port, Protocol::Udp, Mode::Dsr, &[backend]);
    }
    made
}

/// Adds a service whose `backends` have equal weights and use the service's port.
pub fn add_service(
    plan: &mut ForwardingPlan,
    vip: IpAddr,
    port: u16,
    protocol: Protocol,
    mode: Mode,
    backends: &[IpAddr],
) {
    let id = plan.services.len() as u32 + 1;
    let backend = |(i, address): (usize, &IpAddr)| BackendPlan {
        id: id * 100 + i as u32,
        name: format!("be{i}"),
        address: *address,
        port,
        weight: 1,
        previous_maglev_weight: 1,
        alive: true,
        dead_policy: None,
        hashed_address: None,
        is_removed_from_config: false,
    };
    plan.services.push(ServicePlan {
        id,
        name: format!("service{id}"),
        group_id: GROUP_ID,
        vip,
        port,
        last_port: None,
        protocol,
        mode,
        scheduler: Scheduler::Maglev,
        dead_backend_policy: DeadBackendPolicy::Reset,
        track_udp: true,
        track_tcp: false,
        persistence: None,
        tcp_idle_timeout: Duration::from_secs(300),
        udp_idle_timeout: Duration::from_secs(30),
        backends: backends.iter().enumerate().map(backend).collect(),
        client_rules: Vec::new(),
        client_lists: Vec::new(),
        shared_rate_limit: None,
        maintenance_clients: None,
        blocked_clients: Default::default(),
        has_udp_sessions: false,
        client_rate_limit: 0,
        unlimited_clients: Vec::new(),
        passive_checks: true,
        always_look_up_flows: false,
        maglev_keyed_by_address: (false, false),
    });
}

/// The compiled eBPF programs that generate and count the traffic of the benchmarks.
pub static TRAFFIC_GENERATOR_OBJECT: &[u8] = aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/wire.o"));
