//! Identifies the caller of the admin API and determines the caller's role.
//!
//! A caller is a user of the local socket, the holder of a client certificate, or a console user.

use komainu_proto::domain::{UserRole, same_word};
use tonic::transport::server::{TcpConnectInfo, TlsConnectInfo, UdsConnectInfo};
use tonic::{Extensions, Request};
use x509_parser::certificate::X509CertificateParser;
use x509_parser::nom::Parser as _;

/// The prefix of an organizational unit (OU) that names a role, as in `komainu:viewer`.
pub const ROLE_OU_PREFIX: &str = "komainu:";

/// The role in the certificate of a manager, which may change the services of its own groups and is
/// otherwise a viewer. Releases up to 0.8.0 treat it as a viewer.
pub const MANAGER_ROLE: &str = "manager";

/// The start of the user agent of a command that was run with sudo. The user's name follows.
pub(crate) const SUDO_AGENT_PREFIX: &str = "sudo/";
/// The maximum length of that name in bytes, which leaves capacity for a domain.
const MAX_ACCOUNT_NAME_LEN: usize = 64;

/// An authenticated caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Caller {
    /// The caller's name in the audit log and the history.
    pub name: String,
    /// The caller's role.
    pub role: UserRole,
    /// The name in `managed_by` of the caller's groups, if the caller has a manager's certificate.
    pub manager: Option<String>,
}

impl Caller {
    /// Creates a caller that is not a manager.
    pub fn new(name: String, role: UserRole) -> Caller {
        Caller { name, role, manager: None }
    }
}

/// Returns the caller of a request. `node` is this node's name. It is recorded next to a local
/// caller's Unix user ID, because that ID has no meaning on other machines.
pub fn caller_from_request<T>(request: &Request<T>, node: &str) -> Caller {
    let peer = request.extensions().get::<UdsConnectInfo>().and_then(|unix| unix.peer_cred);
    let agent = request.metadata().get("user-agent").and_then(|value| value.to_str().ok());
    match peer.and_then(|peer| sudo_user(peer.uid(), agent?)) {
        Some(user) => Caller::new(format!("sudo {user} on {node}"), UserRole::Admin),
        None => caller_from_extensions(request.extensions(), node),
    }
}

/// Returns the user agent with which a command names the user who has run it with sudo.
pub fn sudo_user_agent(user: &str) -> Option<String> {
    is_account_name(user).then(|| format!("{SUDO_AGENT_PREFIX}{user}"))
}

/// Reads the result of [`sudo_user_agent`]. Only root is believed, who could edit the history anyway.
fn sudo_user(uid: u32, agent: &str) -> Option<&str> {
    let user = agent.strip_prefix(SUDO_AGENT_PREFIX)?.split(' ').next()?;
    (uid == 0 && is_account_name(user)).then_some(user)
}

fn is_account_name(name: &str) -> bool {
    (1..=MAX_ACCOUNT_NAME_LEN).contains(&name.len())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-@\\".contains(&byte))
}

/// Returns the caller from the connection details that the server attached to a request.
pub fn caller_from_extensions(extensions: &Extensions, node: &str) -> Caller {
    // Only code in this process, such as the console, can attach a `Caller`.
    if let Some(caller) = extensions.get::<Caller>() {
        return caller.clone();
    }
    if let Some(unix) = extensions.get::<UdsConnectInfo>() {
        let who = match &unix.peer_cred {
            Some(peer) => format!("uid {} on {node}", peer.uid()),
            None => format!("unknown on {node}"),
        };
        return Caller::new(who, UserRole::Admin);
    }
    match client_certificate(extensions) {
        Some(CertificateIdentity { common_name: Some(name), role, is_manager, .. }) => {
            Caller { name: format!("cn {name}"), role, manager: is_manager.then_some(name) }
        }
        Some(CertificateIdentity { role, .. }) => {
            Caller::new("certificate without a common name".to_owned(), role)
        }
        // The TLS listener rejects clients without a certificate. Use the least privileged role as
        // a safeguard.
        None => Caller::new("unidentified client".to_owned(), UserRole::Viewer),
    }
}

/// Returns the client certificate of a request that arrived over TLS.
pub fn client_certificate(extensions: &Extensions) -> Option<CertificateIdentity> {
    let chain = extensions.get::<TlsConnectInfo<TcpConnectInfo>>()?.peer_certs()?;
    CertificateIdentity::parse(chain.first()?)
}

/// The fields of an X.509 certificate that identify its holder.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateIdentity {
    /// The last common name in the subject.
    pub common_name: Option<String>,
    /// The least privileged role in the subject's organizational units (OU), or `admin` if no OU
    /// names a role.
    pub role: UserRole,
    /// Whether the only role in the subject is [`MANAGER_ROLE`].
    pub is_manager: bool,
    /// The serial number, in the form that [`parse_serial`] returns.
    pub serial: String,
    /// The issuer's distinguished name.
    pub issuer: String,
    /// Whether this is a CA certificate.
    pub is_ca: bool,
    /// Whether the extended key usage allows client authentication.
    pub allows_client_auth: bool,
}

impl CertificateIdentity {
    /// Reads a DER certificate without verifying it. Returns `None` if it is malformed.
    pub fn parse(der: &[u8]) -> Option<Self> {
        let (_, certificate) = X509CertificateParser::new().parse(der).ok()?;
        let subject = certificate.subject();
        let units = subject.iter_organizational_unit();
        let roles: Vec<_> = units.filter_map(|unit| role_from_ou(unit.as_slice())).collect();
        Some(CertificateIdentity {
            common_name: subject
                .iter_common_name()
                .last()
                .map(|name| sanitize_x509_name_attribute(name.as_slice())),
            role: roles.iter().map(|role| role.user_role()).min().unwrap_or(UserRole::Admin),
            is_manager: roles == [CertificateRole::Manager],
            serial: parse_serial(&data_encoding::HEXUPPER.encode(certificate.raw_serial()))?,
            issuer: sanitize_x509_name_attribute(certificate.issuer().to_string().as_bytes()),
            is_ca: certificate.is_ca(),
            allows_client_auth: certificate
                .extended_key_usage()
                .ok()
                .flatten()
                .is_none_or(|usage| usage.value.client_auth || usage.value.any),
        })
    }

    /// Returns the role as `komainu certificate client --role` names it.
    pub fn certificate_role(&self) -> CertificateRole {
        if self.is_manager { CertificateRole::Manager } else { CertificateRole::User(self.role) }
    }
}

/// The role of a client certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CertificateRole {
    /// A role that console users have too.
    User(UserRole),
    /// See [`MANAGER_ROLE`].
    Manager,
}

impl CertificateRole {
    fn user_role(self) -> UserRole {
        match self {
            CertificateRole::User(role) => role,
            CertificateRole::Manager => UserRole::Viewer,
        }
    }
}

impl std::str::FromStr for CertificateRole {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if same_word(text, MANAGER_ROLE) {
            return Ok(CertificateRole::Manager);
        }
        let expected = |_| format!("expected one of {}, {MANAGER_ROLE}", UserRole::words());
        text.parse().map(CertificateRole::User).map_err(expected)
    }
}

impl std::fmt::Display for CertificateRole {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            CertificateRole::User(role) => role.fmt(f),
            CertificateRole::Manager => f.write_str(MANAGER_ROLE),
        }
    }
}

/// Converts a hexadecimal serial number to upper case and removes colons and leading zeros. Accepts
/// the output of `openssl x509 -serial`. Returns `None` if the text is not hexadecimal.
pub fn parse_serial(text: &str) -> Option<String> {
    let text = text.trim();
    let digits = text.strip_prefix("serial=").or_else(|| text.strip_prefix("0x")).unwrap_or(text);
    let digits = digits.replace(':', "").to_ascii_uppercase();
    if digits.is_empty() || !digits.bytes().all(|b| b.is_ascii_hexdigit()) {
        return None;
    }
    Some(match digits.trim_start_matches('0') {
        "" => "0".to_owned(),
        significant => significant.to_owned(),
    })
}

/// Returns the role that an organizational unit names, ignoring case and white space.
///
/// An unknown role after `komainu:` counts as `viewer`, so that a typing error never grants more
/// rights than intended. A known role is also recognised after another separator, as in
/// `komainu-viewer`. Other units, such as `Komainu team`, name no role.
fn role_from_ou(unit: &[u8]) -> Option<CertificateRole> {
    let unit: String = sanitize_x509_name_attribute(unit).to_lowercase().split_whitespace().collect();
    if let Some(role) = unit.strip_prefix(ROLE_OU_PREFIX) {
        return Some(role.parse().unwrap_or(CertificateRole::User(UserRole::Viewer)));
    }
    let rest = unit.strip_prefix(ROLE_OU_PREFIX.trim_end_matches(':'))?;
    rest.trim_start_matches(|c: char| !c.is_alphanumeric()).parse().ok().map(CertificateRole::User)
}

/// Converts a name attribute to text that is safe in a log line.
///
/// Dropping the zero bytes turns ASCII text in a `BMPString` or `UniversalString` into plain ASCII.
fn sanitize_x509_name_attribute(attribute: &[u8]) -> String {
    let text = String::from_utf8_lossy(attribute);
    text.chars().filter(|c| *c != '\0').map(|c| if c.is_control() { '?' } else { c }).collect()
}

/// Returns the last common name in the subject of a DER certificate.
pub fn common_name(certificate: &[u8]) -> Option<String> {
    CertificateIdentity::parse(certificate)?.common_name
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use rcgen::{DnType, DnValue};

    use super::*;

    fn certificate(attribute: DnType, value: impl Into<DnValue>) -> Vec<u8> {
        let mut params = rcgen::CertificateParams::default();
        params.distinguished_name.push(attribute, value);
        params
            .self_signed(&rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap())
            .unwrap()
            .der()
            .to_vec()
    }

    fn role_of_certificate_with_ou(unit: impl Into<DnValue>) -> UserRole {
        CertificateIdentity::parse(&certificate(DnType::OrganizationalUnitName, unit)).unwrap().role
    }

    #[test]
    fn common_name_is_read_without_control_characters() {
        let name = |name: &str| common_name(&certificate(DnType::CommonName, name));
        assert_eq!(name("alice").as_deref(), Some("alice"));
        assert_eq!(name(&"x".repeat(200)), Some("x".repeat(200)));
        assert_eq!(name("a\nb").as_deref(), Some("a?b"));
    }

    #[test]
    fn role_is_recognised_in_any_spelling_and_an_unknown_role_is_viewer() {
        for (unit, expected) in [
            ("Network operations", UserRole::Admin),
            ("Komainu", UserRole::Admin),
            ("Komainu team", UserRole::Admin),
            ("komainu:operator", UserRole::Operator),
            ("Komainu:viewer", UserRole::Viewer),
            (" KOMAINU : Operator ", UserRole::Operator),
            ("komainu-viewer", UserRole::Viewer),
            ("komainu:opertor", UserRole::Viewer),
            ("komainu:manager", UserRole::Viewer),
            ("Komainu manager", UserRole::Admin),
            ("Komainu:", UserRole::Viewer),
        ] {
            assert_eq!(role_of_certificate_with_ou(unit), expected, "{unit:?}");
        }
        assert_eq!(
            role_of_certificate_with_ou(DnValue::BmpString("komainu:viewer".try_into().unwrap())),
            UserRole::Viewer
        );
    }

    #[test]
    fn serial_numbers_are_normalised() {
        for text in ["0A1B", "a1b", "00:0a:1b", "serial=0A1B\n", "0xa1b"] {
            assert_eq!(parse_serial(text).as_deref(), Some("A1B"), "{text:?}");
        }
        assert_eq!(parse_serial("00").as_deref(), Some("0"));
        for text in ["", ":", "alice", "-1"] {
            assert_eq!(parse_serial(text), None, "{text:?}");
        }
    }

    #[test]
    fn truncated_certificate_is_rejected() {
        let whole = certificate(DnType::CommonName, "alice");
        for len in 0..whole.len() {
            assert_eq!(CertificateIdentity::parse(&whole[..len]), None);
        }
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_do_not_cause_a_panic(data in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = CertificateIdentity::parse(&data);
        }
    }

    #[test]
    fn only_root_can_name_a_sudo_user() {
        let agent = sudo_user_agent("anna@corp.example").unwrap() + " tonic/0.14";
        assert_eq!(sudo_user(0, &agent), Some("anna@corp.example"));
        assert_eq!(sudo_user(1000, &agent), None);
        for other in ["tonic/0.14", "sudo/", "sudo/a:b"] {
            assert_eq!(sudo_user(0, other), None, "{other}");
        }
    }
}
