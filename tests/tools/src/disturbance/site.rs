//! A lab with two balancers, their backends, a gateway and a client behind that gateway.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Result;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, wait_for};
use komainu_lab::topology::SERVICE_SEGMENT;
use komainu_lab::{Host, Lab, Process, StandardTopology};
use komainu_tests::chaos::ClusterType;
use komainu_tests::faults::{Fault, Injector, Nodes};
use komainu_tests::machine::kill_all_processes;

use super::client::Client;
use super::komainu::{DEFAULT_DATA_PATH, KomainuNodes, KomainuVariant};
use super::service::{BACKEND_PORT, Service};
use super::{keepalived, server};

pub(super) const BALANCERS: [&str; 2] = ["lb1", "lb2"];
pub(super) const WITNESS: &str = "wit";
pub(super) const GATEWAY: &str = "router";
/// The name of Komainu's log in a node's directory.
pub(super) const NODE_LOG: &str = "log";
const BACKENDS: [&str; 2] = ["be1", "be2"];
const CLIENT: &str = "far";
const READINESS_REQUEST_TIMEOUT: Duration = Duration::from_millis(500);

/// The product that a site runs.
#[derive(Clone, Debug)]
pub enum SiteKind {
    Komainu(KomainuVariant),
    Keepalived,
}

impl SiteKind {
    pub(super) fn name(&self) -> String {
        match self {
            SiteKind::Komainu(variant) if variant.data_path == DEFAULT_DATA_PATH => {
                variant.cluster_type.name().to_owned()
            }
            SiteKind::Komainu(variant) => format!("{}-{}", variant.cluster_type.name(), variant.data_path),
            SiteKind::Keepalived => "keepalived".to_owned(),
        }
    }

    pub(super) fn has_witness(&self) -> bool {
        matches!(self, SiteKind::Komainu(variant) if variant.cluster_type == ClusterType::PairWithWitness)
    }

    pub(super) fn is_keepalived(&self) -> bool {
        matches!(self, SiteKind::Keepalived)
    }
}

/// The software on the nodes of a site.
pub(super) trait Product {
    fn lab(&self) -> &Lab;

    /// Describes the settings that the product has chosen or accepted.
    fn describe_settings(&self) -> String;

    /// Waits until the nodes have recovered from a fault.
    fn wait_until_recovered(&self) -> Result<()>;

    /// Makes one balancer of the recovered nodes the owner of both groups, and returns its name.
    fn prepare_owner(&mut self) -> Result<&'static str>;

    /// Returns the nodes, on which the faults act.
    fn nodes(&mut self) -> &mut dyn Nodes;
}

/// A running site. Dropping it kills all of its processes.
pub(super) struct Site {
    /// The backends and the local programs, by host name.
    servers: BTreeMap<String, Process>,
    pub injector: Injector,
    pub product: Box<dyn Product>,
}

impl Site {
    pub fn start(kind: &SiteKind) -> Result<Site> {
        let topology = StandardTopology {
            service_segment_backend_count: BACKENDS.len() as u8,
            has_remote_client: true,
            has_witness: kind.has_witness(),
            ..StandardTopology::default()
        };
        let lab = Lab::build(&topology.topology())?;
        let injector: Injector = Injector::with_switch_filter(&lab)?;
        let mut servers = BTreeMap::new();
        for host in BACKENDS.into_iter().chain(BALANCERS) {
            servers.insert(host.to_owned(), start_server(&lab, host)?);
        }
        let product: Box<dyn Product> = match kind {
            SiteKind::Komainu(variant) => Box::new(KomainuNodes::start(lab, variant)?),
            SiteKind::Keepalived => Box::new(keepalived::start(lab)?),
        };
        Ok(Site { servers, injector, product })
    }

    pub fn lab(&self) -> &Lab {
        self.product.lab()
    }

    pub fn client(&self) -> &Host {
        self.lab().host(CLIENT)
    }

    /// Waits until one balancer owns both groups and serves all services. Returns the
    /// name of that balancer.
    pub fn prepare_round(&mut self) -> Result<&'static str> {
        let owner = self.product.prepare_owner()?;
        wait_for("all services to respond", CLUSTER_STATE_WAIT_TIMEOUT, || {
            self.client().run_in_namespace(check_services)
        })?;
        Ok(owner)
    }

    /// Boots a balancer after a power loss.
    pub fn restore_power(&mut self, node: &str) -> Result<()> {
        self.injector.end(self.product.nodes(), &Fault::power_loss(node))?;
        let server = start_server(self.lab(), node)?;
        self.servers.insert(node.to_owned(), server);
        Ok(())
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        kill_all_processes(self.lab());
    }
}

pub(super) fn other_balancer(balancer: &str) -> &'static str {
    if balancer == BALANCERS[0] { BALANCERS[1] } else { BALANCERS[0] }
}

/// Returns the name and the address of each backend.
pub(super) fn backends(lab: &Lab) -> Vec<(String, SocketAddr)> {
    let address = |name| SocketAddr::new(lab.host(name).ipv4_address(SERVICE_SEGMENT), BACKEND_PORT);
    BACKENDS.into_iter().map(|name| (name.to_owned(), address(name))).collect()
}

fn start_server(lab: &Lab, host: &str) -> Result<Process> {
    let port = if BALANCERS.contains(&host) { Service::Floating.address().port() } else { BACKEND_PORT };
    Ok(lab.host(host).start_process("server", server::command(port), &lab.dir().join("servers.log"))?)
}

fn check_services() -> Result<(), String> {
    for service in Service::ALL {
        let client = Client::connect(service.address(), READINESS_REQUEST_TIMEOUT);
        let result = client.and_then(|mut client| client.exchange());
        result.map_err(|error| format!("the service {} failed: {error}", service.name()))?;
    }
    Ok(())
}
