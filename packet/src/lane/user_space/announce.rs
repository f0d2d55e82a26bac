//! Schedules gratuitous ARP and unsolicited neighbour advertisements on each interface, based on
//! the forwarding plan, the daemon's requests and observed address conflicts.

use std::collections::{BTreeMap, HashSet};
use std::net::IpAddr;
use std::time::Duration;

use super::command::EngineThreadSharedState;
use crate::announce::{Announcement, Announcer};
use crate::engine::{AddressConflict, LeasePermission, LeaseRequiredToSend, OwnedAddress};
use crate::lease::LeaseTable;
use crate::plan::MAX_GROUPS;
use crate::port::Port;
use crate::tables::{ForwardingTables, Service};
use crate::time::BootTime;
use crate::wire::ethernet;

/// Minimum interval between two log messages about address conflicts.
const CONFLICT_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The schedules of the ARP/ND announcements on all interfaces, with the addresses to announce.
#[derive(Debug)]
pub struct Announcements {
    /// The network interfaces of this data path.
    interface_ports: &'static [Port],
    schedules: Vec<Announcer>,
    /// The addresses of the active forwarding plan, by VIP group and interface.
    addresses: BTreeMap<u32, Vec<Vec<IpAddr>>>,
    /// Addresses that other hosts use as their gateway.
    gateway_addresses: HashSet<IpAddr>,
    /// The [cells](cell_of) of the VIP groups for which the daemon has requested announcements. A request stays
    /// valid while the plan has no address of its group.
    requested_cells: HashSet<usize>,
    due_announcements: Vec<Announcement>,
    sent_count: u64,
    conflict_logged_at: Option<BootTime>,
}

/// Returns the index under which the daemon requests the announcements of `group`.
fn cell_of(group: u32) -> usize {
    group as usize % MAX_GROUPS
}

impl Announcements {
    /// Creates empty schedules for `ports` with the refresh interval `refresh`.
    pub fn new(ports: &'static [Port], refresh: Duration) -> Announcements {
        Announcements {
            interface_ports: ports,
            schedules: ports.iter().map(|_| Announcer::new(refresh)).collect(),
            addresses: BTreeMap::new(),
            gateway_addresses: HashSet::new(),
            requested_cells: HashSet::new(),
            due_announcements: Vec::new(),
            sent_count: 0,
            conflict_logged_at: None,
        }
    }

    /// Returns the number of announcements sent since start.
    pub fn sent_count(&self) -> u64 {
        self.sent_count
    }

    /// Applies the addresses of a new forwarding plan. If a VIP group has been requested,
    /// its existing addresses keep their schedule. Its new addresses are announced immediately.
    pub fn set_addresses(
        &mut self,
        owned: Vec<OwnedAddress>,
        gateway_addresses: HashSet<IpAddr>,
        now: BootTime,
    ) {
        self.gateway_addresses = gateway_addresses;
        self.reassign_addresses_to_interfaces(owned, now);
    }

    /// Determines again on which interface each address is announced, for example after the
    /// interfaces' own addresses have changed.
    pub fn reassign_addresses_to_interfaces(&mut self, owned: Vec<OwnedAddress>, now: BootTime) {
        let before: BTreeMap<u32, Vec<Vec<IpAddr>>> = std::mem::take(&mut self.addresses);
        for o in owned {
            let lists = self
                .addresses
                .entry(o.vip_group_id)
                .or_insert_with(|| vec![Vec::new(); self.schedules.len()]);
            for port in
                self.interface_ports.iter().filter(|p| o.interface_port.is_none_or(|only| only == **p))
            {
                lists[port.index()].push(o.address);
            }
        }
        for group in before.keys().filter(|group| !self.addresses.contains_key(group)) {
            self.schedules.iter_mut().for_each(|schedule| schedule.stop_group(*group));
        }
        for (group, lists) in &self.addresses {
            if self.requested_cells.contains(&cell_of(*group)) {
                for (schedule, addresses) in self.schedules.iter_mut().zip(lists) {
                    schedule.update_group(*group, addresses.iter().copied(), now);
                }
            }
        }
    }

    /// Starts announcing the addresses of the VIP groups that the daemon has requested.
    pub fn start_announcing_requested_vip_groups(&mut self, shared: &EngineThreadSharedState, now: BootTime) {
        shared.take_announcements(|cell| {
            self.requested_cells.insert(cell);
            for (group, lists) in &self.addresses {
                if cell_of(*group) != cell {
                    continue;
                }
                for (p, schedule) in self.schedules.iter_mut().enumerate() {
                    let left_out = schedule.start_group(*group, lists[p].iter().copied(), now);
                    if left_out > 0 {
                        tracing::warn!(
                            group,
                            addresses = left_out,
                            "failed to announce some addresses of the VIP group: the interface has reached \
                             its limit of announced addresses"
                        );
                    }
                }
            }
        });
    }

    /// Restarts the announcements on `port` because the interface's MAC address has changed. They
    /// follow the same schedule as after a failover.
    pub fn restart_on_interface(&mut self, port: Port, now: BootTime) {
        let started: &HashSet<usize> = &self.requested_cells;
        for (group, lists) in self.addresses.iter().filter(|(group, _)| started.contains(&cell_of(**group))) {
            self.schedules[port.index()].start_group(*group, lists[port.index()].iter().copied(), now);
        }
    }

    /// Repeats the ARP and neighbour announcements of a VIP group, because a host on the network
    /// still sends the group's traffic to another node.
    pub fn announce_again(&mut self, group: u32, now: BootTime) {
        for (schedule, addresses) in
            self.schedules.iter_mut().zip(self.addresses.get(&group).into_iter().flatten())
        {
            for address in addresses {
                schedule.announce_again(*address, now);
            }
        }
    }

    /// Announces the addresses to which backends send their replies again, if a backend has come up. It may have
    /// been cut off during a failover, and would then need about 8 s to find the new owner by itself.
    pub fn repeat_for_returning_backends(
        &mut self,
        before: &ForwardingTables,
        tables: &ForwardingTables,
        now: BootTime,
    ) {
        let has_returning_backend = |service: &&Service| {
            let old = before.service_index(service.id).map(|index| &before.services()[usize::from(index)]);
            let dead = old.iter().flat_map(|old| &old.backends).filter(|backend| !backend.alive);
            let mut in_new_plan = dead.filter_map(|backend| service.backend_index(backend.id));
            service.mode.rewrites_addresses()
                && in_new_plan.any(|index| service.backends[usize::from(index)].alive)
        };
        let groups: HashSet<u32> =
            tables.services().iter().filter(has_returning_backend).map(|s| s.group_id).collect();
        let addresses = tables.vip_group_addresses().filter(|(_, roles)| groups.contains(&roles.group_id));
        for (address, _) in addresses.filter(|(_, roles)| roles.is_snat || roles.is_inside_vip) {
            for schedule in &mut self.schedules {
                schedule.announce_again(address, now);
            }
        }
    }

    /// Announces an address again at once, because its former holder has claimed it.
    pub fn reclaim_address(&mut self, claim: &AddressConflict, now: BootTime) {
        self.schedules[claim.ingress_port.index()].reclaim(claim.address, now);
    }

    /// Announces an address again after another host has claimed it, and logs the conflict.
    pub fn defend_address(&mut self, claim: &AddressConflict, now: BootTime) {
        let again = self.schedules[claim.ingress_port.index()].announce_again(claim.address, now);
        if self.conflict_logged_at.is_none_or(|t| now.since(t) >= CONFLICT_LOG_INTERVAL) {
            self.conflict_logged_at = Some(now);

            tracing::warn!(
                address = %claim.address,
                mac = ethernet::display_mac(claim.mac).to_string(),
                announced_again = again,
                "IP address conflict: another host claims an address of a VIP group that this node owns"
            );
        }
    }

    /// Calls `send` for each announcement that is due. While a group's lease is invalid, the
    /// group's announcements are skipped but stay scheduled. If the lease is regained in the same
    /// epoch, they must resume without a new request from the daemon.
    pub fn send_due(
        &mut self,
        now: BootTime,
        leases: &LeaseTable,
        mac: impl Fn(Port) -> Option<[u8; 6]>,
        mut send: impl FnMut(Port, LeaseRequiredToSend, Vec<u8>),
    ) {
        for &port in self.interface_ports {
            let schedule = &mut self.schedules[port.index()];
            if schedule.next_deadline().is_none_or(|t| t > now) {
                continue;
            }
            let Some(mac) = mac(port) else { continue };
            schedule.collect_due_announcements(now, &mut self.due_announcements);
            for announcement in self.due_announcements.drain(..) {
                let lease_condition = LeaseRequiredToSend {
                    vip_group_id: announcement.vip_group_id,
                    permission: LeasePermission::Respond,
                };
                if lease_condition.is_satisfied(leases, now) {
                    self.sent_count += 1;
                    send(
                        port,
                        lease_condition,
                        announcement.build_frame(mac, self.gateway_addresses.contains(&announcement.address)),
                    );
                }
            }
        }
    }

    /// Returns the time at which [`Announcements::send_due`] should be called next.
    pub fn next_deadline(&self) -> Option<BootTime> {
        self.schedules.iter().filter_map(Announcer::next_deadline).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lease::Lease;
    use nix::sys::eventfd::EventFd;

    fn parse_ip(s: &str) -> IpAddr {
        s.parse().unwrap()
    }

    fn time_at_ms(ms: u64) -> BootTime {
        BootTime(ms * 1_000_000)
    }

    struct AnnouncementFixture {
        announcements: Announcements,
        engine_thread_state: EngineThreadSharedState,
    }

    impl AnnouncementFixture {
        fn new() -> AnnouncementFixture {
            let mut announcements = Announcements::new(
                Port::service_and_inside_ports(1),
                crate::announce::DEFAULT_REFRESH_INTERVAL,
            );
            announcements.set_addresses(
                vec![
                    OwnedAddress {
                        vip_group_id: 7,
                        address: parse_ip("192.0.2.100"),
                        interface_port: Some(Port::SERVICE),
                    },
                    OwnedAddress {
                        vip_group_id: 7,
                        address: parse_ip("10.0.0.100"),
                        interface_port: Some(Port::INSIDE),
                    },
                    OwnedAddress { vip_group_id: 8, address: parse_ip("192.0.2.101"), interface_port: None },
                ],
                HashSet::from([parse_ip("10.0.0.100")]),
                time_at_ms(0),
            );
            AnnouncementFixture {
                announcements,
                engine_thread_state: EngineThreadSharedState::new(
                    EventFd::new().unwrap(),
                    std::sync::Arc::default(),
                ),
            }
        }

        fn set_lease(&self, group: u32, until: BootTime) {
            self.engine_thread_state
                .leases
                .set(group, Lease { ownership_epoch: 1, arp_reply_until: until, forward_until: until });
        }

        fn collect_due_frames(&mut self, now: BootTime) -> Vec<(Port, u32)> {
            let mut out = Vec::new();
            let leases = &self.engine_thread_state.leases;
            self.announcements.send_due(
                now,
                leases,
                |_| Some([2; 6]),
                |port, lease_condition, _| out.push((port, lease_condition.vip_group_id)),
            );
            out
        }
    }

    #[test]
    fn requested_group_is_announced_on_the_ports_of_its_addresses() {
        let mut b = AnnouncementFixture::new();
        b.set_lease(7, time_at_ms(100_000));
        b.set_lease(8, time_at_ms(100_000));
        assert_eq!(b.collect_due_frames(time_at_ms(1)), []);
        b.engine_thread_state.request_announcement(7);
        b.announcements.start_announcing_requested_vip_groups(&b.engine_thread_state, time_at_ms(1));
        // One ARP request and one ARP reply are sent on each interface.
        assert_eq!(
            b.collect_due_frames(time_at_ms(1)),
            [(Port::SERVICE, 7), (Port::SERVICE, 7), (Port::INSIDE, 7), (Port::INSIDE, 7)]
        );
        b.engine_thread_state.request_announcement(8);
        b.announcements.start_announcing_requested_vip_groups(&b.engine_thread_state, time_at_ms(2));
        assert_eq!(b.collect_due_frames(time_at_ms(2)).len(), 4);
    }

    #[test]
    fn announcements_pause_without_a_lease_and_resume_with_it() {
        let mut b = AnnouncementFixture::new();
        b.set_lease(7, time_at_ms(1000));
        b.engine_thread_state.request_announcement(7);
        b.announcements.start_announcing_requested_vip_groups(&b.engine_thread_state, time_at_ms(1));
        assert_eq!(b.collect_due_frames(time_at_ms(1)).len(), 4);
        assert_eq!(b.collect_due_frames(time_at_ms(1500)), []);
        b.set_lease(7, time_at_ms(100_000));
        assert_eq!(b.collect_due_frames(time_at_ms(3000)).len(), 4);
    }

    #[test]
    fn misdirected_traffic_triggers_a_rate_limited_announcement() {
        let mut b = AnnouncementFixture::new();
        b.set_lease(7, time_at_ms(1_000_000));
        b.announcements.announce_again(7, time_at_ms(1));
        assert_eq!(
            b.announcements.next_deadline(),
            None,
            "a group that was never announced must not be scheduled"
        );
        b.engine_thread_state.request_announcement(7);
        b.announcements.start_announcing_requested_vip_groups(&b.engine_thread_state, time_at_ms(1));
        while let Some(next) = b.announcements.next_deadline().filter(|next| *next < time_at_ms(40_000)) {
            b.collect_due_frames(next);
            // In the first seconds after a failover, announcements are already sent at the minimum
            // interval. A request for an extra announcement must therefore have no effect.
            if next < time_at_ms(5_000) {
                b.announcements.announce_again(7, next);
                assert_eq!(
                    b.announcements.next_deadline(),
                    Some(next.plus(crate::announce::MIN_ANNOUNCE_INTERVAL))
                );
            }
        }
        b.announcements.announce_again(7, time_at_ms(45_000));
        assert_eq!(
            b.collect_due_frames(time_at_ms(45_000)).len(),
            4,
            "expected an ARP request and an ARP reply on both ports"
        );
        b.announcements.announce_again(7, time_at_ms(45_100));
        assert_eq!(b.collect_due_frames(time_at_ms(45_100)), []);
    }

    #[test]
    fn mac_change_restarts_announcements_of_requested_groups() {
        let mut b = AnnouncementFixture::new();
        b.set_lease(7, time_at_ms(100_000));
        b.set_lease(8, time_at_ms(100_000));
        b.engine_thread_state.request_announcement(7);
        b.announcements.start_announcing_requested_vip_groups(&b.engine_thread_state, time_at_ms(1));
        while b.announcements.next_deadline().is_some_and(|next| next < time_at_ms(10_000)) {
            let next = b.announcements.next_deadline().unwrap();
            b.collect_due_frames(next);
        }
        assert_eq!(b.collect_due_frames(time_at_ms(10_000)), []);
        b.announcements.restart_on_interface(Port::SERVICE, time_at_ms(10_000));
        assert_eq!(b.collect_due_frames(time_at_ms(10_000)), [(Port::SERVICE, 7), (Port::SERVICE, 7)]);
        assert_eq!(b.collect_due_frames(time_at_ms(11_100)).len(), 2, "the announcement must be repeated");
    }

    /// A group has no address in the plan while a take-over prepares its VIPs.
    #[test]
    fn requested_group_is_announced_whenever_the_plan_gives_it_an_address() {
        let mut b = AnnouncementFixture::new();
        b.set_lease(9, time_at_ms(100_000));
        b.engine_thread_state.request_announcement(9);
        b.announcements.start_announcing_requested_vip_groups(&b.engine_thread_state, time_at_ms(1));
        let vip = || OwnedAddress {
            vip_group_id: 9,
            address: parse_ip("192.0.2.102"),
            interface_port: Some(Port::SERVICE),
        };
        for now in [time_at_ms(3000), time_at_ms(6000)] {
            b.announcements.set_addresses(vec![vip()], HashSet::new(), now);
            assert_eq!(b.collect_due_frames(now), [(Port::SERVICE, 9), (Port::SERVICE, 9)]);
            b.announcements.set_addresses(vec![], HashSet::new(), now);
            assert_eq!(b.announcements.next_deadline(), None);
        }
    }

    #[test]
    fn addresses_removed_from_the_plan_are_not_announced() {
        let mut b = AnnouncementFixture::new();
        b.set_lease(7, time_at_ms(100_000));
        b.engine_thread_state.request_announcement(7);
        b.announcements.start_announcing_requested_vip_groups(&b.engine_thread_state, time_at_ms(1));
        b.announcements.set_addresses(
            vec![OwnedAddress {
                vip_group_id: 7,
                address: parse_ip("192.0.2.100"),
                interface_port: Some(Port::SERVICE),
            }],
            HashSet::new(),
            time_at_ms(2),
        );
        assert!(b.collect_due_frames(time_at_ms(10_000)).iter().all(|(port, _)| *port == Port::SERVICE));
        b.announcements.set_addresses(vec![], HashSet::new(), time_at_ms(10_001));
        assert_eq!(b.announcements.next_deadline(), None);
    }
}
