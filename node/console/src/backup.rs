//! The page that downloads an encrypted backup of the cluster, and replaces the secret in it.

use std::net::IpAddr;
use std::sync::Arc;

use askama::Template;
use axum::Extension;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use komainu_admin::backup::secrets::Secrets;
use komainu_admin::backup::{self, Backup};
use komainu_proto::admin::{NodeListRequest, SecretRotateRequest, SecretsExportRequest, StatusRequest};
use komainu_proto::domain::UserRole;
use komainu_state::time::unix_time_ms;
use tonic::Status;

use crate::api::call;
use crate::console_state::ConsoleState;
use crate::form::FormFields;
use crate::listen::PeerAddress;
use crate::login;
use crate::page::{self, LoggedInUser, PageLayout, format_time_to_minute};
use crate::posted_form::PostedForm;

#[derive(Template)]
#[template(path = "backup.html")]
struct BackupPage {
    layout: PageLayout,
    is_admin: bool,
    has_password: bool,
    errors: Vec<String>,
    /// The nodes on which the secret has just been replaced.
    rotated_nodes: Vec<String>,
}

pub(super) async fn show_page(State(site): State<Arc<ConsoleState>>, visitor: LoggedInUser) -> Response {
    render_page(&site, &visitor, Ok(Vec::new())).await
}

/// Creates a backup and returns it as a file download.
pub(super) async fn download(
    State(site): State<Arc<ConsoleState>>,
    Extension(PeerAddress(address)): Extension<PeerAddress>,
    posted: PostedForm,
) -> Response {
    let PostedForm { user: visitor, fields, .. } = posted;
    match create_backup(&site, &visitor, address, &fields).await {
        Ok(sealed) => {
            let day = format_time_to_minute(unix_time_ms())[..10].to_owned();
            // Node names contain no characters that need escaping in this header.
            let disposition = format!("attachment; filename=\"{}-{day}.backup\"", site.config.name);
            let kind = (header::CONTENT_TYPE, "application/octet-stream".to_owned());
            ([kind, (header::CONTENT_DISPOSITION, disposition)], sealed).into_response()
        }
        Err(status) => render_page(&site, &visitor, Err(status)).await,
    }
}

/// Replaces the cluster secret.
pub(super) async fn rotate_secret(State(site): State<Arc<ConsoleState>>, posted: PostedForm) -> Response {
    let request =
        SecretRotateRequest { skip_unreachable: false, replace_ca: posted.fields.has("replace_ca") };
    let rotated = call!(site, posted.user, secret_rotate, request).await;
    render_page(&site, &posted.user, rotated.map(|done| done.nodes)).await
}

async fn create_backup(
    site: &ConsoleState,
    visitor: &LoggedInUser,
    address: IpAddr,
    fields: &FormFields,
) -> Result<Vec<u8>, Status> {
    let typed = |field: &str| fields.get_untrimmed(field).to_owned();
    let passphrase = typed("passphrase");
    if passphrase != typed("again") {
        return Err(Status::invalid_argument("The two passphrases differ."));
    }
    backup::check_passphrase(&passphrase).map_err(Status::invalid_argument)?;
    // A backup gives lasting access to every secret, so the user must enter the password again.
    login::confirm_password(site, visitor, address, typed("password")).await?;
    // This call requires the `admin` role.
    let secrets = call!(site, visitor, secrets_export, SecretsExportRequest {}).await?.sealed;
    let secrets = site.api.cluster_secret().and_then(|secret| Secrets::decrypt(secret, &secrets));
    let secrets = secrets.ok_or_else(|| Status::internal("failed to decrypt the exported secrets"))?;
    let exported = site.export_config(visitor, None).await?;
    let members = call!(site, visitor, node_list, NodeListRequest {}).await?.members;
    let status = call!(site, visitor, status, StatusRequest { local_only: true }).await?;
    let address_lists = site.api.replicated_state().address_lists.clone();
    // Deriving the backup's encryption key needs 64 MiB of memory. Take the semaphore that limits
    // password hashing, so that only one such operation runs at a time.
    let _turn = site.password_hashing_permit.acquire().await;
    let config = site.config.clone();
    let made = tokio::task::spawn_blocking(move || {
        let files = backup::read_node_files(&config).map_err(Status::failed_precondition)?;
        let backup = Backup::new(&config, files, exported, members, secrets, address_lists, &status);
        backup
            .map_err(|error| Status::internal(error.to_string()))?
            .encrypt(&passphrase)
            .map_err(Status::internal)
    });
    made.await.map_err(|error| Status::internal(error.to_string()))?
}

/// Renders the page with the nodes that have a new secret, or with an error.
async fn render_page(
    site: &ConsoleState,
    visitor: &LoggedInUser,
    result: Result<Vec<String>, Status>,
) -> Response {
    let layout = site.page_layout(visitor, "backup").await;
    let (code, errors, rotated_nodes) = match result {
        Ok(nodes) => (StatusCode::OK, Vec::new(), nodes),
        Err(status) => (StatusCode::UNPROCESSABLE_ENTITY, page::error_lines_from_status(&status), Vec::new()),
    };
    let page = BackupPage {
        layout,
        is_admin: visitor.role >= UserRole::Admin,
        has_password: !visitor.is_outside_user(),
        errors,
        rotated_nodes,
    };
    (code, page::render_html_response(&page)).into_response()
}
