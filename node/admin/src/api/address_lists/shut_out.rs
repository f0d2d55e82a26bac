//! Finds the current clients that a change of an address list shuts out.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use komainu_proto::admin::{AddressListChangeResponse, FlowsRequest, RequestsRequest, ShutOutClient};
use komainu_proto::diagnostics::{ChangeWarning, FieldWarning};
use komainu_proto::domain::Http;
use komainu_proto::network_entry::NetworkEntry;
use komainu_state::time::unix_time_ms;
use komainu_state::{AddressLists, ServiceState, State};
use komainu_view::render::join_first;
use tokio::time::timeout;
use tonic::Status;

use crate::api::context::Context;
use crate::api::status::{flows, requests};

/// The most connections that are examined.
const MAX_EXAMINED_CONNECTIONS: u32 = 20_000;
/// A client counts as current for this long after a request.
const MAX_REQUEST_AGE_MS: u64 = 15 * 60_000;
/// The time limit for the balancers' responses.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// The most clients that a response lists.
const MAX_LISTED_CLIENTS: usize = 100;
/// The most addresses that the warning names.
const MAX_NAMED_CLIENTS: usize = 5;

/// Addresses of clients, each with the name of the service or the listener that it uses.
type Clients = BTreeSet<(IpAddr, String)>;

/// Adds the clients that `state` admits and `lists_after` does not to `response`.
pub(super) async fn report(
    context: &Context,
    state: Arc<State>,
    lists_after: AddressLists,
    response: &mut AddressListChangeResponse,
) -> Result<(), Status> {
    let clients: Clients = current_clients(context, &mut response.notes).await;
    let search = move || find_shut_out(&state, &lists_after, &clients);
    let shut_out: Clients =
        tokio::task::spawn_blocking(search).await.map_err(|error| Status::internal(error.to_string()))?;
    let mut addresses: Vec<String> = shut_out.iter().map(|(address, _)| address.to_string()).collect();
    addresses.dedup();
    if addresses.is_empty() {
        return Ok(());
    }
    let list: String = response.list.as_ref().map(|list| list.name.clone()).unwrap_or_default();
    let clients: String = join_first(&addresses, MAX_NAMED_CLIENTS);
    let data = ChangeWarning::ClientsShutOut { list: list.clone(), clients, count: addresses.len() as u64 };
    response.warnings.push(FieldWarning::new("address list", list, data).to_wire());
    response.shut_out_count = addresses.len() as u32;
    let listed = shut_out.into_iter().take(MAX_LISTED_CLIENTS);
    response.shut_out =
        listed.map(|(address, service)| ShutOutClient { address: address.to_string(), service }).collect();
    Ok(())
}

/// Returns the clients with an open connection or a recent request. `notes` says what is missing.
async fn current_clients(context: &Context, notes: &mut Vec<String>) -> Clients {
    let flows_request = FlowsRequest { limit: Some(MAX_EXAMINED_CONNECTIONS), ..FlowsRequest::default() };
    let requests_request = RequestsRequest { limit: Some(requests::MAX_LIMIT), ..RequestsRequest::default() };
    let (connections, recent) = tokio::join!(
        timeout(QUERY_TIMEOUT, flows::list(context, flows_request)),
        timeout(QUERY_TIMEOUT, requests::list(context, requests_request)),
    );
    let connections = connections.ok().and_then(Result::ok);
    let recent = recent.ok().and_then(Result::ok);
    if connections.is_none() || recent.as_ref().is_none_or(|recent| !recent.missing_nodes.is_empty()) {
        notes
            .push("Not every balancer has reported its clients, so more of them may be shut out.".to_owned());
    }
    if connections.as_ref().is_some_and(|all| all.len() >= MAX_EXAMINED_CONNECTIONS as usize) {
        notes.push(format!(
            "Only {MAX_EXAMINED_CONNECTIONS} connections were examined for clients that are shut out."
        ));
    }
    let connected = connections.into_iter().flatten().filter_map(|flow| {
        let client: SocketAddr = flow.client.parse().ok()?;
        Some((client.ip().to_canonical(), flow.service))
    });
    let oldest_ms: u64 = unix_time_ms().saturating_sub(MAX_REQUEST_AGE_MS);
    let requests = recent.into_iter().flat_map(|recent| recent.requests);
    let requesting = requests.filter(|request| request.at_unix_ms >= oldest_ms).filter_map(|request| {
        let client: IpAddr = request.client.parse().ok()?;
        Some((client.to_canonical(), request.service))
    });
    connected.chain(requesting).collect()
}

/// An idle connection to a listener does not show its service. It counts if no service there admits the client.
fn find_shut_out(state: &State, lists_after: &AddressLists, clients: &Clients) -> Clients {
    let mut services_by_place: BTreeMap<String, Vec<&ServiceState>> = BTreeMap::new();
    for service in state.services.iter().filter(|service| !service.is_further) {
        services_by_place.entry(service.config.name.clone()).or_default().push(service);
        for listener in State::listen_addresses(&service.config).filter(|_| service.config.mode.is_proxied())
        {
            services_by_place.entry(listener.to_string()).or_default().push(service);
        }
    }
    let lists_before: &AddressLists = &state.address_lists;
    let shut_out = clients.iter().filter_map(|(client, place)| {
        let mut admitting = services_by_place
            .get(place)?
            .iter()
            .filter(|service| admits(service, *client, lists_before))
            .peekable();
        let name: &String = &admitting.peek()?.config.name;
        let loses_all: bool = admitting.all(|service| {
            !admits(service, *client, lists_after)
                || fails_by_trust(service, *client, lists_before, lists_after)
        });
        loses_all.then(|| (*client, name.clone()))
    });
    shut_out.collect()
}

/// `allow` and `deny` do not apply to a trusted proxy, but to the clients behind it.
fn admits(service: &ServiceState, client: IpAddr, lists: &AddressLists) -> bool {
    let is_trusted = |http: &Http| {
        lists.contains(&http.forwarded_from, client) || lists.contains(&http.proxy_protocol_from, client)
    };
    service.config.http.as_ref().is_some_and(is_trusted)
        || (lists.allows_client(&service.config, client) && !service.is_closed_to(client, lists))
}

/// Returns whether a client fails because it becomes a trusted proxy, or is no longer one. The PROXY header is either
/// required or invalid, and `forwarded_only` admits only the trusted proxies.
fn fails_by_trust(
    service: &ServiceState,
    client: IpAddr,
    before: &AddressLists,
    after: &AddressLists,
) -> bool {
    let Some(http) = &service.config.http else { return false };
    let trust =
        |entries: &[NetworkEntry]| (before.contains(entries, client), after.contains(entries, client));
    let (sent_header, sends_header) = trust(&http.proxy_protocol_from);
    sent_header != sends_header || (http.forwarded_only && trust(&http.forwarded_from) == (true, false))
}

#[cfg(test)]
mod tests {
    use komainu_proto::network::Network;
    use komainu_state::{AddressList, Change, Command};

    use super::*;

    const CONFIG_TOML: &str = "
        group = [{ name = 'web', vips = ['192.0.2.100'] }]
        [[service]]
        name = 'staff'
        group = 'web'
        vip = '192.0.2.100'
        port = 80
        mode = 'http'
        allow = ['@office']
        http = { hosts = ['staff.example'], forwarded_from = ['@cdn'] }
        [[service]]
        name = 'shop'
        group = 'web'
        vip = '192.0.2.100'
        port = 80
        mode = 'http'
        http = { hosts = ['shop.example'], forwarded_from = ['@cdn'] }
        [[service]]
        name = 'hidden'
        group = 'web'
        vip = '192.0.2.100'
        port = 81
        mode = 'http'
        http = { forwarded_from = ['@cdn'], forwarded_only = true }
        [[service]]
        name = 'mail'
        group = 'web'
        vip = '192.0.2.100'
        port = 25
        mode = 'tcp'
        tcp = { proxy_protocol_from = ['@cdn'] }";

    fn lists(office: &str, cdn: &str) -> AddressLists {
        let list = |(name, networks): (&str, &str)| AddressList {
            name: name.to_owned(),
            networks: networks.split(' ').map(|text| text.parse::<Network>().unwrap()).collect(),
            ..AddressList::default()
        };
        [("office", office), ("cdn", cdn)].map(list).into_iter().collect()
    }

    #[test]
    fn only_clients_that_lose_their_access_are_reported() {
        let mut state = State::default();
        state.address_lists = lists("10.0.0.1 10.0.0.2 10.9.0.1", "10.9.0.1");
        let document = komainu_config::document::parse("test", CONFIG_TOML).unwrap().document;
        let change = Change::Apply { document, if_revision: None, confirm_within_ms: None };
        state.apply(1, &Command::from_leader(0, change)).unwrap();
        let mut clients = Clients::new();
        for address in ["10.0.0.1", "10.0.0.2", "10.0.0.3", "10.9.0.1"] {
            for place in ["staff", "shop", "192.0.2.100:80", "192.0.2.100:81", "192.0.2.100:25"] {
                clients.insert((address.parse().unwrap(), place.to_owned()));
            }
        }
        let shut_out = |after: AddressLists| -> Vec<String> {
            let found: Clients = find_shut_out(&state, &after, &clients);
            found.iter().map(|(address, service)| format!("{address} {service}")).collect()
        };
        assert_eq!(shut_out(lists("10.0.0.1", "10.9.0.1")), ["10.0.0.2 staff"]);
        assert_eq!(
            shut_out(lists("10.0.0.0/24", "10.9.0.2")),
            ["10.9.0.1 hidden", "10.9.0.1 mail", "10.9.0.1 staff"]
        );
    }
}
