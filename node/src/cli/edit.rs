//! Small edits of the cluster configuration, such as `service set` and `service copy`.
//!
//! Each command exports the configuration, edits it, and applies it on condition that the revision
//! is still the exported one. It therefore never overwrites another administrator's change.

pub(super) mod backend_tls;

use komainu_admin::edit::{self, EditError};
use komainu_admin::name_hint::unknown_name_message;
use komainu_proto::admin::{ApplyRequest, ChangeResponse, Problem};
use komainu_proto::domain::{Document, Service};
use komainu_proto::error_details;

use super::args::{BackendName, ChangeOptions};
use super::connect::Client;
use super::document::{self, ConfigSubmission};
use super::output::Output;
use super::{CliError, acme_terms, version_compatibility};

impl From<EditError> for CliError {
    fn from(error: EditError) -> Self {
        CliError::Failed(error.messages)
    }
}

/// Returns the service `name` of a configuration, or an error that suggests a similar name.
pub(super) fn find_service<'d>(document: &'d mut Document, name: &str) -> Result<&'d mut Service, CliError> {
    let Some(index) = document.services.iter().position(|service| service.name == name) else {
        let known = document.services.iter().map(|service| service.name.as_str());
        return Err(CliError::new(unknown_name_message("service", name, known)));
    };
    Ok(&mut document.services[index])
}

/// A change of one backend.
#[derive(Clone, Copy, Debug)]
pub enum BackendEdit {
    /// Removes the backend.
    Remove,
    /// Sets its weight.
    Weight(u32),
}

/// Changes a backend as a revision that the cluster verifies.
///
/// # Errors
/// The service or backend does not exist, or the change is rejected or rolled back.
pub async fn verify_backend_edit(
    client: &Client,
    output: &Output,
    name: &BackendName,
    edit: BackendEdit,
) -> Result<(), CliError> {
    let options = ChangeOptions { verify: true, yes: true, ..ChangeOptions::default() };
    edit_and_apply(client, output, Some(&name.service), options, |current| {
        let mut document = current.clone();
        let service = find_service(&mut document, &name.service)?;
        match (edit, service.backends.iter().position(|backend| backend.name == name.backend)) {
            (BackendEdit::Remove, Some(at)) => _ = service.backends.remove(at),
            (BackendEdit::Weight(weight), Some(at)) => service.backends[at].weight = weight,
            (_, None) => {
                let known = service.backends.iter().map(|backend| backend.name.as_str());
                return Err(CliError::new(unknown_name_message("backend", &name.backend, known)));
            }
        }
        Ok(document)
    })
    .await
}

/// Applies what `edit` makes of the active configuration. `service` is the service that it changes, if any.
pub(super) async fn edit_and_apply(
    client: &Client,
    output: &Output,
    service: Option<&str>,
    options: ChangeOptions,
    edit: impl FnOnce(&Document) -> Result<Document, CliError>,
) -> Result<(), CliError> {
    let (revision, current) =
        fetch_for_edit(client, &Vec::from_iter(service.map(str::to_owned)), options.if_revision).await?;
    let edited = edit(&current)?;
    submit_edit(client, output, (revision, &current), &edited, options).await
}

/// Returns the active revision and its configuration.
///
/// # Errors
/// One of `services` belongs to a manager, or the revision differs from `if_revision`.
pub(super) async fn fetch_for_edit(
    client: &Client,
    services: &[String],
    if_revision: Option<u64>,
) -> Result<(u64, Document), CliError> {
    let exported = document::fetch_config_export(client, None).await?;
    if let Some(error) = services.iter().find_map(|service| edit::managed_service_error(&exported, service)) {
        return Err(CliError::new(error));
    }
    let revision = exported.revision;
    let current = document::decode_config(&exported.document.unwrap_or_default())?;
    if let Some(expected) = if_revision.filter(|expected| *expected != revision) {
        return Err(CliError::new(format!(
            "--if-revision {expected}: the active revision is {revision}, so nothing was changed; \
             see `komainu history`"
        )));
    }
    Ok((revision, current))
}

/// Applies `edited`, unless `revision` is no longer active.
pub(super) async fn submit_edit(
    client: &Client,
    output: &Output,
    (revision, current): (u64, &Document),
    edited: &Document,
    options: ChangeOptions,
) -> Result<(), CliError> {
    let needs_account = !options.dry_run && acme_terms::is_used(edited) && !acme_terms::is_used(current);
    acme_terms::ensure_account(client, output, needs_account, options.agree_terms).await?;
    let submission = ConfigSubmission {
        takes_over: false,
        document: edited,
        options: ChangeOptions { if_revision: Some(revision), ..options },
        is_edit_of_exported_revision: true,
    };
    document::submit_configuration(client, output, submission, format_validation_problem).await
}

/// Returns what applying a configuration would do.
pub(super) async fn dry_run(client: &Client, config: &Document) -> Result<ChangeResponse, CliError> {
    version_compatibility::ensure_document_supported(client, config).await?;
    let request = ApplyRequest {
        document: Some(config.into()),
        dry_run: true,
        client_format: komainu_proto::CLIENT_FORMAT,
        ..ApplyRequest::default()
    };
    Ok(client.apply(request).await??)
}

/// Formats a validation error and removes the array indexes from its field path. For example,
/// `service[3] "web".port` becomes `service "web".port`. The indexes mean nothing to a user who did
/// not supply a file.
pub(super) fn format_validation_problem(problem: &Problem) -> String {
    let mut field = String::new();
    let mut rest = problem.field.as_str();
    while let Some((before, after)) = rest.split_once("] \"") {
        field.push_str(before.rsplit_once('[').map_or(before, |(table, _)| table));
        field.push_str(" \"");
        rest = after;
    }
    field.push_str(rest);
    error_details::format_problem(&Problem { field, ..problem.clone() })
}
