//! The settings of services in the modes `http` and `tcp`, and the internal addresses of the
//! proxies.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use serde::{Deserialize, Serialize};

use crate::http_keys;
use crate::ids::{GroupId, NodeId};
use crate::keys::{declare, is_default};
use crate::network_entry::NetworkEntry;
use crate::vocabulary::{BackendProtocol, BackendTls};

http_keys!(declare {
    each [serde(skip_serializing_if = "is_default")]
    /// The routing and proxy settings of a service. Services with the same VIP and port share one
    /// listener, which selects a service by the host and path of each request. A service in mode
    /// `tcp` uses only the [`TCP_KEYS`](crate::keys::TCP_KEYS).
    #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(default)]
    Http {}
});

impl Http {
    /// Returns whether clients use TLS, with either TLS termination or TLS passthrough.
    pub fn clients_use_tls(&self) -> bool {
        self.tls || self.tls_passthrough
    }
}

/// Default of `response_ms`, the backend inactivity timeout.
pub const DEFAULT_RESPONSE_TIMEOUT_MS: u32 = 60_000;

/// Default of `client_ms`, the client inactivity timeout.
pub const DEFAULT_CLIENT_TIMEOUT_MS: u32 = 60_000;

/// Default of `queue_ms`, the longest wait for a free backend.
pub const DEFAULT_QUEUE_TIMEOUT_MS: u32 = 10_000;

/// Default of `retries`, the number of further connection attempts after a failed one.
pub const DEFAULT_RETRIES: u32 = 3;

/// Headers that only the proxy may set, because they control message framing or the connection (RFC
/// 9110 §7.6.1, RFC 9112 §6).
pub const FRAMING_HEADERS: [&str; 8] = [
    "Connection",
    "Content-Length",
    "Keep-Alive",
    "Proxy-Connection",
    "TE",
    "Trailer",
    "Transfer-Encoding",
    "Upgrade",
];

/// Splits `Name: value` into the name and the trimmed value. Returns `None` if there is no colon.
pub fn split_header(text: &str) -> Option<(&str, &str)> {
    text.split_once(':').map(|(name, value)| (name, value.trim()))
}

/// Splits an entry of `match_headers` into the lower-case name and the value. An empty value
/// matches any value. Returns `None` if there is no colon.
pub fn parse_header_match(text: &str) -> Option<(String, String)> {
    split_header(text).map(|(name, value)| (name.to_ascii_lowercase(), value.to_owned()))
}

/// Returns whether the setting for the sorry page (the fallback error page) is a redirect URL.
/// Otherwise the setting holds the text of the page.
pub fn is_url(text: &str) -> bool {
    text.starts_with("https://") || text.starts_with("http://")
}

/// First octet of the proxies' IPv4 addresses. The network is reserved, so no machine has an
/// address in it (RFC 1112 §4).
pub const PROXY_IPV4_FIRST_OCTET: u8 = 240;
/// First 48 bits of the proxies' IPv6 addresses, a unique local prefix (RFC 4193 §3.2.2).
pub const PROXY_IPV6_PREFIX: [u16; 3] = [0xfd6b, 0x6f6d, 0x6169];

/// Returns the internal address that the proxy on `node` uses for `group`. The address encodes both
/// IDs, so all nodes compute the same tables. The source address of a response also identifies the
/// VIP group.
pub fn internal_proxy_address(node: NodeId, group: GroupId, ipv4: bool) -> IpAddr {
    // The casts keep the address unique. A node ID fits into 16 bits, and no two existing VIP
    // groups have the same low 8 bits in their IDs.
    let (node, group) = (node.0 as u16, group.0 as u8);
    let [high, low] = node.to_be_bytes();
    match ipv4 {
        true => Ipv4Addr::new(PROXY_IPV4_FIRST_OCTET, group, high, low).into(),
        false => {
            let [a, b, c] = PROXY_IPV6_PREFIX;
            Ipv6Addr::new(a, b, c, group.into(), 0, 0, 0, node).into()
        }
    }
}
