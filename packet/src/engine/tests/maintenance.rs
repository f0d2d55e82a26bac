//! Tests of changes that turn new clients away while connections are open.

use std::sync::Arc;

use super::*;
use crate::plan::*;

const MODES: [Mode; 3] = [Mode::Dsr, Mode::NatTransparent, Mode::Nat];

fn segment(port: u16, flags: u8) -> Vec<u8> {
    client_request_from_port(Protocol::Tcp, false, port).flags(flags).build()
}

fn rule_for_client(allow: bool) -> Vec<ClientRule> {
    vec![ClientRule { network: client_address(false).ip(), prefix_len: 32, allow }]
}

fn tree_of_client() -> Arc<NetworkTree> {
    Arc::new(NetworkTree::new([(client_address(false).ip(), 32)]))
}

/// Opens a connection from port 1, and then changes the service.
fn node_after_change(mode: Mode, change: impl Fn(&mut ServicePlan)) -> TestNode {
    let mut service = service_plan(mode, false, Protocol::Tcp, 1);
    let mut node = TestNode::new(vec![service.clone()]);
    node.send_frame(&segment(1, SYN)).expect_sent();
    node.send_frame(&segment(1, ACK)).expect_sent();
    change(&mut service);
    super::persistence::install_service(&mut node, &service);
    node
}

#[test]
fn maintenance_refuses_only_new_connections_of_unlisted_clients() {
    for mode in MODES {
        let mut node = node_after_change(mode, |service| service.maintenance_clients = Some(Vec::new()));
        node.send_frame(&segment(1, ACK)).expect_sent();
        node.send_frame_without_assertions(&segment(2, SYN));
        assert_eq!(node.counter_value("maintenance"), 1);
        let mut node =
            node_after_change(mode, |service| service.maintenance_clients = Some(vec![tree_of_client()]));
        node.send_frame(&segment(2, SYN)).expect_sent();
    }
}

#[test]
fn denied_client_keeps_its_open_connection_but_cannot_open_another() {
    for mode in MODES {
        let mut node = node_after_change(mode, |service| service.client_rules = rule_for_client(false));
        node.send_frame(&segment(1, ACK)).expect_sent();
        node.send_frame(&segment(2, ACK));
        assert_eq!(node.send_and_get_backend(&segment(2, SYN)), None, "a stray ACK must not admit a SYN");
        node.advance_seconds(service_plan(mode, false, Protocol::Tcp, 1).tcp_idle_timeout.as_secs() + 1);
        let denied = node.counter_value("client_denied");
        node.send_frame(&segment(3, ACK));
        assert_eq!(node.counter_value("client_denied"), denied + 1, "no earlier connection can be left");
    }
}

#[test]
fn address_list_applies_only_to_new_connections() {
    let empty = Arc::new(NetworkTree::new([]));
    for mode in MODES {
        for (networks, allow, is_admitted) in
            [(tree_of_client(), true, true), (tree_of_client(), false, false), (empty.clone(), true, false)]
        {
            let list = ClientList { networks, allow };
            let mut node = node_after_change(mode, |service| service.client_lists = vec![list.clone()]);
            node.send_frame(&segment(1, ACK)).expect_sent();
            assert_eq!(node.send_and_get_backend(&segment(2, SYN)).is_some(), is_admitted, "{mode:?}");
        }
    }
}

#[test]
fn rate_limit_spares_only_the_listed_clients() {
    for (networks, expected) in [(tree_of_client(), 10), (Arc::new(NetworkTree::new([])), 3)] {
        let mut node = node_after_change(Mode::Nat, |service| {
            service.client_rate_limit = 3;
            service.unlimited_clients = vec![networks.clone()];
        });
        let admitted = (2..12).filter(|&port| node.send_and_get_backend(&segment(port, SYN)).is_some());
        assert_eq!(admitted.count(), expected);
    }
}

#[test]
fn block_stops_open_connections_and_overrides_the_access_list() {
    for mode in MODES {
        let mut node = node_after_change(mode, |service| {
            service.client_rules = rule_for_client(true);
            service.blocked_clients = rule_for_client(false).into();
        });
        node.send_frame(&segment(1, ACK));
        node.send_frame(&segment(2, SYN));
        assert_eq!(node.counter_value("client_denied"), 2);
        let other = ClientRule { network: [203, 0, 113, 250].into(), prefix_len: 32, allow: false };
        let mut node = node_after_change(mode, |service| service.blocked_clients = [other].into());
        node.send_frame(&segment(1, ACK)).expect_sent();
        node.send_frame(&segment(2, SYN)).expect_sent();
    }
}
