//! A test network of network namespaces on one machine, used by `komainu demo`, the system tests
//! and the benchmarks.
//!
//! - [`topology`] describes a lab as data, with [`StandardTopology`] as the default. [`Lab::build`] creates
//!   it.
//! - [`Host::run_in_namespace`], [`Host::spawn_thread`] and [`Host::start_process`] run code, threads and processes inside a
//!   host.
//! - [`Lab::partition`], [`Lab::unplug_cable`], [`Process::signal`] and similar methods inject faults.
//! - [`traffic`] provides real servers and clients that record their results.
//! - [`vip_monitor`] records which host answers for a VIP.
//! - [`cluster`] runs the real binary in the lab and controls it through its CLI.
//! - [`demo`] implements `komainu demo`.
//!
//! The lab leaves nothing behind, even after a crash. Namespaces are held only by file descriptors
//! ([`netns`]), child processes die with their parent ([`process`]), and a leftover working
//! directory is removed by the next lab.

#[allow(unsafe_code)]
mod bpf;
pub mod cluster;
pub mod demo;
pub mod error;
mod host;
mod lab;
mod net;
pub mod netns;
pub mod pcap;
pub mod process;
pub mod standard;
pub mod switch_filter;
pub mod tap;
pub mod topology;
pub mod traffic;
pub mod vip_monitor;
mod workdir;

pub use error::{LabError, Result};
pub use host::{Host, Interface, mac_string};
pub use lab::Lab;
pub use process::Process;
pub use topology::{StandardTopology, Topology, addr};
pub use workdir::clean_up_on_signals;
