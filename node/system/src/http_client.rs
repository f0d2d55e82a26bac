//! The HTTP client for webhooks, ACME and OpenID Connect. It opens one connection per request, and follows no
//! redirects.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;
use std::{io, iter};

use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::header::{HeaderValue, USER_AGENT};
use hyper::{Request, Response, Uri};
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::{Connect, HttpConnector};
use hyper_util::client::proxy::matcher::Intercept;
use hyper_util::rt::TokioExecutor;
use rustls::pki_types::CertificateDer;
use rustls::{ClientConfig, RootCertStore};

use crate::{outbound_proxy, trust_store};

type BoxedError = Box<dyn Error + Send + Sync>;

/// The connect timeout. If the host has several addresses of one IP version, each address gets a
/// share of this time.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum size of the status line and headers of a response.
const MAX_RESPONSE_HEADER_BYTES: usize = 64 << 10;

/// The reason why a request got no response. It never contains the URL's path, which may be secret.
#[derive(Debug)]
pub struct RequestError {
    /// The message for the user.
    pub message: String,
    /// Whether the client rejected the server's certificate.
    pub is_invalid_certificate: bool,
}

/// An HTTP/1.1 client for `https` and `http` URLs.
#[derive(Clone, Debug)]
pub struct HttpClient(Arc<ClientConfig>);

impl HttpClient {
    /// Creates a client that trusts servers whose certificates chain to one of `roots`.
    ///
    /// # Errors
    /// Fails if `roots` contains certificates, but none of them is usable.
    pub fn new(roots: Vec<CertificateDer<'static>>) -> Result<HttpClient, String> {
        let mut store = RootCertStore::empty();
        if let (0, 1..) = store.add_parsable_certificates(roots) {
            return Err("none of the given CA certificates is usable".to_owned());
        }
        let tls = ClientConfig::builder_with_provider(Arc::new(crate::tls::crypto_provider()))
            .with_safe_default_protocol_versions()
            .map_err(|error| error.to_string())?
            .with_root_certificates(store)
            .with_no_client_auth();
        Ok(HttpClient::with_tls(tls))
    }

    /// Creates a client with its own rules for certificates.
    pub fn with_tls(tls: ClientConfig) -> HttpClient {
        HttpClient(Arc::new(tls))
    }

    /// Sends a request and returns the response. If `max_body` is `None`, the body is not read.
    ///
    /// # Errors
    /// Fails if there is no valid response within `timeout`, or its body exceeds `max_body` bytes.
    pub async fn send(
        &self,
        mut request: Request<Bytes>,
        timeout: Duration,
        max_body: Option<usize>,
    ) -> Result<Response<Bytes>, RequestError> {
        let agent = HeaderValue::from_static(concat!("komainu/", env!("CARGO_PKG_VERSION")));
        request.headers_mut().insert(USER_AGENT, agent);
        let proxy = outbound_proxy::proxy_for(request.uri());
        let exchange = async {
            let (head, body) = self.send_through(proxy.as_ref(), request.map(Full::new)).await?.into_parts();
            let body = match max_body {
                Some(limit) => Limited::new(body, limit).collect().await?.to_bytes(),
                None => Bytes::new(),
            };
            Ok::<_, BoxedError>(Response::from_parts(head, body))
        };
        let result = tokio::time::timeout(timeout, exchange).await;
        let result =
            result.unwrap_or_else(|_| Err(format!("no response within {} s", timeout.as_secs()).into()));
        result.map_err(|error| {
            let mut error = to_request_error(&*error);
            if let Some(proxy) = proxy.as_ref().and_then(|proxy| proxy.uri().authority()) {
                error.message += &format!(" (through the outbound proxy {proxy})");
            }
            error
        })
    }

    async fn send_through(
        &self,
        proxy: Option<&Intercept>,
        request: Request<Full<Bytes>>,
    ) -> Result<Response<Incoming>, BoxedError> {
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
        let Some(proxy) = proxy else {
            return send_with(HttpsConnector::from((tcp, self.0.clone())), request).await;
        };
        let proxy = proxy.clone();
        let tunnel = tower::service_fn(move |target: Uri| {
            Box::pin(outbound_proxy::open_tunnel(tcp.clone(), proxy.clone(), target))
        });
        send_with(HttpsConnector::from((tunnel, self.0.clone())), request).await
    }
}

async fn send_with(
    connector: impl Connect + Clone + Send + Sync + 'static,
    request: Request<Full<Bytes>>,
) -> Result<Response<Incoming>, BoxedError> {
    let client = Client::builder(TokioExecutor::new())
        .pool_max_idle_per_host(0)
        .http1_max_buf_size(MAX_RESPONSE_HEADER_BYTES)
        // Simple webhook receivers depend on the case of header names, or send malformed headers.
        .http1_title_case_headers(true)
        .http1_ignore_invalid_headers_in_responses(true)
        .build(connector);
    Ok(client.request(request).await?)
}

fn to_request_error(error: &(dyn Error + 'static)) -> RequestError {
    // Unwrap `io::Error` explicitly, because its `source` method skips the error that it wraps.
    let causes = iter::successors(Some(error), |&error| match error.downcast_ref::<io::Error>() {
        Some(error) => error.get_ref().map(|inner| inner as &(dyn Error + 'static)),
        None => error.source(),
    });
    // The outermost error from hyper only names the failed step, as in "client error (Connect)".
    let is_wrapper = error.is::<hyper_util::client::legacy::Error>() && error.source().is_some();
    let mut texts: Vec<String> = causes.clone().skip(is_wrapper.into()).map(ToString::to_string).collect();
    texts.dedup();
    let tls = causes.clone().find_map(|cause| cause.downcast_ref::<rustls::Error>());
    let prefix = if tls.is_some() { "TLS error: " } else { "" };
    RequestError {
        message: trust_store::explain_ca_certificate_error(format!("{prefix}{}", texts.join(": "))),
        is_invalid_certificate: matches!(tls, Some(rustls::Error::InvalidCertificate(_))),
    }
}
