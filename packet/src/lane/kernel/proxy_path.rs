//! Attaches the eBPF programs that keep the local proxy's packets in the kernel.
//!
//! None of them is essential. Where one is missing, or runs behind another program, the engine carries the
//! packets.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

use super::maps::BpfMaps;
use super::program::attach::{AttachedProgram, AttachedProxyReplyProgram};
use super::program::attachment_watcher::AttachmentWatcher;
use super::program::loader::LoadedEbpfProgram;
use crate::port::Port;

#[derive(Debug)]
pub(super) struct ProxyPath {
    maps: Arc<BpfMaps>,
    use_tcx_links: bool,
    _reply_program: AttachedProxyReplyProgram,
    /// The program that takes the proxy's frames over from XDP, and its attachment to each interface.
    redirect_program: Option<OwnedFd>,
    redirects: [Option<AttachedProgram>; Port::MAX_INTERFACES],
}

impl ProxyPath {
    /// Loads the programs, and connects the data path to the TUN device with the index `device`.
    pub(super) fn new(
        main: &mut LoadedEbpfProgram,
        device: u32,
        use_tcx_links: bool,
    ) -> io::Result<ProxyPath> {
        let programs = main.load_proxy_programs()?;
        let reply_program = AttachedProxyReplyProgram::new(programs.reply.as_fd(), device, use_tcx_links)?;
        main.maps().set_host_device(device);
        Ok(ProxyPath {
            maps: Arc::clone(main.maps()),
            use_tcx_links,
            _reply_program: reply_program,
            redirect_program: programs.redirect,
            redirects: [const { None }; Port::MAX_INTERFACES],
        })
    }

    /// Attaches the redirect to an interface that has the XDP program, unless it is in place.
    pub(super) fn attach(&mut self, port: Port, name: &str, ifindex: u32, watcher: &AttachmentWatcher) {
        if self.redirects[port.index()].as_ref().is_some_and(|redirect| !redirect.needs_repair()) {
            return;
        }
        self.detach(port);
        let Some(program) = &self.redirect_program else { return };
        match AttachedProgram::proxy_redirect(program.as_fd(), name, ifindex, self.use_tcx_links, watcher) {
            Ok(attached) => {
                self.redirects[port.index()] = Some(attached);
                self.maps.set_proxy_redirect(port, true);
            }
            Err(error) => tracing::warn!(
                error,
                "failed to attach the tc program for the proxy: packets of the modes \"http\" and \"tcp\" take \
                 the slow path through user space"
            ),
        }
    }

    pub(super) fn detach(&mut self, port: Port) {
        if let Some(redirect) = self.redirects[port.index()].take() {
            self.maps.set_proxy_redirect(port, false);
            drop(redirect);
        }
    }

    pub(super) fn needs_repair(&self) -> bool {
        self.redirects.iter().flatten().any(AttachedProgram::needs_repair)
    }

    /// Lets XDP use only the redirects that no other program can bypass.
    pub(super) fn follow_other_programs(&self) {
        for (port, redirect) in Port::ALL.into_iter().zip(&self.redirects) {
            if let Some(redirect) = redirect {
                self.maps.set_proxy_redirect(port, redirect.is_first());
            }
        }
    }
}
