//! The TAP device through which the eBPF program at the tc hook passes ("punts") frames to user
//! space.
//!
//! Packet sockets see a frame before the ingress hook does, so a socket on the interface itself
//! would also receive the frames that the eBPF program handles. The program therefore redirects
//! punted frames to a TAP device, which preserves GSO frames and partial checksums. The device's
//! file descriptor is never read. The device disappears when the process exits, and from then on
//! the redirect fails and punted frames are dropped.

use std::ffi::c_int;
use std::io;

use crate::lane::tun::TunTapDevice;
use crate::netlink::NetworkSnapshot;

/// The TAP driver's maximum MTU: 65535 minus an Ethernet header. BPF redirects ignore the MTU, but
/// an operator could mistake a small value for a limit.
const PUNT_DEVICE_MTU: c_int = 65_521;
/// The device name. The kernel replaces `%d` with the lowest free number.
const DEVICE_NAME_TEMPLATE: &str = "komainu%d";

/// The TAP device through which the eBPF program passes frames to user space. Dropping it deletes
/// the device.
#[derive(Debug)]
pub struct SlowPathTapDevice {
    /// The interface index.
    pub ifindex: u32,
    /// The interface name.
    pub name: String,
    device: TunTapDevice,
    /// Whether a netlink snapshot has shown the device as up. Earlier snapshots may predate it.
    has_been_seen_up: bool,
}

impl SlowPathTapDevice {
    /// Creates the device in the caller's network namespace.
    ///
    /// # Errors
    /// `/dev/net/tun` is missing, or the kernel rejects the request (`EPERM` without
    /// `CAP_NET_ADMIN`).
    pub fn new() -> io::Result<SlowPathTapDevice> {
        let device = TunTapDevice::new(DEVICE_NAME_TEMPLATE, libc::IFF_TAP | libc::IFF_NO_PI)?;
        // Disable IPv6 before the device is up, so that the kernel assigns it no address and sends
        // nothing on it. This fails if /proc/sys is read-only, which is harmless because nothing
        // receives those packets.
        let _ = std::fs::write(format!("/proc/sys/net/ipv6/conf/{}/disable_ipv6", device.name), "1");
        device.set_mtu(PUNT_DEVICE_MTU)?;
        device.bring_up()?;
        Ok(SlowPathTapDevice {
            ifindex: device.ifindex,
            name: device.name.clone(),
            device,
            has_been_seen_up: false,
        })
    }

    /// Brings the device up again if another program has taken it down.
    ///
    /// # Errors
    /// Returns a message if the device was deleted or cannot be brought up.
    pub fn repair(&mut self, snapshot: &NetworkSnapshot) -> Result<(), String> {
        match snapshot.links.iter().find(|link| link.index == self.ifindex) {
            Some(link) if link.admin_up => self.has_been_seen_up = true,
            // Either the snapshot is outdated, or another program was faster than the first snapshot.
            _ if !self.has_been_seen_up => self.bring_up()?,
            Some(_) => {
                self.bring_up()?;
                tracing::warn!(
                    device = self.name,
                    "another program took this network device down; komainu brought it up again"
                );
            }
            None => return Err(format!("the device {} was deleted: restart the daemon", self.name)),
        }
        Ok(())
    }

    fn bring_up(&self) -> Result<(), String> {
        self.device.bring_up().map_err(|e| format!("failed to bring the device {} up: {e}", self.name))
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use nix::sched::{CloneFlags, unshare};

    use super::*;

    fn ip_link(args: &[&str]) -> String {
        let output = Command::new("ip").arg("link").args(args).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    #[test]
    fn device_is_repaired_although_no_snapshot_has_shown_it_up() {
        let test = || {
            unshare(CloneFlags::CLONE_NEWNET).unwrap();
            let (mut device, outdated) = (SlowPathTapDevice::new().unwrap(), NetworkSnapshot::default());
            assert_eq!(device.repair(&outdated), Ok(()));

            ip_link(&["set", &device.name, "down"]);
            assert_eq!(device.repair(&outdated), Ok(()));
            assert!(ip_link(&["show", "up"]).contains(&device.name));

            ip_link(&["delete", &device.name]);
            assert!(device.repair(&outdated).unwrap_err().contains(&device.name));
        };
        std::thread::spawn(test).join().unwrap();
    }
}
