//! Starts and ends faults, which may overlap.

use std::ops::Range;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use komainu_lab::switch_filter::SwitchFilter;
use komainu_lab::{Host, Lab};
use nix::sys::signal::Signal;

use super::{Fault, Link, Nodes, power};
use crate::machine::{Processes, RealtimePriority};
use crate::nftables::load_nftables_rules;

/// The active faults of one lab. A link or a port stays blocked until the last fault that blocks it has ended.
#[derive(Default)]
pub struct Injector {
    active: Vec<Fault>,
    /// The stopped processes of each active [`Fault::Stun`].
    stunned: Vec<(Fault, Processes)>,
    switch_filter: Option<SwitchFilter>,
}

impl Injector {
    /// Returns an injector that drops frames at a precise moment, but cannot tell the networks apart.
    pub fn with_switch_filter(lab: &Lab) -> Result<Injector> {
        Ok(Injector { switch_filter: Some(SwitchFilter::attach(lab)?), ..Injector::default() })
    }

    pub fn active_faults(&self) -> &[Fault] {
        &self.active
    }

    /// Returns whether an active [`Fault::Partition`] has this link.
    pub fn is_cut(&self, link: &Link) -> bool {
        self.active.iter().any(|fault| matches!(fault, Fault::Partition(links) if links.contains(link)))
    }

    /// Returns whether an active fault keeps the daemon of `node` from running.
    pub fn is_halted(&self, node: &str) -> bool {
        self.active.iter().flat_map(Fault::halted_hosts).any(|halted| halted == node)
    }

    /// Starts a fault, and returns the time at which it began.
    pub fn start(&mut self, nodes: &mut dyn Nodes, fault: &Fault) -> Result<Instant> {
        self.check_filter(fault)?;
        let is_repeated: bool = self.active.contains(fault);
        self.active.push(fault.clone());
        let now: Instant = Instant::now();
        match fault {
            Fault::PowerLoss(hosts) => return self.cut_power(nodes, hosts),
            Fault::Stun(hosts) => return self.stun(nodes.lab(), fault, hosts),
            Fault::Crash(node) => {
                nodes.signal_daemon(node, Signal::SIGKILL);
                nodes.wait_for_exit(node)?;
            }
            Fault::CleanStop(node) => nodes.signal_daemon(node, Signal::SIGTERM),
            Fault::Freeze(node) => nodes.signal_daemon(node, Signal::SIGSTOP),
            Fault::Unplugged(host, networks) => {
                networks.iter().try_for_each(|network| nodes.lab().unplug_cable(host, network))?;
            }
            Fault::Partition(links) => links.iter().try_for_each(|link| set_loss(nodes.lab(), link, 1.0))?,
            Fault::Separation(..) => self.update_filter()?,
            Fault::TcpBlocked(..) if is_repeated => {}
            Fault::TcpBlocked(host, port) => block_tcp(nodes.lab().host(host), *port)?,
        }
        Ok(now)
    }

    /// Ends a fault, and starts the daemons that it has ended. Returns the time from which frames pass again.
    pub fn end(&mut self, nodes: &mut dyn Nodes, fault: &Fault) -> Result<Instant> {
        if let Some(index) = self.active.iter().position(|active| active == fault) {
            self.active.remove(index);
        }
        self.update_filter()?;
        let now: Instant = Instant::now();
        match fault {
            Fault::PowerLoss(hosts) => hosts.iter().try_for_each(|host| boot(nodes, host))?,
            Fault::Stun(_) => self.resume(fault),
            Fault::Crash(node) | Fault::CleanStop(node) => {
                nodes.wait_until_down(node)?;
                nodes.start_daemon(node)?;
            }
            Fault::Freeze(node) => nodes.signal_daemon(node, Signal::SIGCONT),
            Fault::Unplugged(host, networks) => {
                networks.iter().try_for_each(|network| nodes.lab().plug_cable(host, network))?;
            }
            Fault::Partition(links) => {
                let mut healed = links.iter().filter(|link| !self.is_cut(link));
                healed.try_for_each(|link| set_loss(nodes.lab(), link, 0.0))?;
            }
            Fault::Separation(..) => {}
            Fault::TcpBlocked(..) if self.active.contains(fault) => {}
            Fault::TcpBlocked(host, port) => {
                load_nftables_rules(nodes.lab().host(host), &format!("delete table inet blocked_{port}\n"))?;
            }
        }
        Ok(now)
    }

    /// Starts a fault, and ends it after `duration`, even on a busy machine. Returns the period of the fault.
    pub fn inject_for(
        &mut self,
        nodes: &mut dyn Nodes,
        fault: &Fault,
        duration: Duration,
    ) -> Result<Range<Instant>> {
        let began_at: Instant = self.start(nodes, fault)?;
        let _priority: RealtimePriority = RealtimePriority::raise();
        sleep(duration.saturating_sub(began_at.elapsed()));
        Ok(began_at..self.end(nodes, fault)?)
    }

    /// A partition replaces the switch filter of its ports, so a lab can have only one of them.
    fn check_filter(&self, fault: &Fault) -> Result<()> {
        let has_filter: bool = self.switch_filter.is_some();
        match fault {
            Fault::Stun(_) | Fault::Separation(..) => ensure!(has_filter, "{fault:?} needs a switch filter"),
            Fault::Partition(_) => ensure!(!has_filter, "{fault:?} excludes a switch filter"),
            _ => {}
        }
        Ok(())
    }

    fn update_filter(&self) -> Result<()> {
        let Some(filter) = &self.switch_filter else { return Ok(()) };
        Ok(filter.drop_frames(|from, to| self.active.iter().any(|fault| separates(fault, from, to)))?)
    }

    fn cut_power(&self, nodes: &mut dyn Nodes, names: &[String]) -> Result<Instant> {
        let hosts: Vec<&Host> = find_hosts(nodes.lab(), names);
        let began_at: Instant = power::switch_off_with(nodes.lab(), &hosts, || self.update_filter())?;
        for name in names {
            nodes.wait_for_exit(name)?;
        }
        Ok(began_at)
    }

    fn stun(&mut self, lab: &Lab, fault: &Fault, names: &[String]) -> Result<Instant> {
        let processes: Processes = Processes::find(&find_hosts(lab, names))?;
        let _priority: RealtimePriority = RealtimePriority::raise();
        let began_at: Instant = Instant::now();
        processes.signal(Signal::SIGSTOP);
        self.stunned.push((fault.clone(), processes));
        self.update_filter()?;
        Ok(began_at)
    }

    fn resume(&mut self, fault: &Fault) {
        if let Some(index) = self.stunned.iter().position(|(stun, _)| stun == fault) {
            let (_, processes) = self.stunned.remove(index);
            processes.signal(Signal::SIGCONT);
        }
    }
}

fn find_hosts<'a>(lab: &'a Lab, names: &[String]) -> Vec<&'a Host> {
    names.iter().map(|name| lab.host(name)).collect()
}

/// Returns whether the switch filter drops the frames between two hosts during `fault`.
fn separates(fault: &Fault, from: &str, to: &str) -> bool {
    let has = |hosts: &[String], host: &str| hosts.iter().any(|name| name == host);
    match fault {
        Fault::PowerLoss(hosts) | Fault::Stun(hosts) => has(hosts, from) || has(hosts, to),
        Fault::Separation(first, second) => {
            (has(first, from) && has(second, to)) || (has(second, from) && has(first, to))
        }
        _ => false,
    }
}

fn boot(nodes: &mut dyn Nodes, host: &str) -> Result<()> {
    if !nodes.names().iter().any(|node| node == host) {
        return power::switch_on(nodes.lab(), host);
    }
    nodes.clear_kernel_state(host)?;
    power::switch_on(nodes.lab(), host)?;
    nodes.start_daemon(host)
}

fn set_loss(lab: &Lab, link: &Link, share: f64) -> Result<()> {
    Ok(lab.set_packet_loss(&link.from, &link.to, &link.network, share)?)
}

fn block_tcp(host: &Host, port: u16) -> Result<()> {
    let chains: [String; 2] = ["input", "output"].map(|hook| {
        format!("chain {hook} {{ type filter hook {hook} priority 0; tcp dport {port} drop; tcp sport {port} drop; }}\n")
    });
    load_nftables_rules(host, &format!("table inet blocked_{port} {{\n{}}}\n", chains.concat()))
}
