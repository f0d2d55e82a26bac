//! The pages that list, upload and order the certificates of HTTPS services.

pub(super) mod dns_provider;
mod pending_hosts;

use std::sync::Arc;
use std::time::Instant;

use askama::Template;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Redirect, Response};
use komainu_admin::api::certificates::ValidatedCertificate;
use komainu_admin::api::errors;
use komainu_config::files::{has_private_key, is_pfx, parse_pem};
use komainu_config::pem::{self, CERTIFICATE_LABEL, PRIVATE_KEY_LABEL};
use komainu_config::pfx::{self, PfxContent};
use komainu_http::proxy::certificate;
use komainu_proto::admin::{
    self as wire, CertificateAccountRequest, CertificateAccountResponse, CertificateAccountSetRequest,
    CertificateAddRequest, CertificateListRequest, CertificateListResponse, DnsProviderShowRequest,
    HostsWithoutCertificate, SigningRequestListRequest,
};
use komainu_state::time::unix_time_ms;
use tonic::Status;

use self::dns_provider::provider_title;
use self::pending_hosts::{PendingHosts, pending_hosts};
use crate::api::call;
use crate::auto_refresh::AutoRefreshFragment;
use crate::console_state::ConsoleState;
use crate::form::{FormFields, FormFiles, split_words};
use crate::page::{self, ErrorPage, LoggedInUser, PageLayout, encode_query, format_time_to_minute};
use crate::posted_form::PostedForm;
use crate::settings::format_truncated_list;
use crate::uploads::UPLOAD_LIFETIME;

/// Error messages may suggest a shell command. In such a command, this placeholder stands for the
/// name of the uploaded file.
const FILE_NAME_PLACEHOLDER: &str = "FILE";

/// The number of host names or services in a table cell. The certificate's page lists all of them.
const MAX_NAMES_PER_CELL: usize = 3;
/// The interval at which the list is refreshed, in seconds. Each refresh decrypts every certificate.
const REFRESH_INTERVAL_S: u32 = 5;

/// One row of the certificate table.
pub(super) struct CertificateRow {
    pub(super) name: String,
    /// Whether the cluster derives the certificate from the sites. Its name then means nothing to users.
    pub(super) is_automatic: bool,
    pub(super) hosts: String,
    pub(super) hosts_cell: String,
    pub(super) issuer: String,
    /// The CSS class of the badge that shows `state`.
    pub(super) class: &'static str,
    pub(super) state: &'static str,
    pub(super) expires_at: String,
    pub(super) next_renewal: String,
    pub(super) error: String,
    /// The key's algorithm and size. The overview page does not show it.
    pub(super) key: String,
    pub(super) services: Vec<String>,
    pub(super) services_cell: String,
}

#[derive(Template)]
#[template(path = "certificates.html")]
struct CertificatesPage {
    layout: PageLayout,
    live_fragment: AutoRefreshFragment,
    signing_requests: Vec<wire::SigningRequest>,
    dns_provider: wire::DnsProvider,
    account: CertificateAccountResponse,
    errors: Vec<String>,
    /// The certificate name that the user typed.
    name: String,
    /// The values that the user typed into the account form.
    form: FormFields,
}

/// The part of the list that changes while certificates are ordered.
#[derive(Template)]
#[template(path = "certificates_live.html")]
struct CertificatesFragment {
    uncovered_hosts: Vec<HostsWithoutCertificate>,
    pending: Vec<PendingHosts>,
    is_operator: bool,
    certificates: Vec<CertificateRow>,
}

#[derive(Template)]
#[template(path = "certificate.html")]
struct CertificatePage {
    layout: PageLayout,
    certificate: CertificateRow,
    name: String,
}

impl CertificateRow {
    pub(super) fn new(c: &wire::Certificate) -> CertificateRow {
        let (class, state) = match (c.stands_in, c.order_error.is_empty()) {
            _ if c.unused => ("good", "not in use"),
            (true, true) => ("wait", "ordering"),
            (true, false) => ("bad", "not issued"),
            _ if c.not_after_unix_ms <= unix_time_ms() => ("bad", "expired"),
            (false, true) => ("good", "valid"),
            (false, false) => ("warn", "renewal failed"),
        };
        let next_renewal = match c.next_order_unix_ms {
            _ if c.unused => "never".to_owned(),
            Some(time) => format_time_to_minute(time),
            None => "manual".to_owned(),
        };
        CertificateRow {
            name: c.name.clone(),
            is_automatic: c.automatic,
            hosts: c.hosts.join(", "),
            hosts_cell: names_cell(&c.hosts),
            issuer: c.issuer.clone(),
            class,
            state,
            expires_at: if c.stands_in { String::new() } else { format_time_to_minute(c.not_after_unix_ms) },
            next_renewal,
            error: c.order_error.clone(),
            key: c.key.clone(),
            services: c.services.clone(),
            services_cell: names_cell(&c.services),
        }
    }

    /// Creates a table row that also says whether a valid certificate is in use. The API message
    /// must list the services that use the certificate, which a status response does not.
    fn new_marked_if_unused(c: &wire::Certificate) -> CertificateRow {
        let row = CertificateRow::new(c);
        // The certificate of a console has no service.
        let is_unused = if c.automatic { c.unused } else { row.services.is_empty() };
        match (row.class, is_unused) {
            ("good", true) => CertificateRow { class: "off", state: "not in use", ..row },
            ("good", false) => CertificateRow { state: "in use", ..row },
            _ => row,
        }
    }
}

fn names_cell(names: &[String]) -> String {
    format_truncated_list(names, MAX_NAMES_PER_CELL)
}

pub(super) async fn show_page(
    State(site): State<Arc<ConsoleState>>,
    visitor: LoggedInUser,
    mut fields: FormFields,
) -> Result<Response, ErrorPage> {
    if fields.has("seen")
        && let Some(part) = live_fragment(&site, &visitor).await?.poll_response(&fields)
    {
        return Ok(part);
    }
    // A link must not put a certificate into the form.
    fields.0.remove("kept_chain");
    render_page(&site, &visitor, &fields, Vec::new()).await
}

/// Shows one certificate and its actions.
pub(super) async fn show_certificate(
    State(site): State<Arc<ConsoleState>>,
    visitor: LoggedInUser,
    fields: FormFields,
) -> Result<Response, ErrorPage> {
    let CertificateListResponse { certificates, .. } =
        call!(site, visitor, certificate_list, CertificateListRequest {}).await?;
    let name = fields.get("name").to_owned();
    let found = certificates.iter().find(|c| c.name == name).ok_or_else(|| {
        errors::not_found("certificate", &name, certificates.iter().map(|c| c.name.as_str()))
    })?;
    let layout = site.page_layout(&visitor, "certificates").await;
    Ok(page::render_html_response(&CertificatePage {
        layout,
        certificate: CertificateRow::new_marked_if_unused(found),
        name,
    }))
}

async fn live_fragment(
    site: &ConsoleState,
    visitor: &LoggedInUser,
) -> Result<AutoRefreshFragment, ErrorPage> {
    let mut listed = call!(site, visitor, certificate_list, CertificateListRequest {}).await?;
    // A host with an unfinished order has its own row, so nothing else repeats its problem.
    for missing in &mut listed.missing {
        missing.hosts.retain(|host| listed.hosts.iter().all(|ordered| ordered.host != *host));
    }
    listed.missing.retain(|missing| !missing.hosts.is_empty());
    let pending = pending_hosts(&site.api.replicated_state(), &listed.hosts);
    listed.certificates.retain(|certificate| !(certificate.automatic && certificate.stands_in));
    let mut certificates: Vec<_> =
        listed.certificates.iter().map(CertificateRow::new_marked_if_unused).collect();
    for row in &mut certificates {
        if pending.iter().any(|hosts| hosts.order == row.name) {
            row.error.clear();
        }
    }
    let fragment = CertificatesFragment {
        uncovered_hosts: listed.missing,
        pending,
        is_operator: visitor.is_operator(),
        certificates,
    };
    Ok(AutoRefreshFragment::render("/certificates", &[], &fragment)?.with_poll_interval(REFRESH_INTERVAL_S))
}

async fn render_page(
    site: &ConsoleState,
    visitor: &LoggedInUser,
    fields: &FormFields,
    errors: Vec<String>,
) -> Result<Response, ErrorPage> {
    Ok(page::render_html_response(&CertificatesPage {
        layout: site.page_layout(visitor, "certificates").await,
        live_fragment: live_fragment(site, visitor).await?,
        signing_requests: call!(site, visitor, signing_request_list, SigningRequestListRequest {})
            .await?
            .requests,
        dns_provider: call!(site, visitor, dns_provider_show, DnsProviderShowRequest {}).await?,
        account: call!(site, visitor, certificate_account, CertificateAccountRequest {}).await?,
        errors,
        name: fields.get("name").to_owned(),
        form: fields.clone(),
    }))
}

/// Receives an uploaded certificate and redirects to the installation preview.
pub(super) async fn upload_certificate(
    State(site): State<Arc<ConsoleState>>,
    posted: PostedForm,
) -> Result<Response, ErrorPage> {
    let PostedForm { user: visitor, mut fields, files, .. } = posted;
    match store_upload(&site, &visitor, &fields, &files).await {
        Ok(id) => {
            let query =
                encode_query(&[("do", "certificate"), ("certificate", fields.get("name")), ("upload", &id)]);
            Ok(Redirect::to(&format!("/act?{query}")).into_response())
        }
        Err(status) => {
            // The form keeps the certificates, so that the user can add what is missing. A key is never sent back.
            let chain = file_or_pasted_text(&fields, &files, "chain").unwrap_or_default();
            let text: String =
                parse_pem(chain, CERTIFICATE_LABEL, &FILE_NAME_PLACEHOLDER).unwrap_or_default();
            fields.0.insert("kept_chain".to_owned(), pem::filter_by_label(&text, CERTIFICATE_LABEL));
            page_with_error(&site, &visitor, &fields, &status).await
        }
    }
}

async fn page_with_error(
    site: &ConsoleState,
    visitor: &LoggedInUser,
    fields: &FormFields,
    status: &Status,
) -> Result<Response, ErrorPage> {
    let page = render_page(site, visitor, fields, page::error_lines_from_status(status)).await?;
    Ok((StatusCode::UNPROCESSABLE_ENTITY, page).into_response())
}

/// Validates the certificate of a form, keeps it for the user's session, and returns the ID of the upload.
///
/// # Errors
/// The form does not contain a certificate with its key.
pub(super) async fn store_upload(
    site: &ConsoleState,
    visitor: &LoggedInUser,
    fields: &FormFields,
    files: &FormFiles,
) -> Result<String, Status> {
    let name = fields.get("name").to_owned();
    let chain = file_or_pasted_text(fields, files, "chain")?;
    let key = file_or_pasted_text(fields, files, "key")?;
    let decrypted = match (is_pfx(chain), key.is_empty()) {
        (false, _) => None,
        (true, true) => Some(decrypt_pfx(site, chain, fields.get_untrimmed("pfx_password")).await?),
        (true, false) => {
            return Err(Status::invalid_argument(
                "A PFX file contains its private key. Leave the key empty.",
            ));
        }
    };
    // The API then looks for the key among the keys that the cluster holds.
    let uses_stored_key: bool = decrypted.is_none() && key.is_empty() && !has_private_key(chain);
    let (chain, key) = match &decrypted {
        Some(pfx) => (pfx.chain.as_bytes(), pfx.key.as_bytes()),
        None => (chain, if key.is_empty() { chain } else { key }),
    };
    let read = |bytes: &[u8], kind, what: &str| {
        let text = parse_pem(bytes, kind, &FILE_NAME_PLACEHOLDER);
        let text = text.map_err(|error| Status::invalid_argument(format!("{what}: {error}")))?;
        // Keep only the PEM blocks with the expected label, so that a private key is never sent as
        // part of the chain.
        Ok::<_, Status>(pem::filter_by_label(&text, kind))
    };
    let request = CertificateAddRequest {
        verify_within_ms: None,
        name: name.clone(),
        chain: read(chain, CERTIFICATE_LABEL, "certificate")?,
        key: if uses_stored_key { String::new() } else { read(key, PRIVATE_KEY_LABEL, "key")? },
    };
    let validated = site.api.validate_certificate(request).await?;
    Ok(site.certificate_uploads.store_upload(&visitor.session_token, validated, Instant::now()))
}

async fn decrypt_pfx(site: &ConsoleState, file: &[u8], password: &str) -> Result<PfxContent, Status> {
    let _turn = site.password_hashing_permit.acquire().await;
    let (file, password) = (file.to_vec(), password.to_owned());
    let decrypted = tokio::task::spawn_blocking(move || pfx::decrypt(&file, &password)).await;
    let decrypted = decrypted.map_err(|error| Status::internal(error.to_string()))?;
    decrypted.map_err(|error| Status::invalid_argument(format!("certificate: {error}")))
}

/// Returns the content of a field that can be either a file (`FIELD_file`) or pasted text.
///
/// # Errors
/// The form has both a file and text.
pub(super) fn file_or_pasted_text<'f>(
    fields: &'f FormFields,
    files: &'f FormFiles,
    field: &str,
) -> Result<&'f [u8], Status> {
    let file = files.get(&format!("{field}_file")).map_or(&[][..], |file| &file.content);
    match (file, fields.get(field)) {
        // A new file replaces the text that the form has kept from a failed upload.
        ([_, ..], _) if fields.has(&format!("{field}_is_kept")) => Ok(file),
        (file, "") => Ok(file),
        ([], text) => Ok(text.as_bytes()),
        _ => Err(Status::invalid_argument(format!("{field}: expected either a file or text, not both"))),
    }
}

impl ConsoleState {
    /// Returns the certificate that this user uploaded under `name`.
    ///
    /// # Errors
    /// The upload has expired or belongs to another session.
    pub(super) fn uploaded_certificate(
        &self,
        visitor: &LoggedInUser,
        name: &str,
        id: &str,
    ) -> Result<ValidatedCertificate, Status> {
        let found = self.certificate_uploads.find(&visitor.session_token, id, Instant::now());
        found.filter(|validated| validated.certificate.name == name).ok_or_else(|| {
            let kept = UPLOAD_LIFETIME.as_secs() / 60;
            Status::not_found(format!(
                "The upload of the certificate {name} expired after {kept} minutes. Upload it again."
            ))
        })
    }

    /// Returns the API request that installs an uploaded certificate.
    ///
    /// # Errors
    /// See [`ConsoleState::uploaded_certificate`].
    pub(super) fn certificate_install_request(
        &self,
        visitor: &LoggedInUser,
        name: &str,
        id: &str,
    ) -> Result<CertificateAddRequest, Status> {
        let validated = self.uploaded_certificate(visitor, name, id)?;
        let opened = self
            .api
            .cluster_secret()
            .and_then(|secret| certificate::decrypt_certificate(secret, &validated.certificate));
        let pem = opened.ok_or_else(|| Status::internal("failed to decrypt the uploaded certificate"))?;
        let [chain, key] =
            [CERTIFICATE_LABEL, PRIVATE_KEY_LABEL].map(|kind| pem::filter_by_label(&pem, kind));
        Ok(CertificateAddRequest { name: name.to_owned(), chain, key, verify_within_ms: None })
    }
}

/// Creates an ACME account with a CA.
pub(super) async fn create_acme_account(
    State(site): State<Arc<ConsoleState>>,
    posted: PostedForm,
) -> Result<Response, ErrorPage> {
    let PostedForm { user: visitor, fields, files, .. } = posted;
    let make = async {
        let roots = match file_or_pasted_text(&fields, &files, "roots")? {
            [] => String::new(),
            roots => parse_pem(roots, CERTIFICATE_LABEL, &FILE_NAME_PLACEHOLDER)
                .map_err(|error| Status::invalid_argument(format!("CA certificate: {error}")))?,
        };
        let request = CertificateAccountSetRequest {
            directory: fields.get("directory").to_owned(),
            emails: split_words(fields.get("emails")),
            terms_agreed: !fields.get("terms").is_empty(),
            roots,
            external_id: fields.get("external_id").to_owned(),
            external_key: fields.get("external_key").to_owned(),
            credentials: String::new(),
        };
        call!(site, visitor, certificate_account_set, request).await
    };
    match make.await {
        Ok(account) => {
            let notice = format!("The ACME account at {} is ready.", account.directory);
            site.sessions.set_flash_message(&visitor.session_token, notice);
            Ok(Redirect::to("/certificates").into_response())
        }
        Err(status) => page_with_error(&site, &visitor, &fields, &status).await,
    }
}
