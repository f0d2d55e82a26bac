//! Sends the pings and the ARP and neighbour discovery requests of the judge, and collects the responses.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use komainu_health::probe::NetworkProber;
use komainu_networks::{Host, MacAddress, PING_TIMEOUT, Request};
use komainu_packet::lane::SharedPacketDataPath;
use komainu_packet::segment::{NeighbourProber, NeighbourRequest, SeenHost};
use komainu_proto::domain::{CheckType, HealthCheck};
use tokio::task::JoinSet;

/// The sockets and the running pings.
pub(super) struct Prober {
    data_path: SharedPacketDataPath,
    ping_prober: NetworkProber,
    pings: JoinSet<Option<Host>>,
    /// These sockets see every ARP and IPv6 packet of the host, so they are open only while they are needed.
    sockets: Option<NeighbourProber>,
    has_sent_requests: bool,
    has_reported_error: bool,
}

/// The hosts from which the prober has received a message.
#[derive(Default)]
pub(super) struct SeenHosts {
    /// The hosts that have responded. The reply to a ping has no MAC address.
    pub(super) responders: Vec<(Host, Option<MacAddress>)>,
    /// Some hosts that have sent a request of their own.
    pub(super) requesters: Vec<Host>,
}

impl Prober {
    pub(super) fn new(data_path: SharedPacketDataPath) -> Prober {
        Prober {
            data_path,
            ping_prober: NetworkProber::without_root_certificates(),
            pings: JoinSet::new(),
            sockets: None,
            has_sent_requests: false,
            has_reported_error: false,
        }
    }

    pub(super) fn start_pings(&mut self, hosts: Vec<Host>) {
        for host in hosts {
            let prober = self.ping_prober.clone();
            self.pings.spawn(async move {
                let timeout_ms = PING_TIMEOUT.as_millis() as u32;
                let check = HealthCheck { kind: CheckType::Icmp, timeout_ms, ..HealthCheck::default() };
                let result = prober.check(SocketAddr::new(host.address, 0), &check, false).await;
                result.has_passed().then_some(host)
            });
        }
    }

    /// Returns the next host that replies to its ping, or `None` once all pings have ended.
    pub(super) async fn next_ping_responder(&mut self) -> Option<Host> {
        loop {
            if let Ok(Some(host)) = self.pings.join_next().await? {
                return Some(host);
            }
        }
    }

    /// Sends requests. An error counts as packet loss.
    pub(super) fn send(&mut self, requests: &[Request]) {
        self.has_sent_requests = true;
        self.open_sockets();
        let Some(sockets) = &self.sockets else { return };
        let links = self.data_path.links();
        let snapshot = self.data_path.network_snapshot();
        for &Request { host, mac, source } in requests {
            let link = &links[host.interface];
            if let Some((kernel_link, own_mac)) = snapshot.link(&link.name).zip(link.mac) {
                let request = NeighbourRequest { target: host.address, target_mac: mac, source };
                sockets.send(kernel_link.index, own_mac, request);
            }
        }
    }

    /// Returns the hosts that have been seen since the previous call.
    pub(super) fn take_seen_hosts(&mut self) -> SeenHosts {
        let mut seen = SeenHosts::default();
        while let Some(ping) = self.pings.try_join_next() {
            seen.responders.extend(ping.ok().flatten().map(|host| (host, None)));
        }
        let Some(sockets) = &self.sockets else { return seen };
        let snapshot = self.data_path.network_snapshot();
        let links = self.data_path.links().into_iter().enumerate();
        let positions: BTreeMap<u32, usize> =
            links.filter_map(|(position, link)| Some((snapshot.link(&link.name)?.index, position))).collect();
        let host_of =
            |seen: &SeenHost| Some(Host { interface: *positions.get(&seen.ifindex)?, address: seen.address });
        let responders = sockets.take_responders();
        seen.responders.extend(responders.iter().filter_map(|seen| Some((host_of(seen)?, Some(seen.mac)))));
        seen.requesters.extend(sockets.take_requesters().iter().filter_map(host_of));
        seen
    }

    /// Cancels the remaining pings. The sockets stay open if the round has used them, or if `keeps_listening`.
    pub(super) fn end_round(&mut self, keeps_listening: bool) {
        self.pings = JoinSet::new();
        let has_sent_requests = std::mem::take(&mut self.has_sent_requests);
        if keeps_listening {
            self.open_sockets();
        } else if let Some(unused) = self.sockets.take_if(|_| !has_sent_requests) {
            // Closing a packet socket blocks.
            tokio::task::spawn_blocking(move || drop(unused));
        }
    }

    fn open_sockets(&mut self) {
        if self.sockets.is_some() {
            return;
        }
        match NeighbourProber::open() {
            Ok(sockets) => self.sockets = Some(sockets),
            Err(_) if self.has_reported_error => {}
            Err(error) => tracing::error!(%error, "failed to open the sockets that probe the networks"),
        }
        self.has_reported_error = self.sockets.is_none();
    }
}

/// Returns a function that lists the kernel's neighbours on an interface, the recently confirmed ones first.
pub(super) fn read_neighbour_table(data_path: &SharedPacketDataPath) -> impl Fn(usize) -> Vec<IpAddr> {
    let snapshot = data_path.network_snapshot();
    let links = data_path.links();
    move |position| {
        let ifindex = snapshot.link(&links[position].name).map(|link| link.index);
        let on_link = snapshot.neighbours.iter().filter(|((index, _), _)| Some(*index) == ifindex);
        let mut hosts: Vec<(bool, IpAddr)> = on_link.map(|((_, host), entry)| (entry.stale, *host)).collect();
        hosts.sort_unstable();
        hosts.into_iter().map(|(_, host)| host).collect()
    }
}
