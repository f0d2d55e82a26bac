//! Queries the XDP features of an interface's driver. Linux 6.3 and later report them through the
//! generic netlink family `netdev` (`Documentation/netlink/specs/netdev.yaml`).

use std::io;

use netlink_sys::{Socket, SocketAddr};
use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::ReceiveTimeout;
use nix::sys::time::TimeVal;

/// `GENL_ID_CTRL`, `CTRL_CMD_GETFAMILY`, `CTRL_ATTR_FAMILY_ID`, `CTRL_ATTR_FAMILY_NAME`
/// (linux/genetlink.h).
const GENL_ID_CTRL: u16 = 0x10;
const CTRL_CMD_GETFAMILY: u8 = 3;
const CTRL_ATTR_FAMILY_ID: u16 = 1;
const CTRL_ATTR_FAMILY_NAME: u16 = 2;
/// `NETDEV_CMD_DEV_GET`, `NETDEV_A_DEV_IFINDEX`, `NETDEV_A_DEV_XDP_FEATURES` (linux/netdev.h).
const NETDEV_CMD_DEV_GET: u8 = 1;
const NETDEV_A_DEV_IFINDEX: u16 = 1;
const NETDEV_A_DEV_XDP_FEATURES: u16 = 3;

const NETLINK_AND_GENL_HEADER_LEN: usize = 16 + 4;
/// Timeout in seconds for the kernel's response, which normally comes immediately.
const RESPONSE_TIMEOUT_SECS: i64 = 5;

/// The XDP features that a driver supports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct XdpFeatures {
    /// Whether the driver runs XDP programs and supports `XDP_TX`.
    pub supports_xdp: bool,
    /// Whether the driver supports `XDP_REDIRECT` to other interfaces. The ability to be a redirect
    /// target is not checked, because many drivers report it only while they have a program
    /// attached.
    pub supports_redirect: bool,
}

impl XdpFeatures {
    /// Decodes the bits `BASIC` and `REDIRECT` of `enum netdev_xdp_act`.
    fn from_bits(bits: u64) -> XdpFeatures {
        XdpFeatures { supports_xdp: bits & 1 != 0, supports_redirect: bits & 2 != 0 }
    }
}

/// Returns the XDP features of the interface `index` in the calling thread's network namespace.
///
/// # Errors
/// The kernel is older than Linux 6.3, or the interface does not exist.
pub fn xdp_features(index: u32) -> io::Result<XdpFeatures> {
    let socket = Socket::new(libc::NETLINK_GENERIC)?;
    socket.bind_auto()?;
    socket.connect(&SocketAddr::new(0, 0))?;
    setsockopt(&socket, ReceiveTimeout, &TimeVal::new(RESPONSE_TIMEOUT_SECS, 0))?;
    let family = request_attribute(
        &socket,
        GENL_ID_CTRL,
        CTRL_CMD_GETFAMILY,
        CTRL_ATTR_FAMILY_NAME,
        b"netdev\0",
        CTRL_ATTR_FAMILY_ID,
    )?;
    let family = family.first_chunk().map(|id| u16::from_ne_bytes(*id)).ok_or(io::ErrorKind::InvalidData)?;
    let bits = request_attribute(
        &socket,
        family,
        NETDEV_CMD_DEV_GET,
        NETDEV_A_DEV_IFINDEX,
        &index.to_ne_bytes(),
        NETDEV_A_DEV_XDP_FEATURES,
    )?;
    let bits = bits.first_chunk().map(|bits| u64::from_ne_bytes(*bits)).ok_or(io::ErrorKind::InvalidData)?;
    Ok(XdpFeatures::from_bits(bits))
}

/// Sends a request with one attribute, and returns the value of the attribute `wanted` in the
/// response.
fn request_attribute(
    socket: &Socket,
    family: u16,
    command: u8,
    attribute: u16,
    value: &[u8],
    wanted: u16,
) -> io::Result<Vec<u8>> {
    let len = NETLINK_AND_GENL_HEADER_LEN + 4 + value.len().next_multiple_of(4);
    let mut request = Vec::with_capacity(len);
    request.extend((len as u32).to_ne_bytes());
    request.extend(family.to_ne_bytes());
    request.extend((libc::NLM_F_REQUEST as u16).to_ne_bytes());
    // The sequence number and port ID can be 0, because only one request is pending at a time.
    request.extend([0; 8]);
    request.extend([command, 1, 0, 0]);
    request.extend((4 + value.len() as u16).to_ne_bytes());
    request.extend(attribute.to_ne_bytes());
    request.extend(value);
    request.resize(len, 0);
    socket.send(&request, 0)?;
    let mut answer: Vec<u8> = vec![0; 16 * 1024];
    let answer_len: usize = socket.recv(&mut answer, 0)?;
    answer.truncate(answer_len);
    let field = |at: usize| answer.get(at..at + 4)?.first_chunk().map(|b| u32::from_ne_bytes(*b));
    let kind = field(4).ok_or(io::ErrorKind::InvalidData)? as u16;
    if i32::from(kind) == libc::NLMSG_ERROR {
        let code = field(16).ok_or(io::ErrorKind::InvalidData)? as i32;
        return Err(io::Error::from_raw_os_error(-code));
    }
    find_attribute(answer.get(NETLINK_AND_GENL_HEADER_LEN..).unwrap_or_default(), wanted)
        .map(<[u8]>::to_vec)
        .ok_or_else(|| io::ErrorKind::NotFound.into())
}

/// Returns the value of the attribute `wanted`. Each attribute consists of a length, a type and a
/// value, padded to four bytes.
fn find_attribute(mut attributes: &[u8], wanted: u16) -> Option<&[u8]> {
    loop {
        let (header, _) = attributes.split_first_chunk::<4>()?;
        let len = usize::from(u16::from_ne_bytes([header[0], header[1]]));
        let value = attributes.get(4..len)?;
        if u16::from_ne_bytes([header[2], header[3]]) == wanted {
            return Some(value);
        }
        attributes = attributes.get(len.next_multiple_of(4)..)?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attribute_search_skips_others_and_rejects_truncated_input() {
        let two = [5, 0, 1, 0, 7, 0, 0, 0, 6, 0, 3, 0, 8, 9];
        assert_eq!(find_attribute(&two, 3), Some(&[8, 9][..]));
        assert_eq!(find_attribute(&two, 4), None);
        for broken in [&two[..3], &[2, 0, 1, 0], &[9, 0, 3, 0, 1]] {
            assert_eq!(find_attribute(broken, 3), None);
        }
    }
}
