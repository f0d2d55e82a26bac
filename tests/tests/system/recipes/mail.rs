//! Postfix and Dovecot behind the TCP proxy, with the PROXY protocol.

use std::fs;
use std::io::{self, BufRead};

use komainu_lab::cluster::CLUSTER_STATE_WAIT_TIMEOUT;
use komainu_lab::topology::SERVICE_SEGMENT;
use komainu_tests::kit::{Connection, tls};
use komainu_tests::pki::CertificateAuthority;

use super::fixture::{
    RecipeTestFixture, SERVER_START_TIMEOUT, client_on, code_blocks, require_equal, retry_until_success,
    vip_with_port, wait_until_closed,
};

const RECIPE_SECTION_HEADING: &str = "Mail";
const HOST_NAME: &str = "mail.example.com";
const MAIL_SERVERS: [&str; 2] = ["srv1", "srv2"];

#[test]
#[ignore = "long"]
fn mail_is_delivered_with_the_client_address_and_is_not_relayed() {
    let mut lab = RecipeTestFixture::new();
    let [_, postfix, dovecot] = &code_blocks(RECIPE_SECTION_HEADING)[..] else {
        panic!("expected the services, master.cf and dovecot.conf");
    };
    fs::write(lab.data_dir().join("manual-master.cf"), postfix).unwrap();
    fs::write(lab.data_dir().join("manual-dovecot.conf"), dovecot).unwrap();
    let authority = CertificateAuthority::new("mail CA");
    authority.issue(HOST_NAME, HOST_NAME).write(&lab.data_dir(), "mail");
    let servers = MAIL_SERVERS.map(|host| lab.start_script(host, "mail.sh", &[]));
    for host in MAIL_SERVERS {
        retry_until_success("Dovecot to start", SERVER_START_TIMEOUT, || {
            require_equal(lab.server_log(host).contains("starting up"), true)
        });
    }
    lab.apply_recipe(RECIPE_SECTION_HEADING);
    lab.test_bed.cluster.wait_for_all_backends_up(SERVER_START_TIMEOUT).unwrap();
    lab.wait_until_healthy();

    for host in MAIL_SERVERS {
        retry_until_success(&format!("a message through {host}"), CLUSTER_STATE_WAIT_TIMEOUT, || {
            require_equal(send_mail(&lab, "user@example.com")?, host)
        });
    }
    // These servers relay mail from the balancers' addresses. Without the client's real address,
    // they would relay for every client.
    let rejection = send_mail(&lab, "user@example.net").unwrap_err().to_string();
    assert!(rejection.contains("Relay access denied"), "{rejection}");

    // Find out which mail server is the active backend. It may be the second one, if the first
    // started too slowly to pass its health checks.
    let (mut imap, active) =
        retry_until_success("an IMAP session", CLUSTER_STATE_WAIT_TIMEOUT, || log_in(&lab, &authority));
    let failing = usize::from(active != MAIL_SERVERS[0]);
    let survivor = MAIL_SERVERS[1 - failing];
    for _ in 0..4 {
        assert_eq!(log_in(&lab, &authority).unwrap().1, active);
    }
    let client = lab.host_ipv4_address("client");
    retry_until_success("the message with the client's address", CLUSTER_STATE_WAIT_TIMEOUT, || {
        send_command(&mut imap, "a SELECT INBOX\r\n", "a OK")?;
        let message = send_command(&mut imap, "b FETCH 1 BODY[HEADER]\r\n", "b ")?;
        if message.contains(&format!("[{client}]")) { Ok(()) } else { Err(io::Error::other(message)) }
    });
    let addresses = format!("rip={client}, lip=192.0.2.100");
    retry_until_success("Dovecot to log the addresses", CLUSTER_STATE_WAIT_TIMEOUT, || {
        require_equal(lab.server_log(&active).contains(&addresses), true)
    });
    for host in MAIL_SERVERS {
        let log = lab.server_log(host);
        let is_error = |line: &&str| ["warning:", "fatal:", "Error:"].iter().any(|w| line.contains(w));
        assert_eq!(log.lines().find(is_error), None, "the log of {host}");
        for clean_end in ["quit=1 commands=1", "by logging out"] {
            assert!(log.contains(clean_end), "no check on {host} ended with {clean_end:?}");
        }
    }

    lab.test_bed.cluster.lab.unplug_cable(&active, SERVICE_SEGMENT).unwrap();
    servers[failing].sigkill();
    wait_until_closed(imap.socket());
    lab.wait_for_backend_health("smtp", ["mail1", "mail2"][failing], "down");
    assert_all_mail_reaches_host(&lab, &authority, survivor);

    lab.fail_over();
    assert_all_mail_reaches_host(&lab, &authority, survivor);
}

fn assert_all_mail_reaches_host(lab: &RecipeTestFixture, authority: &CertificateAuthority, host: &str) {
    assert_eq!(
        retry_until_success("an IMAP session", CLUSTER_STATE_WAIT_TIMEOUT, || log_in(lab, authority)).1,
        host
    );
    for _ in 0..4 {
        assert_eq!(send_mail(lab, "user@example.com").unwrap(), host);
    }
}

/// Sends a message through the VIP, and returns the name of the server that accepted it.
fn send_mail(lab: &RecipeTestFixture, recipient: &str) -> io::Result<String> {
    let mut smtp = client_on(lab.test_bed.client(), vip_with_port(25)).connect()?;
    let greeting = send_command(&mut smtp, "", "220 ")?;
    send_command(&mut smtp, "HELO client.example.org\r\n", "250 ")?;
    send_command(&mut smtp, "MAIL FROM:<>\r\n", "250 ")?;
    let accepted = send_command(&mut smtp, &format!("RCPT TO:<{recipient}>\r\n"), "")?;
    if accepted.starts_with("250 ") {
        send_command(&mut smtp, "DATA\r\n", "354 ")?;
        send_command(&mut smtp, "Subject: test\r\n\r\nHello\r\n.\r\n", "250 ")?;
    }
    send_command(&mut smtp, "QUIT\r\n", "221 ")?;
    if !accepted.starts_with("250 ") {
        return Err(io::Error::other(accepted));
    }
    Ok(server_name_from_greeting(&greeting))
}

/// Logs in over IMAPS, and returns the session with the name of its server.
fn log_in(lab: &RecipeTestFixture, authority: &CertificateAuthority) -> io::Result<(Connection, String)> {
    let client = client_on(lab.test_bed.client(), vip_with_port(993));
    let mut imap = client.tls(&tls::trusting(&authority.certificate_pem()), HOST_NAME).connect()?;
    let greeting = send_command(&mut imap, "", "* OK [CAPABILITY")?;
    send_command(&mut imap, "a LOGIN user secret\r\n", "a OK")?;
    Ok((imap, server_name_from_greeting(&greeting)))
}

fn server_name_from_greeting(greeting: &str) -> String {
    MAIL_SERVERS.into_iter().find(|host| greeting.contains(host)).unwrap_or(greeting).to_owned()
}

/// Sends `request`, and returns the response up to the first line that starts with `last_line`.
fn send_command(peer: &mut Connection, request: &str, last_line: &str) -> io::Result<String> {
    peer.send(request)?;
    let mut response = String::new();
    loop {
        let start = response.len();
        if !matches!(peer.read_line(&mut response), Ok(1..)) {
            return Err(io::Error::other(format!(
                "expected {last_line:?} after {request:?}, got {response:?}"
            )));
        }
        if response[start..].starts_with(last_line) {
            return Ok(response);
        }
    }
}
