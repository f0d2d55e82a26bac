//! The mistakes of a change night, beside a simple stand-in for the old balancer.

use std::net::IpAddr;
use std::thread::sleep;
use std::time::Duration;

use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, wait_for};
use komainu_lab::standard::HTTP_PORT;
use komainu_lab::topology::{INSIDE_SEGMENT, SERVICE_SEGMENT, addr};
use komainu_lab::traffic::http::RequestLoop;
use komainu_tests::chaos::administrator::{Administrator, PASSWORD_LINE};
use komainu_tests::kit::{Behaviour, Client, Reply};
use komainu_tests::{RESPONSE_TIMEOUT, TestBed, http_address, vip};
use nix::sys::signal::Signal;

use super::noise::Noise;
use super::{
    apply_file, start_beside_other_balancer, take_over, wait_for_hand_back, wait_until_served_by,
    warning_codes,
};
use crate::console::request_page;

komainu_tests::system_on_every_lane!(; usually_on_tc: clients_of_a_missing_port_undo_a_take_over_and_a_scanner_does_not);

/// Returns a file with a TCP and a UDP service on `vip`.
fn file_with_vip(vip: IpAddr) -> String {
    let service = |protocol: &str| {
        format!(
            "[[service]]\nname = '{protocol}'\ngroup = 'web'\nvip = '{vip}'\nport = {HTTP_PORT}\n\
             protocol = '{protocol}'\nmode = 'dsr'\n"
        )
    };
    format!("[[group]]\nname = 'web'\nvips = ['{vip}']\n{}{}", service("tcp"), service("udp"))
}

pub(super) fn assert_never_taken(bed: &TestBed, address: IpAddr, reason: &str) {
    for (node, options) in
        [("lb1", &[][..]), ("wit", &["--take-over"]), ("lb1", &["--take-over", "--dry-run"])]
    {
        let output = apply_file(bed, node, &file_with_vip(address), options);
        assert_eq!(output.status.code(), Some(1), "{address} {options:?}: {output:?}");
        assert!(output.stderr.contains(reason) && !output.stderr.contains("--take-over"), "{output:?}");
    }
}

#[test]
fn gateway_and_addresses_of_the_nodes_are_never_taken_over() {
    let (mut bed, _old, _) = start_beside_other_balancer();
    for gateway in addr::service_segment_addresses(addr::ROUTER_HOST_NUMBER) {
        assert_never_taken(&bed, gateway, "gateway of the balancers");
    }
    for (node, segment) in [("lb1", INSIDE_SEGMENT), ("lb2", SERVICE_SEGMENT)] {
        for address in [bed.host(node).ipv4_address(segment), bed.host(node).ipv6_address(segment)] {
            assert_never_taken(&bed, address, &format!("own address of node {node}"));
        }
    }
    // The machine of a stopped daemon still needs its address.
    bed.cluster.terminate("lb2", CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    assert_never_taken(
        &bed,
        bed.host("lb2").ipv4_address(SERVICE_SEGMENT),
        "own address of an unreachable node",
    );
}

/// The balancers announce the old machine in several rounds, each of which first probes for it.
#[test]
fn hand_back_announces_nothing_after_a_second_take_over() {
    let (bed, _old, toml) = start_beside_other_balancer();
    let count_announcements =
        || ["lb1", "lb2"].map(|node| bed.cluster.node_log(node).matches("announced the machine").count());
    take_over(&bed, &toml, &[]);
    // The pauses move the take-over through the rounds. Without a pause, it meets a probe most often.
    for pause_ms in [0, 0, 0, 300, 600, 900] {
        bed.cluster.cli_expect_success("lb1", &["rollback"]).unwrap();
        sleep(Duration::from_millis(pause_ms));
        take_over(&bed, &toml, &[]);
        let before = count_announcements();
        wait_until_served_by(&bed, "bi1");
        // The test expects that nothing happens, so it waits longer than a probe, which takes 400 ms.
        sleep(Duration::from_secs(1));
        assert_eq!(count_announcements(), before, "after a pause of {pause_ms} ms");
    }
    assert_ne!(count_announcements(), [0, 0]);
}

#[test]
fn preview_says_whether_the_ports_answer_on_the_holder() {
    let (bed, _old, _) = start_beside_other_balancer();
    let bystander = addr::service_segment_addresses(addr::CLIENT_HOST_NUMBER);
    for family in [0, 1] {
        for (address, ports, is_balancer) in [
            (vip(family), "port 80 answers, UDP port 80 is closed", true),
            (bystander[family], "port 80 is closed, UDP port 80 is closed", false),
        ] {
            let rejected = apply_file(&bed, "lb1", &file_with_vip(address), &["--dry-run"]);
            assert_eq!(rejected.status.code(), Some(1), "{rejected:?}");
            assert!(rejected.stderr.contains(ports) && rejected.stdout.contains("+ group"), "{rejected:?}");
            assert_eq!(rejected.stderr.contains("--take-over"), is_balancer, "{rejected:?}");

            let preview = apply_file(&bed, "wit", &file_with_vip(address), &["--dry-run", "--take-over"]);
            assert!(preview.status.success() && preview.stderr.contains(ports), "{preview:?}");
            assert_eq!(preview.stderr.contains("may not be the old balancer"), !is_balancer, "{preview:?}");
        }
    }
}

#[test]
fn console_offers_a_take_over_only_where_it_would_work() {
    let (bed, _old, toml) = start_beside_other_balancer();
    Administrator::new(&bed.cluster, "lb1").add_user("alice").unwrap();
    request_page(&bed, "/login", &[("name", "alice"), ("password", PASSWORD_LINE.trim_end())]);
    let hidden = |page: &str, name: &str| {
        let (_, rest) = page.split_once(&format!("name=\"{name}\" value=\"")).unwrap();
        rest.split('"').next().unwrap().to_owned()
    };
    let csrf = hidden(&request_page(&bed, "/document", &[]).1, "csrf");
    let review =
        |text: &str| request_page(&bed, "/document", &[("csrf", &csrf), ("base", "0"), ("text", text)]).1;

    let page = review(&file_with_vip(addr::service_segment_addresses(addr::ROUTER_HOST_NUMBER)[0]));
    assert!(page.contains("gateway of the balancers") && page.contains("Review the change"), "{page}");
    assert!(!page.contains("id=\"apply\"") && !page.contains("take_over"), "{page}");

    let page = review(&toml);
    assert!(page.contains("port 80 answers") && page.contains("name=\"take_over\""), "{page}");
    let shown = hidden(&page, "shown");
    let form =
        [("csrf", csrf.as_str()), ("base", "0"), ("text", &toml), ("shown", &shown), ("take_over", "on")];
    assert_eq!(request_page(&bed, "/document/apply", &form).0, "303");
    bed.wait_for_owner();
    wait_until_served_by(&bed, "bi1");
}

#[test]
fn missed_deadline_keeps_the_vips_if_their_former_holder_refuses_clients() {
    let (bed, old, toml) = start_beside_other_balancer();
    take_over(&bed, &toml, &["--confirm-within", "6s"]);
    drop(old);
    wait_for("the rollback to be skipped", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let codes = warning_codes(&bed, "lb1");
        codes.contains(&"rollback_skipped".to_owned()).then_some(()).ok_or(format!("{codes:?}"))
    })
    .unwrap();
    wait_until_served_by(&bed, "bi1");
}

#[test]
fn confirmation_warns_of_the_former_holder_and_the_last_balancer_announces_it() {
    let (mut bed, _old, toml) = start_beside_other_balancer();
    take_over(&bed, &toml, &[]);
    let confirmed = bed.cluster.cli_expect_success("wit", &["confirm"]).unwrap();
    assert!(confirmed.stderr.contains("stop the old balancer now"), "{confirmed:?}");
    wait_until_served_by(&bed, "bi1");

    let owner = bed.wait_for_owner();
    let standby = bed.other_balancer(&owner);
    bed.cluster.terminate(&owner, CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    assert!(!bed.cluster.node_log(&owner).contains("announced the machine"));
    wait_until_served_by(&bed, "bi1");
    bed.cluster.terminate(&standby, CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    wait_until_served_by(&bed, "old");

    for node in [&owner, &standby] {
        bed.cluster.start(node).unwrap();
    }
    bed.wait_for_owner();
    wait_until_served_by(&bed, "bi1");
    stop_both_balancers(&mut bed);
    wait_until_served_by(&bed, "old");
}

/// Stops both daemons at the same moment.
pub(super) fn stop_both_balancers(bed: &mut TestBed) {
    bed.cluster.send_signal_to_node("lb1", Signal::SIGTERM);
    bed.cluster.terminate("lb2", CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    bed.cluster.node_process("lb1").wait(CLUSTER_STATE_WAIT_TIMEOUT).expect("lb1 did not exit");
    bed.cluster.terminate("lb1", CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
}

fn clients_of_a_missing_port_undo_a_take_over_and_a_scanner_does_not() {
    let (bed, _old, toml) = start_beside_other_balancer();
    const DATABASE_PORT: u16 = 5432;
    for family in [0, 1] {
        bed.serve_at("old", (vip(family), DATABASE_PORT).into(), Behaviour::always(Reply::ok("old")));
    }
    let interval = Duration::from_millis(100);
    let _visitors = RequestLoop::start(bed.client(), http_address(0), interval, RESPONSE_TIMEOUT);
    let scanner = Noise::scanner(&bed, &[22, 23, 3389, DATABASE_PORT, 8080]);
    for family in [0, 1] {
        take_over(&bed, &toml, &[]);
        let client = Client::new((vip(family), DATABASE_PORT).into()).on(bed.client());
        let _clients = Noise::repeat(move || drop(client.connect()));
        assert!(wait_for_hand_back(&bed).contains(&format!("port {DATABASE_PORT} of {}", vip(family))));
        wait_until_served_by(&bed, "old");
    }
    let verified = take_over(&bed, &toml, &["--verify"]);
    assert!(verified.stdout.contains("is confirmed\nstop the old balancer"), "{verified:?}");
    drop(scanner);
}
