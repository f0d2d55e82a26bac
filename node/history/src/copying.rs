//! Copies the traffic history from the other balancers, keeps it within its limits, and responds to other nodes.

use std::time::Duration;

use komainu_proto::cluster::{
    RecordAnswer, RecordQuery, SeriesBlock, SeriesBlocks, SeriesInventoryQuery, node_answer::Answer,
    node_query::Query,
};
use komainu_proto::domain::NodeId;
use komainu_state::time::unix_time_ms;
use tokio::time::Instant;

use crate::handle::History;
use crate::record::files::RETENTION_DAYS;
use crate::record::line::{HistoryLine, TrafficTotals};
use crate::series::layout::{DAY_MS, HOUR_MS, SERVICES};
use crate::series::store::MAX_TOTAL_BYTES;
use crate::series::{exchange, report, rollup};
use crate::store::HistoryChunk;
use crate::{archive, sampling};

/// The other balancers have written an interval this long after its end.
const COPY_DELAY_MS: u64 = 1000;
/// The time limit for a round of copying. A new node needs several rounds.
const COPY_TIME_LIMIT: Duration = Duration::from_secs(8);
/// How long a report waits for the other balancers.
const REPORT_TIME_LIMIT: Duration = Duration::from_secs(2);
const MAX_BLOCKS_PER_QUERY: usize = 1000;
/// The pause between two queries, which leaves the link and the disk to Raft.
const QUERY_PAUSE: Duration = Duration::from_millis(100);
/// How long a starting node waits for the other balancers before it imports its traffic from an earlier release.
const IMPORT_WAIT: Duration = Duration::from_secs(20);

/// The responses to the queries of other nodes.
impl History {
    /// Lists the blocks that differ from those of another balancer.
    pub async fn list_blocks(self, query: SeriesInventoryQuery) -> Answer {
        if query.sample_first {
            sampling::sample_now(&self).await;
        }
        let listed = self
            .store
            .series
            .run(move |store| exchange::list_differing(store, &query.segments, unix_time_ms()));
        to_answer(listed.await)
    }

    /// Returns the blocks that another balancer requests.
    pub async fn read_blocks(self, query: SeriesBlocks) -> Answer {
        to_answer(self.store.series.run(|store| exchange::read_blocks(store, query.blocks)).await)
    }

    /// Returns the lines of a period from the daily files. This blocks on the disk.
    pub fn read_lines(&self, RecordQuery { since_ms, until_ms }: RecordQuery) -> Answer {
        let Some(HistoryChunk { json_lines: mut text, complete_until_unix_ms: until_ms }) =
            self.store.read(since_ms, until_ms)
        else {
            return Answer::Refused("failed to read the node's history from disk".to_owned());
        };
        let current_slot = self.store.current_time_slot();
        if (since_ms..until_ms).contains(&current_slot.at_ms) {
            text += &HistoryLine::Slot(current_slot).to_text();
        }
        Answer::Record(RecordAnswer { lines: text.into_bytes(), until_ms })
    }

    /// Returns the outages and the stalls that only this node knows.
    pub fn list_own_observations(&self) -> Answer {
        Answer::Outages(self.store.own_observations().iter().map(HistoryLine::to_text).collect())
    }
}

/// Copies, archives and prunes the history. Never returns.
pub(crate) async fn maintain_history(history: &History) {
    let started_at = Instant::now();
    let mut views = history.cluster.cluster_view_watch();
    update_sums(history).await;
    let _ = tokio::time::timeout(IMPORT_WAIT, views.wait_for(|view| view.leader.is_some())).await;
    let mut archived_day: Option<u64> = None;
    loop {
        let is_complete =
            tokio::time::timeout(COPY_TIME_LIMIT, copy_from_peers(history, false)).await == Ok(true);
        let today = unix_time_ms() / DAY_MS;
        if archived_day != Some(today) && (is_complete || started_at.elapsed() > IMPORT_WAIT) {
            archived_day = archive_daily_files(history, today).await.map(|()| today);
            history.store.is_import_done.send_replace(true);
        }
        update_sums(history).await;
        history.store.series.submit(|store| {
            store.prune(unix_time_ms(), MAX_TOTAL_BYTES);
            store.retry_writes();
        });
        sampling::wait_for_end_of_interval(COPY_DELAY_MS).await;
    }
}

/// Brings the history up to date with the last seconds of all balancers.
pub(crate) async fn refresh(history: &History) {
    if !history.is_balancer {
        return;
    }
    let mut import = history.store.is_import_done.subscribe();
    let copy = async {
        copy_from_peers(history, true).await;
        let _ = import.wait_for(|is_done| *is_done).await;
    };
    let _ = tokio::join!(sampling::sample_now(history), tokio::time::timeout(REPORT_TIME_LIMIT, copy));
    update_sums(history).await;
}

/// Updates the coarser tables, and the totals of the last hour for `status`.
async fn update_sums(history: &History) {
    let last_hour = history.store.series.run(|store| {
        let now_ms = unix_time_ms();
        rollup::roll_up(store, now_ms);
        report::sum_period(store, SERVICES, now_ms.saturating_sub(HOUR_MS)..now_ms + HOUR_MS, "").rows
    });
    let Some(rows) = last_hour.await else { return };
    let totals = rows
        .into_iter()
        .map(|(key, row)| (key, TrafficTotals(row.connections, row.bytes, row.errors, row.unavailable_ms)));
    history.store.set_traffic_last_hour(totals.collect());
}

async fn archive_daily_files(history: &History, today: u64) -> Option<()> {
    let own = history.cluster.current_cluster_view().node.id.0;
    for day in today.saturating_sub(RETENTION_DAYS)..=today {
        let day_ms = day * DAY_MS;
        let files = history.store.clone();
        let chunk = tokio::task::spawn_blocking(move || files.read(day_ms, day_ms + DAY_MS)).await.ok()??;
        let state = history.replicated_state();
        let archived = history.store.series.run(move |store| {
            archive::import_traffic(store, own, &state, &chunk.json_lines);
            archive::write_journal(store, own, day_ms, &chunk.json_lines);
        });
        archived.await?;
    }
    Some(())
}

/// Returns whether this node now has all blocks of the reachable balancers.
async fn copy_from_peers(history: &History, sample_first: bool) -> bool {
    let mut is_complete = true;
    for peer in history.other_balancers() {
        is_complete &= copy_from(history, peer, sample_first).await.is_some();
    }
    is_complete
}

async fn copy_from(history: &History, peer: NodeId, sample_first: bool) -> Option<()> {
    let series = &history.store.series;
    let segments = series.run(|store| exchange::checksums(store)).await?;
    let listed =
        query_blocks(history, peer, Query::SeriesInventory(SeriesInventoryQuery { segments, sample_first }))
            .await?;
    let mut wanted = series.run(|store| exchange::select_wanted(store, listed, unix_time_ms())).await?;
    while !wanted.is_empty() {
        let blocks = wanted[..wanted.len().min(MAX_BLOCKS_PER_QUERY)].to_vec();
        let received = query_blocks(history, peer, Query::SeriesBlocks(SeriesBlocks { blocks })).await;
        let received = received.filter(|blocks| !blocks.is_empty())?;
        wanted.drain(..received.len().min(wanted.len()));
        series.run(|store| exchange::write_blocks(store, received)).await?;
        if !wanted.is_empty() {
            tokio::time::sleep(QUERY_PAUSE).await;
        }
    }
    Some(())
}

async fn query_blocks(history: &History, peer: NodeId, query: Query) -> Option<Vec<SeriesBlock>> {
    match history.host.query_node(peer, query).await {
        Ok(Answer::SeriesBlocks(response)) => Some(response.blocks),
        // An earlier release rejects the query, and has no blocks.
        Err(status) if status.code() == tonic::Code::FailedPrecondition => Some(Vec::new()),
        _ => None,
    }
}

fn to_answer(blocks: Option<Vec<SeriesBlock>>) -> Answer {
    match blocks {
        Some(blocks) => Answer::SeriesBlocks(SeriesBlocks { blocks }),
        None => Answer::Refused("failed to read the traffic history from disk".to_owned()),
    }
}
