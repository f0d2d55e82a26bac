//! Runs the examples of the floating IP guide.

use std::net::{IpAddr, SocketAddr};

use komainu_lab::cluster::CLUSTER_STATE_WAIT_TIMEOUT;
use komainu_lab::standard::HTTP_PORT;
use komainu_tests::nftables::load_nftables_rules;
use komainu_tests::{TestBed, TestCpuDemand};

use super::fixture::{BALANCER_NAMES, start_nginx_and_dnsmasq, wait_for_http, wait_until_served};
use super::gateway::{assert_outgoing_traffic_comes_from, gateway_topology};
use super::programs::WILDCARD_ADDRESSES;

const FLOATING_IP_PAGE: &str = include_str!("../../../../docs/floating-ip.md");

#[test]
fn documented_floating_ip_examples_work() {
    let mut bed = TestBed::new_stopped(TestCpuDemand::MostlyIdle, gateway_topology());
    for node in BALANCER_NAMES {
        load_nftables_rules(bed.host(node), code_block(FLOATING_IP_PAGE, "## NAT gateway", "nft", 0))
            .unwrap();
    }
    let _programs = start_nginx_and_dnsmasq(&bed, &WILDCARD_ADDRESSES);
    bed.start_nodes();
    let apply = |example: &str, group: &str| {
        bed.cluster.try_apply_config("lb1", example).unwrap().require_success("apply").unwrap();
        bed.cluster.wait_for_owner(group, CLUSTER_STATE_WAIT_TIMEOUT).unwrap()
    };

    let owner = apply(code_block(FLOATING_IP_PAGE, "# Floating IP", "toml", 0), "dns");
    wait_until_served(&bed, "client", &owner, &[IpAddr::from([192, 0, 2, 53])]);

    let owner = apply(code_block(FLOATING_IP_PAGE, "## NAT gateway", "toml", 0), "gateway");
    wait_for_http(&bed, "bi1", SocketAddr::from(([10, 20, 0, 100], HTTP_PORT)), "/", &owner);
    assert_outgoing_traffic_comes_from(&bed, IpAddr::from([192, 0, 2, 110]));
}

/// Returns a fenced code block from the Markdown `page`. Only blocks that follow `heading` and use
/// `language` are counted. `index` selects one of these blocks, starting at 0.
fn code_block<'a>(page: &'a str, heading: &str, language: &str, index: usize) -> &'a str {
    let (_, section) = page.split_once(heading).unwrap_or_else(|| panic!("the page lacks \"{heading}\""));
    let rest = section.split(format!("```{language}\n").as_str()).nth(index + 1).unwrap();
    rest.split_once("```").unwrap().0
}
