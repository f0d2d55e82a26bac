//! Checks whether the previous release could read the cluster's state.

use komainu_proto::admin::HistoryRequest;
use komainu_state::{Command, MAX_HISTORY_REVISIONS};

use super::CliError;
use super::connect::Client;
use super::document;

/// Returns a sentence that says what prevents a downgrade, or `None` if nothing does.
///
/// # Errors
/// The node does not respond, or this version cannot decode its response.
pub async fn downgrade_blocker(client: &Client) -> Result<Option<String>, CliError> {
    let mut admin = client.admin_grpc_client.clone();
    let history = client.await_response_with_timeout(admin.history(HistoryRequest {})).await?;
    for (newer, entry) in history.entries.iter().enumerate() {
        let (_, document) = document::fetch_config_revision(client, Some(entry.revision)).await?;
        if let Some(place) = Command::find_setting_needing_newer_release(document) {
            return Ok(Some(describe_blocker(&place, entry.revision, newer)));
        }
    }
    Ok(None)
}

/// Says how long the setting at `place` prevents a downgrade. The setting is in `revision`, after
/// which the history has `newer` revisions.
fn describe_blocker(place: &str, revision: u64, newer: usize) -> String {
    let until = match newer {
        0 => "the setting is in the active configuration".to_owned(),
        _ => format!(
            "the setting is in revision {revision}, which stays in the history until {} more configuration \
             changes have been made",
            MAX_HISTORY_REVISIONS.saturating_sub(newer)
        ),
    };
    format!("the previous release cannot read {place}: {until}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocker_names_the_setting_and_the_number_of_changes_that_remove_it() {
        let active = describe_blocker("groups[].new", 7, 0);
        assert!(active.ends_with("groups[].new: the setting is in the active configuration"), "{active}");
        let oldest = describe_blocker("groups[].new", 7, MAX_HISTORY_REVISIONS - 1);
        assert!(oldest.contains("revision 7, which stays in the history until 1 more"), "{oldest}");
    }
}
