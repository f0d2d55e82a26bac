//! Keeps the address lists current in all HAProxy processes.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::{DesiredState, RunningProxy, SupervisorThread};
use crate::proxy::runtime_api;

/// The time that one tick spends on address lists. A large list takes several ticks, and backend changes and pings
/// get their turn in between.
const UPDATE_TIME_PER_TICK: Duration = Duration::from_millis(50);

impl RunningProxy {
    pub(super) fn has_address_maps_of(&self, desired: &DesiredState) -> bool {
        Arc::ptr_eq(&self.confirmed_address_maps, &desired.address_maps)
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
