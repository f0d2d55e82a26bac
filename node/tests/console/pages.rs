//! Read-only pages.

use crate::node::Node;

#[test]
fn node_and_report_pages_render_and_escape_user_input() {
    let node = Node::start_with_secret();
    node.add_user("alice", "operator");
    node.add_user("carol", "viewer");
    let (alice, carol) = (node.logged_in_browser("alice"), node.logged_in_browser("carol"));
    node.wait_for_search_result(&alice, "be1");
    alice.get("/node?name=w").assert_contains(&["Node w", "witness", "CPUs", env!("CARGO_PKG_VERSION")]);
    let shown = alice.get("/node?name=w");
    assert!(shown.body.contains("<pre class=\"log\">"), "{shown:?}");
    let shown = carol.get("/node?name=w");
    assert!(
        shown.body.contains("Ask an operator") && !shown.body.contains("<pre class=\"log\">"),
        "{shown:?}"
    );
    assert_eq!(alice.get("/node?name=nobody").status, 404);
    // Polling returns only the changed part, not the whole page.
    let part = alice.get("/server?service=web&backend=be1&seen=0");
    assert!(part.status == 200 && !part.body.contains("<html"), "{part:?}");

    assert_eq!(alice.preview_and_submit_action("do=disable&service=web&backend=be1").status, 303);
    alice.get("/report").assert_contains(&["Report", "web/be1", "user alice"]);
    alice.get("/report?service=web&hours=1").assert_contains(&["Report for web"]);
    assert_eq!(alice.get("/report?service=nobody").status, 404);
    assert_eq!(alice.get("/report?hours=x&until=-1").status, 200);
    let text = "\u{202e}<b>&quot;'";
    let encoded: String = text.bytes().map(|b| format!("%{b:02x}")).collect();
    for place in [
        "/?find",
        "/node?name",
        "/machine?address",
        "/certificate?name",
        "/report?service",
        "/client?address",
        "/address-list?name",
        "/client-usage?service",
        "/services?filter",
        "/machines?sort",
        "/graphs?service",
        "/alerts?replace",
    ] {
        let response = alice.get(&format!("{place}={encoded}"));
        assert!(!response.body.contains("<b>"), "{place}: {response:?}");
    }
}

#[test]
fn operator_blocks_and_unblocks_a_client_but_a_viewer_cannot() {
    let node = Node::start_with_secret();
    node.add_user("alice", "operator");
    node.add_user("carol", "viewer");
    let alice = node.logged_in_browser("alice");
    let block = "do=block&address=198.51.100.0/24&duration=2h&reason=scan";
    assert!(!node.logged_in_browser("carol").get(&format!("/act?{block}")).body.contains("id=\"do\""));
    assert_eq!(alice.preview_and_submit_action(block).status, 303);
    alice.get("/client?address=198.51.100.7:4000").assert_contains(&[
        "Blocked on all services",
        "scan",
        "user alice",
    ]);
    assert!(alice.get("/act?do=unblock&address=198.51.100.7").body.contains("as a part of 198.51.100.0/24"));
    assert_eq!(alice.get("/act?do=block&address=0.0.0.0/0").status, 400);
    assert_eq!(alice.preview_and_submit_action("do=unblock&address=198.51.100.0/24").status, 303);
    alice.get("/client").assert_contains(&["No client is blocked."]);
}
