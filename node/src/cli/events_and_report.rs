//! `komainu events` and `komainu report`.

use komainu_history::MAX_INTERVALS;
use komainu_proto::admin::{Event, EventsRequest, ReportRequest};
use komainu_view::json;
use komainu_view::render::{clock, report as text, report_csv};

use super::CliError;
use super::args::{ReportArgs, TimeArgument};
use super::connect::Client;
use super::output::Output;

/// The values of `--since` and `--until`.
type SinceAndUntilArgs<T> = (T, Option<TimeArgument>);

/// Returns the start and end of a period in Unix milliseconds. A time of day in `--since` means the
/// last occurrence of that time before `--until`: at 23:00, "22:00 until 6:00" means last night.
fn resolve_time_range_unix_ms(
    (since, until): SinceAndUntilArgs<Option<TimeArgument>>,
) -> Result<(Option<u64>, Option<u64>), CliError> {
    let (Some(since), Some(until)) = (&since, &until) else {
        return Ok((since.map(|since| since.unix_ms), until.map(|until| until.unix_ms)));
    };
    let is_time_of_day = since.text.starts_with(|c: char| c.is_ascii_digit());
    let earlier = clock::parse(&since.text, until.unix_ms.saturating_sub(1)).filter(|_| is_time_of_day);
    match [since.unix_ms].into_iter().chain(earlier).find(|at| *at < until.unix_ms) {
        Some(at) => Ok((Some(at), Some(until.unix_ms))),
        None => Err(CliError::new(format!(
            "--since {} ({}) is not before --until {} ({}); choose an earlier start",
            since.text,
            clock::format_as_local_time(since.unix_ms),
            until.text,
            clock::format_as_local_time(until.unix_ms)
        ))),
    }
}

/// Lists past events and, with `follow`, keeps printing new ones.
///
/// # Errors
/// The node does not respond, or closes the stream.
pub async fn list_events(
    client: &mut Client,
    output: &Output,
    follow: bool,
    span: SinceAndUntilArgs<Option<TimeArgument>>,
    newest: Option<u32>,
) -> Result<(), CliError> {
    let mut admin = client.admin_grpc_client.clone();
    let (since_unix_ms, until_unix_ms) = resolve_time_range_unix_ms(span)?;
    let request = EventsRequest { follow, after: 0, since_unix_ms, until_unix_ms, newest };
    let mut stream = client.await_response_with_timeout(admin.events(request)).await?;
    while let Some(event) = stream.message().await? {
        if output.is_json() {
            output.print_json(&json::to_cli_json(&event), true)?;
        } else {
            output.print_line(&format_event(&event))?;
        }
    }
    if follow {
        return Err(CliError::new(
            "the node closed the event stream because it is shutting down; query another node with --node",
        ));
    }
    Ok(())
}

fn format_event(event: &Event) -> String {
    let subject = if event.subject.is_empty() { String::new() } else { format!("{}: ", event.subject) };
    let why = if event.why.is_empty() { String::new() } else { format!(": {}", event.why) };
    let Event { kind, text, who, .. } = event;
    format!("{}  {kind:8}  {subject}{text}{why}  [{who}]", clock::format_local_and_utc(event.at_unix_ms))
}

/// Prints the report for a period.
///
/// # Errors
/// The service does not exist, or the node does not respond.
pub async fn print_report(client: &mut Client, output: &Output, args: ReportArgs) -> Result<(), CliError> {
    let ReportArgs { since, until, service, backend, all, csv } = args;
    if csv && output.is_json() {
        return Err(CliError::new("--csv and --json cannot be combined; choose one format"));
    }
    let mut admin = client.admin_grpc_client.clone();
    let (since_unix_ms, until_unix_ms) = resolve_time_range_unix_ms((Some(since), until))?;
    let of_backend = backend.is_some();
    let max_intervals =
        if service.is_some() && (all || csv) { MAX_INTERVALS } else { text::MAX_TRAFFIC_INTERVALS };
    let request = ReportRequest {
        since_unix_ms: since_unix_ms.unwrap_or(0),
        until_unix_ms,
        service,
        backend,
        max_intervals: (!output.is_json()).then_some(max_intervals),
        dashboard: false,
    };
    let mut answer = client.await_response_with_timeout(admin.report(request)).await?;
    if (csv || of_backend) && answer.services.iter().any(|service| service.total.is_none()) {
        return Err(CliError::new(
            "the node's release supports neither --csv nor --backend; upgrade the node",
        ));
    }
    if csv {
        return output.print_text(&report_csv::format_csv(&answer, of_backend).replace("\r\n", "\n"));
    }
    for service in answer.services.iter_mut().filter(|_| of_backend && !output.is_json()) {
        service.intervals =
            service.backends.first().map(|backend| backend.intervals.clone()).unwrap_or_default();
    }
    output.print_json_or_text(&json::to_api_json(&answer), || text::format_report(&answer, all))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_of_day_range_selects_the_last_complete_period() {
        // 2026-11-23T23:00:00Z
        let now = 1_795_474_800_000;
        let typed = |text: &str| {
            clock::parse(text, now).map(|unix_ms| TimeArgument { unix_ms, text: text.to_owned() })
        };
        let hours = |since, until| {
            let (since, until) = resolve_time_range_unix_ms((typed(since), typed(until))).ok()?;
            Some((until? - since?) / 3_600_000)
        };
        assert_eq!([hours("22:00Z", "6:00Z"), hours("6:00Z", "22:00Z")], [Some(8), Some(16)]);
        assert_eq!([hours("2026-11-23", "2026-11-22"), hours("today", "yesterday 10:00")], [None; 2]);
    }
}
