//! The settings of a Service, and changes of them.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use komainu_tests::kit::Client;
use serde_json::json;

use crate::fixture::{MODE_ANNOTATION, Site, VIPS_ANNOTATION, port, retry, service};

const CLIENT: [&str; 2] = ["192.0.2.10", "2001:db8::a"];

#[test]
#[ignore = "needs Kubernetes"]
fn services_follow_their_settings() {
    let site = &Site::start();
    site.deploy("web", 2);
    ports_protocols_and_types_change(site);
    both_policies_work_in_both_modes_and_families(site);
    source_ranges_and_affinity_apply(site);
    addresses_are_chosen_and_shared(site);
    invalid_services_get_events_and_block_nothing(site);
}

fn wait_for_echo(site: &Site, vip: IpAddr, port: u16) {
    retry("a UDP reply", || {
        let client = Client::new((vip, port).into()).on(site.bed.client()).timeout(Duration::from_secs(1));
        client.query(b"hello").map_err(|error| error.to_string())
    });
}

fn ports_protocols_and_types_change(site: &Site) {
    let began = Instant::now();
    site.apply(&[service("web", "web", json!({}), json!({}))]);
    let vip: IpAddr = "192.0.2.110".parse().unwrap();
    site.vip_probe((vip, 80)).wait_until_served();
    println!("a new Service responded {:?} after the start of kubectl", began.elapsed());
    assert_eq!(site.vips("web"), [vip]);

    let ports = json!([port("TCP", 81, 8080), port("UDP", 81, 7)]);
    site.apply(&[service("web", "web", json!({}), json!({ "ports": ports }))]);
    site.vip_probe((vip, 81)).wait_until_served();
    wait_for_echo(site, vip, 81);
    site.wait_until_closed((vip, 80));

    site.apply(&[service("web", "web", json!({}), json!({ "ports": ports, "type": "ClusterIP" }))]);
    site.wait_until_closed((vip, 81));
    site.apply(&[service("web", "web", json!({}), json!({}))]);
    site.vip_probe((vip, 80)).wait_until_served();
    site.kubectl("delete service web");
    site.wait_until_closed((vip, 80));
}

fn both_policies_work_in_both_modes_and_families(site: &Site) {
    site.deploy("single", 1);
    for (mode, policy) in [("nat", "Cluster"), ("nat", "Local"), ("dsr", "Local"), ("dsr", "Cluster")] {
        let spec = json!({
            "externalTrafficPolicy": policy, "ipFamilyPolicy": "RequireDualStack",
            "ports": [port("TCP", 80, 8080), port("UDP", 7, 7)], "allocateLoadBalancerNodePorts": mode == "nat",
        });
        site.apply(&[service("single", "single", json!({ MODE_ANNOTATION: mode }), spec)]);
        let vips = site.vips("single");
        assert_eq!(vips.len(), 2);
        for (vip, (client, snat)) in
            vips.into_iter().zip(CLIENT.into_iter().zip(["192.0.2.151", "2001:db8::151"]))
        {
            // With the policy Cluster, kube-proxy replaces the source address with the node's.
            retry(&format!("the source address in {mode} with {policy}"), || {
                for _ in 0..10 {
                    let seen = String::from_utf8(site.request((vip, 80))?.body).unwrap();
                    if (seen == client, seen == snat)
                        != (policy == "Local" && mode == "dsr", policy == "Local" && mode == "nat")
                    {
                        return Err(seen);
                    }
                }
                Ok(())
            });
            wait_for_echo(site, vip, 7);
        }
        site.wait_until_healthy();
    }
    site.kubectl("delete service/single deployment/single");
}

fn source_ranges_and_affinity_apply(site: &Site) {
    let apply = |range: &str, affinity: &str| {
        let spec = json!({
            "loadBalancerSourceRanges": [range], "sessionAffinity": affinity,
            "externalTrafficPolicy": "Local", "ipFamilyPolicy": "RequireDualStack",
        });
        site.apply(&[service("guarded", "web", json!({}), spec)]);
    };
    let wait_for_pod_count = |vip: IpAddr, count: usize| {
        retry(&format!("responses from {count} pods"), || {
            let pods = (0..30).map(|_| site.request((vip, 80)).map(|response| response.backend));
            let pods: BTreeSet<String> = pods.collect::<Result<_, _>>()?;
            (pods.len() == count).then_some(()).ok_or(format!("{pods:?}"))
        });
    };
    apply("192.0.2.8/29", "None");
    let vips = site.vips("guarded");
    wait_for_pod_count(vips[0], 2);
    site.request((vips[1], 80)).unwrap_err();
    site.wait_until_healthy();
    apply("192.0.2.8/29", "ClientIP");
    wait_for_pod_count(vips[0], 1);
    apply("2001:db8::/64", "None");
    site.vip_probe((vips[1], 80)).wait_until_served();
    site.wait_until_closed((vips[0], 80));
    site.kubectl("delete service guarded");
}

fn addresses_are_chosen_and_shared(site: &Site) {
    let vip: IpAddr = "192.0.2.117".parse().unwrap();
    let second = json!({ "loadBalancerIP": vip, "ports": [port("TCP", 81, 8080)], "loadBalancerClass": "komainu-lb.github.io/k8s" });
    site.apply(&[
        service("first", "web", json!({ "metallb.io/loadBalancerIPs": vip }), json!({})),
        service("second", "web", json!({}), second),
    ]);
    assert_eq!([site.vips("first"), site.vips("second")], [[vip], [vip]]);
    site.vip_probe((vip, 80)).wait_until_served();
    site.kubectl("delete service first");
    site.wait_until_closed((vip, 80));
    site.vip_probe((vip, 81)).wait_until_served();
}

fn invalid_services_get_events_and_block_nothing(site: &Site) {
    let too_many: Vec<String> = (0..1001).map(|n| format!("10.{}.{}.0/24", n / 256, n % 256)).collect();
    site.apply(&[
        service("outside", "web", json!({ VIPS_ANNOTATION: "192.0.2.200" }), json!({})),
        service("rejected", "web", json!({}), json!({ "loadBalancerSourceRanges": too_many })),
        service("foreign", "web", json!({}), json!({ "loadBalancerClass": "example.com/other" })),
        service("valid", "web", json!({}), json!({})),
    ]);
    site.vip_probe((site.vips("valid")[0], 80)).wait_until_served();
    let events = retry("two warnings", || {
        let events = site.kubectl("get events --no-headers --field-selector reason=SyncLoadBalancerFailed");
        if events.lines().count() == 2 { Ok(events) } else { Err(events) }
    });
    for (name, text) in [("service/outside", "not a VIP of group k8s"), ("service/rejected", "at most 1000")]
    {
        assert!(events.lines().any(|event| event.contains(name) && event.contains(text)), "{events}");
    }
    assert!(site.kubectl("get service foreign").contains("<pending>"));
    let before = site.write_counts();
    std::thread::sleep(Duration::from_secs(6));
    assert_eq!(site.write_counts(), before);
}
