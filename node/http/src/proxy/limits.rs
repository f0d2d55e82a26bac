//! Limits the requests of each client: `request_limits`, `client_requests`, `client_rate`, and the lock-out after
//! wrong passwords. A client is an IPv4 address or an IPv6 /64 network.
//!
//! A service has one stick table for all of them, because a request can track only three entries. A client's
//! *window* begins with its first request that counts, and has a fixed end. The proxy therefore knows exactly when
//! the client may send again, which HAProxy's sliding rates do not tell.
//!
//! | Module | Purpose |
//! |---|---|
//! | `rules` | Renders the table and the rules. |
//! | [`store`] | Keeps the open windows of all processes and balancers. |
//! | `sync` | Reads the windows from HAProxy and the other balancers, and hands them to the next process. |
//! | [`usage`] | Records what the busiest clients use, and who is being limited. |

pub(super) mod rules;
pub mod store;
pub(super) mod sync;
pub mod usage;
mod window;

pub(super) use self::window::has_windows;
pub use self::window::{client_of, describe_limit};
