//! The durations that lease safety depends on, and their validation. This module implements the
//! timing rule of the safety argument in `komainu_protocol::lease`.
//!
//! Let `L` be the lease, `E_min` the minimum election timeout and `ρ` the bound on clock drift. A
//! voter that acknowledges a heartbeat promises not to vote for another node until `E_min` has
//! passed on *its own* clock since the heartbeat arrived. The leader measures `L` on *its own*
//! clock from the moment it sent the heartbeat. In real time, the lease lasts at most `L/(1−ρ)` and
//! the promise at least `E_min/(1+ρ)`. So the lease expires first if `L·(1+ρ) < E_min·(1−ρ)`.
//!
//! `ρ` is the larger of `drift_ppm` and [`CHRONY_SLEW_PPM`]. The leases that the leader grants are
//! shortened by `drift_ppm`. [`CHRONY_SLEW_PPM`] is the drift that any clock may have for minutes
//! while it is being corrected, regardless of the configuration. Settings that satisfy the
//! inequality only for `drift_ppm` are accepted with a warning ([`Timing::clock_slew_warning`]).
//!
//! While the settings are being changed, two nodes use the shorter `L` and the shorter `E_min` of
//! the two, and the clocks must keep to the smaller `drift_ppm`.

use std::time::Duration;

/// The denominator for values in parts per million.
const MILLION: u64 = 1_000_000;
/// The rate at which `chrony` slews a clock to correct it. `maxslewrate` defaults to 83333.333 ppm
/// (chrony.conf(5)), and slewing also affects `CLOCK_BOOTTIME` (adjtimex(2)). Slewing is most
/// common after a virtual machine was paused.
pub const CHRONY_SLEW_PPM: u32 = 83_334;
/// The minimum heartbeat interval. At shorter intervals, the heartbeats between two nodes would
/// cause more load than a small site's traffic.
const MIN_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(2);
/// Maximum election timeout. A higher value is more likely to be a typo than intended.
pub const MAX_ELECTION_TIMEOUT: Duration = Duration::from_secs(60);
/// Minimum number of heartbeat intervals per lease. A lease renewal takes up to two intervals, and
/// one lost heartbeat must not interrupt the lease.
const MIN_HEARTBEATS_PER_LEASE: u32 = 3;
/// The lower limit of [`Timing::max_lease_gap`]. It allows for slow disk writes during an election.
const MIN_TOLERATED_LEASE_GAP: Duration = Duration::from_secs(1);
/// How long a voter may be absent before it loses its vote. A reboot takes less time, so any two of
/// three nodes remain a quorum during and after it.
pub const ABSENCE_TIMEOUT: Duration = Duration::from_secs(600);

/// The timing settings for heartbeats, leases and elections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// The heartbeat interval, at least 2 ms.
    pub heartbeat_interval: Duration,
    /// The lease duration, at least three heartbeat intervals.
    pub lease_duration: Duration,
    /// The minimum election timeout. After acknowledging a leader's heartbeat, a voter waits this
    /// long before it may vote for another node.
    pub min_election_timeout: Duration,
    /// The maximum election timeout (exclusive), at least one heartbeat interval above the minimum.
    pub max_election_timeout: Duration,
    /// The maximum drift of any node's clock, in parts per million of real time.
    pub max_clock_drift_ppm: u32,
    /// The grace period after a node hands over a VIP group. During this period, the node still
    /// forwards any packets that reach it.
    pub handover_grace_period: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Timing {
            heartbeat_interval: Duration::from_millis(20),
            lease_duration: Duration::from_millis(80),
            min_election_timeout: Duration::from_millis(120),
            max_election_timeout: Duration::from_millis(180),
            // Crystal oscillators drift by up to 100 ppm and NTP slews by up to 500 ppm
            // (adjtimex(2)), but virtual machines are worse.
            max_clock_drift_ppm: 10_000,
            handover_grace_period: Duration::from_secs(1),
        }
    }
}

/// A named set of timing settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Profile {
    /// The default timing ([`Timing::default`]), which suits any pair of machines, including
    /// virtual machines on busy hosts.
    Default,
    /// Faster timing, which cuts failover after a power loss to about a third of the default time.
    /// Machines must never stall for 15 ms, and disk writes must finish within a few milliseconds.
    /// A longer stall makes a node lose its lease and drop traffic, but never causes two owners.
    Fast,
    /// Slower timing for machines that stall for up to 2 s. Such a stall interrupts no lease, and a
    /// failover after a power loss takes about 3 s.
    Slow,
}

impl Profile {
    /// All timing profiles.
    pub const ALL: [Profile; 3] = [Profile::Default, Profile::Fast, Profile::Slow];

    /// Returns the profile's name in the node file.
    pub fn as_str(self) -> &'static str {
        match self {
            Profile::Default => "default",
            Profile::Fast => "fast",
            Profile::Slow => "slow",
        }
    }

    /// Returns the profile's timing settings.
    pub fn timing(self) -> Timing {
        match self {
            Profile::Default => Timing::default(),
            Profile::Fast => Timing {
                heartbeat_interval: Duration::from_millis(5),
                lease_duration: Duration::from_millis(25),
                min_election_timeout: Duration::from_millis(35),
                max_election_timeout: Duration::from_millis(55),
                ..Timing::default()
            },
            Profile::Slow => Timing {
                heartbeat_interval: Duration::from_millis(100),
                lease_duration: Duration::from_millis(2300),
                min_election_timeout: Duration::from_millis(2800),
                max_election_timeout: Duration::from_millis(3100),
                ..Timing::default()
            },
        }
    }
}

/// A timing setting, or a combination of settings, that is out of range or would make leases
/// unsafe.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("timing.{field}: {value}: {reason}")]
pub struct TimingError {
    /// The key in the node file, for example `lease_ms`.
    pub field: &'static str,
    /// The configured value.
    pub value: String,
    /// Why the value is invalid, and which values would be valid.
    pub reason: String,
}

impl Timing {
    /// Validates the timing settings.
    ///
    /// # Errors
    /// Returns the field, value and reason for the first violated constraint.
    pub fn validate(&self) -> Result<(), TimingError> {
        let reject = |field, value: Duration, reason: String| {
            Err(TimingError { field, value: format!("{}", value.as_secs_f64() * 1e3), reason })
        };
        if self.max_clock_drift_ppm >= 500_000 {
            return Err(TimingError {
                field: "drift_ppm",
                value: self.max_clock_drift_ppm.to_string(),
                reason: "the clock drift allowance must be less than 500000 ppm, which is 50 %".to_owned(),
            });
        }
        if self.heartbeat_interval < MIN_HEARTBEAT_INTERVAL {
            return reject(
                "beat_ms",
                self.heartbeat_interval,
                format!("the heartbeat interval must be at least {} ms", MIN_HEARTBEAT_INTERVAL.as_millis()),
            );
        }
        let shortest = self.heartbeat_interval * MIN_HEARTBEATS_PER_LEASE;
        if self.lease_duration < shortest {
            return reject(
                "lease_ms",
                self.lease_duration,
                format!(
                    "the lease duration must be at least {MIN_HEARTBEATS_PER_LEASE} heartbeat intervals ({} \
                     ms); with a shorter lease, a single lost heartbeat interrupts traffic to the VIPs",
                    shortest.as_secs_f64() * 1e3
                ),
            );
        }
        if self.lease_safety_margin().is_zero() {
            return Err(self.lease_too_long_error());
        }
        if self.max_election_timeout < self.min_election_timeout + self.heartbeat_interval {
            return reject(
                "election_ms",
                self.max_election_timeout,
                format!(
                    "the maximum election timeout must be at least {} ms, one heartbeat interval above the \
                     minimum; with a narrower range, elections can keep ending in a split vote",
                    (self.min_election_timeout + self.heartbeat_interval).as_secs_f64() * 1e3
                ),
            );
        }
        if self.max_election_timeout > MAX_ELECTION_TIMEOUT {
            return reject(
                "election_ms",
                self.max_election_timeout,
                format!("the election timeout must be at most {} s", MAX_ELECTION_TIMEOUT.as_secs()),
            );
        }
        Ok(())
    }

    /// Returns a warning if the lease duration is safe under normal clock drift but unsafe while
    /// chrony slews a clock.
    ///
    /// This is not an error, because the first release accepted such settings, and releases up to
    /// 0.6.0 ignore nodes with other settings. An error would prevent a rolling upgrade of such a
    /// cluster.
    pub fn clock_slew_warning(&self) -> Option<TimingError> {
        self.lease_margin_at_clock_rates(self.clock_rate_bounds())
            .is_zero()
            .then(|| self.lease_too_long_error())
    }

    fn lease_too_long_error(&self) -> TimingError {
        let (plus, minus) = self.clock_rate_bounds();
        let ms = |d: Duration| d.as_secs_f64() * 1e3;
        let longest = ms(self.min_election_timeout) * minus as f64 / plus as f64;
        let shortest_election = ms(self.lease_duration) * plus as f64 / minus as f64;
        TimingError {
            field: "lease_ms",
            value: format!("{}", ms(self.lease_duration)),
            reason: format!(
                "clocks can drift by {} % (the drift_ppm setting, or chrony's correction rate). The lease \
                 could then outlast the minimum election timeout of {} ms, and two nodes could own a group \
                 at once. On every node, either set lease_ms to at most {} ms or start the range election_ms \
                 at {} or more",
                (plus - MILLION) as f64 / 1e4,
                ms(self.min_election_timeout),
                (longest - 0.001).floor(),
                (shortest_election + 0.001).ceil(),
            ),
        }
    }

    /// Returns the settings that differ between `self` and `other`, as (field name, local value,
    /// other value). Differences below one microsecond are ignored.
    pub fn mismatched_timing_settings(&self, other: &Timing) -> Vec<(&'static str, String, String)> {
        // This runs for every received heartbeat, so return early in the common case.
        if self == other {
            return Vec::new();
        }
        let ms = |d: Duration| format!("{}", d.as_micros() as f64 / 1e3);
        let election =
            |t: &Timing| format!("[{}, {}]", ms(t.min_election_timeout), ms(t.max_election_timeout));
        let both = |f: &dyn Fn(&Timing) -> String| (f(self), f(other));
        let fields: [(&'static str, (String, String)); 5] = [
            ("beat_ms", both(&|t| ms(t.heartbeat_interval))),
            ("lease_ms", both(&|t| ms(t.lease_duration))),
            ("election_ms", both(&election)),
            ("drift_ppm", both(&|t| t.max_clock_drift_ppm.to_string())),
            ("grace_ms", both(&|t| ms(t.handover_grace_period))),
        ];
        fields.into_iter().filter(|(_, (a, b))| a != b).map(|(field, (a, b))| (field, a, b)).collect()
    }

    /// Returns the fastest and slowest clock rates, including slewing, in millionths of real time.
    fn clock_rate_bounds(&self) -> (u64, u64) {
        clock_rate_range_for_drift(self.max_clock_drift_ppm.max(CHRONY_SLEW_PPM))
    }

    /// Returns the fastest and slowest safe clock rates. Within this range, a lease expires before
    /// a new leader can be elected. The range covers chrony's clock slewing unless
    /// [`Timing::clock_slew_warning`] returns a warning.
    fn safe_clock_rate_bounds(&self) -> (u64, u64) {
        let all = self.clock_rate_bounds();
        if self.lease_margin_at_clock_rates(all).is_zero() {
            clock_rate_range_for_drift(self.max_clock_drift_ppm)
        } else {
            all
        }
    }

    /// Returns the safety margin between a lease's expiry and the earliest vote for a new leader,
    /// assuming worst-case clock drift. Zero means that the timing settings are unsafe. A VM pause
    /// shorter than this margin cannot produce two owners.
    pub fn lease_safety_margin(&self) -> Duration {
        self.lease_margin_at_clock_rates(self.safe_clock_rate_bounds())
    }

    fn lease_margin_at_clock_rates(&self, (plus, minus): (u64, u64)) -> Duration {
        let promise = u128::from(minus) * self.min_election_timeout.as_nanos();
        let slack =
            promise.saturating_sub(u128::from(plus) * self.lease_duration.as_nanos()) / u128::from(MILLION);
        Duration::from_nanos(u64::try_from(slack).unwrap_or(u64::MAX))
    }

    /// Returns how far another node's clock can drift ahead while `passed` elapses on the local
    /// clock.
    pub fn max_peer_clock_lead(&self, passed: Duration) -> Duration {
        self.add_clock_drift_margin(passed).saturating_sub(passed)
    }

    /// Lengthens the duration `left` by the worst-case clock drift. When the result has elapsed on
    /// the local clock, at least `left` has elapsed on every other node's clock.
    pub fn add_clock_drift_margin(&self, left: Duration) -> Duration {
        let (plus, minus) = self.clock_rate_bounds();
        let nanos = left.as_nanos() * u128::from(plus) / u128::from(minus) + 1;
        Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
    }

    /// Returns the longest lease that expires before a new leader can get any vote, even under
    /// worst-case clock drift. A leader grants such a lease to its successor during a leadership
    /// transfer. The normal `lease_duration` is shorter only to speed up failover.
    pub fn longest_safe_lease(&self) -> Duration {
        let (plus, minus) = self.safe_clock_rate_bounds();
        let nanos = self.min_election_timeout.as_nanos() * u128::from(minus) / u128::from(plus);
        // Subtract a microsecond to allow for rounding.
        Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
            .saturating_sub(Duration::from_micros(1))
    }

    /// Returns the longest round trip over which a voter can renew a lease. An acknowledgement must
    /// last until its successor arrives, even half an interval late.
    pub fn max_round_trip(&self) -> Duration {
        self.lease_duration.saturating_sub(self.heartbeat_interval * 3 / 2)
    }

    /// Returns the smallest multiple of the default timing that suits `round_trip` with a margin.
    pub fn for_round_trip(round_trip: Duration) -> Timing {
        let default = Timing::default();
        let allowed = default.max_round_trip() * 3 / 4;
        let most = MAX_ELECTION_TIMEOUT.as_nanos() / default.max_election_timeout.as_nanos();
        let factor = round_trip.as_nanos().div_ceil(allowed.as_nanos()).clamp(1, most) as u32;
        Timing {
            heartbeat_interval: default.heartbeat_interval * factor,
            lease_duration: default.lease_duration * factor,
            min_election_timeout: default.min_election_timeout * factor,
            max_election_timeout: default.max_election_timeout * factor,
            ..default
        }
    }

    /// Returns how long an owner may be without a lease before it considers its group lost. This is
    /// twice the gap that the death of the leader causes, and at least a second.
    pub fn max_lease_gap(&self) -> Duration {
        let election = self.max_election_timeout + self.heartbeat_interval;
        (election.saturating_sub(self.lease_duration) * 2).max(MIN_TOLERATED_LEASE_GAP)
    }

    /// Returns how long a node keeps forwarding for `all_active` groups after it has lost contact
    /// with a leader. This is long enough for two elections, even with slow disks.
    pub fn all_active_lease_duration(&self) -> Duration {
        Duration::from_secs(2) + self.max_election_timeout * 4
    }

    /// Shortens the local duration `left` by the worst-case clock drift. The result is
    /// `left·(1−ρ)/(1+ρ)`, where `ρ` is `drift_ppm`.
    ///
    /// Safety (grant rule): if another node measures the shortened duration from the same moment,
    /// that duration ends before `left` ends on this node, for any drift within `drift_ppm`.
    pub fn subtract_clock_drift_margin(&self, left: Duration) -> Duration {
        let (plus, minus) = clock_rate_range_for_drift(self.max_clock_drift_ppm);
        let nanos = left.as_nanos() * u128::from(minus) / u128::from(plus);
        Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
    }
}

/// Returns the fastest and slowest rates of a clock that drifts by up to `ppm`, in millionths of
/// real time.
fn clock_rate_range_for_drift(ppm: u32) -> (u64, u64) {
    (MILLION + u64::from(ppm), MILLION - u64::from(ppm))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn validation_error(timing: Timing) -> TimingError {
        timing.validate().err().or(timing.clock_slew_warning()).expect("expected an error or a warning")
    }

    /// Regression test: a node with these timing settings refused to start after an upgrade. The
    /// operator could not change the settings, because the nodes on the old release required the
    /// same values.
    #[test]
    fn timing_accepted_by_an_earlier_release_only_causes_a_warning() {
        let t = Timing::default();
        for lease in [102, 110, 117] {
            let timing = Timing { lease_duration: lease * MS, ..t };
            timing.validate().expect("the settings should be accepted");
            assert!(timing.clock_slew_warning().is_some(), "{lease}");
            assert!(
                timing.longest_safe_lease() >= timing.lease_duration
                    && !timing.lease_safety_margin().is_zero(),
                "{lease}"
            );
        }
        assert_eq!(Timing { lease_duration: 101 * MS, ..t }.clock_slew_warning(), None);
        Timing { lease_duration: 118 * MS, ..t }
            .validate()
            .expect_err("drift_ppm alone makes this lease unsafe");
    }

    #[test]
    fn every_profile_is_safe() {
        for profile in Profile::ALL {
            profile.timing().validate().expect("the profile should be valid");
            assert_eq!(profile.timing().clock_slew_warning(), None);
        }
    }

    #[test]
    fn validation_error_names_field_value_and_reason() {
        let t = Timing::default();
        let cases = [
            (Timing { lease_duration: 118 * MS, ..t }, "lease_ms", "118", "two nodes"),
            // This lease is safe for oscillator drift alone, but not while chrony slews a clock.
            (Timing { lease_duration: 117 * MS, ..t }, "lease_ms", "117", "at most 101 ms"),
            (Timing { lease_duration: 117 * MS, ..t }, "lease_ms", "117", "election_ms at 139"),
            (Timing { lease_duration: 59 * MS, ..t }, "lease_ms", "59", "3 heartbeat intervals"),
            (
                Timing { heartbeat_interval: MS, lease_duration: 40 * MS, ..t },
                "beat_ms",
                "1",
                "at least 2 ms",
            ),
            (
                Timing { max_election_timeout: 130 * MS, ..t },
                "election_ms",
                "130",
                "one heartbeat interval above",
            ),
            (Timing { max_election_timeout: 61_000 * MS, ..t }, "election_ms", "61000", "at most 60 s"),
            (Timing { max_clock_drift_ppm: 500_000, ..t }, "drift_ppm", "500000", "less than 500000"),
        ];
        for (timing, field, value, reason) in cases {
            let e = validation_error(timing);
            assert_eq!(e.field, field);
            assert_eq!(e.value, value);
            assert!(e.reason.contains(reason), "{e}");
            assert!(e.to_string().starts_with(&format!("timing.{field}: {value}: ")), "{e}");
        }
    }

    #[test]
    fn values_suggested_by_a_validation_error_are_valid() {
        let t = Timing::default();
        for (lease, named, begin) in [(102, 101, 121), (117, 101, 139), (119, 101, 141)] {
            let text = validation_error(Timing { lease_duration: lease * MS, ..t }).reason;
            assert!(
                text.contains(&format!("{named} ms")) && text.contains(&format!("at {begin} ")),
                "{text}"
            );
            let election_min = begin * MS;
            for timing in [
                Timing { lease_duration: named * MS, ..t },
                Timing { lease_duration: lease * MS, min_election_timeout: election_min, ..t },
            ] {
                timing.validate().expect("the suggested settings should be valid");
                assert_eq!(timing.clock_slew_warning(), None);
            }
        }
    }

    proptest! {
        /// A lease must expire before a voter may vote for another node. The test covers all
        /// settings that cause no warning, and any two clocks within the drift bound.
        #[test]
        fn valid_timing_ends_the_lease_before_voters_may_vote_again(
            beat in 2u64..100, lease in 1u64..500, min in 1u64..500, spread in 0u64..500, drift_ppm in 0u32..200_000,
        ) {
            let t = Timing {
                heartbeat_interval: beat as u32 * MS, lease_duration: lease as u32 * MS, min_election_timeout: min as u32 * MS,
                max_election_timeout: (min + spread) as u32 * MS, max_clock_drift_ppm: drift_ppm, handover_grace_period: MS,
            };
            if t.validate().is_ok() && t.clock_slew_warning().is_none() {
                let rho = f64::from(drift_ppm.max(CHRONY_SLEW_PPM)) / 1e6;
                let lease_at_most = t.lease_duration.as_secs_f64() / (1.0 - rho);
                let promise_at_least = t.min_election_timeout.as_secs_f64() / (1.0 + rho);
                prop_assert!(lease_at_most < promise_at_least);
                prop_assert!(t.longest_safe_lease() >= t.lease_duration);
                prop_assert!(t.longest_safe_lease().as_secs_f64() / (1.0 - rho) < promise_at_least);
            }
        }

        /// The slowest possible clock measures the shortened duration, and the fastest possible
        /// clock measures the original duration. The shortened duration must end first.
        #[test]
        fn duration_shortened_for_clock_drift_expires_before_the_original(left in 0u64..10_000_000_000, drift_ppm in 0u32..200_000) {
            let t = Timing { max_clock_drift_ppm: drift_ppm, ..Timing::default() };
            let rho = f64::from(drift_ppm) / 1e6;
            let theirs = t.subtract_clock_drift_margin(Duration::from_nanos(left)).as_nanos() as f64 / (1.0 - rho);
            prop_assert!(theirs <= left as f64 / (1.0 + rho) + 1.0);
        }
    }

    #[test]
    fn timing_for_a_round_trip_is_valid_and_suits_it() {
        assert_eq!(Timing::for_round_trip(Duration::from_millis(1)), Timing::default());
        for round_trip in [40, 51, 150, 700, 5_000].map(Duration::from_millis) {
            let timing = Timing::for_round_trip(round_trip);
            assert_eq!((timing.validate(), timing.clock_slew_warning()), (Ok(()), None));
            assert!(round_trip < timing.max_round_trip(), "{round_trip:?}: {timing:?}");
        }
    }
}
