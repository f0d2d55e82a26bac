//! The clients of a site over hours: ordinary visits, noise, and now and then the traffic that meets its quirks.

use crate::model::schedule::{BANNED_USER, PAGE, Request, TRAFFIC_MS, USERS, Visit};
use crate::model::{Mode, Quirk, Site};
use crate::rng::Rng;

/// The quirks of a site act during the first [`TRAFFIC_MS`] of each such period, except the first one.
pub const EPISODE_PERIOD_MS: u64 = 25 * TRAFFIC_MS;
/// The address of scrapers, scanners and monitors.
pub const STRANGER: usize = BANNED_USER + 1;
/// The backend closes the connection instead of responding with this status.
pub const GARBAGE: u16 = 0;
/// The client cancels a request with this status when its time has passed.
pub const CANCELLED: u16 = 499;
const NEXT_PAGE: Request = Request { pause_ms: 400, ..PAGE };

/// Traffic that looks like a fault, although the site is healthy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Noise {
    #[default]
    None,
    /// The backends limit one client with status 503.
    Scraper,
    /// One client requests missing pages, or speaks the wrong protocol.
    Scanner,
    /// There are only reports that take half a minute, and a monitor that connects and closes.
    Night,
    /// The backends never reply, as with syslog.
    OneWay,
    /// Clients cancel this many long polls a minute. At night, there is no other traffic.
    CancelledPolls(u32),
}

#[derive(Clone, Debug)]
pub struct Traffic {
    pub site: Site,
    /// The share of all requests that get a server error, or whose user cancels them in the other modes.
    pub error_rate: f64,
    pub noise: Noise,
    /// The time after which a client gives up.
    pub patience_ms: u64,
    /// Whether the visits arrive at a fixed rate, with some jitter, and have one request, as in the recorded runs.
    pub is_regular: bool,
}

pub fn chance(rng: &mut Rng, probability: f64) -> bool {
    (rng.next_u64() as f64) < probability * u64::MAX as f64
}

impl Traffic {
    /// Returns a site with three backends and no quirk.
    pub fn plain(mode: Mode, visits_per_second: u64) -> Traffic {
        let mut site = Site { quirks: Vec::new(), visits_per_second, ..Site::from_seed(1) };
        site.config = crate::model::Config {
            mode,
            scheduler: crate::model::Scheduler::RoundRobin,
            stickiness: crate::model::Stickiness::None,
            backends: 3,
            has_backup: false,
            response_ms: None,
            tcp_idle_ms: None,
        };
        Traffic { site, error_rate: 0.0, noise: Noise::None, patience_ms: 6000, is_regular: false }
    }

    /// Draws a site that serves all its users, apart from its error rate and one banned or unlucky user.
    pub fn healthy(seed: u64) -> Traffic {
        let (mut site, mut rng) = (Site::from_seed(seed), Rng::new(!seed));
        let has_one_address = site.quirks.contains(&Quirk::OneAddress);
        let has_ban = site.quirks.iter().any(|quirk| matches!(quirk, Quirk::Ban { .. }));
        site.config.response_ms = None;
        site.quirks.retain(|quirk| match quirk {
            Quirk::RateLimit { .. } | Quirk::OccasionalClose { .. } => false,
            Quirk::ErrorPage { .. } => !has_one_address && !has_ban,
            _ => true,
        });
        let noise =
            match rng.choose(&[Noise::None, Noise::Scraper, Noise::Scanner, Noise::Night, Noise::OneWay]) {
                Noise::OneWay if site.config.mode == Mode::Http => Noise::None,
                // Two clients that keep failing are a share of the clients.
                Noise::Scraper
                    if has_ban
                        || site.quirks.iter().any(|quirk| matches!(quirk, Quirk::ErrorPage { .. })) =>
                {
                    Noise::None
                }
                noise => noise,
            };
        let (error_rate, patience_ms) =
            (rng.choose(&[0.0, 0.001, 0.005, 0.01, 0.02]), rng.choose(&[2000, 6000, 10_000]));
        Traffic { site, error_rate, noise, patience_ms, is_regular: false }
    }

    pub fn is_episode(&self, at_ms: u64) -> bool {
        at_ms >= EPISODE_PERIOD_MS && at_ms % EPISODE_PERIOD_MS < TRAFFIC_MS && !self.site.quirks.is_empty()
    }

    /// Returns the visits of the episode that begins at `start_ms`, latest first.
    pub fn episode(&self, start_ms: u64, rng: &mut Rng) -> Vec<Visit> {
        let mut visits = Site { traffic_seed: rng.next_u64(), ..self.site.clone() }.visits();
        // Only one user meets the error page.
        visits.retain(|visit| visit.user == 0 || visit.requests[0].status < 500);
        visits.iter_mut().for_each(|visit| visit.start_ms += start_ms);
        visits.reverse();
        visits
    }

    /// Calls `visit` with the start, the user and the requests of each other visit in a period.
    pub fn visits(
        &self,
        period: std::ops::Range<u64>,
        rng: &mut Rng,
        mut visit: impl FnMut(u64, usize, &'static [Request]),
    ) {
        let (per_second, is_http) = (self.site.visits_per_second as f64, self.site.config.mode == Mode::Http);
        if self.is_regular {
            let step = 1000 / self.site.visits_per_second;
            return (period.start.div_ceil(step)..period.end.div_ceil(step))
                .for_each(|n| visit(n * step + rng.random_below(3 * step), 0, &[PAGE]));
        }
        let mut arrive = |per_second: f64, user: Option<usize>, requests: &'static [Request]| {
            let mut at = period.start as f64;
            loop {
                at -= (1.0 - rng.next_u64() as f64 / u64::MAX as f64).ln() * 1000.0 / per_second;
                if at >= period.end as f64 {
                    break;
                }
                visit(at as u64, user.unwrap_or_else(|| rng.random_below(USERS as u64) as usize), requests);
            }
        };
        if let Noise::CancelledPolls(per_minute) = self.noise {
            arrive(
                f64::from(per_minute) / 60.0,
                None,
                &[Request { status: CANCELLED, work_ms: 5000, ..PAGE }],
            );
        }
        // The noise comes and goes, because its start and its end are the hard parts.
        let noise = if self.noise == Noise::OneWay || period.start / 100_000 % 2 == 1 {
            self.noise
        } else {
            Noise::None
        };
        match noise {
            Noise::Night => {
                arrive(0.5, None, &[Request { work_ms: 30_000, ..PAGE }]);
                return arrive(if is_http { 1e-9 } else { 0.5 }, Some(STRANGER), &[]);
            }
            Noise::Scraper => arrive(10.0, Some(STRANGER), &[Request { status: 503, ..PAGE }]),
            Noise::Scanner if is_http => arrive(10.0, Some(STRANGER), &[Request { status: 404, ..PAGE }]),
            Noise::Scanner => arrive(10.0, Some(STRANGER), &[Request { status: GARBAGE, ..PAGE }]),
            Noise::CancelledPolls(_) => return,
            Noise::None | Noise::OneWay => {}
        }
        if !self.is_episode(period.start) {
            arrive(per_second / 2.0, None, &[PAGE]);
            arrive(per_second / 4.0, None, &[PAGE, NEXT_PAGE]);
            arrive(per_second / 4.0, None, &[PAGE, NEXT_PAGE, NEXT_PAGE]);
        }
    }
}
