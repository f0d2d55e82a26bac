//! Notices when the service interface loses a default route. This happens when a DHCP lease ends,
//! or when the interface is set down and up without restoring its routes. The gateway then still
//! responds, but the balancer cannot send replies to clients in other subnets.

use std::net::IpAddr;

/// The most recent IPv4 and IPv6 default gateways of the service interface.
#[derive(Debug, Default)]
pub struct KnownDefaultGateways(Vec<IpAddr>);

impl KnownDefaultGateways {
    /// Records the `current` default gateways, and returns the former gateway of an address family
    /// that no longer has one. Address families without one of `vips` are ignored.
    pub fn find_lost_gateway<'a>(
        &mut self,
        current: &[IpAddr],
        mut vips: impl Iterator<Item = &'a IpAddr>,
    ) -> Option<IpAddr> {
        self.0.retain(|known| current.iter().all(|gateway| gateway.is_ipv4() != known.is_ipv4()));
        let lost = match self.0.is_empty() {
            true => None,
            false => {
                vips.find_map(|vip| self.0.iter().find(|known| known.is_ipv4() == vip.is_ipv4())).copied()
            }
        };
        self.0.extend(current);
        lost
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gateway_is_lost_only_if_it_existed_and_its_address_family_has_a_vip() {
        let [v4, other_v4, v6]: [IpAddr; 3] =
            ["192.0.2.1", "192.0.2.2", "2001:db8::1"].map(|text| text.parse().unwrap());
        let mut known = KnownDefaultGateways::default();
        let mut lost = |current: &[IpAddr], vips: &[IpAddr]| known.find_lost_gateway(current, vips.iter());
        assert_eq!(lost(&[], &[v4]), None, "there has never been a default route");
        assert_eq!(lost(&[v4, v6], &[v4, v6]), None);
        assert_eq!(lost(&[other_v4, v6], &[v4, v6]), None, "the route was replaced");
        assert_eq!(lost(&[other_v4], &[v4]), None, "no VIP uses IPv6");
        assert_eq!(lost(&[other_v4], &[v4, v6]), Some(v6));
        assert_eq!(lost(&[v6], &[v4, v6]), Some(other_v4));
        assert_eq!(lost(&[v4, v6], &[v4, v6]), None);
    }
}
