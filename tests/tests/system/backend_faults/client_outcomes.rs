//! What `status`, `failures`, `flows`, `trace` and the verdict say about clients that fail.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use komainu_lab::cluster::document::Service;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, ClusterConfigBuilder, Status, wait_for};
use komainu_lab::standard;
use komainu_lab::topology::SERVICE_SEGMENT;
use komainu_tests::http_service::{self, curl, https_service};
use komainu_tests::kit::Client;
use komainu_tests::pki::CertificateAuthority;
use komainu_tests::{TestCpuDemand, vip};
use nix::sys::signal::Signal;
use serde_json::Value;

use super::client::Action;
use super::server::{BACKEND_PORT, Behaviour};
use super::site::{PAGES, Site, service};

fn with_keys(service: Service, keys: &str) -> Service {
    Service { extra_toml: keys.to_owned(), ..service }
}

fn json(site: &Site, args: &[&str]) -> Value {
    site.bed.cluster.run_cli_and_parse_json("wit", args).unwrap()
}

#[test]
fn status_and_the_failure_list_name_the_cause_and_ignore_the_faults_of_clients() {
    let site = Site::start(TestCpuDemand::Shared, |lab| {
        vec![
            service(lab, "paths", "http", 81),
            with_keys(service(lab, "queue", "http", 82), "http = { max_connections = 1, queue_ms = 200 }"),
            service(lab, "mute", "tcp", 83),
            with_keys(service(lab, "noisy", "http", 84), "http = { paths = ['/'], access_log = true }"),
            service(lab, "tls", "http", 85),
            with_keys(service(lab, "private", "nat", 86), "deny = ['192.0.2.10']"),
        ]
    });
    site.clients("mute", 20, PAGES, 2.0);
    site.cli(&["service", "set", "tls", "http.backend_tls=unverified", "--yes"]);
    let load = [
        ("paths", Action::Requests(&["/", "/fail", "/", "/", "/fail"])),
        ("queue", Action::Requests(&["/poll"])),
        ("mute", Action::Requests(&["/close"])),
        ("noisy", Action::Requests(&["/", "/missing"])),
        ("tls", PAGES),
        ("private", PAGES),
    ];
    let _clients = load.map(|(name, action)| site.start_clients(name, 8, action));
    let expected = [
        ("clients_failing", "paths", "the response is a server error, mostly for one URL"),
        ("service_returns_errors", "queue", "max_connections"),
        ("service_connections_fail", "mute", "PROXY protocol"),
        ("service_returns_errors", "tls", "the TLS handshake with the backend fails"),
    ];
    let status = site.wait_for_status("a warning for each fault", |status| {
        let has = |(code, subject, text): &(&str, &str, &str)| {
            status.warnings.iter().any(|w| w.code == *code && w.subject == *subject && w.text.contains(text))
        };
        expected.iter().all(has)
    });
    let is_about_harmless_service =
        |subject: &str| subject.starts_with("noisy") || subject.starts_with("private");
    assert!(!status.warnings.iter().any(|warning| is_about_harmless_service(&warning.subject)), "{status:?}");

    let newest =
        |filters: &[&str]| json(&site, &[&["failures", "--limit", "1"], filters].concat())[0].clone();
    let failure = newest(&["--service", "paths", "--client", "192.0.2.0/24"]);
    assert_eq!((&failure["reason"], &failure["status"]), (&"server_error".into(), &500.into()), "{failure}");
    assert!(
        failure["request"].as_str().unwrap().ends_with(" a/fail"),
        "the query string must be left out: {failure}"
    );
    assert!(failure["backend"].as_str().unwrap().starts_with("be"), "{failure}");
    assert_eq!(newest(&["--service", "private", "--client", "192.0.2.10"])["reason"], "denied");
    assert_eq!(newest(&["--reason", "queue_timeout"])["service"], "queue");
    assert_eq!(newest(&["--service", "noisy", "--client", "192.0.2.10"]), Value::Null);
    assert_eq!(newest(&["--client", "203.0.113.9"]), Value::Null);
}

#[test]
fn proxied_connections_are_listed_traced_and_awaited_by_a_node_drain() {
    let site = Site::start(TestCpuDemand::Shared, |lab| {
        vec![
            service(lab, "db", "tcp", 81),
            with_keys(service(lab, "web", "http", 80), "http = { hosts = ['a'] }"),
        ]
    });
    let owner = site.bed.wait_for_owner();
    http_service::wait_until_owner_proxies_locally(&site.bed, "db", vip(0));
    let mut session = Client::new(site.address("db")).on(site.bed.client()).connect().unwrap();
    let client = session.socket().local_addr().unwrap().to_string();
    let flow = wait_for("the session", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let flows = json(&site, &["flows", "--client", "192.0.2.10", "--service", "db"]);
        let found = flows
            .as_array()
            .unwrap()
            .iter()
            .find(|flow| flow["client"] == client && flow["state"] == "proxied");
        found.cloned().ok_or(flows.to_string())
    })
    .unwrap();
    assert_eq!(json(&site, &["flows", "--client", "203.0.113.0/24"]), Value::Array(Vec::new()));
    assert_eq!(json(&site, &["trace", "--service", "db", "--from", &client])["existing"], flow["backend"]);
    let trace = site.cli(&["trace", "http://a/cart"]);
    assert!(trace.contains("-> web") && trace.contains("(be1, be2, be3)"), "{trace}");

    let has_returned = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            site.bed.cluster.cli_expect_success("wit", &["node", "drain", &owner, "--wait"]).unwrap();
            has_returned.store(true, Ordering::SeqCst);
        });
        site.bed.wait_for_owner_other_than(&owner);
        std::thread::sleep(Duration::from_secs(5));
        let has_returned_early = has_returned.load(Ordering::SeqCst);
        session.send("GET / HTTP/1.1\r\n\r\n").unwrap();
        let response = session.read_until_closed().unwrap();
        drop(session);
        assert!(!has_returned_early && response.ends_with(flow["backend"].as_str().unwrap()), "{response}");
    });
}

#[test]
fn clients_count_once_across_a_reload_a_failed_poll_a_crash_and_a_failover() {
    let site = Site::start(TestCpuDemand::Shared, |lab| vec![service(lab, "web", "http", 81)]);
    let owner = site.bed.wait_for_owner();
    let counted = || {
        let of_metrics = ["lb1", "lb2"].map(|node| {
            let page = crate::metrics::fetch_metrics(&site.bed, node, "").1;
            let line = page.lines().find(|line| {
                line.starts_with("komainu_service_clients_total") && line.contains("\"served\"")
            });
            line.unwrap().rsplit(' ').next().unwrap().parse::<f64>().unwrap() as u64
        });
        let backends = json(&site, &["backend", "list", "web"]);
        let of_status = backends.as_array().unwrap().iter().filter_map(|b| b["http"]["answers_2xx"].as_u64());
        [of_metrics.iter().sum::<u64>(), of_status.sum()]
    };
    std::thread::sleep(Duration::from_millis(1500));
    let (initial, mut served) = (counted(), 0);
    let signal_proxy = |signal| {
        let pids = http_service::proxy_pids(&site.bed, &owner);
        pids.into_iter()
            .for_each(|pid| nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), signal).unwrap());
    };
    let steps: [(&str, &dyn Fn()); 4] = [
        ("a reload", &|| {
            let old = http_service::all_proxy_pids(&site.bed);
            site.cli(&["service", "set", "web", "http.response_ms=9000"]);
            http_service::wait_until_proxies_are_replaced(&site.bed, &old);
        }),
        ("a failed poll", &|| {
            signal_proxy(Signal::SIGSTOP);
            std::thread::sleep(Duration::from_millis(1200));
            signal_proxy(Signal::SIGCONT);
        }),
        ("a crash", &|| signal_proxy(Signal::SIGKILL)),
        ("a failover", &|| drop(site.cli(&["switchover", "web"]))),
    ];
    for (name, step) in steps {
        step();
        served +=
            site.clients("web", 20, PAGES, 1.5).iter().filter(|visit| visit.result.is_ok()).count() as u64;
        wait_for(&format!("the right counts after {name}"), CLUSTER_STATE_WAIT_TIMEOUT, || {
            let found = counted();
            (found == initial.map(|n| n + served))
                .then_some(())
                .ok_or(format!("{found:?} from {initial:?} and {served}"))
        })
        .unwrap();
    }
    assert!(served > 60, "{served}");
}

#[test]
fn new_backend_that_fails_a_few_clients_is_rolled_back() {
    let site = Site::start(TestCpuDemand::Shared, |lab| {
        let mut web = service(lab, "web", "http", 81);
        web.backends.remove(0);
        vec![web]
    });
    for backend in ["web/be2", "web/be3"] {
        site.cli(&["backend", "weight", backend, "5"]);
    }
    let _clients = site.start_clients("web", 30, PAGES);
    // The verdict compares with the traffic of these seconds.
    std::thread::sleep(Duration::from_secs(10));
    site.servers[0].behave(Behaviour::ServerErrors);
    let address = format!("{}:{BACKEND_PORT}", site.bed.host("be1").ipv4_address(SERVICE_SEGMENT));
    let add = || {
        site.bed.cluster.run_cli_on_node("lb1", &["backend", "add", "web/be1", &address, "--verify"]).unwrap()
    };
    let output = add();
    assert!(output.status.code() == Some(3) && output.stdout.contains("server error"), "{output:?}");
    site.servers[0].behave(Behaviour::Healthy);
    let output = add();
    assert!(output.status.success() && output.stdout.contains("verdict: good"), "{output:?}");
}

#[test]
fn certificate_that_clients_reject_is_rolled_back_or_reported() {
    const HOST: &str = "shop.example";
    let (bed, authority) = http_service::start_cluster(
        &[HOST],
        |_| {},
        |lab| {
            ClusterConfigBuilder::default()
                .with_group(standard::web_group(lab))
                .with_service(https_service(lab, "shop", 0, ""))
        },
    );
    let listed: Value = bed.cluster.run_cli_and_parse_json("lb1", &["certificate", "list"]).unwrap();
    let upload = |authority: &CertificateAuthority, option: &str| {
        let (chain, key) = authority.issue("renewed", HOST).write(bed.cluster.lab.dir(), "renewed");
        let (name, chain, key) =
            (listed[0]["name"].as_str().unwrap(), chain.to_str().unwrap(), key.to_str().unwrap());
        bed.cluster.run_cli_on_node("lb1", &["certificate", "add", name, chain, key, option]).unwrap()
    };
    let (stranger, until) =
        (CertificateAuthority::new("Unknown CA"), Instant::now() + Duration::from_secs(200));
    let (is_done, visit) = (AtomicBool::new(false), || curl(&bed, vip(0), &format!("https://{HOST}/"), &[]));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::SeqCst) && Instant::now() < until {
                let _ = visit();
                std::thread::sleep(Duration::from_millis(150));
            }
        });
        // The verdict compares with the traffic of these seconds.
        std::thread::sleep(Duration::from_secs(8));
        let output = upload(&stranger, "--verify");
        assert!(output.status.code() == Some(3) && output.stdout.contains("was rolled back"), "{output:?}");
        wait_for("the previous certificate", CLUSTER_STATE_WAIT_TIMEOUT, visit).unwrap();
        let output = upload(&authority, "--verify");
        assert!(output.status.success() && output.stdout.contains("verdict: good"), "{output:?}");

        assert!(upload(&stranger, "--yes").status.success());
        let warns = |status: &Status| {
            status.warning("certificate_rejected").is_some_and(|w| w.text.contains("unknown ca"))
        };
        bed.cluster.wait_for_status("lb1", "the warning", 2 * CLUSTER_STATE_WAIT_TIMEOUT, warns).unwrap();
        is_done.store(true, Ordering::SeqCst);
    });
}

#[test]
#[ignore = "long"]
fn half_an_hour_of_healthy_traffic_with_scanners_raises_no_warning() {
    let site = Site::start(TestCpuDemand::Shared, |lab| {
        vec![
            service(lab, "web", "http", 80),
            service(lab, "quiet", "http", 81),
            service(lab, "proxied", "tcp", 82),
            service(lab, "forwarded", "nat", 83),
            service(lab, "direct", "dsr", BACKEND_PORT),
            with_keys(service(lab, "private", "nat", 84), "deny = ['192.0.2.10']"),
            service(lab, "udp", "nat", 53),
        ]
    });
    site.cli(&["service", "set", "quiet", "client_rate=3"]);
    let pages: &[&str] = (0..199).map(|n| if n == 0 { "/fail" } else { "/" }).collect::<Vec<_>>().leak();
    let scanner = Action::Requests(&["/missing", "/missing.php", "/ bad request", "/missing/.git"]);
    let load = [
        ("web", 10, Action::Requests(pages)),
        ("web", 2, scanner),
        ("web", 1, Action::Idle),
        ("quiet", 1, Action::Requests(pages)),
        ("quiet", 4, scanner),
        ("proxied", 2, PAGES),
        ("proxied", 1, Action::Idle),
        ("forwarded", 2, Action::Requests(pages)),
        ("forwarded", 2, Action::Idle),
        ("direct", 2, PAGES),
        ("private", 2, PAGES),
        ("udp", 2, Action::Datagram),
    ];
    let _clients = load.map(|(name, per_second, action)| site.start_clients(name, per_second, action));
    let (started_at, mut alarms) = (Instant::now(), Vec::new());
    while started_at.elapsed() < Duration::from_secs(1800) {
        std::thread::sleep(Duration::from_secs(4));
        let about_clients = ["clients_", "service_", "backend_", "certificate_", "packets_"];
        let mut warnings = site.bed.cluster.status("lb1").map(|status| status.warnings).unwrap_or_default();
        warnings.retain(|warning| about_clients.iter().any(|prefix| warning.code.starts_with(prefix)));
        alarms.extend(warnings.into_iter().map(|warning| (started_at.elapsed(), warning.text)));
    }
    assert!(alarms.is_empty(), "{alarms:#?}");
    assert_eq!(json(&site, &["failures", "--reason", "server_error", "--limit", "1"])[0]["status"], 500);
}
