//! The `icmp` check: ICMP echo (RFC 792) or ICMPv6 echo (RFC 4443 §4).
//!
//! It uses an unprivileged ping socket if `net.ipv4.ping_group_range` allows that, and otherwise a
//! raw socket. A raw socket also receives the echo replies for other processes, so a reply must
//! match the address, identifier, sequence number and a random payload. On a ping socket, the
//! kernel chooses and matches the identifier.

use std::io;
use std::net::{IpAddr, SocketAddr};

use pnet::packet::Packet;
use pnet::packet::icmp::echo_reply::EchoReplyPacket;
use pnet::packet::icmp::echo_request::MutableEchoRequestPacket;
use pnet::packet::icmp::{IcmpType, IcmpTypes};
use pnet::packet::icmpv6::Icmpv6Types;
use pnet::packet::ipv4::Ipv4Packet;
use socket2::{Domain, Protocol, SockAddr, Socket, Type};
use tokio::net::UdpSocket;
use tokio::time::Instant;

use super::outcome::{ElapsedTime, describe_io_error};

const HEADER_LEN: usize = EchoReplyPacket::minimum_packet_size();
/// The position of the checksum in the header, in 16-bit words.
const CHECKSUM_WORD_INDEX: usize = 1;
/// The length of the random payload that the reply must echo.
const ECHO_PAYLOAD_LEN: usize = 16;
/// The maximum size of a reply: an IPv4 header with options, the ICMP header and the payload.
const MAX_REPLY_LEN: usize = 60 + HEADER_LEN + ECHO_PAYLOAD_LEN;

struct Echo {
    id: u16,
    seq: u16,
    random_payload: [u8; ECHO_PAYLOAD_LEN],
}

pub(super) async fn probe(address: IpAddr) -> Result<String, String> {
    let started = Instant::now();
    let echo = Echo { id: rand::random(), seq: rand::random(), random_payload: rand::random() };
    send_and_await_reply(address, &echo).await.map_err(|e| describe_io_error(&e))?;
    Ok(format!("echo reply in {}", ElapsedTime::since(started)))
}

async fn send_and_await_reply(address: IpAddr, echo: &Echo) -> io::Result<()> {
    let (socket, raw) = open_icmp_socket(address)?;
    socket.connect(&SockAddr::from(SocketAddr::new(address, 0)))?;
    // Tokio's `UdpSocket` works for ICMP too, because `send`, `recv` and readiness are the same.
    let socket = UdpSocket::from_std(socket.into())?;
    socket.send(&echo.encode(address.is_ipv6())).await?;
    loop {
        let mut buffer = [0; MAX_REPLY_LEN];
        let len = socket.recv(&mut buffer).await?;
        if echo.matches_reply(&buffer[..len], address.is_ipv6(), raw) {
            return Ok(());
        }
    }
}

/// Opens a non-blocking ICMP socket. Also returns whether it is a raw socket.
fn open_icmp_socket(address: IpAddr) -> io::Result<(Socket, bool)> {
    let (domain, protocol) = match address {
        IpAddr::V4(_) => (Domain::IPV4, Protocol::ICMPV4),
        IpAddr::V6(_) => (Domain::IPV6, Protocol::ICMPV6),
    };
    let (socket, raw) = match Socket::new(domain, Type::DGRAM, Some(protocol)) {
        Ok(socket) => (socket, false),
        Err(_) => match Socket::new(domain, Type::RAW, Some(protocol)) {
            Ok(socket) => (socket, true),
            Err(e) if e.kind() == io::ErrorKind::PermissionDenied => {
                return Err(io::Error::new(
                    e.kind(),
                    "this node may not send ICMP: grant the daemon CAP_NET_RAW, or add its group to net.ipv4.ping_group_range",
                ));
            }
            Err(e) => return Err(e),
        },
    };
    socket.set_nonblocking(true)?;
    Ok((socket, raw))
}

/// ICMP and ICMPv6 echo messages have the same layout, and differ only in their type.
impl Echo {
    fn encode(&self, v6: bool) -> Vec<u8> {
        let mut bytes = vec![0; HEADER_LEN + ECHO_PAYLOAD_LEN];
        let mut request = MutableEchoRequestPacket::new(&mut bytes).expect("the buffer holds the header");
        request.set_icmp_type(if v6 { IcmpType(Icmpv6Types::EchoRequest.0) } else { IcmpTypes::EchoRequest });
        request.set_identifier(self.id);
        request.set_sequence_number(self.seq);
        request.set_payload(&self.random_payload);
        // The kernel computes the ICMPv6 checksum, which depends on the source address (RFC 3542
        // §3.1).
        if !v6 {
            request.set_checksum(pnet::util::checksum(request.packet(), CHECKSUM_WORD_INDEX));
        }
        bytes
    }

    fn matches_reply(&self, packet: &[u8], v6: bool, raw: bool) -> bool {
        let icmp = if raw && !v6 { without_ip_header(packet) } else { Some(packet) };
        let reply_type = if v6 { IcmpType(Icmpv6Types::EchoReply.0) } else { IcmpTypes::EchoReply };
        icmp.and_then(EchoReplyPacket::new).is_some_and(|reply| {
            reply.get_icmp_type() == reply_type
                && (!raw || reply.get_identifier() == self.id)
                && reply.get_sequence_number() == self.seq
                && reply.payload() == self.random_payload
        })
    }
}

/// Strips the IP header, which a raw IPv4 socket includes (raw(7)).
fn without_ip_header(packet: &[u8]) -> Option<&[u8]> {
    packet.get(usize::from(Ipv4Packet::new(packet)?.get_header_length()) * 4..)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAMPLE_ECHO_REQUEST: Echo =
        Echo { id: 0x0102, seq: 0x0304, random_payload: [0xaa; ECHO_PAYLOAD_LEN] };

    #[test]
    fn echo_request_has_a_valid_checksum() {
        let request = SAMPLE_ECHO_REQUEST.encode(false);
        assert_eq!(request[..HEADER_LEN], [8, 0, 0x9e, 0xa4, 1, 2, 3, 4]);
        assert_eq!(request[HEADER_LEN..], [0xaa; ECHO_PAYLOAD_LEN]);
        assert_eq!(SAMPLE_ECHO_REQUEST.encode(true)[0], 128);
    }

    #[test]
    fn only_the_matching_echo_reply_is_accepted() {
        let mut reply = SAMPLE_ECHO_REQUEST.encode(false);
        assert!(
            !SAMPLE_ECHO_REQUEST.matches_reply(&reply, false, false),
            "our own request, seen on loopback"
        );
        reply[0] = 0;
        assert!(SAMPLE_ECHO_REQUEST.matches_reply(&reply, false, false));
        let with_header = [&[0x45u8; 20][..], &reply].concat();
        assert!(SAMPLE_ECHO_REQUEST.matches_reply(&with_header, false, true));
        for (at, what) in [(4, "identifier"), (7, "sequence number"), (8, "payload")] {
            let mut other = with_header.clone();
            other[20 + at] ^= 1;
            assert!(!SAMPLE_ECHO_REQUEST.matches_reply(&other, false, true), "{what}");
        }
        for len in 0..with_header.len() {
            assert!(!SAMPLE_ECHO_REQUEST.matches_reply(&with_header[..len], false, true));
        }
    }
}
