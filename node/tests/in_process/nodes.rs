//! Nodes that run in the test process, with real cluster layers on loopback and a fake data path.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use komainu_cluster::{ClusterHandle, ClusterNodeSettings};
use komainu_config::NodeConfig;
use komainu_packet::lane::{
    self, Counters, DataPathError, DataPathKind, FlowFilter, FlowInfo, LinkInfo, PacketDataPath,
    SharedPacketDataPath,
};
use komainu_packet::lease::Lease;
use komainu_packet::plan::{ForwardingPlan, Protocol};
use komainu_proto::admin::admin_client::AdminClient;
use komainu_proto::admin::*;
use komainu_proto::domain::{GroupId, NodeId, Role};
use komainu_protocol::consensus::Peer;
use komainu_runtime::balancer::Balancer;
use komainu_runtime::forwarding::installer::DataPathAdapter;
use komainu_state::api::{DataPath, LeaseUpdate, NodeIdentity, SelfHealth, SharedDataPath};
use komainu_state::encryption::ClusterKey;
use komainu_state::timing::Timing;
use komainu_system::listener_retry::UnavailableListeners;
use tokio::sync::watch;
use tonic::transport::{Channel, Endpoint};

use komainu_admin::api::{Context, Listeners, NodeQueryHandler, ServeError, answer_query};
use komainu_admin::invitation::Invitations;
use komainu_history::HistoryStore;

/// How long a test waits for a condition to become true.
pub const CONDITION_TIMEOUT: Duration = Duration::from_secs(30);

/// A fake data path that reports traffic for the first backend of the first service.
struct FakeDataPath {
    packet_count: u64,
}

impl PacketDataPath for FakeDataPath {
    fn kind(&self) -> DataPathKind {
        DataPathKind::AfPacket
    }
    fn attach_mode(&self) -> String {
        "pretended".to_owned()
    }
    fn install_plan(&self, _: ForwardingPlan) -> Result<(), DataPathError> {
        Ok(())
    }
    fn installed_plan_revision(&self) -> u64 {
        u64::MAX
    }
    fn set_lease(&self, _: u32, _: Lease) {}
    fn announce_vips(&self, _: u32) {}
    fn counters(&self) -> Counters {
        let (packets, active, flows) = (self.packet_count, 3, 2);
        let one = lane::BackendCounters {
            service: 1,
            backend: 1,
            packets,
            active_flows: active,
            flows,
            ..Default::default()
        };
        Counters {
            shed_frames: Vec::new(),
            rejections: Vec::new(),
            backends: vec![one],
            drops: vec![("no_lease", 5)],
            events: vec![("arp_answered", 7)],
            flows: 2,
        }
    }
    fn flows(&self, filter: &FlowFilter, limit: usize) -> Vec<FlowInfo> {
        let one = FlowInfo {
            service: 1,
            backend: 1,
            protocol: Protocol::Tcp,
            port: 80,
            client: "198.51.100.7:40000".parse().unwrap(),
            snat: None,
            state: "established",
            idle_time: Duration::from_millis(1500),
        };
        let other = FlowInfo { backend: 2, ..one.clone() };
        let all = [one, other].into_iter();
        all.filter(|f| filter.backend.is_none_or(|b| b == f.backend)).take(limit).collect()
    }
    fn trace_backend_selection(&self, flow: &lane::FlowKey) -> Option<lane::FlowTrace> {
        (flow.service == 1).then(|| lane::FlowTrace {
            existing_flow_backend: Some(1),
            new_flow_backend: Some(2),
            maglev_slot: Some(17),
            is_tracked: false,
            reason: format!("slot of {}", flow.client),
        })
    }
    fn links(&self) -> Vec<LinkInfo> {
        let addresses = vec![("192.0.2.1".parse().unwrap(), 24)];
        vec![LinkInfo { name: "eth0".to_owned(), up: true, mac: None, addresses }]
    }
    fn stop(&self) {}
}

impl DataPath for FakeDataPath {
    fn set_lease(&self, _: GroupId, _: LeaseUpdate) {}
    fn announce_vips(&self, _: GroupId) {}
    fn installed_tables_log_index(&self) -> u64 {
        u64::MAX
    }
}

pub struct Node {
    pub socket: PathBuf,
    pub cluster: ClusterHandle,
    stop_sender: watch::Sender<bool>,
    server_task: tokio::task::JoinHandle<Result<(), ServeError>>,
}

pub struct TestCluster {
    pub dir: tempfile::TempDir,
    pub addresses: Vec<SocketAddr>,
}

/// Returns an address that is free for TCP and UDP, and that no other node of these tests has been given.
pub fn free_address() -> SocketAddr {
    static GIVEN: std::sync::Mutex<Vec<SocketAddr>> = std::sync::Mutex::new(Vec::new());
    let mut given = GIVEN.lock().unwrap();
    loop {
        let address = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        if !given.contains(&address) && std::net::UdpSocket::bind(address).is_ok() {
            given.push(address);
            return address;
        }
    }
}

impl TestCluster {
    pub fn new(nodes: usize) -> TestCluster {
        TestCluster {
            dir: tempfile::tempdir().unwrap(),
            addresses: (0..nodes).map(|_| free_address()).collect(),
        }
    }

    pub fn node_file(&self, id: u64) -> PathBuf {
        self.dir.path().join(format!("lb{id}.toml"))
    }

    pub fn data_dir(&self, id: u64) -> PathBuf {
        self.dir.path().join(format!("lb{id}/data"))
    }

    /// Starts the node `lb{id}`. Node 3 is a witness, and the others have a data path.
    pub async fn start_node(&self, id: u64, more: &str) -> Node {
        let role = if id == 3 { Role::Witness } else { Role::Balancer };
        let service = if id == 3 { "" } else { "[service]\ninterface = \"eth0\"\n" };
        let dir = self.dir.path().join(format!("lb{id}"));
        let text = format!(
            "id = {id}\nname = \"lb{id}\"\nrole = \"{role}\"\nrun_dir = \"{}\"\n{service}{more}",
            dir.display()
        );
        let config: NodeConfig = text.parse().unwrap();
        std::fs::write(self.node_file(id), text).unwrap();
        let own = self.addresses[id as usize - 1];
        let peers = (1..).map(NodeId).zip(&self.addresses).filter(|(peer, _)| peer.0 != id);
        let settings = ClusterNodeSettings {
            node_identity: NodeIdentity { id: NodeId(id), name: config.name.clone(), role, address: own },
            listen_address: own,
            peers: peers.map(|(id, &address)| Peer { id, address }).collect(),
            cluster_secret: ClusterKey::from_bytes([7; 32]),
            data_dir: self.data_dir(id),
            // The timing is generous, because concurrent builds delay threads.
            timing: Timing {
                heartbeat_interval: Duration::from_millis(30),
                lease_duration: Duration::from_millis(250),
                min_election_timeout: Duration::from_millis(400),
                max_election_timeout: Duration::from_millis(700),
                ..Timing::default()
            },
            software_version: "test".to_owned(),
            pair_settings: komainu_cluster::PairSettings::for_unpaired_node(),
            death_notice_memory: None,
            extra_grpc_routes: Default::default(),
        };
        let lane = (role == Role::Balancer).then(|| Arc::new(FakeDataPath { packet_count: 100 * id }));
        let queries = Arc::new(NodeQueryHandler::default());
        let path = lane.clone().map(|lane| lane as SharedDataPath);
        let cluster = komainu_cluster::start(settings, path, queries.clone()).unwrap();
        let balancer = lane.map(|lane| {
            let path = Arc::new(DataPathAdapter::new(lane as SharedPacketDataPath));
            let balancer = Balancer::start(&config, &cluster, path, None, Default::default()).unwrap();
            // These tests have no network namespace in which a proxy could run.
            balancer.proxy_supervisor.stop();
            balancer
        });
        cluster.set_self_health(SelfHealth { links_up: true, is_forwarding: true, ..Default::default() });
        let context = Context {
            cluster: cluster.clone(),
            balancer,
            data_path_choice_reason: "as the test says".into(),
            cluster_secret: Some(ClusterKey::from_bytes([7; 32])),
            secret_rotation: Arc::new(komainu_admin::secret_rotation::Participant::new(
                ClusterKey::from_bytes([7; 32]),
                None,
            )),
            data_dir: dir.clone(),
            node_file: self.node_file(id),
            node_addresses: Arc::default(),
            join_invitations: Invitations::new(config.clone()),
            warning_source: Arc::new(|_| {
                vec![komainu_proto::diagnostics::Warning::LogLinesLost { lines: 3 }]
            }),
            answer_query,
            history_store: HistoryStore::start(&dir).unwrap(),
            shared_console: Arc::default(),
            manager_contacts: Arc::default(),
            managed_change_queue: Arc::default(),
            change_observer: Arc::default(),
            daemon_started_at: std::time::Instant::now(),
        };
        queries.attach(context.clone());
        let listeners = Listeners::open(&config, &UnavailableListeners::default()).await.unwrap();
        let (stop, stopped) = watch::channel(false);
        let serving = tokio::spawn(listeners.serve(context, stopped));
        Node { socket: config.admin_socket_path(), cluster, stop_sender: stop, server_task: serving }
    }
}

impl Node {
    pub async fn channel(&self) -> Channel {
        let url = format!("unix:{}", self.socket.display());
        Endpoint::from_shared(url).unwrap().connect().await.unwrap()
    }

    pub async fn client(&self) -> AdminClient<Channel> {
        AdminClient::new(self.channel().await)
    }

    /// Polls the status until it satisfies the condition.
    pub async fn wait_for_status(
        &self,
        what: &str,
        condition: impl Fn(&StatusResponse) -> bool,
    ) -> StatusResponse {
        let mut client = self.client().await;
        let deadline = tokio::time::Instant::now() + CONDITION_TIMEOUT;
        loop {
            let status = client.status(StatusRequest::default()).await.unwrap().into_inner();
            if condition(&status) {
                return status;
            }
            assert!(tokio::time::Instant::now() < deadline, "{what}: {status:#?}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    pub async fn stop(self) {
        self.cluster.shutdown().await;
        self.stop_sender.send(true).unwrap();
        self.server_task.await.unwrap().unwrap();
        assert!(!self.socket.exists());
    }
}
