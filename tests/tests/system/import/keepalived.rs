//! Compares the owner of a VIP under keepalived and under its import, and cuts a pair over by the
//! steps of the migration guide.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::process::Command;
use std::time::{Duration, Instant};

use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, wait_for};
use komainu_lab::standard::BACKEND_HTTP_PORT;
use komainu_lab::topology::{SERVICE_SEGMENT, StandardTopology};
use komainu_lab::traffic::http::RequestLoop;
use komainu_lab::traffic::server::{ListenSpec, Server};
use komainu_tests::keepalived::{Instance, Keepalived, SCRIPTS_AS_ROOT};
use komainu_tests::vip_probe::VipProbe;
use komainu_tests::{TestBed, TestCpuDemand, haproxy, vip};
use serde_json::Value;

use super::{apply, configuration, difference_codes, try_import};

const BALANCERS: [(&str, u8); 2] = [("lb1", 100), ("lb2", 150)];
const PROGRAM_PORT: u16 = 9100;
/// A VIP has settled if it has had one holder for this long. Both products react to a check within
/// about three seconds, and Komainu waits a little longer before it moves a group back.
const SETTLING_TIME: Duration = Duration::from_secs(8);
const SPARE_VIP: &str = "192.0.2.110";
const REQUEST_TIMEOUT: Duration = Duration::from_millis(200);
/// The longest gap in traffic that a cut-over or a rollback may cause.
const MAX_GAP: Duration = Duration::from_secs(10);

#[test]
#[ignore = "needs keepalived"]
fn same_node_owns_the_vip_as_under_keepalived_or_the_report_says_otherwise() {
    let mut bed = start_bed(TestCpuDemand::MostlyIdle);
    let listen = [ListenSpec::Http((Ipv4Addr::LOCALHOST, PROGRAM_PORT).into())];
    let mut programs = BALANCERS.map(|(node, _)| Server::start(bed.host(node), node, &listen).unwrap());
    bed.start_nodes();
    for (weight, instance_lines, expected) in [
        ("weight -60", "", ["lb2", "lb1", "lb2"]),
        ("", "nopreempt", ["lb2", "lb1", "lb1"]),
        ("weight -20", "", ["lb2", "lb2", "lb2"]),
    ] {
        let script =
            format!("script \"/usr/bin/curl -sf -o /dev/null http://127.0.0.1:{PROGRAM_PORT}/\"\n{weight}");
        let mut keepalived = configure_keepalived(&bed, &script, instance_lines);
        let report = import_files(&keepalived, &[]);
        assert!(!configuration(&report).contains("\"script\""), "{}", configuration(&report));
        let mut observe = || {
            let after_start = settled_holder(&bed);
            programs[1].kill();
            let after_failure = settled_holder(&bed);
            programs[1].restart().unwrap();
            [after_start, after_failure, settled_holder(&bed)]
        };
        // The node with the higher priority starts first, so that `nopreempt` has one outcome.
        keepalived[1].start().unwrap();
        wait_for_holders(&bed, &["lb2"]);
        keepalived[0].start().unwrap();
        let original = observe();
        stop_both(&mut keepalived);
        apply(&bed, configuration(&report));
        let imported = observe();
        apply(&bed, "group = []");
        wait_for_holders(&bed, &[]);

        let is_reported = difference_codes(&report, |_| true).contains(&"owner");
        println!(
            "{weight:?} {instance_lines:?}: keepalived {original:?}, Komainu {imported:?}, reported: {is_reported}"
        );
        assert_eq!(original, expected);
        assert_eq!(original != imported, is_reported);
    }
}

#[test]
#[ignore = "needs keepalived"]
fn pair_is_cut_over_and_rolled_back_under_traffic() {
    let mut bed = start_bed(TestCpuDemand::Exclusive);
    let backend = SocketAddr::new(bed.host("be1").ipv4_address(SERVICE_SEGMENT), BACKEND_HTTP_PORT);
    let haproxy_file = bed.cluster.lab.dir().join("haproxy.cfg");
    // The regular expression blocks port 81, which therefore stays with these HAProxy processes.
    let text = format!(
        "defaults\n mode http\n timeout connect 5s\n timeout client 9s\n timeout server 9s\n\
         listen site\n bind :80\n server a {backend} check\n\
         listen legacy\n bind :81\n http-request deny if {{ path_reg ^/a+b }}\n server a {backend}\n"
    );
    fs::write(&haproxy_file, &text).unwrap();
    let haproxy_file = haproxy_file.to_str().unwrap();
    let _haproxy = BALANCERS.map(|(node, _)| haproxy::start(&bed.cluster.lab, node, &text).unwrap());
    let script = "script \"/usr/bin/pidof haproxy\"\nweight -60";
    let mut keepalived = configure_keepalived(&bed, script, "");
    let report = import_files(&keepalived, &[haproxy_file]);
    assert_eq!(report["blocked"], true);
    start_both(&mut keepalived);
    assert_eq!(settled_holder(&bed), "lb2");

    bed.start_nodes();
    let production = configuration(&report);
    let options = [haproxy_file, "--spare", &format!("{}={SPARE_VIP}", vip(0))];
    let rehearsal = import_files(&keepalived, &options);
    let spare = configuration(&rehearsal);
    apply(&bed, spare);
    let wait_for_both_ports = |address| {
        for port in [80, 81] {
            VipProbe::http(bed.client(), SocketAddr::new(address, port), REQUEST_TIMEOUT).wait_until_served();
        }
    };
    wait_for_both_ports(SPARE_VIP.parse().unwrap());
    let measure = |step: &str, run: &mut dyn FnMut()| {
        let loops = [80, 81].map(|port| {
            RequestLoop::start(
                bed.client(),
                SocketAddr::new(vip(0), port),
                Duration::from_millis(10),
                REQUEST_TIMEOUT,
            )
        });
        wait_for_both_ports(vip(0));
        run();
        assert_eq!(settled_holder(&bed), "lb2");
        wait_for_both_ports(vip(0));
        let [imported, blocked] = loops.map(|requests| requests.stop().longest_success_gap);
        println!(
            "{step}: the gap is {imported:.2?} on the imported port, and {blocked:.2?} on the blocked port"
        );
        assert!(imported.max(blocked) < MAX_GAP);
    };
    measure("cut-over", &mut || {
        stop_both(&mut keepalived);
        apply(&bed, production);
    });
    measure("rollback", &mut || {
        apply(&bed, spare);
        start_both(&mut keepalived);
    });
    stop_both(&mut keepalived);
}

fn start_bed(machine: TestCpuDemand) -> TestBed {
    let mut bed = TestBed::new_stopped(machine, StandardTopology::default());
    // keepalived can have two owners for a moment.
    bed.stop_vip_monitor();
    bed
}

fn configure_keepalived(bed: &TestBed, script_lines: &str, instance_lines: &str) -> [Keepalived; 2] {
    BALANCERS.map(|(node, priority)| {
        let instance = Instance {
            name: "web",
            interface: &bed.host(node).interface_on_segment(SERVICE_SEGMENT).name,
            router_id: 51,
            priority,
            addresses: &format!("{}/24", vip(0)),
            lines: &format!("{instance_lines}\ntrack_script {{\nprogram\n}}"),
        };
        let text = format!(
            "{SCRIPTS_AS_ROOT}vrrp_script program {{\ninterval 1\nfall 2\n{script_lines}\n}}\n{instance}"
        );
        Keepalived::configure(&bed.cluster.lab, node, &text).unwrap()
    })
}

/// Imports the keepalived file of each balancer, together with `other_files`.
fn import_files(keepalived: &[Keepalived; 2], other_files: &[&str]) -> Value {
    let arguments = [0, 1].map(|n| format!("{}={}", BALANCERS[n].0, keepalived[n].config_path().display()));
    try_import(&[&arguments.each_ref().map(String::as_str), other_files].concat()).unwrap()
}

fn start_both(keepalived: &mut [Keepalived; 2]) {
    keepalived.iter_mut().for_each(|node| node.start().unwrap());
}

fn stop_both(keepalived: &mut [Keepalived; 2]) {
    keepalived.iter_mut().for_each(|node| node.stop().unwrap());
}

/// Returns the balancers on which `ip address` shows the VIP.
fn holders(bed: &TestBed) -> Vec<&'static str> {
    let has_vip = |node: &&str| {
        let output = bed.host(node).run_in_namespace(|| Command::new("ip").arg("address").output()).unwrap();
        String::from_utf8_lossy(&output.stdout).contains(&format!(" {}/", vip(0)))
    };
    BALANCERS.into_iter().map(|(node, _)| node).filter(has_vip).collect()
}

fn wait_for_holders(bed: &TestBed, expected: &[&str]) {
    let check = || {
        Some(holders(bed)).filter(|found| found != expected).map_or(Ok(()), |found| Err(format!("{found:?}")))
    };
    wait_for(&format!("the VIP to be on {expected:?}"), CLUSTER_STATE_WAIT_TIMEOUT, check).unwrap();
}

fn settled_holder(bed: &TestBed) -> &'static str {
    let (mut last, mut since) = (Vec::new(), Instant::now());
    wait_for("the VIP to settle", CLUSTER_STATE_WAIT_TIMEOUT + 2 * SETTLING_TIME, || {
        let now = holders(bed);
        if now != last {
            (last, since) = (now, Instant::now());
        }
        match last[..] {
            [holder] if since.elapsed() >= SETTLING_TIME => Ok(holder),
            _ => Err(format!("{last:?}")),
        }
    })
    .unwrap()
}
