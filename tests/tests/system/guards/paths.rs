//! `responses` and `redirects` match every spelling of a path, and leave the other paths of a site alone.

use komainu_tests::kit::{Behaviour, Reply};

use super::{Sites, VERSIONS};

const SHOP: &str = "responses = ['/admin/* 403', '/xmlrpc.php 403', '/caf%C3%A9/menu/* 410', '//scan 404']
    redirects = ['/old/* /new/* 301', '/moved/* /*', '/docs /docs/', '/%7Eanna/* /~anna/*']";

/// The expected status and location, and the targets that get them.
const GUARDED: [(&str, &str); 9] = [
    (
        "403 ",
        "/admin/report //admin/report /%61dmin/report /./admin/report /%2e/admin//report /admin%2Freport /admin/../a \
         /admin/%zz //xmlrpc.php /xmlrpc%2Ephp /xmlrpc.php;a=b /xmlrpc.php/ /xmlrpc.php/a",
    ),
    (
        "400 ",
        r"/x/../admin/report /x/%2e%2e/admin/report /x/..;/admin/report /x%2f..%2fadmin/report /x\..\admin\report
          /admin;a/report /;a/admin/report /.;a/admin/report /admin\report /admin%5Creport /\admin/report
          /%2Fadmin/report /%61dmin/%zz /admin%2f%zz /xmlrpc.php%00 /x%3F/../admin/report /caf%c3%a9;a/menu/ /x/../old/a",
    ),
    ("410 ", "/caf%c3%a9/menu/a //caf%C3%A9/%6Denu/"),
    ("404 ", "//scan"),
    ("301 /new/a%20b/c?d=e", "/old/a%20b/c?d=e //old/a%20b/c?d=e /%6Fld/a%20b/c?d=e /./old//a%20b/c?d=e"),
    ("301 /new/a//b", "/old/a//b"),
    ("302 /other.example", r"/moved//other.example /moved/\other.example //moved/\/other.example"),
    ("302 /docs/", "/docs //docs /%64ocs"),
    ("302 /~anna/a", "/%7Eanna/a"),
];

/// These targets reach the backend unchanged.
const UNGUARDED: &str = r"/ /admin /administrator/ /ADMIN/report /docs/ /scan /~anna/a //a//b?c=//admin/ /a/./b /a/../b /%61
    /cart;jsessionid=1 /shop/admin/a;jsessionid=1 /cars;colour=red/admin/a /users/CORP%5Cadmin /a\b /100% /50%-off/a%2Fb
    /image/https%3A%2F%2Fexample.com%2Fadmin%2Fa.png /files/a%2F..%2Fb /a/../older /%D0%B0/admin/a;b /.well-known/a?";

#[test]
fn responses_and_redirects_match_every_spelling_and_no_other_path() {
    let echo = Behaviour::http(|request| Reply::ok(request.first_line()));
    let sites = Sites::start(&[("shop", SHOP)], echo, |_| {});
    let mut wrong: Vec<String> = Vec::new();
    for version in VERSIONS {
        let guarded = GUARDED.iter().flat_map(|(expected, targets)| {
            targets.split_whitespace().map(move |target| (target, format!("\n{expected}")))
        });
        let unguarded =
            UNGUARDED.split_whitespace().map(|target| (target, format!("GET {target} HTTP/1.1\n200 ")));
        for (target, expected) in guarded.chain(unguarded) {
            let response: String = sites.request("shop", target, &[version]);
            if !response.ends_with(&expected) {
                wrong.push(format!("{version} {target}: {response:?}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");

    let ignore_case = [
        "service",
        "set",
        "shop",
        "http.paths_ignore_case=true",
        "http.redirects=['/Shop /shop', '/old/* /new/*']",
    ];
    sites.bed.cluster.cli_expect_success("lb1", &ignore_case).unwrap();
    sites.wait_for_response("shop", "/ADMIN/report", "\n403 ");
    for (target, expected) in
        [("//%41dmin/a", "403 "), ("/OLD/Page", "302 /new/Page"), ("/Shop", "302 /shop"), ("/shop", "200 ")]
    {
        let response: String = sites.request("shop", target, &[]);
        assert!(response.ends_with(expected), "{target}: {response}");
    }
}
