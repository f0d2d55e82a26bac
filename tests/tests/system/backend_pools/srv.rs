//! Tests how the targets of SRV records are resolved.

use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, ClusterConfigBuilder};
use komainu_lab::standard::{self, ECHO_PORT};
use komainu_lab::topology::SERVICE_SEGMENT;
use komainu_tests::{TestBed, topology_with_backends, vip};

use super::name_server::{NameServer, Records, SEARCH_DOMAIN_HOST};

#[test]
fn srv_targets_are_absolute_names_and_get_the_address_family_of_the_vip() {
    let mut bed = TestBed::with_long_leases(topology_with_backends(3));
    let name_servers = ["lb1", "lb2"].map(|node| NameServer::start(&mut bed, node));
    let [plain, dual_stack, unrelated] =
        ["be1", "be2", "be3"].map(|host| bed.host(host).ipv4_address(SERVICE_SEGMENT));
    let targets = ["dual-stack.test", "plain.test", "deleted.test"].map(|target| (1, 1, ECHO_PORT, target));
    for server in &name_servers {
        server.set_records("plain.test", Records::AllAddresses(vec![plain]));
        server.set_records("dual-stack.test", Records::AllAddresses(vec![dual_stack]));
        server.set_records(SEARCH_DOMAIN_HOST, Records::AllAddresses(vec![unrelated]));
        let additional = bed.host("be2").ipv6_address(SERVICE_SEGMENT);
        server.set_records("_echo._tcp.test", Records::SrvWithAaaa(targets.to_vec(), additional));
    }
    bed.form_cluster(|lab| {
        let mut service = standard::standard_service(lab, "srv", vip(0), ECHO_PORT, "tcp", "nat", ECHO_PORT);
        service.backends.clear();
        service.extra_toml = "backend_dns = \"_echo._tcp.test\"".to_owned();
        ClusterConfigBuilder::default().with_group(standard::web_group(lab)).with_service(service)
    });
    let status = bed
        .cluster
        .wait_for_status("lb1", "discovered backends", CLUSTER_STATE_WAIT_TIMEOUT, |s| {
            !s.services[0].backends.is_empty()
        })
        .unwrap();
    let mut names: Vec<String> = status.services[0].backends.iter().map(|b| b.name.clone()).collect();
    names.sort();
    assert_eq!(names, [plain, dual_stack].map(|address| format!("dns-{address}-{ECHO_PORT}")));
}
