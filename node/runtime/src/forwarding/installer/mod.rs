//! The adapter between the cluster layer and the data path, and the thread that installs forwarding
//! tables.
//!
//! Leases take a fast route: the heartbeat thread passes them through [`DataPathAdapter`] straight
//! to the data path, without blocking. Tables take milliseconds to build (Maglev), so the
//! [`ForwardingTableInstaller`] builds them on its own thread and skips all but the newest pending state.
//!
//! The Raft log index links leases and tables: a group's owner gets its lease only when its tables
//! are at least as new as the log entry that assigned the group. Tables that a lease needs are
//! installed at once. Other updates are batched when they arrive in quick succession
//! ([`PAUSE_TO_INSTALL_TIME_RATIO`]).

pub mod proxy_reachability;
mod unreachable_proxies;

use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use komainu_http::proxy::LocalProxyRouteManager;
use komainu_packet::lane::SharedPacketDataPath;
use komainu_packet::lease::Lease;
use komainu_packet::plan::ForwardingPlan;
use komainu_packet::time::BootTime;
use komainu_packet::vip_routes::VipRoutes;
use komainu_proto::diagnostics::Warning;
use komainu_proto::domain::{GroupId, NodeId};
use komainu_protocol::flowsync::GroupOwnership;
use komainu_state::State;
use komainu_state::api::{DataPath, LeaseUpdate};
use komainu_system::data_path_state::DataPathState;

use self::unreachable_proxies::UnreachableProxies;
use crate::forwarding::announced_routes::route_announced_groups;
use crate::forwarding::flow_sync::FlowSync;
use crate::forwarding::moved_connections::MovedConnectionFile;
use crate::forwarding::planner::{self, ForwardingPlanWithOmittedServices, NetworkTreeCache};

/// How long to wait before retrying the installation of forwarding tables that the data path has
/// rejected. The cause, such as a lack of memory or a full netlink queue, may be temporary.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The installer pauses after it installs forwarding tables. The pause is this factor times the
/// duration of the installation. A stream of changes therefore uses at most a quarter of a CPU.
const PAUSE_TO_INSTALL_TIME_RATIO: u32 = 3;
/// The installation of forwarding tables is throttled only if there are at least this many
/// services. Smaller tables install in a few milliseconds, and any delay would reject clients until
/// their new backends are in the tables.
const MIN_SERVICES_TO_THROTTLE: usize = 200;
/// The longest pause between two installations of forwarding tables.
const MAX_PAUSE_BETWEEN_INSTALLS: Duration = Duration::from_millis(300);

/// Implements the cluster layer's [`DataPath`] interface on top of the data path.
pub struct DataPathAdapter {
    data_path_state: Arc<DataPathState>,
    /// The connection synchronisation thread, if this node has one.
    flow_sync: OnceLock<FlowSync>,
    moved_connections: OnceLock<Arc<MovedConnectionFile>>,
    /// The internal network between the data path and this node's HTTP proxy.
    proxy_network: OnceLock<Arc<LocalProxyRouteManager>>,
    /// Installs the routes that attract client traffic to this node.
    vip_routes: OnceLock<VipRoutes>,
    /// The VIP groups that have a new owner, but whose traffic the network still sends to the
    /// former owner.
    groups_changing_owner: ArcSwap<Vec<GroupId>>,
    /// The other balancers' proxies that are unreachable from this node. This node's forwarding
    /// tables omit them.
    unreachable_proxies: ArcSwap<UnreachableProxies>,
}

impl DataPathAdapter {
    /// Wraps a data path that has no forwarding tables yet.
    pub fn new(lane: SharedPacketDataPath) -> Self {
        DataPathAdapter {
            data_path_state: Arc::new(DataPathState::new(lane)),
            flow_sync: OnceLock::new(),
            moved_connections: OnceLock::new(),
            proxy_network: OnceLock::new(),
            vip_routes: OnceLock::new(),
            groups_changing_owner: ArcSwap::default(),
            unreachable_proxies: ArcSwap::default(),
        }
    }

    /// Returns the data path's leases and the Raft log index of its forwarding tables.
    pub fn data_path_state(&self) -> &Arc<DataPathState> {
        &self.data_path_state
    }

    /// Returns the data path.
    pub fn data_path(&self) -> &SharedPacketDataPath {
        self.data_path_state.data_path()
    }

    /// Attaches the connection synchronisation thread. Only the first call has an effect.
    pub fn set_flow_sync(&self, flow_sync: FlowSync) {
        let _ = self.flow_sync.set(flow_sync);
    }

    /// Attaches the file whose connections the table installer restores before a lease can depend on
    /// them. Only the first call has an effect.
    pub fn set_moved_connections(&self, file: Arc<MovedConnectionFile>) {
        let _ = self.moved_connections.set(file);
    }

    /// Attaches the proxy's network configuration. For each new cluster state, the table installer
    /// first updates that network and then reports the state as installed. Only the first call has
    /// an effect.
    pub fn set_proxy_network(&self, proxy: Arc<LocalProxyRouteManager>) {
        let _ = self.proxy_network.set(proxy);
    }

    /// Attaches the VIP routes, which then follow the leases. Only the first call has an effect.
    pub fn set_vip_routes(&self, routes: VipRoutes) {
        let _ = self.vip_routes.set(routes);
    }

    /// Returns the VIP routes, if they are attached.
    pub fn vip_routes(&self) -> Option<&VipRoutes> {
        self.vip_routes.get()
    }

    /// Sets the groups whose addresses are being moved to another owner.
    pub fn set_groups_changing_owner(&self, groups: Vec<GroupId>) {
        self.groups_changing_owner.store(Arc::new(groups));
    }

    /// Returns a warning if the network of this node's proxy could not be set up.
    pub fn proxy_network_warning(&self) -> Option<Warning> {
        self.proxy_network.get()?.warning()
    }

    /// Returns the connection synchronisation thread, if it is attached.
    pub fn flow_sync(&self) -> Option<&FlowSync> {
        self.flow_sync.get()
    }
}

/// The cluster layer and the data path both count nanoseconds of `CLOCK_BOOTTIME`, so timestamps
/// need no conversion.
impl DataPath for DataPathAdapter {
    fn set_lease(&self, group: GroupId, lease: LeaseUpdate) {
        let route_until = BootTime(lease.route_until.0);
        let lease = Lease {
            ownership_epoch: lease.ownership_epoch,
            arp_reply_until: BootTime(lease.answer_arp_until.0),
            forward_until: BootTime(lease.forward_until.0),
        };
        self.data_path_state.set_lease(group, lease);
        if let Some(routes) = self.vip_routes.get() {
            routes.set_lease(group.0, route_until);
        }
    }

    fn set_tenure(&self, group: GroupId, tenure: Option<u64>) {
        self.data_path().set_tenure(group.0, tenure);
    }

    fn announce_vips(&self, group: GroupId) {
        self.data_path().announce_vips(group.0);
    }

    fn installed_tables_log_index(&self) -> u64 {
        self.data_path_state.installed_raft_log_index()
    }

    fn synced_standbys(&self) -> Option<Vec<NodeId>> {
        self.flow_sync().map(FlowSync::synced_standbys)
    }

    fn groups_with_synced_flows(&self) -> Vec<GroupOwnership> {
        self.flow_sync().map(FlowSync::synced_groups).unwrap_or_default()
    }

    fn flow_sync_source_nodes(&self) -> Option<Vec<NodeId>> {
        self.flow_sync().map(FlowSync::peers_that_sent_all_flows)
    }

    fn groups_awaiting_vip_move(&self) -> Vec<GroupId> {
        self.groups_changing_owner.load().to_vec()
    }
}

/// The problems that keep the forwarding tables from matching the newest cluster state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ForwardingTableInstallStatus {
    /// The Raft log index of the rejected forwarding tables, and the data path's error message. It
    /// is `None` if the newest tables are installed.
    pub rejected_forwarding_plan: Option<(u64, String)>,
    /// A warning for each service that this release cannot forward.
    pub omitted_services: Vec<Warning>,
}

impl ForwardingTableInstallStatus {
    /// Returns the warnings about a rejected forwarding plan and omitted services.
    pub fn warnings(&self) -> Vec<Warning> {
        let refused = self
            .rejected_forwarding_plan
            .iter()
            .map(|(index, reason)| Warning::TablesRejected { index: *index, reason: reason.clone() });
        refused.chain(self.omitted_services.iter().cloned()).collect()
    }
}

/// Keeps the data path's forwarding tables up to date with the newest cluster state. Dropping it
/// stops the thread.
///
/// Many log entries, such as events and changes of membership or ownership, do not affect the
/// tables. For these entries the installer only advances the installed index.
pub struct ForwardingTableInstaller {
    inbox: Arc<TableInstallQueue>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Default)]
struct TableInstallQueue {
    state: Mutex<TableInstallQueueState>,
    state_change_condvar: Condvar,
}

#[derive(Default)]
struct TableInstallQueueState {
    newest_cluster_state: Option<Arc<State>>,
    /// Whether another log has replaced the one of the installed tables.
    is_log_replaced: bool,
    stop_requested: bool,
    status: ForwardingTableInstallStatus,
}

impl ForwardingTableInstaller {
    /// Starts the thread that installs forwarding tables. The thread calls `installed` whenever the
    /// tables reach a newer Raft log index. It calls `report` whenever the installation status
    /// changes.
    ///
    /// # Errors
    /// Fails if the thread cannot be started.
    pub fn start(
        path: Arc<DataPathAdapter>,
        installed: impl Fn() + Send + 'static,
        report: impl Fn(&ForwardingTableInstallStatus) + Send + 'static,
    ) -> std::io::Result<ForwardingTableInstaller> {
        let inbox = Arc::new(TableInstallQueue::default());
        let worker = TableInstallWorker {
            data_path: path,
            inbox: inbox.clone(),
            on_installed: Box::new(installed),
            on_status_change: Box::new(report),
            installed_forwarding_plan: None,
            last_install_duration: Duration::ZERO,
        };
        let thread =
            std::thread::Builder::new().name("komainu-install".to_owned()).spawn(move || worker.run())?;
        Ok(ForwardingTableInstaller { inbox, thread: Some(thread) })
    }

    /// Queues a newer cluster state, whose forwarding tables are then installed. Never waits for
    /// the data path.
    pub fn submit(&self, state: Arc<State>) {
        let mut inbox_state = self.inbox.lock();
        // An owner's uncommitted health check results change the state, but not its index.
        if inbox_state.newest_cluster_state.as_ref().is_none_or(|waiting| waiting.index <= state.index) {
            inbox_state.newest_cluster_state = Some(state);
            self.inbox.state_change_condvar.notify_one();
        }
    }

    /// Queues the first state of a log that has replaced this node's log, and has lower indexes. This
    /// happens when a node rejoins a cluster whose other nodes were restored from a backup.
    pub fn submit_from_other_log(&self, state: Arc<State>) {
        let mut inbox_state = self.inbox.lock();
        (inbox_state.newest_cluster_state, inbox_state.is_log_replaced) = (Some(state), true);
        self.inbox.state_change_condvar.notify_one();
    }

    /// Returns the result of the latest installation of forwarding tables.
    pub fn status(&self) -> ForwardingTableInstallStatus {
        self.inbox.lock().status.clone()
    }
}

impl Drop for ForwardingTableInstaller {
    fn drop(&mut self) {
        self.inbox.lock().stop_requested = true;
        self.inbox.state_change_condvar.notify_one();
        if let Some(thread) = self.thread.take() {
            // The join cannot fail, because a panic aborts the process.
            let _ = thread.join();
        }
    }
}

impl TableInstallQueue {
    fn lock(&self) -> MutexGuard<'_, TableInstallQueueState> {
        self.state.lock().expect("the installer's lock is not poisoned")
    }

    /// Waits for the next state to install, or returns `None` when the installer is stopped.
    ///
    /// The newest submitted state is held back until `paused_until`, unless a lease needs it. If
    /// nothing is submitted, the rejected state is returned again after [`RETRY_INTERVAL`].
    fn wait_for_next_state(
        &self,
        refused: Option<&Arc<State>>,
        installed: u64,
        paused_until: Instant,
    ) -> Option<Arc<State>> {
        let mut inbox_state = self.lock();
        loop {
            if inbox_state.stop_requested {
                return None;
            }
            let pause = paused_until.saturating_duration_since(Instant::now());
            if let Some(state) = inbox_state
                .newest_cluster_state
                .take_if(|state| pause.is_zero() || lease_needs_newer_tables(state, installed))
            {
                return Some(state);
            }
            if inbox_state.newest_cluster_state.is_some() {
                let woken = self.state_change_condvar.wait_timeout(inbox_state, pause);
                inbox_state = woken.expect("the installer's lock is not poisoned").0;
                continue;
            }
            match refused {
                None => {
                    inbox_state = self
                        .state_change_condvar
                        .wait(inbox_state)
                        .expect("the installer's lock is not poisoned")
                }
                Some(state) => {
                    let (woken, waited) = self
                        .state_change_condvar
                        .wait_timeout(inbox_state, RETRY_INTERVAL)
                        .expect("the installer's lock is not poisoned");
                    inbox_state = woken;
                    if waited.timed_out()
                        && inbox_state.newest_cluster_state.is_none()
                        && !inbox_state.stop_requested
                    {
                        return Some(state.clone());
                    }
                }
            }
        }
    }
}

/// Returns whether any VIP group was assigned to its owner after Raft log index `installed`. The
/// owner's lease then needs newer forwarding tables.
fn lease_needs_newer_tables(state: &State, installed: u64) -> bool {
    state.groups.iter().any(|group| group.owner.is_some() && group.assigned_index > installed)
}

struct TableInstallWorker {
    data_path: Arc<DataPathAdapter>,
    inbox: Arc<TableInstallQueue>,
    on_installed: Box<dyn Fn() + Send>,
    on_status_change: Box<dyn Fn(&ForwardingTableInstallStatus) + Send>,
    /// The forwarding plan behind the data path's current tables. An unchanged plan is not
    /// installed again, so its revision may be older than the reported Raft log index.
    installed_forwarding_plan: Option<ForwardingPlan>,
    /// How long the data path took to install the newest forwarding plan.
    last_install_duration: Duration,
}

impl TableInstallWorker {
    fn run(mut self) {
        let mut refused = None;
        let mut network_trees = NetworkTreeCache::default();
        let mut paused_until = Instant::now();
        while let Some(state) = self.inbox.wait_for_next_state(
            refused.as_ref(),
            self.data_path.installed_tables_log_index(),
            paused_until,
        ) {
            let index = state.index;
            if index < self.data_path.installed_tables_log_index() {
                if !std::mem::take(&mut self.inbox.lock().is_log_replaced) {
                    continue;
                }
                // An unchanged plan would keep its higher index, for which the standbys would wait.
                self.installed_forwarding_plan = None;
                self.data_path.data_path_state.set_installed_raft_log_index(0);
            }
            if let Some(proxy) = self.data_path.proxy_network.get() {
                proxy.sync_with_state(&state);
            }
            let began = Instant::now();
            let ForwardingPlanWithOmittedServices { forwarding_plan: mut plan, omitted_services: omitted } =
                planner::build_next_forwarding_plan(&state, &mut network_trees);
            self.data_path.unreachable_proxies.load().remove_from_maglev_tables(&mut plan, &state);
            let (planned, is_large) = (began.elapsed(), plan.services.len() >= MIN_SERVICES_TO_THROTTLE);
            let result = self.install(plan, index);
            if let (Ok(()), Some(routes)) = (&result, self.data_path.vip_routes.get()) {
                routes.set_groups(route_announced_groups(&state));
            }
            let status = ForwardingTableInstallStatus {
                rejected_forwarding_plan: result.err().map(|reason| (index, reason)),
                omitted_services: omitted,
            };
            refused = status.rejected_forwarding_plan.is_some().then(|| state.clone());
            if refused.is_none() {
                self.data_path.data_path_state.set_installed_raft_log_index(index);
                (self.on_installed)();
                // A former owner sends its proxy's replies to the new owner only from now on.
                if let Some(proxy) = self.data_path.proxy_network.get() {
                    proxy.sync_with_state(&state);
                }
            }
            self.publish_status(status);
            let pause = if is_large {
                ((planned + self.last_install_duration) * PAUSE_TO_INSTALL_TIME_RATIO)
                    .min(MAX_PAUSE_BETWEEN_INSTALLS)
            } else {
                Duration::ZERO
            };
            paused_until = Instant::now() + pause;
        }
    }

    /// Installs a forwarding plan unless it equals the installed one.
    ///
    /// Before the installation, the standbys receive the flows that the new tables would hash to
    /// another backend. After it, this node imports the flows that were waiting for these tables,
    /// before a lease can depend on them. Both waits are bounded.
    fn install(&mut self, plan: ForwardingPlan, index: u64) -> Result<(), String> {
        self.last_install_duration = Duration::ZERO;
        if self
            .installed_forwarding_plan
            .as_ref()
            .is_some_and(|p| p.groups == plan.groups && p.services == plan.services)
        {
            return Ok(());
        }
        if let Some(flow_sync) = self.data_path.flow_sync() {
            flow_sync.flush();
        }
        let began = Instant::now();
        let installed = self.data_path.data_path().install_plan(plan.clone());
        self.last_install_duration = began.elapsed();
        installed.map_err(|e| e.to_string())?;
        if let Some(flow_sync) = self.data_path.flow_sync() {
            flow_sync.wait_for_deferred_flow_imports(index);
        }
        if let Some((file, flows)) =
            self.data_path.moved_connections.get().zip(self.data_path.data_path().flow_sync())
        {
            file.restore(flows, &plan);
        }
        self.installed_forwarding_plan = Some(plan);
        Ok(())
    }

    fn publish_status(&self, status: ForwardingTableInstallStatus) {
        let mut inbox_state = self.inbox.lock();
        // Compare only the reason for a rejection. A newer Raft log index alone does not count as a
        // change of the installation status.
        let changed = inbox_state.status.omitted_services != status.omitted_services
            || inbox_state.status.rejected_forwarding_plan.as_ref().map(|r| &r.1)
                != status.rejected_forwarding_plan.as_ref().map(|r| &r.1);
        inbox_state.status = status.clone();
        drop(inbox_state);
        if changed {
            (self.on_status_change)(&status);
        }
    }
}

#[cfg(test)]
mod tests;
