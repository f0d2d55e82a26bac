//! Tests how the forwarding plan changes over a service's lifetime, by applying real commands to a
//! real state.

use komainu_packet::tables::ForwardingTables;
use komainu_proto::domain::{
    AdminState, Backend, BackendId, CheckType, DEFAULT_TCP_IDLE_MS, DEFAULT_UDP_IDLE_MS, Document, Group,
    Health, HealthCheck, Http, NodeId, Role, Service, UdpFlows,
};
use komainu_state::api::NodeIdentity;
use komainu_state::{Change, Command, HealthUpdate, Member};
use proptest::prelude::*;

use super::*;

fn test_backend(n: u8) -> Backend {
    Backend {
        health_port: None,
        internal_name: None,
        name: format!("be{n}"),
        address: IpAddr::from([192, 0, 2, 10 + n]),
        port: 80,
        weight: 1,
        admin: None,
        backup: false,
        dns_name: None,
        addresses: Vec::new(),
    }
}

fn test_document(kind: CheckType, mode: domain::Mode, backends: u8) -> Document {
    Document {
        groups: vec![Group {
            name: "web".to_owned(),
            vips: vec![IpAddr::from([192, 0, 2, 100])],
            inside_vips: vec![],
            snat: vec![IpAddr::from([192, 0, 2, 101])],
            ..Group::default()
        }],
        services: vec![Service {
            name: "web".to_owned(),
            group: "web".to_owned(),
            vip: IpAddr::from([192, 0, 2, 100]),
            port: 80,
            protocol: domain::Protocol::Tcp,
            mode,
            scheduler: domain::Scheduler::Maglev,
            dead_backend: domain::DeadBackend::Reset,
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
            health: HealthCheck { kind, ..HealthCheck::default() },
            backends: (1..=backends).map(test_backend).collect(),
            ..Service::default()
        }],
    }
}

struct ClusterStateFixture(State);

impl ClusterStateFixture {
    fn new(kind: CheckType) -> ClusterStateFixture {
        let mut world = ClusterStateFixture(State::default());
        world.apply_document(test_document(kind, domain::Mode::Nat, 3));
        world
    }

    fn apply_change(&mut self, change: Change) {
        let index = self.0.index + 1;
        self.0.apply(index, &Command::from_leader(0, change)).unwrap();
    }

    fn apply_document(&mut self, document: Document) {
        self.apply_change(Change::Apply { document, if_revision: None, confirm_within_ms: None });
    }

    fn set_health(&mut self, of: &[(u32, Health)]) {
        let verdicts = of.iter().map(|(id, health)| HealthUpdate {
            backend: BackendId(*id),
            health: *health,
            busy: false,
            reason: String::new(),
        });
        self.apply_change(Change::Health { verdicts: verdicts.collect() });
    }

    fn set_admin_state(&mut self, name: &str, admin: AdminState) {
        self.apply_change(Change::BackendAdmin {
            service: "web".to_owned(),
            backend: name.to_owned(),
            admin,
            deadline_ms: None,
        });
    }

    fn service_plan(&self) -> ServicePlan {
        build_forwarding_plan(&self.0).forwarding_plan.services.remove(0)
    }

    /// Formats each backend as `name weight/base_weight`, followed by `†` if it is not alive.
    fn format_backends(&self) -> String {
        let words = self.service_plan().backends.into_iter().map(|b| {
            format!("{} {}/{}{}", b.name, b.weight, b.previous_maglev_weight, if b.alive { "" } else { "†" })
        });
        words.collect::<Vec<_>>().join(", ")
    }

    fn backend_ids(&self) -> Vec<u32> {
        self.service_plan().backends.iter().map(|b| b.id).collect()
    }

    fn with_all_backends_up() -> ClusterStateFixture {
        let mut world = ClusterStateFixture::new(CheckType::Http);
        let ids = world.backend_ids();
        world.set_health(&ids.iter().map(|id| (*id, Health::Up)).collect::<Vec<_>>());
        let service = world.0.services[0].id;
        if let Some(t) = world.0.services[0].transition {
            world.apply_change(Change::Settle { service, changed_index: t.changed_index });
        }
        world
    }
}

#[test]
fn backends_get_weight_only_when_unchecked_or_up() {
    assert_eq!(ClusterStateFixture::new(CheckType::None).format_backends(), "be1 1/1, be2 1/1, be3 1/1");
    assert_eq!(ClusterStateFixture::new(CheckType::Http).format_backends(), "be1 0/0†, be2 0/0†, be3 0/0†");
    assert_eq!(ClusterStateFixture::with_all_backends_up().format_backends(), "be1 1/1, be2 1/1, be3 1/1");
}

#[test]
fn a_draining_backend_keeps_its_flows_and_takes_no_new_ones() {
    let mut world = ClusterStateFixture::with_all_backends_up();
    world.set_admin_state("be2", AdminState::Draining);
    assert_eq!(world.format_backends(), "be1 1/1, be2 0/1, be3 1/1");
    assert!(!world.service_plan().always_look_up_flows);
    world.set_admin_state("be2", AdminState::Disabled);
    assert_eq!(world.format_backends(), "be1 1/1, be2 0/1†, be3 1/1");
}

#[test]
fn down_backend_stays_in_the_base_hash_table_and_is_marked_dead() {
    let mut world = ClusterStateFixture::with_all_backends_up();
    let ids = world.backend_ids();
    world.set_health(&[(ids[0], Health::Down)]);
    assert_eq!(world.format_backends(), "be1 0/1†, be2 1/1, be3 1/1");
    world.set_health(&[(ids[0], Health::Up)]);
    assert_eq!(world.format_backends(), "be1 1/1, be2 1/1, be3 1/1");
    assert!(
        world.service_plan().always_look_up_flows,
        "connections opened while be1 was down may be tracked in any slot"
    );
}

#[test]
fn weight_change_affects_the_current_hash_table_but_not_the_base_table() {
    let mut world = ClusterStateFixture::with_all_backends_up();
    for (weight, expected) in [(5, "be1 5/1, be2 1/1, be3 1/1"), (0, "be1 0/1, be2 1/1, be3 1/1")] {
        world.apply_change(Change::BackendWeight {
            service: "web".to_owned(),
            backend: "be1".to_owned(),
            weight,
        });
        assert_eq!(world.format_backends(), expected);
    }
}

#[test]
fn added_backend_waits_for_its_check_and_removed_backend_stays_in_the_base_table() {
    let mut world = ClusterStateFixture::with_all_backends_up();
    world.apply_change(Change::BackendAdd { service: "web".to_owned(), backend: test_backend(4) });
    assert_eq!(world.format_backends(), "be1 1/1, be2 1/1, be3 1/1, be4 0/0†");
    world.apply_change(Change::BackendRemove { service: "web".to_owned(), backend: "be1".to_owned() });
    assert_eq!(world.format_backends(), "be2 1/1, be3 1/1, be4 0/0†, be1 0/1†");
    let (service, t) = (world.0.services[0].id, world.0.services[0].transition.unwrap());
    world.apply_change(Change::Settle { service, changed_index: t.changed_index });
    assert_eq!(world.format_backends(), "be2 1/1, be3 1/1, be4 0/0†");
}

#[test]
fn advancing_the_log_index_changes_only_the_revision() {
    let mut world = ClusterStateFixture::with_all_backends_up();
    let before = build_forwarding_plan(&world.0).forwarding_plan;
    world.0.advance_past_empty_log_entry(world.0.index + 1);
    let after = build_forwarding_plan(&world.0).forwarding_plan;
    assert_eq!(after.revision, before.revision + 1);
    assert_eq!(ForwardingPlan { revision: before.revision, ..after }, before);
}

#[test]
fn unsupported_mode_omits_only_its_own_service() {
    let mut world = ClusterStateFixture::with_all_backends_up();
    let mut other = (*world.0.services[0]).clone();
    other.config.mode = domain::Mode::Tunnel;
    other.config.name = "far".to_owned();
    world.0.services.push(other.into());
    let planned = build_forwarding_plan(&world.0);
    assert_eq!(planned.forwarding_plan.services.len(), 1);
    assert_eq!(planned.omitted_services.len(), 1);
    assert!(
        planned.omitted_services[0].to_string().contains("\"far\"")
            && planned.omitted_services[0].to_string().contains("tunnel")
    );
}

#[test]
fn dsr_backend_behind_a_router_causes_a_warning() {
    let mut world = ClusterStateFixture(State::default());
    world.apply_document(test_document(CheckType::None, domain::Mode::Dsr, 2));
    let address = |last| IpAddr::from([192, 0, 2, last]);
    assert_eq!(non_adjacent_dsr_backends(&world.0, &[(address(1), 24)]), []);
    let off = non_adjacent_dsr_backends(&world.0, &[(address(10), 31), (IpAddr::from([0; 16]), 0)]);
    assert_eq!(off.len(), 1, "{off:?}");
    assert!(
        off[0].to_string().contains("web/be2 (192.0.2.12)") && off[0].to_string().contains("mode \"nat\"")
    );
    assert_eq!(non_adjacent_dsr_backends(&world.0, &[]).len(), 2);
    assert_eq!(
        non_adjacent_dsr_backends(&ClusterStateFixture::with_all_backends_up().0, &[]).len(),
        0,
        "only mode dsr needs adjacent backends"
    );
}

#[test]
fn stray_inside_vip_causes_a_warning_only_with_several_interfaces() {
    let mut world = ClusterStateFixture(State::default());
    let mut document = test_document(CheckType::None, domain::Mode::Nat, 2);
    document.groups[0].inside_vips = vec![[10, 1, 0, 1].into(), [10, 3, 0, 1].into()];
    world.apply_document(document);
    let network = |third: u8| vec![(IpAddr::from([10, third, 0, 2]), 24)];
    let stray = inside_vips_outside_subnets(&world.0, &[network(0), network(1), network(2)]);
    assert!(
        stray.len() == 1 && stray[0].to_string().contains("Inside VIP 10.3.0.1 of group web"),
        "{stray:?}"
    );
    assert!(inside_vips_outside_subnets(&world.0, &[network(1), network(2), network(3)]).is_empty());
    assert!(
        inside_vips_outside_subnets(&world.0, &[network(0), network(2)]).is_empty(),
        "a single inside interface is unambiguous"
    );
}

#[test]
fn prefixes_are_compared_bit_by_bit() {
    let v4 = |a: [u8; 4]| IpAddr::from(a);
    assert!(same_prefix(v4([10, 0, 0, 1]), v4([10, 0, 0, 254]), 24));
    assert!(!same_prefix(v4([10, 0, 0, 1]), v4([10, 0, 1, 1]), 24));
    assert!(same_prefix(v4([10, 0, 0, 1]), v4([99, 0, 1, 1]), 0));
    assert!(!same_prefix(v4([10, 0, 0, 1]), v4([10, 0, 0, 0]), 32));
    assert!(
        !same_prefix(v4([0, 0, 0, 0]), IpAddr::from([0; 16]), 0),
        "addresses of different families never match"
    );
}

/// Generates configurations from a small pool of addresses and ports, so that a service often
/// reuses a value that another service had in the previous configuration.
fn any_cluster_config() -> impl Strategy<Value = Document> {
    let modes = [domain::Mode::Nat, domain::Mode::NatTransparent, domain::Mode::Dsr, domain::Mode::Http];
    let servers = prop::collection::btree_set((1u8..5, 0u16..2), 0..4);
    let service = (prop::sample::select(modes.to_vec()), any::<[bool; 3]>(), servers);
    (0u8..8, prop::collection::vec(service, 1..4)).prop_map(|(taken, services)| {
        let address = |v6: bool, last: u8| {
            if v6 {
                IpAddr::from([0x2001, 0xdb8, 0, 0, 0, 0, 0, u16::from(last)])
            } else {
                [192, 0, 2, last].into()
            }
        };
        let both = |last| vec![address(false, last), address(true, last)];
        let mut group = Group { name: "web".to_owned(), vips: both(100), ..Group::default() };
        (group.inside_vips, group.snat) = (both(101), both(102));
        // A former backend address may become a VIP.
        group.vips.push(address(false, 10 + taken));
        let service = |(i, (mode, [v6, udp, ranged], servers)): (u16, (domain::Mode, [bool; 3], _))| {
            let http = mode == domain::Mode::Http;
            let (port, ranged) = (80 + i, ranged && !http);
            let backend = |(last, offset): (u8, u16)| Backend {
                name: format!("be{last}-{offset}"),
                address: address(v6, 10 + last),
                port: match mode {
                    _ if ranged => 0,
                    domain::Mode::Dsr => port,
                    _ => 8080 + offset,
                },
                ..Backend::default()
            };
            let servers: std::collections::BTreeSet<(u8, u16)> = servers;
            let mut backends: Vec<Backend> = servers.into_iter().map(backend).collect();
            backends.dedup_by_key(|b| (b.address, b.port));
            Service {
                name: format!("s{i}"),
                group: "web".to_owned(),
                vip: address(v6, 100),
                port,
                last_port: ranged.then_some(port + 1000),
                protocol: if udp && !http { domain::Protocol::Udp } else { domain::Protocol::Tcp },
                mode,
                health: HealthCheck { kind: CheckType::None, ..HealthCheck::default() },
                backends,
                http: http.then(Http::default),
                ..Service::default()
            }
        };
        Document { groups: vec![group], services: (0..).zip(services).map(service).collect() }
    })
}

proptest! {
    /// Regression test: the data path rejected a valid configuration. The cause was a service's
    /// base Maglev table, which still held backends that had become invalid for the service.
    #[test]
    fn every_accepted_configuration_compiles_to_tables(documents in prop::collection::vec(any_cluster_config(), 2..8)) {
        let mut world = ClusterStateFixture(State::default());
        for (id, name) in [(1, "lb1"), (2, "lb2")] {
            let address = std::net::SocketAddr::from(([198, 51, 100, id], 7800));
            let id = NodeId(id.into());
            let node = NodeIdentity { id, name: name.to_owned(), role: Role::Balancer, address };
            world.apply_change(Change::MemberPut { member: Member { raft_id: id.0, node, voter: true, format: 0 } });
            world.apply_change(Change::Proxy { node: id, serves: true, reason: String::new() });
        }
        let mut tables = None;
        for document in documents {
            let change = Change::Apply { document, if_revision: None, confirm_within_ms: None };
            let index = world.0.index + 1;
            if world.0.apply(index, &Command::from_leader(0, change)).is_ok() {
                let compiled = ForwardingTables::compile(build_forwarding_plan(&world.0).forwarding_plan, tables.as_ref());
                prop_assert!(compiled.is_ok(), "{:?}", compiled.err());
                tables = compiled.ok();
            }
        }
    }

    /// The same Raft log gives the same forwarding plan, even after a snapshot is restored.
    #[test]
    fn same_state_gives_the_same_plan(steps in proptest::collection::vec((0u8..4, 0usize..3, 0u32..5), 0..40)) {
        let run = || {
            let mut world = ClusterStateFixture::with_all_backends_up();
            let ids = world.backend_ids();
            for (what, which, weight) in &steps {
                let name = format!("be{}", which + 1);
                match what {
                    0 => world.set_health(&[(ids[*which], if *weight > 2 { Health::Up } else { Health::Down })]),
                    1 => world.set_admin_state(&name, AdminState::ALL[*weight as usize % 3]),
                    2 => world.apply_change(Change::BackendWeight { service: "web".to_owned(), backend: name, weight: *weight }),
                    _ => {
                        let (service, t) = (world.0.services[0].id, world.0.services[0].transition);
                        if let Some(t) = t {
                            world.apply_change(Change::Settle { service, changed_index: t.changed_index });
                        }
                    }
                }
            }
            world.0
        };
        let state = run();
        let restored = State::decode(&state.encode()).unwrap();
        prop_assert_eq!(build_forwarding_plan(&state), build_forwarding_plan(&run()));
        prop_assert_eq!(build_forwarding_plan(&state), build_forwarding_plan(&restored));
        // A draining or disabled backend never gets new connections.
        for (b, p) in state.services[0].backends.iter().zip(&build_forwarding_plan(&state).forwarding_plan.services[0].backends) {
            prop_assert!(b.admin == AdminState::Enabled || p.weight == 0);
            prop_assert!(p.weight == 0 || p.alive);
        }
    }
}

#[test]
fn persistence_uses_the_prefix_length_of_the_vips_family() {
    let mut world = ClusterStateFixture::new(CheckType::None);
    assert_eq!(world.service_plan().persistence, None);
    let mut document = test_document(CheckType::None, domain::Mode::Nat, 3);
    let service = &mut document.services[0];
    (service.persistence_ms, service.persistence_prefix) = (Some(60_000), Some(24));
    service.backends[2].backup = true;
    world.apply_document(document);
    let plan = world.service_plan();
    let persistence = plan.persistence.unwrap();
    assert_eq!((persistence.timeout.as_secs(), persistence.prefix_len.get()), (60, 24));
    assert_eq!(
        (plan.backends[2].alive, plan.backends[2].dead_policy),
        (false, Some(DeadBackendPolicy::Keep))
    );
}

#[test]
fn active_backup_tracks_connections_and_keeps_only_the_active_backend_alive() {
    let mut world = ClusterStateFixture(State::default());
    let mut document = test_document(CheckType::None, domain::Mode::Dsr, 2);
    document.services[0].scheduler = domain::Scheduler::ActiveBackup;
    world.apply_document(document);
    let plan = world.service_plan();
    let backends: Vec<_> = plan.backends.iter().map(|b| (b.weight > 0, b.alive)).collect();
    assert_eq!((plan.track_tcp, backends), (true, vec![(true, true), (false, false)]));
}

#[test]
fn vips_of_one_service_share_their_persistence_and_rate_limit() {
    let mut world = ClusterStateFixture(State::default());
    let mut document = test_document(CheckType::None, domain::Mode::Nat, 3);
    let second_vip = IpAddr::from([192, 0, 2, 177]);
    document.groups[0].vips.push(second_vip);
    let service = &mut document.services[0];
    service.vips = vec![service.vip, second_vip];
    service.persistence_ms = Some(60_000);
    world.apply_document(document);
    let [first, second] = &build_forwarding_plan(&world.0).forwarding_plan.services[..] else {
        panic!("two VIPs")
    };
    assert_eq!(second.shared_rate_limit, Some(first.id));
    let backend_ids = first.backends.iter().zip(&second.backends).map(|(a, b)| (a.id, b.id)).collect();
    assert_eq!(
        *first.persistence.as_ref().unwrap().peers,
        [PersistencePeer { service: second.id, backend_ids }]
    );
}

/// Returns the lists `country` and `office` with one network each.
fn address_lists(country: &str) -> komainu_state::AddressLists {
    let list = |(name, network): (&str, &str)| komainu_state::AddressList {
        name: name.to_owned(),
        networks: [network.parse().unwrap()].into_iter().collect(),
        ..Default::default()
    };
    [("country", country), ("office", "198.51.100.0/24")].into_iter().map(list).collect()
}

#[test]
fn address_list_is_shared_by_services_and_plans_until_it_changes() {
    let mut world = ClusterStateFixture(State::default());
    world.0.address_lists = address_lists("203.0.113.0/24");
    let mut document = test_document(CheckType::Http, domain::Mode::Nat, 1);
    document.services[0].allow = vec!["@country".parse().unwrap()];
    document.services.push(Service {
        name: "other".to_owned(),
        port: 81,
        deny: vec!["203.0.113.7".parse().unwrap()],
        ..document.services[0].clone()
    });
    world.apply_document(document);
    let mut cache = NetworkTreeCache::default();
    let mut allowed_trees = |state: &State| -> Vec<Arc<NetworkTree>> {
        let services = build_next_forwarding_plan(state, &mut cache).forwarding_plan.services;
        services.iter().map(|service| service.client_lists[0].networks.clone()).collect()
    };
    let first = allowed_trees(&world.0);
    assert!(Arc::ptr_eq(&first[0], &first[1]));
    world.set_health(&[(world.backend_ids()[0], Health::Up)]);
    assert!(Arc::ptr_eq(&first[0], &allowed_trees(&world.0)[0]));
    world.0.address_lists = address_lists("203.0.113.0/25");
    assert_eq!(allowed_trees(&world.0)[1].longest_match([203, 0, 113, 1].into()), Some(25));
    assert_eq!(Arc::strong_count(&first[0]), first.len(), "the cache must not keep the former list");
}

#[test]
fn no_limit_from_takes_networks_and_lists() {
    let mut world = ClusterStateFixture(State::default());
    world.0.address_lists = address_lists("203.0.113.0/24");
    let mut document = test_document(CheckType::Http, domain::Mode::Nat, 1);
    document.services[0].client_rate = Some(5);
    document.services[0].no_limit_from = vec!["@office".parse().unwrap(), "192.0.2.7".parse().unwrap()];
    world.apply_document(document);
    let trees = world.service_plan().unlimited_clients;
    let is_exempt = |client: [u8; 4]| trees.iter().any(|tree| tree.longest_match(client.into()).is_some());
    assert_eq!([[198, 51, 100, 1], [192, 0, 2, 7], [203, 0, 113, 1]].map(is_exempt), [true, true, false]);
}
