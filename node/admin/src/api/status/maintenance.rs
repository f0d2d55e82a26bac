//! Recognises the warnings that are caused by planned maintenance of a balancer, or by a switchover.

use komainu_cluster::ClusterView;
use komainu_proto::admin::Warning;
use komainu_proto::diagnostics::{EventData, Severity};
use komainu_proto::domain::Role;
use komainu_state::Event;

/// The codes of the warnings that a balancer reports when it has no standby.
const NO_STANDBY_WARNING_CODES: [&str; 2] = ["no_standby", "standalone_mode"];
/// The code of the warning that the cluster would lose its quorum if another node failed.
const NO_REDUNDANCY_WARNING_CODE: &str = "no_redundancy";
/// The codes of warnings that keep their severity while a node is drained. A drained node runs a
/// hook when it loses a VIP group. Hook failures therefore still matter.
const WARNINGS_UNAFFECTED_BY_DRAIN: [&str; 2] = ["hook_failed", "hooks_unavailable"];

/// The code of the warning that a standby lacks some of the owner's tracked connections.
const UNSYNCHRONISED_STANDBY_WARNING_CODE: &str = "standby_not_synchronised";
/// How long a new owner may take to send its tracked connections to the standby.
const INITIAL_SYNCHRONISATION_MS: u64 = 10_000;

/// Lowers the severity of an unsynchronised standby to `info` if the node that reports it has just
/// taken over a group. Every new owner begins by sending all of its tracked connections.
pub(crate) fn downgrade_warning_caused_by_switchover<'e>(
    warning: &mut Warning,
    mut events: impl Iterator<Item = &'e Event>,
    now_unix_ms: u64,
) {
    let is_cause = |event: &Event| {
        matches!(&event.data, EventData::GroupAssigned { node, .. } if warning.nodes.contains(node))
            && now_unix_ms.abs_diff(event.wall_ms) < INITIAL_SYNCHRONISATION_MS
    };
    if warning.code == UNSYNCHRONISED_STANDBY_WARNING_CODE && events.any(is_cause) {
        warning.severity = Severity::Info.to_string();
        warning.text = format!("{} This is expected just after a switchover.", warning.summary);
    }
}

/// The balancers that are under maintenance, which means that they are drained and own no group.
#[derive(Debug)]
pub(crate) struct Maintenance<'v> {
    drained_balancers: Vec<&'v str>,
    /// The number of balancers that are not under maintenance.
    undrained_balancer_count: usize,
    /// Whether every node that is not under maintenance can take part in a quorum.
    other_nodes_can_vote: bool,
}

impl<'v> Maintenance<'v> {
    pub(crate) fn from_cluster_view(view: &'v ClusterView) -> Self {
        let state = &view.state;
        let balancers = view.members.iter().filter(|m| m.raft_id.is_some() && m.node.role == Role::Balancer);
        let (drained, in_service): (Vec<_>, Vec<_>) = balancers.map(|m| &m.node).partition(|node| {
            state.drained.contains(&node.id) && state.groups.iter().all(|group| group.owner != Some(node.id))
        });
        let other_nodes_can_vote = view
            .redundancy
            .iter()
            .all(|(id, member)| member.obstacle.is_none() || drained.iter().any(|node| node.id == *id));
        Maintenance {
            other_nodes_can_vote,
            drained_balancers: drained.into_iter().map(|node| node.name.as_str()).collect(),
            undrained_balancer_count: in_service.len(),
        }
    }

    /// Lowers the severity to `info` if maintenance explains the warning. A critical warning is
    /// never lowered.
    pub(crate) fn downgrade_warning_caused_by_maintenance(&self, warning: &mut Warning) {
        if warning.level() == Severity::Warning && self.is_cause_of_warning(warning) {
            warning.severity = Severity::Info.to_string();
            warning.text = format!(
                "{} This is expected while {} is drained.",
                warning.summary,
                self.drained_balancers.join(", ")
            );
        }
    }

    fn is_cause_of_warning(&self, warning: &Warning) -> bool {
        if self.drained_balancers.is_empty() || WARNINGS_UNAFFECTED_BY_DRAIN.contains(&warning.code.as_str())
        {
            return false;
        }
        let is_drained = |node: &String| self.drained_balancers.contains(&node.as_str());
        let named = warning.details.iter().find(|detail| detail.name == "node").and_then(|d| d.text.as_ref());
        let is_alone = self.undrained_balancer_count == 1;
        named.is_some_and(is_drained)
            || (!warning.nodes.is_empty() && warning.nodes.iter().all(is_drained))
            || (is_alone && NO_STANDBY_WARNING_CODES.contains(&warning.code.as_str()))
            || (self.other_nodes_can_vote && warning.code == NO_REDUNDANCY_WARNING_CODE)
    }
}

#[cfg(test)]
mod tests {
    use komainu_proto::diagnostics::Warning as Condition;

    use super::*;

    #[test]
    fn only_warnings_that_a_drain_explains_become_info() {
        let severity = |in_service: usize, condition: &Condition, nodes: &[&str]| {
            let nodes = nodes.iter().map(ToString::to_string).collect();
            let mut warning = Warning { nodes, ..condition.to_wire() };
            Maintenance {
                drained_balancers: vec!["lb2"],
                undrained_balancer_count: in_service,
                other_nodes_can_vote: true,
            }
            .downgrade_warning_caused_by_maintenance(&mut warning);
            warning.level()
        };
        let unreachable = |node: &str| Condition::NodeUnreachable { node: node.to_owned() };
        assert_eq!(severity(1, &unreachable("lb2"), &[]), Severity::Info);
        assert_eq!(severity(1, &unreachable("wit"), &[]), Severity::Warning);
        let no_standby = Condition::NoStandby { node: "lb1".to_owned(), reason: String::new() };
        assert_eq!(severity(1, &no_standby, &[]), Severity::Info);
        assert_eq!(severity(2, &no_standby, &[]), Severity::Warning, "a third balancer has failed");
        let proxy = Condition::ProxyFailed { reason: String::new() };
        assert_eq!(severity(1, &proxy, &["lb2"]), Severity::Info);
        assert_eq!(severity(1, &proxy, &["lb1", "lb2"]), Severity::Warning);
        let suspended = Condition::ServiceSuspended { service: "web".to_owned() };
        assert_eq!(severity(1, &suspended, &["lb2"]), Severity::Critical);
    }
}
