//! The output of `komainu status --check`, in the format of a Nagios plugin.

use std::fmt::Write;

use komainu_proto::admin::StatusResponse;
use komainu_proto::diagnostics::Severity;
use komainu_proto::domain::Health;

use crate::health::{self, HealthState};

/// The maximum number of problems that are listed below the first line.
const MAX_LISTED_PROBLEMS: usize = 10;
/// The maximum number of characters of a message. Nagios keeps only the first 4 KiB of the output.
const MAX_MESSAGE_CHARS: usize = 300;

/// The result of a monitoring plugin. Each value is its exit status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum NagiosCheckStatus {
    /// The cluster is healthy.
    Ok = 0,
    /// The cluster is degraded.
    Warning = 1,
    /// The cluster is failing.
    Critical = 2,
    /// The health could not be determined.
    Unknown = 3,
}

impl NagiosCheckStatus {
    /// Returns the plugin state for the overall health in `status`.
    pub fn from_status(status: &StatusResponse) -> NagiosCheckStatus {
        match status.health.as_ref().and_then(|health| health.state.parse().ok()) {
            Some(HealthState::Healthy) => NagiosCheckStatus::Ok,
            Some(HealthState::Degraded) => NagiosCheckStatus::Warning,
            Some(HealthState::Failing) => NagiosCheckStatus::Critical,
            None => NagiosCheckStatus::Unknown,
        }
    }

    /// Formats the first line of the output, without performance data.
    pub fn headline(self, message: &str) -> String {
        let label = match self {
            NagiosCheckStatus::Ok => "OK",
            NagiosCheckStatus::Warning => "WARNING",
            NagiosCheckStatus::Critical => "CRITICAL",
            NagiosCheckStatus::Unknown => "UNKNOWN",
        };
        format!("KOMAINU {label} - {}", sanitize_line(message))
    }
}

/// Formats the headline with performance data, followed by one line for each problem.
pub fn plugin_output(status: &StatusResponse) -> String {
    let headline = status.health.as_ref().map_or("", |health| &health.headline);
    let mut out = format!(
        "{} | {}\n",
        NagiosCheckStatus::from_status(status).headline(headline),
        performance_data(status)
    );
    let warnings = status.warnings.iter().filter(|warning| warning.level() > Severity::Info);
    let warnings = warnings.map(|w| format!("{} {}: {}", w.severity, w.code, w.text));
    let backends = status.services.iter().flat_map(|service| {
        health::failed_backends(service)
            .map(|backend| format!("Backend {}/{} is down: {}", service.name, backend.name, backend.reason))
    });
    let problems: Vec<String> = warnings.chain(backends).collect();
    for problem in problems.iter().take(MAX_LISTED_PROBLEMS) {
        let _ = writeln!(out, "{}", sanitize_line(problem));
    }
    if problems.len() > MAX_LISTED_PROBLEMS {
        let _ = writeln!(out, "{} more: run `komainu status`", problems.len() - MAX_LISTED_PROBLEMS);
    }
    out
}

fn performance_data(status: &StatusResponse) -> String {
    let gauge = |label: &str, all: Vec<bool>| {
        format!("{label}={};;;0;{}", all.iter().filter(|is_good| **is_good).count(), all.len())
    };
    let members = status.cluster.iter().flat_map(|cluster| &cluster.members);
    let backends = status.services.iter().flat_map(|service| &service.backends);
    [
        gauge("nodes_alive", members.map(|member| member.alive).collect()),
        gauge("groups_owned", status.groups.iter().map(|group| group.owner.is_some()).collect()),
        gauge("backends_up", backends.map(|backend| backend.health == Health::Up.to_wire()).collect()),
    ]
    .join(" ")
}

/// Shortens `text` to one line without `|`, which would start the performance data.
fn sanitize_line(text: &str) -> String {
    let plain = |c: char| if c == '|' || c.is_control() { ' ' } else { c };
    let ellipsis = text.chars().nth(MAX_MESSAGE_CHARS).map(|_| "...");
    let kept = MAX_MESSAGE_CHARS - ellipsis.map_or(0, str::len);
    text.chars().take(kept).map(plain).chain(ellipsis.unwrap_or_default().chars()).collect()
}

#[cfg(test)]
mod tests {
    use komainu_proto::diagnostics::Warning;

    use super::*;

    #[test]
    fn text_of_a_warning_cannot_add_lines_or_performance_data() {
        let warning = Warning::ProxyFailed { reason: "a | load=9\nb".to_owned() }.to_wire();
        let warnings = vec![warning; MAX_LISTED_PROBLEMS + 2];
        let health = Some(health::assess_overall_health(&warnings, 0));
        let output = plugin_output(&StatusResponse { warnings, health, ..StatusResponse::default() });
        assert!(output.starts_with("KOMAINU WARNING - "), "{output}");
        assert_eq!(
            (output.matches('|').count(), output.lines().count()),
            (1, MAX_LISTED_PROBLEMS + 2),
            "{output}"
        );
    }
}
