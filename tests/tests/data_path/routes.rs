//! Compares the next hop of each reply with `ip route get CLIENT from VIP`, for random networks,
//! routes and rules. One data path runs through all seeds, so it must follow every change.
//!
//! `KOMAINU_SEEDS=500` sets the number of seeds.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::AsRawFd;
use std::time::{Duration, Instant};

use etherparse::PacketBuilder;
use komainu_lab::netns::Namespace;
use komainu_packet::lane::user_space::AfPacketConfig;
use komainu_packet::lane::{self, DataPathKind, SharedPacketDataPath};
use komainu_packet::netlink::Prefix;
use komainu_packet::plan::{Mode, Protocol};
use komainu_tests::data_path;
use komainu_tests::iproute::{ip_batch, try_ip_batch};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use socket2::{Domain, Socket, Type};

const DEFAULT_SEEDS: u64 = 60;
/// The interface `netN` is in `10.N.0.0`, where the host is `.2`, the routers `.1` and `.3`, and the
/// VIP `.100`.
const NETWORKS: [u8; 4] = [0, 1, 2, 3];
const TABLES: [u32; 3] = [100, 101, 5000];
const SERVICE_PORT: u16 = 5353;
const OWN_MAC: [u8; 6] = [2, 0, 0, 0, 0, 2];
/// The first bytes of each neighbour's MAC address. The others are its network and its position in
/// [`neighbours`].
const NEIGHBOUR_MAC_PREFIX: [u8; 4] = [2, 0, 0, 1];
const CLIENTS: [[u8; 4]; 12] = [
    [10, 0, 0, 7],
    [10, 1, 0, 7],
    [10, 1, 0, 200],
    [10, 1, 1, 7],
    [10, 2, 0, 7],
    [10, 3, 0, 200],
    [10, 9, 0, 7],
    [172, 16, 0, 7],
    [172, 16, 0, 200],
    [172, 16, 3, 7],
    [172, 17, 0, 7],
    [203, 0, 113, 7],
];

/// The interface and the next hop for each VIP and client. A client without a route is absent.
type NextHops = BTreeMap<(IpAddr, IpAddr), (u8, IpAddr)>;

/// An address family. Every IPv4 address and prefix of the test has an IPv6 counterpart.
#[derive(Clone, Copy, PartialEq)]
enum Family {
    Ipv4,
    Ipv6,
}

const FAMILIES: [Family; 2] = [Family::Ipv4, Family::Ipv6];

impl Family {
    fn option(self) -> &'static str {
        if self == Family::Ipv4 { "-4" } else { "-6" }
    }

    fn address(self, octets: [u8; 4]) -> IpAddr {
        let v4 = Ipv4Addr::from(octets);
        let v6 = Ipv6Addr::from_bits(0xfd00 << 112 | u128::from(v4.to_bits()) << 80 | 1);
        if self == Family::Ipv4 { v4.into() } else { v6.into() }
    }

    fn prefix_len(self, len: u8) -> u8 {
        if self == Family::Ipv4 || len == 0 { len } else { len + 16 }
    }

    fn prefix(self, octets: [u8; 4], len: u8) -> Prefix {
        Prefix::new(self.address(octets), self.prefix_len(len))
    }

    fn vip(self, network: u8) -> IpAddr {
        self.address([10, network, 0, 100])
    }

    fn backend(self, network: u8) -> IpAddr {
        self.address([10, 0, 0, 50 + network])
    }
}

fn neighbours() -> Vec<IpAddr> {
    let routers = NETWORKS.iter().flat_map(|network| [1, 3].map(|host| [10, *network, 0, host]));
    routers.chain(CLIENTS).flat_map(|octets| FAMILIES.map(|family| family.address(octets))).collect()
}

/// Draws the commands that configure one address family.
struct SiteGenerator {
    rng: StdRng,
    family: Family,
    /// Whether a rule has `suppress_prefixlength`. Komainu lets it suppress an unreachable IPv6 route,
    /// which the kernel may not do, so such a site has no unreachable IPv6 routes.
    may_suppress: bool,
}

impl SiteGenerator {
    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        *choices.choose(&mut self.rng).unwrap()
    }

    fn destination(&mut self) -> Prefix {
        let (client, len) = (self.pick(&CLIENTS), self.pick(&[8, 12, 16, 23, 24, 25, 32]));
        self.family.prefix(client, len)
    }

    fn route(&mut self, to: Prefix, table: &str) -> String {
        let (network, host, metric) = (self.pick(&NETWORKS), self.pick(&[1, 3]), self.pick(&[2000, 2001]));
        let router = self.family.address([10, network, 0, host]);
        let route = match self.rng.random_range(0..10) {
            0 if self.family == Family::Ipv4 || !self.may_suppress => {
                format!("{} {to}", self.pick(&["unreachable", "blackhole", "prohibit"]))
            }
            1 if table != "main" => format!("throw {to}"),
            2 => format!("{to} dev net{network}"),
            _ => format!("{to} via {router} dev net{network} onlink"),
        };
        format!("route replace {route} table {table} metric {metric}\n")
    }

    fn rule(&mut self, priority: u32) -> String {
        let (network, len, table) =
            (self.pick(&NETWORKS), self.pick(&[8, 15, 24, 24, 32]), self.pick(&TABLES));
        let from = format!("from {}", self.family.prefix([10, network, 0, 100], len));
        let (to, later) = (self.destination(), priority + self.pick(&[1, 2, 3]));
        let short = self.pick(&[0, 0, 16, 24]);
        let suppress = match self.may_suppress {
            true => format!("suppress_prefixlength {}", self.family.prefix_len(short)),
            false => String::new(),
        };
        let rule = match self.rng.random_range(0..20) {
            0 => format!("to {to} lookup main"),
            1 => format!("not to {to} lookup main {suppress}"),
            2 => format!("from all lookup main {suppress}"),
            3 => format!("to {to} goto {later}"),
            4 => format!("from all fwmark 5 lookup {table}"),
            5 => format!("{from} {} lookup {table}", self.pick(&["iif net1", "oif net1", "fwmark 5"])),
            6 => format!("{from} {} lookup {table}", self.pick(&["iif lo", "fwmark 0/0xff"])),
            7 => format!("{from} to {to} {}", self.pick(&["unreachable", "prohibit", "lookup main"])),
            8 => format!("{from} goto {later}"),
            9 | 10 => format!("{from} to {to} lookup {table}"),
            11 | 12 => format!("{from} lookup {table} {suppress}"),
            _ => format!("{from} lookup {table}"),
        };
        format!("rule add priority {priority} {rule}\n")
    }

    fn commands(&mut self) -> String {
        let (family, mut commands) = (self.family, String::new());
        for network in NETWORKS {
            let len = self.pick(&[16, 23, 24, 25]);
            let (own, subnet) =
                (family.address([10, network, 0, 2]), family.prefix([10, network, 0, 0], len));
            let flags = if family == Family::Ipv6 { "nodad" } else { "" };
            let _ = writeln!(commands, "address add {own}/{} dev net{network} {flags}", subnet.len);
            // Komainu deliberately acts as if every table had the route to the VIP's own subnet.
            for table in TABLES {
                let _ = writeln!(commands, "route replace {subnet} dev net{network} table {table} metric 1");
            }
            for (position, address) in neighbours().iter().enumerate().skip(family as usize).step_by(2) {
                let mac = format!("02:00:00:01:{network:02x}:{position:02x}");
                let _ = writeln!(commands, "neighbour replace {address} lladdr {mac} dev net{network}");
            }
        }
        for table in TABLES.map(|id| id.to_string()).iter().map(String::as_str).chain(["main"]) {
            if self.rng.random_bool(0.7) {
                commands += &self.route(family.prefix([0; 4], 0), table);
            }
            for _ in 0..self.pick(&[0, 0, 2, 12]) {
                let to = self.destination();
                // The kernel checks that no route of the main table leads to a router through another
                // interface.
                if table != "main" || !family.prefix([10, 0, 0, 0], 14).covers(to) {
                    commands += &self.route(to, table);
                }
            }
        }
        for priority in 1000..1000 + self.pick(&[0, 2, 5, 10]) {
            commands += &self.rule(priority);
        }
        commands
    }
}

/// Replaces the addresses, routes and rules of one family. Returns the commands.
fn configure_site(family: Family, seed: u64) -> String {
    let mut removals = String::new();
    for network in NETWORKS {
        let _ = writeln!(removals, "address flush dev net{network}");
    }
    for table in TABLES {
        let _ = writeln!(removals, "route flush table {table}");
    }
    removals += "route flush table main proto boot\n";
    removals.extend((1000..1010).map(|priority| format!("rule del priority {priority}\n")));
    try_ip_batch(&[family.option(), "-force"], &removals);
    let commands = SiteGenerator {
        rng: StdRng::seed_from_u64(2 * seed + family as u64),
        family,
        may_suppress: !seed.is_multiple_of(3),
    }
    .commands();
    ip_batch(&[family.option()], &commands);
    commands
}

fn kernel_next_hops() -> NextHops {
    let mut queries = String::new();
    for (family, network, client) in all_replies() {
        let _ = writeln!(queries, "route get {client} from {}", family.vip(network));
    }
    let output = String::from_utf8(try_ip_batch(&["-force"], &queries).stdout).unwrap();
    let parse = |line: &str| {
        let words: Vec<&str> = line.split_whitespace().collect();
        let after = |keyword| words.windows(2).find(|pair| pair[0] == keyword).map(|pair| pair[1]);
        let client: IpAddr = words.first()?.parse().ok()?;
        let network = after("dev")?.strip_prefix("net")?.parse().unwrap();
        let next_hop = after("via").map_or(client, |router| router.parse().unwrap());
        Some(((after("from").unwrap().parse().unwrap(), client), (network, next_hop)))
    };
    output.lines().filter_map(parse).collect()
}

/// Returns the family, the VIP's network and the client of each reply.
fn all_replies() -> Vec<(Family, u8, IpAddr)> {
    let of_vip = |family: Family, network| CLIENTS.map(|client| (family, network, family.address(client)));
    FAMILIES.iter().flat_map(|family| NETWORKS.map(|network| of_vip(*family, network))).flatten().collect()
}

/// A data path with a `nat-transparent` service on each VIP, and the other ends of its cables.
struct Balancer {
    data_path: SharedPacketDataPath,
    /// Sends the backends' frames.
    sender: Socket,
    /// Receives the frames that the data path has transmitted.
    receiver: Socket,
    round: u32,
}

impl Balancer {
    fn start(kind: DataPathKind) -> Balancer {
        let mut commands = "link set lo up\n".to_owned();
        for n in NETWORKS {
            let _ =
                writeln!(commands, "link add net{n} address 02:00:00:00:00:02 type veth peer name cable{n}");
            let _ = writeln!(
                commands,
                "link set net{n} up\nlink set cable{n} addrgenmode none\nlink set cable{n} up"
            );
            // `ip route get` accepts only a local source address.
            commands.extend(
                FAMILIES.map(|family| format!("address add {} dev lo noprefixroute\n", family.vip(n))),
            );
        }
        ip_batch(&[], &commands);
        let config = AfPacketConfig::new("net0", NETWORKS[1..].iter().map(|n| format!("net{n}")));
        let data_path = lane::start_data_path_of_kind(kind, config).unwrap();
        let vips: Vec<IpAddr> = FAMILIES.iter().flat_map(|family| NETWORKS.map(|n| family.vip(n))).collect();
        let inside_vips = FAMILIES.map(|family| family.address([10, 0, 0, 99]));
        let mut plan = data_path::plan_without_services(1, &vips, &inside_vips, &[]);
        for (family, n) in FAMILIES.iter().flat_map(|family| NETWORKS.map(|n| (family, n))) {
            let backends = [family.backend(n)];
            data_path::add_service(
                &mut plan,
                family.vip(n),
                SERVICE_PORT,
                Protocol::Udp,
                Mode::NatTransparent,
                &backends,
            );
        }
        plan.services.iter_mut().for_each(|service| service.track_udp = false);
        data_path.install_plan(plan).unwrap();
        data_path::grant_lease(&data_path, Duration::from_secs(3600));
        let receiver = open_packet_socket(0, libc::ETH_P_ALL);
        receiver.set_read_timeout(Some(Duration::from_millis(10))).unwrap();
        nix::sys::socket::setsockopt(&receiver, nix::sys::socket::sockopt::RcvBufForce, &(4 << 20)).unwrap();
        let sender = open_packet_socket(nix::net::if_::if_nametoindex("cable0").unwrap(), 0);
        Balancer { data_path, sender, receiver, round: 0 }
    }

    /// Returns the number of replies that had no route, and the number that the eBPF program has
    /// passed to the engine.
    fn unrouted_and_punted(&self) -> (u64, u64) {
        let counters = self.data_path.counters();
        let find =
            |all: &[(&str, u64)], name| all.iter().find(|(known, _)| *known == name).map_or(0, |(_, n)| *n);
        let has_ebpf = self.data_path.kind() != DataPathKind::AfPacket;
        (find(&counters.drops, "no_route"), if has_ebpf { find(&counters.events, "frames_sent") } else { 0 })
    }

    /// Sends every reply through the data path. Returns the next hops, or `None` if a reply was lost
    /// or the eBPF program could not route it.
    fn observe_next_hops(&mut self) -> Option<NextHops> {
        self.round += 1;
        let (replies, before, neighbours) = (all_replies(), self.unrouted_and_punted(), neighbours());
        for (family, network, client) in &replies {
            let builder = PacketBuilder::ethernet2([2, 0, 0, 0, 0, 50], OWN_MAC);
            let builder = match (family.backend(*network), *client) {
                (IpAddr::V4(from), IpAddr::V4(to)) => builder.ipv4(from.octets(), to.octets(), 64),
                (IpAddr::V6(from), IpAddr::V6(to)) => builder.ipv6(from.octets(), to.octets(), 64),
                _ => unreachable!("both addresses have one family"),
            };
            let mut frame = Vec::new();
            builder.udp(SERVICE_PORT, 40000).write(&mut frame, &self.round.to_be_bytes()).unwrap();
            self.sender.write_all(&frame).unwrap();
        }
        let (mut observed, deadline) = (NextHops::new(), Instant::now() + Duration::from_secs(2));
        let mut buffer = [0; 2048];
        while Instant::now() < deadline {
            while let Ok(len) = self.receiver.read(&mut buffer) {
                let frame = &buffer[..len];
                if frame.starts_with(&NEIGHBOUR_MAC_PREFIX) && frame.ends_with(&self.round.to_be_bytes()) {
                    observed
                        .insert(source_and_destination(frame), (frame[4], neighbours[usize::from(frame[5])]));
                }
            }
            let now = self.unrouted_and_punted();
            if observed.len() as u64 + now.0 - before.0 == replies.len() as u64 {
                return (now.1 == before.1).then_some(observed);
            }
        }
        None
    }
}

fn source_and_destination(frame: &[u8]) -> (IpAddr, IpAddr) {
    let v4 = |at: usize| IpAddr::from(<[u8; 4]>::try_from(&frame[at..at + 4]).unwrap());
    let v6 = |at: usize| IpAddr::from(<[u8; 16]>::try_from(&frame[at..at + 16]).unwrap());
    if frame[14] >> 4 == 4 { (v4(26), v4(30)) } else { (v6(22), v6(38)) }
}

/// Opens a packet socket on one interface, or on all if `ifindex` is 0.
fn open_packet_socket(ifindex: u32, ethertype: i32) -> Socket {
    let socket = Socket::new(Domain::from(libc::AF_PACKET), Type::from(libc::SOCK_RAW), None).unwrap();
    // SAFETY: all zero bytes are a valid `sockaddr_ll`.
    let mut address: libc::sockaddr_ll = unsafe { std::mem::zeroed() };
    (address.sll_family, address.sll_ifindex) = (libc::AF_PACKET as u16, ifindex as i32);
    address.sll_protocol = (ethertype as u16).to_be();
    // SAFETY: the pointer and the length describe `address`, which outlives the call.
    let result =
        unsafe { libc::bind(socket.as_raw_fd(), (&raw const address).cast(), size_of_val(&address) as u32) };
    assert_eq!(result, 0, "{}", std::io::Error::last_os_error());
    socket
}

fn compare_with_the_kernel(kind: DataPathKind) {
    let seeds = std::env::var("KOMAINU_SEEDS").map_or(DEFAULT_SEEDS, |text| text.parse().unwrap());
    let mut balancer = Balancer::start(kind);
    let mut source_dependent = 0;
    for seed in 0..seeds {
        let commands = FAMILIES.map(|family| configure_site(family, seed)).concat();
        let (expected, deadline) = (kernel_next_hops(), Instant::now() + Duration::from_secs(20));
        loop {
            let observed = balancer.observe_next_hops();
            if observed.as_ref() == Some(&expected) {
                break;
            } else if Instant::now() > deadline {
                let observed = observed.expect("a reply was lost, or the eBPF program did not route it");
                let keys =
                    expected.keys().chain(observed.keys()).filter(|k| expected.get(k) != observed.get(k));
                let differences =
                    keys.map(|k| format!("{k:?}: {:?} instead of {:?}\n", observed.get(k), expected.get(k)));
                let site = commands.lines().filter(|line| !line.starts_with("neighbour")).collect::<Vec<_>>();
                panic!("seed {seed}:\n{}{}", differences.collect::<String>(), site.join("\n"));
            }
        }
        let differs = |(family, network, client): &(Family, u8, IpAddr)| {
            expected.get(&(family.vip(*network), *client)) != expected.get(&(family.vip(0), *client))
        };
        source_dependent += all_replies().iter().filter(|reply| differs(reply)).count() as u64;
    }
    println!("{source_dependent} of {} next hops depended on the VIP", seeds * all_replies().len() as u64);
    assert!(source_dependent > seeds, "the rules had hardly any effect");
}

#[test]
fn engine_routes_replies_as_the_kernel_does() {
    Namespace::create("routes").unwrap().run(|| compare_with_the_kernel(DataPathKind::AfPacket));
}

#[test]
fn ebpf_program_routes_replies_as_the_kernel_does() {
    Namespace::create("routes").unwrap().run(|| compare_with_the_kernel(DataPathKind::Tc));
}
