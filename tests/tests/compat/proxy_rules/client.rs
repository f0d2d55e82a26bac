//! Opens a client's connection, with the PROXY protocol and TLS where the conversation has them.

use std::io::{self, BufReader, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::sync::Arc;

use komainu_tests::http_service::issue_pem_bundle;
use komainu_tests::kit::{Client, tls};
use komainu_tests::pki::CertificateAuthority;
use rustls::client::Resumption;
use rustls::{ClientConfig, ClientConnection, StreamOwned};

use super::conversation::{ConnectionSettings, Protocol, Request, TlsSettings};
use super::http1::{self, Response};
use super::http2;
use super::sites::MAIN_HOST;

/// The certificates that both labs use.
pub struct Certificates {
    pub ca_pem: String,
    pub server_bundle: String,
    anonymous_client: Arc<ClientConfig>,
    known_client: Arc<ClientConfig>,
}

impl Certificates {
    pub fn new() -> Certificates {
        let authority = CertificateAuthority::new("web authority");
        let ca_pem = authority.certificate_pem();
        Certificates {
            server_bundle: issue_pem_bundle(&authority, "sites", "*.example.com"),
            anonymous_client: tls::trusting(&ca_pem),
            known_client: tls::trusting_and_presenting(&ca_pem, &authority.issue("anna", "anna.example.com")),
            ca_pem,
        }
    }

    fn tls_client(&self, settings: &TlsSettings, protocol: Protocol) -> ClientConnection {
        let config =
            if settings.has_client_certificate { &self.known_client } else { &self.anonymous_client };
        let mut config = ClientConfig::clone(config);
        config.resumption = Resumption::disabled();
        config.enable_sni = settings.server_name.is_some();
        config.alpn_protocols = vec![if protocol == Protocol::Http2 { "h2" } else { "http/1.1" }.into()];
        tls::client_connection(&Arc::new(config), settings.server_name.as_deref().unwrap_or(MAIN_HOST))
    }
}

/// A socket that ignores errors in sending. The proxy may respond and close before a large request is complete, and
/// the client must still read that response.
struct LenientSocket(TcpStream);

impl Read for LenientSocket {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer)
    }
}

impl Write for LenientSocket {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        Ok(self.0.write(data).unwrap_or(data.len()))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

trait Stream: Read + Write {}
impl<T: Read + Write> Stream for T {}

pub struct Connection {
    stream: BufReader<Box<dyn Stream>>,
    protocol: Protocol,
    scheme: &'static str,
    sent_requests: u32,
}

impl Connection {
    /// Connects to `vip` from the calling thread's namespace.
    pub fn open(
        vip: IpAddr,
        settings: &ConnectionSettings,
        certificates: &Certificates,
    ) -> io::Result<Connection> {
        let client = Client::new(SocketAddr::new(vip, settings.port)).source(settings.source);
        let mut socket = LenientSocket(client.tcp_socket()?);
        socket.write_all(settings.proxy_header.as_deref().unwrap_or_default().as_bytes())?;
        let stream: Box<dyn Stream> = match &settings.tls {
            Some(tls) => Box::new(StreamOwned::new(certificates.tls_client(tls, settings.protocol), socket)),
            None => Box::new(socket),
        };
        let scheme = if settings.tls.is_some() { "https" } else { "http" };
        Ok(Connection {
            stream: BufReader::new(stream),
            protocol: settings.protocol,
            scheme,
            sent_requests: 0,
        })
    }

    /// Sends `request` for `target`, and reads the response.
    pub fn exchange(&mut self, request: &Request, target: &str) -> io::Result<Response> {
        self.sent_requests += 1;
        if self.protocol != Protocol::Http2 {
            return http1::exchange(&mut self.stream, self.protocol, request, target);
        }
        if self.sent_requests == 1 {
            http2::start(self.stream.get_mut())?;
        }
        http2::exchange(&mut self.stream, 2 * self.sent_requests - 1, self.scheme, request, target)
    }
}
