//! Encodes and decodes the virtio-net header, which describes a frame's pending offloads.
//!
//! A frame from a veth or virtio interface, or one that GRO has merged, can be a GSO frame of up to
//! 64 KiB whose checksum field holds only the pseudo-header sum. The virtio-net header
//! (`PACKET_VNET_HDR`) records this. When the header is passed back with the outgoing frame, the
//! kernel or the NIC does the segmentation and completes the checksum. GSO frames are therefore
//! forwarded whole, and no frame is transmitted with an incomplete checksum.

use crate::engine::{Gso, OffloadMetadata};

/// Length of `struct virtio_net_hdr` (virtio 1.2 §5.1.6, without `num_buffers`).
pub const VNET_HDR_LEN: usize = 10;

/// `VIRTIO_NET_HDR_F_NEEDS_CSUM`.
const F_NEEDS_CSUM: u8 = 1;

/// `VIRTIO_NET_HDR_GSO_TCPV4`.
const GSO_TCPV4: u8 = 1;

/// `VIRTIO_NET_HDR_GSO_TCPV6`.
const GSO_TCPV6: u8 = 4;

/// `VIRTIO_NET_HDR_GSO_UDP_L4`.
const GSO_UDP_L4: u8 = 5;

/// `VIRTIO_NET_HDR_GSO_ECN`: the frame has ECN bits that segmentation must handle specially (RFC
/// 3168).
const GSO_ECN: u8 = 0x80;

/// Decodes the virtio-net header of a received frame. Returns `None` for a GSO type that cannot be
/// forwarded.
///
/// The fields are in host byte order, because `PACKET_VNET_HDR` uses the legacy layout.
pub fn decode_vnet_header(head: &[u8; VNET_HDR_LEN]) -> Option<OffloadMetadata> {
    let [flags, gso_type, h0, h1, s0, s1, c0, c1, o0, o1] = *head;
    let gso = match gso_type & !GSO_ECN {
        0 => Gso::None,
        GSO_TCPV4 => Gso::TcpV4,
        GSO_TCPV6 => Gso::TcpV6,
        GSO_UDP_L4 => Gso::UdpL4,
        _ => return None,
    };
    Some(OffloadMetadata {
        needs_csum: flags & F_NEEDS_CSUM != 0,
        csum_start: u16::from_ne_bytes([c0, c1]),
        csum_offset: u16::from_ne_bytes([o0, o1]),
        gso,
        gso_size: u16::from_ne_bytes([s0, s1]),
        hdr_len: u16::from_ne_bytes([h0, h1]),
    })
}

/// Overwrites a received frame's header with the header for sending it. The ECN flag is preserved.
pub fn encode_vnet_header(offload: &OffloadMetadata, head: &mut [u8; VNET_HDR_LEN]) {
    let ecn = head[1] & GSO_ECN;
    *head = [0; VNET_HDR_LEN];
    if offload.needs_csum {
        head[0] = F_NEEDS_CSUM;
        head[6..8].copy_from_slice(&offload.csum_start.to_ne_bytes());
        head[8..10].copy_from_slice(&offload.csum_offset.to_ne_bytes());
    }
    head[1] = match offload.gso {
        Gso::None => 0,
        Gso::TcpV4 => GSO_TCPV4 | ecn,
        Gso::TcpV6 => GSO_TCPV6 | ecn,
        Gso::UdpL4 => GSO_UDP_L4,
    };
    if offload.gso != Gso::None {
        head[2..4].copy_from_slice(&offload.hdr_len.to_ne_bytes());
        head[4..6].copy_from_slice(&offload.gso_size.to_ne_bytes());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_survives_decode_and_encode() {
        let mut head = [1, GSO_TCPV4 | GSO_ECN, 0, 0, 0, 0, 0, 0, 0, 0];
        head[2..4].copy_from_slice(&66u16.to_ne_bytes());
        head[4..6].copy_from_slice(&1448u16.to_ne_bytes());
        head[6..8].copy_from_slice(&34u16.to_ne_bytes());
        head[8..10].copy_from_slice(&16u16.to_ne_bytes());
        let offload = decode_vnet_header(&head).unwrap();
        assert_eq!((offload.gso, offload.gso_size, offload.csum_start), (Gso::TcpV4, 1448, 34));
        let before = head;
        encode_vnet_header(&offload, &mut head);
        assert_eq!(head, before);
    }

    #[test]
    fn data_valid_flag_is_not_forwarded() {
        // VIRTIO_NET_HDR_F_DATA_VALID.
        let mut head = [2, 0, 0, 0, 0, 0, 0, 0, 0, 0];
        let offload = decode_vnet_header(&head).unwrap();
        encode_vnet_header(&offload, &mut head);
        assert_eq!(head, [0; VNET_HDR_LEN]);
    }

    #[test]
    fn completed_checksum_clears_the_offload_request() {
        let mut head = [1, 0, 0, 0, 0, 0, 34, 0, 16, 0];
        let mut offload = decode_vnet_header(&head).unwrap();
        offload.needs_csum = false;
        encode_vnet_header(&offload, &mut head);
        assert_eq!(head, [0; VNET_HDR_LEN]);
    }

    #[test]
    fn unknown_gso_type_is_rejected() {
        // VIRTIO_NET_HDR_GSO_UDP requests IP fragmentation of a datagram. Kernels since 4.14 do not
        // produce it.
        assert_eq!(decode_vnet_header(&[0, 3, 0, 0, 0, 0, 0, 0, 0, 0]), None);
    }
}
