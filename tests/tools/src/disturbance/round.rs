//! Runs one round of a disturbance, and takes its measurements.

use std::fmt::Write as _;
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result};
use komainu_lab::vip_monitor::{SplitBrainPeriod, VipMonitor};

use super::case::Fault;
use super::connections::{BrokenConnection, Connections};
use super::evidence::LogPositions;
use super::fault::{self, FaultPeriod};
use super::hooks;
use super::new_connections::NewConnections;
use super::service::{Group, Service};
use super::site::Site;

/// A connection is broken if it makes no progress for this long after a fault. The same limit applies
/// to new connections.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(10);
/// The time for which the connections are open before the fault, so that the standby knows them.
const WARM_UP: Duration = Duration::from_millis(300);
/// A round lasts at least this long after the start of a fault, so that the failover delay and VRRP's
/// timeout can expire.
const OBSERVATION_AFTER_FAULT: Duration = Duration::from_secs(4);
/// A round lasts at least this long after a repair, because a node may react late to the lost contact.
const OBSERVATION_AFTER_REPAIR: Duration = Duration::from_millis(1500);
/// The interval between new connections, which is the resolution of the measured gaps. Only the gap
/// after a power loss is worth the CPU time of a short interval.
const NEW_CONNECTION_INTERVAL: Duration = Duration::from_millis(100);
const NEW_CONNECTION_INTERVAL_IN_POWER_LOSS: Duration = Duration::from_millis(10);
/// The interval between ARP requests for the VIPs. The monitor needs two replies within 60 ms.
const VIP_PROBE_INTERVAL: Duration = Duration::from_millis(25);

/// The measurements of one round.
#[derive(Debug)]
pub(super) struct Measurements {
    pub owner: &'static str,
    pub fault_periods: Vec<FaultPeriod>,
    pub broken_connections: Vec<BrokenConnection>,
    /// One line for each hook run.
    pub hook_runs: String,
    /// The longest gap in each of [`Service::WITH_NEW_CONNECTIONS`], or `None` if the gap did not end.
    pub new_connection_gaps: [Option<Duration>; 2],
    pub split_brain_periods: Vec<SplitBrainPeriod>,
    pub recovery_error: Option<String>,
}

/// Runs one round. After a power loss, the caller must restore the owner's power.
pub(super) fn run_round(site: &mut Site, fault: Fault) -> Result<Measurements> {
    let owner = site.prepare_round().context("the site was not ready for the fault")?;
    let logs = LogPositions::mark(site.lab());
    let monitor = VipMonitor::start(site.lab(), &Group::ALL.map(Group::vip), VIP_PROBE_INTERVAL)?;
    let connections = Connections::open(site.client(), fault.longest_interruption() + PROGRESS_TIMEOUT)?;
    let is_power_loss = fault == Fault::PowerLoss;
    let interval =
        if is_power_loss { NEW_CONNECTION_INTERVAL_IN_POWER_LOSS } else { NEW_CONNECTION_INTERVAL };
    let new_connections = Service::WITH_NEW_CONNECTIONS
        .map(|service| NewConnections::start(site.client(), service.address(), interval));
    thread::sleep(WARM_UP);

    let fault_periods = fault::inject(site, fault, owner)?;
    fault_periods.iter().for_each(wait_for_late_effects);
    let recovery = if is_power_loss { Ok(()) } else { site.product.wait_until_recovered() };

    let broken_connections = connections.finish();
    let fault_start = fault_periods[0].start;
    let new_connection_gaps =
        new_connections.map(|stream| stream.longest_gap_since(fault_start, PROGRESS_TIMEOUT));
    Ok(Measurements {
        owner,
        broken_connections,
        hook_runs: logs.new_hook_runs()?,
        new_connection_gaps,
        split_brain_periods: find_split_brain(monitor, &fault_periods),
        recovery_error: recovery.err().map(|error| format!("{error:#}")),
        fault_periods,
    })
}

fn wait_for_late_effects(period: &FaultPeriod) {
    let after_fault = period.start + OBSERVATION_AFTER_FAULT;
    let after_repair = period.end.unwrap_or(period.start) + OBSERVATION_AFTER_REPAIR;
    thread::sleep(after_fault.max(after_repair).saturating_duration_since(Instant::now()));
}

fn find_split_brain(monitor: VipMonitor, fault_periods: &[FaultPeriod]) -> Vec<SplitBrainPeriod> {
    let mut log = monitor.stop();
    // The kernel of a stopped host keeps running in the lab, and the monitor sees its frames before the
    // switch drops them. A real machine would not send these frames.
    log.claims.retain(|claim| {
        !fault_periods.iter().any(|period| period.has_stopped(&claim.host, claim.received_at))
    });
    log.split_brain_periods()
}

impl Measurements {
    pub fn count_broken(&self, service: Service) -> usize {
        self.broken_connections.iter().filter(|connection| connection.service == service).count()
    }

    pub fn count_hook_runs(&self, group: Group) -> usize {
        hooks::runs_of_group(&self.hook_runs, group).count()
    }

    /// Lists the events of the round with their times in UTC, as in the nodes' logs.
    pub fn describe(&self) -> String {
        let mut text = format!("{} was the owner\n", self.owner);
        for period in &self.fault_periods {
            let repair = period.end.map(|end| format!(" and lasted {} ms", (end - period.start).as_millis()));
            let _ = writeln!(
                text,
                "the fault started at {}{}",
                time_of_day(period.start),
                repair.unwrap_or_default()
            );
        }
        for service in Service::ALL {
            text += &self.describe_broken_connections(service);
        }
        for line in self.hook_runs.lines() {
            let _ = writeln!(text, "hook: {line}");
        }
        if let Some(first) = self.split_brain_periods.first() {
            let hosts = first.hosts.join(" and ");
            let _ = writeln!(text, "{hosts} both claimed {} at {}", first.vip, time_of_day(first.started_at));
        }
        text
    }

    /// Returns one line for each reason for which connections to `service` have broken.
    fn describe_broken_connections(&self, service: Service) -> String {
        let mut broken: Vec<&BrokenConnection> =
            self.broken_connections.iter().filter(|connection| connection.service == service).collect();
        broken.sort_by_key(|connection| (&connection.reason, connection.noticed_at));
        let mut text = String::new();
        for similar in broken.chunk_by(|a, b| a.reason == b.reason) {
            let ports: Vec<String> =
                similar.iter().map(|c| format!("{:?}:{}", c.activity, c.client_port)).collect();
            let first = similar[0];
            let _ = writeln!(
                text,
                "{}: {} broke, the first at {} (+{} ms): {} [{}]",
                service.name(),
                similar.len(),
                time_of_day(first.noticed_at),
                first.noticed_at.saturating_duration_since(self.fault_periods[0].start).as_millis(),
                first.reason,
                ports.join(" "),
            );
        }
        text
    }
}

fn time_of_day(at: Instant) -> String {
    let wall_time = SystemTime::now() - at.elapsed();
    let since_epoch = wall_time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let seconds = since_epoch.as_secs();
    format!(
        "{:02}:{:02}:{:02}.{:03}",
        seconds / 3600 % 24,
        seconds / 60 % 60,
        seconds % 60,
        since_epoch.subsec_millis()
    )
}
