//! Connection synchronisation: the thread that exchanges tracked connections (flows) with the other
//! balancers, so that a standby can continue them after a failover.
//!
//! [`komainu_protocol::flowsync`] implements the protocol, and the data path supplies the flows.
//! This module adds the socket and the clock. It learns the services, groups and peers from the
//! replicated state, and the groups that this node owns from [`DataPathState::leases`].
//!
//! The thread has its own socket and no real-time priority, so a flood of connections cannot delay
//! heartbeats. It has the priority of the engine thread, which would otherwise keep accepting
//! connections on a busy machine while their copies wait for a CPU.

mod lost_reports;
mod shared;
mod thread;

use std::net::{SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use arc_swap::ArcSwap;
use komainu_cluster::ClusterView;
use komainu_proto::domain::NodeId;
use komainu_protocol::flowsync::{GroupOwnership, PeerStatus};
use komainu_state::encryption::{ClusterKey, MessageCipher};
use komainu_system::data_path_state::DataPathState;
use nix::sys::eventfd::{EfdFlags, EventFd};
use tokio::sync::watch;

use self::shared::{FlowSyncSharedState, FlowSyncWaitRequest};
pub use self::shared::{FlowSyncTotals, flow_sync_address};

/// How long the installer waits for the standbys to acknowledge flow updates. It waits because new
/// forwarding tables could hash these flows to other backends. The timeout allows a few round
/// trips, and limits the delay from a dead or slow standby.
const FLUSH_ACK_TIMEOUT: Duration = Duration::from_millis(50);
/// The timeout for importing deferred flows after new forwarding tables are installed. The import
/// can delay a lease by at most this long.
const FLOW_IMPORT_TIMEOUT: Duration = Duration::from_millis(20);
/// The capacity of the request queue. It is small because only the table installer sends requests.
const REQUEST_QUEUE_LEN: usize = 8;

/// A handle to the connection synchronisation thread.
#[derive(Debug)]
pub struct FlowSync {
    shared_state: Arc<FlowSyncSharedState>,
    request_tx: SyncSender<FlowSyncWaitRequest>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl FlowSync {
    /// Starts the thread. Returns `None` if the data path does not support flow sharing or the node
    /// has no cluster address.
    ///
    /// # Errors
    /// Fails if the socket cannot be bound or the thread cannot be started.
    pub fn start(
        id: NodeId,
        listen: SocketAddr,
        secret: &ClusterKey,
        lane: &Arc<DataPathState>,
        view: watch::Receiver<Arc<ClusterView>>,
    ) -> std::io::Result<Option<FlowSync>> {
        let Some(address) = flow_sync_address(listen).filter(|_| lane.data_path().flow_sync().is_some())
        else {
            return Ok(None);
        };
        let socket = UdpSocket::bind(address).map_err(|e| {
            std::io::Error::new(e.kind(), format!("{address} (UDP, connection synchronisation): {e}"))
        })?;
        socket.set_nonblocking(true)?;
        let sealer = MessageCipher::new(secret).map_err(std::io::Error::other)?;
        let wake = EventFd::from_flags(EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK)?;
        let shared = Arc::new(FlowSyncSharedState {
            wake_fd: wake,
            stop_requested: AtomicBool::new(false),
            peer_statuses: Mutex::default(),
            synced_standbys: Default::default(),
            peers_with_all_flows_received: Default::default(),
            synced_groups: ArcSwap::default(),
            totals: FlowSyncTotals::default(),
        });
        let (requests, requests_rx): (_, Receiver<FlowSyncWaitRequest>) = sync_channel(REQUEST_QUEUE_LEN);
        let worker = thread::FlowSyncWorker::new(
            id,
            socket,
            sealer,
            Arc::clone(lane),
            view,
            Arc::clone(&shared),
            requests_rx,
        );
        let thread =
            std::thread::Builder::new().name("komainu-flows".to_owned()).spawn(move || worker.run())?;
        Ok(Some(FlowSync { shared_state: shared, request_tx: requests, thread: Mutex::new(Some(thread)) }))
    }

    /// Returns the synchronisation status of each other balancer.
    pub fn peer_statuses(&self) -> Vec<PeerStatus> {
        self.shared_state.peer_statuses.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns the standbys that have a full copy of the flows in this node's VIP groups. Updates
    /// may still be in flight. Never blocks.
    pub fn synced_standbys(&self) -> Vec<NodeId> {
        load_node_ids(&self.shared_state.synced_standbys)
    }

    /// Returns the peers that have sent this node a full copy of their flows. Each copy covers the
    /// VIP groups that the peer forwards, and updates may still be in flight. Never blocks.
    pub fn peers_that_sent_all_flows(&self) -> Vec<NodeId> {
        load_node_ids(&self.shared_state.peers_with_all_flows_received)
    }

    /// Returns the groups whose flows this node has received in full, each with its epoch. Never
    /// blocks.
    pub fn synced_groups(&self) -> Vec<GroupOwnership> {
        self.shared_state.synced_groups.load().to_vec()
    }

    /// Returns the traffic and import counters.
    pub fn total_counters(&self) -> &FlowSyncTotals {
        &self.shared_state.totals
    }

    /// Blocks until every synchronised standby has acknowledged all flows reported so far, or for
    /// at most [`FLUSH_ACK_TIMEOUT`]. The table installer calls this before it changes the forwarding
    /// tables.
    pub fn flush(&self) {
        self.send_request(FlowSyncWaitRequest::Flush, FLUSH_ACK_TIMEOUT);
    }

    /// Waits for the import of deferred flows, for at most [`FLOW_IMPORT_TIMEOUT`]. These flows
    /// needed the forwarding tables of Raft log index `index`.
    pub fn wait_for_deferred_flow_imports(&self, index: u64) {
        self.send_request(|reply| FlowSyncWaitRequest::WaitForImports(index, reply), FLOW_IMPORT_TIMEOUT);
    }

    fn send_request(&self, request: impl FnOnce(SyncSender<()>) -> FlowSyncWaitRequest, limit: Duration) {
        let (reply, replies) = sync_channel(1);
        if self.request_tx.try_send(request(reply)).is_ok() {
            let _ = self.shared_state.wake_fd.write(1);
            let _ = replies.recv_timeout(limit);
        }
    }

    /// Stops the thread. Calling this again has no effect.
    pub fn stop(&self) {
        self.shared_state.stop_requested.store(true, Ordering::SeqCst);
        let _ = self.shared_state.wake_fd.write(1);
        let thread = self.thread.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(thread) = thread {
            // The join cannot fail, because a panic aborts the process.
            let _ = thread.join();
        }
    }
}

/// Reads node IDs from an array of atomics. Unused slots hold 0 and are skipped.
fn load_node_ids(ids: &[AtomicU64]) -> Vec<NodeId> {
    ids.iter().map(|id| id.load(Ordering::Relaxed)).filter(|id| *id != 0).map(NodeId).collect()
}

impl Drop for FlowSync {
    fn drop(&mut self) {
        self.stop();
    }
}
