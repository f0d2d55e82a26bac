//! Lets a node leave and return, and crashes a node at every step of that.
//!
//! A *step* is any change of a node's term, role, voters or applied log. Runs are deterministic, so the
//! run for step `n` repeats the first `n` steps of the undisturbed run.

use std::sync::Mutex;
use std::time::Duration;

use komainu_state::timing::ABSENCE_TIMEOUT;

use super::fault::Fault::{self, Crash};
use super::site::{self, Site, WITNESS, expect};
use crate::cli::for_each_seed;
use crate::history::{self, HistoryAction};
use crate::time::{MS, SimTime};
use crate::world::World;

/// The owner of the group before the first fault.
const OWNER: u64 = 1;
/// The absence timeout of the runs in which the votes move, in election timeouts.
const ELECTION_TIMEOUTS_PER_ABSENCE: u32 = 10;

/// The way in which a node is away.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Absence {
    Reboot,
    PowerFailure,
    /// The node returns with an empty disk.
    NewDisk,
    /// The node stays away until it has lost its vote.
    Long,
}

#[derive(Clone, Copy, Debug)]
struct Case {
    site: Site,
    is_slow: bool,
    node: u64,
    absence: Absence,
    /// The node that crashes.
    victim: u64,
}

/// Ends a run after a number of steps.
struct StepCounter {
    left: usize,
    last: Vec<Option<(u64, bool, usize, u64)>>,
}

impl StepCounter {
    /// Runs for `time`, or until `is_done`. Returns whether the last step was reached.
    fn run(
        &mut self,
        w: &mut World,
        time: SimTime,
        is_done: impl Fn(&World) -> bool,
    ) -> Result<bool, String> {
        w.run_until(w.now + time, |w| {
            let cores = w.machines.values().map(|m| m.process.as_ref().map(|p| &p.raft_core));
            let now: Vec<_> = cores
                .map(|core| {
                    core.map(|c| (c.term(), c.is_leader(), c.voters().count(), c.applied_state().index))
                })
                .collect();
            self.left -= usize::from(self.last != now);
            self.last = now;
            self.left == 0 || is_done(w)
        })?;
        Ok(self.left == 0)
    }
}

/// How far the node had come at the moment of the crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Leaving,
    Returning,
}

impl Case {
    fn all() -> Vec<Case> {
        let mut cases = Vec::new();
        for (site, is_slow) in site::witness_sites_and_timings() {
            for absence in [Absence::Reboot, Absence::PowerFailure, Absence::NewDisk, Absence::Long] {
                for (node, victim) in (1..=3).flat_map(|node| (1..=3).map(move |victim| (node, victim))) {
                    cases.push(Case { site, is_slow, node, absence, victim });
                }
            }
        }
        cases
    }

    /// Lets the node leave and return up to `step`. Returns `None` if that takes fewer steps.
    fn run_up_to(&self, w: &mut World, step: usize) -> Result<Option<Phase>, String> {
        let (node, timing) = (self.node, w.machines[&1].timing);
        let elections = |count: u32| (timing.max_election_timeout * count).as_nanos() as SimTime;
        let steps = &mut StepCounter { left: step, last: Vec::new() };
        if self.absence == Absence::Reboot {
            w.begin_graceful_stop(node)?;
            if steps.run(w, elections(2) + 5_000 * MS, |w| w.has_stepped_down(node))? {
                return Ok(Some(Phase::Leaving));
            }
            w.finish_graceful_stop(node)?;
        } else {
            w.power_off(node);
        }
        let away = if self.absence == Absence::Long { ELECTION_TIMEOUTS_PER_ABSENCE + 4 } else { 2 };
        if steps.run(w, elections(away) + 3_000 * MS, |_| false)? {
            return Ok(Some(Phase::Leaving));
        }
        if self.absence == Absence::NewDisk {
            history::perform(w, &HistoryAction::Wipe { node })?;
        }
        w.start_node(node)?;
        Ok(steps.run(w, elections(6) + 3_000 * MS, |_| false)?.then_some(Phase::Returning))
    }

    /// Crashes the victim at `step`, and checks the service. Returns whether there is such a step.
    fn run(&self, step: usize) -> Result<bool, String> {
        let timing = site::timing(self.is_slow);
        let absence_timeout: Duration = match self.absence {
            Absence::Long => timing.max_election_timeout * ELECTION_TIMEOUTS_PER_ABSENCE,
            _ => ABSENCE_TIMEOUT,
        };
        let w = &mut self.site.start(timing, absence_timeout)?;
        let Some(phase) = self.run_up_to(w, step)? else { return Ok(false) };
        let (node, victim) = (self.node, self.victim);
        Crash(victim).apply(w)?;
        if victim == node {
            return site::expect_service(w, "after the node has failed again").map(|()| true);
        }
        if w.node_process(node).is_some_and(|p| p.lease_core.lock().gossip().is_stepping_down()) {
            w.stop_gracefully(node)?;
        }
        let is_off = w.node_process(node).is_none();
        if self.site.prefers_availability() && (node == WITNESS || victim == WITNESS) {
            site::expect_service(w, "by the last balancer")?;
        }
        if is_off {
            w.start_node(node)?;
        }
        let is_served = site::is_served_in_time(w)?;
        let remaining_balancer = if node == OWNER { 3 - OWNER } else { OWNER };
        let must_serve = match self.absence {
            _ if self.site.prefers_availability() => victim == WITNESS || node == WITNESS || is_off,
            Absence::Reboot | Absence::PowerFailure => true,
            // A new disk has no vote until the other two nodes have admitted it.
            Absence::NewDisk => false,
            Absence::Long => phase == Phase::Returning && victim != remaining_balancer,
        };
        // A balancer with a new disk may not have received the configuration yet.
        let has_state = |n: u64| w.node_process(n).is_some_and(|p| p.raft_core.applied_state().revision > 0);
        if !is_served && (1..=2).any(has_state) {
            expect(!must_serve, "clients are not served by the two nodes that run")?;
            let survivor = (1..=2).find(|n| has_state(*n)).unwrap_or(OWNER);
            site::force_survivor(w, &[Fault::Crash(3 - survivor)])?;
        }
        Ok(true)
    }
}

/// Runs every `stride`th case at each of its steps. Returns the failures.
pub(crate) fn crash_at_every_step(stride: usize, threads: usize) -> Vec<String> {
    let cases: Vec<Case> = Case::all().into_iter().step_by(stride).collect();
    let (runs, failures) = (Mutex::new(0), Mutex::new(Vec::new()));
    for_each_seed(0..cases.len() as u64, threads, |at| {
        let case = cases[at as usize];
        for step in 1.. {
            match case.run(step) {
                Ok(true) => *runs.lock().expect("no panic") += 1,
                Ok(false) => break,
                Err(why) => {
                    failures.lock().expect("no panic").push(format!("{case:?}, step {step}: {why}"));
                    break;
                }
            }
        }
        true
    });
    println!("{} crashes while a node leaves and returns", runs.into_inner().expect("no panic"));
    failures.into_inner().expect("no panic")
}

#[cfg(test)]
mod tests {
    /// `make sim` runs all cases.
    #[test]
    fn sample_of_crashes_during_a_reboot_is_survived() {
        assert_eq!(super::crash_at_every_step(7, 2), Vec::<String>::new());
    }
}
