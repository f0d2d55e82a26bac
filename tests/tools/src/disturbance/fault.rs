//! Plays a disturbance with the shared faults, and records when it was active.

use std::hash::{BuildHasher, RandomState};
use std::ops::Range;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use komainu_tests::faults;

use super::case::{Fault, MAX_STEAL_STUN, Role, STEAL_STUN_COUNT};
use super::site::{GATEWAY, Site, WITNESS, other_balancer};

const MIN_STEAL_STUN: Duration = Duration::from_millis(100);
/// The limits of the pause after each stun that simulates CPU steal.
const MIN_STEAL_PAUSE: Duration = Duration::from_millis(50);
const MAX_STEAL_PAUSE: Duration = Duration::from_millis(500);

/// A period in which a fault was active.
#[derive(Debug)]
pub(super) struct FaultPeriod {
    pub start: Instant,
    /// The time of the repair. A power loss has none.
    pub end: Option<Instant>,
    /// The hosts that did not run in this period.
    pub stopped_hosts: Vec<String>,
}

impl FaultPeriod {
    pub fn has_stopped(&self, host: &str, at: Instant) -> bool {
        let is_in_period = at >= self.start && self.end.is_none_or(|end| at <= end);
        is_in_period && self.stopped_hosts.iter().any(|stopped| stopped == host)
    }
}

/// Injects `fault` and repairs it, unless it is a power loss. The result has at least one period.
pub(super) fn inject(site: &mut Site, fault: Fault, owner: &str) -> Result<Vec<FaultPeriod>> {
    let standby: &str = other_balancer(owner);
    let host_with_role = |role: &Role| match role {
        Role::Owner => owner.to_owned(),
        Role::Standby => standby.to_owned(),
        Role::Witness => WITNESS.to_owned(),
    };
    let period: FaultPeriod = match fault {
        Fault::Stun(roles, duration) => {
            inject_for(site, &faults::Fault::Stun(roles.iter().map(host_with_role).collect()), duration)?
        }
        Fault::CpuSteal => return steal_cpu(site, owner),
        Fault::Blackout(duration) => {
            let blackout: faults::Fault = faults::Fault::blackout(site.lab());
            inject_for(site, &blackout, duration)?
        }
        Fault::IsolatedStandby(duration) => {
            let isolation: faults::Fault =
                faults::Fault::cut_off(site.lab(), vec![standby.to_owned()], &[GATEWAY]);
            inject_for(site, &isolation, duration)?
        }
        Fault::PowerLoss => {
            let start: Instant =
                site.injector.start(site.product.nodes(), &faults::Fault::power_loss(owner))?;
            FaultPeriod { start, end: None, stopped_hosts: vec![owner.to_owned()] }
        }
    };
    Ok(vec![period])
}

/// Returns a random duration between `min` and `max`.
pub(super) fn random_duration(min: Duration, max: Duration) -> Duration {
    let fraction = RandomState::new().hash_one(()) as f64 / u64::MAX as f64;
    min + (max - min).mul_f64(fraction)
}

fn inject_for(site: &mut Site, fault: &faults::Fault, duration: Duration) -> Result<FaultPeriod> {
    let period: Range<Instant> = site.injector.inject_for(site.product.nodes(), fault, duration)?;
    Ok(FaultPeriod {
        start: period.start,
        end: Some(period.end),
        stopped_hosts: fault.halted_hosts().to_vec(),
    })
}

fn steal_cpu(site: &mut Site, host: &str) -> Result<Vec<FaultPeriod>> {
    let stun: faults::Fault = faults::Fault::Stun(vec![host.to_owned()]);
    let mut periods: Vec<FaultPeriod> = Vec::new();
    for _ in 0..STEAL_STUN_COUNT {
        periods.push(inject_for(site, &stun, random_duration(MIN_STEAL_STUN, MAX_STEAL_STUN))?);
        thread::sleep(random_duration(MIN_STEAL_PAUSE, MAX_STEAL_PAUSE));
    }
    Ok(periods)
}
