//! Health checks that speak the backend's protocol, and check scripts.

mod databases;
mod fixture;
mod patterns;
mod replies;

use std::fs::{self, Permissions};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::process::Command;

use fixture::{HealthCheckFixture, SERVER_USER_PASSWORD, failing_check, passing_check};
use komainu_lab::standard::ECHO_PORT;
use komainu_tests::kit::Behaviour;

const PRIMARY_PORT: u16 = 6379;
const REPLICA_PORT: u16 = 6380;
/// The port of a Redis replica whose primary does not exist.
const REDIS_REPLICA_WITHOUT_PRIMARY_PORT: u16 = 6381;
/// The offset from a Redis server's port to its TLS port.
const TLS_PORT_OFFSET: u16 = 100;
const PROXY_PROTOCOL_PORT: u16 = 9000;
const CLOSED_PORT: u16 = 9001;

fn start_redis(lab: &mut HealthCheckFixture, port: u16, options: &str) {
    let name = format!("redis-{port}");
    let directory = lab.directory.path();
    let settings = format!(
        "port {port}\ntls-port {}\ntls-cert-file server.pem\ntls-key-file server.key\ntls-auth-clients no\n\
         requirepass '{SERVER_USER_PASSWORD}'\nmasterauth '{SERVER_USER_PASSWORD}'\nuser limited on '>{SERVER_USER_PASSWORD}' +ping\n\
         save ''\ndbfilename {port}.rdb\nrepl-diskless-sync-delay 0\n{options}\n",
        port + TLS_PORT_OFFSET
    );
    fs::write(directory.join(&name), settings).unwrap();
    // The `redis-check-rdb` binary in Debian's redis-tools runs as the Redis server if it is
    // started under the name `redis-server`.
    let mut server = Command::new("redis-check-rdb");
    server.arg0("redis-server").arg(directory.join(&name)).current_dir(directory);
    lab.start_server(&name, server, &["Ready to accept connections"]);
}

/// Starts a server that greets only clients that send a PROXY protocol header with their own
/// address. Like RabbitMQ 3.10, it fails on the command LOCAL.
fn start_proxy_protocol_server(lab: &HealthCheckFixture) {
    let server = Behaviour::tcp(|connection| {
        let socket = connection.socket();
        let (SocketAddr::V4(from), SocketAddr::V4(to)) = (socket.peer_addr()?, socket.local_addr()?) else {
            return Ok(());
        };
        let expected = [
            &b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c"[..],
            &from.ip().octets(),
            &to.ip().octets(),
            &from.port().to_be_bytes(),
            &to.port().to_be_bytes(),
        ];
        let mut header = [0; 28];
        connection.read_exact(&mut header)?;
        if header[..] == expected.concat() { connection.send("220 ready\r\n") } else { Ok(()) }
    });
    lab.serve(PROXY_PROTOCOL_PORT, server);
}

#[test]
fn send_expect_redis_and_script_health_checks_work_in_every_mode() {
    let mut lab = HealthCheckFixture::start();
    start_redis(&mut lab, PRIMARY_PORT, "");
    start_redis(&mut lab, REPLICA_PORT, &format!("replicaof 127.0.0.1 {PRIMARY_PORT}"));
    start_redis(&mut lab, REDIS_REPLICA_WITHOUT_PRIMARY_PORT, &format!("replicaof 127.0.0.1 {CLOSED_PORT}"));
    start_proxy_protocol_server(&lab);
    for (name, text) in [
        ("report", "echo \"$KOMAINU_BACKEND_ADDRESS:$KOMAINU_BACKEND_PORT as $(id -un)\"; exit \"$1\""),
        ("hang", "sleep 100 & sleep 100"),
        ("flood", "yes"),
    ] {
        let path = lab.directory.path().join(name);
        fs::write(&path, format!("#!/bin/sh\n{text}\n")).unwrap();
        fs::set_permissions(path, Permissions::from_mode(0o755)).unwrap();
    }

    let [primary, replica] =
        ["primary", "replica"].map(|role| format!("type = 'redis'; PASSWORD; role = '{role}'"));
    let ping = r#"type = 'tcp'; PASSWORD; steps = ['send AUTH "${password}"\r\n', 'expect +OK', "send PING\r\n", 'expect-regex ^\+PONG']"#;
    let banner = "type = 'tcp'; steps = ['expect 220']";
    let datagram = "type = 'udp'; steps = ['send-hex 00 ff 41', 'expect-hex ff41']";
    let mut cases = vec![
        failing_check(REPLICA_PORT, &primary, "role is replica, expected primary").with_short_timeout(),
        passing_check(REPLICA_PORT, &replica).in_mode("dsr").with_short_timeout(),
        passing_check(PRIMARY_PORT, &primary).in_mode("tunnel"),
        passing_check(PRIMARY_PORT + TLS_PORT_OFFSET, &format!("{primary}; tls = true")).in_mode("tcp"),
        passing_check(PRIMARY_PORT, "type = 'redis'; user = 'limited'; PASSWORD"),
        failing_check(PRIMARY_PORT, &format!("{primary}; user = 'limited'"), "INFO failed: NOPERM"),
        failing_check(PRIMARY_PORT, "type = 'redis'", "set password"),
        failing_check(PRIMARY_PORT, "type = 'redis'; password = 'wrong'", "AUTH failed: WRONGPASS"),
        failing_check(REDIS_REPLICA_WITHOUT_PRIMARY_PORT, &replica, "not yet synchronised"),
        passing_check(PRIMARY_PORT, ping),
        passing_check(PRIMARY_PORT + TLS_PORT_OFFSET, &format!("{ping}; tls = true")).in_mode("tunnel"),
        passing_check(PRIMARY_PORT + TLS_PORT_OFFSET, "type = 'tcp'; tls = true"),
        failing_check(
            PRIMARY_PORT,
            r"type = 'tcp'; steps = ['send PING\r\n', 'expect +PONG']",
            "steps[1]; received \"-NOAUTH",
        ),
        passing_check(PROXY_PROTOCOL_PORT, banner).with_proxy_protocol("tcp"),
        passing_check(PROXY_PROTOCOL_PORT, banner).with_proxy_protocol("http"),
        failing_check(PROXY_PROTOCOL_PORT, banner, "timeout after 4000 ms while waiting for steps[0]")
            .with_short_timeout(),
        passing_check(ECHO_PORT, datagram).over_udp().with_short_timeout(),
        passing_check(ECHO_PORT, datagram).over_udp().in_mode("tunnel").with_short_timeout(),
        failing_check(CLOSED_PORT, datagram, "port unreachable").over_udp().with_short_timeout(),
        passing_check(CLOSED_PORT, "type = 'script'; script = 'report'; args = ['0']"),
        failing_check(
            CLOSED_PORT,
            "type = 'script'; script = 'report'; args = ['3']",
            "status 3: 192.0.2.11:9001 as nobody",
        )
        .in_mode("tunnel"),
        failing_check(CLOSED_PORT, "type = 'script'; script = 'hang'", "timed out").with_short_timeout(),
        failing_check(CLOSED_PORT, "type = 'script'; script = 'flood'", "printed more than"),
        failing_check(CLOSED_PORT, "type = 'script'; script = 'absent'", "absent does not exist"),
    ];
    lab.verify_cases(&cases);
    let log = lab.read_log(&format!("redis-{PRIMARY_PORT}"));
    assert!(!log.contains("Error"), "{log}");

    let mut connection = lab.connect(REPLICA_PORT);
    write!(connection, "AUTH '{SERVER_USER_PASSWORD}'\r\nREPLICAOF NO ONE\r\n").unwrap();
    assert!(BufReader::new(connection).lines().take(2).all(|line| line.unwrap() == "+OK"));
    cases[0] = passing_check(REPLICA_PORT, &primary);
    cases[1] = failing_check(REPLICA_PORT, &replica, "role is primary, expected replica");
    lab.wait_for_results(&cases);

    for (keys, error) in [
        ("type = 'script'; script = '../bin/sh'", "without a directory"),
        ("type = 'tcp'; steps = ['expect-regex (']", "steps[0]: invalid regular expression"),
        ("type = 'tcp'; steps = ['send-hex 0']", "steps[0]: invalid hexadecimal bytes"),
        ("type = 'mysql'; PASSWORD", "needs a user"),
    ] {
        let output = lab
            .test_bed
            .cluster
            .try_apply_config("lb1", &lab.document(&[passing_check(PRIMARY_PORT, keys)]))
            .unwrap();
        assert!(!output.status.success() && output.stderr.contains(error), "{output:?}");
    }
    for node in ["lb1", "lb2"] {
        assert!(!lab.test_bed.cluster.node_log(node).contains(SERVER_USER_PASSWORD));
    }
}
