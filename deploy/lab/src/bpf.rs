//! Small eBPF programs that the lab needs: drop filters for network faults, and an XDP program
//! that passes every frame.
//!
//! To cut the link from one sender only, a switch port drops frames by source MAC address in a
//! `clsact` egress filter. The simpler options do not work. A filter inside the host would run too
//! late, because packet sockets receive frames before the ingress hook. Bridge VLANs would flood
//! every known unicast frame. `flower`, `gact`, `netem` and nftables need kernel modules or tools
//! that a small machine may lack. An eBPF classifier needs only the kernel options
//! `CONFIG_NET_CLS_BPF` and `CONFIG_NET_SCH_INGRESS`.
//!
//! An XDP program on a veth interface has two requirements: an XDP program on the peer interface
//! ([`load_xdp_pass_program`]), and senders with checksum offload disabled ([`disable_tx_checksum`]).
//!
//! The opcodes are defined in the kernel's `Documentation/bpf/standardization/instruction-set.rst`.

use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};

use crate::error::{LabError, Result};

/// A rule that makes a switch port drop frames from one sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DropRule {
    /// Source MAC address of the frames to drop.
    pub mac: [u8; 6],
    /// Drop probability in units of 1/2^32. `u32::MAX` drops all frames.
    pub drop_probability: u32,
}

#[repr(C)]
#[derive(Clone, Copy)]
struct Insn {
    code: u8,
    regs: u8,
    off: i16,
    imm: i32,
}

const fn insn(code: u8, dst: u8, src: u8, off: i16, imm: i32) -> Insn {
    Insn { code, regs: dst | (src << 4), off, imm }
}

const MOV64_REG: u8 = 0xbf;
const MOV64_IMM: u8 = 0xb7;
const ADD64_IMM: u8 = 0x07;
const LD_IMM64: u8 = 0x18;
const LDX_W: u8 = 0x61;
const STX_W: u8 = 0x63;
const JEQ_IMM: u8 = 0x15;
const LD_ABS_H: u8 = 0x28;
const LD_ABS_W: u8 = 0x20;
const JNE32_IMM: u8 = 0x56;
const JGT32_IMM: u8 = 0x26;
const OPCODE_CALL: u8 = 0x85;
const OPCODE_EXIT: u8 = 0x95;
const HELPER_MAP_LOOKUP_ELEM: i32 = 1;
const HELPER_GET_PRANDOM_U32: i32 = 7;
/// `TC_ACT_UNSPEC`: continue as if there were no filter.
const TC_ACT_UNSPEC: i32 = -1;
/// `TC_ACT_SHOT`: drop the frame.
const TC_ACT_SHOT: i32 = 2;

fn build_drop_program(rules: &[DropRule]) -> Vec<Insn> {
    let mut code = vec![
        // `LD_ABS` expects the packet context in register r6.
        insn(MOV64_REG, 6, 1, 0, 0),
        insn(LD_ABS_H, 0, 0, 0, 6),
        insn(MOV64_REG, 7, 0, 0, 0),
        insn(LD_ABS_W, 0, 0, 0, 8),
        insn(MOV64_REG, 8, 0, 0, 0),
    ];
    for rule in rules {
        let m = rule.mac;
        let high = i32::from(u16::from_be_bytes([m[0], m[1]]));
        let low = u32::from_be_bytes([m[2], m[3], m[4], m[5]]) as i32;
        let certain = rule.drop_probability == u32::MAX;
        let body = if certain { 2 } else { 4 };
        code.push(insn(JNE32_IMM, 7, 0, body + 1, high));
        code.push(insn(JNE32_IMM, 8, 0, body, low));
        if !certain {
            code.push(insn(OPCODE_CALL, 0, 0, 0, HELPER_GET_PRANDOM_U32));
            code.push(insn(JGT32_IMM, 0, 0, 2, rule.drop_probability as i32));
        }
        code.push(insn(MOV64_IMM, 0, 0, 0, TC_ACT_SHOT));
        code.push(insn(OPCODE_EXIT, 0, 0, 0, 0));
    }
    code.push(insn(MOV64_IMM, 0, 0, 0, TC_ACT_UNSPEC));
    code.push(insn(OPCODE_EXIT, 0, 0, 0, 0));
    code
}

/// The part of `union bpf_attr` that `BPF_PROG_LOAD` reads (bpf(2)).
#[repr(C)]
struct ProgLoadAttr {
    prog_type: u32,
    insn_cnt: u32,
    insns: u64,
    license: u64,
    log_level: u32,
    log_size: u32,
    log_buf: u64,
    kern_version: u32,
    prog_flags: u32,
}

const BPF_MAP_CREATE: libc::c_long = 0;
const BPF_MAP_UPDATE_ELEM: libc::c_long = 2;
const BPF_PROG_LOAD: libc::c_long = 5;
const BPF_LINK_CREATE: libc::c_long = 28;
const BPF_MAP_TYPE_HASH: u32 = 1;
const BPF_PROG_TYPE_SCHED_CLS: u32 = 3;
const BPF_PROG_TYPE_XDP: u32 = 6;
const BPF_XDP: u32 = 37;
/// The kernel's `XDP_FLAGS_DRV_MODE` flag, which attaches an XDP program in native mode.
const XDP_NATIVE: u32 = 1 << 2;
/// The XDP return code that passes a frame on to the network stack.
const XDP_PASS: i32 = 2;

/// Loads a tc classifier that drops frames according to `rules`.
pub(crate) fn load_drop_program(rules: &[DropRule]) -> Result<OwnedFd> {
    load_program(BPF_PROG_TYPE_SCHED_CLS, &build_drop_program(rules), "load the eBPF drop filter")
}

/// The part of `union bpf_attr` that `BPF_MAP_CREATE` reads.
#[repr(C)]
struct MapCreateAttr {
    map_type: u32,
    key_size: u32,
    value_size: u32,
    max_entries: u32,
}

/// The part of `union bpf_attr` that `BPF_MAP_UPDATE_ELEM` reads.
#[repr(C)]
struct MapUpdateAttr {
    map_fd: u32,
    padding: u32,
    key: u64,
    value: u64,
    flags: u64,
}

/// An eBPF map from the interface indexes of a frame's ingress and egress ports to a tc action.
#[derive(Debug)]
pub(crate) struct PortPairMap(OwnedFd);

impl PortPairMap {
    /// Creates an empty map for `capacity` pairs of ports.
    pub(crate) fn create(capacity: usize) -> Result<PortPairMap> {
        let mut attr = MapCreateAttr {
            map_type: BPF_MAP_TYPE_HASH,
            key_size: size_of::<[u32; 2]>() as u32,
            value_size: size_of::<i32>() as u32,
            max_entries: capacity as u32,
        };
        // SAFETY: `attr` has the layout that the command expects, and the size argument matches it.
        // `attr` holds no pointers.
        let fd = unsafe {
            libc::syscall(libc::SYS_bpf, BPF_MAP_CREATE, &raw mut attr, size_of::<MapCreateAttr>())
        };
        if fd < 0 {
            return Err(LabError::last_os_error("create an eBPF map"));
        }
        // SAFETY: the kernel has just returned this descriptor, so nothing else owns it.
        Ok(PortPairMap(unsafe { OwnedFd::from_raw_fd(fd as i32) }))
    }

    /// Sets whether the frames from the first of `ports` to the second are dropped.
    pub(crate) fn set_dropped(&self, ports: [u32; 2], is_dropped: bool) -> Result<()> {
        let action = if is_dropped { TC_ACT_SHOT } else { TC_ACT_UNSPEC };
        let mut attr = MapUpdateAttr {
            map_fd: self.0.as_raw_fd() as u32,
            padding: 0,
            key: ports.as_ptr() as u64,
            value: (&raw const action) as u64,
            flags: 0,
        };
        // SAFETY: `attr` has the layout that the command expects, and the size argument matches it.
        // The key and the value have the map's sizes and outlive the call.
        let result = unsafe {
            libc::syscall(libc::SYS_bpf, BPF_MAP_UPDATE_ELEM, &raw mut attr, size_of::<MapUpdateAttr>())
        };
        if result < 0 { Err(LabError::last_os_error("update an eBPF map")) } else { Ok(()) }
    }

    /// Loads a tc classifier for the egress of a switch port, which returns the action in this map.
    pub(crate) fn load_program(&self) -> Result<OwnedFd> {
        // These are the offsets of two fields in the kernel's `struct __sk_buff`.
        const INGRESS_IFINDEX: i16 = 36;
        const IFINDEX: i16 = 40;
        const BPF_PSEUDO_MAP_FD: u8 = 1;
        let code = [
            // Build the key on the stack.
            insn(LDX_W, 2, 1, INGRESS_IFINDEX, 0),
            insn(STX_W, 10, 2, -8, 0),
            insn(LDX_W, 2, 1, IFINDEX, 0),
            insn(STX_W, 10, 2, -4, 0),
            // `LD_IMM64` occupies two instructions.
            insn(LD_IMM64, 1, BPF_PSEUDO_MAP_FD, 0, self.0.as_raw_fd()),
            insn(0, 0, 0, 0, 0),
            insn(MOV64_REG, 2, 10, 0, 0),
            insn(ADD64_IMM, 2, 0, 0, -8),
            insn(OPCODE_CALL, 0, 0, 0, HELPER_MAP_LOOKUP_ELEM),
            insn(JEQ_IMM, 0, 0, 2, 0),
            insn(LDX_W, 0, 0, 0, 0),
            insn(OPCODE_EXIT, 0, 0, 0, 0),
            insn(MOV64_IMM, 0, 0, 0, TC_ACT_UNSPEC),
            insn(OPCODE_EXIT, 0, 0, 0, 0),
        ];
        load_program(BPF_PROG_TYPE_SCHED_CLS, &code, "load the eBPF switch filter")
    }
}

/// Loads an XDP program that passes every frame. A veth interface needs such a program to receive
/// the frames that its peer transmits from XDP.
pub(crate) fn load_xdp_pass_program() -> Result<OwnedFd> {
    let code = [insn(MOV64_IMM, 0, 0, 0, XDP_PASS), insn(OPCODE_EXIT, 0, 0, 0, 0)];
    load_program(BPF_PROG_TYPE_XDP, &code, "load the pass-through XDP program")
}

/// The part of `union bpf_attr` that `BPF_LINK_CREATE` reads.
#[repr(C)]
struct LinkCreateAttr {
    prog_fd: u32,
    target_ifindex: u32,
    attach_type: u32,
    flags: u32,
}

/// Attaches an XDP program in native (driver) mode to an interface in the calling thread's
/// namespace. The program stays attached until the returned descriptor is closed.
pub(crate) fn attach_xdp(program: &OwnedFd, ifindex: u32) -> Result<OwnedFd> {
    let prog_fd = program.as_raw_fd() as u32;
    let mut attr =
        LinkCreateAttr { prog_fd, target_ifindex: ifindex, attach_type: BPF_XDP, flags: XDP_NATIVE };
    // SAFETY: `attr` has the layout that the command expects, and the size argument matches it.
    // `attr` holds no pointers.
    let fd = unsafe {
        libc::syscall(libc::SYS_bpf, BPF_LINK_CREATE, &raw mut attr, std::mem::size_of::<LinkCreateAttr>())
    };
    if fd < 0 {
        return Err(LabError::last_os_error("attach an XDP program"));
    }
    // SAFETY: the kernel has just returned this descriptor, so nothing else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(fd as i32) })
}

/// The kernel's `struct ethtool_value`, the argument of simple ethtool commands.
#[repr(C)]
struct EthtoolValue {
    command: u32,
    data: u32,
}

/// Disables transmit checksum offload (`ethtool -K … tx off`) on an interface in the calling
/// thread's namespace. Otherwise an XDP program on the receiving side would see incomplete
/// checksums.
pub(crate) fn disable_tx_checksum(interface: &str) -> Result<()> {
    const ETHTOOL_STXCSUM: u32 = 0x17;
    let mut value = EthtoolValue { command: ETHTOOL_STXCSUM, data: 0 };
    // SAFETY: `ifreq` is plain data for which all zero bytes are valid.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    for (to, from) in request.ifr_name[..libc::IFNAMSIZ - 1].iter_mut().zip(interface.bytes()) {
        *to = from as _;
    }
    request.ifr_ifru.ifru_data = (&raw mut value).cast();
    let socket = std::net::UdpSocket::bind((std::net::Ipv4Addr::UNSPECIFIED, 0))
        .map_err(|e| LabError::from_io_error("open a socket", e))?;
    // SAFETY: `request` and the `value` it points at outlive the call; the command reads one
    // `ethtool_value`.
    let r = unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCETHTOOL as _, &raw mut request) };
    if r < 0 { Err(LabError::last_os_error("disable transmit checksum offload")) } else { Ok(()) }
}

fn load_program(prog_type: u32, code: &[Insn], doing: &str) -> Result<OwnedFd> {
    let mut attr = ProgLoadAttr {
        prog_type,
        insn_cnt: code.len() as u32,
        insns: code.as_ptr() as u64,
        license: c"MIT".as_ptr() as u64,
        log_level: 0,
        log_size: 0,
        log_buf: 0,
        kern_version: 0,
        prog_flags: 0,
    };
    // SAFETY: `attr` has the layout that the command expects, and the size argument matches it. The
    // data that `attr` points to outlives the call.
    let fd = unsafe {
        libc::syscall(libc::SYS_bpf, BPF_PROG_LOAD, &raw mut attr, std::mem::size_of::<ProgLoadAttr>())
    };
    if fd < 0 {
        return Err(LabError::last_os_error(doing));
    }
    // SAFETY: the kernel has just returned this descriptor, so nothing else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(fd as i32) })
}
