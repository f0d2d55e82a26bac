//! Runs real daemons behind the generator: the owner, its standby and a witness.
//!
//! Only the owner is on the generator's cable. The standby receives the flows and forwards nothing.

use std::fmt::Write as _;
use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use komainu_lab::cluster::document::{Group, Service};
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, Cluster, ClusterConfigBuilder, wait_for};
use komainu_lab::topology::{SERVICE_SEGMENT, StandardTopology};
use komainu_lab::{Host, Lab, Topology};
use komainu_packet::lane::DataPathKind;
use komainu_packet::plan::{Mode, Scheduler};
use komainu_tests::GROUP_NAME;

use super::generator::{self, GeneratorSettings, SERVICE_PORT, SNAT_ADDRESS, TrafficGenerator, VIP};
use super::wire::{self, Forwarder, PERSISTENCE_TIMEOUT, ServiceFeature};

pub(super) const OWNER: &str = "lb1";
pub(super) const STANDBY: &str = "lb2";
const WITNESS: &str = "wit";
const METRICS_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 9177);
/// The backends' gateway in mode `nat-transparent`.
const INSIDE_VIP: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 151));
const ADDRESS_LIST_NAME: &str = "clients";
/// On a slow machine, the generator stalls the daemons for longer than the default lease, and the group would
/// leave the generator's cable. The heartbeats keep their default interval, so their cost stays the same.
const TIMING: &str = "[timing]\nlease_ms = 3000\nelection_ms = [3500, 4000]\n";

/// The builds of `komainu` that take turns.
#[derive(Clone, Copy, Debug)]
pub struct Binaries<'a> {
    /// The build to measure.
    pub current: &'a Path,
    /// Another build to compare it with.
    pub baseline: Option<&'a Path>,
}

impl<'a> Binaries<'a> {
    /// Returns the current build and then the baseline, each with the name of its results.
    pub(super) fn named(self, forwarder: Forwarder) -> Vec<(String, &'a Path)> {
        let mut builds: Vec<(String, &Path)> = vec![(forwarder.name(), self.current)];
        builds.extend(self.baseline.map(|binary| (format!("{}_baseline", forwarder.name()), binary)));
        builds
    }
}

/// The service that a pair runs.
#[derive(Clone, Copy, Debug)]
pub(super) struct PairService<'a> {
    pub(super) forwarder: Forwarder,
    pub(super) backends: &'a [IpAddr],
    /// The timeout of idle and of closed connections, unless the defaults apply.
    pub(super) timeout: Option<Duration>,
}

/// A running cluster.
pub(super) struct Pair(Cluster);

impl Pair {
    /// Starts the daemons and the generator, and waits until the owner forwards and the standby is synchronised.
    pub(super) fn start(
        binary: &Path,
        service: PairService<'_>,
        settings: GeneratorSettings,
    ) -> Result<(Pair, TrafficGenerator)> {
        let (kind, service_config) = service.config()?;
        let lab: Lab = Lab::build(&topology(true))?;
        if settings.uses_two_cpus {
            wire::add_queue_per_cpu(lab.host("ends"))?;
            wire::add_queue_per_cpu(lab.host(OWNER))?;
        }
        let mut generator: TrafficGenerator =
            TrafficGenerator::attach(lab.host("ends"), lab.host(OWNER), service.backends, settings)?;
        if kind != DataPathKind::Xdp {
            generator.attach_xdp("pass", lab.host(OWNER))?;
        }
        let pair: Pair = Pair(start_daemons(lab, binary, kind)?);
        if service.forwarder.has_address_list() {
            pair.load_address_list()?;
        }
        pair.0.apply_config(OWNER, &cluster_config(service_config))?;
        pair.0.wait_for_all_backends_up(CLUSTER_STATE_WAIT_TIMEOUT)?;
        pair.wait_for_standby()?;
        let lane: String = pair.0.status(OWNER)?.node.lane;
        ensure!(lane == kind.as_str(), "the owner uses the data path {lane} instead of {}", kind.as_str());
        Ok((pair, generator))
    }

    /// Returns the host that forwards.
    pub(super) fn host(&self) -> &Host {
        self.0.lab.host(OWNER)
    }

    /// Returns the daemons of the owner, the standby and the witness.
    pub(super) fn pids(&self) -> [i32; 3] {
        [OWNER, STANDBY, WITNESS].map(|node| self.0.node_process(node).pid())
    }

    /// Waits until the standby has all of the owner's flows.
    pub(super) fn wait_for_standby(&self) -> Result<()> {
        wait_for("a synchronised standby", CLUSTER_STATE_WAIT_TIMEOUT, || {
            match self.metric(OWNER, "komainu_flow_sync_caught_up") {
                Ok(1.0) => Ok(()),
                other => Err(format!("komainu_flow_sync_caught_up on {OWNER} is {other:?}")),
            }
        })?;
        Ok(())
    }

    /// Returns the value of a series. A name without labels selects the first series of that metric.
    pub(super) fn metric(&self, node: &str, name: &str) -> Result<f64> {
        let page: String = self.read_metrics(node)?;
        let found: Option<(&str, &str)> =
            samples(&page).find(|(series, _)| *series == name || series.split('{').next() == Some(name));
        Ok(found.with_context(|| format!("the metric {name} is missing"))?.1.parse()?)
    }

    /// Formats the drop counters of the owner and of its cable. The result is empty if nothing was dropped.
    pub(super) fn format_drop_counters(&self) -> Result<String> {
        let mut text: String = String::new();
        for (series, value) in samples(&self.read_metrics(OWNER)?) {
            if series.starts_with("komainu_drops_total{") && value.parse::<f64>()? > 0.0 {
                write!(text, " {}: {value}", series.split('"').nth(1).unwrap_or(series))?;
            }
        }
        let on_cable: u64 = self.frames_lost_on_cable()?;
        if on_cable > 0 {
            write!(text, " full veth ring: {on_cable}")?;
        }
        Ok(text)
    }

    /// Returns the number of frames that found the veth ring full, in either direction.
    fn frames_lost_on_cable(&self) -> Result<u64> {
        Ok(transmit_drops(self.host())? + transmit_drops(self.0.lab.host("ends"))?)
    }

    fn read_metrics(&self, node: &str) -> Result<String> {
        let get = || komainu_lab::traffic::http::get(METRICS_ADDRESS, "/metrics", CLUSTER_STATE_WAIT_TIMEOUT);
        Ok(String::from_utf8(self.0.lab.host(node).run_in_namespace(get)?.body)?)
    }

    fn load_address_list(&self) -> Result<()> {
        let lines: String = wire::listed_networks().map(|(ip, len)| format!("{ip}/{len}\n")).collect();
        let file: PathBuf = self.0.lab.dir().join("clients.txt");
        fs::write(&file, lines)?;
        self.0.cli_expect_success(
            OWNER,
            &["address-list", "load", ADDRESS_LIST_NAME, &file.to_string_lossy()],
        )?;
        Ok(())
    }
}

impl PairService<'_> {
    fn config(&self) -> Result<(DataPathKind, Service)> {
        let (kind, mode, mut keys) = match self.forwarder {
            Forwarder::Komainu(kind, mode) => (kind, mode, String::new()),
            Forwarder::With(kind, mode, feature) => (kind, mode, feature_key(feature)),
            Forwarder::Scheduled(kind, mode, Scheduler::RoundRobin) => {
                (kind, mode, "scheduler = \"round_robin\"".to_owned())
            }
            Forwarder::Scheduled(kind, mode, Scheduler::LeastConn) => {
                (kind, mode, "scheduler = \"least_conn\"".to_owned())
            }
            other => bail!("a pair cannot run {}", other.name()),
        };
        if let Some(timeout) = self.timeout {
            write!(keys, "\ntcp_idle_ms = {}", timeout.as_millis())?;
        }
        let backend = |(n, address): (usize, &IpAddr)| (format!("be{n}"), (*address, SERVICE_PORT).into());
        let service: Service = Service {
            name: "web".to_owned(),
            group: GROUP_NAME.to_owned(),
            address: (VIP, SERVICE_PORT).into(),
            port_range_end: None,
            protocol: "tcp",
            mode: match mode {
                Mode::Dsr => "dsr",
                Mode::Nat => "nat",
                Mode::NatTransparent => "nat-transparent",
                Mode::Tunnel(_) => bail!("the generator cannot receive tunnelled packets"),
            },
            extra_toml: keys,
            health_toml: "type = \"none\"".to_owned(),
            backends: self.backends.iter().enumerate().map(backend).collect(),
        };
        Ok((kind, service))
    }
}

/// Returns the generator's network. With daemons, it also has the standby and the witness.
pub(super) fn topology(has_daemons: bool) -> Topology {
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

fn start_daemons(lab: Lab, binary: &Path, kind: DataPathKind) -> Result<Cluster> {
    let mut cluster = Cluster::new(lab, std::path::absolute(binary)?)?;
    for node in [OWNER, STANDBY] {
        let lane = kind.as_str();
        // The generator answers no pings, and a daemon whose gateway is silent polls its links.
        let gateway = cluster.cluster_address(WITNESS).ip();
        let table = format!("[service]\ninterface = \"eth0\"\nlane = \"{lane}\"\ngateway = \"{gateway}\"\n");
        cluster.append_node_config(node, &table)?;
        cluster.append_node_config(node, &format!("[metrics]\nlisten = \"{METRICS_ADDRESS}\"\n"))?;
    }
    for node in [OWNER, STANDBY, WITNESS] {
        cluster.append_node_config(node, TIMING)?;
    }
    cluster.start_all()?;
    cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT)?;
    Ok(cluster)
}

fn cluster_config(service: Service) -> ClusterConfigBuilder {
    let group = Group {
        name: GROUP_NAME.to_owned(),
        vips: vec![VIP.into()],
        inside_vips: (service.mode == "nat-transparent").then_some(INSIDE_VIP).into_iter().collect(),
        snat_addresses: vec![SNAT_ADDRESS],
        preferred_owner: Some(OWNER.to_owned()),
        ..Group::default()
    };
    ClusterConfigBuilder::default().with_group(group).with_service(service)
}

fn feature_key(feature: ServiceFeature) -> String {
    match feature {
        ServiceFeature::Persistence => format!("persistence_ms = {}", PERSISTENCE_TIMEOUT.as_millis()),
        ServiceFeature::AllowList => {
            let networks: Vec<String> =
                wire::allowed_networks().map(|(ip, len)| format!("{ip}/{len}")).collect();
            format!("allow = {networks:?}")
        }
        ServiceFeature::AddressList => format!("allow = [\"@{ADDRESS_LIST_NAME}\"]"),
        ServiceFeature::Tracking => "track_connections = true".to_owned(),
    }
}

/// Returns the series of a metrics page, each with its value.
fn samples(page: &str) -> impl Iterator<Item = (&str, &str)> {
    page.lines().filter_map(|line| line.rsplit_once(' '))
}

/// Returns the number of frames that the host's `eth0` has failed to send.
fn transmit_drops(host: &Host) -> Result<u64> {
    const TRANSMIT_DROPS_COLUMN: usize = 11;
    let table: String = host.run_in_namespace(|| fs::read_to_string("/proc/thread-self/net/dev"))?;
    let row: Option<&str> = table.lines().find_map(|line| line.trim_start().strip_prefix("eth0:"));
    let drops: Option<&str> = row.and_then(|row| row.split_whitespace().nth(TRANSMIT_DROPS_COLUMN));
    Ok(drops.context("/proc/net/dev has no counters of eth0")?.parse()?)
}
