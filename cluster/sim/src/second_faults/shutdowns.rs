//! Fixed sequences in which two or three nodes of a cluster with a witness stop, crash and boot.

use komainu_proto::domain::GroupId;
use komainu_state::timing::ABSENCE_TIMEOUT;

use super::fault::Fault::{self, Crash, Cut, Distant, Stop};
use super::site::{self, GROUP, Site, WITNESS, expect, expect_service};
use crate::time::MS;
use crate::world::World;

const ORDERS: [[u64; 3]; 6] = [[1, 2, 3], [1, 3, 2], [2, 1, 3], [2, 3, 1], [3, 1, 2], [3, 2, 1]];
/// The number of lines from the end of its transcript that a failure shows.
const TRANSCRIPT_LINES: usize = 40;
const SECOND_GROUP: GroupId = GroupId(2);

/// A sequence for the nodes in the given order. It begins with node 1 as the owner.
type Sequence = fn(&mut World, Site, [u64; 3]) -> Result<(), String>;

const SEQUENCES: [(&str, Sequence); 10] = [
    ("a second node stops after a stop", |w, _, order| second_node_stops(w, Stop(order[0]), order)),
    ("a second node stops after a crash", |w, _, order| second_node_stops(w, Crash(order[0]), order)),
    ("two nodes stop at once", two_nodes_stop_at_once),
    ("a balancer fails beside a distant witness", balancer_fails_beside_distant_witness),
    ("two nodes crash at once", two_nodes_crash),
    ("one balancer boots alone", one_balancer_boots),
    ("two nodes boot after a shutdown", two_nodes_boot),
    ("a node returns to a standalone balancer and fails again", node_returns_to_standalone_balancer),
    ("the only voter boots behind a blocked port", only_voter_boots_behind_blocked_port),
    ("another host answers for one group", another_host_answers_for_one_group),
];

/// Runs every sequence in every order, with both policies and both timings. Returns the failures.
pub(crate) fn run_sequences() -> Vec<String> {
    let mut failures = Vec::new();
    for (site, is_slow) in site::witness_sites_and_timings() {
        for ((name, sequence), order) in SEQUENCES.into_iter().flat_map(|s| ORDERS.map(|order| (s, order))) {
            let timing = site::timing(is_slow);
            let result = site.start(timing, ABSENCE_TIMEOUT).and_then(|mut w| {
                w.verbose = true;
                sequence(&mut w, site, order).map_err(|why| {
                    let lines = &w.transcript[w.transcript.len().saturating_sub(TRANSCRIPT_LINES)..];
                    format!("{why}\n{}", lines.join("\n"))
                })
            });
            failures.extend(
                result.err().map(|why| format!("{name}, {site:?}, slow: {is_slow}, {order:?}: {why}")),
            );
        }
    }
    failures
}

fn wait_for_votes(w: &mut World) -> Result<(), String> {
    w.run_for(w.machines[&1].timing.max_election_timeout.as_nanos() as u64 * 4 + 3_000 * MS)
}

/// Checks that the balancer `node` serves, or can be forced if the cluster waits.
fn expect_service_or_force(w: &mut World, site: Site, node: u64) -> Result<(), String> {
    if site::is_served_in_time(w)? {
        return Ok(());
    }
    expect(!site.prefers_availability(), "the last balancer does not continue alone")?;
    site::force_survivor(w, &[Crash(3 - node)])
}

fn second_node_stops(w: &mut World, first: Fault, [_, second, last]: [u64; 3]) -> Result<(), String> {
    first.apply(w)?;
    wait_for_votes(w)?;
    Stop(second).apply(w)?;
    if last == WITNESS { Ok(()) } else { expect_service(w, "after the second stop") }
}

/// The second stop begins at various moments of the first one.
fn two_nodes_stop_at_once(w: &mut World, _: Site, [first, second, last]: [u64; 3]) -> Result<(), String> {
    let beat = w.machines[&1].timing.heartbeat_interval.as_nanos() as u64;
    for delay in [0, beat / 2, beat * 2].into_iter().filter(|_| last != WITNESS) {
        w.begin_graceful_stop(first)?;
        w.run_until(w.now + delay, |w| w.has_stepped_down(first))?;
        let is_first_done = w.has_stepped_down(first);
        w.begin_graceful_stop(second)?;
        // A daemon that has decided to exit does so whatever happens next.
        if is_first_done {
            w.run_for(MS)?;
            w.finish_graceful_stop(first)?;
        }
        for _ in 0..2 {
            let is_done = |w: &World, node: u64| w.node_process(node).is_some() && w.has_stepped_down(node);
            let is_running = [first, second].iter().any(|node| w.node_process(*node).is_some());
            if is_running {
                w.run_until(w.now + 20_000 * MS, |w| is_done(w, first) || is_done(w, second))?;
                w.finish_graceful_stop(if is_done(w, first) || w.node_process(second).is_none() {
                    first
                } else {
                    second
                })?;
            }
        }
        expect_service(w, "after two stops at once")?;
        [first, second].into_iter().try_for_each(|node| w.start_node(node))?;
        site::wait_until_whole(w)?;
    }
    Ok(())
}

fn balancer_fails_beside_distant_witness(w: &mut World, _: Site, [a, b, _]: [u64; 3]) -> Result<(), String> {
    let failure = if a == WITNESS { Stop(b) } else { Crash(a) };
    Distant(WITNESS).apply(w)?;
    wait_for_votes(w)?;
    failure.apply(w)?;
    expect_service(w, "beside the distant witness")
}

fn two_nodes_crash(w: &mut World, site: Site, [a, b, last]: [u64; 3]) -> Result<(), String> {
    [a, b].into_iter().for_each(|node| w.power_off(node));
    wait_for_votes(w)?;
    if last == WITNESS { Ok(()) } else { expect_service_or_force(w, site, last) }
}

fn shut_down(w: &mut World, order: [u64; 3]) -> Result<(), String> {
    order.into_iter().try_for_each(|node| Stop(node).apply(w).and_then(|()| w.run_for(1_000 * MS)))?;
    order.into_iter().for_each(|node| w.power_off(node));
    Ok(())
}

fn one_balancer_boots(w: &mut World, site: Site, order: [u64; 3]) -> Result<(), String> {
    for node in [1, 2] {
        shut_down(w, order)?;
        w.start_node(node)?;
        expect_service_or_force(w, site, node)?;
        (1..=3).filter(|other| *other != node).try_for_each(|other| w.start_node(other))?;
        site::wait_until_whole(w)?;
    }
    Ok(())
}

fn two_nodes_boot(w: &mut World, site: Site, order: [u64; 3]) -> Result<(), String> {
    for absent in 1..=3 {
        shut_down(w, order)?;
        (1..=3).filter(|node| *node != absent).try_for_each(|node| w.start_node(node))?;
        match order[2] == WITNESS || order[2] != absent {
            true => expect_service(w, "after two nodes have booted")?,
            false => expect_service_or_force(w, site, 3 - absent)?,
        }
        w.start_node(absent)?;
        site::wait_until_whole(w)?;
    }
    Ok(())
}

/// The node is a learner or a voter for various times before it fails.
fn node_returns_to_standalone_balancer(w: &mut World, site: Site, order: [u64; 3]) -> Result<(), String> {
    let [returning, _, last] = order;
    two_nodes_crash(w, site, order)?;
    let election = w.machines[&1].timing.min_election_timeout.as_nanos() as u64;
    for time in (1..8).map(|count| count * election / 2).filter(|_| last != WITNESS) {
        w.start_node(returning)?;
        w.run_for(time)?;
        w.power_off(returning);
        let is_down = w.run_until(w.now + 3 * election, |w| w.group_owner(GROUP) != Some(last))?;
        expect(!is_down, "the owner needs the node that has returned")?;
    }
    Ok(())
}

/// The other balancer has been forced. The switch port of the repaired one does not forward yet.
fn only_voter_boots_behind_blocked_port(
    w: &mut World,
    site: Site,
    [a, b, last]: [u64; 3],
) -> Result<(), String> {
    if last == WITNESS {
        return Ok(());
    }
    [Stop(a), Stop(b), Crash(last)].into_iter().try_for_each(|fault| fault.apply(w))?;
    [a, b].into_iter().try_for_each(|node| w.start_node(node))?;
    expect_service_or_force(w, site, 3 - last)?;
    [Cut(last, a), Cut(last, b)].into_iter().try_for_each(|fault| fault.apply(w))?;
    w.service_network.nodes_without_gateway.insert(last);
    w.start_node(last)?;
    let serves =
        w.run_until(w.now + 30_000 * MS, |w| w.machines[&last].valid_lease_epoch(GROUP, w.now).is_some())?;
    expect(!serves, "the group has two owners")?;
    w.restore_links();
    site::wait_until_whole(w)
}

/// The last balancer restarts, or the two other nodes crash, while a host answers for a VIP.
fn another_host_answers_for_one_group(
    w: &mut World,
    site: Site,
    [a, b, last]: [u64; 3],
) -> Result<(), String> {
    if last == WITNESS {
        return Ok(());
    }
    w.submit_config_change(1, 2)?;
    wait_for_votes(w)?;
    let crashes_at_once = site.prefers_availability() && a == WITNESS;
    if crashes_at_once {
        [a, b].into_iter().for_each(|node| w.power_off(node));
    } else {
        [Stop(a), Stop(b), Stop(last)].into_iter().try_for_each(|fault| fault.apply(w))?;
        w.start_node(last)?;
    }
    w.service_network.groups_claimed_by_a_host.insert(SECOND_GROUP);
    wait_for_votes(w)?;
    expect_service(w, "in the group that no other host answers for")?;
    let is_served = |w: &World| w.group_owner(SECOND_GROUP).is_some();
    expect(!w.run_until(w.now + 10_000 * MS, is_served)?, "two hosts answer for a VIP")?;
    if last == 1 {
        w.service_network.groups_claimed_by_a_host.clear();
    } else {
        w.force_standalone(last)?;
    }
    expect(w.run_until(w.now + 10_000 * MS, is_served)?, "the group stays down")
}

#[cfg(test)]
mod tests {
    #[test]
    fn last_balancer_serves_after_every_sequence() {
        assert_eq!(super::run_sequences(), Vec::<String>::new());
    }
}
