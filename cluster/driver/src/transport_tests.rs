//! Tests of the peer service and its clients over loopback: large messages, wrong keys and replayed
//! traffic.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use komainu_proto::cluster::peer_server::PeerServer;
use komainu_proto::cluster::{Piece, Sealed};
use komainu_proto::domain::NodeId;
use komainu_state::encryption::{ClusterKey, MessageCipher, MessageKind};
use prost::Message as _;
use raft::eraftpb::{Entry, Message};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio_stream::wrappers::TcpListenerStream;

use super::client::{Client, connect};
use super::event::Event;
use super::event_queue::{EventReceiver, event_queue};
use super::server::PeerService;
use super::streams::RaftStreams;
use super::wire::{self, PeerRequest};
use super::*;

const WAIT_TIMEOUT: Duration = Duration::from_secs(20);
/// The sender's cluster address. The kernel would choose 127.0.0.1 instead.
const OWN_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(127, 0, 0, 9)), 7800);

struct QueryLengthResponder;

impl PeerQueryHandler for QueryLengthResponder {
    fn query(&self, from: NodeId, request: Bytes) -> Bytes {
        Bytes::from(format!("{}:{}", from.0, request.len()))
    }
}

fn test_cluster_key(byte: u8) -> ClusterKey {
    ClusterKey::from_bytes([byte; 32])
}

/// Starts a peer service with key 1. Returns its address, the events that it produces and its
/// shutdown signal.
async fn start_peer_service() -> (SocketAddr, EventReceiver, watch::Sender<bool>) {
    let (events, received) = event_queue(64).unwrap();
    let (closing, closed) = watch::channel(false);
    let service = PeerService {
        cipher: Arc::new(MessageCipher::new(&test_cluster_key(1)).expect("randomness")),
        raft_event_sender: events,
        query_handler: Arc::new(QueryLengthResponder),
        request_replay_guard: Mutex::default(),
        stream_replay_guard: Mutex::default(),
        shutdown_signal: closed,
    };
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("binds");
    let address = listener.local_addr().expect("bound");
    let server = tonic::transport::Server::builder().add_service(PeerServer::new(service));
    tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
    (address, received, closing)
}

async fn next_event(received: &EventReceiver) -> Event {
    let deadline = std::time::Instant::now() + WAIT_TIMEOUT;
    loop {
        if let Some(event) = received.take_event() {
            return event;
        }
        assert!(std::time::Instant::now() < deadline, "no event arrived");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

fn test_message(index: u64, len: usize) -> Message {
    let entry = Entry { index, data: (0..len).map(|i| (i % 251) as u8).collect(), ..Entry::default() };
    Message { index, entries: vec![entry], ..Message::default() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_of_any_size_arrive_intact_and_in_order() {
    let (address, received, _closing) = start_peer_service().await;
    let (events, reported) = event_queue(64).unwrap();
    let mut streams = RaftStreams::new(Handle::current(), OWN_ADDRESS, test_cluster_key(1), events);
    let sent: Vec<_> =
        [0, 1, 3_000_000, 512 << 10, 5].iter().zip(1..).map(|(&len, i)| test_message(i, len)).collect();
    let mut arrived = 0;
    for _ in 0..10 {
        for m in &sent[arrived..] {
            assert!(streams.send(NodeId(2), address, m.clone()));
        }
        // On a very busy machine the stream can fail. The sender then gets an event and, like Raft,
        // resumes after the last message that arrived.
        while reported.is_empty() && arrived < sent.len() {
            let Some(event) = received.take_event() else {
                tokio::time::sleep(Duration::from_millis(1)).await;
                continue;
            };
            let Event::RaftMessage(m) = event else { panic!("only messages were sent") };
            assert!(*m == sent[arrived], "message {} arrived as {}", arrived + 1, m.index);
            arrived += 1;
        }
        if arrived == sent.len() {
            return;
        }
        while reported.take_event().is_some() {}
        // Discard late arrivals: they will be sent again, and duplicates would break the order
        // check.
        tokio::time::sleep(Duration::from_secs(1)).await;
        while received.take_event().is_some_and(|e| matches!(e, Event::RaftMessage(_))) {}
    }
    panic!("{arrived} of {} messages arrived", sent.len());
}

/// Regression test: the first log entry after a leader change had to wait for a connection.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn streams_connect_before_the_first_message() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("binds");
    let address = listener.local_addr().expect("bound");
    let (events, _reported) = event_queue(64).unwrap();
    let mut streams = RaftStreams::new(Handle::current(), OWN_ADDRESS, test_cluster_key(1), events);
    streams.set_peers(&[(NodeId(2), address)]);
    let connected = tokio::time::timeout(WAIT_TIMEOUT, listener.accept()).await;
    assert!(connected.is_ok_and(|c| c.is_ok()), "no connection was opened");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn streams_and_requests_come_from_the_cluster_address() {
    let listen = async || tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (for_streams, for_requests) = (listen().await, listen().await);
    let (events, _reported) = event_queue(64).unwrap();
    let mut streams = RaftStreams::new(Handle::current(), OWN_ADDRESS, test_cluster_key(1), events);
    streams.set_peers(&[(NodeId(2), for_streams.local_addr().unwrap())]);
    let client = Client::new(OWN_ADDRESS, Arc::new(MessageCipher::new(&test_cluster_key(1)).unwrap()));
    let address = for_requests.local_addr().unwrap();
    tokio::spawn(async move { client.request(address, &[]).await });
    for listener in [for_streams, for_requests] {
        let (_, source) = tokio::time::timeout(WAIT_TIMEOUT, listener.accept()).await.unwrap().unwrap();
        assert_eq!(source.ip(), OWN_ADDRESS.ip());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stream_is_replaced_once_when_a_silent_peer_returns() {
    let (address, received, _closing) = start_peer_service().await;
    let (events, _reported) = event_queue(64).unwrap();
    let mut streams = RaftStreams::new(Handle::current(), OWN_ADDRESS, test_cluster_key(1), events);
    streams.set_peers(&[(NodeId(2), address)]);
    let replaced =
        [false, true, true, false, false].map(|is_silent| streams.reconnect_returned_peers(|_| is_silent));
    assert_eq!(replaced, [vec![], vec![], vec![], vec![NodeId(2)], vec![]]);
    assert!(streams.send(NodeId(2), address, test_message(1, 10)));
    assert!(matches!(next_event(&received).await, Event::RaftMessage(_)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_with_wrong_key_is_rejected() {
    let (address, received, _closing) = start_peer_service().await;
    let question = wire::encode_request(NodeId(2), &PeerRequest::Query(Bytes::from_static(b"abc")));
    let client =
        Client::new(OWN_ADDRESS, Arc::new(MessageCipher::new(&test_cluster_key(1)).expect("randomness")));
    let answer = client.request(address, &question).await.expect("is answered");
    assert_eq!(wire::decode_query_response(&answer), Ok(Bytes::from_static(b"2:3")));
    let stranger =
        Client::new(OWN_ADDRESS, Arc::new(MessageCipher::new(&test_cluster_key(2)).expect("randomness")));
    let error = stranger.request(address, &question).await.expect_err("the request must be rejected");
    assert!(error.contains("another key"), "{error}");

    let (events, reported) = event_queue(64).unwrap();
    let mut streams = RaftStreams::new(Handle::current(), OWN_ADDRESS, test_cluster_key(2), events);
    streams.send(NodeId(2), address, test_message(1, 10));
    assert!(matches!(next_event(&reported).await, Event::PeerUnreachable(NodeId(2))));
    assert!(received.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replayed_requests_and_streams_are_rejected() {
    let (address, received, _closing) = start_peer_service().await;
    let mut connection = connect(OWN_ADDRESS, address).await.expect("connects");
    let cipher = MessageCipher::new(&test_cluster_key(1)).expect("randomness");
    let question = wire::encode_request(NodeId(2), &PeerRequest::Query(Bytes::new()));
    let sealed =
        Sealed { data: cipher.encrypt(MessageKind::Request, &connection.server_session_id, &question) };
    connection.client.ask(sealed.clone()).await.expect("the original is accepted");
    let again = connection.client.ask(sealed).await.expect_err("the request must be rejected");
    assert_eq!(again.message(), "the message is a replay or is too old");
    // Encrypt the request for a session ID other than the server's. Traffic that is replayed after
    // the server has restarted looks like this.
    let old = Sealed { data: cipher.encrypt(MessageKind::Request, &[9; 16], &question) };
    assert_eq!(
        connection.client.ask(old).await.expect_err("the request must be rejected").code(),
        tonic::Code::Unauthenticated
    );

    let stream = MessageCipher::new(&test_cluster_key(1)).expect("randomness");
    let piece = |data: &[u8], last| {
        let piece = Piece { data: data.to_vec(), last }.encode_to_vec();
        Sealed { data: stream.encrypt(MessageKind::RaftStream, &connection.server_session_id, &piece) }
    };
    // Record three encrypted Raft messages to replay later. Each message has only one field, which
    // names node 2 as the sender.
    let recorded = [1, 2, 3].map(|_| piece(&[0x18, 2], true));
    let mut client = connection.client.clone();
    let mut play = async |pieces: Vec<Sealed>| client.messages(tokio_stream::iter(pieces)).await.map(drop);
    play(recorded.to_vec()).await.expect("the original is accepted");
    for _ in &recorded {
        assert!(matches!(next_event(&received).await, Event::RaftMessage(_)));
    }
    // Replay the recorded messages in three ways: all of them, without the first, and without the
    // second.
    for pieces in [recorded.to_vec(), recorded[1..].to_vec(), vec![recorded[0].clone(), recorded[2].clone()]]
    {
        assert_eq!(
            play(pieces).await.expect_err("the request must be rejected").message(),
            "the message is a replay or is too old"
        );
    }
    assert!(received.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreachable_peer_is_reported_and_reconnected() {
    let address = std::net::TcpListener::bind("127.0.0.1:0").and_then(|l| l.local_addr()).expect("binds");
    let (events, reported) = event_queue(64).unwrap();
    let mut streams = RaftStreams::new(Handle::current(), OWN_ADDRESS, test_cluster_key(1), events);
    streams.send(NodeId(2), address, test_message(1, 10));
    assert!(matches!(next_event(&reported).await, Event::PeerUnreachable(NodeId(2))));
    let (address, received, closing) = start_peer_service().await;
    streams.send(NodeId(2), address, test_message(2, 10));
    assert!(matches!(next_event(&received).await, Event::RaftMessage(m) if m.index == 2));
    // When the server shuts down, the stream closes and the sender gets an event.
    closing.send(true).expect("the server is running");
    streams.send(NodeId(2), address, test_message(3, 10));
    assert!(matches!(next_event(&reported).await, Event::PeerUnreachable(NodeId(2))));
}
