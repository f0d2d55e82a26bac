//! Fetches the certificates of a service's backends, so that the administrator can decide whether to trust them.
//!
//! A balancer makes the connections, because neither a witness nor the administrator's machine may reach the backends.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use komainu_config::pem::{CERTIFICATE_LABEL, PemBlock};
use komainu_health::probe::NetworkProber;
use komainu_proto::admin::{BackendCertificate, BackendCertificatesRequest, BackendCertificatesResponse};
use komainu_proto::cluster::{node_answer::Answer, node_query::Query};
use komainu_proto::domain::{Backend, Document, NodeId, Role, Service, UserRole};
use komainu_proto::host_pattern::host_matches;
use komainu_system::trust_store;
use rustls::RootCertStore;
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::ParsedCertificate;
use tokio::task::JoinSet;
use tonic::Status;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;

use super::dns_names;
use crate::api::context::Context;
use crate::api::query::query_node;
use crate::api::{errors, roles};
use crate::edit::server_name;
use crate::identity::Caller;

/// The most backends in one request. About this many certificates fit into `backend_tls_ca`.
const MAX_BACKENDS: usize = 64;
/// The time limit of a handshake. A query between nodes ends after 3 s.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_millis(2500);
/// The most names of a certificate that are returned.
const MAX_NAMES: usize = 200;

type Chain = Vec<CertificateDer<'static>>;

/// Returns the certificates of the backends of a service, which need not exist yet.
///
/// # Errors
/// The service is invalid, a DNS name has no address, the caller may not contact a backend, or no balancer responds.
pub async fn fetch(
    context: &Context,
    request: BackendCertificatesRequest,
    caller: &Caller,
) -> Result<BackendCertificatesResponse, Status> {
    roles::require_role(caller, UserRole::Operator)?;
    let service = decode(&request).map_err(Status::invalid_argument)?;
    let mut document = Document { groups: Vec::new(), services: vec![service] };
    dns_names::resolve_backends_in_document(context, &mut document, caller)
        .await
        .map_err(errors::invalid_config)?;
    let service = &document.services[0];
    if caller.role < UserRole::Admin {
        let nodes = context.node_addresses.query(&context.cluster).await;
        if let Some(address) = service.backends.iter().find_map(|backend| nodes.address_on_node(backend)) {
            roles::require_admin(caller, &format!("a backend has a node's own address {address}"))?;
        }
    }
    let query = Query::BackendCertificates(BackendCertificatesRequest { service: Some(service.into()) });
    let mut failure = Status::unavailable("the cluster has no balancer");
    for node in balancers(context) {
        match query_node(context, node, query.clone()).await {
            Ok(Answer::BackendCertificates(response)) => return Ok(response),
            Ok(_) => failure = Status::internal("a balancer sent an unexpected response"),
            Err(status) => failure = status,
        }
    }
    Err(failure)
}

/// Responds to the query of a node that has authorised the request.
pub(crate) async fn answer(request: BackendCertificatesRequest) -> Answer {
    match decode(&request) {
        Ok(service) => Answer::BackendCertificates(BackendCertificatesResponse {
            certificates: read_certificates(&service).await,
        }),
        Err(reason) => Answer::Refused(reason),
    }
}

/// Connects from this node to the first [`MAX_BACKENDS`] backends of a service, whose addresses must be resolved.
pub(crate) async fn read_certificates(service: &Service) -> Vec<BackendCertificate> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(trust_store::load_root_certificates().unwrap_or_default());
    let reader = Arc::new(CertificateReader {
        prober: NetworkProber::without_root_certificates(),
        roots,
        server_name: server_name(service),
        proxy_protocol: service.http.as_ref().is_some_and(|proxy| proxy.backend_proxy_protocol),
    });
    let mut reads = JoinSet::new();
    for (index, backend) in service.backends.iter().take(MAX_BACKENDS).cloned().enumerate() {
        let reader = reader.clone();
        reads.spawn(async move { (index, reader.read(&backend).await) });
    }
    let mut results = reads.join_all().await;
    results.sort_by_key(|(index, _)| *index);
    results.into_iter().map(|(_, certificate)| certificate).collect()
}

fn decode(request: &BackendCertificatesRequest) -> Result<Service, String> {
    let service = request.service.as_ref().ok_or("the request has no service")?;
    if service.backends.len() > MAX_BACKENDS {
        return Err(format!(
            "the service has more than {MAX_BACKENDS} backends; issue their certificates from one CA, and put that CA \
             into backend_tls_ca"
        ));
    }
    let service = Service::try_from(service).map_err(|error| error.to_string())?;
    // A connection to such an address would reach the node itself.
    let is_unspecified = |b: &&Backend| b.dns_name.is_none() && b.address.to_canonical().is_unspecified();
    match service.backends.iter().find(is_unspecified) {
        Some(backend) => Err(format!("{} is not the address of a backend", backend.address)),
        None => Ok(service),
    }
}

/// Returns the balancers, starting with this node.
fn balancers(context: &Context) -> Vec<NodeId> {
    let view = context.cluster.current_cluster_view();
    let nodes = view.members.iter().map(|member| &member.node);
    let mut balancers: Vec<NodeId> =
        nodes.filter(|node| node.role == Role::Balancer).map(|node| node.id).collect();
    balancers.sort_by_key(|id| *id != view.node.id);
    balancers
}

struct CertificateReader {
    prober: NetworkProber,
    roots: RootCertStore,
    server_name: Option<String>,
    proxy_protocol: bool,
}

impl CertificateReader {
    async fn read(&self, backend: &Backend) -> BackendCertificate {
        let described =
            self.read_at(SocketAddr::new(backend.address, backend.port), backend.dns_name.as_deref()).await;
        let certificate =
            described.unwrap_or_else(|error| BackendCertificate { error: Some(error), ..Default::default() });
        BackendCertificate { backend: backend.name.clone(), endpoint: backend.endpoint(), ..certificate }
    }

    /// The proxy can send a server name only if the certificate matches it. This function therefore prefers the
    /// certificate for the site's name, then the one for the backend's own name, and then the one for no name.
    async fn read_at(
        &self,
        address: SocketAddr,
        dns_name: Option<&str>,
    ) -> Result<BackendCertificate, String> {
        let fetch = async |name: Option<&str>| {
            let chain =
                self.prober.fetch_certificates(address, self.proxy_protocol, name, HANDSHAKE_TIMEOUT).await?;
            self.describe(&chain)
        };
        let fetch_matching = async |name: Option<&str>| {
            let certificate = fetch(Some(name?)).await.ok()?;
            let is_match = certificate.names.iter().any(|own| host_matches(own, name.unwrap_or_default()));
            is_match.then_some(certificate)
        };
        let (for_site, for_backend, unnamed) =
            tokio::join!(fetch_matching(self.server_name.as_deref()), fetch_matching(dns_name), fetch(None));
        let Some(named) = for_site.or(for_backend) else { return unnamed };
        let needs_server_name = unnamed.ok().is_none_or(|unnamed| unnamed.fingerprint != named.fingerprint);
        Ok(BackendCertificate { needs_server_name, ..named })
    }

    fn describe(&self, chain: &Chain) -> Result<BackendCertificate, String> {
        let der = chain.first().ok_or("the backend presents no certificate")?;
        let own = parse(der).ok_or("the backend's certificate is malformed")?;
        let digest = ring::digest::digest(&ring::digest::SHA256, der);
        let octets: Vec<String> = digest.as_ref().iter().map(|octet| format!("{octet:02X}")).collect();
        let is_trusted_by_system = self.is_trusted_by_system(chain);
        let pin = find_pin(&own, chain, is_trusted_by_system);
        Ok(BackendCertificate {
            subject: own.subject().to_string(),
            issuer: own.issuer().to_string(),
            names: names_of(&own),
            not_after_ms: u64::try_from(own.validity().not_after.timestamp())
                .unwrap_or(0)
                .saturating_mul(1000),
            fingerprint: octets.join(":"),
            is_trusted_by_system,
            pin_obstacle: pin.clone().err().map(str::to_owned),
            pin: pin.ok(),
            ..BackendCertificate::default()
        })
    }

    fn is_trusted_by_system(&self, chain: &Chain) -> bool {
        let algorithms = komainu_system::tls::crypto_provider().signature_verification_algorithms.all;
        ParsedCertificate::try_from(&chain[0]).is_ok_and(|own| {
            verify_server_cert_signed_by_trust_anchor(
                &own,
                &self.roots,
                &chain[1..],
                UnixTime::now(),
                algorithms,
            )
            .is_ok()
        })
    }
}

fn parse(der: &[u8]) -> Option<X509Certificate<'_>> {
    x509_parser::parse_x509_certificate(der).ok().map(|(_, certificate)| certificate)
}

/// Returns the names that HAProxy compares: the DNS names and the common names.
fn names_of(certificate: &X509Certificate<'_>) -> Vec<String> {
    let extension = certificate.subject_alternative_name().ok().flatten();
    let dns_names =
        extension.iter().flat_map(|names| &names.value.general_names).filter_map(|name| match name {
            GeneralName::DNSName(name) => Some(*name),
            _ => None,
        });
    let common_names = certificate.subject().iter_common_name().filter_map(|name| name.as_str().ok());
    dns_names.chain(common_names).take(MAX_NAMES).map(str::to_ascii_lowercase).collect()
}

/// Returns the certificate to pin as PEM, or else the end of a sentence about the backend's certificate. OpenSSL
/// trusts a chain only if it ends in a self-signed certificate.
fn find_pin(
    own: &X509Certificate<'_>,
    chain: &Chain,
    is_trusted_by_system: bool,
) -> Result<String, &'static str> {
    if !own.validity().is_valid() {
        return Err("has expired or is not valid yet; renew it, or do not verify it");
    }
    // Without a name, the root of a public CA would admit any server.
    if is_trusted_by_system {
        return Err(
            "is from a CA of the system, unlike that of another backend; put both CAs into backend_tls_ca",
        );
    }
    let is_self_signed = |der: &&CertificateDer<'_>| parse(der).is_some_and(|c| c.issuer() == c.subject());
    let root = chain.iter().find(is_self_signed).ok_or(
        "is from a CA that the backend does not send; put the CA's certificate into backend_tls_ca, or do not verify it",
    )?;
    Ok(PemBlock::new(CERTIFICATE_LABEL, root).to_string())
}
