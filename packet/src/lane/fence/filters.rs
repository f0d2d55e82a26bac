//! Attaches the fence to the host's interfaces. The fence is a set of tc eBPF programs that let the
//! host use a VIP only while this node holds its lease.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use super::attachment::{self, FenceAttachment};
use super::program::{EntryPoint, FenceProgram};
use crate::lane::kernel::abi::FenceSettings;
use crate::lane::kernel::claim::claimed_interfaces;
use crate::lane::kernel::program::attachment_watcher::{AttachmentSite, AttachmentWatcher, ProgramRole};
use crate::lane::kernel::program::pins;
use crate::netlink::traffic_control::Direction;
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
#[derive(Debug)]
pub(super) struct AttachedFenceFilters {
    watcher: Arc<AttachmentWatcher>,
    /// Whether tcx links are used if the kernel supports them.
    use_tcx_links: bool,
    attached_hooks: BTreeMap<(u32, EntryPoint), FenceAttachment>,
    /// The optional tc filters that the kernel refused to attach. They are remembered so that each
    /// failure is logged only once.
    hooks_rejected_by_kernel: BTreeSet<(u32, EntryPoint)>,
    /// A previous daemon process may have left tc filters on the interfaces. This flag is set once
    /// they have been replaced or removed.
    has_removed_leftover_filters: bool,
}

impl AttachedFenceFilters {
    pub(super) fn new(watcher: Arc<AttachmentWatcher>, use_tcx_links: bool) -> AttachedFenceFilters {
        AttachedFenceFilters {
            watcher,
            use_tcx_links,
            attached_hooks: BTreeMap::new(),
            hooks_rejected_by_kernel: BTreeSet::new(),
            has_removed_leftover_filters: false,
        }
    }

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
            .keys()
            .filter(|hook| !wanted.contains(*hook))
            .map(|(index, entry)| (*index, tc_direction_for(*entry)))
            .collect();
        if !std::mem::replace(&mut self.has_removed_leftover_filters, true) {
            let is_wanted =
                |hook: &(u32, Direction)| wanted.iter().any(|(i, e)| (*i, tc_direction_for(*e)) == *hook);
            unwanted.extend(all_tc_hooks(snapshot).filter(|hook| !is_wanted(hook)));
            pins::remove_defunct_links();
        }
        self.attached_hooks.retain(|filter, _| wanted.contains(filter));
        for (index, direction) in unwanted {
            attachment::detach(index, direction);
        }
        self.hooks_rejected_by_kernel.retain(|filter| wanted.contains(filter));
        let Some(program) = program else { return Ok(()) };
        let mut result = Ok(());
        for filter @ (index, entry_point) in wanted {
            if let Some(attached) = self.attached_hooks.get_mut(&filter)
                && !(reattach && attached.needs_repair())
            {
                if reattach {
                    attached.restore_backup_filter(program.fd(entry_point)?, &self.watcher);
                }
                continue;
            }
            let (fd, interface) = (program.fd(entry_point)?, snapshot.interface_name(index));
            let site = AttachmentSite {
                interface: interface.to_owned(),
                ifindex: index,
                direction: tc_direction_for(entry_point),
                role: ProgramRole::Fence,
            };
            let previous = self.attached_hooks.remove(&filter);
            let error = match FenceAttachment::new(fd, site, previous, self.use_tcx_links, &self.watcher) {
                Ok(attached) => {
                    self.attached_hooks.insert(filter, attached);
                    continue;
                }
                Err(error) => error,
            };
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
        self.attached_hooks.contains_key(&(LOOPBACK_IFINDEX, EntryPoint::Loopback))
    }

    pub(super) fn detach_all(&mut self) {
        for (index, entry_point) in std::mem::take(&mut self.attached_hooks).into_keys() {
            attachment::detach(index, tc_direction_for(entry_point));
        }
    }
}

/// Removes the VIPs that a crashed daemon left on the interfaces. A running daemon keeps its VIPs.
///
/// # Errors
/// The addresses could not be listed or removed.
pub fn remove_abandoned_vips() -> io::Result<()> {
    // The claims are read after the addresses, so the VIP of a starting daemon never appears abandoned.
    netlink::remove_leftover_vips(|name| claimed_interfaces().is_ok_and(|claimed| !claimed.contains(name)))
}

/// Removes the VIPs and then the VIP fencing filters that a crashed daemon left on the interfaces.
/// Returns the number of removed filters.
///
/// # Errors
/// The interfaces could not be listed, or a VIP could not be removed.
pub fn remove_leftover_fence_filters() -> io::Result<usize> {
    remove_abandoned_vips()?;
    let snapshot = netlink::read_snapshot_once()?;
    Ok(all_tc_hooks(&snapshot).filter(|(index, direction)| attachment::detach(*index, *direction)).count())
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
