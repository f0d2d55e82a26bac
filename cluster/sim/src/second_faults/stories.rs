//! Random runs of two parts. In the first part, faults begin and end at any moment, so that nodes
//! return between two changes of the voters. The second part is a story with a known right ending.

use komainu_proto::domain::{Health, NodeId};
use komainu_protocol::consensus::Request;
use komainu_state::Change;
use komainu_state::api::HealthObservation;

use super::cells::Cell;
use super::fault::Fault::{self, *};
use super::site::{
    self, GROUP, SHORT_ABSENCE, Site, WITNESS, expect, expect_service, voter_count, wait_until_whole,
};
use crate::history::{self, HistoryAction};
use crate::random::Random;
use crate::time::MS;
use crate::world::World;

/// Seeds from this value on check the service while faults last.
pub const FIRST_SECOND_FAULT_SEED: u64 = 3 << 40;

type Story = fn(&mut World, &mut Random, Site) -> Result<(), String>;

/// The stories, each with the kinds of cluster that it applies to.
const STORIES: [(Story, &[Site]); 17] = [
    (two_faults, &Site::ALL),
    (two_faults, &[Site::Witness]),
    (partition_and_second_fault, &[Site::Witness]),
    (switchover_without_witness, &[Site::Witness]),
    (flapping_witness, &[Site::Witness, Site::WitnessOrStandalone]),
    (site_shutdown, &[Site::Witness]),
    (second_node_stops, &[Site::Witness]),
    (witness_leads, &[Site::Witness]),
    (removal, &[Site::Witness, Site::AvailabilityPair]),
    (balancer_is_removed, &[Site::Witness, Site::WitnessOrStandalone]),
    (only_voter_loses_its_disk, &[Site::Witness]),
    (only_voter_restarts_from_old_disk, &[Site::Witness]),
    (others_found_an_empty_cluster, &[Site::Witness]),
    (only_voter_cannot_write, &[Site::Witness]),
    (distant_witness, &[Site::Witness]),
    (change_without_disks, &[Site::AvailabilityPair]),
    (backend_dies_without_commits, &[Site::SafetyPair, Site::AvailabilityPair, Site::Witness]),
];

/// Runs the story of one seed. With `verbose`, the returned `World` contains a transcript.
pub(crate) fn run_story(seed: u64, verbose: bool) -> (World, Result<(), String>) {
    let r = &mut Random(seed);
    let (story, sites) = *pick(r, &STORIES);
    let site = *pick(r, sites);
    let mut w = site.build(r.next_u64(), SHORT_ABSENCE);
    (w.verbose, w.interleaves_threads) = (verbose, true);
    w.log(0, || format!("{site:?}"));
    let result =
        site::form(&mut w).and_then(|()| brief_faults(&mut w, r, site)).and_then(|()| story(&mut w, r, site));
    (w, result)
}

fn pick<'a, T>(r: &mut Random, items: &'a [T]) -> &'a T {
    &items[r.below(items.len() as u64) as usize]
}

fn owner(w: &World) -> Result<u64, String> {
    w.group_owner(GROUP).ok_or_else(|| "the group has no owner".to_owned())
}

/// Applies and repairs a few faults. Most waits end near a change of the voters.
fn brief_faults(w: &mut World, r: &mut Random, site: Site) -> Result<(), String> {
    let (all, mut active) = (Fault::all(site.node_count()), Vec::<Fault>::new());
    for _ in 0..r.below(8) {
        if active.len() as u64 > r.below(3) {
            active.swap_remove(r.below(active.len() as u64) as usize).repair(w)?;
        } else {
            let node = 1 + r.below(site.node_count());
            let any = *pick(r, &all);
            let fault = *pick(r, &[Crash(node), Stop(node), any]);
            fault.apply(w)?;
            active.push(fault);
        }
        if let Some(leader) = w.leader().filter(|_| r.below(3) == 0) {
            w.submit_config_change(leader, 1)?;
        }
        let earliest = *pick(r, &[0, 0, 450, SHORT_ABSENCE.as_millis() as u64]);
        w.run_for(earliest * MS + r.below(300 * MS))?;
    }
    active.into_iter().try_for_each(|fault| fault.repair(w))?;
    wait_until_whole(w)
}

fn two_faults(w: &mut World, r: &mut Random, site: Site) -> Result<(), String> {
    let all = Fault::all(site.node_count());
    let (node, other) = (1 + r.below(site.node_count()), 1 + r.below(site.node_count()));
    let any = [*pick(r, &all), *pick(r, &all)];
    let first = *pick(r, &[Crash(node), Stop(node), FailedDisk(node), any[0], any[0]]);
    let second = *pick(r, &[Crash(other), Stop(other), any[1]]);
    Cell { site, first, second, is_late: true }.run(w, |_| Ok(())).map(drop)
}

fn partition_and_second_fault(w: &mut World, r: &mut Random, site: Site) -> Result<(), String> {
    let (first, owner) = (*pick(r, &[Cut(1, 2), Distant(WITNESS)]), owner(w)?);
    let second = *pick(r, &[Crash(owner), Crash(3 - owner), Ineligible(owner)]);
    // An attempt to transfer leadership may have failed in the first part.
    let wait = |w: &mut World| if second == Ineligible(owner) { w.run_for(30_000 * MS) } else { Ok(()) };
    Cell { site, first, second, is_late: true }.run(w, wait).map(drop)
}

fn switchover_without_witness(w: &mut World, r: &mut Random, _: Site) -> Result<(), String> {
    site::apply_and_settle(w, *pick(r, &[Crash(WITNESS), Stop(WITNESS)]))?;
    let former = owner(w)?;
    w.switchover(former, "g0", Some(3 - former))?;
    w.run_until(w.now + 35_000 * MS, |w| w.leader() == Some(3 - former))?;
    w.run_for(500 * MS)?;
    Crash(former).apply(w)?;
    expect(
        !w.run_until(w.now + 1_000 * MS, |w| w.group_owner(GROUP).is_none())?,
        "the standby's crash stops the service",
    )
}

fn flapping_witness(w: &mut World, r: &mut Random, _: Site) -> Result<(), String> {
    let epoch = |w: &World, node: u64| w.machines[&node].valid_lease_epoch(GROUP, w.now);
    let node = owner(w)?;
    let before = epoch(w, node);
    let watch = |w: &mut World, r: &mut Random| {
        let has_changed = w.run_until(w.now + r.below(2_000 * MS), |w| epoch(w, node) != before)?;
        expect(!has_changed, "a flapping witness interrupts the owner")
    };
    for _ in 0..4 {
        let fault = *pick(r, &[Crash(WITNESS), Stop(WITNESS), Deaf(WITNESS)]);
        fault.apply(w)?;
        watch(w, r)?;
        fault.repair(w)?;
        watch(w, r)?;
    }
    wait_until_whole(w)
}

/// Both balancers stop before the witness. Any two nodes can then restart the cluster.
fn site_shutdown(w: &mut World, r: &mut Random, _: Site) -> Result<(), String> {
    let first = 1 + r.below(2);
    for node in [first, 3 - first, WITNESS] {
        Stop(node).apply(w)?;
        w.run_for(*pick(r, &[0, 500, 2_500, 2_500]) * MS)?;
    }
    let absent = *pick(r, &[first, 3 - first, 3 - first, WITNESS]);
    (1..=3).filter(|node| *node != absent).try_for_each(|node| w.start_node(node))?;
    expect_service(w, "after two nodes have booted")
}

/// A second node stops cleanly before the first one has lost its vote.
fn second_node_stops(w: &mut World, r: &mut Random, _: Site) -> Result<(), String> {
    let balancer = 1 + r.below(2);
    let [first, second] = *pick(r, &[[balancer, WITNESS], [WITNESS, balancer]]);
    Stop(first).apply(w)?;
    w.run_for(r.below(1_000 * MS))?;
    Stop(second).apply(w)?;
    expect_service(w, "after the second stop")
}

/// The witness leads while one balancer stops. It must not become the only voter.
fn witness_leads(w: &mut World, r: &mut Random, _: Site) -> Result<(), String> {
    let node = owner(w)?;
    Cut(1, 2).apply(w)?;
    w.submit_config_change(node, 1)?;
    w.run_for(300 * MS)?;
    pick(r, &[Stop(node), Crash(node)]).apply(w)?;
    let is_alone = |w: &World| w.leader() == Some(WITNESS) && voter_count(w) == 1;
    expect(!w.run_until(w.now + 5_000 * MS, is_alone)?, "the witness is the only voter")?;
    Crash(WITNESS).apply(w)?;
    expect_service(w, "by the last balancer")
}

/// A node is removed while it is off. It stays out when it boots, and a remaining pair fails over.
fn removal(w: &mut World, r: &mut Random, site: Site) -> Result<(), String> {
    let node = owner(w)?;
    let removed = if site == Site::Witness { WITNESS } else { 3 - node };
    pick(r, &[Crash(removed), Stop(removed)]).apply(w)?;
    w.run_for(500 * MS + r.below(2_000 * MS))?;
    w.submit_request(node, Request::Leave { node: NodeId(removed), requested_by: "operator".to_owned() })?;
    w.run_for(1_000 * MS)?;
    w.start_node(removed)?;
    w.run_for(2_000 * MS)?;
    let state = w.node_process(node).ok_or("the owner does not run")?.raft_core.applied_state();
    expect(state.member(NodeId(removed)).is_none(), "the removed node is a member again")?;
    Crash(node).apply(w)?;
    match site {
        Site::Witness => expect_service(w, "by the remaining pair"),
        _ => expect(!site::is_served_within(w, 7_000 * MS)?, "the removed node serves"),
    }
}

/// A balancer is removed while it is off. The other balancer does not need the witness, and the
/// witness alone keeps the removed one from serving.
fn balancer_is_removed(w: &mut World, r: &mut Random, _: Site) -> Result<(), String> {
    let node = owner(w)?;
    let removed = 3 - node;
    pick(r, &[Crash(removed), Stop(removed)]).apply(w)?;
    w.run_for(500 * MS + r.below(2_000 * MS))?;
    let leader = w.leader().ok_or("the cluster has no leader")?;
    w.submit_request(leader, Request::Leave { node: NodeId(removed), requested_by: "operator".to_owned() })?;
    w.run_for(2_000 * MS)?;
    if r.below(2) == 0 {
        Crash(WITNESS).apply(w)?;
        let is_down = |w: &World| w.group_owner(GROUP).is_none();
        return expect(!w.run_until(w.now + 2_000 * MS, is_down)?, "the last balancer needs the witness");
    }
    Crash(node).apply(w)?;
    w.start_node(removed)?;
    let is_served = |w: &World| w.group_owner(GROUP).is_some();
    w.run_for(500 * MS)?;
    expect(!w.run_until(w.now + 10_000 * MS, is_served)?, "the removed node serves")
}

/// The only voter loses its disk just after it has acknowledged a change.
fn only_voter_loses_its_disk(w: &mut World, r: &mut Random, _: Site) -> Result<(), String> {
    site::apply_and_settle(w, Crash(WITNESS))?;
    let (node, acknowledged) = (owner(w)?, w.invariant_checker.acknowledged_change_count());
    Fault::BlockedTcp(1, 2).apply(w)?;
    BlockedUdp(node, 3 - node).apply(w)?;
    w.submit_config_change(node, 1)?;
    let is_acknowledged = |w: &World| w.invariant_checker.acknowledged_change_count() > acknowledged;
    w.run_until(w.now + r.below(50 * MS), is_acknowledged)?;
    w.restore_links();
    expect(w.run_until(w.now + 1_000 * MS, is_acknowledged)?, "the change is not acknowledged")?;
    history::perform(w, &HistoryAction::Wipe { node })?;
    w.run_for(1_500 * MS)?;
    site::force_survivor(w, &[Crash(node)])?;
    let survivor = w.node_process(3 - node).ok_or("the survivor does not run")?;
    w.invariant_checker.check_no_change_lost(survivor.raft_core.applied_state())
}

/// A node is restored from a backup in which it is the only voter, and exchanges no heartbeats.
fn only_voter_restarts_from_old_disk(w: &mut World, _: &mut Random, _: Site) -> Result<(), String> {
    site::apply_and_settle(w, Stop(WITNESS))?;
    let node = owner(w)?;
    history::perform(w, &HistoryAction::BackUp { node })?;
    w.start_node(WITNESS)?;
    w.run_for(2_000 * MS)?;
    history::perform(w, &HistoryAction::Revert { node })?;
    // The probe of the service network must prevent a second owner.
    w.has_broken_quorum = false;
    w.nodes_without_udp.insert(node);
    w.run_for(1_000 * MS)?;
    w.start_node(node)?;
    w.run_for(2_000 * MS)
}

/// Both other nodes get new disks, and start where they cannot hear the only voter.
fn others_found_an_empty_cluster(w: &mut World, _: &mut Random, _: Site) -> Result<(), String> {
    site::apply_and_settle(w, Crash(WITNESS))?;
    let node = owner(w)?;
    for other in [3 - node, WITNESS] {
        Cut(node, other).apply(w)?;
        history::perform(w, &HistoryAction::Wipe { node: other })?;
        w.start_node(other)?;
    }
    w.run_for(8_000 * MS)?;
    for other in [3 - node, WITNESS] {
        Cut(node, other).repair(w)?;
    }
    let is_whole = |w: &World| {
        let states = || (1..=3).filter_map(|n| w.node_process(n)).map(|p| p.raft_core.applied_state());
        states().filter(|state| state.revision > 0).count() == 3
    };
    expect(w.run_until(w.now + 10_000 * MS, is_whole)?, "the empty cluster does not join the serving node")
}

/// The only voter's disk breaks before the witness returns. The owner must not depend on another node.
fn only_voter_cannot_write(w: &mut World, r: &mut Random, _: Site) -> Result<(), String> {
    site::apply_and_settle(w, Stop(WITNESS))?;
    let node = owner(w)?;
    site::apply_and_settle(w, *pick(r, &[FailedDisk(node), HungDisk(node)]))?;
    w.start_node(WITNESS)?;
    w.run_for(500 * MS + r.below(1_000 * MS))?;
    site::apply_and_settle(w, Crash(3 - node))?;
    expect_service(w, "by the owner with the broken disk")
}

/// The standby crashes beside a distant witness. The owner serves again before the absence timeout.
fn distant_witness(w: &mut World, _: &mut Random, _: Site) -> Result<(), String> {
    site::apply_and_settle(w, Distant(WITNESS))?;
    Crash(3 - owner(w)?).apply(w)?;
    w.run_for(200 * MS)?;
    expect(site::is_served_within(w, 800 * MS)?, "the owner waits for the distant witness")
}

/// Both disks of a pair break, and an administrator makes a change before the power fails.
fn change_without_disks(w: &mut World, r: &mut Random, _: Site) -> Result<(), String> {
    let faults = [1, 2].map(|node| *pick(r, &[FailedDisk(node), HungDisk(node)]));
    faults.iter().try_for_each(|fault| fault.apply(w))?;
    for _ in 0..4 {
        w.run_for(r.below(4_000 * MS))?;
        w.leader().map_or(Ok(()), |leader| w.submit_config_change(leader, 1))?;
    }
    w.run_for(100 * MS)?;
    [Crash(1), Crash(2)].iter().try_for_each(|fault| fault.apply(w))?;
    [Crash(1), Crash(2)].iter().try_for_each(|fault| fault.repair(w))?;
    wait_until_whole(w)
}

/// The owner must stop using a dead backend, and use it again, although too few disks work.
fn backend_dies_without_commits(w: &mut World, r: &mut Random, site: Site) -> Result<(), String> {
    site::submit(w, "operator".to_owned(), Change::ServiceAdd { service: history::service(1) })?;
    w.run_for(200 * MS)?;
    let (node, healthy) = (owner(w)?, 1 + r.below(site.node_count()));
    for health in [Health::Up, Health::Down, Health::Up] {
        let process = w.node_process(node).ok_or("the owner does not run")?;
        let backend = process.raft_core.applied_state().services.first().ok_or("no service")?.backends[0].id;
        process.lease_core.lock().handle_check_result(HealthObservation {
            backend,
            health,
            busy: false,
            reason: String::new(),
        });
        w.process_node_outputs(node)?;
        let is_applied = |w: &World| {
            w.node_process(node)
                .is_some_and(|p| p.raft_core.served_state().services[0].backends[0].health == health)
        };
        expect(w.run_until(w.now + 2_500 * MS, is_applied)?, "the owner ignores its own health check")?;
        (1..=site.node_count()).filter(|n| *n != healthy).try_for_each(|n| FailedDisk(n).apply(w))?;
    }
    expect_service(w, "while the disks are broken")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::for_each_seed;

    #[test]
    fn random_stories_end_well() {
        for_each_seed(1..121, 2, |seed| {
            assert_eq!(run_story(FIRST_SECOND_FAULT_SEED + seed, false).1, Ok(()), "seed {seed}");
            true
        });
    }
}
