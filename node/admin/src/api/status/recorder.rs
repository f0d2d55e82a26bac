//! Passes new cluster events and traffic counter samples to the thread that writes the history
//! files.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use komainu_cluster::node_names::node_name;
use komainu_state::Event;
use komainu_state::time::unix_time_ms;
use komainu_system::saturating_millis;
use tokio::time::MissedTickBehavior;

use super::outages;
use super::ownership;
use super::response;
use crate::api::context::Context;
use crate::record::line::HistoryLine;
use crate::record::stalls::Stall;
use crate::record::traffic_totals::SAMPLE_INTERVAL;

/// The minimum time between two samples of the counters.
const MIN_SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// The interval at which this node looks for a stall of its own.
const STALL_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Events that arrive within this time are written in one batch.
const EVENT_BATCH_DELAY: Duration = Duration::from_secs(1);

/// Records events, traffic, outages and stalls until the cluster layer shuts down.
pub async fn run_recorder(context: Context) {
    tokio::select! {
        () = record_events_and_traffic(&context) => {}
        () = outages::record_outages(&context) => {}
        () = record_stalls(&context) => {}
    }
}

/// Records this node's stalls, at most one per [`STALL_POLL_INTERVAL`]. Never returns.
async fn record_stalls(context: &Context) {
    let mut views = context.cluster.cluster_view_watch();
    loop {
        let before = views.borrow_and_update().clone();
        komainu_system::ticks::next_tick(STALL_POLL_INTERVAL).await;
        let Some(recent) = context.cluster.take_recent_stall() else { continue };
        let duration_ms = saturating_millis(recent.duration);
        let stall = Stall {
            at_ms: recent.ended_at_unix_ms.saturating_sub(duration_ms),
            duration_ms,
            node: before.node.name.clone(),
            log_index: before.state_or_copy().index,
        };
        context.history_store.queue_lines_for_writing(vec![HistoryLine::Stall(stall)]);
    }
}

async fn record_events_and_traffic(context: &Context) {
    let record = context.history_store.clone();
    let newest = tokio::task::spawn_blocking(move || record.newest_event()).await;
    let mut last = newest.ok().flatten().map(|event| (event.index, event.wall_ms));
    let mut views = context.cluster.cluster_view_watch();
    let mut sample_timer = tokio::time::interval(SAMPLE_INTERVAL);
    sample_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let state = views.borrow_and_update().state.clone();
        let new: Vec<HistoryLine> =
            new_events(&state.events, last).map(|event| HistoryLine::Event((**event).clone())).collect();
        if !new.is_empty() && context.history_store.queue_lines_for_writing(new) {
            last = state.events.back().map(|event| (event.index, event.wall_ms));
        }
        tokio::select! {
            _ = sample_timer.tick() => record_traffic_counter_sample(context).await,
            changed = views.changed() => match changed {
                Ok(()) => tokio::time::sleep(EVENT_BATCH_DELAY).await,
                Err(_) => return,
            }
        }
    }
}

/// Samples the balancers' counters to bring the history up to date. Does nothing on a witness,
/// because only balancers record traffic.
pub async fn record_traffic_counter_sample(context: &Context) {
    if context.balancer.is_none() {
        return;
    }
    let mut counting = context.history_store.traffic_accumulator.lock().await;
    if counting.last_sample_at.is_some_and(|at| at.elapsed() < MIN_SAMPLE_INTERVAL) {
        return;
    }
    let answers = response::query_all_counters(context).await;
    let view = context.cluster.current_cluster_view();
    let owned =
        view.state.groups.iter().filter_map(|g| Some((g, ownership::effective_owner(g, &view, None)?)));
    let owners = owned.map(|(g, owner)| (g.config.name.clone(), node_name(&view, owner))).collect();
    if let Some(slot) = counting.add_sample(&view, owners, &answers, Instant::now(), unix_time_ms()) {
        context.history_store.queue_lines_for_writing(vec![HistoryLine::Slot(slot)]);
    }
    context.history_store.set_current_time_slot(&counting.current_time_slot);
}

/// Returns the events after `last`, which is the log index and time of the newest recorded event.
fn new_events(events: &VecDeque<Arc<Event>>, last: Option<(u64, u64)>) -> impl Iterator<Item = &Arc<Event>> {
    let known = last.map_or(0, |last| {
        let found = events.iter().rposition(|event| (event.index, event.wall_ms) == last);
        // The last recorded event may be missing from the list, because it is too old or the
        // cluster has discarded its Raft log entry. In that case, find the new events by timestamp.
        found.map_or_else(|| events.partition_point(|event| event.wall_ms <= last.1), |at| at + 1)
    });
    events.iter().skip(known)
}

#[cfg(test)]
mod tests {
    use komainu_state::EventKind;

    use super::*;

    #[test]
    fn already_recorded_events_are_skipped() {
        let event = |index: u64| {
            Arc::new(Event::new(
                index,
                index * 10,
                "",
                EventKind::Health,
                "",
                komainu_proto::diagnostics::EventData::ProxyUp {},
            ))
        };
        let events: VecDeque<_> = [3, 5, 5, 8].map(event).into();
        let new = |last| new_events(&events, last).map(|e| e.index).collect::<Vec<_>>();
        assert_eq!(new(None), [3, 5, 5, 8]);
        assert_eq!(new(Some((5, 50))), [8]);
        assert!(new(Some((8, 80))).is_empty());
        assert_eq!(new(Some((1, 10))), [3, 5, 5, 8], "events in between are no longer in the state");
        assert_eq!(new(Some((9, 70))), [8], "the last recorded event was on a discarded timeline");
    }
}
