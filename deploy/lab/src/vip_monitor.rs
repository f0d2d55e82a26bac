//! The VIP monitor: detects split brain by recording which hosts answer for a VIP on the network.
//!
//! A capture on every port of the service segment's switch records each *claim* to a VIP, that is,
//! each solicited or unsolicited ARP reply or neighbour advertisement. A prober requests the VIP
//! every few milliseconds, so the absence of claims shows that no node is answering. If two hosts
//! claim the same VIP at the same time, the VIP has two owners, regardless of what their status
//! reports.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crate::error::{LabError, Result};
use crate::lab::Lab;
use crate::tap::{Tap, TapFilter};
use crate::topology::SERVICE_SEGMENT;

/// Name of the host that sends the probes.
const PROBER_HOST: &str = "watch";
/// Maximum number of recorded VIP claims (ARP and NDP frames), enough for hours of probing.
const MAX_RECORDED_VIP_CLAIMS: usize = 2_000_000;
/// Polling interval of the waits for the prober and the capture.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The longest wait for the capture to read the frames that are already queued.
const MAX_CAPTURE_BACKLOG_WAIT: Duration = Duration::from_secs(10);
/// The maximum delay of an ARP or NDP frame that is captured out of order. Reordering is possible
/// because all switch ports share one receive queue.
const MAX_CAPTURE_REORDER_DELAY: Duration = Duration::from_millis(20);
/// The time window for detecting split brain. Hosts A and B count as simultaneous owners if they
/// answer for a VIP in the order A, B, A within this window. If A also announces the VIP, the
/// sequence counts as a failback instead. During a real split brain, A announces the VIP at most
/// once per second, so B's next plain reply still reveals the conflict.
const SPLIT_BRAIN_FLAP_WINDOW: Duration = Duration::from_millis(60);
/// Maximum delay between a new owner's first reply and its announcement of the VIP. The data path
/// may reply before the announcement has been sent.
const MAX_VIP_ANNOUNCEMENT_DELAY: Duration = Duration::from_millis(25);

/// The kind of frame that claimed a VIP.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum VipClaimFrameKind {
    /// A reply to an ARP request, or a solicited neighbour advertisement.
    SolicitedReply,
    /// A gratuitous ARP request, with the VIP as both sender and target.
    GarpRequest,
    /// Gratuitous ARP reply.
    GarpReply,
    /// Unsolicited neighbour advertisement.
    UnsolicitedNa,
    /// An ARP request that asks for another address and has the VIP as its sender address.
    ArpRequestFromVip,
}

/// A frame that claims a VIP for a MAC address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VipClaim {
    /// When the frame entered the switch.
    pub received_at: Instant,
    /// The host on whose port the frame arrived.
    pub host: String,
    /// The claimed VIP.
    pub vip: IpAddr,
    /// The MAC address advertised for the VIP.
    pub mac: [u8; 6],
    /// The kind of frame.
    pub kind: VipClaimFrameKind,
}

/// A period in which two hosts claimed the same VIP.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SplitBrainPeriod {
    /// The VIP that both hosts claimed.
    pub vip: IpAddr,
    /// The time at which the second host first claimed the VIP.
    pub started_at: Instant,
    /// The time at which the first host claimed the VIP again.
    pub ended_at: Instant,
    /// Names of the first and the second host.
    pub hosts: [String; 2],
}

/// A running VIP monitor, consisting of a capture and a prober. It stops when dropped.
#[derive(Debug)]
pub struct VipMonitor {
    claim_log: Arc<Mutex<VipClaimLog>>,
    /// The time up to which `claim_log` is complete.
    recorded_until: Arc<Mutex<Instant>>,
    stop_requested: Arc<AtomicBool>,
    probe_round_count: Arc<AtomicU64>,
    threads: Vec<JoinHandle<()>>,
}

impl VipMonitor {
    /// Starts recording the ARP and NDP frames that claim `vips` on the service segment. `every` is
    /// the interval at which the host `watch` probes each VIP. An interval of zero disables
    /// probing.
    ///
    /// # Errors
    /// Fails if a raw socket cannot be opened.
    pub fn start(lab: &Lab, vips: &[IpAddr], every: Duration) -> Result<VipMonitor> {
        let mut tap = Tap::open(lab, SERVICE_SEGMENT, TapFilter::ArpAndIcmpv6)?;
        let log = Arc::new(Mutex::new(VipClaimLog { started_at: Instant::now(), claims: Vec::new() }));
        let stop = Arc::new(AtomicBool::new(false));
        let rounds = Arc::new(AtomicU64::new(0));
        let mut threads = Vec::new();
        let wanted: BTreeSet<IpAddr> = vips.iter().copied().collect();
        let recorded_until: Arc<Mutex<Instant>> = Arc::new(Mutex::new(tap.read_until()));
        let (shared, stopped, progress) = (log.clone(), stop.clone(), recorded_until.clone());
        threads.push(std::thread::spawn(move || {
            while !stopped.load(Ordering::Relaxed) {
                *progress.lock().unwrap_or_else(PoisonError::into_inner) = tap.read_until();
                let Some(tapped) = tap.next_frame() else { continue };
                let Some((vip, mac, kind)) = parse_claim(tapped.frame) else { continue };
                if !wanted.contains(&vip) {
                    continue;
                }
                let claim = VipClaim {
                    received_at: tapped.received_at,
                    host: tapped.host.to_owned(),
                    vip,
                    mac,
                    kind,
                };
                let mut log = shared.lock().unwrap_or_else(PoisonError::into_inner);
                if log.claims.len() < MAX_RECORDED_VIP_CLAIMS {
                    log.claims.push(claim);
                }
            }
        }));
        if !every.is_zero() {
            let host = lab.host(PROBER_HOST);
            let link = host.interface_on_segment(SERVICE_SEGMENT);
            let frames: Vec<Vec<u8>> = vips
                .iter()
                .map(|&vip| {
                    match (vip, host.ipv4_address(SERVICE_SEGMENT), host.ipv6_address(SERVICE_SEGMENT)) {
                        (IpAddr::V4(vip), IpAddr::V4(own), _) => arp_request(link.mac, own, vip),
                        (IpAddr::V6(vip), _, IpAddr::V6(own)) => neighbour_solicitation(link.mac, own, vip),
                        _ => unreachable!(
                            "ipv4_address() and ipv6_address() return addresses of their own family"
                        ),
                    }
                })
                .collect();
            let index = link.index;
            let socket = host
                .run_in_namespace(open_send_socket)
                .map_err(|e| LabError::from_io_error("open a raw socket (needs CAP_NET_RAW)", e))?;
            let (stopped, rounds_sent) = (stop.clone(), rounds.clone());
            threads.push(host.spawn_thread("prober", move || {
                crate::traffic::set_realtime_priority();
                while !stopped.load(Ordering::Relaxed) {
                    for frame in &frames {
                        send_frame(&socket, index, frame);
                    }
                    rounds_sent.fetch_add(1, Ordering::Relaxed);
                    std::thread::sleep(every);
                }
            }));
        }
        Ok(VipMonitor {
            claim_log: log,
            recorded_until,
            stop_requested: stop,
            probe_round_count: rounds,
            threads,
        })
    }

    /// Waits up to `limit` until every VIP has been probed `rounds` more times, and returns `false`
    /// on timeout. Call this before concluding that no node answers.
    pub fn wait_for_probes(&self, rounds: u64, limit: Duration) -> bool {
        let rounds_sent = || self.probe_round_count.load(Ordering::Relaxed);
        let (enough, deadline) = (rounds_sent() + rounds, Instant::now() + limit);
        while rounds_sent() < enough {
            if Instant::now() >= deadline {
                return false;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        true
    }

    /// Returns the VIP claims (ARP replies and neighbour advertisements) recorded so far.
    pub fn claim_log(&self) -> VipClaimLog {
        self.wait_for_capture();
        let mut log = self.claim_log.lock().unwrap_or_else(PoisonError::into_inner).clone();
        log.claims.sort_by_key(|c| c.received_at);
        log
    }

    /// Returns the host and time of the latest claim to `vip`.
    pub fn latest_claim(&self, vip: IpAddr) -> Option<(String, Instant)> {
        let log = self.claim_log.lock().unwrap_or_else(PoisonError::into_inner);
        log.claims.iter().rev().find(|c| c.vip == vip).map(|c| (c.host.clone(), c.received_at))
    }

    /// Returns the hosts that claimed `vip` at or after `since`.
    pub fn hosts_claiming_vip_since(&self, vip: IpAddr, since: Instant) -> BTreeSet<String> {
        self.wait_for_capture();
        let log = self.claim_log.lock().unwrap_or_else(PoisonError::into_inner);
        // Claims are recorded in almost chronological order.
        let recent =
            log.claims.iter().rev().take_while(|c| c.received_at + MAX_CAPTURE_REORDER_DELAY >= since);
        recent.filter(|c| c.vip == vip && c.received_at >= since).map(|c| c.host.clone()).collect()
    }

    /// Stops the monitor and returns the recorded claims.
    pub fn stop(self) -> VipClaimLog {
        self.claim_log()
    }

    /// Waits until the frames that have arrived so far are recorded. On a busy machine, the capture can be
    /// seconds behind. Panics if it does not catch up, because an incomplete log could hide a second owner.
    fn wait_for_capture(&self) {
        let now: Instant = Instant::now();
        let is_behind = || *self.recorded_until.lock().unwrap_or_else(PoisonError::into_inner) < now;
        while is_behind() {
            assert!(
                now.elapsed() < MAX_CAPTURE_BACKLOG_WAIT,
                "the VIP monitor did not read its queued frames within {MAX_CAPTURE_BACKLOG_WAIT:?}"
            );
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

impl Drop for VipMonitor {
    fn drop(&mut self) {
        self.stop_requested.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

/// Recorded VIP claims in chronological order.
#[derive(Clone, Debug)]
pub struct VipClaimLog {
    /// When the recording started.
    pub started_at: Instant,
    /// All recorded VIP claims.
    pub claims: Vec<VipClaim>,
}

impl VipClaimLog {
    /// Returns the periods in which two hosts claimed the same VIP.
    pub fn split_brain_periods(&self) -> Vec<SplitBrainPeriod> {
        let mut by_vip: BTreeMap<IpAddr, Vec<&VipClaim>> = BTreeMap::new();
        for claim in &self.claims {
            by_vip.entry(claim.vip).or_default().push(claim);
        }
        by_vip.values().flat_map(|claims| split_brain_periods_for_vip(claims)).collect()
    }

    /// Returns the total time in which two hosts claimed the same VIP, rounded up to milliseconds.
    pub fn total_split_brain_ms(&self) -> u64 {
        let total: Duration = self.split_brain_periods().iter().map(|o| o.ended_at - o.started_at).sum();
        total.as_micros().div_ceil(1000) as u64
    }

    /// Asserts that no two hosts ever claimed the same VIP at the same time.
    ///
    /// # Panics
    /// Panics with a list of the overlaps if there are any.
    pub fn assert_one_owner(&self) {
        let overlaps = self.split_brain_periods();
        assert!(
            overlaps.is_empty(),
            "two nodes answered for the same VIP:\n{}\nclaims around the first overlap:\n{}",
            overlaps
                .iter()
                .map(|o| format!(
                    "{} was claimed by {} and {} for {:?}, {:?} after the start",
                    o.vip,
                    o.hosts[0],
                    o.hosts[1],
                    o.ended_at - o.started_at,
                    o.started_at - self.started_at
                ))
                .collect::<Vec<_>>()
                .join("\n"),
            self.format_vip_claims_around(overlaps[0].started_at, Duration::from_millis(100))
        );
    }

    /// Formats the recorded ARP and NDP claims as text, one frame per line. The output covers the
    /// period from `at - reach` to `at + reach`.
    pub fn format_vip_claims_around(&self, at: Instant, reach: Duration) -> String {
        let near = |c: &&VipClaim| c.received_at + reach >= at && c.received_at <= at + reach;
        self.claims
            .iter()
            .filter(near)
            .map(|c| {
                format!(
                    "{:>12?} {} {:?} {}",
                    c.received_at.saturating_duration_since(self.started_at),
                    c.vip,
                    c.kind,
                    c.host
                )
            })
            .collect::<Vec<_>>()
            .join("\n")
    }

    /// Returns the periods in which each host kept answering ARP or NDP for `vip`, as (host, start,
    /// end) and ordered by start time. A gap longer than `pause` ends a period. Periods of
    /// different hosts may overlap.
    pub fn claim_periods(&self, vip: IpAddr, pause: Duration) -> Vec<(String, Instant, Instant)> {
        let mut all: Vec<(String, Instant, Instant)> = Vec::new();
        for claim in self.claims.iter().filter(|c| c.vip == vip) {
            match all.iter_mut().rev().find(|s| s.0 == claim.host) {
                Some(period) if claim.received_at.saturating_duration_since(period.2) <= pause => {
                    period.2 = claim.received_at
                }
                _ => all.push((claim.host.clone(), claim.received_at, claim.received_at)),
            }
        }
        all
    }

    /// Sums the duration of split brain for each VIP, and returns the largest sum, rounded up to
    /// milliseconds.
    pub fn worst_vip_split_brain_ms(&self) -> u64 {
        let mut by_vip: BTreeMap<IpAddr, Duration> = BTreeMap::new();
        for overlap in self.split_brain_periods() {
            *by_vip.entry(overlap.vip).or_default() += overlap.ended_at - overlap.started_at;
        }
        by_vip.values().max().map_or(0, |worst| worst.as_micros().div_ceil(1000) as u64)
    }

    /// Returns the last claim by `host` to any VIP.
    pub fn last_claim_by_host(&self, host: &str) -> Option<&VipClaim> {
        self.claims.iter().rev().find(|c| c.host == host)
    }

    /// Returns the first VIP claim by `host` at or after `at`.
    pub fn first_claim_since(&self, host: &str, at: Instant) -> Option<&VipClaim> {
        self.claims.iter().find(|c| c.host == host && c.received_at >= at)
    }

    /// Returns the number of VIP claims by `host` at or after `at`.
    pub fn count_claims_since(&self, host: &str, at: Instant) -> usize {
        self.claims.iter().filter(|c| c.host == host && c.received_at >= at).count()
    }

    /// Returns the hosts that claimed any VIP.
    pub fn claimants(&self) -> BTreeSet<String> {
        self.claims.iter().map(|c| c.host.clone()).collect()
    }

    /// Returns the announcements (unsolicited claims) of `vip` by `host`, in order.
    pub fn announcements(&self, host: &str, vip: IpAddr) -> Vec<&VipClaim> {
        self.claims
            .iter()
            .filter(|c| c.host == host && c.vip == vip && c.kind != VipClaimFrameKind::SolicitedReply)
            .collect()
    }
}

fn split_brain_periods_for_vip(claims: &[&VipClaim]) -> Vec<SplitBrainPeriod> {
    struct ConsecutiveVipClaims<'a> {
        host: &'a str,
        first_claim_at: Instant,
        last_claim_at: Instant,
        /// Whether this run of ARP or NDP frames from one host began with a gratuitous ARP or an
        /// unsolicited neighbour advertisement.
        began_with_vip_announcement: bool,
    }
    let mut runs: Vec<ConsecutiveVipClaims<'_>> = Vec::new();
    for claim in claims {
        let unsolicited = claim.kind != VipClaimFrameKind::SolicitedReply;
        match runs.last_mut() {
            Some(run) if run.host == claim.host => {
                run.last_claim_at = claim.received_at;
                run.began_with_vip_announcement |=
                    unsolicited && claim.received_at - run.first_claim_at <= MAX_VIP_ANNOUNCEMENT_DELAY;
            }
            _ => runs.push(ConsecutiveVipClaims {
                host: &claim.host,
                first_claim_at: claim.received_at,
                last_claim_at: claim.received_at,
                began_with_vip_announcement: unsolicited,
            }),
        }
    }
    runs.windows(3)
        .filter(|w| {
            w[0].host == w[2].host
                && w[2].first_claim_at - w[0].last_claim_at < SPLIT_BRAIN_FLAP_WINDOW
                && !w[2].began_with_vip_announcement
        })
        .map(|w| SplitBrainPeriod {
            vip: claims[0].vip,
            started_at: w[1].first_claim_at,
            ended_at: w[2].first_claim_at,
            hosts: [w[0].host.to_owned(), w[1].host.to_owned()],
        })
        .collect()
}

/// Parses a VIP claim from an Ethernet frame (RFC 826; RFC 4861 §4.4).
fn parse_claim(frame: &[u8]) -> Option<(IpAddr, [u8; 6], VipClaimFrameKind)> {
    let ethertype = u16::from_be_bytes(*frame.get(12..14)?.first_chunk()?);
    let payload = &frame[14..];
    if i32::from(ethertype) == libc::ETH_P_ARP {
        if payload.get(..6)? != [0, 1, 8, 0, 6, 4] {
            return None;
        }
        let operation = u16::from_be_bytes(*payload.get(6..8)?.first_chunk()?);
        let mac = *payload.get(8..14)?.first_chunk()?;
        let sender = Ipv4Addr::from(*payload.get(14..18)?.first_chunk::<4>()?);
        let target = Ipv4Addr::from(*payload.get(24..28)?.first_chunk::<4>()?);
        let kind = match (operation, sender == target) {
            (1, true) => VipClaimFrameKind::GarpRequest,
            (1, false) => VipClaimFrameKind::ArpRequestFromVip,
            (2, true) => VipClaimFrameKind::GarpReply,
            (2, false) => VipClaimFrameKind::SolicitedReply,
            _ => return None,
        };
        return Some((sender.into(), mac, kind));
    }
    // Accept only ICMPv6 neighbour advertisements without IPv6 extension headers.
    if i32::from(ethertype) != libc::ETH_P_IPV6 || *payload.get(6)? != 58 || *payload.get(40)? != 136 {
        return None;
    }
    let solicited = *payload.get(44)? & 0x40 != 0;
    let target = Ipv6Addr::from(*payload.get(48..64)?.first_chunk::<16>()?);
    // Use the 8-byte target link-layer address option if present, otherwise the frame's source
    // address.
    let mac = match payload.get(64..72) {
        Some([2, 1, mac @ ..]) => *mac.first_chunk()?,
        _ => *frame.get(6..12)?.first_chunk()?,
    };
    Some((
        target.into(),
        mac,
        if solicited { VipClaimFrameKind::SolicitedReply } else { VipClaimFrameKind::UnsolicitedNa },
    ))
}

fn arp_request(mac: [u8; 6], own: Ipv4Addr, vip: Ipv4Addr) -> Vec<u8> {
    let mut f = vec![0xff; 6];
    f.extend_from_slice(&mac);
    f.extend_from_slice(&[0x08, 0x06, 0, 1, 8, 0, 6, 4, 0, 1]);
    f.extend_from_slice(&mac);
    f.extend_from_slice(&own.octets());
    f.extend_from_slice(&[0; 6]);
    f.extend_from_slice(&vip.octets());
    f
}

fn neighbour_solicitation(mac: [u8; 6], own: Ipv6Addr, vip: Ipv6Addr) -> Vec<u8> {
    let [.., a, b, c] = vip.octets();
    // Solicited-node multicast address (RFC 4291 §2.7.1) and its Ethernet address (RFC 2464 §7).
    let group = [0xff, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0xff, a, b, c];
    let mut icmp = vec![135, 0, 0, 0, 0, 0, 0, 0];
    icmp.extend_from_slice(&vip.octets());
    icmp.extend_from_slice(&[1, 1]);
    icmp.extend_from_slice(&mac);
    let mut pseudo = own.octets().to_vec();
    pseudo.extend_from_slice(&group);
    pseudo.extend_from_slice(&(icmp.len() as u32).to_be_bytes());
    pseudo.extend_from_slice(&[0, 0, 0, 58]);
    pseudo.extend_from_slice(&icmp);
    let mut sum: u32 = pseudo.as_chunks().0.iter().map(|word| u32::from(u16::from_be_bytes(*word))).sum();
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    icmp[2..4].copy_from_slice(&(!(sum as u16)).to_be_bytes());

    let mut f = vec![0x33, 0x33, 0xff, a, b, c];
    f.extend_from_slice(&mac);
    f.extend_from_slice(&[0x86, 0xdd, 0x60, 0, 0, 0]);
    f.extend_from_slice(&(icmp.len() as u16).to_be_bytes());
    f.extend_from_slice(&[58, 255]);
    f.extend_from_slice(&own.octets());
    f.extend_from_slice(&group);
    f.extend_from_slice(&icmp);
    f
}

fn open_send_socket() -> io::Result<OwnedFd> {
    // SAFETY: socket(2) takes no pointers, and nothing else owns the returned descriptor. With
    // protocol 0 the socket receives nothing.
    unsafe {
        let fd = libc::socket(libc::AF_PACKET, libc::SOCK_RAW | libc::SOCK_CLOEXEC, 0);
        if fd < 0 { Err(io::Error::last_os_error()) } else { Ok(OwnedFd::from_raw_fd(fd)) }
    }
}

fn send_frame(socket: &OwnedFd, index: u32, frame: &[u8]) {
    // SAFETY: all-zero is a valid sockaddr_ll.
    let mut to: libc::sockaddr_ll = unsafe { std::mem::zeroed() };
    to.sll_family = libc::AF_PACKET as u16;
    to.sll_ifindex = index as i32;
    to.sll_halen = 6;
    to.sll_addr[..6].copy_from_slice(&frame[..6]);
    // SAFETY: both pointers refer to live values of the given lengths. Sending fails while the link
    // is down, which is harmless because probes are repeated.
    unsafe {
        libc::sendto(
            socket.as_raw_fd(),
            frame.as_ptr().cast(),
            frame.len(),
            0,
            (&raw const to).cast(),
            std::mem::size_of::<libc::sockaddr_ll>() as u32,
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample_claim_log(claims: &[(u64, &str)]) -> VipClaimLog {
        let started = Instant::now();
        let claims = claims
            .iter()
            .map(|&(ms, host)| VipClaim {
                received_at: started + Duration::from_millis(ms),
                host: host.to_owned(),
                vip: IpAddr::V4(Ipv4Addr::new(192, 0, 2, 100)),
                mac: [0; 6],
                kind: VipClaimFrameKind::SolicitedReply,
            })
            .collect();
        VipClaimLog { started_at: started, claims }
    }

    #[test]
    fn failover_and_later_failback_are_not_split_brain() {
        assert_eq!(sample_claim_log(&[(0, "a"), (5, "a"), (6, "b"), (10, "b")]).total_split_brain_ms(), 0);
        assert_eq!(sample_claim_log(&[(0, "a"), (5, "b"), (205, "b"), (300, "a")]).total_split_brain_ms(), 0);
    }

    /// Regression test: a quick failback was wrongly reported as 50 ms of split brain. The new
    /// owner had died tens of milliseconds after the takeover. The previous owner was notified and
    /// took the VIP back at once.
    #[test]
    fn announced_quick_failback_is_not_split_brain() {
        let claims: Vec<(u64, &str)> = [(0, "a"), (4, "a")]
            .into_iter()
            .chain((6..50).step_by(4).map(|ms| (ms, "b")))
            .chain([(52, "a"), (53, "a"), (56, "a")])
            .collect();
        let mut quick = sample_claim_log(&claims);
        assert_eq!(quick.total_split_brain_ms(), 46, "a return without an announcement counts as an overlap");
        let back = quick
            .claims
            .iter()
            .position(|c| c.received_at - quick.started_at == Duration::from_millis(53))
            .unwrap();
        quick.claims[back].kind = VipClaimFrameKind::GarpRequest;
        assert_eq!(quick.total_split_brain_ms(), 0);
        // A host that takes a VIP back must announce the VIP promptly. Otherwise the failback
        // counts as split brain.
        let mut late = sample_claim_log(&[(0, "a"), (4, "b"), (10, "a"), (36, "a")]);
        late.claims[3].kind = VipClaimFrameKind::GarpReply;
        assert_eq!(late.total_split_brain_ms(), 6);
        // One host announces the VIP, and the other host keeps sending plain replies. This still
        // counts as split brain.
        let mut torn = sample_claim_log(&[(0, "a"), (4, "b"), (10, "a"), (14, "b"), (18, "a")]);
        torn.claims[2].kind = VipClaimFrameKind::GarpRequest;
        assert_eq!(torn.total_split_brain_ms(), 4 + 4);
    }

    #[test]
    fn hosts_claiming_a_vip_in_turn_count_as_split_brain() {
        let both =
            sample_claim_log(&[(0, "a"), (5, "a"), (6, "b"), (10, "a"), (11, "b"), (15, "a"), (16, "b")]);
        assert_eq!(both.split_brain_periods().len(), 4);
        // The total split brain time must equal the time between the first and last ARP replies of
        // host `b`.
        assert_eq!(both.total_split_brain_ms(), 4 + 1 + 4 + 1);
    }

    #[test]
    fn ownership_periods_may_overlap_and_split_brain_is_measured_per_vip() {
        let both = sample_claim_log(&[(0, "a"), (5, "a"), (6, "b"), (10, "a"), (11, "b"), (200, "b")]);
        let ms = |t: Instant| (t - both.started_at).as_millis();
        let vip = both.claims[0].vip;
        let seen: Vec<_> = both
            .claim_periods(vip, Duration::from_millis(50))
            .into_iter()
            .map(|(host, from, to)| (host, ms(from), ms(to)))
            .collect();
        assert_eq!(seen, [("a".to_owned(), 0, 10), ("b".to_owned(), 6, 11), ("b".to_owned(), 200, 200)]);
        let mut two = both.clone();
        two.claims.extend(
            both.claims.iter().map(|c| VipClaim { vip: "192.0.2.150".parse().unwrap(), ..c.clone() }),
        );
        assert_eq!(two.worst_vip_split_brain_ms(), both.total_split_brain_ms());
        assert_eq!(two.total_split_brain_ms(), 2 * both.total_split_brain_ms());
    }

    #[test]
    fn vip_claims_are_parsed_from_arp_frames() {
        let request = arp_request([2; 6], Ipv4Addr::new(192, 0, 2, 9), Ipv4Addr::new(192, 0, 2, 100));
        assert_eq!(request.len(), 42);
        assert_eq!(
            parse_claim(&request),
            Some(("192.0.2.9".parse().unwrap(), [2; 6], VipClaimFrameKind::ArpRequestFromVip))
        );
        let mut reply = request.clone();
        reply[21] = 2;
        assert_eq!(parse_claim(&reply).unwrap().2, VipClaimFrameKind::SolicitedReply);
        assert_eq!(parse_claim(&reply[..30]), None);
        assert_eq!(
            parse_claim(&neighbour_solicitation(
                [2; 6],
                "fe80::1".parse().unwrap(),
                "2001:db8::100".parse().unwrap()
            )),
            None
        );
    }
}
