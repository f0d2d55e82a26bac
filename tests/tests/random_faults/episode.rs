//! Runs one schedule on a cluster, and checks the owners, the state and the service from outside.

use std::collections::BTreeSet;
use std::fmt;
use std::fs::File;
use std::io::Write;
use std::sync::Mutex;
use std::thread::ScopedJoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, bail, ensure};
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, Cluster, ClusterConfigBuilder, wait_for};
use komainu_lab::standard::{self, BACKEND_HTTP_PORT, HTTP_PORT};
use komainu_lab::topology::{CLUSTER_SEGMENT, SERVICE_SEGMENT, StandardTopology};
use komainu_lab::traffic::http::send_requests;
use komainu_lab::vip_monitor::VipMonitor;
use komainu_tests::chaos::ClusterType;
use komainu_tests::chaos::administrator::Administrator;
use komainu_tests::faults::store::{
    corrupt_log, quarantined_stores, revert_to_snapshot, take_snapshot, truncate_log,
};
use komainu_tests::faults::{Injector, Nodes};
use komainu_tests::pki::CertificateAuthority;
use komainu_tests::{TestBed, TestCpuDemand, VIP_PROBE_INTERVAL, vip, with_tolerant_health_checks};
use time::OffsetDateTime;

use crate::ledger::Ledger;
use crate::owners::SplitBrainAllowance;
use crate::schedule::{Change, Schedule, Step, StoreFault};
use crate::store_guard::StoreGuard;

/// How long an administrator waits for an acknowledgement during the faults.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(4);
/// The timeout of one client request. A request that fails is repeated.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// The file in the lab's directory that records every step with its real time and its result.
const JOURNAL_FILE: &str = "journal";
/// The number of bytes that a truncated log loses.
const TRUNCATED_BYTES: usize = 20;

/// A cluster that runs one episode after another.
pub struct EpisodeRunner {
    bed: TestBed,
    cluster_type: ClusterType,
    authority: CertificateAuthority,
    ledger: Mutex<Ledger>,
    journal: File,
}

/// The results of an episode.
#[derive(Debug, Default)]
pub struct EpisodeSummary {
    faults: usize,
    store_fault: Option<StoreFault>,
    attempted_changes: usize,
    pub acknowledged_changes: usize,
    conflicts: usize,
    allowed_split_brain_ms: u64,
}

impl EpisodeRunner {
    /// Starts a cluster with one service.
    pub fn start(cluster_type: ClusterType) -> EpisodeRunner {
        let topology = StandardTopology {
            service_segment_backend_count: 2,
            has_witness: cluster_type == ClusterType::PairWithWitness,
            ..StandardTopology::default()
        };
        let mut bed = TestBed::new_stopped(TestCpuDemand::MostlyIdle, topology);
        // Each episode has its own monitor, because some episodes allow two owners.
        bed.stop_vip_monitor();
        // A power loss empties the ARP cache. A cut in one direction would then drop the ARP replies,
        // and so become a complete partition.
        for (node, peer) in [("lb1", "lb2"), ("lb2", "lb1")] {
            for segment in [CLUSTER_SEGMENT, SERVICE_SEGMENT] {
                let (address, mac) =
                    (bed.host(peer).ipv4_address(segment), bed.host(peer).interface_on_segment(segment).mac);
                bed.host(node).set_neighbour(segment, address, mac).unwrap();
            }
        }
        if let Some(policy) = cluster_type.pair_policy() {
            let gateway = format!("gateway = \"{}\"", bed.client().ipv4_address(SERVICE_SEGMENT));
            for node in ["lb1", "lb2"] {
                bed.cluster.append_to_config_table(node, "cluster", &format!("pair = \"{policy}\"")).unwrap();
                bed.cluster.append_to_config_table(node, "service", &gateway).unwrap();
            }
        }
        bed.form_cluster(|lab| {
            let web =
                standard::standard_service(lab, "web", vip(0), HTTP_PORT, "tcp", "nat", BACKEND_HTTP_PORT);
            let config = ClusterConfigBuilder::default().with_group(standard::web_group(lab));
            config.with_service(with_tolerant_health_checks(web))
        });
        let mut ledger = Ledger::default();
        ledger.record_acknowledgement(&Change::AddService("web".to_owned(), HTTP_PORT));
        let journal = File::create(bed.cluster.lab.dir().join(JOURNAL_FILE)).unwrap();
        let authority = CertificateAuthority::new("random faults");
        EpisodeRunner { bed, cluster_type, authority, ledger: Mutex::new(ledger), journal }
    }

    /// Runs the schedule, checks the healed cluster, and discards its conflicts.
    pub fn run(&mut self, schedule: &Schedule) -> Result<EpisodeSummary> {
        let monitor = VipMonitor::start(&self.bed.cluster.lab, &[vip(0)], VIP_PROBE_INTERVAL)?;
        if let Some((node, StoreFault::Reverted)) = schedule.store_fault() {
            take_snapshot(&self.bed.cluster, node)?;
        }
        for name in &schedule.initial_users {
            self.add_initial_user(name)?;
        }
        let origin = Instant::now();
        write_to_journal(&self.journal, origin, &format!("seed {}", schedule.seed));
        let mut allowance = SplitBrainAllowance::new(self.cluster_type);
        let mut summary = self.run_steps(schedule, origin, &mut allowance)?;

        let may_conflict = self.cluster_type == ClusterType::Pair || summary.store_fault.is_some();
        let recovery = self.check_recovery(may_conflict);
        let daemons = check_daemons(&self.bed.cluster, &Injector::default());
        let claims = monitor.stop();
        let results = [daemons, allowance.check(&claims, origin), recovery];
        let failures: Vec<_> =
            results.into_iter().filter_map(Result::err).map(|e| format!("{e:#}")).collect();
        ensure!(failures.is_empty(), "{}\n({summary})", failures.join("\n"));
        summary.allowed_split_brain_ms = claims.total_split_brain_ms();
        summary.conflicts = self.discard_conflicts_and_damaged_stores()?;
        Ok(summary)
    }

    /// Adds a user before the faults start. The pause for a snapshot can cause an election, so a
    /// failed command is repeated.
    fn add_initial_user(&self, name: &str) -> Result<()> {
        let admin = Administrator::new(&self.bed.cluster, "lb1");
        wait_for(&format!("the user {name} to be added"), CLUSTER_STATE_WAIT_TIMEOUT, || {
            match admin.add_user(name) {
                Err(e) if !admin.active_names().is_ok_and(|names| names.contains(name)) => {
                    Err(format!("{e:#}"))
                }
                _ => Ok(()),
            }
        })?;
        self.ledger.lock().unwrap().record_acknowledgement(&Change::AddUser(name.to_owned()));
        Ok(())
    }

    /// Runs each step at its time. Each change runs in its own thread, so that changes overlap with
    /// each other and with the faults.
    fn run_steps(
        &mut self,
        schedule: &Schedule,
        origin: Instant,
        allowance: &mut SplitBrainAllowance,
    ) -> Result<EpisodeSummary> {
        let EpisodeRunner { bed, authority, ledger, journal, .. } = self;
        let (cluster, authority, ledger, journal) = (&mut bed.cluster, &*authority, &*ledger, &*journal);
        let mut faults = Injector::default();
        let mut summary = EpisodeSummary::default();
        let mut store_guard = schedule.store_fault().map(|(node, _)| StoreGuard::new(node));
        std::thread::scope(|scope| {
            let mut commands: Vec<(&Change, ScopedJoinHandle<'_, bool>)> = Vec::new();
            // The number of commands that had started when the node with the store fault went down.
            let mut commands_before_shutdown = 0;
            for (at, step) in &schedule.steps {
                std::thread::sleep(at.saturating_sub(origin.elapsed()));
                write_to_journal(journal, origin, &format!("{step:?}"));
                match step {
                    Step::Start(fault, store_fault) => {
                        store_guard.iter_mut().for_each(|guard| guard.prepare_for(cluster, fault));
                        check_daemons(cluster, &faults)?;
                        faults.start(cluster, fault)?;
                        summary.faults += 1;
                        if store_fault.is_some() {
                            commands_before_shutdown = commands.len();
                        }
                    }
                    Step::End(fault, store_fault) => {
                        if let Some(store_fault) = store_fault
                            && let Some(guard) = store_guard.take()
                        {
                            let node = &fault.halted_hosts()[0];
                            cluster.wait_until_down(node)?;
                            // A command that is still running may yet report an acknowledgement.
                            let running = commands[..commands_before_shutdown].iter();
                            let running: Vec<_> =
                                running.filter(|(_, thread)| !thread.is_finished()).collect();
                            let mut required = ledger.lock().unwrap().clone();
                            running.iter().for_each(|(change, _)| required.record_acknowledgement(change));
                            if guard.has_current_store(cluster, &faults, &required) {
                                inject_store_fault(cluster, node, *store_fault, schedule.seed)?;
                                summary.store_fault = Some(*store_fault);
                            }
                            write_to_journal(
                                journal,
                                origin,
                                &format!("store fault: {:?}", summary.store_fault),
                            );
                        }
                        faults.end(cluster, fault)?;
                    }
                    Step::Administer(node, change) => {
                        let admin = Administrator::new(cluster, node).with_timeout(COMMAND_TIMEOUT);
                        ledger.lock().unwrap().record_attempt(change);
                        let thread = scope.spawn(move || {
                            let result = make_change(&admin, change, authority);
                            if result.is_ok() {
                                ledger.lock().unwrap().record_acknowledgement(change);
                            }
                            let text =
                                result.as_ref().map_or_else(|e| format!("{e:#}"), |()| "acknowledged".into());
                            write_to_journal(journal, origin, &format!("{change:?}: {}", text.trim()));
                            result.is_ok()
                        });
                        commands.push((change, thread));
                    }
                }
                allowance.update(&faults, summary.store_fault == Some(StoreFault::Reverted));
            }
            for (change, thread) in commands {
                let is_acknowledged =
                    thread.join().map_err(|_| anyhow!("the thread of {change:?} panicked"))?;
                summary.attempted_changes += 1;
                summary.acknowledged_changes += usize::from(is_acknowledged);
            }
            Ok(summary)
        })
    }

    /// Checks that the nodes form one cluster, that they have every acknowledged change, and that
    /// clients reach every active service. If `may_conflict` is set, an addition may be in a conflict
    /// instead of the active state.
    fn check_recovery(&self, may_conflict: bool) -> Result<()> {
        let cluster = &self.bed.cluster;
        let mut ledger = self.ledger.lock().unwrap();
        cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT)?;
        let active =
            wait_for("every node to have every acknowledged change", CLUSTER_STATE_WAIT_TIMEOUT, || {
                common_state(cluster, &ledger, may_conflict).map_err(|e| format!("{e:#}"))
            })?;
        ledger.retain_active(&active);
        for port in ledger.service_ports() {
            wait_for(&format!("a response from port {port} of the VIP"), CLUSTER_STATE_WAIT_TIMEOUT, || {
                let counts = send_requests(self.bed.client(), (vip(0), port).into(), 1, REQUEST_TIMEOUT);
                if counts.failed == 0 { Ok(()) } else { Err(format!("{:?}", counts.failures)) }
            })?;
        }
        Ok(())
    }

    /// Cleans up as an administrator would, and returns the number of conflicts.
    fn discard_conflicts_and_damaged_stores(&self) -> Result<usize> {
        let cluster = &self.bed.cluster;
        let admin = Administrator::new(cluster, "lb1");
        let conflicts = admin.conflicts()?;
        for conflict in &conflicts {
            cluster
                .cli_expect_success("lb1", &["conflict", &conflict.id.to_string(), "--discard", "--yes"])?;
        }
        for node in cluster.node_names() {
            cluster.wait_for_status(&node, "the conflicts to be gone", CLUSTER_STATE_WAIT_TIMEOUT, |s| {
                !s.has_warning("state_conflict")
            })?;
            quarantined_stores(cluster, &node)?.iter().try_for_each(std::fs::remove_dir_all)?;
        }
        Ok(conflicts.len())
    }
}

/// Fails if a daemon that should be running has exited.
fn check_daemons(cluster: &Cluster, faults: &Injector) -> Result<()> {
    for node in cluster.node_names().iter().filter(|node| !faults.is_halted(node)) {
        if let Some(status) = cluster.node_process(node).try_wait() {
            bail!("{node} exited unexpectedly: {status}");
        }
    }
    Ok(())
}

/// Applies a fault to the store of a node that is down.
fn inject_store_fault(cluster: &mut Cluster, node: &str, fault: StoreFault, seed: u64) -> Result<()> {
    match fault {
        StoreFault::Corrupted => corrupt_log(cluster, node, seed),
        StoreFault::Truncated => truncate_log(cluster, node, TRUNCATED_BYTES),
        StoreFault::Emptied => Ok(cluster.wipe_data_dir(node)?),
        StoreFault::Reverted => revert_to_snapshot(cluster, node),
    }
}

fn make_change(admin: &Administrator, change: &Change, authority: &CertificateAuthority) -> Result<()> {
    match change {
        Change::AddService(name, port) => admin.add_service(name, *port),
        Change::AddCertificate(name) => admin.add_certificate(name, authority),
        Change::AddUser(name) => admin.add_user(name),
        Change::RemoveUser(name) => admin.remove_user(name),
    }
}

/// Returns the active names, and fails unless all nodes have the same state with every change of
/// `ledger`.
fn common_state(cluster: &Cluster, ledger: &Ledger, may_conflict: bool) -> Result<BTreeSet<String>> {
    let mut states = Vec::new();
    for node in cluster.node_names() {
        let admin = Administrator::new(cluster, &node);
        let active = admin.active_names()?;
        let conflicts = if may_conflict { admin.conflicts()? } else { Vec::new() };
        let losses = ledger.losses(&active, &conflicts);
        ensure!(losses.is_empty(), "{node}: {}", losses.join(", "));
        states.push(active);
    }
    ensure!(states.iter().all(|state| *state == states[0]), "the nodes have different states: {states:?}");
    Ok(states.swap_remove(0))
}

/// Appends a line with the time in UTC, which the nodes' logs use, and the time since `origin`.
fn write_to_journal(mut journal: &File, origin: Instant, text: &str) {
    let line =
        format!("{} {:7.3} s  {text}\n", OffsetDateTime::now_utc().time(), origin.elapsed().as_secs_f64());
    journal.write_all(line.as_bytes()).unwrap();
}

impl fmt::Display for EpisodeSummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} faults, store fault {:?}, {} of {} changes acknowledged, {} conflicts, {} ms of allowed \
             split brain",
            self.faults,
            self.store_fault,
            self.acknowledged_changes,
            self.attempted_changes,
            self.conflicts,
            self.allowed_split_brain_ms
        )
    }
}
