//! Formats a frame as one line in the style of tcpdump, for debugging and test failures.

use std::fmt;
use std::net::IpAddr;

use etherparse::{TcpSlice, icmpv4, icmpv6};

use super::arp;
use super::bytes;
use super::dissect::{Fragment, NetworkLayer, ParsedIpHeaders, Transport, dissect};
use super::ethernet;
use super::icmp;
use super::ndp;

/// Displays a frame as a one-line summary.
pub struct FrameSummary<'a>(pub &'a [u8]);

impl fmt::Display for FrameSummary<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let frame = match dissect(self.0) {
            Ok(frame) => frame,
            Err(reason) => {
                if let Ok(header) = ethernet::Frame::new_checked(self.0) {
                    write!(
                        f,
                        "{} > {}, ",
                        ethernet::display_mac(header.src()),
                        ethernet::display_mac(header.dst())
                    )?;
                }
                return write!(f, "malformed: {reason} ({} bytes)", self.0.len());
            }
        };
        write!(f, "{} > {}", ethernet::display_mac(frame.src), ethernet::display_mac(frame.dst))?;
        for vlan in frame.vlan.ids() {
            write!(f, ", vlan {vlan}")?;
        }
        match frame.network_layer {
            NetworkLayer::Arp => {
                match arp::ArpMessage::parse(bytes::clamped_slice(self.0, frame.l3_offset, usize::MAX)) {
                    Ok(repr) => write!(f, ", {repr}"),
                    Err(reason) => write!(f, ", ARP malformed: {reason}"),
                }
            }
            NetworkLayer::Other => write!(f, ", {}", frame.ethertype),
            NetworkLayer::Ip(ip) => {
                f.write_str(", ")?;
                format_ip_packet(f, self.0, &ip)
            }
        }
    }
}

fn format_ip_packet(f: &mut fmt::Formatter<'_>, frame: &[u8], ip: &ParsedIpHeaders) -> fmt::Result {
    f.write_str(if ip.is_v6() { "IP6 " } else { "IP " })?;
    match ip.ports() {
        Some((src, dst)) => {
            write!(f, "{} > {}: ", format_endpoint(ip.src, src), format_endpoint(ip.dst, dst))?
        }
        None => write!(f, "{} > {}: ", ip.src, ip.dst)?,
    }
    let data = bytes::clamped_slice(frame, ip.l4_offset, ip.end_offset);
    match ip.transport {
        Transport::Tcp { flags, header_len, .. } => {
            write!(f, "TCP {flags}")?;
            if let Ok(segment) = TcpSlice::from_slice(data) {
                write!(f, " seq {}", segment.sequence_number())?;
                if flags.ack() {
                    write!(f, " ack {}", segment.acknowledgment_number())?;
                }
            }
            write!(f, ", length {}", data.len().saturating_sub(header_len))?;
        }
        Transport::Udp { .. } => {
            write!(f, "UDP, length {}", data.len().saturating_sub(super::udp::HEADER_LEN))?
        }
        Transport::Icmp { icmp_type: kind, code } | Transport::Icmpv6 { icmp_type: kind, code } => {
            match ndp::NdpMessage::parse(frame, ip) {
                Ok(Some(repr)) => write!(f, "{repr}")?,
                _ => {
                    write!(f, "{} type {kind}, code {code}", if ip.is_v6() { "ICMP6" } else { "ICMP" })?;
                    if let (false, icmpv4::TYPE_DEST_UNREACH, icmpv4::CODE_DST_UNREACH_NEED_FRAG)
                    | (true, icmpv6::TYPE_PACKET_TOO_BIG, _) = (ip.is_v6(), kind, code)
                    {
                        write!(f, ", mtu {}", bytes::read_u32(data, 4))?;
                    }
                    if icmp::compute_checksum(data, ip.src, ip.dst) != 0 {
                        f.write_str(" (bad_checksum)")?;
                    }
                }
            }
        }
        Transport::None | Transport::Other => write!(f, "protocol {}, length {}", ip.proto, data.len())?,
    }
    match ip.fragment {
        Fragment::Unfragmented => Ok(()),
        Fragment::First { id } => write!(f, " (first fragment of {id:#x})"),
        Fragment::NonFirst { id, offset, .. } => write!(f, " (fragment of {id:#x} at {offset})"),
    }
}

/// Formats an endpoint as `address.port`, as tcpdump does for both address families.
fn format_endpoint(address: IpAddr, port: u16) -> String {
    format!("{address}.{port}")
}
