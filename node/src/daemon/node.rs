//! Starts, connects and stops the components of a node.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use komainu_admin::api::{self, Context, Listeners, NodeQueryHandler};
use komainu_admin::authority::replacement::AuthorityPaths;
use komainu_admin::invitation::{Invitations, JoinService};
use komainu_admin::metrics;
use komainu_admin::secret_rotation::Participant;
use komainu_cluster::ClusterNodeSettings;
use komainu_cluster::own_ports::ListenerConnectionFilter;
use komainu_cluster::store;
use komainu_config::NodeConfig;
use komainu_console::Console;
use komainu_history::HistoryStore;
use komainu_packet::lane::kernel::DataPathChoice;
use komainu_packet::lane::{self, SharedPacketDataPath};
use komainu_packet::time::BootTime;
use komainu_packet::vip_routes::{SharedVipRouteDeadline, VipRoutes};
use komainu_proto::cluster::invitation_server::InvitationServer;
use komainu_proto::diagnostics::Warning;
use komainu_protocol::consensus::Peer;
use komainu_runtime::balancer::Balancer;
use komainu_runtime::forwarding::flow_sync::FlowSync;
use komainu_runtime::forwarding::installer::DataPathAdapter;
use komainu_runtime::standalone::pair;
use komainu_state::api::{NodeIdentity, SharedDataPath};
use komainu_state::encryption::ClusterKey;
use komainu_system::listener_retry::UnavailableListeners;
use komainu_view::build;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tonic::service::Routes;

use super::error::FatalDaemonError;
use super::hooks::HookSupervisor;
use super::node_status::{NodeStatus, daemon_warning_source};
use super::node_tasks::Tasks;
use super::stall_detector;
use crate::check::{data_path_config, slow_data_path_warning};
use crate::daemon::monitor::Monitor;

/// A running node.
pub(super) struct Node {
    context: Context,
    /// Sending `true` stops the admin API.
    admin_api_stop_sender: watch::Sender<bool>,
    /// The admin API task, or `None` once the task has ended. The task ends within a bounded time
    /// after `stop_admin` is signalled.
    admin_task: Option<JoinHandle<FatalDaemonError>>,
    tasks: Tasks,
    /// Reports the death of this process to the other nodes.
    crash_monitor: Option<Monitor>,
    hook_supervisor: Option<Arc<HookSupervisor>>,
}

impl Node {
    /// Starts all components. `choice` is the data path that the startup checks selected.
    ///
    /// # Errors
    /// Returns the first failure, after stopping the components that had already started.
    pub(super) async fn start(
        config: &NodeConfig,
        choice: Option<DataPathChoice>,
    ) -> Result<Node, FatalDaemonError> {
        let started = Instant::now();
        let has_run = store::creator_node_id(&config.data_dir).is_some()
            || store::has_last_good_state(&config.data_dir);
        let missing = UnavailableListeners::new(has_run);
        let listeners = Listeners::open(config, &missing).await?;
        let of = config.clone();
        let console = missing
            .open_listener_with_retry("console", move || Console::open(&of))
            .map_err(FatalDaemonError::Console)?;
        let address = config.metrics;
        let metrics_listener = missing.open_listener_with_retry("metrics", move || {
            let Some(address) = address else { return Ok(None) };
            metrics::listen(address)
                .map(Some)
                .map_err(system_error(format!("metrics.listen: failed to listen on {address}")))
        })?;
        let contact = pair::PeerHeartbeatSeenFlag::default();
        let mut settings = build_cluster_settings(config, &contact)?;
        let (lane, choice) = start_data_path(config, choice)?.unzip();
        let path = lane.as_ref().map(|lane| Arc::new(DataPathAdapter::new(lane.clone())));
        let (secret, listen) = (settings.cluster_secret.clone(), settings.node_identity.address);
        // Encrypt stored data with the cluster secret only if the secret comes from a file.
        // Otherwise the secret is random and changes at every start.
        let secret_file = config.cluster.as_ref().and_then(|c| c.secret_file.clone());
        let cluster_secret = secret_file.as_ref().map(|_| secret.clone());
        let deadline = path.as_ref().map(|path| start_route_announcements(config, path)).transpose()?;
        let monitor = start_monitor(config, lane.as_ref(), deadline);
        settings.death_notice_memory = monitor.as_ref().ok().and_then(|m| Some(m.as_ref()?.death_notice()));
        let (invitations, queries) =
            (Invitations::new(config.clone()), Arc::new(NodeQueryHandler::default()));
        settings.extra_grpc_routes = Routes::new(InvitationServer::new(JoinService(invitations.clone())));
        let cluster = komainu_cluster::start(
            settings,
            path.clone().map(|path| path as SharedDataPath),
            queries.clone(),
        )?;
        stall_detector::start_stall_detector(cluster.clone())
            .map_err(system_error("failed to start the thread that detects a stalled daemon"))?;
        invitations.attach_cluster(cluster.clone());

        let (mut balancer, mut hook_supervisor) = (None, None);
        if let Some(path) = path {
            // Start connection synchronisation before the first forwarding tables are installed,
            // because installing tables waits until the standby has received the affected flows.
            let state = path.data_path_state();
            match FlowSync::start(config.id, listen, &secret, state, cluster.cluster_view_watch())
                .map_err(system_error("failed to start connection synchronisation"))?
            {
                Some(flow_sync) => path.set_flow_sync(flow_sync),
                None => tracing::info!("connection synchronisation is not active on this node"),
            }
            let started = Balancer::start(config, &cluster, path.clone(), cluster_secret.clone(), contact);
            balancer = Some(started.map_err(system_error("failed to start the threads of the balancer"))?);
            hook_supervisor = HookSupervisor::start(config, &cluster, state)
                .map_err(system_error("failed to start the thread that supervises the hooks"))?;
        }

        let at_startup = [monitor.as_ref().err().cloned(), choice.as_ref().and_then(slow_data_path_warning)];
        let crash_monitor = monitor.ok().flatten();
        let (of_monitor, hooks) =
            (crash_monitor.as_ref().map(Monitor::not_running_warning_fn), hook_supervisor.clone());
        let warning_source = daemon_warning_source(config, cluster_secret.clone(), move || {
            let mut warnings = Vec::from_iter(of_monitor.as_ref().and_then(|warning| warning()));
            warnings.extend(at_startup.iter().flatten().cloned().chain(missing.warnings()));
            warnings.extend(hooks.iter().flat_map(|hooks| hooks.warnings()));
            warnings
        });
        let context = Context {
            cluster,
            balancer,
            data_path_choice_reason: choice.map(|choice| choice.reason).unwrap_or_default().into(),
            cluster_secret,
            secret_rotation: Arc::new(
                Participant::new(secret, secret_file).with_authority(AuthorityPaths::of_node(config)),
            ),
            data_dir: config.data_dir.clone(),
            node_file: config.config_file_path.clone(),
            node_addresses: Arc::default(),
            join_invitations: invitations,
            warning_source,
            answer_query: api::answer_query,
            history_store: HistoryStore::start(&config.data_dir).map_err(system_error(
                "failed to start the thread that records events and traffic history",
            ))?,
            shared_console: Arc::default(),
            manager_contacts: Arc::default(),
            managed_change_queue: Arc::default(),
            change_observer: Arc::default(),
            daemon_started_at: started,
        };
        queries.attach(context.clone());

        let mut tasks = Tasks::start(&context, config);
        let (admin_api_stop_sender, stopped) = watch::channel(false);
        let (of_console, until) = (context.clone(), stopped.clone());
        tasks.add_fallible(async move {
            // The console runs on its own thread.
            let started = console.await?.start(of_console, until);
            started.err().map(system_error("failed to start the console thread"))
        });
        let status = Arc::new(NodeStatus(context.clone()));
        let guard = ListenerConnectionFilter::new(context.cluster.cluster_view_watch());
        tasks.add_fallible(async move {
            let _ = metrics::serve(metrics_listener.await?, status, guard).await;
            Some(FatalDaemonError::ComponentStopped("the metrics endpoint"))
        });
        let serving = listeners.serve(context.clone(), stopped);
        let admin_task = Some(tokio::spawn(async move {
            serving.await.map_or_else(Into::into, |()| FatalDaemonError::ComponentStopped("the admin API"))
        }));
        Ok(Node { context, admin_api_stop_sender, admin_task, tasks, crash_monitor, hook_supervisor })
    }

    /// Returns the supervisor of the gain and loss hooks, if the node has any.
    pub(super) fn hook_supervisor(&self) -> Option<Arc<HookSupervisor>> {
        self.hook_supervisor.clone()
    }

    /// Waits until a component stops unexpectedly. Cancel-safe.
    pub(super) async fn wait_for_failure(&mut self) -> FatalDaemonError {
        let admin = async {
            match &mut self.admin_task {
                Some(admin) => admin.await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            error = self.tasks.wait_for_failure() => error,
            ended = admin => {
                self.admin_task = None;
                ended.unwrap_or(FatalDaemonError::ComponentStopped("the admin API"))
            }
        }
    }

    /// Hands over this node's groups, keeps forwarding until the leases expire, and stops all
    /// components.
    pub(super) async fn stop(&mut self) {
        let Context { cluster, balancer, history_store, .. } = self.context.clone();
        let has_proxy = !self.context.replicated_state().listeners.is_empty();
        if let Some(balancer) = balancer.clone().filter(|_| has_proxy) {
            // Stop the proxy before this node leaves the cluster. Once a node has left, the other
            // nodes terminate all connections through that node's proxy.
            cluster.step_down().await;
            let _ = tokio::task::spawn_blocking(move || balancer.proxy_supervisor.stop()).await;
        }
        cluster.shutdown().await;
        if let Some(balancer) = &balancer {
            let rest =
                balancer.data_path.data_path_state().latest_forwarding_deadline().since(BootTime::now());
            if !rest.is_zero() {
                tracing::info!(
                    "handed over the VIP groups; this node keeps forwarding in-flight packets for another {} \
                     ms",
                    rest.as_millis()
                );
                tokio::time::sleep(rest).await;
            }
        }
        let _ = self.admin_api_stop_sender.send(true);
        // The admin API closes its streams and finishes pending calls. It drops an unresponsive
        // client after a short time.
        if let Some(admin) = self.admin_task.take() {
            let _ = admin.await;
        }
        self.tasks.shutdown().await;
        self.context.history().record_final_sample().await;
        let _ = tokio::task::spawn_blocking(move || history_store.close()).await;
        if let Some(balancer) = balancer {
            let _ = tokio::task::spawn_blocking(move || balancer.stop()).await;
        }
        if let Some(monitor) = self.crash_monitor.take() {
            // The handover is complete and the cluster layer has announced the shutdown, so the
            // monitor is no longer needed. `Monitor::stop` blocks while it joins a thread.
            let _ = tokio::task::spawn_blocking(move || monitor.stop()).await;
        }
    }
}

/// Returns a function that adds `context` to the error of a system call.
fn system_error(context: impl Into<String>) -> impl FnOnce(std::io::Error) -> FatalDaemonError {
    move |source| FatalDaemonError::SystemCallFailed { context: context.into(), source }
}

/// Starts the chosen data path or its fallback, and returns it with the final choice. A witness has
/// no data path.
fn start_data_path(
    config: &NodeConfig,
    choice: Option<DataPathChoice>,
) -> Result<Option<(SharedPacketDataPath, DataPathChoice)>, FatalDaemonError> {
    let Some((choice, settings)) = choice.zip(data_path_config(config)) else { return Ok(None) };
    let (lane, choice) = lane::start_with_fallback(choice, &settings)?;
    tracing::info!(
        lane = lane.kind().as_str(),
        mode = lane.attach_mode(),
        why = choice.reason,
        "data path started"
    );
    Ok(Some((lane, choice)))
}

/// Starts the monitor process. Returns `None` if the node file has no `[cluster]` table. Returns a
/// warning if the monitor fails to start.
fn start_monitor(
    config: &NodeConfig,
    lane: Option<&SharedPacketDataPath>,
    deadline: Option<Arc<SharedVipRouteDeadline>>,
) -> Result<Option<Monitor>, Warning> {
    let Some(cluster) = &config.cluster else { return Ok(None) };
    let leases = lane.and_then(|lane| lane.lease_map_fd());
    Monitor::start(cluster.listen.ip(), leases, deadline).map(Some).map_err(|error| {
        let missing = Warning::NoMonitorProcess { reason: error.to_string() };
        tracing::warn!("{missing}");
        missing
    })
}

/// Starts the thread that installs the routes of routed VIPs. Returns the shared deadline after
/// which the routes must be withdrawn.
fn start_route_announcements(
    config: &NodeConfig,
    path: &DataPathAdapter,
) -> Result<Arc<SharedVipRouteDeadline>, FatalDaemonError> {
    let refused = || system_error("failed to start announcing VIPs as routes");
    let deadline = Arc::new(SharedVipRouteDeadline::new(config.routing.table).map_err(refused())?);
    let lane = path.data_path();
    let device = lane.tun_ifindex().ok_or_else(|| lane.local_traffic_error().unwrap_or_default());
    path.set_vip_routes(VipRoutes::start(deadline.clone(), device).map_err(refused())?);
    Ok(deadline)
}

fn build_cluster_settings(
    config: &NodeConfig,
    contact: &pair::PeerHeartbeatSeenFlag,
) -> Result<ClusterNodeSettings, FatalDaemonError> {
    // A single-node cluster has no peers, so it can listen on an ephemeral loopback port.
    let alone = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let address = config.cluster.as_ref().map_or(alone, |c| c.address());
    let secret = match config.cluster.as_ref().and_then(|c| c.secret_file.as_deref()) {
        Some(file) => ClusterKey::load(file)?,
        None => ClusterKey::generate()?,
    };
    Ok(ClusterNodeSettings {
        node_identity: NodeIdentity { id: config.id, name: config.name.clone(), role: config.role, address },
        listen_address: config.cluster.as_ref().map_or(alone, |c| c.listen),
        peers: config.peers().iter().map(|p| Peer { id: p.id, address: p.address }).collect(),
        cluster_secret: secret,
        data_dir: config.data_dir.clone(),
        timing: config.failover_timing,
        software_version: build::full_version(),
        pair_settings: pair::pair_settings(config, contact)
            .map_err(system_error("failed to listen for the peer's heartbeats on the service network"))?,
        death_notice_memory: None,
        extra_grpc_routes: Routes::default(),
    })
}
