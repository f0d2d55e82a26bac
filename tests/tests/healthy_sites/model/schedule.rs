//! Derives the traffic of a site: ordinary visits, and visits that are aimed at each quirk.

use std::ops::Range;

use super::{Quirk, Site};
use crate::Rng;

/// Visits begin during this time. It leaves a balancer several seconds to react to a quirk, and
/// several more in which clients notice the reaction.
pub const TRAFFIC_MS: u64 = 12_000;
/// The number of ordinary users, which one to four backends can share equally.
pub const USERS: usize = 24;
/// The additional user whose address a [`Quirk::Ban`] hits. The judge ignores this user.
pub const BANNED_USER: usize = USERS;
/// The number of the requests that are not in the schedule, such as those that a client repeats itself.
pub const UNCOUNTED_ID: usize = usize::MAX;
/// Bursts come early, so that the rest of the traffic shows their after-effects.
const BURST_TIMES_MS: [u64; 3] = [1500, 4500, 7500];
/// After a quirk that could exclude a backend, a quiet site gets this much traffic. The shares of fewer
/// visits vary too much by chance.
const SHARE_VISITS_PER_SECOND: u64 = 20;
/// A pause that outlasts the first retransmission of a SYN-ACK, which follows after 1 s.
const PRECONNECT_MS: u64 = 1300;
/// Some connections that begin during a disturbance are then idle for this long. It is well above a short
/// `tcp_idle_ms`, so that the balancer has forgotten how it handled them.
const AFTER_EFFECT_IDLE_MS: u64 = 6000;
/// A rush has this many requests for each backend. A hash would spread fewer of them too unevenly.
const RUSH_REQUESTS_PER_BACKEND: usize = 48;
/// The pause between the messages of an open session.
const SESSION_PAUSE_MS: u64 = 3000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Method {
    Get,
    /// A POST whose body takes this long to send.
    Post {
        upload_ms: u64,
    },
    /// A WebSocket handshake. The client needs this very connection for the rest of its visit.
    Upgrade,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Request {
    /// A number that is unique within the site.
    pub id: usize,
    /// The client waits this long after connecting, or after the previous response.
    pub pause_ms: u64,
    pub method: Method,
    /// The time that the page takes on a backend.
    pub work_ms: u64,
    /// The status with which a working backend responds.
    pub status: u16,
}

/// An ordinary page.
pub const PAGE: Request =
    Request { id: UNCOUNTED_ID, pause_ms: 0, method: Method::Get, work_ms: 0, status: 200 };
/// The request that opens a WebSocket.
pub const HANDSHAKE: Request = Request { method: Method::Upgrade, status: 101, ..PAGE };
const FORM: Request = Request { method: Method::Post { upload_ms: 0 }, ..PAGE };

/// A series of requests that a user sends over one connection, as long as that stays open.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Visit {
    pub start_ms: u64,
    pub user: usize,
    pub requests: Vec<Request>,
}

impl Site {
    /// Returns all visits in the order of their start.
    pub fn visits(&self) -> Vec<Visit> {
        let mut schedule = Schedule { rng: Rng::new(self.traffic_seed), visits: Vec::new() };
        schedule.add_random(self.visits_per_second, TRAFFIC_MS, None, |rng| {
            let request = |n| Request {
                pause_ms: if n == 0 { 0 } else { 50 + rng.random_below(650) },
                ..rng.choose(&[PAGE, PAGE, PAGE, PAGE, FORM])
            };
            let mut requests: Vec<Request> = (0..3).map(request).collect();
            requests.truncate(rng.choose(&[1, 1, 2, 3]));
            requests
        });
        self.quirks.iter().for_each(|quirk| schedule.aim_at(quirk, self));
        let singles_out_a_backend = |quirk: &Quirk| {
            matches!(quirk, Quirk::Ban { .. } | Quirk::Pause { .. } | Quirk::ShortBacklog { .. })
        };
        if self.quirks.iter().any(singles_out_a_backend) {
            let per_second = SHARE_VISITS_PER_SECOND.saturating_sub(self.visits_per_second);
            schedule.add_during(per_second, &(TRAFFIC_MS / 3..TRAFFIC_MS), None, |_| vec![PAGE]);
        }
        let mut visits = schedule.visits;
        visits.sort_by_key(|visit| visit.start_ms);
        for (id, request) in visits.iter_mut().flat_map(|visit| &mut visit.requests).enumerate() {
            request.id = id;
        }
        visits
    }

    /// Returns whether every backend can accept a visit that begins at this time. At other times, a
    /// balancer does well to prefer some backends.
    pub fn is_calm_at(&self, start_ms: u64) -> bool {
        !self.quirks.iter().any(|quirk| match quirk {
            Quirk::Pause { during, .. } | Quirk::Unreachable { during, .. } => {
                during.iter().any(|outage| outage.contains(&start_ms))
            }
            Quirk::SlowSpell { during, .. }
            | Quirk::LossSpell { during, .. }
            | Quirk::FullWorkers { during, .. } => during.contains(&start_ms),
            Quirk::GracefulStop { at_ms } | Quirk::NotReady { at_ms } => start_ms >= *at_ms,
            Quirk::ShortBacklog { .. } => BURST_TIMES_MS.contains(&start_ms),
            _ => false,
        })
    }
}

fn idle_connection(idle_ms: u64) -> Vec<Request> {
    vec![HANDSHAKE, Request { pause_ms: idle_ms, ..PAGE }, PAGE]
}

struct Schedule {
    rng: Rng,
    visits: Vec<Visit>,
}

impl Schedule {
    /// Adds the traffic without which `quirk` would have little effect. Long visits begin early, so
    /// that they do not prolong the run.
    fn aim_at(&mut self, quirk: &Quirk, site: &Site) {
        let backends = site.config.active_backends();
        match *quirk {
            Quirk::SlowPage { ms } => {
                self.add_random(2, TRAFFIC_MS - ms, None, |_| vec![Request { work_ms: ms, ..PAGE }]);
            }
            Quirk::ErrorPage { status } => {
                self.add_random(5, TRAFFIC_MS, Some(0), |_| vec![Request { status, ..PAGE }]);
                self.add_random(1, TRAFFIC_MS, None, |_| vec![Request { status, ..PAGE }]);
            }
            Quirk::Ban { .. } => self.add_random(20, TRAFFIC_MS * 2 / 3, Some(BANNED_USER), |_| vec![PAGE]),
            Quirk::ShortBacklog { backlog, .. } => self.add_bursts(2 * (usize::from(backlog) + 2) * backends),
            Quirk::Bursts { size } => self.add_bursts(size),
            Quirk::KeepAliveTimeout { .. } | Quirk::OccasionalClose { .. } => {
                self.add_random(2, TRAFFIC_MS, None, |_| vec![FORM]);
            }
            // These connections are still in use when a retransmission or a duplicate arrives. Some
            // are opened in advance, as browsers do.
            Quirk::Loss(_) | Quirk::Duplicate { .. } => {
                // A quiet site stays quiet, because other connections tell a balancer that a backend works.
                let per_second = site.visits_per_second.div_ceil(2).min(5);
                self.add_random(per_second, TRAFFIC_MS * 3 / 4, None, |rng| {
                    let first = Request {
                        pause_ms: rng.choose(&[0, 0, PRECONNECT_MS]),
                        work_ms: rng.choose(&[0, PRECONNECT_MS / 2]),
                        ..rng.choose(&[PAGE, FORM])
                    };
                    vec![first, Request { pause_ms: PRECONNECT_MS, ..PAGE }]
                });
                self.add_random(per_second, TRAFFIC_MS / 2, None, |_| idle_connection(AFTER_EFFECT_IDLE_MS));
            }
            Quirk::Uploads { ms } => self.add_random(4, TRAFFIC_MS - ms, None, |_| {
                vec![Request { method: Method::Post { upload_ms: ms }, ..PAGE }]
            }),
            Quirk::LongPolls { ms } => self.add_random(6, TRAFFIC_MS / 4, None, |_| {
                vec![Request { work_ms: ms, ..PAGE }; (TRAFFIC_MS * 3 / 4 / ms).max(1) as usize]
            }),
            Quirk::IdleConnections { ms } => {
                self.add_random(5, TRAFFIC_MS / 2, None, |_| idle_connection(ms))
            }
            // One user opens a page with many images, which briefly exceeds the limit.
            Quirk::RateLimit { .. } => {
                let image = Visit { start_ms: BURST_TIMES_MS[0], user: 0, requests: vec![PAGE] };
                self.visits.extend(vec![image; 12 * backends]);
            }
            Quirk::Pause { ref during, .. } | Quirk::Unreachable { ref during, .. } => {
                for period in during {
                    self.add_during(6 * backends as u64, period, None, |rng| {
                        if rng.one_in_n_chance(3) {
                            idle_connection(AFTER_EFFECT_IDLE_MS)
                        } else {
                            vec![PAGE]
                        }
                    });
                }
            }
            Quirk::FullWorkers { workers, ref during } => self.add_rush(workers, during, backends),
            Quirk::OpenSessions => self.add_sessions(),
            // The ordinary visits meet these quirks.
            Quirk::ColdStart { .. }
            | Quirk::SlowSpell { .. }
            | Quirk::LossSpell { .. }
            | Quirk::GracefulStop { .. }
            | Quirk::NotReady { .. }
            | Quirk::LateGreeting { .. }
            | Quirk::Delay { .. }
            | Quirk::OneAddress => {}
        }
    }

    fn add_random(
        &mut self,
        per_second: u64,
        until_ms: u64,
        user: Option<usize>,
        requests: impl FnMut(&mut Rng) -> Vec<Request>,
    ) {
        self.add_during(per_second, &(0..until_ms), user, requests);
    }

    /// Adds visits at random times of `period`, by `user` or else by random users.
    fn add_during(
        &mut self,
        per_second: u64,
        period: &Range<u64>,
        user: Option<usize>,
        mut requests: impl FnMut(&mut Rng) -> Vec<Request>,
    ) {
        let length = period.end - period.start;
        for _ in 0..per_second * length / 1000 {
            self.visits.push(Visit {
                start_ms: period.start + self.rng.random_below(length),
                user: user.unwrap_or_else(|| self.rng.random_below(USERS as u64) as usize),
                requests: requests(&mut self.rng),
            });
        }
    }

    /// Adds as much work at the start of `period` as the workers can do until its end.
    fn add_rush(&mut self, workers: usize, period: &Range<u64>, backends: usize) {
        let work_ms = (period.end - period.start) * workers as u64 / RUSH_REQUESTS_PER_BACKEND as u64;
        for n in 0..RUSH_REQUESTS_PER_BACKEND * backends {
            let requests = vec![Request { work_ms, ..PAGE }];
            self.visits.push(Visit { start_ms: period.start, user: n % USERS, requests });
        }
    }

    /// Opens a session for each user within the first second.
    fn add_sessions(&mut self) {
        let mut requests =
            vec![Request { pause_ms: SESSION_PAUSE_MS, ..PAGE }; (TRAFFIC_MS / SESSION_PAUSE_MS) as usize];
        requests.insert(0, HANDSHAKE);
        for user in 0..USERS {
            self.visits.push(Visit {
                start_ms: self.rng.random_below(1000),
                user,
                requests: requests.clone(),
            });
        }
    }

    fn add_bursts(&mut self, size: usize) {
        for start_ms in BURST_TIMES_MS {
            self.visits.extend((0..size).map(|n| Visit { start_ms, user: n % USERS, requests: vec![PAGE] }));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn visits_are_repeatable_ordered_and_numbered() {
        for site in (1..=200).map(Site::for_survey) {
            let visits = site.visits();
            assert_eq!(visits, site.visits());
            assert!(visits.is_sorted_by_key(|visit| visit.start_ms), "{site}");
            assert!(visits.iter().all(|visit| visit.start_ms < TRAFFIC_MS), "{site}");
            assert!(visits.iter().flat_map(|v| &v.requests).enumerate().all(|(n, request)| request.id == n));
        }
    }

    #[test]
    fn a_quirk_adds_the_traffic_that_meets_it() {
        let slow_requests = |quirks| {
            let visits = Site { quirks, ..Site::from_seed(1) }.visits();
            visits.iter().flat_map(|visit| &visit.requests).filter(|request| request.work_ms == 3000).count()
        };
        assert_eq!(slow_requests(Vec::new()), 0);
        assert!(slow_requests(vec![Quirk::SlowPage { ms: 3000 }]) >= 10);
    }
}
