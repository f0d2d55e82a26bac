//! The simulator's command line. It runs many seeds and shrinks each failure to a readable
//! transcript.
//!
//! | exit status | meaning |
//! |---|---|
//! | 0 | every seed passed, and with `--mutate` every disabled rule was detected |
//! | 2 | invalid arguments |
//! | 10 | a node crashed |
//! | 11 | a safety invariant was violated, such as two owners or a lost acknowledged change |
//! | 12 | the cluster did not recover in time after the faults stopped, or a pair of faults failed |
//! | 13 | a rule was disabled on purpose and no check detected it |
//!
//! If several kinds of failure occur, 11 takes precedence over 10, and 10 over 12. The last line of
//! output is `N passed, N failed`.

use std::cell::RefCell;
use std::fmt::Write as _;
use std::panic::{self, AssertUnwindSafe};
use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use komainu_state::rules::SafetyRule;

use super::conditions::NetworkAndDiskConditions;
use super::faults::{self, Violation, ViolationKind};
use super::history::FIRST_HISTORY_SEED;
use super::networks;
use super::plan::{FIRST_TWO_NODE_SEED, FaultPlan};
use super::rare_faults::{self, Scenario};
use super::second_faults::{self, FIRST_SECOND_FAULT_SEED};
use super::world::World;

const USAGE: &str =
    "usage: sim [--seeds N] [--first SEED] [--threads N] [--out DIR] [--mutate] [--rule NAME] [--no-shrink]
  --seeds      number of seeds to run (default: 10000)
  --first      first seed (default: 1)
  --pairs      number of additional runs of a pair without a witness (default: a quarter of --seeds)
  --histories  number of additional runs in which histories diverge (default: a quarter of --seeds)
  --stories    number of additional runs that check the service while faults last (default: a tenth of --seeds)
  --cells      also run every ordered pair of faults, and write the outcomes to cells.tsv
  --shutdowns  also run fixed sequences in which several nodes stop, crash and boot
  --reboots    also crash a node at every step of a reboot
  --networks   also cut the networks of the groups, in a twentieth as many runs as --seeds
  --cell       run only the pair of faults with this number, and print its transcript if it fails
  --threads    number of parallel runs (default: one per CPU)
  --out        directory for transcripts of failures (default: target/sim)
  --mutate     first disable each safety rule in turn, and fail if that is not detected
  --rule       like --mutate, for this rule only
  --digest     print a checksum of the events of all runs, which a pure refactoring leaves unchanged
  --no-shrink  write transcripts without shrinking the failing plans";
/// Maximum number of failures whose transcripts are written. Further transcripts rarely reveal
/// anything new.
const MAX_FAILURE_TRANSCRIPTS: usize = 5;
/// Maximum number of runs spent on shrinking one failure.
const MAX_SHRINK_RUNS: usize = 300;
/// The default ratio of ordinary simulation runs to additional two-node runs.
const CLUSTER_RUNS_PER_PAIR_RUN: u64 = 4;
/// The default ratio of ordinary simulation runs to runs that check the service while faults last.
const CLUSTER_RUNS_PER_STORY: u64 = 10;
/// The ratio of ordinary simulation runs to runs that cut the networks of the groups.
const CLUSTER_RUNS_PER_NETWORK_RUN: u64 = 20;
/// The maximum number of seeds in a mutation test. The test disables one safety rule, and one of
/// these seeds must then violate an invariant.
const MAX_SEEDS_PER_MUTATION: u64 = 20_000;
/// The same limit for a rule that has a fixed scenario.
const MAX_SEEDS_PER_SCENARIO: u64 = 100;

thread_local! {
    /// The message of the last panic on this thread.
    static LAST_PANIC_MESSAGE: RefCell<String> = const { RefCell::new(String::new()) };
}

struct Options {
    seed_count: u64,
    first_seed: u64,
    /// Number of additional runs that simulate a pair without a witness.
    pair_run_count: u64,
    /// Number of additional runs in which histories can diverge.
    history_run_count: u64,
    /// Number of additional runs that check the service while faults last.
    story_count: u64,
    /// The first pair of faults to run, and the step to the next one.
    cells: Option<(usize, usize)>,
    runs_shutdowns: bool,
    runs_reboots: bool,
    runs_networks: bool,
    thread_count: usize,
    output_dir: PathBuf,
    mutation_testing_enabled: bool,
    safety_rule_to_disable: Option<String>,
    shrink_failing_plans: bool,
    prints_digest: bool,
}

/// Runs the simulator with these arguments and returns the exit status.
pub fn main(args: impl Iterator<Item = String>) -> u8 {
    let options = match parse_options(args) {
        Ok(options) => options,
        Err(what) => {
            eprintln!("{what}\n{USAGE}");
            return 2;
        }
    };
    // Capture panic messages: a node's panic is a failure that is reported with its transcript.
    panic::set_hook(Box::new(|info| LAST_PANIC_MESSAGE.set(info.to_string().replace('\n', ": "))));
    let missed = if options.mutation_testing_enabled { run_mutation_tests(&options) } else { 0 };
    let (threads, mut failed_cells) = (options.thread_count, Vec::new());
    if let Some((first, stride)) = options.cells {
        let matrix = (stride == 1).then(|| options.output_dir.join("cells.tsv"));
        failed_cells = second_faults::enumerate(first, stride, threads, matrix.as_deref());
    }
    if options.runs_shutdowns {
        failed_cells.extend(second_faults::run_sequences());
    }
    if options.runs_reboots {
        failed_cells.extend(second_faults::crash_at_every_step(1, threads));
    }
    if options.runs_networks {
        let count = options.seed_count.div_ceil(CLUSTER_RUNS_PER_NETWORK_RUN);
        let seeds = options.first_seed..options.first_seed + count;
        failed_cells.extend(seeds.filter_map(|seed| networks::run_random_site(seed).err()));
    }
    failed_cells.iter().for_each(|failure| println!("{failure}"));
    let (failed, worst) = run_seeds(&options);
    let worst = worst.or((!failed_cells.is_empty()).then_some(ViolationKind::Liveness));
    println!(
        "{} passed, {} failed",
        options.seed_count + options.pair_run_count + options.history_run_count + options.story_count
            - failed,
        failed + failed_cells.len() as u64
    );
    match worst {
        Some(ViolationKind::Safety) => 11,
        Some(ViolationKind::Crash) => 10,
        Some(ViolationKind::Liveness | ViolationKind::Readiness) => 12,
        None if missed > 0 => 13,
        None => 0,
    }
}

fn parse_options(mut args: impl Iterator<Item = String>) -> Result<Options, String> {
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let out = PathBuf::from("target/sim");
    let mut o = Options {
        seed_count: 10_000,
        first_seed: 1,
        pair_run_count: 0,
        history_run_count: 0,
        story_count: 0,
        cells: None,
        runs_shutdowns: false,
        runs_reboots: false,
        runs_networks: false,
        thread_count: threads,
        output_dir: out,
        mutation_testing_enabled: false,
        safety_rule_to_disable: None,
        shrink_failing_plans: true,
        prints_digest: false,
    };
    let (mut pairs, mut histories, mut stories) = (None, None, None);
    while let Some(flag) = args.next() {
        let mut value = || args.next().ok_or_else(|| format!("the option {flag} requires a value"));
        let number = |text: String| text.parse::<u64>().map_err(|e| format!("{flag} {text}: {e}"));
        match flag.as_str() {
            "--seeds" => o.seed_count = number(value()?)?,
            "--pairs" => pairs = Some(number(value()?)?),
            "--histories" => histories = Some(number(value()?)?),
            "--stories" => stories = Some(number(value()?)?),
            "--cells" => o.cells = Some((0, 1)),
            "--shutdowns" => o.runs_shutdowns = true,
            "--reboots" => o.runs_reboots = true,
            "--networks" => o.runs_networks = true,
            "--cell" => (o.cells, o.seed_count) = (Some((number(value()?)? as usize, usize::MAX)), 0),
            "--first" => o.first_seed = number(value()?)?,
            "--threads" => o.thread_count = number(value()?)?.clamp(1, 1024) as usize,
            "--out" => o.output_dir = PathBuf::from(value()?),
            "--mutate" => o.mutation_testing_enabled = true,
            "--rule" => {
                let name = value()?;
                if !SafetyRule::ALL.iter().any(|rule| format!("{rule:?}") == name) {
                    return Err(format!(
                        "{flag} {name}: unknown rule; expected one of {:?}",
                        SafetyRule::ALL
                    ));
                }
                (o.mutation_testing_enabled, o.safety_rule_to_disable) = (true, Some(name));
            }
            "--digest" => o.prints_digest = true,
            "--no-shrink" => o.shrink_failing_plans = false,
            _ => return Err(format!("unknown option {flag}")),
        }
    }
    o.pair_run_count = pairs.unwrap_or(o.seed_count / CLUSTER_RUNS_PER_PAIR_RUN);
    let end = o.first_seed.checked_add(o.seed_count).ok_or("the sum of --first and --seeds is too large")?;
    // If the requested seeds already simulate two-node clusters, do not add further two-node runs.
    o.history_run_count = histories.unwrap_or(o.seed_count / CLUSTER_RUNS_PER_PAIR_RUN);
    o.story_count = stories.unwrap_or(o.seed_count / CLUSTER_RUNS_PER_STORY);
    if end > FIRST_TWO_NODE_SEED {
        (o.pair_run_count, o.history_run_count, o.story_count) = (0, 0, 0);
    }
    Ok(o)
}

/// Performs a run and returns the digest of its events. Reports a panic as a crash.
fn catch_panics(run: impl FnOnce() -> (World, Result<(), Violation>)) -> Result<u64, Violation> {
    let (world, result) = panic::catch_unwind(AssertUnwindSafe(run))
        .map_err(|_| Violation { kind: ViolationKind::Crash, text: LAST_PANIC_MESSAGE.take() })?;
    result.map(|()| world.event_digest)
}

/// Runs a fault plan and reports a panic as a crash.
fn run_catching_panics(plan: &FaultPlan) -> Result<u64, Violation> {
    catch_panics(|| faults::run_fault_plan(plan, false))
}

/// Runs the fault plan or the story of a seed, and reports a panic as a crash.
fn run_seed_catching_panics(seed: u64) -> Result<u64, Violation> {
    if seed < FIRST_SECOND_FAULT_SEED {
        return run_catching_panics(&FaultPlan::generate(seed));
    }
    catch_panics(|| {
        let (world, result) = second_faults::run_story(seed, false);
        (world, result.map_err(Violation::from))
    })
}

/// Calls `run_seed` for each seed, using `threads` threads. Stops early when `run_seed` returns
/// false.
pub(super) fn for_each_seed(
    seeds: std::ops::Range<u64>,
    threads: usize,
    run_seed: impl Fn(u64) -> bool + Sync,
) {
    let next = AtomicU64::new(seeds.start);
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= seeds.end || !run_seed(seed) {
                        // The other threads stop before their next seed.
                        next.fetch_max(seeds.end, Ordering::Relaxed);
                        return;
                    }
                }
            });
        }
    });
}

/// Runs all seeds. Returns the number of failures and the most severe kind.
fn run_seeds(o: &Options) -> (u64, Option<ViolationKind>) {
    let (failed, written, digest) = (AtomicU64::new(0), AtomicUsize::new(0), AtomicU64::new(0));
    let worst = Mutex::new(None::<ViolationKind>);
    let run_seed = |seed| {
        let result = run_seed_catching_panics(seed);
        digest.fetch_add(*result.as_ref().unwrap_or(&0), Ordering::Relaxed);
        let Err(violation) = result else { return true };
        failed.fetch_add(1, Ordering::Relaxed);
        {
            let mut worst = worst.lock().expect("no panic");
            *worst = Some(worst.map_or(violation.kind, |w| w.min(violation.kind)));
        }
        if written.fetch_add(1, Ordering::Relaxed) >= MAX_FAILURE_TRANSCRIPTS {
            println!("seed {seed}: {violation}");
            return true;
        }
        let text = if seed >= FIRST_SECOND_FAULT_SEED {
            let lines = panic::catch_unwind(|| second_faults::run_story(seed, true).0.transcript);
            format!("{}\n\nseed {seed}: {violation}\n", lines.unwrap_or_default().join("\n"))
        } else {
            let plan = FaultPlan::generate(seed);
            transcript_of(
                &if o.shrink_failing_plans { shrink_plan(plan, violation.kind) } else { plan },
                &violation,
            )
        };
        let path = o.output_dir.join(format!("seed-{seed}.txt"));
        match std::fs::create_dir_all(&o.output_dir).and_then(|()| std::fs::write(&path, text)) {
            Ok(()) => println!("seed {seed}: {violation}\n  transcript: {}", path.display()),
            Err(e) => println!("seed {seed}: {violation}\n  no transcript: {}: {e}", o.output_dir.display()),
        }
        true
    };
    for_each_seed(o.first_seed..o.first_seed + o.seed_count, o.thread_count, run_seed);
    for (family, count) in [
        (FIRST_TWO_NODE_SEED, o.pair_run_count),
        (FIRST_HISTORY_SEED, o.history_run_count),
        (FIRST_SECOND_FAULT_SEED, o.story_count),
    ] {
        let first = family.saturating_add(o.first_seed);
        for_each_seed(first..first + count, o.thread_count, run_seed);
    }
    if o.prints_digest {
        println!("digest: {:016x}", digest.into_inner());
    }
    (failed.into_inner(), worst.into_inner().expect("no panic"))
}

/// Disables each safety rule in turn and expects a simulation run to fail. Returns the number of
/// rules for which no run failed.
fn run_mutation_tests(o: &Options) -> usize {
    let chosen =
        |rule: &SafetyRule| o.safety_rule_to_disable.as_ref().is_none_or(|name| format!("{rule:?}") == *name);
    let missed = SafetyRule::ALL.into_iter().filter(chosen).filter(|rule| {
        if let Some(scenario) = rare_faults::scenario_for(*rule) {
            return !is_detected_by_scenario(*rule, scenario);
        }
        let found = Mutex::new(None::<(u64, Violation)>);
        let first = 1 + match rule {
            _ if rule.concerns_histories() => FIRST_HISTORY_SEED,
            _ if rule.concerns_second_faults() => FIRST_SECOND_FAULT_SEED,
            _ => 0,
        };
        for_each_seed(first..first + MAX_SEEDS_PER_MUTATION, o.thread_count, |seed| {
            if let Err(violation) = rule.run_while_disabled(|| run_seed_catching_panics(seed))
                && (violation.kind != ViolationKind::Liveness || rule.concerns_histories())
                && run_seed_catching_panics(seed).is_ok()
            {
                let mut found = found.lock().expect("no panic");
                if found.as_ref().is_none_or(|(first, _)| seed < *first) {
                    *found = Some((seed, violation));
                }
                return false;
            }
            true
        });
        match found.into_inner().expect("no panic") {
            Some((seed, violation)) => println!("{rule:?} disabled: detected by seed {seed}: {violation}"),
            None => {
                println!("{rule:?} disabled: not detected within {MAX_SEEDS_PER_MUTATION} seeds");
                return true;
            }
        }
        false
    });
    missed.count()
}

/// Returns whether `scenario` passes with `rule`, and fails without it for some seed.
fn is_detected_by_scenario(rule: SafetyRule, scenario: Scenario) -> bool {
    let found = (1..=MAX_SEEDS_PER_SCENARIO).find_map(|seed| {
        let violation = rule.run_while_disabled(|| scenario(seed)).err()?;
        scenario(seed).is_ok().then_some(violation)
    });
    match &found {
        Some(violation) => println!("{rule:?} disabled: detected by its fixed scenario: {violation}"),
        None => println!("{rule:?} disabled: not detected by its fixed scenario"),
    }
    found.is_some()
}

/// Returns the smallest fault plan found that fails with the same kind of violation.
fn shrink_plan(mut plan: FaultPlan, kind: ViolationKind) -> FaultPlan {
    let mut left = MAX_SHRINK_RUNS;
    let mut fails = |candidate: &FaultPlan| {
        left = left.saturating_sub(1);
        left > 0 && run_catching_panics(candidate).is_err_and(|v| v.kind == kind)
    };
    // Repeat until nothing changes, because one simplification may enable another.
    loop {
        let before = plan.clone();
        remove_steps(&mut plan, &mut fails);
        simplify_plan_settings(&mut plan, &mut fails);
        if plan == before {
            return plan;
        }
    }
}

/// Removes half of the steps, then a quarter, and so on down to single steps (Zeller, Hildebrandt:
/// Simplifying and isolating failure-inducing input, IEEE TSE 2002).
fn remove_steps(plan: &mut FaultPlan, fails: &mut impl FnMut(&FaultPlan) -> bool) {
    let mut size = plan.steps.len().div_ceil(2);
    while size > 0 {
        let mut at = 0;
        while at < plan.steps.len() {
            let mut candidate = plan.clone();
            let end = (at + size).min(candidate.steps.len());
            let waited: u64 = candidate.steps.drain(at..end).map(|s| s.delay).sum();
            if let Some(next) = candidate.steps.get_mut(at) {
                // Keep the later steps at their original times.
                next.delay += waited;
            }
            if fails(&candidate) {
                *plan = candidate;
            } else {
                at += size;
            }
        }
        size /= 2;
    }
}

fn simplify_plan_settings(plan: &mut FaultPlan, fails: &mut impl FnMut(&FaultPlan) -> bool) {
    let simpler: [fn(&mut FaultPlan); 6] = [
        |p| p.has_flows = false,
        |p| p.all_active = false,
        |p| p.conditions = NetworkAndDiskConditions::HEALTHY,
        |p| p.drift_ppm.fill(0),
        |p| p.group_count = 1,
        |p| {
            p.conditions = NetworkAndDiskConditions {
                loss_ppm: 0,
                duplicate_ppm: 0,
                late_datagram_ppm: 0,
                slow_fsync_ppm: 0,
                ..p.conditions
            }
        },
    ];
    for simplify in simpler {
        let mut candidate = plan.clone();
        simplify(&mut candidate);
        if candidate != *plan && fails(&candidate) {
            *plan = candidate;
        }
    }
}

fn transcript_of(plan: &FaultPlan, first: &Violation) -> String {
    let mut text = format!("seed {}: {first}\n", plan.seed);
    let _ = writeln!(
        text,
        "to repeat the full run: make sim SEEDS=1 SEED={}\n\nshortened to:\n{plan}",
        plan.seed
    );
    let mut w = faults::build_world(plan, true);
    let played = panic::catch_unwind(AssertUnwindSafe(|| faults::run_fault_plan_in_world(&mut w, plan)));
    let ended = match played {
        Ok(result) => result.err().map_or_else(|| "passed".to_owned(), |v| v.to_string()),
        Err(_) => format!("crash: {}", LAST_PANIC_MESSAGE.take()),
    };
    text.push_str(&w.transcript.join("\n"));
    let _ = writeln!(text, "\n\n{ended}");
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn same_seed_produces_identical_transcript() {
        for seed in 1..=20 {
            let transcript = || faults::run_seed(seed, true).0.transcript;
            assert_eq!(transcript(), transcript(), "seed {seed}");
        }
    }

    /// Most runs skip the encoding of heartbeats to save time. This must not change their results.
    #[test]
    fn heartbeat_encoding_does_not_change_a_run() {
        for seed in (1..=40).chain(FIRST_TWO_NODE_SEED..FIRST_TWO_NODE_SEED + 20) {
            let outcome = |as_bytes| {
                let plan = FaultPlan::generate(seed);
                let mut w = faults::build_world(&plan, true);
                w.encode_heartbeats = as_bytes;
                let result = faults::run_fault_plan_in_world(&mut w, &plan);
                (w.transcript, result)
            };
            assert_eq!(outcome(true), outcome(false), "seed {seed}");
        }
    }

    #[test]
    fn failing_plan_is_shrunk_to_few_steps() {
        // Choose a safety rule that matters even on a lossless network. Some failures depend on the
        // loss of one particular datagram. They cannot be shrunk, because the loss depends on all
        // earlier steps.
        let (plan, kind) = SafetyRule::Promise.run_while_disabled(|| {
            let plans = (1..1_000).map(FaultPlan::generate);
            plans
                .filter_map(|p| Some((p.clone(), faults::run_fault_plan(&p, false).1.err()?.kind)))
                .next()
                .expect("one fails")
        });
        let steps = plan.steps.len();
        SafetyRule::Promise.run_while_disabled(|| {
            let short = shrink_plan(plan, kind);
            assert!(short.steps.len() <= 6 && short.steps.len() < steps, "{short}");
            assert_eq!(faults::run_fault_plan(&short, false).1.map_err(|v| v.kind), Err(kind));
        });
    }

    #[test]
    fn valid_arguments_parse_and_invalid_ones_fail() {
        let read = |text: &str| parse_options(text.split_whitespace().map(str::to_owned));
        assert!(read("--seeds 5 --first 7 --mutate").is_ok_and(|o| (
            o.seed_count,
            o.first_seed,
            o.mutation_testing_enabled
        ) == (5, 7, true)));
        for wrong in ["--seeds", "--seeds x", "--what", "--first 18446744073709551615 --seeds 2"] {
            assert!(read(wrong).is_err(), "{wrong}");
        }
    }
}
