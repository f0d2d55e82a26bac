//! Measures how fast a VIP moves after its tracked program fails, and how long split brain lasts
//! after a fault.

use std::thread::sleep;
use std::time::{Duration, Instant};

use komainu_lab::Lab;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, wait_for};
use komainu_lab::topology::{CLUSTER_SEGMENT, SERVICE_SEGMENT};
use komainu_lab::vip_monitor::VipMonitor;
use komainu_tests::chaos::keepalived::{AdvertInterval, KeepalivedPair};
use komainu_tests::chaos::product::ProductUnderTest;
use komainu_tests::faults;
use komainu_tests::{TestCpuDemand, TestRunPermit, VIP_PROBE_INTERVAL, configured_data_path, vip};
use nix::sys::signal::Signal;

use super::fencing::Fault;
use super::fixture::{
    apply_vip_group_config, start_nginx_and_dnsmasq, start_with_local_delivery, tracked_checks_toml,
    unstarted_test_bed_without_backends, vips, wait_until_healthy, wait_until_served,
};
use super::programs::WILDCARD_ADDRESSES;

const CHECK_INTERVAL: Duration = Duration::from_millis(300);
const CHECK_TIMEOUT: Duration = Duration::from_millis(200);
const HEALTH_CHECK_FAILURE_THRESHOLD: u32 = 3;
/// The maximum time from a health check detecting the failure until the VIP has moved.
const MAX_VIP_MOVE_TIME: Duration = Duration::from_millis(500);
/// The time to wait until a newly configured health check has a stable result on both balancers.
const TRACKED_CHECK_SETTLING_TIME: Duration = Duration::from_secs(5);
/// How long each fault lasts in the comparison with keepalived.
const FAULT_DURATION: Duration = Duration::from_secs(5);

fn vip_moves_within_the_detection_time_plus_half_a_second() {
    for signal in [Signal::SIGKILL, Signal::SIGSTOP] {
        let mut bed = unstarted_test_bed_without_backends(TestCpuDemand::Exclusive);
        let programs = start_nginx_and_dnsmasq(&bed, &WILDCARD_ADDRESSES);
        start_with_local_delivery(&mut bed);
        let (interval, timeout) = (CHECK_INTERVAL.as_millis(), CHECK_TIMEOUT.as_millis());
        let timing = format!(
            "interval_ms = {interval}, timeout_ms = {timeout}, fall = {HEALTH_CHECK_FAILURE_THRESHOLD}"
        );
        apply_vip_group_config(&bed, &tracked_checks_toml(&timing));
        sleep(TRACKED_CHECK_SETTLING_TIME);
        wait_until_healthy(&bed);
        let owner = bed.wait_for_owner();
        let standby = bed.other_balancer(&owner);

        // The health check of a killed program fails at once. The health check of a hung program
        // fails only after its timeout.
        let (program, last_check) = match signal {
            Signal::SIGKILL => (&programs[&owner].nginx, Duration::ZERO),
            _ => (&programs[&owner].dnsmasq, CHECK_TIMEOUT),
        };
        let stopped = Instant::now();
        program.signal(signal);
        let moved = vips().map(|ip| {
            wait_for(&format!("{standby} to claim {ip}"), CLUSTER_STATE_WAIT_TIMEOUT, || {
                let mut claims = bed.vip_claims().claims.into_iter();
                let claim = claims.find(|c| c.host == standby && c.vip == ip && c.received_at >= stopped);
                claim.map(|c| c.received_at - stopped).ok_or_else(String::new)
            })
            .unwrap()
        });
        let detection = CHECK_INTERVAL * HEALTH_CHECK_FAILURE_THRESHOLD + last_check;
        println!(
            "{}: {signal} to {}: the VIPs moved after {moved:.0?}; the detection time is {detection:?}",
            configured_data_path().unwrap_or_default(),
            program.name()
        );
        assert!(moved.iter().all(|time| *time <= detection + MAX_VIP_MOVE_TIME), "{moved:?}");
        wait_until_served(&bed, "client", &standby, &vips());
    }
}

fn vip_never_has_two_owners_unlike_with_keepalived() {
    for fault in Fault::ALL {
        let (komainu, keepalived) = (komainu_split_brain_time(fault), keepalived_split_brain_time(fault));
        println!(
            "{}: {fault:?} for {FAULT_DURATION:?}: two owners for {komainu:.1?} with Komainu, \
             and for {keepalived:.1?} with keepalived",
            configured_data_path().unwrap_or_default()
        );
        assert_eq!(komainu, Duration::ZERO, "{fault:?}");
    }
}

fn komainu_split_brain_time(fault: Fault) -> Duration {
    let mut bed = unstarted_test_bed_without_backends(TestCpuDemand::Exclusive);
    start_with_local_delivery(&mut bed);
    wait_until_healthy(&bed);
    let owner = bed.wait_for_owner();
    let monitor = start_vip_monitor(&bed.cluster.lab);
    match fault {
        Fault::Partitioned => partition_from_peers(&bed.cluster.lab, &owner),
        _ => fault.inject(&mut bed, &owner),
    }
    measure_split_brain_time(monitor, &owner)
}

fn keepalived_split_brain_time(fault: Fault) -> Duration {
    let _permit = TestRunPermit::acquire(TestCpuDemand::Exclusive);
    let mut pair = KeepalivedPair::start(AdvertInterval(100)).unwrap();
    let master = pair.wait_until_healthy().unwrap();
    let monitor = start_vip_monitor(pair.lab());
    match fault {
        // keepalived's parent process would restart a VRRP process that was killed alone.
        Fault::Killed | Fault::KilledWithMonitor => {
            _ = faults::Fault::Crash(master.clone()).inject(pair.nodes()).unwrap()
        }
        Fault::Paused => _ = faults::Fault::Freeze(master.clone()).inject(pair.nodes()).unwrap(),
        Fault::Partitioned => partition_from_peers(pair.lab(), &master),
    }
    measure_split_brain_time(monitor, &master)
}

/// Cuts a balancer off from the other nodes on every network. Clients can still reach it.
fn partition_from_peers(lab: &Lab, node: &str) {
    lab.block_switch_port(node, CLUSTER_SEGMENT).unwrap();
    lab.partition("lb1", "lb2", SERVICE_SEGMENT).unwrap();
}

/// Starts sending ARP requests for the IPv4 VIP from a host on the service network.
fn start_vip_monitor(lab: &Lab) -> VipMonitor {
    let monitor = VipMonitor::start(lab, &[vip(0)], VIP_PROBE_INTERVAL).unwrap();
    assert!(monitor.wait_for_probes(25, CLUSTER_STATE_WAIT_TIMEOUT), "the VIP monitor sends no probes");
    monitor
}

/// Waits for [`FAULT_DURATION`], and returns how long the split brain lasted. That period starts
/// with the new owner's first ARP message and ends with the last one from `old_owner`.
fn measure_split_brain_time(monitor: VipMonitor, old_owner: &str) -> Duration {
    sleep(FAULT_DURATION);
    let log = monitor.stop();
    let takeover = log.claims.iter().find(|c| c.host != old_owner).expect("the standby did not take over");
    let last = log.last_claim_by_host(old_owner).expect("the owner never answered");
    last.received_at.saturating_duration_since(takeover.received_at)
}

/// Generates the ignored tests for one data path.
macro_rules! on_data_path {
    ($module:ident, $kind:ident) => {
        mod $module {
            use komainu_packet::lane::DataPathKind;
            use komainu_tests::with_data_path;

            #[test]
            #[ignore = "measures time"]
            fn vip_moves_within_the_detection_time_plus_half_a_second() {
                with_data_path(
                    DataPathKind::$kind,
                    super::vip_moves_within_the_detection_time_plus_half_a_second,
                );
            }

            #[test]
            #[ignore = "needs keepalived"]
            fn vip_never_has_two_owners_unlike_with_keepalived() {
                with_data_path(DataPathKind::$kind, super::vip_never_has_two_owners_unlike_with_keepalived);
            }
        }
    };
}

on_data_path!(af_packet, AfPacket);
on_data_path!(tc, Tc);
on_data_path!(xdp, Xdp);
