//! Decides when this node starts a Raft election, and which vote requests it considers. After
//! acknowledging a leader's heartbeat, a node must not vote for a fixed time. The safety argument
//! in [`crate::lease`] calls this the promise rule, and this module enforces it.

use std::sync::Arc;

use komainu_state::time::Instant;
use raft::StateRole;
use raft::eraftpb::{Message, MessageType};

use super::election::ElectionTimer;
use super::quorum_loss;
use super::replica::Replica;
use super::standalone::StandaloneTracker;
use super::votes::VoteTracker;
use crate::lease::LeaseStateMachine;

/// The `raft` crate sets this context on vote requests during a leadership transfer.
const TRANSFER_VOTE_CONTEXT: &[u8] = b"CampaignTransfer";

/// This node's election timer and pending vote requests.
#[derive(Debug)]
pub(super) struct Campaign {
    pub(super) election_timer: ElectionTimer,
    pub(super) vote_tracker: VoteTracker,
}

impl Campaign {
    /// Returns when to start the next campaign, or `None` while this node cannot campaign.
    pub(super) fn next_campaign_at(
        &self,
        replica: &Replica,
        solo: &StandaloneTracker,
        lease_core: &LeaseStateMachine,
    ) -> Option<Instant> {
        if !replica.raft.raft.promotable()
            || must_wait_for_disk(replica, solo)
            || replica.disk.cannot_write() && !replica.pending_writes.is_bypassed
        {
            return None;
        }
        if lease_core.gossip().winning_node_and_log_history().is_some()
            || lease_core.gossip().is_barred_from_voting()
            || lease_core.gossip().rival(replica.now.monotonic).is_some()
            || solo.must_probe_before_resuming(replica, lease_core)
            || quorum_loss::must_stand_aside(replica, lease_core)
        {
            return None;
        }
        if lease_core.leader_status().is_only_node() || solo.campaign_immediately {
            // No other node can be the leader, so start the election without waiting for a leader's
            // heartbeat to time out.
            let delay = lease_core.gossip().shared_heartbeat_interval() / 4;
            return Some(self.election_timer.started_at().saturating_add(delay));
        }
        Some(
            self.election_timer
                .deadline(lease_core.leader_status().leader_heartbeat_at())
                .max(lease_core.no_vote_period_ends_at()),
        )
    }

    /// Handles a vote or pre-vote request.
    ///
    /// Safety (promise rule): the request reaches `raft` only if this node's promise has expired.
    /// The check and the switch to the new term happen under one lock, so no heartbeat of the old
    /// term can be acknowledged in between.
    pub(super) fn handle_vote_request(&mut self, replica: &mut Replica, message: Message) {
        let now = replica.now.monotonic;
        let mut lease_core = replica.lease_core.lock();
        // Safety (transfer rule): during a leadership transfer, this node may vote despite its
        // promise not to vote. The old leader has ensured that only the candidate can hold a lease.
        let transfer =
            message.context == TRANSFER_VOTE_CONTEXT && message.get_msg_type() == MessageType::MsgRequestVote;
        if !transfer && !lease_core.may_vote(now) {
            return;
        }
        if message.get_msg_type() == MessageType::MsgRequestPreVote
            && replica.pending_writes.has_unpersisted_vote()
        {
            // Ignore the pre-vote while an earlier vote is still being written to disk. A new vote
            // would have to wait for that write, and the earlier vote may be enough to elect a
            // leader.
            return;
        }
        let raft = &mut replica.raft;
        // The `raft` crate ignores vote requests for some ticks after a leader's heartbeat. Bypass
        // that check, because this node already enforces a longer wait of its own.
        raft.raft.election_elapsed = raft.raft.election_timeout();
        let term_before = raft.raft.term;
        // An error only means that the message does not fit the current state, so it can be
        // ignored.
        let _ = raft.step(message);
        lease_core.reject_leaders_below_term(raft.raft.term);
        if raft.raft.term > term_before {
            self.election_timer.record_vote(now);
        }
    }

    /// Handles a pre-vote response or `MsgTimeoutNow`, either of which can make this node a
    /// candidate.
    ///
    /// Safety (promise rule): a candidate votes for itself, so the promise is checked again here.
    /// It may have been renewed since the pre-vote began. Only a leadership transfer bypasses the
    /// check.
    pub(super) fn handle_election_trigger_message(&mut self, replica: &mut Replica, message: Message) {
        let now = replica.now.monotonic;
        let lease_core = Arc::clone(&replica.lease_core);
        let mut lease_core = lease_core.lock();
        let transfer = message.get_msg_type() == MessageType::MsgTimeoutNow;
        if !transfer && !message.reject && !lease_core.may_vote(now) {
            return;
        }
        if transfer
            && (replica.is_installing_snapshot()
                || !self.leases_outlast_election(replica, message.term, &lease_core))
        {
            return;
        }
        let raft = &mut replica.raft;
        let term_before = raft.raft.term;
        let _ = raft.step(message);
        lease_core.reject_leaders_below_term(raft.raft.term);
        if raft.raft.state == StateRole::Candidate && raft.raft.term > term_before {
            self.election_timer.record_vote(now);
        }
    }

    /// Returns whether this node's leases have enough time left for an election, after a takeover
    /// request from the leader of `term`. A candidate's leases are not renewed, so the node may
    /// first wait for one more renewal. After four heartbeat intervals, it starts the election
    /// regardless.
    fn leases_outlast_election(
        &mut self,
        replica: &Replica,
        term: u64,
        lease_core: &LeaseStateMachine,
    ) -> bool {
        let (now, beat) = (replica.now.monotonic, lease_core.gossip().shared_heartbeat_interval());
        let since = self.vote_tracker.record_leadership_transfer_request(term, now);
        let enough = lease_core.gossip().shared_longest_safe_lease().saturating_sub(beat * 2);
        now.duration_since(since) >= beat * 4
            || lease_core.held().shortest_lease_time_left(now).is_none_or(|left| left >= enough)
    }

    /// Restarts the election timeout once a term or vote is on disk, so that a slow disk write does
    /// not shorten the wait for the other nodes' responses.
    ///
    /// After the first write of a timeline, only a node that is in contact can respond. Without such a
    /// node, the delay before the election has run during the write, and does not begin again.
    pub(super) fn handle_vote_persisted(&mut self, replica: &Replica, solo: &StandaloneTracker) {
        let now = replica.now.monotonic;
        let is_alone = || replica.lock_lease_state_machine().peers().all(|peer| !peer.alive);
        match replica.raft.raft.state {
            StateRole::Follower if solo.campaign_immediately && is_alone() => {}
            StateRole::Candidate => {
                let distance = replica.lock_lease_state_machine().gossip().distant_round_trip();
                let written = now.duration_since(self.vote_tracker.vote_submitted_at);
                self.election_timer.wait_for_votes(written + distance, now);
            }
            StateRole::Follower if replica.raft.raft.leader_id == raft::INVALID_ID => {
                self.election_timer.record_vote(now)
            }
            _ => {}
        }
    }

    /// Shortens the election timeout if this node has just learned that the leader's process has
    /// exited.
    pub(super) fn handle_leader_death(&mut self, replica: &Replica) {
        let lease_core = replica.lock_lease_state_machine();
        let at = lease_core.leader_status().leader_died_at();
        if at.is_some() && at != self.vote_tracker.leader_died_at {
            self.election_timer.shorten_after_leader_death(
                lease_core.leader_status().is_synced_standby(),
                replica.now.monotonic,
            );
        }
        self.vote_tracker.leader_died_at = at;
    }

    /// Starts a Raft election if one is due. A node promises not to vote for a fixed time after a
    /// leader's heartbeat, and that time must have passed (promise rule).
    pub(super) fn start_election_if_due(&mut self, replica: &mut Replica, solo: &StandaloneTracker) {
        let now = replica.now.monotonic;
        let lease_core = Arc::clone(&replica.lease_core);
        let mut lease_core = lease_core.lock();
        if self.next_campaign_at(replica, solo, &lease_core).is_none_or(|at| now < at)
            || !lease_core.may_vote(now)
        {
            return;
        }
        let heard = lease_core.leader_status().leader_heartbeat_at();
        if lease_core.gossip().is_stepping_down() && replica.conf_state.voters.len() > 1 {
            // Do not start an election while shutting down. If this node won, the cluster would
            // need another leader right away.
            self.election_timer.reset(now);
            return;
        }
        self.election_timer.record_pre_vote(heard, now);
        if replica.raft.raft.state == StateRole::Candidate {
            // The previous election failed. Become a follower, so that the next one starts with a
            // pre-vote again.
            let term = replica.raft.raft.term;
            replica.raft.raft.become_follower(term, raft::INVALID_ID);
        }
        skip_term_of_wrong_parity(replica);
        let _ = replica.raft.campaign();
        lease_core.reject_leaders_below_term(replica.raft.raft.term);
    }

    /// Returns the vote requests to resend, in case a request or its response was lost. A candidate
    /// resends the requests of its current term once per heartbeat interval.
    pub(super) fn requests_to_resend(&mut self, replica: &Replica) -> Vec<Message> {
        let raft = &replica.raft.raft;
        let candidate_in = (raft.state == StateRole::Candidate).then_some(raft.term);
        self.vote_tracker.vote_requests_to_resend(candidate_in, replica.now.monotonic)
    }
}

/// Returns whether this node must wait for a disk write before it starts an election.
fn must_wait_for_disk(replica: &Replica, solo: &StandaloneTracker) -> bool {
    let (log, disk) = (&replica.raft.raft.raft_log, &replica.pending_writes);
    // Three disk writes delay an election. The store must have been created, or no vote would
    // survive a restart, and an earlier vote must be on disk before a new one is written. A sole
    // voter becomes leader immediately, so `raft` requires its whole log to be on disk.
    disk.last_submitted_seq > 0 && disk.last_persisted_seq == 0
        || disk.has_unpersisted_vote()
        || replica.is_installing_snapshot()
        || disk.last_persisted_seq < solo.standalone_start_write_seq
        || replica.conf_state.voters.len() == 1 && log.persisted < log.last_index()
}

/// Skips a Raft term if necessary. A node in standalone mode uses only even terms or only odd
/// terms. The term at the start of that mode determines which.
fn skip_term_of_wrong_parity(replica: &mut Replica) {
    if replica.applied_state.solo.is_none() {
        return;
    }
    let term = replica.raft.raft.term;
    if (term + 1).is_multiple_of(2) != replica.applied_state.timeline.is_multiple_of(2) {
        replica.raft.raft.become_follower(term + 1, raft::INVALID_ID);
    }
}
