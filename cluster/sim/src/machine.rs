//! One simulated machine with its clock, disk, data path and process.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use komainu_proto::domain::{GroupId, NodeId, Role};
use komainu_protocol::consensus::{ClockReading, Config, Peer, RaftStateMachine};
use komainu_protocol::flowsync::model::SimFlowTable;
use komainu_protocol::lease::{PreparedDeathNotice, SharedLease};
use komainu_protocol::pair::{NoQuorumPolicy, TwoNodePartitionPolicy};
use komainu_protocol::raft::{RaftId, StateCopy, StoreWrite};
use komainu_protocol::store::{MemoryStore, Store};
use komainu_state::api::{LeaseUpdate, NodeIdentity, SelfHealth};
use komainu_state::time::Instant;
use komainu_state::timing::{ABSENCE_TIMEOUT, Timing};
use raft::eraftpb::Snapshot;

use super::event::IncomingMessage;
use super::flow_sync::FlowSyncState;
use super::hooks::HookHistory;
use super::pause_evidence::PauseDetectionState;
use super::time::SimTime;
use super::timing_change::FORMAT_WITHOUT_MIXED_TIMING;
use crate::interleaved_lease::InterleavedLease;

pub struct Machine {
    /// The node's identity.
    pub identity: NodeIdentity,
    /// The peers in the node file.
    pub peers: Vec<Peer>,
    /// Heartbeat, lease and election timing.
    pub timing: Timing,
    /// The promise duration on the disk, and the duration that replaces it once it has passed.
    pub recorded_promise: (Duration, Duration),
    /// Whether the node treats other nodes' timing settings as release 0.6.0 does, and never agrees
    /// to fewer heartbeats.
    pub runs_earlier_release: bool,
    /// The hooks that the current process has run.
    pub hooks: HookHistory,
    /// The simulated time at which the machine's clock showed `clock_value_at_boot`.
    pub booted_at: SimTime,
    /// The clock value at `booted_at`.
    pub clock_value_at_boot: u64,
    /// The clock's drift from simulated time, in ppm.
    pub clock_drift_ppm: i64,
    /// The contents of the disk.
    pub disk: MemoryStore,
    /// If set, the duration of every write, which overrides the simulation's disk conditions.
    pub fsync_duration_override: Option<SimTime>,
    /// No write completes before this time.
    pub disk_stalled_until: SimTime,
    /// A copy of the disk, with the markers that it holds.
    pub backup: Option<(MemoryStore, BTreeSet<u64>)>,
    /// The markers of the [`super::history::Ledger`] that the node has had time to save.
    pub saved_markers: BTreeSet<u64>,
    /// The Raft thread handles nothing until this time.
    pub raft_stalled_until: SimTime,
    /// Whether all writes fail.
    pub disk_full: bool,
    /// The leases in the data path. They remain when the process dies.
    pub data_path_leases: BTreeMap<GroupId, LeaseUpdate>,
    /// The flow table of the data path.
    pub flow_table: SimFlowTable,
    pub process: Option<Process>,
    /// The number of process starts. Events for an earlier process are dropped.
    pub process_generation: u64,
    /// The death notice that the monitor process sends when the daemon dies.
    pub death_notice: Option<PreparedDeathNotice>,
    /// The number of power failures. Each one kills all processes, including monitors.
    pub power_failure_count: u64,
    /// The offset of the machine's wall clock from the true time, in milliseconds.
    pub wall_clock_offset_ms: i64,
    /// If set, the whole machine and its clock have been halted since this time.
    pub halted_since: Option<SimTime>,
    /// The evidence that the machine could use to detect a VM pause. Such a pause also stops the
    /// machine's clock.
    pub pause_detection: PauseDetectionState,
    /// The number of datagrams that the network card can queue during a halt.
    pub nic_queue_len: usize,
    /// The process is frozen and handles no events until this time.
    pub paused_until: SimTime,
    /// The messages that arrived while the process was frozen.
    pub messages_while_frozen: VecDeque<IncomingMessage>,
    /// The simulated time at which the process is woken next.
    pub wake_at: Option<SimTime>,
    /// The log index of the forwarding tables installed in the data path.
    pub installed_log_index: u64,
    /// Whether the thread that installs tables hangs.
    pub forwarding_table_installer_hangs: bool,
    /// Whether the node is eligible to own a group.
    pub is_eligible_to_own: bool,
    /// The result of the node's periodic check of its gateway.
    pub gateway_reachable: Option<bool>,
    /// The node's policy in a two-node cluster.
    pub pair_policy: TwoNodePartitionPolicy,
    /// The node's policy in a larger cluster.
    pub no_quorum_policy: NoQuorumPolicy,
    /// How long a voter may be absent before this node, as the leader, takes its vote.
    pub absence_timeout: Duration,
    /// The additional delay of every message from and to this node.
    pub distance: SimTime,
    /// Whether the last applied cluster state indicates standalone mode.
    pub is_standalone_mode: bool,
    /// When the node last left standalone mode. Its lease from that mode may still be valid.
    pub left_standalone_mode_at: Option<SimTime>,
    /// The simulated time at which the process was started.
    pub process_started_at: SimTime,
    /// The time of this node's last contact with a majority. A leader has contact while a majority
    /// follows it. A follower has contact when such a leader confirms the follower in a heartbeat.
    pub last_quorum_contact_at: SimTime,
    /// The probe of the service network that is in progress.
    pub service_network_probe: Option<RunningNetworkProbe>,
}

/// A running probe of the service network. A node uses the probe to check on its peer.
#[derive(Clone, Debug)]
pub struct RunningNetworkProbe {
    /// The start time on the node's own clock.
    pub started_at: Instant,
    /// The number of requests still to send.
    pub requests_left: u32,
    /// The groups for which another machine has replied.
    pub claimed_groups: BTreeSet<GroupId>,
}

/// A running process.
pub struct Process {
    /// The random ID of the process.
    pub instance_id: u64,
    /// The Raft state machine.
    pub raft_core: RaftStateMachine,
    /// The heartbeat and lease state machine.
    pub lease_core: Arc<InterleavedLease>,
    /// The flow synchronisation state, if the run has flows.
    pub flow_sync: Option<FlowSyncState>,
    /// Pending disk writes in order, each with its simulated completion time.
    pub pending_writes: VecDeque<(StoreWrite, SimTime)>,
    /// Whether a write has failed. The store then rejects all later writes of this process.
    pub has_store_failed: bool,
    /// The newest snapshot that the store was told to prepare, and the time of that request.
    pub prepared_snapshot: Option<(Snapshot, SimTime)>,
    /// The last good state that is being saved.
    pub pending_last_good_state: Option<StateCopy>,
    /// The Raft log index of the newest forwarding tables that were scheduled for installation.
    pub newest_forwarding_tables_log_index: u64,
    /// The log index of the last cluster state that the simulator inspected.
    pub applied_log_index: u64,
    /// The Raft status that was last written to the transcript, as (is leader, term, voters).
    pub last_logged_raft_role: (bool, u64, Vec<String>),
}

/// Returns the address of a simulated node.
pub fn node_address(id: u64) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, id as u8], 7800))
}

impl Machine {
    /// Creates a machine that is powered on and has no process yet.
    pub fn new(id: u64, role: Role, all: &[u64], timing: Timing) -> Machine {
        Machine {
            identity: NodeIdentity {
                id: NodeId(id),
                name: format!("n{id}"),
                role,
                address: node_address(id),
            },
            peers: all
                .iter()
                .filter(|n| **n != id)
                .map(|&n| Peer { id: NodeId(n), address: node_address(n) })
                .collect(),
            timing,
            recorded_promise: Default::default(),
            runs_earlier_release: false,
            hooks: HookHistory::default(),
            booted_at: 0,
            clock_value_at_boot: 1_000_000_000 * id,
            clock_drift_ppm: 0,
            disk: MemoryStore::new(),
            fsync_duration_override: None,
            disk_stalled_until: 0,
            backup: None,
            saved_markers: BTreeSet::new(),
            raft_stalled_until: 0,
            disk_full: false,
            data_path_leases: BTreeMap::new(),
            flow_table: SimFlowTable::default(),
            process: None,
            process_generation: 0,
            death_notice: None,
            power_failure_count: 0,
            wall_clock_offset_ms: 0,
            halted_since: None,
            pause_detection: PauseDetectionState::default(),
            nic_queue_len: 0,
            paused_until: 0,
            messages_while_frozen: VecDeque::new(),
            wake_at: None,
            installed_log_index: 0,
            forwarding_table_installer_hangs: false,
            is_eligible_to_own: true,
            gateway_reachable: None,
            pair_policy: TwoNodePartitionPolicy::Safety,
            no_quorum_policy: NoQuorumPolicy::Wait,
            absence_timeout: ABSENCE_TIMEOUT,
            distance: 0,
            is_standalone_mode: false,
            left_standalone_mode_at: None,
            process_started_at: 0,
            last_quorum_contact_at: 0,
            service_network_probe: None,
        }
    }

    /// Returns the machine's clock value at the simulated time `t`.
    pub fn clock_at_sim_time(&self, t: SimTime) -> Instant {
        let t = self.halted_since.map_or(t, |since| t.min(since));
        let passed = i128::from(t - self.booted_at);
        let shown = passed + passed * i128::from(self.clock_drift_ppm) / 1_000_000;
        Instant(self.clock_value_at_boot + shown as u64)
    }

    /// Converts the machine's clock value `at` to simulated time. The result is rounded up and is
    /// never earlier than `now`.
    pub fn sim_time_at_clock_value(&self, at: Instant, now: SimTime) -> SimTime {
        let shown = i128::from(at.0.saturating_sub(self.clock_value_at_boot));
        let passed = shown * 1_000_000 / (1_000_000 + i128::from(self.clock_drift_ppm)) + 1;
        (self.booted_at + passed as u64).max(now)
    }

    /// Changes the clock's drift from `t` on.
    pub fn set_clock_drift(&mut self, t: SimTime, ppm: i64) {
        if self.halted_since.is_none() {
            self.clock_value_at_boot = self.clock_at_sim_time(t).0;
            self.booted_at = t;
            self.clock_drift_ppm = ppm;
        }
    }

    /// Resumes a halted machine. Its clock continues from where it stopped.
    pub fn resume(&mut self, t: SimTime) {
        if let Some(halted) = self.halted_since {
            self.clock_value_at_boot = self.clock_at_sim_time(t).0;
            self.booted_at = t;
            self.halted_since = None;
            // The node's clock stopped during the pause. Until the node detects the pause, its
            // leases are therefore extended by the length of the pause.
            self.last_quorum_contact_at = self.last_quorum_contact_at.max(t);
            self.record_pause(halted, t);
        }
    }

    /// Returns the monotonic and wall clock values at the simulated time `t`.
    pub fn now(&self, t: SimTime) -> ClockReading {
        let wall_ms = (1_700_000_000_000 + t / 1_000_000).saturating_add_signed(self.wall_clock_offset_ms);
        ClockReading { monotonic: self.clock_at_sim_time(t), unix_time_ms: wall_ms }
    }

    /// Starts the process.
    pub fn start_process(&mut self, t: SimTime, seed: u64) {
        self.process_generation += 1;
        self.death_notice = None;
        // A new data path has no leases and no forwarding tables.
        self.data_path_leases.clear();
        self.flow_table = SimFlowTable::default();
        self.installed_log_index = 0;
        let earlier_promise = self.record_promise_duration(t);
        self.process_started_at = t;
        self.hooks = HookHistory::default();
        self.service_network_probe = None;
        let (core, lease_core) = self.build_raft_core(self.disk.clone(), t, seed, earlier_promise);
        lease_core.lock().update_local_status(|status| status.health = self.self_health());
        self.pause_detection = PauseDetectionState::default();
        self.process = Some(Process {
            instance_id: seed,
            raft_core: core,
            lease_core,
            flow_sync: None,
            pending_writes: VecDeque::new(),
            has_store_failed: false,
            prepared_snapshot: None,
            pending_last_good_state: None,
            newest_forwarding_tables_log_index: 0,
            applied_log_index: 0,
            last_logged_raft_role: (false, 0, Vec::new()),
        });
        self.wake_at = None;
        (self.paused_until, self.raft_stalled_until) = (0, 0);
        self.messages_while_frozen.clear();
    }

    /// Returns the health that the node's own checks report.
    pub fn self_health(&self) -> SelfHealth {
        let (links_up, gateway_reachable) = (self.is_eligible_to_own, self.gateway_reachable);
        SelfHealth { links_up, gateway_reachable, is_forwarding: true, ..SelfHealth::default() }
    }

    /// Records the promise duration of a process that starts at `t`, as the daemon does in its data
    /// directory. Returns the longest promise that an earlier process may have made.
    fn record_promise_duration(&mut self, t: SimTime) -> Duration {
        let (recorded, replacement) = self.recorded_promise;
        let has_passed = Duration::from_nanos(t - self.process_started_at) >= recorded;
        let (earlier, own) =
            (if has_passed { replacement } else { recorded }, self.timing.min_election_timeout);
        self.recorded_promise = (earlier.max(own), own);
        earlier
    }

    /// Returns the voter set that would remain on disk after a power failure at `t`.
    pub fn voters_on_disk(&self, t: SimTime) -> BTreeSet<RaftId> {
        let mut disk = self.disk.clone();
        disk.discard_unsynced_writes();
        let (mut core, _) = self.build_raft_core(disk, t, 1, Duration::ZERO);
        while core.poll_output().is_some() {}
        core.voters().collect()
    }

    fn build_raft_core(
        &self,
        mut disk: MemoryStore,
        t: SimTime,
        seed: u64,
        earlier_promise_duration: Duration,
    ) -> (RaftStateMachine, Arc<InterleavedLease>) {
        let config = Config {
            identity: self.identity.clone(),
            version: "sim".to_owned(),
            peers: self.peers.clone(),
            timing: self.timing,
            process_instance_id: seed,
            election_seed: seed ^ 0x5555,
            raft_id_random_part: seed ^ 0xaaaa,
            two_node_partition_policy: self.pair_policy,
            no_quorum_policy: self.no_quorum_policy,
            absence_timeout: self.absence_timeout,
            earlier_promise_duration,
            replication_format: if self.runs_earlier_release {
                FORMAT_WITHOUT_MIXED_TIMING
            } else {
                komainu_state::formats::NEWEST_REPLICATION_FORMAT
            },
        };
        let restored = disk.load().expect("memory can be read");
        let mut lease = None;
        let share = |new| -> SharedLease { lease.insert(Arc::new(InterleavedLease::new(new))).clone() };
        let core = RaftStateMachine::start(config, restored, disk.load_state_copies(), self.now(t), share);
        (core.expect("the store is in order"), lease.expect("the node has started"))
    }

    /// Returns the lease's epoch if the data path answers for the group at the simulated time `t`.
    pub fn valid_lease_epoch(&self, group: GroupId, t: SimTime) -> Option<u64> {
        let lease = self.data_path_leases.get(&group)?;
        if self.halted_since.is_some() {
            return None;
        }
        (lease.answer_arp_until > self.clock_at_sim_time(t)).then_some(lease.ownership_epoch)
    }
}
