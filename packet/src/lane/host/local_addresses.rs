//! Assigns the addresses with local delivery to the host while this node owns their groups.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::lane::fence::Fence;
use crate::netlink::{HostRoutes, NetworkSnapshot};
use crate::plan::Plan;

/// The host's VIPs and the fence that guards them. The thread that installs forwarding plans and
/// the thread that follows the leases both use it.
#[derive(Debug)]
pub(crate) struct LocalAddresses {
    state: Mutex<State>,
    /// Whether the proxy's replies to local clients reach the engine.
    reaches_proxy: AtomicBool,
    /// The reason why local delivery does not work.
    failure: Mutex<Option<String>>,
}

#[derive(Debug)]
struct State {
    fence: Fence,
    /// The local addresses of the newest forwarding plan, each with the ID of its group. The fence
    /// knows all of them.
    planned: BTreeMap<IpAddr, u32>,
    /// The addresses that the host may have.
    assigned: BTreeMap<IpAddr, u32>,
    /// Whether a forwarding plan has been installed. Until then, the fence of an earlier process
    /// stays in place.
    has_plan: bool,
    /// The reason why the newest plan's local addresses were left out.
    plan_failure: Option<String>,
}

impl LocalAddresses {
    pub(crate) fn new(fence: Fence) -> LocalAddresses {
        let state = State {
            fence,
            planned: BTreeMap::new(),
            assigned: BTreeMap::new(),
            has_plan: false,
            plan_failure: None,
        };
        LocalAddresses {
            state: Mutex::new(state),
            reaches_proxy: AtomicBool::new(false),
            failure: Mutex::default(),
        }
    }

    /// Puts the fence in place for `plan`, before the plan is installed. If that fails, local
    /// delivery is removed from the plan, so that its services still work.
    pub(crate) fn prepare(&self, plan: &mut Plan, snapshot: &NetworkSnapshot) {
        let mut state = lock(&self.state);
        let is_needed = plan.groups.iter().any(|group| group.local_delivery.is_some());
        let failure = state.fence.guard(plan, snapshot).err();
        if let Some(error) = &failure {
            tracing::debug!(%error, "failed to set up the eBPF programs for local traffic");
            plan.groups.iter_mut().for_each(|group| group.local_delivery = None);
        }
        state.plan_failure = failure.filter(|_| is_needed).map(|error| error.to_string());
        state.planned = plan.groups.iter().flat_map(|g| g.local_addresses().map(|a| (a, g.id))).collect();
        state.has_plan = true;
        self.reaches_proxy.store(state.fence.is_on_loopback(), Ordering::Relaxed);
        lock(&self.failure).clone_from(&state.plan_failure);
    }

    /// Assigns the addresses of the groups that `is_owned` selects, and removes all others. With
    /// `repair`, it also follows changes of the interfaces and restores what another program has
    /// removed.
    pub(crate) fn reconcile(
        &self,
        device: &mut HostRoutes,
        snapshot: &NetworkSnapshot,
        is_owned: impl Fn(u32) -> bool,
        repair: bool,
    ) {
        let mut state = lock(&self.state);
        let wanted: BTreeMap<IpAddr, u32> =
            state.planned.iter().filter(|(_, group)| is_owned(**group)).map(|(a, g)| (*a, *g)).collect();
        if !state.has_plan || (wanted == state.assigned && !repair) {
            return;
        }
        let mut result = state.set_assigned(device, &wanted);
        if repair {
            let State { fence, planned, assigned, .. } = &mut *state;
            fence.release_unused(|address| planned.contains_key(&address) || assigned.contains_key(&address));
            if let Err(error) = fence.follow_interfaces(snapshot, true) {
                // Never keep an address without its fence.
                result = state.set_assigned(device, &BTreeMap::new()).and(Err(error));
            }
        }
        let failure = result.err().filter(|_| !state.planned.is_empty()).map(|error| error.to_string());
        *lock(&self.failure) = state.plan_failure.clone().or(failure);
    }

    /// Removes all addresses, and then the fence.
    pub(crate) fn remove_all(&self, device: &mut HostRoutes) {
        let mut state = lock(&self.state);
        if state.set_assigned(device, &BTreeMap::new()).is_ok() {
            state.fence.remove();
        }
    }

    /// Returns whether local clients can use proxied services.
    pub(crate) fn reaches_proxy(&self) -> bool {
        self.reaches_proxy.load(Ordering::Relaxed)
    }

    /// Returns the reason why local delivery is configured but does not work.
    pub(crate) fn failure(&self) -> Option<String> {
        lock(&self.failure).clone()
    }
}

impl State {
    /// Makes `wanted` the host's VIPs. The fence treats a group as assigned from before its first
    /// address is added until after its last address is removed.
    fn set_assigned(&mut self, device: &mut HostRoutes, wanted: &BTreeMap<IpAddr, u32>) -> io::Result<()> {
        let mut result = Ok(());
        self.assigned.retain(|address, _| {
            if wanted.contains_key(address) {
                return true;
            }
            let Err(error) = device.remove_local_address(*address) else { return false };
            result = Err(io::Error::other(format!("failed to remove the address {address}: {error}")));
            true
        });
        if !wanted.is_empty() && !self.fence.is_complete() {
            return Err(io::Error::other("the tc filters that block VIP traffic on a standby node are not \
                 attached"));
        }
        let groups: BTreeSet<u32> = self.assigned.values().chain(wanted.values()).copied().collect();
        self.fence.set_assigned_groups(&groups)?;
        for (&address, &group) in wanted {
            self.assigned.insert(address, group);
            if let Err(error) = device.add_local_address(address) {
                result = Err(io::Error::other(format!("failed to add the address {address}: {error}")));
            }
        }
        result
    }
}

/// Ignores poisoning, because a panic aborts the process.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
