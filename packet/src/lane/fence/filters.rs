//! Attaches the fence to the host's interfaces. The fence is a set of tc eBPF programs that let the
//! host use a VIP only while this node holds its lease.

use std::collections::BTreeSet;
use std::io;

use super::program::{EntryPoint, FenceProgram};
use crate::lane::kernel::abi::FenceSettings;
use crate::netlink::traffic_control::{self, Direction};
use crate::netlink::{self, NetworkSnapshot};

/// The index of the loopback interface in every network namespace.
const LOOPBACK_IFINDEX: u32 = 1;

/// Selects the interfaces that need VIP fencing filters. These tc filters block a VIP's traffic
/// unless this node holds the lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FencedInterfaces {
    Nowhere,
    Loopback,
    /// Every interface through which the host can exchange IP packets. Linux accepts packets, and
    /// answers ARP, for any of its addresses on any interface.
    Everywhere,
}

/// The tc filters that are currently attached to fence the VIPs.
#[derive(Debug, Default)]
pub(super) struct AttachedFenceFilters {
    attached_hooks: BTreeSet<(u32, EntryPoint)>,
    /// The optional tc filters that the kernel refused to attach. They are remembered so that each
    /// failure is logged only once.
    hooks_rejected_by_kernel: BTreeSet<(u32, EntryPoint)>,
    /// A previous daemon process may have left tc filters on the interfaces. This flag is set once
    /// they have been replaced or removed.
    has_removed_leftover_filters: bool,
}

impl AttachedFenceFilters {
    /// Attaches the VIP fencing tc filters to the interfaces in `scope`. Detaches the filters that
    /// are no longer needed.
    pub(super) fn reconcile_attachments(
        &mut self,
        program: Option<&FenceProgram>,
        scope: FencedInterfaces,
        snapshot: &NetworkSnapshot,
        settings: &FenceSettings,
        reattach: bool,
    ) -> io::Result<()> {
        let wanted = required_filter_attachments(scope, snapshot, settings);
        let mut unwanted: Vec<(u32, Direction)> = self
            .attached_hooks
            .difference(&wanted)
            .map(|(index, entry)| (*index, tc_direction_for(*entry)))
            .collect();
        if !std::mem::replace(&mut self.has_removed_leftover_filters, true) {
            let is_wanted =
                |hook: &(u32, Direction)| wanted.iter().any(|(i, e)| (*i, tc_direction_for(*e)) == *hook);
            unwanted.extend(all_tc_hooks(snapshot).filter(|hook| !is_wanted(hook)));
        }
        for (index, direction) in unwanted {
            // This fails if the filter or its interface is already gone.
            let _ = traffic_control::detach_vip_fencing_filter(index, direction);
        }
        self.attached_hooks.retain(|filter| wanted.contains(filter));
        self.hooks_rejected_by_kernel.retain(|filter| wanted.contains(filter));
        let Some(program) = program else { return Ok(()) };
        let mut result = Ok(());
        for filter @ (index, entry_point) in wanted {
            if self.attached_hooks.contains(&filter) && !reattach {
                continue;
            }
            let Err(error) = traffic_control::attach_vip_fencing_filter(
                index,
                program.fd(entry_point)?,
                tc_direction_for(entry_point),
            ) else {
                self.attached_hooks.insert(filter);
                continue;
            };
            self.attached_hooks.remove(&filter);
            let link = snapshot.links.iter().find(|link| link.index == index);
            let interface = link.map_or("", |link| &link.name);
            if index == LOOPBACK_IFINDEX || settings.interfaces.contains(&index) {
                result = Err(io::Error::other(format!(
                    "failed to attach a tc filter to \"{interface}\": {error}"
                )));
            } else if self.hooks_rejected_by_kernel.insert(filter) {
                tracing::warn!(interface, %error, "failed to attach a tc filter: on this interface, VIP \
                     traffic can reach local programs even when this node does not own the VIP");
            }
        }
        result
    }

    pub(super) fn is_on_loopback(&self) -> bool {
        self.attached_hooks.contains(&(LOOPBACK_IFINDEX, EntryPoint::Loopback))
    }

    pub(super) fn detach_all(&mut self) {
        for (index, entry_point) in std::mem::take(&mut self.attached_hooks) {
            let _ = traffic_control::detach_vip_fencing_filter(index, tc_direction_for(entry_point));
        }
    }
}

/// Removes the VIP fencing filters that a crashed daemon left on the interfaces. Returns the number
/// of removed filters.
///
/// # Errors
/// The interfaces could not be listed.
pub fn remove_leftover_fence_filters() -> io::Result<usize> {
    let snapshot = netlink::read_snapshot_once()?;
    Ok(all_tc_hooks(&snapshot)
        .filter(|(index, to)| traffic_control::detach_vip_fencing_filter(*index, *to).is_ok())
        .count())
}

fn all_tc_hooks(snapshot: &NetworkSnapshot) -> impl Iterator<Item = (u32, Direction)> {
    snapshot.links.iter().flat_map(|link| [(link.index, Direction::Ingress), (link.index, Direction::Egress)])
}

fn required_filter_attachments(
    scope: FencedInterfaces,
    snapshot: &NetworkSnapshot,
    settings: &FenceSettings,
) -> BTreeSet<(u32, EntryPoint)> {
    let mut wanted = BTreeSet::new();
    if scope != FencedInterfaces::Nowhere {
        wanted.insert((LOOPBACK_IFINDEX, EntryPoint::Loopback));
    }
    if scope == FencedInterfaces::Everywhere {
        // Skip interfaces that have only link-local addresses, such as bridge ports and the host
        // side of veth pairs. Their IP traffic is filtered on another interface, which has a
        // regular address.
        let with_address =
            snapshot.addresses.iter().filter(|(_, address, _)| snapshot.is_host_address(*address));
        let interfaces = with_address.map(|(index, ..)| *index).chain(settings.interfaces);
        for index in interfaces.filter(|index| ![0, LOOPBACK_IFINDEX, settings.host_device].contains(index)) {
            wanted.extend([(index, EntryPoint::Ingress), (index, EntryPoint::Egress)]);
        }
    }
    wanted
}

fn tc_direction_for(entry_point: EntryPoint) -> Direction {
    match entry_point {
        EntryPoint::Ingress => Direction::Ingress,
        EntryPoint::Egress | EntryPoint::Loopback => Direction::Egress,
    }
}
