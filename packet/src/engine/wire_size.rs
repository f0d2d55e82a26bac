//! Computes the on-wire size of a frame, which may be a GSO frame, and validates offload metadata.

use super::frame::{FrameMut, Gso};
use crate::drops::Reason;
use crate::wire::{self, Fragment, ParsedIpHeaders, Transport};

/// The size of a frame after segmentation: its largest IP packet, the number of packets, and their
/// total layer-3 bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct WireSize {
    pub(crate) largest_packet: usize,
    pub(crate) packets: u64,
    pub(crate) bytes: u64,
}

impl WireSize {
    /// Computes the on-wire size of `frame`.
    #[inline]
    pub(crate) fn from_frame(frame: &FrameMut<'_>, ip: &ParsedIpHeaders) -> WireSize {
        let len = ip.len();
        let whole = WireSize { largest_packet: len, packets: 1, bytes: len as u64 };
        let segment = usize::from(frame.offload.gso_size);
        if frame.offload.gso == Gso::None || segment == 0 {
            return whole;
        }
        let header_len = match ip.transport {
            Transport::Tcp { header_len, .. } => header_len,
            Transport::Udp { .. } => wire::udp::HEADER_LEN,
            _ => return whole,
        };
        let headers = ip.l4_offset + header_len - ip.l3_offset;
        let payload = len.saturating_sub(headers);
        if payload <= segment {
            return whole;
        }
        let packets = payload.div_ceil(segment);
        WireSize {
            largest_packet: headers + segment,
            packets: packets as u64,
            bytes: (payload + packets * headers) as u64,
        }
    }
}

/// Checks that the offload metadata is consistent with the frame's headers. Call this before any
/// rewrite that relies on the metadata.
pub(crate) fn validate_offload_metadata(frame: &FrameMut<'_>, ip: &ParsedIpHeaders) -> Result<(), Reason> {
    let offload = &frame.offload;
    if offload.needs_csum {
        let at = ip.l4_checksum_offset().ok_or(Reason::BadOffload)?;
        let start = usize::from(offload.csum_start);
        if start != ip.l4_offset
            || start + usize::from(offload.csum_offset) != at
            || ip.fragment != Fragment::Unfragmented
        {
            return Err(Reason::BadOffload);
        }
    }
    let fits = match offload.gso {
        Gso::None => true,
        Gso::TcpV4 => !ip.is_v6() && matches!(ip.transport, Transport::Tcp { .. }),
        Gso::TcpV6 => ip.is_v6() && matches!(ip.transport, Transport::Tcp { .. }),
        Gso::UdpL4 => matches!(ip.transport, Transport::Udp { .. }),
    };
    if fits && (offload.gso == Gso::None || ip.fragment == Fragment::Unfragmented) {
        Ok(())
    } else {
        Err(Reason::BadOffload)
    }
}
