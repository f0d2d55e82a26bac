//! Judges the rounds of a disturbance.

use std::io::ErrorKind;
use std::time::{Duration, Instant};

use komainu_lab::vip_monitor::SplitBrainPeriod;

use super::case::{Disturbance, Requirement};
use super::connections::BrokenConnection;
use super::fault::FaultPeriod;
use super::round::Measurements;
use super::service::{Group, Service};
use super::site::SiteKind;

/// The manual promises that the standby leaves the floating IP and the proxied connections alone for this long.
const WAIT_FOR_OWNER: Duration = Duration::from_secs(3);
/// The standby's wait begins with the owner's last heartbeat, which can precede the fault by this much.
const MAX_HEARTBEAT_AGE: Duration = Duration::from_millis(100);
/// After the repair, one of two owners must yield within this time.
const TIME_TO_YIELD: Duration = Duration::from_secs(1);

/// The results of one disturbance on one kind of site.
pub(super) struct CaseResult<'a> {
    pub disturbance: Disturbance,
    pub site: &'a SiteKind,
    pub rounds: Vec<Measurements>,
    /// The number of rounds that have violated a requirement or could not be measured.
    pub failed_rounds: usize,
}

impl CaseResult<'_> {
    /// Returns why the case has failed, or `None` if it has passed. `all` provides keepalived's results.
    pub fn failure(&self, all: &[CaseResult<'_>]) -> Option<String> {
        if self.failed_rounds > 0 {
            return Some(format!("failed rounds: {}", self.failed_rounds));
        }
        if self.disturbance.requirement == Requirement::ResetAfterWait {
            return None;
        }
        let baseline =
            all.iter().find(|other| other.site.is_keepalived() && other.disturbance == self.disturbance)?;
        let limit = baseline.mean_broken()?;
        let broken = self.mean_broken()?;
        (broken > limit).then(|| format!("{broken:.1} broken per round, but {limit:.1} with keepalived"))
    }

    fn mean_broken(&self) -> Option<f64> {
        let total: usize = self.rounds.iter().map(|round| round.broken_connections.len()).sum();
        (!self.rounds.is_empty()).then(|| total as f64 / self.rounds.len() as f64)
    }
}

/// Returns the requirements that one round has violated. keepalived only has to recover.
pub(super) fn find_violations(
    site: &SiteKind,
    requirement: Requirement,
    round: &Measurements,
) -> Vec<String> {
    let mut violations: Vec<String> = round.recovery_error.iter().cloned().collect();
    if round.new_connection_gaps.contains(&None) {
        violations.push("new connections were not served after the fault".to_owned());
    }
    if site.is_keepalived() {
        return violations;
    }
    let may_take_floating_ip: bool = requirement == Requirement::UnnoticedExceptInPair && !site.has_witness();
    let is_allowed = |period: &SplitBrainPeriod| {
        may_take_floating_ip && is_floating_ip_in_cut(period, &round.fault_periods[0])
    };
    if !round.split_brain_periods.iter().all(is_allowed) {
        violations.push("a VIP had two owners".to_owned());
    }
    let mut broken = round.broken_connections.len();
    let groups_without_hook_runs: &[Group] = match requirement {
        Requirement::NoWorseThanKeepalived => return violations,
        Requirement::ResetAfterWait => {
            let is_expected = |c: &&BrokenConnection| is_reset_after_wait(c, &round.fault_periods[0]);
            broken -= round.broken_connections.iter().filter(is_expected).count();
            &[]
        }
        Requirement::Harmless => &[Group::Floating],
        Requirement::UnnoticedExceptInPair if may_take_floating_ip => {
            broken -= round.count_broken(Service::Floating);
            &[Group::Web]
        }
        Requirement::Unnoticed | Requirement::UnnoticedExceptInPair => &Group::ALL,
    };
    if broken > 0 {
        violations.push(format!("{broken} connections broke"));
    }
    for group in groups_without_hook_runs.iter().filter(|group| round.count_hook_runs(**group) > 0) {
        violations.push(format!("the group {} ran a hook", group.name()));
    }
    violations
}

/// Returns whether a connection that cannot move to the standby was reset, and only at the end of the standby's wait.
fn is_reset_after_wait(connection: &BrokenConnection, stall: &FaultPeriod) -> bool {
    let earliest: Instant = stall.start + WAIT_FOR_OWNER - MAX_HEARTBEAT_AGE;
    let is_reset: bool = connection.error_kind == ErrorKind::ConnectionReset;
    connection.service != Service::Nat && is_reset && connection.noticed_at >= earliest
}

/// Returns whether the two owners had the floating IP, and only from the end of the standby's wait until the repair.
fn is_floating_ip_in_cut(period: &SplitBrainPeriod, cut: &FaultPeriod) -> bool {
    let earliest: Instant = cut.start + WAIT_FOR_OWNER;
    let latest: Instant = cut.end.unwrap_or(cut.start) + TIME_TO_YIELD;
    period.vip == Group::Floating.vip() && period.started_at >= earliest && period.ended_at <= latest
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disturbance::connections::Activity;

    #[test]
    fn long_stall_may_only_reset_connections_outside_nat_and_only_after_the_wait() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let stall = FaultPeriod { start, end: Some(at(5000)), stopped_hosts: Vec::new() };
        let is_allowed = |service, error_kind, ms| {
            let connection = BrokenConnection {
                service,
                activity: Activity::Requests,
                client_port: 40000,
                noticed_at: at(ms),
                error_kind,
                reason: String::new(),
            };
            is_reset_after_wait(&connection, &stall)
        };
        assert!(is_allowed(Service::Http, ErrorKind::ConnectionReset, 3000));
        assert!(is_allowed(Service::Floating, ErrorKind::ConnectionReset, 3400));
        assert!(!is_allowed(Service::Nat, ErrorKind::ConnectionReset, 3400));
        assert!(!is_allowed(Service::Tcp, ErrorKind::ConnectionReset, 2800));
        assert!(!is_allowed(Service::Tcp, ErrorKind::TimedOut, 15_000));
    }

    #[test]
    fn only_the_floating_ip_may_have_two_owners_and_only_between_the_wait_and_the_repair() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let cut = FaultPeriod { start, end: Some(at(5000)), stopped_hosts: Vec::new() };
        let is_allowed = |group: Group, ms| {
            let hosts = ["lb1".to_owned(), "lb2".to_owned()];
            let period =
                SplitBrainPeriod { vip: group.vip(), started_at: at(ms), ended_at: at(ms + 25), hosts };
            is_floating_ip_in_cut(&period, &cut)
        };
        assert!(is_allowed(Group::Floating, 3400));
        assert!(!is_allowed(Group::Web, 3400));
        assert!(!is_allowed(Group::Floating, 2900));
        assert!(!is_allowed(Group::Floating, 6000));
    }
}
