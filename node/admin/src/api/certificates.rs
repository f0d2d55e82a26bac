//! The API calls for the TLS certificates of services in mode `http`.

use std::collections::{BTreeMap, BTreeSet};

use komainu_config::{files, pem};
use komainu_http::acme::coverage::KEPT_CERTIFICATE_PREFIX;
use komainu_http::acme::host_status;
use komainu_http::proxy::sni::{self, CandidateCertificate};
use komainu_http::proxy::{self, certificate};
use komainu_http::signing_request::RequestWithKey;
use komainu_proto::admin::{CertificateAddRequest, CertificateListResponse, HostsWithoutCertificate};
use komainu_proto::diagnostics::{ChangeWarning, FieldWarning};
use komainu_proto::error_details;
use komainu_proto::host_pattern::covering_wildcard;
use komainu_state::AUTOMATIC_CERTIFICATE_PREFIX;
use komainu_state::encryption::ClusterKey;
use komainu_state::{Change, CommandOutcome, State};
use tonic::Status;

use super::context::Context;
use super::errors;
use super::review::changes::propose;
use super::status::response::certificate_summaries;
use crate::identity::Caller;

/// A certificate that has passed validation.
#[derive(Clone, Debug)]
pub struct ValidatedCertificate {
    /// The certificate with its encrypted private key.
    pub certificate: komainu_state::Certificate,
    /// Problems that do not prevent the certificate from being used.
    pub warnings: Vec<ChangeWarning>,
}

/// Validates a certificate and encrypts it for replication.
///
/// # Errors
/// Fails if the certificate is invalid or this node has no cluster secret.
pub async fn validate_and_encrypt(
    context: &Context,
    request: &CertificateAddRequest,
) -> Result<ValidatedCertificate, Status> {
    let CertificateAddRequest { name, chain, key, .. } = request;
    let secret = check_name_and_get_cluster_key(context, name)?;
    let reject = |reason: String| {
        Status::invalid_argument(error_details::truncate_text(&format!("certificate {name}: {reason}")))
    };
    files::reject_mislabelled_pkcs7(&pem::parse_blocks(chain), &"FILE")
        .map_err(|error| reject(error.to_string()))?;
    let key = if key.is_empty() {
        let (state, secret, name, chain) =
            (context.replicated_state(), secret.clone(), name.clone(), chain.clone());
        let found = tokio::task::spawn_blocking(move || find_held_key(&state, &secret, &name, &chain)).await;
        found.map_err(|error| Status::internal(error.to_string()))?.map_err(reject)?
    } else {
        key.clone()
    };
    let inspected =
        certificate::validate_chain_and_key(chain, &key, certificate::now_ms()).map_err(reject)?;
    let pem = inspected.pem.clone();
    let proxy_check = tokio::task::spawn_blocking(move || proxy::check::certificate_error(&pem)).await;
    if let Ok(Some(reason)) = proxy_check {
        return Err(reject(format!("HAProxy on this node rejects the certificate: {reason}")));
    }
    let sealed = certificate::encrypt_certificate(secret, name, &inspected);
    let certificate = sealed.map_err(|error| Status::internal(error.to_string()))?;
    Ok(ValidatedCertificate { certificate, warnings: inspected.warnings })
}

/// Adds or replaces a certificate on every node.
///
/// # Errors
/// Fails in the same cases as [`validate_and_encrypt`], or if the cluster has no quorum.
pub async fn add(
    context: &Context,
    request: CertificateAddRequest,
    caller: &Caller,
) -> Result<CommandOutcome, Status> {
    let ValidatedCertificate { certificate, warnings } = validate_and_encrypt(context, &request).await?;
    let value = certificate.hosts.join(", ");
    let change = change_that_stores(context, certificate, request.verify_within_ms);
    let mut outcome = propose(context, change, caller).await?;
    let path = format!("certificate \"{}\"", request.name);
    outcome
        .warnings
        .extend(warnings.into_iter().map(|data| FieldWarning::new(path.as_str(), value.as_str(), data)));
    Ok(outcome)
}

/// Returns the change that stores an uploaded certificate.
pub(super) fn change_that_stores(
    context: &Context,
    certificate: komainu_state::Certificate,
    verify_within_ms: Option<u64>,
) -> Change {
    match (answered_signing_request(context, &certificate), verify_within_ms) {
        (Some(request_pem), _) => {
            Change::SigningRequestComplete { certificate, request_pem, verify_within_ms }
        }
        (None, Some(within_ms)) => Change::CertificatePutAndVerify { certificate, within_ms },
        (None, None) => Change::CertificatePut { certificate },
    }
}

/// Returns the private key for `chain` from a signing request or a stored certificate. `name` is the name of the
/// upload. This function may decrypt every certificate, so do not call it on an async worker thread.
fn find_held_key(state: &State, secret: &ClusterKey, name: &str, chain: &str) -> Result<String, String> {
    let stored =
        state.certificates.iter().filter_map(|stored| certificate::decrypt_certificate(secret, stored));
    if let Some(key) = certificate::find_stored_key(chain, stored)? {
        return Ok(key);
    }
    let mut requests =
        state.signing_requests.iter().filter_map(|pending| RequestWithKey::decrypt(secret, pending));
    if let Some(request) = requests.find(|request| request.is_answered_by(chain)) {
        return Ok(request.key_pem());
    }
    let reason = match state.signing_request(name).map(|pending| RequestWithKey::decrypt(secret, pending)) {
        Some(None) => "failed to decrypt the key of the signing request; try another node",
        Some(Some(_)) => {
            "the certificate was not issued for the signing request; upload the CA's response to that request, or \
             add the certificate's own key"
        }
        None => {
            "the upload has no PRIVATE KEY, and the cluster holds none for this certificate; add its key file"
        }
    };
    Err(reason.to_owned())
}

/// Returns the PEM text of the signing request that `signed` completes.
fn answered_signing_request(context: &Context, signed: &komainu_state::Certificate) -> Option<String> {
    let secret = context.cluster_secret.as_ref()?;
    let state = context.replicated_state();
    let pending = state.signing_request(&signed.name)?;
    let chain = certificate::decrypt_certificate(secret, signed)?;
    RequestWithKey::decrypt(secret, pending)?.is_answered_by(&chain).then(|| pending.pem.clone())
}

/// Validates a certificate name, and returns the cluster secret that encrypts private keys.
pub(super) fn check_name_and_get_cluster_key<'a>(
    context: &'a Context,
    name: &str,
) -> Result<&'a ClusterKey, Status> {
    // A backup restores the certificates that the cluster has named itself.
    let is_generated =
        [AUTOMATIC_CERTIFICATE_PREFIX, KEPT_CERTIFICATE_PREFIX].iter().any(|p| name.starts_with(p));
    errors::check_name(&if is_generated { name.replace('~', "-") } else { name.to_owned() })?;
    context.encryption_key("failed to encrypt the certificate's private key: this node has no cluster secret")
}

/// Lists all certificates, each with its key type and the services that use it. The response also
/// lists the hosts without a certificate. This function decrypts every certificate, so do not call
/// it on an async worker thread.
pub fn list(state: &State, secret: Option<&ClusterKey>) -> CertificateListResponse {
    let key = |stored: &komainu_state::Certificate| {
        certificate::describe_key_type(&certificate::decrypt_certificate(secret?, stored)?)
    };
    let keys: Vec<String> = state.certificates.iter().map(|stored| key(stored).unwrap_or_default()).collect();
    let offered = state.certificates.iter().zip(&keys).map(|(stored, key)| CandidateCertificate {
        certificate: stored,
        is_rsa: key.starts_with(certificate::RSA_KEY_DESCRIPTION_PREFIX),
        file: &stored.name,
    });
    let mut services = services_by_certificate(state, &offered.collect::<Vec<_>>());
    let mut certificates = certificate_summaries(state);
    let names = state.certificates.iter().map(|stored| stored.name.as_str());
    let mut keys: BTreeMap<&str, String> = names.zip(keys).collect();
    for certificate in &mut certificates {
        let services = services.remove(certificate.name.as_str()).unwrap_or_default();
        certificate.services = services.into_iter().map(str::to_owned).collect();
        certificate.key = keys.remove(certificate.name.as_str()).unwrap_or_default();
    }
    let missing = state.hosts_without_certificate().into_iter().map(|(service, hosts)| {
        let hosts = hosts.into_iter().map(str::to_owned).collect();
        HostsWithoutCertificate { service: service.to_owned(), hosts }
    });
    let hosts = host_status::host_certificates(state, certificate::now_ms());
    CertificateListResponse { certificates, missing: missing.collect(), hosts }
}

/// Maps each certificate to the services that present it to at least some clients.
fn services_by_certificate<'s>(
    state: &'s State,
    offered: &[CandidateCertificate<'s>],
) -> BTreeMap<&'s str, BTreeSet<&'s str>> {
    let mut by_host: BTreeMap<&str, Vec<CandidateCertificate<'s>>> = BTreeMap::new();
    for one in offered {
        for host in &one.certificate.hosts {
            by_host.entry(host).or_default().push(*one);
        }
    }
    let now = certificate::now_ms();
    let mut services: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for service in state.services.iter().map(|service| &service.config) {
        let Some(http) = service.http.as_ref().filter(|http| http.tls) else { continue };
        let mut record_presented = |all: &[CandidateCertificate<'s>], host: &str| {
            for one in sni::presented_certificates(all, host, now) {
                services.entry(&one.certificate.name).or_default().insert(&service.name);
            }
        };
        for host in &http.hosts {
            let named = [Some(host.clone()), covering_wildcard(host)].into_iter().flatten();
            let matching: Vec<CandidateCertificate<'s>> =
                named.filter_map(|host| by_host.get(host.as_str())).flatten().copied().collect();
            record_presented(&matching, host);
        }
        if http.hosts.is_empty() {
            // A service without `hosts` accepts requests for every host.
            by_host.iter().for_each(|(host, all)| record_presented(all, host));
        }
    }
    services
}
