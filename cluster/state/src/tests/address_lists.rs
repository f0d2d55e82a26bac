//! Tests of the address lists, and of the configurations that name them.

use std::net::Ipv4Addr;

use komainu_proto::diagnostics::ChangeWarning;
use komainu_proto::domain::Http;
use komainu_proto::network::Network;
use komainu_proto::network_entry::NetworkEntry;

use super::*;

fn entries(text: &str) -> Vec<NetworkEntry> {
    text.split_whitespace().map(|entry| entry.parse().unwrap()).collect()
}

fn networks(text: &str) -> NetworkSet {
    text.split_whitespace().map(|network| network.parse::<Network>().unwrap()).collect()
}

fn many_networks(count: usize) -> NetworkSet {
    let addresses = (0..count as u32).map(|number| Ipv4Addr::from_bits(number * 8192));
    addresses.filter_map(|address| Network::containing_address(address.into(), 24)).collect()
}

fn put(m: &TestStateMachine, name: &str, networks: NetworkSet) -> Change {
    let replaced_digest: Option<u64> = m.state.address_lists.get(name).map(|list| list.networks.digest());
    let (name, summary) = (name.to_owned(), String::new());
    Change::AddressList(AddressListChange::Put { name, networks, replaced_digest, summary })
}

fn load(m: &mut TestStateMachine, name: &str, text: &str) {
    m.apply_ok(put(m, name, networks(text)));
}

fn delete(name: &str) -> Change {
    Change::AddressList(AddressListChange::Delete { name: name.to_owned() })
}

fn document_with(allow: &str, deny: &str) -> Document {
    let mut document: Document = three_backend_document();
    document.services[0].allow = entries(allow);
    document.services[0].deny = entries(deny);
    document
}

fn maintenance_except(allow: &str) -> Change {
    let settings = MaintenanceSettings { allow: entries(allow), ..Default::default() };
    Change::ServiceMaintenance { service: "web".into(), settings: Some(settings) }
}

fn allows(m: &TestStateMachine, client: &str) -> bool {
    m.state.address_lists.allows_client(&m.web_service().config, ip(client))
}

#[test]
fn most_specific_network_decides_across_lists_and_deny_wins_a_tie() {
    let mut m = TestStateMachine::with_backends_up();
    load(&mut m, "country", "10.0.0.0/8 10.1.1.0/24 10.2.0.0/16");
    load(&mut m, "bad", "10.1.0.0/16 10.2.0.0/16");
    m.apply_document(document_with("@country 10.2.0.7", "@bad 10.1.1.9"));
    for client in ["10.9.0.1", "10.1.1.1", "10.2.0.7"] {
        assert!(allows(&m, client), "{client}");
    }
    for client in ["11.0.0.1", "10.1.2.1", "10.2.0.1", "10.1.1.9"] {
        assert!(!allows(&m, client), "{client}");
    }
}

#[test]
fn allow_without_a_usable_network_denies_all_clients_and_warns() {
    for (listed, is_useless) in [("", true), ("2001:db8::/32", true), ("10.0.0.0/8", false)] {
        let mut m = TestStateMachine::with_backends_up();
        load(&mut m, "office", listed);
        m.apply_document(document_with("@office", ""));
        let context = ValidationContext::from_state(&m.state).with_list_search();
        let warnings = validate(&m.state.document(), &context).unwrap();
        let is_warned: bool =
            warnings.iter().any(|w| matches!(w.data, Some(ChangeWarning::NobodyAdmitted { .. })));
        assert_eq!(is_warned, is_useless);
        assert_eq!(allows(&m, "10.0.0.1"), !is_useless);
    }
}

#[test]
fn every_key_needs_its_list_and_the_newest_format() {
    let edits: [fn(&mut Service, Vec<NetworkEntry>); 6] = [
        |service, list| service.allow = list,
        |service, list| service.deny = list,
        |service, list| service.no_limit_from = list,
        |service, list| service.http = Some(Http { forwarded_from: list, ..Http::default() }),
        |service, list| service.http = Some(Http { proxy_protocol_from: list, ..Http::default() }),
        |service, list| service.http = Some(Http { no_login_from: list, ..Http::default() }),
    ];
    let mut m = TestStateMachine::with_backends_up();
    let mut changes: Vec<Change> = vec![maintenance_except("@office")];
    assert!(m.expect_rejection(changes[0].clone()).to_string().contains("\"office\": does not exist"));
    for edit in edits {
        let mut document: Document = three_backend_document();
        edit(&mut document.services[0], entries("@office"));
        let errors: String = m.validation_errors(&document).join("\n");
        assert!(errors.contains("address-list load office"), "{errors}");
        changes.push(Change::ServiceAdd { service: Box::new(document.services[0].clone()) });
        changes.push(Change::Apply { document, if_revision: None, confirm_within_ms: None });
    }
    changes.extend([put(&m, "office", NetworkSet::default()), delete("office")]);
    for change in changes {
        assert!(change.first_unsupported_setting(12).is_some(), "{change:?}");
        assert_eq!(Command::from_leader(0, change).encode()[0], 13);
    }
}

#[test]
fn list_cannot_be_deleted_while_a_service_or_a_rollback_needs_it() {
    for is_in_maintenance in [false, true] {
        let mut m = TestStateMachine::with_backends_up();
        load(&mut m, "office", "10.0.0.0/8");
        match is_in_maintenance {
            true => m.apply_ok(maintenance_except("@office")),
            false => m.apply_document(document_with("@office", "")),
        };
        assert!(m.expect_rejection(delete("office")).to_string().contains("in use by web"));

        let document = Document { services: Vec::new(), ..three_backend_document() };
        let change = Change::Apply { document, if_revision: None, confirm_within_ms: Some(60_000) };
        let revision: u64 = m.apply_ok(change).revision;
        assert!(m.expect_rejection(delete("office")).to_string().contains("rollback"));
        load(&mut m, "office", "11.0.0.0/8");
        m.apply_ok(Change::Rollback { revision });
        let gets_through = |client: &str| {
            allows(&m, client) && !m.web_service().is_closed_to(ip(client), &m.state.address_lists)
        };
        assert!(gets_through("11.0.0.1") && !gets_through("10.0.0.1"));
    }
}

#[test]
fn revision_with_a_deleted_list_is_restored_only_after_the_list() {
    let mut m = TestStateMachine::with_backends_up();
    load(&mut m, "bad", "10.0.0.0/8");
    let revision: u64 = m.apply_document(document_with("", "@bad")).revision;
    m.apply_document(three_backend_document());
    assert!(m.state.describe_downgrade_obstacle(12).unwrap().contains("address-list delete bad"));
    m.apply_ok(delete("bad"));
    assert_eq!(m.state.revisions_with_address_list("bad"), [revision]);
    assert_eq!(m.state.revisions_blocking_downgrade(12), [revision]);
    assert_eq!(m.state.encode()[0], 13);

    assert!(m.expect_rejection(Change::Restore { revision }).to_string().contains("no address list"));
    load(&mut m, "bad", "10.0.0.0/8");
    m.apply_ok(Change::Restore { revision });
    assert!(!allows(&m, "10.0.0.1"));
}

#[test]
fn deleted_list_leaves_nothing_that_prevents_a_downgrade() {
    let mut m = TestStateMachine::with_backends_up();
    load(&mut m, "bad", "");
    assert_eq!(m.state.encode()[0], 13);
    m.apply_ok(delete("bad"));
    assert_eq!(m.state.describe_downgrade_obstacle(12), None);
}

#[test]
fn change_that_is_based_on_an_outdated_list_is_rejected() {
    let mut m = TestStateMachine::with_backends_up();
    let second_creation: Change = put(&m, "office", networks("10.0.0.2"));
    load(&mut m, "office", "10.0.0.1");
    let update: Change = put(&m, "office", networks("10.0.0.3"));
    let digest: u64 = networks("10.0.0.1").digest();
    let keep = Change::AddressList(AddressListChange::Keep { name: "office".to_owned(), digest });
    assert!(!m.apply_ok(keep.clone()).changed);
    load(&mut m, "office", "10.0.0.4");
    for change in [second_creation, update, keep] {
        assert!(matches!(m.expect_rejection(change), Rejection::Superseded { .. }));
    }
}

#[test]
fn cluster_holds_the_maximum_once_and_rejects_more() {
    let mut m = TestStateMachine::with_backends_up();
    m.apply_ok(put(&m, "large", many_networks(MAX_LISTED_NETWORKS - 1)));
    load(&mut m, "small", "10.0.0.1");
    load(&mut m, "small", "10.0.0.2");
    let too_many: Change = put(&m, "small", networks("10.0.0.1 10.0.0.2"));
    assert!(m.expect_rejection(too_many).to_string().contains("at most 500000"));

    for host in 1..10 {
        m.apply_document(document_with("@large", &format!("10.0.0.{host}")));
    }
    let encoded: Vec<u8> = m.state.encode();
    assert!(encoded.len() < 4 * MAX_LISTED_NETWORKS, "{} bytes", encoded.len());
    assert_eq!(State::decode(&encoded).unwrap(), m.state);

    for number in 2..MAX_ADDRESS_LISTS {
        load(&mut m, &format!("list{number}"), "");
    }
    let one_more: Change = put(&m, "more", NetworkSet::default());
    assert!(m.expect_rejection(one_more).to_string().contains("256 lists"));
}

#[test]
fn merge_adopts_a_newer_list_and_keeps_a_conflicting_one() {
    for has_own_change in [false, true] {
        let mut cluster = TestStateMachine::with_backends_up();
        load(&mut cluster, "office", "10.0.0.1");
        cluster.apply_document(document_with("@office", ""));
        let mut node: TestStateMachine = cluster.clone();
        node.state.index += 1 << 32;
        load(&mut node, "office", "10.0.0.2");
        if has_own_change {
            load(&mut cluster, "office", "10.0.0.3");
        }
        let offered = Box::new(node.state.to_saved_state());
        let lineage = cluster.state.lineage.clone();
        cluster.apply_ok(Change::Merge { node: NodeId(2), offered, lineage });
        if has_own_change {
            assert!(allows(&cluster, "10.0.0.3"));
            cluster.apply_ok(Change::ConflictRestore { id: cluster.state.conflicts[0].id });
            let kept: &AddressLists = &cluster.state.conflicts[0].state.address_lists;
            assert_eq!(kept.get("office").unwrap().networks, networks("10.0.0.3"));
        }
        assert!(allows(&cluster, "10.0.0.2") && !allows(&cluster, "10.0.0.1"));
    }
}
