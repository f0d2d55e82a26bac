//! Weighs the visits of a changed site and of new backends. Real clients count for more than a visit.

use komainu_proto::admin::SiteVisit;
use komainu_proto::cluster::backend_visits::Comparison;
use komainu_proto::verdict::Verdict;
use komainu_proto::visit::VisitOutcome;

use super::cutover::is_large_share;
use super::doubts::MIN_CLIENTS_OF_NEW_BACKEND;
use super::scope::{Scope, ServiceFacts, TrafficUnit};
use super::totals::{ServiceTotals, Totals};
use super::{Finding, MIN_CLIENTS_FOR_GOOD, MIN_COUNT, MIN_WATCH_MS};

/// After this time, a site that serves its clients is judged without its visit.
const MAX_VISIT_WAIT_MS: u64 = 20_000;
/// A new backend is bad once its visits have failed for this long.
const MIN_BACKEND_FAILURE_MS: u64 = 3_000;

/// Returns a sentence about a changed site that served no client before the change either, and still does not.
pub(super) fn known_fault(
    scope: &Scope,
    service: &ServiceFacts,
    seen: &ServiceTotals,
    totals: &Totals,
) -> Option<String> {
    let visit = visit_of(service, seen).filter(|visit| has_old_fault(scope, visit))?;
    // Nothing shows how a taken site worked before, and a dead site does not attract many of the clients.
    if scope.taken_site.as_ref().is_some_and(|site| is_large_share(site, totals, seen.after.failed())) {
        return None;
    }
    let serves_nobody = seen.before.served.max(seen.after.served) < MIN_COUNT;
    serves_nobody
        .then(|| format!("{} did not work before this change either. {}", service.name, visit.summary))
}

/// Returns whether a site has served no client before a change that leaves it and its backends alone. Its failures
/// then say nothing about the change.
pub(super) fn is_idle_neighbour(service: &ServiceFacts, seen: &ServiceTotals) -> bool {
    !service.is_changed
        && service.keeps_backends
        && service.unit == TrafficUnit::Request
        && seen.before.served + seen.before.redirected == 0
}

/// Finds a changed site that its visit calls broken, or that has no result yet.
pub(super) fn about_site(
    scope: &Scope,
    service: &ServiceFacts,
    seen: &ServiceTotals,
    totals: &Totals,
) -> Option<Finding> {
    let name = &service.name;
    let serves_clients = seen.after.served >= MIN_CLIENTS_FOR_GOOD;
    let Some(visit) = visit_of(service, seen) else {
        let is_awaited = service.is_visited && !(serves_clients && totals.after_ms >= MAX_VISIT_WAIT_MS);
        return is_awaited
            .then(|| Finding::new(Verdict::Unknown, format!("The visit of {name} has not ended yet.")));
    };
    let verdict = match visit.outcome() {
        VisitOutcome::Broken if has_old_fault(scope, visit) => return None,
        // An application may need some seconds to start, and its clients may use other pages than the first one.
        VisitOutcome::Broken if totals.after_ms < MIN_WATCH_MS || serves_clients => Verdict::Unknown,
        VisitOutcome::Broken => Verdict::Bad,
        VisitOutcome::Waiting if seen.after.served == 0 => Verdict::Unknown,
        _ => return None,
    };
    Some(Finding::new(verdict, format!("{name}: {}", visit.summary)))
}

/// Returns what the visit says about a changed site without clients.
pub(super) fn without_clients(service: &ServiceFacts, seen: &ServiceTotals) -> Option<Finding> {
    let (name, visit) = (&service.name, visit_of(service, seen)?);
    Some(match visit.outcome() {
        VisitOutcome::Working if service.has_change_that_visits_miss => return None,
        VisitOutcome::Working => {
            Finding::new(Verdict::Good, format!("{name} passes its visit: {}", visit.summary))
        }
        _ => Finding::new(Verdict::Unknown, format!("{name}: {} Send it a few requests.", visit.summary)),
    })
}

/// Stickiness may keep every client away from a new backend, so a visit stands in for them.
pub(super) fn about_new_backends(service: &ServiceFacts, seen: &ServiceTotals) -> Option<Finding> {
    let site_works = visit_of(service, seen).is_some_and(|visit| visit.outcome() == VisitOutcome::Working);
    let is_untried = |backend: &&String| {
        let served = seen.served_by_backend.get(*backend).copied().unwrap_or(0);
        service.ties_clients && served < MIN_CLIENTS_OF_NEW_BACKEND + seen.probes_after
    };
    let findings = service.new_backends.iter().filter(is_untried).filter_map(|backend| {
        let subject = format!("{}/{backend}", service.name);
        let visits = seen.backend_visits.get(backend).cloned().unwrap_or_default();
        let verdict = match visits.comparison() {
            Comparison::AsGood => return None,
            Comparison::Inconclusive | Comparison::Fails if site_works => return None,
            Comparison::Pending => {
                let text =
                    format!("The new backend {subject} has had no clients, and its visit has not ended yet.");
                return Some(Finding::new(Verdict::Unknown, text));
            }
            Comparison::Fails if visits.lasting_ms >= MIN_BACKEND_FAILURE_MS => Verdict::Bad,
            Comparison::Fails | Comparison::Rejects | Comparison::Inconclusive => Verdict::Unknown,
        };
        let text = format!(
            "Stickiness keeps the clients away from the new backend {subject}, and {}.",
            visits.description
        );
        Some(Finding::new(verdict, text))
    });
    let hidden = service.new_backends.iter().filter(|_| service.hides_replies);
    let findings = findings.chain(hidden.filter_map(|backend| about_failed_visit(service, seen, backend)));
    findings.min_by_key(|finding| finding.verdict != Verdict::Bad)
}

/// A backend that replies directly may listen only on the VIP, so a visit counts only if it passes on other backends.
fn about_failed_visit(service: &ServiceFacts, seen: &ServiceTotals, backend: &str) -> Option<Finding> {
    let visits =
        seen.backend_visits.get(backend).filter(|visits| visits.comparison() == Comparison::Fails)?;
    let verdict: Verdict =
        if visits.lasting_ms >= MIN_BACKEND_FAILURE_MS { Verdict::Bad } else { Verdict::Unknown };
    Some(Finding::new(
        verdict,
        format!("On the new backend {}/{backend}, {}.", service.name, visits.description),
    ))
}

/// Returns the visit of a changed site.
pub(super) fn visit_of<'a>(service: &ServiceFacts, seen: &'a ServiceTotals) -> Option<&'a SiteVisit> {
    seen.visit.as_ref().filter(|_| service.is_visited)
}

/// A site that is taken over from another machine has no earlier configuration, and may have been broken there.
fn has_old_fault(scope: &Scope, visit: &SiteVisit) -> bool {
    matches!(visit.outcome(), VisitOutcome::Broken | VisitOutcome::Waiting)
        && (visit.failed_before || scope.taken_site.is_some())
}
