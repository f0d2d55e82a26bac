//! Decides which requests of the [HTTP client](crate::http_client) go through the node's outbound proxy, and
//! connects through it.

use std::io;
use std::sync::OnceLock;

use hyper::{StatusCode, Uri};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use hyper_util::rt::TokioIo;
use komainu_config::node::OutboundProxy;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tower::ServiceExt;

/// A proxy would take these for its own machine.
const LOOPBACK_HOSTS: &str = "localhost,127.0.0.0/8,::1";
/// The longest response to `CONNECT`.
const MAX_RESPONSE_HEAD_BYTES: usize = 16 << 10;

static PROXY: OnceLock<(OutboundProxy, Matcher)> = OnceLock::new();

/// Sets the proxy of this process. Only the first call has an effect.
pub fn configure(proxy: &OutboundProxy) {
    PROXY.get_or_init(|| (proxy.clone(), build_matcher(proxy)));
}

/// Returns the variables that make another program use the proxy. They may contain its password.
pub fn environment() -> Vec<(&'static str, String)> {
    let Some((proxy, _)) = PROXY.get() else { return Vec::new() };
    vec![("ALL_PROXY", proxy.url.clone()), ("NO_PROXY", exceptions(proxy))]
}

/// Returns the proxy for a request to `url`.
pub(crate) fn proxy_for(url: &Uri) -> Option<Intercept> {
    let (_, matcher) = PROXY.get()?;
    matcher.intercept(url)
}

/// Connects to `target` through the proxy. The tunnel of `hyper-util` does not tell the status of a refusal.
pub(crate) async fn open_tunnel(
    tcp: HttpConnector,
    proxy: Intercept,
    target: Uri,
) -> io::Result<TokioIo<TcpStream>> {
    let mut stream = tcp.oneshot(proxy.uri().clone()).await.map_err(io::Error::other)?.into_inner();
    let default_port = if target.scheme_str() == Some("http") { 80 } else { 443 };
    let authority =
        format!("{}:{}", target.host().unwrap_or_default(), target.port_u16().unwrap_or(default_port));
    let credentials = proxy.basic_auth().and_then(|value| value.to_str().ok());
    let credentials =
        credentials.map(|value| format!("Proxy-Authorization: {value}\r\n")).unwrap_or_default();
    stream
        .write_all(
            format!("CONNECT {authority} HTTP/1.1\r\nHost: {authority}\r\n{credentials}\r\n").as_bytes(),
        )
        .await?;
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") && head.len() < MAX_RESPONSE_HEAD_BYTES {
        head.push(stream.read_u8().await?);
    }
    let status =
        head.split(|byte| b" \r".contains(byte)).nth(1).and_then(|code| StatusCode::from_bytes(code).ok());
    match status {
        Some(status) if status.is_success() && head.ends_with(b"\r\n\r\n") => Ok(TokioIo::new(stream)),
        Some(status) => {
            Err(io::Error::other(format!("the proxy has answered {status} to CONNECT {authority}")))
        }
        None => Err(io::Error::other("the proxy's response is not HTTP")),
    }
}

fn build_matcher(proxy: &OutboundProxy) -> Matcher {
    Matcher::builder().all(proxy.url.clone()).no(exceptions(proxy)).build_lossy()
}

fn exceptions(proxy: &OutboundProxy) -> String {
    proxy.exceptions.iter().fold(LOOPBACK_HOSTS.to_owned(), |all, entry| all + "," + entry)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn refusal_of_the_proxy_is_reported_with_its_status() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/", listener.local_addr().unwrap());
        let target: Uri = "https://sso.example/".parse().unwrap();
        let proxy = build_matcher(&OutboundProxy { url, exceptions: Vec::new() }).intercept(&target).unwrap();
        let refuse = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            stream.write_all(b"HTTP/1.1 403 Forbidden\r\n\r\n").await.unwrap();
            stream
        };
        let (result, _open) = tokio::join!(open_tunnel(HttpConnector::new(), proxy, target), refuse);
        assert_eq!(
            result.unwrap_err().to_string(),
            "the proxy has answered 403 Forbidden to CONNECT sso.example:443"
        );
    }

    #[test]
    fn exceptions_and_loopback_are_reached_directly() {
        let exceptions = vec!["corp.example".to_owned(), "10.0.0.0/8".to_owned()];
        let matcher = build_matcher(&OutboundProxy { url: "http://proxy:3128/".to_owned(), exceptions });
        let is_proxied =
            |host: &str| matcher.intercept(&format!("https://{host}/").parse().unwrap()).is_some();
        assert_eq!(["sso.corp.example", "10.1.2.3:8443", "localhost", "[::1]"].map(is_proxied), [false; 4]);
        assert_eq!(["othercorp.example", "192.0.2.1"].map(is_proxied), [true; 2]);
    }
}
