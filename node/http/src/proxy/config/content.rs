//! Renders the rules for `compression`, `max_body_bytes` and `responses`.

use std::fmt::Write as _;

use komainu_proto::domain::Http;
use komainu_state::fixed_response::FixedResponse;

use super::service_paths;
use crate::proxy::version::FIRST_VERSION_WITH_SAFE_COMPRESSION;

/// HAProxy matches the start of the content type. Event streams are left out, because compression would delay them.
const COMPRESSED_TYPES: &str = "text/html text/css text/javascript text/xml application/javascript \
    application/json application/ld+json application/manifest+json application/xml application/xhtml+xml \
    application/rss+xml application/atom+xml application/wasm image/svg+xml";
/// The types of streamed lines, and of files whose syntax does not show that the end is missing. HAProxy chooses what
/// to compress before any rule sees the response, so only the type can exempt a response.
const TYPES_THAT_NEED_SAFE_COMPRESSION: &str = "text/plain text/csv";

pub(super) fn render_compression(out: &mut String, http: &Http) {
    if http.compression {
        let (major, minor) = FIRST_VERSION_WITH_SAFE_COMPRESSION;
        let _ = writeln!(
            out,
            "  compression algo gzip\n  compression type {COMPRESSED_TYPES}\n\
             .if version_atleast({major}.{minor})\n  compression type {TYPES_THAT_NEED_SAFE_COMPRESSION}\n.endif"
        );
    }
}

/// Writes the rules for `max_body_bytes`.
///
/// `req.hdr_val` has only 32 bits, so the header is converted as text. With chunked encoding, `req.body_size` counts
/// only the data that arrived with the headers. For HTTP/2, the proxy waits briefly for the body, because an early
/// response would reset the stream, and curl would not show that response. If the body stalls, the status is 408.
pub(super) fn render_body_limit(out: &mut String, http: &Http) {
    let Some(limit) = http.max_body_bytes else { return };
    let _ = write!(
        out,
        "  acl is-too-large req.hdr(content-length) -m int gt {limit}\n  \
         acl is-too-large req.body_size gt {limit}\n  \
         http-request wait-for-body time 1s if is-too-large {{ req.ver -m beg 2 }}\n  \
         http-request deny deny_status 413 content-type text/plain string \"the request is too large\" if is-too-large\n"
    );
}

/// Writes the rules for the validated entries of `responses`.
pub(super) fn render_fixed_responses(out: &mut String, http: &Http) {
    for response in http.responses.iter().filter_map(|entry| FixedResponse::parse(entry).ok()) {
        let _ = write!(out, "  http-request return status {}", response.status);
        if !response.body.is_empty() {
            let _ = write!(out, " content-type '{}; charset=utf-8' string ", response.content_type());
            response.body.bytes().for_each(|byte| append_escaped(out, byte));
        }
        let pattern = response.pattern().ignoring_case(http.paths_ignore_case);
        let condition: String = match response.denies_access() {
            true => service_paths::guard_condition(pattern),
            false => service_paths::condition(pattern),
        };
        let _ = writeln!(out, " if {condition}");
    }
}

/// Quotes cannot hold a line break, so every special byte becomes an escape sequence.
fn append_escaped(out: &mut String, byte: u8) {
    match byte.is_ascii_alphanumeric() {
        true => out.push(byte.into()),
        false => _ = write!(out, "\\x{byte:02x}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn body_of_a_response_stays_one_word() {
        let mut rules = String::new();
        render_fixed_responses(
            &mut rules,
            &Http { responses: vec!["/a/* 410 a\n# '$b".into()], ..Http::default() },
        );
        assert!(rules.contains("string a\\x0a\\x23\\x20\\x27\\x24b if { "), "{rules}");
    }
}
