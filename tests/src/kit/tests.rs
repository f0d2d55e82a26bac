//! Tests the client against the backend, on the loopback interface.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, Shutdown};
use std::time::{Duration, Instant};

use super::{Backend, Behaviour, Client, Reply, Request, Rng, tls};
use crate::pki::CertificateAuthority;

const SHORT_TIME: Duration = Duration::from_millis(50);

fn start(behaviour: Behaviour) -> (Backend, Client) {
    let backend = Backend::start((Ipv4Addr::LOCALHOST, 0).into(), behaviour).unwrap();
    let client = Client::new(backend.address());
    (backend, client)
}

#[test]
fn backend_records_the_request_and_the_client_gets_the_reply() {
    let reply = Reply::status(302).header("Set-Cookie: a=b; Path=/").body("moved");
    let (backend, client) = start(Behaviour::always(reply));
    let response =
        client.send(Request::new("PUT", "/x?y").host("shop").header("X-A: 1").body("data")).unwrap();
    assert_eq!((response.status(), response.cookie(), response.text().as_str()), (302, Some("a=b"), "moved"));
    let [request] = &backend.take_requests()[..] else { panic!("expected one request") };
    assert_eq!((request.method(), request.path(), request.header("x-a")), ("PUT", "/x?y", Some("1")));
    assert_eq!((request.header("host"), request.text().as_str()), (Some("shop"), "data"));
    assert!(backend.requests().is_empty());
}

#[test]
fn new_behaviour_applies_to_an_open_connection() {
    let (backend, client) = start(Behaviour::always(Reply::ok("first").keep_alive()));
    let mut connection = client.connect().unwrap();
    assert_eq!(Request::get("/").send_on(&mut connection).unwrap().text(), "first");
    backend.behave(Behaviour::always(Reply::status(503).after(SHORT_TIME)));
    let began = Instant::now();
    assert_eq!(Request::get("/").send_on(&mut connection).unwrap().status(), 503);
    assert!(began.elapsed() >= SHORT_TIME);
    assert!(connection.is_closed_by_peer());
}

#[test]
fn client_tells_a_close_a_reset_a_hang_and_a_truncated_body_from_a_response() {
    for (reply, expected) in [
        (Reply::close(), ErrorKind::UnexpectedEof),
        (Reply::reset(), ErrorKind::ConnectionReset),
        (Reply::raw(b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nshort"), ErrorKind::UnexpectedEof),
    ] {
        let (_backend, client) = start(Behaviour::always(reply));
        assert_eq!(client.send(Request::get("/")).unwrap_err().kind(), expected);
    }
    let (_backend, client) = start(Behaviour::always(Reply::hang()));
    let mut connection = client.open_with(Request::get("/").encode().as_bytes()).unwrap();
    assert!(connection.receives_nothing_for(SHORT_TIME));
}

#[test]
fn body_may_come_in_chunks_or_end_with_the_connection() {
    let chunked = Reply::raw(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nbo\r\n");
    let chunked = chunked.then(|connection| connection.send("2\r\ndy\r\n0\r\n\r\n"));
    for reply in [chunked, Reply::raw(b"HTTP/1.0 200 OK\n\nbody")] {
        let (_backend, client) = start(Behaviour::always(reply));
        assert_eq!(client.send(Request::get("/")).unwrap().text(), "body");
    }
}

#[test]
fn tcp_handler_sees_the_source_address_and_can_reply_after_a_half_close() {
    let (_backend, client) = start(Behaviour::tcp(|connection| {
        let peer = connection.socket().peer_addr()?;
        connection.send(&format!("{}\r\n", peer.ip()))?;
        let job = connection.read_until_closed()?;
        connection.send(&job)
    }));
    let mut session = client.source([127, 0, 0, 2].into()).open_session().unwrap();
    assert_eq!(session.greeting, "127.0.0.2");
    session.connection.send("job").unwrap();
    session.connection.socket().shutdown(Shutdown::Write).unwrap();
    assert_eq!(session.connection.read_until_closed().unwrap(), "job");
}

#[test]
fn dropped_backend_closes_its_connections() {
    let (backend, client) = start(Behaviour::always(Reply::ok("").keep_alive()));
    let mut connection = client.connect().unwrap();
    Request::get("/").send_on(&mut connection).unwrap();
    drop(backend);
    assert!(connection.is_closed_by_peer());
}

#[test]
fn udp_backend_replies_until_it_is_told_to_be_silent() {
    let (backend, client) = start(Behaviour::udp(|datagram| Some(datagram.repeat(2))));
    assert_eq!(client.query(b"ab").unwrap(), b"abab");
    backend.behave(Behaviour::udp(|_| None));
    assert_eq!(client.timeout(SHORT_TIME).query(b"ab").unwrap_err().kind(), ErrorKind::WouldBlock);
}

#[test]
fn tls_client_accepts_only_its_own_ca() {
    let authority = CertificateAuthority::new("own");
    let config = tls::server(&authority.issue("shop", "shop.example"));
    let (_backend, client) = start(Behaviour::always(Reply::ok("secret")).over_tls(config));
    let get = |ca: &CertificateAuthority| {
        client.clone().tls(&tls::trusting(&ca.certificate_pem()), "shop.example").send(Request::get("/"))
    };
    assert_eq!(get(&authority).unwrap().text(), "secret");
    assert_eq!(get(&CertificateAuthority::new("other")).unwrap_err().kind(), ErrorKind::InvalidData);
}

/// The manual names seeds, so the sequence must never change. These are SplitMix64's first values.
#[test]
fn random_generator_keeps_its_sequence() {
    assert_eq!(Rng::with_state(0).next_u64(), 0xe220_a839_7b1d_cdaf);
    assert_eq!(Rng::new(0).next_u64(), 0x6e78_9e6a_a1b9_65f4);
    assert_eq!(Rng::new(1).next_u64(), 0x06c4_5d18_8009_454f);
}
