//! Ethernet II frames and VLAN tags (IEEE 802.3, IEEE 802.1Q with 802.1ad double tags).

use std::fmt;

use pnet::packet::ethernet::MutableEthernetPacket;
use pnet::util::MacAddr;

use super::bytes;
use super::malformed::Malformed;

/// Length of the header without tags.
pub const HEADER_LEN: usize = 14;
/// Length of a VLAN tag.
pub const VLAN_TAG_LEN: usize = 4;
/// Maximum number of VLAN tags that are parsed: a service tag and a customer tag (IEEE 802.1ad).
pub const MAX_VLAN_TAGS: usize = 2;

mod field {
    pub const DST_MAC_OFFSET: usize = 0;
    pub const SRC_MAC_OFFSET: usize = 6;
    pub const ETHERTYPE_OFFSET: usize = 12;
}

/// A MAC address in transmission order. [`display_mac`] displays it.
pub type Mac = [u8; 6];

/// The broadcast MAC address.
pub const BROADCAST: Mac = [0xff; 6];

/// Returns whether `mac` is a multicast or broadcast address.
pub fn is_multicast(mac: Mac) -> bool {
    mac[0] & 1 != 0
}

/// Returns whether `mac` is a valid, non-zero unicast address.
pub fn is_unicast(mac: Mac) -> bool {
    !is_multicast(mac) && mac != [0; 6]
}

/// Displays a MAC address as `02:00:00:00:00:01`.
pub fn display_mac(mac: Mac) -> impl fmt::Display {
    MacAddr::from(mac)
}

/// An EtherType (<https://www.iana.org/assignments/ieee-802-numbers>). Values below 0x0600 are
/// lengths of LLC frames.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct EtherType(pub u16);

impl EtherType {
    /// IPv4.
    pub const IPV4: EtherType = EtherType(0x0800);
    /// ARP.
    pub const ARP: EtherType = EtherType(0x0806);
    /// IPv6.
    pub const IPV6: EtherType = EtherType(0x86dd);
    /// Customer VLAN tag (IEEE 802.1Q).
    pub const VLAN: EtherType = EtherType(0x8100);
    /// Service VLAN tag (IEEE 802.1ad).
    pub const SERVICE_VLAN: EtherType = EtherType(0x88a8);

    /// Returns whether this EtherType introduces a VLAN tag.
    pub fn is_vlan_tag(self) -> bool {
        self == EtherType::VLAN || self == EtherType::SERVICE_VLAN
    }
}

impl fmt::Debug for EtherType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

impl fmt::Display for EtherType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            EtherType::IPV4 => f.write_str("IPv4"),
            EtherType::ARP => f.write_str("ARP"),
            EtherType::IPV6 => f.write_str("IPv6"),
            EtherType::VLAN => f.write_str("802.1Q"),
            EtherType::SERVICE_VLAN => f.write_str("802.1ad"),
            EtherType(other) => write!(f, "ethertype {other:#06x}"),
        }
    }
}

/// A VLAN tag's control information: priority (3 bits), drop eligible (1 bit), VLAN id (12 bits).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Tci(pub u16);

impl Tci {
    /// Returns the VLAN ID (0 to 4095). ID 0 marks a priority tag without a VLAN.
    pub fn vlan_id(self) -> u16 {
        self.0 & 0x0fff
    }

    /// Returns the priority (0 to 7).
    pub fn priority(self) -> u8 {
        (self.0 >> 13) as u8
    }
}

/// The VLAN tags of a frame, outermost first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct VlanTags {
    tags: [Tci; MAX_VLAN_TAGS],
    count: u8,
}

impl VlanTags {
    /// Returns the tags, outermost first.
    pub fn as_slice(&self) -> &[Tci] {
        self.tags.get(..usize::from(self.count)).unwrap_or(&[])
    }

    /// Returns the VLAN IDs, outermost first.
    pub fn ids(&self) -> impl Iterator<Item = u16> + '_ {
        self.as_slice().iter().map(|tag| tag.vlan_id())
    }

    /// Returns the total length of the tags in bytes.
    pub fn len_bytes(&self) -> usize {
        usize::from(self.count) * VLAN_TAG_LEN
    }

    /// Returns whether the frame is untagged.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    fn push(&mut self, tag: Tci) -> bool {
        match self.tags.get_mut(usize::from(self.count)) {
            Some(place) => {
                *place = tag;
                self.count += 1;
                true
            }
            None => false,
        }
    }
}

/// A zero-copy view of an Ethernet frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Frame<T> {
    buffer: T,
}

impl<T: AsRef<[u8]>> Frame<T> {
    /// Wraps `buffer` as a frame.
    ///
    /// # Errors
    /// [`Malformed::Truncated`] if the header is incomplete.
    pub fn new_checked(buffer: T) -> Result<Self, Malformed> {
        if buffer.as_ref().len() < HEADER_LEN { Err(Malformed::Truncated) } else { Ok(Frame { buffer }) }
    }

    /// Returns the destination MAC address.
    pub fn dst(&self) -> Mac {
        bytes::read_array(self.buffer.as_ref(), field::DST_MAC_OFFSET)
    }

    /// Returns the source MAC address.
    pub fn src(&self) -> Mac {
        bytes::read_array(self.buffer.as_ref(), field::SRC_MAC_OFFSET)
    }

    /// Returns the first EtherType, which is that of the VLAN tag if the frame is tagged.
    pub fn outer_ethertype(&self) -> EtherType {
        EtherType(bytes::read_u16(self.buffer.as_ref(), field::ETHERTYPE_OFFSET))
    }

    /// Returns the VLAN tags, the EtherType that follows them, and the offset of the payload. A
    /// third tag is not parsed, and its EtherType is returned.
    ///
    /// # Errors
    /// [`Malformed::Truncated`] if a tag is incomplete.
    pub fn parse_vlan_tags(&self) -> Result<(VlanTags, EtherType, usize), Malformed> {
        let data = self.buffer.as_ref();
        let mut tags = VlanTags::default();
        let mut ethertype = self.outer_ethertype();
        let mut payload = HEADER_LEN;
        while ethertype.is_vlan_tag() {
            if data.len() < payload + VLAN_TAG_LEN {
                return Err(Malformed::Truncated);
            }
            if !tags.push(Tci(bytes::read_u16(data, payload))) {
                break;
            }
            ethertype = EtherType(bytes::read_u16(data, payload + 2));
            payload += VLAN_TAG_LEN;
        }
        Ok((tags, ethertype, payload))
    }
}

/// Writes an untagged Ethernet header at the start of `buffer`. Writes nothing if `buffer` is
/// shorter than [`HEADER_LEN`].
pub fn write_header(buffer: &mut [u8], dst: Mac, src: Mac, ethertype: EtherType) {
    if let Some(mut frame) = MutableEthernetPacket::new(buffer) {
        frame.set_destination(dst.into());
        frame.set_source(src.into());
        frame.set_ethertype(pnet::packet::ethernet::EtherType(ethertype.0));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VLAN_TAGGED_FRAME: [u8; 24] = [
        0x02, 0, 0, 0, 0, 1, 0x02, 0, 0, 0, 0, 2, 0x88, 0xa8, 0x20, 0x64, 0x81, 0x00, 0x00, 0xc8, 0x08, 0x00,
        0x45, 0x00,
    ];

    #[test]
    fn tags_are_read_outermost_first() {
        let frame = Frame::new_checked(&VLAN_TAGGED_FRAME[..]).unwrap();
        assert_eq!(frame.outer_ethertype(), EtherType::SERVICE_VLAN);
        let (tags, ethertype, payload) = frame.parse_vlan_tags().unwrap();
        assert_eq!(tags.ids().collect::<Vec<_>>(), [100, 200]);
        assert_eq!(tags.as_slice()[0].priority(), 1);
        assert_eq!((ethertype, payload, tags.len_bytes()), (EtherType::IPV4, 22, 8));
    }

    #[test]
    fn third_vlan_tag_is_not_parsed() {
        let mut frame = VLAN_TAGGED_FRAME.to_vec();
        frame[20..22].copy_from_slice(&[0x81, 0x00]);
        frame.extend([0; 4]);
        let (tags, ethertype, payload) = Frame::new_checked(&frame[..]).unwrap().parse_vlan_tags().unwrap();
        assert_eq!((tags.as_slice().len(), ethertype, payload), (2, EtherType::VLAN, 22));
    }

    #[test]
    fn truncated_frames_are_rejected() {
        assert_eq!(Frame::new_checked(&VLAN_TAGGED_FRAME[..13]), Err(Malformed::Truncated));
        assert_eq!(
            Frame::new_checked(&VLAN_TAGGED_FRAME[..17]).unwrap().parse_vlan_tags(),
            Err(Malformed::Truncated)
        );
    }

    #[test]
    fn emit_writes_the_whole_header() {
        let mut buffer = [0xa5; 16];
        write_header(&mut buffer, [1, 2, 3, 4, 5, 6], [7, 8, 9, 10, 11, 12], EtherType::ARP);
        assert_eq!(buffer, [1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 8, 6, 0xa5, 0xa5]);
    }
}
