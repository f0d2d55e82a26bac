//! `client usage`: lists the busiest and the limited clients of each site.

use komainu_proto::admin::{ClientUsage, ClientUsageRequest, SiteUsage};
use komainu_view::json;
use komainu_view::render::clock::format_as_local_time;
use komainu_view::render::table::Table;
use komainu_view::render::time::format_duration;

use super::CliError;
use super::connect::Client;
use super::output::Output;

pub(super) async fn list_usage(
    client: &Client,
    output: &Output,
    request: ClientUsageRequest,
) -> Result<(), CliError> {
    let mut admin = client.admin_grpc_client.clone();
    let response = client.await_response_with_timeout(admin.client_usage(request)).await?;
    for node in &response.missing_nodes {
        output.print_progress(&format!("warning: {node} did not respond, so its clients are missing"));
    }
    output.print_json_or_text(&json::to_cli_json_list(&response.sites), || format_sites(&response.sites))
}

fn format_sites(sites: &[SiteUsage]) -> String {
    let sites: Vec<&SiteUsage> = sites.iter().filter(|site| !site.clients.is_empty()).collect();
    let Some(period_ms) = sites.iter().map(|site| site.period_ms).max() else {
        return "no recent requests are recorded\n".to_owned();
    };
    let mut table = Table::new(["SERVICE", "CLIENT", "PER 10 S", "PER MINUTE", "AT ONCE", "LIMITED"]);
    for site in &sites {
        for client in &site.clients {
            table.row([
                site.service.clone(),
                client.client.clone(),
                client.peak_per_10s.to_string(),
                client.peak_per_minute.to_string(),
                client.peak_at_once.to_string(),
                describe_rejections(client),
            ]);
        }
    }
    let mut text = format!(
        "{table}These are the most requests of each client in the last {}.\n",
        format_duration(period_ms)
    );
    let sampled: Vec<&str> =
        sites.iter().filter(|site| site.is_estimate).map(|site| site.service.as_str()).collect();
    if !sampled.is_empty() {
        text += &format!("They are estimated from a sample for {}.\n", sampled.join(", "));
    }
    text
}

fn describe_rejections(client: &ClientUsage) -> String {
    match client.limited_requests {
        0 if client.is_exempt => "exempt".to_owned(),
        0 => "-".to_owned(),
        count => format!(
            "{count} by \"{}\", last at {}",
            client.limited_by,
            format_as_local_time(client.last_limited_unix_ms)
        ),
    }
}
