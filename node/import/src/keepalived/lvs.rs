//! Translates `virtual_server` blocks into ports.

use std::net::IpAddr;

use super::checker::{CHECKERS, CheckSettings, read_checker};
use super::context::{Context, INVALID_VALUE, note_all, note_unknown};
use super::parser::Block;
use super::scripts;
use crate::keys::{Keys, Names};
use crate::notes::Notes;
use crate::plan::{Port, Program, Service, note_unchecked_backend, set_check_ports};
use crate::source::{StatementId, shown_name};
use crate::word_list::is_listed;
use komainu_proto::network_notation::prefix_length;

/// The default of `persistence_timeout` without a value.
const DEFAULT_PERSISTENCE_MS: u64 = 360_000;

/// A `real_server` or `sorry_server`.
struct RealServer {
    id: StatementId,
    address: IpAddr,
    port: u16,
    weight: u64,
    is_sorry_server: bool,
    check: Option<(Keys, Option<u16>)>,
}

/// A translated `virtual_server`, with the addresses of its real servers.
pub struct VirtualServer {
    pub port: Port,
    pub real_addresses: Vec<IpAddr>,
}

/// Returns one entry for each address of the block.
pub fn read_virtual_servers(context: &Context<'_>, block: &Block) -> Vec<VirtualServer> {
    let label = format!("virtual_server {} {}", shown_name(block.word(1)), shown_name(block.word(2)));
    let mut template = Port::new(block.id(), Program::Keepalived, label.trim_end().to_owned());
    let group = context
        .definitions
        .get(&("virtual_server_group", block.word(2)))
        .filter(|_| block.word(1) == "group");
    let entries: Vec<(&Block, usize)> = match group.filter(|group| !group.children.is_empty()) {
        Some(group) => {
            note_all(group, |id| template.notes.translated(id));
            group.children.iter().map(|entry| (entry, 0)).collect()
        }
        None => vec![(block, 1)],
    };
    let servers = entries.into_iter().map(|(entry, at)| {
        let mut port = template.clone();
        let number = if entry.word(at + 1).is_empty() { Ok(0) } else { entry.word(at + 1).parse() };
        match (entry.word(at).parse::<IpAddr>(), number) {
            (Ok(vip), Ok(number)) if !vip.is_loopback() && !vip.is_unspecified() => {
                (port.vips, port.number) = (vec![vip], number)
            }
            _ if entry.word(at) == "fwmark" => port.notes.block(
                entry.id(),
                "firewall rules outside this file select the traffic; a port range may replace them",
            ),
            _ => port
                .notes
                .block(entry.id(), "expected one IP address, which is not a loopback address, and a port"),
        }
        let real_addresses = read_service(block, &mut port);
        if context.marks_groups && group.is_some() {
            // IPVS has one service for each protocol and family. No table of HAProxy has a space in its name.
            let family = if port.vips.iter().all(IpAddr::is_ipv4) { 4 } else { 6 };
            let table = format!("{} {}{family}", block.word(2), if port.is_udp { "udp" } else { "tcp" });
            for service in port.services.iter_mut().filter(|service| service.keys.has("persistence_ms")) {
                service.persistence_table = Some(table.clone());
            }
        }
        VirtualServer { port, real_addresses }
    });
    servers.collect()
}

fn read_service(block: &Block, port: &mut Port) -> Vec<IpAddr> {
    let notes = &mut port.notes;
    notes.translated(block.id());
    let name = port.vips.first().map_or_else(String::new, |vip| format!("vs-{vip}-{}", port.number));
    let mut service = Service { name, mode: "nat-transparent", ..Service::default() };
    let (mut scheduler, mut settings, mut hashes_port) = ("wlc", CheckSettings::default(), false);
    for child in block.children.iter().filter(|child| !is_listed("real_server sorry_server", child.word(0))) {
        let (id, value) = (child.id(), child.word(1));
        if settings.read(child, notes) {
            continue;
        }
        match child.word(0) {
            "lb_algo" | "lvs_sched" if is_listed("rr wrr lc wlc sh mh fo", value) => scheduler = value,
            "lb_algo" | "lvs_sched" if is_listed("sed nq twos ovf lblc lblcr dh", value) => {
                scheduler = "wlc";
                notes.differs(id, "scheduler", "the scheduler is least_conn");
            }
            "lb_kind" | "lvs_method" if is_listed("NAT DR TUN", value) => {
                service.mode = mode_of(value);
                if child.statement.words.len() > 2 && child.statement.words_from(2) != ["type", "ipip"] {
                    notes.block(id, "only IP-in-IP tunnels are imported; see the key encapsulation");
                }
            }
            "protocol" if is_listed("TCP UDP", &value.to_ascii_uppercase()) => {
                port.is_udp = value.eq_ignore_ascii_case("udp")
            }
            "protocol" if value.eq_ignore_ascii_case("sctp") => {
                notes.block(id, "Komainu does not balance SCTP")
            }
            "persistence_timeout" if value.is_empty() || child.milliseconds().is_some() => {
                let ms = child.milliseconds().unwrap_or(DEFAULT_PERSISTENCE_MS);
                if ms > 0 {
                    service
                        .keys
                        .set("persistence_ms", notes.clamp(id, "persistence_ms", ms, 1000, 86_400_000));
                }
            }
            "persistence_granularity" if prefix_length(value).is_some() => {
                let key = if port.vips.iter().all(IpAddr::is_ipv4) {
                    "persistence_prefix"
                } else {
                    "persistence_prefix6"
                };
                service.keys.set(key, u64::from(prefix_length(value).unwrap_or_default()));
            }
            "lb_algo"
            | "lvs_sched"
            | "lb_kind"
            | "lvs_method"
            | "protocol"
            | "persistence_timeout"
            | "persistence_granularity" => {
                notes.differs(id, "mistake", INVALID_VALUE);
            }
            "ops" => service.keys.set("udp_flows", "datagram"),
            "sh-port" | "mh-port" | "flag-2" => hashes_port = true,
            "sh-fallback" | "mh-fallback" | "flag-1" | "ip_family" => {}
            "nat_mask" | "ha_suspend" | "hashed" => {
                notes.ignore(id, "it has no effect on forwarding");
                continue;
            }
            "quorum" | "hysteresis" | "quorum_up" | "quorum_down" => notes.differs(
                id,
                "health_check",
                "the service works while any backend is up, and runs no script",
            ),
            _ => read_shared_setting(child, &mut service, notes),
        }
        notes.translated(id);
    }
    if block.children.iter().all(|child| child.word(0) != "protocol") {
        port.is_udp = true;
        notes.differs(
            block.id(),
            "mistake",
            "without `protocol`, keepalived 2.2 balances UDP, and so does the import",
        );
        notes.task(
            block.id(),
            "If this virtual server is meant for TCP, add `protocol TCP` and import again.",
        );
    }
    if !service.keys.has("persistence_ms") {
        service.keys.remove("persistence_prefix");
        service.keys.remove("persistence_prefix6");
    }
    if service.mode == "tunnel" {
        service.keys.set("encapsulation", "ipip");
    }
    let mut servers: Vec<RealServer> = Vec::new();
    for child in block.children.iter().filter(|child| is_listed("real_server sorry_server", child.word(0))) {
        let Some(server) = read_real_server(child, port.number, settings.clone(), &mut service, notes) else {
            continue;
        };
        let check = |server: &RealServer| server.check.as_ref().map(|(keys, _)| keys.clone());
        let first = servers.iter().find(|other| !other.is_sorry_server);
        if !server.is_sorry_server && first.is_some_and(|first| check(first) != check(&server)) {
            notes.differs(
                child.id(),
                "health_check",
                "all backends of a service share the check of one real server",
            );
        }
        servers.push(server);
    }
    if servers.iter().any(|server| server.check.is_some()) {
        servers
            .iter()
            .filter(|server| server.check.is_none())
            .for_each(|server| note_unchecked_backend(server.id, notes));
    }
    set_scheduler(&mut service, scheduler, hashes_port, &mut servers);
    if !port.is_udp {
        service.keys.remove("udp_flows");
    } else if service.keys.has("udp_flows") {
        service.keys.remove("scheduler");
        notes.differs(block.id(), "scheduler", "datagrams are distributed by weight, whatever the scheduler");
    }
    add_backends(&mut service, &servers);
    port.services.push(service);
    servers.iter().map(|server| server.address).collect()
}

fn mode_of(method: &str) -> &'static str {
    match method {
        "DR" => "dsr",
        "TUN" => "tunnel",
        _ => "nat-transparent",
    }
}

/// Reads a statement that virtual servers and real servers have in common.
fn read_shared_setting(child: &Block, service: &mut Service, notes: &mut Notes) {
    let id = child.id();
    match child.word(0) {
        "inhibit_on_failure" | "sorry_server_inhibit" => service.keys.set("dead_backend", "keep"),
        "smtp_alert" => super::context::note_alerts(child, notes),
        "lb_kind" | "lvs_method" | "sorry_server_lvs_method" if mode_of(child.word(1)) == service.mode => {}
        "notify_up" | "notify_down" => {
            notes.differs(
                id,
                "hook",
                "no script runs when a backend goes up or down; a webhook alert can replace it",
            );
            if scripts::stops_keepalived(child.word(1)) || child.word(0) == "notify_down" {
                notes.task(id, "If this script stops keepalived to move the VIP, add a check of the program to the group's `track` list instead.");
            }
        }
        "uthreshold" | "lthreshold" => {
            notes.differs(id, "limit", "connections to a backend are not limited in this mode")
        }
        _ => note_unknown(child, notes),
    }
}

fn read_real_server(
    block: &Block,
    service_port: u16,
    mut settings: CheckSettings,
    service: &mut Service,
    notes: &mut Notes,
) -> Option<RealServer> {
    let number = if block.word(2).is_empty() { Ok(0) } else { block.word(2).parse::<u16>() };
    let (Ok(address), Ok(number)) = (block.word(1).parse::<IpAddr>(), number) else {
        note_all(block, |id| notes.block(id, "expected a real server with an IP address and a port"));
        return None;
    };
    notes.translated(block.id());
    // Only NAT can change the port. keepalived still checks the port that is written.
    let port = if number == 0 || service.mode != "nat-transparent" { service_port } else { number };
    let mut server = RealServer {
        id: block.id(),
        address,
        port,
        weight: 1,
        is_sorry_server: block.word(0) == "sorry_server",
        check: None,
    };
    let (checkers, others): (Vec<&Block>, Vec<&Block>) =
        block.children.iter().partition(|child| is_listed(CHECKERS, child.word(0)));
    for child in others {
        match (child.word(0), child.word(1).parse()) {
            _ if settings.read(child, notes) => {}
            ("weight", Ok(weight @ 0..=65_535)) => server.weight = weight,
            ("weight", _) => notes.differs(child.id(), "mistake", INVALID_VALUE),
            _ => read_shared_setting(child, service, notes),
        }
        notes.translated(child.id());
    }
    if let Some((first, further)) = checkers.split_first() {
        let (keys, check_port) = read_checker(first, block.word(1), settings, notes);
        server.check = Some((keys, check_port.or((number != 0).then_some(number))));
        further.iter().for_each(|other| {
            note_all(other, |id| {
                notes.differs(id, "health_check", "only the first check of a real server is imported")
            })
        });
    }
    Some(server)
}

fn set_scheduler(service: &mut Service, scheduler: &str, hashes_port: bool, servers: &mut [RealServer]) {
    let name = match scheduler {
        "rr" | "wrr" => "round_robin",
        "sh" | "mh" if hashes_port => "maglev",
        "sh" | "mh" => "source_ip",
        "fo" => "active_backup",
        _ => "least_conn",
    };
    service.keys.set("scheduler", name);
    service.keys.set("failback", scheduler == "fo");
    if scheduler == "fo" {
        servers.sort_by_key(|server| (server.is_sorry_server, std::cmp::Reverse(server.weight)));
    }
    // Komainu's weights end at 1000, and some schedulers only tell 0 from the other weights.
    let largest = servers.iter().map(|server| server.weight).max().unwrap_or(0).max(1000);
    for server in servers {
        server.weight = if is_listed("rr lc fo", scheduler) {
            server.weight.min(1)
        } else {
            (server.weight * 1000).div_ceil(largest)
        };
    }
}

fn add_backends(service: &mut Service, servers: &[RealServer]) {
    let mut names = Names::default();
    for server in servers {
        let name = if server.is_sorry_server { "sorry".to_owned() } else { format!("rs-{}", server.address) };
        let mut backend =
            Keys::default().with("name", names.unique(&name, server.port)).with("address", server.address);
        if server.port != 0 {
            backend.set("port", server.port);
        }
        if server.weight != 1 {
            backend.set("weight", server.weight);
        }
        service
            .backends
            .push(backend.with("backup", server.is_sorry_server && !service.keys.has("failback")));
    }
    let Some((keys, _)) = servers.iter().find_map(|server| server.check.as_ref()) else {
        return service.health.set("type", "none");
    };
    service.health = keys.clone();
    let ports = servers.iter().map(|server| {
        (server.port, server.check.as_ref().and_then(|(_, port)| *port).unwrap_or(server.port))
    });
    set_check_ports(service, &ports.collect::<Vec<_>>());
}
