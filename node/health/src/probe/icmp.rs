//! The `icmp` check: ICMP echo (RFC 792) or ICMPv6 echo (RFC 4443 §4).
//!
//! It uses an unprivileged ping socket if `net.ipv4.ping_group_range` allows that, and otherwise a
//! raw socket. A raw socket also receives the echo replies for other processes, so a reply must
//! match the address, identifier, sequence number and a random payload. On a ping socket, the
//! kernel chooses and matches the identifier.

use std::io;
use std::net::{IpAddr, SocketAddr};

use socket2::{Domain, Protocol, SockAddr, Socket, Type};
use tokio::net::UdpSocket;
use tokio::time::Instant;

use super::outcome::{ElapsedTime, describe_io_error};

const ECHO_REPLY_V4: u8 = 0;
const ECHO_REQUEST_V4: u8 = 8;
const ECHO_REQUEST_V6: u8 = 128;
const ECHO_REPLY_V6: u8 = 129;
const HEADER_LEN: usize = 8;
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

impl Echo {
    fn encode(&self, v6: bool) -> Vec<u8> {
        let mut packet = vec![if v6 { ECHO_REQUEST_V6 } else { ECHO_REQUEST_V4 }, 0, 0, 0];
        packet.extend(self.id.to_be_bytes());
        packet.extend(self.seq.to_be_bytes());
        packet.extend(self.random_payload);
        if !v6 {
            // The kernel computes the ICMPv6 checksum, which depends on the source address (RFC
            // 3542 §3.1).
            let sum = checksum(&packet);
            packet[2..4].copy_from_slice(&sum.to_be_bytes());
        }
        packet
    }

    fn matches_reply(&self, packet: &[u8], v6: bool, raw: bool) -> bool {
        let icmp = if raw && !v6 { without_ip_header(packet) } else { Some(packet) };
        let Some((header, payload)) = icmp.and_then(|p| p.split_first_chunk::<HEADER_LEN>()) else {
            return false;
        };
        header[0] == if v6 { ECHO_REPLY_V6 } else { ECHO_REPLY_V4 }
            && (!raw || header[4..6] == self.id.to_be_bytes())
            && header[6..8] == self.seq.to_be_bytes()
            && payload == self.random_payload
    }
}

/// Strips the IP header, which a raw IPv4 socket includes (raw(7)).
fn without_ip_header(packet: &[u8]) -> Option<&[u8]> {
    let header_len = usize::from(packet.first()? & 0x0f) * 4;
    packet.get(header_len..)
}

/// Computes the Internet checksum (RFC 1071) of an even number of bytes.
fn checksum(bytes: &[u8]) -> u16 {
    let sum: u32 = bytes.chunks_exact(2).map(|b| u32::from(u16::from_be_bytes([b[0], b[1]]))).sum();
    let folded = (sum & 0xffff) + (sum >> 16);
    !(((folded & 0xffff) + (folded >> 16)) as u16)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAMPLE_ECHO_REQUEST: Echo =
        Echo { id: 0x0102, seq: 0x0304, random_payload: [0xaa; ECHO_PAYLOAD_LEN] };

    #[test]
    fn echo_request_has_a_valid_checksum() {
        let request = SAMPLE_ECHO_REQUEST.encode(false);
        assert_eq!(&request[..2], &[8, 0]);
        assert_eq!(checksum(&request), 0);
        assert_eq!(SAMPLE_ECHO_REQUEST.encode(true)[0], 128);
    }

    #[test]
    fn only_the_matching_echo_reply_is_accepted() {
        let mut reply = SAMPLE_ECHO_REQUEST.encode(false);
        assert!(
            !SAMPLE_ECHO_REQUEST.matches_reply(&reply, false, false),
            "our own request, seen on loopback"
        );
        reply[0] = ECHO_REPLY_V4;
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
