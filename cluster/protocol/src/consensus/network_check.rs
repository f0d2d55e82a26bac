//! The check that a balancer passes before it serves without a quorum of the members: its gateway
//! responds, and no other host answers for the VIPs.
//!
//! A balancer that reaches neither a member nor a backend *defers* [some groups](super::backend_loss). They keep
//! their owner, but get no lease from this node.
//!
//! If a host answers for only some groups, the balancer serves the others. It *withholds* the claimed
//! groups, and keeps probing until they are free.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use komainu_proto::domain::GroupId;
use komainu_state::AUTOMATIC_CHANGE_AUTHOR;
use komainu_state::rules::SafetyRule;
use komainu_state::time::Instant;

use super::api::Output;
use super::backend_loss::BackendLoss;
use super::replica::Replica;
use crate::lease::LeaseStateMachine;
use crate::pair::{MAX_NETWORK_PROBE_AGE, ProbeResult};

/// Beside a claimed group, another one counts as free after it has been probed for this long. The
/// host may be the other balancer, and its responses may get lost.
const CLAIM_OBSERVATION_TIME: Duration = Duration::from_secs(1);
/// A claim ends when the host has not answered for this long.
const CLAIM_LIFETIME: Duration = Duration::from_secs(3);
/// By this uptime, a switch port forwards even with classic spanning tree, which blocks it for 50 s.
const MAX_SWITCH_PORT_DELAY: Duration = Duration::from_secs(90);
/// A balancer whose gateway is back waits for the other nodes as long as the gateway was away, but at most this
/// long. The ports of a switch do not all recover at the same moment.
const MAX_WAIT_AFTER_GATEWAY_RETURNS: Duration = Duration::from_secs(1);

/// The reason why a balancer wants to serve alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Purpose {
    /// The balancer would start a timeline, while the other nodes may still have a quorum.
    TakeOver,
    /// The balancer is the only voter, and has restarted or stalled. Without a gateway, no other
    /// balancer can have taken over by itself, so the check only waits until the switch port forwards.
    Resume,
}

/// The results of probing the service network.
#[derive(Debug, Default)]
pub(super) struct NetworkCheck {
    last_probe: Option<ProbeResult>,
    /// The time at which the probing began, while it lasts.
    probing_since: Option<Instant>,
    /// The start of the first probe in this period to which the gateway did not respond.
    gateway_lost_at: Option<Instant>,
    /// The end of the wait for the other nodes that follows the gateway's return.
    takeover_not_before: Option<Instant>,
    /// The claimed groups, each with an address and the time at which a host last answered for it.
    claims: BTreeMap<GroupId, (IpAddr, Instant)>,
    claimed_since: Instant,
    /// Whether the check has passed although some groups are claimed.
    is_withholding: bool,
    backend_loss: Option<BackendLoss>,
    /// The deferred groups. This is set from when the check passes without a backend until the loss is over.
    deferral: Option<BTreeSet<GroupId>>,
}

impl NetworkCheck {
    pub(super) fn last_probe(&self) -> Option<&ProbeResult> {
        self.last_probe.as_ref()
    }

    /// Returns the claimed groups, each with an address that another host answers for.
    pub(super) fn claimed_groups(&self) -> BTreeMap<GroupId, IpAddr> {
        self.claims.iter().map(|(group, (address, _))| (*group, *address)).collect()
    }

    pub(super) fn is_probing(&self) -> bool {
        self.probing_since.is_some()
    }

    pub(super) fn is_withholding(&self) -> bool {
        self.is_withholding
    }

    /// Returns the groups that this node must not serve although it leads.
    pub(super) fn withheld_groups(&self) -> impl Iterator<Item = GroupId> + '_ {
        self.claims.keys().copied().filter(|_| self.is_withholding)
    }

    /// Records a result of the probe that [`Output::ProbeServiceNetwork`] started.
    pub(super) fn record_probe(&mut self, probe: ProbeResult) {
        let now = probe.ended_at;
        if probe.request_sent && probe.gateway_responded != Some(false) {
            self.claims.retain(|_, (_, at)| now.duration_since(*at) < CLAIM_LIFETIME);
        }
        if self.claims.is_empty() {
            self.claimed_since = probe.started_at;
        }
        for (group, address) in probe.claimed_groups.iter().filter(|_| self.probing_since.is_some()) {
            // A claim never takes away a group that this node already serves.
            let is_deferred = self.deferral.as_ref().is_some_and(|deferred| deferred.contains(group));
            if !self.is_withholding || self.claims.contains_key(group) || is_deferred {
                self.claims.insert(*group, (*address, now));
            }
        }
        self.is_withholding &= !self.claims.is_empty();
        if self.probing_since.is_some_and(|since| probe.started_at >= since) {
            self.record_gateway_response(&probe);
            self.backend_loss = BackendLoss::after_probe(self.backend_loss.take(), &probe);
        }
        self.last_probe = Some(probe);
    }

    /// Only the gateway's first return counts, because a gateway may limit the rate of its responses.
    fn record_gateway_response(&mut self, probe: &ProbeResult) {
        match (probe.gateway_responded, self.gateway_lost_at) {
            (Some(false), None) => self.gateway_lost_at = Some(probe.started_at),
            (Some(true), Some(lost_at)) if !SafetyRule::WaitAfterContact.is_disabled() => {
                let wait = probe.started_at.duration_since(lost_at).min(MAX_WAIT_AFTER_GATEWAY_RETURNS);
                self.takeover_not_before.get_or_insert(probe.ended_at.saturating_add(wait));
            }
            _ => {}
        }
    }

    /// Returns the groups that this node must not serve, if it reaches neither a member nor a backend.
    pub(super) fn groups_to_defer(
        &self,
        replica: &Replica,
        lease_core: &LeaseStateMachine,
    ) -> Option<BTreeSet<GroupId>> {
        let loss = self.backend_loss.as_ref().filter(|_| !SafetyRule::WaitForBackend.is_disabled())?;
        lease_core.peers().all(|peer| !peer.alive).then(|| loss.groups_to_defer(replica))
    }

    /// Returns the groups that this node does not serve although it leads, if it leads without a backend.
    pub(super) fn deferral(&self) -> Option<&BTreeSet<GroupId>> {
        self.deferral.as_ref()
    }

    /// Ends the deferral of each group that need not wait any longer, and that no host claims.
    pub(super) fn release_deferred_groups(&mut self, replica: &Replica) {
        let probe = self.last_probe.as_ref().filter(|probe| is_recent_and_sent(probe, replica));
        let reaches_gateway = probe.is_some_and(|probe| probe.gateway_responded == Some(true));
        let Some(deferred) = self.deferral.as_mut().filter(|_| reaches_gateway) else { return };
        deferred.retain(|group| {
            self.claims.contains_key(group)
                || self.backend_loss.as_ref().is_some_and(|loss| loss.keeps_deferred(*group, replica))
        });
        if deferred.is_empty() && self.backend_loss.is_none() {
            self.end_deferral();
        }
    }

    pub(super) fn end_deferral(&mut self) {
        self.deferral = None;
    }

    /// Returns whether a recent probe that started at `not_before` or later lets this node start a timeline.
    pub(super) fn pass_for_takeover(
        &mut self,
        replica: &Replica,
        lease_core: &LeaseStateMachine,
        not_before: Instant,
    ) -> bool {
        let deferral = self.groups_to_defer(replica, lease_core);
        let group_count = replica.own_state().map_or(0, |state| state.groups.len());
        let has_passed = self.takeover_not_before.is_none_or(|at| replica.now.monotonic >= at)
            && deferral.as_ref().is_none_or(|deferred| deferred.len() < group_count)
            && self.pass(replica, Purpose::TakeOver, not_before);
        if has_passed {
            self.deferral = deferral;
        }
        has_passed
    }

    /// Returns whether a recent probe that started at `not_before` or later lets the only voter lead again.
    pub(super) fn pass_for_resumption(
        &mut self,
        replica: &Replica,
        lease_core: &LeaseStateMachine,
        not_before: Instant,
    ) -> bool {
        if !self.pass(replica, Purpose::Resume, not_before) {
            return false;
        }
        // No other balancer can have taken over if there is no gateway, or if an operator has ruled that out.
        let has_gateway = self.last_probe.as_ref().is_some_and(|probe| probe.gateway_responded.is_some());
        let is_forced =
            replica.applied_state.solo.as_ref().is_some_and(|solo| solo.who != AUTOMATIC_CHANGE_AUTHOR);
        self.deferral = self.groups_to_defer(replica, lease_core).filter(|_| has_gateway && !is_forced);
        true
    }

    /// Returns whether a recent probe that started at `not_before` or later lets this node serve. The
    /// claimed groups are then withheld.
    fn pass(&mut self, replica: &Replica, purpose: Purpose, not_before: Instant) -> bool {
        let is_usable = |probe: &&ProbeResult| {
            let needs_no_gateway = purpose == Purpose::Resume
                && probe.started_at.duration_since(Instant::default()) >= MAX_SWITCH_PORT_DELAY;
            is_recent_and_sent(probe, replica)
                && probe.started_at >= not_before
                && probe.gateway_responded.unwrap_or(needs_no_gateway)
        };
        let Some(probe) = self.last_probe.as_ref().filter(is_usable) else { return false };
        if probe.claimed_groups.is_empty() || SafetyRule::ProbeFirst.is_disabled() {
            self.forget_claims();
            return true;
        }
        let mut groups = replica.own_state().into_iter().flat_map(|state| &state.groups);
        self.is_withholding = !self.claims.is_empty()
            && probe.ended_at.duration_since(self.claimed_since) >= CLAIM_OBSERVATION_TIME
            && groups.any(|group| !self.claims.contains_key(&group.id));
        self.is_withholding
    }

    pub(super) fn forget_claims(&mut self) {
        (self.claims, self.is_withholding) = (BTreeMap::new(), false);
    }

    pub(super) fn forget_last_probe(&mut self) {
        self.last_probe = None;
    }

    /// Starts or stops probing. Probing goes on while a group is withheld, or this node leads without a backend.
    pub(super) fn set_probing(&mut self, replica: &mut Replica, is_needed: bool) {
        let enabled = is_needed || self.is_withholding || self.deferral.is_some();
        if !enabled {
            self.claims.clear();
            self.gateway_lost_at = None;
            self.takeover_not_before = None;
            self.backend_loss = None;
        }
        if self.probing_since.is_some() != enabled {
            self.probing_since = enabled.then_some(replica.now.monotonic);
            replica.outputs.push_back(Output::ProbeServiceNetwork { enabled });
        }
    }
}

fn is_recent_and_sent(probe: &ProbeResult, replica: &Replica) -> bool {
    probe.request_sent && replica.now.monotonic.duration_since(probe.ended_at) <= MAX_NETWORK_PROBE_AGE
}
