//! `komainu certificate revoke` and `komainu certificate revoked`.

use std::path::Path;

use komainu_admin::identity::CertificateIdentity;
use komainu_config::files::{CERTIFICATE_LABEL, read_pem};
use komainu_proto::admin::{AdminCertificateListRevokedRequest, AdminCertificateRevokeRequest};
use komainu_view::render::table::Table;
use komainu_view::render::time::format_timestamp;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde_json::json;
use tonic::{Code, Status};

use crate::cli::CliError;
use crate::cli::connect::Client;
use crate::cli::output::Output;

/// Revokes the certificate in `file`, or else the one with the given serial number.
pub async fn revoke(
    client: &Client,
    output: &Output,
    file: Option<&Path>,
    serial: Option<String>,
) -> Result<(), CliError> {
    let request = match file {
        Some(file) => revoke_request_from_file(file)
            .map_err(|error| CliError::new(format!("{}: {error}", file.display())))?,
        None => AdminCertificateRevokeRequest { serial: serial.unwrap_or_default(), ..Default::default() },
    };
    let call = async {
        client
            .admin_grpc_client
            .clone()
            .admin_certificate_revoke(request)
            .await
            .map_err(explain_unsupported_revocation)
    };
    let response = client.await_response_with_timeout(call).await?;
    let serial = &response.serial;
    output.print_json_or_text(&json!({ "serial": serial, "applied": response.applied }), || {
        match response.applied {
            true => format!("revoked the certificate with serial number {serial}\n"),
            false => format!("the certificate with serial number {serial} is already revoked\n"),
        }
    })
}

fn revoke_request_from_file(file: &Path) -> Result<AdminCertificateRevokeRequest, String> {
    let pem = read_pem(file, CERTIFICATE_LABEL).map_err(|error| error.to_string())?;
    let chain = CertificateDer::pem_slice_iter(pem.as_bytes()).flatten();
    let mut clients = chain.filter_map(|der| CertificateIdentity::parse(&der)).filter(|found| !found.is_ca);
    match (clients.next(), clients.next()) {
        (Some(CertificateIdentity { allows_client_auth: false, .. }), None) => {
            Err("expected a client certificate, found a server certificate; a server certificate gives no \
                access to the API"
                .to_owned())
        }
        (Some(CertificateIdentity { serial, issuer, common_name, .. }), None) => {
            Ok(AdminCertificateRevokeRequest { serial, issuer, name: common_name.unwrap_or_default() })
        }
        (None, _) => {
            Err("expected a client certificate; to stop trusting a CA, remove it from client_ca_file"
                .to_owned())
        }
        (Some(_), Some(_)) => {
            Err("expected one client certificate, found several; revoke them one by one".to_owned())
        }
    }
}

/// Prints the revoked certificates.
pub async fn list_revoked_certificates(client: &Client, output: &Output) -> Result<(), CliError> {
    let request = AdminCertificateListRevokedRequest {};
    let call = async {
        client
            .admin_grpc_client
            .clone()
            .admin_certificate_list_revoked(request)
            .await
            .map_err(explain_unsupported_revocation)
    };
    let mut table = Table::new(["SERIAL", "NAME", "ISSUER", "REVOKED", "BY"]);
    let mut entries = Vec::new();
    for c in client.await_response_with_timeout(call).await?.certificates {
        entries.push(json!({
            "serial": c.serial, "name": c.name, "issuer": c.issuer,
            "revoked_unix_ms": c.revoked_unix_ms, "revoked_by": c.revoked_by,
        }));
        let name = if c.name.is_empty() { "-".to_owned() } else { c.name };
        let issuer = if c.issuer.is_empty() { "any".to_owned() } else { c.issuer };
        table.row([c.serial, name, issuer, format_timestamp(c.revoked_unix_ms), c.revoked_by]);
    }
    output.print_json_or_text(&entries, || table.to_string())
}

fn explain_unsupported_revocation(status: Status) -> Status {
    match status.code() {
        Code::Unimplemented => Status::failed_precondition(
            "the node runs a release without certificate revocation; upgrade all nodes first",
        ),
        _ => status,
    }
}
