//! The certificates of HTTP services. Their private keys are replicated only in encrypted form.

use serde::{Deserialize, Serialize};

/// A certificate with its chain and private key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Certificate {
    /// The unique name that the operator chose.
    pub name: String,
    /// The host names for which the certificate is valid.
    pub hosts: Vec<String>,
    /// The expiry time, in ms since the Unix epoch.
    pub not_after_ms: u64,
    /// The issuer's name, or empty if it is unknown.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub issuer: String,
    /// Whether this is a self-signed placeholder. Clients get the placeholder until the CA issues
    /// the real certificate.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stands_in: bool,
    /// The chain and private key, encrypted with the cluster secret and encoded as text.
    pub sealed: String,
}
