//! The contents of a backup: the cluster configuration, users, certificates, members, and the files
//! of one node.
//!
//! `komainu backup` and the console create backups. [`secrets`] carries the confidential data from
//! the daemon into a backup, and [`encryption`] is the encrypted file format.

pub mod encryption;
mod former_defaults;
pub mod maintenance;
pub mod secrets;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use komainu_config::{NodeConfig, document};
use komainu_http::acme::dns_provider::settings::ProviderSettings;
use komainu_proto::admin::{ExportResponse, Member, StatusResponse};
use komainu_proto::convert::ConvertError;
use komainu_proto::domain::{Document, NodeId, Role};
use komainu_state::AddressLists;
use komainu_state::time::unix_time_ms;
use maintenance::SavedMaintenance;
use secrets::{
    SavedAccount, SavedCertificate, SavedLoginMethod, SavedOrder, SavedReceiver, SavedRevocation,
    SavedSigningRequest, SavedUser, Secrets,
};
use serde::{Deserialize, Serialize};

use crate::authority;

/// The minimum passphrase length in characters. Anyone with the file can guess passphrases offline.
const MIN_PASSPHRASE_CHARS: usize = 10;
/// The maximum number of files in a backup. This is enough for the node's own files and the
/// certificates of several dozen admins.
const MAX_FILES: usize = 256;
/// The maximum size of one file in bytes. Secrets and certificates take a few kilobytes.
const MAX_FILE_LEN: u64 = 1 << 20;
/// The file extensions of certificates and keys.
const PEM_EXTENSIONS: [&str; 3] = ["crt", "key", "pem"];

/// The contents of a backup, which are stored as JSON. A new field needs a serde default, so that
/// older backups can still be read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backup {
    /// The creation time, in ms since the Unix epoch.
    pub made_ms: u64,
    /// The version of Komainu that created the backup.
    pub version: String,
    /// The name of the node whose files are included.
    pub node: String,
    /// The path of the node's configuration file, which is one of [`Backup::files`].
    pub node_file: PathBuf,
    /// The revision of the cluster configuration.
    pub revision: u64,
    /// The cluster configuration as TOML.
    pub document: String,
    /// The services of the groups that belong to a manager, as TOML. It is empty if there are none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub managed_services: String,
    /// The members of the cluster.
    pub members: Vec<SavedMember>,
    /// The node's configuration file, and the secrets and certificates that it refers to.
    pub files: Vec<SavedFile>,
    /// The console users.
    #[serde(default)]
    pub users: Vec<SavedUser>,
    /// The login methods of outside users.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub login_methods: Vec<SavedLoginMethod>,
    /// The certificates of services in mode `http`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub certificates: Vec<SavedCertificate>,
    /// The certificate signing requests.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub signing_requests: Vec<SavedSigningRequest>,
    /// The alert receivers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub receivers: Vec<SavedReceiver>,
    /// The ACME account.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub account: Option<SavedAccount>,
    /// The provider for the DNS challenge, with its token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dns_provider: Option<ProviderSettings>,
    /// The ACME certificate orders.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub orders: Vec<SavedOrder>,
    /// The address lists.
    #[serde(default, skip_serializing_if = "AddressLists::is_empty")]
    pub address_lists: AddressLists,
    /// The blocked clients.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub client_blocks: Vec<komainu_state::ClientBlock>,
    /// The revoked admin certificates.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub revocations: Vec<SavedRevocation>,
    /// The services in maintenance, by name. It is `None` in the backups of releases up to 0.10.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub maintenance: Option<BTreeMap<String, SavedMaintenance>>,
}

/// A member of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedMember {
    /// The node ID.
    pub id: NodeId,
    /// The node name.
    pub name: String,
    /// Whether the node is a balancer or a witness.
    pub role: Role,
    /// The node's `cluster.listen` address.
    pub address: String,
}

/// A file from the node's disk.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedFile {
    /// The absolute path.
    pub path: PathBuf,
    /// The permission bits.
    pub mode: u32,
    /// The contents of the file.
    pub text: String,
}

/// The `Debug` output omits the file's contents, which may be secret.
impl std::fmt::Debug for SavedFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SavedFile").field("path", &self.path).finish_non_exhaustive()
    }
}

impl Backup {
    /// Assembles a backup from a node's files and the cluster's data.
    ///
    /// # Errors
    /// Fails if the cluster uses a setting that this version cannot read.
    pub fn new(
        config: &NodeConfig,
        files: Vec<SavedFile>,
        exported: ExportResponse,
        members: Vec<Member>,
        secrets: Secrets,
        address_lists: AddressLists,
        status: &StatusResponse,
    ) -> Result<Backup, ConvertError> {
        let document = Document::try_from(&exported.document.unwrap_or_default())?;
        let managed =
            komainu_proto::admin::Document { groups: Vec::new(), services: exported.managed_services };
        let managed = Some(Document::try_from(&managed)?).filter(|managed| !managed.services.is_empty());
        // Skip nodes that have left the cluster but are still listed as peers in a `node.toml`.
        let members = members.into_iter().filter(|m| m.pending || m.is_member != Some(false)).map(|m| {
            let role = Role::from_wire(m.role)?;
            Ok::<_, ConvertError>(SavedMember { id: NodeId(m.id), name: m.name, role, address: m.address })
        });
        let Secrets {
            users,
            login_methods,
            certificates,
            signing_requests,
            receivers,
            account,
            dns_provider,
            orders,
            revocations,
            client_blocks,
        } = secrets;
        Ok(Backup {
            made_ms: unix_time_ms(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            node: config.name.clone(),
            // The path must be absolute to match its entry in `files`.
            node_file: std::path::absolute(&config.config_file_path)
                .unwrap_or_else(|_| config.config_file_path.clone()),
            revision: exported.revision,
            document: document::to_toml(&document),
            managed_services: managed.as_ref().map(document::to_toml).unwrap_or_default(),
            members: members.collect::<Result<_, _>>()?,
            files,
            users,
            login_methods,
            certificates,
            signing_requests,
            receivers,
            account,
            dns_provider,
            orders,
            revocations,
            client_blocks,
            address_lists,
            maintenance: Some(SavedMaintenance::by_service(status)),
        })
    }

    /// Encrypts the backup with a passphrase.
    ///
    /// # Errors
    /// See [`encryption::encrypt`].
    pub fn encrypt(&self, passphrase: &str) -> Result<Vec<u8>, String> {
        let plain =
            serde_json::to_vec(self).map_err(|error| format!("failed to encode the backup: {error}"))?;
        encryption::encrypt(&plain, passphrase)
    }

    /// Returns the path to which a restore writes the cluster configuration.
    pub fn restored_config_path(&self) -> PathBuf {
        self.node_file.with_file_name("services.toml")
    }
}

/// Checks that a new passphrase is long enough.
///
/// # Errors
/// Returns a message with the minimum length.
pub fn check_passphrase(passphrase: &str) -> Result<(), String> {
    if passphrase.chars().count() >= MIN_PASSPHRASE_CHARS {
        return Ok(());
    }
    Err(format!(
        "the passphrase has fewer than {MIN_PASSPHRASE_CHARS} characters; choose a longer one, because anyone with the file can try to guess it"
    ))
}

/// Reads `node.toml` and the files that it refers to. The directory of `client_ca_file` may hold
/// the admin CA's private key. In that case, all certificates and keys in the directory are
/// included too.
///
/// # Errors
/// Fails if a file cannot be read, or if there are too many files.
pub fn read_node_files(config: &NodeConfig) -> Result<Vec<SavedFile>, String> {
    let mut paths = BTreeSet::from([absolute_path(&config.config_file_path)?]);
    paths.extend(config.cluster.iter().filter_map(|c| c.secret_file.clone()));
    if let Some((certificate, key)) =
        config.console.as_ref().and_then(|console| console.certificate_files.clone())
    {
        paths.extend([certificate, key]);
    }
    if let Some(admin) = &config.admin {
        paths.extend([&admin.cert_file, &admin.key_file, &admin.client_ca_file].map(Clone::clone));
        if let Some(dir) =
            admin.client_ca_file.parent().filter(|dir| dir.join(authority::CA_FILE_NAMES.1).exists())
        {
            let entries = fs::read_dir(dir).map_err(|error| format!("{}: {error}", dir.display()))?;
            let is_pem = |path: &PathBuf| {
                path.extension().is_some_and(|e| PEM_EXTENSIONS.iter().any(|known| e == *known))
            };
            paths.extend(entries.flatten().map(|entry| entry.path()).filter(is_pem));
        }
    }
    if paths.len() > MAX_FILES {
        return Err(format!(
            "found {} certificates and keys, but a backup holds at most {MAX_FILES}; remove the unused ones",
            paths.len()
        ));
    }
    paths.iter().map(|path| read_saved_file(path)).collect()
}

fn absolute_path(path: &Path) -> Result<PathBuf, String> {
    std::path::absolute(path).map_err(|error| format!("{}: {error}", path.display()))
}

fn read_saved_file(path: &Path) -> Result<SavedFile, String> {
    let wrong = |what: String| format!("{}: {what}", path.display());
    let found = fs::metadata(path)
        .map_err(|error| wrong(format!("failed to read the file: {error}; run as root")))?;
    if found.len() > MAX_FILE_LEN {
        return Err(wrong(format!(
            "the file has more than {MAX_FILE_LEN} bytes, which is too large for a secret or certificate"
        )));
    }
    let text = fs::read_to_string(path).map_err(|error| {
        wrong(format!("failed to read the file: {error}; run as root, and check that the file is UTF-8 text"))
    })?;
    Ok(SavedFile { path: path.to_owned(), mode: found.permissions().mode() & 0o777, text })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backup_includes_the_referenced_files_and_the_ca_directory() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        fs::create_dir(path("tls")).unwrap();
        for name in
            ["cluster.key", "tls/ca.crt", "tls/ca.key", "tls/n.crt", "tls/n.key", "tls/notes", "other"]
        {
            fs::write(path(name), name).unwrap();
        }
        let text = format!(
            "id = 1\nname = \"w\"\nrole = \"witness\"\n[cluster]\nlisten = \"192.0.2.1:7800\"\nsecret_file = {:?}\n[admin]\n\
             listen = \"192.0.2.1:7801\"\ncert_file = {:?}\nkey_file = {:?}\nclient_ca_file = {:?}\n",
            path("cluster.key"),
            path("tls/n.crt"),
            path("tls/n.key"),
            path("tls/ca.crt")
        );
        fs::write(path("node.toml"), &text).unwrap();
        let config = NodeConfig::parse(path("node.toml").to_str().unwrap(), &text).unwrap();
        let files = read_node_files(&config).unwrap();
        let names: Vec<_> =
            files.iter().map(|f| f.path.strip_prefix(dir.path()).unwrap().display().to_string()).collect();
        assert_eq!(names, ["cluster.key", "node.toml", "tls/ca.crt", "tls/ca.key", "tls/n.crt", "tls/n.key"]);
        assert_eq!(files[1].text, text);
        fs::remove_file(path("cluster.key")).unwrap();
        assert!(read_node_files(&config).unwrap_err().contains("cluster.key: failed to read"));
    }
}
