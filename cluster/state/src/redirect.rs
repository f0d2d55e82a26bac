//! Parses the entries of the key `redirects`.

use crate::paths::{NormalPath, PathMatch, PathPattern};

/// The statuses of a redirect (RFC 9110 §15.4).
const STATUSES: [u16; 5] = [301, 302, 303, 307, 308];
/// Browsers do not cache this status, so a wrong entry can be corrected.
const DEFAULT_STATUS: &str = "302";

/// A parsed entry such as `/old/* /new/* 301`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PathRedirect<'a> {
    /// The requested path, without a final `*`.
    pub path: &'a str,
    /// Whether the paths below `path` match too.
    pub is_prefix: bool,
    /// The new path or URL, without a final `*`.
    pub target: &'a str,
    /// Whether the rest of the requested path follows `target`.
    pub keeps_rest: bool,
    /// The status of the response.
    pub status: u16,
}

impl<'a> PathRedirect<'a> {
    /// Parses `PATH TARGET [STATUS]`.
    ///
    /// # Errors
    /// Returns the reason why the entry is invalid.
    pub fn parse(entry: &'a str) -> Result<PathRedirect<'a>, &'static str> {
        if !entry.bytes().all(|byte| matches!(byte, b' '..=b'~') && byte != b'\\') {
            return Err("backslashes and characters outside printable ASCII must be percent-encoded");
        }
        let words: Vec<&str> = entry.split_whitespace().collect();
        let ([path, target] | [path, target, _]) = words[..] else {
            return Err("expected a path, a target and an optional status");
        };
        let status = words.get(2).unwrap_or(&DEFAULT_STATUS).parse().unwrap_or_default();
        let (path, is_prefix) = split_wildcard(path)?;
        let (target, keeps_rest) = split_wildcard(target)?;
        let redirect = PathRedirect { path, is_prefix, target, keeps_rest, status };
        redirect.check()?;
        Ok(redirect)
    }

    /// Returns the pattern of the requested paths.
    pub fn pattern(&self) -> PathPattern<'a> {
        PathPattern::exact_or_prefix(self.path, self.is_prefix)
    }

    /// Returns whether the target is another spelling of a path that `pattern` matches, as with `/%7Eanna /~anna`.
    /// Clients would be redirected forever if that pattern applied to every spelling.
    pub fn leads_to_other_spelling_of(&self, pattern: PathPattern<'_>) -> bool {
        let target: &str = self.target.split(['?', '#']).next().unwrap_or_default();
        let path: &str = match target.split_once("://").filter(|_| !target.starts_with('/')) {
            Some((_, rest)) => rest.find('/').map_or("/", |start| &rest[start..]),
            None => target,
        };
        let without_parameters: &str = path.split(';').next().unwrap_or_default();
        let is_same_spelling: bool = path
            .strip_prefix(pattern.text)
            .is_some_and(|rest| rest.is_empty() || pattern.kind == PathMatch::Prefix);
        !is_same_spelling && pattern.matches(&NormalPath::new(without_parameters))
    }

    /// Returns whether the query of the request follows the target.
    pub fn keeps_query(&self) -> bool {
        !self.target.contains(['?', '#'])
    }

    fn check(&self) -> Result<(), &'static str> {
        if !STATUSES.contains(&self.status) {
            return Err("the status must be 301, 302, 303, 307 or 308");
        }
        if !self.path.starts_with('/') || self.path.contains(['?', '#']) {
            return Err("the path must begin with / and have no query");
        }
        if !is_path_or_url(self.target) {
            return Err("the target must be a path, or a URL with http:// or https://");
        }
        if self.keeps_rest && !self.is_prefix {
            return Err("the target can end with * only if the path does");
        }
        let new_path = self.target.split(['?', '#']).next().unwrap_or_default();
        if new_path == self.path || (self.is_prefix && new_path.starts_with(self.path)) {
            return Err("the target matches the path, so clients would be redirected forever");
        }
        Ok(())
    }
}

/// Removes a final `*`. It must follow a slash, so that a client cannot extend the target's host name.
pub(crate) fn split_wildcard(text: &str) -> Result<(&str, bool), &'static str> {
    match text.split_once('*') {
        None => Ok((text, false)),
        Some((start, "")) if start.ends_with('/') => Ok((start, true)),
        Some(_) => Err("* is allowed only at the end, after a /"),
    }
}

fn is_path_or_url(target: &str) -> bool {
    match target.strip_prefix("https://").or_else(|| target.strip_prefix("http://")) {
        Some(host) => host.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '['),
        None => target.starts_with('/') && !target.starts_with("//"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_redirect_is_rejected_with_its_reason() {
        for (entry, reason) in [
            ("/old", "expected a path"),
            ("old /new", "begin with /"),
            ("/old /new 200", "status"),
            ("/old /new\r\nSet-Cookie:a", "percent-encoded"),
            ("/old //other.example", "must be a path"),
            ("/old/* https://*", "must be a path"),
            ("/old/* https://shop.example*", "after a /"),
            ("/old /new/*", "only if the path does"),
            ("/old /old?a", "forever"),
            ("/* /app/*", "forever"),
        ] {
            assert!(PathRedirect::parse(entry).unwrap_err().contains(reason), "{entry}");
        }
    }
}
