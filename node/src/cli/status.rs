//! Read-only commands: `status`, `flows`, `trace` and `version`.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use komainu_admin::name_hint::unknown_name_message;
use komainu_config::NodeConfig;
use komainu_config::redaction::redact;
use komainu_history::{MINUTE_MS, SAMPLE_INTERVAL_MS, round_down};
use komainu_proto::admin::{
    ExportRequest, FlowsRequest, Mode, ReportRequest, Service, ServiceReport, ServiceStatus, StatusRequest,
    StatusResponse, TraceRequest, VersionRequest,
};
use komainu_state::time::unix_time_ms;
use komainu_view::build::{self, VERSION};
use komainu_view::json;
use komainu_view::render::keywords;
use komainu_view::render::nagios::{NagiosCheckStatus, plugin_output};
use komainu_view::render::overview::format_overview;
use komainu_view::render::selection::ServiceSelection;
use komainu_view::render::table::Table;
use komainu_view::render::{status as text, time};

use super::CliError;
use super::args::ClientArgs;
use super::connect::Client;
use super::output::Output;
use crate::check::DaemonFacts;

/// The polling interval of commands that wait for the cluster.
pub const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The refresh interval of `status --watch`.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);
/// The time limit of `status --check`. It is below the 10 s after which NRPE gives up.
const NAGIOS_CHECK_TIMEOUT: Duration = Duration::from_secs(8);
/// Every balancer has delivered the traffic of an interval this long after its end.
const TRAFFIC_DELAY_MS: u64 = 3000;
/// The time limit for reading the response times.
const TRAFFIC_TIMEOUT: Duration = Duration::from_secs(2);

/// Fetches the status of the cluster.
///
/// # Errors
/// The node does not respond.
pub async fn fetch_cluster_status(client: &mut Client) -> Result<StatusResponse, CliError> {
    let mut admin = client.admin_grpc_client.clone();
    client
        .await_response_with_timeout(admin.status(StatusRequest::default()))
        .await
        .map(komainu_view::health::add_health_to_legacy_status)
}

/// Returns the service with this name.
///
/// # Errors
/// The service does not exist. The error suggests a similar name.
pub fn find_service<'a>(services: &'a [ServiceStatus], name: &str) -> Result<&'a ServiceStatus, CliError> {
    let known = services.iter().map(|s| s.name.as_str());
    services
        .iter()
        .find(|s| s.name == name)
        .ok_or_else(|| CliError::new(unknown_name_message("service", name, known)))
}

/// Prints the status once or, with `watch`, until the command is interrupted.
///
/// # Errors
/// The node does not respond.
pub async fn print_cluster_status(
    client: &mut Client,
    output: &Output,
    watch: bool,
    selection: &ServiceSelection,
) -> Result<(), CliError> {
    if !watch {
        let state = fetch_cluster_status(client).await?;
        if output.is_json() {
            return output.print_json(&json::to_cli_json(&state), false);
        }
        for name in &selection.services {
            find_service(&state.services, name)?;
        }
        return output.print_text(&format_status(client, &state, selection).await);
    }
    let mut ticks = tokio::time::interval(WATCH_INTERVAL);
    loop {
        ticks.tick().await;
        match fetch_cluster_status(client).await {
            Ok(state) if output.is_json() => output.print_json(&json::to_cli_json(&state), true)?,
            Ok(state) => {
                let text = format_status(client, &state, selection).await;
                output.clear_screen()?;
                output.print_text(&text)?;
            }
            // The node may be restarting, so keep watching until it is back.
            Err(CliError::Failed(lines)) => output.print_progress(&lines.join("\n")),
            Err(closed) => return Err(closed),
        }
    }
}

async fn format_status(client: &Client, status: &StatusResponse, selection: &ServiceSelection) -> String {
    if !selection.requests_details() {
        return format_overview(status);
    }
    text::format_status(status, selection, &fetch_last_minute(client, &status.services).await)
}

/// Fetches the traffic of the last minute, if one of `services` has response times. The result is empty if the node
/// does not send it in time, because the status matters more.
pub(super) async fn fetch_last_minute(client: &Client, services: &[ServiceStatus]) -> Vec<ServiceReport> {
    if !services.iter().any(|service| service.mode() == Mode::Http) {
        return Vec::new();
    }
    let until_ms = round_down(unix_time_ms().saturating_sub(TRAFFIC_DELAY_MS), SAMPLE_INTERVAL_MS);
    let request = ReportRequest {
        since_unix_ms: until_ms.saturating_sub(MINUTE_MS),
        until_unix_ms: Some(until_ms),
        max_intervals: Some(1),
        dashboard: true,
        ..ReportRequest::default()
    };
    let mut admin = client.admin_grpc_client.clone();
    let report = client.call_within(TRAFFIC_TIMEOUT, admin.report(request)).await;
    report.map(|report| report.services).unwrap_or_default()
}

/// Prints the health of `services`, or else of the cluster, as a Nagios plugin does. Returns the state for the exit
/// status.
pub async fn run_nagios_check(node: &ClientArgs, output: &Output, services: &[String]) -> NagiosCheckStatus {
    let query = async {
        let status = fetch_cluster_status(&mut Client::connect(node).await?).await?;
        for name in services {
            find_service(&status.services, name)?;
        }
        Ok(if services.is_empty() {
            status
        } else {
            komainu_view::health::narrow_to_services(status, services)
        })
    };
    // The exit status carries the result even if the output cannot be written.
    let error = match tokio::time::timeout(NAGIOS_CHECK_TIMEOUT, query).await {
        Ok(Ok(status)) => {
            let _ = output.print_json_or_text(&json::to_cli_json(&status), || plugin_output(&status));
            return NagiosCheckStatus::from_status(&status);
        }
        Ok(Err(CliError::Failed(lines))) => redact(&lines.join("; ")).into_owned(),
        Ok(Err(_)) => "the node returned no status".to_owned(),
        Err(_) => format!("the node did not respond within {} s", NAGIOS_CHECK_TIMEOUT.as_secs()),
    };
    let value = serde_json::json!({ "health": { "state": "unknown", "headline": error } });
    let _ = output.print_json_or_text(&value, || NagiosCheckStatus::Unknown.headline(&error) + "\n");
    NagiosCheckStatus::Unknown
}

/// Queries the daemon of the node file for `komainu check`, and stores each result in `facts`.
///
/// # Errors
/// The node file is invalid, or the daemon does not respond.
pub async fn read_daemon_facts(file: &Path, facts: &mut DaemonFacts) -> Result<(), CliError> {
    let node = Some(format!("unix:{}", NodeConfig::load_for_startup(file)?.admin_socket_path().display()));
    let client = Client::connect(&ClientArgs { node, ..ClientArgs::default() }).await?;
    let mut admin = client.admin_grpc_client.clone();
    let exported = client.await_response_with_timeout(admin.export(ExportRequest { revision: None })).await?;
    let http = |service: &Service| matches!(service.mode(), Mode::Http | Mode::Tcp);
    let document = exported.document.unwrap_or_default();
    facts.has_http = document.services.iter().any(http);
    if !document.groups.is_empty() {
        let status = client.await_response_with_timeout(admin.status(StatusRequest::default())).await?;
        facts.warnings = Some(status.warnings);
    }
    Ok(())
}

/// The client of a traced URL, unless the user names one.
const EXAMPLE_CLIENT: SocketAddr =
    SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1)), 40000);

/// Lists tracked connections.
///
/// # Errors
/// The service or backend does not exist, or an owner does not respond.
pub async fn list_flows(client: &mut Client, output: &Output, request: FlowsRequest) -> Result<(), CliError> {
    let mut admin = client.admin_grpc_client.clone();
    let mut stream = client.await_response_with_timeout(admin.flows(request)).await?;
    let mut flows = Vec::new();
    while let Some(flow) = stream.message().await? {
        flows.push(flow);
    }
    if output.is_json() {
        let flows = json::to_cli_json_list(&flows);
        return output.print_json(&flows, false);
    }
    let mut table =
        Table::new(["SERVICE/BACKEND", "PROTOCOL", "CLIENT", "PORT", "SNAT", "STATE", "IDLE", "NODE"]);
    for flow in flows {
        table.row([
            format!("{}/{}", flow.service, flow.backend),
            keywords::protocol_keyword(flow.protocol).to_owned(),
            flow.client,
            flow.port.map_or_else(|| "-".to_owned(), |port| port.to_string()),
            flow.snat.unwrap_or_else(|| "-".to_owned()),
            flow.state,
            time::format_duration(flow.idle_ms),
            flow.node,
        ]);
    }
    output.print_text(&table.to_string())
}

/// Prints which backend a connection would reach.
///
/// # Errors
/// The service does not exist, or its owner does not respond.
pub async fn trace_connection(
    client: &mut Client,
    output: &Output,
    (url, service): (Option<String>, Option<String>),
    from: Option<SocketAddr>,
    port: Option<u16>,
) -> Result<(), CliError> {
    let mut admin = client.admin_grpc_client.clone();
    let (from, service) = (from.unwrap_or(EXAMPLE_CLIENT), service.unwrap_or_default());
    let request =
        TraceRequest { service: service.clone(), from: from.to_string(), port: port.map(Into::into), url };
    let trace = client.await_response_with_timeout(admin.trace(request)).await?;
    // Release 0.7.0 does not name the service.
    let service = if trace.service.is_empty() { &service } else { &trace.service };
    let backend = |name: &Option<String>| name.clone().unwrap_or_else(|| "none".to_owned());
    let text = {
        let slot = trace.slot.map_or_else(String::new, |slot| format!(", Maglev slot {slot}"));
        let remembered = if trace.remembered { "tracked" } else { "not tracked" };
        format!(
            "{from} -> {service} on {}: a new flow goes to {}, an existing one to {} ({remembered}{slot})\n{}\n",
            trace.node,
            if trace.new_by.is_empty() { backend(&trace.new) } else { trace.new_by.clone() },
            backend(&trace.existing),
            trace.reason
        )
    };
    output.print_json_or_text(&json::to_cli_json(&trace), || text)
}

/// Prints the versions of this binary and of the queried node.
///
/// # Errors
/// The node does not respond.
pub async fn print_versions(client: &mut Client, output: &Output) -> Result<(), CliError> {
    let mut admin = client.admin_grpc_client.clone();
    let answer = client.await_response_with_timeout(admin.version(VersionRequest {})).await?;
    let value = serde_json::json!({
        "client": VERSION, "client_build": build::build_id(), "node": answer.version, "node_build": answer.build, "api": answer.api
    });
    output.print_json_or_text(&value, || {
        let both = [(VERSION, build::build_id()), (answer.version.as_str(), answer.build.as_str())];
        let [own, node] = both.map(|(version, its)| build::format_version(version, its, both.into_iter()));
        format!("komainu {own}, node {node} ({})\n", answer.api)
    })
}
