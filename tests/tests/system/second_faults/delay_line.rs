//! Delays the traffic between the witness and the balancers, without a kernel module.
//!
//! Each node file names a port of this relay as the address of the nodes on the other side.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::{sleep, spawn};
use std::time::{Duration, Instant};

use komainu_tests::TestBed;
use komainu_tests::nftables::load_nftables_rules;

use super::fixture::WITNESS;

const ONE_WAY_DELAY: Duration = Duration::from_millis(75);
/// How often an idle thread checks whether the relay has been dropped.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The relay's port for a node is that node's cluster port plus this number, plus the node's position.
const PORT_OFFSET: u16 = 100;

/// The running relay. Its threads end after it is dropped.
pub struct DelayLine(Arc<AtomicBool>);

impl DelayLine {
    /// Starts the relay on the witness's machine, and edits the node files.
    pub fn to_witness(bed: &TestBed) -> DelayLine {
        let (cluster, is_dropped) = (&bed.cluster, Arc::new(AtomicBool::new(false)));
        for (offset, node) in (PORT_OFFSET..).zip(cluster.node_names()) {
            let target = cluster.cluster_address(&node);
            let relay = SocketAddr::new(cluster.cluster_address(WITNESS).ip(), target.port() + offset);
            for sender in
                cluster.node_names().iter().filter(|sender| (*sender == WITNESS) != (node == WITNESS))
            {
                let path = cluster.node_file_path(sender);
                let text = std::fs::read_to_string(path).unwrap();
                std::fs::write(
                    path,
                    text.replace(&format!("address = \"{target}\""), &format!("address = \"{relay}\"")),
                )
                .unwrap();
            }
            let (for_udp, for_tcp) = (is_dropped.clone(), is_dropped.clone());
            bed.host(WITNESS).spawn_thread("udp relay", move || relay_datagrams(relay, target, &for_udp));
            bed.host(WITNESS).spawn_thread("tcp relay", move || relay_connections(relay, target, &for_tcp));
        }
        block_direct_heartbeats(bed);
        DelayLine(is_dropped)
    }
}

impl Drop for DelayLine {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// A node that misses a peer also tries that peer's own address, and would bypass the relay from then on.
fn block_direct_heartbeats(bed: &TestBed) {
    let port = bed.cluster.cluster_address(WITNESS).port();
    let chains = ["input", "output"].map(|hook| {
        format!("chain {hook} {{\ntype filter hook {hook} priority 0;\nudp sport {port} udp dport {port} drop\n}}\n")
    });
    load_nftables_rules(bed.host(WITNESS), &format!("table inet relay {{\n{}}}\n", chains.concat())).unwrap();
}

/// Returns a function that passes data to `deliver` after the delay.
fn delayed(mut deliver: impl FnMut(&[u8]) + Send + 'static) -> impl Fn(&[u8]) {
    let (sender, queue) = mpsc::channel::<(Instant, Vec<u8>)>();
    spawn(move || {
        for (due, data) in queue {
            sleep(due.saturating_duration_since(Instant::now()));
            deliver(&data);
        }
    });
    move |data| sender.send((Instant::now() + ONE_WAY_DELAY, data.to_vec())).unwrap()
}

fn relay_datagrams(relay: SocketAddr, target: SocketAddr, is_dropped: &AtomicBool) {
    let socket = UdpSocket::bind(relay).unwrap();
    socket.set_read_timeout(Some(POLL_INTERVAL)).unwrap();
    let outgoing = socket.try_clone().unwrap();
    let (send, mut buffer) = (delayed(move |data| _ = outgoing.send_to(data, target)), [0; 2048]);
    while !is_dropped.load(Ordering::Relaxed) {
        if let Ok(len) = socket.recv(&mut buffer) {
            send(&buffer[..len]);
        }
    }
}

fn relay_connections(relay: SocketAddr, target: SocketAddr, is_dropped: &AtomicBool) {
    let listener = TcpListener::bind(relay).unwrap();
    listener.set_nonblocking(true).unwrap();
    while !is_dropped.load(Ordering::Relaxed) {
        match listener
            .accept()
            .and_then(|(client, _)| Ok((client, TcpStream::connect_timeout(&target, ONE_WAY_DELAY)?)))
        {
            Ok((client, server)) => {
                relay_stream(client.try_clone().unwrap(), server.try_clone().unwrap());
                relay_stream(server, client);
            }
            Err(_) => sleep(POLL_INTERVAL),
        }
    }
}

/// Copies one direction of a connection until it ends, which an empty chunk signals.
fn relay_stream(mut from: TcpStream, mut to: TcpStream) {
    to.set_nodelay(true).unwrap();
    let send = delayed(move |data| {
        _ = if data.is_empty() { to.shutdown(Shutdown::Both) } else { to.write_all(data) }
    });
    spawn(move || {
        let mut buffer = [0; 16_384];
        while let Ok(len @ 1..) = from.read(&mut buffer) {
            send(&buffer[..len]);
        }
        send(&[]);
    });
}
