//! The heartbeat thread, which sends and receives heartbeats, renews leases and receives vote
//! datagrams.
//!
//! The thread blocks only on its socket, a wake-up and its next deadline. It never waits for the
//! disk, for a task, or for a lock that is held across either. Its work under the [`LeaseStateMachine`]
//! lock takes microseconds, and another thread that holds the lock inherits this thread's priority.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use komainu_proto::diagnostics::Warning;
use komainu_proto::domain::NodeId;
use komainu_protocol::gossip::{DecryptFailure, Heartbeat};
use komainu_protocol::lease::{DeathNotice, Output, PreparedDeathNotice, TenureChange};
use komainu_protocol::lease::{LeaseGuard, SharedLease};
use komainu_protocol::raft::RaftId;
use komainu_state::api::{LeaseUpdate, SharedDataPath};
use komainu_state::encryption::{MessageCipher, MessageKind, ReplayGuard};
use nix::poll::{PollFd, PollFlags, ppoll};
use nix::sys::time::TimeSpec;
use prost_raft::Message as _;
use raft::eraftpb::{Message, MessageType};

use super::clock;
use super::critical_threads::{AbortOnPanic, enable_realtime_scheduling};
use super::event::Event;
use super::event_queue::EventSender;
use super::settings::BackupRoute;
use super::stalls::{StallCounters, StallDetector};
use super::waker::Waker;
use crate::death_notice::{DeathNoticeDatagram, DeathNoticeMemory, RETRANSMIT_DELAYS_MS};
use crate::lock::lock_or_panic;
use crate::lock_out::{self, LockOutNotices};

/// Maximum size of a received datagram. A heartbeat has 1200 bytes and a vote far fewer.
const MAX_DATAGRAM_LEN: usize = 2048;
/// Maximum number of datagrams to read before checking deadlines again, so that a flood cannot
/// delay a heartbeat.
const MAX_DATAGRAMS_PER_BATCH: usize = 64;
/// The highest node ID to try when a heartbeat cannot be decrypted. Such a heartbeat may have been
/// meant for another node. This limit keeps the retries below a quarter of a millisecond.
const MAX_NODE_ID_TO_TRY_DECRYPTING: u64 = 64;

/// The placeholder source address for datagrams on the backup heartbeat path. They arrive over the
/// service network and have no cluster network address.
const BACKUP_PATH_PLACEHOLDER_ADDRESS: SocketAddr =
    SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::UNSPECIFIED), 0);

/// State of the heartbeat thread.
pub(super) struct HeartbeatThread {
    pub(super) local_node_id: NodeId,
    pub(super) socket: UdpSocket,
    pub(super) waker: Waker,
    pub(super) lease_core: SharedLease,
    pub(super) cipher: Arc<MessageCipher>,
    pub(super) data_path: Option<SharedDataPath>,
    /// The bounded queue to the Raft thread. Votes and Raft heartbeats that do not fit are dropped,
    /// which Raft tolerates.
    pub(super) raft_event_sender: EventSender,
    /// Signals the Raft thread that a decision is due, even when `events` is full.
    pub(super) raft_wakeup_flag: Arc<AtomicBool>,
    pub(super) stop_flag: Arc<AtomicBool>,
    pub(super) warnings: Arc<Mutex<Vec<Warning>>>,
    pub(super) stall_counters: Arc<StallCounters>,
    /// The time at which a tokio task last ran, in nanoseconds on the monotonic clock.
    pub(super) tokio_last_ran_at_ns: Arc<AtomicU64>,
    /// Lease duration.
    pub(super) lease_duration: Duration,
    /// The second heartbeat path of a two-node cluster, which runs over the service network.
    pub(super) backup_route: Option<Arc<BackupRoute>>,
    /// The shared memory and the cipher for this process's exit notification, which is prepared in
    /// advance. Most prepared notifications are never sent, so their nonce counters are useless for
    /// replay protection. They therefore need a separate cipher.
    pub(super) death_notice: Option<(Arc<DeathNoticeMemory>, MessageCipher)>,
}

/// The thread's state about received datagrams.
#[derive(Default)]
struct Reception {
    /// The guards for heartbeats and for Raft messages.
    replay_guards: [ReplayGuard; 2],
    lock_out_notices: LockOutNotices,
}

impl HeartbeatThread {
    /// Runs until `stop_flag` is set, then revokes all leases of the data path.
    pub(super) fn run(self) {
        let _guard = AbortOnPanic("beat");
        let mut notes = enable_realtime_scheduling();
        // A witness may run without privileges. If it is late, the balancers still have a quorum.
        notes.retain(|_| self.data_path.is_some());
        for note in &notes {
            tracing::warn!("{note}");
        }
        lock_or_panic(&self.warnings).extend(notes);
        let mut reception = Reception::default();
        let mut buffer = [0; MAX_DATAGRAM_LEN];
        let mut watch = StallDetector::new(&self.stall_counters, self.lease_duration);
        let mut deadline = clock::monotonic_now();
        let mut secret = self.cipher.current_secret();
        while !self.stop_flag.load(Ordering::Acquire) {
            if secret != self.cipher.current_secret() {
                secret = self.cipher.current_secret();
                let prepared = self.lease_core.lock().death_notice().cloned();
                prepared.inspect(|notice| self.store_death_notice(notice));
            }
            let (due, began) = (deadline, clock::monotonic_now());
            deadline = self.run_iteration(&mut reception, &mut buffer);
            let now = clock::monotonic_now();
            if let Some(time) = watch.record_loop_iteration(due, began, now) {
                let _ = self.raft_event_sender.try_send(Event::HeartbeatStalled(time));
            }
            let wait = deadline.duration_since(now);
            let second = self.backup_route.as_ref().map_or(self.waker.as_fd(), |route| route.path.fd());
            let mut fds = [
                PollFd::new(self.socket.as_fd(), PollFlags::POLLIN),
                PollFd::new(self.waker.as_fd(), PollFlags::POLLIN),
                PollFd::new(second, PollFlags::POLLIN),
            ];
            let watched = if self.backup_route.is_some() { 3 } else { 2 };
            // A signal or a spurious wake-up is harmless: the next iteration checks what is due.
            if ppoll(&mut fds[..watched], Some(TimeSpec::from_duration(wait)), None).is_ok()
                && fds[1].revents().is_none_or(|events| !events.is_empty())
            {
                self.waker.clear();
            }
        }
        // Send a final heartbeat to announce that this node is stepping down. Do so even if the
        // node had no groups or leadership to hand over.
        self.run_iteration(&mut reception, &mut buffer);
        self.revoke_leases();
        self.send_death_notice();
    }

    /// Handles received datagrams and expired timers. Returns the next deadline.
    fn run_iteration(&self, reception: &mut Reception, buffer: &mut [u8]) -> komainu_state::time::Instant {
        for _ in 0..MAX_DATAGRAMS_PER_BATCH {
            match self.socket.recv_from(buffer) {
                Ok((len, source)) => _ = self.handle_datagram(reception, source, &buffer[..len]),
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => break,
                // This is an ICMP error for an earlier datagram. It can be ignored, because missing
                // heartbeats also show that the peer is down.
                Err(_) => {}
            }
        }
        if let Some(path) = self.backup_route.as_ref().map(|route| &route.path) {
            for _ in 0..MAX_DATAGRAMS_PER_BATCH {
                let Some((len, station)) = path.receive(buffer) else { break };
                if self.handle_datagram(reception, BACKUP_PATH_PLACEHOLDER_ADDRESS, &buffer[..len]) {
                    path.record_peer_mac(station);
                }
            }
        }
        let mut lease_core = self.lease_core.lock();
        let now = clock::monotonic_now();
        if let Some(data_path) = &self.data_path {
            lease_core.handle_tables_installed(data_path.installed_tables_log_index(), now);
        }
        lease_core.update_local_status(|status| {
            status.async_tasks_ran_at =
                Some(komainu_state::time::Instant(self.tokio_last_ran_at_ns.load(Ordering::Relaxed)));
            if let Some(data_path) = &self.data_path {
                status.synced_standbys = data_path.synced_standbys();
                status.groups_with_synced_flows = data_path.groups_with_synced_flows();
                status.flow_sync_source_nodes = data_path.flow_sync_source_nodes();
                status.groups_awaiting_vip_move = data_path.groups_awaiting_vip_move();
            }
        });
        lease_core.handle_timeout(now);
        let pause = lease_core.take_pause_duration();
        let deadline = self.process_outputs(lease_core);
        if let Some(time) = pause {
            self.stall_counters.record_clock_pause(time);
            let _ = self.raft_event_sender.try_send(Event::MachinePaused(time));
        }
        deadline
    }

    /// Executes the lease state machine's queued outputs and releases the lock. The Raft thread
    /// needs the same lock, so it is woken only after the release. Returns the next deadline.
    fn process_outputs(&self, mut lease_core: LeaseGuard<'_>) -> komainu_state::time::Instant {
        let mut wake_raft_thread = false;
        while let Some(output) = lease_core.poll_output() {
            match output {
                Output::WakeRaftThread => wake_raft_thread = true,
                output => self.process_output(output),
            }
        }
        while let Some((group, change)) = lease_core.poll_tenure_change() {
            let tenure = match change {
                TenureChange::Began(number) => Some(number),
                TenureChange::Ended(_) => None,
            };
            if let Some(data_path) = &self.data_path {
                data_path.set_tenure(group, tenure);
            }
        }
        let deadline = lease_core.next_deadline();
        drop(lease_core);
        if wake_raft_thread {
            self.process_output(Output::WakeRaftThread);
        }
        deadline
    }

    /// Handles one datagram. Returns true if the datagram is authentic and addressed to this node.
    /// Duplicates also return true.
    fn handle_datagram(&self, reception: &mut Reception, source: SocketAddr, sealed: &[u8]) -> bool {
        let Ok(
            kind @ (MessageKind::Heartbeat
            | MessageKind::RaftDatagram
            | MessageKind::DeathNotice
            | MessageKind::LockOut),
        ) = self.cipher.peek_kind(sealed)
        else {
            return false;
        };
        let Ok(opened) = self.cipher.decrypt(kind, &receiver_aad(self.local_node_id), sealed) else {
            if kind == MessageKind::Heartbeat {
                self.diagnose_undecryptable(source, sealed);
                self.lock_out_sender(&mut reception.lock_out_notices, source, sealed);
            }
            return false;
        };
        if kind == MessageKind::LockOut {
            if let Some(instance_id) = lock_out::decode_notice(&opened.plaintext) {
                let mut lease_core = self.lease_core.lock();
                lease_core.handle_lock_out(instance_id, clock::monotonic_now());
                self.process_outputs(lease_core);
            }
            return true;
        }
        if kind == MessageKind::DeathNotice {
            // An exit notification needs no replay protection, because a process that has exited
            // never comes back.
            if let Some(notice) = DeathNotice::decode(&opened.plaintext)
                && self.lease_core.lock().handle_death_notice(notice, clock::monotonic_now())
            {
                let _ = self.raft_event_sender.try_send(Event::PeerDied(notice.from.node()));
            }
            return true;
        }
        let guard = &mut reception.replay_guards[usize::from(kind == MessageKind::RaftDatagram)];
        if guard.accept_unless_replayed(&opened).is_err() {
            return true;
        }
        if kind == MessageKind::Heartbeat {
            match Heartbeat::decode(&opened.plaintext) {
                // `LeaseStateMachine` counts the heartbeats that it rejects.
                Ok(beat) => {
                    let mut lease_core = self.lease_core.lock();
                    let _ = lease_core.handle_heartbeat(source, beat, clock::monotonic_now());
                    if lease_core.has_urgent_output() {
                        // Revoke the lease before reading more datagrams. Reading them all may take
                        // more than a millisecond, especially after this machine was paused.
                        self.process_outputs(lease_core);
                    }
                }
                Err(e) => tracing::debug!(%source, "failed to decode an authenticated heartbeat: {e}"),
            }
        } else if let Ok(message) = Message::decode(opened.plaintext.as_slice()) {
            let mut lease_core = self.lease_core.lock();
            if lease_core.gossip().is_duplicate_process(RaftId(message.from).node(), source) {
                return true;
            }
            if message.get_msg_type() == MessageType::MsgHeartbeat {
                // The leader's periodic Raft heartbeat wakes the Raft thread anyway. Run the Raft
                // thread's timers now to save a second wake-up.
                lease_core.record_raft_thread_wakeup();
                self.raft_wakeup_flag.store(true, Ordering::Release);
            }
            drop(lease_core);
            let _ = self.raft_event_sender.try_send(Event::RaftMessage(Box::new(message)));
        }
        true
    }

    /// Diagnoses why a known node's heartbeat cannot be decrypted. Without this, operators would
    /// only see an unreachable node.
    fn diagnose_undecryptable(&self, source: SocketAddr, sealed: &[u8]) {
        let Some(node) =
            self.lease_core.lock().gossip().peer_needing_decrypt_diagnosis(source, clock::monotonic_now())
        else {
            return;
        };
        let meant = (1..=MAX_NODE_ID_TO_TRY_DECRYPTING).find_map(|id| {
            self.cipher.decrypt(MessageKind::Heartbeat, &receiver_aad(NodeId(id)), sealed).ok()
        });
        let rejection = match meant.map(|opened| Heartbeat::decode(&opened.plaintext)) {
            None => DecryptFailure::KeyMismatch,
            Some(Ok(beat)) if beat.from.node() == self.local_node_id => DecryptFailure::OwnId,
            // The other node can decrypt this node's heartbeats, so it will report the problem
            // itself.
            Some(_) => return,
        };
        self.lease_core.lock().record_decrypt_failure(node, source, rejection, clock::monotonic_now());
    }

    /// Replies to a heartbeat with a retired secret. A witness does not, because it cannot serve instead.
    fn lock_out_sender(&self, notices: &mut LockOutNotices, source: SocketAddr, sealed: &[u8]) {
        if self.data_path.is_some()
            && let Some((node, notice)) =
                notices.reply_to(&self.cipher, self.local_node_id, sealed, clock::monotonic_now())
        {
            match self.backup_route.as_ref().filter(|_| source == BACKUP_PATH_PLACEHOLDER_ADDRESS) {
                Some(route) => route.send(node, &notice),
                None => _ = self.socket.send_to(&notice, source),
            }
        }
    }

    fn process_output(&self, output: Output) {
        match output {
            Output::SetLease { group, lease } => {
                if let Some(data_path) = &self.data_path {
                    data_path.set_lease(group, lease);
                }
            }
            Output::AnnounceVips { group } => {
                if let Some(data_path) = &self.data_path {
                    data_path.announce_vips(group);
                }
            }
            Output::SendHeartbeat { to, address, heartbeat: beat } => {
                let (bytes, _) = beat.encode();
                let sealed = self.cipher.encrypt(MessageKind::Heartbeat, &receiver_aad(to), &bytes);
                // Do not retry: a late heartbeat is useless.
                let _ = self.socket.send_to(&sealed, address);
                if let Some(route) = &self.backup_route {
                    route.send(to, &sealed);
                }
            }
            Output::DeathNotice(death_notice) => self.store_death_notice(&death_notice),
            Output::WakeRaftThread => {
                self.raft_wakeup_flag.store(true, Ordering::Release);
                let _ = self.raft_event_sender.try_send(Event::Wakeup);
            }
        }
    }

    fn store_death_notice(&self, death_notice: &PreparedDeathNotice) {
        let Some((memory, cipher)) = &self.death_notice else { return };
        let plain = death_notice.notice.encode();
        let datagram = |&(node, to): &(NodeId, SocketAddr)| DeathNoticeDatagram {
            to,
            ciphertext: cipher.encrypt(MessageKind::DeathNotice, &receiver_aad(node), &plain),
        };
        let datagrams: Vec<DeathNoticeDatagram> = death_notice.recipients.iter().map(datagram).collect();
        if !memory.publish(&datagrams) {
            tracing::error!(
                "the message that notifies the other nodes of a crash is too large and cannot be prepared. \
                 If this process crashes, failover will wait for the heartbeat timeout"
            );
        }
    }

    /// Revokes all leases, because a lease must not outlive the thread that renews it.
    fn revoke_leases(&self) {
        let Some(data_path) = &self.data_path else { return };
        let leases: Vec<_> = self.lease_core.lock().held().leases().collect();
        for (group, lease) in leases {
            data_path.set_lease(
                group,
                LeaseUpdate { ownership_epoch: lease.ownership_epoch, ..LeaseUpdate::default() },
            );
        }
    }

    /// Notifies the other nodes that this process is exiting, as the monitor process would after a
    /// crash. Otherwise they would wait for the heartbeat timeout. In a two-node cluster, the
    /// survivor's lease might then expire before the switch to standalone mode.
    ///
    /// The notice is true from this point on: the Raft thread has exited, the data path holds no
    /// lease (`revoke_leases`), and no more heartbeats are sent.
    fn send_death_notice(&self) {
        let Some(death_notice) = self.lease_core.lock().death_notice().cloned() else { return };
        let plain = death_notice.notice.encode();
        for pause in std::iter::once(0).chain(RETRANSMIT_DELAYS_MS) {
            std::thread::sleep(Duration::from_millis(pause));
            for &(node, to) in &death_notice.recipients {
                let sealed = self.cipher.encrypt(MessageKind::DeathNotice, &receiver_aad(node), &plain);
                // Ignore errors: the network may be back for the next attempt.
                let _ = self.socket.send_to(&sealed, to);
                if let Some(route) = &self.backup_route {
                    route.send(node, &sealed);
                }
            }
        }
    }
}

/// Returns the associated data that binds an encrypted datagram to its receiver.
pub(super) fn receiver_aad(to: NodeId) -> [u8; 8] {
    to.0.to_be_bytes()
}
