//! Simulates a two-node cluster without a witness. The simulation adds a gateway, probes for the
//! VIPs, and a second heartbeat path over the service network. Only a two-node cluster may have two
//! owners, and only during a full partition.

use std::collections::BTreeSet;

use komainu_proto::domain::{GroupId, NodeId, Role};
use komainu_protocol::pair::{self, ProbeResult, SilentBackends, TwoNodePartitionPolicy};

use super::conditions::NetworkAndDiskConditions;
use super::event::{Event, IncomingMessage};
use super::machine::{Machine, RunningNetworkProbe};
use super::time::{MS, SimTime};
use super::world::World;

/// Number of requests in one probe. The probe ends one request interval after the last request.
const REQUESTS_PER_NETWORK_PROBE: u32 = 4;
/// How long a split brain may last after a partition has healed.
const MAX_SPLIT_BRAIN_TIME: SimTime = 1_000 * MS;
/// How long a split brain may last after a partition has healed, if the network loses or delays
/// datagrams.
const MAX_SPLIT_BRAIN_TIME_WITH_LOSS: SimTime = 4_000 * MS;

impl World {
    /// Configures the machines as a pair that also sends heartbeats over the service network.
    pub fn configure_pair(&mut self, policy: TwoNodePartitionPolicy) {
        self.service_network.carries_backup_heartbeats = true;
        for m in self.machines.values_mut() {
            m.pair_policy = policy;
        }
    }

    /// Partitions the pair on both networks.
    pub fn split_pair(&mut self) {
        self.cut_links.extend([(1, 2), (2, 1)]);
        self.service_network.cut_links.extend([(1, 2), (2, 1)]);
    }

    /// Restores all links and the gateway.
    pub fn restore_links(&mut self) {
        self.cut_links.clear();
        self.service_network.cut_links.clear();
        self.service_network.nodes_without_gateway.clear();
        self.service_network.nodes_without_backends.clear();
        self.nodes_without_tcp.clear();
        self.nodes_without_udp.clear();
        self.links_without_tcp.clear();
        self.links_without_udp.clear();
    }

    /// Forces a node into standalone mode, as an operator would.
    ///
    /// # Errors
    /// The request is rejected, or an invariant is violated.
    pub fn force_standalone(&mut self, node: u64) -> Result<(), String> {
        let t = self.now;
        let machine = self.machine(node);
        let now = machine.now(t);
        let Some(p) = &mut machine.process else { return Err("the node is not running".to_owned()) };
        p.raft_core.force_standalone("operator", now).map_err(|e| e.to_string())?;
        self.process_node_outputs(node)
    }

    /// Checks the lease invariant. Two owners are allowed only while they cannot hear each other, and
    /// only in a pair that prefers availability or after a node was forced or reverted.
    pub(super) fn check_leases(&mut self) -> Result<(), String> {
        let split = self.may_have_two_quorums() && self.is_split_brain_allowed();
        let t = self.now;
        let World { invariant_checker: checker, machines, has_broken_quorum, .. } = self;
        let lease = komainu_state::timing::Timing::default().longest_safe_lease().as_nanos() as SimTime;
        let was_alone = |m: &Machine| m.left_standalone_mode_at.is_some_and(|at| t < at + lease);
        checker.check_leases(machines, t, |m| {
            split && (m.is_standalone_mode || was_alone(m) || *has_broken_quorum)
        })
    }

    fn may_have_two_quorums(&self) -> bool {
        self.has_broken_quorum
            || self.service_network.carries_backup_heartbeats
                && self.machines.values().all(|m| m.pair_policy == TwoNodePartitionPolicy::Availability)
    }

    /// Tracks since when the two balancers have heard each other. Called after every simulation event.
    pub(super) fn track_pair_connectivity(&mut self) {
        if !self.may_have_two_quorums() {
            return;
        }
        let t = self.now;
        let up =
            [1, 2].iter().all(|n| self.machines[n].process.is_some() && self.machines[n].paused_until <= t);
        let has_udp = !self.nodes_without_udp.contains(&1) && !self.nodes_without_udp.contains(&2);
        let network = &mut self.service_network;
        let reaches = |link: &(u64, u64)| {
            has_udp && !self.cut_links.contains(link) && !self.links_without_udp.contains(link)
                || network.carries_backup_heartbeats && !network.cut_links.contains(link)
        };
        let directions = if up { [(1, 2), (2, 1)].into_iter().filter(reaches).count() } else { 0 };
        network.pair_connected_since = (directions == 2).then(|| network.pair_connected_since.unwrap_or(t));
        network.heard_one_way_since = (directions > 0).then(|| network.heard_one_way_since.unwrap_or(t));
    }

    fn is_split_brain_allowed(&mut self) -> bool {
        self.track_pair_connectivity();
        let t = self.now;
        let is_healthy = self.network_and_disk_conditions == NetworkAndDiskConditions::HEALTHY;
        // With only one direction, a few lost heartbeats in a row look like a complete partition.
        let one_way =
            self.service_network.heard_one_way_since.filter(|_| is_healthy && !self.has_broken_quorum);
        let Some(since) = self.service_network.pair_connected_since.or(one_way) else { return true };
        let met = t - since;
        let groups: BTreeSet<GroupId> =
            self.machines.values().flat_map(|m| m.data_path_leases.keys().copied()).collect();
        let twice =
            |g: &GroupId| self.machines.values().filter(|m| m.valid_lease_epoch(*g, t).is_some()).count() > 1;
        if groups.iter().any(twice) {
            self.service_network.longest_split_brain = self.service_network.longest_split_brain.max(met);
        }
        met <= if is_healthy { MAX_SPLIT_BRAIN_TIME } else { MAX_SPLIT_BRAIN_TIME_WITH_LOSS }
    }

    /// Sends a copy of a datagram over the service network, because a pair uses both networks.
    pub(super) fn send_on_service_network(&mut self, from: u64, to: u64, arrival: &IncomingMessage) {
        if !self.service_network.carries_backup_heartbeats
            || [from, to]
                .iter()
                .any(|node| self.machines.get(node).is_none_or(|m| m.identity.role == Role::Witness))
            || self.service_network.cut_links.contains(&(from, to))
        {
            return;
        }
        if !self.random.chance_ppm(self.network_and_disk_conditions.loss_ppm) {
            let at = self.now + self.random_network_delay();
            self.schedule_event(at, Event::MessageArrived { to, message: arrival.clone() });
        }
    }

    /// Starts or stops a node's probing of the service network.
    pub(super) fn set_service_network_probing(&mut self, node: u64, on: bool) {
        let t = self.now;
        let machine = self.machine(node);
        let (generation, idle) = (machine.process_generation, machine.service_network_probe.is_none());
        let began = machine.clock_at_sim_time(t);
        machine.service_network_probe = on.then_some(RunningNetworkProbe {
            started_at: began,
            requests_left: REQUESTS_PER_NETWORK_PROBE,
            claimed_groups: BTreeSet::new(),
        });
        if on && idle {
            self.schedule_event(t + 1, Event::NetworkProbeStep { node, generation });
        }
    }

    pub(super) fn step_service_network_probe(&mut self, node: u64, generation: u64) -> Result<(), String> {
        let t = self.now;
        let machine = self.machine(node);
        if machine.process_generation != generation || machine.process.is_none() {
            return Ok(());
        }
        if machine.paused_until > t {
            let until = machine.paused_until;
            self.schedule_event(until + 1, Event::NetworkProbeStep { node, generation });
            return Ok(());
        }
        let now = machine.now(t);
        let Some(mut probe) = machine.service_network_probe.clone() else { return Ok(()) };
        if probe.requests_left > 0 {
            probe.requests_left -= 1;
            if !self.random.chance_ppm(self.network_and_disk_conditions.loss_ppm) {
                let network = &self.service_network;
                let is_reached = |id: u64| {
                    id != node
                        && !network.cut_links.contains(&(node, id))
                        && !network.cut_links.contains(&(id, node))
                };
                for (_, m) in self.machines.iter().filter(|(id, _)| is_reached(**id)) {
                    let groups = m.data_path_leases.keys().filter(|g| m.valid_lease_epoch(**g, t).is_some());
                    probe.claimed_groups.extend(groups);
                }
                probe.claimed_groups.extend(&network.groups_claimed_by_a_host);
            }
            let machine = self.machine(node);
            machine.service_network_probe = Some(probe);
            let every = pair::network_probe_duration(&machine.timing) / REQUESTS_PER_NETWORK_PROBE;
            self.schedule_event(
                t + every.as_nanos() as SimTime,
                Event::NetworkProbeStep { node, generation },
            );
            return Ok(());
        }
        let arbiter = Some(!self.service_network.nodes_without_gateway.contains(&node));
        let network = &self.service_network;
        let silent_backends = network.nodes_without_backends.contains(&node).then(|| SilentBackends {
            dependent_groups: network.groups_that_need_a_backend.clone(),
            were_up: !network.were_backends_down,
        });
        let machine = self.machine(node);
        machine.service_network_probe = Some(RunningNetworkProbe {
            started_at: now.monotonic,
            requests_left: REQUESTS_PER_NETWORK_PROBE,
            claimed_groups: BTreeSet::new(),
        });
        let Some(p) = &mut machine.process else { return Ok(()) };
        let with_address = |group: GroupId| (group, std::net::IpAddr::from([10, 1, group.0 as u8, 1]));
        let result = ProbeResult {
            started_at: probe.started_at,
            ended_at: now.monotonic,
            request_sent: true,
            gateway_responded: arbiter,
            silent_backends,
            claimed_groups: probe.claimed_groups.into_iter().map(with_address).collect(),
        };
        p.raft_core.handle_network_probe_result(result, now);
        self.schedule_event(t + 1, Event::NetworkProbeStep { node, generation });
        self.process_node_outputs(node)
    }

    /// Returns whether a node is in standalone mode.
    pub fn is_standalone(&self, node: u64) -> bool {
        self.node_process(node).is_some_and(|p| p.raft_core.applied_state().solo.is_some())
    }
}

/// Returns whether both nodes are voters of one cluster, neither is in standalone mode, and their
/// states are merged.
pub fn is_pair_healthy(w: &World) -> bool {
    let Some(leader) = w.leader().and_then(|l| w.node_process(l)) else { return false };
    let state = leader.raft_core.applied_state();
    let votes = |id: u64| state.members.iter().any(|m| m.node.id == NodeId(id) && m.voter);
    let is_merged =
        [1, 2].iter().filter_map(|id| w.node_process(*id)).all(|p| !p.raft_core.has_state_to_offer());
    state.solo.is_none() && leader.raft_core.voters().count() == 2 && votes(1) && votes(2) && is_merged
}

/// Returns whether the pair can survive the loss of one disk. Both nodes must be running, and both
/// must list each other as voters in memory and on disk. Otherwise a restarted node could forget
/// its promotion to voter and be unable to continue alone.
pub fn pair_can_lose_a_disk(w: &World) -> bool {
    let running: Vec<_> = w.machines.values().filter_map(|m| m.process.as_ref()).collect();
    let own: BTreeSet<_> = running.iter().map(|p| p.raft_core.raft_id()).collect();
    running.len() == 2
        && running.iter().all(|p| p.raft_core.voters().collect::<BTreeSet<_>>() == own)
        && w.machines.values().all(|m| m.voters_on_disk(w.now) == own)
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use komainu_protocol::consensus::Request;
    use komainu_protocol::raft::SnapshotData;
    use komainu_state::timing::{Profile, Timing};

    use super::super::cli::for_each_seed;
    use super::super::plan::FIRST_TWO_NODE_SEED;
    use super::*;

    /// Number of seeds that `cargo test` runs. `make sim` runs more.
    const SEED_COUNT: u64 = 200;

    /// Seeds that once found a bug:
    /// - 7738: a node mistook the removal of its former store for its own removal.
    /// - 26: a node that stepped down was briefly not a member, and was never sent flows again.
    /// - 10643420 (bug in the fault plan): a disk was lost before the other disk recorded that its
    ///   node was a voter again.
    /// - 1829: a node with fast timing rejoined a slower peer, and entered standalone mode while
    ///   that peer still had the lease that it had granted itself as the only voter.
    /// - 3173 (bug in the simulator): a loss hook was expected before the state of standalone mode
    ///   was on disk.
    /// - 178: a node that had not applied its promotion gave a change another revision number.
    /// - 61050324 (bug in the simulator): a change counted as lost although a conflict had its revision.
    const REGRESSION_SEEDS: &[u64] = &[7738, 26, 10_643_420, 1829, 3173, 178, 61_050_324];

    #[test]
    fn regression_seeds_pass() {
        for seed in REGRESSION_SEEDS {
            crate::faults::run_seed(FIRST_TWO_NODE_SEED + seed, false)
                .1
                .unwrap_or_else(|v| panic!("seed {seed}: {v}"));
        }
    }

    #[test]
    fn random_pair_runs_violate_no_invariant() {
        let number = |name| std::env::var(name).ok().and_then(|s: String| s.parse::<u64>().ok());
        // Run one two-node cluster for every four other clusters, as `make sim` does.
        let seeds = number("SEEDS").map_or(SEED_COUNT, |all| all.div_ceil(4));
        let first = number("SEED").unwrap_or(1);
        let timelines = number("LINES").unwrap_or(60) as usize;
        let failed = Mutex::new(Vec::new());
        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        for_each_seed(FIRST_TWO_NODE_SEED + first..FIRST_TWO_NODE_SEED + first + seeds, threads, |seed| {
            let run = |verbose| std::panic::catch_unwind(|| crate::faults::run_seed(seed, verbose));
            let result = run(false)
                .map_or_else(|_| Err("a node panicked".to_owned()), |(_, r)| r.map_err(|v| v.to_string()));
            let Err(what) = result else { return true };
            let transcript = run(true).map_or_else(|_| Vec::new(), |(w, _)| w.transcript);
            let tail = transcript.len().saturating_sub(timelines);
            let mut failed = failed.lock().unwrap();
            failed.push(format!(
                "seed {}: {what}\n{}",
                seed - FIRST_TWO_NODE_SEED,
                transcript[tail..].join("\n")
            ));
            failed.len() < 3
        });
        let failed = failed.into_inner().unwrap();
        assert!(failed.is_empty(), "{}", failed.join("\n\n"));
    }

    const TEST_GROUP_ID: GroupId = GroupId(1);
    /// How long a node waits when its peer vanishes without an exit notification; this equals
    /// `max_election_timeout`. The next constant is the additional time until the VIP group has an
    /// owner again. That time covers a repeated network probe, the disk writes and one heartbeat.
    const PEER_TIMEOUT: SimTime = 180 * MS;
    const MAX_FAILOVER_TIME: SimTime = PEER_TIMEOUT + 100 * MS;

    fn form_pair(seed: u64, policy: TwoNodePartitionPolicy) -> World {
        form_pair_with_timing(seed, policy, Timing::default())
    }

    fn form_pair_with_timing(seed: u64, policy: TwoNodePartitionPolicy, timing: Timing) -> World {
        let mut w = World::new(seed, &[Role::Balancer, Role::Balancer], timing);
        w.verbose = true;
        w.configure_pair(policy);
        (1..=2).for_each(|id| w.start_node(id).unwrap());
        assert!(w.run_until(6_000 * MS, is_pair_healthy).unwrap());
        let leader = w.leader().unwrap();
        w.submit_config_change(leader, 1).unwrap();
        w.run_for(500 * MS).unwrap();
        assert!(w.group_owner(TEST_GROUP_ID).is_some(), "{}", w.transcript.join("\n"));
        w
    }

    fn transcript_text(w: &World) -> String {
        w.transcript.join("\n")
    }

    #[test]
    fn survivor_enters_standalone_mode_and_peer_rejoins() {
        for seed in 0..20 {
            let mut w = form_pair(seed, TwoNodePartitionPolicy::Availability);
            let owner = w.group_owner(TEST_GROUP_ID).unwrap();
            let other = 3 - owner;
            w.power_off(owner);
            let cut = w.now;
            assert!(
                w.run_until(cut + 1_000 * MS, |w| w.group_owner(TEST_GROUP_ID) == Some(other)).unwrap(),
                "{}",
                transcript_text(&w)
            );
            println!("seed {seed}: after {} ms", (w.now - cut) / MS);
            assert!(w.is_standalone(other) && w.now - cut <= MAX_FAILOVER_TIME, "{}", transcript_text(&w));
            // The node accepts changes in standalone mode, and stays in that mode after a restart.
            w.submit_config_change(other, 2).unwrap();
            w.run_for(200 * MS).unwrap();
            w.kill_node(other);
            w.start_node(other).unwrap();
            assert!(
                w.run_until(w.now + 1_000 * MS, |w| w.group_owner(TEST_GROUP_ID) == Some(other)).unwrap(),
                "{}",
                transcript_text(&w)
            );
            assert!(w.is_standalone(other));
            w.start_node(owner).unwrap();
            assert!(
                w.run_until(w.now + 6_000 * MS, is_pair_healthy).unwrap(),
                "seed {seed}\n{}",
                transcript_text(&w)
            );
            w.run_for(1_000 * MS).unwrap();
            let (a, b) = (w.node_process(1).unwrap(), w.node_process(2).unwrap());
            assert_eq!(a.raft_core.applied_state(), b.raft_core.applied_state(), "{}", transcript_text(&w));
            assert_eq!(w.group_owner(TEST_GROUP_ID), Some(other));
            let state = a.raft_core.applied_state().clone();
            w.invariant_checker.check_no_change_lost(&state).unwrap();
        }
    }

    /// The disks are so slow that a write takes longer than the election timeout.
    #[test]
    fn pair_failover_takes_two_disk_writes() {
        for fsync in [60, 200, 1_000] {
            for seed in 0..10 {
                let mut w = form_pair(seed, TwoNodePartitionPolicy::Availability);
                let owner = w.group_owner(TEST_GROUP_ID).unwrap();
                w.machines.values_mut().for_each(|m| m.fsync_duration_override = Some(fsync * MS));
                w.power_off(owner);
                let cut = w.now;
                let replaced = |w: &World| w.group_owner(TEST_GROUP_ID) == Some(3 - owner);
                assert!(
                    w.run_until(cut + 10_000 * MS, replaced).unwrap(),
                    "seed {seed}\n{}",
                    transcript_text(&w)
                );
                let after = (w.now - cut) / MS;
                // The first write is the switch to standalone mode. The second has the node's vote and the
                // group assignment.
                assert!(
                    after * MS <= MAX_FAILOVER_TIME + 2 * fsync * MS,
                    "seed {seed}, {fsync} ms: {after} ms\n{}",
                    transcript_text(&w)
                );
            }
        }
    }

    /// The snapshot file takes two of the four disk syncs of a takeover, so it is written during the wait.
    #[test]
    fn survivor_prepares_its_first_snapshot_while_it_waits_for_the_peer() {
        for (profile, seed) in Profile::ALL.into_iter().flat_map(|p| (0..10).map(move |seed| (p, seed))) {
            let timing = profile.timing();
            let mut w = form_pair_with_timing(seed, TwoNodePartitionPolicy::Availability, timing);
            w.run_for(3_000 * MS).unwrap();
            let leader = w.leader().unwrap();
            let survivor = if seed % 2 == 0 { leader } else { 3 - leader };
            assert_eq!(w.node_process(survivor).unwrap().prepared_snapshot, None, "the pair is healthy");
            w.power_off(3 - survivor);
            assert!(w.run_until(w.now + 5_000 * MS, |w| w.is_standalone(survivor)).unwrap());
            let process = w.node_process(survivor).unwrap();
            let written = process.pending_writes.back().and_then(|(write, _)| write.snapshot.as_ref());
            let (prepared, prepared_at) = process.prepared_snapshot.as_ref().expect("a prepared snapshot");
            assert!(written == Some(prepared), "{profile:?}, seed {seed}: {}", transcript_text(&w));
            let half_probe = pair::network_probe_duration(&timing).as_nanos() as SimTime / 2;
            assert!(w.now - prepared_at >= half_probe, "{profile:?}, seed {seed}");
            let heard_at =
                process.lease_core.lock().gossip().last_heartbeat_at(NodeId(3 - survivor)).unwrap();
            let silence = w.machines[&survivor].clock_at_sim_time(w.now).duration_since(heard_at);
            assert!(silence >= timing.max_election_timeout, "{profile:?}, seed {seed}: {silence:?}");
        }
    }

    /// Only two short steps follow the wait for the peer: the first write of the timeline, during which the
    /// delay before the election runs, and the write that assigns the group.
    #[test]
    fn election_delay_overlaps_the_first_write_of_standalone_mode() {
        const WRITE_TIME: SimTime = 6 * MS;
        for seed in 0..10 {
            let mut w = form_pair(seed, TwoNodePartitionPolicy::Availability);
            let owner = w.group_owner(TEST_GROUP_ID).unwrap();
            w.machine(3 - owner).fsync_duration_override = Some(WRITE_TIME);
            w.power_off(owner);
            assert!(w.run_until(w.now + 1_000 * MS, |w| w.is_standalone(3 - owner)).unwrap());
            let is_assigned = |w: &World| {
                let state = w.node_process(3 - owner).unwrap().raft_core.applied_state();
                state.group(TEST_GROUP_ID).unwrap().owner == Some(NodeId(3 - owner))
            };
            let deadline = w.now + 2 * WRITE_TIME + MS;
            assert!(w.run_until(deadline, is_assigned).unwrap(), "seed {seed}: {}", transcript_text(&w));
        }
    }

    #[test]
    fn state_that_changes_after_the_preparation_gets_a_new_snapshot() {
        for seed in 0..10 {
            let mut w = form_pair(seed, TwoNodePartitionPolicy::Availability);
            w.run_for(3_000 * MS).unwrap();
            let leader = w.leader().unwrap();
            let revision = w.node_process(leader).unwrap().raft_core.applied_state().revision;
            w.power_off(3 - leader);
            let has_prepared = |w: &World| w.node_process(leader).unwrap().prepared_snapshot.is_some();
            assert!(w.run_until(w.now + PEER_TIMEOUT, has_prepared).unwrap());
            w.submit_config_change(leader, 2).unwrap();
            assert!(w.run_until(w.now + 1_000 * MS, |w| w.is_standalone(leader)).unwrap());
            let process = w.node_process(leader).unwrap();
            let written = process.pending_writes.back().and_then(|(write, _)| write.snapshot.as_ref());
            let state = SnapshotData::decode(&written.unwrap().data).unwrap().cluster_state;
            assert!(state.revision > revision, "seed {seed}: {}", transcript_text(&w));
        }
    }

    #[test]
    fn prepared_snapshot_has_no_effect_if_the_peer_returns() {
        for seed in 0..10 {
            let mut w = form_pair(seed, TwoNodePartitionPolicy::Availability);
            let owner = w.group_owner(TEST_GROUP_ID).unwrap();
            w.split_pair();
            let has_prepared = |w: &World| w.node_process(3 - owner).unwrap().prepared_snapshot.is_some();
            assert!(w.run_until(w.now + PEER_TIMEOUT, has_prepared).unwrap(), "{}", transcript_text(&w));
            w.restore_links();
            let has_split = w.run_until(w.now + 2_000 * MS, |w| w.is_standalone(1) || w.is_standalone(2));
            assert!(!has_split.unwrap(), "{}", transcript_text(&w));
            assert_eq!(w.group_owner(TEST_GROUP_ID), Some(owner), "{}", transcript_text(&w));
        }
    }

    /// Forms a pair without a gateway, and waits until the owner is also the leader. If the owner
    /// were a follower, it would have to wait for its own lease to expire after the leader's death.
    fn pair_with_owner_as_leader(seed: u64) -> World {
        let mut w = form_pair(seed, TwoNodePartitionPolicy::Availability);
        w.service_network.nodes_without_gateway.extend([1, 2]);
        let leads =
            |w: &World| w.group_owner(TEST_GROUP_ID).is_some() && w.group_owner(TEST_GROUP_ID) == w.leader();
        assert!(w.run_until(w.now + 60_000 * MS, leads).unwrap(), "{}", transcript_text(&w));
        w.run_for(500 * MS).unwrap();
        w
    }

    /// After a notification that the peer's process has exited, the surviving node neither waits
    /// for a timeout nor probes the service network.
    #[test]
    fn death_notice_skips_timeout_and_probe() {
        for seed in 0..20 {
            let mut w = pair_with_owner_as_leader(seed);
            let owner = w.group_owner(TEST_GROUP_ID).unwrap();
            let died = w.now;
            w.kill_with_death_notice(owner, MS);
            assert!(
                w.run_until(died + 1_000 * MS, |w| w.group_owner(TEST_GROUP_ID) == Some(3 - owner)).unwrap(),
                "{}",
                transcript_text(&w)
            );
            let after = (w.now - died) / MS;
            assert!(
                after < 40,
                "seed {seed}: after {after} ms, a probe takes longer\n{}",
                transcript_text(&w)
            );
            w.start_node(owner).unwrap();
            assert!(
                w.run_until(w.now + 6_000 * MS, is_pair_healthy).unwrap(),
                "seed {seed}\n{}",
                transcript_text(&w)
            );
        }
    }

    /// Regression test: when the standby was stopped or killed, the owner probed the service
    /// network before it continued alone. The probe ended 60 ms after the owner's lease had
    /// expired.
    #[test]
    fn owner_skips_probe_after_death_notice_of_standby() {
        for seed in 0..20 {
            let mut w = pair_with_owner_as_leader(seed);
            let owner = w.group_owner(TEST_GROUP_ID).unwrap();
            w.kill_with_death_notice(3 - owner, MS);
            let until = w.now + 500 * MS;
            let (mut silent, mut longest) = (0, 0);
            while w.now < until {
                w.run_for(MS).unwrap();
                silent = if w.group_owner(TEST_GROUP_ID) == Some(owner) { 0 } else { silent + 1 };
                longest = longest.max(silent);
            }
            assert!(longest < 40, "seed {seed}: {longest} ms\n{}", transcript_text(&w));
            assert!(
                w.is_standalone(owner) && w.group_owner(TEST_GROUP_ID) == Some(owner),
                "{}",
                transcript_text(&w)
            );
            w.start_node(3 - owner).unwrap();
            assert!(
                w.run_until(w.now + 6_000 * MS, is_pair_healthy).unwrap(),
                "seed {seed}\n{}",
                transcript_text(&w)
            );
        }
    }

    #[test]
    fn cutting_only_the_cluster_network_causes_no_failover() {
        for seed in 0..10 {
            let mut w = form_pair(seed, TwoNodePartitionPolicy::Availability);
            let owner = w.group_owner(TEST_GROUP_ID).unwrap();
            w.cut_links.extend([(1, 2), (2, 1)]);
            let until = w.now + 3_000 * MS;
            let moved = w.run_until(until, |w| {
                w.group_owner(TEST_GROUP_ID) != Some(owner) || w.is_standalone(1) || w.is_standalone(2)
            });
            assert!(!moved.unwrap(), "{}", transcript_text(&w));
        }
    }

    #[test]
    fn survivor_waits_until_it_reaches_the_gateway() {
        for seed in 0..10 {
            let mut w = form_pair(seed, TwoNodePartitionPolicy::Availability);
            let owner = w.group_owner(TEST_GROUP_ID).unwrap();
            let other = 3 - owner;
            w.power_off(owner);
            w.service_network.nodes_without_gateway.insert(other);
            w.run_for(3_000 * MS).unwrap();
            assert!(!w.is_standalone(other) && w.group_owner(TEST_GROUP_ID).is_none());
            w.service_network.nodes_without_gateway.clear();
            // The peer's switch port may recover later than the gateway's.
            w.run_for(900 * MS).unwrap();
            assert!(!w.is_standalone(other));
            assert!(
                w.run_until(w.now + 500 * MS, |w| w.group_owner(TEST_GROUP_ID) == Some(other)).unwrap(),
                "{}",
                transcript_text(&w)
            );
        }
    }

    /// Regression test: two nodes could not decrypt each other's messages, and both answered ARP/ND
    /// forever. The first node was in standalone mode and restarted. The second node entered
    /// standalone mode during that restart.
    #[test]
    fn restarted_standalone_node_waits_while_its_peer_answers() {
        for seed in 0..20 {
            let mut w = form_pair(seed, TwoNodePartitionPolicy::Availability);
            let owner = w.group_owner(TEST_GROUP_ID).unwrap();
            let other = 3 - owner;
            w.power_off(owner);
            assert!(
                w.run_until(w.now + 1_000 * MS, |w| w.group_owner(TEST_GROUP_ID) == Some(other)).unwrap(),
                "{}",
                transcript_text(&w)
            );
            // The nodes see each other's probe replies but no heartbeats, so two owners are never
            // allowed.
            w.cut_links.extend([(1, 2), (2, 1)]);
            w.service_network.carries_backup_heartbeats = false;
            w.start_node(owner).unwrap();
            w.run_for(8_000 * MS).unwrap();
            assert_eq!(w.group_owner(TEST_GROUP_ID), Some(other), "{}", transcript_text(&w));
            w.power_off(other);
            assert!(
                w.run_until(w.now + 6_000 * MS, |w| w.group_owner(TEST_GROUP_ID) == Some(owner)).unwrap(),
                "{}",
                transcript_text(&w)
            );
            w.start_node(other).unwrap();
            w.run_for(8_000 * MS).unwrap();
            assert_eq!(w.group_owner(TEST_GROUP_ID), Some(owner), "{}", transcript_text(&w));
            // When the owner stops answering, the waiting node takes over.
            w.power_off(owner);
            assert!(
                w.run_until(w.now + 2_000 * MS, |w| w.group_owner(TEST_GROUP_ID) == Some(other)).unwrap(),
                "{}",
                transcript_text(&w)
            );
            w.cut_links.clear();
            w.service_network.carries_backup_heartbeats = true;
            w.start_node(owner).unwrap();
            assert!(w.run_until(w.now + 6_000 * MS, is_pair_healthy).unwrap(), "{}", transcript_text(&w));
        }
    }

    #[test]
    fn partitioned_pair_merges_without_losing_changes() {
        for seed in 0..20 {
            let mut w = form_pair(seed, TwoNodePartitionPolicy::Availability);
            w.split_pair();
            assert!(
                w.run_until(w.now + 2_000 * MS, |w| w.is_standalone(1) && w.is_standalone(2)).unwrap(),
                "{}",
                transcript_text(&w)
            );
            w.run_for(300 * MS).unwrap();
            w.submit_config_change(1, 1).unwrap();
            w.submit_config_change(2, 1).unwrap();
            w.run_for(300 * MS).unwrap();
            let winner = (1..=2)
                .max_by_key(|id| w.node_process(*id).unwrap().raft_core.applied_state().timeline)
                .unwrap();
            w.last_vip_announcer_by_group.clear();
            w.restore_links();
            let healed = w.now;
            w.run_for(1_000 * MS).unwrap();
            assert!(
                w.service_network.longest_split_brain <= 100 * MS,
                "{} ms",
                w.service_network.longest_split_brain / MS
            );
            assert_eq!(w.group_owner(TEST_GROUP_ID), Some(winner), "{}", transcript_text(&w));
            assert_eq!(w.last_vip_announcer_by_group.get(&TEST_GROUP_ID), Some(&winner));
            assert!(
                w.run_until(healed + 6_000 * MS, is_pair_healthy).unwrap(),
                "seed {seed}\n{}",
                transcript_text(&w)
            );
            let state = w.node_process(winner).unwrap().raft_core.applied_state().clone();
            assert_eq!(w.invariant_checker.acknowledged_change_count(), 3);
            w.invariant_checker.check_no_change_lost(&state).unwrap();
        }
    }

    #[test]
    fn safety_policy_makes_survivor_wait_until_forced() {
        for seed in 0..10 {
            let mut w = form_pair(seed, TwoNodePartitionPolicy::Safety);
            let owner = w.group_owner(TEST_GROUP_ID).unwrap();
            let other = 3 - owner;
            assert!(w.force_standalone(other).unwrap_err().contains("is reachable"));
            w.power_off(owner);
            w.run_for(3_000 * MS).unwrap();
            assert!(w.group_owner(TEST_GROUP_ID).is_none());
            w.force_standalone(other).unwrap();
            assert!(
                w.run_until(w.now + 200 * MS, |w| w.group_owner(TEST_GROUP_ID) == Some(other)).unwrap(),
                "{}",
                transcript_text(&w)
            );
            assert!(w.force_standalone(other).unwrap_err().contains("is already the only voter"));
            w.start_node(owner).unwrap();
            assert!(w.run_until(w.now + 6_000 * MS, is_pair_healthy).unwrap(), "{}", transcript_text(&w));
        }
    }

    /// After a graceful shutdown, the peer can safely continue alone. The stopped process has
    /// certainly exited. Even after a restart, the stopped node cannot own a group without the
    /// peer.
    #[test]
    fn safety_policy_lets_peer_continue_after_graceful_shutdown() {
        for seed in 0..20 {
            for stops_owner in [true, false] {
                let mut w = form_pair(seed, TwoNodePartitionPolicy::Safety);
                let owner = w.group_owner(TEST_GROUP_ID).unwrap();
                let stopped = if stops_owner { owner } else { 3 - owner };
                w.node_process(stopped)
                    .unwrap()
                    .lease_core
                    .lock()
                    .update_local_status(|status| status.stepping_down = true);
                let handed_over = |w: &World| w.node_process(stopped).unwrap().raft_core.has_stepped_down();
                assert!(w.run_until(w.now + 4_000 * MS, handed_over).unwrap(), "{}", transcript_text(&w));
                w.run_for(20 * MS).unwrap();
                w.kill_with_death_notice(stopped, MS);
                w.run_for(MAX_FAILOVER_TIME).unwrap();
                assert_eq!(
                    w.group_owner(TEST_GROUP_ID),
                    Some(3 - stopped),
                    "seed {seed}: {}",
                    transcript_text(&w)
                );
                w.start_node(stopped).unwrap();
                assert!(w.run_until(w.now + 6_000 * MS, is_pair_healthy).unwrap(), "{}", transcript_text(&w));
            }
        }
    }

    #[test]
    fn pending_witness_join_does_not_block_failover() {
        for seed in 0..10 {
            let mut w = form_pair(seed, TwoNodePartitionPolicy::Availability);
            let (owner, leader) = (w.group_owner(TEST_GROUP_ID).unwrap(), w.leader().unwrap());
            let node = Machine::new(3, Role::Witness, &[1, 2, 3], Timing::default()).identity;
            w.submit_request(leader, Request::Join { node, requested_by: "ann".to_owned() }).unwrap();
            w.run_for(200 * MS).unwrap();
            w.power_off(owner);
            assert!(
                w.run_until(w.now + 1_000 * MS, |w| w.group_owner(TEST_GROUP_ID) == Some(3 - owner)).unwrap(),
                "seed {seed}: {}",
                transcript_text(&w)
            );
        }
    }

    /// Regression test from a random seed: a node restarted in standalone mode. Its log held an
    /// acknowledged change that was not yet applied. The node then rejoined its peer without saving
    /// that change, and the change was lost.
    #[test]
    fn standalone_changes_are_kept_after_restart() {
        for seed in 0..20 {
            let mut w = form_pair(seed, TwoNodePartitionPolicy::Availability);
            w.split_pair();
            assert!(
                w.run_until(w.now + 2_000 * MS, |w| w.is_standalone(1) && w.is_standalone(2)).unwrap(),
                "{}",
                transcript_text(&w)
            );
            w.run_for(300 * MS).unwrap();
            let loser = (1..=2)
                .min_by_key(|id| w.node_process(*id).unwrap().raft_core.applied_state().timeline)
                .unwrap();
            w.submit_config_change(loser, 1).unwrap();
            w.submit_config_change(loser, 2).unwrap();
            w.run_for(100 * MS).unwrap();
            assert_eq!(w.invariant_checker.acknowledged_change_count(), 3);
            w.submit_config_change(3 - loser, 1).unwrap();
            w.submit_config_change(3 - loser, 1).unwrap();
            w.kill_node(loser);
            w.start_node(loser).unwrap();
            w.restore_links();
            assert!(w.run_until(w.now + 6_000 * MS, is_pair_healthy).unwrap(), "{}", transcript_text(&w));
            let state = w.node_process(3 - loser).unwrap().raft_core.applied_state().clone();
            w.invariant_checker.check_no_change_lost(&state).unwrap();
        }
    }

    /// Regression test: two of three machines were permanently lost, and forcing the survivor
    /// failed because the cluster was not a pair.
    #[test]
    fn last_of_three_nodes_continues_when_forced_and_others_rejoin() {
        let roles = [Role::Balancer, Role::Balancer, Role::Witness];
        for (seed, survivor) in (0..10).flat_map(|seed| [(seed, 1), (seed, 3)]) {
            let mut w = super::super::faults::form_cluster(seed, &roles, 1).unwrap();
            let others = [1, 2, 3].into_iter().filter(|n| *n != survivor).collect::<Vec<u64>>();
            w.kill_node(others[0]);
            w.run_for(3_000 * MS).unwrap();
            assert!(w.force_standalone(survivor).unwrap_err().contains("is reachable"));
            w.kill_node(others[1]);
            w.run_for(10_000 * MS).unwrap();
            assert_eq!(w.group_owner(TEST_GROUP_ID), None, "seed {seed}: the survivor was not forced yet");
            w.force_standalone(survivor).unwrap();
            let leads = |w: &World| w.leader() == Some(survivor);
            assert!(w.run_until(w.now + 1_000 * MS, leads).unwrap(), "{}", transcript_text(&w));
            w.submit_config_change(survivor, 1).unwrap();
            if survivor == 1 {
                assert!(
                    w.run_until(w.now + 1_000 * MS, |w| w.group_owner(TEST_GROUP_ID) == Some(1)).unwrap(),
                    "{}",
                    transcript_text(&w)
                );
            }
            // The node stays in standalone mode after a restart.
            w.kill_node(survivor);
            w.start_node(survivor).unwrap();
            assert!(w.run_until(w.now + 2_000 * MS, leads).unwrap(), "{}", transcript_text(&w));
            for lost in others {
                w.start_node(lost).unwrap();
            }
            let whole = |w: &World| {
                let three = |n| w.node_process(n).is_some_and(|p| p.raft_core.voters().count() == 3);
                (1..=3).all(three) && w.group_owner(TEST_GROUP_ID).is_some()
            };
            assert!(w.run_until(w.now + 10_000 * MS, whole).unwrap(), "{}", transcript_text(&w));
            let state = w.node_process(survivor).unwrap().raft_core.applied_state().clone();
            w.invariant_checker.check_no_change_lost(&state).unwrap();
            let once =
                |w: &World| w.node_process(survivor).unwrap().raft_core.applied_state().members.len() == 3;
            assert!(
                w.run_until(w.now + 2_000 * MS, once).unwrap(),
                "the old membership entries were not removed"
            );
        }
    }

    /// Regression test: a pair could not recover from a lost disk, because the remaining node had
    /// no quorum to admit its peer.
    #[test]
    fn pair_recovers_from_a_lost_disk() {
        for seed in 0..10 {
            let mut w = form_pair(seed, TwoNodePartitionPolicy::Availability);
            let owner = w.group_owner(TEST_GROUP_ID).unwrap();
            w.power_off(owner);
            w.machine(owner).disk.simulate_disk_loss();
            w.start_node(owner).unwrap();
            assert!(
                w.run_until(w.now + 8_000 * MS, is_pair_healthy).unwrap(),
                "seed {seed}\n{}",
                transcript_text(&w)
            );
        }
    }
}
