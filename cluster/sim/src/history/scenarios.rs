//! One fixed schedule for each way in which a cluster once lost changes or had two owners.

use komainu_protocol::pair::TwoNodePartitionPolicy::Availability;
use komainu_state::Change;
use komainu_state::rules::SafetyRule;

use super::FIRST_HISTORY_SEED;
use super::HistoryAction::*;
use super::run::{check_takeover, force};
use super::schedules::{self, BOOT_GAP_MS, Outcome, change, form, heal, step};
use crate::faults;
use crate::time::MS;

/// Asserts that `scenario` passes for both nodes, and fails for one of them without each of `rules`.
fn assert_needs(rules: &[SafetyRule], scenario: fn(u64) -> Outcome) {
    for node in [1, 2] {
        assert_eq!(scenario(node), Ok(()), "node {node}");
    }
    for rule in rules {
        assert!(rule.run_while_disabled(|| [1, 2].map(scenario)).iter().any(Result::is_err), "{rule:?}");
    }
}

#[test]
fn changes_of_a_survivor_outlast_an_outdated_node_that_boots_first() {
    assert_needs(&[SafetyRule::OfferState, SafetyRule::AdoptNewer], |survivor| {
        let mut w = form(1, Some(Availability))?;
        w.power_off(3 - survivor);
        w.run_for(500 * MS)?;
        change(&mut w, survivor, "ann")?;
        step(&mut w, PowerOffAll, 0)?;
        step(&mut w, Start { node: 3 - survivor }, BOOT_GAP_MS)?;
        heal(&mut w).map(drop)
    });
}

#[test]
fn outdated_leader_accepts_no_change_while_the_newer_state_is_on_its_way() {
    // The outdated node keeps leading in only one of the two orders.
    let accepted_changes = [(1, 2), (2, 1)].map(|(outdated, newer)| {
        let mut w = form(1, Some(Availability)).unwrap();
        w.power_off(outdated);
        w.run_for(500 * MS).unwrap();
        change(&mut w, newer, "ann").unwrap();
        step(&mut w, PowerOffAll, 0).unwrap();
        step(&mut w, Start { node: outdated }, BOOT_GAP_MS).unwrap();
        step(&mut w, Start { node: newer }, 0).unwrap();
        w.run_for(MS).unwrap();
        for _ in 0..100 {
            w.submit_marked_change(outdated, |_, _| None).unwrap();
            w.run_for(10 * MS).unwrap();
        }
        let state = heal(&mut w).unwrap();
        assert!(state.conflicts.is_empty() && state.user("ann").is_none());
        state.certificates.len()
    });
    assert!(
        accepted_changes.iter().any(|n| *n > 50),
        "too few changes after the merge: {accepted_changes:?}"
    );
}

#[test]
fn newer_state_outlasts_a_restored_node_that_boots_first() {
    assert_needs(&[SafetyRule::DetectDivergence], schedules::boot_a_restored_node_first);
}

#[test]
fn conflict_keeps_both_states_and_no_removed_user() {
    let rules = [
        SafetyRule::KeepConflict,
        SafetyRule::RemovedAccess,
        SafetyRule::UniqueRevisions,
        SafetyRule::YieldToHigher,
    ];
    assert_needs(&rules, |first| {
        let mut w = form(first, Some(Availability))?;
        step(&mut w, Isolate { node: 1, one_way: false }, 1_000)?;
        change(&mut w, first, "ann")?;
        change(&mut w, 3 - first, "bob")?;
        let state = heal(&mut w)?;
        let id = state.conflicts.first().ok_or("no conflict is kept")?.id;
        w.submit_marked_change(w.leader().ok_or("no leader")?, |_, _| Some(Change::ConflictRestore { id }))?;
        let restored = heal(&mut w)?;
        (restored.full_document() == state.conflicts[0].state.document)
            .then_some(())
            .ok_or("not restored".to_owned())
    });
}

#[test]
fn rejoining_node_takes_over_although_the_replacement_of_its_store_never_arrives() {
    assert_needs(&[SafetyRule::KeepUntilReplaced], |standby| {
        for restarts_again in [false, true] {
            let mut w = form(1, Some(Availability))?;
            step(&mut w, Block { node: standby, tcp: true }, 0)?;
            step(&mut w, Stop { node: standby, restarts: true, is_isolated: false }, 1_000)?;
            if restarts_again {
                w.power_off(standby);
            }
            check_takeover(&mut w, standby).map_err(|violation| violation.to_string())?;
            heal(&mut w)?;
        }
        Ok(())
    });
}

#[test]
fn node_that_has_yielded_does_not_activate_its_pending_timeline() {
    assert_needs(&[SafetyRule::YieldIsFinal], schedules::yield_during_a_slow_write);
}

#[test]
fn damaged_stores_never_found_an_empty_cluster_and_recover_from_the_last_good_state() {
    assert_needs(&[SafetyRule::NoEmptyFounding, SafetyRule::LastGoodState], |intact_count| {
        let mut w = form(1, None)?;
        step(&mut w, PowerOffAll, 0)?;
        (intact_count..=3).try_for_each(|node| step(&mut w, Damage { node }, 0))?;
        [2, 3].into_iter().try_for_each(|node| step(&mut w, Start { node }, 2_000))?;
        w.leader().map_or(Ok(()), |node| Err(format!("n{node} leads an empty cluster")))?;
        heal(&mut w).map(drop)
    });
}

#[test]
fn stop_during_a_pending_switch_to_standalone_mode_is_not_clean() {
    assert_needs(&[SafetyRule::NoCleanStopWhileStarting], schedules::stop_during_a_slow_write);
}

#[test]
fn node_that_hears_a_deaf_owner_does_not_serve_beside_it() {
    assert_needs(&[SafetyRule::DeferToDeafPeer], schedules::boot_a_deaf_node);
}

#[test]
fn node_whose_probe_finds_the_owner_does_not_take_over() {
    assert_needs(&[SafetyRule::ProbeFirst], schedules::boot_without_heartbeats);
}

/// Regression test: the peer took over during the stall, and the deaf node then resumed at once.
#[test]
fn deaf_owner_that_has_stalled_gives_its_peer_time_to_stop() {
    assert_needs(&[SafetyRule::ListenAfterStall], schedules::stall_a_deaf_owner);
}

#[test]
fn forcing_a_witness_that_is_cut_off_loses_no_change_of_the_majority() {
    let scenario = |seed| {
        let mut w = form(seed, None)?;
        step(&mut w, Isolate { node: 3, one_way: false }, 1_000)?;
        let leader = w.leader().ok_or("no leader")?;
        change(&mut w, leader, "ann")?;
        force(&mut w, 3)?.then_some(()).ok_or("the witness cannot be forced")?;
        w.run_for(500 * MS)?;
        heal(&mut w).map(drop)
    };
    assert_needs(&[], scenario);
    // The change must also survive if the witness leads afterwards, as it does beside release 0.9.0.
    SafetyRule::ServingSideLeads.run_while_disabled(|| assert_needs(&[], scenario));
}

/// A node that has not heard an absent member must not take it for the oldest release.
#[test]
fn absent_member_blocks_no_command_after_a_cold_start() {
    let mut w = form(1, None).unwrap();
    step(&mut w, PowerOffAll, 0).unwrap();
    [2, 3].into_iter().for_each(|node| step(&mut w, Start { node }, 1_000).unwrap());
    let (leader, serial) = (w.leader().unwrap(), "A1".to_owned());
    let revoke = Change::AdminCertificateRevoke { serial, issuer: String::new(), name: String::new() };
    w.submit_marked_change(leader, |_, _| Some(revoke)).unwrap();
    w.run_for(100 * MS).unwrap();
    assert!(w.node_process(leader).unwrap().raft_core.applied_state().is_revoked("A1", ""));
}

#[test]
fn random_runs_violate_no_invariant() {
    let seeds =
        std::env::var("SEEDS").ok().and_then(|seeds| seeds.parse::<u64>().ok()).map_or(50, |all| all / 10);
    for seed in (1..=seeds).map(|seed| FIRST_HISTORY_SEED + seed) {
        assert_eq!(faults::run_seed(seed, false).1, Ok(()), "run `make sim SEEDS=1 SEED={seed}`");
    }
}
