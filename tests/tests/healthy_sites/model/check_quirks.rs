//! Draws the sites whose main quirk is aimed at the health check.

use super::draw::{Kind, draw_config, draw_quirk};
use super::{HealthCheck, Mode, Quirk, Scheduler, Scope, Site};
use crate::Rng;

/// One in this many seeds has such a site. They are even seeds, whose other quirks still all occur.
const SEEDS_PER_SITE: u64 = 4;
/// A slow spell is just too short for HAProxy's check, which needs ten seconds for three timeouts.
const SLOW_SPELL_MS: u64 = 8000;
/// These quirks add connections that a failed check could harm, or make the check slower.
const COMPANIONS: [Kind; 5] =
    [Kind::IdleConnections, Kind::Uploads, Kind::Bursts, Kind::Delay, Kind::LongPolls];

#[derive(Clone, Copy, PartialEq, Eq)]
enum CheckKind {
    SlowSpell,
    Pause,
    GracefulStop,
    NotReady,
    LossSpell,
    FullWorkers,
}

/// The numbers of kinds and modes have no common divisor, so consecutive sites go through every pair.
const CHECK_KINDS: [CheckKind; 6] = [
    CheckKind::SlowSpell,
    CheckKind::Pause,
    CheckKind::GracefulStop,
    CheckKind::NotReady,
    CheckKind::LossSpell,
    CheckKind::FullWorkers,
];

impl Site {
    /// Draws a site for a run with real health checks.
    pub fn for_survey(seed: u64) -> Site {
        if seed % SEEDS_PER_SITE == 2 { draw_site(seed) } else { Site::from_seed(seed) }
    }
}

fn draw_site(seed: u64) -> Site {
    let rng = &mut Rng::new(Rng::new(seed).next_u64());
    let turn = (seed / SEEDS_PER_SITE) as usize;
    let kind = CHECK_KINDS[turn % CHECK_KINDS.len()];
    let mode = Mode::ALL[turn % Mode::ALL.len()];
    let affects_tcp_check = matches!(kind, CheckKind::GracefulStop | CheckKind::LossSpell);
    let mut site = Site {
        config: draw_config(rng, mode, &[]),
        check: if affects_tcp_check && rng.one_in_n_chance(2) { HealthCheck::Tcp } else { HealthCheck::Http },
        quirks: vec![draw_check_quirk(rng, kind), Quirk::OpenSessions],
        visits_per_second: rng.choose(&[2, 6, 12, 20]),
        traffic_seed: rng.next_u64(),
    };
    site.config.response_ms = None;
    if site.withdraws_first_backend() {
        // Withdrawing the only backend is an outage. With `active_backup` it is a failover, which is meant to
        // close the sessions.
        site.config.backends = site.config.backends.max(2);
        if site.config.scheduler == Scheduler::ActiveBackup {
            site.config.scheduler = Scheduler::RoundRobin;
        }
    }
    let companion = rng.choose(&COMPANIONS);
    let fills_workers_for_good = kind == CheckKind::FullWorkers && companion == Kind::LongPolls;
    if rng.one_in_n_chance(2) && !fills_workers_for_good {
        site.quirks.push(draw_quirk(rng, companion, &site));
    }
    site
}

fn draw_check_quirk(rng: &mut Rng, kind: CheckKind) -> Quirk {
    let scope = rng.choose(&[Scope::FirstBackend, Scope::AllBackends]);
    let at_ms = 1500 + rng.random_below(1000);
    let during = at_ms..at_ms + rng.choose(&[2600, 3500, 4500]);
    match kind {
        CheckKind::SlowSpell => {
            // A single backend whose checks keep timing out looks frozen, and Komainu is meant to leave a
            // frozen backend sooner than HAProxy does.
            let slowest_ms = if scope == Scope::AllBackends { 2500 } else { 1500 };
            Quirk::SlowSpell {
                scope,
                during: at_ms..at_ms + SLOW_SPELL_MS,
                page_ms: rng.choose(&[700, 1200, slowest_ms]),
            }
        }
        CheckKind::Pause => Quirk::Pause { scope, during: vec![during] },
        CheckKind::GracefulStop => Quirk::GracefulStop { at_ms },
        CheckKind::NotReady => Quirk::NotReady { at_ms },
        CheckKind::LossSpell => Quirk::LossSpell { scope, during, percent: rng.choose(&[30, 60, 100]) },
        CheckKind::FullWorkers => Quirk::FullWorkers { workers: rng.choose(&[2, 5]), during },
    }
}
