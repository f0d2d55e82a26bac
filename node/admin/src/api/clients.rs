//! The calls `ClientShow` and `ClientReset`, which follow one client address across all services and balancers.

use std::net::IpAddr;

use komainu_proto::admin::{ClientResetResponse, ClientShowResponse, FailuresRequest, FlowsRequest};
use komainu_proto::cluster::{ClientPersistenceQuery, node_answer::Answer, node_query::Query};
use komainu_proto::domain::{Mode, Scheduler, Service};
use komainu_proto::error_details::truncate_text;
use komainu_runtime::balancer::Balancer;
use komainu_runtime::stickiness::client_persistence;
use komainu_state::State;
use tonic::Status;

use super::context::Context;
use super::query::query_node;
use super::status::backend_machines::join_names;
use super::status::{failures, flows};
use super::{client_blocks, errors};
use crate::audit::AUDIT_LOG_TARGET;

const MAX_LISTED_CONNECTIONS: u32 = 200;

/// Parses the address of one client.
///
/// # Errors
/// The text is not an IP address.
pub fn parse_address(text: &str) -> Result<IpAddr, Status> {
    let invalid = |_| {
        errors::invalid_argument(
            "address",
            truncate_text(text),
            "is not an IP address",
            "use one address without a port, such as 198.51.100.7",
        )
    };
    text.parse().map(|address: IpAddr| address.to_canonical()).map_err(invalid)
}

pub(super) async fn show(context: &Context, address: &str) -> Result<ClientShowResponse, Status> {
    let address = parse_address(address)?;
    let client = Some(address.to_string());
    let (persistence, connections, failures) = tokio::join!(
        query_persistence(context, address, false),
        flows::list(
            context,
            FlowsRequest {
                client: client.clone(),
                limit: Some(MAX_LISTED_CONNECTIONS),
                ..FlowsRequest::default()
            }
        ),
        failures::list(context, FailuresRequest { client, ..FailuresRequest::default() }),
    );
    let state = context.replicated_state();
    let mut notes = persistence.notes;
    notes.extend(
        connections.as_ref().err().map(|error| format!("The connections are unknown: {}.", error.message())),
    );
    notes.extend(name_services(&state, "The access lists of these services deny the client", |service| {
        !state.address_lists.allows_client(service, address)
    }));
    notes.extend(name_services(
        &state,
        "These services do not track every connection, so `komainu trace` shows their backend",
        may_have_untracked_connections,
    ));
    let blocks = state.client_blocks.iter().filter(|block| block.network.contains(address));
    Ok(ClientShowResponse {
        blocks: blocks.map(|block| client_blocks::to_message(block)).collect(),
        persistence: persistence.entries,
        connections: connections.unwrap_or_default(),
        failures: failures?.failures,
        notes,
    })
}

pub(super) async fn reset(
    context: &Context,
    address: &str,
    who: &str,
) -> Result<ClientResetResponse, Status> {
    let address = parse_address(address)?;
    let mut response = query_persistence(context, address, true).await;
    tracing::info!(target: AUDIT_LOG_TARGET, who, entries = response.entries.len(), "client reset {address}");
    let is_hashed =
        |service: &Service| matches!(service.scheduler, Scheduler::SourceIp | Scheduler::SourceIpShared);
    response.notes.extend(name_services(
        &context.replicated_state(),
        "These services hash the address, so they may select the same backend again",
        is_hashed,
    ));
    Ok(response)
}

fn may_have_untracked_connections(service: &Service) -> bool {
    let is_hashed =
        matches!(service.scheduler, Scheduler::Maglev | Scheduler::SourceIp | Scheduler::SourceIpShared);
    is_hashed
        && !service.mode.is_proxied()
        && service.mode != Mode::Nat
        && !service.track_connections
        && service.persistence_ms.is_none()
}

/// Completes a sentence with the names of the services that meet a condition, if there are any.
fn name_services(state: &State, sentence: &str, condition: impl Fn(&Service) -> bool) -> Option<String> {
    let configs = state.per_vip_states_by_service().map(|vips| &vips[0].config);
    let names: Vec<String> =
        configs.filter(|config| condition(config)).map(|config| config.name.clone()).collect();
    (!names.is_empty()).then(|| format!("{sentence}: {}.", join_names(&names)))
}

async fn query_persistence(context: &Context, address: IpAddr, reset: bool) -> ClientResetResponse {
    let view = context.cluster.current_cluster_view();
    let mut all = ClientResetResponse::default();
    for (node, name, is_alive) in failures::balancers(&view) {
        let query = Query::ClientPersistence(ClientPersistenceQuery { address: address.to_string(), reset });
        let answer = if is_alive { query_node(context, node, query).await.ok() } else { None };
        match answer {
            Some(Answer::ClientPersistence(of_node)) => all.entries.extend(of_node.entries),
            _ => all.notes.push(format!(
                "Node {name} is left out, because it does not respond or runs an earlier release."
            )),
        }
    }
    all.notes.extend(name_services(
        &view.state,
        "These services recognise a client by a cookie or another value, which only the client can discard",
        Service::is_sticky_by_content,
    ));
    all
}

/// Responds to the query of any node. This function blocks.
pub(super) fn persistence_of_balancer(
    balancer: &Balancer,
    query: &ClientPersistenceQuery,
) -> Option<ClientResetResponse> {
    let view = balancer.cluster.current_cluster_view();
    let entries = client_persistence::find(
        &view,
        balancer.lane().flow_sync()?,
        &balancer.proxy_statistics,
        query.address.parse().ok()?,
        query.reset,
    )?;
    Some(ClientResetResponse { entries, notes: Vec::new() })
}
