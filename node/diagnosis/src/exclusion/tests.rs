//! Runs the rules against simulated clients and backends.

use std::collections::{BTreeMap, HashMap};
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use komainu_packet_types::{Admission, TRIAL_SHARE_DIVISOR};
use komainu_proto::domain::BackendId;
use komainu_proto::failure::FailureReason;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::pool::{Pool, PoolSettings};
use crate::failure::Failure;
use crate::failure::tests::failure;
use crate::traffic::{Outcomes, PATIENCE};

const TICK: Duration = Duration::from_millis(50);
const CHECK_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Reply {
    Ok,
    Refused,
    Silent,
    Error,
    /// The proxy gives up after `response_ms`.
    Timeout,
    Hangs,
    /// The response comes after this many seconds.
    Late(f64),
}

/// A client, as a simulated backend sees it.
#[derive(Clone, Copy)]
struct Visit {
    backend: u32,
    /// The number of the client's address.
    client: u32,
    /// The position of the client in the sequence of all clients.
    number: u64,
    /// The backend's clients in the current second.
    load: u64,
    chance: f64,
}

#[derive(Clone, Copy, Debug, Default)]
struct Rules {
    is_sticky: bool,
    is_hashed: bool,
}

struct Site {
    pool: Pool,
    count: u32,
    now: Instant,
    rng: StdRng,
    per_second: f64,
    is_round_robin: bool,
    /// The share of the visits that come from the address 0. Each other visit has its own address.
    share_of_one_client: f64,
    /// Whether the failures name their client. In `dsr`, they do not.
    knows_clients: bool,
    failed_clients: HashMap<BackendId, Vec<Failure>>,
    turn: u32,
    visits: u64,
    recent: Vec<(Instant, u32)>,
    /// Outcomes that become visible later.
    delayed: Vec<(Instant, BackendId, Outcomes)>,
    checks: Vec<(Instant, BackendId, Option<String>)>,
    /// Outcomes of a client that is tied to the first backend, for each tick.
    pinned_client: Outcomes,
    failed: u64,
    check_count: u64,
    most_excluded: usize,
    has_reported: bool,
}

impl Site {
    fn new(count: u32, rules: Rules, seed: u64) -> Site {
        let now = Instant::now();
        let mut pool = Pool::new(now);
        let settings =
            PoolSettings { is_sticky: rules.is_sticky, check_interval: Some(Duration::from_secs(1)) };
        pool.configure(settings, &(0..count).map(BackendId).collect(), now);
        Site {
            pool,
            count,
            now,
            rng: StdRng::seed_from_u64(seed),
            per_second: 50.0,
            is_round_robin: !rules.is_hashed,
            share_of_one_client: 0.0,
            knows_clients: true,
            failed_clients: HashMap::new(),
            turn: 0,
            visits: 0,
            recent: Vec::new(),
            delayed: Vec::new(),
            checks: Vec::new(),
            pinned_client: Outcomes::default(),
            failed: 0,
            check_count: 0,
            most_excluded: 0,
            has_reported: false,
        }
    }

    fn of_three() -> Site {
        Site::new(3, Rules::default(), 1)
    }

    fn admissions(&self) -> BTreeMap<u32, Admission> {
        self.pool.exclusions().map(|(id, exclusion)| (id.0, exclusion.admission())).collect()
    }

    fn excluded(&self) -> Vec<u32> {
        self.admissions().into_keys().collect()
    }

    fn schedule(&mut self) -> u32 {
        let admissions = self.admissions();
        loop {
            self.turn = if self.is_round_robin { self.turn + 1 } else { self.rng.random() } % self.count;
            match admissions.get(&self.turn) {
                Some(Admission::Trial) if self.rng.random_ratio(1, TRIAL_SHARE_DIVISOR) => return self.turn,
                Some(_) => {}
                None => return self.turn,
            }
        }
    }

    /// Runs for `seconds`. A backend passes its check unless it refuses or ignores the check too.
    fn run(&mut self, seconds: f64, reply: impl Fn(Visit) -> Reply) {
        for _ in 0..(seconds / TICK.as_secs_f64()).round() as u32 {
            self.now += TICK;
            let now = self.now;
            self.recent.retain(|(at, _)| now.duration_since(*at) < Duration::from_secs(1));
            let arrivals = self.per_second * TICK.as_secs_f64();
            for _ in 0..arrivals as u32 + u32::from(self.rng.random_bool(arrivals.fract())) {
                self.visit(&reply);
            }
            let mut outcomes = HashMap::from([(BackendId(0), self.pinned_client)]);
            for (_, id, new) in self.delayed.extract_if(.., |(at, ..)| *at <= now) {
                *outcomes.entry(id).or_default() += new;
            }
            let failed_clients = std::mem::take(&mut self.failed_clients);
            let failed_clients = failed_clients.iter().map(|(id, all)| (*id, all.iter().collect())).collect();
            for id in self.pool.observe((&outcomes, &failed_clients), |_| Duration::from_millis(1), now) {
                self.check_count += 1;
                self.checks.push(
                    match reply(Visit { backend: id.0, client: u32::MAX, number: 1, load: 0, chance: 0.999 })
                    {
                        Reply::Refused => (now, id, Some("connection refused".to_owned())),
                        Reply::Silent => (now + CHECK_TIMEOUT, id, Some("timeout".to_owned())),
                        _ => (now, id, None),
                    },
                );
            }
            for (_, id, failure) in self.checks.extract_if(.., |(at, ..)| *at <= now) {
                self.pool.record_check(id, failure, now);
            }
            self.most_excluded = self.most_excluded.max(self.excluded().len());
            self.has_reported |= self.pool.exclusions().any(|(_, exclusion)| exclusion.is_confirmed);
        }
    }

    fn visit(&mut self, reply: impl Fn(Visit) -> Reply) {
        let (backend, none) = (self.schedule(), Outcomes::default());
        self.recent.push((self.now, backend));
        let load = self.recent.iter().filter(|(_, of)| *of == backend).count() as u64;
        let client = if self.rng.random_bool(self.share_of_one_client) { 0 } else { self.visits as u32 + 1 };
        let reply = reply(Visit { backend, client, number: self.visits, load, chance: self.rng.random() });
        self.visits += 1;
        self.failed += u64::from(!matches!(reply, Reply::Ok | Reply::Late(_)));
        if self.knows_clients && matches!(reply, Reply::Refused | Reply::Error | Reply::Timeout) {
            let reason = match reply {
                Reply::Refused => FailureReason::Refused,
                Reply::Timeout => FailureReason::ResponseTimeout,
                _ => FailureReason::ServerError,
            };
            self.failed_clients.entry(BackendId(backend)).or_default().push(Failure {
                client: (Ipv4Addr::from_bits(client), 40000).into(),
                is_only_client: self.share_of_one_client >= 1.0,
                ..failure("shop", reason)
            });
        }
        let started = Outcomes { started: 1, scheduled: 1, ..none };
        let (at_once, later) = match reply {
            Reply::Ok => (Outcomes { accepted: 1, responded: 1, quick: 1, ..started }, none),
            Reply::Refused => (Outcomes { refused: 1, ..started }, none),
            Reply::Silent => (started, Outcomes { unanswered: 1, ..none }),
            Reply::Error | Reply::Timeout => (Outcomes { accepted: 1, errors: 1, ..started }, none),
            Reply::Hangs => (Outcomes { accepted: 1, ..started }, Outcomes { stalled: 1, ..none }),
            Reply::Late(seconds) => {
                let delay = Duration::from_secs_f64(seconds);
                self.delayed.push((self.now + delay, BackendId(backend), Outcomes { responded: 1, ..none }));
                (Outcomes { accepted: 1, ..started }, Outcomes { stalled: (delay > PATIENCE).into(), ..none })
            }
        };
        self.delayed.extend([
            (self.now, BackendId(backend), at_once),
            (self.now + PATIENCE, BackendId(backend), later),
        ]);
    }
}

fn first_backend(reply: Reply) -> impl Fn(Visit) -> Reply {
    move |visit| if visit.backend == 0 { reply } else { Reply::Ok }
}

const HASHED: Rules = Rules { is_sticky: false, is_hashed: true };

#[test]
fn faulty_backend_is_excluded_after_few_clients_and_returns_when_it_is_repaired() {
    for (fault, most_failures) in
        [(Reply::Refused, 3), (Reply::Silent, 14), (Reply::Error, 15), (Reply::Hangs, 90)]
    {
        for rules in [Rules::default(), HASHED] {
            let mut site = Site::new(3, rules, 7);
            site.run(2.0, |_| Reply::Ok);
            site.run(8.0, first_backend(fault));
            assert_eq!(site.admissions(), [(0, Admission::Excluded)].into(), "{fault:?}");
            assert!(site.failed <= most_failures && site.has_reported, "{fault:?}: {} failed", site.failed);
            site.run(15.0, |_| Reply::Ok);
            assert_eq!(site.excluded(), [0_u32; 0], "{fault:?}");
            assert_eq!(site.pool.take_readmitted().len(), 1, "{fault:?}");
        }
    }
}

#[test]
fn exclusions_grow_longer_and_trials_cost_few_clients() {
    let mut site = Site::of_three();
    let mut trial_times = Vec::new();
    for tenth in 0..3000 {
        let was_on_trial = site.admissions().get(&0) == Some(&Admission::Trial);
        site.run(0.1, first_backend(Reply::Error));
        trial_times.extend(
            (!was_on_trial && site.admissions().get(&0) == Some(&Admission::Trial)).then_some(tenth / 100),
        );
    }
    assert_eq!(trial_times, [1, 3, 7, 15, 27]);
    assert!(site.failed <= 30, "{} failed", site.failed);
}

#[test]
fn backend_that_fails_half_of_its_clients_is_excluded() {
    let mut site = Site::of_three();
    site.run(8.0, |visit| if visit.backend == 0 && visit.chance < 0.5 { Reply::Error } else { Reply::Ok });
    assert_eq!(site.excluded(), [0]);
}

#[test]
fn at_most_half_of_the_backends_are_excluded() {
    for (count, faulty, fault, expected) in [
        (4, 2, Reply::Error, 2),
        (5, 2, Reply::Hangs, 2),
        (2, 1, Reply::Error, 1),
        (3, 2, Reply::Refused, 1),
        (4, 4, Reply::Refused, 2),
        (1, 1, Reply::Refused, 0),
    ] {
        let mut site = Site::new(count, Rules::default(), 3);
        site.run(8.0, |visit| if visit.backend < faulty { fault } else { Reply::Ok });
        assert_eq!(
            (site.most_excluded, site.excluded().len()),
            (expected, expected),
            "{faulty} of {count}: {fault:?}"
        );
        assert!(site.excluded().iter().all(|id| *id < faulty));
    }
}

#[test]
fn excluded_backend_returns_when_its_only_sibling_fails_or_leaves() {
    let mut site = Site::new(2, Rules::default(), 1);
    site.run(3.0, first_backend(Reply::Error));
    assert_eq!(site.excluded(), [0]);
    site.run(0.2, |visit| if visit.backend == 0 { Reply::Error } else { Reply::Refused });
    assert_eq!(site.excluded(), [1]);
    site.pool.configure(PoolSettings::default(), &[BackendId(1)].into(), site.now);
    assert_eq!(site.excluded(), [0_u32; 0]);
}

#[test]
fn failures_that_meet_every_backend_exclude_nobody() {
    for fault in [Reply::Error, Reply::Hangs, Reply::Silent, Reply::Refused] {
        for (seed, share) in (0..).zip([0.005, 0.1, 0.3, 0.6, 0.95]) {
            let mut site = Site::new(3, HASHED, seed);
            site.run(600.0, |visit| if visit.chance < share { fault } else { Reply::Ok });
            assert_eq!(site.most_excluded, 0, "{share} {fault:?}");
            assert!(site.check_count <= 3 * 603, "{} checks", site.check_count);
        }
    }
}

#[test]
fn failing_url_in_step_with_round_robin_is_never_reported() {
    for count in 2..=4 {
        let mut site = Site::new(count, Rules::default(), 1);
        site.run(120.0, |visit| if visit.number % u64::from(count) == 0 { Reply::Error } else { Reply::Ok });
        assert!(!site.has_reported, "{count} backends");
    }
}

#[test]
fn exclusion_ends_if_it_overloads_the_other_backends() {
    let mut site = Site::of_three();
    site.per_second = 90.0;
    let reply = |visit: Visit| match visit.load > if visit.backend == 0 { 5 } else { 33 } {
        true => Reply::Error,
        false => Reply::Ok,
    };
    let mut excluded_tenths = 0;
    for _ in 0..1200 {
        site.run(0.1, reply);
        excluded_tenths += site.excluded().len();
    }
    assert!((1..=120).contains(&excluded_tenths) && site.most_excluded == 1, "{excluded_tenths}");
}

#[test]
fn one_client_that_is_tied_to_a_backend_excludes_nobody() {
    let none = Outcomes::default();
    let sticky = Rules { is_sticky: true, ..Rules::default() };
    for (rules, pinned_client) in [
        (sticky, Outcomes { started: 9, accepted: 9, errors: 9, ..none }),
        (HASHED, Outcomes { started: 9, scheduled: 9, unanswered: 9, ..none }),
    ] {
        let mut site = Site::new(3, rules, 5);
        site.pinned_client = pinned_client;
        site.run(600.0, |_| Reply::Ok);
        assert_eq!(site.most_excluded, 0, "{rules:?}");
    }
    let mut site = Site::new(3, sticky, 5);
    site.run(3.0, first_backend(Reply::Error));
    assert_eq!(site.excluded(), [0], "new clients still count");
}

#[test]
fn short_pause_diverts_clients_without_a_report() {
    let mut site = Site::of_three();
    site.run(1.2, first_backend(Reply::Silent));
    assert_eq!(site.excluded(), [0]);
    site.run(2.0, |_| Reply::Ok);
    assert!(site.excluded().is_empty() && !site.has_reported);
}

/// Returns a site with two backends, whose first one has been paused for `elapsed` of `pause` seconds.
fn paused_site(pause: f64, elapsed: f64) -> Site {
    let mut site = Site::new(2, Rules::default(), 1);
    site.run(2.0, |_| Reply::Ok);
    for tick in 0..(elapsed / TICK.as_secs_f64()).round() as u32 {
        let left = pause - f64::from(tick + 1) * TICK.as_secs_f64();
        site.run(TICK.as_secs_f64(), first_backend(Reply::Late(left.max(0.0))));
    }
    site
}

#[test]
fn pause_of_four_seconds_excludes_nobody() {
    let mut site = paused_site(4.0, 4.0);
    site.run(5.0, |_| Reply::Ok);
    assert_eq!(site.most_excluded, 0);
}

#[test]
fn long_pause_excludes_within_five_seconds_and_only_until_the_waiting_requests_succeed() {
    assert_eq!(paused_site(7.0, 4.7).excluded(), [0]);
    assert_eq!(paused_site(7.0, 6.9).excluded(), [0]);
    assert_eq!(paused_site(7.0, 7.1).excluded(), [0_u32; 0]);
}

#[test]
fn timeouts_exclude_a_backend_only_if_they_outlast_a_pause() {
    let mut site = Site::of_three();
    site.run(3.0, first_backend(Reply::Timeout));
    site.run(20.0, |_| Reply::Ok);
    assert_eq!(site.most_excluded, 0);
    site.run(9.0, |visit| if visit.backend == 0 && visit.chance < 0.7 { Reply::Timeout } else { Reply::Ok });
    assert_eq!(site.excluded(), [0]);
}

#[test]
fn backend_that_is_always_slow_keeps_its_share() {
    let mut site = Site::of_three();
    site.run(60.0, first_backend(Reply::Late(3.0)));
    site.run(
        60.0,
        |visit| if visit.backend == 0 && visit.chance < 0.7 { Reply::Late(9.0) } else { Reply::Ok },
    );
    assert_eq!(site.most_excluded, 0);
}

#[test]
fn backend_that_fails_only_one_busy_client_stays() {
    for (fault, knows_clients) in [(Reply::Refused, true), (Reply::Error, true), (Reply::Silent, false)] {
        for rules in [Rules::default(), HASHED] {
            let mut site = Site::new(3, rules, 2);
            (site.per_second, site.share_of_one_client, site.knows_clients) = (200.0, 0.95, knows_clients);
            // Other clients fail now and then on every backend.
            site.run(120.0, |visit| match visit.backend == 0 && visit.client == 0 || visit.chance < 0.005 {
                true => fault,
                false => Reply::Ok,
            });
            assert_eq!(site.most_excluded, 0, "{fault:?} {rules:?}");
        }
    }
}

#[test]
fn one_client_does_not_prolong_an_exclusion() {
    let mut site = Site::of_three();
    (site.per_second, site.share_of_one_client) = (200.0, 0.7);
    site.run(3.0, first_backend(Reply::Error));
    assert_eq!(site.excluded(), [0]);
    site.run(15.0, |visit| if visit.backend == 0 && visit.client == 0 { Reply::Error } else { Reply::Ok });
    assert_eq!(site.excluded(), [0_u32; 0]);
}

#[test]
fn backend_that_serves_nobody_is_excluded_even_if_the_clients_are_one_or_unknown() {
    for (knows_clients, seconds) in [(true, 1.0), (false, 3.7)] {
        let mut site = Site::of_three();
        (site.share_of_one_client, site.knows_clients) = (1.0, knows_clients);
        site.run(seconds, first_backend(Reply::Error));
        assert_eq!(site.excluded(), [0], "{knows_clients}");
    }
}

#[test]
fn exclusion_by_a_check_ends_when_the_service_fails_open() {
    let mut site = Site::of_three();
    site.run(1.0, first_backend(Reply::Refused));
    assert_eq!(site.excluded(), [0]);
    site.pool.configure(PoolSettings::default(), &(0..3).map(BackendId).collect(), site.now);
    assert_eq!(site.excluded(), [0_u32; 0]);
}
