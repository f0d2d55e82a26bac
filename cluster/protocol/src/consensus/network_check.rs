//! The check that a balancer passes before it serves without a quorum of the members: its gateway
//! responds, and no other host answers for the VIPs.
//!
//! If a host answers for only some groups, the balancer serves the others. It *withholds* the claimed
//! groups, and keeps probing until they are free.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use komainu_proto::domain::GroupId;
use komainu_state::rules::SafetyRule;
use komainu_state::time::Instant;

use super::api::Output;
use super::replica::Replica;
use crate::pair::{MAX_NETWORK_PROBE_AGE, ProbeResult};

/// Beside a claimed group, another one counts as free after it has been probed for this long. The
/// host may be the other balancer, and its responses may get lost.
const CLAIM_OBSERVATION_TIME: Duration = Duration::from_secs(1);
/// A claim ends when the host has not answered for this long.
const CLAIM_LIFETIME: Duration = Duration::from_secs(3);
/// By this uptime, a switch port forwards even with classic spanning tree, which blocks it for 50 s.
const MAX_SWITCH_PORT_DELAY: Duration = Duration::from_secs(90);

/// The reason why a balancer wants to serve alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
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
    is_probing: bool,
    /// The claimed groups, each with an address and the time at which a host last answered for it.
    claims: BTreeMap<GroupId, (IpAddr, Instant)>,
    claimed_since: Instant,
    /// Whether the check has passed although some groups are claimed.
    is_withholding: bool,
}

impl NetworkCheck {
    pub(super) fn last_probe(&self) -> Option<&ProbeResult> {
        self.last_probe.as_ref()
    }

    /// Returns the claimed groups, each with an address that another host answers for.
    pub(super) fn claimed_groups(&self) -> BTreeMap<GroupId, IpAddr> {
        self.claims.iter().map(|(group, (address, _))| (*group, *address)).collect()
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
        for (group, address) in probe.claimed_groups.iter().filter(|_| self.is_probing) {
            // A claim never takes away a group that this node already serves.
            if !self.is_withholding || self.claims.contains_key(group) {
                self.claims.insert(*group, (*address, now));
            }
        }
        self.is_withholding &= !self.claims.is_empty();
        self.last_probe = Some(probe);
    }

    /// Returns whether a recent probe that started at `not_before` or later lets this node serve. The
    /// claimed groups are then withheld.
    pub(super) fn pass(&mut self, replica: &Replica, purpose: Purpose, not_before: Instant) -> bool {
        let is_usable = |probe: &&ProbeResult| {
            let needs_no_gateway = purpose == Purpose::Resume
                && probe.started_at.duration_since(Instant::default()) >= MAX_SWITCH_PORT_DELAY;
            probe.request_sent
                && probe.started_at >= not_before
                && replica.now.monotonic.duration_since(probe.ended_at) <= MAX_NETWORK_PROBE_AGE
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

    /// Starts or stops probing. Probing goes on while a group is withheld.
    pub(super) fn set_probing(&mut self, replica: &mut Replica, is_needed: bool) {
        let enabled = is_needed || self.is_withholding;
        if !enabled {
            self.claims.clear();
        }
        if std::mem::replace(&mut self.is_probing, enabled) != enabled {
            replica.outputs.push_back(Output::ProbeServiceNetwork { enabled });
        }
    }
}
