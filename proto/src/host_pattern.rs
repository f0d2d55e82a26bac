//! Matches host names against the entries of `hosts` and the names of certificates.
//!
//! A pattern is a host name or a wildcard such as `*.example.com`, which stands for exactly one label
//! (RFC 9525 §6.3). The case of letters is ignored.

/// The label that replaces the `*` where a real name is needed.
const EXAMPLE_LABEL: &str = "www";

/// Returns whether `pattern` stands for `host`. A wildcard in `host` matches only the same wildcard.
pub fn host_matches(pattern: &str, host: &str) -> bool {
    let domains = pattern.strip_prefix("*.").zip(parent_domain(host));
    pattern.eq_ignore_ascii_case(host)
        || domains.is_some_and(|(own, parent)| own.eq_ignore_ascii_case(parent))
}

/// Returns whether some host name matches both patterns.
pub fn hosts_overlap(one: &str, other: &str) -> bool {
    host_matches(one, other) || host_matches(other, one)
}

/// Returns the wildcard that covers `host`, in lower case, for a lookup in a table of patterns. No other wildcard
/// covers a wildcard.
pub fn covering_wildcard(host: &str) -> Option<String> {
    parent_domain(host).map(|parent| format!("*.{}", parent.to_ascii_lowercase()))
}

/// Returns a host name that `pattern` matches.
pub fn example_host(pattern: &str) -> String {
    pattern.replacen('*', EXAMPLE_LABEL, 1)
}

fn parent_domain(host: &str) -> Option<&str> {
    let (label, parent) = host.split_once('.')?;
    (!["", "*"].contains(&label)).then_some(parent)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcard_stands_for_one_label_in_any_case() {
        for (pattern, host, expected) in [
            ("Shop.example", "shop.EXAMPLE", true),
            ("*.Example.com", "WWW.example.COM", true),
            ("*.example.com", "*.example.com", true),
            ("*.example.com", "example.com", false),
            ("*.example.com", ".example.com", false),
            ("*.example.com", "a.b.example.com", false),
            ("www.example.com", "*.example.com", false),
        ] {
            assert_eq!(host_matches(pattern, host), expected, "{pattern} {host}");
            let is_found = [Some(host.to_ascii_lowercase()), covering_wildcard(host)]
                .contains(&Some(pattern.to_ascii_lowercase()));
            assert_eq!(is_found, expected, "{pattern} {host}");
        }
        assert!(
            hosts_overlap("www.example.com", "*.example.com") && !hosts_overlap("a.example", "b.example")
        );
    }
}
