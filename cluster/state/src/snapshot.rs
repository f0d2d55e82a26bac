//! Encodes and decodes snapshots of the state. A node receives a snapshot when it is too far behind
//! to catch up from the Raft log.

use super::formats::{self, DecodeError};
use super::model::{IdCounters, State};

impl State {
    /// Encodes the state deterministically. The first byte is the lowest replication format version
    /// that can represent the state (see [`formats`]).
    pub fn encode(&self) -> Vec<u8> {
        let mut out = vec![formats::FIRST_REPLICATION_FORMAT];
        serde_json::to_writer(&mut out, self)
            .expect("serialising the cluster state to JSON in memory cannot fail, because all its map keys are strings");
        let of_settings = self.backward_incompatible_setting().map(|setting| setting.min_replication_format);
        let least = of_settings.unwrap_or_default().max(self.lineage.required_format());
        out[0] = formats::STATE_KEYS_BY_FORMAT.required_format(&out[1..], least);
        out
    }

    /// Decodes the output of [`State::encode`].
    ///
    /// # Errors
    /// Fails if the data has a newer format or is damaged.
    pub fn decode(data: &[u8]) -> Result<State, DecodeError> {
        let json = formats::strip_format_version_byte(data)?;
        let mut state: State =
            serde_json::from_slice(json).map_err(|e| DecodeError::Damaged(e.to_string()))?;
        if state.ids < state.highest_ids() {
            return Err(DecodeError::Damaged(
                "a group, service or backend has an ID that was never allocated".to_owned(),
            ));
        }
        if state.lineage.is_empty() {
            state.derive_lineage_from_events();
        }
        Ok(state)
    }

    fn highest_ids(&self) -> IdCounters {
        let services = || self.services.iter().chain(&self.listeners);
        IdCounters {
            group: self.groups.iter().map(|g| g.id.0).max().unwrap_or(0),
            service: services().map(|s| s.id.0).max().unwrap_or(0),
            backend: services().flat_map(|s| &s.backends).map(|b| b.id.0).max().unwrap_or(0),
        }
    }
}

impl PartialOrd for IdCounters {
    fn partial_cmp(&self, other: &IdCounters) -> Option<std::cmp::Ordering> {
        use std::cmp::Ordering::{Equal, Greater, Less};
        let each = [
            self.group.cmp(&other.group),
            self.service.cmp(&other.service),
            self.backend.cmp(&other.backend),
        ];
        match (each.contains(&Less), each.contains(&Greater)) {
            (false, false) => Some(Equal),
            (true, false) => Some(Less),
            (false, true) => Some(Greater),
            (true, true) => None,
        }
    }
}
