//! The table of the address lists, and the page that shows, creates and replaces one list.
//!
//! The new contents of a list wait in [`crate::uploads`] while the user reviews them, so no page has
//! to carry a large list.

use std::sync::Arc;
use std::time::Instant;

use askama::Template;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Redirect, Response};
use komainu_admin::address_file;
use komainu_admin::api::errors;
use komainu_proto::admin::{
    AddressList, AddressListChangeRequest, AddressListFile, AddressListGetRequest, AddressListGetResponse,
    AddressListListRequest,
};
use tonic::{Code, Status};

use crate::api::call;
use crate::console_state::ConsoleState;
use crate::form::{FormFields, FormFiles};
use crate::page::{self, ErrorPage, LoggedInUser, PageLayout, encode_query};
use crate::posted_form::PostedForm;
use crate::settings::format_truncated_list;
use crate::uploads::UPLOAD_LIFETIME;

/// The maximum number of lists that wait for review. Each can have the size of a whole form.
pub(super) const MAX_LIST_UPLOADS: usize = 4;
/// The largest list that can be edited as text.
const MAX_EDITED_NETWORKS: u32 = 1000;
/// The number of networks that the page shows of a larger list.
const MAX_SHOWN_NETWORKS: usize = 48;
/// The number of services that a row of the table names.
const MAX_SERVICES_IN_ROW: usize = 3;
/// The file inputs. Publishers often have one file for each IP version.
const FILE_FIELDS: [&str; 2] = ["first_file", "second_file"];

#[derive(Template)]
#[template(path = "address_lists_table.html")]
pub(super) struct AddressListsTable {
    lists: Vec<AddressList>,
    is_operator: bool,
}

#[derive(Template)]
#[template(path = "address_list.html")]
struct AddressListPage {
    layout: PageLayout,
    name: String,
    /// The stored list. It is `None` in the form that creates one.
    list: Option<AddressList>,
    errors: Vec<String>,
    /// The text in the editor. It is `None` if the list is too large, or if the user may not change it.
    text: Option<String>,
    /// The address or network that the user has searched for.
    search: String,
    /// The networks that the page shows instead of the editor.
    networks: Vec<String>,
    /// The number of further networks that match the search.
    more_networks: u64,
}

impl AddressListsTable {
    pub(super) async fn read(site: &ConsoleState, visitor: &LoggedInUser) -> Result<Self, Status> {
        let lists = call!(site, visitor, address_list_list, AddressListListRequest {}).await?.lists;
        Ok(AddressListsTable { lists, is_operator: visitor.is_operator() })
    }
}

/// Returns the number of networks in a list.
pub(super) fn network_count(list: &AddressList) -> u64 {
    u64::from(list.ipv4_networks) + u64::from(list.ipv6_networks)
}

/// Names the first services that use a list.
pub(super) fn summarize_uses(list: &AddressList) -> String {
    let mut services: Vec<String> = list.uses.iter().map(|used| used.service.clone()).collect();
    services.sort_unstable();
    services.dedup();
    if services.is_empty() {
        return "no service".to_owned();
    }
    format_truncated_list(&services, MAX_SERVICES_IN_ROW)
}

/// Shows the list `name`. Without a name, shows the form that creates a list.
pub(super) async fn show_page(
    State(site): State<Arc<ConsoleState>>,
    visitor: LoggedInUser,
    fields: FormFields,
) -> Result<Response, ErrorPage> {
    let page = match fields.get("name") {
        "" => AddressListPage::new(&site, &visitor, "").await,
        name => AddressListPage::of_stored_list(&site, &visitor, name, fields.get("search")).await?,
    };
    Ok(page::render_html_response(&page))
}

/// Validates the submitted networks, and redirects to the preview of the change.
pub(super) async fn submit_form(
    State(site): State<Arc<ConsoleState>>,
    posted: PostedForm,
) -> Result<Response, ErrorPage> {
    let PostedForm { user: visitor, fields, files, .. } = posted;
    let name: &str = fields.get("name");
    let status: Status = match store_upload(&site, &visitor, &fields, files).await {
        Ok(id) => {
            let query = encode_query(&[("do", "load-list"), ("list", name), ("upload", &id)]);
            return Ok(Redirect::to(&format!("/act?{query}")).into_response());
        }
        Err(status) => status,
    };
    let mut page = match fields.has("digest") {
        true => AddressListPage::of_stored_list(&site, &visitor, name, "").await?,
        false => AddressListPage::new(&site, &visitor, name).await,
    };
    page.errors = page::error_lines_from_status(&status);
    page.text = fields.0.get("text").cloned().or(page.text);
    Ok((StatusCode::UNPROCESSABLE_ENTITY, page::render_html_response(&page)).into_response())
}

/// Keeps the change that a form describes, if the cluster would accept it. Returns the ID of the upload.
async fn store_upload(
    site: &Arc<ConsoleState>,
    visitor: &LoggedInUser,
    fields: &FormFields,
    files: FormFiles,
) -> Result<String, Status> {
    let name: &str = fields.get("name");
    if !fields.has("digest") && site.api.replicated_state().address_lists.get(name).is_some() {
        let action = "choose another name, or open that list to change it";
        return Err(errors::invalid_argument("name", name, "is the name of an existing list", action));
    }
    let request = AddressListChangeRequest {
        name: name.to_owned(),
        files: submitted_texts(fields, files)?,
        dry_run: true,
        force: false,
        if_digest: Some(fields.get("digest").to_owned()),
    };
    call!(site, visitor, address_list_load, request.clone()).await?;
    let id: String = site.list_uploads.store_upload(&visitor.session_token, request, Instant::now());
    // Free the memory of a change that the user abandons.
    let site: Arc<ConsoleState> = site.clone();
    let expiring_id: String = id.clone();
    tokio::spawn(async move {
        tokio::time::sleep(UPLOAD_LIFETIME).await;
        site.list_uploads.remove(&expiring_id);
    });
    Ok(id)
}

/// Returns the texts of the chosen files and of the editor.
fn submitted_texts(fields: &FormFields, mut files: FormFiles) -> Result<Vec<AddressListFile>, Status> {
    let chosen =
        FILE_FIELDS.iter().filter_map(|field| files.remove(*field)).filter(|file| !file.name.is_empty());
    let mut texts: Vec<(String, String)> =
        chosen.map(|file| (file.name, address_file::decode(&file.content))).collect();
    match fields.0.get("text") {
        Some(text) if fields.has("text") || texts.is_empty() => texts.push((String::new(), text.clone())),
        None if texts.is_empty() => return Err(Status::invalid_argument("Choose a file.")),
        _ => {}
    }
    let to_message = |(name, text)| AddressListFile { name, text, ..AddressListFile::default() };
    Ok(texts.into_iter().map(to_message).collect())
}

impl AddressListPage {
    /// Returns the form that creates a list.
    async fn new(site: &ConsoleState, visitor: &LoggedInUser, name: &str) -> AddressListPage {
        AddressListPage {
            layout: site.page_layout(visitor, "address-list").await,
            name: name.to_owned(),
            list: None,
            errors: Vec::new(),
            text: visitor.is_operator().then(String::new),
            search: String::new(),
            networks: Vec::new(),
            more_networks: 0,
        }
    }

    async fn of_stored_list(
        site: &ConsoleState,
        visitor: &LoggedInUser,
        name: &str,
        search: &str,
    ) -> Result<AddressListPage, Status> {
        let read = |matching: &str| {
            let request = AddressListGetRequest {
                name: name.to_owned(),
                matching: matching.to_owned(),
                limit: MAX_EDITED_NETWORKS,
                ..AddressListGetRequest::default()
            };
            call!(site, visitor, address_list_get, request)
        };
        let mut errors: Vec<String> = Vec::new();
        let mut found: AddressListGetResponse = match read(search).await {
            Err(status) if status.code() == Code::InvalidArgument && !search.is_empty() => {
                errors = page::error_lines_from_status(&status);
                read("").await?
            }
            result => result?,
        };
        let is_complete: bool = search.is_empty() && found.matches <= MAX_EDITED_NETWORKS;
        let text: Option<String> = (is_complete && visitor.is_operator()).then(|| found.networks.join("\n"));
        if !is_complete {
            found.networks.truncate(MAX_SHOWN_NETWORKS);
        }
        Ok(AddressListPage {
            list: Some(found.list.unwrap_or_default()),
            errors,
            text,
            search: search.to_owned(),
            more_networks: u64::from(found.matches).saturating_sub(found.networks.len() as u64),
            networks: found.networks,
            ..AddressListPage::new(site, visitor, name).await
        })
    }
}

impl ConsoleState {
    /// Returns the dry run of the change that the user has submitted for the list `name`.
    ///
    /// # Errors
    /// The upload has expired, or belongs to another session or list.
    pub(super) fn uploaded_list(
        &self,
        visitor: &LoggedInUser,
        name: &str,
        id: &str,
    ) -> Result<AddressListChangeRequest, Status> {
        let found = self.list_uploads.find(&visitor.session_token, id, Instant::now());
        found.filter(|request| request.name == name).ok_or_else(|| {
            let minutes: u64 = UPLOAD_LIFETIME.as_secs() / 60;
            Status::not_found(format!(
                "This change has been applied or has expired: the console keeps it for up to {minutes} minutes. \
                 Check the list, and submit the networks again if they are missing."
            ))
        })
    }
}
