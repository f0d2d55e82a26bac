//! Settings of the data path.

use std::time::Duration;

use super::user_space::ring;
use crate::announce::DEFAULT_REFRESH_INTERVAL;
use crate::engine::{DEFAULT_MAX_FLOWS, DEFAULT_NEW_FLOWS_PER_SECOND};
use crate::plan::Protocol;
use crate::port::Port;

/// Default number of receive ring slots per interface. They take 34 MB on `af_packet`, where they
/// cover a 2.5 ms pause of the engine thread at 200,000 frames per second. `tc` and `xdp` get four
/// times as many small slots, which take 4 MB. Interfaces after the first two start with 256 kB.
pub const DEFAULT_RING_SLOTS: usize = 4 * ring::SLOTS_PER_BLOCK;

/// The names of the data path's interfaces, indexed by [`Port`].
pub type InterfaceNames = [Option<String>; Port::MAX_INTERFACES];

/// Settings of the data path. They apply to `xdp` and `tc` as well as to `af_packet`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AfPacketConfig {
    /// The interface on the network that the VIPs are in.
    pub service_interface: String,
    /// The interfaces on further networks, at most [`Port::MAX_INSIDE_NETWORKS`].
    pub inside_interfaces: Vec<String>,
    /// The maximum number of tracked flows, in 1..=[`crate::engine::MAX_FLOWS`].
    pub max_flows: usize,
    /// The maximum number of new tracked flows per second.
    pub new_flows_per_second: u32,
    /// The number of slots in each receive ring. It is rounded up to whole ring blocks. A block has
    /// 508 slots with the `tc` data path, and otherwise 127.
    pub ring_slots: usize,
    /// The interfaces without which the data path starts. Each is used once it appears.
    pub optional_interfaces: OptionalInterfaces,
    /// The maximum interval between two announcements of an address.
    pub announce_interval: Duration,
    /// Whether to attach at the tc hook with a `clsact` filter even if the kernel supports tcx
    /// links. Tests use this to cover older kernels.
    pub force_clsact_filter: bool,
    /// The ports on which the daemon listens on all addresses. If a VIP is assigned to the host,
    /// packets to these ports on the VIP are blocked by default.
    pub daemon_listen_ports: Vec<(Protocol, u16)>,
}

/// Selects the interfaces that may be missing when the data path starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OptionalInterfaces {
    /// Every interface must exist.
    None,
    /// Only the service interface must exist. A VLAN is often created later in the boot process.
    Further,
    /// No interface must exist.
    All,
}

impl AfPacketConfig {
    /// Returns whether the data path starts without the interface `name`.
    pub fn may_be_missing(&self, name: &str) -> bool {
        match self.optional_interfaces {
            OptionalInterfaces::None => false,
            OptionalInterfaces::Further => name != self.service_interface,
            OptionalInterfaces::All => true,
        }
    }

    /// Returns the default settings for these interfaces.
    pub fn new(service: impl Into<String>, inside: impl IntoIterator<Item = String>) -> AfPacketConfig {
        AfPacketConfig {
            service_interface: service.into(),
            inside_interfaces: inside.into_iter().collect(),
            max_flows: DEFAULT_MAX_FLOWS,
            new_flows_per_second: DEFAULT_NEW_FLOWS_PER_SECOND,
            ring_slots: DEFAULT_RING_SLOTS,
            optional_interfaces: OptionalInterfaces::None,
            announce_interval: DEFAULT_REFRESH_INTERVAL,
            force_clsact_filter: false,
            daemon_listen_ports: Vec::new(),
        }
    }

    /// Returns the interface names, starting with the service interface.
    pub fn interfaces(&self) -> impl Iterator<Item = &str> + Clone {
        std::iter::once(self.service_interface.as_str())
            .chain(self.inside_interfaces.iter().map(String::as_str))
    }

    /// Returns the interface names indexed by [`Port`].
    pub fn names_by_port(&self) -> InterfaceNames {
        let mut names = self.interfaces().map(str::to_owned);
        std::array::from_fn(|_| names.next())
    }
}
