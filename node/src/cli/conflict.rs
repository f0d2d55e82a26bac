//! `komainu conflict`: shows, restores and deletes the states that lost a conflict.

use std::fmt::Write as _;

use komainu_admin::name_hint::unknown_name_message;
use komainu_proto::admin::{
    Conflict, ConflictDifference, ConflictDiscardRequest, ConflictListRequest, ConflictListResponse,
    ConflictRestoreRequest,
};
use komainu_state::DiffLine;
use komainu_view::json;
use komainu_view::render::clock;
use tonic::{Code, Status};

use super::args::ConflictArgs;
use super::connect::Client;
use super::output::Output;
use super::{CliError, confirm};

/// Returns the kept states.
///
/// # Errors
/// The node does not respond, or runs a release that keeps no states.
async fn fetch_conflicts(client: &Client) -> Result<Vec<Conflict>, CliError> {
    let mut admin = client.admin_grpc_client.clone();
    let call = async {
        admin.conflict_list(ConflictListRequest {}).await.map_err(|status| match status.code() {
            Code::Unimplemented => Status::failed_precondition(
                "this node runs a release that keeps no conflicting states; see `komainu status` for saved files",
            ),
            _ => status,
        })
    };
    Ok(client.await_response_with_timeout(call).await?.conflicts)
}

/// Runs the command.
///
/// # Errors
/// The conflict does not exist, the user declines, or the cluster rejects the change.
pub async fn run_conflict_command(
    client: &Client,
    output: &Output,
    args: ConflictArgs,
) -> Result<(), CliError> {
    let mut conflicts = fetch_conflicts(client).await?;
    if let Some(id) = args.id {
        let known: Vec<String> = conflicts.iter().map(|conflict| conflict.id.to_string()).collect();
        conflicts.retain(|conflict| conflict.id == id);
        if conflicts.is_empty() {
            let known = known.iter().map(String::as_str);
            return Err(CliError::new(unknown_name_message("conflict", &id.to_string(), known)));
        }
    }
    if !args.restore && !args.discard {
        let text = match conflicts.is_empty() {
            true => "there are no conflicts\n".to_owned(),
            false => conflicts.iter().map(|c| describe(c) + &next_steps(c)).collect::<Vec<_>>().join("\n"),
        };
        return output.print_json_or_text(&json::to_cli_json(&ConflictListResponse { conflicts }), || text);
    }
    let Some(conflict) = conflicts.iter().min_by_key(|conflict| conflict.reviewed) else {
        return Err(CliError::new("there are no conflicts, so nothing was changed"));
    };
    let id = conflict.id;
    let preview = if args.restore { describe(conflict) } else { describe_origin(conflict) };
    preview.lines().for_each(|line| output.print_progress(line));
    if confirm::should_prompt(args.yes) {
        let warning = match args.restore {
            true => "this applies the differences above to the whole cluster",
            false => "this deletes the kept state, with its certificates and users, for good",
        };
        confirm::prompt_if_warnings(output, &[warning.to_owned()])?;
    }
    let mut admin = client.admin_grpc_client.clone();
    if args.discard {
        let response =
            client.await_response_with_timeout(admin.conflict_discard(ConflictDiscardRequest { id })).await?;
        return output
            .print_json_or_text(&json::to_cli_json(&response), || format!("deleted conflict {id}\n"));
    }
    let response =
        client.await_response_with_timeout(admin.conflict_restore(ConflictRestoreRequest { id })).await?;
    output.print_json_or_text(&json::to_cli_json(&response), || {
        format!(
            "restored conflict {id} as revision {}; to undo this, run `komainu conflict {id} --restore`\n",
            response.revision
        )
    })
}

/// Says where a kept state comes from, and which changes were made in it.
fn describe_origin(conflict: &Conflict) -> String {
    let (id, at) = (conflict.id, clock::format_local_and_utc(conflict.at_unix_ms));
    let mut text = match conflict.reviewed {
        true => format!("Conflict {id}: the state that was active until it was replaced at {at}\n"),
        false => format!("Conflict {id}: the state of {}, kept since {at}\n", conflict.node),
    };
    if !conflict.changes.is_empty() {
        text.push_str("Changes that were made in this state:\n");
    }
    for change in &conflict.changes {
        let at = clock::format_local_and_utc(change.at_unix_ms);
        let _ = writeln!(text, "  {at}  {}  {}", change.who, change.what);
    }
    text
}

fn describe(conflict: &Conflict) -> String {
    let mut text = describe_origin(conflict);
    text.push_str(match conflict.differences.is_empty() {
        true => "Restoring it would change nothing.\n",
        false => "Restoring it would change:\n",
    });
    for ConflictDifference { path, from, to } in conflict.differences.iter().cloned() {
        let _ = writeln!(text, "  {}", DiffLine { path: path.into(), from, to });
    }
    text
}

fn next_steps(conflict: &Conflict) -> String {
    format!("Run `komainu conflict {0} --restore` or `komainu conflict {0} --discard`.\n", conflict.id)
}
