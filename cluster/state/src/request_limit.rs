//! Parses the entries of the key `request_limits`.

use std::ops::RangeInclusive;

use crate::paths::PathPattern;
use crate::redirect::split_wildcard;

/// The numbers of requests that an entry can allow.
const COUNTS: RangeInclusive<u32> = 1..=1_000_000;
/// The lengths of a window, in seconds.
const WINDOWS_S: RangeInclusive<u32> = 1..=86_400;
const SECONDS_BY_UNIT: [(&[&str], u32); 4] = [
    (&["s", "second", "seconds"], 1),
    (&["m", "min", "minute", "minutes"], 60),
    (&["h", "hour", "hours"], 3600),
    (&["d", "day"], 86_400),
];

/// A parsed entry such as `200 per 10s` or `POST /login 10 per 1m`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestLimit<'a> {
    /// The method of the requests that count. `None` stands for all methods.
    pub method: Option<&'a str>,
    /// The paths of the requests that count. `None` stands for all paths.
    pub path: Option<PathPattern<'a>>,
    /// The requests that one client may send in a window.
    pub count: u32,
    /// The length of a window, in seconds.
    pub window_s: u32,
}

impl<'a> RequestLimit<'a> {
    /// Parses `[METHOD] [PATH] COUNT per WINDOW`.
    ///
    /// # Errors
    /// Returns the reason why the entry is invalid.
    pub fn parse(entry: &'a str) -> Result<RequestLimit<'a>, &'static str> {
        let words: Vec<&str> = entry.split_ascii_whitespace().collect();
        let per: usize = words.iter().position(|word| *word == "per").ok_or("the word \"per\" is missing")?;
        let (count, filters) = words[..per].split_last().ok_or("the number of requests is missing")?;
        let count: Option<u32> = count.parse().ok().filter(|count| COUNTS.contains(count));
        let count: u32 = count.ok_or("expected a number from 1 to 1000000 before \"per\"")?;
        let window_s: Option<u32> = parse_window(&words[per + 1..]);
        let window_s: u32 = window_s.ok_or("expected a time from 1s to 24h after \"per\"")?;
        let (method, path) = match *filters {
            [] => (None, None),
            [path] if path.starts_with(['/', '*']) => (None, parse_path(path)?),
            [method] => (Some(method), None),
            [method, path] => (Some(method), parse_path(path)?),
            _ => return Err("an entry has at most one method and one path"),
        };
        if method.is_some_and(|method| !method.bytes().all(|byte| byte.is_ascii_uppercase())) {
            return Err("expected a method in upper case, or a path that begins with /");
        }
        Ok(RequestLimit { method, path, count, window_s })
    }
}

/// Parses `10s`, `10 s` or `minute`.
fn parse_window(words: &[&str]) -> Option<u32> {
    let (number, unit) = match *words {
        [word] => word.split_at(word.find(|c: char| !c.is_ascii_digit())?),
        [number, unit] => (number, unit),
        _ => return None,
    };
    let number: u32 = if number.is_empty() { 1 } else { number.parse().ok()? };
    let (_, seconds) = SECONDS_BY_UNIT.iter().find(|(names, _)| names.contains(&unit))?;
    number.checked_mul(*seconds).filter(|window| WINDOWS_S.contains(window))
}

fn parse_path(path: &str) -> Result<Option<PathPattern<'_>>, &'static str> {
    if !path.starts_with('/') || !path.bytes().all(|byte| byte.is_ascii_graphic() && !b"?#".contains(&byte)) {
        return Err("the path must begin with /, and have only printable ASCII characters and no query");
    }
    let (text, is_prefix) = split_wildcard(path)?;
    Ok(Some(PathPattern::exact_or_prefix(text, is_prefix)).filter(|pattern| !pattern.is_catch_all()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_has_an_optional_method_and_path() {
        for (entry, expected) in [
            ("200 per 10s", (None, None, 200, 10)),
            ("/* 200 per 10 s", (None, None, 200, 10)),
            ("POST 5 per minute", (Some("POST"), None, 5, 60)),
            (" POST  /login 10 per 1m", (Some("POST"), Some("=/login"), 10, 60)),
            ("/api/* 1000000 per 24h", (None, Some("/api/"), 1_000_000, 86_400)),
        ] {
            let (method, path, count, window_s) = expected;
            let expected = RequestLimit { method, path: path.map(PathPattern::parse), count, window_s };
            assert_eq!(RequestLimit::parse(entry), Ok(expected));
        }
    }

    #[test]
    fn invalid_entry_gets_its_reason() {
        for (entry, reason) in [
            ("", "\"per\" is missing"),
            ("200/10s", "\"per\" is missing"),
            ("per 1s", "number of requests is missing"),
            ("0 per 1s", "from 1 to 1000000"),
            ("/login per 1s", "from 1 to 1000000"),
            ("1 per", "from 1s to 24h"),
            ("1 per 10", "from 1s to 24h"),
            ("1 per 0s", "from 1s to 24h"),
            ("1 per 500ms", "from 1s to 24h"),
            ("1 per 4294967295h", "from 1s to 24h"),
            ("1 per 1m /login", "from 1s to 24h"),
            ("login 1 per 1m", "method in upper case"),
            ("/login POST 1 per 1m", "must begin with /"),
            ("/a?b 1 per 1m", "no query"),
            ("/a* 1 per 1m", "only at the end"),
            ("GET POST /a 1 per 1m", "at most one method"),
        ] {
            let error: &str = RequestLimit::parse(entry).unwrap_err();
            assert!(error.contains(reason), "{entry}: {error}");
        }
    }
}
