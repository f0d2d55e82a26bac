//! Commands take backends as addresses and URLs, and let the user decide about their certificates.

use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use rustls::pki_types::PrivatePkcs8KeyDer;
use serde_json::{Value, json};

use crate::site::{Site, assert_contains};

const ADD_SHOP: &str = "service add shop --host shop.example --vip 192.0.2.110";

fn exported(site: &Site, name: &str) -> Value {
    let all = site.json("lb1", "export")["document"]["services"].take();
    all.as_array().unwrap().iter().find(|service| service["name"] == name).cloned().unwrap_or_default()
}

fn params_for(name: &str) -> CertificateParams {
    let mut params = CertificateParams::new([name.to_owned()]).unwrap();
    params.distinguished_name.push(DnType::CommonName, name);
    params
}

/// Starts a server that only completes TLS handshakes, and returns its URL.
fn start_tls_server(chain: &[&rcgen::Certificate], key: &KeyPair) -> String {
    let config =
        rustls::ServerConfig::builder_with_provider(Arc::new(komainu_system::tls::crypto_provider()))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth();
    let chain = chain.iter().map(|certificate| certificate.der().clone()).collect();
    let config = Arc::new(
        config.with_single_cert(chain, PrivatePkcs8KeyDer::from(key.serialize_der()).into()).unwrap(),
    );
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address: SocketAddr = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let _ = rustls::ServerConnection::new(config.clone()).unwrap().complete_io(&mut stream);
        }
    });
    format!("https://{address}")
}

/// Returns the server's URL, and its certificate as PEM.
fn start_self_signed(params: &CertificateParams) -> (String, String) {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let certificate = params.self_signed(&key).unwrap();
    (start_tls_server(&[&certificate], &key), certificate.pem())
}

#[test]
fn new_forms_of_a_backend_get_the_site_check_and_the_old_form_keeps_its_check() {
    let site = Site::start();
    let add = |name: &str, backends: &str| {
        format!(
            "service add {name} --group web --vip 192.0.2.100 --port 8000 --mode http --host {name}.example {backends}"
        )
    };
    for (name, backends, check, port) in [
        ("old", "--backend 192.0.2.11:8080", "tcp", 8080),
        ("url", "--backend http://192.0.2.11/", "site", 80),
        ("bare", "--backend 2001:db8::11 --backend 192.0.2.12:81", "site", 81),
    ] {
        site.run("lb1", 0, &add(name, backends));
        let service = exported(&site, name);
        assert_eq!(
            (&service["health"]["kind"], &service["backends"][0]["port"]),
            (&json!(check), &json!(port))
        );
    }
    site.run("lb1", 0, "backend add old/two 192.0.2.12");
    site.run("lb1", 0, "service set url backend.be1.address=http://192.0.2.13:82");
    assert_contains(&site.run("lb1", 0, "backend list"), &["192.0.2.12:8080", "192.0.2.13:82"]);

    let mixed = add("mixed", "--backend http://192.0.2.11 --backend https://192.0.2.12");
    for (line, code, expected) in [
        (mixed.as_str(), 1, "different schemes"),
        ("backend add old/tls https://192.0.2.13", 1, "the other backends do not"),
        ("backend add old/tls 192.0.2.13:443 --backend-tls unverified", 1, "the other backends do not"),
        ("service set old backend.two.address=https://192.0.2.13", 1, "the other backends do not"),
        ("backend add old/path http://192.0.2.13/login", 2, "write \"http://192.0.2.13\""),
        ("backend add talk/bare 192.0.2.13", 1, "the port is missing"),
        ("service set talk health.type=site", 1, "needs mode \"http\""),
    ] {
        assert_contains(&site.run("lb1", code, line), &[expected]);
    }
    assert!(!site.run("lb1", 2, "backend add old/login http://anna:sesame@192.0.2.13").contains("sesame"));
}

#[test]
fn self_signed_backend_is_added_only_after_a_choice() {
    let site = Site::start();
    let (url, pem) = start_self_signed(&params_for("appliance.lan"));
    let add = format!("{ADD_SHOP} --check none --backend {url}");
    // The witness passes the request to a balancer.
    let shown = site.run("lb3", 1, &add);
    assert_contains(
        &shown,
        &["CN=appliance.lan", "self-signed", "expires", "SHA-256", "--backend-tls pinned"],
    );
    assert_eq!(exported(&site, "shop"), Value::Null);
    site.run("lb1", 0, &format!("{add} --backend-tls pinned"));
    let expected = json!({ "hosts": ["shop.example"], "backend_tls": "pinned", "backend_tls_ca": pem });
    assert_eq!(exported(&site, "shop")["http"], expected);

    let (second_url, second_pem) = start_self_signed(&params_for("other.lan"));
    let shown = site.run("lb1", 1, &format!("backend add shop/two {second_url}"));
    assert!(shown.contains("CN=other.lan") && !shown.contains("CN=appliance.lan"), "{shown}");
    site.run("lb1", 0, &format!("backend add shop/two {second_url} --backend-tls pinned"));
    assert_eq!(exported(&site, "shop")["http"]["backend_tls_ca"], pem + &second_pem);

    site.run("lb1", 0, "service set shop http.backend_tls=unverified health.type=http");
    assert_eq!(exported(&site, "shop")["http"]["backend_tls_ca"], Value::Null);
    site.run("lb1", 0, "backend remove shop/be1");
    site.run("lb1", 0, "service set shop http.backend_tls=pinned http.hosts=other.lan");
    let shop = exported(&site, "shop");
    assert_eq!(shop["http"]["backend_tls_ca"], second_pem);
    assert_eq!(
        (&shop["http"]["backend_tls_name"], &shop["health"]["kind"]),
        (&json!("other.lan"), &json!("https"))
    );
}

#[test]
fn certificate_that_the_proxy_would_reject_is_not_pinned() {
    let site = Site::start();
    let pin = |code, urls: &[&str]| {
        site.run(
            "lb1",
            code,
            &format!("{ADD_SHOP} --check none --backend-tls pinned --backend {}", urls.join(" --backend ")),
        )
    };
    let mut expired = params_for("old.lan");
    expired.not_after = rcgen::date_time_ymd(2020, 1, 1);
    assert_contains(&pin(1, &[&start_self_signed(&expired).0]), &["has expired"]);
    let clones = [(); 2].map(|()| start_self_signed(&params_for("localhost")).0);
    assert_contains(&pin(1, &[&clones[0], &clones[1]]), &["cannot tell apart"]);
    let closed = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    assert_contains(&pin(1, &[&closed.to_string()]), &["connection refused"]);

    let mut ca = params_for("ca.lan");
    ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let (ca_key, key) = (
        KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
        KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
    );
    let root = ca.self_signed(&ca_key).unwrap();
    let issued = params_for("app.lan").signed_by(&key, &Issuer::new(ca, ca_key)).unwrap();
    assert_contains(
        &pin(1, &[&start_tls_server(&[&issued], &key)]),
        &["a CA that the backend does not send"],
    );
    pin(0, &[&start_tls_server(&[&issued, &root], &key)]);
    assert_eq!(exported(&site, "shop")["http"]["backend_tls_ca"], root.pem());
}
