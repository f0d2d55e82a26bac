//! Simulates faults that leave a balancer running but unable to serve. It also checks the liveness
//! invariant of [`komainu_state::readiness`]. If any balancer can serve a group, the group must soon have a
//! working owner.

use std::collections::BTreeMap;
use std::sync::Arc;

use komainu_proto::domain::{GroupId, Role};
use komainu_state::readiness::{
    GroupReadiness, GroupReadinessTracker, Readiness, ReadinessMeasurement, ReadinessSignal, ServingRole,
};

use super::time::{MS, SimTime};
use super::world::World;

/// The group that the faults affect.
const TEST_GROUP_ID: GroupId = GroupId(1);
/// The interval at which the nodes measure their readiness signals.
const READINESS_MEASURE_INTERVAL: SimTime = 100 * MS;
/// The maximum time that a node needs to notice a change. Each node has its own fixed delay.
const MAX_DETECTION_DELAY: SimTime = 1_000 * MS;
/// How long a node's readiness stays uncertain after its path to the backends breaks or recovers.
/// This models the time that health checks need to reach their `fall` or `rise` threshold.
const READINESS_UNCERTAIN_DURATION: SimTime = 2_000 * MS;
/// The maximum failover time after a fault. By then, the group must be on a balancer that can serve
/// it.
const MAX_FAILOVER_TIME: SimTime = 5_000 * MS;
/// The maximum number of owner changes after a single fault.
const MAX_OWNER_CHANGES: u64 = 2;

/// The simulated network path from one balancer to the backends. It also holds the balancer's
/// resulting readiness.
struct BackendPath {
    /// The signal that fails while the path is broken.
    signal: ReadinessSignal,
    /// The number of further services that fail on every balancer.
    shared_failures: u32,
    readiness_tracker: GroupReadinessTracker,
    detection_delay: SimTime,
    /// The times at which the path broke (`true`) or was repaired (`false`).
    break_and_repair_times: Vec<(SimTime, bool)>,
}

impl BackendPath {
    fn is_broken(&self) -> bool {
        self.break_and_repair_times.last().is_some_and(|(_, is_broken)| *is_broken)
    }

    fn measure_readiness(&self, t: SimTime) -> ReadinessMeasurement {
        match self.break_and_repair_times.iter().rev().find(|(at, _)| at + self.detection_delay <= t) {
            Some((at, _)) if t < at + self.detection_delay + READINESS_UNCERTAIN_DURATION => {
                ReadinessMeasurement::with_uncertain_services(self.signal, 1)
            }
            Some((_, true)) => ReadinessMeasurement::with_failing_services(self.signal, 1),
            _ => ReadinessMeasurement::with_failing_services(self.signal, 0),
        }
    }
}

/// The backend paths of all balancers.
pub(super) struct BackendPaths(BTreeMap<u64, BackendPath>);

impl BackendPaths {
    /// Returns working paths for the balancers that are members and are not leaving.
    pub(super) fn new(w: &mut World) -> BackendPaths {
        let state = w
            .leader()
            .and_then(|leader| w.node_process(leader))
            .map(|p| Arc::clone(p.raft_core.applied_state()));
        let members = state.iter().flat_map(|state| &state.members).filter(|m| m.node.role == Role::Balancer);
        let nodes: Vec<u64> =
            members.map(|m| m.node.id.0).filter(|id| !w.removed_nodes.contains(id)).collect();
        let path = |node| {
            let notice_delay = w.random.below(MAX_DETECTION_DELAY);
            (
                node,
                BackendPath {
                    signal: ReadinessSignal::Backends,
                    shared_failures: 0,
                    readiness_tracker: GroupReadinessTracker::default(),
                    detection_delay: notice_delay,
                    break_and_repair_times: Vec::new(),
                },
            )
        };
        BackendPaths(nodes.into_iter().map(path).collect())
    }

    /// Breaks the paths of the `broken` nodes and repairs all others.
    fn set_broken(&mut self, w: &mut World, broken: &[u64]) {
        w.log(0, || format!("the backends are unreachable from {broken:?}"));
        for (node, path) in self.0.iter_mut().filter(|(node, path)| path.is_broken() != broken.contains(node))
        {
            path.break_and_repair_times.push((w.now, broken.contains(node)));
        }
    }

    /// Runs the simulation while every node reports its readiness. Returns the number of owner
    /// changes.
    fn run_for(&mut self, w: &mut World, duration: SimTime) -> Result<u64, String> {
        let (end, mut owner, mut moves) = (w.now + duration, w.group_owner(TEST_GROUP_ID), 0);
        while w.now < end {
            for (&node, path) in &mut self.0 {
                let Some(process) = w.node_process(node) else { continue };
                let state = process.raft_core.applied_state();
                let shared =
                    ReadinessMeasurement::with_failing_services(ReadinessSignal::Proxy, path.shared_failures);
                let measured = [path.measure_readiness(w.now), shared];
                let group = track_readiness(w, node, TEST_GROUP_ID, &mut path.readiness_tracker, &measured);
                let readiness = Readiness {
                    config_revision: state.revision,
                    unready_groups: BTreeMap::from([(TEST_GROUP_ID, group)]),
                    ..Readiness::default()
                };
                process
                    .lease_core
                    .lock()
                    .update_local_status(|status| status.readiness = Some(Arc::new(readiness)));
                w.process_node_outputs(node)?;
            }
            w.run_for(READINESS_MEASURE_INTERVAL)?;
            let now = w.group_owner(TEST_GROUP_ID).or(owner);
            moves += u64::from(now != owner);
            owner = now;
        }
        Ok(moves)
    }

    /// Cuts a random set of balancers off from the backends. Returns an error description if the
    /// group does not end up on a balancer that can serve it.
    ///
    /// # Errors
    /// A safety invariant is violated.
    pub(super) fn check_random_backend_path_fault(
        &mut self,
        w: &mut World,
    ) -> Result<Option<String>, String> {
        let broken: Vec<u64> = self.0.keys().copied().filter(|_| w.random.chance_ppm(500_000)).collect();
        self.set_broken(w, &broken);
        let moves = self.run_for(w, MAX_FAILOVER_TIME)?;
        let owner = w.group_owner(TEST_GROUP_ID);
        let is_served = owner.is_some_and(|owner| !broken.contains(&owner));
        Ok(if !is_served && broken.len() < self.0.len() {
            Some(format!("the owner is {owner:?}, although only {broken:?} cannot reach the backends"))
        } else {
            (moves > MAX_OWNER_CHANGES).then(|| format!("one fault on {broken:?} caused {moves} moves"))
        })
    }
}

/// Returns the readiness that a running node reports for a group after these measurements.
pub(super) fn track_readiness(
    w: &World,
    node: u64,
    group: GroupId,
    tracker: &mut GroupReadinessTracker,
    measured: &[ReadinessMeasurement],
) -> GroupReadiness {
    let process = w.node_process(node).expect("the node runs");
    let state = process.raft_core.applied_state();
    let owner = state.group(group).and_then(|group| group.owner);
    let is_owner = owner.is_some_and(|owner| owner.0 == node);
    let role = if is_owner { ServingRole::Serving } else { ServingRole::Standby };
    let readiness = tracker.update_readiness(role, measured, w.machines[&node].clock_at_sim_time(w.now));
    let unready_on_owner = owner.map_or(Some(u32::MAX), |owner| {
        let lease_core = process.lease_core.lock();
        Some(lease_core.gossip().readiness_of(owner)?.for_group(group, state.revision)?.unready_services)
    });
    unready_on_owner.and_then(|unready| tracker.readiness_to_replace(unready)).unwrap_or(readiness)
}

#[cfg(test)]
mod tests {
    use komainu_proto::domain::{HealthCheck, NodeId, TrackedCheck};
    use komainu_protocol::consensus::Request;
    use komainu_state::rules::SafetyRule;
    use komainu_state::{Change, Command};

    use super::super::faults::form_cluster;
    use super::*;

    const PAIR_AND_WITNESS: [Role; 3] = [Role::Balancer, Role::Balancer, Role::Witness];
    const SECOND: SimTime = 1000 * MS;

    /// Returns a pair with a witness, its backend paths and its owner.
    fn form_pair_with_witness(seed: u64) -> (World, BackendPaths, u64) {
        let mut w = form_cluster(seed, &PAIR_AND_WITNESS, 1).unwrap();
        let mut paths = BackendPaths::new(&mut w);
        paths.run_for(&mut w, SECOND).unwrap();
        let owner = w.group_owner(TEST_GROUP_ID).unwrap();
        (w, paths, owner)
    }

    fn collect_violations(roles: &[Role]) -> Vec<String> {
        let run = |seed| {
            let mut w = form_cluster(seed, roles, 1).unwrap();
            BackendPaths::new(&mut w).check_random_backend_path_fault(&mut w).unwrap()
        };
        (0..16).filter_map(run).collect()
    }

    #[test]
    fn balancer_that_can_serve_gets_the_group_unless_the_rule_is_disabled() {
        for roles in [&PAIR_AND_WITNESS[..], &[Role::Balancer; 2], &[Role::Balancer; 3]] {
            assert_eq!(collect_violations(roles), [""; 0], "{roles:?}");
            assert_ne!(
                SafetyRule::ReadyOwner.run_while_disabled(|| collect_violations(roles)),
                [""; 0],
                "{roles:?}"
            );
        }
    }

    #[test]
    fn backend_that_flaps_for_all_nodes_causes_no_failover() {
        for seed in 0..5 {
            let (mut w, mut paths, _) = form_pair_with_witness(seed);
            for broken in [&[1, 2][..], &[]].into_iter().cycle().take(12) {
                paths.set_broken(&mut w, broken);
                let lasts = SECOND / 2 + w.random.below(6 * SECOND);
                assert_eq!(paths.run_for(&mut w, lasts), Ok(0), "seed {seed}:\n{}", w.transcript.join("\n"));
            }
        }
    }

    #[test]
    fn flapping_signal_causes_at_most_two_moves_a_minute() {
        for signal in [ReadinessSignal::Backends, ReadinessSignal::Track] {
            let (mut w, mut paths, _) = form_pair_with_witness(3);
            paths.0.values_mut().for_each(|path| path.signal = signal);
            // The balancers fail in turn, so one of them always works.
            let moves = [1, 2].into_iter().cycle().take(32).map(|node| {
                paths.set_broken(&mut w, &[node]);
                paths.run_for(&mut w, 4 * SECOND).unwrap()
            });
            let moves: Vec<u64> = moves.collect();
            assert!(moves.windows(15).all(|minute| minute.iter().sum::<u64>() <= 2), "{signal:?}: {moves:?}");
        }
    }

    #[test]
    fn standby_in_backoff_replaces_a_failing_owner_but_does_not_preempt() {
        let (mut w, mut paths, mut owner) = form_pair_with_witness(3);
        for _ in 0..10 {
            paths.set_broken(&mut w, &[owner]);
            let detection = paths.0[&owner].detection_delay + READINESS_UNCERTAIN_DURATION;
            assert_eq!(paths.run_for(&mut w, detection + 800 * MS), Ok(1), "{}", w.transcript.join("\n"));
            paths.set_broken(&mut w, &[]);
            assert_eq!(paths.run_for(&mut w, 5 * SECOND + MAX_DETECTION_DELAY), Ok(0));
            let former = w.node_process(owner).unwrap().lease_core.lock().gossip().self_health().clone();
            assert_eq!(former.readiness.unwrap().unready_groups[&TEST_GROUP_ID].unready_services, 1);
            owner = 3 - owner;
        }
    }

    #[test]
    fn group_that_requires_its_checks_has_no_owner_rather_than_a_failing_one() {
        let (mut w, mut paths, primary) = form_pair_with_witness(5);
        let replica = 3 - primary;
        paths.0.values_mut().for_each(|path| path.signal = ReadinessSignal::Track);
        let mut document = super::super::world::test_document(1, 1);
        let check = HealthCheck { port: Some(5432), ..HealthCheck::default() };
        document.groups[0].track = vec![TrackedCheck { name: None, address: None, check }];
        document.groups[0].track_required = true;
        let change = Change::Apply { document, if_revision: None, confirm_within_ms: None };
        let command = Command { id: None, who: "operator".to_owned(), wall_ms: 0, change };
        w.submit_request(w.leader().unwrap(), Request::Command(Box::new(command))).unwrap();
        for (broken, expected) in
            [(&[replica][..], Some(primary)), (&[1, 2], None), (&[primary], Some(replica))]
        {
            paths.set_broken(&mut w, broken);
            paths.run_for(&mut w, 4 * SECOND).unwrap();
            assert_eq!(w.group_owner(TEST_GROUP_ID), expected, "{}", w.transcript.join("\n"));
        }
        w.stop_gracefully(replica).unwrap();
        paths.run_for(&mut w, 2 * SECOND).unwrap();
        assert_eq!(w.group_owner(TEST_GROUP_ID), None, "{}", w.transcript.join("\n"));
    }

    /// The balancers lose each other, and both reach the witness.
    #[test]
    fn group_leaves_a_failing_owner_behind_a_partial_partition() {
        for signal in [ReadinessSignal::Track, ReadinessSignal::Backends] {
            for (seed, shared_failures) in [(0, 0), (1, 1)] {
                let (mut w, mut paths, mut owner) = form_pair_with_witness(seed);
                for path in paths.0.values_mut() {
                    path.signal = signal;
                    path.shared_failures = shared_failures;
                }
                paths.run_for(&mut w, 3 * SECOND).unwrap();
                w.cut_links.extend([(1, 2), (2, 1)]);
                for round in 0..3 {
                    assert_eq!(paths.run_for(&mut w, 12 * SECOND), Ok(0), "{signal:?}, seed {seed}");
                    paths.set_broken(&mut w, &[owner]);
                    paths.run_for(&mut w, 9 * SECOND).unwrap();
                    owner = 3 - owner;
                    let found = w.group_owner(TEST_GROUP_ID);
                    assert_eq!(found, Some(owner), "{signal:?}, seed {seed}, round {round}");
                    paths.set_broken(&mut w, &[]);
                }
            }
        }
    }

    #[test]
    fn switchover_to_a_failing_node_is_not_executed_but_a_crash_still_fails_over() {
        let (mut w, mut paths, owner) = form_pair_with_witness(1);
        paths.set_broken(&mut w, &[3 - owner]);
        paths.run_for(&mut w, 4 * SECOND).unwrap();
        w.switchover(w.leader().unwrap(), "g0", Some(3 - owner)).unwrap();
        assert_eq!(paths.run_for(&mut w, 2 * SECOND), Ok(0));
        w.kill_node(owner);
        w.machine(owner).data_path_leases.clear();
        w.run_for(SECOND / 2).unwrap();
        assert_eq!(w.group_owner(TEST_GROUP_ID), Some(3 - owner), "{}", w.transcript.join("\n"));
    }

    #[test]
    fn standby_whose_last_trial_failed_is_selected_last() {
        for position in 0..2 {
            let mut w = form_cluster(4, &[Role::Balancer; 3], 1).unwrap();
            let mut paths = BackendPaths::new(&mut w);
            paths.run_for(&mut w, SECOND).unwrap();
            let owner = w.group_owner(TEST_GROUP_ID).unwrap();
            let standbys: Vec<u64> = (1..=3).filter(|node| *node != owner).collect();
            let (faulty, working) = (standbys[position], standbys[1 - position]);
            let failure = ReadinessMeasurement {
                only_owner_can_detect_failure: true,
                ..ReadinessMeasurement::with_failing_services(ReadinessSignal::RouteIpv4, 1)
            };
            let now = w.machines[&faulty].clock_at_sim_time(w.now);
            let tracker = &mut paths.0.get_mut(&faulty).unwrap().readiness_tracker;
            tracker.update_readiness(ServingRole::Serving, &[failure], now);
            tracker.update_readiness(ServingRole::Standby, &[], now);
            tracker.end_backoff_for_retry(ReadinessSignal::RouteIpv4, now);

            paths.set_broken(&mut w, &[owner]);
            assert_eq!(paths.run_for(&mut w, 6 * SECOND), Ok(1), "{}", w.transcript.join("\n"));
            assert_eq!(w.group_owner(TEST_GROUP_ID), Some(working));
        }
    }

    #[test]
    fn drained_balancer_serves_only_while_its_peer_cannot() {
        let (mut w, mut paths, owner) = form_pair_with_witness(2);
        let change = Change::NodeDrain { node: NodeId(3 - owner), drained: true };
        let command = Command { id: None, who: "operator".to_owned(), wall_ms: 0, change };
        w.submit_request(w.leader().unwrap(), Request::Command(Box::new(command))).unwrap();
        for (broken, expected) in [(&[owner][..], 3 - owner), (&[], owner)] {
            paths.set_broken(&mut w, broken);
            assert_eq!(paths.run_for(&mut w, 15 * SECOND), Ok(1), "{}", w.transcript.join("\n"));
            assert_eq!(w.group_owner(TEST_GROUP_ID), Some(expected));
        }
    }
}
