//! Per-frame processing context, and the reasons for not forwarding a frame.

use std::net::IpAddr;

use super::frame::{LeasePermission, LeaseRequiredToSend};
use crate::drops::Reason;
use crate::lease::LeaseTable;
use crate::neighbour::NextHopLookup;
use crate::port::Port;
use crate::tables::ForwardingTables;
use crate::time::BootTime;
use crate::wire::Malformed;

/// Inputs that stay constant while one frame is processed.
#[derive(Clone, Copy)]
pub(crate) struct FrameContext<'a> {
    pub(crate) forwarding_tables: &'a ForwardingTables,
    pub(crate) leases: &'a LeaseTable,
    pub(crate) next_hops: &'a dyn NextHopLookup,
    pub(crate) ingress_port: Port,
    pub(crate) now: BootTime,
}

impl FrameContext<'_> {
    pub(crate) fn require_forwarding_lease(&self, group: u32) -> Result<LeaseRequiredToSend, NotForwarded> {
        let required_lease =
            LeaseRequiredToSend { vip_group_id: group, permission: LeasePermission::Forward };
        if required_lease.is_satisfied(self.leases, self.now) {
            return Ok(required_lease);
        }
        self.leases.record_packet_without_lease(group);
        Err(NotForwarded::Drop(Reason::NoLease))
    }

    pub(crate) fn require_arp_reply_lease(&self, group: u32) -> Result<LeaseRequiredToSend, NotForwarded> {
        let required_lease =
            LeaseRequiredToSend { vip_group_id: group, permission: LeasePermission::Respond };
        if required_lease.is_satisfied(self.leases, self.now) {
            Ok(required_lease)
        } else {
            Err(NotForwarded::Drop(Reason::NoLease))
        }
    }
}

/// The reason why a frame is not forwarded, and how to respond to its sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NotForwarded {
    /// The frame is not for the load balancer and is left to the kernel.
    NotOurs,
    /// The frame is dropped without a response.
    Drop(Reason),
    /// The frame is dropped and the client receives a TCP reset.
    Reset(LeaseRequiredToSend),
    /// The frame is dropped for this reason, and the client is rejected as if the port were closed.
    Reject(LeaseRequiredToSend, Reason),
    /// The frame is dropped and its sender receives an ICMP error from the given address.
    SendIcmpError(LeaseRequiredToSend, IpAddr, IcmpError),
}

/// An ICMP error that the engine generates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IcmpError {
    TtlExceeded,
    TooBig {
        mtu: u32,
    },
    /// "Port unreachable". The frame is counted under the given drop reason.
    PortUnreachable(Reason),
}

impl From<Reason> for NotForwarded {
    fn from(reason: Reason) -> NotForwarded {
        NotForwarded::Drop(reason)
    }
}

impl From<Malformed> for NotForwarded {
    fn from(malformed: Malformed) -> NotForwarded {
        NotForwarded::Drop(malformed.into())
    }
}
