//! Exchanges HTTP/1 messages, without validating them.

use std::fmt::Write as _;
use std::hash::{DefaultHasher, Hasher};
use std::io::{self, BufRead, BufReader, Read, Write};

use komainu_tests::kit::Message;

use super::conversation::{Protocol, Request};

/// A longer body is shown as its length and a hash.
const MAX_SHOWN_BODY_BYTES: usize = 200;

/// A response, as the client has received it.
pub struct Response {
    /// The status line, the headers and the body.
    pub text: String,
    pub ends_connection: bool,
}

/// Returns a body in which a lost or repeated part is noticed.
pub fn generate_body(length: usize) -> Vec<u8> {
    let mut body = b"abcdefghijklmnopqrstuvw".repeat(length.div_ceil(23));
    body.truncate(length);
    body
}

pub fn describe_body(body: &[u8]) -> String {
    if body.len() <= MAX_SHOWN_BODY_BYTES {
        return body.escape_ascii().to_string();
    }
    let mut hasher = DefaultHasher::new();
    hasher.write(body);
    format!("{} bytes with the hash {:x}", body.len(), hasher.finish())
}

/// Returns the message with the lines of `head`, a header for the framing, and a generated body.
pub fn encode_with_body(head: &str, length: usize, is_chunked: bool) -> Vec<u8> {
    let body = generate_body(length);
    if !is_chunked {
        return [format!("{head}Content-Length: {length}\r\n\r\n").as_bytes(), &body].concat();
    }
    let start = format!("{head}Transfer-Encoding: chunked\r\n\r\n{length:x}\r\n");
    [start.as_bytes(), &body, b"\r\n0\r\n\r\n"].concat()
}

/// Sends `request` for `target`, and reads the response.
pub fn exchange(
    stream: &mut BufReader<impl Read + Write>,
    protocol: Protocol,
    request: &Request,
    target: &str,
) -> io::Result<Response> {
    let is_old = protocol == Protocol::Http10;
    let mut head = format!("{} {target} HTTP/1.{}\r\n", request.method, u8::from(!is_old));
    for (name, value) in &request.headers {
        let _ = write!(head, "{name}: {value}\r\n");
    }
    let message = match request.body_length {
        0 => (head + "\r\n").into_bytes(),
        length => encode_with_body(&head, length, request.is_chunked && !is_old),
    };
    stream.get_mut().write_all(&message)?;
    stream.get_mut().flush()?;
    read_response(stream, request, is_old)
}

fn read_response(stream: &mut impl BufRead, request: &Request, is_old: bool) -> io::Result<Response> {
    let mut text = String::new();
    let mut response = Message::read_head(stream)?;
    while response.status() == 103 {
        text += &response.head;
        response = Message::read_head(stream)?;
    }
    let has_known_length = match response.status() {
        101 => false,
        200..300 if request.method == "CONNECT" => false,
        _ if request.method == "HEAD" => true,
        204 | 304 => true,
        _ => response.read_body(stream)?,
    };
    if !has_known_length {
        // A reset ends the body as well as a close does.
        let _ = stream.read_to_end(&mut response.body);
    }
    let connection = response.header("Connection").unwrap_or_default().to_ascii_lowercase();
    let asked_to_close = request.header("Connection") == Some("close");
    let ends_connection = !has_known_length
        || asked_to_close
        || connection == "close"
        || (is_old && connection != "keep-alive");
    Ok(Response { text: text + &response.head + &describe_body(&response.body), ends_connection })
}
