//! Takes the cells of one cluster through all stages together.

use std::time::{Duration, Instant};

use komainu_tests::kit::Rng;
use komainu_tests::open_files::OpenFileReservation;

use crate::action::{Action, Stage};
use crate::cell::Cell;
use crate::drain_status;
use crate::operator;
use crate::service::{CellService, UDP_IDLE_TIME};
use crate::site::{CHANGE_TIMEOUT, Site};
use crate::trial::Trial;

/// How long a connection must survive a change to count as kept. This exceeds two UDP idle timeouts,
/// and the 5 s that mode `http` waits before a reset.
const SURVIVAL_TIME: Duration = Duration::from_secs(2 * UDP_IDLE_TIME.as_secs() + 1);
/// Persistence entries of this age must survive a crash of the owner.
const ENTRY_COPY_TIME: Duration = Duration::from_secs(2);
const OPEN_FILES_PER_CELL: usize = 17;

/// When the clients of [`Action::Drain`] leave.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Departure {
    /// Their entries expire during the later stages, and the test does not wait for cookies.
    Early,
    AfterFailover,
}

struct Batch {
    /// The cells that have not failed. A failed cell takes no part in later checks.
    trials: Vec<Trial>,
    failed_cells: usize,
    site: Site,
    start: Instant,
}

/// Runs the cells on a new cluster, prints their failures, and returns the number of failed cells.
pub fn run(cells: &[Cell], seed: u64, departure: Departure) -> usize {
    let _open_files = OpenFileReservation::acquire(cells.len() * OPEN_FILES_PER_CELL);
    let mut batch = Batch::start(cells, seed);
    batch.take_step(Stage::Start, Stage::FirstStep);
    let mut drains = Vec::new();
    if departure == Departure::Early {
        drains = batch.remove_clients_of_drains();
        drains.retain(|trial| !trial.service.cell.stickiness.is_stored_by_client());
    }
    batch.take_step(Stage::FirstStep, Stage::SecondStep);
    batch.fail_over();
    if departure == Departure::AfterFailover {
        drains = batch.remove_clients_of_drains();
    }
    batch.finish(drains);
    batch.failed_cells
}

impl Batch {
    fn start(cells: &[Cell], seed: u64) -> Batch {
        let start = Instant::now();
        let mut rng = Rng::new(seed);
        let services: Vec<_> =
            cells.iter().zip(0..).map(|(cell, index)| CellService::new(*cell, index)).collect();
        let trials = services.iter().map(|service| Trial::new(*service, rng.next_u64() as u16)).collect();
        let mut batch = Batch { trials, failed_cells: 0, site: Site::start(services), start };
        batch.run_clients(Trial::wait_for_change);
        batch.run_clients(|trial| trial.add_clients(None));
        batch.run_clients(Trial::add_keep_alive_visitor);
        batch.print_progress(Stage::Start);
        batch
    }

    fn take_step(&mut self, previous: Stage, stage: Stage) {
        self.advance_to(stage);
        if self.trials.iter().all(|trial| trial.service.cell.action.step(stage).is_none()) {
            return;
        }
        operator::take_steps(&self.site, &mut self.trials, stage);
        self.collect_failures();
        self.check_change();
        self.run_clients(|trial| trial.add_clients(Some(previous)));
        self.print_progress(stage);
    }

    fn fail_over(&mut self) {
        self.advance_to(Stage::Failover);
        std::thread::sleep(ENTRY_COPY_TIME);
        self.site.fail_over();
        self.trials.iter_mut().for_each(Trial::close_proxied_connections);
        self.check_change();
        self.print_progress(Stage::Failover);
    }

    /// Returns the cells whose clients have left.
    fn remove_clients_of_drains(&mut self) -> Vec<Trial> {
        drain_status::check_unfinished_drains(&self.site, &mut self.trials);
        self.collect_failures();
        let mut drains: Vec<_> =
            self.trials.extract_if(.., |trial| trial.service.cell.action == Action::Drain).collect();
        for trial in &mut drains {
            trial.remove_clients();
            trial.advance_to(Stage::End);
        }
        drains
    }

    fn finish(&mut self, mut drains: Vec<Trial>) {
        self.advance_to(Stage::End);
        self.trials.retain(|trial| trial.service.cell.action.step(Stage::End).is_some());
        operator::take_steps(&self.site, &mut self.trials, Stage::End);
        drain_status::check_finished_drains(&self.site, &mut drains);
        self.failed_cells += print_failures(&drains);
        self.run_clients(Trial::wait_for_change);
        self.run_clients(Trial::check);
        self.print_progress(Stage::End);
    }

    fn advance_to(&mut self, stage: Stage) {
        self.trials.iter_mut().for_each(|trial| trial.advance_to(stage));
    }

    fn check_change(&mut self) {
        self.run_clients(Trial::wait_for_change);
        std::thread::sleep(SURVIVAL_TIME);
        self.run_clients(Trial::check);
        drain_status::check_needed_by(&self.site, &mut self.trials, CHANGE_TIMEOUT);
        self.collect_failures();
    }

    /// Runs `work` for all cells at the same time, on the client host.
    fn run_clients(&mut self, work: impl Fn(&mut Trial) + Sync) {
        self.site.client_host().run_in_namespace(|| run_in_parallel(&mut self.trials, &work));
        self.collect_failures();
    }

    fn collect_failures(&mut self) {
        self.failed_cells += print_failures(&self.trials);
        self.trials.retain(|trial| trial.failure_report().is_none());
    }

    fn print_progress(&self, stage: Stage) {
        let count = self.site.services.len();
        let first_action = self.site.services[0].cell.action;
        let seconds = self.start.elapsed().as_secs();
        let failed = self.failed_cells;
        println!("{count} cells from {first_action:?}: {stage:?} done after {seconds} s, {failed} failed");
    }
}

/// Returns the number of failed cells.
fn print_failures(trials: &[Trial]) -> usize {
    let reports: Vec<String> = trials.iter().filter_map(Trial::failure_report).collect();
    reports.iter().for_each(|report| println!("{report}"));
    reports.len()
}

fn run_in_parallel(trials: &mut [Trial], work: &(impl Fn(&mut Trial) + Sync)) {
    std::thread::scope(|scope| {
        for trial in trials {
            scope.spawn(|| work(trial));
        }
    });
}
