//! The handle through which the rest of the node uses the cluster layer.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use komainu_proto::domain::{GroupId, NodeId};
use komainu_protocol::consensus::{Request, RequestError};
use komainu_protocol::lease::GroupTenure;
use komainu_protocol::pair::ProbeResult;
use komainu_state::api::{HealthObservation, NodeIdentity, SelfHealth};
use komainu_state::readiness::Readiness;
use komainu_state::{Change, Command, CommandOutcome, MAX_COMMAND_LEN, ProposalId, Rejection};
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

use super::downgrade::DowngradeObstacle;
use super::view::{ClusterView, QuorumKind};

/// The total time for which a proposed change is retried. It is long enough for several failovers.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// A change gets one more second for this many bytes. Every node decodes and validates a change, and
/// a node may have only a fraction of a CPU.
const COMMAND_BYTES_PER_EXTRA_SECOND: usize = 256 << 10;
/// The delay before a proposed change is retried, which is about half an election timeout.
const RETRY_DELAY: Duration = Duration::from_millis(60);
/// The last retry may outlast the deadline by this time, because its outcome would otherwise be unknown.
const MIN_ATTEMPT_TIME: Duration = Duration::from_millis(500);
const BUSY_LEADER_MESSAGE: &str = "the leader accepts no change at the moment, for example because it is waiting for \
    the newer state of a returning node. Nothing was changed; try again in half a minute";
/// Timeout of a query to another node.
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);

/// The reason why a proposed change failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// The cluster rejected the change. Nothing was changed.
    #[error(transparent)]
    Rejected(#[from] Rejection),
    /// The cluster has no leader and cannot commit changes. Nothing was changed.
    #[error(
        "the cluster has no leader: this node cannot reach a majority of the nodes; try again when they are reachable"
    )]
    NoLeader,
    /// The leader's store has failed, and no other node has become leader.
    #[error("the cluster cannot accept changes: {why}{}", if *maybe_applied { "; this change may have been made, so check `komainu status` before retrying" } else { "" })]
    StoreFailed {
        /// The affected node, its storage error and the remedy.
        why: String,
        /// Whether the change had already been submitted, and so may have been applied.
        maybe_applied: bool,
    },
    /// The leader did not respond in time. The change may have been applied, so check the state
    /// before retrying.
    #[error(
        "the leader did not respond in time; the change may have been made anyway; check `komainu \
         status` before retrying"
    )]
    Timeout,
    /// The request cannot be executed in the current state of the cluster.
    #[error("{0}")]
    InvalidState(String),
    #[error("this node is stopping")]
    Stopping,
}

/// The reason why a query to a node failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum QueryError {
    /// The cluster has no node with this ID.
    #[error("node {} does not exist", .0.0)]
    UnknownNode(NodeId),
    /// The node is unreachable.
    #[error("node {}: {reason}", node.0)]
    Unreachable {
        /// The node that was queried.
        node: NodeId,
        /// The underlying error.
        reason: String,
    },
}

/// The operations that [`ClusterHandle`] needs from the running cluster layer. Tests can provide a
/// mock implementation.
pub(crate) trait ClusterOperations: Send + Sync {
    /// Submits a request to the local Raft core.
    fn submit_local_request(
        &self,
        request: Request,
        answer: oneshot::Sender<Result<CommandOutcome, RequestError>>,
    );
    /// Forwards a request to another node's Raft core.
    fn forward_request(
        &self,
        to: NodeId,
        request: Request,
    ) -> std::pin::Pin<Box<dyn Future<Output = Result<CommandOutcome, RequestError>> + Send + '_>>;
    /// Sends a query to the query handler of a peer or of the local node.
    fn query_node(
        &self,
        to: NodeId,
        request: Bytes,
    ) -> std::pin::Pin<Box<dyn Future<Output = Result<Bytes, QueryError>> + Send + '_>>;
    /// Forces this node into standalone mode.
    fn force_standalone(&self, who: &str, answer: oneshot::Sender<Result<CommandOutcome, RequestError>>);
    /// See [`ClusterHandle::prepare_downgrade`].
    fn prepare_downgrade(&self, format: u8, log_index: u64) -> Result<(), DowngradeObstacle>;
    /// Returns a channel that signals whether the service network needs to be probed.
    fn watch_network_probe_needed(&self) -> watch::Receiver<bool>;
    /// Reports the result of a probe of the service network.
    fn report_network_probe(&self, probe: ProbeResult);
    fn report_health_check_results(&self, observations: Vec<HealthObservation>);
    fn set_self_health(&self, health: SelfHealth);
    fn set_has_arbiter(&self, has_arbiter: bool);
    fn set_readiness(&self, readiness: Arc<Readiness>);
    /// Reports that the data path has installed new forwarding tables.
    fn notify_tables_installed(&self);
    /// Returns an up-to-date view of the cluster.
    fn current_cluster_view(&self) -> ClusterView;
    fn tenures(&self) -> BTreeMap<GroupId, GroupTenure>;
    fn take_recent_stall(&self) -> Option<crate::RecentStall>;
    /// Returns the wall clock time in milliseconds since the Unix epoch.
    fn unix_time_ms(&self) -> u64;
    /// Hands over this node's groups and leadership. The node remains a member, but does not become
    /// an owner or the leader again.
    fn step_down(&self, answer: oneshot::Sender<()>);
    /// Hands over this node's groups and leadership, then stops. Completes when the threads have
    /// exited.
    fn shutdown(&self) -> std::pin::Pin<Box<dyn Future<Output = ()> + Send + '_>>;
}

/// A handle to this node's cluster layer. All clones refer to the same instance.
#[derive(Clone)]
pub struct ClusterHandle {
    operations: Arc<dyn ClusterOperations>,
    cluster_view_watch: watch::Receiver<Arc<ClusterView>>,
    request_session_id: u64,
    next_request_sequence: Arc<AtomicU64>,
}

impl std::fmt::Debug for ClusterHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ClusterHandle").field("session", &self.request_session_id).finish_non_exhaustive()
    }
}

impl ClusterHandle {
    /// Creates a handle. `session` is a random number that identifies this process in proposal IDs.
    pub(crate) fn new(
        backend: Arc<dyn ClusterOperations>,
        view: watch::Receiver<Arc<ClusterView>>,
        session: u64,
    ) -> Self {
        ClusterHandle {
            operations: backend,
            cluster_view_watch: view,
            request_session_id: session,
            next_request_sequence: Arc::new(AtomicU64::new(0)),
        }
    }

    /// Proposes a change to the current leader. The proposal is retried across leader changes and
    /// is applied at most once. On success the change is committed, but this node's view may show
    /// it slightly later.
    ///
    /// `who` is the operator's identity for the audit log.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub async fn propose(&self, change: Change, who: &str) -> Result<CommandOutcome, ProposeError> {
        change.check_names_and_sizes()?;
        let sequence = self.next_request_sequence.fetch_add(1, Ordering::Relaxed);
        let id = Some(ProposalId { session: self.request_session_id, sequence });
        let command = Command { id, who: who.to_owned(), wall_ms: self.operations.unix_time_ms(), change };
        let len = command.encode().len();
        command.change.check_len(len)?;
        if len > MAX_COMMAND_LEN {
            let reason = format!(
                "the change is too large: it has {len} bytes, and the limit is {MAX_COMMAND_LEN} bytes"
            );
            return Err(ProposeError::InvalidState(reason));
        }
        let timeout = PROPOSE_TIMEOUT + Duration::from_secs((len / COMMAND_BYTES_PER_EXTRA_SECOND) as u64);
        self.submit_request(Request::Command(Box::new(command)), timeout).await
    }

    /// Moves a group to the node `to`, or to a node that the leader chooses. Returns when the
    /// request is committed; the handover itself appears later in
    /// [`komainu_state::GroupState::owner`].
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub async fn switchover(
        &self,
        group: &str,
        to: Option<NodeId>,
        who: &str,
    ) -> Result<CommandOutcome, ProposeError> {
        self.propose(Change::Switchover { group: group.to_owned(), to }, who).await
    }

    /// Admits a node that the leader's node file does not list. Returns once the node is a member.
    /// After [`ProposeError::Timeout`], the admission survives leader changes and stays pending
    /// until the node's first heartbeat or a `leave` call.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub async fn join(&self, node: NodeIdentity, who: &str) -> Result<CommandOutcome, ProposeError> {
        self.submit_request(Request::Join { node, requested_by: who.to_owned() }, PROPOSE_TIMEOUT).await
    }

    /// Removes a node from the cluster, after moving its groups to other nodes.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub async fn leave(&self, node: NodeId, who: &str) -> Result<CommandOutcome, ProposeError> {
        self.submit_request(Request::Leave { node, requested_by: who.to_owned() }, PROPOSE_TIMEOUT).await
    }

    /// Drains a balancer or ends its drain. A drained balancer owns no groups and takes no new
    /// connections as long as another balancer can.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub async fn drain(
        &self,
        node: NodeId,
        drained: bool,
        who: &str,
    ) -> Result<CommandOutcome, ProposeError> {
        self.propose(Change::NodeDrain { node, drained }, who).await
    }

    /// Forces this node into standalone mode, without its peer.
    ///
    /// # Errors
    /// Fails if the cluster is not a pair, the peer still sends heartbeats, or a vote promise to
    /// the peer has not expired.
    pub async fn force_standalone(&self, who: &str) -> Result<CommandOutcome, ProposeError> {
        let deadline = Instant::now() + PROPOSE_TIMEOUT;
        loop {
            let (answer, result) = oneshot::channel();
            self.operations.force_standalone(who, answer);
            match result.await.unwrap_or(Err(RequestError::OutcomeUnknown)) {
                Ok(outcome) => return Ok(outcome),
                Err(RequestError::Busy) if Instant::now() + RETRY_DELAY < deadline => {
                    tokio::time::sleep(RETRY_DELAY).await
                }
                Err(RequestError::OutcomeUnknown) => return Err(ProposeError::Stopping),
                Err(failure) => return Err(ProposeError::InvalidState(failure.to_string())),
            }
        }
    }

    /// Checks that a release with the replication format `format` can read this node's data directory,
    /// once this node has applied the log entry `log_index`. Compacts the store if that is needed and
    /// helps. The call blocks for up to a few seconds.
    ///
    /// # Errors
    /// See [`DowngradeObstacle`].
    pub fn prepare_downgrade(&self, format: u8, log_index: u64) -> Result<(), DowngradeObstacle> {
        self.operations.prepare_downgrade(format, log_index)
    }

    /// Returns a channel that signals when a two-node cluster needs probes of the service network.
    /// The probes check on the peer. While the value is true, the caller must keep probing and pass
    /// each result to [`ClusterHandle::report_network_probe`].
    pub fn watch_network_probe_needed(&self) -> watch::Receiver<bool> {
        self.operations.watch_network_probe_needed()
    }

    /// Reports the result of a probe of the service network.
    pub fn report_network_probe(&self, probe: ProbeResult) {
        self.operations.report_network_probe(probe);
    }

    /// Returns a channel with this node's view of the cluster. The view is updated when the state,
    /// the leader or the set of reachable nodes changes. All durations in the view are relative to
    /// [`ClusterView::snapshot_taken_at`].
    pub fn cluster_view_watch(&self) -> watch::Receiver<Arc<ClusterView>> {
        self.cluster_view_watch.clone()
    }

    /// Returns this node's view of the cluster, with all durations calculated for the current time.
    pub fn current_cluster_view(&self) -> ClusterView {
        self.operations.current_cluster_view()
    }

    /// Returns this node's tenures of the groups that it has or has had.
    pub fn tenures(&self) -> BTreeMap<GroupId, GroupTenure> {
        self.operations.tenures()
    }

    /// Returns this node's longest stall since the previous call, if it is worth an event.
    pub fn take_recent_stall(&self) -> Option<crate::RecentStall> {
        self.operations.take_recent_stall()
    }

    /// Reports this node's health check results. The caller may pass all results or only the
    /// changed ones.
    pub fn report_health_check_results(&self, observations: Vec<HealthObservation>) {
        self.operations.report_health_check_results(observations);
    }

    /// Reports this node's eligibility to own a group.
    pub fn set_self_health(&self, health: SelfHealth) {
        self.operations.set_self_health(health);
    }

    /// Reports whether this node has a gateway to probe before it enters standalone mode.
    pub fn set_has_arbiter(&self, has_arbiter: bool) {
        self.operations.set_has_arbiter(has_arbiter);
    }

    /// Reports this node's readiness for each group.
    pub fn set_readiness(&self, readiness: Arc<Readiness>) {
        self.operations.set_readiness(readiness);
    }

    /// Reports that [`komainu_state::api::DataPath::installed_tables_log_index`] has increased. Without
    /// this call, the increase is noticed within one heartbeat interval.
    pub fn notify_tables_installed(&self) {
        self.operations.notify_tables_installed();
    }

    /// Sends a query to the [`super::PeerQueryHandler`] of a peer or of the local node.
    ///
    /// # Errors
    /// Fails if the node does not exist or does not respond.
    pub async fn query_node(&self, node: NodeId, request: Bytes) -> Result<Bytes, QueryError> {
        match tokio::time::timeout(QUERY_TIMEOUT, self.operations.query_node(node, request)).await {
            Ok(answer) => answer,
            Err(_) => {
                let reason = format!("no response within {} s", QUERY_TIMEOUT.as_secs());
                Err(QueryError::Unreachable { node, reason })
            }
        }
    }

    /// Hands over this node's groups and leadership before a shutdown. The node does not become an
    /// owner or the leader again. It remains a live member, so traffic that still passes through it
    /// continues.
    ///
    /// Returns when the handover is complete or no node can take over, and after a few seconds at
    /// the latest.
    pub async fn step_down(&self) {
        let (answer, done) = oneshot::channel();
        self.operations.step_down(answer);
        // An error means that the cluster layer has already stopped.
        let _ = done.await;
    }

    /// Hands over this node's groups and leadership, then stops. Returns when the threads have
    /// exited. Calling it again has no effect.
    pub async fn shutdown(&self) {
        self.operations.shutdown().await;
    }

    async fn submit_request(
        &self,
        request: Request,
        timeout: Duration,
    ) -> Result<CommandOutcome, ProposeError> {
        let deadline = Instant::now() + timeout;
        let mut last = ProposeError::NoLeader;
        let mut leader = None;
        let mut lost = false;
        loop {
            let attempt = async {
                match leader {
                    None => self.submit_to_local_raft(request.clone()).await,
                    Some(node) => self.operations.forward_request(node, request.clone()).await,
                }
            };
            let attempt_deadline = deadline.max(Instant::now() + MIN_ATTEMPT_TIME);
            let answer = match tokio::time::timeout_at(attempt_deadline, attempt).await {
                Ok(answer) => answer,
                Err(_) => return Err(ProposeError::Timeout),
            };
            let asked = leader;
            match answer {
                Ok(outcome) => return Ok(outcome),
                Err(RequestError::Rejected(refusal)) => return Err(ProposeError::Rejected(refusal)),
                Err(RequestError::InvalidState(reason)) => {
                    return match &request {
                        // The node that is leaving may have been the leader, and may have removed
                        // itself before it could reply.
                        Request::Leave { node, .. }
                            if lost && self.wait_until_removed(*node, deadline).await =>
                        {
                            Ok(CommandOutcome {
                                index: self.cluster_view_watch.borrow().state.index,
                                changed: true,
                                ..CommandOutcome::default()
                            })
                        }
                        _ => Err(ProposeError::InvalidState(reason)),
                    };
                }
                Err(RequestError::NotLeader { leader: known }) => {
                    // Follow the redirect to the leader, but never send to the same node twice in a
                    // row without a delay.
                    leader =
                        known.filter(|&n| Some(n) != asked && n != self.cluster_view_watch.borrow().node.id);
                    if leader.is_some() && asked.is_none() {
                        continue;
                    }
                    leader = None;
                }
                Err(failure @ RequestError::NotFormed { .. }) => {
                    last = ProposeError::InvalidState(failure.to_string());
                    leader = None;
                }
                Err(RequestError::OutcomeUnknown) => {
                    last = ProposeError::Timeout;
                    lost = true;
                    leader = None;
                }
                Err(RequestError::StoreFailed(why)) => {
                    last = ProposeError::StoreFailed { why, maybe_applied: lost };
                    if self.cluster_view_watch.borrow().quorum_kind == QuorumKind::SingleVoter {
                        return Err(last);
                    }
                    leader = None;
                }
                Err(RequestError::Busy) => {
                    if !lost {
                        last = ProposeError::InvalidState(BUSY_LEADER_MESSAGE.to_owned());
                    }
                    leader = None;
                }
            }
            if self.cluster_view_watch.has_changed().is_err() {
                return Err(if lost { ProposeError::Timeout } else { ProposeError::Stopping });
            }
            if Instant::now() + RETRY_DELAY >= deadline {
                return Err(last);
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Waits until this node's state no longer lists `node` as a member. Returns false if the
    /// deadline passes first.
    async fn wait_until_removed(&self, node: NodeId, deadline: Instant) -> bool {
        let mut view = self.cluster_view_watch.clone();
        let gone = view.wait_for(|view| view.state.members.iter().all(|m| m.node.id != node));
        matches!(tokio::time::timeout_at(deadline, gone).await, Ok(Ok(_)))
    }

    async fn submit_to_local_raft(&self, request: Request) -> Result<CommandOutcome, RequestError> {
        let (answer, result) = oneshot::channel();
        self.operations.submit_local_request(request, answer);
        result.await.unwrap_or(Err(RequestError::OutcomeUnknown))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::pin::Pin;
    use std::sync::Mutex;

    use komainu_proto::domain::Role;
    use komainu_protocol::consensus::TwoNodeClusterStatus;
    use komainu_state::{Member, State};

    use super::super::stalls::StallStats;
    use super::*;

    type ScriptedResponses = Mutex<VecDeque<Result<CommandOutcome, RequestError>>>;

    /// A mock backend that returns scripted results for both local and forwarded requests.
    struct MockClusterOperations(ScriptedResponses);

    impl ClusterOperations for MockClusterOperations {
        fn take_recent_stall(&self) -> Option<crate::RecentStall> {
            None
        }

        fn tenures(&self) -> BTreeMap<GroupId, GroupTenure> {
            BTreeMap::new()
        }

        fn submit_local_request(
            &self,
            _: Request,
            answer: oneshot::Sender<Result<CommandOutcome, RequestError>>,
        ) {
            let next =
                self.0.lock().unwrap().pop_front().expect("the mock has a scripted result for every request");
            answer.send(next).unwrap();
        }

        fn forward_request(
            &self,
            _: NodeId,
            _: Request,
        ) -> Pin<Box<dyn Future<Output = Result<CommandOutcome, RequestError>> + Send + '_>> {
            let next =
                self.0.lock().unwrap().pop_front().expect("the mock has a scripted result for every request");
            Box::pin(async move {
                // The leader responds after this delay. The tests run in virtual time.
                tokio::time::sleep(Duration::from_millis(100)).await;
                next
            })
        }

        fn query_node(
            &self,
            _: NodeId,
            _: Bytes,
        ) -> Pin<Box<dyn Future<Output = Result<Bytes, QueryError>> + Send + '_>> {
            unreachable!("not used by these tests")
        }

        fn force_standalone(&self, _: &str, _: oneshot::Sender<Result<CommandOutcome, RequestError>>) {
            unreachable!("not used by these tests")
        }

        fn prepare_downgrade(&self, _: u8, _: u64) -> Result<(), DowngradeObstacle> {
            unreachable!("not used by these tests")
        }

        fn watch_network_probe_needed(&self) -> watch::Receiver<bool> {
            unreachable!("not used by these tests")
        }

        fn report_network_probe(&self, _: ProbeResult) {}

        fn report_health_check_results(&self, _: Vec<HealthObservation>) {}

        fn set_self_health(&self, _: SelfHealth) {}

        fn set_has_arbiter(&self, _: bool) {}

        fn set_readiness(&self, _: Arc<Readiness>) {}

        fn notify_tables_installed(&self) {}

        fn current_cluster_view(&self) -> ClusterView {
            unreachable!("not used by these tests")
        }

        fn unix_time_ms(&self) -> u64 {
            0
        }

        fn step_down(&self, _: oneshot::Sender<()>) {}

        fn shutdown(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
            Box::pin(async {})
        }
    }

    fn node_identity(id: u64) -> NodeIdentity {
        NodeIdentity {
            id: NodeId(id),
            name: format!("lb{id}"),
            role: Role::Balancer,
            address: std::net::SocketAddr::from(([127, 0, 0, 1], 7800)),
        }
    }

    /// Returns node 1's view of a cluster with these members.
    fn view_with_members(members: &[u64]) -> Arc<ClusterView> {
        let member = |&id| Member { raft_id: id, node: node_identity(id), voter: true, format: 0 };
        let mut state = State::default();
        state.members = members.iter().map(member).collect();
        Arc::new(ClusterView {
            state: Arc::new(state),
            node: node_identity(1),
            raft_id: 1,
            leader: None,
            term: 2,
            is_voter: true,
            members: Vec::new(),
            leases: Vec::new(),
            quorum_kind: QuorumKind::Witness,
            is_standalone_mode: false,
            pair_status: TwoNodeClusterStatus::unpaired("a test"),
            warnings: Vec::new(),
            log_has_busy_backend: false,
            redundancy: BTreeMap::new(),
            state_copy: None,
            has_lost_state: false,
            unmerged_states: Vec::new(),
            heartbeat_stall_stats: StallStats::default(),
            snapshot_taken_at: komainu_state::time::Instant::default(),
        })
    }

    fn no_such_node() -> Result<CommandOutcome, RequestError> {
        Err(RequestError::InvalidState("node 3 is no member".to_owned()))
    }

    /// Regression test: the leader removed itself and exited before it could reply. The next leader
    /// had no such member, so the operator was told that the removal was impossible.
    #[tokio::test(start_paused = true)]
    async fn leave_succeeds_if_the_leader_exits_before_replying() {
        let script =
            MockClusterOperations(Mutex::new([Err(RequestError::OutcomeUnknown), no_such_node()].into()));
        let (views, known) = watch::channel(view_with_members(&[1, 2, 3]));
        let handle = ClusterHandle::new(Arc::new(script), known, 1);
        let leave = tokio::spawn(async move { handle.leave(NodeId(3), "somebody").await });
        // This node applies the removal only after the response has arrived.
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert!(!leave.is_finished());
        views.send(view_with_members(&[1, 2])).unwrap();
        assert!(leave.await.unwrap().unwrap().changed);
    }

    #[tokio::test(start_paused = true)]
    async fn last_retry_does_not_turn_a_refusal_into_an_unknown_outcome() {
        let attempt = |_| [Err(RequestError::NotLeader { leader: Some(NodeId(2)) }), Err(RequestError::Busy)];
        let script = MockClusterOperations(Mutex::new((0..100).flat_map(attempt).collect()));
        let (_tell, known) = watch::channel(view_with_members(&[1, 2]));
        let handle = ClusterHandle::new(Arc::new(script), known, 1);
        let refused = handle.switchover("web", None, "somebody").await;
        assert_eq!(refused, Err(ProposeError::InvalidState(BUSY_LEADER_MESSAGE.to_owned())));
    }

    #[tokio::test(start_paused = true)]
    async fn leave_fails_for_a_node_that_was_never_a_member() {
        let script = MockClusterOperations(Mutex::new([no_such_node()].into()));
        let (_tell, known) = watch::channel(view_with_members(&[1, 2]));
        let handle = ClusterHandle::new(Arc::new(script), known, 1);
        let refused = handle.leave(NodeId(3), "somebody").await;
        assert_eq!(refused, Err(ProposeError::InvalidState("node 3 is no member".to_owned())));
    }
}
