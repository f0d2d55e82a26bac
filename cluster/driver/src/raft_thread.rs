//! The Raft thread, which is the only thread that accesses [`RaftStateMachine`]. It never blocks on the
//! disk: [`super::writer`] performs the writes.

use std::collections::HashMap;
use std::net::UdpSocket;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use komainu_proto::diagnostics::Warning;
use komainu_protocol::consensus::{Output, PendingRequestId, RaftStateMachine, RaftTransport, RequestError};
use komainu_state::CommandOutcome;
use komainu_state::encryption::{FIRST_FORMAT_WITH_HASHED_NONCES, MessageCipher, MessageKind};
use komainu_state::time::Instant;
use prost_raft::Message as _;
use raft::eraftpb::{Message, MessageType};
use tokio::sync::{oneshot, watch};

use super::clock;
use super::critical_threads::{AbortOnPanic, raise_thread_priority};
use super::event::Event;
use super::event_queue::EventReceiver;
use super::heartbeat_thread::receiver_aad;
use super::last_good_writer::LastGoodStateWriter;
use super::observation_queue::HealthCheckResultQueue;
use super::settings::BackupRoute;
use super::streams::RaftStreams;
use super::view::ClusterView;
use super::view_builder::ClusterViewBuilder;
use super::waker::Waker;
use super::writer::StoreWriter;
use crate::lock::lock_or_panic;
use crate::store::StoreError;

/// Maximum number of queued events to handle before processing outputs. Batching lets events that
/// arrive together share a disk write.
const MAX_EVENTS_PER_BATCH: usize = 64;
/// Delay before retrying a lock that another thread holds.
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(1);
/// Interval at which health check results are batched.
const CHECK_RESULT_BATCH_INTERVAL: Duration = Duration::from_millis(10);
/// Maximum sleep of the Raft thread, so that the cluster status shows unreachable nodes promptly. It
/// does not apply to a quiet cluster, in which the heartbeat thread reports the first late heartbeat.
const MAX_SLEEP: Duration = Duration::from_millis(250);
/// A peer gets a new stream after a silence of this length, or of a lease if that is longer.
const MIN_SILENCE_FOR_RECONNECT: Duration = Duration::from_millis(600);
/// How long a graceful shutdown waits for other nodes to take over, apart from changes of voters.
pub(super) const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// How much longer a shutdown may wait while a cloud provider's API moves the VIPs to the new
/// owner. Most providers are faster.
const CLOUD_VIP_MOVE_TIMEOUT: Duration = Duration::from_secs(15);

/// State of the Raft thread.
pub(super) struct RaftThread {
    pub(super) raft_core: RaftStateMachine,
    pub(super) store_writer: StoreWriter,
    pub(super) last_good_state_writer: LastGoodStateWriter,
    /// Sequence number of the latest write submitted to the store thread.
    pub(super) last_write_seq: u64,
    pub(super) events: EventReceiver,
    pub(super) raft_wakeup_flag: Arc<AtomicBool>,
    /// Queued results of this node's health checks.
    pub(super) health_check_result_queue: Arc<HealthCheckResultQueue>,
    /// The time at which the queued health check results are processed next.
    pub(super) process_check_results_at: Instant,
    pub(super) heartbeat_thread_waker: Waker,
    pub(super) socket: UdpSocket,
    pub(super) cipher: Arc<MessageCipher>,
    pub(super) peer_raft_streams: RaftStreams,
    pub(super) cluster_view_sender: watch::Sender<Arc<ClusterView>>,
    pub(super) cluster_view_builder: ClusterViewBuilder,
    pub(super) warnings: Arc<Mutex<Vec<Warning>>>,
    /// Lease duration.
    pub(super) lease_duration: Duration,
    /// Warnings that have been logged and are still active.
    pub(super) logged_warnings: Vec<Warning>,
    /// The error that made the store reject all further writes, if any.
    pub(super) store_error: Option<String>,
    /// The error of the newest test write, if it has failed.
    pub(super) disk_test_error: Option<String>,
    pub(super) backup_route: Option<Arc<BackupRoute>>,
    /// How long a graceful shutdown may take.
    pub(super) stop_timeout: Duration,
    /// Signals whether the service network needs to be probed.
    pub(super) network_probe_needed: watch::Sender<bool>,
    /// Reply channels of the requests in progress.
    pub(super) reply_channels:
        HashMap<PendingRequestId, oneshot::Sender<Result<CommandOutcome, RequestError>>>,
    /// Replies to requests that force standalone mode. Each reply waits for a disk write.
    pub(super) force_standalone_replies: Vec<PendingForceStandaloneReply>,
}

/// The reply to a request that forces standalone mode. It is sent once the switch to standalone
/// mode is on disk.
pub(super) struct PendingForceStandaloneReply {
    write_seq: u64,
    outcome: CommandOutcome,
    reply_channel: oneshot::Sender<Result<CommandOutcome, RequestError>>,
}

impl RaftThread {
    /// Runs the event loop until a graceful shutdown completes.
    pub(super) fn run(mut self) {
        let _guard = AbortOnPanic("raft");
        raise_thread_priority();
        let mut stop_at = None;
        let mut stepping_down: Option<(Instant, Vec<oneshot::Sender<()>>)> = None;
        // Whether the heartbeat thread may have received new work since its last wake-up. Timers
        // and Raft heartbeats do not count as new work.
        let mut was_active = true;
        loop {
            self.reconnect_returned_peers();
            was_active |= self.process_outputs();
            let (has_output, has_suspended_grants, is_quiet) = {
                let lease_core = self.raft_core.lease_core();
                let lease_core = lease_core.lock();
                self.cipher.set_hashed_nonces(
                    lease_core.gossip().can_every_peer_read(FIRST_FORMAT_WITH_HASHED_NONCES),
                );
                (
                    lease_core.has_output(),
                    lease_core.leader_status().has_suspended_lease_grants(),
                    lease_core.gossip().is_quiet(),
                )
            };
            if was_active || has_output || has_suspended_grants {
                self.heartbeat_thread_waker.wake();
            }
            // Lease grants may be suspended for a leadership transfer, and a timer may resume them
            // without producing output. Wake the heartbeat thread anyway, so that it renews the
            // leases promptly.
            was_active = has_suspended_grants;
            self.publish_cluster_view();
            let must_end = self.raft_core.lease_core().lock().gossip().exit_reason();
            if let Some(why) = must_end {
                panic!("{why}");
            }
            komainu_protocol::raft::logger::flush_buffered_lines();
            if let Some(at) = stop_at
                && (self.raft_core.has_stepped_down() || self.shutdown_timed_out(at))
            {
                break;
            }
            if let Some((_, waiting)) = stepping_down
                .take_if(|(at, _)| self.raft_core.has_stepped_down() || self.shutdown_timed_out(*at))
            {
                // The caller may have stopped waiting.
                waiting.into_iter().for_each(|answer| _ = answer.send(()));
            }
            let mut deadline = self.raft_core.next_deadline();
            if self.health_check_result_queue.has_pending() {
                deadline = deadline.min(self.process_check_results_at);
            }
            let wait = deadline.duration_since(clock::monotonic_now());
            let wait = if is_quiet { wait } else { wait.min(MAX_SLEEP) };
            self.events.wait(wait);
            for _ in 0..MAX_EVENTS_PER_BATCH {
                let Some(event) = self.events.take_event() else { break };
                was_active |= !is_periodic_event(&event);
                let event = match event {
                    Event::StepDown(answer) => {
                        let until = || (clock::monotonic_now().saturating_add(self.stop_timeout), Vec::new());
                        stepping_down.get_or_insert_with(until).1.push(answer);
                        self.raft_core
                            .lease_core()
                            .lock()
                            .update_local_status(|status| status.stepping_down = true);
                        continue;
                    }
                    event => event,
                };
                if let Event::Stop = event {
                    stop_at.get_or_insert(clock::monotonic_now().saturating_add(self.stop_timeout));
                    self.raft_core
                        .lease_core()
                        .lock()
                        .update_local_status(|status| status.stepping_down = true);
                }
                self.handle_event(event);
            }
            let now = clock::read_clocks();
            self.process_health_check_results(now.monotonic);
            if self.raft_wakeup_flag.swap(false, Ordering::AcqRel)
                || now.monotonic >= self.raft_core.next_deadline()
                || stop_at.is_some()
                || stepping_down.is_some()
            {
                self.raft_core.handle_timeout(now);
            }
        }
        for (_, answer) in self.reply_channels.drain() {
            let _ = answer.send(Err(RequestError::OutcomeUnknown));
        }
        let RaftThread { store_writer: writer, last_good_state_writer, events, .. } = self;
        drop(events);
        writer.close();
        last_good_state_writer.close();
    }

    /// Returns whether a graceful shutdown should stop waiting for the handover. `at` is the
    /// deadline. The deadline is extended while VIPs are still moving to the new owner.
    fn shutdown_timed_out(&self, at: Instant) -> bool {
        let now = clock::monotonic_now();
        now >= at
            && !(now < at.saturating_add(CLOUD_VIP_MOVE_TIMEOUT)
                && self.raft_core.lease_core().lock().held().is_forwarding_until_vips_move(now))
    }

    fn handle_event(&mut self, event: Event) {
        let now = clock::read_clocks();
        match event {
            Event::RaftMessage(message) => self.raft_core.handle_message(*message, now),
            Event::Request(request, answer) => {
                let ticket = self.raft_core.submit_request(request, now);
                self.reply_channels.insert(ticket, answer);
            }
            Event::PeerUnreachable(node) => self.raft_core.handle_peer_unreachable(node, now),
            Event::SelfHealth(health) => {
                self.raft_core.lease_core().lock().update_local_status(|status| status.health = health)
            }
            Event::Readiness(readiness) => self
                .raft_core
                .lease_core()
                .lock()
                .update_local_status(|status| status.readiness = Some(readiness)),
            Event::ForceStandalone(who, answer) => {
                let result = self.raft_core.force_standalone(&who, now);
                self.process_outputs();
                match result {
                    Ok(outcome) => self.force_standalone_replies.push(PendingForceStandaloneReply {
                        write_seq: self.last_write_seq,
                        outcome,
                        reply_channel: answer,
                    }),
                    Err(failure) => _ = answer.send(Err(failure)),
                }
            }
            Event::CompactStore => self.raft_core.compact_store(now),
            Event::WriteCompleted(Ok(number)) => self.raft_core.handle_writes_persisted(number, now),
            Event::DiskTested(result) => {
                self.raft_core.handle_disk_test_result(result.is_ok(), now);
                let error = result.err().map(|error| error.to_string());
                if let Some(error) = error.as_ref().filter(|_| self.disk_test_error.is_none()) {
                    tracing::error!("{error}");
                }
                self.disk_test_error = error;
            }
            Event::WriteCompleted(Err(e)) => self.handle_store_failure(&e),
            Event::ProbeCompleted(probe) => self.raft_core.handle_network_probe_result(probe, now),
            Event::PeerDied(node) => {
                tracing::warn!(
                    node = node.0,
                    "the komainu process of another node has exited; treating that node as down without waiting for the heartbeat timeout"
                );
            }
            Event::HeartbeatStalled(time) => {
                let (held_up_ms, lease_ms) = (time.as_millis(), self.lease_duration.as_millis());
                tracing::warn!(
                    held_up_ms,
                    lease_ms,
                    "this machine stalled and sent its heartbeats late; a stall longer than lease_ms can make its VIPs fail over"
                );
            }
            Event::MachinePaused(time) => {
                let paused_ms = time.as_millis();
                tracing::warn!(
                    paused_ms,
                    "this machine was paused and its clock stopped, as when a virtual machine is suspended, \
                     migrated or restored. This node gave up its VIP leases as soon as it detected the pause \
                     from the other nodes' clocks"
                );
            }
            Event::HealthResultsQueued | Event::Wakeup | Event::StepDown(_) | Event::Stop => {}
        }
    }

    /// Passes queued health check results to the lease core.
    fn process_health_check_results(&mut self, now: Instant) {
        if now < self.process_check_results_at || !self.health_check_result_queue.has_pending() {
            return;
        }
        let Some(observations) = self.health_check_result_queue.take() else {
            self.process_check_results_at = now.saturating_add(LOCK_RETRY_DELAY);
            return;
        };
        self.process_check_results_at = now.saturating_add(CHECK_RESULT_BATCH_INTERVAL);
        let lease_core = self.raft_core.lease_core();
        let mut lease_core = lease_core.lock();
        observations.into_values().for_each(|observation| lease_core.handle_check_result(observation));
    }

    fn reconnect_returned_peers(&mut self) {
        let now = clock::read_clocks();
        let limit = self.lease_duration.max(MIN_SILENCE_FOR_RECONNECT);
        let lease_core = self.raft_core.lease_core();
        let returned = self.peer_raft_streams.reconnect_returned_peers(|node| {
            let heard_at = lease_core.lock().gossip().last_heartbeat_at(node);
            heard_at.is_some_and(|at| now.monotonic.duration_since(at) >= limit)
        });
        for node in returned {
            self.raft_core.handle_peer_unreachable(node, now);
        }
    }

    /// Executes the queued outputs. Returns whether any of them was not a Raft heartbeat.
    fn process_outputs(&mut self) -> bool {
        let mut was_active = false;
        while let Some(output) = self.raft_core.poll_output() {
            was_active |= !matches!(&output, Output::Send { message, .. } if is_raft_heartbeat(message));
            match output {
                Output::Send { to, address, datagram_address, transport: via, message } => {
                    if matches!(via, RaftTransport::Datagram | RaftTransport::DatagramAndStream) {
                        let sealed = self.cipher.encrypt(
                            MessageKind::RaftDatagram,
                            &receiver_aad(to),
                            &message.encode_to_vec(),
                        );
                        // Send errors count as packet loss: Raft retransmits the message if it is
                        // still needed.
                        let _ = self.socket.send_to(&sealed, datagram_address);
                        if let Some(route) = &self.backup_route {
                            route.send(to, &sealed);
                        }
                    }
                    if matches!(via, RaftTransport::Stream | RaftTransport::DatagramAndStream)
                        && !self.peer_raft_streams.send(to, address, message)
                    {
                        self.raft_core.handle_peer_unreachable(to, clock::read_clocks());
                    }
                }
                Output::Persist(write) => {
                    self.last_write_seq = write.seq;
                    self.store_writer.write(write);
                }
                Output::PrepareSnapshot(snapshot) => self.store_writer.prepare_snapshot(snapshot),
                Output::RequestDone { ticket, result } => {
                    if let Some(answer) = self.reply_channels.remove(&ticket) {
                        let result = match (self.write_error(), result) {
                            (Some(why), Err(RequestError::Busy)) => Err(RequestError::StoreFailed(why)),
                            (_, result) => result,
                        };
                        // The caller may have stopped waiting.
                        let _ = answer.send(result);
                    }
                }
                Output::StateChanged => {
                    self.peer_raft_streams.set_peers(&self.raft_core.other_members());
                    if let Some(route) = &self.backup_route {
                        route.set_peer(self.raft_core.backup_path_peer());
                    }
                }
                Output::TestDisk => self.store_writer.test_disk(),
                Output::ProbeServiceNetwork { enabled: on } => _ = self.network_probe_needed.send_replace(on),
                Output::SaveLastGoodState(copy) => self.last_good_state_writer.save(copy),
            }
        }
        for forced in
            self.force_standalone_replies.extract_if(.., |f| self.raft_core.is_write_complete(f.write_seq))
        {
            let _ = forced.reply_channel.send(Ok(forced.outcome));
        }
        was_active
    }

    /// Returns why this node cannot store a change, if it cannot.
    fn write_error(&self) -> Option<String> {
        let name = &self.cluster_view_builder.local_node.name;
        self.store_error.clone().or_else(|| {
            let why = self.disk_test_error.as_deref().unwrap_or("the disk does not complete writes");
            self.raft_core.bypasses_disk().then(|| format!("node {name}: {why}"))
        })
    }

    /// Handles a failed disk write. The write is never reported as persisted.
    fn handle_store_failure(&mut self, error: &StoreError) {
        self.raft_core.handle_store_failed(clock::read_clocks());
        let mut notes = lock_or_panic(&self.warnings);
        if matches!(error, StoreError::EarlierWriteFailed(_)) {
            return;
        }
        self.store_error = Some(format!("node {}: {error}", self.cluster_view_builder.local_node.name));
        let note = Warning::StoreFailed { reason: error.to_string() };
        tracing::error!("{note}");
        notes.push(note);
    }

    /// Publishes the cluster status if it has changed. Fields that only measure elapsed or
    /// remaining time do not count as changes.
    fn publish_cluster_view(&mut self) {
        let view = self.cluster_view_builder.build(&self.raft_core);
        self.log_new_warnings();
        self.cluster_view_sender.send_if_modified(|old| {
            if view.equals_ignoring_time(old) {
                return false;
            }
            *old = Arc::new(view);
            true
        });
    }
}

impl RaftThread {
    /// Logs the warnings that are new since the last call.
    fn log_new_warnings(&mut self) {
        let notices = self.raft_core.lease_core().lock().warnings();
        for notice in notices.iter().filter(|n| !self.logged_warnings.contains(n)) {
            tracing::warn!("{notice}");
        }
        self.logged_warnings = notices;
    }
}

/// Returns whether an idle cluster produces this event regularly.
fn is_periodic_event(event: &Event) -> bool {
    match event {
        Event::Wakeup | Event::HealthResultsQueued | Event::DiskTested(Ok(())) => true,
        Event::RaftMessage(message) => is_raft_heartbeat(message),
        _ => false,
    }
}

fn is_raft_heartbeat(message: &Message) -> bool {
    matches!(message.get_msg_type(), MessageType::MsgHeartbeat | MessageType::MsgHeartbeatResponse)
}
