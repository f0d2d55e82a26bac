//! The socket filter that selects the frames that the kernel copies into the receive ring. It is a
//! classic BPF program generated from the forwarding plan (`Documentation/networking/filter.rst`).
//!
//! Without it, the host's own traffic would be copied to user space only to be ignored there. The
//! filter may accept too much but never too little, and the engine makes the final decision. A plan
//! change therefore has three steps: install a filter for both plans, switch the tables, and
//! install a filter for only the new plan.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crate::netlink::is_proxy_address;
use crate::plan::{ForwardingPlan, Mode, Protocol};

/// Maximum number of addresses per family that the filter compares individually. With more
/// addresses it accepts the whole family, because a longer chain costs more than it saves and a
/// filter is limited to 4096 instructions (`BPF_MAXINSNS`).
const MAX_FILTER_ADDRESSES: usize = 200;

/// Describes the frames that the socket filter accepts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SocketFilterSpec {
    /// Whether any frames are accepted. Without a forwarding plan not even ARP is accepted.
    accepts_frames: bool,
    /// The accepted destination addresses: VIPs, inside VIPs and SNAT addresses.
    destinations: BTreeSet<IpAddr>,
    /// The addresses with local delivery, whose packets the host's network stack must see.
    local_addresses: BTreeSet<IpAddr>,
    /// The accepted source addresses: backends whose replies to clients are routed through this
    /// node.
    sources: BTreeSet<IpAddr>,
    /// The address, protocol and ports of each backend in `sources`. They distinguish a backend's
    /// replies to clients from its other traffic.
    pub(super) backend_replies: BTreeSet<BackendReplyMatch>,
}

/// Matches a backend's replies to clients. The sort order lets [`super::stack_guard`] test each
/// protocol and port range only once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct BackendReplyMatch {
    /// The protocol of the replies.
    pub(super) protocol: Protocol,
    /// The first and last source port of the replies.
    pub(super) source_port_range: (u16, u16),
    /// The backend's address.
    pub(super) source: IpAddr,
}

impl SocketFilterSpec {
    /// Returns a filter specification that accepts the frames that the forwarding plan needs.
    pub fn for_plan(plan: &ForwardingPlan) -> SocketFilterSpec {
        let mut filter_spec =
            SocketFilterSpec { accepts_frames: !plan.groups.is_empty(), ..SocketFilterSpec::default() };
        for group in &plan.groups {
            filter_spec.local_addresses.extend(group.local_addresses());
            // Leave out a VIP that has local delivery and no load-balanced service. Only the host's
            // own network stack needs its IP packets.
            let is_needed = |address: &&IpAddr| {
                !filter_spec.local_addresses.contains(address)
                    || plan.services.iter().any(|s| s.vip == **address)
            };
            let all = group.vips.iter().chain(&group.inside_vips).chain(&group.snat_addresses);
            filter_spec.destinations.extend(all.filter(is_needed));
        }
        for service in plan.services.iter().filter(|s| s.mode == Mode::NatTransparent) {
            let ports = (service.port, service.last_port.unwrap_or(service.port));
            filter_spec.sources.extend(service.backends.iter().map(|b| b.address));
            filter_spec.backend_replies.extend(service.backends.iter().map(|b| BackendReplyMatch {
                protocol: service.protocol,
                source_port_range: if b.port == 0 { ports } else { (b.port, b.port) },
                source: b.address,
            }));
        }
        filter_spec
    }

    /// Returns a filter specification that accepts every frame that `self` or `other` accepts.
    pub fn union(&self, other: &SocketFilterSpec) -> SocketFilterSpec {
        SocketFilterSpec {
            accepts_frames: self.accepts_frames || other.accepts_frames,
            destinations: self.destinations.union(&other.destinations).copied().collect(),
            local_addresses: self.local_addresses.union(&other.local_addresses).copied().collect(),
            sources: self.sources.union(&other.sources).copied().collect(),
            backend_replies: self.backend_replies.union(&other.backend_replies).copied().collect(),
        }
    }

    /// Returns a copy of this specification without some of its destination addresses.
    pub(super) fn without_destinations(&self, addresses: impl Iterator<Item = IpAddr>) -> SocketFilterSpec {
        let mut filter_spec = self.clone();
        for address in addresses {
            filter_spec.destinations.remove(&address);
        }
        filter_spec
    }

    /// Returns the addresses that the data path receives traffic for.
    pub(super) fn destinations(&self) -> impl Iterator<Item = IpAddr> + '_ {
        self.destinations.iter().copied()
    }

    /// Returns the addresses with local delivery.
    pub(super) fn local_addresses(&self) -> impl Iterator<Item = IpAddr> + '_ {
        self.local_addresses.iter().copied()
    }

    /// Generates the classic BPF filter. Set `via_punt_device` for the TAP device through which the
    /// eBPF program passes frames to user space. That device has its own MAC address, so all of its
    /// frames appear to be addressed to another host.
    pub fn to_bpf_program(&self, via_punt_device: bool) -> Vec<libc::sock_filter> {
        let mut p = ClassicBpfBuilder::default();
        if !self.accepts_frames {
            p.ret(DROP);
            return p.0;
        }
        if !via_punt_device {
            // Frames for other hosts arrive if the interface is in promiscuous mode.
            p.load(LoadWidth::Byte, bpf_ancillary_data_offset(libc::SKF_AD_PKTTYPE));
            p.ret_if_equal(PACKET_OTHERHOST, DROP);
        }
        p.ret_if_vlan_tagged(DROP);

        p.load(LoadWidth::HalfWord, 12);
        p.ret_if_equal(u32::from(ETHERTYPE_ARP), ACCEPT);
        let v4 = self.addresses_in_family(IpAddr::is_ipv4);
        let v6 = self.addresses_in_family(IpAddr::is_ipv6);
        p.emit_ethertype_section(u32::from(ETHERTYPE_IPV4), |p| {
            if self.has_transparent_backends(IpAddr::is_ipv4) {
                // Accept ICMP from any source, because any router on the path to the client may
                // send an error about a backend's reply.
                p.load(LoadWidth::Byte, 14 + 9);
                p.ret_if_equal(u32::from(PROTOCOL_ICMP), ACCEPT);
            }
            if v4.1.iter().copied().any(is_proxy_address) {
                // XDP passes the frames for the proxy, and a long list of addresses would accept them.
                p.load(LoadWidth::Byte, 14 + 16);
                p.ret_if_equal(240, DROP);
            }
            p.accept_if_address_in(14 + 16, &v4.0);
            p.accept_if_address_in(14 + 12, &v4.1);
            // Accept ICMP "fragmentation needed" (type 3, code 4) for any destination, because
            // errors about tunnelled packets are sent to the host's address and not to a VIP.
            p.load(LoadWidth::Byte, 14 + 9);
            p.skip_unless_equal(u32::from(PROTOCOL_ICMP), 3);
            p.load(LoadWidth::HalfWord, 14 + 20);
            p.ret_if_equal(0x0304, ACCEPT);
        });
        p.emit_ethertype_section(u32::from(ETHERTYPE_IPV6), |p| {
            p.load(LoadWidth::Byte, 14 + 6);
            if self.has_transparent_backends(IpAddr::is_ipv6) {
                p.ret_if_equal(u32::from(PROTOCOL_ICMPV6), ACCEPT);
            } else {
                // Accept neighbour discovery, types 133..=137 (RFC 4861 §4), regardless of its
                // destination.
                p.skip_unless_equal(u32::from(PROTOCOL_ICMPV6), 4);
                p.load(LoadWidth::Byte, 14 + 40);
                p.skip_if_less(133, 2);
                p.skip_if_greater(137, 1);
                p.ret(ACCEPT);
            }
            if v6.1.iter().copied().any(is_proxy_address) {
                p.load(LoadWidth::Word, 14 + 24);
                p.skip_unless_equal(0xfd6b_6f6d, 3);
                p.load(LoadWidth::HalfWord, 14 + 28);
                p.ret_if_equal(0x6169, DROP);
            }
            p.accept_if_address_in(14 + 24, &v6.0);
            p.accept_if_address_in(14 + 8, &v6.1);
            // Accept ICMPv6 "packet too big" (type 2) for any destination, because errors about
            // tunnelled packets are sent to the host's address and not to a VIP.
            p.load(LoadWidth::Byte, 14 + 6);
            p.skip_unless_equal(u32::from(PROTOCOL_ICMPV6), 3);
            p.load(LoadWidth::Byte, 14 + 40);
            p.ret_if_equal(2, ACCEPT);
        });
        p.ret(DROP);
        p.0
    }

    /// Returns the filter's destination addresses and source addresses. The predicate `is` selects
    /// either IPv4 or IPv6.
    fn addresses_in_family(&self, is: fn(&IpAddr) -> bool) -> (Vec<IpAddr>, Vec<IpAddr>) {
        let of = |set: &BTreeSet<IpAddr>| set.iter().copied().filter(is).collect();
        (of(&self.destinations), of(&self.sources))
    }

    /// Returns whether backends of this address family route their replies through this node.
    fn has_transparent_backends(&self, is: fn(&IpAddr) -> bool) -> bool {
        self.sources.iter().any(is)
    }
}

const DROP: u32 = 0;
const ACCEPT: u32 = u32::MAX;
const PACKET_OTHERHOST: u32 = 3;
pub(super) const ETHERTYPE_IPV4: u16 = 0x0800;
const ETHERTYPE_ARP: u16 = 0x0806;
pub(super) const ETHERTYPE_IPV6: u16 = 0x86dd;
const PROTOCOL_ICMP: u8 = 1;
const PROTOCOL_ICMPV6: u8 = 58;

fn bpf_ancillary_data_offset(which: i32) -> u32 {
    (libc::SKF_AD_OFF + which) as u32
}

#[derive(Clone, Copy)]
pub(super) enum LoadWidth {
    Byte,
    HalfWord,
    Word,
}

/// A builder for classic BPF programs. Conditional jumps reach only 255 instructions, so each
/// comparison is followed by its own return instruction.
#[derive(Default)]
pub(super) struct ClassicBpfBuilder(pub(super) Vec<libc::sock_filter>);

impl ClassicBpfBuilder {
    pub(super) fn push(&mut self, code: u32, jt: u8, jf: u8, k: u32) {
        self.0.push(libc::sock_filter { code: code as u16, jt, jf, k });
    }

    pub(super) fn load(&mut self, width: LoadWidth, at: u32) {
        let size = match width {
            LoadWidth::Byte => libc::BPF_B,
            LoadWidth::HalfWord => libc::BPF_H,
            LoadWidth::Word => libc::BPF_W,
        };
        self.push(libc::BPF_LD | size | libc::BPF_ABS, 0, 0, at);
    }

    pub(super) fn ret(&mut self, value: u32) {
        self.push(libc::BPF_RET | libc::BPF_K, 0, 0, value);
    }

    pub(super) fn jump(&mut self, test: u32, k: u32, when_true: u8, when_false: u8) {
        self.push(libc::BPF_JMP | test | libc::BPF_K, when_true, when_false, k);
    }

    pub(super) fn skip_if_equal(&mut self, k: u32, count: u8) {
        self.jump(libc::BPF_JEQ, k, count, 0);
    }

    pub(super) fn skip_unless_equal(&mut self, k: u32, count: u8) {
        self.jump(libc::BPF_JEQ, k, 0, count);
    }

    pub(super) fn skip_unless_any_bit(&mut self, k: u32, count: u8) {
        self.jump(libc::BPF_JSET, k, 0, count);
    }

    pub(super) fn skip_if_less(&mut self, k: u32, count: u8) {
        self.jump(libc::BPF_JGE, k, 0, count);
    }

    pub(super) fn skip_if_greater(&mut self, k: u32, count: u8) {
        self.jump(libc::BPF_JGT, k, count, 0);
    }

    pub(super) fn ret_if_equal(&mut self, k: u32, value: u32) {
        self.skip_unless_equal(k, 1);
        self.ret(value);
    }

    /// Returns `value` for frames with a VLAN tag, which belong to another network. VLAN ID 0 only
    /// carries a priority and counts as untagged (IEEE 802.1Q §9.6).
    pub(super) fn ret_if_vlan_tagged(&mut self, value: u32) {
        self.load(LoadWidth::Byte, bpf_ancillary_data_offset(libc::SKF_AD_VLAN_TAG_PRESENT));
        self.skip_if_equal(0, 3);
        self.load(LoadWidth::Byte, bpf_ancillary_data_offset(libc::SKF_AD_VLAN_TAG));
        self.skip_unless_any_bit(0x0fff, 1);
        self.ret(value);
    }

    /// Emits BPF code that runs `body` only for frames with this EtherType. The frame's EtherType
    /// must already be in the accumulator. Frames that `body` does not accept are dropped.
    fn emit_ethertype_section(&mut self, ethertype: u32, body: impl FnOnce(&mut ClassicBpfBuilder)) {
        self.emit_conditional_block(libc::BPF_JEQ, ethertype, true, |p| {
            body(p);
            p.ret(DROP);
        });
    }

    /// Emits a conditional block. The jump condition `test` compares the accumulator with `k`.
    /// `body` runs only if the result equals `wanted`.
    pub(super) fn emit_conditional_block(
        &mut self,
        test: u32,
        k: u32,
        wanted: bool,
        body: impl FnOnce(&mut ClassicBpfBuilder),
    ) {
        let mut inner = ClassicBpfBuilder::default();
        body(&mut inner);
        self.jump(test, k, wanted.into(), (!wanted).into());
        self.push(libc::BPF_JMP | libc::BPF_JA, 0, 0, inner.0.len() as u32);
        self.0.append(&mut inner.0);
    }

    /// Emits code that accepts the frame if the address at offset `at` is in `addresses`.
    fn accept_if_address_in(&mut self, at: u32, addresses: &[IpAddr]) {
        if addresses.len() > MAX_FILTER_ADDRESSES {
            self.ret(ACCEPT);
            return;
        }
        self.ret_if_address_in(at, addresses, ACCEPT);
    }

    /// Emits code that returns `value` if the address at offset `at` is in `addresses`, which must
    /// all have the same family.
    pub(super) fn ret_if_address_in(&mut self, at: u32, addresses: &[IpAddr], value: u32) {
        if addresses.iter().any(IpAddr::is_ipv4) {
            self.load(LoadWidth::Word, at);
        }
        for address in addresses {
            match address {
                IpAddr::V4(a) => self.ret_if_equal(a.to_bits(), value),
                IpAddr::V6(a) => {
                    let words = a.octets();
                    for (i, word) in words.as_chunks::<4>().0.iter().enumerate() {
                        let word = u32::from_be_bytes(*word);
                        self.load(LoadWidth::Word, at + 4 * i as u32);
                        // If this word of the address does not match, skip the comparisons of the
                        // remaining words and the return instruction.
                        self.skip_unless_equal(word, 2 * (3 - i as u8) + 1);
                    }
                    self.ret(value);
                }
            }
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::plan::GroupPlan;

    /// Interprets a classic BPF program like the kernel (filter.rst). Ancillary loads read
    /// `pkttype` and `vlan`.
    pub(in super::super) fn run_classic_bpf(
        program: &[libc::sock_filter],
        frame: &[u8],
        pkttype: u32,
        vlan: Option<u16>,
    ) -> u32 {
        let (mut pc, mut a, mut x) = (0usize, 0u32, 0usize);
        loop {
            let i = &program[pc];
            pc += 1;
            let code = u32::from(i.code);
            match code & 7 {
                libc::BPF_LD => {
                    a = if i.k == bpf_ancillary_data_offset(libc::SKF_AD_PKTTYPE) {
                        pkttype
                    } else if i.k == bpf_ancillary_data_offset(libc::SKF_AD_VLAN_TAG_PRESENT) {
                        u32::from(vlan.is_some())
                    } else if i.k == bpf_ancillary_data_offset(libc::SKF_AD_VLAN_TAG) {
                        u32::from(vlan.unwrap_or(0))
                    } else {
                        let len = match code & 0x18 {
                            libc::BPF_B => 1,
                            libc::BPF_H => 2,
                            _ => 4,
                        };
                        let at = i.k as usize + if code & 0xe0 == libc::BPF_IND { x } else { 0 };
                        // A load beyond the frame ends the program with 0.
                        let Some(bytes) = frame.get(at..at + len) else { return 0 };
                        bytes.iter().fold(0, |v, b| v << 8 | u32::from(*b))
                    };
                }
                // The only supported LDX loads the length of an IPv4 header.
                libc::BPF_LDX => {
                    let Some(byte) = frame.get(i.k as usize) else { return 0 };
                    x = 4 * usize::from(byte & 0xf);
                }
                libc::BPF_JMP => {
                    let hit = match code & 0xf0 {
                        libc::BPF_JA => {
                            pc += i.k as usize;
                            continue;
                        }
                        libc::BPF_JEQ => a == i.k,
                        libc::BPF_JGT => a > i.k,
                        libc::BPF_JGE => a >= i.k,
                        libc::BPF_JSET => a & i.k != 0,
                        other => panic!("unsupported jump instruction {other:#x}"),
                    };
                    pc += usize::from(if hit { i.jt } else { i.jf });
                }
                libc::BPF_RET => return i.k,
                other => panic!("unsupported instruction class {other:#x}"),
            }
        }
    }

    pub(in super::super) fn ipv4_frame(src: [u8; 4], dst: [u8; 4], protocol: u8) -> Vec<u8> {
        let mut f = vec![0; 60];
        f[14] = 0x45;
        f[12..14].copy_from_slice(&ETHERTYPE_IPV4.to_be_bytes());
        f[23] = protocol;
        f[26..30].copy_from_slice(&src);
        f[30..34].copy_from_slice(&dst);
        f
    }

    pub(in super::super) fn ipv6_frame(src: &str, dst: &str, next: u8, icmp_type: u8) -> Vec<u8> {
        let mut f = vec![0; 80];
        f[12..14].copy_from_slice(&ETHERTYPE_IPV6.to_be_bytes());
        f[20] = next;
        f[22..38].copy_from_slice(&src.parse::<std::net::Ipv6Addr>().unwrap().octets());
        f[38..54].copy_from_slice(&dst.parse::<std::net::Ipv6Addr>().unwrap().octets());
        f[54] = icmp_type;
        f
    }

    fn arp_frame() -> Vec<u8> {
        let mut f = vec![0; 60];
        f[12..14].copy_from_slice(&ETHERTYPE_ARP.to_be_bytes());
        f
    }

    fn make_filter_spec(destinations: &[&str], sources: &[&str]) -> SocketFilterSpec {
        let set = |l: &[&str]| l.iter().map(|a| a.parse().unwrap()).collect();
        SocketFilterSpec {
            accepts_frames: true,
            destinations: set(destinations),
            sources: set(sources),
            ..SocketFilterSpec::default()
        }
    }

    #[test]
    fn filter_drops_everything_without_a_plan() {
        let p = SocketFilterSpec::for_plan(&ForwardingPlan::default()).to_bpf_program(false);
        assert_eq!(run_classic_bpf(&p, &arp_frame(), 0, None), DROP);
    }

    #[test]
    fn filter_accepts_only_our_addresses_arp_and_nd() {
        let p = make_filter_spec(&["192.0.2.9", "192.0.2.10", "2001:db8::9", "2001:db8::10"], &[])
            .to_bpf_program(false);
        assert_eq!(run_classic_bpf(&p, &arp_frame(), 1, None), ACCEPT);
        for last in [9, 10] {
            assert_eq!(run_classic_bpf(&p, &ipv4_frame([1, 2, 3, 4], [192, 0, 2, last], 6), 0, None), ACCEPT);
        }
        assert_eq!(run_classic_bpf(&p, &ipv4_frame([1, 2, 3, 4], [192, 0, 2, 11], 6), 0, None), DROP);
        assert_eq!(run_classic_bpf(&p, &ipv4_frame([192, 0, 2, 9], [1, 2, 3, 4], 6), 0, None), DROP);
        for to in ["2001:db8::9", "2001:db8::10"] {
            assert_eq!(run_classic_bpf(&p, &ipv6_frame("2001:db8::1", to, 17, 0), 0, None), ACCEPT);
        }
        assert_eq!(run_classic_bpf(&p, &ipv6_frame("2001:db8::1", "2001:db8::11", 17, 0), 0, None), DROP);
        assert_eq!(run_classic_bpf(&p, &ipv6_frame("fe80::1", "ff02::1:ff00:9", 58, 135), 2, None), ACCEPT);
        assert_eq!(run_classic_bpf(&p, &ipv6_frame("fe80::1", "ff02::1", 58, 136), 2, None), ACCEPT);
        for icmp_type in [128, 132, 138] {
            assert_eq!(
                run_classic_bpf(&p, &ipv6_frame("fe80::1", "2001:db8::11", 58, icmp_type), 0, None),
                DROP
            );
        }
        assert_eq!(run_classic_bpf(&p, &[0; 8], 0, None), DROP);
    }

    #[test]
    fn filter_accepts_transparent_replies_and_icmp_errors() {
        let p = make_filter_spec(&["192.0.2.9", "2001:db8::9"], &["10.0.0.5", "2001:db8:1::5"])
            .to_bpf_program(false);
        assert_eq!(run_classic_bpf(&p, &ipv4_frame([10, 0, 0, 5], [1, 2, 3, 4], 6), 0, None), ACCEPT);
        assert_eq!(run_classic_bpf(&p, &ipv4_frame([10, 0, 0, 6], [1, 2, 3, 4], 6), 0, None), DROP);
        assert_eq!(
            run_classic_bpf(&p, &ipv4_frame([10, 0, 0, 6], [1, 2, 3, 4], PROTOCOL_ICMP), 0, None),
            ACCEPT
        );
        assert_eq!(run_classic_bpf(&p, &ipv6_frame("2001:db8:1::5", "2001:db8::77", 6, 0), 0, None), ACCEPT);
        assert_eq!(run_classic_bpf(&p, &ipv6_frame("2001:db8:1::6", "2001:db8::77", 6, 0), 0, None), DROP);
        assert_eq!(run_classic_bpf(&p, &ipv6_frame("2001:db8:1::6", "2001:db8::77", 58, 2), 0, None), ACCEPT);
    }

    #[test]
    fn frames_for_the_proxy_are_dropped_even_with_too_many_addresses() {
        const PROXY: &str = "fd6b:6f6d:6169::1";
        let mut spec = make_filter_spec(&[], &["240.0.0.1", PROXY]);
        for n in 0..=MAX_FILTER_ADDRESSES as u8 {
            spec.destinations.extend([IpAddr::from([10, 0, 0, n]), IpAddr::from([n; 16])]);
        }
        let p = spec.to_bpf_program(false);
        let run = |frame: Vec<u8>| run_classic_bpf(&p, &frame, 0, None);
        assert_eq!(run(ipv4_frame([1, 2, 3, 4], [240, 0, 0, 1], 6)), DROP);
        assert_eq!(run(ipv4_frame([240, 0, 0, 1], [1, 2, 3, 4], 6)), ACCEPT);
        assert_eq!(run(ipv6_frame("2001:db8::1", PROXY, 6, 0)), DROP);
        assert_eq!(run(ipv6_frame(PROXY, "fd6b:6f6d::1", 6, 0)), ACCEPT);
    }

    #[test]
    fn filter_accepts_too_big_errors_for_any_address() {
        let p = make_filter_spec(&["192.0.2.9", "2001:db8::9"], &[]).to_bpf_program(false);
        for (code, verdict) in [(4, ACCEPT), (3, DROP)] {
            let mut error = ipv4_frame([10, 0, 0, 1], [10, 0, 0, 2], PROTOCOL_ICMP);
            error[34..36].copy_from_slice(&[3, code]);
            assert_eq!(run_classic_bpf(&p, &error, 0, None), verdict);
        }
        assert_eq!(run_classic_bpf(&p, &ipv6_frame("fd00::1", "fd00::2", 58, 2), 0, None), ACCEPT);
    }

    #[test]
    fn filter_drops_frames_for_other_hosts_and_vlans() {
        let p = make_filter_spec(&["192.0.2.9"], &[]).to_bpf_program(false);
        let ours = ipv4_frame([1, 2, 3, 4], [192, 0, 2, 9], 6);
        assert_eq!(run_classic_bpf(&p, &ours, PACKET_OTHERHOST, None), DROP);
        // The TAP device for punted frames has a different MAC address than the interface on which
        // they arrived.
        let via_punt_device = make_filter_spec(&["192.0.2.9"], &[]).to_bpf_program(true);
        assert_eq!(run_classic_bpf(&via_punt_device, &ours, PACKET_OTHERHOST, None), ACCEPT);
        assert_eq!(run_classic_bpf(&p, &ours, 0, Some(5)), DROP);
        assert_eq!(run_classic_bpf(&p, &ours, 0, Some(0xe000)), ACCEPT);
    }

    #[test]
    fn too_many_addresses_accept_the_whole_family_within_the_size_limit() {
        let group = GroupPlan {
            id: 1,
            name: "g".to_owned(),
            vips: (0..4000u32).map(|i| IpAddr::V4((0x0a00_0000 + i).into())).collect(),
            inside_vips: (0..MAX_FILTER_ADDRESSES as u128)
                .map(|i| IpAddr::V6((1 << 120 | i).into()))
                .collect(),
            snat_addresses: vec![],
            gateways: Vec::new(),
            backend_addresses: Vec::new(),
            all_active: false,
            local_delivery: None,
        };
        let p = SocketFilterSpec::for_plan(&ForwardingPlan {
            revision: 1,
            groups: vec![group],
            services: vec![],
        })
        .to_bpf_program(false);
        assert!(p.len() <= libc::BPF_MAXINSNS as usize);
        assert_eq!(run_classic_bpf(&p, &ipv4_frame([1, 2, 3, 4], [9, 9, 9, 9], 6), 0, None), ACCEPT);
        assert_eq!(run_classic_bpf(&p, &ipv6_frame("2001:db8::1", "2001:db8::2", 6, 0), 0, None), DROP);
    }

    #[test]
    fn union_contains_the_addresses_of_both_filters() {
        let both =
            make_filter_spec(&["192.0.2.9"], &[]).union(&make_filter_spec(&["192.0.2.10"], &["10.0.0.5"]));
        assert_eq!(both, make_filter_spec(&["192.0.2.9", "192.0.2.10"], &["10.0.0.5"]));
    }
}
