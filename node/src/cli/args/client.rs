//! The arguments of `komainu client`.

use std::net::IpAddr;
use std::time::Duration;

use clap::Subcommand;
use komainu_config::duration::parse_duration;

/// The subcommands of `komainu client`.
#[derive(Debug, Subcommand)]
pub enum ClientCommand {
    /// Show a client's connections, backends, persistence and recent failures
    Show {
        /// IP address of the client
        address: IpAddr,
    },
    /// List the busiest and the limited clients of each site
    Usage {
        /// Show only this service
        service: Option<String>,
        /// Most clients of each service, from 1 to 100
        #[arg(long, default_value_t = 10, value_name = "COUNT")]
        limit: u32,
    },
    /// Remove a client's persistence, so that its next connections are balanced again
    Reset {
        /// IP address of the client
        address: IpAddr,
    },
    /// Drop all packets of an address or network, on all services
    Block {
        /// IP address or network. At most 1000 can be blocked
        address: String,
        /// End the block after this time, at most 366 days
        #[arg(long = "for", value_parser = parse_duration, value_name = "TIME")]
        duration: Option<Duration>,
        /// A note for other administrators, of at most 200 characters
        #[arg(long, value_name = "TEXT")]
        reason: Option<String>,
    },
    /// End a block
    Unblock {
        /// IP address or network
        address: String,
    },
    /// List the blocked clients
    Blocks,
}
