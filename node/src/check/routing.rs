//! Checks the routing daemon, which announces routed VIPs, and the uplinks to the routers.

use komainu_config::NodeConfig;
use komainu_config::node::Routing;
use komainu_runtime::announcement::routing::monitor::{self, RoutingDaemonClient, RoutingSessions};
use komainu_runtime::host_network::uplinks::{UnlistedUplink, find_unlisted_uplinks};

use super::Finding;

/// The subject of the finding about the routing daemon.
pub const ROUTING_DAEMON_CHECK_LABEL: &str = "routing daemon";

/// Checks the configured or detected routing daemon. A problem is reported as a warning only if the
/// node file explicitly configures the routing daemon.
pub(super) fn check_routing_daemon(routing: &Routing) -> Option<Finding> {
    let (daemon, sessions) = monitor::query_sessions_blocking(routing)?;
    let (text, action) = match sessions {
        Ok(RoutingSessions { established_session_names: up, .. }) if !up.is_empty() => {
            let text = format!(
                "{daemon} has an established session with {}; VIP groups with announce = \"route\" use it to \
                 advertise their VIPs",
                up.join(", ")
            );
            return Some(Finding::ok(ROUTING_DAEMON_CHECK_LABEL, text));
        }
        Ok(RoutingSessions { down_session_names: down, .. }) if down.is_empty() => (
            format!("{daemon} has no BGP or OSPF neighbour configured"),
            "add a router to the routing daemon's configuration (see routed.md)",
        ),
        Ok(RoutingSessions { down_session_names: down, .. }) => {
            let text = format!("{daemon} has no session with a router ({})", down.join("; "));
            (text, "check the configuration of the routing daemon and of the router (see routed.md)")
        }
        Err(why) => (why, "start the routing daemon, or remove [routing] from the node file"),
    };
    Some(match routing.daemon {
        Some(_) => Finding::warn(
            ROUTING_DAEMON_CHECK_LABEL,
            format!(
                "{text}, so this node cannot announce VIPs as \
         routes"
            ),
            action,
        ),
        None => Finding::ok(
            ROUTING_DAEMON_CHECK_LABEL,
            format!("{text}; only groups with announce = \"route\" need a routing daemon"),
        ),
    })
}

/// Names the interfaces that lead to a router but are not used by the data path. Returns nothing on
/// a machine without a routing daemon.
pub(super) fn check_uplinks(config: &NodeConfig) -> Vec<Finding> {
    if config.routing.daemon.is_none() && RoutingDaemonClient::detect(&config.routing).is_none() {
        return Vec::new();
    }
    let listed: Vec<String> = super::data_path_interfaces(config).into_iter().map(str::to_owned).collect();
    let finding = |uplink: UnlistedUplink| {
        let subject = format!("interface {}", uplink.interface);
        let text = format!(
            "the interface has {} but is not a data path interface. Any VIP traffic that arrives on it is \
             lost",
            uplink.evidence
        );
        if uplink.probably_receives_traffic() {
            let action =
                format!("if {} is an uplink, list it under [networks] (see routed.md)", uplink.interface);
            Finding::warn(subject, text, action)
        } else {
            Finding::ok(subject, text)
        }
    };
    find_unlisted_uplinks(&listed).unwrap_or_default().into_iter().map(finding).collect()
}
