//! The client side of the peer gRPC service.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use komainu_proto::cluster::peer_client::PeerClient;
use komainu_proto::cluster::{GreetRequest, Sealed};
use komainu_proto::domain::NodeId;
use komainu_state::MAX_MEMBERS;
use komainu_state::encryption::{MessageCipher, MessageKind};
use tonic::transport::{Channel, Endpoint};

use crate::lock::lock_or_panic;

/// Timeout for establishing a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval of HTTP/2 keepalive pings. Without them, a connection to a dead peer would swallow
/// messages forever.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout of a keepalive ping. One second proved too short on a busy machine: healthy connections
/// were closed and their in-flight messages were lost.
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum size of a request or response: a command with a whole cluster configuration, plus
/// framing.
pub(super) const MAX_REQUEST_LEN: usize = komainu_state::MAX_COMMAND_LEN + (1 << 20);
/// Maximum number of cached connections: one per member, and as many again for nodes that join and
/// leave.
const MAX_CONNECTIONS: usize = 2 * MAX_MEMBERS;

/// A connection to a peer, with the session ID of the peer's process.
#[derive(Clone)]
pub(super) struct Connection {
    pub(super) client: PeerClient<Channel>,
    pub(super) server_session_id: Vec<u8>,
}

/// Sends requests to peers. Connections are opened on demand and cached.
pub(super) struct Client {
    own_address: SocketAddr,
    cipher: Arc<MessageCipher>,
    connections: Mutex<HashMap<SocketAddr, Connection>>,
}

impl Client {
    pub(super) fn new(own_address: SocketAddr, cipher: Arc<MessageCipher>) -> Client {
        Client { own_address, cipher, connections: Mutex::default() }
    }

    /// Sends a request to the node at `address`. After an error, the peer may or may not have
    /// processed the request.
    pub(super) async fn request(&self, address: SocketAddr, request: &[u8]) -> Result<Vec<u8>, String> {
        let known = lock_or_panic(&self.connections).get(&address).cloned();
        if let Some(connection) = known {
            match self.send_request(connection, request).await {
                // The peer has restarted since the handshake and did not process the request, so a
                // retry is safe.
                Err(status) if status.code() == tonic::Code::Unauthenticated => {}
                result => return result.map_err(|status| self.drop_failed_connection(address, &status)),
            }
        }
        let connection = connect(self.own_address, address).await?;
        self.cache_connection(address, connection.clone());
        self.send_request(connection, request)
            .await
            .map_err(|status| self.drop_failed_connection(address, &status))
    }

    fn cache_connection(&self, address: SocketAddr, connection: Connection) {
        let mut connections = lock_or_panic(&self.connections);
        if connections.len() >= MAX_CONNECTIONS {
            connections.clear();
        }
        connections.insert(address, connection);
    }

    async fn send_request(
        &self,
        mut connection: Connection,
        request: &[u8],
    ) -> Result<Vec<u8>, tonic::Status> {
        let sealed = Sealed {
            data: self.cipher.encrypt(MessageKind::Request, &connection.server_session_id, request),
        };
        let answer = connection.client.ask(sealed).await?.into_inner();
        // The response is bound to this process's session.
        let opened = self.cipher.decrypt(MessageKind::Response, &self.cipher.session_id().0, &answer.data);
        let opened = opened.map_err(|e| tonic::Status::data_loss(format!("invalid response: {e}")))?;
        if opened.sender_session_id.0[..] != connection.server_session_id[..] {
            return Err(tonic::Status::data_loss(
                "the peer seems to have restarted: the process that responded is not the process that \
                 performed the handshake",
            ));
        }
        Ok(opened.plaintext)
    }

    fn drop_failed_connection(&self, address: SocketAddr, status: &tonic::Status) -> String {
        lock_or_panic(&self.connections).remove(&address);
        format!("{address}: {}", status.message())
    }
}

/// Connects to a peer and fetches its session ID.
///
/// The connection comes from this node's cluster address, as the heartbeats do. The kernel could choose an address
/// that is about to be removed, such as the old one after `node renumber`. The connection would then swallow
/// messages until its keepalive fails.
pub(super) async fn connect(own_address: SocketAddr, address: SocketAddr) -> Result<Connection, String> {
    // An endpoint cannot bind an address that needs a scope ID.
    let has_scope: bool = matches!(own_address, SocketAddr::V6(own) if own.scope_id() != 0);
    let source: Option<IpAddr> = (!has_scope).then_some(own_address.ip());
    let failed = |e: &dyn std::fmt::Display| format!("{address}: {e}");
    let endpoint = Endpoint::from_shared(format!("http://{address}"))
        .map_err(|e| failed(&e))?
        .local_address(source)
        .connect_timeout(CONNECT_TIMEOUT)
        .tcp_nodelay(true)
        .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
        .keep_alive_while_idle(true);
    let channel = endpoint.connect().await.map_err(|e| {
        let cause = std::error::Error::source(&e).map_or_else(|| e.to_string(), ToString::to_string);
        failed(&cause)
    })?;
    let mut client = PeerClient::new(channel)
        .max_decoding_message_size(MAX_REQUEST_LEN)
        .max_encoding_message_size(MAX_REQUEST_LEN);
    let greeting = tokio::time::timeout(CONNECT_TIMEOUT, client.greet(GreetRequest {})).await;
    let session = match greeting {
        Ok(Ok(response)) => response.into_inner().session,
        Ok(Err(status)) => return Err(failed(&status.message())),
        Err(_) => return Err(failed(&"the handshake timed out")),
    };
    Ok(Connection { client, server_session_id: session })
}

/// Describes a peer for log messages.
pub(super) fn describe_peer(node: NodeId, address: SocketAddr) -> String {
    format!("node {} at {address}", node.0)
}
