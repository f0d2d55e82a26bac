//! Classifies, rewrites and forwards one frame.
//!
//! ```text
//! frame ─┬─ not to this node's MAC, or neither IP nor ARP ───────▶ NotOurs
//!        ├─ ARP, neighbour discovery ────────────────────────────▶ arp_nd
//!        ├─ in transit to another node's address ────────────────▶ NotOurs
//!        ├─ later fragment ──────────────────────────────────────▶ forward_later_fragment
//!        ├─ TCP, UDP ─┬─ to a service ───────────────────────────▶ forward_request
//!        │            ├─ to a SNAT address ──────────────────────▶ forward_nat_response
//!        │            ├─ from a nat-transparent backend ─────────▶ forward_transparent_response
//!        │            └─ to a VIP with local delivery ───────────▶ NotOurs
//!        ├─ ICMP ─┬─ echo request to an owned address ───────────▶ handle_echo_request
//!        │        └─ error about a load-balanced flow ───────────▶ forward_icmp_error
//!        └─ anything else: dropped if sent to an owned address, otherwise NotOurs
//! ```

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use etherparse::{icmpv4, icmpv6};

use super::Admission;
use super::arp_nd::NeighbourResponder;
use super::config::EngineConfig;
use super::contests::ClientSyn;
use super::context::{FrameContext, IcmpError, NotForwarded};
use super::counters::{EngineCounters, Event};
use super::encapsulation::{EncapsulationBuffer, OuterHeaders};
use super::exclusion::divert;
use super::flow_tracker::FlowTracker;
use super::fragments::{FragmentCache, FragmentRoute};
use super::frame::{FrameMut, LeaseRequiredToSend, Verdict};
use super::half_open::syn_sent_timeout;
use super::handover::must_wait_for_flow;
use super::icmp;
use super::persistence::backend_for_sticky_client;
use super::ports::{Egress, InterfaceConfigTable};
use super::progress::{FailureLog, PendingHandshakes};
use super::redispatch::old_syns::MovedHandshakes;
use super::redispatch::{
    FailedAttempt, MIN_SYN_RETRANSMISSION_TIME, MovedConnections, refused_sequence_number,
};
use super::replies::ReplyBuilder;
use super::rewrite::{self, Endpoint, NatRewriteEndpoints};
use super::segments::{read_backend_segment, read_client_packet};
use super::select::{BackendSelection, BackendSelector, FlowTracking, SelectionError};
use super::snat::SnatAllocator;
use super::snat_port::is_in_ebpf_snat_range;
use super::syn_table::{SynKind, SynTable};
use super::teardown::inherited::answers_probe;
use super::teardown::{ClientOrBackend, ConnectionCloser};
use super::tunnel_mtu::TunnelPathMtuTable;
use super::wire_size::{WireSize, validate_offload_metadata};
use crate::checksum::{ChecksumDelta, L4ChecksumState};
use crate::counters::FlowFailureReason;
use crate::drops::Reason;
use crate::flow::{BackendKey, Direction, FlowId, FlowKey, FlowOrigin, NewFlow, Position, SegmentKind};
use crate::netlink::is_proxy_address;
use crate::plan::{Encapsulation, Mode, Protocol};
use crate::port::Port;
use crate::tables::Service;
use crate::wire::{
    self, DissectedFrame, Malformed, NetworkLayer, ParsedIpHeaders, QuotedPacket, Transport, bytes, ethernet,
};

/// The engine's mutable state. It is separate from the forwarding tables so that both can be
/// borrowed at once.
pub(crate) struct Pipeline {
    pub(super) ports: InterfaceConfigTable,
    pub(super) flows: FlowTracker,
    backend_selector: BackendSelector,
    snat_allocator: SnatAllocator,
    pub(super) fragment_cache: FragmentCache,
    pub(super) reply_builder: ReplyBuilder,
    pub(super) encapsulation_buffer: EncapsulationBuffer,
    pub(super) tunnel_paths: TunnelPathMtuTable,
    pub(super) neighbour_responder: NeighbourResponder,
    pub(super) counters: EngineCounters,
    pub(super) connection_closer: ConnectionCloser,
    pub(super) syn_table: SynTable,
    pub(super) pending_handshakes: PendingHandshakes,
    pub(super) moved_connections: MovedConnections,
    pub(super) moved_handshakes: MovedHandshakes,
    pub(super) min_syn_retransmission_time: Duration,
    pub(super) failure_log: FailureLog,
}

impl Pipeline {
    pub(crate) fn new(config: EngineConfig) -> Pipeline {
        Pipeline {
            flows: FlowTracker::new(&config),
            backend_selector: BackendSelector::default(),
            snat_allocator: SnatAllocator::default(),
            fragment_cache: FragmentCache::new(config.hash_seed as u16),
            ports: InterfaceConfigTable::new(config.service_interface, config.inside_interfaces),
            reply_builder: ReplyBuilder::new(),
            encapsulation_buffer: EncapsulationBuffer::default(),
            tunnel_paths: TunnelPathMtuTable::new(),
            neighbour_responder: NeighbourResponder::new(),
            counters: EngineCounters::default(),
            connection_closer: ConnectionCloser::new(),
            syn_table: SynTable::default(),
            pending_handshakes: PendingHandshakes::default(),
            moved_connections: MovedConnections::default(),
            moved_handshakes: MovedHandshakes::default(),
            min_syn_retransmission_time: MIN_SYN_RETRANSMISSION_TIME,
            failure_log: FailureLog::default(),
        }
    }

    /// Invalidates the cached SNAT addresses after the forwarding tables or the interface addresses
    /// have changed.
    pub(crate) fn invalidate_snat_cache(&mut self) {
        self.snat_allocator.invalidate_cache(&self.ports);
    }

    /// Decides what to do with the frame, rewrites it, and counts it exactly once.
    pub(crate) fn process(&mut self, cx: &FrameContext<'_>, frame: &mut FrameMut<'_>) -> Verdict {
        let stop = match wire::dissect(frame.bytes) {
            Ok(dissected) => match self.dispatch_frame(cx, frame, &dissected) {
                Ok(verdict) => return verdict,
                Err(NotForwarded::Reset(required_lease)) => {
                    self.send_reset(cx, frame, &dissected, required_lease)
                }
                Err(NotForwarded::Reject(required_lease, reason)) => {
                    return self.reject_as_closed_port(cx, frame, &dissected, required_lease, reason);
                }
                Err(NotForwarded::SendIcmpError(required_lease, from, error)) => {
                    return self.send_icmp_error(cx, frame, &dissected, required_lease, from, error);
                }
                Err(stop) => Err(stop),
            },
            Err(malformed) => Err(self.classify_malformed(cx, frame, malformed)),
        };
        match stop {
            Ok(verdict) => verdict,
            Err(NotForwarded::Drop(reason)) => {
                self.counters.count_drop(reason);
                Verdict::Drop(reason)
            }
            Err(_) => {
                self.counters.count_event(Event::NotOurs);
                Verdict::NotOurs
            }
        }
    }

    fn dispatch_frame(
        &mut self,
        cx: &FrameContext<'_>,
        frame: &mut FrameMut<'_>,
        d: &DissectedFrame,
    ) -> Result<Verdict, NotForwarded> {
        let Some(port) = self.ports.get(cx.ingress_port) else { return Err(NotForwarded::NotOurs) };
        let (own, is_to_own_mac) = (port.mac, d.dst == port.mac);
        let is_multicast = ethernet::is_multicast(d.dst);
        if !is_to_own_mac && !is_multicast {
            return Err(NotForwarded::NotOurs);
        }
        let ip = match &d.network_layer {
            NetworkLayer::Ip(ip) => ip,
            NetworkLayer::Arp => {
                let answered = self.neighbour_responder.handle_arp(
                    cx,
                    &self.ports,
                    &mut self.reply_builder,
                    frame.bytes,
                    d,
                    own,
                );
                return self.count_event(answered);
            }
            NetworkLayer::Other => return Err(NotForwarded::NotOurs),
        };
        if let Transport::Icmpv6 { icmp_type: kind, .. } = ip.transport
            && crate::wire::ndp::is_ndp_type(kind)
        {
            let (ports, replies) = (&self.ports, &mut self.reply_builder);
            let answered = self.neighbour_responder.handle_neighbour_discovery(
                cx,
                ports,
                replies,
                frame.bytes,
                d,
                ip,
                own,
            );
            return self.count_event(answered);
        }
        if is_multicast {
            let ours = cx.forwarding_tables.address_roles(ip.dst).is_some();
            return Err(if ours { Reason::LinkBroadcast.into() } else { NotForwarded::NotOurs });
        }
        if self.is_in_transit(cx, ip.dst) {
            return Err(NotForwarded::NotOurs);
        }
        match ip.transport {
            Transport::Tcp { src_port, dst_port, flags, .. } => {
                let segment = SegmentKind::from_tcp_flags(flags.0);
                self.handle_tcp_udp(cx, frame, d, ip, Protocol::Tcp, (src_port, dst_port), segment)
            }
            Transport::Udp { src_port, dst_port } => {
                self.handle_tcp_udp(cx, frame, d, ip, Protocol::Udp, (src_port, dst_port), SegmentKind::Udp)
            }
            Transport::Icmp { icmp_type: kind, .. } | Transport::Icmpv6 { icmp_type: kind, .. } => {
                self.handle_icmp(cx, frame, d, ip, kind).map_err(|stop| pass_to_kernel_if_local(cx, ip, stop))
            }
            Transport::None => self
                .forward_later_fragment(cx, frame, d, ip)
                .map_err(|stop| pass_to_kernel_if_local(cx, ip, stop)),
            Transport::Other => {
                Err(if cx.forwarding_tables.address_roles(ip.dst).is_some_and(|roles| !roles.is_local) {
                    Reason::Protocol.into()
                } else {
                    NotForwarded::NotOurs
                })
            }
        }
    }

    /// Returns whether a packet is for another node's address on another network. Its sender uses this
    /// host as a router, so the packet is left to the kernel. On the address's own network, such a
    /// packet shows instead that the sender has missed a change of the owner.
    #[inline]
    fn is_in_transit(&self, cx: &FrameContext<'_>, destination: IpAddr) -> bool {
        self.ports.get(Port::INSIDE).is_some()
            && cx.forwarding_tables.address_roles(destination).is_some_and(|roles| {
                !cx.leases.get(roles.group_id).may_forward(cx.now)
                    && self
                        .ports
                        .arp_interface_for_address(roles, destination)
                        .is_some_and(|port| port != cx.ingress_port)
            })
    }

    fn count_event(
        &mut self,
        answered: Result<(Event, Verdict), NotForwarded>,
    ) -> Result<Verdict, NotForwarded> {
        let (event, verdict) = answered?;
        self.counters.count_event(event);
        Ok(verdict)
    }

    /// Handles a TCP or UDP packet. This is the hot path.
    #[allow(clippy::too_many_arguments)]
    fn handle_tcp_udp(
        &mut self,
        cx: &FrameContext<'_>,
        frame: &mut FrameMut<'_>,
        d: &DissectedFrame,
        ip: &ParsedIpHeaders,
        protocol: Protocol,
        (src_port, dst_port): (u16, u16),
        segment: SegmentKind,
    ) -> Result<Verdict, NotForwarded> {
        let t = cx.forwarding_tables;
        if let Some(service) = t.find_service(ip.dst, dst_port, protocol) {
            let result = self.forward_request(cx, frame, d, ip, service, (src_port, dst_port), segment);
            if let Err(NotForwarded::Drop(reason) | NotForwarded::Reject(_, reason)) = result
                && matches!(segment, SegmentKind::Syn | SegmentKind::Udp)
                && let Some(reason) = FlowFailureReason::from_drop(reason)
            {
                let client = SocketAddr::new(ip.src, src_port);
                self.record_rejection((&t.services()[usize::from(service)], service), client, reason, cx.now);
            }
            return result;
        }
        // Frames from this host's own network stack are recognised by their identical source and
        // destination MAC addresses.
        let is_from_own_proxy = || d.src == d.dst && is_proxy_address(ip.src);
        if let Some(owned) = t.address_roles(ip.dst).filter(|owned| !(owned.is_local && is_from_own_proxy()))
        {
            if owned.is_snat {
                return self.forward_nat_response(cx, frame, d, ip, protocol, segment);
            }
            let required_lease = cx.require_forwarding_lease(owned.group_id)?;
            if owned.is_local {
                return Err(NotForwarded::NotOurs);
            }
            // If the VIP has a service with a port range, silently drop packets to its other ports
            // instead of rejecting them. A configuration change may be about to extend the range.
            let has_ranges = [Protocol::Tcp, Protocol::Udp]
                .iter()
                .any(|protocol| !t.vip_port_ranges(ip.dst, *protocol).is_empty());
            return Err(match ip.transport {
                _ if has_ranges => Reason::NoService.into(),
                // Do not reset an existing connection, because the service may have been removed
                // from the configuration only temporarily.
                Transport::Tcp { flags, .. } if !flags.is_initial_syn() => Reason::NoService.into(),
                _ => NotForwarded::Reject(required_lease, Reason::NoService),
            });
        }
        match t.find_transparent_nat_backend(ip.src, src_port, protocol) {
            Some((service, backend)) if self.ports.is_remote_unicast(ip.dst) || is_from_own_proxy() => {
                self.forward_transparent_response(cx, frame, d, ip, service, backend, segment)
            }
            _ => Err(NotForwarded::NotOurs),
        }
    }

    /// Classifies a frame that could not be parsed. It counts as dropped only if it was sent to an
    /// owned address.
    fn classify_malformed(
        &self,
        cx: &FrameContext<'_>,
        frame: &FrameMut<'_>,
        malformed: Malformed,
    ) -> NotForwarded {
        let data = &*frame.bytes;
        let Some(port) = self.ports.get(cx.ingress_port) else { return NotForwarded::NotOurs };
        let Ok((_, ethertype, l3)) = ethernet::Frame::new_checked(data).and_then(|f| f.parse_vlan_tags())
        else {
            return NotForwarded::NotOurs;
        };
        let dst = match ethertype {
            ethernet::EtherType::IPV4 => IpAddr::from(bytes::read_array::<4>(data, l3 + 16)),
            ethernet::EtherType::IPV6 => IpAddr::from(bytes::read_array::<16>(data, l3 + 24)),
            _ => return NotForwarded::NotOurs,
        };
        if bytes::read_array::<6>(data, 0) == port.mac
            && cx.forwarding_tables.address_roles(dst).is_some()
            && !self.is_in_transit(cx, dst)
        {
            malformed.into()
        } else {
            NotForwarded::NotOurs
        }
    }

    /// Writes the MAC addresses into the rewritten frame and returns the verdict that sends it.
    #[inline]
    fn send_frame(
        &mut self,
        frame: &mut FrameMut<'_>,
        egress: Egress,
        required_lease: LeaseRequiredToSend,
    ) -> Verdict {
        let own = self.ports.get(egress.port).map_or([0; 6], |p| p.mac);
        bytes::put_array(frame.bytes, 0, egress.mac.unwrap_or([0; 6]));
        bytes::put_array(frame.bytes, 6, own);
        if egress.mac.is_some() {
            Verdict::Forward { port: egress.port, lease_condition: required_lease }
        } else {
            self.counters.count_event(Event::AwaitedNeighbour);
            Verdict::AwaitNeighbour {
                port: egress.port,
                next_hop: egress.next_hop,
                lease_condition: required_lease,
            }
        }
    }

    /// Like [`Self::send_frame`], but fragments a packet that exceeds the MTU. The caller has checked that it may.
    #[inline]
    fn send_packet(
        &mut self,
        frame: &mut FrameMut<'_>,
        ip: &ParsedIpHeaders,
        egress: Egress,
        required_lease: LeaseRequiredToSend,
    ) -> Verdict {
        let verdict = self.send_frame(frame, egress, required_lease);
        let mtu = egress.mtu as usize;
        if ip.len() <= mtu || WireSize::from_frame(frame, ip).largest_packet <= mtu {
            return verdict;
        }
        self.encapsulation_buffer.fragment(frame, mtu);
        let next_hop = egress.mac.is_none().then_some(egress.next_hop);
        Verdict::Encapsulated { port: egress.port, next_hop, lease_condition: required_lease }
    }

    /// Returns the verdict that sends the frame to `to`, in a tunnel if `encapsulation` is set.
    fn send_to_address(
        &mut self,
        frame: &mut FrameMut<'_>,
        ip: &ParsedIpHeaders,
        (encapsulation, to): (Option<Encapsulation>, IpAddr),
        egress: Egress,
        required_lease: LeaseRequiredToSend,
    ) -> Result<Verdict, Reason> {
        let Some(encapsulation) = encapsulation else {
            return Ok(self.send_packet(frame, ip, egress, required_lease));
        };
        let port = self.ports.get(egress.port).ok_or(Reason::NoRoute)?;
        // Tunnelling to this machine itself is not supported.
        if egress.mac == Some(port.mac) {
            return Err(Reason::NoRoute);
        }
        let from = port.source_address(ip.is_v6()).ok_or(Reason::NoRoute)?;
        let macs = (egress.mac.unwrap_or_default(), port.mac);
        self.encapsulation_buffer.encapsulate_and_fragment(
            frame,
            ip,
            &OuterHeaders { encapsulation, tunnel_endpoints: (from, to), macs },
            self.tunnel_paths.path_mtu(to, egress.mtu) as usize,
        );
        let next_hop = egress.mac.is_none().then_some(egress.next_hop);
        if next_hop.is_some() {
            self.counters.count_event(Event::AwaitedNeighbour);
        }
        Ok(Verdict::Encapsulated { port: egress.port, next_hop, lease_condition: required_lease })
    }
}

/// Forwarding from the client to the backend, in every mode.
impl Pipeline {
    /// Forwards a client's packet to a backend of the service at `index`.
    ///
    /// In `dsr` and `tunnel` mode the IP packet is not modified, not even its TTL; `dsr` passes the
    /// frame on like a bridge. In the NAT modes the packet is routed and its TTL is decremented
    /// (RFC 1812 §5.3.1), which ends any loop between load balancers.
    #[allow(clippy::too_many_arguments)]
    fn forward_request(
        &mut self,
        cx: &FrameContext<'_>,
        frame: &mut FrameMut<'_>,
        d: &DissectedFrame,
        ip: &ParsedIpHeaders,
        index: u16,
        (client_port, port): (u16, u16),
        segment: SegmentKind,
    ) -> Result<Verdict, NotForwarded> {
        let service = &cx.forwarding_tables.services()[usize::from(index)];
        let required_lease = cx.require_forwarding_lease(service.group_id)?;
        if service.blocks_client(ip.src) {
            return Err(Reason::ClientDenied.into());
        }
        validate_offload_metadata(frame, ip)?;
        let (routed, encapsulation) = (service.mode.rewrites_addresses(), service.mode.encapsulation());
        if routed && ip.ttl <= 1 {
            return Err(NotForwarded::SendIcmpError(required_lease, ip.dst, IcmpError::TtlExceeded));
        }
        let client = SocketAddr::new(ip.src, client_port);
        let key = FlowKey {
            service: self.flows.service_and_backend_states.service_state_index(index),
            port: service.flow_key_port(port),
            client,
        };
        let is_syn = segment == SegmentKind::Syn;
        let syn_kind = if is_syn && ip.has_payload() { SynKind::WithData } else { SynKind::Plain };
        let mut packet = read_client_packet(frame.bytes, ip, segment);
        if !self.flows.contests.is_empty() && !is_syn {
            packet.backend_of_contesting_syn = self.decide_contest_by_client(cx, index, key, packet.segment);
        }
        let has_moved =
            is_syn && service.passive_checks && self.prepare_syn(cx, index, key, syn_kind, (frame.bytes, ip));
        if service.mode == Mode::NatTransparent && !service.tracks_all_flows {
            self.undo_move_if_established(cx, (service, key), frame.bytes, ip);
        }
        let mut chosen = match self.backend_selector.choose_backend(
            &mut self.flows,
            cx.forwarding_tables,
            index,
            &key,
            packet,
            cx.now,
        ) {
            Ok(chosen) => chosen,
            Err(SelectionError::Drop(reason)) => return Err(reason.into()),
            Err(SelectionError::Reset(backend)) => {
                if let Some(backend) = backend {
                    self.reset_untracked_backend_connection(cx, frame, ip, service, backend);
                }
                return Err(NotForwarded::Reset(required_lease));
            }
            Err(SelectionError::Teardown(id)) => {
                return self.handle_teardown_segment(cx, frame, d, ip, id, ClientOrBackend::Client);
            }
            Err(SelectionError::Reject(reason)) => return Err(NotForwarded::Reject(required_lease, reason)),
        };
        if must_wait_for_flow(cx, service, &chosen, segment) {
            return Err(Reason::NoBinding.into());
        }
        if !self.connection_closer.broken_backends.is_empty()
            && let Some(reset) =
                self.observe_client_of_broken_backend(cx, (&*frame, d, ip), (service, key), &chosen)
        {
            return reset;
        }
        if chosen.is_scheduled
            && self.flows.service_and_backend_states.backend(chosen.backend_state_index).admission != Admission::Full
            // The backend may have accepted the data of an earlier SYN.
            && !(is_syn && self.syn_table.age(chosen.maglev_hash, SynKind::WithData, cx.now).is_some())
        {
            chosen = divert(&mut self.flows, (service, index), chosen);
        }
        if let Some(contest) = chosen.contested_flow.zip(packet.syn) {
            chosen = self.contest_flow(service, contest, chosen, cx.now);
        }
        if segment == SegmentKind::Rst
            && service.mode != Mode::Nat
            && let Some(seq) = packet.segment.client_sequence_number
        {
            self.copy_reset_to_other_backends(cx, service, (key, seq), chosen.backend_index);
        }
        let backend = &service.backends[usize::from(chosen.backend_index)];
        let egress = self.ports.look_up_egress(cx, d, None, backend.address)?;
        if service.mode == Mode::Dsr && egress.next_hop != backend.address {
            return Err(Reason::OffLink.into());
        }
        let size = WireSize::from_frame(frame, ip);
        let mtu = self.tunnel_paths.max_packet_len(frame.bytes, ip, (encapsulation, backend.address), egress);
        if size.largest_packet > mtu {
            return Err(NotForwarded::SendIcmpError(
                required_lease,
                ip.dst,
                IcmpError::TooBig { mtu: mtu as u32 },
            ));
        }
        let origin = packet.syn.map_or(FlowOrigin::UNKNOWN, ClientSyn::origin);
        let flow = self.track_flow(cx, index, &chosen, key, (segment, origin), egress)?;
        match flow {
            Some(id) if syn_kind == SynKind::WithData => {
                self.flows.flow_table.marks_mut(id).set_data_in_syn()
            }
            Some(id)
                if chosen.tracking_requirement == FlowTracking::Optional
                    && segment == SegmentKind::OtherTcp
                    && !ip.has_payload() =>
            {
                self.flows.flow_table.mark_as_begun_by_bare_ack(id)
            }
            None if service.protocol == Protocol::Tcp => {
                self.observe_untracked_segment(service, &chosen, client_port, (segment, syn_kind), cx.now)
            }
            _ => {}
        }
        let ends = match (service.mode, flow) {
            (Mode::Dsr | Mode::Tunnel(_), _) => NatRewriteEndpoints::default(),
            (Mode::NatTransparent, _) => NatRewriteEndpoints {
                src: None,
                dst: Some((backend.address, backend.translate_destination_port(port))),
            },
            (Mode::Nat, flow) => {
                let bound = match flow {
                    Some(flow) => self.flows.flow_table.backend_key(flow).ok_or(Reason::NoBinding)?,
                    None => self.snat_allocator.allocate_untracked(
                        &self.flows,
                        cx.forwarding_tables,
                        index,
                        &chosen,
                        &key,
                        egress,
                    )?,
                };
                NatRewriteEndpoints {
                    src: Some((bound.snat_address, bound.snat_port)),
                    dst: Some((bound.backend_address, bound.backend_port)),
                }
            }
        };
        let id = self.fragment_cache.assign_ip_id(ip, ends.src, (size, egress.mtu));
        self.fragment_cache.cache_first_fragment(ip, cx.now, || FragmentRoute::Forward {
            group: service.group_id,
            backend: (
                chosen.backend_state_index,
                self.flows.service_and_backend_states.backend(chosen.backend_state_index).reuse_generation,
            ),
            direction: Direction::ToBackend,
            decrements_ttl: routed,
            new_src: ends.src.map(|e| e.0),
            new_dst: ends.dst.map(|e| e.0),
            route_destination: backend.address,
            encapsulation,
            new_ip_id: id,
        });
        if routed {
            self.observe_start_or_end(frame.bytes, ip, chosen.backend_state_index, Direction::ToBackend);
            rewrite::rewrite_endpoints(frame.bytes, ip, &frame.offload, ends);
            rewrite::set_ipv4_id(frame.bytes, ip, id);
            rewrite::decrement_ttl(frame.bytes, ip);
        }
        let state = self.flows.service_and_backend_states.backend_mut(chosen.backend_state_index);
        state.new_flows += u64::from(chosen.is_first_packet || has_moved);
        state.progress.scheduled += u64::from(chosen.is_first_packet && chosen.is_scheduled || has_moved);
        // A contest counts its connection itself.
        if flow.is_none() && chosen.contested_flow.is_none() && packet.backend_of_contesting_syn.is_none() {
            state.flow_estimator.add(chosen.maglev_hash, cx.now);
        }
        let generation = state.reuse_generation;
        let verdict =
            self.send_to_address(frame, ip, (encapsulation, backend.address), egress, required_lease)?;
        self.count_forwarded(chosen.backend_state_index, generation, size, Direction::ToBackend);
        Ok(verdict)
    }

    /// Returns the flow's entry in the flow table. A missing entry is created if the forwarding
    /// mode or the backend selection requires tracking.
    fn track_flow(
        &mut self,
        cx: &FrameContext<'_>,
        index: u16,
        chosen: &BackendSelection,
        key: FlowKey,
        first_packet: (SegmentKind, FlowOrigin),
        egress: Egress,
    ) -> Result<Option<FlowId>, Reason> {
        if chosen.tracked_flow.is_some() {
            return Ok(chosen.tracked_flow);
        }
        let service = &cx.forwarding_tables.services()[usize::from(index)];
        let bound = service.mode == Mode::Nat && !service.schedules_each_datagram_separately();
        if chosen.tracking_requirement == FlowTracking::NotNeeded && !bound {
            return Ok(None);
        }
        match self.insert_flow(cx, index, chosen, key, first_packet, egress) {
            Ok(id) => Ok(Some(id)),
            Err(Reason::DuplicateSyn) => Err(Reason::DuplicateSyn),
            Err(_) if chosen.tracking_requirement == FlowTracking::Optional && !bound => {
                self.counters.count_event(Event::FlowNotRemembered);
                Ok(None)
            }
            Err(reason) => Err(reason),
        }
    }

    pub(super) fn insert_flow(
        &mut self,
        cx: &FrameContext<'_>,
        index: u16,
        chosen: &BackendSelection,
        key: FlowKey,
        (segment, origin): (SegmentKind, FlowOrigin),
        egress: Egress,
    ) -> Result<FlowId, Reason> {
        let now = cx.now;
        let service = &cx.forwarding_tables.services()[usize::from(index)];
        if !self.flows.count_new_flow(key.service, now) {
            return Err(Reason::FlowRate);
        }
        self.flows.evict_idle_flows(1, &mut self.counters, now);
        if self.flows.flow_table.available_capacity() == 0 {
            return Err(Reason::FlowTableFull);
        }
        let backend_side = match service.mode {
            Mode::Nat => Some(self.snat_allocator.allocate(
                &mut self.flows,
                &mut self.counters,
                cx.forwarding_tables,
                index,
                chosen,
                &key,
                egress,
                now,
            )?),
            Mode::Dsr | Mode::NatTransparent | Mode::Tunnel(_) => None,
        };
        // Use the same half-open timeout as for a flow that the eBPF program created.
        let counts = self.flows.flow_table.is_shared()
            && backend_side.is_some_and(|side| is_in_ebpf_snat_range(side.snat_port));
        let idle = if counts {
            service.idle_timeout.min(syn_sent_timeout(self.flows.half_open_count))
        } else {
            service.idle_timeout
        };
        let new = NewFlow {
            key,
            backend_key: backend_side,
            backend: chosen.backend_state_index,
            first_segment_kind: segment,
            origin,
            idle_timeout: idle,
        };
        let inserted = self.flows.flow_table.insert(new, now).map_err(|_| Reason::FlowTableFull)?;
        if let Some(evicted) = &inserted.evicted {
            self.flows.unregister_evicted_flow(evicted, &mut self.counters, now);
        }
        // The eBPF program has sent a copy of this SYN to a backend of its own choice. Its event restores that flow.
        if inserted.has_replaced_unreported_flow && segment == SegmentKind::Syn {
            self.flows.register_and_sync_flow(inserted.flow_id, now);
            self.flows.remove_flow(inserted.flow_id);
            return Err(Reason::DuplicateSyn);
        }
        if service.persistence.is_some() {
            let reassign = chosen.is_diverted
                || backend_for_sticky_client(&self.flows, (service, index), key.client.ip(), now).is_none();
            self.flows.attach_flow_to_persistence_entry(inserted.flow_id, reassign);
        }
        self.flows.register_and_sync_flow(inserted.flow_id, now);
        if chosen.is_diverted {
            self.flows.sync_flow_if_due(inserted.flow_id, true, now);
            self.flows.mark_as_moved(service, inserted.flow_id);
            if service.mode == Mode::NatTransparent {
                self.moved_handshakes.begin(chosen.maglev_hash);
            }
        }
        if cx.leases.is_in_handover(service.group_id, now) {
            self.flows.sync_flow_in_handover(inserted.flow_id, now);
        }
        Ok(inserted.flow_id)
    }
}

/// Forwarding from the backend to the client, in the NAT modes.
impl Pipeline {
    /// Handles a packet that is addressed to a SNAT address, and forwards it to the flow's client.
    /// Drops the packet if no flow has that SNAT address and port.
    fn forward_nat_response(
        &mut self,
        cx: &FrameContext<'_>,
        frame: &mut FrameMut<'_>,
        d: &DissectedFrame,
        ip: &ParsedIpHeaders,
        protocol: Protocol,
        segment: SegmentKind,
    ) -> Result<Verdict, NotForwarded> {
        if let Some(owned) = cx.forwarding_tables.address_roles(ip.dst) {
            cx.require_forwarding_lease(owned.group_id)?;
        }
        let (backend_port, snat_port) = ip.ports().ok_or(Reason::NoBinding)?;
        let key = BackendKey {
            protocol: protocol.number(),
            backend_address: ip.src,
            backend_port,
            snat_address: ip.dst,
            snat_port,
        };
        let id = self.flows.flow_table.find_by_backend_key(&key).ok_or(Reason::NoBinding)?;
        let flow = self.flows.flow_table.get(id);
        let (number, key @ FlowKey { port, client, .. }) =
            (flow.backend_state_index, self.flows.flow_table.key(id));
        let index = self
            .flows
            .service_and_backend_states
            .service(flow.service())
            .forwarding_table_index
            .ok_or(Reason::NoService)?;
        if flow.is_resetting() {
            return self.handle_teardown_segment(cx, frame, d, ip, id, ClientOrBackend::Backend);
        }
        let service = &cx.forwarding_tables.services()[usize::from(index)];
        let segment = read_backend_segment(frame.bytes, ip, segment);
        if flow.is_unanswered()
            && let Some(seq) = refused_sequence_number(frame.bytes, ip, true)
            && self.flows.flow_table.position_of(id, segment) != Position::Far
        {
            cx.require_forwarding_lease(service.group_id)?;
            let attempt =
                FailedAttempt { service_index: index, key, backend_state_index: number, flow: Some(id) };
            if self.handle_refusal(cx, attempt, (frame.bytes, ip), seq) {
                return Err(Reason::Redispatched.into());
            }
        }
        if self.flows.flow_table.get(id).is_contested() {
            cx.require_forwarding_lease(service.group_id)?;
            let sender =
                FailedAttempt { service_index: index, key, backend_state_index: number, flow: Some(id) };
            if self.redispatch_refused_attempt(cx, sender, frame.bytes, ip) {
                return Err(Reason::Redispatched.into());
            }
            if matches!(ip.transport, Transport::Tcp { flags, .. } if flags.syn())
                && let Some(ack) = segment.client_sequence_number
            {
                self.decide_contest_by_backend(cx, service, id, ack)?;
            }
        }
        let segment = self.interpret_backend_segment(cx, (frame.bytes, ip), id, segment)?;
        let ends = NatRewriteEndpoints {
            src: Some((service.vip, service.destination_port(port))),
            dst: Some((client.ip(), client.port())),
        };
        let verdict =
            self.forward_response(cx, frame, d, ip, service, number, (client.ip(), ip.dst), ends)?;
        if ip.has_payload() {
            self.count_first_response(id, cx.now);
        }
        self.flows.update_for_packet(id, segment, Direction::ToClient, service.idle_timeout, cx.now);
        Ok(verdict)
    }

    /// Forwards a packet from a `nat-transparent` backend to a client.
    #[allow(clippy::too_many_arguments)]
    fn forward_transparent_response(
        &mut self,
        cx: &FrameContext<'_>,
        frame: &mut FrameMut<'_>,
        d: &DissectedFrame,
        ip: &ParsedIpHeaders,
        index: u16,
        backend: u16,
        segment: SegmentKind,
    ) -> Result<Verdict, NotForwarded> {
        let service = &cx.forwarding_tables.services()[usize::from(index)];
        let number = self.flows.service_and_backend_states.backend_state_index(index, backend);
        let port = service.destination_port_of_response(ip.ports().map_or(0, |(port, _)| port));
        let ends = NatRewriteEndpoints { src: Some((service.vip, port)), dst: None };
        // Address translation of this response needs no flow table entry. If the flow has an entry
        // anyway, update its state, so that the end of the connection is noticed.
        let state = self.flows.service_and_backend_states.service_state_index(index);
        let ports =
            ip.ports().filter(|_| self.flows.service_and_backend_states.service(state).tracked_flows > 0);
        let mut tracked = ports.and_then(|(_, client_port)| {
            let client = SocketAddr::new(ip.dst, client_port);
            self.flows.flow_table.find(&FlowKey { service: state, port: service.flow_key_port(port), client })
        });
        if let Some(id) = tracked.take_if(|id| self.flows.flow_table.get(*id).is_resetting())
            && self.flows.flow_table.get(id).backend_state_index == number
        {
            return self.handle_teardown_segment(cx, frame, d, ip, id, ClientOrBackend::Backend);
        }
        let segment = read_backend_segment(frame.bytes, ip, segment);
        if let Transport::Tcp { flags, dst_port, .. } = ip.transport
            && (tracked.is_some() || flags.syn() || flags.rst())
        {
            cx.require_forwarding_lease(service.group_id)?;
            let client = SocketAddr::new(ip.dst, dst_port);
            let key = FlowKey { service: state, port: service.flow_key_port(port), client };
            let attempt =
                FailedAttempt { service_index: index, key, backend_state_index: number, flow: tracked };
            if self.handle_transparent_handshake(cx, frame.bytes, (ip, segment), attempt) {
                return Err(Reason::Redispatched.into());
            }
        }
        // A segment from another backend belongs to another connection with the same ports.
        let update = match tracked.filter(|id| self.flows.flow_table.get(*id).backend_state_index == number) {
            Some(id) => Some((id, self.interpret_backend_segment(cx, (frame.bytes, ip), id, segment)?)),
            None => None,
        };
        let verdict = self.forward_response(
            cx,
            frame,
            d,
            ip,
            service,
            number,
            (ip.dst, service.icmp_source_towards_backends),
            ends,
        )?;
        if let Some((id, segment)) = update {
            self.flows.update_for_packet(id, segment, Direction::ToClient, service.idle_timeout, cx.now);
        }
        Ok(verdict)
    }

    /// Translates a backend's response and forwards it to `client`, in mode `nat` or
    /// `nat-transparent`. If forwarding fails, any ICMP error to the backend is sent from the
    /// address `router`.
    #[allow(clippy::too_many_arguments)]
    fn forward_response(
        &mut self,
        cx: &FrameContext<'_>,
        frame: &mut FrameMut<'_>,
        d: &DissectedFrame,
        ip: &ParsedIpHeaders,
        service: &Service,
        number: u32,
        (client, router): (IpAddr, IpAddr),
        ends: NatRewriteEndpoints,
    ) -> Result<Verdict, NotForwarded> {
        let required_lease = cx.require_forwarding_lease(service.group_id)?;
        validate_offload_metadata(frame, ip)?;
        if ip.ttl <= 1 {
            return Err(NotForwarded::SendIcmpError(required_lease, router, IcmpError::TtlExceeded));
        }
        // Never forward to a loopback address. Otherwise a client could forge a loopback source
        // address and reach processes that listen only on loopback.
        if client.is_loopback() {
            return Err(Reason::NoRoute.into());
        }
        let egress = self.ports.look_up_egress(cx, d, Some(service.vip), client)?;
        let size = WireSize::from_frame(frame, ip);
        if size.largest_packet > self.tunnel_paths.max_packet_len(frame.bytes, ip, (None, client), egress) {
            return Err(NotForwarded::SendIcmpError(
                required_lease,
                router,
                IcmpError::TooBig { mtu: egress.mtu },
            ));
        }
        let address = |end: Option<Endpoint>| end.map(|e| e.0);
        let generation = self.flows.service_and_backend_states.backend(number).reuse_generation;
        let id = self.fragment_cache.assign_ip_id(ip, ends.src, (size, egress.mtu));
        self.fragment_cache.cache_first_fragment(ip, cx.now, || FragmentRoute::Forward {
            group: service.group_id,
            backend: (number, generation),
            direction: Direction::ToClient,
            decrements_ttl: true,
            new_src: address(ends.src),
            new_dst: address(ends.dst),
            route_destination: client,
            encapsulation: None,
            new_ip_id: id,
        });
        rewrite::rewrite_endpoints(frame.bytes, ip, &frame.offload, ends);
        rewrite::set_ipv4_id(frame.bytes, ip, id);
        rewrite::decrement_ttl(frame.bytes, ip);
        self.count_forwarded(number, generation, size, Direction::ToClient);
        // The passive checks would count a probe as a client that gets no response.
        if !answers_probe(frame.bytes, ip) {
            self.observe_start_or_end(frame.bytes, ip, number, Direction::ToClient);
        }
        if service.mode == Mode::NatTransparent && service.protocol == Protocol::Tcp && ip.has_payload() {
            self.flows.service_and_backend_states.backend_mut(number).progress.responses += size.packets;
        }
        Ok(self.send_packet(frame, ip, egress, required_lease))
    }
}

/// Handling of non-first fragments and ICMP.
impl Pipeline {
    /// Forwards a non-first fragment along the route cached for its first fragment.
    fn forward_later_fragment(
        &mut self,
        cx: &FrameContext<'_>,
        frame: &mut FrameMut<'_>,
        d: &DissectedFrame,
        ip: &ParsedIpHeaders,
    ) -> Result<Verdict, NotForwarded> {
        let Some(route) = self.fragment_cache.cached_route(ip, cx.now) else {
            let ours = cx.forwarding_tables.address_roles(ip.dst).is_some()
                || cx.forwarding_tables.is_transparent_backend(ip.src)
                    && self.ports.is_remote_unicast(ip.dst);
            return Err(if ours { Reason::FragmentBeforeFirst.into() } else { NotForwarded::NotOurs });
        };
        if frame.offload.needs_csum {
            return Err(Reason::BadOffload.into());
        }
        match route {
            FragmentRoute::EchoReply { group } => {
                let required_lease = cx.require_forwarding_lease(group)?;
                swap_source_and_destination(frame.bytes, d, ip);
                self.counters.count_event(Event::EchoAnswered);
                Ok(Verdict::Forward { port: cx.ingress_port, lease_condition: required_lease })
            }
            FragmentRoute::Forward {
                group,
                backend: (number, generation),
                direction,
                decrements_ttl: routed,
                new_src: src,
                new_dst: dst,
                route_destination: towards,
                encapsulation,
                new_ip_id: id,
            } => {
                let required_lease = cx.require_forwarding_lease(group)?;
                if routed && ip.ttl <= 1 {
                    return Err(Reason::TtlExceeded.into());
                }
                let egress = self.ports.look_up_egress(cx, d, src, towards)?;
                if !routed && encapsulation.is_none() && egress.next_hop != towards {
                    return Err(Reason::OffLink.into());
                }
                let size = WireSize::from_frame(frame, ip);
                let mtu = self.tunnel_paths.max_packet_len(frame.bytes, ip, (encapsulation, towards), egress);
                if size.largest_packet > mtu {
                    return Err(Reason::TooBig.into());
                }
                let end = |address: Option<IpAddr>| address.map(|a| (a, 0));
                rewrite::rewrite_endpoints(
                    frame.bytes,
                    ip,
                    &frame.offload,
                    NatRewriteEndpoints { src: end(src), dst: end(dst) },
                );
                rewrite::set_ipv4_id(frame.bytes, ip, id);
                if routed {
                    rewrite::decrement_ttl(frame.bytes, ip);
                }
                let verdict =
                    self.send_to_address(frame, ip, (encapsulation, towards), egress, required_lease)?;
                self.count_forwarded(number, generation, size, direction);
                Ok(verdict)
            }
        }
    }

    /// Counts a forwarded packet in the engine's event counters and in the backend's counters. The
    /// backend's counters are skipped if another backend has reused the index `number`. A
    /// `generation` mismatch reveals such reuse.
    #[inline]
    fn count_forwarded(&mut self, number: u32, generation: u32, size: WireSize, direction: Direction) {
        let state = self.flows.service_and_backend_states.backend_mut(number);
        let counts = state.reuse_generation == generation;
        match direction {
            Direction::ToBackend => {
                if counts {
                    state.packets += size.packets;
                    state.bytes += size.bytes;
                }
                self.counters.count_event(Event::Forwarded);
            }
            Direction::ToClient => {
                if counts {
                    state.return_packets += size.packets;
                    state.return_bytes += size.bytes;
                }
                self.counters.count_event(Event::Returned);
            }
        }
    }

    /// Handles an ICMP message other than neighbour discovery.
    fn handle_icmp(
        &mut self,
        cx: &FrameContext<'_>,
        frame: &mut FrameMut<'_>,
        d: &DissectedFrame,
        ip: &ParsedIpHeaders,
        kind: u8,
    ) -> Result<Verdict, NotForwarded> {
        let owned = cx.forwarding_tables.address_roles(ip.dst);
        let not_matched =
            |reason: Reason| if owned.is_some() { NotForwarded::Drop(reason) } else { NotForwarded::NotOurs };
        let deliverable = if ip.is_v6() {
            wire::icmp::is_error_v6(kind)
        } else {
            matches!(
                kind,
                icmpv4::TYPE_DEST_UNREACH | icmpv4::TYPE_TIME_EXCEEDED | icmpv4::TYPE_PARAMETER_PROBLEM
            )
        };
        if deliverable {
            let quoted = match QuotedPacket::parse(frame.bytes, ip) {
                Ok(Some(quoted)) => quoted,
                Ok(None) => return Err(not_matched(Reason::IcmpUnsupported)),
                Err(malformed) => return Err(not_matched(malformed.into())),
            };
            self.observe_tunnel_error(cx, frame.bytes, ip, &quoted);
            return self.forward_icmp_error(cx, frame, d, ip, &quoted);
        }
        let echo = if ip.is_v6() { icmpv6::TYPE_ECHO_REQUEST } else { icmpv4::TYPE_ECHO_REQUEST };
        match owned {
            Some(owned) if owned.is_local => Err(NotForwarded::NotOurs),
            Some(owned) if kind == echo => {
                let required_lease = cx.require_forwarding_lease(owned.group_id)?;
                self.handle_echo_request(cx, frame, d, ip, required_lease)
            }
            Some(owned) => {
                cx.require_forwarding_lease(owned.group_id)?;
                Err(Reason::IcmpUnsupported.into())
            }
            None => Err(NotForwarded::NotOurs),
        }
    }

    /// Turns an echo request into its reply in place (RFC 792, RFC 4443 §4.2). Fragments are
    /// answered one by one without reassembly, because a reply differs from its request only in
    /// type and addresses.
    fn handle_echo_request(
        &mut self,
        cx: &FrameContext<'_>,
        frame: &mut FrameMut<'_>,
        d: &DissectedFrame,
        ip: &ParsedIpHeaders,
        required_lease: LeaseRequiredToSend,
    ) -> Result<Verdict, NotForwarded> {
        validate_offload_metadata(frame, ip)?;
        let src_is_unicast = match ip.src {
            IpAddr::V4(a) => !(a.is_multicast() || a.is_broadcast() || a.is_unspecified()),
            IpAddr::V6(a) => !(a.is_multicast() || a.is_unspecified()),
        };
        if !src_is_unicast {
            return Err(Reason::IcmpUnsupported.into());
        }
        self.fragment_cache.cache_first_fragment(ip, cx.now, || FragmentRoute::EchoReply {
            group: required_lease.vip_group_id,
        });
        let reply = if ip.is_v6() { icmpv6::TYPE_ECHO_REPLY } else { icmpv4::TYPE_ECHO_REPLY };
        let old = bytes::read_u16(frame.bytes, ip.l4_offset);
        bytes::put_u8(frame.bytes, ip.l4_offset, reply);
        let body = ChecksumDelta::for_u16(old, bytes::read_u16(frame.bytes, ip.l4_offset));
        let kind =
            if frame.offload.needs_csum { L4ChecksumState::Partial } else { L4ChecksumState::Complete };
        let at = ip.l4_offset + wire::icmp::CHECKSUM_OFFSET;
        let sum = kind.updated_checksum(bytes::read_u16(frame.bytes, at), ChecksumDelta::NONE, body);
        bytes::put_u16(frame.bytes, at, sum);
        swap_source_and_destination(frame.bytes, d, ip);
        self.counters.count_event(Event::EchoAnswered);
        Ok(Verdict::Forward { port: cx.ingress_port, lease_condition: required_lease })
    }

    /// Forwards an ICMP error to the backend or client that it concerns.
    fn forward_icmp_error(
        &mut self,
        cx: &FrameContext<'_>,
        frame: &mut FrameMut<'_>,
        d: &DissectedFrame,
        ip: &ParsedIpHeaders,
        quoted: &QuotedPacket,
    ) -> Result<Verdict, NotForwarded> {
        let delivery = icmp::find_icmp_error_route(cx, &self.ports, &self.flows, ip, quoted)?;
        // The error belongs to a load-balanced flow, so any failure below counts as a drop.
        if frame.offload.needs_csum {
            return Err(Reason::BadOffload.into());
        }
        if !icmp::checksum_ok(frame.bytes, ip) {
            return Err(Reason::BadChecksum.into());
        }
        if self.handle_unreachable_backend(cx, frame.bytes, ip, quoted) {
            return Err(Reason::Redispatched.into());
        }
        if delivery.decrements_ttl && ip.ttl <= 1 {
            return Err(Reason::TtlExceeded.into());
        }
        let egress = self.ports.look_up_egress(cx, d, delivery.new_src, delivery.route_destination)?;
        if !delivery.decrements_ttl
            && delivery.encapsulation.is_none()
            && egress.next_hop != delivery.route_destination
        {
            return Err(Reason::OffLink.into());
        }
        let to = (delivery.encapsulation, delivery.route_destination);
        let mtu = self.tunnel_paths.max_packet_len(frame.bytes, ip, to, egress);
        if WireSize::from_frame(frame, ip).largest_packet > mtu {
            return Err(Reason::TooBig.into());
        }
        if delivery.decrements_ttl {
            delivery.rewrite_error_headers(frame.bytes, ip, quoted);
        }
        let verdict = self.send_to_address(frame, ip, to, egress, delivery.lease_condition)?;
        self.counters.count_event(Event::IcmpErrorForwarded);
        Ok(verdict)
    }
}

/// Responses to dropped frames.
impl Pipeline {
    /// Responds to a TCP segment with a reset.
    fn send_reset(
        &mut self,
        cx: &FrameContext<'_>,
        frame: &FrameMut<'_>,
        d: &DissectedFrame,
        required_lease: LeaseRequiredToSend,
    ) -> Result<Verdict, NotForwarded> {
        let NetworkLayer::Ip(ip) = &d.network_layer else { return Err(NotForwarded::NotOurs) };
        self.reply_builder.build_rate_limited_reset(cx, frame, d, ip)?;
        self.counters.count_event(Event::ResetSent);
        Ok(Verdict::Reply { port: cx.ingress_port, lease_condition: required_lease })
    }

    /// Drops a packet that no backend can serve, and responds as the kernel does for a closed port:
    /// with a reset for TCP, and with "port unreachable" for UDP (RFC 1122 §4.1.3.1).
    fn reject_as_closed_port(
        &mut self,
        cx: &FrameContext<'_>,
        frame: &FrameMut<'_>,
        d: &DissectedFrame,
        required_lease: LeaseRequiredToSend,
        reason: Reason,
    ) -> Verdict {
        match &d.network_layer {
            NetworkLayer::Ip(ip) if matches!(ip.transport, Transport::Tcp { .. }) => {
                self.counters.count_drop(reason);
                match self.reply_builder.build_rate_limited_reset(cx, frame, d, ip) {
                    Ok(()) => Verdict::Reply { port: cx.ingress_port, lease_condition: required_lease },
                    Err(_) => Verdict::Drop(reason),
                }
            }
            NetworkLayer::Ip(ip) => {
                self.send_icmp_error(cx, frame, d, required_lease, ip.dst, IcmpError::PortUnreachable(reason))
            }
            _ => Verdict::Drop(reason),
        }
    }

    /// Drops a packet and sends an ICMP error to its sender, if the RFCs and the rate limit allow
    /// it.
    fn send_icmp_error(
        &mut self,
        cx: &FrameContext<'_>,
        frame: &FrameMut<'_>,
        d: &DissectedFrame,
        required_lease: LeaseRequiredToSend,
        from: IpAddr,
        error: IcmpError,
    ) -> Verdict {
        let reason = match error {
            IcmpError::TtlExceeded => Reason::TtlExceeded,
            IcmpError::TooBig { .. } => Reason::TooBig,
            IcmpError::PortUnreachable(reason) => reason,
        };
        self.counters.count_drop(reason);
        if !self.reply_builder.build_icmp_error(cx, frame, d, from, error) {
            return Verdict::Drop(reason);
        }
        self.counters.count_event(Event::IcmpErrorSent);
        Verdict::Reply { port: cx.ingress_port, lease_condition: required_lease }
    }
}

/// Passes an ICMP message or IP fragment to the kernel instead of dropping it. This applies only to
/// VIPs that are assigned to this host. Such a packet is not counted as dropped.
fn pass_to_kernel_if_local(cx: &FrameContext<'_>, ip: &ParsedIpHeaders, stop: NotForwarded) -> NotForwarded {
    match stop {
        NotForwarded::Drop(_) if cx.forwarding_tables.is_local_address(ip.dst) => NotForwarded::NotOurs,
        stop => stop,
    }
}

/// Addresses a packet back to its sender by swapping its IP and MAC addresses, and resets its TTL.
fn swap_source_and_destination(data: &mut [u8], d: &DissectedFrame, ip: &ParsedIpHeaders) {
    // Swapping the addresses does not change any checksum.
    let _ = rewrite::rewrite_ip_header_addresses(data, ip.l3_offset, ip.is_v6(), Some(ip.dst), Some(ip.src));
    rewrite::set_ttl(data, ip, wire::ip::DEFAULT_TTL);
    bytes::put_array(data, 0, d.src);
    bytes::put_array(data, 6, d.dst);
}
