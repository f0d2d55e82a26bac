//! The effects that a key can have on stickiness.

/// The way in which a key affects the backend of a returning client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stickiness {
    /// The key makes the service recognise its clients by a cookie or another value.
    ByContent,
    /// The key makes the service remember its clients, by default by their addresses.
    ByAddress,
    /// The key decides which addresses count as one client.
    AddressPrefix,
    /// The key decides which backend a client gets if the service does not remember it.
    Placement,
}

/// The value of a key that affects stickiness.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StickySetting {
    /// The name of the key.
    pub key: &'static str,
    /// The key's effect on stickiness.
    pub effect: Stickiness,
    /// The value as text, or `None` if the key is not set.
    pub value: Option<String>,
}
