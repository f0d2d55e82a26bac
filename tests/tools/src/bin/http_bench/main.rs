//! `make http-bench`: benchmarks services in the modes `http` and `tcp`. It compares their speed with
//! HAProxy, nginx, Caddy and Traefik. It also measures a browser's wait after a power loss, the cost of
//! authentication and persistence, long-lived connections, and large configurations.

// A setup failure may simply panic and abort the benchmark.
#![allow(clippy::unwrap_used)]

mod authentication;
mod backend;
mod baseline;
mod browser;
mod cpu;
mod history;
mod idle_connections;
mod large_config;
mod load;
mod nginx;
mod programs;
mod proxy_config;
mod speed;
mod tcp;
mod turns;

use anyhow::{Context, Result, bail, ensure};

use self::speed::column::Column;
use self::speed::rows::RowFilter;

const USAGE: &str = "usage: http_bench [OPTION]...
  --only PART      run only speed, browser, tcp, logins, held, sizes or history
  --rows TEXT      run only the rows of the part speed whose name contains TEXT, or the five rows \"core\"; may be repeated
  --row NAME       run only the row of the part speed with this name; may be repeated
  --systems LIST   compare only with these, separated by commas: haproxy, haproxy-retries, nginx, caddy, traefik,
                   no-retries (Komainu with retries = 0) [all that are installed]
  --baseline FILE  also measure another build with --only speed or browser; otherwise compare only with that build
  --rounds N       the number of rounds [5; for speed, 9 in the core rows and 3 for the other rows and the further peers]
  --seconds N      the time under load for each system in a round [1 for speed, otherwise 3]
  --held N         the number of open connections [1000]
KOMAINU_BIN selects the daemon, and PATH selects the other proxies.";
const PARTS: [&str; 7] = ["speed", "browser", "tcp", "logins", "held", "sizes", "history"];

fn main() -> Result<()> {
    // The clusters of a comparison run side by side, so none may wait for the end of another one.
    // SAFETY: no other thread exists yet that could read the environment.
    unsafe { std::env::set_var("KOMAINU_TEST_PLACES", Column::SUBJECTS.len().to_string()) };
    let mut rounds: Option<usize> = None;
    let mut seconds: Option<usize> = None;
    let mut held = 1000;
    let mut only = None;
    let mut rows: Vec<RowFilter> = Vec::new();
    let mut systems: Vec<Column> = Column::optional();
    let mut other_build = None;
    let mut args = std::env::args().skip(1);
    while let Some(arg) = args.next() {
        let value = args.next().context(USAGE)?;
        let number = || value.parse().context(USAGE);
        match arg.as_str() {
            "--rounds" => rounds = Some(number()?),
            "--seconds" => seconds = Some(number()?),
            "--rows" if value == "core" => rows.push(RowFilter::Core),
            "--rows" => rows.push(RowFilter::Containing(value)),
            "--row" => rows.push(RowFilter::Named(value)),
            "--systems" => systems = Column::parse_list(&value)?,
            "--baseline" => other_build = Some(value),
            "--held" => held = number()?,
            "--only" if PARTS.contains(&value.as_str()) => only = Some(value),
            _ => bail!("invalid option {arg} {value}\n{USAGE}"),
        }
    }
    if !rows.is_empty() {
        only = Some("speed".to_owned());
    }
    let with_keepalived: bool = systems.contains(&Column::Haproxy);
    let speed_options = speed::Options {
        rounds,
        seconds: seconds.unwrap_or(1),
        rows,
        systems,
        baseline: other_build.clone(),
    };
    let rounds = rounds.unwrap_or(5);
    let seconds = seconds.unwrap_or(3);
    ensure!(rounds > 0 && seconds > 0 && held > 0, "{USAGE}");
    komainu_lab::clean_up_on_signals();
    if let Some(binary) = &other_build
        && !matches!(only.as_deref(), Some("speed" | "browser"))
    {
        return baseline::run_baseline_bench(binary, rounds, seconds);
    }
    let wanted = |part: &str| only.as_ref().is_none_or(|only| only == part);
    if wanted("speed") {
        speed::run_speed_bench(speed_options)?;
    }
    if wanted("browser") {
        browser::run_browser_bench(rounds, other_build.as_deref(), with_keepalived)?;
    }
    if wanted("tcp") {
        tcp::run_tcp_mode_bench(rounds, seconds)?;
    }
    if wanted("logins") {
        authentication::run_authentication_bench(rounds, seconds)?;
    }
    if wanted("held") {
        idle_connections::run_open_connection_bench(held)?;
    }
    if wanted("sizes") {
        large_config::run_large_config_bench()?;
    }
    if wanted("history") {
        history::run_history_bench(rounds)?;
    }
    Ok(())
}
