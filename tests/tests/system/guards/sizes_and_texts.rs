//! `max_body_bytes`, the texts of `responses`, and `compression`.

use std::fs::File;
use std::io::Read;
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use komainu_tests::http_service::CA_FILE;
use komainu_tests::kit::{Behaviour, Message, Reply, tls};

use super::{Sites, VERSIONS};

#[test]
fn body_limit_holds_for_every_announced_length() {
    let arrived: Arc<Mutex<Vec<String>>> = Arc::default();
    let lengths = arrived.clone();
    // The backend responds to the head, so that no large body is ever sent.
    let backend = Behaviour::tcp(move |connection| {
        let head = Message::read_head(connection)?;
        lengths.lock().unwrap().extend(head.header("content-length").map(str::to_owned));
        Reply::status(200).send(connection).map(drop)
    });
    let limits = [("small", "max_body_bytes = '1M'"), ("large", "max_body_bytes = '5G'")];
    let sites = Sites::start(&limits, backend, |_| {});
    let sparse_file = sites.bed.cluster.lab.dir().join("upload");
    for version in VERSIONS {
        let upload = |site: &str, length: u64| {
            File::create(&sparse_file).unwrap().set_len(length).unwrap();
            sites.request(
                site,
                "/",
                &[version, "-HExpect: 100-continue", "-T", sparse_file.to_str().unwrap()],
            )
        };
        upload("small", 1 << 20);
        upload("large", 3 << 30);
        let too_large: [u64; 5] = [(1 << 20) + 1, 3 << 30, 1 << 32, (1 << 32) + 5, 1 << 40];
        let uploads = too_large.map(|length| ("small", length));
        for (site, length) in uploads.into_iter().chain([("large", 6 << 30), ("large", 1 << 33)]) {
            let response: String = upload(site, length);
            // curl may report the rejection as a reset stream.
            let is_reset: bool = version == "--http2" && response.starts_with("curl: (92)");
            assert!(response.ends_with("\n413 ") || is_reset, "{version} {site} {length}: {response}");
        }
        let mut accepted: Vec<String> = std::mem::take(&mut arrived.lock().unwrap());
        // If the backend closes before the body is sent, HAProxy 2.6 may refuse the stream, and curl repeats it.
        accepted.dedup();
        assert_eq!(accepted, ["1048576", "3221225472"], "{version}");
    }
    // If a small frame of data arrives with the head, `req.body_size` is only the size of that frame.
    assert_eq!(status_after_first_byte(&sites, "small", 1 << 20), "200");
    for (site, length) in [("small", 3 << 30), ("small", (1 << 32) + 5), ("large", 1 << 33)] {
        // The proxy waits a second for more data before it rejects the request, so the status is that of a timeout.
        assert_eq!(status_after_first_byte(&sites, site, length), "408", "{site} {length}");
    }
    assert_eq!(*arrived.lock().unwrap(), ["1048576"]);
}

/// Announces an upload in HTTP/2, sends one byte of its body, and returns the status of the response.
fn status_after_first_byte(sites: &Sites, site: &str, length: u64) -> String {
    const PREFACE_AND_SETTINGS: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    const DATA_FRAME: &[u8] = b"\0\0\x01\0\0\0\0\0\x01a";
    const HEADERS: u8 = 1;
    const END_HEADERS: u8 = 4;
    let host = format!("{site}.example");
    let length: String = length.to_string();
    let authority = std::fs::read_to_string(sites.bed.cluster.lab.dir().join(CA_FILE)).unwrap();
    let mut settings = Arc::unwrap_or_clone(tls::trusting(&authority));
    settings.alpn_protocols = vec![b"h2".to_vec()];
    // These are `POST`, `https`, `/`, the authority and `content-length`, from HPACK's static table (RFC 7541).
    let fields: Vec<u8> = [
        &[0x83, 0x87, 0x84, 1, host.len() as u8],
        host.as_bytes(),
        &[0x5c, length.len() as u8],
        length.as_bytes(),
    ]
    .concat();
    let frame_header = [0, 0, fields.len() as u8, HEADERS, END_HEADERS, 0, 0, 0, 1];
    let client = sites.bed.vip_client(443).tls(&Arc::new(settings), &host).timeout(Duration::from_secs(10));
    let mut connection =
        client.open_with(&[PREFACE_AND_SETTINGS, &frame_header, &fields, DATA_FRAME].concat()).unwrap();
    let read_frame = |_| {
        let mut header = [0; 9];
        connection.read_exact(&mut header).unwrap();
        let mut payload = vec![0; u32::from_be_bytes([0, header[0], header[1], header[2]]) as usize];
        connection.read_exact(&mut payload).unwrap();
        (header[3] == HEADERS).then_some(payload)
    };
    let response: Vec<u8> = (0..10).find_map(read_frame).unwrap();
    // The status is an entry of the static table, or a literal with three digits.
    match response.strip_prefix(&[0x20]).unwrap_or(&response) {
        [0x88, ..] => "200".to_owned(),
        literal => String::from_utf8_lossy(&literal[2..5]).into_owned(),
    }
}

#[test]
fn response_serves_any_text_unchanged() {
    let sites = Sites::start(&[("shop", "")], Behaviour::always(Reply::ok("backend")), |_| {});
    let json = r#"{"a":"b\nc\\n","d":"%[src] $HOME é"}"#;
    let keys = format!("responses = ['/a.json 200: {json}', '''/b 200:\n  b\n''', '''/c 200\nc\\nd''']");
    let file: String =
        super::config(&sites.bed.cluster.lab, &[("shop", &keys)]).to_toml().replace('\n', "\r\n");
    let applied = sites.bed.cluster.try_apply_config("lb1", &file).unwrap();
    assert!(applied.status.success(), "{applied:?}");
    sites.wait_for_response("shop", "/a.json", &format!("{json}\n200 "));
    assert_eq!(sites.request("shop", "/b", &[]), "  b\r\n\n200 ");
    assert_eq!(sites.request("shop", "/c", &[]), "c\nd\n200 ");

    let exported: String = sites.bed.cluster.cli_expect_success("lb1", &["export"]).unwrap().stdout;
    let revisions =
        || sites.bed.cluster.cli_expect_success("lb1", &["history"]).unwrap().stdout.lines().count();
    let before: usize = revisions();
    assert!(sites.bed.cluster.try_apply_config("lb1", &exported).unwrap().status.success());
    assert_eq!(revisions(), before, "the export changed a text: {exported}");
}

/// `/lines` sends one line and then pauses, `/half` dies in the middle of a file, and other paths are HTML.
fn stream_or_die(request: &Message) -> Reply {
    let head = "HTTP/1.1 200 OK\r\ncontent-type";
    match request.path() {
        "/lines" => Reply::raw(
            format!("{head}: text/plain\r\ntransfer-encoding: chunked\r\n\r\n7\r\nline 1\n\r\n").as_bytes(),
        )
        .then(|connection| connection.read_until_closed().map(drop)),
        "/half" => Reply::raw(
            format!("{head}: text/csv\r\ncontent-length: 9000\r\n\r\n{}", "a,b\n".repeat(1000)).as_bytes(),
        ),
        _ => Reply::ok(&"a".repeat(9000)).header("content-type: text/html"),
    }
}

#[test]
fn compression_neither_delays_lines_nor_hides_a_truncation_and_the_preview_warns_of_the_rest() {
    let sites =
        Sites::start(&[("shop", "compression = true"), ("wiki", "")], Behaviour::http(stream_or_die), |_| {});
    assert!(sites.request("shop", "/", &["--compressed", "-D-"]).contains("content-encoding: gzip"));
    let response: String = sites.request("shop", "/half", &["--compressed", "--http2"]);
    assert!(response.starts_with("curl: ("), "a truncated file looks whole");
    let file = sites.bed.cluster.lab.dir().join("lines");
    sites.request("shop", "/lines", &["--compressed", "-N", "--max-time", "3", "-o", file.to_str().unwrap()]);
    assert_eq!(std::fs::read_to_string(file).unwrap(), "line 1\n");

    let version = Command::new("haproxy").arg("-v").output().unwrap();
    let is_old: bool = String::from_utf8_lossy(&version.stdout).contains("version 2.");
    let preview =
        |site: &str| sites.preview(&["service", "set", site, "http.compression=true", "http.retries=1"]);
    assert_eq!(
        preview("wiki").contains("HAProxy on lb1, lb2 is older than 3.0"),
        is_old,
        "{}",
        preview("wiki")
    );
    assert!(!preview("shop").contains("older than 3.0"));
}
