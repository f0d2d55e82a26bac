//! The clients of a site that are being limited, and what its busiest clients use.

use std::sync::Arc;

use askama::Template;
use axum::extract::State;
use axum::response::{Html, IntoResponse, Response};
use komainu_proto::admin::{ClientUsageRequest, SiteUsage};
use komainu_proto::domain::{Mode, Service};
use komainu_view::render::format_count;

use crate::api::call;
use crate::auto_refresh::AutoRefreshFragment;
use crate::console_state::ConsoleState;
use crate::form::FormFields;
use crate::page::{self, LoggedInUser};
use crate::requests::READ_TIMEOUT;

/// The polling interval in seconds. Each poll queries all balancers.
const POLL_INTERVAL_S: u32 = 5;

/// The section on the page of a site. It is one folded line unless the site has limits.
#[derive(Template)]
#[template(path = "client_usage.html")]
pub(super) struct ClientUsageSection {
    service: String,
    /// The configured limits, such as `200 per 10s`.
    limits: Vec<String>,
    limited_clients: u64,
    /// Whether the user may change the settings of the site.
    is_editable: bool,
    /// The HTML of the table.
    table: String,
}

#[derive(Template)]
#[template(path = "client_usage_table.html")]
struct ClientUsageTable {
    usage: SiteUsage,
    /// Why the figures are missing or incomplete.
    problem: String,
    is_operator: bool,
}

impl ClientUsageSection {
    /// Returns `None` for a service whose requests the proxy does not see.
    pub(super) async fn read(
        site: &ConsoleState,
        visitor: &LoggedInUser,
        service: &Service,
        is_managed: bool,
    ) -> Option<ClientUsageSection> {
        if service.mode != Mode::Http || service.http.as_ref().is_some_and(|http| http.tls_passthrough) {
            return None;
        }
        let table = ClientUsageTable::read(site, visitor, &service.name).await;
        let limits: Vec<String> = describe_limits(service);
        Some(ClientUsageSection {
            service: service.name.clone(),
            limited_clients: table.limited_clients(),
            is_editable: visitor.is_operator() && !is_managed,
            table: if limits.is_empty() { table.to_string() } else { table.fragment().to_string() },
            limits,
        })
    }
}

fn describe_limits(service: &Service) -> Vec<String> {
    let mut limits: Vec<String> = service.client_rate.iter().map(|rate| format!("{rate} per 1s")).collect();
    if let Some(http) = &service.http {
        limits.extend(http.request_limits.iter().cloned());
        limits.extend(http.client_requests.map(|count| format!("{count} at once")));
    }
    limits
}

impl ClientUsageTable {
    async fn read(site: &ConsoleState, visitor: &LoggedInUser, service: &str) -> ClientUsageTable {
        let request = ClientUsageRequest { service: Some(service.to_owned()), limit: None };
        let mut usage = SiteUsage { service: service.to_owned(), ..SiteUsage::default() };
        let response = tokio::time::timeout(READ_TIMEOUT, call!(site, visitor, client_usage, request)).await;
        let problem: String = match response {
            Ok(Ok(mut response)) => {
                usage = response.sites.pop().unwrap_or(usage);
                match response.missing_nodes.is_empty() {
                    true => String::new(),
                    false => format!("No response from {}.", response.missing_nodes.join(", ")),
                }
            }
            Ok(Err(error)) => error.message().to_owned(),
            Err(_) => "The balancers are slow to respond.".to_owned(),
        };
        ClientUsageTable { usage, problem, is_operator: visitor.is_operator() }
    }

    fn limited_clients(&self) -> u64 {
        self.usage.clients.iter().filter(|client| client.limited_requests > 0).count() as u64
    }

    /// Returns the time that the figures cover. It has whole minutes, so that it seldom changes the table.
    fn period(&self) -> String {
        format_count(self.usage.period_ms.div_ceil(60_000).max(1), "minute")
    }

    fn fragment(&self) -> AutoRefreshFragment {
        let query = [("service", self.usage.service.as_str())];
        AutoRefreshFragment::new("usage", "/client-usage", &query, self.to_string())
            .with_poll_interval(POLL_INTERVAL_S)
    }
}

/// Responds to the polls of an open page.
pub(super) async fn refresh_table(
    State(site): State<Arc<ConsoleState>>,
    visitor: LoggedInUser,
    fields: FormFields,
) -> Response {
    let fragment = ClientUsageTable::read(&site, &visitor, fields.get("service")).await.fragment();
    fragment.poll_response(&fields).unwrap_or_else(|| Html(fragment.to_string()).into_response())
}

#[cfg(test)]
mod tests {
    use komainu_proto::admin::ClientUsage;

    use super::*;

    #[test]
    fn table_names_the_limit_and_offers_a_block_only_to_operators() {
        let guesser = ClientUsage {
            client: "2001:db8::/64".to_owned(),
            limited_requests: 17,
            limited_by: "/<login> 10 per 1m".to_owned(),
            ..ClientUsage::default()
        };
        let office = ClientUsage {
            client: "192.0.2.7".to_owned(),
            peak_per_10s: 157,
            is_exempt: true,
            ..ClientUsage::default()
        };
        let usage =
            SiteUsage { service: "shop".to_owned(), clients: vec![guesser, office], ..SiteUsage::default() };
        let mut table = ClientUsageTable { usage, problem: String::new(), is_operator: true };
        assert_eq!(table.limited_clients(), 1);
        let html: String = table.to_string();
        let block = "do=block&amp;address=2001%3Adb8%3A%3A%2F64&amp;duration=1h";
        for expected in ["17 requests", "/&#60;login&#62; 10 per 1m", ">157<", "exempt", block] {
            assert!(html.contains(expected), "{expected}: {html}");
        }
        table.is_operator = false;
        assert!(!table.to_string().contains("do=block"));
    }
}
