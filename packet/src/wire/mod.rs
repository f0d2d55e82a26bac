//! Wire formats, with one file per protocol.
//!
//! The per-packet parser, [`dissect()`], is written by hand for speed. It reads a frame once
//! through zero-copy views (`Frame`, `Packet`, `Segment`) and returns every offset and field that
//! the hot path needs.
//!
//! Messages off the fast path use libraries. pnet parses and builds ARP packets and writes Ethernet
//! headers. etherparse parses and builds neighbour discovery messages, and builds ICMP errors, TCP
//! resets and the IP headers of generated packets. The code uses etherparse's header types instead
//! of its `PacketBuilder`, which moves several kilobytes of state per packet.
//!
//! # Panic freedom
//! Input comes from the network, so no input may panic the process.
//!
//! - Slices are never indexed. Access goes through [`bytes`], which tolerates out-of-bounds
//!   offsets, through `get`, or through the libraries' length-checked constructors.
//! - Offsets are `usize` sums of a few 16-bit fields and cannot overflow. Subtractions saturate.
//! - Loops over options and extension headers advance on every step and have a bounded number of
//!   steps.
//!
//! `new_checked` rejects short buffers, so the zero from an out-of-bounds read never reaches a
//! caller. The fuzz targets in `tests/fuzz` exercise this module with arbitrary input.
//!
//! # Not supported
//! LLC/SNAP frames, MPLS and frames with more than two VLAN tags are treated as non-IP
//! ([`dissect::NetworkLayer::Other`]). IPv6 jumbograms (RFC 2675) and source routing (RFC 5095,
//! RFC 7126) are rejected with their own drop reasons.

pub mod arp;
pub mod bytes;
pub mod dissect;
pub mod ethernet;
pub mod fragment;
pub mod icmp;
pub mod ip;
pub mod ipv4;
pub mod ipv6;
pub mod malformed;
pub mod ndp;
pub mod proto;
pub mod quoted;
pub mod tcp;
pub mod tunnel;
pub mod udp;

mod pretty;
#[cfg(test)]
mod tests;

pub use self::dissect::{DissectedFrame, Fragment, NetworkLayer, ParsedIpHeaders, Transport, dissect};
pub use self::ethernet::EtherType;
pub use self::malformed::Malformed;
pub use self::pretty::FrameSummary;
pub use self::quoted::QuotedPacket;
