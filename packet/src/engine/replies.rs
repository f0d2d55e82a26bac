//! Builds the engine's responses to dropped frames: TCP resets (RFC 9293) and ICMP errors (RFC 792,
//! RFC 4443).
//!
//! A response is sent to the source MAC address of the dropped frame, on the same port and with the
//! same VLAN tags.

use std::net::IpAddr;

use super::context::{FrameContext, IcmpError, NotForwarded};
use super::frame::FrameMut;
use super::token_bucket::TokenBucket;
use crate::drops::Reason;
use crate::wire::ethernet::Mac;
use crate::wire::icmp::IcmpErrorKind;
use crate::wire::{
    DissectedFrame, Fragment, NetworkLayer, ParsedIpHeaders, Transport, bytes, ip, proto, tcp,
};

/// Maximum number of resets and ICMP errors per second. RFC 1812 §4.3.2.8 and RFC 4443 §2.4 (f)
/// require a limit but give no number. This one is far above what the clients of a working service
/// trigger, and far below the rate of a flood.
const REPLIES_PER_SECOND: u32 = 1000;
/// Size of the longest response: an ICMPv6 error of 1280 bytes behind an Ethernet header with two
/// VLAN tags.
const MAX_REPLY_LEN: usize = 1280 + 14 + 8;

/// Holds the buffer of the most recent response, and the rate limit on responses.
#[derive(Debug)]
pub(crate) struct ReplyBuilder {
    frame: Vec<u8>,
    rate_limiter: TokenBucket,
}

impl ReplyBuilder {
    pub(crate) fn new() -> ReplyBuilder {
        ReplyBuilder {
            frame: Vec::with_capacity(MAX_REPLY_LEN),
            rate_limiter: TokenBucket::new(REPLIES_PER_SECOND),
        }
    }

    /// Returns the most recent response as a complete Ethernet frame.
    pub(crate) fn frame(&self) -> &[u8] {
        &self.frame
    }

    /// Starts a response with an Ethernet header from `own` to `dst`, copying the VLAN tags and
    /// EtherType from `frame`. Returns the buffer to append the payload to.
    pub(crate) fn write_reply_ethernet_header(
        &mut self,
        frame: &[u8],
        l3: usize,
        dst: Mac,
        own: Mac,
    ) -> &mut Vec<u8> {
        self.frame.clear();
        self.frame.extend_from_slice(&dst);
        self.frame.extend_from_slice(&own);
        self.frame.extend_from_slice(bytes::clamped_slice(frame, 12, l3));
        &mut self.frame
    }

    /// Builds the reset for a TCP segment.
    pub(crate) fn build_rate_limited_reset(
        &mut self,
        cx: &FrameContext<'_>,
        frame: &FrameMut<'_>,
        d: &DissectedFrame,
        ip: &ParsedIpHeaders,
    ) -> Result<(), NotForwarded> {
        let Some(reset) =
            tcp::SegmentFields::rst_reply_to(bytes::clamped_slice(frame.bytes, ip.l4_offset, ip.end_offset))
        else {
            return Err(Reason::DeadBackend.into());
        };
        if !self.rate_limiter.try_take(cx.now) {
            return Err(Reason::AnswerRate.into());
        }
        self.build_reset(frame, d, ip, &reset);
        Ok(())
    }

    /// Builds `reset` as the response to a frame. The caller applies its own rate limit.
    pub(crate) fn build_reset(
        &mut self,
        frame: &FrameMut<'_>,
        d: &DissectedFrame,
        ip: &ParsedIpHeaders,
        reset: &tcp::SegmentFields,
    ) {
        let mut segment = [0; tcp::MIN_HEADER_LEN];
        reset.emit(&mut segment, ip.dst, ip.src);
        let reply = self.write_reply_ethernet_header(frame.bytes, ip.l3_offset, d.src, d.dst);
        ip::Header::new(ip.dst, ip.src, proto::TCP).append_to_buffer(segment.len(), reply);
        reply.extend_from_slice(&segment);
    }

    /// Builds an ICMP error about a packet, if RFC 1122 §3.2.2, RFC 4443 §2.4 (e) and the rate
    /// limit allow it. Returns whether an error was built.
    pub(crate) fn build_icmp_error(
        &mut self,
        cx: &FrameContext<'_>,
        frame: &FrameMut<'_>,
        d: &DissectedFrame,
        from: IpAddr,
        error: IcmpError,
    ) -> bool {
        let NetworkLayer::Ip(ip) = &d.network_layer else { return false };
        if !may_trigger_icmp_error(ip) || from.is_ipv6() != ip.is_v6() || !self.rate_limiter.try_take(cx.now)
        {
            return false;
        }
        let kind = match error {
            IcmpError::TtlExceeded => IcmpErrorKind::TtlExceeded,
            IcmpError::TooBig { mtu } => IcmpErrorKind::PacketTooBig { mtu },
            IcmpError::PortUnreachable(_) => IcmpErrorKind::PortUnreachable,
        };
        let reply = self.write_reply_ethernet_header(frame.bytes, ip.l3_offset, d.src, d.dst);
        kind.append_packet(
            from,
            ip.src,
            bytes::clamped_slice(frame.bytes, ip.l3_offset, ip.end_offset),
            reply,
        );
        true
    }
}

/// Returns whether a packet may trigger an ICMP error. The packet must be TCP or UDP and must have
/// a unicast source. Non-first fragments never trigger an error.
fn may_trigger_icmp_error(ip: &ParsedIpHeaders) -> bool {
    let one = match ip.src {
        IpAddr::V4(a) => !(a.is_multicast() || a.is_broadcast() || a.is_unspecified() || a.is_loopback()),
        IpAddr::V6(a) => !(a.is_multicast() || a.is_unspecified() || a.is_loopback()),
    };
    one && matches!(ip.transport, Transport::Tcp { .. } | Transport::Udp { .. })
        && !matches!(ip.fragment, Fragment::NonFirst { .. })
}
