//! Starts each compared system in its own lab.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

use anyhow::Result;
use komainu_lab::cluster::document::Service;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, ClusterConfigBuilder, wait_for};
use komainu_lab::topology::SERVICE_SEGMENT;
use komainu_lab::{Lab, Process, StandardTopology, standard};
use komainu_packet::lane::DataPathKind;
use komainu_tests::{TestBed, address_list, http_service, vip, with_data_path};

use super::column::Column;
use super::peers::{self, Sites};
use super::workload::{NAT_PORT, TCP_PORT, host_name};
use crate::backend::{SERVER_PORT, backend_address, start_web_server};
use crate::cpu::CpuMeter;

/// The file in which `http_service::start_cluster` leaves its first certificate.
const CERTIFICATE_FILE: &str = "0-full.pem";
/// The size of a large country's address list.
const LISTED_NETWORKS: u32 = 50_000;
/// No row uses this port.
const PLACEHOLDER_PORT: u16 = 8443;

pub struct System {
    pub column: Column,
    pub site_count: usize,
    pub cpu_meter: CpuMeter,
    _processes: Vec<Process>,
    network: Network,
}

enum Network {
    Cluster(Box<TestBed>),
    Peer(Box<Lab>),
}

impl System {
    /// Starts a pair with a witness. `binary` replaces the binary under test.
    pub fn start_komainu(column: Column, binary: Option<&str>, site_count: usize) -> Result<System> {
        System::start_cluster(column, binary, site_count, |_| ())
    }

    /// Starts a pair with a witness in a network that suits XDP, which has no offloads.
    pub fn start_without_offloads(
        column: Column,
        binary: Option<&str>,
        data_path: DataPathKind,
    ) -> Result<System> {
        let prepare = |bed: &mut TestBed| {
            if data_path != DataPathKind::Xdp {
                bed.cluster.lab.prepare_for_xdp(&["lb1", "lb2"]).unwrap();
            }
        };
        with_data_path(data_path, || System::start_cluster(column, binary, 1, prepare))
    }

    /// Starts another proxy on a host that has the VIP as a local address.
    pub fn start_peer(column: Column, site_count: usize, certificate_pem: &str) -> Result<System> {
        let lab = Lab::build(&StandardTopology::default().into())?;
        lab.host("lb1").add_address(SERVICE_SEGMENT, vip(0), 32)?;
        let certificate = lab.dir().join(CERTIFICATE_FILE);
        fs::write(&certificate, certificate_pem)?;
        let sites = Sites { count: site_count, certificate: &certificate, backend: backend_address(&lab) };
        let mut processes = match column {
            Column::Nginx => peers::start_nginx(&lab, &sites)?,
            Column::Caddy => peers::start_caddy(&lab, &sites)?,
            Column::Traefik => peers::start_traefik(&lab, &sites)?,
            _ => peers::start_haproxy(&lab, "lb1", &sites, column == Column::HaproxyWithRetry)?,
        };
        let proxy_pids = processes.iter().map(Process::pid).collect();
        let log = processes[0].log_path().to_owned();
        processes.extend(start_web_server(&lab)?);
        let url: String = format!("https://{}/", host_name(site_count - 1));
        wait_for(&format!("a response from {url}"), CLUSTER_STATE_WAIT_TIMEOUT, || {
            http_service::curl_from_host(lab.host("client"), &certificate, vip(0), &url, &["--fail"])
                .map_err(|error| format!("{error}\n{}", fs::read_to_string(&log).unwrap_or_default()))
        })?;
        Ok(System {
            column,
            site_count,
            cpu_meter: CpuMeter { proxy_pids, daemon_pids: Vec::new() },
            _processes: processes,
            network: Network::Peer(Box::new(lab)),
        })
    }

    /// Makes every service of a cluster allow only a large address list, which includes the client.
    pub fn with_address_list(mut self) -> System {
        let Network::Cluster(bed) = &self.network else { return self };
        let mut networks: Vec<String> = address_list::unrelated_networks(LISTED_NETWORKS - 1);
        networks.push(bed.client().ipv4_address(SERVICE_SEGMENT).to_string());
        address_list::load(bed, "country", &networks);
        let before = http_service::all_proxy_pids(bed);
        bed.cluster.cli_expect_success("wit", &["service", "set", "*", "allow=@country", "--yes"]).unwrap();
        http_service::wait_until_proxies_are_replaced(bed, &before);
        self.cpu_meter.proxy_pids = http_service::proxy_pids(bed, &bed.wait_for_owner());
        self
    }

    pub fn lab(&self) -> &Lab {
        match &self.network {
            Network::Cluster(bed) => &bed.cluster.lab,
            Network::Peer(lab) => lab,
        }
    }

    pub fn certificate_path(&self) -> PathBuf {
        self.lab().dir().join(CERTIFICATE_FILE)
    }

    fn start_cluster(
        column: Column,
        binary: Option<&str>,
        site_count: usize,
        prepare: impl FnOnce(&mut TestBed),
    ) -> Result<System> {
        let binary: Option<PathBuf> = binary.map(std::path::absolute).transpose()?;
        let has_retries: bool = !matches!(column, Column::OwnWithoutRetries | Column::BaselineWithoutRetries);
        let mut backend = Ok(Vec::new());
        let prepare = |bed: &mut TestBed| {
            binary.into_iter().for_each(|path| bed.cluster.set_binary(path));
            prepare(bed);
            backend = start_web_server(&bed.cluster.lab);
        };
        let (mut bed, _) = http_service::start_cluster(&["*.example.com"], prepare, placeholder_config);
        replace_placeholder(&bed, &cluster_config(&bed.cluster.lab, site_count, has_retries))?;
        // The monitor inspects every frame, and the labs of the peers have none.
        bed.stop_vip_monitor();
        let proxy_pids = http_service::proxy_pids(&bed, &bed.wait_for_owner());
        let daemon_pids: Vec<i32> = ["lb1", "lb2"].map(|node| bed.cluster.node_process(node).pid()).into();
        Ok(System {
            column,
            site_count,
            cpu_meter: CpuMeter { proxy_pids, daemon_pids },
            _processes: backend?,
            network: Network::Cluster(Box::new(bed)),
        })
    }
}

/// Returns a site whose only purpose is to start both proxies. If the standby's proxy is the first to come up,
/// the existing listeners stay in a weight transition for an hour, as after a failover. The engine then schedules
/// their new connections, so the results would depend on the order of the start.
fn placeholder_config(lab: &Lab) -> ClusterConfigBuilder {
    let site: Service = Service {
        address: (vip(0), PLACEHOLDER_PORT).into(),
        health_toml: "type = \"none\"".to_owned(),
        ..http_service::https_service(lab, "placeholder", 0, &format!("hosts = [\"{}\"]", host_name(0)))
    };
    ClusterConfigBuilder::default().with_group(standard::web_group(lab)).with_service(site)
}

/// Applies `config`, and waits until the proxies serve it.
fn replace_placeholder(bed: &TestBed, config: &ClusterConfigBuilder) -> Result<()> {
    let before: BTreeSet<i32> = http_service::all_proxy_pids(bed);
    bed.cluster.apply_config("lb1", config)?;
    bed.cluster.wait_for_all_backends_up(CLUSTER_STATE_WAIT_TIMEOUT)?;
    http_service::wait_until_proxies_are_replaced(bed, &before);
    http_service::wait_for_enabled_backends(bed, config.services());
    http_service::wait_until_owner_proxies_locally(bed, &config.services()[0].name, vip(0));
    Ok(())
}

/// Returns each site with and without TLS, and services in the modes `tcp` and `nat`. Like the peers, they
/// have no health checks.
fn cluster_config(lab: &Lab, site_count: usize, has_retries: bool) -> ClusterConfigBuilder {
    let retries: &str = if has_retries { "" } else { "retries = 0" };
    let service = |name: &str, port: u16, mode: &'static str, extra_toml: String| Service {
        backends: vec![("be1".to_owned(), backend_address(lab))],
        health_toml: "type = \"none\"".to_owned(),
        extra_toml,
        ..standard::standard_service(lab, name, vip(0), port, "tcp", mode, SERVER_PORT)
    };
    let mut config = ClusterConfigBuilder::default().with_group(standard::web_group(lab));
    for site in 0..site_count {
        for (scheme, port) in [("http", 80), ("https", 443)] {
            let keys = format!(
                "[service.http]\nhosts = [\"{}\"]\ntls = {}\n{retries}",
                host_name(site),
                port == 443
            );
            config = config.with_service(service(&format!("{scheme}{site}"), port, "http", keys));
        }
    }
    config = config.with_service(service("plain", TCP_PORT, "tcp", String::new()));
    config.with_service(service("nat", NAT_PORT, "nat", String::new()))
}
