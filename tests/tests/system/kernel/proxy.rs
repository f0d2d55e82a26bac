//! The eBPF programs carry the packets between clients and the local proxy.

use std::net::SocketAddr;

use komainu_lab::Host;
use komainu_lab::cluster::document::Group;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, ClusterConfigBuilder, Status, wait_for};
use komainu_lab::standard::{self, BACKEND_HTTP_PORT};
use komainu_lab::topology::StandardTopology;
use komainu_lab::traffic::http;
use komainu_packet::lane::DataPathKind;
use komainu_tests::{TestBed, TestCpuDemand, vip, with_data_path, with_tolerant_health_checks};

use crate::floating_ip::other_filters::attach_program_that_ends_the_chain;
use crate::flow_sync::metric_value;
use crate::metrics::enable_metrics;

pub(super) const PROXY_SERVICES: [(&str, u16); 2] = [("http", 8080), ("tcp", 8081)];
/// A transfer of this size has about 700 segments.
const TRANSFER_BYTES: u64 = 1 << 20;
/// The probes of the VIP, and a segment that arrives after its connection has closed, may reach the engine.
const MAX_FRAMES_THROUGH_ENGINE: u64 = 20;

/// Starts proxied services on both VIPs, and returns the owner.
fn start(group_keys: &str) -> (TestBed, String) {
    let topology = StandardTopology { service_segment_backend_count: 1, ..StandardTopology::default() };
    let mut bed = TestBed::new_stopped(TestCpuDemand::Shared, topology);
    enable_metrics(&bed, &["lb1", "lb2"]);
    for node in ["lb1", "lb2"] {
        // The host then accepts the proxy's IPv4 packets only through its TUN device.
        bed.host(node).set_sysctl("ipv4/conf/eth0/rp_filter", "1").unwrap();
    }
    let owner = bed.form_cluster(|lab| {
        let group = Group { extra_toml: group_keys.to_owned(), ..standard::web_group(lab) };
        let mut config = ClusterConfigBuilder::default().with_group(group);
        for (mode, port) in PROXY_SERVICES {
            for family in 0..2 {
                let name = format!("{mode}-{family}");
                let service =
                    standard::standard_service(lab, &name, vip(family), port, "tcp", mode, BACKEND_HTTP_PORT);
                config = config.with_service(with_tolerant_health_checks(service));
            }
        }
        config
    });
    (bed, owner)
}

/// Downloads and uploads through each target, and returns the number of frames that the owner's engine has
/// exchanged with its proxy meanwhile.
fn count_engine_frames(
    bed: &TestBed,
    client: &Host,
    owner: &str,
    targets: &[SocketAddr],
) -> Result<u64, String> {
    let event =
        |name: &str| metric_value(bed, owner, &format!("komainu_lane_events_total{{event=\"{name}\"}}"));
    let frames = || event("frames_to_host") + event("frames_from_host");
    let before = frames();
    for &target in targets {
        let transfer = || {
            http::download(target, TRANSFER_BYTES, CLUSTER_STATE_WAIT_TIMEOUT)?;
            http::upload(target, TRANSFER_BYTES, CLUSTER_STATE_WAIT_TIMEOUT)
        };
        client.run_in_namespace(transfer).map_err(|error| format!("{target}: {error}"))?;
    }
    Ok(frames() - before)
}

/// Waits until the transfers bypass the engine of `owner`, and asserts that they keep doing so.
pub(crate) fn assert_proxy_packets_stay_in_the_kernel(
    bed: &TestBed,
    client: &Host,
    owner: &str,
    targets: &[SocketAddr],
) {
    let check = || match count_engine_frames(bed, client, owner, targets)? {
        0..MAX_FRAMES_THROUGH_ENGINE => Ok(()),
        frames => Err(format!("{frames} frames passed through user space")),
    };
    wait_for("the kernel to carry the proxy's packets", CLUSTER_STATE_WAIT_TIMEOUT, check).unwrap();
    check().unwrap();
}

fn targets() -> Vec<SocketAddr> {
    PROXY_SERVICES.into_iter().flat_map(|(_, port)| [0, 1].map(|family| (vip(family), port).into())).collect()
}

fn assert_both_owners_keep_packets_in_the_kernel(group_keys: &str) {
    let (mut bed, first) = start(group_keys);
    assert_proxy_packets_stay_in_the_kernel(&bed, bed.client(), &first, &targets());
    bed.cluster.sigkill(&first);
    let second = bed.wait_for_owner_other_than(&first);
    assert_proxy_packets_stay_in_the_kernel(&bed, bed.client(), &second, &targets());
}

#[test]
fn packets_stay_in_the_kernel_on_xdp() {
    with_data_path(DataPathKind::Xdp, || assert_both_owners_keep_packets_in_the_kernel(""));
}

#[test]
fn packets_for_a_fenced_vip_stay_in_the_kernel_on_xdp() {
    with_data_path(DataPathKind::Xdp, || assert_both_owners_keep_packets_in_the_kernel("local = true"));
}

#[test]
fn engine_carries_the_packets_while_another_tc_program_runs_first_on_xdp() {
    let (bed, owner) = with_data_path(DataPathKind::Xdp, || start(""));
    let _first = attach_program_that_ends_the_chain(bed.host(&owner));
    bed.cluster
        .wait_for_log_line(&owner, &["moved ahead", "ProxyRedirect"], CLUSTER_STATE_WAIT_TIMEOUT)
        .unwrap();
    assert_proxy_packets_stay_in_the_kernel(&bed, bed.client(), &owner, &targets());

    // The daemon pauses before it moves ahead again.
    let mut others = Vec::new();
    wait_for("the engine to carry the proxy's packets", CLUSTER_STATE_WAIT_TIMEOUT, || {
        others = Vec::from(attach_program_that_ends_the_chain(bed.host(&owner)));
        match count_engine_frames(&bed, bed.client(), &owner, &targets()[..1])? {
            0..MAX_FRAMES_THROUGH_ENGINE => Err("the kernel carries them".to_owned()),
            _ => Ok(()),
        }
    })
    .unwrap();
    assert!(bed.cluster.status(&owner).unwrap().has_warning("proxy_on_xdp"));
    others.clear();
    assert_proxy_packets_stay_in_the_kernel(&bed, bed.client(), &owner, &targets());
    let is_cleared = |status: &Status| !status.has_warning("proxy_on_xdp");
    bed.cluster
        .wait_for_status(&owner, "the warning to clear", CLUSTER_STATE_WAIT_TIMEOUT, is_cleared)
        .unwrap();
}
