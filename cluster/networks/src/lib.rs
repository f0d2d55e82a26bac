//! Decides which networks a balancer has. `docs/internals/readiness.md` gives the rules.
//!
//! The [`NetworkJudge`] has no I/O, lock, clock or randomness. The daemon's prober and the simulator send
//! its probes, and pass its results to the leader, which decides whether a group moves.
//!
//! | module | purpose |
//! |---|---|
//! | `layout` | describes the interfaces, and their use by each group |
//! | `judge` | holds the state, and runs the rounds of probes |
//! | `history` | counts the responses of one host |
//! | `gateway` | decides when a gateway is down |
//! | `node_gateway` | selects and follows the gateway of the service network |
//! | `neighbours` | finds out which balancer is cut off from a network |
//! | `peers` | holds the reports of the other balancers |
//! | `exchange` | queries the other balancers, and responds to them |
//! | `heartbeat` | reports each fault for the whole node or for some groups |
//! | `check_trust` | decides whether failed health checks count |
//! | `warnings` | names the lost networks |

#![forbid(unsafe_code)]

mod check_trust;
mod exchange;
mod gateway;
mod heartbeat;
mod history;
mod judge;
mod layout;
mod neighbours;
mod node_gateway;
mod peers;
#[cfg(test)]
mod tests;
mod warnings;

pub use self::check_trust::CheckTrust;
pub use self::heartbeat::NodeObservation;
pub use self::judge::{
    NeighbourTable, NetworkJudge, PING_TIMEOUT, PING_WAIT, REQUEST_INTERVAL, REQUESTS_PER_ROUND, Request,
    round_interval,
};
pub use self::layout::{Host, Interface, InterfaceUse, MacAddress, NetworkLayout, SERVICE_INTERFACE};
pub use self::node_gateway::NodeGateway;
pub use self::peers::Peer;
