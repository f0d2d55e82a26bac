//! Extracts a submitted form after checking the login and the CSRF token.

use std::collections::HashMap;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Form, FromRequest, FromRequestParts, Multipart, Request};
use axum::http::{StatusCode, header};
use axum::response::Response;
use komainu_proto::domain::UserRole;
use tokio::sync::OwnedSemaphorePermit;
use tokio_stream::StreamExt;

use crate::console_state::ConsoleState;
use crate::form::{FormFields, FormFile, FormFiles, MAX_EDITOR_TEXT_BYTES};
use crate::page;
use crate::page::LoggedInUser;

/// A submitted form that has passed the session, origin, role and CSRF checks.
#[derive(Debug)]
pub(super) struct PostedForm {
    pub(super) user: LoggedInUser,
    pub(super) fields: FormFields,
    pub(super) files: FormFiles,
    _large_form_permit: Option<OwnedSemaphorePermit>,
}

impl FromRequest<Arc<ConsoleState>> for PostedForm {
    type Rejection = Response;

    async fn from_request(request: Request, site: &Arc<ConsoleState>) -> Result<Self, Response> {
        let (mut parts, body) = request.into_parts();
        let visitor = LoggedInUser::from_request_parts(&mut parts, site).await?;
        if !page::is_same_origin(&parts.headers) {
            return Err(csrf_failure_response());
        }
        let (role, limit) = required_role_and_body_limit(parts.uri.path());
        if visitor.role < role {
            let text = format!(
                "This action needs the role {role}, and your role is {}. Ask an \
                         {role}.",
                visitor.role
            );
            return Err(page::error_response(StatusCode::FORBIDDEN, &text));
        }
        let permit = match limit > MAX_SMALL_FORM_BYTES {
            true => site.large_form_semaphore.clone().acquire_owned().await.ok(),
            false => None,
        };
        let (fields, files) = read_form(Request::from_parts(parts, body), limit).await?;
        if fields.get("csrf") != visitor.csrf {
            return Err(csrf_failure_response());
        }
        Ok(PostedForm { user: visitor, fields, files, _large_form_permit: permit })
    }
}

/// The maximum body size in bytes of a form that has no limit of its own.
pub(super) const MAX_SMALL_FORM_BYTES: usize = 16 << 10;

/// The maximum size of a form with files, in bytes: twice the size of a bundle of all public CAs.
const MAX_UPLOAD_FORM_BYTES: usize = 512 << 10;

/// The maximum size of a form for a group, service or backend, in bytes.
const MAX_CONFIG_ITEM_FORM_BYTES: usize = 1 << 20;

/// The maximum size of the TOML editor's form, in bytes. URL encoding can triple the size of the
/// text.
const MAX_TOML_EDITOR_FORM_BYTES: usize = 3 * MAX_EDITOR_TEXT_BYTES;

/// The maximum size of a form with an address list, in bytes. It holds all the networks that a cluster
/// can store, at 32 bytes per line.
const MAX_LIST_FORM_BYTES: usize = 16 << 20;

/// The maximum number of large forms that the console handles at a time. Further requests wait.
pub(super) const MAX_CONCURRENT_LARGE_FORMS: usize = 2;

/// The maximum number of bytes of an oversized body that are read and discarded. A browser shows
/// the error page only if it could send the whole body.
const MAX_DISCARDED_BODY_BYTES: usize = 64 << 20;

/// Returns the role that may post to a path, and the largest body that the path accepts.
pub(super) fn required_role_and_body_limit(path: &str) -> (UserRole, usize) {
    match path {
        "/logout" | "/visit" => (UserRole::Viewer, MAX_SMALL_FORM_BYTES),
        "/users" | "/backup" | "/support" => (UserRole::Admin, MAX_SMALL_FORM_BYTES),
        "/receiver" | "/company-login" | "/certificates/dns" => (UserRole::Admin, MAX_UPLOAD_FORM_BYTES),
        "/certificates" | "/certificates/account" => (UserRole::Operator, MAX_UPLOAD_FORM_BYTES),
        "/document" | "/document/apply" => (UserRole::Operator, MAX_TOML_EDITOR_FORM_BYTES),
        "/address-list" => (UserRole::Operator, MAX_LIST_FORM_BYTES),
        _ if path.starts_with("/edit/") => (UserRole::Operator, MAX_CONFIG_ITEM_FORM_BYTES),
        _ => (UserRole::Operator, MAX_SMALL_FORM_BYTES),
    }
}

/// Reads a URL-encoded or multipart form of at most `limit` bytes.
///
/// # Errors
/// Returns an error page if the form is too large, has too many fields, or is malformed.
pub(super) async fn read_form(request: Request, limit: usize) -> Result<(FormFields, FormFiles), Response> {
    let (parts, body) = request.into_parts();
    let bytes = read_body(body, limit).await?;
    let content_type = parts.headers.get(header::CONTENT_TYPE);
    if content_type.is_some_and(|value| value.as_bytes().starts_with(b"multipart/form-data")) {
        return read_multipart(Request::from_parts(parts, Body::from(bytes))).await;
    }
    let max_fields = if parts.uri.path() == "/edit/services" { MAX_SELECTION_FIELDS } else { MAX_FIELDS };
    if bytes.split(|byte| *byte == b'&').nth(max_fields).is_some() {
        return Err(too_many_fields_response(max_fields));
    }
    let form =
        Form::<HashMap<String, String>>::from_request(Request::from_parts(parts, Body::from(bytes)), &())
            .await;
    form.map(|Form(fields)| (FormFields(fields), FormFiles::new())).map_err(|_| malformed_form_response())
}

async fn read_body(body: Body, limit: usize) -> Result<Vec<u8>, Response> {
    let (mut bytes, mut length) = (Vec::new(), 0);
    let mut chunks = body.into_data_stream();
    // Read and discard an oversized body, up to a limit. The limit is high only on pages that
    // accept large forms. Those pages require at least the `operator` role.
    let most_read = if limit > MAX_SMALL_FORM_BYTES { MAX_DISCARDED_BODY_BYTES } else { 4 * limit };
    while length <= most_read {
        let Some(chunk) = chunks.next().await else { break };
        let chunk = chunk.map_err(|_| malformed_form_response())?;
        length += chunk.len();
        if length <= limit {
            bytes.extend_from_slice(&chunk);
        }
    }
    if length > limit {
        let text = format!(
            "The form is too large: this page accepts {} KiB. Go back and check the text and the files.",
            limit >> 10
        );
        return Err(page::error_response(StatusCode::PAYLOAD_TOO_LARGE, &text));
    }
    Ok(bytes)
}

async fn read_multipart(request: Request) -> Result<(FormFields, FormFiles), Response> {
    let mut multipart = Multipart::from_request(request, &()).await.map_err(|_| malformed_form_response())?;
    let (mut fields, mut files) = (FormFields::default(), FormFiles::new());
    for _ in 0..=MAX_FIELDS {
        let Some(field) = multipart.next_field().await.map_err(|_| malformed_form_response())? else {
            return Ok((fields, files));
        };
        let name: String = field.name().unwrap_or_default().to_owned();
        let file_name: Option<String> = field.file_name().map(str::to_owned);
        let content = field.bytes().await.map_err(|_| malformed_form_response())?;
        if let Some(file_name) = file_name {
            files.insert(name, FormFile { name: file_name, content: content.to_vec() });
        } else {
            fields.0.insert(name, String::from_utf8_lossy(&content).into_owned());
        }
    }
    Err(too_many_fields_response(MAX_FIELDS))
}

fn malformed_form_response() -> Response {
    page::error_response(StatusCode::BAD_REQUEST, "The form could not be read. Go back and try again.")
}

pub(super) fn csrf_failure_response() -> Response {
    let text = "This form did not come from this console, or its session has expired. Nothing was changed. \
                Go to the overview and try again.";
    page::error_response(StatusCode::FORBIDDEN, text)
}

/// The maximum number of fields in one form. The service form has about 80.
pub(super) const MAX_FIELDS: usize = 256;
/// The maximum number of fields in the form that has one checkbox for each service.
const MAX_SELECTION_FIELDS: usize = 5000;

fn too_many_fields_response(limit: usize) -> Response {
    page::error_response(StatusCode::PAYLOAD_TOO_LARGE, &format!("The form has more than {limit} fields."))
}
