//! Commands that apply, export and restore the whole cluster configuration.

use komainu_admin::{edit, export_notes};
use komainu_config::{document, files};
use komainu_proto::admin::{
    ApplyRequest, ChangeResponse, ConfirmRequest, Document, ExportRequest, ExportResponse, Problem,
    RestoreRequest, RollbackRequest,
};
use komainu_proto::{domain, error_details};
use komainu_view::json;
use komainu_view::render::time;
use tonic::{Code, Status};

use super::CliError;
use super::args::{ApplyArgs, ChangeOptions, ClientArgs};
use super::confirm;
use super::connect::Client;
use super::output::Output;
use super::version_compatibility;

/// Applies a configuration file. Syntax errors are reported before any node is contacted.
///
/// # Errors
/// The file is unreadable or invalid, the node does not respond, or the cluster rejects the
/// configuration.
pub async fn apply(node: &ClientArgs, output: &Output, args: ApplyArgs) -> Result<(), CliError> {
    let file = args
        .file
        .or(args.path)
        .ok_or_else(|| CliError::new("`komainu apply` requires a file name, or - for standard input"))?;
    let (name, text) = read_file_or_stdin(&file)?;
    let parsed = document::parse(&name, &text)?;
    let client = Client::connect(node).await?;
    let needs_account = !args.options.dry_run && super::acme_terms::is_used(&parsed.document);
    super::acme_terms::ensure_account(&client, output, needs_account, args.options.agree_terms).await?;
    // The node reports problems by field. Only the client can map a field to a line of the file.
    let describe = |problem: &Problem| match parsed.field_line_numbers.line_of_field(&problem.field) {
        Some(line) => format!("{name}:{line}: {}", error_details::format_problem(problem)),
        None => format!("{name}: {}", error_details::format_problem(problem)),
    };
    let submission = ConfigSubmission {
        document: &parsed.document,
        options: args.options,
        is_edit_of_exported_revision: false,
        takes_over: args.take_over,
    };
    submit_configuration(&client, output, submission, describe).await
}

/// A configuration to apply.
#[derive(Debug)]
pub struct ConfigSubmission<'a> {
    /// The whole new configuration.
    pub document: &'a domain::Document,
    /// The options for applying the configuration, such as `--dry-run`.
    pub options: ChangeOptions,
    /// True if this configuration is the user's edited export of revision `options.if_revision`.
    pub is_edit_of_exported_revision: bool,
    /// Whether VIPs are taken over from other machines.
    pub takes_over: bool,
}

/// Applies a configuration and prints the result. At a terminal, prompts first if the change would
/// disrupt clients. `describe` formats the problems and warnings that the node reports.
///
/// # Errors
/// The user declines, the node does not respond, or the cluster rejects the configuration.
pub async fn submit_configuration(
    client: &Client,
    output: &Output,
    ConfigSubmission { document, options, is_edit_of_exported_revision: is_edit, takes_over }: ConfigSubmission<'_>,
    describe: impl Fn(&Problem) -> String,
) -> Result<(), CliError> {
    let mut adapted = document.clone();
    super::former_defaults::adapt_to_node(client, output, &mut adapted.groups, &mut adapted.services).await?;
    let document = &adapted;
    version_compatibility::ensure_document_supported(client, document).await?;
    if options.verify {
        version_compatibility::ensure_verify_supported(client).await?;
    }
    if takes_over {
        version_compatibility::ensure_cutover_supported(client).await?;
    }
    let mut request = ApplyRequest {
        take_over: takes_over,
        verify: options.verify,
        client_format: komainu_proto::CLIENT_FORMAT,
        document: Some(Document::from(document)),
        dry_run: options.dry_run,
        if_revision: options.if_revision,
        confirm_within_ms: options.confirm_within.map(|d| u64::try_from(d.as_millis()).unwrap_or(u64::MAX)),
    };
    let send = async |request: ApplyRequest| -> Result<ChangeResponse, CliError> {
        let status = match client.apply(request).await? {
            Ok(response) => return Ok(response),
            Err(status) => status,
        };
        if options.dry_run {
            print_rejected_differences(output, &status);
        }
        let problems = error_details::error_details_from_grpc_status(&status);
        if !problems.is_empty() {
            return Err(CliError::Failed(problems.iter().map(&describe).collect()));
        }
        if is_edit && status.code() == Code::FailedPrecondition {
            let active = fetch_config_export(client, None).await?.revision;
            if Some(active) != options.if_revision {
                return Err(CliError::new(format!(
                    "the configuration was changed concurrently, so this edit was not applied; \
                     see `komainu history {active}`, and run the command again"
                )));
            }
        }
        Err(status.into())
    };
    let mut already_printed = Vec::new();
    // Skip the prompt with `--confirm-within`, because an unconfirmed change is rolled back
    // automatically. The administrator must still see whose VIPs are taken over.
    if confirm::should_prompt(options.yes)
        && !options.dry_run
        && (options.confirm_within.is_none() || takes_over)
    {
        let effect = send(ApplyRequest { dry_run: true, ..request.clone() }).await?;
        if effect.costs_clients {
            already_printed = effect.warnings.iter().map(&describe).collect();
            confirm::prompt_if_warnings(output, &already_printed)?;
            // Reject the change if the configuration was modified while the prompt was open.
            request.if_revision.get_or_insert(effect.revision);
        }
    }
    let change = send(request).await?;
    for warning in change.warnings.iter().map(&describe).filter(|warning| !already_printed.contains(warning))
    {
        output.print_progress(&format!("warning: {warning}"));
    }
    if options.verify && change.applied {
        return super::verify::report_outcome(client, output, change).await;
    }
    if takes_over && change.applied {
        return super::verify::report_cutover(client, output, change).await;
    }
    print_summary_and_visits(client, output, change, options.dry_run).await
}

/// Prints the differences that a rejected dry run has found. The rejection decides the exit status, even if nobody
/// reads them.
fn print_rejected_differences(output: &Output, status: &Status) {
    let diff = error_details::differences_from_grpc_status(status);
    if diff.is_empty() {
        return;
    }
    let text: String = diff.iter().map(|line| format!("{line}\n")).collect();
    let response = ChangeResponse { diff, ..ChangeResponse::default() };
    let _ = output.print_json_or_text(&json::to_cli_json(&response), || {
        text + "dry run: the change would be rejected\n"
    });
}

/// Returns the number and the configuration of a revision, by default the active one.
///
/// # Errors
/// The revision does not exist, the node does not respond, or this version cannot decode the
/// configuration.
pub async fn fetch_config_revision(
    client: &Client,
    revision: Option<u64>,
) -> Result<(u64, domain::Document), CliError> {
    let exported = fetch_config_export(client, revision).await?;
    Ok((exported.revision, decode_config(&exported.document.unwrap_or_default())?))
}

/// Converts a configuration that a node has sent.
///
/// # Errors
/// Only a later release can decode the configuration.
pub fn decode_config(document: &Document) -> Result<domain::Document, CliError> {
    domain::Document::try_from(document).map_err(|error| {
        CliError::new(format!(
            "failed to decode the node's configuration: {error}; upgrade komainu on this machine"
        ))
    })
}

/// Like [`fetch_config_revision`], but returns `None` for a configuration that only a later release can
/// decode.
///
/// # Errors
/// The revision does not exist, or the node does not respond.
pub async fn fetch_config_if_decodable(
    client: &Client,
    revision: Option<u64>,
) -> Result<Option<domain::Document>, CliError> {
    let exported = fetch_config_export(client, revision).await?;
    Ok(domain::Document::try_from(&exported.document.unwrap_or_default()).ok())
}

/// Exports a revision, by default the active one.
///
/// # Errors
/// The revision does not exist, or the node does not respond.
pub async fn fetch_config_export(client: &Client, revision: Option<u64>) -> Result<ExportResponse, CliError> {
    let mut admin = client.admin_grpc_client.clone();
    client.await_response_with_timeout(admin.export(ExportRequest { revision })).await
}

/// Prints the warnings about an accepted change.
pub fn print_warnings(output: &Output, warnings: &[Problem]) {
    for warning in warnings {
        output.print_progress(&format!("warning: {}", error_details::format_problem(warning)));
    }
}

/// Confirms a change that was applied with `--confirm-within`.
///
/// # Errors
/// No revision, or a different revision, is waiting for confirmation.
pub async fn confirm_pending_change(
    client: &mut Client,
    output: &Output,
    revision: Option<u64>,
) -> Result<(), CliError> {
    let mut admin = client.admin_grpc_client.clone();
    let change = client.await_response_with_timeout(admin.confirm(ConfirmRequest { revision })).await?;
    let revision = change.revision;
    print_warnings(output, &change.warnings);
    output.print_json_or_text(&json::to_cli_json(&change), || format!("revision {revision} is confirmed\n"))
}

/// Rolls back a change that was applied with `--confirm-within`.
///
/// # Errors
/// No revision, or a different revision, is waiting for confirmation.
pub async fn rollback(client: &mut Client, output: &Output, revision: Option<u64>) -> Result<(), CliError> {
    let mut admin = client.admin_grpc_client.clone();
    let change = client.await_response_with_timeout(admin.rollback(RollbackRequest { revision })).await?;
    print_change_result(output, change, false)
}

/// Prints a configuration as TOML or JSON. Without `--states`, drained and disabled states appear
/// only as comments. The reason is that users usually apply the exported file after the maintenance
/// has ended.
///
/// # Errors
/// The revision does not exist.
pub async fn export(
    client: &mut Client,
    output: &Output,
    revision: Option<u64>,
    states: bool,
    no_defaults: bool,
) -> Result<(), CliError> {
    let (revision, document) = fetch_config_revision(client, revision).await?;
    let mut left_out = export_notes::omitted_services(&document);
    left_out.extend(version_compatibility::describe_omitted_settings(client).await?);
    for note in &left_out {
        output.print_progress(&format!("warning: {note}"));
    }
    let value = serde_json::json!({ "revision": revision, "document": document, "left_out": left_out });
    output.print_json_or_text(&value, || {
        let toml = match (no_defaults, states) {
            (false, false) => document::to_editable_toml(&document),
            (false, true) => document::to_toml(&document),
            (true, false) => edit::to_compact_toml(&document),
            (true, true) => edit::to_compact_toml_with_admin_states(&document),
        };
        format!("# revision {revision}\n{}{toml}", export_notes::as_comments(&left_out))
    })
}

/// Applies the configuration of an earlier revision as a new revision.
///
/// # Errors
/// The revision does not exist, or the cluster now rejects its configuration.
pub async fn restore(
    client: &mut Client,
    output: &Output,
    mut request: RestoreRequest,
    yes: bool,
) -> Result<(), CliError> {
    let mut admin = client.admin_grpc_client.clone();
    if confirm::should_prompt(yes) && !request.dry_run {
        let effect = client
            .await_response_with_timeout(admin.restore(RestoreRequest { dry_run: true, ..request }))
            .await?;
        if effect.costs_clients {
            confirm::prompt_if_warnings(
                output,
                &effect.warnings.iter().map(error_details::format_problem).collect::<Vec<_>>(),
            )?;
            request.if_revision.get_or_insert(effect.revision);
        }
    }
    let dry_run = request.dry_run;
    let call = async {
        admin.restore(request).await.inspect_err(|status| print_rejected_differences(output, status))
    };
    print_change_and_visits(client, output, client.await_response_with_timeout(call).await?, dry_run).await
}

/// Prints the warnings and the result of a change.
///
/// # Errors
/// Writing to standard output fails.
pub fn print_change_result(output: &Output, change: ChangeResponse, dry_run: bool) -> Result<(), CliError> {
    print_warnings(output, &change.warnings);
    print_change_summary(output, change, dry_run)
}

/// Like [`print_change_result`], for a change that makes a revision. It also reports the visits of the changed sites.
///
/// # Errors
/// Writing to standard output fails.
pub async fn print_change_and_visits(
    client: &Client,
    output: &Output,
    change: ChangeResponse,
    dry_run: bool,
) -> Result<(), CliError> {
    print_warnings(output, &change.warnings);
    print_summary_and_visits(client, output, change, dry_run).await
}

async fn print_summary_and_visits(
    client: &Client,
    output: &Output,
    change: ChangeResponse,
    dry_run: bool,
) -> Result<(), CliError> {
    let new_revision = change.applied.then_some(change.revision);
    print_change_summary(output, change, dry_run)?;
    if let Some(revision) = new_revision {
        super::visit::report_visits_of_revision(client, output, revision).await;
    }
    Ok(())
}

fn print_change_summary(output: &Output, change: ChangeResponse, dry_run: bool) -> Result<(), CliError> {
    if output.is_json() {
        return output.print_json(&json::to_cli_json(&change), false);
    }
    let mut text = String::new();
    for line in &change.diff {
        text.push_str(line);
        text.push('\n');
    }
    let revision = change.revision;
    text.push_str(&match (change.applied, change.confirm_within_ms) {
        (true, Some(within)) => format!(
            "revision {revision} is active; it will be rolled back unless you run `komainu confirm` within {}\n",
            time::format_duration(within)
        ),
        (true, None) => format!("revision {revision} is active\n"),
        (false, _) if dry_run && !change.diff.is_empty() => {
            format!("dry run: revision {revision} stays active\n")
        }
        (false, _) => format!("nothing to change: revision {revision} stays active\n"),
    });
    output.print_text(&text)
}

/// Reads a file, or standard input for `-`. Returns its name for messages and its content.
///
/// # Errors
/// The file cannot be read.
pub fn read_file_or_stdin(file: &std::path::Path) -> Result<(String, String), CliError> {
    if file.as_os_str() == "-" {
        let text = files::read_text_with_size_limit(std::io::stdin().lock())
            .map_err(|error| komainu_config::ConfigError::unreadable_file("stdin", &error))?;
        return Ok(("stdin".to_owned(), text));
    }
    let name = file.display().to_string();
    let text = files::read_text(file)
        .map_err(|error| komainu_config::ConfigError::unreadable_file(&name, &error))?;
    Ok((name, text))
}
