//! A common beat for periodic tasks. A wake-up costs more than the work of most of them, so they share it.

use std::sync::LazyLock;
use std::time::Duration;

use tokio::time::Instant;

static FIRST_TICK: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Sleeps for at most `interval`, until its next multiple. Tasks whose intervals are multiples of 100 ms
/// thereby wake up together.
pub async fn next_tick(interval: Duration) {
    tokio::time::sleep_until(first_multiple_after(*FIRST_TICK, Instant::now(), interval)).await;
}

fn first_multiple_after(start: Instant, now: Instant, interval: Duration) -> Instant {
    let elapsed = now.duration_since(start).as_nanos().checked_rem(interval.as_nanos()).unwrap_or(0);
    now + interval - Duration::from_nanos(elapsed as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tasks_that_start_at_different_times_wake_up_together() {
        let (start, ms) = (Instant::now(), Duration::from_millis);
        let ticks = [(930, 100), (501, 500), (0, 1000)]
            .map(|(now, every)| first_multiple_after(start, start + ms(now), ms(every)));
        assert_eq!(ticks, [start + ms(1000); 3]);
    }
}
