//! Safeguards around the proxy: the client address behind trusted proxies, the PROXY header, custom
//! HAProxy lines, confinement, and configurations that could keep HAProxy from starting.

use std::fs::{self, Permissions};
use std::io::Read;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::PermissionsExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc;

use komainu_lab::cluster::document::Service;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, CliOutput, ClusterConfigBuilder, wait_for};
use komainu_lab::topology::SERVICE_SEGMENT;
use komainu_lab::{Lab, standard};
use komainu_tests::http_service::{self, curl};
use komainu_tests::kit::Behaviour;
use komainu_tests::pki::CertificateAuthority;
use komainu_tests::{TestBed, vip};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// Port of the backend that receives the PROXY protocol.
const PROXY_PROTOCOL_PORT: u16 = 9710;
/// A bcrypt hash of `secret` with cost 10.
const BCRYPT_HASH: &str = "$2b$10$abcdefghijklmnopqrstuuqflPDzB6gcMhKa1rZqKiun2YGL5sa2u";
/// An environment variable of the daemons that HAProxy must not inherit.
const SECRET_ENV_VAR: &str = "CLOUD_TOKEN";

fn build_cluster_config(lab: &Lab) -> ClusterConfigBuilder {
    let service = |name: &str, backend_port: u16, extra: &str| Service {
        extra_toml: format!("{extra}\nhosts = [\"{name}.example\"]\n"),
        health_toml: "type = \"none\"".to_owned(),
        backends: vec![(
            "be1".to_owned(),
            (lab.host("be1").ipv4_address(SERVICE_SEGMENT), backend_port).into(),
        )],
        ..http_service::https_service(lab, name, 0, "")
    };
    let client = lab.host("client").ipv4_address(SERVICE_SEGMENT);
    let trusting =
        format!("allow = [\"192.0.2.7\", \"2001:db8::7\"]\n[service.http]\nforwarded_from = [\"{client}\"]");
    let with_header = |name: &str, tls: &str| {
        service(name, PROXY_PROTOCOL_PORT, &format!("[service.http]\nbackend_proxy_protocol = true\n{tls}"))
    };
    ClusterConfigBuilder::default()
        .with_group(standard::web_group(lab))
        .with_service(service("shop", http_service::HEADER_ECHO_PORT, "[service.http]\ntls = true"))
        .with_service(Service {
            address: (vip(0), 80).into(),
            ..service("cdn", http_service::HEADER_ECHO_PORT, &trusting)
        })
        .with_service(with_header("terminated", "tls = true"))
        .with_service(with_header("passed", "tls_passthrough = true"))
        .with_service(Service { address: (vip(1), 80).into(), ..with_header("plain", "") })
}

/// Returns the cluster configuration with additional HTTP services. Each entry of `services` gives
/// a service name and its `[service.http]` settings.
fn config_with_services(bed: &TestBed, services: &[(&str, &str)]) -> String {
    let lab = &bed.cluster.lab;
    let add = |document: ClusterConfigBuilder, (name, http): &(&str, &str)| {
        let settings = format!("hosts = [\"{name}.example\"]\n{http}");
        document.with_service(Service {
            health_toml: "type = \"none\"".to_owned(),
            ..http_service::https_service(lab, name, 0, &settings)
        })
    };
    services.iter().fold(build_cluster_config(lab), add).to_toml()
}

fn apply_config_dry_run(bed: &TestBed, config: &str) -> CliOutput {
    let file = bed.cluster.lab.dir().join("dry-run.toml");
    fs::write(&file, config).unwrap();
    bed.cluster.run_cli_on_node("lb1", &["apply", "--dry-run", "-f", file.to_str().unwrap()]).unwrap()
}

/// Returns the error of a dry run, which must fail.
fn dry_run_error(bed: &TestBed, config: &str) -> String {
    let output = apply_config_dry_run(bed, config);
    assert!(!output.status.success(), "the configuration was accepted: {}", output.stdout);
    output.stderr
}

fn apply_config(bed: &TestBed, config: &str) {
    bed.cluster.try_apply_config("lb1", config).unwrap().require_success("apply").unwrap();
}

/// Makes the nodes run the shell commands `prelude` before each start of HAProxy.
fn install_haproxy_wrapper(bed: &TestBed, prelude: &str) {
    let (new, wrapper) = (bed.cluster.lab.dir().join("bin/new"), bed.cluster.lab.dir().join("bin/haproxy"));
    fs::write(&new, format!("#!/bin/sh\n{prelude}\nexec /usr/sbin/haproxy \"$@\"\n")).unwrap();
    fs::set_permissions(&new, Permissions::from_mode(0o755)).unwrap();
    fs::rename(new, wrapper).unwrap();
}

fn wait_for_status(bed: &TestBed, name: &str, options: &[&str], status: u16) {
    // Double the timeout, because password hashing takes much longer than estimated on a busy
    // machine.
    wait_for(&format!("status {status} from {name}"), CLUSTER_STATE_WAIT_TIMEOUT * 2, || {
        match curl(bed, vip(0), &format!("https://{name}.example/"), &[&["-k"], options].concat()) {
            Ok(response) if response.ends_with(&format!("\n{status} 2 ")) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .unwrap();
}

fn forwarded_for_parsing_stops_at_an_invalid_entry(bed: &TestBed) {
    let proxy = bed.client().ipv4_address(SERVICE_SEGMENT);
    let cases = [
        ("192.0.2.7".to_owned(), 200),
        (format!("unknown, 192.0.2.7:50123, {proxy}"), 200),
        ("[::ffff:192.0.2.7]:50123".to_owned(), 200),
        ("2001:db8::7".to_owned(), 200),
        ("192.0.2.7, [2001:db8::9]:50123".to_owned(), 403),
        ("192.0.2.7, unknown".to_owned(), 403),
        (format!("192.0.2.7, , {proxy}"), 403),
        ("192.0.2.7, \", 198.51.100.9".to_owned(), 400),
    ];
    let wrong = cases.iter().filter(|(chain, status)| {
        let header = format!("X-Forwarded-For: {chain}");
        !curl(bed, vip(0), "http://cdn.example/", &["-H", &header])
            .unwrap()
            .ends_with(&format!("\n{status} 1.1 "))
    });
    let wrong: Vec<_> = wrong.collect();
    assert!(wrong.is_empty(), "these chains did not get the expected status: {wrong:?}");
}

fn proxy_header_names_the_vip(bed: &TestBed) {
    let (sender, destinations) = mpsc::channel();
    let backend = Behaviour::tcp(move |connection| {
        // A version 2 header has 16 fixed bytes, both addresses, and both ports.
        let mut header = [0; 52];
        connection.read_exact(&mut header)?;
        let (address, port_at) = match header[13] {
            0x11 => (IpAddr::from(<[u8; 4]>::try_from(&header[20..24]).unwrap()), 26),
            _ => (IpAddr::from(<[u8; 16]>::try_from(&header[32..48]).unwrap()), 50),
        };
        let port = u16::from_be_bytes([header[port_at], header[port_at + 1]]);
        sender.send(SocketAddr::new(address, port)).map_err(std::io::Error::other)
    });
    bed.serve("be1", PROXY_PROTOCOL_PORT, backend);
    for (url, address, port) in [
        ("https://terminated.example/", vip(0), 443),
        ("https://passed.example/", vip(0), 443),
        ("http://plain.example/", vip(1), 80),
    ] {
        // The backend closes the connection without a response. The proxy does not retry a POST.
        let _ = curl(bed, address, url, &["-k", "-d", "body"]);
        assert_eq!(
            destinations.recv_timeout(CLUSTER_STATE_WAIT_TIMEOUT).unwrap(),
            SocketAddr::new(address, port),
            "{url}"
        );
        destinations.try_iter().for_each(drop);
    }
}

fn custom_lines_cannot_hide_arguments_in_a_condition(bed: &TestBed) {
    let error = |line: &str| {
        dry_run_error(bed, &config_with_services(bed, &[("raw", &format!("haproxy = ['{line}']"))]))
    };
    let for_file = |path: &str| {
        let line =
            format!("http-request return hdr if {{ hdr -- x content-type text/plain file {path} hdr y }}");
        error(&line).replace(path, "PATH")
    };
    let existing = for_file("/etc/passwd");
    assert!(existing.contains("http.haproxy[0]"), "{existing}");
    assert_eq!(existing, for_file("/etc/absent"), "the error reveals whether a file exists");
    let environment = error("http-request return hdr if { hdr -- x hdr z %[env(HOME)] hdr y }");
    assert!(environment.contains("http.haproxy[0]"), "{environment}");
}

fn crl_of_an_unrelated_ca_gets_a_warning(bed: &TestBed) {
    let (staff, other, namesake) = (
        CertificateAuthority::new("staff"),
        CertificateAuthority::new("other"),
        CertificateAuthority::new("staff"),
    );
    for (issuer, expects_warning) in [(&staff, false), (&other, true), (&namesake, true)] {
        let (certificate, _) = issuer.issue("bert", "bert").write(bed.cluster.lab.dir(), "bert");
        let http = format!(
            "client_ca = '''{}'''\nclient_crl = '''{}'''",
            staff.certificate_pem(),
            issuer.revocation_list(&certificate)
        );
        let output = apply_config_dry_run(bed, &config_with_services(bed, &[("staff", &http)]));
        assert!(output.status.success(), "{output:?}");
        assert_eq!(output.stderr.contains("not in client_ca"), expects_warning, "{output:?}");
    }
}

fn haproxy_cannot_read_daemon_environment_or_host_files(bed: &TestBed) {
    let file = bed.cluster.lab.dir().join("world-readable");
    fs::write(&file, "readable\n").unwrap();
    fs::set_permissions(&file, Permissions::from_mode(0o644)).unwrap();
    let prelude = format!(
        "file=hidden; read file < {}\necho \"[ALERT] (1) : probe $1 file=$file variable=${SECRET_ENV_VAR}.\" >&2\n\
         [ \"$1\" = -c ] && exit 1",
        file.display()
    );
    install_haproxy_wrapper(bed, &prelude);
    let error = dry_run_error(bed, &config_with_services(bed, &[]));
    // Replacing the HAProxy executable makes the daemon reload the proxy.
    bed.cluster.wait_for_log_line("lb1", &["probe -db"], CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    let log = bed.cluster.node_log("lb1");
    let file = if log.contains("Landlock is not available") { "readable" } else { "hidden" };
    assert!(error.contains(&format!("probe -c file={file} variable=.")), "{error}");
    assert!(log.contains(&format!("probe -db file={file} variable=.")), "{log}");
}

fn aborted_haproxy_check_rejects_the_change(bed: &TestBed) {
    for (command, reason) in [("kill -9 $$", "without an error message"), ("exec sleep 60", "did not finish")]
    {
        install_haproxy_wrapper(bed, &format!("[ \"$1\" = -c ] && {command}"));
        let error = dry_run_error(bed, &config_with_services(bed, &[]));
        assert!(error.contains(reason), "{error}");
    }
}

fn invalid_haproxy_line_disables_only_its_service(bed: &TestBed) {
    // Store an invalid custom HAProxy line without running `haproxy -c`, as happens on a witness.
    install_haproxy_wrapper(bed, "[ \"$1\" = -c ] && exit 0");
    apply_config(
        bed,
        &config_with_services(
            bed,
            &[("broken", "haproxy = ['http-request set-timeout never 5s']"), ("new", "")],
        ),
    );
    install_haproxy_wrapper(bed, "");
    wait_for_status(bed, "new", &[], 200);
    wait_for_status(bed, "broken", &[], 503);
    bed.cluster
        .wait_for_log_line("lb1", &["service broken", "http.haproxy[0]"], CLUSTER_STATE_WAIT_TIMEOUT)
        .unwrap();
}

fn slow_password_hashes_do_not_keep_other_sites_down(bed: &TestBed) {
    let users = |count| {
        format!("users = {:?}", (0..count).map(|i| format!("u{i}:{BCRYPT_HASH}")).collect::<Vec<_>>())
    };
    let thousand = users(1000);
    apply_config(bed, &config_with_services(bed, &[("staff", &thousand)]));
    // Wait until both nodes have applied this change. A node that is still busy with an earlier
    // reload could start a new HAProxy process after the test has killed the existing ones.
    for node in ["lb1", "lb2"] {
        bed.cluster
            .wait_for_log_line(node, &["to compute the password hashes"], CLUSTER_STATE_WAIT_TIMEOUT)
            .unwrap();
    }
    // Kill all HAProxy processes, so that the proxies start as they do after a reboot.
    for pid in http_service::all_proxy_pids(bed) {
        let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
    }
    wait_for_status(bed, "staff", &[], 503);
    wait_for_status(bed, "shop", &[], 200);

    // Even 35 bcrypt hashes make HAProxy load slowly enough that the daemon starts it in the
    // background.
    apply_config(bed, &config_with_services(bed, &[("staff", &users(35))]));
    wait_for_status(bed, "staff", &["-u", "u34:secret"], 200);
    wait_for_status(bed, "staff", &[], 401);

    let error =
        dry_run_error(bed, &config_with_services(bed, &[("staff", &thousand), ("partners", &thousand)]));
    assert!(error.contains("2000 users") && error.contains("the limit is 120 s"), "{error}");
}

#[test]
fn proxy_withstands_forged_addresses_and_harmful_configurations() {
    let prepare = |bed: &mut TestBed| {
        http_service::start_header_echo_backend(bed);
        let bin = bed.cluster.lab.dir().join("bin");
        fs::create_dir(&bin).unwrap();
        // HAProxy's user must be able to reach the wrapper script.
        for directory in [bed.cluster.lab.dir(), &bin] {
            fs::set_permissions(directory, Permissions::from_mode(0o711)).unwrap();
        }
        install_haproxy_wrapper(bed, "");
        bed.cluster.set_env("PATH", &format!("{}:{}", bin.display(), std::env::var("PATH").unwrap()));
        bed.cluster.set_env(SECRET_ENV_VAR, "secret");
    };
    let (bed, _) = http_service::start_cluster(&["shop.example"], prepare, build_cluster_config);
    macro_rules! named {
        ($($check:ident),+) => { [$((stringify!($check), $check as fn(&TestBed))),+] };
    }
    let checks = named![
        forwarded_for_parsing_stops_at_an_invalid_entry,
        proxy_header_names_the_vip,
        custom_lines_cannot_hide_arguments_in_a_condition,
        crl_of_an_unrelated_ca_gets_a_warning,
        haproxy_cannot_read_daemon_environment_or_host_files,
        aborted_haproxy_check_rejects_the_change,
        invalid_haproxy_line_disables_only_its_service,
        slow_password_hashes_do_not_keep_other_sites_down
    ];
    let mut failed = Vec::new();
    for (name, check) in checks {
        if catch_unwind(AssertUnwindSafe(|| check(&bed))).is_err() {
            failed.push(name);
        }
    }
    assert!(failed.is_empty(), "failed checks: {failed:#?}");
}
