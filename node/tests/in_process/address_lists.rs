//! The commands and calls for address lists.

use std::net::Ipv4Addr;

use komainu_proto::admin::{AddressListChangeRequest, AddressListFile, AddressListGetRequest};
use serde_json::{Value, json};
use tonic::Code;

use crate::site::{NODE_NAMES, Site, assert_contains, wait_for};

/// Loads `text` from standard input, expects `code` as the exit status, and returns all output.
#[track_caller]
fn load(site: &Site, code: i32, arguments: &str, text: &str) -> String {
    let line: String = format!("address-list load {arguments} -");
    let output = site.output("lb1", &line.split(' ').collect::<Vec<&str>>(), text);
    assert_eq!(output.status.code(), Some(code), "komainu {line}: {output:?}");
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

fn addresses(count: u32) -> String {
    (0..count).map(|number| format!("{}\n", Ipv4Addr::from_bits(0x0a00_0000 + 2 * number))).collect()
}

#[test]
fn list_is_edited_and_cannot_be_deleted_while_it_is_in_use() {
    let site = &Site::start();
    let unknown: String = site.run("lb1", 1, "service set web allow=@office");
    assert_contains(&unknown, &["@office", "address-list load office"]);
    assert_contains(
        &load(site, 0, "office", "10.0.0.0/8 ; head office\r\n10.1.0.7\n"),
        &["2 networks (new list)"],
    );
    site.run("lb1", 0, "service set web allow=@office");
    let revision: Value = site.json("lb1", "export")["revision"].clone();

    assert_contains(
        &site.run("lb1", 0, "address-list add @office 2001:db8::/32,10.1.0.7"),
        &["1 added, 0 removed"],
    );
    assert_contains(&site.run("lb1", 0, "address-list add office 10.1.0.7"), &["unchanged"]);
    assert_contains(&site.run("lb1", 1, "address-list add office 10.1.0"), &["10.1.0", "is not an address"]);
    assert_contains(&site.run("lb1", 1, "address-list remove office 10.2.0.7"), &["a part of 10.0.0.0/8"]);
    assert_contains(&site.run("lb1", 1, "address-list remove ofice 10.2.0.7"), &["office"]);
    assert_eq!(site.run("lb1", 0, "address-list show office 10.1.0.7"), "10.0.0.0/8\n10.1.0.7\n");
    let emptied: String = site.run("lb1", 0, "address-list remove office 10.0.0.0/8 10.1.0.7");
    assert_contains(&emptied, &["warning", "denies all clients"]);
    assert_eq!(
        site.json("lb1", "address-list list")[0]["uses"],
        json!([{ "service": "web", "key": "allow" }])
    );
    assert_eq!(site.json("lb1", "export")["revision"], revision);
    assert_contains(&site.run("lb1", 0, "events"), &["address list office: added 2001:db8::/32"]);

    assert_contains(&site.run("lb1", 1, "address-list delete office"), &["in use by web (allow)"]);
    site.run("lb1", 0, "service set web allow=10.0.0.1");
    assert_contains(
        &site.run("lb1", 0, "address-list delete office --dry-run"),
        &["would be", "loaded again"],
    );
    site.run("lb1", 0, "address-list delete office");
    assert_contains(&site.run("lb1", 1, &format!("restore {revision}")), &["address-list load office"]);
}

#[test]
fn failed_download_does_not_replace_a_list() {
    let site = &Site::start();
    let complete: String = addresses(200);
    load(site, 0, "bad", &complete);
    assert_contains(&load(site, 1, "bad", "# nothing\n"), &["standard input has no network", "--force"]);
    assert_contains(&load(site, 1, "bad /dev/null", &addresses(150)), &["/dev/null has no network"]);
    assert_contains(&load(site, 1, "bad", &addresses(99)), &["from 200 to 99"]);
    assert_contains(&load(site, 0, "bad --dry-run", &addresses(99)), &["warning", "from 200 to 99"]);
    assert_contains(&load(site, 1, "bad", "10.0.0.1\n<html>"), &["standard input:2", "web page"]);
    assert_contains(&load(site, 1, "other", &addresses(499_801)), &["at most 500000"]);
    assert_eq!(site.run("lb1", 0, "address-list show bad"), complete);
    assert_contains(&load(site, 0, "bad --force", ""), &["0 networks"]);
}

/// The fake data path has a connection from 198.51.100.7 to the service `web`.
#[test]
fn update_names_the_current_clients_that_it_shuts_out() {
    let site = &Site::start();
    load(site, 0, "bad", "203.0.113.0/24");
    site.run("lb1", 0, "service set web deny=@bad");
    assert_eq!(site.json("lb1", "address-list add bad 198.51.100.8 --dry-run")["shut_out"], json!([]));
    let preview: Value = site.json("lb1", "address-list add bad 198.51.100.0/24 --dry-run");
    assert_eq!(preview["shut_out"], json!([{ "address": "198.51.100.7", "service": "web" }]));
    assert_eq!(site.run("lb1", 0, "address-list show bad"), "203.0.113.0/24\n");
    assert_contains(
        &site.run("lb1", 0, "address-list add bad 198.51.100.0/24"),
        &["warning", "198.51.100.7"],
    );
}

#[test]
fn concurrent_additions_through_all_nodes_are_kept() {
    let site = &Site::start();
    std::thread::scope(|scope| {
        for (network, node) in NODE_NAMES.into_iter().enumerate() {
            scope.spawn(move || {
                for host in 0..5 {
                    site.run(node, 0, &format!("address-list add bad 10.0.{network}.{host}"));
                }
            });
        }
    });
    wait_for("all additions", || {
        let shown: String = site.run("lb1", 0, "address-list show bad");
        (shown.lines().count() == 15).then_some(()).ok_or(shown)
    });
}

#[test]
fn api_takes_text_returns_pages_and_checks_the_digest() {
    let site = &Site::start();
    let mut client = site.runtime.block_on(site.nodes[1].client());
    let mut load = |text: &str, if_digest: Option<&str>| {
        let file = AddressListFile { name: "cdn.txt".into(), text: text.into(), ..Default::default() };
        let if_digest: Option<String> = if_digest.map(str::to_owned);
        let request = AddressListChangeRequest {
            name: "cdn".into(),
            files: vec![file],
            if_digest,
            ..Default::default()
        };
        site.runtime
            .block_on(client.address_list_load(request))
            .map(|response| response.into_inner().list.unwrap())
    };
    assert_contains(load("10.0.0.1\nnonsense", None).unwrap_err().message(), &["cdn.txt:2"]);
    let first: String = load("10.0.0.1", Some("")).unwrap().digest;
    load(&addresses(5), Some(&first)).unwrap();
    for outdated in ["", &first] {
        assert_eq!(load("10.0.0.2", Some(outdated)).unwrap_err().code(), Code::FailedPrecondition);
    }
    let request = AddressListGetRequest { name: "cdn".into(), offset: 1, limit: 2, ..Default::default() };
    let page = site.runtime.block_on(client.address_list_get(request)).unwrap().into_inner();
    assert_eq!((page.networks.join(" ").as_str(), page.matches), ("10.0.0.2 10.0.0.4", 5));
}
