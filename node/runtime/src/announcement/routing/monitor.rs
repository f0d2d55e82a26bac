//! Monitors this machine's routing daemon: whether it responds, has a session with a router for
//! each address family, and announces the VIPs.
//!
//! A problem causes a warning at once. [`crate::readiness`] decides when a group moves.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use komainu_cluster::node_names::node_name;
use komainu_cluster::{ClusterHandle, ClusterView};
use komainu_config::node::{Routing, RoutingDaemon};
use komainu_proto::diagnostics::Warning;
use komainu_proto::domain::{Announce, GroupId};
use komainu_state::GroupState;
use komainu_state::readiness::ReadinessSignal;
use komainu_system::lock;

pub use super::daemon::{RoutingDaemonClient, RoutingSessions, query_sessions_blocking};

/// The interval between queries to the routing daemon.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// If the routing daemon is down for longer than this, the owner reports that it cannot announce
/// routes. BGP needs less time to reconnect after a restart (BIRD waits 5 s).
pub(crate) const SESSION_DOWN_GRACE_PERIOD: Duration = Duration::from_secs(8);
/// How long a routing daemon may take to announce a new VIP.
const MAX_VIP_ANNOUNCE_DELAY: Duration = Duration::from_millis(500);
/// The tolerance for comparing the times of BIRD's last reconfiguration. BIRD recomputes this time
/// for each query, so the value varies slightly. Only a larger difference indicates a new
/// reconfiguration.
const RECONFIGURATION_TIME_TOLERANCE: Duration = Duration::from_millis(1100);
/// The maximum number of routing sessions that a warning lists.
const MAX_LISTED_SESSIONS: usize = 3;

/// Holds the latest status of the routing daemon.
#[derive(Debug, Default)]
pub struct RoutingMonitor(Mutex<RoutingStatus>);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct RoutingStatus {
    /// The current warnings about the routing daemon.
    warnings: Vec<Warning>,
    /// When and why the routing daemon was first found to have no session with a router.
    announce_failure: Option<(Instant, String)>,
    /// Whether a cluster member runs an older release that does not compare the nodes' readiness.
    has_older_release_member: bool,
    /// Whether the routing daemon can announce IPv4 and IPv6 routes, or `None` if it was not
    /// queried.
    can_announce_by_ip_family: Option<(bool, bool)>,
    /// The VIPs that the routing daemon does not announce, each with its group and that group's
    /// epoch.
    unannounced_vips: BTreeSet<(GroupId, u64, IpAddr)>,
    /// Counts how often the routing daemon reloaded its configuration after it had failed to export
    /// a VIP.
    reconfigurations: u64,
}

/// Detects that the routing daemon has loaded its configuration after it failed to export a VIP.
#[derive(Default)]
struct RoutingDaemonReloadDetector {
    /// The time of day at which the routing daemon loaded a faulty configuration. A configuration
    /// is faulty if the daemon fails to export a VIP.
    faulty_config_loaded_at: Option<Duration>,
    count: u64,
}

impl RoutingDaemonReloadDetector {
    /// Returns whether the routing daemon has reloaded its configuration. Queries the daemon only if
    /// the current configuration has left a VIP unannounced, now or earlier.
    async fn detect_reload(&mut self, routing: &Routing, status: &RoutingStatus) -> bool {
        let is_vip_missing = !status.unannounced_vips.is_empty();
        if status.announce_failure.is_some() || (!is_vip_missing && self.faulty_config_loaded_at.is_none()) {
            return false;
        }
        let Some(daemon) = RoutingDaemonClient::detect(routing) else { return false };
        let Some(loaded_at) = daemon.query_reconfiguration_time().await else { return false };
        self.record_load_time(loaded_at, is_vip_missing)
    }

    /// Returns whether `loaded_at` shows a reload. A VIP that was missing says nothing about the
    /// new configuration, because the reload may have happened during the check.
    fn record_load_time(&mut self, loaded_at: Duration, is_vip_missing: bool) -> bool {
        let is_reloaded = self
            .faulty_config_loaded_at
            .is_some_and(|faulty| faulty.abs_diff(loaded_at) > RECONFIGURATION_TIME_TOLERANCE);
        if is_reloaded {
            self.faulty_config_loaded_at = None;
            self.count += 1;
        } else if is_vip_missing {
            self.faulty_config_loaded_at = Some(loaded_at);
        }
        is_reloaded
    }
}

/// Whether this node can announce a group's VIPs of one address family.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AnnouncementState {
    /// The routing daemon has not been queried yet.
    Unknown,
    Working,
    /// The routing daemon does not respond, or has no session for the address family.
    NoSession,
    /// The routing daemon has a session, and this node has a route to the VIP. However, the daemon
    /// does not announce that route.
    NotExported,
}

impl RoutingMonitor {
    /// Returns the current warnings about the routing daemon.
    pub fn warnings(&self) -> Vec<Warning> {
        self.lock().warnings.clone()
    }

    /// Returns a critical warning if no active balancer announces a routed group, with one warning
    /// per group and address family. A standby returns no warnings, because it cannot see whether
    /// the owner exports its routes.
    pub fn outage_warnings(&self, view: &ClusterView) -> Vec<Warning> {
        let me = view.node.id;
        let mut warnings = Vec::new();
        for group in groups_announced_by_route(view) {
            let active = view.forwarding_nodes(group);
            if !(active.contains(&me) || (active.is_empty() && group.owner == Some(me))) {
                continue;
            }
            for (ipv4, family, signal) in
                [(true, "IPv4", ReadinessSignal::RouteIpv4), (false, "IPv6", ReadinessSignal::RouteIpv6)]
            {
                let fails_here = group.config.vips.iter().any(|vip| vip.is_ipv4() == ipv4)
                    && matches!(
                        self.announcement_state(group, ipv4),
                        AnnouncementState::NoSession | AnnouncementState::NotExported
                    );
                // Count a peer's uncertain readiness as a failure. During its grace period, a peer
                // reports a routing failure as "uncertain".
                let fails_on_peers = active.iter().filter(|node| **node != me).all(|node| {
                    view.readiness(*node, group.id).is_some_and(|r| r.unready_signals.contains(signal))
                });
                if fails_here && fails_on_peers {
                    let (group, family) = (group.config.name.clone(), family.to_owned());
                    warnings.push(Warning::VipsNotAnnounced { group, family });
                }
            }
        }
        warnings
    }

    /// Returns the reason why this node is ineligible if its routing daemon has had no session for
    /// too long. This applies only while a cluster member runs an older release. Such releases do
    /// not compare the nodes' readiness.
    pub fn announce_failure(&self) -> Option<String> {
        let status = self.lock();
        let (since, why) = status.announce_failure.as_ref().filter(|_| status.has_older_release_member)?;
        (since.elapsed() >= SESSION_DOWN_GRACE_PERIOD).then(|| why.clone())
    }

    /// Returns whether this node can announce the group's IPv4 or IPv6 VIPs.
    pub(crate) fn announcement_state(&self, group: &GroupState, ipv4: bool) -> AnnouncementState {
        let status = self.lock();
        let Some((has_ipv4, has_ipv6)) = status.can_announce_by_ip_family else {
            return AnnouncementState::Unknown;
        };
        let mut missing = status.unannounced_vips.iter();
        if !(if ipv4 { has_ipv4 } else { has_ipv6 }) {
            AnnouncementState::NoSession
        } else if missing
            .any(|(id, epoch, vip)| (*id, *epoch, vip.is_ipv4()) == (group.id, group.epoch, ipv4))
        {
            AnnouncementState::NotExported
        } else {
            AnnouncementState::Working
        }
    }

    /// Returns how often the routing daemon has reloaded its configuration after failing to export
    /// a VIP.
    pub(crate) fn reconfigurations(&self) -> u64 {
        self.lock().reconfigurations
    }

    fn lock(&self) -> MutexGuard<'_, RoutingStatus> {
        lock(&self.0)
    }

    /// Polls the routing daemon for as long as the node runs. Sends no queries while no group is
    /// announced as routes.
    pub async fn poll_daemon(self: Arc<Self>, routing: Routing, cluster: ClusterHandle) {
        let mut views = cluster.cluster_view_watch();
        let expected_routes = |view: &ClusterView| -> Vec<(GroupId, bool)> {
            groups_announced_by_route(view)
                .map(|group| (group.id, should_have_vip_routes(view, group)))
                .collect()
        };
        let mut reconfigurations = RoutingDaemonReloadDetector::default();
        loop {
            let view = views.borrow_and_update().clone();
            let mut status = check_announcements(&routing, &view).await;
            status.has_older_release_member =
                view.warnings.iter().any(|note| matches!(note, Warning::MixedReleases { .. }));
            if reconfigurations.detect_reload(&routing, &status).await {
                // Part of the result may describe the previous configuration.
                continue;
            }
            status.reconfigurations = reconfigurations.count;
            self.update_status(status);
            // Query again at once if a group was added or has moved.
            let checked = expected_routes(&view);
            let changed = async {
                if views.wait_for(|view| expected_routes(view) != checked).await.is_ok() {
                    return;
                }
                std::future::pending::<()>().await;
            };
            let _ = tokio::time::timeout(POLL_INTERVAL, changed).await;
        }
    }

    fn update_status(&self, now: RoutingStatus) {
        let mut known = self.lock();
        for warning in now.warnings.iter().filter(|warning| !known.warnings.contains(warning)) {
            tracing::warn!("{warning}");
        }
        if now.warnings.is_empty() && !known.warnings.is_empty() {
            tracing::info!("the routing daemon announces the VIPs again");
        }
        // If the outage continues, keep the original start time and reason.
        let ongoing = known.announce_failure.take().filter(|_| now.announce_failure.is_some());
        *known = now;
        if ongoing.is_some() {
            known.announce_failure = ongoing;
        }
    }
}

fn groups_announced_by_route(view: &ClusterView) -> impl Iterator<Item = &GroupState> {
    view.state.groups.iter().map(Arc::as_ref).filter(|group| group.config.announce == Announce::Route)
}

/// Returns whether this node should currently have routes to the group's VIPs.
pub(crate) fn should_have_vip_routes(view: &ClusterView, group: &GroupState) -> bool {
    let me = view.node.id;
    let has_lease =
        group.config.all_active || view.leases.iter().any(|l| l.group == group.id && l.node == me);
    has_lease
        && view.forwarding_nodes(group).contains(&me)
        && !crate::forwarding::announced_routes::is_withdrawn_for_down_backends(&view.state, group)
}

/// Checks whether the routing daemon announces the routed groups.
async fn check_announcements(routing: &Routing, view: &ClusterView) -> RoutingStatus {
    if routing.daemon == Some(RoutingDaemon::Other) {
        return RoutingStatus { can_announce_by_ip_family: Some((true, true)), ..RoutingStatus::default() };
    }
    if groups_announced_by_route(view).next().is_none() {
        return RoutingStatus::default();
    }
    let owned: Vec<&GroupState> =
        groups_announced_by_route(view).filter(|group| should_have_vip_routes(view, group)).collect();
    assess_announcements(routing, view, &owned, query_announcements(routing, &owned).await)
}

/// The name of the routing daemon, its sessions, and the VIPs that it does not announce.
type DaemonReport<'a> = (&'static str, RoutingSessions, Vec<(&'a GroupState, IpAddr)>);

async fn query_announcements<'a>(
    routing: &Routing,
    owned: &[&'a GroupState],
) -> Result<DaemonReport<'a>, String> {
    let daemon = RoutingDaemonClient::detect(routing)
        .ok_or("neither BIRD nor FRR is running on this machine (see routed.md)")?;
    let sessions = daemon.query_sessions().await?;
    let groups = if sessions.established_session_names.is_empty() { &[] } else { owned };
    let missing = find_unannounced_vips(&daemon, &sessions, groups).await?;
    Ok((daemon.name(), sessions, missing))
}

fn assess_announcements(
    routing: &Routing,
    view: &ClusterView,
    owned: &[&GroupState],
    report: Result<DaemonReport<'_>, String>,
) -> RoutingStatus {
    let names: Vec<&str> = groups_announced_by_route(view).map(|group| group.config.name.as_str()).collect();
    let (me, names) = (node_name(view, view.node.id), names.join(", "));
    let fails = |why: String| {
        let (node, groups, reason) = (me.clone(), names.clone(), why.clone());
        let warning = match owned.is_empty() {
            true => Warning::StandbyCannotAnnounce { node, groups, reason },
            false => Warning::RoutesNotAnnounced { node, groups, reason },
        };
        RoutingStatus {
            warnings: vec![warning],
            announce_failure: Some((Instant::now(), why)),
            can_announce_by_ip_family: Some((false, false)),
            ..RoutingStatus::default()
        }
    };
    let (daemon, sessions, missing) = match report {
        Ok(report) => report,
        Err(why) => return fails(why),
    };
    let down: Vec<&str> =
        sessions.down_session_names.iter().take(MAX_LISTED_SESSIONS).map(String::as_str).collect();
    if sessions.established_session_names.is_empty() {
        return fails(match &down[..] {
            [] => format!("{daemon} has no BGP or OSPF neighbour configured"),
            down => format!("{daemon} has no established session ({})", down.join("; ")),
        });
    }
    let mut status = RoutingStatus {
        can_announce_by_ip_family: Some((sessions.carries_ipv4_routes, sessions.carries_ipv6_routes)),
        ..RoutingStatus::default()
    };
    let has_session = |vip: &IpAddr| {
        if vip.is_ipv4() { sessions.carries_ipv4_routes } else { sessions.carries_ipv6_routes }
    };
    let without_session: Vec<&(&GroupState, IpAddr)> =
        missing.iter().filter(|(_, vip)| !has_session(vip)).collect();
    if let Some((_, vip)) = without_session.first() {
        let family = if vip.is_ipv4() { "IPv4" } else { "IPv6" };
        let mut groups: Vec<&str> =
            without_session.iter().map(|(group, _)| group.config.name.as_str()).collect();
        groups.dedup();
        let details = if down.is_empty() { String::new() } else { format!(" ({})", down.join("; ")) };
        status.warnings.push(Warning::RoutesNotAnnounced {
            node: me.clone(),
            groups: groups.join(", "),
            reason: format!("{daemon} has no established session for {family} routes{details}"),
        });
    }
    status.unannounced_vips = missing.iter().map(|(group, vip)| (group.id, group.epoch, *vip)).collect();
    for (group, vip) in missing.iter().filter(|(_, vip)| has_session(vip)) {
        status.warnings.push(Warning::VipNotExported {
            node: me.clone(),
            daemon: daemon.to_owned(),
            vip: vip.to_string(),
            group: group.config.name.clone(),
            table: routing.table.into(),
        });
    }
    status
}

/// Returns the VIPs that the routing daemon does not announce. Checks only each group's first IPv4
/// VIP and first IPv6 VIP.
///
/// # Errors
/// Fails if the daemon has stopped responding.
async fn find_unannounced_vips<'a>(
    daemon: &RoutingDaemonClient,
    sessions: &RoutingSessions,
    groups: &[&'a GroupState],
) -> Result<Vec<(&'a GroupState, IpAddr)>, String> {
    let mut missing = Vec::new();
    for &group in groups {
        for ipv4 in [true, false] {
            missing
                .extend(group.config.vips.iter().find(|vip| vip.is_ipv4() == ipv4).map(|vip| (group, *vip)));
        }
    }
    // This node may have become the group's owner only a moment ago, so check a missing VIP a
    // second time.
    for delay in [Duration::ZERO, MAX_VIP_ANNOUNCE_DELAY] {
        if missing.is_empty() {
            break;
        }
        tokio::time::sleep(delay).await;
        for (group, vip) in std::mem::take(&mut missing) {
            match daemon.is_announcing_vip(sessions, vip).await {
                Ok(true) => {}
                Ok(false) => missing.push((group, vip)),
                Err(why) => return Err(why),
            }
        }
    }
    Ok(missing)
}

#[cfg(test)]
mod tests {
    use komainu_proto::diagnostics::testing::assert_raised_and_cleared;

    use super::*;
    use crate::testing::{group_toml, owner_view};

    #[test]
    fn reload_is_detected_even_if_it_happens_during_a_failing_check() {
        for is_vip_still_missing in [false, true] {
            let mut detector = RoutingDaemonReloadDetector::default();
            assert!(!detector.record_load_time(Duration::from_secs(100), true));
            assert!(!detector.record_load_time(Duration::from_secs(101), true));
            assert!(detector.record_load_time(Duration::from_secs(110), is_vip_still_missing));
            assert!(!detector.record_load_time(Duration::from_secs(110), true));
            assert_eq!(detector.count, 1);
        }
    }

    #[test]
    fn routing_faults_are_reported_until_the_daemon_announces_the_vip() {
        let view = owner_view(&group_toml("192.0.2.100", "announce = \"route\""));
        let (group, monitor) = (&*view.state.groups[0], RoutingMonitor::default());
        let check = |owned: &[&GroupState], has_session: bool, is_exported: bool| {
            let sessions = RoutingSessions {
                established_session_names: Vec::from_iter(has_session.then(|| "r1".to_owned())),
                carries_ipv4_routes: has_session,
                ..RoutingSessions::default()
            };
            let missing = Vec::from_iter((!is_exported).then_some((group, group.config.vips[0])));
            let routing = Routing { table: 100, daemon: None, socket: None };
            monitor.update_status(assess_announcements(
                &routing,
                &view,
                owned,
                Ok(("BIRD", sessions, missing)),
            ));
            [monitor.warnings(), monitor.outage_warnings(&view)].concat()
        };
        assert_raised_and_cleared("standby_cannot_announce", check(&[], false, true), check(&[], true, true));
        let healthy = || check(&[group], true, true);
        assert_raised_and_cleared("routes_not_announced", check(&[group], false, true), healthy());
        assert_raised_and_cleared("vip_not_exported", check(&[group], true, false), healthy());
        assert_raised_and_cleared("vips_not_announced", check(&[group], true, false), healthy());
    }
}
