use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::sync::{Arc, RwLock};
use std::time::Instant;

use bytes::Bytes;
use komainu_cluster::{ClusterNodeSettings, PairSettings, PeerQueryHandler, QuorumKind};
use komainu_config::document;
use komainu_history::HistoryStore;
use komainu_proto::cluster::{NodeAnswer, NoticesAnswer};
use komainu_proto::diagnostics::testing::assert_raised_and_cleared;
use komainu_proto::domain::{AdminState, BackendId, Health, NodeId};
use komainu_protocol::consensus::{Peer, TwoNodeClusterStatus};
use komainu_protocol::gossip::VoteObstacle;
use komainu_protocol::redundancy::{FailureEffect, MemberRedundancy};
use komainu_state::api::{NodeIdentity, SelfHealth};
use komainu_state::encryption::ClusterKey;
use komainu_state::readiness::{GroupReadiness, Readiness};
use komainu_state::timing::Timing;
use komainu_state::{Alerts, Change, Command, Conflict, HealthUpdate, Member, Receiver, State};
use prost::Message as _;

use super::*;
use crate::invitation::Invitations;
use crate::secret_rotation::Participant;

const GROUP_TOML: &str = "[[group]]\nname = \"web\"\nvips = [\"192.0.2.100\"]\nsnat = [\"192.0.2.101\"]\n";

fn identity(id: u8) -> NodeIdentity {
    let role = if id == 3 { Role::Witness } else { Role::Balancer };
    let address = SocketAddr::from(([127, 0, 0, id], 7800));
    NodeIdentity { id: NodeId(id.into()), name: format!("n{id}"), role, address }
}

fn running_member(id: u8) -> MemberView {
    MemberView {
        node: identity(id),
        raft_id: Some(id.into()),
        is_voter: true,
        alive: true,
        since_last_heartbeat: None,
        version: String::new(),
        format: None,
        health: Some(SelfHealth { links_up: true, is_forwarding: true, ..SelfHealth::default() }),
        forwards_active_active_groups: false,
    }
}

fn commit(view: &mut ClusterView, change: Change) {
    let state = Arc::make_mut(&mut view.state);
    state.apply(state.index + 1, &Command::from_leader(unix_time_ms(), change)).unwrap();
}

fn apply(view: &mut ClusterView, toml: &str, confirm_within_ms: Option<u64>) {
    let document = document::parse("services.toml", toml).unwrap().document;
    commit(view, Change::Apply { document, if_revision: None, confirm_within_ms });
}

/// Returns the view of `n1`, which leads two balancers and a witness, and owns the only group.
pub(crate) fn healthy_view() -> ClusterView {
    let redundancy = MemberRedundancy {
        if_crashed: None,
        if_stopped: None,
        obstacle: None,
        round_trip: Some(Duration::from_millis(1)),
        is_too_far: false,
        has_quorum: false,
    };
    let mut view = ClusterView {
        state: Arc::default(),
        state_copy: None,
        has_lost_state: false,
        unmerged_states: Vec::new(),
        node: identity(1),
        raft_id: 1,
        leader: Some(NodeId(1)),
        term: 1,
        is_voter: true,
        members: (1..=3).map(running_member).collect(),
        redundancy: (1..=3).map(|id| (NodeId(id), redundancy)).collect(),
        leases: Vec::new(),
        quorum_kind: QuorumKind::Witness,
        is_standalone_mode: false,
        pair_status: TwoNodeClusterStatus::unpaired("a test"),
        warnings: Vec::new(),
        log_has_busy_backend: false,
        heartbeat_stall_stats: Default::default(),
        snapshot_taken_at: Default::default(),
    };
    for id in 1..=3 {
        let member = Member { raft_id: id.into(), node: identity(id), voter: true, format: 0 };
        commit(&mut view, Change::MemberPut { member });
    }
    apply(&mut view, GROUP_TOML, None);
    let group = view.state.groups[0].id;
    commit(&mut view, Change::Assign { group, node: NodeId(1), epoch: 1 });
    view
}

fn warnings(view: &ClusterView) -> Vec<admin::Warning> {
    with_cluster_conditions(view, &[])
}

/// Returns the warnings of the healthy cluster after `fault`.
fn warnings_with(fault: impl FnOnce(&mut ClusterView)) -> Vec<admin::Warning> {
    let mut view = healthy_view();
    fault(&mut view);
    warnings(&view)
}

/// Commits a change, and returns the warnings afterwards.
fn warnings_after(view: &mut ClusterView, change: Change) -> Vec<admin::Warning> {
    commit(view, change);
    warnings(view)
}

fn redundancy_of(view: &mut ClusterView, id: u64) -> &mut MemberRedundancy {
    view.redundancy.get_mut(&NodeId(id)).unwrap()
}

#[test]
fn node_without_a_cluster_warns_until_it_is_a_member() {
    let healthy = warnings(&healthy_view());
    assert_eq!(healthy, []);
    let without_state = |fault: fn(&mut ClusterView)| {
        warnings_with(|view| {
            (view.state, view.leader) = (Arc::default(), None);
            fault(view);
        })
    };
    let forming = without_state(|_| {});
    let alone = without_state(|view| view.members[1..].iter_mut().for_each(|member| member.alive = false));
    assert_raised_and_cleared("cluster_not_formed", alone, &forming);
    assert_raised_and_cleared("cluster_forming", forming, &healthy);
    assert_raised_and_cleared("state_lost", without_state(|view| view.has_lost_state = true), &healthy);
    let waiting = without_state(|view| view.state_copy = Some(Arc::new(State::default())));
    let admitted = without_state(|view| {
        (view.state_copy, view.leader) = (Some(Arc::new(State::default())), Some(NodeId(2)));
    });
    assert_raised_and_cleared("waiting_for_members", waiting, &admitted);
    assert_raised_and_cleared("state_not_received", admitted, &healthy);
}

#[test]
fn lack_of_a_leader_is_reported_until_one_is_elected() {
    let healthy = warnings(&healthy_view());
    let leaderless = warnings_with(|view| view.leader = None);
    assert_raised_and_cleared("no_leader", &leaderless, &healthy);
    assert_raised_and_cleared("group_without_owner", &leaderless, &healthy);
    let faulty = warnings_with(|view| {
        view.leader = None;
        view.members[1..].iter_mut().for_each(|member| member.alive = false);
    });
    assert_raised_and_cleared("quorum_lost", faulty, &leaderless);
    let faulty = warnings_with(|view| {
        view.leader = None;
        redundancy_of(view, 2).has_quorum = true;
    });
    assert_raised_and_cleared("leader_unreachable", faulty, &healthy);
}

#[test]
fn node_with_a_wrong_secret_reports_no_outage() {
    let faulty = warnings_with(|view| {
        view.leader = None;
        view.members[1..].iter_mut().for_each(|member| member.alive = false);
        view.warnings.push(Warning::SecretMismatch { node_id: 2, address: "192.0.2.2:7800".to_owned() });
    });
    assert!(faulty.iter().all(|warning| !warning.text.contains("node force")), "{faulty:?}");
    assert!(faulty.iter().all(|warning| warning.code != "group_without_owner"), "{faulty:?}");
    assert_raised_and_cleared("no_leader_with_this_secret", faulty, warnings(&healthy_view()));
}

#[test]
fn lost_redundancy_is_expected_only_if_the_absent_node_is_drained() {
    let severity = |drained: Option<u64>, absent: u64| {
        let mut view = healthy_view();
        Arc::make_mut(&mut view.state).drained.extend(drained.map(NodeId));
        redundancy_of(&mut view, absent).obstacle = Some(VoteObstacle::Unreachable);
        redundancy_of(&mut view, 1).if_crashed = Some(FailureEffect::NoQuorum);
        let merged = merge_warnings(&view, &warnings(&view), &[]);
        merged.into_iter().find(|warning| warning.code == "no_redundancy").unwrap().severity
    };
    assert_eq!(severity(Some(2), 2), "info");
    assert_eq!(severity(Some(2), 3), "warning");
    assert_eq!(severity(None, 2), "warning");
}

#[test]
fn faulty_peer_is_reported_until_it_is_repaired() {
    let healthy = warnings(&healthy_view());
    let faulty = warnings_with(|view| view.members[1].alive = false);
    assert_raised_and_cleared("node_unreachable", &faulty, &healthy);
    assert_raised_and_cleared("no_standby", &faulty, &healthy);
    let faulty = warnings_with(|view| redundancy_of(view, 3).obstacle = Some(VoteObstacle::CannotWrite));
    assert_raised_and_cleared("node_cannot_vote", faulty, &healthy);
    let faulty = warnings_with(|view| redundancy_of(view, 3).is_too_far = true);
    assert_raised_and_cleared("node_too_far", faulty, &healthy);
    let faulty = warnings_with(|view| redundancy_of(view, 2).if_crashed = Some(FailureEffect::NoQuorum));
    assert_raised_and_cleared("no_redundancy", faulty, &healthy);

    let with_failing_services = |count: u32| {
        warnings_with(|view| {
            for (member, count) in view.members.iter_mut().zip([0, count]) {
                let group =
                    GroupReadiness { failing_services: count, unready_services: count, ..Default::default() };
                member.health.as_mut().unwrap().readiness = Some(Arc::new(Readiness {
                    config_revision: view.state.revision,
                    unready_groups: [(view.state.groups[0].id, group)].into(),
                    ..Readiness::default()
                }));
            }
        })
    };
    assert_raised_and_cleared("node_not_ready", with_failing_services(1), with_failing_services(0));
}

#[test]
fn listed_node_is_reported_until_it_runs_and_has_joined() {
    let with_fourth_node = |alive, raft_id| {
        warnings_with(|view| view.members.push(MemberView { alive, raft_id, ..running_member(4) }))
    };
    let running = with_fourth_node(true, None);
    assert_raised_and_cleared("configured_peer_missing", with_fourth_node(false, None), &running);
    assert_raised_and_cleared("node_not_member", running, with_fourth_node(true, Some(4)));
}

#[test]
fn preference_for_an_unknown_node_is_reported_until_it_is_corrected() {
    let preferring = |name: &str| {
        warnings_with(|view| {
            Arc::make_mut(&mut Arc::make_mut(&mut view.state).groups[0]).config.prefer =
                Some(name.to_owned());
        })
    };
    assert_raised_and_cleared("preferred_node_missing", preferring("renamed"), preferring("n2"));
}

#[test]
fn conflict_is_reported_until_it_is_discarded() {
    let mut view = healthy_view();
    let state = view.state.to_saved_state();
    let conflict = Conflict { id: 7, node: NodeId(2), wall_ms: 0, is_reviewed: false, state };
    Arc::make_mut(&mut view.state).conflicts.push(Arc::new(conflict));
    let kept = warnings(&view);
    assert_raised_and_cleared(
        "state_conflict",
        kept,
        warnings_after(&mut view, Change::ConflictDiscard { id: 7 }),
    );
}

#[test]
fn alert_receiver_is_reported_until_a_delivery_succeeds() {
    let mut view = healthy_view();
    let receiver = Receiver {
        plain_relay: false,
        name: "noc".to_owned(),
        shown: String::new(),
        sealed: String::new(),
        trouble: String::new(),
    };
    Arc::make_mut(&mut view.state).alerts =
        Some(Arc::new(Alerts { receivers: vec![receiver], ..Alerts::default() }));
    let mut report = |trouble: &str| {
        warnings_after(
            &mut view,
            Change::AlertTrouble { receiver: "noc".to_owned(), trouble: trouble.to_owned() },
        )
    };
    assert_raised_and_cleared("alert_receiver_failing", report("HTTP 500"), report(""));
}

/// Returns the configuration of a service with two backends. `more` has further keys of the service,
/// and `second` of its second backend.
fn service_toml(mode: &str, more: &str, second: &str) -> String {
    format!(
        "{GROUP_TOML}[[service]]\nname = \"web\"\ngroup = \"web\"\nvip = \"192.0.2.100\"\nport = 80\n\
         mode = \"{mode}\"\n{more}\n\
         [[service.backend]]\nname = \"be1\"\naddress = \"192.0.2.11\"\nport = 80\n\
         [[service.backend]]\nname = \"be2\"\naddress = \"192.0.2.12\"\nport = 80\n{second}\n"
    )
}

fn view_with_service(mode: &str, more: &str, second: &str) -> ClusterView {
    let mut view = healthy_view();
    apply(&mut view, &service_toml(mode, more, second), None);
    view
}

fn backend_ids(view: &ClusterView) -> Vec<BackendId> {
    view.state.services[0].backends.iter().map(|backend| backend.id).collect()
}

fn warnings_with_health(view: &mut ClusterView, health: [Health; 2], busy: bool) -> Vec<admin::Warning> {
    let update = |(backend, health)| HealthUpdate { backend, health, busy, reason: String::new() };
    let verdicts = backend_ids(view).into_iter().zip(health).map(update).collect();
    warnings_after(view, Change::Health { verdicts })
}

#[test]
fn kubernetes_service_without_a_ready_pod_leaves_the_cluster_healthy() {
    let mut view = view_with_service("nat", "expected_backends = 1", "");
    apply(&mut view, &format!("{GROUP_TOML}managed_by = \"kubernetes\"\n"), None);
    let faulty = warnings_with_health(&mut view, [Health::Down; 2], false);
    assert_eq!(overall_health(&view, &faulty).state, "healthy", "{faulty:?}");
    let recovered = warnings_with_health(&mut view, [Health::Up; 2], false);
    assert_raised_and_cleared("application_not_ready", faulty, recovered);
}

#[test]
fn owner_reports_a_controller_that_calls_no_node() {
    let mut view = view_with_service("nat", "", "");
    apply(&mut view, &format!("{GROUP_TOML}managed_by = \"kubernetes\"\n"), None);
    let contacts = crate::api::manager_contacts::ManagerContacts::default();
    let start = std::time::Instant::now();
    let at = |seconds| start + Duration::from_secs(seconds);
    assert_eq!(contacts.warnings(&view, at(0)), []);
    assert_eq!(contacts.warnings(&view, at(50)), []);
    let silent = contacts.warnings(&view, at(70));
    contacts.end_silence(view.state.groups[0].id);
    assert_raised_and_cleared("controller_silent", silent, contacts.warnings(&view, at(71)));
}

#[test]
fn failing_backends_are_reported_until_they_recover() {
    use Health::{Down, Up};
    let fail_and_recover = |more, second, health, busy| {
        let mut view = view_with_service("nat", more, second);
        (warnings_with_health(&mut view, health, busy), warnings_with_health(&mut view, [Up, Up], false))
    };
    let (faulty, recovered) = fail_and_recover("fail_open = false", "", [Down, Down], false);
    assert_raised_and_cleared("all_backends_down", faulty, recovered);
    let (faulty, recovered) = fail_and_recover("fail_open = true", "", [Down, Down], false);
    assert_raised_and_cleared("service_fails_open", faulty, recovered);
    let (faulty, recovered) = fail_and_recover("", "backup = true", [Down, Up], false);
    assert_raised_and_cleared("service_on_backups", faulty, recovered);
    let (faulty, recovered) = fail_and_recover("expected_backends = 2", "", [Down, Up], false);
    assert_raised_and_cleared("too_few_backends", faulty, recovered);
    let (faulty, recovered) = fail_and_recover("", "", [Up, Up], true);
    assert_raised_and_cleared("backend_busy", faulty, recovered);

    let mut view = view_with_service("nat", "health = { type = \"redis\", role = \"primary\" }", "");
    let both = warnings_with_health(&mut view, [Up, Up], false);
    assert_raised_and_cleared("several_primaries", both, warnings_with_health(&mut view, [Up, Down], false));
}

#[test]
fn service_is_reported_until_one_of_its_backends_is_enabled() {
    let mut view = view_with_service("nat", "", "weight = 0");
    let mut set = |admin| {
        let (service, backend) = ("web".to_owned(), "be1".to_owned());
        warnings_after(&mut view, Change::BackendAdmin { service, backend, admin, deadline_ms: None })
    };
    assert_raised_and_cleared("no_backend_available", set(AdminState::Disabled), set(AdminState::Enabled));
}

#[test]
fn proxied_service_is_reported_until_a_proxy_runs() {
    let mut view = view_with_service("http", "", "");
    let started = Change::Proxy { node: NodeId(2), serves: true, reason: String::new() };
    assert_raised_and_cleared("no_proxy_available", warnings(&view), warnings_after(&mut view, started));
}

#[test]
fn automatic_rollback_is_reported_until_the_next_change() {
    let mut view = healthy_view();
    apply(&mut view, &service_toml("nat", "", ""), Some(60_000));
    let revision = view.state.revision;
    let rolled_back = warnings_after(&mut view, Change::Rollback { revision });
    apply(&mut view, &service_toml("dsr", "", ""), None);
    assert_raised_and_cleared("change_rolled_back", rolled_back, warnings(&view));
}

#[test]
fn former_holder_and_skipped_rollback_are_reported_until_they_end() {
    use komainu_state::{CutoverStep, FormerHolder};
    let mut view = view_with_service("nat", "", "");
    let mut document = view.state.document();
    let address = "192.0.2.199".parse().unwrap();
    document.groups[0].vips.push(address);
    let holders = vec![FormerHolder { address, machine: "old".to_owned() }];
    let take_over =
        Change::ApplyAndTakeOver { document, if_revision: None, within_ms: 60_000, verify: false, holders };
    let preparing = warnings_after(&mut view, take_over);
    let revision = view.state.revision;
    let progress = |step| Change::CutoverProgress { step };
    let serving = warnings_after(&mut view, progress(CutoverStep::Begin { revision }));
    assert_raised_and_cleared("former_holder_active", serving.clone(), preparing);
    let stopped = warnings_after(&mut view, progress(CutoverStep::Holders { holders: Vec::new() }));
    assert_raised_and_cleared("former_holder_active", serving, stopped);
    warnings_after(&mut view, Change::Rollback { revision });
    let kept = warnings_after(&mut view, progress(CutoverStep::Keep { revision, addresses: vec![address] }));
    apply(&mut view, &service_toml("dsr", "", ""), None);
    assert_raised_and_cleared("rollback_skipped", kept, warnings(&view));
}

/// A peer that reports warnings as sentences, like a release up to 0.4.0.
#[derive(Default)]
struct OldPeer(RwLock<Vec<String>>);

impl PeerQueryHandler for OldPeer {
    fn query(&self, _: NodeId, _: Bytes) -> Bytes {
        let answer = NoticesAnswer { notices: self.0.read().unwrap().clone(), ..Default::default() };
        NodeAnswer { answer: Some(Answer::Notices(answer)) }.encode_to_vec().into()
    }
}

/// Returns a free port on a loopback address that only one test uses.
fn free_address(host: u8) -> SocketAddr {
    TcpListener::bind(SocketAddr::from(([127, 2, 0, host], 0))).unwrap().local_addr().unwrap()
}

/// Starts node `id` of the nodes at `addresses`.
fn start_node(id: u8, addresses: &[SocketAddr], dir: &Path, queries: Arc<OldPeer>) -> ClusterHandle {
    let address = addresses[usize::from(id) - 1];
    let all = (1..).map(NodeId).zip(addresses).map(|(id, &address)| Peer { id, address });
    let settings = ClusterNodeSettings {
        node_identity: NodeIdentity { address, ..identity(id) },
        listen_address: address,
        peers: all.filter(|peer| peer.address != address).collect(),
        cluster_secret: ClusterKey::from_bytes([7; 32]),
        data_dir: dir.join(id.to_string()),
        timing: Timing::default(),
        software_version: "test".to_owned(),
        pair_settings: PairSettings::for_unpaired_node(),
        death_notice_memory: None,
        extra_grpc_routes: Default::default(),
    };
    komainu_cluster::start(settings, None, queries).unwrap()
}

#[tokio::test]
async fn silent_peer_and_unknown_sentence_of_an_old_peer_are_reported_while_they_last() {
    let (dir, addresses) = (tempfile::tempdir().unwrap(), [1, 2].map(free_address));
    let first = start_node(1, &addresses, dir.path(), Arc::default());
    let mut view = healthy_view();
    view.members.truncate(2);
    let query_until_answered = async || {
        let deadline = Instant::now() + Duration::from_secs(30);
        loop {
            let found = query_peer_warnings(&first, &view).await;
            if found.iter().all(|w| w.code != "peer_warnings_unavailable") || Instant::now() > deadline {
                return found;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let silent = query_peer_warnings(&first, &view).await;
    let peer = Arc::new(OldPeer(vec!["it is 5 s late".to_owned()].into()));
    let second = start_node(2, &addresses, dir.path(), peer.clone());
    let answered = query_until_answered().await;
    assert_raised_and_cleared("peer_warnings_unavailable", silent, &answered);
    peer.0.write().unwrap().clear();
    assert_raised_and_cleared("unclassified", answered, query_until_answered().await);
    first.shutdown().await;
    second.shutdown().await;
}

#[tokio::test]
async fn stalled_source_of_warnings_is_reported_until_it_responds() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = start_node(1, &[free_address(3)], dir.path(), Arc::default());
    // The source blocks, as it does on a hung disk, until the sender is dropped.
    let (stall, stalled) = std::sync::mpsc::channel::<()>();
    let stalled = std::sync::Mutex::new(stalled);
    let node_file = "id = 1\nname = \"n1\"\nrole = \"witness\"\n";
    let context = Context {
        cluster: cluster.clone(),
        balancer: None,
        data_path_choice_reason: "".into(),
        cluster_secret: None,
        secret_rotation: Arc::new(Participant::new(ClusterKey::from_bytes([7; 32]), None)),
        data_dir: dir.path().to_owned(),
        node_file: dir.path().join("node.toml"),
        node_addresses: Arc::default(),
        join_invitations: Invitations::new(node_file.parse().unwrap()),
        warning_source: Arc::new(move |_| {
            let _ = stalled.lock().unwrap().recv();
            Vec::new()
        }),
        answer_query: crate::api::answer_query,
        history_store: HistoryStore::start(dir.path()).unwrap(),
        shared_console: Arc::default(),
        manager_contacts: Arc::default(),
        managed_change_queue: Arc::default(),
        change_observer: Arc::default(),
        daemon_started_at: Instant::now(),
    };
    let view = healthy_view();
    let during_stall = conditions_within(&context, &view, Duration::from_millis(10)).await;
    drop(stall);
    let afterwards = conditions_within(&context, &view, Duration::from_secs(30)).await;
    assert_raised_and_cleared("warnings_unavailable", during_stall, afterwards);
    cluster.shutdown().await;
}

#[test]
fn maintenance_replaces_the_warning_about_failed_backends() {
    let mut view = view_with_service("nat", "", "");
    let mut warnings_with = |settings| {
        let state = Arc::make_mut(&mut view.state);
        let change = Change::ServiceMaintenance { service: state.services[0].config.name.clone(), settings };
        state.apply(state.index + 1, &Command::from_leader(0, change)).unwrap();
        let warnings = warnings_with_health(&mut view, [Health::Down; 2], false);
        (warnings, health::count_failed_backends(&view.state))
    };
    let (during, failed_during) = warnings_with(Some(Default::default()));
    let (after, failed_after) = warnings_with(None);
    assert_eq!((failed_during, failed_after), (0, 2));
    assert_raised_and_cleared("service_in_maintenance", during.clone(), after.clone());
    assert_raised_and_cleared("all_backends_down", after, during);
}
