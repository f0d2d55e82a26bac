//! Selects and describes the events that raise an alert. These events are owner changes of VIP
//! groups, health changes of backends and proxies, and automatic rollbacks. Planned maintenance
//! raises no alert.

use std::collections::{BTreeMap, BTreeSet};

use komainu_history::health_change;
use komainu_proto::diagnostics::legacy::PROXY_SUBJECT_PREFIX;
use komainu_proto::diagnostics::{EventData, Warning};
use komainu_proto::domain::{AdminState, Health};
use komainu_state::{Event, State};
use komainu_view::render::time::format_duration;

use super::alert::{Alert, AlertKind};

/// A filter that suppresses alerts for certain nodes and backends. It is derived from the cluster
/// state. It identifies nodes by name and backends as `service/backend`.
#[derive(Debug, Default)]
pub(crate) struct AlertEventFilter {
    /// The drained nodes, and the draining or disabled backends.
    pub(super) nodes_and_backends_in_maintenance: BTreeSet<String>,
    pub(super) services_in_maintenance: BTreeSet<String>,
    /// The backends and nodes whose health changes raise no alert. A backend is listed if it is
    /// expected to go down. A node is listed if no service uses its HTTP proxy.
    pub(super) muted_backends_and_nodes: BTreeSet<String>,
}

impl AlertEventFilter {
    pub(crate) fn from_state(state: &State) -> AlertEventFilter {
        let mut scope = AlertEventFilter::default();
        for node in state.members.iter().map(|member| &member.node) {
            if state.drained.contains(&node.id) {
                scope.nodes_and_backends_in_maintenance.insert(node.name.clone());
            }
            if state.listeners.is_empty() {
                scope.muted_backends_and_nodes.insert(node.name.clone());
            }
        }
        for service in &state.services {
            if service.is_in_maintenance() {
                scope.services_in_maintenance.insert(service.config.name.clone());
            }
            for backend in service.configured_backends() {
                let name = || format!("{}/{}", service.config.name, backend.config.name);
                if backend.admin != AdminState::Enabled {
                    scope.nodes_and_backends_in_maintenance.insert(name());
                }
                if service.config.expected_backends.is_some() || backend.is_withdrawn_from_dns() {
                    scope.muted_backends_and_nodes.insert(name());
                }
            }
        }
        scope
    }

    fn should_alert_on(&self, event: &Event) -> bool {
        health_change(event).is_none()
            || !self.muted_backends_and_nodes.contains(node_or_backend_name(&event.subject))
    }
}

/// Returns one alert for each VIP group, backend and proxy that has changed since the Raft log
/// index `reported`. Each alert describes the latest change. `events` must also include earlier
/// events, because the function replays them to find the previous state.
pub(super) fn build_alerts_from_events(
    events: &[&Event],
    reported: u64,
    scope: &AlertEventFilter,
) -> Vec<Alert> {
    let mut replay = OwnerAndMaintenanceTracker::initial_replay_state(events, scope);
    let mut changes: BTreeMap<(AlertKind, &str), Vec<(&Event, String)>> = BTreeMap::new();
    for &event in events {
        if let Some((kind, text)) = replay.apply_event(event, reported) {
            changes.entry((kind, event.subject.as_str())).or_default().push((event, text));
        }
    }
    for down in replay.failures_outlasting_maintenance(reported) {
        let change = describe_health_change(down).map(|text| (down, text));
        changes.entry((AlertKind::HealthChange, down.subject.as_str())).or_default().extend(change);
    }
    changes.retain(|_, changes| changes.iter().all(|(event, _)| scope.should_alert_on(event)));
    let merged =
        changes.into_iter().filter_map(|((kind, _), changes)| merge_changes_into_alert(kind, &changes));
    let rollbacks =
        events.iter().filter(|event| event.index > reported).filter_map(|event| rollback_alert(event));
    rollbacks.chain(merged).collect()
}

fn rollback_alert(event: &Event) -> Option<Alert> {
    let rollback = event.as_automatic_rollback()?;
    let EventData::RevisionRolledBack { revision, reason } = rollback.data.clone() else { return None };
    let text = Warning::ChangeRolledBack { revision, reason }.to_string();
    Some(Alert::from_event(AlertKind::Rollback, &rollback, text))
}

/// Combines all changes of one group, backend or proxy into one alert.
fn merge_changes_into_alert(kind: AlertKind, changes: &[(&Event, String)]) -> Option<Alert> {
    let (latest, text) = changes.last()?;
    let previous = changes.iter().rev().nth(1).map(|(event, _)| (event.wall_ms, &event.data));
    let (mut text, described) = match (previous, &latest.data) {
        (Some((down_ms, EventData::BackendDown { reason, .. })), EventData::BackendUp { .. }) => {
            let time = format_duration(latest.wall_ms.saturating_sub(down_ms));
            (format!("Backend {} was down for {time} ({reason}) and is up again.", latest.subject), 2)
        }
        _ => (text.clone(), 1),
    };
    if changes.len() > described {
        text += &format!(" (changed {} times)", changes.len());
    }
    Some(Alert::from_event(kind, latest, text))
}

/// Extracts the node name or the `service/backend` name from an event's subject.
fn node_or_backend_name(subject: &str) -> &str {
    subject.strip_prefix(PROXY_SUBJECT_PREFIX).or_else(|| subject.split(' ').next()).unwrap_or(subject)
}

/// Returns the maintenance state of a node, service or backend as (before the event, after the event).
/// Returns `None` unless the event sets that state.
fn maintenance_state_transition(event: &Event) -> Option<(bool, bool)> {
    match event.data {
        EventData::NodeDrained {} | EventData::MaintenanceStarted { .. } => Some((false, true)),
        EventData::NodeEnabled {} | EventData::MaintenanceEnded {} => Some((true, false)),
        EventData::BackendAdminChanged { previous, state, .. } => {
            Some((previous != AdminState::Enabled, state != AdminState::Enabled))
        }
        _ => None,
    }
}

/// The state that results from replaying the events up to some point: each group's owner, and the
/// nodes and backends in maintenance.
#[derive(Debug, Default)]
struct OwnerAndMaintenanceTracker<'e> {
    owner_by_group: BTreeMap<&'e str, &'e str>,
    nodes_and_backends_in_maintenance: BTreeSet<&'e str>,
    services_in_maintenance: BTreeSet<&'e str>,
    /// The proxies that are down only because their balancer is unreachable.
    proxies_of_silent_nodes: BTreeSet<&'e str>,
    /// The backends and proxies that failed during maintenance and are still down. The key is the
    /// event subject. The value holds the failure event and the Raft log index of the end of
    /// maintenance (`None` while maintenance continues).
    failures_in_maintenance: BTreeMap<&'e str, (&'e Event, Option<u64>)>,
}

impl<'e> OwnerAndMaintenanceTracker<'e> {
    /// Reconstructs which nodes and backends were in maintenance before the first event.
    fn initial_replay_state(events: &[&'e Event], scope: &'e AlertEventFilter) -> Self {
        let in_maintenance = scope.nodes_and_backends_in_maintenance.iter().map(String::as_str).collect();
        let mut replay = OwnerAndMaintenanceTracker {
            nodes_and_backends_in_maintenance: in_maintenance,
            services_in_maintenance: scope.services_in_maintenance.iter().map(String::as_str).collect(),
            ..OwnerAndMaintenanceTracker::default()
        };
        for &event in events.iter().rev() {
            if let Some((before, _)) = maintenance_state_transition(event) {
                replay.set_maintenance(event, before);
            }
        }
        replay
    }

    fn set_maintenance(&mut self, event: &'e Event, is_active: bool) {
        let names = match event.data {
            EventData::MaintenanceStarted { .. } | EventData::MaintenanceEnded {} => {
                &mut self.services_in_maintenance
            }
            _ => &mut self.nodes_and_backends_in_maintenance,
        };
        if is_active {
            names.insert(&event.subject);
        } else {
            names.remove(event.subject.as_str());
        }
    }

    /// Returns whether a node, a backend or the backend's service is in maintenance.
    fn is_in_maintenance(&self, name: &str) -> bool {
        self.nodes_and_backends_in_maintenance.contains(name)
            || name.split_once('/').is_some_and(|(service, _)| self.services_in_maintenance.contains(service))
    }

    /// Applies `event` to the replayed state. Returns the event's description if the event is new
    /// and raises an alert.
    fn apply_event(&mut self, event: &'e Event, reported: u64) -> Option<(AlertKind, String)> {
        if let Some((_, is_active)) = maintenance_state_transition(event) {
            self.set_maintenance(event, is_active);
            let mut failures = std::mem::take(&mut self.failures_in_maintenance);
            for (subject, (_, ended)) in &mut failures {
                let has_ended = !self.is_in_maintenance(node_or_backend_name(subject));
                *ended = has_ended.then(|| ended.unwrap_or(event.index));
            }
            self.failures_in_maintenance = failures;
        }
        let subject = event.subject.as_str();
        let is_planned = match &event.data {
            EventData::GroupAssigned { node, epoch } => {
                let before = self.owner_by_group.insert(subject, node);
                // The assignment of a group's first owner does not count as a move.
                let is_move = before.map_or(*epoch != 1, |before| before != node);
                let is_planned =
                    before.is_some_and(|before| self.nodes_and_backends_in_maintenance.contains(before));
                let raises_alert = is_move && !is_planned && event.index > reported;
                return raises_alert
                    .then(|| (AlertKind::OwnerChange, describe_owner_change(event, before, node)));
            }
            // The warning about the unreachable node covers its proxy, if the silence lasts.
            EventData::ProxyDown { .. } if event.is_proxy_of_silent_node() => {
                self.proxies_of_silent_nodes.insert(subject);
                return None;
            }
            EventData::ProxyUp {} if self.proxies_of_silent_nodes.remove(subject) => return None,
            EventData::BackendDown { .. } | EventData::ProxyDown { .. } => {
                let is_planned = self.is_in_maintenance(node_or_backend_name(subject));
                if is_planned {
                    self.failures_in_maintenance.insert(subject, (event, None));
                }
                is_planned
            }
            // A backend or proxy that stays down after maintenance may already have raised an
            // alert. In that case, the recovery must raise an alert too.
            EventData::BackendUp { .. } | EventData::ProxyUp {} => self
                .failures_in_maintenance
                .remove(subject)
                .is_some_and(|(_, ended)| ended.is_none_or(|at| at > reported)),
            EventData::ActiveBackendChanged { previous, .. } => {
                self.is_in_maintenance(&format!("{subject}/{previous}"))
            }
            _ => return None,
        };
        if is_planned || event.index <= reported {
            return None;
        }
        Some((AlertKind::HealthChange, describe_health_change(event)?))
    }

    /// Returns the failure events of backends and proxies that are still down although their
    /// maintenance has ended. Maintenance that ended at or before the Raft log index `reported` is
    /// ignored.
    fn failures_outlasting_maintenance(&self, reported: u64) -> impl Iterator<Item = &'e Event> {
        self.failures_in_maintenance
            .values()
            .filter(move |(_, ended)| *ended > Some(reported))
            .map(|(down, _)| *down)
    }
}

fn describe_owner_change(event: &Event, from: Option<&str>, to: &str) -> String {
    let from = from.map(|from| format!(" from {from}")).unwrap_or_default();
    let why = match event.actor_and_reason() {
        (_, "") => ". See `komainu events` for the reason".to_owned(),
        (_, why) => format!(": {why}"),
    };
    format!("Group {} moved{from} to {to}{why}.", event.subject)
}

/// Describes a backend or a proxy that went down or came back, or a change of the active backend.
fn describe_health_change(event: &Event) -> Option<String> {
    let subject = &event.subject;
    Some(match &event.data {
        EventData::ProxyDown { reason } => {
            format!(
                "The {subject} is down: {reason}. Another balancer's proxy now handles its traffic. Run \
                 `komainu status` on the node whose proxy is down."
            )
        }
        EventData::ProxyUp {} => format!("The {subject} is up."),
        EventData::BackendDown { reason, .. } => {
            let service = subject.split('/').next().unwrap_or_default();
            format!(
                "Backend {subject} is down: {reason}. `komainu backend list {service}` shows the other backends."
            )
        }
        EventData::BackendUp { previous: Health::Down, .. } => format!("Backend {subject} is up again."),
        EventData::ActiveBackendChanged { previous, .. } if !previous.is_empty() => {
            format!("Service {subject} changed its {}.", event.data)
        }
        _ => return None,
    })
}
