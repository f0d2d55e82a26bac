//! Renders a batch of alerts as JSON for webhooks, and as a subject and text for e-mail.
//!
//! Names and health check responses are untrusted. They are escaped in JSON. Control characters are
//! removed from the subject, where they could inject a header.

use komainu_proto::admin::OverallHealth;
use serde::Serialize;

use super::report::{Alert, AlertBatch};

/// The maximum length of the subject, in characters.
const MAX_SUBJECT_CHARS: usize = 120;
/// The maximum length of a line of text, in characters.
const MAX_LINE_CHARS: usize = 1000;

/// A rendered alert message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// The payload of a webhook in the format `json`.
    pub webhook_json: String,
    /// One line of text for each alert.
    pub alert_lines: Vec<String>,
    /// The number of alerts that are left out because the message is full.
    pub omitted_count: usize,
    /// The subject of the e-mail.
    pub subject: String,
    /// The body of the e-mail.
    pub text: String,
}

#[derive(Serialize)]
struct WebhookPayload<'a> {
    /// All alerts as text. Many chat systems display only this field.
    text: &'a str,
    source: &'static str,
    /// The name of the sending node.
    node: &'a str,
    /// The names of the cluster's members.
    members: &'a [String],
    at_unix_ms: u64,
    alerts: &'a [Alert],
    /// The number of alerts that did not fit into `alerts`.
    #[serde(rename = "more")]
    omitted_count: usize,
    /// The overall health of the cluster. A test message has none.
    #[serde(skip_serializing_if = "Option::is_none")]
    health: Option<komainu_view::json::MessageJson<'static>>,
}

impl Message {
    /// Renders `report` as a message from `node`, in a cluster of `members`.
    pub(crate) fn new(
        report: &AlertBatch,
        health: Option<&OverallHealth>,
        node: &str,
        members: &[String],
        at_unix_ms: u64,
    ) -> Message {
        let lines: Vec<String> =
            report.alerts.iter().map(|item| sanitize_text(&item.text, MAX_LINE_CHARS)).collect();
        let text = truncated_text(&lines, report.omitted_count, usize::MAX);
        let all = report.alerts.len() + report.omitted_count;
        let others = if all > 1 { format!(" (and {} more)", all - 1) } else { String::new() };
        let first = lines.first().map(String::as_str).unwrap_or_default();
        let subject =
            format!("{}{others}", sanitize_text(&format!("komainu {node}: {first}"), MAX_SUBJECT_CHARS));
        let alerts = &report.alerts;
        let body = WebhookPayload {
            text: &text,
            source: "komainu",
            node,
            members,
            at_unix_ms,
            alerts,
            omitted_count: report.omitted_count,
            health: health.map(komainu_view::json::to_cli_json),
        };
        let json = serde_json::to_string(&body)
            .expect("the webhook payload serialises to JSON, because all its map keys are strings");
        let text = format!("{text}\n\n-- \nSent by node {node} of the cluster {}.\n", members.join(", "));
        Message { webhook_json: json, alert_lines: lines, omitted_count: report.omitted_count, subject, text }
    }

    /// Returns as many lines as fit into `max_chars` characters, followed by the number of omitted
    /// lines.
    pub(crate) fn truncated_text(&self, max_chars: usize) -> String {
        truncated_text(&self.alert_lines, self.omitted_count, max_chars)
    }

    /// Creates the message for `komainu alert test`, requested by the user `who`.
    pub(crate) fn test_message(who: &str, node: &str, members: &[String], at_unix_ms: u64) -> Message {
        let text = format!(
            "This is a test alert. The cluster sends its alerts to this receiver. The test \
            was requested by {who}."
        );
        let item = Alert::test_alert(text);
        let report = AlertBatch { alerts: vec![item], omitted_count: 0, reported_alerts: Default::default() };
        Message::new(&report, None, node, members, at_unix_ms)
    }
}

fn truncated_text(lines: &[String], mut more: usize, max_chars: usize) -> String {
    /// The number of characters reserved for the final line, which counts the omitted alerts.
    const TRUNCATION_NOTICE_CHARS: usize = 80;
    let mut left = max_chars - TRUNCATION_NOTICE_CHARS;
    let mut truncated_text: Vec<String> = Vec::new();
    for line in lines {
        let line = if truncated_text.is_empty() { sanitize_text(line, left - 1) } else { line.clone() };
        let Some(rest) = left.checked_sub(line.chars().count() + 1) else { break };
        left = rest;
        truncated_text.push(line);
    }
    more += lines.len() - truncated_text.len();
    if more > 0 {
        truncated_text.push(format!("and {more} more; see `komainu status` and `komainu events`"));
    }
    truncated_text.join("\n")
}

/// Replaces control characters and line breaks with spaces, and truncates `text` to `max_chars`
/// characters.
pub(crate) fn sanitize_text(text: &str, max_chars: usize) -> String {
    let line =
        text.chars().map(|c| if c.is_control() || matches!(c, '\u{2028}' | '\u{2029}') { ' ' } else { c });
    let mut line: String = line.take(max_chars + 1).collect();
    if line.chars().count() > max_chars {
        line.pop();
        line.pop();
        line.push('…');
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    fn test_alert_batch(texts: &[&str], more: usize) -> AlertBatch {
        let item = |text: &&str| Alert::test_alert((*text).to_owned());
        AlertBatch {
            alerts: texts.iter().map(item).collect(),
            omitted_count: more,
            reported_alerts: Default::default(),
        }
    }

    #[test]
    fn untrusted_text_cannot_inject_headers_or_json() {
        let untrusted = "server is out: \r\nBcc: all@example.com\r\n\r\n\",\"x\":\"<!channel>\u{1b}[2J";
        let message = Message::new(&test_alert_batch(&[untrusted], 0), None, "lb1", &["lb1".to_owned()], 1);
        assert!(!message.subject.contains(char::is_control), "{:?}", message.subject);
        assert_eq!(message.text.lines().next().unwrap().matches("Bcc").count(), 1);
        let json: serde_json::Value = serde_json::from_str(&message.webhook_json).unwrap();
        assert_eq!(json["alerts"][0]["text"], untrusted);
        assert_eq!(json.as_object().unwrap().len(), 7);
    }

    #[test]
    fn subject_is_truncated_and_counts_further_alerts() {
        let long = "x".repeat(500);
        let message = Message::new(&test_alert_batch(&[&long, "b"], 3), None, "lb1", &[], 1);
        assert!(message.subject.ends_with("… (and 4 more)"), "{}", message.subject);
        assert!(message.text.contains("and 3 more"));
        let short = message.truncated_text(200);
        assert!(short.chars().count() <= 200 && short.contains("…\nand 4 more; see"), "{short}");
        assert_eq!(sanitize_text("äöü", 2), "ä…");
        assert_eq!(sanitize_text("äö", 2), "äö");
    }
}
