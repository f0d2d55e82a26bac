//! `komainu setup --join` on a node that has missed a rotation of the cluster secret.

use std::path::Path;

use komainu_admin::authority::replacement::AuthorityPaths;
use komainu_admin::authority::{CA_FILE_NAMES, CertificateAndKey, CertificateAuthority};
use komainu_admin::invitation::code::JoinCode;
use komainu_config::NodeConfig;
use komainu_config::node::DEFAULT_NODE_FILE_PATH;
use komainu_proto::cluster::{AcceptResponse, NewCa};
use komainu_state::atomic_file::replace_file;
use komainu_state::encryption::ClusterKey;
use komainu_state::keyring::Keyring;

use super::join_request::{JoinAction, request_join_settings};
use super::service;
use crate::cli::CliError;
use crate::cli::output::Output;

/// Replaces this node's secret and CA with those of the inviting node. The node keeps its files and its state.
pub(super) async fn fetch_new_secret(
    output: &Output,
    config: &NodeConfig,
    secret_file: &Path,
    code: &JoinCode,
    no_start: bool,
) -> Result<(), CliError> {
    let own = ClusterKey::load(secret_file).map_err(|error| CliError::new(error.to_string()))?;
    let answer = request_join_settings(code, &config.name, None, JoinAction::Join).await?;
    let new = Keyring::from_text(&answer.secret).ok();
    // The secret of another cluster would make this node's stored keys unreadable.
    let Some(new) = new.filter(|new| new.all_secrets().any(|secret| *secret == own.keyring().current()))
    else {
        return Err(CliError::new(format!(
            "--join: this machine is already set up, and {} has never had its secret; nothing was changed. If both \
             belong to one cluster, copy that node's secret_file to {}",
            code.inviter_address,
            secret_file.display()
        )));
    };
    replace_ca(config, &answer).map_err(CliError::new)?;
    own.replace_keyring(new, secret_file).map_err(|error| {
        CliError::new(format!("failed to write {}: {error}; run as root", secret_file.display()))
    })?;
    let is_service =
        config.config_file_path == Path::new(DEFAULT_NODE_FILE_PATH) && service::is_systemd_unit_running();
    let next = match is_service && !no_start {
        true => service::restart_systemd_unit().map(|()| "the daemon was restarted")?,
        false => "the daemon uses it from its next start",
    };
    let value = serde_json::json!({ "file": config.config_file_path, "codes": [], "console": null });
    output.print_json_or_text(&value, || {
        format!("{} has the current cluster secret, and {next}\n", config.name)
    })
}

/// Installs the inviting node's CA, if the rotation has replaced it. This node would otherwise let a
/// removed balancer in again.
fn replace_ca(config: &NodeConfig, answer: &AcceptResponse) -> Result<(), String> {
    let (paths, certificate) = (AuthorityPaths::of_node(config), answer.authority_certificate.clone());
    let (files, Some(admin)) = (paths.describe(), &config.admin) else { return Ok(()) };
    let own =
        std::fs::read_to_string(admin.client_ca_file.with_file_name(CA_FILE_NAMES.0)).unwrap_or_default();
    // An empty certificate means that the inviting node has no CA key.
    if !files.trusts_ca || own.contains(certificate.trim()) {
        return Ok(());
    }
    if !answer.authority_key.is_empty() {
        let ca = CertificateAndKey { certificate, key: answer.authority_key.clone() };
        return paths.install(&CertificateAuthority::from_certificate_and_key(ca)?.replacement_for(&files)?);
    }
    // A witness gets a certificate with a new key instead of the key of the CA.
    let own =
        [(&admin.key_file, &answer.node_key, 0o600), (&admin.cert_file, &answer.node_certificate, 0o644)];
    for (path, text, mode) in
        own.into_iter().filter(|_| !files.certificates.is_empty() && !answer.node_key.is_empty())
    {
        replace_file(path, text.as_bytes(), mode)
            .map_err(|error| format!("failed to write {}: {error}; run as root", path.display()))?;
    }
    paths.install(&NewCa { certificate, ..NewCa::default() })
}
