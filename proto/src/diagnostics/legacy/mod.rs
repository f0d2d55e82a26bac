//! Converts warnings and events to and from the message texts of releases up to 0.4.0.
//!
//! Those releases stored and exchanged warnings and events only as English sentences, and parsed
//! them. The sentences remain in snapshots and in the history on disk, and a node of 0.4.0 in the
//! same cluster needs them. This module is the only code that reads message text.
//!
//! `warnings.txt` and `events.txt` are therefore a storage format: never reword them. Each line has
//! a code and a sentence. `{name}` stands for a field, and a leading `{name=value}` means that the
//! sentence is used when the field has that value. New codes need no line.

use std::sync::LazyLock;

use super::{DetailValue, EventData, Warning};
use crate::admin;

static WARNING_TEMPLATES: LazyLock<Vec<MessageTemplate>> =
    LazyLock::new(|| MessageTemplate::parse_all(include_str!("warnings.txt")));
static EVENT_TEMPLATES: LazyLock<Vec<MessageTemplate>> =
    LazyLock::new(|| MessageTemplate::parse_all(include_str!("events.txt")));

/// The prefix of the subject of a proxy's health event. The text alone does not distinguish such an
/// event from a backend's.
pub const PROXY_SUBJECT_PREFIX: &str = "proxy on ";

/// Returns the data of an event that an earlier release stored.
pub fn parse_event(subject: &str, text: &str) -> EventData {
    let is_proxy = subject.starts_with(PROXY_SUBJECT_PREFIX);
    let sentences = EVENT_TEMPLATES.iter().filter(|sentence| sentence.code.starts_with("proxy_") == is_proxy);
    let found = parse_with_templates(sentences, text, |code, values| {
        EventData::from_texts(code, |name| field_value(values, name))
    });
    found.unwrap_or_else(|| EventData::Unclassified { text: text.to_owned() })
}

/// Returns the sentence that earlier releases expect for an event.
pub fn format_event(event: &EventData) -> String {
    format_with_templates(&EVENT_TEMPLATES, event.code(), &event.details())
        .unwrap_or_else(|| event.to_string())
}

/// Returns the data of a warning that an earlier release sent or stored.
pub fn parse_warning(text: &str) -> Warning {
    let found = parse_with_templates(WARNING_TEMPLATES.iter(), text, |code, values| {
        Warning::from_texts(code, |name| field_value(values, name))
    });
    match found {
        Some(Warning::ListenerUnavailable { reason, retry_s, .. }) => Warning::ListenerUnavailable {
            listener: listener_named_in_error(&reason).to_owned(),
            reason,
            retry_s,
        },
        Some(warning) => warning,
        // Releases up to 0.4.0 had no fixed template for proxy errors.
        None if text.contains("HAProxy") || text.starts_with("the proxy") => {
            Warning::ProxyFailed { reason: text.to_owned() }
        }
        None => Warning::Unclassified { key: mask_numbers(text), text: text.to_owned() },
    }
}

/// Returns the sentence that earlier releases expect for a warning.
pub fn format_warning(warning: &admin::Warning) -> String {
    let value = |detail: &admin::Detail| {
        let text = || DetailValue::Text(detail.text.clone().unwrap_or_default());
        detail.number.map(DetailValue::Number).or(detail.flag.map(DetailValue::Flag)).unwrap_or_else(text)
    };
    let details: Vec<(&str, DetailValue)> =
        warning.details.iter().map(|detail| (detail.name.as_str(), value(detail))).collect();
    format_with_templates(&WARNING_TEMPLATES, &warning.code, &details).unwrap_or_else(|| warning.text.clone())
}

/// Returns the warnings in a peer's response. Releases up to 0.4.0 send only `sentences`, which are
/// then parsed.
pub fn response_warnings(warnings: &[admin::Warning], sentences: &[String]) -> Vec<admin::Warning> {
    if !warnings.is_empty() {
        return warnings.to_vec();
    }
    sentences.iter().map(|text| parse_warning(text).to_wire()).collect()
}

/// Returns the listener that an error message refers to: `console`, `metrics` or `admin`.
fn listener_named_in_error(error: &str) -> &'static str {
    let named = ["console", "metrics"].into_iter().find(|table| error.contains(table));
    named.unwrap_or("admin")
}

/// Replaces numbers with `#`, so that a warning keeps the same key while a counter in its text
/// changes.
fn mask_numbers(text: &str) -> String {
    let is_number =
        |word: &str| word.starts_with(|c: char| c.is_ascii_digit()) && !word.contains(char::is_alphabetic);
    text.split(' ').map(|word| if is_number(word) { "#" } else { word }).collect::<Vec<_>>().join(" ")
}

/// Field names with their values as text.
type FieldValues<'a> = [(&'a str, &'a str)];

fn field_value<'a>(values: &FieldValues<'a>, name: &str) -> &'a str {
    values.iter().find(|(field, _)| *field == name).map_or("", |(_, value)| value)
}

/// Parses `text` into a warning or event. If several templates match, the one with the most literal
/// text is used, because it is the most specific.
fn parse_with_templates<'a, T>(
    sentences: impl Iterator<Item = &'a MessageTemplate>,
    text: &'a str,
    build: impl Fn(&str, &FieldValues<'a>) -> Option<T>,
) -> Option<T> {
    let matches = sentences
        .filter_map(|sentence| Some((sentence, build(sentence.code, &sentence.extract_values(text)?)?)));
    matches.max_by_key(|(sentence, _)| sentence.literal_text_len()).map(|(_, entry)| entry)
}

fn format_with_templates(
    sentences: &[MessageTemplate],
    code: &str,
    details: &[(&str, DetailValue)],
) -> Option<String> {
    let value = |name: &str| {
        details
            .iter()
            .find(|(field, _)| *field == name)
            .map(|(_, value)| value.to_string())
            .unwrap_or_default()
    };
    let applies = |sentence: &&MessageTemplate| {
        sentence.code == code && sentence.conditions.iter().all(|(name, expected)| value(name) == *expected)
    };
    let sentence = sentences.iter().find(applies)?;
    Some(
        sentence
            .fields
            .iter()
            .fold(sentence.literal_prefix.to_owned(), |text, (name, after)| text + &value(name) + after),
    )
}

/// One line of `warnings.txt` or `events.txt`.
struct MessageTemplate {
    code: &'static str,
    /// The field values that a warning or event must have for this template to apply.
    conditions: Vec<(&'static str, &'static str)>,
    /// The template's literal text before its first placeholder.
    literal_prefix: &'static str,
    /// The field name of each placeholder, with the literal text that follows it.
    fields: Vec<(&'static str, &'static str)>,
}

impl MessageTemplate {
    fn parse_all(lines: &'static str) -> Vec<MessageTemplate> {
        let parse = |(code, template): (&'static str, &'static str)| {
            let mut pieces = template.split('{');
            let start = pieces.next().unwrap_or_default();
            let mut sentence =
                MessageTemplate { code, conditions: Vec::new(), literal_prefix: start, fields: Vec::new() };
            for (name, after) in pieces.filter_map(|piece| piece.split_once('}')) {
                match name.split_once('=') {
                    Some(condition) => {
                        sentence.conditions.push(condition);
                        sentence.literal_prefix = after;
                    }
                    None => sentence.fields.push((name, after)),
                }
            }
            sentence
        };
        lines.lines().filter_map(|line| line.split_once(' ')).map(parse).collect()
    }

    fn literal_text_len(&self) -> usize {
        self.literal_prefix.len() + self.fields.iter().map(|(_, after)| after.len()).sum::<usize>()
    }

    /// Returns the value of each field if `text` matches this template.
    fn extract_values<'a>(&self, text: &'a str) -> Option<Vec<(&'a str, &'a str)>> {
        let mut rest = text.strip_prefix(self.literal_prefix)?;
        let mut values: Vec<(&str, &str)> = self.conditions.clone();
        for (at, (name, after)) in self.fields.iter().enumerate() {
            let is_last = at + 1 == self.fields.len();
            let value;
            (value, rest) = if is_last { (rest.strip_suffix(after)?, "") } else { rest.split_once(after)? };
            values.push((name, value));
        }
        rest.is_empty().then_some(values)
    }
}
