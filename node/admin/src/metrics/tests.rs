//! Tests of the exported metrics and of the responses of the monitoring endpoints.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::time::Duration;

use komainu_cluster::{MemberView, QuorumKind, StallStats};
use komainu_health::backend::CheckStatus;
use komainu_http::proxy::response_times::ResponseTimeTotals;
use komainu_http::proxy::statistics::{BackendStatistics, BackendStatisticsEntry};
use komainu_packet::lane::{BackendCounters, Counters, LinkInfo};
use komainu_proto::domain::{
    AdminState, Backend, DEFAULT_TCP_IDLE_MS, DEFAULT_UDP_IDLE_MS, DeadBackend, Document, Group, Health,
    HealthCheck, Mode, NodeId, Protocol, Role, Scheduler, Service, UdpFlows,
};
use komainu_protocol::flowsync::PeerStatus;
use komainu_protocol::redundancy::{FailureEffect, MemberRedundancy};
use komainu_runtime::announcement::owner_hook::schedule::{OwnedGroup, OwnerHookSchedule};
use komainu_runtime::clients::vip_probe::ServiceProbeResult;
use komainu_runtime::forwarding::capacity::{Resource, Usage};
use komainu_state::api::NodeIdentity;
use komainu_state::time::Instant;
use komainu_state::{Certificate, CertificateOrder, Change, Command, State};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::flow_sync::FlowSyncSnapshot;
use super::snapshot::DataPathSnapshot;
use super::*;

fn test_node_identity(id: u64, role: Role) -> NodeIdentity {
    NodeIdentity {
        id: NodeId(id),
        name: format!("lb{id}"),
        role,
        address: SocketAddr::from(([192, 0, 2, id as u8], 7800)),
    }
}

/// Returns a fake network interface. Only `eth0` has a carrier.
fn fake_interface(name: &str) -> LinkInfo {
    LinkInfo { name: name.to_owned(), up: name == "eth0", mac: None, addresses: vec![] }
}

fn test_cluster_state() -> State {
    let document = Document {
        groups: vec![Group {
            name: "web".to_owned(),
            vips: vec![[192, 0, 2, 100].into()],
            inside_vips: vec![],
            snat: vec![[192, 0, 2, 101].into()],
            ..Group::default()
        }],
        services: vec![Service {
            name: "web".to_owned(),
            group: "web".to_owned(),
            vip: [192, 0, 2, 100].into(),
            port: 80,
            protocol: Protocol::Tcp,
            mode: Mode::Nat,
            scheduler: Scheduler::ActiveBackup,
            expected_backends: Some(2),
            dead_backend: DeadBackend::Reset,
            udp_flows: UdpFlows::Table,
            tcp_idle_ms: DEFAULT_TCP_IDLE_MS,
            udp_idle_ms: DEFAULT_UDP_IDLE_MS,
            allow: Vec::new(),
            deny: Vec::new(),
            client_rate: None,
            no_limit_from: Vec::new(),
            slow_start_ms: None,
            encapsulation: None,
            last_port: None,
            vips: Vec::new(),
            health: HealthCheck::default(),
            http: None,
            backends: vec![
                Backend {
                    name: "be1".to_owned(),
                    address: [192, 0, 2, 11].into(),
                    port: 80,
                    weight: 3,
                    admin: Some(AdminState::Draining),
                    backup: false,
                    dns_name: None,
                    health_port: None,
                    internal_name: None,
                    addresses: Vec::new(),
                },
                Backend {
                    name: "sorry".to_owned(),
                    address: [192, 0, 2, 12].into(),
                    port: 80,
                    weight: 1,
                    admin: None,
                    backup: true,
                    dns_name: None,
                    health_port: None,
                    internal_name: None,
                    addresses: Vec::new(),
                },
            ],
            ..Service::default()
        }],
    };
    let mut state = State::default();
    let change = Change::Apply { document, if_revision: None, confirm_within_ms: None };
    state.apply(1, &Command::from_leader(0, change)).unwrap();
    state
}

fn sample_connection_filter() -> ListenerConnectionFilter {
    ListenerConnectionFilter::new(
        tokio::sync::watch::channel(Arc::new(snapshot_with_all_metrics().cluster_view)).1,
    )
}

/// Returns a snapshot in which every metric has a value.
fn snapshot_with_all_metrics() -> MetricsSnapshot {
    let state = test_cluster_state();
    let (group, service) = (state.groups[0].id, &state.services[0]);
    let backend = service.backends[0].id;
    let counters = Counters {
        shed_frames: Vec::new(),
        rejections: Vec::new(),
        backends: vec![BackendCounters {
            service: service.id.0,
            backend: backend.0,
            packets: 5,
            bytes: 500,
            ..BackendCounters::default()
        }],
        drops: vec![("no_lease", 0), ("no_service", 7)],
        events: vec![("arp_answered", 2)],
        flows: 1,
    };
    let http = vec![BackendStatisticsEntry {
        service_id: service.id.0,
        backend_id: backend.0,
        statistics: BackendStatistics {
            responses_by_class: [0, 9, 0, 1, 0],
            mean_response_ms: 12,
            ..BackendStatistics::default()
        },
    }];
    let member = |id, role, since: Duration| MemberView {
        node: test_node_identity(id, role),
        raft_id: Some(id),
        is_voter: true,
        alive: true,
        since_last_heartbeat: Some(since),
        version: String::new(),
        format: None,
        health: None,
        forwards_active_active_groups: role == Role::Balancer,
    };
    let mut owned = state.clone();
    let mut owned_group = (*owned.groups[0]).clone();
    owned_group.owner = Some(NodeId(1));
    owned_group.config.all_active = true;
    owned.groups[0] = owned_group.into();
    Arc::make_mut(&mut owned.services[0]).config.fail_open = true;
    owned.listeners = owned.services.clone();
    let (name, hosts, sealed) = ("shop".to_owned(), Vec::new(), String::new());
    owned.certificates = vec![Arc::new(Certificate {
        name,
        hosts,
        not_after_ms: 1_800_000_000_000,
        issuer: String::new(),
        stands_in: false,
        sealed,
    })];
    owned.orders = vec![Arc::new(CertificateOrder {
        name: "shop".to_owned(),
        hosts: Vec::new(),
        dns: false,
        next_ms: 1_790_000_000_000,
        failures: 2,
        error: String::new(),
        index: 1,
        attempt: None,
        ..CertificateOrder::default()
    })];
    MetricsSnapshot {
        expiring_certificates: vec!["shop".to_owned()],
        peer_warnings: Vec::new(),
        warnings: vec![komainu_proto::diagnostics::Warning::NodeUnreachable { node: "lb2".into() }.to_wire()],
        cluster_view: ClusterView {
            state: Arc::new(owned),
            node: test_node_identity(1, Role::Balancer),
            raft_id: 1,
            leader: Some(NodeId(1)),
            term: 7,
            is_voter: true,
            members: vec![
                member(1, Role::Balancer, Duration::ZERO),
                member(2, Role::Witness, Duration::from_millis(4)),
            ],
            leases: vec![LeaseView {
                group,
                node: NodeId(1),
                ownership_epoch: 3,
                time_left: Duration::from_millis(61),
            }],
            quorum_kind: QuorumKind::Witness,
            is_standalone_mode: false,
            pair_status: komainu_protocol::consensus::TwoNodeClusterStatus::unpaired("a test"),
            warnings: vec![],
            log_has_busy_backend: false,
            redundancy: [(
                NodeId(1),
                MemberRedundancy {
                    if_crashed: Some(FailureEffect::NoStandby),
                    if_stopped: Some(FailureEffect::NoStandby),
                    obstacle: None,
                    round_trip: None,
                    is_too_far: false,
                    has_quorum: true,
                },
            )]
            .into(),
            state_copy: None,
            has_lost_state: false,
            unmerged_states: Vec::new(),
            heartbeat_stall_stats: StallStats { count: 2, longest_duration: Duration::from_millis(95) },
            snapshot_taken_at: Instant(0),
        },
        data_path: Some(DataPathSnapshot {
            kind: "af_packet",
            attach_mode: "ring+vnet_hdr".to_owned(),
            interfaces: ["eth0", "eth1"].map(fake_interface).to_vec(),
            counters,
            http_counters: http,
            limited_requests: [("web".to_owned(), 3)].into(),
            response_times: [(
                ("web".to_owned(), "be1".to_owned()),
                ResponseTimeTotals { counts: [2; 14], sum_us: 1_500_000 },
            )]
            .into(),
            installed_log_index: 1,
            forwarding_tables_rejected: false,
            capacity: vec![Usage { resource: Resource::Flows, used: 3, limit: 1024 }],
            flow_sync: Some(FlowSyncSnapshot {
                peer_statuses: vec![PeerStatus {
                    node: NodeId(2),
                    is_reachable: true,
                    caught_up: true,
                    unapplied_change_count: Some(3),
                    full_sync_count: 1,
                    retransmit_count: 0,
                }],
                datagram_counts: [("sent", 9), ("received", 8), ("refused", 0)],
                byte_counts: [("sent", 900), ("received", 800)],
                flow_updates: [("adopted", 7), ("rejected", 0), ("full", 0)],
            }),
        }),
        health_checks: vec![CheckStatus {
            backend,
            name: "web/be1".to_owned(),
            health: Health::Up,
            reason: "fine".to_owned(),
            passed_count: 3,
            failed_count: 1,
            last_check_duration: Duration::from_millis(2),
            total_check_duration: Duration::from_millis(1500),
        }],
        tracked_checks: vec![komainu_runtime::readiness::TrackedCheckResult {
            group,
            name: "dns/53".to_owned(),
            health: Health::Down,
            is_health_unsettled: false,
            reason: "port unreachable".to_owned(),
        }],
        excluded_backends: Default::default(),
        client_totals: Default::default(),
        exclusion_counts: Default::default(),
        vip_probe_results: vec![ServiceProbeResult {
            is_partial: false,
            service: service.id,
            is_responding: Some(true),
            reason: String::new(),
        }],
        vip_move_progress: {
            let mut schedule = OwnerHookSchedule::new(Duration::from_secs(30));
            let (name, vips) = ("web".to_owned(), vec![[192, 0, 2, 100].into()]);
            let owned = OwnedGroup { group, ownership_epoch: 3, name, vips, snat_addresses: vec![] };
            schedule.set_owned_groups(vec![owned], tokio::time::Instant::now());
            schedule.vip_move_progress_of_groups().cloned().collect()
        },
        is_eligible_to_own_vips: true,
        uptime: Duration::from_secs(9),
        log_lines_dropped: 0,
        version: "0.1.0",
    }
}

#[test]
fn snapshot_values_are_exported_with_the_right_metric_names_and_labels() {
    let page = encode(snapshot_with_all_metrics(), ExpositionFormat::OpenMetrics).unwrap();
    for line in [
        r#"komainu_backend_packets_total{service="web",backend="be1"} 5"#,
        r#"komainu_backend_bytes_total{service="web",backend="be1"} 500"#,
        r#"komainu_backend_admin{service="web",backend="be1",admin="draining"} 1"#,
        r#"komainu_backend_admin{service="web",backend="be1",admin="enabled"} 0"#,
        r#"komainu_backend_up{service="web",backend="be1"} 0"#,
        r#"komainu_drops_total{reason="no_service"} 7"#,
        r#"komainu_drops_total{reason="no_lease"} 0"#,
        r#"komainu_group_owner{group="web",node="lb1"} 1"#,
        r#"komainu_group_local{group="web"} 0"#,
        r#"komainu_tracked_check_up{group="web",check="dns/53"} 0"#,
        r#"komainu_lease_left_seconds{group="web"} 0.061"#,
        r#"komainu_group_addresses_here{group="web"} 0"#,
        r#"komainu_member_since_beat_seconds{node="lb2"} 0.004"#,
        r#"komainu_checks_total{service="web",backend="be1",result="failed"} 1"#,
        r#"komainu_check_duration_seconds_total{service="web",backend="be1"} 1.5"#,
        r#"komainu_service_answered{service="web"} 1"#,
        r#"komainu_service_on_backups{service="web"} 0"#,
        r#"komainu_link_up{interface="eth0",network="service"} 1"#,
        r#"komainu_link_up{interface="eth1",network="inside"} 0"#,
        "komainu_raft_term 7",
        "# TYPE komainu_backend_packets counter",
        "# EOF",
    ] {
        assert!(page.lines().any(|l| l == line), "{line} is not in\n{page}");
    }
    assert!(!page.contains(r#"komainu_member_alive{node="lb1"}"#), "a node does not watch itself");
}

#[test]
fn response_times_are_a_cumulative_histogram_in_both_formats() {
    for format in [ExpositionFormat::OpenMetrics, ExpositionFormat::PrometheusText] {
        let page = encode(snapshot_with_all_metrics(), format).unwrap();
        for line in [
            "# TYPE komainu_http_response_time_seconds histogram",
            r#"komainu_http_response_time_seconds_bucket{le="0.01",service="web",backend="be1"} 4"#,
            r#"komainu_http_response_time_seconds_bucket{le="+Inf",service="web",backend="be1"} 28"#,
            r#"komainu_http_response_time_seconds_count{service="web",backend="be1"} 28"#,
            r#"komainu_http_response_time_seconds_sum{service="web",backend="be1"} 1.5"#,
        ] {
            assert!(page.lines().any(|l| l == line), "{line} is not in\n{page}");
        }
    }
}

#[test]
fn witness_exports_no_data_path_metrics() {
    let page = encode(
        MetricsSnapshot { data_path: None, ..snapshot_with_all_metrics() },
        ExpositionFormat::OpenMetrics,
    )
    .unwrap();
    for name in ["komainu_drops", "komainu_backend_packets", "komainu_flows", "komainu_installed_index"] {
        assert!(!page.contains(name), "{name}");
    }
    assert!(page.contains("komainu_raft_term 7"));
}

#[test]
fn every_metric_has_a_value_in_the_full_snapshot() {
    let text = encode(snapshot_with_all_metrics(), ExpositionFormat::OpenMetrics).unwrap();
    for name in metric_definitions(&snapshot_with_all_metrics()).iter().map(MetricDefinition::full_name) {
        assert!(text.lines().any(|l| l.starts_with(name.as_str())), "{name} has no value");
    }
}

struct FakeMetricsSource(Mutex<Vec<String>>);

impl MetricsSource for FakeMetricsSource {
    fn snapshot(&self) -> MetricsSnapshot {
        snapshot_with_all_metrics()
    }

    fn not_ready_reasons(&self) -> Vec<String> {
        self.0.lock().unwrap().clone()
    }

    fn view(&self) -> ClusterView {
        snapshot_with_all_metrics().cluster_view
    }
}

/// A metrics source with one lease, given as the holder's node ID and the remaining time.
struct FakeLeaseSource(u64, Duration);

impl MetricsSource for FakeLeaseSource {
    fn snapshot(&self) -> MetricsSnapshot {
        snapshot_with_all_metrics()
    }

    fn not_ready_reasons(&self) -> Vec<String> {
        Vec::new()
    }

    fn view(&self) -> ClusterView {
        let mut view = snapshot_with_all_metrics().cluster_view;
        view.leases[0] = LeaseView { node: NodeId(self.0), time_left: self.1, ..view.leases[0] };
        // Turn off `all_active`. In an active/active group, every forwarding balancer responds with
        // 200, whether or not it holds the lease.
        let mut state = (*view.state).clone();
        let mut group = (*state.groups[0]).clone();
        group.config.all_active = false;
        state.groups[0] = group.into();
        view.state = Arc::new(state);
        view
    }
}

#[tokio::test]
async fn owner_endpoint_returns_200_only_on_the_owner_with_a_valid_lease() {
    for (node, left_ms, path, answer) in [
        (1, 61, "/owner/web", "200 "),
        (1, 0, "/owner/web", "503 "),
        (2, 61, "/owner/web", "503 "),
        (1, 61, "/owner/mail", "503 "),
    ] {
        let listener = listen(SocketAddr::from(([127, 0, 0, 1], 0))).unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(serve(
            listener,
            Arc::new(FakeLeaseSource(node, Duration::from_millis(left_ms))),
            sample_connection_filter(),
        ));
        let page = get_page(address, path).await;
        assert!(page.starts_with(&format!("HTTP/1.1 {answer}")), "{node} {left_ms} {path}: {page}");
    }
}

/// Returns the names of the Komainu metrics that Prometheus rules or a dashboard refer to.
fn metric_names_in_rules(rules: &str) -> BTreeSet<String> {
    let expressions = rules.lines().filter(|l| !l.trim_start().starts_with('#'));
    let words = expressions.flat_map(|l| l.split(|c: char| !c.is_ascii_alphanumeric() && c != '_'));
    words.filter(|w| w.starts_with("komainu_")).map(|w| w.trim_end_matches("_bucket").to_owned()).collect()
}

#[test]
fn every_metric_of_the_alert_rules_and_the_dashboard_exists() {
    let rules =
        include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/prometheus/komainu.rules.yml"));
    let dashboard = include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/grafana/komainu.json"));
    let exported: BTreeSet<String> = families::all_metrics(&snapshot_with_all_metrics())
        .iter()
        .map(|f| f.definition.full_name())
        .collect();
    for text in [rules, dashboard] {
        let named = metric_names_in_rules(text);
        assert!(named.len() >= 8, "{named:?}");
        let unknown: Vec<_> = named.difference(&exported).collect();
        assert!(unknown.is_empty(), "{unknown:?} is no metric; there are {exported:?}");
    }
}

/// Returns the label names in a PromQL expression or a template, in these forms: `{job="…"}`,
/// `by (job)`, `on (job)`, `{{job}}`, `$labels.job`.
fn label_names_in(text: &str) -> BTreeSet<String> {
    let is_word = |c: char| c.is_ascii_alphanumeric() || c == '_';
    let word = |text: &str| text.trim_start().chars().take_while(|c| is_word(*c)).collect::<String>();
    let mut found = BTreeSet::new();
    for (begin, end) in [("by (", ')'), ("on (", ')'), ("{{", '}'), ("$labels.", ' ')] {
        for part in text.split(begin).skip(1) {
            found.extend(part.split(end).next().unwrap().split(',').map(word));
        }
    }
    for part in text.split("komainu_").skip(1) {
        let selector = part.trim_start_matches(is_word).strip_prefix('{').unwrap_or_default();
        found.extend(selector.split('}').next().unwrap().split(',').map(word));
    }
    found.retain(|label| !label.is_empty());
    found
}

#[test]
fn every_label_of_the_alert_rules_and_the_dashboard_exists() {
    let rules =
        include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/prometheus/komainu.rules.yml"));
    let dashboard = include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/grafana/komainu.json"));
    let families = families::all_metrics(&snapshot_with_all_metrics());
    let dashboard: serde_json::Value = serde_json::from_str(dashboard).unwrap();
    let panels = dashboard["panels"].as_array().unwrap();
    let targets = panels.iter().flat_map(|panel| panel["targets"].as_array().into_iter().flatten());
    let mut texts: Vec<String> =
        targets.map(|t| format!("{} {}", t["expr"].as_str().unwrap(), t["legendFormat"])).collect();
    texts.extend(rules.split("- alert: ").skip(1).map(str::to_owned));
    assert!(texts.len() > 30, "{texts:#?}");
    for text in texts {
        let named = metric_names_in_rules(&text);
        let of_metrics = families.iter().filter(|f| named.contains(&f.definition.full_name()));
        // Prometheus adds these labels to every scraped series.
        let mut known: BTreeSet<&str> = ["job", "instance"].into();
        known.extend(text.contains("_bucket").then_some("le"));
        known.extend(of_metrics.flat_map(|f| f.definition.labels));
        let unknown: Vec<String> =
            label_names_in(&text).into_iter().filter(|label| !known.contains(label.as_str())).collect();
        assert!(unknown.is_empty(), "{unknown:?} is no label of {named:?}: {text}");
    }
}

/// `promtool` must accept the alerting rules, and each dashboard expression as a recording rule.
#[test]
fn promtool_accepts_the_alert_rules_and_dashboard_expressions() {
    let promtool = std::process::Command::new("promtool").arg("--version").output();
    promtool.expect("promtool is missing: run deploy/setup.sh test");
    let deploy = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy");
    let dashboard = std::fs::read_to_string(format!("{deploy}/grafana/komainu.json")).unwrap();
    let dashboard: serde_json::Value = serde_json::from_str(&dashboard).unwrap();
    let panels = dashboard["panels"].as_array().unwrap();
    let targets = panels.iter().flat_map(|panel| panel["targets"].as_array().into_iter().flatten());
    let mut rules = "groups:\n- name: dashboard\n  rules:\n".to_owned();
    for (i, target) in targets.enumerate() {
        // Substitute the variable that Grafana would expand.
        let expression = target["expr"].as_str().unwrap().replace("$__rate_interval", "1m");
        rules += &format!("  - {{record: panel_{i}, expr: {}}}\n", serde_json::Value::from(expression));
    }
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("dashboard.yml");
    std::fs::write(&file, rules).unwrap();
    let own = format!("{deploy}/prometheus/komainu");
    for args in [
        ["check", "rules", &format!("{own}.rules.yml")],
        ["test", "rules", &format!("{own}.test.yml")],
        ["check", "rules", &file.display().to_string()],
    ] {
        let output = std::process::Command::new("promtool").args(args).output().unwrap();
        assert!(output.status.success(), "{args:?}: {output:?}");
    }
}

/// The dashboard has the fields that Grafana needs to import it, and its panel IDs are unique.
#[test]
fn grafana_dashboard_is_well_formed() {
    let dashboard = include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/grafana/komainu.json"));
    let dashboard: serde_json::Value = serde_json::from_str(dashboard).unwrap();
    assert_eq!((&dashboard["uid"], dashboard["schemaVersion"].is_u64()), (&"komainu".into(), true));
    let panels = dashboard["panels"].as_array().unwrap();
    let ids: BTreeSet<u64> = panels.iter().map(|panel| panel["id"].as_u64().unwrap()).collect();
    assert_eq!(ids.len(), panels.len());
    for panel in panels.iter().filter(|panel| panel["type"] != "row") {
        let expressions = panel["targets"].as_array().unwrap().iter().map(|t| t["expr"].as_str().unwrap());
        // Check that the brackets are balanced, to catch typing errors.
        for expression in expressions {
            let depth = |open, close| expression.matches(open).count() == expression.matches(close).count();
            assert!(
                depth('(', ')') && depth('{', '}') && depth('[', ']'),
                "{}: {expression}",
                panel["title"]
            );
        }
    }
}

#[test]
fn witness_exports_no_eligibility_metric() {
    let mut witness = snapshot_with_all_metrics();
    let fit = |s: &MetricsSnapshot| {
        encode(s.clone(), ExpositionFormat::PrometheusText).unwrap().contains("komainu_node_fit")
    };
    assert!(fit(&witness));
    witness.cluster_view.node.role = Role::Witness;
    assert!(!fit(&witness));
}

#[test]
fn samples_with_the_same_labels_are_summed_into_one_series() {
    let mut snapshot = snapshot_with_all_metrics();
    let drops = &mut snapshot.data_path.as_mut().unwrap().counters.drops;
    drops.push(("no_service", 5));
    for form in [ExpositionFormat::PrometheusText, ExpositionFormat::OpenMetrics] {
        let page = encode(snapshot.clone(), form).unwrap();
        let lines: Vec<_> = page.lines().filter(|l| l.contains(r#"reason="no_service""#)).collect();
        assert_eq!(lines, [r#"komainu_drops_total{reason="no_service"} 12"#]);
    }
}

#[test]
fn prometheus_text_and_openmetrics_have_the_same_series() {
    let series = |form| -> Vec<String> {
        let page = encode(snapshot_with_all_metrics(), form).unwrap();
        page.lines().filter(|l| !l.starts_with('#')).map(str::to_owned).collect()
    };
    assert_eq!(series(ExpositionFormat::PrometheusText), series(ExpositionFormat::OpenMetrics));
    let plain = encode(snapshot_with_all_metrics(), ExpositionFormat::PrometheusText).unwrap();
    assert!(plain.contains("# TYPE komainu_drops_total counter\n"), "{plain}");
    assert!(
        plain.lines().all(|l| !l.starts_with('#') || l.starts_with("# HELP ") || l.starts_with("# TYPE "))
    );
}

async fn get_page(address: SocketAddr, path: &str) -> String {
    get_with_headers(address, path, "").await
}

/// Sends a GET request and returns the response. `headers` holds additional header lines, each
/// ending in CRLF.
async fn get_with_headers(address: SocketAddr, path: &str, headers: &str) -> String {
    let mut stream = tokio::net::TcpStream::connect(address).await.unwrap();
    let request = format!("GET {path} HTTP/1.1\r\nhost: x\r\n{headers}connection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    answer
}

#[tokio::test]
async fn metrics_health_and_readiness_endpoints_respond() {
    let source = Arc::new(FakeMetricsSource(Mutex::new(vec![])));
    let listener = listen(SocketAddr::from(([127, 0, 0, 1], 0))).unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(serve(listener, source.clone(), sample_connection_filter()));
    let metrics = get_page(address, "/metrics").await;
    assert!(
        metrics.starts_with("HTTP/1.1 200 ")
            && metrics.contains(ExpositionFormat::PrometheusText.content_type()),
        "{metrics}"
    );
    let open = get_with_headers(address, "/metrics", "accept: application/openmetrics-text\r\n").await;
    assert!(
        open.contains(ExpositionFormat::OpenMetrics.content_type()) && open.ends_with("# EOF\n"),
        "{open}"
    );
    assert!(metrics.contains("komainu_raft_term 7"));
    assert!(get_page(address, "/healthz").await.starts_with("HTTP/1.1 200 "));
    assert!(get_page(address, "/readyz").await.starts_with("HTTP/1.1 200 "));
    source.0.lock().unwrap().push("no leader".to_owned());
    let unready = get_page(address, "/readyz").await;
    assert!(unready.starts_with("HTTP/1.1 503 ") && unready.contains("not ready: no leader"), "{unready}");
    assert!(get_page(address, "/other").await.starts_with("HTTP/1.1 404 "));
}

/// A new client gets a response even while idle clients occupy all allowed connections.
#[tokio::test]
async fn idle_connections_are_closed_and_do_not_block_new_clients() {
    let limits =
        Limits { max_connections: 3, header_timeout: Duration::from_millis(200), ..Limits::default() };
    let listener = listen(SocketAddr::from(([127, 0, 0, 1], 0))).unwrap();
    let address = listener.local_addr().unwrap();
    let source = Arc::new(FakeMetricsSource(Mutex::new(vec![])));
    tokio::spawn(server::serve(listener, router(source), limits, |_| true));
    let mut silent = Vec::new();
    for i in 0..2 * limits.max_connections {
        let mut stream = tokio::net::TcpStream::connect(address).await.unwrap();
        if i % 2 == 0 {
            stream.write_all(b"GET /metrics HTTP/1.1\r\nx-slow: ").await.unwrap();
        }
        silent.push(stream);
    }
    let page = tokio::time::timeout(Duration::from_secs(20), get_page(address, "/metrics")).await;
    assert!(page.expect("an answer").starts_with("HTTP/1.1 200 "));
    for mut stream in silent {
        let mut rest = Vec::new();
        // The server must close the idle connection, with or without an error response.
        let ended = tokio::time::timeout(Duration::from_secs(20), stream.read_to_end(&mut rest)).await;
        assert!(ended.is_ok(), "a silent connection is held for ever");
    }
}
