//! Redirects that name the backend, optional client certificates, and `auth_url` on a balancer or a VIP.

use std::net::Ipv4Addr;

use komainu_lab::Lab;
use komainu_lab::cluster::document::Service;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, ClusterConfigBuilder, wait_for};
use komainu_lab::standard::{self, BACKEND_HTTP_PORT};
use komainu_lab::topology::SERVICE_SEGMENT;
use komainu_lab::traffic::server::{ListenSpec, Server};
use komainu_tests::http_service::{self, curl};
use komainu_tests::kit::{Behaviour, Message, Reply};
use komainu_tests::pki::CertificateAuthority;
use komainu_tests::{TestBed, vip, with_tolerant_health_checks};

use super::kill_owner;

const HOSTS: [&str; 6] = [
    "app.example.com",
    "cards.example.com",
    "staff.example.com",
    "near.example.com",
    "name.example.com",
    "far.example.com",
];
const APPLICATION_PORT: u16 = 9000;
const AUTH_PORT: u16 = 4180;

/// Redirects to the value of the header `X-To`, or else echoes the request's head.
fn respond(request: &Message) -> Reply {
    match request.header("x-to") {
        Some(to) => Reply::status(302).header(&format!("Location: {to}")),
        None => Reply::ok(&request.head),
    }
}

fn site_config(lab: &Lab, client_ca: &str) -> ClusterConfigBuilder {
    let ca = format!("client_ca = '''{client_ca}'''");
    let settings = [
        "rewrite_redirects = true".to_owned(),
        format!("{ca}\nclient_certificate_optional = true\nclient_certificate_header = 'X-Client-Cert'"),
        ca.clone(),
        format!("auth_url = 'http://127.0.0.1:{AUTH_PORT}/'"),
        format!("auth_url = 'http://localhost:{AUTH_PORT}/'"),
        format!("auth_url = 'http://{}:{AUTH_PORT}/'", vip(0)),
    ];
    let backends =
        vec![("be1".to_owned(), (lab.host("be1").ipv4_address(SERVICE_SEGMENT), APPLICATION_PORT).into())];
    let sites = HOSTS.iter().zip(settings).map(|(host, keys)| Service {
        backends: backends.clone(),
        ..http_service::https_service(
            lab,
            host.split('.').next().unwrap(),
            0,
            &format!("hosts = ['{host}']\n{keys}"),
        )
    });
    let moved = Service {
        backends: vec![("plain".to_owned(), (lab.host("client").ipv4_address(SERVICE_SEGMENT), 80).into())],
        extra_toml: "http = { rewrite_redirects = true }".to_owned(),
        ..standard::standard_service(lab, "moved", vip(0), 8080, "tcp", "http", 80)
    };
    let auth = standard::standard_service(lab, "auth", vip(0), AUTH_PORT, "tcp", "nat", BACKEND_HTTP_PORT);
    let config = ClusterConfigBuilder::default().with_group(standard::web_group(lab));
    sites
        .chain([moved, auth])
        .map(with_tolerant_health_checks)
        .fold(config, ClusterConfigBuilder::with_service)
}

fn assert_redirects(bed: &TestBed) {
    let (own, public) = (bed.host("be1").ipv4_address(SERVICE_SEGMENT), Some("https://app.example.com/a?b"));
    for (location, expected) in [
        (format!("http://{own}:9000/a?b"), public),
        (format!("http://{own}/a?b"), public),
        ("http://be1.internal:9000/a?b".to_owned(), public),
        ("http://app.example.com/a?b".to_owned(), public),
        (format!("http://{own}:9000//evil.example/"), None),
        (format!("http://{own}:9001/"), None),
        ("https://be1.example.org/".to_owned(), None),
        ("http://sso.example.com:9000/".to_owned(), None),
    ] {
        let response =
            curl(bed, vip(0), "https://app.example.com/", &["-H", &format!("X-To: {location}")]).unwrap();
        assert_eq!(response.rsplit(' ').next(), expected.or(Some(&location)), "{location}");
    }
    let other_port = format!("::{}:8080", vip(0));
    for (location, expected) in [("http://a.example/b", "/b"), ("https://a.example/b", "https://a.example/b")]
    {
        let options = [
            "-i",
            "--connect-to",
            &other_port,
            "-H",
            "Host: a.example:8080",
            "-H",
            &format!("X-To: {location}"),
        ];
        let response = curl(bed, vip(0), "http://a.example/", &options).unwrap();
        assert!(response.to_lowercase().contains(&format!("location: {expected}\r\n")), "{response}");
    }
}

fn assert_certificates(bed: &TestBed, authority: &CertificateAuthority) {
    let forged =
        ["-H", "X-Client-Cert: forged", "-H", "X_Client_Cert: forged", "-H", "X-SSL-Client-CN: forged"];
    let request = |host: &str, issuer: Option<&CertificateAuthority>| {
        let files = issuer.map(|issuer| issuer.issue("anna", "anna").write(bed.cluster.lab.dir(), "anna"));
        let own = files
            .iter()
            .flat_map(|(cert, key)| ["--cert", cert.to_str().unwrap(), "--key", key.to_str().unwrap()]);
        let response = curl(
            bed,
            vip(0),
            &format!("https://{host}.example.com/"),
            &own.chain(forged).collect::<Vec<_>>(),
        );
        let pem = files.map(|(cert, _)| std::fs::read_to_string(cert).unwrap()).unwrap_or_default();
        response.map(|text| (text, pem.lines().filter(|line| !line.starts_with('-')).collect::<String>()))
    };
    for host in ["cards", "app"] {
        let (head, _) = request(host, None).unwrap();
        assert!(head.ends_with("200 2 ") && !head.contains("forged") && !head.contains("-cert"), "{head}");
    }
    let (head, der) = request("cards", Some(authority)).unwrap();
    assert!(head.contains(&format!("x-client-cert: {der}\r\n")) && !head.contains("forged"), "{head}");
    assert!(request("cards", Some(&CertificateAuthority::new("stranger"))).is_err());
    assert!(request("staff", None).is_err());
    let crossed =
        curl(bed, vip(0), "https://cards.example.com/", &["-H", "Host: staff.example.com"]).unwrap();
    assert!(crossed.ends_with("421 2 "), "{crossed}");
}

fn request_protected_sites(bed: &TestBed) -> Result<(), String> {
    HOSTS[3..].iter().try_for_each(|host| match curl(bed, vip(0), &format!("https://{host}/"), &[])? {
        response if response.ends_with("200 2 ") => Ok(()),
        response => Err(format!("{host}: {response}")),
    })
}

#[test]
fn redirects_certificates_and_authentication_work_on_both_balancers() {
    let authority = CertificateAuthority::new("card authority");
    let start_application = |bed: &mut TestBed| {
        bed.serve("be1", APPLICATION_PORT, Behaviour::http(respond));
        bed.serve("client", 80, Behaviour::http(respond));
        bed.serve("client", BACKEND_HTTP_PORT, Behaviour::always(Reply::ok("")));
    };
    let (mut bed, _) = http_service::start_cluster(&HOSTS, start_application, |lab| {
        site_config(lab, &authority.certificate_pem())
    });
    let listener = [ListenSpec::Http((Ipv4Addr::LOCALHOST, AUTH_PORT).into())];
    let _programs = ["lb1", "lb2"].map(|node| Server::start(bed.host(node), node, &listener).unwrap());
    wait_for("the protected sites", CLUSTER_STATE_WAIT_TIMEOUT, || request_protected_sites(&bed)).unwrap();
    assert_redirects(&bed);
    assert_certificates(&bed, &authority);
    kill_owner(&mut bed, request_protected_sites);
}
