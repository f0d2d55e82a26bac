//! The backends of the benchmarks.

use std::fs;
use std::net::SocketAddr;
use std::process::Command;

use anyhow::Result;
use komainu_lab::topology::SERVICE_SEGMENT;
use komainu_lab::{Lab, Process};

use crate::nginx::start_nginx;

/// The backend answers a request that has this header with the status 500.
pub const FAILURE_HEADER: &str = "x-fail";
pub const SERVER_PORT: u16 = 9000;
/// Size of a response body in bytes.
const BODY_LENGTH: usize = 1000;
/// The path under which [`start_web_server`] serves a file of [`FILE_LENGTH`] bytes.
pub const FILE_PATH: &str = "/file";
const FILE_LENGTH: usize = 1_000_000;

pub fn backend_address(lab: &Lab) -> SocketAddr {
    SocketAddr::new(lab.host("be1").ipv4_address(SERVICE_SEGMENT), SERVER_PORT)
}

/// Starts a backend that uses as little CPU time as possible: HAProxy with a fixed response.
pub fn start_backend(lab: &Lab) -> Result<Process> {
    let host = lab.host("be1");
    let config = format!(
        "defaults\n  mode http\n  timeout client 60s\nfrontend a\n  bind {}:{SERVER_PORT}\n  \
         http-request return status 500 if {{ req.hdr({FAILURE_HEADER}) -m found }}\n  \
         http-request return status 200 content-type text/plain string {}\n",
        host.ipv4_address(SERVICE_SEGMENT),
        "x".repeat(BODY_LENGTH)
    );
    let file = lab.dir().join("server.cfg");
    fs::write(&file, config)?;
    let mut haproxy = Command::new("/usr/sbin/haproxy");
    haproxy.args(["-db", "-f"]).arg(file);
    Ok(host.start_process("server", haproxy, &lab.dir().join("server.log"))?)
}

/// Starts nginx with a fixed small response and a large file.
pub fn start_web_server(lab: &Lab) -> Result<Vec<Process>> {
    let file = lab.dir().join("file");
    fs::write(&file, vec![b'x'; FILE_LENGTH])?;
    let server = format!(
        "server {{ listen {SERVER_PORT} reuseport; sendfile on;\n\
         location / {{ return 200 {}; }}\n\
         location = {FILE_PATH} {{ alias {}; }} }}",
        "x".repeat(BODY_LENGTH),
        file.display()
    );
    start_nginx(lab, "be1", &server)
}
