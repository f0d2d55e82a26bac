//! Rotations of the cluster secret that a node misses, or that are interrupted.

use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

use komainu_lab::cluster::CLUSTER_STATE_WAIT_TIMEOUT;
use komainu_lab::topology::CLUSTER_SEGMENT;
use komainu_tests::fixtures::setup::run_setup;
use komainu_tests::{GROUP_NAME, TestCpuDemand};

use super::site::Site;

#[test]
fn node_that_missed_a_rotation_is_locked_out_until_it_gets_a_join_code() {
    let mut site = Site::set_up_pair(TestCpuDemand::Shared, None);
    let (backup, passphrase) = (site.path("wit", "site.backup"), site.path("wit", "passphrase"));
    fs::write(&passphrase, "correct horse battery\n").unwrap();
    let node_file = site.path("lb1", "node.toml");
    site.cli("lb1", &["backup", "create", &backup, "-c", &node_file, "--passphrase-file", &passphrase]);
    site.cli("lb1", &["alert", "add", "hook", "https://127.0.0.1:9/secret-path"]);
    site.bed.cluster.terminate("lb2", CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    site.wait_for_status("lb1", "lb1 to lead alone", |s| {
        s.cluster.leader == Some(1) && s.has_warning("node_unreachable")
    });
    let earlier_code = site.invite("lb2", "lb2", &[]);

    let refused = site.bed.cluster.run_cli_on_node("lb1", &["secret", "rotate"]).unwrap();
    assert!(refused.stderr.contains("lb2 does not respond"), "{refused:?}");
    assert!(site.cli("lb1", &["secret", "rotate", "--skip-unreachable"]).contains("komainu node invite lb2"));
    // This receiver has the new secret, and the certificate keeps the old one.
    site.cli("lb1", &["alert", "add", "later", "https://127.0.0.2:9/secret-path"]);

    site.bed.cluster.start("lb2").unwrap();
    site.wait_for_status("lb2", "the notice from lb1", |s| s.has_warning("locked_out"));
    for host in ["lb1", "lb2"] {
        let status = site.wait_for_status(host, "the warning", |s| s.has_warning("secret_mismatch"));
        assert!(status.warning("secret_mismatch").unwrap().text.contains("komainu setup --join"));
    }
    // The test bed would report a second owner.
    site.bed.probe_vips_and_count_claims(500);
    site.vip_probe().wait_until_served();
    let refused = site.bed.cluster.run_cli_on_node("lb2", &["node", "force", "--yes"]).unwrap();
    assert!(refused.stderr.contains("newer cluster secret"), "{refused:?}");

    // The locked-out node boots first and takes over, but only until lb1 is back.
    ["lb2", "lb1"]
        .into_iter()
        .for_each(|host| _ = site.bed.cluster.terminate(host, CLUSTER_STATE_WAIT_TIMEOUT).unwrap());
    site.bed.cluster.start("lb2").unwrap();
    site.vip_probe().wait_until_served();
    site.bed.cluster.start("lb1").unwrap();
    site.wait_for_status("lb1", "lb1 to serve", |s| s.group(GROUP_NAME).is_some_and(|g| g.lease_left_ms > 0));
    site.vip_probe().wait_until_served();

    let refused = run_setup(&site.bed, "lb2", "lb2", &["--join", &earlier_code]);
    assert!(refused.stderr.contains("does not know this code"), "{refused:?}");
    site.set_up("lb2", "lb2", &["--join", &site.invite("lb2", "lb2", &[])]);
    site.restart("lb2");
    site.cut_power_of_owner();
    let receivers = site.cli("lb2", &["alert", "list"]);
    assert!(receivers.contains("127.0.0.1") && receivers.contains("127.0.0.2"), "{receivers}");

    site.cli("lb1", &["user", "remove", "alice"]);
    site.cli("lb1", &["backup", "restore", &backup, "--cluster-only", "--passphrase-file", &passphrase]);
    site.wait_until_whole();
    site.assert_user_and_certificate_exist();
}

#[test]
fn removed_balancer_loses_its_power_with_the_ca_and_the_secret() {
    let mut site = Site::set_up_pair(TestCpuDemand::Shared, None);
    site.join("wit", "3", &["--role", "witness"]);
    site.bed.cluster.terminate("lb2", CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    let left = site.bed.cluster.cli_expect_success("lb1", &["node", "leave", "lb2", "--yes"]).unwrap();
    assert!(left.stderr.contains("--replace-ca"), "{left:?}");
    let issue = |site: &Site, host: &str, name: &str| {
        let args = ["certificate", "client", name, "--role", "admin", "--dir", &site.path(host, "tls")];
        site.bed.cluster.run_cli_on_lab_host(host, &args).unwrap().require_success("certificate").unwrap();
    };
    // The holder of the certificate trusts whatever CA the node has.
    let call = |site: &Site, (host, name): (&str, &str), node: &str, command: &[&str]| {
        let url = format!("https://{}:7801", site.bed.host(node).ipv4_address(CLUSTER_SEGMENT));
        let [cert, key] = ["crt", "key"].map(|end| site.path(host, &format!("tls/{name}.{end}")));
        let options =
            ["--node", &url, "--ca", &site.path(node, "tls/ca.crt"), "--cert", &cert, "--key", &key];
        site.bed.cluster.run_cli_on_lab_host(host, &[command, &options].concat()).unwrap()
    };
    let (removed, invite) = (("lb2", "kept"), ["node", "invite", "9"]);
    issue(&site, "lb2", "kept");
    assert!(site.cli("lb1", &["secret", "rotate"]).contains("--replace-ca"));
    assert!(call(&site, removed, "lb1", &invite).status.success());
    assert!(call(&site, removed, "lb1", &["secret", "rotate", "--replace-ca"]).stderr.contains("sudo"));

    // The witness misses the procedure, and gets the new CA with its join code.
    site.bed.cluster.terminate("wit", CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    site.wait_for_status("lb1", "the witness to be missed", |status| status.has_warning("node_unreachable"));
    assert!(
        site.cli("lb1", &["secret", "rotate", "--replace-ca", "--skip-unreachable"])
            .contains("CA was replaced")
    );
    let invited: serde_json::Value =
        site.bed.cluster.run_cli_and_parse_json("lb1", &["node", "invite", "wit"]).unwrap();
    site.set_up("wit", "wit", &["--join", invited["code"].as_str().unwrap()]);
    site.bed.cluster.start("wit").unwrap();
    site.wait_for_status("wit", "the leader", |status| status.cluster.leader == Some(1));
    for name in ["first", "second"] {
        issue(&site, "lb1", name);
        for node in ["lb1", "wit"] {
            let renewed = call(&site, ("lb1", name), node, &["version"]);
            assert!(renewed.status.success(), "{node}: {renewed:?}");
            assert!(!call(&site, removed, node, &invite).status.success(), "{node}");
        }
        if name == "first" {
            site.cli("lb1", &["secret", "rotate", "--replace-ca"]);
        }
    }
    assert!(!call(&site, ("lb1", "first"), "wit", &["version"]).status.success());
    assert!(!site.file("wit", "tls/ca.key").exists());
    let console = format!("https://{}:7803/login", site.bed.host("lb1").ipv4_address(CLUSTER_SEGMENT));
    let mut curl = Command::new("curl");
    curl.args([
        "--silent",
        "--show-error",
        "--noproxy",
        "*",
        "--cacert",
        &site.path("lb1", "tls/ca.crt"),
        &console,
    ]);
    let page = site.bed.host("lb2").run_in_namespace(|| curl.output()).unwrap();
    assert!(page.status.success(), "{page:?}");
    site.vip_probe().wait_until_served();
}

#[test]
#[ignore = "long"]
fn rotation_can_be_repeated_after_each_node_has_died_at_each_step() {
    let mut site = Site::set_up_pair(TestCpuDemand::Shared, None);
    site.join("wit", "3", &["--role", "witness"]);
    for (victim, step) in
        ["lb1", "lb2", "wit"].into_iter().flat_map(|host| (0..3).map(move |step| (host, step)))
    {
        let key_file = site.file(victim, "cluster.key");
        let before = fs::read_to_string(&key_file).unwrap();
        let mut command = Command::new(site.bed.cluster.binary());
        command.args(["secret", "rotate", "--node", &format!("unix:{}", site.path("lb1", "run/admin.sock"))]);
        let rotation =
            site.bed.host("lb1").start_process("rotate", command, &site.file("lb1", "rotate")).unwrap();
        let began = Instant::now();
        loop {
            let text = fs::read_to_string(&key_file).unwrap();
            let (is_open, is_active) =
                (text.contains("accepted"), text.lines().next() != before.lines().next());
            if [is_open, is_active, is_active && !is_open][step] {
                break;
            }
            assert!(began.elapsed() < CLUSTER_STATE_WAIT_TIMEOUT, "{victim} never reached step {step}");
            std::thread::sleep(Duration::from_micros(100));
        }
        site.bed.cluster.kill_daemon_and_monitor(victim);
        let outcome = rotation.wait(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
        println!("{victim} died at step {step}: {outcome}");
        site.vip_probe().wait_until_served();
        site.start(victim);
        site.add_certificate();
        site.cli(victim, &["secret", "rotate"]);
        let files =
            ["lb1", "lb2", "wit"].map(|host| fs::read_to_string(site.file(host, "cluster.key")).unwrap());
        assert!(
            files
                .iter()
                .all(|text| text.lines().next() == files[0].lines().next() && !text.contains("accepted"))
        );
        site.cut_power_of_owner();
        site.assert_user_and_certificate_exist();
    }
}
