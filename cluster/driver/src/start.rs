//! Startup and shutdown of the cluster layer.

use std::collections::{BTreeMap, HashMap};
use std::net::{SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use bytes::Bytes;
use crossbeam_channel::TrySendError;
use komainu_proto::cluster::peer_server::PeerServer;
use komainu_proto::diagnostics::Warning;
use komainu_proto::domain::{GroupId, NodeId};
use komainu_protocol::consensus::{Config, RaftStateMachine, Request, RequestError};
use komainu_protocol::lease::SharedLease;
use komainu_protocol::lease::{GroupTenure, LeaseStateMachine};
use komainu_protocol::pair::ProbeResult;
use komainu_state::CommandOutcome;
use komainu_state::api::{HealthObservation, SelfHealth, SharedDataPath};
use komainu_state::encryption::{KeyError, MessageCipher};
use komainu_state::readiness::Readiness;
use tokio::runtime::Handle;
use tokio::sync::{oneshot, watch};

use super::client::{Client, MAX_REQUEST_LEN};
use super::clock;
use super::downgrade::{DowngradeObstacle, StoredData};
use super::event::{Event, MAX_QUEUED_EVENTS};
use super::event_queue::{EventSender, event_queue};
use super::handle::{ClusterHandle, ClusterOperations, QueryError};
use super::heartbeat_thread::HeartbeatThread;
use super::last_good_writer::LastGoodStateWriter;
use super::listener::IncomingConnections;
use super::observation_queue::HealthCheckResultQueue;
use super::own_ports::ListenerConnectionFilter;
use super::promise_file::record_promise_duration;
use super::raft_thread::{RaftThread, STOP_TIMEOUT};
use super::server::PeerService;
use super::settings::{BackupRoute, ClusterNodeSettings, PeerQueryHandler, StartError};
use super::streams::RaftStreams;
use super::view::ClusterView;
use super::view_builder::ClusterViewBuilder;
use super::waker::Waker;
use super::wire::{self, PeerRequest};
use super::writer::StoreWriter;
use crate::priority_mutex::PriorityMutex;
use crate::store::{self, SledStore, Store};

/// How long in-flight responses may take to complete during a graceful shutdown.
const GRACEFUL_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);
/// How often a tokio task reports that the runtime is responsive. The interval is several times
/// shorter than the timeout for detecting a stalled runtime.
const RUNTIME_LIVENESS_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of concurrent gRPC calls on one connection, including the Raft message stream.
/// The limit matters because the server must receive a whole message before rejecting an
/// unauthenticated caller.
const MAX_CONCURRENT_CALLS: u32 = 32;
/// Interval and timeout of HTTP/2 keepalive pings on peer connections.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(5);

/// Starts this node's cluster layer: the store, sockets, threads and tasks. A witness passes no
/// data path.
///
/// Must be called inside a tokio runtime that has at least two threads and outlives the handle.
///
/// # Errors
/// See [`StartError`]. After an error, nothing is left running.
pub fn start(
    settings: ClusterNodeSettings,
    data_path: Option<SharedDataPath>,
    queries: Arc<dyn PeerQueryHandler>,
) -> Result<ClusterHandle, StartError> {
    settings.timing.validate()?;
    let address = settings.listen_address;
    let socket = bind_udp(address)?;
    let listener = bind_tcp(address)?;
    let opened = store::open(&settings.data_dir)?;
    let caution = settings
        .timing
        .clock_slew_warning()
        .map(|caution| Warning::TimingUnsafe { reason: caution.to_string() });
    let notes: Vec<Warning> =
        opened.quarantined_stores.iter().map(quarantined_store_warning).chain(caution).collect();
    for note in &notes {
        tracing::warn!("{note}");
    }
    start_with_store_and_sockets(settings, data_path, queries, opened.store, notes, (socket, listener))
}

fn quarantined_store_warning(aside: &store::QuarantinedStore) -> Warning {
    let path = aside.path.display().to_string();
    match aside.reason.as_str() {
        "" => Warning::OldStoreKept { path },
        reason => Warning::StoreReplaced { path, reason: reason.to_owned() },
    }
}

fn start_with_store_and_sockets(
    settings: ClusterNodeSettings,
    data_path: Option<SharedDataPath>,
    queries: Arc<dyn PeerQueryHandler>,
    mut store: SledStore,
    notes: Vec<Warning>,
    (socket, listener): (UdpSocket, std::net::TcpListener),
) -> Result<ClusterHandle, StartError> {
    let system = |what| move |source| StartError::System { what, source };
    let runtime = Handle::current();
    let notes = Arc::new(Mutex::new(notes));
    let restored = store.load()?;
    if let Some(restored) = &restored {
        store::reject_newer_format(&settings.data_dir, restored)?;
    }
    let config = Config {
        identity: settings.node_identity.clone(),
        version: settings.software_version.clone(),
        peers: settings.peers.clone(),
        timing: settings.timing,
        process_instance_id: random_u64()?,
        election_seed: random_u64()?,
        raft_id_random_part: random_u64()?,
        two_node_partition_policy: settings.pair_settings.peer_loss_policy,
        no_quorum_policy: settings.pair_settings.no_quorum_policy,
        absence_timeout: komainu_state::timing::ABSENCE_TIMEOUT,
        earlier_promise_duration: record_promise_duration(
            &settings.data_dir,
            settings.timing.min_election_timeout,
            &runtime,
        ),
        replication_format: komainu_state::formats::NEWEST_REPLICATION_FORMAT,
    };
    let share = |lease: LeaseStateMachine| -> SharedLease { Arc::new(PriorityMutex::new(lease)) };
    let core =
        RaftStateMachine::start(config, restored, store.load_state_copies(), clock::read_clocks(), share)?;
    let lease_core = core.lease_core();
    let view_builder = ClusterViewBuilder {
        local_node: settings.node_identity.clone(),
        software_version: settings.software_version,
        peers: settings.peers,
        warnings: notes.clone(),
        stall_counters: Arc::default(),
    };
    let (view, view_receiver) = watch::channel(Arc::new(view_builder.build(&core)));
    let (probe_needed_sender, probe_needed) = watch::channel(false);
    let (events, event_receiver) =
        event_queue(MAX_QUEUED_EVENTS).map_err(system("failed to create an eventfd"))?;
    let observed = Arc::new(HealthCheckResultQueue::default());
    let waker = Waker::new().map_err(system("failed to create an eventfd"))?;
    let (stop, raft_wakeup) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicBool::new(false)));
    // Datagrams and gRPC calls use separate ciphers. With one shared nonce counter, the anti-replay
    // window of each transport would see gaps.
    let datagrams = Arc::new(MessageCipher::new(&settings.cluster_secret)?);
    let calls = Arc::new(MessageCipher::new(&settings.cluster_secret)?);

    let (closing, mut closed) = watch::channel(false);
    let service = PeerService {
        cipher: calls.clone(),
        raft_event_sender: events.clone(),
        query_handler: queries.clone(),
        request_replay_guard: Mutex::default(),
        stream_replay_guard: Mutex::default(),
        shutdown_signal: closed.clone(),
    };
    let listener = tokio::net::TcpListener::from_std(listener)
        .map_err(system("failed to register the peer TCP listener"))?;
    let server = PeerServer::new(service)
        .max_decoding_message_size(MAX_REQUEST_LEN)
        .max_encoding_message_size(MAX_REQUEST_LEN);
    let incoming = IncomingConnections::new(listener, ListenerConnectionFilter::new(view_receiver.clone()));
    let server = runtime.spawn(async move {
        let ended = tonic::transport::Server::builder()
            .max_concurrent_streams(MAX_CONCURRENT_CALLS)
            .http2_keepalive_interval(Some(KEEP_ALIVE_INTERVAL))
            .http2_keepalive_timeout(Some(KEEP_ALIVE_INTERVAL))
            .add_routes(settings.extra_grpc_routes.add_service(server))
            .serve_with_incoming_shutdown(incoming, async move {
                // An error means that the handle was dropped, which also stops the server.
                let _ = closed.changed().await;
            });
        if let Err(e) = ended.await {
            tracing::error!("the peer gRPC server failed: {e}");
        }
    });

    let death_notice = match settings.death_notice_memory {
        Some(memory) => Some((memory, MessageCipher::new(&settings.cluster_secret)?)),
        None => None,
    };
    let stored_data =
        StoredData { data_dir: settings.data_dir.clone(), store_format: store.required_format() };
    let writer = StoreWriter::start(Box::new(store), events.clone())
        .map_err(system("failed to start the store thread"))?;
    let last_good_state_writer = LastGoodStateWriter::start(settings.data_dir.clone())
        .map_err(system("failed to start the thread that saves the state"))?;
    let runtime_alive_at = Arc::new(AtomicU64::new(clock::monotonic_now().0));
    runtime.spawn(report_runtime_liveness(Arc::downgrade(&runtime_alive_at)));
    let backup_path = settings.pair_settings.backup_heartbeat_path;
    let backup_route = backup_path.map(|path| Arc::new(BackupRoute::new(path, core.backup_path_peer())));
    let beat = HeartbeatThread {
        local_node_id: settings.node_identity.id,
        socket: socket.try_clone().map_err(system("failed to duplicate the UDP socket"))?,
        waker: waker.clone(),
        lease_core: lease_core.clone(),
        cipher: datagrams.clone(),
        data_path,
        raft_event_sender: events.clone(),
        raft_wakeup_flag: raft_wakeup.clone(),
        stop_flag: stop.clone(),
        warnings: notes.clone(),
        stall_counters: view_builder.stall_counters.clone(),
        tokio_last_ran_at_ns: runtime_alive_at,
        lease_duration: settings.timing.lease_duration,
        backup_route: backup_route.clone(),
        death_notice,
    };
    let beat = thread::Builder::new().name("komainu-beat".to_owned()).spawn(move || beat.run());
    let beat = beat.map_err(system("failed to start the heartbeat thread"))?;
    let driver = RaftThread {
        raft_core: core,
        store_writer: writer,
        last_good_state_writer,
        last_write_seq: 0,
        events: event_receiver,
        raft_wakeup_flag: raft_wakeup,
        health_check_result_queue: observed.clone(),
        process_check_results_at: clock::monotonic_now(),
        heartbeat_thread_waker: waker.clone(),
        socket,
        cipher: datagrams,
        peer_raft_streams: RaftStreams::new(
            runtime.clone(),
            settings.listen_address,
            settings.cluster_secret,
            events.clone(),
        ),
        cluster_view_sender: view,
        cluster_view_builder: view_builder.clone(),
        warnings: notes,
        lease_duration: settings.timing.lease_duration,
        logged_warnings: Vec::new(),
        store_error: None,
        backup_route,
        disk_test_error: None,
        stop_timeout: settings.timing.min_election_timeout * 2 + STOP_TIMEOUT,
        network_probe_needed: probe_needed_sender,
        reply_channels: HashMap::new(),
        force_standalone_replies: Vec::new(),
    };
    let raft = thread::Builder::new().name("komainu-raft".to_owned()).spawn(move || driver.run());
    let raft = match raft {
        Ok(raft) => raft,
        Err(source) => {
            stop.store(true, Ordering::Release);
            waker.wake();
            return Err(StartError::System { what: "failed to start the Raft thread", source });
        }
    };
    let threads = Threads {
        heartbeat: beat,
        raft,
        stop_flag: stop,
        shutdown_signal: closing,
        peer_server_task: server,
    };
    let node = RunningCluster {
        local_node_id: settings.node_identity.id,
        event_sender: events,
        observation_queue: observed,
        waker,
        lease_core,
        peer_client: Client::new(settings.listen_address, calls),
        query_handler: queries,
        cluster_view_receiver: view_receiver.clone(),
        network_probe_needed: probe_needed,
        view_builder,
        stored_data,
        runtime,
        threads: tokio::sync::Mutex::new(Some(threads)),
    };
    Ok(ClusterHandle::new(Arc::new(node), view_receiver, random_u64()?))
}

/// Periodically records that the tokio runtime is responsive. This task ends when the heartbeat
/// thread exits. A stalled runtime runs no health checks and installs no forwarding tables.
async fn report_runtime_liveness(runtime_alive_at: Weak<AtomicU64>) {
    while let Some(at) = runtime_alive_at.upgrade() {
        at.store(clock::monotonic_now().0, Ordering::Relaxed);
        drop(at);
        tokio::time::sleep(RUNTIME_LIVENESS_INTERVAL).await;
    }
}

fn bind_udp(address: SocketAddr) -> Result<UdpSocket, StartError> {
    let listen = |source| StartError::Listen { address, what: "UDP", source };
    let socket = UdpSocket::bind(address).map_err(listen)?;
    socket.set_nonblocking(true).map_err(listen)?;
    Ok(socket)
}

fn bind_tcp(address: SocketAddr) -> Result<std::net::TcpListener, StartError> {
    let listen = |source| StartError::Listen { address, what: "TCP", source };
    let listener = std::net::TcpListener::bind(address).map_err(listen)?;
    listener.set_nonblocking(true).map_err(listen)?;
    Ok(listener)
}

fn random_u64() -> Result<u64, KeyError> {
    getrandom::u64().map_err(|e| KeyError::RngFailed(e.to_string()))
}

struct Threads {
    heartbeat: JoinHandle<()>,
    raft: JoinHandle<()>,
    stop_flag: Arc<AtomicBool>,
    shutdown_signal: watch::Sender<bool>,
    peer_server_task: tokio::task::JoinHandle<()>,
}

/// The running cluster layer behind a [`ClusterHandle`].
struct RunningCluster {
    local_node_id: NodeId,
    event_sender: EventSender,
    observation_queue: Arc<HealthCheckResultQueue>,
    waker: Waker,
    lease_core: SharedLease,
    peer_client: Client,
    query_handler: Arc<dyn PeerQueryHandler>,
    cluster_view_receiver: watch::Receiver<Arc<ClusterView>>,
    network_probe_needed: watch::Receiver<bool>,
    view_builder: ClusterViewBuilder,
    stored_data: StoredData,
    runtime: Handle,
    threads: tokio::sync::Mutex<Option<Threads>>,
}

impl RunningCluster {
    fn node_address(&self, node: NodeId) -> Option<SocketAddr> {
        self.lease_core.lock().gossip().peer_address(node)
    }
}

impl ClusterOperations for RunningCluster {
    fn submit_local_request(
        &self,
        request: Request,
        answer: oneshot::Sender<Result<CommandOutcome, RequestError>>,
    ) {
        if let Err(TrySendError::Full(Event::Request(_, answer))) =
            self.event_sender.try_send(Event::Request(request, answer))
        {
            let _ = answer.send(Err(RequestError::Busy));
        }
    }

    fn force_standalone(&self, who: &str, answer: oneshot::Sender<Result<CommandOutcome, RequestError>>) {
        if let Err(TrySendError::Full(Event::ForceStandalone(_, answer))) =
            self.event_sender.try_send(Event::ForceStandalone(who.to_owned(), answer))
        {
            let _ = answer.send(Err(RequestError::Busy));
        }
    }

    fn prepare_downgrade(&self, format: u8, log_index: u64) -> Result<(), DowngradeObstacle> {
        self.stored_data.prepare_downgrade(format, log_index, &self.cluster_view_receiver, &self.event_sender)
    }

    fn watch_network_probe_needed(&self) -> watch::Receiver<bool> {
        self.network_probe_needed.clone()
    }

    fn report_network_probe(&self, probe: ProbeResult) {
        // If the queue is full, the result is dropped and the next probe replaces it.
        let _ = self.event_sender.try_send(Event::ProbeCompleted(probe));
    }

    fn forward_request(
        &self,
        to: NodeId,
        request: Request,
    ) -> Pin<Box<dyn Future<Output = Result<CommandOutcome, RequestError>> + Send + '_>> {
        Box::pin(async move {
            let address = self.node_address(to).ok_or(RequestError::NotLeader { leader: None })?;
            let unreadable = match &request {
                Request::Command(command) => {
                    // Encoding a large command takes long, so it must not happen under the lock.
                    let encoded = command.encode();
                    self.lease_core.lock().gossip().unsupported_command_reason(&encoded)
                }
                Request::Join { .. } | Request::Leave { .. } => None,
            };
            if let Some(why) = unreadable {
                // Reject the command here instead of forwarding it. A leader on an older release
                // would be unable to decode it.
                return Err(RequestError::InvalidState(why));
            }
            let question = wire::encode_request(self.local_node_id, &PeerRequest::Request(request));
            match self.peer_client.request(address, &question).await {
                Ok(answer) => wire::decode_request_result(&answer),
                Err(reason) => {
                    tracing::debug!("failed to forward a request to node {}: {reason}", to.0);
                    Err(RequestError::OutcomeUnknown)
                }
            }
        })
    }

    fn query_node(
        &self,
        to: NodeId,
        request: Bytes,
    ) -> Pin<Box<dyn Future<Output = Result<Bytes, QueryError>> + Send + '_>> {
        Box::pin(async move {
            let unreachable = |reason| QueryError::Unreachable { node: to, reason };
            if to == self.local_node_id {
                let queries = self.query_handler.clone();
                let answer = self.runtime.spawn_blocking(move || queries.query(to, request)).await;
                return answer.map_err(|e| unreachable(e.to_string()));
            }
            let address = self.node_address(to).ok_or(QueryError::UnknownNode(to))?;
            let question = wire::encode_request(self.local_node_id, &PeerRequest::Query(request));
            let answer = self.peer_client.request(address, &question).await.map_err(unreachable)?;
            wire::decode_query_response(&answer).map_err(unreachable)
        })
    }

    // Health check results are passed through the Raft thread, which locks `lease_core` once for a
    // whole batch.
    fn report_health_check_results(&self, observations: Vec<HealthObservation>) {
        if self.observation_queue.add(observations) {
            // If the queue is full, the Raft thread is already awake and will see the results.
            let _ = self.event_sender.try_send(Event::HealthResultsQueued);
        }
    }

    fn set_has_arbiter(&self, has_arbiter: bool) {
        self.lease_core.lock().update_local_status(|status| status.lacks_arbiter = !has_arbiter);
    }

    fn set_readiness(&self, readiness: Arc<Readiness>) {
        if let Err(TrySendError::Full(Event::Readiness(readiness))) =
            self.event_sender.try_send(Event::Readiness(readiness))
        {
            self.lease_core.lock().update_local_status(|status| status.readiness = Some(readiness));
        }
    }

    fn set_self_health(&self, health: SelfHealth) {
        if let Err(TrySendError::Full(Event::SelfHealth(health))) =
            self.event_sender.try_send(Event::SelfHealth(health))
        {
            self.lease_core.lock().update_local_status(|status| status.health = health);
            self.waker.wake();
        }
    }

    fn notify_tables_installed(&self) {
        self.waker.wake();
    }

    fn current_cluster_view(&self) -> ClusterView {
        let view = self.cluster_view_receiver.borrow().clone();
        self.view_builder.refresh_view(&view, &self.lease_core.lock())
    }

    fn tenures(&self) -> BTreeMap<GroupId, GroupTenure> {
        self.lease_core.lock().held().tenures().clone()
    }

    fn take_recent_stall(&self) -> Option<crate::RecentStall> {
        let lease_duration = self.lease_core.lock().gossip().timing().lease_duration;
        self.view_builder.stall_counters.take_unreported(lease_duration)
    }

    fn unix_time_ms(&self) -> u64 {
        komainu_state::time::unix_time_ms()
    }

    fn step_down(&self, answer: oneshot::Sender<()>) {
        // If the channel is closed, the Raft thread has exited and `answer` is dropped.
        let _ = self.event_sender.send(Event::StepDown(answer));
    }

    fn shutdown(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        Box::pin(async move {
            let mut threads = self.threads.lock().await;
            let Some(Threads {
                heartbeat: beat,
                raft,
                stop_flag: stop,
                shutdown_signal: closing,
                peer_server_task: mut server,
            }) = threads.take()
            else {
                return;
            };
            let (events, waker) = (self.event_sender.clone(), self.waker.clone());
            let ended = self.runtime.spawn_blocking(move || {
                // A full queue blocks only until the Raft thread reads it. A closed queue means
                // that the thread has already exited.
                let _ = events.send(Event::Stop);
                // A panic in either thread aborts the process, so `join` cannot return an error.
                let _ = raft.join();
                stop.store(true, Ordering::Release);
                waker.wake();
                let _ = beat.join();
            });
            let _ = ended.await;
            let _ = closing.send(true);
            if tokio::time::timeout(GRACEFUL_SHUTDOWN_TIMEOUT, &mut server).await.is_err() {
                server.abort();
            }
        })
    }
}
