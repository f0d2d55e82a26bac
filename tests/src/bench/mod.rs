//! The benchmarks behind `make bench`. They compare Komainu's data paths with kernel forwarding and
//! nftables DNAT between the same two hosts.
//!
//! | module | contents |
//! |---|---|
//! | [`return_path`] | per-packet cost of the eBPF program on the return path |
//! | [`baselines`] | nftables and IPVS configurations to compare with |
//! | [`engine_thread`] | the maximum rates of the single engine thread |
//! | [`idle`] | CPU time and memory of idle daemons |
//! | [`conntrack`] | raising the kernel's connection tracking limit |
//! | [`memory`] | memory used by flows |
//! | [`paths`] | the test network and the paths through it |
//! | [`flood`] | the effect of a SYN flood on established connections |
//! | [`measure`] | traffic senders and receivers |
//! | [`program`] | per-packet cost of the eBPF program, without a network |
//! | [`report`] | results as JSON and Markdown |
//! | [`wire`] | packets per second from an in-kernel traffic generator |

pub mod baselines;
pub mod conntrack;
pub mod engine_thread;
pub mod flood;
pub mod idle;
pub mod measure;
pub mod memory;
pub mod paths;
pub mod program;
pub mod report;
pub mod return_path;
pub mod wire;
