//! Decides the fate of each client, and lets the balancer sample the counters in virtual time.

use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use komainu_node_diagnosis::failure::Failure;
use komainu_packet_types::{Admission, TRIAL_SHARE_DIVISOR};
use komainu_proto::diagnostics::Warning;
use komainu_proto::domain::{BackendId, Health, ServiceId};
use komainu_proto::failure::FailureReason;
use komainu_state::{BackendRole, Change, Command, State};

use crate::balancer::Balancer;
use crate::counters::{self, Step, Totals};
use crate::model::schedule::{BANNED_USER, Request, Visit};
use crate::model::{Config, Mode, Quirk, Refusal, Scheduler, Stickiness};
use crate::rng::Rng;
use crate::traffic::{CANCELLED, EPISODE_PERIOD_MS, GARBAGE, Noise, STRANGER, Traffic, chance};

const TICK_MS: u64 = 50;
/// The number of ticks for which steps can be scheduled ahead.
const HORIZON: usize = 2048;
const DEFAULT_RESPONSE_MS: u64 = 60_000;

/// The way in which a faulty backend treats a client. It still passes its health check.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Symptom {
    /// This share of the requests gets this status.
    Status(u16, f64),
    /// This share of the requests outlasts `response_ms`.
    Timeouts(f64),
    /// It sends nothing, and closes a connection when its client does.
    Hangs,
    /// It neither sends nor closes anything.
    Stuck,
    /// It sends nothing, and its clients cancel their HTTP/2 streams.
    HangsUntilCancelled,
    Resets,
    Refuses,
    /// The balancer has no route to the clients.
    NoRoute,
}

/// The symptom of the first `backends` backends.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Fault {
    pub symptom: Symptom,
    pub backends: usize,
}

#[derive(Clone, Copy)]
enum Event {
    Step(Step),
    Failure { reason: FailureReason, status: u16, user: usize, is_only_client: bool, was_retried: bool },
}

pub struct World {
    pub traffic: Traffic,
    pub fault: Option<Fault>,
    pub balancer: Balancer,
    pub state: State,
    pub now_ms: u64,
    /// When the fault first failed a client.
    pub first_failure_ms: Option<u64>,
    /// The exclusions that began while their backend would have served a client, with their times.
    pub wrong_exclusions: Vec<u64>,
    /// Whether the balancer always samples as often as the daemon. Calm periods are simulated faster without.
    pub samples_often: bool,
    start: Instant,
    rng: Rng,
    events: Vec<Vec<(usize, Event)>>,
    totals: Vec<Totals>,
    admissions: Vec<Admission>,
    episode: Vec<Visit>,
    checks: Vec<(u64, (ServiceId, BackendId), Option<String>)>,
    turn: usize,
    unroutable: u64,
    /// The latest client address, and when it changed.
    latest_client: (usize, u64),
}

fn state_of(config: &Config) -> State {
    let scheduler = match config.scheduler {
        Scheduler::Maglev => "maglev",
        Scheduler::RoundRobin | Scheduler::LeastConn => "round_robin",
        Scheduler::SourceIp => "source_ip",
        Scheduler::ActiveBackup => "active_backup",
    };
    let sticky = if config.stickiness == Stickiness::None { "" } else { "persistence_ms = 600000" };
    let backends =
        (0..config.backends).map(|n| format!("{{ name = 'be{n}', address = '10.0.0.1{n}', port = 80 }}"));
    let text = format!(
        "[[group]]\nname = 'web'\nvips = ['192.0.2.100']\nsnat = ['192.0.2.101']\ninside_vips = ['10.0.0.100']\n\
         [[service]]\nname = 'shop'\ngroup = 'web'\nvip = '192.0.2.100'\nport = 80\nmode = '{}'\n\
         scheduler = '{scheduler}'\n{sticky}\nbackend = [{}]",
        config.mode.keyword(),
        backends.collect::<Vec<_>>().join(", ")
    );
    let document = komainu_config::document::parse("site", &text).unwrap().document;
    let mut state = State::default();
    let change = Change::Apply { document, if_revision: None, confirm_within_ms: None };
    state.apply(1, &Command::from_leader(0, change)).unwrap();
    let backends = &mut std::sync::Arc::make_mut(&mut state.services[0]).backends;
    backends.iter_mut().for_each(|backend| backend.health = Health::Up);
    backends[0].role = BackendRole::Active;
    state
}

impl World {
    pub fn new(traffic: Traffic, seed: u64) -> World {
        let config = traffic.site.config.clone();
        World {
            traffic,
            fault: None,
            balancer: Balancer::new(config.mode.is_proxy()),
            state: state_of(&config),
            now_ms: 0,
            first_failure_ms: None,
            wrong_exclusions: Vec::new(),
            samples_often: false,
            start: Instant::now(),
            rng: Rng::new(Rng::new(seed).next_u64()),
            events: vec![Vec::new(); HORIZON],
            totals: vec![Totals::default(); config.backends],
            admissions: vec![Admission::Full; config.backends],
            episode: Vec::new(),
            checks: Vec::new(),
            turn: 0,
            unroutable: 0,
            latest_client: (0, 0),
        }
    }

    fn now(&self) -> Instant {
        self.start + Duration::from_millis(self.now_ms)
    }

    fn mode(&self) -> Mode {
        self.traffic.site.config.mode
    }

    /// Runs for some seconds, and returns the warnings at their end.
    pub fn run(&mut self, seconds: u64) -> Vec<Warning> {
        for _ in 0..seconds {
            let is_episode = self.traffic.is_episode(self.now_ms);
            if is_episode && self.now_ms.is_multiple_of(EPISODE_PERIOD_MS) {
                self.episode = self.traffic.episode(self.now_ms, &mut self.rng);
            }
            let is_calm =
                !is_episode && !self.samples_often && self.admissions.iter().all(|a| *a == Admission::Full);
            let step_ms = if is_calm || !self.balancer.checks.needs_frequent_samples(self.now()) {
                1000
            } else {
                TICK_MS
            };
            (0..1000 / step_ms).for_each(|_| self.step(step_ms));
        }
        self.balancer.warnings(&self.state, self.now())
    }

    fn step(&mut self, length_ms: u64) {
        let (period, mut visits) = (self.now_ms..self.now_ms + length_ms, Vec::with_capacity(64));
        self.traffic.visits(period.clone(), &mut self.rng, |start_ms, user, requests| {
            visits.push((start_ms, user, requests))
        });
        visits.into_iter().for_each(|(start_ms, user, requests)| self.visit(start_ms, user, requests));
        while let Some(visit) = self.episode.pop_if(|visit| visit.start_ms < period.end) {
            self.visit(visit.start_ms, visit.user, &visit.requests);
        }
        self.now_ms = period.end;
        let mut failures = Vec::new();
        for tick in period.start / TICK_MS..period.end / TICK_MS {
            for (backend, event) in self.events[tick as usize % HORIZON].drain(..) {
                match event {
                    Event::Step(step) => self.totals[backend][step] += 1,
                    Event::Failure { reason, status, user, is_only_client, was_retried } => {
                        failures.push(Failure {
                            at_unix_ms: period.end,
                            client: (Ipv4Addr::new(198, 51, 100, user as u8), 40000).into(),
                            service: "shop".to_owned(),
                            backend: format!("be{backend}"),
                            reason,
                            explanation: String::new(),
                            status,
                            request: String::new(),
                            was_retried,
                            is_only_client,
                        })
                    }
                }
            }
        }
        self.sample(failures);
    }

    fn sample(&mut self, failures: Vec<Failure>) {
        let (now, service) = (self.now(), self.state.services[0].clone());
        let index = |id: BackendId| service.backends.iter().position(|backend| backend.id == id).unwrap();
        let sample = counters::sample(self.mode(), &service, &self.totals, self.unroutable);
        for ids in self.balancer.observe(&self.state, sample, failures, now) {
            let is_unreachable = self.unreachable_ms(index(ids.1), self.now_ms) > 0;
            self.checks.push((
                self.now_ms + 500 * u64::from(is_unreachable),
                ids,
                is_unreachable.then(|| "timeout".to_owned()),
            ));
        }
        for (_, ids, failure) in self.checks.extract_if(.., |(at, ..)| *at <= self.now_ms) {
            self.balancer.checks.record_check(ids, failure, now);
        }
        let before = std::mem::replace(&mut self.admissions, vec![Admission::Full; service.backends.len()]);
        for (id, admission) in self.balancer.admissions() {
            let backend = index(id);
            self.admissions[backend] = admission;
            // A check that was sent during an outage can fail just after it.
            let is_away =
                [0, 600].iter().any(|ago| self.unreachable_ms(backend, self.now_ms.saturating_sub(*ago)) > 0);
            let is_paused = self.pause_ms(backend, self.now_ms - TICK_MS) > 0;
            if before[backend] == Admission::Full && !is_away && !is_paused && self.symptom(backend).is_none()
            {
                self.wrong_exclusions.push(self.now_ms);
            }
        }
    }

    fn symptom(&self, backend: usize) -> Option<Symptom> {
        self.fault.filter(|fault| backend < fault.backends).map(|fault| fault.symptom)
    }

    /// Returns the longest time that `of` finds in a quirk. It gets the time since the start of the episode.
    fn quirk_ms(&self, at_ms: u64, of: impl Fn(&Quirk, u64) -> Option<u64>) -> u64 {
        let offset = if self.traffic.is_episode(at_ms) { at_ms % EPISODE_PERIOD_MS } else { u64::MAX };
        self.traffic.site.quirks.iter().filter_map(|quirk| of(quirk, offset)).max().unwrap_or(0)
    }

    fn unreachable_ms(&self, backend: usize, at_ms: u64) -> u64 {
        self.quirk_ms(at_ms, |quirk, at| match quirk {
            Quirk::Unreachable { scope, during } if scope.includes(backend) => {
                Some(during.iter().find(|p| p.contains(&at))?.end - at)
            }
            _ => None,
        })
    }

    fn pause_ms(&self, backend: usize, at_ms: u64) -> u64 {
        self.quirk_ms(at_ms, |quirk, at| match quirk {
            Quirk::Pause { scope, during } if scope.includes(backend) => {
                Some(during.iter().find(|p| p.contains(&at))?.end - at)
            }
            _ => None,
        })
    }

    /// Returns the time that the quirks add to a response.
    fn delay_ms(&self, backend: usize, at_ms: u64) -> u64 {
        let slowness = self.quirk_ms(at_ms, |quirk, at| match *quirk {
            Quirk::ColdStart { scope, until_ms, page_ms } if scope.includes(backend) && at < until_ms => {
                Some(page_ms)
            }
            Quirk::LateGreeting { scope, ms } if scope.includes(backend) => Some(ms),
            Quirk::Delay { one_way_ms, .. } => Some(2 * one_way_ms),
            _ => None,
        });
        slowness + self.pause_ms(backend, at_ms)
    }

    fn schedule(&mut self, user: usize, avoided: Option<usize>) -> (usize, bool) {
        let config = &self.traffic.site.config;
        let count = config.active_backends();
        if (config.is_sticky_by_address() || config.stickiness == Stickiness::Cookie) && avoided.is_none() {
            return (user % count, self.now_ms < 2000);
        }
        for _ in 0..100 {
            self.turn = if config.scheduler == Scheduler::Maglev {
                self.rng.next_u64() as usize
            } else {
                self.turn + 1
            } % count;
            let is_admitted = match self.admissions[self.turn] {
                Admission::Full => true,
                Admission::Trial => self.rng.one_in_n_chance(TRIAL_SHARE_DIVISOR.into()),
                Admission::Excluded => false,
            };
            if is_admitted && avoided != Some(self.turn) {
                break;
            }
        }
        (self.turn, true)
    }

    fn at(&mut self, at_ms: u64, backend: usize, steps: &[Step]) {
        self.events[(at_ms / TICK_MS) as usize % HORIZON]
            .extend(steps.iter().map(|step| (backend, Event::Step(*step))));
    }

    fn fail(&mut self, at_ms: u64, (backend, user): (usize, usize), reason: FailureReason, status: u16) {
        let is_only_client = self.mode() == Mode::Http && at_ms > self.latest_client.1 + 10_000;
        let was_retried = status == 0 && reason == FailureReason::Refused && !self.mode().is_proxy();
        let event = Event::Failure { reason, status, user, is_only_client, was_retried };
        self.events[(at_ms / TICK_MS) as usize % HORIZON].push((backend, event));
    }

    fn cancel(&mut self, at_ms: u64, client @ (backend, _): (usize, usize)) {
        self.fail(at_ms, client, FailureReason::ClientGaveUp, 0);
        self.at(at_ms, backend, &[Step::Ended]);
    }

    fn harm(&mut self, at_ms: u64) {
        self.first_failure_ms = Some(self.first_failure_ms.map_or(at_ms, |first| first.min(at_ms)));
    }

    fn visit(&mut self, mut at_ms: u64, user: usize, requests: &[Request]) {
        let user =
            if user != STRANGER && self.traffic.site.quirks.contains(&Quirk::OneAddress) { 0 } else { user };
        if user != self.latest_client.0 {
            self.latest_client = (user, at_ms);
        }
        if self.mode() != Mode::Http {
            return self.connect(at_ms, user, requests);
        }
        for request in requests {
            at_ms += request.pause_ms;
            self.connect(at_ms, user, &[Request { pause_ms: 0, ..*request }]);
            at_ms += request.work_ms;
        }
    }

    fn ban(&self, backend: usize, user: usize) -> Option<Refusal> {
        self.traffic.site.quirks.iter().find_map(|quirk| match *quirk {
            Quirk::Ban { scope, refusal } if user == BANNED_USER && scope.includes(backend) => Some(refusal),
            _ => None,
        })
    }

    /// Makes up to three attempts to connect, and then sends the requests.
    fn connect(&mut self, mut at_ms: u64, user: usize, requests: &[Request]) {
        let (mode, mut avoided) = (self.mode(), None);
        for attempt in 1..=3 {
            let (backend, is_scheduled) = self.schedule(user, avoided);
            self.at(at_ms, backend, &[Step::Started, Step::Scheduled][..1 + usize::from(is_scheduled)]);
            let (symptom, ban) = (self.symptom(backend), self.ban(backend, user));
            if symptom == Some(Symptom::NoRoute) {
                self.unroutable += 1;
                return self.harm(at_ms);
            } else if ban == Some(Refusal::FirewallDrop) {
                return;
            } else if symptom != Some(Symptom::Refuses) && !ban.is_some_and(Refusal::is_by_firewall) {
                // The SYN is repeated every second.
                at_ms += self.unreachable_ms(backend, at_ms).next_multiple_of(1000);
                self.at(at_ms, backend, &[Step::Accepted]);
                return self.converse(at_ms, (backend, user), requests);
            }
            self.at(at_ms, backend, &[Step::Refused]);
            let is_moved = attempt < 3 && mode != Mode::Dsr && self.totals.len() > 1;
            if mode != Mode::Dsr && !(mode.is_proxy() && is_moved) {
                self.fail(
                    at_ms,
                    (backend, user),
                    FailureReason::Refused,
                    if mode == Mode::Http { 503 } else { 0 },
                );
            }
            if !is_moved {
                return symptom.into_iter().for_each(|_| self.harm(at_ms));
            }
            self.at(at_ms, backend, &[Step::Moved]);
            avoided = Some(backend);
        }
    }

    fn converse(&mut self, mut at_ms: u64, client @ (backend, user): (usize, usize), requests: &[Request]) {
        let (symptom, is_http) = (self.symptom(backend), self.mode() == Mode::Http);
        let timeout_ms = self.traffic.site.config.response_ms.unwrap_or(DEFAULT_RESPONSE_MS);
        for (index, request) in requests.iter().enumerate() {
            at_ms += request.pause_ms;
            self.at(at_ms, backend, &[Step::Request]);
            let is_unlucky = chance(&mut self.rng, self.traffic.error_rate);
            let status = match (symptom, self.ban(backend, user)) {
                _ if request.status == CANCELLED => return self.cancel(at_ms + request.work_ms, client),
                (Some(Symptom::HangsUntilCancelled), _) => {
                    let left_ms = at_ms + self.traffic.patience_ms;
                    self.harm(left_ms);
                    return self.cancel(left_ms, client);
                }
                (Some(Symptom::Status(status, share)), _) if chance(&mut self.rng, share) => {
                    self.harm(at_ms);
                    status
                }
                (Some(Symptom::Timeouts(share)), _) if chance(&mut self.rng, share) => {
                    self.harm(at_ms + timeout_ms);
                    self.fail(at_ms + timeout_ms, client, FailureReason::ResponseTimeout, 504);
                    return self.at(at_ms + timeout_ms, backend, &[Step::Broken, Step::Ended]);
                }
                (Some(Symptom::Hangs | Symptom::Stuck), _) => {
                    let left_ms = at_ms + self.traffic.patience_ms.min(timeout_ms);
                    self.harm(left_ms);
                    if symptom == Some(Symptom::Hangs) && !is_http {
                        return self.at(left_ms, backend, &[Step::Dropped, Step::Ended]);
                    }
                    self.at(left_ms, backend, &[Step::Dropped, Step::Departed]);
                    if is_http {
                        self.fail(at_ms + timeout_ms, client, FailureReason::ResponseTimeout, 504);
                        self.at(at_ms + timeout_ms, backend, &[Step::Broken]);
                    }
                    return self.at(at_ms + timeout_ms, backend, &[Step::Released, Step::Ended]);
                }
                (Some(Symptom::Resets), _) => {
                    self.harm(at_ms);
                    GARBAGE
                }
                (_, Some(Refusal::Status(status))) => status,
                (_, Some(_)) => GARBAGE,
                _ if is_unlucky && is_http => 500,
                _ if index == 0 && (is_unlucky || self.traffic.noise == Noise::OneWay) => {
                    return self.at(at_ms, backend, &[Step::Dropped, Step::Ended]);
                }
                _ => request.status,
            };
            if status == GARBAGE {
                if self.mode().is_proxy() {
                    self.fail(at_ms, client, FailureReason::BadResponse, if is_http { 502 } else { 0 });
                }
                return self.at(at_ms, backend, &[Step::Broken, Step::Dropped, Step::Ended]);
            }
            let wait_ms = 5 + request.work_ms + self.delay_ms(backend, at_ms);
            at_ms += wait_ms;
            let class = [Step::Success, Step::Success, Step::Redirect, Step::ClientError, Step::ServerError];
            self.at(at_ms, backend, &[Step::Reply, class[usize::from(status / 100 - 1)]]);
            if index == 0 {
                self.at(
                    at_ms,
                    backend,
                    &[Step::FirstReply, Step::QuickReply][..1 + usize::from(wait_ms < 400)],
                );
            }
            if status >= 500 && is_http {
                self.fail(at_ms, client, FailureReason::ServerError, status);
            }
        }
        self.at(at_ms, backend, &[Step::Ended]);
    }
}
