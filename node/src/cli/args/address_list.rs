//! The arguments of `komainu address-list`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use komainu_view::completion::{self, CompletionKind};

/// The subcommands of `komainu address-list`.
#[derive(Debug, Subcommand)]
pub enum AddressListCommand {
    /// List the address lists, and the services that use them
    List,
    /// Print the networks of a list
    Show {
        /// Name of the list
        #[arg(value_parser = parse_list_name, add = completion::completion_candidates(CompletionKind::AddressLists))]
        name: String,
        /// Print only the networks that overlap this address or network
        address: Option<String>,
    },
    /// Create or replace a list from files
    #[command(after_help = "Each line of a file has an address, a network or a range such as \
                            192.0.2.10-192.0.2.20. # and ; begin a comment. In a JSON file, every string that is an \
                            address or a network counts. All lists together hold at most 500000 networks.")]
    Load {
        #[command(flatten)]
        target: AddressListTarget,
        /// Files with networks, or - for standard input
        #[arg(required = true, value_name = "FILE")]
        files: Vec<PathBuf>,
        /// Accept a file without networks, or let a list of 100 or more networks shrink to less than half
        #[arg(long)]
        force: bool,
    },
    /// Add networks to a list, and create the list if necessary
    Add {
        #[command(flatten)]
        target: AddressListTarget,
        /// Addresses, networks or ranges
        #[arg(required = true, value_name = "NETWORK", value_delimiter = ',')]
        networks: Vec<String>,
    },
    /// Remove networks from a list
    Remove {
        #[command(flatten)]
        target: AddressListTarget,
        /// Addresses, networks or ranges, as they are listed
        #[arg(required = true, value_name = "NETWORK", value_delimiter = ',')]
        networks: Vec<String>,
    },
    /// Delete a list that no service uses
    Delete {
        #[command(flatten)]
        target: AddressListTarget,
    },
}

/// The arguments of every command that changes a list.
#[derive(Debug, Args)]
pub struct AddressListTarget {
    /// Name of the list
    #[arg(value_parser = parse_list_name, add = completion::completion_candidates(CompletionKind::AddressLists))]
    pub name: String,
    /// Show the effects, including the current clients that would be shut out, and change nothing
    #[arg(long)]
    pub dry_run: bool,
    /// Do not ask for confirmation
    #[arg(long, short)]
    pub yes: bool,
}

/// Accepts the name also as the configuration writes it.
fn parse_list_name(text: &str) -> Result<String, String> {
    let name: &str = text.strip_prefix('@').unwrap_or(text);
    komainu_proto::network_entry::check_list_name(name).map_err(|error| error.action)?;
    Ok(name.to_owned())
}
