//! Compares HTTPS through Komainu's VIP with a standalone HAProxy. Clients reach the standalone
//! HAProxy either directly or through a plain DNAT rule.
//!
//! Three labs with the same topology run side by side, and `wrk` and `ab` load them in turn. The
//! first runs a Komainu cluster. In the other two, the VIP is a local address of the host, and
//! HAProxy listens on it with the same configuration that Komainu generated in the first lab. In
//! the third lab, clients connect to another address, which nftables translates to the VIP.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use komainu_lab::cluster::ClusterConfigBuilder;
use komainu_lab::cluster::document::Service;
use komainu_lab::topology::SERVICE_SEGMENT;
use komainu_lab::{Host, Lab, Process, StandardTopology, standard};
use komainu_tests::nftables::load_nftables_rules;
use komainu_tests::{TestBed, http_service, vip};

use crate::proxy_config::copy_proxy_config;

pub const SITE_HOST_NAME: &str = "shop.example";
/// The backend answers a request that has this header with the status 500.
pub const FAILURE_HEADER: &str = "x-fail";
pub const SERVER_PORT: u16 = 9000;
/// Size of a response body in bytes.
const BODY_LENGTH: usize = 1000;
/// Number of concurrent connections.
const CONCURRENT_CONNECTIONS: &str = "32";
/// Requests per second, and median latency in milliseconds.
pub type RateAndLatency = (f64, f64);
pub type LoadGenerator = fn(&Client<'_>, usize) -> Result<RateAndLatency>;
pub const LOAD_GENERATORS: [(&str, LoadGenerator); 2] =
    [("keep-alive", measure_keep_alive), ("new connections", measure_new_connections)];
/// The address that clients connect to in the DNAT lab.
const DNAT_ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 99);

/// A client host, with the address and headers of its requests.
pub struct Client<'a> {
    pub host: &'a Host,
    pub target_address: IpAddr,
    /// `https`, or `http` for a listener without TLS. Both use port 443.
    pub scheme: &'static str,
    /// Request header lines.
    pub request_headers: Vec<String>,
}

impl<'a> Client<'a> {
    /// Returns a client that requests `site` from the VIP.
    pub fn for_site(host: &'a Host, site: &str) -> Client<'a> {
        Client {
            host,
            target_address: vip(0),
            scheme: "https",
            request_headers: vec![format!("Host: {site}")],
        }
    }

    fn command_arguments(&self) -> Vec<String> {
        let head = self.request_headers.iter().flat_map(|line| ["-H".to_owned(), line.clone()]);
        head.chain([format!("{}://{}:443/", self.scheme, self.target_address)]).collect()
    }
}

/// Starts a cluster with one site, and its backend. `binary` replaces the binary under test.
pub fn start_cluster(binary: Option<&str>) -> (TestBed, Process) {
    let mut server = None;
    let prepare = |bed: &mut TestBed| {
        binary.inspect(|path| bed.cluster.set_binary(path.into()));
        server = Some(start_backend(&bed.cluster.lab).unwrap());
    };
    let document = |lab: &Lab| {
        let at = SocketAddr::new(lab.host("be1").ipv4_address(SERVICE_SEGMENT), SERVER_PORT);
        let shop = Service {
            backends: vec![("be1".to_owned(), at)],
            health_toml: "type = \"tcp\"".to_owned(),
            ..http_service::https_service(lab, "shop", 0, "hosts = [\"shop.example\"]")
        };
        ClusterConfigBuilder::default().with_group(standard::web_group(lab)).with_service(shop)
    };
    let (mut bed, _) = http_service::start_cluster(&[SITE_HOST_NAME], prepare, document);
    // Stop the test's VIP monitor, which inspects every frame. The standalone HAProxy setups have
    // no such monitor, so it would distort the comparison.
    bed.stop_vip_monitor();
    (bed, server.unwrap())
}

/// Runs the keep-alive and new-connection benchmarks in `rounds` alternating rounds of `seconds`
/// each, and prints the results.
pub fn run_http_bench(rounds: usize, seconds: usize) -> Result<()> {
    let (bed, _server) = start_cluster(None);
    let owner = bed.wait_for_owner();

    let proxy = *http_service::proxy_pids(&bed, &owner).first().context("the owner has no proxy")?;
    let alone = StandaloneHaproxy::start(proxy)?;
    let behind = StandaloneHaproxy::start(proxy)?;
    behind.lab.host("lb1").add_address(SERVICE_SEGMENT, DNAT_ADDRESS.into(), 32)?;
    load_nftables_rules(
        behind.lab.host("lb1"),
        &format!(
            "add table ip bench\n\
             add chain ip bench pre {{ type nat hook prerouting priority dstnat; }}\n\
             add rule ip bench pre ip daddr {DNAT_ADDRESS} tcp dport 443 dnat to {}\n",
            vip(0)
        ),
    )?;
    let clients = [
        ("through the VIP", Client::for_site(bed.client(), SITE_HOST_NAME)),
        ("HAProxy alone", Client::for_site(alone.lab.host("client"), SITE_HOST_NAME)),
        (
            "HAProxy behind DNAT",
            Client {
                target_address: DNAT_ADDRESS.into(),
                ..Client::for_site(behind.lab.host("client"), SITE_HOST_NAME)
            },
        ),
    ];

    println!(
        "HTTPS, {BODY_LENGTH} bytes, {CONCURRENT_CONNECTIONS} concurrent connections; medians of {rounds} \
         alternating rounds of {seconds} s"
    );
    for (name, load) in LOAD_GENERATORS {
        benchmark_and_compare_clients(name, load, &clients, rounds, seconds)?;
    }
    Ok(())
}

/// Runs the load generator from each of `clients` in turn. The second client is the baseline.
/// Prints each client's median result and its median ratio to the baseline.
pub fn benchmark_and_compare_clients(
    name: &str,
    load: LoadGenerator,
    clients: &[(&str, Client<'_>)],
    rounds: usize,
    seconds: usize,
) -> Result<()> {
    let mut rates: Vec<Vec<RateAndLatency>> = vec![Vec::new(); clients.len()];
    let mut order: Vec<usize> = (0..clients.len()).collect();
    for _ in 0..rounds {
        for &index in &order {
            let (who, client) = &clients[index];
            rates[index].push(load(client, seconds).context((*who).to_owned())?);
        }
        // No client may gain from always being first or last.
        order.reverse();
    }
    for ((who, _), own) in clients.iter().zip(&rates) {
        let ratios = own.iter().zip(&rates[1]).map(|(own, beside)| (own.0 / beside.0, own.1 / beside.1));
        let ((rate, latency), (faster, later)) =
            (median_rate_and_latency(own), median_rate_and_latency(&ratios.collect::<Vec<_>>()));
        println!("{name}, {who}: {rate:.0} requests/s, {latency:.2} ms; ratios {faster:.2} and {later:.2}");
    }
    Ok(())
}

/// A lab with a standalone HAProxy on a host that has the VIP as a local address.
pub struct StandaloneHaproxy {
    _processes: [Process; 2],
    pub lab: Lab,
}

impl StandaloneHaproxy {
    /// Starts HAProxy with a copy of the configuration of the process `proxy`.
    pub fn start(proxy: i32) -> Result<StandaloneHaproxy> {
        let lab = Lab::build(&StandardTopology::default().into())?;
        let server = start_backend(&lab)?;
        let machine = lab.host("lb1");
        machine.add_address(SERVICE_SEGMENT, vip(0), 32)?;
        let mut haproxy = Command::new("/usr/sbin/haproxy");
        haproxy.args(["-db", "-f"]).arg(copy_proxy_config(proxy, lab.dir())?);
        let haproxy = machine.start_process("haproxy", haproxy, &lab.dir().join("haproxy.log"))?;
        Ok(StandaloneHaproxy { _processes: [server, haproxy], lab })
    }
}

/// Starts a backend that uses as little CPU time as possible: HAProxy with a fixed response.
pub fn start_backend(lab: &Lab) -> Result<Process> {
    let host = lab.host("be1");
    let config = format!(
        "defaults\n  mode http\n  timeout client 60s\nfrontend a\n  bind {}:{SERVER_PORT}\n  \
         http-request return status 500 if {{ req.hdr({FAILURE_HEADER}) -m found }}\n  \
         http-request return status 200 content-type text/plain string {}\n",
        host.ipv4_address(SERVICE_SEGMENT),
        "x".repeat(BODY_LENGTH)
    );
    let file = lab.dir().join("server.cfg");
    fs::write(&file, config)?;
    let mut haproxy = Command::new("/usr/sbin/haproxy");
    haproxy.args(["-db", "-f"]).arg(file);
    Ok(host.start_process("server", haproxy, &lab.dir().join("server.log"))?)
}

/// Measures requests on keep-alive connections.
pub fn measure_keep_alive(client: &Client<'_>, seconds: usize) -> Result<RateAndLatency> {
    let text = run_load_generator(client.host, &mut wrk_command(client, seconds))?;
    parse_wrk_output(client, &text)
}

/// Returns the command that sends requests on keep-alive connections.
pub fn wrk_command(client: &Client<'_>, seconds: usize) -> Command {
    let mut wrk = Command::new("wrk");
    wrk.args(["-t1", "-c", CONCURRENT_CONNECTIONS, "-d", &format!("{seconds}s"), "--latency"]);
    wrk.args(client.command_arguments());
    wrk
}

/// Returns the result of [`wrk_command`], or an error if the client got unexpected responses.
pub fn parse_wrk_output(client: &Client<'_>, text: &str) -> Result<RateAndLatency> {
    let must_fail = client.request_headers.iter().any(|line| line.starts_with(FAILURE_HEADER));
    ensure!(text.contains("Non-2xx") == must_fail, "wrk: {text}");
    let latency = word_after_label(text, "50%").and_then(parse_duration_ms);
    let rate = word_after_label(text, "Requests/sec:").and_then(|v| v.parse().ok());
    rate.zip(latency).with_context(|| text.to_owned())
}

/// Measures requests with a new connection for each.
fn measure_new_connections(client: &Client<'_>, seconds: usize) -> Result<RateAndLatency> {
    let mut ab = Command::new("ab");
    ab.args(["-q", "-c", CONCURRENT_CONNECTIONS, "-t", &seconds.to_string(), "-n", "1000000"]);
    let text = run_load_generator(client.host, ab.args(client.command_arguments()))?;
    ensure!(
        word_after_label(&text, "Failed requests:") == Some("0") && !text.contains("Non-2xx"),
        "ab: {text}"
    );
    let number = |name| word_after_label(&text, name)?.parse::<f64>().ok();
    number("Requests per second:").zip(number("50%")).with_context(|| text.clone())
}

fn run_load_generator(client: &Host, command: &mut Command) -> Result<String> {
    let output = client
        .run_in_namespace(|| command.output())
        .context("failed to run the load generator: install it with \"deploy/setup.sh bench\"")?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Returns the first word after `name` in the first line that starts with `name`.
fn word_after_label<'t>(text: &'t str, name: &str) -> Option<&'t str> {
    text.lines().find_map(|line| line.trim().strip_prefix(name))?.split_whitespace().next()
}

/// Parses a `wrk` duration such as `845.00us`, `1.23ms` or `1.20s` into milliseconds.
fn parse_duration_ms(text: &str) -> Option<f64> {
    let units = [("us", 0.001), ("ms", 1.0), ("s", 1000.0)];
    units.iter().find_map(|(unit, factor)| Some(text.strip_suffix(unit)?.parse::<f64>().ok()? * factor))
}

fn median_rate_and_latency(rates: &[RateAndLatency]) -> RateAndLatency {
    let median = |of: fn(&RateAndLatency) -> f64| {
        let mut values: Vec<f64> = rates.iter().map(of).collect();
        values.sort_by(f64::total_cmp);
        values[values.len() / 2]
    };
    (median(|rate| rate.0), median(|rate| rate.1))
}
