//! Tests the owner hook's schedule against a mock cloud provider that is slow, loses calls, and
//! executes calls from dead nodes.

use proptest::prelude::*;

use super::*;

const HOOK_INTERVAL: Duration = Duration::from_secs(30);

fn sample_owned_group(epoch: u64) -> OwnedGroup {
    let (vips, snat) = (vec![[192, 0, 2, 100].into()], vec![[192, 0, 2, 101].into()]);
    OwnedGroup {
        group: GroupId(1),
        ownership_epoch: epoch,
        name: "web".to_owned(),
        vips,
        snat_addresses: snat,
    }
}

/// Runs the hook `times` times, each time instantly and with `result`. Returns the start times in
/// seconds after `start`.
fn simulate_hook_runs(
    schedule: &mut OwnerHookSchedule,
    start: Instant,
    times: usize,
    result: &Result<(), String>,
) -> Vec<u64> {
    let run = |_| {
        let at = schedule.next_run_at().unwrap();
        let due = schedule.start_due_runs(at);
        assert_eq!((due.len(), schedule.next_run_at()), (1, None), "one run at a time");
        schedule.record_result(&due[0], result.clone(), at);
        (at - start).as_secs()
    };
    (0..times).map(run).collect()
}

#[test]
fn hook_is_retried_with_backoff_and_rechecked_after_success() {
    let start = Instant::now();
    let mut schedule = OwnerHookSchedule::new(HOOK_INTERVAL);
    assert_eq!(schedule.next_run_at(), None);
    schedule.set_owned_groups(vec![sample_owned_group(1)], start);
    let failed = Err("HTTP 429".to_owned());
    assert_eq!(simulate_hook_runs(&mut schedule, start, 8, &failed), [0, 1, 3, 7, 15, 31, 61, 91]);
    let progress = schedule.vip_move_progress_of_groups().next().unwrap();
    assert_eq!(
        (progress.is_confirmed, progress.consecutive_hook_failures, progress.last_error.as_str()),
        (false, 8, "HTTP 429")
    );
    assert_eq!(simulate_hook_runs(&mut schedule, start, 6, &Ok(())), [121, 126, 136, 156, 186, 216]);
    // If the hook fails after an earlier success, the address move stays confirmed, and the hook is
    // retried quickly.
    assert_eq!(simulate_hook_runs(&mut schedule, start, 3, &failed), [246, 247, 249]);
    assert!(
        schedule.vip_move_progress_of_groups().all(|p| p.is_confirmed && p.consecutive_hook_failures == 3)
    );
}

#[test]
fn lost_lease_or_changed_group_resets_the_schedule() {
    let now = Instant::now();
    let mut schedule = OwnerHookSchedule::new(HOOK_INTERVAL);
    schedule.set_owned_groups(vec![sample_owned_group(1)], now);
    let first = schedule.start_due_runs(now).remove(0);
    for changed in [
        vec![],
        vec![sample_owned_group(2)],
        vec![OwnedGroup { snat_addresses: vec![], ..sample_owned_group(1) }],
    ] {
        schedule.set_owned_groups(vec![sample_owned_group(1)], now);
        assert!(schedule.is_hook_run_still_valid(&first));
        schedule.set_owned_groups(changed, now);
        assert!(!schedule.is_hook_run_still_valid(&first));
        schedule.record_result(&first, Ok(()), now);
        assert!(
            schedule.vip_move_progress_of_groups().all(|p| !p.is_confirmed),
            "an obsolete run must not confirm the move"
        );
    }
}

/// The longest delay between a call to the mock cloud provider's API and its effect.
const MAX_PROVIDER_DELAY: Duration = Duration::from_secs(10);

/// An event that happens to the pair of balancers.
#[derive(Clone, Copy, Debug)]
enum BalancerPairEvent {
    /// The other node takes over. The former owner's hook is terminated, but its API call still
    /// takes effect.
    Failover,
    /// The owner loses the lease briefly and regains it in the same epoch.
    LeaseLapse,
    /// Nothing happens.
    Idle,
}

/// A call to the mock cloud provider's API: its delay in milliseconds, and whether it takes effect.
type CloudApiCall = (u64, bool);

struct FakeCloudProvider {
    address_holder: usize,
    /// The pending API calls, each with the time at which it takes effect and the calling node.
    pending_calls: Vec<(Instant, usize)>,
}

impl FakeCloudProvider {
    fn apply_due_calls(&mut self, now: Instant) {
        self.pending_calls.sort();
        for (_, node) in self.pending_calls.extract_if(.., |(at, _)| *at <= now) {
            self.address_holder = node;
        }
    }
}

/// A hook run in progress.
struct HookRun {
    node: usize,
    owned_group: OwnedGroup,
    ends_at: Instant,
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    /// The address always reaches the owner, regardless of which node called the API last. This
    /// takes at most the cloud provider's delay plus one hook interval.
    #[test]
    fn address_eventually_reaches_the_owner(
        events in proptest::collection::vec(
            (prop_oneof![Just(BalancerPairEvent::Failover), Just(BalancerPairEvent::LeaseLapse), Just(BalancerPairEvent::Idle)], 1u64..20_000),
            1..12,
        ),
        calls in proptest::collection::vec((1u64..MAX_PROVIDER_DELAY.as_millis() as u64, proptest::bool::weighted(0.7)), 1..40),
    ) {
        const SIMULATION_TIME_STEP: Duration = Duration::from_millis(50);
        let start = Instant::now();
        let mut calls = calls.iter().copied().cycle();
        let mut provider = FakeCloudProvider { address_holder: 0, pending_calls: Vec::new() };
        let mut schedules = [OwnerHookSchedule::new(HOOK_INTERVAL), OwnerHookSchedule::new(HOOK_INTERVAL)];
        let mut runs: Vec<HookRun> = Vec::new();
        let (mut owner, mut epoch, mut now) = (0, 1, start);
        let mut step = |schedules: &mut [OwnerHookSchedule; 2], now: Instant, owner: usize, epoch: u64, lapsed: bool,
                        calls: &mut dyn Iterator<Item = CloudApiCall>| {
            provider.apply_due_calls(now);
            for (node, schedule) in schedules.iter_mut().enumerate() {
                let held = if node == owner && !lapsed { vec![sample_owned_group(epoch)] } else { vec![] };
                schedule.set_owned_groups(held, now);
                // Losing the lease terminates the run, but does not cancel its API call.
                runs.retain(|run| run.node != node || schedule.is_hook_run_still_valid(&run.owned_group));
                for run in runs.extract_if(.., |run| run.node == node && run.ends_at <= now) {
                    let here = provider.address_holder == node;
                    schedule.record_result(&run.owned_group, here.then_some(()).ok_or_else(|| "HTTP 423".to_owned()), now);
                }
                for owned in schedule.start_due_runs(now) {
                    // The hook calls the API only if the address is on the other node.
                    let mut ends = now + SIMULATION_TIME_STEP;
                    if provider.address_holder != node {
                        let (after, takes_effect) = calls.next().expect("the calls repeat endlessly");
                        ends = now + Duration::from_millis(after);
                        if takes_effect {
                            provider.pending_calls.push((ends, node));
                        }
                    }
                    runs.push(HookRun { node, owned_group: owned, ends_at: ends + SIMULATION_TIME_STEP });
                }
            }
            provider.address_holder
        };
        for (event, lasts) in events {
            let lapsed = matches!(event, BalancerPairEvent::LeaseLapse);
            if matches!(event, BalancerPairEvent::Failover) {
                (owner, epoch) = (1 - owner, epoch + 1);
            }
            let until = now + Duration::from_millis(lasts);
            while now < until {
                now += SIMULATION_TIME_STEP;
                step(&mut schedules, now, owner, epoch, lapsed, &mut calls);
            }
        }
        // From now on no call is lost, and the former owner's last call takes effect within the
        // cloud provider's delay.
        let mut certain = calls.map(|(after, _)| (after, true));
        let settled = now + MAX_PROVIDER_DELAY + HOOK_INTERVAL + 2 * MAX_PROVIDER_DELAY;
        while now < settled {
            now += SIMULATION_TIME_STEP;
            step(&mut schedules, now, owner, epoch, false, &mut certain);
        }
        for _ in 0..2000 {
            now += SIMULATION_TIME_STEP;
            let holder = step(&mut schedules, now, owner, epoch, false, &mut certain);
            prop_assert_eq!(holder, owner, "{:?} after the last change", now - settled);
        }
        prop_assert!(schedules[owner].vip_move_progress_of_groups().all(|p| p.is_confirmed && p.consecutive_hook_failures == 0));
        prop_assert_eq!(schedules[1 - owner].vip_move_progress_of_groups().count(), 0);
    }
}
