//! Puts one product through the faults of a site, in a lab of its own.

use std::fmt::Write as _;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, wait_for};
use komainu_tests::faults::{self, Injector, Nodes};
use komainu_tests::machine::kill_all_processes;

use super::clients::Clients;
use super::judge::Recoveries;
use super::observation::Observation;
use super::servers::Servers;
use super::site::{Fault, Machine, Site};
use super::{keepalived, komainu, network};

/// The clients start this long after an earlier fault, when every product has reacted to it.
const EARLIER_FAULT_AGE: Duration = Duration::from_secs(10);
/// The clients are served for this long before the fault, so that their connections are synchronised.
const WARM_UP: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A stall of a busy machine can move a group or delay a start, so a lab gets this many starts.
const MAX_STARTS: usize = 3;
/// The result has this many lines of each node's log.
const LOG_LINES: usize = 25;

#[derive(Clone, Copy)]
pub enum Product<'a> {
    Komainu(komainu::Variant<'a>),
    Keepalived,
}

/// The running balancers of a site. Their own state prepares and explains a trial, but never judges it.
pub trait Balancers: Nodes {
    /// Returns the owner of each group.
    fn owners(&self, site: &Site) -> Result<Vec<Machine>>;

    /// Returns the name and the log of each node.
    fn logs(&self) -> Vec<(String, String)>;
}

pub struct Outcome {
    pub recoveries: Recoveries,
    /// What the nodes logged after the fault.
    pub log: String,
}

pub fn run(site: &Site, product: Product<'_>, observation: &Observation) -> Result<Outcome> {
    for _ in 1..MAX_STARTS {
        match Trial::start(site, product) {
            Ok(trial) => return trial.measure(observation),
            Err(error) => println!("Discarded a lab before its fault: {error:#}\n  {site}"),
        }
    }
    Trial::start(site, product)?.measure(observation)
}

struct Trial<'a> {
    site: &'a Site,
    clients: Option<Clients>,
    servers: Servers,
    injector: Injector,
    /// The owner of each group just before the last fault.
    owners: Vec<Machine>,
    balancers: Box<dyn Balancers>,
}

impl<'a> Trial<'a> {
    /// Builds the site, injects the earlier fault, and waits until all clients are served.
    fn start(site: &'a Site, product: Product<'_>) -> Result<Trial<'a>> {
        let lab = network::build(site)?;
        let injector = Injector::with_switch_filter(&lab)?;
        let servers = Servers::start(&lab, site)?;
        let balancers: Box<dyn Balancers> = match product {
            Product::Komainu(variant) => Box::new(komainu::start(lab, site, variant)?),
            Product::Keepalived => Box::new(keepalived::start(lab, site)?),
        };
        let mut trial = Trial { site, clients: None, servers, injector, owners: Vec::new(), balancers };
        if let Some(fault) = &site.earlier_fault {
            trial.inject(fault)?;
            thread::sleep(EARLIER_FAULT_AGE);
        }
        let clients = Clients::start(trial.balancers.lab(), site)?;
        wait_for("the clients to be served", CLUSTER_STATE_WAIT_TIMEOUT, || check_warmed_up(&clients))?;
        trial.clients = Some(clients);
        trial.owners = trial.balancers.owners(site)?;
        let planned = site.groups.iter().map(|group| Machine::Balancer(group.owner));
        let may_have_moved =
            site.earlier_fault.as_ref().is_some_and(|f| f.lost_machines() != [Machine::Witness]);
        ensure!(
            may_have_moved || planned.eq(trial.owners.iter().copied()),
            "a group has moved without a fault"
        );
        Ok(trial)
    }

    fn measure(mut self, observation: &Observation) -> Result<Outcome> {
        let clients = self.clients.take().context("the clients have not started")?;
        let old_logs = self.balancers.logs();
        let start = self.inject(&self.site.fault)?;
        let ms_since_fault = |time: Instant| time.saturating_duration_since(start).as_millis() as u64;
        let recoveries = loop {
            thread::sleep(POLL_INTERVAL);
            let now = Instant::now();
            let streaks = clients.served_since(now);
            let streaks = streaks.into_iter().map(|(measure, since)| (measure, since.map(ms_since_fault)));
            if let Some(recoveries) = observation.conclude(ms_since_fault(now), &streaks.collect()) {
                break recoveries;
            }
        };
        let mut log = String::new();
        for ((node, text), (_, old_text)) in self.balancers.logs().iter().zip(old_logs) {
            let lines = text.lines().skip(old_text.lines().count());
            lines.take(LOG_LINES).try_for_each(|line| writeln!(log, "{node}: {line}"))?;
        }
        Ok(Outcome { recoveries, log })
    }

    /// Injects a fault, and returns the time at which it began.
    fn inject(&mut self, fault: &Fault) -> Result<Instant> {
        let names = |machines: &[Machine]| machines.iter().map(|machine| machine.name()).collect();
        let shared = match fault {
            Fault::PowerLoss(machines) => faults::Fault::PowerLoss(names(machines)),
            Fault::CutOff(machines) => faults::Fault::cut_off(self.balancers.lab(), names(machines), &[]),
            Fault::Split => faults::Fault::Separation(names(&Machine::BALANCERS), names(&Machine::BALANCERS)),
            _ => return self.break_server(fault),
        };
        self.injector.start(&mut *self.balancers, &shared)
    }

    fn break_server(&mut self, fault: &Fault) -> Result<Instant> {
        let start = Instant::now();
        if *fault == Fault::ProgramDies {
            let group = self.site.groups.iter().position(|group| group.has_floating_ip);
            self.servers.kill(self.owners[group.context("the site has no floating IP")?]);
        }
        self.servers.inject(fault);
        Ok(start)
    }
}

impl Drop for Trial<'_> {
    fn drop(&mut self) {
        kill_all_processes(self.balancers.lab());
    }
}

fn check_warmed_up(clients: &Clients) -> Result<(), String> {
    let now = Instant::now();
    let mut streaks = clients.served_since(now).into_iter();
    let cold = streaks.find(|(_, since)| since.is_none_or(|since| since + WARM_UP > now));
    cold.map_or(Ok(()), |(measure, _)| Err(format!("no steady service for {measure}")))
}
