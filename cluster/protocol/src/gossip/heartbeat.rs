//! The heartbeat message and its wire encoding.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use komainu_proto::cluster as wire;
use komainu_proto::domain::{BackendId, GroupId, Health, NodeId};
use komainu_state::api::{HealthObservation, NodeIdentity, SelfHealth};
use komainu_state::formats;
use komainu_state::ownership::GroupOwnership;
use komainu_state::readiness::Readiness;
use komainu_state::time::Instant;
use komainu_state::timing::Timing;
use prost::Message as _;

use super::standing::StandingReport;
use super::voting_report::VotingReport;
use crate::raft::RaftId;

/// Maximum size of a heartbeat before encryption. The encrypted datagram fits the minimum IPv6 MTU
/// (RFC 8200 §5).
pub const HEARTBEAT_MAX_BYTES: usize = 1200;
/// Maximum number of health check results in one heartbeat.
pub const MAX_HEALTH_CHECK_RESULTS: usize = 32;
/// Maximum number of groups in each list of a heartbeat. It equals the maximum number of groups in
/// a cluster.
pub const MAX_GROUPS_PER_LIST: usize = komainu_state::MAX_GROUPS;
/// Maximum number of synchronised standbys that one heartbeat can list. This is enough for all
/// members.
const MAX_SYNCED_STANDBYS: usize = komainu_state::MAX_MEMBERS;
/// Names, versions and reasons are truncated to this many bytes.
const MAX_TEXT_FIELD_BYTES: usize = 64;
/// Each heartbeat reserves this many bytes for one health check result. The sender omits its
/// readiness report if the remaining space is too small.
const CHECK_RESULT_RESERVED_BYTES: usize = MAX_TEXT_FIELD_BYTES + 24;

/// A heartbeat: the small periodic datagram that carries liveness, lease grants and node status.
#[derive(Clone, Debug, PartialEq)]
pub struct Heartbeat {
    /// Raft id of the sender.
    pub from: RaftId,
    /// Random number that identifies the sender's process.
    pub instance_id: u64,
    /// Id of the cluster that the sender's store belongs to, or 0 while the store is empty.
    pub cluster_id: u64,
    /// Send time on the sender's clock.
    pub sent_at: Instant,
    /// Whether this heartbeat is a reply to another heartbeat. Replies are not replied to.
    pub is_reply: bool,
    /// The highest term that the sender has seen.
    pub term: u64,
    /// Whether the sender is the leader in `term`.
    pub is_leader: bool,
    /// The leader that the sender follows, or the sender itself if it leads.
    pub leader: Option<RaftId>,
    /// Acknowledges the latest heartbeat that the sender accepted from its leader, the receiver. An
    /// acknowledgement with term 0 only confirms receipt and does not extend the leader's lease.
    pub ack: Option<HeartbeatAck>,
    /// The sender's name, role and address. Its node id is encoded in `from`.
    pub identity: Arc<NodeIdentity>,
    /// The sender's Komainu version.
    pub version: Arc<str>,
    /// The sender's timing settings.
    pub timing: Timing,
    /// Log index up to which the sender has applied the replicated state.
    pub applied_index: u64,
    /// The Raft log index of the forwarding tables that are installed in the sender's data path.
    pub installed_tables_log_index: u64,
    /// The sender's health, which determines whether it is eligible to own a group.
    pub health: SelfHealth,
    /// Whether the sender is shutting down and wants its groups moved.
    pub stepping_down: bool,
    /// The node that the sender has chosen to create the cluster. It is set only while the sender's
    /// store is empty.
    pub chosen_founder_node: Option<NodeId>,
    /// The receiver counts as in contact with the leader until this deadline. All leases in
    /// `lease_grants` expire at the same time. Only a leader sets this field.
    pub leader_contact_deadline: Option<LeaderContactDeadline>,
    /// The VIP groups for which the receiver may hold a lease until `leader_contact_deadline`.
    pub lease_grants: Vec<GroupOwnership>,
    /// The VIP groups for which the receiver must stop answering ARP/ND.
    pub lease_release_requests: Vec<GroupOwnership>,
    /// The VIP groups that the sender has given up, each with its ownership epoch. The sender will
    /// never answer ARP/ND for the group in that epoch again.
    pub released_groups: Vec<GroupOwnership>,
    /// The sender's leases, each with its remaining time.
    pub held_leases: Vec<(GroupOwnership, Duration)>,
    /// The sender's health check results that differ from the replicated health states.
    pub health_check_results: Vec<HealthObservation>,
    /// The nodes that hold a copy of the sender's tracked connections. It is `None` if the sender
    /// does not replicate its connections.
    pub synced_standbys: Option<Vec<NodeId>>,
    /// The VIP groups for which the sender has a full copy of the owner's tracked connections.
    /// "Owner" means each group's owner as of Raft log index `applied_index`. A leader leaves this
    /// list empty.
    pub groups_with_synced_flows: Vec<GroupId>,
    /// The ID of the sender's log history (timeline), which changes in standalone mode; see
    /// [`crate::pair`].
    pub raft_log_history_id: u64,
    /// Echoes the receiver's newest heartbeat if the two nodes' Raft logs have diverged in
    /// standalone mode. The echo proves that the receiver's heartbeats reach the sender. A node
    /// discards its log only after it has this proof.
    pub diverged_log_heartbeat_ack: Option<HeartbeatAck>,
    /// The claim of the sender's side to lead. It accompanies `diverged_log_heartbeat_ack`, unless the sender
    /// runs 0.9.0 or an earlier release.
    pub standing: Option<StandingReport>,
    /// The newest command and state format that the sender can decode.
    pub max_format_version: u8,
    /// Sequence number of the newest write on the sender's disk, or 0 if it is not reported.
    pub store_write_count: u64,
    /// The receiver's process ID and Raft store ID, as the sender last saw them. The receiver
    /// compares this record with its own state. The comparison can reveal a duplicate node id or a
    /// disk restored from a backup.
    pub receiver_process_and_store_ids: Option<ReceiverProcessAndStoreIds>,
    /// Whether the sender forwards for `all_active` groups.
    pub is_forwarding_active_active: bool,
    /// A follower sets this to agree to fewer heartbeats. The leader sets it while all members agree
    /// and have acknowledged its previous heartbeat.
    pub is_settled: bool,
    /// The arrival time, on the sender's clock, of the heartbeat that `leader_contact_deadline` names.
    /// A quiet leader sends no replies, so its followers need this to compare the two clocks.
    pub contact_stamp_received_at: Option<Instant>,
    /// Identifies the history that the sender has applied up to `applied_index`.
    pub history: Option<HistoryDigest>,
    /// Set only if the sender has no store but had one: the log index of its copy of the state, or
    /// 0 if it has no copy.
    pub state_copy_index: Option<u64>,
    /// Whether the sender has begun to enter standalone mode, and does not lead yet.
    pub is_starting_timeline: bool,
    /// Whether the sender does not vote, because a peer has revealed that its store is an old copy.
    pub is_store_outdated: bool,
    /// Tells which nodes can form a quorum. Releases up to 0.7.0 do not send it.
    pub voting: Option<VotingReport>,
}

/// Lets a node detect that a peer's log has diverged from its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HistoryDigest {
    /// The term of the last applied entry, or 0 if it is unknown.
    pub term: u64,
    /// A hash of the log indexes and times of the newest events.
    pub events: u32,
}

/// The acknowledgement of a leader's heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HeartbeatAck {
    /// The random ID of the process that sent the acknowledged heartbeat.
    pub instance_id: u64,
    /// Send time of the acknowledged heartbeat, on the leader's clock.
    pub sent_at: Instant,
    /// The term in which the heartbeat was accepted. Term 0 only confirms receipt, and does not
    /// restrict the sender's vote.
    pub term: u64,
}

/// A deadline on the receiver's clock. It consists of one of the receiver's own timestamps plus a
/// duration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaderContactDeadline {
    /// The random ID of the receiving process. Other processes must ignore the deadline.
    pub instance_id: u64,
    /// Send time of a heartbeat from the receiver, on the receiver's clock.
    pub receiver_heartbeat_sent_at: Instant,
    /// The time from `receiver_heartbeat_sent_at` until the deadline.
    pub valid_for: Duration,
}

/// The last known process and Raft store of a heartbeat's receiver. The sender includes this record
/// so that the receiver can detect identity conflicts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReceiverProcessAndStoreIds {
    /// The ID of the receiver's process. The sender accepts the receiver's heartbeats from this
    /// process.
    pub instance_id: u64,
    /// The newest timestamp that the sender has received from the process `instance_id`.
    pub last_sent_at: Instant,
    /// The Raft id that identifies the receiver's store.
    pub store_id: RaftId,
    /// The highest write count that the receiver has reported for its Raft store. It is 0 if the
    /// sender omits the count.
    pub store_write_count: u64,
    /// Whether the receiver is no longer a member according to the sender's applied state. Only a
    /// leader sets this flag.
    pub is_removed: bool,
    /// Whether the receiver has applied entries that do not belong to the sender's history.
    pub has_diverged: bool,
}

/// The reason why a datagram is not a valid heartbeat.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HeartbeatError {
    /// The datagram is not a heartbeat protobuf message.
    #[error("failed to decode heartbeat: {0}")]
    Malformed(String),
    /// A field has a value that no release sends.
    #[error("invalid heartbeat field {field}: {value}")]
    InvalidField {
        /// The name of the field.
        field: &'static str,
        /// The invalid value.
        value: String,
    },
    /// The datagram exceeds the maximum size of a heartbeat.
    #[error("heartbeat of {0} bytes exceeds the size limit")]
    TooLong(usize),
}

impl Heartbeat {
    /// Encodes the heartbeat into at most [`HEARTBEAT_MAX_BYTES`] bytes, omitting health check
    /// results that do not fit. Returns the bytes and the number of results included.
    pub fn encode(&self) -> (Vec<u8>, usize) {
        let mut w = self.to_wire();
        let mut len = w.encoded_len();
        if len + CHECK_RESULT_RESERVED_BYTES > HEARTBEAT_MAX_BYTES
            && let Some(health) = &mut w.health
        {
            // The readiness report can be omitted safely: the leader then rates the sender as
            // neither better nor worse than other nodes.
            health.readiness = None;
            len = w.encoded_len();
        }
        if len > HEARTBEAT_MAX_BYTES {
            // If the heartbeat is too large, keep the leases and drop the data that only serves to
            // detect duplicate node ids, restored disks and absent voters.
            (w.known, w.history, w.voting) = (None, None, None);
            len = w.encoded_len();
        }
        let mut kept = 0;
        for o in self.health_check_results.iter().take(MAX_HEALTH_CHECK_RESULTS) {
            let one = wire::BeatObservation {
                backend: o.backend.0,
                health: o.health.as_str().to_owned(),
                reason: truncate_text(&o.reason),
                busy: o.busy,
            };
            // Each result also needs two bytes for its tag and up to two for its length.
            let with = len + one.encoded_len() + 4;
            if with > HEARTBEAT_MAX_BYTES {
                break;
            }
            len = with;
            w.observations.push(one);
            kept += 1;
        }
        (w.encode_to_vec(), kept)
    }

    /// Decodes a heartbeat.
    ///
    /// # Errors
    /// Fails if the data is too long, is not a heartbeat, or contains an invalid field.
    pub fn decode(data: &[u8]) -> Result<Heartbeat, HeartbeatError> {
        if data.len() > HEARTBEAT_MAX_BYTES {
            return Err(HeartbeatError::TooLong(data.len()));
        }
        let w = wire::Beat::decode(data).map_err(|e| HeartbeatError::Malformed(e.to_string()))?;
        Heartbeat::from_wire(w)
    }

    fn to_wire(&self) -> wire::Beat {
        wire::Beat {
            from: self.from.0,
            instance: self.instance_id,
            cluster: self.cluster_id,
            sent_ns: self.sent_at.0,
            answer: self.is_reply,
            term: self.term,
            leading: self.is_leader,
            leader: self.leader.map_or(0, |l| l.0),
            echo: self.ack.map(|e| wire::Echo {
                instance: e.instance_id,
                sent_ns: e.sent_at.0,
                term: e.term,
            }),
            name: truncate_text(&self.identity.name),
            role: self.identity.role.as_str().to_owned(),
            address: self.identity.address.to_string(),
            version: truncate_text(&self.version),
            timing: Some(wire::Timing {
                beat_us: self.timing.heartbeat_interval.as_micros() as u64,
                lease_us: self.timing.lease_duration.as_micros() as u64,
                election_min_us: self.timing.min_election_timeout.as_micros() as u64,
                election_max_us: self.timing.max_election_timeout.as_micros() as u64,
                drift_ppm: self.timing.max_clock_drift_ppm,
                grace_us: self.timing.handover_grace_period.as_micros() as u64,
            }),
            applied: self.applied_index,
            installed: self.installed_tables_log_index,
            health: Some(wire::SelfHealth {
                links_up: self.health.links_up,
                gateway: self.health.gateway_reachable,
                forwarding: self.health.is_forwarding,
                reason: truncate_text(&self.health.ineligible_reason),
                service_link: self.health.service_link_up,
                readiness: self.health.readiness.as_deref().map(Readiness::to_wire),
            }),
            resigning: self.stepping_down,
            support: self.chosen_founder_node.map_or(0, |n| n.0),
            contact: self.leader_contact_deadline.map(|c| wire::Contact {
                instance: c.instance_id,
                stamp_ns: c.receiver_heartbeat_sent_at.0,
                for_ns: c.valid_for.as_nanos() as u64,
            }),
            grants: encode_group_epochs(self.lease_grants.iter().copied()),
            releases: encode_group_epochs(self.lease_release_requests.iter().copied()),
            released: encode_group_epochs(self.released_groups.iter().copied()),
            held: encode_group_epochs(self.held_leases.iter().map(|h| h.0)),
            held_left_ms: self
                .held_leases
                .iter()
                .take(MAX_GROUPS_PER_LIST)
                .map(|h| h.1.as_millis() as u32)
                .collect(),
            observations: Vec::new(),
            followers: self.synced_standbys.as_ref().map(|nodes| wire::Followers {
                nodes: nodes.iter().take(MAX_SYNCED_STANDBYS).map(|n| n.0).collect(),
            }),
            told: self.groups_with_synced_flows.iter().take(MAX_GROUPS_PER_LIST).map(|g| g.0).collect(),
            line: self.raft_log_history_id,
            met: self.diverged_log_heartbeat_ack.map(|e| wire::Echo {
                instance: e.instance_id,
                sent_ns: e.sent_at.0,
                term: e.term,
            }),
            standing: self.standing.map(StandingReport::to_wire),
            format: self.max_format_version.into(),
            stored: self.store_write_count,
            known: self.receiver_process_and_store_ids.map(|k| wire::Known {
                instance: k.instance_id,
                sent_ns: k.last_sent_at.0,
                store: k.store_id.0,
                stored: k.store_write_count,
                removed: k.is_removed,
                diverged: k.has_diverged,
            }),
            active: self.is_forwarding_active_active,
            settled: self.is_settled,
            stamp_arrival_ns: self.contact_stamp_received_at.map_or(0, |at| at.0),
            history: self.history.map(|h| wire::HistoryDigest { term: h.term, events: h.events }),
            copy: self.state_copy_index,
            starting: self.is_starting_timeline,
            outdated: self.is_store_outdated,
            voting: self.voting.as_ref().map(VotingReport::to_wire),
        }
    }

    fn from_wire(w: wire::Beat) -> Result<Heartbeat, HeartbeatError> {
        let bad =
            |field, value: &dyn ToString| HeartbeatError::InvalidField { field, value: value.to_string() };
        let from = RaftId(w.from);
        if from.node().0 == 0 {
            return Err(bad("from", &w.from));
        }
        let address: SocketAddr = w.address.parse().map_err(|_| bad("address", &w.address))?;
        let role = w.role.parse().map_err(|_| bad("role", &w.role))?;
        let health = w.health.unwrap_or_default();
        let t = w.timing.ok_or_else(|| bad("timing", &"absent"))?;
        let held = decode_group_epochs("held", w.held)?;
        if held.len() != w.held_left_ms.len() {
            return Err(bad("held_left_ms", &w.held_left_ms.len()));
        }
        if w.observations.len() > MAX_HEALTH_CHECK_RESULTS {
            return Err(bad("observations", &w.observations.len()));
        }
        let observations = w.observations.into_iter().map(|o| {
            let health: Health = o.health.parse().map_err(|_| bad("observations.health", &o.health))?;
            Ok(HealthObservation { backend: BackendId(o.backend), health, busy: o.busy, reason: o.reason })
        });
        Ok(Heartbeat {
            from,
            instance_id: w.instance,
            cluster_id: w.cluster,
            sent_at: Instant(w.sent_ns),
            is_reply: w.answer,
            term: w.term,
            is_leader: w.leading,
            leader: (w.leader != 0).then_some(RaftId(w.leader)),
            ack: w.echo.map(|e| HeartbeatAck {
                instance_id: e.instance,
                sent_at: Instant(e.sent_ns),
                term: e.term,
            }),
            identity: Arc::new(NodeIdentity { id: from.node(), name: w.name, role, address }),
            version: w.version.into(),
            timing: Timing {
                heartbeat_interval: Duration::from_micros(t.beat_us),
                lease_duration: Duration::from_micros(t.lease_us),
                min_election_timeout: Duration::from_micros(t.election_min_us),
                max_election_timeout: Duration::from_micros(t.election_max_us),
                max_clock_drift_ppm: t.drift_ppm,
                handover_grace_period: Duration::from_micros(t.grace_us),
            },
            applied_index: w.applied,
            installed_tables_log_index: w.installed,
            health: SelfHealth {
                links_up: health.links_up,
                gateway_reachable: health.gateway,
                is_forwarding: health.forwarding,
                ineligible_reason: health.reason,
                service_link_up: health.service_link,
                readiness: health.readiness.as_ref().and_then(Readiness::from_wire).map(Arc::new),
            },
            stepping_down: w.resigning,
            chosen_founder_node: (w.support != 0).then_some(NodeId(w.support)),
            leader_contact_deadline: w.contact.map(|c| LeaderContactDeadline {
                instance_id: c.instance,
                receiver_heartbeat_sent_at: Instant(c.stamp_ns),
                valid_for: Duration::from_nanos(c.for_ns),
            }),
            lease_grants: decode_group_epochs("grants", w.grants)?,
            lease_release_requests: decode_group_epochs("releases", w.releases)?,
            released_groups: decode_group_epochs("released", w.released)?,
            held_leases: held
                .into_iter()
                .zip(w.held_left_ms)
                .map(|(o, left)| (o, Duration::from_millis(u64::from(left))))
                .collect(),
            health_check_results: observations.collect::<Result<_, HeartbeatError>>()?,
            synced_standbys: w
                .followers
                .map(|f| f.nodes.into_iter().take(MAX_SYNCED_STANDBYS).map(NodeId).collect()),
            groups_with_synced_flows: w.told.into_iter().take(MAX_GROUPS_PER_LIST).map(GroupId).collect(),
            raft_log_history_id: w.line,
            diverged_log_heartbeat_ack: w.met.map(|e| HeartbeatAck {
                instance_id: e.instance,
                sent_at: Instant(e.sent_ns),
                term: e.term,
            }),
            standing: w.standing.map(StandingReport::from_wire),
            max_format_version: u8::try_from(w.format)
                .unwrap_or(u8::MAX)
                .max(formats::FIRST_REPLICATION_FORMAT),
            store_write_count: w.stored,
            receiver_process_and_store_ids: w.known.map(|k| ReceiverProcessAndStoreIds {
                instance_id: k.instance,
                last_sent_at: Instant(k.sent_ns),
                store_id: RaftId(k.store),
                store_write_count: k.stored,
                is_removed: k.removed,
                has_diverged: k.diverged,
            }),
            is_forwarding_active_active: w.active,
            is_settled: w.settled,
            contact_stamp_received_at: (w.stamp_arrival_ns != 0).then_some(Instant(w.stamp_arrival_ns)),
            history: w.history.map(|h| HistoryDigest { term: h.term, events: h.events }),
            state_copy_index: w.copy,
            is_starting_timeline: w.starting,
            is_store_outdated: w.outdated,
            voting: w.voting.map(VotingReport::from_wire),
        })
    }
}

/// Truncates `text` to at most [`MAX_TEXT_FIELD_BYTES`] bytes at a character boundary.
fn truncate_text(text: &str) -> String {
    let mut end = text.len().min(MAX_TEXT_FIELD_BYTES);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    text[..end].to_owned()
}

fn encode_group_epochs(list: impl Iterator<Item = GroupOwnership>) -> Option<wire::Ownerships> {
    let (groups, epochs): (Vec<u32>, Vec<u64>) =
        list.take(MAX_GROUPS_PER_LIST).map(|o| (o.group.0, o.ownership_epoch)).unzip();
    (!groups.is_empty()).then_some(wire::Ownerships { groups, epochs })
}

fn decode_group_epochs(
    field: &'static str,
    list: Option<wire::Ownerships>,
) -> Result<Vec<GroupOwnership>, HeartbeatError> {
    let list = list.unwrap_or_default();
    if list.groups.len() != list.epochs.len() || list.groups.len() > MAX_GROUPS_PER_LIST {
        return Err(HeartbeatError::InvalidField {
            field,
            value: format!("{} groups, {} epochs", list.groups.len(), list.epochs.len()),
        });
    }
    Ok(list
        .groups
        .into_iter()
        .zip(list.epochs)
        .map(|(g, epoch)| GroupOwnership { group: GroupId(g), ownership_epoch: epoch })
        .collect())
}

#[cfg(test)]
mod tests {
    use komainu_proto::domain::Role;
    use komainu_state::readiness::{GroupReadiness, ReadinessSignal};
    use proptest::prelude::*;

    use super::*;

    fn test_heartbeat(ownerships: usize, observations: usize, text: &str) -> Heartbeat {
        let owned: Vec<GroupOwnership> = (0..ownerships)
            .map(|i| GroupOwnership {
                group: GroupId(komainu_state::timeline::log_branch_base_group_id(u64::MAX) + 1000 + i as u32),
                ownership_epoch: (64 << 12) + i as u64,
            })
            .collect();
        let unready = GroupReadiness {
            failing_services: 1,
            unready_services: 2,
            failing_signals: [ReadinessSignal::Backends].into_iter().collect(),
            unready_signals: ReadinessSignal::ALL.into_iter().collect(),
            routes_withdrawn: true,
            failed_last_ownership_attempt: true,
        };
        Heartbeat {
            from: RaftId::new(NodeId(7), u64::MAX),
            instance_id: u64::MAX,
            cluster_id: u64::MAX,
            sent_at: Instant(u64::MAX),
            is_reply: true,
            term: 1 << 20,
            is_leader: true,
            leader: Some(RaftId::new(NodeId(7), u64::MAX)),
            ack: Some(HeartbeatAck { instance_id: u64::MAX, sent_at: Instant(u64::MAX), term: 1 << 20 }),
            identity: Arc::new(NodeIdentity {
                id: NodeId(7),
                name: text.to_owned(),
                role: Role::Balancer,
                address: "[2001:db8:1111:2222:3333:4444:5555:6666]:65535".parse().unwrap(),
            }),
            version: text.into(),
            timing: Timing::default(),
            applied_index: 1 << 40,
            installed_tables_log_index: 1 << 40,
            health: SelfHealth {
                links_up: true,
                gateway_reachable: Some(false),
                is_forwarding: true,
                ineligible_reason: text.to_owned(),
                service_link_up: true,
                readiness: Some(Arc::new(Readiness {
                    config_revision: 1 << 20,
                    unready_groups: owned.iter().map(|o| (o.group, unready)).collect(),
                    has_ipv4_default_route: true,
                    has_ipv6_default_route: true,
                })),
            },
            stepping_down: true,
            chosen_founder_node: Some(NodeId(65535)),
            leader_contact_deadline: Some(LeaderContactDeadline {
                instance_id: u64::MAX,
                receiver_heartbeat_sent_at: Instant(u64::MAX),
                valid_for: Duration::from_millis(80),
            }),
            lease_grants: owned.clone(),
            lease_release_requests: owned[..ownerships / 8].to_vec(),
            released_groups: owned[..ownerships / 8].to_vec(),
            held_leases: owned.iter().take(ownerships / 2).map(|&o| (o, Duration::from_millis(60))).collect(),
            synced_standbys: Some(vec![NodeId(65_535); 15]),
            groups_with_synced_flows: Vec::new(),
            raft_log_history_id: 1 << 20,
            diverged_log_heartbeat_ack: Some(HeartbeatAck {
                instance_id: u64::MAX,
                sent_at: Instant(u64::MAX),
                term: 1 << 20,
            }),
            max_format_version: formats::NEWEST_REPLICATION_FORMAT,
            store_write_count: 1 << 40,
            voting: Some(VotingReport {
                cannot_write: true,
                has_quorum: true,
                continues_alone: true,
                members_out_of_contact: vec![NodeId(65_535); 15],
                stranded_balancer: Some(NodeId(65_535)),
                last_log_index: Some(1 << 40),
                change_that_leader_may_lack: Some(komainu_state::ChangeId(u64::MAX)),
                echo_delay: Duration::from_millis(250),
            }),
            receiver_process_and_store_ids: Some(ReceiverProcessAndStoreIds {
                instance_id: u64::MAX,
                last_sent_at: Instant(u64::MAX),
                store_id: RaftId(u64::MAX),
                store_write_count: 1 << 40,
                is_removed: true,
                has_diverged: true,
            }),
            is_forwarding_active_active: true,
            is_settled: true,
            contact_stamp_received_at: Some(Instant(u64::MAX)),
            history: Some(HistoryDigest { term: 1 << 20, events: u32::MAX }),
            state_copy_index: None,
            is_starting_timeline: true,
            is_store_outdated: false,
            standing: None,
            health_check_results: (0..observations)
                .map(|i| HealthObservation {
                    backend: BackendId(i as u32),
                    health: Health::Down,
                    busy: i % 2 == 1,
                    reason: text.to_owned(),
                })
                .collect(),
        }
    }

    #[test]
    fn heartbeat_round_trips_through_encoding() {
        let b = test_heartbeat(3, 2, "200 OK in 3 ms");
        let (bytes, kept) = b.encode();
        assert_eq!(kept, 2);
        assert_eq!(Heartbeat::decode(&bytes).unwrap(), b);
    }

    #[test]
    fn leader_heartbeat_with_full_lists_fits_the_size_limit() {
        let b = test_heartbeat(MAX_GROUPS_PER_LIST, MAX_HEALTH_CHECK_RESULTS, &"long name ".repeat(20));
        let (bytes, kept) = b.encode();
        assert!(bytes.len() <= HEARTBEAT_MAX_BYTES, "{}", bytes.len());
        assert!(kept < MAX_HEALTH_CHECK_RESULTS);
        assert_eq!(Heartbeat::decode(&bytes).unwrap().lease_grants, b.lease_grants);
    }

    /// A follower's heartbeat omits the fields that only a leader sets. Unlike a leader's
    /// heartbeat, it carries `groups_with_synced_flows`.
    #[test]
    fn follower_heartbeat_with_full_lists_fits_the_size_limit() {
        let full = test_heartbeat(MAX_GROUPS_PER_LIST, MAX_HEALTH_CHECK_RESULTS, &"long name ".repeat(20));
        let synced_groups = full.lease_grants.iter().map(|o| o.group).collect();
        let b = Heartbeat {
            is_leader: false,
            leader_contact_deadline: None,
            lease_grants: Vec::new(),
            lease_release_requests: Vec::new(),
            groups_with_synced_flows: synced_groups,
            ..full
        };
        let (bytes, _) = b.encode();
        assert!(bytes.len() <= HEARTBEAT_MAX_BYTES, "{}", bytes.len());
        assert_eq!(Heartbeat::decode(&bytes).unwrap().groups_with_synced_flows, b.groups_with_synced_flows);
    }

    #[test]
    fn decoding_rejects_group_and_epoch_lists_of_different_length() {
        let mut w = test_heartbeat(2, 0, "").to_wire();
        w.grants.as_mut().unwrap().epochs.pop();
        assert!(matches!(
            Heartbeat::decode(&w.encode_to_vec()),
            Err(HeartbeatError::InvalidField { field: "grants", .. })
        ));
    }

    proptest! {
        #[test]
        fn decoding_arbitrary_bytes_never_panics(data in proptest::collection::vec(any::<u8>(), 0..400)) {
            let _ = Heartbeat::decode(&data);
        }
    }
}
