//! `make suite NAME=maintenance`: what each action of an operator means for each kind of client. The
//! expected results come from the table "Backend states" in `docs/operations.md`.
//!
//! - [`cell`] lists the combinations, and [`action`] gives the steps of each action.
//! - [`manual`] reads the table, and [`expectations`] applies the table to a cell.
//! - [`service`] writes a cell's configuration, and [`site`] runs the cluster and its [`backend`]s.
//! - [`client`] and [`connection`] send requests, and [`repeater`] keeps them active.
//! - [`trial`] checks one cell from the clients' side, and [`drain_status`] from the operator's side.
//! - [`batch`] takes many cells through their steps on one cluster, with the commands in [`operator`].

// A failed setup step should fail the test, so helpers may call `unwrap`.
#![allow(clippy::unwrap_used)]

mod action;
mod backend;
mod batch;
mod cell;
mod client;
mod connection;
mod drain_status;
mod expectations;
mod manual;
mod operator;
mod repeater;
mod service;
mod site;
mod trial;

komainu_tests::use_test_scheduler!();

use std::panic::catch_unwind;

use self::batch::Departure;
use self::cell::Cell;

/// Environment variable with the seed, which selects the sample and the clients' addresses.
const SEED_ENV_VAR: &str = "KOMAINU_MAINTENANCE_SEED";
/// Environment variable with comma-separated words. A cell runs if its name has all of them.
const CELLS_ENV_VAR: &str = "KOMAINU_MAINTENANCE_CELLS";
const MAX_CELLS_PER_CLUSTER: usize = 400;

fn seed() -> u64 {
    let Ok(text) = std::env::var(SEED_ENV_VAR) else { return 1 };
    text.parse().unwrap_or_else(|_| panic!("invalid {SEED_ENV_VAR} \"{text}\": expected a whole number"))
}

/// Runs the cells on one cluster after another, and prints every failure.
fn assert_cells_pass(cells: &[Cell], departure: Departure) {
    let seed = seed();
    let batch_count = cells.len().div_ceil(MAX_CELLS_PER_CLUSTER);
    let mut failed = 0;
    for batch in cells.chunks(cells.len().div_ceil(batch_count)) {
        // The later batches still run if a cluster fails as a whole.
        failed += catch_unwind(|| batch::run(batch, seed, departure)).unwrap_or(batch.len());
    }
    assert!(failed == 0, "{failed} of {} cells failed with seed {seed}", cells.len());
}

#[test]
fn sampled_cells_behave_as_the_manual_says() {
    assert_cells_pass(&cell::sample(seed()), Departure::Early);
}

#[test]
#[ignore = "long"]
fn all_cells_behave_as_the_manual_says() {
    let filter = std::env::var(CELLS_ENV_VAR).unwrap_or_default();
    let mut cells = cell::valid_cells();
    cells.retain(|cell| cell.matches(&filter));
    assert!(!cells.is_empty(), "no cell matches \"{filter}\": expected words such as Drain,Nat,Udp");
    if filter.is_empty() {
        service::assert_omitted_cells_are_rejected();
    }
    let cells = komainu_tests::pairwise::sample_if_requested(cells);
    assert_cells_pass(&cells, Departure::AfterFailover);
}
