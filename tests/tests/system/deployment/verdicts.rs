//! Good and bad releases in every mode, and the exit statuses of a deployment.

use std::net::Ipv4Addr;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use std::{fs, thread};

use komainu_lab::cluster::document::Service;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, Status};
use komainu_lab::standard::standard_service;
use komainu_lab::topology::{SERVICE_SEGMENT, StandardTopology};
use komainu_tests::kit::{Backend, Behaviour, Reply, Request};
use komainu_tests::{TestBed, TestCpuDemand, vip};

use super::fixture::{BACKENDS, VERDICT_TIMEOUT, configuration};

const OPERATIONS_PAGE: &str = include_str!("../../../../docs/operations.md");
const FIRST_PORT: u16 = 9000;
const REQUEST_INTERVAL: Duration = Duration::from_millis(200);
const START_TIME: Duration = Duration::from_secs(6);
const SLOW_RESPONSE_TIME: Duration = Duration::from_secs(40);
const STALE_HEALTH_WAIT: Duration = Duration::from_secs(10);
const COOKIE: &str = "http.cookie = \"SERVER\"";
const PERSISTENCE: &str = "persistence_ms = 600000";

#[derive(Clone, Copy, Debug)]
enum Release {
    Good,
    /// Everything has status 502 at first, including the health check.
    StartsSlowly,
    RespondsSlowly,
    ServerErrors,
    Resets,
    /// Everything has status 503, including the health check.
    Stopped,
}

impl Release {
    fn behaviour(self) -> Behaviour {
        let installed_at = Instant::now();
        Behaviour::http(move |request| match self {
            Release::StartsSlowly if installed_at.elapsed() < START_TIME => Reply::status(502),
            Release::Stopped => Reply::status(503),
            _ if request.path() == "/healthz" => Reply::ok("ok"),
            Release::Good | Release::StartsSlowly => Reply::ok("page"),
            Release::RespondsSlowly => Reply::ok("page").after(SLOW_RESPONSE_TIME),
            Release::ServerErrors => Reply::status(500),
            Release::Resets => Reply::reset(),
        })
    }
}

/// A cluster whose services are named `s0`, `s1` and so on. Each has a backend on each of three machines.
struct Farm {
    bed: TestBed,
    backends: Vec<[Arc<Backend>; 3]>,
}

impl Farm {
    /// `services` has the mode and the further keys of each service.
    fn start(services: &[(&'static str, &str)]) -> Farm {
        let mut bed = TestBed::new_stopped(TestCpuDemand::Shared, StandardTopology::default());
        let ports = (FIRST_PORT..).take(services.len());
        let serve =
            |host, port| bed.serve_at(host, (Ipv4Addr::UNSPECIFIED, port).into(), Release::Good.behaviour());
        let backends = ports.clone().map(|port| BACKENDS.map(|host| serve(host, port))).collect();
        bed.form_cluster(|lab| {
            let service = |(port, (mode, keys)): (u16, &(&'static str, &str))| Service {
                extra_toml: (*keys).to_owned(),
                health_toml: "type = \"http\"\npath = \"/healthz\"\n".to_owned(),
                ..standard_service(lab, &format!("s{}", port - FIRST_PORT), vip(0), port, "tcp", mode, port)
            };
            configuration(lab, ports.zip(services).map(service).collect())
        });
        Farm { bed, backends }
    }

    fn machine(&self, host: &str) -> String {
        self.bed.host(host).ipv4_address(SERVICE_SEGMENT).to_string()
    }

    /// Runs a shell script in which `komainu` talks to `lb1`. Returns its exit status and its output.
    fn run(&self, script: &str) -> (i32, String) {
        static RUNS: AtomicU64 = AtomicU64::new(0);
        let cluster = &self.bed.cluster;
        let (binary, socket) = (cluster.binary(), cluster.admin_socket_path("lb1"));
        let function =
            format!("komainu() {{ {} \"$@\" --node unix:{}; }}", binary.display(), socket.display());
        let mut command = Command::new("sh");
        command.args(["-c", &format!("{function}\n{script}")]);
        let log = cluster.lab.dir().join(format!("script-{}.log", RUNS.fetch_add(1, Ordering::Relaxed)));
        let process = self.bed.client().start_process("script", command, &log).unwrap();
        let status = process.wait(VERDICT_TIMEOUT).and_then(|status| status.code());
        (status.unwrap_or(-1), fs::read_to_string(log).unwrap())
    }

    #[track_caller]
    fn expect(&self, expected_status: i32, script: &str) -> String {
        let (status, output) = self.run(script);
        assert_eq!(status, expected_status, "{script}: {output}");
        output
    }

    fn wait_for(&self, what: &str, condition: impl Fn(&Status) -> bool) {
        self.bed.cluster.wait_for_status("lb1", what, CLUSTER_STATE_WAIT_TIMEOUT, condition).unwrap();
    }

    /// Returns the administrative states of `be1` in all services.
    fn states_of_first_machine(&self) -> Vec<String> {
        let status = self.bed.cluster.status("lb1").unwrap();
        (0..self.backends.len())
            .map(|n| status.backend(&format!("s{n}"), "be1").unwrap().admin.clone())
            .collect()
    }

    /// Deploys `release` to `be1` of a service, whose only user has come during the drain. Returns the exit status
    /// and the output of the verification, and the number of requests that have failed.
    fn deploy(&self, service: usize, release: Release) -> (i32, String, u64) {
        // In mode `dsr`, an end-to-end probe counts as an untracked flow for up to 6 s.
        self.expect(
            0,
            &format!("komainu backend drain s{service}/be1 --min-available 2 --wait --deadline 10s"),
        );
        let client = self.bed.vip_client(FIRST_PORT + service as u16).timeout(2 * SLOW_RESPONSE_TIME);
        let cookie =
            client.send(Request::get("/")).unwrap().cookie().map(|cookie| format!("Cookie: {cookie}"));
        let (is_over, failed) = (AtomicBool::new(false), AtomicU64::new(0));
        let send_request = || {
            let request = cookie.iter().fold(Request::get("/cart"), |request, line| request.header(line));
            let is_served = client.send(request).is_ok_and(|response| response.status() == 200);
            failed.fetch_add((!is_served).into(), Ordering::Relaxed);
        };
        let (status, output) = thread::scope(|scope| {
            scope.spawn(|| {
                while !is_over.load(Ordering::Relaxed) {
                    scope.spawn(send_request);
                    thread::sleep(REQUEST_INTERVAL);
                }
            });
            self.backends[service][0].behave(release.behaviour());
            let result = self.run(&format!("komainu backend enable s{service}/be1 --verify"));
            is_over.store(true, Ordering::Relaxed);
            result
        });
        (status, output, failed.into_inner())
    }
}

/// Deploys to all services at once. Each case has a mode, further keys and a release.
fn assert_exit_status(expected: i32, cases: &[(&'static str, &str, Release)]) {
    let farm = &Farm::start(&cases.iter().map(|(mode, keys, _)| (*mode, *keys)).collect::<Vec<_>>());
    let mut misses = Vec::new();
    thread::scope(|scope| {
        let jobs: Vec<_> =
            cases.iter().enumerate().map(|(n, case)| scope.spawn(move || farm.deploy(n, case.2))).collect();
        for (case, job) in cases.iter().zip(jobs) {
            let (status, output, failed) = job.join().unwrap();
            println!("{case:?}: status {status}, {failed} requests failed\n{output}");
            let spares_clients = expected == 0 || !case.1.is_empty();
            if status != expected || spares_clients && failed > 0 {
                misses.push(case);
            }
        }
    });
    assert!(misses.is_empty(), "{misses:?}");
}

#[test]
fn good_releases_pass_and_fail_no_client() {
    assert_exit_status(
        0,
        &[
            ("http", "", Release::StartsSlowly),
            ("tcp", "", Release::StartsSlowly),
            ("nat", "", Release::StartsSlowly),
            ("dsr", "", Release::StartsSlowly),
            ("http", "", Release::RespondsSlowly),
            ("nat", "", Release::RespondsSlowly),
            ("http", COOKIE, Release::Good),
            ("nat", PERSISTENCE, Release::Good),
        ],
    );
}

#[test]
fn releases_that_fail_every_request_are_bad_even_without_clients() {
    assert_exit_status(
        3,
        &[
            ("http", "", Release::ServerErrors),
            ("tcp", "", Release::Resets),
            ("nat", "", Release::ServerErrors),
            ("dsr", "", Release::Resets),
            ("http", COOKIE, Release::ServerErrors),
            ("tcp", PERSISTENCE, Release::ServerErrors),
            ("nat", PERSISTENCE, Release::Resets),
        ],
    );
}

#[test]
fn plain_enable_sends_no_client_to_a_release_that_is_starting() {
    let farm = Farm::start(&[("http", "")]);
    let client = farm.bed.vip_client(FIRST_PORT);
    farm.expect(0, "komainu backend disable s0/be1");
    farm.backends[0][0].behave(Release::StartsSlowly.behaviour());
    farm.expect(0, "komainu backend enable s0/be1");
    let statuses: Vec<_> = (0..30).map(|_| client.send(Request::get("/cart")).unwrap().status()).collect();
    assert_eq!(statuses, [200; 30]);
    farm.wait_for("s0/be1 to be up", |status| status.backend("s0", "be1").unwrap().health == "up");
    assert_eq!(farm.states_of_first_machine(), ["enabled"]);
}

#[test]
fn plain_enable_waits_only_for_a_failing_check_and_not_for_ever() {
    let farm = Farm::start(&[("nat", "")]);
    farm.expect(0, "komainu service set s0 health.interval_ms=60000 --yes");
    let time_to_enable = || {
        farm.expect(0, "komainu backend disable s0/be1");
        let started_at = Instant::now();
        farm.expect(0, "komainu backend enable s0/be1");
        started_at.elapsed()
    };
    assert!(time_to_enable() < STALE_HEALTH_WAIT);
    farm.backends[0][0].behave(Release::Stopped.behaviour());
    assert!(time_to_enable() >= STALE_HEALTH_WAIT);
    assert_eq!(farm.states_of_first_machine(), ["enabled"]);
}

#[test]
fn exit_status_says_whether_a_disabled_machine_serves_again() {
    let farm = Farm::start(&[("nat", ""), ("nat", "")]);
    let machine = farm.machine("be1");
    let enable = format!("komainu backend enable {machine} --verify");
    farm.expect(
        0,
        &format!("komainu backend disable s1/be1 && komainu backend disable {machine} && {enable}"),
    );
    assert_eq!(farm.states_of_first_machine(), ["enabled", "disabled"]);

    // A job that finds the machine disabled must not return it to service.
    farm.expect(
        0,
        &format!("komainu backend disable {machine} && komainu backend drain {machine} --min-available 1"),
    );
    assert!(farm.expect(1, &enable).contains("stays out of service"));

    farm.expect(0, &format!("komainu backend enable {machine} && {enable}"));
    farm.backends[0][0].behave(Release::Stopped.behaviour());
    farm.wait_for("s0/be1 to be down", |status| status.backend("s0", "be1").unwrap().health == "down");
    assert!(
        farm.expect(1, "komainu backend enable s0/be1 --verify").contains("does not pass its health check")
    );
}

#[test]
fn backend_that_was_down_before_is_left_out_but_one_that_the_release_breaks_is_not() {
    let farm = Farm::start(&[("nat", ""), ("nat", ""), ("nat", "expected_backends = 1")]);
    farm.backends[1].iter().for_each(|backend| backend.behave(Release::Stopped.behaviour()));
    farm.wait_for("s1 to be dead", |status| {
        BACKENDS.iter().all(|b| status.backend("s1", b).unwrap().health == "down")
    });
    let machine = farm.machine("be1");
    let drain = format!("komainu backend drain {machine} --min-available 50%");
    let enable = format!("komainu backend enable {machine} --verify --within 15s");
    assert!(farm.expect(0, &drain).contains("already down: s1/be1"));
    assert!(farm.expect(0, &enable).contains("s1/be1 was already down before the drain"));
    assert_eq!(farm.states_of_first_machine(), ["enabled"; 3]);

    farm.expect(0, &drain);
    farm.backends[2][0].behave(Release::Stopped.behaviour());
    assert!(farm.expect(3, &enable).contains("s2/be1 does not pass its health check"));
}

#[test]
fn loop_of_the_manual_gets_past_a_client_that_stays_connected() {
    let farm = Farm::start(&[("nat", "")]);
    farm.backends[0]
        .iter()
        .for_each(|backend| backend.behave(Behaviour::always(Reply::ok("page").keep_alive())));
    let mut pool = Vec::new();
    for _ in 0..30 {
        let mut connection = farm.bed.vip_client(FIRST_PORT).connect().unwrap();
        assert_eq!(Request::get("/").send_on(&mut connection).unwrap().status(), 200);
        pool.push(connection);
    }
    let written = OPERATIONS_PAGE.split("```sh\n").find(|block| block.starts_with("for machine in")).unwrap();
    let script = written.split("```").next().unwrap().replace("--deadline 5m", "--deadline 2s");
    let script = script
        .replace("192.0.2.11 192.0.2.12 192.0.2.13", &BACKENDS.map(|host| farm.machine(host)).join(" "));
    let ssh =
        "ssh() { host=$1; shift; if [ $host = root@lb1 ]; then \"$@\"; else echo \"updated $host\"; fi; }";
    let output = farm.expect(0, &format!("{ssh}\n{script}"));
    assert!(output.contains("the deadline has passed"), "{output}");
    assert_eq!(output.matches("updated root@").count(), 3, "{output}");
    assert_eq!(output.matches("verdict: good").count(), 3, "{output}");
}
