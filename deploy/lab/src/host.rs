//! A host of the lab, and its interfaces.

use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::process::Command;
use std::thread::JoinHandle;

use crate::bpf::{attach_xdp, disable_tx_checksum, load_xdp_pass_program};
use crate::error::Result;
use crate::net::with_netlink;
use crate::netns::Namespace;
use crate::process::Process;
use crate::topology::RouteSpec;

/// A host of the lab. Clones refer to the same host.
#[derive(Clone, Debug)]
pub struct Host {
    pub(crate) network_namespace: Namespace,
    pub(crate) links: Vec<Interface>,
}

/// An interface of a host.
#[derive(Clone, Debug)]
pub struct Interface {
    /// The segment that the interface is connected to.
    pub segment: String,
    /// Interface name inside the host.
    pub name: String,
    /// Interface index inside the host.
    pub index: u32,
    /// MAC address.
    pub mac: [u8; 6],
    /// Addresses with prefix length.
    pub addresses: Vec<(IpAddr, u8)>,
    /// The interface index of the switch port that this interface is connected to. It is 0 if the
    /// interface is connected directly to another host.
    pub(crate) switch_port_index: u32,
}

impl Interface {
    /// Returns the interface index of the switch port that this interface is connected to. The
    /// index is valid in the network namespace that contains the lab's switches.
    pub(crate) fn switch_port_index(&self) -> u32 {
        self.switch_port_index
    }
}

impl Host {
    /// Attaches a pass-through XDP program in native mode to the interface on `segment`, to
    /// simulate a third-party XDP program. It stays attached until the returned descriptor is
    /// closed.
    ///
    /// # Errors
    /// Fails if the kernel rejects the program.
    pub fn attach_xdp_pass_program(&self, segment: &str) -> Result<OwnedFd> {
        let program = load_xdp_pass_program()?;
        self.run_in_namespace(|| attach_xdp(&program, self.interface_on_segment(segment).index))
    }

    /// Returns the host's name.
    pub fn name(&self) -> &str {
        self.network_namespace.name()
    }

    /// Returns the host's network namespace.
    pub fn namespace(&self) -> &Namespace {
        &self.network_namespace
    }

    /// Returns the host's interface on `segment`.
    ///
    /// # Panics
    /// Panics if the host is not connected to `segment`.
    pub fn interface_on_segment(&self, segment: &str) -> &Interface {
        self.links
            .iter()
            .find(|l| l.segment == segment)
            .unwrap_or_else(|| panic!("host \"{}\" is not on segment \"{segment}\"", self.name()))
    }

    /// Returns the host's interfaces.
    pub fn interfaces(&self) -> &[Interface] {
        &self.links
    }

    /// Returns the host's IPv4 address on `segment`.
    ///
    /// # Panics
    /// Panics if the host has no IPv4 address on `segment`.
    pub fn ipv4_address(&self, segment: &str) -> IpAddr {
        self.address(segment, IpAddr::is_ipv4)
    }

    /// Returns the host's IPv6 address on `segment`.
    ///
    /// # Panics
    /// Panics if the host has no IPv6 address on `segment`.
    pub fn ipv6_address(&self, segment: &str) -> IpAddr {
        self.address(segment, IpAddr::is_ipv6)
    }

    fn address(&self, segment: &str, family: impl Fn(&IpAddr) -> bool) -> IpAddr {
        let found = self.interface_on_segment(segment).addresses.iter().map(|(a, _)| *a).find(family);
        found.unwrap_or_else(|| {
            panic!("host \"{}\" has no address of this family on segment \"{segment}\"", self.name())
        })
    }

    /// Runs `f` on a thread inside the host and waits for it.
    pub fn run_in_namespace<R: Send>(&self, f: impl FnOnce() -> R + Send) -> R {
        self.network_namespace.run(f)
    }

    /// Starts a thread inside the host.
    pub fn spawn_thread<R: Send + 'static>(
        &self,
        what: &str,
        f: impl FnOnce() -> R + Send + 'static,
    ) -> JoinHandle<R> {
        self.network_namespace.spawn(what, f)
    }

    /// Starts a process inside the host and appends its output to `log`.
    ///
    /// # Errors
    /// Fails if the executable or the log file cannot be opened.
    pub fn start_process(&self, name: &str, command: Command, log: &Path) -> Result<Process> {
        Process::spawn(&self.network_namespace, name, command, log)
    }

    /// Sets an interface administratively up or down from inside the host, like `ip link set`. As
    /// on a real host, taking it down removes its IPv6 addresses and routes. The addresses are
    /// restored when it comes up.
    ///
    /// # Errors
    /// Fails if the kernel rejects the request.
    pub fn set_link_up(&self, segment: &str, up: bool) -> Result<()> {
        let link = self.interface_on_segment(segment);
        with_netlink(&self.network_namespace, async |netlink| {
            netlink.set_link_up(link.index, up).await?;
            if up {
                for &(address, prefix) in link.addresses.iter().filter(|(a, _)| a.is_ipv6()) {
                    // Adding the address fails harmlessly if the kernel kept it while the link was
                    // down.
                    let _ = netlink.add_address(link.index, address, prefix).await;
                }
            }
            Ok(())
        })
    }

    /// Sets the MTU of an interface.
    ///
    /// # Errors
    /// Fails if the kernel rejects the request.
    pub fn set_mtu(&self, segment: &str, mtu: u32) -> Result<()> {
        let index = self.interface_on_segment(segment).index;
        with_netlink(&self.network_namespace, async |netlink| netlink.set_mtu(index, mtu).await)
    }

    /// Adds an address that is usable immediately, without duplicate address detection.
    ///
    /// # Errors
    /// Fails if the kernel rejects the request, e.g. because the address already exists.
    pub fn add_address(&self, segment: &str, address: IpAddr, prefix: u8) -> Result<()> {
        let index = self.interface_on_segment(segment).index;
        with_netlink(&self.network_namespace, async |netlink| {
            netlink.add_address(index, address, prefix).await
        })
    }

    /// Disables transmit checksum offload on all interfaces of the host, so that an XDP program on
    /// the receiving side sees complete checksums.
    ///
    /// # Errors
    /// Fails if the kernel rejects the request.
    pub fn disable_checksum_offload(&self) -> Result<()> {
        self.run_in_namespace(|| self.links.iter().try_for_each(|link| disable_tx_checksum(&link.name)))
    }

    /// Removes an address.
    ///
    /// # Errors
    /// Fails if the kernel rejects the request, e.g. because the address does not exist.
    pub fn remove_address(&self, segment: &str, address: IpAddr, prefix: u8) -> Result<()> {
        let index = self.interface_on_segment(segment).index;
        with_netlink(&self.network_namespace, async |netlink| {
            netlink.remove_address(index, address, prefix).await
        })
    }

    /// Adds a route.
    ///
    /// # Errors
    /// Fails if the kernel rejects the request, e.g. because the gateway is not on a connected
    /// network.
    pub fn add_route(&self, route: RouteSpec) -> Result<()> {
        with_netlink(&self.network_namespace, async |netlink| {
            netlink.add_route(route.destination.0, route.destination.1, route.via).await
        })
    }

    /// Removes a route.
    ///
    /// # Errors
    /// Fails if the kernel rejects the request, e.g. because the route does not exist.
    pub fn remove_route(&self, route: RouteSpec) -> Result<()> {
        with_netlink(&self.network_namespace, async |netlink| {
            netlink.remove_route(route.destination.0, route.destination.1, route.via).await
        })
    }

    /// Adds a permanent neighbour entry, which ARP and neighbour discovery do not change.
    ///
    /// # Errors
    /// Fails if the kernel rejects the request.
    pub fn set_neighbour(&self, segment: &str, address: IpAddr, mac: [u8; 6]) -> Result<()> {
        let index = self.interface_on_segment(segment).index;
        with_netlink(&self.network_namespace, async |netlink| {
            netlink.set_neighbour(index, address, mac).await
        })
    }

    /// Writes a sysctl under `/proc/sys/net`, e.g. `ipv4/ip_forward`.
    ///
    /// # Errors
    /// Fails if the sysctl does not exist or `/proc/sys` is read-only.
    pub fn set_sysctl(&self, key: &str, value: &str) -> Result<()> {
        crate::net::write_sysctl(&self.network_namespace, key, value)
    }
}

/// Formats a MAC address, e.g. `02:6b:6d:00:01:02`.
pub fn mac_string(mac: [u8; 6]) -> String {
    let [a, b, c, d, e, f] = mac;
    format!("{a:02x}:{b:02x}:{c:02x}:{d:02x}:{e:02x}:{f:02x}")
}
