//! TLS passthrough: the backends terminate TLS themselves. The proxy may still terminate TLS for
//! other hosts on the same VIP and port.
//!
//! A TCP frontend reads only the server name (SNI) from the ClientHello. It passes the connection
//! either to the backends of that name, or through an [`InterFrontendSocket`] to the HTTP frontend. The
//! PROXY protocol carries the client's address across that socket.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs::{self, OpenOptions, Permissions};
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::os::unix::net::UnixListener;
use std::path::Path;

use super::address_lists::render_acl;
use super::model::{Listener, RouteTarget};
use super::process;
use super::routes::{append_map_entry, target_name};

/// Maximum number of connections in all SNI frontends together. A connection counts a second time
/// if it continues to the HTTP frontend for TLS termination. This limit is therefore below
/// HAProxy's global connection limit.
const MAX_CONNECTIONS: usize = 30_000;
/// Maximum number of connections in one SNI frontend.
const MAX_CONNECTIONS_PER_FRONTEND: usize = 15_000;

/// The sockets and files of the frontend that routes by server name.
pub struct SniFrontend<'a> {
    /// Index of the listener.
    pub listener_index: usize,
    /// The VIP and port that clients connect to.
    pub vip: SocketAddr,
    /// The listening socket, as an argument of `bind`.
    pub bind_address: &'a str,
    /// Path of the map that [`render_passthrough_map`] returns.
    pub passthrough_map: &'a str,
    /// The `server` address of the HTTP frontend, or `None` if all hosts use passthrough.
    pub http_frontend_address: Option<&'a str>,
    /// The number of SNI frontends in the configuration.
    pub total_sni_frontends: usize,
}

/// Writes the frontend that routes connections by server name.
pub fn render_sni_frontend(out: &mut String, listener: &Listener, settings: &SniFrontend<'_>) {
    let SniFrontend {
        listener_index: number,
        vip,
        bind_address: listen,
        passthrough_map: names,
        http_frontend_address: proxy,
        total_sni_frontends: count,
    } = settings;
    let limit = (MAX_CONNECTIONS / count.max(&1)).min(MAX_CONNECTIONS_PER_FRONTEND);
    let _ = writeln!(out, "frontend names-{number}\n  mode tcp\n  maxconn {limit}\n  bind {listen}");
    render_connection_rules(out, listener, *vip);
    // HAProxy delays these conditions until the whole ClientHello has arrived.
    let _ = write!(
        out,
        "  tcp-request inspect-delay 10s\n  \
         tcp-request content reject if !{{ req.ssl_hello_type 1 }}\n  \
         tcp-request content set-var(sess.host) req.ssl_sni,lower if {{ req.ssl_sni -m found }}\n  \
         tcp-request content set-var(sess.to) var(sess.host),map_str({names})\n  \
         tcp-request content set-var(sess.domain) var(sess.host),field(2,.,0)\n  \
         tcp-request content set-var(sess.host) str(*.),concat(,sess.domain)\n  \
         tcp-request content set-var(sess.to) var(sess.host),map_str({names}) if !{{ var(sess.to) -m found }}\n"
    );
    let to_servers = "use_backend %[var(sess.to)] if { var(sess.to) -m beg service: }";
    let Some(proxy) = proxy else {
        let _ = writeln!(out, "  tcp-request content reject if !{{ var(sess.to) -m found }}\n  {to_servers}");
        return;
    };
    let _ = write!(
        out,
        "  {to_servers}\n  default_backend proxy-{number}\nbackend proxy-{number}\n  mode tcp\n  retry-on conn-failure\n  timeout server 60s\n  \
         server proxy {proxy} send-proxy-v2\n"
    );
}

/// Writes the HAProxy rules that set the source and destination addresses of a client connection.
///
/// The socket is bound to an internal address, so the destination is reset to `vip` for the PROXY
/// header that backends receive. A PROXY header from a `proxy_protocol_from` network overrides both
/// addresses.
pub fn render_connection_rules(out: &mut String, listener: &Listener, vip: SocketAddr) {
    let (family, address, port) = (if vip.is_ipv4() { "ipv4" } else { "ipv6" }, vip.ip(), vip.port());
    let _ = write!(
        out,
        "  tcp-request connection set-dst {family}({address})\n  tcp-request connection set-dst-port int({port})\n"
    );
    if render_acl(out, "sends-proxy-header", "src", &listener.proxy_protocol_sources) {
        *out += "  tcp-request connection expect-proxy layer4 if sends-proxy-header\n";
    }
}

/// Returns the map from server name to HAProxy backend, or `None` if the listener has no
/// passthrough host.
pub fn render_passthrough_map(listener: &Listener) -> Option<String> {
    // The map also lists the hosts for which HAProxy terminates TLS. Otherwise a passthrough
    // wildcard could match them.
    let hosts: BTreeMap<&str, Option<&RouteTarget>> = listener
        .routes
        .iter()
        .map(|((host, _), route)| (host.as_str(), route.default_target.as_ref()))
        .collect();
    listener.has_passthrough().then(|| {
        hosts.into_iter().fold(String::new(), |mut out, (host, to)| {
            let to = match to {
                Some(RouteTarget::Passthrough(name)) => target_name(&RouteTarget::Pool(name.clone())),
                _ => "proxy".to_owned(),
            };
            append_map_entry(&mut out, host, &to);
            out
        })
    })
}

/// A Unix socket between two frontends of the proxy. It has no name in the file system, so no other
/// process can connect to it and forge a client address.
#[derive(Debug)]
pub struct InterFrontendSocket {
    /// The socket on which the HTTP frontend accepts connections.
    pub listen_fd: OwnedFd,
    /// A path descriptor of the socket. The SNI frontend connects to its [`process::fd_path`].
    pub connect_fd: OwnedFd,
}

impl InterFrontendSocket {
    /// Creates the socket, which briefly has a name in `run_dir`.
    ///
    /// # Errors
    /// Fails if the socket cannot be created.
    pub fn new(run_dir: &Path) -> io::Result<InterFrontendSocket> {
        let name = run_dir.join("proxy-hop.sock");
        let _ = fs::remove_file(&name);
        let listener = UnixListener::bind(&name)?;
        listener.set_nonblocking(true)?;
        let connect = OpenOptions::new().read(true).custom_flags(libc::O_PATH).open(&name)?.into();
        fs::remove_file(&name)?;
        // Let all users connect to the socket, because HAProxy runs as another user.
        fs::set_permissions(process::fd_path(&connect), Permissions::from_mode(0o666))?;
        Ok(InterFrontendSocket { listen_fd: listener.into(), connect_fd: connect })
    }
}

#[cfg(test)]
mod tests {
    use super::super::model::Route;
    use super::*;

    #[test]
    fn terminated_host_takes_precedence_over_a_passthrough_wildcard() {
        let mut listener = Listener::default();
        assert_eq!(render_passthrough_map(&listener), None);
        for (host, to) in [
            ("shop.a.example", RouteTarget::Pool("shop".to_owned())),
            ("*.a.example", RouteTarget::Passthrough("own".to_owned())),
        ] {
            let route = Route { header_based_route_targets: vec![], default_target: Some(to) };
            listener.routes.insert((host.to_owned(), "/".to_owned()), route);
        }
        assert_eq!(
            render_passthrough_map(&listener).unwrap(),
            "*.a.example service:own\nshop.a.example proxy\n"
        );
    }
}
