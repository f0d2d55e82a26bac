//! Splits an IP packet into fragments (RFC 791 §3.2, RFC 8200 §4.5).

use super::{bytes, ipv4, ipv6, proto};

/// Fragment offsets are counted in units of this many bytes.
const FRAGMENT_OFFSET_UNIT: usize = 8;
const IPV4_TOTAL_LEN_OFFSET: usize = 2;
const IPV4_FLAGS_OFFSET: usize = 6;
const IPV4_DONT_FRAGMENT: u16 = 0x4000;
const IPV4_MORE_FRAGMENTS: u16 = 0x2000;
const IPV4_OPTION_END: u8 = 0;
const IPV4_OPTION_NOOP: u8 = 1;
/// The "copied" flag in an IPv4 option's type. If it is set, every fragment must carry the option.
const IPV4_OPTION_COPIED: u8 = 0x80;
const IPV6_PAYLOAD_LEN_OFFSET: usize = 4;
const IPV6_NEXT_HEADER_OFFSET: usize = 6;
const IPV6_FRAGMENT_HEADER_LEN: usize = 8;

/// Returns whether the IPv4 packet at offset `l3` of `frame` has the flag "don't fragment".
pub fn has_dont_fragment(frame: &[u8], l3: usize) -> bool {
    bytes::read_u16(frame, l3 + IPV4_FLAGS_OFFSET) & IPV4_DONT_FRAGMENT != 0
}

/// Calls `emit` with the header and the data of each fragment of an IPv4 packet. The packet may
/// itself be a fragment.
pub fn split_ipv4(packet: &[u8], mtu: usize, mut emit: impl FnMut(&[u8], &[u8])) {
    let Ok(whole) = ipv4::Packet::new_checked(packet) else { return };
    let mut header = bytes::clamped_slice(packet, 0, whole.header_len()).to_vec();
    for (offset, data, is_last) in split_fragment_payload(whole.payload(), mtu.saturating_sub(header.len())) {
        let more = if is_last && !whole.more_fragments() { 0 } else { IPV4_MORE_FRAGMENTS };
        let units = (usize::from(whole.fragment_offset()) + offset) / FRAGMENT_OFFSET_UNIT;
        bytes::put_u16(&mut header, IPV4_TOTAL_LEN_OFFSET, (whole.header_len() + data.len()) as u16);
        bytes::put_u16(&mut header, IPV4_FLAGS_OFFSET, more | units as u16);
        if let Ok(mut fragment) = ipv4::Packet::new_header_only(header.as_mut_slice()) {
            fragment.fill_checksum();
        }
        emit(&header, data);
        erase_first_fragment_only_options(&mut header);
    }
}

/// Calls `emit` with the headers and the data of each fragment of an IPv6 packet that has no
/// extension headers.
pub fn split_ipv6(packet: &[u8], mtu: usize, id: u32, mut emit: impl FnMut(&[u8], &[u8])) {
    let mut headers = [0; ipv6::HEADER_LEN + IPV6_FRAGMENT_HEADER_LEN];
    bytes::put_slice(&mut headers, 0, bytes::clamped_slice(packet, 0, ipv6::HEADER_LEN));
    bytes::put_u8(&mut headers, IPV6_NEXT_HEADER_OFFSET, proto::FRAGMENT);
    bytes::put_u8(&mut headers, ipv6::HEADER_LEN, bytes::read_u8(packet, IPV6_NEXT_HEADER_OFFSET));
    bytes::put_u32(&mut headers, ipv6::HEADER_LEN + 4, id);
    let payload = bytes::clamped_slice(packet, ipv6::HEADER_LEN, usize::MAX);
    for (offset, data, is_last) in split_fragment_payload(payload, mtu.saturating_sub(headers.len())) {
        bytes::put_u16(&mut headers, IPV6_PAYLOAD_LEN_OFFSET, (IPV6_FRAGMENT_HEADER_LEN + data.len()) as u16);
        bytes::put_u16(&mut headers, ipv6::HEADER_LEN + 2, offset as u16 | u16::from(!is_last));
        emit(&headers, data);
    }
}

/// Splits `data` into parts of at most `capacity` bytes. Returns each part's offset, the part, and
/// whether it is the last one.
fn split_fragment_payload(data: &[u8], capacity: usize) -> impl Iterator<Item = (usize, &[u8], bool)> {
    let len = (capacity / FRAGMENT_OFFSET_UNIT).max(1) * FRAGMENT_OFFSET_UNIT;
    data.chunks(len).enumerate().map(move |(n, part)| (n * len, part, (n + 1) * len >= data.len()))
}

/// Overwrites IPv4 options with "no operation" if they belong only in the first fragment. The
/// header keeps its length.
fn erase_first_fragment_only_options(header: &mut [u8]) {
    let mut at = ipv4::MIN_HEADER_LEN;
    loop {
        match bytes::read_u8(header, at) {
            // Reading past the end of the header returns 0, which is the "end of options" type, so
            // the loop ends there too.
            IPV4_OPTION_END => return,
            IPV4_OPTION_NOOP => at += 1,
            kind => {
                let end = at + usize::from(bytes::read_u8(header, at + 1)).max(2);
                if kind & IPV4_OPTION_COPIED == 0 {
                    bytes::clamped_slice_mut(header, at, end).fill(IPV4_OPTION_NOOP);
                }
                at = end;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_ipv4_fragments_keep_only_the_copied_options() {
        let (timestamp, router_alert) = ([68, 4, 5, 0], [148, 4, 0, 0]);
        let mut packet = [&[0x47, 0, 0, 60][..], &[0; 16], &timestamp, &router_alert].concat();
        packet.resize(60, 7);
        let mut options = Vec::new();
        split_ipv4(&packet, 44, |header, data| {
            assert_eq!(data, [7; 16]);
            assert!(ipv4::Packet::new_header_only(header).unwrap().checksum_ok());
            options.push(header[20..].to_vec());
        });
        assert_eq!(options, [[timestamp, router_alert].concat(), [[1; 4], router_alert].concat()]);
    }
}
