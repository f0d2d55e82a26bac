//! Supports a balancer that continues without a quorum.
//!
//! | module | purpose |
//! |---|---|
//! | [`pair`] | provides the second heartbeat path, and probes before a takeover |
//! | `backend_contact` | finds out whether the balancer still reaches any backend |
//! | [`aside`] | writes configurations that lost a conflict to files |

pub mod aside;
mod backend_contact;
pub mod pair;
