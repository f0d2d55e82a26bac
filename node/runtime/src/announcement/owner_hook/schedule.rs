//! Decides when the owner hook runs for each group. This state machine performs no I/O.
//!
//! | Event | Next run |
//! |---|---|
//! | The node acquires the lease. | Immediately |
//! | The hook fails. | After 1, 2, 4 … up to 30 s |
//! | The hook succeeds. | After 5, 10, 20 s and so on, up to `every` |
//! | The lease ends, or the epoch or the addresses change. | The current run is terminated, and the schedule is reset. |
//!
//! The hook runs again after a success because a cloud provider may execute the former owner's last
//! API call later than the new owner's, even if the former owner has died. Such late calls usually
//! take effect soon, so the first intervals are short.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use komainu_proto::domain::GroupId;
use tokio::time::Instant;

/// The delay before the owner hook is retried after its first failure. It doubles with each further
/// failure.
const FIRST_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);
/// The delay before the owner hook runs again after its first success. The hook keeps running
/// periodically, and the delay doubles after each further success.
const FIRST_HOOK_RERUN_DELAY: Duration = Duration::from_secs(5);

/// A group that this node owns, with the values that are passed to the hook.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OwnedGroup {
    /// The group's ID.
    pub group: GroupId,
    /// The epoch of this node's ownership.
    pub ownership_epoch: u64,
    /// The group's name.
    pub name: String,
    /// The group's VIPs.
    pub vips: Vec<IpAddr>,
    /// The group's SNAT addresses.
    pub snat_addresses: Vec<IpAddr>,
}

/// The progress of moving an owned group's addresses to this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AddressMoveProgress {
    /// The group whose addresses are moved.
    pub owned_group: OwnedGroup,
    /// Whether the hook has confirmed that the addresses are on this node.
    pub is_confirmed: bool,
    /// The number of consecutive failures of the owner hook.
    pub consecutive_hook_failures: u32,
    /// The error message of the latest failure.
    pub last_error: String,
    /// The time at which this node became the owner.
    pub owner_since: Instant,
    hook_success_count: u32,
    /// The time of the hook's next run, or `None` while the hook is running.
    next_run_at: Option<Instant>,
}

/// The schedule of the owner hook for all owned groups. See the [module documentation](self).
#[derive(Debug)]
pub struct OwnerHookSchedule {
    max_run_interval: Duration,
    groups: BTreeMap<GroupId, AddressMoveProgress>,
}

impl OwnerHookSchedule {
    /// Creates an empty schedule. `every` is the longest interval between runs after a success.
    pub fn new(every: Duration) -> Self {
        OwnerHookSchedule { max_run_interval: every, groups: BTreeMap::new() }
    }

    /// Sets the groups for which this node holds a lease.
    pub fn set_owned_groups(&mut self, owned: Vec<OwnedGroup>, now: Instant) {
        self.groups.retain(|_, progress| owned.contains(&progress.owned_group));
        for owned in owned {
            self.groups.entry(owned.group).or_insert_with(|| AddressMoveProgress {
                owned_group: owned,
                is_confirmed: false,
                consecutive_hook_failures: 0,
                last_error: String::new(),
                owner_since: now,
                hook_success_count: 0,
                next_run_at: Some(now),
            });
        }
    }

    /// Returns the groups whose hook must start now. They count as running until
    /// [`OwnerHookSchedule::record_result`] is called.
    pub fn start_due_runs(&mut self, now: Instant) -> Vec<OwnedGroup> {
        let due =
            self.groups.values_mut().filter(|progress| progress.next_run_at.is_some_and(|at| at <= now));
        let start = |progress: &mut AddressMoveProgress| {
            progress.next_run_at = None;
            progress.owned_group.clone()
        };
        due.map(start).collect()
    }

    /// Returns whether a running owner hook may continue. This node must still hold the lease, and
    /// the epoch and addresses must match `owned`.
    pub fn is_hook_run_still_valid(&self, owned: &OwnedGroup) -> bool {
        self.groups.get(&owned.group).is_some_and(|progress| progress.owned_group == *owned)
    }

    /// Records the result of a hook run and schedules the next one. The result of an obsolete run
    /// is ignored.
    pub fn record_result(&mut self, owned: &OwnedGroup, result: Result<(), String>, now: Instant) {
        let every = self.max_run_interval;
        let Some(progress) =
            self.groups.get_mut(&owned.group).filter(|progress| progress.owned_group == *owned)
        else {
            return;
        };
        let doubled = |first: Duration, times: u32| first.saturating_mul(1 << times.min(16));
        let wait = match result {
            Ok(()) => {
                (progress.is_confirmed, progress.consecutive_hook_failures) = (true, 0);
                progress.last_error.clear();
                progress.hook_success_count += 1;
                doubled(FIRST_HOOK_RERUN_DELAY, progress.hook_success_count - 1).min(every)
            }
            Err(reason) => {
                progress.consecutive_hook_failures += 1;
                progress.last_error = reason;
                doubled(FIRST_RETRY_DELAY, progress.consecutive_hook_failures - 1).min(MAX_RETRY_DELAY)
            }
        };
        progress.next_run_at = Some(now + wait);
    }

    /// Returns the time at which the hook's next run is due.
    pub fn next_run_at(&self) -> Option<Instant> {
        self.groups.values().filter_map(|progress| progress.next_run_at).min()
    }

    /// Returns the progress of the address moves for all owned groups.
    pub fn vip_move_progress_of_groups(&self) -> impl Iterator<Item = &AddressMoveProgress> {
        self.groups.values()
    }
}

#[cfg(test)]
mod tests;
