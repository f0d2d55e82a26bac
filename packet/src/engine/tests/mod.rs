//! Black-box tests of the engine: they send frames and check the resulting frames and counters.
//! Forwarded frames are built and parsed with etherparse, independently of the engine's own parser
//! and rewriter.

mod arp_nd;
mod choice;
mod fragments;
mod icmp;
mod limits;
mod modes;
mod offload;
mod offloaded;
mod persistence;
mod ranges;
mod robust;
mod share;
mod teardown;
mod tunnel;
mod tunnel_mtu;
mod world;

use world::*;
