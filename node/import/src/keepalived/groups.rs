//! Combines the VRRP instances of all nodes into VIP groups.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::net::IpAddr;

use komainu_proto::network::Network;
use komainu_proto::network_notation::parse_network;

use super::vrrp::Instance;
use crate::keys::Names;
use crate::notes::Notes;
use crate::plan::{Group, MAX_TRACKED_CHECKS, Plan};
use crate::source::shown_name;

const NOT_ACCEPTED: &str = "keepalived drops all traffic to this VIP, because of vrrp_strict or no_accept";
const STAYS_WITH_KEEPALIVED: &str = "the VIP's vrrp_instance is blocked, and stays with keepalived";

/// Adds a group for each set of instances that share a VIP.
pub fn add_groups(instances: &[Instance], has_global_error: bool, plan: &mut Plan) {
    let mut sets: Vec<Vec<&Instance>> = Vec::new();
    for instance in instances {
        let shares_vip = |other: &&Instance| {
            other.vips.iter().any(|vip| instance.vips.iter().any(|own| own.address == vip.address))
        };
        let mut set: Vec<&Instance> =
            sets.extract_if(.., |set| set.iter().any(shares_vip)).flatten().collect();
        set.push(instance);
        sets.push(set);
    }
    sets.sort_by_key(|set| set[0].origin);
    let (mut names, mut hook_cases, mut first_hook) = (Names::default(), String::new(), None);
    for set in sets {
        let mut notes = Notes::default();
        set.iter().for_each(|instance| notes.append(&instance.notes));
        let first = set[0];
        if first.vips.is_empty() {
            notes.block(first.origin, "there is no virtual_ipaddress");
        } else if has_global_error {
            notes.block(first.origin, "a statement outside the instances blocks every instance");
        }
        let group = build_group(&set, names.unique(&first.name, 0), &mut notes);
        let all_vips = group.vips.iter().chain(&group.inside_vips);
        plan.has_vrrp = true;
        plan.notes.absorb(&notes, "keepalived");
        if notes.is_blocked() {
            plan.closed_vips.extend(all_vips.map(|vip| (*vip, STAYS_WITH_KEEPALIVED)));
            plan.notes.task(first.origin, format!("Keep keepalived running for {}, which is blocked. Remove the imported blocks from its file.", shown_name(&first.name)));
            continue;
        }
        plan.closed_vips.extend(all_vips.filter(|_| !group.is_local).map(|vip| (*vip, NOT_ACCEPTED)));
        for (event, gains) in [("gain", true), ("loss", false)] {
            let commands = first.hooks.iter().filter(|hook| hook.1 == gains);
            let commands: Vec<String> =
                commands.map(|(_, _, command)| format!("systemd-run --wait --collect {command}")).collect();
            if !commands.is_empty() {
                // With the VIP in the pattern, the scripts do not run for a spare address.
                let (name, vip, commands) = (&group.name, group.vips[0], commands.join("; "));
                let _ = writeln!(hook_cases, "\"{event} {name}:\"*\" {vip} \"*) {commands} ;;");
            }
        }
        first_hook = first_hook.or(first.hooks.first().map(|hook| hook.0));
        plan.groups.push(group);
    }
    if let Some(id) = first_hook {
        let steps = "Save this as the executable file /etc/komainu/group-moved.sh on every balancer, and set `on_gain` and `on_loss` \
                     in the node file's [hooks] to that path. Do not track a program that only the hook starts.";
        plan.notes.task(
            id,
            format!(
                "{steps}\n#!/bin/sh\ncase \"$1 $2: $KOMAINU_VIPS $KOMAINU_INSIDE_VIPS \" in\n{hook_cases}esac"
            ),
        );
    }
    let interfaces: BTreeSet<&str> = instances
        .iter()
        .filter(|i| i.node == instances[0].node)
        .flat_map(|i| &i.vips)
        .map(|vip| shown_name(&vip.interface))
        .collect();
    if interfaces.len() > 1 {
        let list = Vec::from_iter(interfaces).join(", ");
        let task = format!(
            "The VIPs are on several interfaces ({list}). In the node file, make one the service interface and list the others under [networks]."
        );
        plan.notes.task(instances[0].origin, task);
    }
}

fn build_group(set: &[&Instance], name: String, notes: &mut Notes) -> Group {
    let first = set[0];
    let mut group = Group {
        origin: first.origin,
        name,
        gateways: first.gateways.iter().copied().collect(),
        is_from_vrrp: true,
        is_local: set.iter().all(|instance| instance.accepts),
        has_hooks: !first.hooks.is_empty(),
        ..Group::default()
    };
    let mut known = BTreeSet::new();
    for instance in set {
        for vip in instance.vips.iter().filter(|vip| known.insert(vip.address)) {
            let list = if vip.interface == instance.vips[0].interface {
                &mut group.vips
            } else {
                &mut group.inside_vips
            };
            list.push(vip.address);
            let is_subnet = |network: &Network| {
                network.prefix_len() > 0 && parse_network(&vip.address.to_string()) != Some(*network)
            };
            group.subnets.extend(vip.network.filter(is_subnet));
        }
        let addresses =
            |instance: &Instance| instance.vips.iter().map(|vip| vip.address).collect::<BTreeSet<IpAddr>>();
        let checks = |instance: &Instance| {
            instance.tracked.iter().map(|tracked| tracked.keys.clone()).collect::<Vec<_>>()
        };
        let hooks = |instance: &Instance| {
            instance.hooks.iter().map(|hook| (hook.1, hook.2.clone())).collect::<Vec<_>>()
        };
        if addresses(instance) != addresses(first) || instance.accepts != first.accepts {
            notes.differs(instance.origin, "nodes_differ", "the nodes differ in their VIPs or in accepting traffic; the group has all VIPs, and accepts only what every node does");
        }
        if instance.gateways != first.gateways {
            let difference = "the gateways differ from those in the first file, which are imported";
            notes.differs(instance.origin, "nodes_differ", difference);
        }
        if checks(instance) != checks(first) || hooks(instance) != hooks(first) {
            notes.differs(
                instance.origin,
                "nodes_differ",
                "the checks or notify scripts differ from those in the first file, which are imported",
            );
            notes.task(
                instance.origin,
                "Compare this node's checks and notify scripts with those of the first node.",
            );
        }
    }
    for extra in first.tracked.iter().skip(MAX_TRACKED_CHECKS) {
        notes.block(extra.id, format!("a group can have at most {MAX_TRACKED_CHECKS} tracked checks"));
    }
    group.track = first.tracked.iter().map(|tracked| (tracked.id, tracked.keys.clone())).collect();
    set_preference(set, &mut group, notes);
    group
}

/// Derives `prefer` and `preempt` from the priorities, and notes where the owner can differ.
fn set_preference(set: &[&Instance], group: &mut Group, notes: &mut Notes) {
    let mut ranked = set.to_vec();
    ranked.sort_by_key(|instance| std::cmp::Reverse(instance.priority));
    let best = ranked[0];
    let lead = ranked.get(1).map(|second| best.priority - second.priority);
    match (&best.node, lead) {
        (_, Some(0)) => {
            notes.differs(best.origin, "owner", "the priorities are equal, so no node is preferred")
        }
        (Some(node), _) if lead.is_some() || best.starts_as_master => {
            group.keys.set("prefer", node.as_str());
            group.keys.set("preempt", best.preempts);
            if best.preempts && best.preempt_delay_ms > 0 {
                group.keys.set(
                    "preempt_delay_ms",
                    notes.clamp(best.origin, "preempt_delay_ms", best.preempt_delay_ms, 0, 86_400_000),
                );
            }
        }
        _ => {
            notes.differs(
                best.origin,
                "owner",
                "no node is preferred, so the VIP does not move back after a recovery",
            );
            if best.preempts {
                notes.task(best.origin, "To keep the preferred node, import the file of every node as NODE=FILE, or set `prefer` and `preempt`.");
            }
        }
    }
    if ranked.len() > 2 {
        notes.differs(
            ranked[2].origin,
            "owner",
            "only the node with the highest priority is preferred, and the others are equal",
        );
    }
    let standby_preempts = ranked.get(1).unwrap_or(&best).preempts;
    for tracked in &best.tracked {
        let difference = match lead {
            _ if tracked.weight == 0 => {
                "if the check fails on every node, the VIP stays with its owner instead of being removed"
            }
            _ if !best.uses_weights || !standby_preempts => {
                "a failed check moves the VIP, whereas keepalived leaves it with nopreempt or in a sync group"
            }
            Some(lead) if tracked.weight <= lead => {
                "a failed check moves the VIP, whereas this weight is too small to outweigh the priorities"
            }
            Some(_) => continue,
            None => "a failed check always moves the VIP, whatever its weight",
        };
        notes.differs(tracked.id, if tracked.weight == 0 { "all_checks_fail" } else { "owner" }, difference);
    }
}
