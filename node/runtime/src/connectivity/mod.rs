//! Connects the [`NetworkJudge`] to the sockets, the clock and the other balancers. All rules are in the judge.
//!
//! | module | purpose |
//! |---|---|
//! | `layout` | finds the interfaces and gateways that each group uses |
//! | `prober` | sends pings, ARP and neighbour discovery requests |

mod layout;
mod prober;

use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Wake, Waker};
use std::time::Duration;

use komainu_cluster::{ClusterHandle, ClusterView};
use komainu_networks::{
    NetworkJudge, NetworkLayout, NodeGateway, NodeObservation, PING_TIMEOUT, PING_WAIT, Peer,
    REQUEST_INTERVAL, REQUESTS_PER_ROUND, SERVICE_INTERFACE, round_interval,
};
use komainu_packet::lane::SharedPacketDataPath;
use komainu_packet::time::BootTime;
use komainu_proto::cluster::{NetworksAnswer, NetworksQuery, node_answer::Answer, node_query::Query};
use komainu_proto::domain::{NodeId, Role};
use komainu_state::State;
use komainu_state::api::SelfHealth;
use komainu_system::lock;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use self::layout::LayoutSources;
use self::prober::Prober;
use crate::peers::query_peers;

const QUERY_TIMEOUT: Duration = Duration::from_millis(500);
/// A round waits this long for the other balancers' reports. Later reports still count at its end.
const QUERY_WAIT: Duration = Duration::from_millis(50);

/// The state of this balancer's networks.
pub struct Connectivity {
    judge: Mutex<NetworkJudge>,
    data_path: SharedPacketDataPath,
    layout_sources: Mutex<LayoutSources>,
    health_change: Arc<HealthChangeSignal>,
    /// Signals that the groups have lost or regained a link, or the node's gateway.
    pub(crate) link_change: Notify,
}

/// Signals a change of a link, of the data path or of the node's gateway.
/// If no task is waiting, the signal ends the next wait.
#[derive(Default)]
struct HealthChangeSignal(Notify);

impl Wake for HealthChangeSignal {
    fn wake(self: Arc<Self>) {
        self.0.notify_one();
    }
}

impl Connectivity {
    /// Creates the state. A network that `is_routed` replies for every address.
    pub(crate) fn new(data_path: SharedPacketDataPath, is_routed: bool) -> Connectivity {
        let sources = LayoutSources::read(&Arc::default(), data_path.as_ref());
        let layout =
            sources.build_layout(data_path.links(), &NetworkLayout { is_routed, ..Default::default() });
        let mut judge = NetworkJudge::default();
        judge.set_layout(Arc::new(layout));
        Connectivity {
            judge: Mutex::new(judge),
            data_path,
            layout_sources: Mutex::new(sources),
            health_change: Arc::default(),
            link_change: Notify::new(),
        }
    }

    /// Locks the judge, which has the results.
    pub(crate) fn judge(&self) -> MutexGuard<'_, NetworkJudge> {
        lock(&self.judge)
    }

    /// Follows the configuration and the host's routes.
    pub(crate) fn update_layout(&self, state: &Arc<State>) {
        let sources = LayoutSources::read(state, self.data_path.as_ref());
        let mut known = lock(&self.layout_sources);
        if !sources.is_same_as(&known) {
            let previous = self.judge().layout().clone();
            let layout = sources.build_layout(self.data_path.links(), &previous);
            self.judge().set_layout(Arc::new(layout));
            *known = sources;
        }
    }

    /// Returns the health of the whole node, and wakes the readiness reporter if a fault of the groups has changed.
    pub(crate) fn assess(&self, node: NodeObservation, view: &ClusterView) -> SelfHealth {
        let mut judge = self.judge();
        let lost = judge.interfaces_lost_to_groups();
        let health = judge.assess(node, &view.state, &live_peers(view), now());
        if judge.interfaces_lost_to_groups() != lost {
            self.link_change.notify_one();
        }
        health
    }

    /// Asks the data path to end the next [`Self::wait_for_health_change`]. Returns whether it can.
    pub(crate) fn watch_data_path(&self) -> bool {
        self.data_path.wake_on_health_change(&Waker::from(self.health_change.clone()))
    }

    /// Waits until the data path signals a change, or the health of the node's gateway changes.
    pub(crate) async fn wait_for_health_change(&self) {
        self.health_change.0.notified().await;
    }

    /// Returns the response to another balancer's query.
    pub fn report(&self) -> NetworksAnswer {
        let table = prober::read_neighbour_table(&self.data_path);
        self.judge().report(&table, now())
    }

    /// Runs the rounds of probes. `configured_gateway` is the gateway in the node file. Never returns, and
    /// is cancel-safe.
    pub async fn run(self: Arc<Self>, cluster: ClusterHandle, configured_gateway: Option<IpAddr>) {
        let mut prober = Prober::new(self.data_path.clone());
        loop {
            let next_round = Instant::now() + round_interval(rand::random());
            let view = cluster.cluster_view_watch().borrow().clone();
            let peers = live_peers(&view);
            self.judge().give_peers_a_turn(&peers);
            let queried = self.judge().peers_to_query(&peers);
            if let Some(queried) = queried {
                let query = tokio::spawn(self.clone().query_reports(cluster.clone(), queried));
                let _ = timeout(QUERY_WAIT, query).await;
            }
            let gateway = self.select_node_gateway(configured_gateway, &view.state);
            self.play_round(&mut prober, gateway, &cluster).await;
            sleep_until(next_round).await;
        }
    }

    async fn query_reports(self: Arc<Self>, cluster: ClusterHandle, peers: Vec<NodeId>) {
        let mut reports = Vec::new();
        for (peer, response) in
            query_peers(&cluster, peers, Query::Networks(NetworksQuery {}), QUERY_TIMEOUT).await
        {
            if let Answer::Networks(report) = response {
                reports.push((peer, report));
            }
        }
        self.judge().record_reports(&reports);
    }

    fn select_node_gateway(&self, configured: Option<IpAddr>, state: &State) -> Option<NodeGateway> {
        let of_default_route = || self.data_path.gateways().first().copied().map(NodeGateway::Default);
        let backends = || {
            let layout = self.judge().layout().clone();
            NodeGateway::from_backends(state, layout.interfaces.get(SERVICE_INTERFACE)?)
        };
        configured.map(NodeGateway::Configured).or_else(of_default_route).or_else(backends)
    }

    async fn play_round(&self, prober: &mut Prober, gateway: Option<NodeGateway>, cluster: &ClusterHandle) {
        let began = Instant::now();
        let pinged =
            self.update(|judge| judge.begin_round(gateway, &prober::read_neighbour_table(&self.data_path)));
        prober.start_pings(pinged);
        self.await_pings(prober, began + PING_WAIT).await;
        for attempt in 0..REQUESTS_PER_ROUND {
            if !self.judge().awaits_response() {
                break;
            }
            let requests = self.judge().requests(attempt);
            prober.send(&requests);
            sleep(REQUEST_INTERVAL).await;
            self.record_seen_hosts(prober);
        }
        self.await_pings(prober, began + PING_TIMEOUT).await;
        let view = cluster.cluster_view_watch().borrow().clone();
        self.update(|judge| judge.end_round(&live_peers(&view), now()));
        let keeps_listening = self.judge().probes_neighbours();
        prober.end_round(keeps_listening);
    }

    async fn await_pings(&self, prober: &mut Prober, deadline: Instant) {
        while self.judge().awaits_response() {
            let Ok(Some(host)) = timeout_at(deadline, prober.next_ping_responder()).await else { return };
            self.update(|judge| judge.record_response(host, None));
        }
    }

    fn record_seen_hosts(&self, prober: &mut Prober) {
        let seen = prober.take_seen_hosts();
        self.update(|judge| {
            seen.responders.into_iter().for_each(|(host, mac)| judge.record_response(host, mac));
            seen.requesters.into_iter().for_each(|host| judge.record_requester(host));
        });
    }

    /// Changes the judge, and signals a resulting change of the node's gateway.
    fn update<T>(&self, change: impl FnOnce(&mut NetworkJudge) -> T) -> T {
        let mut judge = self.judge();
        let before = judge.node_gateway_health();
        let result = change(&mut judge);
        if judge.node_gateway_health() != before {
            self.health_change.0.notify_one();
        }
        result
    }
}

/// Returns the other members whose heartbeats arrive.
pub(crate) fn live_peers(view: &ClusterView) -> Vec<Peer<'_>> {
    let others = view.members.iter().filter(|member| member.alive && member.node.id != view.node.id);
    let peers = others.map(|member| Peer {
        node: member.node.id,
        is_balancer: member.node.role == Role::Balancer,
        format: member.format,
        health: member.health.as_ref(),
    });
    peers.collect()
}

/// Returns the time for the judge.
pub(crate) fn now() -> komainu_state::time::Instant {
    komainu_state::time::Instant(BootTime::now().0)
}
