//! Applies every ordered pair of faults to every kind of cluster.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;
use std::sync::Mutex;

use komainu_protocol::redundancy::FailureEffect;
use komainu_state::timing::ABSENCE_TIMEOUT;

use super::fault::Fault::{self, *};
use super::site::{self, GROUP, SHORT_ABSENCE, Site, WITNESS};
use crate::cli::for_each_seed;
use crate::time::{MS, SimTime};
use crate::world::World;

/// How long a failover may take after a fault has been noticed. A hung disk is noticed only by the
/// write that needs it, and an ineligible leader hands over after a delay.
const MAX_FAILOVER_TIME: SimTime = 8_000 * MS;

/// Two faults, one after the other.
#[derive(Clone, Copy, Debug)]
pub(super) struct Cell {
    pub(super) site: Site,
    pub(super) first: Fault,
    pub(super) second: Fault,
    /// Whether the absence timeout passes between the faults.
    pub(super) is_late: bool,
}

/// The outcome for the clients in a cell that has passed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Outcome {
    Served,
    DownAfterFirstFault,
    PredictedNoStandby,
    PredictedNoQuorum,
    /// The owner still runs but cannot serve, and the standby was reported as unable to vote.
    PredictedStandbyCannotVote,
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Outcome::Served => "served",
            Outcome::DownAfterFirstFault => "down after the first fault, as the policy demands",
            Outcome::PredictedNoStandby => "down as predicted: no standby",
            Outcome::PredictedNoQuorum => "down as predicted: no quorum",
            Outcome::PredictedStandbyCannotVote => "down as predicted: the standby cannot vote",
        })
    }
}

impl Cell {
    pub(super) fn all() -> Vec<Cell> {
        let mut cells = Vec::new();
        // The votes of a pair do not move, so it needs only one delay.
        for (site, is_late) in Site::ALL.into_iter().flat_map(|site| [(site, true), (site, false)]) {
            let faults = Fault::all(site.node_count());
            let pairs = faults.iter().flat_map(|first| faults.iter().map(|second| (*first, *second)));
            let pairs = pairs.filter(|(first, second)| first != second && (is_late || site.node_count() > 2));
            cells.extend(pairs.map(|(first, second)| Cell { site, first, second, is_late }));
        }
        cells
    }

    /// Returns whether the cell must serve, whatever was predicted. `owner` serves after the first fault.
    pub(super) fn must_serve(&self, owner: u64) -> bool {
        let (first, second) = (self.first, self.second);
        let has_healthy_balancer = (1..=2).any(|node| !first.disables(node) && !second.disables(node));
        // No balancer takes over from an owner that still runs and has a quorum without it.
        let hides_standby = |a: Fault, b: Fault| match b {
            Ineligible(_) => !matches!(a, Crash(_) | Stop(_) | Deaf(_) | Distant(_)),
            Deaf(_) => matches!(a, OneWayCut(..)) && self.site.node_count() == 2,
            _ => false,
        };
        match self.site {
            _ if !has_healthy_balancer => false,
            Site::Witness | Site::WitnessOrStandalone
                if (first, second) == (Cut(1, 2), Ineligible(owner)) =>
            {
                true
            }
            site if site.prefers_availability() => {
                !hides_standby(first, second) && !hides_standby(second, first)
            }
            Site::SafetyPair => false,
            _ => match (first.absent_node(), second) {
                (Some(_), Stop(_)) if matches!(first, Crash(_) | Stop(_)) => true,
                (Some(WITNESS), Stop(_)) => self.is_late,
                (Some(_), _) => self.is_late && !second.touches(owner),
                (None, Crash(node) | Stop(node)) => {
                    first == Distant(WITNESS) || first == Cut(1, 2) && node != WITNESS
                }
                (None, _) => false,
            },
        }
    }

    /// Runs the cell in a formed cluster. `between` runs after the first fault has settled.
    pub(super) fn run(
        &self,
        w: &mut World,
        between: impl FnOnce(&mut World) -> Result<(), String>,
    ) -> Result<Outcome, String> {
        site::apply_and_settle(w, self.first)?;
        if !site::is_served_within(w, MAX_FAILOVER_TIME)? {
            site::expect(self.site == Site::SafetyPair, "clients are not served after one fault")?;
            return site::force_survivor(w, &[self.first]).map(|()| Outcome::DownAfterFirstFault);
        }
        between(w)?;
        let (owner, predicted) =
            (w.group_owner(GROUP).unwrap_or_default(), site::predicted_outage(w, self.second));
        let is_warned = self.second == Ineligible(owner) && site::reports_obstacle(w, owner, 3 - owner);
        site::apply_and_settle(w, self.second)?;
        if site::is_served_within(w, MAX_FAILOVER_TIME)? {
            return Ok(Outcome::Served);
        }
        site::expect(!self.must_serve(owner), "clients are not served")?;
        let outcome = match predicted {
            Some(FailureEffect::NoStandby) => Outcome::PredictedNoStandby,
            Some(_) => Outcome::PredictedNoQuorum,
            None if is_warned => Outcome::PredictedStandbyCannotVote,
            None => return Err("clients are not served, and that was not predicted".to_owned()),
        };
        site::force_survivor(w, &[self.first, self.second]).map(|()| outcome)
    }

    pub(super) fn run_from_start(&self, seed: u64, verbose: bool) -> (World, Result<Outcome, String>) {
        let absence_timeout = if self.is_late { SHORT_ABSENCE } else { ABSENCE_TIMEOUT };
        let mut w = self.site.build(seed, absence_timeout);
        w.verbose = verbose;
        let result = site::form(&mut w).and_then(|()| self.run(&mut w, |_| Ok(())));
        (w, result)
    }
}

/// Runs every `stride`th cell from the cell `first`, and prints the counts. Returns the failures. If
/// only one cell runs, its failure includes the transcript. The outcome of each cell goes to the file
/// `matrix`, in which two releases can be compared.
pub(crate) fn enumerate(first: usize, stride: usize, threads: usize, matrix: Option<&Path>) -> Vec<String> {
    let cells: Vec<(usize, Cell)> = Cell::all().into_iter().enumerate().skip(first).step_by(stride).collect();
    let (outcomes, failures) = (Mutex::new(BTreeMap::new()), Mutex::new(Vec::new()));
    for_each_seed(0..cells.len() as u64, threads, |at| {
        let (number, cell) = cells[at as usize];
        let run = std::panic::catch_unwind(|| cell.run_from_start(number as u64, cells.len() == 1));
        match run
            .map_or((Vec::new(), Err("a node panicked".to_owned())), |(w, result)| (w.transcript, result))
        {
            (_, Ok(outcome)) => _ = outcomes.lock().expect("no panic").insert(number, (cell, outcome)),
            (transcript, Err(why)) => {
                let lines: String = transcript.iter().flat_map(|line| [line, "\n"]).collect();
                failures.lock().expect("no panic").push(format!("{lines}cell {number}, {cell:?}: {why}"));
            }
        }
        true
    });
    let (mut counts, mut lines) = (BTreeMap::new(), String::new());
    for (cell, outcome) in outcomes.into_inner().expect("no panic").into_values() {
        *counts.entry((cell.site, outcome)).or_insert(0) += 1;
        lines += &format!("{cell:?}\t{outcome}\n");
    }
    for ((site, outcome), count) in counts {
        println!("{site:?}: {count} {outcome}");
    }
    let mut failures = failures.into_inner().expect("no panic");
    if let Some(path) = matrix {
        let written =
            path.parent().map_or(Ok(()), std::fs::create_dir_all).and_then(|()| std::fs::write(path, lines));
        failures.extend(written.err().map(|error| format!("failed to write {}: {error}", path.display())));
    }
    failures
}

#[cfg(test)]
mod tests {
    /// `make sim` runs all cells.
    #[test]
    fn sample_of_fault_pairs_is_served_or_was_predicted() {
        assert_eq!(super::enumerate(0, 29, 2, None), Vec::<String>::new());
    }
}
