//! Distributes the rounds over several labs, which run side by side because they mostly wait.

use std::collections::{BTreeSet, VecDeque};
use std::fs;
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard};
use std::time::Instant;

use anyhow::{Context, Result};

use super::case::{Disturbance, Fault};
use super::evidence::LogPositions;
use super::report::format_table;
use super::round::{Measurements, run_round};
use super::site::{Site, SiteKind};
use super::verdict::{CaseResult, find_violations};

/// The remaining rounds of a kind of site fail after this many of its sites have failed to start.
const MAX_FAILED_STARTS: usize = 3;

/// The selection of sites and disturbances.
#[derive(Debug)]
pub struct Plan {
    /// The sites on which the disturbances run.
    pub sites: Vec<SiteKind>,
    /// The disturbances to run.
    pub disturbances: Vec<Disturbance>,
    /// The number of rounds of each disturbance on each site.
    pub rounds: usize,
    /// The number of labs that run at the same time.
    pub jobs: usize,
    /// The directory for the table, and for the logs of rounds that fail or break connections.
    pub output_dir: PathBuf,
}

/// One round that a lab has to run.
#[derive(Clone, Copy)]
struct Task {
    /// The index in [`Progress::results`].
    result_index: usize,
    disturbance: Disturbance,
    round_number: usize,
}

/// The rounds that are left for one kind of site.
#[derive(Default)]
struct SiteQueue {
    tasks: VecDeque<Task>,
    lab_count: usize,
    failed_starts: usize,
}

/// The state that the labs share.
struct Progress<'a> {
    /// The queues, in the order of [`Plan::sites`].
    queues: Vec<SiteQueue>,
    results: Vec<CaseResult<'a>>,
    /// The sites whose settings have been printed.
    described_sites: BTreeSet<String>,
}

struct Runner<'a> {
    plan: &'a Plan,
    progress: Mutex<Progress<'a>>,
}

/// Runs the plan and prints its table. Returns whether each row of the table has passed.
///
/// # Errors
/// Fails if the table cannot be saved.
pub fn run(plan: &Plan) -> Result<Vec<bool>> {
    let progress = Progress::new(plan);
    if progress.results.is_empty() {
        return Ok(Vec::new());
    }
    fs::create_dir_all(&plan.output_dir)?;
    let start = Instant::now();
    let runner = Runner { plan, progress: Mutex::new(progress) };
    std::thread::scope(|scope| {
        for _ in 0..plan.jobs {
            scope.spawn(|| runner.run_job());
        }
    });
    let progress = runner.progress();
    let table = format_table(&progress.results);
    fs::write(plan.output_dir.join("table.txt"), &table)?;
    println!("\n{table}");
    if !plan.sites.iter().any(SiteKind::is_keepalived) {
        println!("The results were not compared with keepalived.");
    }
    println!(
        "The disturbances took {} s. Their logs are in {}.",
        start.elapsed().as_secs(),
        plan.output_dir.display()
    );
    Ok(progress.results.iter().map(|result| result.failure(&progress.results).is_none()).collect())
}

impl<'a> Progress<'a> {
    fn new(plan: &'a Plan) -> Progress<'a> {
        let mut queues: Vec<SiteQueue> = plan.sites.iter().map(|_| SiteQueue::default()).collect();
        let mut results = Vec::new();
        for &disturbance in &plan.disturbances {
            for (site, queue) in plan.sites.iter().zip(&mut queues) {
                if disturbance.needs_witness() && !site.has_witness() {
                    continue;
                }
                for round_number in 1..=plan.rounds {
                    queue.tasks.push_back(Task { result_index: results.len(), disturbance, round_number });
                }
                results.push(CaseResult { disturbance, site, rounds: Vec::new(), failed_rounds: 0 });
            }
        }
        Progress { queues, results, described_sites: BTreeSet::new() }
    }

    /// Assigns a further lab to the kind of site that has the most rounds left for each of its labs.
    fn assign_lab(&mut self) -> Option<usize> {
        let unfinished = self.queues.iter_mut().enumerate().filter(|(_, queue)| !queue.tasks.is_empty());
        let (index, queue) = unfinished.max_by_key(|(_, queue)| queue.tasks.len() / (queue.lab_count + 1))?;
        queue.lab_count += 1;
        Some(index)
    }

    /// Returns a task to its queue after a site has failed to start, or gives up that kind of site.
    fn record_failed_start(&mut self, site_index: usize, task: Task) {
        let queue = &mut self.queues[site_index];
        queue.tasks.push_front(task);
        queue.failed_starts += 1;
        if queue.failed_starts >= MAX_FAILED_STARTS {
            for task in queue.tasks.drain(..) {
                self.results[task.result_index].failed_rounds += 1;
            }
        }
    }
}

impl<'a> Runner<'a> {
    fn progress(&self) -> MutexGuard<'_, Progress<'a>> {
        self.progress.lock().unwrap()
    }

    fn run_job(&self) {
        loop {
            let Some(site_index) = self.progress().assign_lab() else { return };
            self.run_queue(site_index);
        }
    }

    /// Runs rounds until the queue is empty. The site is replaced only if it does not recover.
    fn run_queue(&self, site_index: usize) {
        let kind = &self.plan.sites[site_index];
        let mut running_site = None;
        loop {
            let Some(task) = self.progress().queues[site_index].tasks.pop_front() else { return };
            match running_site.take().map_or_else(|| self.start_site(kind), Ok) {
                Ok(site) => running_site = self.run_task(kind, site, task),
                Err(error) => {
                    println!("{}: failed to start the site: {error:#}", kind.name());
                    self.progress().record_failed_start(site_index, task);
                }
            }
        }
    }

    fn start_site(&self, kind: &SiteKind) -> Result<Site> {
        let site = Site::start(kind)?;
        if self.progress().described_sites.insert(kind.name()) {
            println!("{}: {}", kind.name(), site.product.describe_settings());
        }
        Ok(site)
    }

    /// Runs and records one round. Returns the site if it can run another round.
    fn run_task(&self, kind: &SiteKind, mut site: Site, task: Task) -> Option<Site> {
        let logs = LogPositions::mark(site.lab());
        let round = run_round_and_repair(&mut site, task.disturbance.fault);
        let violations = match &round {
            Ok(round) => find_violations(kind, task.disturbance.requirement, round),
            Err(error) => vec![format!("{error:#}")],
        };
        let round = round.ok();
        let has_failed = !violations.is_empty();
        let name = format!("{}.{}.{}", task.disturbance.name, kind.name(), task.round_number);
        let events = round.as_ref().map(Measurements::describe).unwrap_or_default();
        if has_failed {
            let details: String = events.lines().flat_map(|line| ["\n    ", line]).collect();
            println!("{name} FAILED: {}{details}", violations.join("; "));
        }
        let has_broken_connections = round.as_ref().is_some_and(|round| !round.broken_connections.is_empty());
        if (has_failed || has_broken_connections)
            && let Err(error) = self.save_evidence(&name, &events, &logs)
        {
            println!("{name}: {error:#}");
        }
        let has_recovered = round.as_ref().is_some_and(|round| round.recovery_error.is_none());
        if !has_recovered {
            site.lab().keep_dir();
        }
        let result = &mut self.progress().results[task.result_index];
        result.rounds.extend(round);
        result.failed_rounds += usize::from(has_failed);
        has_recovered.then_some(site)
    }

    fn save_evidence(&self, round_name: &str, events: &str, logs: &LogPositions) -> Result<()> {
        let dir = self.plan.output_dir.join(round_name);
        fs::create_dir_all(&dir)?;
        fs::write(dir.join("events.txt"), events)?;
        logs.save_node_logs(&dir).context("failed to save the nodes' logs")
    }
}

fn run_round_and_repair(site: &mut Site, fault: Fault) -> Result<Measurements> {
    let mut round = run_round(site, fault)?;
    if fault == Fault::PowerLoss {
        site.restore_power(round.owner)?;
        round.recovery_error = site.product.wait_until_recovered().err().map(|error| format!("{error:#}"));
    }
    Ok(round)
}
