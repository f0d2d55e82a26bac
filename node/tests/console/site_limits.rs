//! The limits of a site, in its settings and on its page.

use crate::forms::{apply_reviewed_change, field_errors, submit_form};
use crate::node::Node;

const PAGE: &str = "/service?service=shop";
const SETTINGS: &str = "/edit/service?service=shop";

#[test]
fn busiest_clients_are_folded_until_a_limit_is_set() {
    let node = Node::start();
    let add =
        "service add shop --group web --vip 192.0.2.100 --port 81 --mode http --backend 192.0.2.11:8080";
    node.run_cli_ok(&add.split(' ').collect::<Vec<_>>(), "");
    node.add_user("alice", "operator");
    node.add_user("carol", "viewer");
    let alice = node.logged_in_browser("alice");
    node.wait_until("the site's page", || alice.get(PAGE).status == 200);
    assert!(!alice.get("/service?service=web").body.contains("Busiest clients"));
    let page = alice.get(PAGE);
    page.assert_contains(&[
        "id=\"client-usage\"><summary>",
        "No limit is set.",
        "#f-http.request_limits\">Set a",
    ]);
    assert!(!page.body.contains("/client-usage?"), "a folded table must not poll the balancers");

    let form = alice.get(SETTINGS);
    let (_, from_section) = form.body.split_once("<summary>Rate limits</summary>").unwrap();
    let (section, _) = from_section.split_once("</details>").unwrap();
    let keys: Vec<&str> =
        section.split(" id=\"f-").skip(1).filter_map(|rest| rest.split('"').next()).collect();
    assert_eq!(keys, ["http.request_limits", "http.client_requests", "client_rate", "no_limit_from"]);
    let invalid = submit_form(&alice, SETTINGS, &form, &[("http.request_limits", "200 often")]);
    assert!(field_errors(&invalid, "http.request_limits").contains("200 often"), "{invalid:?}");
    let limits =
        [("http.request_limits", "200 per 10s\r\nPOST /login 10 per 1m"), ("http.client_requests", "20")];
    let review = submit_form(&alice, SETTINGS, &form, &limits);
    assert_eq!(apply_reviewed_change(&alice, SETTINGS, &review).status, 303, "{review:?}");

    alice.get(PAGE).assert_contains(&[
        "id=\"client-usage\" open>",
        "200 per 10s · POST /login 10 per 1m · 20 at once",
        "hx-get=\"/client-usage?service=shop\"",
    ]);
    let poll = alice.get("/client-usage?service=shop&seen=0");
    assert!(poll.status == 200 && poll.body.contains("id=\"usage-seen\""), "{poll:?}");
    assert_eq!(node.new_browser().get("/client-usage?service=shop").status, 303);
    assert!(!node.logged_in_browser("carol").get(PAGE).body.contains("id=\"limits\""));
}
