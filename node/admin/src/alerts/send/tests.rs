//! Tests delivery against small servers on the loopback interface.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, mpsc};

use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ServerConfig, ServerConnection, StreamOwned};

use super::*;

/// Returns a CA certificate, and a server configuration with a certificate for 127.0.0.1 from that
/// CA.
fn test_ca_and_server_config() -> (String, Arc<ServerConfig>) {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let own = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let ca = params.self_signed(&own).unwrap().pem();
    let issuer = Issuer::new(params, own);
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let server = CertificateParams::new(certificate_names()).unwrap().signed_by(&key, &issuer).unwrap();
    (ca, tls_server_config_for(&server, &key))
}

fn certificate_names() -> Vec<String> {
    vec!["127.0.0.1".to_owned()]
}

fn tls_server_config_for(certificate: &rcgen::Certificate, key: &KeyPair) -> Arc<ServerConfig> {
    let key = PrivateKeyDer::from_pem_slice(key.serialize_pem().as_bytes()).unwrap();
    let config = ServerConfig::builder_with_provider(Arc::new(komainu_system::tls::crypto_provider()))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![certificate.der().clone()], key)
        .unwrap();
    Arc::new(config)
}

fn test_alert_message() -> Message {
    let subject = "komainu lb1: größer".to_owned();
    let lines = vec!["web <users/all> is back".to_owned(), "ü".to_owned()];
    Message {
        webhook_json: "{\"text\":\"ü\"}".to_owned(),
        alert_lines: lines,
        omitted_count: 0,
        subject,
        text: "first\n.\nlast ü\n".to_owned(),
    }
}

/// Listens on a loopback port and passes the first connection to `work`. Returns the listening
/// address, and a channel that receives the result of `work`.
fn serve_one_connection<T: Send + 'static>(
    work: impl FnOnce(TcpStream) -> T + Send + 'static,
) -> (SocketAddr, mpsc::Receiver<T>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let (done, result) = mpsc::channel();
    std::thread::spawn(move || {
        let (stream, _) = listener.accept().unwrap();
        stream.set_read_timeout(Some(SMTP_TIMEOUT)).unwrap();
        let _ = done.send(work(stream));
    });
    (address, result)
}

/// Reads a complete HTTP request, responds with `status`, and returns the request.
fn respond_to_request(mut stream: impl Read + Write, status: &str) -> String {
    let mut request = Vec::new();
    let mut piece = [0; 1024];
    let complete = |request: &[u8]| {
        let text = String::from_utf8_lossy(request);
        text.split_once("\r\n\r\n").is_some_and(|(head, body)| {
            let length = head.lines().find_map(|l| l.strip_prefix("Content-Length: "));
            length.is_some_and(|length| body.len() >= length.parse::<usize>().unwrap())
        })
    };
    while !complete(&request) {
        match stream.read(&mut piece) {
            Ok(length @ 1..) => request.extend_from_slice(&piece[..length]),
            _ => break,
        }
    }
    let _ = stream.write_all(format!("HTTP/1.1 {status}\r\nContent-Length: 0\r\n\r\n").as_bytes());
    let _ = stream.flush();
    String::from_utf8_lossy(&request).into_owned()
}

#[test]
fn webhook_is_called_only_if_its_certificate_is_trusted() {
    let (ca, tls) = test_ca_and_server_config();
    let (_, other) = test_ca_and_server_config();
    let hook = |tls: Arc<ServerConfig>, status: &'static str| {
        serve_one_connection(move |stream| {
            let mut stream = StreamOwned::new(ServerConnection::new(tls).unwrap(), stream);
            let request = respond_to_request(&mut stream, status);
            stream.conn.send_close_notify();
            let _ = stream.flush();
            request
        })
    };
    let target = |address: SocketAddr| ReceiverSettings {
        url: format!("https://{address}/T0/secret?a=b"),
        user: "komainu".to_owned(),
        password: "horse".to_owned(),
        trust: ca.clone(),
        ..ReceiverSettings::default()
    };
    let (address, request) = hook(tls.clone(), "204 No Content");
    send(&mut target(address), &test_alert_message()).unwrap();
    let request = request.recv().unwrap();
    assert!(request.starts_with("POST /T0/secret?a=b HTTP/1.1\r\n"), "{request}");
    assert!(request.contains("Authorization: Basic a29tYWludTpob3JzZQ==\r\n"), "{request}");
    assert!(request.ends_with("\r\n\r\n{\"text\":\"ü\"}"), "{request}");

    let (address, request) = hook(other, "204 No Content");
    let error = send(&mut target(address), &test_alert_message()).unwrap_err();
    assert!(error.starts_with("TLS error: invalid peer certificate"), "{error}");
    assert_eq!(request.recv().unwrap(), "", "no request may reach an untrusted server");
    let (address, _request) = hook(tls, "404 Not Found");
    let error = send(&mut target(address), &test_alert_message()).unwrap_err();
    assert!(error.contains("404 Not Found") && !error.contains("secret"), "{error}");

    // `openssl req -x509` creates a CA certificate by default.
    for (is_ca, arrives) in [(IsCa::Ca(BasicConstraints::Unconstrained), false), (IsCa::ExplicitNoCa, true)] {
        let mut params = CertificateParams::new(certificate_names()).unwrap();
        params.is_ca = is_ca;
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let own = params.self_signed(&key).unwrap();
        let (address, _request) = hook(tls_server_config_for(&own, &key), "204 No Content");
        match send(&mut ReceiverSettings { trust: own.pem(), ..target(address) }, &test_alert_message()) {
            Ok(()) => assert!(arrives),
            Err(error) => assert!(!arrives && error.contains("CA:FALSE"), "{error}"),
        }
    }
}

#[test]
fn webhook_errors_name_the_cause_but_not_the_path() {
    let post = |address: SocketAddr| {
        send(
            &mut ReceiverSettings { url: format!("http://{address}/secret"), ..ReceiverSettings::default() },
            &test_alert_message(),
        )
    };
    let respond =
        |status: String| post(serve_one_connection(move |stream| respond_to_request(stream, &status)).0);
    assert_eq!(respond("200 OK\r\nmalformed header".to_owned()), Ok(()));
    let closed = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    for (result, expected) in [
        (post(closed), "Connection refused"),
        (respond("302 Found".to_owned()), "302 Found: use the URL"),
        (respond("OK".to_owned()), "invalid HTTP status"),
        (respond(format!("200 OK\r\nLong: {}", "x".repeat(1 << 20))), "too large"),
    ] {
        let error = result.unwrap_err();
        assert!(error.contains(expected) && !error.contains("secret"), "{error}");
    }
}

/// The commands and the e-mail that a mail server has received.
#[derive(Debug, Default)]
struct ReceivedMail {
    commands: Vec<String>,
    text: String,
    encrypted: bool,
}

/// Runs an SMTP session for one e-mail. Authentication is offered only over TLS (RFC 5321, RFC
/// 3207, RFC 4954).
fn run_smtp_session<S: Read + Write>(stream: S, mail: &mut ReceivedMail, offers_tls: bool) -> S {
    let mut stream = BufReader::new(stream);
    let reply = |stream: &mut BufReader<S>, text: &str| {
        stream.get_mut().write_all(format!("{text}\r\n").as_bytes()).unwrap();
        stream.get_mut().flush().unwrap();
    };
    loop {
        let mut line = String::new();
        if stream.read_line(&mut line).unwrap_or(0) == 0 {
            return stream.into_inner();
        }
        let line = line.trim_end().to_owned();
        mail.commands.push(line.clone());
        match line.split(' ').next().unwrap() {
            "EHLO" if offers_tls => reply(&mut stream, "250-test\r\n250 STARTTLS"),
            "EHLO" => reply(&mut stream, "250-test\r\n250 AUTH PLAIN"),
            "STARTTLS" => {
                reply(&mut stream, "220 go on");
                return stream.into_inner();
            }
            "AUTH" => reply(&mut stream, "235 ok"),
            "DATA" => {
                reply(&mut stream, "354 go on");
                loop {
                    let mut line = String::new();
                    stream.read_line(&mut line).unwrap();
                    if line == ".\r\n" {
                        break;
                    }
                    mail.text += &line;
                }
                reply(&mut stream, "250 taken");
            }
            "QUIT" => {
                reply(&mut stream, "221 bye");
                return stream.into_inner();
            }
            _ => reply(&mut stream, "250 ok"),
        }
    }
}

fn start_mail_server(tls: Arc<ServerConfig>, starttls: bool) -> (SocketAddr, mpsc::Receiver<ReceivedMail>) {
    serve_one_connection(move |mut stream| {
        let mut mail = ReceivedMail::default();
        if starttls {
            stream.write_all(b"220 test\r\n").unwrap();
            stream = run_smtp_session(stream, &mut mail, true);
        }
        let mut stream = StreamOwned::new(ServerConnection::new(tls).unwrap(), stream);
        if !starttls {
            let _ = stream.write_all(b"220 test\r\n");
        }
        if stream.conn.complete_io(&mut stream.sock).is_ok() {
            mail.encrypted = true;
            run_smtp_session(&mut stream, &mut mail, false);
        }
        mail
    })
}

#[test]
fn mail_is_sent_and_authenticated_only_over_trusted_tls() {
    let (ca, tls) = test_ca_and_server_config();
    let mailbox = |text: &str| text.parse::<Mailbox>().unwrap();
    let target = || ReceiverSettings {
        user: "lb".to_owned(),
        password: "horse".to_owned(),
        trust: ca.clone(),
        to: vec!["Ann <ann@example.com>".to_owned()],
        ..ReceiverSettings::default()
    };
    for encryption in [Encryption::StartTls, Encryption::Tls] {
        let (address, received) = start_mail_server(tls.clone(), encryption == Encryption::StartTls);
        let at = ("127.0.0.1", address.port());
        let to = vec![mailbox("Ann <ann@example.com>")];
        send_mail(
            &mut target(),
            &test_alert_message(),
            at,
            encryption,
            mailbox("Balancer <lb@example.com>"),
            to,
        )
        .unwrap();
        let mail = received.recv().unwrap();
        let received_command = |command: &str| mail.commands.iter().any(|c| c.starts_with(command));
        assert!(
            mail.encrypted && received_command("AUTH PLAIN") && received_command("RCPT TO:<ann@example.com>"),
            "{mail:?}"
        );
        assert!(mail.text.contains("<lb@example.com>\r\n"), "{mail:?}");
        assert!(mail.text.contains("Auto-Submitted: auto-generated\r\n"), "{mail:?}");
        assert!(
            mail.text.contains("Subject: =?utf-8?") || mail.text.contains("Subject: komainu lb1:"),
            "{mail:?}"
        );
    }
    // The client must not authenticate to a server with an untrusted certificate.
    let (_, other) = test_ca_and_server_config();
    let (address, received) = start_mail_server(other, true);
    let at = ("127.0.0.1", address.port());
    let from = mailbox("lb@example.com");
    let error =
        send_mail(&mut target(), &test_alert_message(), at, Encryption::StartTls, from.clone(), vec![from])
            .unwrap_err();
    let mail = received.recv().unwrap();
    assert!(!mail.commands.iter().any(|c| c.starts_with("AUTH")), "{error}: {mail:?}");
}

/// Serves one session of a relay that rejects EHLO, and returns what it has received.
fn serve_helo_only(mut stream: TcpStream) -> String {
    let mut received = String::new();
    stream.write_all(b"220-old\r\n220 relay\r\n").unwrap();
    for line in BufReader::new(stream.try_clone().unwrap()).lines().map_while(Result::ok) {
        let reply = match line.split(' ').next().unwrap() {
            "EHLO" => "502 not implemented\r\n",
            "DATA" => "354 go on\r\n",
            "HELO" | "MAIL" | "RCPT" | "." | "QUIT" => "250 ok\r\n",
            _ => "",
        };
        received += &format!("{line}\n");
        let _ = stream.write_all(reply.as_bytes());
    }
    received
}

#[test]
fn plain_relay_without_ehlo_gets_the_mail() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let at = ("127.0.0.1", listener.local_addr().unwrap().port());
    let relay = std::thread::spawn(move || [0, 1].map(|_| serve_helo_only(listener.accept().unwrap().0)));
    let mut target = ReceiverSettings { to: vec!["ops@example.com".to_owned()], ..Default::default() };
    let [from, to] = ["lb@example.com", "ops@example.com"].map(|text| text.parse().unwrap());
    let message = Message { text: "first\n.\nlast".to_owned(), ..test_alert_message() };
    send_mail(&mut target, &message, at, Encryption::Plaintext, from, vec![to]).unwrap();
    let [_, session] = relay.join().unwrap();
    assert!(session.contains("RCPT TO:<ops@example.com>\n"), "{session}");
    assert!(session.contains("first\n..\nlast\n"), "{session}");
}
