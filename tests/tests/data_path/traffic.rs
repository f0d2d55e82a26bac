//! The data path carries real TCP and UDP traffic intact between hosts, in every forwarding mode
//! and both address families.

use std::io::{Read, Write};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::{Duration, Instant};

use aya::EbpfLoader;
use aya::maps::PerCpuArray;
use aya::programs::tc::{SchedClassifier, TcAttachType, qdisc_add_clsact};
use komainu_lab::Host;
use komainu_lab::topology::{RouteSpec, SERVICE_SEGMENT, addr};
use komainu_lab::{Lab, StandardTopology};
use komainu_packet::lane::user_space::AfPacketConfig;
use komainu_packet::lane::{DataPathKind, FlowFilter, SharedPacketDataPath};
use komainu_packet::plan::{ForwardingPlan, Mode, Protocol};
use komainu_tests::data_path::{self, GROUP_ID};
use komainu_tests::kit::{Backend, Behaviour};

static SKB_LAYOUT_PROBE_OBJECT: &[u8] = aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/linear.o"));

const MIB: usize = 1 << 20;
const ANSWER_TIMEOUT: Duration = Duration::from_secs(20);
/// A lease duration that outlasts every test. A short lease would expire permanently if the renewal
/// thread stalled.
const LEASE_DURATION: Duration = Duration::from_secs(3600);
const TCP_BASE_PORT: u16 = 8080;
const UDP_BASE_PORT: u16 = 5353;

/// A lab with a running data path. `client`, `lb1` and `be1` (with the VIP on `lo`) are on the
/// service segment. `bi1` is on the inside segment and routes through the inside VIP.
struct TrafficFixture {
    lab: Lab,
    data_path: SharedPacketDataPath,
}

const FORWARDING_MODES: [Mode; 3] = [Mode::Dsr, Mode::Nat, Mode::NatTransparent];

/// Returns the VIP for a forwarding mode and an address family (0 is IPv4, 1 is IPv6). Each mode
/// has its own VIP.
fn vip(mode: Mode, family: usize) -> IpAddr {
    let host = match mode {
        Mode::Dsr => addr::FIRST_VIP_HOST_NUMBER,
        Mode::Nat => addr::FIRST_VIP_HOST_NUMBER + 1,
        Mode::NatTransparent => addr::FIRST_VIP_HOST_NUMBER + 2,
        Mode::Tunnel(_) => addr::FIRST_VIP_HOST_NUMBER + 3,
    };
    addr::service_segment_addresses(host)[family]
}

fn backend_for_mode(mode: Mode, family: usize) -> (&'static str, IpAddr) {
    match mode {
        Mode::Dsr => ("be1", addr::service_segment_addresses(addr::FIRST_BACKEND_HOST_NUMBER)[family]),
        _ => ("bi1", addr::inside_segment_addresses(addr::FIRST_BACKEND_HOST_NUMBER)[family]),
    }
}

/// Returns the host and the address on which the backend for a mode listens.
fn backend_listen_address(mode: Mode, family: usize) -> (&'static str, IpAddr) {
    match mode {
        Mode::Dsr => ("be1", vip(mode, family)),
        _ => backend_for_mode(mode, family),
    }
}

/// Returns a separate port for each mode, because in `nat-transparent` a backend port can belong to
/// only one service.
fn port_for_mode(base: u16, mode: Mode) -> u16 {
    base + FORWARDING_MODES.iter().position(|m| *m == mode).unwrap() as u16
}

fn forwarding_plan(revision: u64) -> ForwardingPlan {
    let vips: Vec<IpAddr> = FORWARDING_MODES.iter().flat_map(|m| [vip(*m, 0), vip(*m, 1)]).collect();
    let mut plan = data_path::plan_without_services(
        revision,
        &vips,
        &addr::inside_segment_addresses(addr::FIRST_VIP_HOST_NUMBER),
        &addr::inside_segment_addresses(addr::FIRST_SNAT_HOST_NUMBER),
    );
    for mode in FORWARDING_MODES {
        for family in 0..2 {
            for (protocol, base) in [(Protocol::Tcp, TCP_BASE_PORT), (Protocol::Udp, UDP_BASE_PORT)] {
                let to = [backend_for_mode(mode, family).1];
                data_path::add_service(
                    &mut plan,
                    vip(mode, family),
                    port_for_mode(base, mode),
                    protocol,
                    mode,
                    &to,
                );
            }
        }
    }
    plan
}

impl TrafficFixture {
    fn build(kind: DataPathKind) -> TrafficFixture {
        let topology = StandardTopology {
            service_segment_backend_count: 1,
            inside_segment_backend_count: 1,
            has_remote_client: false,
            balancer_count: 1,
            has_witness: false,
        };
        let lab = Lab::build(&topology.topology()).unwrap();
        let lane = data_path::start_data_path(
            &lab,
            "lb1",
            kind,
            AfPacketConfig::new("eth0", Some("eth1".to_owned())),
        )
        .unwrap();
        lane.install_plan(forwarding_plan(1)).unwrap();
        data_path::grant_lease(&lane, LEASE_DURATION);
        lane.announce_vips(GROUP_ID);
        TrafficFixture { lab, data_path: lane }
    }

    fn connect(&self, mode: Mode, family: usize) -> TcpStream {
        let to = SocketAddr::new(vip(mode, family), port_for_mode(TCP_BASE_PORT, mode));
        let stream = self
            .lab
            .host("client")
            .run_in_namespace(|| TcpStream::connect_timeout(&to, ANSWER_TIMEOUT))
            .unwrap_or_else(|e| {
                panic!("{mode:?} {to}: {e}; {:?}", nonzero_counters(&self.data_path.counters().drops))
            });
        stream.set_read_timeout(Some(ANSWER_TIMEOUT)).unwrap();
        stream.set_write_timeout(Some(ANSWER_TIMEOUT)).unwrap();
        stream
    }
}

fn nonzero_counters(counters: &[(&'static str, u64)]) -> Vec<(&'static str, u64)> {
    counters.iter().copied().filter(|(_, n)| *n > 0).collect()
}

/// A byte stream in which every 8-byte word is unique, so that any loss, reordering or duplication
/// is detected.
struct TestPattern(u64);

impl TestPattern {
    fn fill(&mut self, buffer: &mut [u8]) {
        for word in buffer.as_chunks_mut::<8>().0 {
            self.0 = self.0.wrapping_add(1);
            word.copy_from_slice(&(self.0.wrapping_mul(0x9e37_79b9_7f4a_7c15)).to_le_bytes());
        }
    }
}

fn send_test_pattern(mut stream: &TcpStream, bytes: usize) -> std::io::Result<()> {
    let (mut pattern, mut chunk) = (TestPattern(0), vec![0; 64 * 1024]);
    for _ in 0..bytes / chunk.len() {
        pattern.fill(&mut chunk);
        stream.write_all(&chunk)?;
    }
    stream.shutdown(Shutdown::Write)
}

/// Reads the stream to its end, asserts that it matches the pattern, and returns its length.
fn read_and_verify_test_pattern(mut stream: &TcpStream) -> std::io::Result<usize> {
    let (mut pattern, mut got, mut wanted) = (TestPattern(0), vec![0; 64 * 1024], vec![0; 64 * 1024]);
    let mut total = 0;
    loop {
        let mut have = 0;
        while have < got.len() {
            match stream.read(&mut got[have..])? {
                0 => break,
                n => have += n,
            }
        }
        pattern.fill(&mut wanted);
        assert!(got[..have] == wanted[..have], "the stream differs within 64 KiB after byte {total}");
        total += have;
        if have < got.len() {
            return Ok(total);
        }
    }
}

fn tcp_transfer_of_100_mib_arrives_intact_in_every_mode_and_family(kind: DataPathKind) {
    let fixture = TrafficFixture::build(kind);
    for mode in FORWARDING_MODES {
        for family in 0..2 {
            let (host, at) = backend_listen_address(mode, family);
            let listener = fixture
                .lab
                .host(host)
                .run_in_namespace(|| TcpListener::bind((at, port_for_mode(TCP_BASE_PORT, mode))))
                .unwrap();
            let server = std::thread::spawn(move || {
                let (stream, peer) = listener.accept().unwrap();
                stream.set_read_timeout(Some(ANSWER_TIMEOUT)).unwrap();
                let up = read_and_verify_test_pattern(&stream).unwrap();
                send_test_pattern(&stream, 100 * MIB).unwrap();
                (up, peer)
            });
            let start = Instant::now();
            let stream = fixture.connect(mode, family);
            send_test_pattern(&stream, 100 * MIB).unwrap();
            let down = read_and_verify_test_pattern(&stream).unwrap();
            let (up, peer) = server.join().unwrap();
            assert_eq!((up, down), (100 * MIB, 100 * MIB), "{mode:?}, family {family}");
            let client = stream.local_addr().unwrap();
            match mode {
                Mode::Nat => {
                    assert_eq!(
                        peer.ip(),
                        addr::inside_segment_addresses(addr::FIRST_SNAT_HOST_NUMBER)[family]
                    )
                }
                _ => assert_eq!(peer, client),
            }
            println!("{mode:?} family {family}: 200 MiB in {:?}", start.elapsed());
        }
    }
    let counters = fixture.data_path.counters();
    println!("{:?}", nonzero_counters(&counters.events));
    let count = |name: &str| counters.events.iter().find(|(n, _)| *n == name).map_or(0, |(_, n)| *n);
    if kind != DataPathKind::AfPacket {
        let all = count("forwarded") + count("returned");
        assert!(
            count("frames_sent") * 50 < all,
            "the engine sent too many of {all} frames instead of the eBPF program"
        );
    }
}

/// Regression test: the tc program made the kernel copy every IPv4 GSO packet. The program always
/// pulled the maximum header length into the socket buffer's linear area.
#[test]
fn tc_program_does_not_copy_gso_packets() {
    let fixture = TrafficFixture::build(DataPathKind::Tc);
    for mode in FORWARDING_MODES {
        let (host, at) = backend_listen_address(mode, 0);
        let server = fixture.lab.host(host);
        let mut programs = EbpfLoader::new().load(SKB_LAYOUT_PROBE_OBJECT).unwrap();
        let program: &mut SchedClassifier = programs.program_mut("linear").unwrap().try_into().unwrap();
        program.load().unwrap();
        server.run_in_namespace(|| {
            // On kernels without tcx links, a filter can be attached only after the `clsact` qdisc
            // has been added.
            let _ = qdisc_add_clsact(c"eth0");
            program.attach(c"eth0", TcAttachType::Ingress).unwrap();
        });
        let listener =
            server.run_in_namespace(|| TcpListener::bind((at, port_for_mode(TCP_BASE_PORT, mode)))).unwrap();
        let reader = std::thread::spawn(move || {
            let (stream, _) = listener.accept().unwrap();
            stream.set_read_timeout(Some(ANSWER_TIMEOUT)).unwrap();
            read_and_verify_test_pattern(&stream).unwrap()
        });
        send_test_pattern(&fixture.connect(mode, 0), 20 * MIB).unwrap();
        assert_eq!(reader.join().unwrap(), 20 * MIB);
        let counted = PerCpuArray::<_, u64>::try_from(programs.map("super_frames").unwrap()).unwrap();
        let [all, moved] = [0, 1].map(|which| counted.get(&which, 0).unwrap().iter().sum::<u64>());
        assert!(all > 20, "{mode:?}: {all} super-frames for 20 MiB");
        assert_eq!(moved, 0, "{mode:?}: some of {all} super-frames were copied");
    }
}

/// Tests that offloaded (partial) checksums are correct once completed. A veth pair normally
/// neither completes nor verifies them. This test disables checksum offload, so that the balancer
/// completes them on transmit as a NIC would.
#[test]
fn partial_checksums_are_correct_after_completion() {
    let fixture = TrafficFixture::build(DataPathKind::Tc);
    fixture.lab.host("lb1").disable_checksum_offload().unwrap();
    for (mode, family) in
        [Mode::Nat, Mode::NatTransparent].into_iter().flat_map(|mode| [(mode, 0), (mode, 1)])
    {
        let (host, at) = backend_listen_address(mode, family);
        let _server =
            start_echo_server(fixture.lab.host(host), (at, port_for_mode(TCP_BASE_PORT, mode)).into());
        let (mut stream, mut answer) = (fixture.connect(mode, family), [0]);
        stream.write_all(&[7]).and_then(|()| stream.read_exact(&mut answer)).unwrap();
        drop(stream);

        let server = fixture
            .lab
            .host(host)
            .run_in_namespace(|| UdpSocket::bind((at, port_for_mode(UDP_BASE_PORT, mode))))
            .unwrap();
        let client = fixture
            .lab
            .host("client")
            .run_in_namespace(|| {
                UdpSocket::bind((addr::service_segment_addresses(addr::CLIENT_HOST_NUMBER)[family], 0))
            })
            .unwrap();
        [&server, &client].iter().for_each(|socket| socket.set_read_timeout(Some(ANSWER_TIMEOUT)).unwrap());
        // Send several datagrams, because the first ones may take the slow path.
        for number in 0..10 {
            client.send_to(&[number], (vip(mode, family), port_for_mode(UDP_BASE_PORT, mode))).unwrap();
            let (_, from) = server.recv_from(&mut answer).unwrap();
            server.send_to(&answer, from).unwrap();
            client.recv(&mut answer).unwrap();
            assert_eq!(answer, [number], "{mode:?}, family {family}");
        }
    }
}

/// Starts a server that echoes one byte, and then waits for the client to close the connection first.
fn start_echo_server(host: &Host, address: SocketAddr) -> Backend {
    let echo = Behaviour::tcp(|connection| {
        let mut byte = [0];
        connection.read_exact(&mut byte)?;
        connection.write_all(&byte)?;
        connection.read_until_closed().map(drop)
    });
    host.run_in_namespace(|| Backend::start(address, echo)).unwrap()
}

/// The eBPF program must create flows itself. When user space created them, each full NAT
/// connection sent four frames to user space.
fn full_nat_connections_are_opened_and_closed_in_the_kernel(kind: DataPathKind) {
    const CONNECTION_COUNT: usize = 300;
    let fixture = TrafficFixture::build(kind);
    // Shorten the TCP idle timeout, so that closed flows expire quickly. A closed flow is kept
    // during the backend's TIME_WAIT, but never for longer than the idle timeout.
    let mut brief = forwarding_plan(2);
    brief.services.iter_mut().for_each(|service| service.tcp_idle_timeout = ANSWER_TIMEOUT);
    fixture.data_path.install_plan(brief).unwrap();
    let count = |names: &[&str]| {
        let counters = fixture.data_path.counters();
        counters.events.iter().filter(|(n, _)| names.contains(n)).map(|(_, n)| *n).sum::<u64>()
    };
    for family in 0..2 {
        let (host, at) = backend_listen_address(Mode::Nat, family);
        let _server =
            start_echo_server(fixture.lab.host(host), (at, port_for_mode(TCP_BASE_PORT, Mode::Nat)).into());
        let exchange = |byte: u8| {
            let mut stream = fixture.connect(Mode::Nat, family);
            stream.write_all(&[byte]).unwrap();
            let mut back = [0];
            let n = stream.read(&mut back).unwrap();
            (n, back[0], stream)
        };
        // The first connection may have to wait for neighbour resolution.
        assert_eq!(exchange(1).0, 1);
        let ups = ["up_flow", "up_segment", "up_unsteady", "up_note", "up_neighbour"];
        let before = count(&ups);
        let streams: Vec<_> = (0..CONNECTION_COUNT)
            .map(|n| {
                let (length, byte, stream) = exchange(n as u8 & 0x7f);
                assert_eq!((length, byte), (1, n as u8 & 0x7f));
                stream
            })
            .collect();
        let list_flows = || fixture.data_path.flows(&FlowFilter::default(), 10_000);
        let flows = list_flows();
        let clients: Vec<SocketAddr> =
            streams.into_iter().map(|stream| stream.local_addr().unwrap()).collect();
        komainu_lab::cluster::wait_for("the connections to close", ANSWER_TIMEOUT, || {
            let open = list_flows().len();
            (open == 0).then_some(()).ok_or(format!("{open} flows are listed"))
        })
        .unwrap();
        if kind != DataPathKind::AfPacket {
            let up = count(&ups) - before;
            // Allow a few frames to reach user space: a neighbour entry may need confirmation, and
            // a client may reuse a port.
            assert!(
                up < CONNECTION_COUNT as u64 / 20,
                "{up} frames of {CONNECTION_COUNT} connections were punted"
            );
        }
        // The engine tracks every connection, each with its own SNAT port.
        let mut ports = std::collections::BTreeSet::new();
        for client in clients {
            let flow = flows.iter().find(|f| f.client == client);
            let flow = flow.unwrap_or_else(|| panic!("no flow is listed for {client}"));
            assert!(ports.insert(flow.snat), "SNAT address {:?} was allocated twice", flow.snat);
        }
    }
    // All flows must expire by their idle timeout.
    let start = Instant::now();
    while fixture.data_path.counters().flows > 0 {
        assert!(
            start.elapsed() < ANSWER_TIMEOUT * 2,
            "{} flows have not expired",
            fixture.data_path.counters().flows
        );
        std::thread::sleep(Duration::from_millis(100));
    }
}

fn first_datagram_of_a_new_client_is_answered(kind: DataPathKind) {
    let fixture = TrafficFixture::build(kind);
    for (i, mode) in FORWARDING_MODES.into_iter().enumerate() {
        for family in 0..2 {
            let (host, at) = backend_listen_address(mode, family);
            let server = fixture
                .lab
                .host(host)
                .run_in_namespace(|| UdpSocket::bind((at, port_for_mode(UDP_BASE_PORT, mode))))
                .unwrap();
            server.set_read_timeout(Some(ANSWER_TIMEOUT)).unwrap();
            let echo = std::thread::spawn(move || {
                let mut buffer = [0; 64];
                let (n, from) = server.recv_from(&mut buffer).unwrap();
                server.send_to(&buffer[..n], from).unwrap();
            });
            // Use a client address that is new to the network, so that the balancer's kernel has to
            // resolve it.
            let fresh = addr::service_segment_addresses(200 + 2 * i as u8)[family];
            let prefix = if family == 0 { 24 } else { 64 };
            let host = fixture.lab.host("client");
            host.add_address(SERVICE_SEGMENT, fresh, prefix).unwrap();
            let client = host.run_in_namespace(|| UdpSocket::bind((fresh, 0))).unwrap();
            client.set_read_timeout(Some(Duration::from_secs(3))).unwrap();
            client.send_to(b"once", (vip(mode, family), port_for_mode(UDP_BASE_PORT, mode))).unwrap();
            let mut buffer = [0; 64];
            let (n, from) = client.recv_from(&mut buffer).unwrap_or_else(|e| {
                panic!(
                    "{mode:?} family {family}: {e}; {:?}",
                    nonzero_counters(&fixture.data_path.counters().drops)
                )
            });
            assert_eq!((&buffer[..n], from.ip()), (&b"once"[..], vip(mode, family)));
            echo.join().unwrap();
        }
    }
}

fn removed_service_stops_forwarding_as_soon_as_the_change_is_installed(kind: DataPathKind) {
    let fixture = TrafficFixture::build(kind);
    let (host, at) = backend_listen_address(Mode::Nat, 0);
    let server = fixture
        .lab
        .host(host)
        .run_in_namespace(|| UdpSocket::bind((at, port_for_mode(UDP_BASE_PORT, Mode::Nat))))
        .unwrap();
    server.set_read_timeout(Some(Duration::from_secs(3))).unwrap();
    let client = fixture
        .lab
        .host("client")
        .run_in_namespace(|| {
            UdpSocket::bind((addr::service_segment_addresses(addr::CLIENT_HOST_NUMBER)[0], 0))
        })
        .unwrap();
    let to = (vip(Mode::Nat, 0), port_for_mode(UDP_BASE_PORT, Mode::Nat));
    let mut buffer = [0; 64];

    client.send_to(b"before", to).unwrap();
    assert_eq!(server.recv(&mut buffer).unwrap(), 6);
    let mut without = forwarding_plan(2);
    without.services.retain(|s| s.mode != Mode::Nat);
    fixture.data_path.install_plan(without).unwrap();
    assert_eq!(fixture.data_path.installed_plan_revision(), 2);
    client.send_to(b"between", to).unwrap();
    let dropped =
        || fixture.data_path.counters().drops.iter().any(|(reason, n)| *reason == "no_service" && *n > 0);
    let start = Instant::now();
    while !dropped() {
        assert!(
            start.elapsed() < ANSWER_TIMEOUT,
            "{:?}",
            nonzero_counters(&fixture.data_path.counters().drops)
        );
    }
    fixture.data_path.install_plan(forwarding_plan(3)).unwrap();
    client.send_to(b"after", to).unwrap();
    assert_eq!(
        server.recv(&mut buffer).unwrap(),
        5,
        "a datagram was forwarded while its service was removed"
    );
}

/// Docker, libvirt and k3s enable IP forwarding, possibly while the data path is running. Service
/// traffic must still be sent exactly once. The kernel routes all other traffic, so backends can
/// reach other hosts through an inside VIP.
fn ip_forwarding_does_not_duplicate_service_traffic_and_routes_the_rest(kind: DataPathKind) {
    const DATAGRAM_COUNT: u8 = 20;
    let fixture = TrafficFixture::build(kind);
    let (lab, balancer) = (&fixture.lab, fixture.lab.host("lb1"));
    for key in ["ipv4/ip_forward", "ipv6/conf/all/forwarding"] {
        balancer.set_sysctl(key, "1").unwrap();
    }
    for mode in [Mode::Nat, Mode::NatTransparent] {
        for family in 0..2 {
            let bind = |host: &str, at: IpAddr, port: u16| {
                let socket = lab.host(host).run_in_namespace(|| UdpSocket::bind((at, port))).unwrap();
                socket.set_read_timeout(Some(Duration::from_secs(3))).unwrap();
                socket
            };
            let (host, at) = backend_listen_address(mode, family);
            let server = bind(host, at, port_for_mode(UDP_BASE_PORT, mode));
            let client = bind("client", addr::service_segment_addresses(addr::CLIENT_HOST_NUMBER)[family], 0);
            let service = SocketAddr::new(vip(mode, family), port_for_mode(UDP_BASE_PORT, mode));
            let mut got = [0; 8];
            for n in 0..DATAGRAM_COUNT {
                client.send_to(&[n], service).unwrap();
                let (_, from) = server.recv_from(&mut got).unwrap();
                assert_eq!(got[0], n, "{mode:?}, family {family}: the backend received a duplicate");
                server.send_to(&[n], from).unwrap();
                let (_, from) = client.recv_from(&mut got).unwrap();
                assert_eq!(
                    (got[0], from),
                    (n, service),
                    "{mode:?}, family {family}: the client received an unexpected reply"
                );
            }
        }
    }
    for family in 0..2 {
        let (host, server) = backend_for_mode(Mode::NatTransparent, family);
        let way = RouteSpec {
            destination: (server, [32, 128][family]),
            via: addr::service_segment_addresses(addr::node_ip_host_part(1))[family],
        };
        lab.host("client").add_route(way).unwrap();
        let client = addr::service_segment_addresses(addr::CLIENT_HOST_NUMBER)[family];
        for (from, to, at) in [("client", host, server), (host, "client", client)] {
            let listener = lab.host(to).run_in_namespace(|| TcpListener::bind((at, 22))).unwrap();
            let at = listener.local_addr().unwrap();
            let stream = lab.host(from).run_in_namespace(|| TcpStream::connect_timeout(&at, ANSWER_TIMEOUT));
            stream.unwrap_or_else(|e| panic!("from {from} to {to}, family {family}: {e}"));
        }
    }
}

/// A client that connects to a port without a service is rejected immediately, which also lets
/// `traceroute` finish.
fn connection_to_a_closed_port_is_refused(kind: DataPathKind) {
    let fixture = TrafficFixture::build(kind);
    for family in 0..2 {
        let at = SocketAddr::new(vip(Mode::Nat, family), 9);
        let refused =
            fixture.lab.host("client").run_in_namespace(|| TcpStream::connect_timeout(&at, ANSWER_TIMEOUT));
        assert_eq!(refused.unwrap_err().kind(), std::io::ErrorKind::ConnectionRefused);
        let from = addr::service_segment_addresses(addr::CLIENT_HOST_NUMBER)[family];
        let client = fixture.lab.host("client").run_in_namespace(|| UdpSocket::bind((from, 0))).unwrap();
        client.set_read_timeout(Some(ANSWER_TIMEOUT)).unwrap();
        client.connect(at).unwrap();
        client.send(b"?").unwrap();
        assert_eq!(client.recv(&mut [0]).unwrap_err().kind(), std::io::ErrorKind::ConnectionRefused);
    }
}

komainu_tests::on_every_lane!(
    ip_forwarding_does_not_duplicate_service_traffic_and_routes_the_rest,
    connection_to_a_closed_port_is_refused,
    tcp_transfer_of_100_mib_arrives_intact_in_every_mode_and_family,
    full_nat_connections_are_opened_and_closed_in_the_kernel,
    first_datagram_of_a_new_client_is_answered,
    removed_service_stops_forwarding_as_soon_as_the_change_is_installed,
);
