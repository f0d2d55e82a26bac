//! Probes the addresses of other balancers' proxies with ARP or neighbour discovery.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use komainu_packet::lane::LinkInfo;
use komainu_packet::segment::ArpNdpProber;

/// The interval between two probes of the same proxies.
pub(super) const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// How long a probe waits for replies. The request is sent four times during this period.
const PROBE_TIMEOUT: Duration = Duration::from_millis(400);

/// Returns the addresses that reply on a link, or `None` if the link cannot be probed.
pub(super) fn probe_link(link: &LinkInfo, addresses: Vec<IpAddr>) -> Option<BTreeSet<IpAddr>> {
    let own = link.mac.filter(|_| link.up)?;
    match ArpNdpProber::open(&link.name)
        .and_then(|probe| probe.resolve_mac_addresses(own, addresses, PROBE_TIMEOUT))
    {
        Ok(found) => Some(found.into_keys().collect()),
        Err(error) => {
            tracing::debug!(interface = link.name, %error, "failed to probe the other balancers' proxies");
            None
        }
    }
}
