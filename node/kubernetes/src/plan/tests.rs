//! Tests of the translation.

use komainu_proto::domain::{CheckType, DeadBackend, Protocol};
use serde_json::{Value, json};

use super::*;

const VIPS: &str = "komainu-lb.github.io/vips";

/// Both sides, with a controller that carries out each plan.
struct Site {
    options: Options<'static>,
    group: Group,
    active: Vec<domain::Service>,
    objects: Objects,
}

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn node(number: u8) -> Arc<Node> {
    let addresses = [format!("10.0.0.{number}"), format!("fd00::{number}")];
    let addresses = addresses.map(|address| json!({ "type": "InternalIP", "address": address }));
    let node = json!({ "metadata": { "name": format!("n{number}") }, "status": { "addresses": addresses } });
    Arc::new(serde_json::from_value(node).unwrap())
}

impl Site {
    fn new(nodes: u8) -> Site {
        let vips = ["192.0.2.1", "192.0.2.2", "192.0.2.3", "2001:db8::1"].map(ip).to_vec();
        Site {
            options: Options {
                cluster_id: "0123abcd",
                is_default: true,
                check_node_ports: false,
                skipped_nodes: Vec::new(),
            },
            group: Group { name: "k8s".into(), vips, ..Group::default() },
            active: Vec::new(),
            objects: Objects {
                services: Vec::new(),
                nodes: (1..=nodes).map(node).collect(),
                slices: Vec::new(),
            },
        }
    }

    /// Creates or replaces a Service on port 80, with `spec` merged into it. Its status stays.
    fn put(&mut self, name: &str, annotations: Value, spec: Value) {
        let mut whole = json!({ "type": "LoadBalancer", "ports": [{ "port": 80, "nodePort": 30080 }] });
        whole.as_object_mut().unwrap().extend(spec.as_object().unwrap().clone());
        let metadata = json!({ "name": name, "namespace": "shop", "annotations": annotations });
        let mut service: Service =
            serde_json::from_value(json!({ "metadata": metadata, "spec": whole })).unwrap();
        service.status = self.delete(name).and_then(|old| old.status.clone());
        self.objects.services.push(Arc::new(service));
    }

    fn delete(&mut self, name: &str) -> Option<Arc<Service>> {
        let at = self.objects.services.iter().position(|s| s.metadata.name.as_deref() == Some(name))?;
        Some(self.objects.services.remove(at))
    }

    fn publish(&mut self, name: &str, ingress: Value) {
        let mut service = Service::clone(&self.delete(name).unwrap());
        service.status = serde_json::from_value(json!({ "loadBalancer": { "ingress": ingress } })).unwrap();
        self.objects.services.push(Arc::new(service));
    }

    fn plan(&self) -> Plan {
        plan(&self.options, &self.group, &self.active, &self.objects)
    }

    /// Runs until nothing is left to write, and returns the problems by Service.
    fn settle(&mut self) -> BTreeMap<String, String> {
        for _ in 0..5 {
            let Plan { edits, reports } = self.plan();
            let name = |report: &Report| report.service.metadata.name.clone().unwrap();
            if edits.is_empty() && reports.iter().all(|report| report.new_ingress.is_none()) {
                return reports.iter().filter_map(|r| Some((name(r), r.problem.clone()?))).collect();
            }
            for Edit { put, remove, .. } in edits {
                self.active
                    .retain(|old| !remove.contains(&old.name) && put.iter().all(|new| new.name != old.name));
                self.active.extend(put);
            }
            for report in reports.iter().filter(|report| report.new_ingress.is_some()) {
                self.publish(&name(report), json!(report.new_ingress));
            }
        }
        panic!("the controller keeps writing");
    }

    fn status(&self, name: &str) -> String {
        let service =
            self.objects.services.iter().find(|s| s.metadata.name.as_deref() == Some(name)).unwrap();
        published_addresses(service).map(|vip| vip.to_string()).collect::<Vec<_>>().join(" ")
    }

    fn backends(&self) -> Vec<String> {
        self.active[0].backends.iter().map(|backend| backend.name.clone()).collect()
    }
}

fn local() -> Value {
    json!({ "externalTrafficPolicy": "Local", "healthCheckNodePort": 31000 })
}

#[test]
fn each_port_and_family_becomes_a_service_on_the_node_ports() {
    let mut site = Site::new(2);
    let ports =
        json!([{ "port": 53, "nodePort": 30053 }, { "port": 53, "nodePort": 30054, "protocol": "UDP" }]);
    site.put(
        "dns",
        json!({}),
        json!({ "ports": ports, "ipFamilies": ["IPv4", "IPv6"], "sessionAffinity": "ClientIP" }),
    );
    assert!(site.settle().is_empty());
    let summary = |s: &domain::Service| format!("{} {} {}", s.name, s.endpoint(), s.backends[1].endpoint());
    assert_eq!(
        site.active.iter().map(summary).collect::<Vec<_>>(),
        [
            "dns.shop.tcp53.0123abcd 192.0.2.1:53 10.0.0.2:30053",
            "dns.shop.udp53.0123abcd 192.0.2.1:53 10.0.0.2:30054",
            "dns.shop.tcp53v6.0123abcd [2001:db8::1]:53 [fd00::2]:30053",
            "dns.shop.udp53v6.0123abcd [2001:db8::1]:53 [fd00::2]:30054",
        ]
    );
    let udp = &site.active[1];
    assert_eq!(
        (udp.protocol, udp.health.port, udp.persistence_ms),
        (Protocol::Udp, Some(10256), Some(10_800_000))
    );
    assert_eq!(site.status("dns"), "192.0.2.1 2001:db8::1");
    assert_eq!(ingress(&site.objects.services[0])[0].ip_mode.as_deref(), Some("Proxy"));

    site.options.check_node_ports = true;
    site.settle();
    let checks: Vec<_> = site.active[..2].iter().map(|s| (s.health.kind, s.health.port)).collect();
    assert_eq!(checks, [(CheckType::Tcp, Some(30053)), (CheckType::Icmp, None)]);
}

#[test]
fn local_policy_with_dsr_keeps_connections_and_expects_one_node() {
    let mut site = Site::new(2);
    site.put("web", json!({ "komainu-lb.github.io/mode": "dsr" }), local());
    site.settle();
    let web = &site.active[0];
    assert_eq!((web.mode, web.backends[0].port, web.health.port), (Mode::Dsr, 80, Some(31000)));
    assert_eq!((web.dead_backend, web.expected_backends), (DeadBackend::Keep, Some(1)));
    assert_eq!(ingress(&site.objects.services[0])[0].ip_mode.as_deref(), Some("VIP"));
}

#[test]
fn source_ranges_admit_nobody_of_a_family_that_they_omit() {
    let annotation = json!({ "service.beta.kubernetes.io/load-balancer-source-ranges": "10.1.2.3/8" });
    let mut dual = json!({ "ipFamilies": ["IPv4", "IPv6"] });
    for (annotations, ranges) in [(annotation, json!([])), (json!({}), json!([" 10.0.0.0/8 ", "10.0.0.0/8"]))]
    {
        let mut site = Site::new(1);
        dual["loadBalancerSourceRanges"] = ranges;
        site.put("web", annotations, dual.clone());
        site.settle();
        assert!(
            site.active[0].allows_client(ip("10.9.9.9"), |_| None)
                && !site.active[0].allows_client(ip("11.0.0.1"), |_| None)
        );
        assert!(!site.active[1].allows_client(ip("2001:db8::9"), |_| None));
    }
}

#[test]
fn addresses_survive_other_services_and_the_loss_of_either_record() {
    let mut site = Site::new(1);
    ["a", "b", "c"].into_iter().for_each(|name| site.put(name, json!({}), json!({})));
    site.settle();
    site.delete("a");
    site.publish("b", json!([]));
    site.settle();
    site.active.clear();
    site.put("a2", json!({}), json!({}));
    site.put("a3", json!({}), json!({}));
    assert!(site.settle()["a3"].contains("no free IPv4 address"));
    assert_eq!(["a2", "b", "c"].map(|name| site.status(name)), ["192.0.2.1", "192.0.2.2", "192.0.2.3"]);
}

#[test]
fn address_is_shared_only_by_agreement_and_on_different_ports() {
    let mut site = Site::new(1);
    let (named, mail) =
        (json!({ VIPS: "192.0.2.1" }), json!({ "ports": [{ "port": 25, "nodePort": 30025 }] }));
    site.put("web", json!({}), json!({}));
    site.settle();
    site.put("mail", named.clone(), mail);
    assert!(site.settle()["mail"].contains("both must name it"));
    site.put("web", json!({}), json!({ "loadBalancerIP": "192.0.2.1" }));
    site.put("a-thief", named, json!({}));
    let problems = site.settle();
    assert!(problems.len() == 1 && problems["a-thief"].contains("port 80/tcp"), "{problems:?}");
    assert_eq!(["web", "mail", "a-thief"].map(|name| site.status(name)), ["192.0.2.1", "192.0.2.1", ""]);

    site.put("web", json!({ VIPS: "192.0.2.3" }), json!({}));
    assert!(site.settle().is_empty());
    assert_eq!(["web", "a-thief"].map(|name| site.status(name)), ["192.0.2.3", "192.0.2.1"]);
}

#[test]
fn invalid_service_keeps_what_it_has_and_blocks_no_other() {
    let sctp = json!({ "ports": [{ "port": 80, "nodePort": 30080, "protocol": "SCTP" }] });
    for (annotations, spec, expected) in [
        (json!({ VIPS: "192.0.2.99" }), json!({}), "not a VIP of group k8s"),
        (json!({ VIPS: "web" }), json!({}), "not an IP address"),
        (json!({ VIPS: "2001:db8::1" }), json!({}), "ipFamilies"),
        (json!({ "komainu-lb.github.io/vip": "192.0.2.1" }), json!({}), "unknown annotation"),
        (json!({ "komainu-lb.github.io/mode": "http" }), json!({}), "use nat or dsr"),
        (json!({}), sctp, "SCTP"),
        (json!({}), json!({ "ports": [{ "port": 80 }] }), "no nodePort"),
        (json!({}), json!({ "loadBalancerSourceRanges": ["10.0.0.0/33"] }), "not a network"),
    ] {
        let mut site = Site::new(1);
        site.put("web", json!({}), json!({}));
        site.settle();
        let before = site.active[0].clone();
        site.put("web", annotations, spec);
        site.put("zoo", json!({}), json!({}));
        let problems = site.settle();
        assert!(problems.len() == 1 && problems["web"].contains(expected), "{problems:?}");
        assert_eq!((&site.active[0], site.status("zoo").as_str()), (&before, "192.0.2.2"));
    }
}

#[test]
fn services_of_other_clusters_classes_and_balancers_are_left_alone() {
    let mut site = Site::new(1);
    site.put("web", json!({}), json!({}));
    site.settle();
    let first_cluster = site.active.clone();
    (site.options.cluster_id, site.objects.services) = ("4567ef01", Vec::new());
    site.put("web", json!({}), json!({}));
    site.put("named", json!({ VIPS: "192.0.2.1" }), json!({ "ports": [{ "port": 25, "nodePort": 30025 }] }));
    site.put("class", json!({}), json!({ "loadBalancerClass": "example.com/other" }));
    site.put("metallb", json!({}), json!({}));
    site.publish("metallb", json!([{ "ip": "198.51.100.1" }]));
    let problems = site.settle();
    assert!(
        problems["named"].contains("outside this cluster") && problems["metallb"].contains("another load")
    );
    assert_eq!(["web", "class", "metallb"].map(|name| site.status(name)), ["192.0.2.2", "", "198.51.100.1"]);

    // A controller that is no longer the default keeps the Services that it already serves.
    let before = site.active.clone();
    site.options.is_default = false;
    site.settle();
    assert_eq!((&site.active, &before[..1]), (&before, &first_cluster[..]));
    site.put("own", json!({}), json!({ "loadBalancerClass": "komainu-lb.github.io/k8s" }));
    site.settle();
    assert_eq!(site.status("own"), "192.0.2.3");
}

#[test]
fn preferred_dual_stack_does_without_a_family_that_the_group_lacks() {
    let mut site = Site::new(1);
    site.group.vips.pop();
    for policy in ["PreferDualStack", "RequireDualStack"] {
        site.put(
            &policy.to_lowercase(),
            json!({}),
            json!({ "ipFamilies": ["IPv6", "IPv4"], "ipFamilyPolicy": policy }),
        );
    }
    assert!(site.settle()["requiredualstack"].contains("no free IPv6 address"));
    assert_eq!((site.status("preferdualstack").as_str(), site.active.len()), ("192.0.2.1", 1));
}

#[test]
fn long_names_fit_and_stay_distinct() {
    let mut site = Site::new(1);
    Arc::make_mut(&mut site.objects.nodes[0]).metadata.name = Some("n".repeat(200));
    ["a", "b"]
        .into_iter()
        .for_each(|end| site.put(&format!("{}{end}", "x".repeat(62)), json!({}), json!({})));
    site.settle();
    assert_eq!(site.active.len(), 2);
    assert!(
        site.active.iter().all(|s| s.name.len() <= 63 && s.backends[0].name.len() == 63),
        "{:?}",
        site.active
    );
}

#[test]
fn nodes_of_a_large_cluster_stay_until_they_are_deleted_or_excluded() {
    let mut site = Site::new(40);
    site.put("web", json!({}), json!({}));
    site.settle();
    let before = site.backends();
    assert_eq!(before.len(), 16);
    site.objects.nodes.extend((41..=100).map(node));
    assert!(site.plan().edits.is_empty());

    let excluded =
        site.objects.nodes.iter_mut().find(|n| n.metadata.name.as_ref() == Some(&before[0])).unwrap();
    let label = ("node.kubernetes.io/exclude-from-external-load-balancers".to_owned(), String::new());
    Arc::make_mut(excluded).metadata.labels = Some([label].into());
    site.settle();
    let after = site.backends();
    assert!(
        after.len() == 16 && !after.contains(&before[0]) && before[1..].iter().all(|n| after.contains(n))
    );

    site.objects.nodes.clear();
    assert!(site.settle()["web"].contains("no node"));
    assert_eq!(site.backends(), after);
}

#[test]
fn local_policy_in_a_large_cluster_uses_all_nodes_until_the_checks_become_too_many() {
    let mut site = Site::new(40);
    site.put("web", json!({}), local());
    site.settle();
    assert_eq!(site.backends().len(), 40);
    let mut others = local();
    others["loadBalancerClass"] = json!("another");
    (0..600).for_each(|n| site.put(&format!("other{n}"), json!({}), others.clone()));
    let slice = |namespace: &str, nodes: &[&str]| {
        let endpoints =
            nodes.iter().map(|n| json!({ "addresses": [], "nodeName": n, "conditions": { "ready": false } }));
        let metadata = json!({ "namespace": namespace, "labels": { "kubernetes.io/service-name": "web" } });
        let slice = json!({ "metadata": metadata, "addressType": "IPv4", "endpoints": endpoints.collect::<Vec<_>>() });
        Arc::new(serde_json::from_value(slice).unwrap())
    };
    site.objects.slices = vec![slice("shop", &["n7"]), slice("shop", &["n30"]), slice("other", &["n9"])];
    site.settle();
    assert_eq!(site.backends(), ["n7", "n30"]);
}

#[test]
fn report_names_the_excluded_node_of_the_only_pod() {
    let mut site = Site::new(3);
    site.put("web", json!({}), local());
    let metadata = json!({ "namespace": "shop", "labels": { "kubernetes.io/service-name": "web" } });
    let endpoints = json!([{ "addresses": [], "nodeName": "n1" }]);
    let slice = json!({ "metadata": metadata, "addressType": "IPv4", "endpoints": endpoints });
    site.objects.slices = vec![Arc::new(serde_json::from_value(slice).unwrap())];
    assert_eq!(site.plan().reports[0].excluded_hosts, None);
    let label = ("node.kubernetes.io/exclude-from-external-load-balancers".to_owned(), String::new());
    Arc::make_mut(&mut site.objects.nodes[0]).metadata.labels = Some([label].into());
    assert!(site.plan().reports[0].excluded_hosts.as_ref().unwrap().contains("node n1, which has the label"));
}

#[test]
fn invalid_vip_or_annotation_does_not_hold_up_other_changes() {
    for annotations in
        [json!({ VIPS: "192.0.2.99" }), json!({ VIPS: "web" }), json!({ "komainu-lb.github.io/mod": "nat" })]
    {
        let mut site = Site::new(1);
        site.put("web", json!({}), json!({}));
        site.settle();
        site.objects.nodes = vec![node(2)];
        site.put("web", annotations, json!({ "loadBalancerSourceRanges": ["10.0.0.0/8"] }));
        assert!(!site.settle()["web"].contains(FROZEN_NOTE));
        assert_eq!((site.status("web").as_str(), site.backends()), ("192.0.2.1", vec!["n2".to_owned()]));
        assert!(!site.active[0].allows_client(ip("11.0.0.1"), |_| None));
        site.put("web", json!({}), json!({ "ports": [{ "port": 80 }] }));
        assert!(site.settle()["web"].contains(FROZEN_NOTE));
    }
}

#[test]
fn restored_backup_changes_no_address() {
    let recreate = |site: &mut Site, names: &[&str]| {
        site.objects.services.clear();
        site.settle();
        for name in names {
            site.put(name, json!({}), json!({}));
            site.settle();
        }
    };
    for later in [&["b", "a"][..], &["c", "a", "b"], &["c", "b"]] {
        let mut site = Site::new(1);
        recreate(&mut site, &["a", "b"]);
        let backup = site.active.clone();
        recreate(&mut site, later);
        site.active = backup;
        assert!(site.settle().is_empty(), "{later:?}");
        for (name, vip) in later.iter().zip(["192.0.2.1", "192.0.2.2", "192.0.2.3"]) {
            let service = site.active.iter().find(|service| service.name.starts_with(name)).unwrap();
            assert_eq!((site.status(name).as_str(), service.vip), (vip, ip(vip)), "{later:?}");
        }
    }
}

#[test]
fn wrong_status_does_not_take_the_address_of_another_service() {
    let mut site = Site::new(1);
    ["a", "b"].into_iter().for_each(|name| site.put(name, json!({}), json!({})));
    site.settle();
    site.publish("a", json!([{ "ip": "192.0.2.2" }]));
    assert!(site.settle().is_empty());
    assert_eq!(["a", "b"].map(|name| site.status(name)), ["192.0.2.1", "192.0.2.2"]);
}

#[test]
fn service_without_a_class_survives_a_controller_that_is_not_the_default() {
    let mut site = Site::new(2);
    site.put("old", json!({}), json!({}));
    site.settle();
    site.options.is_default = false;
    site.put("new", json!({}), json!({}));
    site.settle();
    assert_eq!((site.active.len(), site.status("new").as_str()), (1, ""));
    site.put("old", json!({}), json!({ "type": "ClusterIP" }));
    site.settle();
    assert_eq!(site.active, []);
}

#[test]
fn annotations_of_metallb_and_kube_vip_choose_an_address_but_move_none() {
    for name in
        ["metallb.io/loadBalancerIPs", "metallb.universe.tf/loadBalancerIPs", "kube-vip.io/loadbalancerIPs"]
    {
        let mut site = Site::new(2);
        site.put("web", json!({ name: "192.0.2.3" }), json!({}));
        assert!(site.settle().is_empty());
        site.put("web", json!({ name: "192.0.2.2" }), json!({}));
        assert!(site.settle()["web"].contains("keeps 192.0.2.3"));
        assert_eq!(site.status("web"), "192.0.2.3");
    }
}

#[test]
fn services_with_one_sharing_key_and_different_ports_share_an_address() {
    let mut site = Site::new(2);
    for (name, key, port) in [("a", "dns", 53), ("b", "dns", 54), ("c", "dns", 53), ("d", "other", 55)] {
        let ports = json!({ "ports": [{ "port": port, "nodePort": 30000 }] });
        site.put(name, json!({ "metallb.io/allow-shared-ip": key }), ports);
        assert!(site.settle().is_empty());
    }
    let expected = ["192.0.2.1", "192.0.2.1", "192.0.2.2", "192.0.2.3"];
    assert_eq!(["a", "b", "c", "d"].map(|name| site.status(name)), expected);
    // In a migration, only the statuses have the addresses.
    site.active.clear();
    assert!(site.settle().is_empty());
    assert_eq!(["a", "b", "c", "d"].map(|name| site.status(name)), expected);
}

#[test]
fn local_service_fails_open_only_to_nodes_with_a_serving_pod() {
    let mut site = Site::new(2);
    site.put("web", json!({}), local());
    for is_serving in [true, false] {
        let slice = json!({
            "metadata": { "namespace": "shop", "labels": { "kubernetes.io/service-name": "web" } },
            "addressType": "IPv4",
            "endpoints": [{ "addresses": [], "nodeName": "n2", "conditions": { "ready": false, "serving": is_serving } }],
        });
        site.objects.slices = vec![Arc::new(serde_json::from_value(slice).unwrap())];
        site.settle();
        assert_eq!(site.active[0].fail_open, is_serving);
        assert_eq!(
            Vec::from_iter(site.active[0].backends.iter().map(|node| node.backup)),
            [is_serving, false]
        );
    }
}
