//! Tests the manual's recipe for Kubernetes, with mock API servers that serve `/readyz` and their
//! name over HTTPS.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use komainu_lab::cluster::CLUSTER_STATE_WAIT_TIMEOUT;
use komainu_tests::kit::{Behaviour, Connection, Reply, Request, tls};
use komainu_tests::pki::CertificateAuthority;

use super::fixture::{
    BACKEND_HOST_NAMES, RecipeTestFixture, client_on, require_equal, retry_until_success, vip_with_port,
    wait_until_closed,
};

const API_SERVER_PORT: u16 = 6443;
const CONTROL_PLANE_ADDRESS: &str = "192.0.2.100";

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
            wait_until_closed(watch.socket());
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
    let config = tls::server(&authority.issue("kube-apiserver", CONTROL_PLANE_ADDRESS));
    let flag = Arc::new(AtomicBool::new(true));
    let ready = flag.clone();
    let server = Behaviour::http(move |request| {
        let fails = request.path() == "/readyz" && !ready.load(Ordering::Relaxed);
        Reply::status(if fails { 500 } else { 200 }).header(&format!("Server: {host}")).keep_alive()
    });
    lab.test_bed.serve(host, API_SERVER_PORT, server.over_tls(config));
    flag
}

/// Opens connections from the first control plane node until they reach exactly `servers`.
fn connect_until_api_servers_reached(
    lab: &RecipeTestFixture,
    authority: &CertificateAuthority,
    servers: &[&str],
) -> Vec<(Connection, String)> {
    retry_until_success(
        &format!("watches on {servers:?}"),
        CLUSTER_STATE_WAIT_TIMEOUT,
        || -> io::Result<_> {
            let mut watches = Vec::new();
            for _ in 0..9 {
                let client = client_on(lab.test_bed.host("srv1"), vip_with_port(API_SERVER_PORT));
                let mut watch = client
                    .tls(&tls::trusting(&authority.certificate_pem()), CONTROL_PLANE_ADDRESS)
                    .connect()?;
                let server = read_server_name(&mut watch)?;
                watches.push((watch, server));
            }
            let reached: BTreeSet<&str> = watches.iter().map(|(_, server)| server.as_str()).collect();
            require_equal(Vec::from_iter(reached), servers)?;
            Ok(watches)
        },
    )
}

fn read_server_name(watch: &mut Connection) -> io::Result<String> {
    Ok(Request::get("/api").host("kubernetes").send_on(watch)?.header("server").unwrap().to_owned())
}
