//! Hides the frames that the data path forwards from the host's own network stack.
//!
//! A packet socket receives a copy of a frame, and the original continues into the host's stack.
//! Normally the stack drops it, because the host does not have the VIP. But if IP forwarding is
//! enabled, for example for containers or virtual machines, the kernel forwards it too. Backends
//! would then receive every packet twice, and clients would get replies from an address that they
//! never contacted.
//!
//! A tc ingress filter, which runs after the packet sockets, drops these frames, so IP forwarding
//! can stay enabled. It is a classic BPF program and needs none of the capabilities of the `tc` and
//! `xdp` data paths. The `tc` data path does not need the filter, because its punted frames never
//! enter the stack.
//!
//! A host that is a router must still forward its clients' packets to a VIP that another node owns
//! (see `is_in_transit` in `engine/pipeline.rs`). Classic BPF cannot read the leases, so on such a
//! host the filter is generated again when a lease starts or ends.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use super::check;
use super::filter::{
    BackendReplyMatch, ClassicBpfBuilder, ETHERTYPE_IPV4, ETHERTYPE_IPV6, LoadWidth, SocketFilterSpec,
};
use crate::engine::Engine;
use crate::lane::config::AfPacketConfig;
use crate::lane::kernel::program::attachment_watcher::{
    AttachmentKind, AttachmentSite, AttachmentState, AttachmentWatcher, ProgramRole,
};
use crate::netlink::NetworkSnapshot;
use crate::netlink::traffic_control::{self, Direction};
use crate::port::Port;
use crate::time::BootTime;

/// The minimum interval between two comparisons of the filters with the leases.
const LEASE_CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// The minimum interval between two reads of the sysctls for IP forwarding.
const FORWARDING_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// `TC_ACT_SHOT`.
const TC_ACTION_DROP: u32 = 2;
/// `TC_ACT_UNSPEC`: continue with the next filter, and then with the stack.
const TC_ACTION_PASS: u32 = u32::MAX;

/// The offsets of the compared header fields for one address family, from the start of the frame.
struct HeaderOffsets {
    protocol: u32,
    source: u32,
    destination: u32,
}

const IPV4_OFFSETS: HeaderOffsets = HeaderOffsets { protocol: 14 + 9, source: 14 + 12, destination: 14 + 16 };
const IPV6_OFFSETS: HeaderOffsets = HeaderOffsets { protocol: 14 + 6, source: 14 + 8, destination: 14 + 24 };
const IPV6_HEADER_LEN: u32 = 40;

/// The tc filters that hide forwarded frames from the host's network stack. Dropping this value
/// removes them.
#[derive(Debug)]
pub struct DuplicateForwardingFilter {
    config: AfPacketConfig,
    watcher: Arc<AttachmentWatcher>,
    attachments: Vec<(u32, Arc<AttachmentState>)>,
    /// What the attached filters were generated from: the interfaces with the traffic to hide on
    /// each, and the host's addresses.
    inputs: (Vec<(u32, SocketFilterSpec)>, Vec<IpAddr>),
    group_ids: BTreeSet<u32>,
    /// The groups to whose owner this host routes packets.
    routed_group_ids: BTreeSet<u32>,
    /// Whether the host has IP forwarding and several interfaces of the data path.
    is_router: bool,
    next_lease_check_at: BootTime,
    next_forwarding_check_at: BootTime,
}

impl DuplicateForwardingFilter {
    /// Creates the filter without attaching it.
    pub fn new(config: AfPacketConfig, watcher: Arc<AttachmentWatcher>) -> DuplicateForwardingFilter {
        DuplicateForwardingFilter {
            config,
            watcher,
            attachments: Vec::new(),
            inputs: Default::default(),
            group_ids: BTreeSet::new(),
            routed_group_ids: BTreeSet::new(),
            is_router: false,
            next_lease_check_at: BootTime(0),
            next_forwarding_check_at: BootTime(0),
        }
    }

    /// Returns whether the filters must be updated, because another process has removed one, or a
    /// lease has started or ended on a router.
    pub fn is_outdated(&mut self, engine: &Engine, now: BootTime) -> bool {
        if now < self.next_lease_check_at {
            return false;
        }
        self.next_lease_check_at = now.plus(LEASE_CHECK_INTERVAL);
        if now >= self.next_forwarding_check_at && !self.config.inside_interfaces.is_empty() {
            self.next_forwarding_check_at = now.plus(FORWARDING_CHECK_INTERVAL);
            self.is_router = check::enabled_forwarding_sysctl(&self.config).is_some();
        }
        self.needs_repair() || self.groups_to_route(engine, now) != self.routed_group_ids
    }

    /// Updates the filters for the current forwarding plan, leases, host addresses and interfaces.
    ///
    /// # Errors
    /// Returns a message that explains why no filter is attached. The next change tries again.
    pub fn update_tc_filters(
        &mut self,
        filter_spec: &SocketFilterSpec,
        snapshot: &NetworkSnapshot,
        engine: &Engine,
        interfaces: &[(Port, u32)],
    ) -> Result<(), String> {
        // This filter passes packets for VIPs that are assigned to the host. The fence drops those
        // packets unless this node holds the lease.
        let assigned = snapshot.addresses.iter().map(|(_, address, _)| *address);
        let mut own: Vec<IpAddr> = assigned.chain(filter_spec.local_addresses()).collect();
        own.sort_unstable();
        own.dedup();
        let addresses = engine.owned_addresses();
        self.group_ids = addresses.iter().map(|owned| owned.vip_group_id).collect();
        self.routed_group_ids = self.groups_to_route(engine, BootTime::now());
        let specs = interfaces.iter().map(|&(port, ifindex)| {
            let in_transit = addresses.iter().filter(|owned| {
                self.routed_group_ids.contains(&owned.vip_group_id)
                    && owned.interface_port.is_some_and(|own_port| own_port != port)
            });
            (ifindex, filter_spec.without_destinations(in_transit.map(|owned| owned.address)))
        });
        let inputs: (Vec<_>, _) = (specs.collect(), own);
        if !self.attachments.is_empty() && !self.needs_repair() && self.inputs == inputs {
            return Ok(());
        }
        let mut attachments = Vec::new();
        let attached = inputs.0.iter().try_for_each(|(ifindex, spec)| {
            let program = build_duplicate_forwarding_filter(spec, &inputs.1);
            attachments.push((*ifindex, self.attach(*ifindex, &program, snapshot)?));
            Ok::<(), String>(())
        });
        if attached.is_ok() {
            (self.attachments, self.inputs) = (attachments, inputs);
        } else {
            self.attachments.extend(attachments);
            self.detach_filters();
        }
        attached
    }

    fn attach(
        &self,
        ifindex: u32,
        program: &[libc::sock_filter],
        snapshot: &NetworkSnapshot,
    ) -> Result<Arc<AttachmentState>, String> {
        if program.len() > libc::BPF_MAXINSNS as usize {
            return Err(
                "there are too many addresses for the tc filter that prevents duplicate packets".to_owned()
            );
        }
        let (program, direction) = (traffic_control::FilterProgram::ClassicBpf(program), Direction::Ingress);
        traffic_control::attach_tc_filter(ifindex, program, direction).map_err(|error| {
            format!(
                "the kernel rejected the tc filter that prevents duplicate packets: {error}; the filter \
                 needs the kernel module cls_bpf"
            )
        })?;
        let interface = snapshot.interface_name(ifindex).to_owned();
        let site = AttachmentSite { interface, ifindex, direction, role: ProgramRole::DuplicateFilter };
        Ok(self.watcher.watch(site, AttachmentKind::ClsactFilter))
    }

    fn needs_repair(&self) -> bool {
        self.attachments.iter().any(|(_, state)| state.needs_repair())
    }

    fn groups_to_route(&self, engine: &Engine, now: BootTime) -> BTreeSet<u32> {
        let is_routed = |group: &u32| self.is_router && !engine.leases().get(*group).may_forward(now);
        self.group_ids.iter().copied().filter(is_routed).collect()
    }

    fn detach_filters(&mut self) {
        for (index, _) in self.attachments.drain(..) {
            // This fails if the interface is gone, in which case the filter is gone too.
            let _ = traffic_control::detach_ingress_filter(index);
        }
    }
}

impl Drop for DuplicateForwardingFilter {
    fn drop(&mut self) {
        self.detach_filters();
    }
}

/// Generates a filter that drops two kinds of packet: packets for the data path's addresses, and
/// replies from backends to clients. Packets for the host's addresses (`own`) always pass.
fn build_duplicate_forwarding_filter(
    filter_spec: &SocketFilterSpec,
    own: &[IpAddr],
) -> Vec<libc::sock_filter> {
    let mut p = ClassicBpfBuilder::default();
    p.ret_if_vlan_tagged(TC_ACTION_PASS);
    p.load(LoadWidth::HalfWord, 12);
    for (ethertype, layout, is) in [
        (ETHERTYPE_IPV4, IPV4_OFFSETS, IpAddr::is_ipv4 as fn(&IpAddr) -> bool),
        (ETHERTYPE_IPV6, IPV6_OFFSETS, IpAddr::is_ipv6),
    ] {
        p.emit_conditional_block(libc::BPF_JEQ, ethertype.into(), true, |p| {
            let of_family = |all: &mut dyn Iterator<Item = IpAddr>| all.filter(is).collect::<Vec<_>>();
            p.ret_if_address_in(layout.destination, &of_family(&mut own.iter().copied()), TC_ACTION_PASS);
            p.ret_if_address_in(
                layout.destination,
                &of_family(&mut filter_spec.destinations()),
                TC_ACTION_DROP,
            );
            let replies: Vec<BackendReplyMatch> =
                filter_spec.backend_replies.iter().filter(|a| is(&a.source)).copied().collect();
            if !replies.is_empty() {
                emit_drop_backend_replies(p, &layout, ethertype == ETHERTYPE_IPV4, &replies);
            }
            p.ret(TC_ACTION_PASS);
        });
    }
    p.ret(TC_ACTION_PASS);
    p.0
}

/// Emits the code that drops backends' replies. `replies` must be sorted, so that entries with the
/// same protocol and ports share one test.
fn emit_drop_backend_replies(
    p: &mut ClassicBpfBuilder,
    layout: &HeaderOffsets,
    v4: bool,
    replies: &[BackendReplyMatch],
) {
    // Multicast is not forwarded, so it passes.
    p.load(LoadWidth::Byte, layout.destination);
    p.skip_if_less(if v4 { 224 } else { 255 }, 1);
    p.ret(TC_ACTION_PASS);
    if v4 {
        // Only a packet's first fragment has ports.
        p.load(LoadWidth::HalfWord, 14 + 6);
        p.skip_unless_any_bit(0x1fff, 1);
        p.ret(TC_ACTION_PASS);
        // Load the length of the IP header into the index register.
        p.push(libc::BPF_LDX | libc::BPF_B | libc::BPF_MSH, 0, 0, 14);
    }
    for alike in
        replies.chunk_by(|a, b| (a.protocol, a.source_port_range) == (b.protocol, b.source_port_range))
    {
        let (protocol, (first, last)) = (alike[0].protocol.number(), alike[0].source_port_range);
        let sources: Vec<IpAddr> = alike.iter().map(|a| a.source).collect();
        p.load(LoadWidth::Byte, layout.protocol);
        p.emit_conditional_block(libc::BPF_JEQ, protocol.into(), true, |p| {
            if v4 {
                p.push(libc::BPF_LD | libc::BPF_H | libc::BPF_IND, 0, 0, 14);
            } else {
                p.load(LoadWidth::HalfWord, 14 + IPV6_HEADER_LEN);
            }
            p.emit_conditional_block(libc::BPF_JGE, first.into(), true, |p| {
                p.emit_conditional_block(libc::BPF_JGT, last.into(), false, |p| {
                    p.ret_if_address_in(layout.source, &sources, TC_ACTION_DROP)
                });
            });
        });
    }
}

#[cfg(test)]
mod tests {
    use super::super::filter::tests::{ipv4_frame, ipv6_frame, run_classic_bpf};
    use super::*;
    use crate::tables::tests::test_forwarding_plan;

    const VIP: [u8; 4] = [192, 0, 2, 100];
    const HOST_ADDRESS: [u8; 4] = [192, 0, 2, 1];
    const BACKEND: [u8; 4] = [10, 0, 0, 11];
    const CLIENT: [u8; 4] = [198, 51, 100, 7];
    const TCP: u8 = 6;

    /// Runs the filter on `frame` with the source port set to `port`.
    fn run_filter(program: &[libc::sock_filter], mut frame: Vec<u8>, ports_at: usize, port: u16) -> u32 {
        frame[ports_at..ports_at + 2].copy_from_slice(&port.to_be_bytes());
        run_classic_bpf(program, &frame, 0, None)
    }

    #[test]
    fn host_stack_filter_drops_only_data_path_traffic() {
        let mut plan = test_forwarding_plan();
        let mut six = plan.services[0].clone();
        six.backends.truncate(1);
        six.backends[0].address = "2001:db8:1::5".parse().unwrap();
        plan.services.push(six);
        let p = build_duplicate_forwarding_filter(
            &SocketFilterSpec::for_plan(&plan),
            &[HOST_ADDRESS.into(), "2001:db8::1".parse().unwrap()],
        );

        assert_eq!(run_filter(&p, ipv4_frame(CLIENT, VIP, TCP), 34, 5000), TC_ACTION_DROP);
        assert_eq!(run_filter(&p, ipv4_frame(CLIENT, [192, 0, 2, 102], TCP), 34, 5000), TC_ACTION_PASS);
        // Of a backend's packets, only replies to clients are dropped. Replies to health checks and
        // the backend's other traffic must pass.
        assert_eq!(run_filter(&p, ipv4_frame(BACKEND, CLIENT, TCP), 34, 80), TC_ACTION_DROP);
        assert_eq!(run_filter(&p, ipv4_frame(BACKEND, HOST_ADDRESS, TCP), 34, 80), TC_ACTION_PASS);
        for (protocol, port) in [(TCP, 8079), (TCP, 8081), (TCP, 45_000), (17, 80), (1, 80)] {
            assert_eq!(
                run_filter(&p, ipv4_frame(BACKEND, CLIENT, protocol), 34, port),
                TC_ACTION_PASS,
                "{protocol} {port}"
            );
        }
        assert_eq!(run_filter(&p, ipv4_frame([10, 0, 0, 13], CLIENT, TCP), 34, 80), TC_ACTION_PASS);
        // The filter must find the ports behind IP options. It must pass non-first fragments, which
        // have no ports.
        let mut long = ipv4_frame(BACKEND, CLIENT, TCP);
        long[14] = 0x46;
        assert_eq!(run_filter(&p, long.clone(), 38, 80), TC_ACTION_DROP);
        long[20] = 0x01;
        assert_eq!(run_filter(&p, long, 38, 80), TC_ACTION_PASS);

        assert_eq!(
            run_filter(&p, ipv6_frame("2001:db8::7", "2001:db8::100", TCP, 0), 54, 5000),
            TC_ACTION_DROP
        );
        assert_eq!(
            run_filter(&p, ipv6_frame("2001:db8:1::5", "2001:db8::7", TCP, 0), 54, 80),
            TC_ACTION_DROP
        );
        assert_eq!(
            run_filter(&p, ipv6_frame("2001:db8:1::5", "2001:db8::1", TCP, 0), 54, 80),
            TC_ACTION_PASS
        );
        assert_eq!(
            run_filter(&p, ipv6_frame("2001:db8:1::5", "2001:db8::7", TCP, 0), 54, 45_000),
            TC_ACTION_PASS
        );
        // ARP always passes.
        let mut arp = vec![0; 60];
        arp[12..14].copy_from_slice(&0x0806_u16.to_be_bytes());
        assert_eq!(run_classic_bpf(&p, &arp, 0, None), TC_ACTION_PASS);
        assert_eq!(run_classic_bpf(&p, &ipv4_frame(CLIENT, VIP, TCP), 0, Some(5)), TC_ACTION_PASS);
    }
}
