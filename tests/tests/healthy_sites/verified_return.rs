//! A backend of a healthy site must pass `backend enable --verify`, whatever the site's quirks are.

use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use komainu_lab::cluster::Cluster;

use crate::komainu;
use crate::model::Site;
use crate::network::{BALANCER_HOST, backend_host};
use crate::run::Run;
use crate::survey::Attempt;

pub const DEFAULT_SITE_COUNT: u64 = 50;
/// This covers the default time limit of a verification.
const VERDICT_TIMEOUT: Duration = Duration::from_secs(150);

/// Drains a backend, enables it as the traffic begins, and sends traffic until the verdict.
pub fn attempt(site: &Site, service_toml: &str) -> Result<Attempt> {
    let (lab, mut run) = Run::prepare(site)?;
    let cluster = komainu::start(lab, site, service_toml)?;
    run.place_users(&cluster.lab).with_context(|| cluster.log_tails())?;
    // Quirks affect the first backend or all of them. A backend that stops for good must not pass.
    let backend = format!("site/{}", backend_host(site.withdraws_first_backend().into()));
    cluster.cli_expect_success(BALANCER_HOST, &["backend", "drain", &backend])?;

    let mut verdict = verify(&cluster, &mut run, &backend, true)?;
    // Clients of that backend alone got errors, so a bad verdict is true. It must not outlast the pause.
    let has_failed_clients = site.first_backend_exceeds_response_timeout() && !site.withdraws_first_backend();
    if has_failed_clients && verdict.report.contains("verdict: bad") {
        verdict = verify(&cluster, &mut run, &backend, false)?;
    }
    let miss = (!verdict.is_good).then(|| ("the verdict".to_owned(), format!("{backend} did not pass")));
    Ok(Attempt { misses: miss.into_iter().collect(), report: verdict.report })
}

struct Verdict {
    is_good: bool,
    report: String,
}

/// Only the first verification starts the quirks that are limited in time.
fn verify(cluster: &Cluster, run: &mut Run, backend: &str, is_first: bool) -> Result<Verdict> {
    let mut command = Command::new(cluster.binary());
    command.args(["backend", "enable", backend, "--verify", "--node"]);
    command.arg(format!("unix:{}", cluster.admin_socket_path(BALANCER_HOST).display()));
    let name = if is_first { "verification" } else { "second-verification" };
    let log_path = cluster.lab.dir().join(format!("{name}.log"));
    let verification = cluster.lab.host(BALANCER_HOST).start_process(name, command, &log_path)?;
    let started = Instant::now();
    if is_first {
        run.send_traffic()?;
    }
    let status = loop {
        if let Some(status) = verification.try_wait() {
            break status;
        }
        ensure!(started.elapsed() < VERDICT_TIMEOUT, "timed out waiting for the verdict");
        run.send_more_traffic()?;
    };
    let report = fs::read_to_string(log_path)?;
    Ok(Verdict { is_good: status.success() && report.contains("verdict: good"), report })
}
