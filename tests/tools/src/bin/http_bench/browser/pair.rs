//! Starts two balancers with one HTTPS site and the default timing, and cuts the power of the active one.

use std::fs;
use std::net::TcpStream;
use std::path::PathBuf;

use anyhow::Result;
use komainu_lab::cluster::document::Service;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, ClusterConfigBuilder, wait_for};
use komainu_lab::topology::{CLUSTER_SEGMENT, SERVICE_SEGMENT};
use komainu_lab::{Host, Lab, Process, StandardTopology, standard};
use komainu_tests::keepalived::keepalived_command;
use komainu_tests::pki::CertificateAuthority;
use komainu_tests::{TestBed, TestCpuDemand, http_service, vip};
use nix::sys::signal::Signal;

use crate::backend::backend_address;
use crate::speed::peers::{self, Sites};

pub const HOST_NAME: &str = "shop.example";
/// The hosts of keepalived with their VRRP priorities. The first one is active.
const VRRP_PRIORITIES: [(&str, u8); 2] = [("lb1", 150), ("lb2", 100)];

pub enum Pair {
    Komainu { bed: Box<TestBed>, owner: String },
    Keepalived { _processes: Vec<Process>, lab: Box<Lab> },
}

impl Pair {
    /// Starts a pair with a witness. `binary` replaces the binary under test.
    pub fn start_komainu(binary: Option<&str>) -> Result<Pair> {
        let binary: Option<PathBuf> = binary.map(std::path::absolute).transpose()?;
        let prepare = |bed: &mut TestBed| binary.into_iter().for_each(|path| bed.cluster.set_binary(path));
        let (bed, _) = http_service::start_cluster_with_machine_usage(
            TestCpuDemand::Exclusive,
            &[HOST_NAME],
            prepare,
            cluster_config,
        );
        let owner: String = bed.wait_for_owner();
        Ok(Pair::Komainu { bed: Box::new(bed), owner })
    }

    /// Starts keepalived and HAProxy on both balancers, and waits until the VIP accepts connections.
    pub fn start_keepalived() -> Result<Pair> {
        let lab: Lab = Lab::build(&StandardTopology::default().into())?;
        let authority: CertificateAuthority = CertificateAuthority::new("web authority");
        let certificate: PathBuf = lab.dir().join("site.pem");
        fs::write(&certificate, http_service::issue_pem_bundle(&authority, HOST_NAME, HOST_NAME))?;
        let sites: Sites<'_> = Sites { count: 1, certificate: &certificate, backend: backend_address(&lab) };
        let mut processes: Vec<Process> = Vec::new();
        for (name, priority) in VRRP_PRIORITIES {
            lab.host(name).set_sysctl("ipv4/ip_nonlocal_bind", "1")?;
            processes.extend(peers::start_haproxy(&lab, name, &sites, false)?);
            processes.push(start_vrrp(&lab, lab.host(name), priority)?);
        }
        // Only the host that has the VIP can connect to it without leaving the host.
        let active: &Host = lab.host(VRRP_PRIORITIES[0].0);
        wait_for("keepalived to add the VIP", CLUSTER_STATE_WAIT_TIMEOUT, || {
            let stream: TcpStream =
                active.run_in_namespace(|| TcpStream::connect((vip(0), 443))).map_err(|e| e.to_string())?;
            let is_local: bool = stream.local_addr().is_ok_and(|address| address.ip() == vip(0));
            is_local.then_some(()).ok_or("another host has the VIP".to_owned())
        })?;
        Ok(Pair::Keepalived { _processes: processes, lab: Box::new(lab) })
    }

    pub fn lab(&self) -> &Lab {
        match self {
            Pair::Komainu { bed, .. } => &bed.cluster.lab,
            Pair::Keepalived { lab, .. } => lab,
        }
    }

    /// Silences the active balancer, without a farewell to its peers or its clients.
    pub fn cut_power_of_owner(&mut self) -> Result<()> {
        match self {
            Pair::Komainu { bed, owner } => {
                // A running daemon would notice the first cable, and hand over through the second one.
                bed.cluster.send_signal_to_node(owner, Signal::SIGSTOP);
                unplug_cables(&bed.cluster.lab, owner)?;
                bed.cluster.kill_daemon_and_monitor(owner);
                Ok(())
            }
            Pair::Keepalived { lab, .. } => unplug_cables(lab, VRRP_PRIORITIES[0].0),
        }
    }
}

fn cluster_config(lab: &Lab) -> ClusterConfigBuilder {
    let site: Service = Service {
        backends: vec![("be1".to_owned(), backend_address(lab))],
        health_toml: "type = \"none\"".to_owned(),
        ..http_service::https_service(lab, "shop", 0, &format!("hosts = [\"{HOST_NAME}\"]"))
    };
    ClusterConfigBuilder::default().with_group(standard::web_group(lab)).with_service(site)
}

fn start_vrrp(lab: &Lab, host: &Host, priority: u8) -> Result<Process> {
    let directory: PathBuf = lab.dir().join(format!("keepalived-{}", host.name()));
    fs::create_dir(&directory)?;
    let config: String = format!(
        "vrrp_instance web {{\n  interface {}\n  virtual_router_id 51\n  priority {priority}\n  \
         virtual_ipaddress {{\n    {}\n  }}\n}}\n",
        host.interface_on_segment(SERVICE_SEGMENT).name,
        vip(0)
    );
    fs::write(directory.join("keepalived.conf"), config)?;
    Ok(host.start_process("keepalived", keepalived_command(&directory), &directory.join("log"))?)
}

fn unplug_cables(lab: &Lab, host: &str) -> Result<()> {
    for segment in [SERVICE_SEGMENT, CLUSTER_SEGMENT] {
        lab.unplug_cable(host, segment)?;
    }
    Ok(())
}
