//! Builds the HTTP request of a health check (RFC 9110, RFC 9112).

use std::net::SocketAddr;

use hyper::Method;
use hyper::header::{HeaderName, HeaderValue};
use hyper::http::uri::PathAndQuery;
use komainu_proto::domain::HealthCheck;

/// Serialises the request. Every configured value is parsed first, so none can inject a header
/// line.
///
/// # Errors
/// Returns a message that names the invalid value.
pub(super) fn encode(address: SocketAddr, default_port: u16, check: &HealthCheck) -> Result<Vec<u8>, String> {
    let method = check.method.as_deref().unwrap_or("GET");
    Method::from_bytes(method.as_bytes()).map_err(|_| format!("invalid HTTP method \"{method}\""))?;
    let path = PathAndQuery::try_from(check.path.as_str())
        .or_else(|error| match check.path.contains(char::is_control) {
            true => Err(error),
            false => PathAndQuery::try_from(percent_encoded(&check.path)),
        })
        .map_err(|e| format!("invalid path \"{}\": {e}", check.path))?;
    let host = host_header(address, default_port, check.host.as_deref());
    HeaderValue::from_bytes(host.as_bytes())
        .map_err(|_| format!("invalid host \"{host}\": it is not a valid header value"))?;
    let mut request = format!("{method} {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n");
    let mut has_agent = false;
    for line in &check.headers {
        let (name, value) = parse_header_line(line)
            .ok_or_else(|| format!("invalid header \"{line}\": expected \"Name: value\""))?;
        has_agent |= name.eq_ignore_ascii_case("user-agent");
        request += &format!("{name}: {value}\r\n");
    }
    if !has_agent {
        request += &format!("User-Agent: komainu/{}\r\n", env!("CARGO_PKG_VERSION"));
    }
    if let Some(body) = &check.body {
        request += &format!("Content-Length: {}\r\n", body.len());
    }
    request += "\r\n";
    request += check.body.as_deref().unwrap_or_default();
    Ok(request.into_bytes())
}

/// Percent-encodes the characters that are not allowed in a path (RFC 3986 §2.1), as browsers do.
pub(super) fn percent_encoded(path: &str) -> String {
    let is_allowed = |b: u8| b.is_ascii_graphic() && !b"\"<>\\^`{|}#".contains(&b);
    path.bytes()
        .map(|b| if is_allowed(b) { char::from(b).to_string() } else { format!("%{b:02X}") })
        .collect()
}

/// Splits a header line into its name and value. Returns `None` if either is invalid.
fn parse_header_line(line: &str) -> Option<(&str, &str)> {
    let (name, value) = line.split_once(':')?;
    let value = value.trim();
    HeaderName::from_bytes(name.as_bytes()).ok()?;
    HeaderValue::from_bytes(value.as_bytes()).ok()?;
    Some((name, value))
}

/// Returns the Host header (RFC 9110 §7.2): the configured `host`, or else the address. The
/// scheme's default port is omitted.
fn host_header(address: SocketAddr, default_port: u16, host: Option<&str>) -> String {
    match (host, address) {
        (Some(host), _) => host.to_owned(),
        (None, a) if a.port() != default_port => a.to_string(),
        (None, SocketAddr::V4(a)) => a.ip().to_string(),
        (None, SocketAddr::V6(a)) => format!("[{}]", a.ip()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encode_request_as_text(check: &HealthCheck) -> Result<String, String> {
        encode(([192, 0, 2, 1], 80).into(), 80, check).map(|r| String::from_utf8(r).unwrap())
    }

    #[test]
    fn host_may_be_outside_ascii() {
        let check = HealthCheck { host: Some("zürich.example".to_owned()), ..HealthCheck::default() };
        assert!(encode_request_as_text(&check).unwrap().contains("\r\nHost: zürich.example\r\n"));
    }

    #[test]
    fn request_follows_the_check_settings() {
        let plain = encode_request_as_text(&HealthCheck::default()).unwrap();
        assert!(plain.starts_with("GET / HTTP/1.1\r\nHost: 192.0.2.1\r\n") && plain.ends_with("\r\n\r\n"));
        assert!(plain.contains("\r\nUser-Agent: komainu/") && !plain.contains("Content-Length"), "{plain}");
        let own = HealthCheck {
            method: Some("POST".to_owned()),
            path: "/rpc".to_owned(),
            headers: vec!["Content-Type: application/json".to_owned(), "user-agent:  probe".to_owned()],
            body: Some("{\"é\":1}".to_owned()),
            ..HealthCheck::default()
        };
        assert_eq!(
            encode_request_as_text(&own).unwrap(),
            "POST /rpc HTTP/1.1\r\nHost: 192.0.2.1\r\nConnection: close\r\nContent-Type: application/json\r\nuser-agent: probe\r\n\
             Content-Length: 8\r\n\r\n{\"é\":1}"
        );
    }

    #[test]
    fn path_is_percent_encoded_as_in_browsers() {
        let of = |path: &str| {
            encode_request_as_text(&HealthCheck { path: path.to_owned(), ..HealthCheck::default() }).unwrap()
        };
        assert!(of("/status?who=<lb>&b=%20").starts_with("GET /status?who=%3Clb%3E&b=%20 HTTP/1.1\r\n"));
        assert!(
            of("/a\"b").starts_with("GET /a\"b HTTP/1.1\r\n"),
            "a path that parses must be sent unchanged"
        );
    }

    #[test]
    fn settings_cannot_inject_header_lines() {
        let plain = HealthCheck::default;
        for wrong in [
            HealthCheck { path: "/ HTTP/1.1\r\nx: y".to_owned(), ..plain() },
            HealthCheck { host: Some("a\r\nx: y".to_owned()), ..plain() },
            HealthCheck { method: Some("GET / HTTP/1.1\r\nx: y\r\n".to_owned()), ..plain() },
            HealthCheck { headers: vec!["a: b\r\nx: y".to_owned()], ..plain() },
            HealthCheck { headers: vec!["a\r\nx: y".to_owned()], ..plain() },
            HealthCheck { headers: vec!["no colon".to_owned()], ..plain() },
        ] {
            assert!(encode_request_as_text(&wrong).is_err(), "{wrong:?}");
        }
    }
}
