//! Compares two configurations. Previews, the results of changes and the history all use this comparison.
//!
//! | Module | Contents |
//! |---|---|
//! | `tables` | The walk over the groups, services, backends and their keys |
//! | `renames` | The pairs of old and new items |
//! | `difference` | One difference, and its text in a diff |
//!
//! The state machine stores the lines of a diff and their number. They must therefore be the same in every release,
//! so it alone [ignores renames](State::diff_for_replication).

mod difference;
mod renames;
mod tables;

use komainu_proto::domain::Document;

pub(crate) use self::difference::escape_control_chars;
pub use self::difference::{ChangedKey, ConfigItem, Difference};
use self::renames::Renames;
use crate::model::State;
use crate::outcome::DiffLine;

/// Returns the differences between two configurations, with those of each item together. A renamed group, service or
/// backend has a changed key `name`. An administrative state counts only if `new` sets it.
pub fn compare_documents<'a>(old: &'a Document, new: &'a Document) -> Vec<Difference<'a>> {
    tables::compare(old, new, Renames::Follow)
}

impl State {
    /// Returns what the full configuration `document` would change, for users.
    pub fn diff_to(&self, document: &Document) -> Vec<DiffLine> {
        self.diff(document, Renames::Follow)
    }

    /// Like [`State::diff_to`], but a rename is a removal and an addition.
    pub(crate) fn diff_for_replication(&self, document: &Document) -> Vec<DiffLine> {
        self.diff(document, Renames::Ignore)
    }

    fn diff(&self, document: &Document, renames: Renames) -> Vec<DiffLine> {
        let active = self.to_document(self.service_configs(true, |_| true));
        difference::to_diff_lines(tables::compare(&active, document, renames))
    }
}
