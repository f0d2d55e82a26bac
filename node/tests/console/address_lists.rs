//! Address lists: creating, editing, uploading and removing them.

use std::net::Ipv4Addr;

use crate::forms::{apply_reviewed_change, field_errors, submit_form};
use crate::node::{Browser, HttpResponse, Node};

fn start() -> (Node, Browser) {
    let node = Node::start();
    node.add_user("alice", "operator");
    let alice = node.logged_in_browser("alice");
    (node, alice)
}

/// Submits `typed` in `form`, which is the page of the list `name` or the form that creates it.
fn submit(browser: &Browser, form: &HttpResponse, name: &str, typed: &[(&str, &str)]) -> HttpResponse {
    let csrf = form.input_value("csrf");
    let digest = form.body.contains("name=\"digest\"").then(|| form.input_value("digest"));
    let mut fields = vec![("csrf", csrf.as_str()), ("name", name)];
    fields.extend(digest.as_deref().map(|digest| ("digest", digest)));
    browser.post_multipart("/address-list", &[&fields, typed].concat())
}

/// Returns the query of the preview to which a submitted form leads.
fn preview_query(submitted: &HttpResponse) -> &str {
    submitted.header("location").strip_prefix("/act?").unwrap_or_else(|| panic!("{submitted:?}"))
}

fn preview(browser: &Browser, submitted: &HttpResponse) -> HttpResponse {
    browser.get(&format!("/act?{}", preview_query(submitted)))
}

fn confirm(browser: &Browser, submitted: &HttpResponse) {
    let done = browser.preview_and_submit_action(preview_query(submitted));
    assert_eq!(done.status, 303, "{done:?}");
}

fn create(browser: &Browser, name: &str, text: &str) {
    confirm(browser, &submit(browser, &browser.get("/address-list"), name, &[("text", text)]));
}

fn stored_networks(node: &Node, name: &str) -> String {
    node.run_cli_ok(&["address-list", "show", name], "")
}

/// Returns a file with `count` networks that begin at 10.0.0.0.
fn published_file(count: u32) -> String {
    let line = |index: u32| format!("{}/29 ; SBL{index}\r\n", Ipv4Addr::from(0x0a00_0000 + 16 * index));
    "\u{feff}; Last-Modified: today\r\n".to_owned() + &(0..count).map(line).collect::<String>()
}

#[test]
fn list_is_created_edited_used_and_removed() {
    let (node, alice) = start();
    let form = alice.get("/address-list");
    let submitted = submit(&alice, &form, "office", &[("text", "198.51.100.0/24\r\n2001:db8::/32 # VPN")]);
    preview(&alice, &submitted).assert_contains(&["Create the address list office?", "2 networks"]);
    assert_eq!(alice.get("/address-list?name=office").status, 404, "a preview must change nothing");
    confirm(&alice, &submitted);
    assert_eq!(preview(&alice, &submitted).status, 404, "an upload is applied only once");
    alice.get("/client").assert_contains(&["The address list office is saved.", ">@office<", "no service"]);

    let settings = "/edit/service?service=web";
    let service_form = alice.get(settings);
    for key in [
        "allow",
        "deny",
        "no_limit_from",
        "http.forwarded_from",
        "http.proxy_protocol_from",
        "http.no_login_from",
    ] {
        let (_, help) = service_form.body.split_once(&format!("id=\"about-{key}\"")).unwrap();
        assert!(help.split("</div>").next().unwrap().contains("for an address list"), "{key}");
    }
    let unknown = submit_form(&alice, settings, &service_form, &[("allow", "@ofice")]);
    assert!(field_errors(&unknown, "allow").contains("on the <a href=\"/client\">"), "{unknown:?}");
    let review = submit_form(&alice, settings, &service_form, &[("allow", "@office 192.0.2.0/24")]);
    assert_eq!(apply_reviewed_change(&alice, settings, &review).status, 303, "{review:?}");
    alice.get("/client").assert_contains(&["data-name=\"Used by\">web<"]);

    let page = alice.get("/address-list?name=office");
    page.assert_contains(&["198.51.100.0/24\n2001:db8::/32</textarea>", ">web</a> (<code>allow</code>)"]);
    let submitted = submit(&alice, &page, "office", &[("text", "2001:db8::/32\r\n203.0.113.0/24")]);
    preview(&alice, &submitted).assert_contains(&[
        "adds 1 network: 203.0.113.0/24.",
        "removes 1 network: 198.51.100.0/24.",
        "at once in web",
    ]);
    confirm(&alice, &submitted);
    let stored = stored_networks(&node, "office");
    assert!(stored.contains("203.0.113.0/24") && !stored.contains("198.51.100.0/24"), "{stored}");

    assert!(!page.body.contains("id=\"remove\""), "{page:?}");
    let csrf = page.input_value("csrf");
    let in_use = alice.post("/act", "", &[("csrf", &csrf), ("do", "remove-list"), ("list", "office")]);
    assert!(in_use.status >= 400 && in_use.body.contains("web"), "{in_use:?}");
    node.run_cli_ok(&["service", "unset", "web", "allow"], "");
    alice.get("/address-list?name=office").assert_contains(&["id=\"remove\""]);
    assert_eq!(alice.preview_and_submit_action("do=remove-list&list=office").status, 303);
    assert_eq!(alice.get("/address-list?name=office").status, 404);
}

#[test]
fn large_files_are_loaded_but_no_page_contains_them() {
    const MAX_PAGE_BYTES: usize = 16 << 10;
    let (_node, alice) = start();
    let file = published_file(60_000);
    let files = [("text", ""), ("first_file", file.as_str()), ("second_file", "2001:db8::/32\n")];
    let submitted = submit(&alice, &alice.get("/address-list"), "country", &files);
    let review = preview(&alice, &submitted);
    review.assert_contains(&["will have 60\u{202f}001 networks"]);
    assert!(!review.body.contains("Warning"), "{review:?}");
    confirm(&alice, &submitted);

    let page = alice.get("/address-list?name=country");
    page.assert_contains(&["60\u{202f}000 IPv4, 1 IPv6", "leaves out 59\u{202f}953 more"]);
    assert!(!page.body.contains("<textarea"), "an editor with a part of the list would drop the rest");
    alice.get("/address-list?name=country&search=10.1.0.3").assert_contains(&["<code>10.1.0.0/29</code>"]);
    alice
        .get("/address-list?name=country&search=10.1.0.9")
        .assert_contains(&["No network of the list matches"]);
    let invalid = submit(&alice, &page, "country", &[("first_file", &(file + "<html>\n"))]);
    invalid.assert_contains(&["60002", "&#60;html&#62;"]);
    for response in [&review, &page, &invalid] {
        assert!(response.body.len() < MAX_PAGE_BYTES, "{} bytes", response.body.len());
    }

    // A download that was cut short gets a warning, which the user can overrule.
    let submitted = submit(&alice, &page, "country", &[("first_file", &published_file(500))]);
    let review = preview(&alice, &submitted);
    review.assert_contains(&["Warning:", "removes 59\u{202f}501 networks"]);
    assert!(!review.body.contains("force"), "{review:?}");
    confirm(&alice, &submitted);
    alice.get("/address-list?name=country").assert_contains(&["500 IPv4, 0 IPv6", "<textarea"]);

    submit(&alice, &page, "country", &[]).assert_contains(&["Choose a file."]);
    let files = [("first_file", "10.0.0.0/8"), ("second_file", "")];
    let page = alice.get("/address-list?name=country");
    preview(&alice, &submit(&alice, &page, "country", &files)).assert_contains(&["a.pem has no network"]);
    let too_large = submit(&alice, &page, "country", &[("first_file", &"#\n".repeat(9 << 20))]);
    assert_eq!(too_large.status, 413);
}

#[test]
fn mistake_keeps_the_input_and_no_change_overwrites_another() {
    let (node, alice) = start();
    let form = alice.get("/address-list");
    let invalid = submit(&alice, &form, "office", &[("text", "192.0.2.1\n</textarea><b>")]);
    assert_eq!((invalid.status, invalid.input_value("name").as_str()), (422, "office"));
    invalid.assert_contains(&["192.0.2.1\n&#60;/textarea&#62;&#60;b&#62;</textarea>"]);
    assert_eq!(submit(&alice, &form, "two words", &[("text", "192.0.2.1")]).status, 422);
    create(&alice, "office", "192.0.2.1");
    submit(&alice, &form, "office", &[("text", "192.0.2.9")]).assert_contains(&["existing list"]);

    // Somebody changes the list while the editor is open, and again while the preview is open.
    let page = alice.get("/address-list?name=office");
    node.run_cli_ok(&["address-list", "add", "office", "192.0.2.2"], "");
    let outdated = submit(&alice, &page, "office", &[("text", "192.0.2.9")]);
    assert_eq!(outdated.status, 422, "{outdated:?}");
    let submitted = submit(&alice, &outdated, "office", &[("text", "192.0.2.9")]);
    let review = preview(&alice, &submitted);
    review.assert_contains(&["removes 2 networks"]);
    node.run_cli_ok(&["address-list", "add", "office", "192.0.2.3"], "");
    let [csrf, upload] = ["csrf", "upload"].map(|name| review.input_value(name));
    let fields = [("csrf", csrf.as_str()), ("do", "load-list"), ("list", "office"), ("upload", &upload)];
    assert_eq!(alice.post("/act", "", &fields).status, 409);
    let stored = stored_networks(&node, "office");
    assert!(stored.contains("192.0.2.3") && !stored.contains("192.0.2.9"), "{stored}");
}

#[test]
fn viewer_only_reads_and_an_upload_belongs_to_its_session() {
    let (node, alice) = start();
    create(&alice, "office", "192.0.2.1");
    node.add_user("carol", "viewer");
    let carol = node.logged_in_browser("carol");
    let page = carol.get("/address-list?name=office");
    page.assert_contains(&["<code>192.0.2.1</code>"]);
    for response in [&page, &carol.get("/address-list"), &carol.get("/client")] {
        for control in ["method=\"post\" action=\"/address-list\"", "id=\"remove\"", "id=\"add-list\""] {
            assert!(!response.body.contains(control), "{control}: {response:?}");
        }
    }
    let csrf = page.input_value("csrf");
    assert_eq!(
        carol.post("/act", "", &[("csrf", &csrf), ("do", "remove-list"), ("list", "office")]).status,
        403
    );
    let foreign = [("csrf", csrf.as_str()), ("name", "other"), ("text", "192.0.2.1")];
    assert_eq!(alice.post_multipart("/address-list", &foreign).status, 403);

    let submitted = submit(&alice, &alice.get("/address-list"), "other", &[("text", "192.0.2.1")]);
    assert_eq!(preview(&node.logged_in_browser("alice"), &submitted).status, 404);
    let renamed = preview_query(&submitted).replace("list=other", "list=office");
    assert_eq!(alice.get(&format!("/act?{renamed}")).status, 404);
}
