//! Alert receivers.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener};
use std::sync::mpsc::{Receiver, channel};

use serde_json::Value;

use crate::node::{Node, TEST_WAIT_TIMEOUT};

/// Starts a local webhook server. Returns its address and a channel with each request.
fn start_webhook_server() -> (SocketAddr, std::sync::mpsc::Receiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let (calls, received) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            stream.set_read_timeout(Some(TEST_WAIT_TIMEOUT)).unwrap();
            let mut text = String::new();
            let mut piece = [0; 4096];
            // Read until the closing brace of the JSON body, which is the end of the request.
            while !text.ends_with("}") {
                match stream.read(&mut piece) {
                    Ok(length @ 1..) => text += &String::from_utf8_lossy(&piece[..length]),
                    _ => break,
                }
            }
            let _ = stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n");
            if calls.send(text).is_err() {
                return;
            }
        }
    });
    (address, received)
}

#[test]
fn operators_can_test_alerts_and_no_output_contains_a_secret() {
    let node = Node::start_with_secret();
    let (hook, calls) = start_webhook_server();
    let refused = node.run_cli(&["alert", "add", "ops", "http://example.com/"], "");
    assert!(String::from_utf8_lossy(&refused.stderr).contains("use https://"), "{refused:?}");
    let missing = node.run_cli(&["alert", "test"], "");
    assert!(!missing.status.success(), "{missing:?}");
    // Standard input keeps the URL and the password out of the process list.
    let secrets = format!("http://{hook}/T0/PATHSECRET\nPASSWORDSECRET\n");
    node.run_cli_ok(&["alert", "add", "ops", "-", "--user", "komainu"], &secrets);
    assert!(node.run_cli_ok(&["alert", "test", "ops"], "").contains("ops: sent to"));
    // Skip the alerts that the node sends about itself.
    let call_with = |words: &str| loop {
        let call = calls.recv_timeout(TEST_WAIT_TIMEOUT).unwrap_or_else(|_| panic!("no call with {words}"));
        if call.contains(words) {
            return call;
        }
    };
    assert!(call_with("The test was requested by").starts_with("POST /T0/PATHSECRET HTTP/1.1\r\n"));

    node.add_user("alice", "operator");
    node.add_user("bob", "viewer");
    let alice = node.logged_in_browser("alice");
    let page = alice.get("/alerts");
    page.assert_contains(&["ops", "Send a test to all"]);
    assert!(!page.body.contains("SECRET"), "{page:?}");
    assert_eq!(alice.post("/alerts", "", &[("csrf", "0000")]).status, 403);
    let csrf = page.input_value("csrf");
    assert_eq!(alice.post("/alerts", "\r\norigin: https://example.com", &[("csrf", &csrf)]).status, 403);
    alice.post("/alerts", "", &[("csrf", &csrf)]).assert_contains(&["The test alert was sent to ops."]);
    call_with("user alice");
    let bob = node.logged_in_browser("bob");
    let page = bob.get("/alerts");
    assert!(!page.body.contains("Send a test"));
    assert_ne!(bob.post("/alerts", "", &[("csrf", &page.input_value("csrf"))]).status, 200);

    // An unreachable receiver is reported in `status`, and does not block any command.
    let gone = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    node.run_cli_ok(&["alert", "add", "gone", &format!("http://{gone}/PATHSECRET")], "");
    let failed = node.run_cli(&["alert", "test"], "");
    let message = String::from_utf8_lossy(&failed.stderr).into_owned();
    assert!(
        failed.status.code() == Some(1)
            && message.contains("gone: failed to deliver")
            && message.contains("refused"),
        "{message}"
    );
    assert!(node.run_cli_ok(&["status"], "").contains("do not reach gone"));
    for shown in [
        &["export"][..],
        &["history"],
        &["events", "--json"],
        &["alert", "list", "--json"],
        &["status", "--json"],
    ] {
        assert!(!node.run_cli_ok(shown, "").contains("SECRET"), "{shown:?}");
    }
    assert!(
        !node.read_daemon_log().contains("SECRET") && !message.contains("SECRET"),
        "{}",
        node.read_daemon_log()
    );
    node.run_cli_ok(&["alert", "remove", "gone"], "");
    assert!(!node.run_cli_ok(&["status"], "").contains("[alert_receiver_failing]"));
}

#[test]
fn only_admins_can_add_replace_and_remove_receivers() {
    let node = Node::start_with_secret();
    node.add_user("alice", "admin");
    node.add_user("bob", "operator");
    let (alice, bob) = (node.logged_in_browser("alice"), node.logged_in_browser("bob"));
    let (hook, calls) = start_webhook_server();
    let url = format!("http://{hook}/PATHSECRET");
    let csrf = alice.get("/alerts").input_value("csrf");
    let save = |more: &[(&str, &str)]| {
        let fields = [("csrf", &*csrf), ("name", "ops"), ("way", "web"), ("password", "PASSWORDSECRET")];
        alice.post_multipart("/receiver", &[&fields[..], more].concat())
    };
    let refused = save(&[("url", "http://example.com/")]);
    assert_eq!(refused.status, 422);
    refused.assert_contains(&["use https://", "value=\"ops\""]);
    assert!(!refused.body.contains("PASSWORDSECRET"), "{refused:?}");
    assert_eq!(save(&[("url", &url)]).status, 303);
    alice.get("/alerts").assert_contains(&["The receiver ops is saved."]);
    alice
        .post("/alerts", "", &[("csrf", &csrf), ("name", "ops")])
        .assert_contains(&["The test alert was sent to ops."]);
    assert!(calls.recv_timeout(TEST_WAIT_TIMEOUT).unwrap().starts_with("POST /PATHSECRET "));

    // A duplicate name is rejected. Replacing a receiver is also rejected if another user has
    // changed it.
    save(&[("url", &url)]).assert_contains(&["ops already exists"]);
    let chosen = alice.get("/alerts?replace=ops");
    assert!(!chosen.body.contains("SECRET"), "{chosen:?}");
    let shown = chosen.input_value("replaces");
    node.run_cli_ok(&["alert", "add", "ops", &url.replace("127.0.0.1", "localhost")], "");
    let replace = |shown: &str| save(&[("url", &url), ("replace", "ops"), ("replaces", shown)]);
    replace(&shown).assert_contains(&["Another user changed the receiver ops", "http://localhost:"]);
    assert_eq!(replace(&alice.get("/alerts?replace=ops").input_value("replaces")).status, 303);

    // An operator can test receivers but cannot change them.
    let page = bob.get("/alerts");
    assert!(page.body.contains("Send a test to all") && !page.body.contains("Remove…"), "{page:?}");
    let bob_csrf = page.input_value("csrf");
    let fields = [("csrf", &*bob_csrf), ("name", "mine"), ("way", "web"), ("url", &*url)];
    bob.post_multipart("/receiver", &fields).assert_contains(&["needs the role admin"]);
    bob.get("/act?do=remove-receiver&receiver=ops").assert_contains(&["Ask an admin"]);
    alice.get("/act?do=remove-receiver&receiver=ops").assert_contains(&["This is the last receiver"]);
    assert_eq!(alice.preview_and_submit_action("do=remove-receiver&receiver=ops").status, 303);
    assert!(
        !node.run_cli_ok(&["alert", "list"], "").contains("ops")
            && !node.read_daemon_log().contains("SECRET")
    );
}

/// Returns the text that a chat service would display for `body`. Returns `None` if the service
/// would reject the body.
fn chat_display_text(service: &str, body: &Value) -> Option<String> {
    let text = |field: &str, most: usize| {
        let text = body[field].as_str().filter(|text| (1..=most).contains(&text.chars().count()));
        text.map(str::to_owned)
    };
    let fields: Vec<&str> = body.as_object()?.keys().map(String::as_str).collect();
    match service {
        "slack" => text("text", 40_000),
        // Google Chat rejects unknown fields.
        "google-chat" => text("text", 4096).filter(|_| fields == ["text"]),
        "discord" => text("content", 2000),
        "teams" => {
            let attachments = body["attachments"].as_array().cloned().unwrap_or_default();
            let cards =
                attachments.iter().filter(|a| a["contentType"] == "application/vnd.microsoft.card.adaptive");
            let blocks = cards.filter_map(|card| card["content"]["body"].as_array()).flatten();
            let texts =
                blocks.filter(|block| block["type"] == "TextBlock").filter_map(|b| b["text"].as_str());
            Some(texts.collect::<Vec<_>>().join("\n"))
        }
        _ => unreachable!("{service}"),
    }
}

/// Starts mock chat services. The first segment of the URL path selects the service. For each
/// message, the channel receives the service's name and the displayed text.
fn start_mock_chat_services() -> (SocketAddr, Receiver<(String, String)>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let (shows, received) = channel();
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            stream.set_read_timeout(Some(TEST_WAIT_TIMEOUT)).unwrap();
            let mut reader = BufReader::new(&stream);
            let mut head: Vec<String> = Vec::new();
            while head.last().is_none_or(|line| line != "\r\n") {
                let mut line = String::new();
                if reader.read_line(&mut line).unwrap_or(0) == 0 {
                    break;
                }
                head.push(line);
            }
            let length = head.iter().find_map(|line| line.strip_prefix("Content-Length: ")).unwrap();
            let mut body = vec![0; length.trim().parse().unwrap()];
            reader.read_exact(&mut body).unwrap();
            let service = head[0].split('/').nth(1).unwrap().to_owned();
            let shown = chat_display_text(&service, &serde_json::from_slice(&body).unwrap());
            let status = if shown.is_some() { "202 Accepted" } else { "400 Bad Request" };
            let response = format!("HTTP/1.1 {status}\r\ncontent-length: 0\r\n\r\n");
            let _ = (&stream).write_all(response.as_bytes());
            if shown.is_some_and(|shown| shows.send((service, shown)).is_err()) {
                return;
            }
        }
    });
    (address, received)
}

#[test]
fn each_chat_service_displays_an_alert() {
    let node = Node::start_with_secret();
    let (address, shows) = start_mock_chat_services();
    let services = ["slack", "google-chat", "discord", "teams"];
    for service in services {
        let url = format!("{service}+http://{address}/{service}/hook");
        node.run_cli_ok(&["alert", "add", service, &url], "");
    }
    node.run_cli_ok(&["alert", "test"], "");
    let mut waiting = services.to_vec();
    while !waiting.is_empty() {
        let (service, text) =
            shows.recv_timeout(TEST_WAIT_TIMEOUT).unwrap_or_else(|_| panic!("{waiting:?} show nothing"));
        if text.contains("The test was requested by") {
            waiting.retain(|name| *name != service);
        }
    }
    let refused = node.run_cli(&["alert", "add", "x", "irc+https://example.com/"], "");
    assert!(String::from_utf8_lossy(&refused.stderr).contains("google-chat"), "{refused:?}");
}

/// Starts a mail server that rejects `gone@example.com`. The channel receives the SMTP commands of
/// each accepted mail.
fn start_mail_server() -> (SocketAddr, Receiver<Vec<String>>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let (mails, received) = channel();
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let mut lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let say = |text: &str| _ = (&stream).write_all(format!("{text}\r\n").as_bytes());
            let mut commands = Vec::new();
            say("220 test");
            while let Some(line) = lines.next() {
                commands.push(line.clone());
                match line.split(' ').next().unwrap() {
                    "RCPT" if line.contains("gone@") => say("550 no such user"),
                    "DATA" => {
                        say("354 go on");
                        lines.by_ref().take_while(|line| line != ".").for_each(drop);
                        say("250 taken");
                        if mails.send(commands.clone()).is_err() {
                            return;
                        }
                    }
                    "QUIT" => {
                        say("221 bye");
                        break;
                    }
                    _ => say("250 ok"),
                }
            }
        }
    });
    (address, received)
}

#[test]
fn rejected_recipient_does_not_block_mail_to_the_others() {
    let node = Node::start_with_secret();
    let (address, mails) = start_mail_server();
    let url = format!("smtp://{address}");
    let to = ["ann@example.com", "gone@example.com", "bob@example.com"];
    let add = [
        "alert",
        "add",
        "mail",
        &url,
        "--from",
        "lb@example.com",
        "--to",
        to[0],
        "--to",
        to[1],
        "--to",
        to[2],
    ];
    node.run_cli_ok(&add, "");
    let failed = node.run_cli(&["alert", "test"], "");
    let message = String::from_utf8_lossy(&failed.stderr).into_owned();
    assert!(
        message.contains("gone@example.com: ")
            && message.contains("550")
            && !message.contains("bob@example.com: "),
        "{message}"
    );
    let mut waiting = vec![to[0], to[2]];
    while !waiting.is_empty() {
        let commands =
            mails.recv_timeout(TEST_WAIT_TIMEOUT).unwrap_or_else(|_| panic!("{waiting:?} received no mail"));
        waiting.retain(|recipient| !commands.contains(&format!("RCPT TO:<{recipient}>")));
        // EHLO needs a fully qualified name or an address literal (RFC 5321 §4.1.1.1).
        let name = commands[0].strip_prefix("EHLO ").unwrap();
        assert!(name.starts_with('[') || name.contains('.'), "{name}");
    }
}
