//! Draws a site from a seed.
//!
//! The values lie on both sides of the times at which TCP and proxies act: the retransmission of a
//! segment after 200 ms, that of a SYN after 1 s, and connection timeouts of up to 5 s.

use std::ops::Range;

use super::schedule::{BANNED_USER, TRAFFIC_MS};
use super::{
    Config, HealthCheck, Mode, Packet, PacketChoice, Quirk, Refusal, Scheduler, Scope, Side, Site, Stickiness,
};
use crate::Rng;

/// More quirks would make a finding hard to attribute.
const MAX_QUIRKS: usize = 3;
/// This timeout is above the pauses of ordinary visits, and below those of idle connections.
const SHORT_TCP_IDLE_MS: u64 = 2000;
/// A rate limit needs this much traffic per backend to be reached within a few seconds.
const RATE_LIMITED_VISITS_PER_BACKEND: u64 = 8;
/// A pause or an outage of up to this length happens twice.
const LONGEST_REPEATED_PERIOD_MS: u64 = 1500;
const ALL_PACKETS: [Packet; 7] = [
    Packet::Syn,
    Packet::SynAck,
    Packet::HandshakeAck,
    Packet::ClientData,
    Packet::ServerData,
    Packet::ClientFin,
    Packet::ServerFin,
];

/// A [`Quirk`] without its values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    SlowPage,
    ErrorPage,
    Pause,
    Unreachable,
    ColdStart,
    ShortBacklog,
    LateGreeting,
    Ban,
    RateLimit,
    KeepAliveTimeout,
    OccasionalClose,
    Delay,
    Loss,
    Duplicate,
    Bursts,
    Uploads,
    LongPolls,
    IdleConnections,
    OneAddress,
}

const ALL_KINDS: [Kind; 19] = [
    Kind::SlowPage,
    Kind::ErrorPage,
    Kind::Pause,
    Kind::Unreachable,
    Kind::ColdStart,
    Kind::ShortBacklog,
    Kind::LateGreeting,
    Kind::Ban,
    Kind::RateLimit,
    Kind::KeepAliveTimeout,
    Kind::OccasionalClose,
    Kind::Delay,
    Kind::Loss,
    Kind::Duplicate,
    Kind::Bursts,
    Kind::Uploads,
    Kind::LongPolls,
    Kind::IdleConnections,
    Kind::OneAddress,
];
/// To a proxy in mode `http`, these quirks can look like a failed backend.
const RESPONSE_KINDS: [Kind; 7] = [
    Kind::SlowPage,
    Kind::ErrorPage,
    Kind::Pause,
    Kind::ColdStart,
    Kind::KeepAliveTimeout,
    Kind::OccasionalClose,
    Kind::LongPolls,
];
/// In every mode, these quirks can look like a failed backend.
const CONNECTION_KINDS: [Kind; 6] =
    [Kind::Loss, Kind::Duplicate, Kind::Unreachable, Kind::ShortBacklog, Kind::Ban, Kind::RateLimit];

impl Kind {
    fn applies_to(self, mode: Mode) -> bool {
        match self {
            Kind::LateGreeting => mode != Mode::Http,
            Kind::Ban => mode == Mode::Http || mode.is_transparent(),
            _ => true,
        }
    }

    /// With one address, a ban would hit every user, and stickiness would overload one backend.
    fn excludes(self, other: Kind) -> bool {
        let needs_addresses = |kind| matches!(kind, Kind::Ban | Kind::RateLimit | Kind::ShortBacklog);
        self == other
            || (self == Kind::OneAddress && needs_addresses(other))
            || (other == Kind::OneAddress && needs_addresses(self))
    }

    /// Returns the kinds that act on the same part of a connection, and so are likely to interact.
    fn companions(self) -> &'static [Kind] {
        match self {
            Kind::Loss => &[Kind::Duplicate, Kind::LateGreeting, Kind::Delay, Kind::RateLimit],
            Kind::Duplicate => &[Kind::Loss, Kind::Loss, Kind::LateGreeting, Kind::Delay],
            Kind::Unreachable | Kind::ShortBacklog => {
                &[Kind::IdleConnections, Kind::Uploads, Kind::RateLimit]
            }
            Kind::Ban | Kind::Pause | Kind::ErrorPage => {
                &[Kind::RateLimit, Kind::Bursts, Kind::IdleConnections]
            }
            Kind::RateLimit => &[Kind::Unreachable, Kind::ShortBacklog, Kind::Ban, Kind::Bursts],
            Kind::KeepAliveTimeout | Kind::OccasionalClose => {
                &[Kind::Uploads, Kind::ErrorPage, Kind::SlowPage]
            }
            Kind::IdleConnections | Kind::LateGreeting | Kind::Uploads | Kind::Delay => {
                &[Kind::Loss, Kind::Duplicate, Kind::Unreachable]
            }
            _ => &[Kind::Bursts, Kind::OneAddress, Kind::OccasionalClose, Kind::KeepAliveTimeout],
        }
    }
}

/// Returns a site's main quirk and its mode. Odd seeds go through every pair in turn, and even seeds
/// through the pairs in which a balancer can mistake the quirk for a failure.
fn main_kind_and_mode(seed: u64) -> (Kind, Mode) {
    let mut pairs = Vec::new();
    let kinds = if seed.is_multiple_of(2) { &CONNECTION_KINDS[..] } else { &ALL_KINDS };
    for round in 0..Mode::ALL.len() {
        pairs.extend(kinds.iter().copied().zip(Mode::ALL.into_iter().cycle().skip(round)));
        if seed.is_multiple_of(2) && round.is_multiple_of(2) {
            pairs.extend(RESPONSE_KINDS.map(|kind| (kind, Mode::Http)));
        }
    }
    pairs.retain(|(kind, mode)| kind.applies_to(*mode));
    pairs[(seed / 2 % pairs.len() as u64) as usize]
}

impl Site {
    /// Draws a site with the default health check, whose quirks are aimed at the clients' traffic.
    pub fn from_seed(seed: u64) -> Site {
        // Consecutive seeds give `Rng` the same sequence shifted by one, so the seed is scrambled first.
        let rng = &mut Rng::new(Rng::new(seed).next_u64());
        let (main_kind, mode) = main_kind_and_mode(seed);
        let kinds = draw_kinds(rng, main_kind, mode);
        let mut site = Site {
            config: draw_config(rng, mode, &kinds),
            check: HealthCheck::Tcp,
            quirks: Vec::new(),
            visits_per_second: rng.choose(&[2, 6, 12, 20]),
            traffic_seed: rng.next_u64(),
        };
        if kinds.contains(&Kind::RateLimit) {
            site.visits_per_second = RATE_LIMITED_VISITS_PER_BACKEND * site.config.active_backends() as u64;
        }
        // A rate limit comes last, because it is sized for the traffic of all other quirks.
        let (limits, others): (Vec<Kind>, Vec<Kind>) =
            kinds.iter().partition(|kind| **kind == Kind::RateLimit);
        for kind in others.into_iter().chain(limits) {
            site.quirks.push(draw_quirk(rng, kind, &site));
        }
        site
    }
}

fn draw_kinds(rng: &mut Rng, main_kind: Kind, mode: Mode) -> Vec<Kind> {
    let mut kinds = vec![main_kind];
    for _ in 1..rng.choose(&[1, 2, MAX_QUIRKS, MAX_QUIRKS]) {
        let choices = if rng.one_in_n_chance(4) { &ALL_KINDS } else { main_kind.companions() };
        let kind = rng.choose(choices);
        if kind.applies_to(mode) && !kinds.iter().any(|other| other.excludes(kind)) {
            kinds.push(kind);
        }
    }
    kinds
}

pub(super) fn draw_config(rng: &mut Rng, mode: Mode, kinds: &[Kind]) -> Config {
    use Scheduler::{ActiveBackup, LeastConn, Maglev, RoundRobin, SourceIp};
    // The weights favour the mode's default, and leave out what the plain balancer cannot do.
    let weights = match mode {
        Mode::Http | Mode::Tcp => [0, 8, 2, 2, 1],
        Mode::Nat | Mode::NatTransparent | Mode::Dsr => [6, 4, 0, 2, 1],
    };
    let scheduler = [Maglev, RoundRobin, LeastConn, SourceIp, ActiveBackup][rng.weighted_index(&weights)];
    let stickiness = match (scheduler, mode) {
        (SourceIp | ActiveBackup, _) => Stickiness::None,
        (_, Mode::Http) => rng.choose(&[
            Stickiness::None,
            Stickiness::None,
            Stickiness::Cookie,
            Stickiness::Cookie,
            Stickiness::Persistence,
        ]),
        _ => rng.choose(&[Stickiness::None, Stickiness::None, Stickiness::Persistence]),
    };
    let has_any = |wanted: &[Kind]| kinds.iter().any(|kind| wanted.contains(kind));
    let has_slow_responses = has_any(&[Kind::SlowPage, Kind::Pause, Kind::ColdStart, Kind::LongPolls]);
    let has_short_response_timeout = mode == Mode::Http && rng.one_in_n_chance(4) != has_slow_responses;
    // The transparent modes need no connection table, unless a quirk makes the balancer create one.
    let has_idle_connections = has_any(&[Kind::IdleConnections])
        || (mode.is_transparent() && has_any(&[Kind::Loss, Kind::Duplicate, Kind::Unreachable]));
    // In mode `dsr`, the plain balancer has a table whose entries never expire, unlike Komainu's.
    let needs_table = scheduler == RoundRobin || stickiness == Stickiness::Persistence;
    let can_compare_expiry = if mode == Mode::Dsr { !needs_table } else { mode != Mode::Http };
    let has_short_idle_timeout = can_compare_expiry && has_idle_connections && !rng.one_in_n_chance(3);
    // A timeout that ends ordinary requests would be a wrong configuration, not a quirk.
    let has_silent_backends = has_slow_responses || has_any(&[Kind::LateGreeting]);
    Config {
        mode,
        scheduler,
        stickiness,
        backends: rng.choose(&[1, 2, 2, 2, 2, 2, 3, 3, 3, 3, 4, 4]),
        has_backup: rng.one_in_n_chance(4),
        response_ms: has_short_response_timeout.then(|| rng.choose(&[1000, 1500, 2000])),
        tcp_idle_ms: (has_short_idle_timeout && !has_silent_backends).then_some(SHORT_TCP_IDLE_MS),
    }
}

pub(super) fn draw_quirk(rng: &mut Rng, kind: Kind, site: &Site) -> Quirk {
    let scope = rng.choose(&[Scope::FirstBackend, Scope::FirstBackend, Scope::AllBackends]);
    match kind {
        Kind::SlowPage => Quirk::SlowPage { ms: rng.choose(&[700, 2500, 3500, 5000]) },
        Kind::ErrorPage => Quirk::ErrorPage { status: rng.choose(&[500, 502, 503, 504, 504]) },
        Kind::Pause => Quirk::Pause { scope, during: draw_periods(rng, &[1300, 2600, 3500, 4500]) },
        Kind::Unreachable => {
            Quirk::Unreachable { scope, during: draw_periods(rng, &[1200, 1500, 2800, 3800]) }
        }
        Kind::ColdStart => Quirk::ColdStart {
            scope,
            until_ms: rng.choose(&[3000, 6000]),
            page_ms: rng.choose(&[700, 2500, 3500]),
        },
        Kind::ShortBacklog => {
            Quirk::ShortBacklog { scope, backlog: rng.choose(&[2, 5, 8]), accept_ms: rng.choose(&[10, 25]) }
        }
        Kind::LateGreeting => Quirk::LateGreeting { scope, ms: rng.choose(&[300, 1500, 3000, 5000]) },
        Kind::Ban if site.config.mode == Mode::Http => {
            Quirk::Ban { scope, refusal: rng.choose(&[Refusal::Status(403), Refusal::Close]) }
        }
        Kind::Ban => Quirk::Ban { scope, refusal: draw_connection_refusal(rng) },
        Kind::RateLimit => draw_rate_limit(rng, site),
        Kind::KeepAliveTimeout => Quirk::KeepAliveTimeout {
            after_ms: rng.choose(&[100, 250, 500]),
            race_ms: rng.choose(&[100, 300]),
        },
        Kind::OccasionalClose => Quirk::OccasionalClose { every: rng.choose(&[7, 15, 30]) },
        // Backends are at most in another region, whereas clients can be behind a satellite link.
        Kind::Delay if rng.one_in_n_chance(3) => {
            Quirk::Delay { side: Side::Backends, one_way_ms: rng.choose(&[20, 80]) }
        }
        Kind::Delay => Quirk::Delay { side: Side::Clients, one_way_ms: rng.choose(&[40, 150, 350, 600]) },
        Kind::Loss => Quirk::Loss(draw_packet_choice(rng, site.config.mode)),
        Kind::Duplicate => Quirk::Duplicate {
            choice: draw_packet_choice(rng, site.config.mode),
            late_ms: rng.choose(&[0, 100, 300, 600, 900]),
        },
        Kind::Bursts => Quirk::Bursts { size: rng.choose(&[20, 50]) },
        Kind::Uploads => Quirk::Uploads { ms: rng.choose(&[0, 800, 3000]) },
        Kind::LongPolls => Quirk::LongPolls { ms: rng.choose(&[2500, 4000, 8000]) },
        Kind::IdleConnections => Quirk::IdleConnections { ms: rng.choose(&[4000, 7000]) },
        Kind::OneAddress => Quirk::OneAddress,
    }
}

/// Returns one period, or two short ones with enough time between them for a health check to pass.
fn draw_periods(rng: &mut Rng, lengths: &[u64]) -> Vec<Range<u64>> {
    let (start, length) = (1500 + rng.random_below(1000), rng.choose(lengths));
    let count = if length <= LONGEST_REPEATED_PERIOD_MS { 2 } else { 1 };
    (0..count).map(|n| start + n * TRAFFIC_MS / 3).map(|start| start..start + length).collect()
}

fn draw_connection_refusal(rng: &mut Rng) -> Refusal {
    rng.choose(&[Refusal::Close, Refusal::FirewallDrop, Refusal::FirewallReset, Refusal::FirewallIcmp])
}

/// Returns a limit of which the site's traffic uses 70 to 90 % on average.
fn draw_rate_limit(rng: &mut Rng, site: &Site) -> Quirk {
    let refusal = if rng.one_in_n_chance(if site.config.mode == Mode::Http { 2 } else { 6 }) {
        Refusal::Status(rng.choose(&[429, 503, 503]))
    } else {
        draw_connection_refusal(rng)
    };
    let mut visits = site.visits();
    visits.retain(|visit| visit.user != BANNED_USER);
    let count =
        if refusal.is_by_firewall() { visits.len() } else { visits.iter().map(|v| v.requests.len()).sum() };
    let load_percent = rng.choose(&[70, 80, 90]);
    let backend_seconds = site.config.active_backends() as u64 * TRAFFIC_MS / 1000;
    Quirk::RateLimit { per_second: (100 * count as u64).div_ceil(load_percent * backend_seconds), refusal }
}

fn draw_packet_choice(rng: &mut Rng, mode: Mode) -> PacketChoice {
    // A proxy's kernel hides the packet faults of clients, so most proxy sites have them behind it.
    let side = if rng.one_in_n_chance(3) == mode.is_proxy() { Side::Clients } else { Side::Backends };
    // A balancer chooses the backend during the handshake, so those packets are drawn most often.
    let packets = match rng.random_below(5) {
        0 | 1 => ALL_PACKETS.to_vec(),
        2 => vec![Packet::Syn],
        3 => vec![Packet::Syn, Packet::SynAck, Packet::HandshakeAck],
        _ => vec![rng.choose(&ALL_PACKETS[1..])],
    };
    let every = if packets.len() == 1 { rng.choose(&[3, 5, 11]) } else { rng.choose(&[1, 2, 5]) };
    PacketChoice { side, every, packets, seed: rng.byte() }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;
    use std::mem::discriminant;

    use super::*;

    fn sites(count: u64) -> impl Iterator<Item = Site> {
        (1..=count).map(Site::for_survey)
    }

    #[test]
    fn a_seed_determines_its_site() {
        assert_eq!(Site::from_seed(7), Site::from_seed(7));
        let traffic_seeds: HashSet<u64> = sites(1000).map(|site| site.traffic_seed).collect();
        assert_eq!(traffic_seeds.len(), 1000);
    }

    #[test]
    fn a_run_of_200_sites_has_every_quirk_in_every_mode_to_which_it_applies() {
        let drawn: HashSet<_> = sites(200)
            .flat_map(|site| {
                site.quirks.into_iter().map(move |q| (discriminant(&q), site.config.mode.keyword()))
            })
            .collect();
        let check_quirks = 6;
        // One mode has no greeting, and two modes hide the address to ban.
        assert_eq!(drawn.len(), (ALL_KINDS.len() + check_quirks) * Mode::ALL.len() - 3);
    }

    #[test]
    fn a_site_has_one_to_three_different_quirks_and_only_keys_of_its_mode() {
        for site in sites(1000) {
            let kinds: HashSet<_> = site.quirks.iter().map(discriminant).collect();
            assert!((1..=MAX_QUIRKS).contains(&kinds.len()) && kinds.len() == site.quirks.len(), "{site}");
            let config = &site.config;
            if config.mode == Mode::Http {
                assert!(config.tcp_idle_ms.is_none(), "{site}");
            } else {
                assert!(config.response_ms.is_none() && config.stickiness != Stickiness::Cookie, "{site}");
            }
        }
    }
}
