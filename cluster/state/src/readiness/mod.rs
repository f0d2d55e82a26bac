//! Readiness: how well each balancer could serve each VIP group, and the comparison between
//! balancers. `docs/failover.md` describes it for users.
//!
//! A node measures named [`ReadinessSignal`]s. For each group it counts the services that each signal
//! affects, and sends two sums in its heartbeats ([`GroupReadiness`]):
//!
//! - `failing_services` counts the services that the node certainly cannot serve.
//! - `unready_services` also counts the services for which a signal is in doubt: not measured yet,
//!   failing within its grace period, only just recovered, or in backoff ([`GroupReadinessTracker`]).
//!
//! A node is *clearly better* than another if its `unready_services` is lower than the other's
//! `failing_services`. This is a strict order, so two nodes are never clearly better than each
//! other, and a fault that all nodes share cancels out. A signal passes through doubt in both
//! directions, so nodes that notice the same event at different times do not appear to differ.
//!
//! Each of a group's tracked checks counts like one service.
//!
//! The [faults of a whole node](crate::api::NodeFaults) weigh more than these counts, and every release
//! understands them. A link or gateway that only some groups use is counted for those groups instead.
//!
//! Readiness only influences which node the leader selects. It plays no part in the safety argument
//! of `komainu_protocol::lease`. To add a signal, add it to [`ReadinessSignal`] and pass its [`ReadinessMeasurement`] to the
//! tracker. Earlier releases ignore its name and still compare the counts.

mod signal;
mod tracker;
mod wire;
mod withdrawal;

use std::collections::BTreeMap;
use std::time::Duration;

use komainu_proto::domain::GroupId;
pub use signal::{ReadinessSignal, ReadinessSignals};
pub use tracker::{GroupReadinessTracker, ReadinessMeasurement, ServingRole};
pub use withdrawal::RouteWithdrawal;

/// Another node must be clearly more ready than the local node for this long. Only then does a
/// group move, or the local node withdraw its routes. The delay gives all nodes time to measure and
/// report the same event.
pub const READINESS_FAILOVER_DELAY: Duration = Duration::from_millis(500);
/// The failover delay that applies when a health check from the group's `track` list has failed. It
/// can be shorter than the normal delay, because the `fall` threshold has already confirmed the
/// failure. The other balancers also repeat their checks as soon as they learn of the failure.
const TRACKED_CHECK_FAILOVER_DELAY: Duration = Duration::from_millis(200);
/// The failover delay after the loss of a link. Nodes check their links every 25 ms, so all of them have
/// reported a failed switch by then.
const LINK_FAILOVER_DELAY: Duration = Duration::from_millis(50);

/// A node's readiness for all groups.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Readiness {
    /// The configuration revision for which this readiness was measured. Measurements from
    /// different revisions cannot be compared.
    pub config_revision: u64,
    /// The groups for which the node is not fully ready.
    pub unready_groups: BTreeMap<GroupId, GroupReadiness>,
    /// Whether an interface of the node's data path has an IPv4 default route.
    pub has_ipv4_default_route: bool,
    /// Whether an interface of the node's data path has an IPv6 default route.
    pub has_ipv6_default_route: bool,
}

impl Readiness {
    /// Returns the node's readiness for one group, or `None` if it was measured for a configuration
    /// revision other than `revision`.
    pub fn for_group(&self, group: GroupId, revision: u64) -> Option<GroupReadiness> {
        (self.config_revision == revision)
            .then(|| self.unready_groups.get(&group).copied().unwrap_or_default())
    }
}

/// A node's readiness for one group. The default value means fully ready.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GroupReadiness {
    /// The number of services that the node cannot serve. A service is counted once for each
    /// readiness condition that fails for it.
    pub failing_services: u32,
    /// The number of services that the node cannot serve or may be unable to serve. A service is
    /// counted once for each readiness condition that fails or is uncertain.
    pub unready_services: u32,
    /// The readiness conditions that are failing. `failing_services` counts the affected services.
    pub failing_signals: ReadinessSignals,
    /// The readiness conditions that are failing or uncertain. `unready_services` counts the
    /// affected services.
    pub unready_signals: ReadinessSignals,
    /// Whether the node has withdrawn its routes for this `all_active` group.
    pub routes_withdrawn: bool,
    /// Whether the node's last attempt to serve this VIP group failed. Only faults that a standby
    /// cannot detect count. The leader then prefers other nodes as the owner.
    pub failed_last_ownership_attempt: bool,
}

impl GroupReadiness {
    /// Returns whether this node can serve more services than `other`, even if every uncertain
    /// measurement turns out in favour of `other`. Only then does a group move away from `other`.
    pub fn is_clearly_better_than(&self, other: &GroupReadiness) -> bool {
        self.unready_services < other.failing_services
    }

    /// Returns whether this node is at least as ready as `other` right now. Only then does this
    /// node preempt `other`, or resume announcing routes alongside `other`.
    pub fn is_as_ready_as(&self, other: &GroupReadiness) -> bool {
        self.unready_services <= other.unready_services
    }

    /// Returns whether this node lacks, or may lack, one of the group's networks.
    pub fn may_lack_network(&self) -> bool {
        ReadinessSignal::OF_NETWORKS.into_iter().any(|signal| self.unready_signals.contains(signal))
    }

    /// Returns the readiness conditions that make this node clearly less ready than `better`.
    pub fn readiness_checks_worse_than(&self, better: &GroupReadiness) -> ReadinessSignals {
        let own = self.failing_signals.without(better.unready_signals);
        if own.is_empty() { self.failing_signals } else { own }
    }

    /// Returns the delay before this node loses the group to the node `better`. That node must stay
    /// clearly more ready for the whole delay.
    pub fn failover_delay(&self, better: &GroupReadiness) -> Duration {
        match self.readiness_checks_worse_than(better) {
            worse if worse.contains(ReadinessSignal::Links) => LINK_FAILOVER_DELAY,
            worse if worse.contains(ReadinessSignal::Track) => TRACKED_CHECK_FAILOVER_DELAY,
            _ => READINESS_FAILOVER_DELAY,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn readiness_with_counts(failing: u32, unready: u32) -> GroupReadiness {
        GroupReadiness { failing_services: failing, unready_services: unready, ..GroupReadiness::default() }
    }

    #[test]
    fn node_ranks_as_more_ready_only_if_uncertain_checks_cannot_explain_the_difference() {
        for (what, better, worse, expected) in [
            ("only the other node fails", readiness_with_counts(0, 0), readiness_with_counts(1, 1), true),
            (
                "the other node is in its grace period",
                readiness_with_counts(0, 0),
                readiness_with_counts(0, 1),
                false,
            ),
            ("both nodes fail", readiness_with_counts(1, 1), readiness_with_counts(1, 1), false),
            (
                "this node is about to notice the same failure",
                readiness_with_counts(0, 1),
                readiness_with_counts(1, 1),
                false,
            ),
            (
                "a service that is dead everywhere hides nothing",
                readiness_with_counts(1, 1),
                readiness_with_counts(2, 2),
                true,
            ),
        ] {
            assert_eq!(better.is_clearly_better_than(&worse), expected, "{what}");
        }
    }

    #[test]
    fn less_ready_node_cannot_take_the_group_back() {
        let all = || {
            (0..4)
                .flat_map(|unready| (0..=unready).map(move |failing| readiness_with_counts(failing, unready)))
        };
        for (a, b) in all().flat_map(|a| all().map(move |b| (a, b))) {
            if a.is_clearly_better_than(&b) {
                assert!(!b.is_clearly_better_than(&a) && !b.is_as_ready_as(&a), "{a:?} {b:?}");
            }
        }
    }

    #[test]
    fn readiness_for_another_config_revision_is_ignored() {
        let readiness = Readiness {
            config_revision: 4,
            unready_groups: BTreeMap::from([(GroupId(1), readiness_with_counts(1, 1))]),
            ..Readiness::default()
        };
        assert_eq!(readiness.for_group(GroupId(1), 4), Some(readiness_with_counts(1, 1)));
        assert_eq!(readiness.for_group(GroupId(2), 4), Some(readiness_with_counts(0, 0)));
        assert_eq!(readiness.for_group(GroupId(1), 5), None);
    }

    #[test]
    fn readiness_comparison_omits_failures_that_both_nodes_share() {
        let (shared, both): (ReadinessSignals, ReadinessSignals) = (
            [ReadinessSignal::Backends].into_iter().collect(),
            [ReadinessSignal::Backends, ReadinessSignal::Proxy].into_iter().collect(),
        );
        let better = GroupReadiness { unready_signals: shared, ..readiness_with_counts(1, 1) };
        let worse = GroupReadiness { failing_signals: both, ..readiness_with_counts(2, 2) };
        assert_eq!(
            worse.readiness_checks_worse_than(&better).iter().collect::<Vec<_>>(),
            [ReadinessSignal::Proxy]
        );
        assert_eq!(
            GroupReadiness { failing_signals: shared, ..worse }.readiness_checks_worse_than(&better),
            shared
        );
    }

    #[test]
    fn readiness_failover_is_faster_only_if_a_tracked_check_makes_the_difference() {
        let failing = |signals: &[ReadinessSignal]| {
            let (set, count): (ReadinessSignals, u32) =
                (signals.iter().copied().collect(), signals.len() as u32);
            GroupReadiness {
                failing_signals: set,
                unready_signals: set,
                ..readiness_with_counts(count, count)
            }
        };
        let (track, both) =
            (failing(&[ReadinessSignal::Track]), failing(&[ReadinessSignal::Track, ReadinessSignal::Proxy]));
        assert_eq!(track.failover_delay(&failing(&[])), TRACKED_CHECK_FAILOVER_DELAY);
        assert_eq!(both.failover_delay(&track), READINESS_FAILOVER_DELAY);
    }
}
