//! Sends the request of a health check in HTTP/2, for backends that speak nothing else.

use std::error::Error as _;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::Pin;

use hyper::Request;
use hyper::body::Body as _;
use hyper::client::conn::http2::{self, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use komainu_proto::domain::HealthCheck;
use komainu_proto::http::split_header;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::JoinSet;

use super::body::{MAX_BODY_BYTES, expects_body};
use super::request::percent_encoded;

/// Returns the status and the body in the syntax of HTTP/1, or `None` if the backend has reset the request's stream.
pub(super) async fn exchange(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    address: SocketAddr,
    uses_tls: bool,
    check: &HealthCheck,
) -> Result<Option<Vec<u8>>, String> {
    let request = build_request(address, uses_tls, check)?;
    let (sender, connection) =
        http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await.map_err(|e| describe_error(&e))?;
    // Dropping the set closes the connection.
    let mut tasks = JoinSet::new();
    tasks.spawn(connection);
    match read_response(sender, request, expects_body(check)).await {
        Ok(response) => Ok(Some(response)),
        // hyper offers no method that tells a reset stream from a broken connection.
        Err(error) if describe_error(&error).contains("stream error received") => Ok(None),
        Err(error) => Err(describe_error(&error)),
    }
}

fn build_request(
    address: SocketAddr,
    uses_tls: bool,
    check: &HealthCheck,
) -> Result<Request<String>, String> {
    let scheme = if uses_tls { "https" } else { "http" };
    let host = check.host.clone().unwrap_or_else(|| address.to_string());
    let mut request = Request::builder()
        .method(check.method.as_deref().unwrap_or("GET"))
        .uri(format!("{scheme}://{host}{}", percent_encoded(&check.path)));
    for (name, value) in check.headers.iter().filter_map(|line| split_header(line)) {
        request = request.header(name, value.as_bytes());
    }
    if request.headers_ref().is_some_and(|headers| !headers.contains_key("user-agent")) {
        request = request.header("user-agent", concat!("komainu/", env!("CARGO_PKG_VERSION")));
    }
    request.body(check.body.clone().unwrap_or_default()).map_err(|error| format!("invalid request: {error}"))
}

async fn read_response(
    mut sender: SendRequest<String>,
    request: Request<String>,
    needs_body: bool,
) -> hyper::Result<Vec<u8>> {
    let (head, mut body) = sender.send_request(request).await?.into_parts();
    let mut content = Vec::new();
    while needs_body && content.len() < MAX_BODY_BYTES {
        let Some(frame) = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await else { break };
        content.extend(frame?.into_data().unwrap_or_default());
    }
    Ok([format!("HTTP/1.1 {}\r\n\r\n", head.status).into_bytes(), content].concat())
}

fn describe_error(error: &hyper::Error) -> String {
    format!("HTTP/2: {}", error.source().map_or_else(|| error.to_string(), ToString::to_string))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_value_may_be_outside_ascii() {
        let check = HealthCheck { headers: vec!["X-Site: Zürich".to_owned()], ..HealthCheck::default() };
        let request = build_request(([192, 0, 2, 1], 80).into(), false, &check).unwrap();
        assert_eq!(request.headers()["x-site"].as_bytes(), "Zürich".as_bytes());
    }
}
