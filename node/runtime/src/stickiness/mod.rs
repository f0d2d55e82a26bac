//! Keeps clients on their backends.
//!
//! | module | purpose |
//! |---|---|
//! | [`client_persistence`] | finds and resets the persistence entries of one client |
//! | [`shared_persistence`] | copies persistence entries between the proxy and the data path |
//! | [`sticky_clients`] | counts the entries that still lead to draining backends |
//! | [`source_hashes`] | keeps the source IP hashes of other services in an edit |

pub mod client_persistence;
pub mod shared_persistence;
pub mod source_hashes;
pub mod sticky_clients;
