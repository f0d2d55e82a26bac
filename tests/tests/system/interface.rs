//! The service interface disappears, returns, or changes its MAC address.

use std::process::Command;

use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, wait_for};
use komainu_lab::topology::SERVICE_SEGMENT;
use komainu_lab::traffic::http::send_requests;
use komainu_lab::vip_monitor::VipClaimFrameKind;
use komainu_tests::{
    GROUP_NAME, RESPONSE_TIMEOUT, TestBed, TestCpuDemand, http_address, udp_echo_address, vip,
};

/// Moves the group to a node whose link has just returned. A switchover is rejected until the
/// node's health checks pass again.
fn switch_over_when_ready(bed: &TestBed, node: &str) {
    wait_for("the node to accept the group", CLUSTER_STATE_WAIT_TIMEOUT, || {
        bed.cluster
            .cli_expect_success("wit", &["switchover", GROUP_NAME, "--to", node])
            .map_err(|e| e.to_string())
    })
    .unwrap();
}

/// Regression test: a node stayed ineligible until it was restarted, although an interface of that
/// name had returned.
fn node_recovers_when_its_deleted_interface_returns() {
    let mut bed = TestBed::start_web_cluster(TestCpuDemand::Shared);
    let owner = bed.wait_for_owner();
    let other = bed.other_balancer(&owner);
    bed.cluster.lab.remove_interface(&owner, SERVICE_SEGMENT).unwrap();
    assert_eq!(bed.wait_for_owner_other_than(&owner), other);
    let member_status = |bed: &TestBed| {
        let members = bed.cluster.status("wit").unwrap().cluster.members;
        members.into_iter().find(|m| m.name == owner).unwrap()
    };
    wait_for("the node to become ineligible", CLUSTER_STATE_WAIT_TIMEOUT, || match member_status(&bed) {
        member if member.alive && member.fit == Some(false) => Ok(()),
        member => Err(format!("{member:?}")),
    })
    .unwrap();
    let why = member_status(&bed).unfit_reason;
    assert!(why.contains("eth0"), "{why}");

    bed.cluster.lab.restore_removed_interface(&owner, SERVICE_SEGMENT).unwrap();
    wait_for("the node to become eligible again", CLUSTER_STATE_WAIT_TIMEOUT, || match member_status(&bed) {
        member if member.fit == Some(true) => Ok(()),
        member => Err(format!("{member:?}")),
    })
    .unwrap();
    switch_over_when_ready(&bed, &owner);
    assert_eq!(bed.wait_for_owner(), owner);
    // The recovered node must serve the VIPs, and must reach and health-check the backends again.
    // The checks that failed while its interface was missing must not have marked any backend as
    // down.
    for family in [0, 1] {
        wait_for(&format!("all backends to serve {}", vip(family)), CLUSTER_STATE_WAIT_TIMEOUT, || {
            let counts = send_requests(bed.client(), http_address(family), 30, RESPONSE_TIMEOUT);
            assert_eq!(counts.failed, 0, "{} {counts:?}", vip(family));
            if counts.per_backend.len() == 3 { Ok(()) } else { Err(format!("{counts:?}")) }
        })
        .unwrap();
    }
    assert!(
        bed.start_udp_stream().wait_for_replies(100, CLUSTER_STATE_WAIT_TIMEOUT),
        "{} does not respond",
        udp_echo_address(0)
    );
    bed.backends.get_mut("be1").unwrap().kill();
    bed.cluster.wait_for_backend_health("web", "be1", "down", CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
}

/// Regression test: the daemon refused to start with a renamed interface or with IP forwarding
/// enabled, although a running daemon tolerates both. A reboot of both balancers therefore caused
/// an outage.
#[test]
fn daemon_starts_with_a_renamed_interface_and_ip_forwarding_enabled() {
    let mut bed = TestBed::start_web_cluster(TestCpuDemand::Shared);
    let standby = bed.other_balancer(&bed.wait_for_owner());
    let ip = |bed: &TestBed, args: &str| {
        let status =
            bed.host(&standby).run_in_namespace(|| Command::new("ip").args(args.split(' ')).status());
        assert!(status.unwrap().success(), "ip {args}");
    };
    bed.cluster.terminate(&standby, CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    // Simulate an installation of Docker, and a new kernel that names the NICs differently.
    bed.host(&standby).set_sysctl("ipv4/ip_forward", "1").unwrap();
    ip(&bed, "link set eth0 down");
    ip(&bed, "link set eth0 name ens5");
    let file = bed.cluster.node_file_path(&standby).display().to_string();
    let checked = bed.cluster.run_offline_cli_command(&standby, &["check", "-c", &file]).unwrap();
    assert!(!checked.status.success() && checked.stdout.contains("ens5"), "{checked:?}");
    bed.cluster.start(&standby).unwrap();
    let wait = |what: &str, is_eligible: bool| {
        wait_for(what, CLUSTER_STATE_WAIT_TIMEOUT, || {
            let members = bed.cluster.status("wit").unwrap().cluster.members;
            match members.into_iter().find(|m| m.name == standby) {
                Some(m)
                    if m.alive && m.fit == Some(is_eligible) && is_eligible == m.unfit_reason.is_empty() =>
                {
                    Ok(m.unfit_reason)
                }
                other => Err(format!("{other:?}")),
            }
        })
        .unwrap()
    };
    let why = wait("the node to be alive but ineligible", false);
    assert!(why.contains("eth0"), "{why}");
    ip(&bed, "link set ens5 name eth0");
    ip(&bed, "link set eth0 up");
    wait("the node to become eligible", true);
    switch_over_when_ready(&bed, &standby);
    assert_eq!(bed.wait_for_owner(), standby);
    for family in [0, 1] {
        let counts = send_requests(bed.client(), http_address(family), 30, RESPONSE_TIMEOUT);
        assert_eq!(counts.failed, 0, "{counts:?}");
    }
}

/// Regression test: an owner did not announce its VIPs again after its MAC address had changed. A
/// bridge, a bond or `ip link set address` can cause such a change. Clients lost the VIP for 43 s,
/// until their ARP entries expired.
fn owner_announces_its_vips_again_after_a_mac_address_change() {
    const NEW_MAC: [u8; 6] = [0x02, 0, 0, 0, 0x77, 0x01];
    /// The number of initial VIP announcements for IPv4 and IPv6. Later announcements are a minute
    /// apart (`packet/src/announce.rs`).
    const INITIAL_VIP_ANNOUNCEMENT_COUNTS: [(VipClaimFrameKind, usize); 2] =
        [(VipClaimFrameKind::GarpRequest, 6), (VipClaimFrameKind::UnsolicitedNa, 3)];
    let bed = TestBed::start_web_cluster(TestCpuDemand::Shared);
    let owner = bed.wait_for_owner();
    let announced = |family: usize, which: &dyn Fn([u8; 6]) -> bool| {
        let kind = INITIAL_VIP_ANNOUNCEMENT_COUNTS[family].0;
        let claim_log = bed.vip_claims();
        claim_log.announcements(&owner, vip(family)).iter().filter(|c| c.kind == kind && which(c.mac)).count()
    };
    let wait = |what: &str, family: usize, least: usize, which: &dyn Fn([u8; 6]) -> bool| {
        wait_for(what, CLUSTER_STATE_WAIT_TIMEOUT, || match announced(family, which) {
            seen if seen >= least => Ok(()),
            seen => Err(format!("{seen} for {}", vip(family))),
        })
        .unwrap();
    };
    for (family, (_, first)) in INITIAL_VIP_ANNOUNCEMENT_COUNTS.into_iter().enumerate() {
        wait("the first announcements", family, first, &|_| true);
    }
    let stream = bed.start_udp_stream();
    let set = || Command::new("ip").args(["link", "set", "eth0", "address", "02:00:00:00:77:01"]).status();
    assert!(bed.host(&owner).run_in_namespace(set).unwrap().success());
    for family in [0, 1] {
        wait("announcements of the new MAC address", family, 1, &|mac| mac == NEW_MAC);
    }
    assert!(stream.wait_for_replies(300, CLUSTER_STATE_WAIT_TIMEOUT), "{:?}", stream.report());
    assert_eq!(bed.wait_for_owner(), owner);
}

komainu_tests::system_on_every_lane!(
    node_recovers_when_its_deleted_interface_returns,
    owner_announces_its_vips_again_after_a_mac_address_change,
);
