//! The page that follows one client address. Without an address, it lists the blocked clients and the
//! address lists.

use std::net::SocketAddr;
use std::sync::Arc;

use askama::Template;
use axum::extract::State;
use axum::response::Response;
use komainu_proto::admin::{ClientBlockListRequest, ClientFailure, ClientRequest, ClientShowResponse};

use crate::address_lists::AddressListsTable;
use crate::api::call;
use crate::console_state::ConsoleState;
use crate::form::FormFields;
use crate::page::{self, ErrorPage, LoggedInUser, PageLayout};
use crate::requests::{MAX_EMBEDDED_REQUESTS, RequestsTable};

#[derive(Template)]
#[template(path = "client.html")]
struct ClientPage {
    layout: PageLayout,
    address: String,
    /// Why the address is invalid.
    problem: String,
    client: ClientShowResponse,
    /// The failures with their times, newest first.
    failures: Vec<(String, ClientFailure)>,
    requests: Option<RequestsTable>,
    /// The number of connections to the proxy that belong to no service at the moment.
    proxy_connections: u64,
    address_lists: Option<AddressListsTable>,
}

pub(super) async fn show_page(
    State(site): State<Arc<ConsoleState>>,
    visitor: LoggedInUser,
    fields: FormFields,
) -> Result<Response, ErrorPage> {
    // The list of failures links here with the client's port.
    let address = fields
        .get("address")
        .parse()
        .map_or_else(|_| fields.get("address").to_owned(), |at: SocketAddr| at.ip().to_string());
    let result = if address.is_empty() {
        let blocks = call!(site, visitor, client_block_list, ClientBlockListRequest {}).await?.blocks;
        Ok(ClientShowResponse { blocks, ..ClientShowResponse::default() })
    } else {
        call!(site, visitor, client_show, ClientRequest { address: address.clone() }).await
    };
    let problem = result.as_ref().err().map(|error| error.message().to_owned()).unwrap_or_default();
    let mut client = result.unwrap_or_default();
    let failures = client
        .failures
        .drain(..)
        .rev()
        .map(|failure| (page::format_time_to_second(failure.at_unix_ms), failure))
        .collect();
    let all_connections: usize = client.connections.len();
    client.connections.retain(|flow| !flow.service.is_empty() || !flow.backend.is_empty());
    let proxy_connections = (all_connections - client.connections.len()) as u64;
    let requests: Option<RequestsTable> = match address.is_empty() || !problem.is_empty() {
        true => None,
        false => Some(RequestsTable::read(&site, &visitor, "", &address, MAX_EMBEDDED_REQUESTS).await),
    };
    let requests: Option<RequestsTable> = requests.filter(|table| !table.is_empty());
    let address_lists: Option<AddressListsTable> = match address.is_empty() {
        true => Some(AddressListsTable::read(&site, &visitor).await?),
        false => None,
    };
    let layout = site.page_layout(&visitor, "client").await;
    Ok(page::render_html_response(&ClientPage {
        layout,
        address,
        problem,
        client,
        failures,
        requests,
        proxy_connections,
        address_lists,
    }))
}
