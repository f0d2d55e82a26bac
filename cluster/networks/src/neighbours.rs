//! Finds out which balancer is cut off from a network.
//!
//! Once a second, each balancer probes the other balancers. Two balancers that lose each other cannot tell
//! which one is cut off, so both then search for a third host. A network is lost only if that host responds
//! to the other balancer alone.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;

use crate::history::{MISSES_OF_INTERMITTENT_HOST, MISSES_UNTIL_DOUBT, ProbeHistory};
use crate::layout::MacAddress;

/// One step of a search probes this many hosts. Each source of candidates supplies at most as many.
pub(crate) const SEARCH_WIDTH: usize = 4;
/// After this many misses, a silence is reported although no other balancer fares better.
const MISSES_UNTIL_SILENT: u32 = 7;
/// After this many misses, a search continues with one host a second.
const MISSES_OF_FULL_SEARCH: u32 = 10;

/// The result for a network.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NetworkState {
    /// There is a response, or none is expected.
    Normal,
    /// An expected response is missing, and no other balancer is known to fare better.
    Silent,
    /// Only another balancer gets responses.
    Lost,
}

/// The probes of one network.
#[derive(Debug, Default)]
pub(crate) struct NetworkContact {
    pub(crate) has_reached_peer: bool,
    /// The hosts whose own requests this node has overheard, the newest first.
    pub(crate) requesters: VecDeque<IpAddr>,
    /// The hosts that responded in the latest complete second.
    pub(crate) responders: BTreeMap<IpAddr, MacAddress>,
    /// The hosts that have responded since then.
    new_responders: BTreeMap<IpAddr, MacAddress>,
    targets: BTreeSet<IpAddr>,
    /// One address of each other balancer that is running and has a link.
    peers: BTreeMap<IpAddr, ProbeHistory>,
    has_router: bool,
    any_host: ProbeHistory,
    /// The host that the latest search has found.
    third_host: Option<IpAddr>,
    search_position: usize,
}

impl NetworkContact {
    /// Selects the hosts of one second. `of_peers` respond to other balancers, and `candidates` lists further hosts.
    pub(crate) fn select_targets(
        &mut self,
        peers: &[IpAddr],
        has_router: bool,
        of_peers: &[IpAddr],
        candidates: impl FnOnce() -> Vec<IpAddr>,
    ) {
        self.targets = peers.iter().copied().collect();
        if !peers.iter().any(|peer| self.responders.contains_key(peer)) {
            self.targets.extend(self.third_host);
        }
        if self.any_host.misses == 0 {
            self.search_position = 0;
        } else {
            self.targets.extend(of_peers.first());
            self.search(candidates());
        }
        // A balancer that has just returned gets the full time to respond.
        let has_peer_returned = self.peers.is_empty() && !peers.is_empty();
        if has_peer_returned && self.state() == NetworkState::Normal && self.any_host.worse_comparisons == 0 {
            self.any_host.misses = self.any_host.misses.min(1);
        }
        self.has_router = has_router;
        self.peers.retain(|peer, _| peers.contains(peer));
        for peer in peers {
            self.peers.entry(*peer).or_default();
        }
    }

    fn search(&mut self, mut candidates: Vec<IpAddr>) {
        self.targets.extend(self.requesters.front());
        candidates.extend(&self.requesters);
        let width = if self.any_host.misses <= MISSES_OF_FULL_SEARCH { SEARCH_WIDTH } else { 1 };
        self.search_position %= candidates.len().max(1);
        self.targets.extend(candidates.iter().cycle().skip(self.search_position).take(width));
        self.search_position += width;
    }

    /// Returns the selected hosts that have not responded yet.
    pub(crate) fn awaited_hosts(&self) -> impl Iterator<Item = IpAddr> {
        self.targets.iter().copied().filter(|host| !self.new_responders.contains_key(host))
    }

    /// Records a response to ARP or neighbour discovery, if the host is selected or `is_router`.
    pub(crate) fn record_response(&mut self, host: IpAddr, mac: MacAddress, is_router: bool) {
        if is_router || self.targets.contains(&host) {
            self.new_responders.insert(host, mac);
        }
    }

    pub(crate) fn record_requester(&mut self, host: IpAddr) {
        if !self.requesters.contains(&host) {
            self.requesters.truncate(SEARCH_WIDTH - 1);
            self.requesters.push_front(host);
        }
    }

    /// Completes one second. `of_peers` respond to other balancers.
    pub(crate) fn count_responses(&mut self, of_peers: &[IpAddr]) {
        self.responders = std::mem::take(&mut self.new_responders);
        for (peer, history) in &mut self.peers {
            history.record(self.responders.contains_key(peer));
            self.has_reached_peer |= history.has_responded;
        }
        self.any_host.record(!self.responders.is_empty());
        self.any_host.compare(of_peers.iter().any(|host| self.targets.contains(host)));
        let third_host = self.responders.keys().find(|host| !self.peers.contains_key(host));
        self.third_host = third_host.copied().or(self.third_host);
    }

    /// Forgets the results while the link is down, or while no group uses the network.
    pub(crate) fn pause(&mut self) {
        *self = NetworkContact {
            has_reached_peer: self.has_reached_peer,
            requesters: std::mem::take(&mut self.requesters),
            third_host: self.third_host,
            ..NetworkContact::default()
        };
    }

    pub(crate) fn is_in_gap(&self) -> bool {
        self.any_host.misses > 0
    }

    pub(crate) fn state(&self) -> NetworkState {
        // A balancer does not limit the rate of its responses.
        let may_be_limited = self.any_host.is_intermittent() && !self.expects_peer();
        let excused = if may_be_limited { MISSES_OF_INTERMITTENT_HOST } else { 0 };
        let misses = self.any_host.misses.saturating_sub(excused);
        if self.any_host.responds_only_to_peer() && misses >= MISSES_UNTIL_DOUBT {
            NetworkState::Lost
        } else if (self.expects_peer() || self.has_router) && misses >= MISSES_UNTIL_SILENT {
            NetworkState::Silent
        } else {
            NetworkState::Normal
        }
    }

    /// Returns whether the network may be about to count as lost.
    pub(crate) fn is_in_doubt(&self) -> bool {
        self.expects_peer() && (MISSES_UNTIL_DOUBT..=MISSES_UNTIL_SILENT).contains(&self.any_host.misses)
    }

    /// Returns whether another balancer misses many probes, which no rate limit explains.
    pub(crate) fn is_lossy(&self) -> bool {
        self.peers.values().any(ProbeHistory::is_intermittent)
    }

    fn expects_peer(&self) -> bool {
        self.has_reached_peer && !self.peers.is_empty()
    }
}
