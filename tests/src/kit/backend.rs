//! A server whose behaviour the test chooses.

use std::fmt;
use std::io;
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use komainu_lab::Host;
use komainu_lab::traffic::set_realtime_priority;
use rustls::{ServerConfig, ServerConnection};
use socket2::{SockRef, Socket};

use super::connection::Connection;
use super::message::Message;
use super::reply::{ConnectionHandler, Reply};

/// The accept queue holds a burst of connections, even if the accepting thread pauses.
const BACKLOG: i32 = 4096;
/// The pause after a failed `accept`, which is usually short of file descriptors.
const ACCEPT_RETRY_PAUSE: Duration = Duration::from_millis(10);
const MAX_DATAGRAM_LEN: usize = 65_535;

type RequestHandler = Arc<dyn Fn(&Message) -> Reply + Send + Sync>;
type DatagramHandler = Arc<dyn Fn(&[u8]) -> Option<Vec<u8>> + Send + Sync>;

/// How a [`Backend`] treats its clients.
#[derive(Clone)]
pub struct Behaviour {
    handler: Handler,
    tls: Option<Arc<ServerConfig>>,
}

#[derive(Clone)]
enum Handler {
    Http(RequestHandler),
    Tcp(ConnectionHandler),
    Udp(DatagramHandler),
}

impl Behaviour {
    /// Gives `reply` to every HTTP request.
    pub fn always(reply: Reply) -> Behaviour {
        Behaviour::http(move |_| reply.clone())
    }

    /// Calls `handler` for each HTTP request.
    pub fn http(handler: impl Fn(&Message) -> Reply + Send + Sync + 'static) -> Behaviour {
        Behaviour { handler: Handler::Http(Arc::new(handler)), tls: None }
    }

    /// Calls `handler` for each TCP connection, and closes the connection afterwards. Errors are
    /// ignored, because the client judges a connection.
    pub fn tcp(handler: impl Fn(&mut Connection) -> io::Result<()> + Send + Sync + 'static) -> Behaviour {
        Behaviour { handler: Handler::Tcp(Arc::new(handler)), tls: None }
    }

    /// Calls `handler` for each datagram, and sends back its result.
    pub fn udp(handler: impl Fn(&[u8]) -> Option<Vec<u8>> + Send + Sync + 'static) -> Behaviour {
        Behaviour { handler: Handler::Udp(Arc::new(handler)), tls: None }
    }

    /// Expects TLS on each connection.
    pub fn over_tls(self, config: Arc<ServerConfig>) -> Behaviour {
        Behaviour { tls: Some(config), ..self }
    }

    fn is_udp(&self) -> bool {
        matches!(self.handler, Handler::Udp(_))
    }
}

/// A server on one port, with a thread for each connection. Dropping it closes all of its sockets.
pub struct Backend {
    address: SocketAddr,
    socket: Socket,
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

struct Shared {
    behaviour: Mutex<Behaviour>,
    requests: Mutex<Vec<Message>>,
    connections: Mutex<Vec<Weak<TcpStream>>>,
    is_stopped: AtomicBool,
}

impl Backend {
    /// Listens on `address` in the calling thread's namespace.
    ///
    /// # Errors
    /// Fails if the address cannot be bound.
    pub fn start(address: SocketAddr, behaviour: Behaviour) -> io::Result<Backend> {
        let is_udp = behaviour.is_udp();
        let socket = if is_udp { Socket::from(UdpSocket::bind(address)?) } else { listen(address)? };
        let address = socket.local_addr()?.as_socket().unwrap_or(address);
        let shared = Arc::new(Shared {
            behaviour: Mutex::new(behaviour),
            requests: Mutex::default(),
            connections: Mutex::default(),
            is_stopped: AtomicBool::new(false),
        });
        let serving = shared.clone();
        let copy = socket.try_clone()?;
        let thread = thread::spawn(move || {
            if is_udp {
                serving.answer_datagrams(&copy.into())
            } else {
                serving.accept_connections(&copy.into())
            }
        });
        Ok(Backend { address, socket, shared, thread: Some(thread) })
    }

    /// Listens on all IPv4 addresses of `host`. The threads have real-time priority, so that a busy machine does
    /// not make a healthy server fail its checks.
    pub fn start_with_priority(host: &Host, port: u16, behaviour: Behaviour) -> io::Result<Backend> {
        host.run_in_namespace(|| {
            set_realtime_priority();
            Backend::start((Ipv4Addr::UNSPECIFIED, port).into(), behaviour)
        })
    }

    /// Refuses new connections from now on, and keeps serving the open ones.
    pub fn stop_listening(&mut self) {
        self.shared.is_stopped.store(true, Ordering::SeqCst);
        // The shutdown wakes the thread. On a UDP socket it does so although it reports an error.
        let _ = self.socket.shutdown(Shutdown::Both);
        let _ = self.thread.take().map(JoinHandle::join);
    }

    /// Returns the address on which the backend listens.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Changes the behaviour for all further requests, connections or datagrams.
    pub fn behave(&self, behaviour: Behaviour) {
        assert_eq!(behaviour.is_udp(), self.shared.behaviour().is_udp(), "a backend keeps its protocol");
        *self.shared.behaviour.lock().unwrap() = behaviour;
    }

    /// Returns the HTTP requests that have arrived, in their order.
    pub fn requests(&self) -> Vec<Message> {
        self.shared.requests.lock().unwrap().clone()
    }

    /// Like [`Backend::requests`], but also forgets them.
    pub fn take_requests(&self) -> Vec<Message> {
        std::mem::take(&mut self.shared.requests.lock().unwrap())
    }
}

impl Drop for Backend {
    fn drop(&mut self) {
        self.stop_listening();
        for stream in self.shared.connections.lock().unwrap().iter().filter_map(Weak::upgrade) {
            let _ = stream.shutdown(Shutdown::Both);
        }
    }
}

impl fmt::Debug for Backend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Backend({})", self.address)
    }
}

fn listen(address: SocketAddr) -> io::Result<Socket> {
    let listener = TcpListener::bind(address)?;
    SockRef::from(&listener).listen(BACKLOG)?;
    Ok(listener.into())
}

impl Shared {
    fn behaviour(&self) -> Behaviour {
        self.behaviour.lock().unwrap().clone()
    }

    fn answer_datagrams(&self, socket: &UdpSocket) {
        let mut datagram = vec![0; MAX_DATAGRAM_LEN];
        loop {
            let received = socket.recv_from(&mut datagram);
            if self.is_stopped.load(Ordering::SeqCst) {
                return;
            }
            if let Ok((length, client)) = received
                && let Handler::Udp(handler) = self.behaviour().handler
                && let Some(reply) = handler(&datagram[..length])
            {
                let _ = socket.send_to(&reply, client);
            }
        }
    }

    fn accept_connections(self: &Arc<Self>, listener: &TcpListener) {
        loop {
            match listener.accept() {
                Ok((stream, _)) => self.start_serving(Arc::new(stream)),
                Err(_) if self.is_stopped.load(Ordering::SeqCst) => return,
                Err(_) => thread::sleep(ACCEPT_RETRY_PAUSE),
            }
        }
    }

    fn start_serving(self: &Arc<Self>, stream: Arc<TcpStream>) {
        let mut connections = self.connections.lock().unwrap();
        connections.retain(|other| other.strong_count() > 0);
        connections.push(Arc::downgrade(&stream));
        let shared = self.clone();
        thread::spawn(move || shared.serve(stream));
    }

    fn serve(&self, stream: Arc<TcpStream>) -> io::Result<()> {
        let Behaviour { handler, tls } = self.behaviour();
        let tls = tls.map(ServerConnection::new).transpose().map_err(io::Error::other)?;
        let mut connection = Connection::new(stream, tls.map(Into::into));
        match handler {
            Handler::Tcp(handler) => handler(&mut connection)?,
            _ => while self.serve_request(&mut connection)? {},
        }
        connection.close()
    }

    /// Returns whether the connection takes another request.
    fn serve_request(&self, connection: &mut Connection) -> io::Result<bool> {
        let request = connection.read_request()?;
        self.requests.lock().unwrap().push(request.clone());
        // The behaviour may have changed while the connection was idle.
        let Handler::Http(handler) = self.behaviour().handler else { return Ok(false) };
        handler(&request).send(connection)
    }
}
