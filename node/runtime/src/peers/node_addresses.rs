//! The addresses at which a balancer reaches the programs that run on the nodes themselves.
//!
//! Only an admin may point a service at such an address (`api::review` in `komainu-node-admin`).
//! Whoever controls a DNS name can change its records after that review, so the periodic lookups
//! follow the same rule: they never give a service its first backend on a node.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use komainu_cluster::{ClusterHandle, ClusterView};
use komainu_proto::cluster::{SubnetsQuery, node_answer::Answer, node_query::Query};
use komainu_proto::domain::{Backend, NodeId};
use komainu_proto::http::PROXY_IPV6_PREFIX;
use komainu_state::{DnsRecordSelection, PoolRecord, ServiceState, State};
use komainu_system::{host, lock};

use crate::peers::query_peers;

/// How long to wait for the addresses of another node.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);
/// The interval at which the addresses of the other nodes are queried.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);

/// The addresses that lead to the nodes themselves.
#[derive(Debug, Default)]
pub struct NodeAddresses(pub BTreeSet<IpAddr>);

impl NodeAddresses {
    /// Returns whether `address` is a loopback address or belongs to a node.
    pub fn contains(&self, address: IpAddr) -> bool {
        let address = address.to_canonical();
        let is_proxy = matches!(address, IpAddr::V6(v6) if v6.segments().starts_with(&PROXY_IPV6_PREFIX));
        // Linux treats a connection to the unspecified address as a connection to loopback.
        address.is_loopback() || address.is_unspecified() || is_proxy || self.0.contains(&address)
    }

    /// Returns the address of a backend that runs on a node.
    pub fn address_on_node(&self, backend: &Backend) -> Option<IpAddr> {
        backend.addresses.iter().chain([&backend.address]).copied().find(|address| self.contains(*address))
    }

    /// Returns the address of a configured or discovered backend of `service` that runs on a node.
    pub fn backend_on_node(&self, service: &ServiceState) -> Option<IpAddr> {
        service.configured_backends().find_map(|backend| self.address_on_node(&backend.config))
    }

    /// Returns whether DNS may move a backend from the address `from` to the address `to`.
    pub fn allows_move(&self, from: IpAddr, to: IpAddr) -> bool {
        !self.contains(to) || self.contains(from)
    }

    /// Like [`State::select_usable_dns_records`], but also rejects the addresses of nodes unless
    /// the service already has a backend on a node.
    pub fn select_dns_records(
        &self,
        state: &State,
        service: &ServiceState,
        records: &[PoolRecord],
    ) -> DnsRecordSelection {
        let is_allowed = self.backend_on_node(service).is_some();
        let (allowed, rejected): (Vec<PoolRecord>, Vec<PoolRecord>) =
            records.iter().partition(|record| is_allowed || !self.contains(record.endpoint.ip()));
        let mut selection = state.select_usable_dns_records(service, &allowed);
        selection.rejected_endpoints.extend(rejected.iter().map(|record| {
            let reason = match record.endpoint.ip().is_loopback() {
                true => "it is a loopback address",
                false => "it is a node's own address, which an admin must add to the service as a backend",
            };
            (record.endpoint, reason.to_owned())
        }));
        selection
    }
}

/// Remembers the addresses of the other nodes, so that they are known while a node is down.
#[derive(Debug, Default)]
pub struct NodeAddressCache(Mutex<BTreeMap<NodeId, Vec<IpAddr>>>);

impl NodeAddressCache {
    /// Returns the addresses that are known without a query.
    pub fn known(&self, view: &ClusterView) -> NodeAddresses {
        let mut all: BTreeSet<IpAddr> =
            host::local_addresses().into_iter().map(|(_, address)| address).collect();
        for member in &view.members {
            all.insert(member.node.address.ip());
            all.extend(lock(&self.0).get(&member.node.id).into_iter().flatten());
        }
        for group in view.state.groups.iter().filter(|group| group.config.delivers_to_host_stack()) {
            all.extend(group.addresses());
        }
        NodeAddresses(all)
    }

    /// Queries the reachable nodes for their addresses, and returns the addresses of all nodes.
    pub async fn query(&self, cluster: &ClusterHandle) -> NodeAddresses {
        let view = cluster.current_cluster_view();
        let peers = view.members.iter().filter(|m| m.alive && m.node.id != view.node.id).map(|m| m.node.id);
        let peers: Vec<NodeId> = peers.collect();
        for (node, response) in
            query_peers(cluster, peers, Query::Subnets(SubnetsQuery {}), QUERY_TIMEOUT).await
        {
            let Answer::Subnets(answer) = response else { continue };
            // Release 0.6.0 reports only the subnets of its data path.
            let all = answer.addresses.iter().chain(&answer.service).chain(&answer.gateway);
            lock(&self.0).insert(node, all.filter_map(|text| text.split('/').next()?.parse().ok()).collect());
        }
        self.known(&view)
    }

    /// Keeps the cache up to date. Never returns.
    pub async fn refresh_periodically(self: Arc<Self>, cluster: ClusterHandle) {
        loop {
            self.query(&cluster).await;
            tokio::time::sleep(REFRESH_INTERVAL).await;
        }
    }
}
