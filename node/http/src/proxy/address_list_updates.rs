//! Replaces the address lists of a running HAProxy process.
//!
//! An update fills a new version of each changed map while the process still uses the former one, and then commits
//! all of them with one line of commands. It can pause after any command, and repeat one that got no response.

use std::collections::BTreeMap;
use std::io;
use std::iter::Peekable;
use std::time::Instant;

use super::address_lists::{self, AddressMaps, MapContent, MapName};
use super::runtime_api;

/// The beginning of the response for a file that no rule uses, and that HAProxy has therefore not loaded.
const UNKNOWN_MAP_RESPONSE: &str = "Unknown map identifier";
/// The response to a commit that has been executed before.
const REPEATED_COMMIT_RESPONSE: &str = "Version number out of range.";

/// The maps of one process.
pub(super) struct AddressMapsInHaproxy {
    paths: BTreeMap<MapName, String>,
    committed: AddressMaps,
    update: Option<Update>,
    has_failed: bool,
}

struct Update {
    unsent_commands: Peekable<Box<dyn Iterator<Item = String> + Send>>,
    changed_maps: AddressMaps,
}

impl AddressMapsInHaproxy {
    /// Returns the maps of a process that has loaded those of `maps` that have one of the `paths`.
    pub(super) fn new(paths: BTreeMap<MapName, String>, maps: &AddressMaps) -> AddressMapsInHaproxy {
        let loaded = paths.keys().map(|name| (name.clone(), maps.get(name).cloned().unwrap_or_default()));
        AddressMapsInHaproxy { committed: loaded.collect(), paths, update: None, has_failed: false }
    }

    /// Returns whether the latest call of [`AddressMapsInHaproxy::update`] has failed.
    pub(super) fn has_failed(&self) -> bool {
        self.has_failed
    }

    /// Returns whether a maintenance can admit the clients of `list` yet.
    pub(super) fn is_ready_for_maintenance(&self, list: &str) -> bool {
        let versions = self.update.iter().map(|update| &update.changed_maps).chain([&self.committed]);
        versions.filter_map(|maps| maps.get(&MapName::Maintenance)).all(|lists| lists.contains_key(list))
    }

    /// Changes the maps towards `wanted`, and returns whether they have reached it. It pauses at the time `until`.
    /// An update that has begun is finished first, so frequent changes cannot delay a list for ever. `query` sends
    /// one command to the process.
    ///
    /// # Errors
    /// Fails if the process does not respond, and the next call continues. If the process rejects a command, the
    /// error has the kind [`io::ErrorKind::Other`] and the next call starts again.
    pub(super) fn update(
        &mut self,
        wanted: &AddressMaps,
        until: Instant,
        query: impl FnMut(&str) -> io::Result<String>,
    ) -> io::Result<bool> {
        let result: io::Result<bool> = self.send_commands(wanted, until, query);
        self.has_failed = result.is_err();
        result
    }

    fn send_commands(
        &mut self,
        wanted: &AddressMaps,
        until: Instant,
        mut query: impl FnMut(&str) -> io::Result<String>,
    ) -> io::Result<bool> {
        loop {
            if self.update.is_none() {
                self.update = self.prepare(wanted, &mut query)?;
            }
            let Some(update) = &mut self.update else { return Ok(true) };
            if let Some(command) = update.unsent_commands.peek() {
                let response: String = query(command)?;
                let is_error = |line: &&str| !["", REPEATED_COMMIT_RESPONSE].contains(line);
                if let Some(error) = response.lines().map(str::trim).find(is_error) {
                    self.update = None;
                    return Err(io::Error::other(error.to_owned()));
                }
                update.unsent_commands.next();
            }
            if update.unsent_commands.peek().is_none() {
                self.committed.append(&mut update.changed_maps);
                self.update = None;
            } else if Instant::now() >= until {
                return Ok(false);
            }
        }
    }

    /// Creates a new version of each map that differs from `wanted`. A list that the cluster has deleted stays.
    fn prepare(
        &mut self,
        wanted: &AddressMaps,
        query: &mut impl FnMut(&str) -> io::Result<String>,
    ) -> io::Result<Option<Update>> {
        let mut changed_maps = AddressMaps::new();
        let mut additions = Vec::new();
        let mut commits: Vec<String> = Vec::new();
        for (name, path) in &self.paths {
            let is_outdated =
                |content: &&MapContent| self.committed.get(name).is_some_and(|own| own != *content);
            let Some(content) = wanted.get(name).filter(is_outdated) else { continue };
            let response: String = query(&format!("prepare map {path}"))?;
            if response.starts_with(UNKNOWN_MAP_RESPONSE) {
                self.committed.remove(name);
                continue;
            }
            let version: u32 = runtime_api::parse_map_version(&response)?;
            let lines = address_lists::map_lines(name, content);
            additions.push(runtime_api::commands_to_fill_map(path.clone(), version, lines));
            commits.push(format!("commit map @{version} {path}"));
            changed_maps.insert(name.clone(), content.clone());
        }
        let commands: Box<dyn Iterator<Item = String> + Send> =
            Box::new(additions.into_iter().flatten().chain([commits.join(";")]));
        Ok((!commits.is_empty()).then(|| Update { unsent_commands: commands.peekable(), changed_maps }))
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::time::Duration;

    use komainu_proto::network::Network;

    use super::*;

    /// Returns the lists `a` and `b` with these numbers of addresses.
    fn maps(sizes: [u32; 2]) -> AddressMaps {
        let map = |(name, size): (&str, u32)| {
            let hosts =
                (0..size).filter_map(|n| Network::containing_address(Ipv4Addr::from_bits(n).into(), 32));
            (MapName::List(name.to_owned()), MapContent::from([(name.to_owned(), hosts.collect())]))
        };
        ["a", "b"].into_iter().zip(sizes).map(map).collect()
    }

    fn process_with_empty_lists() -> AddressMapsInHaproxy {
        let paths = ["a", "b"].map(|name| (MapName::List(name.to_owned()), name.to_owned()));
        AddressMapsInHaproxy::new(paths.into(), &maps([0, 0]))
    }

    /// Responds like HAProxy, and records the first line of the command.
    fn respond(sent: &mut Vec<String>, command: &str) -> io::Result<String> {
        sent.extend(command.lines().next().map(str::to_owned));
        Ok(if command.starts_with("prepare") { "New version created: 7\n" } else { "\n" }.to_owned())
    }

    fn much_later() -> Instant {
        Instant::now() + Duration::from_secs(3600)
    }

    #[test]
    fn changed_lists_are_committed_together_and_others_are_left_alone() {
        let mut process = process_with_empty_lists();
        let mut commands_for = |sizes| {
            let mut sent = Vec::new();
            assert!(
                process.update(&maps(sizes), much_later(), |command| respond(&mut sent, command)).unwrap()
            );
            sent.join("|")
        };
        assert_eq!(
            commands_for([1, 2]),
            "prepare map a|prepare map b|add map @7 a <<|add map @7 b <<|commit map @7 a;commit map @7 b"
        );
        assert_eq!(commands_for([1, 3]), "prepare map b|add map @7 b <<|commit map @7 b");
        assert_eq!(commands_for([1, 3]), "");
    }

    #[test]
    fn large_update_pauses_and_is_committed_although_the_list_keeps_changing() {
        let mut process = process_with_empty_lists();
        let mut sent = Vec::new();
        for size in 2000..2020 {
            let result =
                process.update(&maps([size, 0]), Instant::now(), |command| respond(&mut sent, command));
            assert!(!result.unwrap());
        }
        assert!(sent.contains(&"commit map @7 a".to_owned()));
    }

    #[test]
    fn commit_without_a_response_is_repeated() {
        let mut process = process_with_empty_lists();
        let stall_at_commit = |command: &str| match command.starts_with("commit") {
            true => Err(io::ErrorKind::TimedOut.into()),
            false => respond(&mut Vec::new(), command),
        };
        assert!(process.update(&maps([1, 0]), much_later(), stall_at_commit).is_err());
        let resumed = |command: &str| {
            assert_eq!(command, "commit map @7 a");
            Ok(format!("{REPEATED_COMMIT_RESPONSE}\n\n"))
        };
        assert!(process.update(&maps([1, 0]), much_later(), resumed).unwrap());
    }

    #[test]
    fn incomplete_version_is_never_committed() {
        let mut process = process_with_empty_lists();
        let mut sent = Vec::new();
        let lack_memory = |command: &str| match command.starts_with("add") {
            true => Ok("Out of memory error.\n".to_owned()),
            false => respond(&mut sent, command),
        };
        assert!(process.update(&maps([1, 0]), much_later(), lack_memory).is_err());
        assert!(process.update(&maps([1, 0]), much_later(), |command| respond(&mut sent, command)).unwrap());
        assert_eq!(sent, ["prepare map a", "prepare map a", "add map @7 a <<", "commit map @7 a"]);
    }

    #[test]
    fn list_that_no_rule_uses_needs_no_update() {
        let unknown = |_: &str| Ok(format!("{UNKNOWN_MAP_RESPONSE}. Please use #<id> or <file>.\n"));
        assert!(process_with_empty_lists().update(&maps([1, 1]), much_later(), unknown).unwrap());
    }
}
