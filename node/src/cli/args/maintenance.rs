//! The arguments of `komainu service maintenance`.

use std::time::Duration;

use clap::Args;
use komainu_config::duration::parse_duration;

use super::{CompletionKind, completion};

/// The arguments of `komainu service maintenance`.
#[derive(Debug, Args)]
pub struct MaintenanceArgs {
    /// Name of the service
    #[arg(add = completion::completion_candidates(CompletionKind::Services))]
    pub service: String,
    /// End the maintenance after this time, at most 30 days
    #[arg(long = "for", value_parser = parse_duration, value_name = "TIME")]
    pub duration: Option<Duration>,
    /// A note for other administrators, of at most 200 characters
    #[arg(long, value_name = "TEXT")]
    pub reason: Option<String>,
    /// Up to 32 client addresses, networks or address lists (@NAME) that still get through
    #[arg(long, value_delimiter = ',', value_name = "NETWORK")]
    pub allow: Vec<String>,
}
