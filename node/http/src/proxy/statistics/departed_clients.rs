//! Finds the clients that have given up while the proxy still waits for their backend.
//!
//! HAProxy keeps such a session until the backend responds or times out, and has no counter for it. The kernel
//! shows the client's connection in the state `CLOSE_WAIT`.

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;

use komainu_state::State;
use komainu_system::tcp_sockets::{self, TcpState};

use super::ProxyStatistics;

impl ProxyStatistics {
    /// Counts the open sessions whose client has closed its connection, by backend ID. This function blocks.
    pub fn count_departed_clients(&self, state: &State) -> HashMap<u32, u64> {
        let closed = closed_peers();
        let sessions = if closed.is_empty() { Vec::new() } else { self.list_sessions().unwrap_or_default() };
        let mut counts = HashMap::new();
        for session in sessions
            .iter()
            .filter(|s| closed.contains(&(s.client.ip().to_canonical(), s.client.port()).into()))
        {
            let mut backends =
                state.service_named(&session.service).into_iter().flat_map(|service| &service.backends);
            if let Some(backend) =
                backends.find(|backend| session.backend.as_ref() == Some(&backend.config.name))
            {
                *counts.entry(backend.id.0).or_default() += 1;
            }
        }
        counts
    }
}

/// Returns the peers that have closed a connection which this machine still keeps open.
fn closed_peers() -> HashSet<SocketAddr> {
    let sockets = tcp_sockets::list().into_iter().flatten();
    sockets.filter(|socket| socket.state == TcpState::CloseWait).map(|socket| socket.peer).collect()
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn peer_is_listed_once_it_has_closed_its_connection() {
        for address in ["127.0.0.1:0", "[::1]:0"] {
            let listener = TcpListener::bind(address).unwrap();
            let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            let (mut server, peer) = listener.accept().unwrap();
            assert!(!closed_peers().contains(&peer));
            drop(client);
            assert_eq!(server.read(&mut [0]).unwrap(), 0);
            // The kernel may skip a line while other sockets come and go.
            assert!((0..10).any(|_| closed_peers().contains(&peer)), "{peer}");
        }
    }
}
