//! Tests the manual's recipe for Kubernetes, with mock API servers that serve `/readyz` and their
//! name over HTTPS.

use std::collections::BTreeSet;
use std::io::{self, BufRead, BufReader, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use komainu_lab::cluster::CLUSTER_STATE_WAIT_TIMEOUT;
use komainu_tests::http_service::tls_client;
use komainu_tests::pki::CertificateAuthority;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConnection, ServerConfig, ServerConnection, StreamOwned};

use super::fixture::{
    BACKEND_HOST_NAMES, RecipeTestFixture, connect_from_host, require_equal, retry_until_success,
    start_fake_server, vip_with_port, wait_until_closed,
};

const API_SERVER_PORT: u16 = 6443;
const CONTROL_PLANE_ADDRESS: &str = "192.0.2.100";

type KubernetesApiConnection = BufReader<StreamOwned<ClientConnection, TcpStream>>;

#[test]
fn watches_survive_a_failover_and_leave_a_server_that_is_not_ready() {
    let mut lab = RecipeTestFixture::new();
    let authority = CertificateAuthority::new("kubernetes");
    // As with kubeadm, the service exists before any API server does.
    lab.apply_recipe("Kubernetes");
    let ready = BACKEND_HOST_NAMES.map(|host| start_server(&lab, &authority, host));

    // A control plane node is a client too, and must reach every server, including itself.
    let mut watches = connect_until_api_servers_reached(&lab, &authority, &BACKEND_HOST_NAMES);
    lab.wait_until_healthy();
    for backend in ["cp1", "cp2", "cp3"] {
        lab.wait_until_backend_healthy_everywhere("kube-api", backend);
    }

    lab.fail_over();
    for (watch, server) in &mut watches {
        assert_eq!(read_server_name(watch).unwrap(), *server);
    }

    ready[1].store(false, Ordering::Relaxed);
    for (watch, server) in &mut watches {
        if server == "srv2" {
            wait_until_closed(&watch.get_ref().sock);
        } else {
            assert_eq!(read_server_name(watch).unwrap(), *server);
        }
    }
    drop(watches);
    connect_until_api_servers_reached(&lab, &authority, &["srv1", "srv3"]);
}

/// Starts a mock API server, which is ready while the returned flag is set.
fn start_server(
    lab: &RecipeTestFixture,
    authority: &CertificateAuthority,
    host: &'static str,
) -> Arc<AtomicBool> {
    let issued = authority.issue("kube-apiserver", CONTROL_PLANE_ADDRESS);
    let certificate = CertificateDer::from_pem_slice(issued.cert.as_bytes()).unwrap();
    let key = PrivateKeyDer::from_pem_slice(issued.key.as_bytes()).unwrap();
    let builder = ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
    let builder = builder.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    let config = Arc::new(builder.with_single_cert(vec![certificate], key).unwrap());
    let flag = Arc::new(AtomicBool::new(true));
    let ready = flag.clone();
    start_fake_server(lab.test_bed.host(host), API_SERVER_PORT, move |stream| {
        let mut tls =
            BufReader::new(StreamOwned::new(ServerConnection::new(config.clone()).unwrap(), stream));
        loop {
            let head = read_head(&mut tls)?;
            let fails = head.starts_with("GET /readyz ") && !ready.load(Ordering::Relaxed);
            let status = if fails { "500 Internal Server Error" } else { "200 OK" };
            let response = format!("HTTP/1.1 {status}\r\nContent-Length: 0\r\nServer: {host}\r\n\r\n");
            tls.get_mut().write_all(response.as_bytes())?;
        }
    });
    flag
}

/// Opens connections from the first control plane node until they reach exactly `servers`.
fn connect_until_api_servers_reached(
    lab: &RecipeTestFixture,
    authority: &CertificateAuthority,
    servers: &[&str],
) -> Vec<(KubernetesApiConnection, String)> {
    retry_until_success(
        &format!("watches on {servers:?}"),
        CLUSTER_STATE_WAIT_TIMEOUT,
        || -> io::Result<_> {
            let mut watches = Vec::new();
            for _ in 0..9 {
                let stream = connect_from_host(lab.test_bed.host("srv1"), vip_with_port(API_SERVER_PORT))?;
                let mut watch =
                    BufReader::new(StreamOwned::new(tls_client(authority, CONTROL_PLANE_ADDRESS), stream));
                let server = read_server_name(&mut watch)?;
                watches.push((watch, server));
            }
            let reached: BTreeSet<&str> = watches.iter().map(|(_, server)| server.as_str()).collect();
            require_equal(Vec::from_iter(reached), servers)?;
            Ok(watches)
        },
    )
}

fn read_server_name(watch: &mut KubernetesApiConnection) -> io::Result<String> {
    watch.get_mut().write_all(b"GET /api HTTP/1.1\r\nHost: kubernetes\r\n\r\n")?;
    Ok(read_head(watch)?.split_whitespace().next_back().unwrap().to_owned())
}

fn read_head(reader: &mut impl BufRead) -> io::Result<String> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if reader.read_line(&mut head)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(head)
}
