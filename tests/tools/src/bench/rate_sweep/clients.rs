//! Opens connections at a given rate, whether or not earlier ones were answered, and records what they get.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use komainu_lab::Host;

use crate::bench::generator::{FrameInjector, GeneratorCounter, GeneratorMode, TrafficGenerator};
use crate::bench::handshake_times::HandshakeTimes;
use crate::bench::measure::pin_to_first_cpu;

/// A handshake that takes longer counts as stalled. This is the shortest retransmission timeout of Linux.
pub(super) const MAX_WAIT: Duration = Duration::from_millis(200);
/// A connection has failed if it is still incomplete after this time, when a client would repeat its SYN.
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(1);
/// A connection has seven segments, so the frames of this many stay below the 256 slots of a veth ring.
const MAX_CONNECTIONS_PER_BATCH: u32 = 24;
/// The pause while no connection is due.
const PAUSE: Duration = Duration::from_micros(100);
/// A batch that has started no connection after this time was lost.
const BATCH_TIMEOUT: Duration = Duration::from_millis(20);

/// A time with a constant number of new connections per second.
#[derive(Clone, Copy, Debug)]
pub(super) struct Phase {
    pub(super) rate: u32,
    pub(super) duration: Duration,
}

impl Phase {
    pub(super) fn connections(self) -> u32 {
        connections_in(self.rate, self.duration)
    }
}

/// What the clients got.
#[derive(Debug)]
pub(super) struct Outcome {
    pub(super) started: u64,
    /// The connections that lost a segment while they opened or closed. The generator repeats none.
    pub(super) failed: u64,
    pub(super) waits: HandshakeTimes,
}

/// The generator's totals.
struct Totals {
    started: u64,
    incomplete: u64,
}

/// The clients of one balancer.
pub(super) struct Clients {
    generator: TrafficGenerator,
}

impl Clients {
    pub(super) fn new(mut generator: TrafficGenerator) -> Result<Clients> {
        generator.start_timing_handshakes()?;
        generator.set_mode(GeneratorMode::PacedConnections)?;
        Ok(Clients { generator })
    }

    /// Runs the phases without a pause between them, and waits for the last connections.
    pub(super) fn run(&mut self, balancer: &Host, phases: &[Phase]) -> Result<Outcome> {
        let before: Totals = self.totals()?;
        // A new connection closes the oldest one, which must have finished its handshake.
        let peak: u32 = phases.iter().map(|phase| phase.rate).max().unwrap_or(0);
        self.generator.set_open_connections(connections_in(peak, MAX_WAIT))?;
        balancer.run_in_namespace(|| -> Result<()> {
            pin_to_first_cpu()?;
            let injector: FrameInjector = FrameInjector::open()?;
            phases.iter().try_for_each(|phase| self.open_connections(&injector, *phase))
        })?;
        let deadline: Instant = Instant::now() + COMPLETION_TIMEOUT;
        let after: Totals = loop {
            thread::sleep(BATCH_TIMEOUT);
            let totals: Totals = self.totals()?;
            if totals.incomplete <= before.incomplete || Instant::now() >= deadline {
                break totals;
            }
        };
        Ok(Outcome {
            started: after.started - before.started,
            failed: after.incomplete.saturating_sub(before.incomplete),
            waits: self.generator.take_handshake_times()?,
        })
    }

    /// Starts fewer connections than are due only if the forwarding CPU is saturated.
    fn open_connections(&mut self, injector: &FrameInjector, phase: Phase) -> Result<()> {
        let first: u32 = self.started()?;
        let start: Instant = Instant::now();
        let mut limit: u32 = first;
        let mut injected_at: Instant = start;
        while start.elapsed() < phase.duration {
            let started: u32 = self.started()?;
            let due: u32 = first + connections_in(phase.rate, start.elapsed());
            let is_batch_waiting: bool = started < limit && injected_at.elapsed() < BATCH_TIMEOUT;
            if due <= started || is_batch_waiting {
                thread::sleep(PAUSE);
                continue;
            }
            limit = due.min(started + MAX_CONNECTIONS_PER_BATCH);
            self.generator.set_connection_limit(limit)?;
            injector.inject_some(limit - started)?;
            injected_at = Instant::now();
        }
        Ok(())
    }

    fn started(&self) -> Result<u32> {
        Ok(self.generator.read_total(GeneratorCounter::Started)?.try_into()?)
    }

    fn totals(&self) -> Result<Totals> {
        let read = |counter: GeneratorCounter| self.generator.read_total(counter);
        let completed: u64 = read(GeneratorCounter::Established)? + read(GeneratorCounter::Closed)?;
        let started: u64 = read(GeneratorCounter::Started)?;
        let begun: u64 = started + read(GeneratorCounter::Closing)?;
        Ok(Totals { started, incomplete: begun.saturating_sub(completed) })
    }
}

fn connections_in(rate: u32, time: Duration) -> u32 {
    (f64::from(rate) * time.as_secs_f64()).ceil() as u32
}
