//! The `dns` check, which sends a query over UDP (RFC 1035 §4).
//!
//! If `host` is set, the check queries its A record and requires a response without an error.
//! Otherwise it queries the root's NS records and accepts any response except "server failure",
//! because an authoritative server may refuse that query.

use tokio::time::Instant;

use super::endpoint::CheckEndpoint;
use super::icmp_rate_limit::{IcmpRateLimits, RateLimitDecision};
use super::outcome::ElapsedTime;
use super::udp::describe_udp_error;

/// The maximum size of a DNS response over UDP without EDNS (RFC 1035 §4.2.1).
const MAX_RESPONSE_BYTES: usize = 512;
const HEADER_LEN: usize = 12;
const TYPE_A: u16 = 1;
const TYPE_NS: u16 = 2;
const CLASS_IN: u16 = 1;
const RCODE_SERVFAIL: u8 = 2;

pub(super) async fn probe(
    server: &CheckEndpoint<'_>,
    name: Option<&str>,
    refusals: &IcmpRateLimits,
) -> Result<String, String> {
    let describe_udp_error = |error: &std::io::Error| {
        if error.kind() == std::io::ErrorKind::ConnectionRefused {
            // Record the ICMP port unreachable error, because it uses up part of the host's ICMP
            // rate limit. The `udp` checks of that host need such errors to detect closed ports.
            refusals.record_port_unreachable(server.backend_address(), RateLimitDecision::WithoutIcmpToken);
        }
        describe_udp_error(error)
    };
    let started = Instant::now();
    let id: u16 = rand::random();
    let query = build_query(id, name)?;
    let socket = server.open_udp_socket().await.map_err(|e| describe_udp_error(&e))?;
    socket.send(&query).await.map_err(|e| describe_udp_error(&e))?;
    let mut response = [0; MAX_RESPONSE_BYTES];
    loop {
        let len = socket.recv(&mut response).await.map_err(|e| describe_udp_error(&e))?;
        if let Some(code) = response_code(&response[..len], id) {
            return match (code, name) {
                (0, _) => Ok(format!("responded in {}", ElapsedTime::since(started))),
                (RCODE_SERVFAIL, _) | (_, Some(_)) => {
                    Err(format!("DNS response: {}", response_code_name(code)))
                }
                (_, None) => Ok(format!(
                    "DNS response: {} in {}",
                    response_code_name(code),
                    ElapsedTime::since(started)
                )),
            };
        }
    }
}

/// Builds a standard query with recursion desired.
fn build_query(id: u16, name: Option<&str>) -> Result<Vec<u8>, String> {
    let mut q = Vec::with_capacity(HEADER_LEN + 260);
    q.extend(id.to_be_bytes());
    q.extend([0x01, 0x00]);
    q.extend([0, 1, 0, 0, 0, 0, 0, 0]);
    for label in name.unwrap_or("").split('.').filter(|l| !l.is_empty()) {
        match u8::try_from(label.len()) {
            Ok(len) if len < 64 => q.push(len),
            _ => return Err(format!("invalid host: the label \"{label}\" is longer than 63 bytes")),
        }
        q.extend(label.as_bytes());
    }
    q.push(0);
    if q.len() > HEADER_LEN + 255 {
        return Err("invalid host: the name is longer than 255 bytes".to_owned());
    }
    q.extend(if name.is_some() { TYPE_A } else { TYPE_NS }.to_be_bytes());
    q.extend(CLASS_IN.to_be_bytes());
    Ok(q)
}

/// Returns the response code, or `None` if the datagram is not a response to the query `id`.
fn response_code(datagram: &[u8], id: u16) -> Option<u8> {
    let header: &[u8; HEADER_LEN] = datagram.first_chunk()?;
    let is_response = header[2] & 0x80 != 0;
    (is_response && header[..2] == id.to_be_bytes()).then_some(header[3] & 0x0f)
}

/// Returns the name of a response code (RFC 1035 §4.1.1).
fn response_code_name(code: u8) -> String {
    match code {
        0 => "no error".to_owned(),
        1 => "format error".to_owned(),
        RCODE_SERVFAIL => "server failure".to_owned(),
        3 => "no such name".to_owned(),
        4 => "not implemented".to_owned(),
        5 => "refused".to_owned(),
        other => format!("error code {other}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn query_matches_the_wire_format() {
        let q = build_query(0x1234, Some("a.example.")).unwrap();
        assert_eq!(
            q,
            b"\x12\x34\x01\x00\x00\x01\x00\x00\x00\x00\x00\x00\x01a\x07example\x00\x00\x01\x00\x01"
        );
        assert_eq!(&build_query(0, None).unwrap()[HEADER_LEN..], b"\x00\x00\x02\x00\x01");
    }

    #[test]
    fn overlong_names_are_rejected() {
        assert!(build_query(0, Some(&"x".repeat(64))).is_err());
        assert!(build_query(0, Some(&"abcdefg.".repeat(40))).is_err());
    }

    #[test]
    fn only_a_dns_response_that_matches_the_query_is_accepted() {
        let mut r = [0u8; 12];
        assert_eq!(response_code(&r, 0), None, "a query");
        r[2] = 0x80;
        r[3] = 0x83;
        assert_eq!(response_code(&r, 0), Some(3));
        assert_eq!(response_code(&r, 1), None, "a response to another query");
        assert_eq!(response_code(&r[..11], 0), None, "a truncated response");
    }
}
