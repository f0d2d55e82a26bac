//! Runs a gain hook and a loss hook for each tenure, and checks that they agree with the leases:
//!
//! - The two hooks alternate.
//! - A node that answers for a group has run the gain hook, and has run it again if another node
//!   answered in between.
//! - A node that knows that the group has left has run the loss hook.
//! - A short gap between two leases runs no hook.

use std::collections::BTreeMap;
use std::time::Duration;

use komainu_proto::domain::GroupId;
use komainu_protocol::lease::{TenureChange, TenureEnd};
use komainu_state::time::Instant;
use komainu_state::timeline::{log_branch_base_ownership_epoch, timeline_of_epoch};

use super::world::World;

/// A gap between two leases that must never run the loss hook.
const SHORT_LEASE_GAP: Duration = Duration::from_millis(900);

/// The hooks that one process has run.
#[derive(Debug, Default)]
pub struct HookHistory {
    /// All hooks, in order.
    pub runs: Vec<TenureChange>,
    /// The groups whose latest hook was the gain hook. Each has the epoch and the time at which the
    /// node last answered for it.
    gained_groups: BTreeMap<GroupId, Option<(u64, Instant)>>,
}

impl World {
    /// Runs the hooks that are due on a node whose outputs have all been executed.
    pub(super) fn run_and_check_hooks(&mut self, node: u64) -> Result<(), String> {
        while let Some(p) = self.node_process(node) {
            // Taking the lock can run an interleaved heartbeat. Its outputs come before its hooks.
            let mut lease_core = p.lease_core.lock();
            let output = lease_core.poll_output();
            let change = if output.is_none() { lease_core.poll_tenure_change() } else { None };
            drop(lease_core);
            match (output, change) {
                (Some(output), _) => self.process_lease_output(node, output)?,
                (None, Some((group, change))) => self.run_hook(node, group, change)?,
                (None, None) => break,
            }
        }
        let World { machines, owners_by_epoch, now, invariant_checker, .. } = self;
        let machine = machines.get_mut(&node).expect("the node exists in the simulation");
        let Some(process) = &machine.process else { return Ok(()) };
        let state = process.raft_core.applied_state();
        // A node without a store does not know whether the leader has kept a group with a failover delay for it.
        let may_be_kept = |group: GroupId| {
            let known = process.raft_core.state_copy().and_then(|copy| copy.group(group));
            known.is_some_and(|known| !known.config.failover_delay().is_zero())
        };
        let has_left = |group: &&GroupId| {
            state.group(**group).and_then(|g| g.owner) != Some(machine.identity.id) && !may_be_kept(**group)
        };
        // A node that enters standalone mode acts on its new state only once that state is on disk.
        let is_state_active = process.lease_core.lock().gossip().raft_id() == process.raft_core.raft_id();
        if let Some(group) = machine.hooks.gained_groups.keys().find(has_left).filter(|_| is_state_active) {
            return Err(format!("n{node} has lost group {} without running the loss hook", group.0));
        }
        let clock = machine.clock_at_sim_time(*now);
        for (&group, lease) in machine.data_path_leases.iter().filter(|(_, l)| l.answer_arp_until > clock) {
            let epoch = lease.ownership_epoch;
            let Some(answered) = machine.hooks.gained_groups.get_mut(&group) else {
                return Err(format!("n{node} answers for group {} without running the gain hook", group.0));
            };
            let before = answered.replace((epoch, clock)).map(|(before, _)| before);
            if before == Some(epoch) {
                continue;
            }
            owners_by_epoch.insert((group, epoch), node);
            // After a change of timeline, every earlier epoch of the new timeline counts.
            let timeline_began = log_branch_base_ownership_epoch(timeline_of_epoch(epoch));
            if let Some(before) = before.filter(|b| *b < epoch).map(|before| before.max(timeline_began))
                && !invariant_checker.has_forgotten_writes
                && owners_by_epoch.range((group, before)..(group, epoch)).any(|(_, owner)| *owner != node)
            {
                return Err(format!("n{node} has regained group {} without running any hook", group.0));
            }
        }
        Ok(())
    }

    fn run_hook(&mut self, node: u64, group: GroupId, change: TenureChange) -> Result<(), String> {
        self.log(node, || match change {
            TenureChange::Began(_) => format!("runs the gain hook of group {}", group.0),
            TenureChange::Ended(end) => format!("runs the loss hook of group {}: {end:?}", group.0),
        });
        let clock = self.machines[&node].clock_at_sim_time(self.now);
        let hooks = &mut self.machine(node).hooks;
        hooks.runs.push(change);
        match (change, hooks.gained_groups.remove(&group)) {
            (TenureChange::Began(_), None) => _ = hooks.gained_groups.insert(group, None),
            (TenureChange::Ended(TenureEnd::Expired), Some(Some((_, at))))
                if clock.duration_since(at) < SHORT_LEASE_GAP =>
            {
                return Err(format!("n{node} runs the loss hook of group {} after a short gap", group.0));
            }
            (TenureChange::Ended(_), Some(_)) => {}
            _ => return Err(format!("the hooks of group {} do not alternate on n{node}", group.0)),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use komainu_proto::domain::Role;
    use komainu_protocol::pair::TwoNodePartitionPolicy;
    use komainu_state::timing::Timing;

    use super::super::faults::form_cluster_with_timing;
    use super::super::time::MS;
    use super::super::timing_change::SLOW_TIMING;
    use super::*;

    const GROUP: GroupId = GroupId(1);
    const PAIR_AND_WITNESS: [Role; 3] = [Role::Balancer, Role::Balancer, Role::Witness];

    fn hooks_of(w: &World, node: u64) -> &[TenureChange] {
        &w.machines[&node].hooks.runs
    }

    #[test]
    fn owner_of_a_pair_runs_no_hook_when_its_standby_stops_or_loses_power() {
        for (seed, timing) in [(1, Timing::default()), (2, Timing::default()), (3, SLOW_TIMING)] {
            let mut w = World::new(seed, &[Role::Balancer; 2], timing);
            w.verbose = true;
            w.configure_pair(TwoNodePartitionPolicy::Availability);
            (1..=2).for_each(|node| w.start_node(node).unwrap());
            w.run_for(20_000 * MS).unwrap();
            w.submit_config_change(w.leader().unwrap(), 1).unwrap();
            w.run_for(8_000 * MS).unwrap();
            let owner = w.group_owner(GROUP).unwrap();
            for loses_power in [false, true] {
                match loses_power {
                    true => w.power_off(3 - owner),
                    false => w.stop_gracefully(3 - owner).unwrap(),
                }
                w.run_for(6_000 * MS).unwrap();
                assert!(w.machines[&owner].is_standalone_mode, "{}", w.transcript.join("\n"));
                w.start_node(3 - owner).unwrap();
                w.run_for(8_000 * MS).unwrap();
            }
            assert_eq!(hooks_of(&w, owner), [TenureChange::Began(1)], "{}", w.transcript.join("\n"));
        }
    }

    #[test]
    fn owner_runs_no_hook_when_the_leader_loses_power() {
        for (seed, timing) in [(1, Timing::default()), (2, Timing::default()), (3, SLOW_TIMING)] {
            let mut w = form_cluster_with_timing(seed, &PAIR_AND_WITNESS, 1, timing).unwrap();
            let leader = w.leader().unwrap();
            let owner = if leader == 1 { 2 } else { 1 };
            w.switchover(leader, "g0", Some(owner)).unwrap();
            assert!(w.run_until(w.now + 3_000 * MS, |w| w.group_owner(GROUP) == Some(owner)).unwrap());
            w.power_off(leader);
            w.run_for(10_000 * MS).unwrap();
            assert_eq!(hooks_of(&w, owner), [TenureChange::Began(1)], "{}", w.transcript.join("\n"));
        }
    }

    #[test]
    fn isolated_owner_runs_the_loss_hook_after_a_second() {
        let mut w = form_cluster_with_timing(1, &PAIR_AND_WITNESS, 1, Timing::default()).unwrap();
        let owner = w.group_owner(GROUP).unwrap();
        w.cut_links.extend((1..=3).flat_map(|other| [(owner, other), (other, owner)]));
        w.run_for(1_000 * MS).unwrap();
        assert_eq!(hooks_of(&w, owner), [TenureChange::Began(1)]);
        w.run_for(150 * MS).unwrap();
        assert_eq!(hooks_of(&w, owner)[1..], [TenureChange::Ended(TenureEnd::Expired)]);
        assert_eq!(hooks_of(&w, 3 - owner), [TenureChange::Began(1)]);
    }
}
