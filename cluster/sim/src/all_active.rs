//! Invariant checks for active/active (`all_active`) groups. A balancer may forward only after
//! recent contact with a majority of the nodes. The balancer must also have the flows of every
//! other balancer.

use std::collections::BTreeSet;
use std::time::Duration;

use komainu_proto::domain::{GroupId, NodeId, Role};
use komainu_protocol::flowsync::FlowSyncKey;
use komainu_protocol::gossip::Heartbeat;
use komainu_protocol::lease::all_active::MAX_FLOW_SYNC_WAIT;

use super::flow_sync::flows_of_group;
use super::machine::Machine;
use super::time::{MS, SimTime};
use super::world::World;

/// The timing tolerance of the lease checks. It covers clock drift. It also covers cases where a
/// node reaches a majority but does not renew its lease.
const LEASE_TIMING_TOLERANCE: SimTime = 500 * MS;

impl Machine {
    /// Records contact with a majority when this node reads a heartbeat. The heartbeat was sent at
    /// the simulated time `sent` and read at `t`.
    pub(super) fn record_leader_contact(&mut self, beat: &Heartbeat, sent: SimTime, t: SimTime) {
        if beat.is_leader && beat.leader_contact_deadline.is_some() {
            self.last_quorum_contact_at = self.last_quorum_contact_at.max(sent);
        }
        self.record_leadership(t);
    }

    /// Records the time `t` as the last contact with a majority. This applies only to a leader that
    /// still has a majority.
    fn record_leadership(&mut self, t: SimTime) {
        let clock = self.clock_at_sim_time(t);
        let Some(p) = &self.process else { return };
        if p.raft_core.is_leader() && p.lease_core.lock().leader_status().lease_expires_at() > clock {
            self.last_quorum_contact_at = self.last_quorum_contact_at.max(t);
        }
    }

    /// Returns whether the data path forwards for the group at the simulated time `t`.
    pub(super) fn forwards_for_group(&self, group: GroupId, t: SimTime) -> bool {
        self.halted_since.is_none()
            && self.data_path_leases.get(&group).is_some_and(|l| l.forward_until > self.clock_at_sim_time(t))
    }
}

impl World {
    /// Returns the `all_active` groups in the state that `node` has applied.
    pub(super) fn active_active_groups(&self, node: u64) -> BTreeSet<GroupId> {
        let state = self
            .node_process(node)
            .filter(|_| self.first_group_is_active_active)
            .map(|p| p.raft_core.applied_state());
        let groups = state.iter().flat_map(|s| &s.groups).filter(|g| g.config.all_active);
        groups.map(|g| g.id).collect()
    }

    /// Checks that a node may hold its new lease for an active/active (`all_active`) group.
    /// `before` is true if the node was already forwarding for the group.
    ///
    /// # Errors
    /// The node must not hold this lease.
    pub(super) fn check_all_active_lease(
        &mut self,
        node: u64,
        group: GroupId,
        before: bool,
    ) -> Result<(), String> {
        let t = self.now;
        let machine = self.machine(node);
        if machine.process.is_none() {
            return Ok(());
        }
        machine.record_leadership(t);
        let clock = machine.clock_at_sim_time(t);
        let Some(lease) = machine.data_path_leases.get(&group).copied().filter(|l| l.forward_until > clock)
        else {
            return Ok(());
        };
        // Skip the check after a VM pause that the machine cannot have detected yet. The pause also
        // stopped the machine's clock.
        if machine.has_undetected_pause(t) {
            return Ok(());
        }
        let allowed = (machine.timing.lease_duration + machine.timing.all_active_lease_duration()).as_nanos()
            as SimTime;
        let until = machine.sim_time_at_clock_value(lease.forward_until, t);
        if until > machine.last_quorum_contact_at + allowed + LEASE_TIMING_TOLERANCE {
            let late = Duration::from_nanos(until - machine.last_quorum_contact_at).as_millis();
            return Err(format!(
                "n{node} may forward for group {} for {late} ms after its last contact with a majority",
                group.0
            ));
        }
        if before
            || lease.answer_arp_until > clock
            || t - machine.process_started_at >= MAX_FLOW_SYNC_WAIT.as_nanos() as SimTime
        {
            return Ok(());
        }
        self.check_node_received_peer_flows(node, group)
    }

    /// Checks a node's flow table when the node starts forwarding. The table must contain the
    /// existing flows of the other active balancers. Only flows from before this node's process
    /// started are required.
    fn check_node_received_peer_flows(&self, node: u64, group: GroupId) -> Result<(), String> {
        let Some(flows) = &self.client_flows else { return Ok(()) };
        let machine = &self.machines[&node];
        let Some(p) = &machine.process else { return Ok(()) };
        let lease_core = p.lease_core.lock();
        let is_active =
            |id: u64| lease_core.peer(NodeId(id)).is_some_and(|peer| peer.is_forwarding_active_active);
        for (&id, other) in
            self.machines.iter().filter(|(id, m)| **id != node && m.process.is_some() && is_active(**id))
        {
            let made_there = |name: &FlowSyncKey| {
                flows.flow_origins.get(name).is_some_and(|(by, generation, at)| {
                    (*by, *generation) == (id, other.process_generation) && *at < machine.process_started_at
                })
            };
            let lives = flows_of_group(&other.flow_table, group)
                .filter(|r| made_there(&r.key) && !flows.closed_flows.contains(&r.key));
            for record in lives {
                if machine.flow_table.get(&record.key) != Some(record) {
                    return Err(format!(
                        "n{node} starts forwarding alongside n{id} without that node's flow {record:?}"
                    ));
                }
            }
        }
        Ok(())
    }

    /// Returns whether every member balancer forwards for all `all_active` groups.
    pub fn all_balancers_forward(&self) -> bool {
        let Some(leader) = self.leader() else { return false };
        let groups = self.active_active_groups(leader);
        let Some(state) = self.node_process(leader).map(|p| p.raft_core.applied_state()) else {
            return false;
        };
        let balancers = state.members.iter().filter(|m| m.node.role == Role::Balancer);
        let balancers: Vec<&Machine> = balancers.map(|m| &self.machines[&m.node.id.0]).collect();
        groups.iter().all(|group| balancers.iter().all(|m| m.forwards_for_group(*group, self.now)))
    }
}

#[cfg(test)]
mod tests {
    use komainu_state::timing::Timing;

    use super::*;
    use crate::conditions::NetworkAndDiskConditions;

    const TEST_GROUP_ID: GroupId = GroupId(1);

    /// Forms a cluster of `balancers` nodes that all forward for one group.
    fn form_all_active_cluster(seed: u64, balancers: usize) -> World {
        let mut w = World::new(seed, &vec![Role::Balancer; balancers], Timing::default());
        w.first_group_is_active_active = true;
        (1..=balancers as u64).try_for_each(|id| w.start_node(id)).unwrap();
        let whole = |w: &World| {
            w.leader()
                .and_then(|l| w.node_process(l))
                .is_some_and(|p| p.raft_core.voters().count() == w.machines.len())
        };
        assert!(w.run_until(60_000 * MS, whole).unwrap(), "{balancers} balancers, seed {seed}");
        w.submit_config_change(w.leader().unwrap(), 1).unwrap();
        let forward = |w: &World| w.machines.values().all(|m| m.forwards_for_group(TEST_GROUP_ID, w.now));
        assert!(w.run_until(w.now + 10_000 * MS, forward).unwrap(), "{balancers} balancers, seed {seed}");
        w
    }

    /// Kills the leader without a death notice, and asserts that the other nodes keep forwarding.
    /// Returns the time without a leader.
    fn kill_leader_and_time_election(w: &mut World) -> SimTime {
        let leader = w.leader().unwrap();
        let others: Vec<u64> = w.machines.keys().copied().filter(|id| *id != leader).collect();
        w.kill_node(leader);
        let killed = w.now;
        while w.leader().is_none() {
            w.run_for(MS).unwrap();
            assert!(
                others.iter().all(|id| w.machines[id].forwards_for_group(TEST_GROUP_ID, w.now)),
                "{:?} after the death",
                w.now - killed
            );
            assert!(w.now < killed + 30_000 * MS, "the cluster has no leader");
        }
        w.now - killed
    }

    #[test]
    fn leader_failure_does_not_interrupt_other_active_balancers() {
        for seed in 1..=20 {
            kill_leader_and_time_election(&mut form_all_active_cluster(seed, 4));
        }
    }

    #[test]
    fn active_balancers_stop_without_a_majority() {
        let mut w = form_all_active_cluster(1, 4);
        (2..=4).for_each(|id| w.kill_node(id));
        w.run_for(2_000 * MS).unwrap();
        assert!(
            w.machines[&1].forwards_for_group(TEST_GROUP_ID, w.now),
            "the node keeps forwarding while it waits for an election"
        );
        w.run_for(1_500 * MS).unwrap();
        assert!(!w.machines[&1].forwards_for_group(TEST_GROUP_ID, w.now));
    }

    #[test]
    #[ignore = "benchmark: prints the figures of docs/internals/measurements.md"]
    fn print_heartbeat_and_election_cost_by_cluster_size() {
        for balancers in [2, 4, 8, 16] {
            let mut w = form_all_active_cluster(1, balancers);
            let before = w.heartbeat_stats;
            w.run_for(1_000 * MS).unwrap();
            let (beats, bytes) = (w.heartbeat_stats.0 - before.0, w.heartbeat_stats.1 - before.1);
            let mut leaderless: Vec<SimTime> = (1..=30)
                .filter(|_| balancers > 2)
                .map(|seed| {
                    let mut w = form_all_active_cluster(seed, balancers);
                    // Disk writes take up to 15 ms.
                    w.network_and_disk_conditions =
                        NetworkAndDiskConditions { fsync_duration: 15 * MS, ..w.network_and_disk_conditions };
                    kill_leader_and_time_election(&mut w) / MS
                })
                .collect();
            leaderless.sort_unstable();
            println!(
                "{balancers} balancers: {} heartbeats per second each, of {} bytes; without a leader for {:?} ms (median), {:?} ms at most",
                beats / balancers as u64,
                bytes / beats,
                leaderless.get(leaderless.len() / 2),
                leaderless.last()
            );
        }
    }
}
