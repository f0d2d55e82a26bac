//! Tests of complete nodes, with loopback sockets and on-disk stores.
//!
//! The tests use real threads and a real clock. The timing settings are slow enough for a busy
//! machine, and every wait is for a condition.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use komainu_proto::diagnostics::Warning;
use komainu_proto::diagnostics::testing::assert_raised_and_cleared;
use komainu_proto::domain::{
    AdminState, Backend, DeadBackend, Document, Group, GroupId, HealthCheck, Mode, NodeId, Protocol, Role,
    Scheduler, Service, UdpFlows,
};
use komainu_protocol::consensus::Peer;
use komainu_state::api::{DataPath, LeaseUpdate, NodeIdentity, SelfHealth, SharedDataPath};
use komainu_state::encryption::ClusterKey;
use komainu_state::timing::Timing;
use komainu_state::{Change, Rejection, State};

use super::*;

/// A mock data path that installs every state immediately and records its leases.
#[derive(Default)]
struct MockDataPath {
    installed_log_index: AtomicU64,
    leases: Mutex<BTreeMap<GroupId, LeaseUpdate>>,
    vip_announcement_count: AtomicU64,
}

impl DataPath for MockDataPath {
    fn set_lease(&self, group: GroupId, lease: LeaseUpdate) {
        self.leases.lock().expect("no panic").insert(group, lease);
    }

    fn announce_vips(&self, _: GroupId) {
        self.vip_announcement_count.fetch_add(1, Ordering::SeqCst);
    }

    fn installed_tables_log_index(&self) -> u64 {
        self.installed_log_index.load(Ordering::SeqCst)
    }
}

impl MockDataPath {
    fn holds_any_valid_lease(&self) -> bool {
        let now = clock::monotonic_now();
        self.leases.lock().expect("no panic").values().any(|l| now < l.answer_arp_until)
    }
}

struct EchoHandler;

impl PeerQueryHandler for EchoHandler {
    fn query(&self, from: NodeId, request: Bytes) -> Bytes {
        Bytes::from(format!("{} asked {}", from.0, String::from_utf8_lossy(&request)))
    }
}

struct TestNode {
    cluster_handle: ClusterHandle,
    data_path: Arc<MockDataPath>,
    table_installer: tokio::task::JoinHandle<()>,
}

struct Cluster {
    temp_dir: tempfile::TempDir,
    node_addresses: Vec<SocketAddr>,
    nodes: BTreeMap<u64, TestNode>,
}

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

impl Cluster {
    fn new(count: u64) -> Cluster {
        Cluster {
            temp_dir: tempfile::tempdir().expect("a directory"),
            node_addresses: (0..count).map(|_| free_address()).collect(),
            nodes: BTreeMap::new(),
        }
    }

    fn data_dir(&self, id: u64) -> PathBuf {
        self.temp_dir.path().join(format!("n{id}"))
    }

    /// In a cluster of three or more nodes, the last node is a witness.
    fn node_role(&self, id: u64) -> Role {
        if id >= 3 && id as usize == self.node_addresses.len() { Role::Witness } else { Role::Balancer }
    }

    fn settings(&self, id: u64) -> ClusterNodeSettings {
        let peers = (1..).zip(&self.node_addresses).filter(|(p, _)| *p != id);
        ClusterNodeSettings {
            node_identity: NodeIdentity {
                id: NodeId(id),
                name: format!("lb{id}"),
                role: self.node_role(id),
                address: self.node_addresses[id as usize - 1],
            },
            listen_address: self.node_addresses[id as usize - 1],
            peers: peers.map(|(p, &address)| Peer { id: NodeId(p), address }).collect(),
            cluster_secret: ClusterKey::from_bytes([7; 32]),
            data_dir: self.data_dir(id),
            pair_settings: super::PairSettings::for_unpaired_node(),
            timing: Timing {
                heartbeat_interval: Duration::from_millis(30),
                lease_duration: Duration::from_millis(250),
                min_election_timeout: Duration::from_millis(400),
                max_election_timeout: Duration::from_millis(700),
                handover_grace_period: Duration::from_millis(100),
                ..Timing::default()
            },
            software_version: "test".to_owned(),
            extra_grpc_routes: Default::default(),
            death_notice_memory: None,
        }
    }

    fn start_node(&mut self, id: u64) {
        let lane = Arc::new(MockDataPath::default());
        let data_path = (self.node_role(id) == Role::Balancer).then(|| lane.clone() as SharedDataPath);
        let handle = start(self.settings(id), data_path, Arc::new(EchoHandler)).expect("starts");
        handle.set_self_health(SelfHealth { links_up: true, is_forwarding: true, ..SelfHealth::default() });
        let mut view = handle.cluster_view_watch();
        let (installing, reports) = (lane.clone(), handle.clone());
        let installer = tokio::spawn(async move {
            loop {
                let index = view.borrow_and_update().state.index;
                installing.installed_log_index.store(index, Ordering::SeqCst);
                reports.notify_tables_installed();
                if view.changed().await.is_err() {
                    return;
                }
            }
        });
        self.nodes
            .insert(id, TestNode { cluster_handle: handle, data_path: lane, table_installer: installer });
    }

    fn node_handle(&self, id: u64) -> &ClusterHandle {
        &self.nodes[&id].cluster_handle
    }

    async fn stop_node(&mut self, id: u64) {
        let node = self.nodes.remove(&id).expect("the node is running");
        node.cluster_handle.shutdown().await;
        node.table_installer.abort();
    }

    async fn wait_until(&self, what: &str, condition: impl Fn(&Cluster) -> bool) {
        let deadline = tokio::time::Instant::now() + WAIT_TIMEOUT;
        while !condition(self) {
            let views: Vec<_> =
                self.nodes.values().map(|n| n.cluster_handle.current_cluster_view()).collect();
            assert!(
                tokio::time::Instant::now() < deadline,
                "timed out after {WAIT_TIMEOUT:?} waiting until {what}\n{views:#?}"
            );
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    fn owner_node_id(&self) -> Option<u64> {
        let answering: Vec<u64> = self
            .nodes
            .iter()
            .filter(|(_, n)| n.data_path.holds_any_valid_lease())
            .map(|(&id, _)| id)
            .collect();
        assert!(answering.len() <= 1, "two owners: {answering:?}");
        answering.first().copied()
    }

    fn replicated_state(&self, id: u64) -> Arc<State> {
        self.node_handle(id).cluster_view_watch().borrow().state.clone()
    }
}

fn free_address() -> SocketAddr {
    // Each call takes another loopback address, so that no other test can take the port meanwhile.
    static CALLS: std::sync::atomic::AtomicU16 = std::sync::atomic::AtomicU16::new(1);
    let [high, low] = CALLS.fetch_add(1, std::sync::atomic::Ordering::Relaxed).to_be_bytes();
    loop {
        let tcp = std::net::TcpListener::bind((IpAddr::from([127, 1, high, low]), 0)).expect("binds");
        let address = tcp.local_addr().expect("bound");
        if std::net::UdpSocket::bind(address).is_ok() {
            return address;
        }
    }
}

fn test_document(weight: u32) -> Document {
    let vip: IpAddr = "192.0.2.100".parse().expect("an address");
    let group = Group {
        name: "web".to_owned(),
        vips: vec![vip],
        inside_vips: Vec::new(),
        snat: vec!["192.0.2.101".parse().expect("an address")],
        ..Group::default()
    };
    let backend = Backend {
        name: "be1".to_owned(),
        address: "192.0.2.11".parse().expect("an address"),
        port: 80,
        weight,
        admin: None,
        backup: false,
        dns_name: None,
        addresses: Vec::new(),
        health_port: None,
        internal_name: None,
    };
    let service = Service {
        name: "web".to_owned(),
        group: "web".to_owned(),
        vip,
        port: 80,
        protocol: Protocol::Tcp,
        mode: Mode::Nat,
        scheduler: Scheduler::Maglev,
        dead_backend: DeadBackend::Reset,
        udp_flows: UdpFlows::Table,
        tcp_idle_ms: 60_000,
        udp_idle_ms: 60_000,
        allow: Vec::new(),
        deny: Vec::new(),
        client_rate: None,
        no_limit_from: Vec::new(),
        slow_start_ms: None,
        encapsulation: None,
        last_port: None,
        vips: Vec::new(),
        health: HealthCheck::default(),
        backends: vec![backend],
        http: None,
        ..Service::default()
    };
    Document { groups: vec![group], services: vec![service] }
}

fn apply_weight_change(weight: u32) -> Change {
    Change::Apply { document: test_document(weight), if_revision: None, confirm_within_ms: None }
}

fn backend_weight(state: &State) -> Option<u32> {
    Some(state.service_named("web")?.backend_named("be1")?.config.weight)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_node_commits_changes_and_keeps_them_after_restart() {
    let mut cluster = Cluster::new(1);
    cluster.start_node(1);
    let outcome = cluster.node_handle(1).propose(apply_weight_change(3), "admin").await.expect("is accepted");
    assert_eq!(outcome.revision, 1);
    cluster.wait_until("the only node owns the group", |c| c.owner_node_id() == Some(1)).await;
    let refused = cluster
        .node_handle(1)
        .propose(apply_weight_change(3000), "admin")
        .await
        .expect_err("the request must be rejected");
    let super::ProposeError::Rejected(Rejection::Invalid(problems)) = refused else { panic!("{refused}") };
    assert_eq!(&*problems[0].path, "service[0] \"web\".backend[0] \"be1\".weight");
    let answer = cluster.node_handle(1).query_node(NodeId(1), Bytes::from_static(b"x")).await;
    assert_eq!(answer, Ok(Bytes::from_static(b"1 asked x")));
    cluster.stop_node(1).await;
    cluster.start_node(1);
    cluster
        .wait_until("the configuration and the owner are restored", |c| {
            backend_weight(&c.replicated_state(1)) == Some(3) && c.owner_node_id() == Some(1)
        })
        .await;
    cluster.stop_node(1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_nodes_replicate_fail_over_and_keep_state_after_restart() {
    let mut cluster = Cluster::new(3);
    for id in 1..=3 {
        cluster.start_node(id);
    }
    // Every node accepts changes, whether or not it is the leader.
    for id in 1..=3 {
        cluster.node_handle(id).propose(apply_weight_change(id as u32), "admin").await.expect("is accepted");
    }
    cluster
        .wait_until("all nodes have the change", |c| {
            (1..=3).all(|id| backend_weight(&c.replicated_state(id)) == Some(3))
        })
        .await;
    cluster.wait_until("a balancer owns the group", |c| c.owner_node_id().is_some()).await;
    let all_vote = |c: &Cluster| c.replicated_state(1).members.iter().filter(|m| m.voter).count() == 3;
    cluster.wait_until("all three vote", all_vote).await;

    // A query and its response pass encrypted between two nodes.
    let answer = cluster.node_handle(3).query_node(NodeId(1), Bytes::from_static(b"flows?")).await;
    assert_eq!(answer, Ok(Bytes::from_static(b"3 asked flows?")));

    // A graceful shutdown hands the group over.
    let first = cluster.owner_node_id().expect("the group has an owner");
    let other = if first == 1 { 2 } else { 1 };
    cluster.stop_node(first).await;
    cluster.wait_until("the other balancer owns the group", |c| c.owner_node_id() == Some(other)).await;
    let drain = Change::BackendAdmin {
        service: "web".to_owned(),
        backend: "be1".to_owned(),
        admin: AdminState::Draining,
        deadline_ms: Some(3_600_000),
    };
    cluster.node_handle(3).propose(drain, "admin").await.expect("two of three are enough");
    cluster.start_node(first);
    let draining = |s: &State| {
        s.services.iter().find_map(|service| service.backend_named("be1")).map(|b| b.admin)
            == Some(AdminState::Draining)
    };
    cluster.wait_until("the restarted node has caught up", |c| draining(&c.replicated_state(first))).await;

    // Restart the whole cluster.
    for id in 1..=3 {
        cluster.stop_node(id).await;
    }
    for id in 1..=3 {
        cluster.start_node(id);
    }
    cluster
        .wait_until("the configuration and the drain are restored", |c| {
            (1..=3).all(|id| draining(&c.replicated_state(id)))
        })
        .await;
    cluster.wait_until("a node owns the group", |c| c.owner_node_id().is_some()).await;
    cluster.node_handle(2).propose(apply_weight_change(9), "admin").await.expect("is accepted");
    for id in 1..=3 {
        cluster.stop_node(id).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_with_corrupt_store_rejoins_as_new_member() {
    let mut cluster = Cluster::new(3);
    for id in 1..=3 {
        cluster.start_node(id);
    }
    cluster.node_handle(1).propose(apply_weight_change(1), "admin").await.expect("is accepted");
    let voters = |c: &Cluster, id: u64| {
        c.replicated_state(id).members.iter().filter(|m| m.voter).map(|m| m.raft_id).collect::<Vec<_>>()
    };
    cluster.wait_until("all three vote", |c| (1..=3).all(|id| voters(c, id).len() == 3)).await;
    let before = voters(&cluster, 1);
    cluster.stop_node(2).await;
    let db = cluster.data_dir(2).join("store/log/db");
    std::fs::write(&db, vec![0xa5; 600_000]).expect("writes");
    let called_a_voter =
        |view: &ClusterView| view.members.iter().any(|m| m.node.id == NodeId(2) && m.alive && m.is_voter);
    cluster
        .wait_until("node 2 is reported as down", |c| {
            !called_a_voter(&c.node_handle(1).current_cluster_view())
        })
        .await;
    cluster.start_node(2);
    let back = |c: &Cluster| {
        [1, 2].map(|by| c.node_handle(by).current_cluster_view()).iter().all(|view| {
            let members = &view.state.members;
            let now: Vec<u64> = members.iter().filter(|m| m.voter).map(|m| m.raft_id).collect();
            let back = now.len() == 3 && members.len() == 3 && now != before;
            // A node that lost its store gets a new Raft ID. The status must not show the node as a
            // voter until that ID can vote. Otherwise an operator might stop another node and leave
            // the cluster without a majority.
            let has_new_voter = now.iter().any(|id| !before.contains(id));
            assert!(has_new_voter && members.len() == 3 || !called_a_voter(view), "{view:#?}");
            back && called_a_voter(view)
        })
    };
    cluster.wait_until("node 2 votes under a new Raft ID", back).await;
    assert_eq!(backend_weight(&cluster.replicated_state(2)), Some(1));
    let notes = cluster
        .node_handle(2)
        .cluster_view_watch()
        .borrow()
        .warnings
        .iter()
        .map(ToString::to_string)
        .collect::<String>();
    assert!(notes.contains("store.bad-1"), "{notes}");
    for id in 1..=3 {
        cluster.stop_node(id).await;
    }
}

/// Regression test: the two nodes saw each other as unreachable, and no warning gave the reason.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peer_with_wrong_secret_or_duplicate_id_raises_a_warning() {
    let mut cluster = Cluster::new(2);
    cluster.start_node(1);
    let mut stranger = cluster.settings(2);
    stranger.cluster_secret = ClusterKey::from_bytes([8; 32]);
    let mut twin = cluster.settings(2);
    twin.node_identity.id = NodeId(1);
    twin.peers = vec![Peer { id: NodeId(2), address: cluster.node_addresses[0] }];
    for (settings, found) in [(stranger, "secret_mismatch"), (twin, "peer_uses_own_id")] {
        let _ = std::fs::remove_dir_all(cluster.data_dir(2));
        let other = start(settings, None, Arc::new(EchoHandler)).expect("starts");
        let noticed =
            |c: &Cluster| c.node_handle(1).current_cluster_view().warnings.iter().any(|n| n.code() == found);
        cluster.wait_until(found, noticed).await;
        other.shutdown().await;
    }
    cluster.stop_node(1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn start_error_reports_address_or_data_dir_in_use() {
    let mut cluster = Cluster::new(1);
    cluster.start_node(1);
    let mut settings = cluster.settings(1);
    settings.data_dir = cluster.data_dir(2);
    let error = start(settings, None, Arc::new(EchoHandler))
        .map(drop)
        .expect_err("the request must be rejected")
        .to_string();
    assert!(error.contains(&cluster.node_addresses[0].to_string()) && error.contains("in use"), "{error}");
    let mut settings = cluster.settings(1);
    settings.listen_address = free_address();
    let error = start(settings, None, Arc::new(EchoHandler))
        .map(drop)
        .expect_err("the request must be rejected")
        .to_string();
    assert!(error.contains("locked by another komainu process"), "{error}");
    cluster.stop_node(1).await;
}

/// Starts a node, and returns its warnings after stopping it again.
async fn warnings_of_one_start(settings: ClusterNodeSettings) -> Vec<Warning> {
    let node = start(settings, None, Arc::new(EchoHandler)).expect("starts");
    let warnings = node.current_cluster_view().warnings;
    node.shutdown().await;
    warnings
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unsafe_timing_is_reported_until_a_start_with_a_shorter_lease() {
    let cluster = Cluster::new(1);
    let mut settings = cluster.settings(1);
    settings.timing.lease_duration = Duration::from_millis(370);
    let faulty = warnings_of_one_start(settings).await;
    assert_raised_and_cleared("timing_unsafe", faulty, warnings_of_one_start(cluster.settings(1)).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_store_is_reported_as_replaced_and_then_as_kept_until_it_is_deleted() {
    let mut cluster = Cluster::new(1);
    cluster.start_node(1);
    cluster.node_handle(1).propose(apply_weight_change(1), "admin").await.expect("is accepted");
    cluster.stop_node(1).await;
    std::fs::write(cluster.data_dir(1).join("store/log/db"), vec![0xa5; 600_000]).expect("writes");
    let first = warnings_of_one_start(cluster.settings(1)).await;
    let second = warnings_of_one_start(cluster.settings(1)).await;
    assert_raised_and_cleared("store_replaced", first, &second);
    std::fs::remove_dir_all(cluster.data_dir(1).join("store.bad-1")).expect("removes");
    assert_raised_and_cleared("old_store_kept", second, warnings_of_one_start(cluster.settings(1)).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn voter_that_lost_its_store_is_reported_until_a_quorum_moves_its_vote() {
    let mut cluster = Cluster::new(3);
    (1..=3).for_each(|id| cluster.start_node(id));
    let all_vote = |c: &Cluster, id: u64| {
        c.node_handle(id).current_cluster_view().members.iter().filter(|m| m.alive && m.is_voter).count() == 3
    };
    cluster.wait_until("all three vote", |c| (1..=3).all(|id| all_vote(c, id))).await;
    cluster.stop_node(3).await;
    cluster.stop_node(2).await;
    std::fs::remove_dir_all(cluster.data_dir(2)).expect("removes");
    cluster.start_node(2);
    let warnings = |c: &Cluster| c.node_handle(1).current_cluster_view().warnings;
    let is_reported = |c: &Cluster| warnings(c).iter().any(|w| w.code() == "vote_not_moved");
    cluster.wait_until("the lost vote is reported", is_reported).await;
    let without_quorum = warnings(&cluster);
    cluster.start_node(3);
    cluster.wait_until("all three vote again", |c| all_vote(c, 1)).await;
    assert_raised_and_cleared("vote_not_moved", without_quorum, warnings(&cluster));
    for id in 1..=3 {
        cluster.stop_node(id).await;
    }
}
