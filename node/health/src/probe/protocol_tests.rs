//! Tests the send/expect, database and LDAP health checks against mock servers on the loopback
//! interface. The system tests run them against real servers.

use komainu_proto::domain::ReplicationRole;
use komainu_proto::password::Password;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::task::JoinHandle;

use super::*;

const DATABASE_AND_LDAP_CHECK_TYPES: [CheckType; 4] =
    [CheckType::Mysql, CheckType::Postgresql, CheckType::Redis, CheckType::Ldap];
const MYSQL_GREETING: &[u8] =
    b"\x0av\0\0\0\0\0noncenon\0\xff\xf7\x2d\0\0\0\0\x15\0\0\0\0\0\0\0\0\0\0cenoncenonce\0mysql_native_password\0";
const MYSQL_OK: &[u8] = b"\0\0\0\x02\0\0\0";

fn health_check_of_type(kind: CheckType) -> HealthCheck {
    HealthCheck { kind, timeout_ms: 30_000, ..HealthCheck::default() }
}

fn health_check_with_steps(kind: CheckType, steps: &[&str]) -> HealthCheck {
    HealthCheck { steps: steps.iter().map(|step| (*step).to_owned()).collect(), ..health_check_of_type(kind) }
}

fn with_test_credentials(check: HealthCheck) -> HealthCheck {
    HealthCheck { user: Some("me".to_owned()), password: Some(Password::new("s3cr\"et".to_owned())), ..check }
}

/// Runs `check` against a server that handles one connection with `serve`.
async fn run_against_server<F>(
    check: &HealthCheck,
    serve: impl FnOnce(TcpStream) -> F + Send + 'static,
) -> (CheckResult, JoinHandle<F::Output>)
where
    F: Future<Output: Send + 'static> + Send + 'static,
{
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let server = tokio::spawn(async move { serve(listener.accept().await.unwrap().0).await });
    (NetworkProber::without_root_certificates().check(address, check, false).await, server)
}

/// Runs `check` against a server that sends `response` one byte at a time. Also returns the bytes
/// that the server received.
async fn run_check_with_canned_response(check: &HealthCheck, response: &[u8]) -> (CheckResult, Vec<u8>) {
    let response = response.to_vec();
    let (result, server) = run_against_server(check, async move |mut stream: TcpStream| {
        stream.set_nodelay(true).unwrap();
        for byte in response {
            let _ = stream.write_all(&[byte]).await;
            tokio::task::yield_now().await;
        }
        let _ = stream.shutdown().await;
        let mut request = Vec::new();
        let _ = stream.read_to_end(&mut request).await;
        request
    })
    .await;
    (result, server.await.unwrap())
}

#[track_caller]
fn assert_result(result: &CheckResult, passed: bool, reason: &str) {
    assert!(result.has_passed() == passed && result.reason.contains(reason), "{result:?}, expected {reason}");
}

/// Returns the packets that a MySQL server sends during a health check, with one query result for
/// each element of `results`.
fn mysql_responses(results: &[&[(&str, &str)]]) -> Vec<u8> {
    let mut packets = vec![MYSQL_GREETING.to_vec(), MYSQL_OK.to_vec()];
    for rows in results {
        packets.extend([vec![2], b"\x03def".to_vec(), b"\x03def".to_vec(), vec![0xfe]]);
        let column = |text: &str| [&[text.len() as u8], text.as_bytes()].concat();
        packets.extend(rows.iter().map(|(name, value)| [column(name), column(value)].concat()));
        packets.push(vec![0xfe]);
    }
    packets.iter().flat_map(|packet| [&(packet.len() as u32).to_le_bytes(), &packet[..]].concat()).collect()
}

fn postgresql_authentication_message(code: u8, data: &[u8]) -> Vec<u8> {
    [&[b'R', 0, 0, 0, 8 + data.len() as u8, 0, 0, 0, code], data].concat()
}

#[tokio::test]
async fn tcp_steps_match_across_segments_and_name_the_failed_step() {
    let dialogue = ["send-hex 00ff", "expect ready", r"expect-regex ^\xfe.*\r\n", r"send ${user}\r\n"];
    let dialogue = with_test_credentials(health_check_with_steps(CheckType::Tcp, &dialogue));
    let (result, request) = run_check_with_canned_response(&dialogue, b"\xfe\xff ready\r\n").await;
    assert_result(&result, true, "passed all send/expect steps in ");
    assert_eq!(request, b"\0\xffme\r\n");
    let (result, _) = run_check_with_canned_response(&dialogue, b"busy\r\n").await;
    assert_result(&result, false, r#"connection closed while waiting for steps[1]; received "busy\r\n""#);
}

#[tokio::test]
async fn expect_ignores_data_from_before_the_last_send() {
    let dialogue = health_check_with_steps(CheckType::Tcp, &["expect 220", "send NOOP", "expect 220"]);
    let (result, _) = run_check_with_canned_response(&dialogue, b"220").await;
    assert_result(&result, false, "steps[2]");
}

#[tokio::test]
async fn reason_hides_a_password_that_the_server_repeats() {
    let echo = b"-ERR unknown command, with args: 's3cr\"et'\r\n";
    for check in [
        health_check_of_type(CheckType::Redis),
        health_check_with_steps(CheckType::Tcp, &["send ${password}", "expect +OK"]),
    ] {
        assert_result(
            &run_check_with_canned_response(&with_test_credentials(check), echo).await.0,
            false,
            "args: '(hidden)'",
        );
    }
}

#[tokio::test]
async fn udp_steps_skip_other_datagrams_up_to_a_limit() {
    let dialogue =
        health_check_with_steps(CheckType::Udp, &["send ping", "expect pong", r"expect-regex ^pong\x01$"]);
    for (others, last, timeout_ms, passed, reason) in [
        (3, "pong\x01", 30_000, true, "passed all send/expect steps"),
        (
            100,
            "pong\x01",
            30_000,
            false,
            "64 datagrams arrived while waiting for steps[1]; received \"other\"",
        ),
        (0, "busy", 300, false, "timeout after 300 ms while waiting for steps[1]"),
    ] {
        let server = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = server.local_addr().unwrap();
        tokio::spawn(async move {
            let (_, client) = server.recv_from(&mut [0; 16]).await.unwrap();
            for response in std::iter::repeat_n("other", others).chain([last]) {
                server.send_to(response.as_bytes(), client).await.unwrap();
            }
        });
        let check = HealthCheck { timeout_ms, ..dialogue.clone() };
        assert_result(
            &NetworkProber::without_root_certificates().check(address, &check, false).await,
            passed,
            reason,
        );
    }
}

#[tokio::test]
async fn endless_responses_are_cut_off() {
    let logged_in = postgresql_authentication_message(0, b"");
    let cases: [(HealthCheck, Vec<u8>, &[u8]); 6] = [
        (health_check_with_steps(CheckType::Tcp, &["expect-regex never"]), Vec::new(), b"x"),
        (health_check_of_type(CheckType::Redis), b"+".to_vec(), b"x"),
        (health_check_of_type(CheckType::Redis), format!("${}\r\n", usize::MAX).into_bytes(), b"x"),
        (health_check_of_type(CheckType::Ldap), b"\x30\x84\xff\xff\xff\xff".to_vec(), b"x"),
        (health_check_of_type(CheckType::Postgresql), logged_in, b"N\0\0\0\x04"),
        (health_check_of_type(CheckType::Mysql), mysql_responses(&[]), b"\x01\0\0\0\x02"),
    ];
    for (check, start, repeated) in cases {
        let (result, _) = run_against_server(&check, async move |mut stream: TcpStream| {
            let _ = stream.write_all(&start).await;
            while stream.write_all(&repeated.repeat(1000)).await.is_ok() {}
        })
        .await;
        assert_result(&result, false, "more than 65536 bytes arrived");
    }
}

#[tokio::test]
async fn silent_servers_and_other_protocols_fail() {
    for kind in DATABASE_AND_LDAP_CHECK_TYPES {
        let (result, _) =
            run_check_with_canned_response(&health_check_of_type(kind), b"HTTP/1.1 400 Bad Request\r\n\r\n")
                .await;
        assert_result(&result, false, "the response is not ");
        let impatient = HealthCheck { timeout_ms: 100, ..health_check_of_type(kind) };
        // The server task returns its socket, so holding the task's result keeps the connection
        // open.
        let (result, _server) = run_against_server(&impatient, async |stream: TcpStream| stream).await;
        assert_result(&result, false, "timeout after 100 ms");
    }
}

#[tokio::test]
async fn corrupted_responses_cause_no_panic() {
    let postgresql = [
        &postgresql_authentication_message(5, b"salt")[..],
        &postgresql_authentication_message(0, b""),
        b"Z\0\0\0\x05ID\0\0\0\x0b\0\x01\0\0\0\x01fZ\0\0\0\x05I",
    ];
    let valid = [
        mysql_responses(&[&[("read_only", "OFF")]]),
        postgresql.concat(),
        b"+OK\r\n+PONG\r\n$13\r\nrole:master\r\n\r\n".to_vec(),
        // Active Directory encodes every length in the long form.
        b"\x30\x84\0\0\0\x10\x02\x01\x01\x61\x84\0\0\0\x07\x0a\x01\0\x04\0\x04\0".to_vec(),
    ];
    let mut rng = StdRng::seed_from_u64(1);
    for (kind, response) in DATABASE_AND_LDAP_CHECK_TYPES.into_iter().zip(valid) {
        let check = with_test_credentials(HealthCheck {
            role: Some(ReplicationRole::Primary),
            ..health_check_of_type(kind)
        });
        assert_result(&run_check_with_canned_response(&check, &response).await.0, true, " in ");
        for i in 0..response.len() {
            assert!(
                !run_check_with_canned_response(&check, &response[..i]).await.0.has_passed(),
                "{kind} cut at {i}"
            );
            for byte in [0, 0xff, rng.random()] {
                let mut corrupted = response.clone();
                corrupted[i] = byte;
                let (result, _) = run_check_with_canned_response(&check, &corrupted).await;
                assert!(!result.reason.contains(char::is_control), "{result:?}");
            }
        }
    }
}

#[tokio::test]
async fn mysql_check_follows_the_galera_state_and_always_quits() {
    let galera = [("wsrep_on", "ON"), ("wsrep_provider", "/usr/lib/galera/libgalera_smm.so")];
    for (cluster, state, passed, reason) in [
        ("Primary", "Synced", true, "ran a query"),
        ("Primary", "Donor/Desynced", true, "ran a query"),
        ("Primary", "Joined", false, "wsrep_local_state_comment is Joined"),
        ("non-Primary", "Initialized", false, "wsrep_cluster_status is non-Primary"),
    ] {
        let status =
            [("wsrep_cluster_status", cluster), ("wsrep_local_state_comment", state), ("wsrep_ready", "ON")];
        let (result, request) = run_check_with_canned_response(
            &health_check_of_type(CheckType::Mysql),
            &mysql_responses(&[&galera, &status]),
        )
        .await;
        assert_result(&result, passed, reason);
        assert!(request.ends_with(&[1, 0, 0, 0, 1]));
    }
    let maintenance = mysql_responses(&[&[("wsrep_reject_queries", "ALL")]]);
    assert_result(
        &run_check_with_canned_response(&health_check_of_type(CheckType::Mysql), &maintenance).await.0,
        false,
        "is ALL",
    );
}

#[tokio::test]
async fn redis_check_fails_while_the_server_is_loading() {
    let (result, _) = run_check_with_canned_response(
        &health_check_of_type(CheckType::Redis),
        b"-LOADING Redis is loading\r\n",
    )
    .await;
    assert_result(&result, false, "PING failed: LOADING");
}

#[tokio::test]
async fn postgresql_check_limits_scram_iterations_and_verifies_the_server() {
    for (iterations, reason) in [(u32::MAX, "SCRAM iterations, more than"), (1, "invalid SCRAM signature")] {
        let check = with_test_credentials(health_check_of_type(CheckType::Postgresql));
        let (result, _server) = run_against_server(&check, async move |mut stream: TcpStream| {
            let mut request = [0; 1024];
            assert!(stream.read(&mut request).await.unwrap() > 0);
            stream.write_all(&postgresql_authentication_message(10, b"SCRAM-SHA-256\0\0")).await.unwrap();
            let len = stream.read(&mut request).await.unwrap();
            let first = String::from_utf8_lossy(&request[..len]).into_owned();
            let challenge = format!("r={}x,s=c2FsdA==,i={iterations}", first.split_once(",r=").unwrap().1);
            let rest = [
                postgresql_authentication_message(11, challenge.as_bytes()),
                postgresql_authentication_message(12, b"v=AAAA"),
            ];
            stream.write_all(&rest.concat()).await.unwrap();
            stream
        })
        .await;
        assert_result(&result, false, reason);
    }
}

#[tokio::test]
async fn postgresql_that_cannot_fork_is_full() {
    for tls in [false, true] {
        let check = HealthCheck { tls, ..health_check_of_type(CheckType::Postgresql) };
        let (result, _server) = run_against_server(&check, async |mut stream: TcpStream| {
            let error = b"Ecould not fork new process for connection: Resource temporarily unavailable\n\0";
            stream.write_all(error).await.unwrap();
            stream
        })
        .await;
        assert!(result.is_full() && result.reason.contains("could not fork"), "{result:?}");
    }
}
