//! The top-level help, which lists the commands in groups by purpose.

use std::fmt::Write;

use clap::CommandFactory;

use super::args::Cli;

/// The headings in `komainu --help`, each with its commands.
const COMMAND_GROUPS: &[(&str, &[&str])] = &[
    ("Getting started", &["setup", "import", "demo"]),
    (
        "Status and troubleshooting",
        &[
            "status", "visit", "events", "report", "requests", "failures", "client", "flows", "trace",
            "check", "support",
        ],
    ),
    ("Services and backends", &["group", "service", "backend", "machine", "certificate", "address-list"]),
    ("Configuration", &["apply", "confirm", "rollback", "export", "history", "restore", "conflict"]),
    (
        "Cluster administration",
        &["switchover", "node", "upgrade", "backup", "secret", "user", "login", "alert"],
    ),
    ("Daemon and tools", &["run", "witness", "cleanup", "keygen", "completions", "version"]),
];

/// Returns the definition of the command line with the grouped help. Clap itself can only list all
/// commands under one heading.
pub fn command_with_grouped_help() -> clap::Command {
    let command = Cli::command();
    let (header, literal) = (*command.get_styles().get_header(), *command.get_styles().get_literal());
    let mut template = String::from("{about-with-newline}\n{usage-heading} {usage}\n");
    for (heading, names) in COMMAND_GROUPS {
        let _ = writeln!(template, "\n{header}{heading}:{header:#}");
        for name in *names {
            let about = command.find_subcommand(name).and_then(clap::Command::get_about);
            let about = about.map(ToString::to_string).unwrap_or_default();
            let _ = writeln!(template, "  {literal}{name:13}{literal:#}{about}");
        }
    }
    let _ = write!(template, "\n{header}Options:{header:#}\n{{options}}{{after-help}}");
    command.help_template(template)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_visible_command_is_in_exactly_one_group_and_fits_on_one_line() {
        let mut grouped: Vec<&str> =
            COMMAND_GROUPS.iter().flat_map(|(_, names)| names.iter().copied()).collect();
        let definition = Cli::command();
        let visible = definition.get_subcommands().filter(|command| !command.is_hide_set());
        let mut visible: Vec<&str> = visible.map(clap::Command::get_name).collect();
        grouped.sort_unstable();
        visible.sort_unstable();
        assert_eq!(grouped, visible);

        let help = command_with_grouped_help().render_help().to_string();
        let commands = help.split("Options:").next().unwrap();
        assert!(commands.contains("Configuration:\n  apply        Apply "), "{help}");
        assert!(commands.lines().all(|line| line.len() <= 80), "{help}");
    }
}
