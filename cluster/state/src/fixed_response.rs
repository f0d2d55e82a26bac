//! Parses the entries of the key `responses`.

use komainu_proto::domain::Service;

use crate::paths::PathPattern;
use crate::redirect::split_wildcard;

const TYPES_BY_EXTENSION: [(&str, &str); 7] = [
    (".html", "text/html"),
    (".txt", "text/plain"),
    (".json", "application/json"),
    (".xml", "application/xml"),
    (".css", "text/css"),
    (".js", "text/javascript"),
    (".svg", "image/svg+xml"),
];

/// A parsed entry such as `/robots.txt 200 User-agent: *`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FixedResponse<'a> {
    /// The requested path, without a final `*`.
    pub path: &'a str,
    /// Whether the paths below `path` match too.
    pub is_prefix: bool,
    /// The status of the response.
    pub status: u16,
    /// The body, which may be empty.
    pub body: String,
}

/// Splits off the first word, and the one space or line break after it.
fn split_word(text: &str) -> (&str, &str) {
    let (word, rest) = text.split_once([' ', '\n']).unwrap_or((text, ""));
    let is_before_line_feed: bool = text[word.len()..].starts_with('\n');
    (word.strip_suffix('\r').filter(|_| is_before_line_feed).unwrap_or(word), rest)
}

/// Returns whether releases before format 13 reject the form of an entry. They know neither the colon after the status,
/// nor CRLF after the path or the status.
pub(crate) fn has_newer_syntax(entry: &str) -> bool {
    let words = entry.split([' ', '\n']).map(str::trim_start).filter(|word| !word.is_empty());
    words.take(2).enumerate().any(|(i, word)| word.ends_with('\r') || i == 1 && word.ends_with(':'))
}

impl<'a> FixedResponse<'a> {
    /// Parses `PATH STATUS [TEXT]`, in whose text `\n` stands for a line break, or `PATH STATUS: TEXT`, whose text is
    /// taken unchanged.
    ///
    /// # Errors
    /// Returns the reason why the entry is invalid.
    pub fn parse(entry: &'a str) -> Result<FixedResponse<'a>, &'static str> {
        let (path, rest) = split_word(entry.trim_start());
        let (status, text) = split_word(rest.trim_start());
        let (status, body): (&str, String) = match status.strip_suffix(':') {
            Some(status) => (status, text.to_owned()),
            None => (status, text.trim_start().replace("\\n", "\n")),
        };
        if !path.starts_with('/')
            || !path.bytes().all(|byte| byte.is_ascii_graphic() && !b"?#".contains(&byte))
        {
            return Err("the path must begin with /, and have only printable ASCII characters and no query");
        }
        let (path, is_prefix) = split_wildcard(path)?;
        let status = match status.parse() {
            Ok(300..=399) => return Err("a redirect belongs in the key redirects"),
            Ok(204 | 205) if !body.is_empty() => return Err("a response with this status has no text"),
            Ok(status @ 200..=599) => status,
            _ => return Err("expected a status from 200 to 599 after the path"),
        };
        if body.contains('\0') {
            return Err("the text has a NUL character");
        }
        Ok(FixedResponse { path, is_prefix, status, body })
    }

    /// Returns the pattern of the requested paths.
    pub fn pattern(&self) -> PathPattern<'a> {
        PathPattern::exact_or_prefix(self.path, self.is_prefix)
    }

    /// Returns whether the response denies access.
    pub fn denies_access(&self) -> bool {
        [401, 403].contains(&self.status)
    }

    /// Returns the media type of the body.
    pub fn content_type(&self) -> &'static str {
        let by_extension = TYPES_BY_EXTENSION.iter().find(|(extension, _)| self.path.ends_with(extension));
        match (by_extension, self.body.chars().next()) {
            (Some((_, kind)), _) if self.status < 400 => kind,
            (_, Some('<')) => "text/html",
            (_, Some('{')) => "application/json",
            _ => "text/plain",
        }
    }
}

/// Returns whether the proxy itself responds to all requests of a service.
pub fn needs_no_backends(service: &Service, has_backends: bool) -> bool {
    let Some(http) = &service.http else { return false };
    let takes_all = |entry: &String| entry.split_whitespace().next() == Some("/*");
    // Custom lines can respond to anything, so a service that has no backends relies on them.
    let responds = |line: &String| {
        let words: Vec<&str> = line.split_whitespace().take(2).collect();
        matches!(words[..], ["http-request", "return" | "redirect" | "deny"])
    };
    let lacks_backends = !has_backends && service.backend_dns.is_none();
    http.redirect_to.is_some()
        || http.responses.iter().chain(&http.redirects).any(takes_all)
        || lacks_backends && (!http.responses.is_empty() || http.haproxy.iter().any(responds))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_after_a_colon_is_unchanged_and_older_entries_keep_their_meaning() {
        for (entry, body, is_newer) in [
            (r#"/a.json 200: {"a":"b\nc"}"#, r#"{"a":"b\nc"}"#, true),
            ("/a 200:\n\n  b \n", "\n  b \n", true),
            ("/a 200:\r\n b\r\n", " b\r\n", true),
            ("/a 200\r\nb\r\nc", "b\r\nc", true),
            ("/a\r\n200 b", "b", true),
            ("/a 204:", "", true),
            (r"/a: 200  b:\\n", "b:\\\n", false),
            ("\r\n/a \r\n 200 \r\n: b\r\n", ": b\r\n", false),
        ] {
            assert_eq!(FixedResponse::parse(entry).unwrap().body, body, "{entry:?}");
            assert_eq!(has_newer_syntax(entry), is_newer, "{entry:?}");
        }
    }

    #[test]
    fn entry_has_a_body_and_a_type_or_is_rejected_with_its_reason() {
        let robots = FixedResponse::parse(r"/robots.txt 200 User-agent: *\nDisallow: /").unwrap();
        assert_eq!(
            (robots.content_type(), robots.body.as_str()),
            ("text/plain", "User-agent: *\nDisallow: /")
        );
        let missing = FixedResponse::parse("/* 404\n<h1>Not found</h1>").unwrap();
        assert_eq!((missing.content_type(), missing.is_prefix, missing.path), ("text/html", true, "/"));
        for (entry, reason) in [
            ("404 gone", "begin with /"),
            ("/a gone", "status"),
            ("/a 301 /b", "redirects"),
            ("/a* 404", "after a /"),
        ] {
            assert!(FixedResponse::parse(entry).unwrap_err().contains(reason), "{entry}");
        }
    }
}
