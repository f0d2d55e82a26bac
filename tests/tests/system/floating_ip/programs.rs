//! Runs nginx and dnsmasq on a balancer, and queries them.

use std::fs;
use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use komainu_lab::standard::HTTP_PORT;
use komainu_lab::topology::SERVICE_SEGMENT;
use komainu_lab::{Lab, Process};
use komainu_tests::kit::Client;

pub const DNS_PORT: u16 = 53;
/// The wildcard addresses of both families.
pub const WILDCARD_ADDRESSES: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::UNSPECIFIED), IpAddr::V6(Ipv6Addr::UNSPECIFIED)];
/// The loopback addresses of both families.
pub const LOOPBACK_ADDRESSES: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST)];

/// Returns the path of the file in which `program` on `node` logs its requests.
pub fn log_path(lab: &Lab, node: &str, program: &str) -> PathBuf {
    lab.dir().join(node).join(format!("{program}.log"))
}

/// Starts nginx on port 80 of `addresses`. Each response names the node in the header `X-Backend`.
/// The access log records the client address, the server address and the path.
pub fn start_nginx(lab: &Lab, node: &str, addresses: &[IpAddr]) -> Process {
    let (dir, log) = (lab.dir().join(node), log_path(lab, node, "nginx"));
    let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .map(|kind| format!("{kind}_temp_path {}/nginx-temp;\n", dir.display()));
    let listens: Vec<String> =
        addresses.iter().map(|&ip| format!("listen {};\n", SocketAddr::new(ip, HTTP_PORT))).collect();
    let config = format!(
        "daemon off; master_process off; pid {}/nginx.pid; events {{}}\n\
         http {{\n{}log_format addresses '$remote_addr $server_addr $uri';\naccess_log {} addresses;\n\
         server {{\n{}add_header X-Backend {node};\nreturn 200 {node};\n}}\n}}\n",
        dir.display(),
        temporary.concat(),
        log.display(),
        listens.concat()
    );
    let file = dir.join("nginx.conf");
    fs::write(&file, config).unwrap();
    let mut command = Command::new("/usr/sbin/nginx");
    command.args(["-e", "stderr", "-c"]).arg(file);
    lab.host(node).start_process("nginx", command, &log).unwrap()
}

/// Starts dnsmasq on `addresses`. It resolves example.com and all names below it to the node's own
/// IPv4 address, and logs each query.
pub fn start_dnsmasq(lab: &Lab, node: &str, addresses: &[IpAddr]) -> Process {
    let host = lab.host(node);
    let mut command = Command::new("/usr/sbin/dnsmasq");
    command.args(["--no-daemon", "--conf-file=/dev/null", "--no-resolv", "--no-hosts"]);
    command.args(["--log-facility=-", "--log-queries"]);
    command.arg(format!("--address=/example.com/{}", host.ipv4_address(SERVICE_SEGMENT)));
    if !addresses.iter().all(IpAddr::is_unspecified) {
        command.arg("--bind-interfaces");
        command.args(addresses.iter().map(|ip| format!("--listen-address={ip}")));
    }
    host.start_process("dnsmasq", command, &log_path(lab, node, "dnsmasq")).unwrap()
}

/// Resolves `LABEL.example.com` over UDP. The socket is connected, so it accepts only a response
/// whose source is `server`.
pub fn resolve_over_udp(server: IpAddr, label: &str, timeout: Duration) -> io::Result<IpAddr> {
    address_in_response(&Client::new((server, DNS_PORT).into()).timeout(timeout).query(&build_query(label))?)
}

/// Resolves `LABEL.example.com` over TCP.
pub fn resolve_over_tcp(server: IpAddr, label: &str, timeout: Duration) -> io::Result<IpAddr> {
    let mut stream = Client::new((server, DNS_PORT).into()).timeout(timeout).connect()?;
    let query = build_query(label);
    stream.write_all(&[&(query.len() as u16).to_be_bytes()[..], &query[..]].concat())?;
    let mut length = [0; 2];
    stream.read_exact(&mut length)?;
    let mut response = vec![0; u16::from_be_bytes(length).into()];
    stream.read_exact(&mut response)?;
    address_in_response(&response)
}

/// Builds a query for an A record (RFC 1035 §4.1).
fn build_query(label: &str) -> Vec<u8> {
    let mut query = b"\x12\x34\x01\0\0\x01\0\0\0\0\0\0".to_vec();
    query.push(label.len() as u8);
    query.extend_from_slice(label.as_bytes());
    query.extend_from_slice(b"\x07example\x03com\0\0\x01\0\x01");
    query
}

/// Returns the address in the only A record, which is the last four bytes of the response.
fn address_in_response(response: &[u8]) -> io::Result<IpAddr> {
    let address = response.last_chunk::<4>().ok_or(io::ErrorKind::UnexpectedEof)?;
    Ok(IpAddr::from(*address))
}
