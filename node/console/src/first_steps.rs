//! The steps that the overview proposes in a new cluster.

use askama::Template;
use komainu_admin::api::{Context, secrets};
use komainu_history::DAY_MS;
use komainu_proto::domain::{Role, UserRole};
use komainu_state::State;
use komainu_state::time::unix_time_ms;

/// After this time, a missing step counts as a decision.
const NEW_CLUSTER_MS: u64 = 14 * DAY_MS;

/// The steps that are still to do.
#[derive(Template, Debug, Default, PartialEq, Eq)]
#[template(path = "first_steps.html")]
pub(super) struct FirstSteps {
    pub(super) lacks_service: bool,
    lacks_witness: bool,
    lacks_alerts: bool,
    lacks_backup: bool,
    is_operator: bool,
}

/// Returns the time since the first configuration change. It is `None` if the history no longer has that change.
pub(super) fn cluster_age_ms(state: &State, now_ms: u64) -> Option<u64> {
    if state.revision == 0 {
        return Some(0);
    }
    state.revision(1).map(|first| now_ms.saturating_sub(first.wall_ms))
}

impl FirstSteps {
    pub(super) fn new(context: &Context, role: UserRole) -> FirstSteps {
        let state = context.replicated_state();
        FirstSteps::of_state(&state, secrets::has_made_backup(context), role, unix_time_ms())
    }

    fn of_state(state: &State, has_backup: bool, role: UserRole, now_ms: u64) -> FirstSteps {
        // Only an admin can do the steps after the first.
        let proposes_more: bool =
            role == UserRole::Admin && cluster_age_ms(state, now_ms).is_some_and(|age| age < NEW_CLUSTER_MS);
        let has_witness: bool = state.members.iter().any(|member| member.node.role == Role::Witness);
        FirstSteps {
            lacks_service: state.groups.is_empty(),
            lacks_witness: proposes_more && !has_witness && state.members.len() < 3,
            lacks_alerts: proposes_more && state.alerts.iter().all(|alerts| alerts.receivers.is_empty()),
            lacks_backup: proposes_more && !has_backup,
            is_operator: role >= UserRole::Operator,
        }
    }

    pub(super) fn is_done(&self) -> bool {
        !(self.lacks_service || self.lacks_witness || self.lacks_alerts || self.lacks_backup)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use komainu_state::Revision;

    use super::*;

    #[test]
    fn established_cluster_is_not_reminded() {
        let mut state = State::default();
        state.revision = 1;
        let (document, who, how) = Default::default();
        state.history.push_back(Arc::new(Revision { revision: 1, document, who, how, wall_ms: 0 }));
        let steps = |state: &State, role, now_ms| FirstSteps::of_state(state, false, role, now_ms);
        assert!(steps(&state, UserRole::Admin, DAY_MS).lacks_backup);
        assert!(!steps(&state, UserRole::Operator, DAY_MS).lacks_backup);
        assert!(!steps(&state, UserRole::Admin, NEW_CLUSTER_MS).lacks_backup);
        state.history.clear();
        assert!(!steps(&state, UserRole::Admin, DAY_MS).lacks_alerts);
    }
}
