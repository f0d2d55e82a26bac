//! Certificates of services in mode `http`.

use rcgen::{CertificateParams, KeyPair};

use crate::node::Node;

const SHOP_SERVICE_TOML: &str = r#"
[[service]]
name = "shop"
group = "web"
vip = "192.0.2.100"
port = 443
mode = "http"
http = { tls = true, hosts = ["shop.example", "blog.example"] }
health = { type = "none" }
backend = [{ name = "app1", address = "192.0.2.11", port = 8080 }]
"#;

/// Returns a self-signed certificate and its key as PEM.
pub fn self_signed_pem(host: &str) -> [String; 2] {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    [CertificateParams::new([host.to_owned()]).unwrap().self_signed(&key).unwrap().pem(), key.serialize_pem()]
}

#[test]
fn certificates_are_added_replaced_and_removed_and_no_page_has_a_key() {
    let node = Node::start_with_secret();
    node.add_user("alice", "operator");
    node.add_user("bob", "viewer");
    let (alice, bob) = (node.logged_in_browser("alice"), node.logged_in_browser("bob"));
    let (of_shop, of_blog) = (self_signed_pem("shop.example"), self_signed_pem("blog.example"));
    let [chain, key] = of_shop.each_ref().map(String::as_str);
    let [other, other_key] = of_blog.each_ref().map(String::as_str);
    let page = alice.get("/certificates");
    page.assert_contains(&["There are no certificates yet", "Create an ACME account"]);
    let csrf = page.input_value("csrf");
    let send = |more: &[(&str, &str)]| {
        let fields = [("csrf", &*csrf), ("name", "shop")];
        alice.post_multipart("/certificates", &[&fields[..], more].concat())
    };
    for (sent, message) in [
        (&[("chain", "text")][..], "certificate: the file contains no PEM CERTIFICATE"),
        (&[("chain_file", chain)], "no PRIVATE KEY"),
        (&[("chain_file", chain), ("chain", chain)], "either a file or text"),
        (&[("chain_file", chain), ("key", other_key)], "the key belongs to another certificate"),
    ] {
        let refused = send(sent);
        assert_eq!(refused.status, 422, "{refused:?}");
        refused.assert_contains(&[message, "value=\"shop\""]);
    }
    assert_eq!(send(&[("chain_file", &"x".repeat(600 << 10))]).status, 413);
    assert_eq!(alice.post_multipart("/certificates", &[("csrf", "0000"), ("chain", chain)]).status, 403);

    // An uploaded certificate is previewed first, and only the login session that uploaded it can
    // see the preview.
    let sent = send(&[("chain_file", chain), ("key", key)]);
    assert_eq!(sent.status, 303, "{sent:?}");
    let place = sent.header("location").to_owned();
    let effect = alice.get(&place);
    effect.assert_contains(&["Add the certificate shop?", "shop.example", "ECDSA P-256"]);
    assert!(!node.run_cli_ok(&["certificate", "list"], "").contains("shop"));
    assert_eq!(bob.get(&place).status, 404, "another user made the upload");
    let query = place.strip_prefix("/act?").unwrap();
    assert_eq!(alice.preview_and_submit_action(query).status, 303);
    node.run_cli_ok(&["apply", "-f", "-"], &(node.run_cli_ok(&["export"], "") + SHOP_SERVICE_TOML));
    let listed = alice.get("/certificates");
    listed.assert_contains(&[
        "is installed.",
        "<td data-name=\"Used by\">shop</td>",
        "no certificate for blog.example",
    ]);
    let one = alice.get("/certificate?name=shop");
    one.assert_contains(&["ECDSA P-256", "Replace the certificate"]);

    // A concurrent change of the certificate is detected.
    let place = send(&[("chain", &(chain.to_owned() + key))]).header("location").to_owned();
    let replaced = alice.get(&place);
    replaced.assert_contains(&["Replace the certificate shop?"]);
    let file = node.path_in_temp_dir("other.pem");
    std::fs::write(&file, other.to_owned() + other_key).unwrap();
    node.run_cli_ok(&["certificate", "add", "shop", &file.display().to_string()], "");
    let revision = replaced.input_value("revision");
    let mut fields = vec![("csrf", &*csrf), ("revision", &*revision)];
    fields.extend(place.strip_prefix("/act?").unwrap().split('&').filter_map(|pair| pair.split_once('=')));
    let stale = alice.post("/act", "", &fields);
    assert_eq!(stale.status, 409);
    stale.assert_contains(&["Another user changed", "No other certificate is valid for blog.example"]);
    // The last certificate cannot be removed while a service needs one.
    let last = alice.preview_and_submit_action("do=remove-certificate&certificate=shop");
    assert_eq!(last.status, 409);
    last.assert_contains(&["it is the last one"]);
    assert_eq!(alice.get("/act?do=order&certificate=new&hosts=new.example").status, 409, "no account");

    // A viewer has read-only access.
    let page = bob.get("/certificates");
    assert!(page.body.contains("shop") && !page.body.contains("Upload a certificate"), "{page:?}");
    let bob_csrf = page.input_value("csrf");
    let fields = [("csrf", &*bob_csrf), ("name", "x"), ("chain", chain), ("key", key)];
    bob.post_multipart("/certificates", &fields).assert_contains(&["Ask an operator"]);
    let secret = key.lines().nth(1).unwrap();
    for page in [effect, listed, one, replaced, stale, page] {
        assert!(!page.body.contains(secret), "{page:?}");
    }
    assert!(!node.read_daemon_log().contains(secret));
}

#[test]
fn only_an_admin_sets_the_dns_provider_and_no_page_has_its_token() {
    let node = Node::start_with_secret();
    node.add_user("alice", "admin");
    node.add_user("otto", "operator");
    let (alice, otto) = (node.logged_in_browser("alice"), node.logged_in_browser("otto"));
    let form = alice.get("/certificates/dns?provider=powerdns&url=http://planted.example");
    form.assert_contains(&["API URL", "API key"]);
    assert!(!form.body.contains("planted"), "a link must not name the server that gets the token");
    let csrf = form.input_value("csrf");
    let other_csrf = otto.get("/certificates").input_value("csrf");
    let settings = [("provider", "powerdns"), ("url", "http://127.0.0.1:1/own"), ("token", "t0ken-s3cret")];
    let send = |more: &[(&str, &str)]| alice.post("/certificates/dns", "", &[&settings[..], more].concat());

    // The test fails, whether or not the program is installed, because nothing listens at that URL.
    let rejected = send(&[("csrf", &csrf), ("zones", "shop.example"), ("resolvers", "127.0.0.1:1")]);
    assert_eq!(rejected.status, 422, "{rejected:?}");
    rejected.assert_contains(&["was not stored", "value=\"shop.example\""]);
    alice.get("/certificates").assert_contains(&["internal sites need a"]);

    let untested = [("zones", "shop.example"), ("skip_test", "yes")];
    let forbidden = [&settings[..], &untested, &[("csrf", &other_csrf)]].concat();
    assert_eq!(otto.post("/certificates/dns", "", &forbidden).status, 403);
    assert_eq!(send(&[&untested[..], &[("csrf", &csrf)]].concat()).status, 303);
    let pages =
        [rejected, alice.get("/certificates/dns"), otto.get("/certificates/dns"), alice.get("/history")];
    pages[1].assert_contains(&["127.0.0.1:1/own"]);
    pages[2].assert_contains(&["PowerDNS", "shop.example", "Only an admin"]);
    assert!(!pages[2].body.contains("/own"));
    assert!(pages.iter().all(|page| !page.body.contains("s3cret")));

    assert_eq!(alice.post("/certificates/dns", "", &[("csrf", &csrf), ("remove", "yes")]).status, 303);
    assert!(node.run_cli_ok(&["certificate", "dns", "show"], "").contains("no DNS provider"));
}
