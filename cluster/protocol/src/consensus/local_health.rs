//! Lets an owner act on its own health checks while the cluster cannot commit their results.
//!
//! The replicated health states normally follow the owner's results within milliseconds. If they do
//! not, the owner serves from a copy of the state to which it has applied those results itself.

use std::sync::Arc;
use std::time::Duration;

use komainu_proto::domain::BackendId;
use komainu_state::api::HealthState;
use komainu_state::rules::SafetyRule;
use komainu_state::time::Instant;
use komainu_state::{Change, Command, HealthUpdate, MAX_HEALTH_UPDATES_PER_COMMAND, State};

use super::replica::Replica;

/// The owner waits this long for a commit. The leader may hold failed results back for a moment, to
/// move the group to a balancer that still reaches the backends.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(2);

/// The owner's results that have not been committed.
#[derive(Debug, Default)]
pub(super) struct LocalHealth {
    /// The applied index, and since when results have been waiting at that index.
    waiting: Option<(u64, Instant)>,
    /// The results in `state`.
    results: Vec<(BackendId, HealthState)>,
    /// The applied state with the results.
    state: Option<Arc<State>>,
}

impl LocalHealth {
    /// Returns the applied state with this node's results, if they are overdue.
    pub(super) fn state(&self, applied: &State) -> Option<&Arc<State>> {
        self.state.as_ref().filter(|state| state.index == applied.index)
    }

    /// Updates the state. `is_owned` tells whether this node owns the group of a backend.
    pub(super) fn update(&mut self, replica: &Replica, is_owned: impl Fn(BackendId) -> bool) {
        let (applied, now) = (&replica.applied_state, replica.now.monotonic);
        // A standby can have thousands of results, and the search below holds up its heartbeats.
        if applied.groups.iter().all(|group| group.owner != Some(replica.raft_id.node())) {
            *self = LocalHealth::default();
            return;
        }
        let lease_core = replica.lock_lease_state_machine();
        let results = || lease_core.gossip().unreplicated_check_results().filter(|o| is_owned(o.backend));
        // A working leader that has nothing to commit is holding the results back on purpose.
        let is_stuck = replica.disk.cannot_write()
            || replica.raft.raft.raft_log.last_index() > applied.index
            || !replica.is_leader();
        let earlier = self.waiting.filter(|(index, _)| *index == applied.index);
        self.waiting =
            (is_stuck && results().next().is_some()).then(|| earlier.unwrap_or((applied.index, now)));
        if self.waiting.is_none_or(|(_, since)| now.duration_since(since) < COMMIT_TIMEOUT)
            || SafetyRule::LocalHealth.is_disabled()
        {
            (self.state, self.results) = (None, Vec::new());
            return;
        }
        if results().map(|o| (o.backend, o.state())).eq(self.results.iter().copied()) {
            return;
        }
        self.results = results().map(|o| (o.backend, o.state())).collect();
        let updates: Vec<HealthUpdate> = results()
            .map(|o| HealthUpdate {
                backend: o.backend,
                health: o.health,
                busy: o.busy,
                reason: o.reason.clone(),
            })
            .collect();
        drop(lease_core);
        let mut state = State::clone(applied);
        for verdicts in updates.chunks(MAX_HEALTH_UPDATES_PER_COMMAND) {
            let change = Change::Health { verdicts: verdicts.to_vec() };
            // A result for a removed backend is ignored.
            let _ = state.apply(state.index + 1, &Command::from_leader(replica.now.unix_time_ms, change));
        }
        // The log has not advanced, so the copy must not claim its next indexes.
        (state.index, state.events) = (applied.index, applied.events.clone());
        self.state = Some(Arc::new(state));
    }
}
