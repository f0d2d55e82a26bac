//! Queues frames until the kernel has resolved their next hop.

use std::collections::{HashMap, VecDeque};
use std::net::IpAddr;
use std::time::Duration;

use crate::engine::LeaseRequiredToSend;
use crate::port::Port;
use crate::time::BootTime;

/// Maximum number of frames queued for one unresolved next hop. After a failover, the new owner
/// must resolve the MAC addresses of on-link clients, which can take 85 ms on a busy machine. A
/// client that sends one datagram per millisecond would lose 53 datagrams if the limit were only
/// 32.
pub const MAX_FRAMES_PER_HOP: usize = 256;
/// Maximum number of unresolved next hops. More than this indicates a scan of unused addresses.
pub const MAX_UNRESOLVED_HOPS: usize = 256;
/// Maximum total size of the queued frames. A single GSO frame can have 64 KiB.
pub const MAX_QUEUED_BYTES: usize = 8 << 20;
/// How long a frame waits for its next hop. The kernel gives up after three probes at one-second
/// intervals (`net.ipv4.neigh.*.{mcast_solicit,retrans_time_ms}`).
pub const RESOLVE_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval at which the request to resolve a neighbour is repeated, in case the kernel dropped or
/// rejected it.
const RESOLVE_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// A frame that is waiting for its next hop.
#[derive(Debug, PartialEq, Eq)]
pub struct QueuedFrame {
    /// The virtio-net header followed by the frame. The destination MAC address is filled in once
    /// it is known.
    pub bytes: Vec<u8>,
    /// The lease that must be valid when the frame is sent.
    pub lease_condition: LeaseRequiredToSend,
}

/// The queues of frames that are waiting for neighbour resolution.
#[derive(Debug, Default)]
pub struct NeighbourQueue {
    queues_by_next_hop: HashMap<(Port, IpAddr), NextHopQueue>,
    queued_bytes: usize,
}

#[derive(Debug)]
struct NextHopQueue {
    frames: VecDeque<(BootTime, QueuedFrame)>,
    next_resolve_at: BootTime,
}

impl NeighbourQueue {
    /// Returns whether no frames are queued.
    pub fn is_empty(&self) -> bool {
        self.queues_by_next_hop.is_empty()
    }

    /// Returns whether the queue for this next hop can take a frame that the engine generated. The
    /// engine can retransmit such frames. They may use only half of each queue limit, so that
    /// forwarded frames still fit.
    pub fn has_spare_capacity(&self, port: Port, next_hop: IpAddr) -> bool {
        match self.queues_by_next_hop.get(&(port, next_hop)) {
            Some(hop) => hop.frames.len() < MAX_FRAMES_PER_HOP / 2,
            None => self.queues_by_next_hop.len() < MAX_UNRESOLVED_HOPS / 2,
        }
    }

    /// Queues a frame. Returns `false` if a limit has been reached.
    pub fn enqueue(&mut self, port: Port, next_hop: IpAddr, frame: QueuedFrame, now: BootTime) -> bool {
        let known = self.queues_by_next_hop.contains_key(&(port, next_hop));
        if self.queued_bytes + frame.bytes.len() > MAX_QUEUED_BYTES
            || (!known && self.queues_by_next_hop.len() >= MAX_UNRESOLVED_HOPS)
        {
            return false;
        }
        let hop = self
            .queues_by_next_hop
            .entry((port, next_hop))
            .or_insert_with(|| NextHopQueue { frames: VecDeque::new(), next_resolve_at: now });
        if hop.frames.len() >= MAX_FRAMES_PER_HOP {
            return false;
        }
        self.queued_bytes += frame.bytes.len();
        hop.frames.push_back((now, frame));
        true
    }

    /// Returns the next hops that the kernel should be asked to resolve now.
    pub fn next_hops_to_resolve(&mut self, now: BootTime) -> Vec<(Port, IpAddr)> {
        let mut due = Vec::new();
        for (key, hop) in &mut self.queues_by_next_hop {
            if hop.next_resolve_at <= now {
                hop.next_resolve_at = now.plus(RESOLVE_RETRY_INTERVAL);
                due.push(*key);
            }
        }
        due
    }

    /// Calls `resolve` for every waiting next hop. If the hop now has a MAC address, its frames are
    /// passed to `each` in order of arrival.
    pub fn release_resolved(
        &mut self,
        mut resolve: impl FnMut(Port, IpAddr) -> Option<[u8; 6]>,
        mut each: impl FnMut(Port, [u8; 6], QueuedFrame),
    ) {
        self.queues_by_next_hop.retain(|(port, next_hop), hop| {
            let Some(mac) = resolve(*port, *next_hop) else { return true };
            for (_, frame) in hop.frames.drain(..) {
                self.queued_bytes -= frame.bytes.len();
                each(*port, mac, frame);
            }
            false
        });
    }

    /// Drops the frames that have waited too long, and returns their number.
    pub fn drop_expired(&mut self, now: BootTime) -> usize {
        let mut dropped = 0;
        self.queues_by_next_hop.retain(|_, hop| {
            while let Some((since, frame)) = hop.frames.front()
                && since.plus(RESOLVE_TIMEOUT) <= now
            {
                self.queued_bytes -= frame.bytes.len();
                hop.frames.pop_front();
                dropped += 1;
            }
            !hop.frames.is_empty()
        });
        dropped
    }

    /// Returns the next time at which [`NeighbourQueue::next_hops_to_resolve`] or
    /// [`NeighbourQueue::drop_expired`] has work to do.
    pub fn next_deadline(&self) -> Option<BootTime> {
        self.queues_by_next_hop
            .values()
            .flat_map(|hop| {
                let oldest = hop.frames.front().map(|(since, _)| since.plus(RESOLVE_TIMEOUT));
                [Some(hop.next_resolve_at), oldest]
            })
            .flatten()
            .min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::LeasePermission;

    const LEASE_CONDITION: LeaseRequiredToSend =
        LeaseRequiredToSend { vip_group_id: 1, permission: LeasePermission::Forward };

    fn make_queued_frame(tag: u8) -> QueuedFrame {
        QueuedFrame { bytes: vec![tag; 100], lease_condition: LEASE_CONDITION }
    }

    fn next_hop_address(i: usize) -> IpAddr {
        IpAddr::V4((0x0a00_0000 + i as u32).into())
    }

    fn time_at_ms(ms: u64) -> BootTime {
        BootTime(ms * 1_000_000)
    }

    #[test]
    fn frames_are_released_in_order_once_their_hop_resolves() {
        let mut queue = NeighbourQueue::default();
        for tag in 0..3 {
            assert!(queue.enqueue(Port::SERVICE, next_hop_address(1), make_queued_frame(tag), time_at_ms(0)));
        }
        assert!(queue.enqueue(Port::SERVICE, next_hop_address(2), make_queued_frame(9), time_at_ms(0)));
        let mut out = Vec::new();
        queue.release_resolved(
            |_, h| (h == next_hop_address(1)).then_some([7; 6]),
            |_, mac, f| out.push((mac, f.bytes[0])),
        );
        assert_eq!(out, [([7; 6], 0), ([7; 6], 1), ([7; 6], 2)]);
        assert!(!queue.is_empty());
    }

    #[test]
    fn resolution_is_requested_immediately_and_then_every_second() {
        let mut queue = NeighbourQueue::default();
        queue.enqueue(Port::INSIDE, next_hop_address(1), make_queued_frame(0), time_at_ms(0));
        assert_eq!(queue.next_hops_to_resolve(time_at_ms(0)), [(Port::INSIDE, next_hop_address(1))]);
        queue.enqueue(Port::INSIDE, next_hop_address(1), make_queued_frame(0), time_at_ms(10));
        assert_eq!(queue.next_hops_to_resolve(time_at_ms(999)), []);
        assert_eq!(queue.next_deadline(), Some(time_at_ms(1000)));
        assert_eq!(queue.next_hops_to_resolve(time_at_ms(1000)), [(Port::INSIDE, next_hop_address(1))]);
    }

    #[test]
    fn queued_frames_expire_after_the_resolve_timeout() {
        let mut queue = NeighbourQueue::default();
        queue.enqueue(Port::SERVICE, next_hop_address(1), make_queued_frame(0), time_at_ms(0));
        queue.enqueue(Port::SERVICE, next_hop_address(1), make_queued_frame(1), time_at_ms(500));
        assert_eq!(queue.drop_expired(time_at_ms(2999)), 0);
        assert_eq!(queue.drop_expired(time_at_ms(3000)), 1);
        assert_eq!(queue.drop_expired(time_at_ms(3500)), 1);
        assert!(queue.is_empty());
        assert_eq!(queue.next_deadline(), None);
        assert_eq!(queue.queued_bytes, 0);
    }

    #[test]
    fn queue_enforces_frame_hop_and_byte_limits() {
        let mut queue = NeighbourQueue::default();
        let taken = (0..1000)
            .filter(|_| {
                queue.enqueue(Port::SERVICE, next_hop_address(0), make_queued_frame(0), time_at_ms(0))
            })
            .count();
        assert_eq!(taken, MAX_FRAMES_PER_HOP);
        let hops = (1..1000)
            .filter(|i| {
                queue.enqueue(Port::SERVICE, next_hop_address(*i), make_queued_frame(0), time_at_ms(0))
            })
            .count();
        assert_eq!(hops, MAX_UNRESOLVED_HOPS - 1);

        let mut queue = NeighbourQueue::default();
        let giant = || QueuedFrame { bytes: vec![0; 65_000], lease_condition: LEASE_CONDITION };
        let taken = (0..1000)
            .filter(|i| queue.enqueue(Port::SERVICE, next_hop_address(i % 100), giant(), time_at_ms(0)))
            .count();
        assert_eq!(taken, MAX_QUEUED_BYTES / 65_000);
    }
}
