//! Tests of the replicated state machine.

mod active_backup;
mod address_lists;
mod alerts;
mod backup_and_slow_start;
mod busy;
mod cutover;
mod deployment;
mod document;
mod fail_open;
mod lifecycle;
mod maintenance;
mod managed;
mod merge;
mod orders;
mod placement;
mod pools;
mod properties;
mod relaxed_rules;
mod users;
mod validation;
mod vips;

use std::net::IpAddr;

use komainu_proto::domain::{
    AdminState, Announce, Backend, CheckType, DeadBackend, Document, Encapsulation, Group, Health,
    HealthCheck, Mode, NodeId, Protocol, Role, Scheduler, Service, UdpFlows,
};

use super::samples::*;
use super::*;
use crate::node_identity::NodeIdentity;

/// The wall-clock time at the start of each test.
const START_WALL_MS: u64 = 1_700_000_000_000;

/// A state machine with a simulated wall clock.
#[derive(Clone, Debug, Default)]
struct TestStateMachine {
    state: State,
    wall_ms: u64,
}

impl TestStateMachine {
    /// Creates a cluster of two balancers and a witness.
    fn new() -> TestStateMachine {
        let mut m = TestStateMachine { state: State::default(), wall_ms: START_WALL_MS };
        for (id, role) in [(1, Role::Balancer), (2, Role::Balancer), (3, Role::Witness)] {
            m.apply_ok(Change::MemberPut { member: test_cluster_member(id, role) });
        }
        m
    }

    /// Creates a cluster with [`three_backend_document`] applied and all backends up.
    fn with_backends_up() -> TestStateMachine {
        let mut m = TestStateMachine::new();
        m.apply_document(three_backend_document());
        m.mark_all_backends_up();
        m
    }

    fn apply(&mut self, change: Change) -> Result<CommandOutcome, Rejection> {
        self.wall_ms += 10;
        let command = Command { id: None, who: "admin".to_owned(), wall_ms: self.wall_ms, change };
        let read_back = Command::decode(&command.encode()).expect("reads what it wrote");
        assert_eq!(read_back, command);
        self.state.apply(self.state.index + 1, &command)
    }

    fn apply_ok(&mut self, change: Change) -> CommandOutcome {
        self.apply(change).unwrap_or_else(|e| panic!("refused: {e}"))
    }

    fn expect_rejection(&mut self, change: Change) -> Rejection {
        let before = self.state.clone();
        let refusal = self.apply(change).expect_err("the request must be rejected");
        let after = State { index: before.index, ..self.state.clone() };
        assert_eq!(after, before, "a refused change changes nothing");
        refusal
    }

    fn apply_document(&mut self, document: Document) -> CommandOutcome {
        self.apply_ok(Change::Apply { document, if_revision: None, confirm_within_ms: None })
    }

    fn validation_errors(&self, document: &Document) -> Vec<String> {
        self.state
            .check_document(document)
            .expect_err("the request must be rejected")
            .iter()
            .map(ConfigProblem::to_string)
            .collect()
    }

    fn set_health(&mut self, name: &str, health: Health) {
        let backend = self.backend_named(name).id;
        self.apply_ok(Change::Health {
            verdicts: vec![HealthUpdate { backend, health, busy: false, reason: "seen".to_owned() }],
        });
    }

    fn mark_all_backends_up(&mut self) {
        let ids: Vec<_> =
            self.state.services.iter().flat_map(|s| s.configured_backends()).map(|b| b.id).collect();
        let up =
            |backend| HealthUpdate { backend, health: Health::Up, busy: false, reason: "200 OK".to_owned() };
        self.apply_ok(Change::Health { verdicts: ids.into_iter().map(up).collect() });
    }

    fn set_admin_state(&mut self, name: &str, admin: AdminState) -> CommandOutcome {
        self.apply_ok(Change::BackendAdmin {
            service: "web".into(),
            backend: name.into(),
            admin,
            deadline_ms: None,
        })
    }

    fn web_service(&self) -> &ServiceState {
        self.state.service_named("web").expect("the entry exists")
    }

    fn backend_named(&self, name: &str) -> &BackendState {
        self.web_service().backend_named(name).expect("the entry exists")
    }

    /// Returns the name, current weight and base weight of each backend of `web`.
    fn backend_weights(&self) -> Vec<(&str, u32, u32)> {
        let web = self.web_service();
        web.backends
            .iter()
            .map(|b| (b.config.name.as_str(), web.weight(b), web.weight_in_previous_maglev_table(b)))
            .collect()
    }

    fn finish_weight_transition(&mut self) {
        let (service, open) = (self.web_service().id, self.web_service().transition.expect("is open"));
        self.apply_ok(Change::Settle { service, changed_index: open.changed_index });
    }

    fn assign_owner(&mut self, group: &str, node: u64) -> CommandOutcome {
        let g = self.state.group_named(group).expect("the entry exists");
        let (group, epoch) = (g.id, g.epoch + 1);
        self.apply_ok(Change::Assign { group, node: NodeId(node), epoch })
    }
}

fn ip(text: &str) -> IpAddr {
    text.parse().expect("an address")
}

fn test_cluster_member(id: u64, role: Role) -> Member {
    let address = format!("192.0.2.{id}:7800").parse().expect("an address");
    let node = NodeIdentity { id: NodeId(id), name: format!("lb{id}"), role, address };
    Member { raft_id: id | 0x70000, node, voter: true, format: 0 }
}
