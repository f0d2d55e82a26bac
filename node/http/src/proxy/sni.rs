//! Selects the certificate that is presented for each host name.
//!
//! Several certificates can cover one host: an old and a renewed one, a wildcard and an exact name,
//! or RSA and ECDSA. HAProxy uses the first match in its certificate list, so the list names each
//! certificate only for the hosts on which it should be presented.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use komainu_proto::host_pattern::{covering_wildcard, host_matches};
use komainu_state::Certificate;

/// Maximum number of hosts in one line of the certificate list. HAProxy reads a line into a 64 KiB
/// buffer.
const MAX_HOSTS_PER_LINE: usize = 100;

/// A certificate that the proxy can present.
#[derive(Clone, Copy, Debug)]
pub struct CandidateCertificate<'a> {
    /// The stored certificate.
    pub certificate: &'a Certificate,
    /// Whether the certificate has an RSA key. HAProxy keeps one certificate per key type, and
    /// picks the one that the client supports.
    pub is_rsa: bool,
    /// The path under which HAProxy opens the certificate.
    pub file: &'a str,
}

/// Two flags for ranking a certificate: it is not a placeholder, and it has not expired.
type CertificateValidityFlags = (bool, bool);
/// The rank of a certificate; higher is better. Certificates are compared by validity first. Ties
/// go to an automatic certificate, which may replace a self-signed one, then to the later expiry, and then
/// to the first name in alphabetical order.
type CertificateRank<'a> = (CertificateValidityFlags, bool, u64, Reverse<&'a str>);

fn rank_certificate(of: &Certificate, now_ms: u64) -> CertificateRank<'_> {
    ((!of.stands_in, of.not_after_ms > now_ms), of.is_automatic(), of.not_after_ms, Reverse(&of.name))
}

/// Returns the certificate list and its expiry time in Unix milliseconds. The first line of the
/// list is the default certificate.
pub fn render_certificate_list(offered: &[CandidateCertificate<'_>], now_ms: u64) -> (String, u64) {
    let mut best: BTreeMap<(&str, bool), CertificateRank<'_>> = BTreeMap::new();
    for one in offered {
        for host in &one.certificate.hosts {
            let place =
                best.entry((host, one.is_rsa)).or_insert_with(|| rank_certificate(one.certificate, now_ms));
            *place = (*place).max(rank_certificate(one.certificate, now_ms));
        }
    }
    let is_presented = |one: &CandidateCertificate<'_>, host: &str| {
        let own = rank_certificate(one.certificate, now_ms);
        let wildcard = covering_wildcard(host);
        [Some(host), wildcard.as_deref()].into_iter().flatten().all(|host| {
            let best = |is_rsa: bool| best.get(&(host, is_rsa));
            best(one.is_rsa).is_none_or(|best| *best <= own)
                && best(!one.is_rsa).is_none_or(|(valid, ..)| *valid <= own.0)
        })
    };
    // Returns the host names to exclude from a wildcard certificate's entry. These hosts have a
    // better certificate of the other key type. Without the exclusion, HAProxy would prefer an
    // ECDSA wildcard even to an exact RSA match.
    let better_below = |one: &CandidateCertificate<'_>, host: &str| -> Vec<&str> {
        let own = rank_certificate(one.certificate, now_ms).0;
        if !host.starts_with("*.") || own == (true, true) {
            return Vec::new();
        }
        let is_below = |single: &str| single != host && host_matches(host, single);
        let better = best.iter().filter(|((single, is_rsa), (valid, ..))| {
            *is_rsa != one.is_rsa && *valid > own && is_below(single)
        });
        better.map(|((single, _), _)| *single).collect()
    };
    let mut lines: Vec<(Reverse<CertificateValidityFlags>, String)> = Vec::new();
    for one in offered {
        let all = &one.certificate.hosts;
        let order = Reverse(rank_certificate(one.certificate, now_ms).0);
        let mut shown: Vec<&str> = Vec::new();
        for host in all.iter().map(String::as_str).filter(|host| is_presented(one, host)) {
            let better = better_below(one, host);
            match better.len() {
                0 => shown.push(host),
                // Write the wildcard and all its excluded hosts on one `crt-list` line, because an
                // exclusion applies only to its own line.
                1..=MAX_HOSTS_PER_LINE => {
                    lines.push((order, format!("{} {host} !{}", one.file, better.join(" !"))));
                }
                // There are too many excluded hosts for one `crt-list` line. Omit this wildcard
                // certificate, which clients would reject anyway.
                _ => {}
            }
        }
        if shown.len() == all.len() {
            lines.push((order, one.file.to_owned()));
            continue;
        }
        lines.extend(
            shown.chunks(MAX_HOSTS_PER_LINE).map(|some| (order, format!("{} {}", one.file, some.join(" ")))),
        );
    }
    // The sort is stable, so certificates of equal validity stay ordered by name.
    lines.sort_by_key(|(order, _)| *order);
    let text = lines.iter().fold(String::new(), |mut text, (_, line)| {
        let _ = writeln!(text, "{line}");
        text
    });
    let ends = offered.iter().map(|one| one.certificate.not_after_ms).filter(|end| *end > now_ms);
    (text, ends.min().unwrap_or(u64::MAX))
}

/// Returns the `crt-list` for a listener whose hosts have different TLS settings. `options` maps
/// each host name or wildcard to its settings. The per-host lines come first, followed by the
/// shared `crt-list` text in `listed`.
pub fn render_per_host_crt_list(
    offered: &[CandidateCertificate<'_>],
    listed: &str,
    options: &BTreeMap<String, String>,
    now_ms: u64,
) -> String {
    // A client that matches no `crt-list` line gets the first certificate and the listener's
    // default options.
    let first = listed.split_whitespace().next().unwrap_or_default();
    let mut text = format!("{first} !*\n");
    // HAProxy prefers an exact host name in a certificate to a wildcard's `crt-list` line. Such a
    // host would miss the wildcard's TLS options, so apply them to the host explicitly.
    let single = offered.iter().flat_map(|one| &one.certificate.hosts);
    let single =
        single.filter(|host| covering_wildcard(host).is_some_and(|parent| options.contains_key(&parent)));
    let hosts: BTreeSet<&String> = options.keys().chain(single).collect();
    for host in hosts {
        let of_parent = || options.get(&covering_wildcard(host)?);
        let own = options.get(host).or_else(of_parent).map_or("", |own| own.trim());
        let own = if own.is_empty() { String::new() } else { format!("[{own}] ") };
        let mut files: Vec<&str> =
            presented_certificates(offered, host, now_ms).map(|one| one.file).collect();
        if files.is_empty() {
            files.push(first);
        }
        for file in files {
            let _ = writeln!(text, "{file} {own}{host}");
        }
    }
    text + listed
}

/// Returns the best RSA certificate and the best ECDSA certificate for `host`. If their
/// [`CertificateValidityFlags`] differ, for example because one has expired, only the better
/// certificate is returned.
pub fn presented_certificates<'a>(
    offered: &[CandidateCertificate<'a>],
    host: &str,
    now_ms: u64,
) -> impl Iterator<Item = CandidateCertificate<'a>> {
    let parent = covering_wildcard(host);
    let best = |is_rsa: bool| {
        let is_good = |name: &String| name == host || Some(name) == parent.as_ref();
        let covering =
            offered.iter().filter(|o| o.is_rsa == is_rsa && o.certificate.hosts.iter().any(is_good));
        covering.max_by_key(|one| rank_certificate(one.certificate, now_ms)).copied()
    };
    let kinds = [best(false), best(true)];
    let valid = move |one: &CandidateCertificate<'_>| rank_certificate(one.certificate, now_ms).0;
    let most = kinds.iter().flatten().map(valid).max();
    kinds.into_iter().flatten().filter(move |one| Some(valid(one)) == most)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Renders the certificate list at time 10. Each input tuple describes a certificate: name, RSA
    /// flag, expiry and hosts.
    fn certificate_list_text(all: &[(&str, bool, u64, &str)]) -> String {
        let certificates: Vec<Certificate> = all
            .iter()
            .map(|(name, _, end, hosts)| Certificate {
                name: (*name).to_owned(),
                hosts: hosts.split_whitespace().map(str::to_owned).collect(),
                not_after_ms: *end,
                issuer: String::new(),
                stands_in: name.starts_with("stand-in"),
                sealed: String::new(),
            })
            .collect();
        let offered: Vec<CandidateCertificate<'_>> = certificates
            .iter()
            .zip(all)
            .map(|(certificate, (name, is_rsa, ..))| CandidateCertificate {
                certificate,
                is_rsa: *is_rsa,
                file: name,
            })
            .collect();
        render_certificate_list(&offered, 10).0.replace('\n', "|")
    }

    #[test]
    fn valid_certificate_that_expires_last_is_presented() {
        for (all, expected) in [
            // Certificates without overlap need no host filter.
            (vec![("a", false, 20, "a.x"), ("b", false, 30, "b.x *.b.x")], "a|b|"),
            (vec![("old", false, 5, "a.x"), ("shop-new", false, 20, "a.x")], "shop-new|"),
            (vec![("a", false, 20, "a.x b.x"), ("b", false, 30, "a.x")], "a b.x|b|"),
            (vec![("a", false, 20, "a.x"), ("b", false, 20, "a.x")], "a|"),
            (vec![("acme~x~1", false, 20, "a.x"), ("self-signed", false, 99, "a.x")], "acme~x~1|"),
            (vec![("acme~x~1", false, 5, "a.x"), ("bought", false, 20, "a.x")], "bought|"),
            // A wildcard competes on equal terms with an exact name.
            (vec![("a", false, 5, "a.x"), ("b", false, 20, "*.x")], "b|"),
            (vec![("a", false, 30, "a.x"), ("b", false, 20, "*.x")], "a|b|"),
            // Both key types are offered, unless one has expired.
            (vec![("ec", false, 20, "a.x"), ("rsa", true, 30, "a.x")], "ec|rsa|"),
            (vec![("ec", false, 5, "a.x"), ("rsa", true, 30, "a.x")], "rsa|"),
            // An expired certificate is better than none, but it is not the default.
            (vec![("a", false, 5, "a.x"), ("b", false, 20, "b.x")], "b|a|"),
            (vec![("stand-in", false, 99, "a.x b.x"), ("z", false, 20, "a.x")], "z|stand-in b.x|"),
            (vec![("a", false, 20, ""), ("b", false, 20, "a.x")], "a|b|"),
            // A placeholder wildcard certificate is not offered for a host that has a real
            // certificate of the other key type.
            (
                vec![("rsa", true, 30, "a.x"), ("stand-in", false, 99, "*.x x"), ("z", true, 5, "b.x")],
                "rsa|z|stand-in *.x !a.x !b.x|stand-in x|",
            ),
            (vec![("rsa", true, 30, "a.x"), ("ec", false, 20, "*.x")], "rsa|ec|"),
        ] {
            assert_eq!(certificate_list_text(&all), expected, "{all:?}");
        }
        let many: Vec<String> = (0..=MAX_HOSTS_PER_LINE + 1).map(|n| format!("h{n}.x")).collect();
        let lines = certificate_list_text(&[("a", false, 20, &many.join(" ")), ("b", false, 30, "h0.x")]);
        assert_eq!(lines.matches("a h").count(), 2, "{lines}");
    }
}
