//! Reads the `vrrp_instance` and `vrrp_sync_group` blocks of one node.

use std::collections::BTreeMap;
use std::net::IpAddr;

use komainu_proto::network::Network;
use komainu_proto::network_notation::parse_network;

use super::context::{Context, INVALID_VALUE, UNKNOWN, note_all, note_unknown};
use super::parser::Block;
use super::track::{self, Tracked};
use super::{routes, scripts};
use crate::interface::{Error, MissingFact};
use crate::keys::Names;
use crate::notes::Notes;
use crate::source::{StatementId, shown_name};
use crate::word_list::is_listed;

/// The priority of the node that owns the addresses. It always preempts and accepts traffic.
const ADDRESS_OWNER_PRIORITY: u64 = 255;
const VRRP_DETAILS: &str = "virtual_router_id advert_int version garp_* gna_interval lower_prio_no_advert higher_prio_send_advert \
    skip_check_adv_addr old_unicast_checksum check_unicast_src mcast_* native_ipv6 debug promote_secondaries kernel_rx_buf_size \
    down_timer_adverts unicast_ttl unicast_fault_no_peer track_src_ip linkbeat_use_polling vmac_xmit_base notify_deleted \
    lvs_sync_daemon_inte* notify_priority_changes v3_checksum_as_v2 thread_timer_expired global_tracking";

/// An entry of `virtual_ipaddress`.
#[derive(Clone, Debug)]
pub struct Vip {
    pub address: IpAddr,
    pub network: Option<Network>,
    pub interface: String,
}

/// A VRRP instance, or all instances of a sync group, on one node.
#[derive(Clone, Debug, Default)]
pub struct Instance {
    pub origin: StatementId,
    pub name: String,
    pub node: Option<String>,
    pub vips: Vec<Vip>,
    /// The gateways that replace `virtual_routes` and `virtual_rules`.
    pub gateways: Vec<IpAddr>,
    pub priority: u64,
    pub starts_as_master: bool,
    pub preempts: bool,
    pub preempt_delay_ms: u64,
    /// Whether programs on the machine receive the traffic of the VIPs.
    pub accepts: bool,
    pub tracked: Vec<Tracked>,
    /// Whether keepalived applies the weights of the tracked checks.
    pub uses_weights: bool,
    /// The commands for gaining (true) and losing the VIPs.
    pub hooks: Vec<(StatementId, bool, String)>,
    /// The balancers' own addresses, as far as the file names them.
    pub node_addresses: Vec<IpAddr>,
    pub notes: Notes,
}

/// Returns one entry for each sync group and for each other instance. `placeholders` holds the
/// addresses that have replaced invalid VIPs.
pub fn read_instances(
    context: &Context<'_>,
    blocks: &[Block],
    placeholders: &mut BTreeMap<String, IpAddr>,
) -> Result<Vec<Instance>, Error> {
    let (mut instances, mut names) = (Vec::new(), Names::default());
    for block in blocks.iter().filter(|block| block.word(0) == "vrrp_instance") {
        instances.push(read_instance(context, block, placeholders)?);
    }
    for block in blocks.iter().filter(|block| block.word(0) == "vrrp_sync_group") {
        context.sources.spend(instances.len() * block.all_ids().len())?;
        let mut group =
            Instance { origin: block.id(), name: block.word(1).to_owned(), ..Instance::default() };
        group.notes.translated(block.id());
        let mut member_names = Vec::new();
        for child in &block.children {
            match child.word(0) {
                "group" => {
                    note_all(child, |id| group.notes.translated(id));
                    member_names.extend(child.children.iter().flat_map(|member| &member.statement.words));
                }
                "sync_group_tracking_weight" | "global_tracking" => {
                    group.notes.translated(child.id());
                    group.uses_weights = true;
                }
                _ => read_shared_setting(context, child, "GROUP", &mut group, &mut names)?,
            }
        }
        let members: Vec<Instance> =
            instances.extract_if(.., |instance| member_names.contains(&&instance.name)).collect();
        if let Some(first) = members.first() {
            (group.priority, group.starts_as_master) = (first.priority, first.starts_as_master);
            (group.preempts, group.preempt_delay_ms) = (first.preempts, first.preempt_delay_ms);
        }
        group.accepts = members.iter().all(|member| member.accepts);
        group.uses_weights |= members.len() == 1;
        for member in members {
            group.vips.extend(member.vips);
            group.gateways.extend(member.gateways);
            for tracked in member.tracked {
                if group.tracked.iter().all(|known| known.keys.get("name") != tracked.keys.get("name")) {
                    group.tracked.push(tracked);
                }
            }
            group.hooks.extend(member.hooks);
            group.node_addresses.extend(member.node_addresses);
            group.notes.append(&member.notes);
        }
        instances.push(group);
    }
    instances.sort_by_key(|instance| instance.origin);
    Ok(instances)
}

fn read_instance(
    context: &Context<'_>,
    block: &Block,
    placeholders: &mut BTreeMap<String, IpAddr>,
) -> Result<Instance, Error> {
    let name = block.word(1).to_owned();
    let mut instance = Instance {
        origin: block.id(),
        name,
        priority: 100,
        preempts: true,
        uses_weights: true,
        ..Instance::default()
    };
    instance.notes.translated(block.id());
    let interface =
        block.children.iter().rfind(|child| child.word(0) == "interface").map_or("", |child| child.word(1));
    let (mut is_strict, mut accepts, mut names) = (context.is_strict, None, Names::default());
    for child in &block.children {
        let (id, notes) = (child.id(), &mut instance.notes);
        match child.word(0) {
            "interface" => {}
            "state" if matches!(child.word(1), "MASTER" | "BACKUP") => {
                instance.starts_as_master = child.word(1) == "MASTER"
            }
            "priority" => match child.word(1).parse() {
                Ok(priority @ 1..=ADDRESS_OWNER_PRIORITY) => instance.priority = priority,
                _ => notes.differs(id, "mistake", INVALID_VALUE),
            },
            "nopreempt" => instance.preempts = false,
            "preempt" => instance.preempts = true,
            "preempt_delay" if child.milliseconds().is_some() => {
                instance.preempt_delay_ms = child.milliseconds().unwrap_or_default()
            }
            "state" | "preempt_delay" => notes.differs(id, "mistake", INVALID_VALUE),
            "accept" => accepts = Some(true),
            "no_accept" => accepts = Some(false),
            "strict_mode" => is_strict = !is_listed("off false no", child.word(1)),
            "virtual_ipaddress" | "virtual_ipaddress_excluded" => {
                for entry in &child.children {
                    instance.vips.push(read_vip(context, entry, interface, placeholders, notes)?);
                }
            }
            "unicast_src_ip" | "unicast_peer" | "authentication" => {
                let addresses =
                    std::iter::once(child.word(1)).chain(child.children.iter().map(|peer| peer.word(0)));
                instance.node_addresses.extend(addresses.filter_map(|text| text.parse::<IpAddr>().ok()));
                note_all(child, |id| {
                    notes.ignore(id, "`komainu setup` connects the nodes and generates their secret")
                });
                continue;
            }
            "use_vmac" | "use_ipvlan" => notes.differs(
                id,
                "virtual_mac",
                "the VIP has the MAC address of its owner, which changes in a failover",
            ),
            "dont_track_primary" => {
                notes.differs(id, "owner", "a node whose interface has no link gives up its VIPs")
            }
            "virtual_routes" | "virtual_rules" => {}
            keyword if is_listed(VRRP_DETAILS, keyword) => {
                note_all(child, |id| notes.ignore(id, "Komainu does not use VRRP"));
                continue;
            }
            _ => {
                read_shared_setting(context, child, "INSTANCE", &mut instance, &mut names)?;
                continue;
            }
        }
        instance.notes.translated(id);
    }
    routes::read_routes_and_rules(block, &mut instance);
    let setting = |keyword: &str| block.children.iter().rfind(|child| child.word(0) == keyword);
    if instance.starts_as_master && setting("priority").is_none() {
        instance.priority = ADDRESS_OWNER_PRIORITY;
    }
    let is_version_3 = setting("version").map_or_else(
        || context.is_version_3 || instance.vips.first().is_some_and(|vip| vip.address.is_ipv6()),
        |version| version.word(1) == "3",
    );
    if let Some(accept) = setting("accept").filter(|_| is_strict && !is_version_3 && accepts == Some(true)) {
        let difference =
            "keepalived overrules accept in strict mode with VRRP version 2, and so does the import";
        instance.notes.differs(accept.id(), "mistake", difference);
        accepts = Some(false);
    }
    let is_owner = instance.priority == ADDRESS_OWNER_PRIORITY;
    instance.accepts = is_owner || accepts.unwrap_or(!is_strict);
    instance.starts_as_master |= is_owner;
    if instance.starts_as_master {
        for child in
            block.children.iter().filter(|child| matches!(child.word(0), "nopreempt" | "preempt_delay"))
        {
            instance.notes.differs(
                child.id(),
                "mistake",
                "keepalived ignores this setting in the state MASTER, and so does the import",
            );
        }
        (instance.preempts, instance.preempt_delay_ms) = (true, 0);
    }
    Ok(instance)
}

fn read_vip(
    context: &Context<'_>,
    entry: &Block,
    interface: &str,
    placeholders: &mut BTreeMap<String, IpAddr>,
    notes: &mut Notes,
) -> Result<Vip, Error> {
    let words = &entry.statement.words;
    let option = |name: &str| words.windows(2).find(|pair| pair[0] == name).map(|pair| pair[1].as_str());
    let text = entry.word(0);
    note_all(entry, |id| notes.translated(id));
    let address =
        match text.split('/').next().unwrap_or_default().parse().ok().or(placeholders.get(text).copied()) {
            Some(address) => address,
            None => {
                let address =
                    *context.options.vips.get(placeholders.len()).ok_or_else(|| Error::Missing {
                        fact: MissingFact::Vip,
                        message: format!(
                            "{}: this is not an IP address; give one --vip ADDRESS for each such placeholder",
                            context.sources.place(entry.id())
                        ),
                    })?;
                placeholders.insert(text.to_owned(), address);
                address
            }
        };
    if option("label").is_some() {
        notes.differs(entry.id(), "local_delivery", "the VIP has no label");
    }
    let is_other_option =
        |word: &String| is_listed("peer brd broadcast preferred_lft noprefixroute use_vmac", word);
    if words.iter().any(is_other_option) || option("scope").is_some_and(|scope| scope != "global") {
        notes.differs(
            entry.id(),
            "local_delivery",
            "only the address, its prefix length and its interface are imported",
        );
    }
    Ok(Vip {
        address,
        network: parse_network(text),
        interface: option("dev").unwrap_or(interface).to_owned(),
    })
}

/// Reads a statement that instances and sync groups have in common. `kind` is the first argument
/// that keepalived passes to a `notify` script.
fn read_shared_setting(
    context: &Context<'_>,
    child: &Block,
    kind: &str,
    instance: &mut Instance,
    names: &mut Names,
) -> Result<(), Error> {
    let (id, notes) = (child.id(), &mut instance.notes);
    match child.word(0) {
        keyword @ ("track_script" | "track_process") => {
            notes.translated(id);
            let kind = if keyword == "track_script" { "vrrp_script" } else { "vrrp_track_process" };
            for entry in &child.children {
                context.sources.spend(
                    context
                        .definitions
                        .get(&(kind, entry.word(0)))
                        .map_or(1, |block| 100 * block.all_ids().len()),
                )?;
                entry.children.iter().for_each(|inner| note_all(inner, |id| notes.block(id, UNKNOWN)));
                instance.tracked.extend(track::read_entry(context, entry, kind, names, notes));
            }
        }
        "track_interface" => {
            note_all(child, |id| {
                notes.differs(
                    id,
                    "owner",
                    "the links of the interfaces in the node file are tracked, and no others",
                )
            });
        }
        "track_file" | "track_bfd" => {
            note_all(child, |id| notes.differs(id, "owner", "files and BFD sessions are not tracked"));
            notes.task(id, "Replace this block with a check script in the group's `track` list.");
        }
        "smtp_alert" => super::context::note_alerts(child, notes),
        "notify_master" | "notify_backup" | "notify_fault" | "notify_stop" | "notify"
            if scripts::stops_keepalived(child.word(1)) =>
        {
            notes.differs(id, "hook", "the script stops keepalived, and is not imported");
        }
        keyword @ ("notify_master" | "notify_backup" | "notify_fault" | "notify_stop" | "notify") => {
            let place = context.sources.locations[id.0].line;
            let command = scripts::shown_hook_command(child.word(1))
                .map_or_else(|| format!("COMMAND_FROM_LINE_{place}"), str::to_owned);
            let name = shown_name(&instance.name);
            if !child.word(2).is_empty() {
                notes.task(id, "This script ran as its own user. Add --uid=USER to its systemd-run command.");
            }
            match keyword {
                "notify" => instance.hooks.extend(
                    [(true, "MASTER"), (false, "BACKUP")]
                        .map(|(gains, state)| (id, gains, format!("{command} {kind} {name} {state}"))),
                ),
                "notify_master" | "notify_backup" => {
                    instance.hooks.push((id, keyword == "notify_master", command))
                }
                _ => {
                    notes.differs(id, "hook", "the script is not imported; the on_loss hook also runs after a fault and when the daemon stops");
                    notes.task(id, "If notify_fault or notify_stop does more than notify_backup, add that to the on_loss hook.");
                    return Ok(());
                }
            }
            notes.differs(id, "hook", "a hook runs on a read-only file system unless systemd-run starts it, and the VIP never waits for it");
        }
        _ => note_unknown(child, notes),
    }
    Ok(())
}
