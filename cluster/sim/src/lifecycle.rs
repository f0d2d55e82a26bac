//! The life cycle of simulated processes and machines: starts, kills, power failures, pauses and
//! monitors.

use komainu_proto::domain::{NodeId, Role};
use komainu_protocol::store::Store as _;
use komainu_state::rules::SafetyRule;

use super::event::{DeadProcess, Event, IncomingMessage};
use super::flow_sync::FlowSyncState;
use super::time::{MS, SimTime};
use super::world::World;

/// The times at which a monitor process reports the daemon's exit. Each time is an offset from the
/// first attempt.
const CRASH_NOTIFICATION_SEND_OFFSETS: [SimTime; 4] = [0, MS, 3 * MS, 7 * MS];

impl World {
    /// Starts a node's process.
    pub fn start_node(&mut self, node: u64) -> Result<(), String> {
        let seed = self.random.next_u64();
        let t = self.now;
        self.log(node, || "starts".to_owned());
        self.machine(node).start_process(t, seed);
        if self.client_flows.is_some() {
            let machine = self.machine(node);
            let (id, generation) = (machine.identity.id, machine.process_generation);
            let balances = machine.identity.role == Role::Balancer;
            if let Some(p) = machine.process.as_mut().filter(|_| balances) {
                p.flow_sync = Some(FlowSyncState::new(id, generation));
            }
        }
        self.process_node_outputs(node)
    }

    /// Kills a node's process. A random prefix of its pending writes reaches the disk.
    pub fn kill_node(&mut self, node: u64) {
        let t = self.now;
        let Some(process) = self.machine(node).process.take() else { return };
        self.log(node, || "is killed".to_owned());
        if process.raft_core.bypasses_disk() || process.has_store_failed {
            self.invariant_checker.has_forgotten_writes = true;
            self.invariant_checker.forget_voters_of(NodeId(node));
        }
        let reached = self.random.below(process.pending_writes.len() as u64 + 1) as usize;
        let machine = self.machine(node);
        for (write, _) in process.pending_writes.into_iter().take(reached) {
            machine.disk.write(&write).expect("memory can be written");
        }
        machine.disk.restart();
        machine.paused_until = t;
        machine.resume(t);
        machine.messages_while_frozen.clear();
        self.simulated_admin_clients.pending_requests.retain(|(n, _, _), _| *n != node);
    }

    /// Like [`World::kill_node`], but the monitor process sends the death notice after the delay
    /// `after`.
    pub fn kill_with_death_notice(&mut self, node: u64, after: SimTime) {
        let machine = self.machine(node);
        let (generation, power, death_notice) =
            (machine.process_generation, machine.power_failure_count, machine.death_notice.take());
        self.kill_node(node);
        if let Some(death_notice) = death_notice {
            let dead =
                DeadProcess { process_generation: generation, power_failure_count: power, death_notice };
            self.schedule_event(
                self.now + after,
                Event::MonitorHandlesDaemonExit { node, dead_process: dead, step: 0 },
            );
        }
    }

    /// Stops a node's process after it has handed over its groups and its leadership.
    pub(super) fn stop_gracefully(&mut self, node: u64) -> Result<(), String> {
        self.begin_graceful_stop(node)?;
        let timeout =
            self.machines[&node].timing.min_election_timeout.as_nanos() as SimTime * 2 + 10_000 * MS;
        self.run_until(self.now + timeout, |w| w.has_stepped_down(node))?;
        self.finish_graceful_stop(node)
    }

    pub(super) fn begin_graceful_stop(&mut self, node: u64) -> Result<(), String> {
        if let Some(p) = self.node_process(node) {
            p.lease_core.lock().update_local_status(|status| status.stepping_down = true);
        }
        self.process_node_outputs(node)
    }

    pub(super) fn has_stepped_down(&self, node: u64) -> bool {
        self.node_process(node).is_none_or(|p| p.raft_core.has_stepped_down())
    }

    pub(super) fn finish_graceful_stop(&mut self, node: u64) -> Result<(), String> {
        // The last heartbeats leave while the daemon closes its store.
        self.run_for(MS)?;
        self.kill_with_death_notice(node, 0);
        Ok(())
    }

    pub(super) fn step_monitor_process(&mut self, node: u64, dead: DeadProcess, turn: usize) {
        let t = self.now;
        let machine = self.machine(node);
        if machine.power_failure_count != dead.power_failure_count {
            return;
        }
        if machine.halted_since.is_some() {
            self.schedule_event(
                t + MS,
                Event::MonitorHandlesDaemonExit { node, dead_process: dead, step: turn },
            );
            return;
        }
        if turn == 0 {
            // Do not revoke the leases of a newer process.
            if machine.process_generation == dead.process_generation
                && !SafetyRule::SilenceFirst.is_disabled()
            {
                machine
                    .data_path_leases
                    .values_mut()
                    .for_each(|lease| lease.answer_arp_until = Default::default());
            }
            self.log(node, || "stops answering; its monitor sends the death notice".to_owned());
        }
        let bytes = dead.death_notice.notice.encode();
        for (to, _) in &dead.death_notice.recipients {
            self.send_datagram(node, to.0, IncomingMessage::DeathNotice(bytes.clone()));
        }
        if let Some(next) = CRASH_NOTIFICATION_SEND_OFFSETS.get(turn + 1) {
            let at = t + next - CRASH_NOTIFICATION_SEND_OFFSETS[turn];
            self.schedule_event(
                at,
                Event::MonitorHandlesDaemonExit { node, dead_process: dead, step: turn + 1 },
            );
        }
    }

    /// Cuts the power. This kills the process, clears the data path, discards unsynced writes and
    /// resets the clock.
    pub fn power_off(&mut self, node: u64) {
        self.kill_node(node);
        let (t, offset) = (self.now, self.random.below(5_000 * MS));
        let machine = self.machine(node);
        machine.power_failure_count += 1;
        machine.disk.discard_unsynced_writes();
        machine.data_path_leases.clear();
        machine.flow_table = Default::default();
        machine.booted_at = t;
        machine.clock_value_at_boot = offset;
    }

    /// Freezes a node's process for `duration`. Its clock and data path keep running.
    pub fn freeze_process(&mut self, node: u64, duration: SimTime) {
        let until = self.now + duration;
        self.log(node, || format!("is frozen for {} ms", duration / MS));
        let machine = self.machine(node);
        machine.paused_until = machine.paused_until.max(until);
        self.schedule_event(until, Event::ResumeNode { node });
    }

    /// Halts a whole machine for `duration`, including its clock and data path. Its network card
    /// queues up to `card_queue` datagrams meanwhile.
    pub fn suspend_machine(&mut self, node: u64, duration: SimTime, card_queue: usize) {
        let (t, until) = (self.now, self.now + duration);
        self.log(node, || format!("is halted for {} ms", duration / MS));
        let machine = self.machine(node);
        machine.halted_since.get_or_insert(t);
        machine.nic_queue_len = card_queue;
        machine.paused_until = machine.paused_until.max(until);
        self.schedule_event(until, Event::ResumeNode { node });
    }

    /// Slows a node's disk down for `duration`. During that time, each write takes as long as
    /// `fsync` specifies.
    pub fn slow_down_disk(&mut self, node: u64, fsync: SimTime, duration: SimTime) {
        self.machine(node).fsync_duration_override = Some(fsync);
        self.schedule_event(self.now + duration, Event::DiskRecovered { node });
    }

    /// Resumes a frozen process or a halted machine.
    ///
    /// # Errors
    /// An invariant is violated.
    pub fn resume_node(&mut self, node: u64) -> Result<(), String> {
        let t = self.now;
        let machine = self.machine(node);
        if machine.paused_until > t {
            machine.paused_until = t;
            self.handle_event(Event::ResumeNode { node })?;
        }
        Ok(())
    }
}
