//! The requests of each row, as a command of `wrk` or `h2load`.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::Result;
use komainu_tests::vip;

use crate::backend::FILE_PATH;
use crate::load::CONCURRENT_CONNECTIONS;

/// The port of the service in mode `tcp`.
pub const TCP_PORT: u16 = 8000;
/// The port of the service in mode `nat`.
pub const NAT_PORT: u16 = 8001;
/// The headers of a browser, apart from `Host` and `Connection`.
const BROWSER_HEADERS: [&str; 9] = [
    "User-Agent: Mozilla/5.0 (X11; Linux x86_64; rv:128.0) Gecko/20100101 Firefox/128.0",
    "Accept: text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8",
    "Accept-Language: en-US,en;q=0.5",
    "Accept-Encoding: gzip, deflate, br, zstd",
    "Referer: https://www.example.com/products/",
    "Cookie: session=4f9d2c7a1b8e4d3f9a6c5e2b7d1f8a3c; theme=dark",
    "Sec-Fetch-Dest: document",
    "Sec-Fetch-Mode: navigate",
    "Sec-Fetch-Site: same-origin",
];
const PAGE_PATH: &str = "/products/list?page=2";
/// HTTP/2 has as many concurrent requests as HTTP/1.1, on fewer connections.
const HTTP2_CONCURRENCY: [&str; 2] = ["--clients=8", "--max-concurrent-streams=4"];
/// A script for `wrk` that requests the hosts in its arguments in turn.
const SPREAD_SCRIPT: &str = "
local requests, sent = {}, 0
function init(hosts)
  for i, host in ipairs(hosts) do
    wrk.headers['Host'] = host
    requests[i] = wrk.format()
  end
end
function request()
  sent = sent + 1
  return requests[sent % #requests + 1]
end
";

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Workload {
    Http,
    Https,
    /// HTTP/2 with TLS.
    Http2,
    /// One HTTP request per connection.
    Close,
    /// The same through mode `nat`.
    NatClose,
    /// HTTPS to all sites in turn. The other workloads request the last site.
    Spread,
    File,
    HttpsFile,
    /// HTTP through mode `tcp`.
    Tcp,
    TcpClose,
    TcpFile,
}

pub fn host_name(site: usize) -> String {
    format!("site{site}.example.com")
}

impl Workload {
    /// Returns the command that generates this load for `seconds`. It may need a file in `directory`.
    pub fn command(self, directory: &Path, site_count: usize, seconds: usize) -> Result<Command> {
        let host = host_name(site_count - 1);
        let mut command = Command::new(if self == Workload::Http2 { "h2load" } else { "wrk" });
        if self == Workload::Http2 {
            command.args(HTTP2_CONCURRENCY).args(["-H", &format!(":authority: {host}")]);
        } else {
            command.args(["-c", CONCURRENT_CONNECTIONS, "-H", &format!("Host: {host}")]);
            command.args([
                "-H",
                if matches!(self, Workload::Close | Workload::NatClose | Workload::TcpClose) {
                    "Connection: close"
                } else {
                    "Connection: keep-alive"
                },
            ]);
        }
        command.args(["--threads=1", &format!("--duration={seconds}s")]);
        command.args(BROWSER_HEADERS.iter().flat_map(|line| ["-H", line])).arg(self.url());
        if self == Workload::Spread {
            let script = directory.join("spread.lua");
            fs::write(&script, SPREAD_SCRIPT)?;
            command.arg("-s").arg(script).arg("--").args((0..site_count).map(host_name));
        }
        Ok(command)
    }

    fn url(self) -> String {
        let (scheme, port, path) = match self {
            Workload::Http | Workload::Close => ("http", 80, PAGE_PATH),
            Workload::Https | Workload::Http2 | Workload::Spread => ("https", 443, PAGE_PATH),
            Workload::File => ("http", 80, FILE_PATH),
            Workload::HttpsFile => ("https", 443, FILE_PATH),
            Workload::NatClose => ("http", NAT_PORT, PAGE_PATH),
            Workload::Tcp | Workload::TcpClose => ("http", TCP_PORT, PAGE_PATH),
            Workload::TcpFile => ("http", TCP_PORT, FILE_PATH),
        };
        format!("{scheme}://{}:{port}{path}", vip(0))
    }
}
