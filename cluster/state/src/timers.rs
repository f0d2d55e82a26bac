//! Runs the timers of the replicated state. They cover drain deadlines, maintenance, slow start steps, weight
//! transitions and confirmation timeouts. They also remove backends that have left DNS.
//!
//! The replicated state holds durations. Every node measures them on its monotonic clock from the
//! moment it applied the change, so a new leader continues where the old one stopped, and a
//! wall-clock step cannot end a drain. After a restart that moment is lost, and the elapsed time is
//! estimated from the wall clock. The estimate is clamped: a clock that was set back restarts the
//! duration, and a clock that was set forward ends it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use komainu_proto::domain::{BackendId, ServiceId};
use komainu_proto::network::Network;

use super::change::Change;
use super::client_block::ClientBlock;
use super::model::{ServiceState, State};
use crate::time::Instant;

/// How long the leader waits for an expired timer's change to be applied before it proposes the
/// change again.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// From this number of simultaneous slow starts, their steps are due at multiples of
/// [`SLOW_START_BATCH_NANOS`]. Each step makes every node copy the service and rebuild its tables, and
/// steps that are committed together share that work.
const MIN_BATCHED_SLOW_STARTS: usize = 64;
const SLOW_START_BATCH_NANOS: u64 = 500_000_000;

/// Identifies a timer. It includes the log index that started the timer, so a restarted timer has a
/// new key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum TimerKey {
    Drain(BackendId, u64),
    Maintenance(ServiceId, u64),
    ClientBlock(Network, u64),
    /// The drain timer for backends that were removed from DNS. The last field is the drain time,
    /// which changes if such a backend goes down.
    PoolDrain(ServiceId, u64, u64),
    SlowStart(ServiceId, u64, u32),
    TransitionEnd(ServiceId, u64),
    Confirm(u64),
}

/// The result of checking the timers: the changes that are due, and the time of the next check.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct TimerPollResult {
    /// The changes that the leader should propose now. Other nodes ignore them.
    pub changes: Vec<Change>,
    /// The next time at which a change may be due. It is `None` if no timer is running.
    pub next_due_at: Option<Instant>,
}

/// Runs the timers for the deadlines in the replicated state. Every node runs them, because any
/// node may become the leader.
#[derive(Clone, Debug, Default)]
pub struct Timers {
    running_timers: BTreeMap<TimerKey, TimerState>,
    /// Each service and listener of the latest state, with its timers. They are derived again only
    /// for a service that has changed.
    timers_by_service: Vec<(Arc<ServiceState>, Vec<TimerSpec>)>,
}

#[derive(Clone, Copy, Debug)]
struct TimerState {
    due_at: Instant,
    change_proposed_at: Option<Instant>,
}

impl Timers {
    /// Creates an empty set of timers.
    pub fn new() -> Self {
        Self::default()
    }

    /// Updates the timers from the state. Call this after every state change and at [`TimerPollResult::next_due_at`].
    ///
    /// If the state came from disk or from a snapshot, `restored_wall_ms` is the current wall-clock
    /// time, and new timers are backdated. Otherwise it is `None`, and new timers start now.
    pub fn update_from_state(
        &mut self,
        state: &State,
        now: Instant,
        restored_wall_ms: Option<u64>,
    ) -> TimerPollResult {
        let current = self.active_timers(state);
        let keys: BTreeSet<TimerKey> = current.iter().map(|run| run.key).collect();
        self.running_timers.retain(|key, _| keys.contains(key));
        let is_slow_start = |key: &TimerKey| matches!(key, TimerKey::SlowStart(..));
        let slow_starts: usize = keys.iter().filter(|key| is_slow_start(key)).count();
        let mut due = TimerPollResult::default();
        for TimerSpec {
            key,
            started_at_unix_ms: since_ms,
            duration_ms: timer_ms,
            is_firing_postponed: blocked,
            change_on_expiry: change,
        } in current
        {
            let run = self.running_timers.entry(key).or_insert_with(|| {
                let passed_ms = restored_wall_ms.map_or(0, |wall_ms| wall_ms.saturating_sub(since_ms));
                let time_left: Duration = Duration::from_millis(timer_ms.saturating_sub(passed_ms));
                let mut due_at: Instant = now.saturating_add(time_left);
                if is_slow_start(&key) && slow_starts >= MIN_BATCHED_SLOW_STARTS {
                    due_at = Instant(due_at.0.next_multiple_of(SLOW_START_BATCH_NANOS));
                }
                TimerState { due_at, change_proposed_at: None }
            });
            if blocked {
                continue;
            }
            let wait_until = run
                .change_proposed_at
                .map_or(run.due_at, |last_proposal| last_proposal.saturating_add(RETRY_INTERVAL));
            if now >= wait_until {
                run.change_proposed_at = Some(now);
                due.changes.push(change);
                due.next_due_at = earliest_instant(due.next_due_at, now.saturating_add(RETRY_INTERVAL));
            } else {
                due.next_due_at = earliest_instant(due.next_due_at, wait_until);
            }
        }
        due
    }

    fn active_timers(&mut self, state: &State) -> Vec<TimerSpec> {
        self.timers_by_service.truncate(state.services.len() + state.listeners.len());
        for (at, service) in state.services.iter().chain(&state.listeners).enumerate() {
            match self.timers_by_service.get_mut(at) {
                Some((known, _)) if Arc::ptr_eq(known, service) => {}
                Some(outdated) => *outdated = (service.clone(), service_timers(service)),
                None => self.timers_by_service.push((service.clone(), service_timers(service))),
            }
        }
        let of_services = self.timers_by_service.iter().flat_map(|(_, timers)| timers).cloned();
        let of_blocks = state.client_blocks.iter().filter_map(|block| block_timer(block));
        confirmation_timer(state).into_iter().chain(of_services).chain(of_blocks).collect()
    }

    /// Returns the time until a backend's drain deadline, or `None` if it has no deadline.
    pub fn drain_time_left(&self, state: &State, backend: BackendId, now: Instant) -> Option<Duration> {
        let drain = state.backend(backend)?.1.drain?;
        self.running_timers
            .get(&TimerKey::Drain(backend, drain.started_index))
            .map(|run| run.due_at.duration_since(now))
    }
}

fn earliest_instant(a: Option<Instant>, b: Instant) -> Option<Instant> {
    Some(a.map_or(b, |a| a.min(b)))
}

/// A timer that the replicated state requires, such as a drain deadline.
#[derive(Clone, Debug)]
struct TimerSpec {
    key: TimerKey,
    /// The start time, in ms since the Unix epoch.
    started_at_unix_ms: u64,
    duration_ms: u64,
    /// Whether firing is postponed. The timer keeps counting, but proposes no change while this is
    /// true.
    is_firing_postponed: bool,
    /// The change to propose when the timer fires.
    change_on_expiry: Change,
}

fn confirmation_timer(state: &State) -> Option<TimerSpec> {
    state.pending.as_ref().map(|p| TimerSpec {
        key: TimerKey::Confirm(p.started_index),
        started_at_unix_ms: p.started_ms,
        duration_ms: p.within_ms,
        is_firing_postponed: false,
        change_on_expiry: Change::Rollback { revision: p.revision },
    })
}

fn block_timer(block: &ClientBlock) -> Option<TimerSpec> {
    let ClientBlock { network, started_index, .. } = *block;
    Some(TimerSpec {
        key: TimerKey::ClientBlock(network, started_index),
        started_at_unix_ms: block.started_ms,
        duration_ms: block.duration_ms?,
        is_firing_postponed: false,
        change_on_expiry: Change::ClientBlockExpired { network, started_index },
    })
}

fn maintenance_timer(service: &ServiceState) -> Option<TimerSpec> {
    let maintenance = service.maintenance.as_ref()?;
    let started_index = maintenance.started_index;
    Some(TimerSpec {
        key: TimerKey::Maintenance(service.id, started_index),
        started_at_unix_ms: maintenance.started_ms,
        duration_ms: maintenance.settings.duration_ms?,
        is_firing_postponed: false,
        change_on_expiry: Change::MaintenanceExpired { service: service.id, started_index },
    })
}

fn service_timers(service: &ServiceState) -> Vec<TimerSpec> {
    let mut out = Vec::from_iter(maintenance_timer(service));
    let mut deadline_open = false;
    for backend in service.configured_backends() {
        let Some((drain, timer_ms)) = backend.drain.and_then(|d| Some((d, d.deadline_ms?))) else {
            continue;
        };
        deadline_open = true;
        // A service with several VIPs needs only one drain timer. The timer for its first VIP
        // ends the drain at all VIPs.
        if service.is_further {
            continue;
        }
        out.push(TimerSpec {
            key: TimerKey::Drain(backend.id, drain.started_index),
            started_at_unix_ms: drain.started_ms,
            duration_ms: timer_ms,
            is_firing_postponed: false,
            change_on_expiry: Change::DrainExpired {
                backend: backend.id,
                started_index: drain.started_index,
            },
        });
    }
    if service.config.backend_dns.is_some() && !service.is_further {
        out.extend(dns_removal_drain_timers(service));
    }
    if let Some(timer_ms) = service.slow_start_step_ms() {
        let starts: BTreeMap<_, _> = service
            .configured_backends()
            .filter_map(|b| b.slow_start)
            .map(|start| ((start.started_index, start.shares + 1), start.step_ms))
            .collect();
        out.extend(starts.into_iter().map(|((started_index, shares), since_ms)| TimerSpec {
            key: TimerKey::SlowStart(service.id, started_index, shares),
            started_at_unix_ms: since_ms,
            duration_ms: timer_ms,
            is_firing_postponed: false,
            change_on_expiry: Change::SlowStart { service: service.id, started_index, shares },
        }));
    }
    if let Some(t) = service.transition {
        out.push(TimerSpec {
            key: TimerKey::TransitionEnd(service.id, t.changed_index),
            started_at_unix_ms: t.changed_ms,
            duration_ms: service.weight_transition_duration_ms(),
            is_firing_postponed: deadline_open,
            change_on_expiry: Change::Settle { service: service.id, changed_index: t.changed_index },
        });
    }
    out
}

/// Returns the drain timers for backends that have left DNS. Backends share a timer if they left
/// together and have the same drain duration.
fn dns_removal_drain_timers(service: &ServiceState) -> impl Iterator<Item = TimerSpec> {
    let mut sets: BTreeMap<_, Vec<BackendId>> = BTreeMap::new();
    for backend in service.configured_backends() {
        if let Some(withdrawal) = backend.discovery.and_then(|d| d.withdrawn) {
            sets.entry((withdrawal, service.dns_removal_drain_ms(backend))).or_default().push(backend.id);
        }
    }
    sets.into_iter().map(move |((withdrawal, timer_ms), backends)| TimerSpec {
        key: TimerKey::PoolDrain(service.id, withdrawal.index, timer_ms),
        started_at_unix_ms: withdrawal.wall_ms,
        duration_ms: timer_ms,
        is_firing_postponed: false,
        change_on_expiry: Change::PoolDrainExpired { service: service.id, backends },
    })
}
