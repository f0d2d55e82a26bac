//! Users and their roles.

use crate::node::{Browser, Node, PASSWORD};

#[test]
fn restoring_a_backup_restores_users_with_their_passwords() {
    let node = Node::start_with_secret();
    node.add_user("alice", "operator");
    let text = |name: &str| node.path_in_temp_dir(name).display().to_string();
    let (config, file, passphrase) = (text("node.toml"), text("site.backup"), text("passphrase"));
    std::fs::write(&passphrase, "correct horse battery staple\n").unwrap();
    node.run_cli_ok(&["backup", "create", &file, "-c", &config, "--passphrase-file", &passphrase], "");
    node.run_cli_ok(&["user", "remove", "alice"], "");
    assert_eq!(node.new_browser().log_in("alice", PASSWORD).status, 403);
    let restore = ["backup", "restore", &file, "--passphrase-file", &passphrase, "--cluster-only"];
    node.run_cli_ok(&restore, "");
    assert_eq!(node.new_browser().log_in("alice", PASSWORD).status, 303);
    // A restore does not overwrite an existing user.
    node.run_cli_ok(&["user", "password", "alice"], "another horse\n");
    node.run_cli_ok(&restore, "");
    assert_eq!(node.new_browser().log_in("alice", "another horse").status, 303);
    assert!(!node.read_daemon_log().contains("argon2"));
}

#[test]
fn an_admin_downloads_a_backup() {
    let node = Node::start_with_secret();
    node.add_user("alice", "admin");
    node.add_user("bob", "operator");
    let (alice, bob) = (node.logged_in_browser("alice"), node.logged_in_browser("bob"));
    let download_with = |browser: &Browser, password: &str, passphrase: &str, again: &str| {
        let csrf = browser.get("/backup").input_value("csrf");
        let fields = [("csrf", &*csrf), ("password", password), ("passphrase", passphrase), ("again", again)];
        browser.post("/backup", "", &fields)
    };
    let download = |browser: &Browser, passphrase: &str, again: &str| {
        download_with(browser, PASSWORD, passphrase, again)
    };
    download_with(&alice, "another horse", PASSWORD, PASSWORD).assert_contains(&["Your password is wrong"]);
    download(&alice, PASSWORD, "another horse").assert_contains(&["The two passphrases differ"]);
    download(&alice, "short", "short").assert_contains(&["fewer than 10 characters"]);
    bob.get("/backup").assert_contains(&["only an admin"]);
    download(&bob, PASSWORD, PASSWORD).assert_contains(&["needs the role admin"]);
    let response = download(&alice, PASSWORD, PASSWORD);
    assert_eq!(response.status, 200, "{response:?}");
    assert!(
        response.header("content-disposition").starts_with("attachment; filename=\"w-20"),
        "{response:?}"
    );
    // The downloaded backup has the same format as one from `komainu backup create`.
    let text = |name: &str| node.path_in_temp_dir(name).display().to_string();
    let (file, passphrase) = (text("site.backup"), text("passphrase"));
    std::fs::write(&file, &response.body_bytes).unwrap();
    std::fs::write(&passphrase, PASSWORD).unwrap();
    let content =
        node.run_cli_ok(&["backup", "restore", &file, "--passphrase-file", &passphrase, "--dry-run"], "");
    assert!(content.contains("cluster.key") && content.contains("node.toml"), "{content}");
}

#[test]
fn only_admins_can_manage_users() {
    let node = Node::start();
    node.add_user("alice", "admin");
    node.add_user("bob", "viewer");
    let (alice, bob) = (node.logged_in_browser("alice"), node.logged_in_browser("bob"));
    let page = alice.get("/users");
    page.assert_contains(&["alice", "bob", "Add a user"]);
    let csrf = page.input_value("csrf");
    let add = |password: &str, again: &str| {
        let fields = [
            ("csrf", &*csrf),
            ("do", "add"),
            ("name", "carol"),
            ("role", "operator"),
            ("password", password),
            ("again", again),
        ];
        alice.post("/users", "", &fields)
    };
    let differ = add(PASSWORD, "another horse");
    assert_eq!(differ.status, 422);
    differ.assert_contains(&["The two passwords differ", "value=\"carol\""]);
    assert!(!differ.body.contains(PASSWORD), "{differ:?}");
    add("short", "short").assert_contains(&["8 to 1024"]);
    assert_eq!(add(PASSWORD, PASSWORD).status, 303);
    alice.get("/users").assert_contains(&["carol can log in as operator."]);
    let carol = node.logged_in_browser("carol");

    // Role changes and removals have a preview.
    alice
        .get("/act?do=role&user=carol&role=viewer")
        .assert_contains(&["from operator to viewer", "change nothing"]);
    alice.get("/act?do=remove-user&user=alice").assert_contains(&["This is the last admin"]);
    assert_eq!(alice.get("/act?do=role&user=dave&role=viewer").status, 404);
    assert_eq!(alice.get("/act?do=role&user=carol&role=king").status, 400);
    assert_eq!(alice.preview_and_submit_action("do=role&user=carol&role=viewer").status, 303);
    carol.get("/").assert_contains(&["<small>viewer</small>"]);
    assert_eq!(alice.preview_and_submit_action("do=remove-user&user=carol").status, 303);
    assert_eq!(carol.get("/").status, 303, "a removed user should be logged out");
    assert!(!node.run_cli_ok(&["user", "list"], "").contains("carol"));

    // A viewer sees the list of users but no actions.
    let page = bob.get("/users");
    page.assert_contains(&["alice"]);
    assert!(!page.body.contains("Add a user") && !page.body.contains("Remove…"), "{page:?}");
    bob.get("/act?do=role&user=bob&role=admin").assert_contains(&["Ask an admin"]);
    let csrf = page.input_value("csrf");
    let promotion = [("csrf", &*csrf), ("do", "role"), ("user", "bob"), ("role", "admin")];
    assert_eq!(bob.post("/act", "", &promotion).status, 403);
    let password = [
        ("csrf", &*csrf),
        ("do", "password"),
        ("name", "alice"),
        ("password", "another horse"),
        ("again", "another horse"),
    ];
    assert_eq!(bob.post("/users", "", &password).status, 403);
    assert_eq!(alice.get("/").status, 200);
    let csrf = alice.get("/users").input_value("csrf");
    let password = [
        ("csrf", &*csrf),
        ("do", "password"),
        ("name", "bob"),
        ("password", "another horse"),
        ("again", "another horse"),
    ];
    assert_eq!(alice.post("/users", "", &password).status, 303);
    assert_eq!((bob.get("/").status, node.new_browser().log_in("bob", "another horse").status), (303, 303));
    assert!(!node.read_daemon_log().contains("another horse"));
}
