//! Finds the connections that have ended although this node's copy of their flow is still open.
//!
//! An owner that crashes takes its last reports with it, and in a handover each node may see only one FIN.
//! A silent flow looks the same as an idle connection, so the new owner asks the backend with a SYN:
//!
//! | The backend | answers with | Result |
//! |---|---|---|
//! | has the connection | an ACK (RFC 5961 §4) | The client ignores it, or resets if it has gone. |
//! | has none, or has it in TIME_WAIT | a SYN-ACK | The flow counts as reset. |
//! | is behind a firewall that rejects the SYN | a reset, or nothing | The flow stays. |
//! | is behind a SYN proxy | a SYN-ACK with a window of 0 | The flow stays. |
//!
//! An ACK precedes the SYN, for the sake of connection tracking on the backend. If that has forgotten an idle
//! connection, the ACK makes it pick the connection up again. A SYN alone would start a handshake there, and make
//! the client's data invalid for two minutes. A reset in response to the ACK proves nothing, because the host of a
//! container resets whatever is outside the window of a tracked connection.
//!
//! The client gets the SYN-ACK too, so if it still has the connection, its answer reopens the flow. In `dsr`
//! and `tunnel`, only the client's reset shows that the connection has ended.

use std::collections::BTreeSet;
use std::time::Duration;

use super::RoutesToClientAndBackend;
use super::probe_rounds::ProbeRounds;
use crate::drops::Reason;
use crate::engine::context::FrameContext;
use crate::engine::generated_frames::TcpSegmentHeader;
use crate::engine::pipeline::Pipeline;
use crate::flow::{FlowEntry, FlowId, FlowOrigin, Position, Segment, SegmentKind, State};
use crate::lane::kernel::abi::{PROBE_SEQUENCE_MASK, PROBE_SEQUENCE_NUMBER};
use crate::netlink::is_proxy_address;
use crate::time::BootTime;
use crate::wire::{ParsedIpHeaders, Transport, bytes};

/// The pause before each round of probes. The first round waits for the clients' retransmissions.
const PAUSES_BEFORE_ROUNDS: [Duration; 3] =
    [Duration::from_secs(3), Duration::from_secs(7), Duration::from_secs(25)];
const TCP_SEQ_OFFSET: usize = 4;
const TCP_ACK_OFFSET: usize = 8;
const TCP_WINDOW_OFFSET: usize = 14;

/// The probes after a takeover.
#[derive(Debug, Default)]
pub(crate) struct InheritedFlowProbes {
    groups: BTreeSet<u32>,
    pub(super) rounds: Option<ProbeRounds>,
}

impl Pipeline {
    /// Starts the rounds of probes for the flows of `groups`, and again for the groups of unfinished rounds.
    pub(crate) fn probe_inherited_flows(&mut self, groups: &[u32], now: BootTime) {
        let probes = &mut self.connection_closer.inherited_flow_probes;
        if probes.rounds.is_none() {
            probes.groups.clear();
        }
        probes.groups.extend(groups);
        probes.rounds = Some(ProbeRounds::new(&PAUSES_BEFORE_ROUNDS, now));
    }

    /// Sends a bounded number of probes, if they are due.
    pub(super) fn continue_probes_of_inherited_flows(&mut self, cx: &FrameContext<'_>) {
        let Some(rounds) = self.connection_closer.inherited_flow_probes.rounds else { return };
        self.connection_closer.inherited_flow_probes.rounds =
            self.continue_rounds(cx, rounds, Pipeline::is_silent_inherited_flow);
    }

    fn is_silent_inherited_flow(&self, cx: &FrameContext<'_>, id: FlowId, flow: &FlowEntry) -> bool {
        let states = &self.flows.service_and_backend_states;
        let groups = &self.connection_closer.inherited_flow_probes.groups;
        // Of the balancers of an active/active group, only the owner sends probes.
        let is_owned = |group: u32| groups.contains(&group) && cx.leases.get(group).may_reply_to_arp(cx.now);
        // By the last round, a closing flow is one whose FIN this node has seen. Without the backend's answer, it
        // ends by its timer, which the client's answer would restart.
        let is_early =
            self.connection_closer.inherited_flow_probes.rounds.is_some_and(ProbeRounds::has_next_round);
        // The client's reset has the probe's sequence number, so it cannot end a closing flow whose SYN is known.
        let accepts_reset = || self.flows.flow_table.origin(id) == FlowOrigin::UNKNOWN;
        let sees_answer = || {
            let index = states.active_service_index(flow.service());
            index.is_some_and(|index| {
                cx.forwarding_tables.services()[usize::from(index)].mode.rewrites_addresses()
            })
        };
        let can_end_closing_flow = || is_early && accepts_reset() || sees_answer();
        flow.marks().is_inherited()
            && (flow.state() == State::Established || flow.state() == State::Closing && can_end_closing_flow())
            && states.service_vip_group(cx.forwarding_tables, flow.service()).is_some_and(is_owned)
            // A proxy counts its own connections.
            && states
                .backend_endpoint(flow.service(), flow.backend_state_index)
                .is_some_and(|(address, ..)| !is_proxy_address(address))
            // The flow cache puts the time of the last packet into the future, and may thereby hide the
            // silence after a connection's last ACK.
            && (flow.marks().is_end_reported() || self.is_silent(id, cx.now))
    }

    pub(crate) fn send_to_backend_of_flow(
        &mut self,
        cx: &FrameContext<'_>,
        id: FlowId,
        header: TcpSegmentHeader,
    ) {
        let flow = self.flows.flow_table.with_keys(id);
        if let Some(routes) = RoutesToClientAndBackend::for_flow(&self.flows, cx.forwarding_tables, &flow) {
            self.connection_closer.generated_frames.push(cx, &self.ports, &routes.backend, header);
        }
    }

    /// Returns the effect of a backend's segment on the flow `id`. That is `segment`, unless it answers a probe.
    ///
    /// # Errors
    /// The answer proves nothing, so it must not close the flow.
    #[inline]
    pub(crate) fn interpret_backend_segment(
        &mut self,
        cx: &FrameContext<'_>,
        (frame, ip): (&[u8], &ParsedIpHeaders),
        id: FlowId,
        segment: Segment,
    ) -> Result<(SegmentKind, Position), Reason> {
        let flow = self.flows.flow_table.get(id);
        if !(answers_probe(frame, ip) && flow.marks().is_inherited() && flow.state() != State::SynSent) {
            return Ok((segment.kind, self.flows.flow_table.position_of(id, segment)));
        }
        if segment.kind == SegmentKind::Rst || bytes::read_u16(frame, ip.l4_offset + TCP_WINDOW_OFFSET) == 0 {
            return Err(Reason::ProbeRefused);
        }
        let ack = bytes::read_u32(frame, ip.l4_offset + TCP_ACK_OFFSET);
        // The probe has left a half-open connection on the backend.
        self.send_to_backend_of_flow(cx, id, TcpSegmentHeader::reset(ack));
        Ok((SegmentKind::Rst, Position::Near))
    }
}

/// Returns whether a backend's segment is a SYN-ACK or a reset in response to a probe.
#[inline]
pub(crate) fn answers_probe(frame: &[u8], ip: &ParsedIpHeaders) -> bool {
    let Transport::Tcp { flags, .. } = ip.transport else { return false };
    let follows_probe = |offset: usize| {
        bytes::read_u32(frame, ip.l4_offset + offset) & PROBE_SEQUENCE_MASK == PROBE_SEQUENCE_NUMBER + 1
    };
    (flags.syn() || flags.rst()) && follows_probe(if flags.ack() { TCP_ACK_OFFSET } else { TCP_SEQ_OFFSET })
}
