//! Simulated client flows, their synchronisation between balancers, and its invariant: a node that
//! starts forwarding has every flow that its predecessor considered acknowledged.
//!
//! This module has its own random number generator, so enabling flows does not otherwise change a
//! run.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use komainu_proto::domain::{BackendId, GroupId, NodeId, Role, ServiceId};

use super::event::{Event, IncomingMessage};
use super::flow_sync::{FlowDatagram, FlowLedger, group_flows, group_of};
use super::machine::Machine;
use super::random::Random;
use super::time::{MS, SimTime};
use super::world::World;
use crate::encryption::{MessageKind, SessionId};
use crate::flowsync::{
    Change, FlowSyncKey, FlowSyncRecord, OutgoingDatagram, ReceivedChanges, SyncStep, Urgency,
};
use crate::ownership::GroupOwnership;

/// Maximum interval between two checks of the leases and flow tables.
const CHECK_INTERVAL: std::time::Duration = std::time::Duration::from_millis(50);
/// Maximum interval between two client actions.
const MAX_CLIENT_INTERVAL: SimTime = 40 * MS;
/// Maximum number of flows per group: more than one batch of a full sync, and few enough for
/// frequent comparison.
const MAX_FLOWS_PER_GROUP: usize = 24;
/// Number of flow table slots in one batch of a full sync.
const DUMP_BATCH_SLOTS: usize = 8;

fn describe_changes(work: &ReceivedChanges) -> String {
    let mut text = format!("receives flows from n{}:", work.peer.0);
    for step in &work.steps {
        match step {
            SyncStep::ApplyChanges(changes) => {
                for change in changes {
                    let (sign, port) = match change {
                        Change::Upsert(record) => ("+", record.key.client.port()),
                        Change::Remove(name) => ("-", name.client.port()),
                        Change::RemoveByBinding(binding) => ("-snat ", binding.snat.port()),
                    };
                    text += &format!(" {sign}{}/{port}", change.service().0);
                }
            }
            SyncStep::RemoveStaleFlows(groups) => {
                text += &format!(
                    ", full sync of groups {:?} complete",
                    groups.iter().map(|g| g.0).collect::<Vec<_>>()
                )
            }
        }
    }
    if !work.stale_groups.is_empty() {
        text += &format!(
            ", ignored for stale groups {:?}",
            work.stale_groups.iter().map(|g| g.0).collect::<Vec<_>>()
        );
    }
    text
}

impl Machine {
    /// Runs one round of flow synchronisation and returns the datagrams to send.
    fn exchange_flows(&mut self, t: SimTime, mut note: impl FnMut(String)) -> Vec<(NodeId, FlowDatagram)> {
        let now = self.clock_at(t);
        let installed = self.installed_index;
        let Some(p) = &mut self.process else { return Vec::new() };
        let Some(flow_sync) = &mut p.flow_sync else { return Vec::new() };
        flow_sync.next_check_at = now.saturating_add(CHECK_INTERVAL);
        let state = p.core.state();
        let active: BTreeSet<GroupId> =
            state.groups.iter().filter(|g| g.config.all_active).map(|g| g.id).collect();
        flow_sync.exchange.set_all_active_groups(active.iter().copied());
        if flow_sync.state_index != Some(state.index) {
            flow_sync.state_index = Some(state.index);
            let balancers = state.members.iter().filter(|m| m.node.role == Role::Balancer);
            flow_sync.exchange.set_peers(balancers.map(|m| m.node.id).collect::<Vec<_>>(), now);
        }
        let mine = self.leases.iter().filter(|(_, lease)| lease.forward_until > now);
        flow_sync.owned_groups =
            mine.map(|(&group, lease)| GroupOwnership { group, epoch: lease.epoch }).collect();
        let owned = &flow_sync.owned_groups;
        flow_sync.exchange.set_owned_groups(owned.clone());
        let owns = |group| owned.iter().any(|o| o.group == group);
        let changes = std::mem::take(&mut self.flows.unsent_changes);
        flow_sync.exchange.set_table_index(installed);
        for change in changes {
            if owns(group_of(change.service())) {
                let soon = matches!(change, Change::Upsert(r) if r.key.client.port() % 2 == 0);
                let urgency = if soon { Urgency::Urgent } else { Urgency::Normal };
                flow_sync.exchange.push_change(change, urgency);
            }
        }
        flow_sync.exchange.set_installed_index(installed);
        while let Some(dump) = flow_sync.exchange.next_dump_request() {
            let (piece, next) = self.flows.dump_batch(dump.start_slot, DUMP_BATCH_SLOTS);
            let piece: Vec<_> = piece
                .filter(|r| dump.groups.contains(&group_of(r.key.service)))
                .map(|r| Change::Upsert(*r))
                .collect();
            flow_sync.exchange.queue_dump_batch(&dump, piece, next);
        }
        let blocked = |theirs: &[GroupOwnership]| {
            theirs.iter().any(|t| owned.iter().any(|o| o.group == t.group && o.epoch < t.epoch))
        };
        while let Some(work) = flow_sync.exchange.poll_received_changes(blocked) {
            note(describe_changes(&work));
            self.flows.apply_changes(&work, group_of, |group| owns(group) && !active.contains(&group));
            flow_sync.exchange.mark_changes_applied(work.peer, now);
        }
        flow_sync.exchange.handle_timeout(now);
        let mut out = Vec::new();
        while let Some(OutgoingDatagram { to, kind, associated_data: context, plaintext: bytes }) =
            flow_sync.exchange.poll_transmit(now)
        {
            if kind == MessageKind::Flows {
                let process = context[context.len() - 16..].try_into().expect("ends with a session");
                flow_sync.peer_sessions.insert(to, SessionId(process));
            }
            flow_sync.sent_datagrams += 1;
            let (session, counter) = (flow_sync.session, flow_sync.sent_datagrams);
            out.push((to, FlowDatagram { kind, associated_data: context, session, counter, bytes }));
        }
        let caught_up = flow_sync.exchange.status(now).into_iter().filter(|p| p.caught_up);
        flow_sync.flow_followers = caught_up.map(|p| p.node).collect();
        let mut lease_core = p.lease_core.lock().expect("no panic");
        lease_core.set_flow_followers(Some(flow_sync.flow_followers.clone()));
        lease_core.set_synced_groups(flow_sync.exchange.synced_groups().collect());
        lease_core.set_flow_sources(Some(flow_sync.exchange.synced_sources().collect()));
        drop(lease_core);
        out
    }
}

impl World {
    /// Starts generating client flows.
    pub fn start_client_flows(&mut self, seed: u64) {
        self.flows = Some(FlowLedger {
            random: Random(seed),
            created_count: 0,
            clients_active: true,
            created_flows: BTreeSet::new(),
            created_at: BTreeMap::new(),
            closed_flows: BTreeSet::new(),
            acknowledged_flows: BTreeMap::new(),
            latest_owners: BTreeMap::new(),
            takeover_counts: (0, 0),
        });
        self.schedule_event(self.now, Event::ClientAction);
    }

    /// Stops the clients from opening and closing flows.
    pub fn stop_client_flows(&mut self) {
        if let Some(flows) = &mut self.flows {
            flows.clients_active = false;
        }
    }

    /// Opens or closes one random client flow.
    pub(super) fn run_client_action(&mut self) -> Result<(), String> {
        let t = self.now;
        let Some(flows) = self.flows.as_mut().filter(|f| f.clients_active) else { return Ok(()) };
        let at = t + flows.random.between(MS, MAX_CLIENT_INTERVAL);
        let nth = flows.random.below(self.last_announcers.len().max(1) as u64) as usize;
        let mut place = self.last_announcers.iter().nth(nth).map(|(group, node)| (*group, *node));
        let active = place.is_some_and(|(group, node)| self.active_groups(node).contains(&group));
        let Some(flows) = &mut self.flows else { return Ok(()) };
        if let Some((group, node)) = place.as_mut().filter(|_| active) {
            // A router may send a client's packets to any balancer that advertises a route.
            let all: Vec<u64> = self
                .machines
                .iter()
                .filter(|(_, m)| m.forwards_for_group(*group, t))
                .map(|(id, _)| *id)
                .collect();
            *node = all.get(flows.random.below(all.len().max(1) as u64) as usize).copied().unwrap_or(*node);
        }
        if let Some((group, node)) = place {
            let machine = self.machines.get_mut(&node).expect("a node of this world");
            let forwards = machine.leases.get(&group).is_some_and(|l| l.forward_until > machine.clock_at(t));
            if forwards && machine.halted_since.is_none() && machine.process.is_some() {
                let there: Vec<FlowSyncRecord> = group_flows(&machine.flows, group).copied().collect();
                if there.len() >= MAX_FLOWS_PER_GROUP || (!there.is_empty() && flows.random.below(3) == 0) {
                    let record = there[flows.random.below(there.len() as u64) as usize];
                    machine.flows.remove(&record.key);
                    machine.flows.unsent_changes.push(record.to_removal());
                    flows.closed_flows.insert(record.key);
                    flows
                        .acknowledged_flows
                        .values_mut()
                        .for_each(|acknowledged| _ = acknowledged.remove(&record.key));
                } else {
                    flows.created_count += 1;
                    let client = SocketAddr::from((
                        [10, 9, (flows.created_count >> 16) as u8, 1],
                        flows.created_count as u16,
                    ));
                    let snat = SocketAddr::from((
                        [10, 8, (flows.created_count >> 16) as u8, 1],
                        flows.created_count as u16,
                    ));
                    let record = FlowSyncRecord {
                        key: FlowSyncKey { service: ServiceId(group.0), port: 0, client },
                        backend: BackendId(flows.random.below(5) as u32),
                        snat: (flows.created_count % 3 > 0 && !active).then_some(snat),
                        flow_state: 2,
                    };
                    flows.created_flows.insert((record.key, record.backend));
                    if active {
                        flows.created_at.insert(record.key, (node, machine.generation, t));
                    }
                    machine.flows.insert(record, 0);
                    machine.flows.unsent_changes.push(Change::Upsert(record));
                }
            }
        }
        self.schedule_event(at, Event::ClientAction);
        Ok(())
    }

    /// Delivers a flow synchronisation datagram to a node.
    pub(super) fn deliver_flows(&mut self, node: u64, sealed: FlowDatagram) {
        let t = self.now;
        let machine = self.machine(node);
        let (id, now) = (machine.identity.id, machine.clock_at(t));
        if let Some(flow_sync) = machine.process.as_mut().and_then(|p| p.flow_sync.as_mut()) {
            flow_sync.receive(id, sealed, now);
        }
    }

    /// Runs a node's flow synchronisation if it is due.
    ///
    /// # Errors
    /// An invariant is violated.
    pub(super) fn exchange_flows(&mut self, node: u64) -> Result<(), String> {
        let t = self.now;
        let machine = self.machine(node);
        let now = machine.clock_at(t);
        let flow_sync = machine.process.as_ref().and_then(|p| p.flow_sync.as_ref());
        let Some(before) = flow_sync.filter(|w| w.is_due(now)).map(|w| w.flow_followers.clone()) else {
            return Ok(());
        };
        let mut notes = Vec::new();
        let out = machine.exchange_flows(t, |line| notes.push(line));
        let after =
            machine.process.as_ref().and_then(|p| p.flow_sync.as_ref()).map(|w| w.flow_followers.clone());
        if let Some(after) = after.filter(|after| *after != before) {
            self.log(node, || format!("has sent all flows to {after:?}"));
        }
        notes.into_iter().for_each(|line| self.log(node, || line));
        for (to, sealed) in out {
            self.send_flow_datagram(node, to.0, sealed);
        }
        self.check_acknowledged_flows(node)
    }

    fn send_flow_datagram(&mut self, from: u64, to: u64, sealed: FlowDatagram) {
        let w = self.conditions;
        let Some(flows) = &mut self.flows else { return };
        let r = &mut flows.random;
        if !self.machines.contains_key(&to)
            || self.cut_links.contains(&(from, to))
            || r.chance_ppm(w.loss_ppm)
        {
            return;
        }
        let copies = if r.chance_ppm(w.duplicate_ppm) { 2 } else { 1 };
        let delays: Vec<SimTime> = (0..copies)
            .map(|_| {
                let longest = if r.chance_ppm(w.late_datagram_ppm) { w.max_late_delay } else { w.delay };
                r.between(longest / 5, longest)
            })
            .collect();
        for delay in delays {
            let arrival = IncomingMessage::Flows(Box::new(sealed.clone()));
            self.schedule_event(self.now + delay, Event::MessageArrived { to, message: arrival });
        }
    }

    /// Checks that each peer that the owner considers in sync has all of the owner's flows.
    fn check_acknowledged_flows(&mut self, node: u64) -> Result<(), String> {
        let t = self.now;
        let active = self.active_groups(node);
        let World { machines, flows: Some(flows), .. } = self else { return Ok(()) };
        let machine = &machines[&node];
        let now = machine.clock_at(t);
        let Some(flow_sync) = machine.process.as_ref().and_then(|p| p.flow_sync.as_ref()) else {
            return Ok(());
        };
        if !machine.flows.unsent_changes.is_empty() {
            return Ok(());
        }
        for peer in flow_sync.exchange.status(now).iter().filter(|p| p.caught_up && p.lag == Some(0)) {
            let Some(session) = flow_sync.peer_sessions.get(&peer.node) else { continue };
            let Some(other) = machines.get(&peer.node.0) else { continue };
            let process = other.process.as_ref().and_then(|p| p.flow_sync.as_ref());
            if process.is_none_or(|w| w.session != *session) {
                continue;
            }
            let acknowledged = flows.acknowledged_flows.entry((peer.node, *session)).or_default();
            for owned in &flow_sync.owned_groups {
                if active.contains(&owned.group) {
                    // The peer must have every flow that started on this node, regardless of what
                    // other nodes send it.
                    let began_here = |name: &FlowSyncKey| {
                        flows
                            .created_at
                            .get(name)
                            .is_some_and(|at| (at.0, at.1) == (node, machine.generation))
                    };
                    let own = group_flows(&machine.flows, owned.group).filter(|r| began_here(&r.key));
                    for record in own.filter(|r| !flows.closed_flows.contains(&r.key)) {
                        if other.flows.get(&record.key) != Some(record) {
                            return Err(format!(
                                "n{} lacks {record:?}, which n{node} considers acknowledged",
                                peer.node.0
                            ));
                        }
                    }
                    continue;
                }
                // Skip the check if another node has taken over or the peer itself forwards,
                // because their flows are newer.
                let clock = other.clock_at(t);
                let newest =
                    flows.latest_owners.get(&owned.group) == Some(&(owned.epoch, machine.identity.id));
                if !newest || other.leases.get(&owned.group).is_some_and(|l| l.forward_until > clock) {
                    continue;
                }
                acknowledged.retain(|name, _| group_of(name.service) != owned.group);
                // Skip closed flows: a flow may close on the previous owner, and the new owner
                // ignores removals from that node.
                let lives = |r: &&FlowSyncRecord| !flows.closed_flows.contains(&r.key);
                for record in group_flows(&machine.flows, owned.group).filter(lives) {
                    if other.flows.get(&record.key) != Some(record) {
                        return Err(format!(
                            "n{node} considers {record:?} acknowledged by n{}, which has {:?}",
                            peer.node.0,
                            other.flows.get(&record.key)
                        ));
                    }
                    acknowledged.insert(record.key, *record);
                }
            }
        }
        Ok(())
    }

    /// Checks that a node that starts answering for a group has every flow that it acknowledged.
    pub(super) fn check_takeover(&mut self, node: u64, group: GroupId) -> Result<(), String> {
        if self.active_groups(node).contains(&group) {
            return Ok(());
        }
        let World { machines, flows: Some(flows), .. } = self else { return Ok(()) };
        let machine = &machines[&node];
        let Some(epoch) = machine.leases.get(&group).map(|lease| lease.epoch) else { return Ok(()) };
        if flows.latest_owners.get(&group).is_some_and(|(newest, _)| *newest > epoch) {
            return Ok(());
        }
        let Some(flow_sync) = machine.process.as_ref().and_then(|p| p.flow_sync.as_ref()) else {
            return Ok(());
        };
        let acknowledged = flows.acknowledged_flows.get(&(machine.identity.id, flow_sync.session));
        let acknowledged =
            acknowledged.into_iter().flatten().filter(|(name, _)| group_of(name.service) == group);
        let mut count = 0;
        for (name, record) in acknowledged {
            if machine.flows.get(name) != Some(record) {
                return Err(format!(
                    "n{node} forwards for group {} without {record:?}, which it acknowledged",
                    group.0
                ));
            }
            count += 1;
        }
        if let Some((name, r)) = group_flows(&machine.flows, group)
            .map(|r| (r.key, r))
            .find(|(name, r)| !flows.created_flows.contains(&(*name, r.backend)))
        {
            return Err(format!("n{node} has {name:?} as {r:?}, which no client created"));
        }
        flows.latest_owners.insert(group, (epoch, machine.identity.id));
        // From now on, the other nodes receive the group's flows from this node.
        flows
            .acknowledged_flows
            .values_mut()
            .for_each(|acknowledged| acknowledged.retain(|name, _| group_of(name.service) != group));
        if count > 0 {
            flows.takeover_counts.0 += 1;
            flows.takeover_counts.1 += count;
        }
        Ok(())
    }

    /// Returns whether every member balancer has exactly the flows of each group's owner.
    pub fn flow_tables_match(&self) -> bool {
        if self.flows.is_none() {
            return true;
        }
        let Some(state) = self.leader().and_then(|l| self.process(l)).map(|p| p.core.state()) else {
            return false;
        };
        let balancers = state.members.iter().filter(|m| m.node.role == Role::Balancer).map(|m| m.node.id.0);
        let balancers: Vec<u64> = balancers.collect();
        // Skip `all_active` groups: if a node died just after creating a flow, only some balancers
        // may have it.
        state.groups.iter().filter(|g| !g.config.all_active).all(|group| {
            let Some(owner) = self.owner(group.id) else { return false };
            let group_flows = |node: &u64| {
                let flows = group_flows(&self.machines[node].flows, group.id);
                flows.map(|r| (r.key, r.backend)).collect::<BTreeSet<_>>()
            };
            let known = group_flows(&owner);
            let followers = self
                .process(owner)
                .and_then(|p| p.flow_sync.as_ref())
                .map(|w| w.flow_followers.as_slice())
                .unwrap_or_default();
            balancers
                .iter()
                .all(|n| *n == owner || (group_flows(n) == known && followers.contains(&NodeId(*n))))
        })
    }

    /// Returns a human-readable summary of each node's flow count per group.
    pub fn describe_flows(&self) -> String {
        let Some(state) = self.leader().and_then(|l| self.process(l)).map(|p| p.core.state()) else {
            return "the cluster has no leader".to_owned();
        };
        let mut text = String::new();
        for group in &state.groups {
            let owner = self.owner(group.id);
            let followers = owner
                .and_then(|o| self.process(o))
                .and_then(|p| p.flow_sync.as_ref())
                .map(|w| &w.flow_followers);
            let counts: Vec<_> =
                self.machines.iter().map(|(id, m)| (*id, group_flows(&m.flows, group.id).count())).collect();
            text += &format!(
                "group {}: owner {owner:?}, followers {followers:?}, flows {counts:?}; ",
                group.id.0
            );
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use komainu_proto::domain::{GroupId, Role};

    use super::super::run_seed;
    use super::super::time::MS;
    use super::super::world::World;
    use crate::timing::Timing;

    const GROUP: GroupId = GroupId(1);
    const ROLES: [Role; 3] = [Role::Balancer, Role::Balancer, Role::Witness];

    /// Forms a cluster in which the standby has the owner's flows. Returns it with the IDs of the
    /// owner and the standby.
    fn cluster_with_synced_flows(seed: u64, roles: &[Role]) -> (World, u64, u64) {
        let mut w = World::new(seed, roles, Timing::default());
        w.start_client_flows(seed);
        (1..=roles.len() as u64).try_for_each(|id| w.start_node(id)).unwrap();
        let whole = |w: &World| {
            w.leader().and_then(|l| w.process(l)).is_some_and(|p| p.core.voters().count() == w.machines.len())
        };
        assert!(w.run_until(10_000 * MS, whole).unwrap(), "seed {seed}");
        w.submit_config_change(w.leader().unwrap(), 1).unwrap();
        w.run_for(3_000 * MS).unwrap();
        w.stop_client_flows();
        w.run_for(300 * MS).unwrap();
        assert!(w.flow_tables_match(), "seed {seed}: {}", w.describe_flows());
        let owner = w.owner(GROUP).unwrap();
        (w, owner, 3 - owner)
    }

    /// Regression test from `make chaos CLUSTERS=pair-safety CASES=kill-owner-in-transition`: an
    /// owner that could not be replaced restarted and resumed its group with an empty flow table. A
    /// quarter of the connections moved to other backends, although the standby had all the flows.
    #[test]
    fn restarted_owner_leaves_its_group_to_the_synced_standby() {
        for seed in 1..=40 {
            // No failover is possible, because the standby alone is not a quorum.
            for roles in [&ROLES[..2], &ROLES] {
                let (mut w, owner, standby) = cluster_with_synced_flows(seed, roles);
                w.verbose = true;
                let dies: Vec<u64> = (1..=roles.len() as u64).filter(|n| *n != standby).collect();
                dies.iter().for_each(|n| w.kill_node(*n));
                w.run_for((20 + 37 * seed) * MS).unwrap();
                dies.iter().try_for_each(|n| w.start_node(*n)).unwrap();
                w.run_for(2_000 * MS).unwrap();
                assert_eq!(
                    w.owner(GROUP),
                    Some(standby),
                    "seed {seed}, {owner} died:\n{}",
                    w.transcript.join("\n")
                );
                assert!(w.flows.as_ref().unwrap().takeover_counts.1 > 0, "seed {seed}");
            }
        }
    }

    /// If no live node has the flows, the restarted owner resumes without them.
    #[test]
    fn restarted_owner_does_not_wait_for_a_dead_standby() {
        for seed in 1..=20 {
            let (mut w, owner, standby) = cluster_with_synced_flows(seed, &ROLES);
            w.kill_node(standby);
            w.run_for(2_000 * MS).unwrap();
            w.kill_node(owner);
            w.start_node(owner).unwrap();
            assert!(
                w.run_until(w.now + 1_000 * MS, |w| w.owner(GROUP) == Some(owner)).unwrap(),
                "seed {seed}"
            );
        }
    }

    #[test]
    fn random_runs_include_takeovers_with_flows() {
        let (mut times, mut flows) = (0, 0);
        for seed in 1..=60 {
            if let Some(seen) = run_seed(seed, false).0.flows {
                (times, flows) = (times + seen.takeover_counts.0, flows + seen.takeover_counts.1);
            }
        }
        assert!(times >= 10 && flows >= 50, "{times} times, {flows} flows");
    }
}
