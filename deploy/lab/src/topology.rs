//! Describes a lab's topology as plain data, and defines the standard topology.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// The switches and hosts of a lab, with their addresses and routes.
#[derive(Clone, Debug, Default)]
pub struct Topology {
    /// Segment names, at most 7 characters each. Every segment has one switch.
    pub segments: Vec<String>,
    /// The names of point-to-point links that bypass the switches. Exactly two hosts must use each
    /// name as their network segment. Benchmarks use these links because a switch would be the
    /// bottleneck. Fault injection cannot cut or unplug them.
    pub direct_cables: Vec<String>,
    /// The hosts. Each gets its own network namespace.
    pub hosts: Vec<HostSpec>,
}

/// The description of a host.
#[derive(Clone, Debug, Default)]
pub struct HostSpec {
    /// Unique name, at most 6 characters.
    pub name: String,
    /// Whether IP forwarding is enabled on the host.
    pub ip_forwarding: bool,
    /// The host's interfaces, usually named `eth0`, `eth1` and so on.
    pub links: Vec<LinkSpec>,
    /// Routes in addition to the connected routes.
    pub routes: Vec<RouteSpec>,
    /// Addresses on the loopback interface. The host does not answer ARP or neighbour discovery for
    /// these addresses. A backend that uses direct server return has the VIP here.
    pub loopback_addresses: Vec<IpAddr>,
}

/// An interface of a host, connected to a network segment.
#[derive(Clone, Debug)]
pub struct LinkSpec {
    /// Name of the segment.
    pub segment: String,
    /// Interface name inside the host.
    pub interface: String,
    /// Addresses with prefix length.
    pub addresses: Vec<(IpAddr, u8)>,
    /// The MTU, if it is not 1500.
    pub mtu: Option<u32>,
}

/// A static route.
#[derive(Clone, Copy, Debug)]
pub struct RouteSpec {
    /// Destination and prefix length.
    pub destination: (IpAddr, u8),
    /// The gateway address of the route.
    pub via: IpAddr,
}

impl RouteSpec {
    /// Returns a default route through `via`, for the address family of `via`.
    pub fn default_via(via: IpAddr) -> RouteSpec {
        let to = match via {
            IpAddr::V4(_) => (IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0),
            IpAddr::V6(_) => (IpAddr::V6(Ipv6Addr::UNSPECIFIED), 0),
        };
        RouteSpec { destination: to, via }
    }
}

/// The name of the service network, which connects the clients to the VIPs.
pub const SERVICE_SEGMENT: &str = "service";
/// The network segment that carries the cluster traffic between the nodes.
pub const CLUSTER_SEGMENT: &str = "cluster";
/// Segment of the `nat-transparent` backends.
pub const INSIDE_SEGMENT: &str = "inside";
/// Segment of the clients behind a router.
pub const REMOTE_SEGMENT: &str = "far";

/// The addresses of the standard topology. Every lab has its own namespaces, so concurrent labs use
/// the same addresses without conflict. All are in documentation or private ranges (RFC 5737, RFC
/// 3849, RFC 1918, RFC 4193).
pub mod addr {
    use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

    const fn ipv4_from_octets(a: u8, b: u8, c: u8, d: u8) -> IpAddr {
        IpAddr::V4(Ipv4Addr::new(a, b, c, d))
    }

    const fn ipv6_from_prefix_and_host(prefix: [u16; 4], host: u16) -> IpAddr {
        let [a, b, c, d] = prefix;
        IpAddr::V6(Ipv6Addr::new(a, b, c, d, 0, 0, 0, host))
    }

    /// IPv4 and IPv6 prefix lengths of every segment.
    pub const IPV4_AND_IPV6_PREFIX_LENGTHS: (u8, u8) = (24, 64);

    /// Returns `192.0.2.host` and `2001:db8::host`, the addresses of a host on the service network.
    /// `host` is the last part of each address.
    pub const fn service_segment_addresses(host: u8) -> [IpAddr; 2] {
        [ipv4_from_octets(192, 0, 2, host), ipv6_from_prefix_and_host([0x2001, 0xdb8, 0, 0], host as u16)]
    }

    /// Returns `198.51.100.host` and `2001:db8:0:c::host`, the addresses of a host on the cluster
    /// network.
    pub const fn cluster_segment_addresses(host: u8) -> [IpAddr; 2] {
        [
            ipv4_from_octets(198, 51, 100, host),
            ipv6_from_prefix_and_host([0x2001, 0xdb8, 0, 0xc], host as u16),
        ]
    }

    /// Returns `10.20.0.host` and `fd00:20::host`, the addresses of a host on the inside network.
    pub const fn inside_segment_addresses(host: u8) -> [IpAddr; 2] {
        [ipv4_from_octets(10, 20, 0, host), ipv6_from_prefix_and_host([0xfd00, 0x20, 0, 0], host as u16)]
    }

    /// Returns `203.0.113.host` and `2001:db8:0:f::host`, the addresses of a host behind the
    /// router.
    pub const fn remote_segment_addresses(host: u8) -> [IpAddr; 2] {
        [ipv4_from_octets(203, 0, 113, host), ipv6_from_prefix_and_host([0x2001, 0xdb8, 0, 0xf], host as u16)]
    }

    /// The host part of the router's IP addresses. It is the same on all of the router's networks.
    pub const ROUTER_HOST_NUMBER: u8 = 1;
    /// The host part of the VIP monitor's IP addresses.
    pub const VIP_MONITOR_HOST_NUMBER: u8 = 9;
    /// The host part of the client's IP addresses.
    pub const CLIENT_HOST_NUMBER: u8 = 10;
    /// The host part of the first backend's IP addresses. Further backends are numbered
    /// consecutively.
    pub const FIRST_BACKEND_HOST_NUMBER: u8 = 11;
    /// The host part of the first VIP. Further VIPs may use the following numbers.
    pub const FIRST_VIP_HOST_NUMBER: u8 = 100;
    /// The host part of the first SNAT address.
    pub const FIRST_SNAT_HOST_NUMBER: u8 = 150;

    /// Returns the host part of the IP addresses of node `id`. It is the same on the service,
    /// cluster and inside networks.
    pub const fn node_ip_host_part(id: u8) -> u8 {
        // Skip the numbers used by the VIP monitor, the client and the backends.
        if id < 8 { 1 + id } else { 32 + id }
    }
}

/// Parameters of the standard topology.
#[derive(Clone, Copy, Debug)]
pub struct StandardTopology {
    /// Number of backends (`be1`, …) on the service segment (0..=20).
    pub service_segment_backend_count: u8,
    /// Number of backends (`bi1`, …) on the inside segment (0..=20). Their default gateway is the
    /// inside VIP.
    pub inside_segment_backend_count: u8,
    /// Whether the topology includes a router and a remote client behind that router.
    pub has_remote_client: bool,
    /// Number of balancers (`lb1`, …), 1..=3.
    pub balancer_count: u8,
    /// Whether there is a witness.
    pub has_witness: bool,
}

impl Default for StandardTopology {
    fn default() -> Self {
        StandardTopology {
            service_segment_backend_count: 3,
            inside_segment_backend_count: 0,
            has_remote_client: false,
            balancer_count: 2,
            has_witness: true,
        }
    }
}

impl From<StandardTopology> for Topology {
    fn from(sizes: StandardTopology) -> Topology {
        sizes.topology()
    }
}

impl Topology {
    /// Returns the host called `name`, for modification before the lab is built.
    ///
    /// # Panics
    /// Panics if there is no such host, which is a bug in the caller.
    pub fn host_mut(&mut self, name: &str) -> &mut HostSpec {
        self.hosts
            .iter_mut()
            .find(|h| h.name == name)
            .unwrap_or_else(|| panic!("the topology has no host \"{name}\""))
    }
}

impl StandardTopology {
    /// Builds the standard topology. The hosts `client` and `watch` (the VIP monitor) are on the
    /// service network. The balancers are on the service, cluster and inside networks, and the
    /// witness is only on the cluster network. Backends on the service network have the first VIP
    /// on `lo` for direct server return.
    pub fn topology(&self) -> Topology {
        let mut t = Topology {
            segments: vec![SERVICE_SEGMENT.into(), CLUSTER_SEGMENT.into()],
            ..Topology::default()
        };
        if self.inside_segment_backend_count > 0 {
            t.segments.push(INSIDE_SEGMENT.into());
        }
        let to_far: Vec<RouteSpec> = if self.has_remote_client {
            t.segments.push(REMOTE_SEGMENT.into());
            t.hosts.push(HostSpec {
                name: "router".into(),
                ip_forwarding: true,
                links: vec![
                    dual_stack_link(
                        SERVICE_SEGMENT,
                        0,
                        addr::service_segment_addresses(addr::ROUTER_HOST_NUMBER),
                    ),
                    dual_stack_link(
                        REMOTE_SEGMENT,
                        1,
                        addr::remote_segment_addresses(addr::ROUTER_HOST_NUMBER),
                    ),
                ],
                ..HostSpec::default()
            });
            t.hosts.push(HostSpec {
                name: "far".into(),
                links: vec![dual_stack_link(
                    REMOTE_SEGMENT,
                    0,
                    addr::remote_segment_addresses(addr::CLIENT_HOST_NUMBER),
                )],
                routes: addr::remote_segment_addresses(addr::ROUTER_HOST_NUMBER)
                    .map(RouteSpec::default_via)
                    .to_vec(),
                ..HostSpec::default()
            });
            addr::service_segment_addresses(addr::ROUTER_HOST_NUMBER).map(RouteSpec::default_via).to_vec()
        } else {
            Vec::new()
        };
        for (name, number) in [("client", addr::CLIENT_HOST_NUMBER), ("watch", addr::VIP_MONITOR_HOST_NUMBER)]
        {
            t.hosts.push(HostSpec {
                name: name.into(),
                links: vec![dual_stack_link(SERVICE_SEGMENT, 0, addr::service_segment_addresses(number))],
                routes: to_far.clone(),
                ..HostSpec::default()
            });
        }
        for id in 1..=self.balancer_count {
            let number = addr::node_ip_host_part(id);
            let mut links = vec![
                dual_stack_link(SERVICE_SEGMENT, 0, addr::service_segment_addresses(number)),
                dual_stack_link(CLUSTER_SEGMENT, 2, addr::cluster_segment_addresses(number)),
            ];
            if self.inside_segment_backend_count > 0 {
                links.push(dual_stack_link(INSIDE_SEGMENT, 1, addr::inside_segment_addresses(number)));
            }
            t.hosts.push(HostSpec {
                name: format!("lb{id}"),
                links,
                routes: to_far.clone(),
                ..HostSpec::default()
            });
        }
        if self.has_witness {
            let number = addr::node_ip_host_part(self.balancer_count + 1);
            t.hosts.push(HostSpec {
                name: "wit".into(),
                links: vec![dual_stack_link(CLUSTER_SEGMENT, 2, addr::cluster_segment_addresses(number))],
                ..HostSpec::default()
            });
        }
        for i in 0..self.service_segment_backend_count {
            t.hosts.push(HostSpec {
                name: format!("be{}", i + 1),
                links: vec![dual_stack_link(
                    SERVICE_SEGMENT,
                    0,
                    addr::service_segment_addresses(addr::FIRST_BACKEND_HOST_NUMBER + i),
                )],
                routes: to_far.clone(),
                loopback_addresses: addr::service_segment_addresses(addr::FIRST_VIP_HOST_NUMBER).to_vec(),
                ..HostSpec::default()
            });
        }
        for i in 0..self.inside_segment_backend_count {
            t.hosts.push(HostSpec {
                name: format!("bi{}", i + 1),
                links: vec![dual_stack_link(
                    INSIDE_SEGMENT,
                    0,
                    addr::inside_segment_addresses(addr::FIRST_BACKEND_HOST_NUMBER + i),
                )],
                routes: addr::inside_segment_addresses(addr::FIRST_VIP_HOST_NUMBER)
                    .map(RouteSpec::default_via)
                    .to_vec(),
                ..HostSpec::default()
            });
        }
        t
    }
}

/// Returns the interface `eth{number}` on `segment` with an IPv4 and an IPv6 address.
pub fn dual_stack_link(segment: &str, number: u8, [v4, v6]: [IpAddr; 2]) -> LinkSpec {
    LinkSpec {
        segment: segment.to_owned(),
        interface: format!("eth{number}"),
        addresses: vec![
            (v4, addr::IPV4_AND_IPV6_PREFIX_LENGTHS.0),
            (v6, addr::IPV4_AND_IPV6_PREFIX_LENGTHS.1),
        ],
        mtu: None,
    }
}
