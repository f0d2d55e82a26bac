//! The simulated machines, their network and the event loop.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::sync::Arc;

use komainu_proto::domain::{Announce, Document, Group, GroupId, NodeId, Role};
use komainu_protocol::consensus::{PendingRequestId, Request};
use komainu_protocol::gossip::Heartbeat;
use komainu_protocol::lease;
use komainu_protocol::store::Store as _;
use komainu_state::timing::Timing;
use komainu_state::{Change, Command, ProposalId};
use raft::eraftpb::MessageType;

use super::check::InvariantChecker;
use super::conditions::NetworkAndDiskConditions;
use super::event::{Event, IncomingMessage, MAX_BACKLOG_DATAGRAMS};
use super::flow_sync::SimulatedClientFlows;
use super::history::Ledger;
use super::machine::{Machine, Process};
use super::random::Random;
use super::service_network::ServiceNetwork;
use super::time::{MS, SimTime};

/// Minimum time between two wake-ups of a node whose deadline is in the past.
const MIN_WAKE_INTERVAL: SimTime = 20_000;

/// The complete state of one simulation run.
pub struct World {
    /// Simulated time in nanoseconds since the start of the run.
    pub now: SimTime,
    /// The source of all randomness in the run.
    pub random: Random,
    /// The machines by node ID.
    pub machines: BTreeMap<u64, Machine>,
    /// The network and disk conditions.
    pub network_and_disk_conditions: NetworkAndDiskConditions,
    /// The cut links, as (source, destination) pairs.
    pub cut_links: BTreeSet<(u64, u64)>,
    /// The nodes that can open no TCP connection on the cluster network.
    pub nodes_without_tcp: BTreeSet<u64>,
    /// The nodes that exchange no datagrams on the cluster network.
    pub nodes_without_udp: BTreeSet<u64>,
    /// The links of the cluster network without TCP and without UDP, as (source, destination) pairs.
    pub links_without_tcp: BTreeSet<(u64, u64)>,
    pub links_without_udp: BTreeSet<(u64, u64)>,
    /// Whether heartbeats are also handled between two locks of the Raft thread.
    pub interleaves_threads: bool,
    /// Whether a node was forced or reverted, so that two quorums can exist in a partition.
    pub has_broken_quorum: bool,
    /// The changes of administrators in a run in which histories can diverge.
    pub ledger: Ledger,
    /// The service network, which is only simulated for two-node clusters.
    pub service_network: ServiceNetwork,
    /// The nodes that an operator has removed from the cluster.
    pub removed_nodes: BTreeSet<u64>,
    /// Raft message types to drop. The simulated network drops the next datagram of each listed
    /// type.
    pub message_types_to_drop: Vec<MessageType>,
    /// The node that last announced each group. Clients send their traffic to it.
    pub last_vip_announcer_by_group: BTreeMap<GroupId, u64>,
    /// The node that answered for each group in each epoch.
    pub(super) owners_by_epoch: BTreeMap<(GroupId, u64), u64>,
    /// The checker that verifies the safety invariants during the run.
    pub invariant_checker: InvariantChecker,
    /// A human-readable log of the run.
    pub transcript: Vec<String>,
    /// The simulated time at which the transcript's timestamps are zero.
    transcript_start: SimTime,
    /// Whether the simulation records its events in the transcript.
    pub verbose: bool,
    /// The configuration changes that clients have requested.
    pub simulated_admin_clients: SimulatedAdminClients,
    /// The simulated client flows, if the run has any.
    pub client_flows: Option<SimulatedClientFlows>,
    /// Whether the first VIP group is active/active (`all_active`).
    pub first_group_is_active_active: bool,
    /// The failover delay of the last VIP group.
    pub failover_delay_ms: Option<u32>,
    /// The number of heartbeats sent, and their total size if they are encoded.
    pub heartbeat_stats: (u64, u64),
    /// The number of datagrams of any kind that the nodes have sent.
    pub datagram_count: u64,
    /// How often a deadline or the heartbeat thread has made a Raft thread run its timers.
    pub raft_timer_run_count: u64,
    /// A checksum of the times and the order of all events so far.
    pub event_digest: u64,
    /// Whether heartbeats are encoded to bytes and decoded again. Encoding takes a third of the run
    /// time and does not affect the result. Large batches of seeds therefore enable it only for
    /// some runs.
    pub encode_heartbeats: bool,
    /// Pending events as (time, sequence number, index into `events`).
    event_queue: BinaryHeap<Reverse<(SimTime, u64, usize)>>,
    scheduled_events: Vec<Option<Event>>,
    /// The indexes in `events` that are free for reuse.
    free_event_slots: Vec<usize>,
    event_sequence_number: u64,
}

/// The configuration changes that clients have requested.
#[derive(Default)]
pub struct SimulatedAdminClients {
    pub(super) pending_requests: BTreeMap<(u64, u64, PendingRequestId), String>,
    request_count: u64,
}

impl World {
    /// Creates a world of stopped nodes that all list each other in their node files.
    pub fn new(seed: u64, roles: &[Role], timing: Timing) -> World {
        let ids: Vec<u64> = (1..=roles.len() as u64).collect();
        let machines =
            ids.iter().zip(roles).map(|(&id, &role)| (id, Machine::new(id, role, &ids, timing))).collect();
        World {
            now: 0,
            random: Random(seed),
            machines,
            network_and_disk_conditions: NetworkAndDiskConditions::HEALTHY,
            cut_links: BTreeSet::new(),
            nodes_without_tcp: BTreeSet::new(),
            nodes_without_udp: BTreeSet::new(),
            links_without_tcp: BTreeSet::new(),
            links_without_udp: BTreeSet::new(),
            interleaves_threads: false,
            has_broken_quorum: false,
            ledger: Ledger::default(),
            service_network: ServiceNetwork::default(),
            removed_nodes: BTreeSet::new(),
            message_types_to_drop: Vec::new(),
            last_vip_announcer_by_group: BTreeMap::new(),
            owners_by_epoch: BTreeMap::new(),
            invariant_checker: InvariantChecker::default(),
            transcript: Vec::new(),
            transcript_start: 0,
            verbose: false,
            simulated_admin_clients: SimulatedAdminClients::default(),
            client_flows: None,
            first_group_is_active_active: false,
            failover_delay_ms: None,
            heartbeat_stats: (0, 0),
            datagram_count: 0,
            raft_timer_run_count: 0,
            event_digest: 0,
            encode_heartbeats: true,
            event_queue: BinaryHeap::new(),
            scheduled_events: Vec::new(),
            free_event_slots: Vec::new(),
            event_sequence_number: 0,
        }
    }

    /// Wakes a node so that it recomputes its deadline, for example after its clock has changed.
    pub fn wake_node(&mut self, node: u64) {
        let t = self.now;
        if self.node_process(node).is_some() {
            self.machine(node).wake_at = Some(t);
            self.schedule_event(t, Event::WakeNode { node });
        }
    }

    /// Clears the transcript and removes all network and disk latency. The order of later events
    /// then depends only on the nodes' timers.
    pub fn clear_transcript_and_remove_latency(&mut self) {
        self.transcript.clear();
        self.transcript_start = self.now;
        self.network_and_disk_conditions =
            NetworkAndDiskConditions { delay: 1, fsync_duration: 1, ..NetworkAndDiskConditions::HEALTHY };
    }

    /// Runs until the simulated time `until`, or until `done` returns true after an event.
    ///
    /// # Errors
    /// Fails if a safety invariant is violated.
    pub fn run_until(
        &mut self,
        until: SimTime,
        mut done: impl FnMut(&World) -> bool,
    ) -> Result<bool, String> {
        while let Some(&Reverse((at, number, event_index))) = self.event_queue.peek() {
            if at > until {
                break;
            }
            self.event_queue.pop();
            let event = self.scheduled_events[event_index].take().expect("the queued event exists");
            self.free_event_slots.push(event_index);
            self.now = at;
            self.event_digest = (self.event_digest ^ at).wrapping_mul(0x100_0000_01b3).wrapping_add(number);
            // Time passing cannot violate the lease invariants, because it only makes leases
            // expire. They are therefore checked only when a lease is set or a clock is changed.
            self.handle_event(event)?;
            self.track_pair_connectivity();
            if done(self) {
                return Ok(true);
            }
        }
        self.now = until;
        Ok(false)
    }

    /// Runs the simulation for `duration` of simulated time.
    ///
    /// # Errors
    /// Fails if a safety invariant is violated.
    pub fn run_for(&mut self, duration: SimTime) -> Result<(), String> {
        self.run_until(self.now + duration, |_| false).map(|_| ())
    }

    /// Returns the node that currently answers for the addresses of a VIP group.
    pub fn group_owner(&self, group: GroupId) -> Option<u64> {
        self.machines.iter().find(|(_, m)| m.valid_lease_epoch(group, self.now).is_some()).map(|(id, _)| *id)
    }

    /// Returns whether client traffic to a group's addresses is currently forwarded.
    pub fn is_group_served(&self, group: GroupId) -> bool {
        self.last_vip_announcer_by_group.get(&group).is_some_and(|node| {
            let m = &self.machines[node];
            m.data_path_leases.get(&group).is_some_and(|l| l.forward_until > m.clock_at_sim_time(self.now))
        })
    }

    /// Returns the node that considers itself the leader. If several nodes do, the one with the
    /// highest term wins.
    pub fn leader(&self) -> Option<u64> {
        let leaders = self.machines.iter().filter_map(|(id, m)| Some((m.process.as_ref()?, *id)));
        leaders
            .filter(|(p, _)| p.raft_core.is_leader())
            .max_by_key(|(p, _)| p.raft_core.term())
            .map(|(_, id)| id)
    }

    /// Returns when all pending disk writes will have completed.
    pub fn disks_idle_at(&self) -> SimTime {
        let last =
            |m: &Machine| m.process.as_ref().and_then(|p| p.pending_writes.back()).map(|(_, done)| *done);
        self.machines.values().filter_map(last).max().unwrap_or(0).max(self.now)
    }

    /// Returns the node's process, if it is running.
    pub fn node_process(&self, node: u64) -> Option<&Process> {
        self.machines[&node].process.as_ref()
    }

    /// Submits a request to a node.
    ///
    /// # Errors
    /// Fails if a safety invariant is violated.
    pub fn submit_request(
        &mut self,
        node: u64,
        request: Request,
    ) -> Result<Option<PendingRequestId>, String> {
        let t = self.now;
        let machine = self.machine(node);
        let now = machine.now(t);
        if machine.paused_until > t {
            return Ok(None);
        }
        let Some(p) = &mut machine.process else { return Ok(None) };
        let ticket = p.raft_core.submit_request(request, now);
        self.process_node_outputs(node)?;
        Ok(Some(ticket))
    }

    /// Submits a uniquely identifiable change to a node: a configuration with `groups` groups.
    ///
    /// # Errors
    /// Fails if a safety invariant is violated.
    pub fn submit_config_change(&mut self, node: u64, groups: u32) -> Result<(), String> {
        let t = self.now;
        self.simulated_admin_clients.request_count += 1;
        let n = self.simulated_admin_clients.request_count;
        let who = format!("client {n}");
        let mut document = test_document(groups, n);
        if let Some(group) = document.groups.first_mut().filter(|_| self.first_group_is_active_active) {
            (group.announce, group.all_active) = (Announce::Route, true);
        }
        if let Some(group) = document.groups.last_mut() {
            group.failover_delay_ms = self.failover_delay_ms;
        }
        let change = Change::Apply { document, if_revision: None, confirm_within_ms: None };
        let id = Some(ProposalId { session: 1, sequence: n });
        let command = Command { id, who: who.clone(), wall_ms: t / MS, change };
        let machine = self.machine(node);
        let generation = machine.process_generation;
        let now = machine.now(t);
        if machine.paused_until > t {
            return Ok(());
        }
        let Some(p) = &mut machine.process else { return Ok(()) };
        let ticket = p.raft_core.submit_request(Request::Command(Box::new(command)), now);
        self.simulated_admin_clients.pending_requests.insert((node, generation, ticket), who);
        self.process_node_outputs(node)
    }

    /// Submits an operator's switchover of a group.
    ///
    /// # Errors
    /// Fails if a safety invariant is violated.
    pub fn switchover(&mut self, node: u64, group: &str, to: Option<u64>) -> Result<(), String> {
        let change = Change::Switchover { group: group.to_owned(), to: to.map(NodeId) };
        let command = Command { id: None, who: "operator".to_owned(), wall_ms: 0, change };
        self.submit_request(node, Request::Command(Box::new(command))).map(|_| ())
    }

    /// Appends a line to the transcript.
    pub fn log(&mut self, node: u64, what: impl FnOnce() -> String) {
        if self.verbose {
            let line = format!(
                "{:>10.3} ms  n{node} {}",
                (self.now - self.transcript_start) as f64 / MS as f64,
                what()
            );
            self.transcript.push(line);
        }
    }

    pub fn machine(&mut self, node: u64) -> &mut Machine {
        self.machines.get_mut(&node).expect("the node exists in the simulation")
    }

    /// Sets whether a node is eligible to own a VIP group, and notifies the node's process.
    ///
    /// # Errors
    /// Fails if a safety invariant is violated.
    pub fn set_node_ownership_eligibility(&mut self, node: u64, is_eligible: bool) -> Result<(), String> {
        self.log(node, || format!("is {}", if is_eligible { "eligible" } else { "ineligible" }));
        self.machine(node).is_eligible_to_own = is_eligible;
        self.report_self_health(node)
    }

    /// Tells a node's process about the state of its links and its gateway.
    pub(super) fn report_self_health(&mut self, node: u64) -> Result<(), String> {
        let machine = &self.machines[&node];
        if let Some(p) = &machine.process {
            p.lease_core.lock().update_local_status(|status| status.health = machine.self_health());
        }
        self.process_node_outputs(node)
    }

    pub(super) fn schedule_event(&mut self, at: SimTime, event: Event) {
        self.event_sequence_number += 1;
        let event_index = self.free_event_slots.pop().unwrap_or_else(|| {
            self.scheduled_events.push(None);
            self.scheduled_events.len() - 1
        });
        self.scheduled_events[event_index] = Some(event);
        self.event_queue.push(Reverse((at.max(self.now), self.event_sequence_number, event_index)));
    }

    pub(super) fn handle_event(&mut self, event: Event) -> Result<(), String> {
        let t = self.now;
        if let Some(until) = self.end_of_raft_stall(&event) {
            self.schedule_event(until, event);
            return Ok(());
        }
        match event {
            Event::MessageArrived { to, message: incoming } => {
                let machine = self.machine(to);
                if machine.process.is_none() {
                    return Ok(());
                }
                if machine.paused_until > t {
                    // On a halted machine, datagrams queue in the network card, which drops new
                    // ones when it is full.
                    let backlog_limit = if machine.halted_since.is_some() {
                        machine.nic_queue_len
                    } else {
                        MAX_BACKLOG_DATAGRAMS
                    };
                    if machine.messages_while_frozen.len() < backlog_limit {
                        machine.messages_while_frozen.push_back(incoming);
                    }
                    return Ok(());
                }
                self.deliver(to, incoming);
                self.process_node_outputs(to)?;
                self.update_vm_pause_detection(to)
            }
            Event::WriteCompleted { node, generation, write_seq: number } => {
                self.handle_write_completed(node, generation, number)
            }
            Event::TablesInstalled { node, generation, log_index: index } => {
                let machine = self.machine(node);
                let now = machine.now(t);
                if machine.paused_until > t && machine.process_generation == generation {
                    let until = machine.paused_until;
                    self.schedule_event(
                        until + 1,
                        Event::TablesInstalled { node, generation, log_index: index },
                    );
                    return Ok(());
                }
                let machine = self.machine(node);
                match &machine.process {
                    Some(p)
                        if machine.process_generation == generation
                            && !machine.forwarding_table_installer_hangs =>
                    {
                        // The index decreases only if another log has replaced the node's own.
                        let newest = p.newest_forwarding_tables_log_index;
                        let installed =
                            [machine.installed_log_index, index].into_iter().filter(|i| *i <= newest).max();
                        machine.installed_log_index = installed.unwrap_or(machine.installed_log_index);
                        p.lease_core
                            .lock()
                            .handle_tables_installed(machine.installed_log_index, now.monotonic);
                        self.process_node_outputs(node)
                    }
                    _ => Ok(()),
                }
            }
            Event::WakeNode { node } => {
                let machine = self.machine(node);
                if machine.wake_at != Some(t) || machine.process.is_none() {
                    return Ok(());
                }
                machine.wake_at = None;
                if machine.paused_until > t {
                    return Ok(());
                }
                self.handle_timeouts(node);
                self.process_node_outputs(node)
            }
            Event::DiskTested { node, generation } => self.finish_disk_test(node, generation),
            Event::ClientAction => self.run_client_action(),
            Event::NetworkProbeStep { node, generation } => self.step_service_network_probe(node, generation),
            Event::LastGoodStateSaved { node, generation } => {
                let machine = self.machine(node);
                let process = machine.process.as_mut().filter(|_| machine.process_generation == generation);
                if let Some(copy) =
                    process.and_then(|p| p.pending_last_good_state.take()).filter(|_| !machine.disk_full)
                {
                    machine.disk.save_last_good_state(copy);
                }
                Ok(())
            }
            Event::RunRaftThread { node } => {
                self.run_raft_timers(node);
                self.run_heartbeat_thread(node)
            }
            Event::RunHeartbeatThread { node } => self.run_heartbeat_thread(node),
            Event::MonitorHandlesDaemonExit { node, dead_process: dead, step: turn } => {
                self.step_monitor_process(node, dead, turn);
                Ok(())
            }
            Event::DiskRecovered { node } => {
                self.machine(node).fsync_duration_override = None;
                Ok(())
            }
            Event::ResumeNode { node } => {
                if self.machine(node).paused_until > t || self.machine(node).process.is_none() {
                    return Ok(());
                }
                self.log(node, || "resumes".to_owned());
                self.machine(node).resume(t);
                self.check_leases()?;
                // A resumed process has both queued datagrams and an expired timer, and may handle
                // either first.
                if self.random.chance_ppm(500_000) {
                    self.handle_timeouts(node);
                    self.process_node_outputs(node)?;
                }
                while let Some(incoming) = self.machine(node).messages_while_frozen.pop_front() {
                    self.deliver(node, incoming);
                    self.process_node_outputs(node)?;
                    self.update_vm_pause_detection(node)?;
                }
                self.handle_timeouts(node);
                self.process_node_outputs(node)
            }
        }
    }

    fn handle_timeouts(&mut self, node: u64) {
        let t = self.now;
        let machine = self.machine(node);
        let now = machine.now(t);
        let Some(p) = &mut machine.process else { return };
        let due = {
            let mut lease_core = p.lease_core.lock();
            if lease_core.next_deadline() <= now.monotonic {
                lease_core.handle_timeout(now.monotonic);
            }
            p.raft_core.next_deadline_with_leases_locked(&lease_core) <= now.monotonic
        };
        if due {
            self.run_raft_timers(node);
        }
    }

    fn deliver(&mut self, to: u64, incoming: IncomingMessage) {
        let t = self.now;
        let machine = self.machine(to);
        let now = machine.now(t);
        if let IncomingMessage::Heartbeat(source, data, sent) = incoming {
            let beat = Arc::new(Heartbeat::decode(&data).expect("the heartbeat decodes"));
            return self.deliver(to, IncomingMessage::DecodedHeartbeat(source, beat, sent));
        }
        if let IncomingMessage::DecodedHeartbeat(_, beat, sent) = &incoming {
            machine.record_heartbeat(beat, t);
            machine.record_leader_contact(beat, *sent, t);
        }
        let Some(p) = &mut machine.process else { return };
        match incoming {
            IncomingMessage::Heartbeat(..) => {}
            IncomingMessage::DecodedHeartbeat(source, beat, _) => {
                self.deliver_heartbeat(to, source, Arc::unwrap_or_clone(beat))
            }
            IncomingMessage::DeathNotice(data) => {
                let notice = lease::DeathNotice::decode(&data).expect("the death notice decodes");
                p.lease_core.lock().handle_death_notice(notice, now.monotonic);
            }
            IncomingMessage::Raft(message) => p.raft_core.handle_message(*message, now),
            IncomingMessage::PeerUnreachable(node) => p.raft_core.handle_peer_unreachable(node, now),
            IncomingMessage::FlowSync(sealed) => self.deliver_flow_sync_datagram(to, *sealed),
        }
    }

    fn handle_write_completed(&mut self, node: u64, generation: u64, number: u64) -> Result<(), String> {
        let t = self.now;
        let machine = self.machine(node);
        if machine.process_generation != generation || machine.process.is_none() {
            return Ok(());
        }
        if machine.paused_until > t {
            let until = machine.paused_until;
            self.schedule_event(until + 1, Event::WriteCompleted { node, generation, write_seq: number });
            return Ok(());
        }
        let now = machine.now(t);
        let Some(p) = &mut machine.process else { return Ok(()) };
        while p.pending_writes.front().is_some_and(|(w, _)| w.seq <= number) {
            let (write, _) = p.pending_writes.pop_front().expect("the queue is not empty");
            machine.disk.write(&write).expect("writing to the in-memory store succeeds");
        }
        p.raft_core.handle_writes_persisted(number, now);
        self.process_node_outputs(node)
    }

    /// Processes all outputs of a node and schedules its next wake-up.
    pub(super) fn process_node_outputs(&mut self, node: u64) -> Result<(), String> {
        self.exchange_flows(node)?;
        loop {
            let Some(p) = &mut self.machine(node).process else { return Ok(()) };
            // Handle the outputs of the lease state machine first. A Raft message may rely on a
            // lease update that must already be in the data path.
            let next = p.lease_core.lock().poll_output();
            if let Some(output) = next {
                self.process_lease_output(node, output)?;
                continue;
            }
            let Some(output) = p.raft_core.poll_output() else { break };
            self.process_raft_output(node, output)?;
        }
        self.run_and_check_hooks(node)?;
        self.log_role_change(node);
        let (t, machine) = (self.now, self.machine(node));
        let Some(p) = &machine.process else { return Ok(()) };
        let mut deadline = p.lease_core.lock().next_deadline();
        if machine.raft_stalled_until <= t {
            deadline = deadline.min(p.raft_core.next_deadline());
        }
        if let Some(flow_sync) = &p.flow_sync {
            deadline = deadline.min(flow_sync.next_deadline());
        }
        let at = machine.sim_time_at_clock_value(deadline, t + MIN_WAKE_INTERVAL);
        if machine.wake_at.is_none_or(|w| at != w) {
            machine.wake_at = Some(at);
            self.schedule_event(at, Event::WakeNode { node });
        }
        Ok(())
    }

    /// Records changes of a node's role, term or voters in the transcript.
    fn log_role_change(&mut self, node: u64) {
        if !self.verbose {
            return;
        }
        let machine = self.machine(node);
        let Some(p) = &mut machine.process else { return };
        let seen = (
            p.raft_core.is_leader(),
            p.raft_core.term(),
            p.raft_core.voters().map(|v| v.to_string()).collect::<Vec<_>>(),
        );
        let before = std::mem::replace(&mut p.last_logged_raft_role, seen.clone());
        if before == seen {
            return;
        }
        let (is_leader, term, voters) = seen;
        self.log(node, || {
            let role = if is_leader { "leads" } else { "follows" };
            format!("{role} in term {term}, voters {}", voters.join(" "))
        });
    }
}

/// Returns a test configuration with `groups` VIP groups. The number `change` is encoded in one VIP
/// of each group, so that each test change is identifiable.
pub fn test_document(groups: u32, change: u64) -> Document {
    let group = |i: u32| Group {
        name: format!("g{i}"),
        vips: vec![
            std::net::IpAddr::from([10, 1, i as u8, 1]),
            std::net::IpAddr::from([10, 2 + i as u8, (change >> 8) as u8, change as u8]),
        ],
        inside_vips: Vec::new(),
        snat: Vec::new(),
        ..Group::default()
    };
    Document { groups: (0..groups).map(group).collect(), services: Vec::new() }
}
