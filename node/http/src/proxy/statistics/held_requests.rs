//! Counts the requests that each client holds at this moment.

use std::collections::HashMap;
use std::net::IpAddr;

use komainu_state::State;

use super::{ProxyStatistics, lock};
use crate::proxy::limits::{self, rules};
use crate::proxy::runtime_api;

impl ProxyStatistics {
    /// Returns the number of requests by the internal name of a service and by client. This function blocks.
    ///
    /// A session names the peer of its socket. The clients behind a trusted proxy are therefore known only in a service
    /// with `client_requests`, from its stick table.
    pub fn count_held_requests(&self, state: &State) -> HashMap<String, HashMap<IpAddr, u32>> {
        let mut counts: HashMap<String, HashMap<IpAddr, u32>> = HashMap::new();
        for session in self.list_sessions().unwrap_or_default() {
            let service = state.service_with_internal_name(&session.service);
            let peer: IpAddr = session.client.ip().to_canonical();
            let is_proxy: bool =
                service.and_then(|service| service.config.http.as_ref()).is_some_and(|http| {
                    [&http.forwarded_from, &http.proxy_protocol_from]
                        .iter()
                        .any(|key| state.address_lists.contains(key, peer))
                });
            if !is_proxy {
                *counts.entry(session.service).or_default().entry(limits::client_of(peer)).or_default() += 1;
            }
        }
        let Some(socket) = lock(&self.process_registry).newest_runtime_api_socket.clone() else {
            return counts;
        };
        let services = state.per_vip_states_by_service().map(|vips| &vips[0].config);
        for service in services
            .filter(|service| service.http.as_ref().is_some_and(|http| http.client_requests.is_some()))
        {
            let command =
                format!("show table {} data.conn_cur gt 0", rules::table_name(service.internal_name()));
            let Ok(table) = runtime_api::query(&socket, &command) else { break };
            // These numbers replace those of the sessions, which include the requests that wait for their turn.
            counts
                .entry(service.internal_name().to_owned())
                .or_default()
                .extend(table.lines().filter_map(parse_entry));
        }
        counts
    }
}

fn parse_entry(line: &str) -> Option<(IpAddr, u32)> {
    let word = |name: &str| line.split(' ').find_map(|word| word.strip_prefix(name));
    Some((limits::client_of(word("key=")?.parse().ok()?), word("conn_cur=")?.parse().ok()?))
}
