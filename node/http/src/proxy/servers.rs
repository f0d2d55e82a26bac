//! Computes the HAProxy servers for the backends of each service, and updates them in a running
//! process.
//!
//! A removed backend stays in the process as a disabled server. `del server` can crash the HAProxy
//! versions of Debian 12 and 13, and so close all connections, because requests in flight may still
//! use the server (HAProxy fixed these bugs between 2023 and 2026).

mod following;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;

use komainu_packet::engine::{Admission, TRIAL_SHARE_DIVISOR};
use komainu_proto::domain::{Backend, BackendProtocol, BackendTls, Document, Scheduler, Service};
use komainu_state::{ServiceState, State};

pub(super) use self::following::backend_of_server;
use super::model::{HaproxyConfigModel, Pool};
use super::quote::quote;
use super::stick_table::{self, PersistenceStore};
use super::{hash_ring, runtime_api};

/// The highest weight that HAProxy accepts.
const MAX_WEIGHT: u32 = 256;
/// Target sum of the weights in a service with a hash scheduler. Each unit of weight is 16 points
/// on HAProxy's hash ring, and fewer points would distribute clients unevenly.
const HASH_RING_TOTAL_WEIGHT: u32 = 4096;
/// Number of usable server IDs. HAProxy multiplies an ID by 4096 in 32 bits to place the server on
/// the hash ring.
const HASH_RING_POSITIONS: u32 = 1 << 20;
/// A removed backend leaves an unused server in HAProxy. Too many unused servers force a reload,
/// and this is the limit. Each uses about 4 KB of memory, or 100 KB with a hash scheduler.
const MAX_REMOVED_SERVERS_UNTIL_RELOAD: usize = 500;

/// The settings of one HAProxy server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HaproxyServer {
    /// The backend's address and port.
    pub address: SocketAddr,
    /// The server ID, which sets the server's position on the hash ring and identifies it in stick
    /// tables. Both balancers derive the same ID from the server's name. `None` unless the service
    /// has a hash scheduler or source IP persistence.
    pub hash_ring_id: Option<u32>,
    /// The weight, from 0 to 256. With 0 the server gets only sticky sessions, and with `None` it
    /// gets no requests.
    pub weight: Option<u32>,
}

/// The HAProxy servers, keyed by the internal names of their service and backend.
pub type HaproxyServers = BTreeMap<(String, String), HaproxyServer>;

/// A set of backends, each identified by its service name and backend name.
pub type ServiceAndBackendNameSet = BTreeSet<(String, String)>;

/// The backends that the passive health checks have excluded or put on trial.
pub type Admissions = BTreeMap<(String, String), Admission>;

/// Returns the HAProxy servers of any configuration, even one that has not been applied.
pub fn haproxy_servers_from_config(document: &Document) -> HaproxyServers {
    let proxied = document.services.iter().filter(|s| s.mode.is_proxied());
    proxied
        .flat_map(|service| servers_from_service(service, service.backends.iter().map(|b| (b, Some(1)))))
        .collect()
}

/// Returns the servers of the active configuration. As in the other modes, their weights reflect
/// health, administrative state, backup status and slow start.
pub fn servers_from_state(state: &State) -> HaproxyServers {
    let proxied = state.services.iter().filter(|s| s.config.mode.is_proxied());
    let all = proxied.flat_map(|service| {
        let (times, by) = weight_scaling_fraction(service);
        let weighted = service.configured_backends().map(move |b| {
            let serves = service.allowed_traffic(b).includes_returning_clients();
            // Only the ratio between the weights matters. Round up so that a small weight does not
            // become 0.
            (&b.config, serves.then_some((service.weight(b) * times).div_ceil(by)))
        });
        servers_from_service(&service.config, weighted)
    });
    all.collect()
}

/// Disables the HAProxy servers in `failing`. A service is skipped if it has no other server for
/// new clients. The active backend of an `active_backup` service is therefore never disabled.
pub(super) fn disable_failing_servers(servers: &mut HaproxyServers, failing: &ServiceAndBackendNameSet) {
    if failing.is_empty() {
        return;
    }
    let services_with_alternative: BTreeSet<String> = servers
        .iter()
        .filter(|&(name, server)| server.weight > Some(0) && !failing.contains(name))
        .map(|(name, _)| name.0.clone())
        .collect();
    for name in failing.iter().filter(|name| services_with_alternative.contains(&name.0)) {
        if let Some(server) = servers.get_mut(name) {
            server.weight = None;
        }
    }
}

/// Lowers the weights of the servers that are excluded or on trial. An excluded server keeps its
/// sticky clients. A service is skipped if it has no other server for new clients.
pub(super) fn apply_admissions(servers: &mut HaproxyServers, admissions: &Admissions) {
    let services: BTreeSet<&String> = admissions.keys().map(|(service, _)| service).collect();
    for service in services {
        let own =
            servers.range_mut((service.clone(), String::new())..).take_while(|((of, _), _)| of == service);
        let mut weights: Vec<(Admission, &mut u32)> = own
            .filter_map(|(name, server)| {
                Some((admissions.get(name).copied().unwrap_or_default(), server.weight.as_mut()?))
            })
            .filter(|(_, weight)| **weight > 0)
            .collect();
        let admitted = weights.iter().filter(|(admission, _)| *admission == Admission::Full);
        let Some(largest) = admitted.map(|(_, weight)| **weight).max() else { continue };
        let has_trial = weights.iter().any(|(admission, _)| *admission == Admission::Trial);
        let factor = if has_trial { (MAX_WEIGHT / largest).clamp(1, TRIAL_SHARE_DIVISOR) } else { 1 };
        for (admission, weight) in &mut weights {
            **weight = match admission {
                Admission::Full => **weight * factor,
                Admission::Trial => (**weight * factor / TRIAL_SHARE_DIVISOR).max(1),
                Admission::Excluded => 0,
            };
        }
    }
}

/// Returns the backend that HAProxy would select for a new connection of `client`, if the client's
/// address decides that. `version` returns the version of HAProxy.
pub(super) fn predict_backend(
    servers: &HaproxyServers,
    store: &PersistenceStore,
    (service, client): (&ServiceState, IpAddr),
    version: impl FnOnce() -> Option<Vec<u32>>,
) -> Option<String> {
    let own = servers.iter().filter(|((of, _), _)| of == service.config.internal_name());
    let enabled: BTreeMap<u32, (&String, u32)> =
        own.filter_map(|((_, name), server)| Some((server.hash_ring_id?, (name, server.weight?)))).collect();
    let id = match stick_table::stored_server_id(store, service, client) {
        Some(id) if enabled.contains_key(&id) => id,
        _ if uses_hash_scheduler(&service.config) => {
            let weights: Vec<(u32, u32)> = enabled.iter().map(|(id, (_, weight))| (*id, *weight)).collect();
            hash_ring::select_server(client, &weights, &version()?)?
        }
        _ => return None,
    };
    Some(service.backend_with_internal_name(enabled[&id].0)?.config.name.clone())
}

pub(super) fn servers_from_service<'a>(
    service: &Service,
    backends: impl Iterator<Item = (&'a Backend, Option<u32>)>,
) -> HaproxyServers {
    let server = |(b, weight): (&Backend, Option<u32>)| {
        let at = SocketAddr::new(b.address, b.port);
        (
            (service.internal_name().to_owned(), b.internal_name().to_owned()),
            HaproxyServer { address: at, hash_ring_id: None, weight },
        )
    };
    let mut servers: HaproxyServers = backends.map(server).collect();
    if uses_hash_scheduler(service) || service.persistence_ms.is_some() || service.sticky_by().is_some() {
        let mut taken = BTreeSet::new();
        for ((_, name), server) in &mut servers {
            // This is the FNV-1a hash.
            let hash =
                name.bytes().fold(0x811c_9dc5_u32, |h, b| (h ^ u32::from(b)).wrapping_mul(0x0100_0193));
            let mut ring_id = hash % HASH_RING_POSITIONS + 1;
            while !taken.insert(ring_id) {
                ring_id = ring_id % HASH_RING_POSITIONS + 1;
            }
            server.hash_ring_id = Some(ring_id);
        }
    }
    servers
}

fn uses_hash_scheduler(service: &Service) -> bool {
    matches!(service.scheduler, Scheduler::Maglev | Scheduler::SourceIp | Scheduler::SourceIpShared)
}

/// Returns the fraction (numerator, denominator) that scales a service's weights to HAProxy's
/// range. The fraction ignores backend health, because any change moves clients on the hash ring.
/// The backend count changes the fraction only when it crosses a power of two.
fn weight_scaling_fraction(service: &ServiceState) -> (u32, u32) {
    let largest = service.configured_backends().map(|b| b.config.weight).max().unwrap_or(1).max(1)
        * service.weight_scale_factor();
    let count = service.configured_backends().count().max(1).next_power_of_two() as u32;
    let is_hashed = uses_hash_scheduler(&service.config)
        || (service.config.scheduler == Scheduler::RoundRobin
            && service.config.sticky_by().is_some_and(|by| by.is_hashed()));
    let spread = if is_hashed { HASH_RING_TOTAL_WEIGHT / count } else { 1 };
    match largest > MAX_WEIGHT {
        true => (MAX_WEIGHT, largest),
        false => ((spread.min(MAX_WEIGHT) / largest).max(1), 1),
    }
}

/// The paths of the optional files of one service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BackendSectionFilePaths {
    /// The response for clients while no backend is available.
    pub sorry_page: Option<String>,
    /// The CA certificates that the backends' certificates must chain to.
    pub ca_certificates: Option<String>,
    /// The map of allowed and denied client networks.
    pub client_acl_map: Option<String>,
    /// The list of blocked clients, which all services share.
    pub blocked_clients: Option<String>,
    /// The map of the windows that limits have begun in other processes, which all services share.
    pub inherited_windows: Option<String>,
    /// The initial client-to-server map for source IP persistence. HAProxy loads it at startup.
    pub persistence_map: Option<String>,
    /// The data path's Maglev table, if the service uses it.
    pub shared_hash_map: Option<String>,
}

/// Writes the `server` lines of a pool.
pub fn render(out: &mut String, pool: &Pool, locations: &BackendSectionFilePaths, servers: &HaproxyServers) {
    let options: String =
        server_options(pool, locations).iter().map(|option| format!(" {}", quote(option))).collect();
    let own = servers.range((pool.name.clone(), String::new())..).take_while(|((of, _), _)| *of == pool.name);
    for ((_, name), server) in own {
        let _ = write!(
            out,
            "  server {} {}{}{options}",
            quote(name),
            server.address,
            format_server_id_option(server)
        );
        let _ = match server.weight {
            Some(weight) => writeln!(out, " weight {weight}"),
            None => writeln!(out, " disabled"),
        };
    }
}

fn format_server_id_option(server: &HaproxyServer) -> String {
    server.hash_ring_id.map(|ring_id| format!(" id {ring_id}")).unwrap_or_default()
}

/// Returns the options that follow the address in each `server` line of a service.
fn server_options(pool: &Pool, locations: &BackendSectionFilePaths) -> Vec<String> {
    let http = &pool.proxy_settings;
    // Without these options, HAProxy 2.6 does not reuse connections to a server that was added at
    // run time.
    let mut out = "pool-max-conn -1 pool-purge-delay 5s".to_owned();
    let is_h2 = http.backend_protocol == Some(BackendProtocol::H2);
    if let Some(tls) = http.backend_tls {
        out += " ssl";
        if !pool.is_tcp() {
            out += if is_h2 { " alpn h2" } else { " alpn http/1.1" };
        }
        match tls {
            BackendTls::Unverified => out += " verify none",
            BackendTls::Verified | BackendTls::Pinned => {
                let authorities = locations.ca_certificates.as_deref().unwrap_or("@system-ca");
                let _ = write!(out, " verify required ca-file {authorities}");
            }
        }
    }
    if is_h2 {
        out += " proto h2";
    }
    if http.backend_proxy_protocol {
        // Mode `tcp` has no other way to tell a backend that its client uses TLS.
        out += if pool.is_tcp() && http.tls { " send-proxy-v2-ssl-cn" } else { " send-proxy-v2" };
    }
    if let Some(limit) = http.max_connections {
        let _ = write!(out, " maxconn {limit}");
    }
    let mut out: Vec<String> = out.split(' ').map(str::to_owned).collect();
    let name = http.backend_tls_name.as_ref().map(|name| format!("str({name})"));
    let sends_request_host = !pool.is_tcp() && http.backend_tls != Some(BackendTls::Pinned);
    let name = name.or_else(|| sends_request_host.then(|| "var(txn.host)".to_owned()));
    if let Some(name) = name.filter(|_| http.backend_tls.is_some()) {
        // HAProxy also verifies the backend's certificate against the SNI name. Without one, it compares no names.
        out.extend(["sni".to_owned(), name]);
    }
    out
}

/// The servers of a running HAProxy process.
#[derive(Default)]
pub(super) struct ServersLoadedInHaproxy {
    /// All servers in the process, including those of removed backends.
    all_servers: HaproxyServers,
    /// The list of servers that [`ServersLoadedInHaproxy::update`] last applied without any error.
    last_applied_servers: Option<Arc<HaproxyServers>>,
    /// Whether an update has failed, so that the process may differ from `all_servers`.
    may_have_missed_commands: bool,
    /// The server options of each service.
    server_options_by_service: BTreeMap<String, Vec<String>>,
    /// The [`following::protocol_hash`] of each service when the process started.
    protocol_by_service: BTreeMap<String, u64>,
    /// The same hash for each server that was added with the options of a later configuration.
    protocol_by_added_server: BTreeMap<(String, String), u64>,
    /// The services with the scheduler `active_backup`.
    active_backup_services: BTreeSet<String>,
}

impl ServersLoadedInHaproxy {
    /// Returns the state of a process that was started with `servers`.
    pub(super) fn new(
        model: &HaproxyConfigModel,
        locations: &[BackendSectionFilePaths],
        servers: &Arc<HaproxyServers>,
    ) -> ServersLoadedInHaproxy {
        let options = |(pool, locations): (&Pool, &BackendSectionFilePaths)| {
            (pool.name.clone(), server_options(pool, locations))
        };
        let active_backup = model.pools.iter().filter(|pool| pool.scheduler == Scheduler::ActiveBackup);
        ServersLoadedInHaproxy {
            active_backup_services: active_backup.map(|pool| pool.name.clone()).collect(),
            all_servers: HaproxyServers::clone(servers),
            last_applied_servers: Some(servers.clone()),
            may_have_missed_commands: false,
            protocol_by_service: model
                .pools
                .iter()
                .map(|pool| (pool.name.clone(), following::protocol_hash(pool)))
                .collect(),
            protocol_by_added_server: BTreeMap::new(),
            server_options_by_service: model.pools.iter().zip(locations).map(options).collect(),
        }
    }

    /// Returns all servers in the process.
    pub(super) fn loaded(&self) -> &HaproxyServers {
        &self.all_servers
    }

    /// Adds and updates servers so that the process matches `wanted`. The process must already have
    /// a `backend` section for every service in `wanted`.
    ///
    /// # Errors
    /// Fails if the process does not respond or the change cannot be made at run time. A reload is
    /// then needed.
    pub(super) fn update(&mut self, socket: &Path, wanted: &Arc<HaproxyServers>) -> io::Result<()> {
        if self.last_applied_servers.as_ref().is_some_and(|applied| Arc::ptr_eq(applied, wanted)) {
            return Ok(());
        }
        let removed = self.all_servers.keys().filter(|name| !wanted.contains_key(*name)).count();
        if removed > MAX_REMOVED_SERVERS_UNTIL_RELOAD {
            return Err(io::Error::other(format!(
                "the running HAProxy process still holds {removed} backends that were removed from the configuration"
            )));
        }
        let has_moved = |(name, known): (&(String, String), &HaproxyServer)| {
            wanted.get(name).is_some_and(|server| server.hash_ring_id != known.hash_ring_id)
        };
        if self.all_servers.iter().any(has_moved) {
            return Err(io::Error::other(
                "a backend's position on HAProxy's consistent hash ring has changed",
            ));
        }
        let new: HaproxyServers = wanted
            .iter()
            .filter(|(name, _)| !self.all_servers.contains_key(*name))
            .map(clone_server_entry)
            .collect();
        let commands = self.add_server_commands(socket, &new)?;
        let repeats_all = std::mem::replace(&mut self.may_have_missed_commands, true);
        runtime_api::execute(socket, commands)?;
        // Record the new servers as disabled, because HAProxy adds them in maintenance mode.
        self.all_servers
            .extend(new.into_iter().map(|(name, server)| (name, HaproxyServer { weight: None, ..server })));
        runtime_api::execute(socket, self.server_update_commands(wanted, repeats_all))?;
        self.may_have_missed_commands = false;
        self.last_applied_servers = Some(wanted.clone());
        Ok(())
    }

    /// Returns the commands that add the servers in `new`.
    fn add_server_commands(&self, socket: &Path, new: &HaproxyServers) -> io::Result<Vec<String>> {
        let mut commands = Vec::new();
        for (name, server) in new {
            let options = self
                .server_options_by_service
                .get(&name.0)
                .map(|options| options.join(" "))
                .unwrap_or_default();
            if options.contains("proto h2") && runtime_api::query(socket, "show version")?.starts_with("2.") {
                // Fail, so that HAProxy is reloaded instead. HAProxy 2 would open a new connection
                // for every request to an HTTP/2 server that was added at run time.
                return Err(io::Error::other(
                    "HAProxy 2 does not reuse HTTP/2 connections to backends that are added at run time",
                ));
            }
            commands.push(add_server_command(name, server, &options));
        }
        Ok(commands)
    }

    /// Returns the commands that update the addresses and weights of the servers in the process, and
    /// disable those that are not in `wanted`. With `repeats_all`, they also cover the unchanged servers.
    ///
    /// Servers are enabled before others are disabled, so replacing the only backend of a service
    /// causes no outage. The scheduler `active_backup` needs the opposite order, so that two backends
    /// never take connections at once.
    fn server_update_commands(&mut self, wanted: &HaproxyServers, repeats_all: bool) -> Vec<String> {
        let (mut first, mut then) = (Vec::new(), Vec::new());
        for (name, known) in &mut self.all_servers {
            let HaproxyServer { address: at, weight, .. } =
                wanted.get(name).copied().unwrap_or(HaproxyServer { weight: None, ..*known });
            let server = format!("set server service:{}/{}", name.0, name.1);
            let is_first = (weight > Some(0)) != self.active_backup_services.contains(&name.0);
            let commands = if is_first { &mut first } else { &mut then };
            if repeats_all || known.address != at {
                commands.push(format!("{server} addr {} port {}", at.ip(), at.port()));
            }
            if repeats_all || known.weight != weight {
                match weight {
                    // Set the weight first, so that the server gets no requests with its old
                    // weight.
                    Some(weight) => {
                        commands
                            .extend([format!("{server} weight {weight}"), format!("{server} state ready")]);
                    }
                    None => commands.push(format!("{server} state maint")),
                }
            }
            (known.address, known.weight) = (at, weight);
        }
        first.append(&mut then);
        first
    }
}

/// No quoting is needed: validation restricts names to letters, digits and -_.
/// (`cluster/state/src/validate.rs`), and the options contain no other user text.
fn add_server_command((service, name): &(String, String), server: &HaproxyServer, options: &str) -> String {
    format!(
        "add server service:{service}/{name} {}{} {options}",
        server.address,
        format_server_id_option(server)
    )
}

fn clone_server_entry(
    (name, server): (&(String, String), &HaproxyServer),
) -> ((String, String), HaproxyServer) {
    (name.clone(), *server)
}

#[cfg(test)]
mod tests {
    use komainu_config::document;
    use komainu_proto::domain::Health;
    use komainu_state::{Change, Command};

    use super::*;

    /// Returns a configuration with one service that has the extra `lines` and the given backends.
    fn document_with_backends(lines: &str, servers: &[(&str, &str)]) -> Document {
        let mut text = format!(
            "[[group]]\nname = \"web\"\nvips = [\"192.0.2.100\"]\n[[service]]\nname = \"a\"\ngroup = \"web\"\nvip = \"192.0.2.100\"\n\
             port = 80\nmode = \"http\"\n{lines}\n"
        );
        for (i, (name, more)) in servers.iter().enumerate() {
            text += &format!(
                "[[service.backend]]\nname = \"{name}\"\naddress = \"10.0.0.{}\"\nport = 80\n{more}\n",
                i + 1
            );
        }
        document::parse("services.toml", &text).unwrap().document
    }

    /// Returns a state in which all backends are up except those in `down`.
    fn state_with_backends(lines: &str, servers: &[(&str, &str)], down: &[&str]) -> State {
        let mut state = State::default();
        let change = Change::Apply {
            document: document_with_backends(lines, servers),
            if_revision: None,
            confirm_within_ms: None,
        };
        state.apply(1, &Command::from_leader(0, change)).unwrap();
        let mut service = ServiceState::clone(&state.services[0]);
        for backend in &mut service.backends {
            let is_down = down.contains(&backend.config.name.as_str());
            backend.health = if is_down { Health::Down } else { Health::Up };
        }
        state.services[0] = service.into();
        state
    }

    fn haproxy_weights(lines: &str, servers: &[(&str, &str)], down: &[&str]) -> Vec<Option<u32>> {
        let state = state_with_backends(lines, servers, down);
        servers_from_state(&state).into_values().map(|server| server.weight).collect()
    }

    fn predict(state: &State, store: &PersistenceStore, client: &str) -> Option<String> {
        let client = (&*state.services[0], client.parse().unwrap());
        predict_backend(&servers_from_state(state), store, client, || Some(vec![2, 6, 12]))
    }

    /// The expected backends were recorded from HAProxy 2.6.12.
    #[test]
    fn predicted_backend_is_the_one_that_haproxy_selects() {
        let backends = [("a", "weight = 3"), ("b", ""), ("c", "weight = 2"), ("d", "weight = 0"), ("e", "")];
        let state = state_with_backends("scheduler = \"source_ip\"", &backends, &["e"]);
        for (prefix, expected) in [
            ("127.0.0.", "ccaaccbaaaaacaccbaaaabcbccabbabaccccbcca"),
            ("2001:db8:1:2:3:4:5:", "cacccbaaccaabcacaacacaaaababbbcaaabccccc"),
        ] {
            let backend = |host| predict(&state, &PersistenceStore::default(), &format!("{prefix}{host}"));
            assert_eq!((1..=40).filter_map(backend).collect::<String>(), expected);
        }
    }

    #[test]
    fn stick_table_entry_decides_while_its_backend_is_up() {
        let lines = "scheduler = \"round_robin\"\npersistence_ms = 60000\npersistence_prefix = 24";
        let backends = [("a", ""), ("b", "admin = \"draining\"")];
        let state = state_with_backends(lines, &backends, &[]);
        let id = servers_from_state(&state)[&("a".to_owned(), "b".to_owned())].hash_ring_id.unwrap();
        let store = PersistenceStore::with_entry(state.services[0].id.0, "::ffff:198.51.100.0", id);
        assert_eq!(predict(&state, &store, "198.51.100.7").as_deref(), Some("b"));
        assert_eq!(predict(&state, &store, "198.51.101.7"), None);
        assert_eq!(predict(&state_with_backends(lines, &backends, &["b"]), &store, "198.51.100.7"), None);
    }

    #[test]
    fn weights_follow_health_backup_and_admin_state() {
        let servers = [("a", "weight = 3"), ("b", ""), ("c", "backup = true"), ("d", "weight = 0")];
        assert_eq!(haproxy_weights("", &servers, &[]), [Some(3), Some(1), None, Some(0)]);
        assert_eq!(haproxy_weights("", &servers, &["a", "b"]), [None, None, Some(1), Some(0)]);
        let admin = [("a", "admin = \"draining\""), ("b", "admin = \"disabled\""), ("c", "")];
        assert_eq!(haproxy_weights("", &admin, &[]), [Some(0), None, Some(1)]);
    }

    #[test]
    fn failing_server_is_disabled_only_if_its_service_has_another_one() {
        let name = |service: &str, backend: &str| (service.to_owned(), backend.to_owned());
        let server = |weight: u32| HaproxyServer {
            address: ([10, 0, 0, 1], 80).into(),
            hash_ring_id: None,
            weight: Some(weight),
        };
        let mut servers = HaproxyServers::from([
            (name("db", "active"), server(1)),
            (name("db", "standby"), server(0)),
            (name("web", "a"), server(1)),
            (name("web", "b"), server(1)),
        ]);
        disable_failing_servers(
            &mut servers,
            &ServiceAndBackendNameSet::from([name("db", "active"), name("web", "a")]),
        );
        let weights: Vec<Option<u32>> = servers.values().map(|server| server.weight).collect();
        assert_eq!(weights, [Some(1), Some(0), None, Some(1)]);
    }

    #[test]
    fn weights_keep_their_ratio_within_the_haproxy_range() {
        let large = [("a", "weight = 1000"), ("b", "weight = 500"), ("c", "weight = 1")];
        assert_eq!(haproxy_weights("", &large, &[]), [Some(256), Some(128), Some(1)]);
        assert_eq!(haproxy_weights("slow_start_ms = 5000", &large, &[]), [Some(256), Some(128), Some(1)]);
        let hash = "scheduler = \"source_ip\"";
        assert_eq!(haproxy_weights(hash, &[("a", "weight = 3"), ("b", "")], &[]), [Some(255), Some(85)]);
        assert_eq!(haproxy_weights(hash, &[("a", "weight = 3"), ("b", "")], &["a"]), [None, Some(85)]);
    }

    #[test]
    fn new_server_is_enabled_before_the_old_is_disabled_except_with_active_backup() {
        let server = |last, weight| HaproxyServer {
            address: ([10, 0, 0, last], 80).into(),
            hash_ring_id: None,
            weight,
        };
        let named = |name: &str, server| (("a".to_owned(), name.to_owned()), server);
        let mut live = ServersLoadedInHaproxy {
            all_servers: HaproxyServers::from([
                named("old", server(1, Some(1))),
                named("young", server(2, None)),
            ]),
            ..ServersLoadedInHaproxy::default()
        };
        let wanted = HaproxyServers::from([named("young", server(3, Some(2)))]);
        let expected =
            ["young addr 10.0.0.3 port 80", "young weight 2", "young state ready", "old state maint"];
        assert_eq!(
            live.server_update_commands(&wanted, false),
            expected.map(|command| format!("set server service:a/{command}"))
        );
        assert!(live.server_update_commands(&wanted, false).is_empty());
        assert_eq!(live.server_update_commands(&wanted, true).len(), expected.len() + 1);

        live.active_backup_services.insert("a".to_owned());
        let wanted = HaproxyServers::from([named("old", server(1, Some(1)))]);
        let expected = ["young state maint", "old weight 1", "old state ready"];
        assert_eq!(
            live.server_update_commands(&wanted, false),
            expected.map(|command| format!("set server service:a/{command}"))
        );
    }

    /// These IDs must never change, so that different releases send a client to the same backend.
    #[test]
    fn ring_id_is_unique_and_derived_from_the_server_name() {
        let locations = |names: &[&str]| -> Vec<Option<u32>> {
            let servers: Vec<_> = names.iter().map(|name| (*name, "")).collect();
            let servers =
                haproxy_servers_from_config(&document_with_backends("scheduler = \"source_ip\"", &servers));
            names.iter().map(|name| servers[&("a".to_owned(), (*name).to_owned())].hash_ring_id).collect()
        };
        assert_eq!(locations(&["app-7"]), [Some(20_525)]);
        // These two names have the same hash.
        assert_eq!(locations(&["node-1208"]), locations(&["node-13900"]));
        assert_eq!(locations(&["node-1208", "node-13900"]), [Some(924_548), Some(924_549)]);
        assert_eq!(
            locations(&["node-13900", "node-1208", "app-7"]),
            [Some(924_549), Some(924_548), Some(20_525)]
        );
    }
}
