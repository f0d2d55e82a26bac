//! Visits the new backends whose clients prove nothing, because the service is sticky or its backends reply directly.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use komainu_cluster::ClusterView;
use komainu_diagnosis::verdict::Scope;
use komainu_health::probe::NetworkProber;
use komainu_proto::cluster::BackendVisits;
use komainu_proto::cluster::backend_visits::Comparison;
use komainu_proto::domain::BackendId;
use komainu_system::saturating_millis;
use tokio::task::JoinSet;

use super::backend_visits::VisitPlan;
use crate::api::Context;
use crate::api::visit::selection::visiting_balancer;

/// The pause before a visit is repeated. A backend may need some time to start.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The most backends that are visited at once.
const MAX_VISITED_BACKENDS: usize = 32;

/// This node's visits for one change. Dropping the value ends them.
pub(super) struct NewBackendVisits {
    context: Context,
    started: BTreeSet<String>,
    tasks: JoinSet<()>,
}

impl NewBackendVisits {
    pub(super) fn new(context: &Context) -> NewBackendVisits {
        NewBackendVisits { context: context.clone(), started: BTreeSet::new(), tasks: JoinSet::new() }
    }

    /// Starts the visits that `scope` needs from this node.
    pub(super) fn start_missing(&mut self, view: &ClusterView, scope: &Scope) {
        while self.tasks.try_join_next().is_some() {}
        for facts in scope.services.iter().filter(|facts| facts.ties_clients || facts.hides_replies) {
            let own = view.state.service_named(&facts.name);
            let Some(service) = own.filter(|s| visiting_balancer(view, s) == Some(view.node.id)) else {
                continue;
            };
            for backend in facts.new_backends.iter().filter_map(|name| service.backend_named(name)) {
                let subject = format!("{}/{}", facts.name, backend.config.name);
                if self.tasks.len() < MAX_VISITED_BACKENDS && self.started.insert(subject.clone()) {
                    let new = facts.new_backends.clone();
                    self.tasks.spawn(visit_until_as_good(self.context.clone(), subject, backend.id, new));
                }
            }
        }
    }
}

impl Drop for NewBackendVisits {
    fn drop(&mut self) {
        self.tasks.abort_all();
        self.context.change_observer.visits.records().new_backends.clear();
    }
}

/// `new` names the service's new backends, which are no standard to compare with.
async fn visit_until_as_good(context: Context, subject: String, id: BackendId, new: Vec<String>) {
    let Some(lane) = context.data_path() else { return };
    let prober = NetworkProber::without_root_certificates().with_tunnels(lane.clone());
    let mut run: Option<(Comparison, Instant)> = None;
    loop {
        let started_at = Instant::now();
        let plan = VisitPlan::for_backend(&context.replicated_state(), id, &new);
        let (comparison, description) = match plan {
            Some(plan) => plan.visit_and_compare(&prober).await,
            // The health check of the backend is a real request already.
            None => (Comparison::AsGood, String::new()),
        };
        run.take_if(|(earlier, _)| *earlier != comparison);
        let lasting_ms = saturating_millis(run.get_or_insert((comparison, started_at)).1.elapsed());
        let visits = BackendVisits { comparison: comparison.into(), description, lasting_ms };
        context.change_observer.visits.records().new_backends.insert(subject.clone(), visits);
        if comparison == Comparison::AsGood {
            return;
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}
