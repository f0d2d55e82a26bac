//! Starts the measured systems, and reads the state of their connection tables.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use komainu_lab::cluster::document::{Group, Service};
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, Cluster, ClusterConfigBuilder, wait_for};
use komainu_lab::topology::{SERVICE_SEGMENT, StandardTopology};
use komainu_lab::{Host, Lab, Topology};
use komainu_packet::lane::{DataPathKind, SharedPacketDataPath};
use komainu_packet::plan::Mode;
use komainu_tests::GROUP_NAME;

use super::Overload;
use super::conntrackd::{ConntrackdPair, received_connection_count};
use crate::bench::baselines;
use crate::bench::generator::{
    self, GeneratorSettings, SERVICE_PORT, SNAT_ADDRESS, TrafficGenerator, VIP, all_backends,
};
use crate::bench::wire::{self, Forwarder, NatFeature, PERSISTENCE_TIMEOUT};

const OWNER: &str = "lb1";
const STANDBY: &str = "lb2";
const WITNESS: &str = "wit";
const METRICS_ADDRESS: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 9177);
const GENERATOR_SETTINGS: GeneratorSettings = GeneratorSettings {
    is_udp: false,
    flow_count: 1,
    is_proxy: false,
    replies_pass_balancer: true,
    translates_destination: true,
    uses_two_cpus: false,
    crosses_cpus: false,
};

/// How a forwarder runs.
#[derive(Clone, Copy, Debug)]
pub(super) enum Deployment<'a> {
    /// The kernel forwards without Komainu.
    Kernel,
    /// The same, and conntrackd copies the connections to a standby.
    KernelWithStandby,
    /// A data path runs in this process, without a daemon or a standby.
    DataPathOnly,
    /// Two balancers and a witness run this binary.
    Cluster(Option<&'a Path>),
}

/// A running system.
pub(super) enum Balancer {
    Nftables(Option<ConntrackdPair>, Lab),
    DataPath(SharedPacketDataPath, Lab),
    Cluster(Cluster),
}

/// The state of a system's connection table.
pub(super) struct TableState {
    pub(super) flows: f64,
    standby: Option<StandbyState>,
}

struct StandbyState {
    adopted_flows: f64,
    full_synchronisations: f64,
}

impl TableState {
    /// Fails unless the standby has received the `connections` that were opened since `before`.
    pub(super) fn ensure_standby_kept_up(&self, before: &TableState, connections: f64) -> Result<()> {
        let (Some(now), Some(before)) = (&self.standby, &before.standby) else { return Ok(()) };
        let adopted = now.adopted_flows - before.adopted_flows;
        let repeated = now.full_synchronisations - before.full_synchronisations;
        ensure!(
            repeated == 0.0 && adopted >= 0.9 * connections,
            Overload(format!(
                "the standby fell behind: it adopted {adopted} updates for {connections} connections, with \
                 {repeated} full synchronisations"
            ))
        );
        Ok(())
    }
}

impl Balancer {
    /// Starts a system, and the generator at the other end of its cable. Idle and closed connections expire
    /// after `timeout`.
    pub(super) fn start(
        forwarder: Forwarder,
        deployment: Deployment<'_>,
        timeout: Duration,
    ) -> Result<(Balancer, TrafficGenerator)> {
        let (kind, feature) = match forwarder {
            Forwarder::Komainu(kind, _) => (kind, None),
            Forwarder::NatWith(kind, feature) => (kind, Some(feature)),
            _ => (DataPathKind::Tc, None),
        };
        let has_daemons = matches!(deployment, Deployment::Cluster(_) | Deployment::KernelWithStandby);
        let lab = Lab::build(&topology(has_daemons))?;
        let (host, backends) = (lab.host(OWNER), all_backends());
        let mut generator = TrafficGenerator::attach(lab.host("ends"), host, &backends, GENERATOR_SETTINGS)?;
        let balancer = match deployment {
            Deployment::Kernel | Deployment::KernelWithStandby => {
                generator.attach_xdp("pass", host)?;
                baselines::configure_dnat(host, (VIP, SERVICE_PORT).into(), &backends)?;
                let seconds = timeout.as_secs().to_string();
                host.set_sysctl("netfilter/nf_conntrack_tcp_timeout_time_wait", &seconds)?;
                let standby =
                    has_daemons.then(|| ConntrackdPair::start(&lab, [OWNER, STANDBY])).transpose()?;
                Balancer::Nftables(standby, lab)
            }
            Deployment::DataPathOnly => {
                let mut plan = wire::forwarding_plan(Mode::Nat, feature, &backends);
                plan.services[0].tcp_idle_timeout = timeout;
                Balancer::DataPath(wire::start_data_path(&mut generator, host, kind, plan, |_| Ok(()))?, lab)
            }
            Deployment::Cluster(None) => bail!("there is no komainu binary: build it or set KOMAINU_BIN"),
            Deployment::Cluster(Some(binary)) => {
                if kind != DataPathKind::Xdp {
                    generator.attach_xdp("pass", host)?;
                }
                Balancer::Cluster(start_cluster(lab, binary, kind, &cluster_config(feature, timeout))?)
            }
        };
        Ok((balancer, generator))
    }

    /// Returns the host that forwards.
    pub(super) fn host(&self) -> &Host {
        match self {
            Balancer::Nftables(_, lab) | Balancer::DataPath(_, lab) => lab.host(OWNER),
            Balancer::Cluster(cluster) => cluster.lab.host(OWNER),
        }
    }

    /// Returns the processes of the owner and of the standby.
    pub(super) fn daemon_pids(&self) -> [Vec<i32>; 2] {
        match self {
            Balancer::Cluster(cluster) => [OWNER, STANDBY].map(|node| vec![cluster.node_process(node).pid()]),
            Balancer::Nftables(Some(conntrackd), _) => conntrackd.pids(),
            Balancer::Nftables(None, _) | Balancer::DataPath(..) => Default::default(),
        }
    }

    /// Returns the processes of all nodes.
    pub(super) fn all_pids(&self) -> Vec<i32> {
        let mut pids = self.daemon_pids().concat();
        if let Balancer::Cluster(cluster) = self {
            pids.push(cluster.node_process(WITNESS).pid());
        }
        pids
    }

    pub(super) fn table_state(&self) -> Result<TableState> {
        let (flows, standby) = match self {
            Balancer::Nftables(conntrackd, lab) => {
                let received =
                    conntrackd.as_ref().map(|_| received_connection_count(lab, STANDBY)).transpose()?;
                let standby =
                    received.map(|adopted_flows| StandbyState { adopted_flows, full_synchronisations: 0.0 });
                let read = || fs::read_to_string("/proc/sys/net/netfilter/nf_conntrack_count");
                (self.host().run_in_namespace(read)?.trim().parse()?, standby)
            }
            Balancer::DataPath(data_path, _) => (data_path.counters().flows as f64, None),
            Balancer::Cluster(cluster) => {
                let (owner, standby) = (read_metrics(cluster, OWNER)?, read_metrics(cluster, STANDBY)?);
                let standby = StandbyState {
                    adopted_flows: metric(&standby, "komainu_flow_sync_flows_total{what=\"adopted\"}")?,
                    full_synchronisations: metric(&owner, "komainu_flow_sync_full_total")?,
                };
                (metric(&owner, "komainu_flows")?, Some(standby))
            }
        };
        Ok(TableState { flows, standby })
    }
}

impl Drop for Balancer {
    fn drop(&mut self) {
        if let Balancer::DataPath(data_path, _) = self {
            data_path.stop();
        }
    }
}

/// Returns the generator's network. With daemons, it also has the standby and the witness.
fn topology(has_daemons: bool) -> Topology {
    let mut topology = generator::topology();
    let owner = topology.host_mut("lb");
    OWNER.clone_into(&mut owner.name);
    if has_daemons {
        let mut nodes =
            StandardTopology { service_segment_backend_count: 0, ..Default::default() }.topology();
        // The lab expects every balancer on the service network, but the owner forwards on the cable.
        for mut link in nodes.host_mut(OWNER).links.drain(..) {
            if link.segment == SERVICE_SEGMENT {
                (link.interface, link.addresses) = ("eth1".to_owned(), Vec::new());
            }
            owner.links.push(link);
        }
        // Give both balancers a default route, so that neither is preferred for having one.
        nodes.host_mut(STANDBY).routes.clone_from(&owner.routes);
        topology.segments = nodes.segments;
        topology
            .hosts
            .extend(nodes.hosts.into_iter().filter(|host| [STANDBY, WITNESS].contains(&&*host.name)));
    }
    topology
}

/// Starts the daemons, and waits until the owner forwards and the standby is synchronised.
fn start_cluster(
    lab: Lab,
    binary: &Path,
    kind: DataPathKind,
    config: &ClusterConfigBuilder,
) -> Result<Cluster> {
    let mut cluster = Cluster::new(lab, std::path::absolute(binary)?)?;
    for node in [OWNER, STANDBY] {
        let lane = kind.as_str();
        // The generator answers no pings, and a daemon whose gateway is silent polls its links.
        let gateway = cluster.cluster_address(WITNESS).ip();
        let table = format!("[service]\ninterface = \"eth0\"\nlane = \"{lane}\"\ngateway = \"{gateway}\"\n");
        cluster.append_node_config(node, &table)?;
        cluster.append_node_config(node, &format!("[metrics]\nlisten = \"{METRICS_ADDRESS}\"\n"))?;
    }
    cluster.start_all()?;
    cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT)?;
    cluster.apply_config(OWNER, config)?;
    cluster.wait_for_all_backends_up(CLUSTER_STATE_WAIT_TIMEOUT)?;
    wait_for("a synchronised standby", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let caught_up =
            read_metrics(&cluster, OWNER).and_then(|all| metric(&all, "komainu_flow_sync_caught_up"));
        match caught_up {
            Ok(1.0) => Ok(()),
            other => Err(format!("komainu_flow_sync_caught_up on {OWNER} is {other:?}")),
        }
    })?;
    let lane = cluster.status(OWNER)?.node.lane;
    ensure!(lane == kind.as_str(), "the owner uses the data path {lane} instead of {}", kind.as_str());
    Ok(cluster)
}

fn cluster_config(feature: Option<NatFeature>, timeout: Duration) -> ClusterConfigBuilder {
    let group = Group {
        name: GROUP_NAME.to_owned(),
        vips: vec![VIP.into()],
        snat_addresses: vec![SNAT_ADDRESS],
        preferred_owner: Some(OWNER.to_owned()),
        ..Group::default()
    };
    let feature = match feature {
        None => String::new(),
        Some(NatFeature::Persistence) => format!("persistence_ms = {}", PERSISTENCE_TIMEOUT.as_millis()),
        Some(NatFeature::AllowList) => {
            let networks: Vec<String> =
                wire::allowed_networks().map(|(ip, len)| format!("{ip}/{len}")).collect();
            format!("allow = {networks:?}")
        }
        Some(NatFeature::AddressList) => unreachable!("only wire_connections measures an address list"),
    };
    let backends = all_backends().into_iter().enumerate();
    let service = Service {
        name: "web".to_owned(),
        group: GROUP_NAME.to_owned(),
        address: (VIP, SERVICE_PORT).into(),
        port_range_end: None,
        protocol: "tcp",
        mode: "nat",
        extra_toml: format!("tcp_idle_ms = {}\n{feature}", timeout.as_millis()),
        health_toml: "type = \"none\"".to_owned(),
        backends: backends.map(|(n, address)| (format!("be{n}"), (address, SERVICE_PORT).into())).collect(),
    };
    ClusterConfigBuilder::default().with_group(group).with_service(service)
}

fn read_metrics(cluster: &Cluster, node: &str) -> Result<String> {
    let get = || komainu_lab::traffic::http::get(METRICS_ADDRESS, "/metrics", CLUSTER_STATE_WAIT_TIMEOUT);
    Ok(String::from_utf8(cluster.lab.host(node).run_in_namespace(get)?.body)?)
}

/// Returns the value of a series. A name without labels selects the first series of that metric.
fn metric(page: &str, name: &str) -> Result<f64> {
    let mut samples = page.lines().filter_map(|line| line.rsplit_once(' '));
    let found = samples.find(|(series, _)| *series == name || series.split('{').next() == Some(name));
    Ok(found.with_context(|| format!("the metric {name} is missing"))?.1.parse()?)
}
