//! Attaches the eBPF program to interfaces. Pinned BPF links are used where the kernel supports
//! them. After a crash the program then keeps forwarding for the rest of its lease, and a restart
//! replaces it atomically.

use std::io;
use std::os::fd::BorrowedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::attachment_watcher::{
    AttachmentKind, AttachmentSite, AttachmentState, AttachmentWatcher, ProgramRole,
};
use super::hook::Hook;
use super::link::{AttachPoint, BpfLink};
use super::pins;
use crate::netlink::traffic_control::{self, Direction, FilterProgram};
use crate::netlink::{self, AttachedXdpMode};

/// The [`AttachedProgram::mode`] of an XDP program that runs in generic mode instead of in the
/// driver.
pub const XDP_GENERIC_MODE: &str = "generic";

/// An eBPF program that is attached to an interface. Dropping this value detaches it at once.
#[derive(Debug)]
pub struct AttachedProgram {
    ifindex: u32,
    method: AttachMethod,
    state: Arc<AttachmentState>,
}

#[derive(Debug)]
enum AttachMethod {
    /// Attached through a pinned BPF link.
    Link { link: Arc<BpfLink>, pin_path: PathBuf, attach_point: AttachPoint },
    /// Attached as a filter of the `clsact` qdisc, on kernels without tcx links.
    ClsactFilter,
    /// The same for [`AttachedProgram::proxy_redirect`].
    ProxyFilter,
}

impl AttachedProgram {
    /// Attaches `program` to an interface, atomically replacing a program that an earlier process
    /// left there. `links` says whether to use a tcx link at the tc hook if the kernel supports it.
    ///
    /// # Errors
    /// Returns a message that says what the kernel rejected and what to do.
    pub fn new(
        hook: Hook,
        program: BorrowedFd<'_>,
        name: &str,
        ifindex: u32,
        links: bool,
        watcher: &AttachmentWatcher,
    ) -> Result<AttachedProgram, String> {
        let refused = |doing: &str| {
            let doing = format!("interface \"{name}\": {doing}");
            move |e: io::Error| format!("{doing}: {e}")
        };
        let directory = pins::namespace_pin_directory()
            .map_err(refused("failed to determine the directory for the BPF link"))?;
        let pin = pins::link_pin_path(&directory, name, hook);
        let other =
            pins::link_pin_path(&directory, name, if hook == Hook::Xdp { Hook::Tc } else { Hook::Xdp });
        let links = links || hook == Hook::Xdp;
        let adopted = if links { take_over_pinned_link(hook, program, ifindex, &pin) } else { None };
        let how = match adopted {
            Some((link, point)) => {
                AttachMethod::Link { link: Arc::new(link), pin_path: pin, attach_point: point }
            }
            None => {
                pins::remove_link(&pin).map_err(refused("failed to remove an old BPF link"))?;
                let created = if links { create_link(hook, program, name, ifindex)? } else { None };
                match created {
                    Some((link, point)) => {
                        pin_link_with_retry(&directory, &link, &pin)
                            .map_err(refused("failed to pin the BPF link"))?;
                        if hook == Hook::Tc {
                            // Remove any filter that an earlier process with a different data path
                            // left behind.
                            let _ = traffic_control::detach_ingress_filter(ifindex);
                        }
                        AttachMethod::Link { link: Arc::new(link), pin_path: pin, attach_point: point }
                    }
                    None => {
                        traffic_control::attach_tc_filter(
                            ifindex,
                            FilterProgram::Ebpf(program),
                            Direction::Ingress,
                        )
                        .map_err(refused("failed to attach the eBPF program as a clsact filter"))?;
                        AttachMethod::ClsactFilter
                    }
                }
            }
        };
        // Remove any link that an earlier process left at the other hook.
        pins::remove_link(&other).map_err(refused("failed to remove the BPF link of another data path"))?;
        // There is usually no filter to remove.
        let _ = traffic_control::detach_proxy_filter(ifindex);
        Ok(AttachedProgram::watch(how, hook, ProgramRole::DataPath, name, ifindex, watcher))
    }

    /// Attaches the tc program that takes the proxy's frames over from XDP. Its link has the pin of the `tc`
    /// data path, which every release replaces or removes when it starts.
    ///
    /// # Errors
    /// Returns a message that says what the kernel rejected.
    pub fn proxy_redirect(
        program: BorrowedFd<'_>,
        name: &str,
        ifindex: u32,
        links: bool,
        watcher: &AttachmentWatcher,
    ) -> Result<AttachedProgram, String> {
        let created = if links { create_link(Hook::Tc, program, name, ifindex)? } else { None };
        let how = match created {
            Some((link, attach_point)) => pins::namespace_pin_directory().and_then(|directory| {
                let pin_path = pins::link_pin_path(&directory, name, Hook::Tc);
                pin_link_with_retry(&directory, &link, &pin_path)?;
                Ok(AttachMethod::Link { link: Arc::new(link), pin_path, attach_point })
            }),
            None => {
                traffic_control::attach_proxy_filter(ifindex, program).map(|()| AttachMethod::ProxyFilter)
            }
        };
        let how = how.map_err(|e| format!("interface \"{name}\": {e}"))?;
        Ok(AttachedProgram::watch(how, Hook::Tc, ProgramRole::ProxyRedirect, name, ifindex, watcher))
    }

    fn watch(
        how: AttachMethod,
        hook: Hook,
        role: ProgramRole,
        name: &str,
        ifindex: u32,
        watcher: &AttachmentWatcher,
    ) -> AttachedProgram {
        let kind = match (&how, hook) {
            (AttachMethod::Link { link, .. }, Hook::Xdp) => AttachmentKind::XdpLink(Arc::downgrade(link)),
            (AttachMethod::Link { link, .. }, Hook::Tc) => AttachmentKind::TcxLink(Arc::downgrade(link)),
            (AttachMethod::ClsactFilter | AttachMethod::ProxyFilter, _) => AttachmentKind::ClsactFilter,
        };
        let site =
            AttachmentSite { interface: name.to_owned(), ifindex, direction: Direction::Ingress, role };
        let state = watcher.watch(site, kind);
        AttachedProgram { ifindex, method: how, state }
    }

    /// Returns whether the program is attached, and no other program runs before it.
    pub fn is_first(&self) -> bool {
        self.state.is_first()
    }

    /// Returns whether another process has detached the program, or attached its own ahead of it.
    pub fn needs_repair(&self) -> bool {
        self.state.needs_repair()
    }

    /// Returns the interface index.
    pub fn ifindex(&self) -> u32 {
        self.ifindex
    }

    /// Returns the attachment mode, which is reported as `lane_mode`.
    pub fn mode(&self) -> &'static str {
        match &self.method {
            AttachMethod::Link { attach_point: AttachPoint::XdpNative, .. } => "native",
            AttachMethod::Link { attach_point: AttachPoint::XdpGeneric, .. } => XDP_GENERIC_MODE,
            AttachMethod::Link { attach_point: AttachPoint::Tcx | AttachPoint::TcxEgress, .. } => "tcx",
            AttachMethod::ClsactFilter | AttachMethod::ProxyFilter => "clsact",
        }
    }
}

impl Drop for AttachedProgram {
    fn drop(&mut self) {
        match &self.method {
            AttachMethod::Link { link, pin_path: pin, .. } => {
                if let Err(e) = pins::unlink(pin) {
                    tracing::warn!(pin = %pin.display(), error = %e, "failed to remove the pinned BPF link");
                }
                // The link may already be detached.
                let _ = link.detach();
                if let Some(directory) = pin.parent() {
                    pins::remove_empty_directories(directory);
                }
            }
            AttachMethod::ClsactFilter => {
                // This fails if the interface is gone, in which case the filter is gone too.
                let _ = traffic_control::detach_ingress_filter(self.ifindex);
            }
            AttachMethod::ProxyFilter => {
                let _ = traffic_control::detach_proxy_filter(self.ifindex);
            }
        }
    }
}

/// The eBPF program for replies of the local HTTP proxy, attached to the host's TUN device. It is
/// removed together with that device, and therefore when the process exits.
#[derive(Debug)]
pub struct AttachedProxyReplyProgram(
    #[expect(dead_code, reason = "dropping the BPF link detaches the eBPF program")] Option<BpfLink>,
);

impl AttachedProxyReplyProgram {
    /// Attaches `program` to the egress of the interface with index `device`. `links` has the same
    /// meaning as in [`AttachedProgram::new`].
    ///
    /// # Errors
    /// The kernel rejects the attachment.
    pub fn new(program: BorrowedFd<'_>, device: u32, links: bool) -> io::Result<AttachedProxyReplyProgram> {
        if links {
            match BpfLink::create(program, device, AttachPoint::TcxEgress) {
                // The kernel does not support tcx links.
                Err(e) if e.raw_os_error() == Some(libc::EINVAL) => {}
                created => return created.map(|link| AttachedProxyReplyProgram(Some(link))),
            }
        }
        traffic_control::attach_tc_filter(device, FilterProgram::Ebpf(program), Direction::Egress)
            .map(|()| AttachedProxyReplyProgram(None))
    }
}

/// Pins a BPF link, with retries. Another process's cleanup may remove the pin directory while that
/// directory is still empty.
pub(crate) fn pin_link_with_retry(directory: &Path, link: &BpfLink, pin: &Path) -> io::Result<()> {
    const MAX_PIN_ATTEMPTS: usize = 16;
    let mut outcome = Ok(());
    for _ in 0..MAX_PIN_ATTEMPTS {
        pins::create_directory(directory)?;
        outcome = link.pin(pin);
        match &outcome {
            Err(e) if e.kind() == io::ErrorKind::NotFound => {}
            _ => break,
        }
    }
    outcome
}

/// Takes over an earlier process's pinned BPF link and replaces the link's program. The link must
/// still be attached to this interface.
fn take_over_pinned_link(
    hook: Hook,
    program: BorrowedFd<'_>,
    ifindex: u32,
    pin: &Path,
) -> Option<(BpfLink, AttachPoint)> {
    let link = BpfLink::open_pinned(pin).ok()?;
    let point = match hook {
        Hook::Tc => AttachPoint::Tcx,
        // Keep the mode of the existing link. Generic mode means that the driver lacks native XDP.
        // That does not change while the machine is running.
        Hook::Xdp if xdp_state(ifindex) == AttachedXdpMode::Native => AttachPoint::XdpNative,
        Hook::Xdp => AttachPoint::XdpGeneric,
    };
    if link.attached_ifindex(point).ok()? != Some(ifindex) {
        return None;
    }
    link.replace_program(program).ok()?;
    Some((link, point))
}

fn xdp_state(ifindex: u32) -> AttachedXdpMode {
    let snapshot = netlink::read_snapshot_once().unwrap_or_default();
    snapshot.links.iter().find(|l| l.index == ifindex).map_or(AttachedXdpMode::None, |l| l.xdp_state)
}

/// Creates a link, preferring native over generic XDP. Returns `None` if the eBPF program has to be
/// attached as a `clsact` filter instead.
fn create_link(
    hook: Hook,
    program: BorrowedFd<'_>,
    name: &str,
    ifindex: u32,
) -> Result<Option<(BpfLink, AttachPoint)>, String> {
    let points: &[AttachPoint] = match hook {
        Hook::Xdp => &[AttachPoint::XdpNative, AttachPoint::XdpGeneric],
        Hook::Tc => &[AttachPoint::Tcx],
    };
    let mut error = None;
    for &point in points {
        match BpfLink::create(program, ifindex, point) {
            Ok(link) => return Ok(Some((link, point))),
            Err(e) if matches!(e.raw_os_error(), Some(libc::EBUSY | libc::EEXIST)) && hook == Hook::Xdp => {
                return Err(format!(
                    "interface \"{name}\": another XDP program is attached: stop the process that \
                     attached it, or run \"ip link set {name} xdp off\" and \"ip link set {name} \
                     xdpgeneric off\""
                ));
            }
            // The kernel does not support tcx links.
            Err(e) if hook == Hook::Tc && e.raw_os_error() == Some(libc::EINVAL) => return Ok(None),
            Err(e) => {
                tracing::debug!(interface = name, ?point, error = %e, "failed to attach the eBPF program at this attach point");
                error = Some(e);
            }
        }
    }
    Err(match error {
        Some(e) => format!("interface \"{name}\": failed to attach the eBPF program: {e}"),
        None => format!("interface \"{name}\": no attach point is available for the eBPF program"),
    })
}
