//! Reads how much data each TCP connection of this machine has carried, as `ss -i` does (sock_diag(7)).

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsRawFd;
use std::time::Duration;

use komainu_packet::transfer::Amount;
use nix::sys::socket::{self, AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType};

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const INET_DIAG_INFO: u16 = 2;
/// All states except `TIME_WAIT` (6) and `LISTEN` (10).
const CONNECTED_STATES: u32 = !(1 << 6 | 1 << 10);
const STATE_ESTABLISHED: u8 = 1;
const STATE_CLOSE_WAIT: u8 = 8;
/// The size of `struct nlmsghdr`.
const HEADER_LEN: usize = 16;
/// The size of the header and of `struct inet_diag_req_v2`.
const REQUEST_LEN: usize = HEADER_LEN + 56;
/// The size of `struct inet_diag_msg`, which the attributes follow.
const SOCKET_MESSAGE_LEN: usize = 72;
/// The kernel puts at most 32 KiB into one datagram of a dump.
const BUFFER_LEN: usize = 32 << 10;

/// The data that a connection has carried since it was opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SocketTraffic {
    /// The address on this machine.
    pub local: SocketAddr,
    /// The address of the other end.
    pub peer: SocketAddr,
    /// The data that the other end has sent.
    pub from_peer: Amount,
    /// The data that the other end has acknowledged.
    pub to_peer: Amount,
}

/// When the other end of a connection was last active.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SocketActivity {
    /// The address on this machine.
    pub local: SocketAddr,
    /// The address of the other end.
    pub peer: SocketAddr,
    /// Whether the other end has sent its FIN.
    pub is_closed_by_peer: bool,
    /// The time since it last sent data.
    pub since_last_data: Duration,
    /// The time since it last sent anything, which includes its FIN.
    pub since_last_segment: Duration,
}

/// Returns the connections in the calling thread's network namespace. This function blocks.
///
/// # Errors
/// Fails if the kernel lacks the module `tcp_diag`.
pub fn list() -> io::Result<Vec<SocketTraffic>> {
    dump_all(CONNECTED_STATES, parse_traffic)
}

/// Returns the connections that this end has not closed. This function blocks.
///
/// # Errors
/// Fails if the kernel lacks the module `tcp_diag`.
pub fn list_activity() -> io::Result<Vec<SocketActivity>> {
    dump_all(1 << STATE_ESTABLISHED | 1 << STATE_CLOSE_WAIT, parse_activity)
}

fn dump_all<T>(states: u32, parse: fn(&[u8]) -> Option<T>) -> io::Result<Vec<T>> {
    let mut connections = Vec::new();
    for family in [libc::AF_INET, libc::AF_INET6] {
        dump(&dump_request(family as u8, states), |body| connections.extend(parse(body)))?;
    }
    Ok(connections)
}

fn dump(request: &[u8], mut on_socket: impl FnMut(&[u8])) -> io::Result<()> {
    let protocol = SockProtocol::NetlinkSockDiag;
    let netlink = socket::socket(AddressFamily::Netlink, SockType::Raw, SockFlag::SOCK_CLOEXEC, protocol)?;
    socket::send(netlink.as_raw_fd(), request, MsgFlags::empty())?;
    let mut buffer = vec![0; BUFFER_LEN];
    loop {
        let len = socket::recv(netlink.as_raw_fd(), &mut buffer, MsgFlags::empty())?;
        let mut rest = &buffer[..len];
        while !rest.is_empty() {
            let (kind, body) = take_message(&mut rest).ok_or(io::ErrorKind::InvalidData)?;
            if kind == SOCK_DIAG_BY_FAMILY {
                on_socket(body);
                continue;
            }
            // Both the end of the dump and an error begin with the negated error number.
            return match field(body, 0).map_or(0, i32::from_ne_bytes) {
                0 => Ok(()),
                code => Err(io::Error::from_raw_os_error(code.saturating_neg())),
            };
        }
    }
}

fn dump_request(family: u8, states: u32) -> Vec<u8> {
    let mut request = Vec::with_capacity(REQUEST_LEN);
    request.extend((REQUEST_LEN as u32).to_ne_bytes());
    request.extend(SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    request.extend(((libc::NLM_F_REQUEST | libc::NLM_F_DUMP) as u16).to_ne_bytes());
    request.resize(HEADER_LEN, 0);
    request.extend([family, libc::IPPROTO_TCP as u8, 1 << (INET_DIAG_INFO - 1), 0]);
    request.extend(states.to_ne_bytes());
    request.resize(REQUEST_LEN, 0);
    request
}

/// Removes the first message from `rest`, and returns its type and its body.
fn take_message<'a>(rest: &mut &'a [u8]) -> Option<(u16, &'a [u8])> {
    let len = u32::from_ne_bytes(field(rest, 0)?) as usize;
    let message = (u16::from_ne_bytes(field(rest, 4)?), rest.get(HEADER_LEN..len)?);
    *rest = rest.get(len.next_multiple_of(4)..).unwrap_or_default();
    Some(message)
}

/// Returns the local address of a socket, that of its peer, and its `struct tcp_info`.
fn parse_socket(body: &[u8]) -> Option<(SocketAddr, SocketAddr, &[u8])> {
    let endpoint = |port_at: usize, address_at: usize| {
        let address = match i32::from(*body.first()?) {
            libc::AF_INET => IpAddr::from(field::<4>(body, address_at)?),
            _ => IpAddr::from(field::<16>(body, address_at)?).to_canonical(),
        };
        Some(SocketAddr::new(address, u16::from_be_bytes(field(body, port_at)?)))
    };
    let info = find_attribute(body.get(SOCKET_MESSAGE_LEN..)?, INET_DIAG_INFO)?;
    Some((endpoint(4, 8)?, endpoint(6, 24)?, info))
}

fn parse_activity(body: &[u8]) -> Option<SocketActivity> {
    let (local, peer, info) = parse_socket(body)?;
    let time = |at: usize| Some(Duration::from_millis(u32::from_ne_bytes(field(info, at)?).into()));
    let is_closed_by_peer: bool = *body.get(1)? == STATE_CLOSE_WAIT;
    // These are `last_data_recv` and `last_ack_recv`.
    Some(SocketActivity {
        local,
        peer,
        is_closed_by_peer,
        since_last_data: time(52)?,
        since_last_segment: time(56)?,
    })
}

fn parse_traffic(body: &[u8]) -> Option<SocketTraffic> {
    let (local, peer, info) = parse_socket(body)?;
    let amount = |bytes_at: usize, segments_at: usize| {
        let bytes = u64::from_ne_bytes(field(info, bytes_at)?);
        Some(Amount { bytes, segments: u32::from_ne_bytes(field(info, segments_at)?).into() })
    };
    Some(SocketTraffic {
        local,
        peer,
        // These are `bytes_received` and `data_segs_in` of `struct tcp_info`.
        from_peer: amount(128, 152)?,
        // These are `bytes_acked` and `data_segs_out`.
        to_peer: amount(120, 156)?,
    })
}

fn find_attribute(mut attributes: &[u8], wanted: u16) -> Option<&[u8]> {
    loop {
        let len = usize::from(u16::from_ne_bytes(field(attributes, 0)?));
        let value = attributes.get(4..len)?;
        if u16::from_ne_bytes(field(attributes, 2)?) == wanted {
            return Some(value);
        }
        attributes = attributes.get(len.next_multiple_of(4)..)?;
    }
}

fn field<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..)?.first_chunk().copied()
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn data_of_a_connection_is_counted_in_each_direction() {
        for address in ["127.0.0.1:0", "[::1]:0"] {
            let listener = TcpListener::bind(address).unwrap();
            let mut client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            let (mut server, peer) = listener.accept().unwrap();
            server.write_all(&[0; 500]).unwrap();
            client.read_exact(&mut [0; 500]).unwrap();
            // Each request also acknowledges the greeting.
            for _ in 0..2 {
                client.write_all(&[0; 20]).unwrap();
                server.read_exact(&mut [0; 20]).unwrap();
            }
            let expected = SocketTraffic {
                local: listener.local_addr().unwrap(),
                peer,
                from_peer: Amount { bytes: 40, segments: 2 },
                to_peer: Amount { bytes: 500, segments: 1 },
            };
            let found = list().unwrap().into_iter().find(|c| (c.local, c.peer) == (expected.local, peer));
            assert_eq!(found, Some(expected));
        }
    }
}
