//! Metrics for flow synchronisation between the balancers.

use std::sync::atomic::{AtomicU64, Ordering};

use komainu_cluster::MemberView;
use komainu_protocol::flowsync::PeerStatus;
use komainu_runtime::forwarding::flow_sync::FlowSync;

use super::family::{MetricDefinition, MetricFamily, add_family, bool_to_metric_value};

/// A snapshot of the flow synchronisation counters.
#[derive(Clone, Debug, Default)]
pub struct FlowSyncSnapshot {
    /// The synchronisation progress of each other balancer.
    pub peer_statuses: Vec<PeerStatus>,
    /// The numbers of datagrams that were sent, received and rejected.
    pub datagram_counts: [(&'static str, u64); 3],
    /// Bytes sent and received.
    pub byte_counts: [(&'static str, u64); 2],
    /// The numbers of received flow updates, by outcome.
    pub flow_updates: [(&'static str, u64); 3],
}

impl FlowSyncSnapshot {
    /// Reads the current counters.
    pub fn from_flow_sync(flow_sync: &FlowSync) -> FlowSyncSnapshot {
        let t = flow_sync.total_counters();
        let get = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        FlowSyncSnapshot {
            peer_statuses: flow_sync.peer_statuses(),
            datagram_counts: [
                ("sent", get(&t.sent_datagrams)),
                ("received", get(&t.received_datagrams)),
                ("refused", get(&t.rejected_datagrams)),
            ],
            byte_counts: [("sent", get(&t.sent_bytes)), ("received", get(&t.received_bytes))],
            flow_updates: [
                ("adopted", get(&t.imported_flows)),
                ("rejected", get(&t.rejected_flows)),
                ("full", get(&t.table_full_drops)),
            ],
        }
    }
}

/// Adds the flow synchronisation metrics. They have no samples if this node does not synchronise
/// flows.
pub(super) fn add_metrics(
    sharing: Option<&FlowSyncSnapshot>,
    members: &[MemberView],
    into: &mut Vec<MetricFamily>,
) {
    let peers = |value: fn(&PeerStatus) -> Option<f64>| -> Vec<(Vec<String>, f64)> {
        let all = sharing.iter().flat_map(|sharing| &sharing.peer_statuses);
        let named = all.filter_map(|p| {
            let name = members.iter().find(|m| m.node.id == p.node)?.node.name.clone();
            Some((vec![name], value(p)?))
        });
        named.collect()
    };
    let named = |of: fn(&FlowSyncSnapshot) -> &[(&'static str, u64)]| -> Vec<(Vec<String>, f64)> {
        let all = sharing.iter().flat_map(|sharing| of(sharing));
        all.map(|(name, value)| (vec![(*name).to_owned()], *value as f64)).collect()
    };
    let node: &[&str] = &["node"];
    let caught_up = MetricDefinition::gauge(
        "komainu_flow_sync_caught_up",
        node,
        "1 if the peer balancer has caught up with the flows of the VIP groups that this node owns. The \
         newest updates may still be in transit. The value is 0 if this node owns no group.",
    );
    add_family(caught_up, peers(|p| Some(bool_to_metric_value(p.caught_up))), into);
    let lag = MetricDefinition::gauge(
        "komainu_flow_sync_lag_flows",
        node,
        "Flow updates that the balancer does not have yet. Absent until the balancer has caught up.",
    );
    add_family(lag, peers(|p| p.unapplied_change_count.map(|lag| lag as f64)), into);
    let full = MetricDefinition::counter(
        "komainu_flow_sync_full",
        node,
        "Full flow resynchronisations sent to the balancer.",
    );
    add_family(full, peers(|p| Some(p.full_sync_count as f64)), into);
    let resent = MetricDefinition::counter(
        "komainu_flow_sync_resent_datagrams",
        node,
        "Flow synchronisation datagrams retransmitted to the balancer.",
    );
    add_family(resent, peers(|p| Some(p.retransmit_count as f64)), into);
    let datagrams = MetricDefinition::counter(
        "komainu_flow_sync_datagrams",
        &["what"],
        "Flow synchronisation datagrams, including acknowledgements: `sent`, `received` or `refused` \
         (wrong key or replayed).",
    );
    add_family(datagrams, named(|s| &s.datagram_counts), into);
    let bytes = MetricDefinition::counter(
        "komainu_flow_sync_bytes",
        &["what"],
        "Bytes of flow synchronisation datagrams, without UDP and IP headers.",
    );
    add_family(bytes, named(|s| &s.byte_counts), into);
    let flows = MetricDefinition::counter(
        "komainu_flow_sync_flows",
        &["what"],
        "Flow updates received from other balancers: `adopted`, `rejected` (this node owns the group or \
         lacks the backend) or `full` (the flow table is full).",
    );
    add_family(flows, named(|s| &s.flow_updates), into);
}
