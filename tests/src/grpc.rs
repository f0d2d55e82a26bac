//! A generic gRPC client that does not use Komainu's generated code, and a gRPC health server.

use std::net::SocketAddr;
use std::path::Path;

use komainu_lab::Host;
use komainu_lab::topology::SERVICE_SEGMENT;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};

use crate::pki::IssuedCertificate;

/// Runs `talk` on its own Tokio runtime inside `host`, so that its sockets belong to the host's
/// network namespace.
pub fn block_on_in_network_namespace<R: Send, F: Future<Output = R>>(
    host: &Host,
    talk: impl FnOnce() -> F + Send,
) -> R {
    host.run_in_namespace(|| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(talk())
    })
}

/// Opens a gRPC channel to a Unix socket.
pub async fn connect_unix(path: &Path) -> Channel {
    Endpoint::from_shared(format!("unix:{}", path.display())).unwrap().connect().await.unwrap()
}

/// Opens a gRPC channel over TLS, optionally with a client certificate.
///
/// # Errors
/// Returns the error as text if the connection fails.
pub async fn connect_tls(
    url: &str,
    authority: &str,
    client: Option<&IssuedCertificate>,
) -> Result<Channel, String> {
    let mut tls = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(authority));
    if let Some(client) = client {
        tls = tls.identity(Identity::from_pem(&client.cert, &client.key));
    }
    let endpoint = Endpoint::from_shared(url.to_owned()).unwrap().tls_config(tls).unwrap();
    endpoint.connect().await.map_err(|e| format!("{e:?}"))
}

/// Starts the standard gRPC health service on `host` over plaintext HTTP/2. It reports `SERVING`
/// for the service `shop` and for the server as a whole.
pub fn start_health_service(host: &Host, port: u16) {
    let at = SocketAddr::new(host.ipv4_address(SERVICE_SEGMENT), port);
    host.spawn_thread("grpc", move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let (reporter, service) = tonic_health::server::health_reporter();
            reporter.set_service_status("shop", tonic_health::ServingStatus::Serving).await;
            tonic::transport::Server::builder().add_service(service).serve(at).await.unwrap();
        });
    });
}
