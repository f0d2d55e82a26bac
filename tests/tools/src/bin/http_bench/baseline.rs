//! Compares the proxy's request rate with that of another build, also while every request fails.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use komainu_lab::Process;
use komainu_tests::{RESPONSE_TIMEOUT, TestBed};
use nix::sys::signal::Signal;

use crate::speed::{self, Client, FAILURE_HEADER, SITE_HOST_NAME};

/// The speed of a shared machine changes within seconds, by more than two builds differ. Short turns affect
/// both builds alike. This duration is no multiple of a daemon's timers.
const TURN: Duration = Duration::from_millis(93);

/// Runs a cluster of the binary under test beside a cluster of `baseline`, and loads them in turn.
pub fn run_baseline_bench(baseline: &str, rounds: usize, seconds: usize) -> Result<()> {
    let (own, _own_backend) = speed::start_cluster(None);
    let (other, _other_backend) = speed::start_cluster(Some(baseline));
    for (name, header) in [("served", None), ("failing", Some(format!("{FAILURE_HEADER}: 1")))] {
        let mut ratios: Vec<f64> = Vec::new();
        for _ in 0..rounds {
            ratios.push(measure_ratio(&own, &other, header.as_deref(), seconds)?);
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
fn measure_ratio(own: &TestBed, other: &TestBed, header: Option<&str>, seconds: usize) -> Result<f64> {
    let mut own = PausedLoad::start(own, header, 2 * seconds)?;
    let mut other = PausedLoad::start(other, header, 2 * seconds)?;
    let deadline = Instant::now() + Duration::from_secs(2 * seconds as u64) + RESPONSE_TIMEOUT;
    while own.is_running() || other.is_running() {
        ensure!(Instant::now() < deadline, "wrk did not exit in time");
        own.take_turn();
        other.take_turn();
    }
    Ok(own.request_rate()? / other.request_rate()?)
}

/// A load generator that runs only in its turns.
struct PausedLoad<'a> {
    client: Client<'a>,
    wrk: Process,
    active_time: Duration,
}

impl<'a> PausedLoad<'a> {
    fn start(bed: &'a TestBed, header: Option<&str>, seconds: usize) -> Result<PausedLoad<'a>> {
        let mut client = Client::for_site(bed.client(), SITE_HOST_NAME);
        client.request_headers.extend(header.map(str::to_owned));
        let log = bed.cluster.lab.dir().join("wrk.log");
        fs::write(&log, "")?;
        let wrk = client.host.start_process("wrk", speed::wrk_command(&client, seconds), &log)?;
        wrk.signal(Signal::SIGSTOP);
        Ok(PausedLoad { client, wrk, active_time: Duration::ZERO })
    }

    fn is_running(&self) -> bool {
        self.wrk.try_wait().is_none()
    }

    fn take_turn(&mut self) {
        let start = Instant::now();
        self.wrk.signal(Signal::SIGCONT);
        self.wrk.wait(TURN);
        self.wrk.signal(Signal::SIGSTOP);
        self.active_time += start.elapsed();
    }

    /// Returns the requests per second of its turns. The rate that `wrk` prints includes the pauses.
    fn request_rate(&self) -> Result<f64> {
        let text = fs::read_to_string(self.wrk.log_path())?;
        speed::parse_wrk_output(&self.client, &text)?;
        let summary = text.lines().find_map(|line| line.split_once(" requests in "));
        let (requests, _) = summary.with_context(|| format!("wrk: {text}"))?;
        Ok(requests.trim().parse::<f64>()? / self.active_time.as_secs_f64())
    }
}
