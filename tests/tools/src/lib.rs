//! The programs behind the long make targets: benchmarks, chaos and soak runs, and tests in containers
//! and virtual machines. `make test` does not compile them.

// Only tests call this code, so a setup failure may simply panic and fail the test.
#![allow(clippy::unwrap_used)]

pub mod bench;
pub mod disturbance;
mod root_fs;
pub mod service;
pub mod size;
pub mod soak;
pub mod vm;
