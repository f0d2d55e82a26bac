//! Tests of configuration diffs, the history, snapshots and formats.

use super::*;
use crate::formats::NEWEST_REPLICATION_FORMAT;

fn diff_lines(m: &TestStateMachine, d: &Document) -> Vec<String> {
    m.state.check_document(d).expect("is good").lines.iter().map(DiffLine::to_string).collect()
}

#[test]
fn config_diff_names_the_object_and_field() {
    let m = TestStateMachine::with_backends_up();
    assert_eq!(diff_lines(&m, &three_backend_document()), [""; 0]);
    let mut d = three_backend_document();
    d.groups[0].preempt = true;
    d.services[0].backends[0].weight = 5;
    d.services[0].backends.pop();
    d.services[0].health.rise = 5;
    d.services.push(Service { backends: vec![test_backend("x", 9)], ..test_service("two", "web", 100, 443) });
    assert_eq!(
        diff_lines(&m, &d),
        [
            "~ group \"web\".preempt: false -> true",
            "~ service \"web\".health.rise: 2 -> 5",
            "~ service \"web\".backend \"be1\".weight: 1 -> 5",
            "- service \"web\".backend \"be3\": 203.0.113.3:8080, weight 1",
            "+ service \"two\": 192.0.2.100:443/tcp, nat, maglev, 1 backend",
            "+ service \"two\".backend \"x\": 203.0.113.9:8080, weight 1",
        ]
    );
    let mut d = three_backend_document();
    d.services[0].backends.reverse();
    assert_eq!(diff_lines(&m, &d), ["~ service \"web\".backends: be1, be2, be3 -> be3, be2, be1"]);
    assert_eq!(diff_lines(&m, &Document::default()).len(), 2);
}

#[test]
fn config_diff_has_a_line_for_every_changed_field() {
    // Every difference must produce a line, because an empty diff makes `apply` skip the change.
    let edits: [fn(&mut Document); 29] = [
        |d| d.groups[0].preempt_delay_ms = Some(2000),
        |d| d.groups[0].announce = Announce::Route,
        |d| d.groups[0].all_active = true,
        |d| d.groups[0].vips.swap(0, 1),
        |d| d.groups[0].inside_vips.clear(),
        |d| d.groups[0].snat.push(ip("198.51.100.7")),
        |d| d.groups[0].prefer = Some("lb1".into()),
        |d| d.services[0].vip = ip("2001:db8::64"),
        |d| d.services[0].protocol = Protocol::Udp,
        |d| d.services[0].mode = Mode::NatTransparent,
        |d| d.services[0].scheduler = Scheduler::SourceIp,
        |d| d.services[0].dead_backend = DeadBackend::Keep,
        |d| d.services[0].udp_flows = UdpFlows::Hash,
        |d| d.services[0].tcp_idle_ms = 5000,
        |d| d.services[0].udp_idle_ms = 5000,
        |d| d.services[0].allow.push("10.0.0.0/8".parse().unwrap()),
        |d| d.services[0].deny.push("10.0.0.0/8".parse().unwrap()),
        |d| d.services[0].client_rate = Some(50),
        |d| d.services[0].health.kind = CheckType::Icmp,
        |d| d.services[0].health.port = Some(9),
        |d| d.services[0].health.path = "/x".into(),
        |d| d.services[0].health.host = Some("x".into()),
        |d| d.services[0].health.expect_status = (200, 200),
        |d| d.services[0].health.tls_verify = true,
        |d| d.services[0].health.interval_ms = 2000,
        |d| d.services[0].health.timeout_ms = 100,
        |d| d.services[0].health.fall = 9,
        |d| d.services[0].backends[0].address = ip("203.0.113.9"),
        |d| d.services[0].backends[0].port = 9,
    ];
    let m = TestStateMachine::with_backends_up();
    for (i, edit) in edits.iter().enumerate() {
        let mut d = three_backend_document();
        edit(&mut d);
        assert!(!m.state.diff_for_replication(&d).is_empty(), "edit {i}");
    }
}

#[test]
fn preview_follows_renames_but_the_replicated_result_does_not() {
    let mut m = TestStateMachine::with_backends_up();
    let mut d = three_backend_document();
    d.groups[0].name = "front".into();
    let service = &mut d.services[0];
    service.group = "front".into();
    service.internal_name = Some(std::mem::replace(&mut service.name, "shop".into()));
    service.health.rise = 5;
    let backend = &mut service.backends[0];
    backend.internal_name = Some(std::mem::replace(&mut backend.name, "app1".into()));
    backend.weight = 5;
    assert_eq!(
        diff_lines(&m, &d),
        [
            "~ group \"front\".name: web -> front",
            "~ service \"shop\".name: web -> shop",
            "~ service \"shop\".group: web -> front",
            "~ service \"shop\".health.rise: 2 -> 5",
            "~ service \"shop\".backend \"app1\".name: be1 -> app1",
            "~ service \"shop\".backend \"app1\".weight: 1 -> 5",
        ]
    );
    // Every release stores these lines.
    let stored = m.apply_document(d).diff.lines;
    let signs: String = stored.iter().map(|line| line.to_string().remove(0)).collect();
    assert_eq!(signs, "+-++++-");
}

#[test]
fn service_that_shares_persistence_with_a_renamed_service_is_unchanged() {
    let mut old = three_backend_document();
    old.services
        .push(Service { persistence_with: Some("web".into()), ..test_service("two", "web", 100, 443) });
    let mut new = old.clone();
    new.services[0].name = "shop".into();
    new.services[1].persistence_with = Some("shop".into());
    let differences = compare_documents(&old, &new);
    assert!(
        matches!(&differences[..], [Difference::Changed(changed)] if changed.key == "name"),
        "{differences:?}"
    );
}

#[test]
fn export_includes_admin_states_and_can_be_applied_again() {
    let mut m = TestStateMachine::with_backends_up();
    m.set_admin_state("be2", AdminState::Draining);
    let exported = m.state.export_active_config();
    let states: Vec<_> = exported.services[0].backends.iter().map(|b| b.admin).collect();
    assert_eq!(states, [None, Some(AdminState::Draining), None]);
    assert!(!m.apply_document(exported).changed);
}

#[test]
fn history_events_and_results_are_bounded() {
    let mut m = TestStateMachine::with_backends_up();
    for i in 0..2000u32 {
        let change = Change::BackendWeight { service: "web".into(), backend: "be1".into(), weight: i % 7 };
        let id = Some(ProposalId { session: 1, sequence: u64::from(i) });
        let command = Command { id, who: "x".repeat(500), wall_ms: 1, change };
        m.state.apply(m.state.index + 1, &command).expect("is accepted");
    }
    assert_eq!(
        (m.state.history.len(), m.state.events.len(), m.state.results.len()),
        (MAX_HISTORY_REVISIONS, MAX_EVENTS, MAX_PROPOSAL_RESULTS)
    );
    assert_eq!(m.state.history.back().map(|r| r.revision), Some(m.state.revision));
    assert!(m.state.events.iter().all(|e| e.who.len() <= MAX_REASON_LEN));
}

#[test]
fn data_in_a_newer_format_is_rejected() {
    let m = TestStateMachine::with_backends_up();
    let mut bytes = m.state.encode();
    assert_eq!(State::decode(&bytes).expect("reads"), m.state);
    let next = NEWEST_REPLICATION_FORMAT + 1;
    bytes[0] = next;
    let error = State::decode(&bytes).expect_err("the request must be rejected").to_string();
    assert!(error.contains(&format!("format {next}")) && error.contains("upgrade"), "{error}");
    assert!(State::decode(b"").is_err() && State::decode(b"\x01{").is_err());
    assert!(Command::decode(b"").is_err() && Command::decode(b"\x01{}").is_err());
    let error = Command::decode(&[next, b'{', b'}']).expect_err("the request must be rejected");
    assert_eq!(error, DecodeError::UnsupportedFormat { format: next, known: NEWEST_REPLICATION_FORMAT });
}

#[test]
#[should_panic(expected = "log entry 4 applied after 4")]
fn applying_log_entries_out_of_order_panics() {
    let mut state = State { index: 4, ..State::default() };
    state.advance_past_empty_log_entry(4);
}

#[test]
fn config_diff_shows_local_delivery_and_tracked_checks() {
    let mut m = TestStateMachine::with_backends_up();
    let mut d = three_backend_document();
    d.groups[0].local_ports.push("udp/53".parse().unwrap());
    d.groups[0].track.push(Default::default());
    d.groups[0].track[0].check.port = Some(53);
    assert_eq!(
        diff_lines(&m, &d),
        ["~ group \"web\".local_ports:  -> udp/53", "~ group \"web\".track: none -> [tcp/53]"]
    );
    m.apply_document(d.clone());
    d.groups[0].track[0].check.fall = 5;
    assert_eq!(diff_lines(&m, &d), ["~ group \"web\".track \"tcp/53\".fall: 3 -> 5"]);
}
