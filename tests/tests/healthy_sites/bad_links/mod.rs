//! Bad links: real Linux clients reuse their ports behind a link that loses, repeats, delays and reorders
//! packets. Komainu must fare no worse than nftables DNAT. `docs/internals/flow-states.md` describes the method.

mod balancers;
mod clients;
mod link;
mod servers;
mod site;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use komainu_lab::Lab;

use self::balancers::Komainu;
use self::clients::{Connection, RUN_TIME};
use self::servers::Servers;
pub use self::site::Site;
use crate::survey::{Attempt, Survey};

/// CI runs these sites. Together they have every mode and data path.
pub const CI_SEEDS: [u64; 4] = [4, 7, 9, 14];
/// The owner crashes this long after the clients have started.
const CRASH_TIME: Duration = Duration::from_secs(6);
/// A crash may break a connection that has opened less than this long before, because the standby may not know it.
const FLOW_SYNC_TIME: Duration = Duration::from_millis(500);
/// The link alone breaks about one connection in ten sites, so a smaller sum would compare only chance.
const MIN_SITES_FOR_SUM: usize = 100;
const STATUS_INTERVAL: Duration = Duration::from_secs(4);

/// What the clients and servers of one balancer have seen.
#[derive(Clone, Copy, Debug, Default)]
struct Counts {
    connections: usize,
    broken: usize,
    /// Connections that broke or were delivered twice because they opened at the moment of the crash.
    lost_in_crash: usize,
    delivered_twice: usize,
}

impl Counts {
    fn add(&mut self, other: Counts) {
        self.connections += other.connections;
        self.broken += other.broken;
        self.lost_in_crash += other.lost_in_crash;
        self.delivered_twice += other.delivered_twice;
    }
}

/// Runs the sites, and panics unless Komainu is no worse in each site and, if there are many, in the sum of all attempts.
pub fn assert_no_worse(survey: &Survey, sites: &[(String, Site)]) {
    let totals = Mutex::new([Counts::default(); 2]);
    survey.assert_all_pass(sites, |site| {
        let (attempt, counts) = attempt(site, &survey.service_toml)?;
        totals.lock().unwrap().iter_mut().zip(counts).for_each(|(total, counts)| total.add(counts));
        Ok(attempt)
    });
    let [komainu, nftables] = totals.into_inner().unwrap();
    println!("Komainu:  {komainu:?}\nnftables: {nftables:?}");
    assert_eq!(komainu.delivered_twice, 0, "requests were delivered twice");
    let is_no_worse = sites.len() < MIN_SITES_FOR_SUM || komainu.broken <= nftables.broken;
    assert!(is_no_worse, "Komainu broke more connections than nftables");
}

fn attempt(site: &Site, service_toml: &str) -> Result<(Attempt, [Counts; 2])> {
    let (komainu, nftables) = thread::scope(|scope| {
        let nftables = scope.spawn(|| run_nftables(site));
        (run_komainu(site, service_toml), nftables.join().unwrap())
    });
    let ((komainu, alarms), nftables) = (komainu?, nftables?);
    let counts = [komainu.counts, nftables.counts];
    ensure!(
        counts[1].connections > 4 * counts[1].broken,
        "nftables served too few clients: {}",
        nftables.failures
    );
    let mut misses = BTreeMap::new();
    if counts[0].broken > counts[1].broken {
        misses.insert("broken connections".to_owned(), komainu.failures.clone());
    }
    if counts[0].delivered_twice > 0 {
        misses.insert("repeated requests".to_owned(), komainu.failures.clone());
    }
    if counts[0].broken + counts[0].lost_in_crash == 0 && !alarms.is_empty() {
        misses.insert("false alarms".to_owned(), format!("{alarms:?}"));
    }
    let report = format!(
        "Komainu:  {:?} {}\nnftables: {:?} {}",
        counts[0], komainu.failures, counts[1], nftables.failures
    );
    Ok((Attempt { misses, report }, counts))
}

struct Run {
    counts: Counts,
    failures: String,
}

fn judge(connections: &[Connection], servers: &Servers, crashed_at: Option<Instant>) -> Run {
    let repeated = servers.repeated_requests();
    let mut counts = Counts { connections: connections.len(), ..Counts::default() };
    let mut failures = String::new();
    for connection in connections {
        let repetition = repeated.get(&connection.id);
        let is_repeated = repetition.is_some();
        if connection.error.is_none() && !is_repeated {
            continue;
        }
        let was_opening_at = |crash: Instant| {
            connection.started_at <= crash + FLOW_SYNC_TIME
                && connection.opened_at.is_some_and(|opened| opened + FLOW_SYNC_TIME >= crash)
        };
        if crashed_at.is_some_and(was_opening_at) {
            counts.lost_in_crash += 1;
        } else {
            counts.broken += usize::from(connection.error.is_some());
            counts.delivered_twice += usize::from(is_repeated);
        }
        failures +=
            &format!("[{connection}{}] ", repetition.map_or(String::new(), |text| format!(", {text}")));
    }
    Run { counts, failures }
}

fn run_komainu(site: &Site, service_toml: &str) -> Result<(Run, BTreeSet<String>)> {
    let lab = balancers::build_lab(site, site.has_failover)?;
    let servers = Servers::start(&lab, site)?;
    let _link = link::start(&lab, site)?;
    let mut komainu = Komainu::start(lab, site, service_toml)?;
    let clients = clients::start(komainu.lab(), site)?;
    let started_at = Instant::now();
    let mut crashed_at = None;
    if site.has_failover {
        thread::sleep(CRASH_TIME);
        crashed_at = Some(komainu.crash_owner()?);
    }
    let mut alarms = BTreeSet::new();
    while started_at.elapsed() < RUN_TIME {
        thread::sleep(STATUS_INTERVAL);
        alarms.extend(komainu.alarms()?);
    }
    let connections = clients.join().unwrap();
    alarms.extend(komainu.alarms()?);
    Ok((judge(&connections, &servers, crashed_at), alarms))
}

/// The peer has no failover, so it keeps all of its state.
fn run_nftables(site: &Site) -> Result<Run> {
    let site = &site.for_nftables();
    let lab: Lab = balancers::build_lab(site, false)?;
    let servers = Servers::start(&lab, site)?;
    let _link = link::start(&lab, site)?;
    balancers::start_nftables(&lab, site)?;
    let connections = clients::start(&lab, site)?.join().unwrap();
    Ok(judge(&connections, &servers, None))
}
