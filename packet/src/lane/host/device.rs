//! The TUN device that carries packets between the data path and the host.
//!
//! Its packets have no Ethernet header. Each is preceded by a virtio-net header whose offsets are
//! relative to the start of the IP packet.

use std::io::{self, IoSlice, IoSliceMut, Read, Write};
use std::net::IpAddr;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;

use super::local_addresses::LocalAddresses;
use crate::engine::{Engine, LeaseRequiredToSend};
use crate::lane::fence::LocalVipFence;
use crate::lane::tun::TunTapDevice;
use crate::lane::virtio_net::{self, VNET_HDR_LEN};
use crate::neighbour::{NextHop, NextHopLookup};
use crate::netlink::HostRoutes;
use crate::time::BootTime;
use crate::wire::bytes;
use crate::wire::ethernet::{self, Mac};

/// The device name. The kernel replaces `%d` with the lowest free number.
pub(super) const DEVICE_NAME_TEMPLATE: &str = "kmhost%d";
/// The name of the first TUN device in a network namespace. The device gets this name unless
/// another data path is already running there.
pub(super) const DEFAULT_TUN_DEVICE_NAME: &str = "kmhost0";
/// `TUN_F_*` flags (linux/if_tun.h) for partial checksums and for TCP segmentation offload over
/// IPv4 and IPv6, with ECN.
const TUN_OFFLOAD_FLAGS: u32 = 0x01 | 0x02 | 0x04 | 0x08;
/// `TUN_F_*` flags for UDP segmentation offload, available since Linux 6.2.
const TUN_UDP_OFFLOAD_FLAGS: u32 = 0x20 | 0x40;
/// Length of an Ethernet header without tags.
const ETHERNET_HEADER_LEN: usize = 14;
/// The maximum length of an IP packet (RFC 791 §3.1).
const MAX_PACKET_LEN: usize = 65_535;

/// Counters of the frames exchanged with this machine's own network stack since the data path
/// started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HostFrameCounters {
    /// The number of frames that local processes sent to the data path's addresses.
    pub from_host: u64,
    /// The number of frames delivered to the host.
    pub to_host: u64,
}

/// The data path's end of the TUN device.
#[derive(Debug)]
pub struct HostTunDevice {
    device: TunTapDevice,
    /// The frame counters.
    pub counters: HostFrameCounters,
    /// The VIPs that are assigned to the device.
    pub(crate) local_addresses: Arc<LocalAddresses>,
}

/// A buffer for one frame from the host, large enough for the longest packet.
#[derive(Debug, Default)]
pub struct HostFrameBuffer {
    vnet_header: [u8; VNET_HDR_LEN],
    bytes: Vec<u8>,
    len: usize,
}

impl HostFrameBuffer {
    /// Returns the virtio-net header and the frame.
    pub fn header_and_frame_mut(&mut self) -> (&mut [u8; VNET_HDR_LEN], &mut [u8]) {
        (&mut self.vnet_header, &mut self.bytes[..self.len])
    }
}

/// The reason why a frame was not delivered to the host.
#[derive(Debug)]
pub enum DeliveryError {
    /// The lease expired before the delivery.
    LeaseExpired,
    /// The destination is not one of the host's addresses.
    NotHostAddress,
    /// The kernel rejected the frame.
    Rejected(io::Error),
}

impl HostTunDevice {
    /// Creates the TUN device in the caller's network namespace, without any routes to it.
    /// `make_fence` is called with the device's interface index.
    ///
    /// # Errors
    /// `/dev/net/tun` is missing, or the kernel rejects the request (`EPERM` without
    /// `CAP_NET_ADMIN`).
    pub(crate) fn new(mtu: u32, make_fence: impl FnOnce(u32) -> LocalVipFence) -> io::Result<HostTunDevice> {
        let device =
            TunTapDevice::new(DEVICE_NAME_TEMPLATE, libc::IFF_TUN | libc::IFF_NO_PI | libc::IFF_VNET_HDR)?;
        device
            .set_offloads(TUN_OFFLOAD_FLAGS | TUN_UDP_OFFLOAD_FLAGS)
            .or_else(|_| device.set_offloads(TUN_OFFLOAD_FLAGS))?;
        if let Err(error) = HostRoutes::new(device.ifindex)?.prepare_device() {
            // This is expected if IPv6 is disabled.
            tracing::debug!(device = device.name, %error, "failed to apply a setting to the TUN device for local traffic");
        }
        device.set_mtu(mtu as i32)?;
        device.bring_up()?;
        let local_addresses = Arc::new(LocalAddresses::new(make_fence(device.ifindex)));
        Ok(HostTunDevice { device, counters: HostFrameCounters::default(), local_addresses })
    }

    /// Returns the device's interface index and name.
    pub fn ifindex_and_name(&self) -> (u32, &str) {
        (self.device.ifindex, &self.device.name)
    }

    /// Sets the device's MTU, so that local processes send no larger packets than other hosts on
    /// the service network.
    ///
    /// # Errors
    /// The driver rejects the MTU.
    pub fn set_mtu(&self, mtu: u32) -> io::Result<()> {
        self.device.set_mtu(mtu as i32)
    }

    /// Reads the host's next packet into `frame`, and adds an Ethernet header with `own` as both
    /// source and destination. Returns `false` if no packet is waiting.
    ///
    /// # Errors
    /// Reading from the device failed.
    pub fn read_frame(&mut self, own: Mac, frame: &mut HostFrameBuffer) -> io::Result<bool> {
        frame.bytes.resize(ETHERNET_HEADER_LEN + MAX_PACKET_LEN, 0);
        let (ethernet, packet) = frame.bytes.split_at_mut(ETHERNET_HEADER_LEN);
        let into = &mut [IoSliceMut::new(&mut frame.vnet_header), IoSliceMut::new(packet)];
        let len = match (&self.device.file).read_vectored(into) {
            Ok(len) => len.saturating_sub(VNET_HDR_LEN),
            Err(e) if matches!(e.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => {
                return Ok(false);
            }
            Err(e) => return Err(e),
        };
        ethernet[..6].copy_from_slice(&own);
        ethernet[6..12].copy_from_slice(&own);
        let kind = if packet[0] >> 4 == 6 { ethernet::EtherType::IPV6 } else { ethernet::EtherType::IPV4 };
        ethernet[12..].copy_from_slice(&kind.0.to_be_bytes());
        frame.len = ETHERNET_HEADER_LEN + len;
        shift_vnet_offsets(&mut frame.vnet_header, |at| at + ETHERNET_HEADER_LEN as u16);
        self.counters.from_host += 1;
        Ok(true)
    }

    /// Delivers a frame to the host. The lease is checked directly before the system call.
    ///
    /// # Errors
    /// Returns the reason why the frame was not delivered.
    pub fn deliver(
        &mut self,
        frame: &[u8],
        head: &[u8; VNET_HDR_LEN],
        lease_condition: LeaseRequiredToSend,
        engine: &Engine,
        hops: &dyn NextHopLookup,
    ) -> Result<(), DeliveryError> {
        let (from, to) = ip_addresses(frame).ok_or(DeliveryError::NotHostAddress)?;
        // Deliver only packets for the host's own addresses. The kernel might forward any others.
        // A loopback address can only be a backend in mode `nat`.
        let is_from_snat =
            || engine.forwarding_tables().address_roles(from).is_some_and(|roles| roles.is_snat);
        if hops.look_up_next_hop(to) != NextHop::LocalHost || (to.is_loopback() && !is_from_snat()) {
            return Err(DeliveryError::NotHostAddress);
        }
        if !lease_condition.is_satisfied(engine.leases(), BootTime::now()) {
            return Err(DeliveryError::LeaseExpired);
        }
        let mut head = *head;
        shift_vnet_offsets(&mut head, |at| at.saturating_sub(ETHERNET_HEADER_LEN as u16));
        let packet = bytes::clamped_slice(frame, ETHERNET_HEADER_LEN, usize::MAX);
        // A write to a TUN device is never partial.
        #[expect(clippy::unused_io_amount)]
        match (&self.device.file).write_vectored(&[IoSlice::new(&head), IoSlice::new(packet)]) {
            Ok(_) => {
                self.counters.to_host += 1;
                Ok(())
            }
            Err(e) => Err(DeliveryError::Rejected(e)),
        }
    }
}

impl AsFd for HostTunDevice {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.device.file.as_fd()
    }
}

/// Adjusts the offsets in a virtio-net header with the function `by`. The offsets are the checksum
/// start and the header length of a GSO frame.
fn shift_vnet_offsets(head: &mut [u8; VNET_HDR_LEN], by: impl Fn(u16) -> u16) {
    if let Some(mut offload) = virtio_net::decode_vnet_header(head) {
        if offload.needs_csum {
            offload.csum_start = by(offload.csum_start);
        }
        if offload.hdr_len > 0 {
            offload.hdr_len = by(offload.hdr_len);
        }
        virtio_net::encode_vnet_header(&offload, head);
    }
}

/// Returns the source and destination IP address of an untagged frame.
fn ip_addresses(frame: &[u8]) -> Option<(IpAddr, IpAddr)> {
    let v4 = |at: usize| IpAddr::from(bytes::read_array::<4>(frame, ETHERNET_HEADER_LEN + at));
    let v6 = |at: usize| IpAddr::from(bytes::read_array::<16>(frame, ETHERNET_HEADER_LEN + at));
    match ethernet::EtherType(bytes::read_u16(frame, 12)) {
        ethernet::EtherType::IPV4 => Some((v4(12), v4(16))),
        ethernet::EtherType::IPV6 => Some((v6(8), v6(24))),
        _ => None,
    }
}
