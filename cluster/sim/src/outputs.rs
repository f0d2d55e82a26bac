//! Executes the outputs of the Raft and lease state machines: lease updates, disk writes, and
//! messages over a network that drops, delays and duplicates them.

use std::sync::Arc;
use std::time::Duration;

use komainu_proto::domain::{NodeId, Role};
use komainu_protocol::consensus::{Output, RaftTransport};
use komainu_protocol::gossip::Heartbeat;
use komainu_protocol::lease;
use raft::eraftpb::Message;

use super::event::{Event, IncomingMessage};
use super::machine::node_address;
use super::time::{MS, SimTime};
use super::world::World;

impl World {
    /// Executes one output of the lease core, as the heartbeat thread would.
    pub(super) fn process_lease_output(&mut self, node: u64, output: lease::Output) -> Result<(), String> {
        let t = self.now;
        match output {
            lease::Output::SetLease { group, lease } => {
                let machine = self.machine(node);
                let before = machine.valid_lease_epoch(group, t);
                let forwarded = machine.forwards_for_group(group, t);
                machine.data_path_leases.insert(group, lease);
                let after = machine.valid_lease_epoch(group, t);
                if before.is_none() && after.is_some() {
                    self.check_new_owner_has_flows(node, group)?;
                }
                if before != after {
                    match after {
                        Some(epoch) => {
                            self.log(node, || format!("answers for group {} under epoch {epoch}", group.0))
                        }
                        None => self.log(node, || format!("stops answering for group {}", group.0)),
                    }
                }
                if self.first_group_is_active_active && self.active_active_groups(node).contains(&group) {
                    if forwarded != self.machines[&node].forwards_for_group(group, t) {
                        self.log(node, || {
                            format!(
                                "{} forwarding for group {}",
                                if forwarded { "stops" } else { "starts" },
                                group.0
                            )
                        });
                    }
                    self.check_all_active_lease(node, group, forwarded)?;
                }
                self.check_leases()
            }
            lease::Output::AnnounceVips { group } => {
                let machine = self.machine(node);
                if machine.valid_lease_epoch(group, t).is_none() {
                    return Err(format!("node {node} announces group {} without a lease", group.0));
                }
                let assigned = machine
                    .process
                    .as_ref()
                    .and_then(|p| p.raft_core.applied_state().group(group))
                    .map(|g| g.assigned_index);
                // With interleaved threads, the Raft thread can retire the store before this check.
                let has_store = machine.process.as_ref().is_some_and(|p| !p.raft_core.is_store_empty());
                if has_store && assigned.is_none_or(|index| machine.installed_log_index < index) {
                    return Err(format!(
                        "node {node} announces group {} before its tables are installed",
                        group.0
                    ));
                }
                self.log(node, || format!("announces group {}", group.0));
                self.last_vip_announcer_by_group.insert(group, node);
                Ok(())
            }
            lease::Output::SendHeartbeat { to, heartbeat: beat, .. } => {
                let source = node_address(node);
                let arrival = match self.encode_heartbeats {
                    true => IncomingMessage::Heartbeat(source, beat.encode().0, t),
                    false => IncomingMessage::DecodedHeartbeat(
                        source,
                        Arc::new(simulate_encoding_round_trip(*beat)),
                        t,
                    ),
                };
                let len = if let IncomingMessage::Heartbeat(_, data, _) = &arrival { data.len() } else { 0 };
                self.heartbeat_stats = (self.heartbeat_stats.0 + 1, self.heartbeat_stats.1 + len as u64);
                self.send_datagram(node, to.0, arrival);
                Ok(())
            }
            lease::Output::DeathNotice(death_notice) => {
                self.machine(node).death_notice = Some(*death_notice);
                Ok(())
            }
            lease::Output::WakeRaftThread => {
                self.run_raft_timers(node);
                Ok(())
            }
        }
    }

    /// Executes one output of the Raft core, as the Raft thread would.
    pub(super) fn process_raft_output(&mut self, node: u64, output: Output) -> Result<(), String> {
        let t = self.now;
        match output {
            Output::Send { to, transport: RaftTransport::Datagram, message, .. } => {
                self.send_datagram(node, to.0, IncomingMessage::Raft(Box::new(message)));
                Ok(())
            }
            Output::Send {
                to,
                transport: via @ (RaftTransport::Stream | RaftTransport::DatagramAndStream),
                message,
                ..
            } => {
                if via == RaftTransport::DatagramAndStream {
                    self.send_datagram(node, to.0, IncomingMessage::Raft(Box::new(message.clone())));
                }
                self.send_on_stream(node, to.0, message);
                Ok(())
            }
            Output::Persist(write) => {
                let w = self.network_and_disk_conditions;
                let duration = if self.random.chance_ppm(w.slow_fsync_ppm) {
                    w.max_slow_fsync
                } else {
                    w.fsync_duration
                };
                let duration = self.random.between(duration / 10, duration);
                let machine = self.machine(node);
                let duration = machine.fsync_duration_override.unwrap_or(duration);
                let generation = machine.process_generation;
                let number = write.seq;
                let (disk_full, now) = (machine.disk_full, machine.now(t));
                let Some(p) = &mut machine.process else { return Ok(()) };
                p.has_store_failed |= disk_full;
                if p.has_store_failed {
                    p.raft_core.handle_store_failed(now);
                    return Ok(());
                }
                // There is one store thread, so a write starts when the previous one completes.
                let at = p
                    .pending_writes
                    .back()
                    .map_or(t, |(_, done)| *done)
                    .max(t)
                    .max(machine.disk_stalled_until)
                    + duration;
                p.pending_writes.push_back((write, at));
                self.schedule_event(at, Event::WriteCompleted { node, generation, write_seq: number });
                Ok(())
            }
            Output::PrepareSnapshot(snapshot) => {
                if let Some(p) = &mut self.machine(node).process {
                    p.prepared_snapshot = Some((snapshot, t));
                }
                Ok(())
            }
            Output::RequestDone { ticket, result } => {
                self.record_result(node, ticket, result.as_ref().ok());
                let generation = self.machine(node).process_generation;
                if let Some(who) =
                    self.simulated_admin_clients.pending_requests.remove(&(node, generation, ticket))
                {
                    self.log(node, || match &result {
                        Ok(o) => {
                            format!("acknowledges {who} at index {} as revision {}", o.index, o.revision)
                        }
                        Err(e) => format!("fails the request of {who}: {e}"),
                    });
                    if let Ok(outcome) = result {
                        self.invariant_checker.record_acknowledged_change(outcome.revision, who);
                    }
                }
                Ok(())
            }
            Output::ProbeServiceNetwork { enabled: on } => {
                self.set_service_network_probing(node, on);
                Ok(())
            }
            Output::TestDisk => {
                self.start_disk_test(node);
                Ok(())
            }
            Output::SaveLastGoodState(copy) => {
                let fsync = self.network_and_disk_conditions.fsync_duration;
                let machine = self.machine(node);
                let (generation, at) =
                    (machine.process_generation, machine.disk_stalled_until.max(t) + 2 * fsync);
                if let Some(p) = &mut machine.process {
                    p.pending_last_good_state = Some(copy);
                }
                self.schedule_event(at, Event::LastGoodStateSaved { node, generation });
                Ok(())
            }
            Output::StateChanged => {
                let duration = self.random.between(MS / 10, 4 * MS);
                let machine = self.machine(node);
                let (id, generation) = (machine.identity.id, machine.process_generation);
                let Some(p) = &mut machine.process else { return Ok(()) };
                let (cluster, state) = (p.raft_core.cluster_id(), p.raft_core.applied_state().clone());
                let index = state.index;
                let before = std::mem::replace(&mut p.applied_log_index, index);
                if machine.is_standalone_mode && state.solo.is_none() {
                    machine.left_standalone_mode_at = Some(t);
                }
                machine.is_standalone_mode = state.solo.is_some();
                if index != 0
                    && index != p.newest_forwarding_tables_log_index
                    && machine.identity.role == Role::Balancer
                {
                    p.newest_forwarding_tables_log_index = index;
                    self.schedule_event(
                        t + duration,
                        Event::TablesInstalled { node, generation, log_index: index },
                    );
                }
                if self.verbose {
                    let events: Vec<_> = state.events.iter().filter(|e| e.index > before).cloned().collect();
                    for e in events {
                        self.log(node, || format!("applies {}: {} {}", e.index, e.subject, e.data));
                    }
                }
                self.invariant_checker.check_state_agreement(id, cluster, &state)?;
                let machine = &self.machines[&node];
                let Some(p) = &machine.process else { return Ok(()) };
                self.invariant_checker.check_voter_changes(
                    id,
                    &p.raft_core,
                    machine.now(t).monotonic,
                    machine.timing.longest_safe_lease(),
                )
            }
        }
    }

    pub(super) fn send_datagram(&mut self, from: u64, to: u64, arrival: IncomingMessage) {
        self.datagram_count += 1;
        let w = self.network_and_disk_conditions;
        if let IncomingMessage::Raft(message) = &arrival
            && let Some(at) =
                self.message_types_to_drop.iter().position(|kind| *kind == message.get_msg_type())
        {
            self.log(from, || format!("sends {:?} to n{to}, which is lost", message.get_msg_type()));
            self.message_types_to_drop.remove(at);
            return;
        }
        self.send_on_service_network(from, to, &arrival);
        if !self.machines.contains_key(&to)
            || self.cut_links.contains(&(from, to))
            || [from, to].iter().any(|node| self.nodes_without_udp.contains(node))
            || self.links_without_udp.contains(&(from, to))
            || self.random.chance_ppm(w.loss_ppm)
        {
            return;
        }
        let copies = if self.random.chance_ppm(w.duplicate_ppm) { 2 } else { 1 };
        for _ in 0..copies {
            let at = self.now + self.random_network_delay() + self.distance_between(from, to);
            self.schedule_event(at, Event::MessageArrived { to, message: arrival.clone() });
        }
    }

    fn send_on_stream(&mut self, from: u64, to: u64, message: Message) {
        let reachable = self.machines.get(&to).is_some_and(|m| m.process.is_some())
            && [from, to].iter().all(|node| !self.nodes_without_tcp.contains(node))
            && !self.links_without_tcp.contains(&(from, to));
        let at = self.now + self.random_network_delay() + self.distance_between(from, to);
        if !reachable || self.cut_links.contains(&(from, to)) || self.cut_links.contains(&(to, from)) {
            self.schedule_event(
                at + 5 * MS,
                Event::MessageArrived { to: from, message: IncomingMessage::PeerUnreachable(NodeId(to)) },
            );
            return;
        }
        self.schedule_event(
            at,
            Event::MessageArrived { to, message: IncomingMessage::Raft(Box::new(message)) },
        );
    }

    fn distance_between(&self, a: u64, b: u64) -> SimTime {
        [a, b].iter().filter_map(|node| self.machines.get(node)).map(|machine| machine.distance).sum()
    }

    /// Returns a random network delay.
    pub(super) fn random_network_delay(&mut self) -> SimTime {
        let w = self.network_and_disk_conditions;
        let longest = if self.random.chance_ppm(w.late_datagram_ppm) { w.max_late_delay } else { w.delay };
        self.random.between(longest / 5, longest)
    }
}

/// Returns the heartbeat as it would be after encoding and decoding, without the cost of doing so.
fn simulate_encoding_round_trip(mut beat: Heartbeat) -> Heartbeat {
    for (_, left) in &mut beat.held_leases {
        *left = Duration::from_millis(left.as_millis() as u64);
    }
    beat
}
