//! Takes back a move that an old copy of a SYN has caused.
//!
//! Mode `nat-transparent` keeps no record of an established connection, so a late duplicate of its SYN
//! looks like a new connection, and may be sent to another backend. The client's next segment tells the
//! two apart, because only a new connection acknowledges the SYN-ACK of that other backend.

use super::{TCP_ACK_OFFSET, TCP_SEQ_OFFSET, sees_answers};
use crate::engine::context::FrameContext;
use crate::engine::pipeline::Pipeline;
use crate::flow::{FlowKey, State};
use crate::tables::Service;
use crate::wire::{ParsedIpHeaders, Transport, bytes};

/// The number of handshakes that are followed at once. A handshake that is displaced stays moved.
const MAX_MOVED_HANDSHAKES: usize = 1024;
/// The most bytes that the first segment of a client can acknowledge. With TCP Fast Open, a backend
/// sends data right after its SYN-ACK.
const MAX_FIRST_ACKNOWLEDGED_BYTES: u32 = 1 << 20;

#[derive(Clone, Copy, Debug)]
struct MovedHandshake {
    flow_hash: u32,
    /// The sequence number of the new backend's SYN-ACK, once that has arrived.
    backend_sequence_number: Option<u32>,
}

/// The latest handshakes that were sent to another backend than their hash selects.
pub(crate) struct MovedHandshakes(Box<[Option<MovedHandshake>]>);

impl Default for MovedHandshakes {
    fn default() -> MovedHandshakes {
        MovedHandshakes(vec![None; MAX_MOVED_HANDSHAKES].into())
    }
}

impl MovedHandshakes {
    pub(crate) fn begin(&mut self, flow_hash: u32) {
        *self.slot(flow_hash) = Some(MovedHandshake { flow_hash, backend_sequence_number: None });
    }

    /// Records the first segment that the new backend has sent.
    pub(super) fn record_answer(&mut self, flow_hash: u32, frame: &[u8], ip: &ParsedIpHeaders) {
        if let Some(handshake) = self.slot(flow_hash).as_mut().filter(|known| known.flow_hash == flow_hash) {
            handshake.backend_sequence_number = Some(bytes::read_u32(frame, ip.l4_offset + TCP_SEQ_OFFSET));
        }
    }

    fn slot(&mut self, flow_hash: u32) -> &mut Option<MovedHandshake> {
        &mut self.0[flow_hash as usize % MAX_MOVED_HANDSHAKES]
    }
}

impl Pipeline {
    /// Examines a client's segment before its backend is selected. If the segment shows that a moved
    /// connection was already established, the connection returns to the backend of its hash.
    pub(crate) fn undo_move_if_established(
        &mut self,
        cx: &FrameContext<'_>,
        (service, key): (&Service, FlowKey),
        frame: &[u8],
        ip: &ParsedIpHeaders,
    ) {
        let is_ack = matches!(ip.transport, Transport::Tcp { flags, .. } if flags.ack() && !flags.rst());
        if !is_ack || self.flows.service_and_backend_states.service(key.service).tracked_flows == 0 {
            return;
        }
        let table = &self.flows.flow_table;
        let Some(id) = table.find(&key).filter(|id| table.get(*id).state() == State::SynSent) else { return };
        let hash = service.maglev_hash(key.client, service.destination_port(key.port));
        let Some(handshake) = self.moved_handshakes.slot(hash).take_if(|known| known.flow_hash == hash)
        else {
            return;
        };
        let acknowledged = bytes::read_u32(frame, ip.l4_offset + TCP_ACK_OFFSET);
        let is_new = handshake
            .backend_sequence_number
            .is_some_and(|first| acknowledged.wrapping_sub(first) <= MAX_FIRST_ACKNOWLEDGED_BYTES);
        if !is_new && sees_answers(cx, service) {
            self.flows.remove_flow(id);
            self.take_awaited_backend(&key);
        }
    }
}
