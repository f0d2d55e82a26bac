//! A mock DNS server on the loopback address of one balancer.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt;
use std::sync::{Arc, Mutex};

use komainu_tests::TestBed;
use komainu_tests::kit::Behaviour;

const TYPE_A: u16 = 1;
const TYPE_AAAA: u8 = 28;
const TYPE_SRV: u16 = 33;
const RCODE_SERVFAIL: u8 = 2;
const RCODE_NXDOMAIN: u8 = 3;
const HEADER_LEN: usize = 12;

/// The name that the resolver's search domain makes of `deleted.test`.
pub(super) const SEARCH_DOMAIN_HOST: &str = "deleted.test.search.test";

/// The DNS response for one host name.
#[derive(Clone, Debug)]
pub(super) enum Records {
    /// Respond with A records for all of these addresses.
    AllAddresses(Vec<IpAddr>),
    /// Respond with A records for three of these addresses, chosen at random for each query.
    ThreeRandomAddresses(Vec<IpAddr>),
    /// SRV records: priority, weight, port and target.
    Srv(Vec<(u16, u16, u16, &'static str)>),
    /// SRV records, with an AAAA record for the first target in the additional section.
    SrvWithAaaa(Vec<(u16, u16, u16, &'static str)>, IpAddr),
    /// Respond with the DNS error SERVFAIL.
    ServFail,
}

type Zone = Mutex<BTreeMap<&'static str, Records>>;

/// A name server, which runs as long as its test bed.
pub(super) struct NameServer(Arc<Zone>);

impl NameServer {
    /// Starts a name server in the namespace of `node`, and gives the node a private
    /// `/etc/resolv.conf` that names it.
    pub(super) fn start(bed: &mut TestBed, node: &str) -> NameServer {
        let dir = bed.cluster.lab.dir().to_owned();
        let (resolv_conf, program) = (dir.join("resolv.conf"), dir.join(format!("komainu-{node}")));
        fs::write(&resolv_conf, "nameserver 127.0.0.1\nsearch search.test\n").unwrap();
        let script = format!(
            "#!/bin/sh\nexec unshare --mount --propagation private sh -c 'mount --bind {} /etc/resolv.conf && exec \"$0\" \"$@\"' {} \"$@\"\n",
            resolv_conf.display(),
            bed.cluster.binary().display()
        );
        fs::write(&program, script).unwrap();
        fs::set_permissions(&program, Permissions::from_mode(0o755)).unwrap();
        bed.cluster.set_node_binary(node, Some(program));

        let zone = Arc::new(Zone::default());
        let served = zone.clone();
        let server = Behaviour::udp(move |query| Some(build_dns_response(query, &served)));
        bed.serve_at(node, ([127, 0, 0, 1], 53).into(), server);
        NameServer(zone)
    }

    pub(super) fn set_records(&self, name: &'static str, records: Records) {
        self.0.lock().unwrap().insert(name, records);
    }
}

fn build_dns_response(query: &[u8], zone: &Zone) -> Vec<u8> {
    let (mut labels, mut at) = (Vec::new(), HEADER_LEN);
    while query[at] != 0 {
        let end = at + 1 + usize::from(query[at]);
        labels.push(String::from_utf8_lossy(&query[at + 1..end]));
        at = end;
    }
    let kind = u16::from_be_bytes([query[at + 1], query[at + 2]]);
    let octets = |address: &IpAddr| match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    };
    let records = zone.lock().unwrap().get(labels.join(".").as_str()).cloned();
    let mut additional = Vec::new();
    let (code, answers): (u8, Vec<Vec<u8>>) = match (records, kind) {
        (None, _) => (RCODE_NXDOMAIN, Vec::new()),
        (Some(Records::ServFail), _) => (RCODE_SERVFAIL, Vec::new()),
        (Some(Records::AllAddresses(all)), TYPE_A) => (0, all.iter().map(octets).collect()),
        (Some(Records::ThreeRandomAddresses(mut all)), TYPE_A) => {
            let order = RandomState::new();
            all.sort_by_key(|address| order.hash_one(address));
            (0, all.iter().take(3).map(octets).collect())
        }
        (Some(Records::Srv(all)), TYPE_SRV) => (0, all.into_iter().map(encode_srv).collect()),
        (Some(Records::SrvWithAaaa(all, address)), TYPE_SRV) => {
            additional =
                [encode_name(all[0].3), vec![0, TYPE_AAAA, 0, 1, 0, 0, 0, 0, 0, 16], octets(&address)]
                    .concat();
            (0, all.into_iter().map(encode_srv).collect())
        }
        _ => (0, Vec::new()),
    };
    let mut response = vec![query[0], query[1], 0x85, 0x80 | code, 0, 1, 0, answers.len() as u8, 0, 0, 0, 0];
    response.extend(&query[HEADER_LEN..at + 5]);
    for data in answers {
        // The record has a pointer to the name in the question, the class IN and a TTL of 0.
        response.extend([0xc0, HEADER_LEN as u8, 0, kind as u8, 0, 1, 0, 0, 0, 0, 0, data.len() as u8]);
        response.extend(data);
    }
    response[HEADER_LEN - 1] = u8::from(!additional.is_empty());
    response.extend(additional);
    response
}

fn encode_srv((priority, weight, port, target): (u16, u16, u16, &str)) -> Vec<u8> {
    [[priority, weight, port].map(u16::to_be_bytes).concat(), encode_name(target)].concat()
}

fn encode_name(name: &str) -> Vec<u8> {
    let mut data = Vec::new();
    for label in name.split('.').chain([""]) {
        data.push(label.len() as u8);
        data.extend(label.as_bytes());
    }
    data
}
