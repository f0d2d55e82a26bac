//! Alerts: an external receiver is notified of a failover exactly once, regardless of which node
//! sends the alert.

mod faulty_mail_server;

use std::net::TcpListener;
use std::sync::mpsc::{self, Receiver};
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use komainu_lab::cluster::wait_for;
use komainu_lab::topology::{SERVICE_SEGMENT, StandardTopology};
use komainu_tests::faults::disk::SmallDisk;
use komainu_tests::kit::{Behaviour, Reply, tls};
use komainu_tests::pki::CertificateAuthority;
use komainu_tests::{GROUP_NAME, TestBed, TestCpuDemand, standard_web_cluster_config};
use serde_json::Value;

/// The port on which the test's HTTPS webhook receiver ([`start_webhook_receiver`]) listens.
pub const WEBHOOK_PORT: u16 = 8443;
/// The port of the test's SMTP server ([`start_mail_server`]), which runs on the balancers.
const SMTP_PORT: u16 = 2525;
/// One day, for certificate lifetimes.
pub const ONE_DAY: Duration = Duration::from_secs(86_400);
/// How long to wait for an alert message. The timeout covers both the minimum interval between
/// messages and all delays before a message is sent.
const ALERT_MESSAGE_TIMEOUT: Duration = Duration::from_secs(60);

/// Starts an HTTPS webhook on the client host. Returns a channel with the messages that it
/// receives.
pub fn start_webhook_receiver(bed: &TestBed, authority: &CertificateAuthority) -> Receiver<Value> {
    let address = bed.client().ipv4_address(SERVICE_SEGMENT);
    let config = tls::server(&authority.issue("hook", &address.to_string()));
    let (calls, received) = mpsc::channel();
    let webhook = Behaviour::http(move |request| {
        if let Ok(body) = serde_json::from_slice(&request.body) {
            let _ = calls.send(body);
        }
        Reply::ok("")
    });
    bed.serve("client", WEBHOOK_PORT, webhook.over_tls(config));
    received
}

#[test]
fn failover_alert_is_sent_once_even_if_another_receiver_hangs() {
    let mut bed = TestBed::start_web_cluster(TestCpuDemand::MostlyIdle);
    let authority = CertificateAuthority::new("the receiver's");
    let messages = start_webhook_receiver(&bed, &authority);
    let trust = bed.cluster.lab.dir().join("receiver.pem");
    std::fs::write(&trust, authority.certificate_pem()).unwrap();
    let trust = trust.display().to_string();
    let client = bed.client().ipv4_address(SERVICE_SEGMENT);
    let add = |bed: &TestBed, name: &str, port: u16| {
        let url = format!("https://{client}:{port}/hook");
        bed.cluster.cli_expect_success("wit", &["alert", "add", name, &url, "--trust", &trust]).unwrap();
    };
    add(&bed, "ops", WEBHOOK_PORT);
    // The kernel accepts connections on this port, but no process ever responds.
    let silent = bed.client().run_in_namespace(|| TcpListener::bind((client, WEBHOOK_PORT + 1)).unwrap());
    add(&bed, "silent", WEBHOOK_PORT + 1);

    let owner = bed.wait_for_owner();
    bed.cluster.sigkill(&owner);
    let next = bed.wait_for_owner_other_than(&owner);
    let epoch = bed.cluster.status(&next).unwrap().groups[0].epoch;
    let mut alerts = Vec::new();
    let expected = [("group_assigned", GROUP_NAME), ("node_unreachable", owner.as_str())];
    while expected.iter().any(|key| matching_alerts(&alerts, *key).is_empty())
        || !alerts.iter().any(|alert: &Value| alert["code"] == "no_standby")
    {
        let message =
            messages.recv_timeout(ALERT_MESSAGE_TIMEOUT * 2).unwrap_or_else(|_| panic!("{alerts:#?}"));
        assert!(message["text"].as_str().unwrap().len() > 10, "{message}");
        assert!(message["health"]["state"].is_string(), "{message}");
        alerts.extend(alerts_in_message(&message));
    }
    let moved = matching_alerts(&alerts, expected[0])[0];
    assert!(moved["kind"] == "owner" && moved["details"]["node"] == next.as_str(), "{moved}");
    let unreachable = matching_alerts(&alerts, expected[1])[0];
    assert!(unreachable["state"] == "begun" && unreachable["severity"] == "warning", "{unreachable}");
    wait_for("a warning about the hanging receiver", ALERT_MESSAGE_TIMEOUT * 2, || {
        let warnings = bed.cluster.status("wit").unwrap().warnings;
        let is_named = warnings.iter().any(|w| w.code == "alert_receiver_failing" && w.subject == "silent");
        if is_named { Ok(()) } else { Err(format!("{warnings:?}")) }
    })
    .unwrap();
    assert_eq!(
        bed.cluster.status(&next).unwrap().groups[0].epoch,
        epoch,
        "the group's owner changed unexpectedly"
    );
    drop(silent);
    // After the failover, a different node sends the alerts. It must not repeat alerts that were
    // already sent.
    alerts.extend(messages.try_iter().flat_map(|message| alerts_in_message(&message)));
    for key in expected {
        assert_eq!(matching_alerts(&alerts, key).len(), 1, "{alerts:#?}");
    }
}

fn alerts_in_message(message: &Value) -> Vec<Value> {
    message["alerts"].as_array().unwrap().clone()
}

/// Returns the alerts with the given `code` and `about` fields.
fn matching_alerts<'a>(alerts: &'a [Value], (code, about): (&str, &str)) -> Vec<&'a Value> {
    alerts.iter().filter(|alert| alert["code"] == code && alert["about"] == about).collect()
}

/// Starts an SMTP server (RFC 5321) on the loopback interface of `node`. It passes each received
/// message to `mails`.
fn start_mail_server(bed: &TestBed, node: &str, mails: mpsc::Sender<String>) {
    let server = Behaviour::tcp(move |connection| {
        connection.send("220 test\r\n")?;
        loop {
            match connection.next_line()?.split(' ').next().unwrap() {
                "DATA" => {
                    connection.send("354 go on\r\n")?;
                    let lines = std::iter::from_fn(|| connection.next_line().ok());
                    let mail: Vec<String> = lines.take_while(|line| line != ".").collect();
                    let _ = mails.send(mail.join("\n"));
                    connection.send("250 taken\r\n")?;
                }
                "QUIT" => return connection.send("221 bye\r\n"),
                _ => connection.send("250 ok\r\n")?,
            }
        }
    });
    bed.serve_at(node, ([127, 0, 0, 1], SMTP_PORT).into(), server);
}

/// Together with [`failover_alert_is_sent_once_even_if_another_receiver_hangs`], this
/// test covers all alerts that the manual lists.
#[test]
fn dead_backend_expiring_certificate_and_full_disk_raise_alerts_with_advice() {
    let mut bed = TestBed::new_stopped(TestCpuDemand::MostlyIdle, StandardTopology::default());
    let disk = SmallDisk::mount(bed.cluster.data_dir_path("wit"));
    bed.form_cluster(standard_web_cluster_config);
    let authority = CertificateAuthority::new("the receiver's");
    let messages = start_webhook_receiver(&bed, &authority);
    let dir = bed.cluster.lab.dir().to_owned();
    let file = |name: &str, text: &str| {
        std::fs::write(dir.join(name), text).unwrap();
        dir.join(name).display().to_string()
    };
    let trust = file("receiver.pem", &authority.certificate_pem());
    let hook = format!("https://{}:{WEBHOOK_PORT}/hook", bed.client().ipv4_address(SERVICE_SEGMENT));
    bed.cluster.cli_expect_success("wit", &["alert", "add", "ops", &hook, "--trust", &trust]).unwrap();
    let (sender, mails) = mpsc::channel();
    ["lb1", "lb2"].iter().for_each(|node| start_mail_server(&bed, node, sender.clone()));
    let by_mail =
        ["alert", "add", "mail", &format!("smtp://127.0.0.1:{SMTP_PORT}"), "--from", "lb@example.com"];
    bed.cluster.cli_expect_success("wit", &[&by_mail[..], &["--to", "ops@example.com"]].concat()).unwrap();

    bed.backends.get_mut("be2").unwrap().kill();
    let issued = authority.issue_with_lifetime("shop", "shop.example", 9 * ONE_DAY);
    let shop = file("shop.pem", &(issued.cert + &issued.key));
    bed.cluster.cli_expect_success("lb1", &["certificate", "add", "shop", &shop]).unwrap();
    // This certificate is not yet in the last quarter of its lifetime.
    let young = authority.issue_backdated("young", "young.example", 16 * ONE_DAY, 29 * ONE_DAY);
    let young = file("young.pem", &(young.cert + &young.key));
    bed.cluster.cli_expect_success("lb1", &["certificate", "add", "young", &young]).unwrap();
    // Fill the disk, but leave enough free space for the node's Raft log until the test ends.
    let left = nix::sys::statvfs::statvfs(&disk.0).unwrap();
    let left = left.blocks_available() * left.fragment_size();
    std::fs::write(disk.0.join("filler"), vec![1; usize::try_from(left - 700_000).unwrap()]).unwrap();

    let data_dir = disk.0.display().to_string();
    let expected = [
        ("backend_down", "web/be2"),
        ("certificate_expiring", "shop"),
        ("disk_nearly_full", data_dir.as_str()),
    ];
    let mut alerts = Vec::new();
    while expected.iter().any(|key| matching_alerts(&alerts, *key).is_empty()) {
        let message =
            messages.recv_timeout(ALERT_MESSAGE_TIMEOUT * 2).unwrap_or_else(|_| panic!("{alerts:#?}"));
        alerts.extend(alerts_in_message(&message));
    }
    let [backend, certificate, full_disk] = expected.map(|key| matching_alerts(&alerts, key)[0]);
    assert!(backend["text"].as_str().unwrap().contains("`komainu backend list web`"), "{backend}");
    assert!(certificate["text"].as_str().unwrap().contains("`komainu certificate add shop"), "{certificate}");
    assert_eq!(certificate["details"]["days"], 9, "{certificate}");
    assert_eq!(full_disk["subject"], "wit", "{full_disk}");
    assert!(matching_alerts(&alerts, ("certificate_expiring", "young")).is_empty(), "{alerts:#?}");

    // Alert e-mails contain no alert codes, but they name the same backend, certificate and disk.
    let mut received = String::new();
    while !expected.iter().all(|(_, about)| received.contains(about)) {
        let mail = mails.recv_timeout(ALERT_MESSAGE_TIMEOUT * 2).unwrap_or_else(|_| panic!("{received}"));
        assert!(
            mail.contains("<ops@example.com>") && decode_subject(&mail).starts_with("komainu lb"),
            "{mail}"
        );
        // Undo the soft line breaks of the quoted-printable encoding.
        received += &mail.replace("=\n", "");
    }
}

/// Returns the subject of a mail. A subject that is not plain ASCII consists of encoded words
/// (RFC 2047).
fn decode_subject(mail: &str) -> String {
    let unfolded = mail.replace("\n ", " ").replace("\n\t", " ");
    let header = unfolded.lines().find_map(|line| line.strip_prefix("Subject: ")).unwrap();
    if !header.starts_with("=?") {
        return header.to_owned();
    }
    let decode_word = |word: &str| match word.split('?').collect::<Vec<_>>()[..] {
        ["=", "utf-8", "B", text, "="] => BASE64_STANDARD.decode(text).unwrap(),
        ["=", "utf-8", "Q", text, "="] => {
            let text = text.replace('_', " ");
            let mut parts = text.split('=');
            let mut bytes = parts.next().unwrap().as_bytes().to_vec();
            for (hex, rest) in parts.map(|part| part.split_at(2)) {
                bytes.push(u8::from_str_radix(hex, 16).unwrap());
                bytes.extend(rest.as_bytes());
            }
            bytes
        }
        _ => panic!("invalid encoded word {word}"),
    };
    String::from_utf8(header.split_whitespace().flat_map(decode_word).collect()).unwrap()
}
