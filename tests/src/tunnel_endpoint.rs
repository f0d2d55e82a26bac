//! A user-space tunnel endpoint for a backend. It replaces Linux's `ipip`, `ip6tnl` and `fou`,
//! which not every test kernel has.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::mem::MaybeUninit;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::AsRawFd;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use komainu_lab::Host;
use socket2::{Domain, Protocol, Socket, Type};

const TUN_DEVICE_NAME: &str = "komainu";
const GUE_PORT: u16 = 6080;
const GUE_HEADER_LEN: usize = 4;
/// IP protocol numbers for encapsulated IPv4 and IPv6.
const IPPROTO_IPIP: i32 = 4;
const IPPROTO_IPV6: i32 = 41;
/// `_IOW('T', 202, int)` (linux/if_tun.h).
const TUNSETIFF: libc::Ioctl = 0x4004_54ca_u32 as libc::Ioctl;
/// Receive timeout, after which a thread checks whether it should stop.
const RECEIVE_TIMEOUT: Duration = Duration::from_millis(50);

/// Decapsulates packets for a set of VIPs until it is dropped.
#[derive(Debug)]
pub struct TunnelEndpoint {
    stop_requested: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl TunnelEndpoint {
    /// Adds the VIPs to a new TUN device on `host` and starts decapsulating.
    ///
    /// # Errors
    /// Fails if the kernel rejects the device or the sockets.
    pub fn open(host: &Host, vips: [IpAddr; 2]) -> io::Result<TunnelEndpoint> {
        let (device, sockets) =
            host.run_in_namespace(|| Ok::<_, io::Error>((create_tun_device(vips)?, open_tunnel_sockets()?)))?;
        let stop = Arc::new(AtomicBool::new(false));
        let threads = sockets.into_iter().map(|(socket, header)| {
            let (stop, device) = (Arc::clone(&stop), device.try_clone()?);
            Ok(std::thread::spawn(move || decapsulate(&socket, header, device, &stop)))
        });
        Ok(TunnelEndpoint { threads: threads.collect::<io::Result<_>>()?, stop_requested: stop })
    }
}

impl Drop for TunnelEndpoint {
    fn drop(&mut self) {
        self.stop_requested.store(true, Ordering::SeqCst);
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

/// A function that takes a packet as received from a tunnel socket, and returns the length of the
/// outer headers before the inner packet.
type OuterHeaderLengthFn = fn(&[u8]) -> usize;

fn open_tunnel_sockets() -> io::Result<Vec<(Socket, OuterHeaderLengthFn)>> {
    let raw = |domain, protocol| Socket::new(domain, Type::RAW, Some(Protocol::from(protocol)));
    let gue = |any: IpAddr| {
        let at = SocketAddr::new(any, GUE_PORT);
        let socket = Socket::new(Domain::for_address(at), Type::DGRAM, None)?;
        if any.is_ipv6() {
            socket.set_only_v6(true)?;
            // SAFETY: the option's value is an integer that lives through the call.
            let set = unsafe {
                let (on, option) = (1_i32, 102); // UDP_NO_CHECK6_RX
                libc::setsockopt(socket.as_raw_fd(), libc::SOL_UDP, option, (&raw const on).cast(), 4)
            };
            if set != 0 {
                return Err(io::Error::last_os_error());
            }
        }
        socket.bind(&at.into())?;
        Ok::<_, io::Error>(socket)
    };
    let sockets: [(Socket, OuterHeaderLengthFn); 4] = [
        (raw(Domain::IPV4, IPPROTO_IPIP)?, |packet| usize::from(packet[0] & 0xf) * 4),
        (raw(Domain::IPV6, IPPROTO_IPV6)?, |_| 0),
        (gue(Ipv4Addr::UNSPECIFIED.into())?, |_| GUE_HEADER_LEN),
        (gue(Ipv6Addr::UNSPECIFIED.into())?, |_| GUE_HEADER_LEN),
    ];
    for (socket, _) in &sockets {
        socket.set_read_timeout(Some(RECEIVE_TIMEOUT))?;
    }
    Ok(sockets.into())
}

fn create_tun_device(vips: [IpAddr; 2]) -> io::Result<File> {
    let file = OpenOptions::new().read(true).write(true).open("/dev/net/tun")?;
    // SAFETY: `ifreq` is plain data for which all zero bytes are valid, and outlives the call.
    unsafe {
        let mut request: libc::ifreq = std::mem::zeroed();
        for (to, from) in request.ifr_name.iter_mut().zip(TUN_DEVICE_NAME.bytes()) {
            *to = from as _;
        }
        request.ifr_ifru.ifru_flags = (libc::IFF_TUN | libc::IFF_NO_PI) as i16;
        if libc::ioctl(file.as_raw_fd(), TUNSETIFF, &raw mut request) != 0 {
            return Err(io::Error::last_os_error());
        }
    }
    let [v4, v6] = vips;
    let script = format!(
        "ip link set {TUN_DEVICE_NAME} up && ip address add {v4}/32 dev {TUN_DEVICE_NAME} && ip address add {v6}/128 dev {TUN_DEVICE_NAME} nodad && \
         echo 0 > /proc/sys/net/ipv4/conf/all/rp_filter && echo 0 > /proc/sys/net/ipv4/conf/{TUN_DEVICE_NAME}/rp_filter"
    );
    let done = Command::new("sh").args(["-c", &script]).output()?;
    if done.status.success() {
        Ok(file)
    } else {
        Err(io::Error::other(String::from_utf8_lossy(&done.stderr)))
    }
}

fn decapsulate(socket: &Socket, header: OuterHeaderLengthFn, mut device: File, stop: &AtomicBool) {
    let mut buffer = [MaybeUninit::<u8>::uninit(); 65_536];
    while !stop.load(Ordering::SeqCst) {
        let Ok(len @ 1..) = socket.recv(&mut buffer) else { continue };
        // SAFETY: `recv` has just initialised the first `len` bytes.
        let packet = unsafe { std::slice::from_raw_parts(buffer.as_ptr().cast::<u8>(), len) };
        if let Some(inner) = packet.get(header(packet)..) {
            // Writes to a TUN device are never partial.
            let _ = device.write(inner);
        }
    }
}
