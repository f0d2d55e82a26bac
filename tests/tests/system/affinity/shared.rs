//! One client reaches one machine over HTTPS, TCP and UDP.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::Range;

use komainu_lab::Lab;
use komainu_lab::cluster::document::Service;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, ClusterConfigBuilder, wait_for};
use komainu_lab::standard::{self, ECHO_PORT};
use komainu_lab::topology::{RouteSpec, SERVICE_SEGMENT};
use komainu_tests::http_service;
use komainu_tests::iproute::ip_batch;
use komainu_tests::kit::{Client, Request, tls};
use komainu_tests::pki::CertificateAuthority;
use komainu_tests::{TestBed, vip, with_tolerant_health_checks};

use super::{kill_owner, wait_for_entries_to_be_copied};

const HOST: &str = "desk.example.com";
const CLIENTS: u16 = 200;
const PROXIED_PORT: u16 = 8443;
const FORWARDED_PORT: u16 = 4172;
/// The services of the IPv6 VIP end in 1.
const SERVICES: [&str; 4] = ["login", "relay", "control", "stream"];

/// Every fourth client uses IPv6.
fn family(client: u16) -> usize {
    usize::from(client % 4 == 3)
}

fn client_address(client: u16) -> IpAddr {
    match family(client) {
        0 => Ipv4Addr::new(198, 18, (client / 250) as u8, (client % 250) as u8 + 1).into(),
        _ => Ipv6Addr::new(0xfd18, 0, 0, client, 0, 0, 0x8000, client + 1).into(),
    }
}

fn site_config(lab: &Lab, has_persistence: bool) -> ClusterConfigBuilder {
    let mut config = ClusterConfigBuilder::default().with_group(standard::web_group(lab));
    for family in [0, 1] {
        let name = |index: usize| format!("{}{family}", SERVICES[index]);
        let echo = |index, port, protocol, mode| {
            standard::standard_service(lab, &name(index), vip(family), port, protocol, mode, ECHO_PORT)
        };
        let services = [
            http_service::https_service(lab, &name(0), family, ""),
            echo(1, PROXIED_PORT, "tcp", "tcp"),
            echo(2, FORWARDED_PORT, "tcp", "nat"),
            echo(3, FORWARDED_PORT, "udp", "nat"),
        ];
        for (index, service) in services.into_iter().enumerate() {
            let persistence = match (has_persistence, index) {
                (false, _) => String::new(),
                (true, 0) => "persistence_ms = 600000".to_owned(),
                (true, _) => format!("persistence_ms = 600000\npersistence_with = '{}'", name(0)),
            };
            let extra_toml = format!("scheduler = 'source_ip_shared'\n{persistence}\n{}", service.extra_toml);
            config = config.with_service(with_tolerant_health_checks(Service { extra_toml, ..service }));
        }
    }
    config
}

fn start_site(has_persistence: bool) -> (TestBed, CertificateAuthority) {
    let add_clients = |bed: &mut TestBed| {
        let add = |client| format!("address add {} dev lo\n", client_address(client));
        bed.client().run_in_namespace(|| ip_batch(&[], &(0..=CLIENTS).map(add).collect::<String>()));
        let networks = [
            ("198.18.0.0", 16, bed.client().ipv4_address(SERVICE_SEGMENT)),
            ("fd18::", 32, bed.client().ipv6_address(SERVICE_SEGMENT)),
        ];
        for (node, (network, len, via)) in
            ["lb1", "lb2"].into_iter().flat_map(|node| networks.map(|network| (node, network)))
        {
            bed.host(node)
                .add_route(RouteSpec { destination: (network.parse().unwrap(), len), via })
                .unwrap();
        }
    };
    let site = http_service::start_cluster(&[HOST], add_clients, |lab| site_config(lab, has_persistence));
    wait_for_entries_to_be_copied();
    site
}

/// Returns the machine that a client reaches through one of [`SERVICES`].
fn reach(authority: &CertificateAuthority, client: u16, service: usize) -> io::Result<String> {
    let port = [443, PROXIED_PORT, FORWARDED_PORT, FORWARDED_PORT][service];
    let client = Client::new((vip(family(client)), port).into()).source(client_address(client));
    match service {
        0 => {
            let client = client.tls(&tls::trusting(&authority.certificate_pem()), HOST);
            Ok(client.send(Request::get("/").host(HOST))?.text().trim_end().to_owned())
        }
        3 => Ok(String::from_utf8_lossy(&client.query(b"12345678")?[8..]).into_owned()),
        _ => Ok(client.open_session()?.greeting),
    }
}

/// Lets each client use `count` services, starting with a different one, and returns its only machine.
fn machines(
    bed: &TestBed,
    authority: &CertificateAuthority,
    clients: Range<u16>,
    count: usize,
) -> Vec<String> {
    let of_client = |client: u16| {
        let services = (0..count).map(|step| (usize::from(client / 4) + step) % SERVICES.len());
        let all: Vec<String> = services.map(|service| reach(authority, client, service).unwrap()).collect();
        assert!(
            all.iter().all(|machine| *machine == all[0] && machine.starts_with("be")),
            "client {client} reached {all:?}"
        );
        all[0].clone()
    };
    bed.client().run_in_namespace(|| clients.map(of_client).collect())
}

fn set_health(bed: &TestBed, backend: &str, is_healthy: bool) {
    bed.backends[backend].set_healthy(is_healthy);
    let has_followed = || {
        let status: serde_json::Value =
            bed.cluster.run_cli_and_parse_json("lb1", &["status"]).map_err(|e| e.to_string())?;
        let down = status.to_string().matches("\"health\":\"down\"").count();
        if down == if is_healthy { 0 } else { 2 * SERVICES.len() } {
            Ok(())
        } else {
            Err(format!("{down} are down"))
        }
    };
    wait_for("the health of all services to change", CLUSTER_STATE_WAIT_TIMEOUT, has_followed).unwrap();
    wait_for_entries_to_be_copied();
}

#[test]
fn source_ip_shared_selects_one_machine_in_every_mode() {
    let (bed, authority) = start_site(false);
    let first = machines(&bed, &authority, 0..60, SERVICES.len());
    assert_eq!(first.iter().collect::<BTreeSet<_>>().len(), 3);
    set_health(&bed, "be1", false);
    assert!(!machines(&bed, &authority, 0..60, SERVICES.len()).contains(&"be1".to_owned()));
    set_health(&bed, "be1", true);
    assert_eq!(machines(&bed, &authority, 0..60, SERVICES.len()), first);
}

#[test]
fn clients_keep_one_machine_while_a_backend_leaves_and_returns_and_the_owner_fails() {
    let (mut bed, authority) = start_site(true);
    // Each client uses only one service at first, so that the others must learn its machine.
    let mut expected = machines(&bed, &authority, 0..CLIENTS / 2, 1);
    set_health(&bed, "be1", false);
    let moved = machines(&bed, &authority, 0..CLIENTS / 2, 1);
    assert!(
        expected.iter().zip(&moved).all(|(old, new)| (old == new) != (old == "be1")),
        "{expected:?} {moved:?}"
    );
    expected = [moved, machines(&bed, &authority, CLIENTS / 2..CLIENTS, 1)].concat();

    set_health(&bed, "be1", true);
    for service in SERVICES.iter().flat_map(|name| [0, 1].map(|family| format!("{name}{family}/be2"))) {
        bed.cluster.cli_expect_success("lb1", &["backend", "drain", &service]).unwrap();
    }
    wait_for_entries_to_be_copied();
    assert_eq!(machines(&bed, &authority, 0..CLIENTS, 2), expected);
    kill_owner(&mut bed, |bed| {
        let all =
            || (0..SERVICES.len()).try_for_each(|service| reach(&authority, CLIENTS, service).map(drop));
        bed.client().run_in_namespace(all).map_err(|error| error.to_string())
    });
    assert_eq!(machines(&bed, &authority, 0..CLIENTS, SERVICES.len()), expected);
}
