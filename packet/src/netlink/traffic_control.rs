//! Attaches BPF programs as direct-action filters of the `clsact` qdisc (tc-bpf(8)). The main eBPF
//! program and the fence use `clsact` on kernels without tcx links (before Linux 6.6). The classic
//! BPF filter that hides forwarded frames from the host always uses it.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

use netlink_packet_core::{DefaultNla, NLM_F_ACK, NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE, NLM_F_REQUEST};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::tc::{
    TcAttribute, TcBpfFlags, TcFilterBpf, TcFilterBpfOption, TcHandle, TcMessage, TcOption,
};

use super::wire::RequestSocket;

/// The name that identifies our filter.
const FILTER_NAME: &str = "komainu";
/// The priority of the data path's tc filter, which runs before all others. Any filter with this
/// priority and handle is assumed to be Komainu's.
pub const FILTER_PRIORITY: u32 = 1;
/// The priority of the tc filter that fences local VIPs. It runs directly after the data path's
/// filter.
pub const VIP_FENCING_FILTER_PRIORITY: u32 = 2;
/// The priority of the filter that takes the proxy's frames over from XDP. The other two let them pass.
pub const PROXY_FILTER_PRIORITY: u32 = 3;
const FILTER_HANDLE: u16 = 0x6b6d;

/// `TCA_BPF_OPS_LEN` and `TCA_BPF_OPS` (linux/pkt_cls.h).
const TCA_BPF_OPS_LEN: u16 = 4;
const TCA_BPF_OPS: u16 = 5;

/// The BPF program of a tc filter.
#[derive(Clone, Copy, Debug)]
pub enum FilterProgram<'a> {
    /// A loaded eBPF program.
    Ebpf(BorrowedFd<'a>),
    /// A classic BPF program (`Documentation/networking/filter.rst`), which every kernel supports.
    ClassicBpf(&'a [libc::sock_filter]),
}

/// The direction of the traffic that a filter sees.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Direction {
    /// Received frames (ingress).
    Ingress,
    /// Transmitted frames (egress).
    Egress,
}

/// Attaches `program` to an interface in the direction `direction`, atomically replacing our
/// previous filter.
///
/// # Errors
/// The kernel rejects the qdisc or the filter.
pub fn attach_tc_filter(ifindex: u32, program: FilterProgram<'_>, direction: Direction) -> io::Result<()> {
    attach_with_priority(ifindex, program, direction, FILTER_PRIORITY)
}

/// Like [`attach_tc_filter`], but attaches a program that fences local VIPs. It is a separate tc
/// filter with its own priority.
///
/// # Errors
/// The kernel rejects the qdisc or the filter.
pub fn attach_vip_fencing_filter(
    ifindex: u32,
    program: BorrowedFd<'_>,
    direction: Direction,
) -> io::Result<()> {
    attach_with_priority(ifindex, FilterProgram::Ebpf(program), direction, VIP_FENCING_FILTER_PRIORITY)
}

/// Like [`attach_tc_filter`], but attaches the program that takes the proxy's frames over from XDP.
///
/// # Errors
/// The kernel rejects the qdisc or the filter.
pub fn attach_proxy_filter(ifindex: u32, program: BorrowedFd<'_>) -> io::Result<()> {
    attach_with_priority(ifindex, FilterProgram::Ebpf(program), Direction::Ingress, PROXY_FILTER_PRIORITY)
}

fn attach_with_priority(
    ifindex: u32,
    program: FilterProgram<'_>,
    direction: Direction,
    priority: u32,
) -> io::Result<()> {
    let mut kernel = RequestSocket::new()?;
    let mut qdisc = TcMessage::with_index(ifindex as i32);
    qdisc.header.parent = TcHandle::CLSACT;
    qdisc.header.handle = TcHandle::new(0xffff, 0);
    qdisc.attributes.push(TcAttribute::Kind("clsact".to_owned()));
    let create = NLM_F_REQUEST | NLM_F_ACK | NLM_F_CREATE | NLM_F_EXCL;
    match kernel.request(RouteNetlinkMessage::NewQdisc(qdisc.clone()), create) {
        Err(e) if e.raw_os_error() != Some(libc::EEXIST) => return Err(e),
        // A qdisc already exists, so check that it is `clsact`. The older `ingress` qdisc has the
        // same handle and would run an egress filter on received frames. The kernel rejects this
        // request if the existing qdisc is not `clsact`.
        Err(_) if direction == Direction::Egress => {
            kernel.request(RouteNetlinkMessage::NewQdisc(qdisc), NLM_F_REQUEST | NLM_F_ACK).map_err(|_| {
                io::Error::other("the interface has the qdisc \"ingress\": replace it with \"clsact\"")
            })?
        }
        // An existing `clsact` qdisc is reused, whether we or another program created it.
        _ => {}
    }
    let mut options = match program {
        FilterProgram::Ebpf(fd) => {
            let fd = TcFilterBpfOption::ProgFd(fd.as_raw_fd() as u32);
            vec![fd, TcFilterBpfOption::ProgName(FILTER_NAME.to_owned())]
        }
        FilterProgram::ClassicBpf(instructions) => {
            let len = u16::try_from(instructions.len()).map_err(|_| io::ErrorKind::InvalidInput)?;
            let bytes = instructions.iter().flat_map(|i| {
                let [c0, c1] = i.code.to_ne_bytes();
                let [k0, k1, k2, k3] = i.k.to_ne_bytes();
                [c0, c1, i.jt, i.jf, k0, k1, k2, k3]
            });
            vec![
                TcFilterBpfOption::Other(DefaultNla::new(TCA_BPF_OPS_LEN, len.to_ne_bytes().to_vec())),
                TcFilterBpfOption::Other(DefaultNla::new(TCA_BPF_OPS, bytes.collect())),
            ]
        }
    };
    options.push(TcFilterBpfOption::Flags(TcBpfFlags::DirectAction));
    let options = options.into_iter().map(TcOption::Bpf).collect();
    let mut filter = filter_message(ifindex, direction, priority);
    filter.attributes = vec![TcAttribute::Kind(TcFilterBpf::KIND.to_owned()), TcAttribute::Options(options)];
    let replace = NLM_F_REQUEST | NLM_F_ACK | NLM_F_CREATE | NLM_F_REPLACE;
    kernel.request(RouteNetlinkMessage::NewFilter(filter), replace)
}

/// Returns the priorities of other programs' filters that run before our filter with `priority`.
/// Returns `None` if our filter is not attached.
///
/// # Errors
/// The kernel rejects the request or does not respond.
pub fn preceding_filters(ifindex: u32, direction: Direction, priority: u32) -> io::Result<Option<Vec<u32>>> {
    let mut query = TcMessage::with_index(ifindex as i32);
    query.header.parent = filter_message(ifindex, direction, priority).header.parent;
    // The kernel lists the filters in the order in which they run. An entry without a handle only
    // introduces the filters of one priority.
    let filters = RequestSocket::new()?.dump(RouteNetlinkMessage::GetFilter(query), |message| {
        let RouteNetlinkMessage::NewFilter(filter) = message else { return None };
        let is_in_other_chain = filter.attributes.iter().any(|a| matches!(a, TcAttribute::Chain(1..)));
        let handle = u32::from(filter.header.handle);
        (handle != 0 && !is_in_other_chain).then_some((filter.header.info >> 16, handle))
    })?;
    let own_handle = u32::from(FILTER_HANDLE);
    let position = filters.iter().position(|filter| *filter == (priority, own_handle));
    Ok(position.map(|position| {
        let others = filters[..position].iter().filter(|(_, handle)| *handle != own_handle);
        others.map(|(priority, _)| *priority).collect()
    }))
}

/// Removes our ingress filter. The qdisc stays, because other programs may have filters on it. A
/// qdisc without filters has no effect.
///
/// # Errors
/// The filter does not exist, or the kernel rejects the request.
pub fn detach_ingress_filter(ifindex: u32) -> io::Result<()> {
    delete_filter(filter_message(ifindex, Direction::Ingress, FILTER_PRIORITY))
}

/// Removes the tc filter that fences local VIPs in one direction.
///
/// # Errors
/// The filter does not exist, or the kernel rejects the request.
pub fn detach_vip_fencing_filter(ifindex: u32, direction: Direction) -> io::Result<()> {
    delete_filter(filter_message(ifindex, direction, VIP_FENCING_FILTER_PRIORITY))
}

/// Removes the filter of [`attach_proxy_filter`].
///
/// # Errors
/// The filter does not exist, or the kernel rejects the request.
pub fn detach_proxy_filter(ifindex: u32) -> io::Result<()> {
    delete_filter(filter_message(ifindex, Direction::Ingress, PROXY_FILTER_PRIORITY))
}

fn delete_filter(filter: TcMessage) -> io::Result<()> {
    RequestSocket::new()?.request(RouteNetlinkMessage::DelFilter(filter), NLM_F_REQUEST | NLM_F_ACK)
}

fn filter_message(ifindex: u32, direction: Direction, priority: u32) -> TcMessage {
    let minor = if direction == Direction::Ingress { TcHandle::MIN_INGRESS } else { TcHandle::MIN_EGRESS };
    let mut filter = TcMessage::with_index(ifindex as i32);
    filter.header.parent = TcHandle::new(0xffff, minor);
    filter.header.handle = TcHandle::new(0, FILTER_HANDLE);
    // Protocol ETH_P_ALL in network byte order.
    filter.header.info = priority << 16 | u32::from((libc::ETH_P_ALL as u16).to_be());
    filter.attributes.push(TcAttribute::Kind(TcFilterBpf::KIND.to_owned()));
    filter
}
