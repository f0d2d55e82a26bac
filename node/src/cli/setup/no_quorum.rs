//! Chooses what the last balancer of a new cluster does without a quorum.

use std::net::IpAddr;

use komainu_config::node::NoQuorum;
use komainu_proto::domain::Role;

use super::file::Peer;
use super::prompt::{PromptMode, Question};
use crate::cli::CliError;
use crate::cli::args::SetupArgs;
use crate::cli::output::Output;

/// The facts that decide whether a balancer can find out that it is the last one.
pub(super) struct Network<'a> {
    pub(super) is_cloud: bool,
    pub(super) has_gateway: bool,
    pub(super) peers: &'a [Peer],
}

impl Network<'_> {
    /// Returns why the probes of standalone mode cannot work. `is_on_link` says whether an address is in
    /// one of this machine's subnets.
    fn obstacle(&self, is_on_link: impl Fn(IpAddr) -> bool) -> Option<&'static str> {
        let is_routed = |peer: &Peer| peer.role == Role::Balancer && !is_on_link(peer.address.ip());
        if self.is_cloud {
            Some("this is a cloud network")
        } else if self.peers.iter().any(is_routed) {
            Some("the other balancer is behind a router")
        } else {
            (!self.has_gateway).then_some("the clients' network has no gateway to probe")
        }
    }
}

/// Chooses standalone mode wherever its probes can work, and says what the choice means. A cluster without
/// a witness gets the setting too, so that adding one later does not weaken it.
pub(super) fn choose_policy(
    output: &Output,
    args: &SetupArgs,
    network: &Network<'_>,
    prompt_mode: PromptMode,
) -> Result<NoQuorum, CliError> {
    let subnets: Vec<_> =
        pnet::datalink::interfaces().into_iter().flat_map(|interface| interface.ips).collect();
    let obstacle = network.obstacle(|address| subnets.iter().any(|subnet| subnet.contains(address)));
    let has_witness = network.peers.iter().any(|peer| peer.role == Role::Witness);
    let question = Question {
        text: "If two of the three nodes fail, should the last balancer continue in `standalone` mode, or `wait` \
            for you? Choose wait if two owners must never occur, as with a hook that promotes a database",
        option_name: "--no-quorum",
        option_value: args.no_quorum.clone(),
        default_value: Some(
            if obstacle.is_some() { NoQuorum::Wait } else { NoQuorum::Standalone }.to_string(),
        ),
    };
    let is_open = has_witness && obstacle.is_none();
    let policy = question.prompt_required(if is_open { prompt_mode } else { PromptMode::Unattended }, |policy: &NoQuorum| {
        match network.is_cloud && *policy == NoQuorum::Standalone {
            true => Err("on a cloud network, a balancer cannot probe whether another one serves; use wait, or --cloud none".to_owned()),
            false => Ok(()),
        }
    })?;
    if has_witness {
        output.print_progress(&explanation(policy, obstacle));
    }
    Ok(policy)
}

/// Says in two sentences which nodes serve under `policy`.
pub(super) fn explanation(policy: NoQuorum, obstacle: Option<&str>) -> String {
    match policy {
        NoQuorum::Standalone => "any two of three nodes serve. A last balancer continues alone if its gateway answers \
            and no other host answers for the VIPs (no_quorum = \"standalone\"), so both balancers may serve if they \
            lose contact on every network"
            .to_owned(),
        NoQuorum::Wait => format!(
            "any two of three nodes serve. A last balancer waits for `komainu node force` (no_quorum = \"wait\"){}",
            obstacle.map(|why| format!(", because {why}")).unwrap_or_default()
        ),
    }
}

#[cfg(test)]
mod tests {
    use komainu_proto::domain::NodeId;

    use super::*;

    #[test]
    fn probes_need_a_gateway_and_a_common_network_of_the_balancers_only() {
        let obstacle = |is_cloud, has_gateway, distant_role| {
            let peers =
                [Peer { id: NodeId(2), address: ([198, 51, 100, 2], 7800).into(), role: distant_role }];
            Network { is_cloud, has_gateway, peers: &peers }.obstacle(|_| false).unwrap_or_default()
        };
        assert_eq!(obstacle(false, true, Role::Witness), "");
        assert!(obstacle(false, true, Role::Balancer).contains("router"));
        assert!(obstacle(false, false, Role::Witness).contains("gateway"));
        assert!(obstacle(true, true, Role::Witness).contains("cloud"));
    }
}
