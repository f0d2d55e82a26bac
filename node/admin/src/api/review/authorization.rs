//! The first step of a change: finds the configuration that would result, and checks that the
//! caller's role allows it.
//!
//! The rules compare two configurations, so they hold for every kind of change.

use std::collections::BTreeMap;
use std::sync::Arc;

use komainu_proto::diagnostics::FieldWarning;
use komainu_proto::domain::{Document, UserRole};
use komainu_proto::error_details::truncate_text;
use komainu_state::{Change, Command, Rejection, State};
use tonic::Status;

use super::{dns_names, exposure, mixed_releases, placement};
use crate::api::context::Context;
use crate::api::{errors, roles};
use crate::identity::Caller;

/// A change that has passed [`authorize`].
pub(super) struct AuthorizedChange {
    /// The change, with its DNS names resolved.
    pub(super) change: Change,
    /// The state that the change was compared with.
    pub(super) state: Arc<State>,
    /// The resulting full configuration, or `None` if the change does not concern the configuration.
    pub(super) document: Option<Document>,
    /// The warning that the change has got the defaults of an earlier release.
    pub(super) defaults_warning: Option<FieldWarning>,
}

/// Resolves the DNS names in a change, and checks that the caller may make it. A viewer may preview
/// any change, because the preview of a viewer contacts no other host.
///
/// # Errors
/// Returns `PERMISSION_DENIED` if an operator's change needs an admin.
pub(super) async fn authorize(
    context: &Context,
    mut change: Change,
    caller: &Caller,
) -> Result<AuthorizedChange, Status> {
    change.check_names_and_sizes().map_err(errors::status_from_rejected_change)?;
    let defaults_warning = mixed_releases::adapt_change(context, &mut change);
    dns_names::resolve_backends(context, &mut change, caller).await.map_err(errors::invalid_config)?;
    let state = context.replicated_state();
    if context.all_members_read_current_defaults() {
        placement::adapt_change(&state, &mut change);
    }
    let document = match config_after_change(&state, &change) {
        Ok(document) => document,
        // The change may refer to something that was just created through another node, so the
        // leader decides. The change of an operator must not reach the leader unchecked.
        Err(rejection) if caller.role == UserRole::Admin && !matches!(rejection, Rejection::Invalid(_)) => {
            None
        }
        Err(rejection) => return Err(errors::status_from_rejected_change(rejection)),
    };
    if let Some(after) = document.as_ref().filter(|_| caller.role == UserRole::Operator) {
        let before = match (&change, &state.pending) {
            (Change::Confirm { .. }, Some(pending)) => {
                state.add_managed_services(&pending.previous).map_err(errors::invalid_config)?
            }
            _ => state.full_document(),
        };
        authorize_operator(context, &state, &before, after, caller).await?;
        let precondition = |requested| revision_precondition(context, &state, &before, requested);
        match &mut change {
            Change::Apply { if_revision, .. } => *if_revision = precondition(*if_revision)?,
            Change::Restore { revision } => {
                if let (if_revision @ Some(_), Some(older)) = (precondition(None)?, state.revision(*revision))
                {
                    let document = older.document.clone();
                    change = Change::Apply { document, if_revision, confirm_within_ms: None };
                }
            }
            _ => {}
        }
    }
    Ok(AuthorizedChange { change, state, document, defaults_warning })
}

/// Checks that replacing the full configuration `before` with `after` needs no admin.
///
/// # Errors
/// Returns `PERMISSION_DENIED` if it does, unless the caller is one.
pub(super) async fn authorize_operator(
    context: &Context,
    state: &State,
    before: &Document,
    after: &Document,
    caller: &Caller,
) -> Result<(), Status> {
    if let Some(service) = service_with_changed_custom_rules(before, after) {
        let service = truncate_text(service);
        let reason =
            format!("the change affects the custom HAProxy rules (`http.haproxy`) of service \"{service}\"");
        roles::require_admin(caller, &reason)?;
    }
    match exposure::reason_to_require_admin(context, state, before, after).await {
        Some(reason) => roles::require_admin(caller, &reason),
        None => Ok(()),
    }
}

/// Returns the full configuration that would result from `change`. The state machine itself makes the
/// small edits, on a copy of the state.
fn config_after_change(state: &State, change: &Change) -> Result<Option<Document>, Rejection> {
    match change {
        Change::Apply { document, .. }
        | Change::ApplyAndVerify { document, .. }
        | Change::ApplyAndTakeOver { document, .. } => {
            state.full_document_after_apply(document).map(Some).map_err(Rejection::Invalid)
        }
        Change::ManagedServices(change) => state.full_document_after(change).map(Some),
        Change::Confirm { .. }
        | Change::Rollback { .. }
        | Change::Restore { .. }
        | Change::ServiceAdd { .. }
        | Change::ServiceRemove { .. }
        | Change::BackendAdd { .. }
        | Change::BackendRemove { .. }
        | Change::BackendWeight { .. } => {
            let mut after = state.clone();
            after.apply(state.index + 1, &Command::from_leader(0, change.clone()))?;
            Ok(Some(after.full_document()))
        }
        // No wildcard, so that a new kind of change cannot skip the exposure check unnoticed.
        Change::BackendAdmin { .. }
        | Change::MachineAdmin { .. }
        | Change::GuardedDrain { .. }
        | Change::EnableAndVerify { .. }
        | Change::BackendVerdict { .. }
        | Change::ServiceMaintenance { .. }
        | Change::AddressList(_)
        | Change::ClientBlock { .. }
        | Change::ClientUnblock { .. }
        | Change::MaintenanceExpired { .. }
        | Change::CutoverProgress { .. }
        | Change::ClientBlockExpired { .. }
        | Change::Switchover { .. }
        | Change::CertificatePut { .. }
        | Change::CertificatePutAndVerify { .. }
        | Change::CertificateRemove { .. }
        | Change::SigningRequestAdd { .. }
        | Change::SigningRequestComplete { .. }
        | Change::SigningRequestCancel { .. }
        | Change::AcmeAccount { .. }
        | Change::DnsProvider(_)
        | Change::CertificateOrder { .. }
        | Change::ServerMoved { .. }
        | Change::PoolResolved { .. }
        | Change::OrderProgress { .. }
        | Change::AutomaticOrders { .. }
        | Change::Proxy { .. }
        | Change::BackendExclusion { .. }
        | Change::DrainExpired { .. }
        | Change::PoolDrainExpired { .. }
        | Change::Health { .. }
        | Change::Assign { .. }
        | Change::Release { .. }
        | Change::SlowStart { .. }
        | Change::Settle { .. }
        | Change::Free { .. }
        | Change::SetAside { .. }
        | Change::Merge { .. }
        | Change::ConflictRestore { .. }
        | Change::HistoryDiscard { .. }
        | Change::ConflictDiscard { .. }
        | Change::UserAdd { .. }
        | Change::UserSet { .. }
        | Change::UserRemove { .. }
        | Change::UserTotp { .. }
        | Change::UserEnrol { .. }
        | Change::LoginPut { .. }
        | Change::LoginRemove { .. }
        | Change::AdminCertificateRevoke { .. }
        | Change::AlertPut { .. }
        | Change::AlertRemove { .. }
        | Change::AlertReported { .. }
        | Change::AlertTrouble { .. }
        | Change::NodeJoin { .. }
        | Change::NodeLeave { .. }
        | Change::NodeDrain { .. }
        | Change::MemberPut { .. }
        | Change::MemberRemove { .. } => Ok(None),
    }
}

/// Returns the condition (`if_revision`) under which an operator replaces the whole configuration.
///
/// While settings exist that only an admin may change, the change is conditional on the revision
/// that it was compared with. Otherwise it could undo a change that an admin makes in the meantime.
fn revision_precondition(
    context: &Context,
    state: &State,
    active: &Document,
    requested: Option<u64>,
) -> Result<Option<u64>, Status> {
    match requested {
        Some(expected) if expected > state.revision => {
            Err(errors::status_from_rejected_change(Rejection::Revision { expected, actual: state.revision }))
        }
        Some(_) => Ok(requested),
        None => {
            let is_needed =
                !custom_rules(active).is_empty() || exposure::may_reach_nodes(context, state, active);
            Ok(is_needed.then_some(state.revision))
        }
    }
}

fn service_with_changed_custom_rules<'d>(before: &'d Document, after: &'d Document) -> Option<&'d str> {
    let (before, after) = (custom_rules(before), custom_rules(after));
    before.keys().chain(after.keys()).copied().find(|name| before.get(name) != after.get(name))
}

/// Returns the custom HAProxy rules of each service that has any, by service name.
fn custom_rules(document: &Document) -> BTreeMap<&str, &[String]> {
    let rules =
        document.services.iter().filter_map(|s| Some((s.name.as_str(), s.http.as_ref()?.haproxy.as_slice())));
    rules.filter(|(_, lines)| !lines.is_empty()).collect()
}
