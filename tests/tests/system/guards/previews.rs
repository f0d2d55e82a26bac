//! The commands that let more clients in without a login warn first.

use komainu_tests::kit::{Behaviour, Reply};

use super::Sites;

const LOGIN: &str = "users = ['anna:$1$salt$aaaaaaaaaaaaaaaaaaaaaa']";

#[test]
fn change_that_lets_more_clients_in_without_a_login_gets_a_warning() {
    let staff = format!("{LOGIN}\nno_login_from = ['198.51.100.0/24']");
    let sites =
        Sites::start(&[("staff", &staff), ("shop", "")], Behaviour::always(Reply::ok("page")), |_| {});
    for (service, edit, expected) in [
        ("staff", "http.no_login_from=0.0.0.0/0", Some("more clients get in without a login")),
        ("staff", "http.no_login_from=198.51.100.0/25", None),
        (
            "shop",
            "http.forwarded_from=203.0.113.0/24",
            Some("such as 203.0.113.0/24, can claim any client address"),
        ),
        ("shop", "http.retries=1", None),
    ] {
        let preview: String = sites.preview(&["service", "set", service, edit]);
        assert!(preview.contains(expected.unwrap_or_default()), "{edit}: {preview}");
        assert_eq!(preview.contains("without a login"), expected.is_some(), "{edit}: {preview}");
    }

    // The open service takes over the host as soon as the protected one has gone.
    let run = |args: &[&str]| sites.bed.cluster.cli_expect_success("lb1", args).unwrap();
    run(&["service", "set", "staff", "http.paths=/admin"]);
    run(&["service", "set", "shop", "http.hosts=shop.example,staff.example"]);
    assert!(
        sites
            .preview(&["service", "set", "staff", "http.paths=/admin/"])
            .contains("such as staff.example/admin ")
    );
    let removal = run(&["service", "remove", "staff"]);
    assert!((removal.stdout + &removal.stderr).contains("such as staff.example/admin "));
    sites.wait_for_response("staff", "/admin", "page\n200 ");
}
