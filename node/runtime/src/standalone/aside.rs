//! Writes the configuration of each state that this node could not merge into the cluster's to a file
//! in `data_dir/aside`. Administrators can edit and apply such a file to combine both sides of a
//! conflict. The whole state is kept elsewhere, so a file is deleted when its conflict is resolved.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use komainu_cluster::{ClusterHandle, ClusterView};
use komainu_config::document;
use komainu_proto::diagnostics::{EventData, Warning};
use komainu_proto::domain::AdminState;
use komainu_state::atomic_file::replace_file;
use komainu_state::{AUTOMATIC_CHANGE_AUTHOR, Change, Lineage, SavedState};

const DIRECTORY_NAME: &str = "aside";
/// The prefix of the files that this release writes. Those of earlier releases may be the only copy
/// of a change, and are never deleted.
const FILE_PREFIX: &str = "state-";
/// The maximum number of files that `komainu status` lists.
const MAX_LISTED_FILES: usize = 8;
/// The delay before a failed write or proposal is tried again.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Returns a warning for each file that has not been deleted.
pub fn saved_file_warnings(data_dir: &Path) -> Vec<Warning> {
    let files = list_files(data_dir).into_iter().take(MAX_LISTED_FILES);
    files.map(|file| Warning::ChangesSetAside { file: file.display().to_string() }).collect()
}

fn list_files(data_dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(data_dir.join(DIRECTORY_NAME)).into_iter().flatten().flatten();
    let mut files: Vec<PathBuf> =
        entries.map(|e| e.path()).filter(|p| p.extension().is_some_and(|e| e == "toml")).collect();
    files.sort();
    files
}

fn file_name(lineage: &Lineage) -> String {
    format!("{FILE_PREFIX}{:016x}.toml", lineage.newest_change().map_or(0, |id| id.0))
}

/// Keeps the files in step with the cluster, and records an event for each of them. Returns when
/// the cluster layer stops.
pub async fn maintain_files(data_dir: PathBuf, cluster: ClusterHandle) {
    let mut views = cluster.cluster_view_watch();
    let mut written: Option<Vec<String>> = None;
    loop {
        let view = views.borrow_and_update().clone();
        let conflicts = || view.state.conflicts.iter().filter(|c| c.node == view.node.id && !c.is_reviewed);
        let lineages =
            conflicts().map(|c| &c.state.lineage).chain(view.unmerged_states.iter().map(|s| &s.lineage));
        let names: Vec<String> = lineages.map(|lineage| file_name(lineage)).collect();
        // A node that is still rejoining does not know the cluster's conflicts.
        if view.leader.is_some() && view.is_voter && written.as_ref() != Some(&names) {
            let unmerged = view.unmerged_states.iter().map(|state| state.to_saved_state());
            let states: BTreeMap<String, SavedState> =
                names.iter().cloned().zip(conflicts().map(|c| c.state.clone()).chain(unmerged)).collect();
            let dir = data_dir.clone();
            let files = tokio::task::spawn_blocking(move || replace_files(&dir, &states)).await;
            match files.unwrap_or_else(|error| Err(io::Error::other(error))) {
                Ok(files) if report_files(&files, &view, &cluster).await => written = Some(names),
                result => {
                    if let Err(error) = result {
                        tracing::warn!(%error, "failed to save this node's former configuration to a file");
                    }
                    tokio::time::sleep(RETRY_DELAY).await;
                    continue;
                }
            }
        }
        if views.changed().await.is_err() {
            return;
        }
    }
}

/// Writes a file for each of `states`, deletes the other files of this release, and returns all files.
fn replace_files(data_dir: &Path, states: &BTreeMap<String, SavedState>) -> io::Result<Vec<PathBuf>> {
    let dir = data_dir.join(DIRECTORY_NAME);
    for path in list_files(data_dir) {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if name.starts_with(FILE_PREFIX) && !states.contains_key(&*name) {
            fs::remove_file(&path)?;
        }
    }
    // An existing file stays as it is, because an administrator may be editing it.
    for (name, state) in states.iter().filter(|(name, _)| !dir.join(name).exists()) {
        fs::create_dir_all(&dir)?;
        replace_file(&dir.join(name), format_configuration(state).as_bytes(), 0o600)?;
    }
    Ok(list_files(data_dir))
}

fn format_configuration(state: &SavedState) -> String {
    let mut configuration = state.document_with_admin_states();
    for backend in configuration.services.iter_mut().flat_map(|service| &mut service.backends) {
        backend.admin.take_if(|admin| *admin == AdminState::Enabled);
    }
    format!(
        "# Revision {} of the cluster configuration, as this node had it before it rejoined the cluster.\n\
         # `komainu apply -f` with this file replaces the whole configuration. Add `--dry-run` to preview\n\
         # the changes. This file has no users, certificates or alert receivers: see `komainu conflict`.\n\n{}",
        state.revision,
        document::to_toml(&configuration)
    )
}

/// Proposes an event for each file that has none yet. Returns whether all proposals succeeded.
async fn report_files(files: &[PathBuf], view: &ClusterView, cluster: &ClusterHandle) -> bool {
    for file in files.iter().map(|file| file.display().to_string()) {
        let data = EventData::ChangesSetAside { file: file.clone() };
        let is_reported = view.state.events.iter().any(|e| e.data == data && e.subject == view.node.name);
        let change = Change::SetAside { node: view.node.id, file };
        if !is_reported && cluster.propose(change, AUTOMATIC_CHANGE_AUTHOR).await.is_err() {
            return false;
        }
    }
    true
}

#[cfg(test)]
mod tests {
    use komainu_proto::diagnostics::testing::assert_raised_and_cleared;
    use komainu_state::{Command, State};

    use super::*;

    #[test]
    fn file_can_be_applied_and_is_deleted_with_its_conflict_unlike_those_of_earlier_releases() {
        let text = "[[group]]\nname = \"web\"\nvips = [\"192.0.2.100\"]\n";
        let configuration = document::parse("services.toml", text).unwrap().document;
        let apply =
            Change::Apply { document: configuration.clone(), if_revision: None, confirm_within_ms: None };
        let mut state = State::default();
        state.apply(1, &Command::from_leader(7, apply)).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let states = BTreeMap::from([(file_name(&state.lineage), state.to_saved_state())]);
        let files = replace_files(dir.path(), &states).unwrap();
        let saved = fs::read_to_string(&files[0]).unwrap();
        assert_eq!(document::parse("aside", &saved).unwrap().document, configuration);
        let with_conflict = saved_file_warnings(dir.path());
        assert_eq!(with_conflict.len(), 1);
        replace_files(dir.path(), &BTreeMap::new()).unwrap();
        assert_raised_and_cleared("changes_set_aside", with_conflict, saved_file_warnings(dir.path()));
        replace_files(dir.path(), &states).unwrap();

        let earlier = dir.path().join("aside/term-9.toml");
        fs::write(&earlier, text).unwrap();
        assert_eq!(replace_files(dir.path(), &BTreeMap::new()).unwrap(), [earlier]);
    }
}
