//! Explains why an earlier release cannot read a state.

use super::change::Change;
use super::formats::STATE_KEYS_BY_FORMAT;
use super::limits::MAX_HISTORY_REVISIONS;
use super::model::State;

impl State {
    /// Returns a sentence that says why a release with the replication format `format` cannot read
    /// this state, or `None` if it can. This encodes the whole state, which may take long.
    pub fn describe_downgrade_obstacle(&self, format: u8) -> Option<String> {
        let encoded = self.encode();
        if encoded[0] <= format {
            return None;
        }
        let in_history = self.history.iter().rev().enumerate().find_map(|(newer, revision)| {
            let document = revision.document.clone();
            let change = Change::Apply { document, if_revision: None, confirm_within_ms: None };
            let place = change.first_unsupported_setting(format)?;
            Some(match newer {
                0 => format!("{place}: the setting is in the active configuration"),
                _ => format!(
                    "{place}: the setting is in revision {}, which stays in the history until {} more \
                     configuration changes have been made",
                    revision.revision,
                    MAX_HISTORY_REVISIONS.saturating_sub(newer)
                ),
            })
        });
        let what = in_history.or_else(|| {
            let place = STATE_KEYS_BY_FORMAT.first_unknown_key(&encoded[1..], format)?;
            Some(format!("{} in the cluster state", place.trim_start_matches('.')))
        });
        Some(format!("the previous release cannot read {}", what.as_deref().unwrap_or("the cluster state")))
    }
}
