//! Runs the rules against generated sites in virtual time. The generator knows what each client has really got.
//!
//! - [`model`] is the description of a site that `make suite NAME=healthy-sites` builds for real.
//! - [`traffic`] adds ordinary noise to it, and [`world`] decides the fate of each client.
//! - [`counters`] shows those fates as the data path and the proxy would, and [`balancer`] applies the rules.
//! - [`healthy`], [`faults`], [`changes`] and [`recorded`] are the tests.

// A failed setup step should fail the test, so helpers may call `unwrap`.
#![allow(clippy::unwrap_used)]

mod balancer;
mod changes;
mod counters;
mod faults;
mod healthy;
#[allow(dead_code, reason = "the real sites use the rest")]
#[path = "../../../../tests/tests/healthy_sites/model/mod.rs"]
mod model;
mod recorded;
#[allow(dead_code, reason = "the differential tests use the rest")]
#[path = "../../../../tests/src/kit/rng.rs"]
mod rng;
mod traffic;
mod world;

use self::rng::Rng;

/// Returns the number of sites or traces that a test draws. `make suite NAME=diagnosis` sets a factor.
fn scaled(count: u64) -> u64 {
    count * std::env::var("KOMAINU_DIAGNOSIS_SCALE").map_or(1, |text| text.parse().unwrap())
}
