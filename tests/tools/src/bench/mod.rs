//! The benchmarks behind `make bench`. They compare Komainu's data paths with kernel forwarding and
//! nftables DNAT between the same two hosts.
//!
//! | module | contents |
//! |---|---|
//! | [`return_path`] | per-packet cost of the eBPF program on the return path |
//! | [`baselines`] | nftables and IPVS configurations to compare with |
//! | [`baseline_program`] | per-packet cost of the eBPF program, relative to another build |
//! | [`connection_cost`] | CPU time of all threads per connection, in a steady state |
//! | [`engine_thread`] | the maximum rates of the single engine thread |
//! | [`idle`] | CPU time and memory of idle daemons |
//! | [`conntrack`] | raising the kernel's connection tracking limit |
//! | [`memory`] | memory used by flows |
//! | [`paths`] | the test network and the paths through it |
//! | [`flood`] | the effect of a SYN flood on established connections |
//! | `generator` | the in-kernel traffic generator |
//! | `handshake_times` | the generator's histogram of waits |
//! | [`pair`] | real daemons behind the generator |
//! | [`rate_sweep`] | what a pair's clients get at each rate of new connections |
//! | [`saturation`] | the highest rates of a pair |
//! | [`measure`] | traffic senders and receivers |
//! | [`program`] | per-packet cost of the eBPF program, without a network |
//! | [`report`] | results as JSON and Markdown |
//! | [`wire`] | packets per second from an in-kernel traffic generator |

pub mod baseline_program;
pub mod baselines;
pub mod connection_cost;
pub mod conntrack;
pub mod engine_thread;
pub mod flood;
mod generator;
mod handshake_times;
pub mod idle;
pub mod measure;
pub mod memory;
pub mod pair;
pub mod paths;
pub mod program;
pub mod rate_sweep;
pub mod report;
pub mod return_path;
pub mod saturation;
pub mod wire;
