//! Drop and event counters of the engine.

use crate::drops::{DropCounters, Reason};

/// Declares [`Event`] together with the counter name of each variant.
macro_rules! events {
    ($($(#[$meta:meta])* $variant:ident = $word:literal),+ $(,)?) => {
        /// A counted event other than a drop. The variants are in the order of the counters.
        ///
        /// Each frame is counted exactly once, as a drop or as an event. Events marked "additional"
        /// are counted as well as that drop or event.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        #[repr(u8)]
        pub enum Event { $($(#[$meta])* $variant),+ }

        impl Event {
            /// Every event, in the order of the counters.
            pub const ALL: &'static [Event] = &[$(Event::$variant),+];

            /// Returns the name used in counters, `status` and metrics.
            pub fn as_str(self) -> &'static str {
                match self { $(Event::$variant => $word),+ }
            }
        }
    };
}

events! {
    /// A frame was not for the load balancer and was left to the kernel.
    NotOurs = "not_ours",
    /// A frame was forwarded to a backend.
    Forwarded = "forwarded",
    /// A frame was forwarded from a backend to a client.
    Returned = "returned",
    /// An ICMP error was forwarded to the client or backend that it concerns.
    IcmpErrorForwarded = "icmp_error_forwarded",
    /// An ICMP echo request was answered.
    EchoAnswered = "echo_answered",
    /// An ARP request was answered.
    ArpAnswered = "arp_answered",
    /// A neighbour solicitation was answered.
    NdAnswered = "nd_answered",
    /// A TCP segment for a dead backend was answered with a reset.
    ResetSent = "reset_sent",
    /// Another host claimed an address that this node holds the lease for.
    ForeignClaim = "foreign_claim",
    /// An ICMP error was sent for a dropped frame. The frame is also counted as a drop.
    IcmpErrorSent = "icmp_error_sent",
    /// A frame was queued until the MAC address of its next hop is resolved. The frame also
    /// increments another counter.
    AwaitedNeighbour = "awaited_neighbour",
    /// A flow was evicted from the flow table to make room. The flow was closed, long idle, or
    /// unconfirmed. A flow is confirmed by further traffic, such as a completed handshake.
    FlowEvicted = "flow_evicted",
    /// A frame was forwarded although its flow could not be tracked. The frame is also counted as
    /// forwarded.
    FlowNotRemembered = "flow_not_remembered",
    /// The engine began to reset both ends of a connection to a dead backend.
    ConnectionReset = "connection_reset",
    /// The source IP persistence table was full, so a client's entry was evicted or could not be
    /// created.
    PersistenceTableFull = "persistence_table_full",
    /// The engine asked a backend whether a silent connection from another node still exists.
    ConnectionProbed = "connection_probed",
}

impl Event {
    /// The events that are counted in addition to a frame's main counter. Apart from these events,
    /// each frame increments exactly one drop or event counter.
    pub const SECONDARY_FRAME_EVENTS: &'static [Event] = &[
        Event::IcmpErrorSent,
        Event::AwaitedNeighbour,
        Event::FlowEvicted,
        Event::FlowNotRemembered,
        Event::ConnectionReset,
        Event::PersistenceTableFull,
        Event::ConnectionProbed,
    ];
}

/// The engine's drop and event counters. Per-backend counters are kept in the backend states.
#[derive(Clone, Debug, Default)]
pub(crate) struct EngineCounters {
    drops: DropCounters,
    events: [u64; Event::ALL.len()],
}

impl EngineCounters {
    pub(crate) fn count_drop(&mut self, reason: Reason) {
        self.drops.increment(reason);
    }

    pub(crate) fn retract_drop(&mut self, reason: Reason) {
        self.drops.decrement(reason);
    }

    pub(crate) fn count_event(&mut self, event: Event) {
        self.events[event as usize] += 1;
    }

    pub(crate) fn add_events(&mut self, event: Event, count: u64) {
        self.events[event as usize] += count;
    }

    pub(crate) fn drops(&self) -> Vec<(&'static str, u64)> {
        self.drops.iter().map(|(reason, n)| (reason.as_str(), n)).collect()
    }

    pub(crate) fn events(&self) -> Vec<(&'static str, u64)> {
        Event::ALL.iter().map(|&event| (event.as_str(), self.events[event as usize])).collect()
    }
}
