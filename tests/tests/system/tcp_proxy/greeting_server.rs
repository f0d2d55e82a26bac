//! A test backend that sends a greeting first, as SMTP and MySQL servers do, and a client for it.

use std::io::{self, Read};
use std::net::{IpAddr, Shutdown, SocketAddr};
use std::sync::{Arc, Mutex};

use komainu_lab::cluster::CLUSTER_STATE_WAIT_TIMEOUT;
use komainu_tests::TestBed;
use komainu_tests::kit::{Behaviour, Connection};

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
            let own_name = name.clone();
            let transactions = transactions.clone();
            let server = Behaviour::tcp(move |connection| {
                greet_and_echo(connection, &own_name, port == PROXY_PROTOCOL_PORT, &transactions)
            });
            bed.serve(name, port, server);
        }
        GreetingServers { open_transactions: transactions }
    }

    /// Returns the number of open transactions on the backend `name`.
    pub fn open_transaction_count(&self, name: &str) -> usize {
        self.open_transactions.lock().unwrap().iter().filter(|other| *other == name).count()
    }
}

fn greet_and_echo(
    stream: &mut Connection,
    name: &str,
    expects_header: bool,
    transactions: &Mutex<Vec<String>>,
) -> io::Result<()> {
    let header = if expects_header { read_proxy_header(stream)? } else { String::new() };
    stream.send(&format!("{name}{header}\n"))?;
    let mut has_begun = false;
    while let Ok(line) = stream.next_line() {
        if line == BEGIN_TRANSACTION_LINE && !std::mem::replace(&mut has_begun, true) {
            transactions.lock().unwrap().push(name.to_owned());
        }
        let _ = stream.send(&format!("{line}\n"));
    }
    let mut transactions = transactions.lock().unwrap();
    if let Some(at) = transactions.iter().position(|other| has_begun && other == name) {
        transactions.swap_remove(at);
    }
    drop(transactions);
    stream.send("bye\n")
}

/// Reads a PROXY protocol v2 header and formats it as ` SOURCE DESTINATION:PORT`. Appends ` tls` if
/// the client used TLS.
fn read_proxy_header(stream: &mut Connection) -> io::Result<String> {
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

/// Connects from the client host to `port` of the IPv4 VIP.
pub fn connect(bed: &TestBed, port: u16) -> Connection {
    bed.vip_client(port).timeout(CLUSTER_STATE_WAIT_TIMEOUT).connect().unwrap()
}

/// Reconnects until a connection reaches the backend `name`, and opens a simulated transaction on
/// that connection.
pub fn begin_transaction(bed: &TestBed, port: u16, name: &str) -> Connection {
    let mut found = None;
    super::wait_until(&format!("a connection to {name} on port {port}"), || {
        let mut client = connect(bed, port);
        found = client.next_line().is_ok_and(|line| line == name).then_some(client);
        found.is_some()
    });
    let mut client = found.unwrap();
    assert!(client.echoes(BEGIN_TRANSACTION_LINE));
    client
}

/// Closes the sending direction, and returns whether the backend's last line still arrives.
pub fn half_close_and_read_reply(mut client: Connection) -> bool {
    client.socket().shutdown(Shutdown::Write).is_ok() && client.next_line().is_ok_and(|line| line == "bye")
}

/// Returns the greeting on a new connection to `port` of the IPv4 VIP.
pub fn fetch_greeting(bed: &TestBed, port: u16) -> io::Result<String> {
    connect(bed, port).next_line()
}
