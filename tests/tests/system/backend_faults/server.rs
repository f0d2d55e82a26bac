//! A backend that fails on demand. It speaks HTTP over TCP, and answers datagrams.

use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use komainu_lab::Host;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::oneshot;

/// The TCP and UDP port of every server.
pub const BACKEND_PORT: u16 = 2600;
/// A UDP port on which the servers receive but never answer.
pub const ONE_WAY_PORT: u16 = 2601;
const LONG_POLL_TIME: Duration = Duration::from_secs(20);

/// How a server treats ordinary requests. Unless it says otherwise, the check on `/healthz` passes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Behaviour {
    #[default]
    Healthy,
    ServerErrors,
    Hangs,
    /// Closes each connection without a response.
    Closes,
    /// Responds after this time.
    Slow(Duration),
    /// Responds to nothing until this time, not even to the check.
    PausedUntil(Instant),
    /// Serves its clients, but fails the check.
    FailsCheck,
}

#[derive(Default)]
struct Shared {
    behaviour: Behaviour,
    /// The request lines of all requests except the checks.
    requests: Vec<String>,
}

pub struct FaultyServer {
    name: String,
    address: IpAddr,
    shared: Arc<Mutex<Shared>>,
    running: Option<(oneshot::Sender<()>, JoinHandle<()>)>,
}

impl FaultyServer {
    pub fn start(host: &Host, segment: &str) -> FaultyServer {
        let (name, address) = (host.name().to_owned(), host.ipv4_address(segment));
        let mut server = FaultyServer { name, address, shared: Arc::default(), running: None };
        server.restart(host);
        server
    }

    pub fn behave(&self, behaviour: Behaviour) {
        self.shared.lock().unwrap().behaviour = behaviour;
    }

    /// Returns the request lines that contain `text`.
    pub fn requests_with(&self, text: &str) -> Vec<String> {
        self.shared.lock().unwrap().requests.iter().filter(|line| line.contains(text)).cloned().collect()
    }

    /// Closes all sockets, as the kernel does when a process is killed.
    pub fn kill(&mut self) {
        if let Some((stop, thread)) = self.running.take() {
            drop(stop);
            thread.join().unwrap();
        }
    }

    pub fn restart(&mut self, host: &Host) {
        self.kill();
        let (name, address, shared) = (self.name.clone(), self.address, self.shared.clone());
        let (runtime, (listener, udp, one_way)) = host.run_in_namespace(|| {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            let sockets = runtime.block_on(async {
                let listener = TcpListener::bind((Ipv6Addr::UNSPECIFIED, BACKEND_PORT)).await.unwrap();
                let udp = UdpSocket::bind((address, BACKEND_PORT)).await.unwrap();
                (listener, udp, UdpSocket::bind((address, ONE_WAY_PORT)).await.unwrap())
            });
            (runtime, sockets)
        });
        let (stop, mut stopped) = oneshot::channel::<()>();
        let serve = async move {
            let (mut datagram, mut ignored) = ([0; 512], [0; 512]);
            loop {
                tokio::select! {
                    _ = &mut stopped => return,
                    Ok((stream, _)) = listener.accept() => {
                        tokio::spawn(respond(stream, name.clone(), shared.clone()));
                    }
                    Ok((_, client)) = udp.recv_from(&mut datagram) => {
                        let _ = udp.send_to(name.as_bytes(), client).await;
                    }
                    _ = one_way.recv(&mut ignored) => {}
                }
            }
        };
        self.running = Some((stop, std::thread::spawn(move || runtime.block_on(serve))));
    }
}

impl Drop for FaultyServer {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Serves one request. On every backend, `/fail` fails, `/missing` is not found, `/poll` waits, and
/// `/close` gets no response. After `/keep`, the connection stays open until the next request arrives,
/// as if the server closed an idle connection at that moment. `/not-on-NAME` fails on one backend.
async fn respond(stream: TcpStream, name: String, shared: Arc<Mutex<Shared>>) -> std::io::Result<()> {
    let mut lines = BufReader::new(stream).lines();
    let Some(request) = lines.next_line().await? else { return Ok(()) };
    while lines.next_line().await?.is_some_and(|line| !line.is_empty()) {}
    let is_check = request.contains(" /healthz");
    let behaviour = {
        let mut shared = shared.lock().unwrap();
        shared.requests.extend((!is_check).then(|| request.clone()));
        match (shared.behaviour, is_check) {
            (Behaviour::FailsCheck, true) => Behaviour::ServerErrors,
            (behaviour @ Behaviour::PausedUntil(_), _) | (behaviour, false) => behaviour,
            (_, true) => Behaviour::Healthy,
        }
    };
    match behaviour {
        Behaviour::Hangs => return lines.next_line().await.map(drop),
        Behaviour::Slow(delay) => tokio::time::sleep(delay).await,
        Behaviour::PausedUntil(end) => tokio::time::sleep_until(end.into()).await,
        _ => {}
    }
    if behaviour == Behaviour::Closes || request.contains(" /close") {
        return Ok(());
    }
    if request.contains(" /keep") {
        lines.get_mut().get_mut().write_all(b"HTTP/1.1 200 X\r\nContent-Length: 0\r\n\r\n").await?;
        return lines.next_line().await.map(drop);
    }
    if request.contains(" /poll") {
        tokio::time::sleep(LONG_POLL_TIME).await;
    }
    let fails = request.contains(" /fail") || request.contains(&format!(" /not-on-{name}"));
    let status = if behaviour == Behaviour::ServerErrors || fails { 500 } else { 200 };
    let status = if request.contains(" /missing") { 404 } else { status };
    let response =
        format!("HTTP/1.1 {status} X\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{name}", name.len());
    lines.get_mut().get_mut().write_all(response.as_bytes()).await
}
