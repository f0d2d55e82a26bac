//! A UDP client that sends datagrams at a fixed rate, by default one per millisecond, and records
//! when each was sent and which backend replied.

use std::collections::BTreeMap;
use std::net::{SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use super::server::{ECHOED_CLIENT_DATA_LEN, MAX_DATAGRAM_LEN};
use crate::error::{LabError, Result};
use crate::host::Host;

/// Maximum number of datagrams per stream, which is over an hour at one per millisecond.
const MAX_SENT_DATAGRAMS: usize = 4_000_000;
/// A datagram counts as lost if its reply does not arrive within this time.
const REPLY_TIMEOUT: Duration = Duration::from_millis(500);

/// The assumed round-trip time on a busy machine. A datagram may stay in flight for this long, so a
/// failure can also affect datagrams that were sent earlier.
const MAX_ROUND_TRIP_TIME: Duration = Duration::from_millis(50);

/// Parameters of a UDP stream.
#[derive(Clone, Copy, Debug)]
pub struct UdpStreamSettings {
    /// Time between datagrams.
    pub interval: Duration,
    /// Number of sockets used in rotation (1..=64). Each socket is a separate flow.
    pub flow_count: usize,
    /// Payload size in bytes (8..=8000). Datagrams larger than the path MTU are fragmented.
    pub payload_len: usize,
}

impl Default for UdpStreamSettings {
    fn default() -> Self {
        UdpStreamSettings { interval: Duration::from_millis(1), flow_count: 1, payload_len: 64 }
    }
}

/// A running stream of UDP datagrams. It stops when dropped.
#[derive(Debug)]
pub struct UdpStream {
    state: Arc<Mutex<UdpStreamSendReceiveLog>>,
    stop_sending: Arc<AtomicBool>,
    stop_receiving: Arc<AtomicBool>,
    sender: Option<JoinHandle<()>>,
    receivers: Vec<JoinHandle<()>>,
}

#[derive(Debug, Default)]
struct UdpStreamSendReceiveLog {
    send_times: Vec<Instant>,
    // The backend that replied to each datagram, as a 1-based index into `backends`. The value 0
    // means that there was no reply.
    replying_backend_per_datagram: Vec<u16>,
    backends: Vec<String>,
    duplicate_replies: u64,
}

impl UdpStream {
    /// Starts sending from `host` to `target`.
    ///
    /// # Errors
    /// Fails if a socket cannot be opened.
    pub fn start(host: &Host, target: SocketAddr, spec: UdpStreamSettings) -> Result<UdpStream> {
        let sockets = host.run_in_namespace(|| {
            (0..spec.flow_count.clamp(1, 64))
                .map(|_| {
                    let any: SocketAddr = if target.is_ipv4() {
                        (std::net::Ipv4Addr::UNSPECIFIED, 0).into()
                    } else {
                        (std::net::Ipv6Addr::UNSPECIFIED, 0).into()
                    };
                    let socket = UdpSocket::bind(any)?;
                    socket.connect(target)?;
                    socket.set_read_timeout(Some(Duration::from_millis(50)))?;
                    Ok(Arc::new(socket))
                })
                .collect::<std::io::Result<Vec<_>>>()
                .map_err(|e| LabError::from_io_error(format!("open a stream to {target}"), e))
        })?;
        let state = Arc::new(Mutex::new(UdpStreamSendReceiveLog::default()));
        let stop_sending = Arc::new(AtomicBool::new(false));
        let stop_receiving = Arc::new(AtomicBool::new(false));
        let receivers = sockets
            .iter()
            .map(|socket| {
                let (socket, state, stop) = (socket.clone(), state.clone(), stop_receiving.clone());
                host.spawn_thread("answers", move || receive_replies(&socket, &state, &stop))
            })
            .collect();
        let sender = {
            let (state, stop) = (state.clone(), stop_sending.clone());
            host.spawn_thread("stream", move || send_datagrams(&sockets, &state, &stop, spec))
        };
        Ok(UdpStream { state, stop_sending, stop_receiving, sender: Some(sender), receivers })
    }

    /// Waits up to `limit` until `count` more datagrams have been answered. Returns `false` on
    /// timeout.
    pub fn wait_for_replies(&self, count: u64, limit: Duration) -> bool {
        let answered =
            || self.lock().replying_backend_per_datagram.iter().filter(|&&b| b != 0).count() as u64;
        let goal = answered() + count;
        let deadline = Instant::now() + limit;
        while Instant::now() < deadline {
            if answered() >= goal {
                return true;
            }
            std::thread::sleep(Duration::from_millis(2));
        }
        false
    }

    /// Returns the results so far, excluding datagrams whose replies may still be in flight.
    pub fn report(&self) -> UdpStreamReport {
        let state = self.lock();
        let now = Instant::now();
        let settled = state.send_times.partition_point(|&at| now.duration_since(at) > REPLY_TIMEOUT);
        UdpStreamReport::new(&state, settled)
    }

    /// Stops sending, waits for late replies, and returns the results.
    pub fn stop(mut self) -> UdpStreamReport {
        self.stop_and_join();
        let state = self.lock();
        UdpStreamReport::new(&state, state.send_times.len())
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, UdpStreamSendReceiveLog> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn stop_and_join(&mut self) {
        self.stop_sending.store(true, Ordering::Relaxed);
        let Some(sender) = self.sender.take() else { return };
        let _ = sender.join();
        let deadline = Instant::now() + REPLY_TIMEOUT;
        while Instant::now() < deadline {
            let state = self.lock();
            let tail = &state.replying_backend_per_datagram[state
                .replying_backend_per_datagram
                .len()
                .saturating_sub(REPLY_TIMEOUT.as_millis() as usize)..];
            let done = tail.iter().all(|&b| b != 0);
            drop(state);
            if done {
                break;
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        self.stop_receiving.store(true, Ordering::Relaxed);
        for receiver in self.receivers.drain(..) {
            let _ = receiver.join();
        }
    }
}

impl Drop for UdpStream {
    fn drop(&mut self) {
        self.stop_and_join();
    }
}

fn send_datagrams(
    sockets: &[Arc<UdpSocket>],
    state: &Mutex<UdpStreamSendReceiveLog>,
    stop: &AtomicBool,
    spec: UdpStreamSettings,
) {
    super::set_realtime_priority();
    let mut payload = vec![0; spec.payload_len.clamp(ECHOED_CLIENT_DATA_LEN, MAX_DATAGRAM_LEN)];
    let mut next = Instant::now();
    for number in 0..MAX_SENT_DATAGRAMS {
        if stop.load(Ordering::Relaxed) {
            return;
        }
        payload[..ECHOED_CLIENT_DATA_LEN].copy_from_slice(&(number as u64).to_be_bytes());
        {
            let mut state = state.lock().unwrap_or_else(PoisonError::into_inner);
            state.send_times.push(Instant::now());
            state.replying_backend_per_datagram.push(0);
        }
        // An ICMP error for an earlier datagram makes this send fail without sending, so retry
        // once.
        let socket = &sockets[number % sockets.len()];
        if socket.send(&payload).is_err() {
            let _ = socket.send(&payload);
        }
        next += spec.interval;
        let now = Instant::now();
        if next > now {
            std::thread::sleep(next - now);
        } else if now - next > spec.interval * 5 {
            // The sender has fallen behind on a busy machine. Resume from now instead of catching
            // up in a burst.
            next = now;
        }
    }
}

fn receive_replies(socket: &UdpSocket, state: &Mutex<UdpStreamSendReceiveLog>, stop: &AtomicBool) {
    let mut buf = vec![0; MAX_DATAGRAM_LEN + 256];
    while !stop.load(Ordering::Relaxed) {
        let Ok(n) = socket.recv(&mut buf) else { continue };
        let Some((head, rest)) = buf[..n].split_first_chunk::<ECHOED_CLIENT_DATA_LEN>() else { continue };
        let number = u64::from_be_bytes(*head) as usize;
        let name: String = rest.iter().skip_while(|b| **b == 0).map(|&b| char::from(b)).collect();
        let mut state = state.lock().unwrap_or_else(PoisonError::into_inner);
        let backend = match state.backends.iter().position(|b| *b == name) {
            Some(at) => at,
            None => {
                state.backends.push(name);
                state.backends.len() - 1
            }
        };
        match state.replying_backend_per_datagram.get_mut(number) {
            Some(slot) if *slot == 0 => *slot = backend as u16 + 1,
            Some(_) => state.duplicate_replies += 1,
            None => {}
        }
    }
}

/// A run of consecutive unanswered datagrams.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LossGap {
    /// Send time of the last answered datagram before the gap.
    pub started_at: Instant,
    /// The duration of the packet loss. It runs from `started_at` to the send time of the next
    /// answered datagram.
    pub duration: Duration,
    /// Number of datagrams lost in the gap.
    pub lost: u64,
}

/// The results of a UDP stream.
#[derive(Clone, Debug)]
pub struct UdpStreamReport {
    /// Datagrams sent.
    pub sent: u64,
    /// Datagrams answered at least once.
    pub answered: u64,
    /// Number of duplicate replies.
    pub duplicates: u64,
    /// Number of replies by backend.
    pub per_backend: BTreeMap<String, u64>,
    /// The periods of packet loss in chronological order, including a period that lasts until the
    /// end of the stream.
    pub gaps: Vec<LossGap>,
    /// The longest time between two sent datagrams. The sender has real-time priority, so a long
    /// pause means that the whole machine stalled.
    pub longest_send_pause: Duration,
}

impl UdpStreamReport {
    fn new(state: &UdpStreamSendReceiveLog, settled: usize) -> UdpStreamReport {
        let mut report = UdpStreamReport {
            sent: settled as u64,
            answered: 0,
            duplicates: state.duplicate_replies,
            per_backend: BTreeMap::new(),
            gaps: Vec::new(),
            longest_send_pause: state.send_times[..settled]
                .windows(2)
                .map(|pair| pair[1] - pair[0])
                .max()
                .unwrap_or_default(),
        };
        let mut last: Option<usize> = None;
        let mut gap = |from: Option<usize>, to: usize| {
            let first_lost = from.map_or(0, |f| f + 1);
            if first_lost < to {
                let start = state.send_times[from.unwrap_or(0)];
                let end = state.send_times.get(to).copied().unwrap_or(state.send_times[to - 1]);
                report.gaps.push(LossGap {
                    started_at: start,
                    duration: end - start,
                    lost: (to - first_lost) as u64,
                });
            }
        };
        let mut answered = 0;
        let mut counts = vec![0_u64; state.backends.len()];
        for (number, &by) in state.replying_backend_per_datagram[..settled].iter().enumerate() {
            if by == 0 {
                continue;
            }
            answered += 1;
            counts[usize::from(by) - 1] += 1;
            gap(last, number);
            last = Some(number);
        }
        gap(last, settled);
        report.answered = answered;
        report.per_backend = state.backends.iter().cloned().zip(counts).filter(|(_, n)| *n > 0).collect();
        report
    }

    /// Returns the number of unanswered datagrams.
    pub fn lost_datagrams(&self) -> u64 {
        self.sent - self.answered
    }

    /// Returns the length of the longest period of packet loss, or zero if nothing was lost.
    pub fn longest_gap(&self) -> Duration {
        self.gaps.iter().map(|g| g.duration).max().unwrap_or_default()
    }

    /// Returns the length of the longest period of packet loss that began at or after `at`. A
    /// period that began up to one round-trip time earlier also counts, because its datagrams may
    /// have been in flight at `at`.
    pub fn longest_packet_loss_after(&self, at: Instant) -> Duration {
        let at = at.checked_sub(MAX_ROUND_TRIP_TIME).unwrap_or(at);
        self.gaps.iter().filter(|g| g.started_at >= at).map(|g| g.duration).max().unwrap_or_default()
    }

    /// Returns the number of datagrams lost in periods of packet loss that began between `from` and
    /// `to`.
    pub fn datagrams_lost_between(&self, from: Instant, to: Instant) -> u64 {
        let from = from.checked_sub(MAX_ROUND_TRIP_TIME).unwrap_or(from);
        self.gaps.iter().filter(|g| g.started_at >= from && g.started_at <= to).map(|g| g.lost).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample_stream_state(answered: &[u16]) -> UdpStreamSendReceiveLog {
        let start = Instant::now();
        UdpStreamSendReceiveLog {
            send_times: (0..answered.len() as u64).map(|i| start + Duration::from_millis(i)).collect(),
            replying_backend_per_datagram: answered.to_vec(),
            backends: vec!["be1".into(), "be2".into()],
            duplicate_replies: 0,
        }
    }

    #[test]
    fn loss_gap_lasts_from_one_reply_to_the_next() {
        let state = sample_stream_state(&[1, 0, 0, 2, 1, 0, 1]);
        let report = UdpStreamReport::new(&state, 7);
        assert_eq!((report.sent, report.answered, report.lost_datagrams()), (7, 4, 3));
        let gaps: Vec<_> = report.gaps.iter().map(|g| (g.duration.as_millis(), g.lost)).collect();
        assert_eq!(gaps, [(3, 2), (2, 1)]);
        assert_eq!(report.per_backend, BTreeMap::from([("be1".into(), 3), ("be2".into(), 1)]));
    }

    #[test]
    fn stall_of_the_sender_is_reported_as_its_longest_pause() {
        let mut state = sample_stream_state(&[1, 1, 1, 1]);
        state.send_times[2..].iter_mut().for_each(|at| *at += Duration::from_millis(90));
        assert_eq!(UdpStreamReport::new(&state, 4).longest_send_pause, Duration::from_millis(91));
    }

    #[test]
    fn unanswered_datagrams_at_the_end_count_as_a_gap() {
        let report = UdpStreamReport::new(&sample_stream_state(&[1, 1, 0, 0]), 4);
        assert_eq!(report.gaps.len(), 1);
        assert_eq!((report.gaps[0].lost, report.longest_gap().as_millis()), (2, 2));
        let report = UdpStreamReport::new(&sample_stream_state(&[0, 0, 0]), 3);
        assert_eq!((report.gaps.len(), report.gaps[0].lost), (1, 3));
    }
}
