//! A HAProxy that stalls keeps its connections, and new clients do not wait for it.

use std::time::{Duration, Instant};

use komainu_lab::Lab;
use komainu_lab::cluster::document::Service;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, ClusterConfigBuilder, wait_for};
use komainu_lab::standard::{self, ECHO_PORT};
use komainu_lab::topology::StandardTopology;
use komainu_tests::http_service::{proxy_pids, wait_until_owner_proxies_locally};
use komainu_tests::kit::Session;
use komainu_tests::vip_probe::VipProbe;
use komainu_tests::{TestBed, TestCpuDemand, vip};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::{
    wait_for_new_proxy, wait_until_process_stopped, write_executable, write_wrapper_that_mounts_sbin,
};

const POOL_PORT: u16 = 81;
const WRITER_PORT: u16 = 82;
const STALL: Duration = Duration::from_secs(4);

fn build_cluster_config(lab: &Lab) -> ClusterConfigBuilder {
    let service = |name: &str, port, scheduler: &str| Service {
        health_toml: "type = 'none'".to_owned(),
        extra_toml: format!("scheduler = '{scheduler}'"),
        ..standard::standard_service(lab, name, vip(0), port, "tcp", "tcp", ECHO_PORT)
    };
    ClusterConfigBuilder::default()
        .with_group(standard::web_group(lab))
        .with_service(service("pool", POOL_PORT, "round_robin"))
        .with_service(service("writer", WRITER_PORT, "active_backup"))
}

fn one_balancer() -> StandardTopology {
    StandardTopology { balancer_count: 1, has_witness: false, ..StandardTopology::default() }
}

/// Returns the cluster and its owner.
fn start_cluster(topology: StandardTopology) -> (TestBed, String) {
    let is_pair = topology.balancer_count > 1;
    let bed = TestBed::start(TestCpuDemand::Shared, topology, build_cluster_config);
    if is_pair {
        wait_until_owner_proxies_locally(&bed, "pool", vip(0));
    }
    writer_probe(&bed).wait_until_served();
    let owner = bed.wait_for_owner();
    (bed, owner)
}

fn writer_probe(bed: &TestBed) -> VipProbe<'_, Session> {
    VipProbe::new("the proxy", || open_session(bed, WRITER_PORT).map_err(|e| e.to_string()))
}

fn open_session(bed: &TestBed, port: u16) -> std::io::Result<Session> {
    bed.vip_client(port).timeout(CLUSTER_STATE_WAIT_TIMEOUT).open_session()
}

/// A stopped HAProxy process, which resumes when this value is dropped.
struct Stall {
    pid: i32,
    since: Instant,
}

impl Stall {
    fn begin(bed: &TestBed, node: &str) -> Stall {
        let pid = wait_for_new_proxy(bed, node, &[]);
        kill(Pid::from_raw(pid), Signal::SIGSTOP).unwrap();
        wait_until_process_stopped(pid);
        Stall { pid, since: Instant::now() }
    }

    /// Resumes the process once it has stalled for [`STALL`], and returns its ID.
    fn end(self) -> i32 {
        std::thread::sleep(STALL.saturating_sub(self.since.elapsed()));
        self.pid
    }
}

impl Drop for Stall {
    fn drop(&mut self) {
        let _ = kill(Pid::from_raw(self.pid), Signal::SIGCONT);
    }
}

fn assert_connections_survive_stalls(topology: StandardTopology) {
    let (bed, owner) = start_cluster(topology);
    let commands = ["status", "service set pool tcp.retries=1 --yes", "backend disable pool/be1"];
    for command in commands {
        let mut sessions = [(); 6].map(|()| open_session(&bed, POOL_PORT).unwrap());
        let stall = Stall::begin(&bed, &owner);
        let args: Vec<&str> = command.split(' ').collect();
        let stalled_pid = std::thread::scope(|scope| {
            scope.spawn(|| bed.cluster.cli_expect_success(&owner, &args).unwrap());
            open_session(&bed, POOL_PORT).unwrap();
            println!("With `{command}`, a new client was served after {:?}.", stall.since.elapsed());
            stall.end()
        });
        for session in &mut sessions {
            if command.ends_with(&session.greeting) {
                let is_closed = || if session.is_working() { Err("open".to_owned()) } else { Ok(()) };
                wait_for("the disabled backend's session to close", CLUSTER_STATE_WAIT_TIMEOUT, is_closed)
                    .unwrap();
            } else {
                assert!(session.is_working(), "{command}\n{}", bed.cluster.node_log(&owner));
            }
        }
        drop(sessions);
        wait_for_new_proxy(&bed, &owner, &[stalled_pid]);
    }
    let log = bed.cluster.node_log(&owner);
    assert!(!log.contains("killed") && !log.contains("killing"), "{log}");
    assert_eq!(bed.wait_for_owner(), owner);
}

#[test]
fn stalled_proxy_of_a_single_balancer_keeps_its_connections() {
    assert_connections_survive_stalls(one_balancer());
}

#[test]
fn stalled_proxy_of_a_pair_keeps_its_connections() {
    assert_connections_survive_stalls(StandardTopology::default());
}

#[test]
fn stalled_proxy_sends_nothing_to_a_former_active_backend() {
    let (bed, owner) = start_cluster(one_balancer());
    let mut session = open_session(&bed, WRITER_PORT).unwrap();
    let stall = Stall::begin(&bed, &owner);
    open_session(&bed, WRITER_PORT).unwrap();
    bed.cluster
        .cli_expect_success(&owner, &["backend", "disable", &format!("writer/{}", session.greeting)])
        .unwrap();
    wait_for("another active backend", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let backend = open_session(&bed, WRITER_PORT).map_err(|error| error.to_string())?.greeting;
        if backend == session.greeting { Err(backend) } else { Ok(()) }
    })
    .unwrap();
    assert!(!proxy_pids(&bed, &owner).contains(&stall.pid));
    assert!(!session.is_working());
}

/// Returns a cluster and its owner, whose HAProxy runs but cannot be started again.
fn start_cluster_without_successor(topology: StandardTopology) -> (TestBed, String) {
    let balancers = &["lb1", "lb2"][..topology.balancer_count.into()];
    let mut bed = TestBed::new_stopped(TestCpuDemand::Shared, topology.topology());
    let sbin = bed.cluster.lab.dir().join("sbin");
    std::fs::create_dir(&sbin).unwrap();
    std::fs::copy("/usr/sbin/haproxy", sbin.join("haproxy.real")).unwrap();
    write_executable(&sbin.join("haproxy"), "#!/bin/sh\nexec /usr/sbin/haproxy.real \"$@\"\n");
    let program = write_wrapper_that_mounts_sbin(&bed, &sbin);
    balancers.iter().for_each(|node| bed.cluster.set_node_binary(node, Some(program.clone())));
    bed.form_cluster(build_cluster_config);
    balancers.iter().for_each(|node| _ = wait_for_new_proxy(&bed, node, &[]));
    if balancers.len() > 1 {
        wait_until_owner_proxies_locally(&bed, "pool", vip(0));
    }
    writer_probe(&bed).wait_until_served();
    std::fs::remove_file(sbin.join("haproxy.real")).unwrap();
    let owner = bed.wait_for_owner();
    (bed, owner)
}

#[test]
fn only_proxy_serves_again_after_a_stall_if_no_successor_starts() {
    let (bed, owner) = start_cluster_without_successor(one_balancer());
    let mut session = open_session(&bed, POOL_PORT).unwrap();
    Stall::begin(&bed, &owner).end();
    assert!(session.is_working());
    open_session(&bed, POOL_PORT).unwrap();
}

#[test]
fn other_proxy_takes_the_clients_of_a_hung_one_if_no_successor_starts() {
    let (bed, owner) = start_cluster_without_successor(StandardTopology::default());
    let stall = Stall::begin(&bed, &owner);
    writer_probe(&bed).wait_until_served();
    println!("A new client was served after {:?}.", stall.since.elapsed());
    let log = bed.cluster.node_log(&owner);
    assert!(log.contains("no second process could be started"), "{log}");
}
