//! The binary behind `make chaos`, which runs the fault injection tests in `komainu_tests::chaos`
//! and the disturbances in `komainu_tools::disturbance`.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::Instant;

use anyhow::{Context, Result, bail};
use komainu_lab::cluster::find_binary_under_test;
use komainu_tests::chaos::keepalived::{AdvertInterval, KeepalivedPair};
use komainu_tests::chaos::komainu::{KomainuCluster, TestClusterOptions};
use komainu_tests::chaos::report::{self, BalancerVariantUnderTest, CaseResult};
use komainu_tests::chaos::results_page::render_page;
use komainu_tests::chaos::{ChaosCase, ClusterType, LongLivedClients, ProductUnderTest, RoundResult};
use komainu_tests::faults::preload::PreloadLibrary;
use komainu_tools::bench::report::describe_machine;
use komainu_tools::disturbance::{self, Disturbance, KomainuVariant, SiteKind};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::sys::resource::{Resource, getrlimit, setrlimit};

const USAGE: &str = "usage: chaos [option VALUE]…   (lists are comma-separated, defaults are in brackets)
  --cases LIST        cases to run, \"all\", \"disturbances\" or \"none\"; see --list [all]
  --rounds N          rounds per case; a case whose median exceeds its limit continues to 20 [20]
  --lanes LIST        Komainu data paths, or \"none\" [af_packet,tc,xdp; for disturbances: auto]
  --clusters LIST     cluster types: three (two balancers and a witness), pair, pair-safety
                      [three; for disturbances: three,pair]
  --profile NAME      Komainu's [timing] profile: default or fast [default]
  --peers LIST        keepalived setups to compare with: keepalived-1000ms, keepalived-100ms,
                      keepalived-20ms, \"all\" or \"none\"; disturbances use only the first [all]
  --jobs N            labs that run disturbances at the same time [6]
  --modes LIST        forwarding modes: nat, dsr, nat-transparent; the first is also measured with
                      datagrams and new connections [all]
  --connections N     long-lived TCP connections per mode [1000]
  --node-extra FILE   TOML tables to add to every node's configuration file
  --no-timing         do not check the length of outages (for a busy machine)
  --missing           run only cases that have no result in target/chaos/results.json
  --fresh             remove all earlier results; by default only those of the same case are replaced
  --docs              also write target/chaos/failover.md from all results
  --list              list the cases and exit";
/// The number of rounds for which the limits on medians are set.
const FULL_ROUNDS: usize = 20;
const DEFAULT_JOBS: usize = 6;
const OUTPUT_DIR: &str = "target/chaos";

#[derive(Debug)]
struct Options {
    chaos_cases: Vec<ChaosCase>,
    disturbances: Vec<Disturbance>,
    disturbance_data_paths: Vec<String>,
    disturbance_cluster_types: Vec<ClusterType>,
    jobs: usize,
    rounds_per_case: usize,
    data_paths: Vec<String>,
    cluster_types: Vec<ClusterType>,
    timing_profile: String,
    keepalived_intervals: Vec<AdvertInterval>,
    forwarding_modes: Vec<String>,
    client_connection_count: usize,
    extra_node_config: String,
    check_outage_limits: bool,
    skip_cases_with_saved_results: bool,
    discard_old_results: bool,
    write_markdown_page: bool,
}

/// A running cluster under load. Consecutive chaos cases reuse it if they have the same
/// requirements.
struct ClusterUnderLoad {
    requirements: TestEnvironmentRequirements,
    // The clients. This field is declared first, so that their connections are closed before the
    // test network is dropped.
    clients: LongLivedClients,
    product_under_test: Box<dyn ProductUnderTest>,
}

/// The special features that a chaos case needs in its test network (lab).
#[derive(Clone, Copy, PartialEq, Eq)]
struct TestEnvironmentRequirements {
    needs_size_limited_disks: bool,
    ld_preload_library: Option<PreloadLibrary>,
}

fn main() -> ExitCode {
    match parse_options().and_then(|o| o.map_or(Ok(true), |o| run_selected_chaos_cases(&o))) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(e) => {
            eprintln!("chaos: {e:#}");
            ExitCode::FAILURE
        }
    }
}

fn run_selected_chaos_cases(options: &Options) -> Result<bool> {
    // Locate the Komainu binary before entering a new mount namespace. The search starts from this
    // executable's path, which is valid only in the original namespace.
    let binary = if options.data_paths.is_empty() { PathBuf::new() } else { find_binary_under_test()? };
    // Use a private mount namespace, so that all mounts disappear with the process, even after a
    // crash.
    unshare(CloneFlags::CLONE_NEWNS).context("failed to create a mount namespace: run this as root")?;
    mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_PRIVATE, None::<&str>)?;
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, hard, hard)?;
    komainu_lab::clean_up_on_signals();

    let directory = Path::new(OUTPUT_DIR);
    fs::create_dir_all(directory)?;
    let json = directory.join("results.json");
    let mut entries =
        if options.discard_old_results || !json.exists() { Vec::new() } else { report::read_json(&json)? };
    let mut log = fs::File::options()
        .create(true)
        .append(!options.discard_old_results)
        .write(true)
        .truncate(options.discard_old_results)
        .open(directory.join("rounds.jsonl"))?;
    let (mut passed, mut failed) = (0, 0);
    for (subject, advert) in balancer_variants_to_test(options, &binary) {
        // Reuse the lab between cases, because building one takes as long as several rounds.
        let mut bench = None;
        for case in &options.chaos_cases {
            let suits = subject
                .cluster_type
                .map_or_else(|| case.applies_to_keepalived(), |shape| case.applies_to_cluster(shape));
            let has_result =
                || entries.iter().any(|e| e.matches(*case, &subject) && e.rounds >= options.rounds_per_case);
            if !suits || options.skip_cases_with_saved_results && has_result() {
                continue;
            }
            let begun = Instant::now();
            let runner = ChaosCaseRunner {
                case: *case,
                balancer_variant: &subject,
                advert_interval: advert,
                binary: &binary,
                options,
            };
            let (lane, rounds) = runner.run(&mut bench, &mut log)?;
            let entry = CaseResult::new(*case, &subject, lane, &rounds, options.check_outage_limits);
            println!("{} | {:.0} s", entry.summary_line(), begun.elapsed().as_secs_f64());
            for wrong in &entry.failed_checks {
                println!("  FAILED: {wrong}");
            }
            if entry.passed() {
                passed += 1
            } else {
                failed += 1
            }
            report::merge_result(&mut entries, entry);
            // Save after each case, so that an interrupted run keeps its results.
            report::write_json(&entries, &json)?;
        }
    }
    if options.write_markdown_page {
        fs::write(directory.join("failover.md"), render_page(&entries, &describe_machine()))?;
    }
    for has_passed in run_disturbances(options, &binary)? {
        if has_passed { passed += 1 } else { failed += 1 }
    }
    println!("{passed} passed, {failed} failed");
    Ok(failed == 0)
}

/// Runs the selected disturbances, and returns whether each of them has passed on each site.
fn run_disturbances(options: &Options, binary: &Path) -> Result<Vec<bool>> {
    let mut sites = Vec::new();
    // `komainu setup` does not write the policy `safety`.
    let cluster_types = options.disturbance_cluster_types.iter();
    for cluster_type in cluster_types.filter(|t| **t != ClusterType::PairWithSafetyPolicy) {
        for data_path in &options.disturbance_data_paths {
            sites.push(SiteKind::Komainu(KomainuVariant {
                binary: binary.to_owned(),
                cluster_type: *cluster_type,
                data_path: data_path.clone(),
                extra_node_config: node_config_additions(options),
            }));
        }
    }
    if options.keepalived_intervals.contains(&disturbance::DEFAULT_ADVERT_INTERVAL) {
        sites.push(SiteKind::Keepalived);
    }
    disturbance::run(&disturbance::Plan {
        sites,
        disturbances: options.disturbances.clone(),
        rounds: options.rounds_per_case,
        jobs: options.jobs,
        output_dir: Path::new(OUTPUT_DIR).join(format!("disturbances-{}", std::process::id())),
    })
}

/// Returns the TOML tables that `--profile` and `--node-extra` add to every node file.
fn node_config_additions(options: &Options) -> String {
    let profile = match options.timing_profile.as_str() {
        "default" => String::new(),
        other => format!("[timing]\nprofile = \"{other}\"\n"),
    };
    format!("{profile}{}", options.extra_node_config)
}

/// Returns every Komainu and keepalived configuration on which the cases run.
fn balancer_variants_to_test(
    options: &Options,
    binary: &Path,
) -> Vec<(BalancerVariantUnderTest, Option<AdvertInterval>)> {
    let commit = current_commit();
    let mut subjects = Vec::new();
    for shape in &options.cluster_types {
        for lane in &options.data_paths {
            let subject = BalancerVariantUnderTest {
                name: lane.clone(),
                cluster_type: Some(*shape),
                timing_profile: options.timing_profile.clone(),
                commit: commit.clone(),
                build_profile: build_profile(binary).to_owned(),
                extra_node_config: options.extra_node_config.clone(),
            };
            subjects.push((subject, None));
        }
    }
    for advert in &options.keepalived_intervals {
        let subject = BalancerVariantUnderTest {
            name: advert.label(),
            cluster_type: None,
            timing_profile: String::new(),
            commit: commit.clone(),
            build_profile: String::new(),
            extra_node_config: String::new(),
        };
        subjects.push((subject, Some(*advert)));
    }
    subjects
}

/// Runs one chaos case on one Komainu or keepalived configuration.
struct ChaosCaseRunner<'a> {
    case: ChaosCase,
    balancer_variant: &'a BalancerVariantUnderTest,
    advert_interval: Option<AdvertInterval>,
    binary: &'a Path,
    options: &'a Options,
}

impl ChaosCaseRunner<'_> {
    /// Runs all rounds of the chaos case. The running cluster in `bench` is reused if it meets the
    /// case's requirements. Returns the name of the data path that was used, and each round's
    /// result.
    fn run(
        &self,
        bench: &mut Option<ClusterUnderLoad>,
        log: &mut fs::File,
    ) -> Result<(Option<String>, Vec<RoundResult>)> {
        let (case, subject) = (self.case, self.balancer_variant);
        let preload = match case {
            ChaosCase::SlowDisk | ChaosCase::PowerOffSlowDisks => Some(PreloadLibrary::SlowFsync),
            ChaosCase::ClockSetBack => Some(PreloadLibrary::WallClock),
            _ => None,
        };
        let needs = TestEnvironmentRequirements {
            needs_size_limited_disks: case == ChaosCase::DiskFull && self.advert_interval.is_none(),
            ld_preload_library: preload.filter(|_| self.advert_interval.is_none()),
        };
        *bench = bench.take().filter(|s| s.requirements == needs);
        if let Some(used) = bench
            && let Err(e) = used.product_under_test.revert_changes()
        {
            eprintln!(
                "{} on {}: failed to reset the lab, building a new one: {e:#}",
                case.name(),
                subject.name
            );
            *bench = None;
        }
        let mut rounds: Vec<RoundResult> = Vec::new();
        let mut lane = None;
        let mut required_rounds = self.options.rounds_per_case;
        while rounds.len() < required_rounds {
            // Build a new lab for the first round and after a failed round. The failed lab's files
            // are kept for debugging, and its state is not reused.
            let on = match bench.take() {
                Some(on) => bench.insert(on),
                None => match self.build_cluster(needs) {
                    Ok(built) => bench.insert(built),
                    Err(e) => {
                        rounds.push(round_result_for_failed_start(&e));
                        break;
                    }
                },
            };
            lane = on.product_under_test.data_path_name().or(lane);
            let round = on.clients.run_round(on.product_under_test.as_mut(), case, rounds.len());
            let line = serde_json::json!({
                "case": case.name(), "subject": subject.name, "cluster": subject.cluster_type.map(ClusterType::name),
                "profile": subject.timing_profile, "commit": subject.commit, "round": rounds.len() + 1, "result": &round,
            });
            writeln!(log, "{line}")?;
            let wrong = self.round_failed(&round);
            rounds.push(round);
            if wrong {
                on.product_under_test.lab().keep_dir();
                eprintln!(
                    "{} on {}: round {} failed\n{}",
                    case.name(),
                    subject.name,
                    rounds.len(),
                    on.product_under_test.log_tails()
                );
                *bench = None;
            } else if rounds.len() == required_rounds && self.exceeds_a_median_limit(&rounds) {
                required_rounds = required_rounds.max(FULL_ROUNDS);
            }
        }
        Ok((lane, rounds))
    }

    fn exceeds_a_median_limit(&self, rounds: &[RoundResult]) -> bool {
        let result = CaseResult::new(self.case, self.balancer_variant, None, rounds, true);
        let exceeds = |shape| result.exceeds_a_median_limit(self.case, shape);
        self.options.check_outage_limits && self.balancer_variant.cluster_type.is_some_and(exceeds)
    }

    fn round_failed(&self, round: &RoundResult) -> bool {
        let Some(shape) = self.balancer_variant.cluster_type else { return !round.wrong.is_empty() };
        let bounds = self.case.pass_criteria(shape);
        let two_owners = match bounds.split_brain_limit {
            Some(end) => u128::from(round.two_owners_after_ms) > end.as_millis(),
            None => round.two_owners_ms > 0,
        };
        let broken = bounds.connections_must_survive && round.crowds.iter().any(|c| c.broken > 0);
        !round.wrong.is_empty() || two_owners || broken
    }

    fn build_cluster(&self, needs: TestEnvironmentRequirements) -> Result<ClusterUnderLoad> {
        let side: Box<dyn ProductUnderTest> = match (self.advert_interval, self.balancer_variant.cluster_type)
        {
            (Some(advert), _) => Box::new(KeepalivedPair::start(advert)?),
            (None, shape) => Box::new(KomainuCluster::start(&TestClusterOptions {
                binary: self.binary.to_owned(),
                cluster_type: shape.unwrap_or(ClusterType::PairWithWitness),
                data_path: self.balancer_variant.name.clone(),
                forwarding_modes: self.options.forwarding_modes.clone(),
                health_checks_enabled: true,
                extra_node_config: node_config_additions(self.options),
                small_disks: needs.needs_size_limited_disks,
                preload_library: needs.ld_preload_library,
            })?),
        };
        Ok(ClusterUnderLoad {
            requirements: needs,
            clients: LongLivedClients::new(side.as_ref(), self.options.client_connection_count)?,
            product_under_test: side,
        })
    }
}

fn round_result_for_failed_start(e: &anyhow::Error) -> RoundResult {
    RoundResult { wrong: vec![format!("the cluster failed to start: {e:#}")], ..RoundResult::default() }
}

/// Returns the abbreviated hash of the checked-out commit, with `+changes` if tracked files are
/// modified.
fn current_commit() -> String {
    let git = |args: &[&str]| {
        // This runs as root, but the repository may belong to another user.
        let output = Command::new("git").args(["-c", "safe.directory=*"]).args(args).output().ok()?;
        output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
    };
    let Some(commit) = git(&["rev-parse", "--short", "HEAD"]) else { return "unknown".to_owned() };
    // Ignore changes to the documentation, which includes the published results.
    let changed = git(&["status", "--porcelain", "--untracked-files=no", "--", ".", ":!docs", ":!*.md"]);
    if changed.is_none_or(|c| c.is_empty()) { commit } else { format!("{commit}+changes") }
}

/// Returns `release` or `debug`, depending on the binary's directory.
fn build_profile(binary: &Path) -> &'static str {
    if binary.components().any(|c| c.as_os_str() == "release") { "release" } else { "debug" }
}

/// Replaces the selected cases and disturbances with those in `names`.
fn select_cases(options: &mut Options, names: &[String]) -> Result<()> {
    options.chaos_cases.clear();
    options.disturbances.clear();
    for name in names {
        if name == "disturbances" {
            options.disturbances.extend(Disturbance::ALL);
        } else if let Some(disturbance) = Disturbance::from_name(name) {
            options.disturbances.push(disturbance);
        } else {
            let case =
                ChaosCase::from_name(name).with_context(|| format!("unknown case \"{name}\": see --list"))?;
            options.chaos_cases.push(case);
        }
    }
    Ok(())
}

fn parse_options() -> Result<Option<Options>> {
    let mut options = Options {
        chaos_cases: ChaosCase::ALL.to_vec(),
        disturbances: Disturbance::ALL.to_vec(),
        disturbance_data_paths: vec![disturbance::DEFAULT_DATA_PATH.to_owned()],
        disturbance_cluster_types: vec![ClusterType::PairWithWitness, ClusterType::Pair],
        jobs: DEFAULT_JOBS,
        rounds_per_case: FULL_ROUNDS,
        data_paths: ["af_packet", "tc", "xdp"].map(str::to_owned).to_vec(),
        cluster_types: vec![ClusterType::PairWithWitness],
        timing_profile: "default".to_owned(),
        keepalived_intervals: AdvertInterval::ALL.to_vec(),
        forwarding_modes: ["nat", "dsr", "nat-transparent"].map(str::to_owned).to_vec(),
        client_connection_count: 1000,
        extra_node_config: String::new(),
        check_outage_limits: true,
        skip_cases_with_saved_results: false,
        discard_old_results: false,
        write_markdown_page: false,
    };
    let list = |text: &str| -> Vec<String> {
        text.split(',').map(|w| w.trim().to_owned()).filter(|w| !w.is_empty() && w != "none").collect()
    };
    let mut args = std::env::args().skip(1);
    while let Some(arg) = args.next() {
        let mut value = || args.next().with_context(|| format!("{arg} needs a value\n{USAGE}"));
        match arg.as_str() {
            "--cases" => {
                let text = value()?;
                if text != "all" {
                    select_cases(&mut options, &list(&text))?;
                }
            }
            "--rounds" => options.rounds_per_case = value()?.parse().context("--rounds needs a number")?,
            "--jobs" => options.jobs = value()?.parse().context("--jobs needs a number")?,
            "--lanes" => {
                options.data_paths = list(&value()?);
                options.disturbance_data_paths.clone_from(&options.data_paths);
            }
            "--clusters" => {
                options.cluster_types = list(&value()?)
                    .iter()
                    .map(|name| {
                        ClusterType::from_name(name)
                            .with_context(|| format!("unknown cluster type \"{name}\"\n{USAGE}"))
                    })
                    .collect::<Result<_>>()?;
                options.disturbance_cluster_types.clone_from(&options.cluster_types);
            }
            "--profile" => {
                options.timing_profile = value()?;
                if !["default", "fast"].contains(&options.timing_profile.as_str()) {
                    bail!("unknown profile \"{}\"\n{USAGE}", options.timing_profile);
                }
            }
            "--peers" => {
                let text = value()?;
                if text != "all" {
                    options.keepalived_intervals = list(&text)
                        .iter()
                        .map(|label| {
                            AdvertInterval::from_label(label)
                                .with_context(|| format!("unknown keepalived setup \"{label}\"\n{USAGE}"))
                        })
                        .collect::<Result<_>>()?;
                }
            }
            "--modes" => {
                options.forwarding_modes = list(&value()?);
                let known = |m: &String| ["nat", "dsr", "nat-transparent"].contains(&m.as_str());
                if options.forwarding_modes.is_empty() || !options.forwarding_modes.iter().all(known) {
                    bail!(
                        "invalid --modes {:?}: expected one or more of nat, dsr, \
                         nat-transparent\n{USAGE}",
                        options.forwarding_modes
                    );
                }
            }
            "--connections" => {
                options.client_connection_count = value()?.parse().context("--connections needs a number")?
            }
            "--node-extra" => options.extra_node_config = fs::read_to_string(value()?)?,
            "--no-timing" => options.check_outage_limits = false,
            "--missing" => options.skip_cases_with_saved_results = true,
            "--fresh" => options.discard_old_results = true,
            "--docs" => options.write_markdown_page = true,
            "--list" => {
                for case in ChaosCase::ALL {
                    println!("{:<21} {}", case.name(), case.description());
                }
                println!("\nDisturbances:");
                for disturbance in Disturbance::ALL {
                    println!("{:<21} {}", disturbance.name, disturbance.fault);
                }
                return Ok(None);
            }
            // The disturbances start this binary as their backends and as the local program.
            disturbance::server::SERVE_OPTION => {
                disturbance::server::serve(value()?.parse().context("invalid port")?)?;
                return Ok(None);
            }
            _ => bail!("unknown option {arg}\n{USAGE}"),
        }
    }
    if options.rounds_per_case == 0 || options.jobs == 0 {
        bail!("--rounds and --jobs must be at least 1");
    }
    Ok(Some(options))
}
