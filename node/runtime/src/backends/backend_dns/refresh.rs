//! Resolves the DNS names of all backends periodically, and proposes the resulting changes to the
//! cluster.
//!
//! Every balancer resolves every name, but only one of them may propose changes for it. Two name
//! servers that disagree would otherwise move the backends back and forth. That balancer is the
//! live one with the lowest ID among those that can resolve the name.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use komainu_cluster::{ClusterHandle, ClusterView};
use komainu_proto::cluster::node_answer::Answer;
use komainu_proto::cluster::node_query::Query;
use komainu_proto::cluster::{NodeAnswer, NodeQuery, NoticesQuery};
use komainu_proto::diagnostics::{Warning, legacy};
use komainu_proto::domain::{NodeId, Role, ServiceId};
use komainu_state::{AUTOMATIC_CHANGE_AUTHOR, Change, State};
use komainu_system::lock;
use prost::Message;
use tokio::sync::watch;

use super::diff::{BackendDnsDiff, BackendUpdate, DnsNameState, DnsNameStates, EndpointsInUse};
use super::history::DnsResponseHistory;
use super::lookup::{
    RecordsByEndpoint, SrvTargetAddresses, repeat_lookup_until_endpoints_stable, run_with_concurrency_limit,
};
use super::{address_changes, pools};
use crate::peers::node_addresses::NodeAddressCache;

/// The pause between two rounds of DNS lookups.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);

/// Keeps named backends and DNS pools up to date, and holds the resulting warnings.
#[derive(Debug, Default)]
pub struct BackendResolver(Mutex<Vec<Warning>>);

impl BackendResolver {
    /// Returns the warnings from the latest round of lookups.
    pub fn warnings(&self) -> Vec<Warning> {
        lock(&self.0).clone()
    }

    /// Periodically resolves the names in the active configuration. Returns when the cluster layer
    /// stops.
    pub async fn run(self: Arc<Self>, cluster: ClusterHandle, nodes: Arc<NodeAddressCache>) {
        let mut views = cluster.cluster_view_watch();
        let mut names = DnsNameStates::new();
        loop {
            let state = views.borrow_and_update().state.clone();
            let mut in_use = EndpointsInUse::new();
            address_changes::add_endpoints_in_use(&state, &mut in_use);
            pools::add_endpoints_in_use(&state, &mut in_use);
            refresh_dns_names(&mut names, in_use).await;

            let (mut findings, now) = (BackendDnsDiff::default(), Instant::now());
            if !names.is_empty() {
                findings.nodes = nodes.query(&cluster).await;
            }
            address_changes::find_backends_with_stale_address(&state, &names, now, &mut findings);
            pools::find_changed_dns_pools(&state, &names, now, &mut findings);
            let BackendDnsDiff { backend_updates: updates, mut warnings, .. } = findings;
            if !updates.is_empty() {
                let view = views.borrow().clone();
                warnings.extend(propose_updates(&cluster, &view, updates).await);
            }
            *lock(&self.0) = warnings.into_iter().collect();

            let wait = wait_for_backend_dns_change(&mut views, &state);
            if let Ok(Err(_)) = tokio::time::timeout(REFRESH_INTERVAL, wait).await {
                return;
            }
        }
    }
}

/// Looks up the DNS names that are in use, and forgets all others.
async fn refresh_dns_names(names: &mut DnsNameStates, in_use: EndpointsInUse) {
    names.retain(|source, _| in_use.contains_key(source));
    let mut jobs = Vec::new();
    for (source, endpoints) in in_use {
        let targets = names.get(&source).map(|name| name.srv_target_addresses.clone()).unwrap_or_default();
        jobs.push(async move {
            let samples = repeat_lookup_until_endpoints_stable(&source, &endpoints, &targets).await;
            (source, (samples, endpoints))
        });
    }
    for (source, (samples, endpoints)) in run_with_concurrency_limit(jobs).await {
        let name = names.entry(source).or_insert_with(|| DnsNameState {
            latest_records: Ok(RecordsByEndpoint::new()),
            history: DnsResponseHistory::default(),
            srv_target_addresses: SrvTargetAddresses::new(),
        });
        name.latest_records = samples.map(|samples| {
            name.history.record(&samples.responses, &endpoints, Instant::now());
            name.srv_target_addresses = samples.srv_target_addresses;
            samples.responses.into_iter().flatten().collect()
        });
    }
}

/// Proposes the backend updates that this balancer is responsible for. Returns a warning for each
/// address change that the cluster rejects.
async fn propose_updates(
    cluster: &ClusterHandle,
    view: &ClusterView,
    updates: Vec<BackendUpdate>,
) -> Vec<Warning> {
    let mut warnings = Vec::new();
    if view.leader.is_none() {
        return warnings;
    }
    let mut earlier_balancers = Vec::new();
    for member in &view.members {
        if member.alive && member.node.role == Role::Balancer && member.node.id < view.node.id {
            earlier_balancers.push(query_peer_warnings(cluster, member.node.id).await.unwrap_or_default());
        }
    }
    for BackendUpdate { change, unresolved_name_warning: when_unresolved } in updates {
        let unresolved = (when_unresolved.code().to_owned(), when_unresolved.subject());
        if !earlier_balancers.iter().all(|warnings| warnings.contains(&unresolved)) {
            continue;
        }
        // Following DNS matters more than keeping clients on their machines.
        if let Err(error) =
            crate::stickiness::source_hashes::protect_from(&change, cluster, AUTOMATIC_CHANGE_AUTHOR).await
        {
            tracing::warn!(%error, "failed to store hash_by before a change from DNS; some clients may move");
        }
        let result = cluster.propose(change.clone(), AUTOMATIC_CHANGE_AUTHOR).await;
        match (change, result) {
            (Change::ServerMoved { dns_name: name, from, to }, Ok(_)) => {
                tracing::info!(name, %from, %to, "moved backends to the new address of their DNS name");
            }
            (Change::ServerMoved { dns_name: name, from, to }, Err(error)) => {
                let (address, new_address, reason) = (from.to_string(), to.to_string(), error.to_string());
                warnings.push(Warning::BackendMoveFailed { name, address, new_address, reason });
            }
            (_, Ok(_)) => {}
            (_, Err(error)) => tracing::warn!(%error, "failed to update backends from DNS; retrying"),
        }
    }
    warnings
}

/// Returns the code and subject of each warning of another node, or `None` if it does not respond.
async fn query_peer_warnings(cluster: &ClusterHandle, node: NodeId) -> Option<BTreeSet<(String, String)>> {
    let request = NodeQuery { query: Some(Query::Notices(NoticesQuery {})) }.encode_to_vec().into();
    let response = cluster.query_node(node, request).await.ok()?;
    let Answer::Notices(answer) = NodeAnswer::decode(response).ok()?.answer? else { return None };
    let warnings = legacy::response_warnings(&answer.warnings, &answer.notices);
    Some(warnings.into_iter().map(|warning| (warning.code, warning.subject)).collect())
}

/// Waits until the services' `backend_dns` settings differ from those in `state`, so that a new
/// pool is filled at once.
///
/// # Errors
/// Fails when the cluster layer has stopped.
async fn wait_for_backend_dns_change(
    views: &mut watch::Receiver<Arc<ClusterView>>,
    state: &State,
) -> Result<(), watch::error::RecvError> {
    fn backend_dns_settings(state: &State) -> impl Iterator<Item = (ServiceId, &String)> {
        state.services.iter().filter_map(|s| Some((s.id, s.config.backend_dns.as_ref()?)))
    }
    let mut revision = state.revision;
    loop {
        let view = views.borrow_and_update().clone();
        if view.state.revision != revision
            && !backend_dns_settings(&view.state).eq(backend_dns_settings(state))
        {
            return Ok(());
        }
        revision = view.state.revision;
        views.changed().await?;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::net::SocketAddr;

    use komainu_proto::diagnostics::testing::assert_raised_and_cleared;
    use komainu_state::PoolRecord;

    use super::*;
    use crate::backends::backend_dns::lookup::DnsLookupTarget;
    use crate::peers::node_addresses::NodeAddresses;
    use crate::testing::{apply_change, owner_view, site_toml, start_single_node};

    /// Returns the findings after every name of the state has resolved to `addresses` for a minute.
    /// Without addresses, the lookups fail. The address of the node is 192.0.2.1.
    fn findings_for(state: &State, addresses: &[&str]) -> BackendDnsDiff {
        let (mut in_use, mut names, start) = (EndpointsInUse::new(), DnsNameStates::new(), Instant::now());
        address_changes::add_endpoints_in_use(state, &mut in_use);
        pools::add_endpoints_in_use(state, &mut in_use);
        for (target, endpoints) in in_use {
            let DnsLookupTarget::Host(_, port) = target else { panic!("{target:?}") };
            let found = addresses.iter().map(|address| SocketAddr::new(address.parse().unwrap(), port));
            let records: RecordsByEndpoint =
                found.map(|endpoint| (endpoint, PoolRecord { endpoint, priority: 0, weight: 1 })).collect();
            let mut history = DnsResponseHistory::default();
            for round in 0..12 {
                history.record(std::slice::from_ref(&records), &endpoints, start + REFRESH_INTERVAL * round);
            }
            let latest_records =
                if records.is_empty() { Err("no such name".to_owned()) } else { Ok(records) };
            names.insert(
                target,
                DnsNameState { latest_records, history, srv_target_addresses: BTreeMap::new() },
            );
        }
        let nodes = NodeAddresses([[192, 0, 2, 1].into()].into());
        let (mut findings, now) =
            (BackendDnsDiff { nodes, ..Default::default() }, start + REFRESH_INTERVAL * 12);
        address_changes::find_backends_with_stale_address(state, &names, now, &mut findings);
        pools::find_changed_dns_pools(state, &names, now, &mut findings);
        findings
    }

    #[test]
    fn backend_name_is_reported_until_it_has_a_usable_address() {
        let state = owner_view(&site_toml("nat", "app.example")).state;
        let warnings = |addresses: &[&str]| findings_for(&state, addresses).warnings;
        assert_raised_and_cleared("backend_name_unresolved", warnings(&[]), warnings(&["192.0.2.11"]));
        assert_raised_and_cleared(
            "backend_name_unusable",
            warnings(&["2001:db8::1"]),
            warnings(&["192.0.2.11"]),
        );
    }

    #[test]
    fn backend_pool_is_reported_until_all_its_addresses_can_be_used() {
        let toml = site_toml("nat", "192.0.2.10") + "backend_dns = \"app.example:80\"\nbackend_dns_max = 2\n";
        let state = owner_view(&toml).state;
        let warnings = |addresses: &[&str]| findings_for(&state, addresses).warnings;
        let healthy = warnings(&["192.0.2.11", "192.0.2.12"]);
        assert_raised_and_cleared("backend_pool_unresolved", warnings(&[]), &healthy);
        let faulty = warnings(&["192.0.2.11", "192.0.2.12", "192.0.2.13"]);
        assert_raised_and_cleared("backend_pool_full", faulty, &healthy);
        let faulty = warnings(&["192.0.2.11", "192.0.2.1"]);
        assert_raised_and_cleared("backend_pool_address_unusable", faulty, &healthy);
    }

    #[tokio::test]
    async fn rejected_move_of_a_backend_is_reported_until_its_name_has_a_valid_address() {
        let dir = tempfile::tempdir().unwrap();
        let (cluster, toml) = (start_single_node(dir.path()), site_toml("nat", "app.example"));
        cluster.propose(apply_change(&toml), "admin").await.unwrap();
        let view = owner_view(&toml);
        let move_to = async |address| {
            let updates = findings_for(&view.state, &[address]).backend_updates;
            assert_eq!(updates.len(), 1);
            propose_updates(&cluster, &view, updates).await
        };
        assert_raised_and_cleared(
            "backend_move_failed",
            move_to("224.0.0.1").await,
            move_to("192.0.2.12").await,
        );
        cluster.shutdown().await;
    }
}
