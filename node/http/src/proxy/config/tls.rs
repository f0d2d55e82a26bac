//! Renders the TLS settings for clients: protocol versions, ciphers and client certificates. These
//! may differ between the hosts of one VIP and port.
//!
//! HAProxy selects the settings by the server name of the handshake, but a request may name another
//! host. A service with stricter settings therefore requires both names to match
//! ([`require_matching_sni`]).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::io;
use std::os::fd::OwnedFd;

use komainu_config::pem::{self, CERTIFICATE_LABEL, CRL_LABEL};
use komainu_proto::domain::TlsProfile;
use komainu_proto::host_pattern::covering_wildcard;

use crate::proxy::model::{FrontendTlsSettings, HaproxyConfigModel, Listener, Pool, RouteTarget};
use crate::proxy::process;
use crate::proxy::quote::quote;
use crate::proxy::sni::{self, CandidateCertificate};

/// TLS 1.2 ciphers with forward secrecy and authenticated encryption (RFC 9325 §4.2).
pub const CIPHERS: &str = "ECDHE-ECDSA-AES128-GCM-SHA256:ECDHE-RSA-AES128-GCM-SHA256:ECDHE-ECDSA-AES256-GCM-SHA384:\
                       ECDHE-RSA-AES256-GCM-SHA384:ECDHE-ECDSA-CHACHA20-POLY1305:ECDHE-RSA-CHACHA20-POLY1305";
/// The options of the profile `old`. It allows ciphers without forward secrecy, and SHA-1
/// signatures, which OpenSSL accepts only at security level 0.
const LEGACY_TLS_PROFILE_OPTIONS: &str = "ssl-min-ver TLSv1.0 ciphers ECDHE-ECDSA-AES128-GCM-SHA256:ECDHE-RSA-AES128-GCM-SHA256:ECDHE-ECDSA-AES256-GCM-SHA384:\
                   ECDHE-RSA-AES256-GCM-SHA384:ECDHE-ECDSA-CHACHA20-POLY1305:ECDHE-RSA-CHACHA20-POLY1305:ECDHE-ECDSA-AES128-SHA:\
                   ECDHE-RSA-AES128-SHA:ECDHE-ECDSA-AES256-SHA:ECDHE-RSA-AES256-SHA:AES128-GCM-SHA256:AES256-GCM-SHA384:AES128-SHA:AES256-SHA:\
                   @SECLEVEL=0";

/// The TLS files of a listener, and the options that refer to them.
#[derive(Debug, Default)]
pub struct TlsFiles {
    /// All files that the HAProxy process must inherit.
    pub inherited_fds: Vec<OwnedFd>,
    /// The default options for all hosts, as arguments of `bind`.
    pub bind_options: String,
    /// Path of the listener's own certificate list, if its hosts have different settings.
    pub certificate_list: Option<String>,
}

impl TlsFiles {
    /// Creates the TLS files of `listener`. `offered` holds the available certificates, and
    /// `listed` is the text of the `crt-list` that all listeners share.
    ///
    /// # Errors
    /// Fails if memory or file descriptors are exhausted.
    pub fn new(
        listener: &Listener,
        offered: &[CandidateCertificate<'_>],
        listed: &str,
        now_ms: u64,
    ) -> io::Result<TlsFiles> {
        let mut files = TlsFiles::default();
        files.bind_options = files.build_tls_options(&listener.default_tls)?;
        if listener.tls_by_host.is_empty() {
            return Ok(files);
        }
        let (mut known, mut tls_by_host) = (BTreeMap::new(), BTreeMap::new());
        for (host, tls) in &listener.tls_by_host {
            let options = match known.get(tls) {
                Some(options) => String::clone(options),
                None => files.build_tls_options(tls)? + &crt_list_tls_overrides(tls, &listener.default_tls),
            };
            known.insert(tls, options.clone());
            tls_by_host.insert(host.clone(), options);
        }
        let list = process::create_in_memory_file(
            "komainu-certificates",
            &sni::render_per_host_crt_list(offered, listed, &tls_by_host, now_ms),
        )?;
        files.certificate_list = Some(process::fd_path(&list));
        files.inherited_fds.push(list);
        Ok(files)
    }

    fn build_tls_options(&mut self, tls: &FrontendTlsSettings) -> io::Result<String> {
        let mut options = match tls.profile {
            Some(TlsProfile::Modern) => " ssl-min-ver TLSv1.3".to_owned(),
            Some(TlsProfile::Old) => format!(" {LEGACY_TLS_PROFILE_OPTIONS}"),
            Some(TlsProfile::Intermediate) | None => String::new(),
        };
        let verify = if tls.is_client_certificate_optional { " verify optional" } else { " verify required" };
        for (before, text, kind, after) in [
            ("ca-file", &tls.client_ca, CERTIFICATE_LABEL, verify),
            ("crl-file", &tls.client_crl, CRL_LABEL, ""),
        ] {
            let Some(text) = text else { continue };
            // Keep only the PEM blocks with this label, in the canonical PEM form that OpenSSL
            // reads.
            let file =
                process::create_in_memory_file("komainu-authorities", &pem::filter_by_label(text, kind))?;
            let _ = write!(options, " {before} {}{after}", process::fd_path(&file));
            self.inherited_fds.push(file);
        }
        Ok(options)
    }
}

/// Returns the `crt-list` options that override the listener's default TLS settings. Without them,
/// a host name would inherit those settings.
fn crt_list_tls_overrides(tls: &FrontendTlsSettings, default_tls: &FrontendTlsSettings) -> String {
    let mut options = String::new();
    if tls.profile.is_none() && default_tls.profile.is_some() {
        let _ = write!(options, " ssl-min-ver TLSv1.2 ciphers {CIPHERS}");
    }
    if tls.client_ca.is_none() && default_tls.client_ca.is_some() {
        options += " verify none";
    }
    options
}

/// Returns the `bind` arguments that ignore certain errors in the verification of client
/// certificates.
pub fn ignored_verify_errors(listener: &Listener) -> &'static str {
    let mut all = listener.tls_by_host.values().chain([&listener.default_tls]);
    // OpenSSL error 2 means that the issuer of a CA in `client_ca` is unknown; trusting an
    // intermediate CA is sufficient here. Error 3 means that a CA has no CRL. Error 12 means that
    // the CRL has expired, in which case its revocations still apply.
    match (listener.requires_client_certificates(), all.any(|tls| tls.client_crl.is_some())) {
        (_, true) => " ca-ignore-err 2,3,12 crt-ignore-err 3,12",
        (true, false) => " ca-ignore-err 2",
        (false, false) => "",
    }
}

/// Writes the rules that compare a request's host with the TLS server name (SNI). A mismatch gets
/// status 421, which makes browsers open a new connection (RFC 9110 §15.5.20).
///
/// A server name with a trailing dot counts as different: it matches no line of the certificate
/// list, so that handshake used the default settings.
pub fn require_matching_sni(out: &mut String) {
    *out += "  http-request set-var(txn.named) ssl_fc_sni,lower\n  \
             http-request return status 421 content-type text/plain string \"this host requires a separate connection\" if !{ var(txn.named),strcmp(txn.host) eq 0 }\n";
}

/// Writes the rules that reject a request if its client certificate was verified against another
/// service's CA. For example, this service serves `*.example.com`. Another service has its own
/// `client_ca` and serves some paths of `api.example.com`. Requests for the other paths of
/// `api.example.com` then reach this service.
pub fn deny_client_ca_mismatch(out: &mut String, model: &HaproxyConfigModel, pool: &Pool) {
    for host in hosts_with_different_client_ca(model, pool) {
        let (sample, name) = match host.strip_prefix("*.") {
            Some(domain) => ("var(txn.host),field(2,.,0)", domain),
            None => ("var(txn.host)", host),
        };
        let _ =
            writeln!(out, "  http-request deny deny_status 403 if {{ {sample} -m str -- {} }}", quote(name));
    }
}

fn hosts_with_different_client_ca<'m>(model: &'m HaproxyConfigModel, pool: &Pool) -> BTreeSet<&'m str> {
    let is_here = |to: &RouteTarget| matches!(to, RouteTarget::Pool(name) if *name == pool.name);
    let (ca, crl) = (&pool.proxy_settings.client_ca, &pool.proxy_settings.client_crl);
    let mut found = BTreeSet::new();
    for listener in model.listeners.values().filter(|listener| !listener.tls_by_host.is_empty()) {
        let routes = listener.routes.iter().filter(|((host, _), _)| host.starts_with('*'));
        let routes = routes.filter(|(_, route)| {
            route
                .header_based_route_targets
                .iter()
                .map(|(_, to)| to)
                .chain(&route.default_target)
                .any(is_here)
        });
        let wildcards: BTreeSet<&str> = routes.map(|((host, _), _)| host.as_str()).collect();
        let reaches_pool = |host: &str| {
            let whole = listener.routes.get(&(host.to_owned(), "/".to_owned()));
            let matches_wildcard = wildcards.contains("*")
                || covering_wildcard(host).is_some_and(|own| wildcards.contains(own.as_str()));
            matches_wildcard && whole.is_none_or(|route| route.default_target.is_none())
        };
        let others = listener.tls_by_host.iter().filter(|(_, tls)| {
            tls.client_ca.is_some() && (tls.client_ca != *ca || (crl.is_some() && tls.client_crl != *crl))
        });
        found.extend(others.map(|(host, _)| host.as_str()).filter(|host| reaches_pool(host)));
    }
    found
}

#[cfg(test)]
mod tests {
    use komainu_proto::domain::{Document, Http, Mode, Service};

    use super::*;

    #[test]
    fn client_certificate_for_one_service_does_not_open_another() {
        let service = |name: &str, host: &str, path: &str, ca: &str| Service {
            name: name.to_owned(),
            vip: [192, 0, 2, 100].into(),
            port: 443,
            mode: Mode::Http,
            http: Some(Http {
                hosts: vec![host.to_owned()],
                paths: vec![path.to_owned()],
                tls: true,
                client_ca: Some(ca.to_owned()),
                ..Http::default()
            }),
            ..Service::default()
        };
        let rejected = |path: &str, ca: &str| {
            let staff = service("staff", "*.example.com", "/", "staff");
            let services = vec![staff, service("partners", "api.example.com", path, ca)];
            let model = HaproxyConfigModel::from_document(&Document { groups: Vec::new(), services });
            let rules = model.pools.iter().map(|pool| {
                let mut out = String::new();
                deny_client_ca_mismatch(&mut out, &model, pool);
                out
            });
            rules.collect::<Vec<_>>()
        };
        let rule = "  http-request deny deny_status 403 if { var(txn.host) -m str -- api.example.com }\n";
        assert_eq!(rejected("/v1", "partners"), [rule, ""]);
        assert_eq!(rejected("/", "partners"), ["", ""], "no path of that host reaches the staff service");
        assert_eq!(rejected("/v1", "staff"), ["", ""]);
    }
}
