//! The bad link between the clients and their router.

use anyhow::Result;
use etherparse::{SlicedPacket, TransportSlice};
use komainu_lab::Lab;
use komainu_tests::faults::wire::Wire;
use komainu_tests::kit::Rng;

use super::site::{LinkFaults, Site};

pub const LINK_HOST: &str = "link";
const MAX_LATE_COPY_MS: u64 = 3000;
const MAX_REORDERING_MS: u64 = 300;

pub fn start(lab: &Lab, site: &Site) -> Result<Wire> {
    let mut rng = Rng::new(!site.seed);
    let faults = site.faults;
    Wire::start(lab.host(LINK_HOST), move |frame| draw_delays(&mut rng, faults, frame))
}

/// Returns the delay of each copy of a frame that arrives, in milliseconds.
fn draw_delays(rng: &mut Rng, faults: LinkFaults, frame: &[u8]) -> Vec<u64> {
    let (may_be_held, may_come_late) =
        match SlicedPacket::from_ethernet(frame).ok().and_then(|packet| packet.transport) {
            // Even a single server runs the data in a SYN again if it comes after its connection (RFC 7413, section 6.1).
            Some(TransportSlice::Tcp(tcp)) if tcp.syn() && !tcp.payload().is_empty() => (false, false),
            Some(TransportSlice::Tcp(tcp)) => (true, tcp.syn() || tcp.fin() || tcp.rst()),
            Some(TransportSlice::Udp(_)) => (true, false),
            _ => return vec![0],
        };
    let mut happens = |chance: u64| rng.random_below(1000) < chance;
    let [is_lost, is_repeated, is_repeated_late, is_held] =
        [faults.loss, faults.repetition, faults.late_repetition, faults.reordering].map(&mut happens);
    if is_lost {
        return Vec::new();
    }
    let delay_ms =
        faults.delay_ms + if is_held && may_be_held { rng.random_below(MAX_REORDERING_MS) } else { 0 };
    let mut delays = vec![delay_ms];
    // A SYN with data always gets a copy, because the copy exposes races of a few microseconds.
    delays.extend((is_repeated || !may_be_held).then_some(delay_ms));
    delays.extend((is_repeated_late && may_come_late).then(|| delay_ms + rng.random_below(MAX_LATE_COPY_MS)));
    delays
}
