//! Compares the owner of a VIP under keepalived and under its import, and cuts a pair over by the
//! steps of the migration guide.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::process::Command;
use std::time::{Duration, Instant};

use komainu_lab::Process;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, wait_for};
use komainu_lab::standard::BACKEND_HTTP_PORT;
use komainu_lab::topology::{SERVICE_SEGMENT, StandardTopology};
use komainu_lab::traffic::http::RequestLoop;
use komainu_lab::traffic::server::{ListenSpec, Server};
use komainu_tests::vip_probe::VipProbe;
use komainu_tests::{TestBed, TestCpuDemand, vip};
use nix::sys::signal::Signal;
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
        let report = write_and_import(&bed, &script, instance_lines, &[]);
        assert!(!configuration(&report).contains("\"script\""), "{}", configuration(&report));
        let mut observe = || {
            let after_start = settled_holder(&bed);
            programs[1].kill();
            let after_failure = settled_holder(&bed);
            programs[1].restart().unwrap();
            [after_start, after_failure, settled_holder(&bed)]
        };
        // The node with the higher priority starts first, so that `nopreempt` has one outcome.
        let first = start_keepalived(&bed, "lb2");
        wait_for_holders(&bed, &["lb2"]);
        let keepalived = [start_keepalived(&bed, "lb1"), first];
        let original = observe();
        keepalived.iter().for_each(stop);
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
    fs::write(&haproxy_file, text).unwrap();
    let haproxy_file = haproxy_file.to_str().unwrap();
    let _haproxy = BALANCERS.map(|(node, _)| {
        let mut command = Command::new("haproxy");
        command.args(["-db", "-n", "1000", "-f", haproxy_file]);
        bed.host(node)
            .start_process("haproxy", command, &bed.cluster.lab.dir().join(format!("{node}-haproxy.log")))
            .unwrap()
    });
    let script = "script \"/usr/bin/pidof haproxy\"\nweight -60";
    let report = write_and_import(&bed, script, "", &[haproxy_file]);
    assert_eq!(report["blocked"], true);
    let keepalived = BALANCERS.map(|(node, _)| start_keepalived(&bed, node));
    assert_eq!(settled_holder(&bed), "lb2");

    bed.start_nodes();
    let production = configuration(&report);
    let options = [haproxy_file, "--spare", &format!("{}={SPARE_VIP}", vip(0))];
    let rehearsal = write_and_import(&bed, script, "", &options);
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
        keepalived.iter().for_each(stop);
        apply(&bed, production);
    });
    let mut restarted = Vec::new();
    measure("rollback", &mut || {
        apply(&bed, spare);
        restarted.extend(BALANCERS.map(|(node, _)| start_keepalived(&bed, node)));
    });
    restarted.iter().for_each(stop);
}

fn start_bed(machine: TestCpuDemand) -> TestBed {
    let mut bed = TestBed::new_stopped(machine, StandardTopology::default());
    // keepalived can have two owners for a moment.
    bed.stop_vip_monitor();
    bed
}

/// Writes the keepalived file of each balancer, and imports both together with `other_files`.
fn write_and_import(bed: &TestBed, script_lines: &str, instance_lines: &str, other_files: &[&str]) -> Value {
    let arguments = BALANCERS.map(|(node, priority)| {
        let (interface, vip) = (&bed.host(node).interface_on_segment(SERVICE_SEGMENT).name, vip(0));
        let text = format!(
            "global_defs {{\nscript_user root\n}}\nvrrp_script program {{\ninterval 1\nfall 2\n{script_lines}\n}}\n\
             vrrp_instance web {{\nstate BACKUP\ninterface {interface}\nvirtual_router_id 51\npriority {priority}\n\
             {instance_lines}\nvirtual_ipaddress {{\n{vip}/24\n}}\ntrack_script {{\nprogram\n}}\n}}\n"
        );
        let path = bed.cluster.lab.dir().join(format!("{node}-keepalived.conf"));
        fs::write(&path, text).unwrap();
        format!("{node}={}", path.display())
    });
    try_import(&[&[arguments[0].as_str(), arguments[1].as_str()], other_files].concat()).unwrap()
}

fn start_keepalived(bed: &TestBed, node: &str) -> Process {
    let file = |suffix: &str| bed.cluster.lab.dir().join(format!("{node}-keepalived.{suffix}"));
    let mut command = Command::new("keepalived");
    command.args(["--dont-fork", "--log-console", "--vrrp", "--use-file"]).arg(file("conf"));
    command.arg("--pid").arg(file("pid")).arg("--vrrp_pid").arg(file("vrrp-pid"));
    bed.host(node).start_process("keepalived", command, &file("log")).unwrap()
}

fn stop(keepalived: &Process) {
    keepalived.signal(Signal::SIGTERM);
    keepalived.wait(CLUSTER_STATE_WAIT_TIMEOUT).expect("keepalived did not exit");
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
