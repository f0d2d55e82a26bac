//! Builds a topology from network namespaces, injects network faults, and cleans up afterwards.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::{Mutex, PoisonError};

use crate::bpf::{DropRule, attach_xdp, disable_tx_checksum, load_drop_program, load_xdp_pass_program};
use crate::error::{LabError, Result};
use crate::host::{Host, Interface, mac_string};
use crate::net::{Netlink, with_netlink, write_sysctl_in_current_ns};
use crate::netns::Namespace;
use crate::topology::{HostSpec, Topology};
use crate::workdir::WorkDir;

/// The maximum lengths of host names and network segment names. Linux limits an interface name to
/// 15 characters. The longest name has the form `host.segment~`, where `~` marks the veth peer of a
/// switch port.
const MAX_HOST_NAME_LEN: usize = 6;
const MAX_SEGMENT_NAME_LEN: usize = 7;

/// Network namespaces connected by veth pairs. Everything is removed when the lab is dropped or the
/// process dies.
#[derive(Debug)]
pub struct Lab {
    switch_namespace: Namespace,
    segments: Vec<String>,
    hosts: BTreeMap<String, Host>,
    // The active packet loss rules, keyed by receiving host and network segment. Each rule names a
    // sending host and a drop probability.
    loss_rules: Mutex<BTreeMap<(String, String), Vec<LossRule>>>,
    // Pass-through XDP programs attached to switch ports, by port index.
    xdp_pass_programs_by_port: Mutex<BTreeMap<u32, OwnedFd>>,
    dir: WorkDir,
}

#[derive(Clone, Debug)]
struct LossRule {
    source_host: String,
    drop_probability: u32,
}

impl Lab {
    /// Builds `topology`.
    ///
    /// # Errors
    /// Fails if privileges are missing (the message lists them), the topology is inconsistent, or
    /// the kernel rejects a request.
    pub fn build(topology: &Topology) -> Result<Lab> {
        validate_topology_names(topology)?;
        let dir = WorkDir::create()?;
        let switch = Namespace::create("switch")?;
        switch.run(disable_bridge_netfilter)?;
        let mut namespaces = BTreeMap::new();
        for host in &topology.hosts {
            let ns = Namespace::create(&host.name)?;
            set_initial_sysctls(&ns, host)?;
            namespaces.insert(host.name.clone(), ns);
        }
        let ports =
            with_netlink(&switch, async |netlink| create_links(netlink, topology, &namespaces).await)?;
        let mut hosts = BTreeMap::new();
        for (number, spec) in topology.hosts.iter().enumerate() {
            let ns = namespaces[&spec.name].clone();
            let ports = &ports;
            let links = with_netlink(&ns, async |netlink| {
                configure_host(netlink, spec, number, topology, ports).await
            })?;
            hosts.insert(spec.name.clone(), Host { network_namespace: ns, links });
        }
        Ok(Lab {
            switch_namespace: switch,
            segments: topology.segments.clone(),
            hosts,
            loss_rules: Mutex::default(),
            xdp_pass_programs_by_port: Mutex::default(),
            dir,
        })
    }

    /// Returns the directory for this lab's files, which is removed with the lab.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Keeps the directory after the lab is dropped, for debugging a failure.
    pub fn keep_dir(&self) {
        self.dir.keep_on_drop();
    }

    /// Returns the host called `name`.
    ///
    /// # Panics
    /// Panics if there is no such host, which is a bug in the caller.
    pub fn host(&self, name: &str) -> &Host {
        self.hosts.get(name).unwrap_or_else(|| {
            panic!("the lab has no host \"{name}\" (available: {:?})", self.hosts.keys().collect::<Vec<_>>())
        })
    }

    /// Returns all hosts with their names.
    pub fn hosts(&self) -> impl Iterator<Item = (&str, &Host)> {
        self.hosts.iter().map(|(name, host)| (name.as_str(), host))
    }

    /// Returns the name of the host that has this MAC address, or the formatted address if no host
    /// has it.
    pub fn host_name_for_mac(&self, mac: [u8; 6]) -> String {
        self.hosts
            .iter()
            .find(|(_, h)| h.links.iter().any(|l| l.mac == mac))
            .map_or_else(|| mac_string(mac), |(name, _)| name.clone())
    }

    /// Prepares the network so that `hosts` can run XDP programs. Their switch ports get a
    /// pass-through XDP program, which a veth needs to receive frames from its peer's XDP program.
    /// Checksum offload is disabled on every host, because XDP programs would otherwise see
    /// incomplete checksums.
    ///
    /// # Errors
    /// Fails if the kernel rejects a request.
    pub fn prepare_for_xdp(&self, hosts: &[&str]) -> Result<()> {
        for host in self.hosts.values() {
            host.disable_checksum_offload()?;
        }
        let program = load_xdp_pass_program()?;
        let mut xdp_pass_links =
            self.xdp_pass_programs_by_port.lock().unwrap_or_else(PoisonError::into_inner);
        for host in hosts {
            for link in &self.host(host).links {
                xdp_pass_links.insert(
                    link.switch_port_index,
                    self.switch_namespace.run(|| attach_xdp(&program, link.switch_port_index))?,
                );
            }
        }
        Ok(())
    }

    /// Unplugs the cable between `host` and `segment`. Both ends lose carrier.
    ///
    /// # Errors
    /// Fails if the kernel rejects the request.
    pub fn unplug_cable(&self, host: &str, segment: &str) -> Result<()> {
        self.set_port_up(host, segment, false)
    }

    /// Reconnects the cable between `host` and `segment`.
    ///
    /// # Errors
    /// Fails if the kernel rejects the request.
    pub fn plug_cable(&self, host: &str, segment: &str) -> Result<()> {
        self.set_port_up(host, segment, true)
    }

    /// Drops all traffic between `host` and `segment` while the link stays up. This simulates a
    /// wrong VLAN or spanning tree convergence. Filters drop the traffic, because a bridge without
    /// STP would immediately unblock a blocked port.
    ///
    /// # Errors
    /// Fails if the kernel rejects a filter.
    pub fn block_switch_port(&self, host: &str, segment: &str) -> Result<()> {
        self.other_hosts_on_segment(host, segment).try_for_each(|other| self.partition(host, other, segment))
    }

    /// Reverts [`Lab::block_switch_port`].
    ///
    /// # Errors
    /// Fails if the kernel rejects the request.
    pub fn unblock_switch_port(&self, host: &str, segment: &str) -> Result<()> {
        self.other_hosts_on_segment(host, segment)
            .try_for_each(|other| self.heal_partition(host, other, segment))
    }

    fn other_hosts_on_segment<'a>(
        &'a self,
        host: &'a str,
        segment: &'a str,
    ) -> impl Iterator<Item = &'a str> {
        let others = self.hosts().filter(move |(name, _)| *name != host);
        others.filter(move |(_, h)| h.links.iter().any(|l| l.segment == segment)).map(|(name, _)| name)
    }

    fn set_port_up(&self, host: &str, segment: &str, up: bool) -> Result<()> {
        let port = self.host(host).interface_on_segment(segment).switch_port_index;
        with_netlink(&self.switch_namespace, async |netlink| netlink.set_link_up(port, up).await)
    }

    /// Removes the interface of `host` on `segment`, as if the network card were pulled or its
    /// driver unloaded.
    ///
    /// # Errors
    /// Fails if the kernel rejects the request.
    pub fn remove_interface(&self, host: &str, segment: &str) -> Result<()> {
        let host = self.host(host);
        let index = host.interface_on_segment(segment).index;
        with_netlink(&host.network_namespace, async |netlink| netlink.remove_link(index).await)
    }

    /// Recreates a removed interface with the same name, MAC address and IP addresses, but with a
    /// new interface index. Only connected routes are restored. [`Host`]s cloned earlier still
    /// refer to the old interface.
    ///
    /// # Errors
    /// Fails if the kernel rejects the request, e.g. because the interface still exists.
    pub fn restore_removed_interface(&mut self, host: &str, segment: &str) -> Result<()> {
        let ns = self.host(host).network_namespace.clone();
        let old = self.host(host).interface_on_segment(segment).clone();
        let port = format!("{host}.{segment}");
        with_netlink(&self.switch_namespace, async |netlink| {
            let bridge = netlink.interface_index(segment).await?;
            // Reuse the removed switch port's interface index, so that running packet captures also
            // see the new port.
            netlink.add_veth_to_bridge(&port, Some(old.switch_port_index), bridge, &old.name, &ns).await
        })?;
        let index = with_netlink(&ns, async |netlink| {
            let index = netlink.interface_index(&old.name).await?;
            netlink.configure_link(index, old.mac, None).await?;
            netlink.set_link_up(index, true).await?;
            for &(address, prefix) in &old.addresses {
                netlink.add_address(index, address, prefix).await?;
            }
            Ok(index)
        })?;
        let xdp_pass_links = self.xdp_pass_programs_by_port.get_mut().unwrap_or_else(PoisonError::into_inner);
        if !xdp_pass_links.is_empty() {
            ns.run(|| disable_tx_checksum(&old.name))?;
        }
        if let Some(xdp_pass_links) = xdp_pass_links.get_mut(&old.switch_port_index) {
            *xdp_pass_links =
                self.switch_namespace.run(|| attach_xdp(&load_xdp_pass_program()?, old.switch_port_index))?;
        }
        let links = self.hosts.get_mut(host).map(|h| &mut h.links);
        if let Some(link) = links.into_iter().flatten().find(|l| l.segment == segment) {
            link.index = index;
        }
        Ok(())
    }

    /// Drops frames from `from` to `to` on `segment`, in this direction only.
    ///
    /// # Errors
    /// Fails if the kernel rejects the filter.
    pub fn partition_one_way(&self, from: &str, to: &str, segment: &str) -> Result<()> {
        self.set_packet_loss(from, to, segment, 1.0)
    }

    /// Drops frames between `a` and `b` on `segment` in both directions. Both can still reach other
    /// hosts.
    ///
    /// # Errors
    /// Fails if the kernel rejects the filter.
    pub fn partition(&self, a: &str, b: &str, segment: &str) -> Result<()> {
        self.partition_one_way(a, b, segment)?;
        self.partition_one_way(b, a, segment)
    }

    /// Reverts [`Lab::partition`], [`Lab::partition_one_way`] or [`Lab::set_packet_loss`] between `a` and `b`, in both
    /// directions.
    ///
    /// # Errors
    /// Fails if the kernel rejects the request.
    pub fn heal_partition(&self, a: &str, b: &str, segment: &str) -> Result<()> {
        self.set_packet_loss(a, b, segment, 0.0)?;
        self.set_packet_loss(b, a, segment, 0.0)
    }

    /// Randomly drops a fraction (0.0..=1.0) of the frames that `from` sends to `to` on `segment`.
    ///
    /// # Errors
    /// Fails if the kernel rejects the filter.
    pub fn set_packet_loss(&self, from: &str, to: &str, segment: &str, share: f64) -> Result<()> {
        // Panic unless both hosts are on the segment. Otherwise the filter would silently have no
        // effect.
        self.host(from).interface_on_segment(segment);
        let port = self.host(to).interface_on_segment(segment).switch_port_index;
        let mut faults = self.loss_rules.lock().unwrap_or_else(PoisonError::into_inner);
        let list = faults.entry((to.to_owned(), segment.to_owned())).or_default();
        list.retain(|f| f.source_host != from);
        if share > 0.0 {
            let threshold = (share.min(1.0) * f64::from(u32::MAX)) as u32;
            list.push(LossRule { source_host: from.to_owned(), drop_probability: threshold });
        }
        let rules: Vec<DropRule> = list
            .iter()
            .map(|f| DropRule {
                mac: self.host(&f.source_host).interface_on_segment(segment).mac,
                drop_probability: f.drop_probability,
            })
            .collect();
        let program = if rules.is_empty() { None } else { Some(load_drop_program(&rules)?) };
        with_netlink(&self.switch_namespace, async |mut netlink| {
            netlink.set_egress_filter(port, program).await
        })
    }

    /// Describes the topology as text, with one line per host.
    pub fn describe(&self) -> String {
        let mut text = String::new();
        for (name, host) in &self.hosts {
            let links: Vec<String> = host
                .links
                .iter()
                .map(|l| {
                    let addresses: Vec<String> =
                        l.addresses.iter().map(|(a, p)| format!("{a}/{p}")).collect();
                    format!("{} on {} ({}, {})", l.name, l.segment, addresses.join(", "), mac_string(l.mac))
                })
                .collect();
            let _ = writeln!(text, "{name:<7} {}", links.join("; "));
        }
        text
    }

    /// Returns the namespace that contains all switches.
    pub(crate) fn switch_namespace(&self) -> &Namespace {
        &self.switch_namespace
    }

    /// Returns the names of the segments.
    pub fn segments(&self) -> &[String] {
        &self.segments
    }
}

impl Drop for Lab {
    /// Removes the eBPF links that killed nodes left pinned in bpffs. No later daemon can reuse
    /// them, because their network namespaces are about to be destroyed.
    fn drop(&mut self) {
        use std::os::unix::fs::MetadataExt;
        for host in self.hosts.values() {
            if let Ok(namespace) = host.run_in_namespace(|| std::fs::metadata("/proc/thread-self/ns/net")) {
                let _ = std::fs::remove_dir_all(format!("/sys/fs/bpf/komainu/net-{}", namespace.ino()));
            }
        }
    }
}

fn validate_topology_names(topology: &Topology) -> Result<()> {
    let long = |what: &str, name: &str, most: usize| {
        Err(LabError::InvalidTopology(format!(
            "{what} name \"{name}\" is empty or longer than {most} characters"
        )))
    };
    for segment in &topology.segments {
        if segment.is_empty() || segment.len() > MAX_SEGMENT_NAME_LEN {
            return long("segment", segment, MAX_SEGMENT_NAME_LEN);
        }
    }
    let mut seen = std::collections::BTreeSet::new();
    for host in &topology.hosts {
        if host.name.is_empty() || host.name.len() > MAX_HOST_NAME_LEN {
            return long("host", &host.name, MAX_HOST_NAME_LEN);
        }
        if !seen.insert(&host.name) {
            return Err(LabError::InvalidTopology(format!("duplicate host name \"{}\"", host.name)));
        }
        for link in &host.links {
            if !topology.segments.contains(&link.segment) && !topology.direct_cables.contains(&link.segment) {
                return Err(LabError::NotFound {
                    what: "segment",
                    name: link.segment.clone(),
                    known: topology.segments.join(", "),
                });
            }
        }
    }
    for cable in &topology.direct_cables {
        if cable.is_empty() || cable.len() > MAX_SEGMENT_NAME_LEN {
            return long("cable", cable, MAX_SEGMENT_NAME_LEN);
        }
        let ends = topology.hosts.iter().flat_map(|h| &h.links).filter(|l| l.segment == *cable).count();
        if ends != 2 || topology.segments.contains(cable) {
            return Err(LabError::InvalidTopology(format!(
                "cable \"{cable}\" has {ends} ends: a cable must connect exactly two hosts and \
                 must not share its name with a segment"
            )));
        }
    }
    Ok(())
}

/// Disables netfilter for bridged frames. Container engines load `br_netfilter`, which would
/// otherwise send every bridged frame through the firewall hooks (kernel
/// `Documentation/networking/bridge.rst`).
fn disable_bridge_netfilter() -> Result<()> {
    for family in ["ip", "ip6", "arp"] {
        let key = format!("bridge/bridge-nf-call-{family}tables");
        if Path::new("/proc/sys/net").join(&key).exists() {
            write_sysctl_in_current_ns(&key, "0")?;
        }
    }
    Ok(())
}

/// Applies the sysctls that must be set before any interface is created.
fn set_initial_sysctls(ns: &Namespace, host: &HostSpec) -> Result<()> {
    let forward = if host.ip_forwarding { "1" } else { "0" };
    ns.run(|| {
        for which in ["all", "default"] {
            write_sysctl_in_current_ns(&format!("ipv6/conf/{which}/accept_dad"), "0")?;
            write_sysctl_in_current_ns(&format!("ipv6/conf/{which}/accept_ra"), "0")?;
            // Keep the IPv6 addresses of a link that goes down and up again.
            write_sysctl_in_current_ns(&format!("ipv6/conf/{which}/keep_addr_on_down"), "1")?;
            write_sysctl_in_current_ns(&format!("ipv6/conf/{which}/forwarding"), forward)?;
            write_sysctl_in_current_ns(&format!("ipv4/conf/{which}/rp_filter"), "0")?;
            if !host.loopback_addresses.is_empty() {
                // The VIP is on `lo`, and the host must not advertise it. Answer ARP only for
                // addresses of the receiving interface. Never use the VIP as the sender address of
                // an ARP request (arp(7); kernel ip-sysctl).
                write_sysctl_in_current_ns(&format!("ipv4/conf/{which}/arp_ignore"), "1")?;
                write_sysctl_in_current_ns(&format!("ipv4/conf/{which}/arp_announce"), "2")?;
            }
        }
        // Always set `ip_forward` explicitly, because a new namespace inherits the initial
        // namespace's value.
        write_sysctl_in_current_ns("ipv4/ip_forward", forward)?;
        // Disable ICMP rate limiting, because failure tests cause more ICMP errors than the default
        // limit allows.
        write_sysctl_in_current_ns("ipv4/icmp_ratelimit", "0")?;
        write_sysctl_in_current_ns("ipv6/icmp/ratelimit", "0")
    })
}

async fn create_links(
    netlink: Netlink,
    topology: &Topology,
    namespaces: &BTreeMap<String, Namespace>,
) -> Result<BTreeMap<(String, String), u32>> {
    let mut bridges = BTreeMap::new();
    for segment in &topology.segments {
        bridges.insert(segment.as_str(), netlink.add_bridge(segment).await?);
    }
    for cable in &topology.direct_cables {
        let links = topology.hosts.iter().flat_map(|h| h.links.iter().map(move |l| (h, l)));
        let ends: Vec<_> = links
            .filter(|(_, l)| l.segment == *cable)
            .map(|(h, l)| (l.interface.as_str(), &namespaces[&h.name]))
            .collect();
        let &[a, b] = ends.as_slice() else { continue };
        netlink.add_direct_veth(cable, [a, b]).await?;
    }
    let mut ports = BTreeMap::new();
    for host in &topology.hosts {
        for link in host.links.iter().filter(|l| topology.segments.contains(&l.segment)) {
            let port = format!("{}.{}", host.name, link.segment);
            netlink
                .add_veth_to_bridge(
                    &port,
                    None,
                    bridges[link.segment.as_str()],
                    &link.interface,
                    &namespaces[&host.name],
                )
                .await?;
            ports.insert((host.name.clone(), link.segment.clone()), netlink.interface_index(&port).await?);
        }
    }
    Ok(ports)
}

async fn configure_host(
    netlink: Netlink,
    host: &HostSpec,
    number: usize,
    topology: &Topology,
    ports: &BTreeMap<(String, String), u32>,
) -> Result<Vec<Interface>> {
    let lo = netlink.interface_index("lo").await?;
    netlink.set_link_up(lo, true).await?;
    for &address in &host.loopback_addresses {
        netlink.add_address(lo, address, if address.is_ipv4() { 32 } else { 128 }).await?;
    }
    let mut links = Vec::new();
    for link in &host.links {
        let index = netlink.interface_index(&link.interface).await?;
        let mut segments = topology.segments.iter().chain(&topology.direct_cables);
        let segment = segments.position(|s| *s == link.segment).unwrap_or_default();
        // Use a locally administered MAC address. Its last two bytes are the segment and host
        // numbers, so captures are easy to read.
        let mac = [0x02, 0x6b, 0x6d, 0x00, segment as u8, number as u8 + 1];
        netlink.configure_link(index, mac, link.mtu).await?;
        netlink.set_link_up(index, true).await?;
        for &(address, prefix) in &link.addresses {
            netlink.add_address(index, address, prefix).await?;
        }
        links.push(Interface {
            segment: link.segment.clone(),
            name: link.interface.clone(),
            index,
            mac,
            addresses: link.addresses.clone(),
            switch_port_index: ports
                .get(&(host.name.clone(), link.segment.clone()))
                .copied()
                .unwrap_or_default(),
        });
    }
    for route in &host.routes {
        netlink.add_route(route.destination.0, route.destination.1, route.via).await?;
    }
    Ok(links)
}
