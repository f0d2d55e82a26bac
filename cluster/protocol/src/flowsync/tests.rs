//! Tests of flow synchronisation in virtual time, on a network that drops, duplicates and reorders
//! datagrams.

use std::collections::{BTreeMap, BTreeSet};

use komainu_proto::domain::{BackendId, GroupId, NodeId, ServiceId};
use komainu_state::encryption::{ENCRYPTION_OVERHEAD, MessageKind, SessionId};
use komainu_state::time::Instant;
use proptest::prelude::*;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::model::SimFlowTable;
use super::*;

const NANOS_PER_MS: u64 = 1_000_000;
const TEST_GROUP_ID: GroupId = GroupId(1);

struct Node {
    id: NodeId,
    encryption_session_id: SessionId,
    flow_sync_state_machine: FlowSyncStateMachine,
    flow_table: SimFlowTable,
    installed_tables_log_index: u64,
    alive: bool,
    /// Whether the node owns the group. An owner adds late flows from the previous owner and
    /// ignores removals.
    is_owner: bool,
    sent_bytes: u64,
}

/// A datagram in flight: destination index, kind, associated data, sender's session and counter,
/// and payload.
type DatagramInFlight = (usize, MessageKind, Vec<u8>, (SessionId, u64), Vec<u8>);

struct FlowSyncSimulation {
    nodes: Vec<Node>,
    /// Datagrams in flight, ordered by arrival time and then by send order.
    datagrams_in_flight: BTreeMap<(u64, u64), DatagramInFlight>,
    now: u64,
    sent_datagram_count: u64,
    rng: StdRng,
    loss_rate: f64,
    jitter: u64,
    duplicate_rate: f64,
    session_count: u8,
    /// Number of SNAT ports per service and backend. A port is reused once its flow is gone.
    snat_port_count: u16,
}

impl FlowSyncSimulation {
    fn new(seed: u64, nodes: u64) -> FlowSyncSimulation {
        let mut world = FlowSyncSimulation {
            nodes: Vec::new(),
            datagrams_in_flight: BTreeMap::new(),
            now: 1000 * NANOS_PER_MS,
            sent_datagram_count: 0,
            rng: StdRng::seed_from_u64(seed),
            loss_rate: 0.0,
            jitter: 0,
            duplicate_rate: 0.0,
            session_count: 0,
            snat_port_count: u16::MAX,
        };
        for id in 1..=nodes {
            world.nodes.push(Node {
                id: NodeId(id),
                encryption_session_id: SessionId([0; 16]),
                flow_sync_state_machine: FlowSyncStateMachine::new(NodeId(id), SessionId([0; 16])),
                flow_table: SimFlowTable::default(),
                installed_tables_log_index: 1,
                alive: false,
                is_owner: false,
                sent_bytes: 0,
            });
            world.start_node(id as usize - 1);
        }
        world
    }

    fn now_instant(&self) -> Instant {
        Instant(self.now)
    }

    /// Starts a new process with an empty flow table.
    fn start_node(&mut self, node: usize) {
        self.session_count += 1;
        let now = self.now_instant();
        let all: Vec<NodeId> = self.nodes.iter().map(|n| n.id).chain([NodeId(1), NodeId(2)]).collect();
        let n = &mut self.nodes[node];
        n.encryption_session_id = SessionId([self.session_count; 16]);
        n.flow_sync_state_machine = FlowSyncStateMachine::new(n.id, n.encryption_session_id);
        n.flow_sync_state_machine.set_peers(all, now);
        n.flow_sync_state_machine.set_outgoing_tables_log_index(1);
        n.flow_table = SimFlowTable::default();
        (n.alive, n.is_owner) = (true, false);
    }

    fn make_owner(&mut self, node: usize, epoch: u64) {
        let node = &mut self.nodes[node];
        node.flow_sync_state_machine
            .set_owned_groups(vec![GroupOwnership { group: TEST_GROUP_ID, ownership_epoch: epoch }]);
        node.is_owner = true;
    }

    /// Makes the node one of the active balancers of an `all_active` group.
    fn join_active_active_group(&mut self, node: usize, epoch: u64) {
        let node = &mut self.nodes[node];
        node.flow_sync_state_machine.set_active_active_groups([TEST_GROUP_ID]);
        node.flow_sync_state_machine
            .set_owned_groups(vec![GroupOwnership { group: TEST_GROUP_ID, ownership_epoch: epoch }]);
    }

    fn add_flow(&mut self, node: usize, n: u16, backend: u32) {
        let mut record = flow_record(n, backend);
        record.snat = record.snat.map(|snat| (snat.ip(), 2000 + n % self.snat_port_count).into());
        let node = &mut self.nodes[node];
        if let Some(other) = record
            .snat_binding()
            .and_then(|b| node.flow_table.key_for_binding(&b))
            .filter(|o| *o != record.key)
        {
            let other = *node.flow_table.get(&other).expect("the binding has a flow");
            node.flow_table.remove(&other.key);
            node.flow_sync_state_machine.push_change(other.to_removal(), SyncUrgency::Normal);
        }
        node.flow_table.insert(record, 0);
        node.flow_sync_state_machine.push_change(Change::Upsert(record), SyncUrgency::Normal);
    }

    fn remove_flow(&mut self, node: usize, n: u16) {
        let node = &mut self.nodes[node];
        if let Some(record) = node.flow_table.get(&flow_key(n)).copied() {
            node.flow_table.remove(&record.key);
            node.flow_sync_state_machine.push_change(record.to_removal(), SyncUrgency::Normal);
        }
    }

    fn run_node_until_idle(&mut self, i: usize) {
        let now = self.now_instant();
        let node = &mut self.nodes[i];
        if !node.alive {
            return;
        }
        node.flow_sync_state_machine.set_installed_tables_log_index(node.installed_tables_log_index);
        node.flow_sync_state_machine.handle_timeout(now);
        while let Some(dump) = node.flow_sync_state_machine.next_dump_request() {
            let (flows, next) = node.flow_table.dump_batch(dump.flow_table_start_slot, 50);
            let flows: Vec<Change> = flows.copied().map(Change::Upsert).collect();
            node.flow_sync_state_machine.queue_dump_batch(&dump, flows, next);
        }
        while let Some(work) = node.flow_sync_state_machine.poll_received_changes(|_| false) {
            assert_ne!(work.full_sync_tag, 0);
            assert!(work.steps_to_apply.iter().all(
                |s| !matches!(s, FlowTableUpdateStep::RemoveStaleFlows(groups) if groups.iter().any(|g| *g != TEST_GROUP_ID))
            ));
            node.flow_table.apply_changes(&work, |_| TEST_GROUP_ID, |_| node.is_owner);
            for change in std::mem::take(&mut node.flow_table.unsent_changes) {
                node.flow_sync_state_machine.push_change(change, SyncUrgency::Normal);
            }
            node.flow_sync_state_machine.mark_changes_applied(work.peer, now);
        }
        let (me, session) = (i, node.encryption_session_id);
        let mut out = Vec::new();
        while let Some(transmit) = node.flow_sync_state_machine.poll_transmit(now) {
            assert!(transmit.plaintext.len() <= MAX_PLAINTEXT_LEN);
            node.sent_bytes += (transmit.plaintext.len() + ENCRYPTION_OVERHEAD + 28) as u64;
            out.push(transmit);
        }
        for transmit in out {
            self.sent_datagram_count += 1;
            let counter = self.sent_datagram_count;
            for copy in 0..2 {
                if (copy == 1 && !self.rng.random_bool(self.duplicate_rate))
                    || self.rng.random_bool(self.loss_rate)
                {
                    continue;
                }
                let at = self.now + NANOS_PER_MS / 5 + self.rng.random_range(0..=self.jitter);
                self.sent_datagram_count += 1;
                let to = transmit.to.0 as usize - 1;
                assert_ne!(to, me);
                let arrival = (
                    to,
                    transmit.kind,
                    transmit.associated_data.clone(),
                    (session, counter),
                    transmit.plaintext.clone(),
                );
                self.datagrams_in_flight.insert((at, self.sent_datagram_count), arrival);
            }
        }
    }

    fn run_for_ms(&mut self, ms: u64) {
        let end = self.now + ms * NANOS_PER_MS;
        loop {
            for i in 0..self.nodes.len() {
                self.run_node_until_idle(i);
            }
            let deadlines = self.nodes.iter().filter(|n| n.alive);
            let deadline =
                deadlines.filter_map(|n| n.flow_sync_state_machine.next_deadline()).map(|at| at.0).min();
            let arrival = self.datagrams_in_flight.keys().next().map(|(at, _)| *at);
            let next = [deadline, arrival].into_iter().flatten().min().unwrap_or(end).max(self.now + 1);
            if next >= end {
                self.now = end;
                return;
            }
            self.now = next;
            while let Some(entry) = self.datagrams_in_flight.first_entry().filter(|e| e.key().0 <= next) {
                let (to, kind, context, sealed, bytes) = entry.remove();
                self.deliver_datagram(to, kind, &context, sealed, &bytes);
            }
        }
    }

    fn deliver_datagram(
        &mut self,
        to: usize,
        kind: MessageKind,
        context: &[u8],
        (session, counter): (SessionId, u64),
        bytes: &[u8],
    ) {
        let now = self.now_instant();
        let node = &mut self.nodes[to];
        if !node.alive {
            return;
        }
        // Comparing the associated data stands in for decryption.
        match kind {
            MessageKind::FlowReport if context == ack_report_associated_data(node.id) => {
                node.flow_sync_state_machine.handle_ack_report(
                    session,
                    counter,
                    AckReport::decode(bytes).unwrap(),
                    now,
                );
            }
            MessageKind::Flows
                if context == flow_datagram_associated_data(node.id, node.encryption_session_id) =>
            {
                node.flow_sync_state_machine.handle_data_datagram(
                    session,
                    DataDatagram::decode(bytes).unwrap(),
                    now,
                );
            }
            _ => {}
        }
    }

    fn peer_status(&self, node: usize, peer: u64) -> PeerStatus {
        let status = self.nodes[node].flow_sync_state_machine.peer_statuses(self.now_instant());
        status.into_iter().find(|s| s.node == NodeId(peer)).unwrap()
    }

    fn tables_match(&self) -> bool {
        all_flows(&self.nodes[0].flow_table) == all_flows(&self.nodes[1].flow_table)
    }
}

fn all_flows(table: &SimFlowTable) -> BTreeSet<(FlowSyncKey, u32, u8)> {
    table.records().map(|r| (r.key, r.backend.0, r.flow_state)).collect()
}

fn flow_key(n: u16) -> FlowSyncKey {
    FlowSyncKey {
        port: 0,
        service: ServiceId(u32::from(n % 3)),
        client: ([198, 51, (n >> 8) as u8, n as u8], 4000 + n).into(),
    }
}

fn flow_record(n: u16, backend: u32) -> FlowSyncRecord {
    FlowSyncRecord {
        key: flow_key(n),
        backend: BackendId(backend),
        snat: (!n.is_multiple_of(4)).then(|| ([192, 0, 2, 101], 2000 + n).into()),
        flow_state: 0x61,
    }
}

#[test]
fn standby_receives_changes_within_milliseconds() {
    let mut w = FlowSyncSimulation::new(1, 2);
    w.make_owner(0, 1);
    for n in 0..5000 {
        w.add_flow(0, n, 1);
    }
    w.run_for_ms(100);
    assert!(w.tables_match() && w.peer_status(0, 2).caught_up);
    assert_eq!(
        (w.peer_status(0, 2).unapplied_change_count, w.peer_status(0, 2).full_sync_count),
        (Some(0), 1)
    );
    w.add_flow(0, 9000, 2);
    w.remove_flow(0, 17);
    assert_eq!(w.peer_status(0, 2).unapplied_change_count, Some(2));
    w.run_for_ms(13);
    assert!(w.tables_match());
    w.run_for_ms(50);
    assert_eq!(w.peer_status(0, 2).unapplied_change_count, Some(0));
}

/// Regression test from the simulator: a peer was removed and added again. It remembered its old
/// stream generation, but the sender restarted with a lower one.
#[test]
fn peer_that_rejoins_gets_a_full_sync() {
    let mut w = FlowSyncSimulation::new(4, 2);
    w.make_owner(0, 1);
    w.nodes[0].flow_sync_state_machine.restart_full_sync();
    w.run_for_ms(100);
    w.add_flow(0, 1, 1);
    w.nodes[0].flow_sync_state_machine.restart_full_sync();
    w.run_for_ms(1500);
    assert!(w.peer_status(0, 2).caught_up && w.peer_status(0, 2).full_sync_count > 1);
    let now = w.now_instant();
    w.nodes[0].flow_sync_state_machine.set_peers([], now);
    w.run_for_ms(100);
    let now = w.now_instant();
    w.nodes[0].flow_sync_state_machine.set_peers([NodeId(2)], now);
    w.add_flow(0, 2, 1);
    w.run_for_ms(3000);
    assert!(w.tables_match() && w.peer_status(0, 2).caught_up);
}

/// Regression test from the simulator: a peer restarted, and its new process received
/// acknowledgements for datagrams from the previous process.
#[test]
fn restarted_owner_ignores_acks_for_its_previous_process() {
    // The bug appears only if the previous process reported recently, so try many restart times.
    for later in 0..50 {
        let mut w = FlowSyncSimulation::new(6, 2);
        w.make_owner(0, 1);
        w.add_flow(0, 1, 1);
        w.run_for_ms(1500 + 20 * later);
        assert!(w.peer_status(0, 2).caught_up);
        w.start_node(0);
        w.make_owner(0, 1);
        w.add_flow(0, 2, 1);
        let mut reported = 0;
        for _ in 0..1500 {
            w.run_for_ms(1);
            if w.peer_status(0, 2).unapplied_change_count == Some(0) {
                assert!(w.tables_match());
                reported += 1;
            }
        }
        assert!(reported > 0);
    }
}

/// Regression test from the simulator: after a handover, the previous owner started a full sync
/// while it was still forwarding. That sync removed flows that the new owner had sent.
#[test]
fn previous_owner_cannot_remove_flows_sent_by_new_owner() {
    let mut w = FlowSyncSimulation::new(5, 3);
    let now = w.now_instant();
    w.nodes.iter_mut().for_each(|n| n.flow_sync_state_machine.set_peers((1..=3).map(NodeId), now));
    w.make_owner(0, 1);
    (0..100).for_each(|n| w.add_flow(0, n, 1));
    w.run_for_ms(1500);
    w.make_owner(1, 2);
    // The first owner does not learn of the new owner.
    let now = w.now_instant();
    w.nodes[0].flow_sync_state_machine.set_peers([NodeId(3)], now);
    w.add_flow(1, 500, 2);
    w.remove_flow(1, 7);
    w.run_for_ms(1500);
    let right = all_flows(&w.nodes[1].flow_table);
    assert_eq!((right.len(), all_flows(&w.nodes[2].flow_table) == right), (100, true));
    w.nodes[0].flow_sync_state_machine.restart_full_sync();
    w.run_for_ms(1500);
    w.remove_flow(0, 8);
    w.run_for_ms(200);
    assert!(w.peer_status(0, 3).caught_up);
    assert_eq!(all_flows(&w.nodes[2].flow_table), right);
}

/// Regression test from the simulator: while a node was forwarding, it deferred flow changes from
/// the previous owner. It applied the changes later, and so removed flows that it had tracked in
/// the meantime.
#[test]
fn previous_owner_cannot_remove_flows_created_by_new_owner() {
    let mut w = FlowSyncSimulation::new(4, 2);
    w.make_owner(0, 2);
    w.add_flow(0, 1, 1);
    w.run_for_ms(500);
    w.make_owner(1, 3);
    w.add_flow(1, 2, 1);
    let both = all_flows(&w.nodes[1].flow_table);
    w.nodes[1].flow_sync_state_machine.set_owned_groups(Vec::new());
    w.nodes[1].is_owner = false;
    // The first node does not know yet that it has lost the group.
    w.nodes[0].flow_sync_state_machine.restart_full_sync();
    w.run_for_ms(500);
    assert_eq!(all_flows(&w.nodes[1].flow_table), both);
}

#[test]
fn standby_accepts_the_flows_of_a_lower_timeline_after_its_own_has_yielded() {
    let mut w = FlowSyncSimulation::new(4, 2);
    w.make_owner(1, komainu_state::timeline::log_branch_base_ownership_epoch(5) + 1);
    w.add_flow(1, 1, 1);
    w.run_for_ms(500);
    w.nodes[1].flow_sync_state_machine.set_owned_groups(Vec::new());
    w.nodes[1].is_owner = false;
    let current = GroupOwnership { group: TEST_GROUP_ID, ownership_epoch: 2 };
    w.nodes.iter_mut().for_each(|n| n.flow_sync_state_machine.forget_epochs_of_abandoned_timelines(current));
    w.make_owner(0, current.ownership_epoch);
    w.add_flow(0, 2, 1);
    w.remove_flow(0, 1);
    w.run_for_ms(500);
    assert!(w.tables_match());
}

/// The previous owner keeps forwarding during its grace period. Replies to the previous owner's
/// flows pass through the new owner.
#[test]
fn new_owner_receives_flows_created_during_grace_period() {
    let mut w = FlowSyncSimulation::new(6, 2);
    w.make_owner(0, 2);
    w.add_flow(0, 1, 1);
    w.run_for_ms(500);
    w.add_flow(0, 2, 1);
    w.make_owner(1, 3);
    w.add_flow(0, 3, 1);
    w.add_flow(1, 4, 1);
    // A removal by the previous owner must not affect the new owner's table.
    w.remove_flow(0, 1);
    w.run_for_ms(100);
    let names: BTreeSet<FlowSyncKey> =
        all_flows(&w.nodes[1].flow_table).into_iter().map(|(name, ..)| name).collect();
    assert_eq!(names, (1..=4).map(flow_key).collect());
}

#[test]
fn idle_sync_sends_almost_no_traffic() {
    let mut w = FlowSyncSimulation::new(2, 2);
    w.make_owner(0, 1);
    w.run_for_ms(1000);
    let before: u64 = w.nodes.iter().map(|n| n.sent_bytes).sum();
    w.run_for_ms(10_000);
    let sent: u64 = w.nodes.iter().map(|n| n.sent_bytes).sum::<u64>() - before;
    // The sync traffic of these 10 s is negligible. Spread over 1,000 untracked flows per second,
    // it would be less than one byte per flow.
    assert!(sent < 3000, "{sent}");
}

/// Returns the bytes needed to synchronise the start and end of one full NAT flow, counting both
/// directions and all headers.
fn bytes_per_nat_flow(v6: bool, flows_per_ms: u16) -> f64 {
    let mut w = FlowSyncSimulation::new(3, 2);
    w.make_owner(0, 1);
    w.run_for_ms(100);
    let record = |n: u16| {
        let mut record =
            FlowSyncRecord { snat: Some(([192, 0, 2, 101], n).into()), ..flow_record(n, u32::from(n % 3)) };
        if v6 {
            record.key.client.set_ip([0x2001, 0xdb8, n, 7, 0x1234, 5, 6, n].into());
            record.snat = Some(([0x2001, 0xdb8, 0, 0, 0, 0, 0, 0x101], n).into());
        }
        record
    };
    let before: u64 = w.nodes.iter().map(|n| n.sent_bytes).sum();
    for ms in 0..9000 {
        for n in (0..flows_per_ms).map(|i| ms * flows_per_ms + i) {
            if ms < 8000 {
                w.nodes[0]
                    .flow_sync_state_machine
                    .push_change(Change::Upsert(record(n)), SyncUrgency::Normal);
            }
            // Each flow lasts one second.
            if let Some(n) = n.checked_sub(1000 * flows_per_ms) {
                w.nodes[0].flow_sync_state_machine.push_change(record(n).to_removal(), SyncUrgency::Normal);
            }
        }
        if ms == 8000 {
            // The standby has all live flows, except for the changes in flight.
            let missing =
                (1000 * usize::from(flows_per_ms)).abs_diff(all_flows(&w.nodes[1].flow_table).len());
            assert!(missing <= 2 * usize::from(flows_per_ms), "{missing}");
        }
        w.run_for_ms(1);
    }
    w.run_for_ms(100);
    assert!(all_flows(&w.nodes[1].flow_table).is_empty());
    let sent = w.nodes.iter().map(|n| n.sent_bytes).sum::<u64>() - before;
    sent as f64 / (8000.0 * f64::from(flows_per_ms))
}

#[test]
fn nat_flow_costs_under_32_bytes_including_acks_and_headers() {
    for (v6, flows_per_ms, most) in [(false, 1, 24.0), (false, 5, 18.0), (true, 1, 32.0), (true, 5, 26.0)] {
        let cost = bytes_per_nat_flow(v6, flows_per_ms);
        println!("IPv{}, {flows_per_ms} flows a millisecond: {cost:.1} bytes", if v6 { 6 } else { 4 });
        assert!(cost < most, "{v6} {flows_per_ms}: {cost}");
    }
}

/// Regression test: when the owner failed, connections from the last 20 ms broke, because the new
/// owner's Maglev tables sent them to another backend.
#[test]
fn urgent_change_skips_the_normal_batching_delay() {
    let mut w = FlowSyncSimulation::new(4, 2);
    w.make_owner(0, 1);
    w.run_for_ms(100);
    let soon = |w: &mut FlowSyncSimulation, n| {
        w.nodes[0]
            .flow_sync_state_machine
            .push_change(Change::Upsert(flow_record(n, 1)), SyncUrgency::Urgent);
        w.run_node_until_idle(0);
    };
    let leaves = |w: &FlowSyncSimulation| {
        w.nodes[0].flow_sync_state_machine.next_deadline().map(|at| at.duration_since(w.now_instant()))
    };
    soon(&mut w, 1);
    assert_eq!(w.peer_status(0, 2).unapplied_change_count, Some(1));
    w.run_node_until_idle(0);
    assert!(leaves(&w) > Some(BATCH_DELAY), "the first change was sent immediately");
    // The next two changes share a datagram.
    soon(&mut w, 2);
    soon(&mut w, 3);
    assert_eq!(leaves(&w), Some(URGENT_BATCH_DELAY));
    w.run_for_ms(2);
    assert_eq!(all_flows(&w.nodes[1].flow_table).len(), 3);
    // A normal change is sent together with the urgent one.
    w.add_flow(0, 4, 1);
    soon(&mut w, 5);
    w.run_for_ms(1);
    assert_eq!(all_flows(&w.nodes[1].flow_table).len(), 5);
}

/// An update may refer to a backend that older forwarding tables do not contain.
#[test]
fn flow_update_is_deferred_until_its_tables_are_installed() {
    let mut w = FlowSyncSimulation::new(4, 2);
    w.make_owner(0, 1);
    w.run_for_ms(100);
    w.nodes[0].flow_sync_state_machine.set_outgoing_tables_log_index(7);
    w.add_flow(0, 1, 1);
    w.run_for_ms(500);
    assert!(all_flows(&w.nodes[1].flow_table).is_empty());
    assert_eq!(w.peer_status(0, 2).unapplied_change_count, Some(1));
    assert!(
        w.nodes[1].flow_sync_state_machine.has_changes_ready_to_apply(7)
            && !w.nodes[1].flow_sync_state_machine.has_changes_ready_to_apply(6)
    );
    w.nodes[1].installed_tables_log_index = 7;
    w.run_for_ms(50);
    assert!(w.tables_match());
    assert_eq!(w.peer_status(0, 2).unapplied_change_count, Some(0));
}

#[test]
fn changes_for_blocked_groups_are_deferred() {
    let mut w = FlowSyncSimulation::new(5, 2);
    w.make_owner(0, 2);
    w.add_flow(0, 1, 1);
    w.run_for_ms(2);
    let now = w.now_instant();
    let exchange = &mut w.nodes[1].flow_sync_state_machine;
    // Whether or not the datagram has arrived yet, no changes are returned while the group is
    // blocked.
    assert_eq!(exchange.poll_received_changes(|owned| owned.iter().all(|o| o.ownership_epoch == 2)), None);
    exchange.handle_timeout(now);
    w.run_for_ms(100);
    assert!(w.tables_match());
}

#[test]
fn restarted_standby_is_in_sync_only_after_full_sync() {
    let mut w = FlowSyncSimulation::new(6, 2);
    w.make_owner(0, 1);
    for n in 0..20_000 {
        w.add_flow(0, n, 1);
    }
    w.run_for_ms(300);
    assert!(w.tables_match());
    w.start_node(1);
    w.run_for_ms(2);
    assert!(!w.peer_status(0, 2).caught_up && w.peer_status(0, 2).unapplied_change_count.is_none());
    w.run_for_ms(300);
    assert!(w.tables_match() && w.peer_status(0, 2).caught_up);
}

#[test]
fn restarted_standby_is_not_caught_up_during_its_handshake() {
    // The handshake is delayed only if the previous process reported recently, so try many restart
    // times.
    for later in 0..50 {
        let mut w = FlowSyncSimulation::new(6, 2);
        w.make_owner(0, 1);
        w.add_flow(0, 1, 1);
        w.run_for_ms(1500 + 20 * later);
        assert!(w.peer_status(0, 2).caught_up);
        w.start_node(1);
        for _ in 0..1500 {
            w.run_for_ms(1);
            assert!(!w.peer_status(0, 2).caught_up || w.tables_match(), "restart {later}");
        }
        assert!(w.peer_status(0, 2).caught_up);
    }
}

#[test]
fn dead_standby_does_not_block_barriers() {
    let mut w = FlowSyncSimulation::new(7, 2);
    w.make_owner(0, 1);
    w.add_flow(0, 1, 1);
    w.run_for_ms(100);
    w.nodes[1].alive = false;
    w.add_flow(0, 2, 1);
    let moment = w.nodes[0].flow_sync_state_machine.create_barrier();
    assert!(!w.nodes[0].flow_sync_state_machine.is_barrier_reached(&moment));
    w.run_for_ms(4000);
    assert!(w.nodes[0].flow_sync_state_machine.is_barrier_reached(&moment));
    assert!(!w.peer_status(0, 2).is_reachable && !w.peer_status(0, 2).caught_up);
    // No changes are queued for the dead standby.
    for n in 0..1000 {
        w.add_flow(0, n, 1);
    }
    assert_eq!(w.peer_status(0, 2).unapplied_change_count, None);
    w.start_node(1);
    w.run_for_ms(1500);
    assert!(w.tables_match());
}

#[test]
fn lagging_peer_gets_a_full_sync() {
    let mut w = FlowSyncSimulation::new(8, 2);
    w.make_owner(0, 1);
    w.run_for_ms(100);
    w.loss_rate = 1.0;
    for round in 0..5u32 {
        for n in 0..30_000 {
            w.add_flow(0, n, round);
        }
    }
    assert_eq!(w.peer_status(0, 2).full_sync_count, 2);
    w.loss_rate = 0.0;
    w.run_for_ms(2000);
    assert!(w.tables_match() && w.peer_status(0, 2).caught_up);
}

#[test]
fn sync_barrier_waits_for_earlier_flow_changes() {
    let mut w = FlowSyncSimulation::new(9, 2);
    w.make_owner(0, 1);
    w.run_for_ms(100);
    w.add_flow(0, 1, 1);
    let moment = w.nodes[0].flow_sync_state_machine.create_barrier();
    assert!(!w.nodes[0].flow_sync_state_machine.is_barrier_reached(&moment));
    w.add_flow(0, 2, 1);
    // One round trip is enough: there is no batching delay.
    w.run_for_ms(3);
    assert!(w.nodes[0].flow_sync_state_machine.is_barrier_reached(&moment));
    assert!(w.nodes[1].flow_table.get(&flow_key(1)).is_some());
}

/// Replays a datagram that was recorded before the sender restarted.
#[test]
fn datagram_replayed_after_restart_is_ignored() {
    let mut w = FlowSyncSimulation::new(10, 2);
    w.make_owner(0, 1);
    w.add_flow(0, 1, 1);
    for _ in 0..20 {
        for i in 0..2 {
            w.run_node_until_idle(i);
        }
        w.run_for_ms(1);
    }
    let old = w.nodes[0].encryption_session_id;
    let mut writer = wire::DatagramWriter::new(
        NodeId(1),
        99,
        0,
        1,
        &[GroupOwnership { group: TEST_GROUP_ID, ownership_epoch: 1 }],
    );
    writer.put_change(&Change::Upsert(flow_record(77, 1)));
    let recorded = writer.finish(true, false);
    w.nodes[0].flow_table = SimFlowTable::default();
    w.start_node(0);
    w.make_owner(0, 2);
    w.run_for_ms(200);
    assert!(w.tables_match());
    let context = flow_datagram_associated_data(NodeId(2), w.nodes[1].encryption_session_id);
    w.deliver_datagram(1, MessageKind::Flows, &context, (old, 1000), &recorded);
    w.run_for_ms(100);
    assert!(w.tables_match());
}

#[test]
fn both_standbys_receive_the_flows_of_the_owner() {
    let mut w = FlowSyncSimulation::new(11, 3);
    let now = w.now_instant();
    for node in &mut w.nodes {
        node.flow_sync_state_machine.set_peers((1..=3).map(NodeId), now);
    }
    w.make_owner(0, 1);
    for n in 0..1000 {
        w.add_flow(0, n, 1);
    }
    w.run_for_ms(200);
    assert!(w.tables_match() && all_flows(&w.nodes[2].flow_table) == all_flows(&w.nodes[0].flow_table));
}

/// In an `all_active` group, every balancer must be able to take over a failed balancer's flows.
/// Each flow must keep its backend.
#[test]
fn all_active_balancers_share_all_flows() {
    let mut w = FlowSyncSimulation::new(7, 4);
    (w.loss_rate, w.jitter, w.duplicate_rate) = (0.1, 3 * NANOS_PER_MS, 0.1);
    let now = w.now_instant();
    for node in &mut w.nodes {
        node.flow_sync_state_machine.set_peers((1..=4).map(NodeId), now);
    }
    // An `all_active` group still has one owner, and the nodes may disagree on its current
    // ownership epoch.
    for (node, epoch) in [(0, 3), (1, 0), (2, 2), (3, 0)] {
        w.join_active_active_group(node, epoch);
    }
    for n in 0..400 {
        w.add_flow(usize::from(n % 4), n, 1);
        w.run_for_ms(1);
    }
    for n in (0..400).step_by(5) {
        w.remove_flow(usize::from(n % 4), n);
    }
    w.run_for_ms(2000);
    let of_all = all_flows(&w.nodes[0].flow_table);
    assert_eq!(of_all.len(), 320);
    for node in &w.nodes {
        assert!(
            all_flows(&node.flow_table) == of_all,
            "node {} has {}",
            node.id.0,
            node.flow_table.records().count()
        );
        assert_eq!(node.flow_sync_state_machine.fully_synced_source_peers().count(), 3);
    }
    // A change of owner does not cause a full sync.
    let restarts = w.peer_status(1, 1).full_sync_count;
    w.join_active_active_group(1, 4);
    w.run_for_ms(100);
    assert_eq!(w.peer_status(1, 1).full_sync_count, restarts);
    // A restarted node receives the flows of every other node.
    w.start_node(2);
    assert_eq!(w.nodes[2].flow_sync_state_machine.fully_synced_source_peers().count(), 0);
    w.join_active_active_group(2, 0);
    w.run_for_ms(2000);
    assert!(all_flows(&w.nodes[2].flow_table) == of_all && all_flows(&w.nodes[3].flow_table) == of_all);
    assert_eq!(w.nodes[2].flow_sync_state_machine.fully_synced_source_peers().count(), 3);
}

#[derive(Clone, Copy, Debug)]
enum SimulationStep {
    AddFlow(u16, u32),
    RemoveFlow(u16),
    RunForMs(u64),
    NetworkConditions(u8),
    RestartStandby,
    RestartOwner,
    Switchover,
}

fn arbitrary_simulation_steps() -> impl Strategy<Value = Vec<SimulationStep>> {
    let op = prop_oneof![
        12 => (0u16..40, 0u32..4).prop_map(|(n, b)| SimulationStep::AddFlow(n, b)),
        8 => (0u16..40).prop_map(SimulationStep::RemoveFlow),
        6 => (1u64..60).prop_map(SimulationStep::RunForMs),
        2 => any::<u8>().prop_map(SimulationStep::NetworkConditions),
        1 => Just(SimulationStep::RestartStandby),
        1 => Just(SimulationStep::RestartOwner),
        1 => Just(SimulationStep::Switchover),
    ];
    prop::collection::vec(op, 1..120)
}

/// Regression test from the property test below: a peer received a late report from a node's
/// previous process and forgot the current flow sync stream. Both nodes then waited for each other.
#[test]
fn sync_recovers_from_late_report_of_previous_process() {
    let mut w = FlowSyncSimulation::new(12, 2);
    w.make_owner(0, 1);
    w.run_for_ms(100);
    let old = w.nodes[0].encryption_session_id;
    let late = AckReport {
        from: NodeId(1),
        receiver_session: Some(w.nodes[1].encryption_session_id),
        full_sync_generation: 0,
        applied_datagram_count: 0,
        received_bitmap: 0,
    };
    w.start_node(0);
    w.make_owner(0, 2);
    for n in 0..500 {
        w.add_flow(0, n, 1);
    }
    w.run_for_ms(150);
    for after in [0, 400] {
        w.run_for_ms(after);
        w.deliver_datagram(
            1,
            MessageKind::FlowReport,
            &ack_report_associated_data(NodeId(2)),
            (old, 5000 + after),
            &late.encode(),
        );
        w.add_flow(0, 900 + after as u16, 1);
        w.run_for_ms(1500);
        assert!(w.tables_match() && w.peer_status(0, 2).caught_up);
        assert_eq!(w.peer_status(0, 2).unapplied_change_count, Some(0));
    }
}

/// A peer may lose its flow sync state without restarting. Its acknowledgements then reveal the
/// loss.
#[test]
fn peer_that_lost_the_stream_gets_a_full_sync() {
    let mut w = FlowSyncSimulation::new(13, 2);
    w.make_owner(0, 1);
    w.add_flow(0, 1, 1);
    w.run_for_ms(100);
    let report = AckReport {
        from: NodeId(2),
        receiver_session: Some(w.nodes[0].encryption_session_id),
        full_sync_generation: 0,
        applied_datagram_count: 0,
        received_bitmap: 0,
    };
    let session = w.nodes[1].encryption_session_id;
    w.deliver_datagram(
        0,
        MessageKind::FlowReport,
        &ack_report_associated_data(NodeId(1)),
        (session, 5000),
        &report.encode(),
    );
    assert_eq!(w.peer_status(0, 2).full_sync_count, 2);
    assert!(!w.peer_status(0, 2).caught_up);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    /// Once the network recovers, the standby's table equals the owner's, despite any loss,
    /// duplication, reordering and restarts. The table never mixes the flows of two processes.
    #[test]
    fn standby_converges_to_the_flow_table_of_the_owner(seed: u64, ops in arbitrary_simulation_steps()) {
        let mut w = FlowSyncSimulation::new(seed, 2);
        w.snat_port_count = 24;
        let (mut owner, mut epoch) = (0, 1);
        w.make_owner(owner, epoch);
        for op in ops {
            match op {
                SimulationStep::AddFlow(n, backend) => w.add_flow(owner, n, backend),
                SimulationStep::RemoveFlow(n) => w.remove_flow(owner, n),
                SimulationStep::RunForMs(ms) => w.run_for_ms(ms),
                SimulationStep::NetworkConditions(kind) => {
                    w.loss_rate = f64::from(kind % 4) * 0.2;
                    w.duplicate_rate = f64::from(kind >> 2 & 1) * 0.3;
                    w.jitter = u64::from(kind >> 3 & 3) * 5 * NANOS_PER_MS;
                }
                SimulationStep::RestartStandby => w.start_node(1 - owner),
                SimulationStep::RestartOwner => {
                    w.start_node(owner);
                    epoch += 1;
                    w.make_owner(owner, epoch);
                }
                SimulationStep::Switchover => {
                    w.nodes[owner].flow_sync_state_machine.set_owned_groups(Vec::new());
                    w.nodes[owner].is_owner = false;
                    owner = 1 - owner;
                    epoch += 1;
                    w.make_owner(owner, epoch);
                }
            }
        }
        (w.loss_rate, w.duplicate_rate, w.jitter) = (0.0, 0.0, 0);
        w.run_for_ms(6000);
        prop_assert!(w.tables_match(), "{:?}\n{:?}", all_flows(&w.nodes[0].flow_table), all_flows(&w.nodes[1].flow_table));
        prop_assert!(w.peer_status(owner, 2 - owner as u64).caught_up);
        prop_assert_eq!(w.peer_status(owner, 2 - owner as u64).unapplied_change_count, Some(0));
    }
}
