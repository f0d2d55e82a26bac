//! Sets up a cluster for these runs, and observes it as a client and as an operator would.

use std::time::Duration;

use komainu_proto::domain::{GroupId, NodeId, Role};
use komainu_protocol::consensus::Request;
use komainu_protocol::pair::{NoQuorumPolicy, TwoNodePartitionPolicy};
use komainu_protocol::redundancy::{self, FailureEffect};
use komainu_state::timing::Timing;
use komainu_state::{Change, Command};

use super::fault::Fault;
use crate::time::{MS, SimTime};
use crate::timing_change::SLOW_TIMING;
use crate::world::World;

pub(super) const GROUP: GroupId = GroupId(1);
pub(super) const WITNESS: u64 = 3;
/// The absence timeout of the runs in which votes move. It is short, to save simulated time.
pub(super) const SHORT_ABSENCE: Duration = Duration::from_millis(1_500);
/// Clients count as served if one balancer has answered for this long without a gap.
const STEADY_SERVICE: SimTime = 500 * MS;
/// The time for the votes and the leadership to move after the absence timeout.
const VOTE_CHANGE_TIME: SimTime = 3_000 * MS;

/// A kind of cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Site {
    Witness,
    /// A cluster with a witness and `no_quorum = "standalone"`.
    WitnessOrStandalone,
    AvailabilityPair,
    SafetyPair,
}

impl Site {
    pub(super) const ALL: [Site; 4] =
        [Site::Witness, Site::WitnessOrStandalone, Site::AvailabilityPair, Site::SafetyPair];

    pub(super) fn node_count(self) -> u64 {
        if matches!(self, Site::Witness | Site::WitnessOrStandalone) { 3 } else { 2 }
    }

    /// Returns whether the last balancer continues without an operator.
    pub(super) fn prefers_availability(self) -> bool {
        matches!(self, Site::WitnessOrStandalone | Site::AvailabilityPair)
    }

    /// Creates the machines, which do not run yet.
    pub(super) fn build(self, seed: u64, absence_timeout: Duration) -> World {
        self.build_with_timing(seed, Timing::default(), absence_timeout)
    }

    /// Returns a whole cluster in which node 1 leads and owns the only group.
    pub(super) fn start(self, timing: Timing, absence_timeout: Duration) -> Result<World, String> {
        let mut w = self.build_with_timing(1, timing, absence_timeout);
        (1..=self.node_count()).try_for_each(|node| w.start_node(node))?;
        w.run_until(60_000 * MS, |w| voter_count(w) == w.machines.len())?;
        w.submit_config_change(w.leader().ok_or("the cluster does not form")?, 1)?;
        wait_until_whole(&mut w)?;
        expect(w.group_owner(GROUP) == Some(1), "node 1 does not own the group").map(|()| w)
    }

    fn build_with_timing(self, seed: u64, timing: Timing, absence_timeout: Duration) -> World {
        let roles = [Role::Balancer, Role::Balancer, Role::Witness];
        let mut w = World::new(seed, &roles[..self.node_count() as usize], timing);
        w.encode_heartbeats = false;
        w.service_network.carries_backup_heartbeats = self != Site::Witness;
        w.has_broken_quorum = self == Site::WitnessOrStandalone;
        for machine in w.machines.values_mut() {
            machine.absence_timeout = absence_timeout;
            if self != Site::SafetyPair {
                machine.pair_policy = TwoNodePartitionPolicy::Availability;
            }
            if self == Site::WitnessOrStandalone {
                machine.no_quorum_policy = NoQuorumPolicy::Standalone;
            }
        }
        w
    }
}

/// Returns both kinds of cluster with a witness, each without and with slow timing.
pub(super) fn witness_sites_and_timings() -> impl Iterator<Item = (Site, bool)> {
    [Site::Witness, Site::WitnessOrStandalone].into_iter().flat_map(|site| [(site, false), (site, true)])
}

/// Returns the default timing, or the slow timing that the manual recommends for virtual machines.
pub(super) fn timing(is_slow: bool) -> Timing {
    if is_slow { SLOW_TIMING } else { Timing::default() }
}

/// Returns the number of voters in the leader's view.
pub(super) fn voter_count(w: &World) -> usize {
    w.leader().and_then(|node| w.node_process(node)).map_or(0, |p| p.raft_core.voters().count())
}

/// Checks that every node votes again, that the owner leads, and that no acknowledged change is lost.
pub(super) fn wait_until_whole(w: &mut World) -> Result<(), String> {
    let is_whole = |w: &World| {
        let Some(leader) =
            w.leader().filter(|n| w.group_owner(GROUP) == Some(*n)).and_then(|n| w.node_process(n))
        else {
            return false;
        };
        let state = leader.raft_core.applied_state();
        let is_in_step = |node: &u64| {
            w.node_process(*node).is_some_and(|p| {
                p.raft_core.applied_state().index == state.index
                    && leader.raft_core.voters().any(|id| id == p.raft_core.raft_id())
                    && !p.raft_core.has_state_to_offer()
            })
        };
        voter_count(w) == w.machines.len()
            && state.members.iter().all(|member| member.voter)
            && w.machines.keys().all(is_in_step)
    };
    // A leader repeats a failed transfer only after 30 s.
    for _ in 0..2 {
        expect(w.run_until(w.now + 60_000 * MS, is_whole)?, "the cluster does not become whole")?;
        w.run_for(1_200 * MS)?;
    }
    let owner = w.group_owner(GROUP).and_then(|node| w.node_process(node));
    w.invariant_checker.check_no_change_lost(owner.ok_or("the group has no owner")?.raft_core.applied_state())
}

/// Starts the nodes, and applies a configuration with one group. Node 1 then leads and owns it.
pub(super) fn form(w: &mut World) -> Result<(), String> {
    for node in 1..=w.machines.len() as u64 {
        w.start_node(node)?;
        w.run_for(25 * MS)?;
    }
    w.run_for(600 * MS)?;
    w.submit_config_change(1, 1)?;
    w.run_for(400 * MS)?;
    expect(w.leader() == Some(1) && w.group_owner(GROUP) == Some(1), "node 1 does not lead and own the group")
}

pub(super) fn expect(is_true: bool, failure: &str) -> Result<(), String> {
    is_true.then_some(()).ok_or_else(|| failure.to_owned())
}

/// Submits a change to the leader, if there is one.
pub(super) fn submit(w: &mut World, who: String, change: Change) -> Result<(), String> {
    let command = Command { id: None, who, wall_ms: w.now / MS, change };
    w.leader()
        .map_or(Ok(()), |leader| w.submit_request(leader, Request::Command(Box::new(command))).map(drop))
}

/// Applies a fault and waits until the nodes have noticed it. If the absence timeout is short, also
/// waits until the votes have moved.
pub(super) fn apply_and_settle(w: &mut World, fault: Fault) -> Result<(), String> {
    fault.apply(w)?;
    if matches!(fault, Fault::BlockedTcp(..)) {
        // Only an entry that is too large for a datagram needs TCP.
        submit(w, "x".repeat(2_000), Change::Health { verdicts: Vec::new() })?;
    }
    let absence = w.machines[&1].absence_timeout;
    let disk_test_interval = (absence.as_nanos() as SimTime / 3).min(10_000 * MS);
    let vote_changes =
        if absence == SHORT_ABSENCE { absence.as_nanos() as SimTime + VOTE_CHANGE_TIME } else { 0 };
    w.run_for(fault.reaction_time(disk_test_interval) + vote_changes)
}

/// Returns whether a balancer that can reach the clients serves them steadily within `limit`.
pub(super) fn is_served_within(w: &mut World, limit: SimTime) -> Result<bool, String> {
    let is_served = |w: &World| {
        w.machines.iter().any(|(node, m)| {
            m.valid_lease_epoch(GROUP, w.now).is_some()
                && m.is_eligible_to_own
                && !w.service_network.nodes_without_gateway.contains(node)
        })
    };
    let deadline = w.now + limit;
    while w.run_until(deadline.max(w.now + 50 * MS), is_served)? {
        if !w.run_until(w.now + STEADY_SERVICE, |w| !is_served(w))? {
            return Ok(true);
        }
        if w.now >= deadline {
            break;
        }
    }
    Ok(false)
}

/// Returns whether clients are served within the time that a boot and a loss of the quorum take.
pub(super) fn is_served_in_time(w: &mut World) -> Result<bool, String> {
    let election = w.machines[&1].timing.max_election_timeout.as_nanos() as SimTime;
    // A lease from before the fault must not count.
    w.run_for(election)?;
    is_served_within(w, 7_000 * MS + 5 * election)
}

pub(super) fn expect_service(w: &mut World, when: &str) -> Result<(), String> {
    expect(is_served_in_time(w)?, &format!("clients are not served {when}"))
}

/// Returns the outage that the nodes predict for `fault`. Every node with a prediction must agree.
pub(super) fn predicted_outage(w: &World, fault: Fault) -> Option<FailureEffect> {
    let mut outage = None;
    for process in w.machines.values().filter_map(|m| m.process.as_ref()) {
        let members = redundancy::assess(process.raft_core.applied_state(), &process.lease_core.lock());
        let touched = members.iter().filter(|(NodeId(node), _)| fault.touches(*node));
        let effects: Vec<FailureEffect> = touched
            .filter_map(|(_, m)| if matches!(fault, Fault::Stop(_)) { m.if_stopped } else { m.if_crashed })
            .collect();
        if !effects.is_empty() {
            outage = Some(effects.into_iter().find(|effect| effect.is_outage())?);
        }
    }
    outage
}

/// Returns whether `observer` reports that `node` cannot take part in a quorum.
pub(super) fn reports_obstacle(w: &World, observer: u64, node: u64) -> bool {
    w.node_process(observer)
        .is_some_and(|p| p.lease_core.lock().gossip().attendance(NodeId(node)).obstacle.is_some())
}

/// Forces a healthy balancer into standalone mode, as the manual says, and checks that it serves.
pub(super) fn force_survivor(w: &mut World, faults: &[Fault]) -> Result<(), String> {
    let Some(survivor) = (1..=2).find(|node| faults.iter().all(|fault| !fault.disables(*node))) else {
        return Ok(());
    };
    // A balancer that hears an ineligible owner with a quorum is right to refuse. That owner must be stopped.
    if w.group_owner(GROUP).is_some() {
        w.power_off(3 - survivor);
        if is_served_within(w, 2_000 * MS)? {
            return Ok(());
        }
    }
    w.has_broken_quorum = true;
    w.log(survivor, || "is forced".to_owned());
    w.force_standalone(survivor).map_err(|why| format!("n{survivor} refuses to be forced: {why}"))?;
    expect(is_served_within(w, 7_000 * MS)?, "the forced balancer does not serve")
}
