//! Closes both ends of the TCP connections to a dead backend (`dead_backend = "reset"`).
//!
//! An endpoint accepts a reset only with the exact sequence number (RFC 5961 §3), and the flow
//! table stores no sequence numbers. The engine therefore sends each end a TCP *probe* (also called
//! a prompt): a segment that the end must answer with an ACK (RFC 9293 §3.10.7.4). That ACK, like
//! any other segment, contains the numbers for a reset in each direction. An end that has already
//! closed answers a probe with a reset, which confirms that it needs no more probes.
//!
//! The flow stays in the table meanwhile ([`Flow::is_resetting`]), so its packets reach the engine
//! and its SNAT port is not reused. A backend that is unreachable keeps its sessions and their
//! locks, so the engine keeps trying for [`MAX_CONNECTION_RESET_DURATION`].

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use etherparse::TcpSlice;

use super::context::{FrameContext, NotForwarded};
use super::counters::Event;
use super::flow_tracker::FlowTracker;
use super::frame::{FrameMut, Verdict};
use super::generated_frames::{GeneratedFrames, GeneratedTcpSegmentRoute, TcpSegmentHeader};
use super::pipeline::Pipeline;
use super::token_bucket::TokenBucket;
use crate::drops::Reason;
use crate::flow::{Flow, FlowId, MAX_CONNECTION_RESET_DURATION, State};
use crate::plan::Mode;
use crate::tables::{ForwardingTables, Service};
use crate::time::BootTime;
use crate::wire::tcp::{self, Flags};
use crate::wire::{DissectedFrame, ParsedIpHeaders, bytes};

/// Interval between two runs (steps) of [`Pipeline::close_dead_connections`].
const TEARDOWN_STEP_INTERVAL: Duration = Duration::from_millis(5);
/// Maximum number of connections that one call of [`Pipeline::close_dead_connections`] begins to
/// close. This amounts to 5,000 connections per second. The same limit applies to the retries in
/// one call.
const MAX_TEARDOWNS_PER_STEP: usize = 25;
/// Number of flow table slots that one call of [`Pipeline::close_dead_connections`] scans. Scanning
/// a million flows takes 0.6 s.
const FLOW_SLOTS_SCANNED_PER_STEP: usize = 8192;
/// Interval at which the engine looks for open connections to dead backends. Checking only after
/// configuration changes is not enough, because this node also inherits such connections when it
/// takes over a group.
const DEAD_BACKEND_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// When the engine closes a connection, it sends TCP probes to both the client and the backend this
/// many times. Later probes go only to the backend.
const MAX_CLIENT_TEARDOWN_ATTEMPTS: u8 = 5;
/// Interval between attempts to close a connection. Linux answers one invalid segment per
/// connection every 500 ms (`tcp_invalid_ratelimit`).
const TEARDOWN_RETRY_INTERVAL: Duration = Duration::from_millis(600);
/// Limits the retries for connections that are still open after [`MAX_CLIENT_TEARDOWN_ATTEMPTS`]
/// attempts to close them. All such connections share this number of retries per second.
const BACKEND_TEARDOWN_RETRIES_PER_SECOND: u32 = 200;
/// How long the engine repeats its resets to a dead backend in `dsr` and `tunnel` mode. In these
/// modes the engine cannot see whether a reset had any effect. The resets start again when the
/// backend recovers.
const DSR_BACKEND_RESET_RETRY_DURATION: Duration = Duration::from_secs(60);
/// The engine closes at most this many connections to dead backends at the same time. Beyond this
/// limit, it abandons the connection with the earliest scheduled retry.
const MAX_CONCURRENT_TEARDOWNS: usize = 1 << 16;
/// Maximum number of TCP segments per second that the engine answers with resets while it closes
/// connections to dead backends.
const TEARDOWN_RESPONSES_PER_SECOND: u32 = 50_000;
/// Maximum number of resets per second to the backends of untracked connections. It equals the
/// limit on resets to their clients.
const UNTRACKED_RESETS_PER_SECOND: u32 = 1000;
/// Acknowledgment number of a TCP probe. If an endpoint has already closed the connection, its
/// reset carries this value as the sequence number.
const TCP_PROBE_ACK_NUMBER: u32 = 1;

/// One end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ClientOrBackend {
    Client,
    Backend,
}

/// The progress of closing one connection.
#[derive(Clone, Copy, Debug)]
struct Teardown {
    started_at: BootTime,
    next_attempt_at: BootTime,
    attempts: u8,
    client_closed: bool,
    backend_closed: bool,
    /// Sequence number of the client's latest segment. The backend expects this number in a reset.
    client_seq: Option<u32>,
}

/// Tracks the connections to dead backends that are being closed, and scans the flow table for more
/// of them.
#[derive(Debug)]
pub(super) struct ConnectionCloser {
    pub(super) generated_frames: GeneratedFrames,
    /// The VIP group of each backend whose connections must be closed. The key is the index of the
    /// backend's runtime state.
    dead_backends: BTreeMap<u32, u32>,
    /// The progress of closing each connection, by flow. An entry is stale if its `FlowId` no
    /// longer refers to a flow that is being reset.
    teardowns: BTreeMap<FlowId, Teardown>,
    teardowns_by_due_time: BTreeSet<(BootTime, FlowId)>,
    /// The next flow table slot to scan, while a scan is running.
    flow_table_scan_position: Option<usize>,
    next_dead_backend_check_at: BootTime,
    next_teardown_step_at: BootTime,
    teardown_response_rate_limiter: TokenBucket,
    untracked_reset_limiter: TokenBucket,
}

impl ConnectionCloser {
    pub(super) fn new() -> ConnectionCloser {
        ConnectionCloser {
            generated_frames: GeneratedFrames::default(),
            dead_backends: BTreeMap::new(),
            teardowns: BTreeMap::new(),
            teardowns_by_due_time: BTreeSet::new(),
            flow_table_scan_position: None,
            next_dead_backend_check_at: BootTime(0),
            next_teardown_step_at: BootTime(0),
            teardown_response_rate_limiter: TokenBucket::new(TEARDOWN_RESPONSES_PER_SECOND),
            untracked_reset_limiter: TokenBucket::new(UNTRACKED_RESETS_PER_SECOND),
        }
    }

    /// Updates the set of dead backends from new forwarding tables. If a backend has recovered, the
    /// engine retries closing its old connections, because the resets can now reach it.
    pub(super) fn on_plan_change(&mut self, flows: &FlowTracker, tables: &ForwardingTables, now: BootTime) {
        let states = &flows.service_and_backend_states;
        let dead = (0..states.backend_state_count()).filter_map(|number| {
            Some((number, states.service_if_backend_needs_teardown(tables, number)?.group_id))
        });
        let mut returned = std::mem::replace(&mut self.dead_backends, dead.collect());
        returned.retain(|&number, _| states.is_backend_alive(tables, number));
        self.next_dead_backend_check_at = now;
        if returned.is_empty() {
            return;
        }
        for (&id, teardown) in &mut self.teardowns {
            if flows
                .flow_table
                .flow_in_slot(id)
                .is_some_and(|flow| returned.contains_key(&flow.backend_state_index))
            {
                self.teardowns_by_due_time.remove(&(teardown.next_attempt_at, id));
                self.teardowns_by_due_time.insert((now, id));
                (teardown.next_attempt_at, teardown.attempts) = (now, 0);
            }
        }
    }

    /// Returns the time at which [`Pipeline::close_dead_connections`] next has work to do.
    pub(super) fn next_deadline(&self, flows: &FlowTracker) -> Option<BootTime> {
        let scan = self.flow_table_scan_position.map(|_| self.next_teardown_step_at);
        let check = (!self.dead_backends.is_empty() && !flows.flow_table.is_empty())
            .then_some(self.next_dead_backend_check_at);
        let attempt = self.teardowns_by_due_time.first().map(|(due, _)| *due);
        [scan, check, attempt].into_iter().flatten().min().map(|due| due.max(self.next_teardown_step_at))
    }

    fn schedule_teardown(&mut self, id: FlowId, teardown: Teardown) {
        if let Some(obsolete) = self.teardowns.insert(id, teardown) {
            self.teardowns_by_due_time.remove(&(obsolete.next_attempt_at, id));
        }
        self.teardowns_by_due_time.insert((teardown.next_attempt_at, id));
    }

    /// Removes and returns the earliest scheduled connection teardown. Returns `None` if no
    /// teardown is due by `until`.
    fn pop_due_teardown(&mut self, until: BootTime) -> Option<(FlowId, Teardown)> {
        self.teardowns_by_due_time.first().filter(|(due, _)| *due <= until)?;
        let (_, id) = self.teardowns_by_due_time.pop_first()?;
        Some((id, self.teardowns.remove(&id)?))
    }

    /// Returns whether this node must close the connections of a backend, given the index of the
    /// backend's runtime state.
    fn must_close_backend_connections(&self, cx: &FrameContext<'_>, backend: u32) -> bool {
        self.dead_backends.get(&backend).is_some_and(|&group| cx.leases.get(group).may_forward(cx.now))
    }
}

/// The paths to both ends of a tracked connection.
struct RoutesToClientAndBackend<'a> {
    service: &'a Service,
    client: GeneratedTcpSegmentRoute,
    backend: GeneratedTcpSegmentRoute,
}

impl<'a> RoutesToClientAndBackend<'a> {
    /// Returns `None` if the flow's service has been removed.
    fn for_flow(
        flows: &FlowTracker,
        tables: &'a ForwardingTables,
        flow: &Flow,
    ) -> Option<RoutesToClientAndBackend<'a>> {
        let key = flow.key();
        let service = &tables.services()
            [usize::from(flows.service_and_backend_states.active_service_index(key.service)?)];
        let (address, backend_port, _) =
            flows.service_and_backend_states.backend_endpoint(key.service, flow.backend_state_index)?;
        let port = service.destination_port(key.port);
        let src =
            flow.backend_key().map_or(key.client, |side| SocketAddr::new(side.snat_address, side.snat_port));
        Some(RoutesToClientAndBackend {
            service,
            client: GeneratedTcpSegmentRoute::to_client(service, key.client, port),
            backend: GeneratedTcpSegmentRoute::to_backend(service, src, port, (address, backend_port)),
        })
    }
}

/// Returns the header of a TCP probe with the given flags. The sequence number changes with each
/// attempt, because an endpoint may ignore a probe inside its receive window.
fn build_tcp_probe_header(flags: Flags, attempt: u8) -> TcpSegmentHeader {
    TcpSegmentHeader { flags, seq: u32::from(attempt).wrapping_mul(0x9e37_79b9), ack: TCP_PROBE_ACK_NUMBER }
}

impl Pipeline {
    /// Begins to close a bounded number of connections to dead backends, and repeats the attempts
    /// that are due.
    pub(super) fn close_dead_connections(&mut self, cx: &FrameContext<'_>) {
        let closer = &mut self.connection_closer;
        if cx.now < closer.next_teardown_step_at {
            return;
        }
        closer.next_teardown_step_at = cx.now.plus(TEARDOWN_STEP_INTERVAL);
        if closer.flow_table_scan_position.is_none() && cx.now >= closer.next_dead_backend_check_at {
            closer.next_dead_backend_check_at = cx.now.plus(DEAD_BACKEND_CHECK_INTERVAL);
            let has_work = |&number: &u32| {
                self.flows.service_and_backend_states.backend(number).open_flows() > 0
                    && closer.must_close_backend_connections(cx, number)
            };
            let has_work = closer.dead_backends.keys().any(has_work);
            closer.flow_table_scan_position = has_work.then_some(0);
        }
        if let Some(from) = self.connection_closer.flow_table_scan_position {
            self.connection_closer.flow_table_scan_position = self.scan_flows(cx, from);
        }
        for _ in 0..MAX_TEARDOWNS_PER_STEP {
            let Some((id, teardown)) = self.connection_closer.pop_due_teardown(cx.now) else { break };
            self.continue_teardown(cx, id, teardown);
        }
    }

    /// Begins to close connections to dead backends, scanning the flow table from slot `from`.
    /// Returns the slot to continue at, or `None` at the end of the table.
    fn scan_flows(&mut self, cx: &FrameContext<'_>, from: usize) -> Option<usize> {
        let to = from + FLOW_SLOTS_SCANNED_PER_STEP;
        let found = self.flows.flow_table.iter_slot_range(from, to).filter(|(_, flow)| {
            flow.state() != State::Closed
                && self.connection_closer.must_close_backend_connections(cx, flow.backend_state_index)
        });
        let found: Vec<(FlowId, State)> =
            found.map(|(id, flow)| (id, flow.state())).take(MAX_TEARDOWNS_PER_STEP).collect();
        for &(id, state) in &found {
            if state == State::SynSent {
                // Send nothing for a half-open flow, because its source address may be forged. A
                // real client retransmits its SYN.
                self.flows.remove_flow(id);
            } else {
                let teardown = self.begin_teardown(cx, id);
                self.continue_teardown(cx, id, teardown);
            }
        }
        let next = found.get(MAX_TEARDOWNS_PER_STEP - 1).map_or(to, |(id, _)| id.flow_table_index() + 1);
        (next < self.flows.flow_table.allocated_slot_count()).then_some(next)
    }

    /// Marks a flow as being reset. The caller schedules the returned teardown.
    fn begin_teardown(&mut self, cx: &FrameContext<'_>, id: FlowId) -> Teardown {
        if self.connection_closer.teardowns.len() >= MAX_CONCURRENT_TEARDOWNS
            && let Some((other, _)) = self.connection_closer.pop_due_teardown(BootTime(u64::MAX))
            && self.flows.flow_table.flow_in_slot(other).is_some_and(Flow::is_resetting)
        {
            self.flows.remove_flow(other);
        }
        self.flows.mark_flow_as_resetting(id, cx.now);
        self.counters.count_event(Event::ConnectionReset);
        Teardown {
            started_at: cx.now,
            next_attempt_at: cx.now.plus(TEARDOWN_RETRY_INTERVAL),
            attempts: 0,
            client_closed: false,
            backend_closed: false,
            client_seq: None,
        }
    }

    /// Makes the next attempt to close a connection and schedules the following one, or removes the
    /// flow if nothing is left to do.
    fn continue_teardown(&mut self, cx: &FrameContext<'_>, id: FlowId, mut teardown: Teardown) {
        let Some(flow) = self.flows.flow_table.flow_in_slot(id).filter(|flow| flow.is_resetting()) else {
            return;
        };
        let age = cx.now.since(teardown.started_at);
        let is_two_sided = teardown.attempts < MAX_CLIENT_TEARDOWN_ATTEMPTS;
        let is_done = if is_two_sided {
            teardown.client_closed && teardown.backend_closed
        } else {
            teardown.backend_closed
                || age >= MAX_CONNECTION_RESET_DURATION
                || self
                    .flows
                    .service_and_backend_states
                    .is_backend_alive(cx.forwarding_tables, flow.backend_state_index)
        };
        let paths =
            RoutesToClientAndBackend::for_flow(&self.flows, cx.forwarding_tables, flow).filter(|_| !is_done);
        let Some(paths) = paths else { return self.flows.remove_flow(id) };
        if !cx.leases.get(paths.service.group_id).may_forward(cx.now) {
            // Keep the flow, because this node may regain the lease after a short stall. If it gave
            // up now, the backend would keep the connection open.
            if age >= MAX_CONNECTION_RESET_DURATION {
                return self.flows.remove_flow(id);
            }
            teardown.next_attempt_at = cx.now.plus(TEARDOWN_RETRY_INTERVAL);
            return self.connection_closer.schedule_teardown(id, teardown);
        }

        let (attempt, sees_responses) = (teardown.attempts, paths.service.mode.rewrites_addresses());
        let is_even = attempt.is_multiple_of(2);
        let generated = &mut self.connection_closer.generated_frames;
        // Alternate between two kinds of probe. Stateful firewalls drop an out-of-window ACK, but
        // let a SYN-ACK reach the client and a SYN reach the backend. Older kernels, however,
        // rate-limit their responses to SYN and SYN-ACK.
        if is_two_sided && !teardown.client_closed {
            let flags = if is_even { Flags::SYN | Flags::ACK } else { Flags::ACK };
            generated.push(cx, &self.ports, &paths.client, build_tcp_probe_header(flags, attempt));
        }
        if !teardown.backend_closed {
            if let Some(seq) = teardown.client_seq.filter(|_| !sees_responses) {
                generated.push(cx, &self.ports, &paths.backend, TcpSegmentHeader::reset(seq));
            }
            // In `dsr` and `tunnel` mode, the backend answers the probe with an ACK that goes
            // directly to the client. The client then sends a reset, which passes through this
            // node.
            if is_two_sided || sees_responses {
                let flags = if is_even || !sees_responses { Flags::ACK } else { Flags::SYN };
                generated.push(cx, &self.ports, &paths.backend, build_tcp_probe_header(flags, attempt));
            }
        }
        // If the attempt counter overflows, restart it at twice `MAX_CLIENT_TEARDOWN_ATTEMPTS`.
        // This value is even, so the two kinds of probe keep alternating. It is also high enough
        // that the client is not probed again.
        teardown.attempts = attempt.checked_add(1).unwrap_or(2 * MAX_CLIENT_TEARDOWN_ATTEMPTS);
        teardown.next_attempt_at = if is_two_sided {
            cx.now.plus(TEARDOWN_RETRY_INTERVAL)
        } else if sees_responses || age < DSR_BACKEND_RESET_RETRY_DURATION {
            let round = Duration::from_secs(self.connection_closer.teardowns.len() as u64)
                / BACKEND_TEARDOWN_RETRIES_PER_SECOND;
            cx.now.plus(round.max(TEARDOWN_RETRY_INTERVAL))
        } else {
            teardown.started_at.plus(MAX_CONNECTION_RESET_DURATION)
        };
        self.connection_closer.schedule_teardown(id, teardown);
    }

    /// Handles a segment of a tracked connection that must be closed. Sends one reset to the
    /// segment's sender, and another to the opposite endpoint on the sender's behalf.
    #[cold]
    pub(super) fn handle_teardown_segment(
        &mut self,
        cx: &FrameContext<'_>,
        frame: &FrameMut<'_>,
        d: &DissectedFrame,
        ip: &ParsedIpHeaders,
        id: FlowId,
        sender: ClientOrBackend,
    ) -> Result<Verdict, NotForwarded> {
        let paths = RoutesToClientAndBackend::for_flow(
            &self.flows,
            cx.forwarding_tables,
            self.flows.flow_table.get(id),
        );
        let paths = paths.ok_or(Reason::NoService)?;
        let required_lease = cx.require_forwarding_lease(paths.service.group_id)?;
        if !self.flows.flow_table.get(id).is_resetting() {
            let teardown = self.begin_teardown(cx, id);
            self.connection_closer.schedule_teardown(id, teardown);
        }
        let segment = bytes::clamped_slice(frame.bytes, ip.l4_offset, ip.end_offset);
        let header = TcpSlice::from_slice(segment).map_err(|_| Reason::DeadBackend)?;
        let seq = header.sequence_number();
        // The segment may be a reset or SYN-ACK in response to this node's TCP probe. Its sequence
        // number then does not belong to the original connection.
        let is_closed = header.rst() || header.syn();
        let has_valid_seq = !(header.syn() || header.rst() && seq <= TCP_PROBE_ACK_NUMBER);
        if let Some(teardown) = self.connection_closer.teardowns.get_mut(&id) {
            match sender {
                ClientOrBackend::Client => teardown.client_closed |= is_closed,
                ClientOrBackend::Backend => teardown.backend_closed |= is_closed,
            }
            if sender == ClientOrBackend::Client && has_valid_seq {
                teardown.client_seq = Some(seq);
            }
        }
        if !self.connection_closer.teardown_response_rate_limiter.try_take(cx.now) {
            return Err(Reason::AnswerRate.into());
        }
        if has_valid_seq {
            let other = if sender == ClientOrBackend::Client { &paths.backend } else { &paths.client };
            self.connection_closer.generated_frames.push(
                cx,
                &self.ports,
                other,
                TcpSegmentHeader::reset(seq),
            );
        }
        let reset = tcp::SegmentFields::rst_reply_to(segment).ok_or(Reason::DeadBackend)?;
        self.reply_builder.build_reset(frame, d, ip, &reset);
        self.counters.count_event(Event::ResetSent);
        Ok(Verdict::Reply { port: cx.ingress_port, lease_condition: required_lease })
    }

    /// Sends a reset to the backend of an untracked connection. The reset carries the sequence
    /// number of the client's segment. Nothing is sent in full NAT, because the SNAT port is
    /// unknown.
    #[cold]
    pub(super) fn reset_untracked_backend_connection(
        &mut self,
        cx: &FrameContext<'_>,
        frame: &FrameMut<'_>,
        ip: &ParsedIpHeaders,
        service: &Service,
        backend: u16,
    ) {
        let Ok(header) = TcpSlice::from_slice(bytes::clamped_slice(frame.bytes, ip.l4_offset, ip.end_offset))
        else {
            return;
        };
        if service.mode == Mode::Nat || !self.connection_closer.untracked_reset_limiter.try_take(cx.now) {
            return;
        }
        let backend = &service.backends[usize::from(backend)];
        let client = SocketAddr::new(ip.src, header.source_port());
        let path = GeneratedTcpSegmentRoute::to_backend(
            service,
            client,
            header.destination_port(),
            (backend.address, backend.port),
        );
        self.connection_closer.generated_frames.push(
            cx,
            &self.ports,
            &path,
            TcpSegmentHeader::reset(header.sequence_number()),
        );
    }
}
