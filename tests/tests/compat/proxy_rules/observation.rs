//! Describes the result of a request as text, without the parts that differ by chance.

use std::io;

use super::conversation::{ACME_RESPONSE, ACME_TOKEN, Protocol, Request};
use super::http1::Response;

/// The line after which an observation has the client's side.
pub const CLIENT_HEADING: &str = "the client received:\n";
pub const TIMEOUT: &str = "nothing in time";
/// Longer headers may reach the proxy in several parts.
const SEGMENT_BYTES: usize = 1200;

/// `received` has the requests that reached a backend.
pub fn describe(
    protocol: Protocol,
    request: &Request,
    received: &[String],
    response: &io::Result<Response>,
) -> String {
    let response = match response {
        Ok(response) => &response.text,
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => TIMEOUT,
        Err(_) => "the end of the connection",
    };
    let mut text = format!("{}\n{CLIENT_HEADING}{response}", received.join("\n"));
    if is_rejected_upload(request, received) {
        text = remove_header(&text, "connection: close");
        // In HTTP/1.0, the proxy names the opposite outcome.
        text = remove_header(&text, "connection: keep-alive");
    }
    if protocol == Protocol::Http2 && request.header("Upgrade").is_some() {
        // HAProxy draws a random key when it translates a WebSocket request to HTTP/1.1.
        text = remove_header(&text, "sec-websocket-");
    }
    let offers_h2c_first = request.header("Upgrade").is_some_and(|offer| offer.starts_with("h2c,"));
    if offers_h2c_first && head_bytes(request) > SEGMENT_BYTES {
        // HAProxy 3.0 removes `h2c` in its buffer. If the headers arrive in parts, the old value's end remains.
        text = remove_header(&text, "upgrade:");
    }
    let names_backend = request.header("Cookie").is_some_and(|cookie| cookie.contains("SRV=be"));
    let first_backend = received.iter().find(|text| text.starts_with("be"));
    if !names_backend && first_backend.is_some_and(|text| text.starts_with("be2")) {
        // Round robin may begin with either backend.
        text = swap(&swap(&text, "be1", "be2"), "192.0.2.11", "192.0.2.12");
    }
    text
}

/// Replaces the random parts of an ACME challenge.
pub fn hide_challenge(text: &str, token: &str, response: &str) -> String {
    text.replace(response, ACME_RESPONSE).replace(token, ACME_TOKEN)
}

/// Returns whether the proxy has responded by itself to a request with a body. It then closes the connection, unless
/// the whole body happens to have arrived.
pub fn is_rejected_upload(request: &Request, received: &[String]) -> bool {
    request.body_length > 0 && !received.iter().any(|text| text.starts_with("be"))
}

fn head_bytes(request: &Request) -> usize {
    let header_bytes: usize = request.headers.iter().map(|(name, value)| name.len() + value.len()).sum();
    request.target.len() + header_bytes
}

fn remove_header(text: &str, prefix: &str) -> String {
    text.split_inclusive('\n').filter(|line| !line.to_ascii_lowercase().starts_with(prefix)).collect()
}

fn swap(text: &str, one: &str, other: &str) -> String {
    text.split(one).map(|part| part.replace(other, one)).collect::<Vec<_>>().join(other)
}
