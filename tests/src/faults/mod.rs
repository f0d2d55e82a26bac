//! The faults and actions that all tests share. Each one has one meaning, which [`Fault`] states.
//!
//! A test of one fault calls [`Fault::inject`] and [`Fault::repair`], or [`cut_power`] and [`boot`]. A harness
//! whose faults overlap, or last for a precise time, uses an [`Injector`]. The faults act on [`Nodes`], which are
//! those of Komainu or of [keepalived](crate::keepalived), so that a comparison treats both products alike.
//!
//! - [`power`] switches a host off and on, also one without a node.
//! - [`disk`] fills and slows disks, and [`store`] damages and reverts the data on them.
//! - [`preload`] has the libraries for slow disks and wrong clocks, and [`memory_pressure`] exhausts memory.
//! - [`wire`] loses, repeats and delays single frames.

pub mod disk;
mod injector;
pub mod memory_pressure;
mod nodes;
pub mod power;
pub mod preload;
pub mod store;
pub mod wire;

use std::fmt;
use std::time::Instant;

use anyhow::Result;
use komainu_lab::Lab;

pub use self::injector::Injector;
pub use self::nodes::Nodes;

/// A fault of hosts, daemons or networks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fault {
    /// These hosts lose power. They send nothing more: no FIN, no RST and no death notice. All of their
    /// processes end, and they boot without the kernel state of those processes. [`power`] has the details.
    PowerLoss(Vec<String>),
    /// A hypervisor pauses these hosts: all of their processes stop, and all of their frames are lost. Unlike in
    /// a paused virtual machine, the clock and the kernel keep running. The fault needs a switch filter.
    Stun(Vec<String>),
    /// The daemon gets SIGKILL. Its host and the other processes keep running, so Komainu's monitor process
    /// sends a death notice, and the kernel closes the daemon's connections.
    Crash(String),
    /// The daemon gets SIGTERM. Only the repair waits for its exit, so that other faults can hit the shutdown.
    CleanStop(String),
    /// The daemon gets SIGSTOP. Its host and the other processes keep running.
    Freeze(String),
    /// The cables between the host and these networks are unplugged, so the host sees the loss of the carrier.
    Unplugged(String, Vec<String>),
    /// These links drop all frames, and no host loses its carrier. The fault excludes a switch filter.
    Partition(Vec<Link>),
    /// No network carries a frame between a host of the first group and one of the second, and no host loses its
    /// carrier. The fault needs a switch filter, and begins on all links at once.
    Separation(Vec<String>, Vec<String>),
    /// The host's firewall drops TCP segments from and to this port, and passes UDP.
    TcpBlocked(String, u16),
}

/// One direction of the connection between two hosts on one network.
#[derive(Clone, PartialEq, Eq)]
pub struct Link {
    from: String,
    to: String,
    network: String,
}

impl Fault {
    /// Returns the power loss of one host.
    pub fn power_loss(host: &str) -> Fault {
        Fault::PowerLoss(vec![host.to_owned()])
    }

    /// Returns the fault of one unplugged cable.
    pub fn unplugged(host: &str, network: &str) -> Fault {
        Fault::Unplugged(host.to_owned(), vec![network.to_owned()])
    }

    /// Returns the partition between `host` and each of `others` on one network, in both directions.
    pub fn partition(host: &str, others: &[&str], network: &str) -> Fault {
        let both_ways = |other: &&str| [Link::new(host, other, network), Link::new(other, host, network)];
        Fault::Partition(others.iter().flat_map(both_ways).collect())
    }

    /// Returns the fault of a switch port that drops all frames and keeps its carrier, as in a wrong VLAN.
    pub fn dead_switch_port(lab: &Lab, host: &str, network: &str) -> Fault {
        let others: Vec<&str> = hosts_on(lab, network).filter(|other| *other != host).collect();
        Fault::partition(host, &others, network)
    }

    /// Returns the separation of `hosts` from all other hosts except `spared`. The `hosts` still reach each other.
    pub fn cut_off(lab: &Lab, hosts: Vec<String>, spared: &[&str]) -> Fault {
        let mut others: Vec<String> = host_names(lab);
        others.retain(|other| !hosts.contains(other) && !spared.contains(&other.as_str()));
        Fault::Separation(hosts, others)
    }

    /// Returns the fault of switches that forward nothing.
    pub fn blackout(lab: &Lab) -> Fault {
        Fault::Separation(host_names(lab), host_names(lab))
    }

    /// Returns the hosts whose daemons do not run during the fault.
    pub fn halted_hosts(&self) -> &[String] {
        match self {
            Fault::PowerLoss(hosts) | Fault::Stun(hosts) => hosts,
            Fault::Crash(node) | Fault::CleanStop(node) | Fault::Freeze(node) => std::slice::from_ref(node),
            _ => &[],
        }
    }

    /// Starts a fault that overlaps with no other one. Returns the time at which it began.
    pub fn inject(&self, nodes: &mut dyn Nodes) -> Result<Instant> {
        Injector::default().start(nodes, self)
    }

    /// Ends a fault that [`Fault::inject`] has started. A daemon that has ended starts again.
    pub fn repair(&self, nodes: &mut dyn Nodes) -> Result<()> {
        Injector::default().end(nodes, self).map(drop)
    }
}

impl Link {
    pub fn new(from: &str, to: &str, network: &str) -> Link {
        Link { from: from.to_owned(), to: to.to_owned(), network: network.to_owned() }
    }
}

impl fmt::Debug for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} to {} on {}", self.from, self.to, self.network)
    }
}

/// Injects the [`Fault::PowerLoss`] of one node, and returns the time at which it began.
pub fn cut_power(nodes: &mut dyn Nodes, node: &str) -> Result<Instant> {
    Fault::power_loss(node).inject(nodes)
}

/// Boots a node after a power loss, and starts its daemon.
pub fn boot(nodes: &mut dyn Nodes, node: &str) -> Result<()> {
    Fault::power_loss(node).repair(nodes)
}

/// Shuts a node down cleanly, and boots it. The programs that outlive the daemon close their connections.
pub fn reboot(nodes: &mut dyn Nodes, node: &str) -> Result<()> {
    nodes.stop_daemon(node)?;
    crate::machine::kill_and_wait(&[nodes.lab().host(node)])?;
    cut_power(nodes, node)?;
    boot(nodes, node)
}

/// Returns the names of the hosts that have a cable to `network`.
pub fn hosts_on<'a>(lab: &'a Lab, network: &'a str) -> impl Iterator<Item = &'a str> {
    lab.hosts()
        .filter(move |(_, host)| host.interfaces().iter().any(|interface| interface.segment == network))
        .map(|(name, _)| name)
}

fn host_names(lab: &Lab) -> Vec<String> {
    lab.hosts().map(|(name, _)| name.to_owned()).collect()
}
