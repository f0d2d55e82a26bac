//! The text output of `komainu node show`.

use std::fmt::Write;

use komainu_proto::admin::{Member, NodeMachine, NodeShowResponse, NodeStatus};

use super::clock;
use super::keywords::role_keyword;
use super::table::Table;
use super::time::format_duration;
use super::{format_bit_rate, format_bytes, format_count};
use crate::failure_effect::describe_failure_effect;

/// Formats a node: first its state and problems, then its version, resources, traffic and log.
pub fn format_node(shown: &NodeShowResponse) -> String {
    let mut out = String::new();
    let member = shown.member.clone().unwrap_or_default();
    let owns = match shown.owns.as_slice() {
        [] if role_keyword(member.role) == "witness" => "only votes".to_owned(),
        [] => "standby".to_owned(),
        groups => format!("owns {}", groups.join(", ")),
    };
    let state = if member.alive { owns } else { describe_unreachable(&member) };
    let mut line = |name: &str, text: &str| _ = writeln!(out, "{name:9}{text}");
    line("node", &format!("{} (id {}), {}, {state}", member.name, member.id, role_keyword(member.role)));
    for lacks in &shown.lacks {
        line("problem", lacks);
    }
    for warning in &shown.notices {
        line("warning", warning);
    }
    let build = if member.build.is_empty() { String::new() } else { format!(", build {}", member.build) };
    if !member.version.is_empty() {
        line("version", &format!("{}{build}", member.version));
    }
    let round_trip = member.round_trip_us.map(|us| format!(", round trip {:.1} ms", us as f64 / 1e3));
    line("address", &format!("{}{}", member.address, round_trip.unwrap_or_default()));
    if let Some(effect) = describe_failure_effect(&member) {
        line("failure", effect);
    }
    if !shown.no_answer.is_empty() {
        line("", &format!("no details are available: {}", shown.no_answer));
        return out;
    }
    if let Some(node) = &shown.node {
        line("uptime", &format_duration(node.uptime_ms));
        if !node.lane.is_empty() {
            line("datapath", &format_data_path(node));
        }
    }
    if !shown.haproxy.is_empty() {
        line("proxy", &shown.haproxy);
    }
    if let Some(machine) = &shown.machine {
        line("machine", &self::format_host_resources(machine));
    }
    let mut traffic =
        Table::new(["NETWORK", "INTERFACE", "IN", "OUT", "TOTAL IN", "TOTAL OUT", "ERRORS", "DROPPED"]);
    for t in &shown.traffic {
        traffic.row([
            t.network.clone(),
            t.interface.clone(),
            format_bit_rate(t.received_bits_per_second),
            format_bit_rate(t.sent_bits_per_second),
            format_bytes(t.received_bytes),
            format_bytes(t.sent_bytes),
            t.errors.to_string(),
            t.dropped.to_string(),
        ]);
    }
    if !traffic.is_empty() {
        let _ = write!(out, "\n{traffic}");
    }
    if !shown.log.is_empty() {
        out.push('\n');
    }
    for line in &shown.log {
        let _ = writeln!(out, "{}  {}", clock::format_as_local_time(line.at_unix_ms), line.text);
    }
    out
}

fn describe_unreachable(member: &Member) -> String {
    match member.since_beat_ms {
        Some(ms) => format!("unreachable for {}", format_duration(ms)),
        None => "unreachable".to_owned(),
    }
}

fn format_data_path(node: &NodeStatus) -> String {
    let why = if node.lane_reason.is_empty() { String::new() } else { format!(": {}", node.lane_reason) };
    format!("{} ({}){why}", node.lane, node.lane_mode)
}

fn format_host_resources(machine: &NodeMachine) -> String {
    format!(
        "{}, load {:.2}; {} of {} memory free, {} used by the daemon; {}, up for {}",
        format_count(machine.processors.into(), "CPU"),
        machine.load,
        format_bytes(machine.memory_available_bytes),
        format_bytes(machine.memory_bytes),
        format_bytes(machine.daemon_memory_bytes),
        machine.kernel,
        format_duration(machine.uptime_ms)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreachable_node_shows_its_problems_and_no_details() {
        let member = Member {
            name: "lb2".to_owned(),
            id: 2,
            role: komainu_proto::admin::Role::Balancer as i32,
            since_beat_ms: Some(180_000),
            ..Member::default()
        };
        let shown = NodeShowResponse {
            member: Some(member),
            no_answer: "it is unreachable".to_owned(),
            lacks: vec!["it is unreachable".to_owned()],
            ..NodeShowResponse::default()
        };
        let text = format_node(&shown);
        assert!(
            text.starts_with(
                "node     lb2 (id 2), balancer, unreachable for 3 m\nproblem  it is unreachable\n"
            ),
            "{text}"
        );
        assert!(text.contains("no details are available") && !text.contains("machine"), "{text}");
    }
}
