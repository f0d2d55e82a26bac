//! Measures how well this node could serve each group, and reports it to the cluster layer.
//! [`komainu_state::readiness`] describes the model and compares the nodes.

mod backends;
pub(crate) mod owner_faults;
mod signals;
mod sources;
mod tracked;
mod warnings;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use komainu_cluster::node_names::node_name;
use komainu_cluster::{ClusterHandle, ClusterView};
use komainu_packet::lane::DefaultRouteState;
use komainu_packet::time::BootTime;
use komainu_proto::diagnostics::Warning;
use komainu_proto::domain::GroupId;
use komainu_state::GroupState;
use komainu_state::readiness::{
    GroupReadiness, GroupReadinessTracker, Readiness, ReadinessSignal, RouteWithdrawal, ServingRole,
};
use komainu_state::time::Instant;
use komainu_system::ticks::next_tick;

pub(crate) use self::backends::find_backends_to_avoid;
pub use self::sources::ReadinessSources;
pub use self::tracked::{TrackedCheckResult, TrackedChecks};
pub use self::warnings::{FailedTrials, add_backend_warnings};
use crate::host_network::default_routes::DefaultRouteHistory;
use crate::host_network::networks::{LocalSubnets, has_same_topology};

/// The interval between measurements of this node's readiness.
const MEASURE_INTERVAL: Duration = Duration::from_millis(100);
/// This node pauses after it measures its readiness. The pause lasts at least this factor times the
/// duration of the measurement. Even a very large configuration therefore uses at most a twentieth
/// of a CPU.
const PAUSE_TO_MEASUREMENT_TIME_RATIO: u32 = 19;
/// The longest pause between readiness measurements.
const MAX_MEASUREMENT_PAUSE: Duration = Duration::from_millis(400);

/// This node's recent readiness and route withdrawal state for one VIP group.
#[derive(Default)]
struct GroupReadinessState {
    readiness_tracker: GroupReadinessTracker,
    route_withdrawal: RouteWithdrawal,
    /// The readiness reports of the peers whose tracked checks are failing
    /// ([`find_peers_failing_checks`]).
    peers_failing_tracked_checks: Vec<GroupReadiness>,
    /// The log index of the latest switchover that made this node the owner.
    last_switchover: Option<u64>,
    /// The number of reconfigurations of the routing daemon at the previous measurement.
    routing_daemon_reconfiguration_count: u64,
}

/// Reports this node's readiness whenever it changes. Also withdraws an `all_active` group's routes
/// if other balancers serve the group better. Never returns, and is cancel-safe.
pub async fn run_readiness_reporter(sources: ReadinessSources, cluster: ClusterHandle) {
    let mut histories: BTreeMap<GroupId, GroupReadinessState> = BTreeMap::new();
    let mut reported: Option<Arc<Readiness>> = None;
    let mut default_routes = [DefaultRouteHistory::default(); 2];
    let mut snapshot = Arc::default();
    let mut subnets = LocalSubnets::default();
    loop {
        let (view, began) = (cluster.cluster_view_watch().borrow().clone(), BootTime::now());
        let previous = std::mem::replace(&mut snapshot, sources.lane().network_snapshot());
        if !has_same_topology(&previous, &snapshot) {
            subnets = LocalSubnets::of_data_path(sources.lane().as_ref());
        }
        sources.connectivity.update_layout(&view.state);
        sources.tracked_checks.update_from_state(&view.state);
        histories.retain(|id, _| view.state.group(*id).is_some());
        let is_owner = view.state.groups.iter().any(|group| group.owner == Some(view.node.id));
        for (history, ipv4) in default_routes.iter_mut().zip([true, false]) {
            let route = sources.data_path.data_path().default_route(ipv4);
            history.observe(route == DefaultRouteState::Present, is_owner);
        }
        let mut readiness = Readiness {
            config_revision: view.state.revision,
            unready_groups: BTreeMap::new(),
            has_ipv4_default_route: default_routes[0].is_expected_on_peers(),
            has_ipv6_default_route: default_routes[1].is_expected_on_peers(),
        };
        let mut warnings = Vec::new();
        for group in &view.state.groups {
            let history = histories.entry(group.id).or_default();
            let now = history.reassess_readiness(
                &sources,
                &view,
                group,
                &subnets,
                default_routes,
                Instant(began.0),
            );
            warnings.extend(history.failed_to_serve_warning(&view, group, Instant(began.0)));
            warnings.extend(history.backoff_warning(&view, group, Instant(began.0)));
            let before = reported.as_ref().and_then(|r| r.unready_groups.get(&group.id)).copied();
            log_readiness_change(group, &before.unwrap_or_default(), &now);
            if now != GroupReadiness::default() {
                readiness.unready_groups.insert(group.id, now);
            }
        }
        sources.failed_trials.set_warnings(warnings);
        let failing_backends = backends::find_locally_failing_backends(&view, &sources.health_checker);
        sources.proxy_supervisor.set_failing_backends(failing_backends);
        if reported.as_deref() != Some(&readiness) {
            if let Some(routes) = sources.data_path.vip_routes() {
                let withdrawn = readiness.unready_groups.iter().filter(|(_, group)| group.routes_withdrawn);
                routes.set_withdrawn_groups(withdrawn.map(|(id, _)| id.0).collect());
            }
            cluster.set_readiness(Arc::clone(reported.insert(Arc::new(readiness))));
        }
        let pause = BootTime::now().since(began) * PAUSE_TO_MEASUREMENT_TIME_RATIO;
        // End the pause early when a link or a tracked check changes, so that the VIP group can
        // move at once.
        let health_change = sources.tracked_checks.wait_for_health_change();
        tokio::select! {
            _ = health_change => {}
            () = sources.connectivity.link_change.notified() => {}
            () = next_tick(MEASURE_INTERVAL), if pause <= MEASURE_INTERVAL => {}
            () = tokio::time::sleep(pause.min(MAX_MEASUREMENT_PAUSE)), if pause > MEASURE_INTERVAL => {}
        }
    }
}

impl GroupReadinessState {
    fn reassess_readiness(
        &mut self,
        sources: &ReadinessSources,
        view: &ClusterView,
        group: &GroupState,
        subnets: &LocalSubnets,
        default_routes: [DefaultRouteHistory; 2],
        now: Instant,
    ) -> GroupReadiness {
        let me = view.node.id;
        let is_active = view.members.iter().any(|m| m.node.id == me && m.forwards_active_active_groups);
        let is_serving = match group.config.all_active {
            true => is_active && !self.route_withdrawal.is_withdrawn(),
            false => group.owner == Some(me),
        };
        let is_chosen = group.owner == Some(me) && group.wanted.is_some_and(|w| w.node == Some(me));
        let tenure = match (is_serving, is_chosen) {
            (false, _) => ServingRole::Standby,
            (true, false) => ServingRole::Serving,
            (true, true) => ServingRole::ServingAfterSwitchover,
        };
        // A switchover to this node resets its readiness backoff. A balancer with withdrawn routes
        // still counts as a standby when it becomes the owner. The reset must therefore be
        // explicit.
        let switchover = group.wanted.filter(|_| is_chosen).map(|w| w.index);
        if switchover.is_some() && switchover != self.last_switchover {
            self.last_switchover = switchover;
            if !is_serving {
                self.readiness_tracker.reset_backoff();
            }
        }
        let reconfigurations = sources.routing_monitor.reconfigurations();
        if std::mem::replace(&mut self.routing_daemon_reconfiguration_count, reconfigurations)
            != reconfigurations
        {
            self.readiness_tracker.end_backoff_for_retry(ReadinessSignal::RouteIpv4, now);
            self.readiness_tracker.end_backoff_for_retry(ReadinessSignal::RouteIpv6, now);
        }
        let peer_track_problems = find_peers_failing_checks(view, group.id);
        if peer_track_problems != self.peers_failing_tracked_checks {
            self.peers_failing_tracked_checks = peer_track_problems;
            sources.tracked_checks.rerun_group_checks_now(group);
        }
        let mut readiness = self.readiness_tracker.update_readiness(
            tenure,
            &sources.measure_group_readiness_signals(view, group, subnets, default_routes),
            now,
        );
        if let Some(unready) = fewest_unready_services_of_serving_nodes(view, group) {
            readiness = self.readiness_tracker.readiness_to_replace(unready).unwrap_or(readiness);
        }
        if group.config.all_active {
            let others = peer_balancer_readiness(view, group.id);
            readiness.routes_withdrawn =
                self.route_withdrawal.update_from_peer_readiness(&readiness, is_active, &others, now);
        }
        readiness
    }

    fn failed_to_serve_warning(
        &self,
        view: &ClusterView,
        group: &GroupState,
        now: Instant,
    ) -> Option<Warning> {
        let (signals, backoff) = self.readiness_tracker.failed_trial(now)?;
        Some(Warning::NodeFailedToServe {
            node: node_name(view, view.node.id),
            group: group.config.name.clone(),
            reason: signals.to_string(),
            seconds: backoff.as_secs(),
        })
    }

    fn backoff_warning(&self, view: &ClusterView, group: &GroupState, now: Instant) -> Option<Warning> {
        let (signals, remaining) = self.readiness_tracker.backoff(now)?;
        Some(Warning::NodeInBackoff {
            node: node_name(view, view.node.id),
            group: group.config.name.clone(),
            reason: signals.to_string(),
            seconds: remaining.as_secs() + 1,
        })
    }
}

/// Returns how many services the best of the nodes that serve a group may be unable to serve, or
/// `u32::MAX` if no node serves it. Returns `None` if one of these nodes has no current report.
fn fewest_unready_services_of_serving_nodes(view: &ClusterView, group: &GroupState) -> Option<u32> {
    view.forwarding_nodes(group)
        .into_iter()
        .try_fold(u32::MAX, |fewest, node| Some(fewest.min(view.readiness(node, group.id)?.unready_services)))
}

/// Returns the readiness of the other balancers that forward traffic for `all_active` groups. Omits
/// balancers that are about to stop forwarding or that report no readiness.
fn peer_balancer_readiness(view: &ClusterView, group: GroupId) -> Vec<Option<GroupReadiness>> {
    let others = view.members.iter().filter(|m| m.forwards_active_active_groups && m.node.id != view.node.id);
    let staying = others.filter(|m| !view.state.drained.contains(&m.node.id));
    let reports = staying.filter_map(|m| m.health.as_ref().filter(|h| h.is_eligible())?.readiness.as_deref());
    reports.map(|readiness| readiness.for_group(group, view.state.revision)).collect()
}

/// Returns the readiness reports of the peers that have a failing or uncertain tracked check for
/// this VIP group.
fn find_peers_failing_checks(view: &ClusterView, group: GroupId) -> Vec<GroupReadiness> {
    let others = view.members.iter().filter(|m| m.node.id != view.node.id);
    let reports = others.filter_map(|m| view.readiness(m.node.id, group));
    reports.filter(|readiness| readiness.unready_signals.contains(ReadinessSignal::Track)).collect()
}

fn log_readiness_change(group: &GroupState, before: &GroupReadiness, now: &GroupReadiness) {
    let group = group.config.name.as_str();
    if now.failing_signals != before.failing_signals {
        match now.failing_signals.is_empty() {
            true => tracing::info!(group, "this node is ready to serve the VIP group again"),
            false => {
                tracing::warn!(group, reason = %now.failing_signals, "this node is not ready to serve the VIP group")
            }
        }
    }
    if now.routes_withdrawn && !before.routes_withdrawn {
        tracing::info!(
            group,
            "this node stops announcing the group's VIPs while other balancers are in a better state to \
             serve them"
        );
    }
}

#[cfg(test)]
mod tests {
    use komainu_proto::diagnostics::testing::assert_raised_and_cleared;
    use komainu_state::readiness::ReadinessMeasurement;

    use super::*;
    use crate::testing::{group_toml, owner_view};

    /// Returns the warnings of a node that loses its group because of `failure`, and its warnings after
    /// it has served the group again.
    fn warnings_after_loss_and_recovery(failure: ReadinessMeasurement) -> [Vec<Warning>; 2] {
        let view = owner_view(&group_toml("192.0.2.100", ""));
        let mut state = GroupReadinessState::default();
        let mut update = |role, measured: &[ReadinessMeasurement], seconds: u64| {
            let (group, now) = (&view.state.groups[0], Instant(seconds * 1_000_000_000));
            state.readiness_tracker.update_readiness(role, measured, now);
            let failed = state.failed_to_serve_warning(&view, group, now);
            failed.into_iter().chain(state.backoff_warning(&view, group, now)).collect::<Vec<_>>()
        };
        update(ServingRole::Serving, &[failure], 100);
        let after_loss = update(ServingRole::Standby, &[], 101);
        update(ServingRole::Serving, &[], 200);
        [after_loss, update(ServingRole::Serving, &[], 210)]
    }

    #[test]
    fn lost_group_is_reported_until_the_node_serves_it_again() {
        let failure = ReadinessMeasurement::with_failing_services(ReadinessSignal::OwnerHook, 1);
        let [lost, recovered] = warnings_after_loss_and_recovery(failure);
        assert_raised_and_cleared("node_in_backoff", lost, recovered);
        let failure = ReadinessMeasurement { only_owner_can_detect_failure: true, ..failure };
        let [lost, recovered] = warnings_after_loss_and_recovery(failure);
        assert_raised_and_cleared("node_failed_to_serve", lost, recovered);
    }
}
