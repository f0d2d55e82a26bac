//! The shared state of the admin API handlers.

use std::sync::Arc;
use std::time::{Duration, Instant};

use komainu_cluster::{ClusterHandle, ClusterView};
use komainu_history::HistoryStore;
use komainu_packet::lane::SharedPacketDataPath;
use komainu_proto::cluster::{node_answer::Answer, node_query::Query};
use komainu_proto::diagnostics::Warning;
use komainu_proto::domain::RECOMMENDED_FAILOVER_DELAY_MS;
use komainu_proto::former_defaults::FORMAT_OF_CURRENT_DEFAULTS;
use komainu_runtime::balancer::Balancer;
use komainu_runtime::peers::node_addresses::NodeAddressCache;
use komainu_state::State;
use komainu_state::encryption::ClusterKey;
use tonic::Status;

use super::manager_contacts::ManagerContacts;
use crate::alerts::AlertSenderHandles;
use crate::invitation::Invitations;
use crate::observer::ChangeObserver;
use crate::secret_rotation::Participant;
use crate::shared_console::SharedConsole;

/// The maximum time that the API waits for this node to apply a change. The wait lets the client
/// see the change in its next request to this node. After a timeout, the API responds anyway.
const LOCAL_RAFT_APPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the warnings about the daemon and its machine, which a witness has too.
pub type WarningSource = Arc<dyn Fn(&ClusterView) -> Vec<Warning> + Send + Sync>;

/// The parts of the daemon that the admin API handlers use.
#[derive(Clone)]
pub struct Context {
    /// The handle to the cluster layer.
    pub cluster: ClusterHandle,
    /// The data path and the components around it, or `None` on a witness.
    pub balancer: Option<Arc<Balancer>>,
    /// A sentence that explains why this data path was chosen. It is empty on a witness.
    pub data_path_choice_reason: Arc<str>,
    /// The cluster key, which encrypts the private keys of certificates. It is `None` if the node
    /// file has no `secret_file`.
    pub cluster_secret: Option<ClusterKey>,
    /// This node's part in rotations of the cluster secret.
    pub secret_rotation: Arc<Participant>,
    /// The node's data directory.
    pub data_dir: std::path::PathBuf,
    /// The path of the node file.
    pub node_file: std::path::PathBuf,
    /// The addresses of the nodes themselves.
    pub node_addresses: Arc<NodeAddressCache>,
    /// The join codes that this node has created for new nodes.
    pub join_invitations: Arc<Invitations>,
    /// The daemon's part of [`Context::node_conditions`].
    pub warning_source: WarningSource,
    /// Responds to a query for this node. It may block.
    pub answer_query: fn(&Context, Query) -> Answer,
    /// The history of events and traffic.
    pub history_store: Arc<HistoryStore>,
    /// The login sessions and the certificate that the web consoles of all nodes share.
    pub shared_console: Arc<SharedConsole>,
    /// The observations and the verdict about the latest change.
    pub change_observer: Arc<ChangeObserver>,
    /// When the managers of VIP groups last called this node.
    pub manager_contacts: Arc<ManagerContacts>,
    /// Lets the changes of managers take turns.
    pub managed_change_queue: Arc<tokio::sync::Mutex<()>>,
    /// When the daemon was started.
    pub daemon_started_at: Instant,
}

impl Context {
    /// Returns the data path, or `None` on a witness.
    pub fn data_path(&self) -> Option<&SharedPacketDataPath> {
        self.balancer.as_deref().map(Balancer::lane)
    }

    /// Returns all warnings about this node: those of the cluster layer, the daemon and the
    /// balancer. Some of the checks read the disk, so do not call this from an async task.
    pub fn node_conditions(&self, view: &ClusterView) -> Vec<Warning> {
        let of_balancer = self.balancer.as_ref().map(|balancer| balancer.conditions(view));
        // Every node has the verdict, but one warning is enough.
        let pending = view.state.pending.as_ref().filter(|_| view.leader == Some(view.node.id));
        let of_verdict = pending.and_then(|pending| self.change_observer.verdict(pending.revision)?.1);
        let mut of_daemon = (self.warning_source)(view);
        of_daemon.extend(self.secret_rotation.warning());
        of_daemon.extend(self.manager_contacts.warnings(view, Instant::now()));
        let mut all =
            [view.warnings.clone(), of_daemon, of_balancer.unwrap_or_default(), Vec::from_iter(of_verdict)]
                .concat();
        super::service_maintenance::remove_explained_warnings(&mut all, &view.state);
        komainu_runtime::host_network::neighbours::remove_explained_conflicts(&mut all, &view.state);
        all
    }

    /// Waits until this node has applied the log entry `index`, for a limited time.
    pub async fn wait_until_applied(&self, index: u64) {
        let mut view = self.cluster.cluster_view_watch();
        let seen = view.wait_for(|view| view.state.index >= index);
        // Ignore a timeout or a shutdown, because the change is already committed.
        let _ = tokio::time::timeout(LOCAL_RAFT_APPLY_TIMEOUT, seen).await;
    }

    /// Returns the key that encrypts the cluster's secrets.
    ///
    /// # Errors
    /// Fails if this node has no cluster key. The error message starts with `missing_key_message`.
    pub fn encryption_key(&self, missing_key_message: &str) -> Result<&ClusterKey, Status> {
        let how = "add [cluster] with secret_file to the node file (`komainu keygen -o FILE` generates the key file)";
        self.cluster_secret
            .as_ref()
            .ok_or_else(|| Status::failed_precondition(format!("{missing_key_message}; {how}")))
    }

    /// Returns the parts of the daemon that are needed to send an alert.
    pub fn alert_context(&self) -> AlertSenderHandles {
        AlertSenderHandles { cluster: self.cluster.clone(), cluster_secret: self.cluster_secret.clone() }
    }

    /// Returns the failover delay that the tools write for a new group, or 0 for none. A move is costly with a
    /// floating IP, and for any group if this node runs hooks.
    pub fn recommended_failover_delay_ms(&self, has_floating_ip: bool) -> u32 {
        let config = self.balancer.as_ref().map(|balancer| &balancer.config);
        let has_hooks =
            config.is_some_and(|config| config.group_hooks.is_some() || config.owner_hook.is_some());
        let is_recommended = (has_floating_ip || has_hooks) && self.all_members_read_current_defaults();
        if is_recommended { RECOMMENDED_FAILOVER_DELAY_MS } else { 0 }
    }

    /// A member that is down counts with the format that the cluster has stored for it. If no format is
    /// known, the leader decides whether the change can be replicated.
    pub(crate) fn all_members_read_current_defaults(&self) -> bool {
        self.cluster.current_cluster_view().all_members_read_format(FORMAT_OF_CURRENT_DEFAULTS)
    }

    /// Returns this node's copy of the replicated state.
    pub fn replicated_state(&self) -> Arc<State> {
        self.cluster.cluster_view_watch().borrow().state.clone()
    }
}
