//! Attaches one program of the fence to one hook, so that it outlives the daemon.
//!
//! From Linux 6.6 on, tcx programs run before all `clsact` filters, and any of them can end the
//! chain. The fence therefore uses a pinned tcx link at the head of the chain, behind only the main
//! program. It is a `clsact` filter if the kernel has no tcx or the link cannot be pinned.
//!
//! A pinned link lasts only as long as its BPF file system. If that may disappear with the daemon, a
//! `clsact` filter with the same program backs the link up. A filter belongs to the interface.

use std::io;
use std::os::fd::BorrowedFd;
use std::sync::Arc;

use crate::lane::kernel::program::attach::pin_link_with_retry;
use crate::lane::kernel::program::attachment_watcher::{
    AttachmentKind, AttachmentSite, AttachmentState, AttachmentWatcher,
};
use crate::lane::kernel::program::link::{AttachPoint, BpfLink};
use crate::lane::kernel::program::pins;
use crate::netlink::traffic_control::{self, Direction};

/// An attached program of the fence. It stays attached when this value is dropped.
#[derive(Debug)]
pub(super) struct FenceAttachment {
    /// The tcx link, or `None` for a `clsact` filter.
    link: Option<Arc<BpfLink>>,
    state: Arc<AttachmentState>,
    site: AttachmentSite,
    backup_filter: BackupFilter,
}

/// The `clsact` filter that remains when a tcx link disappears with its BPF file system.
#[derive(Debug)]
enum BackupFilter {
    NotNeeded,
    Attached(Arc<AttachmentState>),
    /// The kernel has rejected the filter, and the error has been logged.
    Rejected,
}

impl FenceAttachment {
    /// Attaches `program`, and atomically replaces the fence of an earlier process. `previous` is an
    /// attachment at the same site that needs repair.
    pub(super) fn new(
        program: BorrowedFd<'_>,
        site: AttachmentSite,
        previous: Option<FenceAttachment>,
        use_tcx: bool,
        watcher: &AttachmentWatcher,
    ) -> io::Result<FenceAttachment> {
        let (ifindex, direction) = (site.ifindex, site.direction);
        let attach_filter = || traffic_control::attach_vip_fencing_filter(ifindex, program, direction);
        if let Some(link) = previous.and_then(|previous| previous.link) {
            // A tcx hook accepts each program only once, so the link must be detached before it can
            // move. A filter covers the gap, unless the interface has the qdisc `ingress`.
            let _ = attach_filter();
            let _ = link.detach();
        }
        let link = use_tcx.then(|| attach_pinned_link(program, &site, watcher)).and_then(|link| {
            link.inspect_err(|error| tracing::debug!(%error, "failed to attach the fence through tcx")).ok()
        });
        let link = link.map(Arc::new);
        let needs_backup_filter = link.is_some() && !pins::is_bpffs_permanent();
        let kind = match &link {
            Some(link) => {
                if !needs_backup_filter {
                    // There is usually no filter to remove.
                    let _ = traffic_control::detach_vip_fencing_filter(ifindex, direction);
                }
                AttachmentKind::TcxLink(Arc::downgrade(link))
            }
            None => {
                attach_filter()?;
                remove_pinned_link(ifindex, direction);
                AttachmentKind::ClsactFilter
            }
        };
        let state = watcher.watch(site.clone(), kind);
        let mut attachment = FenceAttachment { link, state, site, backup_filter: BackupFilter::NotNeeded };
        if needs_backup_filter {
            attachment.attach_backup_filter(program, watcher);
        }
        Ok(attachment)
    }

    /// Attaches the backup filter again if it is needed and missing.
    pub(super) fn restore_backup_filter(&mut self, program: BorrowedFd<'_>, watcher: &AttachmentWatcher) {
        let is_missing = match &self.backup_filter {
            BackupFilter::NotNeeded => false,
            BackupFilter::Attached(state) => state.needs_repair(),
            BackupFilter::Rejected => true,
        };
        if is_missing {
            self.attach_backup_filter(program, watcher);
        }
    }

    /// A failure is not fatal, because the link fences the VIPs for as long as the daemon exists.
    fn attach_backup_filter(&mut self, program: BorrowedFd<'_>, watcher: &AttachmentWatcher) {
        let site = &self.site;
        self.backup_filter = match traffic_control::attach_vip_fencing_filter(
            site.ifindex,
            program,
            site.direction,
        ) {
            Ok(()) => BackupFilter::Attached(watcher.watch(site.clone(), AttachmentKind::BackupFilter)),
            Err(error) => {
                if !matches!(self.backup_filter, BackupFilter::Rejected) {
                    tracing::warn!(
                        interface = site.interface,
                        %error,
                        "failed to attach a tc filter, and the BPF file system may disappear with the \
                         daemon: after a crash, local programs may still send from a VIP on this interface"
                    );
                }
                BackupFilter::Rejected
            }
        };
    }

    /// Returns whether another process has detached the program, or attached its own ahead of it.
    pub(super) fn needs_repair(&self) -> bool {
        self.state.needs_repair()
    }
}

/// Detaches the fence from a hook, whichever process has attached it. Returns whether it was there.
pub(super) fn detach(ifindex: u32, direction: Direction) -> bool {
    let had_link = remove_pinned_link(ifindex, direction);
    traffic_control::detach_vip_fencing_filter(ifindex, direction).is_ok() || had_link
}

fn attach_pinned_link(
    program: BorrowedFd<'_>,
    site: &AttachmentSite,
    watcher: &AttachmentWatcher,
) -> io::Result<BpfLink> {
    let (ifindex, point) = (site.ifindex, AttachPoint::tcx(site.direction));
    if !BpfLink::is_supported(program, point) {
        return Err(io::ErrorKind::Unsupported.into());
    }
    pins::mount_bpffs()?;
    let pin = pins::fence_pin_path(ifindex, site.direction)?;
    if let Ok(link) = BpfLink::open_pinned(&pin)
        && link.attached_ifindex(point)? == Some(ifindex)
    {
        link.replace_program(program)?;
        return Ok(link);
    }
    pins::remove_link(&pin)?;
    // This fails if the main program is not attached to this hook.
    let behind_main_program = watcher
        .data_path_program_id()
        .and_then(|main_program| BpfLink::create_after(program, ifindex, point, main_program).ok());
    let link = behind_main_program.map_or_else(|| BpfLink::create(program, ifindex, point), Ok)?;
    pin_link_with_retry(&pins::namespace_pin_directory()?, &link, &pin)?;
    Ok(link)
}

fn remove_pinned_link(ifindex: u32, direction: Direction) -> bool {
    let Ok(pin) = pins::fence_pin_path(ifindex, direction) else { return false };
    let is_removed = pins::remove_link(&pin).unwrap_or(false);
    if is_removed && let Some(directory) = pin.parent() {
        pins::remove_empty_directories(directory);
    }
    is_removed
}
