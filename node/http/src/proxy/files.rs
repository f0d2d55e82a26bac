//! Creates the in-memory files that HAProxy's configuration refers to.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use komainu_config::pem::{self, CERTIFICATE_LABEL};
use komainu_state::Certificate;
use komainu_state::encryption::ClusterKey;

use super::address_lists::{self, MapName};
use super::config::{self, HaproxyConfigPaths, ListenerSocketsAndFiles, ordinary_requests, tls};
use super::model::{HaproxyConfigModel, Pool};
use super::runtime_certificates::{self, CertificatesLoadedInHaproxy, ChallengeResponses, LoadedCertificate};
use super::servers::BackendSectionFilePaths;
use super::sni::{self, CandidateCertificate};
use super::{certificate, limits, passthrough, process, routes};

/// Certificates that HAProxy rejects, each with the reason.
pub type RejectedCertificates = Vec<(Arc<Certificate>, String)>;

/// All auxiliary files of one HAProxy process.
pub struct HaproxyAuxiliaryFiles {
    listener_files: Vec<ListenerFiles>,
    certificates: Vec<CertificateFile>,
    /// A self-signed certificate, presented only if there is no other.
    placeholder_certificate: Option<OwnedFd>,
    certificate_list_file: OwnedFd,
    /// The text of HAProxy's `crt-list`, and the time at which it must be regenerated.
    certificate_list: (String, u64),
    /// The map of ACME challenge responses.
    acme_challenge_map: OwnedFd,
    lua_script: Option<OwnedFd>,
    /// The list of blocked clients, if any service needs it.
    blocked_clients: Option<OwnedFd>,
    /// The map of inherited windows, if any service needs it.
    inherited_windows: Option<OwnedFd>,
    address_maps: BTreeMap<MapName, OwnedFd>,
    /// For each service: its sorry page, the CA certificates for its backends, its client ACL, its
    /// persistence map, and its map for the shared hash.
    haproxy_fds_per_service: Vec<[Option<OwnedFd>; 5]>,
}

struct ListenerFiles {
    routing_map: OwnedFd,
    host_map: OwnedFd,
    passthrough_map: Option<OwnedFd>,
    tls: tls::TlsFiles,
}

struct CertificateFile {
    certificate: Arc<Certificate>,
    is_rsa: bool,
    /// The PEM file, or the reason why the certificate cannot be served.
    file: Result<OwnedFd, String>,
}

impl HaproxyAuxiliaryFiles {
    /// Creates the files for `model`, with all `certificates` except the `rejected` ones.
    ///
    /// # Errors
    /// Returns a message if memory or file descriptors are exhausted.
    pub fn new(
        model: &HaproxyConfigModel,
        certificates: &[Arc<Certificate>],
        secret: Option<&ClusterKey>,
        answers: &ChallengeResponses,
        rejected: &RejectedCertificates,
    ) -> Result<HaproxyAuxiliaryFiles, String> {
        let failed = |error: io::Error| format!("failed to create the proxy's files: {error}");
        let mut given = Vec::new();
        for certificate in certificates {
            let rejected = rejected.iter().find(|(known, _)| known == certificate);
            let pem = secret.and_then(|secret| certificate::decrypt_certificate(secret, certificate));
            let is_rsa = pem.as_deref().is_some_and(certificate::is_rsa);
            let file = match (rejected, pem) {
                (Some((_, why)), _) => Err(format!("HAProxy rejects it ({why})")),
                (None, None) => Err("this node's cluster secret cannot decrypt the certificate".to_owned()),
                (None, Some(pem)) => {
                    Ok(process::create_in_memory_file("komainu-certificate", &pem).map_err(failed)?)
                }
            };
            given.push(CertificateFile { certificate: certificate.clone(), is_rsa, file });
        }
        let paths: Vec<_> =
            given.iter().map(|given| given.file.as_ref().ok().map(process::fd_path)).collect();
        let offered = given.iter().zip(&paths).filter_map(|(given, file)| {
            Some(CandidateCertificate {
                certificate: &given.certificate,
                is_rsa: given.is_rsa,
                file: file.as_deref()?,
            })
        });
        let (offered, now_ms) = (offered.collect::<Vec<_>>(), certificate::now_ms());
        let mut listed = sni::render_certificate_list(&offered, now_ms);
        let mut placeholder = None;
        if listed.0.is_empty() && model.terminates_tls() {
            // Generate a self-signed certificate, because HAProxy does not start without any
            // certificate. A failed start would also take down the services without TLS.
            let made = certificate::generate_self_signed(&["no-certificate.invalid".to_owned()])?;
            let file = process::create_in_memory_file("komainu-certificate", &made.pem).map_err(failed)?;
            listed.0 = process::fd_path(&file) + "\n";
            placeholder = Some(file);
        }
        let listeners = model.listeners.iter().map(|(at, listener)| {
            let hosts = ordinary_requests::render_host_map(listener, at.port());
            let names = passthrough::render_passthrough_map(listener);
            Ok(ListenerFiles {
                routing_map: process::create_in_memory_file(
                    "komainu-routes",
                    &routes::render_routing_map(listener),
                )?,
                host_map: process::create_in_memory_file("komainu-hosts", &hosts)?,
                passthrough_map: create_memfd_if_some("komainu-names", names.as_ref())?,
                tls: tls::TlsFiles::new(listener, &offered, &listed.0, now_ms)?,
            })
        });
        let listeners = listeners.collect::<io::Result<_>>().map_err(failed)?;
        let has_indirect_clients = model.pools.iter().any(|pool| pool.has_indirect_clients);
        let blocked_clients = has_indirect_clients.then_some(&model.blocked_clients);
        let has_windows: bool = model.pools.iter().any(|pool| limits::has_windows(&pool.proxy_settings));
        let inherited_windows = has_windows.then_some(&model.inherited_windows);
        Ok(HaproxyAuxiliaryFiles {
            blocked_clients: create_memfd_if_some("komainu-blocks", blocked_clients).map_err(failed)?,
            address_maps: create_address_maps(model).map_err(failed)?,
            inherited_windows: create_memfd_if_some("komainu-windows", inherited_windows).map_err(failed)?,
            listener_files: listeners,
            certificate_list_file: process::create_in_memory_file("komainu-certificates", &listed.0)
                .map_err(failed)?,
            certificate_list: listed,
            placeholder_certificate: placeholder,
            certificates: given,
            acme_challenge_map: process::create_in_memory_file(
                "komainu-answers",
                &runtime_certificates::render_challenge_map(answers),
            )
            .map_err(failed)?,
            lua_script: model
                .needs_lua_script()
                .then(|| process::create_in_memory_file("komainu-script", config::LUA_SCRIPT))
                .transpose()
                .map_err(failed)?,
            haproxy_fds_per_service: model
                .pools
                .iter()
                .map(create_pool_files)
                .collect::<io::Result<_>>()
                .map_err(failed)?,
        })
    }

    /// Returns all files that the HAProxy process must inherit.
    pub fn inherited_fds(&self) -> impl Iterator<Item = &OwnedFd> {
        let certificates = self.certificates().map(|(_, file)| file).chain(&self.placeholder_certificate);
        let pools = self.haproxy_fds_per_service.iter().flatten().flatten();
        let listeners = self.listener_files.iter().flat_map(|own| {
            [&own.routing_map, &own.host_map]
                .into_iter()
                .chain(&own.passthrough_map)
                .chain(&own.tls.inherited_fds)
        });
        listeners
            .chain(certificates)
            .chain([&self.certificate_list_file, &self.acme_challenge_map])
            .chain(&self.lua_script)
            .chain(&self.blocked_clients)
            .chain(&self.inherited_windows)
            .chain(self.address_maps.values())
            .chain(pools)
    }

    /// Returns the path of the list of blocked clients, if the process has one.
    pub(super) fn blocked_clients_path(&self) -> Option<String> {
        self.blocked_clients.as_ref().map(process::fd_path)
    }

    /// Returns the path of the map of inherited windows, if the process has one.
    pub(super) fn inherited_windows_path(&self) -> Option<String> {
        self.inherited_windows.as_ref().map(process::fd_path)
    }

    /// Returns the certificates that are served, each with its file.
    pub fn certificates(&self) -> impl Iterator<Item = (&Arc<Certificate>, &OwnedFd)> {
        self.certificates.iter().filter_map(|given| Some((&given.certificate, given.file.as_ref().ok()?)))
    }

    /// Returns the name of each certificate that is not served, with the reason.
    pub fn unserved_certificates(&self) -> Vec<(String, String)> {
        let why = |given: &CertificateFile| {
            Some((given.certificate.name.clone(), given.file.as_ref().err()?.clone()))
        };
        self.certificates.iter().filter_map(why).collect()
    }

    /// Returns the certificates and ACME challenge responses that a new HAProxy process loads from
    /// these files.
    pub(super) fn runtime_certificates(&self, answers: &ChallengeResponses) -> CertificatesLoadedInHaproxy {
        let certificates = self.certificates.iter().map(|given| LoadedCertificate {
            certificate: given.certificate.clone(),
            is_rsa: given.is_rsa,
            file: given.file.as_ref().ok().map(process::fd_path),
        });
        CertificatesLoadedInHaproxy {
            certificates: certificates.collect(),
            certificate_list: self.certificate_list.clone(),
            challenge_map_path: process::fd_path(&self.acme_challenge_map),
            challenge_responses: answers.clone(),
        }
    }

    /// Returns the file paths that HAProxy's configuration refers to. `listens` supplies
    /// [`ListenerSocketsAndFiles::bind_address`] and [`ListenerSocketsAndFiles::internal_http_frontend_socket`] for each listener.
    pub fn config_paths(
        &self,
        control: Option<String>,
        listens: impl Iterator<Item = (String, Option<(String, String)>)>,
    ) -> HaproxyConfigPaths {
        let path = |fd: &Option<OwnedFd>| fd.as_ref().map(process::fd_path);
        let listeners = listens.zip(&self.listener_files);
        let listeners = listeners.map(|((listen, hop), own)| ListenerSocketsAndFiles {
            bind_address: listen,
            routing_map: process::fd_path(&own.routing_map),
            host_map: process::fd_path(&own.host_map),
            passthrough_map: path(&own.passthrough_map),
            internal_http_frontend_socket: hop,
            tls_options: own.tls.bind_options.clone(),
            certificate_list: own.tls.certificate_list.clone(),
        });
        let pools = self.haproxy_fds_per_service.iter().map(
            |[sorry_page, authorities, clients, persistent_clients, shared_hash]| BackendSectionFilePaths {
                sorry_page: path(sorry_page),
                ca_certificates: path(authorities),
                client_acl_map: path(clients),
                blocked_clients: self.blocked_clients_path(),
                inherited_windows: self.inherited_windows_path(),
                persistence_map: path(persistent_clients),
                shared_hash_map: path(shared_hash),
            },
        );
        let answers = process::fd_path(&self.acme_challenge_map);
        HaproxyConfigPaths {
            runtime_api_socket: control,
            certificate_list: process::fd_path(&self.certificate_list_file),
            acme_challenge_map: answers,
            lua_script: path(&self.lua_script),
            address_maps: self
                .address_maps
                .iter()
                .map(|(name, fd)| (name.clone(), process::fd_path(fd)))
                .collect(),
            listener_paths: listeners.collect(),
            pool_paths: pools.collect(),
        }
    }
}

fn create_address_maps(model: &HaproxyConfigModel) -> io::Result<BTreeMap<MapName, OwnedFd>> {
    let mut files = BTreeMap::new();
    for (name, content) in &model.address_maps {
        let text: String = address_lists::map_lines(name, content).collect();
        files.insert(name.clone(), process::create_in_memory_file("komainu-list", &text)?);
    }
    Ok(files)
}

fn create_pool_files(pool: &Pool) -> io::Result<[Option<OwnedFd>; 5]> {
    let sorry_page = pool.proxy_settings.sorry_page.as_ref().map(|text| config::sorry_page_response(text));
    Ok([
        create_memfd_if_some("komainu-page", sorry_page.as_ref())?,
        create_memfd_if_some(
            "komainu-authorities",
            ca_certificates(pool.proxy_settings.backend_tls_ca.as_ref()).as_ref(),
        )?,
        create_memfd_if_some("komainu-clients", config::client_acl_map(&pool.client_policy).as_ref())?,
        create_memfd_if_some(
            "komainu-persistence",
            pool.persistence.as_ref().map(|own| &own.initial_client_to_server_map),
        )?,
        create_memfd_if_some("komainu-hash", pool.shared_hash_map.as_ref())?,
    ])
}

/// Returns only the certificates in `text`, in the canonical PEM form that OpenSSL reads.
pub(super) fn ca_certificates(text: Option<&String>) -> Option<String> {
    text.map(|text| pem::filter_by_label(text, CERTIFICATE_LABEL))
}

fn create_memfd_if_some(name: &str, text: Option<&String>) -> io::Result<Option<OwnedFd>> {
    text.map(|text| process::create_in_memory_file(name, text)).transpose()
}
