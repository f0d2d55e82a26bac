//! The page of one service: its settings, its backends and its graphs.

use std::sync::Arc;

use askama::Template;
use axum::extract::State;
use axum::response::Response;
use komainu_proto::admin::HttpCounters;
use komainu_proto::domain::{Mode, Service};

use crate::auto_refresh::AutoRefreshFragment;
use crate::client_usage::ClientUsageSection;
use crate::console_state::ConsoleState;
use crate::find;
use crate::form::FormFields;
use crate::graphs::RecentGraphs;
use crate::page::{self, ErrorPage, LoggedInUser, PageLayout, format_grouped_digits};
use crate::readiness::{Readiness, ReadinessFacts};
use crate::requests::{MAX_EMBEDDED_REQUESTS, RequestsTable};
use crate::service_view::{RequestStatistics, ServiceView};
use crate::settings;

/// The maximum number of backends that the page shows. Backends with problems come first.
const MAX_LISTED_BACKENDS: usize = 500;

#[derive(Template)]
#[template(path = "service.html")]
struct ServicePage {
    layout: PageLayout,
    label: String,
    name: String,
    endpoint: String,
    description: String,
    /// Whether a manager owns the service, so that the console cannot change it.
    is_managed: bool,
    /// The main settings as labels and values.
    settings_summary: Vec<(&'static str, String)>,
    live_fragment: AutoRefreshFragment,
    client_usage: Option<ClientUsageSection>,
    graphs: RecentGraphs,
}

/// The part of the page that refreshes automatically.
#[derive(Template)]
#[template(path = "service_live.html")]
struct ServiceStatusFragment {
    service: ServiceView,
    is_operator: bool,
    is_managed: bool,
    /// The state of a website, or of a service that has just been added.
    readiness: Option<Readiness>,
    /// The responses that the proxy has given itself, such as `3xx: 12 · 5xx: 1`.
    own_responses: String,
    requests: Option<RequestsTable>,
}

pub(super) async fn show_page(
    State(site): State<Arc<ConsoleState>>,
    visitor: LoggedInUser,
    fields: FormFields,
) -> Result<Response, ErrorPage> {
    let status = site.api.status().await?;
    // Bookmarks from earlier releases use the parameter `name`.
    let name = if fields.get("service").is_empty() { fields.get("name") } else { fields.get("service") };
    let service = find::service_by_name(&status, name)?;
    let traffic = site.live_traffic.get(&site.api).await;
    let state = site.api.replicated_state();
    let visits = site.visits.latest(&site.api).await;
    let readiness = ReadinessFacts::new(&status, &state, &visits).judge(service, &visitor);
    let mut view = ServiceView::new(service, None, MAX_LISTED_BACKENDS);
    let mut requests: Option<RequestsTable> = None;
    if service.mode == Mode::Http.to_wire() {
        let listed =
            view.backends.iter().filter_map(|row| service.backends.iter().find(|b| b.name == row.name));
        view.statistics = listed.map(|b| RequestStatistics::new(b, traffic.of(name, &b.name))).collect();
        requests = Some(RequestsTable::read(&site, &visitor, name, "", MAX_EMBEDDED_REQUESTS).await);
    }
    let live_fragment = ServiceStatusFragment {
        service: view,
        is_operator: visitor.is_operator(),
        is_managed: service.manager.is_some(),
        readiness: match fields.has("new") {
            true => readiness,
            false => readiness.filter(Readiness::is_website).map(Readiness::shortened),
        },
        own_responses: service.http.as_ref().map(describe_responses).unwrap_or_default(),
        requests,
    };
    let query = [("service", name), ("new", fields.get("new"))];
    let live_fragment = AutoRefreshFragment::render("/service", &query, &live_fragment)?;
    if let Some(part) = live_fragment.poll_response(&fields) {
        return Ok(part);
    }
    let graphs = RecentGraphs::read(&site, &visitor, name, "", fields.get("span")).await;
    let ServiceView { name, endpoint, description, .. } = ServiceView::new(service, None, 0);
    let config: Option<Service> = state.service_named(&name).map(|known| known.to_config(false));
    let client_usage: Option<ClientUsageSection> = match &config {
        Some(config) => ClientUsageSection::read(&site, &visitor, config, service.manager.is_some()).await,
        None => None,
    };
    let mut facts = config.as_ref().map(settings::summarize_settings).unwrap_or_default();
    facts.extend((status.groups.len() > 1).then(|| ("VIP group", service.group.clone())));
    let layout = site.page_layout(&visitor, "service").await;
    Ok(page::render_html_response(&ServicePage {
        layout,
        label: settings::site_label(service),
        name,
        endpoint,
        description,
        is_managed: service.manager.is_some(),
        settings_summary: facts,
        live_fragment,
        client_usage,
        graphs,
    }))
}

fn describe_responses(http: &HttpCounters) -> String {
    let counts: [u64; 5] =
        [http.answers_1xx, http.answers_2xx, http.answers_3xx, http.answers_4xx, http.answers_5xx];
    let classes = (1..).zip(counts).filter(|(_, count)| *count > 0);
    let parts: Vec<String> =
        classes.map(|(class, count)| format!("{class}xx: {}", format_grouped_digits(count))).collect();
    parts.join(" · ")
}
