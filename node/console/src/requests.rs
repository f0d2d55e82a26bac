//! The latest HTTP requests, as a page and as a table on other pages.

use std::sync::Arc;
use std::time::Duration;

use askama::Template;
use axum::extract::State;
use axum::response::Response;
use komainu_proto::admin::{RecentRequest, RequestsRequest};
use komainu_proto::domain::Mode;

use crate::api::call;
use crate::console_state::ConsoleState;
use crate::form::FormFields;
use crate::page::{self, LoggedInUser, PageLayout};

const MAX_LISTED_REQUESTS: u32 = 200;
/// The number of requests on the page of a service or client.
pub(super) const MAX_EMBEDDED_REQUESTS: u32 = 10;
/// A page appears without the data of the balancers after this time, so that a slow peer does not delay it.
pub(super) const READ_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Template)]
#[template(path = "requests_table.html")]
pub(super) struct RequestsTable {
    /// The requests, newest first.
    requests: Vec<RecentRequest>,
    /// Why the filters are invalid, or which nodes did not respond.
    problem: String,
}

#[derive(Template)]
#[template(path = "requests.html")]
struct RequestsPage {
    layout: PageLayout,
    client: String,
    /// The services in mode `http`, and whether each is selected.
    services: Vec<(String, bool)>,
    table: RequestsTable,
}

impl RequestsTable {
    /// Reads the latest requests. An empty `service` or `client` matches all.
    pub(super) async fn read(
        site: &ConsoleState,
        visitor: &LoggedInUser,
        service: &str,
        client: &str,
        limit: u32,
    ) -> RequestsTable {
        let filter = |text: &str| (!text.is_empty()).then(|| text.to_owned());
        let request =
            RequestsRequest { service: filter(service), client: filter(client), limit: Some(limit) };
        let (mut requests, problem) =
            match tokio::time::timeout(READ_TIMEOUT, call!(site, visitor, requests, request)).await {
                Ok(Ok(response)) if response.missing_nodes.is_empty() => (response.requests, String::new()),
                Ok(Ok(response)) => {
                    (response.requests, format!("No response from {}.", response.missing_nodes.join(", ")))
                }
                Ok(Err(error)) => (Vec::new(), error.message().to_owned()),
                Err(_) => (Vec::new(), "The balancers are slow to respond.".to_owned()),
            };
        requests.reverse();
        RequestsTable { requests, problem }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    fn is_sample(&self) -> bool {
        self.requests.iter().any(|request| request.weight > 1)
    }
}

pub(super) async fn show_page(
    State(site): State<Arc<ConsoleState>>,
    visitor: LoggedInUser,
    fields: FormFields,
) -> Response {
    let (service, client) = (fields.get("service"), fields.get("client"));
    let table = RequestsTable::read(&site, &visitor, service, client, MAX_LISTED_REQUESTS).await;
    let state = site.api.replicated_state();
    let configs = state.per_vip_states_by_service().map(|vips| &vips[0].config);
    let websites = configs.filter(|config| config.mode == Mode::Http);
    page::render_html_response(&RequestsPage {
        services: websites.map(|config| (config.name.clone(), config.name == service)).collect(),
        client: client.to_owned(),
        table,
        layout: site.page_layout(&visitor, "requests").await,
    })
}
