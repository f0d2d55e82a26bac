//! Keeps a HAProxy process running that matches the replicated state.
//!
//! A thread compares the state with the process every [`LOOP_INTERVAL`]. A change of hosts, paths or
//! certificates causes a reload: a new process starts, and both accept from the same sockets until
//! the new one is ready. The old one then stops accepting and exits after its last connection. A
//! change of backends, address lists or blocks needs no reload. It is sent through the runtime API, also to
//! the [`old_processes`].
//!
//! A process that dies is restarted on the next tick, and new connections wait in the accept queues
//! meanwhile. If no process can be started, this node reports its proxy as down, and the owner's
//! data path sends clients to the other balancer's proxy. [`stalls`] handles a process that does not respond.

mod address_maps;
mod client_blocks;
mod lifecycle;
mod node_drain;
mod old_processes;
mod reload;
mod session_closer;
mod stalls;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, SyncSender, TryRecvError};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use komainu_cluster::{ClusterHandle, ClusterView};
use komainu_proto::diagnostics::Warning;
use komainu_proto::domain::{NodeId, Scheduler};
use komainu_state::encryption::ClusterKey;
use komainu_state::{AddressLists, Certificate, Change, ServiceState, State};
use komainu_system::lock;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::AbortHandle;

use self::client_blocks::ClientBlocks;
use self::lifecycle::{Lifecycle, ListedProxies};
use self::node_drain::NodeDrain;
use self::reload::StartingProxy;
use self::session_closer::SessionCloser;
use super::abandoned_requests::{self, ClosedConnections};
use super::address_list_updates::AddressMapsInHaproxy;
use super::address_lists::{self, AddressMaps};
use super::files::RejectedCertificates;
use super::limits::sync::WindowSync;
use super::maintenance::{self, AclsByPool};
use super::model::{HaproxyConfigModel, listener_addresses};
use super::network::LocalProxyRouteManager;
use super::passthrough::InterFrontendSocket;
use super::process::HaproxyProcess;
use super::removed_routes::RoutesLoadedInHaproxy;
use super::renames::{self, Renames};
use super::response_times::ResponseTimeLog;
use super::runtime_certificates::{self, CertificatesLoadedInHaproxy};
use super::sample_rate::SampleRate;
use super::servers::{self, Admissions, HaproxyServers, ServersLoadedInHaproxy, ServiceAndBackendNameSet};
use super::shared_hash::{self, MapsLoadedInHaproxy, SharedHashMaps};
use super::statistics::ProxyStatistics;
use super::stick_table::{PersistenceStore, StickTableSync};
use super::upgrade_detection::HaproxyBinaryFileVersions;
use super::{launch, runtime_api, version};

/// Interval of the supervisor loop. A dead process is detected within this time.
const LOOP_INTERVAL: Duration = Duration::from_millis(50);
/// Interval of the supervisor loop while no service needs a proxy.
const IDLE_LOOP_INTERVAL: Duration = Duration::from_millis(500);
/// Interval between checks that HAProxy still responds.
const PING_INTERVAL: Duration = Duration::from_secs(1);
/// How long `status` warns about a single crash of HAProxy. A monitoring system that polls every
/// five minutes still sees the warning.
const SINGLE_CRASH_WARNING_PERIOD: Duration = Duration::from_secs(300);
/// How long `status` warns about repeated crashes of HAProxy.
const CRASH_WARNING_PERIOD: Duration = Duration::from_secs(3600);
/// Maximum number of crashes that are recorded.
const MAX_RECORDED_CRASHES: usize = 1000;
/// How long a shutdown waits for requests in progress.
const SHUTDOWN_GRACE_PERIOD: Duration = Duration::from_secs(3);

/// A handle to the supervisor thread. Dropping it stops the proxy gracefully.
pub struct ProxySupervisor {
    last_error: Arc<Mutex<Option<String>>>,
    configuration_warnings: ConfigurationWarnings,
    crashes: CrashLog,
    local_verdicts: Arc<Mutex<LocalVerdicts>>,
    served_challenges: ServedChallenges,
    stop_tx: Mutex<Option<SyncSender<()>>>,
    thread: Mutex<Option<JoinHandle<()>>>,
    /// The task that wakes the thread when the blocked clients change.
    waker: AbortHandle,
}

/// The time and description of each crash or hang within the last [`CRASH_WARNING_PERIOD`].
type CrashLog = Arc<Mutex<Vec<(Instant, String)>>>;

/// A warning for each certificate and service that the running HAProxy process does not serve.
type ConfigurationWarnings = Arc<Mutex<Vec<Warning>>>;

/// The URL paths of the ACME challenges that the running HAProxy process serves.
type ServedChallenges = Arc<Mutex<Vec<String>>>;

/// The backends that are up for the cluster, but that this node avoids.
#[derive(Clone, Default, PartialEq, Eq)]
struct LocalVerdicts {
    /// The backends that fail this node's own health checks.
    failing_backends: ServiceAndBackendNameSet,
    admissions: Admissions,
}

impl LocalVerdicts {
    /// Returns the servers of `state` as this node uses them.
    fn apply_to_servers(&self, state: &State) -> HaproxyServers {
        let failing = self.failing_backends.iter().filter_map(|name| renames::internal_names(state, name));
        let admissions = self.admissions.iter();
        let admissions =
            admissions.filter_map(|(name, own)| Some((renames::internal_names(state, name)?, *own)));
        let mut wanted = servers::servers_from_state(state);
        servers::disable_failing_servers(&mut wanted, &failing.collect());
        servers::apply_admissions(&mut wanted, &admissions.collect());
        wanted
    }
}

/// The state of the supervisor thread.
struct SupervisorThread {
    node: NodeId,
    cluster: ClusterHandle,
    cluster_view_rx: watch::Receiver<Arc<ClusterView>>,
    runtime: Handle,
    network: Arc<LocalProxyRouteManager>,
    /// The cluster secret, which decrypts the certificates. `None` if this node has no secret.
    cluster_secret: Option<ClusterKey>,
    /// Directory for the sockets of the runtime API.
    run_dir: PathBuf,
    crashes: CrashLog,
    last_error: Arc<Mutex<Option<String>>>,
    statistics: Arc<ProxyStatistics>,
    configuration_warnings: ConfigurationWarnings,
    rejected_certificates: RejectedCertificates,
    local_verdicts: Arc<Mutex<LocalVerdicts>>,
    served_challenges: ServedChallenges,

    /// The listening sockets, keyed by the proxy's internal address.
    client_sockets: BTreeMap<SocketAddr, OwnedFd>,
    /// The sockets between the SNI frontend and the HTTP frontend of each TLS passthrough listener,
    /// keyed by the proxy's internal address.
    sni_to_http_sockets: BTreeMap<SocketAddr, InterFrontendSocket>,
    desired_state: Option<DesiredState>,
    lifecycle: Lifecycle<RunningProxy>,
    /// A HAProxy process that is starting in the background.
    starting_proxy: Option<StartingProxy>,
    /// The processes that have been replaced, and have not exited yet.
    old_proxies: Vec<RunningProxy>,
    /// The time of the latest check for old HAProxy processes that are idle and may exit.
    old_processes_checked_at: Instant,
    haproxy_start_count: u64,
    session_closer: SessionCloser,
    stick_tables: StickTableSync,
    limit_windows: WindowSync,
    closed_connections: ClosedConnections,
    sample_rate: SampleRate,
    client_blocks: ClientBlocks,
    node_drain: NodeDrain,
}

/// The part of the replicated state that concerns the proxy. It is cached, because most state
/// changes do not affect it.
struct DesiredState {
    services: Vec<Arc<ServiceState>>,
    certificates: Vec<Arc<Certificate>>,
    /// The verdicts with which `servers` was computed.
    local_verdicts: LocalVerdicts,
    /// The services in any mode that may make a proxied service use the data path's hash.
    hashed_services: Vec<Arc<ServiceState>>,
    shared_hash_maps: SharedHashMaps,
    maintenance: Arc<AclsByPool>,
    /// The lists from which `address_maps` was computed.
    address_lists: AddressLists,
    address_maps: Arc<AddressMaps>,
    config_model: Arc<HaproxyConfigModel>,
    servers: Arc<HaproxyServers>,
}

struct RunningProxy {
    process: HaproxyProcess,
    runtime_api_socket: PathBuf,
    /// The listeners, routes and pools that the HAProxy process was started with. `None` forces a
    /// reload.
    config_model: Option<Arc<HaproxyConfigModel>>,
    bind_addresses: Vec<SocketAddr>,
    certificates: CertificatesLoadedInHaproxy,
    servers: ServersLoadedInHaproxy,
    routes: RoutesLoadedInHaproxy,
    shared_hash_maps: MapsLoadedInHaproxy,
    maintenance: Arc<AclsByPool>,
    /// The commands for `maintenance` that the process has not acknowledged.
    unsent_maintenance_commands: Vec<String>,
    address_maps: AddressMapsInHaproxy,
    /// The maps of the latest update that has ended.
    confirmed_address_maps: Arc<AddressMaps>,
    /// The servers of the latest update that the process has acknowledged.
    confirmed_servers: Arc<HaproxyServers>,
    /// The path of each service's map from sticky clients to servers.
    client_map_paths: BTreeMap<String, String>,
    /// Whether the frontends are open.
    accepts_clients: bool,
    /// Whether the process has been signalled to stop.
    is_stopping: bool,
    last_ping_at: Instant,
    /// When a ping first timed out, unless a later one has succeeded.
    stalled_since: Option<Instant>,
    binary_versions_at_start: HaproxyBinaryFileVersions,
}

impl ProxySupervisor {
    /// Starts the supervisor thread in the caller's network namespace.
    ///
    /// # Errors
    /// Fails if the thread cannot be created.
    pub fn start(
        node: NodeId,
        cluster: ClusterHandle,
        network: Arc<LocalProxyRouteManager>,
        secret: Option<ClusterKey>,
        run_dir: &Path,
        counted: Arc<ProxyStatistics>,
    ) -> io::Result<ProxySupervisor> {
        launch::remove_stale_sockets(run_dir);
        let shared_error = Arc::new(Mutex::new(None));
        let (crash_log, unserved) = (CrashLog::default(), ConfigurationWarnings::default());
        let local_verdicts = Arc::new(Mutex::new(LocalVerdicts::default()));
        let served_challenges = ServedChallenges::default();
        let (stop, stopped) = mpsc::sync_channel(1);
        let views = cluster.cluster_view_watch();
        let mut worker = SupervisorThread {
            node,
            cluster_view_rx: views.clone(),
            cluster,
            runtime: Handle::current(),
            network,
            cluster_secret: secret,
            run_dir: run_dir.to_owned(),
            last_error: shared_error.clone(),
            crashes: crash_log.clone(),
            stick_tables: StickTableSync::new(counted.clone()),
            limit_windows: WindowSync::new(counted.limit_windows().clone()),
            closed_connections: ClosedConnections::default(),
            sample_rate: SampleRate::new(),
            statistics: counted,
            configuration_warnings: unserved.clone(),
            rejected_certificates: RejectedCertificates::new(),
            local_verdicts: local_verdicts.clone(),
            served_challenges: served_challenges.clone(),
            client_sockets: BTreeMap::new(),
            sni_to_http_sockets: BTreeMap::new(),
            desired_state: None,
            lifecycle: Lifecycle::new(),
            starting_proxy: None,
            old_proxies: Vec::new(),
            old_processes_checked_at: Instant::now(),
            haproxy_start_count: 0,
            session_closer: SessionCloser::default(),
            client_blocks: ClientBlocks::default(),
            node_drain: NodeDrain::default(),
        };
        let run = move || {
            let mut tick = IDLE_LOOP_INTERVAL;
            let mut state: Arc<State> = Arc::default();
            loop {
                std::thread::park_timeout(tick);
                if stopped.try_recv() != Err(TryRecvError::Empty) {
                    break;
                }
                let newest = worker.cluster_view_rx.borrow_and_update().state.clone();
                // While a node rejoins, its state is empty. Its proxy keeps the connections meanwhile.
                if newest.index > 0 {
                    state = newest;
                }
                worker.tick(&state);
                tick = if worker.client_sockets.is_empty() { IDLE_LOOP_INTERVAL } else { LOOP_INTERVAL };
            }
            worker.shut_down();
        };
        let thread = std::thread::Builder::new().name("komainu-proxy".to_owned()).spawn(run)?;
        let waker =
            tokio::spawn(client_blocks::wake_on_change(views, thread.thread().clone())).abort_handle();
        let (stop, thread) = (Mutex::new(Some(stop)), Mutex::new(Some(thread)));
        Ok(ProxySupervisor {
            last_error: shared_error,
            configuration_warnings: unserved,
            crashes: crash_log,
            local_verdicts,
            served_challenges,
            stop_tx: stop,
            thread,
            waker,
        })
    }

    /// Sets the backends that are marked up but fail this node's own health checks. The proxy
    /// avoids such a backend if its service has an alternative.
    pub fn set_failing_backends(&self, backends: ServiceAndBackendNameSet) {
        lock(&self.local_verdicts).failing_backends = backends;
    }

    /// Sets the backends that get few or no new clients.
    pub fn set_admissions(&self, admissions: Admissions) {
        lock(&self.local_verdicts).admissions = admissions;
    }

    /// Returns the name of the backend that this node's proxy would select for a new connection, if the
    /// client's address decides that. Blocks while it queries HAProxy's version.
    pub fn predict_backend(
        &self,
        state: &State,
        store: &PersistenceStore,
        service_and_client: (&ServiceState, IpAddr),
    ) -> Option<String> {
        let verdicts = lock(&self.local_verdicts).clone();
        let wanted = verdicts.apply_to_servers(state);
        let (service, client) = service_and_client;
        let pools = HaproxyConfigModel::from_state(state).pools;
        if pools
            .iter()
            .any(|pool| pool.name == service.config.internal_name() && pool.shared_hash_map.is_some())
        {
            // Without a version, only a persistence entry gives a result.
            let stored = servers::predict_backend(&wanted, store, service_and_client, || None);
            return stored.or_else(|| shared_hash::select_backend(service, client));
        }
        servers::predict_backend(&wanted, store, service_and_client, version::installed_version_numbers)
    }

    /// Returns the URL paths of the ACME challenges that this node's proxy serves on all listeners.
    pub fn served_challenges(&self) -> Vec<String> {
        lock(&self.served_challenges).clone()
    }

    /// Returns a warning while this node cannot serve the proxied services.
    pub fn proxy_failure_warning(&self) -> Option<Warning> {
        let reason = lock(&self.last_error).clone()?;
        Some(Warning::ProxyFailed { reason })
    }

    /// Returns a warning if the proxy has just crashed or hung, or did so repeatedly in the last
    /// hour.
    pub fn crash_warning(&self) -> Option<Warning> {
        let mut crash_log = lock(&self.crashes);
        crash_log.retain(|(at, _)| at.elapsed() < CRASH_WARNING_PERIOD);
        restart_warning(&crash_log, Instant::now())
    }

    /// Returns a warning for each certificate and service that this node's proxy cannot serve.
    pub fn configuration_warnings(&self) -> Vec<Warning> {
        lock(&self.configuration_warnings).clone()
    }

    /// Stops the proxy gracefully, and waits a bounded time for it to exit. Calling this again has
    /// no effect.
    pub fn stop(&self) {
        drop(lock(&self.stop_tx).take());
        self.waker.abort();
        if let Some(thread) = lock(&self.thread).take() {
            thread.thread().unpark();
            let _ = thread.join();
        }
    }
}

impl Drop for ProxySupervisor {
    fn drop(&mut self) {
        self.stop();
    }
}

impl SupervisorThread {
    fn tick(&mut self, state: &State) {
        self.client_blocks.update_from_state(state);
        self.update_block_lists();
        self.reap_old_processes();
        self.check_running_process();
        self.update_desired_state(state);
        self.update_maintenance();
        self.update_old_processes();
        self.reload_if_drained(state);
        let result = match self
            .desired_state
            .as_ref()
            .is_some_and(|desired| !desired.config_model.listeners.is_empty())
        {
            true => self.reconcile(state),
            false => {
                self.client_sockets.clear();
                self.sni_to_http_sockets.clear();
                self.starting_proxy = None;
                self.release_process();
                self.clear_error();
                lock(&self.configuration_warnings).clear();
                Ok(())
            }
        };
        if let Err(error) = result {
            self.lifecycle.record_failure(Instant::now());
            let mut shared_error = lock(&self.last_error);
            if shared_error.as_ref() != Some(&error) {
                tracing::warn!("{error}");
                *shared_error = Some(error);
            }
        }
        self.update_address_maps();
        self.report_address_maps(state);
        self.yield_to_other_proxies_if_stalled(state);
        if self.lifecycle.is_outage(Instant::now()) {
            // Closing the sockets resets the queued connections, so their clients reconnect.
            self.client_sockets.clear();
        }
        self.session_closer.close_due_sessions(&self.statistics, state);
        self.stick_tables.pull_from_peers(state, self.node, &self.cluster, &self.runtime);
        self.limit_windows.pull_from_peers(state, self.node, &self.cluster, &self.runtime);
        if let Some(running) = self.lifecycle.running().filter(|running| running.is_responsive()) {
            self.stick_tables.sync_with_process(&running.runtime_api_socket, running.servers.loaded());
            self.limit_windows.sync_with_process(&running.runtime_api_socket);
            let response_times: &ResponseTimeLog = self.statistics.response_times();
            self.sample_rate.adjust(&running.runtime_api_socket, response_times.sample_count());
            if let Some(model) = running.config_model.as_deref()
                && abandoned_requests::is_enabled(model)
            {
                let servers: &HaproxyServers = running.servers.loaded();
                self.closed_connections.report(
                    &running.runtime_api_socket,
                    &running.bind_addresses,
                    model,
                    servers,
                );
            }
        }
        self.report_proxy_status(state);
    }

    /// Detects whether the running process has died or stalls, and whether HAProxy was upgraded.
    fn check_running_process(&mut self) {
        let Some(running) = self.lifecycle.running_mut() else { return };
        let now = Instant::now();
        let ended = match running.process.child.try_wait() {
            Ok(None) if now.duration_since(running.last_ping_at) < PING_INTERVAL => return,
            Ok(None) => {
                running.last_ping_at = now;
                match runtime_api::ping(&running.runtime_api_socket) {
                    Ok(()) => {
                        running.stalled_since = None;
                        self.statistics.repeat_missed_closes();
                        if running.config_model.is_some() && running.binary_versions_at_start.is_outdated() {
                            tracing::info!(
                                "HAProxy or one of its libraries was upgraded: reloading the proxy"
                            );
                            running.config_model = None;
                            // The new version may accept certificates that the old one rejected.
                            self.rejected_certificates.clear();
                        }
                        return;
                    }
                    Err(error)
                        if error.kind() == io::ErrorKind::TimedOut && running.tolerate_stall(&error) =>
                    {
                        return;
                    }
                    Err(error) => match wait_briefly_for_exit(&mut running.process.child) {
                        Some(status) => format!("exited ({status})"),
                        None => running.kill_because(&error.to_string()),
                    },
                }
            }
            Ok(Some(status)) => format!("exited ({status})"),
            Err(error) => format!("has an unknown process state (waitpid failed: {error})"),
        };
        self.lose_running_process(ended, now);
    }

    /// Records that the running process has served nobody since `since`. `ended` says how it has ended.
    fn lose_running_process(&mut self, ended: String, since: Instant) {
        tracing::error!("the proxy {ended}: restarting it");
        self.record_crash(ended);
        if let Some(running) = self.lifecycle.running() {
            let _ = std::fs::remove_file(&running.runtime_api_socket);
        }
        self.lifecycle.lose(since);
        self.statistics.unregister_newest_process();
    }

    fn record_crash(&self, description: String) {
        let mut crash_log = lock(&self.crashes);
        let surplus = (crash_log.len() + 1).saturating_sub(MAX_RECORDED_CRASHES);
        crash_log.drain(..surplus);
        crash_log.push((Instant::now(), description));
    }

    /// Returns the running process, unless it stalls. Each query would then wait for its timeout.
    fn responsive_process(&self) -> Option<&RunningProxy> {
        self.lifecycle.running().filter(|running| running.is_responsive())
    }

    /// Updates the desired state, and schedules closing the sessions of backends that are no longer
    /// usable.
    fn update_desired_state(&mut self, state: &State) {
        let proxied = || state.services.iter().filter(|s| s.config.mode.is_proxied());
        let hashed = || state.services.iter().filter(|s| s.config.scheduler == Scheduler::SourceIpShared);
        let local_verdicts = lock(&self.local_verdicts).clone();
        let same = self.desired_state.as_ref().is_some_and(|desired| {
            are_all_pointers_equal(desired.services.iter(), proxied())
                && are_all_pointers_equal(desired.certificates.iter(), state.certificates.iter())
                && are_all_pointers_equal(desired.hashed_services.iter(), hashed())
                && desired.local_verdicts == local_verdicts
                && desired.address_lists == state.address_lists
                && desired.config_model.listeners.keys().copied().eq(listener_addresses(state))
        });
        if same {
            return;
        }
        self.statistics.failure_log().set_renames(Renames::from_state(state));
        let wanted_servers = local_verdicts.apply_to_servers(state);
        let config_model = Arc::new(HaproxyConfigModel::from_state(state));
        let address_maps: AddressMaps = address_lists::maps_from_state(state);
        let previous_maps = self.desired_state.as_ref().map(|desired| desired.address_maps.clone());
        let unchanged_maps = previous_maps.filter(|previous| **previous == address_maps);
        let new = DesiredState {
            hashed_services: hashed().cloned().collect(),
            maintenance: Arc::new(maintenance::acls_from_state(state)),
            address_lists: state.address_lists.clone(),
            address_maps: unchanged_maps.unwrap_or_else(|| Arc::new(address_maps)),
            shared_hash_maps: shared_hash::render_maps(&config_model, state, &wanted_servers),
            services: proxied().cloned().collect(),
            certificates: state.certificates.clone(),
            config_model,
            local_verdicts,
            servers: Arc::new(wanted_servers),
        };
        self.stick_tables.update_services(&new.services);
        if let Some(before) = self.desired_state.replace(new) {
            self.session_closer.schedule_session_closes(before.services.iter().map(Arc::as_ref), state);
        }
    }

    /// Starts and ends the maintenance of services in the running process.
    fn update_maintenance(&mut self) {
        let Some(desired) = &self.desired_state else { return };
        let Some(running) = self.lifecycle.running_mut().filter(|running| running.is_responsive()) else {
            return;
        };
        if let Err(error) = running.update_maintenance(&desired.maintenance) {
            tracing::warn!("failed to update the maintenance in the proxy, so it is being reloaded: {error}");
            running.config_model = None;
        }
    }

    /// Brings the running process in line with the desired state, and starts a new one if
    /// necessary.
    fn reconcile(&mut self, state: &State) -> Result<(), String> {
        self.lifecycle.require(Instant::now());
        // Install the proxy's internal addresses, because the data path cannot forward to the proxy
        // without them.
        self.network.sync_with_state(state);
        let Some(desired) = &self.desired_state else { return Ok(()) };
        let listeners: BTreeMap<(IpAddr, u16), &Arc<ServiceState>> =
            state.listeners.iter().map(|l| ((l.config.vip, l.config.port), l)).collect();
        let own = |at: &SocketAddr| {
            let found = listeners.get(&(at.ip(), at.port()))?;
            let address = komainu_proto::http::internal_proxy_address(self.node, found.group, at.is_ipv4());
            Some(SocketAddr::new(address, found.backends.first()?.config.port))
        };
        let binds: Option<Vec<SocketAddr>> = desired.config_model.listeners.keys().map(own).collect();
        // A balancer has no proxy address until it has joined the cluster.
        let Some(binds) = binds else { return Ok(()) };
        let wanted: BTreeSet<&SocketAddr> = binds.iter().collect();
        let mut result = Ok(());
        for (at, listener) in binds.iter().zip(desired.config_model.listeners.values()) {
            let opened = launch::open_listener_sockets(
                *at,
                listener.has_passthrough(),
                &self.run_dir,
                &mut self.client_sockets,
                &mut self.sni_to_http_sockets,
            );
            if let Err(error) = opened {
                result = Err(format!("the proxy failed to listen on {at}: {error}"));
            }
        }
        self.client_sockets.retain(|at, _| wanted.contains(at));
        self.sni_to_http_sockets.retain(|at, _| wanted.contains(at));
        let certificates =
            if desired.config_model.terminates_tls() { desired.certificates.as_slice() } else { &[] };
        let (answers, secret) =
            (runtime_certificates::challenge_responses(state), self.cluster_secret.as_ref());
        let up_to_date = self.lifecycle.running_mut().is_some_and(|running| {
            let is_same = |model: &Arc<HaproxyConfigModel>| {
                Arc::ptr_eq(model, &desired.config_model) || **model == *desired.config_model
            };
            let serves = running.config_model.as_ref().is_some_and(is_same);
            if serves {
                // The configuration model is unchanged, but has a new `Arc`. Store it, so that the
                // next iteration can compare pointers instead of contents.
                running.config_model = Some(desired.config_model.clone());
            }
            serves
                && running.is_responsive()
                && running.bind_addresses == binds
                && running.certificates.update_without_reload(
                    &running.runtime_api_socket,
                    certificates,
                    &answers,
                    secret,
                )
                && running.update_servers(&desired.servers)
                && running
                    .shared_hash_maps
                    .update(&running.runtime_api_socket, &desired.shared_hash_maps)
                    .is_ok()
        });
        let is_stalled = self.lifecycle.running().is_some_and(|running| !running.is_responsive());
        if up_to_date {
            self.report_applied_backends(state);
            if self.lifecycle.running().is_some_and(|running| running.has_address_maps_of(desired)) {
                self.statistics.set_loaded_raft_index(state.index);
            }
            *lock(&self.served_challenges) = answers.into_keys().collect();
            self.starting_proxy = None;
            self.clear_error();
            return result;
        }
        // The running process serves until its successor is ready, which may take long or fail.
        if let Some(running) = self.lifecycle.running_mut().filter(|running| running.is_responsive()) {
            match running.follow(desired) {
                Ok(()) => self.report_applied_backends(state),
                Err(error) => {
                    tracing::warn!(
                        "failed to update the backends in the proxy, so it is being reloaded: {error}"
                    );
                    running.config_model = None;
                }
            }
        }
        if result.is_ok() && (is_stalled || self.lifecycle.may_start(Instant::now())) {
            self.reload(&binds, &answers)?;
        }
        result
    }

    /// Reports that the running process uses the backends of `state`, once the old processes do so too.
    fn report_applied_backends(&self, state: &State) {
        if self.have_old_processes_followed() {
            self.statistics.set_applied_raft_index(state.index);
        }
    }

    fn clear_error(&self) {
        *lock(&self.last_error) = None;
    }

    /// Stops the running process gracefully, without a successor.
    fn release_process(&mut self) {
        if let Some(old) = self.lifecycle.release() {
            self.hand_over_from(Some(old));
        }
    }

    /// Reports to the cluster whether this node's proxy can accept clients.
    fn report_proxy_status(&mut self, state: &State) {
        // A cluster without proxied services does not track the state of proxies.
        if state.listeners.is_empty() {
            return;
        }
        let listed = match state.proxies.contains(&self.node) {
            true => ListedProxies::ThisNode,
            false if state.proxies.is_empty() => ListedProxies::Nobody,
            false => ListedProxies::OnlyOthers,
        };
        let Some(serves) = self.lifecycle.status_to_report(listed, Instant::now()) else { return };
        let reason = lock(&self.last_error).clone();
        let change = Change::Proxy { node: self.node, serves, reason: reason.unwrap_or_default() };
        let cluster = self.cluster.clone();
        self.runtime.spawn(async move {
            // If the cluster does not accept the status, a later tick reports it again.
            let _ = cluster.propose(change, komainu_state::AUTOMATIC_CHANGE_AUTHOR).await;
        });
    }

    fn shut_down(mut self) {
        self.starting_proxy = None;
        self.client_sockets.clear();
        self.release_process();
        // The signal also reaches the idle HTTP/2 clients, which would otherwise stay until their next request.
        self.old_proxies.iter_mut().filter(|old| !old.accepts_clients).for_each(RunningProxy::stop);
        let until = Instant::now() + SHUTDOWN_GRACE_PERIOD;
        while self.old_proxies.iter().any(|old| !old.accepts_clients) && Instant::now() < until {
            self.stop_idle_old_processes();
            self.reap_old_processes();
            std::thread::sleep(Duration::from_millis(10));
        }
        for old in &self.old_proxies {
            // No daemon will be left to kill a stalled process, and it holds the listening sockets.
            if old.accepts_clients {
                old.process.kill();
            }
            let _ = std::fs::remove_file(&old.runtime_api_socket);
        }
        self.network.close();
    }
}

impl RunningProxy {
    /// Starts and ends the maintenance of services. After a timeout, the next call repeats the commands.
    fn update_maintenance(&mut self, wanted: &Arc<AclsByPool>) -> io::Result<()> {
        if !Arc::ptr_eq(&self.maintenance, wanted) {
            let has_list = |list: &str| self.address_maps.is_ready_for_maintenance(list);
            let commands =
                maintenance::update_commands(Arc::make_mut(&mut self.maintenance), wanted, has_list);
            self.unsent_maintenance_commands.extend(commands);
            if self.maintenance == *wanted {
                self.maintenance = wanted.clone();
            }
        }
        let result = runtime_api::execute(&self.runtime_api_socket, self.unsent_maintenance_commands.clone());
        if !result.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::TimedOut) {
            self.unsent_maintenance_commands.clear();
        }
        result
    }

    /// Updates the servers through HAProxy's runtime API. Returns `false` if the change needs a
    /// reload.
    fn update_servers(&mut self, servers: &Arc<HaproxyServers>) -> bool {
        let result = self.servers.update(&self.runtime_api_socket, servers);
        if let Err(error) = &result {
            tracing::info!(
                "reloading the proxy because a backend change cannot be applied at run time: {error}"
            );
            self.config_model = None;
        } else {
            self.confirmed_servers = servers.clone();
        }
        result.is_ok()
    }
}

/// Returns whether both iterators yield the same allocations, without comparing their contents.
fn are_all_pointers_equal<'a, T: 'a>(
    a: impl Iterator<Item = &'a Arc<T>>,
    b: impl Iterator<Item = &'a Arc<T>>,
) -> bool {
    a.map(Arc::as_ptr).eq(b.map(Arc::as_ptr))
}

/// Returns the warning for the crashes within the last [`CRASH_WARNING_PERIOD`].
fn restart_warning(crashes: &[(Instant, String)], now: Instant) -> Option<Warning> {
    let (at, reason) = crashes.last()?;
    (crashes.len() > 1 || now.duration_since(*at) < SINGLE_CRASH_WARNING_PERIOD)
        .then(|| Warning::ProxyRestarted { restarts: crashes.len() as u64, reason: reason.clone() })
}

/// Returns the exit status of a process that is just dying. Its sockets close a moment before the
/// status is available.
fn wait_briefly_for_exit(child: &mut komainu_system::child::Child) -> Option<std::process::ExitStatus> {
    const POLL_INTERVAL: Duration = Duration::from_millis(5);
    const MAX_POLLS: u32 = 50;
    (0..MAX_POLLS).find_map(|_| {
        std::thread::sleep(POLL_INTERVAL);
        child.try_wait().ok().flatten()
    })
}

#[cfg(test)]
mod tests {
    use komainu_proto::diagnostics::testing::assert_raised_and_cleared;

    use super::*;

    #[test]
    fn warning_about_a_single_restart_ends_sooner_than_about_repeated_restarts() {
        let at = Instant::now();
        let crashes = [(at, "exited".to_owned()), (at, "exited".to_owned())];
        for (count, seconds, expected) in [(0, 0, false), (1, 299, true), (1, 300, false), (2, 3000, true)] {
            let warning = restart_warning(&crashes[..count], at + Duration::from_secs(seconds));
            assert_eq!(warning.is_some(), expected, "{count} restarts, {seconds} s ago");
        }
        let after = |time| restart_warning(&crashes[..1], at + time);
        assert_raised_and_cleared(
            "proxy_restarted",
            after(Duration::ZERO),
            after(SINGLE_CRASH_WARNING_PERIOD),
        );
    }
}
