//! The quirks of a site's network, which a wire on either side of the balancer applies.

use std::collections::HashMap;

use anyhow::Result;
use etherparse::{NetSlice, SlicedPacket, TransportSlice};
use komainu_lab::Lab;
use komainu_tests::faults::wire::Wire;
use komainu_tests::kit::Rng;

use crate::clock::Clock;
use crate::model::{Packet, PacketChoice, Quirk, Scope, Side, Site};
use crate::network::{SERVICE_PORT, backend_mac, wire_name};

/// Starts the wire on `side`.
pub fn start(lab: &Lab, site: &Site, side: Side, clock: Clock) -> Result<Wire> {
    let mut faults = Faults {
        quirks: site.quirks.clone(),
        side,
        backend_macs: (0..site.config.all_backends()).map(|index| backend_mac(lab, index)).collect(),
        connections: HashMap::new(),
        rng: Rng::new(site.traffic_seed),
    };
    Wire::start(lab.host(wire_name(side)), move |frame| {
        let fate = clock.now_ms().map_or_else(Fate::default, |now| faults.decide(frame, now));
        let original = (!fate.is_lost).then_some(fate.delay_ms);
        original.into_iter().chain(fate.duplicate_after_ms.map(|late_ms| fate.delay_ms + late_ms)).collect()
    })
}

/// The treatment of one frame.
#[derive(Clone, Copy, Default)]
struct Fate {
    is_lost: bool,
    delay_ms: u64,
    duplicate_after_ms: Option<u64>,
}

/// The client's address and port.
type ConnectionKey = ([u8; 4], u16);

struct Connection {
    serial_number: usize,
    seen: Vec<Packet>,
}

struct Faults {
    quirks: Vec<Quirk>,
    side: Side,
    backend_macs: Vec<[u8; 6]>,
    connections: HashMap<ConnectionKey, Connection>,
    rng: Rng,
}

impl Faults {
    fn decide(&mut self, frame: &[u8], now_ms: u64) -> Fate {
        let mut fate = Fate::default();
        let Some(sliced) = SlicedPacket::from_ethernet(frame).ok().filter(is_subject_to_quirks) else {
            return fate;
        };
        let first_of_its_kind = classify(&sliced).and_then(|(key, packet)| self.record(key, packet));
        let hits = |choice: &PacketChoice| {
            choice.side == self.side
                && first_of_its_kind.is_some_and(|(number, packet)| choice.packet_of(number) == Some(packet))
        };
        for quirk in &self.quirks {
            match quirk {
                Quirk::Delay { side, one_way_ms } if *side == self.side => fate.delay_ms = *one_way_ms,
                Quirk::Loss(choice) => fate.is_lost |= hits(choice),
                Quirk::Duplicate { choice, late_ms } if hits(choice) => {
                    fate.duplicate_after_ms = Some(*late_ms)
                }
                Quirk::Unreachable { scope, during } if self.is_of_backend(frame, *scope) => {
                    fate.is_lost |= during.iter().any(|outage| outage.contains(&now_ms));
                }
                Quirk::LossSpell { scope, during, percent } if self.is_of_backend(frame, *scope) => {
                    fate.is_lost |= during.contains(&now_ms) && self.rng.random_below(100) < *percent;
                }
                _ => {}
            }
        }
        fate
    }

    /// Returns whether `frame` is on the link of a backend in `scope`.
    fn is_of_backend(&self, frame: &[u8], scope: Scope) -> bool {
        let involves = |mac: &[u8; 6]| frame[..6] == *mac || frame[6..12] == *mac;
        self.side == Side::Backends
            && self.backend_macs.iter().enumerate().any(|(n, mac)| scope.includes(n) && involves(mac))
    }

    /// Returns the connection's serial number and `packet`, unless such a packet has passed before.
    fn record(&mut self, key: ConnectionKey, packet: Packet) -> Option<(usize, Packet)> {
        if packet == Packet::Syn {
            let serial_number = self.connections.len();
            self.connections.entry(key).or_insert(Connection { serial_number, seen: Vec::new() });
        }
        let connection = self.connections.get_mut(&key).filter(|known| !known.seen.contains(&packet))?;
        connection.seen.push(packet);
        Some((connection.serial_number, packet))
    }
}

/// The kernels' ARP always passes, because the state of neighbour caches would differ between the runs. The
/// reply to an ARP probe (RFC 5227) does not, because it would tell Komainu that a silent host is alive.
fn is_subject_to_quirks(sliced: &SlicedPacket<'_>) -> bool {
    match &sliced.net {
        Some(NetSlice::Ipv4(_)) => true,
        Some(NetSlice::Arp(arp)) => arp.target_protocol_addr() == [0; 4],
        _ => false,
    }
}

fn classify(sliced: &SlicedPacket<'_>) -> Option<(ConnectionKey, Packet)> {
    let (Some(NetSlice::Ipv4(ip)), Some(TransportSlice::Tcp(tcp))) = (&sliced.net, &sliced.transport) else {
        return None;
    };
    let (is_from_client, key) = match (tcp.source_port(), tcp.destination_port()) {
        (port, SERVICE_PORT) => (true, (ip.header().source(), port)),
        (SERVICE_PORT, port) => (false, (ip.header().destination(), port)),
        _ => return None,
    };
    let packet = match is_from_client {
        true if tcp.syn() => Packet::Syn,
        false if tcp.syn() => Packet::SynAck,
        true if !tcp.payload().is_empty() => Packet::ClientData,
        false if !tcp.payload().is_empty() => Packet::ServerData,
        true if tcp.fin() => Packet::ClientFin,
        false if tcp.fin() => Packet::ServerFin,
        true if !tcp.rst() => Packet::HandshakeAck,
        _ => return None,
    };
    Some((key, packet))
}

#[cfg(test)]
mod tests {
    use etherparse::PacketBuilder;

    use super::*;

    fn syn(client_port: u16) -> Vec<u8> {
        let ip = PacketBuilder::ethernet2([2; 6], [4; 6]).ipv4([203, 0, 113, 1], [192, 0, 2, 100], 64);
        let mut frame = Vec::new();
        ip.tcp(client_port, SERVICE_PORT, 1, 1000).syn().write(&mut frame, &[]).unwrap();
        frame
    }

    #[test]
    fn a_packet_quirk_hits_only_the_chosen_connections_and_spares_retransmissions() {
        let choice = |every| PacketChoice { side: Side::Clients, every, packets: vec![Packet::Syn], seed: 0 };
        let mut faults = Faults {
            quirks: vec![Quirk::Loss(choice(2)), Quirk::Duplicate { choice: choice(3), late_ms: 300 }],
            side: Side::Clients,
            backend_macs: Vec::new(),
            connections: HashMap::new(),
            rng: Rng::new(0),
        };
        let fates = [1, 1, 2, 3, 4].map(|client_port| faults.decide(&syn(client_port), 0));
        assert_eq!(fates.map(|fate| fate.is_lost), [true, false, false, true, false]);
        assert_eq!(fates.map(|fate| fate.duplicate_after_ms), [Some(300), None, None, None, Some(300)]);
    }
}
