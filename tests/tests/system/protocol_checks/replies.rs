//! How the checks interpret particular replies, which mock servers send.

use std::fs::{self, Permissions};
use std::io::{BufRead, Write};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::sync::atomic::{AtomicU16, Ordering};

use komainu_tests::kit::Behaviour;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::server::TcpIncoming;

use super::fixture::{HealthCheckFixture, busy_check, failing_check, passing_check};

static NEXT_PORT: AtomicU16 = AtomicU16::new(9100);

/// Starts a server that sends `reply` to every client, and returns its port. If `echoes` is set, it
/// then repeats the client's first packet and closes the connection.
fn start_server(lab: &HealthCheckFixture, reply: &[u8], echoes: bool) -> u16 {
    let port = NEXT_PORT.fetch_add(1, Ordering::Relaxed);
    let reply = reply.to_vec();
    let server = Behaviour::tcp(move |connection| {
        if echoes {
            let request = connection.fill_buf()?.to_vec();
            return connection.write_all(&[reply.clone(), request].concat());
        }
        connection.write_all(&reply)?;
        connection.read_until_closed().map(drop)
    });
    lab.serve(port, server);
    port
}

/// Starts a gRPC server that rejects every call with `RESOURCE_EXHAUSTED`, and returns its port.
fn start_exhausted_grpc_server(lab: &HealthCheckFixture) -> u16 {
    let port = NEXT_PORT.fetch_add(1, Ordering::Relaxed);
    let listener = lab.host().run_in_namespace(|| TcpListener::bind(("0.0.0.0", port))).unwrap();
    listener.set_nonblocking(true).unwrap();
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let incoming = TcpIncoming::from(tokio::net::TcpListener::from_std(listener).unwrap());
            let reject = |_: tonic::Request<()>| Err(tonic::Status::resource_exhausted("no capacity"));
            let service = InterceptedService::new(tonic_health::server::health_reporter().1, reject);
            tonic::transport::Server::builder()
                .add_service(service)
                .serve_with_incoming(incoming)
                .await
                .unwrap();
        });
    });
    port
}

fn write_script(lab: &HealthCheckFixture, name: &str, text: &str) {
    let path = lab.directory.path().join(name);
    fs::write(&path, format!("#!/bin/sh\n{text}\n")).unwrap();
    fs::set_permissions(path, Permissions::from_mode(0o755)).unwrap();
}

fn mysql_packets(packets: &[Vec<u8>]) -> Vec<u8> {
    packets.iter().flat_map(|packet| [&(packet.len() as u32).to_le_bytes(), &packet[..]].concat()).collect()
}

fn mysql_rows(rows: &[(&str, &str)]) -> Vec<Vec<u8>> {
    let column = |text: &str| [&[text.len() as u8], text.as_bytes()].concat();
    let rows = rows.iter().map(|(name, value)| [column(name), column(value)].concat());
    [vec![2], b"\x03def".to_vec(), b"\x03def".to_vec(), vec![0xfe]]
        .into_iter()
        .chain(rows)
        .chain([vec![0xfe]])
        .collect()
}

fn mysql_error(code: u16, message: &str) -> Vec<Vec<u8>> {
    vec![[&[0xff][..], &code.to_le_bytes(), message.as_bytes()].concat()]
}

/// Returns what the Group Replication member `a` sends during a check. `members` is its reply to
/// the query for the group's members.
fn group_replication_replies(read_only: &str, members: Vec<Vec<u8>>) -> Vec<u8> {
    let greeting = b"\x0av\0\0\0\0\0noncenon\0\xff\xf7\x2d\0\0\0\0\x15\0\0\0\0\0\0\0\0\0\0cenoncenonce\0mysql_native_password\0";
    let login = vec![greeting.to_vec(), b"\0\0\0\x02\0\0\0".to_vec()];
    let variables =
        [("group_replication_group_name", "group"), ("read_only", read_only), ("server_uuid", "a")];
    mysql_packets(&[login, mysql_rows(&variables), members].concat())
}

#[test]
fn checks_tell_full_servers_from_failed_ones_and_hide_repeated_secrets() {
    let lab = HealthCheckFixture::start();
    write_script(&lab, "say", "echo \"$1\"; exit 1");
    write_script(&lab, "full", "echo 'ERROR 1040 (HY000): Too many connections'; exit 1");
    let (replying, echoing) =
        (|reply: &[u8]| start_server(&lab, reply, false), |reply: &[u8]| start_server(&lab, reply, true));
    let member = |read_only, members| replying(&group_replication_replies(read_only, members));
    let (greeting, mysql) = ("type = 'greeting'", "type = 'mysql'; user = 'komainu'");
    let postgresql = "type = 'postgresql'; user = 'komainu'";
    let full_postgresql = replying(b"E\0\0\0\x19C53300\0Mzu viele ...\0\0");
    let cases = [
        busy_check(replying(&mysql_packets(&mysql_error(1040, "Too many connections"))), mysql, "error 1040")
            .with_short_timeout(),
        busy_check(full_postgresql, postgresql, "zu viele"),
        failing_check(full_postgresql, &format!("{postgresql}; role = 'primary'"), "zu viele"),
        failing_check(replying(b"E\0\0\0\x19C57P03\0Mstarting up.\0\0"), postgresql, "starting up"),
        busy_check(echoing(b"-ERR max number of clients reached\r\n"), "type = 'redis'", "max number"),
        busy_check(
            echoing(b"\x30\x0c\x02\x01\x01\x61\x07\x0a\x01\x33\x04\0\x04\0"),
            "type = 'ldap'",
            "(busy)",
        ),
        busy_check(replying(b"HTTP/1.1 429 Too Many Requests\r\n\r\n"), "type = 'http'", "status 429"),
        failing_check(replying(b"HTTP/1.1 503 Unavailable\r\n\r\n"), "type = 'http'", "status 503"),
        busy_check(
            echoing(b"ERROR Too many open connections\r\n"),
            r"type = 'tcp'; steps = ['send v\n', 'expect VERSION']",
            "Too many",
        ),
        busy_check(start_exhausted_grpc_server(&lab), "type = 'grpc'", "no capacity"),
        busy_check(1, "type = 'script'; script = 'full'", "Too many"),
        busy_check(replying(b"421 Too many connections\r\n"), greeting, "Too many"),
        busy_check(replying(b"Not allowed at this time\r\n"), greeting, "PerSourcePenaltyExemptList"),
        failing_check(replying(b"421 Shutting down\r\n"), greeting, "Shutting down"),
        failing_check(
            replying(b"220-mx.example ESMTP\r\n"),
            greeting,
            "rest of the greeting \"220-mx.example ESMTP\"",
        )
        .with_short_timeout(),
        passing_check(
            member("OFF", mysql_rows(&[("a", "ONLINE"), ("b", "ONLINE"), ("c", "UNREACHABLE")])),
            mysql,
        )
        .with_short_timeout(),
        failing_check(
            member("OFF", mysql_rows(&[("a", "ONLINE"), ("b", "UNREACHABLE"), ("c", "UNREACHABLE")])),
            mysql,
            "only 1 of 3 members",
        )
        .with_short_timeout(),
        failing_check(member("ON", mysql_rows(&[("a", "ERROR")])), mysql, "the member is ERROR")
            .with_short_timeout(),
        passing_check(member("ON", mysql_error(1142, "SELECT command denied")), mysql).with_short_timeout(),
        failing_check(
            echoing(b"unknown: "),
            r"type = 'tcp'; steps = ['send AUTH marker\n', 'expect +OK']",
            "unknown: (hidden)",
        ),
        failing_check(1, "type = 'script'; script = 'say'; args = ['marker']", "status 1: (hidden)"),
        failing_check(echoing(b""), "type = 'http'; path = '/?marker'", "GET /?(hidden)"),
        failing_check(
            echoing(b"HTTP/1.1 200 OK\r\n\r\n"),
            "type = 'http'; path = '/?marker'; expect_body = 'never'",
            "GET /?(hidden)",
        ),
    ];
    lab.verify_cases(&cases);
    for command in ["status", "events"] {
        let output = lab.test_bed.cluster.cli_expect_success("lb1", &[command, "--json"]).unwrap().stdout;
        assert!(!output.contains("marker"), "{output}");
    }
}
