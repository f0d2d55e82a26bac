//! Decides when two balancers may answer for the VIP at the same time.

use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use komainu_lab::topology::{CLUSTER_SEGMENT, SERVICE_SEGMENT};
use komainu_lab::vip_monitor::VipClaimLog;
use komainu_tests::chaos::ClusterType;
use komainu_tests::faults::{Fault, Injector, Link};

/// How long two owners may remain after a partition. The documented limit is one second, and the
/// nodes use three times the default timing.
const STEP_DOWN_TIME: Duration = Duration::from_secs(3);

/// The periods of an episode in which two owners are allowed. Each period begins with a complete
/// partition of the balancers. It ends [`STEP_DOWN_TIME`] after one balancer can hear the other
/// again and neither is frozen.
///
/// - A pair with `pair = "availability"` gets a period for every complete partition.
/// - A cluster with a witness gets one only after a node has booted from a reverted disk, because
///   that node can vote twice in one term.
/// - A pair with `pair = "safety"` gets none.
pub struct SplitBrainAllowance {
    cluster_type: ClusterType,
    /// The start of each period, and its end if the partition is over.
    periods: Vec<(Instant, Option<Instant>)>,
}

impl SplitBrainAllowance {
    pub fn new(cluster_type: ClusterType) -> SplitBrainAllowance {
        SplitBrainAllowance { cluster_type, periods: Vec::new() }
    }

    /// Opens or closes a period after a fault has started or ended.
    pub fn update(&mut self, faults: &Injector, has_reverted_store: bool) {
        let is_cut = |network| {
            let directions = [("lb1", "lb2"), ("lb2", "lb1")];
            directions.into_iter().all(|(from, to)| faults.is_cut(&Link::new(from, to, network)))
        };
        let is_allowed = match self.cluster_type {
            ClusterType::Pair => is_cut(CLUSTER_SEGMENT) && is_cut(SERVICE_SEGMENT),
            // Only a pair sends heartbeats on the service network.
            ClusterType::PairWithWitness => has_reverted_store && is_cut(CLUSTER_SEGMENT),
            ClusterType::PairWithSafetyPolicy => false,
        };
        let is_frozen = |node: &str| faults.active_faults().contains(&Fault::Freeze(node.to_owned()));
        let is_over = !is_allowed && !is_frozen("lb1") && !is_frozen("lb2");
        match self.periods.last_mut() {
            Some((_, end @ None)) => *end = is_over.then(|| Instant::now() + STEP_DOWN_TIME),
            _ if is_allowed => self.periods.push((Instant::now(), None)),
            _ => {}
        }
    }

    /// Fails if two balancers answered for the VIP outside the allowed periods. The error gives
    /// times from `origin`.
    pub fn check(&self, claims: &VipClaimLog, origin: Instant) -> Result<()> {
        ensure!(!claims.claims.is_empty(), "the VIP monitor saw no owner at all");
        let is_allowed =
            |at| self.periods.iter().any(|(start, end)| *start <= at && end.is_none_or(|end| at <= end));
        let mut overlaps = claims.split_brain_periods();
        overlaps.retain(|overlap| !is_allowed(overlap.started_at));
        if let (Some(first), Some(last)) = (overlaps.first(), overlaps.last()) {
            bail!(
                "two owners answered for the VIP {} times between {:.3?} and {:.3?}",
                overlaps.len(),
                first.started_at - origin,
                last.ended_at - origin
            );
        }
        Ok(())
    }
}
