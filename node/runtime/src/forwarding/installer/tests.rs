//! Tests of the adapter and the installer, using a mock data path that records its calls.

use std::sync::mpsc;

use komainu_packet::lane::{
    Counters, DataPathError, DataPathKind, FlowFilter, FlowInfo, FlowKey, FlowTrace, LinkInfo, PacketDataPath,
};
use komainu_packet::plan::MAX_GROUPS;
use komainu_proto::diagnostics::testing::assert_raised_and_cleared;
use komainu_proto::domain::{Document, Encapsulation, Group, Role};
use komainu_state::api::NodeIdentity;
use komainu_state::time::Instant;
use komainu_state::{Change, Command, Member};

use super::*;
use crate::testing::{owner_view, site_toml};

#[derive(Default)]
struct RecordingDataPath {
    installed_revisions: Mutex<Vec<u64>>,
    leases: Mutex<Vec<(u32, Lease)>>,
    announced_groups: Mutex<Vec<u32>>,
    rejection_reason: Mutex<Option<String>>,
    /// A test holds this lock to block an installation.
    install_lock: Mutex<()>,
}

impl PacketDataPath for RecordingDataPath {
    fn kind(&self) -> DataPathKind {
        DataPathKind::AfPacket
    }

    fn attach_mode(&self) -> String {
        "recorder".to_owned()
    }

    fn install_plan(&self, plan: ForwardingPlan) -> Result<(), DataPathError> {
        let _gate = self.install_lock.lock().unwrap();
        if let Some(reason) = self.rejection_reason.lock().unwrap().clone() {
            return Err(DataPathError::InvalidPlan { revision: plan.revision, reason });
        }
        self.installed_revisions.lock().unwrap().push(plan.revision);
        Ok(())
    }

    fn installed_plan_revision(&self) -> u64 {
        self.installed_revisions.lock().unwrap().last().copied().unwrap_or(0)
    }

    fn set_lease(&self, group: u32, lease: Lease) {
        self.leases.lock().unwrap().push((group, lease));
    }

    fn announce_vips(&self, group: u32) {
        self.announced_groups.lock().unwrap().push(group);
    }

    fn counters(&self) -> Counters {
        Counters::default()
    }

    fn flows(&self, _filter: &FlowFilter, _limit: usize) -> Vec<FlowInfo> {
        Vec::new()
    }

    fn trace_backend_selection(&self, _flow: &FlowKey) -> Option<FlowTrace> {
        None
    }

    fn links(&self) -> Vec<LinkInfo> {
        Vec::new()
    }

    fn stop(&self) {}
}

struct InstallerFixture {
    data_path: Arc<RecordingDataPath>,
    adapter: Arc<DataPathAdapter>,
    installer: ForwardingTableInstaller,
    install_status_rx: mpsc::Receiver<ForwardingTableInstallStatus>,
    cluster_state: State,
}

const TEST_TIMEOUT: Duration = Duration::from_secs(10);

impl InstallerFixture {
    fn new() -> InstallerFixture {
        let lane = Arc::new(RecordingDataPath::default());
        let path = Arc::new(DataPathAdapter::new(lane.clone()));
        let (tx, statuses) = mpsc::channel();
        let installer =
            ForwardingTableInstaller::start(path.clone(), || {}, move |s| tx.send(s.clone()).unwrap())
                .unwrap();
        InstallerFixture {
            data_path: lane,
            adapter: path,
            installer,
            install_status_rx: statuses,
            cluster_state: State::default(),
        }
    }

    fn apply_groups(&mut self, names: &[&str]) -> u64 {
        let group = |(i, name): (usize, &&str)| Group {
            name: (*name).to_owned(),
            vips: vec![[192, 0, 2, i as u8 + 1].into()],
            inside_vips: vec![],
            snat: vec![],
            ..Group::default()
        };
        let document = Document { groups: names.iter().enumerate().map(group).collect(), services: vec![] };
        let change = Change::Apply { document, if_revision: None, confirm_within_ms: None };
        let index = self.cluster_state.index + 1;
        self.cluster_state.apply(index, &Command::from_leader(0, change)).unwrap();
        index
    }

    fn submit(&self) {
        self.installer.submit(Arc::new(self.cluster_state.clone()));
    }

    fn wait_for_installed_raft_index(&self, index: u64) {
        let end = std::time::Instant::now() + TEST_TIMEOUT;
        while self.adapter.installed_tables_log_index() < index {
            assert!(std::time::Instant::now() < end, "index {index} was not installed");
            std::thread::yield_now();
        }
    }

    fn installed_revisions(&self) -> Vec<u64> {
        self.data_path.installed_revisions.lock().unwrap().clone()
    }
}

#[test]
fn adapter_passes_leases_and_announcements_to_the_data_path() {
    let fixture = InstallerFixture::new();
    let lease = LeaseUpdate {
        ownership_epoch: 7,
        answer_arp_until: Instant(10),
        forward_until: Instant(20),
        ..LeaseUpdate::default()
    };
    fixture.adapter.set_lease(GroupId(3), lease);
    fixture.adapter.announce_vips(GroupId(3));
    let expected = Lease { ownership_epoch: 7, arp_reply_until: BootTime(10), forward_until: BootTime(20) };
    assert_eq!(*fixture.data_path.leases.lock().unwrap(), [(3, expected)]);
    assert_eq!(*fixture.data_path.announced_groups.lock().unwrap(), [3]);
    assert_eq!(fixture.adapter.data_path_state().latest_forwarding_deadline(), BootTime(20));
    fixture.adapter.set_lease(GroupId(3), LeaseUpdate::default());
    assert_eq!(fixture.adapter.data_path_state().latest_forwarding_deadline(), BootTime(0));
}

#[test]
fn installed_index_advances_after_tables_are_installed() {
    let mut fixture = InstallerFixture::new();
    assert_eq!(fixture.adapter.installed_tables_log_index(), 0);
    let index = fixture.apply_groups(&["a"]);
    fixture.submit();
    fixture.wait_for_installed_raft_index(index);
    assert_eq!(fixture.installed_revisions(), [index]);
}

#[test]
fn state_of_another_log_is_installed_although_its_index_is_lower() {
    let mut fixture = InstallerFixture::new();
    fixture.cluster_state.advance_past_empty_log_entry(100);
    let old_index = fixture.apply_groups(&["a"]);
    fixture.submit();
    fixture.wait_for_installed_raft_index(old_index);
    fixture.cluster_state = State::default();
    let new_index = fixture.apply_groups(&["a", "b"]);
    fixture.installer.submit_from_other_log(Arc::new(fixture.cluster_state.clone()));
    let end = std::time::Instant::now() + TEST_TIMEOUT;
    while fixture.adapter.installed_tables_log_index() != new_index {
        assert!(std::time::Instant::now() < end, "the lower index was not installed");
        std::thread::yield_now();
    }
    assert_eq!(fixture.installed_revisions(), [old_index, new_index]);
}

#[test]
fn entry_without_table_changes_only_advances_the_index() {
    let mut fixture = InstallerFixture::new();
    let index = fixture.apply_groups(&["a"]);
    fixture.submit();
    fixture.wait_for_installed_raft_index(index);
    fixture.cluster_state.advance_past_empty_log_entry(index + 5);
    fixture.submit();
    fixture.wait_for_installed_raft_index(index + 5);
    assert_eq!(fixture.installed_revisions(), [index]);
}

#[test]
fn only_the_newest_queued_state_is_installed() {
    let mut fixture = InstallerFixture::new();
    let lane = fixture.data_path.clone();
    let busy = lane.install_lock.lock().unwrap();
    fixture.apply_groups(&["a"]);
    fixture.submit();
    // The installer may already have taken one state. Of the queued states, it installs only the
    // last.
    for names in [&["a", "b"][..], &["b"], &["c", "d"]] {
        fixture.apply_groups(names);
        fixture.submit();
    }
    let last = fixture.cluster_state.index;
    assert_eq!(
        fixture.adapter.installed_tables_log_index(),
        0,
        "the index advanced before the tables were installed"
    );
    drop(busy);
    fixture.wait_for_installed_raft_index(last);
    let plans = fixture.installed_revisions();
    assert!(plans.len() <= 2 && plans.last() == Some(&last), "{plans:?}, last {last}");
}

#[test]
fn installation_is_delayed_unless_a_lease_needs_it() {
    let mut fixture = InstallerFixture::new();
    fixture.apply_groups(&["a"]);
    let inbox = TableInstallQueue::default();
    let pause = Duration::from_millis(50);
    let next = |state: &State, pause: Duration| {
        inbox.lock().newest_cluster_state = Some(Arc::new(state.clone()));
        let began = std::time::Instant::now();
        assert_eq!(inbox.wait_for_next_state(None, 0, began + pause).unwrap().index, state.index);
        began.elapsed()
    };
    assert!(next(&fixture.cluster_state, pause) >= pause);
    let address = ([192, 0, 2, 9], 7800).into();
    let node = NodeIdentity { id: NodeId(1), name: "lb1".to_owned(), role: Role::Balancer, address };
    let group = fixture.cluster_state.groups[0].id;
    let join = Change::MemberPut { member: Member { raft_id: 1, node, voter: true, format: 0 } };
    for change in [join, Change::Assign { group, node: NodeId(1), epoch: 1 }] {
        let index = fixture.cluster_state.index + 1;
        fixture.cluster_state.apply(index, &Command::from_leader(0, change)).unwrap();
    }
    assert!(next(&fixture.cluster_state, TEST_TIMEOUT) < TEST_TIMEOUT);
}

#[test]
fn rejected_plan_keeps_the_index_and_is_retried() {
    let mut fixture = InstallerFixture::new();
    let good = fixture.apply_groups(&["a"]);
    fixture.submit();
    fixture.wait_for_installed_raft_index(good);
    *fixture.data_path.rejection_reason.lock().unwrap() = Some("no room".to_owned());
    let bad = fixture.apply_groups(&["a", "b"]);
    fixture.submit();
    let status = fixture.install_status_rx.recv_timeout(TEST_TIMEOUT).unwrap();
    assert!(
        status.warnings()[0].to_string().contains("no room")
            && status.rejected_forwarding_plan.as_ref().unwrap().0 == bad,
        "{status:?}"
    );
    assert_eq!(fixture.installer.status(), status);
    assert_eq!(fixture.adapter.installed_tables_log_index(), good);
    *fixture.data_path.rejection_reason.lock().unwrap() = None;
    fixture.wait_for_installed_raft_index(bad);
    assert_eq!(
        fixture.install_status_rx.recv_timeout(TEST_TIMEOUT).unwrap(),
        ForwardingTableInstallStatus::default()
    );
    assert_eq!(fixture.installed_revisions(), [good, bad]);
    assert_raised_and_cleared("tables_rejected", status.warnings(), fixture.installer.status().warnings());
}

#[test]
fn installer_ignores_an_older_cluster_state() {
    let mut fixture = InstallerFixture::new();
    fixture.apply_groups(&["a"]);
    let old = Arc::new(fixture.cluster_state.clone());
    let index = fixture.apply_groups(&["b"]);
    fixture.submit();
    fixture.wait_for_installed_raft_index(index);
    fixture.installer.submit(old);
    let index = fixture.apply_groups(&["c"]);
    fixture.submit();
    fixture.wait_for_installed_raft_index(index);
    assert_eq!(fixture.installed_revisions().len(), 2);
}

#[test]
fn leases_are_listed_with_their_group_and_epoch() {
    let path = DataPathAdapter::new(Arc::new(RecordingDataPath::default()));
    assert_eq!(path.data_path_state().leases(), []);
    let lease = |epoch, until| LeaseUpdate {
        ownership_epoch: epoch,
        answer_arp_until: Instant(1),
        forward_until: Instant(until),
        ..LeaseUpdate::default()
    };
    path.set_lease(GroupId(3), lease(1, 50));
    path.set_lease(GroupId(3), lease(2, 70));
    // These two groups share one element of the lease array.
    path.set_lease(GroupId(5), lease(9, 10));
    path.set_lease(GroupId(5 + MAX_GROUPS as u32), lease(4, 60));
    let held: Vec<_> = path
        .data_path_state()
        .leases()
        .iter()
        .map(|l| (l.group.0, l.ownership_epoch, l.forward_until.0))
        .collect();
    assert_eq!(held, [(3, 2, 70), (5 + MAX_GROUPS as u32, 4, 60)]);
    assert_eq!(path.data_path_state().latest_forwarding_deadline(), BootTime(70));
}

#[test]
fn service_that_this_release_cannot_forward_is_reported_until_it_is_changed() {
    let mut fixture = InstallerFixture::new();
    let toml = site_toml("tunnel", "192.0.2.11") + "encapsulation = \"ipip\"\n";
    fixture.cluster_state = State::clone(&owner_view(&toml).state);
    let mut install = |encapsulation| {
        Arc::make_mut(&mut fixture.cluster_state.services[0]).config.encapsulation = encapsulation;
        fixture.cluster_state.index += 1;
        fixture.submit();
        fixture.install_status_rx.recv_timeout(TEST_TIMEOUT).unwrap().warnings()
    };
    // Validation rejects a tunnel without an encapsulation, so the test writes it into the state.
    assert_raised_and_cleared("mode_unsupported", install(None), install(Some(Encapsulation::Ipip)));
}
