//! The replicated events, which record changes to the cluster for operators and the audit log.

use komainu_proto::diagnostics::{EventData, legacy};
use serde::{Deserialize, Serialize};

use super::limits::MAX_REASON_LEN;
use crate::author::AUTOMATIC_CHANGE_AUTHOR;

/// The start of the action of a rollback, which the revision follows. Every release stores this text.
pub(super) const ROLLBACK_ACTION_PREFIX: &str = "rollback of ";
/// The reason of a move after the owner has gone silent. It follows the owner's name. Every release stores
/// this text.
pub const OWNER_UNREACHABLE_REASON: &str = "is unreachable";
/// The reason of a move to a node that has lost its peers. It follows that node's name. Every release stores
/// this text.
pub const STANDALONE_TAKEOVER_REASON: &str = "is in standalone mode";
/// The reason why the leader has marked the proxy of an unreachable balancer down. Every release stores this
/// text.
pub const SILENT_PROXY_REASON: &str = "the node is silent";

/// The category of an [`Event`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum EventKind {
    /// The configuration changed, awaits confirmation, or was confirmed.
    Document,
    /// A backend's administrative state changed.
    Admin,
    /// A backend's health changed.
    Health,
    /// A group's owner changed, or an operator requested a switchover.
    Owner,
    /// A node joined, left, or changed.
    Member,
    /// A console user was added, changed or removed, or an admin certificate was revoked.
    User,
}

impl EventKind {
    /// Returns the keyword that the CLI, JSON and logs use.
    pub fn as_str(self) -> &'static str {
        match self {
            EventKind::Document => "document",
            EventKind::Admin => "admin",
            EventKind::Health => "health",
            EventKind::Owner => "owner",
            EventKind::Member => "member",
            EventKind::User => "user",
        }
    }
}

/// A change to the cluster, as recorded in the replicated state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredEvent")]
pub struct Event {
    /// The log index of the command that caused it. Several events may share one index.
    pub index: u64,
    /// The proposer's wall clock, in ms since the Unix epoch.
    pub wall_ms: u64,
    /// The user who requested the command.
    pub who: String,
    pub kind: EventKind,
    /// The name of a group, `service/backend` or a node. It is empty for the cluster configuration.
    pub subject: String,
    /// The event's description for releases up to 0.4.0, which parse this text. The current release
    /// never displays it.
    #[serde(rename = "text")]
    legacy_text: String,
    /// The event's code and fields.
    pub data: EventData,
}

/// An event in its stored form, which may come from an earlier or later release.
#[derive(Deserialize)]
struct StoredEvent {
    index: u64,
    wall_ms: u64,
    who: String,
    kind: EventKind,
    subject: String,
    text: String,
    #[serde(default)]
    data: Option<StoredData>,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum StoredData {
    Known(EventData),
    /// A later release stored an event code that this release does not know.
    Unknown(serde::de::IgnoredAny),
}

impl From<StoredEvent> for Event {
    fn from(stored: StoredEvent) -> Event {
        let StoredEvent { index, wall_ms, who, kind, subject, text, data } = stored;
        let data = match data {
            Some(StoredData::Known(data)) => data,
            _ => legacy::parse_event(&subject, &text),
        };
        Event { index, wall_ms, who, kind, subject, legacy_text: text, data }
    }
}

impl Event {
    /// Creates the event of the command at log index `index`.
    pub fn new(
        index: u64,
        wall_ms: u64,
        who: &str,
        kind: EventKind,
        subject: &str,
        data: EventData,
    ) -> Event {
        let (who, subject) = (truncate_reason(who).to_owned(), subject.to_owned());
        Event { index, wall_ms, who, kind, subject, legacy_text: legacy::format_event(&data), data }
    }

    /// Splits the field `who` into the author of the change and a reason. Only the leader's
    /// automatic commands have a reason (see [`super::Command::from_leader_with_reason`]).
    pub fn actor_and_reason(&self) -> (&str, &str) {
        let of_cluster =
            self.who.strip_prefix(AUTOMATIC_CHANGE_AUTHOR).and_then(|rest| rest.strip_prefix(": "));
        of_cluster.map_or((&self.who, ""), |why| (AUTOMATIC_CHANGE_AUTHOR, why))
    }

    /// Returns whether the event assigns a group because its former owner has gone silent.
    pub fn is_takeover_from_silent_owner(&self) -> bool {
        let (_, reason) = self.actor_and_reason();
        matches!(self.data, EventData::GroupAssigned { .. })
            && [OWNER_UNREACHABLE_REASON, STANDALONE_TAKEOVER_REASON].iter().any(|end| reason.ends_with(end))
    }

    /// Returns whether the event marks a proxy down only because its balancer is unreachable.
    pub fn is_proxy_of_silent_node(&self) -> bool {
        matches!(&self.data, EventData::ProxyDown { reason } if reason == SILENT_PROXY_REASON)
    }

    /// Returns the revision that was undone, if the event is a rollback.
    pub fn rolled_back_revision(&self) -> Option<u64> {
        let EventData::ConfigurationChanged { action, .. } = &self.data else { return None };
        action.strip_prefix(ROLLBACK_ACTION_PREFIX)?.parse().ok()
    }

    /// Returns the event as [`EventData::RevisionRolledBack`], if the cluster rolled a change back by
    /// itself. That event is never stored, because all releases must store the same events.
    pub fn as_automatic_rollback(&self) -> Option<Event> {
        let revision = self.rolled_back_revision()?;
        let (AUTOMATIC_CHANGE_AUTHOR, why) = self.actor_and_reason() else { return None };
        let reason = if why.is_empty() { "it was not confirmed in time." } else { why }.to_owned();
        let data = EventData::RevisionRolledBack { revision, reason };
        Some(Event::new(self.index, self.wall_ms, AUTOMATIC_CHANGE_AUTHOR, self.kind, "", data))
    }
}

/// Truncates `text` to at most [`MAX_REASON_LEN`] bytes at a character boundary.
pub(super) fn truncate_reason(text: &str) -> &str {
    if text.len() <= MAX_REASON_LEN {
        return text;
    }
    let mut end = MAX_REASON_LEN;
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    &text[..end]
}
