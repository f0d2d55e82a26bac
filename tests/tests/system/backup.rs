//! `komainu backup`: restoring a whole cluster from one encrypted file.

use std::path::Path;

use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, CliOutput, wait_for};
use komainu_tests::{TestBed, TestCpuDemand};

fn run_backup_command(bed: &TestBed, node: &str, args: &[&str]) -> CliOutput {
    let all: Vec<&str> = ["backup"].iter().chain(args).copied().collect();
    bed.cluster.run_cli_on_node(node, &all).unwrap()
}

#[test]
fn cluster_is_restored_from_one_encrypted_backup_file() {
    let mut bed = TestBed::start_web_cluster(TestCpuDemand::Shared);
    let dir = bed.cluster.lab.dir().to_owned();
    let path = |name: &str| dir.join(name).display().to_string();
    let (file, passphrase, wrong) = (path("site.backup"), path("passphrase"), path("wrong"));
    std::fs::write(&passphrase, "correct horse battery\n").unwrap();
    std::fs::write(&wrong, "correct horse\n").unwrap();
    let mut add = std::process::Command::new(komainu_lab::cluster::find_binary_under_test().unwrap());
    add.args(["user", "add", "alice", "--role", "operator", "--node"]);
    add.arg(format!("unix:{}", path("lb1/run/admin.sock")));
    let mut add = add.stdin(std::process::Stdio::piped()).spawn().unwrap();
    std::io::Write::write_all(&mut add.stdin.take().unwrap(), b"correct horse battery\n").unwrap();
    assert!(add.wait().unwrap().success());
    let node_file = bed.cluster.node_file_path("lb1").to_owned();
    let config = node_file.display().to_string();
    let create = ["create", &file, "-c", &config, "--passphrase-file", &passphrase];
    run_backup_command(&bed, "lb1", &create).require_success("backup create").unwrap();
    // Regression test: a second backup to the same file was rejected. A file that is not a backup
    // must still not be overwritten.
    let first = std::fs::read(&file).unwrap();
    run_backup_command(&bed, "lb1", &create).require_success("backup create").unwrap();
    assert!(std::fs::read(&file).unwrap() != first && !Path::new(&format!("{file}.new")).exists());
    let refused =
        run_backup_command(&bed, "lb1", &["create", &wrong, "-c", &config, "--passphrase-file", &passphrase]);
    assert!(refused.status.code() == Some(1) && refused.stderr.contains("is not a backup"), "{refused:?}");

    // Simulate the loss of every node's data directory, and of the first machine's configuration
    // files.
    let exported = bed.cluster.cli_expect_success("wit", &["export"]).unwrap().stdout;
    let (key_file, node_text) = (dir.join("cluster.key"), std::fs::read_to_string(&node_file).unwrap());
    let key = std::fs::read_to_string(&key_file).unwrap();
    for node in bed.cluster.node_names() {
        bed.cluster.sigkill(&node);
        bed.cluster.wipe_data_dir(&node).unwrap();
    }
    std::fs::remove_file(&node_file).unwrap();
    std::fs::remove_file(&key_file).unwrap();
    let sealed = std::fs::read(&file).unwrap();
    assert!(!sealed.windows(16).any(|window| key.as_bytes().windows(16).any(|part| part == window)));

    let restore = |bed: &TestBed, passphrase: &str, more: &[&str]| {
        let args = [&["backup", "restore", &file, "--passphrase-file", passphrase], more].concat();
        bed.cluster.run_offline_cli_command("lb1", &args).unwrap()
    };
    let refused = restore(&bed, &wrong, &["--no-start"]);
    assert!(refused.status.code() == Some(1) && refused.stderr.contains("passphrase"), "{refused:?}");
    let shown = restore(&bed, &passphrase, &["--dry-run"])
        .require_success("backup restore --dry-run")
        .unwrap()
        .stdout;
    assert!(shown.contains("member wit (id 3), witness") && shown.contains(&config), "{shown}");
    assert!(shown.contains("user alice, operator\n"), "{shown}");
    assert!(!node_file.exists(), "a dry run must not write files");
    restore(&bed, &passphrase, &["--no-start"]).require_success("backup restore").unwrap();
    assert_eq!(std::fs::read_to_string(&node_file).unwrap(), node_text);
    assert_eq!(std::fs::read_to_string(&key_file).unwrap(), key);

    bed.start_nodes();
    let document = node_file.with_file_name("services.toml").display().to_string();
    bed.cluster.cli_expect_success("lb1", &["apply", &document]).unwrap();
    let body = |text: &str| text.lines().skip(1).collect::<Vec<_>>().join("\n");
    bed.cluster
        .wait_for_status("wit", "the configuration to arrive", CLUSTER_STATE_WAIT_TIMEOUT, |s| {
            !s.services.is_empty()
        })
        .unwrap();
    assert_eq!(body(&bed.cluster.cli_expect_success("wit", &["export"]).unwrap().stdout), body(&exported));
    // Restore the user accounts from the backup, because no configuration file contains them. This
    // restore keeps the active cluster configuration.
    let socket = format!("unix:{}", path("lb1/run/admin.sock"));
    restore(&bed, &passphrase, &["--cluster-only", "--node", &socket])
        .require_success("backup restore")
        .unwrap();
    wait_for("the witness to list the restored user", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let users = bed.cluster.cli_expect_success("wit", &["user", "list"]).unwrap().stdout;
        if users.contains("alice") && users.contains("operator") { Ok(()) } else { Err(users) }
    })
    .unwrap();
    bed.wait_for_owner();
    bed.cluster.wait_for_all_backends_up(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    bed.send_requests_until("the restored cluster to serve", |counts| counts.failed == 0);
}
