//! Compression, fixed responses, networks that need no login, and the list of the latest requests.

use komainu_lab::cluster::document::Service;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, ClusterConfigBuilder, wait_for};
use komainu_lab::topology::SERVICE_SEGMENT;
use komainu_lab::{Lab, standard};
use komainu_tests::http_service::{self, assert_response_ends_with, curl};
use komainu_tests::kit::{Behaviour, Message, Reply};
use komainu_tests::{TestBed, vip};

const PORT: u16 = 9002;
const HOSTS: [&str; 4] = ["shop.example", "gone.example", "office.example", "staff.example"];

/// Responds to `/echo` with the request's head, and otherwise with 20 kB of the content type that the path names.
fn respond(request: &Message) -> Reply {
    if request.head.starts_with("GET /echo") {
        return Reply::ok(&request.head.to_lowercase());
    }
    let kind = if request.head.starts_with("GET /events") { "text/event-stream" } else { "text/html" };
    Reply::ok(&"a".repeat(20_000)).header(&format!("content-type: {kind}"))
}

fn config(lab: &Lab) -> ClusterConfigBuilder {
    let client = lab.host("client").ipv4_address(SERVICE_SEGMENT);
    let site = |name: &str, keys: &str| Service {
        backends: vec![("app".to_owned(), (lab.host("be1").ipv4_address(SERVICE_SEGMENT), PORT).into())],
        health_toml: "type = \"tcp\"".to_owned(),
        ..http_service::https_service(lab, name, 0, &format!("hosts = ['{name}.example']\n{keys}"))
    };
    let user = "users = ['anna:$1$salt$aaaaaaaaaaaaaaaaaaaaaa']";
    let shop = r#"compression = true
        max_body_bytes = "1M"
        responses = ['/robots.txt 200 User-agent: *\nDisallow: /%[src] $HOME "#;
    ClusterConfigBuilder::default()
        .with_group(standard::web_group(lab))
        .with_service(site("shop", &format!("{shop}#', '/old/* 410']")))
        .with_service(Service {
            backends: Vec::new(),
            ..site("gone", "responses = ['/* 404 <h1>Gone</h1>']")
        })
        .with_service(site("office", &format!("{user}\nno_login_from = ['{client}']")))
        .with_service(site(
            "staff",
            &format!("{user}\nno_login_from = ['198.51.100.0/24']\nresponses = ['/a 200 secret']"),
        ))
}

fn headers(bed: &TestBed, url: &str, more: &[&str]) -> String {
    curl(bed, vip(0), url, &[&["-D-", "-o/dev/null"], more].concat()).unwrap().to_lowercase()
}

#[test]
fn proxy_compresses_responds_by_itself_exempts_networks_and_lists_requests() {
    let prepare = |bed: &mut TestBed| _ = bed.serve("be1", PORT, Behaviour::http(respond));
    let (bed, _) = http_service::start_cluster(&HOSTS, prepare, config);

    assert!(headers(&bed, "https://shop.example/", &["--compressed"]).contains("content-encoding: gzip"));
    let page = curl(&bed, vip(0), "https://shop.example/", &["--compressed"]).unwrap();
    assert_eq!(page.lines().next().unwrap(), "a".repeat(20_000));
    for (url, more) in [
        ("https://shop.example/", &[][..]),
        ("https://shop.example/events", &["--compressed"]),
        ("https://office.example/", &["--compressed"]),
    ] {
        let found = headers(&bed, url, more);
        assert!(found.contains(" 200") && !found.contains("content-encoding"), "{url}: {found}");
    }

    let robots = "User-agent: *\nDisallow: /%[src] $HOME #\n200 2 ";
    assert_response_ends_with(&bed, vip(0), "https://shop.example/robots.txt?a=1", &[], robots);
    assert_response_ends_with(&bed, vip(0), "https://shop.example/old/page", &[], "\n410 2 ");
    assert_response_ends_with(&bed, vip(0), "https://gone.example/x", &[], "<h1>Gone</h1>\n404 2 ");
    assert!(headers(&bed, "https://gone.example/x", &[]).contains("content-type: text/html"));

    // A client cannot claim to come from an exempt network, and a fixed response needs the login too.
    for url in ["https://staff.example/", "https://staff.example/a"] {
        assert_response_ends_with(&bed, vip(0), url, &["-HX-Forwarded-For: 198.51.100.7"], "401 2 ");
    }

    // An exempt client may log in to the application, but it cannot pose as a user.
    let own = ["-HAuthorization: Bearer token", "-HX-Forwarded-User: anna"];
    let head = curl(&bed, vip(0), "https://office.example/echo", &own).unwrap();
    assert!(head.contains("bearer token") && !head.contains("anna"), "{head}");

    // curl may report the rejection as a reset stream.
    let upload = bed.cluster.lab.dir().join("upload");
    std::fs::write(&upload, vec![0; 3 << 20]).unwrap();
    for _ in 0..30 {
        let body = format!("@{}", upload.display());
        let response = curl(&bed, vip(0), "https://shop.example/", &["--data-binary", &body]);
        assert!(response.iter().all(|text| text.ends_with("413 2 ")), "an upload exceeded max_body_bytes");
    }

    curl(&bed, vip(0), "https://shop.example/cart?token=SECRET", &[]).unwrap();
    let client = bed.client().ipv4_address(SERVICE_SEGMENT).to_string();
    for node in ["lb1", "lb2"] {
        let listed = wait_for("the request to be listed", CLUSTER_STATE_WAIT_TIMEOUT, || {
            let listed =
                bed.cluster.cli_expect_success(node, &["requests", "--service", "shop"]).unwrap().stdout;
            if listed.contains("/cart") { Ok(listed) } else { Err(listed) }
        })
        .unwrap();
        let line = listed.lines().find(|line| line.contains("/cart")).unwrap();
        assert!(
            [client.as_str(), "200", "app", "shop.example/cart"].iter().all(|part| line.contains(part)),
            "{listed}"
        );
        assert!(listed.lines().any(|line| line.contains("/old/page") && line.contains("410")), "{listed}");
        assert!(!listed.contains("SECRET") && !listed.contains("office.example"), "{listed}");
    }
    let status = bed.cluster.cli_expect_success("lb1", &["status"]).unwrap().stdout;
    assert!(!status.contains("no available backend"), "{status}");
}
