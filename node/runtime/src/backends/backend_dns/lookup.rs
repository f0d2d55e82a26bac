//! Looks up host names and SRV names.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::time::{Duration, Instant};

use komainu_state::PoolRecord;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use super::srv::{self, SrvRecord};

/// The timeout for the lookup of a host name.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for the lookup of an SRV name, including the addresses of its targets.
const SRV_TIMEOUT: Duration = Duration::from_secs(12);
/// The maximum number of concurrent DNS lookups. Each lookup occupies a thread in the system
/// resolver.
const MAX_CONCURRENT_LOOKUPS: usize = 16;
/// The maximum number of threads in the system resolver, including those whose lookup has timed out.
/// A name server that hangs must not use up the 512 blocking threads of the daemon's runtime.
const MAX_RESOLVER_THREADS: usize = 128;
/// The maximum number of lookups of one DNS name in one refresh round.
const MAX_LOOKUPS_PER_ROUND: usize = 16;
/// The time budget for repeating the lookup of one DNS name in one refresh round.
const REPEATED_LOOKUP_TIME_BUDGET: Duration = Duration::from_secs(2);
/// A DNS lookup is no longer repeated after this many identical responses in a row.
const MAX_IDENTICAL_RESPONSES: usize = 4;
/// The maximum number of records that are taken from one DNS response.
const MAX_RECORDS: usize = 2000;

/// The addresses of each host name, or the reason why its lookup failed.
pub(super) type LookupResults = BTreeMap<String, Result<BTreeSet<IpAddr>, String>>;
/// The records of one DNS response, by endpoint.
pub(super) type RecordsByEndpoint = BTreeMap<SocketAddr, PoolRecord>;
/// The last known addresses of the targets of an SRV name.
pub(super) type SrvTargetAddresses = BTreeMap<String, BTreeSet<IpAddr>>;

/// A DNS name that the balancers resolve periodically.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum DnsLookupTarget {
    /// A host name, and the port that its addresses are combined with.
    Host(String, u16),
    /// The name of a set of SRV records, and whether the service needs IPv4 addresses.
    Srv { name: String, needs_ipv4: bool },
}

/// The responses for one DNS name in one refresh round. There is at least one.
#[derive(Debug, Default)]
pub(super) struct DnsResponsesInOneRefresh {
    pub(super) responses: Vec<RecordsByEndpoint>,
    pub(super) srv_target_addresses: SrvTargetAddresses,
}

/// Runs `jobs`, at most [`MAX_CONCURRENT_LOOKUPS`] at a time, and collects their results by key.
pub(super) async fn run_with_concurrency_limit<K, V, F>(jobs: Vec<F>) -> BTreeMap<K, V>
where
    K: Ord + Send + 'static,
    V: Send + 'static,
    F: Future<Output = (K, V)> + Send + 'static,
{
    let (mut jobs, mut running, mut results) = (jobs.into_iter(), JoinSet::new(), BTreeMap::new());
    loop {
        while running.len() < MAX_CONCURRENT_LOOKUPS
            && let Some(job) = jobs.next()
        {
            running.spawn(job);
        }
        match running.join_next().await {
            Some(result) => results.extend(result.ok()),
            None => return results,
        }
    }
}

/// Looks up host names with the system resolver.
pub(super) async fn look_up_hosts(names: BTreeSet<String>) -> LookupResults {
    let mut jobs = Vec::new();
    for name in names {
        jobs.push(async move {
            let addresses = look_up_host(&name).await;
            (name, addresses)
        });
    }
    run_with_concurrency_limit(jobs).await
}

async fn look_up_host(name: &str) -> Result<BTreeSet<IpAddr>, String> {
    static RESOLVER_THREADS: Semaphore = Semaphore::const_new(MAX_RESOLVER_THREADS);
    let lookup = async {
        let (permit, name) = (RESOLVER_THREADS.acquire().await.map_err(io::Error::other)?, name.to_owned());
        let resolve = move || {
            let _permit = permit;
            (name.as_str(), 0).to_socket_addrs()
        };
        tokio::task::spawn_blocking(resolve).await.map_err(io::Error::other)?
    };
    match tokio::time::timeout(LOOKUP_TIMEOUT, lookup).await {
        Ok(Ok(all)) => Ok(all.map(|at| at.ip()).collect()),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err(describe_timeout(LOOKUP_TIMEOUT)),
    }
}

fn describe_timeout(timeout: Duration) -> String {
    format!("the DNS lookup timed out after {} s", timeout.as_secs())
}

/// Repeats a DNS lookup until all endpoints in `in_use` have appeared and no new ones appear. One
/// lookup is usually enough, but some name servers return only a random subset of their records
/// each time.
///
/// # Errors
/// Fails if any lookup fails, because the responses then do not show that an endpoint is gone.
pub(super) async fn repeat_lookup_until_endpoints_stable(
    source: &DnsLookupTarget,
    in_use: &BTreeSet<SocketAddr>,
    known_targets: &SrvTargetAddresses,
) -> Result<DnsResponsesInOneRefresh, String> {
    let (started, mut samples, mut seen) =
        (Instant::now(), DnsResponsesInOneRefresh::default(), BTreeSet::new());
    loop {
        let records = match source {
            DnsLookupTarget::Host(name, port) => {
                let addresses = look_up_host(name).await?;
                collect_records_by_endpoint(
                    addresses.into_iter().map(|address| (SocketAddr::new(address, *port), 0, 1)),
                )
            }
            DnsLookupTarget::Srv { name, needs_ipv4 } => {
                let lookup = look_up_srv(name, *needs_ipv4, known_targets, &mut samples.srv_target_addresses);
                tokio::time::timeout(SRV_TIMEOUT, lookup)
                    .await
                    .map_err(|_| describe_timeout(SRV_TIMEOUT))??
            }
        };
        let has_news = records.keys().any(|at| !seen.contains(at) && !in_use.contains(at));
        seen.extend(records.keys().copied());
        let repeats = samples.responses.iter().rev().take_while(|earlier| **earlier == records).count();
        samples.responses.push(records);
        if (!has_news && in_use.is_subset(&seen))
            || repeats + 1 >= MAX_IDENTICAL_RESPONSES
            || samples.responses.len() >= MAX_LOOKUPS_PER_ROUND
            || started.elapsed() >= REPEATED_LOOKUP_TIME_BUDGET
        {
            return Ok(samples);
        }
    }
}

/// Builds a response from endpoints with their priority and weight. If an endpoint is listed twice,
/// the lower priority value counts.
fn collect_records_by_endpoint(found: impl Iterator<Item = (SocketAddr, u16, u16)>) -> RecordsByEndpoint {
    let mut records = RecordsByEndpoint::new();
    for (endpoint, priority, weight) in found.take(MAX_RECORDS) {
        let record = PoolRecord { endpoint, priority, weight };
        records.entry(endpoint).and_modify(|known| *known = record.min(*known)).or_insert(record);
    }
    records
}

/// Looks up SRV records, and adds the addresses of their target hosts to `targets`. If a target's
/// lookup fails, the target keeps its addresses from `known_targets`.
async fn look_up_srv(
    name: &str,
    needs_ipv4: bool,
    known_targets: &SrvTargetAddresses,
    targets: &mut SrvTargetAddresses,
) -> Result<RecordsByEndpoint, String> {
    let response = srv::look_up_srv_records(name).await.map_err(|error| error.to_string())?;
    for (target, addresses) in response.addresses {
        targets.entry(target).or_default().extend(addresses);
    }
    // A name server may leave either address family out of its response (RFC 2181 §9).
    let lacks_family =
        |target: &&String| targets.get(*target).into_iter().flatten().all(|a| a.is_ipv4() != needs_ipv4);
    let missing = response.records.iter().map(|record| &record.target).filter(lacks_family);
    // A target is an absolute name (RFC 2782). The final dot keeps the search domain from applying.
    let missing: BTreeSet<String> = missing.map(|target| format!("{target}.")).collect();
    let mut failed = Vec::new();
    for (mut target, result) in look_up_hosts(missing).await {
        target.pop();
        match result {
            Ok(addresses) => targets.entry(target).or_default().extend(addresses),
            Err(reason) => failed.push((target, reason)),
        }
    }
    if let Some((target, reason)) = failed.first().filter(|_| targets.is_empty()) {
        return Err(format!("failed to resolve the SRV target {target}: {reason}"));
    }
    for (target, _) in failed {
        let Some(known) = known_targets.get(&target) else { continue };
        let addresses = targets.entry(target).or_default();
        let lacks_both = addresses.is_empty();
        addresses.extend(known.iter().filter(|address| lacks_both || address.is_ipv4() == needs_ipv4));
    }
    let mut found = Vec::new();
    for SrvRecord { target, port, priority, weight } in &response.records {
        let addresses =
            targets.get(target).into_iter().flatten().take(MAX_RECORDS.saturating_sub(found.len()));
        found.extend(addresses.map(|address| (SocketAddr::new(*address, *port), *priority, *weight)));
    }
    Ok(collect_records_by_endpoint(found.into_iter()))
}
