//! A test backend that sends a greeting first, as SMTP and MySQL servers do, and a client for it.

use std::io::{self, Read, Write};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use komainu_lab::cluster::CLUSTER_STATE_WAIT_TIMEOUT;
use komainu_lab::topology::SERVICE_SEGMENT;
use komainu_tests::{TestBed, vip};
use socket2::{Domain, Socket, Type};

/// The port on which a greeting server sends its name, and then echoes each line.
pub const GREETING_PORT: u16 = 2525;
/// The port on which the test backend expects a PROXY protocol header. The backend includes the
/// header's contents in its greeting line.
pub const PROXY_PROTOCOL_PORT: u16 = 2526;
/// The type of the PROXY protocol v2 TLV that describes the client's TLS connection.
const PP2_TYPE_SSL: u8 = 0x20;
/// A client sends this line to open a simulated transaction. The test backend then counts the
/// connection as an open transaction.
const BEGIN_TRANSACTION_LINE: &str = "begin";

/// The test servers on all backend hosts. Each sends a greeting line and then echoes.
pub struct GreetingServers {
    /// One entry per open connection that has sent [`BEGIN_TRANSACTION_LINE`]. The entry is the
    /// name of the connection's backend.
    open_transactions: Arc<Mutex<Vec<String>>>,
}

impl GreetingServers {
    pub fn start(bed: &TestBed) -> GreetingServers {
        let transactions = Arc::new(Mutex::new(Vec::new()));
        for (name, port) in
            bed.backends.keys().flat_map(|name| [(name, GREETING_PORT), (name, PROXY_PROTOCOL_PORT)])
        {
            let host = bed.host(name);
            let listener = host
                .run_in_namespace(|| TcpListener::bind((host.ipv4_address(SERVICE_SEGMENT), port)))
                .unwrap();
            let (name, transactions) = (name.clone(), transactions.clone());
            std::thread::spawn(move || {
                for stream in listener.incoming().map_while(Result::ok) {
                    let (name, transactions) = (name.clone(), transactions.clone());
                    std::thread::spawn(move || {
                        greet_and_echo(stream, &name, port == PROXY_PROTOCOL_PORT, &transactions)
                    });
                }
            });
        }
        GreetingServers { open_transactions: transactions }
    }

    /// Returns the number of open transactions on the backend `name`.
    pub fn open_transaction_count(&self, name: &str) -> usize {
        self.open_transactions.lock().unwrap().iter().filter(|other| *other == name).count()
    }
}

fn greet_and_echo(
    mut stream: TcpStream,
    name: &str,
    expects_header: bool,
    transactions: &Mutex<Vec<String>>,
) -> io::Result<()> {
    let header = if expects_header { read_proxy_header(&mut stream)? } else { String::new() };
    stream.write_all(format!("{name}{header}\n").as_bytes())?;
    let mut has_begun = false;
    while let Ok(line) = read_line(&mut stream) {
        if line == BEGIN_TRANSACTION_LINE && !std::mem::replace(&mut has_begun, true) {
            transactions.lock().unwrap().push(name.to_owned());
        }
        let _ = stream.write_all(format!("{line}\n").as_bytes());
    }
    let mut transactions = transactions.lock().unwrap();
    if let Some(at) = transactions.iter().position(|other| has_begun && other == name) {
        transactions.swap_remove(at);
    }
    drop(transactions);
    stream.write_all(b"bye\n")
}

/// Reads a PROXY protocol v2 header and formats it as ` SOURCE DESTINATION:PORT`. Appends ` tls` if
/// the client used TLS.
fn read_proxy_header(stream: &mut TcpStream) -> io::Result<String> {
    let mut fixed = [0; 16];
    stream.read_exact(&mut fixed)?;
    let mut rest = vec![0; u16::from_be_bytes([fixed[14], fixed[15]]).into()];
    stream.read_exact(&mut rest)?;
    let len = if fixed[13] >> 4 == 1 { 4 } else { 16 };
    let address = |bytes: &[u8]| match <[u8; 4]>::try_from(bytes) {
        Ok(v4) => IpAddr::from(v4),
        Err(_) => IpAddr::from(<[u8; 16]>::try_from(bytes).unwrap()),
    };
    let port = u16::from_be_bytes([rest[2 * len + 2], rest[2 * len + 3]]);
    let tls = if rest.get(2 * len + 4) == Some(&PP2_TYPE_SSL) { " tls" } else { "" };
    Ok(format!(" {} {}{tls}", address(&rest[..len]), SocketAddr::new(address(&rest[len..2 * len]), port)))
}

/// Reads one line without buffering, and returns it without the line break.
pub fn read_line(stream: &mut impl Read) -> io::Result<String> {
    let (mut line, mut byte) = (String::new(), [0]);
    loop {
        stream.read_exact(&mut byte)?;
        match byte[0] {
            b'\n' => return Ok(line),
            byte => line.push(byte.into()),
        }
    }
}

/// A client's TCP connection to a greeting server.
pub struct Client(pub TcpStream);

impl Client {
    /// Connects from the calling thread's namespace, optionally from the address `from`.
    pub fn connect_in_current_netns(from: Option<IpAddr>, to: SocketAddr) -> io::Result<Client> {
        let socket = Socket::new(Domain::for_address(to), Type::STREAM, None)?;
        if let Some(from) = from {
            socket.bind(&SocketAddr::new(from, 0).into())?;
        }
        socket.connect_timeout(&to.into(), CLUSTER_STATE_WAIT_TIMEOUT)?;
        socket.set_read_timeout(Some(CLUSTER_STATE_WAIT_TIMEOUT))?;
        Ok(Client(socket.into()))
    }

    /// Connects from the client host to `port` of the IPv4 VIP.
    pub fn connect(bed: &TestBed, port: u16) -> Client {
        bed.client()
            .run_in_namespace(|| Client::connect_in_current_netns(None, (vip(0), port).into()))
            .unwrap()
    }

    /// Reconnects until a connection reaches the backend `name`, and opens a simulated transaction
    /// on that connection.
    pub fn begin_transaction_on_backend(bed: &TestBed, port: u16, name: &str) -> Client {
        let mut found = None;
        super::wait_until(&format!("a connection to {name} on port {port}"), || {
            let mut client = Client::connect(bed, port);
            found = client.read_line().is_ok_and(|line| line == name).then_some(client);
            found.is_some()
        });
        let mut client = found.unwrap();
        assert!(client.receives_echo(BEGIN_TRANSACTION_LINE));
        client
    }

    pub fn read_line(&mut self) -> io::Result<String> {
        read_line(&mut self.0)
    }

    /// Returns whether the backend echoes `text`.
    pub fn receives_echo(&mut self, text: &str) -> bool {
        self.0.write_all(format!("{text}\n").as_bytes()).is_ok()
            && self.read_line().is_ok_and(|line| line == text)
    }

    /// Waits without sending anything, and returns whether the proxy closes or resets the
    /// connection before any data arrives.
    pub fn is_closed_by_proxy(&mut self) -> bool {
        match self.0.read(&mut [0]) {
            Ok(len) => len == 0,
            Err(error) => error.kind() == io::ErrorKind::ConnectionReset,
        }
    }

    /// Returns whether the connection stays open and receives no data for the duration `time`.
    pub fn receives_nothing_for(&mut self, time: Duration) -> bool {
        self.0.set_read_timeout(Some(time)).unwrap();
        let result = self.0.peek(&mut [0]);
        self.0.set_read_timeout(Some(CLUSTER_STATE_WAIT_TIMEOUT)).unwrap();
        result.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
    }

    /// Closes the sending direction, and returns whether the backend's last line still arrives.
    pub fn half_close_and_read_reply(mut self) -> bool {
        self.0.shutdown(Shutdown::Write).is_ok() && self.read_line().is_ok_and(|line| line == "bye")
    }
}

/// Returns the greeting on a new connection to `port` of the IPv4 VIP.
pub fn fetch_greeting(bed: &TestBed, port: u16) -> io::Result<String> {
    Client::connect(bed, port).read_line()
}
