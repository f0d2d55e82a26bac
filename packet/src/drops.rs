//! Drop reasons, each with a stable name and a counter.

use crate::wire::Malformed;

/// Declares [`Reason`] together with the name that counters, `status` and metrics use for each
/// variant. Its doc comment is its explanation in the manual.
macro_rules! reasons {
    ($($(#[doc = $line:literal])+ $variant:ident = $word:literal),+ $(,)?) => {
        /// The reason why a frame was dropped. The variants are in the order of the counters; add
        /// new ones at the end of their section.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
        #[repr(u8)]
        pub enum Reason { $($(#[doc = $line])+ $variant),+ }

        impl Reason {
            /// Every reason, in the order of the counters.
            pub const ALL: &'static [Reason] = &[$(Reason::$variant),+];

            /// Returns the name used in counters, `status` and metrics.
            pub fn as_str(self) -> &'static str {
                match self { $(Reason::$variant => $word),+ }
            }

            /// Returns the explanation in the manual.
            pub fn description(self) -> &'static str {
                match self { $(Reason::$variant => concat!($($line),+)),+ }
            }
        }
    };
}

reasons! {
    /// The packet reached a node that does not own the group. If this counter grows on both balancers, the
    /// group has no owner.
    NoLease = "no_lease",
    /// A TCP or UDP packet to a VIP matches no service.
    NoService = "no_service",
    /// The service has no backend that is up.
    NoBackend = "no_backend",
    /// The packet's backend is down, and `dead_backend` closes its connections.
    DeadBackend = "dead_backend",
    /// A reply from a backend belongs to no known `nat` connection. A few are normal after connections have
    /// closed.
    NoBinding = "no_binding",
    /// A new `nat` connection found no SNAT port. Add an address to the group's `snat` list.
    NoSnatPort = "no_snat_port",
    /// The flow table is full of connections that are in use. Raise `max_flows`.
    FlowTableFull = "flow_table_full",
    /// The node's limit on new connections per second was exceeded.
    FlowRate = "flow_rate",
    /// The balancer has no route to the backend or the client.
    NoRoute = "no_route",
    /// A `dsr` backend is not on a network of the balancer.
    OffLink = "off_link",
    /// The packet's TTL or hop limit has expired. The sender gets an ICMP error.
    TtlExceeded = "ttl_exceeded",
    /// The packet exceeds the next MTU and may not be fragmented. The sender gets an ICMP error.
    TooBig = "too_big",
    /// The first fragment of a fragment's packet did not arrive within 3 s, or too many fragments were
    /// waiting.
    FragmentBeforeFirst = "fragment_before_first",
    /// The frame ends in the middle of a header, or did not fit into the receive queue.
    Truncated = "truncated",
    /// The IP version does not match the EtherType.
    BadVersion = "bad_version",
    /// The length of an IP or TCP header is invalid.
    BadHeaderLength = "bad_header_length",
    /// The IP length is shorter than the header, or longer than the frame.
    BadTotalLength = "bad_total_length",
    /// The IPv4 header checksum is wrong.
    BadHeaderChecksum = "bad_header_checksum",
    /// A fragment ends beyond 65,535 bytes, or has an invalid length.
    BadFragment = "bad_fragment",
    /// A first fragment lacks a part of the TCP or UDP header, or a later one would overwrite that header.
    TinyFragment = "tiny_fragment",
    /// The packet has more than eight IPv6 extension headers.
    TooManyExtensions = "too_many_extensions",
    /// The packet uses source routing.
    SourceRouted = "source_routed",
    /// The packet is an IPv6 jumbogram.
    Jumbogram = "jumbogram",
    /// The UDP length does not fit the IP packet.
    BadUdpLength = "bad_udp_length",
    /// An ARP or neighbour discovery message has an invalid field.
    BadField = "bad_field",
    /// The checksum of an ICMP message is wrong.
    BadChecksum = "bad_checksum",
    /// The driver's offload data does not match the frame's headers.
    BadOffload = "bad_offload",
    /// A packet to a VIP arrived in a broadcast or multicast frame.
    LinkBroadcast = "link_broadcast",
    /// A packet to a VIP is not TCP, UDP or ICMP.
    Protocol = "protocol",
    /// An ICMP error concerns no known connection.
    IcmpUnmatched = "icmp_unmatched",
    /// An ICMP message to a VIP is neither a ping nor an error.
    IcmpUnsupported = "icmp_unsupported",
    /// A frame with a VLAN tag would have to leave through another interface.
    Vlan = "vlan",
    /// A TCP reset was not sent, because too many resets and ICMP errors were sent in that second.
    AnswerRate = "answer_rate",
    /// The client is blocked, or `allow` or `deny` rejects it.
    ClientDenied = "client_denied",
    /// The client has exceeded the service's `client_rate`.
    ClientRate = "client_rate",
    /// Too many frames were waiting for the MAC address of their next hop.
    NeighbourQueue = "neighbour_queue",
    /// The next hop did not answer ARP or neighbour discovery within 3 s.
    NeighbourUnresolved = "neighbour_unresolved",
    /// The node lost the group while it was processing the frame.
    LeaseEnded = "lease_ended",
    /// The interface's send queue was full, or the interface rejected the frame.
    Send = "send",
    /// A backend's answer was withheld, because the connection has moved to another backend. No client is
    /// affected.
    Redispatched = "redispatched",
    /// A backend rejected the probe of a connection after a failover. No client is affected.
    ProbeRefused = "probe_refused",
    /// A new connection was refused, because its service is in maintenance.
    Maintenance = "maintenance",
    /// A SYN was a copy of one that has just been forwarded. No client is affected.
    DuplicateSyn = "duplicate_syn",
}

/// The frames that found no room in the queue to the engine. The data path counts them, and not the engine.
pub const RING_FULL: &str = "ring_full";
/// The packets that the host has refused to route for the backends.
pub const NOT_ROUTED: &str = "not_routed";

/// Returns the name and the explanation of every reason that `komainu_drops_total` can have.
pub fn described_reasons() -> impl Iterator<Item = (&'static str, &'static str)> {
    let outside_engine = [
        (
            RING_FULL,
            "The queue to the user-space engine was full, or the service had used up its share of it.",
        ),
        (NOT_ROUTED, "A backend sent traffic through the inside VIP, but IP forwarding is off."),
    ];
    Reason::ALL.iter().map(|reason| (reason.as_str(), reason.description())).chain(outside_engine)
}

impl From<Malformed> for Reason {
    fn from(malformed: Malformed) -> Reason {
        match malformed {
            Malformed::Truncated => Reason::Truncated,
            Malformed::BadVersion => Reason::BadVersion,
            Malformed::BadHeaderLength => Reason::BadHeaderLength,
            Malformed::BadTotalLength => Reason::BadTotalLength,
            Malformed::BadHeaderChecksum => Reason::BadHeaderChecksum,
            Malformed::BadFragment => Reason::BadFragment,
            Malformed::TinyFragment => Reason::TinyFragment,
            Malformed::TooManyExtensions => Reason::TooManyExtensions,
            Malformed::SourceRouted => Reason::SourceRouted,
            Malformed::Jumbogram => Reason::Jumbogram,
            Malformed::BadUdpLength => Reason::BadUdpLength,
            Malformed::BadField => Reason::BadField,
            Malformed::BadChecksum => Reason::BadChecksum,
        }
    }
}

/// One counter for each [`Reason`].
#[derive(Clone, Debug)]
pub struct DropCounters([u64; Reason::ALL.len()]);

impl Default for DropCounters {
    fn default() -> Self {
        DropCounters([0; Reason::ALL.len()])
    }
}

impl DropCounters {
    /// Counts one dropped frame.
    pub fn increment(&mut self, reason: Reason) {
        self.0[reason as usize] += 1;
    }

    /// Takes back one call of [`DropCounters::increment`].
    pub fn decrement(&mut self, reason: Reason) {
        self.0[reason as usize] = self.0[reason as usize].saturating_sub(1);
    }

    /// Returns the number of frames dropped for `reason`.
    pub fn get(&self, reason: Reason) -> u64 {
        self.0[reason as usize]
    }

    /// Returns every reason with its count, in the order of [`Reason::ALL`].
    pub fn iter(&self) -> impl Iterator<Item = (Reason, u64)> + '_ {
        Reason::ALL.iter().map(|&reason| (reason, self.get(reason)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parse_errors_and_drop_reasons_have_the_same_names() {
        for malformed in Malformed::ALL {
            assert_eq!(Reason::from(malformed).as_str(), malformed.as_str());
        }
    }

    #[test]
    fn each_drop_reason_has_a_unique_name_and_counter() {
        let mut words: Vec<_> = Reason::ALL.iter().map(|r| r.as_str()).collect();
        words.sort_unstable();
        words.dedup();
        assert_eq!(words.len(), Reason::ALL.len());

        let mut drops = DropCounters::default();
        drops.increment(Reason::Send);
        drops.increment(Reason::NoLease);
        drops.increment(Reason::NoLease);
        assert_eq!(drops.iter().map(|(_, n)| n).sum::<u64>(), 3);
        assert_eq!((drops.get(Reason::NoLease), drops.get(Reason::Send)), (2, 1));
    }
}
