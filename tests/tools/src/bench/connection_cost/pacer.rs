//! Makes the generator open connections at a fixed rate.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use nix::time::ClockId;

use crate::bench::generator::{
    DATAGRAMS_PER_SEND, FrameInjector, GeneratorCounter, GeneratorMode, TrafficGenerator,
};
use crate::bench::handshake_times::HandshakeTimes;
use crate::bench::measure::pin_to_first_cpu;

/// The interval between two bursts of connections. It is short enough that the engine thread keeps
/// polling for flow events, as it does under evenly spread traffic.
pub(super) const BURST_INTERVAL: Duration = Duration::from_millis(4);

/// The generator's controls. Its methods must be called in the balancer's namespace.
pub(super) struct Pacer {
    /// The generator, and the CPU time of the pacing thread after its latest burst.
    generator: Mutex<(TrafficGenerator, Duration)>,
    stop: AtomicBool,
}

impl Pacer {
    /// Each new connection makes the generator close its oldest one, once `open_connections` are open.
    pub(super) fn new(mut generator: TrafficGenerator, open_connections: u32) -> Result<Pacer> {
        generator.set_open_connections(open_connections)?;
        generator.set_mode(GeneratorMode::PacedConnections)?;
        Ok(Pacer { generator: Mutex::new((generator, Duration::ZERO)), stop: AtomicBool::new(false) })
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, (TrafficGenerator, Duration)> {
        self.generator.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn stop_bursts(&self) {
        self.stop.store(true, Ordering::Relaxed);
    }

    /// Starts bursts until it is stopped. Bursts cost the generator little CPU time.
    pub(super) fn run_bursts(&self, rate: u32) -> Result<()> {
        pin_to_first_cpu()?;
        let injector = FrameInjector::open()?;
        let burst = (f64::from(rate) * BURST_INTERVAL.as_secs_f64()).ceil() as u32;
        let (mut limit, mut started_before, mut next_burst) = (0, 0, Instant::now());
        while !self.stop.load(Ordering::Relaxed) {
            let started = self.lock().0.read_total(GeneratorCounter::Started)? as u32;
            // The generator drops its frames when it reaches the limit. A slow system still has them.
            let needs_frames = started >= limit || started == started_before;
            (limit, started_before) = ((limit + burst).min(started + 2 * burst), started);
            self.lock().0.set_connection_limit(limit)?;
            if needs_frames {
                injector.inject()?;
            }
            self.lock().1 = ClockId::CLOCK_THREAD_CPUTIME_ID.now()?.into();
            next_burst = (next_burst + BURST_INTERVAL).max(Instant::now());
            thread::sleep(next_burst.saturating_duration_since(Instant::now()));
        }
        Ok(())
    }

    /// Opens evenly spaced connections for `duration`, and returns the times from their SYNs to their
    /// SYN-ACKs. The thread waits busily, because a sleep would be longer than the gaps.
    pub(super) fn measure_handshakes(&self, rate: f64, duration: Duration) -> Result<HandshakeTimes> {
        pin_to_first_cpu()?;
        let injector = FrameInjector::open()?;
        // Let the last burst finish.
        thread::sleep(5 * BURST_INTERVAL);
        let generator = &mut self.lock().0;
        let first = generator.read_total(GeneratorCounter::Started)? as u32;
        generator.start_timing_handshakes()?;
        let (start, mut opened) = (Instant::now(), 0);
        while start.elapsed() < duration {
            let due = ((start.elapsed().as_secs_f64() * rate) as u32 - opened).min(DATAGRAMS_PER_SEND);
            if due > 0 {
                opened += due;
                generator.set_connection_limit(first + opened)?;
                injector.inject_some(due)?;
            }
        }
        generator.set_mode(GeneratorMode::Idle)?;
        generator.take_handshake_times()
    }
}
