//! Rules for which frames the eBPF program may pass (punt) to the user-space engine. Punting any
//! other frame fails the test, even if the final result is the same.

use std::net::SocketAddr;

use komainu_packet::drops::Reason;
use komainu_packet::engine::Verdict;
use komainu_packet::lane::kernel::abi::{Punt, is_vip_probe};
use komainu_packet::port::Port;
use komainu_packet::wire::{Fragment, NetworkLayer, ParsedIpHeaders, Transport, dissect};

/// The context of a frame that the eBPF program passed to the user-space engine.
pub struct SlowPathFrameContext<'a> {
    /// The frame as it was received.
    pub frame: &'a [u8],
    /// The reference engine's verdict for the frame.
    pub reference_engine_verdict: Verdict,
    /// The drop counters that the frame incremented in the reference engine.
    pub drop_reasons: Vec<Reason>,
    /// Whether the reference engine reported that another host claims one of our addresses.
    pub has_address_conflict: bool,
    /// Whether the packet's flow was tracked, both by the user-space engine and in the eBPF
    /// program's map.
    pub is_tracked: bool,
    /// Whether the eBPF flow map marks the flow as steady, so that ordinary packets update only its
    /// last-seen time.
    pub only_updates_last_seen: bool,
    /// Whether the flow must be tracked, because its service tracks all flows or its Maglev slot is
    /// in transition.
    pub flow_must_be_tracked: bool,
    /// Whether the service has a backend that is down, or the flow's backend was removed.
    pub has_dead_backend: bool,
    /// Whether the flow is offloaded, which means that the eBPF program maintains its state.
    pub is_offloaded_to_ebpf: bool,
    /// Whether the flow has seen only a SYN, and its service does not track all flows.
    pub is_opening_in_changed_slot: bool,
    /// Whether the eBPF program creates new flows for this service itself.
    pub ebpf_creates_flows: bool,
    /// Whether the access list denies the client. The program punts a sample of such clients.
    pub is_denied: bool,
    /// Whether the client is blocked.
    pub is_blocked: bool,
    /// Whether a `nat-transparent` reply comes from another backend than that of its flow.
    pub is_from_other_backend: bool,
    /// Whether the service has persistence, or the daemon seems dead. The module `clients` checks that
    /// returning clients are not punted.
    pub may_need_engine_for_client: bool,
    /// Whether the next hop is unresolved or missing.
    pub next_hop_unresolved: bool,
    /// Whether the service sends each datagram to the next backend in turn.
    pub schedules_per_datagram: bool,
    /// Whether the service moves connections that a backend does not accept.
    pub has_passive_checks: bool,
    /// Whether the frame has moved its connection to another backend, which only the engine can do.
    pub has_moved_connection: bool,
    /// Whether the service allows exclusions, and has a backend that is excluded or on trial.
    pub has_excluded_backend: bool,
    /// The interface with generic XDP, if the frame arrived on one with native XDP.
    pub unreachable_port: Option<Port>,
}

/// Returns whether the engine had to fragment a packet. `sent` is the first frame that
/// the engine produced from an untagged, unfragmented packet.
pub fn is_fragmented_by_engine(verdict: Verdict, sent: &[u8]) -> bool {
    if !matches!(verdict, Verdict::Encapsulated { .. }) {
        return false;
    }
    match (sent[14] >> 4, sent[14 + 9]) {
        // The outer IPv6 packet has a fragment header.
        (6, _) => sent[14 + 6] == 44,
        _ if sent[14 + 6] & 0x20 != 0 => true,
        // Check the "more fragments" flag of the inner IPv4 packet. The first arm handles IPIP, and
        // the second handles GUE.
        (_, 4) => sent[14 + 20 + 6] & 0x20 != 0,
        _ => sent[14 + 32 + 6] & 0x20 != 0,
    }
}

/// Returns whether the eBPF program was allowed to pass the frame to user space for the given
/// reason.
pub fn may_pass_to_user_space(up: Punt, facts: &SlowPathFrameContext<'_>) -> bool {
    let ip = match dissect(facts.frame).map(|d| d.network_layer) {
        Ok(NetworkLayer::Ip(ip)) => Some(ip),
        _ => None,
    };
    let ip = ip.as_ref();
    match up {
        Punt::Malformed => ip.is_none(),
        Punt::Fragment => {
            !ip.is_some_and(|ip| ip.fragment == Fragment::Unfragmented && !has_ip_options(facts.frame, ip))
        }
        Punt::Options => ip.is_none_or(|ip| has_ip_options(facts.frame, ip)),
        Punt::Icmp => {
            ip.is_none_or(|ip| matches!(ip.transport, Transport::Icmp { .. } | Transport::Icmpv6 { .. }))
        }
        Punt::Vlan => dissect(facts.frame).is_ok_and(|d| !d.vlan.is_empty()),
        Punt::Discovery => is_unusual_arp_or_nd(facts),
        Punt::Claim => facts.has_address_conflict,
        Punt::Ttl => facts.drop_reasons.contains(&Reason::TtlExceeded),
        // The program has checked the way to the former backend, and the engine's verdict is for the new one.
        Punt::Neighbour | Punt::Redirect | Punt::TooBig if facts.has_moved_connection => true,
        // A segment outside the flow's handshake belongs to an older connection, which may have another backend.
        Punt::Neighbour | Punt::Redirect | Punt::TooBig if facts.is_opening_in_changed_slot => true,
        Punt::TooBig => facts.drop_reasons.contains(&Reason::TooBig),
        Punt::Neighbour => facts.next_hop_unresolved,
        Punt::Segment | Punt::Unsteady if facts.is_from_other_backend => facts.is_tracked,
        Punt::Flow if facts.is_blocked => true,
        Punt::Flow if facts.is_denied && is_syn_or_datagram(ip) => true,
        // Of an offloaded flow, only a SYN may reach user space. The module `kernel_nat` checks which ones do.
        Punt::Segment => {
            facts.is_tracked
                && !lacks_tcp_control_flags(ip)
                && (!facts.is_offloaded_to_ebpf || is_syn_or_datagram(ip))
        }
        Punt::Flow if ip.is_some_and(|ip| is_vip_probe(ip.ttl)) && is_syn_or_datagram(ip) => {
            facts.flow_must_be_tracked
        }
        Punt::Flow => {
            facts.flow_must_be_tracked
                && !facts.is_tracked
                && !(facts.ebpf_creates_flows && !facts.may_need_engine_for_client && is_syn_or_datagram(ip))
        }
        Punt::Unsteady => facts.is_tracked && !facts.only_updates_last_seen && !facts.is_offloaded_to_ebpf,
        Punt::DeadBackend => facts.has_dead_backend,
        // `Simulation::report_coverage` checks that the eBPF program rarely passes a frame to user
        // space for this reason.
        Punt::Note => facts.is_offloaded_to_ebpf || facts.ebpf_creates_flows,
        Punt::Closed => facts.drop_reasons.contains(&Reason::NoService) && is_syn_or_datagram(ip),
        // In this test the eBPF maps always have capacity, and a forwarding plan is always
        // installed.
        Punt::Room => facts.schedules_per_datagram,
        // Refusals are counted in every service.
        Punt::Handshake => match ip.map(|ip| &ip.transport) {
            Some(Transport::Tcp { flags, .. }) => {
                flags.rst() || flags.is_initial_syn() && facts.has_passive_checks
            }
            _ => false,
        },
        Punt::Excluded => facts.has_excluded_backend && is_syn_or_datagram(ip),
        Punt::Redirect => match facts.reference_engine_verdict {
            Verdict::Forward { port, .. } | Verdict::Encapsulated { port, .. } => {
                facts.unreachable_port == Some(port)
            }
            // The engine may still find the packet too big, or have no room for its flow.
            _ => facts.unreachable_port.is_some() && !facts.drop_reasons.is_empty(),
        },
        Punt::Unready => false,
    }
}

/// Returns whether the packet has IPv4 options or IPv6 extension headers.
fn has_ip_options(frame: &[u8], ip: &ParsedIpHeaders) -> bool {
    let plain = if ip.is_v6() { 40 } else { 20 };
    ip.l4_offset - ip.l3_offset != plain || (ip.is_v6() && frame[ip.l3_offset + 6] != ip.proto)
}

fn lacks_tcp_control_flags(ip: Option<&ParsedIpHeaders>) -> bool {
    match ip.map(|ip| &ip.transport) {
        Some(Transport::Tcp { flags, .. }) => !flags.fin() && !flags.rst() && !flags.is_initial_syn(),
        _ => true,
    }
}

/// Returns whether the frame would create a flow if none exists.
pub fn starts_flow(frame: &[u8]) -> bool {
    matches!(dissect(frame).map(|d| d.network_layer), Ok(NetworkLayer::Ip(ip)) if is_syn_or_datagram(Some(&ip)))
}

/// Returns whether the IPv6 header cuts a neighbour discovery message off within its first eight bytes.
/// The engine drops such a message. The program leaves it to the kernel, which drops it too.
pub fn is_truncated_neighbour_discovery(frame: &[u8]) -> bool {
    let is_ipv6 = matches!(frame.get(12..14), Some([0x86, 0xdd]));
    let is_short_icmp = matches!(frame.get(18..21), Some([0, 0..8, 58]));
    is_ipv6 && is_short_icmp && matches!(frame.get(54), Some(133..=137))
}

/// Returns the source of the frame if it is a SYN.
pub fn sender_of_syn(frame: &[u8]) -> Option<SocketAddr> {
    let NetworkLayer::Ip(ip) = dissect(frame).ok()?.network_layer else { return None };
    let Transport::Tcp { src_port, flags, .. } = ip.transport else { return None };
    flags.is_initial_syn().then_some(SocketAddr::new(ip.src, src_port))
}

/// Returns the source of the frame if it is a SYN with data.
pub fn sender_of_syn_with_data(frame: &[u8]) -> Option<SocketAddr> {
    let NetworkLayer::Ip(ip) = dissect(frame).ok()?.network_layer else { return None };
    let Transport::Tcp { src_port, flags, header_len, .. } = ip.transport else { return None };
    let has_data = ip.end_offset > ip.l4_offset + header_len;
    (flags.is_initial_syn() && has_data).then_some(SocketAddr::new(ip.src, src_port))
}

/// Returns whether the packet is a SYN without RST, or a UDP datagram.
fn is_syn_or_datagram(ip: Option<&ParsedIpHeaders>) -> bool {
    match ip.map(|ip| &ip.transport) {
        Some(Transport::Tcp { flags, .. }) => flags.is_initial_syn() && !flags.rst(),
        Some(Transport::Udp { .. }) => true,
        _ => false,
    }
}

/// Returns whether the frame is an unusual ARP or neighbour discovery message. A usual message is a
/// simple request that needs a single reply.
fn is_unusual_arp_or_nd(facts: &SlowPathFrameContext<'_>) -> bool {
    match dissect(facts.frame).map(|d| d.network_layer) {
        // The request has a sender address that cannot be replied to.
        Ok(NetworkLayer::Arp) => matches!(facts.reference_engine_verdict, Verdict::Drop(Reason::BadField)),
        Ok(NetworkLayer::Ip(ip)) => {
            let solicitation = matches!(ip.transport, Transport::Icmpv6 { icmp_type: 135, .. });
            let from_nowhere = ip.src.is_unspecified();
            let one_option = ip.l4_len() == 32;
            !solicitation
                || from_nowhere
                || !one_option
                || facts.frame[ip.l4_offset + 24] != 1
                || ip.src.is_multicast()
                || facts.frame[ip.l4_offset + 26] & 1 != 0
                || facts.frame[ip.l4_offset + 26..ip.l4_offset + 32] == [0; 6]
                || matches!(facts.reference_engine_verdict, Verdict::Drop(_))
        }
        _ => true,
    }
}
