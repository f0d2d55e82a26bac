//! Queries the name servers of `/etc/resolv.conf` for SRV records, which `getaddrinfo` cannot do.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use simple_dns::rdata::{OPT, RData};
use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, RCODE, SimpleDnsError, TYPE, header_buffer};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};

const RESOLV_CONF: &str = "/etc/resolv.conf";
const DNS_PORT: u16 = 53;
/// The maximum number of name servers that are tried, as in the C library.
const MAX_NAME_SERVERS: usize = 3;
/// The time that one name server has to respond.
const SERVER_TIMEOUT: Duration = Duration::from_secs(2);
/// The largest UDP response that a query asks for (EDNS). It avoids IP fragmentation.
const MAX_UDP_RESPONSE_LEN: u16 = 1232;

/// An SRV record (RFC 2782).
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SrvRecord {
    /// The host name, in lower case.
    pub(super) target: String,
    pub(super) port: u16,
    pub(super) priority: u16,
    pub(super) weight: u16,
}

/// The SRV records of a name. There is at least one.
#[derive(Debug, Default)]
pub(super) struct SrvResponse {
    pub(super) records: Vec<SrvRecord>,
    /// The addresses of the targets that the response includes.
    pub(super) addresses: BTreeMap<String, BTreeSet<IpAddr>>,
}

/// Looks up the SRV records of a fully qualified name.
///
/// # Errors
/// Fails if no name server responds with any record.
pub(super) async fn look_up_srv_records(name: &str) -> io::Result<SrvResponse> {
    let text = tokio::fs::read_to_string(RESOLV_CONF).await.unwrap_or_default();
    let servers = name_servers(&text);
    query_name_servers(&servers, name).await
}

fn name_servers(resolv_conf: &str) -> Vec<SocketAddr> {
    let address = |line: &str| {
        let mut words = line.split_whitespace();
        words.next().filter(|word| *word == "nameserver")?;
        Some(SocketAddr::new(words.next()?.parse().ok()?, DNS_PORT))
    };
    resolv_conf.lines().filter_map(address).take(MAX_NAME_SERVERS).collect()
}

async fn query_name_servers(servers: &[SocketAddr], name: &str) -> io::Result<SrvResponse> {
    let mut failure = io::Error::other(format!("{RESOLV_CONF} lists no name server"));
    for server in servers {
        let timed_out = |_| Err(io::Error::from(io::ErrorKind::TimedOut));
        match tokio::time::timeout(SERVER_TIMEOUT, query(*server, name)).await.unwrap_or_else(timed_out) {
            Ok(response) if response.records.is_empty() => {
                return Err(io::Error::other("the DNS name has no SRV records"));
            }
            Ok(response) => return Ok(response),
            Err(error) => failure = io::Error::other(format!("the query to {} failed: {error}", server.ip())),
        }
    }
    Err(failure)
}

/// Queries one name server over UDP, and again over TCP if the response is truncated.
async fn query(server: SocketAddr, name: &str) -> io::Result<SrvResponse> {
    let id: u16 = rand::random();
    let request = build_request(id, name).map_err(io::Error::other)?;
    let any: IpAddr =
        if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(server).await?;
    socket.send(&request).await?;
    let mut buffer = vec![0; usize::from(u16::MAX)];
    let mut len = loop {
        let len = socket.recv(&mut buffer).await?;
        if is_response_to(id, &buffer[..len]) {
            break len;
        }
    };
    if has_flag(&buffer[..len], PacketFlag::TRUNCATION) {
        let mut stream = TcpStream::connect(server).await?;
        let prefix = (request.len() as u16).to_be_bytes();
        stream.write_all(&[prefix.as_slice(), request.as_slice()].concat()).await?;
        len = usize::from(stream.read_u16().await?);
        stream.read_exact(&mut buffer[..len]).await?;
        if !is_response_to(id, &buffer[..len]) {
            return Err(io::Error::other("the DNS response does not match the query"));
        }
    }
    parse_response(&buffer[..len])
}

fn build_request(id: u16, name: &str) -> Result<Vec<u8>, SimpleDnsError> {
    let mut packet = Packet::new_query(id);
    packet.set_flags(PacketFlag::RECURSION_DESIRED);
    packet.questions.push(Question::new(
        Name::new_unchecked(name),
        TYPE::SRV.into(),
        CLASS::IN.into(),
        false,
    ));
    *packet.opt_mut() =
        Some(OPT { opt_codes: Vec::new(), udp_packet_size: MAX_UDP_RESPONSE_LEN, version: 0, flags: 0 });
    packet.build_bytes_vec()
}

fn is_response_to(id: u16, message: &[u8]) -> bool {
    has_flag(message, PacketFlag::RESPONSE) && message.starts_with(&id.to_be_bytes())
}

fn has_flag(message: &[u8], flag: PacketFlag) -> bool {
    /// The length of the header of a DNS message.
    const HEADER_LEN: usize = 12;
    message.len() >= HEADER_LEN && header_buffer::has_flags(message, flag).unwrap_or(false)
}

/// Parses a response. It has no records if the name does not exist.
fn parse_response(message: &[u8]) -> io::Result<SrvResponse> {
    let packet = Packet::parse(message).map_err(|_| io::Error::other("the DNS response is invalid"))?;
    match packet.rcode() {
        RCODE::NoError | RCODE::NameError => {}
        code => return Err(io::Error::other(format!("the DNS response has the error code {code:?}"))),
    }
    let text = |name: &Name<'_>| name.to_string().to_ascii_lowercase();
    let mut response = SrvResponse::default();
    for answer in &packet.answers {
        let RData::SRV(srv) = &answer.rdata else { continue };
        let target = text(&srv.target);
        // Skip the SRV target ".", which means that the service is not available. Also skip targets
        // with non-printable characters, because targets appear in warnings.
        if !target.is_empty() && target.bytes().all(|b| b.is_ascii_graphic()) && srv.port != 0 {
            response.records.push(SrvRecord {
                target,
                port: srv.port,
                priority: srv.priority,
                weight: srv.weight,
            });
        }
    }
    let targets: BTreeSet<&String> = response.records.iter().map(|record| &record.target).collect();
    for record in &packet.additional_records {
        let address: IpAddr = match &record.rdata {
            RData::A(a) => Ipv4Addr::from_bits(a.address).into(),
            RData::AAAA(aaaa) => Ipv6Addr::from_bits(aaaa.address).into(),
            _ => continue,
        };
        let host = text(&record.name);
        if targets.contains(&host) {
            response.addresses.entry(host).or_default().insert(address);
        }
    }
    Ok(response)
}

#[cfg(test)]
mod tests {
    use simple_dns::ResourceRecord;
    use simple_dns::rdata::{A, SRV};
    use tokio::net::TcpListener;

    use super::*;

    const TEST_SRV_NAME: &str = "_app._tcp.example";

    fn build_srv_response(request: &[u8], targets: &[&'static str]) -> Packet<'static> {
        let mut packet = Packet::new_reply(Packet::parse(request).unwrap().id());
        let record = |name, data| ResourceRecord::new(Name::new_unchecked(name), CLASS::IN, 0, data);
        for target in targets {
            let srv = SRV { priority: 10, weight: 5, port: 8080, target: Name::new_unchecked(target) };
            packet.answers.push(record(TEST_SRV_NAME, RData::SRV(srv)));
        }
        for host in ["A.example", "unrelated.example"] {
            packet.additional_records.push(record(host, RData::A(A { address: 0xc000_0201 })));
        }
        packet
    }

    #[test]
    fn only_valid_nameserver_lines_count() {
        let text = "# nameserver 192.0.2.9\nsearch example\nnameserver\t192.0.2.1 # first\nnameserver x\nnameserver 2001:db8::1\n";
        let found: Vec<String> = name_servers(text).iter().map(ToString::to_string).collect();
        assert_eq!(found, ["192.0.2.1:53", "[2001:db8::1]:53"]);
    }

    #[test]
    fn response_yields_usable_records_and_the_addresses_of_their_targets() {
        let request = build_request(7, TEST_SRV_NAME).unwrap();
        let message = build_srv_response(&request, &["a.Example", ".", "b.example"])
            .build_bytes_vec_compressed()
            .unwrap();
        let response = parse_response(&message).unwrap();
        let record =
            |target: &str| SrvRecord { target: target.to_owned(), port: 8080, priority: 10, weight: 5 };
        assert_eq!(response.records, [record("a.example"), record("b.example")]);
        assert_eq!(response.addresses.keys().collect::<Vec<_>>(), ["a.example"]);
        for len in 0..message.len() {
            assert!(parse_response(&message[..len]).is_err(), "a message of {len} bytes was accepted");
        }
    }

    #[tokio::test]
    async fn failing_server_is_skipped_and_truncated_response_is_repeated_over_tcp() {
        let failing = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let (tcp, udp) = loop {
            let tcp = TcpListener::bind("127.0.0.1:0").await.unwrap();
            if let Ok(udp) = UdpSocket::bind(tcp.local_addr().unwrap()).await {
                break (tcp, udp);
            }
        };
        let servers = [failing.local_addr().unwrap(), udp.local_addr().unwrap()];
        tokio::spawn(async move {
            let mut buffer = [0; 512];
            let (len, client) = failing.recv_from(&mut buffer).await.unwrap();
            let mut packet = build_srv_response(&buffer[..len], &[]);
            *packet.rcode_mut() = RCODE::ServerFailure;
            failing.send_to(&packet.build_bytes_vec().unwrap(), client).await.unwrap();

            let (len, client) = udp.recv_from(&mut buffer).await.unwrap();
            udp.send_to(b"noise", client).await.unwrap();
            let mut packet = build_srv_response(&buffer[..len], &["a.example"]);
            packet.set_flags(PacketFlag::TRUNCATION);
            udp.send_to(&packet.build_bytes_vec().unwrap(), client).await.unwrap();

            let (mut stream, _) = tcp.accept().await.unwrap();
            let len = usize::from(stream.read_u16().await.unwrap());
            stream.read_exact(&mut buffer[..len]).await.unwrap();
            let message =
                build_srv_response(&buffer[..len], &["a.example", "b.example"]).build_bytes_vec().unwrap();
            stream.write_u16(message.len() as u16).await.unwrap();
            stream.write_all(&message).await.unwrap();
        });
        assert_eq!(query_name_servers(&servers, TEST_SRV_NAME).await.unwrap().records.len(), 2);
    }
}
