//! Names the networks and gateways that this balancer has lost.

use komainu_proto::diagnostics::Warning;
use komainu_proto::domain::Health;
use komainu_state::GroupState;

use crate::judge::NetworkJudge;
use crate::layout::{InterfaceUse, SERVICE_INTERFACE};
use crate::neighbours::NetworkState;

impl NetworkJudge {
    /// Returns a warning for each network that this node does not reach. A node with one interface is
    /// ineligible instead.
    pub fn warnings(&self, node: &str) -> Vec<Warning> {
        let interfaces = self.layout.interfaces.iter().enumerate().filter(|_| self.networks.len() > 1);
        let warnings = interfaces.filter_map(|(position, interface)| {
            let reason = self.describe_fault(position)?;
            Some(Warning::NetworkUnreachable {
                node: node.to_owned(),
                interface: interface.name.clone(),
                network: interface.describe(),
                reason,
            })
        });
        warnings.collect()
    }

    /// Returns a warning if this node owns a group but cannot reach its clients. `replies_through_node_gateway`
    /// is false if the group's replies would not use the node's gateway even on the service network.
    pub fn owner_warning(
        &self,
        node: &str,
        group: &GroupState,
        replies_through_node_gateway: bool,
    ) -> Option<Warning> {
        let name = || group.config.name.clone();
        let gateway_lost =
            |reason| Warning::OwnerGatewayLost { group: name(), node: node.to_owned(), reason };
        for (position, used) in self.layout.uses_of_group(group.id) {
            let interface = &self.layout.interfaces[position];
            if used.has_vip && self.is_cut_off(position, used) {
                let network = interface.describe();
                return Some(Warning::OwnerNetworkLost { group: name(), node: node.to_owned(), network });
            }
            for (host, _, router) in self.routers(position, used) {
                let is_lost = router.health == Health::Down && router.history.has_responded;
                if is_lost || router.is_lost_to_this_node() {
                    let reason = format!("gateway {} on {} does not respond", host.address, interface.name);
                    return Some(gateway_lost(reason));
                }
            }
        }
        for (host, services) in self.layout.gateways_of_group(group.id) {
            if services > 0 && self.group_gateway_health(host) == Health::Down {
                return Some(gateway_lost(format!("gateway {} does not respond", host.address)));
            }
        }
        let uses_node_gateway =
            replies_through_node_gateway && self.layout.is_affected(group.id, &[SERVICE_INTERFACE]);
        self.node_gateway.describe_loss().filter(|_| uses_node_gateway).map(gateway_lost)
    }

    fn describe_fault(&self, position: usize) -> Option<String> {
        if self.down_links.contains(&position) {
            return Some("the interface has no link".to_owned());
        }
        match self.networks[position].state() {
            NetworkState::Lost => {
                Some("the link is up, but the hosts respond only to another balancer".to_owned())
            }
            NetworkState::Silent => {
                Some("the link is up, but no router, balancer or other known host responds".to_owned())
            }
            NetworkState::Normal => {
                let mut routers =
                    self.layout.uses_of_interface(position).flat_map(|used| self.routers(position, used));
                let (host, ..) = routers.find(|(.., router)| router.is_lost_to_this_node())?;
                Some(format!("gateway {} responds only to another balancer", host.address))
            }
        }
    }

    /// Without a router, a silence may only mean that the other balancer is cut off.
    fn is_cut_off(&self, position: usize, used: &InterfaceUse) -> bool {
        match self.networks[position].state() {
            NetworkState::Lost => true,
            NetworkState::Silent => !used.routers.is_empty(),
            NetworkState::Normal => false,
        }
    }
}
