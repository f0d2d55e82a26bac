//! The flow synchronisation state of one simulated process, and the simulator's global record of
//! all flows.

use std::collections::{BTreeMap, BTreeSet};

use komainu_proto::domain::{BackendId, GroupId, NodeId, ServiceId};

use super::random::Random;
use super::time::SimTime;
use crate::encryption::{MessageKind, SessionId};
use crate::flowsync::model::SimFlowTable;
use crate::flowsync::{
    AckReport, DataDatagram, FlowExchange, FlowSyncKey, FlowSyncRecord, data_aad, report_aad,
};
use crate::ownership::GroupOwnership;
use crate::time::Instant;

/// The flow synchronisation state of one process.
#[derive(Debug)]
pub struct FlowSyncState {
    pub(super) exchange: FlowExchange,
    pub(super) session: SessionId,
    /// Number of datagrams sent so far.
    pub(super) sent_datagrams: u64,
    pub(super) next_check_at: Instant,
    /// The log index of the cluster state from which the peer list was taken.
    pub(super) state_index: Option<u64>,
    pub(super) owned_groups: Vec<GroupOwnership>,
    /// For each peer, the session ID of the process that receives the flows.
    pub(super) peer_sessions: BTreeMap<NodeId, SessionId>,
    /// The peers that have all of this node's flows.
    pub flow_followers: Vec<NodeId>,
}

/// A flow synchronisation datagram with the metadata that encryption would add.
#[derive(Clone, Debug)]
pub struct FlowDatagram {
    pub(super) kind: MessageKind,
    pub(super) associated_data: Vec<u8>,
    pub(super) session: SessionId,
    pub(super) counter: u64,
    pub(super) bytes: Vec<u8>,
}

/// The simulator's global record of all flows, against which the invariants are checked.
#[derive(Debug)]
pub struct FlowLedger {
    pub(super) random: Random,
    pub(super) created_count: u64,
    pub(super) clients_active: bool,
    /// Every flow that was ever created.
    pub(super) created_flows: BTreeSet<(FlowSyncKey, BackendId)>,
    /// For each flow of an `all_active` group: the node and process generation that created it, and
    /// when.
    pub(super) created_at: BTreeMap<FlowSyncKey, (u64, u64, SimTime)>,
    /// The flows that clients have closed.
    pub(super) closed_flows: BTreeSet<FlowSyncKey>,
    /// For each process, the open flows that it has acknowledged, according to an owner.
    pub(super) acknowledged_flows: BTreeMap<(NodeId, SessionId), BTreeMap<FlowSyncKey, FlowSyncRecord>>,
    /// For each group, the highest epoch so far and the node that started forwarding under it. A
    /// node whose clock was halted resumes under its old epoch until it sees a newer one.
    pub(super) latest_owners: BTreeMap<GroupId, (u64, NodeId)>,
    /// The number of takeovers with acknowledged flows, and the total number of those flows.
    pub takeover_counts: (u64, u64),
}

/// Returns the flows of a group.
pub(super) fn group_flows(table: &SimFlowTable, group: GroupId) -> impl Iterator<Item = &FlowSyncRecord> {
    table.records().filter(move |r| group_of(r.key.service) == group)
}

pub(super) fn group_of(service: ServiceId) -> GroupId {
    GroupId(service.0)
}

impl FlowSyncState {
    /// Creates the state for a newly started process.
    pub fn new(node: NodeId, generation: u64) -> FlowSyncState {
        let mut session = [0; 16];
        session[..8].copy_from_slice(&node.0.to_be_bytes());
        session[8..].copy_from_slice(&generation.to_be_bytes());
        let session = SessionId(session);
        FlowSyncState {
            exchange: FlowExchange::new(node, session),
            session,
            sent_datagrams: 0,
            next_check_at: Instant(0),
            state_index: None,
            owned_groups: Vec::new(),
            peer_sessions: BTreeMap::new(),
            flow_followers: Vec::new(),
        }
    }

    pub(super) fn receive(&mut self, me: NodeId, sealed: FlowDatagram, now: Instant) {
        self.next_check_at = now;
        if sealed.kind == MessageKind::Flows {
            // Different associated data means that the datagram was for an earlier process.
            if sealed.associated_data == data_aad(me, self.session) {
                let data = DataDatagram::decode(&sealed.bytes).expect("the flow data decodes");
                self.exchange.handle_data(sealed.session, data, now);
            }
        } else if sealed.associated_data == report_aad(me) {
            let report = AckReport::decode(&sealed.bytes).expect("the report decodes");
            self.exchange.handle_report(sealed.session, sealed.counter, report, now);
        }
    }

    pub(super) fn is_due(&self, now: Instant) -> bool {
        self.next_check_at <= now || self.exchange.next_deadline().is_some_and(|at| at <= now)
    }

    /// Returns when flow synchronisation must run next.
    pub fn next_deadline(&self) -> Instant {
        self.exchange.next_deadline().map_or(self.next_check_at, |at| at.min(self.next_check_at))
    }
}
