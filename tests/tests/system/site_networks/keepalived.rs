//! Measures keepalived on the cuts of [`super::cuts`]. Each group is a sync group with a VRRP instance on
//! each of its networks, and nftables forwards to the backends.

use std::fmt::Write as _;
use std::time::Duration;

use komainu_lab::cluster::CLUSTER_STATE_WAIT_TIMEOUT;
use komainu_lab::standard::BACKEND_HTTP_PORT;
use komainu_tests::keepalived::{Instance, Keepalived};
use komainu_tests::nftables::load_nftables_rules;

use super::dmz::BALANCERS;
use super::three_groups::{CutKind, RECOVERY_DEADLINE, ThreeGroups, all_cuts, groups};

/// After this time, the preferred balancer has all groups again.
const PREEMPTION_TIME: Duration = Duration::from_secs(5);

fn start_keepalived(fixture: &ThreeGroups, node: &str) -> Keepalived {
    let host = fixture.site.bed.host(node);
    let priority = if node == BALANCERS[0] { 150 } else { 100 };
    let mut config = String::new();
    let mut dnat = String::new();
    for (id, group) in (1..).zip(groups()) {
        let mut instances = String::new();
        for network in group.networks {
            let interface = &host.interface_on_segment(network).name;
            let (addresses, lines) = &match *network == group.networks[0] {
                true => (
                    group.vips[0].to_string(),
                    format!("virtual_ipaddress_excluded {{\n{}\n}}", group.vips[1]),
                ),
                false => ("10.20.0.161".to_owned(), String::new()),
            };
            let name = &format!("{interface}_{id}");
            let _ = writeln!(instances, "{name}");
            config += &Instance { name, interface, router_id: id, priority, addresses, lines }.to_string();
        }
        let _ = writeln!(config, "vrrp_sync_group {} {{\ngroup {{\n{instances}}}\n}}", group.name);
        for (family, keyword) in ["ip", "ip6"].into_iter().enumerate() {
            let backend = std::net::SocketAddr::new(group.backends[family], BACKEND_HTTP_PORT);
            let _ = writeln!(
                dnat,
                "{keyword} daddr {} tcp dport 81-82 dnat {keyword} to {backend}",
                group.vips[family]
            );
        }
    }
    // The kernel routes a reply before it restores the VIP, so a mark replaces the source rule.
    let rules = format!(
        "table inet t {{
            chain marks {{ type filter hook prerouting priority mangle; iifname eth3 ct mark set 1; ct direction reply meta mark set ct mark; }}
            chain requests {{ type nat hook prerouting priority dstnat; {dnat} }}
            chain sources {{ type nat hook postrouting priority srcnat; ct status dnat masquerade; }}
        }}"
    );
    load_nftables_rules(host, &rules).unwrap();
    for (option, sysctl) in [("-4", "ipv4/ip_forward"), ("-6", "ipv6/conf/all/forwarding")] {
        host.set_sysctl(sysctl, "1").unwrap();
        fixture.site.ip(node, option, "rule add fwmark 1 lookup 100");
    }
    let mut keepalived = Keepalived::configure(&fixture.site.bed.cluster.lab, node, &config).unwrap();
    keepalived.start().unwrap();
    keepalived
}

#[test]
#[ignore = "benchmark"]
fn compare_keepalived_on_the_same_cuts() {
    let mut fixture = ThreeGroups::new();
    // VRRP has two masters during a cut.
    fixture.site.bed.stop_vip_monitor();
    let _daemons = BALANCERS.map(|node| start_keepalived(&fixture, node));
    for kind in [CutKind::Link, CutKind::BehindLiveLink] {
        // The other cases mirror these, and the first balancer is always the master.
        for cuts in all_cuts().into_iter().filter(|cuts| cuts[0].0 == BALANCERS[0]) {
            std::thread::sleep(PREEMPTION_TIME);
            fixture.time_until_served(&[], 2 * CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
            fixture.set_cuts(&cuts, kind, true);
            println!(
                "keepalived {kind:?} {cuts:?}: {:.1?}",
                fixture.time_until_served(&cuts, RECOVERY_DEADLINE).ok()
            );
            fixture.set_cuts(&cuts, kind, false);
        }
    }
}
