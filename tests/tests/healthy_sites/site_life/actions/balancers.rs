//! Reboots, stalls and power losses of a balancer, as in the manual's "Effects of each failure".

use std::thread::sleep;
use std::time::Duration;

use anyhow::Result;
use komainu_lab::cluster::CLUSTER_STATE_WAIT_TIMEOUT;
use komainu_tests::faults::{self, Fault};

use super::TIME_TO_NOTICE;
use crate::site_life::ledger::{Cause, Place};
use crate::site_life::site::{ELECTION_TIME, Site, balancer_name};

/// The longest pause of a virtual machine in a snapshot.
const STALL_TIME: Duration = Duration::from_secs(2);
/// The proxied clients of a balancer without power are reset within this time, after a failover with the default timing.
const RESET_TIME: Duration = Duration::from_secs(4);
/// The machine stays off for longer than that, because its kernel would otherwise reset the clients.
const DOWNTIME: Duration = Duration::from_secs(8);
/// A layer 4 connection of this age may not have reached the standby. The manual's 20 ms are one heartbeat.
const YOUNG_CONNECTION_AGE: Duration = Duration::from_millis(200);
/// The manual says that the standby needs this time to learn a sticky client's backend.
const YOUNG_STICKY_CLIENT_AGE: Duration = Duration::from_secs(1);

impl Site {
    pub(super) fn reboot(&mut self, balancer: usize) -> Result<()> {
        let name = balancer_name(balancer);
        self.drain_balancer(balancer)?;
        faults::reboot(&mut self.cluster, &name)?;
        self.wait_until_joined(&name)?;
        self.command(&["node", "enable", &name])?;
        sleep(YOUNG_STICKY_CLIENT_AGE);
        self.wait_until_both_balancers_are_ready()
    }

    pub(super) fn stall(&mut self, balancer: usize) -> Result<()> {
        let stun = Fault::Stun(vec![balancer_name(balancer)]);
        let period = self.injector.inject_for(&mut self.cluster, &stun, STALL_TIME)?;
        self.allow_loss_of_young_connections(self.time_of(period.start));
        // The clients repeat their packets, and the nodes agree on a leader again.
        sleep(STALL_TIME);
        self.wait_until_both_balancers_are_ready()
    }

    pub(super) fn cut_power(&mut self, hits_owner: bool) -> Result<()> {
        let owner = self.owner()?;
        let balancer = if hits_owner { owner } else { 1 - owner };
        let name = balancer_name(balancer);
        let power_loss = Fault::power_loss(&name);
        let began_at = self.injector.start(&mut self.cluster, &power_loss)?;
        let start = self.time_of(began_at);
        self.note(format!("{name} has lost power at {start:.1?}"));
        self.allow_loss_of_young_connections(start);
        self.allowances.allow(start..start + RESET_TIME + ELECTION_TIME, move |loss| {
            let may_use_the_proxy = loss.route.is_none_or(|route| route.proxy == Some(balancer));
            loss.client.service.mode.is_proxy() && may_use_the_proxy && matches!(loss.cause, Cause::Broken(_))
        });
        sleep(DOWNTIME);
        for client in self.ledger.holders(Place::Proxy(balancer)) {
            self.report("power loss", format!("{client} has not been reset after {DOWNTIME:?}"));
        }
        self.injector.end(&mut self.cluster, &power_loss)?;
        self.wait_until_joined(&name)?;
        self.wait_until_both_balancers_are_ready()
    }

    fn wait_until_joined(&self, name: &str) -> Result<()> {
        self.cluster.wait_for_status(name, "the node to join", CLUSTER_STATE_WAIT_TIMEOUT, |status| {
            status.cluster.leader.is_some() && status.cluster.members.iter().all(|member| member.alive)
        })?;
        Ok(())
    }

    fn allow_loss_of_young_connections(&mut self, failure: Duration) {
        self.allowances.allow_forgetting(failure - YOUNG_STICKY_CLIENT_AGE..failure + YOUNG_CONNECTION_AGE);
        let young = failure - YOUNG_CONNECTION_AGE..failure + YOUNG_CONNECTION_AGE / 10;
        self.allowances.allow(failure..failure + RESET_TIME + TIME_TO_NOTICE, move |loss| {
            !loss.client.service.mode.is_proxy() && young.contains(&loss.connected_at)
        });
    }
}
