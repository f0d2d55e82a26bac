//! Tests the manual's recipe for two sites. The primary site is a cluster. The secondary site is only
//! a web server, because gdnsd sees nothing of a site except its VIP.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use komainu_lab::topology::{REMOTE_SEGMENT, SERVICE_SEGMENT, addr};
use komainu_lab::traffic::server::{ListenSpec, Server};
use komainu_tests::faults::{boot, cut_power};
use komainu_tests::vip;

use crate::fixture::{SITE_NAME, Site, recipe, require_equal, retry};

const SECONDARY_VIP: IpAddr = addr::remote_segment_addresses(addr::FIRST_VIP_HOST_NUMBER)[0];
/// The time in which the recipe's check detects a failed site, with a margin for a busy machine.
const DETECTION_LIMIT: Duration = Duration::from_secs(10);

#[test]
#[ignore = "needs real applications"]
fn name_moves_to_the_second_site_only_while_the_first_site_is_down() {
    let [configuration, zone, services] = recipe("gdnsd");
    let mut site = Site::start();
    site.start_echo_backend("srv1");
    site.start_echo_backend("srv2");
    let far = site.bed.host("far");
    far.add_address(REMOTE_SEGMENT, SECONDARY_VIP, addr::IPV4_AND_IPV6_PREFIX_LENGTHS.0).unwrap();
    let _secondary = Server::start(far, "far", &[ListenSpec::Http((SECONDARY_VIP, 80).into())]).unwrap();
    site.apply(&services);
    site.wait_for_all_backends_up();
    site.write_file("gdnsd-config", &configuration);
    site.write_file("gdnsd-zone", &zone);
    let _gdnsd = site.start_application("srv3", "gdnsd");
    wait_for_address(&site, vip(0));

    let first_owner = site.bed.wait_for_owner();
    site.fail_over();
    let failed_over = Instant::now();
    while failed_over.elapsed() < DETECTION_LIMIT {
        assert_eq!(resolve(&site), Ok(vip(0)), "a failover within the site moved the name");
        std::thread::sleep(Duration::from_millis(200));
    }

    let second_owner = site.bed.wait_for_owner();
    let site_failed = Instant::now();
    cut_power(&mut site.bed.cluster, &second_owner).unwrap();
    wait_for_address(&site, SECONDARY_VIP);
    let delay = site_failed.elapsed();
    println!("gdnsd changed its response {delay:.1?} after the site failed");
    assert!(delay < DETECTION_LIMIT);

    for balancer in [first_owner, second_owner] {
        boot(&mut site.bed.cluster, &balancer).unwrap();
    }
    wait_for_address(&site, vip(0));

    // Working balancers must not hide the loss of all backends from gdnsd.
    for server in ["srv1", "srv2"] {
        site.bed.cluster.lab.unplug_cable(server, SERVICE_SEGMENT).unwrap();
    }
    wait_for_address(&site, SECONDARY_VIP);
}

fn wait_for_address(site: &Site, expected: IpAddr) {
    retry(&format!("the name to resolve to {expected}"), || require_equal(resolve(site)?, expected));
}

fn resolve(site: &Site) -> Result<IpAddr, String> {
    let server = format!("@{}", site.address("srv3"));
    let output = site.run("client", &["dig", "+short", "+time=2", &server, SITE_NAME, "A"])?;
    output.trim().parse().map_err(|_| format!("expected one address, got {output:?}"))
}
