//! Advice for a name that does not exist: the most similar name, and a bounded list of valid names.

use std::collections::BTreeSet;
use std::net::IpAddr;

use komainu_config::error::closest_match;
use komainu_proto::error_details;

/// The maximum number of valid names that an error message lists.
pub const MAX_LISTED_NAMES: usize = 10;
/// The maximum length in bytes of an unknown name for which a similar name is suggested.
const MAX_NAME_LEN_FOR_SUGGESTIONS: usize = 256;

/// Returns the error message for a name that does not exist. `kind` is the type of object, such as
/// "service".
pub fn unknown_name_message<'a>(kind: &str, name: &str, known: impl IntoIterator<Item = &'a str>) -> String {
    format!("{kind} \"{}\": does not exist; {}", error_details::truncate_text(name), name_hint(name, known))
}

/// Returns advice for the unknown `name`, such as `did you mean "web"? Valid names: api, web`.
pub fn name_hint<'a>(name: &str, known: impl IntoIterator<Item = &'a str>) -> String {
    let mut seen = BTreeSet::new();
    let known: Vec<&str> = known.into_iter().filter(|name| seen.insert(*name)).collect();
    if known.is_empty() {
        return "there are none yet".to_owned();
    }
    let mut list = known[..known.len().min(MAX_LISTED_NAMES)].join(", ");
    if known.len() > MAX_LISTED_NAMES {
        list += &format!(" and {} more", known.len() - MAX_LISTED_NAMES);
    }
    match most_similar_name(name, &known) {
        Some(similar) => format!("did you mean \"{similar}\"? Valid names: {list}"),
        None => format!("expected one of: {list}"),
    }
}

fn most_similar_name<'a>(name: &str, known: &[&'a str]) -> Option<&'a str> {
    // Make no suggestion for numbers and IP addresses, because a similar one is not a misspelling.
    if name.len() > MAX_NAME_LEN_FOR_SUGGESTIONS
        || name.parse::<u64>().is_ok()
        || name.parse::<IpAddr>().is_ok()
    {
        return None;
    }
    let lower_case: Vec<String> = known.iter().map(|name| name.to_lowercase()).collect();
    let lower_case: Vec<&str> = lower_case.iter().map(String::as_str).collect();
    let similar = closest_match(name, &lower_case)?;
    lower_case.iter().position(|name| *name == similar).map(|index| known[index])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn misspelt_name_gets_a_suggestion_and_a_bounded_list() {
        let mut names: Vec<String> = (0..2000).map(|n| format!("site-{n}")).collect();
        names.push("Shop".to_owned());
        let message = unknown_name_message("service", "shpo", names.iter().map(String::as_str));
        assert!(message.contains("did you mean \"Shop\"?"), "{message}");
        assert!(message.ends_with("site-9 and 1991 more"), "{message}");
    }

    #[test]
    fn numbers_addresses_and_unlike_names_get_no_suggestion() {
        assert_eq!(name_hint("12", ["11", "13"]), "expected one of: 11, 13");
        assert_eq!(name_hint("192.0.2.9", ["192.0.2.1"]), "expected one of: 192.0.2.1");
        assert_eq!(name_hint("mail", ["web", "web"]), "expected one of: web");
        assert_eq!(name_hint("web", []), "there are none yet");
    }
}
