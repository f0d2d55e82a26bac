//! The kernel's own forwarding, for the layer 4 modes. It needs no health checks, because no backend of a
//! healthy site is ever down.

use anyhow::{Result, bail};
use komainu_lab::topology::{INSIDE_SEGMENT, SERVICE_SEGMENT};
use komainu_lab::{Lab, mac_string};
use komainu_tests::nftables::load_nftables_rules;

use crate::model::{Config, Mode, Scheduler, Stickiness};
use crate::network::{
    BALANCER_HOST, INSIDE_VIP, PREFIX_LENGTH, SERVICE_PORT, VIP, backend_address, backend_mac,
};

pub fn load(lab: &Lab, config: &Config) -> Result<()> {
    if config.mode == Mode::Dsr { load_direct_server_return(lab, config) } else { load_nat(lab, config) }
}

fn load_direct_server_return(lab: &Lab, config: &Config) -> Result<()> {
    let host = lab.host(BALANCER_HOST);
    let interface = host.interface_on_segment(SERVICE_SEGMENT);
    let (device, own_mac) = (&interface.name, mac_string(interface.mac));
    let backend = choose_backend(config, |index| mac_string(backend_mac(lab, index)))?;
    let rules = format!(
        "table netdev balancer {{
            chain ingress {{
                type filter hook ingress device {device} priority 0
                ether daddr {own_mac} ip daddr {VIP} tcp dport {SERVICE_PORT} \
                    ether saddr set {own_mac} ether daddr set {backend} fwd to {device}
            }}
        }}\n"
    );
    load_nftables_rules(host, &rules)
}

fn load_nat(lab: &Lab, config: &Config) -> Result<()> {
    let host = lab.host(BALANCER_HOST);
    let backend = choose_backend(config, |index| backend_address(config.mode, index).to_string())?;
    let source_nat = if config.mode == Mode::Nat { "ct status dnat masquerade" } else { "" };
    let rules = format!(
        "table ip balancer {{
            chain prerouting {{
                type nat hook prerouting priority dstnat
                ip daddr {VIP} tcp dport {SERVICE_PORT} dnat to {backend}
            }}
            chain postrouting {{
                type nat hook postrouting priority srcnat
                {source_nat}
            }}
        }}\n"
    );
    load_nftables_rules(host, &rules)?;
    if config.mode == Mode::NatTransparent {
        host.add_address(INSIDE_SEGMENT, INSIDE_VIP, PREFIX_LENGTH)?;
    }
    host.set_sysctl("ipv4/ip_forward", "1")?;
    for interface in ["all", &host.interface_on_segment(SERVICE_SEGMENT).name] {
        host.set_sysctl(&format!("ipv4/conf/{interface}/send_redirects"), "0")?;
    }
    // Otherwise a late duplicate would bypass NAT, and the balancer's own stack would reset its sender.
    host.set_sysctl("netfilter/nf_conntrack_tcp_be_liberal", "1")?;
    // A connection that exists only in a table ends with its entry, as it does in IPVS. One that a hash
    // finds again survives any idle time.
    let needs_table = config.mode == Mode::Nat
        || config.scheduler == Scheduler::RoundRobin
        || config.stickiness == Stickiness::Persistence;
    if let Some(idle_ms) = config.tcp_idle_ms.filter(|_| needs_table) {
        host.set_sysctl("netfilter/nf_conntrack_tcp_loose", "0")?;
        host.set_sysctl("netfilter/nf_conntrack_tcp_timeout_established", &(idle_ms / 1000).to_string())?;
    }
    Ok(())
}

/// Returns an expression that maps a packet to the `target` of an active backend. The kernel gives each
/// hash a random seed, so the two plain runs differ as much as two balancers do.
fn choose_backend(config: &Config, target: impl Fn(usize) -> String) -> Result<String> {
    let count = config.active_backends();
    let selector = match config.scheduler {
        _ if count == 1 => return Ok(target(0)),
        // While no backend fails, a hash of the address is as persistent as a table.
        _ if config.is_sticky_by_address() => "jhash ip saddr",
        Scheduler::Maglev => "jhash ip saddr . tcp sport",
        // Without a table, only a hash finds the same backend for every packet. Its shares are equal too.
        Scheduler::RoundRobin if config.mode == Mode::Dsr => "jhash ip saddr . tcp sport",
        Scheduler::RoundRobin => "numgen inc",
        other => bail!("nftables has no scheduler like {other:?}"),
    };
    let targets: Vec<String> = (0..count).map(|index| format!("{index} : {}", target(index))).collect();
    Ok(format!("{selector} mod {count} map {{ {} }}", targets.join(", ")))
}
