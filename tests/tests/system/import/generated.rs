//! Runs generated configurations under HAProxy beside their imports. Many configurations run at a
//! time, each on its own ports.

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::os::unix::net::UnixStream;
use std::process::Command;
use std::time::Duration;

use komainu_lab::Process;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, wait_for};
use komainu_lab::topology::{SERVICE_SEGMENT, StandardTopology};
use komainu_tests::http_service::{all_proxy_pids, issue_pem_bundle, wait_until_proxies_are_replaced};
use komainu_tests::kit::{Behaviour, Connection, tls};
use komainu_tests::pki::CertificateAuthority;
use komainu_tests::{TestBed, TestCpuDemand, vip};
use serde_json::Value;

use super::generator::{
    BACKEND_COUNT, BACKEND_NAME, Case, FIRST_HTTP_PORT, FIRST_RAW_PORT, OWN_ADDRESS, PORTS_PER_CASE,
    PROXY_PORT, Probe, STAFF, STRICT_TLS_PORT, TLS_PORT, generate,
};
use super::probe::{Response, connect, send, start_echo_backend};
use super::{apply, configuration, difference_codes, try_import};

const CASES_PER_ROUND: usize = 100;
const FIRST_PORT: u16 = 10_000;
/// How long either proxy may take to follow the health of a round's backends.
const SETTLING_TIMEOUT: Duration = Duration::from_secs(5);

#[test]
fn generated_configurations_are_never_more_open_than_under_haproxy() {
    compare_seeds(0..60);
}

#[test]
#[ignore = "takes several minutes"]
fn two_thousand_generated_configurations_are_never_more_open_than_under_haproxy() {
    compare_seeds(1000..3000);
}

#[derive(Debug, Default)]
struct Totals {
    imported: usize,
    not_imported: usize,
    requests: usize,
    denied: usize,
    /// The number of responses that differ, by the code that explains them.
    explained: BTreeMap<&'static str, usize>,
    failed_seeds: Vec<u64>,
}

struct Bench {
    bed: TestBed,
    authority: CertificateAuthority,
    _strict_backends: Process,
}

fn compare_seeds(seeds: Range<u64>) {
    let (bench, mut totals) = (Bench::start(), Totals::default());
    for round in Vec::from_iter(seeds).chunks(CASES_PER_ROUND) {
        bench.compare_round(round, &mut totals);
    }
    println!("{totals:#?}");
    assert_eq!(totals.failed_seeds, [0_u64; 0]);
    assert!(totals.imported > 2 * totals.not_imported && totals.denied * 10 > totals.requests, "{totals:?}");
}

impl Bench {
    fn start() -> Bench {
        let mut bed = TestBed::new_stopped(TestCpuDemand::Shared, StandardTopology::default());
        // The original runs on be2.
        bed.backends.remove("be2");
        for source in STAFF {
            bed.client().add_address(SERVICE_SEGMENT, source.into(), 24).unwrap();
        }
        let (host, authority) = (bed.host("be1"), CertificateAuthority::new("backends"));
        for index in 0..BACKEND_COUNT {
            start_echo_backend(&bed, FIRST_HTTP_PORT + index);
            start_raw_backend(&bed, FIRST_RAW_PORT + index);
        }
        let certificate = bed.cluster.lab.dir().join("backend.pem");
        fs::write(&certificate, issue_pem_bundle(&authority, BACKEND_NAME, BACKEND_NAME)).unwrap();
        let (tls, address) =
            (format!("ssl crt {}", certificate.display()), host.ipv4_address(SERVICE_SEGMENT));
        let text = format!(
            "listen strict\n mode http\n timeout connect 9s\n timeout client 9s\n timeout server 9s\n bind :{TLS_PORT} {tls}\n\
             bind :{STRICT_TLS_PORT} {tls} strict-sni\n bind :{PROXY_PORT} accept-proxy\n server a {address}:{FIRST_HTTP_PORT}\n"
        );
        let strict_backends = start_haproxy(&bed, "be1", &text);
        bed.start_nodes();
        Bench { bed, authority, _strict_backends: strict_backends }
    }

    fn address_of(&self, host: &str) -> IpAddr {
        self.bed.host(host).ipv4_address(SERVICE_SEGMENT)
    }

    fn compare_round(&self, seeds: &[u64], totals: &mut Totals) {
        let ports = (FIRST_PORT..).step_by(PORTS_PER_CASE.into());
        let (client, backend) = (self.address_of("client"), self.address_of("be1"));
        let cases = seeds.iter().zip(ports).map(|(seed, port)| generate(*seed, port, client, backend));
        let imported: Vec<(Case, Value)> = cases.filter_map(|case| self.import(case)).collect();
        totals.imported += imported.len();
        totals.not_imported += seeds.len() - imported.len();

        let socket = self.bed.cluster.lab.dir().join(format!("original-{}.sock", seeds[0]));
        let texts: String = imported.iter().map(|(case, _)| case.text.as_str()).collect();
        let text = format!("global\n stats socket {}\n{texts}", socket.display());
        let original =
            start_haproxy(&self.bed, "be2", &text.replace(OWN_ADDRESS, &self.address_of("be2").to_string()));
        self.activate(&imported);
        wait_for("HAProxy to check its servers", CLUSTER_STATE_WAIT_TIMEOUT, || {
            let mut stream = UnixStream::connect(&socket).map_err(|error| error.to_string())?;
            stream.write_all(b"show stat\n").unwrap();
            let table = std::io::read_to_string(stream).unwrap();
            table.lines().find(|line| line.contains("INI,")).map_or(Ok(()), |line| Err(line.to_owned()))
        })
        .unwrap();
        self.bed.client().run_in_namespace(|| {
            for (case, report) in &imported {
                if let Err(failure) =
                    case.probes.iter().try_for_each(|probe| self.compare(case, report, probe, totals))
                {
                    println!("seed {}: {failure}\n{}\n{}", case.seed, case.text, configuration(report));
                    totals.failed_seeds.push(case.seed);
                }
            }
        });
        original.sigkill();
        original.wait(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    }

    /// Returns `None` if the case's first port stays with HAProxy or has no server.
    fn import(&self, case: Case) -> Option<(Case, Value)> {
        let path = self.bed.cluster.lab.dir().join("generated.cfg");
        fs::write(&path, case.text.replace(OWN_ADDRESS, &vip(0).to_string())).unwrap();
        let report = match try_import(&[path.to_str().unwrap(), "--vip", &vip(0).to_string()]) {
            Err(error) if error.contains("nothing can be imported") => return None,
            result => result.unwrap(),
        };
        let is_served = |port: &Value| port["port"] == case.port && port["blocked"] == false;
        let has_service = configuration(&report).contains(&format!("\nport = {}\n", case.port));
        (has_service && report["ports"].as_array().unwrap().iter().any(is_served)).then_some((case, report))
    }

    /// Applies the services of all imports, and waits until their backends have been checked.
    fn activate(&self, imported: &[(Case, Value)]) {
        let mut text = format!("[[group]]\nname = \"all\"\nvips = [\"{}\"]\n", vip(0));
        for (case, report) in imported {
            let mut table: toml::Table = configuration(report).parse().unwrap();
            table.remove("group");
            for (service, index) in table["service"].as_array_mut().unwrap().iter_mut().zip(0..) {
                service["name"] = format!("s{}-{index}", case.seed).into();
                service["group"] = "all".into();
                // A service on the port of an earlier round counts as renamed, so its backends would stay disabled.
                let backends = service.get_mut("backend").and_then(toml::Value::as_array_mut);
                for backend in backends.into_iter().flatten() {
                    backend.as_table_mut().unwrap().entry("admin").or_insert("enabled".into());
                }
            }
            text += &table.to_string();
        }
        let old_proxies = all_proxy_pids(&self.bed);
        apply(&self.bed, &text);
        wait_until_proxies_are_replaced(&self.bed, &old_proxies);
        wait_for("the health checks", CLUSTER_STATE_WAIT_TIMEOUT, || {
            let status = self.bed.cluster.status("lb1").map_err(|error| error.to_string())?;
            let unknown =
                status.services.iter().find(|s| s.backends.iter().any(|backend| backend.health == "unknown"));
            unknown.map_or(Ok(()), |service| Err(format!("{service:?}")))
        })
        .unwrap();
    }

    fn compare(&self, case: &Case, report: &Value, probe: &Probe, totals: &mut Totals) -> Result<(), String> {
        let codes = difference_codes(report, |_| true);
        let ask_haproxy = || self.send(self.address_of("be2"), case, probe);
        let ask_komainu = || self.send(vip(0), case, probe);
        let (mut before, mut after) = (ask_haproxy(), ask_komainu());
        // One late health check takes a backend away from either proxy for a second, so a failure to serve is
        // repeated. A request that gets through Komainu must be right at once.
        let code = wait_for("the same response", SETTLING_TIMEOUT, || {
            if let Some(code) = explain(probe, &codes, &before, &after) {
                return Ok(code);
            }
            let difference = format!("{probe:?}: {before:?} became {after:?}");
            if is_failure_to_serve(&before) {
                before = ask_haproxy();
            }
            if is_failure_to_serve(&after) {
                after = ask_komainu();
            }
            Err(difference)
        })
        .map_err(|error| format!("{error:#}"))?;
        totals.requests += 1;
        totals.denied += usize::from(before.backend.is_none());
        *totals.explained.entry(code).or_default() += 1;
        Ok(())
    }

    /// Returns the status and the backend of the response.
    fn send(&self, address: IpAddr, case: &Case, probe: &Probe) -> Response {
        let target = SocketAddr::new(address, case.port);
        if !probe.is_tls {
            let Response { status, backend, .. } = send(target, &probe.request).unwrap_or_default();
            return Response { status, backend, ..Response::default() };
        }
        let (mut hello, mut reply) = (Vec::new(), String::new());
        let config = tls::trusting(&self.authority.certificate_pem());
        tls::client_connection(&config, &probe.request.host).write_tls(&mut hello).unwrap();
        if let Some(mut stream) = connect(target, probe.request.source) {
            // A proxy that rejects the connection may reset it at any time.
            let _ = stream.write_all(&hello).and_then(|()| stream.read_to_string(&mut reply));
        }
        Response { backend: reply.parse().ok(), ..Response::default() }
    }
}

fn is_failure_to_serve(response: &Response) -> bool {
    matches!(response.status, 0 | 503) && response.backend.is_none()
}

/// Returns "equal", or the code in the report that explains the difference.
fn explain(probe: &Probe, codes: &[&str], before: &Response, after: &Response) -> Option<&'static str> {
    if before == after {
        return Some("equal");
    }
    let Probe { is_tls, has_odd_host, has_odd_path, matches_in_part, .. } = *probe;
    let is_refused = after.backend.is_none();
    // Another spelling may lead from one backend to another, but never past a denial. Status 503 is no
    // denial if the backend is down.
    let is_respelled = (before.backend.is_some() || before.status == 503)
        && (after.backend.is_some() || after.status == 503);
    let explanations = [
        ("rejection", before.backend.is_none() && is_refused && (before.status == 0 || after.status == 403)),
        ("no_route", before.backend.is_none() && after.status == 404),
        (
            "routing_guard",
            after.status == 403 && (before.status == 503 || has_odd_host || has_odd_path || matches_in_part),
        ),
        ("path_matching", has_odd_path && (is_refused || is_respelled)),
        ("host_matching", has_odd_host && (is_refused || is_respelled)),
        ("partial_host", (matches_in_part || is_tls) && is_refused),
        ("header_matching", matches_in_part && is_refused),
    ];
    let is_unrouted = before.status == 503 && after.backend.is_some() && codes.contains(&"no_route");
    let applies = |(code, applies): &(&str, bool)| *applies && codes.contains(code);
    let explanation = explanations.into_iter().find(applies).map(|(code, _)| code);
    match before.backend.is_none() && !is_refused {
        true => explanation.filter(|_| !is_unrouted).map(|_| "another spelling avoids a dead backend"),
        false => explanation,
    }
}

fn start_haproxy(bed: &TestBed, host: &str, text: &str) -> Process {
    let file = |suffix: &str| bed.cluster.lab.dir().join(format!("{host}-haproxy.{suffix}"));
    fs::write(file("cfg"), text).unwrap();
    let mut command = Command::new("haproxy");
    command.args(["-db", "-n", "100", "-f"]).arg(file("cfg"));
    bed.host(host).start_process("haproxy", command, &file("log")).unwrap()
}

/// Starts a backend on `be1` that replies to the first data of a connection with its port.
fn start_raw_backend(bed: &TestBed, port: u16) {
    let reply = move |connection: &mut Connection| match connection.read(&mut [0; 4096])? {
        0 => Ok(()),
        _ => connection.send(&port.to_string()),
    };
    bed.serve("be1", port, Behaviour::tcp(reply));
}
