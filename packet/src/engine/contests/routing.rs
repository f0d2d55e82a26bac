//! Decides where a SYN goes whose ports already have a flow.

use std::time::Duration;

use super::{Attempt, ClientSyn};
use crate::engine::flow_tracker::FlowTracker;
use crate::engine::redispatch::MIN_SYN_RETRANSMISSION_TIME;
use crate::flow::{FlowEntry, FlowId, Position, Segment, State, SynEffect, SynRelation};
use crate::plan::Mode;
use crate::tables::Service;
use crate::time::BootTime;

/// If a closed flow has had no packet for this long, neither a late SYN nor data is on its way any more.
const MAX_PACKET_DELAY: Duration = Duration::from_secs(3);
/// In mode `nat`, a firewall may hide the old backend's response from the client. A SYN that still comes after this
/// time and this many copies therefore takes over a closing flow.
const INSISTENT_SYN_TIME: Duration = Duration::from_secs(2);
const INSISTENT_SYN_COPIES: u8 = 2;

/// The handling of a SYN that has a flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SynRoute {
    /// Treat the SYN as a segment of the flow.
    WithFlow,
    /// Drop the SYN.
    Duplicate,
    /// Remove the flow, and schedule the SYN.
    NewFlow,
    /// Contest the flow, and schedule the SYN.
    Schedule,
    /// Contest the flow, and send the SYN to the backend with this index in its service.
    ToBackend(u16),
}

impl FlowTracker {
    /// Decides what to do with a SYN on the ports of the flow `id`.
    pub(crate) fn route_syn(&self, service: &Service, id: FlowId, syn: ClientSyn, now: BootTime) -> SynRoute {
        let flow = self.flow_table.get(id);
        if flow.is_resetting() {
            return SynRoute::NewFlow;
        }
        let relation = self.flow_table.origin(id).relation_to_syn(syn.seq);
        match flow.effect_of_syn(relation, syn.payload_len > 0) {
            SynEffect::Repeats if self.may_run_request_again(id, syn, now) => return SynRoute::Duplicate,
            SynEffect::Repeats => return SynRoute::WithFlow,
            // In a contest, another SYN may already have started a connection, which a new flow would not know.
            SynEffect::Reopens if !flow.is_contested() => return SynRoute::NewFlow,
            SynEffect::Reopens | SynEffect::ReopensOnSameBackend | SynEffect::Contests => {}
        }

        // The old connection may be open. It needs no protection if its backend has lost it, or if it is over.
        let backend_state = self.service_and_backend_states.backend(flow.backend_state_index);
        let Some(old_index) = backend_state.index_in_service else { return SynRoute::NewFlow };
        let old_backend = &service.backends[usize::from(old_index)];
        let is_nat = service.mode == Mode::Nat;
        let may_contest = flow.is_contested() || !self.contests.is_full();
        if !old_backend.alive {
            let keeps_flow = old_backend.keeps_flows() && may_contest && !is_nat;
            return if keeps_flow { SynRoute::Schedule } else { SynRoute::NewFlow };
        }
        let repeated = self.contests.attempt_of_syn(&self.flow_table.key(id), syn.seq);
        if repeated.is_none() && self.is_over(id, now) {
            return SynRoute::NewFlow;
        }
        if !may_contest {
            return if flow.has_begun_to_end() { SynRoute::NewFlow } else { SynRoute::WithFlow };
        }

        // The SYN contests the flow.
        if is_nat {
            let takes_over =
                flow.has_begun_to_end() && repeated.is_some_and(|attempt| is_insistent(attempt, now));
            return if takes_over { SynRoute::NewFlow } else { SynRoute::ToBackend(old_index) };
        }
        if let Some(attempt) = repeated {
            let chosen = service.backend_index(attempt.target.backend_id);
            let alive = chosen.filter(|chosen| service.backends[usize::from(*chosen)].alive);
            return alive.map_or(SynRoute::Schedule, SynRoute::ToBackend);
        }
        // Another backend would run the request in a late SYN again. A late ACK could also give it the flow of a
        // connection that is still open.
        if may_be_late(flow, relation, syn) && old_backend.weight > 0 {
            return SynRoute::ToBackend(old_index);
        }
        SynRoute::Schedule
    }

    /// Returns whether a repeated SYN is a duplicate with data. The eBPF program forwards the connection's other
    /// packets meanwhile, so the duplicate could reach the backend after the connection has ended.
    fn may_run_request_again(&self, id: FlowId, syn: ClientSyn, now: BootTime) -> bool {
        let flow: &FlowEntry = self.flow_table.get(id);
        let silence: Duration = now.since(self.flow_table.last_packet_at(id));
        syn.payload_len > 0
            && flow.is_offloaded()
            && flow.marks().has_data_in_syn()
            && silence < MIN_SYN_RETRANSMISSION_TIME
    }

    /// Returns whether a flow is closed, and has been silent for so long that any SYN is a new one.
    fn is_over(&self, id: FlowId, now: BootTime) -> bool {
        self.flow_table.get(id).state() == State::Closed
            && now.since(self.flow_table.last_packet_at(id)) >= MAX_PACKET_DELAY
    }

    /// Returns whether a client's segment cannot belong to the handshake of the flow `id`. A service that does not
    /// track all flows then has an older connection on the same ports.
    pub(crate) fn is_outside_handshake(&self, id: FlowId, segment: Segment) -> bool {
        self.flow_table.get(id).state() == State::SynSent
            && self.flow_table.position_of(id, segment) == Position::Far
    }
}

fn is_insistent(attempt: Attempt, now: BootTime) -> bool {
    attempt.copies >= INSISTENT_SYN_COPIES && now.since(attempt.first_seen_at) >= INSISTENT_SYN_TIME
}

/// Returns whether a SYN may be a late copy from the flow's connection or from an earlier one.
fn may_be_late(flow: &FlowEntry, relation: SynRelation, syn: ClientSyn) -> bool {
    match relation {
        SynRelation::Earlier => true,
        SynRelation::Unknown => {
            syn.payload_len > 0 || flow.is_confirmed_by_traffic() || flow.has_doubtful_end()
        }
        SynRelation::Same | SynRelation::Other => false,
    }
}
