//! Tracks the leader that this node follows and the promises that restrict its vote. This module
//! implements the promise rule of the [safety argument](super).

use std::time::Duration;

use komainu_state::rules::SafetyRule;
use komainu_state::time::Instant;

use crate::raft::RaftId;

/// A follower's record of its current leader. It also tracks the times that determine when the
/// follower may vote for another leader.
#[derive(Debug)]
pub(super) struct FollowerState {
    pub(super) started_at: Instant,
    /// This node accepts and acknowledges leader heartbeats only from this term or a later one.
    pub(super) min_accepted_term: u64,
    /// The arrival time of the newest accepted leader heartbeat. This node's promise not to vote
    /// starts at this time.
    pub(super) leader_heartbeat_at: Option<Instant>,
    pub(super) leader: Option<(RaftId, u64)>,
    /// The process that sent the newest accepted leader heartbeat.
    pub(super) leader_process: Option<LeaderProcess>,
    /// Set when this node learns that the leader's process has exited, and cleared when it accepts
    /// another leader.
    pub(super) leader_death: Option<LeaderDeath>,
    /// The highest term in which this node has seen a leader, including itself.
    pub(super) last_election_term: u64,
    /// The time at which this node learned of that election.
    pub(super) last_election_seen_at: Instant,
    /// The expiry time of the last lease that this node held as the leader. The node does not vote
    /// before that time.
    pub(super) own_lease_expires_at: Instant,
    /// Whether this is the only node that can hold a lease or vote. Such a node skips the usual
    /// voting delay after startup.
    pub(super) is_only_node: bool,
}

/// Identifies the leader's process and its newest accepted heartbeat.
#[derive(Clone, Copy, Debug)]
pub(super) struct LeaderProcess {
    pub(super) instance_id: u64,
    /// Send time of the newest accepted heartbeat, on the leader's clock.
    pub(super) last_sent_at: Instant,
    /// The minimum election timeout in the leader's timing settings.
    pub(super) min_election_timeout: Duration,
}

/// Records that the leader's process has exited.
#[derive(Clone, Copy, Debug)]
pub(super) struct LeaderDeath {
    /// The time at which the notification of the leader's exit (death notice) arrived.
    pub(super) received_at: Instant,
    /// Whether all leases that the dead leader granted have expired. If so, this node's promise not
    /// to vote for another leader is cancelled.
    pub(super) granted_leases_expired: bool,
}

impl FollowerState {
    /// Creates the state for a process that has just started. `term` is the highest term in its
    /// store.
    pub(super) fn new(term: u64, now: Instant) -> Self {
        FollowerState {
            started_at: now,
            min_accepted_term: term,
            leader_heartbeat_at: None,
            leader: None,
            leader_process: None,
            leader_death: None,
            last_election_term: 0,
            last_election_seen_at: Instant::default(),
            own_lease_expires_at: Instant::default(),
            is_only_node: false,
        }
    }

    /// Resets the state after the store was emptied. The node must wait again before it votes, as
    /// it does after startup. It forgets all terms, because its next timeline may have lower ones.
    pub(super) fn reset_after_store_discarded(&mut self, now: Instant) {
        let FollowerState { leader_process, leader_death, last_election_seen_at, .. } = *self;
        *self = FollowerState {
            leader_process,
            leader_death,
            last_election_seen_at,
            ..FollowerState::new(0, now)
        };
    }

    /// Accepts a leader's heartbeat and renews the promise not to vote for another leader. Returns
    /// whether the leader or its term has changed.
    pub(super) fn accept_heartbeat(
        &mut self,
        leader: (RaftId, u64),
        process: LeaderProcess,
        now: Instant,
    ) -> bool {
        let changes = self.leader != Some(leader);
        self.min_accepted_term = leader.1;
        self.leader = Some(leader);
        self.leader_heartbeat_at = Some(now);
        self.leader_process = Some(process);
        self.leader_death = None;
        changes
    }

    /// Returns the earliest time at which this node may vote or start an election. The parameter
    /// `promise_duration` is the minimum election timeout.
    ///
    /// Safety (promise rule): this is the latest of three times. They are the end of any promise
    /// that the previous process may have made, the end of the promise for the newest leader
    /// heartbeat, and the end of this node's own leader lease.
    pub(super) fn may_vote_at(&self, promise_duration: Duration) -> Instant {
        let no_wait = self.is_only_node || SafetyRule::StartWait.is_disabled();
        let started =
            if no_wait { Instant::default() } else { self.started_at.saturating_add(promise_duration) };
        let promise_started_at =
            self.no_vote_period_started_at().filter(|_| !SafetyRule::Promise.is_disabled());
        // Safety (timing rule): the leader's lease fits into its own election timeout too, so a longer
        // promise would only delay a failover.
        let to_leader =
            self.leader_process.map_or(promise_duration, |p| p.min_election_timeout.min(promise_duration));
        let received = promise_started_at.map_or(Instant::default(), |at| at.saturating_add(to_leader));
        started.max(received).max(self.own_lease_expires_at)
    }

    /// Returns the start time of this node's current promise not to vote, or `None` if there is no
    /// promise.
    fn no_vote_period_started_at(&self) -> Option<Instant> {
        self.leader_heartbeat_at.filter(|_| !self.leader_death.is_some_and(|b| b.granted_leases_expired))
    }

    /// Handles the notification that process `instance` has exited. That process's grants to other
    /// nodes all expire by `granted_until`, a time on the exited process's clock. Returns whether
    /// that process was the leader.
    ///
    /// Safety (death notice): the promise is cancelled only if the newest accepted heartbeat was
    /// sent after `granted_until`, which proves that those grants have expired.
    pub(super) fn handle_leader_death(
        &mut self,
        instance: u64,
        granted_until: Instant,
        now: Instant,
    ) -> bool {
        let Some(process) = self.leader_process.filter(|p| p.instance_id == instance) else { return false };
        let grants_expired = process.last_sent_at > granted_until || SafetyRule::NothingGranted.is_disabled();
        self.leader_death = Some(LeaderDeath { received_at: now, granted_leases_expired: grants_expired });
        self.leader = None;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NO_VOTE_PERIOD: Duration = Duration::from_millis(120);

    fn at_ms(ms: u64) -> Instant {
        Instant(ms * 1_000_000)
    }

    #[test]
    fn node_may_vote_only_after_its_promises_not_to_vote_expire() {
        let mut f = FollowerState::new(3, at_ms(0));
        assert_eq!(f.may_vote_at(NO_VOTE_PERIOD), at_ms(120));
        f.is_only_node = true;
        assert_eq!(f.may_vote_at(NO_VOTE_PERIOD), at_ms(0));
        f.leader_heartbeat_at = Some(at_ms(500));
        assert_eq!(f.may_vote_at(NO_VOTE_PERIOD), at_ms(620));
        f.own_lease_expires_at = at_ms(700);
        assert_eq!(f.may_vote_at(NO_VOTE_PERIOD), at_ms(700));
    }

    #[test]
    fn leader_death_allows_early_voting_only_if_its_lease_grants_have_expired() {
        for (granted_until, free_at) in [(at_ms(499), at_ms(120)), (at_ms(500), at_ms(620))] {
            let mut f = FollowerState::new(3, at_ms(0));
            f.leader_heartbeat_at = Some(at_ms(500));
            f.leader_process = Some(LeaderProcess {
                instance_id: 7,
                last_sent_at: at_ms(500),
                min_election_timeout: NO_VOTE_PERIOD,
            });
            assert!(!f.handle_leader_death(8, at_ms(0), at_ms(510)), "the notice is for another process");
            assert!(f.handle_leader_death(7, granted_until, at_ms(510)));
            assert_eq!(f.may_vote_at(NO_VOTE_PERIOD), free_at);
        }
    }
}
