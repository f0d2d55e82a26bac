//! `apply --take-over` and the way back, by the steps of the migration guide.

mod mistakes;
mod noise;
mod old_pair;
mod sequences;
mod users;
mod wrong_files;

use std::net::{IpAddr, SocketAddr};
use std::thread::sleep;
use std::time::{Duration, Instant};

use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, CliOutput, ClusterConfigBuilder, Status, wait_for};
use komainu_lab::mac_string;
use komainu_lab::standard::{BACKEND_HTTP_PORT, HTTP_PORT, standard_service, web_group};
use komainu_lab::topology::{
    HostSpec, INSIDE_SEGMENT, SERVICE_SEGMENT, StandardTopology, addr, dual_stack_link,
};
use komainu_lab::traffic::http::{RequestLoop, get};
use komainu_lab::traffic::server::{ListenSpec, Server};
use komainu_tests::faults::cut_power;
use komainu_tests::iproute::ip_batch;
use komainu_tests::{
    RESPONSE_TIMEOUT, TestBed, TestCpuDemand, http_address, vip, with_tolerant_health_checks,
};

use self::old_pair::{OldPair, Placement};
use self::users::Users;
use crate::console::CONSOLE_PORT;

/// Long enough for each of the 30 users to come back.
const ONE_ROUND: Duration = Duration::from_secs(4);
/// A file that fails its clients is handed back within this time after the take-over.
const MAX_TIME_TO_HAND_BACK: Duration = Duration::from_secs(15);

fn apply_file(bed: &TestBed, node: &str, toml: &str, options: &[&str]) -> CliOutput {
    let file = bed.cluster.lab.dir().join("services.toml");
    std::fs::write(&file, toml).unwrap();
    bed.cluster.run_cli_on_node(node, &[&["apply", "-f", file.to_str().unwrap()], options].concat()).unwrap()
}

fn take_over(bed: &TestBed, toml: &str, options: &[&str]) -> CliOutput {
    // After a rollback, the addresses stay reserved until their owner has confirmed that it no longer serves them.
    let output = wait_for("the addresses to be free", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let output = apply_file(bed, "lb1", toml, &[&["--take-over"], options].concat());
        if output.stderr.contains("was the previous owner") { Err(output.stderr) } else { Ok(output) }
    });
    output.unwrap().require_success("apply").unwrap()
}

/// Waits until the cluster has rolled its first change back by itself, and returns the reason.
fn wait_for_hand_back(bed: &TestBed) -> String {
    let started = Instant::now();
    let is_rolled_back =
        |status: &Status| status.groups.is_empty() && status.has_warning("change_rolled_back");
    let status =
        bed.cluster.wait_for_status("lb1", "the hand-back", MAX_TIME_TO_HAND_BACK, is_rolled_back).unwrap();
    let reason = status.warning("change_rolled_back").unwrap().text.clone();
    println!("handed back after {:.1?}: {reason}", started.elapsed());
    reason
}

fn warning_codes(bed: &TestBed, node: &str) -> Vec<String> {
    bed.cluster.status(node).unwrap().warnings.into_iter().map(|warning| warning.code).collect()
}

fn assert_rejected_on_every_node(bed: &TestBed, toml: &str, holder: &str) {
    for node in bed.cluster.running_nodes() {
        let rejected = apply_file(bed, &node, toml, &[]);
        assert!(
            !rejected.status.success() && rejected.stderr.contains("--take-over"),
            "{node}: {rejected:?}"
        );
        let preview = apply_file(bed, &node, toml, &["--dry-run"]);
        assert_eq!(preview.status.code(), Some(1), "{node}: {preview:?}");
        assert!(preview.stdout.contains("+ group") && preview.stderr.contains(holder), "{node}: {preview:?}");
    }
}

/// Starts a cluster beside the host `old`, which has both VIPs and both inside VIPs, and serves pages itself.
fn start_beside_other_balancer() -> (TestBed, Server, String) {
    let sizes = StandardTopology {
        has_remote_client: true,
        inside_segment_backend_count: 1,
        ..StandardTopology::default()
    };
    let mut topology = sizes.topology();
    let links = vec![
        dual_stack_link(SERVICE_SEGMENT, 0, addr::service_segment_addresses(addr::FIRST_VIP_HOST_NUMBER)),
        dual_stack_link(INSIDE_SEGMENT, 1, addr::inside_segment_addresses(addr::FIRST_VIP_HOST_NUMBER)),
    ];
    topology.hosts.push(HostSpec { name: "old".into(), links, ip_forwarding: true, ..HostSpec::default() });
    let mut bed = TestBed::new_stopped(TestCpuDemand::Shared, topology);
    bed.stop_vip_monitor();
    let old =
        Server::start(bed.host("old"), "old", &[0, 1].map(|family| ListenSpec::Http(http_address(family))))
            .unwrap();
    let console =
        format!("[console]\nlisten = \"{}:{CONSOLE_PORT}\"\n", bed.host("lb1").ipv4_address(SERVICE_SEGMENT));
    bed.cluster.append_node_config("lb1", &console).unwrap();
    bed.start_nodes();
    let lab = &bed.cluster.lab;
    let mut document = ClusterConfigBuilder::default().with_group(web_group(lab));
    for (family, name) in ["web", "web6"].into_iter().enumerate() {
        let service =
            standard_service(lab, name, vip(family), HTTP_PORT, "tcp", "nat-transparent", BACKEND_HTTP_PORT);
        document = document.with_service(with_tolerant_health_checks(service));
    }
    (bed, old, document.to_toml())
}

/// The time limit is far below the half minute in which a client would find a new holder by itself.
fn wait_until_served_by(bed: &TestBed, server: &str) {
    for address in [http_address(0), http_address(1)] {
        wait_for(&format!("{server} to serve {address}"), Duration::from_secs(4), || {
            let response = bed.client().run_in_namespace(|| get(address, "/", Duration::from_millis(500)));
            let backend = response.map_err(|error| error.to_string())?.backend;
            (backend == server).then_some(()).ok_or(backend)
        })
        .unwrap();
    }
}

#[test]
fn vips_of_any_balancer_are_taken_over_and_handed_back_after_a_failover() {
    let (mut bed, _old, toml) = start_beside_other_balancer();
    wait_until_served_by(&bed, "old");
    let old_macs =
        [SERVICE_SEGMENT, INSIDE_SEGMENT].map(|s| mac_string(bed.host("old").interface_on_segment(s).mac));
    assert_rejected_on_every_node(&bed, &toml, &old_macs[0]);
    assert!(take_over(&bed, &toml, &[]).stderr.contains(&old_macs[1]));
    wait_until_served_by(&bed, "bi1");
    assert!(warning_codes(&bed, "wit").contains(&"former_holder_active".to_owned()));
    assert!(!warning_codes(&bed, "wit").contains(&"address_conflict".to_owned()));

    let owner = bed.wait_for_owner();
    bed.cluster.sigkill(&owner);
    let survivor = bed.wait_for_owner_other_than(&owner);
    wait_until_served_by(&bed, "bi1");
    bed.cluster.cli_expect_success(&survivor, &["rollback"]).unwrap();
    wait_until_served_by(&bed, "old");
    for gateway in addr::inside_segment_addresses(addr::FIRST_VIP_HOST_NUMBER) {
        let entry = bed.host("bi1").run_in_namespace(|| ip_batch(&[], &format!("neighbour show {gateway}")));
        assert!(entry.contains(&old_macs[1]), "{entry}");
    }
    let routes = bed.host("bi1").run_in_namespace(|| ip_batch(&["-6"], "neighbour show"));
    assert!(routes.lines().any(|line| line.contains(&old_macs[1]) && line.contains("router")), "{routes}");

    // With a node down, the VIPs move again. The timeout then hands them back.
    let output = apply_file(&bed, &survivor, &toml, &["--take-over", "--confirm-within", "8s"]);
    output.require_success("apply").unwrap();
    wait_until_served_by(&bed, "bi1");
    let has_no_group = |status: &Status| status.groups.is_empty();
    bed.cluster.wait_for_status(&survivor, "the rollback", CLUSTER_STATE_WAIT_TIMEOUT, has_no_group).unwrap();
    wait_until_served_by(&bed, "old");
}

#[test]
fn rollback_keeps_the_vips_if_their_former_holder_is_gone() {
    let (mut bed, _old, toml) = start_beside_other_balancer();
    take_over(&bed, &toml, &[]);
    // The cut-over survives a cold start.
    for node in bed.cluster.node_names() {
        bed.cluster.sigkill(&node);
    }
    bed.start_nodes();
    bed.wait_for_owner();
    bed.cluster.wait_for_all_backends_up(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    wait_until_served_by(&bed, "bi1");
    // One VIP without a holder is enough.
    bed.cluster.lab.unplug_cable("old", SERVICE_SEGMENT).unwrap();
    let refused = bed.cluster.run_cli_on_node("wit", &["rollback"]).unwrap();
    assert!(!refused.status.success() && refused.stderr.contains("keeps serving"), "{refused:?}");
    wait_until_served_by(&bed, "bi1");
    assert!(warning_codes(&bed, "lb1").contains(&"rollback_skipped".to_owned()));

    bed.cluster.lab.unplug_cable("old", INSIDE_SEGMENT).unwrap();
    wait_for("the former holder to be forgotten", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let codes = warning_codes(&bed, "lb1");
        (!codes.contains(&"former_holder_active".to_owned())).then_some(()).ok_or(format!("{codes:?}"))
    })
    .unwrap();
    // The way back is still open.
    bed.cluster.lab.plug_cable("old", SERVICE_SEGMENT).unwrap();
    super::apply(&bed, "group = []");
    wait_until_served_by(&bed, "old");
}

#[test]
fn file_whose_backends_are_down_never_takes_the_vips() {
    let (bed, _old, toml) = start_beside_other_balancer();
    let requests =
        RequestLoop::start(bed.client(), http_address(0), Duration::from_millis(100), RESPONSE_TIMEOUT);
    let wrong_port =
        toml.replace(&format!("port = {BACKEND_HTTP_PORT}"), "port = 1").replace("fall = 20", "fall = 2");
    let output = apply_file(&bed, "lb1", &wrong_port, &["--take-over"]);
    assert_eq!(output.status.code(), Some(3), "{output:?}");
    assert!(output.stdout.contains("has no available backend"), "{output:?}");
    let counts = requests.stop();
    assert_eq!((counts.failed, counts.per_backend.keys().collect::<Vec<_>>()), (0, vec![&"old".to_owned()]));
    let virtual_mac = "link add vrrp link eth0 type macvlan\naddress add 192.0.2.100/32 dev vrrp";
    bed.host("lb2").run_in_namespace(|| ip_batch(&[], virtual_mac));
    let output = apply_file(&bed, "lb1", &toml, &["--take-over"]);
    assert!(!output.status.success() && output.stderr.contains("use_vmac"), "{output:?}");
    let unused = toml.replace(".100", ".110").replace("::64", "::6e").replace("::100", "::110");
    let output = apply_file(&bed, "lb1", &unused, &["--take-over"]);
    assert!(!output.status.success() && output.stderr.contains("no other machine answers"), "{output:?}");
}

#[test]
#[ignore = "needs keepalived"]
fn site_moves_to_new_machines_and_back() {
    move_site(Placement::NewMachines);
}

#[test]
#[ignore = "needs keepalived"]
fn site_moves_in_place_and_back() {
    move_site(Placement::InPlace);
}

fn move_site(placement: Placement) {
    let (mut bed, mut old) = OldPair::start(placement, TestCpuDemand::Exclusive);
    bed.start_nodes();
    let toml = old.import(&bed, &[]);
    assert!(!toml.contains("failover_delay_ms") && !toml.contains("local"), "{toml}");
    let users = Users::start(&bed, &old.ca_file);
    sleep(ONE_ROUND);
    assert_rejected_on_every_node(&bed, &toml, &old.describe_master(&bed));
    users.assert_step("the previews", 0, None);

    take_over(&bed, &toml, &[]);
    users.assert_step("the move", 1, Some(true));
    // keepalived repeats its announcements every ten seconds, and then fails over.
    sleep(Duration::from_secs(30));
    old.stop(0);
    sleep(Duration::from_secs(30));
    users.assert_step("a minute beside keepalived", 1, Some(true));
    assert_eq!(warning_codes(&bed, "lb1").iter().find(|code| *code == "proxy_network_failed"), None);
    bed.cluster.cli_expect_success("lb2", &["rollback"]).unwrap();
    users.assert_step("the way back", 1, Some(false));

    // The backends pass their checks, but answer every request with status 500.
    let bad = toml.replace("[service.http]", "[service.http]\nhaproxy = ['http-request set-path /error']");
    take_over(&bed, &bad, &[]);
    wait_for_hand_back(&bed);
    users.assert_step("a bad file", 100, Some(false));

    take_over(&bed, &toml, &[]);
    old.stop(1);
    let confirmed = bed.cluster.cli_expect_success("lb1", &["confirm"]).unwrap();
    assert!(!confirmed.stderr.contains("still answers"), "{confirmed:?}");
    users.assert_step("the final move", 1, Some(true));
    drop(users);
    assert!(gap_after_power_loss(&mut bed, vip(0)) < Duration::from_millis(500));
}

/// Returns the longest time without a new connection to the plain HTTP port.
fn gap_after_power_loss(bed: &mut TestBed, vip: IpAddr) -> Duration {
    let at = SocketAddr::new(vip, HTTP_PORT);
    let owner = bed.cluster.status("wit").unwrap().groups[0].owner.clone().unwrap();
    let requests = RequestLoop::start(bed.client(), at, Duration::from_millis(10), Duration::from_millis(50));
    sleep(Duration::from_secs(1));
    cut_power(&mut bed.cluster, &owner).unwrap();
    sleep(ONE_ROUND);
    let served = bed.client().run_in_namespace(|| get(at, "/", RESPONSE_TIMEOUT)).unwrap();
    assert_eq!(served.status, 200);
    let gap = requests.stop().longest_success_gap;
    println!("a power loss interrupted new clients for {gap:.0?}");
    gap
}
