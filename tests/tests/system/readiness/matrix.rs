//! The dimensions of the fault matrix, and the rules for which combinations exist.

use std::fmt;

/// Declares an enum together with the list of its values.
macro_rules! dimension {
    ($(#[$doc:meta])* $name:ident { $($(#[$value_doc:meta])* $value:ident,)+ }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum $name { $($(#[$value_doc])* $value,)+ }

        impl $name {
            const ALL: &[$name] = &[$($name::$value,)+];
        }
    };
}

dimension! {
    /// The network topology. Every topology has two balancers, and all except `Pair` have a
    /// witness.
    Layout {
        Pair,
        Witness,
        /// An owner hook moves the VIP by changing the router's static route.
        Cloud,
        Routed,
        /// Each balancer has a service subnet of its own. They share the backend network.
        RoutedRacks,
        Active,
        ActiveRacks,
    }
}

dimension! {
    Mode {
        Nat,
        Dsr,
        Http,
        /// The VIP group has no load-balanced service. Traffic to the VIP goes to nginx on the
        /// owner, and the group tracks the health of nginx.
        Local,
    }
}

dimension! {
    Family { Ipv4, Ipv6, }
}

dimension! {
    Fault {
        BackendLinkDown,
        /// The switch port on the backend network keeps its link but drops all frames.
        BackendPathDrops,
        ServiceLinkDown,
        ServicePathDrops,
        /// The default route of the scenario's address family is deleted.
        DefaultRouteLost,
        /// Another process detaches the eBPF program from the service interface.
        DataPathDetached,
        /// Only the engine thread is stopped. The scenario uses the data path `af_packet`, in which
        /// that thread forwards every frame.
        DataPathHung,
        DaemonKilled,
        DaemonHung,
        /// HAProxy is killed and cannot be started again.
        ProxyDead,
        ProxyHung,
        /// The tracked program is killed.
        ProgramDead,
        ProgramHung,
        RoutingDead,
        RoutingHung,
        /// Only the BGP session of the scenario's address family is down.
        SessionDown,
        WrongTable,
        TableFlushed,
        HostDeviceDown,
        HookFails,
        /// The owner hook never exits, so the daemon kills it after its `timeout_ms`.
        HookHung,
        /// The node is drained and removed from the cluster while its daemon keeps running.
        Removed,
    }
}

dimension! {
    /// The balancers into which the fault is injected.
    Location { Owner, Standby, Both, }
}

impl Layout {
    pub fn is_all_active(self) -> bool {
        matches!(self, Layout::Active | Layout::ActiveRacks)
    }

    pub fn uses_bgp(self) -> bool {
        self.is_all_active() || matches!(self, Layout::Routed | Layout::RoutedRacks)
    }

    /// Returns whether the VIP is in the subnet of the service network.
    pub fn has_on_link_vip(self) -> bool {
        matches!(self, Layout::Pair | Layout::Witness)
    }

    pub fn has_subnet_per_balancer(self) -> bool {
        matches!(self, Layout::RoutedRacks | Layout::ActiveRacks)
    }
}

impl Fault {
    pub fn is_in_owner_hook(self) -> bool {
        matches!(self, Fault::HookFails | Fault::HookHung)
    }

    /// Returns whether the fault concerns the routing daemon or its configuration.
    pub fn is_in_routing_daemon(self) -> bool {
        matches!(self, Fault::RoutingDead | Fault::RoutingHung | Fault::SessionDown | Fault::WrongTable)
    }

    /// Returns whether the affected node repairs the fault itself.
    pub fn heals_itself(self) -> bool {
        matches!(
            self,
            Fault::DataPathDetached | Fault::ProxyHung | Fault::TableFlushed | Fault::HostDeviceDown
        )
    }
}

/// How strictly a fault scenario enforces its recovery deadlines.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum DeadlineStrictness {
    /// The recovery deadlines are enforced, and the client keeps sending requests until they have
    /// passed.
    Strict,
    /// Only eventual recovery is required, because the test machine may be overloaded.
    Generous,
}

/// One combination of topology, forwarding mode, address family, fault and fault location.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Scenario {
    pub layout: Layout,
    pub mode: Mode,
    pub family: Family,
    pub fault: Fault,
    pub fault_location: Location,
}

impl Scenario {
    /// Returns every valid fault scenario.
    pub fn all() -> Vec<Scenario> {
        let mut scenarios = Vec::new();
        for &layout in Layout::ALL {
            for &mode in Mode::ALL {
                for &family in Family::ALL {
                    for &fault in Fault::ALL {
                        scenarios.extend(Location::ALL.iter().map(|&location| Scenario {
                            layout,
                            mode,
                            family,
                            fault,
                            fault_location: location,
                        }));
                    }
                }
            }
        }
        scenarios.retain(Scenario::is_valid_combination);
        scenarios
    }

    fn is_valid_combination(&self) -> bool {
        let fault_applies = match self.fault {
            Fault::ProxyDead | Fault::ProxyHung => self.mode == Mode::Http,
            Fault::ProgramDead | Fault::ProgramHung => self.mode == Mode::Local,
            // Mode `Local` does not use the backend network, but a balancer still steps down when
            // that link fails.
            Fault::BackendLinkDown => self.mode != Mode::Local || self.fault_location != Location::Both,
            Fault::BackendPathDrops => self.mode != Mode::Local,
            // In mode `dsr`, replies bypass the balancer.
            Fault::DefaultRouteLost => self.mode != Mode::Dsr,
            // The kernel delivers the traffic of mode `Local` without the data path.
            Fault::DataPathDetached | Fault::DataPathHung => self.mode != Mode::Local,
            Fault::TableFlushed => self.layout.uses_bgp(),
            Fault::HostDeviceDown => self.layout.uses_bgp() || self.mode == Mode::Local,
            Fault::HookFails | Fault::HookHung => self.layout == Layout::Cloud,
            Fault::Removed => self.fault_location != Location::Both,
            fault => !fault.is_in_routing_daemon() || self.layout.uses_bgp(),
        };
        let mode_applies = match self.mode {
            Mode::Nat | Mode::Local => !self.layout.is_all_active(),
            // A cloud network is routed, and mode `dsr` needs a switched network.
            Mode::Dsr => self.layout != Layout::Cloud,
            Mode::Http => true,
        };
        fault_applies && mode_applies
    }

    /// Returns whether any balancer could serve clients despite the fault.
    pub fn is_survivable_fault(&self) -> bool {
        // A failing owner hook is survivable even on both balancers, because the VIP stays routed
        // to the current owner.
        self.fault_location != Location::Both || self.fault.heals_itself() || self.fault.is_in_owner_hook()
    }

    /// Returns whether the scenario's name contains all comma-separated words of `filter`. A word
    /// may list alternatives separated by `|`, and `all` matches every scenario.
    pub fn matches(&self, filter: &str) -> bool {
        let name = self.to_string();
        let has = |word: &str| word == "all" || name.split(',').any(|part| part.eq_ignore_ascii_case(word));
        filter.split(',').all(|alternatives| alternatives.split('|').any(has))
    }
}

impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Scenario { layout, mode, family, fault, fault_location: location } = self;
        write!(f, "{layout:?},{mode:?},{family:?},{fault:?},{location:?}")
    }
}
