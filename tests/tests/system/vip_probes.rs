//! The balancers probe their own VIPs to detect that clients get no response although the backends
//! are up.

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener};
use std::process::Command;
use std::time::Duration;

use komainu_lab::cluster::document::http_check_toml;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, ClusterConfigBuilder, wait_for};
use komainu_lab::standard::{self, CHECK_INTERVAL_MS, HTTP_PORT};
use komainu_lab::topology::{SERVICE_SEGMENT, StandardTopology, addr};
use komainu_lab::{Host, Lab};
use komainu_tests::http_service::{self, assert_response_ends_with};
use komainu_tests::{
    GROUP_NAME, TestBed, TestCpuDemand, standard_web_cluster_config, toml_with_extra_service, vip,
};
use serde_json::Value;

use crate::flow_sync::metric_value;
use crate::metrics::enable_metrics;

/// Time limit for the VIP probes to detect a fault. Three failed probes take 6 s, and detection
/// takes longer if only one of several backends fails.
const FAULT_DETECTION_TIMEOUT: Duration = Duration::from_secs(90);
/// The port of a backend that listens but never accepts a connection.
const NEVER_ACCEPTING_PORT: u16 = 9000;

/// Returns the VIP probe result that `node` reports for a service, and the reason for it.
fn probe_result(bed: &TestBed, node: &str, service: &str) -> (Option<bool>, String) {
    let status: Value = bed.cluster.run_cli_and_parse_json(node, &["status"]).unwrap();
    let services = status["services"].as_array().unwrap();
    let found =
        services.iter().find(|s| s["name"] == service).unwrap_or_else(|| panic!("{service}: {status}"));
    (found["answered"].as_bool(), found["answer"].as_str().unwrap_or_default().to_owned())
}

fn wait_for_probe_result(bed: &TestBed, service: &str, expected: Option<bool>) {
    for node in bed.cluster.running_nodes() {
        wait_for(
            &format!("the probe result {expected:?} for {service} on {node}"),
            FAULT_DETECTION_TIMEOUT,
            || {
                let found = probe_result(bed, &node, service);
                if found.0 == expected { Ok(()) } else { Err(format!("{found:?}")) }
            },
        )
        .unwrap();
    }
}

/// Waits until every balancer's `status` has a warning with `code` that contains all of `words`.
fn wait_for_warning(bed: &TestBed, code: &str, words: &[&str]) {
    for node in ["lb1", "lb2"] {
        wait_for(&format!("{node} to warn about {words:?}"), FAULT_DETECTION_TIMEOUT, || {
            let warnings = bed.cluster.status(node).unwrap().warnings;
            let found =
                warnings.iter().any(|w| w.code == code && words.iter().all(|word| w.text.contains(word)));
            if found { Ok(()) } else { Err(format!("{warnings:?}")) }
        })
        .unwrap();
    }
}

/// Waits until no balancer has a warning with `code`.
fn wait_for_warning_to_clear(bed: &TestBed, code: &str) {
    for node in ["lb1", "lb2"] {
        bed.cluster
            .wait_for_status(
                node,
                &format!("the warning about {code} to clear"),
                FAULT_DETECTION_TIMEOUT,
                |s| !s.has_warning(code),
            )
            .unwrap();
    }
}

fn run_on_host(host: &Host, program: &str, args: &[&str]) {
    let output = host.run_in_namespace(|| Command::new(program).args(args).output()).unwrap();
    assert!(output.status.success(), "{program} {args:?}: {}", String::from_utf8_lossy(&output.stderr));
}

/// The balancers' probes of their own VIPs cover both the forward and the return path in each
/// forwarding mode. A service that cannot be probed shows no probe result.
#[test]
fn vip_probe_detects_an_unreachable_service_without_reaching_the_application() {
    let mut bed = TestBed::new_stopped(TestCpuDemand::MostlyIdle, StandardTopology::default());
    enable_metrics(&bed, &["lb1", "lb2", "wit"]);
    let quiet = SocketAddr::new(bed.host("be1").ipv4_address(SERVICE_SEGMENT), NEVER_ACCEPTING_PORT);
    let listener = bed.host("be1").run_in_namespace(|| TcpListener::bind(quiet)).unwrap();
    listener.set_nonblocking(true).unwrap();
    bed.form_cluster(standard_web_cluster_config);
    let document = toml_with_extra_service(&bed.cluster.lab, |service| {
        service.backends = vec![("quiet".to_owned(), quiet)]
    });
    bed.cluster.try_apply_config("lb1", &document).unwrap().require_success("apply").unwrap();
    for service in ["web", "web6", "talk", "extra"] {
        wait_for_probe_result(&bed, service, Some(true));
    }
    // Retry, because `status` gives no reason for the probe result if its query to the probing
    // balancer times out.
    let (asked, why) = wait_for("a reason for the UDP service", CLUSTER_STATE_WAIT_TIMEOUT, || {
        match probe_result(&bed, "wit", "echo") {
            (None, why) if why.is_empty() => Err("there is none".to_owned()),
            found => Ok(found),
        }
    })
    .unwrap();
    assert!(asked.is_none() && why.contains("UDP"), "{why}");
    // The backend's kernel answered the probe, but the application saw no connection that it could
    // log.
    assert_eq!(listener.accept().unwrap_err().kind(), ErrorKind::WouldBlock);

    // Mistype the SNAT address, to which backends send their replies.
    let snat = addr::service_segment_addresses(addr::FIRST_SNAT_HOST_NUMBER)[0];
    let wrong = document.replace(&format!("\"{snat}\""), "\"192.0.3.101\"");
    assert_ne!(wrong, document);
    let applied = bed.cluster.try_apply_config("lb1", &wrong).unwrap().require_success("apply").unwrap();
    assert!(
        applied.stderr.contains("192.0.3.101") && applied.stderr.contains("is outside the"),
        "{applied:?}"
    );
    let owner = bed.wait_for_owner();
    let standby = bed.other_balancer(&owner);
    wait_for_probe_result(&bed, "web", Some(false));
    wait_for_warning(&bed, "service_probe_failed", &["web (192.0.2.100:80)", "timed out", "192.0.3.101"]);
    assert_eq!(metric_value(&bed, &standby, "komainu_service_answered{service=\"web\"}"), 0);
    assert_eq!(metric_value(&bed, &standby, "komainu_service_answered{service=\"web6\"}"), 1);
    // Only the standby probes the VIP, but every node must report the cluster's health as
    // `failing`.
    for node in ["lb1", "lb2", "wit"] {
        wait_for("the state failing in status and in the metrics", CLUSTER_STATE_WAIT_TIMEOUT, || {
            let state = bed.cluster.status(node).unwrap().health.state;
            let exported = metric_value(&bed, node, "komainu_health{state=\"failing\"}");
            if state == "failing" && exported == 1 {
                Ok(())
            } else {
                Err(format!("{node}: {state}, {exported}"))
            }
        })
        .unwrap();
    }
    bed.cluster.try_apply_config("lb1", &document).unwrap().require_success("apply").unwrap();
    wait_for_probe_result(&bed, "web", Some(true));
    wait_for_warning_to_clear(&bed, "service_probe_failed");

    // One of three backends lacks the VIP on its loopback interface. A third of the clients hang,
    // although its health check passes.
    let direct = |lab: &Lab| {
        let mut service =
            standard::standard_service(lab, "direct", vip(0), HTTP_PORT, "tcp", "dsr", HTTP_PORT);
        // Run the health check on the same port that clients use. With a different port, Komainu
        // has to assume that the backend refuses the VIP probe on purpose.
        service.health_toml = http_check_toml(HTTP_PORT, CHECK_INTERVAL_MS);
        ClusterConfigBuilder::default().with_group(standard::web_group(lab)).with_service(service)
    };
    let own = format!("{}/32", vip(0));
    run_on_host(bed.host("be2"), "ip", &["address", "del", &own, "dev", "lo"]);
    // Apply in two steps, so that the new service is not treated as a rename of "web".
    let group = ClusterConfigBuilder::default().with_group(standard::web_group(&bed.cluster.lab));
    bed.cluster.apply_config("lb1", &group).unwrap();
    bed.cluster.apply_config("lb1", &direct(&bed.cluster.lab)).unwrap();
    wait_for_warning(
        &bed,
        "backend_probe_failed",
        &["direct (192.0.2.100:80)", "to be2 timed out", "loopback interface"],
    );
    run_on_host(bed.host("be2"), "ip", &["address", "add", &own, "dev", "lo"]);
    wait_for_warning_to_clear(&bed, "backend_probe_failed");

    // A broadcast address is rejected as the SNAT address.
    let all = document.replace(&format!("\"{snat}\""), "\"192.0.2.255\"");
    let refused = bed.cluster.try_apply_config("lb1", &all).unwrap();
    assert!(!refused.status.success() && refused.stderr.contains("broadcast address"), "{refused:?}");
}

/// Simulates a host firewall that allows only the documented ports and therefore blocks HAProxy.
/// The VIP probes must detect this.
#[test]
fn vip_probe_detects_a_firewall_that_blocks_the_proxy() {
    const SITE_HOST_NAME: &str = "shop.example";
    let document = |lab: &Lab| {
        standard_web_cluster_config(lab).with_service(http_service::https_service(
            lab,
            "shop",
            0,
            "hosts = [\"shop.example\"]",
        ))
    };
    let (bed, _) = http_service::start_cluster(&[SITE_HOST_NAME], |_| (), document);
    assert_response_ends_with(&bed, vip(0), "https://shop.example/", &[], "\n200 2 ");
    wait_for_probe_result(&bed, "shop", Some(true));
    let rules = "table inet filter { chain input { type filter hook input priority 0; policy drop; ct state established,related accept; \
                 iif lo accept; icmp type echo-request accept; meta l4proto ipv6-icmp accept; tcp dport { 7800, 7801, 7803 } accept; \
                 udp dport { 7800, 7801 } accept; }; }";
    let owner = bed.wait_for_owner();
    run_on_host(bed.host(&owner), "nft", &[rules]);
    wait_for_probe_result(&bed, "shop", Some(false));
    wait_for_probe_result(&bed, "web", Some(true));
    let rule = "ip daddr 240.0.0.0/8 accept";
    wait_for_warning(&bed, "service_probe_failed", &["shop (192.0.2.100:443)", "firewall", rule]);
    let add: Vec<&str> =
        ["add", "rule", "inet", "filter", "input"].into_iter().chain(rule.split(' ')).collect();
    run_on_host(bed.host(&owner), "nft", &add);
    wait_for_probe_result(&bed, "shop", Some(true));
    assert_response_ends_with(&bed, vip(0), "https://shop.example/", &[], "\n200 2 ");
}

/// Simulates a wrong VLAN or a port blocked by spanning tree: the link is up, but no host is
/// reachable. The nodes have a separate cluster network, and the service network has no gateway.
#[test]
fn owner_with_a_blocked_switch_port_is_replaced_and_does_not_preempt() {
    let bed = TestBed::start_web_cluster(TestCpuDemand::Shared);
    let owner = bed.wait_for_owner();
    let plain = standard_web_cluster_config(&bed.cluster.lab).to_toml();
    let head = format!("[[group]]\nprefer = \"{owner}\"\npreempt = true\npreempt_delay_ms = 200\n");
    bed.cluster
        .try_apply_config("wit", &plain.replacen("[[group]]\n", &head, 1))
        .unwrap()
        .require_success("apply")
        .unwrap();
    let stream = bed.start_udp_stream();
    bed.cluster.lab.block_switch_port(&owner, SERVICE_SEGMENT).unwrap();
    let other = bed.wait_for_owner_other_than(&owner);
    assert!(stream.wait_for_replies(300, CLUSTER_STATE_WAIT_TIMEOUT), "{:?}", stream.report());
    let why = "no backend responds on the service network";
    bed.cluster
        .wait_for_status("wit", why, CLUSTER_STATE_WAIT_TIMEOUT, |s| {
            s.cluster.members.iter().any(|m| m.name == owner && m.unfit_reason.contains(why))
        })
        .unwrap();
    bed.cluster.wait_for_all_backends_up(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    // `preempt` must not move the group back while the port is still blocked.
    let epoch = |bed: &TestBed| bed.cluster.status("wit").unwrap().group(GROUP_NAME).unwrap().epoch;
    let before = epoch(&bed);
    assert!(stream.wait_for_replies(3000, CLUSTER_STATE_WAIT_TIMEOUT), "{:?}", stream.report());
    assert_eq!(
        (bed.wait_for_owner(), epoch(&bed)),
        (other, before),
        "the group moved back to the node with the blocked port"
    );
    bed.cluster.lab.unblock_switch_port(&owner, SERVICE_SEGMENT).unwrap();
    wait_for("the preferred node to own the group", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let now = bed.wait_for_owner();
        if now == owner { Ok(()) } else { Err(now) }
    })
    .unwrap();
}
