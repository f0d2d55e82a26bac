//! Measures the readiness signals of one VIP group: backends, tracked checks, proxy, owner hook,
//! routes, network, gateways, default route and local delivery.

use std::sync::Arc;
use std::time::Duration;

use komainu_cluster::ClusterView;
use komainu_packet::reply_routes::ReplyRoutes;
use komainu_proto::domain::Announce;
use komainu_state::readiness::{ReadinessMeasurement, ReadinessSignal};
use komainu_state::{GroupState, ServiceState};

use super::backends::{BackendReachability, service_reachability};
use super::sources::ReadinessSources;
use crate::announcement::routing::monitor::{self, AnnouncementState, SESSION_DOWN_GRACE_PERIOD};
use crate::host_network::default_routes::{DefaultRouteHistory, count_services_without_default_route};
use crate::host_network::networks::LocalSubnets;

/// How long HAProxy may be down before the owner reports itself as not ready. This period starts
/// after the supervisor has already spent one second trying to restart HAProxy.
const PROXY_DOWN_GRACE_PERIOD: Duration = Duration::from_secs(1);
/// How long the routing daemon may fail to announce a VIP before the owner counts as not ready.
/// This covers at least two queries.
const ROUTE_EXPORT_GRACE_PERIOD: Duration = Duration::from_secs(4);
/// How long the owner may lack its default route. Restarting a network manager removes the route
/// for a moment.
const DEFAULT_ROUTE_GRACE_PERIOD: Duration = Duration::from_secs(3);
/// How long a new owner may retry a failing owner hook. This covers four attempts.
const OWNER_HOOK_FAILURE_GRACE_PERIOD: Duration = Duration::from_secs(10);

impl ReadinessSources {
    /// Measures every readiness signal that applies to `group`. `default_routes` lists IPv4 first.
    pub(super) fn measure_group_readiness_signals(
        &self,
        view: &ClusterView,
        group: &GroupState,
        subnets: &LocalSubnets,
        default_routes: [DefaultRouteHistory; 2],
    ) -> Vec<ReadinessMeasurement> {
        let services: Vec<&ServiceState> =
            view.state.services.iter().filter(|s| s.group == group.id).map(Arc::as_ref).collect();
        // A VIP group with local delivery serves programs on this machine. Assume one program per
        // tracked check, and at least one.
        let local_programs = match group.config.delivers_to_host_stack() {
            true => group.config.track.len().max(1) as u32,
            false => 0,
        };
        let mut measurements = vec![
            self.measure_backend_reachability(&services),
            self.tracked_checks.count_failing_checks(group),
        ];
        let reply_routes = self.lane().reply_routes();
        measurements.extend(measure_default_routes(view, group, &reply_routes, default_routes));
        measurements.extend(self.connectivity.judge().measure(group.id));
        measurements.extend(self.measure_proxy_readiness(view, &services));
        measurements.extend(self.measure_owner_hook_readiness(group, &services));
        if group.config.announce == Announce::Route {
            measurements.extend(
                [true, false]
                    .into_iter()
                    .filter_map(|ipv4| self.measure_route_announcement(view, group, &services, ipv4)),
            );
        } else if !self.owner_hook_progress.is_routed() {
            // The kernel can route the replies of local programs only if an interface has a subnet
            // that contains the VIP.
            let mut local_vips = group.config.vips.iter().chain(&group.config.inside_vips);
            let is_local_vip_outside =
                local_vips.any(|vip| !subnets.contains(*vip) && group.config.subnet_of(*vip).is_none());
            let outside =
                count_matching_services(&services, |s| subnets.is_vip_outside_subnets(s.config.vip))
                    + if is_local_vip_outside { local_programs } else { 0 };
            measurements.push(ReadinessMeasurement::with_failing_services(ReadinessSignal::Network, outside));
        }
        if local_programs > 0 && self.data_path.data_path().local_delivery_failure().is_some() {
            measurements.push(ReadinessMeasurement::with_failing_services(
                ReadinessSignal::LocalDelivery,
                local_programs,
            ));
        }
        measurements
    }

    fn measure_backend_reachability(&self, services: &[&ServiceState]) -> ReadinessMeasurement {
        let mut measured = ReadinessMeasurement::with_failing_services(ReadinessSignal::Backends, 0);
        for service in services {
            match service_reachability(service, |backend| self.health_checker.result_streak(backend)) {
                BackendReachability::Reachable => {}
                BackendReachability::Uncertain => measured.uncertain_services += 1,
                BackendReachability::Unreachable => measured.failing_services += 1,
            }
        }
        measured
    }

    fn measure_proxy_readiness(
        &self,
        view: &ClusterView,
        services: &[&ServiceState],
    ) -> Option<ReadinessMeasurement> {
        let proxied = count_matching_services(services, |s| s.config.mode.is_proxied());
        // All proxied services fail if the data path cannot deliver local traffic, because clients
        // reach the proxy through the TUN device.
        if proxied > 0 && self.data_path.data_path().local_traffic_error().is_some() {
            return Some(ReadinessMeasurement::with_failing_services(ReadinessSignal::Proxy, proxied));
        }
        let is_running = view.state.proxies.contains(&view.node.id);
        if proxied == 0 || is_running {
            return None;
        }
        Some(match self.proxy_supervisor.proxy_failure_warning() {
            Some(_) => ReadinessMeasurement {
                grace_period: PROXY_DOWN_GRACE_PERIOD,
                ..ReadinessMeasurement::with_failing_services(ReadinessSignal::Proxy, proxied)
            },
            // The proxy is still starting.
            None => ReadinessMeasurement::with_uncertain_services(ReadinessSignal::Proxy, proxied),
        })
    }

    /// Measures the readiness signal of the owner hook. Hook failures are ignored once the
    /// addresses have moved, because clients are still served.
    fn measure_owner_hook_readiness(
        &self,
        group: &GroupState,
        services: &[&ServiceState],
    ) -> Option<ReadinessMeasurement> {
        let progress = self
            .owner_hook_progress
            .move_progress()
            .into_iter()
            .find(|p| p.owned_group.group == group.id && !p.is_confirmed)?;
        let affected = count_matching_services(services, |_| true).max(1);
        Some(
            match progress.consecutive_hook_failures > 0
                && progress.owner_since.elapsed() >= OWNER_HOOK_FAILURE_GRACE_PERIOD
            {
                true => ReadinessMeasurement {
                    only_owner_can_detect_failure: true,
                    ..ReadinessMeasurement::with_failing_services(ReadinessSignal::OwnerHook, affected)
                },
                false => ReadinessMeasurement::with_uncertain_services(ReadinessSignal::OwnerHook, affected),
            },
        )
    }

    fn measure_route_announcement(
        &self,
        view: &ClusterView,
        group: &GroupState,
        services: &[&ServiceState],
        ipv4: bool,
    ) -> Option<ReadinessMeasurement> {
        group.config.vips.iter().find(|vip| vip.is_ipv4() == ipv4)?;
        let signal = if ipv4 { ReadinessSignal::RouteIpv4 } else { ReadinessSignal::RouteIpv6 };
        let affected = count_matching_services(services, |s| s.config.vip.is_ipv4() == ipv4).max(1);
        let failing = ReadinessMeasurement::with_failing_services(signal, affected);
        let rejected = self.data_path.vip_routes().and_then(|routes| routes.route_failure());
        let is_rejected =
            rejected.is_some_and(|r| r.group_name == group.config.name && r.address.is_ipv4() == ipv4);
        match self.routing_monitor.announcement_state(group, ipv4) {
            AnnouncementState::Unknown => {
                Some(ReadinessMeasurement::with_uncertain_services(signal, affected))
            }
            AnnouncementState::NoSession => {
                Some(ReadinessMeasurement { grace_period: SESSION_DOWN_GRACE_PERIOD, ..failing })
            }
            AnnouncementState::Working if !is_rejected => None,
            AnnouncementState::Working | AnnouncementState::NotExported => {
                monitor::should_have_vip_routes(view, group).then_some(ReadinessMeasurement {
                    grace_period: ROUTE_EXPORT_GRACE_PERIOD,
                    only_owner_can_detect_failure: true,
                    ..failing
                })
            }
        }
    }
}

fn measure_default_routes(
    view: &ClusterView,
    group: &GroupState,
    reply_routes: &ReplyRoutes,
    [ipv4, ipv6]: [DefaultRouteHistory; 2],
) -> Option<ReadinessMeasurement> {
    let affected = count_services_without_default_route(view, group, reply_routes, ipv4.state(), true)
        + count_services_without_default_route(view, group, reply_routes, ipv6.state(), false);
    (affected > 0).then(|| ReadinessMeasurement {
        grace_period: DEFAULT_ROUTE_GRACE_PERIOD,
        ..ReadinessMeasurement::with_failing_services(ReadinessSignal::DefaultRoute, affected)
    })
}

fn count_matching_services(services: &[&ServiceState], is_affected: impl Fn(&ServiceState) -> bool) -> u32 {
    services.iter().filter(|service| is_affected(service)).count() as u32
}
