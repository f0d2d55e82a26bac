//! `komainu backup`: creates and restores an encrypted file from which a whole cluster can be
//! rebuilt.

mod address_lists;
mod maintenance;
mod new_machine;

use std::fs;
use std::io::{self, IsTerminal, Read};
use std::path::{Path, PathBuf};
use std::time::Duration;

use komainu_admin::alerts::receiver_settings::ReceiverSettings;
use komainu_admin::backup::secrets::{SavedUser, Secrets};
use komainu_admin::backup::{self, Backup, SavedFile, SavedMember, encryption};
use komainu_admin::login_settings::method_name;
use komainu_config::pem::{self, CERTIFICATE_LABEL, PRIVATE_KEY_LABEL};
use komainu_config::{NodeConfig, document, files};
use komainu_proto::admin::{
    AdminCertificateRevokeRequest, AlertAddRequest, AlertListRequest, ApplyRequest,
    CertificateAccountRequest, CertificateAccountSetRequest, CertificateAddRequest, CertificateListRequest,
    CertificateOrderRequest, ClientBlockRequest, DnsProviderShowRequest, Document, ExportRequest,
    LoginSetRequest, ManagedServicesGetRequest, NodeListRequest, SecretsExportRequest,
    SigningRequestCreateRequest, SigningRequestListRequest, StatusRequest, UserAddRequest, UserListRequest,
};
use komainu_proto::domain::{NodeId, Role, UserRole};
use komainu_state::atomic_file::replace_file;
use komainu_state::encryption::ClusterKey;
use komainu_view::render::format_count;
use komainu_view::render::time::{format_duration, format_timestamp};
use tonic::{Code, Status};

pub use super::args::NewMachineOptions;
use super::args::{BackupCommand, ClientArgs};
use super::connect::Client;
use super::output::Output;
use super::{CliError, status};
use crate::check::{self, FindingLevel, MachineCheckCaller};
use crate::cli::setup;
use crate::cli::setup::file::CreatedFiles;

/// Maximum size of a backup file, in bytes.
const MAX_BACKUP_LEN: u64 = 256 << 20;
/// Interval between attempts to restore data while the cluster has no quorum.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Runs a `komainu backup` subcommand.
///
/// # Errors
/// The backup cannot be created or restored. A restore that fails before the daemon starts leaves
/// no files behind.
pub async fn run_backup_subcommand(
    node: &ClientArgs,
    output: &Output,
    command: BackupCommand,
) -> Result<(), CliError> {
    match command {
        BackupCommand::Create { file, config, passphrase_file } => {
            create_backup(node, output, &file, &config, passphrase_file.as_deref()).await
        }
        BackupCommand::Restore {
            file,
            passphrase_file,
            dry_run,
            print_config,
            no_start,
            cluster_only,
            timeout,
            new_machine,
        } => {
            let passphrase = read_passphrase(passphrase_file.as_deref(), false)?;
            let mut backup = read_backup(&file, &passphrase)?;
            if dry_run {
                return output
                    .print_json_or_text(&summary_json(&file, &backup), || describe_backup_content(&backup));
            }
            if print_config {
                let value = serde_json::json!({ "revision": backup.revision, "toml": backup.document });
                return output.print_json_or_text(&value, || backup.document.clone());
            }
            if cluster_only {
                let mut client = Client::connect(node).await?;
                let revision = restore_cluster_state(&mut client, output, &backup, timeout).await?;
                let value = serde_json::json!({ "node": backup.node, "revision": revision });
                return output.print_json_or_text(&value, || {
                    format!("revision {revision} of the configuration is active\n")
                });
            }
            let is_alone = new_machine::adapt_backup(output, &mut backup, new_machine)?;
            restore(output, &file, &backup, (no_start, is_alone), timeout).await
        }
    }
}

async fn create_backup(
    node: &ClientArgs,
    output: &Output,
    file: &Path,
    node_file: &Path,
    passphrase_file: Option<&Path>,
) -> Result<(), CliError> {
    // Overwrite only an earlier backup. Any other existing file was probably named by mistake.
    if file.exists() && !is_backup_file(file) {
        return Err(CliError::new(format!(
            "{}: the file already exists and is not a backup; choose another file name",
            file.display()
        )));
    }
    let config = NodeConfig::load(node_file)?;
    let saved = backup::read_node_files(&config).map_err(CliError::new)?;
    let here = format!("unix:{}", config.admin_socket_path().display());
    let node = ClientArgs { node: node.node.clone().or(Some(here)), ..node.clone() };
    let client = Client::connect(&node).await?;
    let mut admin = client.admin_grpc_client.clone();
    let exported = client.await_response_with_timeout(admin.export(ExportRequest { revision: None })).await?;
    let members = client.await_response_with_timeout(admin.node_list(NodeListRequest {})).await?.members;
    if let Some(note) = super::version_compatibility::describe_omitted_settings(&client).await? {
        output.print_progress(&format!("warning: {note}"));
    }
    let secrets = fetch_secrets(&client, output, &config).await?;
    let status = client.await_response_with_timeout(admin.status(StatusRequest { local_only: true })).await?;
    let lists = address_lists::fetch_all(&client).await?;
    let backup =
        Backup::new(&config, saved, exported, members, secrets, lists, &status).map_err(|error| {
            CliError::new(format!(
                "failed to decode the node's response: {error}; upgrade komainu on this machine"
            ))
        })?;
    let passphrase = read_passphrase(passphrase_file, true)?;
    let sealed = backup.encrypt(&passphrase).map_err(CliError::new)?;
    replace_file(file, &sealed, 0o600).map_err(|error| {
        CliError::new(format!(
            "failed to write {}: {error}; choose a path that you can write to",
            file.display()
        ))
    })?;
    output.print_json_or_text(&summary_json(file, &backup), || {
        format!(
            "wrote {}: revision {}, {}, {}, {} of {}\nStore the backup on another machine, and keep its passphrase separately. It cannot be restored without the passphrase.\n",
            file.display(),
            backup.revision,
            format_count(backup.members.len() as u64, "member"),
            format_count(backup.users.len() as u64, "user"),
            format_count(backup.files.len() as u64, "file"),
            backup.node
        )
    })
}

/// Fetches the users and certificates. The node encrypts them with the cluster secret.
async fn fetch_secrets(client: &Client, output: &Output, config: &NodeConfig) -> Result<Secrets, CliError> {
    let mut admin = client.admin_grpc_client.clone();
    let file = config.cluster.as_ref().and_then(|cluster| cluster.secret_file.as_deref());
    let sealed = match client.await_response_with_timeout(admin.secrets_export(SecretsExportRequest {})).await
    {
        Ok(answer) => answer.sealed,
        Err(error) => {
            // A single node without a cluster secret, or a node of an earlier release, cannot
            // export secrets.
            let users = client
                .await_response_with_timeout(admin.user_list(UserListRequest {}))
                .await
                .map(|answer| answer.users);
            let users = users.unwrap_or_default().into_iter().filter_map(|user| {
                Some(SavedUser {
                    name: user.name,
                    role: UserRole::from_wire(user.role).ok()?,
                    password_hash: None,
                    second_factor: user.totp_required.then(Default::default),
                })
            });
            let users: Vec<SavedUser> = users.collect();
            if !users.is_empty() {
                let CliError::Failed(lines) = error else { return Err(error) };
                output.print_progress(&format!(
                    "warning: the backup omits user passwords and the certificates of HTTP services. Reason: \
                     {}",
                    lines.join("; ")
                ));
            }
            return Ok(Secrets { users, ..Secrets::default() });
        }
    };
    let secret = file.and_then(|file| ClusterKey::load(file).ok());
    secret.and_then(|secret| Secrets::decrypt(&secret, &sealed)).ok_or_else(|| {
        CliError::new(format!(
            "{}: secret_file does not match the secret of the queried node; create the backup on a machine of that cluster",
            config.config_file_path.display()
        ))
    })
}

fn is_backup_file(file: &Path) -> bool {
    let mut start = [0; encryption::BACKUP_FILE_MAGIC.len()];
    // Read only regular files, because reading a pipe or a device may block forever.
    let is_file = fs::metadata(file).is_ok_and(|about| about.is_file());
    let read = is_file && fs::File::open(file).and_then(|mut file| file.read_exact(&mut start)).is_ok();
    read && start == *encryption::BACKUP_FILE_MAGIC
}

fn read_backup(file: &Path, passphrase: &str) -> Result<Backup, CliError> {
    let wrong = |what: String| CliError::new(format!("{}: {what}", file.display()));
    let mut sealed = Vec::new();
    let read = fs::File::open(file).and_then(|f| f.take(MAX_BACKUP_LEN).read_to_end(&mut sealed));
    read.map_err(|error| wrong(format!("failed to read the file: {error}")))?;
    let plain = encryption::decrypt(&sealed, passphrase).map_err(wrong)?;
    Backup::from_json(&plain).map_err(|error| {
        wrong(format!("this version cannot read the backup: {error}; upgrade komainu on this machine"))
    })
}

/// Reads the passphrase from a file, or prompts for it. A new passphrase must be typed twice.
fn read_passphrase(file: Option<&Path>, is_new: bool) -> Result<String, CliError> {
    let passphrase = match file {
        Some(path) => {
            let text = files::read_text(path).map_err(|error| {
                CliError::new(format!(
                    "--passphrase-file {}: failed to read the file: {error}",
                    path.display()
                ))
            })?;
            text.lines().next().unwrap_or_default().to_owned()
        }
        None if !io::stdin().is_terminal() => {
            return Err(CliError::new(
                "cannot prompt for the passphrase without a terminal; use --passphrase-file",
            ));
        }
        None => {
            let ask = |text: &str| {
                rpassword::prompt_password(text).map_err(|error| {
                    CliError::new(format!("failed to read from the terminal: {error}; use --passphrase-file"))
                })
            };
            let typed = ask("Passphrase: ")?;
            if is_new && ask("Repeat the passphrase: ")? != typed {
                return Err(CliError::new("the two passphrases differ; nothing was written"));
            }
            typed
        }
    };
    if is_new {
        backup::check_passphrase(&passphrase).map_err(CliError::new)?;
    }
    Ok(passphrase)
}

async fn restore(
    output: &Output,
    file: &Path,
    backup: &Backup,
    (no_start, is_alone): (bool, bool),
    timeout: Duration,
) -> Result<(), CliError> {
    let document_file = backup.restored_config_path();
    let document = SavedFile { path: document_file.clone(), mode: 0o644, text: backup.document.clone() };
    let mut written = CreatedFiles::default();
    for file in backup.files.iter().chain([&document]) {
        // An identical file may exist from an earlier attempt or from provisioning.
        if fs::read_to_string(&file.path).is_ok_and(|text| text == file.text) {
            continue;
        }
        written.write(&file.path, &file.text, file.mode).map_err(|error| {
            let advice = match error.kind() {
                io::ErrorKind::AlreadyExists => {
                    "the existing file differs from the backup; move it away if no node needs it"
                }
                _ => "run as root",
            };
            CliError::new(format!("failed to write {}: {error}; {advice}", file.path.display()))
        })?;
    }
    let node_file = backup.node_file.display();
    let config = NodeConfig::load(&backup.node_file)?;
    let report = check::check_machine(&config, MachineCheckCaller::Operator);
    let found = report.findings.iter().filter(|f| f.level != FindingLevel::Ok);
    let found: Vec<String> = found.map(ToString::to_string).collect();
    if !report.has_passed() && !no_start {
        let advice = format!(
            "nothing was restored. Configure this machine with the same interfaces and addresses as node {}. \
             Alternatively, name this machine's own with --interface, --inside and --listen",
            backup.node
        );
        return Err(CliError::Failed(found.into_iter().chain([advice]).collect()));
    }
    for line in found {
        output.print_progress(&format!("warning: {line}"));
    }
    if no_start {
        written.keep_on_disk();
        return output.print_json_or_text(&summary_json(&backup.node_file, backup), || {
            format!(
                "the files of {} were restored, and nothing was started\nnext: run `komainu check -c \
                 {node_file}`, start the daemon, and then run: komainu backup restore {} --cluster-only\n",
                backup.node,
                file.display()
            )
        });
    }
    let instead = format!("komainu backup restore {} --no-start", file.display());
    setup::service::enable_and_start_systemd_unit(&backup.node_file, &instead)?;
    written.keep_on_disk();
    let mut client = setup::wait_for_daemon(&config.run_dir).await?;
    let others =
        if is_alone { Vec::new() } else { other_nodes_of_restored_cluster(&config, &backup.members) };
    for (id, role, name) in others {
        match setup::request_join_code(&mut client, id.0, Some(role)).await {
            Ok(invited) => output.print_progress_with_secret(&format!(
                "run on {} (a {role}), within {}: sudo komainu setup --name {name} --join {}",
                invited.address,
                format_duration(invited.valid_ms),
                invited.code
            )),
            // Print the error and continue with the next peer. A peer gets no join code if it is
            // already running. It also gets none if it joined after this node file was written.
            Err(CliError::Failed(lines)) => output.print_progress(&format!("{name}: {}", lines.join("; "))),
            Err(CliError::NotFound(line)) => output.print_progress(&format!("{name}: {line}")),
            Err(other) => return Err(other),
        }
    }
    let revision = restore_cluster_state(&mut client, output, backup, timeout).await?;
    let value = serde_json::json!({ "node": backup.node, "revision": revision });
    output.print_json_or_text(&value, || {
        let next = if is_alone { "Add each further node with: komainu node invite ID\n" } else { "" };
        format!(
            "{} is running again, and the configuration is active as revision {revision}\n{next}",
            backup.node
        )
    })
}

/// Returns the other nodes of the restored cluster: first the node file's peers, then the members
/// that joined later. Peers keep their IDs from the node file. Peers are matched to the backup's
/// members by address before ID, because a replacement machine keeps the address but gets a new ID.
fn other_nodes_of_restored_cluster(
    config: &NodeConfig,
    members: &[SavedMember],
) -> Vec<(NodeId, Role, String)> {
    let peers = config.cluster.iter().flat_map(|cluster| &cluster.peers);
    let named = peers.map(|peer| {
        let member = members.iter().find(|m| m.address == peer.address.to_string());
        let member = member.or_else(|| members.iter().find(|m| m.id == peer.id));
        let (role, name) = match member {
            Some(member) => (member.role, member.name.clone()),
            None => (peer.role.unwrap_or(Role::Balancer), format!("node{}", peer.id.0)),
        };
        (peer.id, role, name)
    });
    let mut other_nodes: Vec<_> = named.collect();
    for member in members.iter().filter(|m| m.id != config.id) {
        if other_nodes.iter().all(|(_, _, name)| *name != member.name) {
            other_nodes.push((member.id, member.role, member.name.clone()));
        }
    }
    other_nodes
}

/// Restores the certificates, configuration, receivers and users as soon as the cluster has a
/// quorum. Items that already exist in the cluster are kept. Returns the active revision.
async fn restore_cluster_state(
    client: &mut Client,
    output: &Output,
    backup: &Backup,
    timeout: Duration,
) -> Result<u64, CliError> {
    let mut quorum_wait =
        QuorumWaiter { deadline: tokio::time::Instant::now() + timeout, has_printed_wait_message: false };
    restore_revocations(client, output, backup, &mut quorum_wait).await?;
    restore_client_blocks(client, output, backup, &mut quorum_wait).await?;
    address_lists::restore(client, output, backup, &mut quorum_wait).await?;
    restore_certificates(client, output, backup, &mut quorum_wait).await?;
    restore_signing_requests(client, output, backup, &mut quorum_wait).await?;
    restore_dns_provider(client, output, backup, &mut quorum_wait).await?;
    restore_acme_orders(client, output, backup, &mut quorum_wait).await?;
    let revision = apply_document(client, output, backup, &mut quorum_wait).await?;
    restore_managed_services(client, output, backup, &mut quorum_wait).await?;
    restore_alert_receivers(client, output, backup, &mut quorum_wait).await?;
    restore_login_methods(client, output, backup, &mut quorum_wait).await?;
    for user in &backup.users {
        let Some(password_hash) = user.any_password_hash().cloned() else {
            output.print_progress(&format!(
                "user {} needs a new password: komainu user add {} --role {}{}",
                user.name,
                user.name,
                user.role,
                if user.second_factor.is_some() { " --totp" } else { "" }
            ));
            continue;
        };
        if user.second_factor.is_some() {
            super::version_compatibility::ensure_totp_supported(client).await?;
        }
        let request = UserAddRequest {
            name: user.name.clone(),
            role: user.role.to_wire(),
            password: String::new(),
            password_hash,
            totp_required: user.second_factor.is_some(),
            totp_secret: user
                .second_factor
                .as_ref()
                .and_then(|factor| factor.totp_secret.clone())
                .unwrap_or_default(),
        };
        loop {
            let mut admin = client.admin_grpc_client.clone();
            match admin.user_add(request.clone()).await {
                Ok(_) => break,
                Err(status) if status.code() == Code::AlreadyExists => {
                    output.print_progress(&format!("user {} already exists and was not changed", user.name));
                    break;
                }
                Err(status) => quorum_wait.sleep_if_retryable(output, status).await?,
            }
        }
    }
    Ok(revision)
}

/// Retries requests while the new cluster has no quorum.
struct QuorumWaiter {
    deadline: tokio::time::Instant,
    has_printed_wait_message: bool,
}

impl QuorumWaiter {
    /// Sleeps before the next attempt if the request failed only because nodes are missing.
    /// Otherwise, or after the deadline, returns the error.
    async fn sleep_if_retryable(&mut self, output: &Output, status: Status) -> Result<(), CliError> {
        let missing =
            matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded | Code::FailedPrecondition);
        if !missing {
            return Err(status.into());
        }
        if tokio::time::Instant::now() >= self.deadline {
            return Err(CliError::new(format!(
                "{}; once the other nodes are running, run: komainu backup restore FILE --cluster-only",
                status.message()
            )));
        }
        if !std::mem::replace(&mut self.has_printed_wait_message, true) {
            output.print_progress("waiting for the other nodes; the backup is applied as soon as a majority is running. To set up a missing node, run: komainu node invite ID");
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
        Ok(())
    }
}

/// Restores the certificates. They must be restored before the cluster configuration, whose
/// services need them.
async fn restore_certificates(
    client: &mut Client,
    output: &Output,
    backup: &Backup,
    quorum_wait: &mut QuorumWaiter,
) -> Result<(), CliError> {
    if backup.certificates.is_empty() {
        return Ok(());
    }
    let mut admin = client.admin_grpc_client.clone();
    let known = client
        .await_response_with_timeout(admin.certificate_list(CertificateListRequest {}))
        .await?
        .certificates;
    for saved in backup.certificates.iter().filter(|saved| known.iter().all(|c| c.name != saved.name)) {
        let request = CertificateAddRequest {
            verify_within_ms: None,
            name: saved.name.clone(),
            chain: pem::filter_by_label(&saved.pem, CERTIFICATE_LABEL),
            key: pem::filter_by_label(&saved.pem, PRIVATE_KEY_LABEL),
        };
        loop {
            match admin.certificate_add(request.clone()).await {
                Ok(_) => break,
                // The certificate may have expired since the backup. Restore everything else
                // anyway.
                Err(status) if status.code() == Code::InvalidArgument => {
                    output.print_progress(&format!("warning: {}", status.message()));
                    break;
                }
                Err(status) => quorum_wait.sleep_if_retryable(output, status).await?,
            }
        }
    }
    Ok(())
}

/// Restores the blocks that have not ended yet.
async fn restore_client_blocks(
    client: &mut Client,
    output: &Output,
    backup: &Backup,
    quorum_wait: &mut QuorumWaiter,
) -> Result<(), CliError> {
    let mut admin = client.admin_grpc_client.clone();
    for block in &backup.client_blocks {
        let duration_ms =
            block.end_ms().map(|end_ms| end_ms.saturating_sub(komainu_state::time::unix_time_ms()));
        if duration_ms.is_some_and(|ms| ms < *komainu_state::BLOCK_DURATION_RANGE_MS.start()) {
            continue;
        }
        let request = ClientBlockRequest {
            address: block.network.to_string(),
            duration_ms,
            reason: block.reason.clone(),
        };
        while let Err(status) = admin.client_block(request.clone()).await {
            // The new machines may have an address in a blocked network.
            if status.code() == tonic::Code::InvalidArgument {
                output.print_progress(&format!("warning: a block was not restored: {}", status.message()));
                break;
            }
            quorum_wait.sleep_if_retryable(output, status).await?;
        }
    }
    Ok(())
}

async fn restore_signing_requests(
    client: &mut Client,
    output: &Output,
    backup: &Backup,
    quorum_wait: &mut QuorumWaiter,
) -> Result<(), CliError> {
    let mut admin = client.admin_grpc_client.clone();
    for saved in &backup.signing_requests {
        let request = SigningRequestCreateRequest {
            name: saved.name.clone(),
            hosts: saved.hosts.clone(),
            restored_pem: saved.pem.clone(),
            ..Default::default()
        };
        // An attempt that has timed out may still have stored the request.
        loop {
            let known = client
                .await_response_with_timeout(admin.signing_request_list(SigningRequestListRequest {}))
                .await?;
            if known.requests.iter().any(|known| known.name == saved.name) {
                break;
            }
            match admin.signing_request_create(request.clone()).await {
                Ok(_) => break,
                Err(status) => quorum_wait.sleep_if_retryable(output, status).await?,
            }
        }
    }
    Ok(())
}

/// Restores the DNS provider, unless the cluster has one. The provider is not tested, because it may
/// be unreachable during a disaster.
async fn restore_dns_provider(
    client: &mut Client,
    output: &Output,
    backup: &Backup,
    quorum_wait: &mut QuorumWaiter,
) -> Result<(), CliError> {
    let Some(settings) = &backup.dns_provider else { return Ok(()) };
    let mut admin = client.admin_grpc_client.clone();
    let known =
        client.await_response_with_timeout(admin.dns_provider_show(DnsProviderShowRequest {})).await?;
    if known.provider.is_empty() {
        while let Err(status) = admin.dns_provider_set(settings.to_request()).await {
            quorum_wait.sleep_if_retryable(output, status).await?;
        }
    }
    Ok(())
}

/// Restores the ACME account and orders. They are restored before the cluster configuration.
/// Otherwise a node would see a service whose hosts have no certificate, and would start an order
/// too early.
async fn restore_acme_orders(
    client: &mut Client,
    output: &Output,
    backup: &Backup,
    quorum_wait: &mut QuorumWaiter,
) -> Result<(), CliError> {
    let Some(account) = &backup.account else { return Ok(()) };
    let mut admin = client.admin_grpc_client.clone();
    let known =
        client.await_response_with_timeout(admin.certificate_account(CertificateAccountRequest {})).await?;
    if known.directory.is_empty() {
        let email = |contact: &String| contact.strip_prefix("mailto:").map(str::to_owned);
        let request = CertificateAccountSetRequest {
            directory: account.directory.clone(),
            emails: account.contacts.iter().filter_map(email).collect(),
            roots: account.roots.clone(),
            credentials: account.credentials.clone(),
            ..Default::default()
        };
        while let Err(status) = admin.certificate_account_set(request.clone()).await {
            quorum_wait.sleep_if_retryable(output, status).await?;
        }
    }
    let known = client
        .await_response_with_timeout(admin.certificate_list(CertificateListRequest {}))
        .await?
        .certificates;
    let is_ordered = |name: &str| known.iter().any(|c| c.name == name && c.next_order_unix_ms.is_some());
    for saved in backup.orders.iter().filter(|saved| !is_ordered(&saved.name)) {
        let request = CertificateOrderRequest {
            name: saved.name.clone(),
            hosts: saved.hosts.clone(),
            next_unix_ms: Some(saved.next_ms),
            dns: saved.dns,
            profile: Some(saved.profile.clone()),
        };
        while let Err(status) = admin.certificate_order(request.clone()).await {
            quorum_wait.sleep_if_retryable(output, status).await?;
        }
    }
    Ok(())
}

/// Restores the list of revoked admin certificates. This step comes first, because the nodes accept
/// those certificates until the list is restored.
async fn restore_revocations(
    client: &mut Client,
    output: &Output,
    backup: &Backup,
    quorum_wait: &mut QuorumWaiter,
) -> Result<(), CliError> {
    let mut admin = client.admin_grpc_client.clone();
    for saved in &backup.revocations {
        let request = AdminCertificateRevokeRequest {
            serial: saved.serial.clone(),
            issuer: saved.issuer.clone(),
            name: saved.name.clone(),
        };
        while let Err(status) = admin.admin_certificate_revoke(request.clone()).await {
            quorum_wait.sleep_if_retryable(output, status).await?;
        }
    }
    Ok(())
}

/// Restores the services of each managed group that exists and has none.
async fn restore_managed_services(
    client: &mut Client,
    output: &Output,
    backup: &Backup,
    quorum_wait: &mut QuorumWaiter,
) -> Result<(), CliError> {
    let mut admin = client.admin_grpc_client.clone();
    for request in super::managed::requests_from_backup(&backup.managed_services)? {
        let group = request.group.clone();
        let services = request.document.iter().flat_map(|document| &document.services);
        let names: Vec<String> = services.map(|service| service.name.clone()).collect();
        let query = ManagedServicesGetRequest { group: group.clone(), ..Default::default() };
        let result = loop {
            let result = match admin.managed_services_get(query.clone()).await {
                Ok(active) if !active.get_ref().services.is_empty() => {
                    break Err("it already has services".into());
                }
                Ok(_) => admin.managed_services_set(request.clone()).await.map(drop),
                Err(status) => Err(status),
            };
            match result {
                Ok(()) => break Ok(()),
                Err(status) if matches!(status.code(), Code::NotFound | Code::InvalidArgument) => {
                    break Err(status.message().to_owned());
                }
                Err(status) => quorum_wait.sleep_if_retryable(output, status).await?,
            }
        };
        match result {
            Ok(()) => maintenance::restore(client, output, backup, &names, quorum_wait).await?,
            Err(reason) => output.print_progress(&format!(
                "warning: the services of group {group} were not restored: {reason}"
            )),
        }
    }
    Ok(())
}

async fn restore_alert_receivers(
    client: &mut Client,
    output: &Output,
    backup: &Backup,
    quorum_wait: &mut QuorumWaiter,
) -> Result<(), CliError> {
    if backup.receivers.is_empty() {
        return Ok(());
    }
    let mut admin = client.admin_grpc_client.clone();
    let known = client.await_response_with_timeout(admin.alert_list(AlertListRequest {})).await?.receivers;
    for saved in backup.receivers.iter().filter(|saved| known.iter().all(|r| r.name != saved.name)) {
        let ReceiverSettings { url, user, password, from, to, trust } = saved.target.clone();
        let request = AlertAddRequest { name: saved.name.clone(), url, user, password, from, to, trust };
        while let Err(status) = admin.alert_add(request.clone()).await {
            quorum_wait.sleep_if_retryable(output, status).await?;
        }
    }
    Ok(())
}

async fn restore_login_methods(
    client: &mut Client,
    output: &Output,
    backup: &Backup,
    quorum_wait: &mut QuorumWaiter,
) -> Result<(), CliError> {
    for saved in &backup.login_methods {
        let method =
            saved.settings().ok_or_else(|| CliError::new("the backup has a damaged login method"))?;
        let name = method_name(&method);
        if super::login::list_methods(client).await?.iter().any(|known| method_name(known) == name) {
            output.print_progress(&format!("the login method {name} already exists and was not changed"));
            continue;
        }
        let (mut admin, request) =
            (client.admin_grpc_client.clone(), LoginSetRequest { method: Some(method) });
        while let Err(status) = admin.login_set(request.clone()).await {
            quorum_wait.sleep_if_retryable(output, status).await?;
        }
    }
    Ok(())
}

async fn apply_document(
    client: &mut Client,
    output: &Output,
    backup: &Backup,
    quorum_wait: &mut QuorumWaiter,
) -> Result<u64, CliError> {
    let parsed = document::parse("backup", &backup.document)?.document;
    let request =
        ApplyRequest { document: Some(Document::from(&parsed)), if_revision: Some(0), ..Default::default() };
    loop {
        let mut admin = client.admin_grpc_client.clone();
        let status = match admin.apply(request.clone()).await {
            Ok(answer) => {
                let names: Vec<String> = parsed.services.iter().map(|service| service.name.clone()).collect();
                maintenance::restore(client, output, backup, &names, quorum_wait).await?;
                maintenance::describe(backup).iter().for_each(|line| output.print_progress(line));
                return Ok(answer.into_inner().revision);
            }
            Err(status) => status,
        };
        let active_revision = status::fetch_cluster_status(client).await?.cluster.map_or(0, |c| c.revision);
        if status.code() == Code::FailedPrecondition && active_revision > 0 {
            output.print_progress(
                "the cluster already has a configuration, which stays active; to compare it with the backup, \
                 run: komainu backup restore FILE --print-config | komainu apply -f - --dry-run",
            );
            return Ok(active_revision);
        }
        quorum_wait.sleep_if_retryable(output, status).await?;
    }
}

fn summary_json(file: &Path, backup: &Backup) -> serde_json::Value {
    let files: Vec<&PathBuf> = backup.files.iter().map(|f| &f.path).collect();
    serde_json::json!({
        "file": file, "node": backup.node, "version": backup.version, "made_unix_ms": backup.made_ms,
        "revision": backup.revision, "members": backup.members, "files": files
    })
}

fn describe_backup_content(backup: &Backup) -> String {
    let mut text = format!(
        "created {} by komainu {} on {}\nrevision {} of the configuration\n",
        format_timestamp(backup.made_ms),
        backup.version,
        backup.node,
        backup.revision
    );
    for member in &backup.members {
        text +=
            &format!("member {} (id {}), {}, {}\n", member.name, member.id.0, member.role, member.address);
    }
    for user in &backup.users {
        let password = if user.any_password_hash().is_none() { ", without a password" } else { "" };
        text += &format!("user {}, {}{password}\n", user.name, user.role);
    }
    for method in backup.login_methods.iter().filter_map(|saved| saved.settings()) {
        text += &format!("login method {}\n", method_name(&method));
    }
    for certificate in &backup.certificates {
        text += &format!("certificate {}\n", certificate.name);
    }
    for request in &backup.signing_requests {
        text += &format!("signing request for certificate {}\n", request.name);
    }
    if let Some(account) = &backup.account {
        text += &format!("ACME account with {}\n", account.directory);
    }
    if let Some(settings) = &backup.dns_provider {
        text += &format!("DNS provider {}\n", settings.account.provider);
    }
    for order in &backup.orders {
        text += &format!("ACME order for certificate {}\n", order.name);
    }
    for receiver in &backup.receivers {
        text += &format!("alert receiver {}\n", receiver.name);
    }
    for list in backup.address_lists.iter() {
        text +=
            &format!("address list {}, {}\n", list.name, format_count(list.networks.len() as u64, "network"));
    }
    for line in maintenance::describe(backup) {
        text += &format!("{line}\n");
    }
    for file in &backup.files {
        text += &format!("file {}\n", file.path.display());
    }
    text
}
