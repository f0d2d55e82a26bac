//! Reports whether this balancer is eligible to own VIP groups. The cluster layer sends the result in every
//! heartbeat, and the leader moves groups away from a node that is running but ineligible.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use komainu_networks::{CheckTrust, NodeObservation};
use komainu_proto::domain::Health;
use komainu_state::api::SelfHealth;
use komainu_system::lock;
use tokio::time::MissedTickBehavior;

use super::Balancer;
use crate::connectivity::{self, live_peers};
use crate::standalone::pair;

/// The interval between link checks. After a cable is pulled, the outage lasts for detection,
/// handover and announcement, so detection should take no longer than a lease. The check is cheap
/// because the data path keeps the link state in memory.
const LINK_CHECK_INTERVAL: Duration = Duration::from_millis(25);
/// The longest pause between link checks on a healthy node. A change notification ends the pause
/// early. The value must stay below 1.5 s, because the data path guarantees notifications
/// only for that long.
const MAX_LINK_CHECK_PAUSE: Duration = Duration::from_secs(1);
/// The interval at which the node decides again whether its failed health checks count. The decision also
/// depends on time and on the other nodes.
const CHECK_TRUST_INTERVAL: Duration = Duration::from_millis(200);

impl Balancer {
    /// Reports this node's eligibility to the cluster layer, and tells the health checker whether
    /// this node has lost its network connectivity. Never returns, and is cancel-safe.
    pub async fn watch_own_health(self: Arc<Self>) {
        let trust = Mutex::new(CheckTrust::default());
        let periodic_update = async {
            loop {
                komainu_system::ticks::next_tick(CHECK_TRUST_INTERVAL).await;
                let health = lock(&self.self_health).clone();
                self.update_check_trust(&trust, &health);
                let state = self.cluster_state();
                let arbiter =
                    pair::arbiter_address(&self.config, self.lane(), &state, &self.has_reached_peer);
                self.cluster.set_has_arbiter(arbiter.is_ok());
            }
        };
        tokio::join!(self.check_links(&trust), periodic_update);
    }

    /// The checks pause while nothing is wrong, until the data path or the judge signals a change.
    async fn check_links(&self, trust: &Mutex<CheckTrust>) {
        let mut ticks = tokio::time::interval(LINK_CHECK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let checked_at = ticks.tick().await;
            let signals_changes = self.connectivity.watch_data_path();
            let node = self.observe_node();
            let has_links = node.down_links.is_empty();
            let view = self.cluster.cluster_view_watch().borrow().clone();
            let health = self.connectivity.assess(node, &view);
            let has_gateway = self.connectivity.judge().node_gateway_health().is_none_or(|h| h == Health::Up);
            // The routing monitor warns a few seconds before it reports a failure.
            let is_healthy = has_links
                && has_gateway
                && health.is_eligible()
                && self.routing_monitor.warnings().is_empty();
            self.report_health(trust, health);
            if signals_changes && is_healthy {
                let _ =
                    tokio::time::timeout(MAX_LINK_CHECK_PAUSE, self.connectivity.wait_for_health_change())
                        .await;
                ticks.reset_after(time_until_next_link_check(checked_at.elapsed()));
            }
        }
    }

    fn observe_node(&self) -> NodeObservation {
        let links = self.lane().links();
        NodeObservation {
            down_links: (0..links.len()).filter(|position| !links[*position].up).collect(),
            forwarding_failure: self.lane().check_forwarding_health().err(),
            announce_failure: self.routing_monitor.announce_failure(),
        }
    }

    fn report_health(&self, trust: &Mutex<CheckTrust>, health: SelfHealth) {
        if *lock(&self.self_health) == health {
            return;
        }
        match health.is_eligible() {
            true => tracing::info!("this node is eligible to own VIP groups"),
            false => {
                tracing::warn!(reason = health.ineligible_reason, "this node is ineligible to own VIP groups")
            }
        }
        self.update_check_trust(trust, &health);
        *lock(&self.self_health) = health.clone();
        self.cluster.set_self_health(health);
    }

    fn update_check_trust(&self, trust: &Mutex<CheckTrust>, health: &SelfHealth) {
        let view = self.cluster.cluster_view_watch().borrow().clone();
        let peers = live_peers(&view);
        let judge = self.connectivity.judge();
        let disconnected = judge.disconnected_backends(view.node.id, &view.state, &peers);
        let counts_failures = lock(trust).counts_failures(&judge, health, &peers, connectivity::now());
        drop(judge);
        self.health_checker.set_disconnected_hosts(disconnected);
        self.health_checker.set_network_disconnected(!counts_failures);
    }
}

/// Returns the time until the next link check is due. Checks stay aligned to a fixed interval even
/// after a pause, which limits their rate when the kernel reports many link changes.
fn time_until_next_link_check(since_last_check: Duration) -> Duration {
    let elapsed_us = since_last_check.as_micros() % LINK_CHECK_INTERVAL.as_micros();
    LINK_CHECK_INTERVAL - Duration::from_micros(elapsed_us as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_checks_keep_their_schedule_after_a_pause() {
        for (since_ms, wait_ms) in [(0, 25), (10, 15), (999, 1), (1001, 24)] {
            let wait = time_until_next_link_check(Duration::from_millis(since_ms));
            assert_eq!(wait, Duration::from_millis(wait_ms));
        }
    }
}
