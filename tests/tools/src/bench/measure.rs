//! Traffic senders and receivers for the end-to-end benchmarks. Every rate is measured at the
//! receiver.

use std::fs::{self, File};
use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use komainu_lab::Lab;
use nix::sched::{CpuSet, sched_getaffinity, sched_setaffinity};
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::sendfile::sendfile64;
use nix::sys::socket::{setsockopt, sockopt};
use nix::unistd::Pid;
use socket2::{Domain, Protocol, Socket, Type};

use super::paths::NetworkPath;

/// Bytes per send or read call, typical for a file server.
const SOCKET_IO_CHUNK_BYTES: usize = 256 * 1024;
/// UDP payload size that yields a minimum-size Ethernet frame.
const UDP_PAYLOAD_LEN: usize = 18;
/// UDP receive buffer size, enough for tens of thousands of datagrams.
const RECEIVE_BUFFER_BYTES: usize = 64 << 20;
/// Number of client threads that connect concurrently.
const CLIENT_THREADS: usize = 8;
/// Number of server threads that accept connections.
const SERVER_THREADS: usize = 2;
/// Timeout for a single operation, after which the path counts as broken.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// An end-to-end measurement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Metric {
    /// Bulk transfer on one TCP connection from client to server.
    TcpBulk,
    /// Bulk transfer with both ends pinned to one CPU, which shows the total cost of the path.
    TcpBulkOneCpu,
    /// Bulk transfer on one TCP connection from server to client.
    TcpBulkToClient,
    /// One UDP flow of minimum-size frames, sent as fast as possible.
    UdpPackets,
    /// New TCP connections, each of which exchanges one byte.
    TcpConnections,
}

impl Metric {
    /// All metrics, in report order.
    pub const ALL: [Metric; 5] = [
        Metric::TcpBulk,
        Metric::TcpBulkOneCpu,
        Metric::TcpBulkToClient,
        Metric::UdpPackets,
        Metric::TcpConnections,
    ];

    /// Returns the metric's name in the results.
    pub const fn name(self) -> &'static str {
        match self {
            Metric::TcpBulk => "tcp_bulk",
            Metric::TcpBulkOneCpu => "tcp_bulk_one_processor",
            Metric::TcpBulkToClient => "tcp_bulk_back",
            Metric::UdpPackets => "udp_packets",
            Metric::TcpConnections => "tcp_connections",
        }
    }

    /// Returns the unit of the metric's values.
    pub fn unit(self) -> &'static str {
        match self {
            Metric::TcpBulk | Metric::TcpBulkOneCpu | Metric::TcpBulkToClient => "Gbit/s",
            Metric::UdpPackets => "packets/s",
            Metric::TcpConnections => "connections/s",
        }
    }

    /// Returns how many measurement rounds to run for the given value of `--runs`.
    /// Single-connection metrics vary more, so they get more rounds.
    pub fn measurement_round_count(self, runs: usize) -> usize {
        match self {
            Metric::TcpBulk | Metric::TcpBulkOneCpu | Metric::TcpBulkToClient => 2 * runs + 1,
            Metric::UdpPackets | Metric::TcpConnections => runs,
        }
    }

    /// Returns whether `path` supports this metric's traffic.
    pub fn is_supported_by(self, path: &NetworkPath) -> bool {
        self != Metric::UdpPackets || !path.tcp_only
    }

    /// Takes one measurement that lasts for `time`.
    ///
    /// # Errors
    /// Fails if the path forwards nothing or too many operations fail.
    pub fn measure(self, lab: &Lab, path: &NetworkPath, time: Duration) -> Result<f64> {
        match self {
            Metric::TcpBulk => measure_tcp_bulk(lab, path, time, BulkTransferMode::ToServer),
            Metric::TcpBulkOneCpu => measure_tcp_bulk(lab, path, time, BulkTransferMode::OnOneCpu),
            Metric::TcpBulkToClient => measure_tcp_bulk(lab, path, time, BulkTransferMode::ToClient),
            Metric::UdpPackets => measure_udp_packets(lab, path, time),
            Metric::TcpConnections => measure_tcp_connections(lab, path, time),
        }
        .with_context(|| format!("failed to measure {} through {}", self.name(), path.name))
    }
}

/// Pins the calling thread, and the threads that it starts later, to CPU 0.
pub(super) fn pin_to_first_cpu() -> Result<()> {
    pin_to_cpus(0..1)
}

/// Pins the calling thread, and the threads that it starts later, to `cpus`.
pub(super) fn pin_to_cpus(cpus: Range<usize>) -> Result<()> {
    let mut set = CpuSet::new();
    for cpu in cpus {
        set.set(cpu)?;
    }
    Ok(sched_setaffinity(Pid::from_raw(0), &set)?)
}

/// Keeps the threads of a process away from the CPU that forwards. The kernel would otherwise continue
/// forwarding on whichever thread runs there, and count that time as the thread's own.
pub(super) fn keep_off_first_cpu(pid: i32) -> Result<()> {
    let mut cpus = sched_getaffinity(Pid::from_raw(pid))?;
    cpus.unset(0)?;
    move_threads(pid, &cpus)
}

/// Moves the threads of a process to the CPU that forwards.
pub(super) fn keep_on_first_cpu(pid: i32) -> Result<()> {
    let mut cpus: CpuSet = CpuSet::new();
    cpus.set(0)?;
    move_threads(pid, &cpus)
}

fn move_threads(pid: i32, cpus: &CpuSet) -> Result<()> {
    for task in fs::read_dir(format!("/proc/{pid}/task"))? {
        let thread = Pid::from_raw(task?.file_name().to_string_lossy().parse()?);
        match sched_setaffinity(thread, cpus) {
            // The thread has ended.
            Ok(()) | Err(nix::Error::ESRCH) => {}
            Err(error) => return Err(error).context("failed to move a daemon: the benchmark needs two CPUs"),
        }
    }
    Ok(())
}

/// The direction of a bulk transfer, and whether both ends share one CPU.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BulkTransferMode {
    ToServer,
    OnOneCpu,
    ToClient,
}

fn measure_tcp_bulk(lab: &Lab, path: &NetworkPath, time: Duration, bulk: BulkTransferMode) -> Result<f64> {
    let stay = move || if bulk == BulkTransferMode::OnOneCpu { pin_to_first_cpu() } else { Ok(()) };
    let listener = lab.host(path.server_host).run_in_namespace(|| TcpListener::bind(path.listen_address))?;
    let at_client =
        lab.host("client").run_in_namespace(|| connect(path.client_address, path.target_address))?;
    let (at_server, _) = listener.accept()?;
    let ((sender, from), (mut receiver, to)) = if bulk == BulkTransferMode::ToClient {
        ((at_server, path.server_host), (at_client, "client"))
    } else {
        ((at_client, "client"), (at_server, path.server_host))
    };
    receiver.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    let sink = lab.host(to).spawn_thread("sink", move || -> Result<(u64, Duration)> {
        stay()?;
        let mut buffer = vec![0; SOCKET_IO_CHUNK_BYTES];
        let (mut bytes, mut first, mut last) = (0u64, None, Instant::now());
        loop {
            let n = receiver.read(&mut buffer)?;
            if n == 0 {
                break;
            }
            // Start the clock at the first read and do not count its bytes, because that read
            // includes the wait for the connection.
            match first {
                None => first = Some(Instant::now()),
                Some(_) => bytes += n as u64,
            }
            last = Instant::now();
        }
        Ok((bytes, last - first.context("the receiver got no data")?))
    });
    let sent = lab.host(from).run_in_namespace(move || -> Result<()> {
        stay()?;
        sender.set_write_timeout(Some(RESPONSE_TIMEOUT))?;
        // Use `sendfile` like a file server, so that the sender's copying does not dominate the
        // result.
        let mut file = File::from(memfd_create("bulk", MFdFlags::empty())?);
        file.write_all(&[0x5a; SOCKET_IO_CHUNK_BYTES])?;
        let end = Instant::now() + time;
        while Instant::now() < end {
            let mut at = 0;
            while at < SOCKET_IO_CHUNK_BYTES as i64 {
                let rest = SOCKET_IO_CHUNK_BYTES - at as usize;
                sendfile64(&sender, &file, Some(&mut at), rest)?;
            }
        }
        sender.shutdown(Shutdown::Write)?;
        Ok(())
    });
    let received = sink.join().expect("the receiver thread panicked");
    sent?;
    let (bytes, took) = received?;
    Ok(bytes as f64 * 8.0 / took.as_secs_f64() / 1e9)
}

fn measure_udp_packets(lab: &Lab, path: &NetworkPath, time: Duration) -> Result<f64> {
    let receiver = lab.host(path.server_host).run_in_namespace(|| UdpSocket::bind(path.listen_address))?;
    receiver.set_read_timeout(Some(Duration::from_millis(200)))?;
    // The receiver shares the CPUs with everything else. A large buffer prevents drops while it
    // waits for a CPU.
    setsockopt(&receiver, sockopt::RcvBufForce, &RECEIVE_BUFFER_BYTES)?;
    let sender = lab.host("client").run_in_namespace(|| -> std::io::Result<UdpSocket> {
        let s = UdpSocket::bind((path.client_address, 0))?;
        s.connect(path.target_address)?;
        Ok(s)
    })?;
    // Send one datagram first, to resolve neighbours and create the flow.
    let mut buffer = [0; 64];
    let warm = Instant::now();
    while {
        sender.send(&[0; UDP_PAYLOAD_LEN])?;
        receiver.recv(&mut buffer).is_err()
    } {
        if warm.elapsed() > RESPONSE_TIMEOUT {
            bail!("no datagram reached the receiver");
        }
    }
    let counter = lab.host(path.server_host).spawn_thread("sink", move || -> (u64, Duration) {
        let mut buffer = [0; 64];
        let (mut packets, start) = (0u64, Instant::now());
        let mut last = start;
        while receiver.recv(&mut buffer).is_ok() {
            packets += 1;
            last = Instant::now();
        }
        (packets, last - start)
    });
    lab.host("client").run_in_namespace(|| {
        let end = Instant::now() + time;
        while Instant::now() < end {
            for _ in 0..32 {
                // Ignore errors, because a full send queue is not a failure of the path.
                let _ = sender.send(&[0; UDP_PAYLOAD_LEN]);
            }
        }
    });
    let (packets, took) = counter.join().expect("the receiver thread panicked");
    if packets == 0 {
        bail!("no datagram reached the receiver");
    }
    Ok(packets as f64 / took.as_secs_f64())
}

fn measure_tcp_connections(lab: &Lab, path: &NetworkPath, time: Duration) -> Result<f64> {
    let listener = Arc::new(lab.host(path.server_host).run_in_namespace(|| listen(path.listen_address))?);
    let stop = Arc::new(AtomicBool::new(false));
    let acceptors: Vec<_> = (0..SERVER_THREADS)
        .map(|_| {
            let (listener, stop) = (Arc::clone(&listener), Arc::clone(&stop));
            thread::spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    match listener.accept() {
                        Ok((stream, _)) => echo_byte(stream),
                        Err(e) if e.kind() == ErrorKind::WouldBlock => {
                            thread::sleep(Duration::from_micros(200))
                        }
                        Err(_) => {}
                    }
                }
            })
        })
        .collect();
    let done = Arc::new(AtomicU64::new(0));
    let failed = Arc::new(AtomicU64::new(0));
    let start = Instant::now();
    let end = start + time;
    let connectors: Vec<_> = (0..CLIENT_THREADS)
        .map(|_| {
            let (from, to) = (path.client_address, path.target_address);
            let (done, failed) = (Arc::clone(&done), Arc::clone(&failed));
            lab.host("client").spawn_thread("connect", move || {
                while Instant::now() < end {
                    let n = if connect_and_exchange_byte(from, to).is_ok() { &done } else { &failed };
                    n.fetch_add(1, Ordering::Relaxed);
                }
            })
        })
        .collect();
    for thread in connectors {
        thread.join().expect("a client thread panicked");
    }
    let took = start.elapsed();
    stop.store(true, Ordering::Relaxed);
    for thread in acceptors {
        thread.join().expect("a server thread panicked");
    }
    let (done, failed) = (done.load(Ordering::Relaxed), failed.load(Ordering::Relaxed));
    if done == 0 || failed > done / 100 {
        bail!("{failed} connections failed and {done} succeeded");
    }
    Ok(done as f64 / took.as_secs_f64())
}

fn new_tcp_socket(at: SocketAddr) -> std::io::Result<Socket> {
    Socket::new(Domain::for_address(at), Type::STREAM, Some(Protocol::TCP))
}

fn listen(at: SocketAddr) -> std::io::Result<TcpListener> {
    let s = new_tcp_socket(at)?;
    s.set_reuse_address(true)?;
    s.bind(&at.into())?;
    s.listen(1024)?;
    s.set_nonblocking(true)?;
    Ok(s.into())
}

fn connect(from: IpAddr, to: SocketAddr) -> std::io::Result<TcpStream> {
    let s = new_tcp_socket(to)?;
    s.bind(&SocketAddr::new(from, 0).into())?;
    s.connect_timeout(&to.into(), RESPONSE_TIMEOUT)?;
    Ok(s.into())
}

/// Connects and exchanges one byte. The connection is closed with a reset, so that its port is free
/// immediately.
fn connect_and_exchange_byte(from: IpAddr, to: SocketAddr) -> std::io::Result<()> {
    let s = new_tcp_socket(to)?;
    bind_without_port(&s, from)?;
    s.connect_timeout(&to.into(), RESPONSE_TIMEOUT)?;
    s.set_linger(Some(Duration::ZERO))?;
    s.set_tcp_nodelay(true)?;
    let mut stream = TcpStream::from(s);
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    stream.write_all(b"x")?;
    stream.read_exact(&mut [0])
}

fn echo_byte(mut stream: TcpStream) {
    let _ = stream.set_nonblocking(false);
    let _ = stream.set_read_timeout(Some(RESPONSE_TIMEOUT));
    let mut byte = [0];
    if stream.read_exact(&mut byte).is_ok() {
        let _ = stream.write_all(&byte);
    }
}

/// Binds to an address but defers the choice of port, so that the port needs to be unique only per
/// destination.
fn bind_without_port(s: &Socket, from: IpAddr) -> std::io::Result<()> {
    setsockopt(s, sockopt::IpBindAddressNoPort, &true)?;
    s.bind(&SocketAddr::new(from, 0).into())
}
