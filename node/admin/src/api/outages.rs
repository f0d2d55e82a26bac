//! Detects periods in which clients are not served, and collects the outages that the other nodes
//! have detected.

use std::collections::BTreeMap;
use std::time::Duration;

use komainu_cluster::shell::{ClusterView, wall_ms};
use komainu_cluster::state::{Event, State};
use komainu_proto::cluster::{OutagesQuery, node_answer::Answer, node_query::Query};
use komainu_proto::diagnostics::{EventData, Severity, Warning};
use tokio::time::MissedTickBehavior;

use super::context::Context;
use super::query::query_node;
use super::{ownership, warnings};
use crate::record::line::{self, HistoryLine};
use crate::record::outages::{MIN_OUTAGE_MS, Outage};

/// The interval at which this node looks for outages.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of simultaneous outages that are recorded. Outages of VIP groups take
/// precedence over outages of services.
const MAX_ONGOING_OUTAGES: usize = 100;
/// The interval at which an ongoing outage is written to disk, so that a crash loses little of it.
const SAVE_INTERVAL_MS: u64 = 300_000;
/// The maximum time between the return of the quorum and the ownership event that confirms that a
/// VIP group had no owner.
const CONFIRMATION_WINDOW_MS: u64 = 10_000;
/// How long to wait for the outages of another node.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// The evidence from which this node concludes that clients are not served.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum OutageEvidence {
    /// The replicated state or a VIP probe shows the outage.
    Direct,
    /// This node knows no Raft leader, and its own lease on the VIP group has expired.
    OwnLeaseExpired,
    /// This node reaches neither a Raft leader nor the VIP group's owner. It may be the only node
    /// that is cut off, so the outage counts only if the cluster replaces the owner when the quorum
    /// returns.
    OwnerUnreachable,
}

/// Turns the critical warnings of successive polls into outages with a start and an end.
#[derive(Debug, Default)]
struct OutageTracker {
    /// Each ongoing outage with the time at which it was last saved.
    ongoing: BTreeMap<(OutageEvidence, &'static str, String), (Outage, u64)>,
    /// Outages that have ended, but count only if a change of owner confirms them.
    unconfirmed: Vec<Outage>,
}

impl OutageTracker {
    /// Updates the ongoing outages from the latest warnings, and returns the outages that must be
    /// written to disk.
    fn update(
        &mut self,
        observed: Vec<(OutageEvidence, Warning)>,
        state: &State,
        now_ms: u64,
    ) -> Vec<Outage> {
        let mut ended = std::mem::take(&mut self.ongoing);
        let mut to_save = Vec::new();
        for (evidence, warning) in observed.into_iter().take(MAX_ONGOING_OUTAGES) {
            let key = (evidence, warning.code(), warning.subject());
            let (mut outage, mut saved_ms) = ended.remove(&key).unwrap_or_else(|| {
                let outage = Outage {
                    at_ms: now_ms,
                    code: warning.code().to_owned(),
                    subject: warning.subject(),
                    summary: warning.summary(),
                    leader_lost_at: (evidence != OutageEvidence::Direct).then_some(state.index),
                    ..Outage::default()
                };
                (outage, now_ms)
            });
            outage.until_ms = now_ms;
            if evidence != OutageEvidence::OwnerUnreachable && now_ms >= saved_ms + SAVE_INTERVAL_MS {
                to_save.push(outage.clone());
                saved_ms = now_ms;
            }
            self.ongoing.insert(key, (outage, saved_ms));
        }
        for ((evidence, ..), (outage, _)) in ended {
            match evidence {
                _ if outage.until_ms.saturating_sub(outage.at_ms) < MIN_OUTAGE_MS / 2 => {}
                OutageEvidence::OwnerUnreachable => {
                    self.unconfirmed.push(Outage { until_ms: now_ms, ..outage })
                }
                _ => to_save.push(Outage { until_ms: now_ms, ..outage }),
            }
        }
        self.unconfirmed.retain(|outage| match next_owner_event(state, outage) {
            Some(event) => {
                if event.wall_ms.abs_diff(outage.until_ms) <= CONFIRMATION_WINDOW_MS {
                    to_save.push(Outage { until_ms: event.wall_ms, ..outage.clone() });
                }
                false
            }
            None => now_ms < outage.until_ms + CONFIRMATION_WINDOW_MS,
        });
        to_save
    }

    /// Returns the ongoing outages that need no confirmation.
    fn confirmed_outages(&self) -> Vec<Outage> {
        let certain =
            self.ongoing.iter().filter(|((evidence, ..), _)| *evidence != OutageEvidence::OwnerUnreachable);
        certain.map(|(_, (outage, _))| Outage { ongoing: true, ..outage.clone() }).collect()
    }
}

/// Returns the first event that released or assigned a VIP group after the group's outage began.
fn next_owner_event<'s>(state: &'s State, outage: &Outage) -> Option<&'s Event> {
    let later = state.events.iter().filter(|event| Some(event.index) > outage.leader_lost_at);
    let mut of_group = later.filter(|event| event.subject == outage.subject).map(|event| &**event);
    of_group
        .find(|event| matches!(event.data, EventData::GroupReleased { .. } | EventData::GroupAssigned { .. }))
}

/// Returns the critical warnings that mean an outage for clients.
fn observe_outages(context: &Context, view: &ClusterView) -> Vec<(OutageEvidence, Warning)> {
    // A node that was removed from the cluster has no current state to judge from.
    if view.raft_id == 0 {
        return Vec::new();
    }
    let unowned =
        view.state.groups.iter().filter(|group| ownership::effective_owner(group, view, None).is_none());
    let mut observed: Vec<(OutageEvidence, Warning)> = unowned
        .map(|group| {
            let evidence = match group.owner {
                _ if view.leader.is_some() => OutageEvidence::Direct,
                Some(owner) if owner == view.node.id => OutageEvidence::OwnLeaseExpired,
                _ => OutageEvidence::OwnerUnreachable,
            };
            (evidence, Warning::GroupWithoutOwner { group: group.config.name.clone() })
        })
        .collect();
    // Without a Raft leader, this node's copy of the replicated state may be out of date.
    if view.leader.is_some() {
        let of_services =
            warnings::service_warnings(view).into_iter().chain(context.vip_probes.warnings(view));
        let of_tracked_checks = context.tracked_checks.iter().flat_map(|checks| checks.warnings(view));
        let critical =
            of_services.chain(of_tracked_checks).filter(|warning| warning.severity() == Severity::Critical);
        observed.extend(critical.map(|warning| (OutageEvidence::Direct, warning)));
    }
    observed
}

/// Records the outages that this node observes. Never returns.
pub(super) async fn record_outages(context: &Context) {
    let mut ticks = tokio::time::interval(POLL_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut tracker = OutageTracker::default();
    loop {
        ticks.tick().await;
        let view = context.cluster.current_view();
        let to_save = tracker.update(observe_outages(context, &view), &view.state, wall_ms());
        if !to_save.is_empty() {
            context.history.queue_lines(to_save.into_iter().map(HistoryLine::Outage).collect());
        }
        context.history.set_ongoing_outages(tracker.confirmed_outages());
    }
}

/// Returns the outages that this node and the other reachable nodes have observed.
pub(super) async fn collect_cluster_outages(context: &Context) -> Vec<Outage> {
    let view = context.cluster.current_view();
    let mut queries = tokio::task::JoinSet::new();
    for peer in view.members.iter().filter(|m| m.alive && m.raft_id.is_some() && m.node.id != view.node.id) {
        let (context, node) = (context.clone(), peer.node.id);
        queries.spawn(async move {
            let query = query_node(&context, node, Query::Outages(OutagesQuery {}));
            match tokio::time::timeout(QUERY_TIMEOUT, query).await {
                Ok(Ok(Answer::Outages(lines))) => lines,
                _ => String::new(),
            }
        });
    }
    let responses = queries.join_all().await;
    let of_peers =
        responses.iter().flat_map(|lines| line::parse_lines(lines)).filter_map(|line| match line {
            HistoryLine::Outage(outage) => Some(outage),
            _ => None,
        });
    of_peers.chain(context.history.client_outages()).collect()
}
