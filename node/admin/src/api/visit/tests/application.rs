//! A web application whose responses come from a function.

use std::sync::Arc;

use rustls::ServerConfig;
use rustls::pki_types::PrivateKeyDer;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

/// The first byte of a TLS handshake.
const TLS_HANDSHAKE: u8 = 22;

/// The protocols on an application's port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Speaks {
    Plain,
    /// Plain HTTP gets status 400, as from nginx.
    Tls,
    /// Plain HTTP gets no response.
    TlsOrNothing,
    Both,
}

/// A request, as the application sees it.
pub(super) struct Request {
    head: String,
    pub(super) is_tls: bool,
    /// The application's own port.
    pub(super) port: u16,
}

pub(super) type Respond = fn(&Request) -> String;

impl Request {
    pub(super) fn path(&self) -> &str {
        self.head.split(' ').nth(1).unwrap()
    }

    pub(super) fn header(&self, name: &str) -> &str {
        let mut headers = self.head.lines().filter_map(|line| line.split_once(": "));
        headers.find(|(found, _)| found.eq_ignore_ascii_case(name)).unwrap_or_default().1
    }

    /// Returns the scheme and host that the client has used.
    pub(super) fn origin(&self) -> String {
        let scheme = if self.is_tls { "https" } else { self.header("x-forwarded-proto") };
        format!("{scheme}://{}", self.header("host"))
    }
}

pub(super) fn reply(status: u16, headers: &str, body: &str) -> String {
    format!(
        "HTTP/1.1 {status} X\r\n{headers}Content-Type: text/html\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    )
}

pub(super) fn status(status: u16) -> String {
    reply(status, "", "")
}

pub(super) fn page(body: &str) -> String {
    reply(200, "", body)
}

pub(super) fn redirect(location: &str) -> String {
    reply(302, &format!("Location: {location}\r\n"), "")
}

/// Starts an application with a self-signed certificate for another name than the site's. Returns its port.
pub(super) async fn start(speaks: Speaks, respond: Respond) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let made = rcgen::generate_simple_self_signed(["appliance.invalid".to_owned()]).unwrap();
    let key = PrivateKeyDer::Pkcs8(made.signing_key.serialize_der().into());
    let builder = ServerConfig::builder_with_provider(Arc::new(komainu_system::tls::crypto_provider()));
    let builder = builder.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    let tls =
        TlsAcceptor::from(Arc::new(builder.with_single_cert(vec![made.cert.der().clone()], key).unwrap()));
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let tls = tls.clone();
            tokio::spawn(async move {
                let mut first = [0];
                stream.peek(&mut first).await?;
                match (speaks, first == [TLS_HANDSHAKE]) {
                    (Speaks::Plain, true) => stream.write_all(status(400).as_bytes()).await,
                    (Speaks::Tls, false) => serve(stream, false, port, |_| status(400)).await,
                    (Speaks::TlsOrNothing, false) => Ok(()),
                    (_, true) => serve(tls.accept(stream).await?, true, port, respond).await,
                    (_, false) => serve(stream, false, port, respond).await,
                }
            });
        }
    });
    port
}

async fn serve(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    is_tls: bool,
    port: u16,
    respond: Respond,
) -> std::io::Result<()> {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await?);
    }
    let request = Request { head: String::from_utf8_lossy(&head).into_owned(), is_tls, port };
    let response = if request.head.starts_with("GET ") { respond(&request) } else { status(400) };
    stream.write_all(response.as_bytes()).await?;
    if response.contains("text/event-stream") {
        let _ = stream.read_u8().await;
    }
    stream.shutdown().await
}
