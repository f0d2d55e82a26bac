//! The backends. They record every request, so that one that arrives twice shows.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use komainu_lab::Lab;
use komainu_tests::kit::{Backend, Behaviour, Connection};
use komainu_tests::tunnel_endpoint::TunnelEndpoint;
use komainu_tests::vip;

use super::site::{SERVICE_PORT, Site};

/// Servers accept data in a SYN without a cookie, which would differ between the backends.
const FAST_OPEN_FOR_ALL_LISTENERS: &str = "1538";
/// A connection whose client has gone ends after this time.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(40);

/// Asks for `response_len` bytes after `delay_ms`. Each byte of the response is the low byte of `connection`.
#[derive(Clone, Copy)]
pub struct Request {
    pub connection: u32,
    pub number: u32,
    pub delay_ms: u32,
    pub response_len: u32,
    pub server_closes: bool,
}

impl Request {
    const LEN: usize = 20;

    pub fn to_bytes(self) -> Vec<u8> {
        let words =
            [self.connection, self.number, self.delay_ms, self.response_len, self.server_closes.into()];
        words.iter().flat_map(|word| word.to_be_bytes()).collect()
    }

    fn from_bytes(bytes: &[u8; Request::LEN]) -> Request {
        let word = |n: usize| u32::from_be_bytes(bytes[4 * n..4 * n + 4].try_into().unwrap());
        Request {
            connection: word(0),
            number: word(1),
            delay_ms: word(2),
            response_len: word(3),
            server_closes: word(4) != 0,
        }
    }
}

/// The backend and the time of each delivery, by connection and request.
type Deliveries = Mutex<BTreeMap<(u32, u32), Vec<(&'static str, Instant)>>>;

pub struct Servers {
    deliveries: Arc<Deliveries>,
    _backends: Vec<Backend>,
    _tunnels: Vec<TunnelEndpoint>,
}

impl Servers {
    pub fn start(lab: &Lab, site: &Site) -> Result<Servers> {
        let mut tunnels = Vec::new();
        let mut backends = Vec::new();
        let deliveries = Arc::new(Deliveries::default());
        for (index, name) in site.backend_names().into_iter().enumerate() {
            let host = lab.host(name);
            host.set_sysctl("ipv4/tcp_fastopen", FAST_OPEN_FOR_ALL_LISTENERS)?;
            if site.mode == "tunnel" {
                tunnels.push(TunnelEndpoint::open(host, [vip(0), vip(1)])?);
            }
            let any: IpAddr =
                if site.is_ipv6 { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() };

            let own_address = SocketAddr::new(site.backend_address(host), SERVICE_PORT);
            let udp_address = if site.has_direct_return() { site.service_address() } else { own_address };
            let counted = Arc::clone(&deliveries);
            let tcp = Behaviour::tcp(move |connection| serve(connection, name, &counted));
            // The reply has the datagram's only byte and the number of the backend.
            let udp = Behaviour::udp(move |datagram| Some(vec![*datagram.first()?, index as u8]));
            for (address, behaviour) in [(SocketAddr::new(any, SERVICE_PORT), tcp), (udp_address, udp)] {
                backends.push(host.run_in_namespace(|| Backend::start(address, behaviour))?);
            }
        }
        Ok(Servers { deliveries, _backends: backends, _tunnels: tunnels })
    }

    /// Describes a repeated request of each connection that has one.
    pub fn repeated_requests(&self) -> BTreeMap<u32, String> {
        let mut repeated = BTreeMap::new();
        for ((connection, number), copies) in self.deliveries.lock().unwrap().iter() {
            if let [(first, first_at), (second, second_at), ..] = copies[..] {
                let delay = second_at - first_at;
                repeated.insert(
                    *connection,
                    format!("request {number} reached {first}, and {second} {delay:.1?} later"),
                );
            }
        }
        repeated
    }
}

fn serve(stream: &mut Connection, backend: &'static str, deliveries: &Deliveries) -> io::Result<()> {
    stream.socket().set_read_timeout(Some(CLIENT_TIMEOUT))?;
    loop {
        let mut bytes = [0; Request::LEN];
        stream.read_exact(&mut bytes)?;
        let request = Request::from_bytes(&bytes);
        let key = (request.connection, request.number);
        deliveries.lock().unwrap().entry(key).or_default().push((backend, Instant::now()));
        thread::sleep(Duration::from_millis(request.delay_ms.into()));
        stream.write_all(&vec![request.connection as u8; request.response_len as usize])?;
        if request.server_closes {
            return Ok(());
        }
    }
}
