//! Sends Raft messages to peers over gRPC. Each member has one persistent stream that is opened in
//! advance, and each message is split into chunks.
//!
//! This layer neither retransmits nor retains messages. When a stream fails, its in-flight messages
//! are lost, the Raft thread receives [`Event::PeerUnreachable`], and Raft determines where to
//! resume.

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::time::Duration;

use komainu_proto::cluster::{Piece, Sealed};
use komainu_proto::domain::NodeId;
use komainu_state::encryption::{ClusterKey, MessageCipher, MessageKind};
use prost::Message as _;
use prost_raft::Message as _;
use raft::eraftpb::Message;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::client::{Connection, connect, describe_peer};
use super::event::Event;
use super::event_queue::EventSender;

/// Capacity of the queue for one peer. Raft itself has at most 64 messages with entries in flight.
const MAX_QUEUED_MESSAGES: usize = 256;
/// Maximum size of one chunk of a Raft message: large enough for low overhead and below gRPC's
/// default limit of 4 MiB.
const MAX_CHUNK_LEN: usize = 512 << 10;
/// Raft messages are split into chunks, and at most this many chunks are queued on a gRPC stream.
/// This bounds the memory that a slow peer can tie up.
const MAX_QUEUED_CHUNKS: usize = 8;
/// How long sending one chunk may block before the stream is closed.
const SEND_TIMEOUT: Duration = Duration::from_secs(5);
/// Initial delay before reconnecting to an unreachable peer. It is too short for an operator to
/// notice and long enough to avoid a busy loop.
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
/// Maximum reconnect delay while there is nothing to send.
const MAX_BACKOFF: Duration = Duration::from_secs(1);

/// The outgoing Raft message streams of a node.
pub(super) struct RaftStreams {
    runtime: Handle,
    own_address: SocketAddr,
    cluster_key: ClusterKey,
    event_sender: EventSender,
    send_queues_by_peer: HashMap<NodeId, (SocketAddr, mpsc::Sender<Message>)>,
    silent_peers: HashSet<NodeId>,
}

impl RaftStreams {
    pub(super) fn new(
        runtime: Handle,
        own_address: SocketAddr,
        key: ClusterKey,
        events: EventSender,
    ) -> RaftStreams {
        RaftStreams {
            runtime,
            own_address,
            cluster_key: key,
            event_sender: events,
            send_queues_by_peer: HashMap::new(),
            silent_peers: HashSet::new(),
        }
    }

    /// Opens streams to these nodes and closes all other streams. Connecting in advance means that
    /// a leader change does not wait for a connection.
    pub(super) fn set_peers(&mut self, nodes: &[(NodeId, SocketAddr)]) {
        self.send_queues_by_peer.retain(|node, _| nodes.iter().any(|(id, _)| id == node));
        for &(to, address) in nodes {
            self.queue_for_peer(to, address);
        }
    }

    /// Opens a new stream to each peer that is no longer silent, and returns those peers. TCP has backed off
    /// during the silence, so the old connection could stay idle for as long again.
    pub(super) fn reconnect_returned_peers(&mut self, is_silent: impl Fn(NodeId) -> bool) -> Vec<NodeId> {
        let now_silent = self.send_queues_by_peer.keys().copied().filter(|node| is_silent(*node)).collect();
        let were_silent = std::mem::replace(&mut self.silent_peers, now_silent);
        let returned: Vec<NodeId> = were_silent.difference(&self.silent_peers).copied().collect();
        for &node in &returned {
            if let Some((address, _)) = self.send_queues_by_peer.remove(&node) {
                self.queue_for_peer(node, address);
            }
        }
        returned
    }

    /// Queues a message. Returns false if the peer's queue is full.
    pub(super) fn send(&mut self, to: NodeId, address: SocketAddr, message: Message) -> bool {
        self.queue_for_peer(to, address).try_send(message).is_ok()
    }

    fn queue_for_peer(&mut self, to: NodeId, address: SocketAddr) -> &mpsc::Sender<Message> {
        if self.send_queues_by_peer.get(&to).is_some_and(|(at, queue)| *at != address || queue.is_closed()) {
            self.send_queues_by_peer.remove(&to);
        }
        let (_, queue) = self.send_queues_by_peer.entry(to).or_insert_with(|| {
            let (queue, messages) = mpsc::channel(MAX_QUEUED_MESSAGES);
            let stream = RaftStreamTask {
                own_address: self.own_address,
                peer: to,
                address,
                cluster_key: self.cluster_key.clone(),
                outgoing_messages: messages,
                event_sender: self.event_sender.clone(),
            };
            self.runtime.spawn(stream.run());
            (address, queue)
        });
        queue
    }
}

/// The task that sends messages to one peer. It exits when its queue is closed.
struct RaftStreamTask {
    own_address: SocketAddr,
    peer: NodeId,
    address: SocketAddr,
    cluster_key: ClusterKey,
    outgoing_messages: mpsc::Receiver<Message>,
    event_sender: EventSender,
}

impl RaftStreamTask {
    async fn run(mut self) {
        let mut logged = false;
        let mut first: Option<Message> = None;
        let mut pause = INITIAL_BACKOFF;
        loop {
            let mut lost = first.is_some();
            let reason = match connect(self.own_address, self.address).await {
                Ok(connection) => {
                    pause = INITIAL_BACKOFF;
                    lost = true;
                    match self.send_messages(connection, first.take()).await {
                        Ok(()) => return,
                        Err(reason) => reason,
                    }
                }
                Err(reason) => reason,
            };
            // Discard queued messages: they are older than the ones that Raft will send next.
            while self.outgoing_messages.try_recv().is_ok() {
                lost = true;
            }
            let who = describe_peer(self.peer, self.address);
            if lost && !std::mem::replace(&mut logged, true) {
                tracing::info!("failed to send Raft messages to {who}: {reason}");
            } else {
                tracing::debug!("failed to send Raft messages to {who}: {reason}");
            }
            if lost {
                let _ = self.event_sender.try_send(Event::PeerUnreachable(self.peer));
            }
            tokio::time::sleep(INITIAL_BACKOFF).await;
            // Increase the reconnect delay while there is nothing to send. This avoids constant
            // connection attempts during a peer's long outage.
            let waiting =
                tokio::time::timeout(pause.saturating_sub(INITIAL_BACKOFF), self.outgoing_messages.recv())
                    .await;
            first = match waiting {
                Ok(Some(message)) => Some(message),
                Ok(None) => return,
                Err(_) => None,
            };
            pause = (pause * 2).min(MAX_BACKOFF);
        }
    }

    /// Sends messages over one stream until the stream fails or the queue is closed.
    async fn send_messages(&mut self, connection: Connection, first: Option<Message>) -> Result<(), String> {
        // Each gRPC stream has its own cipher, so the cipher's counter also serves as the sequence
        // number of the Raft message chunks.
        let cipher = MessageCipher::new(&self.cluster_key).map_err(|e| e.to_string())?;
        let (pieces, body) = mpsc::channel(MAX_QUEUED_CHUNKS);
        let mut client = connection.client;
        let mut call = tokio::spawn(async move { client.messages(ReceiverStream::new(body)).await });
        // If nothing is queued, send an empty message to authenticate the connection at once. The
        // receiver ignores it.
        let mut next = Some(first.unwrap_or_default());
        loop {
            let message = match next.take() {
                Some(message) => message,
                None => tokio::select! {
                    message = self.outgoing_messages.recv() => match message {
                        Some(message) => message,
                        None => return Ok(()),
                    },
                    ended = &mut call => return Err(describe_stream_end(ended)),
                },
            };
            let bytes = message.encode_to_vec();
            let count = bytes.len().div_ceil(MAX_CHUNK_LEN).max(1);
            for i in 0..count {
                let data = bytes[i * MAX_CHUNK_LEN..bytes.len().min((i + 1) * MAX_CHUNK_LEN)].to_vec();
                let piece = Piece { data, last: i + 1 == count }.encode_to_vec();
                let sealed = Sealed {
                    data: cipher.encrypt(MessageKind::RaftStream, &connection.server_session_id, &piece),
                };
                tokio::select! {
                    sent = tokio::time::timeout(SEND_TIMEOUT, pieces.send(sealed)) => match sent {
                        Ok(Ok(())) => {}
                        Ok(Err(_)) => return Err("the stream was closed".to_owned()),
                        Err(_) => return Err(format!("the peer accepted no data for {} s", SEND_TIMEOUT.as_secs())),
                    },
                    ended = &mut call => return Err(describe_stream_end(ended)),
                }
            }
        }
    }
}

type StreamResult = Result<
    Result<tonic::Response<komainu_proto::cluster::MessagesResponse>, tonic::Status>,
    tokio::task::JoinError,
>;

fn describe_stream_end(ended: StreamResult) -> String {
    match ended {
        Ok(Ok(_)) => "the stream was closed".to_owned(),
        Ok(Err(status)) => status.message().to_owned(),
        Err(e) => e.to_string(),
    }
}
