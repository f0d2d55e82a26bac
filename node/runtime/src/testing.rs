//! The fixtures of this crate's unit tests.

use std::net::SocketAddr;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use komainu_cluster::{
    ClusterHandle, ClusterNodeSettings, ClusterView, MemberView, PairSettings, PeerQueryHandler, QuorumKind,
};
use komainu_config::document;
use komainu_health::probe::CheckResult;
use komainu_health::schedule::{DeduplicatedCheck, Probe};
use komainu_proto::diagnostics::Warning;
use komainu_proto::domain::{NodeId, Role};
use komainu_protocol::consensus::TwoNodeClusterStatus;
use komainu_state::api::NodeIdentity;
use komainu_state::encryption::ClusterKey;
use komainu_state::timing::Timing;
use komainu_state::{Change, Command, Member, State};
use prost::bytes::Bytes;

/// Returns the configuration of group `web`, with the further keys in `more`.
pub(crate) fn group_toml(vip: &str, more: &str) -> String {
    format!("[[group]]\nname = \"web\"\nvips = [\"{vip}\"]\n{more}\n")
}

/// Returns the configuration of service `web` on 192.0.2.100, with one backend.
pub(crate) fn service_toml(mode: &str, backend: &str) -> String {
    format!(
        "[[service]]\nname = \"web\"\ngroup = \"web\"\nvip = \"192.0.2.100\"\nport = 80\nmode = \"{mode}\"\n\
         backend = [{{ name = \"be1\", address = \"{backend}\", port = 80 }}]\n"
    )
}

/// Returns the configuration of group `web` and of its service.
pub(crate) fn site_toml(mode: &str, backend: &str) -> String {
    group_toml("192.0.2.100", "snat = [\"192.0.2.101\"]") + &service_toml(mode, backend)
}

/// Returns the change that applies a configuration. Backends with a DNS name start at 198.18.0.1.
pub(crate) fn apply_change(toml: &str) -> Change {
    let mut document = document::parse("services.toml", toml).unwrap().document;
    crate::backends::backend_dns::assign_placeholder_addresses(&mut document);
    Change::Apply { document, if_revision: None, confirm_within_ms: None }
}

fn identity(id: u8) -> NodeIdentity {
    let address = SocketAddr::from(([127, 0, 0, id], 7800));
    NodeIdentity { id: NodeId(id.into()), name: format!("lb{id}"), role: Role::Balancer, address }
}

/// Returns the view of `lb1`, which leads a healthy pair and owns every group of the configuration.
pub(crate) fn owner_view(toml: &str) -> ClusterView {
    let mut state = State::default();
    let members = [1, 2].map(|id| Member { raft_id: id.into(), node: identity(id), voter: true, format: 0 });
    let joins = members.clone().map(|member| Change::MemberPut { member });
    for (index, change) in (1..).zip(joins.into_iter().chain([apply_change(toml)])) {
        state.apply(index, &Command::from_leader(0, change)).unwrap();
    }
    for group in &mut state.groups {
        Arc::make_mut(group).owner = Some(NodeId(1));
    }
    let members = members.map(|member| MemberView {
        node: member.node,
        raft_id: Some(member.raft_id),
        is_voter: true,
        alive: true,
        since_last_heartbeat: None,
        version: String::new(),
        format: None,
        health: None,
        forwards_active_active_groups: false,
    });
    ClusterView {
        state: Arc::new(state),
        state_copy: None,
        has_lost_state: false,
        unmerged_states: Vec::new(),
        node: identity(1),
        raft_id: 1,
        leader: Some(NodeId(1)),
        term: 1,
        is_voter: true,
        members: members.into(),
        redundancy: Default::default(),
        leases: Vec::new(),
        quorum_kind: QuorumKind::PairSafety,
        is_standalone_mode: false,
        pair_status: TwoNodeClusterStatus::unpaired("a test"),
        warnings: Vec::new(),
        log_has_busy_backend: false,
        heartbeat_stall_stats: Default::default(),
        snapshot_taken_at: Default::default(),
    }
}

/// Returns the view of `lb1` while `lb2` owns every group of the configuration.
pub(crate) fn standby_view(toml: &str) -> ClusterView {
    let mut view = owner_view(toml);
    for group in &mut Arc::make_mut(&mut view.state).groups {
        Arc::make_mut(group).owner = Some(NodeId(2));
    }
    view
}

/// Polls `warnings` until their number is zero, or is not zero if `are_expected`. Returns the last
/// result, also after a timeout.
pub(crate) async fn poll_warnings(are_expected: bool, warnings: impl Fn() -> Vec<Warning>) -> Vec<Warning> {
    let deadline = Instant::now() + Duration::from_secs(30);
    loop {
        let found = warnings();
        if found.is_empty() != are_expected || Instant::now() > deadline {
            return found;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// A health check whose result the test chooses.
#[derive(Default)]
pub(crate) struct SwitchableProbe {
    pub(crate) passes: AtomicBool,
}

impl Probe for SwitchableProbe {
    fn check<'a>(
        &'a self,
        _: &'a DeduplicatedCheck,
    ) -> Pin<Box<dyn Future<Output = CheckResult> + Send + 'a>> {
        Box::pin(std::future::ready(match self.passes.load(Ordering::SeqCst) {
            true => CheckResult::passed("connected"),
            false => CheckResult::failed("connection refused"),
        }))
    }
}

struct EmptyResponses;

impl PeerQueryHandler for EmptyResponses {
    fn query(&self, _: NodeId, _: Bytes) -> Bytes {
        Bytes::new()
    }
}

/// Starts a cluster that consists of `lb1`.
pub(crate) fn start_single_node(data_dir: &Path) -> ClusterHandle {
    let settings = ClusterNodeSettings {
        node_identity: identity(1),
        listen_address: SocketAddr::from(([127, 0, 0, 1], 0)),
        peers: Vec::new(),
        cluster_secret: ClusterKey::from_bytes([7; 32]),
        data_dir: data_dir.to_owned(),
        timing: Timing::default(),
        software_version: "test".to_owned(),
        pair_settings: PairSettings::for_unpaired_node(),
        death_notice_memory: None,
        extra_grpc_routes: Default::default(),
    };
    komainu_cluster::start(settings, None, Arc::new(EmptyResponses)).unwrap()
}
