//! Derives the faults and the administrators' changes of one episode from a seed.

use std::fmt;
use std::ops::Range;
use std::time::Duration;

use komainu_lab::topology::{CLUSTER_SEGMENT, SERVICE_SEGMENT};
use komainu_tests::chaos::ClusterType;
use komainu_tests::faults::{Fault, Link};
use komainu_tests::kit::Rng;

/// Faults start within this time, in milliseconds.
const FAULT_START_MS: Range<u64> = 0..12_000;
/// The duration of a short fault, which ends while the cluster is still reacting to it.
const SHORT_FAULT_MS: Range<u64> = 100..2000;
/// The duration of a long fault. It can exceed the 5 s for which a booting node waits for its peer.
const LONG_FAULT_MS: Range<u64> = 2000..11_000;
const FAULTS_PER_EPISODE: Range<u64> = 4..9;
const CHANGES_PER_EPISODE: Range<u64> = 6..20;
/// The number of users that are added before the first fault, so that every node can remove them.
const INITIAL_USER_COUNT: usize = 2;
/// The port of the first service that an administrator adds.
const FIRST_SERVICE_PORT: usize = 10_000;
/// The port on which the nodes of the lab talk to each other.
const CLUSTER_PORT: u16 = 7800;

pub type NodeName = &'static str;

/// A fault of a store whose node is down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreFault {
    Corrupted,
    Truncated,
    Emptied,
    /// The data directory returns to its contents at the start of the episode.
    Reverted,
}

/// A change by an administrator. Its name occurs in no other name of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    AddService(String, u16),
    AddCertificate(String),
    AddUser(String),
    RemoveUser(String),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// The store fault hits the halted node, just before the fault ends.
    Start(Fault, Option<StoreFault>),
    End(Fault, Option<StoreFault>),
    Administer(NodeName, Change),
}

#[derive(Debug)]
pub struct Schedule {
    pub seed: u64,
    pub initial_users: Vec<String>,
    /// The steps in order, with their times from the start of the episode.
    pub steps: Vec<(Duration, Step)>,
}

impl Schedule {
    /// Generates a schedule. `episode` counts the earlier episodes of the cluster, and affects only
    /// names and ports.
    pub fn generate(cluster_type: ClusterType, seed: u64, episode: usize) -> Schedule {
        // Consecutive seeds give the same sequence, shifted by one number, so the seed is hashed first.
        let mut rng = Rng::new(Rng::new(seed).next_u64());
        let nodes = &["lb1", "lb2", "wit"][..cluster_type.voter_count()];
        let faults = generate_faults(&mut rng, nodes);
        let store_fault = draw_store_fault(&mut rng, &faults);
        let end_ms = faults.iter().map(|(period, _)| period.end).max().unwrap();
        let mut steps = Vec::new();
        for (index, (period, fault)) in faults.into_iter().enumerate() {
            let store_fault = store_fault.filter(|(own, _)| *own == index).map(|(_, kind)| kind);
            steps.push((period.start, Step::Start(fault.clone(), store_fault)));
            steps.push((period.end, Step::End(fault, store_fault)));
        }

        let name = |kind: &str, number: usize| format!("{kind}-{episode:02}-{number:02}");
        let initial_users: Vec<String> = (0..INITIAL_USER_COUNT).map(|n| name("staff", n)).collect();
        let mut removable_users = initial_users.clone();
        // If all administrators use one node, the states diverge without a conflict.
        let only_node = rng.one_in_n_chance(3).then(|| rng.choose(nodes));
        let count = random_in(&mut rng, CHANGES_PER_EPISODE);
        let mut times: Vec<u64> = (0..count).map(|_| rng.random_below(end_ms)).collect();
        times.sort_unstable();
        for (number, at) in times.into_iter().enumerate() {
            let change = match rng.random_below(4) {
                0 => Change::AddCertificate(name("cert", number)),
                1 => {
                    removable_users.push(name("user", number));
                    Change::AddUser(name("user", number))
                }
                2 if !removable_users.is_empty() => {
                    let index = rng.random_below(removable_users.len() as u64) as usize;
                    Change::RemoveUser(removable_users.remove(index))
                }
                _ => {
                    let port = FIRST_SERVICE_PORT + 100 * episode + number;
                    Change::AddService(name("service", number), port as u16)
                }
            };
            steps.push((at, Step::Administer(only_node.unwrap_or_else(|| rng.choose(nodes)), change)));
        }
        steps.sort_by_key(|(at, _)| *at);
        let steps = steps.into_iter().map(|(at, step)| (Duration::from_millis(at), step)).collect();
        Schedule { seed, initial_users, steps }
    }

    /// Returns the store fault and its node. An episode has at most one.
    pub fn store_fault(&self) -> Option<(&str, StoreFault)> {
        self.steps.iter().find_map(|(_, step)| match step {
            Step::Start(fault, Some(kind)) => Some((fault.halted_hosts()[0].as_str(), *kind)),
            _ => None,
        })
    }
}

fn random_in(rng: &mut Rng, range: Range<u64>) -> u64 {
    range.start + rng.random_below(range.end - range.start)
}

fn random_period_from(rng: &mut Rng, start: u64) -> Range<u64> {
    let durations = if rng.one_in_n_chance(3) { SHORT_FAULT_MS } else { LONG_FAULT_MS };
    start..start + random_in(rng, durations)
}

/// Returns faults with their periods in milliseconds. Any faults may overlap, except two that halt
/// the same daemon.
fn generate_faults(rng: &mut Rng, nodes: &[NodeName]) -> Vec<(Range<u64>, Fault)> {
    let mut faults = Vec::new();
    // The whole site loses power, and the nodes boot in a random order.
    if rng.one_in_n_chance(4) {
        let start = random_in(rng, FAULT_START_MS);
        for node in nodes {
            faults.push((random_period_from(rng, start), Fault::power_loss(node)));
        }
    }
    let count = random_in(rng, FAULTS_PER_EPISODE) as usize;
    while faults.len() < count {
        let start = random_in(rng, FAULT_START_MS);
        let (period, fault) = (random_period_from(rng, start), random_fault(rng, nodes));
        let collides = |(other_period, other): &(Range<u64>, Fault)| {
            fault.halted_hosts().iter().any(|node| other.halted_hosts().contains(node))
                && period.start <= other_period.end
                && other_period.start <= period.end
        };
        if !faults.iter().any(collides) {
            faults.push((period, fault));
        }
    }
    faults
}

/// Returns a store fault, and the index of the first fault that ends a daemon.
fn draw_store_fault(rng: &mut Rng, faults: &[(Range<u64>, Fault)]) -> Option<(usize, StoreFault)> {
    use StoreFault::{Corrupted, Emptied, Reverted, Truncated};
    let ends_daemon =
        |fault: &Fault| matches!(fault, Fault::Crash(_) | Fault::CleanStop(_) | Fault::PowerLoss(_));
    let index = faults.iter().position(|(_, fault)| ends_daemon(fault))?;
    (!rng.one_in_n_chance(3))
        .then(|| (index, rng.choose(&[Corrupted, Truncated, Emptied, Reverted, Reverted])))
}

fn random_fault(rng: &mut Rng, nodes: &[NodeName]) -> Fault {
    let node = rng.choose(nodes);
    match rng.random_below(10) {
        0 => Fault::Crash(node.to_owned()),
        1 | 2 => Fault::CleanStop(node.to_owned()),
        3 => Fault::power_loss(node),
        4 => Fault::Freeze(node.to_owned()),
        5 => Fault::TcpBlocked(node.to_owned(), CLUSTER_PORT),
        _ => Fault::Partition(random_partition(rng, nodes, node)),
    }
}

/// Returns links between `node` and one or all of its peers, on one or both networks, in one or both
/// directions.
fn random_partition(rng: &mut Rng, nodes: &[NodeName], node: NodeName) -> Vec<Link> {
    let mut peers: Vec<NodeName> = nodes.iter().copied().filter(|peer| *peer != node).collect();
    if rng.one_in_n_chance(2) {
        peers = vec![rng.choose(&peers)];
    }
    let both = &[CLUSTER_SEGMENT, SERVICE_SEGMENT][..];
    let networks = rng.choose(&[both, both, both, &[CLUSTER_SEGMENT], &[SERVICE_SEGMENT]]);
    let (outbound, inbound) = rng.choose(&[(true, true), (true, true), (true, false), (false, true)]);
    let mut links = Vec::new();
    for peer in peers {
        // The witness is only on the cluster network.
        let networks = if [node, peer].contains(&"wit") { &[CLUSTER_SEGMENT] } else { networks };
        for &network in networks {
            links.extend(outbound.then_some(Link::new(node, peer, network)));
            links.extend(inbound.then_some(Link::new(peer, node, network)));
        }
    }
    links
}

impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "schedule of seed {}:", self.seed)?;
        self.steps.iter().try_for_each(|(at, step)| writeln!(f, "{:7.3} s  {step:?}", at.as_secs_f64()))
    }
}
