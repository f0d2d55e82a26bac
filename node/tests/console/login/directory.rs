//! A stand-in for Active Directory. The user `anna` is in `team`, which is in `admins`, which is in `team`.
//! The account `twin` has a password of its own, but a search for it finds `anna`.

use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use rustls::pki_types::PrivateKeyDer;
use rustls::{ServerConfig, ServerConnection, StreamOwned};

use crate::node::PASSWORD;

#[derive(Clone, Copy, PartialEq)]
pub enum Fault {
    None,
    Hangs,
    Endless,
    Malformed,
    /// The bind waits for an approval on a phone.
    AwaitsApproval,
    /// The server does not say as whom a connection has bound.
    NamesNoUser,
}

pub struct Directory {
    pub certificate: String,
    pub binds: Arc<AtomicUsize>,
    tls: Arc<ServerConfig>,
}

impl Directory {
    pub fn new() -> Directory {
        Directory::with_certificate(rcgen::CertificateParams::new(["127.0.0.1".to_owned()]).unwrap())
    }

    pub fn with_certificate(parameters: rcgen::CertificateParams) -> Directory {
        let signing_key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let made = rcgen::CertifiedKey { cert: parameters.self_signed(&signing_key).unwrap(), signing_key };
        let key = PrivateKeyDer::try_from(made.signing_key.serialize_der()).unwrap();
        let tls = ServerConfig::builder_with_provider(Arc::new(komainu_system::tls::crypto_provider()))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![made.cert.der().clone()], key);
        Directory { certificate: made.cert.pem(), binds: Arc::default(), tls: Arc::new(tls.unwrap()) }
    }

    /// Starts a server, and returns its URL.
    pub fn start_server(&self, fault: Fault) -> String {
        let (listener, tls) = (TcpListener::bind("127.0.0.1:0").unwrap(), self.tls.clone());
        let url = format!("ldaps://{}", listener.local_addr().unwrap());
        let binds = self.binds.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let stream = StreamOwned::new(ServerConnection::new(tls.clone()).unwrap(), stream);
                let binds = binds.clone();
                std::thread::spawn(move || serve(stream, fault, &binds));
            }
        });
        url
    }
}

fn element(tag: u8, content: &[u8]) -> Vec<u8> {
    [&[tag, 0x81, u8::try_from(content.len()).unwrap()], content].concat()
}

fn entry_with(dn: &str, attributes: &[(&str, &str)]) -> Vec<u8> {
    let encoded = attributes.iter().flat_map(|(name, value)| {
        element(0x30, &[element(4, name.as_bytes()), element(0x31, &element(4, value.as_bytes()))].concat())
    });
    element(0x64, &[element(4, dn.as_bytes()), element(0x30, &encoded.collect::<Vec<u8>>())].concat())
}

fn read_message(stream: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut head = [0; 2];
    stream.read_exact(&mut head)?;
    let mut len = vec![head[1]; usize::from(head[1].checked_sub(0x80).unwrap_or(1))];
    if head[1] >= 0x80 {
        stream.read_exact(&mut len)?;
    }
    let mut message = vec![0; len.iter().fold(0, |sum, byte| sum << 8 | usize::from(*byte))];
    stream.read_exact(&mut message).map(|()| message)
}

fn serve(
    mut stream: StreamOwned<ServerConnection, TcpStream>,
    fault: Fault,
    binds: &AtomicUsize,
) -> io::Result<()> {
    let mut bound_sid = "";
    loop {
        let message = read_message(&mut stream)?;
        let (text, reply) = (String::from_utf8_lossy(&message), |body: Vec<u8>| {
            element(0x30, &[&message[..3], &body].concat())
        });
        let result = |tag: u8, code: u8| reply(element(tag, &[0x0a, 1, code, 4, 0, 4, 0]));
        let entry = |dn: &str| reply(entry_with(dn, &[]));
        let is_bind = message[3] == 0x60;
        match fault {
            Fault::Hangs => continue,
            Fault::Malformed => stream.write_all(&element(0x30, &[]))?,
            Fault::Endless if !is_bind => loop {
                // With small entries, a busy machine would reach the timeout before the size limit.
                stream.write_all(&entry(&format!("cn={}", "a".repeat(200))).repeat(100))?;
            },
            _ if is_bind => {
                // Like a real server, it accepts a bind without a password as anonymous.
                let is_anna = ["anna@corp.example", "corp\\anna", "a.roth@example.com", "CN=Anna (IT)"]
                    .iter()
                    .any(|name| text.contains(name));
                bound_sid = if is_anna { "1" } else { "2" };
                binds.fetch_add(1, Ordering::Relaxed);
                if fault == Fault::AwaitsApproval {
                    std::thread::sleep(std::time::Duration::from_secs(4));
                }
                let is_right =
                    is_anna && text.ends_with(PASSWORD) || text.contains("twin@") && text.ends_with("other");
                stream.write_all(&result(
                    0x61,
                    if is_right || message.ends_with(&[0x80, 0]) { 0 } else { 49 },
                ))?;
            }
            _ if text.contains("tokenGroups") && fault != Fault::NamesNoUser => {
                stream.write_all(
                    &[reply(entry_with("", &[("tokenGroups", bound_sid)])), result(0x65, 0)].concat(),
                )?;
            }
            _ if text.contains("userPrincipalName") => {
                let names = [
                    ("sAMAccountName", "Anna"),
                    ("userPrincipalName", "a.roth@example.com"),
                    ("objectSid", "1"),
                ];
                stream.write_all(
                    &[reply(entry_with("CN=Anna (IT),DC=corp", &names)), result(0x65, 0)].concat(),
                )?;
            }
            _ => {
                let parents = [
                    ("CN=Anna (IT)", "CN=team,DC=corp"),
                    ("CN=team", "CN=admins,DC=corp"),
                    ("CN=admins", "CN=team,DC=corp"),
                ];
                let found =
                    parents.iter().filter(|(asked, _)| text.contains(asked)).flat_map(|(_, dn)| entry(dn));
                stream.write_all(&found.chain(result(0x65, 0)).collect::<Vec<u8>>())?;
            }
        }
    }
}
