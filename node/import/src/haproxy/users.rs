//! Translates `http-request auth` and its `userlist` into the key `users`.

use super::condition::Condition;
use super::translator::Translator;
use crate::notes::Notes;

pub const ONLY_WHOLE_PROXY: &str =
    "basic authentication is imported only if one rule protects every request of the proxy";
/// The prefixes of the password hashes that Komainu supports.
const HASH_PREFIXES: [&str; 5] = ["$6$", "$5$", "$y$", "$2b$", "$2y$"];

/// Returns the users that pass, if `condition` asks every other client for a password.
pub fn required_users(
    translator: &Translator<'_>,
    condition: &Condition,
    notes: &mut Notes,
) -> Result<Vec<String>, &'static str> {
    let test = match &condition.alternatives.concat()[..] {
        [term]
            if condition.constant().is_none()
                && term.is_negated != condition.is_unless
                && term.tests.len() == 1 =>
        {
            term.tests[0].clone()
        }
        _ => return Err(ONLY_WHOLE_PROXY),
    };
    let (fetch, name) =
        test.criterion().and_then(|text| text.strip_suffix(')')?.split_once('(')).ok_or(ONLY_WHOLE_PROXY)?;
    let required_groups = match fetch {
        "http_auth" if test.patterns.is_empty() => None,
        "http_auth_group" => Some(&test.patterns),
        _ => return Err(ONLY_WHOLE_PROXY),
    };
    let list = translator
        .config
        .sections
        .iter()
        .find(|section| (section.kind(), section.name()) == ("userlist", name));
    let list = list.ok_or("the userlist does not exist")?;
    translator.sources.spend(list.statements.len().pow(2)).map_err(|_| "the userlist is too long")?;
    notes.translated(list.header.id);
    let mut users = Vec::new();
    for statement in &list.statements {
        let names_after = |words: &[String], keyword: &str| -> Vec<String> {
            let pairs = words.as_chunks::<2>().0.iter().filter(|pair| pair[0] == keyword);
            pairs.flat_map(|pair| pair[1].split(',')).map(str::to_owned).collect()
        };
        let (user, options) = (statement.word(1), statement.words_from(2));
        let is_member = |group: &String| {
            let mut groups = list.statements.iter().filter(|s| (s.word(0), s.word(1)) == ("group", group));
            names_after(options, "groups").contains(group)
                || groups.any(|s| names_after(s.words_from(2), "users").iter().any(|member| member == user))
        };
        let value_of = |keyword: &str| {
            options.as_chunks::<2>().0.iter().find(|pair| pair[0] == keyword).map(|pair| &pair[1])
        };
        let hash = match value_of("insecure-password") {
            Some(password) => translator.hash_password(statement.id, password),
            None => value_of("password").cloned(),
        };
        let is_readable = !translator.config.unreadable.contains_key(&statement.id);
        match (statement.word(0), hash) {
            ("group", _) if is_readable => notes.translated(statement.id),
            ("user", _)
                if is_readable && required_groups.is_some_and(|groups| !groups.iter().any(is_member)) =>
            {
                notes.ignore(statement.id, "the user is not in the group that the rule requires");
            }
            ("user", Some(hash))
                if is_readable
                    && !user.contains(':')
                    && HASH_PREFIXES.iter().any(|prefix| hash.starts_with(prefix)) =>
            {
                notes.translated(statement.id);
                users.push(format!("{user}:{hash}"));
            }
            _ => notes.block(
                statement.id,
                "expected a user with `insecure-password`, or with a hash from `openssl passwd -6`",
            ),
        }
    }
    // An empty list would turn authentication off.
    if users.is_empty() { Err("no user of the userlist can be imported") } else { Ok(users) }
}
