//! Decides when the leader gives up the proxy of a balancer that has gone silent.
//!
//! The new owner's proxy takes new connections as soon as the group has moved. The old connections can only
//! continue through the silent balancer, and marking its proxy down resets them. The leader therefore waits,
//! because the machine may only have stalled.

use std::time::Duration;

use komainu_proto::domain::NodeId;
use komainu_proto::http::internal_proxy_address;
use komainu_state::{ServiceState, State};

use super::replica::Replica;
use crate::lease::LeaseStateMachine;

/// How long proxied connections wait for a silent balancer. This outlasts the pause of a virtual machine in a
/// backup. After a power loss, clients learn of it about as late as with keepalived.
const SILENT_PROXY_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns an unreachable balancer whose proxy must be marked down now.
pub(super) fn proxy_to_mark_down(replica: &Replica) -> Option<NodeId> {
    let lease_core = replica.lock_lease_state_machine();
    let state = &replica.applied_state;
    let others = state.proxies.iter().copied().filter(|node| *node != replica.raft_id.node());
    let mut unreachable = others.filter(|node| lease_core.peer(*node).is_none_or(|peer| !peer.alive));
    unreachable.find(|node| !is_worth_waiting_for(*node, state, &lease_core))
}

fn is_worth_waiting_for(node: NodeId, state: &State, lease_core: &LeaseStateMachine) -> bool {
    if lease_core.gossip().has_peer_process_exited(node)
        || state.listeners.iter().any(|listener| loses_new_clients_to(node, listener, state))
    {
        return false;
    }
    let is_awaited_as_owner = state.groups.iter().any(|group| group.owner == Some(node));
    is_awaited_as_owner || lease_core.silence_of(node) < SILENT_PROXY_TIMEOUT
}

/// Returns whether another balancer sends new clients of `listener` to the proxy of `node`. It does so in an
/// active/active group, and while its own proxy is down.
fn loses_new_clients_to(node: NodeId, listener: &ServiceState, state: &State) -> bool {
    let is_served_by_another = state
        .group(listener.group)
        .is_some_and(|group| group.config.all_active || group.owner.is_some_and(|owner| owner != node));
    let address = internal_proxy_address(node, listener.group, listener.config.vip.is_ipv4());
    is_served_by_another
        && listener
            .configured_backends()
            .any(|proxy| proxy.config.address == address && proxy.config.weight > 0)
}
