//! Keeps copies of the state outside the Raft log, so that no administrator's change is lost when
//! the log is replaced or damaged.
//!
//! One rule covers every such case: a copy is given up only for a state that includes its changes.
//! Any other copy goes to disk as an *unmerged state* before the store is replaced. The node offers
//! it to the leader until the replicated state includes it (`state::merge`).

use std::sync::Arc;
use std::time::Duration;

use komainu_state::rules::SafetyRule;
use komainu_state::time::Instant;
use komainu_state::{Change, ChangeId, Command, State};
use raft::eraftpb::{Entry, Message, MessageType};

use super::api::Output;
use super::replica::Replica;
use crate::raft::{RaftId, StateCopies, StateCopy, StoreWrite};

/// The shortest and the longest interval between two offers. The interval grows, because the leader
/// ignores offers while a member runs an earlier release.
const OFFER_INTERVAL_RANGE: (Duration, Duration) = (Duration::from_millis(300), Duration::from_secs(5));
/// A state that the leader has not merged within this time is reported to administrators.
const MERGE_WARNING_DELAY: Duration = Duration::from_secs(10);
/// The leader holds changes back for at most this long while a member has a newer state. That state may
/// never arrive, for example behind a firewall.
const MAX_WAIT_FOR_NEWER_STATE: Duration = Duration::from_secs(30);

/// This node's copies of the state.
#[derive(Debug, Default)]
pub(super) struct LocalStateCopies {
    /// The state of the retired store, until another store has replaced it.
    retired: Option<StateCopy>,
    last_good: Option<StateCopy>,
    /// If set, `last_good` is saved as soon as this write is on disk.
    save_last_good_after_write: Option<u64>,
    /// Whether `last_good` must be saved again, even if no administrator has changed anything.
    is_refresh_requested: bool,
    unmerged: Vec<StateCopy>,
    has_damaged_store: bool,
    /// The applied state with which the copies were last compared.
    compared_state: Arc<State>,
    /// When this node first offered its current copies, and when it does so next.
    offers: Option<(Instant, Instant)>,
}

impl LocalStateCopies {
    pub(super) fn new(on_disk: StateCopies) -> Self {
        let StateCopies { last_good, unmerged, has_damaged_store } = on_disk;
        let last_good = last_good.filter(|_| !SafetyRule::LastGoodState.is_disabled());
        LocalStateCopies { last_good, unmerged, has_damaged_store, ..LocalStateCopies::default() }
    }

    /// Returns the state from which a node without a store can continue.
    pub(super) fn best(&self) -> Option<&StateCopy> {
        self.retired.as_ref().or(self.last_good.as_ref()).or(self.unmerged.last())
    }

    /// Returns the log index of the [best](Self::best) copy. It is 0 if this node had a store but
    /// has no copy, and `None` if it never had one.
    pub(super) fn best_index(&self) -> Option<u64> {
        self.best().map(|copy| copy.state.index).or(self.has_damaged_store.then_some(0))
    }

    /// Lets the next [`update`] replace the last good state with the applied state.
    pub(super) fn request_refresh(&mut self) {
        (self.is_refresh_requested, self.compared_state) = (true, Arc::default());
    }

    /// Keeps the state of a store that this node no longer uses.
    pub(super) fn retire(&mut self, copy: StateCopy) {
        match SafetyRule::KeepUntilReplaced.is_disabled() {
            true => self.last_good = None,
            false => self.retired = Some(copy),
        }
        self.offers = None;
    }

    /// Prepares the write that replaces the log with a snapshot of `state`.
    pub(super) fn prepare_replacement(&mut self, state: &State, write: &mut StoreWrite) {
        let last_good = self.last_good.take_if(|copy| !includes(state, copy));
        let lacking = last_good.into_iter().chain(self.retired.take().filter(|copy| !includes(state, copy)));
        for copy in lacking {
            self.keep_unmerged(copy);
            write.unmerged_states = Some(self.unmerged.clone());
        }
    }

    fn keep_unmerged(&mut self, copy: StateCopy) {
        if !SafetyRule::OfferState.is_disabled()
            && !self.unmerged.iter().any(|kept| includes(&kept.state, &copy))
        {
            self.unmerged.retain(|kept| !includes(&copy.state, kept));
            self.unmerged.push(copy);
        }
    }

    /// Returns the copies that have changes which `state` lacks.
    pub(super) fn lacking_from<'a>(&'a self, state: &'a State) -> impl Iterator<Item = &'a StateCopy> {
        let copies = self.unmerged.iter().chain(&self.last_good);
        copies.filter(|copy| {
            !state.lineage.includes(&copy.state.lineage) && !SafetyRule::OfferState.is_disabled()
        })
    }

    /// Returns when this node next offers a state.
    pub(super) fn next_offer_at(&self) -> Option<Instant> {
        self.offers.map(|(_, next_at)| next_at)
    }
}

/// Returns whether `copy` has no change that `state` lacks.
fn includes(state: &State, copy: &StateCopy) -> bool {
    // After an upgrade, equal states can have unrelated lineages.
    state.lineage.includes(&copy.state.lineage) || state.has_same_settings(&copy.state)
}

/// Returns whether the last good state `old` must be saved again, now that `new` is applied.
fn is_outdated(old: &State, new: &State) -> bool {
    let settings = |s: &State| (s.lineage.newest_change(), s.revision, s.pending.is_some());
    let nodes = |s: &State| s.members.iter().map(|m| m.node.id).collect::<std::collections::BTreeSet<_>>();
    settings(old) != settings(new) || old.certificates != new.certificates || nodes(old) != nodes(new)
}

/// Brings the copies up to date with the applied state.
pub(super) fn update(replica: &mut Replica) {
    let (state, copies) = (&replica.applied_state, &mut replica.state_copies);
    if replica.cluster_id != 0 && !Arc::ptr_eq(state, &copies.compared_state) {
        copies.compared_state = state.clone();
        let count = copies.unmerged.len();
        copies.unmerged.retain(|copy| !state.lineage.includes(&copy.state.lineage));
        let mut must_write = copies.unmerged.len() != count;
        // A restarted node applies its log again, and is behind its last good state until then.
        let is_catching_up = copies
            .last_good
            .as_ref()
            .is_some_and(|old| state.index < old.state.index && old.state.lineage.includes(&state.lineage));
        if let Some(old) = copies.last_good.take_if(|old| !is_catching_up && !includes(state, old)) {
            copies.keep_unmerged(old);
            must_write = true;
        }
        if must_write {
            let (seq, unmerged_states) =
                (replica.pending_writes.register_write(0, false), Some(copies.unmerged.clone()));
            let write = StoreWrite { seq, unmerged_states, must_fsync: true, ..StoreWrite::default() };
            replica.outputs.push_back(Output::Persist(write));
        }
        if !is_catching_up
            && (std::mem::take(&mut copies.is_refresh_requested)
                || copies.last_good.as_ref().is_none_or(|old| is_outdated(&old.state, state)))
        {
            copies.last_good = Some(StateCopy { cluster_id: replica.cluster_id, state: state.clone() });
            // The previous file may be overwritten only after it is on disk as an unmerged state.
            copies.save_last_good_after_write = Some(replica.pending_writes.last_submitted_seq);
        }
    }
    let persisted = replica.pending_writes.last_persisted_seq;
    if copies.save_last_good_after_write.take_if(|seq| *seq <= persisted).is_some() {
        replica.outputs.extend(copies.last_good.clone().map(Output::SaveLastGoodState));
    }
}

/// Returns this node's newest change, unless the leader is known to have it.
pub(super) fn change_that_leader_may_lack(replica: &Replica) -> Option<ChangeId> {
    let has_leader =
        replica.cluster_id != 0 && replica.lock_lease_state_machine().leader_status().has_quorum();
    let copy =
        replica.state_copies.lacking_from(&replica.applied_state).next().filter(|_| replica.cluster_id != 0);
    copy.map(|copy| &copy.state).or(replica.own_state().filter(|_| !has_leader))?.lineage.newest_change()
}

/// Returns whether a reachable member has a change that this leader lacks. A change of the outdated
/// state would turn the merge into a conflict.
pub(super) fn awaits_newer_state(replica: &Replica, leader_since: Instant) -> bool {
    let (state, now) = (&replica.applied_state, replica.now.monotonic);
    replica.lock_lease_state_machine().gossip().reported_changes().any(|(node, change, since)| {
        state.member(node).is_some()
            && now.duration_since(since.max(leader_since)) < MAX_WAIT_FOR_NEWER_STATE
            && !state.lineage.contains(change)
    })
}

/// Offers a copy to the leader, if one is due. `has_caught_up` says whether this node has applied
/// everything that the leader has.
pub(super) fn offer_if_due(replica: &mut Replica, has_caught_up: impl FnOnce(&Replica) -> bool) {
    let now = replica.now.monotonic;
    let copy = replica.state_copies.lacking_from(&replica.applied_state).next().cloned();
    let leader = RaftId(replica.raft.raft.leader_id);
    let Some(copy) = copy.filter(|_| replica.cluster_id != 0 && leader.0 != raft::INVALID_ID) else {
        replica.state_copies.offers = None;
        return;
    };
    let (since, next_at) = replica.state_copies.offers.unwrap_or((now, now));
    if now < next_at {
        return;
    }
    if !has_caught_up(replica) {
        replica.state_copies.offers =
            Some((since, now.saturating_add(replica.config.timing.heartbeat_interval)));
        return;
    }
    let interval = (now.duration_since(since) / 2).clamp(OFFER_INTERVAL_RANGE.0, OFFER_INTERVAL_RANGE.1);
    replica.state_copies.offers = Some((since, now.saturating_add(interval)));
    let (node, offered) = (replica.raft_id.node(), Box::new(copy.state.to_saved_state()));
    let change = Change::Merge { node, offered, lineage: Arc::default() };
    if replica.is_leader() {
        return propose_merge(replica, change);
    }
    let entry = Entry { data: Command::from_leader(0, change).encode(), ..Entry::default() };
    let mut offer =
        Message { from: replica.raft_id.0, to: leader.0, entries: vec![entry], ..Message::default() };
    offer.set_msg_type(MessageType::MsgPropose);
    replica.send(offer);
}

/// Handles a message with which a member offers a state. Any other proposal is ignored.
pub(super) fn handle_offer(replica: &mut Replica, offer: &Message) {
    if replica.is_leader()
        && replica.members().any(|id| id.0 == offer.from)
        && let Some(Ok(command)) = offer.entries.first().map(|entry| Command::decode(&entry.data))
    {
        propose_merge(replica, command.change);
    }
}

/// Proposes a [`Change::Merge`], unless it would have no effect.
fn propose_merge(replica: &mut Replica, change: Change) {
    let Change::Merge { node, offered, .. } = change else { return };
    let mut state = replica.state_with_unapplied_entries();
    let offered = Box::new(state.reconcile(node, *offered, replica.now.unix_time_ms));
    let change = Change::Merge { node, offered, lineage: state.lineage.clone() };
    let command = Command::from_leader(replica.now.unix_time_ms, change);
    if !replica.pending_writes.has_failed() && state.apply(state.index + 1, &command).is_ok_and(|o| o.changed)
    {
        // If the proposal fails, the node repeats its offer.
        let _ = replica.propose(command.encode());
    }
}

/// Returns the states that this node has offered in vain for some time.
pub(super) fn overdue_states(replica: &Replica) -> Vec<Arc<State>> {
    let copies = &replica.state_copies;
    match copies
        .offers
        .is_some_and(|(since, _)| replica.now.monotonic.duration_since(since) >= MERGE_WARNING_DELAY)
    {
        true => copies.lacking_from(&replica.applied_state).map(|copy| copy.state.clone()).collect(),
        false => Vec::new(),
    }
}
