//! A cluster with three faulty servers behind a service in each mode.

use std::net::SocketAddr;

use komainu_lab::cluster::document::Service;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, ClusterConfigBuilder, Status};
use komainu_lab::topology::{INSIDE_SEGMENT, SERVICE_SEGMENT, StandardTopology, addr, dual_stack_link};
use komainu_lab::{Lab, standard};
use komainu_tests::faults::power;
use komainu_tests::{TestBed, TestCpuDemand, vip};

use super::client::{Action, Clients};
use super::server::{BACKEND_PORT, FaultyServer};
use crate::metrics::enable_metrics;

/// The hosts and segments of the backends that the tests break. The second serves `nat-transparent`.
pub const VICTIMS: [(&str, &str); 2] = [("be1", SERVICE_SEGMENT), ("bi1", INSIDE_SEGMENT)];
/// A host on the service network that is no backend.
pub const SPARE_HOST: &str = "spare";
const SPARE_HOST_NUMBER: u8 = 40;
pub const PAGES: Action = Action::Requests(&["/"]);

/// Returns a service with default settings and the three faulty servers.
pub fn service(lab: &Lab, name: &str, mode: &'static str, port: u16) -> Service {
    let protocol = if name.contains("udp") { "udp" } else { "tcp" };
    let family = usize::from(name.ends_with('6'));
    let mut service = standard::standard_service(lab, name, vip(family), port, protocol, mode, BACKEND_PORT);
    service.backends.truncate(3);
    Service { health_toml: String::new(), ..service }
}

pub struct Site {
    /// The servers on the [`VICTIMS`] come first.
    pub servers: Vec<FaultyServer>,
    pub services: Vec<Service>,
    pub bed: TestBed,
}

impl Site {
    pub fn start(demand: TestCpuDemand, services: impl FnOnce(&Lab) -> Vec<Service>) -> Site {
        let topology = StandardTopology {
            service_segment_backend_count: 3,
            inside_segment_backend_count: 3,
            ..Default::default()
        };
        let mut topology = topology.topology();
        let mut spare = topology.host_mut("client").clone();
        spare.name = SPARE_HOST.to_owned();
        spare.links = vec![dual_stack_link(
            SERVICE_SEGMENT,
            SPARE_HOST_NUMBER,
            addr::service_segment_addresses(SPARE_HOST_NUMBER),
        )];
        topology.hosts.push(spare);
        let mut bed = TestBed::new_stopped(demand, topology);
        enable_metrics(&bed, &["lb1", "lb2"]);
        let others = [
            ("be2", SERVICE_SEGMENT),
            ("be3", SERVICE_SEGMENT),
            ("bi2", INSIDE_SEGMENT),
            ("bi3", INSIDE_SEGMENT),
        ];
        let start = |(host, segment)| FaultyServer::start(bed.host(host), segment);
        let servers = VICTIMS.into_iter().chain(others).map(start).collect();
        let services = services(&bed.cluster.lab);
        bed.form_cluster(|lab| {
            let document = ClusterConfigBuilder::default().with_group(standard::web_group(lab));
            services.iter().cloned().fold(document, ClusterConfigBuilder::with_service)
        });
        let site = Site { servers, services, bed };
        for service in site.services.iter().filter(|service| ["http", "tcp"].contains(&service.mode)) {
            komainu_lab::cluster::wait_for("the proxy", CLUSTER_STATE_WAIT_TIMEOUT, || {
                let visits = site.clients(&service.name, 10, PAGES, 0.3);
                visits.iter().all(|visit| visit.result.is_ok()).then_some(()).ok_or(format!("{visits:?}"))
            })
            .unwrap();
        }
        site
    }

    pub fn address(&self, service: &str) -> SocketAddr {
        self.services.iter().find(|known| known.name == service).unwrap().address
    }

    pub fn start_clients(&self, service: &str, per_second: u32, action: Action) -> Clients {
        Clients::start(self.bed.client(), self.address(service), per_second, action)
    }

    /// Lets clients arrive for `seconds`.
    pub fn clients(
        &self,
        service: &str,
        per_second: u32,
        action: Action,
        seconds: f64,
    ) -> Vec<super::client::Visit> {
        let clients = self.start_clients(service, per_second, action);
        std::thread::sleep(std::time::Duration::from_secs_f64(seconds));
        clients.stop()
    }

    pub fn kill_victims(&mut self) {
        self.servers[..VICTIMS.len()].iter_mut().for_each(FaultyServer::kill);
    }

    pub fn restart_victims(&mut self) {
        self.servers[..VICTIMS.len()].iter_mut().for_each(FaultyServer::restart);
    }

    pub fn set_victims_powered(&self, is_powered: bool) {
        let lab = &self.bed.cluster.lab;
        let hosts = VICTIMS.map(|(host, _)| host);
        match is_powered {
            true => hosts.into_iter().for_each(|host| power::switch_on(lab, host).unwrap()),
            false => _ = power::switch_off(lab, &hosts).unwrap(),
        }
    }

    pub fn cli(&self, args: &[&str]) -> String {
        self.bed.cluster.cli_expect_success(&self.bed.wait_for_owner(), args).unwrap().stdout
    }

    /// Waits until the standby's status meets `condition`.
    pub fn wait_for_status(&self, what: &str, condition: impl Fn(&Status) -> bool) -> Status {
        let standby = self.bed.other_balancer(&self.bed.wait_for_owner());
        self.bed.cluster.wait_for_status(&standby, what, 3 * CLUSTER_STATE_WAIT_TIMEOUT, condition).unwrap()
    }
}
