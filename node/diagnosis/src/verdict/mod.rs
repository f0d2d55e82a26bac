//! The rules of the verdict. [`judge`] is a pure function of the scope of a change and of what the
//! balancers observed before and after it.
//!
//! Every rule yields findings. One bad finding makes the verdict bad. The verdict is good if there
//! is a good finding and nothing is unknown.

mod cutover;
mod doubts;
mod removed_sites;
mod scope;
mod totals;
mod visits;

use std::collections::BTreeSet;

use komainu_proto::admin::{ClientTraffic, SiteVisit, TrafficComparison};
use komainu_proto::cluster::NewFailure;
use komainu_proto::diagnostics::{ClientEffect, Warning};
use komainu_proto::domain::Health;
use komainu_proto::verdict::Verdict;
use komainu_proto::visit::VisitOutcome;

pub use self::cutover::{
    CutoverEvidence, TakenSite, UNSERVED_CLIENT_WINDOW, VipPort, list_rejected_clients, ports_to_probe,
};
pub use self::removed_sites::visitors_of_removed_sites;
pub use self::scope::{FloatingIpFacts, Scope, ServiceFacts, TrafficUnit};
pub use self::totals::{Observations, new_failures};
use self::totals::{ServiceTotals, Totals, share, share_evidence};
use crate::compare::{HARM, is_redirect_loop};
use crate::traffic::PATIENCE;

/// The maximum number of sentences, and of services, in a verdict.
pub const MAX_LISTED_ITEMS: usize = 20;
/// If a change touches no service itself, more working services than this are only counted.
const MAX_LISTED_NEIGHBOURS: usize = 3;
/// No change is good before its traffic has been watched for this long. End-to-end probes need
/// about 7 s to fail.
pub(crate) const MIN_WATCH_MS: u64 = 8_000;
/// A new critical warning makes a change bad once it has lasted this long. A failover is shorter.
const MIN_OUTAGE_MS: u64 = 1_900;
/// The warning that the verdict itself raises.
const OWN_WARNING_CODE: &str = "change_harms_clients";
/// Fewer requests, connections or errors than this prove nothing.
pub(crate) const MIN_COUNT: u64 = 5;
/// A changed service that has regular clients needs this many before it is good.
pub(crate) const MIN_CLIENTS_FOR_GOOD: u64 = 10;
/// The rise in the share of server errors and failed connections that is a fault.
pub(crate) const MIN_FAILURE_RISE: f64 = 0.1;
/// A smaller rise is a fault too, if the failures have become this many times as frequent.
const MIN_SMALL_FAILURE_RISE: f64 = 0.02;
const MIN_FAILURE_FACTOR: f64 = 10.0;
/// The rise in the share of 4xx responses that is a fault. It is higher, because clients cause such
/// responses too.
pub(crate) const MIN_CLIENT_ERROR_RISE: f64 = 0.2;
/// Steady traffic has stopped if at least this many requests were expected, and at most a tenth of
/// them came.
const MIN_EXPECTED_COUNT: f64 = 10.0;

/// One conclusion about a change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    verdict: Verdict,
    /// The evidence, as a sentence.
    pub text: String,
    /// The service or group whose clients are harmed, if no other warning may say so.
    harmed: Option<String>,
}

/// The result of [`judge`].
#[derive(Clone, Debug)]
pub struct Judgement {
    /// The verdict.
    pub verdict: Verdict,
    /// The findings that agree with the verdict.
    pub findings: Vec<Finding>,
    /// The traffic of each service that the change has touched.
    pub traffic: Vec<TrafficComparison>,
    /// The visits of the changed sites that do not work.
    pub visits: Vec<SiteVisit>,
    /// What the clients of a take-over show about a rollback.
    pub cutover: CutoverEvidence,
}

impl Judgement {
    /// Returns the warning if the change, which is `revision`, harms clients.
    pub fn warning(&self, revision: u64) -> Option<Warning> {
        let harmed = || {
            self.findings.iter().take(MAX_LISTED_ITEMS).filter_map(|f| Some((f.harmed.as_deref()?, &f.text)))
        };
        let names = harmed().map(|(name, _)| name).collect::<Vec<_>>().join(", ");
        harmed().next().map(|(_, evidence)| Warning::ChangeHarmsClients {
            names,
            revision,
            evidence: evidence.clone(),
        })
    }
}

/// Judges a change.
pub fn judge(scope: &Scope, observations: &Observations) -> Judgement {
    let mut totals = Totals::add_up(observations);
    let mut findings = Vec::new();
    let mut evidence = CutoverEvidence::default();
    if let Some(site) = &scope.taken_site {
        (findings, evidence) = cutover::judge(site, observations, &totals);
        cutover::discard_baseline(scope, site, &mut totals);
    }
    let no_traffic = ServiceTotals::default();
    let of = |service: &ServiceFacts| totals.services.get(&service.name).unwrap_or(&no_traffic);
    // A changed service may be meant to take over the clients of another one.
    let gains = scope.services.iter().filter(|service| service.is_changed).map(|s| -totals.shortfall(of(s)));
    let taken_over: f64 = gains.filter(|gain| *gain > 0.0).sum();
    let mut listed: Vec<&ServiceFacts> = Vec::new();
    let mut known_faults = Vec::new();
    let mut working_neighbours = Vec::new();
    let mut excused = BTreeSet::new();
    for service in &scope.services {
        let mut own = judge_service(scope, service, of(service), &totals, taken_over);
        if let Some(text) = visits::known_fault(scope, service, of(service), &totals) {
            // An edit that cannot have been meant as a repair is as good as the site allows.
            let is_unrelated =
                service.keeps_backends && !service.needs_clients && service.no_backend.is_none();
            own = Vec::from_iter(is_unrelated.then(|| Finding::new(Verdict::Good, text.clone())));
            known_faults.push(text);
            excused.insert(service.name.as_str());
        } else if visits::is_idle_neighbour(service, of(service)) && of(service).probe_failure.is_none() {
            own.retain(|finding| finding.verdict == Verdict::Good);
            excused.insert(service.name.as_str());
        }
        if service.is_changed || own.iter().any(|finding| finding.verdict != Verdict::Good) {
            listed.push(service);
            findings.extend(own);
        } else if !own.is_empty() {
            working_neighbours.push((service, own));
        }
    }
    // The other services are evidence only if the change has altered none itself, as a change of a group does.
    if !scope.services.iter().any(|service| service.is_changed) {
        if working_neighbours.len() > MAX_LISTED_NEIGHBOURS {
            let text =
                format!("{} other services still serve their clients or probes.", working_neighbours.len());
            findings.push(Finding::new(Verdict::Good, text));
        } else {
            listed.extend(working_neighbours.iter().map(|(service, _)| *service));
            findings.extend(working_neighbours.into_iter().flat_map(|(_, own)| own));
        }
    }
    findings.extend(scope.floating_ips.iter().map(|group| judge_floating_ip(group, observations)));
    findings.extend(closed_redirect_fault(scope, &totals));
    findings.extend(scope.lost_services.iter().filter_map(|name| lost_service_finding(name, &totals)));
    findings.extend(
        scope.diverted_sites.iter().filter_map(|(name, site)| diverted_site_doubt(name, site, &totals)),
    );
    findings.extend(new_outages(scope, observations, &excused));
    findings.extend(doubts::about_lost_clients(scope, &totals));
    findings.extend(reason_to_wait(scope, observations, &totals, !findings.is_empty()));
    let has = |verdict: &Verdict| findings.iter().any(|finding| finding.verdict == *verdict);
    let verdict = [Verdict::Bad, Verdict::Unknown].into_iter().find(has).unwrap_or(Verdict::Good);
    findings.retain(|finding| finding.verdict == verdict);
    findings.extend(new_failure_reasons(scope, &totals, verdict));
    known_faults.retain(|text| findings.iter().all(|finding| finding.text != *text));
    // The first finding is stored as the reason, and a long list of working services would hide the known faults.
    let at = if verdict == Verdict::Good { findings.len().min(1) } else { findings.len() };
    findings.splice(at..at, known_faults.into_iter().map(|text| Finding::new(verdict, text)));
    listed.sort_by_key(|service| !service.is_changed);
    let traffic = listed.iter().map(|service| TrafficComparison {
        service: service.name.clone(),
        before: Some(of(service).before),
        after: Some(of(service).after),
    });
    let visits = listed.iter().filter_map(|service| visits::visit_of(service, of(service)));
    let mut visits: Vec<SiteVisit> =
        visits.filter(|visit| visit.outcome() != VisitOutcome::Working).cloned().collect();
    visits.sort_by_key(|visit| visit.failed_before);
    evidence.is_harmed = findings.iter().any(|finding| finding.harmed.is_some());
    Judgement { verdict, findings, traffic: traffic.collect(), visits, cutover: evidence }
}

/// `taken_over` is the traffic that changed services have gained.
fn judge_service(
    scope: &Scope,
    service: &ServiceFacts,
    seen: &ServiceTotals,
    totals: &Totals,
    taken_over: f64,
) -> Vec<Finding> {
    if service.has_unrelated_outage() {
        let text =
            format!("{} has no available backend, although the change cannot be the reason.", service.name);
        return Vec::from_iter(service.is_changed.then(|| Finding::new(Verdict::Unknown, text)));
    }
    let fault = backend_fault(service)
        .or_else(|| lost_certificate_fault(service))
        .or_else(|| redirect_loop_fault(service, seen, totals))
        .or_else(|| excluded_backend_fault(service, seen))
        .or_else(|| response_fault(service, seen, totals))
        .or_else(|| detour_fault(service, seen, totals))
        .or_else(|| missing_traffic_fault(service, seen, totals, taken_over));
    if let Some(fault) = fault {
        return [fault].into_iter().chain(replica_hint(service)).collect();
    }
    let findings = [
        visits::about_new_backends(service, seen),
        removed_sites::finding(service, totals),
        doubts::about_service(service, seen),
        doubts::about_new_failures(service, totals),
        visits::about_site(scope, service, seen, totals)
            .or_else(|| service_progress(service, seen, totals, taken_over)),
        replica_hint(service),
    ];
    findings.into_iter().flatten().collect()
}

impl Finding {
    fn new(verdict: Verdict, text: String) -> Finding {
        Finding { verdict, text, harmed: None }
    }

    fn harm(name: &str, text: String) -> Finding {
        Finding { verdict: Verdict::Bad, text, harmed: Some(name.to_owned()) }
    }
}

impl TrafficUnit {
    fn plural(self) -> &'static str {
        match self {
            TrafficUnit::Request => "requests",
            TrafficUnit::Connection => "connections",
            TrafficUnit::Datagram => "datagrams",
        }
    }
}

/// A kind of failure: how to count it, the rise of its share that is a fault, and its description.
type FailureKind = (fn(&ClientTraffic) -> u64, f64, &'static str);

fn failure_kinds(unit: TrafficUnit) -> [FailureKind; 2] {
    let (failed, rejected) = match unit {
        TrafficUnit::Request => ("got a server error (5xx)", "were denied or not found (4xx)"),
        TrafficUnit::Connection => ("failed", "were denied"),
        TrafficUnit::Datagram => ("got no reply", "were denied"),
    };
    [
        (ClientTraffic::failed, MIN_FAILURE_RISE, failed),
        (|t| t.client_errors, MIN_CLIENT_ERROR_RISE, rejected),
    ]
}

fn backend_fault(service: &ServiceFacts) -> Option<Finding> {
    let name = &service.name;
    if let Some(reason) = &service.no_backend {
        let verdict = if service.had_no_backend { Verdict::Unknown } else { Verdict::Bad };
        let is_relevant = service.is_changed || !service.had_no_backend;
        return is_relevant
            .then(|| Finding::new(verdict, format!("{name} has no available backend: {reason}.")));
    }
    let (backend, reason) = service.newly_down.as_ref().filter(|_| !service.may_have_replicas)?;
    Some(Finding::new(Verdict::Bad, format!("{name}/{backend} went down: {reason}.")))
}

/// Finds the clients of a removed service that still arrive. A few of them may be a forgotten monitor.
fn lost_service_finding(name: &str, totals: &Totals) -> Option<Finding> {
    let had = totals.services.get(name).map_or(0, |seen| seen.before.served + seen.before.redirected);
    let (was, is) = totals.unmatched;
    let text = format!(
        "{name} was removed, and had {had} requests or connections in the {} s before. Since then, {is} requests or \
         packets matched no service, compared with {was} before.",
        totals.before_ms / 1000
    );
    let has_risen = is >= MIN_COUNT && totals.rate_evidence((was, is)) >= HARM;
    if had >= MIN_COUNT && has_risen {
        return Some(Finding::harm(name, text));
    }
    let is_doubtful = had >= MIN_COUNT || has_risen || (had > 0 && is as f64 > totals.predict(was));
    is_doubtful.then(|| Finding::new(Verdict::Unknown, text))
}

/// Visitors who get the wrong site cause no error, and the counters do not tell the hosts of a service apart.
fn diverted_site_doubt(name: &str, site: &str, totals: &Totals) -> Option<Finding> {
    let had_visitors = totals.services.get(name)?.before.total() > 0;
    let text =
        format!("The visitors of {site} now reach another service than {name}. Check that this is right.");
    had_visitors.then(|| Finding::new(Verdict::Unknown, text))
}

/// Finds a host without a certificate. Clients with open connections would hide the harm for a while.
fn lost_certificate_fault(service: &ServiceFacts) -> Option<Finding> {
    let (name, host) = (&service.name, service.lost_host.as_ref()?);
    Some(Finding::new(Verdict::Bad, format!("{name}: no certificate is valid for {host} any more.")))
}

/// Finds clients that get only redirects, and several times as many as they sent requests before.
fn redirect_loop_fault(service: &ServiceFacts, seen: &ServiceTotals, totals: &Totals) -> Option<Finding> {
    let (before, after) = (&seen.before, &seen.after);
    let is_loop = before.served >= MIN_COUNT && is_redirect_loop(before, after, totals.predict(1));
    is_loop.then(|| {
        let text = format!(
            "{}: {} of {} requests were redirected, which looks like a loop.",
            service.name,
            after.redirected,
            after.total()
        );
        Finding::harm(&service.name, text)
    })
}

/// Names the reasons of the failures that have appeared, unless the verdict is good.
fn new_failure_reasons(scope: &Scope, totals: &Totals, verdict: Verdict) -> Vec<Finding> {
    let is_related = |f: &&NewFailure| verdict != Verdict::Good && scope.may_explain(&f.service);
    let texts: BTreeSet<String> = totals
        .new_failures
        .iter()
        .filter(is_related)
        .map(|f| format!("New for clients of {}: {}.", f.service, f.detail))
        .collect();
    texts.into_iter().map(|text| Finding::new(verdict, text)).collect()
}

/// Finds a new backend that harms few clients only because the passive checks have excluded it.
fn excluded_backend_fault(service: &ServiceFacts, seen: &ServiceTotals) -> Option<Finding> {
    let (backend, evidence) =
        service.new_backends.iter().find_map(|name| seen.excluded_backends.get_key_value(name))?;
    Some(Finding::new(
        Verdict::Bad,
        format!("The new backend {}/{backend} was excluded: {evidence}.", service.name),
    ))
}

/// Explains a backend that is down although that is no fault of the change.
fn replica_hint(service: &ServiceFacts) -> Option<Finding> {
    let (backend, reason) = service.newly_down.as_ref().filter(|_| service.may_have_replicas)?;
    let text = format!(
        "{}/{backend} is down ({reason}), but another backend is up. If it is a replica, set \
         expected_backends, so that the cluster counts as healthy.",
        service.name
    );
    Some(Finding::new(Verdict::Good, text))
}

/// Returns whether the change names the clients that are now denied, and the others are still served.
/// In the first seconds, they may not have come yet.
fn may_be_intended_denial(service: &ServiceFacts, seen: &ServiceTotals, totals: &Totals) -> bool {
    service.only_denies_more
        && (seen.after.served + seen.after.redirected > 0 || totals.after_ms < MIN_WATCH_MS)
}

/// Returns whether the share of failures has grown enough to be a fault.
pub(crate) fn is_harmful_rise(was: f64, is: f64) -> bool {
    let rise = is - was;
    rise >= MIN_FAILURE_RISE || rise >= MIN_SMALL_FAILURE_RISE && is >= was * MIN_FAILURE_FACTOR
}

/// Finds errors, denials and failed probes that clients did not get before.
fn response_fault(service: &ServiceFacts, seen: &ServiceTotals, totals: &Totals) -> Option<Finding> {
    let (name, unit, before, after) = (&service.name, service.unit.plural(), &seen.before, &seen.after);
    // Without earlier traffic, 4xx responses may be intended, and a UDP protocol may have no replies.
    let mostly_fails = before.total() < MIN_COUNT
        && before.failed() == 0
        && !service.had_no_backend
        && service.unit != TrafficUnit::Datagram
        && after.failed() * 2 >= after.total();
    for (i, (count, min_rise, what)) in failure_kinds(service.unit).into_iter().enumerate() {
        let (was, is) = (count(before), count(after));
        let rise = share(is, after) - share(was, before);
        let is_harm = match i {
            0 => is_harmful_rise(share(was, before), share(is, after)),
            // A scanner adds 4xx responses, but takes no successes away.
            _ => {
                (rise >= min_rise && totals.has_fewer(seen, |of| of.served + of.redirected)
                    || rise >= MIN_FAILURE_RISE && service.changes_affinity)
                    && !may_be_intended_denial(service, seen, totals)
            }
        };
        let has_risen = is_harm && share_evidence(count, before, after) >= HARM;
        if is >= MIN_COUNT && (has_risen || (i == 0 && mostly_fails)) {
            let (all, all_before) = (after.total(), before.total());
            // The share also rises if the other requests hang or no longer arrive.
            let text = match totals.has_fallen(seen) && (is as f64) < 2.0 * totals.predict(was) {
                true => format!(
                    "{name} served {} {unit} instead of about {:.0}.",
                    after.served,
                    totals.predict(before.served)
                ),
                false => format!(
                    "{name}: {is} of {all} {unit} {what}, compared with {was} of {all_before} before."
                ),
            };
            return Some(Finding::harm(name, text));
        }
    }
    if service.may_silence_backends
        && before.reply_bytes >= before.served.max(1)
        && after.reply_bytes == 0
        && after.served >= MIN_COUNT
        && totals.after_ms >= MIN_WATCH_MS
    {
        return Some(Finding::harm(
            name,
            format!("{name}: the backends sent nothing on {} {unit}.", after.served),
        ));
    }
    let failure = seen.probe_failure.as_ref().filter(|_| !seen.probe_failed_before)?;
    Some(Finding::new(Verdict::Bad, format!("{name} does not respond on its VIP: {failure}.")))
}

/// Finds many clients that are redirected or kept waiting instead of being served. A lost session leads to the
/// login page, and a queue that keeps growing leads nowhere.
fn detour_fault(service: &ServiceFacts, seen: &ServiceTotals, totals: &Totals) -> Option<Finding> {
    let (name, unit, before, after) = (&service.name, service.unit.plural(), &seen.before, &seen.after);
    let has_risen = |count: fn(&ClientTraffic) -> u64, min_rise: f64| {
        share(count(after), after) - share(count(before), before) >= min_rise
            && share_evidence(count, before, after) >= HARM
    };
    let serves_fewer = totals.has_fewer(seen, |of| of.served);
    let is_redirected = after.served > 0
        && !service.changes_redirects
        && (serves_fewer && has_risen(|of| of.redirected, MIN_CLIENT_ERROR_RISE)
            || service.changes_affinity && has_risen(|of| of.redirected, MIN_FAILURE_RISE));
    let is_slow = mean_response_ms(after) >= mean_response_ms(before) + PATIENCE.as_millis() as u64;
    let (count, was, what) = if is_redirected {
        (after.redirected, before.redirected, "were redirected (3xx)")
    } else if (serves_fewer || is_slow) && has_risen(|of| of.queued, MIN_FAILURE_RISE) {
        (after.queued, before.queued, "waited in the queue")
    } else {
        return None;
    };
    let (all, all_before) = (after.total(), before.total());
    Some(Finding::harm(
        name,
        format!("{name}: {count} of {all} {unit} {what}, compared with {was} of {all_before} before."),
    ))
}

fn mean_response_ms(traffic: &ClientTraffic) -> u64 {
    traffic.response_ms / traffic.total().max(1)
}

/// Finds clients that no longer reach a service. `taken_over` is the traffic that changed services
/// have gained.
fn missing_traffic_fault(
    service: &ServiceFacts,
    seen: &ServiceTotals,
    totals: &Totals,
    taken_over: f64,
) -> Option<Finding> {
    let (name, unit, shortfall) = (&service.name, service.unit.plural(), totals.shortfall(seen));
    let may_be_intended = may_be_intended_denial(service, seen, totals);
    if !totals.has_fallen(seen) || taken_over >= shortfall / 2.0 || may_be_intended {
        return None;
    }
    let (count, predicted) = (seen.after.total(), totals.predict(seen.before.total()));
    let fall = format!("{name} got {count} {unit} instead of about {predicted:.0}");
    for (counts, what) in [(totals.unmatched, "matched no service"), (totals.denied, "were denied")] {
        if let Some(rise) = totals.rise(counts).filter(|rise| *rise >= shortfall / 4.0) {
            return Some(Finding::harm(
                name,
                format!("{fall}, and {rise:.0} more requests or packets {what}."),
            ));
        }
    }
    let expected = totals.steady_count(seen);
    (totals.after_ms >= MIN_WATCH_MS && expected >= MIN_EXPECTED_COUNT && count as f64 <= expected / 10.0)
        .then(|| Finding::harm(name, format!("{fall}: its traffic has stopped.")))
}

/// Returns what shows that a service without faults works, or what is still missing. An idle
/// neighbour of the change has no finding.
fn service_progress(
    service: &ServiceFacts,
    seen: &ServiceTotals,
    totals: &Totals,
    taken_over: f64,
) -> Option<Finding> {
    let (name, unit, before, after) = (&service.name, service.unit.plural(), &seen.before, &seen.after);
    let unknown = |text: String| Some(Finding::new(Verdict::Unknown, text));
    let good = |text: String| Some(Finding::new(Verdict::Good, text));
    let had_clients = before.served + before.redirected >= MIN_COUNT;
    let has_handed_over = totals.has_fallen(seen) && taken_over >= totals.shortfall(seen) / 2.0;
    let is_one_way =
        service.unit == TrafficUnit::Datagram && before.served == 0 && before.unanswered >= MIN_COUNT;
    // Probes are counted on another node, so one or two may be left over as apparent clients.
    let min_served = if service.unit == TrafficUnit::Request || had_clients { 1 } else { MIN_COUNT };
    let has_too_few_clients = service.is_changed && had_clients && after.total() < MIN_CLIENTS_FOR_GOOD;
    let [fails_more, denies_more] = failure_kinds(service.unit).map(|(count, min_rise, _)| {
        count(after) > 2 && share(count(after), after) - share(count(before), before) >= min_rise
    });
    // Without earlier clients, 4xx responses and unanswered datagrams may be usual, as long as others are served.
    let looks_worse = (fails_more || denies_more) && (had_clients || after.served + after.redirected == 0)
        || fails_more && service.is_changed && service.unit != TrafficUnit::Datagram;
    if service.awaits_first_checks {
        unknown(format!("The health checks of {name} are still running."))
    } else if let Some(failure) = &seen.probe_failure {
        unknown(format!("{name} does not respond on its VIP, as before the change: {failure}."))
            .filter(|_| service.is_changed)
    } else if looks_worse {
        let failed = after.failed() + after.client_errors;
        unknown(format!(
            "{name}: {failed} of {} {unit} were not served, which proves nothing yet.",
            after.total()
        ))
    } else if had_clients && service.hides_responses {
        unknown(format!("The balancers no longer see the responses of {name}. Check that it works."))
    } else if service.has_changed_wire_protocol {
        unknown(format!(
            "{name} has changed its use of TLS or the PROXY protocol, and the balancers do not read its \
             connections. Check that it works."
        ))
    } else if before.served >= MIN_COUNT && after.served == 0 && after.redirected > 0 {
        unknown(format!("{name} now only redirects its clients. Check that the target is right."))
    } else if totals.has_fallen(seen)
        && !has_handed_over
        && (after.total() as f64) < totals.steady_count(seen) / 2.0
    {
        unknown(format!("{name} gets less than half of its earlier traffic."))
    } else if after.served + after.redirected >= min_served && has_too_few_clients && !has_handed_over {
        unknown(format!(
            "{name} has had only {} {unit} since the change, which are too few to judge it.",
            after.total()
        ))
    } else if after.served + after.redirected >= min_served {
        good(format!("{name} served {} of {} {unit}.", after.served + after.redirected, after.total()))
    } else if is_one_way && service.has_health_check && after.unanswered >= MIN_COUNT {
        good(format!("{name} forwarded {} {unit} to healthy backends.", after.unanswered))
    } else if (had_clients || is_one_way) && !has_handed_over {
        unknown(format!("{name} had clients before the change, but has served none since."))
    } else if let Some(finding) = visits::without_clients(service, seen).filter(|_| !has_handed_over) {
        Some(finding)
    } else if service.needs_clients && !has_handed_over {
        unknown(format!(
            "{name} has had no new clients, and probes cannot test this change. Send it a few {unit}."
        ))
    } else if service.unit == TrafficUnit::Request && after.total() >= MIN_COUNT {
        unknown(format!("{name} has served none of its {} {unit}.", after.total()))
            .filter(|_| service.is_changed)
    } else if seen.probe_passes {
        good(format!("{name} has had no new clients, but it responds to probes."))
    } else {
        unknown(format!("{name} has no traffic and no probe result. Send it a few {unit}."))
            .filter(|_| service.is_changed && !has_handed_over)
    }
}

fn judge_floating_ip(group: &FloatingIpFacts, observations: &Observations) -> Finding {
    let name = &group.name;
    let owner = group.owner.and_then(|owner| observations.current.get(&owner));
    let checks: Vec<_> =
        owner.iter().flat_map(|node| &node.tracked_checks).filter(|c| c.group == group.id).collect();
    if let Some(port) = &group.lost_port {
        let text = format!(
            "Group {name} tracks {port}, but does not deliver that port, so clients cannot reach it."
        );
        Finding::harm(name, text)
    } else if let Some(check) = checks.iter().find(|check| check.health != Health::Up.to_wire()) {
        let text =
            format!("The tracked check {} of group {name} does not pass yet: {}.", check.name, check.reason);
        Finding::new(Verdict::Unknown, text)
    } else if let Some(what) = &group.given_up {
        let text = format!(
            "Group {name} no longer delivers {what}. The balancers cannot see whether clients are affected."
        );
        Finding::new(Verdict::Unknown, text)
    } else if !checks.is_empty() {
        Finding::new(Verdict::Good, format!("The tracked checks of group {name} pass on its owner."))
    } else if observations.current.values().any(|node| node.pinged_groups.contains(name)) {
        Finding::new(Verdict::Good, format!("The VIP of group {name} responds to the standby's pings."))
    } else {
        Finding::new(
            Verdict::Unknown,
            format!("Group {name} has no tracked check, and no standby gets a reply from it."),
        )
    }
}

/// Finds clients of a `redirect_from` port that the change has closed.
fn closed_redirect_fault(scope: &Scope, totals: &Totals) -> Option<Finding> {
    let name = scope.with_closed_redirects.first().filter(|_| !scope.removes_something)?;
    let rise = totals.rise(totals.unmatched)?;
    Some(Finding::harm(
        name,
        format!("{name} has closed a port, and {rise:.0} more packets matched no service."),
    ))
}

/// `excused` names the services that did not work before the change either.
fn new_outages(scope: &Scope, observations: &Observations, excused: &BTreeSet<&str>) -> Vec<Finding> {
    let mut findings: Vec<Finding> = Vec::new();
    let outages = observations.current.values().flat_map(|node| &node.new_outages);
    let is_excused = |entry: &str| entry.split(' ').next().is_some_and(|name| excused.contains(name));
    let outages = outages.filter(|outage| !outage.subject.split(", ").all(is_excused));
    for outage in
        outages.filter(|outage| outage.code != OWN_WARNING_CODE && scope.may_explain(&outage.subject))
    {
        let is_normal_at_first = Warning::effect_of_critical(&outage.code) == ClientEffect::Startup;
        let limit = if is_normal_at_first { MIN_WATCH_MS } else { MIN_OUTAGE_MS };
        let verdict = if outage.lasted_ms >= limit { Verdict::Bad } else { Verdict::Unknown };
        let finding = Finding::new(verdict, outage.summary.clone());
        if !findings.contains(&finding) {
            findings.push(finding);
        }
    }
    findings
}

fn reason_to_wait(
    scope: &Scope,
    observations: &Observations,
    totals: &Totals,
    has_findings: bool,
) -> Option<Finding> {
    let needed_ms = MIN_WATCH_MS.max(scope.detection_ms);
    let text = if !observations.missing_nodes.is_empty() {
        format!("There are no observations from {} yet.", observations.missing_nodes.join(", "))
    } else if totals.after_ms < needed_ms {
        let seconds = (needed_ms - totals.after_ms).div_ceil(1000);
        format!("Traffic, probes and health checks are watched for another {seconds} s.")
    } else if !has_findings {
        "No traffic and no probe shows that the cluster serves clients.".to_owned()
    } else {
        return None;
    };
    Some(Finding::new(Verdict::Unknown, text))
}

#[cfg(test)]
mod tests;
