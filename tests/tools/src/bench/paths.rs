//! The network for the end-to-end benchmarks: one client, two servers, and one host each for kernel
//! forwarding, nftables DNAT, HAProxy and every Komainu data path.
//!
//! Every path starts at `client`. Paths that carry both directions end at `bi1` on the inside
//! network. Paths with direct server return end at `be1` on the service network. The client uses a
//! different source address for each path, so that `bi1` can route each reply back the way the
//! request came.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use komainu_lab::topology::{HostSpec, INSIDE_SEGMENT, LinkSpec, RouteSpec, SERVICE_SEGMENT};
use komainu_lab::{Lab, Process, Topology};
use komainu_packet::lane::user_space::AfPacketConfig;
use komainu_packet::lane::{DataPathKind, SharedPacketDataPath};
use komainu_packet::plan::{ForwardingPlan, Mode, Protocol};
use komainu_tests::data_path::{self, LeaseRenewer};
use komainu_tests::nftables::load_nftables_rules;

const fn ipv4_address(a: u8, b: u8, c: u8, d: u8) -> IpAddr {
    IpAddr::V4(Ipv4Addr::new(a, b, c, d))
}

const CLIENT_ADDRESS: IpAddr = ipv4_address(192, 0, 2, 10);
const ROUTED_CLIENT_ADDRESS: IpAddr = ipv4_address(192, 0, 2, 20);
const DNAT_CLIENT_ADDRESS: IpAddr = ipv4_address(192, 0, 2, 30);
const BACKEND_ADDRESS: IpAddr = ipv4_address(192, 0, 2, 11);
const INSIDE_BACKEND_ADDRESS: IpAddr = ipv4_address(10, 20, 0, 11);
/// An address on `be1`'s loopback interface, reached through the router.
const BACKEND_LOOPBACK_ADDRESS: IpAddr = ipv4_address(203, 0, 113, 1);
const ROUTER_ADDRESSES: [IpAddr; 2] = [ipv4_address(192, 0, 2, 2), ipv4_address(10, 20, 0, 2)];
const DNAT_HOST_ADDRESSES: [IpAddr; 2] = [ipv4_address(192, 0, 2, 3), ipv4_address(10, 20, 0, 3)];
const HAPROXY_ADDRESSES: [IpAddr; 2] = [ipv4_address(192, 0, 2, 4), ipv4_address(10, 20, 0, 4)];

/// The service port for mode `dsr`. Each forwarding mode has its own port, so that one forwarding
/// plan can contain all three modes.
const PORT_DSR: u16 = 5001;
const PORT_NAT: u16 = 5002;
const PORT_TRANSPARENT_NAT: u16 = 5003;
const PORT_HAPROXY: u16 = 5013;

/// A path from the client to a server.
#[derive(Clone, Debug)]
pub struct NetworkPath {
    /// The path's name in the benchmark results.
    pub name: String,
    /// The names of the network paths that serve as baselines for this path. The results have one
    /// line per baseline.
    pub baseline_path_names: Vec<&'static str>,
    /// Name of the server host.
    pub server_host: &'static str,
    /// The client's source address.
    pub client_address: IpAddr,
    /// The address that the client connects to.
    pub target_address: SocketAddr,
    /// The address that the server listens on.
    pub listen_address: SocketAddr,
    /// Whether the path supports only TCP.
    pub tcp_only: bool,
}

/// Name of the benchmark path with no host between client and server.
pub const DIRECT_PATH: &str = "direct";
/// Name of the benchmark path with kernel forwarding in both directions.
pub const KERNEL_FORWARDING_PATH: &str = "kernel_forwarding";
/// Name of the benchmark path with kernel forwarding towards the server and direct server return.
pub const KERNEL_DSR_PATH_NAME: &str = "kernel_forwarding_one_way";
/// Name of the benchmark path through nftables DNAT.
pub const NFTABLES_DNAT_PATH: &str = "nftables_dnat";
/// Name of the benchmark path through HAProxy in TCP mode.
pub const HAPROXY_TCP_PATH: &str = "haproxy_tcp";

/// A load balancer host that runs one of the benchmarked data paths. The last octet of each of its
/// IP addresses is derived from `address_last_octet_offset`.
#[derive(Clone, Copy, Debug)]
struct BalancerHost {
    data_path_kind: DataPathKind,
    host: &'static str,
    address_last_octet_offset: u8,
}

/// The data paths under test, in report order.
const BALANCER_HOSTS: [BalancerHost; 2] = [
    BalancerHost { data_path_kind: DataPathKind::AfPacket, host: "lbaf", address_last_octet_offset: 5 },
    BalancerHost { data_path_kind: DataPathKind::Tc, host: "lbtc", address_last_octet_offset: 6 },
];

impl BalancerHost {
    fn host_addresses(&self) -> [IpAddr; 2] {
        [
            ipv4_address(192, 0, 2, self.address_last_octet_offset),
            ipv4_address(10, 20, 0, self.address_last_octet_offset),
        ]
    }

    fn vip(&self) -> IpAddr {
        ipv4_address(192, 0, 2, 100 + self.address_last_octet_offset)
    }

    fn inside_vip(&self) -> IpAddr {
        ipv4_address(10, 20, 0, 100 + self.address_last_octet_offset)
    }

    fn snat_address(&self) -> IpAddr {
        ipv4_address(10, 20, 0, 150 + self.address_last_octet_offset)
    }

    /// Returns the client address that is used with `nat-transparent`. The server's route to that
    /// address goes through this balancer.
    fn client_address_for_transparent_nat(&self) -> IpAddr {
        ipv4_address(192, 0, 2, 40 + self.address_last_octet_offset)
    }
}

/// The running benchmark network.
pub struct BenchNetwork {
    /// The lab with all hosts.
    pub lab: Lab,
    /// The paths, in the order in which they are measured.
    pub paths: Vec<NetworkPath>,
    /// The data paths under test.
    pub data_paths: Vec<SharedPacketDataPath>,
    _renewers: Vec<LeaseRenewer>,
    _haproxy: Process,
}

impl BenchNetwork {
    /// Builds and starts the network. For `ring_slots`, see [`AfPacketConfig::ring_slots`].
    ///
    /// # Errors
    /// Fails if privileges, `nft` or `haproxy` are missing, or the kernel rejects a request.
    pub fn build(ring_slots: usize) -> Result<BenchNetwork> {
        let lab = Lab::build(&topology()).context("failed to create the network namespaces")?;
        for (_, host) in lab.hosts() {
            // Use Reno, which every kernel has, instead of the machine's default. BBR paces with
            // timers, which dominate the cost in a virtual machine and would make all paths equally
            // slow.
            host.set_sysctl("ipv4/tcp_congestion_control", "reno")?;
        }
        for name in ["router", "dnat"] {
            for key in ["all", "eth0"] {
                lab.host(name).set_sysctl(&format!("ipv4/conf/{key}/send_redirects"), "0")?;
            }
        }
        load_nftables_rules(
            lab.host("dnat"),
            &format!(
                "add table ip bench\n\
                 add chain ip bench pre {{ type nat hook prerouting priority dstnat; }}\n\
                 add rule ip bench pre ip daddr {} dnat to {INSIDE_BACKEND_ADDRESS}\n",
                DNAT_HOST_ADDRESSES[0]
            ),
        )?;
        let haproxy = start_haproxy(
            &lab,
            "hapr",
            (HAPROXY_ADDRESSES[0], PORT_HAPROXY).into(),
            &[(INSIDE_BACKEND_ADDRESS, PORT_HAPROXY).into()],
            "",
        )?;
        let (mut lanes, mut renewers) = (Vec::new(), Vec::new());
        for balancer in BALANCER_HOSTS {
            let config =
                AfPacketConfig { ring_slots, ..AfPacketConfig::new("eth0", Some("eth1".to_owned())) };
            let lane = data_path::start_data_path(&lab, balancer.host, balancer.data_path_kind, config)
                .with_context(|| {
                    format!("failed to start the {} data path", balancer.data_path_kind.as_str())
                })?;
            let (vip, inside_vip) = (balancer.vip(), balancer.inside_vip());
            let mut plan =
                data_path::plan_without_services(1, &[vip], &[inside_vip], &[balancer.snat_address()]);
            for protocol in [Protocol::Tcp, Protocol::Udp] {
                data_path::add_service(&mut plan, vip, PORT_DSR, protocol, Mode::Dsr, &[BACKEND_ADDRESS]);
                data_path::add_service(
                    &mut plan,
                    vip,
                    PORT_NAT,
                    protocol,
                    Mode::Nat,
                    &[INSIDE_BACKEND_ADDRESS],
                );
                // All balancers can use the same backend port here. A `nat-transparent` backend
                // port may belong to only one service, but each balancer applies this rule only to
                // its own services.
                data_path::add_service(
                    &mut plan,
                    vip,
                    PORT_TRANSPARENT_NAT,
                    protocol,
                    Mode::NatTransparent,
                    &[INSIDE_BACKEND_ADDRESS],
                );
            }
            lane.install_plan(plan)?;
            renewers.push(LeaseRenewer::start(Arc::clone(&lane)));
            lane.announce_vips(data_path::GROUP_ID);
            lanes.push(lane);
        }
        Ok(BenchNetwork {
            lab,
            paths: network_paths(),
            data_paths: lanes,
            _renewers: renewers,
            _haproxy: haproxy,
        })
    }
}

/// Returns a forwarding plan with `services` services of `backends` backends each. Each service's
/// first backend has the weight `weight`.
pub fn large_forwarding_plan(revision: u64, services: u16, backends: u16, weight: u32) -> ForwardingPlan {
    let vip = ipv4_address(192, 0, 2, 200);
    let mut plan = data_path::plan_without_services(revision, &[vip], &[], &[]);
    // Use full NAT, because this many backend addresses do not fit into the service network.
    plan.groups[0].snat_addresses = vec![ipv4_address(192, 0, 2, 201)];
    let addresses: Vec<IpAddr> =
        (0..backends).map(|n| ipv4_address(10, 30, (n >> 8) as u8, n as u8)).collect();
    for port in 1..=services {
        data_path::add_service(&mut plan, vip, port, Protocol::Tcp, Mode::Nat, &addresses);
    }
    for service in &mut plan.services {
        service.backends[0].weight = weight;
        service.backends[0].previous_maglev_weight = weight;
    }
    plan
}

fn network_paths() -> Vec<NetworkPath> {
    let path =
        |name: &str, peers: &[&'static str], server, from, to: (IpAddr, u16), listen: (IpAddr, u16)| {
            NetworkPath {
                name: name.to_owned(),
                baseline_path_names: peers.to_vec(),
                server_host: server,
                client_address: from,
                target_address: to.into(),
                listen_address: listen.into(),
                tcp_only: false,
            }
        };
    let mut paths = vec![
        path(DIRECT_PATH, &[], "be1", CLIENT_ADDRESS, (BACKEND_ADDRESS, 5009), (BACKEND_ADDRESS, 5009)),
        path(
            KERNEL_FORWARDING_PATH,
            &[DIRECT_PATH],
            "bi1",
            ROUTED_CLIENT_ADDRESS,
            (INSIDE_BACKEND_ADDRESS, 5010),
            (INSIDE_BACKEND_ADDRESS, 5010),
        ),
        path(
            KERNEL_DSR_PATH_NAME,
            &[DIRECT_PATH],
            "be1",
            CLIENT_ADDRESS,
            (BACKEND_LOOPBACK_ADDRESS, 5011),
            (BACKEND_LOOPBACK_ADDRESS, 5011),
        ),
        path(
            NFTABLES_DNAT_PATH,
            &[KERNEL_FORWARDING_PATH],
            "bi1",
            DNAT_CLIENT_ADDRESS,
            (DNAT_HOST_ADDRESSES[0], 5012),
            (INSIDE_BACKEND_ADDRESS, 5012),
        ),
        NetworkPath {
            tcp_only: true,
            ..path(
                HAPROXY_TCP_PATH,
                &[NFTABLES_DNAT_PATH],
                "bi1",
                CLIENT_ADDRESS,
                (HAPROXY_ADDRESSES[0], PORT_HAPROXY),
                (INSIDE_BACKEND_ADDRESS, PORT_HAPROXY),
            )
        },
    ];
    for balancer in BALANCER_HOSTS {
        let name = |mode: &str| format!("{}_{mode}", balancer.data_path_kind.as_str());
        let vip = balancer.vip();
        // Choose the baselines. `af_packet` is compared with kernel forwarding. `xdp` and `tc` are
        // compared with a direct connection, nftables DNAT and HAProxy.
        let peers = |kernel| match balancer.data_path_kind {
            DataPathKind::AfPacket => vec![kernel],
            _ => vec![DIRECT_PATH, NFTABLES_DNAT_PATH, HAPROXY_TCP_PATH],
        };
        paths.extend([
            path(
                &name("dsr"),
                &peers(KERNEL_DSR_PATH_NAME),
                "be1",
                CLIENT_ADDRESS,
                (vip, PORT_DSR),
                (vip, PORT_DSR),
            ),
            path(
                &name("nat"),
                &peers(KERNEL_FORWARDING_PATH),
                "bi1",
                CLIENT_ADDRESS,
                (vip, PORT_NAT),
                (INSIDE_BACKEND_ADDRESS, PORT_NAT),
            ),
            path(
                &name("nat_transparent"),
                &peers(KERNEL_FORWARDING_PATH),
                "bi1",
                balancer.client_address_for_transparent_nat(),
                (vip, PORT_TRANSPARENT_NAT),
                (INSIDE_BACKEND_ADDRESS, PORT_TRANSPARENT_NAT),
            ),
        ]);
    }
    paths
}

fn topology() -> Topology {
    let link = |segment: &str, number: u8, addresses: &[IpAddr]| LinkSpec {
        segment: segment.to_owned(),
        interface: format!("eth{number}"),
        addresses: addresses.iter().map(|a| (*a, 24)).collect(),
        mtu: None,
    };
    let host = |name: &str, forwards, links: Vec<LinkSpec>, routes: Vec<RouteSpec>, loopback: Vec<IpAddr>| {
        HostSpec {
            name: name.to_owned(),
            ip_forwarding: forwards,
            links,
            routes,
            loopback_addresses: loopback,
        }
    };
    let to_host = |to: IpAddr, via| RouteSpec { destination: (to, 32), via };
    let both = |[service, inside]: [IpAddr; 2]| {
        vec![link(SERVICE_SEGMENT, 0, &[service]), link(INSIDE_SEGMENT, 1, &[inside])]
    };
    let clients: Vec<_> = [CLIENT_ADDRESS, ROUTED_CLIENT_ADDRESS, DNAT_CLIENT_ADDRESS]
        .into_iter()
        .chain(BALANCER_HOSTS.iter().map(BalancerHost::client_address_for_transparent_nat))
        .collect();
    let loopback: Vec<_> =
        BALANCER_HOSTS.iter().map(BalancerHost::vip).chain([BACKEND_LOOPBACK_ADDRESS]).collect();
    let mut return_routes = vec![
        to_host(ROUTED_CLIENT_ADDRESS, ROUTER_ADDRESSES[1]),
        to_host(DNAT_CLIENT_ADDRESS, DNAT_HOST_ADDRESSES[1]),
    ];
    return_routes.extend(
        BALANCER_HOSTS.iter().map(|r| to_host(r.client_address_for_transparent_nat(), r.inside_vip())),
    );
    let mut hosts = vec![
        host(
            "client",
            false,
            vec![link(SERVICE_SEGMENT, 0, &clients)],
            vec![
                to_host(INSIDE_BACKEND_ADDRESS, ROUTER_ADDRESSES[0]),
                to_host(BACKEND_LOOPBACK_ADDRESS, ROUTER_ADDRESSES[0]),
            ],
            vec![],
        ),
        host("be1", false, vec![link(SERVICE_SEGMENT, 0, &[BACKEND_ADDRESS])], vec![], loopback),
        host("bi1", false, vec![link(INSIDE_SEGMENT, 0, &[INSIDE_BACKEND_ADDRESS])], return_routes, vec![]),
        host(
            "router",
            true,
            both(ROUTER_ADDRESSES),
            vec![to_host(BACKEND_LOOPBACK_ADDRESS, BACKEND_ADDRESS)],
            vec![],
        ),
        host("dnat", true, both(DNAT_HOST_ADDRESSES), vec![], vec![]),
        host("hapr", false, both(HAPROXY_ADDRESSES), vec![], vec![]),
    ];
    hosts
        .extend(BALANCER_HOSTS.iter().map(|r| host(r.host, false, both(r.host_addresses()), vec![], vec![])));
    Topology { segments: vec![SERVICE_SEGMENT.into(), INSIDE_SEGMENT.into()], hosts, ..Topology::default() }
}

/// Starts HAProxy in TCP mode on a host, with the settings that its manual recommends for
/// forwarding: one thread per CPU and `splice-auto`.
pub(super) fn start_haproxy(
    lab: &Lab,
    host: &str,
    bind: SocketAddr,
    servers: &[SocketAddr],
    options: &str,
) -> Result<Process> {
    let config = lab.dir().join("haproxy.cfg");
    // Each round of `wire_connections` abandons a few hundred connections. `maxconn` must allow for
    // them, because HAProxy stops accepting at the limit. A higher value would need more than 20
    // 000 file descriptors.
    let mut text = format!(
        "global\n    maxconn 7900\n    nbthread 2\n\
         defaults\n    mode tcp\n    timeout connect 5s\n    timeout client 60s\n    timeout server 60s\n    option splice-auto\n{options}\
         listen bench\n    bind {bind} backlog 4096\n",
    );
    for (n, server) in servers.iter().enumerate() {
        text += &format!("    server s{n} {server}\n");
    }
    std::fs::write(&config, text)?;
    let mut command = Command::new("haproxy");
    command.arg("-db").arg("-f").arg(&config);
    let process = lab
        .host(host)
        .start_process("haproxy", command, &lab.dir().join("haproxy.log"))
        .context("failed to run haproxy: install it with \"deploy/setup.sh bench\"")?;
    // Wait until HAProxy accepts connections. No backend is running yet.
    let end = Instant::now() + Duration::from_secs(5);
    while lab.host(host).run_in_namespace(|| TcpStream::connect(bind)).is_err() {
        if Instant::now() > end {
            let log = std::fs::read_to_string(process.log_path()).unwrap_or_default();
            bail!("haproxy did not start listening: {log}");
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    Ok(process)
}
