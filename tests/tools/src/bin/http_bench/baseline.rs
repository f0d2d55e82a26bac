//! Compares the proxy's request rate with that of another build, also while every request fails.

use std::net::SocketAddr;

use anyhow::Result;
use komainu_lab::cluster::ClusterConfigBuilder;
use komainu_lab::cluster::document::Service;
use komainu_lab::topology::SERVICE_SEGMENT;
use komainu_lab::{Lab, Process, standard};
use komainu_tests::{TestBed, http_service};

use crate::backend::{FAILURE_HEADER, SERVER_PORT, start_backend};
use crate::cpu::CpuMeter;
use crate::load::{Client, wrk_command};
use crate::turns::{self, PausedLoad};

const SITE_HOST_NAME: &str = "shop.example";

/// Runs a cluster of the binary under test beside a cluster of `baseline`, and loads them in turn.
pub fn run_baseline_bench(baseline: &str, rounds: usize, seconds: usize) -> Result<()> {
    let (own, _own_backend) = start_cluster(None);
    let (other, _other_backend) = start_cluster(Some(baseline));
    for (name, must_fail) in [("served", false), ("failing", true)] {
        let mut ratios: Vec<f64> = Vec::new();
        for _ in 0..rounds {
            ratios.push(measure_ratio(&own, &other, must_fail, seconds)?);
        }
        ratios.sort_by(f64::total_cmp);
        println!(
            "{name}: {:.3} of the baseline's request rate; all rounds: {ratios:.3?}",
            ratios[rounds / 2]
        );
    }
    Ok(())
}

/// Loads each cluster for `seconds` in total, and returns the ratio of their request rates.
fn measure_ratio(own: &TestBed, other: &TestBed, must_fail: bool, seconds: usize) -> Result<f64> {
    let start = |bed: &TestBed| {
        let mut client = Client::for_site(bed.client(), SITE_HOST_NAME);
        client.request_headers.extend(must_fail.then(|| format!("{FAILURE_HEADER}: 1")));
        PausedLoad::start(&bed.cluster.lab, wrk_command(&client, 2 * seconds), CpuMeter::default())
    };
    let mut loads = [start(own)?, start(other)?];
    turns::run_in_turns(&mut loads, 2 * seconds)?;
    let [own, other] = loads;
    Ok(own.result(must_fail)?.rate() / other.result(must_fail)?.rate())
}

/// Starts a cluster with one site, and its backend. `binary` replaces the binary under test.
fn start_cluster(binary: Option<&str>) -> (TestBed, Process) {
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
    // Stop the test's VIP monitor, which inspects every frame.
    bed.stop_vip_monitor();
    (bed, server.unwrap())
}
