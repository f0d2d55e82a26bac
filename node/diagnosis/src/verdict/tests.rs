use komainu_proto::cluster::backend_visits::Comparison;
use komainu_proto::cluster::{
    BackendVisits, ChangeObservation, NewOutage, ServiceObservation, TrackedCheckAnswer,
};
use komainu_proto::diagnostics::testing::assert_raised_and_cleared;
use komainu_proto::failure::FailureReason;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::traffic::Traffic;

/// One changed service `web`, observed by one balancer for 60 s before the change and 10 s after it.
struct Case {
    scope: Scope,
    node: ChangeObservation,
}

fn traffic([served, client_errors, server_errors]: [u64; 3]) -> Option<ClientTraffic> {
    Some(ClientTraffic { served, client_errors, server_errors, ..ClientTraffic::default() })
}

/// Creates a case from the served requests, 4xx and 5xx responses before and after the change.
fn case(before: [u64; 3], after: [u64; 3]) -> Case {
    let facts = ServiceFacts { name: "web".to_owned(), is_changed: true, ..ServiceFacts::default() };
    let service = ServiceObservation {
        name: "web".to_owned(),
        before: traffic(before),
        after: traffic(after),
        lowest_rate_before: before.iter().sum::<u64>() as f64 / 70.0,
        ..ServiceObservation::default()
    };
    Case {
        scope: Scope { services: vec![facts], ..Scope::default() },
        node: ChangeObservation {
            before_ms: 60_000,
            after_ms: 10_000,
            services: vec![service],
            ..Default::default()
        },
    }
}

impl Case {
    fn with(mut self, change: impl FnOnce(&mut Scope, &mut ChangeObservation)) -> Case {
        change(&mut self.scope, &mut self.node);
        self
    }

    fn judge(&self) -> Judgement {
        judge(
            &self.scope,
            &Observations { current: [(1, self.node.clone())].into(), ..Observations::default() },
        )
    }

    #[track_caller]
    fn expect(&self, verdict: Verdict, text: &str) {
        let found = self.judge();
        assert!(
            found.verdict == verdict && found.findings.iter().any(|f| f.text.contains(text)),
            "{found:?}"
        );
    }
}

#[test]
fn errors_and_denials_are_bad_only_if_their_share_rises() {
    case([600, 0, 0], [0, 0, 100]).expect(Verdict::Bad, "100 of 100 requests got a server error");
    case([10, 0, 0], [0, 0, 169]).expect(Verdict::Bad, "5xx");
    case([600, 0, 0], [80, 0, 20]).expect(Verdict::Bad, "5xx");
    case([500, 100, 0], [0, 100, 0]).expect(Verdict::Bad, "compared with 100 of 600 before");
    case([300, 240, 60], [50, 40, 10]).expect(Verdict::Good, "served 50 of 100");
    case([600, 120, 0], [0, 20, 0]).expect(Verdict::Bad, "served 0 requests instead of about 100");
    case([600, 0, 0], [100, 0, 0])
        .with(|s, _| s.services[0].hides_responses = true)
        .expect(Verdict::Unknown, "no longer see");
    case([600, 0, 0], [99, 0, 1]).expect(Verdict::Unknown, "1 of 100 requests got a server error");
    case([597, 0, 3], [99, 0, 1]).expect(Verdict::Good, "served 99");
    case([0, 0, 600], [90, 0, 10]).expect(Verdict::Good, "served 90");
    case([0, 0, 600], [0, 0, 100]).expect(Verdict::Unknown, "served none of its 100");
}

#[test]
fn new_service_is_bad_if_it_fails_and_unknown_if_it_only_denies() {
    case([0; 3], [0, 0, 20]).expect(Verdict::Bad, "5xx");
    case([0; 3], [0, 20, 0])
        .with(|_, n| n.services[0].probe_passes = true)
        .expect(Verdict::Unknown, "20 of 20");
    case([0; 3], [10, 10, 0]).expect(Verdict::Good, "served 10");
}

#[test]
fn changed_service_that_fails_many_clients_is_not_good_even_without_earlier_clients() {
    case([2, 0, 0], [28, 0, 13]).expect(Verdict::Unknown, "13 of 41");
    case([2, 0, 0], [28, 13, 0]).expect(Verdict::Good, "served 28");
    case([2, 0, 0], [28, 0, 13])
        .with(|scope, _| scope.services[0].is_changed = false)
        .expect(Verdict::Good, "served 28");
}

#[test]
fn new_backend_that_has_served_none_of_its_clients_is_not_good_even_without_earlier_clients() {
    let added = |served| {
        case([2, 0, 0], [45, 0, 0]).with(|scope, node| {
            scope.services[0].new_backends.push("be3".to_owned());
            node.services[0].served_by_backend = [("be1".to_owned(), 38), ("be3".to_owned(), served)].into();
        })
    };
    added(0).expect(Verdict::Unknown, "web/be3");
    added(7).expect(Verdict::Good, "served 45");
}

#[test]
fn change_is_never_good_without_traffic_or_probes_or_before_its_checks_can_fail() {
    let probed = |before| case(before, [0; 3]).with(|_, node| node.services[0].probe_passes = true);
    case([0; 3], [0; 3]).expect(Verdict::Unknown, "no traffic and no probe");
    case([0; 3], [0; 3]).with(|scope, _| scope.services.clear()).expect(Verdict::Unknown, "No traffic");
    probed([0; 3]).expect(Verdict::Good, "responds to probes");
    probed([6, 0, 0]).expect(Verdict::Unknown, "has served none since");
    probed([0; 3]).with(|_, node| node.after_ms = 3_000).expect(Verdict::Unknown, "another 5 s");
    probed([0; 3]).with(|scope, _| scope.detection_ms = 30_000).expect(Verdict::Unknown, "another 20 s");
}

#[test]
fn lost_traffic_is_bad_if_it_was_steady_or_is_now_rejected() {
    case([600, 0, 0], [0; 3]).expect(Verdict::Bad, "has stopped");
    let bursts = case([600, 0, 0], [0; 3]).with(|_, node| node.services[0].lowest_rate_before = 0.0);
    bursts.expect(Verdict::Unknown, "has served none since");
    case([600, 0, 0], [50, 0, 0])
        .with(|_, n| n.unmatched_after = 50)
        .expect(Verdict::Bad, "matched no service");
    case([600, 0, 0], [50, 0, 0]).with(|_, n| n.denied_after = 50).expect(Verdict::Bad, "were denied");
    case([600, 0, 0], [20, 0, 0]).expect(Verdict::Unknown, "less than half");
}

#[test]
fn removed_service_and_service_that_takes_over_are_no_faults() {
    let removal = case([600, 0, 0], [100, 0, 0]).with(|scope, node| {
        (scope.removes_something, scope.services[0].is_changed, node.unmatched_after) = (true, false, 500);
    });
    removal.expect(Verdict::Good, "served 100");
    let takeover = case([600, 0, 0], [0; 3]).with(|scope, node| {
        scope.services.push(ServiceFacts { name: "new".to_owned(), ..scope.services[0].clone() });
        let after = traffic([100, 0, 0]);
        node.services.push(ServiceObservation { name: "new".to_owned(), after, ..Default::default() });
    });
    takeover.expect(Verdict::Good, "new served 100");
    takeover.with(|scope, _| scope.services[1].is_changed = false).expect(Verdict::Bad, "web got 0 requests");
}

#[test]
fn replica_is_no_fault_but_another_backend_that_goes_down_is() {
    let down = case([600, 0, 0], [100, 0, 0]).with(|scope, _| {
        scope.services[0].newly_down = Some(("pg2".to_owned(), "role is replica".to_owned()))
    });
    down.expect(Verdict::Bad, "web/pg2 went down");
    down.with(|scope, _| scope.services[0].may_have_replicas = true)
        .expect(Verdict::Good, "expected_backends");
}

#[test]
fn probes_are_not_counted_as_clients() {
    let only_probes = case([0; 3], [0; 3]).with(|scope, node| {
        scope.services[0].unit = TrafficUnit::Connection;
        let after = Some(ClientTraffic { unanswered: 9, ..ClientTraffic::default() });
        node.services[0] =
            ServiceObservation { after, probes_after: 8, probe_passes: true, ..node.services[0].clone() };
    });
    only_probes.expect(Verdict::Good, "responds to probes");
    only_probes
        .with(|_, node| node.services[0].probes_after = 0)
        .expect(Verdict::Bad, "9 of 9 connections failed");
}

#[test]
fn new_critical_warning_is_bad_once_it_outlasts_a_failover() {
    for (code, lasted_ms, verdict) in [
        ("vip_not_found", 0, Verdict::Unknown),
        ("vip_not_found", 2_000, Verdict::Bad),
        ("no_proxy_available", 2_000, Verdict::Unknown),
        (OWN_WARNING_CODE, 9_000, Verdict::Good),
    ] {
        let outage = NewOutage { code: code.to_owned(), lasted_ms, ..NewOutage::default() };
        case([600, 0, 0], [100, 0, 0]).with(|_, node| node.new_outages.push(outage)).expect(verdict, "");
    }
}

#[test]
fn floating_ip_needs_a_passing_check_or_ping_and_must_keep_its_ports() {
    let group = || {
        let facts = FloatingIpFacts { name: "dns".to_owned(), id: 7, owner: Some(1), ..Default::default() };
        case([0; 3], [0; 3]).with(|scope, _| *scope = Scope { floating_ips: vec![facts], ..Scope::default() })
    };
    let check =
        TrackedCheckAnswer { group: 7, health: Health::Up.to_wire(), ..TrackedCheckAnswer::default() };
    let tracked = || group().with(|_, node| node.tracked_checks.push(check.clone()));
    group().expect(Verdict::Unknown, "no tracked check");
    group().with(|_, node| node.pinged_groups.push("dns".to_owned())).expect(Verdict::Good, "pings");
    tracked().expect(Verdict::Good, "pass on its owner");
    tracked()
        .with(|s, _| s.floating_ips[0].lost_port = Some("udp/53".to_owned()))
        .expect(Verdict::Bad, "udp/53");
    tracked()
        .with(|s, _| s.floating_ips[0].given_up = Some("::1".to_owned()))
        .expect(Verdict::Unknown, "::1");
}

#[test]
fn closed_redirect_port_is_bad_if_clients_still_use_it() {
    let closed =
        case([600, 0, 0], [100, 0, 0]).with(|scope, _| scope.with_closed_redirects.push("web".to_owned()));
    closed.expect(Verdict::Good, "served");
    closed.with(|_, node| node.unmatched_after = 30).expect(Verdict::Bad, "closed a port");
}

#[test]
fn traffic_of_a_failed_owner_remains_the_baseline() {
    let Case { scope, node } = case([600, 0, 0], [0; 3]);
    let standby = case([0; 3], [0, 50, 0]).node;
    let observations = Observations {
        current: [(2, standby)].into(),
        of_failed_nodes: vec![node],
        missing_nodes: Vec::new(),
        ..Observations::default()
    };
    assert_eq!(judge(&scope, &observations).verdict, Verdict::Bad);
}

#[test]
fn random_traffic_that_a_change_does_not_affect_is_rarely_judged_bad() {
    let mut random = StdRng::seed_from_u64(1);
    let mut bad = 0;
    for _ in 0..2000 {
        let rates =
            [random.random_range(0.2..20.0), random.random_range(0.0..5.0), random.random_range(0.0..0.5)];
        let mut second =
            || rates.map(|rate: f64| (0..100).filter(|_| random.random_bool(rate / 100.0)).count() as u64);
        let mut extend = |sum: [u64; 3]| {
            let more = second();
            std::array::from_fn(|i| sum[i] + more[i])
        };
        let before = (0..60).fold([0; 3], |sum, _| extend(sum));
        let mut after = [0; 3];
        // The verdict is taken every second, and one bad verdict is enough for a rollback.
        bad += u32::from((1..=10).any(|seconds| {
            after = extend(after);
            case(before, after).with(|_, node| node.after_ms = seconds * 1000).judge().verdict == Verdict::Bad
        }));
    }
    assert!(bad <= 10, "{bad} of 2000");
}

#[test]
fn change_that_the_balancers_cannot_observe_is_never_good() {
    case([0; 3], [0; 3])
        .with(|scope, node| (scope.services[0].needs_clients, node.services[0].probe_passes) = (true, true))
        .expect(Verdict::Unknown, "probes cannot test");
    case([600, 0, 0], [100, 0, 0])
        .with(|scope, _| scope.services[0].has_changed_wire_protocol = true)
        .expect(Verdict::Unknown, "PROXY protocol");
}

#[test]
fn backends_that_fall_silent_are_a_fault_only_if_the_change_can_be_the_reason() {
    let silent = case([600, 0, 0], [100, 0, 0])
        .with(|_, node| node.services[0].before.iter_mut().for_each(|before| before.reply_bytes = 60_000));
    silent.expect(Verdict::Good, "served 100");
    silent
        .with(|scope, _| scope.services[0].may_silence_backends = true)
        .expect(Verdict::Bad, "sent nothing");
}

#[test]
fn harm_to_a_few_clients_is_never_good() {
    let change_after = |edit: fn(&mut ClientTraffic)| {
        case([1200, 0, 0], [190, 0, 0]).with(|_, node| node.services[0].after.iter_mut().for_each(edit))
    };
    case([1200, 0, 0], [176, 0, 14]).expect(Verdict::Bad, "14 of 190");
    case([1194, 0, 6], [181, 0, 10]).expect(Verdict::Bad, "10 of 191");
    case([30, 0, 0], [3, 0, 1]).expect(Verdict::Unknown, "1 of 4");
    case([30, 0, 0], [4, 0, 0]).expect(Verdict::Unknown, "too few");
    change_after(|after| after.redirected = 93)
        .expect(Verdict::Unknown, "93 of 283 requests were redirected");
    change_after(|after| after.queued = 9).expect(Verdict::Unknown, "waited in the queue");
    change_after(|after| after.response_ms = 190 * 250).expect(Verdict::Unknown, "takes 250 ms");

    let with_lost_clients =
        || change_after(|_| {}).with(|_, node| (node.unmatched_after, node.denied_after) = (20, 28));
    with_lost_clients().expect(Verdict::Good, "served 190");
    with_lost_clients()
        .with(|scope, _| scope.changes_routing = true)
        .expect(Verdict::Unknown, "20 requests or packets matched no");
    with_lost_clients().with(|scope, _| scope.changes_tls = true).expect(Verdict::Unknown, "28 connections");
}

#[test]
fn new_backend_and_new_certificate_must_be_tried_by_clients() {
    let added = |served| {
        case([600, 0, 0], [100, 0, 0]).with(|scope, node| {
            scope.services[0].new_backends.push("be3".to_owned());
            node.services[0].served_by_backend = [("be1".to_owned(), 90), ("be3".to_owned(), served)].into();
        })
    };
    added(0).expect(Verdict::Unknown, "web/be3");
    added(10).expect(Verdict::Good, "served 100");
    let sticky = |served| added(served).with(|scope, _| scope.services[0].ties_clients = true);
    sticky(0).expect(Verdict::Unknown, "web/be3");
    sticky(2).expect(Verdict::Good, "served 100");
    sticky(3)
        .with(|_, node| node.services[0].probes_after = 3)
        .expect(Verdict::Unknown, "has had no clients");
    let avoided = |comparison: Option<Comparison>, lasting_ms| {
        sticky(0).with(|_, node| {
            node.services[0].served_by_backend.remove("be3");
            let visits =
                comparison.map(|c| BackendVisits { comparison: c.into(), lasting_ms, ..Default::default() });
            node.backend_visits.extend(visits.map(|visits| ("web/be3".to_owned(), visits)));
        })
    };
    avoided(None, 0).expect(Verdict::Unknown, "web/be3 has had no clients");
    avoided(Some(Comparison::AsGood), 0).expect(Verdict::Good, "served 100");
    avoided(Some(Comparison::Fails), 1_000).expect(Verdict::Unknown, "web/be3");
    avoided(Some(Comparison::Fails), 3_000).expect(Verdict::Bad, "web/be3");
    avoided(Some(Comparison::Inconclusive), 9_000).expect(Verdict::Unknown, "web/be3");
    let direct = |comparison: Comparison, lasting_ms| {
        added(10).with(|scope, node| {
            scope.services[0].hides_replies = true;
            let visits = BackendVisits { comparison: comparison.into(), lasting_ms, ..Default::default() };
            node.backend_visits.insert("web/be3".to_owned(), visits);
        })
    };
    direct(Comparison::Fails, 1_000).expect(Verdict::Unknown, "web/be3");
    direct(Comparison::Fails, 3_000).expect(Verdict::Bad, "web/be3");
    for comparison in [Comparison::AsGood, Comparison::Pending, Comparison::Inconclusive, Comparison::Rejects]
    {
        direct(comparison, 9_000).expect(Verdict::Good, "served 100");
    }
    for (excluded, verdict) in [("be3", Verdict::Bad), ("be1", Verdict::Good)] {
        added(10)
            .with(|_, node| {
                node.services[0].excluded_backends = [(excluded.to_owned(), String::new())].into()
            })
            .expect(verdict, "");
    }
    let uploaded = case([600, 0, 0], [100, 0, 0])
        .with(|scope, _| (scope.changes_tls, scope.is_certificate) = (true, true));
    uploaded.expect(Verdict::Unknown, "new connection");
    uploaded.with(|_, node| node.proxy_sessions_after = 3).expect(Verdict::Good, "served 100");
}

#[test]
fn scanners_named_clients_and_unrelated_outages_make_no_change_bad() {
    case([600, 0, 0], [100, 300, 0]).expect(Verdict::Unknown, "300 of 400");
    let denies = |after| case([600, 0, 0], after).with(|scope, _| scope.services[0].only_denies_more = true);
    denies([30, 70, 0]).expect(Verdict::Unknown, "70 of 100");
    denies([0, 100, 0]).expect(Verdict::Bad, "100 of 100");
    for (subject, verdict) in [
        ("mail", Verdict::Good),
        ("mail (192.0.2.9:25), web (192.0.2.9:80)", Verdict::Bad),
        ("", Verdict::Bad),
    ] {
        let outage = NewOutage { subject: subject.to_owned(), lasted_ms: 5000, ..NewOutage::default() };
        let with_outage = case([600, 0, 0], [100, 0, 0]).with(|scope, node| {
            scope.unrelated.insert("mail".to_owned());
            node.new_outages.push(outage);
        });
        with_outage.expect(verdict, "");
    }
    case([600, 0, 0], [0, 0, 100])
        .with(|scope, _| {
            (scope.services[0].keeps_backends, scope.services[0].no_backend) = (true, Some(String::new()))
        })
        .expect(Verdict::Unknown, "cannot be the reason");
}

#[test]
fn harm_that_the_counts_hide_is_never_good() {
    let usual = || case([540, 60, 0], [88, 12, 0]);
    let too_large = NewFailure {
        service: "web".to_owned(),
        status: 413,
        detail: "too large".to_owned(),
        ..Default::default()
    };
    let rejects = usual().with(|_, node| node.new_failures.push(too_large));
    rejects.expect(Verdict::Good, "served 88");
    rejects.with(|s, _| s.services[0].changes_limits = true).expect(Verdict::Unknown, "of web: too large");
    usual()
        .with(|s, _| s.services[0].shortened_timeout = Some("client_ms"))
        .expect(Verdict::Unknown, "client_ms");
    usual()
        .with(|s, _| s.services[0].lost_host = Some("a.example".to_owned()))
        .expect(Verdict::Bad, "a.example");
    for (redirected, verdict, text) in [(2000, Verdict::Bad, "a loop"), (100, Verdict::Unknown, "redirected")]
    {
        let after = Some(ClientTraffic { redirected, ..ClientTraffic::default() });
        usual().with(|_, node| node.services[0].after = after).expect(verdict, text);
    }
}

#[test]
fn harmful_change_has_a_warning_until_its_clients_are_served() {
    let warning = |after| case([600, 0, 0], after).judge().warning(7);
    assert_raised_and_cleared("change_harms_clients", warning([0, 0, 100]), warning([100, 0, 0]));
}

#[test]
fn new_reason_for_failure_is_never_good_on_a_noisy_site() {
    let failures = |served, kinds: &[(FailureReason, u16, u64)]| Traffic {
        services: [("web".to_owned(), traffic([served, 0, 0]).unwrap())].into(),
        failures: kinds
            .iter()
            .map(|(why, status, n)| (("web".to_owned(), *why, *status), (*n, why.to_string())))
            .collect(),
        ..Traffic::default()
    };
    let (error, timeout) = (FailureReason::ServerError, FailureReason::ResponseTimeout);
    let with = |before: &[_], after: &[_]| {
        let new = new_failures(&failures(6000, before), &failures(200, after));
        case([1194, 0, 6], [197, 0, 3]).with(|_, node| node.new_failures = new)
    };
    with(&[(error, 500, 30)], &[(error, 500, 3)]).expect(Verdict::Good, "served 197");
    with(&[(error, 500, 30)], &[(timeout, 504, 1)]).expect(Verdict::Unknown, "response_timeout");
    with(&[(timeout, 504, 1)], &[(timeout, 504, 3)]).expect(Verdict::Unknown, "a new reason");
    with(&[], &[(FailureReason::BackendDown, 503, 3), (FailureReason::ClientGaveUp, 0, 1)])
        .expect(Verdict::Good, "served");
}

#[test]
fn lost_sessions_and_a_growing_queue_are_bad() {
    let after = |served, edit: fn(&mut ClientTraffic)| {
        case([1200, 0, 0], [served, 0, 0]).with(|_, node| node.services[0].after.iter_mut().for_each(edit))
    };
    let loses_cookie = |case: Case| case.with(|scope, _| scope.services[0].changes_affinity = true);
    loses_cookie(after(200, |t| t.redirected = 50))
        .expect(Verdict::Bad, "50 of 250 requests were redirected");
    loses_cookie(after(170, |t| t.client_errors = 30)).expect(Verdict::Bad, "4xx");
    after(120, |t| t.redirected = 80).expect(Verdict::Bad, "redirected");
    after(120, |t| t.redirected = 80)
        .with(|scope, _| scope.services[0].changes_redirects = true)
        .expect(Verdict::Unknown, "redirected");
    after(120, |t| t.queued = 80).expect(Verdict::Bad, "queue");
    after(175, |t| (t.queued, t.response_ms) = (25, 175 * 1200)).expect(Verdict::Bad, "queue");
    after(200, |t| (t.queued, t.response_ms) = (60, 200 * 40)).expect(Verdict::Unknown, "queue");
}

#[test]
fn verdict_does_not_say_that_there_is_no_traffic_while_clients_are_served() {
    let findings = case([20, 0, 0], [3, 0, 3]).judge().findings;
    assert!(!findings.is_empty() && findings.iter().all(|f| !f.text.contains("No traffic")), "{findings:?}");
}

#[test]
fn removed_site_is_good_only_without_visitors() {
    let removal = |visitors, unmatched: (u64, u64)| {
        case([600, 0, 0], [100, 0, 0]).with(|scope, node| {
            scope.removes_something = true;
            scope.lost_services = vec!["blog".to_owned()];
            let before = traffic([visitors, 0, 0]);
            node.services.push(ServiceObservation { name: "blog".to_owned(), before, ..Default::default() });
            (node.unmatched_before, node.unmatched_after) = unmatched;
        })
    };
    removal(300, (0, 50)).expect(Verdict::Bad, "blog was removed");
    removal(300, (0, 0)).expect(Verdict::Unknown, "blog was removed");
    removal(2, (0, 1)).expect(Verdict::Unknown, "blog was removed");
    // A scanner causes the same rate of unmatched requests as before.
    removal(0, (600, 100)).expect(Verdict::Good, "web");
    let beside_default_site = |visitors| {
        removal(visitors, (0, 0))
            .with(|scope, _| scope.diverted_sites = vec![("blog".into(), "blog.example".into())])
    };
    beside_default_site(1).expect(Verdict::Unknown, "blog.example now reach another service");
    beside_default_site(0).expect(Verdict::Good, "web");
}

#[test]
fn visitors_of_a_removed_host_or_path_stand_out_from_scanners() {
    use komainu_proto::domain::{Document, Group, Http, Mode, Service};
    use komainu_state::{Change, Command, State};

    let vip = [192, 0, 2, 100].into();
    let site = |host: &str, path: &str| {
        let (hosts, paths) = (vec!["a.example".into(), host.into()], vec!["/shop".into(), path.into()]);
        let http = Some(Http { hosts, paths, ..Http::default() });
        let (name, group) = ("web".to_owned(), "web".to_owned());
        Document {
            groups: vec![Group { name: group.clone(), vips: vec![vip], ..Group::default() }],
            services: vec![Service {
                name,
                group,
                vip,
                port: 80,
                mode: Mode::Http,
                http,
                ..Service::default()
            }],
        }
    };
    let mut state = State::default();
    let typo =
        Change::Apply { document: site("b.exmaple", "/aip"), if_revision: None, confirm_within_ms: None };
    state.apply(1, &Command::from_leader(0, typo)).unwrap();
    let after = |listener: &str, target: &str, count: usize| {
        let failure = crate::failure::Failure {
            at_unix_ms: 0,
            client: ([198, 51, 100, 7], 40000).into(),
            service: listener.to_owned(),
            backend: String::new(),
            reason: FailureReason::NoService,
            explanation: String::new(),
            status: 404,
            request: format!("GET {target}"),
            was_retried: false,
            is_only_client: false,
        };
        case([1200, 0, 0], [190, 0, 0]).with(|scope, node| {
            scope.changes_routing = true;
            (node.unmatched_before, node.unmatched_after) = (600, 110);
            node.new_failures =
                visitors_of_removed_sites(&site("b.example", "/api"), &state, &vec![failure; count]);
        })
    };
    after("192.0.2.100:80", "b.example/shop/cart", 10)
        .expect(Verdict::Bad, "GET b.example/shop/(hidden) matched no");
    after("192.0.2.100:80", "a.example/api/v1", 1).expect(Verdict::Unknown, "web no longer serves");
    after("192.0.2.100:80", "scanner.example/shop", 10).expect(Verdict::Good, "web served");
    after("192.0.2.100:80", "a.example/.env", 10).expect(Verdict::Good, "web served");
    after("192.0.2.101:80", "b.example/shop", 10).expect(Verdict::Good, "web served");
}

/// Makes `web` a changed site that responds to probes, and whose visit has `result`.
fn visited(case: Case, result: Option<VisitOutcome>, failed_before: bool) -> Case {
    case.with(|scope, node| {
        (scope.services[0].is_visited, scope.services[0].needs_clients) = (true, true);
        node.services[0].probe_passes = true;
        node.site_visits.extend(result.map(|result| SiteVisit {
            service: "web".to_owned(),
            result: result.to_string(),
            summary: format!("It is {result}."),
            failed_before,
            ..SiteVisit::default()
        }));
    })
}

/// Adds services that respond to probes, and whose clients get `after`.
fn with_others(case: Case, count: usize, is_changed: bool, after: [u64; 3]) -> Case {
    case.with(|scope, node| {
        for name in (0..count).map(|number| format!("other{number}")) {
            let facts =
                ServiceFacts { name: name.clone(), is_changed, keeps_backends: true, ..Default::default() };
            scope.services.push(facts);
            node.services.push(ServiceObservation {
                name,
                after: traffic(after),
                probe_passes: true,
                ..Default::default()
            });
        }
    })
}

#[test]
fn site_is_good_only_by_its_visit_or_by_real_clients() {
    use VisitOutcome::{Broken, Waiting, Working};
    let idle = |result| visited(case([0; 3], [0; 3]), result, false);
    idle(Some(Working)).expect(Verdict::Good, "web passes its visit");
    idle(None).expect(Verdict::Unknown, "has not ended yet");
    idle(Some(Waiting)).expect(Verdict::Unknown, "It is waiting");
    idle(Some(VisitOutcome::Unknown)).expect(Verdict::Unknown, "It is unknown");
    idle(Some(Broken)).expect(Verdict::Bad, "It is broken");
    idle(Some(Broken)).with(|_, node| node.after_ms = 3_000).expect(Verdict::Unknown, "It is broken");
    idle(Some(Working))
        .with(|scope, _| scope.services[0].has_change_that_visits_miss = true)
        .expect(Verdict::Unknown, "Send it a few requests");
    // Visitors in a loop get only redirects.
    idle(Some(Broken))
        .with(|_, node| {
            node.services[0].after = Some(ClientTraffic { redirected: 100, ..Default::default() })
        })
        .expect(Verdict::Bad, "It is broken");

    let busy = |result, failed_before| visited(case([600, 0, 0], [100, 0, 0]), result, failed_before);
    busy(Some(Broken), false).expect(Verdict::Unknown, "It is broken");
    busy(Some(Broken), true).expect(Verdict::Good, "served 100");
    busy(Some(Waiting), false).expect(Verdict::Good, "served 100");
    let without_visit = visited(case([600, 0, 0], [200, 0, 0]), None, false);
    without_visit.with(|_, node| node.after_ms = 20_000).expect(Verdict::Good, "served 200");
}

#[test]
fn site_that_was_broken_before_fails_no_unrelated_change() {
    let broken = || visited(case([0; 3], [0, 0, 20]), Some(VisitOutcome::Broken), true);
    broken().expect(Verdict::Unknown, "did not work before this change either");
    with_others(broken(), 1, false, [100, 0, 0]).expect(Verdict::Unknown, "did not work before");
    with_others(broken(), 1, true, [100, 0, 0]).expect(Verdict::Good, "did not work before");
    broken()
        .with(|scope, _| (scope.services[0].keeps_backends, scope.services[0].needs_clients) = (true, false))
        .expect(Verdict::Good, "did not work before");
    with_others(case([600, 0, 0], [100, 0, 0]), 1, false, [0, 0, 20]).expect(Verdict::Good, "web served 100");
}

#[test]
fn verdict_lists_only_the_services_that_the_change_has_touched() {
    let among_others = with_others(case([600, 0, 0], [100, 0, 0]), 60, false, [100, 0, 0]);
    let found = among_others.judge();
    assert_eq!((found.verdict, found.findings.len(), found.traffic.len()), (Verdict::Good, 1, 1));
    let of_group = among_others.with(|scope, _| scope.services[0].is_changed = false);
    of_group.expect(Verdict::Good, "61 other services");
    assert_eq!(of_group.judge().findings.len(), 1);
}
