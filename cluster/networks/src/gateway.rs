//! Decides when a gateway is down. All gateways follow one rule, and [`GatewayKind::rule`] has its numbers.
//!
//! ```text
//!            a response             the last misses before the limit
//!  unknown ─────────────▶ up ─────────────────────────────────────────▶ unknown
//!                          ▲                                               │ the limit
//!                          └──────────── enough responses ──── down ◀──────┘
//! ```

use komainu_proto::domain::Health;

use crate::history::{MISSES_OF_INTERMITTENT_HOST, MISSES_UNTIL_DOUBT, ProbeHistory};
use crate::layout::MacAddress;

/// The number of rounds that leave a gateway out when a gap ends, or when another balancer has one. Under a
/// rate limit, the other balancers then get their turn.
const PAUSE_AFTER_GAP: u32 = 4;

/// The number of rounds that leave out a contested gateway of the node after each response. The balancers would
/// otherwise take the responses from each other in turn, and the groups would follow the winner.
const PAUSE_IF_CONTESTED: u32 = 2;

/// The reason why a gateway is probed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum GatewayKind {
    /// The gateway of the service network.
    Node,
    /// One of a group's `gateways`.
    Group,
    /// Any other default gateway of a group's replies.
    Router,
}

/// All numbers count rounds of half a second.
struct GatewayRule {
    misses_until_down: u32,
    /// The limit for a gateway that seems to limit the rate of its responses.
    misses_until_down_if_intermittent: u32,
    /// The gateway's health is unknown for this many misses before it is down.
    misses_in_doubt: u32,
    responses_until_up: u32,
    pause_after_response: u32,
    pause_after_gap: u32,
    pause_if_contested: u32,
}

impl GatewayKind {
    fn rule(self) -> GatewayRule {
        match self {
            // Standalone mode relies on this gateway, so it gets no allowance for misses.
            GatewayKind::Node => GatewayRule {
                misses_until_down: 3,
                misses_until_down_if_intermittent: 3,
                misses_in_doubt: 0,
                responses_until_up: 2,
                pause_after_response: 0,
                pause_after_gap: 0,
                pause_if_contested: PAUSE_IF_CONTESTED,
            },
            // If the gateway itself has failed, all balancers are in doubt before the first one reports it.
            GatewayKind::Group => GatewayRule {
                misses_until_down: 6,
                misses_until_down_if_intermittent: 6 + MISSES_OF_INTERMITTENT_HOST,
                misses_in_doubt: MISSES_UNTIL_DOUBT,
                responses_until_up: 1,
                pause_after_response: 0,
                pause_after_gap: PAUSE_AFTER_GAP,
                pause_if_contested: 0,
            },
            // The operator has not asked for these probes, so they are rare, and the limits are 14 s and 33 s.
            GatewayKind::Router => GatewayRule {
                misses_until_down: 27,
                misses_until_down_if_intermittent: 65,
                misses_in_doubt: 0,
                responses_until_up: 1,
                pause_after_response: 3,
                pause_after_gap: PAUSE_AFTER_GAP,
                pause_if_contested: 0,
            },
        }
    }
}

/// The probes of one gateway.
#[derive(Clone, Debug)]
pub(crate) struct GatewayContact {
    pub(crate) history: ProbeHistory,
    pub(crate) health: Health,
    /// Whether the current round still waits for a response.
    pub(crate) is_awaited: bool,
    /// The address in the response to the latest request.
    pub(crate) mac: Option<MacAddress>,
    kind: GatewayKind,
    rounds_to_skip: u32,
    /// The number of rounds since the latest response that were left out.
    skipped_rounds: u32,
}

impl GatewayContact {
    pub(crate) fn new(kind: GatewayKind) -> GatewayContact {
        GatewayContact {
            history: ProbeHistory::default(),
            health: Health::Unknown,
            is_awaited: false,
            mac: None,
            kind,
            rounds_to_skip: 0,
            skipped_rounds: 0,
        }
    }

    pub(crate) fn begin_round(&mut self) {
        self.is_awaited = self.rounds_to_skip == 0;
        self.rounds_to_skip = self.rounds_to_skip.saturating_sub(1);
        self.skipped_rounds = self.skipped_rounds.saturating_add(u32::from(!self.is_awaited));
    }

    /// Records the result of the current round. On a network that `is_lossy`, no rate limit explains a gap.
    pub(crate) fn record(&mut self, has_responded: bool, is_lossy: bool) {
        let rule = self.kind.rule();
        if has_responded {
            self.skipped_rounds = 0;
            let ends_gap = self.history.responses == 0 && !is_lossy;
            let pause = if ends_gap { rule.pause_after_gap } else { rule.pause_after_response };
            self.rounds_to_skip = self.rounds_to_skip.max(pause);
        }
        if !std::mem::take(&mut self.is_awaited) {
            return;
        }
        self.history.record(has_responded);
        self.mac = self.mac.filter(|_| has_responded);
        let limit = match self.history.is_intermittent() && !is_lossy {
            true => rule.misses_until_down_if_intermittent,
            false => rule.misses_until_down,
        };
        let stays_down = self.health == Health::Down && self.history.responses < rule.responses_until_up;
        self.health = if stays_down || self.history.misses >= limit {
            Health::Down
        } else if !self.history.has_responded || self.history.misses >= limit - rule.misses_in_doubt {
            Health::Unknown
        } else {
            Health::Up
        };
        // A pause before the gateway is up again would make this node recover later than the others.
        if has_responded && self.health == Health::Up && self.history.is_contested() {
            self.rounds_to_skip = self.rounds_to_skip.max(rule.pause_if_contested);
        }
    }

    /// Makes the next round probe the gateway.
    pub(crate) fn end_pause(&mut self) {
        self.rounds_to_skip = 0;
    }

    /// Leaves a responding gateway to another balancer for a while. A pause is not extended, because this node
    /// must notice in time if the gateway has failed.
    pub(crate) fn pause_for_peer(&mut self) {
        if self.history.responses > 0 && self.rounds_to_skip == 0 {
            self.rounds_to_skip = self.kind.rule().pause_after_gap;
        }
    }

    /// Returns whether the latest round got a response.
    pub(crate) fn has_just_responded(&self) -> bool {
        self.history.responses > 0 && self.skipped_rounds == 0
    }

    /// Returns whether the latest probe has failed, and the latest response is too old to contradict another
    /// balancer's doubt. Under a rate limit, the gateway may still be up.
    pub(crate) fn is_silent(&self) -> bool {
        let silent_rounds: u32 = self.history.misses.saturating_add(self.skipped_rounds);
        self.history.misses > 0 && silent_rounds >= MISSES_UNTIL_DOUBT
    }

    /// Returns whether the gateway is down, although another balancer reaches it.
    pub(crate) fn is_lost_to_this_node(&self) -> bool {
        self.health == Health::Down && self.history.responds_only_to_peer()
    }
}
