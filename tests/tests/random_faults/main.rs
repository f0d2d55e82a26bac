//! `make suite NAME=random-faults`: random, overlapping faults on the real binary, while administrators make
//! changes. The section "Chaos tests" of `docs/internals/testing.md` gives the rules.
//!
//! - [`schedule`] derives the faults and changes of an episode from a seed.
//! - [`ledger`] records which changes the cluster acknowledged.
//! - [`store_guard`] decides whether a store may fail.
//! - [`owners`] decides when two owners are allowed.
//! - [`episode`] runs a schedule and checks the result.

// A failed setup step should fail the test, so helpers may call `unwrap`.
#![allow(clippy::unwrap_used)]

mod episode;
mod ledger;
mod owners;
mod schedule;
mod store_guard;

komainu_tests::use_test_scheduler!();

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::str::FromStr;
use std::time::{Duration, Instant};

use komainu_tests::chaos::ClusterType;

use self::episode::EpisodeRunner;
use self::schedule::Schedule;

/// Environment variable with the duration of a run in minutes. The value 0 runs one episode.
const MINUTES_ENV_VAR: &str = "KOMAINU_RANDOM_MINUTES";
/// Environment variable with the seed of the first episode. Each further episode uses the next seed.
const SEED_ENV_VAR: &str = "KOMAINU_RANDOM_SEED";
/// A cluster is replaced after this many episodes, which bounds the size of its state and its logs.
const EPISODES_PER_CLUSTER: usize = 10;
/// A run ends early after this many failed episodes.
const MAX_FAILED_EPISODES: usize = 5;

fn number_from_env<T: FromStr>(name: &str, default: T) -> T {
    let Ok(text) = std::env::var(name) else { return default };
    text.parse().unwrap_or_else(|_| panic!("invalid {name} \"{text}\": expected a whole number"))
}

/// Runs episodes until the time is over. After a failure, the run continues on a new cluster.
fn run_episodes(cluster_type: ClusterType) {
    let end = Instant::now() + Duration::from_secs(60 * number_from_env(MINUTES_ENV_VAR, 5));
    let first_seed: u64 = number_from_env(SEED_ENV_VAR, 1);
    let name = cluster_type.name();
    let mut next_seed = first_seed;
    let mut failed_seeds = Vec::new();
    let mut acknowledged_changes = 0;
    loop {
        let mut seed = next_seed;
        // A cluster that is dropped in a panic prints the end of its logs and keeps its files.
        let outcome = catch_unwind(AssertUnwindSafe(|| {
            let mut runner = EpisodeRunner::start(cluster_type);
            for episode in 0..EPISODES_PER_CLUSTER {
                seed = next_seed;
                next_seed += 1;
                let schedule = Schedule::generate(cluster_type, seed, episode);
                let summary = runner
                    .run(&schedule)
                    .unwrap_or_else(|e| panic!("{name}, seed {seed}: FAILED: {e:#}\n{schedule}"));
                println!("{name}, seed {seed}: {summary}");
                acknowledged_changes += summary.acknowledged_changes;
                if Instant::now() >= end {
                    break;
                }
            }
        }));
        if outcome.is_err() {
            failed_seeds.push(seed);
        }
        if Instant::now() >= end || failed_seeds.len() >= MAX_FAILED_EPISODES {
            break;
        }
    }
    let episodes = next_seed - first_seed;
    println!("{name}: {episodes} episodes from seed {first_seed}, {} failed", failed_seeds.len());
    assert!(failed_seeds.is_empty(), "{name}: the episodes with the seeds {failed_seeds:?} failed");
    assert!(acknowledged_changes > 0, "{name}: no change was acknowledged, so the run proves nothing");
}

#[test]
#[ignore = "long"]
fn availability_pair_survives_random_faults() {
    run_episodes(ClusterType::Pair);
}

#[test]
#[ignore = "long"]
fn safety_pair_survives_random_faults() {
    run_episodes(ClusterType::PairWithSafetyPolicy);
}

#[test]
#[ignore = "long"]
fn pair_with_a_witness_survives_random_faults() {
    run_episodes(ClusterType::PairWithWitness);
}
