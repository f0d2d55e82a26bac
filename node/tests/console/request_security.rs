//! Authentication, CSRF protection and the limits of forms.

use std::io::{Read, Write};
use std::net::TcpStream;

use crate::node::{Node, PASSWORD};

#[test]
fn unauthenticated_and_cross_site_requests_change_nothing() {
    let node = Node::start();
    node.add_user("alice", "admin");
    let alice = node.logged_in_browser("alice");
    let csrf = alice.get("/").input_value("csrf");
    let drain = |more: &str, csrf: &str| {
        let fields = [("csrf", csrf), ("do", "drain"), ("service", "web"), ("backend", "be1")];
        alice.post("/act", more, &fields).status
    };
    assert_eq!(drain("", ""), 403);
    assert_eq!(drain("", "0000"), 403);
    assert_eq!(drain("\r\nsec-fetch-site: cross-site", &csrf), 403);
    assert_eq!(drain("\r\norigin: https://example.com", &csrf), 403);
    assert_eq!(node.admin_state_of("be1"), "enabled");
    assert_eq!(drain("\r\nsec-fetch-site: same-origin", &csrf), 303);
    assert_eq!(node.admin_state_of("be1"), "draining");

    // A plain HTTP request is redirected to HTTPS.
    let mut plain = TcpStream::connect(node.address).unwrap();
    // Send the request in one write, because the server responds to the first segment and closes.
    plain.write_all(format!("GET / HTTP/1.1\r\nHost: {}\r\n\r\n", node.address).as_bytes()).unwrap();
    let mut response = String::new();
    plain.read_to_string(&mut response).unwrap();
    assert!(response.contains(&format!("location: https://{}/", node.address)), "{response}");
    // The request body is only slightly over the size limit, so that the server reads all of it
    // before it responds.
    let long = "x".repeat(5_600);
    assert_eq!(alice.post("/act", "", &[("csrf", &csrf), ("do", &long)]).status, 413);

    // After ten failed logins even the correct password is rejected. Existing sessions continue.
    let guess = node.new_browser();
    let statuses: Vec<u16> = (0..11).map(|i| guess.log_in("alice", &format!("wrong {i}")).status).collect();
    assert_eq!(statuses, [[403; 10].as_slice(), &[429]].concat());
    let locked = guess.log_in("alice", PASSWORD);
    assert_eq!(locked.status, 429);
    locked.assert_contains(&["Try again in 4 m"]);
    assert_eq!(alice.get("/").status, 200);
    // Changing a password ends the user's sessions.
    node.run_cli_ok(&["user", "password", "alice"], "another horse\n");
    assert_eq!(alice.get("/").status, 303);
    let short = node.run_cli(&["user", "password", "alice"], "short\n");
    assert!(
        !short.status.success() && String::from_utf8_lossy(&short.stderr).contains("8 to 1024"),
        "{short:?}"
    );
}

/// Each request announces a body but never sends it. The server would never respond if it read the
/// body before checking the login.
#[test]
fn login_and_role_are_checked_before_the_body_is_read() {
    let node = Node::start();
    node.add_user("alice", "operator");
    node.add_user("carol", "viewer");
    let (operator, viewer) = (node.logged_in_browser("alice"), node.logged_in_browser("carol"));
    let admin_paths = ["/users", "/receiver", "/backup"];
    let operator_paths = [
        "/document",
        "/document/apply",
        "/edit/service",
        "/certificates",
        "/certificates/account",
        "/address-list",
        "/act",
        "/test",
    ];
    for path in operator_paths.into_iter().chain(admin_paths) {
        let head = format!("POST {path} HTTP/1.1\r\ncontent-type: multipart/form-data; boundary=x");
        assert_eq!(node.new_browser().request_with_content_length(&head, 1000, "").status, 303, "{path}");
        assert_eq!(viewer.request_with_content_length(&head, 1000, "").status, 403, "{path}");
        if admin_paths.contains(&path) {
            assert_eq!(operator.request_with_content_length(&head, 1000, "").status, 403, "{path}");
        }
    }
}

#[test]
fn large_forms_use_a_bounded_amount_of_memory() {
    const EDITOR_BODY_LIMIT: usize = 6 << 20;
    let node = Node::start();
    node.add_user("alice", "operator");
    let alice = node.logged_in_browser("alice");
    let csrf = alice.get("/").input_value("csrf");
    let before = node.peak_memory();
    let many_fields: String = (0..EDITOR_BODY_LIMIT / 8).map(|i| format!("{i:x}=&")).collect();
    let many_parts =
        "--x\r\ncontent-disposition: form-data; name=\"a\"\r\n\r\n\r\n".repeat(9000) + "--x--\r\n";
    let long_text = |length: usize| format!("csrf={csrf}&text={}", "x".repeat(length));
    let (plain, multipart) = ("application/x-www-form-urlencoded", "multipart/form-data; boundary=x");
    for (path, content_type, body, expected) in [
        ("/document", plain, many_fields, 413),
        ("/document", plain, long_text(EDITOR_BODY_LIMIT - 100), 400),
        ("/document", plain, long_text(4 * EDITOR_BODY_LIMIT), 413),
        ("/edit/service", plain, long_text(2 << 20), 413),
        ("/certificates", multipart, many_parts, 413),
        ("/certificates", multipart, "--x\r\ntruncated".to_owned(), 400),
    ] {
        let head = format!("POST {path} HTTP/1.1\r\ncontent-type: {content_type}");
        assert_eq!(
            alice.request_with_content_length(&head, body.len(), &body).status,
            expected,
            "{path}, {} bytes",
            body.len()
        );
    }
    let growth = node.peak_memory() - before;
    println!("peak memory grew by {} KiB", growth >> 10);
    assert!(growth < 5 * EDITOR_BODY_LIMIT, "peak memory grew by {growth} bytes");
}
