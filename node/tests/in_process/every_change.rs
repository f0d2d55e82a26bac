//! A history of a cluster that has every kind of change, and uses no setting of the newest format.

use std::net::{IpAddr, SocketAddr};

use komainu_proto::domain::{
    AdminState, Backend, BackendId, Document, Health, NodeId, Role, Service, UserRole,
};
use komainu_state::api::NodeIdentity;
use komainu_state::formats::NEWEST_REPLICATION_FORMAT;
use komainu_state::{
    AcmeAccount, Certificate, Change, Command, Grant, HealthUpdate, LoginMethod, ManagedChange, Member,
    PasswordHash, PoolRecord, ProposalId, Receiver, ReportedAlerts, SigningRequest, State,
};
use komainu_state::{CutoverStep, DeploymentTarget, FormerHolder, MinAvailable, VerificationResult};

/// The first service has the backends that the changes refer to.
const CONFIG_TOML: &str = r#"
[[group]]
name = "web"
vips = ["192.0.2.100"]
snat = ["192.0.2.101"]
[[group]]
name = "apps"
vips = ["192.0.2.110"]
snat = ["192.0.2.111"]
managed_by = "prod"
[[service]]
name = "web"
group = "web"
vip = "192.0.2.100"
port = 80
mode = "nat"
dead_backend = "reset"
health = { type = "tcp", timeout_ms = 500 }
slow_start_ms = 60000
backend_dns = "pool.test:80"
backend = [{ name = "be1", address = "192.0.2.11", port = 80 }, { name = "be2", address = "192.0.2.12", port = 80 }]
"#;

/// One applied command.
pub struct Step {
    pub kind: &'static str,
    pub before: State,
    pub command: Command,
    pub after: State,
}

/// Applies the listed changes in order. It does not compile if a kind of change is missing.
macro_rules! apply_every_kind {
    ($state:ident; $($kind:ident $fields:tt,)*) => {{
        #[allow(unreachable_patterns, reason = "a kind may be listed several times")]
        fn kind_of(change: &Change) -> &'static str {
            match change {
                $(Change::$kind { .. } => stringify!($kind),)*
                Change::DnsProvider(_) | Change::AutomaticOrders { .. } | Change::AddressList(_) => {
                    unreachable!("this kind needs the newest format")
                }
            }
        }
        vec![$({
            let change = Change::$kind $fields;
            apply(&mut $state, kind_of(&change), change)
        },)*]
    }};
}

/// Returns the history of a cluster of two balancers and a witness, whose addresses are given.
pub fn every_kind_of_change(addresses: &[SocketAddr]) -> Vec<Step> {
    let mut s = State::default();
    for (id, address) in (1..).zip(addresses) {
        apply(&mut s, "setup", Change::MemberPut { member: member(id, *address) });
    }
    let node = NodeId(1);
    let fourth = member(4, crate::nodes::free_address());
    apply_every_kind! { s;
        Apply { document: document(101), if_revision: None, confirm_within_ms: None },
        Assign { group: s.groups[0].id, node, epoch: 1 },
        ApplyAndVerify { document: document(102), if_revision: Some(1), within_ms: 60_000 },
        Free { node, up_to_index: s.index },
        Confirm { revision: s.revision },
        Restore { revision: 1 },
        HistoryDiscard { revisions: vec![2] },
        ApplyAndTakeOver {
            document: document(103), if_revision: None, within_ms: 60_000, verify: false,
            holders: vec![FormerHolder { address: address(100), machine: "node lb1".into() }]
        },
        CutoverProgress { step: CutoverStep::Begin { revision: s.revision } },
        CutoverProgress { step: CutoverStep::Holders { holders: Vec::new() } },
        Confirm { revision: s.revision },
        Switchover { group: "web".into(), to: None },
        Release { group: s.groups[0].id, epoch: 1 },
        ServiceAdd { service: Box::new(Service { name: "second".into(), port: 81, ..service() }) },
        ServiceRemove { service: "second".into() },
        ManagedServices(managed_change(service())),
        BackendAdd { service: "web".into(), backend: named_backend() },
        ServerMoved { dns_name: "be3.test".into(), from: address(13), to: address(14) },
        BackendWeight { service: "web".into(), backend: "be3".into(), weight: 7 },
        BackendRemove { service: "web".into(), backend: "be3".into() },
        Health { verdicts: vec![verdict(&s, 0, Health::Down), verdict(&s, 1, Health::Up)] },
        Health { verdicts: vec![verdict(&s, 0, Health::Up)] },
        SlowStart { service: s.services[0].id, started_index: s.index, shares: 2 },
        Settle { service: s.services[0].id, changed_index: s.services[0].transition.unwrap().changed_index },
        BackendExclusion { node, backend: backends(&s)[0], is_excluded: true, reason: "refused".into() },
        BackendAdmin {
            service: "web".into(), backend: "be1".into(), admin: AdminState::Draining, deadline_ms: Some(1000)
        },
        DrainExpired { backend: backends(&s)[0], started_index: s.index },
        MachineAdmin { address: address(11), admin: AdminState::Enabled, deadline_ms: None },
        GuardedDrain {
            target: DeploymentTarget::Backend { service: "web".into(), backend: "be1".into() },
            min_available: MinAvailable::Count(1), excluded: Vec::new(), deadline_ms: None, skips_unused: false
        },
        EnableAndVerify { target: DeploymentTarget::Machine(address(11)), within_ms: 60_000, checks_first: false },
        BackendVerdict { result: VerificationResult { id: s.index, is_good: Some(true), evidence: String::new() } },
        ClientBlock { network: "198.51.100.7".parse().unwrap(), reason: String::new(), duration_ms: None },
        ClientUnblock { network: s.client_blocks[0].network },
        ClientBlock { network: "2001:db8::/64".parse().unwrap(), reason: "scan".into(), duration_ms: Some(3_600_000) },
        ClientBlockExpired { network: s.client_blocks[0].network, started_index: s.index },
        ServiceMaintenance { service: "web".into(), settings: Some(Default::default()) },
        MaintenanceExpired { service: s.services[0].id, started_index: s.index },
        PoolResolved { service: s.services[0].id, name: "pool.test:80".into(), records: records(21) },
        PoolResolved { service: s.services[0].id, name: "pool.test:80".into(), records: records(22) },
        PoolDrainExpired { service: s.services[0].id, backends: backends(&s) },
        Proxy { node, serves: true, reason: String::new() },
        CertificatePut { certificate: certificate("stored") },
        CertificatePutAndVerify { certificate: certificate("verified"), within_ms: 60_000 },
        Rollback { revision: s.revision },
        CertificateRemove { certificate: "stored".into() },
        SigningRequestAdd { request: signing_request() },
        SigningRequestCancel { name: "signed".into() },
        SigningRequestAdd { request: signing_request() },
        SigningRequestComplete { certificate: certificate("signed"), request_pem: "BB".into(), verify_within_ms: None },
        AcmeAccount { account: account() },
        CertificateOrder {
            hosts: certificate("").hosts, dns: true, profile: "short".into(), stand_in: certificate("ordered")
        },
        OrderProgress { order: (*s.orders[0]).clone(), issued: Some(certificate("ordered")) },
        UserAdd { name: "ann".into(), role: UserRole::Viewer, password: password(), totp: None },
        UserSet { name: "ann".into(), role: Some(UserRole::Operator), password: Some(password()) },
        UserTotp { name: "ann".into(), required: true, reset: false },
        UserEnrol { name: "ann".into(), sealed: "AA".into(), credentials_version: s.users[0].credentials_version() },
        UserRemove { name: "ann".into() },
        LoginPut { method: login_method() },
        LoginRemove { name: "ldap".into() },
        AdminCertificateRevoke { serial: "A".into(), issuer: String::new(), name: "ann".into() },
        AlertPut { receiver: receiver() },
        AlertReported { reported: ReportedAlerts { index: s.index, ..ReportedAlerts::default() } },
        AlertTrouble { receiver: "ops".into(), trouble: "refused".into() },
        AlertRemove { receiver: "ops".into() },
        NodeDrain { node, drained: true },
        NodeJoin { node: fourth.node.clone() },
        MemberPut { member: fourth.clone() },
        NodeLeave { node: fourth.node.id },
        MemberRemove { raft_id: fourth.raft_id },
        SetAside { node, file: "aside.toml".into() },
        Merge { node, offered: Box::new(unrelated_state().to_saved_state()), lineage: s.lineage.clone() },
        ConflictRestore { id: s.conflicts[0].id },
        ConflictDiscard { id: s.conflicts[0].id },
    }
}

fn apply(state: &mut State, kind: &'static str, change: Change) -> Step {
    let before = state.clone();
    let index = state.index + 1;
    let id = Some(ProposalId { session: 1, sequence: index });
    let command = Command { id, who: "admin".into(), wall_ms: 1_700_000_000_000 + index, change };
    let result = state.apply(index, &command);
    assert!(result.as_ref().is_ok_and(|outcome| outcome.changed), "{kind} had no effect: {result:?}");
    Step { kind, before, command, after: state.clone() }
}

fn address(last: u8) -> IpAddr {
    IpAddr::from([192, 0, 2, last])
}

fn member(id: u64, address: SocketAddr) -> Member {
    let role = if id < 3 { Role::Balancer } else { Role::Witness };
    let node = NodeIdentity { id: NodeId(id), name: format!("lb{id}"), role, address };
    Member { raft_id: 0xa1_0000 + id, node, voter: true, format: NEWEST_REPLICATION_FORMAT }
}

fn document(snat: u8) -> Document {
    let mut document = komainu_config::document::parse("test", CONFIG_TOML).unwrap().document;
    document.groups[0].snat = vec![address(snat)];
    document
}

fn service() -> Service {
    document(101).services.remove(0)
}

fn managed_change(service: Service) -> ManagedChange {
    let service = Service { name: "app".into(), group: "apps".into(), vip: address(110), ..service };
    ManagedChange { group: "apps".into(), services: vec![service], ..ManagedChange::default() }
}

fn named_backend() -> Backend {
    Backend {
        name: "be3".into(),
        address: address(13),
        dns_name: Some("be3.test".into()),
        ..service().backends.remove(0)
    }
}

fn backends(state: &State) -> Vec<BackendId> {
    state.services[0].backends.iter().map(|backend| backend.id).collect()
}

fn verdict(state: &State, position: usize, health: Health) -> HealthUpdate {
    HealthUpdate { backend: backends(state)[position], health, busy: false, reason: "checked".into() }
}

fn records(last: u8) -> Vec<PoolRecord> {
    vec![PoolRecord { endpoint: SocketAddr::new(address(last), 80), priority: 0, weight: 1 }]
}

fn certificate(name: &str) -> Certificate {
    let hosts = vec!["www.example.com".into()];
    Certificate {
        name: name.into(),
        sealed: "AA".into(),
        hosts,
        not_after_ms: 1,
        issuer: "ca".into(),
        stands_in: false,
    }
}

fn signing_request() -> SigningRequest {
    SigningRequest {
        name: "signed".into(),
        hosts: certificate("").hosts,
        pem: "BB".into(),
        sealed: "AA".into(),
    }
}

fn account() -> AcmeAccount {
    AcmeAccount {
        directory: "https://ca.test".into(),
        contacts: Vec::new(),
        roots: String::new(),
        sealed: "AA".into(),
    }
}

fn password() -> PasswordHash {
    PasswordHash::new("$argon2id$x".into())
}

fn login_method() -> LoginMethod {
    let grants = vec![Grant { group: "ops".into(), role: UserRole::Admin, id: 0 }];
    LoginMethod { name: "ldap".into(), realm: "dc=example".into(), sealed: "AA".into(), grants }
}

fn receiver() -> Receiver {
    Receiver {
        name: "ops".into(),
        shown: "ops".into(),
        sealed: "AA".into(),
        plain_relay: false,
        trouble: String::new(),
    }
}

/// Returns a state that conflicts with every state of the history.
fn unrelated_state() -> State {
    let mut state = State::default();
    apply(
        &mut state,
        "setup",
        Change::Apply { document: document(103), if_revision: None, confirm_within_ms: None },
    );
    state
}

#[test]
fn no_kind_of_change_prevents_a_downgrade() {
    for step in every_kind_of_change(&crate::nodes::TestCluster::new(3).addresses) {
        let obstacle = step.after.describe_downgrade_obstacle(NEWEST_REPLICATION_FORMAT - 1);
        assert_eq!(obstacle, None, "{}", step.kind);
    }
}

#[test]
fn only_an_ongoing_cutover_or_deployment_prevents_a_downgrade_to_format_11() {
    for step in every_kind_of_change(&crate::nodes::TestCluster::new(3).addresses) {
        let obstacle = step.after.describe_downgrade_obstacle(11);
        let is_obstacle =
            matches!(step.kind, "ApplyAndTakeOver" | "CutoverProgress" | "GuardedDrain" | "EnableAndVerify");
        assert_eq!(obstacle.is_some(), is_obstacle, "{}: {obstacle:?}", step.kind);
    }
}

#[test]
fn only_an_ongoing_maintenance_block_or_signing_request_prevents_a_downgrade_to_format_10() {
    for step in every_kind_of_change(&crate::nodes::TestCluster::new(3).addresses) {
        let obstacle = step.after.describe_downgrade_obstacle(10);
        // That release would open the service or lose the key. The next step ends each obstacle.
        let is_obstacle = matches!(
            step.kind,
            "ServiceMaintenance"
                | "ClientBlock"
                | "SigningRequestAdd"
                | "ApplyAndTakeOver"
                | "CutoverProgress"
                | "GuardedDrain"
                | "EnableAndVerify"
        );
        assert_eq!(obstacle.is_some(), is_obstacle, "{}: {obstacle:?}", step.kind);
    }
}

#[test]
fn rollback_of_a_signed_certificate_returns_its_signing_request() {
    let mut state = unrelated_state();
    let added = apply(&mut state, "add", Change::SigningRequestAdd { request: signing_request() });
    assert_eq!(added.command.encode()[0], 11);
    let complete = Change::SigningRequestComplete {
        certificate: certificate("signed"),
        request_pem: "BB".into(),
        verify_within_ms: Some(60_000),
    };
    let revision = apply(&mut state, "complete", complete).after.revision;
    assert!(state.signing_requests.is_empty());
    assert!(state.describe_downgrade_obstacle(10).is_some());
    apply(&mut state, "rollback", Change::Rollback { revision });
    assert_eq!(state.signing_requests, added.after.signing_requests);
    assert!(state.certificates.is_empty());
}

/// Release 0.8.0 parses the lineage, in which the login method stays.
#[test]
fn removed_login_method_needs_format_10() {
    let mut state = State::default();
    apply(&mut state, "put", Change::LoginPut { method: login_method() });
    apply(&mut state, "remove", Change::LoginRemove { name: "ldap".into() });
    assert_eq!(state.encode()[0], 10);
    assert!(state.describe_downgrade_obstacle(9).is_some());
}

#[test]
fn relaxed_rule_needs_its_format_in_a_managed_service_a_merge_and_a_conflict() {
    let mut slow = service();
    slow.health.timeout_ms = 2 * slow.health.interval_ms;
    let mut state = unrelated_state();
    let step = apply(&mut state, "managed", Change::ManagedServices(managed_change(slow)));
    assert_eq!(step.command.encode()[0], 11);
    assert!(state.describe_downgrade_obstacle(10).unwrap().contains("a service of a managed group"));

    let mut other = every_kind_of_change(&crate::nodes::TestCluster::new(3).addresses).remove(0).after;
    let merge = Change::Merge {
        node: NodeId(1),
        offered: Box::new(state.to_saved_state()),
        lineage: other.lineage.clone(),
    };
    assert_eq!(apply(&mut other, "merge", merge).command.encode()[0], 11);
    assert!(other.describe_downgrade_obstacle(10).unwrap().contains("--discard"));
}
