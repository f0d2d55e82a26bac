//! Lets the standby probe VIPs that deliver traffic to a local program on the owner. A tracked
//! health check uses the loopback interface, so it cannot detect a fault between the clients and
//! that program.
//!
//! The standby pings each VIP, and probes the ports of the group's tracked checks. A port that does
//! not respond is not always a fault: the program may listen only on 127.0.0.1, and a firewall may
//! admit only some clients. [`VipProbeHistory::failure`] has the rules that tell these cases apart.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use komainu_cluster::ClusterView;
use komainu_cluster::node_names::node_name;
use komainu_health::probe::{NetworkProber, Outcome};
use komainu_packet::lane::SharedPacketDataPath;
use komainu_proto::diagnostics::Warning;
use komainu_proto::domain::{CheckType, HealthCheck, Ports, Protocol, TrackedCheck};
use komainu_proto::network::same_prefix;
use komainu_state::{GroupState, State};
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;

use super::VipProber;
use super::connect::{CONNECT_TIMEOUT, ProbeFailure};
use super::schedule::DueProbe;
use super::targets::{LocalNetwork, ProbePath, ProbeSpec, is_routable_source_for_vip, probe_path};
use super::{read_local_network, routed, run_probe};
use crate::host_network::neighbours;

/// The interval between two rounds of probes.
const PROBE_ROUND_INTERVAL: Duration = Duration::from_secs(2);
/// The number of consecutive failed rounds that confirm a fault.
const FAILED_PROBE_ROUNDS_UNTIL_FAULT: u32 = 3;
/// The number of probe rounds between ARP checks of an unresponsive VIP.
const ROUNDS_PER_ARP_CHECK: u32 = 5;
/// The maximum number of VIPs that are probed at once.
const MAX_CONCURRENT_VIPS: usize = 32;

type ProbeResult = Result<(), ProbeFailure>;

/// A VIP with local delivery that this node probes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct LocalVip {
    group: String,
    owner: String,
    /// The probe parameters for pinging the VIP. The port is 0.
    path: ProbeSpec,
    ports: Vec<ProbeSpec>,
    /// Whether to report a fault even if the VIP has never replied. This is true for a TCP port
    /// behind a router, where ARP cannot show whether the VIP is reachable.
    fails_if_never_replied: bool,
}

/// The recent probe results of one port.
#[derive(Debug, Default)]
struct PortProbeHistory {
    has_succeeded: bool,
    consecutive_failures: u32,
    newest_failure: Option<ProbeFailure>,
}

/// The probe results of one VIP since its owner or its ports last changed.
#[derive(Debug, Default)]
struct VipProbeHistory {
    has_replied: bool,
    /// The number of consecutive rounds in which no probe got a reply.
    rounds_without_reply: u32,
    /// True if the next hop does not answer ARP or neighbour discovery. The next hop is the VIP
    /// itself, or the gateway for a routed VIP.
    is_next_hop_missing: bool,
    /// The history of each of [`LocalVip::ports`].
    ports: Vec<PortProbeHistory>,
}

impl VipProbeHistory {
    fn add_round(&mut self, ping: &ProbeResult, ports: Vec<ProbeResult>) {
        let mut results = ports.iter().chain(std::iter::once(ping));
        if results.clone().any(|result| matches!(result, Ok(()) | Err(ProbeFailure::Refused))) {
            (self.has_replied, self.rounds_without_reply, self.is_next_hop_missing) = (true, 0, false);
        } else if !results.any(|result| matches!(result, Err(ProbeFailure::NotProbed(_)))) {
            self.rounds_without_reply = self.rounds_without_reply.saturating_add(1);
        }
        self.ports.resize_with(ports.len(), PortProbeHistory::default);
        for (port, result) in self.ports.iter_mut().zip(ports) {
            match result {
                Ok(()) => (port.has_succeeded, port.consecutive_failures) = (true, 0),
                Err(ProbeFailure::NotProbed(_)) => {}
                Err(failure) => {
                    port.consecutive_failures = port.consecutive_failures.saturating_add(1);
                    port.newest_failure = Some(failure);
                }
            }
        }
    }

    fn is_arp_check_due(&self) -> bool {
        // The ARP check takes the place of the last failed round.
        let rounds = self.rounds_without_reply.checked_sub(FAILED_PROBE_ROUNDS_UNTIL_FAULT - 1);
        rounds.is_some_and(|rounds| rounds.is_multiple_of(ROUNDS_PER_ARP_CHECK))
    }

    /// Returns the reason why the VIP fails its probes, if any. A VIP or port that has never
    /// replied is normally not reported. The exceptions are an unreachable next hop and
    /// [`LocalVip::fails_if_never_replied`].
    fn failure(&self, vip: &LocalVip) -> Option<String> {
        if self.is_next_hop_missing {
            let next_hop = if vip.path.is_routed { "the gateway" } else { "the VIP" };
            return Some(format!("ARP or neighbour discovery for {next_hop} gets no response"));
        }
        if self.rounds_without_reply >= FAILED_PROBE_ROUNDS_UNTIL_FAULT
            && (self.has_replied || vip.fails_if_never_replied)
        {
            return Some("the VIP responds to no probe".to_owned());
        }
        self.ports.iter().zip(&vip.ports).find_map(|(port, spec)| {
            let probe_rounds_show_fault =
                port.has_succeeded && port.consecutive_failures >= FAILED_PROBE_ROUNDS_UNTIL_FAULT;
            let failure = port.newest_failure.as_ref().filter(|_| probe_rounds_show_fault)?;
            let probe = if spec.dns_query_name.is_some() { "a DNS query" } else { "a connection" };
            Some(format!("{probe} to port {} {failure}", spec.destination.port()))
        })
    }

    fn warning(&self, vip: &LocalVip, node: &str) -> Option<Warning> {
        Some(Warning::LocalDeliveryProbeFailed {
            reason: self.failure(vip)?,
            vip: vip.path.destination.ip().to_string(),
            group: vip.group.clone(),
            node: node.to_owned(),
            owner: vip.owner.clone(),
        })
    }
}

/// Probes the VIPs that use local delivery. Runs for as long as the node runs.
pub(super) async fn probe_local_delivery(prober: &Arc<VipProber>) {
    let (probes, lane) = (&prober.results, &prober.data_path);
    let mut histories: BTreeMap<LocalVip, VipProbeHistory> = BTreeMap::new();
    let mut rounds = tokio::time::interval(PROBE_ROUND_INTERVAL);
    rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        rounds.tick().await;
        let view = prober.cluster.current_cluster_view();
        let place = read_local_network(prober);
        let subnets: Vec<(IpAddr, u8)> = lane.links().into_iter().flat_map(|link| link.addresses).collect();
        let vips = select_vips_to_probe(&view, &place, &subnets);
        let mut previous = std::mem::take(&mut histories);
        for batch in vips.chunks(MAX_CONCURRENT_VIPS) {
            let mut running = JoinSet::new();
            for vip in batch {
                running.spawn(probe_vip(prober.clone(), vip.clone()));
            }
            for (vip, ping, ports) in running.join_all().await {
                let mut history = previous.remove(&vip).unwrap_or_default();
                history.add_round(&ping, ports);
                histories.insert(vip, history);
            }
        }
        check_next_hops(lane, &mut histories).await;
        let warnings = histories.iter().filter_map(|(vip, history)| history.warning(vip, &view.node.name));
        *probes.local_delivery_warnings() = warnings.collect();
    }
}

/// Returns the VIPs that this node probes. `subnets` has the addresses of all interfaces of the data
/// path.
fn select_vips_to_probe(view: &ClusterView, place: &LocalNetwork, subnets: &[(IpAddr, u8)]) -> Vec<LocalVip> {
    let mut vips = Vec::new();
    for group in view.state.groups.iter().filter(|group| group.config.delivers_to_host_stack()) {
        let (Some(owner), Some(ProbePath::OverNetwork)) = (group.owner, probe_path(view, group)) else {
            continue;
        };
        for &vip in group.config.vips.iter().chain(&group.config.inside_vips) {
            // A probe has no interface to which it could scope a link-local address.
            if komainu_packet::netlink::is_ipv6_link_local(vip) {
                continue;
            }
            let on_link = subnets.iter().find(|(own, len)| same_prefix(*own, vip, *len));
            let may_be_routed = group.config.vips.contains(&vip);
            let routable = place
                .addresses
                .iter()
                .find(|(own, _)| may_be_routed && is_routable_source_for_vip(*own, vip));
            let Some(&(source, _)) = on_link.or(routable) else { continue };
            let path = ProbeSpec {
                destination: SocketAddr::new(vip, 0),
                source,
                ownership_epoch: group.epoch,
                dns_query_name: None,
                is_sent_over_network: true,
                is_routed: on_link.is_none(),
                may_be_blocked: place.has_routed_fabric,
            };
            if routed::reason_to_skip_probe(view, place, &path).is_some() {
                continue;
            }
            let checks = group.config.track.iter();
            let ports: Vec<ProbeSpec> = checks
                .filter_map(|tracked| probe_for_tracked_check_port(&view.state, group, tracked, &path))
                .collect();
            let fails_if_never_replied = path.is_routed
                && !path.may_be_blocked
                && ports.iter().any(|port| port.dns_query_name.is_none());
            let (group, owner) = (group.config.name.clone(), node_name(view, owner));
            vips.push(LocalVip { group, owner, path, ports, fails_if_never_replied });
        }
    }
    vips
}

/// Returns the probe for a tracked health check's port. Returns `None` unless the VIP delivers that
/// port to a local program.
fn probe_for_tracked_check_port(
    state: &State,
    group: &GroupState,
    tracked: &TrackedCheck,
    path: &ProbeSpec,
) -> Option<ProbeSpec> {
    let (check, vip) = (&tracked.check, path.destination.ip());
    let port = check.port.filter(|_| check.kind.is_answered() && tracked.endpoint().ip().is_loopback())?;
    let is_dns = check.kind == CheckType::Dns;
    let protocol = if is_dns { Protocol::Udp } else { Protocol::Tcp };
    let ports = Ports::new(port, None);
    let is_listed =
        group.config.local_ports.iter().any(|p| p.protocol == protocol && ports.is_within(p.ports()));
    let is_balanced = state.services.iter().any(|service| {
        let config = &service.config;
        let redirect_port = config.http.as_ref().and_then(|http| http.redirect_from);
        config.protocol == protocol
            && config.addresses().contains(&vip)
            && (ports.is_within(config.ports()) || redirect_port == Some(port))
    });
    ((group.config.local || is_listed) && !is_balanced).then(|| ProbeSpec {
        destination: SocketAddr::new(vip, port),
        dns_query_name: is_dns.then(|| check.host.clone()),
        ..path.clone()
    })
}

/// Sends all probes of a VIP at once. Returns the results of the ping and of each port.
async fn probe_vip(prober: Arc<VipProber>, vip: LocalVip) -> (LocalVip, ProbeResult, Vec<ProbeResult>) {
    let mut running = JoinSet::new();
    for (index, spec) in vip.ports.iter().enumerate() {
        let due = DueProbe { spec: spec.clone(), service: None, has_unconfirmed_failures: false };
        let probe = run_probe(prober.clone(), due);
        running.spawn(async move { (index, probe.await.result) });
    }
    let ping = probe_with_ping(vip.path.destination).await;
    let ports: BTreeMap<usize, ProbeResult> = running.join_all().await.into_iter().collect();
    (vip, ping, ports.into_values().collect())
}

async fn probe_with_ping(address: SocketAddr) -> ProbeResult {
    let timeout_ms = CONNECT_TIMEOUT.as_millis() as u32;
    let check = HealthCheck { kind: CheckType::Icmp, timeout_ms, ..HealthCheck::default() };
    let prober = NetworkProber::without_root_certificates();
    let result = prober.check(address, &check, false).await;
    match result.outcome {
        Outcome::Passed => Ok(()),
        Outcome::Failed => Err(ProbeFailure::Unreachable(result.reason)),
        Outcome::Inconclusive => Err(ProbeFailure::NotProbed(result.reason)),
    }
}

/// Checks the next hop of each unresponsive VIP with ARP or neighbour discovery.
async fn check_next_hops(lane: &SharedPacketDataPath, histories: &mut BTreeMap<LocalVip, VipProbeHistory>) {
    let gateways = lane.gateways();
    let next_hops = |vip: &LocalVip| {
        if vip.path.is_routed { gateways.clone() } else { vec![vip.path.destination.ip()] }
    };
    let mut addresses = BTreeSet::new();
    for (vip, history) in histories.iter() {
        if history.is_arp_check_due() {
            addresses.extend(next_hops(vip));
        }
    }
    if addresses.is_empty() {
        return;
    }
    let (lane, addresses) = (lane.clone(), Vec::from_iter(addresses));
    let search = tokio::task::spawn_blocking(move || neighbours::probe_addresses(&lane, &addresses, &[]));
    let Ok(found) = search.await else { return };
    for (vip, history) in histories.iter_mut().filter(|(_, history)| history.is_arp_check_due()) {
        let hops = next_hops(vip);
        history.is_next_hop_missing = !hops.is_empty() && !found.iter().any(|n| hops.contains(&n.address));
    }
}

#[cfg(test)]
mod tests {
    use komainu_proto::diagnostics::testing::assert_raised_and_cleared;
    use komainu_state::{Change, Command};

    use super::*;

    fn path_to_vip() -> ProbeSpec {
        ProbeSpec {
            destination: SocketAddr::from(([192, 0, 2, 100], 0)),
            source: IpAddr::from([192, 0, 2, 12]),
            ownership_epoch: 1,
            dns_query_name: None,
            is_sent_over_network: true,
            is_routed: false,
            may_be_blocked: false,
        }
    }

    /// Each round has one character for the ping and one for a port: `.` is a success, `r` is a
    /// refusal and `x` is a timeout.
    fn probe_rounds_show_fault(rounds: &str, fails_if_never_replied: bool) -> bool {
        let result = |symbol: u8| match symbol {
            b'.' => Ok(()),
            b'r' => Err(ProbeFailure::Refused),
            _ => Err(ProbeFailure::TimedOut),
        };
        let mut history = VipProbeHistory::default();
        for round in rounds.split(' ').map(str::as_bytes) {
            history.add_round(&result(round[0]), vec![result(round[1])]);
        }
        let (path, ports) = (path_to_vip(), vec![path_to_vip()]);
        let vip = LocalVip {
            group: "web".to_owned(),
            owner: "lb1".to_owned(),
            path,
            ports,
            fails_if_never_replied,
        };
        history.failure(&vip).is_some()
    }

    #[test]
    fn vip_is_faulty_only_if_something_that_responded_stops_responding() {
        for rounds in [".r .r .r", ".x .x .x", "xx xx xx", ".. x. x. x.", ".. xx xx", ".. xx xx xx .."] {
            assert!(!probe_rounds_show_fault(rounds, false), "{rounds}");
        }
        for rounds in [".. .x .x .x", ".. .r .r .r", ".r xx xx xx", "xr xx xx xx"] {
            assert!(probe_rounds_show_fault(rounds, false), "{rounds}");
        }
    }

    #[test]
    fn routed_vip_must_reply_to_some_probe() {
        assert!(probe_rounds_show_fault("xx xx xx", true));
        assert!(!probe_rounds_show_fault("xr xr xr", true));
    }

    #[test]
    fn only_published_ports_of_local_programs_are_probed() {
        let text = r#"
            [[group]]
            name = "web"
            vips = ["192.0.2.100"]
            local_ports = ["tcp/80-90", "udp/53"]
            track = [
                { port = 80 },
                { port = 53 },
                { port = 8404 },
                { port = 81, address = "192.0.2.1" },
                { type = "dns", port = 53, host = "example.com" },
            ]
        "#;
        let document = komainu_config::document::parse("services.toml", text).unwrap().document;
        let mut state = State::default();
        let change = Change::Apply { document, if_revision: None, confirm_within_ms: None };
        state.apply(1, &Command::from_leader(0, change)).unwrap();
        let group = &state.groups[0];
        let probes = group
            .config
            .track
            .iter()
            .filter_map(|t| probe_for_tracked_check_port(&state, group, t, &path_to_vip()));
        let found: Vec<(u16, bool)> =
            probes.map(|p| (p.destination.port(), p.dns_query_name.is_some())).collect();
        assert_eq!(found, [(80, false), (53, true)]);
    }

    #[test]
    fn silent_vip_is_reported_until_it_replies() {
        let (group, owner) = ("web".to_owned(), "lb1".to_owned());
        let vip =
            LocalVip { group, owner, path: path_to_vip(), ports: Vec::new(), fails_if_never_replied: true };
        let mut history = VipProbeHistory::default();
        let [silent, replying] = [Err(ProbeFailure::TimedOut), Ok(())].map(|ping| {
            (0..FAILED_PROBE_ROUNDS_UNTIL_FAULT).for_each(|_| history.add_round(&ping, Vec::new()));
            history.warning(&vip, "lb2")
        });
        assert_raised_and_cleared("local_delivery_probe_failed", silent, replying);
    }
}
