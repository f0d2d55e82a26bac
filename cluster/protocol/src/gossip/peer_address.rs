//! Chooses the address at which this node reaches a peer.
//!
//! The node file and the member list can disagree. The file is right if the peer is behind NAT, and
//! the member list is right if the peer has been renumbered. The peer's own heartbeats decide.
//!
//! A NAT device can keep a stale entry for the peer's port, for example after a container has restarted.
//! Heartbeats keep that entry alive, and never arrive. The source of the peer's own heartbeats has a
//! working entry, so it is tried in turn while the peer receives nothing.

use std::net::SocketAddr;
use std::time::Duration;

use komainu_state::time::Instant;

/// How long datagrams go to one destination before the other is tried, while the peer receives nothing.
const DESTINATION_TRIAL_TIME: Duration = Duration::from_secs(2);

/// The known addresses of one peer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PeerAddress {
    current: SocketAddr,
    /// The address in this node's node file.
    listed: Option<SocketAddr>,
    /// The address in the replicated member list.
    registered: Option<SocketAddr>,
    attempts: usize,
    /// The source of the peer's heartbeats, while datagrams are sent there.
    source_in_use: Option<SocketAddr>,
    /// Since when the peer has received nothing at the present destination.
    deaf_since: Option<Instant>,
}

impl PeerAddress {
    pub(crate) fn new(current: SocketAddr) -> Self {
        PeerAddress {
            current,
            listed: None,
            registered: None,
            attempts: 0,
            source_in_use: None,
            deaf_since: None,
        }
    }

    pub(crate) fn current(&self) -> SocketAddr {
        self.current
    }

    pub(crate) fn for_datagrams(&self) -> SocketAddr {
        self.source_in_use.unwrap_or(self.current)
    }

    /// Returns whether `source` has the IP of one of the peer's addresses. NAT may change the port.
    pub(crate) fn has_ip_of(&self, source: SocketAddr) -> bool {
        [Some(self.current), self.listed, self.registered].iter().flatten().any(|a| a.ip() == source.ip())
    }

    /// Records the addresses from the node file and from the member list.
    pub(crate) fn set_known(&mut self, listed: Option<SocketAddr>, registered: Option<SocketAddr>) {
        let has_moved =
            registered != self.registered && (listed.is_none() || self.registered == Some(self.current));
        if let Some(address) = registered.filter(|_| has_moved) {
            self.current = address;
        }
        (self.listed, self.registered) = (listed, registered);
    }

    /// Learns from a heartbeat that came from `source`, and whose sender says that it is at `claimed`.
    pub(crate) fn observe_heartbeat(&mut self, source: SocketAddr, claimed: SocketAddr) {
        match self.listed {
            Some(listed) if source != claimed && source.ip() == listed.ip() => self.current = listed,
            Some(_) if source.ip() != claimed.ip() => {}
            _ => self.current = claimed,
        }
    }

    /// Learns from a heartbeat that came from `source`, and that shows whether the peer receives any.
    pub(crate) fn observe_reception(&mut self, source: SocketAddr, is_deaf: bool, now: Instant) {
        // A heartbeat on the service network has no source address.
        if source.ip().is_unspecified() {
            return;
        }
        let since = self.deaf_since.unwrap_or(now);
        let has_failed = is_deaf && now.duration_since(since) >= DESTINATION_TRIAL_TIME;
        self.deaf_since = is_deaf.then_some(if has_failed { now } else { since });
        self.source_in_use =
            (self.source_in_use.is_some() != has_failed && source != self.current).then_some(source);
    }

    /// Returns the destination of the next heartbeat. An unreachable peer is tried at each of its
    /// addresses in turn.
    pub(crate) fn next_destination(&mut self, is_alive: bool) -> SocketAddr {
        if is_alive {
            return self.for_datagrams();
        }
        self.attempts = self.attempts.wrapping_add(1);
        [Some(self.current), self.listed, self.registered][self.attempts % 3].unwrap_or(self.current)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(host: u8, port: u16) -> SocketAddr {
        ([192, 0, 2, host], port).into()
    }

    fn listed_at_1_and_registered_at(host: u8) -> PeerAddress {
        let mut peer = PeerAddress::new(at(1, 7800));
        peer.set_known(Some(at(1, 7800)), Some(at(host, 7800)));
        peer
    }

    #[test]
    fn renumbered_peer_is_followed_although_the_node_file_has_its_old_address() {
        let mut heard = listed_at_1_and_registered_at(1);
        heard.observe_heartbeat(at(2, 7800), at(2, 7800));
        heard.set_known(Some(at(1, 7800)), Some(at(1, 7800)));
        assert_eq!(heard.next_destination(true), at(2, 7800));

        let mut replicated = listed_at_1_and_registered_at(1);
        replicated.set_known(Some(at(1, 7800)), Some(at(2, 7800)));
        assert_eq!(replicated.current(), at(2, 7800));

        let mut restarted = listed_at_1_and_registered_at(2);
        let tried = [(); 3].map(|()| restarted.next_destination(false));
        assert!(tried.contains(&at(1, 7800)) && tried.contains(&at(2, 7800)), "{tried:?}");
    }

    #[test]
    fn datagrams_try_the_source_of_the_heartbeats_only_while_the_peer_receives_nothing() {
        let mut peer = listed_at_1_and_registered_at(1);
        let mut port_after = |second: u64, is_deaf| {
            peer.observe_reception(at(1, 40_000), is_deaf, Instant(second * 1_000_000_000));
            assert_eq!(peer.current(), at(1, 7800));
            peer.next_destination(true).port()
        };
        let seen =
            [(0, false), (5, false), (6, true), (8, true), (10, true), (12, true), (13, false), (60, false)];
        let ports = seen.map(|(second, is_deaf)| port_after(second, is_deaf));
        assert_eq!(ports, [7800, 7800, 7800, 40_000, 7800, 40_000, 40_000, 40_000]);
    }

    #[test]
    fn peer_behind_nat_is_reached_at_the_address_in_the_node_file() {
        for source in [at(1, 7800), at(1, 40_000), at(9, 7800)] {
            let mut peer = listed_at_1_and_registered_at(2);
            peer.observe_heartbeat(source, at(2, 7800));
            assert_eq!(peer.next_destination(true), at(1, 7800), "{source}");
        }
    }
}
