//! The bans and rate limits in the firewall of a backend.

use std::net::IpAddr;

use anyhow::Result;
use komainu_lab::Host;
use komainu_tests::nftables::load_nftables_rules;

use crate::backend::RATE_LIMIT_BURST;
use crate::model::{Quirk, Refusal};
use crate::network::SERVICE_PORT;

/// Loads the rules of the backend with this index, if it has any.
pub fn load(host: &Host, index: usize, quirks: &[Quirk], banned_address: IpAddr) -> Result<()> {
    let rule = |quirk: &Quirk| {
        let (condition, refusal) = match *quirk {
            Quirk::Ban { scope, refusal } if scope.includes(index) => {
                (format!("ip saddr {banned_address}"), refusal)
            }
            Quirk::RateLimit { per_second, refusal } => (
                format!("tcp flags syn limit rate over {per_second}/second burst {RATE_LIMIT_BURST} packets"),
                refusal,
            ),
            _ => return None,
        };
        let action = match refusal {
            Refusal::FirewallDrop => "drop",
            Refusal::FirewallReset => "reject with tcp reset",
            Refusal::FirewallIcmp => "reject",
            Refusal::Status(_) | Refusal::Close => return None,
        };
        Some(format!("tcp dport {SERVICE_PORT} {condition} {action}\n"))
    };
    let rules: String = quirks.iter().filter_map(rule).collect();
    if rules.is_empty() {
        return Ok(());
    }
    load_nftables_rules(
        host,
        &format!(
            "table ip firewall {{\nchain input {{\ntype filter hook input priority filter\n{rules}}}\n}}\n"
        ),
    )
}
