//! Summarises the rounds of each case, and reads and writes the results file.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

use super::case::ChaosCase;
use super::cluster_type::ClusterType;
use super::round::RoundResult;

/// The median and the tail of a distribution.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Distribution {
    /// The median. For an even count, this is the greater of the two middle values.
    pub median: u64,
    /// The 95th percentile.
    pub p95: u64,
    /// The largest value.
    pub max: u64,
}

impl Distribution {
    /// Summarises `values`. All fields are zero if there are no values.
    pub fn from_values(values: impl IntoIterator<Item = u64>) -> Distribution {
        let mut all: Vec<u64> = values.into_iter().collect();
        all.sort_unstable();
        let at = |share: f64| {
            // Nearest-rank method: the p95 of 20 values is the 19th.
            let rank = (share * all.len() as f64).ceil().max(1.0) as usize;
            all.get(rank - 1).copied().unwrap_or_default()
        };
        Distribution {
            median: all.get(all.len() / 2).copied().unwrap_or_default(),
            p95: at(0.95),
            max: all.last().copied().unwrap_or_default(),
        }
    }
}

/// The median and the maximum of a distribution.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MedianAndMax {
    /// The median, as in [`Distribution`].
    pub median: u64,
    /// The largest value.
    pub max: u64,
}

impl From<Distribution> for MedianAndMax {
    fn from(d: Distribution) -> MedianAndMax {
        MedianAndMax { median: d.median, max: d.max }
    }
}

/// Long-lived connections in one forwarding mode, summed over all rounds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConnectionTotals {
    /// The forwarding mode: `nat`, `dsr` or `nat-transparent`.
    pub mode: String,
    /// Number of connections established before the faults.
    pub established: usize,
    /// Number of connections that the faults broke.
    pub broken: usize,
}

/// One entry of `target/chaos/results.json`: the result of one case on one configuration.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CaseResult {
    /// Name of the case.
    pub case: String,
    /// The configured data path, or `None` for keepalived.
    #[serde(rename = "lane")]
    pub configured_data_path: Option<String>,
    /// The data path that was in use. It differs from the configured one only for `auto`.
    #[serde(rename = "lane_in_force")]
    pub active_data_path: Option<String>,
    /// The label of the keepalived setup, or `None` for Komainu.
    #[serde(rename = "peer")]
    pub keepalived_label: Option<String>,
    /// The cluster type ([`ClusterType::name`]), or `None` for keepalived.
    pub cluster: Option<String>,
    /// Number of voters, or `None` for keepalived.
    pub voters: Option<usize>,
    /// The timing profile, `default` or `fast`, or `None` for keepalived.
    #[serde(rename = "profile")]
    pub timing_profile: Option<String>,
    /// The build profile, `release` or `debug`, or `None` for keepalived.
    #[serde(rename = "build")]
    pub build_profile: Option<String>,
    /// The commit that was measured, with `+changes` if there were uncommitted changes.
    pub commit: String,
    /// Extra TOML added to the node configuration files. Empty if there was none.
    #[serde(rename = "node_extra")]
    pub extra_node_config: String,
    /// Number of rounds.
    pub rounds: usize,
    /// Longest outage per round, for a client that sends one datagram per millisecond.
    pub gap_ms: Distribution,
    /// The duration of the first outage after the fault, over all rounds.
    pub first_gap_ms: Option<Distribution>,
    /// Datagrams lost per round.
    pub lost_per_round: MedianAndMax,
    /// Longest time per round without a successful new TCP connection.
    pub tcp_gap_ms: Distribution,
    /// New TCP connections attempted, over all rounds.
    #[serde(rename = "tcp_begun")]
    pub tcp_attempts: u64,
    /// New TCP connections that failed.
    pub tcp_errors: u64,
    /// Long-lived TCP connections that broke, over all rounds and modes.
    pub connections_broken: usize,
    /// Long-lived TCP connections established before the faults.
    pub connections: usize,
    /// Established and broken long-lived connections per forwarding mode.
    #[serde(rename = "by_mode")]
    pub connections_by_mode: Vec<ConnectionTotals>,
    /// Longest time in a round in which two hosts answered for one address.
    pub two_owners_ms: u64,
    /// The longest time that a split brain continued, measured from the start of the network
    /// repair. In a split brain, two hosts answer for the same address.
    #[serde(rename = "two_owners_after_ms")]
    pub two_owners_after_repair_ms: u64,
    /// Mean duration of a round, excluding the time to build the lab. Older results lack this
    /// field.
    pub seconds_per_round: Option<f64>,
    /// Descriptions of failed checks. Empty if the case passed.
    #[serde(rename = "wrong")]
    pub failed_checks: Vec<String>,
}

/// The Komainu or keepalived configuration that a chaos case ran on.
#[derive(Clone, Debug)]
pub struct BalancerVariantUnderTest {
    /// A Komainu data path, or the label of a keepalived setup.
    pub name: String,
    /// The cluster type, or `None` for keepalived.
    pub cluster_type: Option<ClusterType>,
    /// The timing profile, `default` or `fast`.
    pub timing_profile: String,
    /// The commit that is measured.
    pub commit: String,
    /// The build profile: `release` or `debug`.
    pub build_profile: String,
    /// Extra TOML tables for the node configuration files.
    pub extra_node_config: String,
}

impl CaseResult {
    /// Summarises all rounds of the chaos case `case`. `lane` names the data path that was in use.
    /// Outage limits are enforced only if `timed` is true.
    pub fn new(
        case: ChaosCase,
        subject: &BalancerVariantUnderTest,
        lane: Option<String>,
        rounds: &[RoundResult],
        timed: bool,
    ) -> CaseResult {
        let ours = subject.cluster_type.is_some();
        let mut by_mode: Vec<ConnectionTotals> = Vec::new();
        for pool in rounds.iter().flat_map(|r| &r.crowds) {
            match by_mode.iter_mut().find(|m| m.mode == pool.mode) {
                Some(mode) => {
                    mode.established += pool.established;
                    mode.broken += pool.broken;
                }
                None => by_mode.push(ConnectionTotals {
                    mode: pool.mode.clone(),
                    established: pool.established,
                    broken: pool.broken,
                }),
            }
        }
        let mut entry = CaseResult {
            case: case.name().to_owned(),
            configured_data_path: ours.then(|| subject.name.clone()),
            active_data_path: lane,
            keepalived_label: (!ours).then(|| subject.name.clone()),
            cluster: subject.cluster_type.map(|s| s.name().to_owned()),
            voters: subject.cluster_type.map(ClusterType::voter_count),
            timing_profile: ours.then(|| subject.timing_profile.clone()),
            build_profile: ours.then(|| subject.build_profile.clone()),
            commit: subject.commit.clone(),
            extra_node_config: subject.extra_node_config.clone(),
            rounds: rounds.len(),
            gap_ms: Distribution::from_values(rounds.iter().map(|r| r.gap_ms)),
            first_gap_ms: Some(Distribution::from_values(rounds.iter().map(|r| r.first_gap_ms))),
            lost_per_round: Distribution::from_values(rounds.iter().map(|r| r.lost)).into(),
            tcp_gap_ms: Distribution::from_values(rounds.iter().map(|r| r.tcp_gap_ms)),
            tcp_attempts: rounds.iter().map(|r| r.tcp_attempts).sum(),
            tcp_errors: rounds.iter().map(|r| r.tcp_failed).sum(),
            connections_broken: by_mode.iter().map(|m| m.broken).sum(),
            connections: by_mode.iter().map(|m| m.established).sum(),
            connections_by_mode: by_mode,
            two_owners_ms: rounds.iter().map(|r| r.two_owners_ms).max().unwrap_or_default(),
            two_owners_after_repair_ms: rounds
                .iter()
                .map(|r| r.two_owners_after_ms)
                .max()
                .unwrap_or_default(),
            seconds_per_round: Some(
                rounds.iter().map(|r| r.phase_durations.total().as_secs_f64()).sum::<f64>()
                    / rounds.len().max(1) as f64,
            ),
            failed_checks: Vec::new(),
        };
        for (number, round) in rounds.iter().enumerate() {
            entry.failed_checks.extend(round.wrong.iter().map(|w| format!("round {}: {w}", number + 1)));
        }
        if let Some(shape) = subject.cluster_type {
            entry.check_limits(case, shape, timed);
        }
        entry
    }

    fn check_limits(&mut self, case: ChaosCase, shape: ClusterType, timed: bool) {
        let bounds = case.pass_criteria(shape);
        match bounds.split_brain_limit {
            None if self.two_owners_ms > 0 => {
                self.failed_checks.push(format!("two owners for {} ms", self.two_owners_ms));
            }
            Some(end) if u128::from(self.two_owners_after_repair_ms) > end.as_millis() => {
                let after = self.two_owners_after_repair_ms;
                self.failed_checks
                    .push(format!("two owners remained for {after} ms after the partition was repaired"));
            }
            _ => {}
        }
        for mode in &self.connections_by_mode {
            if bounds.connections_must_survive && mode.broken > 0 {
                self.failed_checks.push(format!(
                    "{} of {} connections in mode {} broke",
                    mode.broken, mode.established, mode.mode
                ));
            }
        }
        let over = |value: u64, bound: Option<Duration>| {
            bound.is_some_and(|b| timed && u128::from(value) > b.as_millis())
        };
        if over(self.gap_ms.median, bounds.median_outage_limit) {
            self.failed_checks
                .push(format!("the median outage of {} ms exceeds the limit", self.gap_ms.median));
        }
        if over(self.gap_ms.max, bounds.max_outage_limit) {
            self.failed_checks
                .push(format!("the longest outage of {} ms exceeds the limit", self.gap_ms.max));
        }
        if timed && bounds.median_lost_datagrams_limit.is_some_and(|b| self.lost_per_round.median > b) {
            self.failed_checks.push(format!(
                "the median loss of {} datagrams exceeds the limit",
                self.lost_per_round.median
            ));
        }
    }

    /// Returns whether the median outage or the median loss exceeds its limit.
    pub fn exceeds_a_median_limit(&self, case: ChaosCase, shape: ClusterType) -> bool {
        let bounds = case.pass_criteria(shape);
        bounds.median_outage_limit.is_some_and(|limit| Duration::from_millis(self.gap_ms.median) > limit)
            || bounds.median_lost_datagrams_limit.is_some_and(|limit| self.lost_per_round.median > limit)
    }

    /// Returns whether all checks passed.
    pub fn passed(&self) -> bool {
        self.failed_checks.is_empty()
    }

    /// Returns the name of the data path or keepalived setup that the case ran on.
    pub fn data_path_or_keepalived_label(&self) -> &str {
        self.configured_data_path.as_deref().or(self.keepalived_label.as_deref()).unwrap_or("?")
    }

    /// Returns the cluster type, or `None` for keepalived.
    pub fn cluster_type(&self) -> Option<ClusterType> {
        self.cluster.as_deref().and_then(ClusterType::from_name)
    }

    /// Returns whether this result belongs to the chaos case `case` and the tested configuration
    /// `subject`.
    pub fn matches(&self, case: ChaosCase, subject: &BalancerVariantUnderTest) -> bool {
        // If the data path setting was `auto`, the result also matches the name of the data path
        // that was actually selected.
        let names = [
            self.active_data_path.as_deref().filter(|_| self.keepalived_label.is_none()),
            Some(self.data_path_or_keepalived_label()),
        ];
        self.case == case.name()
            && names.contains(&Some(&subject.name))
            && self.cluster_type() == subject.cluster_type
            && self.timing_profile.as_ref().is_none_or(|p| *p == subject.timing_profile)
            && self.extra_node_config == subject.extra_node_config
    }

    fn sort_key(&self) -> impl Ord + use<> {
        let case = ChaosCase::from_name(&self.case).and_then(|c| ChaosCase::ALL.iter().position(|x| *x == c));
        let who = (
            self.keepalived_label.is_some(),
            self.cluster_type(),
            self.timing_profile.clone(),
            self.data_path_or_keepalived_label().to_owned(),
        );
        (case, who, self.extra_node_config.clone())
    }

    /// Formats the result as one line for the terminal.
    pub fn summary_line(&self) -> String {
        format!(
            "{:<20} {:<17} {:<11} {:<7} {:>3} rounds of {:.1} s | gap {}/{}/{} ms, the first {:?} | lost {}/{} | tcp gap {}/{}/{} ms, {} errors | {} of {} connections broke | two owners {} ms, {} ms after",
            self.case,
            self.data_path_or_keepalived_label(),
            self.cluster.as_deref().unwrap_or_default(),
            self.timing_profile.as_deref().unwrap_or_default(),
            self.rounds,
            self.seconds_per_round.unwrap_or_default(),
            self.gap_ms.median,
            self.gap_ms.p95,
            self.gap_ms.max,
            self.first_gap_ms.map(|d| (d.median, d.p95, d.max)).unwrap_or_default(),
            self.lost_per_round.median,
            self.lost_per_round.max,
            self.tcp_gap_ms.median,
            self.tcp_gap_ms.p95,
            self.tcp_gap_ms.max,
            self.tcp_errors,
            self.connections_broken,
            self.connections,
            self.two_owners_ms,
            self.two_owners_after_repair_ms
        )
    }
}

/// Reads the results file. Returns an empty list if the file does not exist.
///
/// # Errors
/// Fails if the file exists but cannot be read or parsed.
pub fn read_json(from: &Path) -> Result<Vec<CaseResult>> {
    match fs::read_to_string(from) {
        Ok(text) => {
            serde_json::from_str(&text).with_context(|| format!("failed to parse {}", from.display()))
        }
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(e) => Err(e).with_context(|| format!("failed to read {}", from.display())),
    }
}

/// Adds the result `entry`, replacing any older result for the same chaos case and tested
/// configuration.
pub fn merge_result(entries: &mut Vec<CaseResult>, entry: CaseResult) {
    entries.retain(|e| e.sort_key() != entry.sort_key());
    entries.push(entry);
    entries.sort_by_key(CaseResult::sort_key);
}

/// Writes the results file.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn write_json(entries: &[CaseResult], to: &Path) -> Result<()> {
    if let Some(directory) = to.parent() {
        fs::create_dir_all(directory)?;
    }
    // Write to a temporary file and rename it, so that an interrupted run leaves no partial file.
    let new_file = to.with_extension("json.new");
    fs::write(&new_file, serde_json::to_string_pretty(entries)? + "\n")?;
    fs::rename(&new_file, to).with_context(|| format!("failed to write {}", to.display()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chaos::round::ConnectionPoolResult;

    fn example_balancer_variant(shape: Option<ClusterType>) -> BalancerVariantUnderTest {
        BalancerVariantUnderTest {
            name: if shape.is_some() { "af_packet" } else { "keepalived-100ms" }.to_owned(),
            cluster_type: shape,
            timing_profile: "default".to_owned(),
            commit: "0123abc".to_owned(),
            build_profile: "release".to_owned(),
            extra_node_config: String::new(),
        }
    }

    fn result_checked_against_limits(
        case: ChaosCase,
        shape: Option<ClusterType>,
        rounds: &[RoundResult],
        timed: bool,
    ) -> CaseResult {
        CaseResult::new(case, &example_balancer_variant(shape), None, rounds, timed)
    }

    const PAIR_WITH_WITNESS_CLUSTER: Option<ClusterType> = Some(ClusterType::PairWithWitness);

    fn sample_round(gap_ms: u64, two_owners_ms: u64, broken: usize) -> RoundResult {
        let pool =
            ConnectionPoolResult { mode: "dsr".into(), established: 10, broken, failure_reasons: Vec::new() };
        RoundResult { gap_ms, two_owners_ms, crowds: vec![pool], ..RoundResult::default() }
    }

    #[test]
    fn distribution_reports_median_p95_and_maximum() {
        let d = Distribution::from_values(1..=20);
        assert_eq!(d, Distribution { median: 11, p95: 19, max: 20 });
        assert_eq!(Distribution::from_values([]), Distribution::default());
        assert_eq!(Distribution::from_values([7]), Distribution { median: 7, p95: 7, max: 7 });
    }

    #[test]
    fn two_owners_broken_connections_and_long_gaps_fail_a_case() {
        let passed = |rounds: &[RoundResult]| {
            result_checked_against_limits(ChaosCase::PowerOff, PAIR_WITH_WITNESS_CLUSTER, rounds, true)
                .passed()
        };
        assert!(passed(&[sample_round(190, 0, 0)]));
        assert!(!passed(&[sample_round(190, 1, 0)]));
        assert!(!passed(&[sample_round(190, 0, 1)]));
        assert!(!passed(&[sample_round(201, 0, 0)]));
        assert!(!passed(&[sample_round(9, 0, 0), sample_round(8, 0, 0), sample_round(351, 0, 0)]));
        assert!(
            result_checked_against_limits(
                ChaosCase::PowerOff,
                PAIR_WITH_WITNESS_CLUSTER,
                &[sample_round(900, 0, 0)],
                false
            )
            .passed()
        );
        assert!(
            result_checked_against_limits(
                ChaosCase::PowerOff,
                Some(ClusterType::PairWithSafetyPolicy),
                &[sample_round(900, 0, 0)],
                true
            )
            .passed()
        );
        // Results for keepalived are reported but not checked against the limits.
        assert!(
            result_checked_against_limits(ChaosCase::PowerOff, None, &[sample_round(5000, 9, 3)], true)
                .passed()
        );
    }

    #[test]
    fn other_failures_exceed_no_median_limit() {
        let (case, shape) = (ChaosCase::PowerOff, ClusterType::PairWithWitness);
        for (round, exceeds) in [(sample_round(201, 0, 0), true), (sample_round(200, 1, 1), false)] {
            let entry = result_checked_against_limits(case, Some(shape), &[round], true);
            assert_eq!(entry.exceeds_a_median_limit(case, shape), exceeds);
        }
    }

    #[test]
    fn two_owners_are_allowed_only_briefly_in_a_partitioned_pair() {
        let split = |after: u64| RoundResult { two_owners_after_ms: after, ..sample_round(0, 1500, 0) };
        for (case, shape, after, passes) in [
            (ChaosCase::OwnerPartitioned, ClusterType::Pair, 1000, true),
            (ChaosCase::OwnerPartitioned, ClusterType::Pair, 1001, false),
            (ChaosCase::OwnerPartitioned, ClusterType::PairWithSafetyPolicy, 0, false),
            (ChaosCase::OwnerPartitioned, ClusterType::PairWithWitness, 0, false),
            (ChaosCase::OwnerCannotSend, ClusterType::Pair, 0, false),
        ] {
            let entry = result_checked_against_limits(case, Some(shape), &[split(after)], true);
            assert_eq!(entry.passed(), passes, "{case:?} {shape:?} {:?}", entry.failed_checks);
        }
    }

    #[test]
    fn merge_replaces_the_older_entry_for_the_same_case() {
        let mut all = Vec::new();
        for (case, gap) in [(ChaosCase::PowerOff, 1), (ChaosCase::KillOwner, 2), (ChaosCase::PowerOff, 3)] {
            merge_result(
                &mut all,
                result_checked_against_limits(
                    case,
                    PAIR_WITH_WITNESS_CLUSTER,
                    &[sample_round(gap, 0, 0)],
                    true,
                ),
            );
        }
        let seen: Vec<_> = all.iter().map(|e| (e.case.as_str(), e.gap_ms.max)).collect();
        assert_eq!(seen, [("kill-owner", 2), ("power-off", 3)]);
        // A result for a different cluster type or timing profile is added and does not replace the
        // existing result.
        merge_result(
            &mut all,
            result_checked_against_limits(
                ChaosCase::PowerOff,
                Some(ClusterType::Pair),
                &[sample_round(4, 0, 0)],
                true,
            ),
        );
        let fast = BalancerVariantUnderTest {
            timing_profile: "fast".to_owned(),
            ..example_balancer_variant(PAIR_WITH_WITNESS_CLUSTER)
        };
        merge_result(
            &mut all,
            CaseResult::new(ChaosCase::PowerOff, &fast, None, &[sample_round(5, 0, 0)], true),
        );
        let seen: Vec<_> = all.iter().map(|e| e.gap_ms.max).collect();
        assert_eq!(seen, [2, 3, 5, 4]);
        assert!(
            all[2].matches(ChaosCase::PowerOff, &fast)
                && !all[2].matches(ChaosCase::PowerOff, &example_balancer_variant(PAIR_WITH_WITNESS_CLUSTER))
        );
        let json = serde_json::to_string(&all).unwrap();
        let back: Vec<CaseResult> = serde_json::from_str(&json).unwrap();
        assert_eq!(back.len(), 4);
    }
}
