//! The inputs and the result of comparing the backends with DNS.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use komainu_proto::diagnostics::Warning;
use komainu_state::Change;

use super::history::DnsResponseHistory;
use super::lookup::{DnsLookupTarget, RecordsByEndpoint, SrvTargetAddresses};
use crate::peers::node_addresses::NodeAddresses;

/// The endpoints that backends use, keyed by the DNS name that they come from.
pub(super) type EndpointsInUse = BTreeMap<DnsLookupTarget, BTreeSet<SocketAddr>>;

/// This balancer's lookup results for one DNS name.
#[derive(Debug)]
pub(super) struct DnsNameState {
    /// All records from the latest round of DNS lookups, or the reason why a lookup failed.
    pub(super) latest_records: Result<RecordsByEndpoint, String>,
    pub(super) history: DnsResponseHistory,
    pub(super) srv_target_addresses: SrvTargetAddresses,
}

/// The lookup results for each DNS name that is in use.
pub(super) type DnsNameStates = BTreeMap<DnsLookupTarget, DnsNameState>;

/// A change that would make the backends match DNS.
#[derive(Debug)]
pub(super) struct BackendUpdate {
    pub(super) change: Change,
    /// The warning that a balancer shows if it cannot resolve the DNS name. This node proposes the
    /// backend change only if all live balancers with lower IDs show this warning. Warnings are
    /// compared by code and subject.
    pub(super) unresolved_name_warning: Warning,
}

/// The outcome of comparing the backends with DNS.
#[derive(Debug, Default)]
pub(super) struct BackendDnsDiff {
    /// The addresses of the nodes, to which DNS alone must not point a service.
    pub(super) nodes: NodeAddresses,
    pub(super) backend_updates: Vec<BackendUpdate>,
    /// The warnings are a set, because a service with two VIPs of one family produces each warning
    /// twice.
    pub(super) warnings: BTreeSet<Warning>,
}
