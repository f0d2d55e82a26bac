//! `komainu node rename` and `komainu node renumber`, which change this machine's files and restart
//! its daemon as an upgrade does. The other nodes learn the new identity from its heartbeats.

pub(super) mod files;
mod peers;

use std::fs;
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::path::Path;
use std::time::Duration;

use komainu_config::NodeConfig;
use komainu_config::node::edit::NodeFileEditor;
use komainu_config::node::is_node_name;
use komainu_proto::admin::{ApplyRequest, Document, StatusResponse};
use komainu_state::atomic_file::replace_file;
use tokio::net::TcpSocket;

use self::files::NewIdentity;
use super::args::{ClientArgs, RestartOptions};
use super::connect::Client;
use super::output::Output;
use super::restart::{Restart, restart_blockers};
use super::setup::PeerAddress;
use super::{CliError, document, status};

/// How long the node may take to rejoin.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(600);
/// How long a peer may take to accept a connection from the new address.
const PEER_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The change that the user has asked for.
pub(super) enum IdentityChange {
    Name(String),
    /// This node's address and those of moved peers, as the user typed them.
    Address {
        address: String,
        peers: Vec<String>,
    },
}

/// Gives this node another name or address.
pub(super) async fn change_local_node(
    output: &Output,
    change: IdentityChange,
    options: RestartOptions,
) -> Result<(), CliError> {
    let config = NodeConfig::load(&options.config)?;
    let moved_peers = match &change {
        IdentityChange::Address { peers, .. } => peers::parse_moves(&config, peers)?,
        IdentityChange::Name(_) => Vec::new(),
    };
    let new = new_identity(&config, change)?;
    let mut file = NodeFileEditor::load(&options.config).map_err(CliError::new)?;
    let changes = files::change_identity(&config, &mut file, &new, |path| fs::read_to_string(path).ok());
    let changes = changes.map_err(CliError::new)?;
    moved_peers.iter().for_each(|(id, address)| file.set_peer_address(*id, *address));
    let changed = NodeConfig::parse(&options.config.display().to_string(), &file.to_text())?;
    let write_files = || {
        for new in &changes.new_files {
            replace_file(&new.path, new.text.as_bytes(), new.mode).map_err(|error| {
                CliError::new(format!("failed to write {}: {error}; run as root", new.path.display()))
            })?;
        }
        file.save(&options.config).map_err(|error| CliError::new(format!("{error}; run as root")))?;
        changes.warning.iter().for_each(|warning| output.print_progress(&format!("warning: {warning}")));
        Ok(())
    };
    let local = ClientArgs {
        node: Some(format!("unix:{}", config.admin_socket_path().display())),
        ..ClientArgs::default()
    };
    let is_running = crate::check::daemon_is_running(&config);
    if is_running {
        let mut client = Client::connect(&local).await?;
        let before = status::fetch_cluster_status(&mut client).await?;
        check_cluster(&before, &config, &new)?;
        let old = config.cluster.as_ref().filter(|old| old.advertise.is_none()).map(|old| old.listen.ip());
        if let Some(ip) =
            new.address.map(|address| address.ip()).filter(|ip| old.is_some_and(|old| old != *ip))
        {
            check_peers_reach(&before, &config, ip).await?;
        }
        let old_name = before.node.as_ref().map(|node| node.name.clone()).unwrap_or_default();
        let restart = Restart { node: &local, output, before, timeout: REJOIN_TIMEOUT, drain: options.drain };
        restart.run(&mut client, &new.name, write_files).await?;
        rename_preferred_node(&Client::connect(&local).await?, output, &old_name, &new.name).await?;
    } else {
        write_files()?;
        if moved_peers.is_empty() && new.address != config.cluster.as_ref().map(|old| old.address()) {
            peers::warn_unless_one_responds(output, &changed).await;
        }
    }
    for path in &changes.obsolete_files {
        // A certificate that stays behind does no harm.
        let _ = fs::remove_file(path);
    }
    output.print_json_or_text(&serde_json::json!({ "node": new.name, "address": new.address }), || {
        let address = new.address.map(|address| format!(" at {address}")).unwrap_or_default();
        let next = if is_running { "" } else { ". Its daemon is not running, so start it" };
        format!("this node is now {}{address}{next}\n", new.name)
    })
}

/// Changes the address in the node file at `path`, unless the file has it or its daemon is running.
pub(super) async fn renumber_stopped_node(
    output: &Output,
    path: &Path,
    address: &str,
) -> Result<(), CliError> {
    let (config, change) = (NodeConfig::load(path)?, || IdentityChange::Address {
        address: address.to_owned(),
        peers: Vec::new(),
    });
    let is_current =
        new_identity(&config, change())?.address == config.cluster.as_ref().map(|old| old.address());
    if is_current || crate::check::daemon_is_running(&config) {
        return Ok(());
    }
    change_local_node(output, change(), RestartOptions { config: path.to_owned(), drain: Duration::ZERO })
        .await
}

/// Checks that the peers that respond now also respond to the address `new`.
async fn check_peers_reach(state: &StatusResponse, config: &NodeConfig, new: IpAddr) -> Result<(), CliError> {
    let members = state.cluster.iter().flat_map(|cluster| &cluster.members);
    for peer in members.filter(|m| m.id != config.id.0 && m.alive) {
        let Ok(address) = peer.address.parse::<SocketAddr>() else { continue };
        let connect = async {
            let socket = if new.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
            socket.bind((new, 0).into())?;
            socket.connect(address).await
        };
        if !matches!(tokio::time::timeout(PEER_CONNECT_TIMEOUT, connect).await, Ok(Ok(_))) {
            return Err(CliError::new(format!(
                "{} at {address} does not respond to {new}; nothing was changed. Give both machines a route to each \
                 other's addresses, and open the cluster port",
                peer.name
            )));
        }
    }
    Ok(())
}

fn new_identity(config: &NodeConfig, change: IdentityChange) -> Result<NewIdentity, CliError> {
    let old = config.cluster.as_ref();
    let text = match change {
        IdentityChange::Name(name) if is_node_name(&name) => {
            return Ok(NewIdentity { name, address: old.map(|cluster| cluster.address()) });
        }
        IdentityChange::Name(name) => {
            return Err(CliError::new(format!(
                "{name:?} is not a node name: use 1 to 63 letters, digits, '-', '_' or '.'"
            )));
        }
        IdentityChange::Address { address, .. } => address,
    };
    let old = old.ok_or_else(|| {
        CliError::new("the node file has no [cluster] table, so this node has no cluster address")
    })?;
    let PeerAddress(mut address) = text.parse().map_err(|wrong| CliError::new(format!("{text}: {wrong}")))?;
    if text.parse::<SocketAddr>().is_err() {
        address.set_port(old.address().port());
    }
    if address.is_ipv4() != old.address().is_ipv4() {
        return Err(CliError::new(format!("{address}: all nodes must use the same address family")));
    }
    if old.advertise.is_none() && address != old.listen {
        let machine = super::setup::machine::DetectedMachine::detect();
        let usable = machine
            .check_has_address(address.ip())
            .map_err(|wrong| format!("{wrong}; add the new address first"));
        let free = || {
            TcpListener::bind(address)
                .map(drop)
                .map_err(|error| format!("{address}: {error}; choose another port"))
        };
        usable.and_then(|()| free()).map_err(CliError::new)?;
    }
    Ok(NewIdentity { name: config.name.clone(), address: Some(address) })
}

/// Checks that the identity is free, and that the other nodes can serve during the restart.
fn check_cluster(state: &StatusResponse, config: &NodeConfig, new: &NewIdentity) -> Result<(), CliError> {
    let address = new.address.map(|address| address.to_string());
    let ip = new.address.map(|address| address.ip().to_string());
    let others = state.cluster.iter().flat_map(|cluster| &cluster.members).filter(|m| m.id != config.id.0);
    let taken = others.filter(|m| m.name == new.name || Some(&m.address) == address.as_ref());
    let mut problems: Vec<String> =
        taken.map(|m| format!("node {} is {} at {} already", m.id, m.name, m.address)).collect();
    let floating = state.groups.iter().filter(|group| group.vips.iter().any(|vip| Some(vip) == ip.as_ref()));
    problems.extend(floating.map(|group| format!("the address is a VIP of group {}", group.name)));
    problems.extend(restart_blockers(state));
    if problems.is_empty() {
        return Ok(());
    }
    problems.push(
        "nothing was changed; fix these problems first, or stop the daemon and repeat the command".to_owned(),
    );
    Err(CliError::Failed(problems))
}

/// Changes `prefer` in the groups that name the node.
async fn rename_preferred_node(
    client: &Client,
    output: &Output,
    old: &str,
    new: &str,
) -> Result<(), CliError> {
    let (revision, mut document) = document::fetch_config_revision(client, None).await?;
    let groups =
        document.groups.iter_mut().filter(|group| old != new && group.prefer.as_deref() == Some(old));
    let renamed = groups.map(|group| group.prefer = Some(new.to_owned())).count();
    if renamed > 0 {
        let request = ApplyRequest {
            document: Some(Document::from(&document)),
            if_revision: Some(revision),
            client_format: komainu_proto::CLIENT_FORMAT,
            ..Default::default()
        };
        client.apply(request).await??;
        output.print_progress(&format!(
            "changed prefer to {new}; change it in your own copy of the configuration too"
        ));
    }
    Ok(())
}
