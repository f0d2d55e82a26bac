//! Tests of backup backends and slow start.

use std::time::Duration;

use super::*;
use crate::time::Instant;

const SLOW_START_STEP: Duration = Duration::from_secs(10);

pub(super) fn state_machine_with_service(change: impl FnOnce(&mut Service)) -> TestStateMachine {
    let mut m = TestStateMachine::new();
    let mut d = three_backend_document();
    change(&mut d.services[0]);
    m.apply_document(d);
    m.mark_all_backends_up();
    m
}

#[test]
fn backups_take_flows_only_while_no_other_backend_can() {
    let mut m = state_machine_with_service(|web| web.backends[2].backup = true);
    assert_eq!(m.backend_weights(), [("be1", 1, 1), ("be2", 1, 1), ("be3", 0, 0)]);
    m.set_health("be1", Health::Down);
    assert_eq!(m.backend_weights()[2], ("be3", 0, 0));
    assert!(!m.web_service().is_using_backup_backends());
    m.set_admin_state("be2", AdminState::Draining);
    assert_eq!(m.backend_weights(), [("be1", 0, 1), ("be2", 0, 1), ("be3", 1, 0)]);
    assert!(
        m.web_service().is_using_backup_backends()
            && m.web_service().allowed_traffic(m.backend_named("be2")).includes_open_connections(),
        "the drained one keeps its flows"
    );
    m.set_health("be1", Health::Up);
    assert_eq!(m.backend_weights(), [("be1", 1, 1), ("be2", 0, 1), ("be3", 0, 0)]);
    assert!(
        !m.web_service().is_using_backup_backends()
            && m.web_service().allowed_traffic(m.backend_named("be3")).includes_open_connections(),
        "the backup keeps its flows"
    );
    // If all backends are backups, they serve normally.
    let m = state_machine_with_service(|web| web.backends.iter_mut().for_each(|b| b.backup = true));
    assert_eq!(m.backend_weights(), [("be1", 1, 1), ("be2", 1, 1), ("be3", 1, 1)]);
    assert!(!m.web_service().is_using_backup_backends());
}

#[test]
fn recovered_backend_gains_weight_in_steps() {
    let mut m = state_machine_with_service(|web| web.slow_start_ms = Some(30_000));
    // The first backends skip slow start, because no other backend could take their load.
    assert_eq!(m.backend_weights(), [("be1", 4, 4), ("be2", 4, 4), ("be3", 4, 4)]);
    for name in ["be1", "be2"] {
        m.set_health(name, Health::Down);
    }
    m.mark_all_backends_up();
    let mut timers = Timers::new();
    let mut now = Instant(1);
    for (weight, percent) in [(1, Some(25)), (2, Some(50)), (3, Some(75)), (4, None)] {
        assert_eq!(m.backend_weights(), [("be1", weight, 4), ("be2", weight, 4), ("be3", 4, 4)]);
        assert_eq!(m.web_service().slow_start_percent(m.backend_named("be1")), percent);
        assert!(m.web_service().transition.is_some(), "flows from before stay where they are");
        assert_eq!(timers.update_from_state(&m.state, now, None).changes, []);
        now = now.saturating_add(SLOW_START_STEP);
        let due = timers.update_from_state(&m.state, now, None).changes;
        // One change raises the weights of both backends.
        assert_eq!(due.len(), usize::from(percent.is_some()), "{due:?}");
        due.into_iter().for_each(|change| assert!(m.apply_ok(change).changed));
    }
    let service = m.web_service().id;
    let stale = Change::SlowStart { service, started_index: 1, shares: 2 };
    assert!(matches!(m.expect_rejection(stale), Rejection::Superseded { .. }));
}

/// Lets one backend recover every 10 ms. Returns the number of moments at which steps were due, and the
/// longest slow start.
fn run_staggered_slow_starts(count: u8) -> (usize, Duration) {
    let mut m = state_machine_with_service(|web| {
        web.slow_start_ms = Some(9000);
        let first = web.backends[0].clone();
        web.backends.extend((0..count).map(|n| Backend {
            name: format!("new{n}"),
            address: [10, 9, 0, n + 1].into(),
            ..first.clone()
        }));
    });
    (0..count).for_each(|n| m.set_health(&format!("new{n}"), Health::Down));
    let (mut timers, mut moments, mut longest_ms) = (Timers::new(), 0, 0);
    for tick in 0..1500_u64 {
        let now = Instant(tick * 10_000_000);
        if tick < u64::from(count) {
            m.set_health(&format!("new{tick}"), Health::Up);
        }
        let due = timers.update_from_state(&m.state, now, None).changes;
        moments += usize::from(!due.is_empty());
        due.into_iter().for_each(|change| assert!(m.apply_ok(change).changed));
        assert_eq!(timers.update_from_state(&m.state, now, None).changes, []);
        let oldest = (0..count).find(|n| m.backend_named(&format!("new{n}")).slow_start.is_some());
        longest_ms = longest_ms.max(oldest.map_or(0, |n| (tick + 1 - u64::from(n)) * 10));
    }
    assert!(m.web_service().backends.iter().all(|backend| backend.slow_start.is_none()));
    (moments, Duration::from_millis(longest_ms))
}

#[test]
fn steps_of_many_slow_starts_are_batched() {
    let (moments, longest) = run_staggered_slow_starts(200);
    assert!(moments < 90, "600 steps were due at {moments} moments");
    assert!(longest <= Duration::from_millis(10_500), "{longest:?}");
}

#[test]
fn steps_of_few_slow_starts_are_punctual() {
    assert_eq!(run_staggered_slow_starts(20), (60, Duration::from_secs(9)));
}

#[test]
fn slow_start_ends_when_the_backend_becomes_unusable_or_the_setting_is_removed() {
    let mut m = state_machine_with_service(|web| web.slow_start_ms = Some(30_000));
    m.set_health("be1", Health::Down);
    m.set_health("be1", Health::Up);
    assert_eq!(m.backend_weights()[0], ("be1", 1, 4));
    m.set_health("be1", Health::Down);
    assert_eq!(m.backend_named("be1").slow_start, None);
    m.set_health("be1", Health::Up);
    let mut d = three_backend_document();
    m.apply_document(d.clone());
    assert_eq!(m.backend_weights().iter().map(|w| w.1).collect::<Vec<_>>(), [1, 1, 1]);
    m.finish_weight_transition();
    // Enabling slow start does not change the ratio of the weights, so no flow moves.
    d.services[0].slow_start_ms = Some(1_000);
    m.apply_document(d.clone());
    assert_eq!((m.backend_weights()[0], m.web_service().transition), (("be1", 4, 4), None));
    d.services[0].slow_start_ms = None;
    m.apply_document(d);
    assert_eq!((m.backend_weights()[0], m.web_service().transition), (("be1", 1, 1), None));
}

/// A command needs the newer replication format only if it uses backup backends or slow start.
#[test]
fn backup_backends_and_slow_start_need_a_newer_replication_format() {
    let format = |change: fn(&mut Service)| {
        let mut document = three_backend_document();
        change(&mut document.services[0]);
        let change = Change::Apply { document, if_revision: None, confirm_within_ms: None };
        let encoded = Command::from_leader(0, change).encode();
        (
            encoded[0],
            Command::first_unsupported_setting(&encoded, formats::FIRST_REPLICATION_FORMAT)
                .unwrap_or_default(),
        )
    };
    assert_eq!(format(|_| ()), (formats::FIRST_REPLICATION_FORMAT, String::new()));
    for (change, needs, key) in [
        ((|s| s.backends[1].backup = true) as fn(&mut Service), 2, "backends[].backup"),
        (|s| s.slow_start_ms = Some(5_000), 2, "slow_start_ms"),
        (|s| s.last_port = Some(90), 3, "last_port"),
        (|s| s.health.expect_body = Some("ok".to_owned()), 2, "health.expect_body"),
        (|s| s.health.headers = vec!["A: b".to_owned()], 2, "health.headers"),
    ] {
        assert_eq!(format(change), (needs, format!("document.services[].{key}")));
    }
}
