//! The web console: cluster status and administration in a browser.
//!
//! Every page is a client of `komainu.admin.v1` and uses the same calls and roles as gRPC
//! ([`api`]). The console runs on its own thread at a lower priority than the rest of the daemon,
//! and every request is bounded. A flood of requests, a hang or a panic in the console therefore
//! does not affect forwarding or leases.
//!
//! | Module | Contents |
//! |---|---|
//! | [`listen`], [`certificate`] | TLS, connection limits, and the console's own certificate |
//! | [`api`], [`console_state`] | Calls to the admin API, and the state that all pages share |
//! | [`management_address`] | The console on a VIP, and the exchange of sessions with other nodes |
//! | [`lockout`], [`login`], [`session`] | Lockout after failed logins, login and logout |
//! | [`message`] | The daemon's messages, with pages in place of shell commands |
//! | [`page`], [`page_layout`], [`form`], [`auto_refresh`] | Error pages, page frame, form reading, auto-refresh |
//! | [`overview`], [`service`], [`backend`] | Status of the cluster, a service and a backend |
//! | [`machine`], [`node`], [`client`] | Status of a backend machine, a node and a client |
//! | [`address_lists`], [`client_usage`] | Named address lists; the busiest and the limited clients of a site |
//! | [`settings`], [`find`], [`backend_names`] | Summaries of a service's settings; lookup by name; generated names |
//! | [`site_table`], [`site_summary`], [`problems`], [`search`] | Tables of services and machines, problems by cause, search results |
//! | [`service_view`], [`live_traffic`] | The rows of a service's backends; the traffic of the last minutes |
//! | [`graph`], [`graphs`], [`period`], [`traffic_table`] | Graphs and tables of a period of the traffic history |
//! | [`applied_forms`], [`rollback_notice`] | The input of applied forms, which is offered again after a rollback |
//! | [`action_page`], [`action`], [`effect`] | Routine actions such as a drain, each with a preview |
//! | [`edit`], [`document`], [`apply`] | The configuration as forms and as TOML |
//! | [`readiness`], [`visits`], [`visit_button`], [`remedy`], [`remedy_offer`] | Whether a site works, and the change that repairs it |
//! | [`pending`], [`confirm`] | A change that waits for confirmation, and its page |
//! | [`check_test`] | Running a health check on demand |
//! | [`certificates`], [`uploads`] | Certificates of HTTPS services, and uploads under review |
//! | [`signing_request`], [`support`] | Certificate signing requests; download of the support file |
//! | [`alerts`], [`users`], [`login_methods`], [`backup`] | Alert receivers, users, OpenID Connect and LDAP, and backup download |
//! | [`history`], [`report`] | Revisions and events; past outages and errors |
//!
//! HTML templates are in `templates/`, and static files are in `static/`. `htmx.min.js` is
//! [htmx](https://htmx.org) 2.0.11, under the licence in the same directory.

#![forbid(unsafe_code)]

mod action;
mod action_page;
mod address_lists;
mod alerts;
mod api;
mod applied_forms;
mod apply;
mod auto_refresh;
mod backend;
mod backend_names;
mod backup;
mod certificate;
mod certificates;
mod check_test;
mod client;
mod client_usage;
mod confirm;
mod conflicts;
mod console_state;
mod document;
mod edit;
mod effect;
mod failures;
mod find;
mod first_steps;
mod form;
mod graph;
mod graph_marks;
mod graphs;
mod history;
mod listen;
mod live_traffic;
mod lockout;
mod login;
mod login_methods;
mod machine;
mod management_address;
mod menu;
mod message;
mod node;
mod overview;
mod page;
mod page_layout;
mod pending;
mod period;
mod posted_form;
mod problems;
mod readiness;
mod remedy;
mod remedy_offer;
mod report;
mod requests;
mod rollback_notice;
mod search;
mod service;
mod service_view;
mod session;
mod settings;
mod signing_request;
mod site_summary;
mod site_table;
mod support;
mod traffic_shares;
mod traffic_table;
mod uploads;
mod users;
mod verification;
mod visit_button;
mod visits;

use std::sync::Arc;
use std::time::Duration;

use api::ApiClient;
use axum::Router;
use axum::extract::{DefaultBodyLimit, Path, Request, State};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use console_state::ConsoleState;
use komainu_admin::api::Context;
use komainu_cluster::own_ports::ListenerConnectionFilter;
use komainu_config::NodeConfig;
use komainu_system::priority::lower_thread_priority;
use listen::Listener;
use lockout::LoginLockout;
pub use login::oidc::OIDC_CALLBACK_PATH;
use tokio::runtime::Handle;
use tokio::sync::watch;
use uploads::Uploads;

/// The name of the console's threads. A panic on one of them does not abort the daemon.
pub const THREAD_NAME: &str = "console";
/// The maximum time that handling a request may take.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(25);
/// The same for an address list, which a slow link takes longer to upload.
const LIST_REQUEST_TIMEOUT: Duration = Duration::from_secs(120);

/// The number of threads for password hashing (about 20 MiB and 50 ms per password) and for diffs
/// of large configurations.
const MAX_BLOCKING_THREADS: usize = 2;

/// A console that has bound its address and loaded its certificate, but is not serving yet.
pub struct Console {
    listener: Listener,
    certificate: Arc<certificate::OwnCertificate>,
    config: NodeConfig,
}

impl Console {
    /// Loads or generates the certificate and binds the address. Returns `None` if the node file
    /// has no `[console]` section.
    ///
    /// # Errors
    /// Returns a message for the user if the certificate or the address cannot be used.
    pub fn open(config: &NodeConfig) -> Result<Option<Console>, String> {
        let Some(console) = &config.console else { return Ok(None) };
        let certificate = Arc::new(certificate::OwnCertificate::load(config, console)?);
        let tls = certificate::tls_acceptor(certificate.clone());
        let listener = Listener::open(console.listen, tls)
            .map_err(|reason| format!("console.listen: {}: {reason}", console.listen))?;
        Ok(Some(Console { listener, certificate, config: config.clone() }))
    }

    /// Serves the console on its own thread until `stop` becomes true. API calls run on the
    /// caller's runtime.
    ///
    /// # Errors
    /// The thread cannot be created.
    pub fn start(self, context: Context, stop: watch::Receiver<bool>) -> std::io::Result<()> {
        let guard = ListenerConnectionFilter::new(context.cluster.cluster_view_watch());
        let site = Arc::new(ConsoleState {
            sessions: context.shared_console.sessions.clone(),
            api: ApiClient::new(context, stop.clone(), Handle::current()),
            applied_forms: applied_forms::AppliedForms::default(),
            login_lockout: LoginLockout::default(),
            waiting_logins: std::sync::Mutex::default(),
            live_traffic: live_traffic::LiveTrafficCache::default(),
            visits: visits::Visits::default(),
            certificate_uploads: Uploads::new(uploads::MAX_CERTIFICATE_UPLOADS),
            list_uploads: Uploads::new(address_lists::MAX_LIST_UPLOADS),
            large_form_semaphore: Arc::new(tokio::sync::Semaphore::new(
                posted_form::MAX_CONCURRENT_LARGE_FORMS,
            )),
            health_check_test_semaphore: tokio::sync::Semaphore::new(1),
            password_hashing_permit: tokio::sync::Semaphore::new(1),
            config: self.config,
        });
        let serve = move || {
            lower_thread_priority();
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .thread_name(THREAD_NAME)
                .max_blocking_threads(MAX_BLOCKING_THREADS)
                .build();
            let runtime = match runtime {
                Ok(runtime) => runtime,
                Err(error) => return tracing::error!("failed to start the console: {error}"),
            };
            let (publisher, management) = watch::channel(None);
            runtime.block_on(async {
                tokio::select! {
                    () = self.listener.serve(routes(site.clone()), guard, management) => {}
                    () = management_address::follow_cluster(&site, self.certificate, publisher) => {}
                    () = komainu_admin::api::service::wait_for_shutdown(stop) => {}
                }
            });
            runtime.shutdown_background();
        };
        std::thread::Builder::new().name(THREAD_NAME.to_owned()).spawn(serve).map(drop)
    }
}

fn routes(site: Arc<ConsoleState>) -> Router {
    Router::new()
        .route("/", get(overview::show_page))
        .route("/service", get(service::show_page))
        .route("/services", get(site_table::show_services))
        .route("/machines", get(site_table::show_machines))
        .route("/failures", get(failures::show_page))
        .route("/requests", get(requests::show_page))
        .route("/client", get(client::show_page))
        .route("/client-usage", get(client_usage::refresh_table))
        .route("/address-list", get(address_lists::show_page).post(address_lists::submit_form))
        .route("/graphs", get(graphs::show_graphs))
        .route("/server", get(backend::show_page))
        // Earlier releases used the `/live` paths for auto-refresh. A browser tab that stays open
        // across an upgrade still polls them, and must be redirected to the login page.
        .route("/live", get(overview::show_page))
        .route("/service/live", get(service::show_page))
        .route("/server/live", get(backend::show_page))
        .route("/machine", get(machine::show_page))
        .route("/node", get(node::show_page))
        .route("/add", get(backend::show_add_form))
        .route("/act", get(action_page::preview_action).post(action_page::perform_action))
        .route("/visit", post(visit_button::visit_now))
        .route("/edit/remedy", post(remedy::apply_remedy))
        .route("/edit/services", get(edit::many_services::show_form).post(edit::many_services::submit_form))
        .route("/edit/{kind}", get(edit::show_form).post(edit::submit_form))
        .route("/rolled-back-form", get(rollback_notice::refresh_rollback_notice))
        .route("/document", get(document::show_editor).post(document::preview_changes))
        .route("/document/apply", post(document::apply_edited_config))
        .route("/confirm", get(confirm::show_page))
        .route("/pending", get(confirm::refresh_banner))
        .route("/test", post(check_test::submit_health_check_test))
        .route("/certificates", get(certificates::show_page).post(certificates::upload_certificate))
        .route("/certificates/account", post(certificates::create_acme_account))
        .route(
            "/certificates/dns",
            get(certificates::dns_provider::show_page).post(certificates::dns_provider::change),
        )
        .route("/certificate", get(certificates::show_certificate))
        .route("/csr", get(signing_request::show_page).post(signing_request::create))
        .route("/csr/download", get(signing_request::download))
        .route("/csr/cancel", post(signing_request::cancel))
        .route("/alerts", get(alerts::show_page).post(alerts::send_test_alert))
        .route("/receiver", post(alerts::submit_alert_receiver_form))
        .route("/users", get(users::show_page).post(users::save_user))
        .route("/history", get(history::show_page))
        .route("/history/{revision}", get(history::show_revision))
        .route("/report", get(report::show_page))
        .route("/report.csv", get(report::download_csv))
        .route("/backup", get(backup::show_page).post(backup::download))
        .route("/backup/secret", post(backup::rotate_secret))
        .route("/support", post(support::download))
        .route("/login", get(login::show_page).post(login::log_in))
        .route("/login/oidc", get(login::oidc::begin))
        .route(OIDC_CALLBACK_PATH, get(login::oidc::finish))
        .route("/company-login", get(login_methods::show_page).post(login_methods::submit_form))
        .route("/logout", post(login::log_out))
        .route("/static/{name}", get(static_file))
        .fallback(page::not_found)
        // `posted_form::read_form` enforces each page's own limit on the body size.
        .layer(DefaultBodyLimit::disable())
        .with_state(site.clone())
        .layer(from_fn_with_state(site, name_responding_node))
        .layer(from_fn(apply_timeout_and_security_headers))
}

/// Tells an open page which node has answered its poll. On a management address, that changes in a
/// failover.
async fn name_responding_node(
    State(site): State<Arc<ConsoleState>>,
    request: Request,
    next: Next,
) -> Response {
    let is_poll = request.headers().contains_key("hx-request");
    let mut response = next.run(request).await;
    if is_poll
        && response.status().is_success()
        && let Ok(name) = HeaderValue::from_str(&site.api.node_name())
    {
        response.headers_mut().insert("x-komainu-node", name);
    }
    response
}

/// Limits the duration of a request, and adds the headers that forbid caching and content from
/// other origins.
async fn apply_timeout_and_security_headers(request: Request, next: Next) -> Response {
    let limit: Duration = match request.uri().path() {
        "/login" | "/company-login" | "/certificates/dns" => komainu_login::provider::CALLER_TIMEOUT,
        "/address-list" => LIST_REQUEST_TIMEOUT,
        _ => REQUEST_TIMEOUT,
    };
    let answer = tokio::time::timeout(limit, next.run(request)).await;
    let mut response = answer.unwrap_or_else(|_| {
        page::error_response(
            StatusCode::GATEWAY_TIMEOUT,
            "The cluster did not respond in time. Check whether your change was applied before you repeat it.",
        )
    });
    let headers = response.headers_mut();
    for (name, value) in [
        (
            header::CONTENT_SECURITY_POLICY,
            "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; form-action 'self'; \
             base-uri 'none'; frame-ancestors 'none'",
        ),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "same-origin"),
    ] {
        headers.insert(name, HeaderValue::from_static(value));
    }
    headers.entry(header::CACHE_CONTROL).or_insert(HeaderValue::from_static("no-store"));
    response
}

/// Serves the static files, which are compiled into the binary.
async fn static_file(Path(name): Path<String>, headers: HeaderMap) -> Response {
    let (kind, text) = match name.as_str() {
        "console.css" => ("text/css; charset=utf-8", include_str!("static/console.css")),
        "console.js" => ("text/javascript; charset=utf-8", include_str!("static/console.js")),
        "graphs.js" => ("text/javascript; charset=utf-8", include_str!("static/graphs.js")),
        "tabs.js" => ("text/javascript; charset=utf-8", include_str!("static/tabs.js")),
        "htmx.min.js" => ("text/javascript; charset=utf-8", include_str!("static/htmx.min.js")),
        "icon.svg" => ("image/svg+xml", include_str!("static/icon.svg")),
        _ => return page::error_response(StatusCode::NOT_FOUND, "This file does not exist."),
    };
    let tag = format!("\"{:08x}\"", crc32fast::hash(text.as_bytes()));
    let known = headers.get(header::IF_NONE_MATCH).is_some_and(|seen| seen.as_bytes() == tag.as_bytes());
    let common: [(HeaderName, &str); 2] = [(header::ETAG, &tag), (header::CACHE_CONTROL, "no-cache")];
    if known {
        return (StatusCode::NOT_MODIFIED, common).into_response();
    }
    (common, [(header::CONTENT_TYPE, kind)], text).into_response()
}
