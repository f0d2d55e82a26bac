//! The TOML editor.

use crate::node::{Browser, HttpResponse, Node};

#[test]
fn editor_detects_concurrent_changes() {
    let node = Node::start();
    node.add_user("alice", "operator");
    node.add_user("bob", "operator");
    let (alice, bob) = (node.logged_in_browser("alice"), node.logged_in_browser("bob"));
    let begin = |browser: &Browser| {
        let page = browser.get("/document");
        (page.input_value("csrf"), page.input_value("base"))
    };
    let text = node.run_cli_ok(&["export"], "");
    let (of_alice, of_bob) = (text.replace("be1", "alpha"), text.replace("be2", "beta"));
    let ((a_csrf, a_base), (b_csrf, b_base)) = (begin(&alice), begin(&bob));

    let preview = |browser: &Browser, csrf: &str, base: &str, text: &str| {
        browser.post(
            "/document",
            "",
            &[("csrf", csrf), ("base", base), ("text", &text.replace('\n', "\r\n"))],
        )
    };
    let apply = |browser: &Browser, csrf: &str, page: &HttpResponse, text: &str, within: &str| {
        let (base, shown) = (page.input_value("base"), page.input_value("shown"));
        let fields =
            [("csrf", csrf), ("base", &*base), ("shown", &*shown), ("text", text), ("within", within)];
        browser.post("/document/apply", "", &fields)
    };
    let shown = preview(&alice, &a_csrf, &a_base, &of_alice);
    assert_eq!(shown.status, 200);
    // By default, the change is rolled back unless it is confirmed.
    shown.assert_contains(&["Review the change", "alpha", "value=\"2m\" selected"]);
    // Only the reviewed text can be applied.
    apply(&alice, &a_csrf, &shown, &text.replace("be1", "omega"), "")
        .assert_contains(&["edited after the review"]);
    let shown_to_bob = preview(&bob, &b_csrf, &b_base, &of_bob);
    assert_eq!(apply(&alice, &a_csrf, &shown, &of_alice, "").status, 303);

    let late = apply(&bob, &b_csrf, &shown_to_bob, &of_bob, "");
    assert_eq!(late.status, 409);
    late.assert_contains(&[
        "The configuration changed while you were editing",
        "user alice",
        "name = &#34;alpha",
    ]);
    let now = node.run_cli_ok(&["export"], "");
    assert!(now.contains("alpha") && !now.contains("beta"), "{now}");

    // Bob has been warned, but applies his configuration anyway, with a confirmation timeout. Alice
    // then rolls it back.
    assert_eq!(apply(&bob, &b_csrf, &late, &of_bob, "10m").status, 303);
    assert!(node.run_cli_ok(&["export"], "").contains("beta"));
    bob.get("/").assert_contains(&["is rolled back in", "Confirm"]);
    let pending = alice.get("/").input_value("which");
    assert_eq!(alice.preview_and_submit_action(&format!("do=rollback&which={pending}")).status, 303);
    assert!(node.run_cli_ok(&["export"], "").contains("alpha"));
    alice.get("/").assert_contains(&[&format!("Revision {pending} was rolled back.")]);

    let wrong = preview(&bob, &b_csrf, &b_base, "[[service]]\nname = 7\n");
    assert_eq!(wrong.status, 422);
    wrong.assert_contains(&["line 2: service[0].name"]);

    let editor = alice.get("/document");
    assert!(!editor.body.contains("udp_idle_ms"), "defaults should be left out: {editor:?}");
    let review = |text: &str| {
        preview(&alice, &a_csrf, &editor.input_value("base"), text).body.contains("contains comments")
    };
    // `komainu export` starts with a comment that names the revision.
    let text = text.lines().filter(|line| !line.starts_with('#')).collect::<Vec<_>>().join("\n");
    assert!(review(&format!("{text} # a remark")) && !review(&text));
}
