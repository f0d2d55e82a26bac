//! Tests the API over its real sockets.

use std::net::SocketAddr;

use komainu_config::document;
use komainu_proto::admin::admin_client::AdminClient;
use komainu_proto::admin::*;
use komainu_proto::domain::Role;
use komainu_proto::error_details;
use komainu_system::listener_retry::UnavailableListeners;
use tonic::transport::{Certificate, ClientTlsConfig, Endpoint, Identity};
use tonic::{Code, Status};

use komainu_admin::api::Listeners;

use crate::nodes::{CONDITION_TIMEOUT, TestCluster, free_address};

const TEST_CONFIG_TOML: &str = r#"
[[group]]
name = "web"
vips = ["192.0.2.100"]
snat = ["192.0.2.101"]
[[service]]
name = "web"
group = "web"
vip = "192.0.2.100"
port = 80
mode = "nat"
health = { type = "none" }
[[service.backend]]
name = "be1"
address = "192.0.2.11"
port = 8080
[[service.backend]]
name = "be2"
address = "192.0.2.12"
port = 8080
"#;

fn apply_request(text: &str) -> ApplyRequest {
    let document = document::parse("test", text).unwrap().document;
    ApplyRequest { document: Some(Document::from(&document)), ..Default::default() }
}

fn assert_rejected<T: std::fmt::Debug>(answer: Result<T, Status>, code: Code, words: &[&str]) -> Status {
    let status = answer.expect_err("refused");
    assert_eq!(status.code(), code, "{status}");
    for word in words {
        assert!(status.message().contains(word), "{word}: {}", status.message());
    }
    status
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn api_changes_the_configuration_and_rejected_requests_have_no_effect() {
    let world = TestCluster::new(1);
    let node = world.start_node(1, "").await;
    let mut client = node.client().await;
    node.wait_for_status("leads", |s| s.cluster.as_ref().unwrap().leader == Some(1)).await;

    // A dry run reports what would change and changes nothing.
    let dry = client
        .apply(ApplyRequest { dry_run: true, ..apply_request(TEST_CONFIG_TOML) })
        .await
        .unwrap()
        .into_inner();
    assert!(!dry.applied && dry.revision == 0 && !dry.diff.is_empty(), "{dry:?}");
    let change = client.apply(apply_request(TEST_CONFIG_TOML)).await.unwrap().into_inner();
    assert!(change.applied && change.revision == 1, "{change:?}");
    assert_eq!(change.diff, dry.diff);
    // Applying the same configuration again changes nothing.
    let again = client.apply(apply_request(TEST_CONFIG_TOML)).await.unwrap().into_inner();
    assert!(!again.applied && again.revision == 1 && again.diff.is_empty(), "{again:?}");

    // Every error is reported with its field.
    let wrong =
        TEST_CONFIG_TOML.replace("group = \"web\"", "group = \"wbe\"").replace("192.0.2.12", "2001:db8::1");
    let status =
        assert_rejected(client.apply(apply_request(&wrong)).await, Code::InvalidArgument, &["service[0]"]);
    let problems = error_details::error_details_from_grpc_status(&status);
    assert!(problems.iter().any(|p| p.field.ends_with(".group") && !p.action.is_empty()), "{problems:?}");
    assert!(problems.iter().any(|p| p.field.ends_with(".address")), "{problems:?}");
    // The backends of a `dsr` service must be on a segment of this node.
    let off_segment = TEST_CONFIG_TOML
        .replace("mode = \"nat\"", "mode = \"dsr\"")
        .replace("port = 8080", "port = 80")
        .replace("192.0.2.12", "203.0.113.12");
    assert_rejected(
        client.apply(apply_request(&off_segment)).await,
        Code::InvalidArgument,
        &["203.0.113.12"],
    );
    let stale = ApplyRequest { if_revision: Some(7), ..apply_request("group = []") };
    assert_rejected(client.apply(stale.clone()).await, Code::FailedPrecondition, &["7", "1"]);
    assert_rejected(
        client.apply(ApplyRequest { dry_run: true, ..stale }).await,
        Code::FailedPrecondition,
        &["7"],
    );
    assert_rejected(client.apply(ApplyRequest::default()).await, Code::InvalidArgument, &["document"]);
    assert_eq!(client.export(ExportRequest::default()).await.unwrap().into_inner().revision, 1);

    // The service and backend calls edit the same configuration.
    let backend =
        Backend { name: "be3".into(), address: "192.0.2.13".into(), port: 8080, ..Default::default() };
    let add = BackendAddRequest { service: "web".into(), backend: Some(backend) };
    assert_eq!(client.backend_add(add.clone()).await.unwrap().into_inner().revision, 2);
    assert_rejected(client.backend_add(add).await, Code::AlreadyExists, &["be3"]);
    let weight = |backend: &str, weight| BackendSetWeightRequest {
        service: "web".into(),
        backend: backend.into(),
        weight,
    };
    assert!(client.backend_set_weight(weight("be3", 0)).await.unwrap().into_inner().applied);
    assert_rejected(client.backend_set_weight(weight("be9", 1)).await, Code::NotFound, &["be9", "be3"]);
    assert_rejected(client.backend_set_weight(weight("be3", 1001)).await, Code::InvalidArgument, &["1001"]);
    let drain = BackendSetAdminRequest {
        service: "web".into(),
        backend: "be1".into(),
        admin: AdminState::Draining as i32,
        drain_deadline_ms: Some(60_000),
        address: None,
    };
    assert!(client.backend_set_admin(drain).await.unwrap().into_inner().applied);
    let status = node
        .wait_for_status("drains", |s| s.services[0].backends[0].admin == AdminState::Draining as i32)
        .await;
    let left = status.services[0].backends[0].drain_left_ms.unwrap();
    assert!((1..=60_000).contains(&left), "{left}");
    assert_eq!(status.services[0].backends[2].weight, 0);

    // Applying an export changes nothing.
    let exported = client.export(ExportRequest::default()).await.unwrap().into_inner();
    let request = ApplyRequest { document: exported.document, ..Default::default() };
    assert!(!client.apply(request).await.unwrap().into_inner().applied);

    // A pending change can be confirmed or rolled back.
    let request = ApplyRequest { confirm_within_ms: Some(60_000), ..apply_request("group = []") };
    let change = client.apply(request.clone()).await.unwrap().into_inner();
    assert_eq!(change.confirm_within_ms, Some(60_000));
    let status =
        node.wait_for_status("waits", |s| s.cluster.as_ref().unwrap().pending_confirm.is_some()).await;
    let pending = status.cluster.unwrap().pending_confirm.unwrap();
    assert_eq!((pending.revision, pending.rollback_to), (4, 3));
    // Use different VIPs, because on a busy machine the data path may not have released the VIPs of
    // the removed group yet.
    let other = TEST_CONFIG_TOML.replace("192.0.2.10", "192.0.2.20");
    assert_rejected(client.apply(apply_request(&other)).await, Code::FailedPrecondition, &["confirm"]);
    assert!(client.rollback(RollbackRequest::default()).await.unwrap().into_inner().applied);
    assert_rejected(
        client.confirm(ConfirmRequest::default()).await,
        Code::FailedPrecondition,
        &["no change awaits"],
    );
    assert_eq!(
        node.wait_for_status("is back", |s| s.services.len() == 1).await.services[0].backends.len(),
        3
    );

    // The configuration history names the author of each revision, and a restore creates a new
    // revision.
    let history = client.history(HistoryRequest {}).await.unwrap().into_inner().entries;
    assert!(history[0].revision > history[1].revision);
    assert!(
        history.iter().any(|e| e.what == "apply" && e.who.starts_with("uid ") && e.who.ends_with(" on lb1"))
    );
    let restore = RestoreRequest { revision: 1, ..Default::default() };
    let dry = client.restore(RestoreRequest { dry_run: true, ..restore }).await.unwrap().into_inner();
    assert!(!dry.applied && !dry.diff.is_empty());
    assert_rejected(
        client.restore(RestoreRequest { if_revision: Some(1), ..restore }).await,
        Code::FailedPrecondition,
        &["1"],
    );
    assert!(client.restore(restore).await.unwrap().into_inner().applied);
    assert_rejected(
        client.restore(RestoreRequest { revision: 99, ..restore }).await,
        Code::NotFound,
        &["99"],
    );
    assert_eq!(
        node.wait_for_status("restored", |s| s.services[0].backends.len() == 2).await.services.len(),
        1
    );
    assert_rejected(
        client.node_force(NodeForceRequest { confirmed: true }).await,
        Code::FailedPrecondition,
        &["is already the only voter"],
    );
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_node_reports_the_owners_counters_and_forwards_changes() {
    let world = TestCluster::new(3);
    let (one, two, witness) =
        tokio::join!(world.start_node(1, ""), world.start_node(2, ""), world.start_node(3, ""));
    // The founding node admits the others one at a time, so wait until all three vote.
    let is_whole =
        |s: &StatusResponse| s.cluster.as_ref().unwrap().members.iter().filter(|m| m.voter).count() == 3;
    witness.wait_for_status("is whole", is_whole).await;
    // The witness forwards a change to the leader.
    let mut client = witness.client().await;
    assert!(client.apply(apply_request(TEST_CONFIG_TOML)).await.unwrap().into_inner().applied);
    let owned =
        |s: &StatusResponse| s.groups.first().is_some_and(|g| g.owner.is_some() && g.lease_left_ms > 0);
    let status = witness.wait_for_status("is owned", owned).await;
    let owner = status.groups[0].owner.clone().unwrap();
    let packets = |owner: &str| if owner == "lb1" { 100 } else { 200 };
    assert_eq!(status.cluster.as_ref().unwrap().quorum, "witness");
    assert!(status.node.as_ref().unwrap().lane.is_empty());
    assert!(status.services[0].counters_known);
    assert_eq!(status.services[0].backends[0].packets, packets(&owner));
    assert_eq!(status.services[0].backends[0].flows, 3);
    // These nodes do not synchronise flows, so the standby lacks all of the owner's flows.
    assert_eq!(status.groups[0].standby_lag_flows, 2);
    assert!(status.warnings.iter().any(|warning| warning.code == "log_lines_lost"));

    let flows = |request: FlowsRequest| {
        let mut client = client.clone();
        async move {
            let mut stream = client.flows(request).await?.into_inner();
            let mut flows = Vec::new();
            while let Some(flow) = stream.message().await? {
                flows.push(flow);
            }
            Ok::<_, Status>(flows)
        }
    };
    let all = flows(FlowsRequest::default()).await.unwrap();
    assert_eq!(all.len(), 2);
    assert_eq!((all[0].service.as_str(), all[0].backend.as_str(), &all[0].node), ("web", "be1", &owner));
    let second = FlowsRequest {
        service: Some("web".into()),
        backend: Some("be2".into()),
        limit: Some(10),
        client: None,
    };
    assert_eq!(flows(second).await.unwrap()[0].backend, "be2");
    let wrong = FlowsRequest { service: Some("wbe".into()), ..Default::default() };
    assert_rejected(flows(wrong).await, Code::NotFound, &["wbe", "web"]);
    assert_rejected(
        flows(FlowsRequest { limit: Some(0), ..Default::default() }).await,
        Code::InvalidArgument,
        &["limit"],
    );

    let mut asked = client.clone();
    let trace =
        TraceRequest { service: "web".into(), from: "198.51.100.7:40000".into(), port: None, url: None };
    let answer = asked.trace(trace.clone()).await.unwrap().into_inner();
    assert_eq!(
        (answer.existing.as_deref(), answer.new.as_deref(), answer.slot),
        (Some("be1"), Some("be2"), Some(17))
    );
    assert_eq!(answer.node, owner);
    let v6 = TraceRequest { from: "[2001:db8::7]:1".into(), ..trace.clone() };
    assert_rejected(asked.trace(v6).await, Code::InvalidArgument, &["family"]);
    let port = TraceRequest { port: Some(81), ..trace.clone() };
    assert_rejected(asked.trace(port).await, Code::InvalidArgument, &["port", "81", "ports: 80"]);
    assert_rejected(
        asked.trace(TraceRequest { from: "x".into(), ..trace }).await,
        Code::InvalidArgument,
        &["from"],
    );

    // A switchover through the witness appears in the event stream.
    let request = EventsRequest { follow: true, ..Default::default() };
    let mut events = two.client().await.events(request).await.unwrap().into_inner();
    let to_witness = SwitchoverRequest { group: "web".into(), to: Some("lb3".into()) };
    assert_rejected(client.switchover(to_witness).await, Code::FailedPrecondition, &["witness"]);
    let switchover_request = SwitchoverRequest { group: "web".into(), to: None };
    let before = client.switchover(switchover_request).await.unwrap().into_inner();
    assert!(before.pending);
    let moved = |s: &StatusResponse| s.groups[0].epoch > before.epoch && owned(s);
    let status = witness.wait_for_status("has moved", moved).await;
    let new_owner = status.groups[0].owner.clone().unwrap();
    assert_ne!(new_owner, owner);
    assert_eq!(status.services[0].backends[0].packets, packets(&new_owner));
    let moved = tokio::time::timeout(CONDITION_TIMEOUT, async {
        loop {
            let event = events.message().await.unwrap().expect("follows");
            if event.kind == "owner" && event.text.contains(&new_owner) {
                break event;
            }
        }
    });
    assert_eq!(moved.await.unwrap().subject, "web");

    // Stopping a node closes its event streams.
    let list = client.node_list(NodeListRequest {}).await.unwrap().into_inner().members;
    assert_eq!(list.iter().map(|m| m.name.as_str()).collect::<Vec<_>>(), ["lb1", "lb2", "lb3"]);
    for node in [two, one, witness] {
        node.stop().await;
    }
    let rest = async { while let Ok(Some(_)) = events.message().await {} };
    tokio::time::timeout(CONDITION_TIMEOUT, rest).await.expect("the stream ends");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn impossible_join_is_rejected_immediately() {
    let world = TestCluster::new(1);
    let node = world.start_node(1, "").await;
    let mut client = node.client().await;
    node.wait_for_status("leads", |s| s.cluster.as_ref().unwrap().leader == Some(1)).await;
    let join = |id, name: &str, address: &str| NodeJoinRequest {
        id,
        name: name.to_owned(),
        role: Role::Balancer.to_wire(),
        address: address.to_owned(),
    };
    let (elsewhere, here) = ("192.0.2.9:7800", world.addresses[0].to_string());
    let argument = Code::InvalidArgument;
    let impossible = Code::FailedPrecondition;
    for (request, code, words) in [
        (join(4, "a b", elsewhere), argument, ["name", "a b"]),
        (join(4, "lb4", "0.0.0.0:7800"), argument, ["address", "0.0.0.0:7800"]),
        (join(4, "lb4", "192.0.2.9:0"), argument, ["address", "192.0.2.9:0"]),
        (join(1, "lb4", elsewhere), impossible, ["node 1", "a member already"]),
        (join(4, "lb1", elsewhere), impossible, ["node 1", "another name"]),
        (join(4, "lb4", &here), impossible, ["node 1", &here]),
    ] {
        assert_rejected(client.node_join(request).await, code, &words);
    }
    // A retry after a lost response succeeds.
    client.node_join(join(1, "lb1", &here)).await.unwrap();
    node.stop().await;
}

/// Regression test: a node was admitted but never started. The node was not listed, and `node
/// leave` could not remove it. It then joined the cluster when it finally started.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pending_join_is_listed_and_can_be_cancelled() {
    let world = TestCluster::new(1);
    let node = world.start_node(1, "").await;
    let mut client = node.client().await;
    node.wait_for_status("leads", |s| s.cluster.as_ref().unwrap().leader == Some(1)).await;
    let (name, address) = ("lb5".to_owned(), "192.0.2.9:7800".to_owned());
    let join = NodeJoinRequest { id: 5, name: name.clone(), role: Role::Balancer.to_wire(), address };
    let mut other = client.clone();
    let waits = tokio::spawn(async move { other.node_join(join).await });
    let is_pending =
        |s: &StatusResponse| s.cluster.as_ref().unwrap().members.iter().any(|m| m.id == 5 && m.pending);
    node.wait_for_status("shows who is to join", is_pending).await;
    client.node_leave(NodeLeaveRequest { node: name.clone() }).await.unwrap();
    assert_rejected(waits.await.unwrap(), Code::FailedPrecondition, &["node 5", "told to leave"]);
    node.wait_for_status("has taken it back", |s| !is_pending(s)).await;
    assert_rejected(client.node_leave(NodeLeaveRequest { node: name }).await, Code::NotFound, &["lb5"]);
    node.stop().await;
}

/// A certificate authority for tests.
struct TestCa {
    certificate: rcgen::Certificate,
    issuer: rcgen::Issuer<'static, rcgen::KeyPair>,
}

impl TestCa {
    fn new() -> TestCa {
        let mut params = rcgen::CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let certificate = params.self_signed(&key).unwrap();
        TestCa { certificate, issuer: rcgen::Issuer::new(params, key) }
    }

    /// Returns a certificate and its key in PEM format.
    fn issue(&self, name: &str) -> (String, String) {
        self.issue_with_org_unit(name, None)
    }

    /// Returns a certificate with an organizational unit, and its key.
    fn issue_with_org_unit(&self, name: &str, unit: Option<&str>) -> (String, String) {
        let mut params = rcgen::CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
        params.distinguished_name.push(rcgen::DnType::CommonName, name);
        if let Some(unit) = unit {
            params.distinguished_name.push(rcgen::DnType::OrganizationalUnitName, unit);
        }
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        (params.signed_by(&key, &self.issuer).unwrap().pem(), key.serialize_pem())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn remote_administration_requires_a_trusted_certificate_and_enforces_its_role() {
    let world = TestCluster::new(1);
    let (ours, theirs) = (TestCa::new(), TestCa::new());
    let file = |name: &str, text: &str| {
        let path = world.dir.path().join(name);
        std::fs::write(&path, text).unwrap();
        path.display().to_string()
    };
    let (cert, key) = ours.issue("lb1");
    let address = free_address();
    let admin = format!(
        "[admin]\nlisten = \"{address}\"\ncert_file = {:?}\nkey_file = {:?}\nclient_ca_file = {:?}\n",
        file("cert.pem", &cert),
        file("key.pem", &key),
        file("ca.pem", &ours.certificate.pem()),
    );
    let node = world.start_node(1, &admin).await;
    node.wait_for_status("leads", |s| s.cluster.as_ref().unwrap().leader == Some(1)).await;

    let connect = async |identity: Option<(String, String)>| {
        let mut tls = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(ours.certificate.pem()));
        if let Some((cert, key)) = identity {
            tls = tls.identity(Identity::from_pem(cert, key));
        }
        let url = format!("https://localhost:{}", address.port());
        let channel = Endpoint::from_shared(url).unwrap().tls_config(tls).unwrap().connect().await;
        // With TLS 1.3 a client learns that it was rejected only when it reads (RFC 8446 §4.4.2.4).
        match channel {
            Ok(channel) => AdminClient::new(channel)
                .apply(apply_request(TEST_CONFIG_TOML))
                .await
                .map_err(|e| e.to_string()),
            Err(error) => Err(error.to_string()),
        }
    };
    connect(None).await.expect_err("a client without a certificate");
    connect(Some(theirs.issue("mallory"))).await.expect_err("a certificate of somebody else's");
    assert!(connect(Some(ours.issue("alice"))).await.unwrap().into_inner().applied);
    let history = node.client().await.history(HistoryRequest {}).await.unwrap().into_inner().entries;
    assert_eq!(history[0].who, "cn alice");

    let client = async |unit: &str| {
        let (cert, key) = ours.issue_with_org_unit("bob", Some(unit));
        let tls = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(ours.certificate.pem()));
        let url = format!("https://localhost:{}", address.port());
        let endpoint =
            Endpoint::from_shared(url).unwrap().tls_config(tls.identity(Identity::from_pem(cert, key)));
        AdminClient::new(endpoint.unwrap().connect().await.unwrap())
    };
    let (mut viewer, mut operator) = (client("komainu:viewer").await, client("komainu:operator").await);
    let weight = BackendSetWeightRequest { service: "web".into(), backend: "be1".into(), weight: 5 };
    assert!(
        !viewer
            .apply(ApplyRequest { dry_run: true, ..apply_request("group = []") })
            .await
            .unwrap()
            .into_inner()
            .applied
    );
    viewer.status(StatusRequest::default()).await.unwrap();
    assert_rejected(
        viewer.apply(apply_request("group = []")).await,
        Code::PermissionDenied,
        &["cn bob", "viewer", "operator"],
    );
    assert_rejected(viewer.backend_set_weight(weight.clone()).await, Code::PermissionDenied, &["viewer"]);
    assert!(operator.backend_set_weight(weight).await.unwrap().into_inner().applied);
    let (name, password) = ("carol".to_owned(), "correct horse".to_owned());
    let add = UserAddRequest { name, role: UserRole::Admin as i32, password, ..Default::default() };
    assert_rejected(operator.user_add(add.clone()).await, Code::PermissionDenied, &["operator", "admin"]);
    assert_rejected(
        operator.node_leave(NodeLeaveRequest { node: "lb1".into() }).await,
        Code::PermissionDenied,
        &["admin"],
    );
    let mut local = node.client().await;
    assert!(local.user_add(add.clone()).await.unwrap().into_inner().applied);
    assert_rejected(local.user_add(add.clone()).await, Code::AlreadyExists, &["carol"]);
    assert_rejected(
        local.user_add(UserAddRequest { password: "short".into(), ..add }).await,
        Code::InvalidArgument,
        &["8"],
    );
    assert_eq!(viewer.user_list(UserListRequest {}).await.unwrap().into_inner().users.len(), 1);

    // Viewers do not see password hashes, and only admins can change custom HAProxy rules.
    let hash = format!("$6$salt${}", "a".repeat(86));
    let site = |queue_ms: u32, line: &str| {
        apply_request(&format!(
            "[[group]]\nname = \"web\"\nvips = [\"192.0.2.100\"]\n[[service]]\nname = \"site\"\ngroup = \"web\"\n\
             vip = \"192.0.2.100\"\nport = 80\nmode = \"http\"\n\
             http = {{ queue_ms = {queue_ms}, users = [\"anna:{hash}\"], haproxy = [\"{line}\"] }}\n"
        ))
    };
    let (gzip, deflate) = ("compression algo gzip", "compression algo deflate");
    assert_rejected(
        operator.apply(site(5, gzip)).await,
        Code::PermissionDenied,
        &["site", "haproxy", "admin"],
    );
    assert!(local.apply(site(5, gzip)).await.unwrap().into_inner().applied);
    assert!(operator.apply(site(6, gzip)).await.unwrap().into_inner().applied);
    assert_rejected(
        operator.apply(site(6, deflate)).await,
        Code::PermissionDenied,
        &["site", "haproxy", "admin"],
    );
    // The role check compares a change with the current configuration. If that configuration
    // changes after the check, the request must be rejected, because an admin may have edited the
    // custom HAProxy rules. Send two changes concurrently until one is rejected.
    let mut other = operator.clone();
    let mut both = Vec::new();
    for n in 0..100 {
        let (one, two) = tokio::join!(operator.apply(site(10 + n, gzip)), other.apply(site(1000 + n, gzip)));
        both = [one, two].into_iter().filter_map(Result::err).collect();
        if !both.is_empty() {
            break;
        }
    }
    assert!(both.iter().any(|error| error.message().contains("revision")), "{both:?}");
    for (client, shown) in [(&mut viewer, "(hidden)"), (&mut operator, hash.as_str())] {
        let export = client.export(ExportRequest::default()).await.unwrap().into_inner();
        let http = export.document.unwrap().services.remove(0).http.unwrap();
        assert_eq!(http.users, [format!("anna:{shown}")]);
    }
    // Viewers do not see log lines, which may contain anything.
    komainu_system::logging::enqueue_raw_text("a line of the log\n");
    for (client, sees) in [(&mut viewer, false), (&mut operator, true)] {
        let shown = client.node_show(NodeShowRequest::default()).await.unwrap().into_inner();
        assert_eq!(shown.log.iter().any(|line| line.text == "a line of the log"), sees, "{shown:?}");
        assert!(shown.node.is_some() && shown.machine.is_some(), "{shown:?}");
    }
    node.stop().await;
}

#[tokio::test]
async fn remote_listener_errors_are_reported_at_startup() {
    let world = TestCluster::new(1);
    let ours = TestCa::new();
    let ((cert, key), (_, other_key)) = (ours.issue("lb1"), ours.issue("lb2"));
    let file = |name: &str, text: &str| {
        let path = world.dir.path().join(name);
        std::fs::write(&path, text).unwrap();
        path.display().to_string()
    };
    let open = async |key: &str, address: SocketAddr| {
        let text = format!(
            "id = 1\nname = \"w\"\nrole = \"witness\"\nrun_dir = {:?}\n[admin]\nlisten = \"{address}\"\ncert_file = {:?}\nkey_file = {:?}\nclient_ca_file = {:?}\n",
            world.dir.path(),
            file("cert.pem", &cert),
            file("key.pem", key),
            file("ca.pem", &ours.certificate.pem()),
        );
        Listeners::open(&text.parse().unwrap(), &UnavailableListeners::default())
            .await
            .err()
            .expect("refused")
            .to_string()
    };
    let error = open(&other_key, free_address()).await;
    assert!(error.contains("cert_file or key_file"), "{error}");
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let error = open(&key, taken.local_addr().unwrap()).await;
    assert!(error.contains("admin.listen") && error.contains("not in use"), "{error}");
}
