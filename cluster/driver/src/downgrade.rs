//! Finds out whether an earlier release could read this node's data directory.
//!
//! The formats of the files decide that. The log keeps commands whose effect has long left the state,
//! so the store is compacted if the state itself is no obstacle.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::{Duration, Instant};

use tokio::sync::watch;

use super::event::Event;
use super::event_queue::EventSender;
use super::store;
use super::view::ClusterView;

/// How long the node may take to catch up and to compact its store. It is shorter than the timeout of
/// a query between nodes.
const PREPARATION_TIMEOUT: Duration = Duration::from_secs(2);
/// The interval at which the progress is checked meanwhile.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The reason why an earlier release may be unable to read this node's data.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DowngradeObstacle {
    /// The node lacks log entries, whose formats are therefore unknown.
    #[error("the node has not caught up with the cluster")]
    Lagging,
    /// The replicated state needs a newer format. The sentence is the same on every node.
    #[error("{0}")]
    State(String),
    /// The store or the last good state needs a newer format, although the state does not.
    #[error("the previous release cannot read the store until the node has compacted it; check again")]
    NotCompacted,
    /// A state that the cluster has not merged yet needs a newer format.
    #[error("the previous release cannot read a state that waits to be merged; see `komainu status`")]
    UnmergedState,
}

/// This node's data directory.
pub(super) struct StoredData {
    pub(super) data_dir: PathBuf,
    /// The format that the snapshot and the log need.
    pub(super) store_format: Arc<AtomicU8>,
}

impl StoredData {
    /// See [`super::ClusterHandle::prepare_downgrade`].
    pub(super) fn prepare_downgrade(
        &self,
        format: u8,
        log_index: u64,
        view: &watch::Receiver<Arc<ClusterView>>,
        events: &EventSender,
    ) -> Result<(), DowngradeObstacle> {
        let deadline = Instant::now() + PREPARATION_TIMEOUT;
        if !wait_until(deadline, || view.borrow().state.index >= log_index) {
            return Err(DowngradeObstacle::Lagging);
        }
        let is_readable = || {
            self.store_format.load(Ordering::Acquire) <= format
                && store::last_good_state_format(&self.data_dir) <= format
        };
        if !is_readable() {
            let state = view.borrow().state.clone();
            if let Some(reason) = state.describe_downgrade_obstacle(format) {
                return Err(DowngradeObstacle::State(reason));
            }
            if events.try_send(Event::CompactStore).is_err() || !wait_until(deadline, is_readable) {
                return Err(DowngradeObstacle::NotCompacted);
            }
        }
        if store::unmerged_states_format(&self.data_dir) > format {
            return Err(DowngradeObstacle::UnmergedState);
        }
        Ok(())
    }
}

/// Returns whether `condition` has become true before `deadline`.
fn wait_until(deadline: Instant, condition: impl Fn() -> bool) -> bool {
    while !condition() {
        if Instant::now() >= deadline {
            return false;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    true
}
