//! `make chaos`: measures from the outside how a pair of balancers behaves when machines, cables
//! and disks fail.
//!
//! - [`case`] defines the cases and their pass criteria.
//! - [`product`] is the interface to the product under test. [`komainu`] implements it for the
//!   real binary, on any data path and cluster [`cluster_type`]. [`keepalived`] implements it for
//!   comparison.
//! - [`fault`] plays each case with the shared [faults](crate::faults).
//! - [`round`] runs a case once and takes the measurements.
//! - [`report`] writes `target/chaos/results.json`, and [`results_page`] writes `target/chaos/failover.md`.
//! - [`administrator`] makes changes, for the tests that check that no change is lost.

pub mod administrator;
pub mod case;
pub mod cluster_type;
pub mod fault;
pub mod keepalived;
pub mod komainu;
pub mod product;
pub mod report;
pub mod results_page;
pub mod round;

pub use case::ChaosCase;
pub use cluster_type::ClusterType;
pub use product::ProductUnderTest;
pub use round::{LongLivedClients, RoundResult};
