//! Handles routine actions, such as draining a backend. `GET /act` shows a preview of an action,
//! and `POST /act` performs it.

use std::sync::Arc;
use std::time::Duration;

use askama::Template;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Redirect, Response};
use komainu_proto::admin::{
    AddressListChangeRequest, AddressListDeleteRequest, AlertRemoveRequest, ApplyRequest, BackendAddRequest,
    BackendRemoveRequest, BackendSetAdminRequest, BackendSetWeightRequest, CertificateOrderRequest,
    CertificateRemoveRequest, ClientRequest, ConfirmRequest, ConflictDiscardRequest, ConflictRestoreRequest,
    NodeDrainRequest, RestoreRequest, RollbackRequest, SwitchoverRequest, UserRemoveRequest, UserSetRequest,
};
use komainu_proto::domain::{self, AdminState, UserRole};
use tonic::Status;

use crate::action::{Action, backend_message, typed_backend};
use crate::api::call;
use crate::auto_refresh::text_checksum;
use crate::confirm::ConfirmTimeout;
use crate::console_state::ConsoleState;
use crate::effect::ActionEffect;
use crate::form::FormFields;
use crate::page::{self, ErrorPage, LoggedInUser, PageLayout};
use crate::posted_form::PostedForm;

/// How long a switchover request waits for the new owner before it reports that the switchover is
/// still in progress.
const SWITCHOVER_WAIT_TIMEOUT: Duration = Duration::from_secs(8);
/// The interval at which a switchover request checks for the new owner.
const SWITCHOVER_POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Template)]
#[template(path = "act.html")]
struct ActionPreviewPage {
    layout: PageLayout,
    effect: ActionEffect,
    /// The form fields from the preview request. The preview page submits them again to perform the
    /// action.
    fields: Vec<(String, String)>,
    /// The version of the data that the preview is based on. See [`version_of_previewed_data`].
    revision: String,
    back_url: String,
    /// The errors to show, such as a conflict with another user's change.
    errors: Vec<String>,
    /// The role that the action needs, if the user does not have it.
    missing_role: Option<UserRole>,
    /// The selected time, if the action can be watched and rolled back.
    confirm_timeout: Option<ConfirmTimeout>,
}

pub(super) async fn preview_action(
    State(site): State<Arc<ConsoleState>>,
    visitor: LoggedInUser,
    fields: FormFields,
) -> Result<Response, ErrorPage> {
    let act = Action::from_form(&fields)?;
    // A cached revision would make the action fail as a concurrent change.
    site.api.invalidate_status().await;
    render_preview(&site, &visitor, &fields, &act, Vec::new()).await
}

pub(super) async fn perform_action(
    State(site): State<Arc<ConsoleState>>,
    posted: PostedForm,
) -> Result<Response, ErrorPage> {
    let PostedForm { user: visitor, fields, .. } = posted;
    let act = Action::from_form(&fields)?;
    site.api.invalidate_status().await;
    // Perform the action only if the preview that the user saw is still accurate.
    if let Some(now) = version_of_previewed_data(&site, &act).await?
        && fields.get("revision") != now
    {
        let errors = "Another user changed the configuration after you opened this page. The preview below is up to date.";
        let page = render_preview(&site, &visitor, &fields, &act, vec![errors.to_owned()]).await?;
        return Ok((StatusCode::CONFLICT, page).into_response());
    }
    let within_ms = ConfirmTimeout::from_form(&fields).as_millis().filter(|_| fields.has("within"));
    let done = match (act.clone(), within_ms) {
        (Action::AddBackend { service, backend, target, weight }, Some(within_ms)) => {
            let backend = typed_backend(&site.api.replicated_state(), (&service, &backend), &target, weight)?;
            add_backend_on_trial(&site, &visitor, (&service, backend), within_ms).await.map(|()| None)
        }
        _ => act.perform(&site, &visitor).await.map(Some),
    };
    site.api.invalidate_status().await;
    match done {
        Ok(None) => Ok(Redirect::to("/confirm").into_response()),
        Ok(Some(notice)) => {
            site.sessions.set_flash_message(&visitor.session_token, notice);
            Ok(Redirect::to(&act.result_page_url()).into_response())
        }
        Err(status) => {
            let errors = page::error_lines_from_status(&status);
            // If the preview can no longer be shown, show the error alone.
            match render_preview(&site, &visitor, &fields, &act, errors).await {
                Ok(page) => Ok((StatusCode::CONFLICT, page).into_response()),
                Err(_) => Err(ErrorPage(status)),
            }
        }
    }
}

/// Returns the version of the data that an action's preview depends on: the configuration revision,
/// or a checksum of the certificate or alert receiver.
async fn version_of_previewed_data(site: &ConsoleState, act: &Action) -> Result<Option<String>, Status> {
    let state = site.api.replicated_state();
    Ok(match act {
        act if act.changes_configuration() => {
            let status = site.api.status().await?;
            Some(status.cluster.as_ref().map_or(0, |cluster| cluster.revision).to_string())
        }
        Action::InstallCertificate { certificate, .. }
        | Action::OrderCertificate { certificate, .. }
        | Action::RemoveCertificate { certificate } => {
            let kept = state.certificates.iter().find(|c| c.name == *certificate);
            Some(text_checksum(kept.map_or("", |kept| &kept.sealed)))
        }
        Action::RemoveAlertReceiver { receiver } => {
            let kept = state.receivers().iter().find(|r| r.name == *receiver);
            Some(text_checksum(kept.map_or("", |kept| &kept.sealed)))
        }
        // A restore exchanges the two states, so a form that is sent twice must fail the second time.
        Action::RestoreConflict { id } | Action::DiscardConflict { id } => {
            let kept_since = state.conflicts.iter().find(|c| c.id == *id).map_or(0, |c| c.wall_ms);
            Some(format!("{}-{kept_since}", state.revision))
        }
        _ => None,
    })
}

async fn render_preview(
    site: &ConsoleState,
    visitor: &LoggedInUser,
    fields: &FormFields,
    act: &Action,
    errors: Vec<String>,
) -> Result<Response, ErrorPage> {
    let status = site.api.status().await?;
    let revision = version_of_previewed_data(site, act).await?.unwrap_or_default();
    let effect = ActionEffect::for_action(site, visitor, act, &status).await?;
    let layout = site.page_layout(visitor, "act").await;
    let missing_role = Some(act.required_role()).filter(|role| visitor.role < *role);
    let confirm_timeout = matches!(act, Action::AddBackend { .. }).then(|| ConfirmTimeout::from_form(fields));
    let mut fields: Vec<(String, String)> = fields.0.clone().into_iter().collect();
    fields.retain(|(name, _)| !["csrf", "revision", "within"].contains(&name.as_str()));
    fields.sort_unstable();
    Ok(page::render_html_response(&ActionPreviewPage {
        layout,
        effect,
        fields,
        revision,
        back_url: act.result_page_url(),
        errors,
        missing_role,
        confirm_timeout,
    }))
}

/// Adds a backend as a change that waits for confirmation, so that it gets a verdict.
async fn add_backend_on_trial(
    site: &ConsoleState,
    visitor: &LoggedInUser,
    (service, backend): (&str, domain::Backend),
    within_ms: u64,
) -> Result<(), Status> {
    let state = site.api.replicated_state();
    let mut document = state.document();
    let pool = document.services.iter_mut().find(|known| known.name == service);
    pool.ok_or_else(|| Status::not_found("The service no longer exists."))?.backends.push(backend);
    let request = ApplyRequest {
        document: Some((&document).into()),
        if_revision: Some(state.revision),
        confirm_within_ms: Some(within_ms),
        ..ApplyRequest::default()
    };
    call!(site, visitor, apply, request).await.map(drop)
}

impl Action {
    /// Performs the action and returns the success message.
    async fn perform(&self, site: &ConsoleState, visitor: &LoggedInUser) -> Result<String, Status> {
        let change = match self.clone() {
            Action::SetBackendState { service, backend, admin, drain_timeout: deadline } => {
                let text = format!("{service}/{backend} is {admin}.");
                let request =
                    BackendSetAdminRequest { service, backend, ..build_admin_state_request(admin, deadline) };
                call!(site, visitor, backend_set_admin, request).await?;
                return Ok(text);
            }
            Action::SetMachineState { address, admin, drain_timeout: deadline } => {
                let text = format!("The backend at {address} is {admin} in all its services.");
                let address = Some(address.to_string());
                let request =
                    BackendSetAdminRequest { address, ..build_admin_state_request(admin, deadline) };
                call!(site, visitor, backend_set_admin, request).await?;
                return Ok(text);
            }
            Action::GuardedDrain(request) => {
                call!(site, visitor, backend_drain, request).await?;
                return Ok("The drain has begun, and enough backends remain.".to_owned());
            }
            Action::EnableAndVerify(request) => {
                let started = call!(site, visitor, backend_enable, request).await?;
                let mut text = if started.id == 0 {
                    started.evidence.join(" ")
                } else {
                    "The verification has begun.".to_owned()
                };
                if !started.skipped.is_empty() {
                    text +=
                        &format!(" Someone else has taken {} out of service.", started.skipped.join(", "));
                }
                return Ok(text);
            }
            Action::SetMaintenance(request) => {
                let state = if request.maintenance { "in maintenance" } else { "enabled" };
                let text = format!("{} is {state}.", request.service);
                call!(site, visitor, service_set_maintenance, request).await?;
                return Ok(text);
            }
            Action::BlockClient(request) => {
                let text = format!("{} is blocked on all services.", request.address);
                call!(site, visitor, client_block, request).await?;
                return Ok(text);
            }
            Action::UnblockClient { address } => {
                let text = format!("The block of {address} has ended.");
                call!(site, visitor, client_unblock, ClientRequest { address }).await?;
                return Ok(text);
            }
            Action::ResetClient { address } => {
                let response = call!(site, visitor, client_reset, ClientRequest { address }).await?;
                let services = komainu_view::render::format_count(response.entries.len() as u64, "service");
                return Ok(format!("The client starts afresh in {services}. {}", response.notes.join(" ")));
            }
            Action::LoadAddressList { list, upload_id } => {
                // The preview has shown every objection, and the request names the contents that it replaces.
                let previewed = site.uploaded_list(visitor, &list, &upload_id)?;
                let request = AddressListChangeRequest { dry_run: false, force: true, ..previewed };
                let change = call!(site, visitor, address_list_load, request).await?;
                site.list_uploads.remove(&upload_id);
                let result = if change.changed { "saved" } else { "unchanged" };
                return Ok(format!("The address list {list} is {result}."));
            }
            Action::RemoveAddressList { list } => {
                let text = format!("The address list {list} is removed.");
                let request = AddressListDeleteRequest { name: list, dry_run: false };
                call!(site, visitor, address_list_delete, request).await?;
                return Ok(text);
            }
            Action::SetWeight { service, backend, weight } => {
                let request = BackendSetWeightRequest { service, backend, weight };
                call!(site, visitor, backend_set_weight, request).await?
            }
            Action::AddBackend { service, backend, target, weight } => {
                let backend =
                    typed_backend(&site.api.replicated_state(), (&service, &backend), &target, weight)?;
                let request = BackendAddRequest { service, backend: backend_message(backend) };
                call!(site, visitor, backend_add, request).await?
            }
            Action::RemoveBackend { service, backend } => {
                call!(site, visitor, backend_remove, BackendRemoveRequest { service, backend }).await?
            }
            Action::Switchover { group } => return perform_switchover(site, visitor, group).await,
            Action::SetNodeDrained { node, drained } => {
                let text = format!("{node} is {}.", if drained { "drained" } else { "enabled" });
                call!(site, visitor, node_drain, NodeDrainRequest { node, drained }).await?;
                return Ok(text);
            }
            Action::RestoreRevision { revision } => {
                let request = RestoreRequest { revision, if_revision: None, dry_run: false };
                call!(site, visitor, restore, request).await?
            }
            Action::ConfirmChange { revision } => {
                let change =
                    call!(site, visitor, confirm, ConfirmRequest { revision: Some(revision) }).await?;
                let warnings = change.warnings.iter().map(komainu_proto::error_details::format_problem);
                let warnings: String = warnings.map(|warning| format!(" Warning: {warning}.")).collect();
                return Ok(format!("Revision {revision} is confirmed.{warnings}"));
            }
            Action::Rollback { revision } => {
                call!(site, visitor, rollback, RollbackRequest { revision: Some(revision) }).await?;
                return Ok(format!(
                    "Revision {revision} was rolled back. The previous configuration is active again."
                ));
            }
            Action::SetUserRole { user, role } => {
                let text = format!("{user} now has the role {role}.");
                let request = UserSetRequest { name: user, role: Some(role.to_wire()), password: None };
                call!(site, visitor, user_set, request).await?;
                return Ok(text);
            }
            Action::RemoveUser { user } => {
                let text = format!("{user} is removed.");
                call!(site, visitor, user_remove, UserRemoveRequest { name: user }).await?;
                return Ok(text);
            }
            Action::InstallCertificate { certificate, upload_id: upload } => {
                let request = site.certificate_install_request(visitor, &certificate, &upload)?;
                call!(site, visitor, certificate_add, request).await?;
                site.certificate_uploads.remove(&upload);
                return Ok(format!("The certificate {certificate} is installed."));
            }
            Action::OrderCertificate { certificate, hosts, use_dns_challenge: dns } => {
                let request = CertificateOrderRequest {
                    name: certificate.clone(),
                    hosts,
                    dns,
                    ..CertificateOrderRequest::default()
                };
                return Ok(match call!(site, visitor, certificate_order, request).await?.applied {
                    true => {
                        format!(
                            "The certificate {certificate} was requested from the CA. Reload this page to \
                             see whether it has been issued."
                        )
                    }
                    false => format!("The certificate {certificate} is already being ordered."),
                });
            }
            Action::RemoveCertificate { certificate } => {
                let text = format!("The certificate {certificate} is removed.");
                let request = CertificateRemoveRequest { name: certificate };
                call!(site, visitor, certificate_remove, request).await?;
                return Ok(text);
            }
            Action::RestoreConflict { id } => {
                call!(site, visitor, conflict_restore, ConflictRestoreRequest { id }).await?;
                return Ok(format!("The state of conflict {id} is active."));
            }
            Action::DiscardConflict { id } => {
                call!(site, visitor, conflict_discard, ConflictDiscardRequest { id }).await?;
                return Ok(format!("The state of conflict {id} is deleted."));
            }
            Action::RemoveAlertReceiver { receiver } => {
                let text = format!("The receiver {receiver} is removed.");
                call!(site, visitor, alert_remove, AlertRemoveRequest { name: receiver }).await?;
                return Ok(text);
            }
        };
        Ok(match change.applied {
            true => format!("Revision {} is applied.", change.revision),
            false => "The configuration is unchanged.".to_owned(),
        })
    }
}

fn build_admin_state_request(admin: AdminState, deadline: Option<Duration>) -> BackendSetAdminRequest {
    let drain_deadline_ms = deadline.map(komainu_system::saturating_millis);
    BackendSetAdminRequest { admin: admin.to_wire(), drain_deadline_ms, ..BackendSetAdminRequest::default() }
}

/// Starts a switchover and waits for the group's new owner.
async fn perform_switchover(
    site: &ConsoleState,
    visitor: &LoggedInUser,
    group: String,
) -> Result<String, Status> {
    let started =
        call!(site, visitor, switchover, SwitchoverRequest { group: group.clone(), to: None }).await?;
    let until = tokio::time::Instant::now() + SWITCHOVER_WAIT_TIMEOUT;
    while tokio::time::Instant::now() < until {
        tokio::time::sleep(SWITCHOVER_POLL_INTERVAL).await;
        site.api.invalidate_status().await;
        let status = site.api.status().await?;
        let now = status.groups.iter().find(|g| g.name == group);
        if let Some(owner) = now.filter(|g| g.epoch > started.epoch).and_then(|g| g.owner.as_ref()) {
            return Ok(format!("{owner} now owns {group}."));
        }
    }
    Ok(format!("The switchover of {group} completes as soon as another node is eligible."))
}
