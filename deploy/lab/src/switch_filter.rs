//! Drops frames between any hosts at a precise moment.
//!
//! [`Lab::partition`] replaces a tc filter for each pair of hosts, and waits for a kernel lock that all
//! labs share. That is too slow for a fault that lasts for a fraction of a second. This filter is
//! attached once, and a change only writes to an eBPF map.

use crate::bpf::PortPairMap;
use crate::error::Result;
use crate::lab::Lab;
use crate::net::with_netlink;

/// A filter on every switch port of a lab. Do not combine it with [`Lab::partition`] or
/// [`Lab::set_packet_loss`], which replace the filter of a port.
#[derive(Debug)]
pub struct SwitchFilter {
    map: PortPairMap,
    paths: Vec<SwitchPath>,
}

/// The path from one host to another through one switch.
#[derive(Debug)]
struct SwitchPath {
    sender: String,
    receiver: String,
    ports: [u32; 2],
}

/// A switch port and the host that is connected to it.
struct SwitchPort<'a> {
    host: &'a str,
    segment: &'a str,
    index: u32,
}

impl SwitchFilter {
    /// Attaches the filter, which forwards all frames at first.
    ///
    /// # Errors
    /// Fails if the kernel rejects the filter.
    pub fn attach(lab: &Lab) -> Result<SwitchFilter> {
        let ports = list_switch_ports(lab);
        let mut paths = Vec::new();
        for from in &ports {
            for to in ports.iter().filter(|to| to.segment == from.segment && to.index != from.index) {
                paths.push(SwitchPath {
                    sender: from.host.to_owned(),
                    receiver: to.host.to_owned(),
                    ports: [from.index, to.index],
                });
            }
        }
        let map = PortPairMap::create(paths.len())?;
        for port in &ports {
            let program = map.load_program()?;
            with_netlink(lab.switch_namespace(), async |mut netlink| {
                netlink.set_egress_filter(port.index, Some(program)).await
            })?;
        }
        Ok(SwitchFilter { map, paths })
    }

    /// Drops the frames for whose sending and receiving hosts `is_dropped` returns true, and forwards
    /// all other frames. The links stay up.
    ///
    /// # Errors
    /// Fails if the kernel rejects the change.
    pub fn drop_frames(&self, is_dropped: impl Fn(&str, &str) -> bool) -> Result<()> {
        for path in &self.paths {
            self.map.set_dropped(path.ports, is_dropped(&path.sender, &path.receiver))?;
        }
        Ok(())
    }

    /// Forwards all frames again.
    ///
    /// # Errors
    /// Fails if the kernel rejects the change.
    pub fn forward_all_frames(&self) -> Result<()> {
        self.drop_frames(|_, _| false)
    }
}

fn list_switch_ports(lab: &Lab) -> Vec<SwitchPort<'_>> {
    let mut ports = Vec::new();
    for (name, host) in lab.hosts() {
        for interface in host.interfaces().iter().filter(|i| lab.segments().contains(&i.segment)) {
            ports.push(SwitchPort {
                host: name,
                segment: &interface.segment,
                index: interface.switch_port_index(),
            });
        }
    }
    ports
}
