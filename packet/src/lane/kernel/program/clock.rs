//! Determines how long the eBPF program may cache a clock reading for its lease check.
//! `packet/bpf/clock.h` explains why this is safe.

use std::fs;
use std::time::Duration;

use nix::time::{ClockId, clock_getres};

/// One CPU updates jiffies. From this Linux version on, another CPU takes over if that CPU stalls.
/// On older kernels, a cached clock reading can be arbitrarily old.
const MIN_KERNEL_WITH_JIFFIES_FAILOVER: (u32, u32) = (5, 18);
/// From this version on, a real-time kernel can interleave two programs on one CPU. One of them could then
/// store an old reading beside the other's jiffies.
const MIN_KERNEL_WITH_INTERLEAVED_PROGRAMS: (u32, u32) = (6, 18);
/// If the CPU that updates jiffies stalls, another CPU takes over within this many timer ticks. The
/// other CPU starts counting in the first tick and then waits five ticks for an update. The last
/// tick is a margin for timer delays.
const MAX_JIFFIES_STALL_TICKS: u32 = 7;

/// Returns the longest time for which jiffies can stay unchanged, in nanoseconds. This bounds the
/// age of a cached clock reading. If the kernel guarantees no bound, the result is 0 and caching is
/// disabled.
pub(crate) fn max_clock_age_ns() -> u64 {
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    // Tickless (`nohz_full`) CPUs cannot take over the update of jiffies. The file does not exist
    // if the kernel lacks that feature.
    let tickless = fs::read_to_string("/sys/devices/system/cpu/nohz_full").unwrap_or_default();
    // The resolution of the coarse clocks is the length of one tick.
    let tick = clock_getres(ClockId::CLOCK_MONOTONIC_COARSE).map(Duration::from);
    let version = fs::read_to_string("/proc/sys/kernel/version").unwrap_or_default();
    if interleaves_programs(&release, &version) {
        return 0;
    }
    max_clock_age_for_kernel(release.trim(), tickless.trim(), tick.unwrap_or_default())
}

fn interleaves_programs(release: &str, version: &str) -> bool {
    version.contains("PREEMPT_RT")
        && parse_kernel_version(release) >= Some(MIN_KERNEL_WITH_INTERLEAVED_PROGRAMS)
}

fn max_clock_age_for_kernel(release: &str, tickless: &str, tick: Duration) -> u64 {
    let counted =
        parse_kernel_version(release).is_some_and(|version| version >= MIN_KERNEL_WITH_JIFFIES_FAILOVER);
    let ticking = matches!(tickless, "" | "(null)");
    if counted && ticking { (tick * MAX_JIFFIES_STALL_TICKS).as_nanos() as u64 } else { 0 }
}

/// Parses the major and minor version from a kernel release such as `6.12.9-amd64`.
fn parse_kernel_version(release: &str) -> Option<(u32, u32)> {
    let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map(str::parse);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_recent_real_time_kernels_interleave_programs() {
        let real_time = "#1 SMP PREEMPT_RT Debian 6.18.5-1 (2026-01-16)";
        assert!(interleaves_programs("6.18.5-rt-amd64", real_time));
        assert!(!interleaves_programs("6.1.0-28-rt-amd64", real_time));
        assert!(!interleaves_programs("6.18.5-amd64", "#1 SMP PREEMPT_DYNAMIC Debian 6.18.5-1"));
    }

    #[test]
    fn clock_caching_is_enabled_only_if_its_age_is_bounded() {
        let tick = Duration::from_millis(4);
        for release in ["5.18.0", "5.18-rc1", "6.12.9-amd64", "6.1.0+", "7.0"] {
            for tickless in ["", "(null)"] {
                assert_eq!(
                    max_clock_age_for_kernel(release, tickless, tick),
                    28_000_000,
                    "{release} {tickless:?}"
                );
            }
            assert_eq!(max_clock_age_for_kernel(release, "1-3", tick), 0, "{release}");
        }
        for release in ["5.17.15", "5.15.0-100-generic", "4.19", "", "5", "x.y", "-1"] {
            assert_eq!(max_clock_age_for_kernel(release, "", tick), 0, "{release}");
        }
        assert_eq!(max_clock_age_for_kernel("6.12", "", Duration::ZERO), 0);
    }
}
