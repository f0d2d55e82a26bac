//! The HTTP/1.1 messages that clients and backends exchange in every mode.

use std::io;
use std::str::FromStr;

use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::net::TcpStream;

pub type Stream = BufReader<TcpStream>;

/// The page that an HTTP health check requests.
pub const CHECK_PATH: &str = "/healthz";
/// The request header with the request's number.
pub const ID_HEADER: &str = "x-id";
/// The request header with the time that the page takes.
pub const WORK_HEADER: &str = "x-work-ms";
/// The request header with the page's status.
pub const STATUS_HEADER: &str = "x-status";
/// The response header with the backend's index. Only a backend that has run the page sets it.
pub const BACKEND_HEADER: &str = "x-backend";

/// The start line and the headers of a request or a response.
pub struct Head(String);

impl Head {
    /// Reads a head. The end of the stream is an error.
    pub async fn read(stream: &mut Stream) -> io::Result<Head> {
        let mut text = String::new();
        while !text.ends_with("\r\n\r\n") {
            if stream.read_line(&mut text).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(Head(text))
    }

    /// Reads and discards the body that follows this head.
    pub async fn skip_body(&self, stream: &mut Stream) -> io::Result<()> {
        stream.read_exact(&mut vec![0; self.header("content-length").unwrap_or(0)]).await.map(drop)
    }

    pub fn is_post(&self) -> bool {
        self.0.starts_with("POST ")
    }

    pub fn is_health_check(&self) -> bool {
        self.0.split(' ').nth(1) == Some(CHECK_PATH)
    }

    pub fn is_visit(&self) -> bool {
        self.header::<String>("user-agent").is_some_and(|agent| agent.contains("komainu-visit"))
    }

    pub fn status(&self) -> Option<u16> {
        self.0.split(' ').nth(1)?.parse().ok()
    }

    pub fn header<T: FromStr>(&self, name: &str) -> Option<T> {
        let mut headers = self.0.lines().filter_map(|line| line.split_once(':'));
        headers.find(|(key, _)| key.eq_ignore_ascii_case(name))?.1.trim().parse().ok()
    }
}
