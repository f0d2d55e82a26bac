//! Tests the manual's recipe for Remote Desktop, with mock servers that confirm a connection
//! request and then send their name.

use std::io::{self, Read, Write};
use std::net::{IpAddr, TcpStream};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use komainu_lab::cluster::CLUSTER_STATE_WAIT_TIMEOUT;
use komainu_lab::topology::{SERVICE_SEGMENT, addr};
use komainu_tests::kit::Behaviour;

use super::fixture::{RecipeTestFixture, require_equal, retry_until_success, wait_until_closed};

const RDP_PORT: u16 = 3389;
/// An X.224 connection request that offers TLS and CredSSP (MS-RDPBCGR, 2.2.1.1).
const X224_CONNECTION_REQUEST: [u8; 19] = [3, 0, 0, 19, 14, 0xe0, 0, 0, 0, 0, 0, 1, 0, 8, 0, 3, 0, 0, 0];
/// An X.224 connection confirmation that selects TLS (MS-RDPBCGR, 2.2.1.2).
const X224_CONNECTION_CONFIRM: [u8; 19] =
    [3, 0, 0, 19, 14, 0xd0, 0, 0, 0x12, 0x34, 0, 2, 0, 8, 0, 1, 0, 0, 0];

#[test]
fn clients_return_to_their_server_after_a_failure_and_a_failover() {
    let mut lab = RecipeTestFixture::new();
    let [first_hangs, _] = ["srv1", "srv2"].map(|host| start_server(&lab, host));
    let clients: Vec<IpAddr> = (50..66).map(|number| addr::service_segment_addresses(number)[0]).collect();
    for client in &clients {
        lab.test_bed
            .client()
            .add_address(SERVICE_SEGMENT, *client, addr::IPV4_AND_IPV6_PREFIX_LENGTHS.0)
            .unwrap();
    }
    let (early, late) = clients.split_at(8);
    lab.apply_recipe("Remote Desktop");
    lab.test_bed.cluster.wait_for_all_backends_up(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    let mut unused = addr::FIRST_SNAT_HOST_NUMBER + 1..u8::MAX;
    // Wait until each of the two servers receives a new client. Keep the connection to the first
    // server open meanwhile, because the scheduler selects the second server only while the first
    // has more connections.
    drop(["srv1", "srv2"].map(|host| connect_new_client_to_server(&lab, host, &mut unused)));

    let sessions: Vec<_> = early.iter().map(|client| log_in(&lab, *client).unwrap()).collect();
    let servers: Vec<String> = sessions.iter().map(|(_, server)| server.clone()).collect();
    assert!(servers.iter().any(|server| *server != servers[0]), "all clients got {}", servers[0]);
    assert_eq!(
        server_name_for_each_client(&lab, early),
        servers,
        "a second connection reached another server"
    );

    first_hangs.store(true, Ordering::Relaxed);
    for (stream, _) in sessions.iter().filter(|(_, server)| server == "srv1") {
        wait_until_closed(stream);
    }
    assert_eq!(server_name_for_each_client(&lab, early), ["srv2"; 8]);
    drop(sessions);

    // The recovered server has no connections, so only source IP persistence keeps these clients
    // from moving to it.
    let _busy = log_in(&lab, lab.host_ipv4_address("client")).unwrap();
    first_hangs.store(false, Ordering::Relaxed);
    lab.wait_for_backend_health("rdp", "rds1", "up");
    connect_new_client_to_server(&lab, "srv1", &mut unused);
    assert_eq!(server_name_for_each_client(&lab, early), ["srv2"; 8], "clients moved when a server returned");
    let late_servers = server_name_for_each_client(&lab, late);
    assert!(late_servers.iter().any(|server| server == "srv1"), "the returned server got no new client");

    lab.wait_until_backend_healthy_everywhere("rdp", "rds1");
    lab.fail_over();
    assert_eq!(server_name_for_each_client(&lab, early), ["srv2"; 8], "clients moved in the failover");
    assert_eq!(server_name_for_each_client(&lab, late), late_servers, "clients moved in the failover");
}

/// Starts a mock RDP server. While the returned flag is set, it accepts connections but does not
/// respond.
fn start_server(lab: &RecipeTestFixture, host: &'static str) -> Arc<AtomicBool> {
    let flag = Arc::new(AtomicBool::new(false));
    let hangs = flag.clone();
    let server = Behaviour::tcp(move |stream| {
        let mut request = [0; X224_CONNECTION_REQUEST.len()];
        stream.read_exact(&mut request)?;
        require_equal(request, X224_CONNECTION_REQUEST)?;
        if !hangs.load(Ordering::Relaxed) {
            stream.write_all(&[&X224_CONNECTION_CONFIRM, host.as_bytes()].concat())?;
        }
        stream.read_until_closed().map(drop)
    });
    lab.test_bed.serve(host, RDP_PORT, server);
    flag
}

/// Connects from the address `client`, and returns the connection with the name of its server.
fn log_in(lab: &RecipeTestFixture, client: IpAddr) -> io::Result<(TcpStream, String)> {
    let mut stream = lab.test_bed.vip_client(RDP_PORT).source(client).tcp_socket()?;
    stream.write_all(&X224_CONNECTION_REQUEST)?;
    let mut response = [0; X224_CONNECTION_CONFIRM.len() + "srv1".len()];
    stream.read_exact(&mut response)?;
    Ok((stream, String::from_utf8_lossy(&response[X224_CONNECTION_CONFIRM.len()..]).into_owned()))
}

/// Waits until the data path sends a new client to `host`, and returns that connection. Each
/// attempt takes a host number from `unused`, because persistence keeps a client on its first
/// server.
fn connect_new_client_to_server(lab: &RecipeTestFixture, host: &str, unused: &mut Range<u8>) -> TcpStream {
    retry_until_success(
        &format!("a new client to reach {host}"),
        CLUSTER_STATE_WAIT_TIMEOUT,
        || -> io::Result<TcpStream> {
            let number = unused.next().unwrap_or_else(|| panic!("no new client reached {host}"));
            let client = addr::service_segment_addresses(number)[0];
            lab.test_bed
                .client()
                .add_address(SERVICE_SEGMENT, client, addr::IPV4_AND_IPV6_PREFIX_LENGTHS.0)
                .unwrap();
            let (stream, server) = log_in(lab, client)?;
            require_equal(server.as_str(), host)?;
            Ok(stream)
        },
    )
}

/// Connects each client once, and returns the names of their servers.
fn server_name_for_each_client(lab: &RecipeTestFixture, clients: &[IpAddr]) -> Vec<String> {
    clients.iter().map(|client| log_in(lab, *client).unwrap().1).collect()
}
