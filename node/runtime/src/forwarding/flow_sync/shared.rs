//! The state shared by the synchronisation thread and its handle, and the address used for
//! connection synchronisation.

use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::mpsc::SyncSender;

use arc_swap::ArcSwap;
use komainu_protocol::flowsync::{GroupOwnership, PeerStatus};
use komainu_state::MAX_MEMBERS;
use nix::sys::eventfd::EventFd;

/// Connection synchronisation uses the cluster address, with this offset added to the port.
pub const FLOW_SYNC_PORT_OFFSET: u16 = 1;

/// Connection synchronisation counters since the daemon started.
#[derive(Debug, Default)]
pub struct FlowSyncTotals {
    /// Datagrams sent.
    pub sent_datagrams: AtomicU64,
    /// Bytes sent, including the encryption overhead but not the UDP and IP headers.
    pub sent_bytes: AtomicU64,
    /// Datagrams received and accepted.
    pub received_datagrams: AtomicU64,
    /// Bytes in the accepted datagrams.
    pub received_bytes: AtomicU64,
    /// Datagrams rejected because they used a different key, were replayed or were malformed.
    pub rejected_datagrams: AtomicU64,
    /// Flow updates imported from other nodes.
    pub imported_flows: AtomicU64,
    /// Flow updates rejected because the service or backend is unknown here, or because this node
    /// has newer information.
    pub rejected_flows: AtomicU64,
    /// Flows that could not be imported because the flow table was full.
    pub table_full_drops: AtomicU64,
}

/// The state shared by the synchronisation thread and its handle.
#[derive(Debug)]
pub(super) struct FlowSyncSharedState {
    pub(super) wake_fd: EventFd,
    pub(super) stop_requested: AtomicBool,
    pub(super) peer_statuses: Mutex<Vec<PeerStatus>>,
    /// The IDs of the standbys that have received this node's flows. Unused slots hold 0. The slots
    /// are atomics, because the heartbeat thread reads them and must never wait for a lock.
    pub(super) synced_standbys: [AtomicU64; MAX_MEMBERS],
    /// The IDs of the peers that have sent all their flows to this node. Unused slots hold 0.
    pub(super) peers_with_all_flows_received: [AtomicU64; MAX_MEMBERS],
    /// The groups whose flows this node has received in full. The heartbeat thread reads this too.
    pub(super) synced_groups: ArcSwap<Vec<GroupOwnership>>,
    pub(super) totals: FlowSyncTotals,
}

/// A request from the thread that installs forwarding tables. That thread waits for the reply.
#[derive(Debug)]
pub(super) enum FlowSyncWaitRequest {
    /// Asks for a reply once every synchronised standby has acknowledged all updates so far.
    Flush(SyncSender<()>),
    /// Asks for a reply once the deferred flows have been imported. These flows needed the
    /// forwarding tables of this Raft log index.
    WaitForImports(u64, SyncSender<()>),
}

/// Returns the connection synchronisation address for a member's cluster address, or `None` if the
/// cluster port is 0 or 65535.
pub fn flow_sync_address(member: SocketAddr) -> Option<SocketAddr> {
    let port = member.port().checked_add(FLOW_SYNC_PORT_OFFSET).filter(|_| member.port() != 0)?;
    Some(SocketAddr::new(member.ip(), port))
}

impl FlowSyncSharedState {
    pub(super) fn wake_fd(&self) -> BorrowedFd<'_> {
        self.wake_fd.as_fd()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flow_sync_uses_the_port_after_the_cluster_port() {
        let address = |s: &str| s.parse::<SocketAddr>().unwrap();
        assert_eq!(flow_sync_address(address("192.0.2.1:7800")), Some(address("192.0.2.1:7801")));
        assert_eq!(flow_sync_address(address("[2001:db8::1]:7800")), Some(address("[2001:db8::1]:7801")));
        assert_eq!(flow_sync_address(address("192.0.2.1:65535")), None);
        assert_eq!(flow_sync_address(address("127.0.0.1:0")), None, "a single node has no cluster port");
    }
}
