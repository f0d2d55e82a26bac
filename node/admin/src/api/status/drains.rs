//! Uses the balancers' counters to decide whether a backend has finished draining.

use komainu_cluster::ClusterView;
use komainu_proto::cluster::{CountersAnswer, StickyClients};
use komainu_proto::diagnostics::EventData;
use komainu_proto::domain::{AdminState, NodeId};
use komainu_state::time::unix_time_ms;
use komainu_state::{BackendState, ServiceState};

/// A client with a cookie or a token returns to a draining backend, and has no request open in
/// between. The backend therefore counts as drained only after this long without a request.
const STICKY_QUIET_TIME_MS: u64 = 60_000;
/// The time in which a balancer applies a drain, and reads the newest persistence entries from its proxy.
const SETTLING_TIME_MS: u64 = 3_000;

/// Returns the sticky clients for which a drain waits. Their `left_ms` is the time for which none may return
/// until the backend counts as drained. `of_owner` is the response of the group's owner.
pub(super) fn sticky_clients(
    view: &ClusterView,
    (service, backend): (&ServiceState, &BackendState),
    of_owner: Option<&CountersAnswer>,
    since_last_request_ms: Option<u64>,
) -> Option<StickyClients> {
    let config = &service.config;
    if backend.admin != AdminState::Draining || !config.remembers_clients() {
        return None;
    }
    let mut clients = StickyClients::default();
    if config.has_persistence_table() {
        match of_owner.and_then(|response| response.sticky_clients.get(&backend.id.0)) {
            Some(counted) => clients.clone_from(counted),
            // An earlier release never counts them, so waiting for it would block the drain.
            None if of_owner.is_some_and(|response| !response.counts_sticky_clients) => {}
            None if service.drain_awaits_sticky_clients(backend) => clients.left_ms = SETTLING_TIME_MS,
            None => {}
        }
    }
    if service.drain_awaits_sticky_clients(backend) && config.mode.is_proxied() {
        let quiet_ms =
            if config.has_client_side_stickiness() { STICKY_QUIET_TIME_MS } else { SETTLING_TIME_MS };
        let since_ms = since_last_request_ms.into_iter().chain(since_loss_of_proxy_ms(view)).min();
        clients.left_ms = clients.left_ms.max(since_ms.map_or(0, |since| quiet_ms.saturating_sub(since)));
    }
    Some(clients)
}

/// A lost proxy cannot say when it had its last request, so its loss counts as one.
fn since_loss_of_proxy_ms(view: &ClusterView) -> Option<u64> {
    if view.members.iter().any(|member| !member.alive && view.state.proxies.contains(&member.node.id)) {
        return Some(0);
    }
    let loss = view.state.events.iter().rfind(|event| matches!(event.data, EventData::ProxyDown { .. }))?;
    Some(unix_time_ms().abs_diff(loss.wall_ms))
}

/// Returns whether an idle draining backend must still wait for a proxy to apply the drain.
/// `is_idle` returns whether the traffic counters show no connections to a backend. `response_of`
/// returns a balancer's traffic counters.
pub(super) fn is_drain_awaiting_proxies<'a>(
    service: &ServiceState,
    view: &ClusterView,
    is_idle: impl Fn(&BackendState) -> bool,
    response_of: impl Fn(NodeId) -> Option<&'a CountersAnswer>,
) -> bool {
    let draining = service.configured_backends().filter(|b| b.admin == AdminState::Draining);
    let newest_drain = draining.filter(|b| is_idle(b)).filter_map(|b| Some(b.drain?.started_index)).max();
    let Some(index) = newest_drain.filter(|_| service.config.mode.is_proxied()) else { return false };
    let mut proxies = view.members.iter().filter(|m| m.alive && view.state.proxies.contains(&m.node.id));
    proxies.any(|m| !proxy_has_applied_raft_index(response_of(m.node.id), index))
}

/// Returns whether a balancer's proxy has applied the change at Raft log index `index`. Releases up
/// to 0.5.0 do not report the proxy's index. Any response from such a release counts as a
/// confirmation.
fn proxy_has_applied_raft_index(response: Option<&CountersAnswer>, index: u64) -> bool {
    response.is_some_and(|response| response.proxy_applied_index.is_none_or(|applied| applied >= index))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proxy_that_lags_or_does_not_respond_has_not_applied_a_drain() {
        let response = |proxy_applied_index| CountersAnswer { proxy_applied_index, ..Default::default() };
        assert!(!proxy_has_applied_raft_index(None, 7));
        assert!(!proxy_has_applied_raft_index(Some(&response(Some(6))), 7));
        assert!(proxy_has_applied_raft_index(Some(&response(Some(7))), 7));
        assert!(proxy_has_applied_raft_index(Some(&response(None)), 7));
    }
}
