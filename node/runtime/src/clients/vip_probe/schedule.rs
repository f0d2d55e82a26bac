//! Schedules the probes of each VIP and port, and stores their results.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use komainu_cluster::ClusterView;
use komainu_proto::domain::{BackendId, NodeId, ServiceId};
use komainu_state::State;
use tokio::time::Instant;

use super::connect::ProbeFailure;
use super::history::{ProbeHistory, ServiceProbeResult, ServiceResponsiveness};
use super::targets::{LocalNetwork, ProbePath, ProbeSpec, ProbeTarget, probe_path};

/// The reason of a service that is probed and has no result yet.
pub const PENDING_REASON: &str = "not known yet";
/// The interval between probes of a working address. Three timeouts confirm a failure, so an
/// outage is detected within 9 s.
const PROBE_INTERVAL: Duration = Duration::from_secs(3);
/// The interval between probes while a failure is being confirmed or cleared. A probe that has
/// timed out took longer than this, so the next one starts at once.
const FAILURE_RECHECK_INTERVAL: Duration = Duration::from_millis(1200);
/// The minimum time between the starts of any two probes. Probing 4096 services takes 41 s.
const MIN_PROBE_SPACING: Duration = Duration::from_millis(10);

/// When a service gets new backends, it receives this many initial VIP probes per backend, up to
/// [`MAX_INITIAL_PROBES`] in total. The probes are sent every [`FAILURE_RECHECK_INTERVAL`]. They
/// usually reach every backend, so a configuration error shows quickly.
const INITIAL_PROBES_PER_BACKEND: usize = 3;
const MAX_INITIAL_PROBES: usize = 12;
/// If this node probes more targets than this, each target gets one initial VIP probe instead of a
/// burst.
const MAX_TARGETS_FOR_INITIAL_PROBES: usize = 64;

/// A probe that is due.
#[derive(Clone, Debug)]
pub struct DueProbe {
    /// The address and protocol to probe.
    pub spec: ProbeSpec,
    /// The data path's service for this address. It is `None` in mode `http`, where the data path
    /// forwards to proxies instead of backends.
    pub service: Option<ServiceId>,
    /// True if earlier failures still need confirmation. The probe then also determines which
    /// backend it reached.
    pub has_unconfirmed_failures: bool,
}

/// The probe schedule and results for one VIP and port.
#[derive(Debug)]
struct ScheduledProbe {
    next_probe_at: Instant,
    in_flight: bool,
    service: Option<ServiceId>,
    backends: Vec<BackendId>,
    /// The number of remaining probes that use the short interval regardless of their results.
    initial_probes_left: usize,
    history: ProbeHistory,
    /// The reason why the latest VIP probe was skipped, if it was.
    skip_reason: Option<&'static str>,
}

/// The inputs that determine the probe targets: the cluster state, the leader, each member's
/// liveness and eligibility, and the local network.
type TargetSelectionInputs = (Arc<State>, Option<NodeId>, Vec<Option<ProbePath>>, LocalNetwork);

/// The schedule and results of all VIP probes of this node.
#[derive(Debug, Default)]
pub struct ProbeSchedule {
    last_target_selection_inputs: Option<TargetSelectionInputs>,
    targets: Vec<ProbeTarget>,
    scheduled_probes: BTreeMap<ProbeSpec, ScheduledProbe>,
    /// The number of VIP probes per service. Only probes that the data path counted as connections
    /// are included. The counts are kept outside `scheduled_probes`, because they must survive when
    /// another node takes over the probing.
    probe_counts: BTreeMap<ServiceId, u64>,
    next_probe_allowed_at: Option<Instant>,
    /// The ARP or neighbour discovery result for each unresponsive VIP. The value is `true` if no
    /// host replied.
    vip_lacks_arp_reply: BTreeMap<IpAddr, bool>,
}

impl ProbeSchedule {
    /// Recomputes the probe targets if their inputs have changed. After a configuration change, all
    /// targets are due at once.
    pub fn update_targets(
        &mut self,
        view: &ClusterView,
        place: &LocalNetwork,
        now: Instant,
        targets: impl FnOnce() -> Vec<ProbeTarget>,
    ) {
        let paths = view.state.groups.iter().map(|group| probe_path(view, group)).collect();
        let seen: TargetSelectionInputs = (view.state.clone(), view.leader, paths, place.clone());
        let same = |old: &TargetSelectionInputs| {
            Arc::ptr_eq(&old.0, &seen.0) && (old.1, &old.2, &old.3) == (seen.1, &seen.2, &seen.3)
        };
        if self.last_target_selection_inputs.as_ref().is_some_and(same) {
            return;
        }
        let changed =
            self.last_target_selection_inputs.as_ref().is_some_and(|old| old.0.revision != seen.0.revision);
        self.last_target_selection_inputs = Some(seen);
        self.targets = targets();
        let services: BTreeSet<ServiceId> = view.state.services.iter().map(|s| s.id).collect();
        self.probe_counts.retain(|service, _| services.contains(service));
        let first = if self.targets.len() > MAX_TARGETS_FOR_INITIAL_PROBES { 0 } else { MAX_INITIAL_PROBES };
        let mut old = std::mem::take(&mut self.scheduled_probes);
        for target in &self.targets {
            let Ok(spec) = &target.spec else { continue };
            let probe = self.scheduled_probes.entry(spec.clone()).or_insert_with(|| {
                old.remove(spec).unwrap_or(ScheduledProbe {
                    next_probe_at: now,
                    in_flight: false,
                    service: None,
                    backends: Vec::new(),
                    initial_probes_left: 0,
                    history: ProbeHistory::default(),
                    skip_reason: None,
                })
            });
            probe.service = (!target.is_proxied).then_some(target.service);
            if !target.is_proxied && probe.backends != target.backends {
                if target.backends.iter().any(|backend| !probe.backends.contains(backend)) {
                    probe.initial_probes_left =
                        (INITIAL_PROBES_PER_BACKEND * target.backends.len()).min(first);
                    probe.next_probe_at = now;
                }
                probe.backends.clone_from(&target.backends);
                probe.history.set_backends(&target.backends);
            }
            if changed {
                probe.next_probe_at = now;
            }
        }
        let unresponsive: BTreeSet<IpAddr> = self.unresponsive_addresses().collect();
        self.vip_lacks_arp_reply.retain(|vip, _| unresponsive.contains(vip));
    }

    /// Returns the time at which the next probe is due.
    pub fn next_probe_at(&self) -> Option<Instant> {
        let due = self
            .scheduled_probes
            .values()
            .filter(|probe| !probe.in_flight)
            .map(|probe| probe.next_probe_at)
            .min()?;
        Some(self.next_probe_allowed_at.map_or(due, |at| at.max(due)))
    }

    /// Returns the most overdue probe, if any, and marks it as in flight.
    pub fn take_due_probe(&mut self, now: Instant) -> Option<DueProbe> {
        let waiting = self
            .scheduled_probes
            .iter_mut()
            .filter(|(_, probe)| !probe.in_flight && probe.next_probe_at <= now);
        let (spec, probe) = waiting.min_by_key(|(_, probe)| probe.next_probe_at)?;
        probe.in_flight = true;
        if let Some(service) = probe.service {
            *self.probe_counts.entry(service).or_default() += 1;
        }
        self.next_probe_allowed_at = Some(now + MIN_PROBE_SPACING);
        Some(DueProbe {
            spec: spec.clone(),
            service: probe.service,
            has_unconfirmed_failures: probe.history.has_unconfirmed_failures(),
        })
    }

    /// Records the result of a probe and schedules the next one.
    pub fn record_result(
        &mut self,
        spec: &ProbeSpec,
        result: Result<(), ProbeFailure>,
        backend: Option<BackendId>,
        now: Instant,
    ) {
        // The target may have been removed while the probe was in flight.
        let Some(probe) = self.scheduled_probes.get_mut(spec) else { return };
        if spec.may_be_blocked && result.is_err() && !probe.history.has_succeeded() {
            let reason = "no probe has reached the VIP yet, and the network may block the probes";
            return self.skip_probe(spec, reason, now);
        }
        probe.in_flight = false;
        probe.skip_reason = None;
        let has_timed_out = result == Err(ProbeFailure::TimedOut);
        probe.history.add_result(result, backend);
        probe.initial_probes_left = probe.initial_probes_left.saturating_sub(1);
        probe.next_probe_at = now
            + if has_timed_out {
                Duration::ZERO
            } else if probe.initial_probes_left > 0 || probe.history.has_unconfirmed_failures() {
                FAILURE_RECHECK_INTERVAL
            } else {
                PROBE_INTERVAL
            };
    }

    /// Reschedules a due probe that cannot reach the VIP, and forgets the earlier results for its
    /// address.
    pub fn skip_probe(&mut self, spec: &ProbeSpec, reason: &'static str, now: Instant) {
        let Some(probe) = self.scheduled_probes.get_mut(spec) else { return };
        (probe.in_flight, probe.skip_reason, probe.next_probe_at) =
            (false, Some(reason), now + PROBE_INTERVAL);
        probe.history = ProbeHistory::default();
        probe.history.set_backends(&probe.backends);
        if let Some(made) = probe.service.and_then(|service| self.probe_counts.get_mut(&service)) {
            *made = made.saturating_sub(1);
        }
    }

    fn unresponsive_addresses(&self) -> impl Iterator<Item = IpAddr> + '_ {
        let is_unresponsive = |probe: &ScheduledProbe| {
            matches!(
                probe.history.service_responsiveness(),
                ServiceResponsiveness::NotResponding(ProbeFailure::TimedOut | ProbeFailure::Unreachable(_))
            )
        };
        self.scheduled_probes
            .iter()
            .filter(move |(q, probe)| q.is_on_link() && is_unresponsive(probe))
            .map(|(q, _)| q.destination.ip())
    }

    /// Returns the VIPs that have at least one unresponsive service. The caller checks whether any
    /// host answers ARP or neighbour discovery for these VIPs.
    pub fn unresponsive_vips(&self) -> Vec<IpAddr> {
        self.unresponsive_addresses().collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// Stores the ARP or neighbour discovery results for the unresponsive VIPs. `true` means that
    /// no host answered.
    pub fn set_vip_arp_results(&mut self, vips: Vec<(IpAddr, bool)>) {
        self.vip_lacks_arp_reply = vips.into_iter().collect();
    }

    /// Returns true if no host answers ARP or neighbour discovery for the VIP. Returns `None` if
    /// the VIP has not been checked yet.
    fn is_arp_unanswered_for_vip(&self, spec: &ProbeSpec) -> Option<bool> {
        if spec.is_on_link() {
            self.vip_lacks_arp_reply.get(&spec.destination.ip()).copied()
        } else {
            Some(false)
        }
    }

    /// Returns every probe target with its current status.
    pub fn target_statuses(&self) -> impl Iterator<Item = (&ProbeTarget, ProbeStatus)> {
        self.targets.iter().map(|target| (target, self.target_status(target)))
    }

    fn target_status(&self, target: &ProbeTarget) -> ProbeStatus {
        let spec = match &target.spec {
            Ok(spec) => spec,
            Err(why) => return ProbeStatus::NotProbed(why),
        };
        if let Some(reason) = self.scheduled_probes.get(spec).and_then(|probe| probe.skip_reason) {
            return ProbeStatus::NotProbed(reason);
        }
        let verdict = self
            .scheduled_probes
            .get(spec)
            .map(|probe| probe.history.service_responsiveness())
            .unwrap_or_default();
        if matches!(&verdict, ServiceResponsiveness::NotResponding(failure) if *failure != ProbeFailure::Refused)
        {
            match self.is_arp_unanswered_for_vip(spec) {
                None => return ProbeStatus::Probed(ServiceResponsiveness::Unknown),
                Some(true) => return ProbeStatus::VipUnclaimed,
                Some(false) => {}
            }
        }
        ProbeStatus::Probed(verdict)
    }

    /// Returns the probe result for every service that this node is responsible for probing.
    pub fn service_results(&self) -> Vec<ServiceProbeResult> {
        let answer = |(target, known): (&ProbeTarget, ProbeStatus)| {
            let is_partial =
                matches!(known, ProbeStatus::Probed(ServiceResponsiveness::SomeBackendsFail(..)));
            let (answered, reason) = match known {
                ProbeStatus::NotProbed(why) => (None, format!("not probed: {why}")),
                ProbeStatus::VipUnclaimed => (
                    None,
                    "ARP or neighbour discovery for the VIP gets no response on the probing node's \
                            network"
                        .to_owned(),
                ),
                ProbeStatus::Probed(ServiceResponsiveness::Unknown) => (None, PENDING_REASON.to_owned()),
                ProbeStatus::Probed(ServiceResponsiveness::Responding) => (Some(true), "answered".to_owned()),
                ProbeStatus::Probed(ServiceResponsiveness::SomeBackendsFail(_, failure)) => {
                    (Some(false), format!("a connection to some backends {failure}"))
                }
                ProbeStatus::Probed(ServiceResponsiveness::NotResponding(failure)) => {
                    (Some(false), failure.to_string())
                }
            };
            ServiceProbeResult { service: target.service, is_responding: answered, is_partial, reason }
        };
        self.target_statuses().map(answer).collect()
    }

    /// Returns the number of VIP probes per service. Only probes that the data path counted as
    /// connections are included.
    pub fn probe_counts(&self) -> BTreeMap<ServiceId, u64> {
        self.probe_counts.clone()
    }
}

/// The probe status of a service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProbeStatus {
    /// The service is probed, with this verdict.
    Probed(ServiceResponsiveness),
    /// No host answers ARP or neighbour discovery for the VIP. Either the probing node or the owner
    /// is disconnected from the network.
    VipUnclaimed,
    /// The service is not probed, for this reason.
    NotProbed(&'static str),
}
