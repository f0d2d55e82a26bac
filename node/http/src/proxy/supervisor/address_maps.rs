//! Keeps the address lists current in all HAProxy processes.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use komainu_state::State;

use super::{DesiredState, RunningProxy, SupervisorThread};
use crate::proxy::runtime_api;

/// The time that one tick spends on address lists. A large list takes several ticks, and backend changes and pings
/// get their turn in between.
const UPDATE_TIME_PER_TICK: Duration = Duration::from_millis(50);

impl RunningProxy {
    pub(super) fn has_address_maps_of(&self, desired: &DesiredState) -> bool {
        Arc::ptr_eq(&self.confirmed_address_maps, &desired.address_maps)
    }

    fn enforces_lists_of(&self, desired: &DesiredState) -> bool {
        self.has_address_maps_of(desired) && !self.address_maps.has_failed()
    }

    /// Continues the update of the address lists. After a rejection, it waits for the next desired state.
    fn update_address_maps(&mut self, desired: &DesiredState, until: Instant) -> io::Result<()> {
        let socket = &self.runtime_api_socket;
        let query = |command: &str| runtime_api::query(socket, command);
        let result: io::Result<bool> = self.address_maps.update(&desired.address_maps, until, query);
        if result.is_ok() {
            // A maintenance may have waited for its lists.
            runtime_api::ignore_rejection(self.update_maintenance(&desired.maintenance))?;
        }
        if matches!(result, Ok(false)) {
            // A command waits for this update, so the next tick begins at once.
            std::thread::current().unpark();
        }
        if *result.as_ref().unwrap_or(&false) || result.as_ref().is_err_and(is_lasting) {
            self.confirmed_address_maps = desired.address_maps.clone();
        }
        result.map(drop)
    }
}

/// Returns whether an error is not just a stall, which the pings deal with.
fn is_lasting(error: &io::Error) -> bool {
    error.kind() != io::ErrorKind::TimedOut
}

impl SupervisorThread {
    /// Reports that the lists of `state` are enforced, once every process that can serve a request has them.
    pub(super) fn report_address_maps(&self, state: &State) {
        let Some(desired) = &self.desired_state else { return };
        let is_serving =
            |old: &RunningProxy| !old.is_stopping && self.statistics.does_old_process_respond(old.pid());
        let mut outdated_old = self.old_proxies.iter().filter(|old| !old.enforces_lists_of(desired));
        if self.lifecycle.running().is_none_or(|running| running.enforces_lists_of(desired))
            && !outdated_old.any(is_serving)
        {
            self.statistics.set_address_lists_raft_index(state.index);
        }
    }

    /// Sends changed address lists to the running process, and then to one old process after the other.
    pub(super) fn update_address_maps(&mut self) {
        let Some(desired) = &self.desired_state else { return };
        let until: Instant = Instant::now() + UPDATE_TIME_PER_TICK;
        if let Some(running) = self.lifecycle.running_mut()
            && running.is_responsive()
            && !running.has_address_maps_of(desired)
            && let Err(error) = running.update_address_maps(desired, until)
            && is_lasting(&error)
        {
            tracing::warn!("failed to update an address list in the proxy, so it is being reloaded: {error}");
            running.config_model = None;
        }
        for old in &mut self.old_proxies {
            if old.is_stopping || old.has_address_maps_of(desired) || Instant::now() >= until {
                continue;
            }
            // This query fails at once if an earlier one has timed out.
            if self.statistics.query_replaced_process(old.pid(), "show version").is_ok()
                && let Err(error) = old.update_address_maps(desired, until)
                && is_lasting(&error)
            {
                tracing::warn!(
                    pid = old.pid(),
                    "failed to update an address list in an old proxy process, so it is being stopped: {error}"
                );
                old.stop();
            }
        }
    }
}
