//! Detects outages that happened while this node's daemon was not running.
//!
//! If every node of a cluster is down, none can observe the outage. Each balancer therefore keeps a
//! file that lists the groups that it owns, and refreshes the file's modification time. After a
//! restart, the time between the last refresh and the next assignment of a group is an outage.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use komainu_cluster::{ClusterHandle, ClusterView};
use komainu_proto::diagnostics::{EventData, Warning};
use komainu_state::{Event, State};
use tokio::task::{JoinHandle, spawn_blocking};

use crate::record::outages::{MIN_OUTAGE_MS, Outage, POLL_INTERVAL};

/// The name of the file in `data_dir`.
const FILE_NAME: &str = "owned-groups.json";
/// The interval at which an owner refreshes the file's modification time.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// The minimum time between two writes that changes of ownership cause.
const MIN_WRITE_INTERVAL: Duration = Duration::from_millis(50);

/// The name and epoch of each group that a node owns.
type OwnedGroups = Vec<(String, u64)>;

/// Detects outages caused by a restart of the daemon. The detector saves this node's VIP groups in
/// a file. After a restart, it reads the file that the previous process left.
#[derive(Debug)]
pub(super) struct RestartDetector {
    path: PathBuf,
    /// The VIP groups that this node owned before the daemon restarted. A group is removed from
    /// this list when it gets an owner again.
    groups_ownerless_since_restart: OwnedGroups,
    /// An upper bound on the time at which the previous daemon process stopped, in Unix
    /// milliseconds.
    latest_possible_stop_time_ms: u64,
    owned_groups_on_disk: OwnedGroups,
    /// The start time and the background task of the latest write to the file of owned VIP groups.
    last_write: Option<(Instant, JoinHandle<()>)>,
}

impl RestartDetector {
    /// Reads the file of the previous process. A missing or damaged file means no outage.
    pub(super) async fn load(data_dir: &Path) -> RestartDetector {
        let path = data_dir.join(FILE_NAME);
        let reading = path.clone();
        let (groups, latest_possible_stop_time_ms) =
            spawn_blocking(move || read_file(&reading)).await.ok().flatten().unwrap_or_default();
        RestartDetector {
            path,
            groups_ownerless_since_restart: groups.clone(),
            latest_possible_stop_time_ms,
            owned_groups_on_disk: groups,
            last_write: None,
        }
    }

    /// Saves the list of this node's VIP groups without waiting for the disk. Also checks the
    /// groups that this node owned before the restart. Returns an outage for each such group that
    /// now has an owner again.
    pub(super) fn record_poll(&mut self, view: &ClusterView) -> Vec<Outage> {
        // Without a leader no lease is renewed, so this node serves no group.
        if view.leader.is_none() {
            return Vec::new();
        }
        self.save_owned_groups(view);
        let state = &view.state;
        let ended = self
            .groups_ownerless_since_restart
            .extract_if(.., |(name, epoch)| !is_group_epoch_at_most(state, name, *epoch));
        ended
            .filter_map(|(name, epoch)| {
                let events = state.events.iter().map(|event| &**event);
                outage_until_next_owner(events, name, epoch, self.latest_possible_stop_time_ms)
            })
            .collect()
    }

    /// Updates the file whenever this node gains or loses a group, so that a crash just after a
    /// takeover is recorded too, and calls `on_change`. Never returns, and is cancel-safe.
    pub(super) async fn follow_ownership_changes(
        &mut self,
        cluster: &ClusterHandle,
        mut on_change: impl FnMut(&ClusterView),
    ) {
        let mut views = cluster.cluster_view_watch();
        loop {
            let saved = &self.owned_groups_on_disk;
            let _ = views.wait_for(|view| view.leader.is_some() && owned_groups(view) != *saved).await;
            let view = views.borrow().clone();
            self.save_owned_groups(&view);
            on_change(&view);
            tokio::time::sleep(MIN_WRITE_INTERVAL).await;
        }
    }

    fn save_owned_groups(&mut self, view: &ClusterView) {
        let owned = owned_groups(view);
        let has_changed = owned != self.owned_groups_on_disk;
        let is_due = self.last_write.as_ref().is_none_or(|(at, _)| at.elapsed() >= REFRESH_INTERVAL);
        let is_writing = self.last_write.as_ref().is_some_and(|(_, task)| !task.is_finished());
        if is_writing || !(has_changed || (is_due && !owned.is_empty())) {
            return;
        }
        self.owned_groups_on_disk.clone_from(&owned);
        let path = self.path.clone();
        let task = spawn_blocking(move || {
            if let Err(error) = write_file(&path, &owned, has_changed) {
                tracing::debug!(%error, "failed to save the list of owned groups");
                // A stale file would make the next restart look like a long outage.
                _ = fs::remove_file(&path);
            }
        });
        self.last_write = Some((Instant::now(), task));
    }
}

fn owned_groups(view: &ClusterView) -> OwnedGroups {
    let owned = view.state.groups.iter().filter(|group| group.owner == Some(view.node.id));
    owned.map(|group| (group.config.name.clone(), group.epoch)).collect()
}

fn is_group_epoch_at_most(state: &State, group: &str, epoch: u64) -> bool {
    state.groups.iter().any(|g| g.config.name == group && g.epoch <= epoch)
}

/// Returns the VIP groups in the file, and an upper bound on the time at which the previous daemon
/// process stopped.
fn read_file(path: &Path) -> Option<(OwnedGroups, u64)> {
    let groups = serde_json::from_slice(&fs::read(path).ok()?).ok()?;
    let refreshed = fs::metadata(path).ok()?.modified().ok()?.duration_since(SystemTime::UNIX_EPOCH).ok()?;
    Some((groups, u64::try_from((refreshed + REFRESH_INTERVAL + POLL_INTERVAL).as_millis()).ok()?))
}

fn write_file(path: &Path, groups: &[(String, u64)], has_changed: bool) -> io::Result<()> {
    match File::open(path) {
        Ok(file) if !has_changed => file.set_modified(SystemTime::now()),
        _ => fs::write(path, serde_json::to_vec(groups)?),
    }
}

/// Returns the outage of a VIP group that lost its owner at `at_ms`. The outage ends with the
/// group's next assignment, which has the epoch `epoch + 1`.
fn outage_until_next_owner<'e>(
    mut events: impl Iterator<Item = &'e Event>,
    group: String,
    epoch: u64,
    at_ms: u64,
) -> Option<Outage> {
    let assignment = events.find(|event| {
        event.subject == group
            && matches!(event.data, EventData::GroupAssigned { epoch: next, .. } if next == epoch + 1)
    })?;
    let warning = Warning::GroupWithoutOwner { group };
    (assignment.wall_ms >= at_ms + MIN_OUTAGE_MS).then(|| Outage {
        at_ms,
        until_ms: assignment.wall_ms,
        ongoing: false,
        code: warning.code().to_owned(),
        subject: warning.subject(),
        summary: warning.summary(),
        leader_lost_at: Some(assignment.index.saturating_sub(1)),
    })
}

#[cfg(test)]
mod tests {
    use komainu_state::{AUTOMATIC_CHANGE_AUTHOR, EventKind};

    use super::*;

    #[test]
    fn restart_is_an_outage_only_if_no_balancer_took_over_in_time() {
        let outage = |epoch: u64, assigned_ms: u64| {
            let data = EventData::GroupAssigned { node: "lb2".to_owned(), epoch };
            let event = Event::new(9, assigned_ms, AUTOMATIC_CHANGE_AUTHOR, EventKind::Owner, "web", data);
            outage_until_next_owner([&event].into_iter(), "web".to_owned(), 4, 10_000)
                .map(|outage| (outage.at_ms, outage.until_ms))
        };
        assert_eq!(outage(5, 70_000), Some((10_000, 70_000)));
        assert_eq!(outage(5, 6_000), None, "the standby took over at once");
        assert_eq!(outage(6, 70_000), None, "the event of the takeover is no longer stored");
    }
}
