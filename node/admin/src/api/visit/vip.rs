//! The part of a visit that goes through the VIP. The proxy responds to it without a backend.
//!
//! Only another balancer can connect to a VIP in mode `http`. Without one, the owner connects to its own proxy.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use komainu_cluster::ClusterView;
use komainu_health::probe::NetworkProber;
use komainu_health::probe::visit::{Page, RouteEnd};
use komainu_http::proxy::config::{VISIT_PATH, VISIT_STATUS};
use komainu_proto::cluster::vip_visit_answer::Outcome;
use komainu_proto::cluster::{VipVisitAnswer, VipVisitQuery, node_answer::Answer, node_query::Query};
use komainu_proto::domain::{Service, ServiceId};
use komainu_proto::host_pattern::host_matches;
use komainu_proto::http::internal_proxy_address;
use komainu_runtime::balancer::Balancer;
use komainu_runtime::clients::vip_probe::PENDING_REASON;
use komainu_runtime::peers::query_peers;
use komainu_state::time::unix_time_ms;
use komainu_state::{ServiceState, State};
use tokio::time::Instant;
use x509_parser::extensions::GeneralName;

use super::finding::{Finding, VisitCause};
use super::selection::{capable_balancers, owner_of};

/// The time limit of one request. It covers a lost SYN, and ends before a query between nodes does.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(1800);
const QUERY_TIMEOUT: Duration = Duration::from_millis(2500);
/// The pause between two attempts.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// After a change, a balancer needs this long to know whether it can probe a VIP.
const PROBE_SELECTION_TIME: Duration = Duration::from_millis(1500);
/// How long a failure is retried. The proxy may be reloading, and the end-to-end probe needs about 7 s to fail.
const MAX_RETRY_TIME: Duration = Duration::from_secs(10);

const TIMEOUT_REASON: &str = "the request has timed out";

/// Visits a service at one of its VIPs. Returns whether the request has crossed the network.
///
/// # Errors
/// Returns the finding if the proxy does not respond.
pub(super) async fn visit(balancer: &Balancer, service: &ServiceState, host: &str) -> Result<bool, Finding> {
    let started = Instant::now();
    let at = SocketAddr::new(service.config.vip, service.config.port);
    loop {
        let view = balancer.cluster.current_cluster_view();
        let is_early = started.elapsed() < PROBE_SELECTION_TIME;
        let (answer, is_remote) = attempt(balancer, &view, service, host, is_early).await;
        let reason = match answer.outcome() {
            Outcome::Reached
                if lacks_name(&answer.certificate, host) && has_certificate(&view.state, host) =>
            {
                format!("the certificate that it presents is not the one for {host}")
            }
            Outcome::Reached => return Ok(is_remote),
            Outcome::Untested => return Ok(false),
            Outcome::Pending | Outcome::Failed => answer.reason.clone(),
        };
        // An overloaded machine can be too slow for the request, although the probe does not fail.
        if reason == TIMEOUT_REASON && started.elapsed() >= MAX_RETRY_TIME {
            let summary = format!("The backends work, but the proxy at {at} has not responded in time.");
            return Err(Finding::unknown(VisitCause::VipUnreachable, summary));
        }
        if answer.outcome() == Outcome::Failed && !is_early || started.elapsed() >= MAX_RETRY_TIME {
            let summary =
                format!("The backends work, but the proxy does not serve the site at {at}: {reason}.");
            let advice = "Look for a warning about the VIP or the proxy in `komainu status`.";
            return Err(Finding::broken(VisitCause::VipUnreachable, summary).advise(advice));
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Responds to the query of the balancer that visits a site.
pub(crate) async fn answer(balancer: &Balancer, query: VipVisitQuery) -> VipVisitAnswer {
    let view = balancer.cluster.current_cluster_view();
    let Some(service) = view.state.service(ServiceId(query.service)) else {
        return outcome(Outcome::Pending, "the standby does not know the service");
    };
    let mut failure = None;
    if accepts_request(&view, service) {
        let at = SocketAddr::new(service.config.vip, service.config.port);
        match request(at, &service.config, &query.host).await {
            Ok(reached) => return reached,
            Err(reason) => failure = Some(reason),
        }
    }
    // The rules of the end-to-end probe know whether a failure from this node says anything about clients.
    let probe = balancer.vip_probes.service_results().into_iter().find(|probe| probe.service == service.id);
    match (probe, failure) {
        (Some(probe), _) if probe.is_responding == Some(false) => outcome(Outcome::Failed, &probe.reason),
        (Some(probe), Some(reason)) if probe.is_responding.is_some() || probe.reason == PENDING_REASON => {
            outcome(Outcome::Pending, &reason)
        }
        (_, failure) => outcome(Outcome::Untested, &failure.unwrap_or_default()),
    }
}

/// Returns the best result of one round, and whether it comes from another balancer than the owner.
async fn attempt(
    balancer: &Balancer,
    view: &ClusterView,
    service: &ServiceState,
    host: &str,
    is_early: bool,
) -> (VipVisitAnswer, bool) {
    let Some(owner) = owner_of(&view.state, service) else {
        return (outcome(Outcome::Pending, "its group has no owner"), false);
    };
    if view.state.proxies.is_empty() {
        return (outcome(Outcome::Pending, "no balancer runs the proxy"), false);
    }
    // Until then, the data path may have no proxy for a new site, and would count the request as a failed client.
    let installed_index: u64 = balancer.data_path.data_path_state().installed_raft_log_index();
    if is_early && installed_index < view.state.index {
        return (outcome(Outcome::Pending, "the data path has not installed the change"), false);
    }
    let standbys = capable_balancers(view).into_iter().filter(|node| *node != owner);
    let query = Query::VipVisit(VipVisitQuery { service: service.id.0, host: host.to_owned() });
    let responses = query_peers(&balancer.cluster, standbys, query, QUERY_TIMEOUT).await;
    let answers = responses.into_iter().filter_map(|(_, response)| match response {
        Answer::VipVisit(answer) => Some(answer),
        _ => None,
    });
    let order = [Outcome::Reached, Outcome::Failed, Outcome::Pending, Outcome::Untested];
    match answers.min_by_key(|answer| order.iter().position(|known| *known == answer.outcome())) {
        Some(answer) if answer.outcome() != Outcome::Untested => return (answer, true),
        Some(answer) if is_early && !answer.reason.is_empty() => {
            return (outcome(Outcome::Pending, &answer.reason), true);
        }
        _ => {}
    }
    let Some(address) = own_proxy_address(view, service).filter(|_| accepts_request(view, service)) else {
        return (outcome(Outcome::Untested, ""), false);
    };
    let result = request(address, &service.config, host).await;
    (result.unwrap_or_else(|reason| outcome(Outcome::Pending, &reason)), false)
}

/// Returns the internal address and port at which this node's proxy serves a service.
fn own_proxy_address(view: &ClusterView, service: &ServiceState) -> Option<SocketAddr> {
    let (node, config) = (view.node.id, &service.config);
    let listener =
        view.state.listeners.iter().find(|l| (l.config.vip, l.config.port) == (config.vip, config.port))?;
    let address = internal_proxy_address(node, listener.group, config.vip.is_ipv4());
    let port = listener.backends.first()?.config.port;
    view.state.proxies.contains(&node).then_some(SocketAddr::new(address, port))
}

/// Returns whether the proxy would respond to the request itself, and would count it neither as a client nor as a
/// failure. Otherwise only the end-to-end probe tests the VIP.
fn accepts_request(view: &ClusterView, service: &ServiceState) -> bool {
    let (state, config) = (&view.state, &service.config);
    let of_listener =
        state.services.iter().filter(|s| (s.config.vip, s.config.port) == (config.vip, config.port));
    let expects_proxy_header =
        of_listener.flat_map(|s| &s.config.http).any(|http| !http.proxy_protocol_from.is_empty());
    let has_own_handshake = config.http.iter().any(|http| http.tls_passthrough || http.client_ca.is_some());
    // The verdict on a certificate waits for a client's handshake, and during a take-over another machine may respond.
    let is_watched = state.pending.as_ref().is_some_and(|p| p.certificate.is_some() || p.cutover.is_some());
    let owner = owner_of(state, service).filter(|owner| state.proxies.contains(owner));
    let has_capable_owner = owner.is_some_and(|owner| capable_balancers(view).contains(&owner));
    has_capable_owner && !expects_proxy_header && !has_own_handshake && !is_watched
}

async fn request(address: SocketAddr, service: &Service, host: &str) -> Result<VipVisitAnswer, String> {
    let page = Page::new(service.http.iter().any(|http| http.tls), host, service.port, VISIT_PATH);
    let prober = NetworkProber::without_root_certificates();
    let response = tokio::time::timeout(REQUEST_TIMEOUT, prober.request_page(address, &page)).await;
    match response.map_err(|_| TIMEOUT_REASON)?? {
        (RouteEnd::Response(response), certificate) if response.status == VISIT_STATUS => {
            Ok(VipVisitAnswer { certificate, ..outcome(Outcome::Reached, "") })
        }
        _ => Err("another server responds".to_owned()),
    }
}

fn outcome(outcome: Outcome, reason: &str) -> VipVisitAnswer {
    VipVisitAnswer { outcome: outcome.into(), reason: reason.to_owned(), certificate: Vec::new() }
}

fn has_certificate(state: &State, host: &str) -> bool {
    let now_ms = unix_time_ms();
    let valid = state.certificates.iter().filter(|c| !c.stands_in && c.not_after_ms > now_ms);
    // A client sends no server name for an address.
    let is_name = host.trim_matches(['[', ']']).parse::<IpAddr>().is_err();
    is_name && valid.flat_map(|certificate| &certificate.hosts).any(|name| host_matches(name, host))
}

/// Returns whether a certificate lists DNS names, and none of them matches `host`.
fn lacks_name(der: &[u8], host: &str) -> bool {
    let Ok((_, certificate)) = x509_parser::parse_x509_certificate(der) else { return false };
    let Ok(Some(names)) = certificate.subject_alternative_name() else { return false };
    let is_match =
        |name: &GeneralName<'_>| matches!(name, GeneralName::DNSName(name) if host_matches(name, host));
    !names.value.general_names.iter().any(is_match)
}
