//! Local delivery: the host's own network stack uses a VIP, but only while this node holds the
//! lease.
//!
//! The owner assigns the VIP to its TUN device ([`super::host::routes`]), and the data path leaves
//! the packets that no service takes to the kernel. The kernel knows nothing about leases, so the
//! *fence* (`packet/bpf/fence.c`) checks the lease for each packet to or from the VIP. It is
//! attached as `clsact` filters, which outlive the daemon. A VIP is never assigned unless the fence
//! knows it.
//!
//! The fence's loopback program also passes the proxy's replies to local clients to the engine, so
//! it is loaded for proxied services too.

mod filters;
mod lease_map;
mod ports;
mod program;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::os::fd::OwnedFd;

pub use self::filters::remove_leftover_fence_filters as remove_fence;
use self::filters::{AttachedFenceFilters, FencedInterfaces};
pub(crate) use self::lease_map::LeaseMap;
use self::ports::VipLocalDeliveryPolicy;
use self::program::FenceProgram;
use super::config::AfPacketConfig;
use super::kernel::abi::{self, FenceSettings, Plain};
use crate::netlink::{NetworkSnapshot, is_proxy_address};
use crate::plan::{ForwardingPlan, Protocol};

/// The sysctls that let a process bind to a VIP that is not assigned to this node.
const NONLOCAL_BIND_SYSCTLS: [&str; 2] = ["net/ipv4/ip_nonlocal_bind", "net/ipv6/ip_nonlocal_bind"];

/// The tc eBPF programs that let the host use a VIP only while this node holds its lease. They are
/// loaded when the configuration first enables local delivery.
#[derive(Debug)]
pub(crate) struct LocalVipFence {
    /// The BPF map that contains the leases, or the reason why there is none.
    lease_map: Result<OwnedFd, String>,
    data_path_interfaces: Vec<String>,
    daemon_listen_ports: Vec<(Protocol, u16)>,
    program: Option<FenceProgram>,
    filters: AttachedFenceFilters,
    fenced_interfaces: FencedInterfaces,
    /// The VIPs that are in the fencing programs' BPF map, each with its port rules.
    policies_by_address: BTreeMap<IpAddr, VipLocalDeliveryPolicy>,
    ebpf_settings: FenceSettings,
    /// Whether the last attempt to attach the required filters succeeded.
    has_all_filters_attached: bool,
}

impl LocalVipFence {
    /// Creates the VIP fence without loading its eBPF programs yet. `host_device` is the index of
    /// the TUN device.
    pub(crate) fn new(
        config: &AfPacketConfig,
        lease_map: Result<OwnedFd, String>,
        host_device: u32,
    ) -> LocalVipFence {
        LocalVipFence {
            lease_map,
            data_path_interfaces: config.interfaces().map(str::to_owned).collect(),
            daemon_listen_ports: config.daemon_listen_ports.clone(),
            program: None,
            filters: AttachedFenceFilters::default(),
            fenced_interfaces: FencedInterfaces::Nowhere,
            policies_by_address: BTreeMap::new(),
            ebpf_settings: FenceSettings { host_device, ..FenceSettings::zeroed() },
            has_all_filters_attached: false,
        }
    }

    /// Starts fencing the VIPs that `plan` assigns to the host. VIPs of earlier configurations stay
    /// fenced until [`LocalVipFence::unfence_unused_addresses`], because they may still be assigned
    /// to the host.
    ///
    /// # Errors
    /// The programs could not be loaded or attached.
    pub(crate) fn fence_local_addresses(
        &mut self,
        plan: &ForwardingPlan,
        snapshot: &NetworkSnapshot,
    ) -> io::Result<()> {
        let policies = ports::address_policies(plan, &self.daemon_listen_ports);
        let has_proxy = plan.services.iter().flat_map(|s| &s.backends).any(|b| is_proxy_address(b.address));
        if policies.len() > abi::FENCE_ADDRESSES as usize {
            return Err(io::Error::other(format!(
                "{} addresses are configured to deliver traffic to local programs, but the limit is {}",
                policies.len(),
                abi::FENCE_ADDRESSES
            )));
        }
        let was_everywhere = self.fenced_interfaces == FencedInterfaces::Everywhere;
        self.fenced_interfaces = match (policies.is_empty(), has_proxy) {
            (false, _) => FencedInterfaces::Everywhere,
            (true, true) => FencedInterfaces::Loopback,
            (true, false) => FencedInterfaces::Nowhere,
        };
        if self.fenced_interfaces != FencedInterfaces::Nowhere && self.program.is_none() {
            let leases = self.lease_map.as_ref().map_err(|reason| io::Error::other(reason.clone()))?;
            self.program = Some(FenceProgram::load(leases)?);
        }
        for (address, policy) in policies {
            if let Some(program) = &self.program
                && self.policies_by_address.get(&address) != Some(&policy)
            {
                program.set_address(address, &policy.to_map_value())?;
                self.policies_by_address.insert(address, policy);
            }
        }
        if self.fenced_interfaces == FencedInterfaces::Everywhere && !was_everywhere {
            allow_nonlocal_bind();
        }
        self.reconcile_interface_filters(snapshot, false)
    }

    /// Stops fencing the VIPs that are not in `in_use`.
    pub(crate) fn unfence_unused_addresses(&mut self, in_use: impl Fn(IpAddr) -> bool) {
        let Some(program) = &self.program else { return };
        self.policies_by_address
            .retain(|address, _| in_use(*address) || program.remove_address(*address).is_err());
    }

    /// Attaches the fencing eBPF programs to the interfaces that need them, and detaches them from
    /// the others. With `reattach`, it also restores tc filters that another process has removed.
    ///
    /// # Errors
    /// An interface of the data path or the loopback interface has no fence.
    pub(crate) fn reconcile_interface_filters(
        &mut self,
        snapshot: &NetworkSnapshot,
        reattach: bool,
    ) -> io::Result<()> {
        let mut interfaces = [0; abi::MAX_INTERFACES];
        for (index, name) in interfaces.iter_mut().zip(&self.data_path_interfaces) {
            *index = snapshot.link(name).map_or(0, |link| link.index);
        }
        self.ebpf_settings.interfaces = interfaces;
        self.write_ebpf_settings()?;
        let scope = if self.policies_by_address.is_empty() {
            self.fenced_interfaces
        } else {
            FencedInterfaces::Everywhere
        };
        let result = self.filters.reconcile_attachments(
            self.program.as_ref(),
            scope,
            snapshot,
            &self.ebpf_settings,
            reattach,
        );
        self.has_all_filters_attached = result.is_ok();
        result
    }

    /// Tells the fencing eBPF programs which groups have their VIPs assigned to this host. Call
    /// this before a VIP is assigned, and after it has been removed.
    ///
    /// # Errors
    /// The map could not be written.
    pub(crate) fn set_locally_assigned_groups(&mut self, groups: &BTreeSet<u32>) -> io::Result<()> {
        let mut is_assigned = [0; abi::LEASE_ARRAY_LEN as usize];
        for group in groups {
            is_assigned[(group % abi::LEASE_ARRAY_LEN) as usize] = 1;
        }
        if is_assigned == self.ebpf_settings.is_assigned {
            return Ok(());
        }
        let before = std::mem::replace(&mut self.ebpf_settings.is_assigned, is_assigned);
        self.write_ebpf_settings().inspect_err(|_| self.ebpf_settings.is_assigned = before)
    }

    /// Returns whether the fencing eBPF programs are attached to all interfaces that need them.
    pub(crate) fn has_all_filters_attached(&self) -> bool {
        self.has_all_filters_attached
    }

    /// Returns whether the fencing eBPF programs are attached to the loopback interface.
    pub(crate) fn is_attached_to_loopback(&self) -> bool {
        self.filters.is_on_loopback()
    }

    /// Detaches the fencing eBPF programs. Call this only after all VIPs have been removed from the
    /// host.
    pub(crate) fn remove(&mut self) {
        self.fenced_interfaces = FencedInterfaces::Nowhere;
        self.policies_by_address.clear();
        self.filters.detach_all();
    }

    fn write_ebpf_settings(&self) -> io::Result<()> {
        self.program.as_ref().map_or(Ok(()), |program| program.set_settings(&self.ebpf_settings))
    }
}

/// Lets processes bind to addresses that are not assigned to the host.
fn allow_nonlocal_bind() {
    for sysctl in NONLOCAL_BIND_SYSCTLS {
        let path = format!("/proc/sys/{sysctl}");
        // The file is missing if IPv6 is disabled.
        if std::fs::read_to_string(&path).is_ok_and(|value| value.trim() == "0") {
            let name = sysctl.replace('/', ".");
            match std::fs::write(&path, "1") {
                Ok(()) => {
                    tracing::info!(
                        "changed the sysctl {name} to 1, so that programs can bind to a VIP while \
                         this node is the standby"
                    )
                }
                Err(error) => tracing::warn!(
                    %error,
                    "failed to set {name} to 1; programs cannot bind to a VIP while this node is the \
                     standby; set this sysctl in /etc/sysctl.d"
                ),
            }
        }
    }
}
