//! Chooses the size of the flow cache and the lifetime of its entries.

use std::time::Duration;

use crate::lane::kernel::abi::{CACHE_ENTRY_KEY_SHIFT, CACHE_LINES_PER_BLOCK};
use crate::time::BootTime;

/// A flow cache entry is valid for the service's idle timeout divided by this value. An idle flow
/// can expire late by up to that time.
const CACHE_LIFETIMES_PER_IDLE_TIMEOUT: u32 = 32;

/// Base-2 logarithms of the shortest and longest lifetime of a flow cache entry in nanoseconds: 134
/// ms and 17 s.
const ENTRY_LIFETIME_LOG2_NS_RANGE: std::ops::RangeInclusive<u32> = 27..=34;

/// Returns the base-2 logarithm of a cache entry's lifetime in nanoseconds, for a service with this
/// idle timeout.
pub(crate) fn cache_lifetime_log2(idle: Duration) -> u32 {
    let most = (idle / CACHE_LIFETIMES_PER_IDLE_TIMEOUT).as_nanos().max(1);
    most.ilog2().clamp(*ENTRY_LIFETIME_LOG2_NS_RANGE.start(), *ENTRY_LIFETIME_LOG2_NS_RANGE.end())
}

/// The minimum number of buckets in the flow cache. To save space, an entry omits the key bits that
/// select the bucket. With fewer buckets, the remaining bits would not fit into an entry.
pub(crate) const MIN_FLOW_CACHE_LINES: u32 = 1 << (48 + CACHE_ENTRY_KEY_SHIFT - 64);

/// The number of buckets that are sampled to estimate how full the flow cache is. Sampling takes at
/// most tens of microseconds.
pub(crate) const OCCUPANCY_SAMPLE_LINES: u32 = 256;

/// The target for the average number of entries per flow cache bucket. At this load, one flow in a
/// hundred finds its bucket full, if clients are distributed randomly.
const TARGET_ENTRIES_PER_CACHE_LINE: f64 = 3.2;

/// The number of flow cache lines, and a generation number that counts the resizes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FlowCacheSize {
    pub(crate) cache_line_count: u32,
    pub(crate) generation: u32,
    /// The time of the last resize.
    pub(crate) resized_at: BootTime,
}

impl Default for FlowCacheSize {
    fn default() -> FlowCacheSize {
        FlowCacheSize { cache_line_count: MIN_FLOW_CACHE_LINES, generation: 0, resized_at: BootTime(0) }
    }
}

impl FlowCacheSize {
    /// Returns the numbers of an evenly spread sample of flow cache lines.
    pub(crate) fn cache_lines_to_sample(&self, now: BootTime) -> impl Iterator<Item = u32> + use<> {
        let step = (self.cache_line_count / OCCUPANCY_SAMPLE_LINES).max(1);
        (now.0 as u32 % step..self.cache_line_count).step_by(step as usize)
    }

    /// Resizes the flow cache if it is too full or too empty. The occupancy is estimated from a
    /// sample of `lines` buckets that contained `taken` entries. Returns whether the size changed.
    ///
    /// A line holds seven entries, and the average occupancy is kept between one and four. A
    /// smaller cache is more likely to stay in the CPU caches. Every flow misses once after a
    /// resize, so resizes should be rare.
    pub(crate) fn resize_for_occupancy(
        &mut self,
        taken: usize,
        lines: usize,
        blocks: u32,
        now: BootTime,
    ) -> bool {
        let mean = taken as f64 / lines.max(1) as f64;
        // Do not shrink the cache until it has had time to refill after the last resize.
        let settled = now.since(self.resized_at) > MAX_CACHE_ENTRY_AGE;
        if mean < 4.0 && (mean > 1.0 || !settled) {
            return false;
        }
        let count = (f64::from(self.cache_line_count) * mean / TARGET_ENTRIES_PER_CACHE_LINE) as u32;
        let count = count.min(blocks.saturating_mul(CACHE_LINES_PER_BLOCK)).max(MIN_FLOW_CACHE_LINES);
        let changes = count != self.cache_line_count;
        if changes {
            *self = FlowCacheSize {
                cache_line_count: count,
                generation: self.generation.wrapping_add(1),
                resized_at: now,
            };
        }
        changes
    }
}

/// Time after which every old cache entry has certainly expired: twice the longest lifetime.
pub(crate) const MAX_CACHE_ENTRY_AGE: Duration =
    Duration::from_nanos(2 << *ENTRY_LIFETIME_LOG2_NS_RANGE.end());

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_lifetime_is_a_clamped_fraction_of_the_idle_timeout() {
        for (idle, digits) in [(1, 27), (5, 27), (30, 29), (900, 34), (1_000_000, 34)] {
            assert_eq!(cache_lifetime_log2(Duration::from_secs(idle)), digits, "{idle} s");
        }
    }

    #[test]
    fn cache_size_follows_occupancy_with_few_resizes() {
        let mut lines = FlowCacheSize::default();
        let blocks = (1 << 20) / CACHE_LINES_PER_BLOCK;
        let mut now = BootTime(0);
        let mut settle = |lines: &mut FlowCacheSize, flows: u32| {
            let age = lines.generation;
            for _ in 0..60 {
                now = now.plus(Duration::from_secs(1));
                // A flow is not cached if its bucket is full, so the occupancy cannot exceed the
                // cache's capacity.
                let taken = f64::from(flows).min(f64::from(lines.cache_line_count) * 6.5)
                    / f64::from(lines.cache_line_count);
                let sample = lines.cache_lines_to_sample(now).count();
                assert!((1..=2 * OCCUPANCY_SAMPLE_LINES as usize).contains(&sample), "{sample} of {lines:?}");
                lines.resize_for_occupancy((taken * sample as f64) as usize, sample, blocks, now);
                assert!(lines.cache_line_count <= blocks * CACHE_LINES_PER_BLOCK);
            }
            lines.generation - age
        };
        assert_eq!(settle(&mut lines, 5000), 0, "the initial cache size must suffice for 5000 flows");
        for flows in [10_000, 1_000_000, 2_000_000, 300_000, 1000] {
            let changes = settle(&mut lines, flows);
            let suits = flows <= 4 * lines.cache_line_count
                && (flows >= lines.cache_line_count || lines.cache_line_count == MIN_FLOW_CACHE_LINES);
            assert!(suits && changes < 10, "{lines:?} for {flows} flows after {changes} changes");
        }
        assert_eq!(lines.cache_line_count, MIN_FLOW_CACHE_LINES);
    }
}
