//! A cluster whose balancers run nginx and dnsmasq behind a floating IP, and shared assertions.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use komainu_lab::cluster::document::Group;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, ClusterConfigBuilder, Status, wait_for};
use komainu_lab::standard::HTTP_PORT;
use komainu_lab::topology::{SERVICE_SEGMENT, StandardTopology};
use komainu_lab::traffic::http::get;
use komainu_lab::{Host, Process};
use komainu_tests::vip_probe::VipProbe;
use komainu_tests::{GROUP_NAME, TestBed, TestCpuDemand, vip};

use super::programs::{log_path, resolve_over_tcp, resolve_over_udp, start_dnsmasq, start_nginx};

pub const BALANCER_NAMES: [&str; 2] = ["lb1", "lb2"];
/// How long a client waits in one attempt that is repeated until it succeeds.
pub const CLIENT_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a client waits for a response that must not arrive.
pub const NO_RESPONSE_WAIT: Duration = Duration::from_millis(300);

/// A function that resolves a subdomain of example.com. Its arguments are the DNS server's address,
/// the subdomain label and a timeout.
type DnsResolveFn = fn(IpAddr, &str, Duration) -> io::Result<IpAddr>;

/// The programs of one balancer.
pub struct NginxAndDnsmasqProcesses {
    pub nginx: Process,
    pub dnsmasq: Process,
}

/// Creates a test bed without backends, and starts no node.
pub fn unstarted_test_bed_without_backends(machine: TestCpuDemand) -> TestBed {
    TestBed::new_stopped(
        machine,
        StandardTopology { service_segment_backend_count: 0, ..StandardTopology::default() },
    )
}

/// Returns the IPv4 and the IPv6 VIP.
pub fn vips() -> [IpAddr; 2] {
    [vip(0), vip(1)]
}

/// Applies a cluster configuration with one VIP group and no services. The group has the IPv4 and
/// IPv6 VIPs. `keys` holds additional TOML settings for the group.
pub fn apply_vip_group_config(bed: &TestBed, keys: &str) {
    let group = Group {
        name: GROUP_NAME.to_owned(),
        vips: vips().to_vec(),
        extra_toml: keys.to_owned(),
        ..Group::default()
    };
    bed.cluster.apply_config("lb1", &ClusterConfigBuilder::default().with_group(group)).unwrap();
}

/// Returns TOML settings for a VIP group. They enable delivery to local programs, and add health
/// checks for nginx and dnsmasq. `timing` holds additional settings for both checks.
pub fn tracked_checks_toml(timing: &str) -> String {
    format!(
        "local = true\ntrack = [\n{{ name = \"nginx\", type = \"http\", port = 80, {timing} }},\n\
         {{ name = \"dnsmasq\", type = \"dns\", port = 53, host = \"example.com\", {timing} }},\n]"
    )
}

/// Starts the nodes, turns on local delivery, and waits until programs can bind to the VIPs on both
/// balancers. Returns the owner.
pub fn start_with_local_delivery(bed: &mut TestBed) -> String {
    bed.start_nodes();
    apply_vip_group_config(bed, "local = true");
    for node in BALANCER_NAMES {
        for ip in vips() {
            let bind = || {
                bed.host(node)
                    .run_in_namespace(|| std::net::UdpSocket::bind((ip, 0)))
                    .map_err(|e| e.to_string())
            };
            wait_for(&format!("{node} to allow binding to {ip}"), CLUSTER_STATE_WAIT_TIMEOUT, bind).unwrap();
        }
    }
    bed.wait_for_owner()
}

/// Starts nginx and dnsmasq on `addresses` on both balancers.
pub fn start_nginx_and_dnsmasq(
    bed: &TestBed,
    addresses: &[IpAddr],
) -> BTreeMap<String, NginxAndDnsmasqProcesses> {
    let lab = &bed.cluster.lab;
    let start = |node: &str| {
        let (nginx, dnsmasq) = (start_nginx(lab, node, addresses), start_dnsmasq(lab, node, addresses));
        (node.to_owned(), NginxAndDnsmasqProcesses { nginx, dnsmasq })
    };
    BALANCER_NAMES.into_iter().map(start).collect()
}

/// Returns the address of `host` on `segment` that has the same family as `peer`.
pub fn host_address_in_same_family(host: &Host, segment: &str, peer: IpAddr) -> IpAddr {
    if peer.is_ipv4() { host.ipv4_address(segment) } else { host.ipv6_address(segment) }
}

/// Waits until an HTTP request from `client` to `target` is answered by the server `expected`.
/// Returns the body of the response.
pub fn wait_for_http(bed: &TestBed, client: &str, target: SocketAddr, path: &str, expected: &str) -> String {
    VipProbe::new(format!("{expected} to {client} at {target}"), || {
        match bed.host(client).run_in_namespace(|| get(target, path, CLIENT_ATTEMPT_TIMEOUT)) {
            Ok(response) if response.status == 200 && response.backend == expected => {
                Ok(String::from_utf8_lossy(&response.body).into_owned())
            }
            other => Err(format!("{other:?}")),
        }
    })
    .wait_until_served()
}

/// Waits until nginx and dnsmasq on `owner` serve `client` at each of `addresses`. DNS is checked
/// over both TCP and UDP. Both programs must also log the client's address.
pub fn wait_until_served(bed: &TestBed, client: &str, owner: &str, addresses: &[IpAddr]) {
    static NEXT_REQUEST_NUMBER: AtomicU32 = AtomicU32::new(0);
    let new_label = || format!("request{}x", NEXT_REQUEST_NUMBER.fetch_add(1, Ordering::Relaxed));
    let host = bed.host(client);
    let owner_address = bed.host(owner).ipv4_address(SERVICE_SEGMENT);
    for &ip in addresses {
        // On the owner, the kernel may choose the VIP itself as the source address.
        let source = if client == owner {
            String::new()
        } else {
            host_address_in_same_family(host, SERVICE_SEGMENT, ip).to_string()
        };
        let label = new_label();
        wait_for_http(bed, client, SocketAddr::new(ip, HTTP_PORT), &format!("/{label}"), owner);
        wait_for_log_entry(bed, owner, "nginx", &format!("{source} {ip} /{label}"));

        let resolvers: [(&str, DnsResolveFn); 2] = [("UDP", resolve_over_udp), ("TCP", resolve_over_tcp)];
        for (protocol, resolve) in resolvers {
            let label = new_label();
            let service = format!("dnsmasq on {owner} to {client} at {ip} over {protocol}");
            VipProbe::new(service, || {
                match host.run_in_namespace(|| resolve(ip, &label, CLIENT_ATTEMPT_TIMEOUT)) {
                    Ok(address) if address == owner_address => Ok(()),
                    other => Err(format!("{other:?}")),
                }
            })
            .wait_until_served();
            wait_for_log_entry(bed, owner, "dnsmasq", &format!("{label}.example.com from {source}"));
        }
    }
}

/// Waits until the log of `program` on `node` contains `text`.
pub fn wait_for_log_entry(bed: &TestBed, node: &str, program: &str, text: &str) {
    wait_for(&format!("{program} on {node} to log \"{text}\""), CLUSTER_STATE_WAIT_TIMEOUT, || {
        let log = fs::read_to_string(log_path(&bed.cluster.lab, node, program)).unwrap();
        if log.contains(text) { Ok(()) } else { Err(log) }
    })
    .unwrap();
}

/// Waits until `ip address` shows all of `addresses` on `holder`, and none of them on any other
/// balancer.
pub fn wait_for_address_holder(bed: &TestBed, holder: Option<&str>, addresses: &[IpAddr]) {
    for node in BALANCER_NAMES {
        let expected = holder == Some(node);
        wait_for(
            &format!("the presence of {addresses:?} on {node} to be {expected}"),
            CLUSTER_STATE_WAIT_TIMEOUT,
            || {
                let output =
                    bed.host(node).run_in_namespace(|| Command::new("ip").arg("address").output()).unwrap();
                let text = String::from_utf8(output.stdout).unwrap();
                let is_expected = |ip: &IpAddr| text.contains(&format!(" {ip}/")) == expected;
                if addresses.iter().all(is_expected) { Ok(()) } else { Err(text) }
            },
        )
        .unwrap();
    }
}

/// Waits until both balancers are eligible and ready, and the cluster is healthy.
pub fn wait_until_healthy(bed: &TestBed) {
    let is_healthy = |status: &Status| {
        let mut balancers = status.cluster.members.iter().filter(|m| m.name != "wit");
        balancers.all(|m| m.fit == Some(true))
            && !status.has_warning("node_not_ready")
            // The tests cause many failovers.
            && (status.health.state == "healthy" || status.warnings.iter().all(|w| w.code == "repeated_failovers"))
    };
    bed.cluster.wait_for_status("wit", "a healthy cluster", CLUSTER_STATE_WAIT_TIMEOUT, is_healthy).unwrap();
}

/// Moves the VIP group to `node`. Retries, because the cluster rejects the switchover until that
/// node is ready.
pub fn switch_over(bed: &TestBed, node: &str) {
    wait_for(&format!("a switchover to {node}"), CLUSTER_STATE_WAIT_TIMEOUT, || {
        bed.cluster
            .cli_expect_success("wit", &["switchover", GROUP_NAME, "--to", node])
            .map_err(|e| e.to_string())
    })
    .unwrap();
    assert_eq!(bed.wait_for_owner_other_than(&bed.other_balancer(node)), node);
}
