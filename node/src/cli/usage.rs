//! Suggests corrections for invalid command lines, such as `komainu drain web/be1`,
//! `komainu backend drain web be1` and `komainu run node.toml`.

use std::borrow::Cow;
use std::io::Write;
use std::net::IpAddr;
use std::process::ExitCode;

use clap::{CommandFactory, Parser};
use komainu_config::redaction::redact;
use komainu_view::render::nagios::NagiosCheckStatus;

use super::args::Cli;
use super::secret_options::hide_unexpected_argument;

/// Command names from other tools, each with its equivalent in Komainu.
const COMMAND_SYNONYMS: &[(&str, &str)] = &[
    ("add", "join"),
    ("create", "add"),
    ("del", "remove"),
    ("delete", "remove"),
    ("failover", "switchover"),
    ("get", "show"),
    ("log", "events"),
    ("logs", "events"),
    ("ls", "list"),
    ("machine", "backend"),
    ("remove", "leave"),
    ("rm", "remove"),
    ("validate", "check"),
];
/// `systemctl` commands that users may mistake for `komainu` commands.
const SYSTEMCTL_VERBS: [&str; 4] = ["reload", "restart", "start", "stop"];

/// Prints a usage error with suggested corrections, or the help or version text that was requested.
pub fn print_usage_error(mut error: clap::Error) -> ExitCode {
    let words: Vec<String> =
        std::env::args_os().skip(1).map(|word| word.to_string_lossy().into_owned()).collect();
    let has_hidden_word = hide_unexpected_argument(&mut error, &words);
    // A failure to write to standard error cannot be reported.
    let _ = match redact(&error.to_string()) {
        Cow::Owned(redacted) if error.use_stderr() => write!(std::io::stderr(), "{redacted}"),
        _ => error.print(),
    };
    if error.use_stderr() {
        let mut stderr = std::io::stderr().lock();
        // A suggestion repeats the whole command line.
        for tip in suggest_command_lines(&words).iter().filter(|_| !has_hidden_word) {
            let _ = writeln!(stderr, "  tip: did you mean `komainu {}`?", redact(tip));
        }
        if let [verb] = words.as_slice()
            && SYSTEMCTL_VERBS.contains(&verb.as_str())
        {
            let _ = writeln!(
                stderr,
                "  tip: restart the daemon with `systemctl restart komainu`; to change the cluster configuration, run `komainu apply`, which needs no restart"
            );
        }
        // For `status --check`, exit with the Nagios state UNKNOWN. A monitoring system would read
        // the usual exit status 2 as an outage.
        if ["status", "--check"].iter().all(|wanted| words.iter().any(|word| word == wanted)) {
            return ExitCode::from(NagiosCheckStatus::Unknown as u8);
        }
    }
    ExitCode::from(u8::try_from(error.exit_code()).unwrap_or(1))
}

/// Returns corrected command lines to suggest for the invalid command line `words`.
fn suggest_command_lines(words: &[String]) -> Vec<String> {
    let mut candidates = vec![words.to_vec()];
    if let Some(at) = words.iter().position(|word| !word.starts_with('-')) {
        let command = Cli::command();
        let verb = &words[at];
        // Try the word as a subcommand: `drain` becomes `backend drain`.
        if command.find_subcommand(verb).is_none() {
            // Do not suggest hidden commands.
            let shown =
                |group: &&clap::Command| group.find_subcommand(verb).is_some_and(|c| !c.is_hide_set());
            let groups = command.get_subcommands().filter(shown);
            candidates.extend(groups.map(|group| {
                let mut words = words.to_vec();
                words.insert(at, group.get_name().to_owned());
                words
            }));
        }
    }
    for at in 0..words.len().min(2) {
        candidates.extend(COMMAND_SYNONYMS.iter().filter(|(theirs, _)| *theirs == words[at]).map(
            |(_, ours)| {
                let mut words = words.to_vec();
                words[at] = (*ours).to_owned();
                words
            },
        ));
    }
    // The user may have swapped the node name and the node ID.
    if let [node, join, name, id, ..] = words
        && (node.as_str(), join.as_str()) == ("node", "join")
    {
        let mut words = words.to_vec();
        words.splice(2..4, [id.clone(), name.clone()]);
        candidates.push(words);
    }
    let joined: Vec<Vec<String>> = candidates.iter().flat_map(|words| backend_name_variants(words)).collect();
    candidates.extend(joined);
    // The last argument may be a file name without its `-c` or `-f` option.
    let last = words.len().saturating_sub(1);
    candidates.extend(["-c", "-f"].map(|option| {
        let mut words = words.to_vec();
        words.insert(last, option.to_owned());
        words
    }));
    let is_valid = |words: &&Vec<String>| {
        Cli::try_parse_from(std::iter::once("komainu").chain(words.iter().map(String::as_str))).is_ok()
    };
    let valid = candidates.iter().filter(is_valid);
    valid.map(|words| words.iter().map(|word| shell_quote(word)).collect::<Vec<_>>().join(" ")).collect()
}

/// Returns variants in which `web be1` or `web:be1` is replaced by `web/be1`.
fn backend_name_variants(words: &[String]) -> Vec<Vec<String>> {
    let Some(at) = words.iter().position(|word| word == "backend").map(|at| at + 2) else {
        return Vec::new();
    };
    let mut found = Vec::new();
    if let [service, backend, ..] = &words[at.min(words.len())..]
        && !service.starts_with('-')
        && !backend.starts_with('-')
    {
        let mut words = words.to_vec();
        words.splice(at..at + 2, [format!("{service}/{backend}")]);
        found.push(words);
    }
    let name = words.get(at).filter(|name| name.parse::<IpAddr>().is_err());
    if let Some((service, backend)) = name.and_then(|name| name.split_once([':', '.'])) {
        let mut words = words.to_vec();
        words[at] = format!("{service}/{backend}");
        found.push(words);
    }
    found
}

/// Quotes a word for a shell, if necessary.
fn shell_quote(word: &str) -> String {
    let plain = |c: char| c.is_alphanumeric() || "-_./:=[]@,+".contains(c);
    if !word.is_empty() && word.chars().all(plain) {
        word.to_owned()
    } else {
        format!("'{}'", word.replace('\'', "'\\''"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_command_lines_get_only_valid_suggestions() {
        for (line, meant) in [
            ("drain web/be1", &["backend drain web/be1"][..]),
            ("drain web be1 --wait", &["backend drain web/be1 --wait"]),
            ("backend drain web be1", &["backend drain web/be1"]),
            ("backend disable web:be1", &["backend disable web/be1"]),
            ("leave lb1", &["node leave lb1"]),
            ("machine drain 192.0.2.11", &["backend drain 192.0.2.11"]),
            ("show web", &["service show web", "node show web", "address-list show web"]),
            (
                "list",
                &[
                    "certificate list",
                    "group list",
                    "service list",
                    "backend list",
                    "machine list",
                    "node list",
                    "user list",
                    "login list",
                    "alert list",
                    "address-list list",
                ],
            ),
            ("run node.toml", &["run -c node.toml"]),
            ("check services.toml", &["check -c services.toml", "check -f services.toml"]),
            ("backend weight web be1 3", &["backend weight web/be1 3"]),
            ("node add 4 lb4 192.0.2.4:7800", &["node join 4 lb4 192.0.2.4:7800"]),
            ("node join lb4 4 192.0.2.4:7800", &["node join 4 lb4 192.0.2.4:7800"]),
            ("node remove lb1", &["node leave lb1"]),
            ("service rm web", &["service remove web"]),
            ("failover web", &["switchover web"]),
            ("restart", &[]),
            ("nonsense", &[]),
            ("", &[]),
            ("backend", &[]),
            ("service add web", &[]),
        ] {
            let words: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
            assert_eq!(suggest_command_lines(&words), meant, "{line}");
        }
    }
}
