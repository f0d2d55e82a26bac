//! Runs BIRD on a lab's router and balancers, using the configurations in `deploy/examples`.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use komainu_lab::Lab;
use komainu_lab::process::Process;
use komainu_lab::topology::SERVICE_SEGMENT;

const BALANCER_CONFIG: &str = include_str!("../../deploy/examples/bird.conf");
const ROUTER_CONFIG: &str = include_str!("../../deploy/examples/bird-router.conf");
/// Name of the router host in the standard topology.
const ROUTER_HOST: &str = "router";
/// Environment variable that overrides the BFD interval, in milliseconds. The example
/// configurations use 50 ms, but the tests default to a longer interval. At 50 ms, BFD would
/// declare live neighbours down on a busy test machine.
const BFD_INTERVAL_ENV_VAR: &str = "KOMAINU_BFD_MS";
const BFD_INTERVAL_MS: u32 = 400;

/// Routed VIPs, which are outside all of the lab's networks.
pub const ROUTED_VIPS: [IpAddr; 2] = [
    IpAddr::V4(std::net::Ipv4Addr::new(10, 177, 0, 100)),
    IpAddr::V6(std::net::Ipv6Addr::new(0xfd00, 0x177, 0, 0, 0, 0, 0, 0x100)),
];

/// Starts BIRD on a host. Dropping the returned process stops it.
pub fn start_bird(lab: &Lab, host: &str) -> Process {
    start_bird_with_edited_config(lab, host, |text| text)
}

/// Like [`start_bird`], but `edit` changes the text of the configuration first.
pub fn start_bird_with_edited_config(lab: &Lab, host: &str, edit: impl FnOnce(String) -> String) -> Process {
    let bfd_ms =
        std::env::var(BFD_INTERVAL_ENV_VAR).ok().and_then(|ms| ms.parse().ok()).unwrap_or(BFD_INTERVAL_MS);
    let text = if host == ROUTER_HOST { ROUTER_CONFIG } else { BALANCER_CONFIG };
    let mut text = text
        .replace("log syslog all", "log stderr { info, warning, error, fatal }")
        .replace("interval 50 ms", &format!("interval {bfd_ms} ms"));
    if host == ROUTER_HOST {
        // The example configuration already has sessions for lb1 and lb2.
        let names = lab.hosts().map(|(name, _)| name).filter(|name| name.starts_with("lb"));
        for name in names.filter(|name| !["lb1", "lb2"].contains(name)) {
            let balancer = lab.host(name);
            for (address, family) in
                [(balancer.ipv4_address(SERVICE_SEGMENT), 4), (balancer.ipv6_address(SERVICE_SEGMENT), 6)]
            {
                text += &format!(
                    "protocol bgp {name}v{family} from balancer{family} {{ neighbor {address} as 64512; }}\n"
                );
            }
        }
    }
    let dir = lab.dir().join(host);
    std::fs::create_dir_all(&dir).unwrap();
    let file = dir.join("bird.conf");
    std::fs::write(&file, edit(text)).unwrap();
    let mut command = Command::new("/usr/sbin/bird");
    command
        .arg("-f")
        .arg("-c")
        .arg(file)
        .arg("-s")
        .arg(control_socket_path(lab, host))
        .arg("-P")
        .arg(dir.join("bird.pid"));
    lab.host(host).start_process("bird", command, &dir.join("bird.log")).unwrap()
}

/// Returns the path of BIRD's control socket on `host`.
pub fn control_socket_path(lab: &Lab, host: &str) -> PathBuf {
    lab.dir().join(host).join("bird.ctl")
}

/// Returns the `[routing]` table for a balancer's configuration file.
pub fn routing_config_section(lab: &Lab, host: &str) -> String {
    let socket: &Path = &control_socket_path(lab, host);
    format!("[routing]\ndaemon = \"bird\"\nsocket = \"{}\"\n", socket.display())
}
