//! The `[console]` table of the node file.

use std::net::SocketAddr;
use std::path::PathBuf;

use crate::files::{self, read_pem_path};
use crate::reader::TomlSection;

/// Settings for the web console.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Console {
    /// The listen address.
    pub listen: SocketAddr,
    /// The certificate chain and private key files, in PEM format. If absent, the node generates a
    /// self-signed certificate.
    pub certificate_files: Option<(PathBuf, PathBuf)>,
}

pub(super) fn read_console_config(root: &mut TomlSection<'_>, check_files: bool) -> Option<Console> {
    let mut section = root.section("console")?;
    let listen: Option<SocketAddr> =
        section.read_required("listen", "add listen = \"IP:7803\", or remove [console]");
    if listen.is_some_and(|l| l.port() == 0) {
        section.reject_value("listen", "the address has port 0", "give a port, e.g. 7803");
    }
    let both = "set both cert_file and key_file, or neither to use a self-signed certificate";
    let certificate = if section.contains_key("cert_file") || section.contains_key("key_file") {
        let cert_file = read_pem_path(&mut section, "cert_file", both, check_files, files::CERTIFICATE_LABEL);
        let key_file = read_pem_path(&mut section, "key_file", both, check_files, files::PRIVATE_KEY_LABEL);
        Some((cert_file?, key_file?))
    } else {
        None
    };
    section.reject_unknown_keys();
    Some(Console { listen: listen?, certificate_files: certificate })
}
