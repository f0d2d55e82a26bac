//! Collects the lines of a period from this node's history, and fills its gaps from the other nodes.

use std::time::Duration;

use komainu_proto::cluster::{
    OutagesQuery, RecordAnswer, RecordQuery, node_answer::Answer, node_query::Query,
};
use komainu_proto::domain::Role;
use komainu_state::time::unix_time_ms;

use super::builder::ReportBuilder;
use crate::archive;
use crate::handle::History;
use crate::record::files::RETENTION_DAYS;
use crate::record::line::{self, HistoryLine, TIME_SLOT_DURATION_MS};
use crate::series::layout::DAY_MS;
use crate::store::HistoryChunk;

/// The maximum number of history gaps that this node asks each peer to fill. Each restart of this
/// node leaves one gap in its history.
const MAX_HISTORY_GAPS: usize = 50;
/// How long to wait for one chunk of another node's history.
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for the outages of another node.
const OUTAGES_TIMEOUT: Duration = Duration::from_secs(2);

/// Collects the history of a period from this node and, for the gaps, from the other nodes.
pub(super) async fn collect_history(
    history: &History,
    since_ms: u64,
    until_ms: u64,
    service: Option<String>,
    only_events: bool,
) -> ReportBuilder {
    let _reading = history.store.report_generation_lock.lock().await;
    let mut builder = ReportBuilder::new(since_ms, until_ms, service);
    // Read beyond the period, because an outage may have begun before it and ended after it.
    let (from, to) = match only_events {
        true => (since_ms, until_ms),
        false => (since_ms.saturating_sub(DAY_MS), unix_time_ms() + 1),
    };
    // Also read the five-minute time slots just before the period, because they record who owned
    // each VIP group when the period began.
    let slots = since_ms.saturating_sub(3 * TIME_SLOT_DURATION_MS)..until_ms;
    let lines =
        move |chunk: &HistoryChunk| line::parse_lines_filtered(&chunk.json_lines, &slots, !only_events);
    // The journals have what the daily files no longer have, and the start of an outage that has lasted for days.
    let days = from.saturating_sub(RETENTION_DAYS * DAY_MS)..from.max(details_since_ms());
    let journals = history.store.series.run(|store| archive::read_journals(store, days)).await;
    builder.add_history_lines(journals.unwrap_or_default());
    let mut at = from;
    while at < to {
        let (record, lines) = (history.store.clone(), lines.clone());
        let read = move || record.read(at, to).map(|chunk| (lines(&chunk), chunk.complete_until_unix_ms));
        let Ok(Some((lines, until))) = tokio::task::spawn_blocking(read).await else { break };
        builder.add_history_lines(lines);
        at = until;
    }
    // The latest events and the current five-minute time slot are not on disk yet.
    let state = history.replicated_state();
    let events = state.events.iter().filter(|event| (from..to).contains(&event.wall_ms));
    builder.add_history_lines(events.map(|event| HistoryLine::Event((**event).clone())));
    builder.add_history_lines([HistoryLine::Slot(history.store.current_time_slot())]);
    builder.add_history_lines(collect_cluster_observations(history).await);
    builder.flush_partial_time_slots();
    let view = history.cluster.current_cluster_view();
    let others = view.members.iter().filter(|m| m.alive && m.node.id != view.node.id);
    let mut others: Vec<_> = others.map(|m| (m.node.role != Role::Balancer, m.node.id)).collect();
    others.sort_unstable();
    for (_, other) in others {
        'gaps: for (begin, end) in builder.periods_without_time_slots().into_iter().take(MAX_HISTORY_GAPS) {
            let mut at = begin.max(from);
            while at < end {
                let query = history
                    .host
                    .query_node(other, Query::Record(RecordQuery { since_ms: at, until_ms: end }));
                let answer = tokio::time::timeout(QUERY_TIMEOUT, query).await;
                // Stop querying a node that fails to respond. It may run an earlier release that
                // keeps no history, or its disk may be stalled, and further queries would delay
                // other reports.
                let Ok(Ok(Answer::Record(RecordAnswer { lines: text, until_ms }))) = answer else {
                    break 'gaps;
                };
                let chunk = HistoryChunk {
                    json_lines: String::from_utf8_lossy(&text).into_owned(),
                    complete_until_unix_ms: until_ms,
                };
                let lines = lines.clone();
                let Ok(lines) = tokio::task::spawn_blocking(move || lines(&chunk)).await else { break };
                builder.add_history_lines(lines);
                if until_ms <= at {
                    break;
                }
                at = until_ms;
            }
        }
        builder.flush_partial_time_slots();
    }
    builder
}

/// Returns the outages and the stalls that this node and the other reachable nodes have observed.
pub(super) async fn collect_cluster_observations(history: &History) -> Vec<HistoryLine> {
    let view = history.cluster.current_cluster_view();
    let peers = view.members.iter().filter(|m| m.alive && m.raft_id.is_some() && m.node.id != view.node.id);
    let peers: Vec<_> = peers.map(|peer| peer.node.id).collect();
    let responses = history.host.query_peers(peers, Query::Outages(OutagesQuery {}), OUTAGES_TIMEOUT).await;
    let texts = responses.iter().filter_map(|(_, response)| match response {
        Answer::Outages(lines) => Some(lines),
        _ => None,
    });
    let of_peers = texts.flat_map(|lines| line::parse_lines(lines));
    of_peers.chain(history.store.own_observations()).collect()
}

/// Returns the time from which the daily files have all events.
pub(super) fn details_since_ms() -> u64 {
    unix_time_ms().saturating_sub(RETENTION_DAYS * DAY_MS)
}
