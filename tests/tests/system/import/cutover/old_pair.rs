//! Two machines with keepalived and HAProxy, which serve an HTTPS site with sticky sessions.

use std::fs;
use std::net::Ipv4Addr;
use std::path::PathBuf;

use komainu_lab::Process;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, wait_for};
use komainu_lab::mac_string;
use komainu_lab::standard::BACKEND_HTTP_PORT;
use komainu_lab::topology::{HostSpec, SERVICE_SEGMENT, StandardTopology, addr, dual_stack_link};
use komainu_tests::keepalived::{Instance, Keepalived, has_address};
use komainu_tests::kit::Client;
use komainu_tests::pki::CertificateAuthority;
use komainu_tests::{TestBed, TestCpuDemand, haproxy, vip};
use nix::sys::signal::Signal;

use super::super::{configuration, try_import};
use super::users::{HEADER_OF_OLD_BALANCER, HOST_NAME};

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Placement {
    NewMachines,
    /// Komainu runs on keepalived's own machines.
    InPlace,
}

pub struct OldPair {
    placement: Placement,
    /// The master comes first.
    hosts: [&'static str; 2],
    keepalived: [Keepalived; 2],
    haproxy: Vec<Process>,
    pub ca_file: PathBuf,
}

impl OldPair {
    pub fn start(placement: Placement, demand: TestCpuDemand) -> (TestBed, OldPair) {
        let mut topology =
            StandardTopology { has_remote_client: true, ..StandardTopology::default() }.topology();
        let hosts = if placement == Placement::InPlace { ["lb1", "lb2"] } else { ["old1", "old2"] };
        for (name, number) in hosts.into_iter().zip(201..).filter(|_| placement == Placement::NewMachines) {
            let links = vec![dual_stack_link(SERVICE_SEGMENT, 0, addr::service_segment_addresses(number))];
            topology.hosts.push(HostSpec { name: name.into(), links, ..HostSpec::default() });
        }
        let mut bed = TestBed::new_stopped(demand, topology);
        bed.stop_vip_monitor();
        let dir = bed.cluster.lab.dir();
        let ca = CertificateAuthority::new("site");
        let (ca_file, issued) = (dir.join("site-ca.pem"), ca.issue(HOST_NAME, HOST_NAME));
        fs::write(&ca_file, ca.certificate_pem()).unwrap();
        fs::write(dir.join("site.pem"), format!("{}{}", issued.cert, issued.key)).unwrap();
        fs::write(dir.join("haproxy.cfg"), haproxy_configuration(&bed)).unwrap();
        let keepalived = [(hosts[0], 150), (hosts[1], 100)].map(|(host, priority)| {
            Keepalived::configure(&bed.cluster.lab, host, &keepalived_configuration(priority)).unwrap()
        });
        let mut pair = OldPair { placement, hosts, keepalived, haproxy: Vec::new(), ca_file };
        pair.start_proxies(&bed);
        pair.start_keepalived(&bed);
        (bed, pair)
    }

    /// Starts HAProxy on both machines, and waits until it listens.
    pub fn start_proxies(&mut self, bed: &TestBed) {
        let marked =
            format!("{} http-response set-header {HEADER_OF_OLD_BALANCER} 1\n", haproxy_configuration(bed));
        for host in self.hosts {
            self.haproxy.push(haproxy::start(&bed.cluster.lab, host, &marked).unwrap());
            let client = Client::new((Ipv4Addr::LOCALHOST, 443).into()).on(bed.host(host));
            wait_for("HAProxy to listen", CLUSTER_STATE_WAIT_TIMEOUT, || {
                client.connect().map_err(|e| e.to_string())
            })
            .unwrap();
        }
    }

    pub fn stop_proxies(&mut self) {
        for process in self.haproxy.drain(..) {
            process.signal(Signal::SIGTERM);
            process.wait(CLUSTER_STATE_WAIT_TIMEOUT).expect("HAProxy did not exit");
        }
    }

    /// Starts keepalived on both machines, and waits until the master has the VIPs.
    pub fn start_keepalived(&mut self, bed: &TestBed) {
        self.keepalived.iter_mut().for_each(|node| node.start().unwrap());
        wait_for("the master's VIPs", CLUSTER_STATE_WAIT_TIMEOUT, || {
            let missing =
                [vip(0), vip(1)].into_iter().find(|vip| !has_address(bed.host(self.hosts[0]), *vip));
            missing.map_or(Ok(()), |vip| Err(format!("{vip} is missing")))
        })
        .unwrap();
    }

    /// Imports the files and the certificate, and returns the configuration.
    pub fn import(&self, bed: &TestBed, options: &[&str]) -> String {
        let path = |name: &str| bed.cluster.lab.dir().join(name).display().to_string();
        let file_of = |n: usize| format!("lb{}={}", n + 1, self.keepalived[n].config_path().display());
        let files = [file_of(0), file_of(1), path("haproxy.cfg")];
        let report = try_import(&[&files.each_ref().map(String::as_str), options].concat());
        bed.cluster.cli_expect_success("lb1", &["certificate", "add", "site", &path("site.pem")]).unwrap();
        configuration(&report.unwrap()).to_owned()
    }

    /// Returns the words by which a message names the master.
    pub fn describe_master(&self, bed: &TestBed) -> String {
        match self.placement {
            Placement::InPlace => format!("node {}", self.hosts[0]),
            Placement::NewMachines => {
                mac_string(bed.host(self.hosts[0]).interface_on_segment(SERVICE_SEGMENT).mac)
            }
        }
    }

    /// Stops keepalived on the first master (0) or on its standby (1).
    pub fn stop(&mut self, index: usize) {
        self.keepalived[index].stop().unwrap();
    }
}

fn haproxy_configuration(bed: &TestBed) -> String {
    let server = |n: u8| {
        let address = bed.host(&format!("be{n}")).ipv4_address(SERVICE_SEGMENT);
        format!(" server app{n} {address}:{BACKEND_HTTP_PORT} check cookie c{n}\n")
    };
    format!(
        "defaults\n mode http\n timeout connect 5s\n timeout client 60s\n timeout server 60s\n\
         frontend web\n bind :::80 v4v6\n bind :::443 v4v6 ssl crt {}\n default_backend app\n\
         backend app\n balance roundrobin\n cookie SERVER insert indirect nocache\n{}",
        bed.cluster.lab.dir().join("site.pem").display(),
        [1, 2, 3].map(server).concat()
    )
}

fn keepalived_configuration(priority: u8) -> String {
    let addresses = &format!("{}/24", vip(0));
    let lines = &format!("garp_master_refresh 10\nvirtual_ipaddress_excluded {{\n{}/64\n}}", vip(1));
    Instance { name: "web", interface: "eth0", router_id: 51, priority, addresses, lines }.to_string()
}
