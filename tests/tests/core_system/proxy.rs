//! HTTPS through the VIP and the proxies on both balancers.

use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, wait_for};
use komainu_lab::topology::SERVICE_SEGMENT;
use komainu_tests::fixtures::https_sites::{HEADER_ECHO_HOST, start_cluster};
use komainu_tests::http_service::{assert_response_ends_with, curl};
use komainu_tests::{GROUP_NAME, TestBed, vip};

fn assert_all_sites_are_served(bed: &TestBed) {
    let (v4, v6) = (vip(0), vip(1));
    for at in [v4, v6] {
        assert_response_ends_with(bed, at, "https://shop.example/whoami", &["--http1.1"], "\n200 1.1 ");
        assert_response_ends_with(bed, at, "https://shop.example/whoami", &["--http2"], "\n200 2 ");
        assert_response_ends_with(
            bed,
            at,
            "http://shop.example/a?b=c",
            &[],
            "\n301 1.1 https://shop.example/a?b=c",
        );
    }
    let by_address = ["-H", "Host: [2001:db8::1]:80"];
    assert_response_ends_with(
        bed,
        v6,
        "http://shop.example/a?b=c",
        &by_address,
        "\n301 1.1 https://[2001:db8::1]/a?b=c",
    );
    // SNI selects a different certificate, and host and path select a different service.
    assert_response_ends_with(bed, v4, "https://x.api.example/whoami", &[], "\n200 2 ");
    assert_response_ends_with(
        bed,
        v4,
        "https://x.api.example/other",
        &[],
        "no service has this host and path\n404 2 ",
    );
    let head = assert_response_ends_with(
        bed,
        v4,
        &format!("https://{HEADER_ECHO_HOST}/"),
        &["-H", "X-Forwarded-For: 1.2.3.4"],
        "\n200 2 ",
    );
    let head = head.to_ascii_lowercase();
    let own = bed.client().ipv4_address(SERVICE_SEGMENT);
    let odd = "x-odd: 100%% 'a' \"b\" %[src] #c\r".to_owned();
    for line in [format!("x-forwarded-for: {own}\r"), "x-forwarded-proto: https\r".to_owned(), odd] {
        assert!(head.contains(&line), "{line}: {head}");
    }
    assert!(!head.contains("1.2.3.4"), "a spoofed X-Forwarded-For header was passed on: {head}");
    assert!(!head.contains("accept:"), "a header configured without a value should be removed: {head}");
}

#[test]
fn https_is_served_through_the_vip_by_either_balancer() {
    let mut bed = start_cluster();
    let first = bed.wait_for_owner();
    assert_all_sites_are_served(&bed);

    // A sticky session cookie keeps the client on its backend, whichever balancer serves it.
    let jar = bed.cluster.lab.dir().join("cookies").display().to_string();
    let with_jar = ["-c", &jar, "-b", &jar];
    let server = assert_response_ends_with(&bed, vip(0), "https://shop.example/", &with_jar, "\n200 2 ");
    bed.cluster.cli_expect_success("wit", &["switchover", GROUP_NAME]).unwrap();
    let second = bed.wait_for_owner_other_than(&first);
    assert_all_sites_are_served(&bed);
    for _ in 0..6 {
        assert_eq!(
            assert_response_ends_with(&bed, vip(0), "https://shop.example/", &with_jar, "\n200 2 "),
            server
        );
    }

    // A witness runs no HAProxy, so `komainu upgrade` must not wait for connections to drain there.
    wait_for("the request to restart the witness", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let upgrade = bed.cluster.run_cli_on_node("wit", &["upgrade", "--timeout", "1s"]).unwrap();
        if upgrade.stderr.contains("restart it now") { Ok(()) } else { Err(upgrade.stderr) }
    })
    .unwrap();

    bed.cluster.sigkill(&second);
    assert_eq!(bed.wait_for_owner_other_than(&second), first);
    wait_for("requests to be served again", CLUSTER_STATE_WAIT_TIMEOUT, || {
        curl(&bed, vip(0), "https://shop.example/", &[])
    })
    .unwrap();
    assert_all_sites_are_served(&bed);
}
