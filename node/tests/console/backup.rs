//! What a backup brings back besides the configuration.

use crate::node::Node;

#[test]
fn maintenance_continues_in_a_restored_cluster_and_is_left_alone_in_a_running_one() {
    let node = Node::start_with_secret();
    let path = |name: &str| node.path_in_temp_dir(name).display().to_string();
    let (config, file, passphrase) = (path("node.toml"), path("site.backup"), path("passphrase"));
    std::fs::write(&passphrase, "correct horse battery staple\n").unwrap();
    let start = "service maintenance web --for 2h --reason upgrade --allow 198.51.100.0/24";
    node.run_cli_ok(&start.split(' ').collect::<Vec<_>>(), "");
    node.run_cli_ok(&["backup", "create", &file, "-c", &config, "--passphrase-file", &passphrase], "");
    let restore = |node: &Node, option: &str| {
        node.run_cli_ok(&["backup", "restore", &file, "--passphrase-file", &passphrase, option], "")
    };

    let replacement = Node::start_empty("");
    replacement.wait_until("responds", || replacement.run_cli(&["export"], "").status.success());
    restore(&replacement, "--cluster-only");
    let shown = replacement.run_cli_ok(&["service", "show", "web"], "");
    assert!(
        shown.contains("in maintenance for another 1 h 5") && shown.contains("198.51.100.0/24: upgrade"),
        "{shown}"
    );
    let preview = restore(&node, "--dry-run");
    assert!(preview.contains("service web stays in maintenance for 1 h 5"), "{preview}");

    node.run_cli_ok(&["service", "enable", "web"], "");
    restore(&node, "--cluster-only");
    assert!(!node.run_cli_ok(&["service", "show", "web"], "").contains("in maintenance"));
}

/// The node has no cluster secret, so it cannot export the other contents of a backup.
#[test]
fn address_lists_are_restored_before_the_services_that_name_them() {
    let node = Node::start();
    let path = |name: &str| node.path_in_temp_dir(name).display().to_string();
    let (config, file, passphrase) = (path("node.toml"), path("site.backup"), path("passphrase"));
    std::fs::write(&passphrase, "correct horse battery staple\n").unwrap();
    node.run_cli_ok(&["address-list", "load", "office", "-"], "10.0.0.0/8\n2001:db8::/32\n");
    node.run_cli_ok(&["address-list", "load", "empty", "-", "--force"], "");
    node.run_cli_ok(&["service", "set", "web", "allow=@office", "deny=@empty"], "");
    node.run_cli_ok(&["backup", "create", &file, "-c", &config, "--passphrase-file", &passphrase], "");
    let restore = ["backup", "restore", &file, "--passphrase-file", &passphrase, "--cluster-only"];

    let replacement = Node::start_empty("");
    replacement.wait_until("responds", || replacement.run_cli(&["export"], "").status.success());
    replacement.run_cli_ok(&restore, "");
    assert_eq!(
        replacement.run_cli_ok(&["address-list", "show", "office"], ""),
        "10.0.0.0/8\n2001:db8::/32\n"
    );
    assert!(replacement.run_cli_ok(&["export"], "").contains("@empty"));

    node.run_cli_ok(&["address-list", "remove", "office", "2001:db8::/32"], "");
    node.run_cli_ok(&restore, "");
    assert_eq!(node.run_cli_ok(&["address-list", "show", "office"], ""), "10.0.0.0/8\n");
}
