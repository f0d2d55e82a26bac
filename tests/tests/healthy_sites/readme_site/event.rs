//! The events: four that an ordinary site survives, and three real failures.

use std::thread;
use std::time::Duration;

use anyhow::Result;
use komainu_lab::Lab;
use komainu_tests::faults::power;
use nix::sys::signal::Signal;

use super::nginx::Nginx;
use super::users::UserCost;
use super::{BACKENDS, EVENT_MS};
use crate::model::{Config, HealthCheck, Mode, Quirk, Scheduler, Scope, Site, Stickiness};
use crate::network::backend_host;

const SLOW_PAGE_MS: u64 = 700;
const SLOW_SPELL_MS: u64 = 10_000;
const PAUSE: Duration = Duration::from_secs(4);

/// A slow spell hits all backends, and the other events hit the first one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    SlowSpell,
    GracefulStop,
    Pause,
    NotReady,
    Killed,
    PowerLoss,
    Frozen,
}

impl Event {
    pub const ALL: [Event; 7] = [
        Event::SlowSpell,
        Event::GracefulStop,
        Event::Pause,
        Event::NotReady,
        Event::Killed,
        Event::PowerLoss,
        Event::Frozen,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Event::SlowSpell => "slow-spell",
            Event::GracefulStop => "graceful-stop",
            Event::Pause => "pause",
            Event::NotReady => "not-ready",
            Event::Killed => "killed",
            Event::PowerLoss => "power-loss",
            Event::Frozen => "frozen",
        }
    }

    pub fn from_name(name: &str) -> Event {
        let event = Event::ALL.into_iter().find(|event| event.name() == name);
        event.unwrap_or_else(|| {
            panic!("invalid event \"{name}\": expected one of {:?}", Event::ALL.map(Event::name))
        })
    }

    pub fn is_failure(self) -> bool {
        matches!(self, Event::Killed | Event::PowerLoss | Event::Frozen)
    }

    /// Returns the network, the health check, and the application behind nginx.
    pub fn site(self) -> Site {
        let config = Config {
            // The network of this mode suits the other modes too.
            mode: Mode::Dsr,
            scheduler: Scheduler::RoundRobin,
            stickiness: Stickiness::None,
            backends: BACKENDS,
            has_backup: false,
            response_ms: None,
            tcp_idle_ms: None,
        };
        let quirks = match self {
            Event::SlowSpell => vec![Quirk::SlowSpell {
                scope: Scope::AllBackends,
                during: EVENT_MS..EVENT_MS + SLOW_SPELL_MS,
                page_ms: SLOW_PAGE_MS,
            }],
            Event::NotReady => vec![Quirk::NotReady { at_ms: EVENT_MS }],
            _ => Vec::new(),
        };
        // A graceful stop also affects a file that configures no check.
        let check = if self == Event::GracefulStop { HealthCheck::Tcp } else { HealthCheck::Http };
        Site { config, check, quirks, visits_per_second: 0, traffic_seed: 0 }
    }

    /// Makes the event happen to the first backend, unless the application does that itself.
    pub fn trigger(self, lab: &Lab, nginx: &Nginx) -> Result<()> {
        match self {
            Event::SlowSpell | Event::NotReady => Ok(()),
            Event::GracefulStop => nginx.quit(),
            Event::Pause => {
                nginx.signal(Signal::SIGSTOP)?;
                thread::sleep(PAUSE);
                nginx.signal(Signal::SIGCONT)
            }
            Event::Killed => nginx.signal(Signal::SIGKILL),
            Event::PowerLoss => power::switch_off(lab, &[&backend_host(0)]).map(drop),
            Event::Frozen => nginx.signal(Signal::SIGSTOP),
        }
    }

    /// Returns whether sticky users have noticed the event. Otherwise the comparison proves nothing.
    pub fn has_affected(self, users: &UserCost) -> bool {
        match self {
            Event::SlowSpell => users.longest_wait >= Duration::from_millis(SLOW_PAGE_MS),
            Event::Pause => users.longest_wait >= PAUSE / 2,
            _ => users.moved_users > 0,
        }
    }
}
