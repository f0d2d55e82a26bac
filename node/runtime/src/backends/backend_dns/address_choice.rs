//! Chooses a backend's address among the results of a lookup.

use std::collections::BTreeSet;
use std::net::IpAddr;

use komainu_proto::domain::Service;

/// Chooses a backend's address from the DNS results in `found`. Prefers the first usable address in
/// `wanted`, and falls back to any usable address.
pub(super) fn choose_address(
    found: &BTreeSet<IpAddr>,
    usable: impl Fn(&IpAddr) -> bool,
    wanted: &[IpAddr],
) -> Option<IpAddr> {
    let wanted = wanted.iter().find(|at| found.contains(at) && usable(at));
    wanted.or_else(|| found.iter().find(|at| usable(at))).copied()
}

/// Returns whether a service can forward to `address`. The address family must match the VIP's,
/// except in the proxy modes, where the proxy opens its own connections.
pub(super) fn can_forward_to(service: &Service, address: IpAddr) -> bool {
    service.mode.is_proxied() || address.is_ipv4() == service.vip.is_ipv4()
}
