//! Queries BIRD and FRR through their command-line clients.

use std::net::IpAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use komainu_config::node::{Routing, RoutingDaemon};
use komainu_system::program;
use serde_json::Value;

/// The timeout for a query to the routing daemon, which responds from memory.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of routing sessions that are checked for the announcement of a VIP.
const MAX_CHECKED_SESSIONS: usize = 8;

/// The sessions between a routing daemon and its routers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RoutingSessions {
    /// The names of the established sessions.
    pub established_session_names: Vec<String>,
    /// The names of the sessions that are not established, each with its last error if that is
    /// known.
    pub down_session_names: Vec<String>,
    /// Whether an established session carries IPv4 routes.
    pub carries_ipv4_routes: bool,
    /// Whether an established session carries IPv6 routes.
    pub carries_ipv6_routes: bool,
}

/// Queries the configured or detected routing daemon, and returns its name and sessions. This
/// function blocks, and is meant for CLI commands.
pub fn query_sessions_blocking(routing: &Routing) -> Option<(&'static str, Result<RoutingSessions, String>)> {
    let daemon = RoutingDaemonClient::detect(routing)?;
    // Use a separate thread, because the caller may be inside a Tokio runtime, where `block_on` is
    // not allowed.
    let joined = std::thread::scope(|scope| {
        let run_query = || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.map_err(|error| error.to_string())?.block_on(daemon.query_sessions())
        };
        scope.spawn(run_query).join()
    });
    Some((daemon.name(), joined.unwrap_or_else(|_| Err("failed to query the routing daemon".to_owned()))))
}

/// A routing daemon and the location of its control socket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RoutingDaemonClient {
    daemon_kind: RoutingDaemon,
    socket: PathBuf,
}

impl RoutingDaemonClient {
    /// Returns the routing daemon that the node file names. If it names none, returns the routing
    /// daemon that is running.
    pub fn detect(routing: &Routing) -> Option<RoutingDaemonClient> {
        let daemon = |kind| RoutingDaemonClient { daemon_kind: kind, socket: default_socket(kind) };
        match (routing.daemon, &routing.socket) {
            (Some(RoutingDaemon::Other), _) => None,
            (Some(kind), Some(socket)) => {
                Some(RoutingDaemonClient { daemon_kind: kind, socket: socket.clone() })
            }
            (Some(kind), None) => Some(daemon(kind)),
            (None, _) => {
                RoutingDaemon::ALL.iter().map(|kind| daemon(*kind)).find(RoutingDaemonClient::is_running)
            }
        }
    }

    /// Returns the routing daemon's product name.
    pub fn name(&self) -> &'static str {
        match self.daemon_kind {
            RoutingDaemon::Bird => "BIRD",
            RoutingDaemon::Frr => "FRR",
            RoutingDaemon::Other => "the routing daemon",
        }
    }

    /// Returns whether the control socket exists. The daemon removes it on a clean exit.
    pub fn is_running(&self) -> bool {
        self.control_socket().exists()
    }

    /// Returns the routing daemon's sessions with routers.
    ///
    /// # Errors
    /// Fails if the daemon is not running or does not respond.
    pub async fn query_sessions(&self) -> Result<RoutingSessions, String> {
        match self.daemon_kind {
            RoutingDaemon::Bird => Ok(parse_bird_sessions(&self.query("show protocols all").await?)),
            _ => parse_frr_sessions(&self.query("show bgp summary json").await?),
        }
    }

    /// Returns whether the routing daemon announces a VIP in any of its sessions.
    pub(super) async fn is_announcing_vip(
        &self,
        sessions: &RoutingSessions,
        vip: IpAddr,
    ) -> Result<bool, String> {
        let (family, len) = if vip.is_ipv4() { ("ipv4", 32) } else { ("ipv6", 128) };
        let prefix = format!("{vip}/{len}");
        if self.daemon_kind == RoutingDaemon::Frr {
            let shown = self.query(&format!("show bgp {family} unicast {prefix} json")).await?;
            // FRR responds with plain text if the address family is not configured.
            let shown: Value = serde_json::from_str(&shown).unwrap_or_default();
            return Ok(shown["advertisedTo"].as_object().is_some_and(|to| !to.is_empty()));
        }
        for session in sessions.established_session_names.iter().take(MAX_CHECKED_SESSIONS) {
            let began = Instant::now();
            match self.query(&format!("show route {prefix} export {session}")).await {
                Ok(shown) if shown.contains(&prefix) => return Ok(true),
                Ok(_) => {}
                // `birdc` also fails if the route does not exist. Return an error only if the
                // daemon has stopped responding.
                Err(why) if began.elapsed() >= QUERY_TIMEOUT => return Err(why),
                Err(_) => _ = self.query_sessions().await?,
            }
        }
        Ok(false)
    }

    /// Returns the time of day at which BIRD last loaded its configuration. FRR does not report such
    /// a time.
    pub(super) async fn query_reconfiguration_time(&self) -> Option<Duration> {
        match self.daemon_kind {
            RoutingDaemon::Bird => parse_bird_reconfiguration_time(&self.query("show status").await.ok()?),
            _ => None,
        }
    }

    /// Runs a read-only command through the daemon's command-line client.
    async fn query(&self, command: &str) -> Result<String, String> {
        let control_socket = self.control_socket();
        if !self.is_running() {
            return Err(format!("{} is down ({} is missing)", self.name(), control_socket.display()));
        }
        // Run the client as the user who owns the socket. Even as root, this process lacks the
        // capability to open other users' files.
        let owner = control_socket.metadata().map(|socket| (socket.uid(), socket.gid()));
        let user = owner.ok().filter(|(user, _)| nix::unistd::geteuid().is_root() && *user != 0);
        let socket = self.socket.to_string_lossy();
        let socket: &str = &socket;
        let answer = match self.daemon_kind {
            RoutingDaemon::Bird => {
                let args: Vec<&str> = ["-s", socket, "-r"].into_iter().chain(command.split(' ')).collect();
                program::run_and_read_stdout(Path::new("birdc"), &args, user, QUERY_TIMEOUT).await
            }
            _ => {
                let args = ["--vty_socket", socket, "-c", command];
                program::run_and_read_stdout(Path::new("vtysh"), &args, user, QUERY_TIMEOUT).await
            }
        };
        answer.map_err(|why| format!("failed to query {}: {why}", self.name()))
    }

    /// Returns the path of the control socket, which exists while the daemon runs.
    fn control_socket(&self) -> PathBuf {
        match self.daemon_kind {
            RoutingDaemon::Frr => self.socket.join("bgpd.vty"),
            _ => self.socket.clone(),
        }
    }
}

/// Returns the socket location that Debian's packages use.
fn default_socket(kind: RoutingDaemon) -> PathBuf {
    match kind {
        RoutingDaemon::Bird => "/run/bird/bird.ctl".into(),
        RoutingDaemon::Frr => "/run/frr".into(),
        RoutingDaemon::Other => PathBuf::new(),
    }
}

/// Parses BIRD's `show status` and returns the time of day at which BIRD was last reconfigured.
/// Returns `None` if BIRD's `timeformat` does not end with a time of day.
fn parse_bird_reconfiguration_time(shown: &str) -> Option<Duration> {
    let line = shown.lines().find(|line| line.starts_with("Last reconfiguration on "))?;
    let parts: Vec<&str> = line.split_whitespace().next_back()?.split(':').collect();
    let &[hours, minutes, seconds] = &parts[..] else { return None };
    let minutes = u64::from(hours.parse::<u8>().ok()?) * 60 + u64::from(minutes.parse::<u8>().ok()?);
    Duration::try_from_secs_f64(seconds.parse().ok()?).ok()?.checked_add(Duration::from_secs(minutes * 60))
}

/// Parses BIRD's `show protocols all`. The columns are name, protocol, table, state, since and
/// info. The info column holds the session state and the last error. Indented details follow each
/// protocol, and include the state of each address family (channel).
fn parse_bird_sessions(shown: &str) -> RoutingSessions {
    let mut sessions = RoutingSessions::default();
    let (mut is_established, mut channel) = (false, None);
    for line in shown.lines() {
        let words: Vec<&str> = line.split_whitespace().collect();
        if line.starts_with(' ') {
            match (&words[..], channel) {
                (["Channel", name], _) => channel = Some(*name),
                (["State:", "UP"], Some("ipv4")) => sessions.carries_ipv4_routes |= is_established,
                (["State:", "UP"], Some("ipv6")) => sessions.carries_ipv6_routes |= is_established,
                _ => {}
            }
            continue;
        }
        is_established = false;
        let &[name, protocol, _, ref state @ ..] = &words[..] else { continue };
        let exchanges = match protocol {
            "BGP" => "Established",
            "OSPF" => "Running",
            _ => continue,
        };
        is_established = state.contains(&exchanges);
        if is_established {
            sessions.established_session_names.push(name.to_owned());
        } else {
            // Keep only the error, because the session state changes with every retry.
            let error = state.iter().skip_while(|word| !word.ends_with(':')).copied().collect::<Vec<_>>();
            sessions.down_session_names.push(format!("{name} {}", error.join(" ")).trim_end().to_owned());
        }
    }
    if channel.is_none() && !sessions.established_session_names.is_empty() {
        // BIRD 1 has no channels, so the address families are unknown.
        (sessions.carries_ipv4_routes, sessions.carries_ipv6_routes) = (true, true);
    }
    sessions
}

/// Parses FRR's `show bgp summary json`, which lists the peers of each address family.
fn parse_frr_sessions(shown: &str) -> Result<RoutingSessions, String> {
    let mut sessions = RoutingSessions::default();
    // If BGP is not configured, FRR responds with plain text.
    let Ok(Value::Object(families)) = serde_json::from_str(shown) else { return Ok(sessions) };
    for (peer, facts) in families.values().filter_map(|family| family["peers"].as_object()).flatten() {
        let state = facts["state"].as_str().ok_or(
            "FRR's BGP summary has no session state; FRR 7 \
         or later is required",
        )?;
        let list = if state == "Established" {
            &mut sessions.established_session_names
        } else {
            &mut sessions.down_session_names
        };
        if !list.contains(peer) {
            list.push(peer.clone());
        }
    }
    let is_established = |family: &str| {
        let peers = families.get(family).and_then(|family| family["peers"].as_object());
        peers.is_some_and(|peers| peers.values().any(|facts| facts["state"] == "Established"))
    };
    (sessions.carries_ipv4_routes, sessions.carries_ipv6_routes) =
        (is_established("ipv4Unicast"), is_established("ipv6Unicast"));
    Ok(sessions)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sessions_are_parsed_from_bird_and_frr_output() {
        let bird = "BIRD 2.0.12 ready.\nAccess restricted\n\
                    Name       Proto      Table      State  Since         Info\n\
                    device1    Device     ---        up     21:13:01.123  \n\
                    vips4      Kernel     master4    up     21:13:01.123  \n\
                    r1         BGP        ---        up     21:13:05.019  Established   \n\
                    r2         BGP        ---        start  21:13:01.123  Active        Socket: \
                    Connection refused\n";
        let of = |up: &[&str], down: &[&str]| RoutingSessions {
            established_session_names: up.iter().map(|name| (*name).to_owned()).collect(),
            down_session_names: down.iter().map(|name| (*name).to_owned()).collect(),
            carries_ipv4_routes: true,
            carries_ipv6_routes: true,
        };
        assert_eq!(parse_bird_sessions(bird), of(&["r1"], &["r2 Socket: Connection refused"]));
        assert_eq!(parse_bird_sessions(""), RoutingSessions::default());
        let frr = r#"{"ipv4Unicast":{"as":64512,"peers":{"192.0.2.1":{"state":"Established"},"192.0.2.5":{"state":"Connect"}}},
                      "ipv6Unicast":{"as":64512,"peers":{"192.0.2.1":{"state":"Established"}}}}"#;
        assert_eq!(parse_frr_sessions(frr), Ok(of(&["192.0.2.1"], &["192.0.2.5"])));
        assert_eq!(parse_frr_sessions("% BGP instance not found"), Ok(RoutingSessions::default()));
    }

    #[test]
    fn address_family_needs_an_established_session() {
        let bird = [
            "vips6      Kernel     master6    up     21:13:01.123",
            "  Channel ipv6",
            "    State:          UP",
            "",
            "r1         BGP        ---        up     21:13:05.019  Established",
            "  BGP state:          Established",
            "  Channel ipv4",
            "    State:          UP",
            "  Channel ipv6",
            "    State:          DOWN",
        ];
        let frr = r#"{"ipv4Unicast":{"peers":{"r1":{"state":"Established"}}},"ipv6Unicast":{"peers":{"r2":{"state":"Idle"}}}}"#;
        for sessions in [parse_bird_sessions(&bird.join("\n")), parse_frr_sessions(frr).unwrap()] {
            assert_eq!(
                (
                    sessions.established_session_names,
                    sessions.carries_ipv4_routes,
                    sessions.carries_ipv6_routes
                ),
                (vec!["r1".to_owned()], true, false)
            );
        }
    }

    #[test]
    fn reconfiguration_time_is_parsed_from_bird_status() {
        let shown = "Last reboot on 2026-12-26 00:23:24.953\n\
                     Last reconfiguration on 2026-12-26 01:02:03.250\nDaemon is up and running\n";
        assert_eq!(parse_bird_reconfiguration_time(shown), Some(Duration::from_millis(3_723_250)));
        assert_eq!(parse_bird_reconfiguration_time("Last reconfiguration on 2026-12-26\n"), None);
    }
}
