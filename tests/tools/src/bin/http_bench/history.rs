//! Measures the size of 13 months of generated traffic history, and the time of the console's pages on top of it.

use std::io::Write;
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime};

use anyhow::{Result, ensure};
use komainu_history::series::layout::{BACKENDS, BlockKey, SERVICES, Table};
use komainu_history::series::row::{self, Row, Rows};
use komainu_history::series::store::SeriesStore;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, ClusterConfigBuilder, wait_for};
use komainu_lab::standard::{self, BACKEND_HTTP_PORT};
use komainu_lab::topology::{SERVICE_SEGMENT, StandardTopology};
use komainu_tests::{TestBed, TestCpuDemand, vip};

const BACKENDS_PER_SERVICE: u16 = 5;
/// The rate of every backend, by day and by night.
const REQUESTS_PER_SECOND: u64 = 3;
const PASSWORD: &str = "correct-horse-battery";
/// The pause before a request, so that it finds no cached status.
const REQUEST_PAUSE: Duration = Duration::from_secs(1);
const PAGES: [&str; 9] = [
    "/",
    "/services",
    "/machines",
    "/service?service=site-9",
    "/report",
    "/report?hours=720",
    "/report?hours=9528",
    "/report?service=site-9&hours=336",
    "/report?service=site-9&hours=9528",
];

/// Returns a row whose response times have a log-normal distribution, with a median of 50 ms and a p95 of 260 ms.
fn generate_row(requests: u64) -> Row {
    let mut row = Row {
        connections: requests,
        bytes: requests * 30_000,
        errors: requests / 1000,
        open_seconds: requests / 12,
        ..Row::default()
    };
    let mut remainder: f64 = 0.5;
    for step in -50..=50 {
        let deviation = f64::from(step) / 10.0;
        remainder +=
            requests as f64 * (-deviation * deviation / 2.0).exp() / std::f64::consts::TAU.sqrt() / 10.0;
        if remainder >= 1.0 {
            row.response_times.record((50_000.0 * deviation.exp()) as u64, remainder as u64);
            remainder = remainder.fract();
        }
    }
    row.reset_peak(0);
    row
}

/// Returns the block of the owner and that of the standby.
fn generate_blocks(table: Table, services: u16) -> [Vec<u8>; 2] {
    let requests = REQUESTS_PER_SECOND * table.interval_ms() / 1000;
    let mut owner = Rows::new();
    let mut standby = Rows::new();
    for name in (0..services).map(|number| format!("site-{number}")) {
        if SERVICES.contains(&table) {
            owner.insert(name.clone(), generate_row(requests * u64::from(BACKENDS_PER_SERVICE)));
            standby.insert(name, Row::default());
        } else {
            owner.extend(
                (0..BACKENDS_PER_SERVICE)
                    .map(|number| (format!("{name}/app{number}"), generate_row(requests))),
            );
        }
    }
    [owner, standby].map(|rows| row::encode_block(&rows, 0))
}

/// Fills every table, and returns the size in bytes.
fn generate_history(data_dir: &Path, services: u16, now_ms: u64) -> u64 {
    let mut store = SeriesStore::open(data_dir);
    for table in SERVICES.into_iter().chain(BACKENDS) {
        for (origin, payload) in (1..).zip(generate_blocks(table, services)) {
            for start_ms in (store.kept_since_ms(table, now_ms)..now_ms - table.interval_ms())
                .step_by(table.interval_ms() as usize)
            {
                store.write(BlockKey { table, origin, start_ms }, table.interval_ms(), payload.clone());
            }
        }
    }
    store.total_bytes()
}

fn start_site(services: u16) -> Result<(TestBed, u64)> {
    let mut bed = TestBed::new_stopped(TestCpuDemand::Exclusive, StandardTopology::default());
    let now_ms = SystemTime::UNIX_EPOCH.elapsed()?.as_millis() as u64;
    let [bytes, _] =
        ["lb1", "lb2"].map(|node| generate_history(bed.cluster.data_dir_path(node), services, now_ms));
    nix::unistd::sync();
    bed.cluster.append_node_config("lb1", &format!("[console]\nlisten = \"{}\"\n", console_address(&bed)))?;
    bed.form_cluster(|lab| {
        let mut config = ClusterConfigBuilder::default().with_group(standard::web_group(lab));
        for number in 0..services {
            let mut service = standard::standard_service(
                lab,
                &format!("site-{number}"),
                vip(0),
                80,
                "tcp",
                "http",
                BACKEND_HTTP_PORT,
            );
            let machine = service.backends[usize::from(number % 3)].1.ip();
            service.backends = (0..BACKENDS_PER_SERVICE)
                .map(|i| (format!("app{i}"), (machine, BACKEND_HTTP_PORT + i).into()))
                .collect();
            service.health_toml = "type = \"none\"".to_owned();
            service.extra_toml = format!("[service.http]\nhosts = [\"site-{number}.example\"]");
            config = config.with_service(service);
        }
        config
    });
    let socket = format!("unix:{}", bed.cluster.admin_socket_path("lb1").display());
    let mut command = Command::new(bed.cluster.binary());
    let mut child = command
        .args(["user", "add", "admin", "--role", "admin", "--node", &socket])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .spawn()?;
    writeln!(child.stdin.take().unwrap(), "{PASSWORD}")?;
    ensure!(child.wait()?.success(), "failed to add a user");
    request(&bed, "/login", &["--data", &format!("name=admin&password={PASSWORD}")])?;
    wait_for("the history to be loaded", CLUSTER_STATE_WAIT_TIMEOUT, || {
        request(&bed, "/report", &[]).map_err(|error| error.to_string())
    })?;
    Ok((bed, bytes))
}

fn console_address(bed: &TestBed) -> SocketAddr {
    SocketAddr::new(bed.host("lb1").ipv4_address(SERVICE_SEGMENT), 7803)
}

/// Returns a page and its time in ms, which includes the TLS handshake.
fn request(bed: &TestBed, path: &str, options: &[&str]) -> Result<(String, f64)> {
    let mut curl = Command::new("curl");
    curl.current_dir(bed.cluster.lab.dir()).args([
        "-fksS",
        "--noproxy",
        "*",
        "-bcookies",
        "-ccookies",
        "-w%{stderr}%{time_total}",
    ]);
    curl.args(options).arg(format!("https://{}{path}", console_address(bed)));
    let output = bed.client().run_in_namespace(|| curl.output())?;
    let report = String::from_utf8(output.stderr)?;
    ensure!(output.status.success(), "{path}: {report}");
    Ok((String::from_utf8(output.stdout)?, report.parse::<f64>()? * 1000.0))
}

/// Prints the results for 60 and for 600 services.
pub fn run_history_bench(rounds: usize) -> Result<()> {
    for services in [60, 600] {
        let (bed, bytes) = start_site(services)?;
        println!(
            "{services} services with {} backends: {} MB before the size limit",
            services * BACKENDS_PER_SERVICE,
            bytes / 1_000_000
        );
        for path in PAGES {
            let mut times: Vec<f64> = Vec::new();
            for _ in 0..rounds {
                std::thread::sleep(REQUEST_PAUSE);
                let (page, time_ms) = request(&bed, path, &[])?;
                ensure!(page.contains("site-") && !page.contains("No figures"), "{path} lacks the history");
                times.push(time_ms);
            }
            times.sort_by(f64::total_cmp);
            println!("  {path:36} median {:.0} ms, slowest {:.0} ms", times[rounds / 2], times[rounds - 1]);
        }
    }
    Ok(())
}
