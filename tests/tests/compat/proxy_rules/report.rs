//! Compares the observations of two releases.

use std::collections::BTreeMap;

use super::conversation::{ACME_RESPONSE, Conversation};
use super::observation::{CLIENT_HEADING, TIMEOUT};

const MAX_SHOWN_DIFFERENCES: usize = 8;
const MAX_SHOWN_LINES: usize = 40;
const MAX_SHOWN_LINE_CHARACTERS: usize = 1200;
const RETRY: &str = "retry";
/// A run that lacks one of these outcomes has not exercised the rules.
const EXPECTED_OUTCOMES: [&str; 14] = [
    "101",
    "200",
    "301",
    "302",
    "400",
    "401",
    "403",
    "404",
    "414",
    "421",
    "502",
    "503",
    RETRY,
    ACME_RESPONSE,
];

#[derive(Default)]
pub struct Report {
    request_count: usize,
    /// How often each status or other outcome occurred with the previous release.
    outcomes: BTreeMap<String, usize>,
    differences: Vec<String>,
}

impl Report {
    pub fn new(
        conversations: &[&Conversation<'_>],
        previous: &[Vec<String>],
        current: &[Vec<String>],
    ) -> Report {
        let mut report = Report::default();
        for ((conversation, previous), current) in conversations.iter().zip(previous).zip(current) {
            previous.iter().for_each(|observation| report.count(observation));
            // The later requests of a connection can differ as a consequence.
            let is_wrong = |index: &usize| previous[*index] != current[*index];
            if let Some(index) = (0..previous.len()).find(is_wrong) {
                report.differences.push(describe_difference(
                    conversation,
                    index,
                    &previous[index],
                    &current[index],
                ));
            }
        }
        report
    }

    pub fn summary(&self) -> String {
        format!(
            "{} requests, {} differences, outcomes {:?}",
            self.request_count,
            self.differences.len(),
            self.outcomes
        )
    }

    pub fn assert_no_difference(&self) {
        let count = self.differences.len();
        let shown = self.differences[..count.min(MAX_SHOWN_DIFFERENCES)].join("\n\n");
        assert!(count == 0, "the releases differ on {count} connections:\n\n{shown}");
    }

    pub fn assert_every_outcome_occurred(&self) {
        for outcome in EXPECTED_OUTCOMES {
            assert!(
                self.outcomes.contains_key(outcome),
                "no request had the outcome {outcome}: send more requests"
            );
        }
    }

    fn count(&mut self, observation: &str) {
        self.request_count += 1;
        let (backends, client) = observation.split_once(CLIENT_HEADING).unwrap();
        let status =
            client.lines().find(|line| line.starts_with("HTTP/")).map_or("none", |line| &line[9..12]);
        let is_retry = backends.lines().filter(|line| line.starts_with("be1 of ")).count() > 1;
        let outcomes = [
            client.ends_with(TIMEOUT).then_some(TIMEOUT),
            Some(status),
            is_retry.then_some(RETRY),
            client.contains(ACME_RESPONSE).then_some(ACME_RESPONSE),
        ];
        for outcome in outcomes.into_iter().flatten() {
            *self.outcomes.entry(outcome.to_owned()).or_default() += 1;
        }
    }
}

fn describe_difference(
    conversation: &Conversation<'_>,
    index: usize,
    previous: &str,
    current: &str,
) -> String {
    let request = &conversation.requests[index];
    let sent = format!("{:?}\n{:?}\n{request:?}", conversation.listener, conversation.connection);
    format!(
        "==== request {} of its client\n{}\n---- the previous release\n{}\n---- this build\n{}",
        index + 1,
        shorten(&sent, &sent),
        shorten(previous, current),
        shorten(current, previous)
    )
}

/// Returns the start of `text`, and all lines that `other` lacks, which it marks.
fn shorten(text: &str, other: &str) -> String {
    let mut shown: Vec<String> = Vec::new();
    for (number, line) in text.lines().enumerate() {
        let is_shared = other.lines().any(|own| own == line);
        if number < MAX_SHOWN_LINES || (!is_shared && shown.len() < 2 * MAX_SHOWN_LINES) {
            shown.push(format!("{} {}", if is_shared { ' ' } else { '*' }, shorten_line(line)));
        }
    }
    shown.join("\n")
}

/// Replaces each long run of one character with its length.
fn shorten_line(line: &str) -> String {
    let characters: Vec<char> = line.chars().collect();
    let describe = |run: &[char]| match run.len() {
        0..20 => run.iter().collect(),
        length => format!("<{length} × {}>", run[0]),
    };
    let text: String = characters.chunk_by(char::eq).map(describe).collect();
    text.chars().take(MAX_SHOWN_LINE_CHARACTERS).collect()
}
