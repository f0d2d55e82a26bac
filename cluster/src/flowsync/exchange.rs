//! Flow synchronisation with all peers. [`FlowExchange`] is the interface for the I/O layer.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use komainu_proto::domain::{GroupId, NodeId};

use super::flow::{Change, Urgency};
use super::limits::{HANDSHAKE_INTERVAL, PEER_TIMEOUT, REPORT_INTERVAL};
use super::receiving::FlowReceiver;
use super::sending::FlowSender;
use super::wire::{AckReport, DataDatagram};
use crate::encryption::{MessageKind, SessionId};
use crate::ownership::GroupOwnership;
use crate::rules::SafetyRule;
use crate::time::Instant;

/// Maximum number of peers, equal to the maximum number of cluster members.
const MAX_PEERS: usize = crate::state::MAX_MEMBERS;

/// A peer's session is not replaced by another session if its last report arrived within this time,
/// because datagrams from an earlier process may still be in flight. If an even later datagram does
/// displace the live session, the live session replaces it again and receives a full sync.
const SESSION_REPLACE_DELAY: Duration = Duration::from_millis(100);

/// The flow synchronisation state machine of one node. See the [module documentation](super).
#[derive(Debug)]
pub struct FlowExchange {
    node_id: NodeId,
    session: SessionId,
    peers: BTreeMap<NodeId, PeerLink>,
    owned_groups: Vec<GroupOwnership>,
    /// The `all_active` groups. Each balancer sends the flows that it sees and accepts the flows of
    /// all others.
    all_active_groups: BTreeSet<GroupId>,
    /// The Raft log index of the forwarding tables that were active when the local flow changes
    /// were created.
    table_index: u64,
    /// The Raft log index of the installed forwarding tables. Flow changes from peers are
    /// interpreted with these tables.
    installed_index: u64,
    next_generation_tag: u32,
    /// The highest generation number of the sync stream to any peer that has been removed. A peer
    /// that rejoins may still remember that generation, so new generations start above it.
    last_generation: u64,
    /// For each group, the newest ownership epoch and the node that sends flows under that epoch.
    /// The map is bounded: it holds the groups of one generation per peer, plus the groups that
    /// this node has owned.
    newest_epochs: BTreeMap<GroupId, (u64, NodeId)>,
    /// For each group, the newest epoch under which a full sync completed.
    synced_groups: BTreeMap<GroupId, u64>,
}

#[derive(Debug)]
struct PeerLink {
    /// The peer's encryption session ID. It is `None` until the peer has echoed this node's session
    /// ID.
    session: Option<SessionId>,
    /// The encryption session ID in the peer's latest report, even if that report did not echo this
    /// node's session ID.
    claimed_session: Option<SessionId>,
    /// The message counter of the newest report from the peer's session.
    last_report_counter: u64,
    report_received_at: Option<Instant>,
    next_report_at: Instant,
    report_sent_at: Option<Instant>,
    sender: FlowSender,
    receiver: FlowReceiver,
    /// The groups whose full sync completes when the current batch of received changes has been
    /// applied.
    groups_finishing_full_sync: Vec<GroupOwnership>,
}

/// A datagram to encrypt and send.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OutgoingDatagram {
    /// The destination node.
    pub to: NodeId,
    /// The message kind for encryption.
    pub kind: MessageKind,
    /// The associated data for encryption.
    pub associated_data: Vec<u8>,
    /// The plaintext payload.
    pub plaintext: Vec<u8>,
}

/// A request for a batch of flows from the flow table, as part of a full sync.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DumpRequest {
    /// The peer that will receive the flows.
    pub peer: NodeId,
    /// The generation number of the sync stream that the full sync belongs to.
    pub generation: u64,
    /// The groups whose flows are needed.
    pub groups: Vec<GroupId>,
    /// The flow table slot to start at.
    pub start_slot: usize,
}

/// Flow changes from a peer that the data path must apply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReceivedChanges {
    /// The peer that sent the changes.
    pub peer: NodeId,
    /// A non-zero tag that identifies the generation of the sync stream. The data path stores it
    /// with each flow, so that it can find stale flows after a full sync.
    pub generation_tag: u32,
    /// The steps to apply, in order.
    pub steps: Vec<SyncStep>,
    /// The groups whose changes must be ignored, because another peer sends their flows under a
    /// newer epoch.
    pub stale_groups: Vec<GroupId>,
}

/// One step of a [`ReceivedChanges`] item.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SyncStep {
    /// Apply these changes to the flow table.
    ApplyChanges(Vec<Change>),
    /// The full sync is complete: remove the flows of these groups that are not tagged with the
    /// current `generation_mark`.
    RemoveStaleFlows(Vec<GroupId>),
}

/// The synchronisation status of one peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerStatus {
    /// The peer's node ID.
    pub node: NodeId,
    /// Whether the peer has an established session and has sent a report recently.
    pub is_reachable: bool,
    /// Whether the peer has all flows of this node's groups, except for the changes counted in
    /// `lag`.
    pub caught_up: bool,
    /// Number of changes that the peer has not applied yet. `None` until its full sync is complete.
    pub lag: Option<u64>,
    /// Number of full syncs started.
    pub full_sync_count: u64,
    /// Number of retransmitted datagrams.
    pub retransmit_count: u64,
}

/// The position in the sync stream to each synchronised peer at one moment. The barrier is reached
/// when the peers have applied all flow changes up to these positions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SyncBarrier(Vec<(NodeId, u64, u64)>);

impl FlowExchange {
    /// Creates an exchange without peers. `session` is the session ID with which this node encrypts
    /// its datagrams.
    pub fn new(me: NodeId, session: SessionId) -> FlowExchange {
        FlowExchange {
            node_id: me,
            session,
            peers: BTreeMap::new(),
            owned_groups: Vec::new(),
            all_active_groups: BTreeSet::new(),
            table_index: 0,
            installed_index: 0,
            next_generation_tag: 1,
            last_generation: 0,
            newest_epochs: BTreeMap::new(),
            synced_groups: BTreeMap::new(),
        }
    }

    /// Sets the balancers to synchronise with.
    pub fn set_peers(&mut self, peers: impl IntoIterator<Item = NodeId>, now: Instant) {
        let wanted: Vec<NodeId> = peers.into_iter().filter(|p| *p != self.node_id).take(MAX_PEERS).collect();
        let last = &mut self.last_generation;
        self.peers.retain(|node, link| {
            *last = (*last).max(link.sender.generation());
            wanted.contains(node)
        });
        for node in wanted {
            self.peers.entry(node).or_insert_with(|| PeerLink {
                session: None,
                claimed_session: None,
                last_report_counter: 0,
                report_received_at: None,
                next_report_at: now,
                report_sent_at: None,
                sender: FlowSender::starting_after_generation(self.last_generation),
                receiver: FlowReceiver::default(),
                groups_finishing_full_sync: Vec::new(),
            });
        }
    }

    /// Sets the `all_active` groups. Must be called before [`FlowExchange::set_owned_groups`].
    pub fn set_all_active_groups(&mut self, groups: impl IntoIterator<Item = GroupId>) {
        self.all_active_groups = groups.into_iter().collect();
    }

    /// Sets the groups that this node forwards for.
    pub fn set_owned_groups(&mut self, mut owned: Vec<GroupOwnership>) {
        // Ignore the epoch of `all_active` groups: a change of owner does not affect their flows.
        owned.iter_mut().filter(|o| self.all_active_groups.contains(&o.group)).for_each(|o| o.epoch = 0);
        owned.sort_unstable();
        if owned != self.owned_groups {
            self.owned_groups = owned;
            // Flows from an earlier owner may keep arriving until this node stops forwarding. They
            // must not replace flows that this node has seen since.
            for o in self.owned_groups.iter().filter(|o| !self.all_active_groups.contains(&o.group)) {
                let newest = self.newest_epochs.entry(o.group).or_insert((o.epoch, self.node_id));
                if o.epoch >= newest.0 {
                    *newest = (o.epoch, self.node_id);
                }
            }
            self.restart_full_sync();
        }
    }

    /// Starts a full sync to all peers. Call this when flow changes were lost or not reported.
    pub fn restart_full_sync(&mut self) {
        for link in self.peers.values_mut().filter(|l| l.session.is_some()) {
            link.sender.restart_full_sync(&self.owned_groups);
        }
    }

    /// Sets the Raft log index of the forwarding tables that apply to flow changes pushed from now
    /// on.
    pub fn set_table_index(&mut self, index: u64) {
        self.table_index = self.table_index.max(index);
    }

    /// Sets the Raft log index of the installed forwarding tables. Flow changes from peers are
    /// interpreted with these tables.
    pub fn set_installed_index(&mut self, index: u64) {
        self.installed_index = self.installed_index.max(index);
    }

    /// Queues a flow change of an owned group for all peers.
    pub fn push_change(&mut self, change: Change, urgency: Urgency) {
        for link in self.peers.values_mut() {
            link.sender.push_change(change, urgency);
        }
    }

    /// Handles an acknowledgement report from a peer. `session` and `counter` come from its
    /// encryption header.
    pub fn handle_report(&mut self, session: SessionId, counter: u64, report: AckReport, now: Instant) {
        let Some(link) = self.peers.get_mut(&report.from) else { return };
        if link.session == Some(session) && counter <= link.last_report_counter {
            return;
        }
        link.claimed_session = Some(session);
        if report.receiver_session != Some(self.session) {
            // The peer does not know this node's session yet.
            link.schedule_handshake(now);
            return;
        }
        let other = link.session != Some(session);
        if other
            && link.session.is_some()
            && link.report_received_at.is_some_and(|at| now.duration_since(at) < SESSION_REPLACE_DELAY)
        {
            link.next_report_at = link.next_report_at.min(now.saturating_add(SESSION_REPLACE_DELAY));
            return;
        }
        (link.report_received_at, link.last_report_counter) = (Some(now), counter);
        if other {
            link.session = Some(session);
            link.receiver = FlowReceiver::default();
            link.sender.restart_full_sync(&self.owned_groups);
            // Reply at once, so that the peer does not have to wait for this node's session.
            link.next_report_at = now;
        } else if !link.sender.is_active() && !self.owned_groups.is_empty() {
            link.sender.restart_full_sync(&self.owned_groups);
        }
        if link.sender.is_active() && report.generation != link.sender.generation() {
            // The peer may be discarding data because no report has confirmed this node's session
            // yet.
            link.schedule_handshake(now);
        }
        link.sender.handle_report(report.generation, report.applied_count, report.received_bitmap);
    }

    /// Handles a datagram with flow changes. `session` is the session ID of the peer process that
    /// encrypted it.
    pub fn handle_data(&mut self, session: SessionId, data: DataDatagram, now: Instant) {
        let Some(link) = self.peers.get_mut(&data.from) else { return };
        if link.session == Some(session) {
            link.receiver.buffer_datagram(data, now);
        }
    }

    /// Stops sending to peers that have timed out.
    pub fn handle_timeout(&mut self, now: Instant) {
        for link in self.peers.values_mut() {
            if link.sender.is_active() && !link.is_reachable(now) {
                link.sender.stop();
            }
        }
    }

    /// Returns the next batch of flows to read from the flow table. Pass the flows to
    /// [`FlowExchange::queue_dump_batch`].
    pub fn next_dump_request(&self) -> Option<DumpRequest> {
        self.peers.iter().find_map(|(&peer, link)| {
            let from = link.sender.next_dump_slot()?;
            let groups = link.sender.groups().iter().map(|o| o.group).collect();
            Some(DumpRequest { peer, generation: link.sender.generation(), groups, start_slot: from })
        })
    }

    /// Queues the flows that `dump` requested. `next` is the flow table slot to continue at, or
    /// `None` at the end of the table.
    pub fn queue_dump_batch(
        &mut self,
        dump: &DumpRequest,
        flows: impl IntoIterator<Item = Change>,
        next: Option<usize>,
    ) {
        if let Some(link) = self.peers.get_mut(&dump.peer)
            && link.sender.generation() == dump.generation
            && link.sender.next_dump_slot() == Some(dump.start_slot)
        {
            link.sender.queue_dump_batch(flows, next);
        }
    }

    /// Returns the next changes from a peer that the data path must apply. Call
    /// [`FlowExchange::mark_changes_applied`] afterwards.
    ///
    /// `blocked` returns true for groups whose changes must wait, because this node still forwards
    /// for them under an older epoch.
    pub fn poll_received_changes(
        &mut self,
        blocked: impl Fn(&[GroupOwnership]) -> bool,
    ) -> Option<ReceivedChanges> {
        let (installed, next_mark) = (self.installed_index, &mut self.next_generation_tag);
        let all_forward =
            |group: &GroupId| self.all_active_groups.contains(group) && !SafetyRule::FlowsOfAll.is_disabled();
        for (&peer, link) in &mut self.peers {
            let mark = || {
                let mark = *next_mark;
                *next_mark = mark.checked_add(1).unwrap_or(1);
                mark
            };
            let Some((data, mark, scope)) = link.receiver.next_datagram(installed, &blocked, mark) else {
                continue;
            };
            if data.groups.is_some() {
                self.newest_epochs.retain(|_, (_, sender)| *sender != peer);
                for owned in scope.iter().filter(|o| !all_forward(&o.group)) {
                    let newest = self.newest_epochs.entry(owned.group).or_insert((owned.epoch, peer));
                    if owned.epoch > newest.0 {
                        *newest = (owned.epoch, peer);
                    }
                }
            }
            let is_stale = |o: &&GroupOwnership| {
                !all_forward(&o.group)
                    && self
                        .newest_epochs
                        .get(&o.group)
                        .is_some_and(|(epoch, other)| *other != peer && *epoch > o.epoch)
            };
            let mut stale: Vec<GroupId> = scope.iter().filter(is_stale).map(|o| o.group).collect();
            let mut steps = Vec::new();
            link.groups_finishing_full_sync.clear();
            if !data.changes.is_empty() {
                steps.push(SyncStep::ApplyChanges(data.changes.clone()));
            }
            if data.completes_full_sync {
                // Do not remove stale flows of `all_active` groups: some of their flows come from
                // other balancers, and they expire on their own.
                let groups = scope.iter().map(|o| o.group).filter(|g| !stale.contains(g) && !all_forward(g));
                steps.push(SyncStep::RemoveStaleFlows(groups.collect()));
                link.groups_finishing_full_sync =
                    scope.iter().filter(|o| !stale.contains(&o.group)).copied().collect();
            }
            // After a graceful handover, the previous owner keeps forwarding during its grace
            // period. Replies to the flows that it creates then, or just before, pass through this
            // node, so its changes are accepted. A data path that holds a lease adds such flows and
            // ignores removals.
            stale.retain(|group| !self.owned_groups.iter().any(|o| o.group == *group));
            return Some(ReceivedChanges { peer, generation_tag: mark, steps, stale_groups: stale });
        }
        None
    }

    /// Records that the data path has applied the current batch of changes from `peer`.
    pub fn mark_changes_applied(&mut self, peer: NodeId, now: Instant) {
        if let Some(link) = self.peers.get_mut(&peer) {
            link.receiver.mark_applied(now);
            for o in link.groups_finishing_full_sync.drain(..) {
                let epoch = self.synced_groups.entry(o.group).or_insert(o.epoch);
                *epoch = (*epoch).max(o.epoch);
            }
            // Forget the groups that no peer sends any more: they have no owner.
            let newest = &self.newest_epochs;
            self.synced_groups.retain(|group, _| newest.contains_key(group));
        }
    }

    /// Returns the groups with a completed full sync, each with the newest epoch of such a sync.
    pub fn synced_groups(&self) -> impl Iterator<Item = GroupOwnership> + '_ {
        self.synced_groups.iter().map(|(&group, &epoch)| GroupOwnership { group, epoch })
    }

    /// Returns the peers whose full sync to this node is complete.
    pub fn synced_sources(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.peers.iter().filter(|(_, link)| link.receiver.is_full_sync_complete()).map(|(&node, _)| node)
    }

    /// Returns whether a queued flow change from a peer can be applied once the forwarding tables
    /// have reached log index `installed`.
    pub fn has_applicable_changes(&self, installed: u64) -> bool {
        self.peers.values().any(|link| link.receiver.has_applicable_datagram(installed))
    }

    /// Returns the next datagram to send.
    pub fn poll_transmit(&mut self, now: Instant) -> Option<OutgoingDatagram> {
        let me = self.node_id;
        for (&to, link) in &mut self.peers {
            if link.report_due_at().is_some_and(|at| at <= now) {
                let (generation, applied, arrived) = link.receiver.take_ack();
                // Acknowledgements for the peer's previous process are meaningless to its new
                // process.
                let same = link.claimed_session == link.session;
                let (generation, applied, arrived) =
                    if same { (generation, applied, arrived) } else { (0, 0, 0) };
                link.next_report_at = now.saturating_add(REPORT_INTERVAL);
                link.report_sent_at = Some(now);
                let report = AckReport {
                    from: me,
                    receiver_session: link.claimed_session,
                    generation,
                    applied_count: applied,
                    received_bitmap: arrived,
                };
                return Some(OutgoingDatagram {
                    to,
                    kind: MessageKind::FlowReport,
                    associated_data: report_aad(to),
                    plaintext: report.encode(),
                });
            }
            let Some(session) = link.session else { continue };
            if let Some(bytes) = link.sender.poll_datagram(me, self.table_index, now) {
                return Some(OutgoingDatagram {
                    to,
                    kind: MessageKind::Flows,
                    associated_data: data_aad(to, session),
                    plaintext: bytes,
                });
            }
        }
        None
    }

    /// Returns when the exchange must be polled next, or `None` if there are no peers.
    pub fn next_deadline(&self) -> Option<Instant> {
        let deadlines = self.peers.values().flat_map(|link| {
            let silent = link
                .report_received_at
                .filter(|_| link.sender.is_active())
                .map(|at| at.saturating_add(PEER_TIMEOUT));
            [link.report_due_at(), link.sender.deadline().filter(|_| link.session.is_some()), silent]
        });
        deadlines.flatten().min()
    }

    /// Returns the synchronisation status of each peer.
    pub fn status(&self, now: Instant) -> Vec<PeerStatus> {
        let status = self.peers.iter().map(|(&node, link)| PeerStatus {
            node,
            is_reachable: link.is_reachable(now),
            caught_up: link.sender.is_in_sync() && !link.has_restarted(),
            lag: link.sender.lag().filter(|_| !link.has_restarted()),
            full_sync_count: link.sender.full_sync_count,
            retransmit_count: link.sender.retransmit_count,
        });
        status.collect()
    }

    /// Creates a barrier at the current stream position of each peer that is in sync, and requests
    /// an immediate acknowledgement from those peers.
    pub fn create_barrier(&mut self) -> SyncBarrier {
        self.peers.values_mut().filter(|l| l.sender.is_in_sync()).for_each(|l| l.sender.request_ack());
        let live = self.peers.iter().filter(|(_, link)| link.sender.is_in_sync());
        SyncBarrier(
            live.map(|(&peer, l)| (peer, l.sender.generation(), l.sender.change_counts().0)).collect(),
        )
    }

    /// Returns whether all changes pushed before the barrier have been applied. Peers that have
    /// lost sync since then are ignored.
    pub fn is_barrier_reached(&self, moment: &SyncBarrier) -> bool {
        moment.0.iter().all(|(peer, generation, queued)| {
            self.peers.get(peer).is_none_or(|link| {
                let sending = &link.sender;
                sending.generation() != *generation
                    || !sending.is_in_sync()
                    || sending.change_counts().1 >= *queued
            })
        })
    }
}

impl PeerLink {
    /// Schedules a report as soon as the rate limit allows.
    fn schedule_handshake(&mut self, now: Instant) {
        let earliest = self.report_sent_at.map_or(now, |at| at.saturating_add(HANDSHAKE_INTERVAL));
        self.next_report_at = self.next_report_at.min(earliest.max(now));
    }

    /// Returns whether the peer's latest report came from a process that has not completed the
    /// handshake. That process has none of the flows that its predecessor acknowledged.
    fn has_restarted(&self) -> bool {
        self.claimed_session != self.session
    }

    fn is_reachable(&self, now: Instant) -> bool {
        self.session.is_some()
            && self.report_received_at.is_some_and(|at| now.duration_since(at) < PEER_TIMEOUT)
    }

    fn report_due_at(&self) -> Option<Instant> {
        let due = self.receiver.ack_due_at().map_or(self.next_report_at, |at| at.min(self.next_report_at));
        // Send at most one report per millisecond, regardless of the peer's traffic.
        Some(self.report_sent_at.map_or(due, |at| due.max(at.saturating_add(Duration::from_millis(1)))))
    }
}

/// Returns the associated data of a report, which binds it to the receiving node.
pub fn report_aad(to: NodeId) -> Vec<u8> {
    to.0.to_be_bytes().to_vec()
}

/// Returns the associated data of a data datagram, which binds it to the receiving node and its
/// session.
pub fn data_aad(to: NodeId, session: SessionId) -> Vec<u8> {
    [&to.0.to_be_bytes()[..], &session.0].concat()
}
