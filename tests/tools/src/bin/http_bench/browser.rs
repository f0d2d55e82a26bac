//! Measures how long a browser that is already connected waits for its next page when the owner loses power.

mod pair;
mod visitor;

use std::time::Duration;

use anyhow::{Context, Result};
use komainu_tools::bench::report::median;

use self::pair::Pair;
use self::visitor::Visitor;
use crate::programs::{CHROMIUM, KEEPALIVED};
use crate::speed::column::Column;

/// The time from the power loss to the click. A later click waits less.
const CLICK_DELAY: Duration = Duration::from_millis(100);
/// How long the browser shows the first page before the power loss, so that it is idle.
const READING_TIME: Duration = Duration::from_secs(1);
/// The power losses of the rounds are spread over keepalived's advertisement interval.
const ADVERT_INTERVAL: Duration = Duration::from_secs(1);

/// Prints the waits of `rounds` rounds with Komainu, with `baseline`, and with keepalived and HAProxy.
pub fn run_browser_bench(rounds: usize, baseline: Option<&str>, with_keepalived: bool) -> Result<()> {
    if !CHROMIUM.report_presence() {
        return Ok(());
    }
    println!("A connected browser's wait for a click {CLICK_DELAY:?} after the owner's power loss");
    measure_rounds(Column::Own.title(), rounds, || Pair::start_komainu(None))?;
    if baseline.is_some() {
        measure_rounds(Column::Baseline.title(), rounds, || Pair::start_komainu(baseline))?;
    }
    if with_keepalived && KEEPALIVED.report_presence() {
        measure_rounds("keepalived and HAProxy", rounds, Pair::start_keepalived)?;
    }
    Ok(())
}

fn measure_rounds(title: &str, rounds: usize, start: impl Fn() -> Result<Pair>) -> Result<()> {
    let mut waits: Vec<f64> = Vec::new();
    for round in 0..rounds {
        let offset: Duration = ADVERT_INTERVAL.mul_f64(round as f64 / rounds as f64);
        let wait: Duration = measure_wait(start()?, READING_TIME + offset).context(title.to_owned())?;
        waits.push(wait.as_secs_f64());
    }
    println!("  {title}: median {:.2} s; all rounds: {waits:.2?}", median(&waits));
    Ok(())
}

fn measure_wait(mut pair: Pair, reading_time: Duration) -> Result<Duration> {
    let visitor: Visitor = Visitor::open_site(pair.lab(), reading_time + CLICK_DELAY)?;
    visitor.sleep_until_before_click(CLICK_DELAY)?;
    pair.cut_power_of_owner()?;
    visitor.wait_for_next_page()
}
