//! Tests whether this machine's firewall lets clients reach the local HTTP proxy.
//!
//! Packets that the engine delivers to the host pass through the netfilter input hook. The test
//! simulates a client: it creates a TUN device with the same name as the data path's, and sends a
//! SYN through it to an address in the proxy range.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, TcpListener};
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use super::device::{DEFAULT_TUN_DEVICE_NAME, DEVICE_NAME_TEMPLATE};
use crate::lane::tun::TunTapDevice;
use crate::netlink::HostRoutes;
use crate::wire::{ipv4, proto, tcp};

/// The proxy's address in this test. It is at the end of the internal address range for HTTP
/// proxies, so no real node uses it.
const PROXY_ADDRESS: Ipv4Addr = Ipv4Addr::new(240, 255, 255, 255 - 1);
const CLIENT_ADDRESS: Ipv4Addr = Ipv4Addr::new(240, 255, 255, 255 - 2);
const CLIENT_PORT: u16 = 40_000;
/// How long to wait for the SYN-ACK. The kernel normally replies within microseconds.
const SYN_ACK_TIMEOUT: Duration = Duration::from_millis(300);

/// Tests the firewall by sending a SYN from a simulated client through a TUN device, and returns
/// whether a SYN-ACK arrives. Returns `None` if a data path is running, because the test needs the
/// device name that the firewall rules refer to.
///
/// # Errors
/// The test device could not be set up.
pub fn probe_proxy_reachability() -> io::Result<Option<bool>> {
    let mut device = TunTapDevice::new(DEVICE_NAME_TEMPLATE, libc::IFF_TUN | libc::IFF_NO_PI)?;
    if device.name != DEFAULT_TUN_DEVICE_NAME {
        return Ok(None);
    }
    HostRoutes::new(device.ifindex)?.add_point_to_point_address(PROXY_ADDRESS, CLIENT_ADDRESS)?;
    device.bring_up()?;
    let listener = TcpListener::bind((PROXY_ADDRESS, 0))?;
    let port = listener.local_addr()?.port();
    device.file.write_all(&build_syn(port))?;
    let until = Instant::now() + SYN_ACK_TIMEOUT;
    let mut packet = [0; 2048];
    while let Some(left) = until.checked_duration_since(Instant::now()) {
        let timeout = PollTimeout::try_from(left.max(Duration::from_millis(1))).unwrap_or(PollTimeout::ZERO);
        let _ = poll(&mut [PollFd::new(device.file.as_fd(), PollFlags::POLLIN)], timeout);
        match device.file.read(&mut packet) {
            Ok(len) if is_syn_ack(&packet[..len], port) => return Ok(Some(true)),
            Ok(_) => {}
            Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(Some(false))
}

fn build_syn(to: u16) -> Vec<u8> {
    let segment =
        tcp::SegmentFields { src_port: CLIENT_PORT, dst_port: to, seq: 1, ack: 0, flags: tcp::Flags::SYN };
    let header = ipv4::HeaderFields {
        src: CLIENT_ADDRESS,
        dst: PROXY_ADDRESS,
        protocol: proto::TCP,
        ttl: 64,
        tos: 0,
        dont_fragment: true,
        payload_len: segment.buffer_len(),
    };
    let mut packet = vec![0; header.buffer_len()];
    header.emit(&mut packet);
    segment.emit(&mut packet[ipv4::MIN_HEADER_LEN..], CLIENT_ADDRESS.into(), PROXY_ADDRESS.into());
    packet
}

/// Returns whether a packet is the SYN-ACK from the test listener.
fn is_syn_ack(packet: &[u8], port: u16) -> bool {
    let Ok(packet) = ipv4::Packet::new_checked(packet) else { return false };
    let segment = tcp::Segment::new_checked(packet.payload());
    packet.protocol() == proto::TCP
        && packet.src() == PROXY_ADDRESS
        && segment
            .is_ok_and(|s| s.src_port() == port && s.flags().contains(tcp::Flags::SYN | tcp::Flags::ACK))
}
