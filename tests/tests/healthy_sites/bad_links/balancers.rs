//! The network of a site, and its two kinds of balancer.

use std::collections::BTreeSet;
use std::time::Instant;

use anyhow::Result;
use komainu_lab::Lab;
use komainu_lab::cluster::{
    CLUSTER_STATE_WAIT_TIMEOUT, Cluster, ClusterConfigBuilder, find_binary_under_test,
};
use komainu_lab::standard::{standard_service, web_group};
use komainu_lab::topology::{
    HostSpec, INSIDE_SEGMENT, REMOTE_SEGMENT, SERVICE_SEGMENT, StandardTopology, addr,
};
use komainu_tests::GROUP_NAME;
use komainu_tests::faults::Fault;
use komainu_tests::nftables::load_nftables_rules;

use super::clients::CLIENT_HOST;
use super::link::LINK_HOST;
use super::site::{SERVICE_PORT, Site};
use crate::komainu::TIMING_TOML;
use crate::network::link;

const CLIENT_SEGMENT: &str = "front";
/// These warnings are the true result of a crash.
const WARNINGS_AFTER_CRASH: [&str; 3] = ["no_redundancy", "no_standby", "node_unreachable"];

/// Builds the standard topology, with the bad link between the remote client and its router.
pub fn build_lab(site: &Site, is_pair: bool) -> Result<Lab> {
    let inside_count = if site.has_inside_backends() { 3 } else { 0 };
    let sizes = StandardTopology {
        service_segment_backend_count: 3 - inside_count,
        inside_segment_backend_count: inside_count,
        has_remote_client: true,
        balancer_count: 1 + u8::from(is_pair),
        has_witness: is_pair,
    };
    let mut topology = sizes.topology();
    topology.hosts.retain(|host| !["client", "watch"].contains(&host.name.as_str()));
    topology.segments.push(CLIENT_SEGMENT.into());
    topology.host_mut(CLIENT_HOST).links[0].segment = CLIENT_SEGMENT.into();
    let links = vec![link(REMOTE_SEGMENT, 0, None), link(CLIENT_SEGMENT, 1, None)];
    topology.hosts.push(HostSpec { name: LINK_HOST.into(), links, ..HostSpec::default() });
    let lab = Lab::build(&topology)?;
    // The link copies frames as they are, so they must have their final size and checksum.
    lab.hosts().try_for_each(|(_, host)| host.disable_checksum_offload())?;
    Ok(lab)
}

pub struct Komainu {
    cluster: Cluster,
    owner: String,
    /// The codes of the warnings that have a cause other than the traffic.
    expected_warnings: BTreeSet<String>,
}

impl Komainu {
    pub fn start(lab: Lab, site: &Site, service_toml: &str) -> Result<Komainu> {
        let document = configuration(&lab, site, service_toml);
        let mut cluster = Cluster::with_data_path(lab, find_binary_under_test()?, Some(site.data_path))?;
        cluster.node_names().iter().try_for_each(|node| cluster.append_node_config(node, TIMING_TOML))?;
        cluster.start_all()?;
        cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT)?;
        cluster.apply_config("lb1", &document)?;
        let owner = cluster.wait_for_owner(GROUP_NAME, CLUSTER_STATE_WAIT_TIMEOUT)?;
        cluster.wait_for_all_backends_up(CLUSTER_STATE_WAIT_TIMEOUT)?;
        let expected_warnings =
            cluster.status(&owner)?.warnings.into_iter().map(|warning| warning.code).collect();
        Ok(Komainu { cluster, owner, expected_warnings })
    }

    pub fn lab(&self) -> &Lab {
        &self.cluster.lab
    }

    pub fn crash_owner(&mut self) -> Result<Instant> {
        let crashed_at = Fault::Crash(self.owner.clone()).inject(&mut self.cluster)?;
        self.owner = if self.owner == "lb1" { "lb2" } else { "lb1" }.to_owned();
        self.expected_warnings.extend(WARNINGS_AFTER_CRASH.map(str::to_owned));
        Ok(crashed_at)
    }

    pub fn alarms(&self) -> Result<Vec<String>> {
        let warnings = self.cluster.status(&self.owner)?.warnings.into_iter();
        let alarms = warnings.filter(|warning| !self.expected_warnings.contains(&warning.code));
        Ok(alarms.map(|warning| format!("{}: {}", warning.code, warning.text)).collect())
    }
}

fn configuration(lab: &Lab, site: &Site, service_toml: &str) -> ClusterConfigBuilder {
    let mut document = ClusterConfigBuilder::default().with_group(web_group(lab));
    for protocol in ["tcp", "udp"] {
        let vip = site.service_address().ip();
        let mut service =
            standard_service(lab, protocol, vip, SERVICE_PORT, protocol, site.mode, SERVICE_PORT);
        service.extra_toml = match protocol == "udp" && site.schedules_each_datagram {
            true => format!("udp_flows = \"datagram\"\n{service_toml}"),
            false => format!("scheduler = \"{}\"\n{service_toml}", site.scheduler),
        };
        if site.mode == "tunnel" {
            let encapsulation = if site.seed % 8 < 4 { "ipip" } else { "gue" };
            service.extra_toml += &format!("\nencapsulation = \"{encapsulation}\"");
        }
        service.health_toml = "type = \"tcp\"\nrise = 1\n".to_owned();
        document = document.with_service(service);
    }
    document
}

/// Makes `lb1` a balancer that uses nftables DNAT in turn.
pub fn start_nftables(lab: &Lab, site: &Site) -> Result<()> {
    let host = lab.host("lb1");
    let family = usize::from(site.is_ipv6);
    let (prefix, forwarding, keyword) = match site.is_ipv6 {
        true => (addr::IPV4_AND_IPV6_PREFIX_LENGTHS.1, "ipv6/conf/all/forwarding", "ip6"),
        false => (addr::IPV4_AND_IPV6_PREFIX_LENGTHS.0, "ipv4/ip_forward", "ip"),
    };
    host.set_sysctl(forwarding, "1")?;
    let vip = site.service_address().ip();
    host.add_address(SERVICE_SEGMENT, vip, prefix)?;
    if site.has_inside_backends() {
        let inside_vip = addr::inside_segment_addresses(addr::FIRST_VIP_HOST_NUMBER)[family];
        host.add_address(INSIDE_SEGMENT, inside_vip, prefix)?;
    }
    let [first, second, third] = site.backend_names().map(|name| site.backend_address(lab.host(name)));
    let own_address = addr::service_segment_addresses(addr::node_ip_host_part(1))[family];
    let snat = if site.has_inside_backends() {
        String::new()
    } else {
        format!("ct status dnat snat to {own_address}")
    };
    let rules = format!(
        "table {keyword} balancer {{
            chain prerouting {{
                type nat hook prerouting priority dstnat
                {keyword} daddr {vip} dnat to numgen inc mod 3 map {{ 0: {first}, 1: {second}, 2: {third} }}
            }}
            chain postrouting {{
                type nat hook postrouting priority srcnat
                {snat}
            }}
        }}"
    );
    load_nftables_rules(host, &rules)
}
