//! The `tcp` check, which passes if the handshake completes.

use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::Instant;

use super::endpoint::CheckEndpoint;
use super::outcome::{ElapsedTime, describe_io_error};

/// The PROXY protocol header for the balancer's own connections: version 2, command LOCAL and no
/// addresses (section 2.2 of the specification).
const PROXY_LOCAL_HEADER: &[u8; 16] = b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0";

pub(super) async fn probe(server: &CheckEndpoint<'_>) -> Result<String, String> {
    let started = Instant::now();
    connect(server).await?;
    Ok(format!("connected in {}", ElapsedTime::since(started)))
}

/// Opens a TCP connection, and sends the PROXY protocol header if the backend expects it.
pub(super) async fn connect(server: &CheckEndpoint<'_>) -> Result<TcpStream, String> {
    let mut stream = server.connect().await.map_err(|e| describe_io_error(&e))?;
    // Detect a socket that has connected to itself. This happens if a check targets a closed local
    // port and the kernel picks the same port as the source (simultaneous open, RFC 9293 §3.5).
    if stream.local_addr().ok() == Some(server.address) {
        return Err("connection refused".to_owned());
    }
    if server.proxy_protocol {
        stream.write_all(PROXY_LOCAL_HEADER).await.map_err(|e| describe_io_error(&e))?;
    }
    Ok(stream)
}
