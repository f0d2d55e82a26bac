//! Admin certificates and roles: revocation, lifetime, CA reload, and what each role may see and
//! do.

use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::process::Command;

use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, CliOutput, wait_for};
use komainu_lab::topology::{SERVICE_SEGMENT, StandardTopology};
use komainu_tests::kit::{Client, Connection, Request, tls};
use komainu_tests::pki::{CertificateAuthority, IssuedCertificate};
use komainu_tests::{TestBed, TestCpuDemand, vip};
use serde_json::Value;

/// The exit status of curl when `--max-time` expires.
const CURL_TIMEOUT_EXIT_CODE: i32 = 28;

/// A cluster whose balancers serve the remote admin API, with certificates from
/// `komainu certificate`.
struct AdminApiFixture {
    test_bed: TestBed,
    /// The directory with the CA and all certificates.
    tls_dir: PathBuf,
}

impl AdminApiFixture {
    fn start() -> AdminApiFixture {
        let bed = TestBed::new_stopped(TestCpuDemand::Shared, StandardTopology::default());
        let tls = bed.cluster.lab.dir().join("admin-tls");
        let mut site = AdminApiFixture { test_bed: bed, tls_dir: tls };
        for node in ["lb1", "lb2"] {
            let address = site.test_bed.host(node).ipv4_address(SERVICE_SEGMENT).to_string();
            site.generate_certificate(&["node", node, &address]);
            let [certificate, key, ca] = [format!("{node}.crt"), format!("{node}.key"), "ca.crt".to_owned()]
                .map(|name| site.tls_file_path(&name));
            let section = format!(
                "[admin]\nlisten = \"{address}:7801\"\ncert_file = {certificate:?}\nkey_file = {key:?}\nclient_ca_file = {ca:?}\n"
            );
            site.test_bed.cluster.append_node_config(node, &section).unwrap();
        }
        // Clients use their own copy of the CA certificate, because one test replaces the nodes'
        // copy.
        fs::copy(site.tls_file_path("ca.crt"), site.tls_file_path("server-ca.pem")).unwrap();
        for role in ["viewer", "operator", "admin"] {
            site.generate_certificate(&["client", role, "--role", role]);
        }
        site.test_bed.start_nodes();
        site
    }

    fn tls_file_path(&self, name: &str) -> String {
        self.tls_dir.join(name).display().to_string()
    }

    fn generate_certificate(&self, args: &[&str]) {
        let mut command = Command::new(self.test_bed.cluster.binary());
        let output = command.arg("certificate").args(args).arg("--dir").arg(&self.tls_dir).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }

    fn url(&self, node: &str) -> String {
        format!("https://{}:7801", self.test_bed.host(node).ipv4_address(SERVICE_SEGMENT))
    }

    /// Runs the CLI against `node` with the certificate of `user`.
    fn run_cli(&self, user: &str, node: &str, args: &[&str]) -> CliOutput {
        let (url, ca) = (self.url(node), self.tls_file_path("server-ca.pem"));
        let (certificate, key) =
            (self.tls_file_path(&format!("{user}.crt")), self.tls_file_path(&format!("{user}.key")));
        let connection = ["--node", &url, "--ca", &ca, "--cert", &certificate, "--key", &key];
        self.test_bed.cluster.run_cli_on_lab_host("client", &[args, &connection[..]].concat()).unwrap()
    }

    /// Runs the CLI against lb1, checks the outcome, and returns everything that it printed.
    fn run_cli_expecting(&self, succeeds: bool, user: &str, args: &[&str]) -> String {
        let output = self.run_cli(user, "lb1", args);
        assert_eq!(output.status.success(), succeeds, "{user} {args:?}: {output:?}");
        output.stdout + &output.stderr
    }

    fn apply(&self, succeeds: bool, user: &str, configuration: &str, options: &[&str]) -> String {
        let file = self.tls_file_path("services.toml");
        fs::write(&file, configuration).unwrap();
        self.run_cli_expecting(succeeds, user, &[&["apply", "-f", &file][..], options].concat())
    }

    fn wait_for_user_access(&self, expected: bool, user: &str, node: &str) {
        wait_for(&format!("access of {user} to {node} to be {expected}"), CLUSTER_STATE_WAIT_TIMEOUT, || {
            let output = self.run_cli(user, node, &["history"]);
            if output.status.success() == expected { Ok(()) } else { Err(format!("{output:?}")) }
        })
        .unwrap();
    }

    /// Opens a connection to lb1 with the certificate of `user`, and sends one request over it.
    fn open_connection(&self, user: &str) -> Connection {
        let read = |name: &str| fs::read_to_string(self.tls_file_path(name)).unwrap();
        let own = IssuedCertificate { cert: read(&format!("{user}.crt")), key: read(&format!("{user}.key")) };
        let config = tls::trusting_and_presenting(&read("server-ca.pem"), &own);
        let address = self.test_bed.host("lb1").ipv4_address(SERVICE_SEGMENT);
        let client = Client::new((address, 7801).into())
            .on(self.test_bed.client())
            .timeout(CLUSTER_STATE_WAIT_TIMEOUT);
        let mut connection = client.tls(&config, &address.to_string()).connect().unwrap();
        assert!(admin_api_responds_on_connection(&mut connection), "{user} failed to connect");
        connection
    }

    /// Opens streaming `/v1/Events` requests to `lb2` as `user`, and then calls `action`. Asserts
    /// that the node closes the streams.
    fn assert_action_closes_event_streams(&self, user: &str, action: impl FnOnce()) {
        let (client, tls) = (self.test_bed.client(), &self.tls_dir);
        let url = format!("{}/v1/Events?follow=true", self.url("lb2"));
        std::thread::scope(|scope| {
            let streams = ["--http1.1", "--http2"].map(|version| {
                let events = tls.join(format!("{user}{version}"));
                let mut curl = Command::new("curl");
                curl.current_dir(tls).args([
                    version,
                    "-sSN",
                    "--max-time",
                    "40",
                    "--cacert",
                    "server-ca.pem",
                ]);
                curl.args(["--cert", &format!("{user}.crt"), "--key", &format!("{user}.key"), &url]);
                curl.arg("-o").arg(&events);
                let stream = scope.spawn(move || client.run_in_namespace(|| curl.output().unwrap()));
                wait_for("the first event", CLUSTER_STATE_WAIT_TIMEOUT, || {
                    match fs::read_to_string(&events) {
                        Ok(text) if text.contains("\"index\"") => Ok(()),
                        other => Err(format!("{other:?}")),
                    }
                })
                .unwrap();
                stream
            });
            assert!(streams.iter().all(|stream| !stream.is_finished()), "a stream ended too early");
            action();
            for stream in streams {
                let output = stream.join().unwrap();
                assert_ne!(
                    output.status.code(),
                    Some(CURL_TIMEOUT_EXIT_CODE),
                    "the stream stayed open: {output:?}"
                );
            }
        });
    }
}

/// Returns whether the node responds to a request on an open connection.
fn admin_api_responds_on_connection(connection: &mut Connection) -> bool {
    Request::get("/v1/Version")
        .host("lb1")
        .send_on(connection)
        .is_ok_and(|response| response.body.starts_with(b"{"))
}

type NamedTestCase = (&'static str, fn(&mut AdminApiFixture));

/// Runs several test cases on one cluster and reports all that fail.
fn run_test_cases(checks: &[NamedTestCase]) {
    let mut site = AdminApiFixture::start();
    let failed =
        checks.iter().filter(|(_, check)| catch_unwind(AssertUnwindSafe(|| check(&mut site))).is_err());
    let failed: Vec<&str> = failed.map(|(name, _)| *name).collect();
    assert!(failed.is_empty(), "failed checks: {failed:?}");
}

#[test]
fn admin_certificates_expire_and_can_be_withdrawn() {
    run_test_cases(&[
        ("lifetime", check_certificate_lifetime),
        ("revocation", check_revocation),
        ("CA reload", check_ca_reload),
    ]);
}

#[test]
fn roles_limit_what_callers_see_and_change() {
    run_test_cases(&[
        ("role spelling", check_role_name_parsing),
        ("removed protection", check_removing_access_control),
        ("hidden tokens", check_secrets_are_redacted),
        ("pending custom rules", check_pending_rule_change_permissions),
        ("connection limit", check_connection_limit),
    ]);
}

fn check_connection_limit(site: &mut AdminApiFixture) {
    let mut admin = site.open_connection("admin");
    let mut viewers: Vec<Connection> = (0..=128).map(|_| site.open_connection("viewer")).collect();
    assert!(
        !admin_api_responds_on_connection(&mut viewers[0]),
        "the oldest of 129 connections is still open"
    );
    assert!(admin_api_responds_on_connection(&mut viewers[1]), "a connection within the limit was closed");
    assert!(admin_api_responds_on_connection(&mut admin), "a viewer displaced an admin");
}

fn check_certificate_lifetime(site: &mut AdminApiFixture) {
    let is_valid_in = |name: &str, days: u32| {
        let mut openssl = Command::new("openssl");
        openssl.args([
            "x509",
            "-noout",
            "-checkend",
            &(days * 86_400).to_string(),
            "-in",
            &site.tls_file_path(name),
        ]);
        openssl.output().unwrap().status.success()
    };
    assert!(is_valid_in("admin.crt", 729) && !is_valid_in("admin.crt", 731));
    site.generate_certificate(&["client", "guest", "--days", "7"]);
    assert!(is_valid_in("guest.crt", 6) && !is_valid_in("guest.crt", 8));
}

fn check_revocation(site: &mut AdminApiFixture) {
    site.generate_certificate(&["client", "alice"]);
    site.generate_certificate(&["client", "bob"]);
    let alice = site.tls_file_path("alice.crt");
    let revoke = ["certificate", "revoke", &alice];
    assert!(site.run_cli_expecting(false, "operator", &revoke).contains("needs admin"));
    assert!(site.run_cli_expecting(false, "alice", &revoke).contains("cannot revoke itself"));
    assert!(
        site.run_cli_expecting(false, "admin", &["certificate", "revoke", &site.tls_file_path("ca.crt")])
            .contains("client_ca_file")
    );
    let error =
        site.run_cli_expecting(false, "admin", &["certificate", "revoke", &site.tls_file_path("lb1.crt")]);
    assert!(error.contains("found a server certificate"), "{error}");
    assert!(
        site.run_cli_expecting(false, "admin", &["certificate", "revoke", "--serial", "alice"])
            .contains("hexadecimal")
    );

    site.assert_action_closes_event_streams("alice", || drop(site.run_cli_expecting(true, "admin", &revoke)));
    for node in ["lb1", "lb2"] {
        assert!(
            !site.run_cli("alice", node, &["history"]).status.success(),
            "{node} accepts a revoked certificate"
        );
        site.test_bed
            .cluster
            .wait_for_log_line(node, &["rejected a client", "is revoked"], CLUSTER_STATE_WAIT_TIMEOUT)
            .unwrap();
        site.wait_for_user_access(true, "bob", node);
    }
    assert!(site.run_cli_expecting(true, "admin", &revoke).contains("already revoked"));

    let serial = Command::new("openssl")
        .args(["x509", "-noout", "-serial", "-in", &site.tls_file_path("bob.crt")])
        .output();
    let serial = String::from_utf8(serial.unwrap().stdout).unwrap();
    site.run_cli_expecting(true, "admin", &["certificate", "revoke", "--serial", serial.trim()]);
    site.run_cli_expecting(false, "bob", &["history"]);
    let listed: Vec<Value> =
        serde_json::from_str(&site.run_cli_expecting(true, "viewer", &["certificate", "revoked", "--json"]))
            .unwrap();
    assert_eq!(listed.len(), 2, "{listed:?}");
    assert!(listed.iter().any(|c| c["name"] == "alice" && c["revoked_by"] == "cn admin"), "{listed:?}");

    // The revocations are restored after every node has lost its disk.
    let (backup, passphrase) = (site.tls_file_path("backup"), site.tls_file_path("passphrase"));
    fs::write(&passphrase, "correct horse battery\n").unwrap();
    let cluster = &mut site.test_bed.cluster;
    let node_file = cluster.node_file_path("lb1").display().to_string();
    cluster
        .cli_expect_success(
            "lb1",
            &["backup", "create", &backup, "-c", &node_file, "--passphrase-file", &passphrase],
        )
        .unwrap();
    for node in cluster.node_names() {
        cluster.sigkill(&node);
        cluster.wipe_data_dir(&node).unwrap();
    }
    cluster.start_all().unwrap();
    cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    site.wait_for_user_access(true, "alice", "lb1");
    let restore = ["backup", "restore", &backup, "--cluster-only", "--passphrase-file", &passphrase];
    site.test_bed.cluster.cli_expect_success("lb1", &restore).unwrap();
    site.run_cli_expecting(false, "alice", &["history"]);
    site.wait_for_user_access(false, "bob", "lb2");
}

fn check_ca_reload(site: &mut AdminApiFixture) {
    let new_ca = CertificateAuthority::new("new CA");
    let carol = new_ca.issue("carol", "client");
    fs::write(site.tls_file_path("carol.crt"), carol.cert).unwrap();
    fs::write(site.tls_file_path("carol.key"), carol.key).unwrap();
    site.run_cli_expecting(false, "carol", &["history"]);

    let ca_file = site.tls_file_path("ca.crt");
    fs::write(&ca_file, fs::read_to_string(&ca_file).unwrap() + &new_ca.certificate_pem()).unwrap();
    site.wait_for_user_access(true, "carol", "lb2");

    fs::write(&ca_file, "not a certificate").unwrap();
    site.test_bed
        .cluster
        .wait_for_log_line("lb2", &["failed to reload the TLS files"], CLUSTER_STATE_WAIT_TIMEOUT)
        .unwrap();
    site.wait_for_user_access(true, "carol", "lb2");

    site.assert_action_closes_event_streams("admin", || {
        fs::write(&ca_file, new_ca.certificate_pem()).unwrap()
    });
    assert!(!site.run_cli("admin", "lb2", &["history"]).status.success(), "the old CA is still trusted");
    site.wait_for_user_access(true, "carol", "lb2");
}

/// Returns a configuration with one HTTP service. The TOML lines in `keys` are appended to the
/// service's required settings.
fn http_service_config(keys: &str) -> String {
    let vip = vip(0);
    format!(
        "[[group]]\nname = \"web\"\nvips = [\"{vip}\"]\n[[service]]\nname = \"shop\"\ngroup = \"web\"\nvip = \"{vip}\"\n\
         port = 443\nmode = \"http\"\n{keys}\n"
    )
}

fn check_role_name_parsing(site: &mut AdminApiFixture) {
    let read = |name: &str| fs::read_to_string(site.tls_file_path(name)).unwrap();
    let ca =
        rcgen::Issuer::from_ca_cert_pem(&read("ca.crt"), rcgen::KeyPair::from_pem(&read("ca.key")).unwrap())
            .unwrap();
    for (unit, is_admin) in [("Komainu:viewer", false), ("KOMAINU: guest", false), ("Komainu team", true)] {
        let mut params = rcgen::CertificateParams::default();
        params.distinguished_name.push(rcgen::DnType::OrganizationalUnitName, unit);
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        fs::write(site.tls_file_path("dave.crt"), params.signed_by(&key, &ca).unwrap().pem()).unwrap();
        fs::write(site.tls_file_path("dave.key"), key.serialize_pem()).unwrap();
        let output = site.apply(is_admin, "dave", &http_service_config(""), &[]);
        assert!(is_admin || output.contains("has the role viewer"), "{unit}: {output}");
    }
}

fn check_removing_access_control(site: &mut AdminApiFixture) {
    let ca = CertificateAuthority::new("site CA");
    let (certificate, key) = ca.issue("shop", "shop.example").write(&site.tls_dir, "shop");
    site.run_cli_expecting(
        true,
        "admin",
        &["certificate", "add", "shop", certificate.to_str().unwrap(), key.to_str().unwrap()],
    );
    let open = http_service_config("http.tls = true");
    for (key, value) in [
        ("allow", "[\"192.0.2.0/24\"]".to_owned()),
        ("deny", "[\"192.0.2.0/24\"]".to_owned()),
        ("http.users", format!("[\"anna:$6$salt${}\"]", "a".repeat(86))),
        (
            "http.auth_url",
            format!("\"http://{}:9091/verify\"", site.test_bed.host("be1").ipv4_address(SERVICE_SEGMENT)),
        ),
        ("http.client_ca", format!("{:?}", ca.certificate_pem())),
    ] {
        let added = site.apply(true, "admin", &format!("{open}{key} = {value}\n"), &[]);
        assert!(!added.contains("protection is removed"), "{key}: {added}");
        let warning = format!("{key}: protection is removed");
        let renamed = site.apply(true, "admin", &open.replace("\"shop\"", "\"store\""), &["--dry-run"]);
        assert!(renamed.contains(&warning), "{key}: {renamed}");
        let removed = site.apply(true, "admin", &open, &[]);
        assert!(removed.contains(&warning), "{key}: {removed}");
    }
}

fn check_secrets_are_redacted(site: &mut AdminApiFixture) {
    let with_tokens = http_service_config(&format!(
        r#"
        health = {{ type = "http", headers = ["Authorization: s3cret-1"], path = "/?key=s3cret-2" }}
        [service.http]
        request_headers = ["X-Api-Key: s3cret-3"]
        match_headers = ["X-Tenant: s3cret-4"]
        auth_url = "http://{}:9091/verify?key=s3cret-5"
        haproxy = ["http-request set-header X-Token s3cret-6"]
        "#,
        site.test_bed.host("be1").ipv4_address(SERVICE_SEGMENT)
    ));
    site.apply(true, "admin", &with_tokens, &[]);
    let revision =
        site.test_bed.cluster.run_cli_and_parse_json::<Value>("lb1", &["status"]).unwrap()["cluster"]["revision"]
            .to_string();
    let full_export = site.run_cli("operator", "lb1", &["export"]).stdout;
    assert_eq!(full_export.matches("s3cret").count(), 6, "{full_export}");
    let export = site.run_cli("viewer", "lb1", &["export"]).stdout;
    let mut seen_by_viewer = vec![
        export.clone(),
        site.apply(true, "viewer", &export, &["--dry-run"]),
        site.apply(true, "viewer", &http_service_config(""), &["--dry-run"]),
        // This error quotes the headers of the health check.
        site.apply(false, "viewer", &export.replace("type = \"http\"", "type = \"tcp\""), &["--dry-run"]),
        site.run_cli_expecting(true, "viewer", &["status", "--json"]),
    ];

    // The stored secret tokens must survive when the operator applies either export, redacted or
    // full. A placeholder is rejected if it matches no stored secret.
    for text in [&export, &full_export] {
        site.apply(true, "operator", text, &[]);
        assert_eq!(site.run_cli("operator", "lb1", &["export"]).stdout, full_export);
    }
    assert!(site.apply(false, "admin", &export.replace("X-Api-Key", "X-Other"), &[]).contains("placeholder"));

    site.apply(true, "admin", &http_service_config(""), &[]);
    for args in [
        &["export", "--revision", &revision][..],
        &["restore", &revision, "--dry-run"],
        &["history"],
        &["events"],
    ] {
        seen_by_viewer.push(site.run_cli_expecting(true, "viewer", args));
    }
    for output in seen_by_viewer {
        assert!(!output.contains("s3cret"), "{output}");
    }
}

fn check_pending_rule_change_permissions(site: &mut AdminApiFixture) {
    let rule = "http.haproxy = [\"http-request set-header X-Rule 1\"]";
    let pending = ["--confirm-within", "10m"];
    site.apply(true, "admin", &http_service_config(""), &[]);
    site.apply(true, "admin", &http_service_config(rule), &pending);
    for command in ["rollback", "confirm"] {
        assert!(site.run_cli_expecting(false, "operator", &[command]).contains("needs admin"));
    }
    site.run_cli_expecting(true, "admin", &["confirm"]);
    assert!(site.apply(false, "operator", &http_service_config(""), &[]).contains("needs admin"));
    assert!(
        site.run_cli_expecting(false, "operator", &["service", "remove", "shop"]).contains("needs admin")
    );

    // A user with the operator role may confirm or roll back a configuration revision if it leaves
    // the custom HAProxy rules unchanged.
    for command in ["rollback", "confirm"] {
        site.apply(
            true,
            "operator",
            &http_service_config(&format!("{rule}\nhttp.access_log = true")),
            &pending,
        );
        site.run_cli_expecting(true, "operator", &[command]);
    }
}
