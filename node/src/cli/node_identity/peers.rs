//! The addresses of the other nodes, for a site whose addresses have all changed at once.

use std::net::SocketAddr;
use std::time::Duration;

use komainu_config::NodeConfig;
use komainu_proto::domain::NodeId;
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use crate::cli::CliError;
use crate::cli::output::Output;
use crate::cli::setup::PeerAddress;

/// How long a peer may take to accept a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Parses the values of `--peer`. A peer keeps its port unless the value has one.
pub(super) fn parse_moves(
    config: &NodeConfig,
    values: &[String],
) -> Result<Vec<(NodeId, SocketAddr)>, CliError> {
    let parse = |value: &String| {
        let invalid = |reason: &str| CliError::new(format!("--peer {value}: {reason}"));
        let (id, text) = (value.split_once('='))
            .and_then(|(id, text)| Some((NodeId(id.parse().ok()?), text)))
            .filter(|(id, _)| *id != config.id)
            .ok_or_else(|| {
                invalid("expected the ID of another node and its address, such as 2=192.0.2.12")
            })?;
        let PeerAddress(mut address) = text.parse().map_err(|wrong: String| invalid(&wrong))?;
        let listed = config.peers().iter().find(|peer| peer.id == id);
        if let Some(old) = listed.filter(|_| text.parse::<SocketAddr>().is_err()) {
            address.set_port(old.address.port());
        }
        Ok((id, address))
    };
    values.iter().map(parse).collect()
}

/// Warns if no peer in the node file responds. The nodes would never meet if those have moved too.
pub(super) async fn warn_unless_one_responds(output: &Output, config: &NodeConfig) {
    let connect = |address: SocketAddr| async move {
        tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await
    };
    let attempts: JoinSet<_> = config.peers().iter().map(|peer| connect(peer.address)).collect();
    if !attempts.join_all().await.iter().any(|attempt| matches!(attempt, Ok(Ok(_)))) {
        output.print_progress(
            "warning: no other node responds at its known address. If the other nodes have moved too, repeat the \
             command with --peer ID=ADDRESS for each of them",
        );
    }
}
