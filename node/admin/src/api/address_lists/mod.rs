//! The calls that read and change address lists.

mod enforcement;
mod preview;
mod shut_out;
mod update;

use std::sync::Arc;

use komainu_proto::admin::{
    AddressListChangeResponse, AddressListDeleteRequest, AddressListGetRequest, AddressListGetResponse,
    AddressListListResponse,
};
use komainu_proto::error_details::truncate_text;
use komainu_proto::network::Network;
use komainu_proto::network_notation::parse_network;
use komainu_state::{
    AddressList, AddressListChange, AddressListUse, Change, MAX_LISTED_NETWORKS, NetworkSet, State,
};
use komainu_view::render::join_first;
use tonic::Status;

pub(super) use self::enforcement::enforced_index;
pub(super) use self::update::{Operation, update};
use super::context::Context;
use super::errors;
use super::review::changes;
use super::review::prediction::predict_commit;
use crate::identity::Caller;

/// The most networks that one response has as text.
const MAX_PAGE_LEN: usize = 50_000;
/// The most revisions that a note names.
const MAX_NAMED_REVISIONS: usize = 5;

pub(super) fn list(state: &State) -> AddressListListResponse {
    let uses: Vec<AddressListUse<'_>> = state.address_list_uses();
    let lists = state.address_lists.iter().map(|list| preview::describe_list(list, &uses));
    AddressListListResponse { lists: lists.collect(), max_networks: MAX_LISTED_NETWORKS as u32 }
}

pub(super) async fn get(
    state: Arc<State>,
    request: AddressListGetRequest,
) -> Result<AddressListGetResponse, Status> {
    let search = move || read_networks(&state, &request);
    tokio::task::spawn_blocking(search).await.map_err(|error| Status::internal(error.to_string()))?
}

fn read_networks(state: &State, request: &AddressListGetRequest) -> Result<AddressListGetResponse, Status> {
    let list: &AddressList =
        state.find_address_list(&request.name).map_err(errors::status_from_rejected_change)?;
    let matching: NetworkSet = match request.matching.trim() {
        "" => list.networks.clone(),
        text => overlapping(&list.networks, text)?,
    };
    let mut response = AddressListGetResponse {
        list: Some(preview::describe_list(list, &state.address_list_uses())),
        matches: matching.len() as u32,
        ..AddressListGetResponse::default()
    };
    if request.packed {
        response.packed = matching.packed().to_owned();
        return Ok(response);
    }
    let limit: usize =
        if request.limit == 0 { MAX_PAGE_LEN } else { MAX_PAGE_LEN.min(request.limit as usize) };
    let page = matching.as_slice().iter().skip(request.offset as usize).take(limit);
    response.networks = page.map(Network::to_string).collect();
    Ok(response)
}

fn overlapping(networks: &NetworkSet, text: &str) -> Result<NetworkSet, Status> {
    let wanted: Network = parse_network(text).ok_or_else(|| {
        let action = "write e.g. 198.51.100.7 or 198.51.100.0/24";
        errors::invalid_argument("matching", truncate_text(text), "is not an address or a network", action)
    })?;
    let overlaps = |network: &Network| network.includes(&wanted) || wanted.includes(network);
    Ok(networks.as_slice().iter().copied().filter(overlaps).collect())
}

pub(super) async fn delete(
    context: &Context,
    request: AddressListDeleteRequest,
    caller: &Caller,
) -> Result<AddressListChangeResponse, Status> {
    let state: Arc<State> = context.replicated_state();
    let networks: Option<&NetworkSet> = state.address_lists.get(&request.name).map(|list| &list.networks);
    let revisions: Vec<String> =
        state.revisions_with_address_list(&request.name).iter().map(u64::to_string).collect();
    let note: Option<String> = (!revisions.is_empty()).then(|| {
        let named: String = join_first(&revisions, MAX_NAMED_REVISIONS);
        format!("The list must be loaded again before you can restore a revision that names it: {named}.")
    });
    let change = Change::AddressList(AddressListChange::Delete { name: request.name });
    match request.dry_run {
        true => predict_commit(context, state.clone(), change).await?,
        false => changes::propose(context, change, caller).await?,
    };
    Ok(AddressListChangeResponse {
        changed: true,
        previous_digest: networks.map(preview::format_digest).unwrap_or_default(),
        removed: networks.map_or(0, |networks| networks.len() as u32),
        notes: Vec::from_iter(note),
        ..AddressListChangeResponse::default()
    })
}
