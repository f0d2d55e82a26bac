//! Blocks of clients that arrive through another proxy, which HAProxy must enforce.

use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, wait_for};
use komainu_lab::topology::addr;
use komainu_tests::kit::{Connection, Request};
use komainu_tests::{TestBed, http_service, vip};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

const HTTP_PORT: u16 = 82;
const TCP_PORT: u16 = 83;
const BLOCKED: &str = "203.0.113.7";
const OTHER: &str = "203.0.113.8";

/// Opens a connection from the router, which is the trusted proxy.
fn connect(bed: &TestBed, port: u16) -> Connection {
    bed.vip_client(port).on(bed.host("router")).connect().unwrap()
}

/// Sends a request on behalf of `client`, and returns its status. The connection stays usable.
fn status(connection: &mut Connection, client: &str) -> Option<u16> {
    let request = Request::get("/").header(&format!("X-Forwarded-For: {client}"));
    Some(request.send_on(connection).ok()?.status())
}

/// Waits until new connections of `client` are rejected or served, in the modes `http` and `tcp`.
fn wait_until_blocked(bed: &TestBed, client: &str, is_blocked: bool) {
    let expected = if is_blocked { [Some(403), None] } else { [Some(200); 2] };
    wait_for(&format!("{client} to be blocked: {is_blocked}"), CLUSTER_STATE_WAIT_TIMEOUT, || {
        let mut tcp = connect(bed, TCP_PORT);
        // HAProxy expects the whole header in one segment.
        let header = format!("PROXY TCP4 {client} {} 40000 {TCP_PORT}\r\n", vip(0));
        tcp.send(&header).unwrap();
        let statuses = [status(&mut connect(bed, HTTP_PORT), client), status(&mut tcp, client)];
        (statuses == expected).then_some(()).ok_or(format!("{statuses:?}"))
    })
    .unwrap();
}

/// Returns when the supervisor has been through all processes since the latest change of the blocks. An idle
/// connection of an old process takes only one more request, so the test cannot poll there.
fn wait_for_old_processes(bed: &TestBed) {
    let marker = "203.0.113.9";
    for (command, is_blocked) in [("block", true), ("unblock", false)] {
        run(bed, &["client", command, marker]);
        wait_until_blocked(bed, marker, is_blocked);
    }
}

fn run(bed: &TestBed, command: &[&str]) {
    bed.cluster.cli_expect_success("wit", command).unwrap();
}

#[test]
fn block_reaches_every_proxy_process_without_a_reload() {
    let router = format!("[\"192.0.2.{}\"]", addr::ROUTER_HOST_NUMBER);
    let bed = super::start(|mode| match mode {
        "http" => format!("[service.http]\nforwarded_from = {router}"),
        "tcp" => format!("[service.tcp]\nproxy_protocol_from = {router}"),
        _ => String::new(),
    });
    let owner = bed.wait_for_owner();
    let old = http_service::proxy_pids(&bed, &owner);
    let old_socket = http_service::control_socket(&bed, &owner).unwrap();
    let mut kept = [(); 5].map(|()| connect(&bed, HTTP_PORT));
    assert!(kept.iter_mut().all(|stream| status(stream, BLOCKED) == Some(200)));
    run(&bed, &["service", "set", "http", "http.response_ms=77000"]);
    wait_for("the reload", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let socket = http_service::control_socket(&bed, &owner)?;
        (socket != old_socket).then_some(()).ok_or("the old process runs".to_owned())
    })
    .unwrap();
    let processes = http_service::proxy_pids(&bed, &owner);

    run(&bed, &["client", "block", BLOCKED]);
    wait_until_blocked(&bed, BLOCKED, true);
    wait_for_old_processes(&bed);
    assert_eq!([status(&mut kept[0], BLOCKED), status(&mut kept[1], OTHER)], [Some(403), Some(200)]);

    // The old process stalls while one block expires and another begins.
    kill(Pid::from_raw(old[0]), Signal::SIGSTOP).unwrap();
    run(&bed, &["client", "block", BLOCKED, "--for", "1s"]);
    run(&bed, &["client", "block", OTHER]);
    wait_until_blocked(&bed, OTHER, true);
    wait_until_blocked(&bed, BLOCKED, false);
    kill(Pid::from_raw(old[0]), Signal::SIGCONT).unwrap();
    wait_for_old_processes(&bed);
    assert_eq!([status(&mut kept[2], BLOCKED), status(&mut kept[3], OTHER)], [Some(200), Some(403)]);
    assert_eq!(http_service::proxy_pids(&bed, &owner), processes);

    // The first request to a restarted proxy already meets the block.
    let newest = processes.into_iter().find(|pid| *pid != old[0]).unwrap();
    kill(Pid::from_raw(newest), Signal::SIGKILL).unwrap();
    wait_for("the proxy to exit", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let pids = http_service::proxy_pids(&bed, &owner);
        (!pids.contains(&newest)).then_some(()).ok_or(format!("{pids:?}"))
    })
    .unwrap();
    assert_eq!(status(&mut connect(&bed, HTTP_PORT), OTHER), Some(403));
    run(&bed, &["client", "unblock", OTHER]);
    wait_until_blocked(&bed, OTHER, false);
}
