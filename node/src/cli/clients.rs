//! `komainu client`: follows, resets and blocks a client.

use komainu_proto::admin::{
    BlockedClient, ClientBlockListRequest, ClientBlockRequest, ClientRequest, ClientResetResponse,
    ClientShowResponse, ClientUsageRequest,
};
use komainu_system::saturating_millis;
use komainu_view::json;
use komainu_view::render::clock::format_as_local_time;
use komainu_view::render::table::Table;
use komainu_view::render::time::format_duration;

use super::CliError;
use super::args::ClientCommand;
use super::client_usage::list_usage;
use super::connect::Client;
use super::failures::failures_table;
use super::output::Output;

pub(super) async fn run(client: &Client, output: &Output, command: ClientCommand) -> Result<(), CliError> {
    let mut admin = client.admin_grpc_client.clone();
    match command {
        ClientCommand::Show { address } => {
            let response = client
                .await_response_with_timeout(
                    admin.client_show(ClientRequest { address: address.to_string() }),
                )
                .await?;
            output.print_json_or_text(&json::to_api_json(&response), || format_client(&response))
        }
        ClientCommand::Usage { service, limit } => {
            list_usage(client, output, ClientUsageRequest { service, limit: Some(limit) }).await
        }
        ClientCommand::Reset { address } => {
            let response = client
                .await_response_with_timeout(
                    admin.client_reset(ClientRequest { address: address.to_string() }),
                )
                .await?;
            output.print_json_or_text(&json::to_api_json(&response), || format_reset(&response))
        }
        ClientCommand::Block { address, duration, reason } => {
            let duration_ms = duration.map(saturating_millis);
            let request = ClientBlockRequest {
                address: address.clone(),
                duration_ms,
                reason: reason.unwrap_or_default(),
            };
            let response = client.await_response_with_timeout(admin.client_block(request)).await?;
            let end = duration_ms.map(|ms| format!(" for {}", format_duration(ms))).unwrap_or_default();
            output.print_json_or_text(&json::to_cli_json(&response), || {
                format!("{address}: blocked on all services{end}\n")
            })
        }
        ClientCommand::Unblock { address } => {
            let response = client
                .await_response_with_timeout(admin.client_unblock(ClientRequest { address: address.clone() }))
                .await?;
            let result = if response.applied { "the block has ended" } else { "there was no such block" };
            output.print_json_or_text(&json::to_cli_json(&response), || format!("{address}: {result}\n"))
        }
        ClientCommand::Blocks => {
            let response = client
                .await_response_with_timeout(admin.client_block_list(ClientBlockListRequest {}))
                .await?;
            output.print_json_or_text(&json::to_cli_json_list(&response.blocks), || {
                table_or(&blocks_table(&response.blocks), "no client is blocked")
            })
        }
    }
}

fn table_or(table: &Table, if_empty: &str) -> String {
    if table.is_empty() { format!("{if_empty}\n") } else { table.to_string() }
}

fn blocks_table(blocks: &[BlockedClient]) -> Table {
    let mut table = Table::new(["BLOCKED", "SINCE", "UNTIL", "BY", "REASON"]);
    for block in blocks.iter().cloned() {
        let until = block.until_unix_ms.map_or_else(|| "-".to_owned(), format_as_local_time);
        table.row([block.address, format_as_local_time(block.since_unix_ms), until, block.who, block.reason]);
    }
    table
}

fn format_client(response: &ClientShowResponse) -> String {
    let mut persistence = Table::new(["SERVICE", "STICKS TO", "EXPIRES IN"]);
    for entry in response.persistence.iter().cloned() {
        persistence.row([entry.service, entry.backend, format_duration(entry.left_ms)]);
    }
    let mut connections = Table::new(["CONNECTION", "SERVICE", "BACKEND", "STATE", "NODE"]);
    for flow in response.connections.iter().cloned() {
        connections.row([flow.client, flow.service, flow.backend, flow.state, flow.node]);
    }
    let mut parts = vec![
        table_or(&blocks_table(&response.blocks), "the client is not blocked"),
        table_or(&persistence, "the client has no persistence entry"),
        table_or(&connections, "the client has no tracked connection"),
        table_or(&failures_table(response.failures.clone()), "no failure is recorded"),
    ];
    parts.extend(response.notes.iter().map(|note| format!("{note}\n")));
    parts.join("\n")
}

fn format_reset(response: &ClientResetResponse) -> String {
    let mut lines: Vec<String> = response
        .entries
        .iter()
        .map(|entry| format!("{}: the client no longer sticks to {}", entry.service, entry.backend))
        .collect();
    lines.push(
        if lines.is_empty() { "the client has no persistence entry" } else { "open connections continue" }
            .to_owned(),
    );
    lines.extend(response.notes.iter().cloned());
    lines.join("\n") + "\n"
}
