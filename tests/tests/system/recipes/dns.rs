//! Tests the manual's recipe for DNS over UDP and TCP, with dnsmasq.

use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::net::IpAddr;
use std::process::Command;
use std::time::Duration;

use komainu_lab::cluster::CLUSTER_STATE_WAIT_TIMEOUT;
use komainu_lab::process::Process;
use nix::sys::signal::Signal;

use super::fixture::{RecipeTestFixture, require_equal, retry_until_success};

const DNS_PORT: u16 = 53;
/// A query for the A record of example.com.
const A_RECORD_QUERY: &[u8] = b"\x12\x34\x01\0\0\x01\0\0\0\0\0\0\x07example\x03com\0\0\x01\0\x01";
/// Queries per round. A round must be long enough that it cannot miss a server by chance.
const QUERIES_PER_ROUND: usize = 30;

#[test]
fn queries_avoid_a_hung_server_and_survive_a_failover() {
    let mut lab = RecipeTestFixture::new();
    let servers = ["srv1", "srv2"].map(|host| start_server(&lab, host));
    lab.apply_recipe("DNS");
    wait_for_responses_from(&lab, &["srv1", "srv2"]);
    lab.wait_until_healthy();

    // The kernel of a hung server still accepts datagrams and connections.
    servers[0].signal(Signal::SIGSTOP);
    for service in ["dns", "dns-tcp"] {
        lab.wait_for_backend_health(service, "dns1", "down");
    }
    wait_for_responses_from(&lab, &["srv2"]);

    lab.fail_over();
    wait_for_responses_from(&lab, &["srv2"]);
    servers[0].signal(Signal::SIGCONT);
    wait_for_responses_from(&lab, &["srv1", "srv2"]);
}

/// Starts a server that has no upstream servers and resolves example.com to its own address.
fn start_server(lab: &RecipeTestFixture, host: &str) -> Process {
    let mut server = Command::new("dnsmasq");
    server.args(["--no-daemon", "--conf-file=/dev/null", "--no-resolv", "--no-hosts", "--log-facility=-"]);
    server.arg(format!("--host-record=example.com,{}", lab.host_ipv4_address(host)));
    lab.start_process(host, server)
}

/// Waits until every query of a round gets a response, and exactly `hosts` respond.
fn wait_for_responses_from(lab: &RecipeTestFixture, hosts: &[&str]) {
    let expected: BTreeSet<IpAddr> = hosts.iter().map(|host| lab.host_ipv4_address(host)).collect();
    for query in [query_over_udp, query_over_tcp] {
        retry_until_success(&format!("responses from {hosts:?}"), CLUSTER_STATE_WAIT_TIMEOUT, || {
            let addresses = (0..QUERIES_PER_ROUND).map(|_| address_in_response(&query(lab)?));
            require_equal(&addresses.collect::<io::Result<BTreeSet<_>>>()?, &expected)
        });
    }
}

fn query_over_udp(lab: &RecipeTestFixture) -> io::Result<Vec<u8>> {
    lab.test_bed.vip_client(DNS_PORT).timeout(Duration::from_secs(2)).query(A_RECORD_QUERY)
}

fn query_over_tcp(lab: &RecipeTestFixture) -> io::Result<Vec<u8>> {
    let mut stream = lab.connect(DNS_PORT)?;
    stream.write_all(&[&(A_RECORD_QUERY.len() as u16).to_be_bytes(), A_RECORD_QUERY].concat())?;
    let mut length = [0; 2];
    stream.read_exact(&mut length)?;
    let mut response = vec![0; u16::from_be_bytes(length).into()];
    stream.read_exact(&mut response)?;
    Ok(response)
}

/// Returns the address in the only A record, which is the last four bytes of the DNS response.
fn address_in_response(response: &[u8]) -> io::Result<IpAddr> {
    let address = response.last_chunk::<4>().ok_or(io::ErrorKind::UnexpectedEof)?;
    Ok(IpAddr::from(*address))
}
