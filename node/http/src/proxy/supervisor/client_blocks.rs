//! Keeps the list of blocked clients current in all HAProxy processes.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::thread::Thread;

use komainu_cluster::ClusterView;
use komainu_state::{ClientBlock, State};
use tokio::sync::watch;

use super::{RunningProxy, SupervisorThread, are_all_pointers_equal};
use crate::proxy::blocked_clients::{BlockListInHaproxy, BlockedNetworks};
use crate::proxy::runtime_api::RuntimeApiSession;

/// The blocks of the replicated state, and the lists that the processes have.
#[derive(Default)]
pub(super) struct ClientBlocks {
    /// The blocks from which `wanted` was computed.
    blocks: Vec<Arc<ClientBlock>>,
    pub(super) wanted: BlockedNetworks,
    /// The list of each process that has one, by process ID.
    pub(super) lists: BTreeMap<u32, BlockListInHaproxy>,
}

impl ClientBlocks {
    pub(super) fn update_from_state(&mut self, state: &State) {
        if !are_all_pointers_equal(self.blocks.iter(), state.client_blocks.iter()) {
            self.blocks.clone_from(&state.client_blocks);
            self.wanted = Arc::new(self.blocks.iter().map(|block| block.network).collect());
        }
    }
}

/// Wakes the supervisor whenever the blocks change, so that a block does not wait for the next tick.
pub(super) async fn wake_on_change(mut views: watch::Receiver<Arc<ClusterView>>, supervisor: Thread) {
    let mut known = views.borrow_and_update().state.clone();
    while views.changed().await.is_ok() {
        let state = views.borrow_and_update().state.clone();
        if !are_all_pointers_equal(known.client_blocks.iter(), state.client_blocks.iter()) {
            supervisor.unpark();
        }
        known = state;
    }
}

impl SupervisorThread {
    /// Sends the changes of the blocks to all processes. A stalled process gets them when it responds again.
    pub(super) fn update_block_lists(&mut self) {
        self.update_block_list_of_running_process();
        let running = self.lifecycle.running().map(|running| running.process.child.id());
        let old: Vec<u32> = self.old_proxies.iter().map(RunningProxy::pid).collect();
        let ClientBlocks { wanted, lists, .. } = &mut self.client_blocks;
        lists.retain(|pid, _| running == Some(*pid) || old.contains(pid));
        for pid in old {
            let Some(list) = lists.get_mut(&pid).filter(|list| !list.is_current(wanted)) else { continue };
            // The next tick tries again. A process that stays unresponsive is killed.
            let _ = list.update(wanted, |command| self.statistics.query_replaced_process(pid, command));
        }
    }

    fn update_block_list_of_running_process(&mut self) {
        let Some(running) = self.lifecycle.running_mut().filter(|running| running.is_responsive()) else {
            return;
        };
        let ClientBlocks { wanted, lists, .. } = &mut self.client_blocks;
        let list = lists.get_mut(&running.process.child.id());
        let Some(list) = list.filter(|list| !list.is_current(wanted)) else { return };
        let result = RuntimeApiSession::open(&running.runtime_api_socket)
            .and_then(|mut session| list.update(wanted, |command| session.query(command)));
        // The ping deals with a process that stalls.
        if let Err(error) = result
            && error.kind() != io::ErrorKind::TimedOut
            && running.config_model.take().is_some()
        {
            tracing::warn!(
                "failed to update the blocked clients in the proxy, so it is being reloaded: {error}"
            );
        }
    }
}
