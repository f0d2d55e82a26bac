//! Matches the paths of requests against the patterns in every key of mode `http`, and computes the prefixes to
//! replace with `backend_path`.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::fmt::Write as _;

use komainu_proto::domain::Http;

/// A slash in the encoding of [`canonical_path`].
const SLASH: &str = "%2F";

/// The path of a request as routing sees it. It has the encoding of [`canonical_path`], no empty or `.` segment, and
/// a final `?`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct NormalPath(String);

impl NormalPath {
    /// Normalises a path. A query is ignored.
    pub fn new(target: &str) -> NormalPath {
        let path: &str = target.split('?').next().unwrap_or_default();
        // The proxy decodes all escapes of a path, or none.
        let encoded: String =
            if is_decodable(path) { canonical_path(path) } else { canonical_path(&path.replace('%', "%25")) };
        let is_redundant = |segment: &&str| ["", "."].contains(segment);
        let segments = encoded.split(SLASH).filter(|segment| !is_redundant(segment));
        let mut normal: String = segments.flat_map(|segment| [SLASH, segment]).collect();
        if encoded.rsplit(SLASH).next().is_some_and(|last| is_redundant(&last)) {
            normal += SLASH;
        }
        NormalPath(normal + "?")
    }
}

/// The precedence of a pattern in routing. The lowest rank wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PathRank {
    is_catch_all: bool,
    kind: PathMatch,
    len: Reverse<usize>,
}

/// How a path pattern is compared with the path of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PathMatch {
    /// The whole path, written `=/login`.
    Exact,
    /// The start of the path, written `/api`.
    Prefix,
    /// The end of the path, written `*.png`.
    Suffix,
}

/// A parsed result of [`path_prefixes_to_match`], or the path in an entry of another key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PathPattern<'a> {
    /// How the text is compared.
    pub kind: PathMatch,
    /// The path, prefix or suffix.
    pub text: &'a str,
    /// Whether the case of ASCII letters is ignored.
    pub ignores_case: bool,
}

impl<'a> PathPattern<'a> {
    /// Parses an entry of `paths`. A leading `~` stands for `paths_ignore_case`.
    pub fn parse(entry: &'a str) -> PathPattern<'a> {
        let (entry, ignores_case) = entry.strip_prefix('~').map_or((entry, false), |rest| (rest, true));
        let (kind, text) = match entry.split_at_checked(1) {
            Some(("=", path)) => (PathMatch::Exact, path),
            Some(("*", suffix)) => (PathMatch::Suffix, suffix),
            _ => (PathMatch::Prefix, entry),
        };
        PathPattern { kind, text, ignores_case }
    }

    /// Returns the pattern for a path that was written with or without a final `*`, as in `responses`.
    pub fn exact_or_prefix(text: &'a str, is_prefix: bool) -> PathPattern<'a> {
        let kind: PathMatch = if is_prefix { PathMatch::Prefix } else { PathMatch::Exact };
        PathPattern { kind, text, ignores_case: false }
    }

    /// Applies `paths_ignore_case`.
    #[must_use]
    pub fn ignoring_case(self, ignores_case: bool) -> PathPattern<'a> {
        PathPattern { ignores_case, ..self }
    }

    /// Returns whether this is a case-sensitive prefix.
    pub fn is_plain_prefix(&self) -> bool {
        self.kind == PathMatch::Prefix && !self.ignores_case
    }

    /// Returns whether every path matches.
    pub fn is_catch_all(&self) -> bool {
        self.kind == PathMatch::Prefix && self.text == "/"
    }

    /// Returns whether the pattern is about one unusual spelling, such as `//xmlrpc.php`, that normalisation would
    /// remove or find ambiguous.
    pub fn names_a_spelling(&self) -> bool {
        let text: String =
            canonical_path(self.text) + if self.kind == PathMatch::Prefix { "" } else { SLASH };
        let is_unusual = |part: &&str| text.contains(*part);
        !is_decodable(self.text)
            || self.text.to_ascii_uppercase().contains(SLASH)
            || ["%2F.%2F", "%2F..%2F", "%3B", "%5C", "%00"].iter().any(is_unusual)
            || self.text.contains("//")
    }

    /// Returns whether the pattern matches a path.
    pub fn matches(&self, NormalPath(path): &NormalPath) -> bool {
        let end: &str = if self.kind == PathMatch::Prefix { "" } else { "?" };
        let text: String = canonical_path(self.text) + end;
        let compared: Option<&str> = match self.kind {
            PathMatch::Exact | PathMatch::Prefix => path.get(..text.len()),
            PathMatch::Suffix => path.len().checked_sub(text.len()).and_then(|start| path.get(start..)),
        };
        compared.is_some_and(|part| part == text || self.ignores_case && part.eq_ignore_ascii_case(&text))
    }

    /// Returns whether the pattern matches the paths of `other`, at least in the case in which `other` is written.
    pub fn includes(&self, other: &PathPattern<'_>) -> bool {
        let is_comparable: bool = other.kind == PathMatch::Exact || other.kind == self.kind;
        self.is_catch_all() || is_comparable && self.matches(&NormalPath::new(&other.example()))
    }

    /// Returns a short path that matches.
    pub fn example(&self) -> String {
        match self.kind {
            PathMatch::Exact | PathMatch::Prefix => self.text.trim_end_matches('?').to_owned(),
            PathMatch::Suffix => format!("/index{}", self.text),
        }
    }

    /// Returns the pattern's precedence in routing.
    pub fn rank(&self) -> PathRank {
        let len = Reverse(canonical_path(self.text).len());
        PathRank { is_catch_all: self.is_catch_all(), kind: self.kind, len }
    }
}

/// Encodes a path as HAProxy's `url_dec,url_enc` does. Unreserved characters (RFC 3986 §2.3) stay
/// literal, and all others are percent-encoded. The exception is a literal `?`, which marks the end
/// of the path.
pub fn canonical_path(path: &str) -> String {
    let mut out = String::with_capacity(path.len() + 8);
    let mut at: usize = 0;
    while let Some(&written) = path.as_bytes().get(at) {
        let escaped: Option<u8> = escape_at(path, at);
        at += if escaped.is_some() { 3 } else { 1 };
        match escaped.unwrap_or(written) {
            b'?' if escaped.is_none() => out.push('?'),
            byte if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) => out.push(byte.into()),
            byte => _ = write!(out, "%{byte:02X}"),
        }
    }
    out
}

/// Returns the byte of the valid percent escape that begins at a position.
fn escape_at(path: &str, at: usize) -> Option<u8> {
    let &[b'%', high, low] = path.as_bytes().get(at..at + 3)? else { return None };
    let digit = |byte: u8| char::from(byte).to_digit(16);
    u8::try_from(digit(high)? * 16 + digit(low)?).ok()
}

fn is_decodable(path: &str) -> bool {
    path.match_indices('%').all(|(at, _)| escape_at(path, at).is_some())
}

/// Returns whether a key other than `paths` has path patterns.
pub fn has_own_path_rules(http: &Http) -> bool {
    !http.responses.is_empty() || !http.redirects.is_empty() || !http.request_limits.is_empty()
}

/// Returns whether `paths` has an entry that is not a prefix.
pub fn has_exact_path_or_suffix(http: &Http) -> bool {
    http.paths.iter().any(|path| path.starts_with(['=', '*']))
}

/// Returns the prefixes that `backend_path` replaces, without trailing slashes. If there are none,
/// `backend_path` is prepended to every path.
pub fn path_prefixes_to_rewrite(http: &Http) -> impl Iterator<Item = &str> {
    http.paths.iter().map(|path| path.trim_end_matches('/')).filter(|path| !path.is_empty())
}

/// Returns the [`PathPattern`]s that the service matches. A `?` marks the end of the path. With
/// `backend_path`, `/app` matches `/app` and `/app/x` but not `/apple`.
pub fn path_prefixes_to_match(http: &Http) -> Vec<Cow<'_, str>> {
    let any = Cow::Borrowed("/");
    let Some(backend_path) = &http.backend_path else {
        let paths = http.paths.iter().map(|path| match http.paths_ignore_case && path != "/" {
            true => Cow::Owned(format!("~{}", path.to_ascii_lowercase())),
            false => Cow::Borrowed(path.as_str()),
        });
        return if http.paths.is_empty() { vec![any] } else { paths.collect() };
    };
    let below = |path: &str| [Cow::Owned(format!("{path}/")), Cow::Owned(format!("{path}?"))];
    let mut all: Vec<Cow<'_, str>> = path_prefixes_to_rewrite(http).flat_map(below).collect();
    if all.len() < 2 * http.paths.len().max(1) {
        all.push(any);
        if backend_path != "/" {
            // The extra prefix `/?` forces the proxy to route this host's requests by path. A
            // request then cannot reach a path outside `backend_path`.
            all.push(Cow::Borrowed("/?"));
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_compared_in_canonical_encoding() {
        for (written, compared) in [
            ("/", "%2F"),
            ("/api/v1-a_b.c~", "%2Fapi%2Fv1-a_b.c~"),
            ("/%61%2f%20'", "%2Fa%2F%20%27"),
            ("/100%/%+1%", "%2F100%25%2F%25%2B1%25"),
        ] {
            assert_eq!(canonical_path(written), compared);
        }
    }

    #[test]
    fn pattern_matches_every_spelling_of_its_paths() {
        for (entry, matching, others) in [
            ("/admin/", "/admin/ //admin/a /%61dmin%2fa /./admin//a /admin/.", "/admin /Admin/ /a/admin/"),
            ("~/admin/", "/ADMIN/a //%41dmin/", "/admin"),
            ("=/login", "/login?a=b //./l%6Fgin", "/login/ /logins /login%3F"),
            ("/app?", "/app //app", "/app/ /apple"),
            ("*.png", "/a/b.png /a%2Epng", "/a.png/ /a.PNG /"),
            ("=/100%", "/100% /100%25", "/100"),
        ] {
            let matches = |path: &str| PathPattern::parse(entry).matches(&NormalPath::new(path));
            matching.split(' ').for_each(|path| assert!(matches(path), "{entry} {path}"));
            others.split(' ').for_each(|path| assert!(!matches(path), "{entry} {path}"));
        }
    }

    #[test]
    fn pattern_includes_only_narrower_patterns() {
        let includes = |one, other| PathPattern::parse(one).includes(&PathPattern::parse(other));
        assert!(includes("/", "*.png") && includes("/a", "/a/b") && includes("*.png", "=/a.png"));
        assert!(!includes("/index", "*.png") && !includes("=/a", "/a") && !includes("*.png", "/a.png"));
    }

    #[test]
    fn pattern_with_an_unusual_spelling_is_recognised() {
        let names_a_spelling = |entry| PathPattern::parse(entry).names_a_spelling();
        assert!(
            ["//", "=/a/.", "/a/../", "/a;b", "/a%2fb", "/a%5c", "/100%"].into_iter().all(names_a_spelling)
        );
        assert!(!["/", "=/", "=/a/", "/.", "=/.env", "/caf%C3%A9/"].into_iter().any(names_a_spelling));
    }

    #[test]
    fn rewritten_path_prefix_matches_only_whole_segments() {
        let begins = |paths: &[&str], backend_path: Option<&str>| {
            let paths = paths.iter().map(|path| (*path).to_owned()).collect();
            let http = Http { paths, backend_path: backend_path.map(str::to_owned), ..Http::default() };
            path_prefixes_to_match(&http).join(" ")
        };
        assert_eq!(begins(&[], None), "/");
        assert_eq!(begins(&["/app", "/b/"], None), "/app /b/");
        assert_eq!(begins(&["/app", "/b/"], Some("/")), "/app/ /app? /b/ /b?");
        assert_eq!(begins(&[], Some("/")), "/");
        assert_eq!(begins(&["/"], Some("/pub")), "/ /?");
    }
}
