//! A pair with a large address list: updates under traffic, a cold start, a failover, and a node that has lost its data.

use std::fmt::Write;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, wait_for};
use komainu_lab::standard::{self, BACKEND_HTTP_PORT};
use komainu_lab::topology::SERVICE_SEGMENT;
use komainu_lab::traffic::http::{self, RequestCounts, RequestLoop};
use komainu_tests::kit::Rng;
use komainu_tests::{GROUP_NAME, TestBed, http_address, http_service, standard_web_cluster_config, vip};
use serde_json::Value;

const NODES: [&str; 2] = ["lb1", "lb2"];
const PROXY_PORT: u16 = 82;
const REQUEST_INTERVAL: Duration = Duration::from_millis(20);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// The time within which a list of 50,000 networks must be loaded.
const MAX_LOAD_TIME: Duration = Duration::from_secs(5);

/// The service in mode `nat`, and the one in mode `http`.
fn targets() -> [SocketAddr; 2] {
    [http_address(0), (vip(0), PROXY_PORT).into()]
}

fn run(bed: &TestBed, node: &str, line: &str) -> String {
    bed.cluster.cli_expect_success(node, &line.split(' ').collect::<Vec<&str>>()).unwrap().stdout
}

/// Starts a pair whose services deny the list `bad`.
fn start() -> TestBed {
    let bed: TestBed = super::start_pair("availability");
    let lab = &bed.cluster.lab;
    let site = standard::standard_service(lab, "site", vip(0), PROXY_PORT, "tcp", "http", BACKEND_HTTP_PORT);
    bed.cluster.apply_config("lb1", &standard_web_cluster_config(lab).with_service(site)).unwrap();
    run(&bed, "lb1", "address-list add bad 100.64.0.1");
    http_service::wait_for_enabled_backends(&bed, &[]);
    let proxies = http_service::all_proxy_pids(&bed);
    run(&bed, "lb1", "service set web,site deny=@bad");
    http_service::wait_until_proxies_are_replaced(&bed, &proxies);
    bed.cluster.wait_for_all_backends_up(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    http_service::wait_for_enabled_backends(&bed, &[]);
    wait_until_served(&bed, true);
    bed
}

fn wait_until_served(bed: &TestBed, is_served: bool) {
    for target in targets() {
        wait_for(&format!("{target} to serve the client: {is_served}"), CLUSTER_STATE_WAIT_TIMEOUT, || {
            let response = bed.client().run_in_namespace(|| http::get(target, "/", REQUEST_TIMEOUT));
            let status: Option<u16> = response.ok().map(|response| response.status);
            let denied: Option<u16> = (target.port() == PROXY_PORT).then_some(403);
            let expected: Option<u16> = if is_served { Some(200) } else { denied };
            (status == expected).then_some(()).ok_or(format!("{status:?}"))
        })
        .unwrap();
    }
}

/// Loads `count` scattered networks through `node`, and returns how long that took. None has a host of the lab.
fn load(bed: &TestBed, node: &str, count: u32, rng: &mut Rng) -> Duration {
    let mut text = String::new();
    for number in 0..count {
        let offset = rng.random_below(512) as u32 * 4;
        let _ = writeln!(text, "{}/30", Ipv4Addr::from_bits(0x0b00_0000 + number * 2048 + offset));
    }
    let file = bed.cluster.lab.dir().join("bad.txt");
    std::fs::write(&file, text).unwrap();
    let start = Instant::now();
    run(bed, node, &format!("address-list load bad {}", file.display()));
    start.elapsed()
}

/// Returns the Raft term and the epoch of the group, which an election or a failover raises.
fn term_and_epoch(bed: &TestBed) -> (u64, u64) {
    let status = bed.cluster.status("lb1").unwrap();
    (status.cluster.term, status.group(GROUP_NAME).unwrap().epoch)
}

/// Replaces the list `rounds` times under requests, through both nodes in turn. Returns the longest load.
fn load_under_requests(bed: &TestBed, count: u32, rounds: usize) -> Duration {
    let before: (u64, u64) = term_and_epoch(bed);
    let proxies = http_service::all_proxy_pids(bed);
    let loops =
        targets().map(|target| RequestLoop::start(bed.client(), target, REQUEST_INTERVAL, REQUEST_TIMEOUT));
    let mut rng = Rng::new(count.into());
    let mut longest = Duration::ZERO;
    for node in NODES.into_iter().cycle().take(rounds) {
        longest = longest.max(load(bed, node, count, &mut rng));
    }
    for target in targets() {
        assert_eq!(http::send_requests(bed.client(), target, 300, REQUEST_TIMEOUT).failed, 0);
    }
    for request_loop in loops {
        let counts: RequestCounts = request_loop.stop();
        assert!(counts.failed == 0 && counts.success_count() > 0, "{counts:?}");
    }
    assert_eq!(term_and_epoch(bed), before);
    assert_eq!(http_service::all_proxy_pids(bed), proxies);
    longest
}

fn restart_cold(bed: &mut TestBed) {
    for node in NODES {
        bed.cluster.sigkill(node);
    }
    bed.start_nodes();
    bed.wait_for_owner();
}

/// Replaces the data of `node` by a snapshot from its peer, and waits until it has the same list.
fn rejoin_without_data(bed: &mut TestBed, node: &str) {
    bed.cluster.wipe_data_dir(node).unwrap();
    bed.cluster.start(node).unwrap();
    bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    wait_for("both nodes to have the list", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let lists: [String; 2] = NODES.map(|node| run(bed, node, "address-list list --json"));
        (lists[0] == lists[1]).then_some(()).ok_or(format!("{lists:?}"))
    })
    .unwrap();
}

#[test]
fn large_list_loads_under_requests_and_survives_a_cold_start_and_a_failover() {
    let mut bed: TestBed = start();
    let longest: Duration = load_under_requests(&bed, 50_000, 2);
    assert!(longest < MAX_LOAD_TIME, "{longest:?}");

    let client: IpAddr = bed.client().ipv4_address(SERVICE_SEGMENT);
    let added: Value =
        serde_json::from_str(&run(&bed, "lb2", &format!("address-list add bad {client} --json"))).unwrap();
    let response = bed.client().run_in_namespace(|| http::get(targets()[1], "/", REQUEST_TIMEOUT)).unwrap();
    assert_eq!(response.status, 403, "the list holds when the command returns");
    let shut_out: &Vec<Value> = added["shut_out"].as_array().unwrap();
    assert!(
        shut_out.iter().any(|found| found["service"] == "site" && found["address"] == client.to_string()),
        "{added}"
    );
    wait_until_served(&bed, false);

    restart_cold(&mut bed);
    wait_until_served(&bed, false);
    // This also fails if the socket of a killed proxy remains.
    http_service::wait_for_enabled_backends(&bed, &[]);

    let owner: String = bed.wait_for_owner();
    bed.cluster.sigkill(&owner);
    let survivor: String = bed.wait_for_owner_other_than(&owner);
    wait_until_served(&bed, false);
    let removed: String = run(&bed, &survivor, &format!("address-list remove bad {client}"));
    assert!(removed.contains("50000 networks"), "{removed}");
    wait_until_served(&bed, true);
    rejoin_without_data(&mut bed, &owner);
}

fn memory_mib(pid: i32, field: &str) -> u64 {
    let status: String = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let kib: Option<&str> =
        status.lines().find_map(|line| line.strip_prefix(field)?.split_whitespace().next());
    kib.unwrap().parse::<u64>().unwrap() >> 10
}

fn print_memory(bed: &TestBed, moment: &str) {
    for node in NODES {
        let pid: i32 = bed.cluster.node_process(node).pid();
        let proxies: u64 =
            http_service::proxy_pids(bed, node).into_iter().map(|pid| memory_mib(pid, "VmRSS:")).sum();
        let (resident, peak) = (memory_mib(pid, "VmRSS:"), memory_mib(pid, "VmHWM:"));
        println!(
            "{moment}: the daemon of {node} has {resident} MiB (peak {peak} MiB), and its proxy {proxies} MiB"
        );
    }
}

/// Twenty updates of the largest list fill the log, so that both nodes take a snapshot under traffic.
#[test]
#[ignore = "measures an optimised build"]
fn time_and_memory_of_the_largest_lists() {
    let mut bed: TestBed = start();
    print_memory(&bed, "1 network");
    for count in [50_000, 500_000] {
        for rounds in [1, 20] {
            let longest: Duration = load_under_requests(&bed, count, rounds);
            println!("{count} networks, {rounds} loads: the longest took {longest:?}");
            print_memory(&bed, &format!("{count} networks, {rounds} loads"));
        }
        let start = Instant::now();
        restart_cold(&mut bed);
        wait_until_served(&bed, true);
        println!("{count} networks: the pair served {:?} after both daemons were killed", start.elapsed());

        let standby: String = bed.other_balancer(&bed.wait_for_owner());
        bed.cluster.sigkill(&standby);
        let start = Instant::now();
        rejoin_without_data(&mut bed, &standby);
        println!("{count} networks: a node without data had the list after {:?}", start.elapsed());
        http_service::wait_for_enabled_backends(&bed, &[]);
        wait_until_served(&bed, true);
    }
}
