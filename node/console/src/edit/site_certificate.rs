//! Decides where the certificate of a service comes from: a file that the form uploads, a stored
//! certificate, or ACME.

use komainu_proto::admin::CertificateAddRequest;
use komainu_proto::domain::Document;
use komainu_state::State;
use tonic::Status;

use super::acme::AutomaticCertificates;
use super::covered_hosts::{covers, has_usable_certificate, host_names, usable_certificates};
use super::errors::FieldError;
use super::field::UPLOAD_FIELD;
use super::names;
use super::visibility::VisibleWhen;
use crate::api::call;
use crate::certificates;
use crate::console_state::ConsoleState;
use crate::form::{FormFields, FormFiles};
use crate::page::{self, LoggedInUser};

/// The hidden fields that name an upload between the form and its review.
pub(super) const UPLOAD_REFERENCE_FIELDS: [&str; 2] = ["upload.name", "upload.id"];

/// A certificate that is added when the form is applied.
#[derive(Debug)]
pub(super) enum PlannedCertificate {
    Upload { request: CertificateAddRequest, description: Vec<String> },
    Automatic(AutomaticCertificates),
}

/// Validates the certificate files of a form and keeps them for the session. The form's values then
/// refer to the upload, because a browser does not send a file twice.
///
/// # Errors
/// The files do not contain a certificate with its key.
pub(super) async fn receive_upload(
    site: &ConsoleState,
    visitor: &LoggedInUser,
    values: &mut FormFields,
    files: &FormFiles,
) -> Result<(), FieldError> {
    let has_file = |name: &str| files.get(name).is_some_and(|file| !file.content.is_empty());
    let password: String = values.0.remove("pfx_password").unwrap_or_default();
    if !has_file(UPLOAD_FIELD) && !has_file("key_file") {
        return Ok(());
    }
    // The certificate of another site must never be replaced.
    let state = site.api.replicated_state();
    let is_taken = |name: &str| {
        state.certificates.iter().any(|stored| stored.name == name) || state.signing_request(name).is_some()
    };
    let name: String = names::unused_name(values.get("name"), is_taken);
    let fields = [("name".to_owned(), name.clone()), ("pfx_password".to_owned(), password)];
    let stored = certificates::store_upload(site, visitor, &FormFields(fields.into()), files).await;
    let id: String = stored.map_err(|status| upload_error(&status))?;
    values.0.extend(UPLOAD_REFERENCE_FIELDS.map(str::to_owned).into_iter().zip([name, id]));
    Ok(())
}

/// Returns whether a new site needs the automatic certificates that its template proposes. A site for unknown
/// host names presents the certificates of the other sites.
pub(super) fn keeps_proposed_acme(values: &FormFields, state: &State, can_use_acme: bool) -> bool {
    let has_upload: bool = UPLOAD_REFERENCE_FIELDS.iter().all(|field| values.has(field));
    values.has("http.hosts")
        && !has_upload
        && (can_use_acme || matching_certificates(values, state).is_none())
}

/// Returns the names of the stored certificates for the form's host names, unless one of them has none.
pub(super) fn matching_certificates(values: &FormFields, state: &State) -> Option<Vec<String>> {
    let hosts: Vec<String> = host_names(values);
    let find = |host: &String| {
        let matching = usable_certificates(state).filter(|stored| covers(stored, host));
        Some(matching.max_by_key(|stored| stored.not_after_ms)?.name.clone())
    };
    let mut names: Vec<String> = hosts.iter().map(find).collect::<Option<_>>()?;
    names.sort();
    names.dedup();
    (!names.is_empty() && VisibleWhen::Https.is_met(values)).then_some(names)
}

impl PlannedCertificate {
    /// Returns the certificate that a form adds to its `stored` values, if any.
    ///
    /// # Errors
    /// The upload has expired or is for other host names, or ACME lacks a setting.
    pub(super) fn from_form(
        site: &ConsoleState,
        visitor: &LoggedInUser,
        values: &FormFields,
        stored: &FormFields,
    ) -> Result<Option<PlannedCertificate>, FieldError> {
        let state = site.api.replicated_state();
        let [name, id] = UPLOAD_REFERENCE_FIELDS.map(|field| values.get(field));
        if id.is_empty() || !VisibleWhen::Tls.is_met(values) {
            return Ok(
                AutomaticCertificates::from_form(site, values, stored)?.map(PlannedCertificate::Automatic)
            );
        }
        let uploaded =
            site.uploaded_certificate(visitor, name, id).map_err(|status| upload_error(&status))?;
        let names: String = uploaded.certificate.hosts.join(", ");
        let is_covered =
            |host: &&String| covers(&uploaded.certificate, host) || has_usable_certificate(&state, host);
        if let Some(host) = host_names(values).iter().find(|host| !is_covered(host)) {
            let text = format!("The certificate is for {names}, but not for {host}. Choose another file.");
            return Err(FieldError::new(UPLOAD_FIELD, text));
        }
        let mut description: Vec<String> = vec![format!("The certificate {name} is added for {names}.")];
        description.extend(uploaded.warnings.iter().map(ToString::to_string));
        description.push("Rolling back the change does not remove the certificate.".to_owned());
        let request =
            site.certificate_install_request(visitor, name, id).map_err(|status| upload_error(&status))?;
        Ok(Some(PlannedCertificate::Upload { request, description }))
    }

    /// Describes the certificate for the review page.
    pub(super) fn describe(&self) -> Vec<String> {
        match self {
            PlannedCertificate::Upload { description, .. } => description.clone(),
            PlannedCertificate::Automatic(automatic) => automatic.describe(),
        }
    }

    /// Adds the certificate, or the ACME account for it.
    ///
    /// # Errors
    /// The cluster or the CA has rejected it.
    pub(super) async fn submit(self, site: &ConsoleState, visitor: &LoggedInUser) -> Result<(), FieldError> {
        match self {
            PlannedCertificate::Upload { request, .. } => {
                let added = call!(site, visitor, certificate_add, request).await;
                added.map(drop).map_err(|status| upload_error(&status))
            }
            PlannedCertificate::Automatic(automatic) => automatic.submit(site, visitor).await,
        }
    }
}

/// Returns a copy of the configuration in which `service` does not use TLS. The cluster rejects TLS
/// settings until it has a certificate, so the dry run before the first one uses this copy.
pub(super) fn without_tls(document: &Document, service: &str) -> Document {
    let mut document = document.clone();
    let service = document.services.iter_mut().find(|known| known.name == service);
    if let Some(http) = service.and_then(|service| service.http.as_mut()) {
        (http.tls, http.acme) = (false, false);
        (http.client_certificate_optional, http.client_certificate_header) = (false, None);
        (http.redirect_from, http.tls_profile, http.client_ca, http.client_crl) = (None, None, None, None);
    }
    document
}

fn upload_error(status: &Status) -> FieldError {
    FieldError::new(UPLOAD_FIELD, page::error_lines_from_status(status).join(" "))
}
