//! `komainu history`: lists the revisions of the configuration and shows what each one changed.
//!
//! The daemon stores whole configurations. The changes are computed here, from the exports of
//! consecutive revisions.

use komainu_admin::edit::{format_difference, format_values};
use komainu_admin::name_hint::unknown_name_message;
use komainu_proto::admin::{HistoryEntry, HistoryRequest};
use komainu_proto::domain::Document;
use komainu_state::{ConfigItem, Difference, compare_documents};
use komainu_view::change_summary::summarize;
use komainu_view::json::{self, MessageJson};
use komainu_view::render::clock;
use komainu_view::render::table::Table;
use serde::Serialize;

use super::CliError;
use super::connect::Client;
use super::document;
use super::output::Output;

/// The placeholder summary for the oldest revision. Its changes are unknown, because the previous
/// revision has been discarded.
const NO_PREVIOUS_REVISION_TEXT: &str = "unknown: the previous revision is no longer available";

/// A revision as `--json` prints it.
#[derive(Serialize)]
struct RevisionJson {
    #[serde(flatten)]
    entry: MessageJson<'static>,
    /// A one-line summary of the revision's changes, or `None` if they are unknown.
    summary: Option<String>,
    /// The individual changes. Only `komainu history REVISION` lists them.
    #[serde(skip_serializing_if = "Option::is_none")]
    changes: Option<Vec<serde_json::Value>>,
}

/// Lists all revisions, or shows the changes of one.
///
/// # Errors
/// The revision does not exist, or the node does not respond.
pub async fn run_history_command(
    client: &Client,
    output: &Output,
    revision: Option<u64>,
) -> Result<(), CliError> {
    let mut admin = client.admin_grpc_client.clone();
    let entries = client.await_response_with_timeout(admin.history(HistoryRequest {})).await?.entries;
    let Some(revision) = revision else { return list_revisions(client, output, &entries).await };
    let Some(entry) = entries.iter().find(|entry| entry.revision == revision) else {
        let known: Vec<String> = entries.iter().map(|entry| entry.revision.to_string()).collect();
        let known = known.iter().map(String::as_str);
        return Err(CliError::new(unknown_name_message("revision", &revision.to_string(), known)));
    };
    show_revision(client, output, entry, revision_before(&entries, revision)).await
}

/// Returns the number of the revision that was active before `revision`. Numbers can be skipped.
fn revision_before(entries: &[HistoryEntry], revision: u64) -> u64 {
    let earlier = entries.iter().map(|entry| entry.revision).filter(|number| *number < revision);
    earlier.max().unwrap_or(revision.saturating_sub(1))
}

async fn list_revisions(client: &Client, output: &Output, entries: &[HistoryEntry]) -> Result<(), CliError> {
    let mut summaries = Vec::new();
    // Each row compares a revision with its predecessor. Cache the predecessor's configuration,
    // because rows are listed newest first and the next row needs it too.
    let mut cached: Option<(u64, Option<Document>)> = None;
    for entry in entries {
        let new = match cached.take() {
            Some((revision, document)) if revision == entry.revision => document,
            _ => fetch_revision_if_available(client, entry.revision).await?,
        };
        let previous = revision_before(entries, entry.revision);
        let old = fetch_revision_if_available(client, previous).await?;
        summaries.push(old.as_ref().zip(new).map(|(old, new)| summarize(&compare_documents(old, &new))));
        cached = Some((previous, old));
    }

    let rows = entries.iter().zip(summaries);
    if output.is_json() {
        let rows = rows.map(|(entry, summary)| RevisionJson {
            entry: json::to_cli_json(entry),
            summary,
            changes: None,
        });
        return output.print_json(&rows.collect::<Vec<_>>(), false);
    }
    let mut table = Table::new(["REVISION", "TIME", "AUTHOR", "ACTION", "CHANGES"]);
    for (entry, summary) in rows {
        table.row([
            entry.revision.to_string(),
            clock::format_local_and_utc(entry.at_unix_ms),
            entry.who.clone(),
            entry.what.clone(),
            summary.unwrap_or_else(|| NO_PREVIOUS_REVISION_TEXT.to_owned()),
        ]);
    }
    output.print_text(&table.to_string())
}

async fn show_revision(
    client: &Client,
    output: &Output,
    entry: &HistoryEntry,
    previous: u64,
) -> Result<(), CliError> {
    let revision = entry.revision;
    let (_, mut new) = document::fetch_config_revision(client, Some(revision)).await?;
    new.clear_admin_states();
    let old = fetch_revision_if_available(client, previous).await?;
    let changes = old.as_ref().map(|old| compare_documents(old, &new));
    let value = RevisionJson {
        entry: json::to_cli_json(entry),
        summary: changes.as_deref().map(summarize),
        changes: changes.as_ref().map(|changes| changes.iter().map(difference_to_json).collect()),
    };
    output.print_json_or_text(&value, || {
        let body: String = match changes.as_deref() {
            None => format!(
                "The changes are {NO_PREVIOUS_REVISION_TEXT}. `komainu export --revision {revision}` prints the \
                 whole configuration.\n"
            ),
            Some([]) => format!("{}\n", summarize(&[])),
            Some(changes) => changes.iter().map(|change| format_difference(change) + "\n").collect(),
        };
        let time = clock::format_local_and_utc(entry.at_unix_ms);
        format!("revision {revision}: {} by {} at {time}\n{body}", entry.what, entry.who)
    })
}

/// Returns the configuration of a revision, or `None` if the node has discarded it or this version
/// cannot decode it. Revision 0 is the empty configuration of a new cluster.
async fn fetch_revision_if_available(client: &Client, revision: u64) -> Result<Option<Document>, CliError> {
    if revision == 0 {
        return Ok(Some(Document::default()));
    }
    let mut document = match document::fetch_config_if_decodable(client, Some(revision)).await {
        Err(CliError::NotFound(_)) => None,
        result => result?,
    };
    // The export of the active revision has the administrative states, which are no change.
    document.iter_mut().for_each(Document::clear_admin_states);
    Ok(document)
}

fn difference_to_json(difference: &Difference<'_>) -> serde_json::Value {
    let (group, service, backend) = match difference.item() {
        ConfigItem::Group(group) | ConfigItem::TrackedCheck(group, _) => (Some(&group.name), None, None),
        ConfigItem::Service(service) => (None, Some(&service.name), None),
        ConfigItem::Backend(service, backend) => (None, Some(&service.name), Some(&backend.name)),
        ConfigItem::Order(_) => (None, None, None),
    };
    let (kind, key, [from, to]) = match difference {
        Difference::Added(_) => ("added", None, [None, None]),
        Difference::Removed(_) => ("removed", None, [None, None]),
        Difference::Changed(changed) => {
            ("changed", Some(changed.full_key()), format_values(changed).map(Some))
        }
    };
    serde_json::json!({
        "kind": kind, "group": group, "service": service, "backend": backend, "key": key, "from": from, "to": to
    })
}
