//! Certificates for services in mode `http`: accepted formats, certificate selection, and isolation
//! of bad certificates.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use komainu_lab::Lab;
use komainu_lab::cluster::document::{Service, http_check_toml};
use komainu_lab::cluster::{
    CLUSTER_STATE_WAIT_TIMEOUT, CliOutput, ClusterConfigBuilder, Status, find_binary_under_test, wait_for,
};
use komainu_lab::standard::{self, CHECK_INTERVAL_MS};
use komainu_lab::topology::SERVICE_SEGMENT;
use komainu_proto::diagnostics::testing::assert_raised_and_cleared;
use komainu_tests::http_service::{self, PendingRequest, assert_response_ends_with, curl, proxy_pids};
use komainu_tests::kit::{Behaviour, Reply};
use komainu_tests::pki::{CertificateAuthority, IssuedCertificate};
use komainu_tests::vip_probe::VipProbe;
use komainu_tests::{GROUP_NAME, TestBed, vip, with_tolerant_health_checks};

const SITE_HOST_NAME: &str = "shop.example";
const SITE_URL: &str = "https://shop.example/";

fn https_site_config(lab: &Lab) -> ClusterConfigBuilder {
    let site = http_service::https_service(lab, "shop", 0, "hosts = [\"shop.example\"]");
    ClusterConfigBuilder::default()
        .with_group(standard::web_group(lab))
        .with_service(with_tolerant_health_checks(site))
}

/// Returns a probe that expects status 200. A proxy learns that a backend is up shortly after
/// `status` shows it.
fn https_probe<'a>(request: impl Fn() -> Result<String, String> + 'a) -> VipProbe<'a> {
    VipProbe::new("the HTTPS service", move || {
        let response = request()?;
        if response.ends_with("\n200 2 ") { Ok(()) } else { Err(response) }
    })
}

pub fn run_openssl(dir: &Path, args: &str) {
    let made = Command::new("openssl").args(args.split_whitespace()).current_dir(dir).output().unwrap();
    assert!(made.status.success(), "openssl {args}: {made:?}");
}

fn add_certificate(bed: &TestBed, node: &str, name: &str, files: &[PathBuf]) -> CliOutput {
    let files: Vec<String> = files.iter().map(|file| file.display().to_string()).collect();
    let args = ["certificate", "add", name].into_iter().chain(files.iter().map(String::as_str));
    bed.cluster.run_cli_on_node(node, &args.collect::<Vec<_>>()).unwrap()
}

/// Changes the configuration so that the balancers start new proxy processes.
fn restart_proxies(bed: &TestBed, cookie: &str) {
    let old = http_service::all_proxy_pids(bed);
    let changed = https_site_config(&bed.cluster.lab)
        .to_toml()
        .replace("tls = true", &format!("tls = true\ncookie = \"{cookie}\""));
    bed.cluster.try_apply_config("lb1", &changed).unwrap().require_success("apply").unwrap();
    http_service::wait_until_proxies_are_replaced(bed, &old);
}

/// Regression test: certificate files written by `cat`, editors, Windows and appliances were
/// mishandled. Some were accepted and then left HAProxy without any certificate, and others were
/// rejected for the wrong reason.
#[test]
fn certificate_files_from_other_tools_are_accepted_or_rejected_with_advice() {
    let (bed, authority) = http_service::start_cluster(&[SITE_HOST_NAME], |_| (), https_site_config);
    let dir = bed.cluster.lab.dir().to_owned();
    let IssuedCertificate { cert, key } = authority.issue("a", SITE_HOST_NAME);
    let ca = authority.certificate_pem();
    let write = |name: &str, text: &str| {
        let file = dir.join(name);
        fs::write(&file, text).unwrap();
        file
    };
    let (own, own_key, chain) =
        (write("own.crt", &cert), write("own.key", &key), write("chain.crt", &(cert.clone() + &ca)));
    run_openssl(&dir, "pkcs12 -export -in chain.crt -inkey own.key -passout pass: -out own.pfx");
    run_openssl(&dir, "pkcs12 -in own.pfx -passin pass: -nodes -out bags.pem");
    run_openssl(&dir, "crl2pkcs7 -nocrl -certfile chain.crt -outform der -out own.p7b");
    run_openssl(&dir, "x509 -in own.crt -outform der -out own.cer");
    run_openssl(&dir, "pkcs8 -topk8 -in own.key -nocrypt -outform der -out own.der");
    run_openssl(&dir, "pkcs8 -topk8 -in own.key -passout pass:secret -out locked.key");
    run_openssl(&dir, "ec -in own.key -aes128 -passout pass:secret -out locked-old.key");
    let all = cert.clone() + &ca + &key;
    for (i, text) in [
        all.replace("-----\n-----", "----------"),
        all.replace('\n', "\n\n"),
        all.replace('\n', "\r"),
        format!("\u{feff}{}", all.replace('\n', "\r\n")),
        format!("{key}{ca}{cert}"),
        fs::read_to_string(dir.join("bags.pem")).unwrap(),
    ]
    .iter()
    .enumerate()
    {
        let taken = add_certificate(&bed, "lb1", &format!("written{i}"), &[write("written.pem", text)]);
        assert!(taken.status.success() && taken.stderr.is_empty(), "{text}: {taken:?}");
    }
    add_certificate(&bed, "lb1", "binary", &[dir.join("own.cer"), dir.join("own.der")])
        .require_success("DER")
        .unwrap();

    // Windows exports with AES or Triple DES, and its older releases encrypt the certificates with RC2.
    add_certificate(&bed, "lb1", "pfx", &[dir.join("own.pfx")]).require_success("no password").unwrap();
    let (option, password) = (PathBuf::from("--password-file"), write("password", "pä ss\r\n"));
    write("openssl-password", "pä ss\n");
    for encryption in
        ["", "-legacy", "-certpbe PBE-SHA1-3DES -keypbe PBE-SHA1-3DES -macalg sha1 -LMK -CSP Microsoft"]
    {
        let files = "-in chain.crt -inkey own.key -passout file:openssl-password -out locked.pfx";
        run_openssl(&dir, &format!("pkcs12 -export {encryption} {files}"));
        let added =
            add_certificate(&bed, "lb1", "pfx", &[dir.join("locked.pfx"), option.clone(), password.clone()]);
        assert!(added.status.success() && added.stderr.is_empty(), "{encryption}: {added:?}");
    }
    // Some Windows files have padding after their end.
    fs::write(dir.join("padded.pfx"), [fs::read(dir.join("own.pfx")).unwrap(), vec![0; 8]].concat()).unwrap();
    add_certificate(&bed, "lb1", "pfx", &[dir.join("padded.pfx")]).require_success("padding").unwrap();
    // Java leaves the public key out of an EC key.
    run_openssl(&dir, "ec -in own.key -no_public -out java.key");
    add_certificate(&bed, "lb1", "pfx", &[chain.clone(), dir.join("java.key")])
        .require_success("Java")
        .unwrap();
    run_openssl(&dir, "pkcs12 -export -in chain.crt -nokeys -passout pass: -out keyless.pfx");
    fs::write(dir.join("cut.pfx"), &fs::read(dir.join("own.pfx")).unwrap()[..300]).unwrap();

    // Add key types that only OpenSSL can sign with, and a certificate without extensions.
    run_openssl(
        &dir,
        "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-521 -nodes -days 40 -subj /CN=p521 -addext subjectAltName=DNS:p521.example -keyout p521.key -out p521.crt",
    );
    run_openssl(
        &dir,
        "req -x509 -newkey rsa:4104 -nodes -days 40 -subj /CN=rsa -addext subjectAltName=DNS:rsa.example -keyout rsa.key -out rsa.crt",
    );
    run_openssl(&dir, "req -new -key own.key -subj /CN=v1.example -out v1.csr");
    run_openssl(&dir, "x509 -req -in v1.csr -signkey own.key -days 40 -out v1.crt");
    for (name, key, warning) in [
        ("p521", "p521.key", "P-521"),
        ("rsa", "rsa.key", ""),
        ("v1", "own.key", "has no subject alternative names"),
    ] {
        let taken = add_certificate(&bed, "lb1", name, &[dir.join(format!("{name}.crt")), dir.join(key)]);
        assert!(taken.status.success() && taken.stderr.contains(warning), "{name}: {taken:?}");
    }

    // A newly started HAProxy process must be able to load all certificates that were added above.
    restart_proxies(&bed, "A");
    assert_response_ends_with(&bed, vip(0), SITE_URL, &[], "\n200 2 ");

    for (files, words) in [
        (vec![dir.join("locked.pfx")], "use --password-file"),
        (
            vec![dir.join("locked.pfx"), option, write("wrong", "guess")],
            "the password of the PFX file is wrong",
        ),
        (vec![dir.join("keyless.pfx")], "contains no private key"),
        (vec![dir.join("cut.pfx")], "is damaged"),
        (vec![dir.join("own.p7b"), own_key.clone()], "openssl pkcs7 -inform der -in"),
        (vec![chain.clone(), dir.join("locked.key")], "passphrase"),
        (vec![chain.clone(), dir.join("locked-old.key")], "passphrase"),
        (vec![chain, dir.join("p521.key")], "the key belongs to another certificate"),
        (vec![own, dir.join("own.cer")], "contains no readable PRIVATE KEY"),
    ] {
        let refused = add_certificate(&bed, "lb1", "site0", &files);
        assert!(!refused.status.success() && refused.stderr.contains(words), "{words}: {refused:?}");
    }

    // The node that receives an oversized request rejects it without writing it to any disk.
    let stored = || ["lb1", "lb2", "wit"].iter().map(|node| directory_size(&dir.join(node))).sum::<u64>();
    let before = stored();
    let large = write("large.pem", &(ca.repeat((8 << 20) / ca.len()) + &all));
    let refused = add_certificate(&bed, "lb1", "large", &[large]);
    assert!(!refused.status.success() && refused.stderr.contains("MiB"), "{refused:?}");
    let refused =
        bed.cluster.run_cli_on_node("lb1", &["certificate", "remove", &"x".repeat(100_000)]).unwrap();
    assert!(
        refused.stderr.contains("has 100000 bytes") && refused.stderr.len() < 1000,
        "{}",
        refused.stderr.len()
    );
    assert!(stored() < before + (12 << 20), "{before} bytes before, {} after", stored());

    // This configuration has more errors than fit into one gRPC status.
    let servers: String = (0..400)
        .map(|i| {
            format!(
                "[[service.backend]]\nname = \"n{i}\"\naddress = \"10.1.{}.{}\"\nport = 80\nweight = 5000\n",
                i / 200,
                1 + i % 200
            )
        })
        .collect();
    let refused = bed
        .cluster
        .try_apply_config("lb1", &(https_site_config(&bed.cluster.lab).to_toml() + &servers))
        .unwrap();
    assert!(
        refused.stderr.contains("n0") && refused.stderr.contains("more errors; fix these first"),
        "{refused:?}"
    );
}

/// Returns the total size of the files under `dir`, in bytes.
fn directory_size(dir: &Path) -> u64 {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let of = |entry: fs::DirEntry| match entry.metadata() {
        Ok(found) if found.is_dir() => directory_size(&entry.path()),
        found => found.map_or(0, |found| found.len()),
    };
    entries.map(of).sum()
}

/// Makes `node` run with a private directory mounted over `/usr/sbin`, and returns that directory.
fn mount_private_sbin(bed: &mut TestBed, node: &str) -> PathBuf {
    let dir = bed.cluster.lab.dir().join(format!("sbin-{node}"));
    fs::create_dir(&dir).unwrap();
    let program = dir.with_extension("sh");
    let (own, real) = (dir.display(), find_binary_under_test().unwrap());
    let text = format!(
        "#!/bin/sh\nexec unshare --mount --propagation private sh -c 'mount --bind {own} /usr/sbin && exec \"$0\" \"$@\"' {} \"$@\"\n",
        real.display()
    );
    fs::write(&program, text).unwrap();
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
    bed.cluster.set_node_binary(node, Some(program));
    dir
}

/// Regression test: if HAProxy rejected one certificate, it loaded no certificates at all. Every
/// later configuration then failed its check. Also, the deleted HAProxy binary kept running after a
/// package upgrade.
#[test]
fn certificate_rejected_by_haproxy_is_isolated_and_an_upgraded_haproxy_is_started() {
    let mut sbin = PathBuf::new();
    let prepare = |bed: &mut TestBed| {
        // Hide HAProxy from the witness, so that it cannot validate certificates with HAProxy. Give
        // `lb1` a private copy of the HAProxy binary.
        mount_private_sbin(bed, "wit");
        sbin = mount_private_sbin(bed, "lb1");
        fs::copy("/usr/sbin/haproxy", sbin.join("haproxy")).unwrap();
    };
    let (mut bed, _) = http_service::start_cluster(&[SITE_HOST_NAME], prepare, https_site_config);
    let dir = bed.cluster.lab.dir().to_owned();
    run_openssl(
        &dir,
        "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime192v1 -nodes -days 40 -subj /CN=short -addext subjectAltName=DNS:short.example -keyout short.key -out short.crt",
    );
    let files = [dir.join("short.crt"), dir.join("short.key")];
    let refused = add_certificate(&bed, "lb1", "short", &files);
    assert!(refused.stderr.contains("HAProxy on this node rejects the certificate"), "{refused:?}");
    add_certificate(&bed, "wit", "short", &files).require_success("certificate add").unwrap();

    let [rejected, _] = ["lb1", "lb2"].map(|node| {
        let named = |s: &Status| s.has_warning_for_subject("certificate_not_loaded", "short");
        bed.cluster
            .wait_for_status(
                node,
                "a warning about the rejected certificate",
                CLUSTER_STATE_WAIT_TIMEOUT,
                named,
            )
            .unwrap()
    });
    restart_proxies(&bed, "A");
    assert_response_ends_with(&bed, vip(0), SITE_URL, &[], "\n200 2 ");
    // Restart the owner, as after an upgrade.
    let owner = bed.wait_for_owner();
    bed.cluster.sigkill(&owner);
    http_service::wait_for_proxy_down(&bed, &owner);
    bed.cluster.start(&owner).unwrap();
    bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    http_service::wait_for_proxy_up(&bed, &owner, 2);
    for _ in 0..2 {
        let before = bed.wait_for_owner();
        bed.cluster.cli_expect_success("wit", &["switchover", GROUP_NAME]).unwrap();
        bed.wait_for_owner_other_than(&before);
        wait_for("the new owner's proxy to respond", CLUSTER_STATE_WAIT_TIMEOUT, || {
            curl(&bed, vip(0), SITE_URL, &["--max-time", "1"])
        })
        .unwrap();
    }
    bed.cluster.cli_expect_success("lb1", &["certificate", "remove", "short"]).unwrap();
    let is_gone = |s: &Status| !s.has_warning("certificate_not_loaded");
    let cleared = bed
        .cluster
        .wait_for_status(&owner, "the warning to clear", CLUSTER_STATE_WAIT_TIMEOUT, is_gone)
        .unwrap();
    assert_raised_and_cleared(
        "certificate_not_loaded",
        rejected.warnings.iter().map(|w| &w.code),
        cleared.warnings.iter().map(|w| &w.code),
    );

    let old = wait_for("exactly one proxy process", CLUSTER_STATE_WAIT_TIMEOUT, || {
        match proxy_pids(&bed, "lb1")[..] {
            [pid] => Ok(pid),
            ref more => Err(format!("{more:?}")),
        }
    });
    let old = old.unwrap();
    fs::copy("/usr/sbin/haproxy", sbin.join("haproxy.new")).unwrap();
    fs::rename(sbin.join("haproxy.new"), sbin.join("haproxy")).unwrap();
    wait_for(
        "the upgraded HAProxy to run",
        CLUSTER_STATE_WAIT_TIMEOUT,
        || match proxy_pids(&bed, "lb1")[..] {
            [pid] if pid != old => Ok(()),
            ref found => Err(format!("{found:?}")),
        },
    )
    .unwrap();
}

/// Regression test: if a host had several certificates, the alphabetically first one was presented
/// even if it had expired. Also, all clients were rejected if `client_ca` contained only the
/// intermediate CA.
#[test]
fn latest_expiring_certificate_is_presented_and_an_intermediate_client_ca_works() {
    let prepare = |bed: &mut TestBed| {
        let dir = bed.cluster.lab.dir();
        let issue = |name: &str, more: &str| {
            let new = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 9";
            run_openssl(dir, &format!("{new} -subj /CN={name} -keyout {name}.key -out {name}.crt {more}"));
        };
        let is_ca = "-addext basicConstraints=critical,CA:TRUE";
        issue("root", "");
        issue("issuing", &format!("-CA root.crt -CAkey root.key {is_ca}"));
        issue("anna", "-CA issuing.crt -CAkey issuing.key -addext basicConstraints=CA:FALSE");
        // Create an unrelated CA with the same name.
        fs::rename(dir.join("issuing.crt"), dir.join("known.crt")).unwrap();
        issue("issuing", is_ca);
        issue("mallory", "-CA issuing.crt -CAkey issuing.key -addext authorityKeyIdentifier=none");
    };
    let document = |lab: &Lab| {
        let issuing = fs::read_to_string(lab.dir().join("known.crt")).unwrap();
        let http = format!("hosts = [\"shop.example\"]\nclient_ca = '''{issuing}'''");
        https_site_config(lab)
            .with_service(with_tolerant_health_checks(http_service::https_service(lab, "staff", 1, &http)))
    };
    let (bed, _) = http_service::start_cluster(&[SITE_HOST_NAME], prepare, document);
    let dir = bed.cluster.lab.dir().to_owned();
    let as_client = |name: &str| {
        let [cert, key] = ["crt", "key"].map(|end| dir.join(format!("{name}.{end}")).display().to_string());
        curl(&bed, vip(1), SITE_URL, &["--cert", &cert, "--key", &key])
    };
    https_probe(|| as_client("anna")).wait_until_served();
    assert!(as_client("mallory").is_err() && as_client("root").is_err());
    assert!(curl(&bed, vip(1), SITE_URL, &[]).is_err());

    let newer = CertificateAuthority::new("newer authority");
    fs::write(dir.join("newer.pem"), newer.certificate_pem()).unwrap();
    let shown = |ca: &str| {
        let ca = dir.join(ca);
        wait_for("the expected certificate to be presented", CLUSTER_STATE_WAIT_TIMEOUT, || {
            http_service::curl_from_host(bed.client(), &ca, vip(0), SITE_URL, &[])
        })
        .unwrap();
    };
    shown(http_service::CA_FILE);
    let IssuedCertificate { cert, key } = newer.issue_with_expiry_year("a", SITE_HOST_NAME, 5000);
    fs::write(dir.join("renewed.pem"), cert + &newer.certificate_pem() + &key).unwrap();
    add_certificate(&bed, "lb1", "z-renewed", &[dir.join("renewed.pem")])
        .require_success("certificate add")
        .unwrap();
    shown("newer.pem");
    bed.cluster.cli_expect_success("lb1", &["certificate", "remove", "z-renewed"]).unwrap();
    shown(http_service::CA_FILE);

    // Regression test: an untrusted ECDSA wildcard certificate took precedence over an RSA
    // certificate for the exact host name.
    run_openssl(
        &dir,
        "req -x509 -newkey rsa:2048 -nodes -days 9 -subj /CN=rsa -addext subjectAltName=DNS:rsa.example -keyout rsa.key -out rsa.crt",
    );
    add_certificate(&bed, "lb1", "rsa", &[dir.join("rsa.crt"), dir.join("rsa.key")])
        .require_success("certificate add")
        .unwrap();
    let fetch = |ca: &str| {
        http_service::curl_from_host(bed.client(), &dir.join(ca), vip(0), "https://rsa.example/", &[])
    };
    // On a busy machine a certificate can expire before the proxy presents it. The next one lives longer.
    let is_presented_in_time = |seconds: &u64| {
        let lifetime = Duration::from_secs(*seconds);
        let (cert, key) = newer.issue_with_lifetime("wild", "*.example", lifetime).write(&dir, "wild");
        // curl trusts the wildcard certificate, but accepts no wildcard below a top-level domain.
        let is_presented = || match fetch("newer.pem") {
            Err(why) if !why.contains("subject name") => Err(why),
            _ => Ok(()),
        };
        add_certificate(&bed, "lb1", "wild", &[cert, key]).require_success("certificate add").is_ok()
            && wait_for("the wildcard certificate to be presented", lifetime, is_presented).is_ok()
    };
    let seconds = [15, 60].into_iter().find(is_presented_in_time).expect("the wildcard must be presented");
    let timeout = Duration::from_secs(seconds) + CLUSTER_STATE_WAIT_TIMEOUT;
    wait_for("the wildcard certificate to expire", timeout, || match fetch("newer.pem") {
        Err(why) if why.contains("expired") || fetch("rsa.crt").is_ok() => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .unwrap();
    wait_for("the host's own certificate to be presented", CLUSTER_STATE_WAIT_TIMEOUT, || fetch("rsa.crt"))
        .unwrap();
}

/// Regression test: a pending request kept waiting after its backend had died, was disabled or had
/// finished draining. A WebSocket waited for an hour.
#[test]
fn pending_requests_are_closed_when_their_backend_is_down_or_disabled() {
    const UNRESPONSIVE_BACKEND_PORT: u16 = 9310;
    let seen = Arc::new(AtomicUsize::new(0));
    let count = seen.clone();
    let prepare = |bed: &mut TestBed| {
        for server in ["be1", "be2"] {
            let count = count.clone();
            let backend = Behaviour::http(move |request| {
                if request.method() != "POST" {
                    return Reply::ok("healthy");
                }
                count.fetch_add(1, Ordering::SeqCst);
                Reply::ok("late").after(Duration::from_secs(3600))
            });
            bed.serve(server, UNRESPONSIVE_BACKEND_PORT, backend);
        }
    };
    let silent = |lab: &Lab, name: &str, server: &str, lines: &str| Service {
        health_toml: http_check_toml(UNRESPONSIVE_BACKEND_PORT, CHECK_INTERVAL_MS),
        backends: vec![(
            server.to_owned(),
            (lab.host(server).ipv4_address(SERVICE_SEGMENT), UNRESPONSIVE_BACKEND_PORT).into(),
        )],
        extra_toml: format!("{lines}\n[service.http]\ntls = true\nhosts = [\"{name}.example\"]\n"),
        ..http_service::https_service(lab, name, 0, "")
    };
    let document = |lab: &Lab| {
        ClusterConfigBuilder::default()
            .with_group(standard::web_group(lab))
            .with_service(with_tolerant_health_checks(silent(lab, "first", "be1", "")))
            .with_service(silent(lab, "second", "be2", ""))
            .with_service(silent(lab, "kept", "be2", "dead_backend = \"keep\""))
    };
    let (bed, authority) =
        http_service::start_cluster(&["first.example", "second.example", "kept.example"], prepare, document);
    for (service, server) in [("first", "be1"), ("second", "be2"), ("kept", "be2")] {
        bed.cluster.wait_for_backend_health(service, server, "up", CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
        https_probe(|| curl(&bed, vip(0), &format!("https://{service}.example/"), &[])).wait_until_served();
    }
    let hold = |host| PendingRequest::start(&bed, &authority, host, &seen);
    let [disabled, dead, kept] = ["first.example", "second.example", "kept.example"].map(hold);
    let ends = |held: &PendingRequest, limit| {
        let started = Instant::now();
        wait_for("the pending request to end", limit, || {
            if held.has_ended() { Ok(()) } else { Err("the request is still pending".to_owned()) }
        })
        .unwrap();
        started.elapsed()
    };
    // Replace the proxy process, so that the pending requests belong to the old process.
    let owner = bed.wait_for_owner();
    let old = proxy_pids(&bed, &owner);
    let more = document(&bed.cluster.lab).to_toml().replacen("tls = true", "tls = true\ncookie = \"A\"", 1);
    bed.cluster.try_apply_config("lb1", &more).unwrap().require_success("apply").unwrap();
    wait_for("a new proxy process", CLUSTER_STATE_WAIT_TIMEOUT, || {
        if proxy_pids(&bed, &owner).len() > old.len() { Ok(()) } else { Err(String::new()) }
    })
    .unwrap();
    let also_disabled = hold("first.example");

    bed.cluster.cli_expect_success("lb1", &["backend", "disable", "first/be1"]).unwrap();
    let took =
        ends(&disabled, CLUSTER_STATE_WAIT_TIMEOUT).max(ends(&also_disabled, CLUSTER_STATE_WAIT_TIMEOUT));
    println!("backend disabled: request ended after {took:?}");
    bed.host("be2").set_link_up(SERVICE_SEGMENT, false).unwrap();
    println!("backend down: request ended after {:?}", ends(&dead, CLUSTER_STATE_WAIT_TIMEOUT));
    bed.cluster.wait_for_backend_health("kept", "be2", "down", CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    assert!(!kept.has_ended());
    // The rule `keep` does not apply to a disabled backend.
    bed.cluster.cli_expect_success("lb1", &["backend", "disable", "kept/be2"]).unwrap();
    ends(&kept, CLUSTER_STATE_WAIT_TIMEOUT);
}
