//! Tests of the traffic history, from the counters to the report.

use std::ops::Range;

use komainu_proto::admin::{ReportRequest, ReportResponse};
use komainu_proto::cluster::{BackendCounters, CountersAnswer};
use komainu_proto::domain::NodeId;
use komainu_state::{Change, Command, State};
use komainu_view::traffic::{format_month, slowest_backend};
use tempfile::TempDir;

use super::layout::*;
use super::rollup::{self, Sample};
use super::row::{self, Row, Rows};
use super::sampler::{ClientResults, Reading, Sampler};
use super::store::{DIRECTORY_NAME, MAX_TOTAL_BYTES, SeriesStore};
use super::{exchange, report};
use crate::archive;

/// 2026-01-01 00:00 UTC.
const START_MS: u64 = 20_454 * DAY_MS;

fn new_store() -> (TempDir, SeriesStore) {
    let directory = tempfile::tempdir().unwrap();
    let store = SeriesStore::open(directory.path());
    (directory, store)
}

/// Returns ten requests on each of three backends. `be2` takes `time_ms`, and the others 20 ms.
fn sample(at_ms: u64, time_ms: u64) -> Sample {
    let mut sample = Sample { at_ms, duration_ms: SAMPLE_INTERVAL_MS, ..Sample::default() };
    for (backend, time_ms) in [("web/be1", 20), ("web/be2", time_ms), ("web/be3", 20)] {
        let mut row = Row { connections: 10, bytes: 5000, ..Row::default() };
        row.response_times.record(time_ms * 1000, 10);
        row::add_row(&mut sample.services, "web", &row);
        sample.backends.insert(backend.to_owned(), row);
    }
    sample
}

fn record(store: &mut SeriesStore, origin: u64, minutes: Range<u64>, time_ms: u64) {
    for step in minutes.start * 6..minutes.end * 6 {
        let at_ms = START_MS + step * SAMPLE_INTERVAL_MS;
        rollup::add_sample(store, origin, sample(at_ms, time_ms));
        rollup::roll_up(store, at_ms);
    }
}

fn copy(from: &mut SeriesStore, to: &mut SeriesStore, now_ms: u64) -> usize {
    let listed = exchange::list_differing(from, &exchange::checksums(to), now_ms);
    let blocks = exchange::read_blocks(from, exchange::select_wanted(to, listed, now_ms));
    let count = blocks.len();
    exchange::write_blocks(to, blocks);
    rollup::roll_up(to, now_ms);
    count
}

fn report_until(store: &mut SeriesStore, now_ms: u64) -> ReportResponse {
    let request =
        ReportRequest { service: Some("web".into()), max_intervals: Some(100), ..Default::default() };
    report::build(store, &State::default(), &request, START_MS..now_ms, now_ms)
}

fn requests_until(store: &mut SeriesStore, now_ms: u64) -> u64 {
    let report = report_until(store, now_ms);
    let total = report.services[0].total.unwrap().connections;
    assert_eq!(report.intervals.iter().map(|interval| interval.connections).sum::<u64>(), total);
    total
}

#[test]
fn two_slow_minutes_are_found_at_every_age_on_the_node_that_copied_them() {
    let (_first, mut owner) = new_store();
    let (second, mut standby) = new_store();
    record(&mut owner, 1, 0..47, 20);
    record(&mut owner, 1, 47..49, 2500);
    copy(&mut owner, &mut standby, START_MS + 49 * MINUTE_MS);
    record(&mut standby, 2, 49..60, 20);
    for age_ms in [HOUR_MS, DAY_MS, 13 * DAY_MS, 60 * DAY_MS] {
        let mut restarted = SeriesStore::open(second.path());
        rollup::roll_up(&mut restarted, START_MS + age_ms);
        let report = report_until(&mut restarted, START_MS + age_ms);
        let (_, backend, times) = slowest_backend(&report).unwrap();
        assert_eq!(
            (backend, times.peak_us, times.peak_at_unix_ms),
            ("be2", 2_500_000, START_MS + 47 * MINUTE_MS)
        );
        assert_eq!(times.p95_us, 20_000);
        assert_eq!(requests_until(&mut restarted, START_MS + age_ms), 60 * 180);
    }
}

#[test]
fn nodes_agree_after_a_partition_and_then_copy_nothing() {
    let (_first, mut one) = new_store();
    let (_second, mut two) = new_store();
    let now_ms = START_MS + HOUR_MS;
    record(&mut one, 1, 0..2, 20);
    copy(&mut one, &mut two, now_ms);
    record(&mut one, 1, 2..9, 300);
    record(&mut two, 2, 2..9, 20);
    rollup::roll_up(&mut one, now_ms);
    copy(&mut one, &mut two, now_ms);
    copy(&mut two, &mut one, now_ms);
    assert_eq!(requests_until(&mut two, now_ms), 16 * 180);
    assert_eq!(report_until(&mut one, now_ms), report_until(&mut two, now_ms));
    assert_eq!(exchange::list_differing(&one, &exchange::checksums(&two), now_ms), []);
    assert_eq!(report_until(&mut one, now_ms).gaps[0].from_unix_ms, START_MS + 10 * MINUTE_MS);
}

#[test]
fn damage_costs_only_some_blocks_and_the_other_node_restores_them() {
    let (first, mut one) = new_store();
    let (_second, mut two) = new_store();
    let now_ms = START_MS + 10 * MINUTE_MS;
    record(&mut one, 1, 0..10, 20);
    copy(&mut one, &mut two, now_ms);
    for entry in std::fs::read_dir(first.path().join(DIRECTORY_NAME)).unwrap() {
        let path = entry.unwrap().path();
        let mut bytes = std::fs::read(&path).unwrap();
        bytes[9] ^= 0xff;
        bytes.pop();
        std::fs::write(path, bytes).unwrap();
    }
    assert_eq!(requests_until(&mut one, now_ms), 58 * 30, "the running node notices the damage");
    assert_eq!(requests_until(&mut SeriesStore::open(first.path()), now_ms), 58 * 30);
    copy(&mut two, &mut one, now_ms);
    assert_eq!(requests_until(&mut SeriesStore::open(first.path()), now_ms), 60 * 30);
}

#[test]
fn history_stays_in_memory_until_the_disk_takes_it() {
    let (directory, mut store) = new_store();
    let obstacle = directory.path().join(DIRECTORY_NAME);
    std::fs::write(&obstacle, "").unwrap();
    record(&mut store, 1, 0..3, 20);
    assert_eq!(requests_until(&mut store, START_MS + HOUR_MS), 3 * 180);
    std::fs::remove_file(obstacle).unwrap();
    record(&mut store, 1, 3..4, 20);
    store.retry_writes();
    assert_eq!(requests_until(&mut SeriesStore::open(directory.path()), START_MS + HOUR_MS), 4 * 180);
}

#[test]
fn thirteen_months_survive_a_wrong_clock_and_the_size_limit() {
    let (_directory, mut store) = new_store();
    for day in 0..396 {
        rollup::add_sample(&mut store, 1, sample(START_MS + day * DAY_MS, 20));
    }
    let now_ms = START_MS + 396 * DAY_MS;
    rollup::roll_up(&mut store, now_ms);
    let mut size = store.total_bytes();
    for (clock_ms, max_bytes) in [(now_ms + 3650 * DAY_MS, MAX_TOTAL_BYTES), (now_ms, 30_000)] {
        store.prune(clock_ms, max_bytes);
        assert!(store.total_bytes() < size.min(max_bytes));
        size = store.total_bytes();
        assert_eq!(requests_until(&mut store, now_ms), 396 * 30);
    }
    let months = report_until(&mut store, now_ms).services.remove(0).months;
    assert_eq!(
        (months.len(), format_month(&months[1]).as_str(), months[1].connections),
        (13, "2026-02", 28 * 30)
    );
}

#[test]
fn samples_under_a_wrong_clock_displace_no_details() {
    let (_directory, mut store) = new_store();
    record(&mut store, 1, 0..130, 20);
    let details = |store: &SeriesStore| store.blocks(SERVICES[0], 1, START_MS..START_MS + DAY_MS).len();
    for clock_ms in [1, 16, 400].map(|days| START_MS + days * DAY_MS).into_iter().chain([0]) {
        rollup::add_sample(&mut store, 1, sample(clock_ms, 20));
        store.prune(clock_ms, MAX_TOTAL_BYTES);
        assert_eq!(details(&store), 130 * 6);
    }
    store.prune(START_MS + 130 * MINUTE_MS, 0);
    assert_eq!(
        details(&store),
        40 * 6,
        "the size limit spares the two newest files that are not in the future"
    );
}

#[test]
fn traffic_of_an_earlier_release_counts_once_after_a_rolling_upgrade() {
    let slot = |minute: u64, seen_ms: u64, requests: u64| {
        let at_ms = START_MS + minute * MINUTE_MS;
        format!(
            "{{\"slot\":{{\"at_ms\":{at_ms},\"seen_ms\":{seen_ms},\"services\":{{\"web\":[{requests},9,0,0]}}}}}}\n"
        )
    };
    let (_first, mut one) = new_store();
    let (_second, mut two) = new_store();
    let now_ms = START_MS + 10 * MINUTE_MS;
    archive::import_traffic(
        &mut two,
        2,
        &State::default(),
        &(slot(0, 300_000, 900) + &slot(5, 120_000, 360)),
    );
    record(&mut two, 2, 7..10, 20);
    copy(&mut two, &mut one, now_ms);
    for _ in 0..2 {
        archive::import_traffic(
            &mut one,
            1,
            &State::default(),
            &(slot(0, 300_000, 900) + &slot(5, 300_000, 900)),
        );
        assert_eq!(requests_until(&mut one, now_ms), 1800);
    }
}

#[test]
fn stored_format_does_not_change() {
    let bytes = [0, 3, b'w', b'e', b'b', 8, 0x1f, 10, 0x88, 0x27, 23, 1, 24, 10, 3, 1, b'2', 1, 0];
    let mut rows = Rows::new();
    row::decode_block(&bytes, START_MS, "", |key, row| row::add_row(&mut rows, key, row)).unwrap();
    let expected =
        Row { first_ms: START_MS, peak: Some((23, START_MS)), ..sample(0, 20).backends["web/be1"].clone() };
    assert_eq!((&rows["web"], rows["web2"].connections), (&expected, 0));
    assert_eq!(row::encode_block(&rows, START_MS), bytes);
}

fn web_state(in_maintenance: bool) -> State {
    let text = r#"
        group = [{ name = "g", vips = ["192.0.2.100"] }]
        [[service]]
        name = "web"
        group = "g"
        vip = "192.0.2.100"
        port = 80
        mode = "dsr"
        backend = [{ name = "be1", address = "192.0.2.11", port = 80 }]
    "#;
    let document = komainu_config::document::parse("services.toml", text).unwrap().document;
    let mut state = State::default();
    state
        .apply(
            1,
            &Command::from_leader(0, Change::Apply { document, if_revision: None, confirm_within_ms: None }),
        )
        .unwrap();
    let maintenance =
        Change::ServiceMaintenance { service: "web".into(), settings: in_maintenance.then(Default::default) };
    state.apply(2, &Command::from_leader(0, maintenance)).unwrap();
    state
}

/// Returns the counters of a node, in which the backend and the proxy each have `count` errors.
fn counters(state: &State, count: u64, probes: u64) -> CountersAnswer {
    let service = &state.services[0];
    let of_proxy = BackendCounters { service: service.id.0, answers_5xx: count, ..Default::default() };
    let of_backend = BackendCounters { backend: service.backends[0].id.0, new_flows: count, ..of_proxy };
    CountersAnswer {
        backends: vec![of_proxy, of_backend],
        probes: [(service.id.0, probes)].into(),
        records_own_traffic: true,
        ..Default::default()
    }
}

fn take_sample(sampler: &mut Sampler, state: &State, own: CountersAnswer, peer: CountersAnswer) -> Row {
    let answers = [(NodeId(1), own), (NodeId(2), peer)];
    let reading = Reading {
        state,
        own: NodeId(1),
        now_ms: START_MS,
        elapsed_ms: SAMPLE_INTERVAL_MS,
        answers: &answers,
        clients: ClientResults::default(),
    };
    sampler.sample(reading).services["web"].clone()
}

#[test]
fn sample_has_the_own_traffic_without_probes_and_that_of_an_earlier_release() {
    let state = web_state(false);
    let new = |count, probes| counters(&state, count, probes);
    let old = |count| CountersAnswer { records_own_traffic: false, ..new(count, 9) };
    let mut sampler = Sampler::default();
    for (own, peer, expected, why) in [
        (new(100, 0), new(0, 5), 100, "the own counters have begun at 0"),
        (new(110, 0), new(50, 7), 8, "two were probes, and the peer records its own traffic"),
        (CountersAnswer { backends: vec![], ..new(0, 0) }, new(50, 9), 0, "the data path is busy"),
        (new(115, 0), new(50, 9), 3, "the probes have waited for their connections"),
        (new(4, 0), old(0), 4, "the counter was reset"),
        (new(4, 0), old(30), 30, "the peer does not record"),
    ] {
        assert_eq!(take_sample(&mut sampler, &state, own, peer).connections, expected, "{why}");
    }
}

#[test]
fn maintenance_page_is_no_error_but_a_backends_error_is() {
    for (in_maintenance, expected) in [(true, 3), (false, 6)] {
        let state = web_state(in_maintenance);
        let mut sampler = Sampler::default();
        let [_, row] = [0, 3].map(|count| {
            take_sample(&mut sampler, &state, counters(&state, count, 0), counters(&state, 0, 0))
        });
        assert_eq!(row.errors, expected);
    }
}

#[test]
fn probe_that_finds_no_backend_is_no_failed_connection() {
    let state = web_state(false);
    let mut sampler = Sampler::default();
    let [_, failed] = [(0, 0), (2, 5)].map(|(probes, server_errors)| {
        let outcomes = komainu_proto::admin::ClientTraffic { server_errors, ..Default::default() };
        let reading = Reading {
            state: &state,
            own: NodeId(1),
            now_ms: START_MS,
            elapsed_ms: SAMPLE_INTERVAL_MS,
            answers: &[(NodeId(2), counters(&state, 0, probes))],
            clients: ClientResults {
                outcomes: [("web".to_owned(), outcomes)].into(),
                ..ClientResults::default()
            },
        };
        sampler.sample(reading).services["web"].failed_connections
    });
    assert_eq!(failed, 3);
}

#[test]
fn new_owner_counts_all_of_its_first_clients() {
    let mut state = web_state(false);
    let mut sampler = Sampler::default();
    let [.., connections] = [(2, 0, 0), (2, 0, 9), (1, 10, 9)].map(|(owner, count, probes)| {
        std::sync::Arc::make_mut(&mut state.groups[0]).owner = Some(NodeId(owner));
        take_sample(&mut sampler, &state, counters(&state, count, probes), counters(&state, 0, 0)).connections
    });
    assert_eq!(connections, 10);
}

#[test]
fn timeout_is_an_error_of_its_backend_and_counts_once_for_the_service() {
    let mut state = web_state(false);
    std::sync::Arc::make_mut(&mut state.services[0]).config.mode = komainu_proto::domain::Mode::Http;
    let mut own = counters(&state, 0, 0);
    own.backends[0].answers_5xx = 4;
    own.backends[1].failed_responses = 4;
    let sample = Sampler::default().sample(Reading {
        state: &state,
        own: NodeId(1),
        now_ms: START_MS,
        elapsed_ms: SAMPLE_INTERVAL_MS,
        answers: &[(NodeId(1), own)],
        clients: ClientResults::default(),
    });
    assert_eq!([sample.services["web"].errors, sample.backends["web/be1"].errors], [4, 4]);
}
