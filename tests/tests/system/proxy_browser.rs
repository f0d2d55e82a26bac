//! Services in mode `http`, tested with Chromium and testssl.sh. Both are large and slow; run the
//! tests with `make suite NAME=http`.

use std::io::{BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use komainu_lab::cluster::document::Service;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, ClusterConfigBuilder, wait_for};
use komainu_lab::topology::SERVICE_SEGMENT;
use komainu_lab::{Lab, standard};
use komainu_tests::http_service::{self, CA_FILE, curl};
use komainu_tests::kit::{Behaviour, Reply};
use komainu_tests::websocket;
use komainu_tests::{GROUP_NAME, TestBed, vip};
use serde_json::Value;

const SITE_HOST_NAME: &str = "shop.example";
const WEB_PAGE_BACKEND_PORT: u16 = 9500;
const WEBSOCKET_PORT: u16 = 9200;
/// The TLS 1.2 ciphers of Mozilla's intermediate profile
/// (wiki.mozilla.org/Security/Server_Side_TLS, 5.7), and the TLS 1.3 ciphers.
const MOZILLA_INTERMEDIATE_CIPHERS: [&str; 12] = [
    "TLS_AES_128_GCM_SHA256",
    "TLS_AES_256_GCM_SHA384",
    "TLS_CHACHA20_POLY1305_SHA256",
    "ECDHE-ECDSA-AES128-GCM-SHA256",
    "ECDHE-RSA-AES128-GCM-SHA256",
    "ECDHE-ECDSA-AES256-GCM-SHA384",
    "ECDHE-RSA-AES256-GCM-SHA384",
    "ECDHE-ECDSA-CHACHA20-POLY1305",
    "ECDHE-RSA-CHACHA20-POLY1305",
    "DHE-RSA-AES128-GCM-SHA256",
    "DHE-RSA-AES256-GCM-SHA384",
    "DHE-RSA-CHACHA20-POLY1305",
];

fn build_cluster_config(lab: &Lab) -> ClusterConfigBuilder {
    let at = |host: &str, port| {
        (host.to_owned(), SocketAddr::new(lab.host(host).ipv4_address(SERVICE_SEGMENT), port))
    };
    let service = |name: &str, http: &str, backends| Service {
        health_toml: "type = \"none\"".to_owned(),
        backends,
        ..http_service::https_service(lab, name, 0, &format!("hosts = [\"{SITE_HOST_NAME}\"]\n{http}"))
    };
    let shop = "redirect_from = 80\ncookie = \"SRV\"\nresponse_headers = [\"Strict-Transport-Security: max-age=63072000\"]";
    ClusterConfigBuilder::default()
        .with_group(standard::web_group(lab))
        .with_service(service(
            "shop",
            shop,
            vec![at("be1", WEB_PAGE_BACKEND_PORT), at("be2", WEB_PAGE_BACKEND_PORT)],
        ))
        .with_service(service("sockets", "paths = [\"/socket\"]", vec![at("be1", WEBSOCKET_PORT)]))
}

/// Starts a site with two backends that report their names, and a WebSocket server.
fn start_cluster() -> (TestBed, komainu_lab::Process) {
    let mut sockets = None;
    let prepare = |bed: &mut TestBed| {
        for name in ["be1", "be2"] {
            let page = "<!doctype html><title>Shop</title><h1>The shop</h1>";
            let site = Behaviour::http(move |request| {
                Reply::ok(if request.path() == "/server" { name } else { page })
            });
            bed.serve(name, WEB_PAGE_BACKEND_PORT, site);
        }
        sockets = Some(websocket::start_echo_server(bed.host("be1"), WEBSOCKET_PORT, bed.cluster.lab.dir()));
    };
    let (bed, _) = http_service::start_cluster(&[SITE_HOST_NAME], prepare, build_cluster_config);
    wait_for("the site to respond", CLUSTER_STATE_WAIT_TIMEOUT, || {
        curl(&bed, vip(0), &format!("https://{SITE_HOST_NAME}/"), &[])
    })
    .unwrap();
    (bed, sockets.unwrap())
}

/// Adds the site's CA to the trust store of the browser profile in `home`, as a user would.
fn trust_ca(home: &Path, authority: &Path) {
    let store = home.join(".pki/nssdb");
    std::fs::create_dir_all(&store).unwrap();
    let store = format!("sql:{}", store.display());
    let authority = authority.display().to_string();
    let new = ["-N", "--empty-password"];
    let add = ["-A", "-n", "lab", "-t", "C,,", "-i", &authority];
    for args in [&new[..], &add] {
        let status = Command::new("certutil").args(["-d", &store]).args(args).status().unwrap();
        assert!(status.success(), "certutil {args:?}");
    }
}

#[test]
#[ignore = "needs a browser"]
fn browser_session_survives_a_switchover() {
    let (bed, _sockets) = start_cluster();
    let owner = bed.wait_for_owner();
    let home = bed.cluster.lab.dir().join("home");
    trust_ca(&home, &bed.cluster.lab.dir().join(CA_FILE));
    let mut command = Command::new("node");
    command.arg(PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("browser/site.cjs"));
    command.env("VIP", vip(0).to_string()).env("PROFILE", &home);
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut browser = bed.client().run_in_namespace(|| command.spawn()).unwrap();
    for line in BufReader::new(browser.stdout.take().unwrap()).lines() {
        let line = line.unwrap();
        println!("{line}");
        if line == "ready" {
            bed.cluster.cli_expect_success("wit", &["switchover", GROUP_NAME]).unwrap();
            bed.wait_for_owner_other_than(&owner);
            browser.stdin.as_mut().unwrap().write_all(b"\n").unwrap();
        }
    }
    assert!(browser.wait().unwrap().success(), "the browser script failed; see its output");
}

#[test]
#[ignore = "takes minutes"]
fn testssl_reports_no_weakness() {
    let (bed, _sockets) = start_cluster();
    let dir = bed.cluster.lab.dir();
    let findings = dir.join("testssl.json");
    let mut command = Command::new("testssl");
    command.args(["--quiet", "--warnings", "off", "--color", "0", "--nodns", "none"]);
    command
        .args(["--ip", &vip(0).to_string(), "--add-ca"])
        .arg(dir.join(CA_FILE))
        .arg("--jsonfile")
        .arg(&findings);
    // Test protocols, cipher categories, forward secrecy and all vulnerabilities. The cipher order
    // is not tested, because all ciphers are strong and the client chooses.
    command.args(["-p", "-s", "-f", "-U", &format!("https://{SITE_HOST_NAME}")]).stdin(Stdio::null());
    let output = bed.client().run_in_namespace(|| command.output()).unwrap();
    let output_text = String::from_utf8_lossy(&output.stdout);
    println!("{output_text}");
    let findings: Vec<Value> = serde_json::from_slice(&std::fs::read(&findings).unwrap()).unwrap();
    let text = |finding: &Value, key: &str| finding[key].as_str().unwrap_or_default().to_owned();
    let finding = |id: &str| {
        // Up to version 3.0, testssl.sh calls forward secrecy PFS.
        let found = findings.iter().find(|finding| text(finding, "id").trim_start_matches('P') == id);
        found.map_or_else(|| panic!("no {id}: {output_text}"), |finding| text(finding, "finding"))
    };
    // Ignore findings about testssl.sh's own OpenSSL.
    let is_bad = |finding: &&Value| {
        !["OK", "INFO"].contains(&&*text(finding, "severity")) && finding["id"] != "engine_problem"
    };
    let bad: Vec<&Value> = findings.iter().filter(is_bad).collect();
    assert!(bad.is_empty(), "{bad:#?}");
    for (id, offered) in [
        ("SSLv2", false),
        ("SSLv3", false),
        ("TLS1", false),
        ("TLS1_1", false),
        ("TLS1_2", true),
        ("TLS1_3", true),
    ] {
        assert_eq!(finding(id).starts_with("offered"), offered, "{id}: {}", finding(id));
    }
    let ciphers = finding("FS_ciphers");
    assert!(ciphers.split_whitespace().count() >= 6, "{ciphers}");
    for cipher in ciphers.split_whitespace() {
        assert!(
            MOZILLA_INTERMEDIATE_CIPHERS.contains(&cipher),
            "{cipher} is not in Mozilla's intermediate profile"
        );
    }
}
