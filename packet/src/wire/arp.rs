//! ARP for IPv4 over Ethernet (RFC 826), including announcements and probes (RFC 5227). pnet parses
//! and builds the packets.

use std::fmt;
use std::net::Ipv4Addr;

use pnet::packet::arp::{ArpHardwareTypes, ArpOperations, ArpPacket, MutableArpPacket};
use pnet::packet::ethernet::EtherTypes;

use super::bytes;
use super::ethernet::{self, BROADCAST, EtherType, Mac};
use super::malformed::Malformed;

/// Length of an ARP packet for IPv4 over Ethernet.
pub const PACKET_LEN: usize = ArpPacket::minimum_packet_size();
/// Length of an untagged ARP frame. The driver pads the frame to the minimum length of its medium.
pub const FRAME_LEN: usize = ethernet::HEADER_LEN + PACKET_LEN;

/// The ARP operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Operation {
    /// Asks for the MAC address of the target IP address.
    Request,
    /// Reports the MAC address of the sender IP address.
    Reply,
}

/// An ARP packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ArpMessage {
    pub operation: Operation,
    /// Sender's hardware address.
    pub sender_mac: Mac,
    /// Sender's IP address, which is unspecified in a probe (RFC 5227 §2.1.1).
    pub sender_ip: Ipv4Addr,
    /// Target's hardware address, which is zero in a request.
    pub target_mac: Mac,
    /// Target's IP address.
    pub target_ip: Ipv4Addr,
}

impl ArpMessage {
    /// Parses `data`, the payload of an ARP frame. Trailing padding is ignored.
    ///
    /// # Errors
    /// `Truncated` if `data` is too short. `BadField` if the packet is not a request or reply for
    /// IPv4 over Ethernet.
    pub fn parse(data: &[u8]) -> Result<ArpMessage, Malformed> {
        let packet = ArpPacket::new(data).ok_or(Malformed::Truncated)?;
        if packet.get_hardware_type() != ArpHardwareTypes::Ethernet
            || packet.get_protocol_type() != EtherTypes::Ipv4
            || (packet.get_hw_addr_len(), packet.get_proto_addr_len()) != (6, 4)
        {
            return Err(Malformed::BadField);
        }
        let operation = match packet.get_operation() {
            ArpOperations::Request => Operation::Request,
            ArpOperations::Reply => Operation::Reply,
            _ => return Err(Malformed::BadField),
        };
        Ok(ArpMessage {
            operation,
            sender_mac: packet.get_sender_hw_addr().octets(),
            sender_ip: packet.get_sender_proto_addr(),
            target_mac: packet.get_target_hw_addr().octets(),
            target_ip: packet.get_target_proto_addr(),
        })
    }

    /// Returns the IP address that the sender claims as its own, or `None` for a probe.
    pub fn claimed_address(&self) -> Option<Ipv4Addr> {
        (!self.sender_ip.is_unspecified()).then_some(self.sender_ip)
    }

    /// Returns the reply that maps this request's target address to `mac`. Returns `None` if this
    /// packet is not a request.
    pub fn reply(&self, mac: Mac) -> Option<ArpMessage> {
        (self.operation == Operation::Request).then_some(ArpMessage {
            operation: Operation::Reply,
            sender_mac: mac,
            sender_ip: self.target_ip,
            target_mac: self.sender_mac,
            target_ip: self.sender_ip,
        })
    }

    /// Serialises the packet.
    pub fn to_bytes(&self) -> [u8; PACKET_LEN] {
        let mut buffer = [0; PACKET_LEN];
        if let Some(mut packet) = MutableArpPacket::new(&mut buffer) {
            packet.set_hardware_type(ArpHardwareTypes::Ethernet);
            packet.set_protocol_type(EtherTypes::Ipv4);
            packet.set_hw_addr_len(6);
            packet.set_proto_addr_len(4);
            packet.set_operation(match self.operation {
                Operation::Request => ArpOperations::Request,
                Operation::Reply => ArpOperations::Reply,
            });
            packet.set_sender_hw_addr(self.sender_mac.into());
            packet.set_sender_proto_addr(self.sender_ip);
            packet.set_target_hw_addr(self.target_mac.into());
            packet.set_target_proto_addr(self.target_ip);
        }
        buffer
    }

    /// Builds an untagged Ethernet frame with this packet from `src` to `dst`.
    pub fn to_frame(&self, dst: Mac, src: Mac) -> [u8; FRAME_LEN] {
        let mut frame = [0; FRAME_LEN];
        ethernet::write_header(&mut frame, dst, src, EtherType::ARP);
        bytes::put_array(&mut frame, ethernet::HEADER_LEN, self.to_bytes());
        frame
    }

    /// Returns a gratuitous ARP request, whose sender and target are both `address` (RFC 5227
    /// §2.3). Send it as a broadcast.
    pub fn gratuitous_request(address: Ipv4Addr, mac: Mac) -> ArpMessage {
        ArpMessage {
            operation: Operation::Request,
            sender_mac: mac,
            sender_ip: address,
            target_mac: [0; 6],
            target_ip: address,
        }
    }

    /// Returns a gratuitous ARP reply, for hosts that learn only from replies. Send it as a
    /// broadcast. Its target hardware address is the broadcast address, which Google Cloud requires
    /// to move an address. Other hosts ignore that field.
    pub fn unsolicited_reply(address: Ipv4Addr, mac: Mac) -> ArpMessage {
        ArpMessage {
            operation: Operation::Reply,
            target_mac: BROADCAST,
            ..ArpMessage::gratuitous_request(address, mac)
        }
    }

    /// Returns a request for `target`, to be sent as a broadcast. Without a `sender` it is a probe,
    /// which does not change any ARP cache (RFC 5227 §2.1.1).
    pub fn request(target: Ipv4Addr, sender: Option<Ipv4Addr>, mac: Mac) -> ArpMessage {
        ArpMessage {
            operation: Operation::Request,
            sender_mac: mac,
            sender_ip: sender.unwrap_or(Ipv4Addr::UNSPECIFIED),
            target_mac: [0; 6],
            target_ip: target,
        }
    }

    /// Destination MAC address of announcements and requests.
    pub const BROADCAST_DESTINATION: Mac = BROADCAST;
}

impl fmt::Display for ArpMessage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.operation {
            Operation::Request => write!(f, "ARP who-has {} tell {}", self.target_ip, self.sender_ip),
            Operation::Reply => {
                write!(f, "ARP {} is-at {}", self.sender_ip, ethernet::display_mac(self.sender_mac))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const REQUEST_FRAME: [u8; FRAME_LEN] = [
        0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x02, 0, 0, 0, 0, 0x0a, 0x08, 0x06, // Ethernet
        0, 1, 8, 0, 6, 4, 0, 1, // for IPv4 over Ethernet, request
        0x02, 0, 0, 0, 0, 0x0a, 192, 0, 2, 10, // sender
        0, 0, 0, 0, 0, 0, 192, 0, 2, 100, // target
    ];
    const REQUESTER_MAC: Mac = [0x02, 0, 0, 0, 0, 0x0a];
    const OWN_MAC: Mac = [0x02, 0, 0, 0, 0, 0x01];

    #[test]
    fn arp_request_round_trips_through_literal_bytes() {
        let repr = ArpMessage::parse(&REQUEST_FRAME[14..]).unwrap();
        assert_eq!(repr.to_string(), "ARP who-has 192.0.2.100 tell 192.0.2.10");
        assert_eq!(repr.to_frame(BROADCAST, REQUESTER_MAC), REQUEST_FRAME);
    }

    #[test]
    fn arp_reply_is_addressed_to_the_requester() {
        let reply = ArpMessage::parse(&REQUEST_FRAME[14..]).unwrap().reply(OWN_MAC).unwrap();
        assert_eq!(reply.to_string(), "ARP 192.0.2.100 is-at 02:00:00:00:00:01");
        assert_eq!((reply.target_mac, reply.target_ip), (REQUESTER_MAC, Ipv4Addr::new(192, 0, 2, 10)));
        assert_eq!(reply.reply(OWN_MAC), None);
    }

    #[test]
    fn announcement_claims_an_address_and_probe_does_not() {
        let vip = Ipv4Addr::new(192, 0, 2, 100);
        for repr in
            [ArpMessage::gratuitous_request(vip, OWN_MAC), ArpMessage::unsolicited_reply(vip, OWN_MAC)]
        {
            assert_eq!(repr.claimed_address(), Some(vip));
        }
        let probe = ArpMessage::request(vip, None, OWN_MAC);

        assert_eq!(probe.claimed_address(), None);
    }

    #[test]
    fn arp_for_other_protocols_is_rejected() {
        for at in [1, 3, 4, 5, 7] {
            let mut packet = REQUEST_FRAME[14..].to_vec();
            packet[at] = 9;
            assert_eq!(ArpMessage::parse(&packet), Err(Malformed::BadField), "byte {at}");
        }
        assert_eq!(ArpMessage::parse(&REQUEST_FRAME[14..41]), Err(Malformed::Truncated));
    }
}
