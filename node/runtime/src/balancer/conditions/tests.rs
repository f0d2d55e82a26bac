//! Tests of a balancer's conditions.

use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard};

use komainu_config::NodeConfig;
use komainu_packet::announce::ConflictRecord;
use komainu_packet::lane::{
    Counters, DataPathError, DuplicateKernelForwarding, FlowFilter, FlowInfo, FlowKey, FlowTrace, LinkInfo,
    PacketDataPath, PrecedingPrograms,
};
use komainu_packet::lease::Lease;
use komainu_packet::netlink::{
    AttachedXdpMode, Link, NetworkSnapshot, Prefix, Route, RouteTarget, Routes, Rule, RuleAction,
};
use komainu_packet::plan::ForwardingPlan;
use komainu_packet::reply_routes::ReplyRoutes;
use komainu_packet::vip_routes::SharedVipRouteDeadline;
use komainu_proto::diagnostics::testing::assert_raised_and_cleared;
use komainu_proto::domain::NodeId;
use komainu_system::lock;
use nix::sched::{CloneFlags, unshare};

use super::*;
use crate::forwarding::installer::DataPathAdapter;
use crate::testing::{group_toml, owner_view, poll_warnings, site_toml, start_single_node};

/// The reports of the fake data path. The default is a healthy `tc` data path on 192.0.2.1/24.
#[derive(Default)]
struct DataPathFacts {
    lacks_proxy_redirect: bool,
    has_lost_link: bool,
    has_lost_default_route: bool,
    inside_addresses: Vec<IpAddr>,
    forwarding_error: Option<String>,
    local_traffic_error: Option<String>,
    local_delivery_failure: Option<String>,
    double_forwarding: Option<DuplicateKernelForwarding>,
    preceding_programs: Vec<PrecedingPrograms>,
    address_conflicts: Vec<ConflictRecord>,
    reply_routes: Arc<ReplyRoutes>,
    network_snapshot: Arc<NetworkSnapshot>,
}

#[derive(Default)]
struct FakeDataPath(Mutex<DataPathFacts>);

impl PacketDataPath for FakeDataPath {
    fn kind(&self) -> DataPathKind {
        DataPathKind::Tc
    }
    fn lacks_proxy_redirect(&self) -> bool {
        lock(&self.0).lacks_proxy_redirect
    }
    fn attach_mode(&self) -> String {
        String::new()
    }
    fn install_plan(&self, _: ForwardingPlan) -> Result<(), DataPathError> {
        Ok(())
    }
    fn installed_plan_revision(&self) -> u64 {
        0
    }
    fn set_lease(&self, _: u32, _: Lease) {}
    fn announce_vips(&self, _: u32) {}
    fn counters(&self) -> Counters {
        Counters::default()
    }
    fn flows(&self, _: &FlowFilter, _: usize) -> Vec<FlowInfo> {
        Vec::new()
    }
    fn trace_backend_selection(&self, _: &FlowKey) -> Option<FlowTrace> {
        None
    }
    fn links(&self) -> Vec<LinkInfo> {
        let facts = lock(&self.0);
        let addresses = [IpAddr::from([192, 0, 2, 1])].into_iter().chain(facts.inside_addresses.clone());
        let link = |(index, address)| LinkInfo {
            name: format!("eth{index}"),
            up: !facts.has_lost_link,
            mac: None,
            addresses: vec![(address, 24)],
        };
        addresses.enumerate().map(link).collect()
    }
    fn check_forwarding_health(&self) -> Result<(), String> {
        lock(&self.0).forwarding_error.clone().map_or(Ok(()), Err)
    }
    fn address_conflicts(&self) -> Vec<ConflictRecord> {
        lock(&self.0).address_conflicts.clone()
    }
    fn default_route(&self, _: bool) -> DefaultRouteState {
        if lock(&self.0).has_lost_default_route {
            DefaultRouteState::Lost
        } else {
            DefaultRouteState::Present
        }
    }
    fn reply_routes(&self) -> Arc<ReplyRoutes> {
        lock(&self.0).reply_routes.clone()
    }
    fn network_snapshot(&self) -> Arc<NetworkSnapshot> {
        lock(&self.0).network_snapshot.clone()
    }
    fn local_traffic_error(&self) -> Option<String> {
        lock(&self.0).local_traffic_error.clone()
    }
    fn local_delivery_failure(&self) -> Option<String> {
        lock(&self.0).local_delivery_failure.clone()
    }
    fn double_forwarding(&self) -> Option<DuplicateKernelForwarding> {
        lock(&self.0).double_forwarding.clone()
    }
    fn preceding_programs(&self) -> Vec<PrecedingPrograms> {
        lock(&self.0).preceding_programs.clone()
    }
    fn stop(&self) {}
}

/// A balancer without background tasks, on a fake data path.
struct BalancerFixture {
    balancer: Arc<Balancer>,
    data_path: Arc<FakeDataPath>,
    _dir: tempfile::TempDir,
}

impl BalancerFixture {
    fn start() -> BalancerFixture {
        let dir = tempfile::tempdir().unwrap();
        let node_file = format!(
            "id = 1\nname = \"lb1\"\nrole = \"balancer\"\ndata_dir = {0:?}\nrun_dir = {0:?}\n\
             [service]\ninterface = \"eth0\"\n",
            dir.path()
        );
        let config: NodeConfig = node_file.parse().unwrap();
        let (cluster, data_path) = (start_single_node(dir.path()), Arc::new(FakeDataPath::default()));
        let adapter = Arc::new(DataPathAdapter::new(data_path.clone()));
        let balancer = Balancer::start(&config, &cluster, adapter, None, Default::default()).unwrap();
        BalancerFixture { balancer, data_path, _dir: dir }
    }

    fn facts(&self) -> MutexGuard<'_, DataPathFacts> {
        lock(&self.data_path.0)
    }

    /// Returns the conditions of the balancer while it owns every group of the configuration.
    fn conditions(&self, toml: &str) -> Vec<Warning> {
        self.balancer.conditions(&owner_view(toml))
    }

    /// Returns the conditions during a fault of the data path, which is healthy again afterwards.
    fn conditions_during(&self, toml: &str, fault: impl FnOnce(&mut DataPathFacts)) -> Vec<Warning> {
        fault(&mut self.facts());
        let warnings = self.conditions(toml);
        *self.facts() = DataPathFacts::default();
        warnings
    }

    async fn stop(self) {
        self.balancer.stop();
        self.balancer.cluster.shutdown().await;
    }
}

#[tokio::test]
async fn data_path_faults_are_reported_until_they_are_repaired() {
    let fixture = BalancerFixture::start();
    let toml = group_toml("192.0.2.100", "local = true");
    let (healthy, reason) = (|| fixture.conditions(&toml), || "a fault".to_owned());
    assert_eq!(healthy(), []);

    let faulty = fixture.conditions_during(&toml, |facts| facts.has_lost_link = true);
    assert_raised_and_cleared("vip_link_down", faulty, healthy());
    let faulty = fixture.conditions_during(&toml, |facts| facts.forwarding_error = Some(reason()));
    assert_raised_and_cleared("owner_not_forwarding", faulty, healthy());
    let faulty = fixture.conditions_during(&toml, |facts| facts.has_lost_default_route = true);
    assert_raised_and_cleared("owner_gateway_lost", faulty, healthy());
    let faulty = fixture.conditions_during(&toml, |facts| facts.local_traffic_error = Some(reason()));
    assert_raised_and_cleared("host_port_unavailable", faulty, healthy());
    let faulty = fixture.conditions_during(&toml, |facts| facts.local_delivery_failure = Some(reason()));
    assert_raised_and_cleared("local_delivery_unavailable", &faulty, healthy());
    assert_raised_and_cleared("local_delivery_failed_on_owner", &faulty, healthy());

    let found = DuplicateKernelForwarding { sysctl: "net.ipv4.ip_forward".to_owned(), reason: reason() };
    let faulty = fixture.conditions_during(&toml, |facts| facts.double_forwarding = Some(found));
    assert_raised_and_cleared("packets_forwarded_twice", faulty, healthy());
    let found = PrecedingPrograms { interface: "eth0".to_owned(), programs: "filter".to_owned() };
    let faulty = fixture.conditions_during(&toml, |facts| facts.preceding_programs.push(found));
    assert_raised_and_cleared("other_program_runs_first", faulty, healthy());
    let claim =
        ConflictRecord { address: [192, 0, 2, 100].into(), mac: [2; 6], last_seen_at: BootTime::now() };
    let faulty = fixture.conditions_during(&toml, |facts| facts.address_conflicts.push(claim));
    assert_raised_and_cleared("address_conflict", faulty, healthy());
    fixture.stop().await;
}

#[tokio::test]
async fn configuration_that_does_not_suit_the_data_path_is_reported_until_it_is_changed() {
    let fixture = BalancerFixture::start();
    let nat = site_toml("nat", "192.0.2.11");
    let mut view = owner_view(&nat);
    let mut with_backends = |count: u32| {
        let service = Arc::make_mut(&mut Arc::make_mut(&mut view.state).services[0]);
        service.backends.resize(count as usize, service.backends[0].clone());
        fixture.balancer.conditions(&view)
    };
    assert_raised_and_cleared(
        "too_many_backends",
        with_backends(abi::BACKENDS + 1),
        with_backends(abi::BACKENDS),
    );

    fixture.facts().lacks_proxy_redirect = true;
    let proxied = site_toml("http", "192.0.2.11");
    assert_raised_and_cleared("proxy_on_xdp", fixture.conditions(&proxied), fixture.conditions(&nat));
    fixture.stop().await;
}

#[tokio::test]
async fn addresses_outside_the_subnets_are_reported_until_they_are_corrected() {
    let fixture = BalancerFixture::start();
    let vip = |address| fixture.conditions(&group_toml(address, ""));
    assert_raised_and_cleared("address_not_unicast", vip("192.0.2.255"), vip("192.0.2.100"));
    assert_raised_and_cleared("vip_outside_network", vip("203.0.113.9"), vip("192.0.2.100"));
    let snat = |address| fixture.conditions(&group_toml("192.0.2.100", &format!("snat = [\"{address}\"]")));
    assert_raised_and_cleared("snat_outside_network", snat("203.0.113.9"), snat("192.0.2.101"));
    let backend = |address| fixture.conditions(&site_toml("dsr", address));
    assert_raised_and_cleared("dsr_backend_not_adjacent", backend("203.0.113.9"), backend("192.0.2.11"));

    let floating = group_toml("203.0.113.9", "local = true");
    let faulty = fixture.conditions_during(&floating, |facts| facts.has_lost_default_route = true);
    assert_raised_and_cleared("floating_ip_without_route", faulty, fixture.conditions(&floating));

    fixture.facts().inside_addresses = vec![[10, 20, 0, 1].into(), [10, 30, 0, 1].into()];
    let inside =
        |address| fixture.conditions(&group_toml("192.0.2.100", &format!("inside_vips = [\"{address}\"]")));
    assert_raised_and_cleared("inside_vip_outside_network", inside("10.40.0.100"), inside("10.30.0.100"));
    fixture.stop().await;
}

/// Returns a host whose only interface is `eth1`, with this address in a /24.
fn host_with_address(address: IpAddr) -> NetworkSnapshot {
    let link = Link {
        index: 1,
        name: "eth1".to_owned(),
        mac: None,
        is_ethernet: true,
        admin_up: true,
        carrier: true,
        mtu: 1500,
        gro_max_len: 0,
        xdp_state: AttachedXdpMode::None,
        is_in_vrf: false,
    };
    NetworkSnapshot {
        links: Arc::new(vec![link]),
        addresses: Arc::new(vec![(1, address, 24)]),
        ..NetworkSnapshot::default()
    }
}

#[test]
fn network_that_only_the_main_table_routes_is_reported_until_the_rule_table_has_it() {
    let route = |network: [u8; 4], prefix_len, router| Route {
        network: network.into(),
        prefix_len,
        metric: 0,
        via: RouteTarget::Gateway { ifindex: 1, address: [192, 0, 2, router].into() },
    };
    let default = route([0; 4], 0, 254);
    let branch = route([10, 8, 0, 0], 16, 253);
    let faulty = missing_route_warnings(&[branch], &[default]);
    assert_raised_and_cleared(
        "reply_route_missing",
        faulty,
        missing_route_warnings(&[branch], &[default, branch]),
    );
    let through_default_gateway = route([10, 8, 0, 0], 16, 254);
    assert_eq!(missing_route_warnings(&[through_default_gateway], &[default]), []);
    assert_eq!(missing_route_warnings(&[branch], &[default, through_default_gateway]), []);
    assert_eq!(missing_route_warnings(&[branch], &[]), []);
}

/// Returns the warnings of a host whose source rule for the VIP selects `table`.
fn missing_route_warnings(main: &[Route], table: &[Route]) -> Vec<Warning> {
    let own = IpAddr::from([192, 0, 2, 1]);
    let mut host = host_with_address(own);
    host.routes = Arc::new(Routes::new(main.to_vec()));
    let routing = Arc::make_mut(&mut host.policy_routing);
    routing.tables.insert(100, Routes::new(table.to_vec()));
    routing.rules.push(Rule {
        priority: 100,
        is_ipv4: true,
        source: Some(Prefix::new(own, 24)),
        destination: None,
        needs_interface: false,
        needs_mark: false,
        per_packet_selector: None,
        is_inverted: false,
        action: RuleAction::Lookup { table: 100, suppressed_prefix_len: None },
    });
    let state = owner_view(&site_toml("nat", "192.0.2.11")).state;
    let groups = planner::build_forwarding_plan(&state).forwarding_plan.groups;
    let routes = ReplyRoutes::new(&groups, &host, &[Some(1)]);
    Vec::from_iter(missing_route_warning(&state, &state.groups[0], &routes, &host))
}

#[tokio::test]
async fn vip_on_a_second_network_is_reported_until_its_interface_and_gateway_are_correct() {
    let fixture = BalancerFixture::start();
    let own = IpAddr::from([10, 20, 0, 1]);
    fixture.facts().network_snapshot = Arc::new(host_with_address(own));
    let toml = group_toml("10.20.0.100", "");
    let unlisted = fixture.conditions(&toml);
    fixture.facts().inside_addresses.push(own);
    assert_raised_and_cleared("vip_on_unlisted_interface", unlisted, fixture.conditions(&toml));

    let gateway = |address| {
        let view = owner_view(&group_toml("10.20.0.100", &format!("gateways = [\"{address}\"]")));
        let groups = planner::build_forwarding_plan(&view.state).forwarding_plan.groups;
        let routes = ReplyRoutes::new(&groups, &host_with_address(own), &[Some(1)]);
        fixture.facts().reply_routes = Arc::new(routes);
        fixture.balancer.conditions(&view)
    };
    assert_raised_and_cleared("reply_route_ignored", gateway("10.30.0.254"), gateway("10.20.0.254"));
    fixture.stop().await;
}

#[test]
fn standby_is_reported_until_it_has_all_connections() {
    let view = owner_view(&group_toml("192.0.2.100", ""));
    let warnings = |caught_up| {
        let peer = PeerStatus {
            node: NodeId(2),
            is_reachable: true,
            caught_up,
            unapplied_change_count: None,
            full_sync_count: 1,
            retransmit_count: 0,
        };
        unsynced_standby_warnings(&view, vec![peer])
    };
    assert_raised_and_cleared("standby_not_synchronised", warnings(false), warnings(true));
}

fn run_ip(arguments: &str) {
    let status = std::process::Command::new("ip").args(arguments.split(' ')).status().unwrap();
    assert!(status.success(), "ip {arguments}: {status}");
}

/// Runs `test` with a balancer in a new network namespace, which requires root.
fn in_network_namespace(test: impl AsyncFnOnce(&BalancerFixture) + Send + 'static) {
    let run = move || {
        unshare(CloneFlags::CLONE_NEWNET).expect("this test needs root");
        run_ip("link set lo up");
        tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
            let fixture = BalancerFixture::start();
            test(&fixture).await;
            fixture.stop().await;
        });
    };
    std::thread::spawn(run).join().unwrap();
}

#[test]
fn host_settings_that_break_a_service_are_reported_until_they_are_changed() {
    in_network_namespace(async |fixture| {
        let toml = site_toml("dsr", "192.0.2.11");
        run_ip("link add eth0 type veth peer name peer0");
        let after = |command| {
            run_ip(command);
            fixture.conditions(&toml)
        };
        let faulty = after("address add 192.0.2.100/32 dev eth0");
        assert_raised_and_cleared("address_on_interface", faulty, after("address flush dev eth0"));
        let faulty = after("address add 192.0.2.11/32 dev eth0");
        assert_raised_and_cleared("local_backend_unreachable", faulty, after("address flush dev eth0"));

        let with_rp_filter = |value| {
            for scope in ["all", "eth0"] {
                std::fs::write(format!("/proc/sys/net/ipv4/conf/{scope}/rp_filter"), value).unwrap();
            }
            fixture.conditions(&toml)
        };
        assert_raised_and_cleared("strict_rp_filter", with_rp_filter("1"), with_rp_filter("2"));
    });
}

#[test]
fn route_that_the_kernel_rejects_is_reported_until_it_is_installed() {
    in_network_namespace(async |fixture| {
        let view = owner_view(&group_toml("192.0.2.100", "announce = \"route\""));
        // The kernel rejects the route until a device has the index 77.
        let routes = VipRoutes::start(Arc::new(SharedVipRouteDeadline::new(100).unwrap()), Ok(77)).unwrap();
        routes.set_groups(crate::forwarding::announced_routes::route_announced_groups(&view.state));
        routes.set_lease(view.state.groups[0].id.0, BootTime(BootTime::now().0 + 120_000_000_000));
        fixture.balancer.data_path.set_vip_routes(routes);
        let faulty = poll_warnings(true, || fixture.balancer.conditions(&view)).await;
        run_ip("link add vips0 index 77 type veth peer name peer0");
        let repaired = poll_warnings(false, || fixture.balancer.conditions(&view)).await;
        assert_raised_and_cleared("route_not_installed", faulty, repaired);
    });
}
