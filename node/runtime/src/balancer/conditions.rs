//! The one list of a balancer's conditions. Status, alerts, metrics and the outage history all
//! filter this list, so a new warning is added only here.

use komainu_cluster::{ClusterView, MemberView};
use komainu_packet::lane::kernel::abi;
use komainu_packet::lane::{DataPathKind, DefaultRouteState};
use komainu_packet::time::BootTime;
use komainu_packet::vip_routes::VipRoutes;
use komainu_proto::diagnostics::Warning;
use komainu_protocol::flowsync::PeerStatus;
use komainu_system::host;

use super::Balancer;
use crate::forwarding::planner;
use crate::host_network::local_clients::local_client_warning;
use crate::host_network::reply_routes::{missing_route_warning, reply_route_warnings};
use crate::host_network::{neighbours, networks, unlisted_networks};
use crate::readiness;
use crate::readiness::owner_faults::owner_fault_warnings;
use crate::standalone::pair;

impl Balancer {
    /// Returns the warnings about what the end-to-end probes and real clients get.
    pub fn client_warnings(&self, view: &ClusterView) -> Vec<Warning> {
        let mut warnings = self.exclusions.warnings(view);
        let is_same =
            |a: &Warning, b: &Warning| a.code() == b.code() && a.to_wire().subject == b.to_wire().subject;
        let mut error_rates = self.outcomes.warnings(&view.state);
        error_rates.retain(|new| !warnings.iter().any(|known| is_same(known, new)));
        warnings.extend(self.vip_probes.warnings(view));
        warnings.extend(error_rates);
        warnings
    }

    /// Returns the current warnings of all components. It is called every second, and it may block
    /// on the disk.
    pub fn conditions(&self, view: &ClusterView) -> Vec<Warning> {
        let (state, lane, proxy) = (&*view.state, self.lane(), &self.proxy_supervisor);
        let mut warnings = self.table_install_status().warnings();
        let own: Vec<_> = lane.links().into_iter().map(|link| link.addresses).collect();
        warnings.extend(planner::non_adjacent_dsr_backends(state, &own.concat()));
        warnings.extend(self.tracked_checks.warnings(view));
        warnings.extend(self.client_warnings(view));
        readiness::add_backend_warnings(&mut warnings, view, &self.health_checker);
        warnings.extend(self.failed_trials.warnings());
        warnings.extend(self.backend_resolver.warnings());
        warnings.extend(planner::inside_vips_outside_subnets(state, &own));
        let addresses = host::local_addresses();
        warnings.extend(host::address_conflicts(state, &addresses));
        warnings.extend(host::local_backend_warnings(state, &addresses));
        warnings.extend(host::rp_filter_warning(state, self.service_interface()));
        warnings.extend(proxy.proxy_failure_warning());
        warnings.extend(self.data_path.proxy_network_warning());
        warnings.extend(proxy.crash_warning());
        warnings.extend(proxy.configuration_warnings());
        let backends: usize = state.services_for_data_path().map(|s| s.configured_backends().count()).sum();
        if lane.kind() != DataPathKind::AfPacket && backends > abi::BACKENDS as usize {
            warnings
                .push(Warning::TooManyBackends { backends: backends as u64, capacity: abi::BACKENDS.into() });
        }
        if lane.lacks_proxy_redirect()
            && let Some(proxied) = state.services.iter().find(|s| s.config.mode.is_proxied())
        {
            warnings.push(Warning::ProxyOnXdp { service: proxied.config.name.clone() });
        }
        warnings.extend(self.capacity.warnings());
        warnings.extend(local_delivery_warnings(view, lane.local_delivery_failure()));
        for found in lane.preceding_programs() {
            warnings.push(Warning::OtherProgramRunsFirst {
                interface: found.interface,
                programs: found.programs,
            });
        }
        warnings.extend(lane.local_traffic_error().map(|reason| Warning::HostPortUnavailable { reason }));
        if let Some(rejected) = lane.rejected_local_client() {
            warnings.extend(local_client_warning(view, rejected.service, BootTime::now().since(rejected.at)));
        }
        if let Some(found) = lane.double_forwarding() {
            warnings.push(Warning::PacketsForwardedTwice { sysctl: found.sysctl, reason: found.reason });
        }
        if let Some(failure) = self.data_path.vip_routes().and_then(VipRoutes::route_failure) {
            warnings.push(Warning::RouteNotInstalled {
                address: failure.address.to_string(),
                group: failure.group_name,
                table: failure.table_id.into(),
                reason: failure.reason,
            });
        }
        warnings.extend(self.routing_monitor.warnings());
        warnings.extend(self.routing_monitor.outage_warnings(view));
        warnings.extend(owner_fault_warnings(view, lane, &self.connectivity, self.outcomes.lacks_routes()));
        warnings.extend(self.connectivity.judge().warnings(&view.node.name));
        warnings.extend(reply_route_warnings(state, &lane.reply_routes()));
        for group in &state.groups {
            warnings.extend(missing_route_warning(
                state,
                group,
                &lane.reply_routes(),
                &lane.network_snapshot(),
            ));
        }
        warnings.extend(self.misdirected_traffic.warnings());
        warnings.extend(self.uplink_monitor.warnings());
        warnings.extend(self.interface_settings.warnings());
        if !self.owner_hook_progress.is_routed() {
            let (subnets, counters) =
                (networks::LocalSubnets::of_data_path(lane.as_ref()), || lane.counters().backends);
            let has_default_route = |ipv4| lane.default_route(ipv4) == DefaultRouteState::Present;
            warnings.extend(networks::floating_ip_warnings(state, view.node.id, &subnets, has_default_route));
            warnings.extend(networks::status_warnings(
                state,
                view.node.id,
                &subnets,
                &self.routed_traffic,
                counters,
            ));
            networks::add_unlisted_interface_warnings(
                &mut warnings,
                view,
                &subnets,
                &lane.network_snapshot(),
            );
            let unlisted = unlisted_networks::find_unlisted_subnets(&lane.network_snapshot(), &subnets);
            warnings.extend(unlisted_networks::backend_warnings(view, &subnets, &unlisted, counters));
            warnings.extend(neighbours::address_conflict_warnings(
                state,
                &lane.address_conflicts(),
                BootTime::now(),
            ));
        }
        warnings.extend(self.owner_hook_progress.warnings(view));
        warnings.extend(self.owner_hook_progress.outage_warnings(view));
        warnings.extend(unsynced_standby_warnings(view, self.flow_sync_peers()));
        let arbiter = pair::arbiter_address(&self.config, lane, state, &self.has_reached_peer);
        warnings.extend(pair::two_node_cluster_warnings(view, arbiter));
        warnings.extend(crate::standalone::aside::saved_file_warnings(&self.config.data_dir));
        warnings
    }
}

/// If this node owns a group, returns a warning for each live balancer that lags behind in
/// connection synchronisation.
pub fn unsynced_standby_warnings(view: &ClusterView, peers: Vec<PeerStatus>) -> Vec<Warning> {
    if view.state.groups.iter().all(|g| g.owner != Some(view.node.id)) {
        return Vec::new();
    }
    let behind = |m: &&MemberView| m.alive && peers.iter().any(|p| p.node == m.node.id && !p.caught_up);
    let behind = view.members.iter().filter(behind);
    let warning = |m: &MemberView| Warning::StandbyNotSynchronised { node: m.node.name.clone() };
    behind.map(warning).collect()
}

/// Returns the warnings to show if the data path cannot deliver traffic to local programs.
/// `failure` holds the reason.
fn local_delivery_warnings(view: &ClusterView, failure: Option<String>) -> Vec<Warning> {
    let Some(reason) = failure else { return Vec::new() };
    let owned = view
        .state
        .groups
        .iter()
        .filter(|g| g.owner == Some(view.node.id) && g.config.delivers_to_host_stack());
    let outages = owned.map(|group| Warning::LocalDeliveryFailedOnOwner {
        group: group.config.name.clone(),
        reason: reason.clone(),
    });
    outages.chain([Warning::LocalDeliveryUnavailable { reason: reason.clone() }]).collect()
}

#[cfg(test)]
mod tests;
